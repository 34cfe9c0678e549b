//! Telling an NFSv3 client's retransmissions from its new requests, so that each change is made once.
//!
//! The programs of one host may use the same call numbers for the same arguments. So a change's name has two parts: a digest of the
//! request, and the tag of its connection. The leader makes each name once.
//!
//! A client that has lost its connection begins the next one with its retransmissions. There the gateway asks the leader for changes
//! with the same digest, and takes over the name of one whose connection has ended.

use crate::caller::{Caller, Guest};
use crate::{Host, Status, digest, octets};
use files_protocol::{Body, Handle, IdempotencyKey, Inode, Op, Recalled};
use reactor::Mono;
use std::cell::Cell;

/// Retransmissions are expected until changes have been answered in this many seconds. Time without answers does not count,
/// because they may be queued behind others.
const EARLY_SECONDS: u32 = 5;
/// A connection that its client has given up ends within this time, by TCP's keepalive or user timeout.
const HALF_OPEN_MS: u64 = 11_000;
const POLL_MS: u64 = 50;

/// The end of the names of a connection's changes: the client's port, and random bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Tag([u8; size_of::<IdempotencyKey>() - IdempotencyKey::PREFIX_BYTES]);

impl Tag {
    pub(crate) fn new(port: u16, [a, b, c, d]: [u8; 4]) -> Self {
        let [high, low] = port.to_be_bytes();
        Self([high, low, a, b, c, d])
    }

    fn of(IdempotencyKey([.., high, low, a, b, c, d]): IdempotencyKey) -> Self {
        Self([high, low, a, b, c, d])
    }

    fn port(self) -> u16 {
        let Self([high, low, ..]) = self;
        u16::from_be_bytes([high, low])
    }

    fn put_on(self, mut once: IdempotencyKey) -> IdempotencyKey {
        once.0.split_at_mut(IdempotencyKey::PREFIX_BYTES).1.copy_from_slice(&self.0);
        once
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// Neither a mount nor a change has come.
    Unused,
    /// It began with a mount, so its client has nothing to retransmit from an earlier connection.
    First,
    /// It began without one. Changes were answered in this many seconds, of which the last ends then.
    Resumed { seconds: u32, until: Mono },
}

/// What says whether a connection may carry retransmissions from an earlier one.
#[derive(Debug)]
pub(crate) struct History {
    tag: Tag,
    accepted: Mono,
    phase: Cell<Phase>,
}

impl History {
    pub(crate) fn new(tag: Tag, accepted: Mono) -> Self {
        Self { tag, accepted, phase: Cell::new(Phase::Unused) }
    }

    pub(crate) fn is_first(&self) -> bool {
        self.phase.get() == Phase::First
    }

    pub(crate) fn note_mount(&self) {
        if self.phase.get() == Phase::Unused {
            self.phase.set(Phase::First);
        }
    }

    /// A change has come. Returns whether an earlier connection may have carried it.
    fn note_change(&self) -> bool {
        if self.phase.get() == Phase::Unused {
            self.phase.set(Phase::Resumed { seconds: 0, until: Mono(0) });
        }
        matches!(self.phase.get(), Phase::Resumed { seconds: ..=EARLY_SECONDS, .. })
    }

    fn note_answer(&self, now: Mono) {
        if let Phase::Resumed { seconds, until } = self.phase.get()
            && now >= until
        {
            self.phase.set(Phase::Resumed { seconds: seconds + 1, until: now.plus_ms(1000) });
        }
    }
}

impl<H: Host> Caller<'_, H> {
    /// The caller has asked for FSINFO, as clients do when they mount.
    pub(crate) async fn note_mount(&self, guest: &Guest<'_, H>, at: Handle) -> Result<(), Status> {
        if !guest.is_read_only {
            match guest.call(Handle::root(at.image), Op::Mount).await {
                Ok(_) | Err(Status::NOTSUPP) => {}
                Err(status) => return Err(status),
            }
        }
        self.peer.history.note_mount();
        Ok(())
    }

    /// Gives the guest the name of the change that this request asks for.
    pub(crate) async fn name_change(
        &self,
        guest: &mut Guest<'_, H>,
        at: Handle,
        procedure: u32,
        arguments: &[u8],
        data: &[u8],
    ) -> Result<(), Status> {
        if guest.is_read_only || at.inode == Inode::SNAPSHOTS {
            return Ok(());
        }
        // Told to try later, the client would send under a new number what may have been made. Only a write can bear that.
        guest.may_give_up = procedure == crate::procedure::WRITE;

        // Release 0.7.0 names a change by this alone. So do we for as long as the client may move to such a service.
        let numbers = [self.xid, procedure, self.user.uid, wire::crc::block_crc(data)].map(u32::to_be_bytes);
        let untagged = IdempotencyKey(digest(&[&octets(self.peer.host), numbers.as_flattened(), arguments]));
        let tagged = self.peer.history.tag.put_on(untagged);

        let once = if self.peer.history.note_change() {
            match guest.call(at, Op::Recall(tagged)).await.map(|reply| reply.body) {
                Ok(Body::Recalled(earlier)) => self.original(tagged, &earlier).await,
                Ok(_) => return Err(Status::SERVERFAULT),
                Err(Status::NOTSUPP) => untagged,
                Err(status) => return Err(status),
            }
        } else if guest.is_migrated(at.image).await? {
            tagged
        } else {
            untagged
        };
        guest.who.once = Some(once);
        Ok(())
    }

    /// The name of the change that a request retransmits, or else its own.
    async fn original(&self, own: IdempotencyKey, earlier: &[Recalled]) -> IdempotencyKey {
        self.peer.history.note_answer(self.server.now());
        if earlier.iter().any(|change| change.once == own) {
            return own;
        }
        for change in earlier {
            // Kernels reconnect from the same port, however long the network was down.
            let tag = Tag::of(change.once);
            let is_plausible = change.is_recent || tag.port() == self.peer.from.port();
            if is_plausible && self.has_ended(tag).await {
                return change.once;
            }
        }
        own
    }

    /// Whether a connection has ended, or was at another gateway. One that goes on beside the caller's is another client's.
    async fn has_ended(&self, connection: Tag) -> bool {
        while self.server.is_open(connection) {
            if self.server.now() >= self.peer.history.accepted.plus_ms(HALF_OPEN_MS) {
                return false;
            }
            self.server.host.sleep(POLL_MS).await;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retransmissions_are_expected_for_some_seconds_of_answers_however_long_the_leader_is_away() {
        let history = History::new(Tag::new(700, [0; 4]), Mono(0));
        for hour in 0..=u64::from(EARLY_SECONDS) {
            assert!(history.note_change());
            history.note_mount();
            for ms in 0..1000 {
                history.note_answer(Mono(0).plus_ms(hour * 3_600_000 + ms));
            }
        }
        assert!(!history.note_change());
    }
}
