//! The status of disks: which serve, which have failed and why, and which are slower than their peers.

use crate::drains::copies_on_disk;
use crate::txn::forecast::NodeReports;
use crate::txn::layout::factor;
use crate::txn::{format_bytes, quoted};
use crate::view::View;
use placement::layout::Layout;
use placement::{Disk, DiskFailure, Live, Node, NodeStats, NvmeHealth, SliceCondition, SliceStat};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::Path;
use wire::{DiskUuid, NodeId};

/// A disk is slow if an operation takes this many times as long as on the median disk of its class. Service times are rounded
/// to powers of two, so a factor below four would be within their error.
const SLOW_FACTOR: u64 = 8;
/// A disk with a shorter service time is never slow. This is half of what a hard disk may need. Between fast drives, caches
/// alone can make a factor of eight.
const SLOW_US_MIN: u64 = 16_384;
/// A disk counts as grown from this share of its size on. Less is not worth preparing it again.
const GROWN_PERCENT_MIN: u64 = 1;

/// The status of a disk.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct DiskStatus {
    /// The disk's UUID.
    pub disk: DiskUuid,
    /// The disk's path on its host.
    pub path: String,
    /// The ID of the disk's node.
    pub node: NodeId,
    /// The node's host name.
    pub host: String,
    /// The disk's class, such as `hdd`. Null if it has none.
    pub class: Option<String>,
    /// The factor by which placement scales the disk's size. It is 0 for a drained disk.
    pub weight: f64,
    /// Whether the disk is to be drained, and still has copies.
    pub draining: bool,
    /// The UUID of the SSD in front of the disk. Null if there is none.
    pub behind: Option<DiskUuid>,
    /// Whether the disk's node is up.
    pub up: bool,
    /// The number of slices on the disk.
    pub slices: usize,
    /// The number of slices that have failed.
    pub slices_failed: usize,
    /// Why slices have failed. Null if none has.
    pub reason: Option<String>,
    /// The code of `reason`.
    #[serde(skip)]
    pub failure: Option<DiskFailure>,
    /// Whether the disk is sound, but the file system or thin device beneath it is full. It then takes no new data, or does not serve.
    pub host_full: bool,
    /// Why a slice that still serves is suspect, or will soon accept no more writes. Its data is being copied elsewhere.
    pub failing: Option<String>,
    /// The code of `failing`, if the disk is only suspect.
    #[serde(skip)]
    pub suspicion: Option<DiskFailure>,
    /// The progress of opening the disk, in percent. Null unless it is being opened.
    pub opening_percent: Option<u8>,
    /// The total capacity of the slices, in bytes.
    pub size_bytes: u64,
    /// The used space of the slices, in bytes.
    pub used_bytes: u64,
    /// The bytes by which the device has grown since it was prepared. No slice uses them.
    pub unused_bytes: u64,
    /// The time for one operation, in microseconds, rounded up to a power of two. It is 0 if unknown.
    pub service_us: u64,
    /// The number of recent read errors.
    pub read_errors: u64,
    /// The median `service_us` of the other disks of the class, if this disk is much slower than they are. Otherwise null.
    pub slow_beside_us: Option<u64>,
    /// The health of the disk's NVMe drive, or of the worst of several. Null if it has none, or the node may not read that.
    pub nvme: Option<NvmeHealth>,
    /// The SSD in front of the disk, if that is the cause of the failure.
    #[serde(skip)]
    pub blamed_ssd: Option<DiskUuid>,
}

impl DiskStatus {
    /// Leaves `slow_beside_us` and `draining` unset, because they depend on the other disks and on the PGs.
    fn new(
        node: &Node,
        disk: &Disk,
        live: Option<&Live>,
        report: Option<&NodeStats>,
        layout: &Layout,
    ) -> Self {
        let traits = layout.disks.get(&disk.uuid).cloned().unwrap_or_default();

        let mut stats: Vec<&SliceStat> = Vec::new();
        let mut slices_failed = 0;
        for slice in &disk.slices {
            let stat = report.and_then(|report| report.slices.get(&slice.id.to_string()));
            let is_marked_failed = live.is_some_and(|live| live.failed.contains(&slice.id));
            if is_marked_failed || stat.is_some_and(|stat| stat.state().failure().is_some()) {
                slices_failed += 1;
            }
            stats.extend(stat);
        }

        let reason =
            if slices_failed > 0 { Some(failure_reason(node, disk, traits.behind, &stats)) } else { None };
        let first_failing = stats.iter().find(|stat| stat.is_failing());
        let failing = first_failing.and_then(|stat| match stat.state() {
            SliceCondition::Failing(reason) => Some(reason.to_owned()),
            _ => None,
        });
        let is_ssd_at_fault = stats.iter().filter_map(|stat| stat.failure()).any(DiskFailure::is_of_ssd);
        let first_failed = stats.iter().find(|stat| stat.state().failure().is_some());
        let failure = first_failed.and_then(|stat| stat.failure());
        let host_full = match failure {
            Some(failure) => failure == DiskFailure::NoSpace,
            None => stats.iter().any(|stat| stat.lacks_space),
        };
        let is_opening =
            live.is_some_and(|live| disk.slices.iter().any(|slice| live.opening.contains(&slice.id)));

        Self {
            disk: disk.uuid,
            path: disk.path.clone(),
            node: node.id,
            host: node.host.clone(),
            class: traits.class,
            weight: factor(traits.weight),
            draining: false,
            behind: traits.behind,
            up: live.is_some(),
            slices: disk.slices.len(),
            slices_failed,
            reason,
            failure,
            host_full,
            failing,
            suspicion: first_failing.and_then(|stat| stat.code).filter(|code| code.is_suspicion()),
            opening_percent: if is_opening { Some(mean_opening_percent(&stats)) } else { None },
            size_bytes: disk.slices.iter().map(|slice| slice.size_bytes).sum(),
            used_bytes: stats.iter().map(|stat| stat.used_bytes).sum(),
            unused_bytes: live.and_then(|live| live.grown.get(&disk.uuid)).copied().unwrap_or(0),
            // The slices share the disk, so the one that waits least for the others measures it best.
            service_us: stats.iter().map(|stat| stat.service_us).filter(|us| *us > 0).min().unwrap_or(0),
            read_errors: stats.iter().map(|stat| stat.read_errors).sum(),
            slow_beside_us: None,
            nvme: report.and_then(|report| report.nvme.get(&disk.uuid)).cloned(),
            blamed_ssd: if is_ssd_at_fault { traits.behind } else { None },
        }
    }

    /// Whether placement avoids the disk. It may still hold copies that have not moved yet.
    pub fn is_drained(&self) -> bool {
        self.weight == 0.0
    }

    /// Whether the disk is sound, and only what holds it is full.
    pub fn lacks_space(&self) -> bool {
        self.host_full
    }

    /// Whether the log or the index of a slice is damaged.
    pub fn is_damaged(&self) -> bool {
        self.failure == Some(DiskFailure::Damaged)
    }

    pub fn damage_advice(&self) -> String {
        format!(
            "the damaged slice is repaired by itself as soon as each of its PGs has another complete copy \
             that is up. If none can come back, see `drystone disk accept {} --dry-run`",
            self.disk
        )
    }

    /// Says what to do about a disk that does not serve. `flags` are appended to the command, and need a leading space.
    pub fn remedy(&self, flags: &str) -> String {
        let Self { disk, path, host, .. } = self;
        if self.opening_percent.is_some() && self.reason.is_none() {
            return format!("wait until {path} on {host} is open: `drystone status` shows the progress");
        }

        if self.lacks_space() {
            return format!(
                "make room in the file system beneath {path} on {host}, and the disk continues by itself"
            );
        }

        if let Some(ssd) = self.blamed_ssd {
            return format!(
                "check SSD {ssd} on {host}. If it is lost, put in a blank one, restart the node, and there: \
                 `drystone disk replace {disk} {} --fast SSD --overwrite{flags}`",
                quoted(path)
            );
        }

        let fast = if self.behind.is_some() { " --fast SSD" } else { "" };
        format!("check {path} on {host}; `drystone disk replace {disk} NEW{fast}{flags}` replaces it")
    }

    /// The disk's state for tables. Details follow a colon.
    pub fn state(&self) -> String {
        if self.lacks_space() {
            "no space: the file system beneath it is full".to_owned()
        } else if let Some(reason) = &self.reason {
            format!("FAILED: {reason}")
        } else if let Some(percent) = self.opening_percent {
            format!("opening, {percent}%")
        } else if !self.up {
            "node down".to_owned()
        } else if self.suspicion == Some(DiskFailure::Slow) {
            "slow".to_owned()
        } else if self.failing.is_some() {
            "failing".to_owned()
        } else if self.slow_beside_us.is_some() {
            "slow".to_owned()
        } else if let Some(warnings) = self.nvme.as_ref().and_then(NvmeHealth::warnings) {
            format!("warning: {warnings}")
        } else if self.draining {
            "draining".to_owned()
        } else if self.is_drained() {
            "drained".to_owned()
        } else if self.unused_bytes > 0 {
            format!("ok, has grown: {} unused", format_bytes(self.unused_bytes))
        } else {
            "ok".to_owned()
        }
    }

    /// The disk's name in messages.
    pub fn name(&self) -> String {
        format!("disk {} ({}) of node {} ({})", self.path, self.disk, self.node, self.host)
    }

    /// The median service time of comparable disks, if this disk is much slower.
    fn peer_median_if_slow(&self, disks: &[Self]) -> Option<u64> {
        if self.reason.is_some() || self.service_us < SLOW_US_MIN {
            return None;
        }

        let mut peer_times_us = Vec::new();
        for peer in disks {
            // An SSD in front makes another kind of disk.
            let is_comparable = peer.class == self.class && peer.behind.is_some() == self.behind.is_some();
            let is_measured = peer.service_us > 0 && peer.reason.is_none();
            if peer.disk != self.disk && is_comparable && is_measured {
                peer_times_us.push(peer.service_us);
            }
        }
        peer_times_us.sort_unstable();

        let median_us = *peer_times_us.get(peer_times_us.len() / 2)?;
        if self.service_us >= median_us.saturating_mul(SLOW_FACTOR) { Some(median_us) } else { None }
    }
}

/// Like [`disks`], but no disk of an empty cluster is slow: its few operations say nothing of a disk's speed.
pub fn of_cluster(view: &View, reports: &NodeReports) -> Vec<DiskStatus> {
    let is_empty = reports.0.values().flat_map(|report| report.pgs.values()).all(|pg| pg.objects == 0);
    of_summed_cluster(view, reports, is_empty)
}

/// The same, without the reports on PGs.
pub fn of_summed_cluster(view: &View, reports: &NodeReports, is_empty: bool) -> Vec<DiskStatus> {
    let mut disks = of_view(view, reports);
    if is_empty {
        for disk in &mut disks {
            disk.slow_beside_us = None;
        }
    }
    disks
}

/// The status of all disks that the nodes have registered.
pub fn of_view(view: &View, reports: &NodeReports) -> Vec<DiskStatus> {
    let mut disks = disks(view.nodes().values(), view.live(), &reports.0, &view.layout);
    for disk in disks.iter_mut().filter(|disk| disk.is_drained()) {
        disk.draining = copies_on_disk(view, disk.disk) > 0;
    }
    disks
}

/// The same for some nodes, without `DiskStatus::draining`.
pub fn disks<'a>(
    nodes: impl IntoIterator<Item = &'a Node>,
    live: &BTreeMap<NodeId, Live>,
    reports: &BTreeMap<NodeId, NodeStats>,
    layout: &Layout,
) -> Vec<DiskStatus> {
    let mut disks = Vec::new();
    for node in nodes {
        for disk in &node.disks {
            disks.push(DiskStatus::new(node, disk, live.get(&node.id), reports.get(&node.id), layout));
        }
    }

    let medians: Vec<Option<u64>> = disks.iter().map(|disk| disk.peer_median_if_slow(&disks)).collect();
    for (disk, median_us) in disks.iter_mut().zip(medians) {
        disk.slow_beside_us = median_us;
    }
    disks
}

/// Says why slices of a disk have failed. `ssd` is the SSD in front of the disk.
fn failure_reason(node: &Node, disk: &Disk, ssd: Option<DiskUuid>, stats: &[&SliceStat]) -> String {
    let Some(reason) = stats.iter().find_map(|stat| stat.state().failure()) else {
        return "the node has not said why yet".to_owned();
    };

    // A node that starts without a disk's SSD reports the disk as missing, and has the real cause among its own problems.
    if ssd.is_some()
        && stats.iter().filter_map(|stat| stat.failure()).any(DiskFailure::is_missing)
        && let Some(cause) = node.problem_of(disk)
    {
        return cause.to_owned();
    }
    reason.to_owned()
}

fn mean_opening_percent(stats: &[&SliceStat]) -> u8 {
    let mut sum = 0;
    for stat in stats {
        sum += if stat.is_open() { 100 } else { usize::from(stat.opening_percent.unwrap_or(0)) };
    }
    (sum / stats.len().max(1)) as u8
}

/// By how much a disk has grown since it was prepared, or 0 if that is too little to report.
pub fn unused_bytes(prepared_bytes: u64, current_bytes: u64) -> u64 {
    let growth = current_bytes.saturating_sub(prepared_bytes);
    if growth >= prepared_bytes / 100 * GROWN_PERCENT_MIN { growth } else { 0 }
}

/// Says by how much a disk has grown, and how to use the new space.
pub fn describe_growth(unused_bytes: u64, path: &Path, node: Option<NodeId>) -> String {
    let advice = growth_advice(&path.to_string_lossy(), node);
    format!("has grown, and {} of it are unused: {advice}", format_bytes(unused_bytes))
}

/// `node` is `None` until a node has used the disk.
pub(crate) fn growth_advice(path: &str, node: Option<NodeId>) -> String {
    let path = quoted(path);
    match node {
        Some(node) => format!(
            "with the node stopped, `drystone disk replace {path} {path} --node {node} --overwrite` prepares \
             it again, to be filled from the other copies"
        ),
        None => {
            format!(
                "no node has used it yet, and `drystone disk prepare {path} --overwrite` prepares it again"
            )
        }
    }
}

/// How full the disks of one class are.
pub struct ClassFullness<'a> {
    pub mean_percent: u64,
    pub fullest: &'a DiskStatus,
    pub fullest_percent: u64,
}

/// The fullness of each class. Disks that are down, failed, drained or without space beneath them do not count.
pub fn fullness_by_class(disks: &[DiskStatus]) -> Vec<ClassFullness<'_>> {
    let mut disks_by_class: BTreeMap<&Option<String>, Vec<&DiskStatus>> = BTreeMap::new();
    for disk in disks {
        if disk.up && disk.reason.is_none() && !disk.lacks_space() && disk.weight > 0.0 {
            disks_by_class.entry(&disk.class).or_default().push(disk);
        }
    }

    let mut classes = Vec::new();
    for members in disks_by_class.values() {
        let Some(&fullest) = members.iter().max_by_key(|disk| used_percent(&[disk])) else { continue };
        classes.push(ClassFullness {
            mean_percent: used_percent(members),
            fullest,
            fullest_percent: used_percent(&[fullest]),
        });
    }
    classes
}

fn used_percent(disks: &[&DiskStatus]) -> u64 {
    let used_bytes: u128 = disks.iter().map(|disk| u128::from(disk.used_bytes)).sum();
    let size_bytes: u128 = disks.iter().map(|disk| u128::from(disk.size_bytes)).sum();
    (used_bytes * 100 / size_bytes.max(1)) as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use placement::Slice;
    use std::net::SocketAddr;
    use wire::{SessionId, SliceId};

    struct TestCluster {
        nodes: Vec<Node>,
        live: BTreeMap<NodeId, Live>,
        stats: BTreeMap<NodeId, NodeStats>,
    }

    /// One node for each service time, each with one disk of two slices.
    fn cluster(service_us: &[u64]) -> TestCluster {
        let mut nodes = Vec::new();
        let mut live = BTreeMap::new();
        let mut stats = BTreeMap::new();

        for (id, service_us) in (1..).zip(service_us) {
            let slice = |n: u64| Slice { id: SliceId(id * 10 + n), core: 0, size_bytes: 100 };
            let disk = Disk {
                uuid: DiskUuid(id.into()),
                path: format!("/dev/d{id}"),
                slices: vec![slice(0), slice(1)],
            };
            nodes.push(Node {
                id: NodeId(id),
                host: format!("h{id}"),
                control: SocketAddr::from(([127, 0, 0, 1], 1)),
                cores: Vec::new(),
                cluster_network: None,
                meta_bytes: None,
                http: None,
                disks: vec![disk],
                version: String::new(),
                problems: Vec::new(),
            });
            live.insert(NodeId(id), Live { session: SessionId(id), ..Live::default() });
            let stat = |n: u64| {
                let stat = SliceStat {
                    service_us: service_us * (n + 1),
                    state: "open".into(),
                    ..SliceStat::default()
                };
                ((id * 10 + n).to_string(), stat)
            };
            let slices = [stat(0), stat(1)].into();
            stats.insert(NodeId(id), NodeStats { slices, ..NodeStats::default() });
        }
        TestCluster { nodes, live, stats }
    }

    fn slow(service_us: &[u64]) -> Vec<u64> {
        let TestCluster { nodes, live, stats } = cluster(service_us);
        disks(&nodes, &live, &stats, &Layout::default())
            .iter()
            .filter(|disk| disk.slow_beside_us.is_some())
            .map(|disk| disk.node.0)
            .collect()
    }

    #[test]
    fn a_disk_is_slow_beside_the_others_and_never_by_itself() {
        assert_eq!(slow(&[128, 256, 131_072, 128]), [3]);
        assert_eq!(slow(&[128, 256, 8192, 128]), [0; 0], "fast enough");
        assert_eq!(slow(&[65_536, 131_072, 131_072]), [0; 0], "all alike");
        assert_eq!(slow(&[1 << 20]), [0; 0], "the only one");
        assert_eq!(slow(&[1 << 20, 0, 0]), [0; 0], "nothing is known of the others");
    }

    #[test]
    fn a_disk_is_slow_only_beside_its_class() {
        let TestCluster { nodes, live, stats } = cluster(&[128, 128, 128, 128, 16_384, 16_384, 262_144]);
        let mut layout = Layout::default();
        for id in 5..=7 {
            layout.disks.entry(DiskUuid(id)).or_default().class = Some("hdd".into());
        }

        let all = disks(&nodes, &live, &stats, &layout);
        assert_eq!(Vec::from_iter(all.iter().filter_map(|disk| disk.slow_beside_us)), [16_384]);
    }

    #[test]
    fn a_disk_is_full_only_beside_its_class() {
        let TestCluster { nodes, live, stats } = cluster(&[128; 6]);
        let mut all = disks(&nodes, &live, &stats, &Layout::default());
        let kinds = [("ssd", 80), ("ssd", 82), ("ssd", 84), ("hdd", 10), ("hdd", 10), ("hdd", 55)];
        for (disk, (class, used_bytes)) in all.iter_mut().zip(kinds) {
            disk.class = Some(class.into());
            disk.used_bytes = used_bytes;
            disk.size_bytes = 100;
        }
        let classes =
            fullness_by_class(&all).into_iter().map(|class| (class.mean_percent, class.fullest_percent));
        assert_eq!(Vec::from_iter(classes), [(25, 55), (82, 84)]);
    }

    #[test]
    fn the_ssd_is_blamed_if_the_code_names_it() {
        let TestCluster { nodes, live, mut stats } = cluster(&[128]);
        let ssd = Some(DiskUuid(9));
        let mut layout = Layout::default();
        layout.disks.entry(DiskUuid(1)).or_default().behind = ssd;
        for (state, code, blamed) in [
            ("failed: the SSD in front of it: device is gone", DiskFailure::Ssd, ssd),
            ("failed: the SSD in front of it is missing", DiskFailure::MissingSsd, ssd),
            ("failing: the SSD in front of it was deleted", DiskFailure::Ssd, ssd),
            ("failed: device is gone", DiskFailure::Other, None),
        ] {
            let stat = stats.get_mut(&NodeId(1)).unwrap().slices.get_mut("10").unwrap();
            stat.state = state.into();
            stat.code = Some(code);
            assert_eq!(disks(&nodes, &live, &stats, &layout)[0].blamed_ssd, blamed, "{state}");
        }
    }

    #[test]
    fn a_failed_disk_is_named_with_its_reason() {
        let TestCluster { nodes, mut live, mut stats } = cluster(&[128, 128]);
        live.get_mut(&NodeId(2)).unwrap().failed = vec![SliceId(21)];
        let all = disks(&nodes, &live, &stats, &Layout::default());
        assert_eq!(
            (all[1].slices_failed, all[1].state().as_str()),
            (1, "FAILED: the node has not said why yet")
        );

        stats.get_mut(&NodeId(2)).unwrap().slices.get_mut("21").unwrap().state =
            "failed: device is gone".into();
        let all = disks(&nodes, &live, &stats, &Layout::default());
        assert_eq!(all[1].state(), "FAILED: device is gone");
        assert_eq!(all[0].state(), "ok");

        stats.get_mut(&NodeId(1)).unwrap().slices.get_mut("10").unwrap().state = "failing: a page".into();
        let all = disks(&nodes, &live, &stats, &Layout::default());
        assert_eq!(all[0].state(), "failing");
        assert_eq!(all[0].failing.as_deref(), Some("a page"));
    }
}
