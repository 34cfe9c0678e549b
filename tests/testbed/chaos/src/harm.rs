//! What was done to clusters, in numbers.

use std::fmt;
use std::ops::AddAssign;

/// Harm of each kind, each time that it was done.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Harm {
    /// Processes killed.
    pub kills: u64,
    /// Processes paused.
    pub pauses: u64,
    /// Cuts of a cable, between two nodes, or in one direction.
    pub partitions: u64,
    /// Disks that failed, filled up, hung, crawled, decayed, or came back empty.
    pub disk_faults: u64,
}

impl AddAssign for Harm {
    fn add_assign(&mut self, more: Self) {
        self.kills += more.kills;
        self.pauses += more.pauses;
        self.partitions += more.partitions;
        self.disk_faults += more.disk_faults;
    }
}

impl fmt::Display for Harm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kills, pauses, partitions, disk_faults } = self;
        write!(f, "kills {kills}, pauses {pauses}, partitions {partitions}, disk faults {disk_faults}")
    }
}
