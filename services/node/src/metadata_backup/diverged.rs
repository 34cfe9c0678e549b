//! Files with committed changes of the metadata that the other voters have lost. The node reports them until a person moves them away.

use super::Backup;
use super::daily::{kept_in, write_private};
use crate::Error;
use admin_cluster::error::at;
use engine_control::{ControlStatus, MetaCopy};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;
use support_os::deadline::{Deadline, wall_ms};
use support_os::process::spawn_or_log;

const FILE_PREFIX: &str = "diverged-";
const FILE_SUFFIX: &str = ".json";
/// The pause between two attempts to save, and between two checks whether a file is still there.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Saves and watches those files, on a thread because their drive may hang.
pub struct DivergedFiles {
    dir: PathBuf,
    worker: Option<JoinHandle<BTreeSet<PathBuf>>>,
    /// The files that the last worker has found and offered to the control core.
    known: Option<BTreeSet<PathBuf>>,
    due: Deadline,
}

impl DivergedFiles {
    /// For a node with this directory.
    pub fn new(data_dir: &Path) -> Self {
        Self { dir: kept_in(data_dir), worker: None, known: None, due: Deadline::after(Duration::ZERO) }
    }

    /// Starts what is due.
    pub fn poll(&mut self, status: &Arc<ControlStatus>) {
        if let Some(worker) = self.worker.take_if(|worker| worker.is_finished()) {
            self.known = worker.join().ok();
        }

        let has_work =
            self.known.as_ref().is_none_or(|known| !known.is_empty()) || status.diverged().is_some();
        if has_work && self.worker.is_none() && self.due.passed() {
            let dir = self.dir.clone();
            let status = status.clone();
            let known = self.known.clone().unwrap_or_default();
            self.due = Deadline::after(POLL_INTERVAL);
            self.worker = spawn_or_log("keep-diverged", move || update(&dir, &known, &status));
        }
    }
}

fn update(dir: &Path, known: &BTreeSet<PathBuf>, status: &ControlStatus) -> BTreeSet<PathBuf> {
    if let Some(copy) = status.diverged() {
        match save(dir, &copy) {
            Ok(()) => status.saved_diverged(),
            Err(error) => tracing::error!(%error, "this node takes no part until it can save its metadata"),
        }
    }

    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let names = names.filter(|name| name.starts_with(FILE_PREFIX) && name.ends_with(FILE_SUFFIX));
    let files = BTreeSet::from_iter(names.map(|name| dir.join(name)));

    for file in files.difference(known) {
        match super::read_file(file) {
            Ok(state) => status.offer_diverged_state(state),
            Err(error) => tracing::error!(%error, "the diverged metadata cannot be read"),
        }
    }
    status.set_diverged_file(files.first().map(|file| file.display().to_string()));
    files
}

fn save(dir: &Path, copy: &MetaCopy) -> Result<(), Error> {
    // Before the cluster exists there is nothing to keep.
    let Some(backup) = Backup::of(copy, wall_ms()) else { return Ok(()) };

    std::fs::create_dir_all(dir).map_err(at("keep a copy in", dir))?;
    write_private(&dir.join(format!("{FILE_PREFIX}{}{FILE_SUFFIX}", copy.revision)), &backup.encode())
}
