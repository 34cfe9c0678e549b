//! The identifiers of work requests, which come back with their completions.

/// The connection that a work request belongs to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct WorkOwner {
    /// Slot of the connection.
    pub slot: u16,
    /// Which of the connections that have had this slot.
    pub generation: u16,
}

/// What has completed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WorkKind {
    /// The receive in this slot.
    Receive(u16),
    /// The work request whose number ends in this.
    Work(u32),
}

// From the highest bit on: slot 16 bits, generation 16, `RECEIVE_BIT`, and a number of 31.
const SLOT_SHIFT: u32 = 48;
const GENERATION_SHIFT: u32 = 32;
const RECEIVE_BIT: u64 = 1 << 31;

/// A receive's owner means nothing: its completion names the queue pair.
pub(crate) fn encode_work_id(owner: WorkOwner, request: WorkKind) -> u64 {
    let low = match request {
        WorkKind::Receive(slot) => RECEIVE_BIT | u64::from(slot),
        WorkKind::Work(seq) => u64::from(seq) & (RECEIVE_BIT - 1),
    };
    u64::from(owner.slot) << SLOT_SHIFT | u64::from(owner.generation) << GENERATION_SHIFT | low
}

/// The inverse of `encode_work_id`.
pub fn decode_work_id(id: u64) -> (WorkOwner, WorkKind) {
    let owner = WorkOwner { slot: (id >> SLOT_SHIFT) as u16, generation: (id >> GENERATION_SHIFT) as u16 };
    let low = id as u32;
    let request = if id & RECEIVE_BIT != 0 { WorkKind::Receive(low as u16) } else { WorkKind::Work(low) };
    (owner, request)
}
