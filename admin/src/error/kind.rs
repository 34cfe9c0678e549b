//! Why something failed, for programs.

use super::Error;
use client::{AdminError as Asking, IoError};
use meta::split::SplitRefusal;
use meta::txn::AdminError as Planning;
use meta::txn::access::AccessRefusal;
use meta::txn::files::FilesRefusal;
use meta::txn::layout::LayoutRefusal;
use meta::txn::snapshots::LayerError;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What a program can act on. docs/errors.md says what each means.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ErrorKind")]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    NotFound,
    Exists,
    InUse,
    Protected,
    Unreachable,
    Full,
    Busy,
    OldNode,
    Invalid,
    Denied,
    #[serde(other)]
    Failed,
}

pub(super) fn of(error: &Error) -> Kind {
    match error {
        Error::NotFound { .. }
        | Error::InTrash { .. }
        | Error::Scan(IoError::ImageRemoved | IoError::NotFound) => Kind::NotFound,
        Error::InUse { .. } => Kind::InUse,
        Error::TimedOut { .. } | Error::NoLeader { .. } | Error::Scan(IoError::TimedOut) => Kind::Unreachable,
        Error::Full { .. } | Error::NoRoom { .. } => Kind::Full,
        Error::ImageIo { cause: Some(IoError::NoSpace), .. } => Kind::Full,
        Error::ImageIo { cause: Some(IoError::DENIED), .. } | Error::Scan(IoError::DENIED) => Kind::Denied,
        Error::Admin { source, .. } if source.denial().is_some() => Kind::Denied,
        Error::Changed { .. } => Kind::Busy,
        Error::Stream(problem) => problem.kind(),
        Error::Voters { problem, .. } => problem.kind(),
        Error::Refused { .. }
        | Error::Length { .. }
        | Error::NotRaw { .. }
        | Error::NotJson { .. }
        | Error::NoCluster
        | Error::Address { .. } => Kind::Invalid,
        Error::Admin { source, .. } => match source {
            Asking::NotFound => Kind::NotFound,
            Asking::Held { .. } | Asking::Fenced => Kind::InUse,
            Asking::NoAnswer { last: wire::Status::NoSpace } => Kind::Full,
            Asking::NoAnswer { last: wire::Status::Invalid } => Kind::Invalid,
            Asking::Unreachable { .. }
            | Asking::NoAnswer { .. }
            | Asking::OutcomeUnknown
            | Asking::Refused { .. } => Kind::Unreachable,
            Asking::Removing | Asking::Importing => Kind::Busy,
            Asking::CannotHold => Kind::OldNode,
            Asking::ReadOnly | Asking::TooLarge => Kind::Invalid,
            _ => Kind::Failed,
        },
        Error::Plan(refusal) => match refusal {
            Planning::NotFound { .. } => Kind::NotFound,
            Planning::Denied(_) => Kind::Denied,
            Planning::Exists { .. } => Kind::Exists,
            Planning::NotEmpty { .. }
            | Planning::Layers(LayerError::InUse(_) | LayerError::PoolOfParent { .. }) => Kind::InUse,
            Planning::Layers(LayerError::Protected(_)) => Kind::Protected,
            Planning::TooFull { .. } | Planning::Layers(LayerError::TooManySnapshots(_)) => Kind::Full,
            Planning::Removing { .. }
            | Planning::Importing { .. }
            | Planning::Shrinking { .. }
            | Planning::Layers(LayerError::Shrinking(_) | LayerError::Restored) => Kind::Busy,
            Planning::Layers(LayerError::OldNode(..) | LayerError::OldSchedules(..)) => Kind::OldNode,
            Planning::Files(FilesRefusal::OldNode(..) | FilesRefusal::KnowsNoStores(..)) => Kind::OldNode,
            Planning::Files(FilesRefusal::PortTaken(_)) => Kind::InUse,
            Planning::Code(meta::txn::codes::CodeRefusal::OldNode(..)) => Kind::OldNode,
            Planning::Access(AccessRefusal::InUse(_) | AccessRefusal::TooManySecrets(_)) => Kind::InUse,
            Planning::Access(AccessRefusal::Changed(_) | AccessRefusal::Unfinished) => Kind::Busy,
            Planning::Access(AccessRefusal::OldNodes(_)) => Kind::OldNode,
            Planning::Access(AccessRefusal::TooManyKeys) => Kind::Full,
            Planning::Layout(LayoutRefusal::OldNode(..)) => Kind::OldNode,
            Planning::Layout(LayoutRefusal::TooFull { .. }) => Kind::Full,
            Planning::Split(SplitRefusal::OldNode(..)) => Kind::OldNode,
            Planning::Split(SplitRefusal::Busy { .. } | SplitRefusal::Restored) => Kind::Busy,
            Planning::Store(_) => Kind::Unreachable,
            Planning::Damaged(_) | Planning::Unreadable(_) => Kind::Failed,
            _ => Kind::Invalid,
        },
        _ => Kind::Failed,
    }
}
