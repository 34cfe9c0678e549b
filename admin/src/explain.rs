//! The map and the nodes' reports in plain words, and what to do.

mod full;

use crate::cluster::Cluster;
use crate::disk_status::DiskStatus;
use crate::files::{called, endpoints, start_command};
use crate::operations::image::in_words;
use crate::state::{ClusterState, PgCounts, moves};
use crate::units::{ByteSize, millis};
use crate::{Error, layout, links};
use meta::pg_count::Shortage;
use meta::placing::fits;
use meta::problems::{ClusterKind, ClusterProblem, ImageProblem, Kind, Scope, name_of, why_unled};
use meta::txn::disks::slices_of;
use meta::txn::{last_word, pgs_of_image, some_of, votes, with_ancestors};
use placement::files::is_volume;
use placement::{Image, PgRecord, PgWord, Pool, Settings, Topology};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use wire::{NodeId, PgId, SliceId};

/// Slices and connections that are named.
const NAMED_MAX: usize = 5;
/// A round trip between two hosts that is worth a word, in microseconds: ten times that of an ordinary network.
const SLOW_LINK_US: u64 = 2_000;

/// What to explain.
#[derive(Debug)]
pub enum Subject {
    /// Where a placement group has its copies, or why any are not clean.
    Pg(Option<PgId>),
    /// Where an image lives, and what is wrong with it.
    Image(String),
    /// What a node holds, by its number or its host's name.
    Node(String),
    /// What a pool survives, or each of them.
    Pool(Option<String>),
    /// What may keep clients waiting.
    Slow,
    /// What takes the space.
    Full,
    /// The same for a caller that asks again and again: images are counted only when space is short, and briefly.
    FullAtOnce,
}

/// Sentences for a person.
#[derive(Default, Serialize, JsonSchema)]
pub struct Explanation {
    /// What is the case.
    pub findings: Vec<String>,
    /// What to do.
    pub advice: Vec<String>,
    /// Slices that are away and that a placement group cannot do without: to give one up loses data.
    #[serde(skip)]
    needed: BTreeSet<SliceId>,
}

/// Explains something.
pub fn explain(cluster: &mut Cluster, subject: &Subject) -> Result<Explanation, Error> {
    let current = &ClusterState::with_problems(cluster)?;
    let mut said = Explanation { needed: current.needed_and_away(), ..Explanation::default() };
    match subject {
        Subject::Pg(None) => {
            let pools = current.view.pools().values().filter(|pool| !pool.removing);
            let wanted = pools.flat_map(|pool| (0..pool.pg_count).map(|index| PgId { pool: pool.id, index }));
            said.pgs(current, &wanted.chain(current.view.pgs().keys().copied()).collect());
            said.lost_in(current, current.view.pgs().keys());
            said.cluster_problems(current, |problem| problem.kind == ClusterKind::ScrubOverdue);
        }
        Subject::Pg(Some(pg)) => said.pg(current, *pg)?,
        Subject::Image(name) => said.image(current, &cluster.image(name)?.name)?,
        Subject::Node(name) => {
            let nodes = current.view.nodes().values();
            nodes
                .filter(|node| node.id.to_string() == *name || node.host == *name)
                .for_each(|node| said.node(current, node.id));
            if said.findings.is_empty() {
                return Err(Error::not_found("node", name.clone()));
            }
        }
        Subject::Pool(name) => said.pools(current, name.as_deref())?,
        Subject::Slow => said.slow(current, &links::read(cluster, None)?),
        Subject::Full | Subject::FullAtOnce => {
            said.full(cluster, current, matches!(subject, Subject::FullAtOnce));
            said.problems(current, |problem| matches!(problem.kind, Kind::FsNearQuota | Kind::S3NearQuota));
            said.cluster_problems(current, |problem| {
                matches!(problem.kind, ClusterKind::MetadataFull | ClusterKind::SsdShareFull)
            });
        }
    }
    Ok(said)
}

/// The advice for a pool with too few failure domains.
fn more_room(pool: &Pool) -> &'static str {
    match pool.code {
        Some(_) => "add or undrain a node or a disk",
        None => "add or undrain a node or a disk, or lower `drystone pool set POOL --copies`",
    }
}

impl Explanation {
    fn say(&mut self, finding: impl Into<String>) {
        self.findings.push(finding.into());
    }

    fn advise(&mut self, step: impl Into<String>) {
        let step = step.into();
        if !self.advice.contains(&step) {
            self.advice.push(step);
        }
    }

    /// Those problems of images that matter here.
    fn problems(&mut self, current: &ClusterState, matters: impl Fn(&ImageProblem) -> bool) {
        for problem in current.problems().into_iter().filter(matters) {
            self.say(problem.sentence);
            self.advise(problem.advice);
        }
    }

    /// The same of pools, disks and the metadata.
    fn cluster_problems(&mut self, current: &ClusterState, matters: impl Fn(&ClusterProblem) -> bool) {
        for problem in current.cluster_problems().into_iter().filter(matters) {
            self.say(problem.sentence);
            self.advise(problem.advice);
        }
    }

    /// The images that have lost blocks in some of these placement groups.
    fn lost_in<'a>(&mut self, current: &ClusterState, pgs: impl Iterator<Item = &'a PgId>) {
        let objects = pgs.filter_map(|pg| current.view.troubles().lost(*pg)).flat_map(|lost| &lost.objects);
        let images: BTreeSet<_> = objects.map(|object| object.image).collect();
        self.problems(current, |problem| {
            problem.kind == Kind::LostBlocks && images.contains(&problem.image_id)
        });
    }

    /// The flag that it takes to give these slices up.
    fn flag_for(&self, mut slices: impl Iterator<Item = SliceId>) -> &'static str {
        if slices.any(|slice| self.needed.contains(&slice)) { " --accept-data-loss" } else { "" }
    }

    fn flag_for_node(&self, current: &ClusterState, node: NodeId) -> &'static str {
        self.flag_for(current.view.disks_of(node).flat_map(|disk| slices_of(&current.view, disk)))
    }

    /// Why a copy does not serve.
    fn absence(&mut self, current: &ClusterState, slice: SliceId) -> String {
        let (view, is_last) = (&current.view, self.needed.contains(&slice));
        let owner = view
            .disks()
            .find(|disk| disk.slices.iter().any(|mark| mark.slice == slice))
            .map(|disk| disk.node);
        let Some(node) = view.home(slice).map(|home| home.node).or(owner) else {
            return format!("slice {slice} is unknown");
        };
        let is_own = |status: &DiskStatus| slices_of(view, status.disk).any(|own| own == slice);
        if let Some(damaged) =
            current.disks().into_iter().find(|status| status.is_damaged() && is_own(status))
        {
            self.advise(damaged.damage_advice());
            return format!("the log or the index of {} is damaged", damaged.name());
        }
        if view.is_opening(slice) {
            self.advise(format!(
                "wait until node {node} has opened its disks: `drystone status` shows the progress"
            ));
            return format!("a disk of {} is being opened", current.node_name(node));
        }
        let disk = view.disks_of(node).find(|disk| slices_of(view, *disk).any(|own| own == slice));
        let flag = self.flag_for(disk.into_iter().flat_map(|disk| slices_of(view, disk)).chain([slice]));
        let is_pair = |disk: &_| view.layout.disks.get(disk).is_some_and(|traits| traits.behind.is_some());
        let pair = disk.filter(|disk| is_pair(disk) && current.is_up(node));
        let pair = pair.and_then(|disk| current.disks().into_iter().find(|status| status.disk == disk));
        let disk = disk.map(|disk| disk.to_string()).unwrap_or_default();
        if view.gone().has(slice) {
            if is_last {
                self.advise(format!("if no other copy comes back: `drystone disk retire {disk}{flag}`"));
            }
            format!("a disk of {} was retired", current.node_name(node))
        } else if let Some(pair) = pair {
            self.advise(pair.remedy(flag));
            let what = pair.blamed_ssd.map_or("a disk".to_owned(), |ssd| format!("SSD {ssd}"));
            format!("{what} of {} does not serve", current.node_name(node))
        } else if current.is_up(node) {
            self.advise(format!(
                "put disk {disk} of node {node} back, or there: `drystone disk replace {disk} NEW{flag}`"
            ));
            format!("a disk of {} does not serve", current.node_name(node))
        } else {
            if is_last || view.nodes().contains_key(&node) {
                let flag = if is_last { flag } else { self.flag_for_node(current, node) };
                self.advise(format!(
                    "start node {node}; if it is lost for good: `drystone node rm {node}{flag}`"
                ));
            }
            format!("{} is down", current.node_name(node))
        }
    }

    /// Why a placement group is not clean.
    fn causes(
        &mut self,
        current: &ClusterState,
        room: &Topology,
        pool: &Pool,
        pg: PgId,
        record: &PgRecord,
    ) -> BTreeSet<String> {
        let (view, is) = (&current.view, |flag| current.is(pg, record, flag));
        let (scheme, is_coded) = (pool.scheme(), pool.code.is_some());
        let has_source = scheme.suffice(record, |slice| view.serves(slice));
        let (up, away): (Vec<SliceId>, Vec<SliceId>) =
            record.slices().into_iter().partition(|slice| view.serves(*slice));
        if is(PgWord::Unfound) && view.troubles().lost(pg).is_none_or(|lost| lost.more) {
            self.advise(format!(
                "`drystone pg scrub --deep {pg}` finds its lost blocks; its primary's log names them all"
            ));
        }
        let mut causes: BTreeSet<String> = away.iter().map(|slice| self.absence(current, *slice)).collect();
        if current.has_unfound(pg, record) {
            let absent = current.absent_suppliers(record);
            if !absent.is_empty() {
                causes.insert(format!("{} may still have what is missing", some_of(&absent)));
                self.advise(format!("bring back {} before anything is given up", some_of(&absent)));
            }
        }
        if current.awaits_consent(pg) {
            causes.insert(
                "too few disks have the same version of some objects: disks were lost, or have gone back in time (a backup put \
                 back, or a drive that forgot)"
                    .to_owned(),
            );
            self.advise(format!(
                "if no disk can supply them, give up the blocks that cannot be decoded: `drystone pg accept {pg} --accept-data-loss`"
            ));
        }
        let fills = is(PgWord::Active) && record.acting.iter().any(|slice| !record.in_sync.contains(slice));
        let (lacks, Settings { norecover, norebalance, .. }) =
            (current.lacks(pg, record) > 0, *view.settings());
        let too_few = has_source && scheme.count(record, up.iter().copied()) < usize::from(pool.min_copies);
        let unreached = is(PgWord::Active)
            && record.target.iter().any(|slice| up.contains(slice) && !record.acting.contains(slice));
        let lower = format!(
            "to serve with fewer, at the risk of new writes: `drystone pool set POOL --min-copies {}`",
            scheme.needed()
        );
        let table = [
            (!has_source && !is_coded, "NOT SERVING: no complete copy is up", ""),
            (!has_source && is_coded, "NOT SERVING: too few complete shards are up to decode it", ""),
            (too_few, "NOT SERVING: fewer copies are up than the pool's minimum", &lower),
            (
                has_source && !too_few && !is(PgWord::Active),
                "a primary is taking over, which takes a moment",
                "",
            ),
            (
                unreached,
                "the primary has not reached a copy that is up",
                "look at the network: `drystone status --links`",
            ),
            (
                fits(room, pool).is_err(),
                "the pool has too few failure domains for its copies",
                more_room(pool),
            ),
            (
                view.holdings().unconfirmed().is_some()
                    && record.acting.iter().any(|slice| !record.target.contains(slice)),
                "no copy leaves its disk until the restored metadata is confirmed",
                "check the images, and then `drystone meta confirm`",
            ),
            (fills && lacks && norecover, "recovery is paused", "`drystone unset norecover`"),
            (fills && !lacks && norebalance, "rebalancing is paused", "`drystone unset norebalance`"),
            (fills && lacks && !norecover, "a missing copy is being made", ""),
            (fills && !lacks && !norebalance, "all copies are there, and one is being moved", ""),
            (
                is(PgWord::TooFull),
                "the slice for a new copy has reached backfillfull",
                "make room: `drystone explain full`",
            ),
            (is(PgWord::Inconsistent), "a scrub has found bad copies, which are being repaired", ""),
            (is(PgWord::Unfound) && !is_coded, "some blocks have no good copy, and reading them fails", ""),
            (
                is(PgWord::Unfound) && is_coded,
                "some blocks have too few good shards, and reading them fails",
                "",
            ),
        ];
        for (_, cause, step) in table.into_iter().filter(|(holds, ..)| *holds) {
            causes.insert(scheme.worded(cause));
            if !step.is_empty() {
                self.advise(step.replace("POOL", &meta::txn::quoted(&pool.name)));
            }
        }
        if causes.is_empty() {
            causes.insert(
                if is_coded {
                    "shards are being compared"
                } else {
                    "copies are being compared and made equal"
                }
                .to_owned(),
            );
        }
        causes
    }

    /// Placement groups, by the causes that they share.
    fn pgs(&mut self, current: &ClusterState, which: &BTreeSet<PgId>) {
        let room = current.view.room();
        let mut by_cause: BTreeMap<String, Vec<PgId>> = BTreeMap::new();
        let (mut clean, mut down) = (0, BTreeSet::new());
        for (pg, record) in current.records().filter(|(pg, _)| which.contains(pg)) {
            let Some(pool) = current.view.pools().get(&pg.pool) else { continue };
            if current.is_clean(pg, record)
                && PgWord::parse(current.state(pg, record)).eq(PgWord::HEALTHY)
                && record.is_whole(pool.copies)
                && !(pool.code.is_some() && current.has_unfound(pg, record))
            {
                clean += 1;
                continue;
            }
            for cause in self.causes(current, &room, pool, pg, record) {
                by_cause.entry(cause).or_default().push(pg);
            }
            let nodes = record.slices().into_iter().filter_map(|slice| Some(current.view.home(slice)?.node));
            down.extend(nodes.filter(|node| !current.is_up(*node)));
        }
        for pool in current.view.pools().values().filter(|pool| which.iter().any(|pg| pg.pool == pool.id)) {
            if let Some((text, _)) = meta::split::describe(&current.view, pool) {
                self.say(format!("pool {} {text}", pool.name));
            }
        }
        let unplaced: Vec<PgId> =
            which.iter().copied().filter(|pg| !current.view.pgs().contains_key(pg)).collect();
        if !unplaced.is_empty() {
            by_cause.insert("NOT SERVING: they have not been placed yet".to_owned(), unplaced);
            self.advise("`drystone status` says what the cluster waits for");
        }
        self.say(format!(
            "{clean} of {} PG(s) are clean: they serve, with all copies in their places",
            which.len()
        ));
        by_cause.iter().for_each(|(cause, pgs)| self.say(format!("{cause}: PG {}", some_of(pgs))));
        down.into_iter()
            .for_each(|node| self.say(format!("{}: {}", current.node_name(node), current.fate(node))));
    }

    fn pg(&mut self, current: &ClusterState, pg: PgId) -> Result<(), Error> {
        let found = current.view.pgs().get(&pg).zip(current.view.pools().get(&pg.pool));
        let (entry, pool) = found.ok_or_else(|| Error::not_found("placement group", pg))?;
        let (record, Pool { name, min_copies, .. }) = (&entry.record, pool);
        self.say(format!(
            "PG {pg} of pool {name} is {}. It wants {}, and serves with {min_copies}:",
            current.state(pg, record),
            pool.kept()
        ));
        for slice in record.slices() {
            let shard = pool.scheme().shard(record, slice).map(|shard| {
                format!(
                    "shard {} ({})",
                    shard.position().0,
                    if shard.is_parity() { "parity" } else { "data" }
                )
            });
            let words = [
                (shard.is_some(), shard.as_deref().unwrap_or_default()),
                (record.primary == Some(slice), "primary"),
                (true, if record.in_sync.contains(&slice) { "complete" } else { "incomplete" }),
                (!current.view.serves(slice), "not up"),
                (!record.target.contains(&slice), "to be replaced"),
            ];
            let words: Vec<&str> =
                words.into_iter().filter_map(|(holds, word)| holds.then_some(word)).collect();
            self.say(format!("  {}: {}", current.slice_name(slice), words.join(", ")));
        }
        self.say(format!(
            "images with parts there: {}",
            some_of(&current.keys.images_in(&current.view, &[pg])?)
        ));
        self.pgs(current, &[pg].into());
        self.lost_in(current, [pg].iter());
        Ok(())
    }

    fn image(&mut self, current: &ClusterState, name: &str) -> Result<(), Error> {
        let image = current.images.iter().find(|image| image.name == name);
        let found = image.and_then(|image| Some((image, current.view.pools().get(&image.pool)?)));
        let (image, pool) = found.ok_or_else(|| Error::not_found("image", name))?;
        let (pgs, state) = (BTreeSet::from_iter(pgs_of_image(&current.view, image)), image.state());
        let size = if is_volume(name) { String::new() } else { format!("{}, ", ByteSize(image.size_bytes)) };
        self.say(format!(
            "{} ({size}{state}) has {}, in {} PG(s) of pool {}:",
            called(name),
            pool.kept(),
            pgs.len(),
            pool.name
        ));
        for node in current.view.nodes().keys() {
            let has = |(pg, record): &(PgId, &PgRecord)| {
                pgs.contains(pg) && record.in_sync.iter().any(|slice| current.is_on(*slice, *node))
            };
            if let count @ 1.. = current.records().filter(has).count() {
                let copy = pool.scheme().worded("copy");
                self.say(format!("  {} has a complete {copy} of {count} of them", current.node_name(*node)));
            }
        }

        let mut needed = pgs;
        for ancestor in with_ancestors(&current.view, image.clone()).skip(1) {
            let Some(pool) = current.view.pools().get(&ancestor.pool) else { continue };
            let inherited = Vec::from_iter(pgs_of_image(&current.view, &ancestor));
            self.say(format!(
                "it inherits from {}, which has {}, in {} PG(s) of pool {}",
                called(&name_of(&current.view, ancestor.id)),
                pool.kept(),
                inherited.len(),
                pool.name
            ));
            needed.extend(inherited);
        }

        self.pgs(current, &needed);
        self.problems(current, |problem| problem.affects(image.id, name));
        self.cluster_problems(current, |problem| {
            needed.iter().any(|pg| problem.scope == Scope::Pool(pg.pool))
        });
        if is_volume(name) {
            self.leader(current, image);
        }
        if placement::files::Kind::of(name) == Some(placement::files::Kind::Store) {
            self.gateways(current, image);
        }
        Ok(())
    }

    fn pools(&mut self, current: &ClusterState, name: Option<&str>) -> Result<(), Error> {
        let (all, room) = (current.view.topology(), current.view.room());
        for pool in current.view.pools().values().filter(|pool| name.is_none_or(|name| pool.name == name)) {
            let spread = layout::spread_words(pool, &all.spread(pool.id));
            self.say(format!(
                "pool {} keeps {}, and serves with {}; {spread}. Now:",
                pool.name,
                pool.kept(),
                pool.min_copies
            ));
            layout::survival(current, &all, pool).iter().for_each(|line| self.say(format!("  {line}")));
            if let Err(why) = fits(&room, pool) {
                self.say(format!("  it cannot get all its copies: {why}"));
                self.advise(more_room(pool).replace("POOL", &meta::txn::quoted(&pool.name)));
            }
            self.shortage(current, &room, pool);
        }
        if self.findings.is_empty() {
            name.map_or(Ok(()), |name| Err(Error::not_found("pool", name)))?;
            self.say("there is no pool");
        }
        self.cluster_problems(current, |problem| match problem.scope {
            Scope::Pool(_) => name.is_none_or(|name| problem.subject == name),
            Scope::Metadata => true,
            Scope::Node(_) => false,
        });
        let dark = meta::domains::dark(&current.view);
        dark.iter().for_each(|dark| self.advise(layout::dark_words(dark)));
        let is_dark = |node: &NodeId| dark.iter().any(|dark| dark.nodes.contains(node));
        for node in current.view.nodes().keys().filter(|node| !current.is_up(**node) && !is_dark(node)) {
            self.advise(format!("start node {node}, which is down"));
        }
        Ok(())
    }

    fn shortage(&mut self, current: &ClusterState, room: &Topology, pool: &Pool) {
        if let Some(shortage) = Shortage::of(&current.view, room, pool) {
            let (finding, advice) = layout::shortage_words(pool, &shortage);
            self.say(finding);
            self.advise(advice);
        }
    }

    /// Where a store is answered.
    fn gateways(&mut self, current: &ClusterState, image: &Image) {
        let Some(port) = current.view.layers.options.get(&image.id).and_then(|options| options.fs.port)
        else {
            self.say("it has no port, so no service answers for it");
            let word = last_word(crate::files::own_name(&image.name));
            return self.advise(format!("`drystone s3 set --port auto {word}` gives it one"));
        };
        self.say(format!("its endpoints: {}", some_of(&endpoints(&current.view.files, image.id, port))));
    }

    /// Who serves a volume, or why nobody does.
    fn leader(&mut self, current: &ClusterState, image: &Image) {
        let view = &current.view;
        if view.layers.options.get(&image.id).is_some_and(|options| options.fs.stopped) {
            self.say("it is stopped");
            self.advise(format!("{} serves it again", start_command(&image.name)));
        } else if let Some(leader) = view.files.leaders.get(&image.id) {
            self.say(format!(
                "the service on {} leads it; mounts and other services reach that at {}",
                leader.host, leader.address
            ));
        } else if let Some((why, advice)) = why_unled(view, image.id) {
            self.say(format!("it has no leader: {why}"));
            self.advise(advice);
        } else {
            self.say("it has no leader at this moment: a service takes it over within seconds");
        }
    }

    fn node(&mut self, current: &ClusterState, node: NodeId) {
        let (PgCounts { primaries, copies }, up) = (current.pg_counts(node), current.is_up(node));
        let state = if up { "up".to_owned() } else { format!("down; {}", current.fate(node)) };
        self.say(format!("{} is {state}", current.node_name(node)));
        self.say(format!("it has a place in {copies} PG(s), and is primary of {primaries}"));
        for disk in current.disks().iter().filter(|disk| disk.node == node) {
            self.say(format!(
                "  {}, {}: {}",
                disk.path,
                ByteSize(disk.size_bytes),
                disk.state().split(':').next().unwrap_or_default()
            ));
            self.advise_on(disk);
        }
        self.say(match current.roster.has(node) {
            false => "it is no metadata voter".to_owned(),
            true if up && !votes::is_dismissed(&current.view, node) => "it is a metadata voter".to_owned(),
            true => format!("it is a metadata voter; {}", current.vote_fate(node)),
        });
        self.cluster_problems(current, |problem| {
            problem.scope == Scope::Node(node) || problem.scope == Scope::Metadata && current.roster.has(node)
        });
        if current.view.drains().contains_key(&node) {
            self.advise(format!("it is drained: `drystone node undrain {node}` puts it back into service"));
        }
        match current.needed_for(node) {
            _ if !up => {
                let flag = self.flag_for_node(current, node);
                self.advise(format!("start it; if it is lost for good: `drystone node rm {node}{flag}`"));
            }
            risks if risks.is_empty() => self.say("it can be stopped now without stopping any client"),
            risks => {
                self.findings.extend(risks);
                self.advise("leave it running, or drain it before it is stopped");
            }
        }
    }

    fn advise_on(&mut self, disk: &DiskStatus) {
        if let Some(problem) = disk.problem() {
            self.say(problem);
            self.advise(disk.remedy(""));
        }
    }

    fn slow(&mut self, current: &ClusterState, nodes: &[links::NodeLinks]) {
        let stopped: BTreeSet<PgId> = current
            .records()
            .filter(|(pg, record)| !current.is(*pg, record, PgWord::Active))
            .map(|(pg, _)| pg)
            .collect();
        if !stopped.is_empty() {
            self.say(format!("clients wait for {} PG(s) that do not serve", stopped.len()));
            self.pgs(current, &stopped);
        }
        self.problems(current, |problem| {
            problem.kind == Kind::ParentUnavailable
                || matches!(problem.kind, Kind::FsUnserved | Kind::FsStopped | Kind::FsAddressUnheld)
                || matches!(problem.kind, Kind::S3Unserved | Kind::S3Stopped | Kind::S3Unanswered)
        });
        let disks = current.disks();
        disks.iter().for_each(|disk| self.advise_on(disk));
        self.cluster_problems(current, |problem| problem.kind == ClusterKind::SsdShareFull);
        let forecast = current.forecast();
        if forecast.copies > 0 {
            self.say(format!("recovery takes its share beside clients: {}", moves(&forecast)));
            self.advise("wait for it; `drystone set norebalance` pauses moves that add no redundancy");
        }
        // The best connection between two nodes tells: delayed acknowledgements make an idle one look slow.
        let mut pairs: BTreeMap<(NodeId, NodeId), (Option<u64>, u32)> = BTreeMap::new();
        for (node, link) in nodes.iter().flat_map(|node| node.links.iter().map(|link| (node.node, link))) {
            let Some(peer) = link.peer_node else { continue };
            let (best, failures) = pairs.entry((node.min(peer), node.max(peer))).or_default();
            *best = best.iter().copied().chain(link.row.round_trip_us).min();
            *failures += link.row.failures;
        }
        let poor =
            pairs.into_iter().filter(|(_, (best, failures))| *best >= Some(SLOW_LINK_US) || *failures > 0);
        for ((node, peer), (best, failures)) in poor.take(NAMED_MAX) {
            let time = best.map_or_else(|| "unknown".to_owned(), millis);
            self.say(format!(
                "between nodes {node} and {peer}: best round trip {time}, {failures} RDMA failures"
            ));
            self.advise("look at the network and at the hosts' load: `drystone status --links`");
        }
        for image in current.images.iter().filter(|image| !image.limits.is_none()) {
            self.say(format!("image {} is limited to {}", image.name, in_words(&image.limits)));
            self.advise("`drystone image set` changes limits");
        }
        if self.findings.is_empty() {
            self.say("all PGs serve, nothing is recovered or limited, and no disk or connection stands out");
        }
        self.findings.extend(links::lacking_token(nodes));
        if let Some(disk) = disks.iter().filter(|disk| disk.service_us > 0).max_by_key(|disk| disk.service_us)
        {
            self.say(format!(
                "a write waits for its slowest copy; the slowest disk is {} of node {}, {} per operation",
                disk.path,
                disk.node,
                millis(disk.service_us)
            ));
        }
        self.say("`drystone attach top` on a client's host shows the latency of each image");
    }
}
