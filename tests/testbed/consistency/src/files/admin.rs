//! The commands by which workloads set quotas, take snapshots and break locks.

use crate::finding::{Anomaly, Checked};
use crate::kernel::retry;
use std::path::{Path, PathBuf};
use std::process::Command;
use support_os::process::run_to_end;
use testbed_system::TestCluster;

pub const SNAPSHOTS: &str = ".snapshots";
/// The place of the client in a line of `fs locks`.
const CLIENT_COLUMN: usize = 3;

/// A new process closes the files that it inherits, which flushes them. So a thread that uses this has no file open on a mount.
#[derive(Clone)]
pub struct Admin {
    /// For bash, which appends the arguments of `drystone`.
    pub command: String,
    pub file_system: String,
}

impl Admin {
    pub fn of(cluster: &TestCluster, file_system: &str) -> Self {
        let program = testbed_system::binary().display().to_string().replace('\'', r"'\''");
        let command = format!("DRYSTONE_CLUSTER={} '{program}'", cluster.fleet.cluster_flag());
        Self { command, file_system: file_system.to_owned() }
    }

    fn run(&self, arguments: &[&str]) -> Checked<String> {
        shell(&format!("{} \"$@\"", self.command), arguments)
    }

    /// `tree` is relative to the file system's root, as is each path here.
    pub fn set_quota(&self, tree: &Path, bytes: u64) -> Checked {
        let tree = format!("/{}", tree.display());
        self.run(&[
            "fs",
            "quota",
            "set",
            &self.file_system,
            "--directory",
            &tree,
            "--quota",
            &format!("{bytes}B"),
        ])?;
        Ok(())
    }

    pub fn create_snapshot(&self, name: &str) -> Checked {
        self.run(&["snap", "create", &format!("fs/{}@{name}", self.file_system)]).map(drop)
    }

    pub fn remove_snapshot(&self, name: &str) -> Checked {
        self.run(&["snap", "rm", &format!("fs/{}@{name}", self.file_system), "--yes"]).map(drop)
    }

    /// Evicts the client that has locked a file, unless its lock has ended already.
    pub fn break_locks_on(&self, file: &Path) -> Checked {
        let Some(client) = self.lock_holder(file)? else { return Ok(()) };
        let broken = self.run(&["fs", "locks", &self.file_system, "--break", &client, "--yes"]);

        // The lock can also end between the two commands.
        if broken.is_err() && self.lock_holder(file)?.is_none() {
            return Ok(());
        }
        broken.map(drop)
    }

    fn lock_holder(&self, file: &Path) -> Checked<Option<String>> {
        let listed = self.run(&["fs", "locks", &self.file_system])?;
        let line = listed.lines().find(|line| line.starts_with(&format!("/{} ", file.display())));
        Ok(line.and_then(|line| line.split_whitespace().nth(CLIENT_COLUMN)).map(str::to_owned))
    }
}

/// Runs a bash command, and returns its output.
pub fn shell(command: &str, arguments: &[&str]) -> Checked<String> {
    match run_to_end(Command::new("bash").args(["-ec", command, "bash"]).args(arguments)) {
        Ok(output) => Ok(String::from_utf8_lossy(&output).into_owned()),
        Err(error) => Anomaly::Error.found(format!("`{command}` with {arguments:?}: {error}")),
    }
}

/// Splits the path of a directory into the file system's root and the rest.
pub fn split_at_root(dir: &Path) -> Checked<(PathBuf, PathBuf)> {
    for root in dir.ancestors() {
        if retry(|| root.join(SNAPSHOTS).try_exists())? {
            return Ok((root.to_owned(), dir.components().skip(root.components().count()).collect()));
        }
    }
    Anomaly::Inconclusive.found(format!("{} is not on a mount of a whole file system", dir.display()))
}
