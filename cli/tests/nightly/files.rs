//! Outside suites and real programs on two FUSE mounts, while leaders are killed. They need root, and `pjdfstest` and `fsx` in the
//! `PATH`; testbed/guest/suites has the commands.

#[path = "../files/mounted.rs"]
#[allow(dead_code, reason = "the quick tests use the rest")]
mod mounted;
#[path = "../files/rig.rs"]
mod rig;

use admin::deadline::Deadline;
use admin::system::process::wait_for_end;
use mounted::Mounted;
use rig::Rig;
use std::process::Command;
use std::time::Duration;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../testbed/guest/suites");
/// How long the first leader lives, and the most that a later one does.
const LIFE: (Duration, Duration) = (Duration::from_millis(300), Duration::from_secs(5));
const SUITE_LIMIT: Duration = Duration::from_secs(900);

fn passes(suite: &str) {
    let mut rig = Rig::start(2);
    let [a, b] = Mounted::two(&rig.cluster);
    let mut command = Command::new("bash");
    command.args([SCRIPT, suite]).args([&a.path, &b.path]).envs([("OPERATIONS", "10000"), ("ROWS", "300")]);
    let (mut child, deadline) = (command.spawn().unwrap(), Deadline::after(SUITE_LIMIT));
    let (mut kills, mut life) = (0, LIFE.0);
    let status = loop {
        let leader = rig.leader("home");
        if let Some(status) = wait_for_end(&mut child, Deadline::after(life)).unwrap() {
            break status;
        }
        if deadline.passed() {
            child.kill().unwrap();
        }
        rig.kill(leader);
        rig.start_service(leader);
        // It is answered by the next leader.
        rustix::fs::statvfs(&a.path).unwrap();
        (kills, life) = (kills + 1, LIFE.1.min(life * 2));
    };
    println!("{suite}: {kills} leaders were killed");
    assert!(status.success() && kills > 0, "{status} after {kills} kills");
    rig.cluster.ok(&["fs", "check", "home"]);
}

#[test]
fn mounts_pass_pjdfstest() {
    passes("posix");
}

#[test]
fn mounts_pass_fsx() {
    passes("exercise");
}

#[test]
fn mounts_carry_git_a_build_tar_and_rsync() {
    passes("programs");
}

#[test]
fn mounts_carry_sqlite_on_two_hosts() {
    passes("sqlite");
}

#[test]
fn mounts_carry_postgres_from_one_host_to_the_other() {
    passes("postgres");
}
