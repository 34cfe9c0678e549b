//! How many data cores a node has, on which CPUs they run, and which slices each owns.
//!
//! The layout is a pure function of the configuration and a description of the host, which `hardware` reads. Nothing of it is stored,
//! so it may differ at each start.

mod hardware;
#[cfg(test)]
pub(crate) mod tests;

pub use hardware::{Drive, LogicalCpu, Medium, NumaNode, Processors, parse_cpu_list};

use crate::config::CORES_MAX;
use crate::disks::DEFAULT_SLICES;
use reactor::backend::Cpu;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Hard disks that need as much of a core as one SSD.
const HARD_DISKS_PER_CORE: usize = 4;
/// However many drives there are, one in this many cores is left to the control core, interrupts and other programs.
const SPARE_PART: usize = 4;

/// What the configuration says of the data cores.
#[derive(Clone, Copy, Debug, Default)]
pub struct CoreSettings<'a> {
    pub cores: Option<u16>,
    pub cpus: Option<&'a [u16]>,
}

impl CoreSettings<'_> {
    /// How many cores it asks for, if it says.
    pub(crate) fn named_count(self) -> Option<usize> {
        let named_cpus = self.cpus.map(<[u16]>::len).filter(|count| *count > 0);
        self.cores.map(usize::from).or(named_cpus)
    }
}

/// A data core's place on its host.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CorePlace {
    pub cpu: Cpu,
    /// That of its CPU, if it is pinned.
    pub numa_node: Option<NumaNode>,
    /// How many slices it owns.
    pub slices: usize,
    /// The sum of their weights.
    load: usize,
}

impl CorePlace {
    fn is_near(&self, drive: &Drive) -> bool {
        self.numa_node.is_some() && self.numa_node == drive.numa_node
    }
}

/// The data cores of a node, of which there is at least one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Layout {
    cores: Vec<CorePlace>,
}

impl Layout {
    /// Plans the cores for these drives, which include those that are yet to come. No core has a slice until `deal` gives it one.
    pub fn plan(settings: CoreSettings<'_>, processors: &Processors, drives: &[Drive]) -> Self {
        let wanted = settings.named_count().unwrap_or_else(|| default_count(processors, drives));

        // A core without a slice would have nothing to do.
        let slices = drives.iter().map(|drive| drive.slices).sum();
        let count = wanted.min(slices).clamp(1, CORES_MAX.into());

        let pinned: Vec<usize> = match (settings.cpus, settings.cores) {
            (Some(named), _) => named.iter().copied().map(usize::from).collect(),
            // The manual promises the first CPUs, so guests may have been kept off just those.
            (None, Some(_)) if processors.allowed.len() >= count => processors.allowed.clone(),
            (None, None) if should_pin(processors, drives) => cpus_near(processors, drives, count),
            (None, _) => Vec::new(),
        };
        let place = |core: usize| {
            let cpu = pinned.get(core).copied();
            let numa_node = cpu.and_then(|cpu| processors.cpu(cpu).numa_node);
            CorePlace { cpu: cpu.map_or(Cpu::Floating, Cpu::Pinned), numa_node, slices: 0, load: 0 }
        };
        Self { cores: (0..count).map(place).collect() }
    }

    pub fn cores(&self) -> &[CorePlace] {
        &self.cores
    }

    pub fn core_count(&self) -> u16 {
        self.cores.len() as u16
    }

    /// Gives the slices of further drives to the cores, and returns the core of each slice, by drive.
    ///
    /// A drive's slices go round the cores of its NUMA node. But no core gets more than one slice beyond its share, because the busiest
    /// core limits the whole pool, and a distant drive costs far less than that. Slices of the same number go to the same cores.
    pub fn deal(&mut self, drives: &[Drive]) -> Vec<Vec<u16>> {
        let owned: usize = self.cores.iter().map(|core| core.load).sum();
        let added: usize = drives.iter().map(|drive| drive.slices * slice_weight(drive)).sum();
        let share = (owned + added) / self.cores.len();

        // Heavy slices go first, so that the light ones can even out the rest.
        let mut owners = vec![Vec::new(); drives.len()];
        let mut turns = Vec::from_iter(drives.iter().zip(&mut owners));
        turns.sort_by_key(|(drive, _)| Reverse(slice_weight(drive)));

        for like in turns.chunk_by_mut(|(one, _), (other, _)| slice_weight(one) == slice_weight(other)) {
            // All near places are given out first, so that one drive's surplus does not take them from the next.
            for (drive, owners) in like.iter_mut() {
                let weight = slice_weight(drive);
                self.deal_among(drive, owners, |core| core.is_near(drive) && core.load + weight <= share);
            }
            for (drive, owners) in like {
                self.deal_among(drive, owners, |_| true);
            }
        }

        sort_into_rails(drives, &mut owners);
        owners
    }

    /// Gives each slice that has no owner yet to the eligible core with the least load.
    fn deal_among(&mut self, drive: &Drive, owners: &mut Vec<u16>, is_eligible: impl Fn(&CorePlace) -> bool) {
        while owners.len() < drive.slices {
            let eligible = (0..).zip(&mut self.cores).filter(|(_, core)| is_eligible(core));
            let best = eligible.min_by_key(|(_, core)| (core.load, !core.is_near(drive)));
            let Some((number, core)) = best else { return };

            core.slices += 1;
            core.load += slice_weight(drive);
            owners.push(number);
        }
    }
}

/// The work that one of a drive's slices makes, where one of `DEFAULT_SLICES` counts as 1. A host that has grown has SSDs with many
/// slices and with few.
fn slice_weight(drive: &Drive) -> usize {
    if drive.medium == Medium::HardDisk { 1 } else { DEFAULT_SLICES.div_ceil(drive.slices.max(1)) }
}

/// Lets like drives exchange their owners, so that each core has slices of as few numbers as possible. The members of a PG lie on
/// slices of one number (`placement::rails`), so such a core has few partners on other hosts.
fn sort_into_rails(drives: &[Drive], owners: &mut [Vec<u16>]) {
    let mut alike: BTreeMap<_, Vec<&mut Vec<u16>>> = BTreeMap::new();
    for (drive, owners) in drives.iter().zip(owners) {
        alike.entry((drive.numa_node, drive.slices, slice_weight(drive))).or_default().push(owners);
    }

    for group in alike.values_mut() {
        let mut cores: Vec<u16> = group.iter().flat_map(|owners| owners.iter().copied()).collect();
        cores.sort_unstable();

        let drive_count = group.len();
        for (at, core) in cores.into_iter().enumerate() {
            group[at % drive_count][at / drive_count] = core;
        }
    }
}

/// The NUMA nodes where the drives need cores, in order. `HARD_DISKS_PER_CORE` entries stand for one core.
fn demand(drives: &[Drive]) -> Vec<Option<NumaNode>> {
    let mut demand = Vec::new();
    for drive in drives {
        let weight = if drive.medium == Medium::HardDisk { 1 } else { HARD_DISKS_PER_CORE };
        demand.extend(std::iter::repeat_n(drive.numa_node, weight));
    }
    demand.sort();
    demand
}

/// The first allowed CPU of each physical core. Two threads that poll on one core would halve each other's speed.
fn physical_cores(processors: &Processors) -> Vec<usize> {
    let mut seen = BTreeSet::new();
    processors.allowed.iter().copied().filter(|cpu| seen.insert(processors.cpu(*cpu).physical_core)).collect()
}

fn default_count(processors: &Processors, drives: &[Drive]) -> usize {
    let available = physical_cores(processors).len().min(processors.quota.unwrap_or(usize::MAX));
    let wanted = demand(drives).len().div_ceil(HARD_DISKS_PER_CORE);
    wanted.min(available - available.div_ceil(SPARE_PART))
}

/// Under a quota the CPUs are shared with other cgroups. Nodes on files are trials, often several on one machine, and would all choose
/// the same CPUs.
fn should_pin(processors: &Processors, drives: &[Drive]) -> bool {
    let is_shared = processors.quota.is_some_and(|quota| quota < processors.allowed.len());
    !is_shared && drives.iter().any(|drive| drive.medium != Medium::File)
}

/// Chooses `count` physical cores, spread over the NUMA nodes as the drives are.
fn cpus_near(processors: &Processors, drives: &[Drive], count: usize) -> Vec<usize> {
    // CPU 0 comes last: the kernel's housekeeping and unbalanced interrupts run there.
    let mut free = physical_cores(processors);
    free.sort_by_key(|cpu| *cpu == 0);

    let demand = demand(drives);
    let mut chosen = Vec::new();
    for core in 0..count {
        // Each core stands for an equal stretch of the demand, and goes where the middle of that lies.
        let middle = (2 * core + 1) * demand.len() / (2 * count);
        let wanted = demand.get(middle).copied().flatten();
        if let Some(at) = free.iter().position(|cpu| processors.cpu(*cpu).numa_node == wanted) {
            chosen.push(free.remove(at));
        }
    }

    chosen.extend(free);
    chosen.truncate(count);
    chosen.sort_by_key(|cpu| (processors.cpu(*cpu).numa_node, *cpu));
    chosen
}
