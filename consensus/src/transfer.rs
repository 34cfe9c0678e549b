//! Images of the state on their way from one voter to another, in chunks.
//!
//! # Invariants
//!
//! - A transfer has one unacknowledged chunk at a time, so that it cannot crowd out heartbeats.
//! - One image is received at a time, and it never grows beyond its announced length, nor that beyond `IMAGE_BYTES_MAX`.
//! - No call encodes or decodes more than `CHECKSUM_CHUNKS` of a snapshot.
//! - An image is delivered only whole, and with the right checksum.

use crate::bounds::{CHECKSUM_CHUNKS, CHUNK_BYTES, CHUNK_RETRIES_MAX, CHUNK_RETRY_TICKS, IMAGE_BYTES_MAX};
use crate::codec::Chunk;
use crate::kv::Kv;
use crate::machine::image::{Decoder, Encoder, ImageError, StateImage};
use reactor::invariant::holds;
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

impl TransferKind {
    fn of(chunk: &Chunk) -> Self {
        if chunk.whole { Self::Snapshot } else { Self::Ephemeral }
    }
}

#[derive(Debug)]
pub struct ReceivedImage {
    pub kind: TransferKind,
    /// The sender's current term.
    pub term: u64,
    pub state: Result<StateImage, ImageError>,
}

#[derive(Debug)]
struct Outgoing {
    /// The one that is on its way.
    chunk: Chunk,
    image: Encoder,
    /// The first chunk carries the checksum of the whole image. So this copy is encoded before anything is sent.
    checksum_pass: Option<Encoder>,
    sent_at: u64,
    retries: u32,
}

impl Outgoing {
    fn next_chunk(&mut self, to: NodeId, tick: u64) -> TransferEvent {
        self.chunk.offset = self.image.taken_bytes();
        self.chunk.bytes = self.image.take(CHUNK_BYTES);
        self.sent_at = tick;
        self.retries = 0;
        TransferEvent::Send { to, chunk: self.chunk.clone() }
    }

    /// Continues with the checksum, and returns the first chunk when that is known.
    fn advance_checksum(&mut self, to: NodeId, tick: u64) -> Option<TransferEvent> {
        let pass = self.checksum_pass.as_mut()?;

        // An ephemeral image is small, and useless once its receiver has applied a later entry.
        let bytes = if self.chunk.whole { CHECKSUM_CHUNKS * CHUNK_BYTES } else { usize::MAX };
        let end = pass.total_bytes().min(pass.taken_bytes().saturating_add(bytes as u64));
        while pass.taken_bytes() < end {
            pass.take(CHUNK_BYTES);
        }

        self.chunk.crc = pass.crc()?;
        self.checksum_pass = None;
        Some(self.next_chunk(to, tick))
    }
}

#[derive(Debug)]
struct Incoming {
    from: NodeId,
    /// It describes the image.
    first: Chunk,
    image: Decoder,
    received_at: u64,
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
    pub image: Option<ReceivedImage>,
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
        self.outgoing.get(&node).map(|outgoing| TransferKind::of(&outgoing.chunk))
    }

    /// The index of an ephemeral image that is arriving. No later entry may be applied before it is there.
    pub fn arriving_ephemeral_index(&self) -> Option<u64> {
        let first = &self.incoming.as_ref()?.first;
        (!first.whole).then_some(first.index)
    }

    pub fn cancel(&mut self, to: NodeId) {
        self.outgoing.remove(&to);
    }

    /// Starts to send an image in place of any earlier one. The first chunk of a large snapshot follows at a later tick.
    pub fn start(&mut self, to: NodeId, image: StateImage, term: u64, tick: u64) -> Option<TransferEvent> {
        self.last_number = self.last_number.wrapping_add(1);
        let whole = image.durable;
        let index = image.index;
        let image = Encoder::new(image);

        let total = image.total_bytes();
        let chunk = Chunk {
            transfer: self.last_number,
            whole,
            term,
            index,
            total,
            crc: 0,
            offset: 0,
            bytes: Vec::new(),
        };
        let mut outgoing =
            Outgoing { chunk, checksum_pass: Some(image.clone()), image, sent_at: tick, retries: 0 };

        let first = outgoing.advance_checksum(to, tick);
        self.outgoing.insert(to, outgoing);
        first
    }

    /// Ignores the acknowledgement of a repeated chunk, or of a transfer that has ended.
    pub fn on_ack(&mut self, to: NodeId, transfer: u64, upto: u64, tick: u64) -> Option<TransferEvent> {
        let outgoing = self.outgoing.get_mut(&to).filter(|outgoing| outgoing.checksum_pass.is_none())?;
        if outgoing.chunk.transfer != transfer || upto != outgoing.image.taken_bytes() {
            return None;
        }
        if upto < outgoing.chunk.total {
            return Some(outgoing.next_chunk(to, tick));
        }

        let is_snapshot = outgoing.chunk.whole;
        self.outgoing.remove(&to);
        is_snapshot.then_some(TransferEvent::SnapshotDelivered { to })
    }

    /// Continues with checksums, repeats unacknowledged chunks, and gives up transfers that make no progress.
    pub fn on_tick(&mut self, tick: u64) -> Vec<TransferEvent> {
        let mut events = Vec::new();
        for (to, outgoing) in &mut self.outgoing {
            if outgoing.checksum_pass.is_some() {
                events.extend(outgoing.advance_checksum(*to, tick));
                continue;
            }
            if tick.saturating_sub(outgoing.sent_at) < CHUNK_RETRY_TICKS {
                continue;
            }

            outgoing.sent_at = tick;
            outgoing.retries += 1;
            if outgoing.retries <= CHUNK_RETRIES_MAX {
                events.push(TransferEvent::Send { to: *to, chunk: outgoing.chunk.clone() });
            } else if outgoing.chunk.whole {
                events.push(TransferEvent::SnapshotFailed { to: *to });
            }
        }

        self.outgoing.retain(|_, outgoing| outgoing.retries <= CHUNK_RETRIES_MAX);
        self.incoming.take_if(|incoming| tick.saturating_sub(incoming.received_at) > RECEIVE_TIMEOUT_TICKS);
        events
    }

    /// Returns `None` for a chunk that is malformed or out of order, or that completes a damaged image. Its sender times out.
    /// The image shares the keys that are `known`.
    pub fn on_chunk(&mut self, from: NodeId, chunk: &Chunk, known: &Kv, tick: u64) -> Option<ChunkReceipt> {
        let upto = chunk.offset.checked_add(chunk.bytes.len() as u64)?;
        if !(1..=CHUNK_BYTES).contains(&chunk.bytes.len())
            || upto > chunk.total
            || chunk.total > IMAGE_BYTES_MAX as u64
        {
            return None;
        }

        let is_same =
            |incoming: &Incoming| incoming.from == from && incoming.first.transfer == chunk.transfer;
        if chunk.offset == 0 && !self.incoming.as_ref().is_some_and(is_same) {
            self.incoming =
                Some(Incoming { from, first: chunk.clone(), image: Decoder::default(), received_at: tick });
        }

        let incoming = self.incoming.as_mut().filter(|incoming| is_same(incoming))?;
        if chunk.offset == incoming.image.given_bytes() && chunk.total == incoming.first.total {
            incoming.image.give(&chunk.bytes, known);
            incoming.received_at = tick;
        } else if upto > incoming.image.given_bytes() {
            return None;
        }
        holds(incoming.image.given_bytes() <= incoming.first.total);

        let whole = self.incoming.take_if(|incoming| incoming.image.given_bytes() == incoming.first.total);
        let Some(Incoming { first, image, .. }) = whole else {
            return Some(ChunkReceipt { upto, image: None });
        };
        if image.crc() != first.crc {
            return None;
        }

        let image = ReceivedImage { kind: TransferKind::of(&first), term: first.term, state: image.finish() };
        Some(ChunkReceipt { upto, image: Some(image) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::Item;
    use std::rc::Rc;
    use wire::Revision;

    const TERM: u64 = 5;

    /// A snapshot of slightly more than this size, in bytes.
    fn snapshot(bytes: usize) -> StateImage {
        let mut image = StateImage { index: 100, durable: true, ..StateImage::default() };
        for number in 0..=bytes / 1000 {
            image.keys.insert(Item::durable(format!("/{number}"), "1".repeat(980), Revision(7)));
        }
        image
    }

    fn chunk_of(event: Option<TransferEvent>) -> Chunk {
        match event {
            Some(TransferEvent::Send { chunk, .. }) => chunk,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_large_snapshot_is_summed_over_ticks_and_shares_what_its_receiver_knows() {
        let image = snapshot(2 * CHECKSUM_CHUNKS * CHUNK_BYTES);
        let mut known = snapshot(1000).keys;
        known.put("/1".into(), "2".into(), None, Revision(3));

        let mut a = Transfers::new(0);
        let mut b = Transfers::new(0);
        assert_eq!(a.start(NodeId(2), image.clone(), TERM, 0), None);
        assert_eq!((a.on_ack(NodeId(2), 1, 0, 0), a.on_tick(1).pop()), (None, None));

        let mut chunk = chunk_of(a.on_tick(2).pop());
        let received = loop {
            let receipt = b.on_chunk(NodeId(1), &chunk, &known, 2).unwrap();
            if let Some(received) = receipt.image {
                break received.state.unwrap();
            }
            chunk = chunk_of(a.on_ack(NodeId(2), chunk.transfer, receipt.upto, 2));
        };

        assert!(received == image);
        assert!(Rc::ptr_eq(&received.keys.get("/0").unwrap().record, &known.get("/0").unwrap().record));
    }

    #[test]
    fn a_damaged_image_is_not_delivered() {
        let mut chunk = chunk_of(Transfers::new(0).start(NodeId(2), snapshot(10), TERM, 0));
        chunk.bytes[100] ^= 1;
        assert!(Transfers::new(0).on_chunk(NodeId(1), &chunk, &Kv::default(), 0).is_none());
    }

    #[test]
    fn an_image_arrives_through_loss_and_repetition() {
        let image = snapshot(3 * CHUNK_BYTES);
        let known = Kv::default();
        let mut a = Transfers::new(0);
        let mut b = Transfers::new(0);
        let mut chunk = chunk_of(a.start(NodeId(2), image.clone(), TERM, 0));
        let mut received = None;
        for tick in 1..200 {
            if tick % 3 == 0 {
                // The chunk is lost, and the sender repeats it.
                let again = (tick..tick + CHUNK_RETRY_TICKS + 1).find_map(|t| a.on_tick(t).pop());
                assert_eq!(again, Some(TransferEvent::Send { to: NodeId(2), chunk: chunk.clone() }));
            }

            let receipt = b.on_chunk(NodeId(1), &chunk, &known, tick).unwrap();
            assert!(
                b.on_chunk(NodeId(1), &chunk, &known, tick)
                    .is_none_or(|repeated| repeated.upto == receipt.upto)
            );
            received = receipt.image.or(received);
            match a.on_ack(NodeId(2), chunk.transfer, receipt.upto, tick) {
                Some(TransferEvent::Send { chunk: next, .. }) => chunk = next,
                Some(TransferEvent::SnapshotDelivered { .. }) => break,
                other => panic!("{other:?}"),
            }
        }
        assert!(received.unwrap().state == Ok(image));
        assert_eq!(a.sending_to(NodeId(2)), None);
    }

    #[test]
    fn an_unanswered_snapshot_is_given_up() {
        let mut a = Transfers::new(0);
        a.start(NodeId(2), snapshot(10), TERM, 0);
        let failed = (1..1000).find_map(|tick| {
            a.on_tick(tick).pop().filter(|event| !matches!(event, TransferEvent::Send { .. }))
        });
        assert_eq!(failed, Some(TransferEvent::SnapshotFailed { to: NodeId(2) }));
    }

    #[test]
    fn pieces_out_of_bounds_are_ignored() {
        let mut b = Transfers::new(0);
        let mut chunk = chunk_of(Transfers::new(0).start(NodeId(2), snapshot(10), TERM, 0));
        chunk.offset = u64::MAX;
        assert!(b.on_chunk(NodeId(1), &chunk, &Kv::default(), 0).is_none());
        chunk.offset = 0;
        chunk.total = u64::MAX;
        assert!(b.on_chunk(NodeId(1), &chunk, &Kv::default(), 0).is_none());
    }
}
