//! Outside suites and real programs on two FUSE mounts, while leaders and mounts are killed. They need root, and `pjdfstest` and `fsx` in the
//! `PATH`; tests/testbed/guest/suites has the commands.

mod clients;
mod evictions;
mod full_pool;
mod hosts;
mod missed_hosts;

use files_protocol::{Create, Credentials, FileKind, Files, Op};
use rustix::process::Signal;
use std::process::{Child, Command};
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::process::wait_for_exit;
use testbed_system::files::mounted::{Mounted, WRITE_BACK};
use testbed_system::files::rig::Rig;
use testbed_system::{LIMIT, TestCluster};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../guest/suites");
/// The time before the first kill, and the most between two later ones.
const LIFE: (Duration, Duration) = (Duration::from_millis(300), Duration::from_secs(15));
const SUITE_LIMIT: Duration = Duration::from_secs(900);

/// A third host, which takes leases on all that a suite makes. Dropping it kills its mount.
struct Bystander {
    lister: Child,
    mount: Mounted,
}

impl Bystander {
    fn start(rig: &Rig, flags: &[&str]) -> Self {
        let mount = Mounted::new(&rig.cluster, "home", "bystander", flags);
        let mut command = Command::new("sh");
        command.args(["-c", "while sleep 0.5; do ls -lR; done >/dev/null 2>&1"]).current_dir(&mount.path);
        Self { lister: command.spawn().unwrap(), mount }
    }
}

impl Drop for Bystander {
    fn drop(&mut self) {
        self.mount.signal(Signal::KILL);
        let _ = self.lister.kill().and_then(|()| self.lister.wait());
    }
}

fn passes(suite: &str, flags: &[&str]) {
    let mut rig = Rig::start(2);
    let [a, b] = Mounted::two_with(&rig.cluster, flags);
    let mut bystander = Some(Bystander::start(&rig, flags));

    let mut command = Command::new("bash");
    command.args([SCRIPT, suite]).args([&a.path, &b.path]).envs([("OPERATIONS", "10000"), ("ROWS", "300")]);
    if suite == "postgres" {
        command.arg(a.process.id().to_string());
    }
    let mut child = command.spawn().unwrap();

    let deadline = Deadline::after(SUITE_LIMIT);
    let mut kills = 0;
    let mut life = LIFE.0;
    let status = loop {
        if let Some(status) = wait_for_exit(&mut child, Deadline::after(life)).unwrap() {
            break status;
        }
        if deadline.passed() {
            child.kill().unwrap();
        }

        // In turn: a mount and the leader, the leader alone, and a mount alone.
        if kills % 3 != 1 {
            bystander = None;
        }
        if kills % 3 != 2 {
            let leader = rig.leader("home");
            rig.kill(leader);
            rig.start_service(leader);
        }
        // It is answered by the next leader.
        rustix::fs::statvfs(&b.path).unwrap();
        bystander.get_or_insert_with(|| Bystander::start(&rig, flags));

        kills += 1;
        life = LIFE.1.min(life * 2);
    };

    println!("{suite} {flags:?}: {kills} kills");
    assert!(status.success() && kills > 0, "{status} after {kills} kills");
    rig.cluster.ok(&["fs", "check", "home"]);
}

#[test]
fn mounts_pass_pjdfstest() {
    passes("posix", &[]);
}

#[test]
fn mounts_pass_pjdfstest_with_write_back() {
    passes("posix", WRITE_BACK);
}

#[test]
fn mounts_pass_fsx() {
    passes("exercise", &[]);
}

#[test]
fn mounts_pass_fsx_with_write_back() {
    passes("exercise", WRITE_BACK);
}

#[test]
fn mounts_carry_git_a_build_tar_and_rsync() {
    passes("programs", &[]);
}

#[test]
fn mounts_carry_git_a_build_tar_and_rsync_with_write_back() {
    passes("programs", WRITE_BACK);
}

#[test]
fn mounts_carry_sqlite_on_two_hosts() {
    passes("sqlite", &[]);
}

#[test]
fn mounts_carry_sqlite_on_two_hosts_with_write_back() {
    passes("sqlite", WRITE_BACK);
}

#[test]
fn mounts_carry_postgres_from_one_host_to_the_other() {
    passes("postgres", &[]);
}

#[test]
fn mounts_carry_postgres_from_one_host_to_the_other_with_write_back() {
    passes("postgres", WRITE_BACK);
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
