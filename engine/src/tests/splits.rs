//! A pool of one PG is split: what was in flight, what is sent again, and what is asked of the wrong PG.

use super::cluster::*;
use crate::msg::OrphanScope;
use crate::planted::Planted;
use crate::{ToControl, ToData};
use engine_store::Presence;
use reactor::ConnId;
use wire::frame::FLAG_RESENT;
use wire::{Epoch, FrameKind, Header, PgId, Status};

const CHILD: PgId = PgId { index: 1, ..PG };

/// An object that goes to the child.
fn moved() -> u64 {
    (0..).step_by(32).find(|index| placement::pg_of(object(*index), 2) == CHILD).unwrap()
}

/// These nodes hear of the present record as that of these PGs, under the new count.
fn announce_split(c: &mut Cluster, nodes: &[usize], pgs: &[PgId]) {
    for (node, pg) in nodes.iter().flat_map(|node| pgs.iter().map(move |pg| (*node, *pg))) {
        let mut update = c.update();
        (update.pg, update.pool.pg_count) = (pg, 2);
        c.tell(node, ToData::Pg(update));
    }
}

fn split(c: &mut Cluster, primary: usize) {
    c.record = c.next_record(primary, &[0, 1, 2], &[0, 1, 2]);
    announce_split(c, &[0, 1, 2], &[PG, CHILD]);
    c.lease(primary, 60_000);
}

fn write(c: &mut Cluster, conn: ConnId, pg: PgId, fill: u8, origin: u64, flags: u8) -> u64 {
    let header = Header { pg, object: object(moved()), blocks: 1, flags, ..Header::new(FrameKind::Write, 0) }
        .with_origin(origin);
    c.request(conn, header, Some(vec![fill; 4096]))
}

fn read(c: &mut Cluster, conn: ConnId, pg: PgId, epoch: Epoch) -> u64 {
    c.request(
        conn,
        Header { pg, epoch, object: object(moved()), blocks: 1, ..Header::new(FrameKind::Read, 0) },
        None,
    )
}

/// What the block holds after a change from before the split was sent again, behind another client's.
fn after_a_second_try(planted: Planted) -> u8 {
    let mut c = Cluster::with(1, planted);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    let first = write(&mut c, conn, PG, 2, 0x1111, 0);
    assert_eq!(c.status(first), Status::Ok);
    split(&mut c, 1);
    let conn = c.dial(1, 2);
    for (fill, origin, flags) in [(3, 0x2222, 0), (2, 0x1111, FLAG_RESENT)] {
        let request = write(&mut c, conn, CHILD, fill, origin, flags);
        assert_eq!(c.status(request), Status::Ok);
    }
    let request = read(&mut c, conn, CHILD, Epoch(0));
    assert_eq!(c.status(request), Status::Ok);
    c.byte_of(request)
}

#[test]
fn a_change_that_is_sent_again_to_a_child_takes_effect_once() {
    assert_eq!(after_a_second_try(Planted::none()), 3);
    #[cfg(feature = "planted")]
    assert_eq!(after_a_second_try(Planted::with(crate::planted::Bug::DedupStaysWithParent)), 2);
}

#[test]
fn a_parent_serves_nothing_of_its_children() {
    let mut c = Cluster::new(2);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, moved(), 0, 1);
    // The request names the epoch of the split, which this core has not heard of yet.
    let (before, after) = (c.record.epoch, Epoch(c.record.epoch.0 + 1));
    let early = read(&mut c, conn, PG, after);
    c.pass(5);
    split(&mut c, 0);
    assert_eq!(c.status(early), Status::StaleEpoch);
    c.pass(100);
    for (pg, epoch, status) in
        [(PG, before, Status::StaleEpoch), (PG, after, Status::StaleEpoch), (CHILD, after, Status::Ok)]
    {
        let request = read(&mut c, conn, pg, epoch);
        assert_eq!(c.status(request), status);
    }
}

#[test]
fn a_child_waits_until_the_changes_of_its_parent_are_durable() {
    let mut c = Cluster::new(3);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, moved(), 0, 1);
    c.disk(2, |disk| disk.slow_ns = 400_000_000);
    write(&mut c, conn, PG, 2, 0x1111, 0);
    c.pass(20);
    split(&mut c, 1);
    let conn = c.dial(1, 2);
    let request = read(&mut c, conn, CHILD, Epoch(0));
    c.pass(200);
    assert!(!c.replies.contains_key(&request), "it showed what a power cut could still take from a member");
    assert_eq!((c.status(request), c.byte_of(request)), (Status::Ok, 2));
}

#[test]
fn what_was_said_of_orphans_under_the_old_count_does_not_hold_for_a_child() {
    let mut c = Cluster::new(4);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, moved(), 0, 1);
    c.tell(2, ToData::PgGone { pg: PG });
    c.wait("a question", |c| {
        c.told().iter().any(|(node, msg)| *node == 2 && matches!(msg, ToControl::AskOrphanScope { .. }))
    });
    // The child comes to the slice between the answer and the next step of the pass.
    let mut update = c.update();
    (update.pg, update.pool.pg_count) = (CHILD, 2);
    let core = &mut c.nodes.get_mut(&2).unwrap();
    core.core.orphan_scope(slice(2), PG.pool, OrphanScope::Of { pg_count: 1, settled: [0].into() });
    core.core.pg_update(&mut core.env, update);
    c.pass(3_000);
    assert!(matches!(c.presence(2, moved()), Presence::Live(_)));
}

/// The slots that each node visits between hearing of a split and serving its child.
fn visited_in_the_pause(is_prepared: bool) -> [u64; 3] {
    let mut c = Cluster::new(5);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, moved(), 0, 1);
    (0..3).for_each(|node| c.fill(node, 1_000..4_000));

    if is_prepared {
        (0..3).for_each(|node| c.tell(node, ToData::Splits([(PG.pool, 2)].into())));
        let is_ready = |c: &Cluster, node| {
            c.told().iter().any(|(from, msg)| *from == node && matches!(msg, ToControl::SplitsPrepared(_)))
        };
        while !(0..3).all(|node| is_ready(&c, node)) {
            c.put(conn, moved(), 0, 1);
        }
    }
    c.put(conn, moved(), 0, 2);

    let visited = |c: &Cluster, node| c.nodes[&node].core.shared.store_ref(0).unwrap().stats().visited_slots;
    let before = [0, 1, 2].map(|node| visited(&c, node));
    split(&mut c, 0);
    let request = read(&mut c, conn, CHILD, Epoch(0));
    assert_eq!((c.status(request), c.byte_of(request)), (Status::Ok, 2));
    [0, 1, 2].map(|node| visited(&c, node) - before[node])
}

#[test]
fn a_split_that_was_prepared_counts_nothing_in_its_pause() {
    assert_eq!(visited_in_the_pause(true), [0; 3]);
    assert!(visited_in_the_pause(false).iter().all(|slots| *slots >= 3_000), "it works without preparation");
}
