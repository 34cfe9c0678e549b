//! Commits a step for each of many images, in as few transactions as they fit into. One that is refused stops no other.

use crate::site::Entry;
use admin::Error;
use admin::cluster::Cluster;
use meta::txn::backup::{BackupRefusal, Batch, standby};
use meta::txn::snapshots::GROUP_MAX;
use meta::txn::{AdminError, Keys, store_addresses};
use placement::files::Kind;
use placement::key;
use wire::ImageId;
use wire::control::MetaRequest;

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

/// Waits until all nodes act on the last snapshots and rollbacks of these images, whichever process has made them.
pub(crate) fn settle_images(cluster: &mut Cluster, images: &[ImageId]) -> Result<(), Error> {
    let mut newest = None;
    for chunk in images.chunks(meta::selection::NUMBERS_MAX) {
        let records = cluster.range(&meta::selection::of_numbers(chunk, placement::layers::LAYERS))?;
        newest = newest.max(records.iter().map(|record| record.mod_revision).max());
    }
    newest.map_or(Ok(()), |revision| cluster.settle(revision))
}
