//! Members that were away.

use super::cluster::*;
use crate::planted::Planted;
use crate::primary::state::members::StateHash;
use crate::{PgState, ToControl, ToData};
use engine_store::{Presence, digest_of};
use placement::Settings;
use wire::{BLOCK_BYTES, FrameKind, Status};

#[test]
fn a_stale_member_is_recovered_while_clients_write() {
    for seed in 0..20 {
        let mut c = Cluster::new(400 + seed);
        c.decide(0, &[0, 1, 2], &[0, 1, 2]);
        let conn = c.dial(0, 1);
        for n in 0..40 {
            c.put(conn, n, 0, 1);
        }
        c.crash(2);
        c.decide(0, &[0, 1], &[0, 1]);
        for n in 0..20 {
            c.put(conn, n, 1, 2);
            c.put(conn, 100 + n, 0, 3);
        }
        c.start(2);
        c.decide(0, &[0, 1, 2], &[0, 1]);
        let writes: Vec<u64> = (0..60u64).map(|n| c.write(conn, n, 2, 4)).collect();
        for request in writes {
            assert_eq!(c.status(request), Status::Ok, "seed {seed}");
        }
        c.recover(0);
        assert!(c.equal(&[0, 1, 2]), "seed {seed}");
        // The recovered copy is as good as the others: it serves alone.
        c.crash(0);
        c.crash(1);
        c.decide(2, &[2], &[2]);
        let conn = c.dial(2, 1);
        assert_eq!((c.get(conn, 5, 0), c.get(conn, 5, 1), c.get(conn, 5, 2)), (1, 2, 4));
        assert_eq!((c.get(conn, 105, 0), c.get(conn, 30, 1)), (3, 0));
    }
}

#[test]
fn what_was_deleted_while_a_member_was_away_stays_deleted() {
    let mut c = Cluster::new(1);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 1);
    c.put(conn, 2, 0, 1);
    c.crash(2);
    c.decide(0, &[0, 1], &[0, 1]);
    for index in [1, 2] {
        let request = c.delete(conn, index);
        assert_eq!(c.status(request), Status::Ok);
    }
    c.put(conn, 2, 5, 8);
    assert!(matches!(c.presence(1, 1), Presence::Tombstone(_)), "kept while a member is away");
    c.start(2);
    c.decide(0, &[0, 1, 2], &[0, 1]);
    c.wait("recovered and purged", |c| {
        c.obey_in_sync();
        c.reported(0, PgState::Clean) && (0..3).all(|node| c.presence(node, 1) == Presence::Absent)
    });
    assert!(c.equal(&[0, 1, 2]));
    assert_eq!((c.get(conn, 1, 0), c.get(conn, 2, 0), c.get(conn, 2, 5)), (0, 0, 8));
}

#[test]
fn an_object_purged_everywhere_else_is_removed_from_a_returning_member() {
    let mut c = Cluster::new(2);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 1);
    c.crash(2);
    c.decide(0, &[0, 1], &[0, 1]);
    let request = c.delete(conn, 1);
    assert_eq!(c.status(request), Status::Ok);
    // Placement gave the PG up on node 2 for a while: two copies are whole.
    (c.record.target, c.copies) = (vec![slice(0), slice(1)], 2);
    c.decide_for(&[0, 1], 0, &[0, 1], &[0, 1]);
    c.wait("purged", |c| [0, 1].iter().all(|node| c.presence(*node, 1) == Presence::Absent));
    c.copies = 3;
    c.start(2);
    assert!(matches!(c.presence(2, 1), Presence::Live(_)));
    c.decide(0, &[0, 1, 2], &[0, 1]);
    c.recover(0);
    assert_eq!(c.get(conn, 1, 0), 0);
    c.wait("purged", |c| c.presence(2, 1) == Presence::Absent);
}

#[test]
fn recovery_survives_broken_connections() {
    for seed in 0..20 {
        let mut c = Cluster::new(500 + seed);
        c.decide(0, &[0, 1], &[0, 1]);
        let conn = c.dial(0, 1);
        for n in 0..50 {
            c.put(conn, n, (n % 32) as u32, n as u8 + 1);
        }
        c.decide(0, &[0, 1, 2], &[0, 1]);
        for _ in 0..4 {
            for _ in 0..(20 + seed * 7) {
                c.step();
            }
            // Idle steps go from timer to timer: seconds may have passed.
            c.lease(0, 60_000);
            c.world.borrow_mut().break_between(0, 2);
            let n = seed % 50;
            c.put(conn, n, 31, 99);
        }
        c.recover(0);
        assert!(c.equal(&[0, 1, 2]), "seed {seed}");
        c.assert_idle(0);
        c.assert_idle(2);
    }
}

#[test]
fn a_primary_can_stop_while_it_recovers_a_member() {
    // Its closing store refuses every read at once: the next attempt must not follow in the same turn.
    for seed in 0..30 {
        let mut c = Cluster::new(700 + seed);
        c.decide(0, &[0, 1], &[0, 1]);
        let conn = c.dial(0, 1);
        for n in 0..50 {
            c.put(conn, n, 0, n as u8 + 1);
        }
        c.decide(0, &[0, 1, 2], &[0, 1]);
        c.wait("recovering", |c| c.reported(0, PgState::Recovering));
        for _ in 0..seed {
            c.step();
        }
        c.tell(0, crate::ToData::Stop);
        c.wait("stopped", |c| {
            c.told().iter().any(|(node, msg)| *node == 0 && matches!(msg, crate::ToControl::Stopped))
        });
    }
}

#[test]
fn a_member_that_missed_a_write_is_reported_and_recovered() {
    let mut c = Cluster::new(3);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 1);
    // A disk of the past: node 2 comes back without its last change and nobody was told.
    let past = c.world.borrow().disks[&2].blocks.clone();
    c.put(conn, 1, 0, 2);
    c.crash(2);
    c.world.borrow_mut().disks.get_mut(&2).unwrap().blocks = past;
    c.start(2);
    c.announce();
    let write = c.write(conn, 1, 1, 3);
    c.wait("reported", |c| {
        c.told().iter().any(|(_, msg)| matches!(msg, crate::ToControl::OutOfSync { failed: false, .. }))
    });
    assert!(!c.replies.contains_key(&write));
    c.decide(0, &[0, 1, 2], &[0, 1]);
    assert_eq!(c.status(write), Status::Ok);
    c.recover(0);
    assert!(c.equal(&[0, 1, 2]));
    assert_eq!((c.get(conn, 1, 0), c.get(conn, 1, 1)), (2, 3));
}

/// Bytes that a node has sent to make others equal.
fn pushed_bytes(c: &Cluster, node: usize) -> u64 {
    c.nodes[&node].core.shared.metrics.recovered_bytes.get()
}

#[test]
fn only_the_blocks_that_changed_are_sent_to_a_member_that_was_away() {
    let mut c = Cluster::new(800);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    for object in 0..4 {
        (0..32).for_each(|block| c.put(conn, object, block, 1));
    }
    c.crash(2);
    c.decide(0, &[0, 1], &[0, 1]);
    let conn = c.dial(0, 2);
    for (object, block) in [(0, 3), (0, 31), (0, 3), (1, 7)] {
        c.put(conn, object, block, 2);
    }
    c.start(2);
    c.decide(0, &[0, 1, 2], &[0, 1]);
    let recovered = |c: &mut Cluster, primary: usize| {
        c.recover(primary);
    };
    recovered(&mut c, 0);
    assert_eq!(pushed_bytes(&c, 0), 3 * BLOCK_BYTES as u64);
    // Away again: what it has is newer than at its first absence.
    c.crash(2);
    c.decide(0, &[0, 1], &[0, 1]);
    c.put(conn, 0, 4, 3);
    c.start(2);
    c.decide(0, &[0, 1, 2], &[0, 1]);
    recovered(&mut c, 0);
    assert_eq!(pushed_bytes(&c, 0), 4 * BLOCK_BYTES as u64);
    // The member serves what it was given.
    c.decide(2, &[2, 0, 1], &[0, 1, 2]);
    let conn = c.dial(2, 3);
    for object in 0..4 {
        for block in 0..32 {
            let expected = match (object, block) {
                (0, 3 | 31) | (1, 7) => 2,
                (0, 4) => 3,
                _ => 1,
            };
            assert_eq!(c.get(conn, object, block), expected, "object {object}, block {block}");
        }
    }
}

#[test]
fn a_part_that_does_not_fit_what_a_member_has_is_followed_by_the_whole_object() {
    let mut c = Cluster::new(801);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    (0..32).for_each(|block| c.put(conn, 1, block, 1));
    let past = c.world.borrow().disks[&2].blocks.clone();
    c.put(conn, 1, 5, 2);
    let state = digest_of(object(1), c.presence(2, 1));
    c.crash(2);
    c.decide(0, &[0, 1], &[0, 1]);
    let conn = c.dial(0, 2);
    c.put(conn, 1, 6, 3);
    c.tell(0, ToData::Settings(Settings { norecover: true, ..Settings::default() }));
    c.world.borrow_mut().disks.get_mut(&2).unwrap().blocks = past;
    c.start(2);
    c.decide(0, &[0, 1, 2], &[0, 1]);
    c.wait_state(0, PgState::Recovering);
    // The primary takes the member for newer than it is.
    for (_, pg) in c.nodes.get_mut(&0).unwrap().core.pgs.iter_mut() {
        for member in pg.primary.as_mut().unwrap().members.iter_mut() {
            member.missing.values_mut().for_each(|held| *held = StateHash(state));
        }
    }
    c.tell(0, ToData::Settings(Settings::default()));
    c.recover(0);
    assert_eq!(pushed_bytes(&c, 0), 33 * BLOCK_BYTES as u64);
    c.decide(2, &[2, 0, 1], &[0, 1, 2]);
    let conn = c.dial(2, 3);
    assert_eq!((c.get(conn, 1, 4), c.get(conn, 1, 5), c.get(conn, 1, 6)), (1, 2, 3));
}

fn told_out_of_sync(c: &Cluster, node: usize) -> bool {
    let names =
        |msg: &ToControl| matches!(msg, ToControl::OutOfSync { slice: out, .. } if *out == slice(node));
    c.told().iter().any(|(_, msg)| names(msg))
}

/// One that kept everything continues at once, without a new record.
#[test]
fn a_member_that_restarts_at_once_and_lacks_nothing_stays_in_sync() {
    for seed in 0..40 {
        let mut c = Cluster::new(720 + seed);
        c.decide(0, &[0, 1, 2], &[0, 1, 2]);
        let conn = c.dial(0, 1);
        for n in 0..20 {
            c.put(conn, n, 0, 1);
        }
        let writes: Vec<u64> = (0..40).map(|n| c.write(conn, n, 2, 3)).collect();
        for _ in 0..seed * 10 {
            c.step();
        }
        c.crash(2);
        c.start(2);
        c.announce();
        for request in writes {
            assert_eq!(c.status(request), Status::Ok, "seed {seed}");
        }
        c.wait("clean", |c| c.reported(0, PgState::Clean));
        assert!(c.equal(&[0, 1, 2]), "seed {seed}");
        assert!(!told_out_of_sync(&c, 2), "seed {seed}");
    }
}

/// A disk that had confirmed what it did not keep: nothing but a comparison tells, and the record has not changed.
#[test]
fn a_member_that_restarts_at_once_is_compared() {
    restarted_at_once(Planted::none());
}

pub(super) fn restarted_at_once(planted: Planted) {
    for seed in 0..20 {
        let mut c = Cluster::with(700 + seed, planted);
        c.decide(0, &[0, 1, 2], &[0, 1, 2]);
        let conn = c.dial(0, 1);
        for n in 0..20 {
            c.put(conn, n, 0, 1);
        }
        let mut kept = Default::default();
        c.disk(2, |disk| kept = disk.blocks.clone());
        for n in 10..30 {
            c.put(conn, n, 1, 2);
        }
        // In flight while it restarts: most of them have to wait for it.
        let writes: Vec<u64> = (0..40).map(|n| c.write(conn, n, 2, 3)).collect();
        for _ in 0..seed * 10 {
            c.step();
        }
        c.crash(2);
        c.disk(2, |disk| disk.blocks = kept);
        c.start(2);
        c.announce();
        c.wait("found out", |c| told_out_of_sync(c, 2));
        c.decide(0, &[0, 1, 2], &[0, 1]);
        for request in writes {
            assert_eq!(c.status(request), Status::Ok, "seed {seed}");
        }
        c.recover(0);
        assert!(c.equal(&[0, 1, 2]), "seed {seed}");
        c.assert_idle(0);
        // It may lead at any time.
        c.crash(0);
        c.crash(1);
        c.decide(2, &[2], &[2]);
        let conn = c.dial(2, 1);
        assert_eq!(
            (c.get(conn, 5, 0), c.get(conn, 15, 1), c.get(conn, 25, 1), c.get(conn, 35, 2)),
            (1, 2, 2, 3)
        );
    }
}

/// A member dies with a purge on its way to it, and is back before anybody has missed it, with the tombstone.
#[test]
fn a_purge_does_not_wait_for_ever_for_a_member_that_restarts_at_once() {
    purged_while_a_member_restarts(3);
}

/// Without that member there are fewer copies than a change wants.
#[test]
fn a_purge_does_not_wait_for_ever_for_the_only_other_copy() {
    purged_while_a_member_restarts(2);
}

fn purged_while_a_member_restarts(copies: u8) {
    let nodes: Vec<usize> = (0..usize::from(copies)).collect();
    let last = nodes.len() - 1;
    let mut c = Cluster::new(41);
    c.copies = copies;
    c.record.target = nodes.iter().map(|node| slice(*node)).collect();
    c.decide_for(&nodes, 0, &nodes, &nodes);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 1);
    let delete = c.delete(conn, 1);
    let deleted =
        |c: &Cluster| nodes.iter().all(|node| matches!(c.presence(*node, 1), Presence::Tombstone(_)));
    c.wait("deleted", |c| deleted(c));
    assert_eq!(c.status(delete), Status::Ok);
    // Purged under a later epoch, when that has been whole for a moment.
    c.decide_for(&nodes, 0, &nodes, &nodes);
    c.wait_state(0, PgState::Clean);
    c.world.borrow_mut().hold(0, last);
    c.wait("a purge", |c| c.world.borrow().held_kinds(0, last).contains(&FrameKind::SubPurge));
    c.crash(last);
    c.world.borrow_mut().lose(0, last);
    c.start(last);
    c.announce();
    c.wait_state(0, PgState::Clean);
    c.wait("purged", |c| nodes.iter().all(|node| c.presence(*node, 1) == Presence::Absent));
    c.assert_idle(0);
    c.put(conn, 1, 0, 2);
}
