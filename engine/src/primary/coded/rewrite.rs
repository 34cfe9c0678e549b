//! Bad shards: the object is read from the others, and written to all members again as a change of the primary's own.
//!
//! Nobody waits for that, since reads go round a bad block anyway. A block whose row has too few good shards is *unfound*. It is
//! marked as lost only when something has to go on, a write to its row or the recovery of a member, and only after `LOST_AFTER_MS`
//! unless every position was asked and could read: the mark takes the place of what a returning member might have supplied.
//!
//! Marking recomputes the row's parity, and so destroys what is left of it. So while a former member is away, recovery marks nothing:
//! the new member gets its shard at the same version, with blocks that fail their checksums in those rows.

use super::divergence::{Rebuild, Step};
use crate::config::{LOST_LOOK_MS, RECOVERY_RETRY_MS};
use crate::op::{Encoding, Exclusive};
use crate::planted::Bug;
use crate::primary::damage::Damage;
use crate::primary::fetch::State;
use crate::primary::{Context, Primary};
use crate::slab::Key;
use crate::stripe::{Decoded, Piece};
use crate::ticket;
use engine_erasure::SUM_BYTES;
use reactor::invariant::OrBug;
use wire::ObjectId;
use wire::frame::FLAG_RECOVERY;
use wire::layers::blocks;
use wire::shard::{Marks, Position};

/// Objects that wait for it in one PG. Further ones are found again by the next read or scrub.
const REWRITES_MAX: usize = 1024;

impl Primary {
    /// An object has a bad shard. Those of the positions in `wrong` have good checksums and the wrong content.
    pub(crate) fn want_rewrite(&mut self, cx: &mut Context, object: ObjectId, wrong: u32) {
        if self.rewrites.len() < REWRITES_MAX || self.rewrites.contains_key(&object) {
            *self.rewrites.entry(object).or_default() |= wrong;
        }
        self.note_damage(cx, object, Damage::Inconsistent);
        self.want_divergences(cx);
    }

    /// Holds an object, and looks what can be read of it. `is_needed`: a change has failed for it.
    pub(crate) fn rewrite(&mut self, cx: &mut Context, obj_key: Key, is_needed: bool) -> bool {
        let Some(obj) = cx.shared.objs.get(obj_key).or_bug() else { return false };
        if !self.serves() || self.awaits(obj.id) || obj.exclusive != Exclusive::Free {
            return false;
        }
        self.hold_for(cx, obj_key, Rebuild { is_needed, ..Rebuild::default() });
        self.begin_repair(cx, obj_key);
        true
    }

    /// No change of the object is in flight any more.
    pub(crate) fn begin_rewrite(&mut self, cx: &mut Context, key: Key, object: ObjectId) {
        let Some(rebuild) = Self::rebuild(cx, key).filter(|rebuild| rebuild.step == Step::Draining) else {
            return;
        };
        rebuild.step = Step::Rewriting;
        // It stays on the list until its end: a change of members, or one that is away, may cut this off.
        let wrong = blocks(self.rewrites.get(&object).copied().unwrap_or(0))
            .fold(0, |bits, position| bits | self.holders_of(Position(position as u8)));
        let found =
            Decoded { object, stripe: Self::stripe_of(cx, object), wanted: u32::MAX, ..Decoded::default() };
        self.read_rows(cx, key.tagged(ticket::FETCH), found, self.lacking(object) | wrong);
    }

    /// All that can be read of the object is here.
    pub(super) fn end_rewrite(&mut self, cx: &mut Context, key: Key, found: Decoded) {
        let Some(obj) = cx.work.fetches.get(key).or_bug().map(|fetch| fetch.obj) else { return };
        let Some(&mut Rebuild { is_needed, .. }) = Self::rebuild(cx, key).or_bug() else {
            return;
        };
        let (object, unfound) = (found.object, found.unfound());
        let has_bad_shard = self.rewrites.remove(&object).is_some() || found.has_bad_shard;
        let lost = unfound | found.marks().lost;
        // What a former member has supplied must be kept before it leaves again.
        let has_regained = self.has_former(cx) && self.damage.lost_blocks(object) & !lost != 0;
        if lost != 0 {
            self.note_lost(cx, object, lost);
        } else if !has_bad_shard || found.stripe.marks.is_none() {
            self.forget_damage(cx, object);
            return self.end_fetch(cx, key, 0);
        }
        let is_certain = self.has_all_positions(cx) && !found.unread;
        let is_settled = match self.has_waited(cx, object) {
            true => is_needed || self.lacking(object) != 0,
            false => is_certain && (is_needed || self.is_needed_now(cx, obj)),
        };

        let goes_on = if unfound == 0 { has_bad_shard } else { is_settled || has_regained };
        if !goes_on {
            return self.end_fetch(cx, key, LOST_LOOK_MS);
        }
        if unfound == 0 || is_needed || has_regained || !self.may_leave_unmarked(cx, object) {
            return self.write_whole(cx, key, &found);
        }

        let Some(shards) = self.shards_with_lost(cx, &found) else {
            return self.end_fetch(cx, key, RECOVERY_RETRY_MS);
        };
        self.fetches.discard(&mut cx.work.fetches, key);
        self.pass_on_shards(cx, obj, &found, shards);
    }

    fn may_leave_unmarked(&self, cx: &Context, object: ObjectId) -> bool {
        let lacking = self.lacking(object);
        let mut targets = blocks(lacking).filter_map(|index| self.members.get(index));
        Self::misses_former(cx) && lacking != 0 && targets.all(|member| member.takes_lost_blocks)
    }

    /// All shards, with lost blocks where they cannot be computed. `None`: there is no memory.
    fn shards_with_lost(&self, cx: &mut Context, found: &Decoded) -> Option<Vec<Piece>> {
        let code = self.shard?.code();
        let pieces =
            found.blocks.cut(cx.env, cx.shared.coders.of(code), [u32::MAX, found.marks().data], true)?;
        code.shards()
            .zip(pieces)
            .map(|(shard, piece)| piece.with_lost(cx.env, shard.part_of(found.unfound())))
            .collect()
    }

    /// What was found becomes the object, with marks for what was not.
    pub(super) fn write_whole(&mut self, cx: &mut Context, key: Key, found: &Decoded) {
        let lost = found.unfound() | found.marks().lost;
        if lost == 0 {
            self.forget_damage(cx, found.object);
        }
        let mut found = found.clone();
        if cx.bug(Bug::LostBecomesZeroes) {
            found.stripe.marks = found.stripe.marks.map(|marks: Marks| marks.without(lost));
        }
        let Ok(read) = found.to_object(cx.env) else { return self.end_fetch(cx, key, RECOVERY_RETRY_MS) };
        let coded = Some(Encoding::with(Some(found.stripe), None));
        let state = State {
            blocks: read.mask,
            sound: !lost,
            crcs: read.crcs,
            payload: read.data,
            coded,
            back_to: None,
        };
        self.take_over(cx, key, FLAG_RECOVERY, state);
    }

    /// What a scrub has found of a coded object: whether a shard `is_bad`, and the sums (`engine_erasure::Weights`) of those that were read.
    /// Returns the errors beside bad shards. Where a row's shards do not fit together and the wrong one cannot be told, data wins.
    pub(crate) fn judge_shards(
        &mut self,
        cx: &mut Context,
        object: ObjectId,
        is_bad: bool,
        sums: &[(usize, Vec<u8>)],
    ) -> u64 {
        let Some(code) = self.shard.or_bug().map(|shard| shard.code()) else { return 0 };
        // The old and the new holder of a position are each compared with all the others.
        let (mut wrong, mut differ) = (0, false);
        for order in
            [false, true].into_iter().take(if self.members.len() < code.width().into() { 1 } else { 2 })
        {
            for row in 0..code.rows() as usize {
                let of_row = |(index, sums): &(usize, Vec<u8>)| {
                    Some((self.shard_of(*index)?.position(), *sums.as_chunks::<SUM_BYTES>().0.get(row)?))
                };
                let mut row_sums: Vec<_> = sums.iter().filter_map(of_row).collect();
                if order {
                    row_sums.reverse();
                }
                row_sums.sort_by_key(|(position, _)| *position);
                row_sums.dedup_by_key(|(position, _)| *position);
                match cx.shared.coders.of(code).check(&row_sums) {
                    engine_erasure::Verdict::Agree => continue,
                    engine_erasure::Verdict::Wrong(position) => {
                        let slices = self.slices_of(self.holders_of(position));
                        tracing::error!(%object, row, position = position.0, ?slices, "scrub: wrong shard");
                        wrong |= 1 << position.0;
                    }
                    _ => {
                        tracing::error!(%object, row, "scrub: parity does not fit the data, and is computed again")
                    }
                }
                differ = true;
            }
        }
        if (differ || is_bad) && !cx.bug(Bug::ScrubRepairsNothing) {
            self.want_rewrite(cx, object, wrong);
        }
        let lost = Self::stripe_of(cx, object).marks.unwrap_or_default().lost;
        if lost != 0 {
            self.note_lost(cx, object, lost);
        }
        u64::from(differ) + u64::from(lost != 0)
    }

    fn slices_of(&self, bits: u32) -> Vec<u64> {
        blocks(bits)
            .map(|index| self.members.get(index).map_or(self.slice, |member| member.slice).0)
            .collect()
    }
}
