//! Reads in coded pools go to the members that hold their blocks, which answer if they can be sure.
//!
//! A part that lies in one shard asks that member as it would a copy (`near`). A longer one is *spread*: it keeps its place in the
//! order and in the window, and sends a helper part for each shard. Helpers exist only while they are in flight. Their answers count
//! if all are good and of one version, which keeps the read atomic. Otherwise the part asks the primary for all of it, and only
//! when every helper has ended: until then the transport may write to the caller's buffer.

use crate::io::Io;
use crate::map::ClusterMap;
use crate::parent_read::ParentRead;
use crate::part::{IoKind, Part, PartState, Piece};
use crate::reply::Verdict;
use crate::slab::NIL;
use reactor::{Env, Frame};
use wire::shard::{Code, DATA_SHARDS};
use wire::{BLOCK_BYTES, SliceId, Status, Version};

/// How long the members are left alone after a refusal, in milliseconds. Most are for a change that is stable a millisecond later.
pub(crate) const PAUSE_MS: u64 = 2;

const DATA_SHARDS_MAX: usize = *DATA_SHARDS.end() as usize;

/// For each data position of a PG, a member in sync and its peer.
pub(crate) type Holders = [Option<(SliceId, u32)>; DATA_SHARDS_MAX];

/// What the helpers of a part have brought.
pub(crate) struct Spread {
    part: u32,
    in_flight: u8,
    version: Option<Version>,
    /// Where the blocks are that the members have referred to a parent.
    next: Option<ParentRead>,
    failed: bool,
}

impl Io {
    /// Sends a part's try to the data members, if it is the first one, and they are connected. The peer to ask if it is one;
    /// `NIL` if the part has been spread.
    #[inline(never)]
    pub(crate) fn try_shards(
        &mut self,
        env: &mut dyn Env,
        map: &ClusterMap,
        index: u32,
        code: Code,
    ) -> Option<u32> {
        let part = self.parts.get(index)?;
        let (holders, mask, is_read) = (map.holders(part.pg)?, part.mask, part.kind == IoKind::Read);
        let wanted = part.parent_read.as_ref().map_or(mask, |parent_read| parent_read.wanted_data(part));
        let runs = code.data_shards().map(|shard| shard.run() & mask).zip(holders);
        let runs = runs.filter(|(run, _)| run & wanted != 0);
        let (first, holder) = runs.clone().next()?;
        if first == mask {
            return self.try_copy(env, map, index, (*holder)?);
        }
        if !is_read || !self.may_ask_copy(env.now(), index) || self.parts.room() < DATA_SHARDS_MAX {
            return None;
        }
        // Without a short cut: each member that is not connected is dialled.
        let is_up = |holder: &Option<(SliceId, u32)>| {
            holder.and_then(|(_, peer)| self.reach(env, map, peer)).is_some()
        };
        if runs.clone().map(|(_, holder)| holder).map(is_up).filter(|is_up| !is_up).count() > 0 {
            return None;
        }
        let spread = self.spreads.insert(Spread {
            part: index,
            in_flight: 0,
            version: None,
            next: None,
            failed: false,
        })?;
        let mut in_flight = 0;
        let failed = !runs.into_iter().all(|(run, holder)| {
            let is_sent = holder.and_then(|holder| self.send_helper(env, map, spread, run, holder)).is_some();
            in_flight += u8::from(is_sent);
            is_sent
        });
        if in_flight == 0 {
            self.spreads.remove(spread);
            return None;
        }
        let state = self.spreads.get_mut(spread)?;
        (state.in_flight, state.failed) = (in_flight, failed);
        self.parts.get_mut(index)?.state = PartState::Spread;
        Some(NIL)
    }

    /// `None` if the connection has no room.
    fn send_helper(
        &mut self,
        env: &mut dyn Env,
        map: &ClusterMap,
        spread: u32,
        run: u32,
        (slice, peer): (SliceId, u32),
    ) -> Option<()> {
        let conn = self.reach(env, map, peer)?;
        let part = self.parts.get(self.spreads.get(spread)?.part)?;
        let (block, blocks) = (run.trailing_zeros() as u8, run.count_ones() as u8);
        let piece = Piece {
            index: part.object.index,
            block,
            blocks,
            skip: 0,
            bytes: run.count_ones() * BLOCK_BYTES as u32,
        };
        let helper = Part {
            spread,
            peer,
            copy: Some(slice),
            epoch: map.pg(part.pg).epoch,
            parent_read: part.parent_read.as_ref().map(|parent_read| parent_read.within(run)),
            ..Part::new(part.op, part.kind, part.object, part.pg, piece, 0)
        };
        let index = self.parts.insert(helper)?;
        self.transmit(env, conn, index);
        if self.parts.get(index)?.state == PartState::Waiting {
            self.peers.get_mut(peer)?.waiting.pop();
            self.parts.remove(index);
            return None;
        }
        Some(())
    }

    /// A helper was answered, or has lost its connection.
    #[inline(never)]
    pub(crate) fn end_helper(
        &mut self,
        env: &mut dyn Env,
        map: &ClusterMap,
        index: u32,
        answer: Option<&Frame>,
    ) {
        let answer = answer.filter(|frame| matches!(frame.header.status, Status::Ok | Status::Inherited));
        let verdict = answer.map(|frame| self.judge(map, index, frame));
        let Some(helper) = self.parts.remove(index) else { return };
        let Some(spread) = self.spreads.get_mut(helper.spread) else { return };
        let version = answer.map(|frame| frame.header.version);
        #[cfg(feature = "planted")]
        if self.options.bug == Some(crate::planted::Bug::ShardVersionsIgnored) {
            spread.version = None;
        }
        spread.failed |=
            std::mem::replace(&mut spread.version, version).is_some_and(|other| Some(other) != version);
        spread.failed |= match (verdict, helper.parent_read, &mut spread.next) {
            (Some(Verdict::Done), ..) => false,
            (Some(Verdict::Next), Some(parent_read), Some(next)) => !next.join(&parent_read),
            (Some(Verdict::Next), parent_read @ Some(_), next) => {
                *next = parent_read;
                false
            }
            _ => true,
        };
        spread.in_flight -= 1;
        if spread.in_flight > 0 {
            return;
        }
        let Some(Spread { part: index, next, failed, .. }) = self.spreads.remove(helper.spread) else {
            return;
        };
        if failed {
            self.pause_copy(env.now().plus_ms(PAUSE_MS), index);
        } else if next.is_some()
            && let Some(part) = self.parts.get_mut(index)
        {
            (part.parent_read, part.any_copy) = (next, true);
        } else {
            return self.finish(index, Ok(()));
        }
        self.send_after(env, index, 0);
    }
}
