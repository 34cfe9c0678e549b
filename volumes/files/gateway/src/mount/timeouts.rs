//! How long the kernel may use names and attributes without asking. No timeout outlasts the leases, so a mount that hangs serves nothing old.
//!
//! The attributes of a `GETATTR` stay for the whole term, since a notification takes them back at once. Names cannot be taken back:
//! that needs the directory's lock, whose holder may be waiting for another mount that is in the same state, and a revalidation in
//! flight undoes it. So names get a short timeout, and a recall waits for its end. The mount's own cache answers in between.

use files_protocol::{AclKind, Attr, ExtendedMode, Inode, Time};
use reactor::Mono;
use std::collections::BTreeMap;
use std::time::Duration;

const NAME_TIMEOUT_MS: u64 = 100;
/// A timeout starts only when the program that has asked runs again.
const SCHEDULING_DELAY_MS_MAX: u64 = 200;
/// The kernel gets names after this many lookups in a row have met leases. So light or shared use makes no recall wait.
const STREAK_MIN: u64 = 64;
/// A pause of this length ends the streak.
const IDLE_MS: u64 = 2_000;
/// How long the kernel gets no names after a recall has had to wait for some.
const BACKOFF_MS: u64 = 10_000;

/// What the kernel may still have of one inode.
#[derive(Clone, Copy, Default)]
struct Kept {
    attr_until: Mono,
    /// This covers the names of the inode and in it, and the attributes that came with them.
    names_until: Mono,
    /// The `ctime` of the last `GETATTR`, if the file had an ACL.
    acl_ctime: Option<Time>,
}

fn acl_ctime(attr: &Attr) -> Option<Time> {
    AclKind::ALL.into_iter().any(|kind| ExtendedMode(attr.mode).has_acl(kind)).then_some(attr.ctime)
}

#[derive(Default)]
pub struct Timeouts {
    /// The kernel's inode cache bounds these.
    kept: BTreeMap<Inode, Kept>,
    streak: u64,
    last_lookup: Mono,
    backoff_until: Mono,
}

impl Timeouts {
    /// The kernel drops its copy of an ACL only before a `GETATTR`. So attributes get no timeout until one has shown their ACL.
    pub fn has_shown_acl(&self, attr: &Attr) -> bool {
        self.kept.get(&attr.handle.inode).and_then(|kept| kept.acl_ctime) == acl_ctime(attr)
    }

    /// The timeout of a `GETATTR`, whose attributes are valid until the given time if they have a lease.
    pub fn for_attr(&mut self, attr: &Attr, valid_until: Option<Mono>, now: Mono) -> Duration {
        let kept = self.kept.entry(attr.handle.inode).or_default();
        kept.acl_ctime = acl_ctime(attr);

        let Some(until) = valid_until else { return Duration::ZERO };
        kept.attr_until = kept.attr_until.max(until.plus_ms(SCHEDULING_DELAY_MS_MAX));
        Duration::from_nanos(until.since(now))
    }

    /// The timeout of a name, or of a missing one.
    pub fn for_name(
        &mut self,
        directory: Inode,
        file: Option<Inode>,
        valid_until: Option<Mono>,
        now: Mono,
    ) -> Duration {
        let was_idle = self.last_lookup.plus_ms(IDLE_MS) < now;
        self.last_lookup = now;
        self.streak = if was_idle || valid_until.is_none() { 0 } else { self.streak + 1 };

        let until = now.plus_ms(NAME_TIMEOUT_MS);
        if self.streak < STREAK_MIN || now < self.backoff_until || valid_until < Some(until) {
            return Duration::ZERO;
        }

        for inode in file.into_iter().chain([directory]) {
            let kept = self.kept.entry(inode).or_default();
            kept.names_until = until.plus_ms(SCHEDULING_DELAY_MS_MAX);
            kept.attr_until = kept.attr_until.max(kept.names_until);
        }
        Duration::from_millis(NAME_TIMEOUT_MS)
    }

    /// Returns whether the kernel may have a file's attributes, which the caller then invalidates.
    pub fn take_attr(&mut self, inode: Inode, now: Mono) -> bool {
        self.kept.get_mut(&inode).is_some_and(|kept| now < std::mem::take(&mut kept.attr_until))
    }

    /// Notes a recall, and returns how long it has to wait for the kernel's names.
    pub fn recall_names(&mut self, inodes: &[Inode], now: Mono) -> Duration {
        let ends = inodes.iter().filter_map(|inode| self.kept.get(inode)).map(|kept| kept.names_until);
        let wait = Duration::from_nanos(ends.max().unwrap_or(now).since(now));

        self.streak = 0;
        if !wait.is_zero() {
            self.backoff_until = now.plus_ms(BACKOFF_MS);
        }
        wait
    }

    pub fn inodes(&self) -> Vec<Inode> {
        self.kept.keys().copied().collect()
    }

    pub fn forget(&mut self, inode: Inode) {
        self.kept.remove(&inode);
    }
}
