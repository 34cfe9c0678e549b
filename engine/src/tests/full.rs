//! Slices without any room left: what is answered, what continues, and how space returns.

use super::bad_copies::write_with_origin;
use super::cluster::*;
use crate::slab::Key;
use crate::ticket;
use crate::{PgState, ToData};
use engine_store::StoreError;
use placement::Settings;
use reactor::{ConnId, IoBuf};
use wire::frame::FLAG_RESENT;
use wire::*;

/// Somebody else's data, of a pool that has no placement group here.
fn foreign(index: u64) -> ObjectId {
    ObjectId { pool: PoolId(9), image: ImageId(1), index }
}

/// Changes a node's store past everybody, until that is refused or `count` objects are done.
fn change(
    c: &mut Cluster,
    node: usize,
    count: u64,
    mut one: impl FnMut(&mut Node, u64) -> Result<(), StoreError>,
) {
    for index in 0..count {
        loop {
            let node = c.nodes.get_mut(&node).unwrap();
            let result = one(node, index);
            node.core.shared.store(0).unwrap().flush(&mut node.env);
            match result {
                Ok(()) => break,
                Err(StoreError::Busy) => assert!(c.step()),
                Err(StoreError::NoSpace) => return,
                Err(error) => panic!("{error}"),
            }
        }
    }
}

const VERSION: Version = Version { epoch: Epoch(1), counter: 1 };

/// Fills a slice to its end.
pub(super) fn stuff(c: &mut Cluster, node: usize) {
    let ticket = Key::NONE.tagged(ticket::NONE);
    let mut next = 0;
    // Whole objects first, then what still fits; checkpoints give back what the log took meanwhile.
    for blocks in [OBJECT_BLOCKS, 1, 1, 1, 1, 1, 1, 1] {
        let data = IoBuf::copy_of(&vec![7; blocks * BLOCK_BYTES]).unwrap();
        let crcs = BlockCrcs::of(data.as_slice());
        change(c, node, u64::MAX, |node, _| {
            let (store, data) = (node.core.shared.store(0).unwrap(), [data.clone()]);
            store.write(&mut node.env, ticket, foreign(next), VERSION, 0, &data, &crcs)?;
            next += 1;
            Ok(())
        });
        c.pass(2_000);
    }
}

/// Takes `count` of the whole objects away again.
fn free_space(c: &mut Cluster, node: usize, count: u64) {
    let ticket = Key::NONE.tagged(ticket::NONE);
    change(c, node, count, |node, index| {
        let store = node.core.shared.store(0).unwrap();
        store.delete(&mut node.env, ticket, foreign(index), VERSION)
    });
    c.pass(100);
}

/// Two copies, of which the second, on node 1, has no room. Objects 0 to 9 have their first block on both.
fn second_copy_full(seed: u64) -> (Cluster, ConnId) {
    let mut c = Cluster::new(seed);
    (c.copies, c.min_copies) = (2, 2);
    c.decide(0, &[0, 1], &[0, 1]);
    let conn = c.dial(0, 1);
    for n in 0..10 {
        c.put(conn, n, 0, 1);
    }
    stuff(&mut c, 1);
    (c, conn)
}

/// The same, and node 1 lacks `objects`: they have grown, which their clients were refused.
fn second_copy_lacks(seed: u64, objects: std::ops::Range<u64>) -> (Cluster, ConnId) {
    let (mut c, conn) = second_copy_full(seed);
    let writes: Vec<u64> = objects.map(|n| c.write(conn, n, 1, 2)).collect();
    for write in writes {
        assert_eq!(c.status(write), Status::NoSpace);
    }
    c.decide(0, &[0, 1], &[0]);
    c.wait_state(0, PgState::TooFull);
    (c, conn)
}

fn recover(c: &mut Cluster) {
    c.wait("recovered", |c| {
        c.obey_in_sync();
        c.reported(0, PgState::Clean) && (0..10).all(|n| c.presence(0, n) == c.presence(1, n))
    });
}

#[test]
fn a_write_that_waits_for_a_full_member_is_refused_and_hinders_nobody() {
    let (mut c, conn) = second_copy_full(1);
    // The member refuses the first, and the second because it lacks the first.
    let writes = [c.write(conn, 3, 1, 2), c.write(conn, 3, 2, 3)];
    assert_eq!(c.status(writes[0]), Status::NoSpace);
    // Both refusals belong to this epoch: one that came in the next would ask for yet another.
    c.pass(5);
    c.decide(0, &[0, 1], &[0]);
    assert_eq!(c.status(writes[1]), Status::NoSpace);
    assert_eq!((c.get(conn, 3, 0), c.get(conn, 3, 1), c.get(conn, 3, 2)), (1, 2, 3));
    free_space(&mut c, 1, 10);
    c.put(conn, 3, 4, 4);
    recover(&mut c);
    c.assert_idle(0);
}

#[test]
fn a_write_that_waits_for_a_full_member_counts_where_others_are_enough() {
    let mut c = Cluster::new(2);
    c.min_copies = 2;
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    stuff(&mut c, 2);
    let writes = [c.write(conn, 3, 1, 2), c.write(conn, 3, 2, 3)];
    assert_eq!(c.status(writes[0]), Status::NoSpace);
    c.decide(0, &[0, 1, 2], &[0, 1]);
    assert_eq!(c.status(writes[1]), Status::Ok);
    assert_eq!(c.get(conn, 3, 2), 3);
}

/// Its client sends it again, which would need the full member if the first try did not succeed.
#[test]
fn a_write_that_others_are_still_taking_is_not_refused_for_a_full_member() {
    let mut c = Cluster::new(7);
    c.min_copies = 2;
    c.decide(0, &[0, 1], &[0, 1]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 2, 1);
    stuff(&mut c, 2);
    c.decide(0, &[0, 1, 2], &[0, 1]);
    c.wait_state(0, PgState::TooFull);
    c.world.borrow_mut().hold(0, 1);
    let first = write_with_origin(&mut c, conn, 0, 2);
    c.pass(10);
    let again = write_with_origin(&mut c, conn, FLAG_RESENT, 2);
    assert_eq!(c.status(again), Status::NotActive, "to be sent once more");
    c.world.borrow_mut().release(0, 1);
    assert_eq!(c.status(first), Status::Ok);
    let again = write_with_origin(&mut c, conn, FLAG_RESENT, 2);
    assert_eq!(c.status(again), Status::Ok);
}

#[test]
fn what_gives_space_back_goes_on_without_a_full_member_and_makes_room_on_it() {
    let (mut c, conn) = second_copy_lacks(3, 0..10);
    for n in 0..9 {
        let zero = c.zero(conn, n, 0, if n % 2 == 0 { 2 } else { 1 });
        assert_eq!(c.status(zero), Status::Ok, "object {n}");
        assert_eq!((c.get(conn, n, 0), c.get(conn, n, 1)), (0, if n % 2 == 0 { 0 } else { 2 }));
    }
    let delete = c.delete(conn, 9);
    assert_eq!(c.status(delete), Status::Ok);
    // Nobody makes room but these.
    recover(&mut c);
    c.assert_idle(0);
}

/// What is left of each object lies elsewhere than what the member has of it.
#[test]
fn a_full_member_takes_what_needs_no_more_room_than_it_has() {
    let (mut c, conn) = second_copy_lacks(6, 0..10);
    for n in 0..10 {
        let zero = c.zero(conn, n, 0, 1);
        assert_eq!(c.status(zero), Status::Ok, "object {n}");
    }
    recover(&mut c);
}

#[test]
fn a_discard_in_flight_counts_without_a_full_member() {
    let (mut c, conn) = second_copy_full(4);
    let write = c.write(conn, 3, 1, 2);
    let zero = c.zero(conn, 3, 0, 1);
    assert_eq!(c.status(write), Status::NoSpace);
    c.decide(0, &[0, 1], &[0]);
    assert_eq!(c.status(zero), Status::Ok);
    assert_eq!((c.get(conn, 3, 0), c.get(conn, 3, 1)), (0, 2));
}

/// A nearly full slice refuses what comes in the background, and has room for clients.
#[test]
fn a_write_behind_a_background_recovery_that_is_refused_brings_its_object() {
    let mut c = Cluster::new(5);
    c.copies = 2;
    c.decide(0, &[0], &[0]);
    let conn = c.dial(0, 1);
    c.put(conn, 3, 0, 1);
    c.min_copies = 2;
    for node in 0..2 {
        c.tell(node, ToData::Settings(Settings { backfillfull_percent: 0, ..Settings::default() }));
    }
    c.decide(0, &[0, 1], &[0]);
    c.wait_state(0, PgState::TooFull);
    let pushes =
        |c: &Cluster| c.world.borrow().sent.iter().filter(|sent| sent.1 == FrameKind::SubPush).count();
    let before = pushes(&c);
    c.wait("the next try", |c| pushes(c) > before);
    c.world.borrow_mut().hold(1, 0);
    let write = c.write(conn, 3, 1, 2);
    c.pass(10);
    c.world.borrow_mut().release(1, 0);
    assert_eq!(c.status(write), Status::Ok);
    assert!(c.equal(&[0, 1]));
}

/// No control core lists full slices here.
#[test]
fn the_primary_hears_from_a_member_that_it_is_full_before_it_has_to_refuse() {
    let (mut c, conn) = second_copy_full(8);
    c.put(conn, 3, 0, 2);
    let write = c.write(conn, 3, 1, 2);
    assert_eq!(c.status(write), Status::NoSpace);
    assert_eq!(c.get(conn, 3, 1), 0);
    assert!(c.reported(0, PgState::Clean) && c.presence(0, 3) == c.presence(1, 3));
    free_space(&mut c, 1, 100);
    c.pass(4_000);
    c.put(conn, 3, 1, 2);
}
