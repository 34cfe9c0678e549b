//! The whole cluster as a command sees it at one moment, and the sentences that several commands say of it.

use crate::Error;
use crate::cluster::Cluster;
use crate::disk_status::{self, DiskStatus};
use crate::units::{ByteSize, Seconds};
use meta::clock::Reading;
use meta::pg::may_serve;
use meta::placing::fits;
use meta::problems::{self, ClusterProblem, ImageProblem};
use meta::txn::forecast::{FILL_BYTES_PER_SECOND, Forecast, Reports};
use meta::txn::nodes::{OutWaits, out_waits};
use meta::txn::votes::{self, Roster};
use meta::txn::{AdminError, Keys, reads_map, some_of};
use meta::view::View;
use placement::{Image, Node, PgRecord, PgStat, PgWord, key};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use wire::access::KeyRole;
use wire::{NodeId, PgId, SliceId};

/// The state of a cluster, read at one moment.
#[derive(Default)]
pub struct ClusterState {
    /// As read.
    pub keys: Keys,
    /// The map.
    pub view: View,
    /// What nodes report.
    pub reports: Reports,
    /// All images.
    pub images: Vec<Image>,
    /// Who keeps the metadata.
    pub roster: Roster,
    /// The problems that only the nodes know of.
    waiting_mounts: Vec<ImageProblem>,
    /// The node with the latest report of each placement group, so that not all nodes are searched each time.
    reporters: OnceLock<BTreeMap<String, (u64, NodeId)>>,
}

/// A node's placement groups, counted from the records.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, JsonSchema)]
pub struct PgCounts {
    /// Placement groups it is primary of, or is about to hand over.
    pub primaries: usize,
    /// Placement groups that it has, or is to have, a copy of.
    pub copies: usize,
}

impl ClusterState {
    /// Reads it. A user's key sees too little for that, and is refused.
    pub fn read(cluster: &mut Cluster) -> Result<Self, Error> {
        Self::with(cluster, Vec::new())
    }

    /// Reads it together with all that `problems` needs, and who is let in.
    pub fn with_problems(cluster: &mut Cluster) -> Result<Self, Error> {
        let mut state = Self::with(
            cluster,
            [
                problems::reads(),
                vec![key::SCRUBS.to_owned()],
                crate::files::reads_serving(),
                meta::txn::access::reads_access(),
            ]
            .concat(),
        )?;
        state.waiting_mounts = crate::files::waiting_mounts(cluster, &state.view)?;
        Ok(state)
    }

    /// Reads it together with what file systems count as provisioned.
    pub(crate) fn with_quotas(cluster: &mut Cluster) -> Result<Self, Error> {
        Self::with(cluster, [placement::layers::OPTIONS, key::HOLDS].map(str::to_owned).to_vec())
    }

    /// What any key sees of that: no voters, and for a user no reports and only its own pools and images.
    pub(crate) fn as_far_as_seen(cluster: &mut Cluster) -> Result<Self, Error> {
        Self::of(cluster.keys(&[reads_map(), problems::reads()].concat())?, Roster::default())
    }

    fn with(cluster: &mut Cluster, more: Vec<String>) -> Result<Self, Error> {
        if cluster.rights()?.role == KeyRole::User {
            let what = "see the state of the cluster: that takes a monitor's key";
            return Err(AdminError::Denied(what.to_owned()).into());
        }
        let keys = cluster.keys(&[reads_map(), more].concat())?;
        Self::of(keys, Roster::of(&cluster.voters()?.members))
    }

    /// What is wrong with images. Needs `with_problems`.
    pub fn problems(&self) -> Vec<ImageProblem> {
        let mut all = problems::list(&self.view, self.date_ms());
        all.extend_from_slice(&self.waiting_mounts);
        all.sort_by_key(|problem| (problem.kind, problem.image_id));
        all
    }

    /// What endangers pools, disks or the metadata. Needs `with_problems`.
    pub fn cluster_problems(&self) -> Vec<ClusterProblem> {
        problems::of_cluster(&self.view, &self.roster, self.date_ms())
    }

    /// The cluster's date. It is 0 if it cannot be read, so that nothing is overdue.
    pub(crate) fn date_ms(&self) -> u64 {
        Reading::of(&self.keys, support_os::deadline::wall_ms()).map_or(0, |time| time.date_ms)
    }

    /// From keys that were read.
    pub fn of(keys: Keys, roster: Roster) -> Result<Self, Error> {
        Ok(Self {
            view: keys.view()?,
            reports: Reports::of(&keys)?,
            images: keys.all(key::IMAGES)?,
            roster,
            keys,
            waiting_mounts: Vec::new(),
            reporters: OnceLock::new(),
        })
    }

    /// All nodes.
    pub fn nodes(&self) -> Vec<Node> {
        self.view.nodes().values().cloned().collect()
    }

    /// All disks on the map.
    pub fn disks(&self) -> Vec<DiskStatus> {
        disk_status::disks(&self.nodes(), self.view.live(), &self.reports.0, &self.view.layout)
    }

    /// All records of placement groups.
    pub fn records(&self) -> impl Iterator<Item = (PgId, &PgRecord)> {
        self.view.pgs().iter().map(|(pg, entry)| (*pg, &entry.record))
    }

    /// Whether a node is up.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.view.live().contains_key(&node)
    }

    /// Whether a slice is a node's.
    pub fn is_on(&self, slice: SliceId, node: NodeId) -> bool {
        self.view.home(slice).is_some_and(|home| home.node == node)
    }

    /// What a node has.
    pub fn pg_counts(&self, node: NodeId) -> PgCounts {
        let leader = |record: &PgRecord| {
            record.primary.or_else(|| record.primary_session.and(record.acting.first().copied()))
        };
        let primaries = self
            .records()
            .filter_map(|(_, record)| leader(record))
            .filter(|slice| self.is_on(*slice, node))
            .count();
        PgCounts { primaries, copies: self.view.pgs_of_node(node).len() }
    }

    /// What the primary of this very record reports.
    pub fn report(&self, pg: PgId, record: &PgRecord) -> Option<&PgStat> {
        let reporters = self.reporters.get_or_init(|| {
            let mut all: BTreeMap<String, (u64, NodeId)> = BTreeMap::new();
            for (node, stats) in &self.reports.0 {
                for (name, stat) in &stats.pgs {
                    let own = (stat.epoch.0, *node);
                    all.entry(name.clone()).and_modify(|known| *known = own.max(*known)).or_insert(own);
                }
            }
            all
        });
        let name = pg.to_string();
        let stat = self.reports.0.get(&reporters.get(&name)?.1)?.pgs.get(&name)?;
        (stat.epoch == record.epoch && record.primary.is_some()).then_some(stat)
    }

    /// A placement group's state: `active+clean` and so on.
    pub fn state(&self, pg: PgId, record: &PgRecord) -> &str {
        match (self.report(pg, record), record.primary) {
            (Some(stat), _) => &stat.state,
            (None, Some(_)) => PgWord::Starting.name(),
            (None, None) => PgWord::Inactive.name(),
        }
    }

    /// Whether a word is a part of that state.
    pub fn is(&self, pg: PgId, record: &PgRecord, word: PgWord) -> bool {
        PgWord::parse(self.state(pg, record)).any(|part| part == word)
    }

    /// How many complete copies or shards a placement group lacks.
    pub fn lacks(&self, pg: PgId, record: &PgRecord) -> usize {
        let wanted = self.view.pools().get(&pg.pool).map_or(0, |pool| usize::from(pool.copies));
        let up = record.in_sync.iter().copied().filter(|slice| self.view.serves(*slice));
        wanted.saturating_sub(self.view.scheme(pg.pool).count(record, up))
    }

    /// The disks that are out of reach, not retired, and may have shards of a placement group.
    pub fn absent_suppliers(&self, record: &PgRecord) -> Vec<String> {
        let is_absent = |slice: &&SliceId| !self.view.serves(**slice) && !self.view.gone().has(**slice);
        let suppliers: BTreeSet<&SliceId> = record.positions.keys().chain(&record.former).collect();
        suppliers.into_iter().filter(is_absent).map(|slice| self.slice_name(*slice)).collect()
    }

    /// Complete copies or shards that are away, of placement groups that have too few others.
    pub fn needed_and_away(&self) -> BTreeSet<SliceId> {
        let serves = |slice| self.view.serves(slice);
        let short = self.records().filter(|(pg, record)| !self.view.scheme(pg.pool).suffice(record, serves));
        short.flat_map(|(_, record)| &record.in_sync).copied().filter(|slice| !serves(*slice)).collect()
    }

    /// Whether objects of a coded placement group wait for a disk, or for `pg accept`.
    pub fn awaits_consent(&self, pg: PgId) -> bool {
        self.view.troubles().lost(pg).is_some_and(|lost| lost.undecided)
    }

    /// Whether some blocks of a placement group cannot be read.
    pub fn has_unfound(&self, pg: PgId, record: &PgRecord) -> bool {
        self.is(pg, record, PgWord::Unfound) || self.view.troubles().lost(pg).is_some()
    }

    /// Whether it serves with all copies. Its primary may not have heard yet that the pool wants more, or that one is gone.
    pub fn is_clean(&self, pg: PgId, record: &PgRecord) -> bool {
        self.is(pg, record, PgWord::Active)
            && self.is(pg, record, PgWord::Clean)
            && self.lacks(pg, record) == 0
    }

    /// `node 2 (host2)`.
    pub fn node_name(&self, node: NodeId) -> String {
        format!(
            "node {node} ({})",
            self.view.nodes().get(&node).map_or("not in the cluster", |node| &node.host)
        )
    }

    /// `host2:nvme0n1/3`.
    pub fn slice_name(&self, slice: SliceId) -> String {
        let node = self.view.home(slice).and_then(|home| self.view.nodes().get(&home.node));
        let listed = node.and_then(|node| {
            node.disks.iter().find_map(|disk| {
                let at = disk.slices.iter().position(|one| one.id == slice)?;
                let short = disk.path.rsplit('/').next()?;
                let is_unique =
                    node.disks.iter().filter(|other| other.path.rsplit('/').next() == Some(short)).count()
                        == 1;
                Some(format!("{}:{}/{at}", node.host, if is_unique { short } else { &disk.path }))
            })
        });
        let former = || {
            let disk = self.view.disks().find(|disk| disk.slices.iter().any(|mark| mark.slice == slice))?;
            Some(format!("a former disk of {}", self.node_name(disk.node)))
        };
        listed.or_else(former).unwrap_or_else(|| format!("slice {slice}"))
    }

    /// How many copies of placement groups a disk has or is to get.
    pub(crate) fn copies_on(&self, disk: wire::DiskUuid) -> usize {
        meta::txn::disks::slices_of(&self.view, disk).flat_map(|slice| self.view.pgs_of_slice(slice)).count()
    }

    /// What becomes of the copies of a node that is down.
    pub fn fate(&self, node: NodeId) -> String {
        let (view, pgs) = (&self.view, self.view.pgs_of_node(node));
        if view.holdings().unsettled().is_some() {
            return "the metadata was restored, and does not know yet what it holds".to_owned();
        }
        let rest = view.room().without(&[node].into());
        let mut pools = view.pools().values().filter(|pool| pgs.iter().any(|pg| pg.pool == pool.id));
        let is_last = |(pg, record): &(PgId, &PgRecord)| {
            record.in_sync.iter().any(|slice| self.is_on(*slice, node))
                && !view.scheme(pg.pool).suffice(record, |slice| view.serves(slice))
        };
        let last: Vec<PgId> = self.records().filter(is_last).map(|(pg, _)| pg).collect();
        if !last.is_empty() {
            let is_coded = last.iter().any(|pg| view.scheme(pg.pool).code().is_some());
            let shards = if is_coded { ", or too few other shards" } else { "" };
            return format!(
                "{} PG(s) have no other complete copy that is up{shards}, and wait for it",
                last.len()
            );
        }
        if let Some(pool) = pools.find(|pool| fits(&rest, pool).is_err()) {
            let copies = pool.scheme().worded("copies");
            return format!(
                "pool {} has no other place for its {copies}: start it, or add a host",
                pool.name
            );
        }
        if let Some(dark) = meta::domains::dark(view).into_iter().find(|dark| dark.nodes.contains(&node)) {
            return format!(
                "its data is not re-replicated while all of {} {} is down",
                dark.level, dark.label
            );
        }
        match (view.grace_s(node), out_waits(view)) {
            _ if view.out().contains(&node) => {
                format!("it is out, and others have taken its place: start it, or `drystone node rm {node}`")
            }
            _ if pgs.is_empty() => "it holds nothing".to_owned(),
            (None, _) => "its data is not re-replicated while noout is set".to_owned(),
            (_, Some(OutWaits::ManyDown)) => {
                "its data is not re-replicated while half of the hosts are down".to_owned()
            }
            (Some(grace), waits) => {
                let queue = if waits.is_some() { ", and the recovery in progress has ended" } else { "" };
                format!("its data is re-replicated once it has been down for {}{queue}", Seconds(grace))
            }
        }
    }

    /// Why a node that is up cannot vote, if so.
    pub fn cannot_vote(&self, node: NodeId) -> Option<&str> {
        self.view.live().get(&node)?.cannot_vote.as_deref()
    }

    /// How many voters may still fail before nothing answers.
    pub fn spare_voters(&self) -> usize {
        let voters = &self.roster.voters;
        let votes = |node: &&NodeId| self.is_up(**node) && self.cannot_vote(**node).is_none();
        voters.iter().filter(votes).count().saturating_sub(voters.len() / 2 + 1)
    }

    /// What becomes of the vote of a node that is down, emptied or forgotten.
    pub fn vote_fate(&self, node: NodeId) -> String {
        let (view, roster) = (&self.view, &self.roster);
        let when = match view.grace_s(node) {
            _ if votes::is_dismissed(view, node) => String::new(),
            Some(grace) => format!(" once it has been down for {}", Seconds(grace)),
            None => " once noout is unset".to_owned(),
        };
        match votes::next_change(view, roster, &BTreeSet::from([node])) {
            _ if roster.is_changing() => "the voters are being changed".to_owned(),
            Some((add, remove)) if remove.contains(&node) => match add.first() {
                Some(new) => format!("its vote goes to node {}{when}", new.node),
                None => format!(
                    "no node can take its vote: nodes {} stop voting, until there are nodes for both votes",
                    some_of(&remove)
                ),
            },
            Some(_) => format!("its vote moves after that of another node{when}"),
            None => "no node can take its vote: add one (it needs no disk), or see `drystone meta voters rm`"
                .to_owned(),
        }
    }

    /// Warnings that say why a node must not be stopped now, if so.
    pub fn needed_for(&self, node: NodeId) -> Vec<String> {
        let stops = |(pg, record): &(PgId, &PgRecord)| {
            let stays = |slice: &SliceId| self.view.serves(*slice) && !self.is_on(*slice, node);
            let others: Vec<SliceId> = record.acting.iter().copied().filter(stays).collect();
            record.acting.iter().any(|slice| self.is_on(*slice, node))
                && self.view.pools().get(&pg.pool).is_some_and(|pool| !may_serve(&others, record, pool))
        };
        let mut reasons = Vec::new();
        if self.is_up(node) {
            if let count @ 1.. = self.records().filter(stops).count() {
                reasons.push(format!("WARNING: while node {node} is stopped, {count} PG(s) are below their minimum and do not serve"));
            }
            if self.roster.voters.contains(&node)
                && self.cannot_vote(node).is_none()
                && self.spare_voters() == 0
            {
                reasons.push(format!(
                    "WARNING: while node {node} is stopped, the metadata has no majority and nothing serves"
                ));
            }
        }
        reasons
    }

    /// Names the nodes with disks that count as one host.
    pub fn shared_host(&self) -> Option<String> {
        let nodes = || self.view.nodes().values().filter(|node| !node.disks.is_empty());
        nodes().find_map(|Node { host, .. }| {
            let same: Vec<NodeId> = nodes().filter(|node| node.host == *host).map(|node| node.id).collect();
            (same.len() > 1).then(|| {
                format!(
                    "nodes {} have the same host name, {host}, and count as one host: if they are different machines, set \
                     node.host on each and restart it",
                    some_of(&same)
                )
            })
        })
    }

    /// What is to be moved.
    pub fn forecast(&self) -> Forecast {
        Forecast::now(&self.view, &self.reports)
    }
}

/// How much is moved, and how long that takes.
pub fn moves(forecast: &Forecast) -> String {
    if forecast.copies == 0 {
        return "no data moves".to_owned();
    }
    let (time, rate) = (Seconds(forecast.seconds.max(1)), ByteSize(FILL_BYTES_PER_SECOND));
    format!(
        "{} copies of PGs are to be made, about {}: roughly {time} at {rate}/s per disk",
        forecast.copies,
        ByteSize(forecast.bytes)
    )
}
