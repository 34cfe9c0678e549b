//! Messages as large as ours with nothing above the verbs: what a transport on this device cannot cost less than.

use super::hostile_peer::HostilePeer;
use net_rdma::internals::{Completion, HEAD_BYTES, Span, WokenBy, Work, WorkKind, decode_work_id};
use net_rdma::{Offer, RdmaError};
use std::io;
use wire::{BLOCK_BYTES, HEADER_BYTES};

/// The other end is gone when nothing comes for this long, in milliseconds.
const WAIT_MS: i32 = 10_000;

fn broken(why: &str) -> RdmaError {
    RdmaError::Make { what: "exchange", error: io::Error::other(why) }
}

/// What a message carries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Size {
    /// A header.
    Header,
    /// A header and a block.
    Block,
}

impl Size {
    /// Bytes on their way.
    pub fn bytes(self) -> usize {
        match self {
            Self::Header => HEADER_BYTES,
            Self::Block => HEAD_BYTES + BLOCK_BYTES,
        }
    }
}

/// One end of an exchange of messages.
pub struct PlainPeer {
    peer: HostilePeer,
    done: Vec<Completion>,
}

impl PlainPeer {
    /// On the machine's first device, with this many receives.
    pub fn new(receives: u16) -> Result<Self, RdmaError> {
        Ok(Self { peer: HostilePeer::new(receives)?, done: Vec::new() })
    }

    /// What the other end has to know.
    pub fn offer(&self) -> Offer {
        self.peer.offer()
    }

    /// Connects to the other end.
    pub fn connect(&mut self, to: &Offer) -> Result<(), RdmaError> {
        self.peer.connect(to)
    }

    /// Sends this many messages with one doorbell.
    pub fn send(&mut self, count: usize, size: Size) -> Result<(), RdmaError> {
        let at = self.peer.out.as_ptr() as u64;
        let piece = |addr: u64, len: usize| Some(Span { addr, len: len as u32 });
        let (head, payload) = match size {
            Size::Header => (piece(at, HEADER_BYTES), None),
            Size::Block => (piece(at, HEAD_BYTES), piece(at + HEAD_BYTES as u64, BLOCK_BYTES)),
        };
        let batch = &mut self.peer.batch;
        batch.work.clear();
        batch.work.extend((0..count).map(|_| Work::Message { imm: 0, head, payload }));
        self.peer.post_batch()
    }

    /// Takes what has come, without a system call. Returns how many messages.
    pub fn take(&mut self) -> Result<usize, RdmaError> {
        self.done.clear();
        while self.peer.shared.completions.take(&mut self.done) {}
        let mut messages = 0;
        for done in &self.done {
            if done.result.is_err() {
                return Err(broken("a message is lost"));
            }
            if let WorkKind::Receive(slot) = decode_work_id(done.id).1 {
                self.peer.post_receive(slot)?;
                messages += 1;
            }
        }
        Ok(messages)
    }

    /// The same, asleep until there is something.
    pub fn wait(&mut self) -> Result<usize, RdmaError> {
        loop {
            let taken = self.take()?;
            if taken > 0 {
                return Ok(taken);
            }
            self.peer.shared.completions.arm(WokenBy::Messages);
            // What came before the channel was armed does not ring.
            let taken = self.take()?;
            if taken > 0 {
                return Ok(taken);
            }
            if !self.peer.shared.completions.sleep(WAIT_MS) {
                return Err(broken("nothing comes"));
            }
        }
    }
}
