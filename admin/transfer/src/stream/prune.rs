//! What has to hold before a target prunes the backups of an image. The receiver of `image send` and a backup job both ask here, and
//! both remove by `meta::backup::txn::copies::prune`.
//!
//! Backups share blocks, so a new one inherits what the target has lost, and an old one may have the only good copy. Invariants:
//!
//! 1. The backup that is verified is never among those to be pruned. The callers check this, because the receiver gets both from its peer.
//! 2. A backup is pruned for its age only if the newest has all that it could give back. That takes [`lost_in`], and for a file
//!    system or store also [`last_copies`].
//! 3. The newest backup and protected ones stay. The transaction enforces this, whatever a caller has chosen.
//! 4. A backup that a client is reading is left to a later run.
//!
//! Each caller chooses its own candidates by `super::retention`, since the two see different things. `image send` knows one image's
//! backups from the receiver's answers (`replicate::surplus`). A job reads the records of many standbys, and keeps the same points for
//! all members of a group (`backup::run::prune`).

use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::data::lost::stored_ledger;
use admin_cluster::data::transfer::{LostRange, TransferOptions};
use admin_cluster::data::verify::{self, VerifyScope};
use client::OpenMode;
use placement::Image;
use placement::layers::Snapshot;
use std::collections::BTreeSet;
use std::ops::Range;

/// How much of a backup is read in order to verify it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum VerifyMode {
    /// Only objects with known damage, and the blocks that it does not share with the backups to be pruned.
    Partial,
    Full,
}

/// The ranges that the target has lost of `backup`. Those in `going` may be pruned if there are none. `progress` is called after each read.
pub fn lost_in(
    cluster: &mut Cluster,
    image: &Image,
    backup: &Snapshot,
    going: &[Snapshot],
    mode: VerifyMode,
    pace: TransferOptions<'_>,
    progress: &mut dyn FnMut() -> std::io::Result<()>,
) -> Result<Vec<LostRange>, Error> {
    let mut scopes = VerifyScope::not_shared(backup, going);
    match verify::damaged_objects(cluster, image)?.filter(|_| mode == VerifyMode::Partial) {
        Some(indexes) if indexes.is_empty() => {}
        Some(indexes) => scopes.push(VerifyScope::Objects(indexes)),
        None => scopes = vec![VerifyScope::Since(None)],
    }

    if scopes.is_empty() {
        return Ok(Vec::new());
    }
    verify::lost_ranges(cluster, image, backup, &scopes, pace, progress)
}

/// What the backups of a volume lack, because their source could not read it.
#[derive(Default)]
pub struct LastCopies {
    /// The ranges that the newest backup lacks.
    pub skipped: Vec<Range<u64>>,
    /// The names of the backups that must stay: for each of those ranges, the last one that has it.
    pub backups: BTreeSet<String>,
}

/// `backups` are the names of an image's snapshots, the oldest first. Those of a disk lack nothing, since its stream fails instead.
pub fn last_copies(
    cluster: &mut Cluster,
    image: &Image,
    backups: &[&str],
    pace: TransferOptions<'_>,
) -> Result<LastCopies, Error> {
    let Some((newest, earlier)) = backups.split_last().filter(|_| placement::files::is_volume(&image.name))
    else {
        return Ok(LastCopies::default());
    };

    let skipped = skipped_in(cluster, image, newest, pace)?;
    let mut missing = skipped.clone();
    let mut backups = BTreeSet::new();
    for backup in earlier.iter().rev() {
        if missing.is_empty() {
            break;
        }

        let still_missing = intersection(&missing, &skipped_in(cluster, image, backup, pace)?);
        if still_missing != missing {
            backups.insert((*backup).to_owned());
        }
        missing = still_missing;
    }
    Ok(LastCopies { skipped, backups })
}

fn skipped_in(
    cluster: &mut Cluster,
    image: &Image,
    backup: &str,
    pace: TransferOptions<'_>,
) -> Result<Vec<Range<u64>>, Error> {
    let open = cluster.open(&format!("{}@{backup}", image.name), OpenMode::Maintenance)?;
    let ledger = stored_ledger(cluster, open, pace);
    cluster.close(open);
    Ok(ledger?.skipped().collect())
}

/// Both lists are in order and without overlap, and so is the result.
fn intersection(ranges: &[Range<u64>], others: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut common = Vec::new();
    for range in ranges {
        let first = others.partition_point(|other| other.end <= range.start);
        let touching = others.iter().skip(first).take_while(|other| other.start < range.end);
        common.extend(touching.map(|other| other.start.max(range.start)..other.end.min(range.end)));
    }
    common
}
