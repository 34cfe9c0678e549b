//! Cut links during a rolling upgrade from 0.10.0 or earlier, when there is no verdict because older nodes report nothing.
//!
//! This node then acts on its own report, for the PGs that it leads. Where enough members remain, it requests an epoch without the
//! others. Where not, but the others could serve without it, it gives the PG away.
//!
//! Whoever is dropped leaves the in-sync set, and a coded PG may then depend on every member that stays. So only those count that
//! have answered a probe since the cut was found.

use crate::decide::director::pg_record::PgRequest;
use crate::periods::GIVE_AWAY_MS;
use crate::write::NodeState;
use crate::write::pg_requests::PgRequests;
use collections::SortedSet;
use engine::ToData;
use placement::{Feature, PgRecord, Pool};
use reactor::{Env, Mono};
use wire::{CoreId, NodeId, SliceId};

#[derive(Default)]
pub(crate) struct CutLinks {
    cut: SortedSet<NodeId>,
    /// When `cut` last grew.
    since: Mono,
}

/// How a primary's node fares with a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Reach {
    /// It has answered since the cut was found, or is on this node.
    Confirmed,
    /// It may have died too recently for anybody to know.
    Unconfirmed,
    Cut,
    Down,
}

/// What a primary's node does for one PG.
#[derive(PartialEq, Eq, Debug)]
enum Remedy {
    Drop(Vec<SliceId>),
    GiveAway,
}

/// Whether a PG could serve with the chosen ones of these slices.
fn could_serve(
    pool: &Pool,
    record: &PgRecord,
    slices: &[SliceId],
    is_chosen: impl Fn(SliceId) -> bool,
) -> bool {
    let scheme = pool.scheme();
    let chosen: SortedSet<SliceId> = slices.iter().copied().filter(|slice| is_chosen(*slice)).collect();
    let in_sync =
        chosen.iter().filter(|slice| record.acting.contains(slice) && record.in_sync.contains(slice));

    scheme.count(record, chosen.iter().copied()) >= usize::from(pool.min_copies.max(1))
        && scheme.count(record, in_sync.copied()) >= scheme.needed()
}

/// `None` if the PG needs none, or has to wait.
fn remedy(pool: &Pool, record: &PgRecord, reach: impl Fn(SliceId) -> Reach) -> Option<Remedy> {
    let cut = Vec::from_iter(record.acting.iter().copied().filter(|slice| reach(*slice) == Reach::Cut));
    if cut.is_empty() {
        return None;
    }
    if could_serve(pool, record, &record.acting, |slice| reach(slice) == Reach::Confirmed) {
        return Some(Remedy::Drop(cut));
    }

    let wanted = [record.acting.as_slice(), record.target.as_slice()].concat();
    let is_other = |slice| Some(slice) != record.primary && reach(slice) != Reach::Down;
    let is_cut_off = !could_serve(pool, record, &record.acting, |slice| !cut.contains(&slice));
    (is_cut_off && could_serve(pool, record, &wanted, is_other)).then_some(Remedy::GiveAway)
}

impl CutLinks {
    /// To be called at each tick while the node has its lease.
    pub(crate) fn on_tick(&mut self, env: &mut dyn Env, node: &mut NodeState, requests: &mut PgRequests) {
        let own = node.config.node;
        let NodeState { view, probes, feed, .. } = node;
        let cut = probes.report().peers.iter().filter(|(_, entry)| entry.fault.is_cut());
        let cut: SortedSet<NodeId> = cut.map(|(node, _)| *node).collect();
        if cut.is_empty() || view.supports(Feature::NetworkVerdicts) {
            return self.cut.clear();
        }

        if !cut.is_subset(&self.cut) {
            self.since = env.now();
            probes.expedite(env);
        }
        self.cut = cut;

        let may_give_away = env.now() >= self.since.plus_ms(GIVE_AWAY_MS);
        let reach = |slice: SliceId| match view.home(slice).filter(|_| view.serves(slice)) {
            None => Reach::Down,
            Some(home) if self.cut.contains(&home.node) => Reach::Cut,
            Some(home) if home.node == own || probes.has_answered(home.node, self.since) => Reach::Confirmed,
            Some(_) => Reach::Unconfirmed,
        };

        for pg in view.pgs_of_node(own) {
            let Some((entry, pool)) = view.pgs().get(&pg).zip(view.pools().get(&pg.pool)) else { continue };
            let record = &entry.record;
            let home = record.primary.and_then(|slice| view.home(slice));
            let Some(home) = home.filter(|home| home.node == own) else { continue };

            match remedy(pool, record, reach) {
                Some(Remedy::Drop(slices)) => {
                    for slice in slices {
                        requests.add(pg, record.epoch, slice, PgRequest::Unreachable);
                    }
                }
                Some(Remedy::GiveAway) if may_give_away => {
                    feed.try_send(CoreId(home.core), ToData::GiveAway { pg, epoch: record.epoch });
                }
                Some(Remedy::GiveAway) | None => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Reach::*;
    use super::*;
    use wire::PoolId;
    use wire::shard::{Code, Position};

    /// Slice 0 is the primary of three members, of which two have to act. The first ones are in sync.
    fn remedy_for(code: Option<Code>, in_sync: u64, others: [Reach; 2]) -> Option<Remedy> {
        let pool = Pool {
            id: PoolId(1),
            name: "p".into(),
            copies: 3,
            min_copies: 2,
            code,
            pg_count: 1,
            failure_domain: Default::default(),
            removing: false,
            scrub: Default::default(),
        };
        let record = PgRecord {
            primary: Some(SliceId(0)),
            target: (0..3).map(SliceId).collect(),
            acting: (0..3).map(SliceId).collect(),
            in_sync: (0..in_sync).map(SliceId).collect(),
            positions: (0..3_u8).map(|at| (SliceId(at.into()), Position(at))).collect(),
            ..PgRecord::default()
        };
        remedy(&pool, &record, |slice| [Confirmed, others[0], others[1]][slice.0 as usize])
    }

    #[test]
    fn a_member_is_dropped_only_when_enough_others_have_just_answered() {
        for code in [None, Code::new(2, 1).ok()] {
            assert_eq!(remedy_for(code, 3, [Confirmed, Cut]), Some(Remedy::Drop(vec![SliceId(2)])));
            for others in [[Confirmed, Confirmed], [Confirmed, Down], [Unconfirmed, Cut], [Down, Cut]] {
                assert_eq!(remedy_for(code, 3, others), None, "{others:?}");
            }
        }
    }

    #[test]
    fn a_primary_that_is_cut_off_gives_away_only_what_the_others_can_serve() {
        for (code, needed) in [(None, 1), (Code::new(2, 1).ok(), 2)] {
            assert_eq!(remedy_for(code, needed + 1, [Cut, Cut]), Some(Remedy::GiveAway));
            assert_eq!(remedy_for(code, needed, [Cut, Cut]), None);
        }
    }

    #[test]
    fn a_shard_that_cannot_be_spared_is_not_dropped() {
        assert_eq!(remedy_for(Code::new(2, 1).ok(), 2, [Cut, Confirmed]), None);
        assert_eq!(remedy_for(None, 2, [Cut, Confirmed]), Some(Remedy::Drop(vec![SliceId(1)])));
    }
}
