//! A year of administration. Every other week two administrators give a command at the same moment, neither knowing of the other;
//! hosts are added, given back when the cluster says they may go, and die for good. Nobody ever accepts a loss, so there must be
//! none, and in the end all copies that are gone must have been re-replicated.

use crate::cluster::NodeState;
use crate::workload::image_name;
use crate::world::{Over, POOL, World};
use engine_control::director::fits;
use engine_control::txn::change::{PoolChange, change_pool, change_settings};
use engine_control::txn::forecast::NodeReports;
use engine_control::txn::votes::{Roster, candidates};
use engine_control::txn::{self, AdminError, Keys, disks, nodes};
use engine_control::view::View;
use placement::{DrainScope, Image, Retired, key};
use sim_env::clock::{MS, SEC};
use sim_env::rng::Stream;
use std::collections::BTreeSet;
use wire::control::{MetaReply, MetaRequest};
use wire::{DiskUuid, NodeId, SliceId};

const FORTNIGHTS: usize = 26;
/// Hosts at one time, at most, beside three copies.
const HOSTS_MAX: usize = 7;
/// Short enough that nodes which come back are marked out, too.
const OUT_AFTER_S: u64 = 2;
/// How often a command is planned again after a conflict.
const TRIES: usize = 3;
/// In which the cluster must have re-replicated everything.
const RECOVERY_LIMIT_NS: u64 = 120 * SEC;
/// A primary drops a member that is silent for longer.
const SILENCE_MAX_NS: u64 = 1_500 * MS;
/// For a request's answer, or its failure.
const ANSWER_LIMIT_NS: u64 = 30 * SEC;
/// Between two looks at the map.
const LOOK_NS: u64 = 250 * MS;

#[derive(Clone, Debug)]
enum Command {
    Drain(NodeId, DrainScope),
    Undrain(NodeId),
    Forget(NodeId),
    Retire(DiskUuid),
    Copies(u8),
    Grow(u64),
    Voters(MetaRequest),
}

impl Command {
    fn plan(&self, keys: &Keys) -> Result<(&'static str, MetaRequest), AdminError> {
        Ok(match self.clone() {
            Self::Drain(node, scope) => ("node drain", nodes::drain_node(keys, node, scope, 0)?),
            Self::Undrain(node) => ("node undrain", nodes::undrain_node(keys, node)?),
            Self::Forget(node) => ("node rm", nodes::remove_node(keys, node)?),
            Self::Retire(disk) => ("disk retire", disks::retire_disk(keys, disk, &Retired::default())?.1),
            Self::Copies(copies) => (
                "pool set",
                change_pool(keys, POOL, &PoolChange { copies: Some(copies), ..PoolChange::default() })?.1,
            ),
            Self::Grow(bytes) => ("image resize", txn::resize_image(keys, &image_name(0), bytes, false)?.1),
            Self::Voters(request) => ("meta voters", request),
        })
    }
}

struct Year<'a> {
    world: &'a mut World,
    rng: Stream,
    /// Hosts installed so far.
    installed: usize,
    /// Drained nodes that were seen to hold nothing.
    empty: BTreeSet<NodeId>,
}

impl World {
    pub(crate) fn live_a_year(&mut self) -> Result<(), Over> {
        self.change("settings", |keys| {
            Ok(change_settings(keys, |settings| settings.out_after_s = OUT_AFTER_S)?.1)
        })?;
        let options = self.cluster.options.clone();
        let rng = Stream::new(options.seed, "administrators");
        let mut year =
            Year { world: self, rng, installed: options.year.unwrap_or(0), empty: BTreeSet::new() };
        for _ in 0..FORTNIGHTS {
            year.give_two_commands()?;
            for _ in 0..year.rng.between(1, 8) {
                year.world.pass(LOOK_NS)?;
                year.check()?;
            }
            year.tend_hosts()?;
        }
        year.world.striking = false;
        year.make_whole()
    }

    /// All images are removed, and no client erases them. The cluster must, although a fault strikes about when it begins.
    pub(crate) fn leave_orphans(&mut self) -> Result<(), Over> {
        while let Some(image) = self.keys().all::<Image>(key::IMAGES).unwrap_or_default().first() {
            let _ = self.ask(txn::finish_remove_image(image))?;
        }
        let delay = self.nemesis.rng.between(950 * MS, 1_050 * MS);
        self.pass(delay)?;
        self.nemesis.strike(&mut self.cluster);
        self.pass(SEC)?;
        self.nemesis.heal(&mut self.cluster);
        let end = self.cluster.universe.now + RECOVERY_LIMIT_NS;
        loop {
            self.pass(2 * SEC)?;
            self.settle()?;
            let reports = NodeReports::of(&self.keys()).unwrap_or_default();
            let left: u64 =
                reports.0.values().flat_map(|node| node.slices.values()).map(|slice| slice.objects).sum();
            if left == 0 {
                return Ok(());
            }
            if self.cluster.universe.now > end {
                self.violations.push(format!("year: {left} copies of objects are left of removed images"));
                return Err(Over);
            }
        }
    }
}

impl Year<'_> {
    fn map(&self) -> (View, Roster) {
        (self.world.keys().view().unwrap_or_default(), self.world.cluster.board.borrow().roster())
    }

    /// The hosts that exist, up or not.
    fn hosts(&self) -> Vec<NodeId> {
        self.world
            .cluster
            .nodes
            .iter()
            .filter(|node| node.state != NodeState::Absent)
            .map(|node| node.id)
            .collect()
    }

    fn note(&mut self, what: &'static str, detail: impl std::fmt::Debug) {
        self.world.nemesis.say(&self.world.cluster, &format!("{what}: {detail:?}"));
        *self.world.nemesis.counts.entry(what).or_default() += 1;
    }

    fn fail(&mut self, why: String) -> Result<(), Over> {
        self.world.violations.push(format!("year: {why}"));
        Err(Over)
    }

    fn draw(&mut self, kind: u64, view: &View, roster: &Roster) -> Option<Command> {
        let mut any = |nodes: Vec<NodeId>| self.rng.pick(&nodes).copied();
        let node = any(view.nodes().keys().copied().collect())?;
        Some(match kind {
            0 | 1 => Command::Drain(node, DrainScope::Everything),
            2 => Command::Drain(node, DrainScope::Primaries),
            3 | 4 => Command::Undrain(any(view.drained().into_iter().collect())?),
            5 => Command::Forget(any(view
                .nodes()
                .keys()
                .filter(|node| !view.live().contains_key(node))
                .copied()
                .collect())?),
            6 | 7 => Command::Retire(view.nodes().get(&node)?.disks.first()?.uuid),
            8 | 9 => Command::Copies(self.rng.weighted((1, 1), &[(3, 2), (3, 3)])),
            10 => Command::Grow(self.world.cluster.options.image_bytes + 4096 * self.rng.below(100)),
            _ => {
                let old = any(roster.voters.clone())?;
                let (count, remove) =
                    if roster.voters.len() < 5 && self.rng.coin() { (2, vec![]) } else { (1, vec![old]) };
                Command::Voters(MetaRequest::ChangeVoters {
                    add: candidates(view, roster).get(..count)?.to_vec(),
                    remove,
                })
            }
        })
    }

    fn give_two_commands(&mut self) -> Result<(), Over> {
        let (view, roster) = self.map();
        let first = self.rng.below(13);
        // Two of a kind are most likely to get in each other's way.
        let kinds = [first, if self.rng.coin() { first } else { self.rng.below(13) }];
        let commands = kinds.into_iter().filter_map(|kind| self.draw(kind, &view, &roster)).collect();
        self.give(commands)
    }

    /// Plans all from the same keys, and sends them at once.
    fn give(&mut self, mut commands: Vec<Command>) -> Result<(), Over> {
        for _ in 0..TRIES {
            let keys = self.world.keys();
            let mut sent = Vec::new();
            for command in std::mem::take(&mut commands) {
                match command.plan(&keys) {
                    Ok((name, request)) => sent.push((self.world.post(request), name, command)),
                    Err(error) => self.note("refused command", error),
                }
            }
            for (number, name, command) in sent {
                if let Command::Undrain(node) | Command::Forget(node) = command {
                    self.empty.remove(&node);
                }
                let mut answer = None;
                self.world.until(ANSWER_LIMIT_NS, "answer to a command", |cluster| {
                    answer = cluster.board.borrow_mut().answers.remove(&number);
                    answer.is_none().then(|| name.to_owned())
                })?;
                match answer {
                    Some(Ok(MetaReply::Applied { .. })) => self.note(name, command),
                    Some(Ok(MetaReply::CompareFailed { .. })) => commands.push(command),
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// What must hold at all times.
    fn check(&mut self) -> Result<(), Over> {
        let (view, _) = self.map();
        let is_given_up = |slice: &SliceId| view.gone().has(*slice) || view.home(*slice).is_none();
        let is_lost = |record: &placement::PgRecord| {
            let left = record.in_sync.iter().copied().filter(|slice| !is_given_up(slice));
            let scheme = view.pools().values().next().map(placement::Pool::scheme);
            scheme.is_some_and(|scheme| scheme.count(record, left) < scheme.needed())
        };
        if let Some((pg, entry)) = view.pgs().iter().find(|(_, entry)| is_lost(&entry.record)) {
            return self.fail(format!(
                "too many members in sync of PG {pg} were given up, and no loss accepted: {:?}",
                entry.record
            ));
        }

        // A node that was down during its drain is compared once when it is back, in PGs that are complete without it.
        let is_complete_without = |node: NodeId, record: &placement::PgRecord| {
            let is_elsewhere = |slice: &SliceId| view.home(*slice).is_some_and(|home| home.node != node);
            record.target.iter().all(|slice| is_elsewhere(slice) && record.in_sync.contains(slice))
        };
        let is_empty = |node: &NodeId| {
            let mut records = view.pgs_of_node(*node).into_iter().map(|pg| &view.pgs()[&pg].record);
            records.all(|record| self.empty.contains(node) && is_complete_without(*node, record))
        };
        let (empty, holding): (BTreeSet<NodeId>, _) = view.emptied().into_iter().partition(is_empty);
        if let Some(node) = holding.iter().find(|node| self.empty.contains(node)) {
            return self.fail(format!("drained node {node} held nothing, and has copies again"));
        }
        self.empty = empty;
        Ok(())
    }

    /// The work in the server room.
    fn tend_hosts(&mut self) -> Result<(), Over> {
        // A command reads the store itself; the watch must have come as far before a host is taken away on its word.
        let is_settled =
            matches!(self.world.ask(MetaRequest::Voters)?, Ok(MetaReply::Voters { settled: true, .. }));
        if !is_settled {
            return Ok(());
        }
        self.world.judge_metadata()?;
        self.check()?;
        let (view, roster) = self.map();
        self.exchange_retired(&view);
        let hosts = self.hosts();
        // Who is away while all voters that it knows are taken away cannot find the cluster again.
        let all_up = hosts.iter().all(|node| view.live().contains_key(node));
        let free = self.empty.iter().copied().find(|node| !roster.has(*node) && hosts.contains(node));
        // A code cannot be made narrower, so a host that it needs has to be replaced.
        let can_replace = self.installed < self.world.cluster.nodes.len();
        let hosts_min = self
            .world
            .cluster
            .options
            .code
            .map_or(1, |code| usize::from(code.width() - u8::from(can_replace)));
        if let Some(node) = free.filter(|_| all_up && hosts.len() > hosts_min && self.rng.coin()) {
            self.take_away("host given back", node);
        } else if self.rng.chance(250_000) {
            self.install(&roster)?;
        } else if self.rng.chance(80_000) {
            self.lose_a_host()?;
        }
        Ok(())
    }

    fn exchange_retired(&mut self, view: &View) {
        for at in 0..self.installed {
            let node = &self.world.cluster.nodes[at];
            if node.state == NodeState::Running && disks::is_retired(view, node.layouts[0].disk) {
                self.world.cluster.kill_node(at);
                self.world.cluster.exchange_disk(at, 0);
                self.world.cluster.bring_back(at);
            }
        }
    }

    fn take_away(&mut self, how: &'static str, node: NodeId) {
        let at = node.0 as usize - 1;
        self.note(how, node);
        self.world.cluster.bring_back(at);
        self.world.cluster.kill_node(at);
        self.world.cluster.nodes[at].state = NodeState::Absent;
    }

    fn install(&mut self, roster: &Roster) -> Result<(), Over> {
        if self.hosts().len() == HOSTS_MAX + usize::from(self.world.cluster.options.copies.saturating_sub(3))
        {
            return Ok(());
        }
        let Some(node) = self.world.cluster.nodes.get_mut(self.installed) else { return Ok(()) };
        node.voters.clone_from(&roster.voters);
        let id = node.id;
        self.world.cluster.start_node(self.installed);
        self.installed += 1;
        self.note("host added", id);
        self.world.until(RECOVERY_LIMIT_NS, "a new node", |cluster| {
            (!cluster.board.borrow().live().contains(&id)).then(|| format!("node {id} is not up"))
        })
    }

    /// A host dies for good, if the cluster can survive that, and nobody does anything about it.
    fn lose_a_host(&mut self) -> Result<(), Over> {
        self.make_whole()?;
        let ((view, roster), hosts) = (self.map(), self.hosts());
        let Some(&node) = self.rng.pick(&hosts) else { return Ok(()) };
        let all_run = self
            .world
            .cluster
            .nodes
            .iter()
            .all(|node| matches!(node.state, NodeState::Running | NodeState::Absent));
        let has_copies = view.pools().values().all(|pool| {
            usize::from(pool.min_copies) > pool.scheme().needed() && hosts.len() > usize::from(pool.copies)
        });
        let voters_left =
            roster.voters.iter().filter(|voter| **voter != node && hosts.contains(voter)).count();
        if all_run && has_copies && 2 * voters_left > roster.voters.len() {
            self.take_away("host lost", node);
            self.make_whole()?;
        }
        Ok(())
    }

    /// Demands that the cluster becomes whole. Members whose connections stall again and again are rightly held out, so on such
    /// a network it must do so only once the stalls have ended.
    fn make_whole(&mut self) -> Result<(), Over> {
        let mut lack = self.wait_until_whole()?;

        let net = self.world.cluster.universe.net.options;
        let drops_members =
            net.rdma_ppm > 0 && net.credits_kept_ppm > 0 && net.credits_kept_ns > SILENCE_MAX_NS;
        if lack.is_some() && drops_members {
            self.note("pause of stalls", &lack);
            self.world.cluster.universe.net.options.credits_kept_ppm = 0;
            lack = self.wait_until_whole()?;
            self.world.cluster.universe.net.options = net;
        }

        lack.map_or(Ok(()), |why| self.fail(format!("not re-replicated: {why}")))
    }

    /// Gives the pool the room that it needs, and waits until the cluster has done the rest by itself. Returns what it still lacks
    /// after `RECOVERY_LIMIT_NS`.
    fn wait_until_whole(&mut self) -> Result<Option<String>, Over> {
        let end = self.world.cluster.universe.now + RECOVERY_LIMIT_NS;
        let mut calm = 0;
        // A second without a finding: the watch may lag behind.
        while calm < SEC {
            self.world.pass(LOOK_NS)?;
            self.check()?;
            let ((view, roster), hosts) = (self.map(), self.hosts());
            self.exchange_retired(&view);
            let room = view.room().only(|spot| hosts.contains(&spot.node));
            if let Some(pool) = view.pools().values().find(|pool| fits(&room, pool).is_err()) {
                let undrain =
                    view.emptied().into_iter().find(|node| hosts.contains(node)).map(Command::Undrain);
                let fewer =
                    (hosts.len() < usize::from(pool.copies)).then_some(Command::Copies(hosts.len() as u8));
                if pool.code.is_some() && fewer.is_some() {
                    self.install(&roster)?;
                }
                self.give(undrain.or(fewer).into_iter().collect())?;
            }
            // With half of the hosts gone the cluster waits for a person.
            let is_missed = |node: &NodeId| {
                !hosts.contains(node) && !view.out().contains(node) && !view.emptied().contains(node)
            };
            let missed = Vec::from_iter(view.nodes().keys().copied().filter(is_missed));
            if missed.len() >= hosts.len() {
                self.give(missed.into_iter().take(1).map(Command::Forget).collect())?;
            }
            match self.lack(&view, &roster, &hosts) {
                Some(why) if self.world.cluster.universe.now > end => return Ok(Some(why)),
                Some(_) => calm = 0,
                None => calm += LOOK_NS,
            }
        }
        Ok(None)
    }

    /// What the cluster still lacks, by the hosts that really exist.
    fn lack(&self, view: &View, roster: &Roster, hosts: &[NodeId]) -> Option<String> {
        if !view.live().keys().eq(hosts) {
            return Some(format!("of nodes {hosts:?}, {:?} are up", Vec::from_iter(view.live().keys())));
        }
        let is_unfit = |node: &NodeId| !hosts.contains(node) || view.emptied().contains(node);
        let could_vote = |node: &NodeId| !roster.has(*node) && !view.drains().contains_key(node);
        if roster.is_changing() || roster.voters.iter().any(is_unfit) && hosts.iter().any(could_vote) {
            return Some(format!(
                "a vote stays with a node that is gone or drained: {roster:?} on {hosts:?}"
            ));
        }
        let copies = view.pools().values().next()?.copies;
        let is_good = |slice: &SliceId| {
            view.serves(*slice) && view.home(*slice).is_some_and(|home| !is_unfit(&home.node))
        };
        let short = view
            .pgs()
            .iter()
            .find(|(_, entry)| !entry.record.is_whole(copies) || !entry.record.acting.iter().all(is_good));
        short
            .map(|(pg, entry)| format!("PG {pg} wants {copies} copies: {:?}", entry.record))
            .or_else(|| self.world.unclean())
    }
}
