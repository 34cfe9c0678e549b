//! What one restricted key may hold of this node and of the metadata store, over all its connections. `wire::access::share` has the rule.

use super::{RequestContext, Server, Session};
use crate::config::{CLIENT_REQUESTS_MAX, CONNS_MAX, OUTBOX_BYTES_MAX};
use consensus::bounds::LEASES_MAX;
use meta::txn::AdminError;
use meta::txn::edit::Purpose;
use meta::usage::Usage;
use reactor::{ClientPriority, ConnId, Env, Mono};
use std::collections::BTreeMap;
use wire::access::share::{self, restricted_key};
use wire::control::{MetaRequest, Write};

/// Bytes that may wait for all connections of one key that do not keep up.
const KEY_OUTBOX_BYTES_MAX: usize = 8 * OUTBOX_BYTES_MAX;
/// Keys of the metadata that all subscriptions of one key may cover, each counted once for every subscription.
const KEY_WATCHED_MAX: usize = 4 << 20;
/// Counts of leases are published in multiples of this, so that ordinary commands cause no write.
const LEASES_STEP: u64 = 64;
/// A record of a hold up to this size may always be rewritten, so that a disk which has been attached can be attached again.
const USUAL_HOLD_BYTES: usize = 512;

/// When each lease ends that a key has renewed through this node. Bounded by the keys' shares of `LEASES_MAX`.
#[derive(Default)]
pub(crate) struct KeyLeases(BTreeMap<String, BTreeMap<u64, Mono>>);

impl KeyLeases {
    /// Forgets the leases that have ended, and returns `NodeUsage::leases`.
    pub(crate) fn counts(&mut self, now: Mono) -> BTreeMap<String, u64> {
        self.0.retain(|_, leases| {
            leases.retain(|_, until| now < *until);
            !leases.is_empty()
        });

        let rounded =
            self.0.iter().map(|(key, leases)| (key, leases.len() as u64 / LEASES_STEP * LEASES_STEP));
        rounded.filter(|(_, count)| *count > 0).map(|(key, count)| (key.clone(), count)).collect()
    }

    /// Notes a renewal, unless the lease is new and beyond the key's share.
    fn keep(&mut self, context: &RequestContext<'_>, key: &str, lease: u64, ttl_ms: u64) -> bool {
        if self.0.get(key).is_none_or(|leases| !leases.contains_key(&lease)) {
            let others =
                context.mirror.accounts.published().iter().filter(|(node, _)| **node != context.node);
            let elsewhere = others.flat_map(|(_, usage)| &usage.leases).map(|(key, count)| (key, *count));
            let counts = elsewhere.chain(self.0.iter().map(|(key, leases)| (key, leases.len() as u64)));

            let all: u64 = counts.clone().map(|(_, count)| count).sum();
            let own: u64 = counts.filter(|(holder, _)| *holder == key).map(|(_, count)| count).sum();
            if !share::admits(LEASES_MAX as u64, all + 1, own + 1) {
                return false;
            }
        }

        self.0.entry(key.to_owned()).or_default().insert(lease, context.now.plus_ms(ttl_ms));
        true
    }
}

/// What a transaction adds that was admitted and is not answered yet. There is at most one for each request.
pub(super) struct PendingGrowth {
    request: (ConnId, u64),
    key: String,
    usage: Usage,
}

impl Session {
    fn restricted_key(&self) -> Option<&str> {
        restricted_key(self.accepted.caller())
    }
}

impl Server {
    pub(super) fn admit_client(&self, env: &mut dyn Env, conn: ConnId) -> bool {
        let Some(new) = self.sessions.get(&conn) else { return false };
        let holders = self.sessions.values().map(|session| (session.accepted.caller(), 1));
        let caller = new.accepted.caller();
        let priority =
            if caller.is_restricted() { ClientPriority::Control } else { ClientPriority::Administration };

        share::admits_caller(caller, CONNS_MAX, self.sessions.len(), holders)
            && env.admit_client(priority, self.sessions.len())
    }

    pub(super) fn admits_request(&self, asking: &Session) -> bool {
        let holders = self.sessions.values().map(|session| (session.accepted.caller(), session.requests));
        share::admits_caller(asking.accepted.caller(), CLIENT_REQUESTS_MAX, self.requests + 1, holders)
    }

    pub(super) fn admits_subscription(&self, conn: ConnId) -> bool {
        let Some(key) = self.sessions.get(&conn).and_then(Session::restricted_key) else { return true };
        let own = self.sessions.values().filter(|session| session.restricted_key() == Some(key));
        own.map(|session| session.shown.len()).sum::<usize>() <= KEY_WATCHED_MAX
    }

    /// The connections with unsent frames that are beyond their key's bound.
    pub(super) fn surplus_outboxes(&self) -> Vec<ConnId> {
        let mut by_key: BTreeMap<&str, usize> = BTreeMap::new();
        let mut surplus = Vec::new();
        for conn in &self.pending {
            let Some(session) = self.sessions.get(conn) else { continue };
            let Some(key) = session.restricted_key() else { continue };
            let bytes = by_key.entry(key).or_default();
            *bytes += session.outbox_bytes;
            if *bytes > KEY_OUTBOX_BYTES_MAX {
                surplus.push(*conn);
            }
        }
        surplus
    }

    /// Whether a lease or a hold, which a restricted key asks for without an edit, is within its share.
    pub(super) fn admit_direct(
        &mut self,
        context: &RequestContext<'_>,
        conn: ConnId,
        ticket: u64,
        request: &MetaRequest,
    ) -> bool {
        let Some(key) = self.sessions.get(&conn).and_then(Session::restricted_key) else { return true };
        let is_usual = |write: &Write| match write {
            Write::Put { key, value, lease: None } if key.starts_with(placement::key::HOLDS) => {
                value.len() <= USUAL_HOLD_BYTES && context.mirror.get(key).is_some()
            }
            _ => true,
        };

        match request {
            MetaRequest::LeaseKeep { lease, ttl_ms } => self.leases.keep(context, key, *lease, *ttl_ms),
            MetaRequest::Txn { writes, .. } if !writes.iter().all(is_usual) => {
                self.admit_writes(context, conn, ticket, Purpose::Upkeep, writes).is_ok()
            }
            _ => true,
        }
    }

    /// Checks writes against quotas and shares. What they add counts until `forget_growth`.
    pub(super) fn admit_writes(
        &mut self,
        context: &RequestContext<'_>,
        conn: ConnId,
        ticket: u64,
        purpose: Purpose,
        writes: &[Write],
    ) -> Result<(), AdminError> {
        let Some(key) = self.sessions.get(&conn).and_then(Session::restricted_key) else { return Ok(()) };
        let own = self.growth.iter().filter(|growth| growth.key == key);
        let mut pending = own.fold(Usage::default(), |sum, growth| sum.plus(growth.usage));

        // Of the transactions that create an image at the same time, only one succeeds.
        pending.images = 0;
        pending.volumes = 0;

        let accounts = &context.mirror.accounts;
        let demand = accounts.demand(context.mirror, context.view, writes);
        accounts.admit(context.view, key, purpose, &demand, pending)?;

        self.growth.push(PendingGrowth { request: (conn, ticket), key: key.to_owned(), usage: demand.total });
        Ok(())
    }

    pub(super) fn forget_growth(&mut self, conn: ConnId, ticket: u64) {
        if let Some(at) = self.growth.iter().position(|growth| growth.request == (conn, ticket)) {
            self.growth.swap_remove(at);
        }
    }
}
