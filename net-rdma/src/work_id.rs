//! The identifiers of work requests, which come back with their completions.

/// What a work request's number says beside the request: whose it is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Owner {
    /// Slot of the connection.
    pub slot: u16,
    /// Which of the connections that have had this slot.
    pub generation: u16,
}

/// What has completed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Request {
    /// The receive in this slot.
    Receive(u16),
    /// The work request whose number ends in this.
    Work(u32),
}

const RECEIVE_BIT: u64 = 1 << 31;

/// A receive's owner means nothing: its completion names the queue pair.
pub(crate) fn id(owner: Owner, request: Request) -> u64 {
    let low = match request {
        Request::Receive(slot) => RECEIVE_BIT | u64::from(slot),
        Request::Work(seq) => u64::from(seq) & (RECEIVE_BIT - 1),
    };
    u64::from(owner.slot) << 48 | u64::from(owner.generation) << 32 | low
}

/// The inverse of what work requests are numbered by.
pub fn meaning(id: u64) -> (Owner, Request) {
    let owner = Owner { slot: (id >> 48) as u16, generation: (id >> 32) as u16 };
    let low = id as u32;
    let request = if id & RECEIVE_BIT != 0 { Request::Receive(low as u16) } else { Request::Work(low) };
    (owner, request)
}
