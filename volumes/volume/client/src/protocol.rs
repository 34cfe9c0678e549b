//! The messages between gateways and leaders, as far as they differ between the kinds of volumes.

use crate::WaitMode;
use placement::files::Kind;
use reactor::{ConnId, Env, frames};
use serde::Serialize;
use serde::de::DeserializeOwned;
use wire::{FrameKind, Header};

/// The messages between gateways and the leaders of one kind of volume.
pub trait Protocol: 'static {
    type Call: Clone + Serialize + DeserializeOwned + Send;
    type Reply: Serialize + DeserializeOwned + Send;
    type Error: Copy + Serialize + DeserializeOwned + Send;

    const KIND: Kind;
    /// The byte that precedes each call. No two kinds have the same.
    const VERSION: u8;
    /// The error for a message that the receiver's release does not know.
    const UNSUPPORTED: Self::Error;
    /// The error for a cluster key that has no right to the volume.
    const DENIED: Self::Error;
    /// The error for a change under a cluster key that may only read.
    const READ_ONLY: Self::Error;
    /// How the threads of this protocol's gateways wait for events.
    const WAIT_MODE: WaitMode;

    /// Whether a sound leader may work on this call for any time. Long polls are not among these: they are answered every second.
    fn is_long_running(_call: &Self::Call) -> bool {
        false
    }

    /// Whether the call only keeps or ends what its client holds, and so also goes to a closed volume.
    fn settles_state(_call: &Self::Call) -> bool {
        false
    }

    /// Takes out of an answer what it says about the call's durability.
    fn take_durability(_call: &Self::Call, _answer: &mut AnswerOf<Self>) -> Option<Durability> {
        None
    }

    /// A leader answers some calls before they are durable. For those, this returns the call that restores their effect at the
    /// next leader.
    fn replay_of(_call: Self::Call, _answer: &AnswerOf<Self>) -> Option<Replay<Self::Call>> {
        None
    }

    /// What an answer means for the [`ChangeLog`](crate::ChangeLog).
    fn log_event(_call: &Self::Call, _answer: &AnswerOf<Self>) -> Option<LogEvent<Self::Call, Self::Error>> {
        None
    }
}

pub enum LogEvent<C, E> {
    /// This call makes the change again. It has that many bytes on the heap.
    Uncommitted {
        replay: C,
        bytes: usize,
    },
    /// All changes that were answered earlier are durable.
    Synced,
    ReplayFailed(E),
}

pub type AnswerOf<P> = Result<<P as Protocol>::Reply, <P as Protocol>::Error>;

/// What becomes of the effect of a call that has succeeded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Durability {
    /// The leader has stored it, or is about to.
    Stored,
    /// The leader only reads, so the next one needs the call again, however late it comes.
    Volatile,
}

/// A call to send to the next leader after a takeover. Only the latest one for each key is sent.
pub struct Replay<C> {
    pub key: ReplayKey,
    pub call: C,
}

/// The state that a replayed call restores: that of one client for one resource, such as a file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ReplayKey {
    pub client: Option<u64>,
    pub resource: u64,
}

/// Queues a call or an answer on a connection, and returns whether that has succeeded.
#[must_use = "a connection that has lost a message must be closed"]
pub fn send_message(env: &mut dyn Env, conn: ConnId, call_id: u64, message: &impl Serialize) -> bool {
    let Ok(bytes) = volume::codec::encode(message) else { return false };
    let Some(frame) = frames::attach(Header::new(FrameKind::Control, call_id), &bytes) else { return false };

    env.send(conn, frame).is_ok()
}
