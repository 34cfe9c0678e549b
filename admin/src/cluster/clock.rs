//! The cluster's time for commands. Whatever can expire is dated by it, not by this host's clock.

use crate::Error;
use crate::cluster::Cluster;
use crate::units::End;
use meta::clock::Reading;
use meta::date::{date, later};
use support_os::deadline::wall_ms;

impl Cluster {
    pub fn clock(&mut self) -> Result<Reading, Error> {
        let keys = self.keys(&Reading::reads())?;
        Ok(Reading::of(&keys, wall_ms())?)
    }
}

/// The time during which something is valid, in milliseconds since 1970.
#[derive(Clone, Copy, Debug)]
pub struct Validity {
    pub since_ms: u64,
    pub expires_ms: Option<u64>,
}

impl End {
    /// The validity of something that is created now and has this end.
    pub fn validity(self, now: Reading) -> Result<Validity, Error> {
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

    // TEMPORARY: use validity
    pub fn span(self, now: Reading) -> Result<(u64, Option<u64>), Error> {
        let validity = self.validity(now)?;
        Ok((validity.since_ms, validity.expires_ms))
    }
}
