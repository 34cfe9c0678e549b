//! A ticket in the metadata. Its name is the token's digest, and its value is encrypted with the token, so it tells nothing to
//! those who can read the metadata. It is bound to a lease of its own, and so reaches no disk, backup or audit trail.

use crate::cipher::{decrypt, encrypt};
use crate::sessions::{Digest, TokenKind};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use reactor::session::{LeaseHolder, LeaseTerms};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::time::Duration;
use wire::access::{Key, KeyRole};
use wire::control::{MetaRequest, Write};

const PREFIX: &str = "/api-tickets/";
/// How long a record outlives the last service that renews it.
const LEASE_TTL: Duration = Duration::from_secs(180);
/// How often a lease is renewed within its time to live.
const RENEWALS_PER_TTL: u64 = 4;
/// How many records a cluster keeps. Nodes need leases too.
const RECORDS_MAX: usize = 960;
/// The part of them that tenants cannot take.
const RESERVED_RECORDS: usize = RECORDS_MAX / 8;

/// Services of different releases read this.
#[derive(Serialize, Deserialize)]
struct Contents {
    kind: TokenKind,
    key: Option<String>,
    /// By the cluster's clock.
    issued_ms: u64,
}

pub(super) struct SharedTicket {
    pub key: Option<Key>,
    pub remaining: Duration,
}

fn name(token: Digest) -> String {
    format!("{PREFIX}{}", token.to_base64())
}

fn lease(token: Digest) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|index| token.0[index]))
}

pub(super) fn publish(
    cluster: &mut Cluster,
    token: &str,
    kind: TokenKind,
    key: Option<Key>,
    role: KeyRole,
) -> Result<(), Error> {
    let refused = |why| Error::refused("share a session", why);
    let limit = if role.is_tenant() { RECORDS_MAX - RESERVED_RECORDS } else { RECORDS_MAX };
    if cluster.range(PREFIX)?.len() >= limit {
        return Err(refused("the cluster has too many"));
    }

    let contents = Contents { kind, key: key.map(|key| key.reveal()), issued_ms: cluster.clock()?.date_ms };
    let text = encrypt(token, &contents).ok_or_else(|| refused("it cannot be encrypted"))?;

    let token = Digest::of(token);
    cluster.attempt(lease_holder(token, kind).request())?;
    let put = Write::Put { key: name(token), value: json!(text).to_string(), lease: Some(lease(token)) };
    cluster.txn(Vec::new(), vec![put]).map(drop)
}

pub(super) fn exists(cluster: &mut Cluster, token: Digest) -> Result<bool, Error> {
    Ok(cluster.value::<String>(&name(token))?.is_some())
}

/// Returns the token's ticket, if that is of this kind and has not expired.
pub(super) fn fetch(
    cluster: &mut Cluster,
    token: &str,
    kind: TokenKind,
) -> Result<Option<SharedTicket>, Error> {
    let text = cluster.value::<String>(&name(Digest::of(token)))?;
    let contents = text.and_then(|text| decrypt::<Contents>(token, &text));
    let Some(contents) = contents.filter(|contents| contents.kind == kind) else { return Ok(None) };
    let Ok(key) = contents.key.map(|text| text.parse()).transpose() else { return Ok(None) };

    // The lease alone ends a download's ticket. The cluster's clock is too coarse for that.
    if kind != TokenKind::Session {
        return Ok(Some(SharedTicket { key, remaining: Duration::ZERO }));
    }

    let age = Duration::from_millis(cluster.clock()?.date_ms.saturating_sub(contents.issued_ms));
    let Some(remaining) = kind.lifetime().checked_sub(age) else { return Ok(None) };
    cluster.attempt(lease_holder(Digest::of(token), kind).request())?;
    Ok(Some(SharedTicket { key, remaining }))
}

/// The holder of a record's lease. A renewal never brings back a record which is gone.
pub(super) fn lease_holder(token: Digest, kind: TokenKind) -> LeaseHolder {
    let ttl_ms = LEASE_TTL.min(kind.lifetime()).as_millis() as u64;
    LeaseHolder::new(lease(token), LeaseTerms { ttl_ms, renew_ms: ttl_ms / RENEWALS_PER_TTL })
}

/// Returns whether the record is gone.
pub(super) fn withdraw(cluster: &mut Cluster, token: Digest) -> Result<bool, Error> {
    cluster.attempt(MetaRequest::LeaseRevoke { lease: lease(token) })?;
    Ok(!exists(cluster, token)?)
}
