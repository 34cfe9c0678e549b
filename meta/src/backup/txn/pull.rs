//! All that a backup job changes at its source: its own snapshots, and its report. These are the edits of the role `backup`.

use super::Batch;
use super::send_history::printable;
use crate::backup::{EXCERPT_MAX, JOBS_MAX, POINT_PREFIX, PULLERS, PullerReport, SCHEDULES_MAX};
use crate::txn::snapshots::{self, GROUP_MAX, LayerError, NewSnapshot};
use crate::txn::{AdminError, Keys, TxnBuilder, put};
use placement::layers::{self, JOB_TARGET, Snapshot};
use placement::restored::RESTORED;
use placement::skips::{SKIPS, Skips};
use placement::{NextId, key};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use wire::control::MetaRequest;
use wire::{ClusterId, ImageId, Layer};

/// One transaction of a job at its source. `puller` is the job's `backup::puller_name`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum PullEdit {
    /// Takes a snapshot of each image, at one instant. Returns a `Vec<Snapshot>`.
    TakeSnapshots { puller: String, images: Vec<ImageId>, name: String, created_ms: u64, exempt: bool },
    /// Records that the copies of these snapshots of the job have become points. This cluster's `status` goes by that.
    ConfirmSnapshots { puller: String, snapshots: Vec<(ImageId, Layer)> },
    /// Removes those of these snapshots that the job has taken, and that nobody has protected.
    RemoveSnapshots { puller: String, snapshots: Vec<(ImageId, Layer)> },
    /// Replaces the job's report, or removes it.
    Report { puller: String, report: Option<Box<PullerReport>> },
    /// Changes nothing. Returns those of the images that are known to have been removed.
    FindRemoved { images: Vec<ImageId> },
}

/// The `Snapshot::sent_to` of a job's snapshots.
pub fn snapshot_owner(puller: &str) -> String {
    format!("{JOB_TARGET}{puller}")
}

impl PullEdit {
    /// The number of images or snapshots that it names.
    fn count(&self) -> usize {
        match self {
            Self::TakeSnapshots { images, .. } | Self::FindRemoved { images } => images.len(),
            Self::ConfirmSnapshots { snapshots, .. } | Self::RemoveSnapshots { snapshots, .. } => {
                snapshots.len()
            }
            Self::Report { .. } => 0,
        }
    }

    /// Refuses an edit that no job would send. It comes before `reads`, whose cost it bounds.
    pub(crate) fn check(&self) -> Result<(), AdminError> {
        if self.count() > GROUP_MAX {
            return Err(LayerError::Group.into());
        }

        match self {
            Self::TakeSnapshots { name, .. } if !name.starts_with(POINT_PREFIX) => Err(AdminError::Denied(
                format!("take a snapshot whose name does not begin with {POINT_PREFIX}"),
            )),
            Self::TakeSnapshots { puller, .. }
            | Self::ConfirmSnapshots { puller, .. }
            | Self::RemoveSnapshots { puller, .. }
            | Self::Report { puller, .. } => check_puller(puller),
            Self::FindRemoved { .. } => Ok(()),
        }
    }

    pub(crate) fn reads(&self) -> Vec<String> {
        match self {
            Self::TakeSnapshots { images, name, .. } => snapshots::reads_create(&new_snapshots(images, name)),
            Self::ConfirmSnapshots { snapshots, .. } | Self::RemoveSnapshots { snapshots, .. } => {
                let of_each = snapshots
                    .iter()
                    .map(|(image, layer)| [key::image(*image), layers::snapshot_key(*image, *layer)]);
                of_each.flatten().collect()
            }
            Self::Report { .. } => vec![PULLERS.to_owned()],
            Self::FindRemoved { images } => {
                let shared = [key::NEXT_ID, SKIPS, RESTORED].map(str::to_owned);
                shared.into_iter().chain(images.iter().map(|image| key::image(*image))).collect()
            }
        }
    }

    pub(crate) fn plan(&self, keys: &Keys, now_ms: u64) -> Result<(Value, MetaRequest), AdminError> {
        self.check()?;

        match self {
            Self::TakeSnapshots { puller, images, name, created_ms, exempt } => {
                let (mut taken, request) =
                    snapshots::create(keys, &new_snapshots(images, name), *created_ms)?;
                let mut txn = TxnBuilder::new(keys);
                txn.include(request);
                for snapshot in &mut taken {
                    snapshot.sent_to = Some(snapshot_owner(puller));
                    snapshot.exempt = *exempt;
                    snapshot.in_transit = true;
                    txn.writes.push(put(snapshot.key(), snapshot)?);
                }
                Ok((json!(taken), Batch::of([txn.finish()]).finish()))
            }
            Self::ConfirmSnapshots { puller, snapshots } => {
                Ok((Value::Null, confirm_snapshots(keys, puller, snapshots)?))
            }
            Self::RemoveSnapshots { puller, snapshots } => {
                Ok((Value::Null, remove_snapshots(keys, puller, snapshots)?))
            }
            Self::Report { puller, report } => {
                Ok((Value::Null, store_report(keys, puller, report.as_deref(), now_ms)?))
            }
            Self::FindRemoved { images } => {
                Ok((json!(removed_among(keys, images)?), TxnBuilder::new(keys).finish()))
            }
        }
    }
}

fn check_puller(puller: &str) -> Result<(), AdminError> {
    let is_valid = puller.split_once('@').is_some_and(|(job, cluster)| {
        super::jobs::check_name(job).is_ok()
            && cluster.parse::<ClusterId>().is_ok_and(|id| id.to_string() == cluster)
    });
    if is_valid { Ok(()) } else { Err(AdminError::Unreadable("it names no backup job".to_owned())) }
}

fn new_snapshots(images: &[ImageId], name: &str) -> Vec<NewSnapshot> {
    images.iter().map(|&image| NewSnapshot { image, name: name.to_owned(), period_s: None }).collect()
}

fn confirm_snapshots(
    keys: &Keys,
    puller: &str,
    wanted: &[(ImageId, Layer)],
) -> Result<MetaRequest, AdminError> {
    let owner = snapshot_owner(puller);
    let mut txn = TxnBuilder::new(keys);
    for &(image, layer) in wanted {
        let Some(snapshot) = keys.get::<Snapshot>(&layers::snapshot_key(image, layer))? else { continue };
        if snapshot.in_transit && !snapshot.hidden && snapshot.sent_to.as_ref() == Some(&owner) {
            txn.put(snapshot.key(), &Snapshot { in_transit: false, ..snapshot })?;
        }
    }
    Ok(Batch::of([txn.finish()]).finish())
}

fn remove_snapshots(
    keys: &Keys,
    puller: &str,
    wanted: &[(ImageId, Layer)],
) -> Result<MetaRequest, AdminError> {
    let owner = snapshot_owner(puller);
    let mut batch = Batch::default();
    for &(image, layer) in wanted {
        let Some(snapshot) = keys.get::<Snapshot>(&layers::snapshot_key(image, layer))? else { continue };
        let is_removable = !snapshot.hidden && !snapshot.protected && keys.contains(&key::image(image));
        if is_removable && snapshot.sent_to.as_ref() == Some(&owner) {
            batch.add(snapshots::remove(keys, image, layer)?);
        }
    }
    Ok(batch.finish())
}

fn store_report(
    keys: &Keys,
    puller: &str,
    report: Option<&PullerReport>,
    now_ms: u64,
) -> Result<MetaRequest, AdminError> {
    let key = format!("{PULLERS}{puller}");
    let mut txn = TxnBuilder::new(keys);
    let Some(report) = report else {
        if keys.contains(&key) {
            txn.delete(key);
        }
        return Ok(txn.finish());
    };

    if !keys.contains(&key) && keys.names(PULLERS).count() >= JOBS_MAX {
        return Err(AdminError::Denied(format!(
            "add a backup job to the {JOBS_MAX} that pull from this cluster"
        )));
    }

    // The report comes from another site, and reaches this one's terminals.
    let mut report = PullerReport { received_ms: now_ms, ..report.clone() };
    report.site = report.site.as_deref().map(printable);
    report.runs.error = report.runs.error.as_deref().map(printable);
    for excerpt in [&mut report.superseded, &mut report.runs.failures] {
        excerpt.first = excerpt.first.iter().take(EXCERPT_MAX).map(|line| printable(line)).collect();
    }

    // Every node matches each image against these patterns.
    if let Some(timetable) = &mut report.timetable {
        timetable.cadences.truncate(1 + SCHEDULES_MAX);
        let further = timetable.cadences.iter().map(|cadence| &cadence.images);
        super::jobs::check_patterns(&Vec::from_iter(further.chain([&timetable.images]).flatten().cloned()))?;
    }

    txn.put(key, &report)?;
    Ok(txn.finish())
}

/// Numbers are never reused, so a number that was given out and has no record is that of a removed image. Metadata that was restored
/// or has forgotten changes cannot tell.
fn removed_among(keys: &Keys, images: &[ImageId]) -> Result<Vec<ImageId>, AdminError> {
    if keys.contains(RESTORED) {
        return Ok(Vec::new());
    }

    let next: NextId = keys.get(key::NEXT_ID)?.unwrap_or_default();
    let skips: Skips = keys.get(SKIPS)?.unwrap_or_default();
    let is_removed = |image: &ImageId| {
        *image < next.image && !skips.has_image(*image) && !keys.contains(&key::image(*image))
    };
    Ok(images.iter().copied().filter(is_removed).collect())
}
