//! The ways back, crossed with layers: `disk accept`, `disk retire`, `meta rebuild` and `meta restore` after snapshots, clones,
//! rollbacks, shrinks and the trash.
//!
//! Each mishap leaves every write on some disk, so everything must come back whole. `tree` gives the commands and judges,
//! `hands` is its client.

#[cfg(test)]
mod forgotten;
mod hands;
mod tree;

use crate::cluster::{CLUSTER, CONTROL_PORT, META_BYTES, NodeState, node_ip};
use crate::options::Options;
use crate::world::{Over, World};
use consensus::region::Bootstrap;
use engine_control::MetaCopy;
use engine_control::restored::{self, Backup};
use engine_control::txn::disks;
use engine_control::view::View;
use engine_store::CATALOG_BYTES_MAX;
use hands::{Counter, Hands};
use placement::{Retired, ScrubPlan, key, layers};
use sim_env::clock::{MS, SEC};
use sim_env::disk::Contents;
use sim_env::rng::Stream;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use tree::{Command, Volume};
use wire::control::{MetaReply, MetaRequest, VoterAddress};
use wire::{GroupId, ImageId, NodeId, SliceId};

/// For anything that the cluster does by itself.
const LIMIT_NS: u64 = 60 * SEC;
/// For orphans, which are looked for again after up to a minute.
const ORPHANS_LIMIT_NS: u64 = 200 * SEC;
/// Between two looks at the map.
const LOOK_NS: u64 = 100 * MS;
/// Lets a dead node's lease end.
const ABSENCE_NS: u64 = 1_500 * MS;
/// Longer than a voter waits for its region.
const HANG_NS: u64 = 25 * SEC;
/// The records that a node's copy of the metadata must have up to date before the metadata is lost.
const RECORDS: [&str; 4] = [key::IMAGES, layers::LAYERS, layers::SNAPSHOTS, layers::OPTIONS];

impl Options {
    /// A small cluster without other faults, whose PGs continue with one copy.
    pub(crate) fn draw_ways_back(seed: u64) -> Self {
        let (nodes, copies) =
            Stream::new(seed, "ways back").weighted((3, (3, 2)), &[(2, (4, 2)), (1, (3, 3))]);
        let drawn = Self::draw(seed);
        Self {
            ways_back: true,
            nodes,
            copies,
            min_copies: 1,
            pg_count: 8,
            cores: 1,
            disks: 1,
            slices: drawn.slices.min(2),
            slice_bytes: 64 << 20,
            images: 0,
            clients: 1,
            faults: Default::default(),
            thresholds: crate::thresholds::draw_for_rebuilds(seed),
            catalogue_failure_ppm: Stream::new(seed, "catalogue failures").weighted((2, 0), &[(1, 200_000)]),
            move_every_ns: 0,
            scrub: ScrubPlan { light_secs: 0, deep_secs: 0 },
            ..drawn
        }
    }
}

/// The `RECORDS` of a state. They are parsed, because a catalogue does not keep the order of fields.
fn records(state: Backup) -> Vec<(String, Option<serde_json::Value>)> {
    let all = RECORDS.iter().flat_map(|prefix| state.below(prefix));
    all.map(|(key, _)| (key.clone(), state.get(key))).collect()
}

/// A node's disk as `dd` copies it, with the metadata on it.
struct DiskCopy {
    node: usize,
    contents: Contents,
}

struct Run<'a> {
    world: &'a mut World,
    rng: Stream,
    counter: Rc<RefCell<Counter>>,
    tree: BTreeMap<ImageId, Volume>,
    /// For names and contents.
    serial: u64,
    /// A backup of the metadata.
    file: Option<Backup>,
}

impl World {
    pub(crate) fn go_ways_back(&mut self) -> Result<(), Over> {
        let mut run = Run::new(self);
        run.create()?;
        run.work(Command::ALL)?;
        run.file = run.metadata();
        type Mishap = fn(&mut Run<'_>) -> Result<(), Over>;
        let mut mishaps: Vec<Mishap> = vec![|run| run.lose_last_copies(), |run| run.lose_metadata()];
        mishaps.extend(run.rng.pick(&mishaps).copied().filter(|_| run.rng.chance(300_000)));
        if run.rng.chance(250_000) {
            mishaps.push(|run| run.fail_a_region());
        }
        run.rng.shuffle(&mut mishaps);
        for mishap in mishaps {
            mishap(&mut run)?;
            run.judge()?;
        }
        run.work(Command::ALL)?;
        run.restore_the_trash()?;
        run.rest()?;
        run.judge()?;
        self.judge_readable_replicas();
        Ok(())
    }
}

impl<'a> Run<'a> {
    fn new(world: &'a mut World) -> Self {
        let rng = Stream::new(world.cluster.options.seed, "mishaps");
        let mut run =
            Self { world, rng, counter: Rc::default(), tree: BTreeMap::new(), serial: 0, file: None };
        run.start_client();
        run
    }

    fn note(&mut self, what: &'static str, detail: impl std::fmt::Debug) {
        self.world.nemesis.say(&self.world.cluster, &format!("{what}: {detail:?}"));
        *self.world.nemesis.counts.entry(what).or_default() += 1;
    }

    fn fail<T>(&mut self, why: String) -> Result<T, Over> {
        self.world.violations.push(format!("ways back: {why}"));
        Err(Over)
    }

    fn view(&self) -> View {
        self.world.keys().view().unwrap_or_default()
    }

    /// What `meta backup` would write.
    fn metadata(&self) -> Option<Backup> {
        let board = self.world.cluster.board.borrow();
        Backup::of(&MetaCopy { revision: board.revision, items: board.keys.values().cloned().collect() }, 0)
    }

    fn start_client(&mut self) {
        let cluster = &mut self.world.cluster;
        let core = client::ClientCore::new(cluster.control_addrs(), client::Options::default());
        cluster.start_program(cluster.clients[0], Box::new(Hands::new(core, self.counter.clone())));
    }

    /// Looks at the map until `look` finds nothing missing.
    fn tend(&mut self, mut look: impl FnMut(&mut Self) -> Result<Option<String>, Over>) -> Result<(), Over> {
        let end = self.world.cluster.universe.now + LIMIT_NS;
        while let Some(missing) = look(self)? {
            if self.world.cluster.universe.now > end {
                return self.fail(missing);
            }
            self.world.pass(LOOK_NS)?;
        }
        Ok(())
    }

    /// Waits until the metadata answers, and the watch shows just the processes that run.
    fn wait_for_service(&mut self) -> Result<(), Over> {
        self.tend(|run| {
            let answer =
                run.world.ask(MetaRequest::Range { prefix: key::LIVE.to_owned(), limit: u32::MAX })?;
            let Ok(MetaReply::Range { items, .. }) = answer else { return Ok(Some(format!("{answer:?}"))) };
            let (view, cluster) = (run.view(), &run.world.cluster);
            let is_watched =
                items.iter().all(|item| cluster.board.borrow().keys.get(&item.key) == Some(item));
            let running = cluster.nodes.iter().filter(|node| node.state == NodeState::Running);
            let sessions = running.map(|node| node.status.get().session);
            let are_live = sessions.eq(view.live().values().map(|live| Some(live.session)));
            Ok((!is_watched || !are_live).then(|| format!("live are {:?}", view.live())))
        })
    }

    /// Waits until all PGs are clean, and what they have left behind is erased.
    fn rest(&mut self) -> Result<(), Over> {
        self.wait_for_service()?;
        self.world.settle()?;
        self.world.pass(2 * SEC)?;
        self.world.until(ORPHANS_LIMIT_NS, "erasing orphans", |cluster| {
            cluster.strays_pending().map(|node| format!("node {node}"))
        })?;
        self.world.settle()
    }

    /// Takes a node away, and waits until the others have continued without it.
    fn take_away(&mut self, node: usize) -> Result<(), Over> {
        self.note("node taken away", node + 1);
        self.world.cluster.power_off(node);
        self.world.pass(ABSENCE_NS)?;
        self.wait_for_service()?;
        self.tend(|run| {
            let view = run.view();
            let is_up = |slice: &SliceId| view.up(*slice).is_some();
            let waits = view.pgs().iter().find(|(_, entry)| !entry.record.in_sync.iter().all(is_up));
            Ok(waits.map(|waits| format!("{waits:?} counts on a node that is down")))
        })
    }

    fn copy_disk(&self, node: usize) -> DiskCopy {
        let (cluster, own) = (&self.world.cluster, &self.world.cluster.nodes[node]);
        DiskCopy { node, contents: cluster.universe.disks[own.disks[0]].contents() }
    }

    fn put_back(&mut self, DiskCopy { node, contents }: DiskCopy) {
        self.note("disk put back", node + 1);
        let cluster = &mut self.world.cluster;
        cluster.power_off(node);
        cluster.universe.disks[cluster.nodes[node].disks[0]].put_back(&contents);
    }

    /// With the restart the cluster hears how far a disk has come, and so knows earlier copies of it.
    fn restart(&mut self, node: usize) -> Result<(), Over> {
        self.world.cluster.restart(node);
        self.rest()
    }

    /// Some PGs lose every complete copy. The newest state is then on a copy that is out of sync, or on an older copy of a disk.
    fn lose_last_copies(&mut self) -> Result<(), Over> {
        let mut nodes: Vec<usize> = (0..self.world.cluster.nodes.len()).collect();
        self.rng.shuffle(&mut nodes);
        let (last, away) = (nodes[0], nodes[1]);
        self.rest()?;
        let early = self.copy_disk(last);
        match self.rng.below(6) {
            // Every other copy is complete.
            _ if self.world.cluster.options.copies > 2 && self.world.cluster.options.code.is_none() => {
                self.put_all_back(early)?
            }
            0 => self.put_all_back(early)?,
            1 => {
                self.work(Command::ALL)?;
                self.rest()?;
                self.take_away(away)?;
                self.retire(last)?;
            }
            // With only N members left, whatever they write after the copy would be on too few.
            2 if self.world.cluster.options.code.is_none_or(|code| code.parity() > 1) => {
                self.take_away(away)?;
                self.work(Command::ALL)?;
                let late = self.copy_disk(last);
                self.world.cluster.restart(last);
                self.wait_for_service()?;
                self.put_back(late);
            }
            _ => {
                self.work(Command::ALL)?;
                self.restart(last)?;
                self.take_away(away)?;
                self.put_back(early);
            }
        }
        // The node that was away comes back before the disk is accepted, or after.
        let mut due: Vec<(u64, usize)> = nodes.iter().map(|node| (0, *node)).collect();
        due[1].0 = self.world.cluster.universe.now + self.rng.below(2) * 4 * SEC;
        self.accept_what_is_refused(due)
    }

    /// All disks go back: one of them to `early`, the others to after the last write. Nothing is deleted in between, since
    /// nobody could know that afterwards.
    fn put_all_back(&mut self, early: DiskCopy) -> Result<(), Over> {
        self.work(Command::ADDING)?;
        // Members that were out of reach lack writes, which the early disk would then leave on too few.
        if self.world.unclean().is_some() {
            self.rest()?;
        }
        let nodes = 0..self.world.cluster.nodes.len();
        let mut copies: Vec<DiskCopy> = nodes.clone().map(|node| self.copy_disk(node)).collect();
        let at = early.node;
        copies[at] = early;
        nodes.for_each(|node| self.world.cluster.restart(node));
        self.rest()?;
        copies.into_iter().for_each(|copy| self.put_back(copy));
        Ok(())
    }

    /// A disk is given up although it has last copies, and an empty one takes its place.
    fn retire(&mut self, node: usize) -> Result<(), Over> {
        let (disk, how) = (
            self.world.cluster.nodes[node].layouts[0].disk,
            Retired { loss_accepted: true, ..Retired::default() },
        );
        self.note("disk retired", node + 1);
        self.world.change("retirement", |keys| Ok(disks::retire_disk(keys, disk, &how)?.1))?;
        self.world.cluster.power_off(node);
        self.world.cluster.exchange_disk(node, 0);
        Ok(())
    }

    /// Starts nodes when they are `due`, and accepts each disk that is refused, until everything is clean. One node may die
    /// in the middle of the merge.
    fn accept_what_is_refused(&mut self, mut due: Vec<(u64, usize)>) -> Result<(), Over> {
        let mut may_die = self.rng.coin();
        self.world.pass(ABSENCE_NS)?;
        self.tend(|run| {
            let now = run.world.cluster.universe.now;
            due.extract_if(.., |(at, _)| *at <= now).for_each(|(_, node)| run.world.cluster.bring_back(node));
            if may_die && due.is_empty() && run.wait_for_merge()? {
                let node = run.rng.below(run.world.cluster.nodes.len() as u64) as usize;
                run.note("death during a merge", node + 1);
                run.world.cluster.power_off(node);
                due.push((now + 2 * ABSENCE_NS, node));
                may_die = false;
            }
            let (view, cluster) = (run.view(), &run.world.cluster);
            let live = |node: usize| {
                let own = &cluster.nodes[node];
                let is_current = |live: &&placement::Live| Some(live.session) == own.status.get().session;
                view.live().get(&own.id).filter(|_| own.state == NodeState::Running).filter(is_current)
            };
            let is_refused = |node: &usize| {
                let first = cluster.nodes[*node].layouts[0].slices[0].slice;
                live(*node).is_some_and(|live| live.failed.contains(&first))
            };
            if let Some(node) = (0..cluster.nodes.len()).find(is_refused) {
                let disk = cluster.nodes[node].layouts[0].disk;
                run.note("disk accepted", node + 1);
                run.world.change("acceptance", |keys| Ok(disks::accept_disk(keys, disk)?.1))?;
                run.world.cluster.restart(node);
                return Ok(Some("a disk is refused again and again".to_owned()));
            }
            let absent = (0..cluster.nodes.len()).find(|node| live(*node).is_none());
            Ok(absent.map(|node| format!("node {} is not up", node + 1)).or_else(|| run.world.unclean()))
        })?;
        self.rest()
    }

    /// Whether a PG serves while it merges, within the time of one look.
    fn wait_for_merge(&mut self) -> Result<bool, Over> {
        let none = self.world.wait(LOOK_NS, |cluster| {
            let pgs = cluster.board.borrow().pgs();
            pgs.iter()
                .all(|(_, record)| record.primary.is_none() || record.merging.is_empty())
                .then(String::new)
        })?;
        Ok(none.is_none())
    }

    /// A voter's region fails or hangs. Its node stays in every PG, and votes again by itself.
    fn fail_a_region(&mut self) -> Result<(), Over> {
        let node = self.rng.below(self.world.cluster.options.voters as u64) as usize;
        self.rest()?;
        self.note("failing region", node + 1);
        let (hangs, now) = (self.rng.chance(300_000), self.world.cluster.universe.now);
        for fails in [true, false] {
            let region = self.world.cluster.region(node);
            match (fails, hangs) {
                (true, true) => region.hangs_until = now + HANG_NS,
                (true, false) => region.transient_error_ppm = 1_000_000,
                (false, _) => region.repair(),
            }
            self.world.ask(MetaRequest::Txn { compares: Vec::new(), writes: Vec::new() }).map(drop)?;
            self.tend(|run| {
                let live = run.view().live().get(&NodeId(node as u64 + 1)).cloned();
                let says_so = live.as_ref().is_some_and(|live| live.cannot_vote.is_some() == fails);
                Ok((!says_so).then(|| format!("its region fails: {fails}, and the node says {live:?}")))
            })?;
            self.rest()?;
            self.work(Command::ALL)?;
        }
        Ok(())
    }

    /// All voters lose the metadata. It is rebuilt or restored on one host, which may have been down for a while.
    fn lose_metadata(&mut self) -> Result<(), Over> {
        let (voters, nodes) = (self.world.cluster.options.voters, self.world.cluster.nodes.len());
        let host = self.rng.below(voters as u64) as usize;
        self.rest()?;
        self.wait_for_catalogues()?;
        if self.world.cluster.options.splits {
            self.split()?;
        }
        if !self.world.cluster.nodes.iter().any(|node| node.keeper.is_stalled) {
            if self.rng.chance(750_000) {
                let away =
                    if self.rng.chance(800_000) { host } else { self.rng.below(nodes as u64) as usize };
                self.take_away(away)?;
            }
            self.work(Command::ALL)?;
            self.wait_for_catalogues()?;
            if self.rng.chance(300_000) {
                self.clone_at_the_last_moment()?;
            }
        }
        for node in 0..nodes {
            self.world.cluster.power_off(node);
            self.world.cluster.region(node).exchange_for_empty();
        }
        let file = self.file.clone().filter(|_| self.rng.chance(400_000));
        self.found_from(host, file)?;
        let mut others: Vec<usize> = (0..nodes).filter(|node| *node != host).collect();
        self.rng.shuffle(&mut others);
        for node in [host].into_iter().chain(others) {
            self.world.cluster.bring_back(node);
            let pause_ns = self.rng.latency(300 * MS);
            self.world.pass(pause_ns)?;
        }
        self.wait_for_service()?;
        self.tend(|run| Ok(restored::confirm(&run.view(), false).err().map(|why| why.to_string())))?;
        self.judge()?;
        self.tend(|run| match restored::confirm(&run.view(), false) {
            Ok(Some(request)) => Ok(Some(format!("confirming: {:?}", run.world.ask(request)?))),
            other => Ok(other.err().map(|why| why.to_string())),
        })?;
        self.rest()?;
        self.judge()?;
        self.remove_damaged()?;
        if self.rng.coin() {
            self.file = self.metadata();
        }
        Ok(())
    }

    /// The pool is split. In half of the cases the disks do not hear of it, although children would have had time to move.
    fn split(&mut self) -> Result<(), Over> {
        let count = |run: &Self| run.view().pools().values().map(|pool| pool.pg_count).sum::<u32>();
        let (to, lags) = (count(self) * if count(self) < 8 { 8 } else { 2 }, self.rng.coin());
        self.note(if lags { "split that no disk hears of" } else { "split" }, to);
        for node in &mut self.world.cluster.nodes {
            node.keeper.is_stalled = lags;
        }
        self.world.change("split", |keys| Ok(engine_control::split::ask(keys, crate::world::POOL, to)?.1))?;
        self.tend(|run| Ok((count(run) != to).then(|| "the pool has its old count".to_owned())))?;
        if lags { self.world.pass(12 * SEC) } else { self.rest() }
    }

    /// Waits until the disks of all nodes that run know the present images: the last seconds are lost by design. Where catalogues
    /// follow every change, they have to know them too, as a journal may be unreadable.
    fn wait_for_catalogues(&mut self) -> Result<(), Over> {
        let bounds = self.world.cluster.options.thresholds;
        let is_prompt =
            bounds.prompt_catalogue_bytes_max > 0 && bounds.catalogue_bytes_max == CATALOG_BYTES_MAX;

        self.tend(|run| {
            let present = run.metadata().map(records);
            let cluster = &run.world.cluster;
            for (index, node) in cluster.nodes.iter().enumerate() {
                if node.state != NodeState::Running {
                    continue;
                }
                if cluster.state_on_disks(index).map(records) != present {
                    return Ok(Some(format!("the copy of the metadata on node {} is old", node.id)));
                }
                if is_prompt && restored::newest_of(cluster.catalogues(index)).map(records) != present {
                    return Ok(Some(format!("the catalogue of node {} is old", node.id)));
                }
            }
            Ok(None)
        })
    }

    /// Counts the rebuilds that only one of the two copies makes possible.
    fn note_source(&mut self, host: usize) {
        let journal = restored::unpack_newest(self.world.cluster.journals(host)).pop().map(records);
        let catalogue = self.world.cluster.catalogues(host).pop().map(records);
        if journal == catalogue {
            return;
        }

        let is_of_journal = self.world.cluster.state_on_disks(host).map(records) == journal;
        self.note(
            if is_of_journal { "state only in the journal" } else { "state only in the catalogue" },
            host + 1,
        );
    }

    /// `meta rebuild` or `meta restore` on a host without power. Clients of the old group end.
    fn found_from(&mut self, host: usize, file: Option<Backup>) -> Result<(), Over> {
        self.note(if file.is_some() { "meta restore" } else { "meta rebuild" }, host + 1);
        self.note_source(host);

        let own = &self.world.cluster.nodes[host];
        let disks = self.world.cluster.state_on_disks(host);
        let belongs = own.status.get().label.map(|(group, ..)| group).into_iter().collect();
        let identity = GroupId(self.rng.bits().max(1).into());
        let address = |node: &NodeId| VoterAddress {
            node: *node,
            address: format!("{}:{CONTROL_PORT}", node_ip(node.0 as usize - 1)),
        };
        let (node, voters) = (own.id, own.voters.iter().map(address).collect());
        let state = restored::restore(identity, file.as_ref(), disks.as_ref(), &belongs, String::new(), 0);
        let Some(restored::RestoredState { revision, keys, .. }) = state else {
            return self.fail(format!("node {node} has no copy of the metadata"));
        };
        let beginning = Bootstrap { cluster: CLUSTER, node, voters, revision, keys, serves_alone: true };
        match beginning.writes(META_BYTES, self.rng.bits()) {
            Ok(writes) => {
                writes.iter().for_each(|(at, bytes)| self.world.cluster.region(host).preload(*at, bytes))
            }
            Err(error) => return self.fail(error.to_string()),
        }
        // Epochs under which nothing was written may be used again.
        self.world.cluster.primaries.take();
        self.world.cluster.start_admin();
        self.start_client();
        Ok(())
    }
}
