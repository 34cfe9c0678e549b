//! An assignment in the making: who holds what, and the single moves that `assign` is made of.

use crate::assign::{PgTransfer, SEARCHED_MAX, chain};
use crate::fair::{DISK_TOLERANCE_PERCENT, Share, UNIT, shares};
use crate::positions::PositionAssigner;
use crate::rails::rail_of;
use crate::records::layout::Weight;
use crate::records::map::mix;
use crate::rule::Rule;
use crate::topology::{Spot, Topology};
use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use wire::SliceId;

/// Slices among which a place is drawn in a large cluster.
const SAMPLE: u64 = 32;

/// Which places a rebalancing may move, and to which bounds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Round {
    /// Those filled in this run, which would be copied anyway, until all slices are next to their shares.
    FreshClose,
    /// The same until all are within the tolerance.
    Fresh,
    /// Any.
    All,
}

/// The loads of slices or of disks, and who is outside the bounds.
#[derive(Default)]
struct Tally {
    shares: Vec<Share>,
    loads: Vec<u32>,
    /// By how many PGs, the worst last. Those that are stuck are left out.
    beyond: BTreeSet<(u32, Reverse<usize>)>,
    stuck: BTreeSet<usize>,
}

impl Tally {
    fn new(shares: Vec<Share>) -> Self {
        Self { loads: vec![0; shares.len()], shares, ..Self::default() }
    }

    fn load(&self, at: usize) -> u32 {
        self.loads.get(at).copied().unwrap_or_default()
    }

    fn share(&self, at: usize) -> Share {
        self.shares.get(at).copied().unwrap_or_default()
    }

    fn excess(&self, at: usize) -> i64 {
        self.share(at).excess(self.load(at))
    }

    /// How full it would be with `more` PGs, in `UNIT`s of its share.
    fn fullness(&self, at: usize, more: u32) -> i64 {
        (u64::from(self.load(at) + more) * UNIT * UNIT / self.share(at).fair.max(1)) as i64
    }

    fn is_over(&self, at: usize) -> bool {
        self.load(at) > self.share(at).high
    }

    fn has_room(&self, at: usize) -> bool {
        self.load(at) < self.share(at).high
    }

    fn has_spare(&self, at: usize) -> bool {
        self.load(at) > self.share(at).low
    }

    fn entry(&self, at: usize) -> Option<(u32, Reverse<usize>)> {
        let (load, share) = (self.load(at), self.share(at));
        let by = load.saturating_sub(share.high).max(share.low.saturating_sub(load));
        (by > 0 && !self.stuck.contains(&at)).then_some((by, Reverse(at)))
    }

    /// Nobody is stuck any more.
    fn restart(&mut self) {
        self.stuck.clear();
        self.beyond = (0..self.loads.len()).filter_map(|at| self.entry(at)).collect();
    }

    fn worst(&self) -> Option<usize> {
        self.beyond.last().map(|(_, at)| at.0)
    }

    fn give_up(&mut self, at: usize) {
        self.entry(at).map(|entry| self.beyond.remove(&entry));
        self.stuck.insert(at);
    }

    fn count(&mut self, at: usize, by: i32) {
        self.entry(at).map(|entry| self.beyond.remove(&entry));
        if let Some(load) = self.loads.get_mut(at) {
            *load = load.saturating_add_signed(by);
        }
        self.beyond.extend(self.entry(at));
    }
}

/// Where a slice lies.
#[derive(Clone, Copy, Default)]
struct Site {
    domain: u32,
    /// The domain that holds at most `State::most` members.
    group: u32,
    /// Index into `State::disks`.
    disk: usize,
    /// The rails that it lies on, one bit for each.
    rails: u64,
}

impl Site {
    fn is_on(self, rail: u32) -> bool {
        self.rails >> rail & 1 == 1
    }
}

/// The sum of the shares on one rail, up to each slice. A slice on several rails has an equal part of its share on each.
fn running_sums(sites: &[Site], shares: &[Share], rail: u32) -> Vec<u64> {
    let mut sum = 0;
    let add = |(site, share): (&Site, &Share)| {
        if site.is_on(rail) {
            sum += share.fair / u64::from(site.rails.count_ones());
        }
        sum
    };
    sites.iter().zip(shares).map(add).collect()
}

/// A slice's turn to give or to take: by its disk, by itself, and its index.
type Rank = (i64, i64, usize);

/// Slices are indices into the topology's spots, PGs are their numbers.
pub(crate) struct State {
    pub topology: Arc<Topology>,
    pub rule: Rule,
    pub members: Vec<Vec<usize>>,
    pub dealer: Option<PositionAssigner>,
    /// Every place has its position.
    pub is_dealt: bool,
    most: usize,
    sites: Vec<Site>,
    round: Round,
    /// The slices' bounds with the tolerance.
    loose: Vec<Share>,
    rails: u32,
    /// For each rail, the sum of its slices' shares up to each slice, to sample by.
    sums: Vec<Vec<u64>>,
    slices: Tally,
    disks: Tally,
    slices_of_disk: Vec<Vec<usize>>,
    domain_loads: BTreeMap<u32, usize>,
    group_loads: BTreeMap<u32, usize>,
    /// Slices that can spare a PG, the fullest first.
    givers: BTreeSet<Rank>,
    /// Slices that have room for one, the emptiest first.
    takers: BTreeSet<Rank>,
    /// The PGs of each slice.
    held: Vec<BTreeSet<u32>>,
    /// Those that it was given in this run.
    fresh: Vec<BTreeSet<u32>>,
    /// Disks are balanced, too. A cluster without a layout keeps the placements that it has.
    by_disk: bool,
    /// Data moves anyway, or a person has set weights. Otherwise none moves for the disks' balance alone.
    is_astir: bool,
    /// A PG has moved since the disks that are stuck were last looked at.
    disks_changed: bool,
    /// Places looked at so far.
    looks: Cell<u64>,
}

impl State {
    pub fn new(topology: Arc<Topology>, rule: Rule) -> Self {
        let (spots, loose) = (topology.spots(), shares(&topology, &rule));
        let mut numbers = BTreeMap::new();
        let mut slices_of_disk: Vec<Vec<usize>> = Vec::new();
        let mut sites = Vec::new();
        let rails = rule.rails();
        for (at, spot) in spots.iter().enumerate() {
            let disk = *numbers.entry(spot.disk).or_insert(slices_of_disk.len());
            match slices_of_disk.get_mut(disk) {
                Some(slices) => slices.push(at),
                None => slices_of_disk.push(vec![at]),
            }
            let group = spot.group(&rule.spread).unwrap_or_default();
            let rails = spot.part.rails(rails).fold(0, |bits, rail| bits | 1 << rail);
            sites.push(Site { domain: spot.domain(rule.failure_domain), group, disk, rails });
        }
        let sums = (0..rails).map(|rail| running_sums(&sites, &loose, rail)).collect();
        Self {
            members: vec![Vec::new(); rule.pg_count as usize],
            dealer: None,
            is_dealt: false,
            most: rule.spread.most(rule.failure_domain).unwrap_or(rule.copies).into(),
            sites,
            round: Round::FreshClose,
            rails,
            sums,
            slices: Tally::new(loose.clone()),
            disks: Tally::new(vec![Share::default(); slices_of_disk.len()]),
            loose,
            slices_of_disk,
            domain_loads: BTreeMap::new(),
            group_loads: BTreeMap::new(),
            givers: BTreeSet::new(),
            takers: BTreeSet::new(),
            held: vec![BTreeSet::new(); spots.len()],
            fresh: vec![BTreeSet::new(); spots.len()],
            by_disk: topology.knows_disks(),
            is_astir: spots.iter().any(|spot| spot.weight != Weight::FULL),
            disks_changed: false,
            looks: Cell::new(0),
            topology,
            rule,
        }
    }

    pub fn spots(&self) -> &[Spot] {
        self.topology.spots()
    }

    pub fn looks(&self) -> u64 {
        self.looks.get()
    }

    pub fn look(&self, places: u64) {
        self.looks.set(self.looks.get().saturating_add(places));
    }

    pub fn lists(&self) -> Vec<Vec<SliceId>> {
        let name = |at: &usize| self.spots().get(*at).map(|spot| spot.slice);
        self.members.iter().map(|list| list.iter().filter_map(name).collect()).collect()
    }

    fn is_large(&self) -> bool {
        self.sites.len() > SEARCHED_MAX
    }

    fn site(&self, spot: usize) -> Site {
        self.sites.get(spot).copied().unwrap_or_default()
    }

    fn slices_of(&self, disk: usize) -> &[usize] {
        self.slices_of_disk.get(disk).map_or(&[], Vec::as_slice)
    }

    fn members_of(&self, pg: u32) -> &[usize] {
        self.members.get(pg as usize).map_or(&[], Vec::as_slice)
    }

    /// Whether `to` may join the PG when `leaving` is no longer counted.
    fn may_join(&self, pg: u32, to: usize, leaving: Option<usize>) -> bool {
        self.look(1);
        let (site, mut in_group) = (self.site(to), 0);
        if !site.is_on(rail_of(pg, self.rails)) {
            return false;
        }

        for &member in self.members_of(pg) {
            let (other, stays) = (self.site(member), Some(member) != leaving);
            if member == to || stays && other.domain == site.domain {
                return false;
            }
            in_group += usize::from(stays && other.group == site.group);
        }
        in_group < self.most
    }

    /// The PGs that a slice may hand on in this round.
    fn movable(&self, from: usize) -> impl Iterator<Item = u32> + '_ {
        let pgs = if self.round == Round::All { &self.held } else { &self.fresh };
        pgs.get(from).into_iter().flatten().copied()
    }

    /// Those of them that may go to `to`. A domain that has its part of every PG takes none from outside.
    fn fitting(&self, from: usize, to: usize) -> impl Iterator<Item = u32> + '_ {
        self.look(1);
        let (here, there, pgs) = (self.site(from), self.site(to), self.members.len());
        let is_full = |loads: &BTreeMap<u32, usize>, at, most| loads.get(&at) >= Some(&(most * pgs));
        let is_closed = here.rails & there.rails == 0
            || here.group != there.group && is_full(&self.group_loads, there.group, self.most)
            || here.domain != there.domain && is_full(&self.domain_loads, there.domain, 1);
        self.movable(from)
            .take_while(move |_| !is_closed)
            .filter(move |&pg| self.may_join(pg, to, Some(from)))
    }

    /// The one of these that moves at the least cost.
    fn cheapest(&self, from: usize, to: usize) -> Option<PgTransfer> {
        let mut best = None;
        for pg in self.fitting(from, to) {
            let drawbacks = self.drawbacks(pg, from, to);
            if drawbacks == Default::default() {
                return Some((from, to, pg));
            }
            best = best.into_iter().chain([(drawbacks, pg)]).min();
        }
        best.map(|(_, pg)| (from, to, pg))
    }

    /// What speaks against moving a PG from one slice to another, the worst first.
    fn drawbacks(&self, pg: u32, from: usize, to: usize) -> (bool, (bool, bool), bool) {
        let dealer = self.dealer.as_ref().filter(|_| self.is_dealt).zip(self.spots().get(to));
        let of_positions = dealer.map(|(dealer, spot)| dealer.drawbacks(pg, from, to, spot.slice));
        let is_copied = self.by_disk && !self.fresh.get(from).is_some_and(|fresh| fresh.contains(&pg));
        let could_be_free = self.fresh.get(from).is_some_and(|fresh| !fresh.is_empty());
        // A PG that the slice does not lead moves without a change of primary.
        (
            is_copied && could_be_free,
            of_positions.unwrap_or_default(),
            self.members_of(pg).first() == Some(&from),
        )
    }

    fn count(&mut self, spot: usize, by: i32) {
        let site = self.site(spot);
        self.slices.count(spot, by);
        self.disks.count(site.disk, by);
        for load in [
            self.domain_loads.entry(site.domain).or_default(),
            self.group_loads.entry(site.group).or_default(),
        ] {
            *load = load.saturating_add_signed(by as isize);
        }
    }

    fn add(&mut self, pg: u32, spot: usize, is_fresh: bool) {
        if let (Some(list), Some(held)) = (self.members.get_mut(pg as usize), self.held.get_mut(spot)) {
            list.push(spot);
            held.insert(pg);
            self.count(spot, 1);
        }
        if let Some(fresh) = self.fresh.get_mut(spot).filter(|_| is_fresh) {
            fresh.insert(pg);
            self.is_astir = true;
        }
    }

    fn relocate(&mut self, (from, to, pg): PgTransfer) {
        let near = |spot: usize| {
            if self.by_disk { self.slices_of(self.site(spot).disk).to_vec() } else { vec![spot] }
        };
        let touched = [near(from), near(to)].concat();
        for &spot in &touched {
            self.givers.remove(&self.as_giver(spot));
            self.takers.remove(&self.as_taker(spot));
        }
        if let Some(list) = self.members.get_mut(pg as usize) {
            list.retain(|&m| m != from);
        }
        for pgs in [self.held.get_mut(from), self.fresh.get_mut(from)].into_iter().flatten() {
            pgs.remove(&pg);
        }
        self.count(from, -1);
        self.add(pg, to, true);
        touched.into_iter().for_each(|spot| self.rank(spot));
        self.disks_changed = true;
        if self.is_dealt {
            self.deal(pg);
        }
    }

    fn as_giver(&self, spot: usize) -> Rank {
        let of_disk = if self.by_disk { self.disks.fullness(self.site(spot).disk, 0) } else { 0 };
        (-of_disk, -self.slices.excess(spot), spot)
    }

    fn as_taker(&self, spot: usize) -> Rank {
        let of_disk = if self.by_disk { self.disks.fullness(self.site(spot).disk, 1) } else { 0 };
        (of_disk, self.slices.excess(spot), spot)
    }

    fn rank(&mut self, spot: usize) {
        self.look(1);
        if self.slices.has_spare(spot) && self.movable(spot).next().is_some() {
            self.givers.insert(self.as_giver(spot));
        }
        if self.slices.has_room(spot) {
            self.takers.insert(self.as_taker(spot));
        }
    }

    pub fn deal(&mut self, pg: u32) {
        if let (Some(dealer), Some(members)) = (&mut self.dealer, self.members.get(pg as usize)) {
            dealer.deal(pg, members, self.topology.spots());
            self.look(u64::from(self.rule.copies).pow(2));
        }
    }

    /// Step 1 for one PG.
    pub fn keep(&mut self, pg: u32, previous: &[SliceId]) {
        for slice in previous {
            if self.members_of(pg).len() == usize::from(self.rule.copies) {
                self.is_astir = true;
                break;
            }
            if let Some(spot) = self.topology.position(*slice)
                && self.may_join(pg, spot, None)
            {
                self.add(pg, spot, false);
                self.look(4); // counting a place costs more than a look at it
            }
        }
    }

    /// Step 2 for one PG.
    pub fn fill(&mut self, pg: u32) {
        while self.members_of(pg).len() < usize::from(self.rule.copies) {
            let sampled = self.is_large().then(|| self.draw(pg, self.sample(pg))).flatten();
            let Some(spot) = sampled.or_else(|| self.draw(pg, 0..self.sites.len())) else { break };
            self.add(pg, spot, true);
        }
    }

    /// Some slices for a PG's next place, in proportion to their shares.
    fn sample(&self, pg: u32) -> impl Iterator<Item = usize> + '_ {
        let sums = self.sums.get(rail_of(pg, self.rails) as usize).map_or(&[][..], Vec::as_slice);
        let place = self.members_of(pg).len() as u64;
        let all = sums.last().map_or(1, |sum| (*sum).max(1));
        let at = move |turn| mix(self.rule.seed ^ 4, pg.into(), place * SAMPLE + turn) % all;
        (0..SAMPLE).map(at).map(|at| sums.partition_point(|sum| *sum <= at))
    }

    /// One of these slices for a PG's next place.
    fn draw(&self, pg: u32, among: impl Iterator<Item = usize>) -> Option<usize> {
        let place = self.members_of(pg).len() as u64;
        let candidates: Vec<usize> = among.filter(|&spot| self.may_join(pg, spot, None)).collect();
        let lack = |spot: usize| self.slices.excess(spot).min(0).unsigned_abs();
        let total: u64 = candidates.iter().map(|&spot| lack(spot)).sum();
        if total == 0 {
            return candidates.into_iter().min_by_key(|&spot| self.slices.excess(spot));
        }
        let mut at = mix(self.rule.seed, u64::from(pg), place) % total;
        for &spot in &candidates {
            let lack = lack(spot);
            if at < lack {
                return Some(spot);
            }
            at -= lack;
        }
        None
    }

    /// Begins a round of step 3.
    pub fn begin(&mut self, round: Round) {
        self.round = round;
        let bounds = |share: &Share| if round == Round::FreshClose { share.tight() } else { *share };
        self.slices.shares = self.loose.iter().map(bounds).collect();
        let of_disk = |slices: &Vec<usize>| {
            let fair = slices.iter().map(|&spot| self.slices.share(spot).fair).sum();
            Share::within(fair, if round == Round::FreshClose { 0 } else { DISK_TOLERANCE_PERCENT })
        };
        self.disks.shares = self.slices_of_disk.iter().map(of_disk).collect();
        self.slices.restart();
        self.disks.restart();
        self.disks_changed = false;
        self.givers.clear();
        self.takers.clear();
        (0..self.sites.len()).for_each(|spot| self.rank(spot));
    }

    /// Step 3, one move: for the slice that is furthest outside its bounds, else for such a disk. False when all are within
    /// their bounds or stuck.
    pub fn rebalance(&mut self) -> bool {
        if let Some(spot) = self.slices.worst() {
            let path = if self.slices.is_over(spot) { self.push_from(spot) } else { self.pull_to(spot) };
            // Two moves of one PG could bring two copies into one domain.
            let is_safe = |path: &Vec<PgTransfer>| {
                path.iter().map(|step| step.2).collect::<BTreeSet<_>>().len() == path.len()
            };
            match path.filter(is_safe) {
                Some(path) => path.into_iter().for_each(|step| self.relocate(step)),
                None => self.slices.give_up(spot),
            }
        } else if !self.by_disk || !self.is_astir {
            return false;
        } else if let Some(disk) = self.disks.worst() {
            match self.level(disk) {
                Some(step) => self.relocate(step),
                None => self.disks.give_up(disk),
            }
        } else if std::mem::take(&mut self.disks_changed) {
            self.look(self.slices_of_disk.len() as u64);
            self.disks.restart();
        } else {
            return false;
        }
        true
    }

    fn push_from(&self, from: usize) -> Option<Vec<PgTransfer>> {
        self.movable(from).next()?;
        let direct = |&(_, _, to): &Rank| match self.by_disk {
            true => self.cheapest(from, to),
            false => self.fitting(from, to).next().map(|pg| (from, to, pg)),
        };
        let direct = self.takers.iter().find_map(direct).map(|step| vec![step]);
        direct.or_else(|| {
            self.search(&[from], |spot| self.slices.has_room(spot).then(|| self.slices.excess(spot)))
        })
    }

    fn pull_to(&self, to: usize) -> Option<Vec<PgTransfer>> {
        let direct = self.givers.iter().find_map(|&(_, _, from)| self.cheapest(from, to));
        if direct.is_some() || self.is_large() {
            return direct.map(|step| vec![step]);
        }
        self.look(self.sites.len() as u64);
        let mut donors: Vec<usize> = (0..self.sites.len()).filter(|&s| self.slices.has_spare(s)).collect();
        donors.sort_by_key(|&s| self.as_giver(s));
        self.search(&donors, |spot| (spot == to).then_some(0))
    }

    /// A chain of hand-overs. A large cluster has so many direct ones that it needs none.
    fn search(&self, sources: &[usize], end: impl Fn(usize) -> Option<i64>) -> Option<Vec<PgTransfer>> {
        if self.is_large() {
            return None;
        }
        chain(self.sites.len(), sources, |spot, seen| self.steps(spot, seen), end)
    }

    /// Slices to which one of `from`'s PGs can move, each with the first such PG.
    fn steps(&self, from: usize, seen: &[bool]) -> Vec<(usize, u32)> {
        let mut wanted: Vec<usize> =
            (0..self.sites.len()).filter(|&to| !seen.get(to).copied().unwrap_or(true)).collect();
        let mut steps = Vec::new();
        for pg in self.movable(from) {
            wanted.retain(|&to| {
                let fits = self.may_join(pg, to, Some(from));
                if fits {
                    steps.push((to, pg));
                }
                !fits
            });
            if wanted.is_empty() {
                break;
            }
        }
        steps
    }

    /// A move that brings a disk closer to its bounds. It keeps the slices within theirs, and leaves the disk that takes the PG
    /// less full than the other one was.
    fn level(&self, disk: usize) -> Option<PgTransfer> {
        let own = self.slices_of(disk).iter().copied();
        if self.disks.is_over(disk) {
            let own: BTreeSet<Rank> =
                own.map(|s| self.as_giver(s)).filter(|s| self.givers.contains(s)).collect();
            let fullness = self.disks.fullness(disk, 0);
            let takers = self.takers.iter().take_while(|taker| taker.0 < fullness && !own.is_empty());
            takers
                .flat_map(|to| own.iter().map(|from| (from.2, to.2)))
                .find_map(|(from, to)| self.cheapest(from, to))
        } else {
            let own: BTreeSet<Rank> =
                own.map(|s| self.as_taker(s)).filter(|s| self.takers.contains(s)).collect();
            let fullness = self.disks.fullness(disk, 1);
            let givers = self.givers.iter().take_while(|giver| -giver.0 > fullness && !own.is_empty());
            givers
                .flat_map(|from| own.iter().map(|to| (from.2, to.2)))
                .find_map(|(from, to)| self.cheapest(from, to))
        }
    }
}
