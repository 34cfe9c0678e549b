//! A node's part in a split (`director::split`): it names its clients of earlier releases, and says when its disks know the count.
//!
//! Such a client keeps the PG of a request for good. So the split waits while one follows the pool's PGs, and one that asks for them
//! during the pause gets its answer afterwards (`Server::snapshot`).

use crate::core::ControlCore;
use crate::drive::Requester;
use crate::txn::put;
use placement::key;
use placement::split::{NAMED_MAX, OldClient, Report, Split, Stage, report_key, split_key};
use reactor::{Env, Mono};
use std::collections::BTreeMap;
use wire::PoolId;
use wire::control::{Compare, MetaRequest};

/// Time between two reports, in milliseconds: while a split waits, and afterwards.
const LOOK_MS: (u64, u64) = (200, 10);
/// How long the last older client still counts after it has gone, in milliseconds: it may be on its way to another node.
const LINGER_MS: u64 = 3_000;

#[derive(Default)]
pub(crate) struct Reporter {
    next_look: Mono,
    /// The older clients that were met last, and until when they count.
    met: BTreeMap<PoolId, (Vec<OldClient>, Mono)>,
    pub(crate) in_flight: usize,
}

impl Reporter {
    /// A split has come further.
    pub(crate) fn look_now(&mut self) {
        self.next_look = Mono(0);
    }
}

impl ControlCore {
    /// Writes the reports that have changed.
    pub(crate) fn plan_split_reports(&mut self, env: &mut dyn Env) {
        let (now, node) = (env.now(), self.config.node);
        if now < self.reporter.next_look || self.reporter.in_flight > 0 {
            return;
        }
        let splits = Vec::from_iter(self.view.splits.all());
        let all_wait = splits.iter().all(|(_, split, _)| split.stage == Stage::Waiting);
        self.reporter.next_look = now.plus_ms(if all_wait { LOOK_MS.0 } else { LOOK_MS.1 });
        self.reporter.met.retain(|_, (_, until)| now < *until);
        for (pool, split, of) in splits {
            let mut report = Report { of, ..Report::default() };
            if split.stage == Stage::Dividing {
                report.has_count = self.config.status.get().kept >= of;
            } else {
                let clients: Vec<OldClient> =
                    self.server.old_clients(&self.mirror, pool).take(NAMED_MAX).collect();
                if !clients.is_empty() {
                    self.reporter.met.insert(pool, (clients, now.plus_ms(LINGER_MS)));
                }
                report.old_clients =
                    self.reporter.met.get(&pool).map(|met| met.0.clone()).unwrap_or_default();
                report.lacks_room = self.lacks_room(pool, split);
            }
            if self.view.splits.report(pool, node) == Some(&report) {
                continue;
            }
            let (Ok(mut write), session) = (put(report_key(pool, node), &report), self.registrar.session())
            else {
                continue;
            };
            if let wire::control::Write::Put { lease, .. } = &mut write {
                *lease = Some(session.0);
            }
            let compares = vec![
                Compare::ModRevision { key: split_key(pool), revision: of },
                Compare::Bound { key: key::live(node), lease: session.0 },
            ];
            self.reporter.in_flight += 1;
            self.ask(env, Requester::SplitReport, MetaRequest::Txn { compares, writes: vec![write] });
        }
    }

    /// Whether the children's records would not fit: their parents could not serve again.
    fn lacks_room(&self, pool: PoolId, split: Split) -> bool {
        let copies = self.view.pools().get(&pool).map_or(0, |pool| pool.copies);
        let needed = u64::from(split.to - split.from) * meta::pg_count::record_bytes(copies);
        self.free_bytes().is_some_and(|free| free < needed)
    }

    /// What this node's region has left for new keys, if it votes.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        let crate::drive::Meta::Voter(voter) = &self.meta else { return None };
        voter.room_bytes()
    }
}
