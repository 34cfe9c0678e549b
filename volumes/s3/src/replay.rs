//! Changes that come a second time: what is stored of a reply, and how the reply is built again from that.

use crate::state::State;
use s3_protocol::{DeletedVersion, Op, Reply, StoredVersion, UploadId, VersionId};
use volume::Result;

// A stored reply is the id of a version or an upload. That of a deletion has these flags above it.
const IS_MARKER: u64 = 1 << 62;
const HAS_VERSION: u64 = 1 << 61;
const VERSION_MASK: u64 = HAS_VERSION - 1;

/// Whether a change can be applied again without harm.
pub(crate) fn is_idempotent(op: &Op) -> bool {
    matches!(op, Op::Complete { .. } | Op::Abandon(_) | Op::Reserve { .. } | Op::Renew(_))
}

/// What is stored of the reply to a change, unless that is idempotent.
pub(crate) fn stored_reply(op: &Op, reply: &Reply) -> Option<u64> {
    if is_idempotent(op) {
        return None;
    }

    match reply {
        Reply::Done => Some(0),
        Reply::Stored(stored) => Some(stored.version.0),
        Reply::Upload(upload) => Some(upload.0),
        Reply::Deleted(deleted) => {
            let mut stored = if deleted.is_marker { IS_MARKER } else { 0 };
            if let Some(version) = deleted.version {
                stored |= HAS_VERSION | (version.0 & VERSION_MASK);
            }
            Some(stored)
        }
        _ => None,
    }
}

impl State {
    /// Builds the reply to a change that was made before.
    pub(crate) fn replay(&self, op: &Op, stored: u64) -> Result<Reply> {
        let version = VersionId(stored & VERSION_MASK);
        let reply = match op {
            Op::Put { name, .. } | Op::Copy { name, .. } | Op::Change { name, .. } => match self
                .find(name, Some(version))?
            {
                Some(row) => Reply::Stored(self.receipt(&row)),
                // The version has been deleted since.
                None => Reply::Stored(StoredVersion { version, modified_ms: self.now_ms(), expiry: None }),
            },
            Op::Delete { version: requested, .. } => {
                let stored_version = if stored & HAS_VERSION != 0 { Some(version) } else { None };
                Reply::Deleted(DeletedVersion {
                    version: requested.or(stored_version),
                    is_marker: stored & IS_MARKER != 0,
                })
            }
            Op::CreateUpload { .. } => Reply::Upload(UploadId(stored)),
            _ => Reply::Done,
        };
        Ok(reply)
    }
}
