//! What can go wrong in administration, said so that a person knows what failed, why, and what to do.

mod in_use;
mod kind;
mod stream;
mod voters;

pub(crate) use in_use::client_in_words;
pub use in_use::{Described, InUse, SERVICE_PROGRAM, Silence, Silent, is_service};
pub use kind::Kind;
pub use stream::StreamError;
pub use voters::VotersProblem;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use thiserror::Error;

/// The error of any room. `Display` says what failed and why.
pub trait Failure: std::error::Error {
    /// What a program can act on.
    fn kind(&self) -> Kind;

    /// What a person can do about it.
    fn hint(&self) -> Option<String>;
}

/// A failure as programs get it.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ShownError {
    /// What a program can act on.
    pub kind: Kind,
    /// What sort of thing is missing, or exists already.
    pub subject: Option<String>,
    /// What failed, and why.
    pub message: String,
    /// What a person can do about it.
    pub hint: Option<String>,
}

impl ShownError {
    /// One without a subject and a hint.
    pub fn new(kind: Kind, message: String) -> Self {
        Self { kind, subject: None, message, hint: None }
    }

    /// Of the error of any room.
    pub fn of(error: &dyn Failure, subject: Option<&str>) -> Self {
        Self {
            kind: error.kind(),
            subject: subject.map(str::to_owned),
            message: error.to_string(),
            hint: error.hint(),
        }
    }
}

/// Why administration failed.
#[derive(Debug, Error)]
pub enum Error {
    /// No `--cluster`, no `DRYSTONE_CLUSTER`.
    #[error("no cluster given")]
    NoCluster,
    /// An address that is none, or whose host name has no address.
    #[error("'{text}' is not a usable address: {why}")]
    Address {
        /// As given.
        text: String,
        /// What is wrong.
        why: String,
    },
    /// The client library could not start in this process.
    #[error("cannot start the client: {0}")]
    Client(String),
    /// The same because the kernel refuses io_uring: no command can work on this host.
    #[error("cannot start the client: {0}")]
    NoRing(String),
    /// A metadata request failed.
    #[error("cannot {what}: {source}")]
    Admin {
        /// What was tried.
        what: String,
        /// Why it failed.
        source: client::AdminError,
    },
    /// Reading or writing image data failed.
    #[error("cannot {what} in the part from byte {offset}: {why}")]
    ImageIo {
        /// What was tried.
        what: &'static str,
        /// Where in the image.
        offset: u64,
        /// Why.
        why: String,
        /// The operation's own error, if it had one.
        cause: Option<client::IoError>,
    },
    /// Flattening waits for space.
    #[error("image {image} still depends on its parent: its pool is full")]
    Full {
        /// The clone.
        image: String,
    },
    /// A copy does not fit below `backfillfull`.
    #[error("cannot {what}: {why}")]
    NoRoom {
        /// What was asked.
        what: String,
        /// How much is lacking, and what is left of it.
        why: String,
    },
    /// The primaries did not say what an image holds.
    #[error("cannot ask the nodes what the image holds: {0}")]
    Scan(client::IoError),
    /// Something of that name does not exist.
    #[error("no {kind} named '{name}'")]
    NotFound {
        /// Pool, image, key.
        kind: &'static str,
        /// Its name.
        name: String,
    },
    /// No image has that name, and one in the trash had it.
    #[error("image {name} is in the trash, as {entry}")]
    InTrash {
        /// Its former name.
        name: String,
        /// Its name there.
        entry: String,
    },
    /// A request that is invalid or would do harm. The reason says what can be asked instead.
    #[error("cannot {what}: {why}")]
    Refused {
        /// What was asked.
        what: String,
        /// Why not.
        why: String,
    },
    /// It would be pulled away from under its users.
    #[error("cannot {what}: {why}")]
    InUse {
        /// What was asked.
        what: String,
        /// Who has it open, or may have.
        why: InUse,
    },
    /// A file system or a store has no leader that answers.
    #[error("cannot {what}, which needs a leader: {why}")]
    NoLeader {
        /// What was asked.
        what: String,
        /// Why it has none.
        why: String,
    },
    /// Something has failed inside a file system or a store.
    #[error("cannot {what}: {why}")]
    Inside {
        /// What was tried.
        what: String,
        /// Why it failed.
        why: String,
    },
    /// A source ended too early, or went on.
    #[error("cannot import all of it: {got} came, {expect} were expected")]
    Length {
        /// What came.
        got: String,
        /// What was to come.
        expect: String,
    },
    /// What is imported is not the bytes of a disk.
    #[error("cannot import {file}: it is {format}, not the plain bytes of a disk")]
    NotRaw {
        /// What was to be imported.
        file: String,
        /// What it is.
        format: crate::formats::Format,
        /// The command that makes it importable.
        convert: String,
    },
    /// The metadata voters could not be changed.
    #[error("cannot {what}: {problem}")]
    Voters {
        /// What was asked.
        what: String,
        /// Why not.
        problem: VotersProblem,
    },
    /// What was asked of pools or images cannot be.
    #[error(transparent)]
    Plan(#[from] meta::txn::AdminError),
    /// A compare-and-swap lost too often, or the given revision is not the present one.
    #[error("{what} was changed by somebody else meanwhile")]
    Changed {
        /// What.
        what: String,
    },
    /// A value in the metadata store that is not what its key says.
    #[error("the value of metadata key {key} is not what it should be: {problem}")]
    Schema {
        /// The key.
        key: String,
        /// The parser's complaint.
        problem: String,
    },
    /// Text that should be JSON.
    #[error("'{text}' is not JSON: {problem}")]
    NotJson {
        /// As given.
        text: String,
        /// The parser's complaint.
        problem: String,
    },
    /// Output that could not be made.
    #[error("cannot print as JSON: {0}")]
    Json(String),

    /// A stream is damaged, or does not fit its target.
    #[error(transparent)]
    Stream(#[from] StreamError),

    /// A file or stream.
    #[error("cannot {what}: {source}")]
    Io {
        /// What was tried.
        what: String,
        /// Why it failed.
        source: std::io::Error,
    },

    /// A core could not start, or a node ended by itself.
    #[error("node {node} cannot run: {why}")]
    Node {
        /// The node.
        node: wire::NodeId,
        /// Why.
        why: String,
    },
    /// A program that is needed and missing, or that failed.
    #[error("{program} {why}")]
    Program {
        /// Its name.
        program: String,
        /// What happened.
        why: String,
    },
    /// The same of fio.
    #[error("fio {0}")]
    Fio(String),
    /// Something did not happen in time.
    #[error("gave up after {seconds} s waiting for {what}")]
    TimedOut {
        /// What was awaited.
        what: String,
        /// How long.
        seconds: u64,
    },

    /// Ctrl-C or SIGTERM.
    #[error("interrupted")]
    Interrupted,
    /// Whoever returns this has said already what failed: there is nothing to add.
    #[error("it has been reported")]
    Reported,
}

impl Error {
    /// See [`Error::Refused`].
    pub fn refused(what: impl Into<String>, why: impl Into<String>) -> Self {
        Self::Refused { what: what.into(), why: why.into() }
    }

    /// See [`Error::Io`].
    pub fn io(what: impl Into<String>, source: std::io::Error) -> Self {
        Self::Io { what: what.into(), source }
    }

    /// See [`Error::NotFound`].
    pub fn not_found(kind: &'static str, name: impl ToString) -> Self {
        Self::NotFound { kind, name: name.to_string() }
    }

    /// See [`Error::TimedOut`].
    pub fn timed_out(what: impl Into<String>, limit: std::time::Duration) -> Self {
        Self::TimedOut { what: what.into(), seconds: limit.as_secs() }
    }

    /// What sort of thing is missing, or exists already.
    pub fn subject(&self) -> Option<&'static str> {
        use meta::txn::AdminError::{Exists, NotFound};
        match self {
            Self::NotFound { kind, .. } | Self::Plan(NotFound { kind, .. } | Exists { kind, .. }) => {
                Some(kind)
            }
            Self::InTrash { .. } => Some("image"),
            Self::NoRing(_) => Some("io_uring"),
            _ => None,
        }
    }

    /// An operation on an image has failed.
    pub fn image_io(what: &'static str, offset: u64, cause: client::IoError) -> Self {
        Self::ImageIo { what, offset, why: cause.to_string(), cause: Some(cause) }
    }

    /// Whether it is that of a block of which no copy could be read.
    pub fn is_lost_block(&self) -> bool {
        matches!(self, Self::ImageIo { cause: Some(client::IoError::Corrupt | client::IoError::Device), .. })
    }

    /// An operation on an image was not accepted.
    pub fn not_submitted(what: &'static str, offset: u64, error: client::SubmitError) -> Self {
        let cause = (error == client::SubmitError::ImageRemoved).then_some(client::IoError::ImageRemoved);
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
    fn kind(&self) -> Kind {
        kind::of(self)
    }

    fn hint(&self) -> Option<String> {
        Some(match self {
            Self::NoCluster => {
                "name any node's control address: --cluster HOST:PORT, or DRYSTONE_CLUSTER in the environment. A host with a \
                 readable /etc/drystone/node.toml needs neither".into()
            }
            Self::Address { .. } => "write HOST:PORT, like 10.0.0.1:7700 or node1:7700".into(),
            Self::Admin { source: client::AdminError::Unreachable { .. }, .. } => {
                "is a node running there (`drystone node`), is this its control address, and does a firewall let the port through?".into()
            }
            Self::Admin { source: client::AdminError::NoAnswer { last: wire::Status::NoSpace }, .. } => {
                "the metadata is full: remove pools, images or snapshots that are not needed, or see docs/growing.md".into()
            }
            Self::Admin { source: client::AdminError::NoAnswer { .. }, .. } => {
                "more than half of the voters must be running: start the missing nodes. If they run, this node's log says why \
                 it cannot reach them".into()
            }
            Self::Admin {
                source: client::AdminError::Refused { status: wire::Status::NoMetadata, .. }, ..
            } => "start the voters that are missing; where all have lost their metadata, `drystone meta rebuild` makes \
                  it again from the disks"
                .into(),
            Self::Admin { source: client::AdminError::Removing, .. } => {
                "`drystone image rm` again finishes the removal".into()
            }
            Self::Admin { source: client::AdminError::Importing, .. }
            | Self::Plan(meta::txn::AdminError::Importing { .. }) => {
                "`drystone image ls` shows whether the import is still running, and what to do if not".into()
            }
            Self::InUse { why, .. } if why.users.iter().any(is_service) => stop_hint(&why.image)?,
            Self::Plan(meta::txn::AdminError::Layers(meta::txn::snapshots::LayerError::InUse(image))) => stop_hint(image)?,
            Self::Plan(meta::txn::AdminError::NotFound { kind: "pool", name, .. }) if name == "fs" => {
                "among images, fs/NAME is a file system: `drystone fs create` makes one".into()
            }
            Self::Plan(meta::txn::AdminError::NotFound { kind: "pool", name, .. }) if name == "s3" => {
                "among images, s3/NAME is a store: `drystone s3 create` makes one".into()
            }
            Self::InUse { why, .. } if !why.may_force => {
                "close it there first (a machine that has died is forgotten within 10 s)".into()
            }
            Self::InUse { why, .. } if why.users.is_empty() => {
                "try again when these nodes answer, or are updated; --force does not ask them".into()
            }
            Self::InUse { .. } => {
                "close it there first (a machine that has died is forgotten within 10 s); --force takes it away \
                 all the same, and whoever uses it gets errors"
                    .into()
            }
            Self::NotRaw { convert, .. } => format!("{convert}   # or --raw: byte by byte all the same"),
            Self::NotFound { kind, .. } | Self::Plan(meta::txn::AdminError::NotFound { kind, .. }) => {
                format!("`{}` shows what there is", listing_of(kind)?)
            }
            Self::InTrash { entry, .. } => {
                format!("`drystone trash restore {entry}` brings it back; as {entry} it can also be exported or cloned")
            }
            Self::Plan(meta::txn::AdminError::NotEmpty { .. }) => "`drystone image ls --all` shows them, with those in the trash, `drystone fs ls` the file systems, and `drystone s3 ls` the stores".into(),
            Self::Plan(meta::txn::AdminError::Shrinks { .. }) => "--shrink allows a smaller size".into(),
            Self::NoRoom { .. } => "see `drystone explain full`".into(),
            Self::Full { .. } => "see `drystone explain full`; the cluster continues when there is room".into(),
            Self::ImageIo { cause: Some(cause), .. } | Self::Scan(cause) => image_hint(*cause)?.into(),
            Self::TimedOut { .. } => {
                "`drystone status` shows how far things are; a busy machine may only need longer: try again".into()
            }
            Self::Node { .. } => {
                "`drystone doctor` checks this host; the node's log says more (`journalctl -u drystone`)".into()
            }
            Self::Io { source, .. } => io_hint(source.kind())?.into(),
            Self::Plan(meta::txn::AdminError::NoRoom { .. } | meta::txn::AdminError::TooFull { .. }) => {
                "undrain another node or add one; --primaries-only is enough for maintenance".into()
            }
            Self::Plan(meta::txn::AdminError::LastCopy { .. }) => {
                "nothing was changed. `drystone explain pg` says where the copies are".into()
            }
            Self::Voters { problem, .. } => problem.hint()?.into(),
            Self::Changed { .. } => "look at it again and repeat the command if it still makes sense".into(),
            Self::Stream(problem) => problem.hint()?,
            Self::Fio(_) => {
                "apt-get install fio (the engine fits the versions of Debian 12 and 13)".into()
            }
            _ => return None,
        })
    }
}

/// How the services are made to close an image, if it is a volume.
fn stop_hint(image: &str) -> Option<String> {
    let (kind, own) = meta::txn::files::split(image)?;
    let (command, word) = (kind.command(), meta::txn::last_word(own));
    let first =
        if kind == placement::files::Kind::FileSystem { "end its FUSE mounts first. Then " } else { "" };
    Some(format!(
        "{first}`drystone {command} stop {word}` has the services close it, and `drystone {command} start {word}` ends that. \
         If it is stopped already, that service hangs: end its process"
    ))
}

/// The command that lists things of a kind.
fn listing_of(kind: &str) -> Option<&'static str> {
    Some(match kind {
        "image" => "drystone image ls",
        meta::txn::files::NOUN => "drystone fs ls",
        meta::txn::files::STORE_NOUN => "drystone s3 ls",
        "bucket" => "drystone s3 bucket ls",
        "access key" | "S3 user" => "drystone s3 key ls",
        "export" => "drystone fs exports",
        "snapshot" => "drystone snap ls",
        "trash entry" => "drystone trash ls",
        "pool" => "drystone pool ls",
        "placement group" => "drystone pg ls",
        "disk" => "drystone disk ls",
        "node" => "drystone node ls",
        "rack" | "room" | "site" => "drystone node tree",
        meta::txn::access::CLIENT_KEY => "drystone key ls",
        "key" => "drystone meta get / --keys",
        _ => return None,
    })
}

/// What a person can do about a failed operation on an image.
fn image_hint(cause: client::IoError) -> Option<&'static str> {
    use client::IoError;
    Some(match cause {
        IoError::NoSpace => "`drystone explain full` says what takes the space",
        IoError::Corrupt | IoError::Device => {
            "no copy of this block could be read: `drystone status` names what is damaged, and the way out. \
             `drystone image export … --skip-lost` saves the rest"
        }
        IoError::ImageRemoved | IoError::NotFound => {
            "`drystone snap ls` and `drystone image ls --all` show what is left"
        }
        IoError::FENCED => "another host has taken the image: `drystone image ls` says who has it open",
        IoError::Invalid | IoError::TOO_MANY_FINDINGS => return None,
        IoError::TimedOut | IoError::Refused(_) => {
            "`drystone status` says what does not serve; repeat the command when all does"
        }
    })
}

/// What a person can do about an error of the operating system; nothing where its own words say it all.
fn io_hint(kind: ErrorKind) -> Option<&'static str> {
    Some(match kind {
        ErrorKind::NotFound => "is the path right, and is the file system mounted?",
        ErrorKind::PermissionDenied => "run it as root, or as a user who may",
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge => {
            "make room there, or choose another place"
        }
        ErrorKind::AlreadyExists => "choose another name, or remove that file first",
        ErrorKind::IsADirectory => "name a file",
        ErrorKind::ReadOnlyFilesystem => "mount it writable, or choose another place",
        ErrorKind::AddrInUse => "something else listens there: `ss -ltnp` says what",
        ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset | ErrorKind::TimedOut => {
            "`drystone status` says whether the node is up"
        }
        // Whoever read the output has seen enough.
        ErrorKind::BrokenPipe => return None,
        _ => "`dmesg` may say more, if a device is at fault",
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_of_the_system_and_the_cluster_say_what_to_do_next() {
        let io = |kind: ErrorKind| Error::Io { what: "open x".into(), source: kind.into() };
        let image_io = |cause| Error::image_io("read", 0, cause);
        for (error, next) in [
            (io(ErrorKind::PermissionDenied), "as root"),
            (io(ErrorKind::StorageFull), "make room"),
            (io(ErrorKind::AlreadyExists), "another name"),
            (io(ErrorKind::Other), "dmesg"),
            (image_io(client::IoError::TimedOut), "what does not serve"),
            (image_io(client::IoError::Corrupt), "what is damaged"),
            (image_io(client::IoError::NoSpace), "drystone explain full"),
            (image_io(client::IoError::ImageRemoved), "drystone snap ls"),
            (Error::TimedOut { what: "x".into(), seconds: 1 }, "drystone status"),
            (Error::Node { node: wire::NodeId(1), why: "x".into() }, "drystone doctor"),
            (Error::NotFound { kind: "disk", name: "x".into() }, "drystone disk ls"),
        ] {
            let hint = error.hint().unwrap_or_default();
            assert!(hint.contains(next), "{error}: {hint}");
        }
        assert_eq!(io(ErrorKind::BrokenPipe).hint(), None, "`drystone … | head` is nobody's mistake");
    }
}
