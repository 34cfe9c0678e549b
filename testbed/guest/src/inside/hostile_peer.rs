//! A peer that keeps to nothing, for tests of what others do then: a queue pair on which anything can be said, and which
//! reads wherever it is told to.

use net_rdma::internals::{
    Batch, CompletionQueue, Descriptor, HEAD_BYTES, Kind, Owner, PART_BYTES, QueuePair, Receive, Region,
    Request, Shared, Span, Staging, Work, meaning, status_text,
};
use net_rdma::{Device, DeviceOptions, Offer, RdmaError};
use reactor::{Arena, IoBuf};
use std::rc::Rc;
use wire::{BLOCK_BYTES, BlockCrcs, Header};

/// Memory for what it sends and gets.
const ARENA_BYTES: usize = 4 << 20;
/// Completions that it has room for.
const COMPLETIONS: u32 = 512;
/// A message's head and its payload.
const MESSAGE_BYTES: usize = HEAD_BYTES + BLOCK_BYTES;

/// What has happened to the peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Happened {
    /// A message has left.
    Sent,
    /// What it wanted to read last is here.
    Read,
    /// A message has come, with this immediate data.
    Message(u32),
    /// The queue pair is broken, or what was asked for was refused.
    Failed(String),
}

/// Memory of the other side that a message has named, to be read.
#[derive(Clone, Debug)]
pub struct Lent {
    /// Where it is.
    pub addr: u64,
    /// Its window's key.
    pub key: u32,
    /// Bytes.
    pub len: u32,
    /// The window's number, to say that it has been read.
    pub window: u16,
    /// Checksums of what is there.
    pub crcs: BlockCrcs,
}

/// A queue pair of its own.
pub struct HostilePeer {
    // Dropped first: afterwards the device touches none of the memory.
    pub(super) pair: QueuePair,
    pub(super) batch: Batch,
    /// Sent from.
    pub(super) out: IoBuf,
    /// Read into.
    into: IoBuf,
    receives: Vec<IoBuf>,
    /// The number of the last work request that reads.
    reading: Option<u32>,
    lent: Option<Lent>,
    pub(super) shared: Rc<Shared>,
}

fn no_memory<E>(_: E) -> RdmaError {
    RdmaError::NoBuffers
}

impl HostilePeer {
    /// On the machine's first device, with this many receives.
    pub fn new(receives: u16) -> Result<Self, RdmaError> {
        let device = Rc::new(Device::open(&DeviceOptions::default())?);
        let arena = Arena::new(ARENA_BYTES).map_err(no_memory)?;
        let region = Region::of(&device, &arena)?;
        let completions = CompletionQueue::new(&device, COMPLETIONS)?;
        let staging = Staging::new(&arena).map_err(no_memory)?;
        let shared = Rc::new(Shared { staging, completions, region, device, connections_max: 1 });
        let pair = QueuePair::new(&shared, Owner { slot: 0, generation: 1 }, 1)?;
        let buffer = || arena.alloc(MESSAGE_BYTES).map_err(no_memory);
        let (out, into) = (buffer()?, arena.alloc(PART_BYTES).map_err(no_memory)?);
        let receives = (0..receives).map(|_| buffer()).collect::<Result<Vec<_>, _>>()?;
        let (batch, reading, lent) = (Batch::default(), None, None);
        let mut peer = Self { pair, batch, out, into, receives, reading, lent, shared };
        let slots = peer.receives.iter().zip(0..);
        peer.batch.receives = slots.map(|(buf, slot)| receive(buf, slot)).collect();
        peer.pair.post(&peer.batch)?;
        peer.batch.receives.clear();
        Ok(peer)
    }

    /// Has the next batch post a receive again.
    pub(super) fn post_again(&mut self, slot: u16) {
        let buf = self.receives.get(usize::from(slot));
        self.batch.receives.extend(buf.map(|buf| receive(buf, slot)));
    }

    /// What it offers.
    pub fn offer(&self) -> Offer {
        self.pair.offer()
    }

    /// Connects to what a node has offered.
    pub fn connect(&mut self, to: &Offer) -> Result<(), RdmaError> {
        self.pair.to_connect(to).run()
    }

    fn post(&mut self, work: Work) -> Result<(), RdmaError> {
        self.batch.first_seq += 1;
        self.batch.work.clear();
        self.batch.work.push(work);
        self.pair.post(&self.batch)
    }

    /// Sends a message: a kind, credits and value as immediate data, and any bytes. One at a time: they lie in one place.
    pub fn say(&mut self, kind: u8, credits: u16, value: u16, bytes: &[u8]) -> Result<(), RdmaError> {
        let imm = u32::from(kind) << 28 | u32::from(credits) << 16 | u32::from(value);
        let len = bytes.len().min(self.out.len());
        if let (Some(into), Some(bytes)) =
            (self.out.as_mut_slice().and_then(|out| out.get_mut(..len)), bytes.get(..len))
        {
            into.copy_from_slice(bytes);
        }
        let head = (len > 0).then_some(Span { addr: self.out.as_ptr() as u64, len: len as u32 });
        self.post(Work::Message { imm, head, payload: None })
    }

    /// Reads memory of the other side, up to what one message can name.
    pub fn read(&mut self, addr: u64, key: u32, len: u32) -> Result<(), RdmaError> {
        let len = len.min(self.into.len() as u32);
        let into = Span { addr: self.into.as_ptr() as u64, len };
        self.post(Work::Read { into, from: Descriptor { addr, key, len, window: 0 } })?;
        self.reading = Some(self.batch.first_seq as u32);
        Ok(())
    }

    /// Where reads land.
    pub fn bytes_read(&self) -> &[u8] {
        self.into.as_slice()
    }

    /// What the last message of a large payload has named.
    pub fn lent(&self) -> Option<&Lent> {
        self.lent.as_ref()
    }

    /// What has happened since the last time.
    pub fn news(&mut self) -> Vec<Happened> {
        let mut done = Vec::new();
        while self.shared.completions.take(&mut done) {}
        let each = done.into_iter().map(|done| match (done.result, meaning(done.id).1) {
            (Err(status), _) => Happened::Failed(status_text(status)),
            (Ok((_, imm)), Request::Receive(slot)) => {
                if imm >> 28 == Kind::Large as u32 {
                    self.lent = self.receives.get(usize::from(slot)).and_then(named_in);
                }
                Happened::Message(imm)
            }
            (Ok(_), Request::Work(seq)) if self.reading == Some(seq) => Happened::Read,
            (Ok(_), Request::Work(_)) => Happened::Sent,
        });
        each.collect()
    }
}

/// What the head of a large frame says of its payload.
fn named_in(message: &IoBuf) -> Option<Lent> {
    let head = message.as_slice().get(..HEAD_BYTES)?;
    let (_, crcs) = Header::decode(head).ok()?;
    let Descriptor { addr, key, len, window } = Descriptor::decode(head)?;
    Some(Lent { addr, key, len, window, crcs })
}

fn receive(buf: &IoBuf, slot: u16) -> Receive {
    let at = buf.as_ptr() as u64;
    let head = Span { addr: at, len: HEAD_BYTES as u32 };
    Receive { slot, head, payload: Span { addr: at + HEAD_BYTES as u64, len: BLOCK_BYTES as u32 } }
}
