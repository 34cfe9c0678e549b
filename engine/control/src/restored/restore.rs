//! From a file, a catalogue or both to the first state of a new metadata group.
//!
//! What follows from the disks themselves is left out: the nodes say it when they are up (`placement::restored`).

use super::absences::add_absences;
use super::merge::{MERGED, Merged, merge, record_json};
use super::{Backup, OmittedRecords};
use consensus::{GROUP_KEY, Group, VOTERS_KEY};
use meta::txn::access::strictest;
use meta::txn::disks::LOSSES;
use meta::txn::losses::Records;
use placement::access::{self, ACCESS};
use placement::losses::{KnownLosses, LOSS_INDEX, VOLUME_LOSSES};
use placement::restored::{HELD, Known, RESTORED, Restored, Source};
use placement::{Image, NextId, Node, Pool, key, trouble};
use std::collections::BTreeSet;
use wire::access::{Clients, Policy};
use wire::{GroupId, ImageId, PoolId, Revision};

/// How far above the numbers in any backup new ones begin, so that nothing gets a number that a disk knows which no backup
/// has seen.
const NUMBERS_GAP: u32 = 1 << 16;
/// How far above any backup revisions begin, so that nobody who has watched the metadata before takes it for older.
const REVISIONS_GAP: u64 = 1 << 20;
/// Former groups that a group remembers as its own: as many as it was restored times.
const SUCCEEDS_MAX: usize = 64;
/// Keys that no backup supplies: they follow from the disks, or belong to the group that has them.
pub(super) const NOT_TAKEN: [&str; 14] = [
    meta::txn::pool_losses::POOL_LOSSES,
    consensus::LEAPS,
    placement::split::SPLITS,
    key::PGS,
    key::SCRUBS,
    key::NEW_DISKS,
    key::NEXT_ID,
    HELD,
    RESTORED,
    VOTERS_KEY,
    GROUP_KEY,
    access::SECRET_CHANGE,
    access::SECRETS,
    access::SECRETS_KEPT,
];
/// Only the newest state knows which hosts and disks there are and how they stand, which blocks are lost, how long the cluster has run, and which
/// keys and tokens were removed. Quotas and traffic go with the keys, and the S3 endpoint and released ports with the stores.
const OF_THE_NEWEST: [&str; 21] = [
    placement::layout::NODES,
    placement::layout::DISKS,
    key::NODES,
    key::DISKS,
    key::OUT,
    key::JOINED,
    key::REMOVED,
    key::LAST_NODE,
    trouble::LOST,
    placement::late::LATE,
    crate::clock::CLOCK,
    access::KEYS,
    access::KEY_USES,
    placement::tenants::TENANTS,
    placement::tenants::SUSPENDED,
    placement::quotas::QUOTAS,
    meta::s3_traffic::S3_TRAFFIC,
    meta::s3_endpoint::S3_ENDPOINT,
    meta::txn::store_addresses::RELEASED_PORTS,
    key::JOIN_TOKENS,
    placement::skips::SKIPS,
];

/// The state that a new group begins with.
#[derive(Clone, Debug)]
pub struct RestoredState {
    /// Revision of the keys.
    pub revision: Revision,
    /// Keys and values, sorted.
    pub keys: Vec<(String, String)>,
    /// The pools in `keys`.
    pub pools: Vec<Pool>,
    /// The images in `keys`.
    pub images: Vec<Image>,
    /// The nodes whose disks are expected.
    pub nodes: Vec<Node>,
    /// The records that no source had room for.
    pub left_out: Vec<OmittedRecords>,
}

impl RestoredState {
    /// Lets in no more than this policy does. Returns the one that holds; none in an open cluster.
    pub fn tighten(&mut self, least: Option<Policy>) -> Option<Policy> {
        let own = self.keys.iter().find(|(key, _)| key == ACCESS).map(|(_, value)| policy_in(value));
        let policy = own.into_iter().chain(least).reduce(strictest)?;
        self.keys.retain(|(key, _)| key != ACCESS);
        self.keys.push((ACCESS.into(), record_json(&policy)));
        self.keys.sort();
        Some(policy)
    }
}

/// A policy that cannot be read keeps the cluster closed.
fn policy_in(value: &str) -> Policy {
    serde_json::from_str(value).unwrap_or(Policy { clients: Clients::Keys, encrypt: false })
}

pub(super) fn is_below(prefixes: &[&str], key: &str) -> bool {
    prefixes.iter().any(|prefix| key.starts_with(prefix))
}

/// All keys but `NOT_TAKEN`: pools and images as `merge` has them, hosts and clients' keys from `newer`, the strictest
/// policy, the losses of both, and the rest from `settings`.
pub(super) fn combine(newer: &Backup, older: Option<&Backup>, settings: &Backup, wanted: Known) -> Merged {
    let mut merged = merge(newer, older, wanted);
    let is_setting =
        |key: &str| ![&NOT_TAKEN[..], &MERGED, &OF_THE_NEWEST].iter().any(|all| is_below(all, key));
    let hosts = OF_THE_NEWEST.iter().flat_map(|prefix| newer.below(prefix));
    let rest = settings.keys.iter().filter(|(key, _)| is_setting(key)).chain(hosts);
    merged.keys.extend(rest.map(|(key, value)| (key.clone(), value.clone())));
    add_absences(&mut merged, newer);

    // Whichever state a pool comes from, it keeps to its classes and racks.
    let spreads = older.into_iter().chain([newer]).flat_map(|backup| backup.below(placement::layout::POOLS));
    merged.keys.extend(spreads.map(|(key, value)| (key.clone(), value.clone())));

    let policies = [newer].into_iter().chain(older).filter_map(|backup| backup.keys.get(ACCESS));
    let policy = policies.map(|value| policy_in(value)).reduce(strictest);
    merged.keys.extend(policy.map(|policy| (ACCESS.into(), record_json(&policy))));

    let states = || [newer].into_iter().chain(older);
    let count = states().filter_map(|backup| backup.get::<u64>(LOSSES)).max();
    merged.keys.extend(count.map(|count| (LOSSES.into(), record_json(&count))));
    merge_losses(&mut merged, states());
    merged
}

/// The newer state comes first. Records that cannot be decoded stay as they are, so that readers continue suspecting everything.
fn merge_losses<'a>(merged: &mut Merged, states: impl Iterator<Item = &'a Backup>) {
    merged.keys.retain(|key, _| !key.starts_with(VOLUME_LOSSES));

    let mut all = Vec::new();
    for backup in states {
        let known = KnownLosses::read(|key| backup.keys.get(key));
        if known.is_undecodable() {
            merged.keys.extend(backup.below(VOLUME_LOSSES).map(|(key, value)| (key.clone(), value.clone())));
            return;
        }
        all.push(Records::of(&known));
    }

    let records = all.into_iter().reduce(Records::merge).unwrap_or_default();
    if records != Records::default() {
        merged.keys.insert(VOLUME_LOSSES.into(), record_json(&records.record));
        merged.keys.insert(LOSS_INDEX.into(), record_json(&records.index));
    }
}

/// Where new numbers begin after a state that has reached these.
pub(super) fn far_above(next: Known) -> NextId {
    NextId {
        pool: PoolId(next.pool.0.saturating_add(NUMBERS_GAP)),
        image: ImageId(next.image.0.saturating_add(u64::from(NUMBERS_GAP))),
    }
}

/// The first state of a group with this identity: of `meta restore` with a `file`, else of `meta rebuild`. `disks` is the newest
/// catalogue on the disks of the host, `disk_groups` are the groups that they name. `None` without any source.
pub fn restore(
    identity: GroupId,
    file: Option<&Backup>,
    disks: Option<&Backup>,
    disk_groups: &BTreeSet<GroupId>,
    from: String,
    at_ms: u64,
) -> Option<RestoredState> {
    let settings = file.or(disks)?;
    let of_file = file.map(Backup::next);
    let (newer, older, wanted) = match file.zip(disks) {
        Some((file, disks)) if disks.age().is_newer_than(&file.age()) => (disks, Some(file), file.next()),
        both => (settings, both.map(|(_, disks)| disks), Known::default()),
    };
    let sources = || std::iter::once(newer).chain(older);
    let Merged { mut keys, pools, images, left_out, doubts } = combine(newer, older, settings, wanted);

    let next = far_above(sources().map(Backup::next).fold(Known::default(), Known::max));
    keys.insert(key::NEXT_ID.into(), record_json(&next));
    let source =
        Source { age: newer.age(), new_images: next.image, file: of_file, taking: None, forked_above: None };
    let mut restored = Restored {
        at_ms,
        from,
        of_ms: newer.at_ms,
        known_below: newer.horizon().known_below,
        new_pools: next.pool,
        source: Some(source),
        ..Restored::default()
    };

    restored.add_doubts(doubts);
    keys.insert(RESTORED.into(), record_json(&restored));
    keys.insert(GROUP_KEY.into(), Group { identity, succeeds: predecessors(disk_groups, sources()) }.json());

    let revision = Revision(sources().map(|backup| backup.revision.0).max().unwrap_or(0) + REVISIONS_GAP);
    let keys = keys.into_iter().collect();
    Some(RestoredState { revision, keys, pools, images, nodes: newer.all(key::NODES), left_out })
}

fn predecessors<'a>(
    disk_groups: &BTreeSet<GroupId>,
    sources: impl Iterator<Item = &'a Backup>,
) -> Vec<GroupId> {
    let mut succeeds: Vec<GroupId> = disk_groups.iter().copied().collect();
    for group in sources.filter_map(|backup| backup.group.as_ref()) {
        succeeds.extend(std::iter::once(group.identity).chain(group.succeeds.iter().copied()));
    }

    let mut seen = BTreeSet::new();
    succeeds.retain(|group| seen.insert(*group));
    succeeds.truncate(SUCCEEDS_MAX);
    succeeds
}
