//! The slices of a cluster and what they share: core, disk, SSD, host, rack.

use crate::rails::DiskPart;
use crate::records::layout::{Layout, Level, Spread, Weight};
use crate::records::map::{FailureDomain, Node, Slice};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use wire::{DiskUuid, NodeId, PoolId, SliceId};

/// A slice with everything that placement asks about it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Spot {
    /// The slice.
    pub slice: SliceId,
    /// Its node.
    pub node: NodeId,
    /// Its disk.
    pub disk: DiskUuid,
    /// Which core of its node owns it.
    pub core: u16,
    /// Usable bytes.
    pub size_bytes: u64,
    /// How much they count.
    pub weight: Weight,
    /// It may come first in a list. When it may not, others do wherever there are any.
    pub leads: bool,
    /// Number of its host, counted in order of host names.
    host: u32,
    /// Number of its disk, counted in order of identities. Disks behind one SSD have one number.
    disk_number: u32,
    /// Its host's label at each level, as an index into `Topology::labels`.
    above: [Option<u32>; Level::ALL.len()],
    /// It has the class that the pool's primaries prefer.
    pub(crate) preferred: bool,
    pub(crate) part: DiskPart,
}

impl Spot {
    /// The number of the failure domain that the slice lies in. Numbers of different kinds of domain
    /// have nothing to do with each other.
    pub fn domain(&self, kind: FailureDomain) -> u32 {
        match kind {
            FailureDomain::Host => self.host,
            FailureDomain::Disk => self.disk_number,
        }
    }

    /// Its size as placement counts it.
    pub fn weighted_bytes(&self) -> u64 {
        let bytes = (u128::from(self.size_bytes) * u128::from(self.weight.0)).div_ceil(Weight::FULL.0.into());
        u64::try_from(bytes).unwrap_or(u64::MAX)
    }

    /// Whether a PG with these members may have one here too.
    pub fn may_join(&self, members: &[&Self], kind: FailureDomain, spread: &Spread) -> bool {
        let in_group = members.iter().filter(|member| member.group(spread) == self.group(spread)).count();
        members.iter().all(|member| member.domain(kind) != self.domain(kind))
            && spread.most(kind).is_none_or(|most| in_group < most.into())
    }

    /// The number of the domain that `Spread::most` speaks of; `None` if its host has no such label.
    pub(crate) fn group(&self, spread: &Spread) -> Option<u32> {
        spread.level.map_or(Some(self.host), |level| *self.above.get(level as usize)?)
    }
}

/// All slices of the cluster, in order of their numbers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Topology {
    spots: Vec<Spot>,
    layout: Arc<Layout>,
    labels: Arc<Vec<String>>,
}

impl Topology {
    /// The slices that these nodes registered.
    ///
    /// A host is known by its name alone: nodes with the same host name share a failure domain. A slice
    /// that two nodes claim counts for the node with the higher number (the disk has moved and the old
    /// record is stale, or somebody copied a disk; either way it is one failure domain less, never one
    /// more). A slice without space takes no data.
    pub fn new<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> Self {
        let mut claimed: BTreeMap<SliceId, (&Node, DiskUuid, &Slice, DiskPart)> = BTreeMap::new();
        let mut hosts: BTreeMap<&str, u32> = BTreeMap::new();
        let mut disks: BTreeMap<DiskUuid, u32> = BTreeMap::new();
        for node in nodes {
            hosts.insert(&node.host, 0);
            for disk in &node.disks {
                disks.insert(disk.uuid, 0);
                for (number, slice) in
                    disk.slices.iter().enumerate().filter(|(_, slice)| slice.size_bytes > 0)
                {
                    let spot = (node, disk.uuid, slice, DiskPart { number, count: disk.slices.len() });
                    let known = claimed.entry(slice.id).or_insert(spot);
                    if known.0.id < node.id {
                        *known = spot;
                    }
                }
            }
        }
        number(&mut hosts);
        number(&mut disks);
        let spots = claimed.into_iter().map(|(id, (node, disk, slice, part))| Spot {
            slice: id,
            node: node.id,
            disk,
            core: slice.core,
            size_bytes: slice.size_bytes,
            part,
            weight: Weight::FULL,
            leads: true,
            above: Default::default(),
            preferred: false,
            host: hosts.get(node.host.as_str()).copied().unwrap_or_default(),
            disk_number: disks.get(&disk).copied().unwrap_or_default(),
        });
        Self { spots: spots.collect(), ..Self::default() }
    }

    /// The same with what people say about the hardware. A host stands in one place: where its nodes disagree, the one with the
    /// higher number counts.
    pub fn with(mut self, layout: &Layout) -> Self {
        let hosts: BTreeMap<NodeId, u32> = self.spots.iter().map(|spot| (spot.node, spot.host)).collect();
        let mut stands: BTreeMap<(u32, Level), &String> = BTreeMap::new();
        for (host, location) in hosts.iter().filter_map(|(node, host)| Some((*host, layout.nodes.get(node)?)))
        {
            stands.extend(location.iter().map(|(level, label)| ((host, *level), label)));
        }
        let mut labels: BTreeMap<&String, u32> = stands.values().map(|label| (*label, 0)).collect();
        number(&mut labels);
        let mut fronts: BTreeMap<DiskUuid, u32> = BTreeMap::new();
        for spot in &mut self.spots {
            let traits = layout.disks.get(&spot.disk);
            let front = traits.and_then(|traits| traits.behind).unwrap_or(spot.disk);
            spot.disk_number = *fronts.entry(front).or_insert(spot.disk_number);
            spot.weight = traits.map_or(Weight::FULL, |traits| traits.weight);
            spot.above = Level::ALL.map(|level| labels.get(stands.get(&(spot.host, level))?).copied());
        }
        self.labels = Arc::new(labels.into_keys().cloned().collect());
        self.layout = Arc::new(layout.clone());
        self
    }

    /// The slices that a pool takes: those of its classes that have a weight, and a label of its level.
    pub fn for_pool(&self, spread: &Spread) -> Self {
        let mut room = self.only(|spot| {
            let is_on_own_node = spread.nodes.is_empty() || spread.nodes.contains(&spot.node);
            is_on_own_node
                && spot.weight > Weight::NONE
                && spot.group(spread).is_some()
                && spread.takes(self.class(spot))
        });
        if let Some(class) = spread.primary_class.as_deref() {
            room.spots.iter_mut().for_each(|spot| spot.preferred = self.class(spot) == Some(class));
        }
        if spread.rails.is_some() {
            room.open_partial_disks();
        }
        room
    }

    /// A disk that has lost slices would be missing from their rails, so its other slices stand in on all rails.
    fn open_partial_disks(&mut self) {
        let mut present: BTreeMap<DiskUuid, usize> = BTreeMap::new();
        for spot in &self.spots {
            *present.entry(spot.disk).or_default() += 1;
        }

        for spot in &mut self.spots {
            if present.get(&spot.disk) != Some(&spot.part.count) {
                spot.part = DiskPart::WHOLE;
            }
        }
    }

    /// What a pool asks of the layout.
    pub fn spread(&self, pool: PoolId) -> Spread {
        self.layout.pools.get(&pool).cloned().unwrap_or_default()
    }

    /// The class of a slice's disk.
    pub fn class(&self, spot: &Spot) -> Option<&str> {
        self.layout.disks.get(&spot.disk)?.class.as_deref()
    }

    /// The classes of all slices.
    pub fn classes(&self) -> BTreeSet<&str> {
        self.spots.iter().filter_map(|spot| self.class(spot)).collect()
    }

    /// The rack, room or site of a slice.
    pub fn label(&self, spot: &Spot, level: Level) -> Option<&str> {
        self.labels.get((*spot.above.get(level as usize)?)? as usize).map(String::as_str)
    }

    /// Whether the layout says anything about disks.
    pub(crate) fn knows_disks(&self) -> bool {
        !self.layout.disks.is_empty()
    }

    /// The same without these nodes: they get no copies, and the ones that they have go elsewhere.
    pub fn without(&self, nodes: &BTreeSet<NodeId>) -> Self {
        self.only(|spot| !nodes.contains(&spot.node))
    }

    /// The same with some of its slices.
    pub fn only(&self, keep: impl Fn(&Spot) -> bool) -> Self {
        let spots = self.spots.iter().copied().filter(keep).collect();
        Self { spots, layout: self.layout.clone(), labels: self.labels.clone() }
    }

    /// The same with these nodes leading nothing.
    pub fn following(mut self, nodes: &BTreeSet<NodeId>) -> Self {
        self.spots.iter_mut().for_each(|spot| spot.leads = !nodes.contains(&spot.node));
        self
    }

    /// The slices, in order of their numbers.
    pub fn spots(&self) -> &[Spot] {
        &self.spots
    }

    /// One slice.
    pub fn spot(&self, slice: SliceId) -> Option<&Spot> {
        self.position(slice).and_then(|at| self.spots.get(at))
    }

    /// Index of a slice in `spots`.
    pub(crate) fn position(&self, slice: SliceId) -> Option<usize> {
        self.spots.binary_search_by_key(&slice, |spot| spot.slice).ok()
    }

    /// Number of failure domains that hold at least one slice.
    pub fn domains(&self, kind: FailureDomain) -> usize {
        self.spots.iter().map(|spot| spot.domain(kind)).collect::<BTreeSet<_>>().len()
    }

    /// What a message adds where it counts fewer disks than a person would.
    pub fn hint_of_ssds(&self, kind: FailureDomain) -> &'static str {
        let disks: BTreeSet<_> = self.spots.iter().map(|spot| spot.disk).collect();
        let are_joined = kind == FailureDomain::Disk && disks.len() > self.domains(kind);
        if are_joined { ". Disks behind one SSD count as one" } else { "" }
    }

    /// Most members that a PG of such a pool can have here.
    pub fn places(&self, kind: FailureDomain, spread: &Spread) -> usize {
        let mut groups: BTreeMap<Option<u32>, BTreeSet<u32>> = BTreeMap::new();
        let room = self.for_pool(spread);
        for spot in room.spots() {
            groups.entry(spot.group(spread)).or_default().insert(spot.domain(kind));
        }
        let most = spread.most(kind).map_or(usize::MAX, usize::from);
        groups.values().map(|domains| domains.len().min(most)).sum::<usize>().min(room.domains(kind))
    }
}

fn number<K: Ord>(map: &mut BTreeMap<K, u32>) {
    for (at, slot) in map.values_mut().enumerate() {
        *slot = at as u32;
    }
}
