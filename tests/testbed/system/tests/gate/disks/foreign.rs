//! Disks that belong to something else.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Output};
use testbed_system::{binary, failure, said, temp_dir};

const BYTES: u64 = 300 << 20;
const OURS: &str = "5ca1ab1e5ca1ab1e5ca1ab1e5ca1ab1e";
const OTHERS: &str = "00000000000000000000000000000abc";

/// What is on a disk whose beginning is empty: its name, where it lies, its first bytes.
const FOREIGN: [(&str, u64, &[u8]); 8] = [
    ("btrfs", 65_600, b"_BHRfS_M"),
    ("Linux software RAID member", 4096, b"\xfc\x4e\x2b\xa9"),
    ("bcache", 4120, b"\xc6\x85\x73\xf6\x4e\x1a\x45\xca\x82\x65\xf5\x7f\x48\xba\x6d\x81"),
    ("ZFS member", 131_072, b"\x0c\xb1\xba\0\0\0\0\0"),
    ("swap space", 4086, b"SWAPSPACE2"),
    ("GPT partition table", BYTES - 512, b"EFI PART"),
    ("unknown data", 700_000, b"x"),
    ("unknown data", BYTES - 1, b"x"),
];

fn prepare(disk: &Path, cluster: &str) -> Command {
    let mut command = Command::new(binary());
    command.args(["disk", "prepare", "--slices", "2", "--cluster-id", cluster]).arg(disk);
    command
}

fn good(output: Output) -> String {
    assert!(output.status.success(), "{}", said(&output));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn a_disk_that_holds_something_is_refused_by_name_and_taken_by_the_command_in_the_hint() {
    let dir = temp_dir();
    let path = format!("{}:{}", binary().parent().unwrap().display(), std::env::var("PATH").unwrap());
    for (nth, (name, at, bytes)) in FOREIGN.into_iter().enumerate() {
        let disk = dir.path().join(format!("Größe {nth}"));
        let file = OpenOptions::new().create_new(true).read(true).write(true).open(&disk).unwrap();
        file.set_len(BYTES).unwrap();
        file.write_all_at(bytes, at).unwrap();

        let refusal = failure(prepare(&disk, OURS));
        assert!(refusal.contains(&format!("{name} at byte {at}")), "{refusal}");
        let mut kept = vec![0; bytes.len()];
        file.read_exact_at(&mut kept, at).unwrap();
        assert_eq!(kept, bytes, "{name} was written over");

        let next = refusal.find("drystone disk prepare --overwrite").map(|at| &refusal[at..]);
        let next = next.and_then(|text| text.lines().next()).unwrap_or_else(|| panic!("{refusal}"));
        good(Command::new("sh").args(["-c", next]).env("PATH", &path).output().unwrap());
        let info = good(Command::new(binary()).args(["disk", "info"]).arg(&disk).output().unwrap());
        assert!(info.contains(OURS) && !info.contains("warning"), "{info}");
    }
    let disk = dir.path().join("Größe 0");
    assert!(good(prepare(&disk, OURS).output().unwrap()).contains("nothing changed"));
    assert!(failure(prepare(&disk, OTHERS)).contains(&format!("belongs to cluster {OURS}")));
}
