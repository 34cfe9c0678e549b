//! Opens the disks of the configuration. A broken or hung one must take neither the others nor the node's vote with it.
//!
//! There are two steps, and each has `disk_timeout` as its deadline. First all disks are read at once by child processes, because
//! a thread that waits for a drive would keep the node's process from ever ending. Then those that have answered are locked and
//! claimed one after the other, in a thread that can be left behind.

use super::missing::MissingDisk;
use crate::config::{NodeConfig, check_tilde};
use crate::disks::{self, OwnDisk};
use crate::error::DiskProblem;
use crate::layout::Drive;
use crate::{Error, check, note};
use engine_control::{ControlStatus, StartupCause, StartupProblem};
use reactor::backend::DiskOpenError;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread::JoinHandle;
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::notify;
use support_os::process::spawn_thread;

/// How often systemd is told that the start continues.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The disks of the configuration, as a start finds them.
#[derive(Default)]
pub struct StartupDisks {
    pub disks: Vec<OwnDisk>,
    /// The hardware of each of `disks`.
    pub drives: Vec<Drive>,
    /// What is wrong with the disks that the node has to do without.
    pub problems: Vec<StartupProblem>,
    /// Those of them that may still come.
    pub missing: Vec<MissingDisk>,
}

enum OpenFailure {
    Failed(Box<Error>),
    /// The deadline has passed. The thread ends when the drive answers, and releases what it has opened.
    Hung(JoinHandle<()>),
}

impl From<Error> for OpenFailure {
    fn from(error: Error) -> Self {
        Self::Failed(Box::new(error))
    }
}

/// An access to a drive, in a thread of its own.
struct DriveAccess<T> {
    thread: JoinHandle<()>,
    result: Receiver<T>,
    deadline: Deadline,
}

impl<T: Send + 'static> DriveAccess<T> {
    fn start(config: &NodeConfig, access: impl FnOnce() -> T + Send + 'static) -> Result<Self, Error> {
        let (sender, result) = channel();
        // After the deadline nobody receives the result.
        let thread = spawn_thread("open-disk", move || drop(sender.send(access())))?;
        Ok(Self {
            thread,
            result,
            deadline: Deadline::after(Duration::from_secs(config.disk_timeout.into())),
        })
    }

    fn wait(self, report_progress: impl Fn()) -> Result<T, OpenFailure> {
        loop {
            report_progress();
            match self.result.recv_timeout(self.deadline.remaining().min(PROGRESS_INTERVAL)) {
                Ok(result) => return Ok(result),
                Err(RecvTimeoutError::Timeout) if self.deadline.passed() => {
                    return Err(OpenFailure::Hung(self.thread));
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(Error::refused("open a disk", "the thread has panicked").into());
                }
            }
        }
    }
}

impl StartupDisks {
    /// Opens what can be opened, and offers the catalogues and traits to `status`. Only a node that has never been a member fails
    /// when it can use no disk, and one whose disks another process has.
    pub fn open(config: &NodeConfig, is_member: bool, status: &Arc<ControlStatus>) -> Result<Self, Error> {
        let mut probes = Vec::new();
        for path in config.disks.clone() {
            // It only matters that the probe ends: the opening meets the same error, and can tell its kind.
            probes.push(DriveAccess::start(config, move || drop(note::probe_in_child(&path)))?);
        }

        let mut found = Self::default();
        let mut first_error = None;
        for (path, probe) in config.disks.iter().zip(probes) {
            match found.open_after(probe, config, path, status) {
                Ok((disk, drive)) => found.add(disk, drive)?,
                Err(failure) => {
                    first_error.get_or_insert(found.leave_out(config, path, failure));
                }
            }
        }

        let is_in_use = matches!(first_error, Some(Error::DiskOpen(DiskOpenError::InUse(_))));
        match first_error {
            Some(error) if found.disks.is_empty() && (!is_member || is_in_use) => Err(error),
            _ => Ok(found),
        }
    }

    fn open_after(
        &self,
        probe: DriveAccess<()>,
        config: &NodeConfig,
        path: &Path,
        status: &Arc<ControlStatus>,
    ) -> Result<(OwnDisk, Drive), OpenFailure> {
        let report_progress = || notify::report_opening(self.disks.len(), config.disks.len());
        probe.wait(report_progress)?;

        let names: Vec<PathBuf> =
            self.disks.iter().map(|disk| disk.file.path()).chain([path]).map(Path::to_owned).collect();
        let NodeConfig { cluster, id, .. } = *config;
        let path = path.to_owned();
        let status = status.clone();
        let open = move || -> Result<_, Error> {
            check_tilde("node.disks", &path)?;
            check::distinct(&names)?;
            let disk = disks::open_for_node(&path, cluster, id)?;

            crate::metadata_backup::offer(&path, &status);
            disks::class::offer(&disk, &status);
            let drive = Drive::of(&path, &disk.superblock);
            Ok((disk, drive))
        };

        let opening = DriveAccess::start(config, open)?;
        opening.wait(report_progress)?.map_err(OpenFailure::from)
    }

    fn add(&mut self, disk: OwnDisk, drive: Drive) -> Result<(), Error> {
        if let Some(other) = self.disks.iter().find(|other| other.superblock.disk == disk.superblock.disk) {
            return Err(disks::problem(
                disk.file.path(),
                DiskProblem::Twice { other: other.file.path().into() },
            ));
        }

        self.disks.push(disk);
        self.drives.push(drive);
        Ok(())
    }

    /// Records that the node starts without a disk, and returns the reason.
    fn leave_out(&mut self, config: &NodeConfig, path: &Path, failure: OpenFailure) -> Error {
        let (error, hung_access) = match failure {
            OpenFailure::Failed(error) => (*error, None),
            OpenFailure::Hung(thread) => {
                (disks::problem(path, DiskProblem::Hung { timeout_s: config.disk_timeout }), Some(thread))
            }
        };
        tracing::error!(path = %path.display(), %error, "the node starts without a disk");

        let cause = match error {
            Error::Disk { problem: DiskProblem::NoSsd { .. }, .. } => StartupCause::MissingSsd,
            Error::Disk { problem: DiskProblem::Hung { .. }, .. } => StartupCause::HungDisk,
            _ => StartupCause::Other,
        };
        self.problems.push(StartupProblem {
            disk: Some(path.display().to_string()),
            what: error.to_string(),
            cause,
        });

        // A name in /dev may have gone to another drive.
        let is_absent =
            matches!(error, Error::DiskOpen(DiskOpenError::Missing(_))) || crate::mapper::is_drive_name(path);
        let is_in_use = matches!(error, Error::DiskOpen(DiskOpenError::InUse(_)));
        if is_absent || is_in_use || cause != StartupCause::Other {
            self.missing.push(MissingDisk { path: path.to_owned(), hung_access, is_in_use });
        }
        error
    }
}
