//! Objects that are known to be bad somewhere and not mended yet: what `inconsistent` and `unfound` in a PG's state say.
//!
//! Kept by the primary, in memory: after a failover the next scrub or read finds them again.

use super::priority::Urgency;
use super::{Context, Primary};
use crate::config::{LOST_AFTER_MS, LOST_LOOK_MS};
use reactor::Mono;
use std::collections::BTreeMap;
use wire::ObjectId;

/// Objects remembered by one core. Beyond them a PG may look sound that is not, until some are mended.
pub(crate) const DAMAGED_OBJECTS_MAX: usize = 4096;

/// What is wrong with an object.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Damage {
    /// A scrub found a copy that is bad or differs; it has yet to be mended.
    Inconsistent,
    /// No copy of some of its blocks is good.
    Unfound,
}

/// Blocks that are good on no copy.
#[derive(Clone, Copy, Debug)]
struct Lost {
    blocks: u32,
    /// When that was found out.
    since: Mono,
    /// When they were looked for last.
    looked: Mono,
}

/// Entries in the lists of all primaries of a core.
#[derive(Default)]
pub(crate) struct DamageCount {
    known: usize,
    pub(crate) lost: usize,
}

/// All that a primary knows of.
#[derive(Debug, Default)]
pub(crate) struct DamageList {
    /// What the PG's state says.
    known: BTreeMap<ObjectId, Damage>,
    /// What recovery goes by; apart, so that it finds room when the other is full.
    lost: BTreeMap<ObjectId, Lost>,
}

impl DamageList {
    fn is_empty(&self) -> bool {
        self.known.is_empty() && self.lost.is_empty()
    }

    /// Recovery leaves the object alone for now: what it lacks may turn up.
    pub(crate) fn is_postponed(&self, object: ObjectId, now: Mono) -> bool {
        self.lost_since(object).is_some_and(|since| now.since(since) < LOST_AFTER_MS * 1_000_000)
    }

    /// Since when it is known that blocks of an object are lost.
    pub(crate) fn lost_since(&self, object: ObjectId) -> Option<Mono> {
        self.lost.get(&object).map(|lost| lost.since)
    }

    /// Whether some of these blocks have just been looked for in vain: asking all copies for each read would find
    /// nothing else, and make disks look worse than they are.
    pub(super) fn is_known_lost(&self, now: Mono, object: ObjectId, blocks: u32) -> bool {
        let lost = self.lost.get(&object).filter(|lost| lost.blocks & blocks != 0);
        lost.is_some_and(|lost| now.since(lost.looked) < LOST_LOOK_MS * 1_000_000)
    }

    fn note(&mut self, count: &mut DamageCount, object: ObjectId, entry: Damage) {
        if let Some(known) = self.known.get_mut(&object) {
            *known = entry.max(*known);
        } else if count.known < DAMAGED_OBJECTS_MAX {
            self.known.insert(object, entry);
            count.known += 1;
        }
    }

    /// Blocks of an object are good on no copy. The core restores its bound once per batch (`bound_losses`).
    pub(crate) fn note_lost(&mut self, count: &mut DamageCount, now: Mono, object: ObjectId, blocks: u32) {
        self.note(count, object, Damage::Unfound);
        let since = self.lost_since(object).unwrap_or(now);
        count.lost += usize::from(self.lost.insert(object, Lost { blocks, since, looked: now }).is_none());
    }

    pub(crate) fn forget_loss(&mut self, count: &mut DamageCount, object: ObjectId) {
        count.lost -= usize::from(self.lost.remove(&object).is_some());
    }

    /// The PG was scrubbed without a finding, or has another primary.
    pub(super) fn clear(&mut self, count: &mut DamageCount) {
        count.known -= std::mem::take(&mut self.known).len();
        count.lost -= std::mem::take(&mut self.lost).len();
    }
}

/// What a PG's state says beside how many copies it has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PgFlags {
    /// All copies that the pool asks for are there, and some are being moved to where they belong.
    pub misplaced: bool,
    /// Some objects have a bad or different copy that is not mended yet.
    pub inconsistent: bool,
    /// Some objects have blocks of which no copy is good. Reading them fails; writing them mends them.
    pub unfound: bool,
}

/// The flags' names, in the order in which a state shows them.
pub const PG_FLAGS: [&str; 3] = ["misplaced", "inconsistent", "unfound"];

impl PgFlags {
    /// Which are set, in the order of `PG_FLAGS`.
    pub fn set(self) -> [bool; PG_FLAGS.len()] {
        [self.misplaced, self.inconsistent, self.unfound]
    }
}

impl Primary {
    /// The primary has met damage. The worse one counts.
    pub(super) fn note_damage(&mut self, cx: &mut Context, object: ObjectId, entry: Damage) {
        self.damage.note(&mut cx.shared.rounds.damaged, object, entry);
        self.report_later(cx);
    }

    /// The object was mended: the next read or scrub of it tells whether all is well.
    pub(super) fn forget_damage(&mut self, cx: &mut Context, object: ObjectId) {
        self.damage.forget_loss(&mut cx.shared.rounds.damaged, object);
        if self.damage.known.remove(&object).is_some() {
            cx.shared.rounds.damaged.known -= 1;
            self.report_later(cx);
        }
    }

    /// An object was changed: lost blocks that were written anew are whole.
    pub(super) fn mend_damage(&mut self, cx: &mut Context, object: ObjectId, blocks: u32) {
        if self.damage.is_empty() {
            return;
        }
        if let Some(lost) = self.damage.lost.get_mut(&object) {
            lost.blocks &= !blocks;
            if lost.blocks != 0 {
                return;
            }
        }
        self.forget_damage(cx, object);
    }

    /// The flags of a PG whose primary is here.
    pub(crate) fn flags_of(&self, cx: &Context) -> PgFlags {
        let has = |damage: Damage| self.damage.known.values().any(|known| *known == damage);
        PgFlags {
            misplaced: self.urgency(cx) == Some(Urgency::Misplaced),
            inconsistent: has(Damage::Inconsistent),
            unfound: has(Damage::Unfound),
        }
    }

    /// The lost object that is best forgotten, behind its rank. First comes an old one that no member lacks: its blocks are
    /// then only looked for more often when somebody reads them. Else the latest.
    pub(crate) fn spare_loss(&self, now: Mono) -> Option<(bool, Mono, ObjectId)> {
        let rank = |(object, lost): (&ObjectId, &Lost)| {
            let is_old = now.since(lost.since) >= LOST_AFTER_MS * 1_000_000;
            (is_old && self.lacking(*object) == 0, lost.since, *object)
        };
        self.damage.lost.iter().map(rank).max()
    }
}
