//! Makes an `Idempotency-Key` hold at all services, and through restarts, for the operations that would take effect twice.
//!
//! # Invariants
//!
//! - An operation starts only after its task has created the request's record, by a transaction that only one can win.
//! - Within its retention and `RECORDS_MAX`, a record is removed only if its operation was refused.
//! - A record tells nothing to those who lack the caller's key and `Idempotency-Key`.

use crate::answer::ApiError;
use crate::cipher::{decrypt, encrypt};
use crate::sessions::Digest;
use crate::tasks::{Idempotency, RETENTION, TaskContext, TaskResult};
use admin_cluster::cluster::{Contact, decode};
use admin_cluster::context::Context;
use admin_cluster::error::Failure;
use admin_cluster::{Error, Kind};
use meta::API_REQUESTS;
use meta::txn::put;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use wire::access::{KeyRole, Rights};
use wire::control::{KeyValue, MetaRequest, Write};

/// A repetition of any other operation is refused, or changes nothing.
const ROUTES: [&str; 6] =
    ["image/resize", "snap/rollback", "key/change", "s3/key-create", "cluster/token", "cluster/new-secret"];
/// How many records a cluster keeps.
const RECORDS_MAX: usize = 512;
/// A longer response is not stored.
const RESPONSE_BYTES_MAX: usize = 3 << 10;

/// Services of different releases read this.
#[derive(Serialize, Deserialize)]
struct Record {
    /// Stands for the caller's key.
    owner: String,
    /// Stands for the route and the fields.
    request: String,
    task: String,
    /// When this was written, by the cluster's clock.
    at_ms: u64,
    /// An encrypted `Response`, once the operation has succeeded.
    response: Option<String>,
}

impl Record {
    fn has_expired(&self, now_ms: u64) -> bool {
        u128::from(now_ms.saturating_sub(self.at_ms)) > RETENTION.as_millis()
    }
}

#[derive(Serialize, Deserialize)]
struct Response<T> {
    rights: Rights,
    output: T,
}

/// The records that have to go before one is added: the expired ones, or at the limit the oldest of the key that has most.
fn surplus(items: &[KeyValue], now_ms: u64) -> Vec<&KeyValue> {
    let mut surplus = Vec::new();
    let mut by_owner: BTreeMap<String, Vec<&KeyValue>> = BTreeMap::new();
    for item in items {
        match decode::<Record>(item) {
            Ok(record) if !record.has_expired(now_ms) => by_owner.entry(record.owner).or_default().push(item),
            _ => surplus.push(item),
        }
    }

    let excess = (items.len() - surplus.len() + 1).saturating_sub(RECORDS_MAX);
    let mut of_largest = by_owner.into_values().max_by_key(Vec::len).unwrap_or_default();
    of_largest.sort_by_key(|item| item.mod_revision);
    surplus.extend(of_largest.into_iter().take(excess));
    surplus
}

pub(crate) struct SharedRequest {
    /// How the service itself reaches the cluster.
    pub own: Contact,
    pub owner: Digest,
    pub rights: Rights,
    pub idempotency: Idempotency,
    pub task: String,
}

impl SharedRequest {
    pub fn is_needed_for(route: &str) -> bool {
        ROUTES.contains(&route)
    }

    /// Runs the operation, unless a task has done so before. The inner error refuses a repetition.
    pub fn run_once(
        &self,
        context: &TaskContext,
        run: impl FnOnce() -> Result<TaskResult, Error>,
    ) -> Result<Result<TaskResult, ApiError>, Error> {
        match self.claim() {
            Ok(None) => {}
            Ok(Some(original)) => return Ok(self.replay(&original)),
            // Full metadata must not keep anybody from replacing a key, and a service needs no administrator's key.
            Err(error) if matches!(error.kind(), Kind::Full | Kind::Denied) => {
                context.note(&format!("warning: the Idempotency-Key holds only at this service: {error}"));
                return run().map(Ok);
            }
            Err(error) => return Err(error),
        }

        let outcome = run();
        let recorded = match &outcome {
            Ok(output) => self.conclude(Some(output)),
            // The operation may have taken effect.
            Err(error)
                if context.control.has_begun()
                    && matches!(error.kind(), Kind::Unreachable | Kind::Failed) =>
            {
                Ok(())
            }
            Err(_) => self.conclude(None),
        };
        if let Err(error) = recorded {
            tracing::info!("other services will not know the outcome of task {}: {error}", self.task);
        }
        outcome.map(Ok)
    }

    /// A text that only the caller can derive, and that differs for each purpose.
    fn derive(&self, purpose: &str) -> String {
        let secret = format!("{} {} {purpose}", self.owner.to_base64(), self.idempotency.key.to_base64());
        Digest::of(&secret).to_base64()
    }

    fn name(&self) -> String {
        format!("{API_REQUESTS}{}", self.derive("name"))
    }

    fn fingerprint(&self) -> String {
        self.derive(&self.idempotency.request.to_base64())
    }

    fn record(&self, at_ms: u64, response: Option<String>) -> Record {
        let owner = Digest::of(&self.owner.to_base64()).to_base64();
        Record { owner, request: self.fingerprint(), task: self.task.clone(), at_ms, response }
    }

    /// Creates the record, or returns that of an earlier task.
    fn claim(&self) -> Result<Option<Record>, Error> {
        let mut cluster = self.own.connect()?;
        if cluster.is_restricted()? {
            return Err(meta::txn::AdminError::Denied("record requests".to_owned()).into());
        }

        let name = self.name();
        let now_ms = cluster.clock()?.date_ms;
        let items = cluster.range(API_REQUESTS)?;
        let evicted = surplus(&items, now_ms);

        cluster.change("the request's record", std::slice::from_ref(&name), |keys| {
            let is_original = |record: &Record| record.task != self.task && !record.has_expired(now_ms);
            let original = keys.get::<Record>(&name)?.filter(is_original);

            let mut writes = Vec::new();
            if original.is_none() {
                let others = evicted.iter().filter(|item| item.key != name);
                writes.extend(others.map(|item| Write::Delete { key: item.key.clone() }));
                writes.push(put(name.clone(), &self.record(now_ms, None))?);
            }
            Ok((original, MetaRequest::Txn { compares: vec![keys.unchanged(name.clone())], writes }))
        })
    }

    /// Stores the response, or without one removes the record. It connects again, since the operation may have changed the secret.
    fn conclude(&self, output: Option<&TaskResult>) -> Result<(), Error> {
        let mut cluster = self.own.connect()?;
        let write = match output {
            Some(output) => {
                let response = Response { rights: self.rights.clone(), output };
                let text = encrypt(&self.derive(&self.task), &response)
                    .filter(|text| text.len() <= RESPONSE_BYTES_MAX);
                put(self.name(), &self.record(cluster.clock()?.date_ms, text))?
            }
            None => Write::Delete { key: self.name() },
        };
        cluster.txn(Vec::new(), vec![write]).map(drop)
    }

    fn replay(&self, original: &Record) -> Result<TaskResult, ApiError> {
        if original.request != self.fingerprint() {
            return Err(Idempotency::reused());
        }

        let token = self.derive(&original.task);
        match original.response.as_ref().and_then(|text| decrypt::<Response<TaskResult>>(&token, text)) {
            Some(Response { rights, output })
                if rights == self.rights || self.rights.role == KeyRole::Admin =>
            {
                Ok(output)
            }
            Some(_) => Err(Idempotency::rights_changed()),
            None => Err(ApiError::new(
                Kind::Busy,
                "this request was started before, and its outcome is not recorded",
            )
            .hint("repeat it later, or check whether it has taken effect and draw a new Idempotency-Key")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_with_most_records_makes_room() {
        let item = |number: usize| {
            let owner = if number == 0 { "modest" } else { "greedy" }.to_owned();
            let record = Record {
                owner,
                request: String::new(),
                task: String::new(),
                at_ms: number as u64,
                response: None,
            };
            let value = serde_json::to_string(&record).unwrap();
            KeyValue {
                key: number.to_string(),
                value,
                mod_revision: wire::Revision(number as u64),
                lease: None,
            }
        };
        let items: Vec<_> = (0..RECORDS_MAX).map(item).collect();

        assert!(surplus(&items[1..], 0).is_empty());
        assert_eq!(surplus(&items, 0), [&items[1]]);
        assert_eq!(surplus(&items, RETENTION.as_millis() as u64 + 1), [&items[0]]);
        assert!(ROUTES.iter().all(|route| crate::command_of(route, &Default::default()).is_some()));
    }
}
