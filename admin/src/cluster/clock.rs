//! The cluster's time for commands. Whatever can expire is dated by it, not by this host's clock.

use crate::Error;
use crate::cluster::Cluster;
use crate::units::End;
use meta::clock::Reading;
use meta::date::{date, later};
use support_os::deadline::wall_ms;

impl Cluster {
    /// The cluster's time.
    pub fn clock(&mut self) -> Result<Reading, Error> {
        Ok(Reading::of(&self.keys(&Reading::reads())?, wall_ms())?)
    }
}

impl End {
    /// When something begins that is made now, and when it ends, in milliseconds since 1970.
    pub fn span(self, now: Reading) -> Result<(u64, Option<u64>), Error> {
        match self {
            Self::Never => Ok((now.date_ms, None)),
            Self::After(seconds) => Ok((now.date_ms, Some(later(now.date_ms, seconds)))),
            Self::At(ms) if ms > now.earliest_ms => Ok((now.earliest_ms, Some(ms))),
            Self::At(ms) => Err(Error::refused(
                format!("set an end at {}", date(ms)),
                format!("that is in the past: the cluster's time is {}", date(now.date_ms)),
            )),
        }
    }
}
