//! Makes sessions and downloads hold at all services, as a load balancer needs it.
//!
//! Where a cluster has several services, the one that issues a ticket also publishes a `record` of it. Another service adopts the
//! ticket when it meets the token. Each renews the record while the session is alive there, and a logout removes it for all.

mod record;

use crate::answer::ApiError;
use crate::sessions::{Digest, Sessions, Ticket, TokenKind};
use crate::viewer::connect_with_timeout;
use crate::workers::{PermitPools, acquire, semaphore, spawn_worker};
use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, Contact};
use placement::files::SERVICES;
use reactor::Mono;
use reactor::session::LeaseHolder;
use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use wire::access::{Key, KeyRole};
use wire::control::MetaRequest;

/// How long a service trusts that no other has ended a session.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long a request waits for that check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// How many threads may run for each purpose.
const WORKERS_MAX: usize = 4;

pub(crate) struct SharedSessions {
    local: RefCell<Sessions>,
    publications: PermitPools,
    /// Anybody can cause a lookup, so those have permits of their own.
    lookups: Arc<Semaphore>,
    upkeep: Arc<Semaphore>,
    /// These only schedule renewals. A logout at any service revokes a lease, so `redeem` relies on none and reads the record.
    leases: RefCell<BTreeMap<Digest, LeaseHolder>>,
    /// The origin of their clock.
    started: Instant,
}

enum Lookup {
    Found(record::SharedTicket),
    Missing { has_other_services: bool },
}

async fn call<T: Send + 'static>(
    permits: &Arc<Semaphore>,
    own: Contact,
    work: impl FnOnce(&mut Cluster) -> Result<T, Error> + Send + 'static,
) -> Result<T, ApiError> {
    let permit = acquire(permits, "sessions to check").await?;
    spawn_worker(permit, move || work(&mut connect_with_timeout(&own)?)).await
}

fn has_other_services(cluster: &mut Cluster) -> Result<bool, Error> {
    Ok(cluster.range(SERVICES)?.len() > 1)
}

fn ended(kind: TokenKind) -> ApiError {
    match kind {
        TokenKind::Session => {
            ApiError::unauthorized("this session has ended").hint("`drystone console` prints a new link")
        }
        TokenKind::Link => ApiError::unauthorized("this link was used already, or has expired")
            .hint("`drystone console` prints a new one"),
        TokenKind::Download => ApiError::unauthorized("this download has expired").hint("start it again"),
    }
}

impl SharedSessions {
    pub fn new() -> Self {
        Self {
            local: RefCell::default(),
            publications: PermitPools::new(WORKERS_MAX),
            lookups: semaphore(WORKERS_MAX),
            upkeep: semaphore(WORKERS_MAX),
            leases: RefCell::default(),
            started: Instant::now(),
        }
    }

    pub fn local(&self) -> RefMut<'_, Sessions> {
        self.local.borrow_mut()
    }

    /// Makes a token stand for a key that has `role`. If the ticket cannot be shared, it still holds at this service.
    pub async fn issue(&self, own: Contact, kind: TokenKind, token: &str, key: Option<Key>, role: KeyRole) {
        // It counts as shared from the start, so that the key's bound also covers the records of requests that are cut off.
        let mut ticket = Ticket::new(kind, key, kind.lifetime(), Instant::now());
        ticket.checked = Some(Instant::now());
        self.local().insert(token, ticket);

        let shared_token = token.to_owned();
        let publish = move |cluster: &mut Cluster| {
            if !has_other_services(cluster)? || cluster.rights()?.role != KeyRole::Admin {
                return Ok(false);
            }
            record::publish(cluster, &shared_token, kind, key, role)?;
            Ok(true)
        };
        match call(self.publications.of(role), own, publish).await {
            Ok(true) => return,
            Ok(false) => {}
            Err(why) => tracing::info!("a session holds only at this service: {}", why.error.message),
        }

        ticket.checked = None;
        self.local().insert(token, ticket);
    }

    /// Returns the key that a token stands for.
    pub async fn redeem(&self, own: Contact, kind: TokenKind, token: &str) -> Result<Option<Key>, ApiError> {
        let known = self.local().redeem(kind, token, Instant::now());
        let Some(mut ticket) = known else { return self.adopt(own, kind, token).await };
        if ticket.checked.is_none_or(|checked| checked.elapsed() < CHECK_INTERVAL) {
            return Ok(ticket.key);
        }

        // A session outlasts an outage, in which its key can do nothing anyway.
        let digest = Digest::of(token);
        let check = call(&self.upkeep, own, move |cluster| record::exists(cluster, digest));
        match timeout(CHECK_TIMEOUT, check).await {
            Ok(Ok(true)) => {}
            Ok(Ok(false)) => self.local().revoke(digest),
            _ => return Ok(ticket.key),
        }

        // It may also have ended here during the check.
        ticket = self.local().redeem(kind, token, Instant::now()).ok_or_else(|| ended(kind))?;
        ticket.checked = Some(Instant::now());
        self.local().insert(token, ticket);
        Ok(ticket.key)
    }

    async fn adopt(&self, own: Contact, kind: TokenKind, token: &str) -> Result<Option<Key>, ApiError> {
        let is_withdrawn = || self.local().withdrawn.contains(&Digest::of(token));
        if is_withdrawn() {
            return Err(ended(kind));
        }

        let wanted = token.to_owned();
        let look_up = move |cluster: &mut Cluster| match record::fetch(cluster, &wanted, kind)? {
            Some(shared) => Ok(Lookup::Found(shared)),
            None => Ok(Lookup::Missing { has_other_services: has_other_services(cluster)? }),
        };

        match call(&self.lookups, own, look_up).await? {
            Lookup::Found(shared) if !is_withdrawn() => {
                if !shared.remaining.is_zero() {
                    let mut ticket = Ticket::new(kind, shared.key, shared.remaining, Instant::now());
                    ticket.checked = Some(Instant::now());
                    self.local().insert(token, ticket);
                }
                Ok(shared.key)
            }
            Lookup::Missing { has_other_services: true } => {
                let mut refusal = ended(kind);
                refusal.error.message += ", or it belongs to another service behind a load balancer";
                Err(refusal)
            }
            _ => Err(ended(kind)),
        }
    }

    /// Ends a session here at once, and elsewhere as soon as the cluster answers.
    pub async fn revoke(&self, own: Contact, token: &str) -> Result<(), ApiError> {
        match self.redeem(own.clone(), TokenKind::Session, token).await {
            Ok(_) => self.local().revoke(Digest::of(token)),
            Err(refusal) if refusal.is_unauthorized() => return Ok(()),
            Err(refusal) => return Err(refusal),
        }

        self.withdraw(own).await;
        Ok(())
    }

    /// Removes the records of the tickets that have ended here. What fails is tried again by `maintain`.
    async fn withdraw(&self, own: Contact) {
        let tokens = self.local().withdrawn.clone();
        if tokens.is_empty() {
            return;
        }

        let withdraw = move |cluster: &mut Cluster| {
            let mut gone = Vec::new();
            for token in tokens {
                if !record::exists(cluster, token)? || record::withdraw(cluster, token)? {
                    gone.push(token);
                }
            }
            Ok(gone)
        };
        if let Ok(gone) = call(&self.upkeep, own, withdraw).await {
            self.local().withdrawn.retain(|token| !gone.contains(token));
        }
    }

    /// Removes and renews records. It has to be called periodically.
    pub async fn maintain(&self, own: Contact) {
        self.withdraw(own.clone()).await;

        let requests = self.start_due_renewals();
        if requests.is_empty() {
            return;
        }

        let renew = move |cluster: &mut Cluster| {
            requests.into_iter().try_for_each(|request| cluster.attempt(request))
        };
        if call(&self.upkeep, own, renew).await.is_err() {
            for holder in self.leases.borrow_mut().values_mut() {
                holder.expedite();
            }
        }
    }

    /// Keeps one lease for each shared session, and returns the requests of those that are due.
    fn start_due_renewals(&self) -> Vec<MetaRequest> {
        let now = Mono(self.started.elapsed().as_nanos() as u64);
        let mut former = self.leases.take();

        let mut requests = Vec::new();
        for token in self.local().shared_sessions() {
            let mut holder =
                former.remove(&token).unwrap_or_else(|| record::lease_holder(token, TokenKind::Session));
            if now >= holder.due() {
                holder.start_renewal(now);
                requests.push(holder.request());
            }
            self.leases.borrow_mut().insert(token, holder);
        }
        requests
    }
}
