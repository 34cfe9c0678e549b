//! What nodes before 0.13.0 add to the pause of a split.

use collections::SortedMap;
use meta::txn::forecast::NodeReports;
use meta::view::View;
use placement::Release;
use wire::NodeId;

/// Nodes of earlier releases count their objects during the pause.
const PREPARES_SINCE: Release = Release(0, 13);

/// The objects that each core counts during the pause: those of all its slices, one slice after the other.
pub(crate) fn objects_on_cores(view: &View, reports: &NodeReports) -> SortedMap<(NodeId, u16), u64> {
    let mut sums = SortedMap::new();
    let counts_in_pause = |version| Release::parse(version).is_none_or(|release| release < PREPARES_SINCE);
    for node in view.nodes().values().filter(|node| counts_in_pause(&node.version)) {
        for slice in node.disks.iter().flat_map(|disk| &disk.slices) {
            let objects = reports.slice(node.id, slice.id).map_or(0, |stat| stat.objects);
            *sums.entry((node.id, slice.core)).or_default() += objects;
        }
    }
    sums
}
