//! Frames whose payload is encoded entries: one checksum covers the whole payload, and there is none without one.

use crate::shared::Shared;
pub(crate) use reactor::frames::{attach, bytes_of};
use reactor::{ConnId, Env, frames};
use wire::{Header, Status};

impl Shared {
    /// Sends a reply with `bytes`, or says `Busy` when there is no memory for them.
    pub(crate) fn answer_entries(&mut self, env: &mut dyn Env, conn: ConnId, reply: Header, bytes: &[u8]) {
        let without = frames::bare(Header { status: Status::Busy, ..reply });
        self.send(env, conn, attach(reply, bytes).unwrap_or(without));
    }
}
