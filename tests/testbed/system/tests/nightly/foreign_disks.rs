//! Disks that belong to something else, made by the tools of those who own them; and what else others do to a node's files.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Stdio};
use testbed_system::disk_rig::{Loop, Mount, may_mount, need_mounts, tool};
use testbed_system::{DISK_BYTES, TestCluster, binary, failure, temp_dir};

const BYTES: u64 = 512 << 20;
const CLUSTER: &str = "5ca1ab1e5ca1ab1e5ca1ab1e5ca1ab1e";

/// Programs that take a disk, and what Drystone calls that. Those that are not installed are left out.
const MAKERS: [(&str, &[&str], &str); 9] = [
    ("mkfs.btrfs", &["-q", "-f"], "btrfs"),
    ("mkfs.ext4", &["-q", "-F"], "ext2, ext3 or ext4"),
    ("mkfs.xfs", &["-q", "-f"], "XFS"),
    ("mkfs.vfat", &["-F", "32"], "FAT"),
    ("mkfs.ntfs", &["-q", "-F", "-f"], "NTFS"),
    ("mkfs.f2fs", &["-q", "-f"], "F2FS"),
    ("mkswap", &["-q"], "swap space"),
    ("pvcreate", &["-q", "-y", "-ff"], "LVM physical volume"),
    ("sgdisk", &["--new=1:0:0"], "GPT partition table"),
];

fn disk(args: &[&str], path: &Path) -> Command {
    let mut command = Command::new(binary());
    command.arg("disk").args(args).arg(path);
    command
}

fn ok(mut command: Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", testbed_system::said(&output));
    String::from_utf8(output.stdout).unwrap()
}

fn sparse(path: &Path) {
    OpenOptions::new().write(true).create_new(true).open(path).unwrap().set_len(BYTES).unwrap();
}

#[test]
fn what_real_tools_make_is_known_and_nothing_of_it_is_left_to_them() {
    let dir = temp_dir();
    let mut tried = 0;
    for (program, args, name) in MAKERS {
        let path = dir.path().join(program);
        // Volumes want a block device.
        let device = (program == "pvcreate" && may_mount()).then(|| Loop::new(&path, BYTES));
        let target = match &device {
            Some(device) => device.device.clone(),
            None if program == "pvcreate" => continue,
            None => {
                sparse(&path);
                path
            }
        };
        let made = Command::new(program).args(args).arg(&target).stdin(Stdio::null()).output();
        let Ok(made) = made else {
            eprintln!("not tried: {program} is not installed");
            continue;
        };
        assert!(made.status.success(), "{program}: {}", testbed_system::said(&made));
        let flags = ["prepare", "--slices", "2", "--cluster-id", CLUSTER];
        let refusal = failure(disk(&flags, &target));
        assert!(refusal.contains(&format!("{name} at byte")), "{program}: {refusal}");
        ok(disk(&[&flags[..], &["--overwrite"]].concat(), &target));
        let left = tool("wipefs", &["--no-act", "--noheadings", target.to_str().unwrap()]);
        assert_eq!(left, "", "{program}");
        tried += 1;
    }
    assert!(tried > 0, "mkfs.ext4 and mkswap are everywhere");
}

#[test]
fn signatures_that_an_earlier_build_left_are_named_and_can_be_erased() {
    let dir = temp_dir();
    let path = dir.path().join("disk");
    sparse(&path);
    ok(disk(&["prepare", "--slices", "2", "--cluster-id", CLUSTER], &path));
    let file = OpenOptions::new().write(true).open(&path).unwrap();
    file.write_all_at(b"_BHRfS_M", 65_600).unwrap();
    let info = ok(disk(&["info"], &path));
    assert!(info.contains("btrfs at byte 65600") && info.contains("disk check --repair"), "{info}");

    let config = dir.path().join("node.toml");
    std::fs::write(&config, format!("[node]\ndisks = [{path:?}]\n")).unwrap();
    let doctor = || {
        let output = Command::new(binary()).arg("doctor").arg("--config").arg(&config).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    assert!(doctor().contains("btrfs at byte 65600"));
    ok(disk(&["check"], &path));
    assert!(ok(disk(&["info"], &path)).contains("btrfs"), "a check without --repair writes nothing");
    ok(disk(&["check", "--repair"], &path));
    assert!(!ok(disk(&["info"], &path)).contains("btrfs"));
    assert!(doctor().contains("none on 1 prepared disk"));
}

#[test]
fn a_running_node_is_given_no_disk_of_others() {
    let cluster = TestCluster::start(1);
    let path = cluster.dir.path().join("theirs");
    sparse(&path);
    OpenOptions::new().write(true).open(&path).unwrap().write_all_at(b"_BHRfS_M", 65_600).unwrap();
    let (theirs, own) = (path.to_str().unwrap(), cluster.fleet.nodes[0].disks[0].to_str().unwrap());
    for args in [
        &["disk", "add", theirs, "--node", "1"][..],
        &["disk", "replace", own, theirs, "--node", "1", "--force"],
    ] {
        let refusal = cluster.fails(args);
        assert!(refusal.contains("btrfs at byte 65600"), "{refusal}");
    }
    cluster.ok(&["disk", "add", theirs, "--node", "1", "--overwrite"]);
}

#[test]
fn a_node_goes_on_when_the_file_system_of_its_metadata_is_full() {
    need_mounts();
    let mut cluster = TestCluster::prepared(0);
    let at = cluster.fleet.next_dir();
    // The region has 16 MiB.
    let _small = Mount::tmpfs(&at, 24 << 20);
    let control = support_os::ports::free_ports(1).unwrap()[0];
    cluster.fleet.add(control, cluster.dir.path().join("disk"), true).unwrap();
    cluster.fleet.start_all().unwrap();
    let filled = std::fs::write(at.join("logs"), vec![1; 24 << 20]);
    assert_eq!(filled.unwrap_err().kind(), std::io::ErrorKind::StorageFull);
    cluster.ok(&["pool", "create", "p", "--copies", "1", "--pgs", "8"]);
    let mut admin = cluster.admin();
    for nth in 0..200 {
        let size = DISK_BYTES + nth * 4096;
        admin.create_image(&format!("i{nth}"), "p", size).unwrap();
    }
    assert_eq!(cluster.fleet.ended(0), None);
    cluster.fleet.stop_all().unwrap();
}
