//! Which of this node's disks are hard disks: those of the class `hdd`, whatever the kernel has suggested.
//!
//! The data cores get a message whenever the class changes. All slices of a disk get the same account of its time.

use crate::view::View;
use engine::{Spindle, ToData};
use placement::Disk;
use placement::layout::HARD_DISK_CLASS;
use std::collections::BTreeSet;
use std::sync::Arc;
use wire::{CoreId, DiskUuid};

/// The disks that the data cores take for hard disks.
#[derive(Default)]
pub(crate) struct Spindles(BTreeSet<DiskUuid>);

impl Spindles {
    /// The classes that have changed, as messages to the data cores.
    pub(crate) fn update(&mut self, view: &View, own: &[Disk]) -> Vec<(CoreId, ToData)> {
        self.0.retain(|known| own.iter().any(|disk| disk.uuid == *known));
        let mut messages = Vec::new();
        for disk in own {
            // A store gets its front before or after its opening, not in the middle.
            if disk.slices.iter().any(|slice| view.is_opening(slice.id)) {
                continue;
            }

            let is_hard = view
                .layout
                .disks
                .get(&disk.uuid)
                .is_some_and(|traits| traits.class.as_deref() == Some(HARD_DISK_CLASS));
            let has_changed = if is_hard { self.0.insert(disk.uuid) } else { self.0.remove(&disk.uuid) };
            if has_changed {
                tracing::info!(disk = %disk.uuid, path = disk.path, is_hard, "the disk's class has changed how it is shared");
                let spindle = is_hard.then(Arc::<Spindle>::default);
                messages.extend(disk.slices.iter().map(|slice| {
                    (CoreId(slice.core), ToData::Spindle { slice: slice.id, spindle: spindle.clone() })
                }));
            }
        }
        messages
    }
}
