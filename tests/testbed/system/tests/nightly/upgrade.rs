//! The rolling upgrade from the last release, and the way back, with that release's clients at work throughout.

use std::fs::{self, File, TryLockError};
use std::io::Write;
use std::path::{Path, PathBuf};
use testbed_system::disk_rig::Load;
use testbed_system::files::mounted::{Mounted, WRITE_BACK};
use testbed_system::nbd::{Attached, Raw, serving};
use testbed_system::s3::http_client::S3;
use testbed_system::s3::rig::S3Rig;
use testbed_system::{TestCluster, binary, pattern, temp_dir, wait_until};

const NODES: usize = 3;
const SERVICES: usize = 2;
const MIB: usize = 1 << 20;
const BLOCK: usize = 4096;
/// Enough for objects in every placement group.
const DISK_MIB: usize = 16;
/// Large enough for a gateway to write it to the primaries itself.
const FILE_BYTES: usize = 300_000;

fn last_release() -> PathBuf {
    PathBuf::from(std::env::var_os("OLD_PROGRAMS").unwrap()).join("drystone")
}

/// Nodes and services run whatever is installed when they start.
fn install(program: &Path, at: &Path) {
    let _ = fs::remove_file(at);
    std::os::unix::fs::symlink(program, at).unwrap();
}

fn run_by(program: &Path, cluster: &TestCluster, line: &str) {
    let words: Vec<&str> = line.split(' ').collect();
    let output = cluster.command_of(program, &words).output().unwrap();

    assert!(output.status.success(), "{} {line}: {output:?}", program.display());
}

/// A disk behind the attach service of the last release, and what it must hold.
struct OldDisk {
    connection: Raw,
    _service: Attached,
    expected: Vec<u8>,
}

impl OldDisk {
    fn attach(cluster: &TestCluster) -> Self {
        let dir = temp_dir();
        let socket = dir.path().join("nbd.sock");
        let child = serving(cluster.command_of(&last_release(), &["attach", "--socket"]).arg(&socket));
        let connection = Raw::connect(&socket, "old");

        Self { connection, _service: Attached { dir, socket, child }, expected: vec![0; DISK_MIB * MIB] }
    }

    /// Reads all of the disk, and writes another block in each MiB.
    fn work(&mut self, round: u64) {
        let offset = round as usize * BLOCK % MIB;

        for (start, part) in (0..).step_by(MIB).zip(self.expected.chunks_mut(MIB)) {
            assert!(self.connection.read(start, MIB as u32).unwrap() == part, "at byte {start}");

            let block = &mut part[offset..][..BLOCK];
            block.copy_from_slice(&pattern(round + start, BLOCK));
            self.connection.write(start + offset as u64, block).unwrap();
        }
    }
}

/// A disk and a mount of each release, and both gateways. The old mount keeps a log open and locked throughout.
struct Clients {
    old_disk: OldDisk,
    new_disk: Load,
    log: File,
    mounts: [Mounted; 2],
    rounds: u64,
}

impl Clients {
    fn start(rig: &S3Rig) -> Self {
        let cluster = &rig.cluster;
        let command = cluster.command_of(&last_release(), &[]);
        let old_mount = Mounted::by(command, "home", cluster.dir.path().join("old"), WRITE_BACK);
        let new_mount = Mounted::new(cluster, "home", "new", WRITE_BACK);

        let log = File::options().create(true).append(true).open(old_mount.at("log")).unwrap();
        log.lock().unwrap();

        Self {
            old_disk: OldDisk::attach(cluster),
            new_disk: Load::start(cluster),
            log,
            mounts: [old_mount, new_mount],
            rounds: 0,
        }
    }

    /// Each client writes. Then the other mount or gateway reads all that it has ever written.
    fn work(&mut self, rig: &S3Rig) {
        self.rounds += 1;
        self.old_disk.work(self.rounds);
        self.new_disk.more(200);

        self.log.write_all(b"x").unwrap();
        let same_log = File::options().write(true).open(self.mounts[1].at("log")).unwrap();
        assert_eq!(same_log.metadata().unwrap().len(), self.rounds);
        assert!(matches!(same_log.try_lock(), Err(TryLockError::WouldBlock)));

        let gateways = [0, 1].map(|service| S3::new(rig, service, Some(&rig.key)));
        let contents = |round: u64| pattern(round, FILE_BYTES);
        for (writer, reader) in [(0, 1), (1, 0)] {
            let name = |round: u64| format!("{writer}-{round}");
            fs::write(self.mounts[writer].at(name(self.rounds)), contents(self.rounds)).unwrap();
            gateways[writer].put(&format!("/box/{}", name(self.rounds))).body(contents(self.rounds)).ok();

            for round in 1..=self.rounds {
                assert!(fs::read(self.mounts[reader].at(name(round))).unwrap() == contents(round));
                assert!(gateways[reader].get(&format!("/box/{}", name(round))).ok().body == contents(round));
            }
        }
    }
}

/// The commands of both releases read the cluster, and change it.
fn administer(cluster: &TestCluster, round: u64) {
    for (release, program) in [("old", last_release()), ("new", binary())] {
        for line in ["status", "image ls", "fs ls", "s3 bucket ls", "fs check home", "s3 check main"] {
            run_by(&program, cluster, line);
        }

        run_by(&program, cluster, &format!("snap create i@{release}-{round} old@{release}-{round}"));
        run_by(&program, cluster, &format!("snap create fs/home@{release}-{round}"));
    }
}

/// Restarts the nodes and then the services, one after the other.
fn restart_all(rig: &mut S3Rig, clients: &mut Clients) {
    let is_mixed = |rig: &S3Rig| rig.cluster.run("status").contains("versions are mixed");
    wait_until("one version to run", || !is_mixed(rig));

    for node in 0..NODES {
        rig.cluster.fleet.stop(node).unwrap();
        clients.work(rig);

        rig.cluster.start_node(node);
        rig.cluster.settle();
        clients.work(rig);
        administer(&rig.cluster, clients.rounds);
    }

    for service in 0..SERVICES {
        assert!(is_mixed(rig));

        rig.stop(service);
        rig.start_service(service);
        clients.work(rig);
        administer(&rig.cluster, clients.rounds);
    }

    wait_until("one version to run", || !is_mixed(rig));
}

#[test]
#[ignore = "needs the last release in OLD_PROGRAMS: the nightly part `upgrade` builds it and runs this"]
fn disks_files_and_objects_work_through_a_rolling_upgrade_and_the_way_back() {
    let old = last_release();
    let dir = temp_dir();
    let installed = dir.path().join("drystone");
    install(&old, &installed);

    let mut cluster = TestCluster::prepared_as(installed.clone(), NODES as u64, &[]);
    cluster.fleet.start_all().unwrap();
    for line in [
        "pool create p --copies 3 --pgs 8",
        "pool create coded --ec 2+1 --pgs 4",
        "image create i --pool p --size 32MiB",
        &format!("image create old --pool coded --size {DISK_MIB}MiB"),
        "fs create home --pool coded --names-pool p",
    ] {
        run_by(&old, &cluster, line);
    }

    let mut rig = S3Rig::of_program(installed.clone(), cluster, SERVICES, false);
    S3::new(&rig, 0, Some(&rig.key)).put("/box").ok();
    let mut clients = Clients::start(&rig);
    clients.work(&rig);

    for program in [binary(), old] {
        install(&program, &installed);
        restart_all(&mut rig, &mut clients);
    }

    clients.new_disk.finish(&rig.cluster);
    rig.cluster.assert_holds("old", &clients.old_disk.expected);
}
