//! The records of the layout that no person writes: what nodes find out about their disks, the classes of pools that have none, the
//! copies that pools gain, and the end of records whose disk or pool is gone.

use crate::observe::mirror::Mirror;
use crate::records::{GuardedWrite, put};
use crate::view::View;
use meta::placing::classes_under;
use meta::txn::change::reads_change_pool;
use meta::txn::{Keys, single_copy};
use placement::layout::{self, DiskTraits};
use placement::quotas::{Account, POOL_QUOTAS};
use placement::{Pool, key};
use serde::Serialize;
use wire::DiskUuid;
use wire::control::{MetaRequest, Write};

/// Records that go in one transaction: the disks of a few hosts.
const DELETES_MAX: usize = 64;

fn put_if_unchanged(mirror: &Mirror, key: String, value: &impl Serialize) -> GuardedWrite {
    GuardedWrite { compare: mirror.unchanged(&key), write: put(key, value) }
}

/// What goes into the transaction that registers a disk, so that no pool ever sees it without its class. `found` is what its node
/// has detected. The disk's stored traits take precedence, and then those of the disk that it replaces.
pub(crate) fn traits_of(
    view: &View,
    mirror: &Mirror,
    disk: DiskUuid,
    found: &DiskTraits,
) -> Option<GuardedWrite> {
    let written = view.layout.disks.get(&disk);
    let inherited = || {
        let is_replaced = |old: DiskUuid| {
            view.disk(old).and_then(|(record, _)| record.retired.as_ref()?.replaced_by) == Some(disk)
        };
        let (_, replaced) = view.layout.disks.iter().find(|(old, _)| is_replaced(**old))?;
        Some(replaced.passed_on(found))
    };

    let mut traits = written.cloned().or_else(inherited).unwrap_or_default();
    traits.class = traits.class.or(found.class.clone());
    traits.behind = found.behind;

    (written != Some(&traits)).then(|| put_if_unchanged(mirror, layout::disk_key(disk), &traits))
}

/// The reconciler's transactions that are due.
pub(crate) fn plan(view: &View, mirror: &Mirror) -> Vec<MetaRequest> {
    if view.holdings().are_hints() {
        return Vec::new();
    }
    let classes = view.pools().values().find_map(|pool| assign_classes(view, mirror, pool));
    let copies = view.pools().values().find_map(|pool| gain_copies(view, mirror, pool));
    classes.or(copies).into_iter().chain(delete_obsolete_records(view, mirror)).collect()
}

/// A refusal, as for a lack of room, may be over by the next pass. `status` names a pool with a single copy meanwhile.
fn gain_copies(view: &View, mirror: &Mirror, pool: &Pool) -> Option<MetaRequest> {
    let copies = single_copy::copies_due(view, pool)?;
    let keys = Keys::of(mirror, &reads_change_pool());
    let request = single_copy::gain_copies(&keys, pool, copies).ok()??;

    tracing::info!(pool = pool.name, copies, "a pool gains copies on the hosts that have joined");
    Some(request)
}

/// A pool without classes gets those of what it lies on, once all of that has one.
fn assign_classes(view: &View, mirror: &Mirror, pool: &Pool) -> Option<MetaRequest> {
    let mut spread = view.layout.pools.get(&pool.id).cloned().unwrap_or_default();
    if !spread.classes.is_empty() || pool.removing || view.layout.disks.is_empty() {
        return None;
    }

    let all = view.topology();
    let under = classes_under(view, &all, pool).into_iter().map(|class| class.map(str::to_owned));
    spread.classes = under.collect::<Option<Vec<String>>>().filter(|classes| !classes.is_empty())?;
    tracing::info!(pool = pool.name, classes = ?spread.classes, "a pool gets the classes of the disks that it lies on");

    let GuardedWrite { compare, write } = put_if_unchanged(mirror, layout::pool_key(pool.id), &spread);
    let compares = vec![compare, mirror.unchanged(&key::pool(pool.id)), view.guard()];
    Some(MetaRequest::Txn { compares, writes: vec![write] })
}

/// Deletes the records whose disk or pool is gone. That of a replaced disk waits for its successor.
fn delete_obsolete_records(view: &View, mirror: &Mirror) -> Option<MetaRequest> {
    let is_over = |disk: &&DiskUuid| {
        let Some((record, _)) = view.disk(**disk) else { return false };
        let Some(node) = view.nodes().get(&record.node) else { return true };
        record.retired.as_ref().is_some_and(|retired| {
            retired.replaced_by.is_none_or(|new| view.disk(new).is_some())
                && !node.disks.iter().any(|own| own.uuid == **disk)
        })
    };
    let disks = view.layout.disks.keys().filter(is_over);
    let disks = disks.map(|disk| (key::disk(*disk), layout::disk_key(*disk)));

    let pools = view.layout.pools.keys().filter(|pool| view.was_removed(**pool));
    let pools = pools.map(|pool| (key::pool(*pool), layout::pool_key(*pool)));
    let quotas = mirror.range(POOL_QUOTAS).filter_map(|item| match Account::parse(&item.key)? {
        Account::Pool(pool) if view.was_removed(pool) => Some((key::pool(pool), item.key.clone())),
        _ => None,
    });
    let end = |(owner, key): (String, String)| (mirror.unchanged(&owner), Write::Delete { key });
    let (compares, writes): (Vec<_>, Vec<_>) =
        disks.chain(pools).chain(quotas).take(DELETES_MAX).map(end).unzip();
    (!writes.is_empty()).then_some(MetaRequest::Txn { compares, writes })
}
