//! Reading blocks of a coded object at one version. This takes the place of a replicated pool's read of the local store.
//!
//! Each block is asked of the member that holds it, all at once. Where that one is away or its block is bad, the rest of the row
//! and parity are asked for, and the block is computed. Members answer for exactly that version or not at all, so whoever has it
//! will do, in sync or not; those that are thought to lack it are asked last.
//!
//! What a repair, a recovery or a compaction reads is stored again, and would make a misplaced block fit its parity. So they *cross-check*
//! each row that has a checksum which a whole format shares: all its shards are read, and compared with the code.
//!
//! The result is handed over at the end of the batch, never inside the call that asks for it.

use super::has_bit;
use crate::member_set::{MemberSet, OWN};
use crate::op::range_mask;
use crate::peer::request;
use crate::planted::Bug;
use crate::primary::{PgContext, Primary};
use crate::slab::Key;
use crate::stripe::{BadBlock, Decoded, PackedBlocks};
use crate::ticket;
use engine_erasure::Verdict;
use engine_store::{ObjectData, StoreError, Verifier};
use reactor::Frame;
use reactor::invariant::OrBug;
use wire::layers::blocks;
use wire::shard::{Code, Position, Shard};
use wire::{FrameKind, Header, ObjectId, Status, Version};

/// A mask of rows for each member's index.
type RowsByMember = [u16; u32::BITS as usize];

const ALL_ROWS: u16 = u16::MAX;

/// A read of blocks from the shards of one object.
pub(crate) struct RowRead {
    pub(crate) pg: Key,
    /// Identifies who gets the result, like the ticket of a read of the store.
    ticket: u64,
    pub(crate) found: Decoded,
    parity: Vec<(Position, PackedBlocks)>,
    /// The local version when the read began. Once that has changed, members may have dropped the wanted one.
    began_at: Version,
    /// Members that have not answered.
    waiting: MemberSet,
    /// The rows that each member was asked for in this round.
    asked: RowsByMember,
    /// The rows that each member cannot supply.
    failed: RowsByMember,
    /// Members that are asked only where the others are too few.
    last_resort: MemberSet,
    /// Members with a bad block among several. They are asked for one block at a time.
    suspect: MemberSet,
    /// Members that cannot read now, which says nothing of what they have.
    unavailable: MemberSet,
    /// Members that answer from whatever version they have (`stale`).
    stale: MemberSet,
    /// The result is queued for delivery.
    is_finished: bool,
}

impl RowRead {
    /// The first of some members that has not failed to supply a row.
    fn supplier(&self, members: MemberSet, row: usize) -> Option<usize> {
        members.iter().find(|member| !has_bit(self.failed[*member].into(), row))
    }

    fn has_parity(&self, shard: Shard, row: usize) -> bool {
        self.parity.iter().any(|(position, piece)| *position == shard.position() && has_bit(piece.mask, row))
    }

    /// Adds to `requests` what a row still needs. `holders` gives the members that may be asked for a shard.
    /// Returns false if they are too few.
    fn plan_row(
        &self,
        code: Code,
        row: usize,
        holders: impl Fn(Shard) -> MemberSet,
        requests: &mut RowsByMember,
    ) -> bool {
        let absent = code.blocks_in(1 << row) & self.found.marks().data & !self.found.blocks.mask();

        let mut erasures = 0;
        for shard in code.data_shards() {
            if shard.run() & absent != 0 && self.supplier(holders(shard), row).is_none() {
                erasures |= shard.run() & absent;
            }
        }

        // Decoding needs the whole row, not only its wanted blocks.
        let must_decode = erasures & self.found.wanted != 0;
        let to_read = if must_decode { absent } else { absent & self.found.wanted };
        for shard in code.data_shards() {
            if shard.run() & to_read != 0
                && let Some(member) = self.supplier(holders(shard), row)
            {
                requests[member] |= 1 << row;
            }
        }
        if !must_decode {
            return true;
        }

        // Each erasure takes one block of parity.
        let parity_shards = code.shards().filter(|shard| shard.is_parity());
        let at_hand = parity_shards.clone().filter(|shard| self.has_parity(*shard, row)).count();
        let mut needed = (erasures.count_ones() as usize).saturating_sub(at_hand);
        for shard in parity_shards {
            if needed > 0
                && !self.has_parity(shard, row)
                && let Some(member) = self.supplier(holders(shard), row)
            {
                requests[member] |= 1 << row;
                needed -= 1;
            }
        }
        needed == 0
    }

    /// The rows to cross-check. Clients' reads and writes have none, and a guess from stale shards is verified by its caller.
    fn unproven_rows(&self, code: Code) -> u32 {
        let (class, _) = Key::untag(self.ticket);
        let is_stored_again = matches!(
            class,
            ticket::FETCH | ticket::RECOVERY_READ | ticket::COMPACT | ticket::COMPACT_UNTOUCHED
        );
        if !is_stored_again || !self.stale.is_empty() {
            return 0;
        }

        let in_data = code.rows_of(self.found.blocks.unproven());
        self.parity.iter().fold(in_data, |rows, (_, piece)| rows | piece.unproven())
    }

    /// Adds to `requests` every block of a row that is not here yet.
    #[cold]
    fn plan_whole_row(
        &self,
        code: Code,
        row: usize,
        holders: impl Fn(Shard) -> MemberSet,
        requests: &mut RowsByMember,
    ) {
        let absent = code.blocks_in(1 << row) & self.found.marks().data & !self.found.blocks.mask();

        for shard in code.shards() {
            let is_absent =
                if shard.is_parity() { !self.has_parity(shard, row) } else { shard.run() & absent != 0 };
            let is_requested = holders(shard).iter().any(|member| has_bit(requests[member].into(), row));
            if is_absent
                && !is_requested
                && let Some(member) = self.supplier(holders(shard), row)
            {
                requests[member] |= 1 << row;
            }
        }
    }

    /// Forgets the wrong block of a row, which is then decoded. If the code cannot name it, all that may be wrong are forgotten
    /// with the parity, and so become unfound. Returns `None` if there is no memory.
    #[cold]
    fn cross_check(&mut self, cx: &mut PgContext, code: Code, row: usize) -> Option<()> {
        let known = self.found.blocks.known_in_row(code, row, self.found.marks().data, &self.parity);
        let culprit = match cx.shared.coders.of(code).check_blocks(known) {
            Verdict::Agree => return Some(()),
            Verdict::Wrong(position) => Some(position),
            Verdict::Unclear => None,
        };
        tracing::error!(object = %self.found.object, row, ?culprit, "wrong shard with a valid checksum");
        self.found.has_bad_shard = true;
        self.found.is_disputed |= culprit.is_none();

        let doubted = match culprit {
            Some(position) => {
                code.data_shards().find(|shard| shard.position() == position).map_or(0, Shard::run)
            }
            None => self.found.blocks.unproven(),
        };
        self.found.blocks.remove(cx.env, doubted & code.blocks_in(1 << row))?;

        for (position, piece) in &mut self.parity {
            if culprit.is_none_or(|culprit| culprit == *position) {
                *piece = piece.without(cx.env, 1 << row)?;
            }
        }
        Some(())
    }

    /// The blocks of its shard that a member was asked for.
    fn asked_blocks(&self, member: usize, shard: Shard) -> u32 {
        u32::from(self.asked[member]) << shard.first()
    }
}

impl Primary {
    /// Reads a range of an object as it is now. The ticket's class decides which event brings the result, usually `PgEvent::Read`.
    #[inline]
    pub(crate) fn read_range(
        &mut self,
        cx: &mut PgContext,
        verifier: Verifier,
        ticket: u64,
        object: ObjectId,
        block: u32,
        count: u16,
    ) -> Result<(), StoreError> {
        let store = cx.store()?;
        if !self.is_coded() {
            return store.read_for(verifier, ticket, object, block, count.into());
        }

        self.read_newest(cx, ticket, object, range_mask(block, count));
        Ok(())
    }

    /// Reads blocks of a coded object at its newest version.
    pub(crate) fn read_newest(&mut self, cx: &mut PgContext, ticket: u64, object: ObjectId, wanted: u32) {
        let found = Decoded::new(object, Self::stripe_of(cx, object), wanted);
        self.read_rows(cx, ticket, found, self.members.lacking(object));
    }

    /// Reads the wanted blocks that `found` does not have yet.
    pub(super) fn read_rows(
        &mut self,
        cx: &mut PgContext,
        ticket: u64,
        found: Decoded,
        last_resort: MemberSet,
    ) {
        self.read_rows_with_stale(cx, ticket, found, last_resort, MemberSet::EMPTY);
    }

    /// Like `read_rows`, but the `stale` members may supply wrong blocks, so the caller has to verify the result.
    pub(super) fn read_rows_with_stale(
        &mut self,
        cx: &mut PgContext,
        ticket: u64,
        found: Decoded,
        last_resort: MemberSet,
        stale: MemberSet,
    ) {
        let read = RowRead {
            pg: self.key,
            ticket,
            began_at: Self::stripe_of(cx, found.object).version,
            found,
            parity: Vec::new(),
            waiting: MemberSet::EMPTY,
            asked: RowsByMember::default(),
            failed: RowsByMember::default(),
            last_resort,
            suspect: stale,
            stale,
            unavailable: MemberSet::EMPTY,
            is_finished: false,
        };

        let key = self.row_reads.insert(&mut cx.work.rows, read);
        self.advance_row_read(cx, key);
    }

    /// Once all members have answered, asks for what is still needed, or finishes the read.
    fn advance_row_read(&mut self, cx: &mut PgContext, key: Key) {
        let Some(code) = self.shard.map(Shard::code).or_bug() else { return };

        let disconnected = self.members.select(|member| !member.is_up());

        // If every request of a round fails at once, the next round follows immediately.
        while let Some(read) = cx.work.rows.get_mut(key)
            && read.waiting.is_empty()
            && !read.is_finished
        {
            read.unavailable |= disconnected;
            self.plan_round(code, read);
            if read.waiting.is_empty() {
                return Self::finish_row_read(cx, key);
            }

            let RowRead { waiting, asked, stale, .. } = *read;
            let object = read.found.object;
            let wanted_version = read.found.stripe.version;
            for member in waiting.iter() {
                let version = if stale.contains(member) { Version::default() } else { wanted_version };
                if let Err(error) = self.request_rows(cx, key, member, object, version, asked[member])
                    && let Some(read) = cx.work.rows.get_mut(key)
                {
                    read.waiting.remove(member);
                    match error {
                        StoreError::OtherVersion => read.failed[member] = ALL_ROWS,
                        _ => read.unavailable.insert(member),
                    }
                }
            }
        }
    }

    /// Sets `asked` and `waiting` for the next round of requests.
    fn plan_round(&self, code: Code, read: &mut RowRead) {
        let available = |shard: Shard| self.holders_of(shard.position()) - read.unavailable;
        let preferred = |shard: Shard| available(shard) - read.last_resort;

        let mut requests = RowsByMember::default();
        for row in blocks(code.rows_of(read.found.unfound())) {
            let before = requests;
            if !read.plan_row(code, row, preferred, &mut requests) {
                requests = before;
                read.plan_row(code, row, available, &mut requests);
            }
        }

        for row in blocks(read.unproven_rows(code)) {
            read.plan_whole_row(code, row, available, &mut requests);
        }

        for (member, rows) in requests.iter_mut().enumerate() {
            if *rows == 0 {
                continue;
            }
            if read.suspect.contains(member) {
                *rows = 1 << rows.trailing_zeros();
            }
            read.waiting.insert(member);
        }
        read.asked = requests;
    }

    /// Asks a member, or the local store, for rows of its shard. After an error no answer follows.
    fn request_rows(
        &self,
        cx: &mut PgContext,
        key: Key,
        member: usize,
        object: ObjectId,
        version: Version,
        rows: u16,
    ) -> Result<(), StoreError> {
        let shard = self.shard_of(member).ok_or(StoreError::Invalid)?;
        let mask = u32::from(rows) << shard.first();

        if let Some(member) = self.members.get(member) {
            let header = self.header_for(member, FrameKind::SubRead, key.tagged(request::ROWS));
            cx.send_peer_header(
                member.peer,
                Header { object, version, ..header }.with_selected_blocks(Some(mask)),
            );
            return Ok(());
        }
        cx.store()?.read_shard(key.tagged(ticket::ROWS), object, shard, version, mask)
    }

    /// Handles a member's answer to `request_rows`.
    pub(crate) fn on_rows_reply(&mut self, cx: &mut PgContext, key: Key, frame: Frame) {
        let Frame { header, crcs, payload } = frame;
        let Some(member) = self.members.index_of(header.slice) else { return };

        let piece = PackedBlocks { mask: header.returned_blocks(), data: payload, crcs };
        let result = match header.status {
            Status::Ok if piece.is_sound() => Ok(piece),
            // The payload was damaged in transit, so the member's shard may well be good.
            Status::Ok => Err(Status::Busy),
            status => Err(status),
        };

        match header.status {
            Status::StaleEpoch => self.supersede(header.epoch),
            Status::NotActive | Status::NotPrimary => self.reactivate(cx, member),
            // Any other status concerns this read alone.
            _ => {}
        }

        if let Some(crc) = header.noted_crc() {
            self.record_bad_block(cx, key, member, crc);
        }
        self.on_shard_read(cx, key, member, result);
    }

    /// Handles the local store's answer to `request_rows`.
    pub(crate) fn on_rows_read(
        &mut self,
        cx: &mut PgContext,
        key: Key,
        result: Result<ObjectData, StoreError>,
    ) {
        let error = match result {
            Ok(ObjectData { mask, data, crcs, .. }) => {
                return self.on_shard_read(cx, key, OWN, Ok(PackedBlocks { mask, data, crcs }));
            }
            Err(error) => error,
        };

        if error.is_bad_block()
            && let Some(read) = cx.work.rows.get(key)
            && let Some(shard) = self.shard
        {
            let asked = read.asked_blocks(OWN, shard);
            if let Some(crc) =
                cx.shared.noted_crc(self.at, read.found.object, read.found.stripe.version, asked)
            {
                self.record_bad_block(cx, key, OWN, crc);
            }
        }

        let status = match error {
            StoreError::OtherVersion | StoreError::Corrupt | StoreError::Lost | StoreError::Io => {
                error.status()
            }
            _ => Status::Busy,
        };
        self.on_shard_read(cx, key, OWN, Err(status));
    }

    /// Records the checksum that the one block which a member was asked for should have had.
    fn record_bad_block(&self, cx: &mut PgContext, key: Key, member: usize, crc: u32) {
        if let Some(read) = cx.work.rows.get_mut(key)
            && read.waiting.contains(member)
            && let Some(shard) = self.shard_of(member)
        {
            let row = read.asked[member].trailing_zeros() as usize;
            read.found.bad.push(BadBlock { shard, row, crc });
        }
    }

    fn on_shard_read(
        &mut self,
        cx: &mut PgContext,
        key: Key,
        member: usize,
        result: Result<PackedBlocks, Status>,
    ) {
        let Some(read) = cx.work.rows.get_mut(key) else { return };
        let Some(shard) = self.shard_of(member) else { return };
        // The read may have continued without a member whose connection was lost.
        if !read.waiting.contains(member) {
            return;
        }
        read.waiting.remove(member);

        let is_untrusted = self
            .members
            .get(member)
            .is_some_and(|state| state.is_untrusted(&cx.update.record) && state.lacks(read.found.object));

        let asked = read.asked[member];
        match result {
            Ok(piece) if piece.mask != read.asked_blocks(member, shard) => read.failed[member] |= asked,
            // Only a checksum can vouch for such a member's block. Its other rows are asked for again.
            Ok(piece) if is_untrusted && piece.unproven() != 0 => {
                read.failed[member] |= (piece.unproven() >> shard.first()) as u16
            }
            Ok(piece) if shard.is_parity() => read.parity.push((shard.position(), piece)),
            Ok(piece) => read.found.blocks.add(piece),
            Err(status @ (Status::Corrupt | Status::Io)) => {
                read.suspect.insert(member);
                read.last_resort.insert(member);
                // Only a request for a single row tells which row is bad.
                if asked.is_power_of_two() {
                    read.failed[member] |= asked;
                }
                read.found.has_bad_shard = true;
                read.found.had_io_error |= status == Status::Io;

                // A rebuild repairs the bad shards that it meets by itself.
                let (class, _) = Key::untag(read.ticket);
                let object = read.found.object;
                if class != ticket::FETCH && !self.members.lacking(object).contains(member) {
                    tracing::warn!(%object, position = shard.position().0, %status, "bad shard: computing it from others");
                    self.schedule_rewrite(cx, object, 0);
                }
            }
            Err(Status::OutOfSync | Status::NotFound) => read.failed[member] = ALL_ROWS,
            Err(_) => read.unavailable.insert(member),
        }

        self.advance_row_read(cx, key);
    }

    /// Lets the reads that wait for a member continue without it, because the connection to it was lost.
    pub(crate) fn redirect_row_reads(&mut self, cx: &mut PgContext, member: usize) {
        for key in self.row_reads.select(&cx.work.rows, |read| read.waiting.contains(member)) {
            self.on_shard_read(cx, key, member, Err(Status::Busy));
        }
    }

    /// Queues a read's result for `deliver_rows`.
    fn finish_row_read(cx: &mut PgContext, key: Key) {
        if let Some(read) = cx.work.rows.get_mut(key)
            && !read.is_finished
        {
            read.is_finished = true;
            read.waiting = MemberSet::EMPTY;
            cx.shared.rounds.decoded.push_back(key);
        }
    }

    /// Finishes all reads, because the members' indexes change. A caller that has not got its blocks asks again.
    pub(crate) fn abandon_row_reads(&mut self, cx: &mut PgContext) {
        for key in self.row_reads.keys(&cx.work.rows) {
            if let Some(read) = cx.work.rows.get_mut(key) {
                read.unavailable = MemberSet::EVERYONE;
            }
            Self::finish_row_read(cx, key);
        }
    }

    /// Computes the blocks that no member has supplied. Fails with `Busy` if some are missing that the next attempt may find.
    fn decode(&self, cx: &mut PgContext, mut read: RowRead) -> Result<Decoded, StoreError> {
        let code = self.shard.ok_or(StoreError::Invalid)?.code();
        for row in blocks(read.unproven_rows(code)) {
            read.cross_check(cx, code, row).ok_or(StoreError::Busy)?;
        }

        let RowRead { mut found, parity, began_at, unavailable, .. } = read;
        let unfound = found.unfound();
        let data_blocks = found.marks().data;

        // A bad block no longer counts if another holder of its position has supplied it.
        found.bad.retain(|bad| {
            if bad.shard.is_parity() {
                !parity.iter().any(|(position, piece)| {
                    *position == bad.shard.position() && piece.get(bad.row).is_some()
                })
            } else {
                has_bit(unfound, bad.block())
            }
        });

        for shard in code.data_shards() {
            if shard.run() & unfound == 0 {
                continue;
            }

            let coder = cx.shared.coders.of(code);
            let mut piece = found.blocks.decode(cx.env, coder, shard, unfound, data_blocks, &parity);
            if cx.planted.has(Bug::AbsentShardIsZeroes) {
                piece = found.blocks.pack(cx.env, shard.run() & unfound);
            }

            let piece = piece.ok_or(StoreError::Busy)?;
            cx.shared.metrics.decoded_blocks.add(piece.mask.count_ones().into());
            found.blocks.add(piece);
        }

        if found.unfound() != 0
            && (!unavailable.is_empty() || Self::stripe_of(cx, found.object).version != began_at)
        {
            return Err(StoreError::Busy);
        }
        Ok(found)
    }

    /// Decodes a finished read, and passes the result to the owner of its ticket.
    pub(crate) fn deliver_rows(&mut self, cx: &mut PgContext, key: Key) {
        let Some(read) = self.row_reads.remove(&mut cx.work.rows, key) else { return };
        let (class, owner) = Key::untag(read.ticket);
        let found = self.decode(cx, read);

        // Only a rebuild has use for an incomplete result.
        if class == ticket::FETCH {
            return self.on_rebuild_read(cx, owner, found);
        }

        let found = found.and_then(Decoded::require_complete);
        match class {
            ticket::UNTOUCHED => self.on_untouched_read(cx, owner, found),
            ticket::RECOVERY_READ => self.on_recovery_decoded(cx, owner, found),
            ticket::COMPACT | ticket::COMPACT_UNTOUCHED => {
                cx.shared.compaction_decoded(cx.env, class, owner, found)
            }
            _ => {
                let data = found.and_then(|found| found.into_read(cx.env));
                if class == ticket::OP {
                    self.on_read(cx, owner, data);
                } else if let Some((op, gathered)) = cx.shared.run_read(class, owner, data) {
                    self.on_gathered(cx, op, gathered);
                }
            }
        }
    }
}
