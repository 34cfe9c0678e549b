//! The stalled work of releases before 0.4.0: flattening under their leaders, and the removals that their commands have not finished.

use crate::problems::{Problem, ProblemKind};
use crate::view::View;
use placement::{Feature, Image, ImageState};

/// A leader of version 0.3.0 records no stall, and stops only at `full`.
pub(super) fn is_full_for_old_leader(view: &View, image: &Image) -> bool {
    let has_old_node = !view.supports(Feature::StallRecords);
    let mut full_pgs = view.full().into_iter().flat_map(|slice| view.pgs_of_slice(slice));
    has_old_node && full_pgs.any(|pg| pg.pool == image.pool)
}

/// A problem for each image in that state. The cluster does not finish the removal: those commands also drop the mark of an import.
pub(super) fn half_removed(view: &View) -> impl Iterator<Item = Problem> {
    let what = "is half removed and still takes space";
    let advice = "repeat the command that removes it";

    let images = view.irregular_records().filter(|image| image.state() == ImageState::Removing);
    images.map(move |image| {
        Problem::of_image(view, ProblemKind::RemovalStalled, image.id, what, advice.to_owned())
    })
}
