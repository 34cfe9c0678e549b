//! The rows, and the files that they start from.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use support_os::process::run_to_end;
use testbed_system::pattern;

/// Sizes of a tenth of the work.
const FILES: usize = 300;
const LARGE_BYTES: usize = 13 << 20;
/// The files of the tree take 4 KB on average.
const FILE_BYTES: std::ops::Range<usize> = 200..8000;

/// For each script. It runs in one mount, and `$OTHER` is the same directory in a second one.
const PRELUDE: &str = r#"
    tree() { [ -e tree ] || tar xf "$INPUTS/tree.tar"; }
    search() { grep -r needle tree || [ $? = 1 ]; }
    large() { [ -e large ] || dd if="$INPUTS/large" of=large bs=1M conv=fsync; }
    venv() {
        /usr/bin/python3 -m venv --without-pip venv
        /usr/bin/python3 -m zipfile -e /usr/share/python-wheels/pip-*.whl venv/lib/*/site-packages
    }
    import() { venv/bin/python -I -c 'import pip._internal.commands.install'; }
    turns() { for ((turn = 0; turn < 30 * TENTHS; turn++)); do "$1" . a$turn; "$1" "$OTHER" b$turn; done; }
    append() { echo "$2" >>"$1/shared-file"; }
    create() { : >"$1/shared-directory/$2"; }
    exec >/dev/null
"#;

pub struct Row {
    pub name: &'static str,
    /// Not measured. It makes what the row needs, unless an earlier row has left that.
    pub setup: &'static str,
    pub script: &'static str,
}

const fn row(name: &'static str, setup: &'static str, script: &'static str) -> Row {
    Row { name, setup, script }
}

const ROWS: &[Row] = &[
    row("untar", "", "tree"),
    row("ls-lR", "tree", "ls -lR tree"),
    row("grep-again", "tree; search", "search"),
    row("rm-r", "tree", "rm -r tree"),
    // Removed files are freed in the background.
    row("write-4k", "sleep 4", r#"dd if="$INPUTS/large" of=small bs=4k count=$((400 * TENTHS)) conv=fsync"#),
    row(
        "write-lines",
        "",
        r#"dd if="$INPUTS/large" of=log bs=100 count=$((300 * TENTHS)) oflag=append conv=notrunc,fsync"#,
    ),
    row("write-1m", "", "large"),
    // On the host that has not written it, and once the writer's lease is forgotten.
    row("first-read", r#"large; stat "$OTHER/large"; sleep 3"#, r#"dd if="$OTHER/large" bs=1M"#),
    row("reread-4k", "large; dd if=large bs=1M", "dd if=large bs=4k count=$((800 * TENTHS))"),
    row("reread-1m", "large; dd if=large bs=1M", "dd if=large bs=1M"),
    row("import-again", "venv; import; import", "import"),
    row("turns-file", "", "turns append"),
    row("turns-directory", "mkdir shared-directory", "turns create"),
];

pub struct Work {
    pub rows: Vec<&'static Row>,
    pub scratch: PathBuf,
    /// How much of the full work is done.
    pub tenths: usize,
}

impl Work {
    pub fn new(scratch: &Path, only: &[String], is_quick: bool) -> Self {
        let is_wanted = |row: &&Row| only.is_empty() || only.iter().any(|part| row.name.contains(part));
        let tenths = if is_quick { 1 } else { 10 };

        for number in 0..FILES * tenths {
            let dir = scratch.join(format!("tree/d{}/e{}", number / 300, number / 20));
            let len = FILE_BYTES.start + number * 7919 % FILE_BYTES.len();
            let lines = Vec::from_iter(pattern(number as u64, len / 2).chunks(30).map(hex::encode));
            fs::create_dir_all(&dir).unwrap();
            fs::write(dir.join(format!("f{number}.c")), lines.join("\n")).unwrap();
        }
        run_to_end(Command::new("tar").args(["cf", "tree.tar", "tree"]).current_dir(scratch)).unwrap();
        fs::write(scratch.join("large"), pattern(1, LARGE_BYTES * tenths)).unwrap();

        Self { rows: ROWS.iter().filter(is_wanted).collect(), scratch: scratch.to_owned(), tenths }
    }

    pub fn run(&self, [own, other]: &[PathBuf; 2], script: &str) {
        let mut command = Command::new("bash");
        command.arg("-ec").arg(format!("{PRELUDE}{script}")).current_dir(own);
        command.env("INPUTS", &self.scratch).env("OTHER", other);
        command.env("TENTHS", self.tenths.to_string()).env("LC_ALL", "C");
        if let Err(error) = run_to_end(&mut command) {
            panic!("{script}: {error}");
        }
    }
}
