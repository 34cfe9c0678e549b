//! The file systems that are checked.

use super::promises::{POSIX, Promises};
use crate::finding::{Anomaly, Checked};
use crate::runner::{Target, Workload};
use std::path::PathBuf;
use std::process::Command;
use testbed_system::files::mounted::Mounted;
use testbed_system::files::rig::Rig;

const HOSTS: usize = 3;
const SERVICES: usize = 2;
const FILE_SYSTEM: &str = "home";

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
        super::workloads(&vec![self.dir.path().to_owned(); HOSTS], self.promises, seed)
    }

    fn fail_over(&mut self) -> Checked<bool> {
        Ok(false)
    }
}

/// A cluster of its own with FUSE mounts, which are dropped first.
pub struct Fuse {
    mounts: [Mounted; HOSTS],
    rig: Rig,
}

impl Fuse {
    pub fn start() -> Self {
        let cluster = testbed_system::s3::http_client::small_cluster();
        cluster.wait_clean();
        cluster.ok(&["fs", "create", FILE_SYSTEM, "--pool", "p"]);
        let rig = Rig::on(cluster, None, SERVICES);

        // As in a container, this mount cannot see the processes that use it.
        let mut contained = Command::new("unshare");
        contained.args(["--pid", "--kill-child"]).arg(testbed_system::binary());
        contained.env("DRYSTONE_CLUSTER", rig.cluster.fleet.cluster_flag());

        let mounts = [
            Mounted::new(&rig.cluster, FILE_SYSTEM, "host0", &[]),
            Mounted::new(&rig.cluster, FILE_SYSTEM, "host1", &[]),
            Mounted::by(contained, FILE_SYSTEM, rig.cluster.dir.path().join("host2"), &[]),
        ];
        Self { mounts, rig }
    }
}

impl Target for Fuse {
    fn hosts(&self) -> usize {
        HOSTS
    }

    fn workloads(&self, seed: u64) -> Vec<Workload> {
        super::workloads(&self.mounts.each_ref().map(|mount| mount.path.clone()), POSIX, seed)
    }

    fn fail_over(&mut self) -> Checked<bool> {
        let leader = self.rig.leader(FILE_SYSTEM);
        self.rig.kill(leader);
        self.rig.start_service(leader);
        self.rig.leader(FILE_SYSTEM);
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
    /// For bash.
    pub failover_command: String,
}

impl Target for Given {
    fn hosts(&self) -> usize {
        self.mounts.len()
    }

    fn workloads(&self, seed: u64) -> Vec<Workload> {
        super::workloads(&self.mounts, self.promises, seed)
    }

    fn fail_over(&mut self) -> Checked<bool> {
        let status = Command::new("bash").args(["-ec", &self.failover_command]).status()?;
        if !status.success() {
            return Anomaly::Inconclusive.found(format!("the failover command has ended with {status}"));
        }
        Ok(true)
    }
}
