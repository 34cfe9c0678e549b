//! A mount for tests. Two of them are two hosts: they share nothing but the cluster.

use crate::{LIMIT, TestCluster};
use demo::fleet::send_signal;
use rustix::process::{Pid, Signal};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use support_os::deadline::Deadline;
use support_os::process::wait_for_exit;

pub const WRITE_BACK: &[&str] = &["-o", "writeback"];
pub const NO_CACHE: &[&str] = &["-o", "nocache"];
/// The most that a mount sends to keep its leases and locks.
pub const IDLE_REQUESTS_PER_SECOND: f64 = 2.0;

/// Killed and unmounted when dropped.
pub struct Mounted {
    pub path: PathBuf,
    pub process: Child,
}

impl Mounted {
    /// On a directory of this name among the cluster's files.
    pub fn new(cluster: &TestCluster, name: &str, dir: &str, flags: &[&str]) -> Self {
        Self::by(cluster.command(&[]), name, cluster.dir.path().join(dir), flags)
    }

    /// `command` is `drystone`, with a cluster.
    pub fn by(mut command: Command, name: &str, path: PathBuf, flags: &[&str]) -> Self {
        let _ = std::fs::create_dir(&path);
        command.args(["fs", "mount", name, path.to_str().unwrap(), "--foreground"]);
        let mut process = command.args(flags).stdout(Stdio::piped()).spawn().unwrap();
        let mut said = String::new();
        BufReader::new(process.stdout.take().unwrap()).read_line(&mut said).unwrap();
        let mounted = Self { path, process };
        assert!(said.contains(&format!("mounted {name} on")), "{said}");
        mounted
    }

    /// Two of `home`, where other users can reach them.
    pub fn two(cluster: &TestCluster) -> [Self; 2] {
        Self::two_with(cluster, &[])
    }

    pub fn two_with(cluster: &TestCluster, flags: &[&str]) -> [Self; 2] {
        std::fs::set_permissions(cluster.dir.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755))
            .unwrap();
        ["a", "b"].map(|dir| Self::new(cluster, "home", dir, flags))
    }

    pub fn at(&self, name: impl AsRef<Path>) -> PathBuf {
        self.path.join(name)
    }

    pub fn signal(&self, signal: Signal) {
        send_signal(Pid::from_child(&self.process), signal).unwrap();
    }

    /// Whether its process has ended without an error.
    pub fn ends(&mut self) -> bool {
        wait_for_exit(&mut self.process, Deadline::after(LIMIT)).unwrap().unwrap().success()
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        let _ = Command::new("umount").args(["--lazy", "--no-canonicalize"]).arg(&self.path).output();
    }
}
