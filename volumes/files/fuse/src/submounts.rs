//! The mounts below one of ours, which its watchdog carries over to its successor.
//!
//! They cannot be fetched after the mount's death: no path leads through it then, and the kernel detaches them at the first lookup that
//! fails. So the watchdog keeps a detached clone of each, for as long as the original is mounted.

use crate::background::LOG;
use crate::mount_point::SUBTYPE;
use crate::syscalls;
use rustix::io::{FdFlags, fcntl_setfd};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};
use std::process::Command;
use support_os::procfs;

pub(crate) const MOUNT_TABLE: &str = "/proc/self/mountinfo";
/// A successor has one such variable for each clone, numbered from 0. Its value is `DESCRIPTOR:PATH`.
const VARIABLE_PREFIX: &str = "DRYSTONE_SUBMOUNT_";

/// A line of the mount table.
struct MountInfo {
    id: String,
    parent: String,
    /// What is mounted, and how. The kernel reuses IDs.
    identity: String,
    target: PathBuf,
    is_ours: bool,
}

impl MountInfo {
    fn parse(line: &str) -> Option<Self> {
        let (mount, file_system) = line.split_once(" - ")?;
        let fields: Vec<_> = mount.split(' ').collect();
        let [id, parent, device, root, target, options, ..] = fields[..] else { return None };

        Some(Self {
            id: id.to_owned(),
            parent: parent.to_owned(),
            identity: [id, device, root, options].join(" "),
            target: procfs::unescape(target).into(),
            is_ours: file_system.split(' ').next()?.strip_prefix("fuse.") == Some(SUBTYPE),
        })
    }
}

/// The mounts below our topmost one on this path, each after its parent.
fn list_below(table: &str, path: &Path) -> Vec<MountInfo> {
    let mut others: Vec<_> = table.lines().filter_map(MountInfo::parse).collect();
    let Some(own) = others.iter().rfind(|mount| mount.is_ours && mount.target == path) else {
        return Vec::new();
    };

    let mut parents = vec![own.id.clone()];
    let mut below = Vec::new();
    while let Some(parent) = parents.pop() {
        for child in others.extract_if(.., |mount| mount.parent == parent && mount.target != path) {
            parents.push(child.id.clone());
            below.push(child);
        }
    }
    below
}

struct TrackedMount {
    info: MountInfo,
    clone: std::io::Result<OwnedFd>,
}

/// A watchdog's clones, each after that of its parent.
#[derive(Default)]
pub(crate) struct SubmountClones(Vec<TrackedMount>);

impl SubmountClones {
    /// Follows a table from the mount's lifetime. Known mounts are not touched again, since that could make an unmount fail as busy.
    pub(crate) fn update(&mut self, table: &str, path: &Path) {
        let mut known = std::mem::take(&mut self.0);
        for info in list_below(table, path) {
            let clone = match known.iter().position(|tracked| tracked.info.identity == info.identity) {
                Some(index) => known.swap_remove(index).clone,
                None => syscalls::clone_mount(&info.target, libc::AT_NO_AUTOMOUNT),
            };
            self.0.push(TrackedMount { info, clone });
        }
    }

    /// Follows renamed directories, of which the kernel gives no notice.
    pub(crate) fn update_paths(&mut self, table: &str, path: &Path) {
        for info in list_below(table, path) {
            if let Some(tracked) = self.0.iter_mut().find(|tracked| tracked.info.identity == info.identity) {
                tracked.info = info;
            }
        }
    }

    pub(crate) fn pass_to(&self, successor: &mut Command) {
        let mut count = 0;
        for TrackedMount { info, clone } in &self.0 {
            let target = info.target.display();
            match clone {
                Ok(clone) => {
                    // This cannot fail for an open descriptor.
                    let _ = fcntl_setfd(clone, FdFlags::empty());
                    successor.env(variable(count), format!("{}:{target}", clone.as_raw_fd()));
                    count += 1;
                }
                Err(error) => warn_of_loss(&info.target, error),
            }
        }
        // An earlier watchdog may have set more.
        successor.env_remove(variable(count));
    }
}

fn variable(index: usize) -> String {
    format!("{VARIABLE_PREFIX}{index}")
}

fn warn_of_loss(target: &Path, error: &std::io::Error) {
    tracing::warn!(target: LOG, "{} has to be mounted again: {error}", target.display());
}

/// A clone that a successor has got from its watchdog.
pub(crate) struct Submount {
    clone: OwnedFd,
    target: PathBuf,
}

impl Submount {
    /// Only a successor may call this, and only once.
    pub(crate) fn inherit_all() -> Vec<Self> {
        let inherit = |index| {
            let value = std::env::var(variable(index)).ok()?;
            let (descriptor, target) = value.split_once(':')?;
            let descriptor: RawFd = descriptor.parse().ok()?;
            // SAFETY: the watchdog has passed this descriptor to this very process, in which nothing else owns it.
            let clone = unsafe { OwnedFd::from_raw_fd(descriptor) };
            Some(Self { clone, target: target.into() })
        };
        (0..).map_while(inherit).collect()
    }

    /// Another host may have removed the directory, which is no reason to leave the whole mount dead.
    pub(crate) fn attach_or_warn(self) {
        if let Err(error) = syscalls::move_mount(&self.clone, &self.target, 0) {
            warn_of_loss(&self.target, &error);
        }
    }
}
