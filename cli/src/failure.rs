//! Why a command failed, for programs. Every failure has exit code 1; with `--json` this is the last line of standard error.

use crate::cmd::map::problem::MapError;
use crate::error::CliError;
use client::{AdminError as Asking, IoError};
use control::admin::AdminError as Planning;
use control::admin::snapshots::LayerError;
use serde::{Deserialize, Serialize};

/// What a program can act on. docs/snapshots.md says what each means.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "the manual has the table")]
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
    #[serde(other)]
    Failed,
}

/// See the module.
pub fn json(error: &CliError) -> serde_json::Value {
    let subject = match error {
        CliError::NotFound { kind, .. }
        | CliError::Plan(Planning::NotFound { kind, .. } | Planning::Exists { kind, .. }) => Some(kind),
        CliError::InTrash { .. } => Some(&"image"),
        _ => None,
    };
    serde_json::json!({ "error": { "kind": kind(error), "subject": subject, "message": error.to_string(), "hint": error.hint() } })
}

pub(crate) fn kind(error: &CliError) -> Kind {
    match error {
        CliError::NotFound { .. }
        | CliError::InTrash { .. }
        | CliError::Map(MapError::NotMapped(_))
        | CliError::Survey(IoError::ImageRemoved | IoError::NotFound) => Kind::NotFound,
        CliError::InUse { .. } | CliError::Map(MapError::InUse { .. }) => Kind::InUse,
        CliError::TimedOut { .. } | CliError::Survey(IoError::TimedOut) => Kind::Unreachable,
        CliError::Full { .. } | CliError::NoRoom { .. } => Kind::Full,
        CliError::ImageIo { cause: Some(IoError::NoSpace), .. } => Kind::Full,
        CliError::Changed { .. } => Kind::Busy,
        CliError::Stream(problem) => problem.kind(),
        CliError::Refused { .. }
        | CliError::Length { .. }
        | CliError::NotRaw { .. }
        | CliError::NoCluster
        | CliError::Address { .. } => Kind::Invalid,
        CliError::Admin { source, .. } => match source {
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
        CliError::Plan(refusal) => match refusal {
            Planning::NotFound { .. } => Kind::NotFound,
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
            Planning::Code(control::admin::codes::CodeRefusal::OldNode(..)) => Kind::OldNode,
            Planning::Store(_) => Kind::Unreachable,
            Planning::Damaged(_) => Kind::Failed,
            _ => Kind::Invalid,
        },
        _ => Kind::Failed,
    }
}
