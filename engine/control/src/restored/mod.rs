//! Metadata that was restored from a backup or from disks: its records are hints until a person confirms them.
//!
//! Yesterday's record may name two slices that the placement group has left since. Both are empty, compare as clean, and
//! the copies that count would be erased as orphans. So nothing of such records is believed:
//!
//! 1. A command founds a new group from a file or from one host's catalogue (`revive`, `merge`).
//! 2. Every node whose disks have a newer catalogue writes that (`catalogue`). Then it says what its slices hold (`stock`,
//!    `/held/SLICE`). No placement group is active meanwhile.
//! 3. When every slice has been heard, the leader's node makes records for pools and images that only their objects
//!    know, and says above which epoch everything begins (`settle`, `/restored`).
//! 4. The director makes the placement groups: members in sync are all slices that hold something of them (`Holdings`).
//!    The newest state of each object wins among these when the group comes up, as always. In a coded pool the shards tell
//!    each member's position, and placement begins with where they lie.
//! 5. None of them is let go, and nothing is erased as an orphan, until `/restored` is gone (`confirm`). A slice that comes
//!    late, and may have what nobody else has, does not serve until then.

mod backup;
mod catalogue;
mod confirm;
mod layers;
mod merge;
mod revive;
mod settle;
mod stock;
#[cfg(test)]
mod tests;
mod text;

pub use backup::{Backup, newest_of};
pub use catalogue::Catalogue;
pub use confirm::{NotYet, Pending, confirm, reads_confirm};
pub use layers::{LEFT_OUT, LeftOut, Spare, spares, without};
pub use revive::{Revived, revive};
pub use settle::settle;
pub use stock::Stocks;
pub use text::BackupError;

use crate::admin::some_of;
use crate::director::decide::Situation;
use crate::problems::{ImageProblem, Kind};
use crate::view::View;
use placement::restored::{Damage, Held, Restored};
use placement::{PgRecord, Pool};
use std::borrow::Cow;
use std::collections::BTreeMap;
use wire::shard::{Code, Position};
use wire::{Epoch, NodeId, PgId, PoolId, Revision, SliceId};

/// Members that a placement group begins with at most: more slices than that hold something of it only where copies were
/// moved several times within a minute. Those with the newest changes are taken.
pub const HOLDERS_MAX: usize = 8;

/// What is known of the slices while the records are hints: the part of the view.
#[derive(Debug, Default)]
pub struct Holdings {
    restored: Option<(Restored, Revision)>,
    held: BTreeMap<SliceId, Held>,
}

impl Holdings {
    pub(crate) fn restored(&mut self, restored: Option<(Restored, Revision)>) {
        self.restored = restored;
    }

    pub(crate) fn heard(&mut self, slice: SliceId, held: Option<Held>) {
        match held {
            Some(held) => self.held.insert(slice, held),
            None => self.held.remove(&slice),
        };
    }

    /// The restored metadata that nobody has confirmed yet.
    pub fn unconfirmed(&self) -> Option<&Restored> {
        self.restored.as_ref().map(|(restored, _)| restored)
    }

    /// The same, while slices are still to be heard, and its revision.
    pub fn unsettled(&self) -> Option<(&Restored, Revision)> {
        let (restored, revision) = self.restored.as_ref()?;
        restored.begin_above.is_none().then_some((restored, *revision))
    }

    /// Whether a slice must not serve: the placement groups have begun without it, and its node has not said that they lose
    /// nothing by overwriting it.
    pub fn holds_back(&self, slice: SliceId) -> bool {
        self.has_begun() && self.of(slice).is_none_or(|held| held.held_back)
    }

    /// Whether the placement groups of restored metadata have begun, and nobody has confirmed it yet.
    pub fn has_begun(&self) -> bool {
        self.unconfirmed().is_some_and(|restored| restored.begin_above.is_some())
    }

    /// What a slice holds.
    pub fn of(&self, slice: SliceId) -> Option<&Held> {
        self.held.get(&slice)
    }

    /// What all slices hold that have been heard.
    pub fn all(&self) -> impl Iterator<Item = (&SliceId, &Held)> {
        self.held.iter()
    }

    /// Whether the records may be older than the disks.
    pub fn are_hints(&self) -> bool {
        self.restored.is_some()
    }

    /// Whether those of this pool may be.
    pub fn are_hints_for(&self, pool: PoolId) -> bool {
        self.unconfirmed().is_some_and(|restored| pool < restored.new_pools)
    }

    /// The record of a placement group that does not exist yet; `None` while it has to wait.
    pub(crate) fn first(&self, situation: &Situation<'_>, pg: PgId) -> Option<PgRecord> {
        let Some(restored) = self.unconfirmed().filter(|restored| pg.pool < restored.new_pools) else {
            return situation.first();
        };
        let epoch = Epoch(restored.begin_above?.0 + 1);
        let holders = self.holders(pg, &situation.aim.target, HOLDERS_MAX);
        if holders.is_empty() {
            return situation.first().map(|record| PgRecord { epoch, ..record });
        }
        if let Some(code) = situation.pool.code {
            return Some(PgRecord { epoch, ..coded_first(situation, self.found(code, pg)) });
        }
        Some(PgRecord {
            epoch,
            target: situation.aim.target.clone(),
            acting: holders.clone(),
            primary: None,
            primary_session: None,
            in_sync: holders,
            ..PgRecord::default()
        })
    }

    /// A coded placement group as the slices show it. Its target has the newest holder of each position that has one.
    fn found(&self, code: Code, pg: PgId) -> PgRecord {
        let holders = self.holders(pg, &[], 2 * usize::from(code.width()));
        let known = |slice: &SliceId| Some((*slice, self.of(*slice)?.position(pg)?));
        let mut record =
            PgRecord { positions: holders.iter().filter_map(known).collect(), ..PgRecord::default() };
        for slice in holders {
            // One with deletions alone serves any position.
            let vacant =
                (0..code.width()).map(Position).find(|p| !record.positions.values().any(|own| own == p));
            let Some(position) = record.positions.get(&slice).copied().or(vacant) else { continue };
            record.positions.insert(slice, position);
            if !record.target.iter().any(|other| record.positions.get(other) == Some(&position)) {
                record.target.push(slice);
            }
            record.in_sync.push(slice);
        }
        record
    }

    /// Up to `most` slices that hold something of a placement group, those where placement wants it first.
    fn holders(&self, pg: PgId, target: &[SliceId], most: usize) -> Vec<SliceId> {
        let mut holders: Vec<(SliceId, &Held)> =
            self.held.iter().filter(|(_, held)| held.has(pg)).map(|(slice, held)| (*slice, held)).collect();
        holders.sort_by_key(|(_, held)| std::cmp::Reverse(held.epoch));
        holders.truncate(most);
        let place = |slice: SliceId| target.iter().position(|wanted| *wanted == slice).unwrap_or(usize::MAX);
        holders.sort_by_key(|(slice, _)| place(*slice));
        holders.into_iter().map(|(slice, _)| slice).collect()
    }
}

/// The first record of a coded placement group. Where too few positions were found, empty slices fill them up: the primary then
/// reports what it cannot decode.
fn coded_first(situation: &Situation<'_>, found: PgRecord) -> PgRecord {
    let (aim, scheme) = (situation.aim, situation.pool.scheme());
    let stays = |slice: &SliceId| aim.positions.get(slice) == found.positions.get(slice);
    let in_sync = found.in_sync.iter().copied().filter(stays).collect();
    let mut record =
        PgRecord { target: aim.target.clone(), positions: aim.positions.clone(), in_sync, ..found };
    let mut spares = aim.target.clone();
    spares.sort_by_key(|slice| situation.view.up(*slice).is_none());
    for slice in spares {
        let before = scheme.count(&record, record.in_sync.iter().copied());
        if before < scheme.needed()
            && scheme.count(&record, record.in_sync.iter().copied().chain([slice])) > before
        {
            record.in_sync.push(slice);
        }
    }
    PgRecord { acting: record.in_sync.clone(), ..record }
}

impl View {
    /// A placement group's record. Before it has one: what slices hold of a restored coded pool, or nothing.
    pub(crate) fn record_or_found(&self, pool: &Pool, pg: PgId) -> Cow<'_, PgRecord> {
        let found = || pool.code.map(|code| self.holdings().found(code, pg)).unwrap_or_default();
        self.pgs().get(&pg).map_or_else(|| Cow::Owned(found()), |entry| Cow::Borrowed(&entry.record))
    }
}

/// The pools that were restored: what there is of them is on the disks.
fn restored_pools<'a>(view: &'a View, restored: &Restored) -> impl Iterator<Item = &'a Pool> {
    view.pools().range(..restored.new_pools).map(|(_, pool)| pool).filter(|pool| !pool.removing)
}

/// The images that a restore could not bring back: entries of `problems::list`.
pub(crate) fn damaged(view: &View) -> impl Iterator<Item = ImageProblem> {
    view.image_records().values().filter_map(|image| {
        let damage = image.damaged?;
        let visible = view.layers().snapshots_of(image.id).filter(|snapshot| !snapshot.hidden);
        let snapshots: Vec<String> = visible.map(|snapshot| snapshot.name.clone()).collect();
        let specs: Vec<String> = snapshots.iter().map(|name| format!("{}@{name}", image.name)).collect();
        let also = if specs.is_empty() { String::new() } else { format!(", nor can {}", some_of(&specs)) };
        let advice = match damage {
            Damage::Erased => "remove it, and import a backup of its data if it is still needed",
            Damage::NoParent | Damage::NoRecords => {
                "a metadata backup with its records may bring it back: see `drystone meta restore --help`; otherwise remove it"
            }
        };
        let what = format!("is damaged and cannot be read{also}: {damage}");
        Some(ImageProblem { snapshots, ..ImageProblem::new(view, Kind::Unreadable, image.id, &what, advice.to_owned()) })
    })
}

/// The slices that have not said what they hold, for every pool.
pub fn unheard<'a>(view: &'a View, restored: &'a Restored) -> impl Iterator<Item = (NodeId, SliceId)> + 'a {
    let serves =
        |disk: &placement::Disk| view.disk(disk.uuid).is_none_or(|(known, _)| known.retired.is_none());
    let disks = view.nodes().values().flat_map(|node| node.disks.iter().map(|disk| (node.id, disk)));
    let slices = disks
        .filter(move |(_, disk)| serves(disk))
        .flat_map(|(node, disk)| disk.slices.iter().map(move |slice| (node, slice.id)));
    slices.filter(move |(_, slice)| {
        let covers = |held: &Held| restored_pools(view, restored).all(|pool| held.pgs.contains_key(&pool.id));
        !restored.without.contains(slice) && !view.holdings().of(*slice).is_some_and(covers)
    })
}
