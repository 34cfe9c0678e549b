//! The record of a placement group.

use super::absentee::{ABSENTEES_MAX, Absence, Absentee, AbsenteeUpdate};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use wire::shard::Position;
use wire::{Epoch, SessionId, SliceId};

/// A PG's place in the cluster. The record is the configuration: whoever acts, acts under its epoch.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct PgRecord {
    /// Rises with every change of `acting` or `primary`.
    pub epoch: Epoch,
    /// Where placement wants the copies, in order of preference for the primary.
    pub target: Vec<SliceId>,
    /// The members of this epoch: a write is acknowledged when all of them have it durably.
    pub acting: Vec<SliceId>,
    /// The member that serves; `None` when no in-sync member is live or too few members are.
    pub primary: Option<SliceId>,
    /// The process that may act as primary under this epoch: a restarted one has lost what was in
    /// flight and needs a new epoch.
    pub primary_session: Option<SessionId>,
    /// Members (live or not) that hold every acknowledged write. Never empty once written to. A new
    /// primary comes from here.
    pub in_sync: Vec<SliceId>,
    /// Members that were in sync and have missed writes since, the last one first: who has most if everybody in sync is
    /// lost for good. Empty once the PG is whole: then they may erase what they have.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lapsed: Vec<SliceId>,
    /// Slices that had lapsed when blocks were found to be lost, and may still have them. They act whenever they are up, until they
    /// have been in sync once.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former: Vec<SliceId>,
    /// Every complete copy was lost, and these members may have newer objects than those in sync. The newest state of each
    /// object wins, and the PG serves only with all of them. Each leaves the list when it is in sync.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub merging: Vec<SliceId>,
    /// The last epoch in which the PG was whole, while it is not. An object from before it that the members in sync lack was
    /// deleted, and its tombstone purged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub whole_at: Option<Epoch>,
    /// In a coded pool, which shard each slice holds that the record names.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub positions: BTreeMap<SliceId, Position>,
    /// In a coded pool, the epoch in which a person accepted the loss of data: an object from before it of which no version has
    /// enough shards continues with what can be read of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accepted_at: Option<Epoch>,
    /// Copies that have left `in_sync` and may have writes that the others have forgotten, the last one first. No listing shows them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(skip)]
    pub absentees: Vec<Absentee>,
    /// Copies out of sync whose blocks may not fit their versions, because their slice was salvaged. All their objects are
    /// recovered. No listing shows them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(skip)]
    pub untrusted: Vec<SliceId>,
}

/// Members remembered in `PgRecord::lapsed`: a PG that has left this many behind is not saved by a further one.
const LAPSED_MAX: usize = 8;

impl PgRecord {
    /// This record as the one that replaces `old`: it remembers who was in sync.
    pub fn after(mut self, old: &Self) -> Self {
        let before = old.in_sync.iter().chain(&old.lapsed).copied();
        self.lapsed = before.filter(|slice| !self.in_sync.contains(slice)).take(LAPSED_MAX).collect();
        self.merging.retain(|slice| !self.in_sync.contains(slice));
        let is_whole = |pg: &Self| u8::try_from(pg.target.len()).is_ok_and(|copies| pg.is_whole(copies));
        if is_whole(&self) {
            (self.lapsed, self.whole_at) = (Vec::new(), None);
        } else if is_whole(old) {
            self.whole_at = Some(old.epoch);
        }
        self.former.retain(|slice| !self.in_sync.contains(slice));
        self.untrusted.retain(|slice| !self.in_sync.contains(slice));
        self.track_absentees(old);
        self.without_forgotten_slices()
    }

    fn track_absentees(&mut self, old: &Self) {
        self.absentees.retain(|absentee| !self.in_sync.contains(&absentee.slice));

        // A member that leaves at the end of a move has given all that it has.
        if self.target.iter().all(|slice| self.in_sync.contains(slice)) {
            return;
        }
        for &slice in &old.in_sync {
            if !self.in_sync.contains(&slice) {
                self.add_absentee(Absentee {
                    slice,
                    confirmed: None,
                    unpurged: self.whole_at,
                    holes_erased: false,
                    absent_in: None,
                });
            }
        }
    }

    fn add_absentee(&mut self, absentee: Absentee) {
        if self.absentee(absentee.slice).is_none() {
            self.absentees.insert(0, absentee);
        }
    }

    /// The entry of a slice in `absentees`.
    pub fn absentee(&self, slice: SliceId) -> Option<&Absentee> {
        self.absentees.iter().find(|absentee| absentee.slice == slice)
    }

    /// The absentees that are to move out of this record.
    pub fn excess_absentees(&self) -> impl Iterator<Item = &Absentee> {
        self.absentees.iter().skip(ABSENTEES_MAX).filter(|absentee| !self.acting.contains(&absentee.slice))
    }

    /// What is to be remembered of an absentee outside this record.
    pub fn absence_of(&self, absentee: &Absentee) -> Absence {
        // A member that is being merged may have acknowledged writes of later epochs.
        let is_merged = self.merging.contains(&absentee.slice);
        Absence {
            epoch: if is_merged { absentee.absent_in.unwrap_or_default() } else { self.epoch },
            in_sync: self.in_sync.clone(),
            position: self.positions.get(&absentee.slice).copied(),
            confirmed: absentee.confirmed.clone(),
            unpurged: absentee.unpurged,
        }
    }

    /// Lists a slice as an absentee again. Nobody has noted meanwhile whether holes were erased.
    pub fn recall_absentee(&mut self, slice: SliceId, absence: &Absence) {
        self.add_absentee(Absentee {
            slice,
            confirmed: absence.confirmed.clone(),
            unpurged: absence.unpurged,
            holes_erased: true,
            absent_in: Some(absence.epoch),
        });
        if let Some(position) = absence.position {
            self.positions.entry(slice).or_insert(position);
        }
    }

    /// This record without some of its absentees.
    pub fn without_absentees(mut self, is_released: impl Fn(SliceId) -> bool) -> Self {
        self.absentees.retain(|absentee| !is_released(absentee.slice));
        self.without_forgotten_slices()
    }

    /// This record after an update by its primary. What is purged or erased concerns all absentees.
    pub fn with_absentee_update(mut self, slice: SliceId, update: AbsenteeUpdate) -> Self {
        match update {
            AbsenteeUpdate::Confirmed { since } => {
                if let Some(absentee) = self.absentees.iter_mut().find(|absentee| absentee.slice == slice) {
                    absentee.confirmed = Some(since..self.epoch);
                }
            }
            AbsenteeUpdate::Purging => {
                for absentee in &mut self.absentees {
                    absentee.unpurged = None;
                }
            }
            AbsenteeUpdate::ErasingHoles => {
                for absentee in &mut self.absentees {
                    absentee.holes_erased = true;
                }
            }
            AbsenteeUpdate::Merged => {
                if self.merging.contains(&slice) {
                    self.merging.retain(|merged| *merged != slice);
                    self.add_absentee(Absentee {
                        slice,
                        confirmed: None,
                        unpurged: None,
                        holes_erased: true,
                        absent_in: None,
                    });
                }
            }
            AbsenteeUpdate::Released => return self.without_absentees(|absentee| absentee == slice),
        }
        self
    }

    /// This record once it is known whether the PG has lost blocks.
    pub fn with_former(mut self, has_lost_blocks: bool) -> Self {
        let new: Vec<SliceId> =
            self.lapsed.iter().copied().filter(|slice| !self.former.contains(slice)).collect();
        self.former.splice(0..0, new);
        self.former.truncate(if has_lost_blocks { LAPSED_MAX } else { 0 });
        self.without_forgotten_slices()
    }

    fn without_forgotten_slices(mut self) -> Self {
        let mut positions = std::mem::take(&mut self.positions);
        positions.retain(|slice, _| self.remembers(*slice));
        self.positions = positions;

        let mut untrusted = std::mem::take(&mut self.untrusted);
        untrusted.retain(|slice| self.remembers(*slice));
        self.untrusted = untrusted;
        self
    }

    /// Whether the record names a slice, or counts on its having something of the PG.
    pub fn remembers(&self, slice: SliceId) -> bool {
        self.names(slice)
            || self.lapsed.contains(&slice)
            || self.former.contains(&slice)
            || self.absentee(slice).is_some()
    }

    fn all_named(&self) -> impl Iterator<Item = SliceId> {
        let members = self.target.iter().chain(&self.acting).chain(&self.in_sync);
        members.chain(&self.merging).chain(&self.primary).copied()
    }

    /// Every slice that is, is to be or may still be a member, once.
    pub fn slices(&self) -> BTreeSet<SliceId> {
        self.all_named().collect()
    }

    /// Whether the slice is one of them.
    pub fn names(&self, slice: SliceId) -> bool {
        self.all_named().any(|named| named == slice)
    }

    /// Whether as many members as the pool wants copies act, just where placement wants them, and all are in sync.
    pub fn is_whole(&self, copies: u8) -> bool {
        self.acting.len() == usize::from(copies)
            && self.merging.is_empty()
            && self.acting.len() == self.target.len()
            && self.target.iter().all(|slice| self.acting.contains(slice) && self.in_sync.contains(slice))
    }
}
