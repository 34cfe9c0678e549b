//! Copies the snapshots that users have taken at the source, ahead of the point that includes them.
//! `meta::backup::txn::user_snapshots` has the rules.

use super::Run;
use super::batch::UnitWork;
use super::selection::Member;
use super::transfer::Puller;
use crate::backup::commit::commit_to_images;
use crate::backup::site::Snapshots;
use crate::stream::receive::find_image;
use admin_cluster::{Error, Failure as _, Kind};
use meta::backup::txn::copies::identity;
use meta::backup::txn::send_history::printable;
use meta::backup::txn::standby::Standby;
use meta::backup::txn::user_snapshots::{self, COPIED_MAX};
use placement::layers::{Snapshot, UserSnapshot};
use std::collections::{BTreeMap, BTreeSet};
use wire::{ClusterId, ImageId, Layer};

/// Those of an image's snapshots that its job copies, the oldest first.
fn wanted(theirs: &[Snapshot]) -> Vec<&Snapshot> {
    let newest_first = theirs.iter().rev().filter(|snapshot| user_snapshots::is_of_user(snapshot));
    let mut wanted = Vec::from_iter(newest_first.take(COPIED_MAX));
    wanted.reverse();
    wanted
}

/// Those of them that a standby with the snapshots `own` lacks.
pub(super) fn missing<'s>(
    run: &Run<'_>,
    local_cluster: ClusterId,
    own: &[Snapshot],
    theirs: &'s [Snapshot],
) -> Vec<&'s Snapshot> {
    let present = BTreeSet::from_iter(own.iter().map(|copy| identity(local_cluster, copy)));

    let mut missing = wanted(theirs);
    missing.retain(|snapshot| !present.contains(&identity(run.remote.cluster, snapshot)));
    missing
}

/// Pulls what a member's standby lacks of its users' snapshots.
pub(super) fn pull_missing(
    puller: &mut Puller<'_>,
    member: Member<'_>,
    theirs: &[Snapshot],
) -> Result<(), Error> {
    if wanted(theirs).is_empty() {
        return Ok(());
    }

    let run = puller.run;
    let own = match find_image(&mut puller.local, member.local_name())? {
        Some(standby) => Snapshots::read(&mut puller.local, &[standby.id])?.of(standby.id).to_vec(),
        None => Vec::new(),
    };

    for snapshot in missing(run, puller.local.id()?, &own, theirs) {
        let Err(error) = puller.pull(member, snapshot) else { continue };

        // A snapshot that is damaged, too large, or gone by now must not cost the image its point. These errors would stop that, too.
        let stops_point = matches!(error.kind(), Kind::Unreachable | Kind::Denied);
        if stops_point || matches!(error, Error::Interrupted) {
            return Err(error);
        }
        run.warn(member.name(), format_args!("its snapshot {} is not copied: {error}", snapshot.name));
    }
    Ok(())
}

/// A record that differs from the one that a standby's snapshot has.
struct NewRecord {
    standby: ImageId,
    layer: Layer,
    record: UserSnapshot,
}

/// Records the names and the protection that the users' snapshots have at the source, and which of them are gone. `remote` was read
/// before the batch took its points, whose time is `time_ms`.
pub(super) fn record(
    puller: &mut Puller<'_>,
    units: &[UnitWork<'_>],
    remote: &Snapshots,
    time_ms: u64,
) -> Result<(), Error> {
    let run = puller.run;
    let tasks = Vec::from_iter(units.iter().flat_map(|unit| &unit.tasks));
    let standbys = Vec::from_iter(tasks.iter().filter_map(|task| task.standby));
    let local = Snapshots::read(&mut puller.local, &standbys)?;
    let local_cluster = puller.local.id()?;

    let mut changes = Vec::new();
    for task in tasks {
        // The snapshots of a member that has failed early were not read, and absence proves nothing.
        let Some(theirs) = remote.get(task.member.remote.id()) else { continue };
        let Some(standby) = task.standby else { continue };
        if theirs.iter().filter(|snapshot| user_snapshots::is_of_user(snapshot)).count() > COPIED_MAX {
            run.warn(
                task.member.name(),
                format_args!("only the newest {COPIED_MAX} of its snapshots are copied"),
            );
        }

        let originals = wanted(theirs).into_iter();
        let originals = BTreeMap::from_iter(originals.map(|it| (identity(run.remote.cluster, it), it)));
        for copy in local.of(standby) {
            let original = originals.get(&identity(local_cluster, copy)).copied();
            if let Some(record) = next_record(copy, original, time_ms) {
                changes.push(NewRecord { standby, layer: copy.lineage.layer, record });
            }
        }
    }

    // A step is refused only if its standby or its snapshot has changed meanwhile. The next run repeats it.
    commit_to_images(
        &mut puller.local,
        &changes,
        |change| change.standby,
        |keys, change| {
            user_snapshots::record(&Standby::of_job(keys, change.standby)?, change.layer, &change.record)
        },
    )?;
    Ok(())
}

/// The record that a standby's snapshot is to get, unless it has that already or is not a user's.
fn next_record(copy: &Snapshot, original: Option<&Snapshot>, time_ms: u64) -> Option<UserSnapshot> {
    let present = copy.of_user.as_deref();
    let next = match original {
        Some(original) => {
            UserSnapshot { name: printable(&original.name), protected: original.protected, removed_ms: None }
        }
        None => {
            let present = present?;
            UserSnapshot { removed_ms: present.removed_ms.or(Some(time_ms)), ..present.clone() }
        }
    };
    (Some(&next) != present).then_some(next)
}
