//! A peer's metadata requests, from their arrival to the answer: what its key allows, what the node answers by itself, and the
//! entry of the audit trail that goes with a change.
//!
//! A restricted key sends no transaction of its own making, but for those that take and give back an image. It sends an *edit*,
//! which this node plans from its own copy of the keys (`meta::txn::edit`).

use super::visibility::{Visibility, sees};
use super::{Server, Session};
use crate::config::{CLIENT_REQUESTS_MAX, CONN_REQUESTS_MAX};
use crate::mirror::Mirror;
use crate::view::{View, parse};
use meta::rates::ASK_RATES;
use meta::txn::join::Grant;
use meta::txn::{AdminError, edit, losses, names_pools};
use meta::{audit, pg_count, rights};
use placement::access::{ASK_CALLERS, ASK_EDIT, ASK_IMAGE, ASK_SECRETS, Connected};
use placement::{Feature, USERS, key};
use reactor::{ConnId, Mono, WallMs};
use serde::de::IgnoredAny;
use wire::access::{Caller, Denial, NodeSecrets};
use wire::control::{ControlMsg, KeyValue, MetaReply, MetaRequest, Role, Write};
use wire::{NodeId, Revision, Status};

/// The longest lease of a restricted key, in milliseconds: longer than the one that holds images.
const LEASE_MAX_MS: u64 = 10_000;
/// How long an edit waits for this node's copy to reach the store's revision, which need not have changed a key, in milliseconds.
const EDIT_WAIT_MS: u64 = 50;
/// How long the answer to a range waits for this node's copy to have its keys, in milliseconds.
const RANGE_WAIT_MS: u64 = 2_000;

/// The node, as requests need it.
pub struct Scene<'a> {
    pub node: NodeId,
    pub data_cores: u16,
    pub mirror: &'a Mirror,
    pub view: &'a View,
    pub secrets: Option<&'a NodeSecrets>,
    /// What its region has left for new keys, if it votes.
    pub free_bytes: Option<u64>,
    pub now: Mono,
    pub wall: WallMs,
}

/// What is done with the store's answer.
enum Continuation {
    /// It is passed on.
    Pass,
    /// The peer gets at most this many of the keys that it sees.
    Filter(u32),
    /// The node's copy is as new as the store: this edit is planned.
    Plan(String),
    /// Success of a transaction is told in these words, if there are any.
    Commit(Entry, Option<MetaReply>),
}

/// Where a transaction's entry of the audit trail is.
enum Entry {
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

/// What becomes of a request.
enum Next {
    Answer(MetaReply),
    Ask(MetaRequest, Continuation),
    Deny,
}

pub(super) fn one_item(key: &str, value: String, revision: Revision) -> MetaReply {
    let item = KeyValue { key: key.to_owned(), value, mod_revision: revision, lease: None };
    MetaReply::Range { revision, items: vec![item], more: false }
}

pub(super) fn json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).unwrap_or_default()
}

impl Session {
    fn actor(&self) -> audit::Actor {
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
    /// Takes a request. What the store is to be asked comes out of `take_asked`.
    pub fn request(&mut self, scene: &Scene<'_>, conn: ConnId, ticket: u64, request: MetaRequest) {
        let Some(session) = self.sessions.get(&conn) else { return };
        let next = match &request {
            MetaRequest::Range { prefix, limit } if prefix.starts_with(USERS) => {
                let is_seen = |key: &str| sees(&session.accepted, scene.view, key);
                Next::Answer(self.users(scene.node, scene.mirror, prefix, *limit, is_seen))
            }
            MetaRequest::Range { prefix, .. } if prefix == ASK_RATES => match session.accepted.caller() {
                Caller::Token => Next::Deny,
                _ => return self.readers.ask(scene, conn, ticket),
            },
            _ if session.requests >= CONN_REQUESTS_MAX
                || self.requests >= CLIENT_REQUESTS_MAX
                || !self.admits_request(session) =>
            {
                Next::Answer(MetaReply::failed(Status::Busy))
            }
            _ => self.judge(scene, session, request),
        };
        let next = match next {
            Next::Ask(request, _) if !self.admits_direct(scene, conn, ticket, &request) => {
                Next::Answer(MetaReply::failed(Status::NoSpace))
            }
            next => next,
        };

        self.requests += 1;
        self.sessions.entry(conn).and_modify(|session| session.requests += 1);
        self.go_on(conn, ticket, next);
    }

    fn judge(&self, scene: &Scene<'_>, session: &Session, request: MetaRequest) -> Next {
        let peer = &session.accepted;
        let (visibility, own_lease) = (Visibility::of(peer, scene.view), peer.session().0);
        let rights = if let Caller::Key(key) = peer.caller() { Some(&key.rights) } else { None };
        let has_lease = rights.is_some_and(|rights| rights.role.is_tenant());
        match (&request, visibility, rights) {
            (_, Some(Visibility::Node), _) => Next::Ask(request, Continuation::Pass),
            (MetaRequest::Range { prefix, .. }, ..) if prefix == ASK_SECRETS => {
                self.give_secrets(scene, session)
            }
            (_, None, None) => Next::Deny,
            (MetaRequest::Range { prefix, .. }, ..) if prefix == placement::quotas::ASK_USAGE => {
                let key = if let Caller::Key(key) = peer.caller() { Some(&**key) } else { None };
                let mut report = scene.mirror.accounts.report(scene.view, key);
                if visibility == Some(Visibility::Keyless) {
                    report.keys.clear();
                }
                Next::Answer(one_item(prefix, json(&report), scene.mirror.revision()))
            }
            (MetaRequest::Range { prefix, .. }, ..) if prefix == ASK_CALLERS => match rights {
                Some(rights) if rights.role.is_tenant() => Next::Deny,
                _ => Next::Answer(self.callers(scene)),
            },
            (MetaRequest::Range { prefix, .. }, Some(_), _) if prefix == pg_count::ASK_ROOM => {
                let room = scene.free_bytes.map(|free| pg_count::room_bytes(scene.view, free));
                Next::Answer(one_item(prefix, json(&room), scene.mirror.revision()))
            }
            (MetaRequest::Range { prefix, .. }, _, Some(rights)) if prefix.starts_with(ASK_IMAGE) => {
                let Some(Ok(image)) = prefix.strip_prefix(ASK_IMAGE).map(str::parse) else {
                    return Next::Deny;
                };
                let may = rights::may_open(scene.view, rights, image);
                Next::Answer(one_item(prefix, json(&may), scene.mirror.revision()))
            }
            (MetaRequest::Range { limit, .. }, Some(_), _) => {
                let then = Continuation::Filter(*limit);
                Next::Ask(request, then)
            }
            // With the caller's limit, `more` would tell of keys that it does not see.
            (MetaRequest::Range { prefix, limit }, None, _) => Next::Ask(
                MetaRequest::Range { prefix: prefix.clone(), limit: u32::MAX },
                Continuation::Filter(*limit),
            ),
            (MetaRequest::Txn { writes, .. }, Some(visibility), _) => {
                match writes.iter().all(|one| visibility.may_write(one)) {
                    true => self.audited(scene, session, request, None),
                    false => Next::Deny,
                }
            }
            (MetaRequest::Txn { compares, writes }, None, Some(rights)) => match writes.as_slice() {
                [Write::Put { key, value, .. }] if key == ASK_EDIT => {
                    let newest = MetaRequest::Range { prefix: key::CLUSTER.to_owned(), limit: 1 };
                    Next::Ask(newest, Continuation::Plan(value.clone()))
                }
                _ if rights::may_hold(scene.view, rights, peer.session(), compares, writes) => {
                    self.audited(scene, session, request, None)
                }
                _ => Next::Deny,
            },
            (MetaRequest::ChangeVoters { .. } | MetaRequest::CancelVoters, Some(_), _) => {
                self.note(scene, session, "asked to change", "the metadata voters");
                Next::Ask(request, Continuation::Pass)
            }
            (
                MetaRequest::LeaseKeep { lease, ttl_ms: ..=LEASE_MAX_MS }
                | MetaRequest::LeaseRevoke { lease },
                None,
                _,
            ) if has_lease && *lease == own_lease => Next::Ask(request, Continuation::Pass),
            (_, Some(_), _) | (MetaRequest::Voters, ..) => Next::Ask(request, Continuation::Pass),
            _ => Next::Deny,
        }
    }

    fn place(&self, scene: &Scene<'_>) -> (Revision, NodeId, u64) {
        self.entries.set(self.entries.get() + 1);
        (scene.mirror.revision(), scene.node, self.entries.get())
    }

    /// A transaction with its entry of the audit trail.
    fn audited(
        &self,
        scene: &Scene<'_>,
        session: &Session,
        bare: MetaRequest,
        done: Option<MetaReply>,
    ) -> Next {
        let MetaRequest::Txn { compares, writes } = &bare else { return Next::Deny };
        if !session.accepted.knows(Feature::NamesPools.hello_bit()) {
            if names_pools::depends_on_later_image(compares, scene.mirror.revision()) {
                return Next::Answer(MetaReply::failed(Status::NotActive));
            }
            if writes.iter().any(|write| {
                names_pools::needs_support(write, scene.mirror) || losses::needs_support(write, scene.mirror)
            }) {
                tracing::warn!(from = %session.accepted.from(), "refused: this program is too old for a volume with a names pool, lost data or newer kinds of export");
                return Next::Answer(MetaReply::failed(Status::WrongVersion));
            }
        }

        match audit::entry(scene.mirror, &session.actor(), writes, scene.wall.0, self.place(scene)) {
            Some(entry) => {
                let writes = writes.iter().cloned().chain([entry.clone()]).collect();
                Next::Ask(
                    MetaRequest::Txn { compares: compares.clone(), writes },
                    Continuation::Commit(Entry::Inside(entry, bare), done),
                )
            }
            None => Next::Ask(bare, Continuation::Commit(Entry::None, done)),
        }
    }

    /// An entry of its own, for what is no transaction.
    fn note(&self, scene: &Scene<'_>, session: &Session, action: &str, what: &str) {
        self.notes.borrow_mut().push(audit::note(
            &session.actor(),
            action,
            what,
            scene.wall.0,
            self.place(scene),
        ));
    }

    /// A host that joins gets the cluster's secret, once that is on record.
    fn give_secrets(&self, scene: &Scene<'_>, session: &Session) -> Next {
        let token = session.accepted.secret().filter(|_| *session.accepted.caller() == Caller::Token);
        let record = token.map(|token| format!("{}{token}", key::JOIN_TOKENS));
        let grant: Option<Grant> = record.and_then(|record| scene.mirror.get(&record)).and_then(parse);
        let holds = |grant: &Grant| {
            grant.uses_left != Some(0) && (grant.lasts_ms.is_some() || scene.wall.0 < grant.expires_ms)
        };
        let Some(secrets) = scene.secrets.filter(|_| grant.as_ref().is_some_and(holds)) else {
            return Next::Deny;
        };
        let entry =
            audit::note(&session.actor(), "got", "the cluster's secret", scene.wall.0, self.place(scene));
        let done = one_item(ASK_SECRETS, json(secrets), scene.mirror.revision());
        let txn = |writes| MetaRequest::Txn { compares: Vec::new(), writes };
        Next::Ask(
            txn(vec![entry.clone()]),
            Continuation::Commit(Entry::Inside(entry, txn(Vec::new())), Some(done)),
        )
    }

    fn callers(&self, scene: &Scene<'_>) -> MetaReply {
        let revision = scene.mirror.revision();
        let clients =
            self.sessions.iter().filter(|(_, one)| one.accepted.role() == Some(Role::Client) && !one.closing);
        let item = |(conn, Session { accepted, uses, .. }): (&ConnId, &Session)| {
            let key = if let Caller::Key(key) = accepted.caller() { Some(key.name.clone()) } else { None };
            let one = Connected {
                address: accepted.from(),
                program: uses.program.clone(),
                key,
                secret: accepted.secret(),
            };
            KeyValue {
                key: format!("{ASK_CALLERS}/{}", conn.0),
                value: json(&one),
                mod_revision: revision,
                lease: None,
            }
        };
        MetaReply::Range { revision, items: clients.map(item).collect(), more: false }
    }

    fn go_on(&mut self, conn: ConnId, ticket: u64, next: Next) {
        let reply = match next {
            Next::Ask(request, then) => {
                self.last_call += 1;
                self.calls.insert(self.last_call, Call { conn, ticket, then });
                return self.asked.push((self.last_call, request));
            }
            Next::Answer(reply) => reply,
            Next::Deny => {
                self.deny(conn);
                MetaReply::failed(Status::DENIED)
            }
        };
        self.forget_growth(conn, ticket);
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

    /// What the store is to be asked, each with the number that `reply` wants.
    pub fn take_asked(&mut self) -> Vec<(u64, MetaRequest)> {
        let writes = self.notes.take();
        if !writes.is_empty() {
            self.asked.push((0, MetaRequest::Txn { compares: Vec::new(), writes }));
        }
        std::mem::take(&mut self.asked)
    }

    /// The store has answered. The connection may be gone.
    pub fn reply(&mut self, scene: &Scene<'_>, number: u64, reply: MetaReply) {
        if let Some(call) = self.calls.remove(&number) {
            self.answered(scene, (call, reply, scene.now));
        }
    }

    /// Goes on with the answers that have waited for this node's copy of the keys.
    pub fn resume(&mut self, scene: &Scene<'_>) {
        std::mem::take(&mut self.waiting).into_iter().for_each(|answer| self.answered(scene, answer));
    }

    fn answered(&mut self, scene: &Scene<'_>, (call, reply, since): (Call, MetaReply, Mono)) {
        let Some(session) = self.sessions.get(&call.conn).filter(|session| !session.closing) else {
            return self.go_on(call.conn, call.ticket, Next::Answer(reply));
        };
        let peer = &session.accepted;
        // Rights go by the node's copy, which has to know the images that the answer speaks of.
        let (needed, wait_ms) = match (&call.then, &reply) {
            (Continuation::Filter(_), MetaReply::Range { items, .. }) if peer.caller().is_restricted() => {
                (items.iter().map(|item| item.mod_revision).max(), RANGE_WAIT_MS)
            }
            (Continuation::Plan(_), MetaReply::Range { revision, .. }) => (Some(*revision), EDIT_WAIT_MS),
            _ => (None, 0),
        };
        let lags = needed.is_some_and(|needed| scene.mirror.revision() < needed || !scene.mirror.is_ready());
        if lags && scene.now < since.plus_ms(wait_ms) {
            return self.waiting.push((call, reply, since));
        }
        let next = match (call.then, reply, peer.caller()) {
            (Continuation::Plan(json), MetaReply::Range { .. }, Caller::Key(key))
                if scene.mirror.is_ready() =>
            {
                let answer = edit::answer(scene.mirror, scene.view, &key.rights, &json, scene.wall.0);
                let refusal = serde_json::from_str::<Result<IgnoredAny, AdminError>>(&answer.reply);
                let is_denied = matches!(refusal, Ok(Err(AdminError::Denied { .. })));
                let done = one_item(ASK_EDIT, answer.reply, scene.mirror.revision());
                let next = match answer.txn {
                    Some(txn) => self.audited(scene, session, txn, Some(done)),
                    None => Next::Answer(done),
                };
                if is_denied {
                    self.deny(call.conn);
                }

                let admitted = answer.planned.map_or(Ok(()), |(purpose, writes)| {
                    self.admit_writes(scene, call.conn, call.ticket, purpose, &writes)
                });
                match admitted.map_err(edit::EditRefusal) {
                    Ok(()) => next,
                    refusal => {
                        Next::Answer(one_item(ASK_EDIT, self::json(&refusal), scene.mirror.revision()))
                    }
                }
            }
            // Nothing has been done, whatever became of the read.
            (Continuation::Plan(_), ..) => Next::Answer(MetaReply::failed(Status::NotActive)),
            (Continuation::Filter(_), ..) if lags => Next::Answer(MetaReply::failed(Status::NotActive)),
            (Continuation::Filter(limit), MetaReply::Range { revision, mut items, mut more }, caller) => {
                items.retain(|item| sees(peer, scene.view, &item.key));
                if caller.is_restricted() {
                    more |= items.len() > limit as usize;
                    items.truncate(limit as usize);
                }
                Next::Answer(MetaReply::Range { revision, items, more })
            }
            (Continuation::Commit(Entry::Inside(entry, bare), done), MetaReply::Failed { status }, _)
                if matches!(Status::from_u8(status), Status::NoSpace | Status::Invalid) =>
            {
                Next::Ask(bare, Continuation::Commit(Entry::After(entry), done))
            }
            (Continuation::Commit(entry, done), MetaReply::Applied { revision }, _) => {
                if let Entry::After(entry) = entry {
                    self.notes.get_mut().push(entry);
                }
                Next::Answer(match done {
                    Some(MetaReply::Range { items, more, .. }) => MetaReply::Range { revision, items, more },
                    _ => MetaReply::Applied { revision },
                })
            }
            (_, reply, _) => Next::Answer(reply),
        };
        self.go_on(call.conn, call.ticket, next);
    }
}
