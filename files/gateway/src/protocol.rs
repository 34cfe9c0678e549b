//! What differs between the kinds of volumes on the way to their leaders.

use files_protocol::{Answer, Body, Call, Create, Error, Op, Reply};
use placement::files::Kind;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The messages between gateways and the leaders of one kind.
pub trait Protocol: 'static {
    /// A request.
    type Call: Clone + Serialize + DeserializeOwned + Send;
    /// What it gives.
    type Reply: Serialize + DeserializeOwned + Send;
    /// Why it is refused.
    type Error: Copy + Serialize + DeserializeOwned + Send;

    /// Of the volumes.
    const KIND: Kind;
    /// Goes before each call. No two kinds have the same.
    const VERSION: u8;
    /// The other side's release does not know the message.
    const UNSUPPORTED: Self::Error;
    /// The cluster's key gives no right to the volume.
    const DENIED: Self::Error;
    /// It gives none to change it.
    const READ_ONLY: Self::Error;
    /// Its gateways sleep in another loop than their station's.
    const SLEEPS_ELSEWHERE: bool = false;

    /// If a leader answers a call before it is durable: what the next leader is told. Only the last call of each subject is.
    fn to_repeat(_call: Self::Call, _answer: &AnswerOf<Self>) -> Option<(Subject, Self::Call)> {
        None
    }
}

/// What comes back.
pub type AnswerOf<P> = Result<<P as Protocol>::Reply, <P as Protocol>::Error>;
/// Who has asked, and about what.
pub type Subject = (Option<u64>, u64);

/// That of file systems.
#[derive(Clone, Copy, Debug)]
pub struct FileSystems;

impl Protocol for FileSystems {
    type Call = Call;
    type Reply = Reply;
    type Error = Error;

    const KIND: Kind = Kind::FileSystem;
    const VERSION: u8 = files_protocol::VERSION;
    const UNSUPPORTED: Error = Error::Unsupported;
    const DENIED: Error = Error::Denied;
    const READ_ONLY: Error = Error::ReadOnly;

    /// Opens and closes. A close before the last call could destroy a file without a name.
    fn to_repeat(call: Call, answer: &Answer) -> Option<(Subject, Call)> {
        let (reply, open) = (answer.as_ref().ok()?, Op::Open { read: false, write: false });
        let (at, op) = match call.op {
            Op::Open { .. } => (call.at, open),
            op @ (Op::AddShare(_) | Op::DowngradeShare(_)) if reply.body == Body::None => (call.at, op),
            Op::Close => (call.at, Op::Close),
            Op::Create(Create { open: true, .. }) => (reply.child?.handle, open),
            _ => return None,
        };
        Some(((call.who.client.map(|client| client.0), at.inode.0), Call { who: call.who, at, op }))
    }
}
