//! How long a miss lasts. Each time that the same one comes back, that is twice as long.

use super::path::ProbedPath;
use placement::stalls::{Miss, MissTarget};
use reactor::Backoff;
use std::collections::BTreeMap;

/// How long probes have to be good.
const PROBATION: Backoff = Backoff { min_ms: 5_000, max_ms: 80_000 };
/// How long a host stays missed after the leader has left it, so that nothing can be probed there. This keeps the leader away.
const FORMER_HOST: Backoff = Backoff { min_ms: 120_000, max_ms: 3_600_000 };
/// How long a miss that has ended counts against the next one.
const HISTORY_MS: u64 = 600_000;

struct MissRecord {
    /// `None` when it has ended.
    miss: Option<Miss>,
    relapses: u32,
    /// When it was last probed, or when it ended.
    seen_ms: u64,
}

#[derive(Default)]
pub(super) struct Misses(BTreeMap<MissTarget, MissRecord>);

impl Misses {
    pub(super) fn active(&self) -> impl Iterator<Item = &Miss> {
        self.0.values().filter_map(|record| record.miss.as_ref())
    }

    pub(super) fn get(&self, target: &MissTarget) -> Option<&Miss> {
        self.0.get(target)?.miss.as_ref()
    }

    pub(super) fn has(&self, target: &MissTarget) -> bool {
        self.get(target).is_some()
    }

    /// A miss that continues keeps its figures, so that the report does not change. Only silence gives way to a diagnosis.
    pub(super) fn begin(&mut self, miss: Miss, now_ms: u64) {
        let relapses = match self.0.get_mut(&miss.target) {
            Some(MissRecord { miss: Some(known), .. }) => {
                if known.fault.is_cut() {
                    known.fault = known.fault.min(miss.fault);
                }
                return;
            }
            Some(ended) => ended.relapses.saturating_add(1),
            None => 0,
        };
        self.0.insert(miss.target.clone(), MissRecord { miss: Some(miss), relapses, seen_ms: now_ms });
    }

    pub(super) fn forget_leaders(&mut self) {
        self.0.retain(|target, _| target.volume().is_none());
    }

    pub(super) fn expire<'a>(
        &mut self,
        now_ms: u64,
        path_to: impl Fn(&MissTarget) -> Option<&'a ProbedPath>,
    ) {
        for (target, record) in self.0.iter_mut().filter(|(_, record)| record.miss.is_some()) {
            let path = path_to(target);
            let has_ended = match path {
                Some(path) => path.sound_for_ms(now_ms) >= Some(PROBATION.pause_ms(record.relapses)),
                None => {
                    target.node().is_some()
                        || now_ms - record.seen_ms >= FORMER_HOST.pause_ms(record.relapses)
                }
            };

            if has_ended || path.is_some() {
                record.seen_ms = now_ms;
            }
            if has_ended {
                record.miss = None;
            }
        }

        self.0.retain(|_, record| record.miss.is_some() || now_ms - record.seen_ms < HISTORY_MS);
    }
}
