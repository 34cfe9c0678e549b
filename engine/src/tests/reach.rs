//! Members that are alive and cannot be reached: the link between two nodes is cut, in one direction or both.

use super::cluster::*;
use crate::planted::Planted;
use crate::{PgState, ToControl};
use wire::{Epoch, SliceId, Status};

/// What the primary wants because of members out of reach: (epoch, slice, whether it gives the PG away).
fn pg_requests(c: &Cluster, from: usize) -> Vec<(Epoch, SliceId, bool)> {
    let request = |(node, msg): &(usize, ToControl)| match msg {
        ToControl::Unreachable { epoch, slice, .. } if *node == from => Some((*epoch, *slice, false)),
        ToControl::GivesAway { epoch, slice, .. } if *node == from => Some((*epoch, *slice, true)),
        _ => None,
    };
    c.told().iter().filter_map(request).collect()
}

/// Frames of these directions are lost in silence from now on.
fn cut(c: &Cluster, directions: &[(usize, usize)]) {
    for (from, to) in directions {
        c.world.borrow_mut().hold(*from, *to);
    }
}

fn repair(c: &Cluster, a: usize, b: usize) {
    c.world.borrow_mut().lose(a, b);
    c.world.borrow_mut().lose(b, a);
}

fn now_ms(c: &Cluster) -> u64 {
    c.world.borrow().now / 1_000_000
}

/// The director follows a request to go on without a member.
fn go_on_with(c: &mut Cluster, primary: usize, acting: &[usize]) {
    c.decide(primary, acting, acting);
}

#[test]
fn an_active_pg_goes_on_without_a_member_behind_a_cut_link() {
    for directions in [&[(0, 2)][..], &[(2, 0)], &[(0, 2), (2, 0)]] {
        let mut c = Cluster::new(40);
        c.decide(0, &[0, 1, 2], &[0, 1, 2]);
        let conn = c.dial(0, 1);
        c.put(conn, 1, 0, 1);
        c.pass(5_000); // an idle connection is no silent one
        assert!(pg_requests(&c, 0).is_empty());
        cut(&c, directions);
        let (write, since) = (c.write(conn, 1, 0, 2), now_ms(&c));
        c.wait("a wish", |c| !pg_requests(c, 0).is_empty());
        assert!(now_ms(&c) - since <= 1_700, "{} ms", now_ms(&c) - since);
        assert_eq!(pg_requests(&c, 0), [(Epoch(1), slice(2), false)]);
        assert!(!c.replies.contains_key(&write), "confirmed without a member that acts");
        go_on_with(&mut c, 0, &[0, 1]);
        assert_eq!(c.status(write), Status::Ok);
        assert_eq!(c.get(conn, 1, 0), 2);
        // The member comes back as soon as it can be reached.
        repair(&c, 0, 2);
        c.pass(3_000);
        let before = pg_requests(&c, 0).len();
        c.decide(0, &[0, 1, 2], &[0, 1]);
        c.recover(0);
        assert!(c.equal(&[0, 1, 2]));
        assert_eq!(pg_requests(&c, 0).len(), before);
    }
}

#[test]
fn a_pg_that_is_being_activated_goes_on_without_a_member_behind_a_cut_link() {
    let mut c = Cluster::new(41);
    cut(&c, &[(0, 2)]);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    c.wait("a wish", |c| !pg_requests(c, 0).is_empty());
    assert_eq!(pg_requests(&c, 0), [(Epoch(1), slice(2), false)]);
    go_on_with(&mut c, 0, &[0, 1]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 1);
}

#[test]
fn a_member_that_was_added_and_cannot_be_reached_is_left_out_again_soon() {
    let mut c = Cluster::new(42);
    cut(&c, &[(0, 2), (2, 0)]);
    c.decide(0, &[0, 1], &[0, 1]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 1);
    c.decide(0, &[0, 1, 2], &[0, 1]);
    c.wait("a wish", |c| !pg_requests(c, 0).is_empty());
    go_on_with(&mut c, 0, &[0, 1]);
    c.put(conn, 1, 0, 2);
    c.pass(5_000);
    // The second time it does not take the full bound.
    c.decide(0, &[0, 1, 2], &[0, 1]);
    let since = now_ms(&c);
    let last = c.record.epoch;
    c.wait("another wish", |c| pg_requests(c, 0).iter().any(|(epoch, ..)| *epoch == last));
    assert!(now_ms(&c) - since <= 700, "{} ms", now_ms(&c) - since);
}

#[test]
fn a_request_that_finds_no_ear_is_repeated() {
    let mut c = Cluster::new(43);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    c.wait_state(0, PgState::Clean);
    cut(&c, &[(0, 2)]);
    c.wait("repeated", |c| pg_requests(c, 0).len() >= 3);
    assert!(pg_requests(&c, 0).iter().all(|request| *request == (Epoch(1), slice(2), false)));
}

#[test]
fn a_primary_that_was_paused_does_not_blame_its_members() {
    let mut c = Cluster::new(44);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 1);
    for _ in 0..5 {
        c.paused.insert(0);
        c.pass(4_000);
        c.paused.remove(&0);
        c.pass(200);
    }
    c.put(conn, 1, 0, 2);
    assert!(pg_requests(&c, 0).is_empty(), "{:?}", pg_requests(&c, 0));
}

#[test]
fn without_a_lease_nobody_is_blamed() {
    let mut c = Cluster::new(45);
    c.lease_ms = 1_000;
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    c.wait_state(0, PgState::Clean);
    cut(&c, &[(0, 1), (0, 2)]);
    c.pass(5_000);
    assert!(pg_requests(&c, 0).is_empty(), "{:?}", pg_requests(&c, 0));
    assert!(c.reported(0, PgState::Down));
}

#[test]
fn a_primary_cut_off_from_all_others_stops_and_gives_the_pg_away() {
    let mut c = Cluster::new(46);
    c.min_copies = 2;
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 1);
    cut(&c, &[(0, 1), (0, 2)]);
    let write = c.write(conn, 1, 0, 2);
    c.wait("given away", |c| pg_requests(c, 0).iter().any(|(.., away)| *away));
    let given = *pg_requests(&c, 0).last().unwrap();
    assert_eq!(given, (c.record.epoch, slice(0), true));
    c.wait_state(0, PgState::Stopping);
    assert_ne!(c.status(write), Status::Ok);
    let read = c.read(conn, 1, 0);
    // Neither a repaired link nor its own epoch told again makes it serve: others may have taken over.
    repair(&c, 0, 1);
    repair(&c, 0, 2);
    c.announce();
    c.pass(3_000);
    let again = pg_requests(&c, 0).len();
    c.wait("said again", |c| pg_requests(c, 0).len() > again);
    assert!(c.replies.get(&read).is_none_or(|reply| reply.header.status != Status::Ok));
    c.decide(1, &[1, 2], &[1, 2]);
    let second = c.dial(1, 1);
    let now = c.get(second, 1, 0);
    assert!(now == 1 || now == 2);
    c.put(second, 1, 0, 3);
    assert_eq!(c.get(second, 1, 0), 3);
}

#[test]
fn a_primary_counts_on_nobody_who_is_down_and_on_who_comes_back() {
    let mut c = Cluster::new(48);
    c.min_copies = 2;
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 1);
    let session = c.sessions.remove(&2).unwrap();
    c.decide(0, &[0, 1], &[0, 1]);
    c.put(conn, 1, 0, 2);
    cut(&c, &[(0, 1), (1, 0)]);
    c.pass(5_000);
    assert!(pg_requests(&c, 0).is_empty(), "the last complete copy was left to who is out of reach");
    c.sessions.insert(2, session);
    c.announce();
    c.pass(300);
    c.decide(0, &[0, 1, 2], &[0, 1]);
    c.wait("a wish", |c| !pg_requests(c, 0).is_empty());
    assert_eq!(pg_requests(&c, 0), [(c.record.epoch, slice(1), false)]);
    go_on_with(&mut c, 0, &[0, 2]);
    assert_eq!(c.get(conn, 1, 0), 2);
}

#[test]
fn a_primary_gives_away_soon_when_who_is_up_does_not_join_it() {
    let mut c = Cluster::new(49);
    c.min_copies = 2;
    c.decide(0, &[0, 1], &[0, 1]);
    c.wait_state(0, PgState::Degraded);
    cut(&c, &[(0, 1), (1, 0)]);
    let since = now_ms(&c);
    c.wait("given away", |c| !pg_requests(c, 0).is_empty());
    assert_eq!(pg_requests(&c, 0), [(c.record.epoch, slice(0), true)]);
    assert!(now_ms(&c) - since <= 2_700, "{} ms", now_ms(&c) - since);
}

/// A link that comes and goes is no reason, however often: each time who is up gets its whole time to join.
#[test]
fn a_primary_does_not_add_up_the_times_in_which_it_waited_for_others() {
    let mut c = Cluster::new(50);
    c.min_copies = 2;
    c.decide(0, &[0, 1], &[0, 1]);
    let conn = c.dial(0, 1);
    for fill in 1..5 {
        cut(&c, &[(0, 1), (1, 0)]);
        c.pass(1_800);
        repair(&c, 0, 1);
        c.put(conn, 1, 0, fill);
    }
    assert!(pg_requests(&c, 0).is_empty());
}

#[test]
fn a_primary_waits_where_nobody_could_serve_without_it() {
    let mut c = Cluster::new(47);
    c.min_copies = 3;
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 1);
    cut(&c, &[(0, 2), (2, 0)]);
    let write = c.write(conn, 1, 0, 2);
    c.pass(5_000);
    assert!(pg_requests(&c, 0).is_empty() && !c.replies.contains_key(&write));
    repair(&c, 0, 2);
    assert_eq!(c.status(write), Status::Ok);
    assert!(c.equal(&[0, 1, 2]));
}

/// The requests of a 2+1 primary whose connection to node 1 stalls, while the host of node 2 vanishes this much later.
fn requests_after_stall_and_death(later_ms: u64) -> Vec<(Epoch, SliceId, bool)> {
    let (mut c, _) = Cluster::coded(2, 1, Planted::none());
    c.world.borrow_mut().stall(1, 0);
    c.pass(later_ms);
    cut(&c, &[(0, 2), (2, 0)]);

    c.wait("a request", |c| !pg_requests(c, 0).is_empty());
    pg_requests(&c, 0)
}

#[test]
fn a_live_member_is_not_dropped_in_favour_of_one_that_has_just_died() {
    for later_ms in [600, 1_000, 1_350] {
        assert_eq!(requests_after_stall_and_death(later_ms), [(Epoch(1), slice(2), false)], "{later_ms} ms");
    }
}

#[test]
fn a_primary_tries_new_connections_before_it_gives_the_pg_away() {
    assert_eq!(requests_after_stall_and_death(0), [(Epoch(1), slice(2), false)]);
}

/// Each new connection begins well there, and the two members never fall silent at the same look.
#[test]
fn a_primary_whose_large_frames_are_lost_gives_the_pg_away() {
    let (mut c, _) = Cluster::coded(2, 1, Planted::none());
    for member in [1, 2] {
        c.world.borrow_mut().black_holes.push((0, member));
        c.world.borrow_mut().stall(0, member);
        c.pass(700);
    }

    c.pass(1_500);
    assert_eq!(pg_requests(&c, 0).last(), Some(&(Epoch(1), slice(0), true)));
}
