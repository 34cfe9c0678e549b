//! Classifies errors for programs.

use super::Error;
use client::{AdminError as RequestError, IoError};
use meta::split::SplitRefusal;
use meta::txn::AdminError as PlanError;
use meta::txn::access::AccessRefusal;
use meta::txn::files::FilesRefusal;
use meta::txn::layout::LayoutRefusal;
use meta::txn::snapshots::LayerError;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The category of a failure, for programs to act on. Treat an unknown one as `failed`. docs/reference/errors.md explains each.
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

/// The exact cause of a failure. Treat an unknown one as null.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ErrorCode")]
#[serde(rename_all = "snake_case")]
pub enum Code {
    BlankHost,
    // What a plan was about has changed since, so nothing was done.
    Changed,
    #[serde(other)]
    Other,
}

pub(super) fn of(error: &Error) -> Kind {
    match error {
        Error::NotFound { .. }
        | Error::InTrash { .. }
        | Error::LacksPrefix { .. }
        | Error::Scan(IoError::ImageRemoved | IoError::NotFound) => Kind::NotFound,
        Error::InUse { .. } => Kind::InUse,
        Error::TimedOut { .. } | Error::NoLeader { .. } | Error::Scan(IoError::TimedOut) => Kind::Unreachable,
        Error::Full { .. } | Error::NoRoom { .. } => Kind::Full,
        Error::ImageIo { cause: Some(IoError::NoSpace), .. } => Kind::Full,
        Error::ImageIo { cause: Some(IoError::DENIED), .. } | Error::Scan(IoError::DENIED) => Kind::Denied,
        Error::Admin { source, .. } if source.denial().is_some() => Kind::Denied,
        Error::Changed { .. } => Kind::Busy,
        Error::Stream(problem) => problem.kind(),
        Error::OtherSite { kind, .. } => *kind,
        Error::Voters { problem, .. } => problem.kind(),
        Error::Refused { .. }
        | Error::Length { .. }
        | Error::NotRaw { .. }
        | Error::NotJson { .. }
        | Error::NoCluster
        | Error::Address { .. } => Kind::Invalid,
        Error::Admin { source, .. } => of_request(source),
        Error::Plan(refusal) => of_plan(refusal),
        _ => Kind::Failed,
    }
}

fn of_request(error: &RequestError) -> Kind {
    match error {
        RequestError::NotFound => Kind::NotFound,
        RequestError::Held { .. } | RequestError::Fenced => Kind::InUse,
        RequestError::NoAnswer { last: wire::Status::NoSpace } => Kind::Full,
        RequestError::NoAnswer { last: wire::Status::Invalid } => Kind::Invalid,
        RequestError::Unreachable { .. }
        | RequestError::NoAnswer { .. }
        | RequestError::PoolNotServing
        | RequestError::OutcomeUnknown
        | RequestError::Refused { .. } => Kind::Unreachable,
        RequestError::Removing | RequestError::Importing => Kind::Busy,
        RequestError::NodeTooOld { .. } => Kind::OldNode,
        RequestError::ReadOnly | RequestError::TooLarge => Kind::Invalid,
        _ => Kind::Failed,
    }
}

fn of_plan(refusal: &PlanError) -> Kind {
    match refusal {
        PlanError::NotFound { .. } => Kind::NotFound,
        PlanError::Denied(_) => Kind::Denied,
        PlanError::OverQuota(_) => Kind::Full,
        PlanError::Unsupported(_) => Kind::OldNode,
        PlanError::Exists { .. } => Kind::Exists,
        PlanError::NotEmpty { .. }
        | PlanError::Layers(LayerError::InUse(_) | LayerError::PoolOfParent { .. }) => Kind::InUse,
        PlanError::Layers(LayerError::Protected(_)) => Kind::Protected,
        PlanError::TooFull { .. } | PlanError::Layers(LayerError::TooManySnapshots(_)) => Kind::Full,
        PlanError::Removing { .. }
        | PlanError::Importing { .. }
        | PlanError::Shrinking { .. }
        | PlanError::Layers(LayerError::Shrinking(_) | LayerError::Restored) => Kind::Busy,
        PlanError::Files(
            FilesRefusal::PortTaken(_)
            | FilesRefusal::PortShared(_)
            | FilesRefusal::PortOfStore(..)
            | FilesRefusal::PortInUse(..)
            | FilesRefusal::DomainTaken(_)
            | FilesRefusal::DomainShared(_)
            | FilesRefusal::DomainOfStore(..),
        ) => Kind::InUse,
        PlanError::Access(
            AccessRefusal::InUse(_) | AccessRefusal::TooManySecrets(_) | AccessRefusal::TenantHasKey(_),
        ) => Kind::InUse,
        PlanError::Access(AccessRefusal::Changed(_) | AccessRefusal::Unfinished) => Kind::Busy,
        PlanError::Access(AccessRefusal::TooManyKeys | AccessRefusal::TooManySuspended) => Kind::Full,
        PlanError::Layout(LayoutRefusal::TooFull { .. }) => Kind::Full,
        PlanError::Split(SplitRefusal::Busy { .. } | SplitRefusal::Restored) => Kind::Busy,
        PlanError::Backup(meta::backup::txn::BackupRefusal::Promoting) => Kind::Busy,
        PlanError::Store(_) => Kind::Unreachable,
        PlanError::Damaged(_) | PlanError::Unreadable(_) => Kind::Failed,
        _ => Kind::Invalid,
    }
}
