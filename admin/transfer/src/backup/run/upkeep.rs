//! What a run does to standbys without a stream: it follows the source's removals, renames and exclusions, and looks after a restore.

use super::Run;
use super::selection::{Member, Selection};
use crate::backup::commit::{commit_to_images, commit_with_names, settle_images};
use crate::backup::promotion::is_unowned;
use crate::backup::retention::{is_kept_by, retired_for_s};
use crate::backup::scans::Scanner;
use crate::backup::site::{Entry, Site, Snapshots, grouped};
use crate::backup::source::{JobSource, change_status};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::words::dated_name;
use meta::backup::txn::pull::PullEdit;
use meta::backup::txn::roles;
use meta::backup::txn::standby::{self, Retirement, Standby};
use meta::backup::{Replica, Schedule};
use meta::date::later;
use meta::txn::Keys;
use meta::txn::edit::Edit;
use meta::txn::snapshots::GROUP_MAX;
use placement::key;
use std::collections::BTreeSet;
use support_os::Stop;
use wire::ImageId;
use wire::control::MetaRequest;

/// Restored metadata may have forgotten a promotion, so that a standby's head holds writes. They get a protected snapshot.
pub(super) fn keep_writes_of_restored_standbys(
    cluster: &mut Cluster,
    job: &JobSource,
    local: &Site,
    now_ms: u64,
    stop: &Stop,
) -> Result<(), Error> {
    let items = cluster.range(consensus::GROUP_KEY)?;
    let group = items.into_iter().find(|item| item.key == consensus::GROUP_KEY).map(|item| item.value);
    if group == job.status.metadata_group {
        return Ok(());
    }

    // Before a job's first run, a stream that has begun is only that.
    let is_doubtful =
        |entry: &&Entry| job.status.metadata_group.is_some() || entry.options.receiving.is_none();
    let should_stop = || stop.is_requested();
    let mut scanner = Scanner::new(&should_stop);
    let mut written = Vec::new();
    for entry in local.standbys().filter(is_doubtful) {
        let snapshots = Snapshots::read(cluster, &[entry.id()])?;
        let head = cluster.layers(entry.id())?.unwrap_or_default().head;
        let Some(last) = snapshots.of(entry.id()).iter().rfind(|snapshot| head.has(snapshot.lineage.layer))
        else {
            continue;
        };

        if !scanner.is_equal(cluster, &entry.image, None, last)? {
            let names = snapshots.of(entry.id()).iter().map(|snapshot| &snapshot.name);
            written.push((entry.id(), dated_name("unsent", now_ms, names)));
        }
    }
    scanner.close(cluster);

    let plan = |keys: &Keys, (image, name): &(ImageId, String)| {
        Standby::of_job(keys, *image)?.keep_head(name, now_ms)
    };
    for result in commit_to_images(cluster, &written, |(image, _)| *image, plan)? {
        result?;
    }
    change_status(cluster, &job.job.name, |status| status.metadata_group.clone_from(&group))
}

/// Follows the source's removals, renames and returns from the trash. Returns whether anything has changed here.
pub(super) fn follow_source(
    run: &Run<'_>,
    cluster: &mut Cluster,
    source: &mut Cluster,
    local: &Site,
) -> Result<bool, Error> {
    let had_tombstones = remove_tombstones(run, cluster, local)?;
    let removed = find_removed(run, source, local)?;
    retire(run, cluster, &removed)?;
    extend_retirements(run, cluster, local)?;

    let Selection { mut members, excluded, .. } = Selection::of(run, local);

    // The standby of an image that is left out still holds its backups, under its name.
    let is_known = |member: &Member<'_>| local.find(member.remote.identity()).is_some();
    members.extend(excluded.into_iter().filter(is_known));
    let renamed = members.iter().filter_map(|member| Some((member.local?, member.name())));
    let renamed = Vec::from_iter(renamed.filter(|(standby, name)| standby.name() != *name));
    let wanted_names = BTreeSet::from_iter(members.iter().map(|member| member.name()));
    rename(run, cluster, &renamed, &wanted_names)?;

    let new = members.iter().filter(|member| member.local.is_none());
    let returned =
        new.filter_map(|member| Some((local.find(member.remote.identity())?, member.name().to_owned())));
    let returned = Vec::from_iter(returned.filter(|(entry, _)| entry.is_retired()));
    give_names(run, cluster, &returned, standby::revive)?;

    Ok(had_tombstones || !removed.is_empty() || !renamed.is_empty() || !returned.is_empty())
}

/// Records in each standby whether it is left out, and which schedules keep its points. Returns whether any has changed.
///
/// It comes after [`follow_source`], because a copy that returns from the trash has the record of the day on which it went there.
pub(super) fn enrol(run: &Run<'_>, cluster: &mut Cluster, local: &Site) -> Result<bool, Error> {
    struct Enrolment<'a> {
        standby: &'a Entry,
        is_excluded: bool,
        schedules: Vec<String>,
    }

    let Selection { members, excluded, .. } = Selection::of(run, local);
    let groups = grouped(members, |member| run.remote.group_of(member.remote));
    let pulled = groups.into_iter().map(|group| (group, false));
    let left_out = excluded.iter().map(|member| (vec![*member], true));

    let mut changed = Vec::new();
    for (group, is_excluded) in pulled.chain(left_out) {
        // Each member records the schedules of all, and so keeps its points when the one that a schedule names has gone.
        let applies = |schedule: &&Schedule| {
            group.iter().any(|member| is_kept_by(schedule, member.local, member.name()))
        };
        let schedules = run.job.job.schedules.iter().filter(applies);
        let schedules = Vec::from_iter(schedules.map(|schedule| schedule.name.clone()));

        for standby in group.iter().filter_map(|member| member.local) {
            if standby.replica.excluded != is_excluded || standby.replica.schedules != schedules {
                changed.push(Enrolment { standby, is_excluded, schedules: schedules.clone() });
            }
        }
    }

    let plan = |keys: &Keys, change: &Enrolment<'_>| {
        Standby::of_job(keys, change.standby.id())?.enrol(change.is_excluded, &change.schedules)
    };
    let enrolled = commit_to_images(cluster, &changed, |change| change.standby.id(), plan)?;

    // Nothing would finish the stream of an image that is left out.
    let standbys = excluded.iter().filter_map(|member| member.local);
    let unfinished = Vec::from_iter(standbys.filter(|standby| standby.options.receiving.is_some()));
    let plan = |keys: &Keys, standby: &&Entry| Standby::of_job(keys, standby.id())?.discard_stream();
    let discarded = commit_to_images(cluster, &unfinished, |standby| standby.id(), plan)?;

    let standbys = changed.iter().map(|change| change.standby).chain(unfinished.iter().copied());
    for (standby, result) in standbys.zip(enrolled.into_iter().chain(discarded)) {
        if let Err(error) = result {
            run.fail(standby.name(), error);
        }
    }
    Ok(!changed.is_empty() || !unfinished.is_empty())
}

/// Removes the tombstones that no image at the source is waiting for. Returns whether there were any.
///
/// A source that continues writing an image while the sites agree on all others has never given way. That image is pulled again.
fn remove_tombstones(run: &Run<'_>, cluster: &mut Cluster, local: &Site) -> Result<bool, Error> {
    let is_split = !Selection::of(run, local).ahead.is_empty();
    let is_obsolete = |tombstone: &&Replica| {
        let theirs = run.remote.find_live(&tombstone.identity);
        match theirs.filter(|theirs| local.tombstone_of(theirs).is_some()) {
            Some(theirs) if theirs.is_demoted() => false,
            Some(theirs) if !theirs.image.standby => !is_split,
            // An image in the trash needs its identity if it returns.
            _ => tombstone.job.as_deref() == Some(run.name()) && !local.images.contains_key(&tombstone.image),
        }
    };

    let obsolete =
        Vec::from_iter(local.tombstones.values().filter(is_obsolete).map(|tombstone| tombstone.image));
    for result in commit_to_images(
        cluster,
        &obsolete,
        |image| *image,
        |keys, image| roles::remove_tombstone(keys, *image),
    )? {
        result?;
    }
    Ok(!obsolete.is_empty())
}

/// The number that a standby's original has had at the source, if that site shows it nowhere outside its trash.
fn missing_original(run: &Run<'_>, remote: &Site, standby: &Entry) -> Option<ImageId> {
    let is_own = standby.belongs_to(run.name());
    // A demoted image has not been pulled yet, so only a tombstone says what has become of its copy.
    if standby.is_demoted()
        && (is_own || is_unowned(standby, &run.jobs))
        && let Some(tombstone) = remote.tombstone_of(standby)
    {
        return Some(tombstone.image);
    }

    let origin = standby.replica.source.filter(|origin| is_own && origin.cluster == remote.cluster)?;
    match remote.find(standby.identity()) {
        Some(theirs) => theirs.options.trashed.is_some().then(|| theirs.id()),
        None => Some(origin.image),
    }
}

/// The standbys whose source says that it has removed their originals, or has them in its trash. Absence from a list proves nothing.
fn find_removed<'a>(run: &Run<'_>, source: &mut Cluster, local: &'a Site) -> Result<Vec<&'a Entry>, Error> {
    let mut trashed = Vec::new();
    let mut absent = Vec::new();
    for standby in local.standbys() {
        match missing_original(run, run.remote, standby) {
            Some(original) if run.remote.images.contains_key(&original) => trashed.push(standby),
            Some(original) => absent.push((standby, original)),
            None => {}
        }
    }

    let mut confirmed: BTreeSet<ImageId> = BTreeSet::new();
    for some in absent.chunks(GROUP_MAX) {
        let images = some.iter().map(|(_, image)| *image).collect();
        confirmed.extend(source.dry_run::<Vec<ImageId>>(Edit::Pull(PullEdit::FindRemoved { images }))?);
    }
    absent.retain(|(_, image)| confirmed.contains(image));

    // A move removes an image, too. Its successor is in any list that begins after that.
    if !absent.is_empty() {
        let remote = Site::read(source)?;
        run.job.check(source)?;
        absent.retain(|(standby, _)| missing_original(run, &remote, standby).is_some());
    }
    Ok(trashed.into_iter().chain(absent.into_iter().map(|(standby, _)| standby)).collect())
}

/// Those of the demoted images that nobody has written since a backup that the other site has had.
fn find_unwritten(
    run: &Run<'_>,
    cluster: &mut Cluster,
    removed: &[&Entry],
) -> Result<BTreeSet<ImageId>, Error> {
    let should_stop = || run.is_stopped();
    let mut scanner = Scanner::new(&should_stop);
    let mut unwritten = BTreeSet::new();

    for entry in removed.iter().filter(|entry| entry.is_demoted()) {
        let snapshots = Snapshots::read(cluster, &[entry.id()])?;
        let own = snapshots.of(entry.id());
        let handover = own.iter().find(|snapshot| Some(snapshot.lineage.layer) == entry.replica.handover);

        // That site can no longer say what it has had. Its job keeps the snapshot of its last point, and any later one may not have arrived.
        let mut backups = own.iter().filter(|snapshot| roles::is_former_backup(snapshot, entry.identity()));
        let base = backups.clone().rfind(|snapshot| snapshot.is_point()).or(backups.next());
        if let Some((handover, base)) = handover.zip(base)
            && scanner.has_no_writes_since(cluster, &entry.image, handover, base, run.stop)?
        {
            unwritten.insert(entry.id());
        }
    }

    scanner.close(cluster);
    Ok(unwritten)
}

/// Moves standbys to the trash, each as it was at its last point or its demotion. One that has never got a snapshot is removed.
fn retire(run: &Run<'_>, cluster: &mut Cluster, removed: &[&Entry]) -> Result<(), Error> {
    let unwritten = find_unwritten(run, cluster, removed)?;
    let rewound = commit_to_images(
        cluster,
        removed,
        |entry| entry.id(),
        |keys, entry| {
            let standby = Standby::of_job(keys, entry.id())?;
            let snapshots = standby.snapshots()?;
            match snapshots.iter().rfind(|snapshot| snapshot.is_point()).or(snapshots.last()) {
                Some(last) => standby.rewind(last.lineage.layer),
                None => standby.remove_if_unfinished(),
            }
        },
    )?;
    settle_images(cluster, &Vec::from_iter(removed.iter().map(|entry| entry.id())))?;

    let now_ms = run.now_ms();
    let expires_ms = later(now_ms, retired_for_s(&run.job.job));
    let retired = commit_to_images(
        cluster,
        removed,
        |entry| entry.id(),
        |keys, entry| {
            if keys.get::<placement::Image>(&key::image(entry.id()))?.is_none() {
                return Ok(MetaRequest::Txn { compares: Vec::new(), writes: Vec::new() });
            }
            let has_handover = unwritten.contains(&entry.id());
            Standby::of_job(keys, entry.id())?.retire(&Retirement {
                job: run.name(),
                now_ms,
                expires_ms,
                has_handover,
            })
        },
    )?;

    for ((entry, rewound), retired) in removed.iter().zip(rewound).zip(retired) {
        match rewound.and(retired) {
            Ok(()) => run.tally().report.retired.push(entry.name().to_owned()),
            Err(error) => run.fail(
                entry.name(),
                format_args!("its source was removed, and it cannot go to the trash: {error}"),
            ),
        }
    }
    Ok(())
}

/// Whoever lengthens the rules also means the copies that are in the trash already. Shorter rules leave those as they are.
fn extend_retirements(run: &Run<'_>, cluster: &mut Cluster, local: &Site) -> Result<(), Error> {
    let retired = local.images.values().filter(|entry| entry.is_retired() && entry.belongs_to(run.name()));
    let too_short = Vec::from_iter(retired.filter_map(|entry| {
        let trashed = entry.options.trashed.as_ref()?;
        let expires_ms = later(trashed.since_ms, retired_for_s(&run.job.job));
        (trashed.expires_ms? < expires_ms).then_some((entry.id(), expires_ms))
    }));

    let plan = |keys: &Keys, (image, ms): &(ImageId, u64)| standby::keep_retired_until(keys, *image, *ms);
    for result in commit_to_images(cluster, &too_short, |(image, _)| *image, plan)? {
        result?;
    }
    Ok(())
}

/// Gives standbys their sources' names. Those whose present name another image wants step aside first, so that two can trade names.
fn rename(
    run: &Run<'_>,
    cluster: &mut Cluster,
    renamed: &[(&Entry, &str)],
    wanted_names: &BTreeSet<&str>,
) -> Result<(), Error> {
    let in_the_way = renamed.iter().filter(|(standby, _)| wanted_names.contains(standby.name()));
    let aside = Vec::from_iter(
        in_the_way.map(|(standby, _)| (*standby, meta::txn::moves::staging_name(&standby.image))),
    );
    let finally = Vec::from_iter(renamed.iter().map(|(standby, name)| (*standby, (*name).to_owned())));

    for step in [aside, finally] {
        give_names(run, cluster, &step, |keys, image, name| Standby::of_job(keys, image)?.rename(name))?;
    }
    Ok(())
}

/// Commits steps that each give an image a name, and reports those that fail.
fn give_names(
    run: &Run<'_>,
    cluster: &mut Cluster,
    items: &[(&Entry, String)],
    plan: impl Fn(&Keys, ImageId, &str) -> Result<MetaRequest, meta::txn::AdminError>,
) -> Result<(), Error> {
    let results = commit_with_names(cluster, items, plan)?;
    for ((entry, name), result) in items.iter().zip(results) {
        if let Err(error) = result {
            run.fail(entry.name(), format_args!("its standby cannot take the name {name}: {error}"));
        }
    }
    Ok(())
}
