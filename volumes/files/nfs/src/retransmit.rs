//! Telling an NFSv3 client's retransmissions from its new requests, so that each change is made once.
//!
//! The programs of one host may use the same XIDs for the same arguments. So a change's idempotency key has two parts: a digest of the
//! request, and the tag of its connection. The leader executes each key once.
//!
//! A client that has lost its connection begins the next one with its retransmissions. There the gateway asks the leader for changes
//! with the same digest, and takes over the key of one whose connection has ended.

use crate::caller::{Caller, FsAccess};
use crate::{Host, Status, digest, octets};
use files_protocol::{Body, Handle, IdempotencyKey, Inode, Op, RecalledChange};
use reactor::Mono;
use std::cell::Cell;

/// Retransmissions are expected until changes have been answered in this many seconds. Time without answers does not count,
/// because they may be queued behind others.
const EARLY_SECONDS: u32 = 5;
/// A connection that its client has given up ends within this time, by TCP's keepalive or user timeout.
const HALF_OPEN_MS: u64 = 11_000;
const POLL_MS: u64 = 50;

/// Identifies a connection, and is the suffix of its idempotency keys: the client's port, and random bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ConnectionTag {
    port: u16,
    random: [u8; 4],
}

const _: () =
    assert!(IdempotencyKey::PREFIX_BYTES + size_of::<ConnectionTag>() == size_of::<IdempotencyKey>());

impl ConnectionTag {
    pub(crate) fn new(port: u16, random: [u8; 4]) -> Self {
        Self { port, random }
    }

    fn of_key(key: IdempotencyKey) -> Self {
        let [.., port_high, port_low, a, b, c, d] = key.0;
        Self { port: u16::from_be_bytes([port_high, port_low]), random: [a, b, c, d] }
    }

    /// Replaces the suffix of a key by this tag.
    fn apply_to(self, mut key: IdempotencyKey) -> IdempotencyKey {
        let (port, random) = key.0[IdempotencyKey::PREFIX_BYTES..].split_at_mut(size_of::<u16>());
        port.copy_from_slice(&self.port.to_be_bytes());
        random.copy_from_slice(&self.random);
        key
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ConnectionPhase {
    /// Neither a mount nor a change has come.
    Unused,
    /// The connection began with a mount, so its client has nothing to retransmit from an earlier connection.
    First,
    /// The connection began without a mount. Changes were answered in `seconds` seconds, the last of which ends at `until`.
    Resumed { seconds: u32, until: Mono },
}

/// Tracks whether a connection may carry retransmissions from an earlier one.
#[derive(Debug)]
pub(crate) struct ConnectionHistory {
    tag: ConnectionTag,
    accepted: Mono,
    phase: Cell<ConnectionPhase>,
}

impl ConnectionHistory {
    pub(crate) fn new(tag: ConnectionTag, accepted: Mono) -> Self {
        Self { tag, accepted, phase: Cell::new(ConnectionPhase::Unused) }
    }

    pub(crate) fn is_first(&self) -> bool {
        self.phase.get() == ConnectionPhase::First
    }

    pub(crate) fn note_mount(&self) {
        if self.phase.get() == ConnectionPhase::Unused {
            self.phase.set(ConnectionPhase::First);
        }
    }

    /// Notes that a change has arrived. Returns whether an earlier connection may have carried it.
    fn note_change(&self) -> bool {
        if self.phase.get() == ConnectionPhase::Unused {
            self.phase.set(ConnectionPhase::Resumed { seconds: 0, until: Mono(0) });
        }
        self.expects_retransmissions()
    }

    pub(crate) fn expects_retransmissions(&self) -> bool {
        matches!(self.phase.get(), ConnectionPhase::Resumed { seconds: ..=EARLY_SECONDS, .. })
    }

    fn note_answer(&self, now: Mono) {
        if let ConnectionPhase::Resumed { seconds, until } = self.phase.get()
            && now >= until
        {
            self.phase.set(ConnectionPhase::Resumed { seconds: seconds + 1, until: now.plus_ms(1000) });
        }
    }
}

impl<H: Host> Caller<'_, H> {
    /// Notes that the caller has asked for FSINFO, as clients do when they mount.
    pub(crate) async fn note_mount(&self, fs: &FsAccess<'_, H>, file: Handle) -> Result<(), Status> {
        if !fs.is_read_only {
            fs.call(Handle::root(file.image), Op::Mount).await?;
        }

        self.peer.history.note_mount();
        Ok(())
    }

    /// Puts the key of the change that this request asks for into the credentials of `fs`.
    pub(crate) async fn assign_idempotency_key(
        &self,
        fs: &mut FsAccess<'_, H>,
        file: Handle,
        procedure: u32,
        arguments: &[u8],
        data: &[u8],
    ) -> Result<(), Status> {
        if fs.is_read_only || file.inode == Inode::SNAPSHOTS {
            return Ok(());
        }

        // Told to try later, the client would send under a new XID what may have been executed. Only a write can bear that.
        fs.may_delay = procedure == crate::procedure::WRITE;

        let numbers = [self.xid, procedure, self.user.uid, wire::crc::block_crc(data)].map(u32::to_be_bytes);
        let untagged = IdempotencyKey(digest(&[&octets(self.peer.host), numbers.as_flattened(), arguments]));
        let tagged = self.peer.history.tag.apply_to(untagged);

        let may_be_retransmission = self.peer.history.note_change();
        let key = if may_be_retransmission {
            let reply = fs.call(file, Op::Recall(tagged)).await?;
            let Body::Recalled(earlier) = reply.body else { return Err(Status::SERVERFAULT) };
            self.find_original_key(tagged, &earlier).await
        } else {
            tagged
        };

        fs.credentials.idempotency_key = Some(key);
        Ok(())
    }

    /// The key of the earlier change that a request retransmits, or else the request's own.
    async fn find_original_key(&self, own: IdempotencyKey, earlier: &[RecalledChange]) -> IdempotencyKey {
        self.peer.history.note_answer(self.server.now());
        if earlier.iter().any(|change| change.idempotency_key == own) {
            return own;
        }

        for change in earlier {
            // Kernels reconnect from the same port, however long the network was down.
            let tag = ConnectionTag::of_key(change.idempotency_key);
            let is_plausible = change.is_recent || tag.port == self.peer.remote.port();
            if is_plausible && self.wait_for_close(tag).await {
                return change.idempotency_key;
            }
        }
        own
    }

    /// Returns true once a connection has ended, or if it was at another gateway. One that stays open beside the caller's belongs to
    /// another client.
    async fn wait_for_close(&self, connection: ConnectionTag) -> bool {
        let deadline = self.peer.history.accepted.plus_ms(HALF_OPEN_MS);
        while self.server.is_open(connection) {
            if self.server.now() >= deadline {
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
        let history = ConnectionHistory::new(ConnectionTag::new(700, [0; 4]), Mono(0));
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
