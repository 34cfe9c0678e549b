//! The progress of a cluster whose metadata was restored, until an administrator confirms the restore.

use crate::Error;
use crate::cluster::Cluster;
use meta::date::date;
use meta::restored::{ConfirmBlocker, LEFT_OUT, OmittedRecords, PendingRestore, reads_confirm};
use meta::txn::{Keys, listed};
use meta::view::View;
use placement::restored::{Doubt, RESTORED, Restored};
use std::collections::BTreeMap;

pub struct UnconfirmedRestore {
    pub keys: Keys,
    /// The map from which the other fields were derived.
    pub view: View,
    /// A description of the source of the metadata.
    pub from: String,
    /// Why the restore cannot be confirmed yet.
    pub obstacle: Option<ConfirmBlocker>,
    /// The risks that an administrator accepts by confirming it.
    pub warnings: Vec<String>,
}

/// Returns `None` if there was no restore, or if it has been confirmed.
pub fn read_unconfirmed(cluster: &mut Cluster) -> Result<Option<UnconfirmedRestore>, Error> {
    if cluster.get::<Restored>(RESTORED)?.is_none() {
        return Ok(None);
    }

    let keys = cluster.keys(&reads_confirm())?;
    let view = keys.view()?;
    let Some(restored) = view.holdings().unconfirmed() else { return Ok(None) };
    let Some(pending) = PendingRestore::of(&view) else { return Ok(None) };

    let mut warnings = Vec::from_iter(OmittedRecords::warning(&keys.all(LEFT_OUT)?));
    warnings.extend(suspect_image_warnings(&view, restored));

    let incomplete_images = keys.images_in(&view, &pending.unheld)?;
    if !incomplete_images.is_empty() {
        warnings.push(format!(
            "WARNING: parts of {} may lie on the missing disks alone, and read as zeroes without \
             them, or fail to read in an erasure-coded pool",
            listed(&incomplete_images, "image", "images")
        ));
    }

    let from = describe_source(restored);
    Ok(Some(UnconfirmedRestore { keys, view, from, obstacle: pending.obstacle, warnings }))
}

/// One warning for each reason to doubt the contents of images. Images that are marked as damaged are reported elsewhere.
fn suspect_image_warnings(view: &View, restored: &Restored) -> Vec<String> {
    let mut images_by_doubt: BTreeMap<Doubt, Vec<&str>> = BTreeMap::new();
    for (id, doubt) in &restored.doubts {
        if let Some(image) = view.image_records().get(id)
            && image.damaged.is_none()
        {
            images_by_doubt.entry(*doubt).or_default().push(&image.name);
        }
    }

    images_by_doubt
        .iter()
        .map(|(doubt, names)| {
            format!("WARNING: check the contents of {}: {doubt}", listed(names, "image", "images"))
        })
        .collect()
}

fn describe_source(restored: &Restored) -> String {
    let is_from_file = restored.source.as_ref().is_some_and(|source| source.file.is_some());
    if is_from_file {
        format!("{}, with images and snapshots as of {}", restored.from, date(restored.of_ms))
    } else {
        restored.from.clone()
    }
}

impl UnconfirmedRestore {
    /// Says what the restore waits for, and what an administrator should check.
    pub fn describe(&self) -> String {
        let restored = format!("the metadata was restored from {}", self.from);
        let mut text = match &self.obstacle {
            Some(ConfirmBlocker::Unheard(nodes)) => {
                return format!(
                    "{restored}; its placement groups wait until nodes {nodes} have said \
                     what their disks hold"
                );
            }
            Some(
                obstacle @ (ConfirmBlocker::Taking(_) | ConfirmBlocker::Late(_) | ConfirmBlocker::NoPool(_)),
            ) => {
                format!("{restored}; {obstacle}")
            }
            Some(ConfirmBlocker::Forming) | None => {
                format!("{restored}: nothing is erased until `drystone meta confirm`")
            }
        };

        for warning in &self.warnings {
            text.push_str(". ");
            text.push_str(warning);
        }
        text
    }
}
