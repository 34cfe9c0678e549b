//! A core's connections, by slot and by identifier.
//!
//! # Invariants
//!
//! - Slots are reused, but a `ConnId` never is. A late call for a closed connection therefore finds nothing.
//! - A connection never moves, since the kernel holds pointers into it.

use crate::conn::Conn;
use reactor::invariant::OrBug;
use reactor::{CORE_CONNECTIONS_MAX, ConnId, Shortage};
use std::ops::Range;

/// The low bits of a `ConnId` hold the slot. The others count connections.
const SLOT_BITS: u32 = 20;
const SLOT_MASK: u32 = (1 << SLOT_BITS) - 1;
/// The slot in the identifier of a connection that could not be created.
const NO_SLOT: u32 = SLOT_MASK;
const _: () = assert!(CORE_CONNECTIONS_MAX <= NO_SLOT as usize);

pub(crate) fn slot_of(id: ConnId) -> u32 {
    id.0 as u32 & SLOT_MASK
}

#[derive(Default)]
pub(crate) struct ConnTable {
    slots: Vec<Option<Box<Conn>>>,
    free: Vec<u32>,
    ids_issued: u64,
}

impl ConnTable {
    /// All slots, including free ones.
    pub(crate) fn slots(&self) -> Range<u32> {
        0..self.slots.len() as u32
    }

    pub(crate) fn at(&self, slot: u32) -> Option<&Conn> {
        self.slots.get(slot as usize)?.as_deref()
    }

    pub(crate) fn at_mut(&mut self, slot: u32) -> Option<&mut Conn> {
        self.slots.get_mut(slot as usize)?.as_deref_mut()
    }

    pub(crate) fn get(&self, id: ConnId) -> Option<&Conn> {
        self.at(slot_of(id)).filter(|conn| conn.id() == id)
    }

    pub(crate) fn get_mut(&mut self, id: ConnId) -> Option<&mut Conn> {
        self.at_mut(slot_of(id)).filter(|conn| conn.id() == id)
    }

    /// Adds the connection that `create` makes from its identifier and slot.
    pub(crate) fn insert(&mut self, create: impl FnOnce(ConnId, u32) -> Conn) -> Result<&mut Conn, Shortage> {
        let slot = match self.free.pop() {
            Some(slot) => slot,
            None if self.slots.len() < CORE_CONNECTIONS_MAX => {
                self.slots.push(None);
                self.slots.len() as u32 - 1
            }
            None => return Err(Shortage::Connections { limit: CORE_CONNECTIONS_MAX }),
        };

        let id = self.issue_id(slot);
        Ok(self.slots[slot as usize].insert(Box::new(create(id, slot))))
    }

    /// Drops a connection, which must have nothing in the ring.
    pub(crate) fn remove(&mut self, slot: u32) {
        let removed = self.slots.get_mut(slot as usize).and_then(Option::take);
        if removed.or_bug().is_some() {
            self.free.push(slot);
        }
    }

    /// An identifier that no connection will ever have.
    pub(crate) fn issue_unused_id(&mut self) -> ConnId {
        self.issue_id(NO_SLOT)
    }

    fn issue_id(&mut self, slot: u32) -> ConnId {
        self.ids_issued += 1;
        ConnId(self.ids_issued << SLOT_BITS | u64::from(slot))
    }
}
