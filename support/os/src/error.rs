//! Failures of system calls and of child processes.

use std::path::Path;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot {what}: {source}")]
    Io { what: String, source: std::io::Error },

    /// A child process could not be started, or has failed.
    #[error("{program} {why}")]
    Program { program: String, why: String },

    /// A [`Stop`](crate::Stop) was requested.
    #[error("interrupted")]
    Interrupted,
}

impl Error {
    /// `what` completes "cannot …".
    pub fn io(what: impl Into<String>, source: std::io::Error) -> Self {
        Self::Io { what: what.into(), source }
    }
}

/// For `map_err`: names the action that failed.
pub fn doing(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> Error {
    |source| Error::io(what, source)
}

/// For `map_err`: names the action and its file, as in `at("write", path)`.
pub fn at<'a>(verb: &'a str, path: &'a Path) -> impl Fn(std::io::Error) -> Error + Copy + 'a {
    move |source| Error::io(format!("{verb} {}", path.display()), source)
}
