//! The S3 requests and traffic of each tenant, which all services add to one record.
//!
//! A service whose transaction got no answer must not add the same amount again. So the record numbers its updates, and remembers
//! the last update of each recent writer. An update compares the record's revision, so it can only become the next one.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use wire::SessionId;

/// Prefix of the [`TrafficRecord`]s. The tenant's name follows. A record lasts while its tenant has a key, or its names are closed.
pub const S3_TRAFFIC: &str = "/s3-traffic/";
/// How many writers a record remembers.
const WRITERS_MAX: usize = 16;

pub fn traffic_key(tenant: &str) -> String {
    format!("{S3_TRAFFIC}{tenant}")
}

/// What S3 clients have done with a tenant's stores. The counts only grow.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct S3Traffic {
    /// The requests, without health probes and those that were answered with 403 or a server error.
    pub requests: u64,
    /// The data of objects and parts that clients have uploaded, in bytes.
    pub received_bytes: u64,
    /// The data of objects and parts that clients have downloaded, in bytes.
    pub sent_bytes: u64,
}

impl S3Traffic {
    pub fn is_zero(&self) -> bool {
        *self == Self::default()
    }

    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }

    #[must_use]
    pub fn since(self, earlier: Self) -> Self {
        self.combine(earlier, u64::saturating_sub)
    }

    fn combine(self, other: Self, operation: fn(u64, u64) -> u64) -> Self {
        Self {
            requests: operation(self.requests, other.requests),
            received_bytes: operation(self.received_bytes, other.received_bytes),
            sent_bytes: operation(self.sent_bytes, other.sent_bytes),
        }
    }
}

/// The number of an update of one record. The first is 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct UpdateNumber(u64);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficRecord {
    pub total: S3Traffic,
    /// The last update of each recent writer, in ascending order.
    writers: Vec<(SessionId, UpdateNumber)>,
}

impl TrafficRecord {
    pub fn next_update(&self) -> UpdateNumber {
        UpdateNumber(self.writers.last().map_or(0, |(_, last)| last.0) + 1)
    }

    pub fn add(&mut self, writer: SessionId, traffic: S3Traffic) -> UpdateNumber {
        let number = self.next_update();
        self.total = self.total.plus(traffic);

        self.writers.retain(|(other, _)| *other != writer);
        self.writers.push((writer, number));
        if self.writers.len() > WRITERS_MAX {
            self.writers.remove(0);
        }
        number
    }

    /// Whether a writer's latest attempt has become this update. If that is forgotten, it counts as made: nothing is billed twice.
    pub fn includes(&self, writer: SessionId, attempt: UpdateNumber) -> bool {
        match self.writers.iter().find(|(other, _)| *other == writer) {
            Some((_, last)) => *last >= attempt,
            None => {
                self.writers.len() >= WRITERS_MAX && self.writers.iter().all(|(_, number)| *number > attempt)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: S3Traffic = S3Traffic { requests: 1, received_bytes: 2, sent_bytes: 3 };

    #[test]
    fn an_update_without_an_answer_is_never_repeated_if_it_was_made() {
        let writer = SessionId(1000);

        for others in 0..3 * WRITERS_MAX {
            for was_made in [false, true] {
                let mut record = TrafficRecord::default();
                record.add(writer, ONE);
                let attempt =
                    if was_made { record.add(writer, ONE) } else { record.clone().add(writer, ONE) };
                for other in 0..others {
                    record.add(SessionId(other as u64), ONE);
                }

                let is_forgotten = others > WRITERS_MAX;
                assert_eq!(record.includes(writer, attempt), was_made || is_forgotten, "{others} {was_made}");
                assert!(record.writers.len() <= WRITERS_MAX);
            }
        }
    }
}
