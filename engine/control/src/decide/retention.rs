//! What the leader does for images by itself: it takes and removes scheduled snapshots, and deletes the records
//! that no image and no clone needs. All of it follows from the map, so a new leader just continues.

use crate::clock::ClusterTime;
use crate::date::{Period, date};
use crate::decide::reconciler::CleanupTxn;
use crate::decide::schedules::ScheduleQueue;
use crate::observe::mirror::Mirror;
use crate::observe::readers::SnapshotReaders;
use crate::planted::{Bug, Planted};
use crate::records::put;
use crate::txn::Keys;
use crate::txn::snapshots::{self, NewSnapshot};
use crate::view::View;
use meta::flushes::{FLUSH_WAIT_MS, FlushError, FlushRequester, TAKEOVER_WAIT_MS};
use placement::layers::{self, ImageOptions, Layers, Snapshot, key_of};
use placement::{Image, key};
use std::collections::{BTreeMap, BTreeSet};
use wire::access::share;
use wire::control::{MetaRequest, Write};
use wire::{ImageId, Layer};

/// Transactions of each kind in one pass.
pub(crate) const REQUESTS_MAX: usize = 32;
/// Images whose schedules one pass looks at: a few milliseconds.
const LOOKS_MAX: usize = 1_024;
/// Snapshots deleted in one transaction.
const DELETED_MAX: usize = 400;
/// A snapshot is recent for a period and a quarter: this many milliseconds for each second of its period.
const RECENT_MS_PER_S: u64 = 1_250;

/// The transactions that are due.
pub(crate) fn plan(
    view: &View,
    mirror: &Mirror,
    readers: &SnapshotReaders,
    queue: &mut ScheduleQueue,
    time: ClusterTime,
    planted: Planted,
) -> Vec<CleanupTxn> {
    let mut requests = plan_schedules(view, mirror, readers, queue, time);
    requests.extend(readers.abandoned(view, mirror).into_iter().map(CleanupTxn::from));
    requests.extend(plan_collection(view, mirror, planted));
    requests
}

fn plan_schedules(
    view: &View,
    mirror: &Mirror,
    readers: &SnapshotReaders,
    queue: &mut ScheduleQueue,
    time: ClusterTime,
) -> Vec<CleanupTxn> {
    queue.follow_clock(view, time);

    let mut requests = Vec::new();
    let mut by_owners: BTreeMap<_, u64> = BTreeMap::new();
    for _ in 0..LOOKS_MAX {
        let Some(image) = queue.pop_due(time) else { break };
        let Some(options) = view.layers().options.get(&image) else { continue };

        // One tenant's many schedules must not take every turn.
        let owners = mirror.accounts.owners(image);
        let own = by_owners.entry(owners).or_default();
        let has_turn =
            owners.is_empty() || share::admits(REQUESTS_MAX as u64, requests.len() as u64 + 1, *own + 1);
        if !has_turn {
            queue.defer(image, time, 0);
            continue;
        }

        match next_scheduled_step(view, mirror, readers, options, time, *own) {
            NextStep::After(wait_ms) => queue.defer(image, time, wait_ms),
            NextStep::Now(request) => {
                queue.defer(image, time, 0);
                requests.push(request);
                *own += 1;
            }
        }

        if requests.len() == REQUESTS_MAX {
            break;
        }
    }

    requests
}

fn plan_collection(view: &View, mirror: &Mirror, planted: Planted) -> Vec<CleanupTxn> {
    // A damaged record may be that of a clone, whose parent is then unknown.
    let map = view.layers();
    if map.has_damaged_record() {
        return Vec::new();
    }

    let is_parent = |image, layer| map.has_clones(image, layer) && !planted.has(Bug::ParentCollected);
    let unneeded = map.hidden().iter().filter(|(image, layer)| !is_parent(*image, *layer));
    let removed = view.irregular_images().iter().filter(|image| view.is_gone(**image));
    let candidates: BTreeSet<&ImageId> = unneeded.map(|(image, _)| image).chain(removed).collect();

    let records = candidates.into_iter().filter_map(|image| map.of(*image));
    let requests = records.filter_map(|layers| collect(view, mirror, layers, is_parent));
    requests.take(REQUESTS_MAX).map(CleanupTxn::from).collect()
}

/// Deletes an image's snapshots that are removed and nobody's parent, and after the last of a removed image its own record.
fn collect(
    view: &View,
    mirror: &Mirror,
    record: &Layers,
    is_parent: impl Fn(ImageId, Layer) -> bool,
) -> Option<MetaRequest> {
    let image = record.image;
    let all = view.layers().snapshots_of(record.image);
    let is_gone = view.is_gone(image);
    let is_unneeded =
        |snapshot: &&Snapshot| (is_gone || snapshot.hidden) && !is_parent(image, snapshot.lineage.layer);
    let unneeded: Vec<&Snapshot> = all.clone().filter(is_unneeded).take(DELETED_MAX).collect();
    if unneeded.is_empty() && (!is_gone || all.clone().next().is_some()) {
        return None;
    }

    let names = unneeded
        .iter()
        .filter(|snapshot| !snapshot.hidden)
        .map(|snapshot| layers::snapshot_name_key(image, &snapshot.name));
    let mut writes: Vec<Write> = unneeded
        .iter()
        .map(|snapshot| snapshot.key())
        .chain(names)
        .map(|key| Write::Delete { key })
        .collect();
    let key = key_of(layers::LAYERS, image);
    let snapshots = (all.count() - unneeded.len()) as u32;
    if is_gone && snapshots == 0 {
        writes.extend(
            [layers::LAYERS, layers::FLATTENING].map(|prefix| Write::Delete { key: key_of(prefix, image) }),
        );
    } else {
        writes.push(put(key.clone(), &Layers { snapshots, ..record.clone() }));
    }
    Some(MetaRequest::Txn { compares: vec![mirror.unchanged(&key)], writes })
}

/// What an image's options ask for.
enum NextStep {
    Now(CleanupTxn),
    /// Nothing for this many milliseconds, unless the image's records change. With 0 it waits for something else.
    After(u64),
}

impl From<Option<CleanupTxn>> for NextStep {
    fn from(request: Option<CleanupTxn>) -> Self {
        request.map_or(Self::After(0), Self::Now)
    }
}

/// The next step that an image's options ask for. Its owners have `pending` other steps in this pass.
fn next_scheduled_step(
    view: &View,
    mirror: &Mirror,
    readers: &SnapshotReaders,
    options: &ImageOptions,
    time: ClusterTime,
    pending: u64,
) -> NextStep {
    let image = options.image;
    if view.is_gone(image) {
        let writes = vec![Write::Delete { key: key_of(layers::OPTIONS, image) }];
        return NextStep::Now(MetaRequest::Txn { compares: Vec::new(), writes }.into());
    }

    let mut wait_ms = u64::MAX;
    // The longest period first: a short one may have something to do in every pass.
    for (&seconds, &keep) in options.schedule.iter().rev().filter(|_| options.trashed.is_none()) {
        let rule = Rule { image, period: Period { seconds, at_s: options.at_s.unwrap_or(0) }, keep };
        let steps: [&dyn Fn() -> NextStep; 2] =
            [&|| rule.prune(view, mirror, readers, time), &|| rule.add(view, mirror, readers, time, pending)];

        for step in steps {
            match step() {
                NextStep::Now(request) => return NextStep::Now(request),
                NextStep::After(ms) => wait_ms = wait_ms.min(ms),
            }
        }
    }
    NextStep::After(wait_ms)
}

/// One period of an image's schedule.
struct Rule {
    image: ImageId,
    period: Period,
    keep: u32,
}

impl Rule {
    /// The snapshots that it has taken, the newest first.
    fn snapshots<'a>(&self, view: &'a View) -> impl Iterator<Item = &'a Snapshot> {
        let all = view.layers().snapshots_of(self.image).rev();
        all.filter(|snapshot| snapshot.period_s == Some(self.period.seconds) && !snapshot.hidden)
    }

    /// Removes the oldest surplus snapshot that has served its time and is not read.
    fn prune(&self, view: &View, mirror: &Mirror, readers: &SnapshotReaders, time: ClusterTime) -> NextStep {
        let mut oldest = None;
        let mut wait_ms = u64::MAX;
        for surplus in self.snapshots(view).filter(|snapshot| !snapshot.protected).skip(self.keep as usize) {
            // A date that jumps makes further snapshots. They must not push out those whose periods have not really passed.
            let left_ms = self.time_left_ms(surplus, time);

            wait_ms = wait_ms.min(left_ms);
            if left_ms == 0 && !readers.may_be_read(mirror, surplus) {
                oldest = Some(surplus);
            }
        }

        let Some(surplus) = oldest else { return NextStep::After(wait_ms) };
        remove(mirror, surplus, &format!("its schedule keeps the newest {}", self.keep)).into()
    }

    /// The running time until a snapshot is as many periods old as the rule keeps.
    fn time_left_ms(&self, snapshot: &Snapshot, time: ClusterTime) -> u64 {
        let end_ms = self.period.begin_after_ms(snapshot.created_ms, self.keep);
        end_ms.saturating_sub(snapshot.created_ms).saturating_sub(age_ms(snapshot, time))
    }

    /// The step of a rule that a quota keeps from adding snapshots. They expire as if it had continued, or deleting would never free space.
    ///
    /// The last one is replaced, so that one is always left. Doing that for all would let a volume's database, which may pass the quota,
    /// do so once for each.
    fn expire(
        &self,
        view: &View,
        mirror: &Mirror,
        readers: &SnapshotReaders,
        time: ClusterTime,
    ) -> Option<CleanupTxn> {
        let unprotected = || self.snapshots(view).filter(|snapshot| !snapshot.protected);
        let oldest = unprotected().last()?;
        if self.time_left_ms(oldest, time) > 0 || readers.may_be_read(mirror, oldest) {
            return None;
        }

        let removal = remove(mirror, oldest, "it has expired while a quota pauses its schedule")?;
        if unprotected().nth(1).is_some() {
            return Some(removal);
        }
        take(view, mirror, self.image, self.period, time, Some(removal.request))
    }

    /// Takes the snapshot of the present period.
    fn add(
        &self,
        view: &View,
        mirror: &Mirror,
        readers: &SnapshotReaders,
        time: ClusterTime,
        pending: u64,
    ) -> NextStep {
        // A snapshot that is much older than a period was taken while the date was ahead, and does not stand for this period.
        let recent_ms = self.period.seconds.saturating_mul(RECENT_MS_PER_S);
        let begin_ms = self.period.begin_ms(time.date_ms);
        let mut recent = self.snapshots(view).take_while(|snapshot| age_ms(snapshot, time) <= recent_ms);

        if let Some(taken) = recent.find(|snapshot| self.period.begin_ms(snapshot.created_ms) == begin_ms) {
            let next_period_ms = self.period.begin_after_ms(time.date_ms, 1).saturating_sub(time.date_ms);
            return NextStep::After(next_period_ms.min(recent_ms - age_ms(taken, time)));
        }

        let is_admitted_beside =
            |pending| mirror.accounts.admits_scheduled_snapshot(view, self.image, pending);
        if is_admitted_beside(pending) {
            take(view, mirror, self.image, self.period, time, None).into()
        } else if is_admitted_beside(0) {
            NextStep::After(0)
        } else {
            self.expire(view, mirror, readers, time).into()
        }
    }
}

/// The running time since a snapshot was taken.
fn age_ms(snapshot: &Snapshot, time: ClusterTime) -> u64 {
    time.running_ms.saturating_sub(snapshot.running_ms.unwrap_or(snapshot.created_ms))
}

fn remove(mirror: &Mirror, snapshot: &Snapshot, reason: &str) -> Option<CleanupTxn> {
    let image = snapshot.image;
    let layer = snapshot.lineage.layer;
    let keys = Keys::of(mirror, &snapshots::reads(image, layer));
    let request = snapshots::remove(&keys, image, layer).ok()?;
    let image = keys.get::<Image>(&key::image(image)).ok()??.name;
    let name = &snapshot.name;
    let taken = date(snapshot.created_ms);
    let expiry = format!("removed snapshot {image}@{name} of {taken}: {reason}");
    Some(CleanupTxn { request, report: Some(expiry) })
}

/// The next step towards a new snapshot. `removal` is done in the same transaction as its creation.
fn take(
    view: &View,
    mirror: &Mirror,
    image: ImageId,
    period: Period,
    time: ClusterTime,
    removal: Option<MetaRequest>,
) -> Option<CleanupTxn> {
    let mut name = period.name(time.date_ms);
    if mirror.get(&layers::snapshot_name_key(image, &name)).is_some() {
        name = format!("{name}-{}", view.layers().of(image)?.head.layer);
    }

    let new = NewSnapshot { image, name, period_s: Some(period.seconds) };
    let reads = snapshots::reads_create(std::slice::from_ref(&new));

    let keys = Keys::of(mirror, &reads);
    let mark = |snapshot: &mut Snapshot| snapshot.running_ms = Some(time.running_ms);
    let (_, mut request) = snapshots::create_marked(&keys, &new, time.date_ms, mark).ok()?;
    if let Some(MetaRequest::Txn { compares: more_compares, writes: more_writes }) = removal
        && let MetaRequest::Txn { compares, writes } = &mut request
    {
        compares.extend(more_compares);
        writes.extend(more_writes);
    }

    let overdue_ms = time.date_ms.saturating_sub(period.begin_ms(time.date_ms));
    let half_period_ms = period.seconds.saturating_mul(1000) / 2;
    if overdue_ms < TAKEOVER_WAIT_MS.min(half_period_ms) && view.awaits_takeover(image) {
        return None;
    }

    let (request, flushed) = after_flush(view, mirror, image, time, request)?;
    let image_name = keys.get::<Image>(&key::image(image)).ok()??.name;
    let report = flushed
        .err()
        .map(|error| format!("created snapshot {image_name}@{}, which {}", new.name, error.consequence()));
    Some(CleanupTxn { request, report })
}

/// The next step towards a snapshot: the request for a flush, none while that is under way, and then the snapshot itself, with
/// the outcome of its flush.
fn after_flush(
    view: &View,
    mirror: &Mirror,
    image: ImageId,
    time: ClusterTime,
    mut snapshot: MetaRequest,
) -> Option<(MetaRequest, Result<(), FlushError>)> {
    let Some(leader) = view.files.flushes.get(&image) else {
        let is_mounted = || view.files.mounts.values().any(|node| node.file_systems.contains_key(&image));
        return Some((snapshot, view.check_unbuffered(image, is_mounted)));
    };

    let key = FlushRequester::Schedule.key(image);
    let requested_ms = mirror.get(&key).and_then(|request| request.value.parse().ok());
    let waited_ms = requested_ms.map(|requested_ms| time.running_ms.abs_diff(requested_ms));

    // A request that is much older was left by a schedule that has changed.
    let Some(waited_ms) = waited_ms.filter(|waited_ms| *waited_ms < 2 * FLUSH_WAIT_MS) else {
        return Some((leader.request(image, FlushRequester::Schedule, time.running_ms), Ok(())));
    };
    let outcome = leader.outcome(mirror.revision_of(&key));
    if outcome.is_none() && waited_ms < FLUSH_WAIT_MS {
        return None;
    }

    if let MetaRequest::Txn { writes, .. } = &mut snapshot {
        writes.push(Write::Delete { key });
    }
    Some((snapshot, outcome.unwrap_or(Err(FlushError::LeaderTimedOut))))
}
