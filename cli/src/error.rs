//! Why a command failed. Every failure has exit code 1.

use crate::output;
use admin::Failure;

/// The error of one of the rooms. What they have from `admin` is always `Admin`.
#[derive(Debug)]
#[non_exhaustive]
pub enum Error {
    /// The cluster, a file or a program.
    Admin(admin::Error),
    /// A node's configuration, disks or files.
    Node(node::Error),
    /// A device of this host.
    Host(host::Error),
}

impl From<admin::Error> for Error {
    fn from(error: admin::Error) -> Self {
        Self::Admin(error)
    }
}

impl From<node::Error> for Error {
    fn from(error: node::Error) -> Self {
        if let node::Error::Admin(error) = error { Self::Admin(error) } else { Self::Node(error) }
    }
}

impl From<host::Error> for Error {
    fn from(error: host::Error) -> Self {
        if let host::Error::Admin(error) = error { Self::Admin(error) } else { Self::Host(error) }
    }
}

impl Error {
    /// Says it on standard error, with `json` also as a last line for programs.
    pub fn report(&self, json: bool) {
        let (error, subject): (&dyn Failure, _) = match self {
            Self::Admin(admin::Error::Reported) => return,
            Self::Admin(error) => (error, error.subject()),
            Self::Node(error) => (error, None),
            Self::Host(error) => (error, None),
        };
        output::failure(error);
        if json {
            let line = serde_json::json!({ "error": admin::error::ShownError::of(error, subject) });
            output::aside(&line.to_string());
        }
    }
}
