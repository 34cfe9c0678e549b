//! Images of the state on their way from one voter to another, in chunks.
//!
//! # Invariants
//!
//! - A transfer has one unacknowledged chunk at a time, so that it cannot crowd out heartbeats.
//! - One image is received at a time, and it never grows beyond its announced length, nor that beyond `IMAGE_BYTES_MAX`.
//! - An image is delivered only whole, and with the right checksum.

use crate::bounds::{CHUNK_BYTES, CHUNK_RETRIES_MAX, CHUNK_RETRY_TICKS, IMAGE_BYTES_MAX};
use crate::codec::Chunk;
use reactor::invariant::{OrBug, holds};
use std::collections::BTreeMap;
use wire::NodeId;

/// A receiver gives up when the sender has.
const RECEIVE_TIMEOUT_TICKS: u64 = CHUNK_RETRY_TICKS * CHUNK_RETRIES_MAX as u64;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransferKind {
    /// The whole state, to be installed as Raft's snapshot.
    Snapshot,
    /// The leases and their keys.
    Ephemeral,
}

#[derive(Debug)]
pub struct EncodedImage {
    pub kind: TransferKind,
    /// The sender's current term.
    pub term: u64,
    /// The last entry that the image covers.
    pub index: u64,
    pub bytes: Vec<u8>,
}

#[derive(Debug)]
struct Outgoing {
    transfer: u64,
    image: EncodedImage,
    crc: u32,
    acked: usize,
    sent_at: u64,
    retries: u32,
}

impl Outgoing {
    fn chunk_end(&self) -> usize {
        self.image.bytes.len().min(self.acked + CHUNK_BYTES)
    }

    fn chunk(&self) -> Chunk {
        Chunk {
            transfer: self.transfer,
            whole: self.image.kind == TransferKind::Snapshot,
            term: self.image.term,
            index: self.image.index,
            total: self.image.bytes.len() as u64,
            crc: self.crc,
            offset: self.acked as u64,
            bytes: self.image.bytes.get(self.acked..self.chunk_end()).or_bug().unwrap_or_default().to_vec(),
        }
    }
}

#[derive(Debug)]
struct Incoming {
    from: NodeId,
    transfer: u64,
    /// It has the bytes that have arrived so far.
    image: EncodedImage,
    total: u64,
    crc: u32,
    received_at: u64,
}

impl Incoming {
    fn new(from: NodeId, first: &Chunk, tick: u64) -> Self {
        let kind = if first.whole { TransferKind::Snapshot } else { TransferKind::Ephemeral };
        let image = EncodedImage { kind, term: first.term, index: first.index, bytes: Vec::new() };
        Self { from, transfer: first.transfer, image, total: first.total, crc: first.crc, received_at: tick }
    }

    fn received_bytes(&self) -> u64 {
        self.image.bytes.len() as u64
    }
}

/// What a sender has to do next.
#[derive(PartialEq, Eq, Debug)]
pub enum TransferEvent {
    Send { to: NodeId, chunk: Chunk },
    SnapshotDelivered { to: NodeId },
    SnapshotFailed { to: NodeId },
}

/// A chunk that is to be acknowledged.
#[derive(Debug)]
pub struct ChunkReceipt {
    pub upto: u64,
    /// The image, if the chunk has completed it.
    pub image: Option<EncodedImage>,
}

/// All transfers of a voter.
#[derive(Debug, Default)]
pub struct Transfers {
    last_number: u64,
    outgoing: BTreeMap<NodeId, Outgoing>,
    incoming: Option<Incoming>,
}

impl Transfers {
    /// Numbers transfers from a random start. If an earlier run has used the same number, two images may be mixed,
    /// which the checksum detects.
    pub fn new(random: u64) -> Self {
        Self { last_number: random & !u64::from(u16::MAX), ..Self::default() }
    }

    pub fn sending_to(&self, node: NodeId) -> Option<TransferKind> {
        self.outgoing.get(&node).map(|outgoing| outgoing.image.kind)
    }

    /// The index of an ephemeral image that is arriving. No later entry may be applied before it is there.
    pub fn arriving_ephemeral_index(&self) -> Option<u64> {
        let image = &self.incoming.as_ref()?.image;
        (image.kind == TransferKind::Ephemeral).then_some(image.index)
    }

    pub fn cancel(&mut self, to: NodeId) {
        self.outgoing.remove(&to);
    }

    /// Starts to send an image in place of any earlier one, and returns its first chunk.
    pub fn start(&mut self, to: NodeId, image: EncodedImage, tick: u64) -> Chunk {
        self.last_number = self.last_number.wrapping_add(1);
        let crc = crc32fast::hash(&image.bytes);
        let outgoing =
            Outgoing { transfer: self.last_number, image, crc, acked: 0, sent_at: tick, retries: 0 };

        let chunk = outgoing.chunk();
        self.outgoing.insert(to, outgoing);
        chunk
    }

    /// Ignores the acknowledgement of a repeated chunk, or of a transfer that has ended.
    pub fn on_ack(&mut self, to: NodeId, transfer: u64, upto: u64, tick: u64) -> Option<TransferEvent> {
        let outgoing = self.outgoing.get_mut(&to)?;
        if outgoing.transfer != transfer || upto != outgoing.chunk_end() as u64 {
            return None;
        }

        outgoing.acked = outgoing.chunk_end();
        outgoing.sent_at = tick;
        outgoing.retries = 0;
        if outgoing.acked < outgoing.image.bytes.len() {
            return Some(TransferEvent::Send { to, chunk: outgoing.chunk() });
        }

        let is_snapshot = outgoing.image.kind == TransferKind::Snapshot;
        self.outgoing.remove(&to);
        is_snapshot.then_some(TransferEvent::SnapshotDelivered { to })
    }

    /// Repeats unacknowledged chunks, and gives up transfers that make no progress.
    pub fn on_tick(&mut self, tick: u64) -> Vec<TransferEvent> {
        let mut events = Vec::new();
        for (to, outgoing) in &mut self.outgoing {
            if tick.saturating_sub(outgoing.sent_at) < CHUNK_RETRY_TICKS {
                continue;
            }

            outgoing.sent_at = tick;
            outgoing.retries += 1;
            if outgoing.retries <= CHUNK_RETRIES_MAX {
                events.push(TransferEvent::Send { to: *to, chunk: outgoing.chunk() });
            } else if outgoing.image.kind == TransferKind::Snapshot {
                events.push(TransferEvent::SnapshotFailed { to: *to });
            }
        }

        self.outgoing.retain(|_, outgoing| outgoing.retries <= CHUNK_RETRIES_MAX);
        self.incoming.take_if(|incoming| tick.saturating_sub(incoming.received_at) > RECEIVE_TIMEOUT_TICKS);
        events
    }

    /// Returns `None` for a chunk that is malformed or out of order, or that completes a damaged image. Its sender times out.
    pub fn on_chunk(&mut self, from: NodeId, chunk: &Chunk, tick: u64) -> Option<ChunkReceipt> {
        let upto = chunk.offset.checked_add(chunk.bytes.len() as u64)?;
        if !(1..=CHUNK_BYTES).contains(&chunk.bytes.len())
            || upto > chunk.total
            || chunk.total > IMAGE_BYTES_MAX as u64
        {
            return None;
        }

        let is_same = |incoming: &Incoming| incoming.from == from && incoming.transfer == chunk.transfer;
        if chunk.offset == 0 && !self.incoming.as_ref().is_some_and(is_same) {
            self.incoming = Some(Incoming::new(from, chunk, tick));
        }

        let incoming = self.incoming.as_mut().filter(|incoming| is_same(incoming))?;
        if chunk.offset == incoming.received_bytes() && chunk.total == incoming.total {
            incoming.image.bytes.extend_from_slice(&chunk.bytes);
            incoming.received_at = tick;
        } else if upto > incoming.received_bytes() {
            return None;
        }
        holds(incoming.received_bytes() <= incoming.total);

        match self.incoming.take_if(|incoming| incoming.received_bytes() == incoming.total) {
            Some(whole) if crc32fast::hash(&whole.image.bytes) != whole.crc => None,
            whole => Some(ChunkReceipt { upto, image: whole.map(|whole| whole.image) }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(bytes: Vec<u8>) -> EncodedImage {
        EncodedImage { kind: TransferKind::Snapshot, term: 5, index: 100, bytes }
    }

    #[test]
    fn an_image_arrives_through_loss_and_repetition() {
        let image: Vec<u8> = (0..3 * CHUNK_BYTES + 17).map(|i| i as u8).collect();
        let mut a = Transfers::new(0);
        let mut b = Transfers::new(0);
        let mut chunk = a.start(NodeId(2), snapshot(image.clone()), 0);
        let mut received = None;
        for tick in 1..200 {
            if tick % 3 == 0 {
                // The chunk is lost, and the sender repeats it.
                let again = (tick..tick + CHUNK_RETRY_TICKS + 1).find_map(|t| a.on_tick(t).pop());
                assert_eq!(again, Some(TransferEvent::Send { to: NodeId(2), chunk: chunk.clone() }));
            }

            let receipt = b.on_chunk(NodeId(1), &chunk, tick).unwrap();
            assert!(b.on_chunk(NodeId(1), &chunk, tick).is_none_or(|repeated| repeated.upto == receipt.upto));
            received = receipt.image.or(received);
            match a.on_ack(NodeId(2), chunk.transfer, receipt.upto, tick) {
                Some(TransferEvent::Send { chunk: next, .. }) => chunk = next,
                Some(TransferEvent::SnapshotDelivered { .. }) => break,
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(received.unwrap().bytes, image);
        assert_eq!(a.sending_to(NodeId(2)), None);
    }

    #[test]
    fn an_unanswered_snapshot_is_given_up() {
        let mut a = Transfers::new(0);
        a.start(NodeId(2), snapshot(vec![1; 10]), 0);
        let failed = (1..1000).find_map(|tick| {
            a.on_tick(tick).pop().filter(|event| !matches!(event, TransferEvent::Send { .. }))
        });
        assert_eq!(failed, Some(TransferEvent::SnapshotFailed { to: NodeId(2) }));
    }

    #[test]
    fn pieces_out_of_bounds_are_ignored() {
        let mut b = Transfers::new(0);
        let mut chunk = Transfers::new(0).start(NodeId(2), snapshot(vec![1; 10]), 0);
        chunk.offset = u64::MAX;
        assert!(b.on_chunk(NodeId(1), &chunk, 0).is_none());
        chunk.offset = 0;
        chunk.total = u64::MAX;
        assert!(b.on_chunk(NodeId(1), &chunk, 0).is_none());
    }
}
