//! Another image takes the space that a mount was granted for its buffers.

#![allow(clippy::disallowed_methods, reason = "these tests are about files")]

use rustix::process::Signal;
use std::fs;
use std::process::{Command, Stdio};
use testbed_system::files::mounted::{Mounted, WRITE_BACK};
use testbed_system::files::rig::Rig;
use testbed_system::files::user::User;
use testbed_system::{TestCluster, pattern, wait_until};

/// A mount may happen to flush just before it is stopped, and then the round shows nothing.
const ROUNDS_MAX: usize = 10;
/// The second goes to the nodes directly.
const WRITE_BYTES: [usize; 2] = [10, 300 << 10];
/// It uses only builtins while it writes, since the end of a child would flush the buffer.
const SAVE: &str = r#"{ printf "%$1s"; : 3>"$2"; read; true; } >"$0.new" && mv "$0.new" "$0""#;

/// Returns whether the buffer was lost.
fn save_while_the_pool_fills(limits: &[&[&str]], len: usize) -> bool {
    // With one placement group, all writes meet the same full slice.
    let cluster = TestCluster::start(1);
    cluster.ok(&["pool", "create", "p", "--copies", "1", "--pgs", "1"]);
    cluster.settle();
    for name in ["home", "other"] {
        cluster.ok(&["fs", "create", name, "--pool", "p"]);
    }

    let rig = Rig::on(cluster, None, 1);
    for limit in limits {
        rig.cluster.ok(limit);
    }
    let other = User::keyless(&rig, "other");
    let filler = other.put("filler", b"").unwrap();
    let mount = Mounted::new(&rig.cluster, "home", "a", WRITE_BACK);

    let file = mount.at("file");
    let marker = rig.cluster.dir.path().join("written");
    fs::write(&file, "old").unwrap();

    let mut bash = Command::new("bash");
    bash.args(["-c", SAVE]).arg(&file).arg(len.to_string()).arg(&marker);
    let mut script = bash.stdin(Stdio::piped()).spawn().unwrap();
    wait_until("the script's output", || marker.exists());

    mount.signal(Signal::STOP);
    let piece = pattern(1, 1 << 20);
    let mut offsets = (0..).step_by(piece.len());
    wait_until("a full pool", || other.write(filler, offsets.next().unwrap(), &piece).is_err());
    mount.signal(Signal::CONT);

    let is_saved = script.wait().unwrap().success();
    assert!(fs::read_to_string(file).unwrap() == if is_saved { " ".repeat(len) } else { "old".into() });
    !is_saved
}

fn lose_buffers(limits: &[&[&str]]) {
    for len in WRITE_BYTES {
        assert!((0..ROUNDS_MAX).any(|_| save_while_the_pool_fills(limits, len)));
    }
}

#[test]
fn a_save_by_rename_keeps_the_old_file_in_a_full_pool() {
    lose_buffers(&[&["set", "nearfull", "9%"], &["set", "backfillfull", "9%"], &["set", "full", "9%"]]);
}

#[test]
fn a_save_by_rename_keeps_the_old_file_at_the_quota_of_its_pool() {
    lose_buffers(&[&["pool", "set", "p", "--quota", "48M"]]);
}
