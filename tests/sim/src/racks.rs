//! A pool over racks, whose disks change class and weight while racks lose their power, beside all other faults. In the end the
//! rule holds, and everything is read while a rack is down. A second pool, with the failure domain `disk`, has no images: the disks
//! of each host lie behind one SSD.

use crate::cluster::NodeState;
use crate::options::Options;
use crate::world::{Over, World};
use engine_control::txn::change::change_settings;
use engine_control::txn::{self, PoolSpec};
use engine_control::view::View;
use placement::layout::{self, DiskTraits, Level, Location, Spread, Weight};
use placement::{FailureDomain, Pool};
use sim_env::clock::{MS, SEC};
use sim_env::rng::Stream;
use std::collections::BTreeSet;
use wire::control::{MetaRequest, Write};
use wire::{DiskUuid, NodeId};

/// The classes that the pools take.
const CLASSES: [&str; 2] = ["ssd", "nvme"];
/// In which votes move, a rack's nodes are missed, or all is read.
const LIMIT_NS: u64 = 120 * SEC;
/// Seconds after which a host that is down alone would be marked out.
const OUT_AFTER_S: u64 = 2;

/// How the hosts stand.
#[derive(Clone, Copy, Debug)]
pub struct Racks {
    /// Hosts in each rack.
    hosts: usize,
    /// Most members of a PG in one.
    most: u8,
}

impl Racks {
    fn of(self, node: NodeId) -> usize {
        (node.0 as usize - 1) / self.hosts
    }
}

/// What a node finds out about each of its disks.
pub(crate) fn traits(node: NodeId) -> DiskTraits {
    let mut traits = DiskTraits::default();
    (traits.class, traits.behind) = (Some(CLASSES[0].to_owned()), Some(DiskUuid(node.0.into())));
    traits
}

pub(crate) fn put(key: String, value: &impl serde::Serialize) -> Write {
    Write::Put { key, value: serde_json::to_string(value).unwrap_or_default(), lease: None }
}

impl Options {
    /// The same on racks, of which the pool can do without one.
    pub(crate) fn in_racks(mut self) -> Self {
        let most = self.code.map_or(1, |code| code.parity());
        self.copies = self.copies.max(3);
        self.min_copies = self.min_copies.min(self.copies - most);
        let racks = Racks { hosts: most.max(2).into(), most };
        self.nodes = racks.hosts * usize::from(self.copies.div_ceil(most).max(3));
        (self.cores, self.disks, self.slices) = (1, 2, self.slices.min(2));
        (self.move_every_ns, self.minority_stays_dead, self.racks) = (SEC, false, Some(racks));
        self
    }
}

impl World {
    fn map(&mut self) -> Result<View, Over> {
        self.keys().view().map_err(|error| self.broken(error.to_string()))
    }

    fn broken(&mut self, what: String) -> Over {
        self.violations.push(format!("racks: {what}"));
        Over
    }

    /// Before the faults: the second pool, the labels, and the first pool's rule.
    pub(crate) fn label_racks(&mut self, racks: Racks) -> Result<(), Over> {
        let mut spread = Spread {
            classes: CLASSES.map(str::to_owned).to_vec(),
            primary_class: Some(CLASSES[1].to_owned()),
            ..Spread::default()
        };
        let spec = PoolSpec {
            name: "by-disk".to_owned(),
            copies: 3,
            min_copies: None,
            code: None,
            pg_count: Some(8),
            failure_domain: FailureDomain::Disk,
            scrub: self.cluster.options.scrub,
        };
        self.change("pool", |keys| txn::create_pool(keys, &spec).map(|(_, request)| request))?;
        let view = self.map()?;
        let mut writes = Vec::new();
        for pool in view.pools().values() {
            let by_host = pool.failure_domain == FailureDomain::Host;
            (spread.level, spread.per_domain) = by_host.then_some((Level::Rack, racks.most)).unzip();
            writes.push(put(layout::pool_key(pool.id), &spread));
        }
        for node in view.nodes().keys() {
            let location = Location::from([(Level::Rack, format!("rack-{}", racks.of(*node)))]);
            writes.push(put(layout::node_key(*node), &location));
        }
        self.change("layout", |_| Ok(MetaRequest::Txn { compares: Vec::new(), writes: writes.clone() }))?;
        self.pass(2 * SEC)?;
        self.settle()
    }

    /// While the faults last. The first disk of each host stays of use, so the pools always fit.
    pub(crate) fn live_in_racks(&mut self, racks: Racks, end: u64) -> Result<(), Over> {
        let (mut rng, mut in_flight) = (Stream::new(self.cluster.options.seed, "racks"), None);
        while self.cluster.universe.now < end {
            self.pass(100 * MS + rng.latency(SEC))?;
            let node = &self.cluster.nodes[rng.below(self.cluster.nodes.len() as u64) as usize];
            let (id, at) = (node.id, rng.below(2) as usize);
            let disk = node.layouts[at].disk;
            if !self.cluster.options.gentle
                && !self.cluster.options.faults.nobody_dies()
                && rng.chance(150_000)
            {
                let back = self.cluster.universe.now + rng.latency(2 * SEC);
                for index in self.cut_rack(racks, racks.of(id)) {
                    self.nemesis.will_bring_back(back, index);
                }
            } else if in_flight.is_none_or(|number| self.answered(number)) {
                let mut new = traits(id);
                let class = [CLASSES[0], CLASSES[1], "hdd"][rng.below(2 + at as u64) as usize];
                new.class = Some(class.to_owned());
                new.weight = Weight([1000, 300, 2000, 0][rng.below(3 + at as u64) as usize]);
                let what = if new.weight == Weight::NONE { "disk drained" } else { "class or weight set" };
                *self.nemesis.counts.entry(what).or_default() += 1;
                let writes = vec![put(layout::disk_key(disk), &new)];
                in_flight = Some(self.post(MetaRequest::Txn { compares: Vec::new(), writes }));
            }
        }
        Ok(())
    }

    /// Kills the nodes of a rack that run, and says which.
    fn cut_rack(&mut self, racks: Racks, rack: usize) -> Vec<usize> {
        self.nemesis.say(&self.cluster, &format!("takes rack {rack} away"));
        *self.nemesis.counts.entry("rack lost").or_default() += 1;
        let runs = |index: &usize| self.cluster.nodes[*index].state == NodeState::Running;
        let nodes: Vec<usize> = (rack * racks.hosts..(rack + 1) * racks.hosts).filter(runs).collect();
        nodes.iter().for_each(|index| self.cluster.kill_node(*index));
        nodes
    }

    /// When all is healed.
    pub(crate) fn judge_racks(&mut self, racks: Racks) -> Result<(), Over> {
        self.until(LIMIT_NS, "voters in different racks", |cluster| {
            let roster = cluster.board.borrow().roster();
            let apart: BTreeSet<usize> = roster.voters.iter().map(|node| racks.of(*node)).collect();
            (roster.is_changing() || apart.len() < 3).then(|| format!("{roster:?}"))
        })?;
        self.until(LIMIT_NS, "placement by the rule", |cluster| {
            let view = cluster.board.borrow().read(&[String::new()]).view().ok()?;
            view.pools().values().find_map(|pool| breach(&view, pool, racks))
        })?;
        self.settle()?;
        let options = self.cluster.options.clone();
        // A bad block and a lost rack together are more than the pool survives.
        if options.faults.damage + options.faults.write_fault > 0 {
            return Ok(());
        }
        let set_grace = |world: &mut Self, seconds: u64| {
            world.change("settings", |keys| {
                change_settings(keys, |settings| settings.out_after_s = seconds).map(|(_, request)| request)
            })
        };
        set_grace(self, OUT_AFTER_S)?;
        let rack = options.seed as usize % (options.nodes / racks.hosts);
        self.cut_rack(racks, rack);
        self.pass(3 * OUT_AFTER_S * SEC)?;
        self.read_back(LIMIT_NS)?;
        if let Some(node) = self.map()?.out().iter().find(|node| racks.of(**node) == rack) {
            return Err(self.broken(format!("node {node} is marked out although its whole rack is down")));
        }
        set_grace(self, placement::Settings::default().out_after_s)?;
        self.bring_all_back();
        self.settle()
    }
}

/// A PG that is wanted against its pool's rule, judged without `placement`'s own domains.
fn breach(view: &View, pool: &Pool, racks: Racks) -> Option<String> {
    view.pgs_of_pool(pool.id).find_map(|(pg, entry)| {
        let place = |slice| {
            let node = view.nodes().get(&view.home(slice)?.node)?;
            let disk = node.disks.iter().find(|disk| disk.slices.iter().any(|own| own.id == slice))?;
            Some((node.id, view.layout.disks.get(&disk.uuid)?))
        };
        let places: Vec<(NodeId, &DiskTraits)> =
            entry.record.target.iter().filter_map(|s| place(*s)).collect();
        let is = |traits: &DiskTraits, class: &str| traits.class.as_deref() == Some(class);
        let in_rack = |node| places.iter().filter(|(other, _)| racks.of(*other) == racks.of(node)).count();
        let ssds: BTreeSet<_> = places.iter().map(|(_, traits)| traits.behind).collect();
        let what = if ssds.len() < pool.copies.into() {
            "has two members behind one SSD, or one on no disk"
        } else if places.iter().any(|(_, traits)| is(traits, "hdd") || traits.weight == Weight::NONE) {
            "has a member on a disk that is drained or of another class"
        } else if pool.failure_domain == FailureDomain::Host
            && places.iter().any(|(node, _)| in_rack(*node) > racks.most.into())
        {
            "has too many members in one rack"
        } else if !is(places[0].1, CLASSES[1]) && places.iter().any(|(_, traits)| is(traits, CLASSES[1])) {
            "is not led by the class that it prefers"
        } else {
            return None;
        };
        Some(format!("PG {pg} {what}: {:?}", entry.record.target))
    })
}
