//! Disks of the configuration that were not there when the node started: kernels find drives in their own time. The node
//! takes each when it comes, in the way of `disk add`: under its configured path, or by its identity under any name in `/dev`.
//! The same goes for a mapping that is opened late, for a drive that hung at the start, and for one that was still locked.

use crate::disks::pairs::{self, Search};
use crate::drives::take_up;
use crate::error::DiskProblem;
use crate::mapper::{is_drive_name, unclaimed_drives};
use crate::{Error, disks};
use admin_cluster::cluster::Cluster;
use placement::{Live, Node, key};
use reactor::backend::{DiskFile, DiskOpenError};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;
use support_os::process::spawn_or_log;
use wire::{DiskUuid, NodeId};

/// Pause before a disk is looked for again.
const LOOK_PAUSE: Duration = Duration::from_secs(1);
/// Pause between two searches through all drives.
const SCAN_PAUSE: Duration = Duration::from_secs(3);
/// Looks for an SSD where it was, before all drives are searched again.
const NEAR_LOOKS: u32 = 30;

/// A disk that the node has started without.
pub struct MissingDisk {
    pub path: PathBuf,
    /// The thread that still waits for the drive, if that has hung.
    pub hung_access: Option<JoinHandle<()>>,
    /// Another process has it. On a busy host, the kernel takes seconds to release the disks of a node that was killed.
    pub is_in_use: bool,
}

/// Looks for each disk until it is there, in a thread of its own, because a drive may hang. `control` is the node's own
/// address.
#[allow(clippy::disallowed_methods, reason = "the process around the cores, outside the seam")]
pub fn look_for(disks: impl IntoIterator<Item = MissingDisk>, node: NodeId, control: SocketAddr) {
    let disks: Vec<MissingDisk> = disks.into_iter().collect();
    let hung = disks.iter().filter(|disk| disk.hung_access.is_some());
    let hung: Vec<PathBuf> = hung.map(|disk| disk.path.clone()).collect();
    if disks.iter().any(|disk| disk.hung_access.is_none() && is_drive_name(&disk.path)) {
        spawn_or_log("find-disk", move || {
            let mut drives = Drives::default();
            while !matches!(drives.take_renamed(node, control, &hung), Ok(0)) {
                std::thread::sleep(SCAN_PAUSE);
            }
        });
    }
    for MissingDisk { path, hung_access, is_in_use } in disks {
        let look = move || {
            // A second access would hang too, or meet the lock of the first.
            if let Some(thread) = hung_access
                && thread.join().is_err()
            {
                return;
            }

            while is_in_use && matches!(DiskFile::open(&path), Err(DiskOpenError::InUse(_))) {
                std::thread::sleep(LOOK_PAUSE);
            }

            let mut searches = (0..NEAR_LOOKS).map(|_| Search::Near).chain([Search::Everywhere]).cycle();
            while let Err(error) = take(&path, node, control, searches.next().unwrap_or(Search::Near)) {
                if !may_pass(&error) {
                    tracing::error!(%error, "a disk that was missing at the start is there, but does not serve");
                    return;
                }
                std::thread::sleep(LOOK_PAUSE);
            }
        };
        spawn_or_log("find-disk", look);
    }
}

/// The host's block devices by path and `diskseq`, with the Drystone disk on each. Each is read once, so that drives may sleep.
#[derive(Default)]
struct Drives(BTreeMap<(PathBuf, String), Option<DiskUuid>>);

impl Drives {
    /// Takes disks of the node's record that it runs without; returns how many those were. The `hung` drives are not read.
    fn take_renamed(&mut self, node: NodeId, control: SocketAddr, hung: &[PathBuf]) -> Result<usize, Error> {
        let mut cluster = Cluster::at(&[control])?;
        let records = (cluster.get::<Node>(&key::node(node))?, cluster.get::<Live>(&key::live(node))?);
        let (Some((Node { mut disks, problems, .. }, _)), Some((live, _))) = records else {
            return Err(Error::Admin(admin_cluster::Error::not_found("node", node)));
        };
        // Once every configured disk is there, the others were taken out on purpose.
        disks.retain(|disk| {
            !problems.is_empty() && disk.slices.iter().all(|slice| live.failed.contains(&slice.id))
        });
        let before = std::mem::take(&mut self.0);
        let is_hung = |path: &Path| hung.iter().any(|other| crate::config::is_same_path(other, path));
        for drive in unclaimed_drives().filter(|(path, _)| !is_hung(path)) {
            let read = || match disks::peek(&drive.0) {
                Err(error) if may_pass(&error) => None,
                found => Some(found.ok().map(|found| found.disk)),
            };
            self.0.extend(before.get(&drive).copied().or_else(read).map(|disk| (drive, disk)));
        }
        for disk in &disks {
            let mut found = self.0.iter_mut().filter(|(_, uuid)| **uuid == Some(disk.uuid));
            // Of two, one is a copy or a second path. One that has just come may yet be claimed by multipath or RAID.
            if let (Some((drive, uuid)), None) = (found.next(), found.next())
                && before.contains_key(drive)
            {
                match take(&drive.0, node, control, Search::Everywhere) {
                    Ok(()) => tracing::warn!(
                        "{} is {} now: names in /dev/disk/by-id do not change, nor do those that /etc/crypttab gives",
                        disk.path,
                        drive.0.display()
                    ),
                    Err(error) if may_pass(&error) => continue,
                    Err(error) => {
                        tracing::error!(%error, "a disk was found under another name, but does not serve")
                    }
                }
                *uuid = None;
            }
        }
        Ok(disks.len())
    }
}

fn take(path: &Path, node: NodeId, control: SocketAddr, search: Search) -> Result<(), Error> {
    let engine_store::DiskSuper { disk, fast, .. } = disks::peek(path)?;
    fast.map(|fast| pairs::find(path, &fast, &[], search)).transpose()?;
    tracing::info!(path = %path.display(), %disk, "a disk that was missing at the start is there");
    Ok(take_up(&mut Cluster::at(&[control])?, node, disk, path)?)
}

/// Whether it is worth trying again: the disk is not there or not readable yet, or the metadata does not answer.
fn may_pass(error: &Error) -> bool {
    matches!(
        error,
        Error::Disk {
            problem: DiskProblem::Io(_)
                | DiskProblem::Directory
                | DiskProblem::NotOpen
                | DiskProblem::NoSsd { .. },
            ..
        } | Error::Admin(admin_cluster::Error::Admin { .. })
            | Error::Admin(admin_cluster::Error::Client(_) | admin_cluster::Error::NoRing(_))
    )
}
