//! The flags for the I/O limits that a key or a pool gives to new images.

use super::require;
use crate::Error;
use crate::units::ByteSize;
use clap::Args;
use placement::Limits;
use schemars::JsonSchema;
use serde::Deserialize;

/// The longest burst, in seconds.
pub(super) const BURST_MAX_S: u32 = 3600;

/// The I/O limits of new images and clones. A limit that is not given stays as it is.
#[derive(Clone, Copy, Debug, Default, Args, Deserialize, JsonSchema)]
pub struct LimitArgs {
    /// Operations per second of each new image and clone; 0 removes the limit.
    #[arg(long, value_name = "N")]
    pub iops: Option<u64>,
    /// Bytes per second of each new image and clone, like 200MiB; 0 removes the limit.
    #[arg(long, value_name = "SIZE")]
    pub bandwidth: Option<ByteSize>,
    /// Seconds' worth of both limits that may be used at once after a pause.
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..=i64::from(BURST_MAX_S)))]
    pub burst: Option<u32>,
}

impl LimitArgs {
    pub fn is_empty(&self) -> bool {
        self.iops.is_none() && self.bandwidth.is_none() && self.burst.is_none()
    }

    /// Refuses in a request to the API what the flags' parser refuses.
    pub fn check(&self) -> Result<(), Error> {
        let is_burst_valid = self.burst.is_none_or(|burst| (1..=BURST_MAX_S).contains(&burst));
        require(is_burst_valid, "limit new images", "a burst lasts from a second to an hour")
    }

    pub fn apply(&self, old: Limits) -> Limits {
        let new = Limits {
            iops: self.iops.unwrap_or(old.iops),
            bytes_per_second: self.bandwidth.map_or(old.bytes_per_second, |bandwidth| bandwidth.0),
            burst_s: self.burst.unwrap_or(old.burst_s),
        };
        if new.is_none() { Limits::default() } else { new }
    }
}
