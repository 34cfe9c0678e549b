//! The queries that the node answers by itself (`wire::query`), as far as they depend on the caller's rights.

use super::requests::{AuditEntry, Continuation, Disposition, one_item, read_of_revision};
use super::visibility::Visibility;
use super::{RequestContext, Server, Session, selections};
use crate::view::parse;
use meta::clock::{CLOCK, ClockReading};
use meta::restored::record_json;
use meta::txn::Keys;
use meta::txn::join::Grant;
use meta::{audit, pg_count, rights};
use placement::access::Connected;
use placement::key;
use reactor::ConnId;
use wire::access::Caller;
use wire::control::{KeyValue, MetaReply, MetaRequest, Role};
use wire::query::{Query, QueryRight};

/// `visibility` is `None` for a restricted caller.
pub(super) fn has_right(right: QueryRight, caller: &Caller, visibility: Option<Visibility>) -> bool {
    let key = if let Caller::Key(key) = caller { Some(key) } else { None };
    let is_reader = visibility.is_some() || key.is_some();

    match right {
        QueryRight::Reader => is_reader,
        QueryRight::Key => key.is_some(),
        QueryRight::NonTenant => is_reader && !key.is_some_and(|key| key.rights.role.is_tenant()),
        QueryRight::Unrestricted => visibility.is_some(),
        QueryRight::Admin => visibility == Some(Visibility::Admin),
        QueryRight::JoinToken => *caller == Caller::Token,
    }
}

/// Answers a query that has waited for the mirror to reach the store's revision. `lags` says that it has not.
pub(super) fn answer_selection(
    context: &RequestContext<'_>,
    session: &Session,
    prefix: &str,
    lags: bool,
) -> Disposition {
    let declined = || Disposition::Answer(selections::declined(context));
    match Query::parse(prefix) {
        Some((Query::ImageChanges, _)) => context.answer(prefix, &context.view.image_changes()),
        _ if lags => declined(),
        Some((Query::ImageTotals, _)) => context.answer(prefix, &context.view.image_totals()),
        Some((Query::ImageSearch, _)) => selections::search(context, session, prefix)
            .map_or_else(declined, |found| context.answer(prefix, &found)),
        _ => Disposition::Answer(selections::answer(context, session, prefix)),
    }
}

impl Server {
    /// `None` if the range is not a query that this caller gets an answer to. The store then finds no key for it.
    pub(super) fn answer_query(
        &self,
        context: &RequestContext<'_>,
        session: &Session,
        visibility: Option<Visibility>,
        prefix: &str,
    ) -> Option<Disposition> {
        let (query, argument) = Query::parse(prefix)?;
        let caller = session.accepted.caller();
        if !has_right(query.right(), caller, visibility) {
            return query.denies().then_some(Disposition::Deny);
        }

        let key = if let Caller::Key(key) = caller { Some(&**key) } else { None };
        Some(match query {
            Query::Callers => Disposition::Answer(self.callers(context)),
            Query::Secrets => self.give_secrets(context, session),
            Query::KeyCount => context.answer(prefix, &context.view.access.keys().count()),
            Query::Room => {
                let room = context.free_bytes.map(|free| pg_count::room_bytes(context.view, free));
                context.answer(prefix, &room)
            }
            Query::ImageRights => match argument.parse() {
                Ok(image) => context.answer(prefix, &rights::may_open(context.view, &key?.rights, image)),
                Err(_) => Disposition::Deny,
            },
            Query::Usage => {
                let mut report = context.mirror.accounts.answer(context.view, key, prefix)?;
                if visibility == Some(Visibility::Keyless) {
                    report.keys.clear();
                }
                context.answer(prefix, &report)
            }
            Query::Select | Query::ImageSearch | Query::ImageTotals | Query::ImageChanges => {
                Disposition::Submit(read_of_revision(), Continuation::Select(prefix.to_owned()))
            }
            // `on_request` has taken the first three, and an edit is not a range.
            Query::Rates | Query::WantLeader | Query::Sums | Query::Edit => return None,
        })
    }

    /// A host that joins gets the cluster's secret, once that is on record.
    fn give_secrets(&self, context: &RequestContext<'_>, session: &Session) -> Disposition {
        let token = session.accepted.secret();
        let record = token.map(|token| format!("{}{token}", key::JOIN_TOKENS));
        let grant: Option<Grant> = record.and_then(|record| context.mirror.get(&record)).and_then(parse);

        // The token's countdown stands still while the cluster is down, so the date has to be checked too.
        let clocks = Keys::of(context.mirror, &[CLOCK, key::NODES, key::STATS].map(str::to_owned));
        let reading = ClockReading::of(&clocks, context.wall.0).ok().filter(|reading| reading.is_current);
        let date_ms = reading.map_or(context.wall.0, |reading| reading.date_ms);

        let is_valid = |grant: &Grant| grant.uses_left != Some(0) && date_ms < grant.expires_ms;
        let Some(secrets) = context.secrets.filter(|_| grant.as_ref().is_some_and(is_valid)) else {
            return Disposition::Deny;
        };

        let entry = audit::note(
            &session.actor(),
            "got",
            "the cluster's secret",
            context.wall.0,
            self.next_audit_place(context),
        );
        let done = one_item(Query::Secrets.key(), record_json(secrets), context.mirror.revision());
        let txn = |writes| MetaRequest::Txn { compares: Vec::new(), writes };
        Disposition::Submit(
            txn(vec![entry.clone()]),
            Continuation::Commit(AuditEntry::Inside(entry, txn(Vec::new())), Some(done)),
        )
    }

    fn callers(&self, context: &RequestContext<'_>) -> MetaReply {
        let revision = context.mirror.revision();
        let clients = self
            .sessions
            .iter()
            .filter(|(_, client)| client.accepted.role() == Some(Role::Client) && !client.closing);
        let item = |(conn, Session { accepted, uses, .. }): (&ConnId, &Session)| {
            let key = if let Caller::Key(key) = accepted.caller() { Some(key.name.clone()) } else { None };
            let client = Connected {
                address: accepted.from(),
                program: uses.program.clone(),
                key,
                secret: accepted.secret(),
            };

            KeyValue {
                key: Query::Callers.with(format_args!("/{}", conn.0)),
                value: record_json(&client),
                mod_revision: revision,
                lease: None,
            }
        };
        MetaReply::Range { revision, items: clients.map(item).collect(), more: false }
    }
}
