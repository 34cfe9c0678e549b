//! A test's temporary directory, whose logs are printed if the test fails or hangs.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

/// The least size of a file system in memory that tests use.
const MEMORY_BYTES_MIN: u64 = 2 << 30;
/// The lines that are printed from the end of each log. Those that tell of a bug are printed wherever they stand.
const LOG_LINES_MAX: usize = 80;
const WORDS_OF_BUGS: [&str; 2] = ["panicked at", "an invariant is broken"];
/// A test that hangs is killed after five minutes, and cannot print anything then. So one that is slow prints its logs this often.
const SLOW_PERIOD: Duration = Duration::from_secs(140);

/// It is removed when dropped. Its logs are the files `log*`, `*.log` and `node*/log`.
pub struct TestDir {
    dir: tempfile::TempDir,
    _ends_watchdog: Sender<()>,
}

/// A directory in memory, so that tests measure nobody's disk. A container may have too little room there.
pub fn temp_dir() -> TestDir {
    let memory = Path::new("/dev/shm");
    let has_room = rustix::fs::statvfs(memory).is_ok_and(|it| it.f_blocks * it.f_frsize >= MEMORY_BYTES_MIN);
    if has_room { TestDir::new_in(memory) } else { TestDir::new_in(&std::env::temp_dir()) }
}

impl TestDir {
    #[allow(clippy::disallowed_methods, reason = "a thread beside the test")]
    pub fn new_in(parent: &Path) -> Self {
        let dir = tempfile::Builder::new().prefix("drystone-test-").tempdir_in(parent).unwrap();
        let (sender, receiver) = channel();

        // The nightly tests and the benchmarks may take long.
        if std::env::var_os("NEXTEST").is_some() && !crate::chance::is_night() {
            let path = dir.path().to_owned();
            std::thread::spawn(move || {
                while receiver.recv_timeout(SLOW_PERIOD) == Err(RecvTimeoutError::Timeout) {
                    eprint!("{}", excerpts_of_logs(&path));
                }
            });
        }
        Self { dir, _ends_watchdog: sender }
    }

    /// Leaves it in place when it is dropped.
    pub fn keep(&mut self) {
        self.dir.disable_cleanup(true);
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }
}

impl AsRef<Path> for TestDir {
    fn as_ref(&self) -> &Path {
        self.path()
    }
}

impl Drop for TestDir {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprint!("{}", excerpts_of_logs(self.path()));
        }
    }
}

/// It goes by names alone, since a look into a mount or a frozen file system could hang.
fn logs_in(dir: &Path) -> Vec<PathBuf> {
    let mut logs = Vec::new();
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with("log") || name.ends_with(".log") {
            logs.push(entry.path());
        } else if name.starts_with("node") {
            logs.push(entry.path().join("log"));
        }
    }

    logs.sort();
    logs
}

fn excerpts_of_logs(dir: &Path) -> String {
    let mut excerpts = String::new();
    for path in logs_in(dir) {
        let Ok(bytes) = std::fs::read(&path) else { continue };
        let text = String::from_utf8_lossy(&bytes);
        let first_shown = text.lines().count().saturating_sub(LOG_LINES_MAX);

        excerpts += &format!("---- {}\n", path.display());
        for (number, line) in text.lines().enumerate() {
            if number >= first_shown || WORDS_OF_BUGS.iter().any(|words| line.contains(words)) {
                excerpts += &format!("| {line}\n");
            }
        }
    }
    excerpts
}
