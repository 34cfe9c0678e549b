//! A node's part in a split (`director::split`): it has its cores count their objects for the new PGs before the pause, and says
//! when its disks know the count.

use super::{Answer, NodeState, Part, Turn};
use crate::periods::{POLL_MS, SPLIT_POLL_MS};
use crate::records::{put_leased, while_live};
use crate::view::View;

use engine::ToData;
use placement::split::{Report, Split, Stage, report_key, split_key};
use reactor::{Mono, Retry};
use std::collections::{BTreeMap, BTreeSet};
use wire::control::{Compare, MetaRequest};
use wire::{CoreId, PoolId};

#[derive(Default)]
pub(crate) struct SplitReporter {
    retry: Retry,
    /// The content of the last `ToData::Splits`.
    counts: BTreeMap<PoolId, u32>,
    /// The cores that are prepared for those.
    prepared: BTreeSet<CoreId>,
}

impl SplitReporter {
    /// To be called when a split has come further.
    pub(crate) fn expedite(&mut self) {
        self.retry.schedule(Mono(0));
    }

    /// Applies a `ToControl::SplitsPrepared`.
    pub(crate) fn on_prepared(&mut self, core: CoreId, counts: &BTreeMap<PoolId, u32>) {
        if *counts == self.counts && self.prepared.insert(core) {
            self.expedite();
        }
    }
}

impl Part for SplitReporter {
    /// Writes the reports that have changed.
    fn plan(&mut self, node: &mut NodeState, turn: &mut Turn<'_>) {
        let now = turn.now;
        let id = node.config.node;
        if !self.retry.is_due(now) {
            return;
        }

        let splits = Vec::from_iter(node.view.splits.all());
        let all_wait = splits.iter().all(|(_, split, _)| split.stage == Stage::Waiting);
        self.retry.schedule(now.plus_ms(if all_wait { POLL_MS } else { SPLIT_POLL_MS }));

        let counts = BTreeMap::from_iter(splits.iter().map(|(pool, split, _)| (*pool, split.to)));
        if counts != self.counts {
            node.feed.replace(|| ToData::Splits(counts.clone()));
            self.counts = counts;
            self.prepared.clear();
        }

        for (pool, split, of) in splits {
            let mut report = Report { of, ..Report::default() };
            if split.stage == Stage::Dividing {
                report.has_count = node.config.status.get().kept >= of;
            } else {
                report.lacks_room = lacks_room(&node.view, pool, split, turn.route.free_bytes());
            }

            if split.stage == Stage::Waiting && self.prepared.len() < node.feed.core_count() {
                report.is_counting = true;
            }

            if node.view.splits.report(pool, id) == Some(&report) {
                continue;
            }

            let session = node.registrar.session();
            let write = put_leased(report_key(pool, id), &report, session);
            let compares =
                vec![Compare::ModRevision { key: split_key(pool), revision: of }, while_live(id, session)];
            self.retry.started();
            turn.submit(MetaRequest::Txn { compares, writes: vec![write] });
        }
    }

    fn on_reply(&mut self, _: &mut NodeState, _: &Answer) {
        self.retry.ended();
    }
}

/// Whether the children's records would not fit: their parents could not serve again.
fn lacks_room(view: &View, pool: PoolId, split: Split, free_bytes: Option<u64>) -> bool {
    let copies = view.pools().get(&pool).map_or(0, |pool| pool.copies);
    let needed = u64::from(split.to - split.from) * meta::pg_count::record_bytes(copies);
    free_bytes.is_some_and(|free| free < needed)
}
