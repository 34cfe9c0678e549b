//! The buffers of a write-back mount at a quota, and in snapshots.

use super::{errno, open};
use admin_cluster::context::Unattended;
use admin_cluster::operation::Operation;
use admin_operations::files;
use rustix::io::Errno;
use std::fs;
use std::io::Write;
use testbed_system::files::mounted::{Mounted, WRITE_BACK};
use testbed_system::files::rig::Rig;
use testbed_system::said;

#[test]
fn every_quota_fails_the_write_itself_and_keeps_all_that_was_answered() {
    const QUOTA: usize = 256 << 10;
    const BLOCK: [u8; 4096] = [1; _];
    let rig = Rig::small(1);
    let mount = Mounted::new(&rig.cluster, "home", "a", WRITE_BACK);

    fs::create_dir(mount.at("dir")).unwrap();

    // Each limit is lower than those before it.
    for (account, limit) in [("--directory /dir", 3 * QUOTA), ("--group 0", 2 * QUOTA), ("--user 0", QUOTA)] {
        rig.cluster.run(&format!("fs quota set home {account} --quota {limit}"));
        let mut filler = open(mount.at("dir/filler"));
        for _ in 0..limit / BLOCK.len() {
            filler.write_all(&BLOCK).unwrap();
        }

        assert_eq!(errno(open(mount.at("dir/new")).write_all(b"x")), Errno::DQUOT, "{account}");
        filler.sync_all().unwrap();
        assert_eq!(filler.metadata().unwrap().len(), limit as u64);
        filler.set_len(0).unwrap();
    }
}

#[test]
fn a_snapshot_has_what_was_not_synced() {
    let rig = Rig::small(1);
    let mount = Mounted::new(&rig.cluster, "home", "a", WRITE_BACK);
    // Starting a command would flush the open file.
    let mut admin = rig.cluster.admin();
    let image = admin.image("fs/home").unwrap().id;

    for name in ["one", "two", "three"] {
        let mut log = open(mount.at(name));
        log.write_all(name.as_bytes()).unwrap();
        fs::write(mount.at("closed"), name).unwrap();
        admin.take_snapshots(&[(image, name)]).unwrap();

        for file in [name, "closed"] {
            assert_eq!(fs::read_to_string(mount.at(format!(".snapshots/{name}/{file}"))).unwrap(), name);
        }
    }
    assert!(!rig.cluster.ok(&["log"]).contains("flush"));
}

#[test]
fn a_stop_recalls_the_buffers_and_a_snapshot_without_a_leader_warns() {
    let mut rig = Rig::small(1);
    let mount = Mounted::new(&rig.cluster, "home", "a", WRITE_BACK);
    let snapshot = |rig: &Rig, name: &str| {
        let spec = format!("fs/{name}");
        let output = rig.cluster.command(&["--json", "snap", "create", &spec]).output().unwrap();
        assert!(output.status.success(), "{}", said(&output));
        String::from_utf8(output.stderr).unwrap()
    };
    assert_eq!(snapshot(&rig, "home@sound"), "");

    // No command is started while the file is open, since that would flush it.
    let mut admin = rig.cluster.admin();
    let image = admin.image("fs/home").unwrap().id;
    let mut log = open(mount.at("log"));
    log.write_all(b"buffered").unwrap();
    files::Stop { name: "home".into() }.run(&mut admin, &Unattended).unwrap();
    admin.take_snapshots(&[(image, "stopped")]).unwrap();
    files::Start { name: "home".into() }.run(&mut admin, &Unattended).unwrap();
    drop(log);
    assert_eq!(fs::read(mount.at(".snapshots/stopped/log")).unwrap(), b"buffered");

    rig.cluster.run("fs stop home");
    assert!(snapshot(&rig, "home@mounted").contains("still mounted"));
    rig.stop(0);
    rig.cluster.run("fs start home");
    assert!(snapshot(&rig, "home@unled").contains("has no leader"));
    rig.start_service(0);
}
