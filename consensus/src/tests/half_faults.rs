//! Cut links and slow disks.

use super::world::{Options, World, put};
use crate::DiskPace;
use wire::Status;
use wire::control::{MetaReply, MetaRequest};

/// Leaves only the links between the hub and these voters.
fn star(w: &mut World, hub: usize, spokes: &[usize]) {
    for node in 0..w.slots.len() {
        w.isolate(node);
    }
    for spoke in spokes {
        w.link(hub, *spoke, true);
        w.link(*spoke, hub, true);
    }
}

#[test]
fn the_only_voter_with_a_majority_is_elected_although_its_log_is_outdated() {
    for seed in 0..12 {
        let mut w = World::new(seed, Options { voters: 5, ..Options::default() });
        let first = w.elect();
        w.converge();

        // A former leader has entries that must be replaced.
        let hub = (first + seed as usize % 2) % 5;
        w.isolate(hub);
        w.submit(hub, put("/minority", "1"));
        w.run_ms(2_000);

        let leader = w.elect();
        let value = format!("\"{}\"", "v".repeat([1, 1, 100_000][seed as usize % 3]));
        for key in 0..5 {
            w.put(leader, &format!("/k/{key}"), &value);
        }

        let spokes = Vec::from_iter((0..5).filter(|node| ![hub, leader].contains(node)).take(2));
        star(&mut w, hub, &spokes);
        assert!(w.run_until(3_000, |w| w.leader() == Some(hub)), "seed {seed}: {}", w.describe());
        assert_eq!(w.range(hub, "/k/").len(), 5);

        w.heal();
        w.converge();
    }
}

#[test]
fn a_stalled_disk_lags_until_it_has_caught_up() {
    for offset in 0..2 {
        let mut w = World::new(1, Options::default());
        let leader = w.elect();
        let stalled = (leader + offset) % 3;
        w.converge();

        w.slots[stalled].disk_hangs = true;
        w.put((leader + 2) % 3, "/a", "1");
        assert!(w.run_until(800, |w| w.node(stalled).disk_pace() == DiskPace::Lagging));

        w.slots[stalled].disk_hangs = false;
        assert!(w.run_until(100, |w| w.node(stalled).disk_pace() == DiskPace::Idle));
    }
}

#[test]
fn no_disk_lags_where_all_are_slow() {
    for disk_us in [300_000, 1_000_000, 2_000_000] {
        let mut w = World::new(2, Options::default());
        let leader = w.elect();
        w.options.disk_us = disk_us;
        for round in 0..300 {
            w.submit(leader, put("/a", "1"));
            w.run_ms(200);
            assert!(
                (0..3).all(|node| w.node(node).disk_pace() != DiskPace::Lagging),
                "{disk_us} us, round {round}"
            );
        }
    }
}

#[test]
fn a_suspended_lease_is_not_renewed_and_does_not_end_early() {
    let mut w = World::new(3, Options::default());
    let leader = w.elect();
    let keep = MetaRequest::LeaseKeep { lease: 7, ttl_ms: 1_000 };
    w.call(leader, keep.clone());
    w.call(leader, super::world::put_leased("/live/7", "1", 7));

    w.with(leader, |node, _| node.suspend_renewals([7].into()));
    w.run_ms(900);
    assert_eq!(w.call((leader + 1) % 3, keep), MetaReply::failed(Status::Busy));
    assert_eq!(w.range(leader, "/live/").len(), 1);
    w.run_ms(300);
    assert!(w.range(leader, "/live/").is_empty());
}
