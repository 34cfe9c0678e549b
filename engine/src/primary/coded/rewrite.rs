//! Bad shards: the object is read from the others, and written to all members again as a change of the primary's own.
//!
//! Nobody waits for that, since reads go round a bad block anyway. A block whose row has too few good shards is *unfound*. It is
//! marked as lost only when something has to continue, a write to its row or the recovery of a member, and only after `LOST_AFTER_MS`
//! unless every position was asked and could read: the mark takes the place of what a returning member might have supplied.
//!
//! Marking recomputes the row's parity, and so destroys what is left of it. So while a former member is away, recovery marks nothing:
//! the new member gets its shard at the same version, with blocks that fail their checksums in those rows.

use super::divergence::{Rebuild, RebuildPhase};
use crate::config::{LOST_LOOK_MS, RECOVERY_RETRY_MS};
use crate::member_set::MemberSet;
use crate::op::Encoding;
use crate::planted::Bug;
use crate::primary::decision::Decision;
use crate::primary::fetch::{Fetch, NO_PAUSE_MS};
use crate::primary::state::damage::Damage;
use crate::primary::state::recoveries::PushContent;
use crate::primary::state::scrubs::{CopySums, ScrubCheck};
use crate::primary::{PgContext, Primary};
use crate::slab::Key;
use crate::stripe::{ALL_BLOCKS, Decoded, PackedBlocks};
use crate::ticket;
use engine_erasure::{SUM_BYTES, Verdict};
use engine_store::Presence;
use reactor::invariant::OrBug;
use wire::ObjectId;
use wire::layers::blocks;
use wire::shard::Position;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RewriteCause {
    /// A bad shard was noticed, and no write has failed on it.
    Repair,
    /// A write could not read the other blocks of its rows.
    FailedWrite,
}

/// Whose sum a scrub takes where two members hold one position.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PreferredHolder {
    First,
    Last,
}

impl Primary {
    /// Queues an object that has a bad shard. The shards at `wrong_positions` have good checksums and the wrong content.
    pub(crate) fn schedule_rewrite(&mut self, cx: &mut PgContext, object: ObjectId, wrong_positions: u32) {
        self.rebuilds.queue_rewrite(object, wrong_positions);
        self.record_damage(cx, object, Damage::Inconsistent);
        self.schedule_divergences(cx);
    }

    /// Locks an object, to see what can be read of it. Returns false if that is not possible now.
    pub(crate) fn start_rewrite(&mut self, cx: &mut PgContext, entry_key: Key, cause: RewriteCause) -> bool {
        let Some(entry) = cx.shared.entries.get(entry_key).or_bug() else { return false };
        if !self.may_repair(entry) {
            return false;
        }

        let rebuild = Rebuild { blocks_write: cause == RewriteCause::FailedWrite, ..Rebuild::default() };
        let key = self.insert_fetch(cx, entry_key, entry.id, Fetch::of_shards(rebuild));
        self.poll_repair(cx, key);
        true
    }

    /// Starts reading the object, once no change of it is in flight.
    pub(crate) fn read_for_rewrite(&mut self, cx: &mut PgContext, key: Key, object: ObjectId) {
        let Some(rebuild) = Self::rebuild_mut(cx, key).or_bug() else { return };
        if rebuild.phase != RebuildPhase::Draining {
            return;
        }
        rebuild.phase = RebuildPhase::Rewriting;

        // The object stays queued until the rewrite ends, since a change of members, or one that is away, may cut it off.
        let wrong_positions = self.rebuilds.wrong_positions(object);
        let mut last_resort = self.members.lacking(object);
        for position in blocks(wrong_positions) {
            last_resort |= self.holders_of(Position(position as u8));
        }

        let found = Decoded::new(object, Self::stripe_of(cx, object), ALL_BLOCKS);
        self.read_rows(cx, key.tagged(ticket::FETCH), found, last_resort);
    }

    /// Decides what to write, once all that can be read of the object is here.
    pub(super) fn end_rewrite(&mut self, cx: &mut PgContext, key: Key, found: Decoded) {
        let Some(fetch) = cx.work.fetches.get(key).or_bug() else { return };
        let Some(rebuild) = fetch.rebuild.as_deref().or_bug() else { return };
        let entry_key = fetch.entry;
        let blocks_write = rebuild.blocks_write;
        let object = found.object;

        let was_queued = self.rebuilds.remove_rewrite(object);
        let has_bad_shard = was_queued || found.has_bad_shard;
        let lost = found.lost_or_unfound();
        // What a former member has supplied must be kept before it leaves again.
        let has_regained = self.has_former(cx) && self.damage.lost_blocks(object) & !lost != 0;

        if lost != 0 {
            self.record_loss(cx, object, lost);
        } else if !has_bad_shard || found.stripe.marks.is_none() {
            self.clear_damage(cx, object);
            return self.end_fetch(cx, key, NO_PAUSE_MS);
        }

        let gives_up_unfound = if self.damage.is_overdue(object, cx.now()) {
            blocks_write || !self.members.known_to_lack(object).is_empty()
        } else {
            let is_certain = self.has_all_positions(cx) && !found.had_io_error;
            is_certain && (blocks_write || self.blocks_clients(cx, entry_key))
        };
        let is_complete = found.unfound() == 0;
        let must_write = if is_complete { has_bad_shard } else { gives_up_unfound || has_regained };
        if !must_write {
            return self.end_fetch(cx, key, LOST_LOOK_MS);
        }

        if is_complete || blocks_write || has_regained || !self.may_leave_unmarked(cx, object) {
            return self.write_whole(cx, key, &found);
        }

        let Some(pieces) = self.shards_with_lost(cx, &found) else {
            return self.end_fetch(cx, key, RECOVERY_RETRY_MS);
        };
        let shards = PushContent::Shards { marks: found.marks(), pieces };
        self.push_fetched(cx, key, Presence::Live(found.stripe.version), shards);
    }

    /// Whether recovery can continue without marking blocks as lost that a former member may yet supply.
    fn may_leave_unmarked(&self, cx: &PgContext, object: ObjectId) -> bool {
        Self::misses_former(cx) && !self.members.known_to_lack(object).is_empty()
    }

    /// All shards, with lost blocks where they cannot be computed. Returns `None` if there is no memory.
    fn shards_with_lost(&self, cx: &mut PgContext, found: &Decoded) -> Option<Vec<PackedBlocks>> {
        let code = self.shard?.code();
        let pieces = found.encode_all(cx.env, cx.shared.coders.of(code))?;

        code.shards()
            .zip(pieces)
            .map(|(shard, piece)| piece.with_lost(cx.env, shard.part_of(found.unfound())))
            .collect()
    }

    /// Replaces the object by the blocks that were found, and marks the others as lost.
    pub(super) fn write_whole(&mut self, cx: &mut PgContext, key: Key, found: &Decoded) {
        let lost = found.lost_or_unfound();
        if lost == 0 {
            self.clear_damage(cx, found.object);
        }

        let mut found = found.clone();
        if cx.planted.has(Bug::LostBecomesZeroes) {
            found.stripe.marks = found.stripe.marks.map(|marks| marks.without(lost));
        }

        let Ok(read) = found.to_object(cx.env) else { return self.end_fetch(cx, key, RECOVERY_RETRY_MS) };
        let coded = Some(Encoding::on_base(found.stripe));
        self.apply_fetched(cx, key, Decision { coded, ..Decision::replace(read, lost) });
    }

    /// Judges the scrub of a coded object from the sums (`engine_erasure::Weights`) of the shards that were read, by member.
    ///
    /// Returns the number of errors other than bad shards. Where a row's shards do not fit together and the wrong one cannot be
    /// identified, the data wins over the parity, unless its checksums prove nothing (`rows`).
    pub(crate) fn judge_shards(&mut self, cx: &mut PgContext, check: &ScrubCheck) -> u64 {
        let object = check.piece.object;
        let Some(code) = self.shard.or_bug().map(|shard| shard.code()) else { return 0 };

        // The old and the new holder of a position are each compared with all the others.
        let passes: &[PreferredHolder] = if self.members.len() < code.width().into() {
            &[PreferredHolder::First]
        } else {
            &[PreferredHolder::First, PreferredHolder::Last]
        };

        let mut wrong_positions = 0;
        let mut is_inconsistent = false;
        for &preferred in passes {
            for row in 0..code.rows() as usize {
                let row_sums = self.sums_of_row(check, row, preferred);
                match cx.shared.coders.of(code).check(&row_sums) {
                    Verdict::Agree => continue,
                    Verdict::Wrong(position) => {
                        let slices = self.slices_of(self.holders_of(position));
                        tracing::error!(%object, row, position = position.0, ?slices, "scrub: wrong shard");
                        wrong_positions |= 1 << position.0;
                    }
                    Verdict::Unclear => {
                        tracing::error!(%object, row, "scrub: parity does not fit the data");
                    }
                }
                is_inconsistent = true;
            }
        }

        let mut needs_rewrite = is_inconsistent || check.has_bad_copy();
        if cx.planted.has(Bug::ScrubRepairsNothing) {
            needs_rewrite = false;
        }
        if needs_rewrite {
            self.schedule_rewrite(cx, object, wrong_positions);
        }

        let lost = Self::stripe_of(cx, object).marks.unwrap_or_default().lost;
        if lost != 0 {
            self.record_loss(cx, object, lost);
        }
        u64::from(is_inconsistent) + u64::from(lost != 0)
    }

    /// One sum for each position of a row, in the order of positions.
    fn sums_of_row(
        &self,
        check: &ScrubCheck,
        row: usize,
        preferred: PreferredHolder,
    ) -> Vec<(Position, [u8; SUM_BYTES])> {
        let mut row_sums = Vec::new();
        for CopySums { member, bytes, .. } in check.sums() {
            let (by_row, _) = bytes.as_chunks::<SUM_BYTES>();
            if let Some(shard) = self.shard_of(*member)
                && let Some(sum) = by_row.get(row)
            {
                row_sums.push((shard.position(), *sum));
            }
        }

        // The sort is stable, and `dedup` keeps the first sum of each position.
        if preferred == PreferredHolder::Last {
            row_sums.reverse();
        }
        row_sums.sort_by_key(|(position, _)| *position);
        row_sums.dedup_by_key(|(position, _)| *position);
        row_sums
    }

    fn slices_of(&self, members: MemberSet) -> Vec<u64> {
        members
            .iter()
            .map(|index| self.members.get(index).map_or(self.slice, |member| member.slice).0)
            .collect()
    }
}
