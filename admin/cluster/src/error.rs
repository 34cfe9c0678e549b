//! What can go wrong in administration, said so that a person knows what failed, why, and what to do.

mod hint;
mod in_use;
mod kind;
mod stream;
mod voters;

pub(crate) use in_use::describe_client;
pub use in_use::{DisplayUser, InUse, NoReplyReason, SERVICE_PROGRAM, SilentNode, is_service};
pub use kind::{Code, Kind};
pub use stream::StreamError;
pub use voters::VotersProblem;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// The interface of the errors of all administrative crates. `Display` says what failed and why.
pub trait Failure: std::error::Error {
    /// The category that a program can act on.
    fn kind(&self) -> Kind;

    /// The exact cause, where a program has to tell it from others of its kind.
    fn code(&self) -> Option<Code> {
        None
    }

    /// What the user can do about the error.
    fn hint(&self) -> Option<String>;
}

/// A failure in machine-readable form.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ShownError")]
pub struct ErrorReport {
    /// The category of the failure. Programs should act on this, not on the message.
    pub kind: Kind,
    /// The exact cause, for the few failures that programs have to tell from others of their kind. Otherwise null.
    pub code: Option<Code>,
    /// The type of the resource that is missing or exists already, such as `image` or `pool`.
    pub subject: Option<String>,
    /// What failed, and why.
    pub message: String,
    /// What the user can do about the failure.
    pub hint: Option<String>,
}

impl ErrorReport {
    pub fn new(kind: Kind, message: String) -> Self {
        Self { kind, code: None, subject: None, message, hint: None }
    }

    pub fn of(error: &dyn Failure, subject: Option<&str>) -> Self {
        Self {
            kind: error.kind(),
            code: error.code(),
            subject: subject.map(str::to_owned),
            message: error.to_string(),
            hint: error.hint(),
        }
    }
}

/// Why administration failed. In most variants `what` is the action, worded to follow "cannot", and `why` is the reason.
#[derive(Debug, Error)]
pub enum Error {
    /// Neither `--cluster` nor `DRYSTONE_CLUSTER` is set.
    #[error("no cluster given")]
    NoCluster,

    /// An address is malformed, or its host name does not resolve.
    #[error("'{text}' is not a usable address: {why}")]
    Address { text: String, why: String },

    /// The client library could not start in this process.
    #[error("cannot start the client: {0}")]
    Client(String),

    /// The kernel refuses io_uring, so no command can work on this host.
    #[error("cannot start the client: {0}")]
    NoRing(String),

    /// A metadata request failed.
    #[error("cannot {what}: {source}")]
    Admin { what: String, source: client::AdminError },

    /// Reading or writing image data failed.
    #[error("cannot {what} in the part from byte {offset}: {why}")]
    ImageIo {
        what: &'static str,
        offset: u64,
        why: String,
        /// The operation's own error, if it had one.
        cause: Option<client::IoError>,
    },

    /// Flattening waits for space.
    #[error("image {image} still depends on its parent: {why}")]
    Full { image: String, why: String },

    /// Something does not fit in a pool or a quota.
    #[error("cannot {what}: {why}")]
    NoRoom { what: String, why: String },

    /// The primaries did not say what an image holds.
    #[error("cannot ask the nodes what the image holds: {0}")]
    Scan(client::IoError),

    /// Something of that name does not exist.
    #[error("no {kind} named '{name}'")]
    NotFound {
        /// The type of the resource, such as "pool" or "image".
        kind: &'static str,
        name: String,
    },

    /// No image has that name, but a file system or a store has, which commands on images know by its prefix.
    #[error("no image named '{name}'")]
    LacksPrefix { name: String, kind: placement::files::Kind },

    /// No image has that name, and one in the trash had it.
    #[error("image {name} is in the trash, as {entry}")]
    InTrash {
        /// The image's former name.
        name: String,
        /// The image's name in the trash.
        entry: String,
    },

    /// A request that is invalid or would do harm. The reason says what can be asked instead.
    #[error("cannot {what}: {why}")]
    Refused { what: String, why: String },

    /// The request would take an image away from clients that have it open.
    #[error("cannot {what}: {why}")]
    InUse { what: String, why: InUse },

    /// A file system or a store has no leader that answers.
    #[error("cannot {what}, which needs a leader: {why}")]
    NoLeader { what: String, why: String },

    /// Something has failed inside a file system or a store.
    #[error("cannot {what}: {why}")]
    Volume { what: String, why: String },

    /// The source of an import is shorter or longer than expected.
    #[error("cannot import all of it: {got} came, {expect} were expected")]
    Length { got: String, expect: String },

    /// The source of an import is not a raw disk image.
    #[error("cannot import {file}: it is {format}, not the plain bytes of a disk")]
    NotRaw {
        file: String,
        format: crate::formats::ContainerFormat,
        /// The command that makes it importable.
        convert: String,
    },

    /// The metadata voters could not be changed.
    #[error("cannot {what}: {problem}")]
    Voters { what: String, problem: VotersProblem },

    /// Planning a transaction was refused.
    #[error(transparent)]
    Plan(#[from] meta::txn::AdminError),

    /// Some of the work has failed, for reasons that are not the request's.
    #[error("cannot {what}: {why}")]
    Incomplete { what: String, why: String },

    /// A compare-and-swap lost too often, or the given revision is not the present one.
    #[error("{what} was changed by somebody else meanwhile")]
    Changed { what: String },

    /// A metadata value does not match the schema of its key.
    #[error("the value of metadata key {key} is not what it should be: {problem}")]
    Schema { key: String, problem: String },

    /// The user's input is not valid JSON.
    #[error("'{text}' is not JSON: {problem}")]
    NotJson { text: String, problem: String },

    /// A result could not be serialised.
    #[error("cannot print as JSON: {0}")]
    Json(String),

    /// A stream is damaged, or does not fit its target.
    #[error(transparent)]
    Stream(#[from] StreamError),

    /// A request to another site has failed. The usual hints would be taken for advice about this one.
    #[error("{message}")]
    OtherSite { kind: Kind, message: String, hint: Option<String> },

    /// A system call failed.
    #[error("cannot {what}: {source}")]
    Io { what: String, source: std::io::Error },

    /// A core could not start, or a node ended by itself.
    #[error("node {node} cannot run: {why}")]
    Node { node: wire::NodeId, why: String },

    /// An external program is missing, or has failed.
    #[error("{program} {why}")]
    Program { program: String, why: String },

    /// fio is missing, or has failed.
    #[error("fio {0}")]
    Fio(String),

    /// Something did not happen in time.
    #[error("gave up after {seconds} s waiting for {what}")]
    TimedOut { what: String, seconds: u64 },

    /// The work was cancelled, for example by Ctrl-C or SIGTERM.
    #[error("interrupted")]
    Interrupted,

    /// The failure was reported already, so the caller prints nothing more.
    #[error("it has been reported")]
    Reported,
}

impl Error {
    pub fn refused(what: impl Into<String>, why: impl Into<String>) -> Self {
        Self::Refused { what: what.into(), why: why.into() }
    }

    pub fn io(what: impl Into<String>, source: std::io::Error) -> Self {
        Self::Io { what: what.into(), source }
    }

    pub fn not_found(kind: &'static str, name: impl ToString) -> Self {
        Self::NotFound { kind, name: name.to_string() }
    }

    pub fn timed_out(what: impl Into<String>, limit: std::time::Duration) -> Self {
        Self::TimedOut { what: what.into(), seconds: limit.as_secs() }
    }

    /// The type of the resource that is missing or exists already.
    pub fn subject(&self) -> Option<&'static str> {
        use meta::txn::AdminError::{Exists, NotFound};
        match self {
            Self::NotFound { kind, .. } | Self::Plan(NotFound { kind, .. } | Exists { kind, .. }) => {
                Some(kind)
            }
            Self::InTrash { .. } | Self::LacksPrefix { .. } => Some("image"),
            Self::NoRing(_) => Some("io_uring"),
            _ => None,
        }
    }

    /// An operation on an image has failed.
    pub fn image_io(what: &'static str, offset: u64, cause: client::IoError) -> Self {
        Self::ImageIo { what, offset, why: cause.to_string(), cause: Some(cause) }
    }

    /// Whether a read failed because no copy of a block is readable.
    pub fn is_lost_block(&self) -> bool {
        matches!(self, Self::ImageIo { cause: Some(client::IoError::Corrupt | client::IoError::Device), .. })
    }

    /// Whether a write failed because the pool is full or a quota is reached.
    pub fn is_out_of_space(&self) -> bool {
        matches!(self, Self::ImageIo { cause: Some(client::IoError::NoSpace), .. })
    }

    /// An operation on an image was not accepted.
    pub fn not_submitted(what: &'static str, offset: u64, error: client::SubmitError) -> Self {
        let cause = match error {
            client::SubmitError::ImageRemoved => Some(client::IoError::ImageRemoved),
            _ => None,
        };
        Self::ImageIo { what, offset, why: error.to_string(), cause }
    }
}

impl From<meta::txn::access::AccessRefusal> for Error {
    fn from(refusal: meta::txn::access::AccessRefusal) -> Self {
        Self::Plan(refusal.into())
    }
}

impl From<serde_json::Error> for Error {
    fn from(error: serde_json::Error) -> Self {
        Self::Json(error.to_string())
    }
}

impl From<support_os::Error> for Error {
    fn from(error: support_os::Error) -> Self {
        match error {
            support_os::Error::Io { what, source } => Self::Io { what, source },
            support_os::Error::Program { program, why } => Self::Program { program, why },
            support_os::Error::Interrupted => Self::Interrupted,
        }
    }
}

/// [`support_os::error::doing`], for results with this crate's error.
pub fn doing(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> Error {
    |source| support_os::error::doing(what)(source).into()
}

/// [`support_os::error::at`], for results with this crate's error.
pub fn at<'a>(verb: &'a str, path: &'a std::path::Path) -> impl Fn(std::io::Error) -> Error + Copy + 'a {
    move |source| support_os::error::at(verb, path)(source).into()
}

impl Failure for Error {
    fn code(&self) -> Option<Code> {
        matches!(self, Self::Changed { .. }).then_some(Code::Changed)
    }

    fn kind(&self) -> Kind {
        kind::of(self)
    }

    fn hint(&self) -> Option<String> {
        hint::of(self)
    }
}

impl From<admin_rbd::DiffError> for Error {
    fn from(error: admin_rbd::DiffError) -> Self {
        StreamError::Rbd(error).into()
    }
}
