//! Objects that are known to be bad somewhere and not mended yet: what `inconsistent` and `unfound` in a PG's state say.
//!
//! Kept by the primary, in memory: after a failover the next scrub or read finds them again.

use crate::config::{LOST_AFTER_MS, LOST_LOOK_MS};
use crate::core::DataCore;
use crate::priority::Urgency;
use crate::slab::Key;
use reactor::Mono;
use std::collections::BTreeMap;
use wire::{ObjectId, PgId};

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

/// All that a core's primaries know of.
#[derive(Debug, Default)]
pub(crate) struct DamageList {
    /// What PGs' states say.
    known: BTreeMap<(PgId, ObjectId), Damage>,
    /// What recovery goes by; apart, so that it finds room when the other is full.
    lost: BTreeMap<(PgId, ObjectId), Lost>,
}

impl DamageList {
    fn is_empty(&self) -> bool {
        self.known.is_empty() && self.lost.is_empty()
    }

    /// Recovery leaves the object alone for now: what it lacks may turn up.
    pub(crate) fn is_postponed(&self, pg: PgId, object: ObjectId, now: Mono) -> bool {
        let lost = self.lost.get(&(pg, object));
        lost.is_some_and(|lost| now.since(lost.since) < LOST_AFTER_MS * 1_000_000)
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

impl DataCore {
    /// The primary has met damage. The worse one counts.
    pub(crate) fn note_damage(&mut self, pg: Key, object: ObjectId, entry: Damage) {
        let Some(id) = self.pgs.get(pg).map(|pg| pg.id) else { return };
        if self.damage.known.len() < DAMAGED_OBJECTS_MAX || self.damage.known.contains_key(&(id, object)) {
            let known = self.damage.known.entry((id, object)).or_insert(entry);
            *known = entry.max(*known);
            self.report_later(pg);
        }
    }

    /// The object was mended: the next read or scrub of it tells whether all is well.
    pub(crate) fn forget_damage(&mut self, pg: Key, object: ObjectId) {
        if self.damage.is_empty() {
            return;
        }
        let Some(id) = self.pgs.get(pg).map(|pg| pg.id) else { return };
        self.damage.lost.remove(&(id, object));
        if self.damage.known.remove(&(id, object)).is_some() {
            self.report_later(pg);
        }
    }

    /// Blocks of an object are good on no copy.
    pub(crate) fn note_lost(&mut self, now: Mono, pg: Key, object: ObjectId, blocks: u32) {
        self.note_damage(pg, object, Damage::Unfound);
        let Some(id) = self.pgs.get(pg).map(|pg| pg.id) else { return };
        if self.damage.lost.len() >= DAMAGED_OBJECTS_MAX && !self.damage.lost.contains_key(&(id, object)) {
            let Some(settled) = self.settled_loss(now) else { return };
            self.damage.lost.remove(&settled);
        }
        let lost = self.damage.lost.entry((id, object)).or_insert(Lost { blocks, since: now, looked: now });
        (lost.blocks, lost.looked) = (blocks, now);
    }

    /// A lost object that no member lacks: forgotten, its blocks are only looked for more often when somebody reads them.
    fn settled_loss(&self, now: Mono) -> Option<(PgId, ObjectId)> {
        // The time first: while many are lost at once, it spares most of the looking.
        let is_settled = |(id, object): &(PgId, ObjectId), lost: &Lost| {
            let primary = || self.pg_key(*id).and_then(|pg| self.primary(pg));
            now.since(lost.since) >= LOST_AFTER_MS * 1_000_000
                && primary().is_none_or(|primary| primary.lacking(*object) == 0)
        };
        self.damage.lost.iter().find(|(at, lost)| is_settled(at, lost)).map(|(at, _)| *at)
    }

    fn lost(&self, pg: Key, object: ObjectId) -> Option<&Lost> {
        if self.damage.lost.is_empty() {
            return None;
        }
        self.damage.lost.get(&(self.pgs.get(pg)?.id, object))
    }

    /// Since when it is known that blocks of an object are lost.
    pub(crate) fn lost_since(&self, pg: Key, object: ObjectId) -> Option<Mono> {
        self.lost(pg, object).map(|lost| lost.since)
    }

    /// Whether some of these blocks have just been looked for in vain: asking all copies for each read would find
    /// nothing else, and make disks look worse than they are.
    pub(crate) fn is_known_lost(&self, now: Mono, pg: Key, object: ObjectId, blocks: u32) -> bool {
        let lost = self.lost(pg, object);
        lost.is_some_and(|lost| {
            lost.blocks & blocks != 0 && now.since(lost.looked) < LOST_LOOK_MS * 1_000_000
        })
    }

    /// An object was changed: lost blocks that were written anew are whole.
    pub(crate) fn mend_damage(&mut self, pg: Key, object: ObjectId, blocks: u32) {
        if self.damage.is_empty() {
            return;
        }
        let Some(id) = self.pgs.get(pg).map(|pg| pg.id) else { return };
        if let Some(lost) = self.damage.lost.get_mut(&(id, object)) {
            lost.blocks &= !blocks;
            if lost.blocks != 0 {
                return;
            }
        }
        self.forget_damage(pg, object);
    }

    /// The PG was scrubbed without a finding, or has another primary.
    pub(crate) fn forget_pg_damage(&mut self, pg: Key) {
        let Some(id) = self.pgs.get(pg).map(|pg| pg.id) else { return };
        self.damage.known.retain(|(of, _), _| *of != id);
        self.damage.lost.retain(|(of, _), _| *of != id);
    }

    /// The flags of a PG whose primary is here.
    pub(crate) fn flags_of(&self, pg: Key) -> PgFlags {
        let mut flags =
            PgFlags { misplaced: self.urgency(pg) == Some(Urgency::Misplaced), ..PgFlags::default() };
        let Some(id) = self.pgs.get(pg).map(|pg| pg.id) else { return flags };
        let known = self.damage.known.range((id, ObjectId::default())..);
        for (_, entry) in known.take_while(|((of, _), _)| *of == id) {
            match entry {
                Damage::Inconsistent => flags.inconsistent = true,
                Damage::Unfound => flags.unfound = true,
            }
        }
        flags
    }
}
