//! The rule for who may take an image from whom.

use super::previous_holders::PreviousHolders;
use super::records::{HoldChange, HoldRecords, put};
use crate::error::AdminError;
use crate::op::{AdminTicket, ImageHandle};
use placement::{Hold, key};
use reactor::{Mono, WallMs};
use wire::control::Write;
use wire::{HoldNumber, ImageId};

/// What the image is taken for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HoldPurpose {
    /// For this client, unless another one that lives holds it.
    Take,
    /// For this client, whoever holds it.
    TakeOver,
    /// For this client, with the first change of an image that is open: from the holder that it succeeds.
    Succeed,
    /// For everybody: its holder has died.
    Free,
}

/// A handle's wish for the hold of its image.
#[derive(Clone, Copy)]
pub(crate) struct HoldClaim {
    /// The ticket of the opening, which ends with the claim. A successor's ticket is never reported.
    pub ticket: AdminTicket,
    pub id: ImageId,
    pub handle: ImageHandle,
    pub purpose: HoldPurpose,
    pub deadline: Mono,
    /// The claim is refused if this host has lost the image since it had this number.
    pub unbroken_since: Option<HoldNumber>,
}

/// How the last holder is related to the handle that claims the image.
#[derive(Clone, Copy)]
pub(super) struct Kinship {
    /// It is this client, and no rival of the handle.
    pub is_self: bool,
    /// It was this program and has ended, so nobody has to wait for its lease.
    pub is_former_self: bool,
    /// It is the source of the migration that the handle was opened for.
    pub is_predecessor: bool,
}

/// How a claim that is not refused goes on.
pub(super) enum ClaimRuling {
    /// The record has to be changed.
    Change(HoldChange),
    /// The record says what the claim wants already, as after a transaction whose answer was lost.
    Granted(HoldNumber),
    /// The handle is admitted as the successor of this hold.
    Admitted(Hold),
}

impl HoldClaim {
    /// Decides the claim of a client on `host`.
    pub(super) fn rule(
        &self,
        records: &HoldRecords,
        host: &str,
        now: WallMs,
        kinship_of: impl Fn(&Hold) -> Kinship,
    ) -> Result<ClaimRuling, AdminError> {
        if self.unbroken_since.is_some_and(|first| records.previous_holders().has_lost(host, first)) {
            return Err(AdminError::Fenced);
        }
        let Some(hold) = records.hold()? else {
            return Ok(ClaimRuling::Change(self.change(records, None, host, now)));
        };

        let kinship = kinship_of(&hold);
        if kinship.is_self && hold.free == (self.purpose == HoldPurpose::Free) {
            return Ok(ClaimRuling::Granted(hold.number));
        }

        let is_admitted = records.admits(host, now);
        let is_next = is_admitted && records.is_admission_fresh();
        let must_yield = match self.purpose {
            HoldPurpose::TakeOver => true,
            HoldPurpose::Succeed => is_next || kinship.is_predecessor || kinship.is_former_self,
            HoldPurpose::Take | HoldPurpose::Free => kinship.is_former_self,
        };
        let is_in_the_way = records.is_holder_alive() && !hold.free && !must_yield;

        // The source of a migration may be a successor itself that has not written yet. The hold is free then.
        if self.purpose == HoldPurpose::Take && (is_in_the_way && is_admitted || hold.free && is_next) {
            return Ok(ClaimRuling::Admitted(hold));
        }
        if is_in_the_way {
            return Err(AdminError::held_by(&hold));
        }
        Ok(ClaimRuling::Change(self.change(records, Some(&hold), host, now)))
    }

    /// Takes the image under the next number.
    fn change(&self, records: &HoldRecords, last: Option<&Hold>, host: &str, now: WallMs) -> HoldChange {
        let mut writes = Vec::new();
        if let Some(last) = last.filter(|last| last.program.host != host) {
            writes.push(put(PreviousHolders::key(self.id), &records.previous_holders().with(last)));
        }

        if self.purpose == HoldPurpose::Succeed {
            // This host's admission is used up. That of the next migration is written again, so that it holds against this holder.
            let key = key::successor(self.id);
            writes.push(match records.admission().filter(|_| !records.admits(host, now)) {
                Some(next) => Write::Put { key, value: next.value.clone(), lease: None },
                None => Write::Delete { key },
            });
        }

        HoldChange {
            id: self.id,
            revision: records.revision(),
            number: number_after(last),
            is_free: self.purpose == HoldPurpose::Free,
            writes,
        }
    }
}

/// The number that an image's next holder gets.
pub(crate) fn number_after(last: Option<&Hold>) -> HoldNumber {
    HoldNumber(last.map_or(0, |hold| hold.number.0) + 1)
}
