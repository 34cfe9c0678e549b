//! Outside suites and real programs on two FUSE mounts, while leaders are killed. They need root, and `pjdfstest` and `fsx` in the
//! `PATH`; testbed/guest/suites has the commands.

mod clients;
mod hosts;
mod network;

use files_protocol::{Create, Credentials, FileKind, Files, Op};
use std::process::Command;
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::process::wait_for_exit;
use testbed_system::files::mounted::Mounted;
use testbed_system::files::rig::Rig;
use testbed_system::{LIMIT, TestCluster};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../guest/suites");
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
        if let Some(status) = wait_for_exit(&mut child, Deadline::after(life)).unwrap() {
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

/// No leader is killed here: each takeover would count the dead host's lease again.
#[test]
fn mariadb_starts_on_the_other_host_when_the_locks_of_a_dead_one_have_ended() {
    let rig = Rig::start(1);
    let [a, b] = Mounted::two(&rig.cluster);
    let mut command = Command::new("bash");
    command.args([SCRIPT, "mariadb"]).args([&a.path, &b.path]).arg(a.process.id().to_string());
    assert!(command.status().unwrap().success());
    rig.cluster.ok(&["fs", "check", "home"]);
}

/// `DRYSTONE_TEST_FILES` says how many.
#[test]
fn the_files_that_sixteen_clients_make_in_one_directory_are_restored_on_another_cluster() {
    const CLIENTS: u64 = 16;
    const IN_FLIGHT: u64 = 8;
    let count = std::env::var("DRYSTONE_TEST_FILES").map_or(100_000, |it| it.parse::<u64>().unwrap());
    let rig = &Rig::start(1);
    let client = |first: u64| {
        let (gateway, root) = rig.gateway();
        let (tell, told) = std::sync::mpsc::channel();
        for first in (first * IN_FLIGHT..).take(IN_FLIGHT as usize) {
            let (own, tell) = (gateway.clone(), tell.clone());
            gateway.spawn(async move {
                for number in (first..count).step_by((CLIENTS * IN_FLIGHT) as usize) {
                    let new = Create::new(number.to_string().as_bytes(), FileKind::File, 0o644);
                    own.call(&Credentials::default(), root, Op::Create(new)).await.unwrap();
                    tell.send(()).unwrap();
                }
            });
        }
        drop(tell);
        let mut deadline = Deadline::after(LIMIT);
        loop {
            match told.try_recv() {
                Ok(()) => deadline = Deadline::after(LIMIT),
                Err(std::sync::mpsc::TryRecvError::Empty) => {
                    gateway.turn(Duration::from_millis(100)).unwrap()
                }
                Err(_) => return,
            }
            assert!(!deadline.passed());
        }
    };
    std::thread::scope(|scope| (0..CLIENTS).for_each(|first| _ = scope.spawn(move || client(first))));

    let there = TestCluster::with_image(1, 1 << 20);
    let mut send = rig.cluster.command(&["image", "send", "fs/home", "--to", &there.fleet.cluster_flag()]);
    let sent = wait_for_exit(&mut send.spawn().unwrap(), Deadline::after(SUITE_LIMIT)).unwrap();
    assert!(sent.unwrap().success());
    there.ok(&["fs", "start", "home"]);
    let restored = Rig::on(there, None, 1);
    let checked = restored.cluster.ok(&["--json", "fs", "check", "home"]);
    assert_eq!(serde_json::from_str::<serde_json::Value>(&checked).unwrap()["files"], count);
    let mount = Mounted::new(&restored.cluster, "home", "mnt", &[]);
    assert!((0..count).step_by(997).all(|number| mount.at(number.to_string()).is_file()));
}
