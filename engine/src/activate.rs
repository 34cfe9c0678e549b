//! How a primary gets from a record to serving: settled, activated, compared, active.
//!
//! A member whose process is replaced so quickly that its record stays is compared as well: what it had confirmed is on its
//! disk only if the disk told the truth. One that lacks more than what is in flight leaves the in-sync set until it is
//! recovered. For the same reason a primary that restarts is followed by a member that lived on, and leads again when all is
//! clean.

use crate::core::DataCore;
use crate::op::{HOLD, Op, OpKind, Stage};
use crate::own_list::OwnList;
use crate::peer::{PeerState, request};
use crate::pg::{Link, Listing, Phase};
use crate::planted::Bug;
use crate::slab::Key;
use reactor::{Env, Frame};
use wire::{Epoch, FrameKind, Header, SessionId, Status};

/// Pause before a member that would not activate is asked again, in milliseconds.
const ACTIVATE_RETRY_MS: u64 = 20;

impl DataCore {
    /// Moves a primary forward as far as it can go now.
    pub(crate) fn advance(&mut self, env: &mut dyn Env, key: Key) {
        loop {
            let Some(pg) = self.pgs.get_mut(key) else { return };
            let Some(primary) = pg.primary.as_deref_mut() else { return };
            match primary.phase {
                Phase::Settling => {
                    let settled = pg.locals.iter().all(|l| l.slice != primary.slice || l.inflight == 0);
                    let (at, id) = (primary.at, pg.id);
                    // What the own slice holds of the PG has to be known, for comparing.
                    if !settled || self.group(at, id).is_none() {
                        return;
                    }
                    let stamped = self.group(at, id).map_or(Epoch(0), |group| group.stamped);
                    if let Some(primary) = self.primary_mut(key) {
                        primary.phase = Phase::Activating;
                        primary.stamped = primary.stamped.max(stamped);
                    }
                    self.prune_origins(key, at);
                }
                Phase::Activating => {
                    if primary.members.iter().any(|member| member.link != Link::Up) {
                        return self.activate_members(env, key);
                    }
                    primary.phase = Phase::Comparing;
                    primary.hints = None;
                }
                Phase::Scanning { .. } | Phase::Sorting => return,
                Phase::Comparing => {
                    if primary.members.iter().any(|member| member.listing != Listing::Done) {
                        return self.compare_members(env, key);
                    }
                    if !self.has_to_wait(env, key) {
                        self.become_active(env, key);
                    }
                    return;
                }
                Phase::Active => return,
            }
        }
    }

    pub(crate) fn activate_members(&mut self, env: &mut dyn Env, key: Key) {
        let count = self.primary(key).map_or(0, |p| p.members.len());
        for index in 0..count {
            self.send_activate(env, key, index);
        }
    }

    /// Asks a member to promise the epoch, unless that is under way or done.
    pub(crate) fn send_activate(&mut self, env: &mut dyn Env, key: Key, index: usize) {
        let wants_origins = self.wants_origins(key);
        let Some(pg) = self.pgs.get_mut(key) else { return };
        let id = pg.id;
        let Some(primary) = pg.primary.as_deref_mut() else { return };
        if primary.phase == Phase::Settling {
            return;
        }
        let Some(member) = primary.members.get_mut(index) else { return };
        let up = matches!(self.peers.get(member.peer).map(|peer| peer.state), Some(PeerState::Up(_)));
        if member.link != Link::Down || !up {
            return;
        }
        member.link = Link::Activating;
        let mut header = Header::new(FrameKind::Activate, key.tagged(request::ACTIVATE));
        header.pg = id;
        header.object.pool = id.pool;
        header.epoch = primary.epoch;
        header.slice = member.slice;
        header.primary = primary.slice;
        header.blocks = u16::from(wants_origins || member.recalled);
        let peer = member.peer;
        self.send_peer_header(env, peer, header);
    }

    pub(crate) fn activate_reply(&mut self, env: &mut dyn Env, key: Key, frame: &Frame) {
        let header = &frame.header;
        let believed = self.bug(Bug::BelieveRestarted);
        let Some(primary) = self.primary_mut(key) else { return };
        let (epoch, slice) = (primary.epoch, header.slice);
        let Some(index) = primary.member_index(slice) else { return };
        let Some(member) = primary.members.get_mut(index) else { return };
        if header.status == Status::StaleEpoch {
            if header.epoch > epoch {
                self.supersede(key, header.epoch);
            }
            return;
        }
        if header.epoch != epoch || member.link != Link::Activating {
            return;
        }
        if header.status != Status::Ok {
            // It cannot follow now (its store is not open, or it stops): a new record is due, or it
            // will be asked again.
            tracing::debug!(pg = %header.pg, %slice, status = %header.status, "member does not activate");
            member.link = Link::Down;
            return self.wake_in(env, ACTIVATE_RETRY_MS);
        }
        member.link = Link::Up;
        let process = SessionId(header.origin);
        let restarted = member.process.replace(process).is_some_and(|before| before != process) && !believed;
        let compared = member.listing == Listing::Done;
        if compared && restarted {
            self.compare_restarted(key, index);
        }
        self.hear_origins(key, index, frame);
        if compared && !restarted {
            self.resend(env, key, index);
        }
        self.ask_again(env, key, index);
        self.advance(env, key);
        self.teach_members(env, key);
    }

    /// A member's process is another one and its record the same: it came back before anybody missed it. What it has
    /// confirmed is on its disk, if the disk tells the truth; comparing costs little and does not rely on that.
    fn compare_restarted(&mut self, key: Key, index: usize) {
        self.abandon_repairs(key);
        self.abandon_scrubs(key);
        let Some(primary) = self.primary_mut(key) else { return };
        let epoch = primary.epoch;
        if primary.phase == Phase::Active {
            primary.phase = Phase::Comparing;
        }
        primary.whole_ticks = 0;
        // Before the primary serves, the newest state of an object may have been this member's.
        let all = !primary.served;
        if all {
            primary.contests.clear();
        }
        let is_compared = |at: usize| all || at == index;
        let kept: Vec<u32> =
            (0..primary.members.len()).map(|at| if is_compared(at) { 0 } else { 1 << at }).collect();
        for (_, member) in primary.members.iter_mut().enumerate().filter(|(at, _)| is_compared(*at)) {
            member.listing = Listing::Needed;
        }
        self.carry_over(key, epoch, epoch, &kept);
        self.report_later(key);
    }

    /// Asks again the members that are connected and did not activate.
    pub(crate) fn retry_activates(&mut self, env: &mut dyn Env) {
        let due: Vec<(Key, usize)> = self
            .pgs
            .iter()
            .filter_map(|(key, pg)| Some((key, pg.primary.as_ref()?)))
            .flat_map(|(key, primary)| {
                let down = primary.members.iter().enumerate().filter(|(_, member)| member.link == Link::Down);
                down.map(move |(index, _)| (key, index))
            })
            .collect();
        for (key, index) in due {
            self.send_activate(env, key, index);
        }
    }

    /// Sends a member again everything that it has not confirmed, in the order of the first time. What it
    /// has already it confirms again.
    fn resend(&mut self, env: &mut dyn Env, key: Key, index: usize) {
        let bit = 1u32 << index;
        let mut due: Vec<(u64, Key)> = self
            .ops
            .iter()
            .filter(|(_, op)| op.pg == key && op.stage == Stage::Started && op.kind != OpKind::Read)
            .filter(|(_, op)| op.pending & bit != 0)
            .map(|(at, op)| (op.seq, at))
            .collect();
        due.sort_unstable_by_key(|(seq, _)| *seq);
        let mut lacked = Vec::new();
        for (_, at) in due {
            if self.bug(Bug::ForgetResend) {
                self.bits_done(env, at, bit);
                continue;
            }
            let lacks = match (self.ops.get(at), self.primary(key)) {
                (Some(op), Some(primary)) => primary.lacking(op.object()) & bit != 0,
                _ => continue,
            };
            // What it lacks as a whole, recovery brings.
            if lacks && !self.ops.get(at).is_some_and(Op::replaces) {
                lacked.extend(self.ops.get(at).map(|op| op.obj));
            } else {
                self.metrics.resent.add(1);
                self.send_change(env, at, index);
            }
        }
        for obj in lacked {
            self.repair_for_inflight(env, obj);
        }
        self.resend_repairs(env, key, index);
        self.resend_fetches(env, key, index);
        self.resend_checks(env, key, index);
    }

    /// A change that left out whoever lacked its object may have lost other copies since: then it waits for recovery to
    /// bring it there, as it would have if it had begun now.
    fn want_copies(&mut self, key: Key) {
        let Some(op) = self.ops.get(key) else { return };
        if op.kind.is_own() {
            // Recovery brings nothing before it ends, and nobody relies on its copies.
            return;
        }
        let lacking = self.primary(op.pg).map_or(0, |primary| primary.lacking(op.object()));
        if !self.is_enough_without(op.pg, op.object(), lacking)
            && let Some(op) = self.ops.get_mut(key)
        {
            op.pending |= lacking;
        }
    }

    fn become_active(&mut self, env: &mut dyn Env, key: Key) {
        self.settle_origins(key);
        let Some(primary) = self.primary_mut(key) else { return };
        primary.phase = Phase::Active;
        primary.served = true;
        (primary.own, primary.hints) = (OwnList::default(), None);
        let held: Vec<Key> = self
            .ops
            .iter()
            .filter(|(_, op)| op.pg == key && op.pending & HOLD != 0)
            .map(|(at, _)| at)
            .collect();
        for at in held {
            self.want_copies(at);
            self.bits_done(env, at, HOLD);
        }
        // Objects in flight that an in-sync member lacks hold up their clients: first.
        let objs: Vec<Key> = self.objs.iter().filter(|(_, obj)| obj.pg == key).map(|(at, _)| at).collect();
        for at in objs {
            self.repair_for_inflight(env, at);
            self.progress(env, at);
        }
        self.teach_members(env, key);
        self.recheck_queue(env, key);
        self.want_contests(key);
        self.want_recovery(key);
        self.want_purge(key);
        self.check_in_sync(key);
        self.report_later(key);
    }
}
