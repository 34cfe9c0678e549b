//! Getting blocks of a coded object at one version: what a read of the own store is in a replicated pool.
//!
//! Each block is asked of the member that holds it, all at once. Where that one is away or its block is bad, the rest of the row
//! and parity are asked for, and the block is computed. Members answer for exactly that version or not at all, so whoever has it
//! will do, in sync or not; those that are thought to lack it are asked last.
//!
//! The result is handed over at the end of the batch, never inside the call that asks for it.

use super::OWN;
use crate::noted_crc::noted_crc_of;
use crate::peer::request;
use crate::planted::Bug;
use crate::primary::{Context, Link, Primary};
use crate::slab::Key;
use crate::stripe::{BadBlock, Decoded, Piece};
use crate::ticket;
use engine_store::{ObjectData, StoreError};
use reactor::Frame;
use reactor::invariant::OrBug;
use wire::layers::blocks;
use wire::shard::{Code, Position, Shard};
use wire::{FrameKind, Header, ObjectId, Status, Version};

/// Masks of rows, by a member's bit.
type RowsOf = [u16; u32::BITS as usize];

/// Blocks on their way from the shards.
pub(crate) struct Rows {
    pub(crate) pg: Key,
    /// Who wants them, as for a read of the store.
    ticket: u64,
    pub(crate) found: Decoded,
    parity: Vec<(Position, Piece)>,
    /// The own copy's version when this began. Once that has changed, members may have dropped the wanted one.
    began_at: Version,
    /// Members that have not answered, and what each was asked for.
    waiting: u32,
    asked: RowsOf,
    failed: RowsOf,
    /// Members that are asked only where the others are too few.
    last: u32,
    /// Members with a bad block among several: they are asked for one at a time.
    suspect: u32,
    /// Members that cannot look now, which says nothing of what they have.
    away: u32,
    /// Members that answer from whatever version they have (`stale`).
    stale: u32,
    /// It waits to be handed over.
    is_over: bool,
}

impl Rows {
    /// Adds to `asks` what a row still needs of some members. False when they are too few for it.
    fn plan_row(&self, code: Code, row: usize, members: impl Fn(Shard) -> u32, asks: &mut RowsOf) -> bool {
        let supplier = |shard: Shard| blocks(members(shard)).find(|at| self.failed[*at] >> row & 1 == 0);
        let absent = code.blocks_in(1 << row) & self.found.marks().data & !self.found.blocks.mask();
        let lacks = |shard: &Shard| shard.run() & absent != 0 && supplier(*shard).is_none();
        let gaps = code.data_shards().filter(lacks).fold(0, |gaps, shard| gaps | shard.run() & absent);
        let decodes = gaps & self.found.wanted != 0;
        let direct = if decodes { absent } else { absent & self.found.wanted };
        let direct = code.data_shards().filter(|shard| shard.run() & direct != 0);
        direct.filter_map(supplier).for_each(|at| asks[at] |= 1 << row);
        let is_here = |shard: &Shard| {
            self.parity
                .iter()
                .any(|(position, piece)| *position == shard.position() && piece.mask >> row & 1 == 1)
        };
        let parity = code.shards().filter(|shard| shard.is_parity());
        let needed = if decodes { gaps.count_ones() as usize } else { 0 };
        let needed = needed.saturating_sub(parity.clone().filter(is_here).count());
        let suppliers = parity.filter(|shard| !is_here(shard)).filter_map(supplier).take(needed);
        suppliers.map(|at| asks[at] |= 1 << row).count() == needed
    }
}

impl Primary {
    /// Reads a range of an object as it is now. `PgEvent::Read` follows, or what else the ticket's class says.
    #[inline]
    pub(crate) fn read_range(
        &mut self,
        cx: &mut Context,
        ticket: u64,
        object: ObjectId,
        block: u32,
        count: u16,
    ) -> Result<(), StoreError> {
        let store = cx.store()?;
        if !self.is_coded() {
            return store.read(ticket, object, block, count.into());
        }
        self.read_newest(cx, ticket, object, crate::op::range_mask(block, count));
        Ok(())
    }

    /// Gets blocks of a coded object as it is now.
    pub(crate) fn read_newest(&mut self, cx: &mut Context, ticket: u64, object: ObjectId, wanted: u32) {
        let found = Decoded { object, stripe: Self::stripe_of(cx, object), wanted, ..Decoded::default() };
        self.read_rows(cx, ticket, found, self.lacking(object));
    }

    /// Gets what is wanted and not found yet.
    pub(super) fn read_rows(&mut self, cx: &mut Context, ticket: u64, found: Decoded, last: u32) {
        self.read_rows_with_stale(cx, ticket, found, last, 0);
    }

    /// The same with members that may supply wrong blocks: the caller has to prove the result.
    pub(super) fn read_rows_with_stale(
        &mut self,
        cx: &mut Context,
        ticket: u64,
        found: Decoded,
        last: u32,
        stale: u32,
    ) {
        let rows = Rows {
            pg: self.key,
            ticket,
            began_at: Self::stripe_of(cx, found.object).version,
            found,
            parity: Vec::new(),
            waiting: 0,
            asked: RowsOf::default(),
            failed: RowsOf::default(),
            last,
            suspect: stale,
            stale,
            away: 0,
            is_over: false,
        };
        let key = self.rows.insert(&mut cx.work.rows, rows);
        self.ask_rows(cx, key);
    }

    /// When all have answered: asks for what is still needed, or ends.
    fn ask_rows(&mut self, cx: &mut Context, key: Key) {
        let Some(code) = self.shard.map(Shard::code).or_bug() else { return };
        let down = self.members.iter().enumerate().filter(|(_, member)| member.link != Link::Up);
        let down = down.fold(0, |bits, (index, _)| bits | 1 << index);
        while let Some(rows) = cx.work.rows.get_mut(key).filter(|rows| rows.waiting == 0 && !rows.is_over) {
            rows.away |= down;
            let mut asks = RowsOf::default();
            for row in blocks(code.rows_of(rows.found.unfound())) {
                let before = asks;
                let members = |shard: Shard| self.holders_of(shard.position()) & !rows.away;
                if !rows.plan_row(code, row, |shard| members(shard) & !rows.last, &mut asks) {
                    asks = before;
                    rows.plan_row(code, row, members, &mut asks);
                }
            }
            for (at, ask) in asks.iter_mut().enumerate().filter(|(_, ask)| **ask != 0) {
                *ask &= if rows.suspect >> at & 1 == 1 { ask.wrapping_neg() } else { u16::MAX };
                rows.waiting |= 1 << at;
            }
            rows.asked = asks;
            if rows.waiting == 0 {
                return Self::end_rows(cx, key);
            }
            let (object, version) = (rows.found.object, rows.found.stripe.version);
            let stale = rows.stale;
            for at in blocks(rows.waiting) {
                let version = if stale >> at & 1 == 1 { Version::default() } else { version };
                if !self.ask_shard(cx, key, at, (object, version), asks[at])
                    && let Some(rows) = cx.work.rows.get_mut(key)
                {
                    (rows.waiting, rows.away) = (rows.waiting & !(1 << at), rows.away | 1 << at);
                }
            }
        }
    }

    fn ask_shard(&self, cx: &mut Context, key: Key, at: usize, of: (ObjectId, Version), rows: u16) -> bool {
        let (Some(shard), (object, version)) = (self.shard_of(at), of) else { return false };
        let block = u32::from(rows) << shard.first();
        if let Some((peer, header)) = self.question(at, FrameKind::SubRead, key.tagged(request::ROWS)) {
            cx.send_peer_header(peer, Header { object, version, block, blocks: 1, ..header });
            return true;
        }
        let read = cx
            .store()
            .and_then(|store| store.read_shard(key.tagged(ticket::ROWS), object, shard, version, block));
        if let (Err(StoreError::OtherVersion), Some(rows)) = (read, cx.work.rows.get_mut(key)) {
            (rows.waiting, rows.failed[at]) = (rows.waiting & !(1 << at), u16::MAX);
            return true;
        }
        read.is_ok()
    }

    /// A member's answer.
    pub(crate) fn rows_reply(&mut self, cx: &mut Context, key: Key, frame: Frame) {
        let Frame { header, crcs, payload } = frame;
        let Some(index) = self.member_index(header.slice) else { return };
        let piece = Piece { mask: header.block, data: payload, crcs };
        let result = match header.status {
            Status::Ok if piece.is_sound() => Ok(piece),
            // Damaged on the way.
            Status::Ok => Err(Status::Busy),
            status => Err(status),
        };
        match header.status {
            Status::StaleEpoch => self.supersede(header.epoch),
            Status::NotActive | Status::NotPrimary => self.reactivate(cx, index),
            _ => {}
        }
        if let Some(crc) = noted_crc_of(&header) {
            self.note_bad_block(cx, key, index, crc);
        }
        self.shard_read(cx, key, index, result);
    }

    /// The own store's.
    pub(crate) fn rows_read(&mut self, cx: &mut Context, key: Key, result: Result<ObjectData, StoreError>) {
        let result = result.map(|ObjectData { mask, data, crcs, .. }| Piece { mask, data, crcs });
        let status_of = |error: StoreError| match error {
            StoreError::OtherVersion | StoreError::Corrupt | StoreError::Lost | StoreError::Io => {
                error.status()
            }
            _ => Status::Busy,
        };
        if result.as_ref().is_err_and(|error| error.is_bad_block())
            && let Some((rows, shard)) = cx.work.rows.get(key).zip(self.shard)
            && let Some(crc) = cx.shared.noted_crc(
                self.at,
                rows.found.object,
                rows.found.stripe.version,
                u32::from(rows.asked[OWN]) << shard.first(),
            )
        {
            self.note_bad_block(cx, key, OWN, crc);
        }
        self.shard_read(cx, key, OWN, result.map_err(status_of));
    }

    /// The one block that a member was asked for should have had this checksum.
    fn note_bad_block(&self, cx: &mut Context, key: Key, at: usize, crc: u32) {
        let rows = cx.work.rows.get_mut(key).filter(|rows| rows.waiting >> at & 1 == 1);
        if let Some((rows, shard)) = rows.zip(self.shard_of(at)) {
            rows.found.bad.push(BadBlock { shard, row: rows.asked[at].trailing_zeros() as usize, crc });
        }
    }

    fn shard_read(&mut self, cx: &mut Context, key: Key, at: usize, result: Result<Piece, Status>) {
        let bit = 1 << at;
        let rows = cx.work.rows.get_mut(key).filter(|rows| rows.waiting & bit != 0);
        let (Some(rows), Some(shard)) = (rows, self.shard_of(at)) else { return };
        rows.waiting &= !bit;
        let (asked, object) = (rows.asked[at], rows.found.object);
        match result {
            Ok(piece) if piece.mask != u32::from(asked) << shard.first() => rows.failed[at] |= asked,
            Ok(piece) if shard.is_parity() => rows.parity.push((shard.position(), piece)),
            Ok(piece) => rows.found.blocks.add(piece),
            Err(status @ (Status::Corrupt | Status::Io)) => {
                (rows.suspect, rows.last) = (rows.suspect | bit, rows.last | bit);
                rows.failed[at] |= if asked.is_power_of_two() { asked } else { 0 };
                rows.found.has_bad_shard = true;
                rows.found.unread |= status == Status::Io;
                // Whoever holds the object to repair it sees to that.
                if Key::untag(rows.ticket).0 != ticket::FETCH && self.lacking(object) & bit == 0 {
                    tracing::warn!(%object, position = shard.position().0, %status, "bad shard: computing it from others");
                    self.want_rewrite(cx, object, 0);
                }
            }
            Err(Status::OutOfSync | Status::NotFound) => rows.failed[at] = u16::MAX,
            Err(_) => rows.away |= bit,
        }
        self.ask_rows(cx, key);
    }

    /// The connection to a member was lost: its answers will not come.
    pub(crate) fn ask_others(&mut self, cx: &mut Context, index: usize) {
        for key in self.rows.select(&cx.work.rows, |rows| rows.waiting >> index & 1 == 1) {
            self.shard_read(cx, key, index, Err(Status::Busy));
        }
    }

    fn end_rows(cx: &mut Context, key: Key) {
        if let Some(rows) = cx.work.rows.get_mut(key).filter(|rows| !rows.is_over) {
            (rows.is_over, rows.waiting) = (true, 0);
            cx.shared.rounds.decoded.push_back(key);
        }
    }

    /// Members are numbered differently from now on: whoever has not got its blocks asks again.
    pub(crate) fn abandon_rows(&mut self, cx: &mut Context) {
        for key in self.rows.keys(&cx.work.rows) {
            cx.work.rows.get_mut(key).into_iter().for_each(|rows| rows.away = u32::MAX);
            Self::end_rows(cx, key);
        }
    }

    /// Computes what no member has supplied. `Busy`: some blocks are not there, but may be at the next attempt.
    fn decode(&self, cx: &mut Context, rows: Rows) -> Result<Decoded, StoreError> {
        let Rows { mut found, parity, began_at, away, .. } = rows;
        let code = self.shard.ok_or(StoreError::Invalid)?.code();
        let (unfound, data) = (found.unfound(), found.marks().data);
        found.bad.retain(|bad| match bad.shard.is_parity() {
            true => !parity
                .iter()
                .any(|(position, piece)| *position == bad.shard.position() && piece.get(bad.row).is_some()),
            false => unfound >> bad.block() & 1 == 1,
        });

        for shard in code.data_shards().filter(|shard| shard.run() & unfound != 0) {
            let piece = match cx.bug(Bug::AbsentShardIsZeroes) {
                false => {
                    found.blocks.decode(cx.env, cx.shared.coders.of(code), shard, [unfound, data], &parity)
                }
                true => found.blocks.pack(cx.env, shard.run() & unfound),
            };
            let piece = piece.ok_or(StoreError::Busy)?;
            cx.shared.metrics.decoded_blocks.add(piece.mask.count_ones().into());
            found.blocks.add(piece);
        }
        let may_turn_up = || away != 0 || Self::stripe_of(cx, found.object).version != began_at;
        if found.unfound() != 0 && may_turn_up() { Err(StoreError::Busy) } else { Ok(found) }
    }

    /// Gives the blocks to whoever wanted them.
    pub(crate) fn hand_over(&mut self, cx: &mut Context, key: Key) {
        let Some(rows) = self.rows.remove(&mut cx.work.rows, key) else { return };
        let (class, key) = Key::untag(rows.ticket);
        let found = self.decode(cx, rows);
        if class == ticket::FETCH {
            return self.rebuild_read(cx, key, found);
        }
        let found = found.and_then(Decoded::complete);
        match class {
            ticket::OTHERS => self.others_read(cx, key, found),
            ticket::REPAIR_READ => self.repair_decoded(cx, key, found),
            ticket::COMPACT | ticket::COMPACT_OTHERS => {
                cx.shared.compaction_decoded(cx.env, class, key, found)
            }
            _ => {
                let read = found.and_then(|found| found.into_read(cx.env));
                if class == ticket::OP {
                    self.read_done(cx, key, read);
                } else if let Some((op, gathered)) = cx.shared.run_read(class, key, read) {
                    self.gathered(cx, op, gathered);
                }
            }
        }
    }
}
