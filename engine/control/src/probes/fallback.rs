//! Cut links during a rolling upgrade from 0.10.0 or earlier, when there is no verdict because older nodes report nothing.
//!
//! This node then acts on its own report, for the PGs that it leads. Where enough members remain, it requests an epoch without the
//! others. Where not, but the others could serve without it, it gives the PG away.
//!
//! Whoever is dropped leaves the in-sync set, and a coded PG may then depend on every member that stays. So only those count that
//! have answered a probe since the cut was found.

use super::Probes;
use crate::director::decide::PgRequest;
use crate::feed::Feed;
use crate::pg_requests::PgRequests;
use crate::view::View;
use engine::ToData;
use placement::{Feature, PgRecord, Pool};
use reactor::{Env, Mono};
use std::collections::BTreeSet;
use wire::{CoreId, NodeId, SliceId};

/// How long a PG is kept, so that new connections and joining members can make a hand-over needless.
const GIVE_AWAY_MS: u64 = 400;

#[derive(Default)]
pub(super) struct Fallback {
    cut: BTreeSet<NodeId>,
    /// When `cut` last grew.
    since: Mono,
}

/// Whether a PG could serve with the chosen ones of these slices.
fn could_serve(
    pool: &Pool,
    record: &PgRecord,
    slices: &[SliceId],
    is_chosen: impl Fn(SliceId) -> bool,
) -> bool {
    let scheme = pool.scheme();
    let chosen: BTreeSet<SliceId> = slices.iter().copied().filter(|slice| is_chosen(*slice)).collect();
    let in_sync =
        chosen.iter().filter(|slice| record.acting.contains(slice) && record.in_sync.contains(slice));

    scheme.count(record, chosen.iter().copied()) >= usize::from(pool.min_copies.max(1))
        && scheme.count(record, in_sync.copied()) >= scheme.needed()
}

impl Probes {
    /// To be called at each tick while the node has its lease.
    pub(crate) fn act_without_verdict(
        &mut self,
        env: &mut dyn Env,
        view: &View,
        own: NodeId,
        requests: &mut PgRequests,
        feed: &mut Feed,
    ) {
        let cut = self.report.peers.iter().filter(|(_, entry)| entry.fault.is_cut());
        let cut: BTreeSet<NodeId> = cut.map(|(node, _)| *node).collect();
        if cut.is_empty() || view.supports(Feature::NetworkVerdicts) {
            return self.fallback.cut.clear();
        }

        if !cut.is_subset(&self.fallback.cut) {
            self.fallback.since = env.now();
            self.expedite(env);
        }
        self.fallback.cut = cut;

        let Fallback { cut, since } = &self.fallback;
        let is_cut = |slice| view.home(slice).is_some_and(|home| cut.contains(&home.node));
        let has_answered =
            |node| self.peers.get(&node).is_some_and(|peer| peer.prober.answered_at() >= Some(*since));
        let is_alive =
            |slice| view.home(slice).is_some_and(|home| home.node == own || has_answered(home.node));

        for pg in view.pgs_of_node(own) {
            let Some((entry, pool)) = view.pgs().get(&pg).zip(view.pools().get(&pg.pool)) else { continue };
            let record = &entry.record;
            let Some(home) = record.primary.and_then(|slice| view.home(slice)) else { continue };
            if home.node != own || !record.acting.iter().copied().any(is_cut) {
                continue;
            }

            let wanted = [record.acting.as_slice(), record.target.as_slice()].concat();
            if could_serve(pool, record, &record.acting, |slice| !is_cut(slice) && is_alive(slice)) {
                for slice in record.acting.iter().filter(|slice| is_cut(**slice)) {
                    requests.add(pg, record.epoch, *slice, PgRequest::Unreachable);
                }
            } else if env.now() >= since.plus_ms(GIVE_AWAY_MS)
                && !could_serve(pool, record, &record.acting, |slice| !is_cut(slice))
                && could_serve(pool, record, &wanted, |slice| {
                    Some(slice) != record.primary && view.serves(slice)
                })
            {
                feed.try_send(CoreId(home.core), ToData::GiveAway { pg, epoch: record.epoch });
            }
        }
    }
}
