//! The connections that have a queue pair, or are getting one.
//!
//! # Invariants
//!
//! - A connection has at most one entry. Slots are reused, so a late completion is told apart by its generation.
//! - `awaiting_completions` counts the entries with that flag.
//! - `dirty` may name slots that have been freed since.

use super::conn::{NegotiationPhase, RdmaConn};
use crate::work_id::WorkOwner;
use reactor::invariant::{OrBug, holds};
use reactor::{ConnId, Mono};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Range;

#[derive(Default)]
pub(super) struct ConnTable {
    entries: Vec<Option<Box<RdmaConn>>>,
    free: Vec<u16>,
    generation: u16,
    by_id: BTreeMap<ConnId, u16>,
    /// The slots of entries that have not switched.
    negotiating: BTreeSet<u16>,
    /// The slots of entries with something to post.
    dirty: Vec<u16>,
    awaiting_completions: usize,
}

impl ConnTable {
    /// Adds an entry. Its path has a place on a device, which bounds their number.
    pub(super) fn insert(
        &mut self,
        conn: ConnId,
        to: Option<SocketAddr>,
        phase: NegotiationPhase,
        now: Mono,
    ) -> &mut RdmaConn {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.entries.push(None);
            self.entries.len() as u16 - 1
        });
        self.generation = self.generation.wrapping_add(1);
        let owner = WorkOwner { slot, generation: self.generation };

        let replaced = self.by_id.insert(conn, slot);
        holds(replaced.is_none());
        self.negotiating.insert(slot);
        self.entries[usize::from(slot)].insert(Box::new(RdmaConn::new(conn, owner, to, phase, now)))
    }

    pub(super) fn remove(&mut self, slot: u16) -> Option<Box<RdmaConn>> {
        let entry = self.entries.get_mut(usize::from(slot))?.take()?;
        self.negotiating.remove(&slot);
        self.by_id.remove(&entry.conn).or_bug();
        self.free.push(slot);
        self.awaiting_completions -= usize::from(entry.awaits_completions);
        Some(entry)
    }

    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// All slots, including free ones.
    pub(super) fn slots(&self) -> Range<u16> {
        0..self.entries.len() as u16
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &RdmaConn> {
        self.entries.iter().filter_map(Option::as_deref)
    }

    pub(super) fn slot_of(&self, conn: ConnId) -> Option<u16> {
        self.by_id.get(&conn).copied()
    }

    pub(super) fn contains(&self, conn: ConnId) -> bool {
        self.by_id.contains_key(&conn)
    }

    pub(super) fn get(&self, slot: u16) -> Option<&RdmaConn> {
        self.entries.get(usize::from(slot))?.as_deref()
    }

    pub(super) fn get_mut(&mut self, slot: u16) -> Option<&mut RdmaConn> {
        self.entries.get_mut(usize::from(slot))?.as_deref_mut()
    }

    pub(super) fn find(&self, conn: ConnId) -> Option<&RdmaConn> {
        self.get(self.slot_of(conn)?).or_bug()
    }

    pub(super) fn find_mut(&mut self, conn: ConnId) -> Option<&mut RdmaConn> {
        self.get_mut(self.slot_of(conn)?).or_bug()
    }

    /// Entries that have not switched, except those whose queue pair a worker has.
    pub(super) fn awaiting_peer(&self) -> impl Iterator<Item = &RdmaConn> {
        self.negotiating
            .iter()
            .filter_map(|slot| self.get(*slot).or_bug())
            .filter(|entry| entry.path.is_some())
    }

    pub(super) fn mark_switched(&mut self, slot: u16) -> Option<&RdmaConn> {
        self.negotiating.remove(&slot);
        let entry = self.get_mut(slot)?;
        entry.phase = NegotiationPhase::Switched;
        entry.deadline = None;
        Some(entry)
    }

    /// Lists an entry for the next flush, unless it has been removed.
    pub(super) fn mark_dirty(&mut self, slot: u16) {
        if let Some(entry) = self.get_mut(slot)
            && !entry.is_dirty
        {
            entry.is_dirty = true;
            self.dirty.push(slot);
        }
    }

    pub(super) fn has_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    pub(super) fn pop_dirty(&mut self) -> Option<u16> {
        loop {
            let slot = self.dirty.pop()?;
            if let Some(entry) = self.get_mut(slot) {
                entry.is_dirty = false;
                return Some(slot);
            }
        }
    }

    pub(super) fn set_awaits_completions(&mut self, slot: u16, awaits: bool) {
        let Some(entry) = self.get_mut(slot).or_bug() else { return };
        let has_awaited = std::mem::replace(&mut entry.awaits_completions, awaits);
        self.awaiting_completions += usize::from(awaits);
        self.awaiting_completions -= usize::from(has_awaited);
    }

    pub(super) fn any_awaits_completions(&self) -> bool {
        self.awaiting_completions > 0
    }
}
