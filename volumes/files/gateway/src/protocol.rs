//! The protocol of file systems, as the hub needs it.

use files_protocol::{Answer, Body, Call, Change, Create, Error, Handle, Op, Reply};
use placement::files::Kind;
use reactor::invariant::OrBug;
use volume_client::{Durability, LogEvent, Protocol, Replay, ReplayKey, VolumeRef, WaitMode};

/// The permissions were checked when the file was first opened.
const REOPEN: Op = Op::Open { read: false, write: false };

#[derive(Clone, Copy, Debug)]
pub struct FilesProtocol;

impl Protocol for FilesProtocol {
    type Call = Call;
    type Reply = Reply;
    type Error = Error;

    const KIND: Kind = Kind::FileSystem;
    const VERSION: u8 = files_protocol::VERSION;
    const UNSUPPORTED: Error = Error::Unsupported;
    const DENIED: Error = Error::Denied;
    const READ_ONLY: Error = Error::ReadOnly;
    const WAIT_MODE: WaitMode = WaitMode::Poll;

    fn is_long_running(call: &Call) -> bool {
        matches!(call.op, Op::SetQuota { .. })
    }

    fn settles_state(call: &Call) -> bool {
        call.op.settles_state()
    }

    fn take_durability(call: &Call, answer: &mut Answer) -> Option<Durability> {
        let reply = answer.as_mut().ok().filter(|_| call.op.changes_client_state())?;
        match reply.body {
            Body::Applied(false) => {
                reply.body = Body::None;
                Some(Durability::Volatile)
            }
            Body::None => Some(Durability::Stored),
            _ => None,
        }
    }

    fn log_event(call: &Call, answer: &Answer) -> Option<LogEvent<Call, Error>> {
        match (&call.op, answer) {
            (Op::Sync, Ok(_)) => Some(LogEvent::Synced),
            (Op::Replay { .. }, Err(error)) => Some(LogEvent::ReplayFailed(*error)),
            (_, Ok(Reply { body: Body::Changed(Change { receipt: Some(receipt), .. }), .. })) => {
                let op = volume::codec::encode(&call.op.clone().into_plain()).ok().or_bug()?;
                let bytes = op.capacity();

                let replay = Call {
                    credentials: call.credentials.clone(),
                    handle: call.handle,
                    op: Op::Replay { receipt: receipt.clone(), op },
                };
                Some(LogEvent::Uncommitted { replay, bytes })
            }
            _ => None,
        }
    }

    /// Opens and closes are replayed, and only a client's last one for each file: an earlier close could destroy an unlinked file
    /// that is open again.
    fn replay_of(call: Call, answer: &Answer) -> Option<Replay<Call>> {
        let Ok(reply) = answer else { return None };

        let replayed = match call.op {
            Op::Open { .. } => Call { op: REOPEN, ..call },
            Op::Create(Create { open: true, .. }) => Call { handle: reply.child?.handle, op: REOPEN, ..call },
            Op::AddShare(_) | Op::DowngradeShare(_) if reply.body == Body::None => call,
            Op::Delegate { .. } if reply.body == Body::Applied(true) => call,
            Op::Close => call,
            _ => return None,
        };

        let client = replayed.credentials.client.map(|client| client.0);
        let key = ReplayKey { client, resource: replayed.handle.inode.0 };
        Some(Replay { key, call: replayed })
    }
}

/// The file system or snapshot that a file is in.
pub(crate) fn volume_of(handle: Handle) -> VolumeRef {
    VolumeRef { image: handle.image, snapshot: handle.snapshot }
}
