//! Failures of mounting and unmounting. A request to a mounted file system fails with an `Errno` instead.

/// `what` is the action, worded to follow "cannot".
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot {what}: {why}")]
    Refused { what: String, why: String },

    /// The cluster no longer accepts this client, as after a rebuild of the metadata.
    #[error("cannot {what}: {source}")]
    Rejected { what: String, source: drystone::AdminError },

    /// The gateway's event loop has failed.
    #[error(transparent)]
    EventLoop(files_gateway::Error),

    #[error(transparent)]
    Os(#[from] support_os::Error),

    /// A detached mount has failed, and has said why on standard error.
    #[error("the mount's process has reported an error")]
    Reported,
}

impl Error {
    pub(crate) fn refused(what: String, why: impl ToString) -> Self {
        Self::Refused { what, why: why.to_string() }
    }

    pub(crate) fn cannot_mount(name: &str, why: impl ToString) -> Self {
        Self::refused(format!("mount {name}"), why)
    }
}
