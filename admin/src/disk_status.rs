//! The disks of a cluster: which serve, which have failed and why, which are slower than the others.

use crate::units::{ByteSize, millis};
use crate::words::shell_word;
use meta::txn::disks::DiskFailure;
use meta::txn::layout::factor;
use placement::layout::Layout;
use placement::{Disk, Live, Node, NodeStats, SliceCondition, SliceStat, SsdFailure};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::Path;
use wire::{DiskUuid, NodeId};

/// A disk that needs this many times as long per operation as the median disk of its class is reported. Service
/// times are powers of two, so that less than four times would be within their error.
const SLOW_TIMES: u64 = 8;
/// A disk faster than this is never reported, in microseconds: half of what a disk with moving parts may
/// need. Between fast drives a factor of eight is what their caches make of it.
const SLOW_US_MIN: u64 = 16_384;
/// A disk counts as grown from this part of its size on: less is not worth preparing it again.
const GROWN_PERCENT_MIN: u64 = 1;

/// A disk.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct DiskStatus {
    /// Its identity.
    pub disk: DiskUuid,
    /// Where its node finds it.
    pub path: String,
    /// Its node.
    pub node: NodeId,
    /// The node's host.
    pub host: String,
    /// Its class.
    pub class: Option<String>,
    /// The factor on its size; 0 if it is drained.
    pub weight: f64,
    /// The SSD in front of it.
    pub behind: Option<DiskUuid>,
    /// Whether the node is up.
    pub up: bool,
    /// Its slices.
    pub slices: usize,
    /// Those that have failed.
    pub slices_failed: usize,
    /// Why they have.
    pub reason: Option<String>,
    /// Why a slice that serves will soon take no more changes. What it has is being copied elsewhere.
    pub failing: Option<String>,
    /// How far its node is with opening it, in percent, until it serves.
    pub opening_percent: Option<u8>,
    /// Bytes its slices can hold.
    pub size_bytes: u64,
    /// Bytes in use.
    pub used_bytes: u64,
    /// Bytes that it has gained since it was prepared, and that no slice uses.
    pub unused_bytes: u64,
    /// Time it needs for one operation, in microseconds, rounded up to a power of two; 0: not known.
    pub service_us: u64,
    /// Reads that failed lately.
    pub read_errors: u64,
    /// Set when it is much slower than the others of its class: their median, in microseconds.
    pub slow_beside_us: Option<u64>,
    /// The SSD in front of it, if that is what is wrong.
    #[serde(skip)]
    pub blamed_ssd: Option<DiskUuid>,
}

impl DiskStatus {
    /// Whether the log or the index of a slice is damaged.
    pub fn is_damaged(&self) -> bool {
        self.reason.as_deref().map(DiskFailure::parse) == Some(DiskFailure::Damaged)
    }

    /// What to do about that.
    pub fn damage_advice(&self) -> String {
        format!(
            "the damaged slice is repaired by itself as soon as each of its PGs has another complete copy that is up. If none can \
             come back, see `drystone disk accept {} --dry-run`",
            self.disk
        )
    }

    /// What to do on its host when it does not serve. `flags` go with the command.
    pub fn remedy(&self, flags: &str) -> String {
        let Self { disk, path, host, .. } = self;
        if self.opening_percent.is_some() && self.reason.is_none() {
            return format!("wait until {path} on {host} is open: `drystone status` shows the progress");
        }

        match self.blamed_ssd {
            Some(ssd) => format!(
                "check SSD {ssd} on {host}. If it is lost, put in a blank one, restart the node, and there: `drystone disk replace {disk} {} \
                 --fast SSD --overwrite{flags}`",
                shell_word(path.as_ref())
            ),
            None => {
                let fast = if self.behind.is_some() { " --fast SSD" } else { "" };
                format!("check {path} on {host}; `drystone disk replace {disk} NEW{fast}{flags}` replaces it")
            }
        }
    }

    /// In one word, or with the reason.
    pub fn state(&self) -> String {
        if let (None, Some(percent)) = (&self.reason, self.opening_percent) {
            return format!("opening, {percent}%");
        }

        match (&self.reason, self.slow_beside_us) {
            (Some(why), _) => format!("FAILED: {why}"),
            (None, _) if !self.up => "node down".to_owned(),
            (None, _) if self.failing.is_some() => "failing".to_owned(),
            (None, Some(_)) => "slow".to_owned(),
            (None, None) if self.weight == 0.0 => "drained".to_owned(),
            (None, None) if self.unused_bytes > 0 => {
                format!("ok, has grown: {} unused", ByteSize(self.unused_bytes))
            }
            (None, None) => "ok".to_owned(),
        }
    }

    /// As messages call it.
    pub fn name(&self) -> String {
        format!("disk {} ({}) of node {} ({})", self.path, self.disk, self.node, self.host)
    }

    /// What is worth knowing of it, and no fault.
    pub fn note(&self) -> Option<String> {
        (self.unused_bytes > 0).then(|| {
            format!("{} {}", self.name(), grown(self.unused_bytes, self.path.as_ref(), Some(self.node)))
        })
    }

    /// What is wrong with it, if anything, for a person. A node that is down is reported as a node.
    pub fn problem(&self) -> Option<String> {
        let name = self.name();
        if let Some(why) = &self.reason {
            let all = self.slices;
            let failed = self.slices_failed;
            let problem = format!("{name}: {failed} of {all} slices have failed: {why}");
            return Some(if self.is_damaged() {
                format!("{problem}; {}", self.damage_advice())
            } else {
                problem
            });
        }
        if let Some(percent) = self.opening_percent {
            return Some(format!("{name} is being opened, {percent}% done: it serves as soon as it is open"));
        }
        if let Some(why) = &self.failing {
            return Some(format!(
                "{name} is failing: {why}. Copies are being made elsewhere; leave its node running until then"
            ));
        }
        if let Some(others) = self.slow_beside_us {
            let (own, others) = (millis(self.service_us), millis(others));
            return Some(format!("{name} is slow: {own} per operation, others {others}"));
        }
        (self.read_errors > 0).then(|| format!("{name}: {} read errors lately", self.read_errors))
    }
}

/// By how much a disk has grown since it was prepared; 0 if that is not worth telling.
pub fn unused_bytes(prepared_bytes: u64, current_bytes: u64) -> u64 {
    let more = current_bytes.saturating_sub(prepared_bytes);
    if more >= prepared_bytes / 100 * GROWN_PERCENT_MIN { more } else { 0 }
}

/// What is said of a disk that has grown. `node` is its node, once it has one.
pub fn grown(unused_bytes: u64, path: &Path, node: Option<NodeId>) -> String {
    let (unused, path) = (ByteSize(unused_bytes), shell_word(path));
    let way = match node {
        Some(node) => format!(
            "with the node stopped, `drystone disk replace {path} {path} --node {node} --overwrite` prepares it again, to be \
             filled from the other copies"
        ),
        None => {
            format!("no node has used it yet, and `drystone disk prepare {path} --force` prepares it again")
        }
    };
    format!("has grown, and {unused} of it are unused: {way}")
}

/// All disks that the nodes have registered.
pub fn disks(
    nodes: &[Node],
    live: &BTreeMap<NodeId, Live>,
    stats: &BTreeMap<NodeId, NodeStats>,
    layout: &Layout,
) -> Vec<DiskStatus> {
    let of = |node: &Node, disk: &Disk| status(node, disk, live.get(&node.id), stats.get(&node.id), layout);
    let mut disks: Vec<DiskStatus> =
        nodes.iter().flat_map(|node| node.disks.iter().map(move |disk| of(node, disk))).collect();
    // An SSD in front makes another kind of disk.
    let kind = |disk: &DiskStatus| (disk.class.clone(), disk.behind.is_some());
    let measured: Vec<_> = disks
        .iter()
        .filter(|disk| disk.service_us > 0 && disk.reason.is_none())
        .map(|disk| (disk.disk, kind(disk), disk.service_us))
        .collect();
    for disk in &mut disks {
        let own = kind(disk);
        let alike = measured.iter().filter(|(other, kind, _)| *other != disk.disk && *kind == own);
        let mut others: Vec<u64> = alike.map(|(.., us)| *us).collect();
        others.sort_unstable();
        let median = others.get(others.len() / 2).copied();
        disk.slow_beside_us = median.filter(|median| {
            disk.reason.is_none()
                && disk.service_us >= SLOW_US_MIN
                && disk.service_us >= median.saturating_mul(SLOW_TIMES)
        });
    }
    disks
}

/// The mean progress of a disk's slices.
fn opening_percent(slices: &[&SliceStat]) -> u8 {
    let percent =
        |stat: &&SliceStat| if stat.is_open() { 100 } else { usize::from(stat.opening_percent.unwrap_or(0)) };
    (slices.iter().map(percent).sum::<usize>() / slices.len().max(1)) as u8
}

fn status(
    node: &Node,
    disk: &Disk,
    live: Option<&Live>,
    stats: Option<&NodeStats>,
    layout: &Layout,
) -> DiskStatus {
    let traits = layout.disks.get(&disk.uuid).cloned().unwrap_or_default();
    let stat = |slice: wire::SliceId| stats.and_then(|stats| stats.slices.get(&slice.to_string()));
    let known: Vec<&SliceStat> = disk.slices.iter().filter_map(|slice| stat(slice.id)).collect();
    let failed: Vec<wire::SliceId> = disk
        .slices
        .iter()
        .map(|slice| slice.id)
        .filter(|slice| {
            live.is_some_and(|live| live.failed.contains(slice))
                || stat(*slice).is_some_and(|stat| stat.state().failure().is_some())
        })
        .collect();
    let reason = failed.first().map(|_| {
        let why = failed.iter().find_map(|slice| stat(*slice)?.state().failure());
        // A node that starts without a disk's SSD does not have the disk either, and has the cause among its problems.
        let is_missing = why.map(DiskFailure::parse) == Some(DiskFailure::Missing);
        let cause = node.problem_of(disk).filter(|_| is_missing && traits.behind.is_some());
        cause.or(why).unwrap_or("the node has not said why yet").to_owned()
    });
    let failing = known.iter().find_map(|stat| match stat.state() {
        SliceCondition::Failing(why) => Some(why.to_owned()),
        _ => None,
    });
    let is_opening =
        live.is_some_and(|live| disk.slices.iter().any(|slice| live.opening.contains(&slice.id)));
    let of_ssd = reason.iter().chain(&failing).find_map(|why| SsdFailure::parse(why));
    DiskStatus {
        blamed_ssd: of_ssd.and(traits.behind),
        disk: disk.uuid,
        path: disk.path.clone(),
        node: node.id,
        host: node.host.clone(),
        class: traits.class,
        weight: factor(traits.weight),
        behind: traits.behind,
        up: live.is_some(),
        slices: disk.slices.len(),
        slices_failed: failed.len(),
        reason,
        failing,
        opening_percent: is_opening.then(|| opening_percent(&known)),
        size_bytes: disk.slices.iter().map(|slice| slice.size_bytes).sum(),
        used_bytes: known.iter().map(|stat| stat.used_bytes).sum(),
        unused_bytes: live.and_then(|live| live.grown.get(&disk.uuid)).copied().unwrap_or(0),
        // Slices share the disk: the one that waits least for the others shows the disk best.
        service_us: known.iter().map(|stat| stat.service_us).filter(|us| *us > 0).min().unwrap_or(0),
        read_errors: known.iter().map(|stat| stat.read_errors).sum(),
        slow_beside_us: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use placement::Slice;
    use std::net::SocketAddr;
    use wire::{SessionId, SliceId};

    fn cluster(service_us: &[u64]) -> (Vec<Node>, BTreeMap<NodeId, Live>, BTreeMap<NodeId, NodeStats>) {
        let (mut nodes, mut live, mut stats) = (Vec::new(), BTreeMap::new(), BTreeMap::new());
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
        (nodes, live, stats)
    }

    fn slow(service_us: &[u64]) -> Vec<u64> {
        let (nodes, live, stats) = cluster(service_us);
        disks(&nodes, &live, &stats, &Layout::default())
            .iter()
            .filter(|d| d.slow_beside_us.is_some())
            .map(|d| d.node.0)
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
        let (nodes, live, stats) = cluster(&[128, 128, 128, 128, 16_384, 16_384, 262_144]);
        let mut layout = Layout::default();
        (5..=7).for_each(|id| layout.disks.entry(DiskUuid(id)).or_default().class = Some("hdd".into()));
        let all = disks(&nodes, &live, &stats, &layout);
        assert_eq!(Vec::from_iter(all.iter().filter_map(|disk| disk.slow_beside_us)), [16_384]);
    }

    #[test]
    fn a_disk_is_full_only_beside_its_class() {
        let (nodes, live, stats) = cluster(&[128; 6]);
        let mut all = disks(&nodes, &live, &stats, &Layout::default());
        let kinds = [("ssd", 80), ("ssd", 82), ("ssd", 84), ("hdd", 10), ("hdd", 10), ("hdd", 55)];
        for (disk, (class, used_bytes)) in all.iter_mut().zip(kinds) {
            (disk.class, disk.used_bytes, disk.size_bytes) = (Some(class.into()), used_bytes, 100);
        }
        let notes = Vec::from_iter(crate::layout::uneven(&all));
        assert!(matches!(&notes[..], [one] if one.contains("is 55% full, and its class 25%")), "{notes:?}");
    }

    #[test]
    fn the_ssd_is_blamed_for_what_released_nodes_say_of_it() {
        let (nodes, live, mut stats) = cluster(&[128]);
        let (mut layout, ssd) = (Layout::default(), Some(DiskUuid(9)));
        layout.disks.entry(DiskUuid(1)).or_default().behind = ssd;
        for (state, blamed) in [
            ("failed: the SSD in front of it: device is gone", ssd),
            ("failed: the SSD in front of it is missing: SSD 9, last seen at /dev/ssd", ssd),
            ("failing: the SSD in front of it was deleted", ssd),
            ("failing: the SSD in front of it has lost its table of shares", ssd),
            ("failed: device is gone", None),
        ] {
            stats.get_mut(&NodeId(1)).unwrap().slices.get_mut("10").unwrap().state = state.into();
            assert_eq!(disks(&nodes, &live, &stats, &layout)[0].blamed_ssd, blamed, "{state}");
        }
    }

    #[test]
    fn a_failed_disk_is_named_with_its_reason() {
        let (nodes, mut live, mut stats) = cluster(&[128, 128]);
        live.get_mut(&NodeId(2)).unwrap().failed = vec![SliceId(21)];
        let all = disks(&nodes, &live, &stats, &Layout::default());
        assert_eq!(
            all[1].problem().unwrap(),
            format!(
                "disk /dev/d2 ({}) of node 2 (h2): 1 of 2 slices have failed: the node has not said why yet",
                DiskUuid(2)
            )
        );
        stats.get_mut(&NodeId(2)).unwrap().slices.get_mut("21").unwrap().state =
            "failed: device is gone".into();
        let all = disks(&nodes, &live, &stats, &Layout::default());
        assert_eq!(all[1].state(), "FAILED: device is gone");
        assert_eq!((all[0].state().as_str(), all[0].problem()), ("ok", None));
        stats.get_mut(&NodeId(1)).unwrap().slices.get_mut("10").unwrap().state = "failing: a page".into();
        let all = disks(&nodes, &live, &stats, &Layout::default());
        assert_eq!(all[0].state(), "failing");
        assert!(all[0].problem().unwrap().contains("is failing: a page. Copies are being made elsewhere"));
    }
}
