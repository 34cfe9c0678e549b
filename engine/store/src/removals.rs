//! The deletions and purges of an overlay. They ask for two things that other changes do not.
//!
//! The slice's `generation` has to rise soon, so that a copy of the slice from before a deletion is known to be older by the time that
//! the tombstone is purged. That takes only a superblock. And only a checkpoint frees their slots and pages, and blocks whose map was
//! not in memory. That writes a page for every other change too, so `checkpoint_policy` weighs it.

/// How long a removal waits for a higher generation, and for a checkpoint that is worth its pages.
const WAIT_S: u32 = 30;

#[derive(Clone, Copy, Default)]
pub(crate) struct Removals {
    count: u64,
    /// Seconds since the first one.
    age_s: u32,
    /// The commit of the last one.
    last_commit: u64,
    /// Seconds for which some have waited for a higher generation; `None` if none does.
    generation_wait_s: Option<u32>,
}

impl Removals {
    /// A commit has a removal.
    pub(crate) fn add(&mut self, commit: u64) {
        self.count += 1;
        self.last_commit = commit;
        self.generation_wait_s.get_or_insert(0);
    }

    /// A second has passed.
    pub(crate) fn tick(&mut self) {
        self.age_s = self.age_s.saturating_add(u32::from(self.count > 0));
        self.generation_wait_s = self.generation_wait_s.map(|waited| waited.saturating_add(1));
    }

    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    pub(crate) fn age_s(&self) -> u32 {
        self.age_s
    }

    #[inline]
    pub(crate) fn have_waited(&self) -> bool {
        self.age_s >= WAIT_S
    }

    #[inline]
    pub(crate) fn is_generation_due(&self) -> bool {
        self.generation_wait_s >= Some(WAIT_S)
    }

    /// The generation rises while commits up to `durable` are on the disk. A copy may have it and lack later removals, so those wait
    /// for the next one.
    pub(crate) fn generation_raised(&mut self, durable: u64) {
        self.generation_wait_s = (self.last_commit > durable).then_some(0);
    }
}
