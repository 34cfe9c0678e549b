//! A peer's metadata requests, from their arrival to the answer: what its key allows, what the node answers by itself, and the
//! entry of the audit trail that goes with a change.
//!
//! A restricted key sends no transaction of its own making, but for those that take and give back an image. It sends an *edit*,
//! which this node plans from its own copy of the keys (`meta::txn::edit`).

use super::selections::SumsReply;
use super::visibility::{Visibility, sees};
use super::{Server, Session, queries, selections};
use crate::config::{CLIENT_REQUESTS_MAX, CONN_REQUESTS_MAX};
use crate::observe::health::HealthMonitor;
use crate::observe::mirror::Mirror;
use crate::periods::{EDIT_WAIT_MS, RANGE_WAIT_MS, RESTRICTED_LEASE_MAX_MS, SELECT_WAIT_MS};
use crate::view::View;
use meta::restored::record_json;
use meta::txn::{AdminError, edit};
use meta::{audit, rights};
use placement::{USERS, key};
use reactor::invariant::{OrBug, holds, impossible};
use reactor::{ConnId, Mono, WallMs};
use serde::de::IgnoredAny;
use wire::access::{Caller, Denial, NodeSecrets, Rights};
use wire::control::{ControlMsg, KeyValue, MetaReply, MetaRequest, Write};
use wire::query::{Query, QueryRight};
use wire::{NodeId, Revision, Status};

/// The number under which entries of the audit trail are submitted that nobody waits for. No call has it.
const AUDIT_NOTES_CALL: u64 = 0;

/// The node's state, as far as requests need it.
pub struct RequestContext<'a> {
    pub node: NodeId,
    pub data_cores: u16,
    pub mirror: &'a Mirror,
    pub view: &'a View,
    pub secrets: Option<&'a NodeSecrets>,
    /// What its region has left for new keys, if it votes.
    pub free_bytes: Option<u64>,
    /// What has the sums, if it follows its own voter.
    pub(crate) health: Option<&'a HealthMonitor>,
    pub has_lease: bool,
    pub now: Mono,
    pub wall: WallMs,
}

/// What is done with the store's answer.
pub(super) enum Continuation {
    /// It is passed on.
    Pass,
    /// The peer gets at most this many of the keys that it sees.
    Filter(u32),
    /// The node's copy is as new as the store: this edit is planned.
    Plan(String),
    /// The same for this selection, which is answered.
    Select(String),
    /// A transaction. If it succeeds, the peer gets this reply in place of the store's, if there is one.
    Commit(AuditEntry, Option<MetaReply>),
}

/// Where a transaction's entry of the audit trail is.
pub(super) enum AuditEntry {
    None,
    /// In the transaction. If that is too much for the store, this one is sent in its place.
    Inside(Write, MetaRequest),
    /// It follows by itself, if there is room.
    After(Write),
}

/// A request that the store has.
pub(super) struct Call {
    conn: ConnId,
    ticket: u64,
    then: Continuation,
}

/// The store's reply to a call.
pub(super) struct CallReply {
    call: Call,
    reply: MetaReply,
    received: Mono,
}

/// What becomes of a request.
pub(super) enum Disposition {
    Answer(MetaReply),
    Submit(MetaRequest, Continuation),
    Deny,
}

impl RequestContext<'_> {
    /// Answers a query that the node computes itself, as a range of one key.
    pub(super) fn answer(&self, key: &str, value: &impl serde::Serialize) -> Disposition {
        Disposition::Answer(one_item(key, record_json(value), self.mirror.revision()))
    }
}

pub(super) fn one_item(key: &str, value: String, revision: Revision) -> MetaReply {
    let item = KeyValue { key: key.to_owned(), value, mod_revision: revision, lease: None };
    MetaReply::Range { revision, items: vec![item], more: false }
}

/// Any read yields the store's revision, which the mirror should reach before it is used.
pub(super) fn read_of_revision() -> MetaRequest {
    MetaRequest::Range { prefix: key::CLUSTER.to_owned(), limit: 1 }
}

impl Session {
    pub(super) fn actor(&self) -> audit::Actor {
        let key = match self.accepted.caller() {
            Caller::Keyless => "no key",
            Caller::Node => "root on a node",
            Caller::Token => "join token",
            Caller::Key(key) => &key.name,
        };
        audit::Actor {
            key: key.to_owned(),
            address: self.accepted.from(),
            program: self.uses.program.clone(),
            caller: self.uses.caller,
        }
    }
}

impl Server {
    /// Takes a request. What the store is to be asked comes out of `take_submissions`.
    pub fn on_request(
        &mut self,
        context: &RequestContext<'_>,
        conn: ConnId,
        ticket: u64,
        request: MetaRequest,
    ) {
        let Some(session) = self.sessions.get(&conn).or_bug() else { return };
        let query =
            if let MetaRequest::Range { prefix, .. } = &request { Query::parse(prefix) } else { None };
        let is_busy = session.requests >= CONN_REQUESTS_MAX
            || self.requests >= CLIENT_REQUESTS_MAX
            || !self.admits_request(session);

        // The first of these need nothing of the store, and so are answered however busy that is.
        let next = match (&request, query) {
            (MetaRequest::Range { prefix, limit }, _) if prefix.starts_with(USERS) => {
                let is_seen = |key: &str| sees(&session.accepted, context.view, key);
                Disposition::Answer(self.users(context.node, context.mirror, prefix, *limit, is_seen))
            }
            (_, Some((Query::Rates, _))) => match session.accepted.caller() {
                Caller::Token => Disposition::Deny,
                _ => return self.readers.on_query(context, conn, ticket),
            },
            (_, Some((Query::WantLeader, number))) => {
                if let Ok(volume) = number.parse()
                    && sees(&session.accepted, context.view, &key::image(volume))
                {
                    self.wanted.add(context.view, volume, context.now);
                }
                Disposition::Answer(selections::declined(context))
            }
            _ if is_busy => Disposition::Answer(MetaReply::failed(Status::Busy)),
            (MetaRequest::Range { prefix, .. }, Some((Query::Sums, _))) => {
                match selections::sums(context, session, prefix) {
                    SumsReply::Final(reply) => Disposition::Answer(reply),
                    SumsReply::Pending(reply) => {
                        self.wants_sums = true;
                        Disposition::Answer(reply)
                    }
                    SumsReply::Forward => Disposition::Submit(request, Continuation::Pass),
                }
            }
            _ => self.authorize(context, session, request),
        };

        let next = match next {
            Disposition::Submit(request, _) if !self.admit_direct(context, conn, ticket, &request) => {
                Disposition::Answer(MetaReply::failed(Status::NoSpace))
            }
            next => next,
        };

        self.requests += 1;
        self.sessions.entry(conn).and_modify(|session| session.requests += 1);
        self.dispatch(conn, ticket, next);
    }

    /// Decides a request by the peer's rights.
    fn authorize(
        &self,
        context: &RequestContext<'_>,
        session: &Session,
        request: MetaRequest,
    ) -> Disposition {
        let visibility = Visibility::of(&session.accepted, context.view);
        match (visibility, session.accepted.caller(), request) {
            (Some(Visibility::Node), _, request) => Disposition::Submit(request, Continuation::Pass),
            (.., MetaRequest::Range { prefix, limit }) => {
                self.authorize_range(context, session, visibility, prefix, limit)
            }
            (None, Caller::Token | Caller::Keyless | Caller::Node, _) => Disposition::Deny,
            (Some(visibility), _, request) => {
                self.authorize_unrestricted(context, session, visibility, request)
            }
            (None, Caller::Key(key), request) => {
                self.authorize_restricted(context, session, &key.rights, request)
            }
        }
    }

    /// Some prefixes are queries that the node answers itself. `visibility` is `None` for a restricted key.
    fn authorize_range(
        &self,
        context: &RequestContext<'_>,
        session: &Session,
        visibility: Option<Visibility>,
        prefix: String,
        limit: u32,
    ) -> Disposition {
        let caller = session.accepted.caller();
        if let Some(answer) = self.answer_query(context, session, visibility, &prefix) {
            return answer;
        }
        if !queries::has_right(QueryRight::Reader, caller, visibility) {
            return Disposition::Deny;
        }

        // With a restricted caller's own limit, `more` would reveal keys that it does not see.
        let store_limit = if visibility.is_some() { limit } else { u32::MAX };
        Disposition::Submit(MetaRequest::Range { prefix, limit: store_limit }, Continuation::Filter(limit))
    }

    fn authorize_unrestricted(
        &self,
        context: &RequestContext<'_>,
        session: &Session,
        visibility: Visibility,
        request: MetaRequest,
    ) -> Disposition {
        match &request {
            MetaRequest::Txn { writes, .. } if writes.iter().all(|write| visibility.may_write(write)) => {
                self.audited(context, session, request, None)
            }
            MetaRequest::Txn { .. } => Disposition::Deny,
            MetaRequest::ChangeVoters { .. } | MetaRequest::CancelVoters => {
                self.add_audit_note(context, session, "asked to change", "the metadata voters");
                Disposition::Submit(request, Continuation::Pass)
            }
            _ => Disposition::Submit(request, Continuation::Pass),
        }
    }

    fn authorize_restricted(
        &self,
        context: &RequestContext<'_>,
        session: &Session,
        rights: &Rights,
        request: MetaRequest,
    ) -> Disposition {
        let own = session.accepted.session();
        match &request {
            MetaRequest::Txn { compares, writes } => match writes.as_slice() {
                [Write::Put { key, value, .. }] if key == Query::Edit.key() => {
                    Disposition::Submit(read_of_revision(), Continuation::Plan(value.clone()))
                }
                _ if rights::may_hold(context.view, rights, own, compares, writes) => {
                    self.audited(context, session, request, None)
                }
                _ => Disposition::Deny,
            },
            MetaRequest::LeaseKeep { lease, ttl_ms: ..=RESTRICTED_LEASE_MAX_MS }
            | MetaRequest::LeaseRevoke { lease }
                if rights.role.is_tenant() && *lease == own.0 =>
            {
                Disposition::Submit(request, Continuation::Pass)
            }
            MetaRequest::Voters => Disposition::Submit(request, Continuation::Pass),
            _ => Disposition::Deny,
        }
    }

    /// What makes the key of the next entry of the audit trail unique.
    pub(super) fn next_audit_place(&self, context: &RequestContext<'_>) -> (Revision, NodeId, u64) {
        self.audit_count.set(self.audit_count.get() + 1);
        (context.mirror.revision(), context.node, self.audit_count.get())
    }

    /// A transaction with its entry of the audit trail.
    fn audited(
        &self,
        context: &RequestContext<'_>,
        session: &Session,
        bare: MetaRequest,
        done: Option<MetaReply>,
    ) -> Disposition {
        let MetaRequest::Txn { compares, writes } = &bare else {
            impossible();
            return Disposition::Deny;
        };

        match audit::entry(
            context.mirror,
            &session.actor(),
            writes,
            context.wall.0,
            self.next_audit_place(context),
        ) {
            Some(entry) => {
                let writes = writes.iter().cloned().chain([entry.clone()]).collect();
                Disposition::Submit(
                    MetaRequest::Txn { compares: compares.clone(), writes },
                    Continuation::Commit(AuditEntry::Inside(entry, bare), done),
                )
            }
            None => Disposition::Submit(bare, Continuation::Commit(AuditEntry::None, done)),
        }
    }

    /// An entry of its own, for what is not a transaction.
    fn add_audit_note(&self, context: &RequestContext<'_>, session: &Session, action: &str, what: &str) {
        self.audit_notes.borrow_mut().push(audit::note(
            &session.actor(),
            action,
            what,
            context.wall.0,
            self.next_audit_place(context),
        ));
    }

    fn dispatch(&mut self, conn: ConnId, ticket: u64, next: Disposition) {
        let reply = match next {
            Disposition::Submit(request, then) => {
                self.last_call += 1;
                self.calls.insert(self.last_call, Call { conn, ticket, then });
                return self.submissions.push((self.last_call, request));
            }
            Disposition::Answer(reply) => reply,
            Disposition::Deny => {
                self.deny(conn);
                MetaReply::failed(Status::DENIED)
            }
        };

        self.forget_growth(conn, ticket);
        holds(self.requests > 0);
        self.requests = self.requests.saturating_sub(1);
        if let Some(session) = self.sessions.get_mut(&conn) {
            session.requests = session.requests.saturating_sub(1);
            self.send_msg(conn, &ControlMsg::MetaReply { ticket, reply });
        }
    }

    pub(super) fn deny(&mut self, conn: ConnId) {
        if let Some(session) = self.sessions.get(&conn) {
            self.gate.denials.add(Denial::NoRight, session.accepted.from());
        }
    }

    /// What the store is to be asked, each with the number to pass to `on_reply`.
    pub fn take_submissions(&mut self) -> Vec<(u64, MetaRequest)> {
        let writes = self.audit_notes.take();
        if !writes.is_empty() {
            self.submissions.push((AUDIT_NOTES_CALL, MetaRequest::Txn { compares: Vec::new(), writes }));
        }
        std::mem::take(&mut self.submissions)
    }

    /// Takes the store's reply. The connection may be gone.
    pub fn on_reply(&mut self, context: &RequestContext<'_>, number: u64, reply: MetaReply) {
        if number != AUDIT_NOTES_CALL
            && let Some(call) = self.calls.remove(&number).or_bug()
        {
            self.continue_call(context, CallReply { call, reply, received: context.now });
        }
    }

    /// Continues with the replies that have waited for the mirror.
    pub fn resume(&mut self, context: &RequestContext<'_>) {
        for reply in std::mem::take(&mut self.deferred) {
            self.continue_call(context, reply);
        }
    }

    /// Audits the transaction of an edit, and checks it against the key's quotas.
    fn admit_edit(
        &mut self,
        context: &RequestContext<'_>,
        conn: ConnId,
        ticket: u64,
        answer: edit::EditResponse,
    ) -> Disposition {
        let outcome = serde_json::from_str::<Result<IgnoredAny, AdminError>>(&answer.reply);
        if matches!(outcome, Ok(Err(AdminError::Denied { .. }))) {
            self.deny(conn);
        }

        let Some(session) = self.sessions.get(&conn).or_bug() else { return Disposition::Deny };
        let done = one_item(Query::Edit.key(), answer.reply, context.mirror.revision());
        let next = match answer.txn {
            Some(txn) => self.audited(context, session, txn, Some(done)),
            None => Disposition::Answer(done),
        };

        if let Some((purpose, writes)) = answer.planned
            && let Err(error) = self.admit_writes(context, conn, ticket, purpose, &writes)
        {
            return context.answer(Query::Edit.key(), &Err::<(), _>(error));
        }
        next
    }

    fn continue_call(
        &mut self,
        context: &RequestContext<'_>,
        CallReply { call, reply, received }: CallReply,
    ) {
        let Some(session) = self.sessions.get(&call.conn).filter(|session| !session.closing) else {
            return self.dispatch(call.conn, call.ticket, Disposition::Answer(reply));
        };

        let peer = &session.accepted;
        // Rights go by the node's copy, which has to know the images that the answer speaks of.
        let (needed, wait_ms) = match (&call.then, &reply) {
            (Continuation::Filter(_), MetaReply::Range { items, .. }) if peer.caller().is_restricted() => {
                (items.iter().map(|item| item.mod_revision).max(), RANGE_WAIT_MS)
            }
            (Continuation::Plan(_), MetaReply::Range { revision, .. }) => (Some(*revision), EDIT_WAIT_MS),
            (Continuation::Select(_), MetaReply::Range { revision, .. }) => (Some(*revision), SELECT_WAIT_MS),
            _ => (None, 0),
        };

        let lags =
            needed.is_some_and(|needed| context.mirror.revision() < needed || !context.mirror.is_ready());
        if lags && context.now < received.plus_ms(wait_ms) {
            return self.deferred.push(CallReply { call, reply, received });
        }

        let next = match (call.then, reply, peer.caller()) {
            (Continuation::Plan(json), MetaReply::Range { .. }, Caller::Key(key))
                if context.mirror.is_ready() =>
            {
                let answer = edit::answer(context.mirror, context.view, &key.rights, &json, context.wall.0);
                self.admit_edit(context, call.conn, call.ticket, answer)
            }
            // Nothing has been done, whatever became of the read.
            (Continuation::Plan(_), ..) => Disposition::Answer(MetaReply::failed(Status::NotActive)),
            (Continuation::Select(prefix), MetaReply::Range { .. }, _) => {
                queries::answer_selection(context, session, &prefix, lags)
            }
            (Continuation::Filter(_), ..) if lags => {
                Disposition::Answer(MetaReply::failed(Status::NotActive))
            }
            (Continuation::Filter(limit), MetaReply::Range { revision, mut items, mut more }, caller) => {
                items.retain(|item| sees(peer, context.view, &item.key));
                if caller.is_restricted() {
                    more |= items.len() > limit as usize;
                    items.truncate(limit as usize);
                }
                Disposition::Answer(MetaReply::Range { revision, items, more })
            }
            (
                Continuation::Commit(AuditEntry::Inside(entry, bare), done),
                MetaReply::Failed { status },
                _,
            ) if matches!(Status::from_u8(status), Status::NoSpace | Status::Invalid) => {
                Disposition::Submit(bare, Continuation::Commit(AuditEntry::After(entry), done))
            }
            (Continuation::Commit(entry, done), MetaReply::Applied { revision }, _) => {
                if let AuditEntry::After(entry) = entry {
                    self.audit_notes.get_mut().push(entry);
                }
                Disposition::Answer(match done {
                    Some(MetaReply::Range { items, more, .. }) => MetaReply::Range { revision, items, more },
                    _ => MetaReply::Applied { revision },
                })
            }
            (_, reply, _) => Disposition::Answer(reply),
        };
        self.dispatch(call.conn, call.ticket, next);
    }
}
