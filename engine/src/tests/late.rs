//! Frames of an older epoch's primary that arrive after the next one has taken over. A late sub-write is in `failover`.

use super::cluster::*;
use crate::PgState;
use crate::planted::Planted;
use engine_store::Presence;
use wire::{FrameKind, Status};

/// Node 0 sleeps with a frame of this kind on its way to node 2. Node 1 becomes primary.
fn replaced(c: &mut Cluster, kind: FrameKind, in_sync: &[usize]) {
    c.wait("the frame is in flight", |c| c.world.borrow().held_kinds(0, 2).contains(&kind));
    c.paused.insert(0);
    c.decide(1, &[1, 2], in_sync);
}

/// What was in flight arrives, and changes nothing.
fn arrives(c: &mut Cluster) {
    assert!(c.equal(&[1, 2]));
    c.world.borrow_mut().release(0, 2);
    c.pass(50);
    assert!(c.equal(&[1, 2]), "a late frame of an older epoch was obeyed");
}

fn late_delete(planted: Planted) {
    let mut c = Cluster::with(21, planted);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 1);
    c.world.borrow_mut().hold(0, 1);
    c.world.borrow_mut().hold(0, 2);
    c.delete(conn, 1);
    replaced(&mut c, FrameKind::SubDelete, &[1, 2]);
    let conn = c.dial(1, 1);
    assert_eq!(c.get(conn, 1, 0), 1);
    arrives(&mut c);
    c.crash(1);
    c.decide(2, &[2], &[2]);
    let conn = c.dial(2, 1);
    assert_eq!(c.get(conn, 1, 0), 1, "what was read before stays");
}

fn late_push(planted: Planted) {
    const OBJECTS: u64 = 200;
    let mut c = Cluster::with(22, planted);
    c.decide(0, &[0, 1], &[0, 1]);
    let conn = c.dial(0, 1);
    (0..OBJECTS).for_each(|n| c.put(conn, n, 0, 1));
    c.decide(0, &[0, 1, 2], &[0, 1]);
    c.wait("recovery has begun", |c| (0..OBJECTS).any(|n| c.presence(2, n) != Presence::Absent));
    c.world.borrow_mut().hold(0, 2);
    replaced(&mut c, FrameKind::SubPush, &[1]);
    let conn = c.dial(1, 1);
    (0..OBJECTS).for_each(|n| c.put(conn, n, 0, 2));
    c.wait("recovered", |c| {
        c.obey_in_sync();
        c.reported(1, PgState::Degraded) && c.equal(&[1, 2])
    });
    arrives(&mut c);
}

fn late_purge(planted: Planted) {
    let mut c = Cluster::with(23, planted);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 1);
    let delete = c.delete(conn, 1);
    let is_deleted = |c: &Cluster, node| matches!(c.presence(node, 1), Presence::Tombstone(_));
    c.wait("deleted", |c| (0..3).all(|node| is_deleted(c, node)));
    assert_eq!(c.status(delete), Status::Ok);
    // Purged under a later epoch, when that has been whole for a moment.
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    c.wait_state(0, PgState::Clean);
    c.world.borrow_mut().hold(0, 1);
    c.world.borrow_mut().hold(0, 2);
    replaced(&mut c, FrameKind::SubPurge, &[1, 2]);
    c.wait_state(1, PgState::Degraded);
    assert!(is_deleted(&c, 2), "kept while node 0 is away, which still has the object's deletion to hear of");
    arrives(&mut c);
}

#[test]
fn a_late_sub_delete_of_an_older_epoch_is_refused() {
    late_delete(Planted::none());
}

#[test]
fn a_late_push_of_an_older_epoch_is_refused() {
    late_push(Planted::none());
}

#[test]
fn a_late_purge_of_an_older_epoch_is_refused() {
    late_purge(Planted::none());
}

/// Without the check of the epoch each of them does harm: the tests above can fail.
#[cfg(feature = "planted")]
#[test]
fn late_frames_are_seen_when_members_do_not_check_the_epoch() {
    let planted = Planted::with(crate::planted::Bug::SkipEpochCheck);
    for (what, late) in [("delete", late_delete as fn(Planted)), ("push", late_push), ("purge", late_purge)] {
        let panic = std::panic::catch_unwind(|| late(planted)).expect_err(what);
        let said =
            panic.downcast_ref::<String>().cloned().or(panic.downcast_ref::<&str>().map(|s| (*s).into()));
        assert!(said.as_ref().is_some_and(|said| said.contains("was obeyed")), "{what}: {said:?}");
    }
}
