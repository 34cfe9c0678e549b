//! Why a command failed. Every failure has exit code 1.

use admin_cluster::Failure;
use cli_output as output;

/// The error of one of the rooms. What they have from `admin/` is always `Admin`.
#[derive(Debug)]
pub enum Error {
    /// The cluster, a file or a program.
    Admin(admin_cluster::Error),
    /// A node's configuration, disks or files.
    Node(node::Error),
    /// A device of this host.
    Host(attach_service::Error),
}

impl From<support_os::Error> for Error {
    fn from(error: support_os::Error) -> Self {
        admin_cluster::Error::from(error).into()
    }
}

impl From<admin_cluster::Error> for Error {
    fn from(error: admin_cluster::Error) -> Self {
        Self::Admin(error)
    }
}

impl From<node::Error> for Error {
    fn from(error: node::Error) -> Self {
        if let node::Error::Admin(error) = error { Self::Admin(error) } else { Self::Node(error) }
    }
}

impl From<attach_service::Error> for Error {
    fn from(error: attach_service::Error) -> Self {
        if let attach_service::Error::Admin(error) = error { Self::Admin(error) } else { Self::Host(error) }
    }
}

impl Error {
    /// Says it on standard error, with `json` also as a last line for programs.
    pub fn report(&self, json: bool) {
        let (error, subject): (&dyn Failure, _) = match self {
            Self::Admin(admin_cluster::Error::Reported) => return,
            Self::Admin(error) => (error, error.subject()),
            Self::Node(error) => (error, None),
            Self::Host(error) => (error, None),
        };

        output::failure(error);
        if json {
            let line = serde_json::json!({ "error": admin_cluster::error::ErrorReport::of(error, subject) });
            output::aside(&line.to_string());
        }
    }
}
