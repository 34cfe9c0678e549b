//! The rule for who may take an image from whom.

use super::previous_holders::PreviousHolders;
use super::records::{HoldChange, HoldRecords, put};
use crate::error::AdminError;
use crate::fence::{HoldState, number_after};
use crate::op::{AdminTicket, ImageHandle};
use crate::stored_hold::{Machine, StoredHold, boot_checksum};
use placement::{Hold, key};
use reactor::{Mono, WallMs};
use wire::control::Write;
use wire::{HoldNumber, ImageId, Revision, SessionId};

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
    /// See `FencingToken::with_boot_id`.
    pub former_boot: Option<u32>,
    /// See `UserHistory::New`.
    pub is_new_user: bool,
}

/// How the last holder is related to the handle that claims the image.
#[derive(Clone, Copy, Default)]
pub(super) struct Kinship {
    /// It is this client, and no rival of the handle.
    pub is_self: bool,
    /// It was this program and has ended, so nobody has to wait for its lease.
    pub is_former_self: bool,
    /// It is the source of the migration that the handle was opened for.
    pub is_predecessor: bool,
    /// Its sign of life, or the reservation after it, is this client's, and the handle has no rival.
    pub is_own_sign_of_life: bool,
    /// It may live even without a sign of life: see `grace`.
    pub has_grace: bool,
    /// This host's admission beside it is abandoned: see `admission`.
    pub is_admission_abandoned: bool,
    /// A rival of the handle is its successor already.
    pub is_succeeded_by_rival: bool,
    /// Its successor has had the time to reserve the image: see `ReservationWait`.
    pub is_reservation_overdue: bool,
}

/// How a claim that is not refused continues.
pub(super) enum ClaimRuling {
    /// The record has to be changed.
    Change(HoldChange),
    /// The record says what the claim wants already, as after a transaction whose answer was lost.
    Granted(HoldNumber),
    /// The handle is admitted as the successor of this hold.
    Admitted(Hold),
    /// This holder may yet show that it lives, or its successor may reserve the image.
    Undecided(Hold),
}

impl HoldClaim {
    /// The claimant's machine. If the last hold is from its former boot, the reboot counts as a restart of the service.
    pub(super) fn machine(&self, records: &HoldRecords, present: Machine) -> Machine {
        match records.hold() {
            Ok(Some(StoredHold { boot_id: Some(boot_id), .. }))
                if Some(boot_checksum(&boot_id)) == self.former_boot =>
            {
                Machine { boot_id: Some(boot_id), ..present }
            }
            _ => present,
        }
    }

    /// Decides the claim of a client on `machine`.
    pub(super) fn rule(
        &self,
        records: &HoldRecords,
        machine: &Machine,
        now: WallMs,
        kinship_of: impl Fn(&Hold) -> Kinship,
    ) -> Result<ClaimRuling, AdminError> {
        if self.unbroken_since.is_some_and(|first| records.is_fenced(machine, first, now)) {
            return Err(AdminError::Fenced);
        }
        let Some(last) = records.hold()? else {
            return Ok(ClaimRuling::Change(self.change(records, None, machine, now)));
        };

        let hold = &last.hold;
        let kinship = kinship_of(hold);
        if kinship.is_self && !last.suspended && !hold.free && self.purpose != HoldPurpose::Free {
            return Ok(ClaimRuling::Granted(hold.number));
        }

        // The admission names only a host, so it would also let in the other programs there.
        if self.purpose == HoldPurpose::Take && kinship.is_succeeded_by_rival {
            return Err(records.refusal_by_destination(hold));
        }

        // A live holder on another machine of the same name has not ended, whatever its process ID means here.
        let has_ended =
            kinship.is_former_self && !(records.has_sign_of_life() && last.is_of_other_boot(machine));
        let is_too_late = self.is_new_user && kinship.is_admission_abandoned;
        let is_admitted = records.admits(&machine.host, now) && !is_too_late;
        let is_next = is_admitted && records.is_admission_fresh();
        let is_reserved = records.is_reserved(hold);
        let is_present_user = self.unbroken_since.is_some() || kinship.is_own_sign_of_life;

        // A source whose service has restarted may come back without a token.
        let may_be_source = last.is_on(machine) && !hold.free && !self.is_new_user;
        let defers_to_destination =
            records.expects_destination(hold, now) && !(is_admitted || is_present_user || may_be_source);

        // A source that had not written since its own migration takes the image when it returns, but is not a new user.
        let is_source =
            is_admitted && last.tenure.zip(self.unbroken_since).is_some_and(|(own, first)| own < first);

        let must_yield = match self.purpose {
            HoldPurpose::TakeOver => true,
            // A reservation refuses only new users.
            _ if hold.free => is_present_user,
            _ if is_reserved => is_present_user || may_be_source,
            HoldPurpose::Succeed => is_next || is_source || kinship.is_predecessor || has_ended,
            HoldPurpose::Take | HoldPurpose::Free => has_ended && !defers_to_destination,
        };
        let is_in_the_way = records.has_sign_of_life() && !must_yield;

        // The source of a migration may be a successor itself that has not written yet, or its service may be restarting or silent.
        let is_vacant = hold.free || last.suspended || is_reserved;
        let may_have_source = is_vacant || !last.is_on(machine);
        if self.purpose == HoldPurpose::Take && (is_in_the_way && is_admitted || may_have_source && is_next) {
            return Ok(ClaimRuling::Admitted(last.hold));
        }
        if is_in_the_way {
            return Err(records.refusal_by(hold));
        }
        if kinship.is_self && hold.free && self.purpose == HoldPurpose::Free {
            return Ok(ClaimRuling::Granted(hold.number));
        }

        let awaits_holder = kinship.has_grace && !is_vacant;
        let awaits_reservation = defers_to_destination && !kinship.is_reservation_overdue;

        // The hold that a rollback leaves is of no session.
        if (awaits_holder || awaits_reservation) && !must_yield && hold.session != SessionId(0) {
            return Ok(ClaimRuling::Undecided(last.hold));
        }
        Ok(ClaimRuling::Change(self.change(records, Some(&last), machine, now)))
    }

    /// Takes the image under the next number.
    fn change(
        &self,
        records: &HoldRecords,
        last: Option<&StoredHold>,
        machine: &Machine,
        now: WallMs,
    ) -> HoldChange {
        let mut writes = Vec::new();
        if let Some(last) = last.filter(|last| !last.is_on(machine)) {
            writes.push(put(PreviousHolders::key(self.id), &records.previous_holders().with(&last.hold)));
        }

        let next_migration = records.admission().filter(|_| !records.admits(&machine.host, now));
        let mut admission_revision = None;
        if self.purpose == HoldPurpose::Succeed {
            admission_revision = Some(records.admission().map_or(Revision(0), |item| item.mod_revision));

            // This host's admission is used up. That of the next migration is written again, so that it holds against this holder.
            let key = key::successor(self.id);
            writes.push(match next_migration {
                Some(next) => Write::Put { key, value: next.value.clone(), lease: None },
                None => Write::Delete { key },
            });
        }

        // To the destination of a migration, its source is not a new user: neither when it returns, nor when it first writes.
        let is_known_user = self.unbroken_since.is_some();
        let continues = |last: &&StoredHold| {
            if last.is_on(machine) {
                is_known_user || !last.hold.free
            } else {
                is_known_user && next_migration.is_some()
            }
        };
        let number = number_after(last.map(|last| &last.hold));

        HoldChange {
            id: self.id,
            revision: records.revision(),
            number,
            state: if self.purpose == HoldPurpose::Free { HoldState::Free } else { HoldState::Held },
            tenure: last.filter(continues).map_or(Some(number), |last| last.tenure),
            is_private: false,
            writes,
            admission_revision,
        }
    }
}

impl HoldRecords<'_> {
    /// How the claim of a new user on `machine` would be refused now, if it shares its hold with nobody. Nothing is claimed.
    pub fn predict_refusal(
        &self,
        machine: &Machine,
        now: WallMs,
        has_ended: impl Fn(&str, u32) -> bool,
    ) -> Option<AdminError> {
        // The rule looks at neither ticket, handle nor deadline.
        let claim = HoldClaim {
            ticket: AdminTicket(0),
            id: self.id,
            handle: ImageHandle(0),
            purpose: HoldPurpose::Take,
            deadline: Mono(0),
            unbroken_since: None,
            former_boot: None,
            is_new_user: true,
        };
        let kinship_of = |hold: &Hold| Kinship {
            is_former_self: has_ended(&hold.program.host, hold.program.pid),
            is_admission_abandoned: self.is_admission_abandoned(machine, &has_ended),
            ..Kinship::default()
        };
        claim.rule(self, machine, now, kinship_of).err()
    }
}
