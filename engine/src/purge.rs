//! Purging tombstones: where nothing is, there is no version to compare. So a tombstone stays until nobody can come back,
//! in sync, without it: until every wanted copy has had it for `TOMBSTONES_S`. A disk that goes back by more than that is
//! known for an older copy of itself (`control::claims`).
//!
//! An object made again begins to count at one. So tombstones are purged only under a later epoch than their own: what comes
//! behind them has the higher version, and wins over one that a disk brings back.
//!
//! *Limit:* a slice that has written no checkpoint since the delete is not known for an older copy.

use crate::config::PURGE_PARALLEL;
use crate::core::{DataCore, Life};
use crate::msg::CoreMsg;
use crate::op::{Op, OpKind};
use crate::pg::{Link, Phase};
use crate::planted::Bug;
use crate::slab::Key;
use reactor::Env;
use std::ops::Bound;
use wire::{FrameKind, Header, ObjectId};

/// Tombstones looked at in one turn of a PG: those of objects in use are passed over.
const LOOK_AT: usize = 16;
/// Turns after one event.
const LOOKS_PER_TURN: usize = 64;

impl DataCore {
    /// Whether every member that placement wants acts, is in sync and lacks nothing.
    pub(crate) fn is_whole(&self, key: Key) -> bool {
        let Some(pg) = self.pgs.get(key) else { return false };
        let (Some(primary), Some(update)) = (pg.primary.as_deref(), &pg.update) else { return false };
        primary.phase == Phase::Active
            && update.record.is_whole(update.pool.copies)
            && primary.members.iter().all(|member| member.link == Link::Up && member.is_complete())
    }

    /// Whether every copy of a PG has had its tombstones for long enough.
    fn may_purge(&self, key: Key) -> bool {
        let ticks = self.primary(key).map_or(0, |primary| primary.whole_ticks);
        self.is_whole(key) && (ticks > self.config.tombstones_s || self.bug(Bug::PurgeAtOnce))
    }

    /// Counts for how long a PG has been whole under its epoch, once per tick. What is left when all older tombstones are
    /// purged waits for another epoch.
    pub(crate) fn count_whole(&mut self, key: Key) {
        let (whole, idle, after) = (self.is_whole(key), self.purges == 0, self.config.tombstones_s);
        let Some(pg) = self.pgs.get_mut(key) else { return };
        let Some(primary) = pg.primary.as_deref_mut() else { return };
        primary.whole_ticks = if whole { primary.whole_ticks.saturating_add(1) } else { 0 };
        let looked_through = primary.whole_ticks > after.saturating_add(1) && !primary.in_purging && idle;
        let (pg, at, epoch, slice) = (pg.id, primary.at, primary.epoch, primary.slice);
        if looked_through && self.group(at, pg).is_some_and(|group| !group.tombstones.is_empty()) {
            self.tell(CoreMsg::Renew { pg, epoch, slice, above: epoch });
        }
    }

    /// Puts a PG in the round of purging if it has something to purge and may.
    pub(crate) fn want_purge(&mut self, key: Key) {
        let Some(pg) = self.pgs.get(key) else { return };
        let waiting = pg.primary.as_deref().is_some_and(|primary| {
            let group = self.group(primary.at, pg.id);
            !primary.in_purging && group.is_some_and(|group| !group.tombstones.is_empty())
        });
        if waiting && self.may_purge(key) {
            if let Some(primary) = self.primary_mut(key) {
                primary.in_purging = true;
            }
            self.purging.push_back(key);
        }
    }

    pub(crate) fn pump_purges(&mut self, env: &mut dyn Env) {
        for _ in 0..LOOKS_PER_TURN {
            if self.purges >= PURGE_PARALLEL || self.life != Life::Running {
                return;
            }
            let Some(key) = self.purging.pop_front() else { return };
            if let Some(primary) = self.primary_mut(key) {
                primary.in_purging = false;
            }
            if self.lease_holds(env) && self.may_purge(key) && self.purge_one(env, key) {
                self.want_purge(key);
            }
        }
        self.wake_in(env, 0);
    }

    /// Starts one purge, if there is one among the next tombstones; false when all have been looked at.
    fn purge_one(&mut self, env: &mut dyn Env, key: Key) -> bool {
        let Some((id, primary)) = self.pgs.get(key).and_then(|pg| Some((pg.id, pg.primary.as_deref()?)))
        else {
            return false;
        };
        let (Some(store), Some(group)) = (self.store_ref(primary.at), self.group(primary.at, id)) else {
            return false;
        };
        let from = primary.purge_next.map_or(Bound::Unbounded, Bound::Excluded);
        let next = group.tombstones.range((from, Bound::Unbounded)).take(LOOK_AT);
        let looked_at: Vec<ObjectId> = next.copied().collect();
        let is_due = |object: &&ObjectId| {
            let version = store.lookup(**object).version().unwrap_or_default();
            let earlier = version.epoch < primary.epoch || self.bug(Bug::PurgeAtOnce);
            earlier && !self.obj_index.contains_key(*object)
        };
        let found = looked_at.iter().find(is_due).copied();
        let last = looked_at.last().copied().filter(|_| looked_at.len() == LOOK_AT);
        let next = found.or(last);
        if let Some(primary) = self.primary_mut(key) {
            primary.purge_next = next;
        }
        let Some(object) = found else { return next.is_some() };
        let Some(obj) = self.obj_entry(key, object) else { return false };
        let mut header = Header::new(FrameKind::SubPurge, 0);
        header.pg = id;
        header.object = object;
        let op = self.ops.insert(Op::own(OpKind::Purge, key, obj, header, env.now()));
        self.purges += 1;
        if self.may_start(op, obj, true) {
            self.launch(env, op, obj);
        } else {
            self.fail(env, op, wire::Status::Busy);
        }
        let started = self.objs.get(obj).is_some_and(|obj| !obj.is_idle());
        self.drop_idle(obj);
        started
    }
}
