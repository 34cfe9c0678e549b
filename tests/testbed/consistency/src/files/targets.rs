//! The file systems that are checked.

use super::admin::Admin;
use super::promises::{POSIX, Promises};
use crate::finding::{Anomaly, Checked};
use crate::runner::{Target, Workload};
use crate::stage::Stage;
use rustix::process::Signal;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use testbed_system::files::mounted::{Mounted, WRITE_BACK};
use testbed_system::files::rig::Rig;

const HOSTS: usize = 3;
const SERVICES: usize = 2;
pub const FILE_SYSTEM: &str = "home";
/// A mount that is stopped for this long loses its leases, and keeps its locks.
const STOP: Duration = Duration::from_secs(6);

/// One local directory stands for all mounts. A finding here is a fault of the checker.
pub struct Local {
    dir: tempfile::TempDir,
    promises: Promises,
}

impl Local {
    pub fn new() -> Checked<Self> {
        let dir = tempfile::tempdir()?;
        let kind = rustix::fs::statfs(dir.path()).map_err(std::io::Error::from)?.f_type;
        // POSIX leaves this open, and tmpfs and btrfs move the name.
        let stable_cookies = kind == libc::EXT4_SUPER_MAGIC;
        Ok(Self { dir, promises: Promises { stable_cookies, ..POSIX } })
    }
}

impl Target for Local {
    fn hosts(&self) -> usize {
        HOSTS
    }

    fn workloads(&self, seed: u64) -> Vec<Workload> {
        super::workloads(&vec![self.dir.path().to_owned(); HOSTS], self.promises, None, seed)
    }

    fn fail_over(&mut self, _seed: u64) -> Checked<bool> {
        Ok(false)
    }
}

/// A cluster of its own with FUSE mounts, which are dropped first.
pub struct Fuse {
    mounts: [Mounted; HOSTS],
    rig: Rig,
    flags: &'static [&'static str],
}

impl Fuse {
    pub fn start(is_write_back: bool) -> Self {
        let rig = Rig::small(SERVICES);
        let flags = if is_write_back { WRITE_BACK } else { &[] };

        // As in a container, this mount cannot see the processes that use it.
        let mut contained = Command::new("unshare");
        contained.args(["--pid", "--kill-child"]).arg(testbed_system::binary());
        contained.env("DRYSTONE_CLUSTER", rig.cluster.fleet.cluster_flag());

        let mounts = [
            Mounted::new(&rig.cluster, FILE_SYSTEM, "host0", flags),
            Mounted::new(&rig.cluster, FILE_SYSTEM, "host1", flags),
            Mounted::by(contained, FILE_SYSTEM, rig.cluster.dir.path().join("host2"), flags),
        ];
        Self { mounts, rig, flags }
    }

    fn kill_leader(&mut self) {
        let leader = self.rig.leader(FILE_SYSTEM);
        self.rig.kill(leader);
        self.rig.start_service(leader);
        self.rig.leader(FILE_SYSTEM);
    }
}

impl Target for Fuse {
    fn hosts(&self) -> usize {
        HOSTS
    }

    fn workloads(&self, seed: u64) -> Vec<Workload> {
        let paths = self.mounts.each_ref().map(|mount| mount.path.clone());
        let is_write_back = self.flags == WRITE_BACK;
        let promises = Promises { write_through: !is_write_back, ..POSIX };
        let admin = Admin::of(&self.rig.cluster, FILE_SYSTEM);
        let mut all = super::workloads(&paths, promises, Some(admin), seed);

        let victim = Mounted::new(&self.rig.cluster, FILE_SYSTEM, "victim", self.flags);
        let program = Box::new(move |stage: &Stage| super::crash::run(stage, &victim, &paths, is_write_back));
        all.push(Workload { name: "crash", program });
        all
    }

    fn fail_over(&mut self, seed: u64) -> Checked<bool> {
        if !seed.is_multiple_of(2) {
            self.kill_leader();
            return Ok(true);
        }

        // With write-back, others do not see the unsynced changes of a mount that misses a takeover until it is back.
        let misses_takeover = seed.is_multiple_of(4) && self.flags != WRITE_BACK;
        self.mounts[0].signal(Signal::STOP);
        if misses_takeover {
            self.kill_leader();
        }
        std::thread::park_timeout(STOP);
        self.mounts[0].signal(Signal::CONT);

        if !misses_takeover {
            self.kill_leader();
        }
        Ok(true)
    }

    fn check_volume(&self) {
        self.rig.cluster.ok(&["fs", "check", FILE_SYSTEM]);
    }
}

/// Mounts that the caller has made.
pub struct Given {
    pub mounts: Vec<PathBuf>,
    pub promises: Promises,
    pub admin: Option<Admin>,
    /// For bash.
    pub failover_command: String,
}

impl Target for Given {
    fn hosts(&self) -> usize {
        self.mounts.len()
    }

    fn workloads(&self, seed: u64) -> Vec<Workload> {
        super::workloads(&self.mounts, self.promises, self.admin.clone(), seed)
    }

    fn fail_over(&mut self, _seed: u64) -> Checked<bool> {
        let status = Command::new("bash").args(["-ec", &self.failover_command]).status()?;
        if !status.success() {
            return Anomaly::Inconclusive.found(format!("the failover command has ended with {status}"));
        }
        Ok(true)
    }
}
