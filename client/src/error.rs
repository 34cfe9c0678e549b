//! What can go wrong, by who has to act on it: the caller of one operation (`SubmitError`, `IoError`) or
//! whoever opens images and talks to the metadata store (`AdminError`).

use reactor::CloseReason;
use thiserror::Error;
use wire::access::Denial;
use wire::frame::PROTOCOL_VERSION;
use wire::release::NODE_UPGRADE_STEP;
use wire::{Release, Status};

/// Why an operation was not accepted. Nothing has happened; the operation comes back to the caller.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[non_exhaustive]
pub enum SubmitError {
    /// Too much is in flight already: poll completions, then submit again.
    #[error("too many operations in flight")]
    Busy,
    /// Offset or length is not a multiple of 512.
    #[error("offset and length must be multiples of 512")]
    Unaligned,
    /// Length is zero.
    #[error("length is zero")]
    Empty,
    /// Longer than `MAX_IO_BYTES`.
    #[error("longer than {max} bytes", max = crate::bounds::MAX_IO_BYTES)]
    TooLong,
    /// The range ends past the end of the image.
    #[error("range ends past the end of the image ({size_bytes} bytes)")]
    OutOfRange {
        /// The image's size now.
        size_bytes: u64,
    },
    /// A read needs a buffer to which no other handle exists.
    #[error("the read buffer is shared")]
    BufferShared,
    /// The handle is closed or was never given out.
    #[error("image is not open")]
    NotOpen,
    /// The image, or the snapshot that is open, has been removed from the cluster.
    #[error("the image or snapshot was removed")]
    ImageRemoved,
    /// The image was opened for reading only, or deletion of objects was not asked for at `open`.
    #[error("operation is not allowed by the mode the image was opened with")]
    NotAllowed,
}

/// How an accepted operation failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[non_exhaustive]
pub enum IoError {
    /// `Options::io_timeout_ms` went by. A write may have happened, in whole, in part or not at all.
    #[error("timed out")]
    TimedOut,
    /// The pool is full, or the quota of the pool or of a key that owns the image is reached. Nodes answer both alike.
    #[error("no space left in the pool, or within a quota (`drystone usage` shows which)")]
    NoSpace,
    /// The device failed on every try.
    #[error("device I/O error")]
    Device,
    /// The bytes did not match their checksums on any try.
    #[error("checksum mismatch")]
    Corrupt,
    /// The node called the request invalid.
    #[error("refused as invalid")]
    Invalid,
    /// The node does not know the object, image or pool.
    #[error("not found")]
    NotFound,
    /// The image, or the snapshot that is open, was removed from the cluster meanwhile.
    #[error("the image or snapshot was removed")]
    ImageRemoved,
    /// Another client has taken the image: this one can only read it. Reads fail, too, if its contents were replaced.
    #[error("refused: another client has taken the image")]
    Fenced,
    /// The client's key does not allow it, or was removed.
    #[error("permission denied: the key does not allow it, or was removed")]
    Denied,
    /// A change was not answered, and repeating it could undo another client's write. As after a timeout, it may have happened.
    /// It occurs only after `enable_at_most_once`.
    #[error("outcome unknown: repeating the change could undo another client's write")]
    OutcomeUnknown,
    /// A scan has found more objects than it has room for: 4 TiB of an image.
    #[error("the scan has found more objects than it has room for")]
    TooManyFindings,
    /// Any other refusal.
    #[error("{}", refused_io(*.0))]
    Refused(Status),
}

impl IoError {
    /// The same as [`Self::Fenced`].
    pub const FENCED: Self = Self::Fenced;
    /// The same as [`Self::Denied`].
    pub const DENIED: Self = Self::Denied;
    /// The nodes belong to another metadata group or cluster now.
    pub(crate) const REJECTED: Self = Self::Refused(Status::OtherGroup);
}

const RESTART_ADVICE: &str = "if the metadata was rebuilt or restored, start this program again";

fn refused_io(status: Status) -> String {
    match status {
        Status::OtherGroup => {
            format!("refused: the nodes belong to another metadata group now; {RESTART_ADVICE}")
        }
        _ => format!("refused: {status}"),
    }
}

/// Why opening an image or a metadata request failed.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[non_exhaustive]
pub enum AdminError {
    /// No control address answered in time.
    #[error("no node of the cluster can be reached ({tried}){}", why(.last))]
    Unreachable {
        /// The addresses tried, separated by commas.
        tried: String,
        /// How the last attempt ended.
        last: Option<CloseReason>,
    },
    /// A node answered and the metadata store did not, in time.
    #[error("{}", no_answer(*.last))]
    NoAnswer {
        /// What it said last.
        last: Status,
    },
    /// An image cannot be held, because not all primaries of its pool have answered in time.
    #[error(
        "some placement groups of the image's pool do not serve, and all have to learn of its new writer"
    )]
    PoolNotServing,
    /// The client's key was refused, or does not allow the request.
    #[error("{}", denied(.at, *.denial))]
    Denied {
        /// The node's address.
        at: String,
        /// Why.
        denial: Denial,
    },
    /// The node refused the connection's greeting for another reason than the key.
    #[error("{}", refused(.at, *.status))]
    Refused {
        /// The node's address.
        at: String,
        /// The reason that it gave.
        status: Status,
    },
    /// The addresses lead to two clusters.
    #[error(
        "{one} and {other} belong to two clusters that were founded apart with the same cluster.id: name the nodes of one \
         of them only"
    )]
    TwoClusters {
        /// A node of one.
        one: String,
        /// A node of the other.
        other: String,
    },
    /// The node speaks another version of the protocol.
    #[error("the node at {at} speaks protocol {theirs}, this program {PROTOCOL_VERSION}: update {}", older(.theirs))]
    OtherVersion {
        /// The node's address.
        at: String,
        /// Its version.
        theirs: u8,
    },
    /// The node runs a release that this program does not work with.
    #[error("the node at {at} runs a release older than {}: {}", Release::FLOOR, NODE_UPGRADE_STEP)]
    NodeTooOld {
        /// The node's address.
        at: String,
    },
    /// No image or snapshot of that name.
    #[error("no such image")]
    NotFound,
    /// A snapshot was to be opened for writing.
    #[error("a snapshot can only be read: open it read-only, or clone it")]
    ReadOnly,
    /// The image is being removed.
    #[error("image is being removed")]
    Removing,
    /// The image is a standby, its data is still to come, or its import was cut off.
    #[error("image is a standby that is not promoted, or it is being imported, or its import was cut off")]
    Importing,
    /// Another client has the image for itself.
    #[error("{}", describe_holder(.program, *.pid, .host))]
    Held {
        /// Its host.
        host: String,
        /// Its process there.
        pid: u32,
        /// Its name.
        program: String,
        /// Since when, milliseconds since 1970.
        since_ms: u64,
    },
    /// The image was to be opened again for a user whose caches are stale.
    #[error(
        "fenced: another host has had the image since this program opened it, or the image was rolled back, made smaller or \
         imported into"
    )]
    Fenced,
    /// A restore of the metadata could not bring the image back.
    #[error("image is damaged: see `drystone status`")]
    Damaged,
    /// The request does not fit a control frame.
    #[error("request is larger than a control message may be")]
    TooLarge,
    /// The connection ended after a transaction was sent: it may have been applied.
    #[error("outcome unknown: the connection ended before the answer came")]
    OutcomeUnknown,
    /// The store's answer makes no sense (value that is not what its key says).
    #[error("unexpected answer of the metadata store at key {key}")]
    Malformed {
        /// The key.
        key: String,
    },
    /// Too many images are open.
    #[error("too many images are open")]
    TooManyImages,
}

fn denied(at: &str, denial: Denial) -> String {
    let advice = match denial {
        // These concern the request, whichever node has answered it.
        Denial::NoRight | Denial::NoRightToParent | Denial::Suspended => return denial.to_string(),
        Denial::NoKey => {
            ". Be root on a node, or name the file of a key in DRYSTONE_KEY_FILE; `drystone key create` makes one"
        }
        Denial::OpenCluster => ". DRYSTONE_KEY_FILE=none goes without the key",
        Denial::OtherCluster => ". Name the right one in DRYSTONE_KEY_FILE, or `none`",
        _ => "",
    };
    format!("refused at {at}: {denial}{advice}")
}

fn refused(at: &str, status: Status) -> String {
    let why = match status {
        Status::Busy => "this key has used up its share of connections".to_owned(),
        Status::OtherGroup => format!("{status}; {RESTART_ADVICE}"),
        _ => status.to_string(),
    };
    format!("the node at {at} refused the connection: {why}")
}

fn no_answer(last: Status) -> String {
    if last == Status::NoSpace {
        return "the metadata store has no space left".to_owned();
    }
    if last == Status::NotActive {
        return "the metadata store did not answer in time (last answer: it has no leader)".to_owned();
    }
    format!("the metadata store did not answer in time (last answer: {last})")
}

impl AdminError {
    /// The node at this address has refused the client's key.
    #[doc(hidden)]
    pub fn denied(at: impl ToString, denial: Denial) -> Self {
        Self::Denied { at: at.to_string(), denial }
    }

    /// The refusal that names an image's holder.
    pub(crate) fn held_by(hold: &placement::Hold) -> Self {
        let placement::Program { host, pid, program } = hold.program.clone();
        Self::Held { host, pid, program, since_ms: hold.since_ms }
    }

    /// Why the client's key was refused, if that is what happened.
    pub fn denial(&self) -> Option<Denial> {
        if let Self::Denied { denial, .. } = self { Some(*denial) } else { None }
    }

    /// Whether the image cannot be opened because a restore of the metadata could not bring it back.
    pub fn is_damaged(&self) -> bool {
        matches!(self, Self::Damaged)
    }
}

/// NBD carries a refusal only as text, and `parse_refusal` searches these words, also in programs of other releases. They never change.
fn describe_holder(program: &str, pid: u32, host: &str) -> String {
    format!("image is in use by {program}, process {pid} on {host}")
}

fn older(theirs: &u8) -> &'static str {
    if *theirs < PROTOCOL_VERSION { "the node" } else { "this program" }
}

fn why(last: &Option<CloseReason>) -> String {
    last.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default()
}

/// Reads a refusal that came only as text, as over NBD: [`AdminError::Held`] if it names the program that has this hold.
pub(crate) fn parse_refusal(text: &str, hold: placement::Hold) -> Option<AdminError> {
    let program = &hold.program;
    let is_named = text.contains(&describe_holder(&program.program, program.pid, &program.host));
    is_named.then(|| AdminError::held_by(&hold))
}
