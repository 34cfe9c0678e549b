//! The cluster's time for commands. Whatever can expire is dated by it, not by this host's clock.

use crate::Error;
use crate::cluster::Cluster;
use crate::units::Expiry;
use meta::clock::ClockReading;
use meta::date::{date, later};
use support_os::deadline::wall_ms;

impl Cluster {
    pub fn clock(&mut self) -> Result<ClockReading, Error> {
        let keys = self.keys(&ClockReading::reads())?;
        Ok(ClockReading::of(&keys, wall_ms())?)
    }
}

/// The time during which something is valid, in milliseconds since 1970.
#[derive(Clone, Copy, Debug)]
pub struct Validity {
    pub since_ms: u64,
    pub expires_ms: Option<u64>,
}

impl Expiry {
    /// The validity of something that is created now and has this end.
    pub fn validity(self, now: ClockReading) -> Result<Validity, Error> {
        match self {
            Self::Never => Ok(Validity { since_ms: now.date_ms, expires_ms: None }),
            Self::After(seconds) => {
                Ok(Validity { since_ms: now.date_ms, expires_ms: Some(later(now.date_ms, seconds)) })
            }
            Self::At(ms) if ms > now.earliest_ms => {
                Ok(Validity { since_ms: now.earliest_ms, expires_ms: Some(ms) })
            }
            Self::At(ms) => Err(Error::refused(
                format!("set an end at {}", date(ms)),
                format!("that is in the past: the cluster's time is {}", date(now.date_ms)),
            )),
        }
    }
}
