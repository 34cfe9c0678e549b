//! Acknowledged writes that only a late copy still had (`placement::late`).

use super::files::check_advice;
use super::{LostRange, Problem, ProblemKind};
use crate::txn::files::split_volume_name;
use crate::txn::{listed, some_of};
use crate::view::View;
use placement::late::{LateCopy, ObjectList};
use std::collections::{BTreeMap, BTreeSet};
use wire::{ImageId, OBJECT_BYTES, PgId};

/// The listed objects of one image.
#[derive(Default)]
pub struct AffectedRanges {
    indexes: BTreeSet<u64>,
    pgs: BTreeSet<PgId>,
    has_unlisted: bool,
}

impl AffectedRanges {
    /// Groups one list of each late copy of these PGs by image.
    pub fn by_image(
        view: &View,
        pgs: impl IntoIterator<Item = PgId>,
        list_of: fn(&LateCopy) -> &ObjectList,
    ) -> BTreeMap<ImageId, Self> {
        let mut images: BTreeMap<ImageId, Self> = BTreeMap::new();
        for pg in pgs {
            for list in view.troubles().late_copies(pg).map(list_of) {
                for object in &list.objects {
                    let affected = images.entry(object.image).or_default();
                    affected.indexes.insert(object.index);
                    affected.pgs.insert(pg);
                    affected.has_unlisted |= list.more;
                }
            }
        }
        images
    }

    fn ranges(&self) -> Vec<LostRange> {
        let indexes = Vec::from_iter(self.indexes.iter().copied());
        let range_of = |run: &[u64]| LostRange {
            offset: run[0].saturating_mul(OBJECT_BYTES as u64),
            length: (run.len() * OBJECT_BYTES) as u64,
        };
        indexes.chunk_by(|one, next| next - one == 1).map(range_of).collect()
    }

    /// The ranges and their PGs, for a sentence.
    pub fn describe(&self) -> String {
        let or_more = if self.has_unlisted { ", and perhaps elsewhere" } else { "" };
        let pgs = listed(&Vec::from_iter(&self.pgs), "placement group", "placement groups");
        format!("at byte {}{or_more}, in {pgs}", some_of(&self.ranges()))
    }
}

pub(super) fn kept(view: &View) -> Vec<Problem> {
    let what = "may lack acknowledged writes that a drive has forgotten. A late copy keeps what it has of them, which cannot come back by itself";
    let advice = "`drystone pg resolve --dry-run` shows the choices";
    problems(view, ProblemKind::WritesInConflict, |copy| &copy.kept, what, advice)
}

pub(super) fn restored(view: &View) -> Vec<Problem> {
    let what = "got acknowledged writes back from a late copy. A drive had forgotten them, so older data was served meanwhile";
    let advice = "restart what has read it since, replace the drive that forgets writes (the primary's log names the candidates), \
                  then run `drystone pg resolve`";
    problems(view, ProblemKind::WritesRestored, |copy| &copy.restored, what, advice)
}

fn problems(
    view: &View,
    kind: ProblemKind,
    list_of: fn(&LateCopy) -> &ObjectList,
    what: &str,
    advice: &str,
) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (image, affected) in AffectedRanges::by_image(view, view.troubles().late().keys().copied(), list_of) {
        let advice = match split_volume_name(&super::name_of(view, image)) {
            Some((volume_kind, name)) => format!("{advice}; afterwards {}", check_advice(volume_kind, name)),
            None => advice.to_owned(),
        };

        let problem =
            Problem::of_image(view, kind, image, &format!("{what}: {}", affected.describe()), advice);
        problems.push(Problem { ranges: affected.ranges(), ..problem });
    }
    problems
}
