//! The state of the whole cluster at one moment, and queries on it. `describe` has the messages that several commands share.

mod describe;

pub use describe::describe_forecast;

use crate::Error;
use crate::cluster::Cluster;
use crate::disk_status::{self, DiskStatus};
use meta::clock::ClockReading;
use meta::drains::{self, PgCounts};
use meta::pg_tally::{missing_copies, state_of};
use meta::problems::{self, Facts};
use meta::selection::{ALL_TABLES, IMAGE_TABLES, ImageSet, NODE_REPORTS};
use meta::txn::forecast::{Forecast, NodeReports};
use meta::txn::votes::Roster;
use meta::txn::{AdminError, Keys, reads_map};
use meta::usage::UsageReport;
use meta::view::{ImageTotals, View};
use placement::{Image, Node, PgRecord, PgStat, PgWord, key};
use std::collections::BTreeSet;
use wire::query::Query;
use wire::{DiskUuid, ImageId, NodeId, PgId, SliceId};

/// The metadata and the nodes' reports, read at one moment.
#[derive(Default)]
pub struct ClusterState {
    /// The raw keys from which `view`, `reports` and `images` were parsed.
    pub keys: Keys,
    /// The cluster map.
    pub view: View,
    pub reports: NodeReports,
    pub images: Vec<Image>,
    /// The metadata voters.
    pub roster: Roster,
    /// What pools take of their quotas, and the keys that are near theirs. Only `with_problems` reads it.
    pub usage: UsageReport,
}

fn require_monitor(cluster: &mut Cluster) -> Result<(), Error> {
    if cluster.rights()?.role.is_tenant() {
        let what = "see the state of the cluster: that takes a monitor's key";
        return Err(AdminError::Denied(what.to_owned()).into());
    }
    Ok(())
}

/// The cluster's date. It is 0 if it cannot be read, so that nothing is overdue.
fn date_ms(keys: &Keys) -> u64 {
    ClockReading::of(keys, support_os::deadline::wall_ms()).map_or(0, |time| time.date_ms)
}

pub fn without_images(mut prefixes: Vec<String>) -> Vec<String> {
    prefixes.retain(|prefix| !IMAGE_TABLES.contains(&prefix.as_str()));
    prefixes
}

/// The prefixes that `ClusterState::summary` reads whole.
pub fn reads_summary() -> Vec<String> {
    without_images([reads_map(), problems::reads()].concat())
}

impl ClusterState {
    /// Reads the state. A user's key sees too little of it, and is refused.
    pub fn read(cluster: &mut Cluster) -> Result<Self, Error> {
        Self::read_with(cluster, Vec::new())
    }

    /// Reads the state together with the rules of access, and with the keys from which problems are derived.
    pub fn with_problems(cluster: &mut Cluster) -> Result<Self, Error> {
        Self::read_with(cluster, problems::reads())?.with_usage(cluster)
    }

    /// Like `with_problems`, but of the images it may have only those that the list of problems depends on. The view has the sums
    /// over all.
    pub fn summary(cluster: &mut Cluster) -> Result<Self, Error> {
        Self::summary_with(cluster, None)
    }

    /// Like `summary`, but with all images if a backup job has to cover them.
    pub fn for_status(cluster: &mut Cluster) -> Result<Self, Error> {
        let state = Self::summary(cluster)?;
        if state.view.backups.has_jobs() && !state.view.has_all_images() {
            return Self::with_problems(cluster);
        }
        Ok(state)
    }

    /// Like `summary`, with the images of a further set.
    pub fn summary_with(cluster: &mut Cluster, further: Option<ImageSet>) -> Result<Self, Error> {
        Self::summary_of(cluster, &reads_summary(), further)
    }

    /// Like `summary`, without the placement groups and the reports on them.
    pub fn without_pgs(cluster: &mut Cluster) -> Result<Self, Error> {
        let mut prefixes = reads_summary();
        prefixes.retain(|prefix| ![key::PGS, key::SCRUBS, key::STATS].contains(&prefix.as_str()));
        prefixes.push(NODE_REPORTS.to_owned());
        Self::summary_of(cluster, &prefixes, None)
    }

    fn summary_of(
        cluster: &mut Cluster,
        prefixes: &[String],
        further: Option<ImageSet>,
    ) -> Result<Self, Error> {
        // A node declines the sums while it lags, and to a key that may not ask for them.
        let totals: Option<ImageTotals> = cluster.value(Query::ImageTotals.key())?;
        let Some(totals) = totals else { return Self::with_problems(cluster) };

        require_monitor(cluster)?;
        let mut keys = cluster.keys(prefixes)?;
        for set in further.into_iter().chain([ImageSet::Notable(date_ms(&keys))]) {
            keys.extend(cluster.range(&set.in_table(ALL_TABLES))?);
        }

        let mut state = Self::from_keys(keys, Roster::of(&cluster.voters()?.members))?;
        state.view.set_image_totals(totals);
        state.with_usage(cluster)
    }

    /// Like `read`, without any image.
    pub fn of_hardware(cluster: &mut Cluster) -> Result<Self, Error> {
        Self::read_prefixes(cluster, &without_images(reads_map()))
    }

    /// Like [`Self::of_hardware`], for any key and without the voters. A user sees no reports, and only its own pools.
    pub fn of_visible_hardware(cluster: &mut Cluster) -> Result<Self, Error> {
        Self::from_keys(cluster.keys(&without_images(reads_map()))?, Roster::default())
    }

    fn with_usage(mut self, cluster: &mut Cluster) -> Result<Self, Error> {
        self.usage = cluster.usage_report(meta::usage::KeyScope::Tight)?;
        Ok(self)
    }

    /// Reads what the caller's key may see, without the voters. A user sees no reports, and only its own pools. Of the images it may
    /// have only this one and the clones that are being flattened.
    pub fn read_visible(cluster: &mut Cluster, image: ImageId) -> Result<Self, Error> {
        let mut prefixes = without_images([reads_map(), problems::reads_images()].concat());
        prefixes.push(placement::layers::FLATTENING.to_owned());
        prefixes.push(ImageSet::Flattening.in_table(placement::layers::LAYERS));
        prefixes.push(ImageSet::One(image).in_table(ALL_TABLES));
        Self::from_keys(cluster.keys(&prefixes)?, Roster::default())
    }

    fn read_with(cluster: &mut Cluster, extra_prefixes: Vec<String>) -> Result<Self, Error> {
        Self::read_prefixes(cluster, &[reads_map(), extra_prefixes].concat())
    }

    fn read_prefixes(cluster: &mut Cluster, prefixes: &[String]) -> Result<Self, Error> {
        require_monitor(cluster)?;
        let keys = cluster.keys(prefixes)?;
        let roster = Roster::of(&cluster.voters()?.members);
        Self::from_keys(keys, roster)
    }

    pub fn from_keys(keys: Keys, roster: Roster) -> Result<Self, Error> {
        Ok(Self {
            view: keys.view()?,
            reports: NodeReports::of(&keys)?,
            images: keys.all(key::IMAGES)?,
            roster,
            keys,
            usage: UsageReport::default(),
        })
    }

    /// What the list of problems is derived from. The state must have been read by `with_problems`.
    pub fn facts(&self) -> Facts<'_> {
        let Self { view, roster, reports, usage, .. } = self;
        Facts { view, roster, reports, usage, date_ms: self.date_ms() }
    }

    pub(crate) fn date_ms(&self) -> u64 {
        date_ms(&self.keys)
    }

    pub fn nodes(&self) -> Vec<Node> {
        self.view.nodes().values().cloned().collect()
    }

    /// The status of all disks on the map.
    pub fn disks(&self) -> Vec<DiskStatus> {
        disk_status::of_view(&self.view, &self.reports)
    }

    pub fn pg_records(&self) -> impl Iterator<Item = (PgId, &PgRecord)> {
        self.view.pgs().iter().map(|(pg, entry)| (*pg, &entry.record))
    }

    /// The placement groups of all pools that are not being removed, whether they have a record yet or not.
    pub fn expected_pgs(&self) -> impl Iterator<Item = PgId> {
        let pools = self.view.pools().values().filter(|pool| !pool.removing);
        pools.flat_map(|pool| (0..pool.pg_count).map(|index| PgId { pool: pool.id, index }))
    }

    /// Whether any of these placement groups belongs to an erasure-coded pool.
    pub fn any_erasure_coded(&self, pgs: &[PgId]) -> bool {
        pgs.iter().any(|pg| self.view.scheme(pg.pool).code().is_some())
    }

    pub fn is_up(&self, node: NodeId) -> bool {
        self.view.live().contains_key(&node)
    }

    pub fn is_slice_on(&self, slice: SliceId, node: NodeId) -> bool {
        self.view.home(slice).is_some_and(|home| home.node == node)
    }

    pub fn pg_counts(&self, node: NodeId) -> PgCounts {
        PgCounts::of_node(&self.view, node)
    }

    /// The primary's report on a placement group, provided that it is of the record's epoch.
    pub fn pg_report(&self, pg: PgId, record: &PgRecord) -> Option<&PgStat> {
        self.reports.of_primary(&self.view, pg, record)
    }

    /// A placement group's state, such as `active+clean`.
    pub fn pg_state(&self, pg: PgId, record: &PgRecord) -> &str {
        state_of(record, self.pg_report(pg, record))
    }

    /// Whether `flag` is a part of a placement group's state.
    pub fn pg_is(&self, pg: PgId, record: &PgRecord, flag: PgWord) -> bool {
        PgWord::parse(self.pg_state(pg, record)).any(|part| part == flag)
    }

    /// How many complete copies or shards a placement group lacks.
    pub fn missing_copies(&self, pg: PgId, record: &PgRecord) -> usize {
        self.view.pools().get(&pg.pool).map_or(0, |pool| missing_copies(&self.view, pool, record))
    }

    /// Whether enough complete copies or shards are up to read a placement group's data.
    pub fn has_enough_sources(&self, pg: PgId, record: &PgRecord) -> bool {
        self.view.scheme(pg.pool).suffice(record, |slice| self.view.serves(slice))
    }

    /// The names of the slices that may have shards of a placement group, and are unreachable but not retired.
    pub fn unreachable_sources(&self, record: &PgRecord) -> Vec<String> {
        let sources: BTreeSet<SliceId> = record.positions.keys().chain(&record.former).copied().collect();
        sources
            .into_iter()
            .filter(|slice| !self.view.serves(*slice) && !self.view.gone().has(*slice))
            .map(|slice| self.slice_name(slice))
            .collect()
    }

    /// The slices that are down and hold a complete copy or shard of a placement group with too few others.
    pub fn irreplaceable_down_slices(&self) -> BTreeSet<SliceId> {
        let mut slices = BTreeSet::new();
        for (pg, record) in self.pg_records() {
            if !self.has_enough_sources(pg, record) {
                slices.extend(record.in_sync.iter().filter(|slice| !self.view.serves(**slice)));
            }
        }
        slices
    }

    /// Whether objects of an erasure-coded placement group wait for a disk, or for `pg accept`.
    pub fn awaits_consent(&self, pg: PgId) -> bool {
        self.view.troubles().lost(pg).is_some_and(|lost| lost.undecided)
    }

    /// Whether some blocks of a placement group cannot be read.
    pub fn has_unfound(&self, pg: PgId, record: &PgRecord) -> bool {
        self.pg_is(pg, record, PgWord::Unfound) || self.view.troubles().lost(pg).is_some()
    }

    /// Whether a placement group serves with all its copies. The primary's report is not enough, because the primary may not
    /// have heard yet that the pool wants more copies, or that one is gone.
    pub fn is_clean(&self, pg: PgId, record: &PgRecord) -> bool {
        self.pg_is(pg, record, PgWord::Active)
            && self.pg_is(pg, record, PgWord::Clean)
            && self.missing_copies(pg, record) == 0
    }

    /// How many copies of placement groups a disk has or is to get.
    pub fn copies_on(&self, disk: DiskUuid) -> usize {
        drains::copies_on_disk(&self.view, disk)
    }

    /// The reason, if a node is up and cannot vote.
    pub fn cannot_vote(&self, node: NodeId) -> Option<&str> {
        self.view.live().get(&node)?.cannot_vote.as_deref()
    }

    /// How many more voters may fail without the loss of the quorum.
    pub fn spare_voters(&self) -> usize {
        self.roster.spare_voters(&self.view)
    }

    /// Whether some member refuses its recovery because it is too full.
    pub fn recovery_waits_for_space(&self) -> bool {
        self.pg_records().any(|(pg, record)| self.pg_is(pg, record, PgWord::TooFull))
    }

    /// The data that recovery and rebalancing still have to move.
    pub fn forecast(&self) -> Forecast {
        Forecast::now(&self.view, &self.reports)
    }
}
