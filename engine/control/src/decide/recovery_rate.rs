//! The limit on recovery is set for the whole cluster, but each data core paces itself alone. So each gets its part of the limit.

use crate::view::View;
use std::collections::BTreeSet;
use std::num::NonZeroU64;

/// The bytes a second that each data core may recover. The cluster's limit is divided among the cores that have a member to fill.
pub(crate) fn rate_per_core(view: &View) -> Option<NonZeroU64> {
    let limit = NonZeroU64::new(view.settings().recovery_rate)?;

    let records = view.pgs().values().map(|entry| &entry.record);
    let filling = records.filter(|record| record.acting.iter().any(|slice| !record.in_sync.contains(slice)));
    let homes = filling.filter_map(|record| view.home(record.primary?));
    let cores: BTreeSet<_> = homes.map(|home| (home.node, home.core)).collect();

    let part = limit.get() / cores.len().max(1) as u64;
    Some(NonZeroU64::new(part).unwrap_or(NonZeroU64::MIN))
}
