//! Stale shards: a member that has missed changes of an object still has the right blocks in the rows that did not change.
//!
//! Nobody may know any more which rows those are. But the holder of a bad block still has its checksum. So a row that lacks one shard
//! is computed with a stale one, and counts if the bad block comes out with that checksum. Only one stale member is used at a time,
//! as the errors of two could cancel.
//!
//! A change between two blocks with one checksum would leave that of the computed block right, and its contents wrong. So a row does not
//! count if any of its data has a checksum that a whole format shares.

use super::divergence::RebuildPhase;
use crate::member_set::MemberSet;
use crate::primary::{PgContext, Primary};
use crate::slab::Key;
use crate::stripe::{Decoded, PackedBlocks};
use crate::ticket;
use engine_store::has_shared_crc;
use reactor::invariant::OrBug;
use wire::layers::blocks;

impl Primary {
    /// Tries the next member of `untried` for the unfound blocks. After the last one, the rewrite ends.
    pub(super) fn try_stale(&mut self, cx: &mut PgContext, key: Key, found: Decoded, untried: MemberSet) {
        let may_help = found.unfound() != 0 && !found.bad.is_empty();
        let Some(index) = untried.iter().next().filter(|_| may_help) else {
            return self.end_rewrite(cx, key, found);
        };

        let member = MemberSet::of(index);
        let Some(rebuild) = Self::rebuild_mut(cx, key).or_bug() else { return };
        rebuild.phase = RebuildPhase::TryingStale { untried: untried - member };
        rebuild.found = found.clone();
        self.read_rows_with_stale(cx, key.tagged(ticket::FETCH), found, member, member);
    }

    /// Keeps what can be verified of a read that used a stale member's blocks, and tries the next member.
    pub(super) fn on_stale_read(
        &mut self,
        cx: &mut PgContext,
        key: Key,
        guess: &Decoded,
        untried: MemberSet,
    ) {
        let Some(rebuild) = Self::rebuild_mut(cx, key).or_bug() else { return };
        let mut found = std::mem::take(&mut rebuild.found);
        let Some(proven) = self.proven_blocks(cx, &found, guess) else { return self.retry_rebuild(cx, key) };

        found.blocks.add(proven);
        self.try_stale(cx, key, found, untried);
    }

    /// The unfound blocks of the rows in which the guess reproduces a bad block. Returns `None` if there is no memory.
    fn proven_blocks(&self, cx: &mut PgContext, found: &Decoded, guess: &Decoded) -> Option<PackedBlocks> {
        let code = self.shard?.code();
        let shards = guess.encode_all(cx.env, cx.shared.coders.of(code))?;

        let mut rows = 0;
        for bad in &found.bad {
            let computed = super::piece_of(&shards, bad.shard).and_then(|piece| piece.get(bad.block()));
            if computed.is_some_and(|(_, crc)| crc == bad.crc) {
                rows |= 1 << bad.row;
            }
        }

        for piece in shards.iter().take(code.data().into()) {
            for block in blocks(piece.mask) {
                if piece.get(block).is_some_and(|(bytes, _)| has_shared_crc(bytes)) {
                    rows &= !code.rows_of(1 << block);
                }
            }
        }

        let complete = rows & !code.rows_of(guess.unfound());
        guess.blocks.pack(cx.env, code.blocks_in(complete) & found.unfound())
    }
}
