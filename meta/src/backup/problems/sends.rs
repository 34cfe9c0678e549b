//! Runs of `image send` that keep failing.

use crate::backup::sends::{Destination, KILLED};
use crate::date::date;
use crate::problems::{Problem, ProblemKind};
use crate::txn::edit::turn_key;
use crate::txn::last_word;
use crate::view::View;
use placement::ImageState;
use wire::ImageId;

/// Failed runs in a row that make a problem. A single one is healed by the next.
const FAILURES_MIN: u32 = 2;

/// One problem for each image, however many of its targets fail. In the trash no backups are expected.
pub(crate) fn failing(view: &View) -> impl Iterator<Item = Problem> {
    view.troubles().sends.iter().filter_map(|(id, destinations)| {
        let image = view.image_records().get(id).filter(|image| image.state() != ImageState::Trashed)?;
        let failures: Vec<String> = destinations.iter().filter_map(|to| describe(view, *id, to)).collect();
        if failures.is_empty() {
            return None;
        }

        let what = format!("is not being backed up {}", failures.join(", nor "));
        let advice = format!(
            "remove the cause and send it again; if the target is no longer used, run `drystone image send --forget {}`",
            last_word(&image.name)
        );
        Some(Problem::of_image(view, ProblemKind::BackupFailing, *id, &what, advice))
    })
}

/// The images that [`failing`] may name.
pub(crate) fn failing_images(view: &View) -> impl Iterator<Item = ImageId> {
    let fails = |image: ImageId, to: &Destination| failures(view, image, to).0 >= FAILURES_MIN;
    let sends = view.troubles().sends.iter();
    sends.filter(move |(image, targets)| targets.iter().any(|to| fails(**image, to))).map(|(image, _)| *image)
}

/// The failed runs in a row, and whether the last of them was killed.
fn failures(view: &View, image: ImageId, to: &Destination) -> (u32, bool) {
    let has_turn =
        || to.target.is_some_and(|target| view.troubles().turns.contains(&turn_key(image, target)));
    let was_killed = to.started && !has_turn();
    (to.failures.saturating_add(was_killed.into()), was_killed)
}

fn describe(view: &View, image: ImageId, to: &Destination) -> Option<String> {
    let (failures, was_killed) = failures(view, image, to);
    if failures < FAILURES_MIN {
        return None;
    }

    let error = if was_killed { KILLED } else { &to.error };
    let since = to.succeeded_ms.map_or(String::new(), |ms| format!(" since the backup of {}", date(ms)));
    Some(format!("as {}: {failures} runs have failed{since} (the last: {error})", to.description))
}
