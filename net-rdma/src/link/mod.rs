//! One connection over a queue pair, as a state machine without verbs: frames in, work requests out;
//! completions in, frames out. What drives it is `transport`; in tests it is a model of two queue pairs.
//!
//! - **Receives** belong to a queue that all links share. A link never keeps one: it exchanges the block or copies from it, and
//!   the receive is posted again at once. While the arena is exhausted the copy goes to the heap, and that link's credits are withheld.
//! - **Credits** bound the messages that one peer has on their way, and so its share of the receives.
//!   They come back with every message, or alone when half of them are owed. `credits` says how deadlock is avoided.
//! - **Small payloads** are part of the message and land in a block of the receiver's arena.
//! - **Large payloads** stay where they are. The sender opens a memory window over exactly those bytes, for this
//!   queue pair only, and says where; the receiver fetches them with RDMA READ into its own arena and says `Done`;
//!   the sender closes the window and only then lets go of the memory. No side can ever write into the other.
//!   A sender without windows sends the payload in segments, which the receiver copies together. Its memory cannot be read at all.
//! - **Memory of the host program's** that it has lent (`Staging::reaches`) is used like the arena: payloads are sent from
//!   there, and large replies land there. An answer waits until the windows over its request's memory are closed.
//! - **Encryption** changes none of these rules. What the device reads is then ciphertext, and what it writes is verified before
//!   anything depends on it. Lent memory is copied from and to. `encryption` has the format.
//! - **Order.** Frames are delivered in the order sent: one whose payload is still being fetched holds up those
//!   behind it. The parts of a large payload follow each other: no other frame begins among them.
//! - **Bounds.** `RECEIVES` credits, `SENDS` work requests, `WINDOWS` windows. A credit is returned only
//!   while fewer than `RECEIVES` frames wait to be delivered, and that of a large frame only when it is fetched.
//!
//! Start reading at `outgoing`, then `incoming`. `message` has the format. Each part states its own invariants.

mod buffer;
mod credits;
mod encryption;
mod fetch;
mod heads;
mod incoming;
mod message;
mod outgoing;
mod staging;
mod stall;
#[cfg(test)]
mod tests;
mod windows;

pub use buffer::ReceiveBuffer;
pub(crate) use encryption::{KEYS_BYTES, LinkCipher, LinkKeys};
pub(crate) use message::CREDITS_MAX;
pub use message::{Descriptor, HEAD_BYTES, MessageKind, PART_BYTES};
use message::{Immediate, SMALL_PAYLOAD_BYTES};
pub use staging::Staging;
#[cfg_attr(not(feature = "rdma"), allow(unused_imports, reason = "driven by the verbs transport only"))]
pub(crate) use stall::{ACK_CHECK_MS, AckWatchdog, SLOW_MS, STALL_CHECK_MS, StallDetector, StallStatus};

use incoming::Incoming;
use outgoing::{Message, Outgoing};
use reactor::{Arena, Frame, Full, IoBuf};
use std::ops::Range;
use thiserror::Error;
use windows::Windows;
use wire::HeaderError;

/// Credits of a peer: a queue depth of 64 for a client on one connection.
pub const RECEIVES: u16 = 64;
/// Work requests that may be outstanding on one connection: as many messages as the peer has receives, a window
/// to be opened for each of half of them, and fetches.
pub const SENDS: u16 = 128;
/// Those that it may have whatever the other connections do. It borrows the rest (`Link::limit_sends`).
pub(crate) const SENDS_RESERVED: usize = 4;
/// Large payloads that may be on their way to the peer at once: 4 MiB of them, more than any link here has in flight.
pub const WINDOWS: u16 = 32;
/// Entries that each queue of an idle link keeps room for: single requests then allocate nothing.
const IDLE_CAPACITY: usize = 4;

/// A piece of memory of this side, for a work request. Whoever made the work request keeps it alive.
#[derive(Clone, Copy, Debug)]
pub struct Span {
    /// Where it begins.
    pub addr: u64,
    /// Bytes.
    pub len: u32,
}

impl Span {
    fn of(buf: &IoBuf) -> Self {
        Self { addr: buf.as_ptr() as u64, len: buf.len() as u32 }
    }
}

/// A work request for the send queue.
#[derive(Clone, Copy, Debug)]
pub enum Work {
    /// SEND with immediate data.
    Message { imm: u32, head: Option<Span>, payload: Option<Span> },
    /// Opens a window over `span` under `key`, to be read by the peer.
    Bind { window: u16, key: u32, span: Span },
    /// Closes the window with `key`.
    Invalidate { key: u32 },
    /// RDMA READ.
    Read { into: Span, from: Descriptor },
}

/// A receive to be posted.
#[derive(Clone, Copy, Debug)]
pub struct Receive {
    /// Which buffer of its queue.
    pub slot: u16,
    /// Where a message's head lands.
    pub head: Span,
    /// Where the rest lands.
    pub payload: Span,
}

/// What a link wants done, numbered from `first_seq` on.
#[derive(Default)]
pub struct WorkBatch {
    /// For the send queue.
    pub work: Vec<Work>,
    /// The number of the first of `work`.
    pub first_seq: u64,
}

/// The core's registered memory.
#[derive(Clone, Copy)]
pub struct RegisteredMemory<'a> {
    /// Its buffers.
    pub arena: &'a Arena,
    /// Those that it has set aside.
    pub staging: &'a Staging,
}

/// Whether the link waits for buffers of the arena.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BufferSupply {
    Enough,
    Short,
}

/// What the peer's message says beyond frames.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProbeSignal {
    Probe,
    ProbeReply,
}

/// A message cannot be taken, mostly because the peer does not keep to the protocol. The connection is closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum LinkError {
    #[error("unknown message {0:#010x}")]
    Immediate(u32),
    #[error("message of {0} bytes, which its kind does not have")]
    Length(u32),
    #[error("more credits than there are receives")]
    Credits,
    #[error("a message for which no receive was granted")]
    Uncredited,
    #[error("done with window {0}, which is not open")]
    Window(u16),
    #[error("a part of {0} bytes that belongs to no frame")]
    Part(u32),
    #[error("a frame begins before the last one is whole")]
    Interleaved,
    #[error("no memory for a payload of {0} bytes")]
    NoMemory(usize),
    #[error("a message was altered, or is not the next one")]
    Forged,
    #[error("{0}")]
    Header(#[from] HeaderError),
}

/// One end of a connection.
pub struct Link {
    outgoing: Outgoing,
    incoming: Incoming,
    /// Rises whenever the peer has given back what it owes, or its device has acknowledged something.
    progress: u64,
    /// Until then nothing is fetched, and no credit is returned.
    has_peer_switched: bool,
}

impl Link {
    /// A link whose peer has this many credits. It can send nothing before `grant`.
    pub fn new(receives: u16) -> Self {
        Self {
            outgoing: Outgoing::new(receives),
            incoming: Incoming::default(),
            progress: 0,
            has_peer_switched: false,
        }
    }

    /// Its windows have these keys. Without any, it sends large payloads in segments.
    pub fn set_windows(&mut self, keys: &[u32]) {
        self.outgoing.windows = Windows::new(keys);
    }

    /// Encrypts all that it sends. It must not have sent anything yet.
    pub(crate) fn encrypt(&mut self, cipher: Box<LinkCipher>) {
        self.outgoing.encrypt(cipher);
    }

    /// Takes only what the peer has encrypted. It must not have received anything yet.
    pub(crate) fn decrypt(&mut self, cipher: Box<LinkCipher>) {
        self.incoming.decrypt(cipher);
    }

    /// From now on it has at most this many work requests outstanding.
    pub(crate) fn limit_sends(&mut self, limit: usize) {
        self.outgoing.limit_sends(limit);
    }

    /// Work requests that have not completed.
    pub(crate) fn outstanding(&self) -> usize {
        self.outgoing.outstanding()
    }

    /// Frees what its queues have grown to under load.
    pub(crate) fn shrink(&mut self) {
        self.outgoing.shrink();
        self.incoming.shrink();
    }

    /// The peer sends its frames here from now on. Before that no payload is fetched and no credit returned: anybody may offer RDMA
    /// and have us fill our buffers with what nobody may have yet.
    pub fn on_peer_switched(&mut self) {
        self.has_peer_switched = true;
    }

    /// The peer has this many receives.
    pub fn grant(&mut self, receives: u16) {
        self.outgoing.credits.set_peer_receives(receives);
    }

    /// Bounds the share of the arena that the queue may hold. The peer of an accepted connection decides how many replies there are.
    pub(crate) fn bound_replies(&mut self, arena: &Arena) {
        self.outgoing.bound_replies(arena);
    }

    /// Queues a frame.
    pub fn push(&mut self, frame: Frame) -> Result<(), Full> {
        self.outgoing.push(frame)
    }

    /// Queues a message without a frame.
    pub(crate) fn push_signal(&mut self, kind: MessageKind) {
        self.outgoing.push_signal(Message::new(kind));
    }

    /// Turns what is queued into work, as far as credits, the send queue and buffers allow.
    pub fn fill(&mut self, memory: RegisteredMemory<'_>, batch: &mut WorkBatch) -> BufferSupply {
        batch.work.clear();
        batch.first_seq = self.outgoing.next_seq();

        let mut credited = BufferSupply::Enough;
        let mut fetched = BufferSupply::Enough;
        if self.has_peer_switched {
            credited = self.incoming.return_credits(memory.arena, &mut self.outgoing);
            fetched = self.incoming.fetch(memory, &mut self.outgoing, &mut batch.work);
        }

        let sent = self.outgoing.fill(memory, &mut batch.work);
        if [credited, fetched, sent].contains(&BufferSupply::Short) {
            BufferSupply::Short
        } else {
            BufferSupply::Enough
        }
    }

    /// A receive has completed with a message of `bytes`. Afterwards its buffer can be posted again.
    pub fn on_received(
        &mut self,
        memory: RegisteredMemory<'_>,
        buffer: &mut ReceiveBuffer,
        bytes: u32,
        imm: u32,
    ) -> Result<Option<ProbeSignal>, LinkError> {
        let opened = self.incoming.open(buffer, bytes, imm)?;
        let message = Immediate::decode(opened.imm).ok_or(LinkError::Immediate(opened.imm))?;
        // A message that gives nothing back is not progress: a peer that sent one now and then could keep our memory.
        if message.credits > 0 || message.kind == MessageKind::Done {
            self.progress += 1;
        }

        self.outgoing.credits.on_message(message.credits)?;
        self.incoming.on_message(&mut self.outgoing, memory, buffer, opened, message)
    }

    /// The work request whose number ends in the low bits `seq` has completed, and with it all before it. Only an encrypted link can
    /// fail here, when a part that it has fetched is forged.
    pub fn on_completed(&mut self, seq: u32) -> Result<(), LinkError> {
        self.progress += 1;
        let incoming = &mut self.incoming;
        self.outgoing.on_completed(seq, |outgoing, read| incoming.on_fetched(outgoing, read))
    }

    /// Hands over the frames that are complete, in order.
    pub fn deliver(&mut self, take: impl FnMut(Frame)) {
        self.incoming.deliver(&self.outgoing, take);
    }

    /// The payload of the reply to this request, when it is large, may land in this memory of the host program's.
    pub(crate) fn expect(&mut self, request: u64, into: IoBuf) {
        if into.len() > SMALL_PAYLOAD_BYTES {
            self.incoming.expect(request, into);
        }
    }

    /// Whether memory of the host program's that belongs to this request is still to be sent or read: no
    /// honest answer has come then by another way.
    pub(crate) fn uses_lent(&self, request: u64) -> bool {
        self.outgoing.uses_lent(request)
    }

    /// Whether the device may still read or write memory in this range for this link.
    pub(crate) fn refers_to(&self, range: &Range<u64>) -> bool {
        self.outgoing.refers_to(range) || self.incoming.refers_to(range)
    }

    /// Whether a completion may let a frame go that was held back.
    pub(crate) fn is_held_back(&self) -> bool {
        self.incoming.is_held_back()
    }

    /// Nothing is queued, and the peer has everything that was sent.
    pub(crate) fn is_drained(&self) -> bool {
        self.outgoing.is_drained() && self.incoming.is_idle()
    }

    /// Whether `fill` would find anything to do.
    pub(crate) fn has_work(&self) -> bool {
        self.outgoing.has_work() || self.incoming.has_work()
    }

    /// Whether anything waits until a work request of ours is done: fetches, or what could not be sent yet. The memory
    /// of payloads that are sent does not count: whoever wants it looks again soon.
    pub(crate) fn awaits_completions(&self) -> bool {
        self.outgoing.awaits_completions() || self.incoming.awaits_completions()
    }

    /// Rises with everything that the peer gives back and its device acknowledges.
    pub(crate) fn progress(&self) -> u64 {
        self.progress
    }

    /// Bytes of payload that the peer has not taken yet.
    pub(crate) fn unsent(&self) -> usize {
        self.outgoing.unsent()
    }

    /// Whether answers that wait in the queue hold much of the core's memory.
    pub(crate) fn holds_much(&self) -> bool {
        self.outgoing.holds_much()
    }

    /// Whether the peer owes something: credits, a `Done`, acknowledgements, or the rest of a frame.
    pub(crate) fn awaits_peer(&self) -> bool {
        self.awaits_acknowledgements() || self.incoming.awaits_part()
    }

    /// Whether it owes something for what we have sent, or want to send.
    pub(crate) fn awaits_acknowledgements(&self) -> bool {
        !self.outgoing.is_drained()
    }

    /// While the peer owes the rest of a frame: how many parts it has announced since the beginning, of any
    /// frame.
    pub(crate) fn owes_after_parts(&self) -> Option<u64> {
        self.incoming.awaits_part().then(|| self.incoming.parts_announced())
    }
}
