//! A cluster whose metadata was restored, until an administrator confirms the restore.

use super::{Facts, Problem, ProblemKind, Subject};
use crate::date::date;
use crate::restored::{ConfirmBlocker, OmittedRecords, PendingRestore};
use crate::txn::{listed, names_of_images_in};
use crate::view::View;
use placement::restored::{Doubt, Restored};
use std::collections::BTreeMap;

pub struct UnconfirmedRestore {
    /// A description of the source of the metadata.
    pub from: String,
    /// Why the restore cannot be confirmed yet.
    pub obstacle: Option<ConfirmBlocker>,
    /// The risks that an administrator accepts by confirming it.
    pub warnings: Vec<String>,
}

impl UnconfirmedRestore {
    /// Returns `None` if there was no restore, or if it has been confirmed.
    pub fn of(view: &View) -> Option<Self> {
        let restored = view.holdings().unconfirmed()?;
        let pending = PendingRestore::of(view)?;

        let omitted = Vec::from_iter(view.troubles().omitted.values().cloned());
        let mut warnings = Vec::from_iter(OmittedRecords::warning(&omitted));
        warnings.extend(suspect_image_warnings(view, restored));

        let incomplete_images = names_of_images_in(view, view.image_records().values(), &pending.unheld);
        if !incomplete_images.is_empty() {
            warnings.push(format!(
                "WARNING: parts of {} may lie on the missing disks alone, and read as zeroes without \
                 them, or fail to read in an erasure-coded pool",
                listed(&incomplete_images, "image", "images")
            ));
        }
        Some(Self { from: describe_source(restored), obstacle: pending.obstacle, warnings })
    }

    /// Says what the restore waits for, and what an administrator should check.
    fn remedy(self) -> String {
        let next_step = match self.obstacle {
            Some(ConfirmBlocker::Unheard(nodes)) => {
                return format!(
                    "its placement groups wait until nodes {nodes} have said what their disks hold"
                );
            }
            Some(ConfirmBlocker::Forming) | None => {
                "nothing is erased until `drystone meta confirm`".to_owned()
            }
            Some(obstacle) => obstacle.to_string(),
        };
        [vec![next_step], self.warnings].concat().join(". ")
    }
}

pub(super) fn check(facts: &Facts) -> Vec<Problem> {
    let Some(restore) = UnconfirmedRestore::of(facts.view) else { return Vec::new() };

    let sentence = format!("the metadata was restored from {}", restore.from);
    vec![Problem::new(ProblemKind::RestoreUnconfirmed, Subject::metadata(), sentence, restore.remedy())]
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
