//! Disks that the node takes while it runs: opened here, outside its loops, because that may wait for the drive.

use crate::layout::{Drive, Layout};
use crate::{Error, disks};
use engine::msg::OpenedDisk;
use engine::{MeshMessage, SliceConfig, ToControl};
use placement::{Disk, Slice};
use reactor::backend::{LATE_DISKS_MAX, LateDisks, Poster};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use support_os::process::spawn_or_log;
use wire::{ClusterId, CoreId, NodeId};

/// Disks that are being opened at once. One that hangs holds its thread for as long as it does.
const OPENING_MAX: usize = 8;

/// What opening needs to know.
#[derive(Clone)]
pub struct LatePlan {
    /// Where cores find what is opened.
    pub disks: LateDisks,
    /// Whose disks they must be.
    pub cluster: ClusterId,
    /// Likewise.
    pub node: NodeId,
    /// Data cores to deal slices to.
    pub layout: Arc<Mutex<Layout>>,
    /// Gets each disk's copy of the metadata.
    pub status: Arc<engine_control::ControlStatus>,
    /// Is told where each disk is.
    pub opened: crate::metadata_backup::OpenedAt,
}

impl LatePlan {
    /// Locks a disk, claims it if it is nobody's, and says which core gets which slice.
    fn open(&self, path: &Path, control: Poster) -> Result<OpenedDisk, Error> {
        let disk = disks::open_for_node(path, self.cluster, self.node)?;
        let refused = |error: reactor::backend::TooManyDisks| {
            Error::refused(format!("take {}", path.display()), error.to_string())
        };
        let index = self.disks.add(disk.file.clone()).map_err(refused)?;
        let ssd = disk.ssd.clone().map_or(Ok(index), |ssd| self.disks.add(ssd)).map_err(refused)?;
        super::ballast::keep_for_disk(&disk);
        super::disk_watch::watch(&disk, control);
        self.opened.note(&disk);
        crate::metadata_backup::offer(path, &self.status);
        crate::disks::class::offer(&disk, &self.status);
        let entries = &disk.superblock.slices;
        let drive = Drive::of(path, &disk.superblock);
        let owners = self.layout.lock().unwrap_or_else(PoisonError::into_inner).deal(&[drive]);
        let mut slices: BTreeMap<CoreId, Vec<SliceConfig>> = BTreeMap::new();
        let mut published = Vec::new();
        for (entry, core) in entries.iter().zip(owners.concat()) {
            slices
                .entry(CoreId(core))
                .or_default()
                .push(SliceConfig { disk: index, geometry: disk.superblock.geometry(entry, ssd) });
            published.push(Slice { id: entry.slice, core, size_bytes: entry.len });
        }
        let disk = Disk { uuid: disk.superblock.disk, path: path.display().to_string(), slices: published };
        Ok(OpenedDisk { disk, slices: slices.into_iter().collect() })
    }
}

/// Opens what the control core wants.
pub struct Opener {
    plan: LatePlan,
    control: Poster,
    /// The last wish that was heard.
    heard: u64,
    threads: Vec<JoinHandle<()>>,
}

impl Opener {
    /// One that answers to the control core.
    pub fn new(plan: LatePlan, control: Poster) -> Self {
        Self { plan, control, heard: 0, threads: Vec::with_capacity(LATE_DISKS_MAX) }
    }

    /// Looks at what is wanted now; each wish is heard once.
    pub fn look(&mut self, wanted: &[(u64, String)]) {
        for (ticket, path) in wanted {
            if *ticket <= self.heard {
                continue;
            }
            self.threads.retain(|thread| !thread.is_finished());
            if self.threads.len() >= OPENING_MAX {
                return; // heard later
            }
            self.heard = *ticket;
            let (plan, control, ticket, path) =
                (self.plan.clone(), self.control.clone(), *ticket, PathBuf::from(path));
            let thread = spawn_or_log("open-disk", move || {
                let result = plan.open(&path, control.clone()).map_err(|error| error.to_string());
                if control.post(ToControl::DiskOpened { ticket, result }.into_mesh()).is_err() {
                    tracing::error!(path = %path.display(), "the control core does not hear of a new disk");
                }
            });
            self.threads.extend(thread);
        }
    }
}
