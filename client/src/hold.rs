//! Images that only one client changes.
//!
//! To acquire one, the client raises the image's hold number in the metadata store, and then announces it to the primary of every
//! placement group. A node refuses changes under a lower number, also those that waited, so nothing that the former holder has sent
//! is made after that. Primaries of later epochs know the number from the store, whose changes reach them in order.
//!
//! As long as the holder lives there is a key bound to its lease. When that is gone others may take the image without asking,
//! except in a `grace` period or against a `reservation`.
//!
//! The store cannot tell two users of one client apart. So a *private* handle shares its hold with no other, and meets them as another
//! client would: it refuses them, succeeds them, or is fenced by them.
//!
//! # Invariants
//!
//! - A hold's record is changed only by a transaction that compares its revision, and each new holder has a higher number.
//! - No change is sent under a new number until every primary has acknowledged that number.
//! - A handle has at most one acquisition, and that has at most one call in flight.
//! - An acquisition does not read the record while this client is releasing the same image.

mod admission;
mod claim;
mod grace;
mod lease;
mod previous_holders;
mod records;
mod release;
mod reservation;
mod stored_admission;

pub(crate) use claim::{HoldClaim, HoldPurpose};
pub(crate) use lease::is_volume_at_risk;
pub use records::HoldRecords;

use crate::context::ClientContext;
use crate::control::{CallId, CallResult};
use crate::error::AdminError;
use crate::fence::{HoldGrant, HoldState};
use crate::image::OpenImage;
use crate::io::Announced;
use crate::op::{AdminDone, AdminTicket, ImageHandle};
use crate::options::OpenMode;
use crate::planted::Bug;
use admission::UsedAdmissions;
use claim::{ClaimRuling, Kinship};
use grace::GracePeriod;
use lease::HoldLease;
use placement::{Hold, key, pg_of};
use reactor::invariant::{OrBug, holds};
use reactor::{Env, Mono, OUTAGE_LOG};
use records::HoldChange;
use release::Releases;
use reservation::{ReservationWait, Reservations};
use std::collections::BTreeMap;
use wire::control::{KeyValue, MetaReply, MetaRequest};
use wire::{HoldNumber, ImageId, ObjectId, SessionId, Status};

/// Placement groups to whose primaries a number is announced at once.
const ANNOUNCE_BATCH: usize = 512;

/// See `ClientCore::set_former`.
type IsFormer = Box<dyn Fn(&str, u32) -> bool>;

/// The stages of an acquisition, in order.
enum AcquireStage {
    /// This client is still releasing the image. Until then the store might call it the holder, and then nobody.
    AwaitingRelease,
    /// The hold's records are being read.
    Reading,
    /// This holder is in its grace period, or its successor may reserve the image. The records are read again at the next tick.
    AwaitingHolder(Hold),
    /// This client's lease is being made or renewed. This change follows.
    Leasing(HoldChange),
    /// The record is getting this number.
    Writing(HoldNumber),
    /// The map has yet to show this number.
    AwaitingMap(HoldNumber),
    /// The primaries are learning the number. `objects` has one of each placement group that is left.
    Announcing { objects: Vec<u64>, awaits_room: bool },
}

struct Acquisition {
    claim: HoldClaim,
    stage: AcquireStage,
    reservation_wait: ReservationWait,
}

impl Acquisition {
    /// The number that the record may have already, and the handle not yet.
    fn pending_number(&self) -> Option<HoldNumber> {
        match self.stage {
            AcquireStage::Writing(number) | AcquireStage::AwaitingMap(number) => Some(number),
            _ => None,
        }
    }
}

/// The index of one object in each placement group of an image's pools.
fn one_object_per_pg(image: &OpenImage) -> Vec<u64> {
    let mut objects = Vec::new();
    for pool in image.pools().iter() {
        let mut object = ObjectId { pool, image: image.id, index: image.pools().first_object_in(pool) };
        let pg_count = image.pool_at(object.index).pg_count;

        let mut by_pg = vec![None; pg_count as usize];
        let mut missing = by_pg.len();
        while missing > 0 {
            if let Some(slot @ None) = by_pg.get_mut(pg_of(object, pg_count).index as usize) {
                *slot = Some(object.index);
                missing -= 1;
            }
            object.index += 1;
        }
        objects.extend(by_pg.into_iter().flatten());
    }
    objects
}

pub(crate) struct Holds {
    acquisitions: Vec<Acquisition>,
    /// The acquisitions' calls. One may outlive its acquisition, which has a deadline of its own.
    calls: BTreeMap<CallId, AdminTicket>,
    lease: HoldLease,
    releases: Releases,
    reservations: Reservations,
    admissions: UsedAdmissions,
    grace: GracePeriod,
    is_former: IsFormer,
}

impl Holds {
    pub(crate) fn new() -> Self {
        Self {
            acquisitions: Vec::new(),
            calls: BTreeMap::new(),
            lease: HoldLease::new(SessionId(0)),
            releases: Releases::default(),
            reservations: Reservations::default(),
            admissions: UsedAdmissions::default(),
            grace: GracePeriod::default(),
            is_former: Box::new(|_, _| false),
        }
    }

    pub(crate) fn start(&mut self, session: SessionId) {
        self.lease = HoldLease::new(session);
    }

    pub(crate) fn set_former(&mut self, is_former: IsFormer) {
        self.is_former = is_former;
    }

    pub(crate) fn has_calls(&self) -> bool {
        !self.calls.is_empty()
            || self.lease.has_calls()
            || self.releases.has_calls()
            || self.admissions.has_calls()
    }

    pub(crate) fn is_releasing(&self) -> bool {
        self.releases.in_flight().next().is_some()
            || self.reservations.is_cancelling()
            || self.admissions.has_calls()
    }

    /// See `ClientCore::expect_reopening`.
    pub(crate) fn expect_reopening(&mut self, image: &mut OpenImage) {
        image.leaves_hold = HoldState::Suspended;
        if image.fence.is_successor() {
            self.admissions.expect_reopening(image.id);
        }
    }

    /// See `ClientCore::spare_admission`.
    pub(crate) fn spare_admission(&mut self, id: ImageId) {
        self.admissions.spare(id);
    }

    /// What an image has to be claimed for before it can be used in this mode, if anything.
    pub(crate) fn purpose_for(
        &self,
        cx: &ClientContext,
        id: ImageId,
        mode: OpenMode,
    ) -> Result<Option<HoldPurpose>, AdminError> {
        match mode {
            OpenMode::Exclusive => Ok(Some(HoldPurpose::Take)),
            OpenMode::TakeOver => Ok(Some(HoldPurpose::TakeOver)),
            OpenMode::ReadWrite | OpenMode::Import => self.purpose_for_sharing(cx, id),
            OpenMode::ReadOnly | OpenMode::Maintenance | OpenMode::Removal | OpenMode::Successor => Ok(None),
        }
    }

    /// Who writes without a hold is refused by a holder that lives, and frees the image from one that has died.
    fn purpose_for_sharing(
        &self,
        cx: &ClientContext,
        id: ImageId,
    ) -> Result<Option<HoldPurpose>, AdminError> {
        let is_held_privately =
            cx.io.images.values().any(|image| image.id == id && image.is_private && image.fence.is_held());
        let is_foreign = |hold: &Hold| hold.session != cx.identity.session() || is_held_privately;
        let may_be_reserved = |hold: &Hold| {
            let is_destination = |host: &String| *host != hold.program.host && *host != cx.machine().host;
            cx.map.is_holder_alive(id) || cx.map.admitted_host(id).is_some_and(is_destination)
        };

        match cx.map.hold(id).filter(|(hold, _)| !hold.free && is_foreign(hold)) {
            Some((hold, _)) if cx.map.is_holder_alive(id) && !self.is_former_self(hold) => {
                Err(AdminError::held_by(hold))
            }
            Some(_) => Ok(Some(HoldPurpose::Free)),
            // Only the records say whose reservation this is.
            None if cx.map.hold(id).is_some_and(|(hold, _)| hold.free && may_be_reserved(hold)) => {
                Ok(Some(HoldPurpose::Free))
            }
            None => Ok(None),
        }
    }

    /// Starts an acquisition. Unless it is a successor's, `AdminDone::Opened` follows.
    pub(crate) fn acquire(&mut self, env: &mut dyn Env, cx: &mut ClientContext, claim: HoldClaim) {
        holds(self.acquisitions.iter().all(|other| other.claim.handle != claim.handle));

        // Another handle may have the hold already, also one that is closed and has operations in flight.
        let may_share = claim.purpose != HoldPurpose::Free
            && claim.unbroken_since.is_none()
            && cx.io.images.rivals(claim.handle).next().is_none()
            && self.acquisitions.iter().all(|other| other.claim.id != claim.id);
        self.acquisitions.push(Acquisition {
            claim,
            stage: AcquireStage::Reading,
            reservation_wait: ReservationWait::default(),
        });

        if may_share
            && let Some(grant) = cx.io.images.grant_of(claim.id)
            && let Some(image) = cx.io.images.by_handle_mut(claim.handle).or_bug()
        {
            image.fence.set_grant(grant);
            self.finish(env, cx, claim, Ok(()));
        } else {
            self.read_records(env, cx, claim);
        }
    }

    /// Continues with announcements that have ended, and releases the holds of images that have gone.
    #[inline]
    pub(crate) fn follow_data_path(&mut self, env: &mut dyn Env, cx: &mut ClientContext) {
        while let Some(announced) = cx.io.poll_announced() {
            self.on_announced(env, cx, announced);
        }
        self.releases.start_queued(env, cx);
    }

    /// Starts the acquisition of a successor whose first change has come.
    #[cold]
    pub(crate) fn start_succession(
        &mut self,
        env: &mut dyn Env,
        cx: &mut ClientContext,
        handle: ImageHandle,
    ) {
        // The handle may have gone with that change.
        let Some(image) = cx.io.images.by_handle(handle) else { return };
        let id = image.id;
        let first = image.fence.first_number();
        let claim = HoldClaim {
            ticket: cx.next_ticket(),
            id,
            handle,
            purpose: HoldPurpose::Succeed,
            deadline: env.now().plus_ms(cx.options.admin_timeout_ms),
            unbroken_since: Some(first),
            former_boot: None,
            is_new_user: false,
        };
        self.acquire(env, cx, claim);
    }

    /// Takes the result of any call, and ignores those of others.
    pub(crate) fn on_reply(
        &mut self,
        env: &mut dyn Env,
        cx: &mut ClientContext,
        call: CallId,
        result: &CallResult,
    ) {
        self.reservations.on_reply(call, result);
        self.admissions.on_reply(env, cx, call, result, &self.is_former);
        if let Some(ticket) = self.calls.remove(&call) {
            self.advance(env, cx, ticket, result);
        } else if let Some(grant) = self.lease.on_reply(env.now(), cx, call, result) {
            let being_freed = self.images_being_freed();
            self.lease.revive_holds(env, cx, &being_freed);
            self.reservations.write_missing(env, cx);
            self.releases.inquire_suspects(env, cx);
            self.lease.extend_volumes(env, cx, grant, &being_freed);
        } else if let Some(released) = self.releases.on_reply(env, cx, call, result) {
            let has_waited = |it: &Acquisition| {
                it.claim.id == released && matches!(it.stage, AcquireStage::AwaitingRelease)
            };
            for claim in self.claims_where(has_waited) {
                self.read_records(env, cx, claim);
            }
        }
    }

    /// Makes and cancels reservations, and ends admissions, as successors come and go.
    pub(crate) fn follow_successors(&mut self, env: &mut dyn Env, cx: &mut ClientContext) {
        self.admissions.update(env, cx);
        self.reservations.cancel_unused(env, cx);
        if self.reservations.note_missing(cx) {
            let now = env.now();
            self.lease.renew(env, cx, now);
        }
    }

    /// Continues with the acquisitions whose numbers the map shows now.
    pub(crate) fn follow_map(&mut self, env: &mut dyn Env, cx: &mut ClientContext) {
        self.grace.follow_map(env.now(), &cx.map);
        for claim in self.claims_where(|it| matches!(it.stage, AcquireStage::AwaitingMap(_))) {
            let Some(number) = self.find(claim.ticket).and_then(|it| it.pending_number()).or_bug() else {
                continue;
            };
            let Some((hold, revision)) = cx.map.hold(claim.id) else { continue };

            if hold.number > number {
                let error = AdminError::held_by(hold);
                self.finish(env, cx, claim, Err(error));
            } else if hold.number == number
                // A successor may have been closed meanwhile. Its acquisition then ends at the deadline.
                && let Some(image) = cx.io.images.by_handle_mut(claim.handle)
            {
                image.fence.set_grant(HoldGrant { number, revision });
                self.set_stage(
                    claim,
                    AcquireStage::Announcing { objects: one_object_per_pg(image), awaits_room: false },
                );
                self.announce_next(env, cx, claim);
            }
        }
    }

    /// Gives up what has taken too long, repeats what has found no room, and renews the lease.
    pub(crate) fn tick(&mut self, env: &mut dyn Env, cx: &mut ClientContext, now: Mono) {
        for claim in self.claims_where(|it| it.claim.deadline <= now) {
            let stage = self.find(claim.ticket).map(|it| &it.stage);
            let error = match stage {
                Some(AcquireStage::Announcing { .. }) if cx.control.is_up() => AdminError::PoolNotServing,
                Some(AcquireStage::AwaitingHolder(hold)) => AdminError::held_by(hold),
                _ => cx.control.timeout_error(),
            };
            self.finish(env, cx, claim, Err(error));
        }
        for claim in
            self.claims_where(|it| matches!(it.stage, AcquireStage::Announcing { awaits_room: true, .. }))
        {
            self.announce_next(env, cx, claim);
        }
        for claim in self.claims_where(|it| matches!(it.stage, AcquireStage::AwaitingHolder(_))) {
            self.read_records(env, cx, claim);
        }

        self.follow_successors(env, cx);
        let needs_lease = cx.io.images.grants().next().is_some() || !self.reservations.is_empty();
        if needs_lease && self.lease.is_due(now) {
            self.lease.renew(env, cx, now);
        }
    }
}

/// The steps of one acquisition.
impl Holds {
    fn claims_where(&self, is_meant: impl Fn(&Acquisition) -> bool) -> Vec<HoldClaim> {
        self.acquisitions.iter().filter(|it| is_meant(it)).map(|it| it.claim).collect()
    }

    /// Their handles have a grant only in order to announce its number. A sign of life would make them look reserved for a whole lease.
    fn images_being_freed(&self) -> Vec<ImageId> {
        let claims = self.claims_where(|it| it.claim.purpose == HoldPurpose::Free);
        claims.iter().map(|claim| claim.id).collect()
    }

    fn find(&mut self, ticket: AdminTicket) -> Option<&mut Acquisition> {
        self.acquisitions.iter_mut().find(|it| it.claim.ticket == ticket)
    }

    fn set_stage(&mut self, claim: HoldClaim, stage: AcquireStage) {
        if let Some(acquisition) = self.find(claim.ticket).or_bug() {
            acquisition.stage = stage;
        }
    }

    fn call(&mut self, env: &mut dyn Env, cx: &mut ClientContext, claim: HoldClaim, request: MetaRequest) {
        holds(self.calls.values().all(|ticket| *ticket != claim.ticket));
        match cx.call(env, request) {
            Ok(call) => {
                self.calls.insert(call, claim.ticket);
            }
            Err(error) => self.finish(env, cx, claim, Err(error)),
        }
    }

    fn read_records(&mut self, env: &mut dyn Env, cx: &mut ClientContext, claim: HoldClaim) {
        if self.releases.in_flight().any(|id| id == claim.id) {
            return self.set_stage(claim, AcquireStage::AwaitingRelease);
        }
        self.set_stage(claim, AcquireStage::Reading);
        self.call(env, cx, claim, HoldRecords::request(claim.id));
    }

    /// Takes the store's answer to an acquisition.
    fn advance(
        &mut self,
        env: &mut dyn Env,
        cx: &mut ClientContext,
        ticket: AdminTicket,
        result: &CallResult,
    ) {
        // The acquisition may have timed out before its call.
        let Some(acquisition) = self.find(ticket) else { return };
        let claim = acquisition.claim;

        match (&acquisition.stage, result) {
            // The records will show whose change was made.
            (
                AcquireStage::Writing(_),
                Err(AdminError::OutcomeUnknown) | Ok(MetaReply::CompareFailed { .. }),
            ) => {
                self.read_records(env, cx, claim);
            }
            (_, Err(error)) => self.finish(env, cx, claim, Err(error.clone())),
            (AcquireStage::Reading, Ok(MetaReply::Range { items, .. })) => {
                self.on_records(env, cx, claim, items)
            }
            (AcquireStage::Leasing(change), Ok(_)) => {
                let request = change.transaction(cx, env.wall());
                acquisition.stage = AcquireStage::Writing(change.number);
                self.call(env, cx, claim, request);
            }
            (AcquireStage::Writing(number), Ok(MetaReply::Applied { .. })) => {
                acquisition.stage = AcquireStage::AwaitingMap(*number);
                self.follow_map(env, cx);
            }
            (_, Ok(MetaReply::Failed { status })) if *status == Status::NoSpace as u8 => {
                self.finish(env, cx, claim, Err(AdminError::NoAnswer { last: Status::NoSpace }))
            }
            (_, Ok(_)) => {
                self.finish(env, cx, claim, Err(AdminError::Malformed { key: key::hold(claim.id) }))
            }
        }
    }

    fn on_records(
        &mut self,
        env: &mut dyn Env,
        cx: &mut ClientContext,
        claim: HoldClaim,
        items: &[KeyValue],
    ) {
        let records = HoldRecords { id: claim.id, items };
        let kinship_of = |hold: &Hold| self.kinship(env.now(), cx, claim.handle, &records, hold);
        let machine = claim.machine(&records, cx.machine());
        let mut ruling = claim.rule(&records, &machine, env.wall(), kinship_of);

        if cx.options.planted().has(Bug::RestartKeepsHold)
            && let Ok(ClaimRuling::Change(change)) = &mut ruling
            && let Ok(Some(last)) = records.hold()
        {
            change.number = last.hold.number;
        }

        match ruling {
            Ok(ClaimRuling::Change(mut change)) => {
                change.is_private =
                    cx.io.images.by_handle(claim.handle).is_some_and(|image| image.is_private);
                self.set_stage(claim, AcquireStage::Leasing(change));
                let request = self.lease.prepare_request(cx);
                self.call(env, cx, claim, request);
            }
            Ok(ClaimRuling::Granted(number)) => {
                self.set_stage(claim, AcquireStage::AwaitingMap(number));
                self.follow_map(env, cx);
            }
            Ok(ClaimRuling::Admitted(hold)) => {
                if let Some(image) = cx.io.images.by_handle_mut(claim.handle) {
                    image.fence.become_successor(Some(&hold));
                }
                self.admissions.add(&records);
                self.finish(env, cx, claim, Ok(()));
                self.follow_successors(env, cx);
            }
            Ok(ClaimRuling::Undecided(hold)) => {
                if let Some(acquisition) = self.find(claim.ticket).or_bug() {
                    acquisition.reservation_wait.start(env.now(), cx.options.admin_timeout_ms);
                    acquisition.stage = AcquireStage::AwaitingHolder(hold);
                }
            }
            Err(error) => self.finish(env, cx, claim, Err(error)),
        }
    }

    fn kinship(
        &self,
        now: Mono,
        cx: &ClientContext,
        handle: ImageHandle,
        records: &HoldRecords,
        hold: &Hold,
    ) -> Kinship {
        let is_acquiring = |rival: ImageHandle| {
            self.acquisitions
                .iter()
                .any(|it| it.claim.handle == rival && it.pending_number() == Some(hold.number))
        };
        let images = &cx.io.images;
        let is_of_rival = images
            .rivals(handle)
            .any(|(rival, image)| image.fence.number() == hold.number || is_acquiring(rival));

        // Another leader of a volume is as good as the last one.
        let is_disk = images.by_handle(handle).is_some_and(|image| !image.is_volume);

        Kinship {
            is_self: hold.session == cx.identity.session() && !is_of_rival,
            is_former_self: self.is_former_self(hold),
            is_predecessor: images.by_handle(handle).is_some_and(|image| image.fence.is_successor_of(hold)),
            is_own_sign_of_life: records.is_kept_alive_by(cx.identity.session())
                && images.rivals(handle).next().is_none(),
            has_grace: is_disk && self.grace.protects(now, &cx.map, records),
            is_admission_abandoned: records.is_admission_abandoned(&cx.machine(), &self.is_former),
            is_succeeded_by_rival: images
                .rivals(handle)
                .any(|(_, rival)| rival.fence.is_successor() && !rival.is_closing),
            is_reservation_overdue: self
                .acquisitions
                .iter()
                .any(|it| it.claim.handle == handle && it.reservation_wait.is_over(now)),
        }
    }

    fn is_former_self(&self, hold: &Hold) -> bool {
        (self.is_former)(&hold.program.host, hold.program.pid)
    }

    /// Announces the number to the next primaries. After the last of them the image is this client's.
    fn announce_next(&mut self, env: &mut dyn Env, cx: &mut ClientContext, claim: HoldClaim) {
        let Some(acquisition) = self.find(claim.ticket).or_bug() else { return };
        // A batch of a successor's earlier acquisition may end at any stage of the next.
        let AcquireStage::Announcing { objects, awaits_room } = &mut acquisition.stage else { return };
        if objects.is_empty() {
            return self.finish(env, cx, claim, Ok(()));
        }

        let batch = objects.split_off(objects.len().saturating_sub(ANNOUNCE_BATCH));
        *awaits_room = cx.io.announce_hold(env.now(), claim.handle, &batch).is_err();
        if *awaits_room {
            objects.extend(batch);
        }
    }

    #[cold]
    fn on_announced(&mut self, env: &mut dyn Env, cx: &mut ClientContext, announced: Announced) {
        // The acquisition may have timed out before its batch ended.
        let Some(claim) = self.claims_where(|it| it.claim.handle == announced.handle).pop() else { return };
        match announced.result {
            Ok(()) => self.announce_next(env, cx, claim),
            Err(_) => {
                let error = cx.control.timeout_error();
                self.finish(env, cx, claim, Err(error));
            }
        }
    }

    fn finish(
        &mut self,
        env: &mut dyn Env,
        cx: &mut ClientContext,
        claim: HoldClaim,
        result: Result<(), AdminError>,
    ) {
        let Some(at) = self.acquisitions.iter().position(|it| it.claim.ticket == claim.ticket).or_bug()
        else {
            return;
        };
        self.acquisitions.swap_remove(at);
        log_claim(cx, claim, &result);
        if result.is_err() {
            self.releases.suspect(cx, claim.id);
        }

        if claim.purpose == HoldPurpose::Succeed {
            return end_succession(env, cx, claim.handle, &result);
        }
        end_opening(env, cx, claim, result);

        // A volume can be used only from the next renewal on.
        if cx.io.images.holds_volume() {
            let now = env.now();
            self.lease.renew(env, cx, now);
        }
    }
}

/// Services compete for volumes all the time, and log themselves who leads.
fn log_claim(cx: &ClientContext, claim: HoldClaim, result: &Result<(), AdminError>) {
    let Some(image) = cx.io.images.by_handle(claim.handle).filter(|image| !image.is_volume) else { return };
    let outcome = match claim.purpose {
        HoldPurpose::Take => "taken an image",
        HoldPurpose::TakeOver => "taken an image over",
        HoldPurpose::Succeed => "taken an image from the source of its migration",
        HoldPurpose::Free => "freed an image from a former holder",
    };

    match result {
        Ok(()) => {
            tracing::info!(target: OUTAGE_LOG, image = %claim.id, hold = %image.fence.number(), "this client has {outcome}")
        }
        Err(error) => {
            tracing::info!(target: OUTAGE_LOG, image = %claim.id, "this client has not {outcome}: {error}")
        }
    }
}

/// Reports an opening that has waited for its claim, and closes its handle if it has failed.
fn end_opening(
    env: &mut dyn Env,
    cx: &mut ClientContext,
    claim: HoldClaim,
    mut result: Result<(), AdminError>,
) {
    if result.is_ok()
        && let Some(image) = cx.io.images.by_handle_mut(claim.handle)
    {
        if image.is_replaced {
            result = Err(AdminError::Fenced);
        } else if claim.purpose == HoldPurpose::Free {
            image.fence.set_grant(HoldGrant::default());
        }
    }

    if result.is_err() {
        // Announcements to a stopped pool would continue for ever, once more for each attempt. And the next opening must not share a
        // hold that not all primaries know.
        cx.io.abandon(claim.handle);
        cx.io.images.drop_grant(claim.handle);
        cx.close_image(env, claim.handle);
    }
    cx.report(AdminDone::Opened { ticket: claim.ticket, result: result.map(|()| claim.handle) });
}

/// A successor's image is this client's now, or another's, or nobody could say.
fn end_succession(
    env: &mut dyn Env,
    cx: &mut ClientContext,
    handle: ImageHandle,
    result: &Result<(), AdminError>,
) {
    // The caller may have closed the handle meanwhile.
    let Some(index) = cx.io.images.index_of(handle) else { return };
    let Some(image) = cx.io.images.get_mut(index).or_bug() else { return };
    match result {
        Ok(()) => image.fence.complete_succession(),
        Err(AdminError::Held { .. } | AdminError::Fenced) => {
            image.fence.lose_succession();
            cx.io.fail_fenced_changes(env, &[index]);
        }
        Err(_) => image.fence.restart_succession(),
    }
}
