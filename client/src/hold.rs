//! Images that only one client changes.
//!
//! To take one, the client raises the image's number in the metadata store and then tells it to the primary of every
//! placement group. A node refuses changes under a lower number, also those that waited, so nothing that the former holder
//! sent is made after that. Primaries of later epochs know the number from the store, whose changes reach them in order.
//!
//! As long as the holder lives there is a key bound to its lease. When that is gone others may take the image without asking.

use crate::core::{ClientCore, Requester};
use crate::error::{AdminError, IoError};
use crate::op::{AdminDone, AdminTicket, ImageHandle};
use crate::pin::Pin;
use crate::volume::RENEW_MS;
use placement::{Hold, Successor, key, pg_of};
use reactor::{Env, Mono, WallMs};
use wire::control::{Compare, KeyValue, MetaReply, MetaRequest, Write};
use wire::{HoldNumber, ImageId, ObjectId, Revision, SessionId, Status};

/// How long others take a holder for alive that says nothing. It does so three times as often.
pub(crate) const LEASE_MS: u64 = 6_000;
/// Placement groups whose primaries are told at once.
const TOLD_MAX: usize = 512;
/// Former hosts that are remembered of an image.
const PREVIOUS_HOLDERS_MAX: usize = 32;

/// The hosts from which an image has passed to another, each with the last number that it had; the latest first. A service that
/// restarts learns from this that its device was fenced. It has a key of its own, as older clients rewrite the hold's record.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct PreviousHolders(Vec<(String, HoldNumber)>);

impl PreviousHolders {
    /// It sorts behind the three keys that older clients read.
    pub fn key(id: ImageId) -> String {
        format!("{}/was", key::hold(id))
    }

    /// Whether a host had the image under this number or a later one, and then another host.
    pub fn has_lost(&self, host: &str, first: HoldNumber) -> bool {
        self.0.iter().any(|(former, last)| former == host && *last >= first)
    }

    fn among(items: &[KeyValue], id: ImageId) -> Self {
        let key = Self::key(id);
        let item = items.iter().find(|item| item.key == key);
        item.and_then(|item| serde_json::from_str(&item.value).ok()).unwrap_or_default()
    }

    /// Adds the host of a hold to those among the items.
    fn add(items: &[KeyValue], id: ImageId, hold: &Hold) -> Write {
        let (key, Self(mut all)) = (Self::key(id), Self::among(items, id));
        all.retain(|(host, _)| *host != hold.program.host);
        all.insert(0, (hold.program.host.clone(), hold.number));
        all.truncate(PREVIOUS_HOLDERS_MAX);
        Write::Put { key, value: serde_json::to_string(&Self(all)).unwrap_or_default(), lease: None }
    }
}

/// Which disk a user has had, and since when. A service keeps this through its own restarts, for `ClientCore::reopen`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct FencingToken {
    image: ImageId,
    /// The first number that can have been the user's. 0: it does not hold the image.
    first: HoldNumber,
    /// Missing in what version 0.3.0 has kept.
    #[serde(default)]
    pin: Option<Pin>,
}

impl FencingToken {
    /// Whether the user may go on with what its name leads to now.
    pub(crate) fn admits(&self, image: ImageId, now: Pin, is_snapshot: bool) -> Result<(), AdminError> {
        match self.pin {
            Some(pin) => pin.admits(now, is_snapshot),
            None if self.image == image => Ok(()),
            None => Err(AdminError::NotFound),
        }
    }
}

/// How a client holds an image.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Held {
    /// 0: not at all.
    pub(crate) number: HoldNumber,
    /// The revision that says so.
    pub(crate) since: Revision,
}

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

#[derive(Debug)]
enum AcquireStage {
    /// The store is asked who holds it.
    Asking,
    /// This client's lease is made or renewed. Then the hold, last changed at this revision, gets this number.
    Leasing(Revision, HoldNumber),
    /// It gets the number.
    Taking(HoldNumber),
    /// The map has yet to show it.
    Showing(HoldNumber),
    /// Primaries are told. An object of each placement group that is left.
    Telling(Vec<u64>),
}

/// An image on its way to be held.
#[derive(Debug)]
pub(crate) struct Taking {
    /// Of the opening.
    ticket: AdminTicket,
    id: ImageId,
    handle: ImageHandle,
    aim: HoldPurpose,
    deadline: Mono,
    step: AcquireStage,
    /// There was no room to tell the next primaries, or the image is still being given back.
    stalled: bool,
    /// The admission of another host, as the store has it.
    admitted_next: Option<String>,
    /// Notes the host that loses the image, if that is another one.
    former: Option<Write>,
    /// Refused if this host has lost the image since that number.
    unbroken_since: Option<HoldNumber>,
}

/// An object of each placement group of a pool.
fn one_of_each(mut object: ObjectId, pg_count: u32) -> Vec<u64> {
    let mut found = vec![None; pg_count as usize];
    let mut left = found.len();
    while left > 0 {
        if let Some(slot) = found.get_mut(pg_of(object, pg_count).index as usize)
            && slot.is_none()
        {
            *slot = Some(object.index);
            left -= 1;
        }
        object.index += 1;
    }
    found.into_iter().flatten().collect()
}

/// Says as long as its lease holds that this client lives.
fn alive(id: ImageId, session: SessionId) -> Write {
    Write::Put { key: key::holder_alive(id), value: session.to_string(), lease: Some(session.0) }
}

/// Says that again, unless somebody has taken the image since this revision.
pub(crate) fn still_alive(id: ImageId, revision: Revision, session: SessionId) -> MetaRequest {
    let compares = vec![Compare::ModRevision { key: key::hold(id), revision }];
    MetaRequest::Txn { compares, writes: vec![alive(id, session)] }
}

impl ClientCore {
    /// The fencing token of an image that has just been opened exclusively. The destination of a migration has yet to get its number.
    pub fn tenure_of(&self, handle: ImageHandle) -> Option<FencingToken> {
        self.fencing_token(handle).filter(|token| token.first > HoldNumber(0))
    }

    /// The same of an image or snapshot that has just been opened in any mode.
    pub fn fencing_token(&self, handle: ImageHandle) -> Option<FencingToken> {
        let state = self.io.images.get(self.io.images.index_of(handle.0)?)?;
        let first = match state.succession {
            Some(_) => HoldNumber(self.map.hold(state.id).map_or(0, |(hold, _)| hold.number.0) + 1),
            None => state.held.number,
        };
        Some(FencingToken { image: state.id, first, pin: self.pin_of(handle) })
    }

    /// Why an image that was opened without being held cannot be changed yet, if so.
    pub(crate) fn aim_of_sharing(&self, id: ImageId) -> Result<Option<HoldPurpose>, AdminError> {
        let is_foreign = |hold: &Hold| hold.session != self.session() || self.io.is_held_privately(id);
        match self.map.hold(id).filter(|(hold, _)| !hold.free && is_foreign(hold)) {
            Some((hold, _)) if self.map.holder_lives(id) && !self.is_former(hold) => Err(held(hold)),
            Some(_) => Ok(Some(HoldPurpose::Free)),
            None => Ok(None),
        }
    }

    pub(crate) fn start_taking(
        &mut self,
        env: &mut dyn Env,
        ticket: AdminTicket,
        (id, handle): (ImageId, ImageHandle),
        aim: HoldPurpose,
        deadline: Mono,
        token: Option<FencingToken>,
    ) {
        let unbroken_since = token.map(|token| token.first).filter(|first| *first > HoldNumber(0));

        // Another handle of this client's may have it, also one that is closed and has operations in flight.
        let is_sure = aim != HoldPurpose::Free
            && unbroken_since.is_none()
            && self.io.rivals(handle).is_empty()
            && self.takings.iter().all(|taking| taking.id != id);
        let held = self.io.held().find(|(image, _)| is_sure && *image == id);
        self.takings.push(Taking {
            ticket,
            id,
            handle,
            aim,
            deadline,
            step: AcquireStage::Asking,
            stalled: false,
            admitted_next: None,
            former: None,
            unbroken_since,
        });
        if let Some((_, held)) = held {
            self.io.hold(handle, held);
            return self.end_taking(env, ticket, Ok(()));
        }
        self.ask_for_holder(env, ticket);
    }

    fn taking(&mut self, ticket: AdminTicket) -> Option<&mut Taking> {
        self.takings.iter_mut().find(|taking| taking.ticket == ticket)
    }

    fn ask_for_holder(&mut self, env: &mut dyn Env, ticket: AdminTicket) {
        let Some(id) = self.taking(ticket).map(|taking| taking.id) else { return };
        // Until that is done the store might call this client the holder, and then nobody.
        let returning = self.requesters.values().any(|requester| *requester == Requester::Returning(id));
        let Some(taking) = self.taking(ticket) else { return };
        (taking.step, taking.stalled) = (AcquireStage::Asking, returning);
        if returning {
            return;
        }
        // With the sign of life, the successor and the former hosts.
        let request = MetaRequest::Range { prefix: key::hold(id), limit: 4 };
        self.call_for_taking(env, ticket, request);
    }

    fn call_for_taking(&mut self, env: &mut dyn Env, ticket: AdminTicket, request: MetaRequest) {
        match self.control.call(env, request, self.options.admin_timeout_ms) {
            Ok(call) => {
                self.requesters.insert(call, Requester::Taking(ticket));
            }
            Err(error) => self.end_taking(env, ticket, Err(error)),
        }
    }

    /// The store has answered.
    pub(crate) fn taking_answered(
        &mut self,
        env: &mut dyn Env,
        ticket: AdminTicket,
        result: Result<MetaReply, AdminError>,
    ) {
        let Some(taking) = self.taking(ticket) else { return };
        let (id, aim) = (taking.id, taking.aim);
        match (&taking.step, result) {
            // Whether it was done shows when the store is asked again.
            (
                AcquireStage::Taking(_),
                Err(AdminError::OutcomeUnknown) | Ok(MetaReply::CompareFailed { .. }),
            ) => {
                self.ask_for_holder(env, ticket);
            }
            (_, Err(error)) => self.end_taking(env, ticket, Err(error)),
            (AcquireStage::Asking, Ok(MetaReply::Range { items, .. })) => {
                self.judge_holder(env, ticket, &items)
            }
            (AcquireStage::Leasing(revision, number), Ok(_)) => {
                let (revision, number) = (*revision, *number);
                taking.step = AcquireStage::Taking(number);
                let (next, former) = (taking.admitted_next.take(), taking.former.take());
                let mut request = self.hold_as(env, id, revision, number, aim);
                if let MetaRequest::Txn { writes, .. } = &mut request {
                    writes.extend(former);
                }
                if let (HoldPurpose::Succeed, MetaRequest::Txn { writes, .. }) = (aim, &mut request) {
                    // The own admission is used up. That of the next migration is renewed, so that it holds against this holder.
                    let key = key::successor(id);
                    writes.push(match next {
                        Some(value) => Write::Put { key, value, lease: None },
                        None => Write::Delete { key },
                    });
                }
                self.call_for_taking(env, ticket, request);
            }
            (AcquireStage::Taking(number), Ok(MetaReply::Applied { .. })) => {
                taking.step = AcquireStage::Showing(*number);
                self.look_at_takings(env);
            }
            (_, Ok(_)) => {
                self.end_taking(env, ticket, Err(AdminError::Malformed { key: key::hold(id) }));
            }
        }
    }

    fn judge_holder(&mut self, env: &mut dyn Env, ticket: AdminTicket, items: &[KeyValue]) {
        let session = self.session();
        let Some((id, handle, aim)) =
            self.taking(ticket).map(|taking| (taking.id, taking.handle, taking.aim))
        else {
            return;
        };
        if let Some(first) = self.taking(ticket).and_then(|taking| taking.unbroken_since)
            && PreviousHolders::among(items, id).has_lost(&self.control.program().host, first)
        {
            return self.end_taking(env, ticket, Err(AdminError::Fenced));
        }
        let name = key::hold(id);
        let lives = items.iter().any(|item| item.key == key::holder_alive(id));
        let item = items.iter().find(|item| item.key == name);
        let known = item.map(|item| (serde_json::from_str::<Hold>(&item.value), item.mod_revision));
        let (admission, is_admitted) = (
            items.iter().find(|item| item.key == key::successor(id)),
            self.is_successor(items, id, env.wall()),
        );
        // Nobody has taken the image since this host was admitted.
        let is_next =
            is_admitted && admission.map(|item| item.mod_revision) >= item.map(|item| item.mod_revision);
        let yields = |hold: &Hold| match aim {
            HoldPurpose::TakeOver => true,
            HoldPurpose::Succeed => is_next || self.io.succeeds(handle, hold) || self.is_former(hold),
            HoldPurpose::Take | HoldPurpose::Free => self.is_former(hold),
        };
        let last = known.as_ref().and_then(|(hold, _)| hold.as_ref().ok());
        let former = last
            .filter(|hold| hold.program.host != self.control.program().host)
            .map(|hold| PreviousHolders::add(items, id, hold));
        let (revision, number) = match known {
            None => (Revision(0), HoldNumber(1)),
            Some((Err(_), _)) => {
                return self.end_taking(env, ticket, Err(AdminError::Malformed { key: name }));
            }
            // Taken already: the answer to that was lost.
            Some((Ok(hold), _)) if self.is_own(handle, &hold) && hold.free == (aim == HoldPurpose::Free) => {
                if let Some(taking) = self.taking(ticket) {
                    taking.step = AcquireStage::Showing(hold.number);
                }
                return self.look_at_takings(env);
            }
            Some((Ok(hold), _)) if lives && !hold.free && !yields(&hold) => {
                let admitted = aim == HoldPurpose::Take && is_admitted;
                if admitted {
                    self.io.succeed(handle, Some(&hold));
                }
                let result = if admitted { Ok(()) } else { Err(held(&hold)) };
                return self.end_taking(env, ticket, result);
            }
            // The source may be a successor itself that has not written yet.
            Some((Ok(hold), _)) if hold.free && aim == HoldPurpose::Take && is_next => {
                self.io.succeed(handle, None);
                return self.end_taking(env, ticket, Ok(()));
            }
            #[cfg(feature = "planted")]
            Some((Ok(hold), revision)) if self.options.bug == Some(crate::planted::Bug::RestartKeepsHold) => {
                (revision, hold.number)
            }
            Some((Ok(hold), revision)) => (revision, HoldNumber(hold.number.0 + 1)),
        };
        if let Some(taking) = self.taking(ticket) {
            taking.step = AcquireStage::Leasing(revision, number);
            taking.former = former;
            taking.admitted_next = admission.filter(|_| !is_admitted).map(|item| item.value.clone());
        }
        let request = MetaRequest::LeaseKeep { lease: session.0, ttl_ms: self.lease_ms() };
        self.call_for_taking(env, ticket, request);
    }

    /// Whether a hold is this client's, and no rival of this handle has it or is getting it.
    fn is_own(&self, handle: ImageHandle, hold: &Hold) -> bool {
        let gets_it = |taking: &Taking| matches!(taking.step, AcquireStage::Taking(number) | AcquireStage::Showing(number) if number == hold.number);
        let has_it = |rival: ImageHandle| {
            self.io.hold_of(rival) == hold.number
                || self.takings.iter().any(|taking| taking.handle == rival && gets_it(taking))
        };
        hold.session == self.session() && !self.io.rivals(handle).into_iter().any(has_it)
    }

    /// Whether this machine was admitted beside the holder.
    fn is_successor(&self, items: &[KeyValue], id: ImageId, now: WallMs) -> bool {
        let item = items.iter().find(|item| item.key == key::successor(id));
        let successor = item.and_then(|item| serde_json::from_str::<Successor>(&item.value).ok());
        let host = self.control.program().host;
        successor.is_some_and(|next| next.host == host && (next.lasts_ms.is_some() || now.0 < next.until_ms))
    }

    /// Whether the holder is this program's former self and has ended: nobody has to wait for its lease.
    fn is_former(&self, hold: &Hold) -> bool {
        (self.is_former)(&hold.program.host, hold.program.pid)
    }

    /// The transaction that makes this client the holder, or nobody.
    fn hold_as(
        &self,
        env: &dyn Env,
        id: ImageId,
        revision: Revision,
        number: HoldNumber,
        aim: HoldPurpose,
    ) -> MetaRequest {
        let free = aim == HoldPurpose::Free;
        let (session, program) = (self.session(), self.control.program());
        let hold = Hold { number, free, since_ms: env.wall().0, session, program };
        let alive = match free {
            true => Write::Delete { key: key::holder_alive(id) },
            false => alive(id, session),
        };
        let value = serde_json::to_string(&hold).unwrap_or_default();
        let writes = vec![Write::Put { key: key::hold(id), value, lease: None }, alive];
        MetaRequest::Txn { compares: vec![Compare::ModRevision { key: key::hold(id), revision }], writes }
    }

    /// Goes on with what waited for the map.
    pub(crate) fn look_at_takings(&mut self, env: &mut dyn Env) {
        let shown: Vec<(AdminTicket, HoldNumber)> = self
            .takings
            .iter()
            .filter_map(|taking| match taking.step {
                AcquireStage::Showing(number) => Some((taking.ticket, number)),
                _ => None,
            })
            .collect();
        for (ticket, number) in shown {
            let Some(taking) = self.takings.iter_mut().find(|taking| taking.ticket == ticket) else {
                continue;
            };
            let Some((hold, since)) = self.map.hold(taking.id).filter(|(hold, _)| hold.number >= number)
            else {
                continue;
            };
            if hold.number > number {
                let error = held(hold);
                self.end_taking(env, ticket, Err(error));
                continue;
            }
            let Some(image) = self.io.hold(taking.handle, Held { number, since }) else {
                continue;
            };

            let mut objects = Vec::new();
            for pool in image.pools().iter() {
                let index = image.pools().first_object_in(pool);
                let (_, pg_count) = image.pool_at(index);
                objects.extend(one_of_each(ObjectId { pool, image: taking.id, index }, pg_count));
            }
            taking.step = AcquireStage::Telling(objects);
            self.tell_next(env, ticket);
        }
    }

    /// Tells the number to the next primaries; with the last of them the image is this client's.
    fn tell_next(&mut self, env: &mut dyn Env, ticket: AdminTicket) {
        let now = env.now();
        let Some(taking) = self.takings.iter_mut().find(|taking| taking.ticket == ticket) else { return };
        let AcquireStage::Telling(left) = &mut taking.step else { return };
        if left.is_empty() {
            return self.end_taking(env, ticket, Ok(()));
        }
        let next = left.split_off(left.len().saturating_sub(TOLD_MAX));
        taking.stalled = !self.io.tell(now, taking.handle, &next);
        if taking.stalled {
            left.extend(next);
        }
    }

    /// Some primaries have heard the number, or cannot be told.
    pub(crate) fn told(&mut self, env: &mut dyn Env) {
        while let Some((handle, result)) = self.io.told.pop_front() {
            let Some(ticket) = self.takings.iter().find(|t| t.handle == handle).map(|t| t.ticket) else {
                continue;
            };
            match result {
                Ok(()) => self.tell_next(env, ticket),
                Err(IoError::Invalid) => self.end_taking(env, ticket, Err(AdminError::CannotHold)),
                Err(_) => self.end_taking(env, ticket, Err(AdminError::NoAnswer { last: Status::Unknown })),
            }
        }
    }

    fn end_taking(&mut self, env: &mut dyn Env, ticket: AdminTicket, result: Result<(), AdminError>) {
        let Some(place) = self.takings.iter().position(|taking| taking.ticket == ticket) else { return };
        let taking = self.takings.swap_remove(place);
        if result.is_err() {
            self.suspect_stray_hold(taking.id);
        }
        if taking.aim == HoldPurpose::Succeed {
            return self.end_succession(env, taking.handle, result);
        }
        let state = self.io.images.index_of(taking.handle.0).and_then(|index| self.io.images.get(index));
        // The contents were replaced while the image was being taken.
        let replaced = state.is_some_and(|state| state.replaced);
        let result = match result.and(if replaced { Err(AdminError::Fenced) } else { Ok(()) }) {
            Ok(()) if taking.aim == HoldPurpose::Free => {
                self.io.hold(taking.handle, Held::default());
                Ok(taking.handle)
            }
            Ok(()) => Ok(taking.handle),
            Err(error) => {
                if self.io.sharing.is_some() {
                    // The primaries of a stopped pool would be told for ever, once more for each attempt.
                    self.io.abandon(taking.handle);
                }
                self.forget_image(env, taking.handle);
                Err(error)
            }
        };
        if self.io.holds_volume() {
            let now = env.now();
            self.renew_lease(env, now);
        }
        self.admin_done.push_back(AdminDone::Opened { ticket, result });
    }

    /// Looks after time: gives up what took too long, renews the lease, gives back what is closed.
    pub(crate) fn keep_holds(&mut self, env: &mut dyn Env, now: Mono) {
        let late = |taking: &Taking| taking.deadline <= now;
        let late: Vec<AdminTicket> = self.takings.iter().filter(|t| late(t)).map(|t| t.ticket).collect();
        for ticket in late {
            let error = self.no_answer();
            self.end_taking(env, ticket, Err(error));
        }
        let stalled: Vec<AdminTicket> = self.takings.iter().filter(|t| t.stalled).map(|t| t.ticket).collect();
        for ticket in stalled {
            self.tell_next(env, ticket);
        }
        if self.io.held().next().is_some() && now >= self.lease_due {
            self.renew_lease(env, now);
        }
    }

    fn renew_lease(&mut self, env: &mut dyn Env, now: Mono) {
        let ttl_ms = self.lease_ms();
        self.lease_due = now.plus_ms(if self.io.holds_volume() { RENEW_MS } else { ttl_ms / 3 });
        let request = MetaRequest::LeaseKeep { lease: self.session().0, ttl_ms };
        // Without an answer it is asked again, at least two more times before the lease is over.
        if let Ok(call) = self.control.call(env, request, LEASE_MS / 3) {
            self.requesters.insert(call, Requester::Lease(now));
        }
    }

    /// The lease holds. Where it had ended meanwhile, and nobody has taken the image, others are told that its holder lives.
    pub(crate) fn lease_kept(&mut self, env: &mut dyn Env) {
        let session = self.session();
        let lost = self.io.held().filter(|(id, _)| !self.map.holder_lives(*id));
        let lost: Vec<(ImageId, Revision)> = lost.map(|(id, held)| (id, held.since)).collect();
        for (id, revision) in lost {
            self.call_unheard(env, still_alive(id, revision, session));
        }
    }

    /// Gives an image back that this client held, after its last operation.
    pub(crate) fn give_back(&mut self, env: &mut dyn Env) {
        while let Some((id, Held { number, since })) = self.io.given_back.pop_front() {
            let request = self.hold_as(env, id, since, number, HoldPurpose::Free);
            if let Ok(call) = self.control.call(env, request, self.options.admin_timeout_ms) {
                self.requesters.insert(call, Requester::Returning(id));
            }
        }
    }

    /// An image was given back: who waited to take it again goes on.
    pub(crate) fn returned(&mut self, env: &mut dyn Env, id: ImageId) {
        let waits = |taking: &&Taking| {
            taking.id == id && taking.stalled && matches!(taking.step, AcquireStage::Asking)
        };
        let waiting: Vec<AdminTicket> =
            self.takings.iter().filter(waits).map(|taking| taking.ticket).collect();
        waiting.into_iter().for_each(|ticket| self.ask_for_holder(env, ticket));
    }

    /// A request whose answer changes nothing.
    fn call_unheard(&mut self, env: &mut dyn Env, request: MetaRequest) {
        if let Ok(call) = self.control.call(env, request, self.options.admin_timeout_ms) {
            self.requesters.insert(call, Requester::Nobody);
        }
    }
}

/// Who holds an image, as the one who wanted it is told.
fn held(hold: &Hold) -> AdminError {
    let program = hold.program.clone();
    AdminError::Held {
        host: program.host,
        pid: program.pid,
        program: program.program,
        since_ms: hold.since_ms,
    }
}
