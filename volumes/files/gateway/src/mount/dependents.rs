//! The programs that may build on changes which are answered and not durable.
//!
//! A job that has copied a file and closed the copy has no descriptor on which it could hear that the copy was lost. So its process
//! group becomes *misled*: as long as it lives, it can neither remove nor replace a file from before the loss.
//!
//! A job that has created a name may take that for a lock, which another host has got. So after a lost change of names, the group's next
//! change of any kind fails.

use files_protocol::{Inode, LEASE_S};
use reactor::Mono;
use std::collections::BTreeMap;

/// A group stays misled at least this long. That is all the time for the callers that cannot be seen.
const MISLED_MS_MIN: u64 = LEASE_S * 1000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ProcessGroup(pub u32);

impl ProcessGroup {
    /// Stands for all callers outside the mount's PID namespace.
    pub const UNKNOWN: Self = Self(0);
}

struct Loss {
    time: Mono,
    /// The first file that the mount has created since. Inode numbers rise.
    first_new: Option<Inode>,
    /// A change of names is lost, and no call of the group has failed since.
    is_unreported: bool,
}

/// The kernel's limit on process ids bounds both maps.
#[derive(Default)]
pub struct Dependents {
    /// Each group has the number of syncs that had begun at its last change.
    unsynced: BTreeMap<ProcessGroup, u64>,
    syncs: u64,
    misled: BTreeMap<ProcessGroup, Loss>,
}

impl Dependents {
    pub fn note_unsynced(&mut self, group: ProcessGroup) {
        self.unsynced.insert(group, self.syncs);
    }

    /// Returns the number for `end_sync`.
    pub fn begin_sync(&mut self) -> u64 {
        self.syncs += 1;
        self.syncs
    }

    pub fn end_sync(&mut self, number: u64) {
        self.unsynced.retain(|_, syncs| *syncs >= number);
    }

    pub fn mislead(&mut self, group: ProcessGroup, now: Mono) {
        let is_unreported = self.misled.get(&group).is_some_and(|loss| loss.is_unreported);
        self.misled.insert(group, Loss { time: now, first_new: None, is_unreported });
    }

    pub fn mislead_unsynced(&mut self, now: Mono, has_lost_names: bool) {
        for group in std::mem::take(&mut self.unsynced).into_keys() {
            self.mislead(group, now);
            if let Some(loss) = self.misled.get_mut(&group) {
                loss.is_unreported |= has_lost_names;
            }
        }
    }

    /// Whether a group has yet to hear of a lost change of names. This counts as telling it.
    pub fn take_unreported(&mut self, group: ProcessGroup) -> bool {
        self.misled.get_mut(&group).is_some_and(|loss| std::mem::take(&mut loss.is_unreported))
    }

    pub fn note_created(&mut self, inode: Inode) {
        for loss in self.misled.values_mut() {
            loss.first_new.get_or_insert(inode);
        }
    }

    pub fn has_misled(&self) -> bool {
        !self.misled.is_empty()
    }

    /// Whether a file is older than a loss of this group.
    pub fn is_misled_about(&self, group: ProcessGroup, inode: Inode) -> bool {
        self.misled.get(&group).is_some_and(|loss| loss.first_new.is_none_or(|first| inode < first))
    }

    pub fn forget_ended(&mut self, now: Mono, is_alive: impl Fn(ProcessGroup) -> bool) {
        self.misled.retain(|group, loss| now < loss.time.plus_ms(MISLED_MS_MIN) || is_alive(*group));
    }
}
