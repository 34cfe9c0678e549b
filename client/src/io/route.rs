//! Reads that do not ask their primary: they go to a copy (`near`), to shards (`spread`) or to an ancestor (`parent_read`).
//!
//! Every `try_…` here returns `None` where the primary is to be asked after all, which is always right.

use super::Io;
use super::step::{Detour, NextStep};
use crate::index::{PartIndex, PeerIndex, SpreadIndex};
use crate::map::{ClusterMap, DATA_SHARDS_MAX, Member, ReadRoute};
use crate::op::Ticket;
use crate::parent_read::Leg;
use crate::part::{IoKind, Part, PartState, Piece};
use crate::planted::Bug;
use crate::spread::{self, ShardOutcome, Spread};
use placement::pg_of;
use reactor::invariant::{OrBug, holds};
use reactor::session::LinkStage;
use reactor::{ConnId, Env, Frame};
use wire::shard::Code;
use wire::{Epoch, ObjectId, PgId, Status};

impl Io {
    #[inline(always)]
    pub(super) fn try_detour(
        &mut self,
        env: &mut dyn Env,
        map: &ClusterMap,
        index: PartIndex,
    ) -> Option<Detour> {
        let part = self.parts.get_mut(index).or_bug()?;
        part.copy = None;
        if part.parent_read.is_some() {
            return self.route_parent_read(env, map, index);
        }
        if part.kind != IoKind::Read {
            return None;
        }

        match map.pg(part.pg).reads {
            ReadRoute::Primary => None,
            ReadRoute::Near(member) => self.try_member(env, map, index, member),
            ReadRoute::Shards(code) => self.try_shards(env, map, index, code),
        }
    }

    /// Finds the PG of a part's present leg, and whom to ask there.
    fn route_parent_read(&mut self, env: &mut dyn Env, map: &ClusterMap, index: PartIndex) -> Option<Detour> {
        let part = self.parts.get_mut(index).or_bug()?;
        let leg = part.parent_read.as_ref().or_bug()?.leg();
        let object = match leg {
            Leg::Snapshot(object) => object,
            // A scan continues from the pool of a volume to that of its names.
            Leg::Start if part.kind == IoKind::Scan => ObjectId { pool: part.pg.pool, ..part.object },
            Leg::Start | Leg::Return => part.object,
        };

        // The caller's watch may bring a pool's record without its PGs.
        let has_pgs = map.pg(PgId { pool: object.pool, index: 0 }).epoch != Epoch(0);
        let Some(pool) = map.pool(object.pool).filter(|_| has_pgs) else {
            // Either the pool is not followed yet, or it has gone with the last ancestor in it.
            self.needs_other_keys |= self.ancestor_pools.insert(object.pool);
            self.restart_parent_read(index);
            return Some(Detour::UnknownPool);
        };

        if part.kind == IoKind::Scan {
            self.scans.get_mut(&Ticket(self.ops.key(part.op))).or_bug()?.set_pg_count(pool.pg_count);
            return None;
        }
        part.pg = pg_of(object, pool.pg_count);
        if !matches!(leg, Leg::Snapshot(_)) {
            return None;
        }

        if let ReadRoute::Shards(code) = map.pg(part.pg).reads {
            return self.try_shards(env, map, index, code);
        }
        let choice = self.session.0.wrapping_add(part.pg.index.into());
        let (slice, endpoint) = map.other_copy(part.pg, choice)?;
        let peer = self.peers.intern(endpoint.addr, endpoint.node);
        self.try_member(env, map, index, Member { slice, peer })
    }

    /// Addresses a part's first try to a member that is connected.
    #[inline]
    fn try_member(
        &mut self,
        env: &mut dyn Env,
        map: &ClusterMap,
        index: PartIndex,
        member: Member,
    ) -> Option<Detour> {
        let part = self.parts.get_mut(index).or_bug()?;
        if !self.copy_pauses.take_try(env.now(), part) {
            return None;
        }

        self.dial(env, map, member.peer)?;
        self.parts.get_mut(index).or_bug()?.copy = Some(member.slice);
        Some(Detour::Member(member.peer))
    }

    /// The connection to a member. No read waits for it: where there is none, one is made for later reads.
    #[inline]
    fn dial(&mut self, env: &mut dyn Env, map: &ClusterMap, peer: PeerIndex) -> Option<ConnId> {
        let peer = self.peers.get_mut(peer).or_bug()?;
        match peer.link.stage() {
            _ if peer.is_avoided => None,
            LinkStage::Up(conn) => Some(conn),
            LinkStage::Down { retry_at } if env.now() >= retry_at => {
                peer.connect(env, map);
                None
            }
            _ => None,
        }
    }

    /// Sends a part's first try to the data members, if all that it needs are connected.
    #[inline(never)]
    fn try_shards(
        &mut self,
        env: &mut dyn Env,
        map: &ClusterMap,
        index: PartIndex,
        code: Code,
    ) -> Option<Detour> {
        let part = self.parts.get_mut(index).or_bug()?;
        let mask = part.mask;
        let wanted = part.wanted_data();
        let runs = code.data_shards().map(|shard| shard.run() & mask).zip(map.data_members(part.pg)?);
        let runs = runs.filter(|(run, _)| run & wanted != 0);

        let (first_run, first_member) = runs.clone().next()?;
        if first_run == mask {
            return self.try_member(env, map, index, (*first_member)?);
        }
        if part.kind != IoKind::Read
            || !self.copy_pauses.take_try(env.now(), part)
            || self.parts.room() < DATA_SHARDS_MAX
        {
            return None;
        }

        // The loop does not stop early, so that the next read finds all members connected.
        let mut are_all_up = true;
        for (_, member) in runs.clone() {
            are_all_up &= member.and_then(|member| self.dial(env, map, member.peer)).is_some();
        }
        if !are_all_up {
            return None;
        }

        let spread = self.spreads.insert(Spread::new(index))?;
        for (run, member) in runs {
            let helper = member.and_then(|member| self.send_helper(env, map, spread, run, member));
            let state = self.spreads.get_mut(spread).or_bug()?;
            if helper.is_none() {
                state.fail();
                break;
            }
            state.add_helper();
        }

        if !self.spreads.get(spread).or_bug()?.has_helpers() {
            self.spreads.remove(spread);
            return None;
        }
        self.parts.get_mut(index).or_bug()?.state = PartState::Spread;
        Some(Detour::Spread)
    }

    /// Sends a helper for one run of blocks, and returns it. `None` if the connection has no room: helpers never wait.
    fn send_helper(
        &mut self,
        env: &mut dyn Env,
        map: &ClusterMap,
        spread: SpreadIndex,
        run: u32,
        member: Member,
    ) -> Option<PartIndex> {
        let conn = self.dial(env, map, member.peer)?;
        let part = self.spreads.get(spread).and_then(|spread| self.parts.get(spread.part())).or_bug()?;

        let piece = Piece::of_blocks(part.object.index, run.trailing_zeros() as u8, run.count_ones() as u8);
        let helper = Part {
            spread,
            peer: member.peer,
            copy: Some(member.slice),
            epoch: map.pg(part.pg).epoch,
            parent_read: part.parent_read.as_ref().map(|parent_read| parent_read.within(run)),
            ..Part::new(part.op, part.kind, part.object, part.pg, piece, 0)
        };
        let index = self.parts.insert(helper).or_bug()?;
        self.transmit(env, conn, index);

        if self.parts.get(index).or_bug()?.state == PartState::Waiting {
            let waiting = self.peers.get_mut(member.peer).and_then(|peer| peer.pop_waiting());
            holds(waiting == Some(index));
            self.parts.remove(index);
            return None;
        }
        Some(index)
    }

    /// Ends a helper that was answered, or has lost its connection.
    #[inline(never)]
    pub(super) fn end_helper(
        &mut self,
        env: &mut dyn Env,
        map: &ClusterMap,
        index: PartIndex,
        reply: Option<&Frame>,
    ) {
        let reply = reply.filter(|frame| matches!(frame.header.status, Status::Ok | Status::Inherited));
        let step = reply.map(|frame| self.apply_reply(map, index, frame));
        // The next try goes to the primary, which has the members verify the blocks.
        if let Some((frame, step)) = reply.zip(step)
            && self.is_unverified_mismatch(index, frame, step)
        {
            self.discard_unverified(index, frame);
        }

        let Some(helper) = self.parts.remove(index).or_bug() else { return };
        let outcome = match (step, helper.parent_read) {
            (Some(NextStep::Done), _) => ShardOutcome::Complete,
            (Some(NextStep::Continue), Some(parent_read)) => ShardOutcome::Referred(parent_read),
            _ => ShardOutcome::Failed,
        };
        let mut version = reply.map(|frame| frame.header.version);

        if self.options.planted().has(Bug::ShardVersionsIgnored) {
            version = None;
        }

        let Some(spread) = self.spreads.get_mut(helper.spread).or_bug() else { return };
        spread.end_helper(version, outcome);
        if !spread.has_helpers() {
            self.end_spread(env, helper.spread);
        }
    }

    fn end_spread(&mut self, env: &mut dyn Env, spread: SpreadIndex) {
        let Some(spread) = self.spreads.remove(spread).or_bug() else { return };
        let index = spread.part();
        let Some(part) = self.parts.get_mut(index).or_bug() else { return };
        holds(part.state == PartState::Spread);

        match spread.into_outcome() {
            ShardOutcome::Complete => return self.finish(index, Ok(())),
            ShardOutcome::Referred(parent_read) => {
                part.parent_read = Some(parent_read);
                part.may_ask_copy = true;
            }
            ShardOutcome::Failed => self.copy_pauses.pause(part, env.now().plus_ms(spread::PAUSE_MS)),
        }
        self.requeue(env, index, 0);
    }
}
