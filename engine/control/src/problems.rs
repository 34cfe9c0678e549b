//! What is wrong with images: damage, overdue schedules, and work that stands still. `status`, `explain`, `tasks` and the metrics
//! all show this one list. It follows from the metadata alone, so no restart makes an entry go away.
//!
//! A new kind is a variant of [`Kind`] and a function in `damage` or `work` that `list` calls.

mod damage;
mod metrics;
mod work;

pub(crate) use metrics::ProblemMetrics;
pub(crate) use work::jobs;
pub use work::{Jobs, Wait, wait_of};

use crate::view::{View, parse};
use placement::layers::{self, FLATTENING};
use placement::trouble::{self, Job, LostBlocks, Stall};
use serde::{Serialize, Serializer};
use std::collections::{BTreeMap, BTreeSet};
use wire::control::KeyValue;
use wire::{ImageId, PgId};

/// What kind of problem an image has. The worst come first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Kind {
    /// A record of its layers is missing or damaged, or a restore could not bring it back.
    Unreadable,
    /// It or one of its snapshots has blocks of which no copy is good.
    LostBlocks,
    /// Its schedule takes no snapshots.
    ScheduleOverdue,
    /// Flattening waits.
    FlattenStalled,
    /// What lies past its end is not being erased.
    ShrinkStalled,
    /// Its import was cut off.
    ImportStalled,
    /// Its removal was cut off.
    RemovalStalled,
}

impl Kind {
    /// All of them.
    pub const ALL: &[Self] = &[
        Self::Unreadable,
        Self::LostBlocks,
        Self::ScheduleOverdue,
        Self::FlattenStalled,
        Self::ShrinkStalled,
        Self::ImportStalled,
        Self::RemovalStalled,
    ];

    /// Its name in JSON and metrics. The alerts go by it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unreadable => "unreadable",
            Self::LostBlocks => "lost_blocks",
            Self::ScheduleOverdue => "schedule_overdue",
            Self::FlattenStalled => "flatten_stalled",
            Self::ShrinkStalled => "shrink_stalled",
            Self::ImportStalled => "import_stalled",
            Self::RemovalStalled => "removal_stalled",
        }
    }

    /// Whether data cannot be read. That is an error; the other kinds are warnings.
    pub fn is_damage(self) -> bool {
        self < Self::ScheduleOverdue
    }
}

impl Serialize for Kind {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

/// One entry of the list.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ImageProblem {
    /// Its kind.
    pub kind: Kind,
    /// The image.
    pub image_id: ImageId,
    /// Its name, or the last one that it had.
    pub image: String,
    /// The snapshots of it that are affected, by name.
    pub snapshots: Vec<String>,
    /// The clones that may be affected, by name.
    pub clones: Vec<String>,
    /// What is wrong. It names the image.
    pub sentence: String,
    /// What to do. No command in it destroys anything.
    pub advice: String,
}

impl ImageProblem {
    /// One that affects no snapshots or clones. `what` follows "image NAME".
    pub fn new(view: &View, kind: Kind, image_id: ImageId, what: &str, advice: String) -> Self {
        let image = name_of(view, image_id);
        let removed = if view.is_gone(image_id) { "removed " } else { "" };
        let sentence = format!("{removed}image {image} {what}");
        Self { kind, image_id, image, snapshots: Vec::new(), clones: Vec::new(), sentence, advice }
    }

    /// Whether it affects the image of this name.
    pub fn affects(&self, image: ImageId, name: &str) -> bool {
        self.image_id == image || self.clones.iter().any(|clone| clone == name)
    }
}

impl std::fmt::Display for ImageProblem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}; {}", self.sentence, self.advice)
    }
}

/// What `list` needs to know beside `admin::reads_map`.
pub fn reads() -> Vec<String> {
    [crate::clock::CLOCK, trouble::LOST, trouble::STALLED, FLATTENING, layers::OPTIONS, layers::SNAPSHOTS]
        .map(str::to_owned)
        .to_vec()
}

/// All problems, the worst first. `now_ms` is the cluster's time.
pub fn list(view: &View, now_ms: u64) -> Vec<ImageProblem> {
    let mut all = damage::unreadable(view);
    all.extend(crate::restored::damaged(view));
    all.extend(damage::lost_blocks(view));
    all.extend(work::overdue_schedules(view, now_ms));
    all.extend(work::stalled(view));
    all.sort_by_key(|problem| (problem.kind, problem.image_id));
    all
}

fn name_of(view: &View, image: ImageId) -> String {
    let name = view.image_records().get(&image).map(|record| record.name.clone());
    name.or_else(|| view.layers().of(image)?.former_name.clone()).unwrap_or_else(|| format!("number {image}"))
}

/// The records of `placement::trouble` and the clones that are being flattened, parsed: a part of the `View`.
#[derive(Debug, Default)]
pub struct Troubles {
    lost: BTreeMap<PgId, LostBlocks>,
    stalls: BTreeMap<(ImageId, Job), Stall>,
    flattening: BTreeSet<ImageId>,
}

impl Troubles {
    /// Takes over the change of a key, if it is one of these. Returns the PG if its lost blocks have changed.
    pub(crate) fn apply(&mut self, name: &str, item: Option<&KeyValue>) -> Option<PgId> {
        if let Some(pg) = trouble::parse_lost_key(name) {
            self.lost.remove(&pg);
            self.lost.extend(item.and_then(parse).map(|lost| (pg, lost)));
            return Some(pg);
        }
        if let Some(job) = Job::parse_stall_key(name) {
            self.stalls.remove(&job);
            self.stalls.extend(item.and_then(parse).map(|stall| (job, stall)));
        } else if let Some(image) = name.strip_prefix(FLATTENING).and_then(|number| number.parse().ok()) {
            self.flattening.remove(&image);
            self.flattening.extend(item.map(|_| image));
        }
        None
    }

    /// A PG's lost blocks, if it has any.
    pub fn lost(&self, pg: PgId) -> Option<&LostBlocks> {
        self.lost.get(&pg)
    }

    /// The clones that are being flattened.
    pub fn flattening(&self) -> &BTreeSet<ImageId> {
        &self.flattening
    }
}

#[cfg(test)]
mod tests;
