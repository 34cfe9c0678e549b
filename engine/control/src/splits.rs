//! A node's part in a split (`director::split`): it has its cores count their objects for the new PGs before the pause, names its clients
//! of earlier releases, and says when its disks know the count.
//!
//! Such a client keeps the PG of a request for good. So the split waits while one follows the pool's PGs, and one that asks for them
//! during the pause gets its answer afterwards (`Server::queue_snapshot`).

use crate::core::ControlCore;
use crate::drive::Requester;
use crate::records::{put_leased, while_live};

use collections::{SortedMap, SortedSet};
use engine::ToData;
use placement::split::{NAMED_MAX, OldClient, Report, Split, Stage, report_key, split_key};
use reactor::{Env, Mono, Retry};
use wire::control::{Compare, MetaRequest};
use wire::{CoreId, PoolId, Revision};

/// Time between two reports while all splits wait, in milliseconds.
const WAITING_POLL_MS: u64 = 200;
/// Time between two reports once a split has begun, in milliseconds.
const ACTIVE_POLL_MS: u64 = 10;
/// How long the last older client still counts after it has gone, in milliseconds: it may be on its way to another node.
const LINGER_MS: u64 = 3_000;

/// The older clients that last followed a pool.
struct RecentClients {
    clients: Vec<OldClient>,
    /// Until when they are reported.
    until: Mono,
}

#[derive(Default)]
pub(crate) struct SplitReporter {
    retry: Retry,
    recent: SortedMap<PoolId, RecentClients>,
    /// The content of the last `ToData::Splits`.
    counts: SortedMap<PoolId, u32>,
    /// The cores that are prepared for those.
    prepared: SortedSet<CoreId>,
}

impl SplitReporter {
    /// To be called when a split has come further.
    pub(crate) fn expedite(&mut self) {
        self.retry.schedule(Mono(0));
    }

    /// Applies a `ToControl::SplitsPrepared`.
    pub(crate) fn on_prepared(&mut self, core: CoreId, counts: &SortedMap<PoolId, u32>) {
        if *counts == self.counts && self.prepared.insert(core) {
            self.expedite();
        }
    }

    pub(crate) fn on_reply(&mut self) {
        self.retry.ended();
    }

    /// Notes the older clients that are connected, and returns those to report.
    fn update_clients(&mut self, pool: PoolId, clients: Vec<OldClient>, now: Mono) -> Vec<OldClient> {
        if !clients.is_empty() {
            self.recent.insert(pool, RecentClients { clients, until: now.plus_ms(LINGER_MS) });
        }
        self.recent.get(&pool).map(|recent| recent.clients.clone()).unwrap_or_default()
    }
}

impl ControlCore {
    /// Writes the reports that have changed.
    pub(crate) fn plan_split_reports(&mut self, env: &mut dyn Env) {
        let now = env.now();
        let node = self.config.node;
        if !self.split_reporter.retry.is_due(now) {
            return;
        }

        let splits = Vec::from_iter(self.view.splits.all());
        let all_wait = splits.iter().all(|(_, split, _)| split.stage == Stage::Waiting);
        self.split_reporter.retry.schedule(now.plus_ms(if all_wait {
            WAITING_POLL_MS
        } else {
            ACTIVE_POLL_MS
        }));
        self.split_reporter.recent.retain(|_, recent| now < recent.until);

        let counts = SortedMap::from_iter(splits.iter().map(|(pool, split, _)| (*pool, split.to)));
        if counts != self.split_reporter.counts {
            self.feed.replace(|| ToData::Splits(counts.clone()));
            self.split_reporter.counts = counts;
            self.split_reporter.prepared.clear();
        }

        for (pool, split, of) in splits {
            let mut report = Report { of, ..Report::default() };
            if split.stage == Stage::Dividing {
                report.has_count = self.config.status.get().kept >= of;
            } else {
                let clients: Vec<OldClient> =
                    self.server.old_clients(&self.mirror, pool).take(NAMED_MAX).collect();
                report.old_clients = self.split_reporter.update_clients(pool, clients, now);
                report.lacks_room = self.lacks_room(pool, split);
            }

            if split.stage == Stage::Waiting && self.split_reporter.prepared.len() < self.feed.core_count() {
                report.is_counting = true;
                // Directors before 0.13.0 know no such field, but wait for a report that is up to date.
                report.of = Revision(0);
            }

            if self.view.splits.report(pool, node) == Some(&report) {
                continue;
            }

            let session = self.registrar.session();
            let write = put_leased(report_key(pool, node), &report, session);
            let compares =
                vec![Compare::ModRevision { key: split_key(pool), revision: of }, while_live(node, session)];
            self.split_reporter.retry.started();
            self.submit(env, Requester::SplitReport, MetaRequest::Txn { compares, writes: vec![write] });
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
        let crate::drive::MetaRoute::Voter(voter) = &self.meta else { return None };
        voter.room_bytes()
    }
}
