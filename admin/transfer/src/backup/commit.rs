//! Commits a step for each of many images, in as few transactions as they fit into. One that is refused stops no other.

use super::site::Entry;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use meta::backup::txn::{BackupRefusal, Batch, standby, user_snapshots};
use meta::txn::snapshots::GROUP_MAX;
use meta::txn::{AdminError, Keys, store_addresses};
use placement::files::Kind;
use placement::key;
use placement::layers::UserSnapshot;
use std::collections::BTreeSet;
use wire::control::MetaRequest;
use wire::{ImageId, Layer};

/// Plans and commits the step of each item, which is atomic. Returns the results in the order of the items.
///
/// `reads` gives the prefixes for some items. The steps of one transaction must not depend on each other.
pub(crate) fn commit_each<I, T>(
    cluster: &mut Cluster,
    items: &[I],
    reads: impl Fn(&[I]) -> Vec<String>,
    plan: impl Fn(&Keys, &I) -> Result<(T, MetaRequest), AdminError>,
) -> Result<Vec<Result<T, AdminError>>, Error> {
    let mut results = Vec::with_capacity(items.len());
    while let Some(rest) = items.get(results.len()..).filter(|rest| !rest.is_empty()) {
        let next = &rest[..rest.len().min(GROUP_MAX)];

        let planned = cluster.change("the backups", &reads(next), |keys| {
            let mut batch = Batch::default();
            let mut planned = Vec::new();
            for item in next {
                match plan(keys, item) {
                    Ok((_, request)) if !batch.has_room_for(&request) => break,
                    Ok((value, request)) => {
                        batch.add(request);
                        planned.push(Ok(value));
                    }
                    // This concerns all images, and ends their job's run.
                    Err(error @ AdminError::Backup(BackupRefusal::Promoting)) => return Err(error),
                    Err(error) => planned.push(Err(error)),
                }
            }
            Ok((planned, batch.finish()))
        })?;
        results.extend(planned);
    }
    Ok(results)
}

/// Like [`commit_each`], for steps without a result that each read what `standby::reads` gives for one image.
pub(crate) fn commit_to_images<I>(
    cluster: &mut Cluster,
    items: &[I],
    image_of: impl Fn(&I) -> ImageId,
    plan: impl Fn(&Keys, &I) -> Result<MetaRequest, AdminError>,
) -> Result<Vec<Result<(), AdminError>>, Error> {
    let reads = |items: &[I]| standby::reads(&Vec::from_iter(items.iter().map(&image_of)));
    commit_each(cluster, items, reads, |keys, item| Ok(((), plan(keys, item)?)))
}

/// Like [`commit_to_images`], for steps that each give an image a name.
pub(crate) fn commit_with_names(
    cluster: &mut Cluster,
    items: &[(&Entry, String)],
    plan: impl Fn(&Keys, ImageId, &str) -> Result<MetaRequest, AdminError>,
) -> Result<Vec<Result<(), AdminError>>, Error> {
    let reads = |some: &[(&Entry, String)]| {
        let mut reads = standby::reads(&Vec::from_iter(some.iter().map(|(entry, _)| entry.id())));
        reads.extend(some.iter().map(|(_, name)| key::image_name(name)));
        // A store that was demoted brings its port back from the trash.
        if some.iter().any(|(_, name)| Kind::of(name) == Some(Kind::Store)) {
            reads.extend(store_addresses::reads());
        }
        reads
    };
    commit_each(cluster, items, reads, |keys, (entry, name)| Ok(((), plan(keys, entry.id(), name)?)))
}

/// The copy of a user's snapshot, and what it is to become.
pub(crate) struct HandOver {
    pub image: ImageId,
    pub layer: Layer,
    pub record: UserSnapshot,
}

/// Makes copies their users' own snapshots again. Returns a warning for each that does not get its name or its protection.
pub(crate) fn hand_over_snapshots(cluster: &mut Cluster, steps: &[HandOver]) -> Result<Vec<String>, Error> {
    // Two snapshots may have had one name at different times. The steps of one transaction would both take it.
    let mut names = BTreeSet::new();
    let (first, rivals): (Vec<&HandOver>, Vec<&HandOver>) =
        steps.iter().partition(|step| names.insert((step.image, &step.record.name)));
    let reads = |some: &[&HandOver]| {
        some.iter()
            .flat_map(|step| user_snapshots::reads_hand_over(step.image, step.layer, &step.record))
            .collect()
    };

    let mut warnings = Vec::new();
    for steps in [first, rivals] {
        let results = commit_each(cluster, &steps, reads, |keys, step| {
            user_snapshots::hand_over(keys, step.image, step.layer, &step.record)
        })?;

        for (step, result) in steps.iter().zip(results) {
            let why = match result {
                Ok(true) => continue,
                Ok(false) => "another snapshot has that name".to_owned(),
                Err(error) => error.to_string(),
            };
            let image = cluster.image_by_id(step.image)?.name;
            let present = cluster.snapshot_at(step.image, step.layer)?.map(|it| it.name).unwrap_or_default();
            warnings.push(format!("snapshot {image}@{} is called {present}: {why}", step.record.name));
        }
    }
    Ok(warnings)
}

/// Waits until all nodes act on the last snapshots and rollbacks of these images, whichever process has made them.
pub(crate) fn settle_images(cluster: &mut Cluster, images: &[ImageId]) -> Result<(), Error> {
    let mut newest = None;
    for chunk in images.chunks(meta::selection::NUMBERS_MAX) {
        let records = cluster.range(&meta::selection::of_numbers(chunk, placement::layers::LAYERS))?;
        newest = newest.max(records.iter().map(|record| record.mod_revision).max());
    }
    newest.map_or(Ok(()), |revision| cluster.settle(revision))
}
