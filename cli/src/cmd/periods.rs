//! The flags that say how many snapshots of which periods are kept.

use admin::family::Period;
use admin::units::Lifetime;
use std::collections::BTreeMap;

/// See the module. Other flags can conflict with all of them as the group `periods`.
#[derive(clap::Args, Clone, Debug)]
#[group(id = "periods")]
pub struct PeriodArgs {
    /// Keep this many hourly snapshots
    #[arg(long, value_name = "N")]
    pub hourly: Option<u32>,
    /// Keep this many daily snapshots
    #[arg(long, value_name = "N")]
    pub daily: Option<u32>,
    /// Keep this many weekly snapshots
    #[arg(long, value_name = "N")]
    pub weekly: Option<u32>,
    /// Keep this many monthly snapshots
    #[arg(long, value_name = "N")]
    pub monthly: Option<u32>,
    /// Another period, like 15m, 2w or 1y
    #[arg(long, value_name = "TIME", requires = "keep")]
    pub every: Option<Lifetime>,
    /// Keep this many snapshots of that period
    #[arg(long, value_name = "N", requires = "every")]
    pub keep: Option<u32>,
}

impl PeriodArgs {
    /// The periods that were named, as `meta::date::Period::seconds`, each with its number to keep.
    pub fn named(&self) -> BTreeMap<u64, u32> {
        Period::to_keep([self.hourly, self.daily, self.weekly, self.monthly], self.every, self.keep)
    }
}
