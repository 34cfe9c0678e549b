//! What background recovery does first, what an administrator pauses, and what full slices leave out.

use super::bad_copies::end_write;
use super::cluster::*;
use crate::fullness::FullSlices;
use crate::{PgState, ToControl, ToData};
use engine_store::Presence;
use placement::EVICTION_GRACE_MS;
use placement::{ScrubDepth, Settings};
use reactor::{Frame, IoBuf};
use wire::*;

/// A placement group of a second pool.
const OTHER: PgId = PgId { pool: PoolId(2), index: 0 };
const OBJECTS: u64 = 100;

fn set(c: &mut Cluster, settings: Settings) {
    for node in 0..3 {
        c.tell(node, ToData::Settings(settings));
    }
}

fn full(c: &mut Cluster, slices: &[SliceId]) {
    for node in 0..3 {
        c.tell(
            node,
            ToData::Full(FullSlices { slices: slices.iter().copied().collect(), ..Default::default() }),
        );
    }
}

/// Node 2 lacks objects: all of `from..to`.
fn node_2_lacks(c: &mut Cluster, from: u64, to: u64) -> reactor::ConnId {
    c.decide(0, &[0, 1], &[0, 1]);
    let conn = c.dial(0, 1);
    for n in from..to {
        c.put(conn, n, 0, 1);
    }
    conn
}

/// A cluster whose node 2 lacks objects 0..20, which nobody brings it; changes need this many copies.
fn unrecovered(min_copies: u8) -> (Cluster, reactor::ConnId) {
    let mut c = Cluster::new(1);
    let conn = node_2_lacks(&mut c, 0, 20);
    c.min_copies = min_copies;
    set(&mut c, Settings { norecover: true, ..Settings::default() });
    c.decide(0, &[0, 1, 2], &[0, 1]);
    c.wait_state(0, PgState::Recovering);
    c.pass(3_000);
    assert!((0..20).all(|n| c.presence(2, n) == Presence::Absent), "recovered all the same");
    (c, conn)
}

fn recover(c: &mut Cluster) {
    set(c, Settings { norebalance: true, ..Settings::default() });
    c.recover(0);
    assert!(c.equal(&[0, 1, 2]));
}

#[test]
fn norecover_pauses_the_background_and_writes_go_on_without_whoever_lacks_the_object() {
    let (mut c, conn) = unrecovered(2);
    c.put(conn, 7, 1, 2);
    assert_eq!((c.presence(2, 7), c.presence(2, 8)), (Presence::Absent, Presence::Absent));
    c.put(conn, 30, 1, 2);
    assert!(matches!(c.presence(2, 30), Presence::Live(_)), "a new object lacks nowhere");
    recover(&mut c);
    assert_eq!(c.get(conn, 7, 1), 2);
}

#[test]
fn a_write_is_not_left_to_the_only_copy_whatever_the_minimum() {
    let mut c = Cluster::new(1);
    c.decide(0, &[0], &[0]);
    let conn = c.dial(0, 1);
    c.put(conn, 7, 0, 1);
    set(&mut c, Settings { norecover: true, ..Settings::default() });
    c.decide(0, &[0, 1, 2], &[0]);
    c.wait_state(0, PgState::Recovering);
    c.put(conn, 7, 1, 2);
    assert!(c.equal(&[0, 1, 2]));
}

#[test]
fn a_write_that_needs_every_copy_brings_its_object_first() {
    let (mut c, conn) = unrecovered(3);
    c.put(conn, 7, 1, 2);
    assert!(matches!(c.presence(2, 7), Presence::Live(_)));
    assert_eq!(c.presence(2, 8), Presence::Absent);
    recover(&mut c);
}

/// Node 2 loses object 7 behind the engine's back; a scrub finds it, and nothing repairs it while recovery is paused.
fn node_2_loses_object_7(c: &mut Cluster) {
    set(c, Settings { norecover: true, ..Settings::default() });
    let Presence::Live(version) = c.presence(2, 7) else { panic!("object 7 is there") };
    let node = c.nodes.get_mut(&2).unwrap();
    let gone = Version { counter: version.counter + 1, ..version };
    node.core.shared.store(0).unwrap().delete(&mut node.env, 0, object(7), gone).unwrap();
    c.pass(50);
    c.tell(0, ToData::Scrub { pg: PG, depth: ScrubDepth::Light });
    c.wait("found", |c| c.reported_as(0, "active+recovering+inconsistent"));
}

#[test]
fn a_write_is_not_kept_from_a_possible_primary_that_has_lost_its_object() {
    let mut c = Cluster::new(3);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 7, 0, 1);
    node_2_loses_object_7(&mut c);
    c.put(conn, 7, 1, 2);
    c.crash(0);
    c.decide(2, &[2, 1], &[1, 2]);
    let conn = c.dial(2, 2);
    assert_eq!((c.get(conn, 7, 0), c.get(conn, 7, 1)), (1, 2));
}

/// The primary has said that a member has caught up. The record may name it in sync before the primary hears of that.
#[test]
fn a_write_is_not_kept_from_who_may_have_become_a_possible_primary() {
    let mut c = Cluster::new(3);
    c.decide(0, &[0, 1, 2], &[0, 1]);
    let conn = c.dial(0, 1);
    c.put(conn, 7, 0, 1);
    c.wait("vouched for", |c| c.told().iter().any(|(_, msg)| matches!(msg, ToControl::InSync { .. })));
    node_2_loses_object_7(&mut c);
    c.put(conn, 7, 1, 2);
    c.crash(0);
    c.crash(1);
    c.decide(2, &[2], &[0, 1, 2]);
    let conn = c.dial(2, 2);
    assert_eq!((c.get(conn, 7, 0), c.get(conn, 7, 1)), (1, 2));
}

/// The same, and its process has restarted before the record names it.
#[test]
fn a_write_waits_for_who_may_have_become_a_possible_primary_and_has_restarted() {
    let mut c = Cluster::new(4);
    c.decide(0, &[0, 1, 2], &[0, 1]);
    let conn = c.dial(0, 1);
    c.put(conn, 7, 0, 1);
    c.wait("vouched for", |c| c.told().iter().any(|(_, msg)| matches!(msg, ToControl::InSync { .. })));
    set(&mut c, Settings { norecover: true, ..Settings::default() });
    c.world.borrow_mut().hold(0, 2);
    let write = c.write(conn, 8, 0, 2);
    c.pass(50);
    c.crash(2);
    c.world.borrow_mut().lose(0, 2);
    c.start(2);
    c.announce();
    assert_eq!(c.status(write), Status::Ok);
    assert!(matches!(c.presence(2, 8), Presence::Live(_)), "it may be the only one left");
}

/// Others are enough, until one of them dies.
#[test]
fn a_write_in_flight_goes_on_when_the_own_disk_reads_again() {
    let (mut c, conn) = unrecovered(2);
    c.world.borrow_mut().hold(0, 1);
    let write = c.write(conn, 7, 1, 2);
    c.pass(50);
    c.disk(0, |disk| disk.unreadable = Some(reactor::DiskError::Io(5)));
    c.crash(1);
    c.decide(0, &[0, 2], &[0]);
    c.pass(2_000);
    let answer = c.replies.get(&write).map(|reply| reply.header.status);
    assert_ne!(answer, Some(Status::Ok), "there is one copy");
    c.disk(0, |disk| disk.unreadable = None);
    end_write(&mut c, conn, write, (7, 1), 2);
    assert!(matches!(c.presence(2, 7), Presence::Live(_)));
}

#[test]
fn a_write_behind_a_deletion_reaches_the_member_that_the_deletion_made_whole() {
    let (mut c, conn) = unrecovered(2);
    let requests: Vec<u64> =
        (0..20).flat_map(|n| [c.write(conn, n, 0, 5), c.delete(conn, n), c.write(conn, n, 1, 6)]).collect();
    for request in requests {
        assert_eq!(c.status(request), Status::Ok);
    }
    assert!((0..20).all(|n| matches!(c.presence(2, n), Presence::Live(_))));
    recover(&mut c);
}

#[test]
fn norebalance_pauses_what_only_moves_until_a_copy_is_lost() {
    let mut c = Cluster::new(2);
    c.copies = 2;
    node_2_lacks(&mut c, 0, 20);
    set(&mut c, Settings { norebalance: true, ..Settings::default() });
    c.decide(0, &[0, 1, 2], &[0, 1]);
    c.wait("misplaced", |c| c.reported_as(0, "active+recovering+misplaced"));
    c.pass(3_000);
    assert!((0..20).all(|n| c.presence(2, n) == Presence::Absent), "moved all the same");
    // Now the third copy is the second one.
    c.crash(1);
    c.decide(0, &[0, 2], &[0]);
    c.recover(0);
    assert!(c.equal(&[0, 2]));
}

/// Tells the cores of the same record for the second pool, with copies of its own.
fn announce_other(c: &mut Cluster, copies: u8) {
    for node in 0..3 {
        let mut update = c.update();
        update.pg = OTHER;
        update.pool.id = OTHER.pool;
        update.pool.copies = copies;
        c.tell(node, ToData::Pg(update));
    }
}

fn put_other(c: &mut Cluster, conn: reactor::ConnId, index: u64) {
    let mut header = Header::new(FrameKind::Write, 1_000_000 + index);
    header.pg = OTHER;
    header.epoch = c.record.epoch;
    header.object = ObjectId { pool: OTHER.pool, ..object(index) };
    header.blocks = 1;
    let data = [5u8; BLOCK_BYTES];
    header.payload_len = data.len() as u32;
    let payload = Some(IoBuf::copy_of(&data).unwrap());
    c.send_frame(conn, Frame { header, crcs: BlockCrcs::of(&data), payload });
    assert_eq!(c.status(1_000_000 + index), Status::Ok);
}

#[test]
fn lacking_copies_come_before_copies_that_only_move() {
    let mut c = Cluster::new(3);
    c.copies = 2;
    let conn = node_2_lacks(&mut c, 0, OBJECTS);
    announce_other(&mut c, 3);
    for n in 0..OBJECTS {
        put_other(&mut c, conn, n);
    }
    // The one that only moves is told first.
    c.decide(0, &[0, 1, 2], &[0, 1]);
    announce_other(&mut c, 3);
    let other_in_sync = |c: &mut Cluster| {
        c.told().iter().any(|(_, msg)| matches!(msg, ToControl::InSync { pg, .. } if *pg == OTHER))
    };
    c.wait("the degraded one to be whole", other_in_sync);
    let moved = (0..OBJECTS).filter(|n| c.presence(2, *n) != Presence::Absent).count();
    assert!(moved <= OBJECTS as usize / 3, "{moved} objects were moved before those that were lacking");
    c.wait("the other one to be moved", |c| {
        c.told().iter().any(|(_, msg)| matches!(msg, ToControl::InSync { pg, .. } if *pg == PG))
    });
}

fn recovered(c: &Cluster) -> u64 {
    (0..OBJECTS).filter(|n| c.presence(2, *n) != Presence::Absent).count() as u64
}

#[test]
fn the_pg_with_the_fewest_copies_goes_first() {
    let mut c = Cluster::new(3);
    let conn = node_2_lacks(&mut c, 0, OBJECTS);
    announce_other(&mut c, 3);
    (0..OBJECTS).for_each(|n| put_other(&mut c, conn, n));

    // The PG that still has two copies is told first. The other has lost node 1 as well.
    set(&mut c, Settings { norecover: true, ..Settings::default() });
    c.decide(0, &[0, 1, 2], &[0, 1]);
    c.wait_state(0, PgState::Recovering);
    let own = c.record.clone();
    c.record.acting.retain(|member| *member != slice(1));
    c.record.in_sync.retain(|member| *member != slice(1));
    announce_other(&mut c, 3);
    c.record = own;
    c.pass(1_000);

    set(&mut c, Settings::default());
    c.wait("the last copy to be doubled", |c| {
        c.told().iter().any(|(_, msg)| matches!(msg, ToControl::InSync { pg, .. } if *pg == OTHER))
    });
    assert!(recovered(&c) <= OBJECTS / 3, "{} objects came before those with one copy", recovered(&c));
}

/// Node 2 lacks all objects, and a client has just been answered when recovery is let go.
fn recovering_beside_a_client(settings: Settings) -> (Cluster, reactor::ConnId) {
    let mut c = Cluster::new(1);
    let conn = node_2_lacks(&mut c, 0, OBJECTS);
    set(&mut c, Settings { norecover: true, ..settings });
    c.decide(0, &[0, 1, 2], &[0, 1]);
    c.wait_state(0, PgState::Recovering);
    c.get(conn, 0, 0);
    (c, conn)
}

#[test]
fn a_light_load_leaves_recovery_the_time_between_its_operations() {
    let (mut c, conn) = recovering_beside_a_client(Settings::default());
    set(&mut c, Settings::default());

    // By their credit alone, these reads would allow five objects.
    for _ in 0..25 {
        c.pass(crate::config::CLIENT_IDLE_MS / 2);
        c.get(conn, 0, 0);
    }
    assert_eq!(recovered(&c), OBJECTS);
}

/// The objects that are recovered while a write of a light load is in flight, before its client counts as gone.
fn recovered_beside_a_write(prefer: placement::Preference) -> u64 {
    let settings = Settings { prefer, ..Settings::default() };
    let (mut c, conn) = recovering_beside_a_client(settings);
    for _ in 0..25 {
        c.pass(crate::config::CLIENT_IDLE_MS / 4);
        c.get(conn, 0, 0);
    }

    c.world.borrow_mut().hold(0, 1);
    c.write(conn, OBJECTS, 0, 1);
    c.wait("the write to be in flight", |c| c.nodes[&0].core.shared.ops.len() > 0);

    set(&mut c, settings);
    c.pass(crate::config::CLIENT_IDLE_MS / 2);
    recovered(&c)
}

#[test]
fn recovery_waits_for_a_gap_in_a_light_load_unless_it_is_preferred() {
    assert!(recovered_beside_a_write(placement::Preference::Clients) <= 1);
    assert!(recovered_beside_a_write(placement::Preference::Recovery) >= 16);
}

#[test]
fn recovery_keeps_to_its_rate_and_goes_on_at_once_without_it() {
    let (mut c, _) = recovering_beside_a_client(Settings::default());
    c.tell(0, ToData::RecoveryRate(std::num::NonZeroU64::new(10 * BLOCK_BYTES as u64)));
    set(&mut c, Settings::default());
    c.pass(3_000);
    assert!((29..=32).contains(&recovered(&c)), "{}", recovered(&c));

    c.tell(0, ToData::RecoveryRate(None));
    c.pass(200);
    assert_eq!(recovered(&c), OBJECTS);
}

#[test]
fn a_member_with_clients_takes_pushes_one_by_one() {
    let (mut c, conn) = recovering_beside_a_client(Settings::default());
    c.pass(100);
    c.world.borrow_mut().hold(0, 2);
    c.write(conn, OBJECTS, 0, 1);
    set(&mut c, Settings::default());
    c.pass(100);

    // The member has just served a client when all pushes of a primary without clients arrive.
    let member = &mut c.nodes.get_mut(&2).unwrap();
    let now = reactor::Clock::now(&member.env);
    member.core.shared.share.earn(now, now, 0);
    c.world.borrow_mut().release(0, 2);
    let mut most = (0, 0);
    c.wait("the first pushes", |c| {
        let slice = &c.nodes[&2].core.shared.slices[0];
        most = (most.0.max(slice.background_subs), most.1.max(slice.deferred.len()));
        recovered(c) >= 8
    });
    assert!(most.0 == 1 && most.1 > 1, "{most:?}");
    c.recover(0);
}

#[test]
fn a_nearly_full_slice_takes_only_what_it_has_room_for_already_and_goes_on_when_there_is_more() {
    let mut c = Cluster::new(4);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 1);
    c.crash(2);
    c.decide(0, &[0, 1], &[0, 1]);
    c.put(conn, 1, 0, 2);
    for n in 10..30 {
        c.put(conn, n, 0, 3);
    }
    let delete = c.delete(conn, 29);
    assert_eq!(c.status(delete), Status::Ok);
    c.start(2);
    // Any slice with something in it is too full.
    set(&mut c, Settings { backfillfull_percent: 0, ..Settings::default() });
    c.decide(0, &[0, 1, 2], &[0, 1]);
    c.wait_state(0, PgState::TooFull);
    c.wait("the overwritten object", |c| c.presence(2, 1) == c.presence(0, 1));
    c.pass(3_000);
    assert!((10..29).all(|n| c.presence(2, n) == Presence::Absent));
    assert!(c.reported(0, PgState::TooFull));
    // A write continues without the member that has no room for its object.
    c.put(conn, 12, 1, 4);
    assert_eq!(c.presence(2, 12), Presence::Absent);
    assert!(!c.told().iter().any(|(_, msg)| matches!(msg, ToControl::OutOfSync { .. })));
    set(&mut c, Settings::default());
    c.wait("recovered", |c| {
        c.obey_in_sync();
        c.reported(0, PgState::Clean) && c.equal(&[0, 1, 2])
    });
}

#[test]
fn writes_that_need_space_are_refused_while_any_copy_is_on_a_full_slice() {
    let mut c = Cluster::new(5);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 1);
    c.put(conn, 2, 0, 1);
    for slice_full in [slice(0), slice(2)] {
        full(&mut c, &[slice_full]);
        c.pass(1);
        for (index, block) in [(9, 0), (1, 1)] {
            let request = c.write(conn, index, block, 2);
            assert_eq!(c.status(request), Status::NoSpace, "object {index} block {block}");
        }
        c.put(conn, 1, 0, 3);
        assert_eq!((c.get(conn, 1, 0), c.get(conn, 1, 1)), (3, 0));
    }
    let request = c.delete(conn, 2);
    assert_eq!(c.status(request), Status::Ok);
    // Somebody else's slice is nobody's business here.
    full(&mut c, &[SliceId(77)]);
    c.pass(1);
    c.put(conn, 9, 0, 4);
    assert!(!c.told().iter().any(|(_, msg)| matches!(msg, ToControl::OutOfSync { .. })));
    c.wait_state(0, PgState::Clean);
    assert!(c.equal(&[0, 1, 2]));
}

#[test]
fn a_write_that_left_a_member_out_is_not_acknowledged_with_one_copy_when_the_other_dies() {
    let (mut c, conn) = unrecovered(2);
    c.world.borrow_mut().hold(0, 1);
    let write = c.write(conn, 7, 1, 2);
    c.pass(10);
    c.crash(1);
    c.world.borrow_mut().lose(0, 1);
    c.decide(0, &[0, 2], &[0]);
    assert_eq!(c.status(write), Status::Ok);
    assert_eq!(c.presence(0, 7), c.presence(2, 7), "two copies, or no answer");
}

#[test]
fn a_deletion_reaches_a_member_that_lacks_the_object_over_its_next_connection() {
    let (mut c, conn) = unrecovered(2);
    c.world.borrow_mut().hold(0, 2);
    let delete = c.delete(conn, 7);
    c.wait("on its way", |c| c.world.borrow().held_kinds(0, 2).contains(&FrameKind::SubDelete));
    c.world.borrow_mut().lose(0, 2);
    assert_eq!(c.status(delete), Status::Ok);
}

#[test]
fn a_write_is_asked_to_wait_for_an_eviction_before_it_is_refused() {
    let mut c = Cluster::new(5);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.tell(0, ToData::Full(FullSlices { slices: [slice(2)].into(), may_evict: true, ..Default::default() }));

    for expected in [Status::Busy, Status::Busy, Status::NoSpace] {
        let request = c.write(conn, 9, 0, 2);
        assert_eq!(c.status(request), expected);
        c.pass(EVICTION_GRACE_MS * 2 / 3);
    }
}
