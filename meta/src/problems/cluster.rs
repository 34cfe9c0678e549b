//! What endangers pools, disks or the metadata while every placement group may well be clean.

use crate::date::date;
use crate::txn::votes::{Roster, is_dismissed};
use crate::txn::{counted, last_word, some_of};
use crate::view::View;
use placement::{FailureDomain, Node, PgRecord, Pool};
use schemars::JsonSchema;
use serde::{Serialize, Serializer};
use std::collections::BTreeSet;
use wire::{NodeId, PoolId, SliceId};

/// From this use on a voter publishes how full its metadata store is. The alert has the same threshold.
pub const METADATA_WARNING_PERCENT: u8 = 75;
/// A deep scrub is overdue after two intervals and this long, in milliseconds: one that has begun needs time to end.
const SCRUB_SLACK_MS: u64 = 3_600_000;
/// The number of copies that is advised where there is room for them.
const COPIES_ADVISED: usize = 3;

/// What kind of problem a cluster has. Warnings come first, then notes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ClusterProblemKind {
    /// The metadata store takes no new keys, or soon will not.
    MetadataFull,
    /// Fewer nodes vote than are meant to, although the cluster has enough.
    VotersMissing,
    /// Placement groups have missed two deep scrubs.
    ScrubOverdue,
    /// The index of a hard disk has outgrown its share of an SSD.
    SsdShareFull,
    /// One of several nodes keeps the metadata.
    SingleVoter,
    /// A pool loses data with one disk or host, although the cluster has several.
    NoRedundancy,
    /// A pool has no deep scrubs.
    ScrubDisabled,
}

impl ClusterProblemKind {
    pub const ALL: &[Self] = &[
        Self::MetadataFull,
        Self::VotersMissing,
        Self::ScrubOverdue,
        Self::SsdShareFull,
        Self::SingleVoter,
        Self::NoRedundancy,
        Self::ScrubDisabled,
    ];

    /// Its name in JSON and metrics. The alerts go by it.
    pub fn name(self) -> &'static str {
        match self {
            Self::MetadataFull => "metadata_full",
            Self::VotersMissing => "voters_missing",
            Self::ScrubOverdue => "scrub_overdue",
            Self::SsdShareFull => "ssd_share_full",
            Self::SingleVoter => "single_voter",
            Self::NoRedundancy => "no_redundancy",
            Self::ScrubDisabled => "scrub_disabled",
        }
    }

    /// Whether the owner may have chosen it. A note leaves the cluster's health alone; the other kinds are warnings.
    pub fn is_note(self) -> bool {
        self >= Self::SingleVoter
    }
}

impl Serialize for ClusterProblemKind {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

/// What a problem belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProblemScope {
    /// The metadata, on which everything depends.
    Metadata,
    Pool(PoolId),
    /// A node, or one of its disks.
    Node(NodeId),
}

/// A problem of a pool, a disk or the metadata.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, JsonSchema)]
pub struct ClusterProblem {
    /// The kind of problem, such as `metadata_full` or `scrub_overdue`.
    #[schemars(with = "String")]
    pub kind: ClusterProblemKind,
    #[serde(skip)]
    pub scope: ProblemScope,
    /// The pool's name, the disk as `HOST:PATH`, or `metadata`.
    pub subject: String,
    /// What is wrong. It names the subject.
    pub sentence: String,
    /// What to do. No command in it destroys anything.
    pub advice: String,
}

impl ClusterProblem {
    fn of_metadata(kind: ClusterProblemKind, sentence: String, advice: String) -> Self {
        Self { kind, scope: ProblemScope::Metadata, subject: "metadata".to_owned(), sentence, advice }
    }

    /// `what` follows "pool NAME".
    fn of_pool(kind: ClusterProblemKind, pool: &Pool, what: &str, advice: String) -> Self {
        let sentence = format!("pool {} {what}", pool.name);
        Self { kind, scope: ProblemScope::Pool(pool.id), subject: pool.name.clone(), sentence, advice }
    }
}

impl std::fmt::Display for ClusterProblem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}; {}", self.sentence, self.advice)
    }
}

/// All problems of the cluster, the worst first. It needs `txn::reads_map` and the records of scrubs. `now_ms` is the cluster's time.
pub fn of_cluster(view: &View, roster: &Roster, now_ms: u64) -> Vec<ClusterProblem> {
    let mut all = Vec::from_iter(full_metadata(view));
    all.extend(missing_voters(view, roster).or_else(|| single_voter(view, roster)));
    for pool in view.pools().values().filter(|pool| !pool.removing) {
        all.extend(unscrubbed(view, pool, now_ms));
        all.extend(unprotected(view, pool));
    }
    for node in view.nodes().values() {
        all.extend(full_ssd_shares(view, node));
    }

    all.sort_by_key(|problem| problem.kind);
    all
}

/// The voter with the smallest region decides.
fn full_metadata(view: &View) -> Option<ClusterProblem> {
    let percent = view.live().values().filter_map(|live| live.metadata_percent).max()?;
    let sentence =
        format!("the metadata is {percent}% full, and at 87% no image, snapshot, pool or disk can be added");
    let advice = "remove images, snapshots or pools that are not needed, or enlarge node.meta_bytes as docs/operate/growing.md says";
    Some(ClusterProblem::of_metadata(ClusterProblemKind::MetadataFull, sentence, advice.to_owned()))
}

fn missing_voters(view: &View, roster: &Roster) -> Option<ClusterProblem> {
    let count = roster.voters.len();
    let wanted = view.voters_wanted()?;
    if count == 0 || count >= wanted {
        return None;
    }

    let is_spare = |node: &NodeId| !roster.voters.contains(node) && !is_dismissed(view, *node);
    let spare: Vec<NodeId> = view.nodes().keys().copied().filter(is_spare).collect();

    // Voters join in pairs. A cluster that lacks the nodes for that is still being built, or was made smaller.
    if spare.len() < 2 {
        return None;
    }

    let sentence = format!("the metadata has {count} of the {wanted} voters that it is meant to have");
    let advice = format!(
        "two of the nodes {} join as soon as they are up, undrained and able to vote",
        some_of(&spare)
    );
    Some(ClusterProblem::of_metadata(ClusterProblemKind::VotersMissing, sentence, advice))
}

fn single_voter(view: &View, roster: &Roster) -> Option<ClusterProblem> {
    let [only] = roster.voters.as_slice() else { return None };
    if view.nodes().len() < 2 {
        return None;
    }

    let host = &view.nodes().get(only)?.host;
    let sentence = format!("only node {only} ({host}) keeps the metadata, and nothing serves without it");
    let advice = match view.voters_wanted() {
        Some(_) => "add a third host, which needs no disk, and three will vote",
        None => "`drystone meta voters add` has two more nodes vote",
    };
    Some(ClusterProblem::of_metadata(ClusterProblemKind::SingleVoter, sentence, advice.to_owned()))
}

fn unscrubbed(view: &View, pool: &Pool, now_ms: u64) -> Option<ClusterProblem> {
    if pool.scrub.deep_secs == 0 {
        let what = "has no deep scrubs, so a decayed block is found only when it is needed";
        let advice =
            format!("`drystone pool set --deep-scrub 168 {}` has it read every week", last_word(&pool.name));
        return Some(ClusterProblem::of_pool(ClusterProblemKind::ScrubDisabled, pool, what, advice));
    }

    // A placement group without a date has just been made.
    let allowed_ms = pool.scrub.deep_secs.saturating_mul(2_000).saturating_add(SCRUB_SLACK_MS);
    let dates = view.pgs_of_pool(pool.id).map(|(pg, _)| view.scrub(*pg).0.deep_ms);
    let overdue: Vec<u64> =
        dates.filter(|last_ms| *last_ms > 0 && now_ms.saturating_sub(*last_ms) > allowed_ms).collect();
    let oldest_ms = *overdue.iter().min()?;

    let what = format!(
        "has {} overdue for a deep scrub: the oldest is of {}",
        counted(overdue.len(), "PG that is", "PGs that are"),
        date(oldest_ms)
    );
    let advice = if view.settings().noscrub {
        "`drystone unset noscrub` lets scrubs go on"
    } else {
        "`drystone pg ls` shows them; if they do not catch up, raise node.scrub_rate or the pool's interval"
    };
    Some(ClusterProblem::of_pool(ClusterProblemKind::ScrubOverdue, pool, &what, advice.to_owned()))
}

/// A pool whose rule dates from a smaller cluster, unless its owner wants it so.
fn unprotected(view: &View, pool: &Pool) -> Option<ClusterProblem> {
    let with_disks = || view.nodes().values().filter(|node| !node.disks.is_empty());
    let hosts = with_disks().map(|node| &node.host).collect::<BTreeSet<_>>().len();
    let disks: usize = with_disks().map(|node| node.disks.len()).sum();
    let name = last_word(&pool.name);

    if pool.copies == 1 && disks > 1 {
        let domains = if hosts > 1 { hosts } else { disks };
        let flag = if hosts > 1 { "" } else { " --failure-domain disk" };
        let what = "has one copy: the loss of any of its disks may damage all of its images";
        let advice = format!(
            "unless that is intended: `drystone pool set --copies {}{flag} {name}`",
            domains.min(COPIES_ADVISED)
        );
        return Some(ClusterProblem::of_pool(ClusterProblemKind::NoRedundancy, pool, what, advice));
    }

    if hosts < 2 || pool.failure_domain == FailureDomain::Host {
        return None;
    }

    let exposed =
        view.pgs_of_pool(pool.id).filter(|(_, entry)| depends_on_one_host(view, pool, &entry.record)).count();
    if exposed == 0 {
        return None;
    }

    let what = format!(
        "has the failure domain disk: {} would lose data with one host",
        counted(exposed, "PG", "PGs")
    );
    let advice = format!(
        "unless that is intended, with {} hosts or more: `drystone pool set --failure-domain host {name}`",
        pool.copies
    );
    Some(ClusterProblem::of_pool(ClusterProblemKind::NoRedundancy, pool, &what, advice))
}

/// Whether placement leaves too few members outside some host.
fn depends_on_one_host(view: &View, pool: &Pool, record: &PgRecord) -> bool {
    let host_of = |slice: &SliceId| Some(view.nodes().get(&view.home(*slice)?.node)?.host.as_str());
    let hosts: Vec<&str> = record.target.iter().filter_map(host_of).collect();
    hosts.iter().any(|lost| hosts.iter().filter(|host| *host != lost).count() < pool.scheme().needed())
}

fn full_ssd_shares(view: &View, node: &Node) -> Vec<ClusterProblem> {
    let Some(live) = view.live().get(&node.id) else { return Vec::new() };
    let full = node
        .disks
        .iter()
        .filter(|disk| disk.slices.iter().any(|slice| live.ssd_share_full.contains(&slice.id)));

    full.map(|disk| ClusterProblem {
        kind: ClusterProblemKind::SsdShareFull,
        scope: ProblemScope::Node(node.id),
        subject: format!("{}:{}", node.host, disk.path),
        sentence: format!(
            "the index of disk {} of node {} ({}) has outgrown its share of the SSD, so writes slow down to the hard disk's speed",
            disk.path, node.id, node.host
        ),
        advice: format!(
            "empty it with `drystone disk drain {}`, then give it a larger share as docs/operate/ssd-and-hdd.md says",
            disk.uuid
        ),
    })
    .collect()
}
