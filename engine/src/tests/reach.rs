//! Members that are alive and cannot be reached: the link between two nodes is cut, in one direction or both.

use super::cluster::*;
use crate::{ToControl, ToData};
use wire::{NodeId, Status};

/// The silent nodes in each report of the first node.
fn reports(c: &Cluster) -> Vec<Vec<NodeId>> {
    let report = |(node, msg): &(usize, ToControl)| match msg {
        ToControl::Links(links) if *node == 0 => Some(links.silent.iter().map(|(node, _)| *node).collect()),
        _ => None,
    };
    c.told().iter().filter_map(report).collect()
}

fn silent(c: &Cluster) -> Vec<NodeId> {
    reports(c).pop().unwrap_or_default()
}

fn gifts(c: &Cluster) -> usize {
    c.told().iter().filter(|(_, msg)| matches!(msg, ToControl::GivesAway { .. })).count()
}

fn serving(seed: u64) -> (Cluster, reactor::ConnId) {
    let mut c = Cluster::new(seed);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 1);
    (c, conn)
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

#[test]
fn a_member_behind_a_cut_link_is_reported_until_the_repair_although_no_pg_needs_it() {
    for directions in [&[(0, 2)][..], &[(2, 0)], &[(0, 2), (2, 0)]] {
        let (mut c, conn) = serving(40);
        c.pass(5_000);
        assert_eq!(reports(&c).concat(), [], "an idle connection is not a silent one");

        cut(&c, directions);
        let write = c.write(conn, 1, 0, 2);
        let since = now_ms(&c);
        c.wait("a report", |c| silent(c) == [NodeId(3)]);
        assert!(now_ms(&c) - since <= 2_600, "{} ms", now_ms(&c) - since);
        assert!(!c.replies.contains_key(&write), "confirmed without a member that acts");

        c.decide(0, &[0, 1], &[0, 1]);
        assert_eq!(c.status(write), Status::Ok);
        c.pass(20_000);
        assert_eq!(silent(&c), [NodeId(3)]);

        repair(&c, 0, 2);
        c.pass(2_000);
        assert_eq!(silent(&c), []);
        c.decide(0, &[0, 1, 2], &[0, 1]);
        c.recover(0);
        assert!(c.equal(&[0, 1, 2]));
    }
}

#[test]
fn a_member_that_never_activates_is_reported_until_its_session_ends() {
    let mut c = Cluster::new(41);
    cut(&c, &[(0, 2)]);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    c.wait("repeated reports", |c| reports(c).concat() == [NodeId(3); 3]);

    c.decide(0, &[0, 1], &[0, 1]);
    c.tell(0, ToData::PeerSession { node: NodeId(3), session: None });
    c.pass(5_000);
    assert_eq!(silent(&c), []);
}

#[test]
fn a_single_dead_connection_is_replaced_and_not_reported() {
    let (mut c, conn) = serving(42);
    c.world.borrow_mut().stall(0, 1);
    c.put(conn, 1, 0, 2);
    c.pass(3_000);
    assert_eq!(reports(&c).concat(), []);
}

#[test]
fn new_connections_that_pass_only_small_frames_end_no_silence() {
    let (mut c, conn) = serving(43);
    c.world.borrow_mut().black_holes.push((0, 1));
    c.write(conn, 1, 0, 2);
    c.pass(2_600);
    for _ in 0..100 {
        assert_eq!(silent(&c), [NodeId(2)]);
        c.pass(100);
    }
}

#[test]
fn a_primary_that_was_paused_does_not_blame_its_members() {
    let (mut c, conn) = serving(44);
    for _ in 0..5 {
        c.paused.insert(0);
        c.pass(4_000);
        c.paused.remove(&0);
        c.pass(200);
    }
    c.put(conn, 1, 0, 2);
    assert_eq!(reports(&c).concat(), []);
}

#[test]
fn a_primary_that_is_cut_off_decides_nothing_and_goes_on_after_the_repair() {
    let (mut c, conn) = serving(47);
    cut(&c, &[(0, 1), (0, 2)]);
    let write = c.write(conn, 1, 0, 2);
    c.pass(5_000);
    assert!(gifts(&c) == 0 && !c.replies.contains_key(&write));

    repair(&c, 0, 1);
    repair(&c, 0, 2);
    assert_eq!(c.status(write), Status::Ok);
    assert!(c.equal(&[0, 1, 2]));
}
