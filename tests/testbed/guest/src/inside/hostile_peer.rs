//! A peer that keeps to nothing, for tests of what others do then: a queue pair on which anything can be said, and which
//! reads wherever it is told to.

use net_rdma::internals::{
    Descriptor, DeviceQueues, HEAD_BYTES, MessageKind, PART_BYTES, QueuePair, RECEIVES, ReceiveBuffer,
    SendChain, Span, Transferred, Work, WorkBatch, WorkKind, WorkOwner, decode_work_id, status_text,
};
use net_rdma::{Device, DeviceOptions, Disabled, Offer, RdmaError};
use reactor::{Arena, IoBuf};
use std::rc::Rc;
use wire::{BLOCK_BYTES, BlockCrcs, Header};

/// Memory for what it sends and gets.
const ARENA_BYTES: usize = 4 << 20;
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
    pair: QueuePair,
    chain: SendChain,
    pub(super) batch: WorkBatch,
    /// Sent from.
    pub(super) out: IoBuf,
    /// Read into.
    into: IoBuf,
    receives: Vec<ReceiveBuffer>,
    /// The number of the last work request that reads.
    reading: Option<u32>,
    lent: Option<Lent>,
    /// The header of the last frame that has come.
    pub(super) heard: Option<Header>,
    pub(super) shared: Rc<DeviceQueues>,
}

fn no_memory<E>(_: E) -> RdmaError {
    RdmaError::NoBuffers
}

impl HostilePeer {
    /// On the machine's first device, with this many receives.
    pub fn new(receives: u16) -> Result<Self, RdmaError> {
        let disabled = Disabled { srq: true, ..Disabled::default() };
        let device = Rc::new(Device::open(&DeviceOptions { disabled, ..DeviceOptions::default() })?);
        let arena = Arena::new(ARENA_BYTES).map_err(no_memory)?;
        let shared = Rc::new(DeviceQueues::new(&device, &arena)?);
        let gid = device.gid().ok_or(RdmaError::PortDown)?;
        // SAFETY: the peer keeps `shared`, and drops it last.
        let mut pair = unsafe { QueuePair::new(&shared, gid, RECEIVES, 1) };
        pair.create()?;

        let buffer = || arena.alloc(MESSAGE_BYTES).map_err(no_memory);
        let (out, into) = (buffer()?, arena.alloc(PART_BYTES).map_err(no_memory)?);
        let receives = ReceiveBuffer::allocate(&arena, receives).map_err(no_memory)?;
        let (batch, reading, lent) = (WorkBatch::default(), None, None);
        Ok(Self {
            pair,
            chain: SendChain::default(),
            batch,
            out,
            into,
            receives,
            reading,
            lent,
            heard: None,
            shared,
        })
    }

    pub(super) fn post_receive(&mut self, slot: u16) -> Result<(), RdmaError> {
        let buffer = self.receives.get(usize::from(slot)).ok_or(RdmaError::NoBuffers)?;
        self.pair.post_receive(&self.shared, buffer.receive(slot))
    }

    pub(super) fn post_batch(&mut self) -> Result<(), RdmaError> {
        self.chain.post(&self.shared, &mut self.pair, WorkOwner::default(), &self.batch)
    }

    /// What it offers.
    pub fn offer(&self) -> Offer {
        self.pair.offer()
    }

    /// Connects to what a node has offered.
    pub fn connect(&mut self, to: &Offer) -> Result<(), RdmaError> {
        self.pair.connect(to)?;
        (0..self.receives.len() as u16).try_for_each(|slot| self.post_receive(slot))
    }

    fn post(&mut self, work: Work) -> Result<(), RdmaError> {
        self.batch.first_seq += 1;
        self.batch.work.clear();
        self.batch.work.push(work);
        self.post_batch()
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
        let each = done.into_iter().map(|done| match (done.result, decode_work_id(done.id).1) {
            (Err(status), _) => Happened::Failed(status_text(status)),
            (Ok(Transferred { imm, .. }), WorkKind::Receive(slot)) => {
                let message = self.receives.get(usize::from(slot));
                if imm >> 28 == MessageKind::Large as u32 {
                    self.lent = message.and_then(named_in);
                } else if imm >> 28 == MessageKind::Frame as u32 {
                    self.heard = message.and_then(|message| Some(Header::decode(message.head()).ok()?.0));
                }
                Happened::Message(imm)
            }
            (Ok(_), WorkKind::Work(seq)) if self.reading == Some(seq) => Happened::Read,
            (Ok(_), WorkKind::Work(_)) => Happened::Sent,
        });
        each.collect()
    }
}

/// What the head of a large frame says of its payload.
fn named_in(message: &ReceiveBuffer) -> Option<Lent> {
    let head = message.head();
    let (_, crcs) = Header::decode(head).ok()?;
    let Descriptor { addr, key, len, window } = Descriptor::decode(head)?;
    Some(Lent { addr, key, len, window, crcs })
}
