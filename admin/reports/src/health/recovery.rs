//! How much is left to recover, and when that ends at the rate that the nodes have measured.

use admin_cluster::family::Progress;
use admin_cluster::units::{ByteSize, Seconds};
use meta::problems::Assessment;
use meta::txn::counted;
use meta::txn::forecast::NodeReports;
use schemars::JsonSchema;
use serde::Serialize;
use std::fmt;

const SECONDS_PER_MINUTE: u64 = 60;

/// The recovery and rebalancing in progress. Copies that wait for a node to return are not part of it.
#[derive(Debug, Default, Serialize, JsonSchema)]
pub struct RecoveryStatus {
    /// The number of object copies that are still to be made.
    pub objects: u64,
    /// The number of those that have been made since the cluster last had none to make.
    pub done_objects: u64,
    /// How many of those that are still to be made wait because of `norecover` or `norebalance`.
    pub paused_objects: u64,
    /// The object copies that have lately been made in a minute.
    pub objects_per_minute: u64,
    /// The same in bytes a second, by the size of the average object.
    pub bytes_per_second: u64,
    /// How long those that are not paused take at that rate. Null while there is no progress, or some wait for space.
    pub seconds_left: Option<u64>,
    #[serde(skip)]
    waits_for_space: bool,
    /// The size of the average object.
    #[serde(skip)]
    object_bytes: u64,
}

impl RecoveryStatus {
    pub(crate) fn of(reports: &NodeReports, assessment: &Assessment) -> Option<Self> {
        let mut status = Self::default();
        for tally in assessment.pgs.values() {
            status.objects += tally.missing - tally.absent;
            status.paused_objects += tally.paused;
            status.waits_for_space |= tally.too_full > 0;
        }

        let counts = reports.0.values().filter_map(|stats| stats.recovered);
        status.done_objects = counts.map(u64::from).sum();
        status.object_bytes = reports.object_bytes();

        let due = status.objects - status.paused_objects;
        let rates = reports.0.values().filter_map(|stats| stats.recovered_per_minute);
        let rate: u64 = rates.map(u64::from).sum();
        if due > 0 && rate > 0 {
            status.objects_per_minute = rate;
            status.bytes_per_second = rate * status.object_bytes / SECONDS_PER_MINUTE;
            status.seconds_left =
                (!status.waits_for_space).then_some((due * SECONDS_PER_MINUTE).div_ceil(rate));
        }
        (status.objects > 0).then_some(status)
    }

    /// What has moved, out of all that had to.
    pub fn progress(&self) -> Progress {
        Progress {
            done_bytes: self.done_objects * self.object_bytes,
            total_bytes: (self.done_objects + self.objects) * self.object_bytes,
        }
    }
}

impl fmt::Display for RecoveryStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to go", counted(self.objects, "object", "objects"))?;
        if self.done_objects > 0 {
            write!(f, " ({} done)", self.progress())?;
        }
        if self.paused_objects == self.objects {
            return f.write_str(", paused");
        }
        if self.paused_objects > 0 {
            write!(f, ", {} of them paused", self.paused_objects)?;
        }

        match self.seconds_left {
            Some(seconds) => {
                write!(f, ", ends in about {} at {}/s", Seconds(seconds), ByteSize(self.bytes_per_second))
            }
            None if self.waits_for_space => f.write_str(", and some PGs wait for space"),
            None => f.write_str(", no progress yet"),
        }
    }
}
