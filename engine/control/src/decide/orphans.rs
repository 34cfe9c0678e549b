//! What slices may erase of PGs that have left them (`engine::core::orphans` does it).

use crate::view::{PgEntry, View};
use engine::msg::OrphanScope;
use wire::{NodeId, PoolId, SessionId, SliceId};

/// What of a pool may go on a slice of this node.
///
/// Nothing before the map shows this very process as registered: an older one could be of a time before the slice
/// joined PGs, of which it holds the last copy now. From then on the slice joins none without its core being told.
pub fn orphan_scope(
    view: &View,
    node: NodeId,
    process: SessionId,
    slice: SliceId,
    pool: PoolId,
) -> OrphanScope {
    let registered = view.live().get(&node).is_some_and(|live| live.session == process);
    let own = view.home(slice).is_some_and(|home| home.node == node);
    // Restored records may know less than the disks: nothing is an orphan until a person has confirmed them.
    if !registered || !own || view.is_opening(slice) || view.holdings().are_hints() {
        return OrphanScope::Unknown;
    }

    let Some(known) = view.pools().get(&pool) else {
        return if view.was_removed(pool) { OrphanScope::PoolRemoved } else { OrphanScope::Unknown };
    };

    // What a PG has left behind may be the last good copy of a block that it has lost, or of writes that it has forgotten.
    let sound = view
        .pgs_of_pool(pool)
        .filter(|(pg, _)| view.troubles().lost(**pg).is_none() && !view.troubles().keeps_writes(**pg, slice))
        .filter(|(pg, _)| view.troubles().absences(**pg).all(|(absent, _)| absent != slice));
    let settled = sound.filter(|(_, entry)| is_settled(entry, known.copies, slice));
    OrphanScope::Of { pg_count: known.pg_count, settled: settled.map(|(pg, _)| pg.index).collect() }
}

/// Whether a PG has as many copies as it should, all where placement wants them and in sync, and expects nothing of this slice.
/// A PG with a vacant place has given a copy up for its room (`meta::healing`), so it counts once all that it has are in sync.
fn is_settled(entry: &PgEntry, copies: u8, slice: SliceId) -> bool {
    let record = &entry.record;
    let has_given_up = record.target.len() < usize::from(copies)
        && record.acting.iter().all(|member| record.in_sync.contains(member))
        && record.merging.is_empty()
        && !record.remembers(slice);

    record.primary.is_some()
        && (record.is_whole(copies) || has_given_up)
        && !record.names(slice)
        && record.absentee(slice).is_none()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;
    use placement::{Disk, FailureDomain, Live, NextId, Node, PgRecord, Pool, ScrubPlan, Slice, key};
    use serde::Serialize;
    use std::net::SocketAddr;
    use wire::control::{Change, KeyValue};
    use wire::{DiskUuid, Epoch, ImageId, PgId, Revision};

    const NODE: NodeId = NodeId(1);
    const PROCESS: SessionId = SessionId(11);
    const OWN: SliceId = SliceId(100);
    const POOL: PoolId = PoolId(1);
    /// The PG that has given one of its two copies up.
    const VACANT: u32 = 5;

    fn put(view: &mut View, key: &str, value: &impl Serialize) {
        let value = serde_json::to_string(value).unwrap();
        view.apply(&Change::Put(KeyValue {
            key: key.to_owned(),
            value,
            mod_revision: Revision(7),
            lease: None,
        }));
    }

    /// A record with these slices of other nodes, or this one's.
    fn record(target: &[u64], acting: &[u64], in_sync: &[u64]) -> PgRecord {
        let slices = |of: &[u64]| of.iter().copied().map(SliceId).collect::<Vec<_>>();
        PgRecord {
            epoch: Epoch(3),
            target: slices(target),
            acting: slices(acting),
            primary: acting.first().copied().map(SliceId),
            primary_session: Some(SessionId(12)),
            in_sync: slices(in_sync),
            ..PgRecord::default()
        }
    }

    fn view(session: Option<SessionId>) -> View {
        let mut view = View::default();
        put(&mut view, key::NEXT_ID, &NextId { pool: PoolId(3), image: ImageId(9) });
        let pool = Pool {
            id: POOL,
            name: "p".into(),
            copies: 2,
            min_copies: 1,
            code: None,
            pg_count: 8,
            failure_domain: FailureDomain::Host,
            removing: false,
            scrub: ScrubPlan::default(),
        };
        put(&mut view, &key::pool(POOL), &pool);
        let slice = Slice { id: OWN, core: 0, size_bytes: 1 };
        let disk = Disk { uuid: DiskUuid(1), path: "/d".into(), slices: vec![slice] };
        let at: SocketAddr = "127.0.0.1:9".parse().unwrap();
        let node = Node {
            id: NODE,
            host: "h".into(),
            control: at,
            cores: vec![at],
            cluster_network: None,
            meta_bytes: None,
            http: None,
            disks: vec![disk],
            version: String::new(),
            problems: Vec::new(),
        };
        put(&mut view, &key::node(NODE), &node);
        if let Some(session) = session {
            let live = Live { session, ..Live::default() };
            put(&mut view, &key::live(NODE), &live);
        }
        let records = [
            record(&[200, 300], &[200, 300], &[200, 300]),
            record(&[200, 300], &[200, 300], &[200]),
            record(&[200, 300], &[200], &[200, 300]),
            record(&[200, 100], &[200, 100], &[200, 100]),
            record(&[200, 300], &[200, 300], &[200, 300, 100]),
            record(&[200], &[200], &[200]),
            record(&[200, 300], &[200, 300, 100], &[200, 300]),
            record(&[200, 300], &[], &[200, 300]),
        ];
        for (index, record) in (0..).zip(&records) {
            put(&mut view, &key::pg(PgId { pool: POOL, index }), record);
        }
        view
    }

    #[test]
    fn only_what_is_whole_elsewhere_or_was_given_up_may_go() {
        let view = view(Some(PROCESS));
        let expected = OrphanScope::Of { pg_count: 8, settled: [0, VACANT].into() };
        assert_eq!(orphan_scope(&view, NODE, PROCESS, OWN, POOL), expected);
    }

    #[test]
    fn a_pg_with_a_vacancy_keeps_a_copy_while_it_recovers_has_no_primary_or_counts_on_that_copy() {
        let vacant = record(&[200], &[200], &[200]);
        for record in [
            record(&[300], &[200, 300], &[200]),
            record(&[200], &[], &[200]),
            PgRecord { merging: vec![SliceId(300)], ..vacant.clone() },
            PgRecord { lapsed: vec![OWN], ..vacant.clone() },
            PgRecord { former: vec![OWN], ..vacant.clone() },
        ] {
            let mut view = view(Some(PROCESS));
            put(&mut view, &key::pg(PgId { pool: POOL, index: VACANT }), &record);

            let expected = OrphanScope::Of { pg_count: 8, settled: [0].into() };
            assert_eq!(orphan_scope(&view, NODE, PROCESS, OWN, POOL), expected, "{record:?}");
        }
    }

    #[test]
    fn a_copy_that_was_replaced_in_its_absence_stays_until_it_is_compared() {
        let mut view = view(Some(PROCESS));
        let before = record(&[200, 100], &[200, 100], &[200, 100]);
        let absentees = record(&[200, 100], &[200], &[200]).after(&before).absentees;
        let replaced = PgRecord { absentees, ..record(&[200, 300], &[200, 300], &[200, 300]) };
        put(&mut view, &key::pg(PgId { pool: POOL, index: 0 }), &replaced);

        let expected = OrphanScope::Of { pg_count: 8, settled: [VACANT].into() };
        assert_eq!(orphan_scope(&view, NODE, PROCESS, OWN, POOL), expected);
    }

    #[test]
    fn so_does_an_absentee_for_which_the_record_has_no_room() {
        let mut view = view(Some(PROCESS));
        let late = serde_json::json!({"100": {"absence": {"epoch": 2, "in_sync": [200]}}});
        put(&mut view, &placement::late::late_key(PgId { pool: POOL, index: 0 }), &late);

        let expected = OrphanScope::Of { pg_count: 8, settled: [VACANT].into() };
        assert_eq!(orphan_scope(&view, NODE, PROCESS, OWN, POOL), expected);
    }

    #[test]
    fn a_map_that_may_be_older_than_the_process_says_nothing() {
        for live in [None, Some(SessionId(12))] {
            assert_eq!(orphan_scope(&view(live), NODE, PROCESS, OWN, POOL), OrphanScope::Unknown);
        }
        assert_eq!(orphan_scope(&view(Some(PROCESS)), NODE, PROCESS, SliceId(5), POOL), OrphanScope::Unknown);
    }

    #[test]
    fn nothing_is_a_stray_while_the_records_are_hints() {
        let mut view = view(Some(PROCESS));
        let restored = placement::restored::Restored {
            at_ms: 1,
            from: String::new(),
            of_ms: 1,
            known_below: Default::default(),
            new_pools: PoolId(9),
            begin_above: Some(Epoch(5)),
            ..Default::default()
        };
        put(&mut view, placement::restored::RESTORED, &restored);
        for pool in [POOL, PoolId(2)] {
            assert_eq!(orphan_scope(&view, NODE, PROCESS, OWN, pool), OrphanScope::Unknown);
        }
    }

    #[test]
    fn a_pool_that_was_removed_is_told_from_one_not_heard_of_yet() {
        let view = view(Some(PROCESS));
        assert_eq!(orphan_scope(&view, NODE, PROCESS, OWN, PoolId(2)), OrphanScope::PoolRemoved);
        assert_eq!(orphan_scope(&view, NODE, PROCESS, OWN, PoolId(3)), OrphanScope::Unknown);
    }
}
