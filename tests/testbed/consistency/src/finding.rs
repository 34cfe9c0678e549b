//! Why a run fails.

use std::fmt;
use std::panic::Location;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Anomaly {
    /// Bytes or names that nobody wrote.
    Fabricated,
    /// Something that was acknowledged is missing.
    Lost,
    Duplicated,
    Reordered,
    /// An answer lacks a change that had ended before it was asked for.
    Stale,
    /// Two clients held conflicting locks at once.
    LockConflict,
    /// No order of the operations gives the answers that the clients got.
    NotLinearizable,
    /// A call failed in a way that the manual does not allow.
    Error,
    Hang,
    /// The run did too little for a verdict.
    Inconclusive,
}

#[derive(Debug)]
pub struct Finding {
    pub anomaly: Anomaly,
    pub detail: String,
}

pub type Checked<T = ()> = Result<T, Finding>;

impl Anomaly {
    pub fn found<T>(self, detail: impl Into<String>) -> Checked<T> {
        Err(Finding { anomaly: self, detail: detail.into() })
    }
}

impl From<std::io::Error> for Finding {
    /// An error number does not say which call has failed, so the finding names the line.
    #[track_caller]
    fn from(error: std::io::Error) -> Self {
        Self { anomaly: Anomaly::Error, detail: format!("{error} at {}", Location::caller()) }
    }
}

impl From<support_os::Error> for Finding {
    fn from(error: support_os::Error) -> Self {
        Self { anomaly: Anomaly::Error, detail: error.to_string() }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:?}: {}", self.anomaly, self.detail)
    }
}
