//! Who takes an image, who gives it back, and whose lease ends while it holds one.
//!
//! Services take and release volumes as they are used, also in an idle cluster, and log that themselves. So of a volume only a
//! leader's end without a release is logged here.

use super::OutageLine::{self, Info, Warning};
use crate::observe::mirror::Mirror;
use crate::view::{View, parse};
use placement::{Hold, key};
use wire::ImageId;
use wire::control::Change;
use wire::subscription::key_and_item;

/// The lines between two summaries. A host that dies may have had hundreds of images.
pub(super) const HOLD_LINES_MAX: usize = 20;

#[derive(Default)]
pub(super) struct HoldChanges {
    /// The changes since the last summary.
    count: usize,
}

/// Whatever a client says of itself is quoted.
fn holder(hold: &Hold) -> String {
    format!("{:?} (process {} on {:?})", hold.program.program, hold.program.pid, hold.program.host)
}

fn named(view: &View, image: ImageId) -> String {
    match view.names_of(image) {
        Some((_, _, name)) => format!("image {name:?}"),
        None => format!("image {image}"),
    }
}

/// The hold that the mirror has, unless it is free.
fn present_hold(mirror: &Mirror, image: ImageId) -> Option<Hold> {
    mirror.get(&key::hold(image)).and_then(parse::<Hold>).filter(|hold| !hold.free)
}

fn record_line(mirror: &Mirror, view: &View, image: ImageId, new: &Hold) -> Option<OutageLine> {
    // Each stream of a backup job changes its standby's hold twice.
    if view.image_records().get(&image).is_some_and(|record| record.standby) {
        return None;
    }

    let name = named(view, image);
    let number = new.number;
    let is_disk = !view.volume_images().contains(&image);

    let Some(old) = present_hold(mirror, image) else {
        return (is_disk && !new.free)
            .then(|| Info(format!("{name} is taken by {}, with hold {number}", holder(new))));
    };
    if old.number == number {
        return (is_disk && new.free).then(|| Info(format!("{name} is released by {}", holder(&old))));
    }

    let taker = if new.free { "is freed".to_owned() } else { format!("is taken over by {}", holder(new)) };
    let is_alive = mirror.get(&key::holder_alive(image)).is_some();
    let former = if is_alive { "still had its lease" } else { "had lost its lease" };
    Some(Info(format!("{name} {taker}, with hold {number}: {} {former}, and is fenced", holder(&old))))
}

fn lapse_line(mirror: &Mirror, view: &View, image: ImageId) -> Option<OutageLine> {
    let hold = present_hold(mirror, image)?;
    Some(Warning(format!(
        "{} may be taken by others: the lease of {} has ended",
        named(view, image),
        holder(&hold)
    )))
}

impl HoldChanges {
    /// Takes changes that the mirror does not have yet. Returns whether any was about a hold.
    pub(super) fn add(
        &mut self,
        mirror: &Mirror,
        view: &View,
        changes: &[Change],
        lines: &mut Vec<OutageLine>,
    ) -> bool {
        let before = self.count;
        let changes_record =
            |image| changes.iter().any(|change| key::parse_hold(key_and_item(change).0) == Some(image));

        for change in changes {
            let line = match change {
                Change::Put(item) => key::parse_hold(&item.key)
                    .and_then(|image| record_line(mirror, view, image, &parse(item)?)),
                Change::Delete { key } => {
                    // A release deletes that key too.
                    let lapsed = key::parse_alive(key).filter(|image| !changes_record(*image));
                    lapsed.and_then(|image| lapse_line(mirror, view, image))
                }
            };

            if let Some(line) = line {
                self.count += 1;
                if self.count <= HOLD_LINES_MAX {
                    lines.push(line);
                }
            }
        }
        self.count > before
    }

    pub(super) fn take_summary(&mut self) -> Option<OutageLine> {
        let omitted = std::mem::take(&mut self.count).saturating_sub(HOLD_LINES_MAX);
        (omitted > 0).then(|| Info(format!("further changes of holds are left out (changes: {omitted})")))
    }
}
