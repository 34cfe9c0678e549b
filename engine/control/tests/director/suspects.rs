//! Suspect disks stop leading and are emptied, and no PG stops for it.

use super::world::*;
use placement::DiskFailure::{self, Slow, Worn};
use placement::{Live, Pool, key};
use wire::{NodeId, PoolId, SliceId};

const ALL: usize = PGS as usize;

fn slices(node: u64) -> Vec<SliceId> {
    vec![SliceId(node * 10), SliceId(node * 10 + 1)]
}

fn suspect(world: &mut World, node: u64, code: DiskFailure) {
    world.live_on(1500);
    let mut live = Live { failing: slices(node), ..world.view.live()[&NodeId(node)].clone() };
    if code == Slow {
        live.slow = slices(node);
    } else {
        live.worn = slices(node);
    }
    world.put(&key::live(NodeId(node)), &live);
}

fn acts_in(world: &World, node: u64) -> usize {
    world
        .records()
        .values()
        .filter(|entry| entry.record.acting.iter().any(|slice| slices(node).contains(slice)))
        .count()
}

fn settle(world: &mut World) {
    world.live_on(10_000);
    let records = world.records();
    assert!(records.values().all(|entry| entry.record.primary.is_some()), "{records:?}");
    world.live_on(10_000);
    assert_eq!(world.records(), records, "nothing goes back and forth");
}

#[test]
fn without_room_a_worn_disk_keeps_its_copies_and_a_slow_one_only_the_last_parity() {
    for (mut world, code, kept) in [
        (World::new(3, 3, 2), Worn, ALL),
        (World::new(3, 3, 2), Slow, 0),
        (World::coded(3, 2, 1), Worn, ALL),
        (World::coded(3, 2, 1), Slow, ALL),
        (World::coded(4, 2, 2), Slow, 0),
    ] {
        suspect(&mut world, 3, code);
        settle(&mut world);
        assert_eq!((acts_in(&world, 3), world.primaries_of(3)), (kept, 0), "{code:?}");
    }
}

#[test]
fn with_room_a_suspect_disk_is_emptied() {
    for code in [Worn, Slow] {
        for mut world in [World::new(4, 3, 2), World::coded(4, 2, 1)] {
            suspect(&mut world, 3, code);
            settle(&mut world);
            assert_eq!(acts_in(&world, 3), 0);
            assert!(world.records().values().all(|entry| entry.record.is_whole(3)));
        }
    }
}

#[test]
fn any_number_of_disks_may_be_suspect() {
    for code in [Worn, Slow] {
        let mut world = World::new(3, 3, 2);
        for node in 1..=3 {
            suspect(&mut world, node, code);
            settle(&mut world);
        }
    }
}

#[test]
fn a_slow_disk_that_has_left_comes_back_when_its_pgs_would_stop() {
    let mut world = World::new(4, 3, 2);
    world.live_on(1500);
    world.expire(4);
    suspect(&mut world, 3, Slow);
    settle(&mut world);
    assert_eq!(acts_in(&world, 3), 0);

    let before = world.records();
    world.expire(2);
    world.live_on(10_000);
    let left: Vec<_> = before
        .iter()
        .filter(|(_, entry)| entry.record.lapsed.iter().any(|slice| slices(3).contains(slice)))
        .collect();
    assert!(!left.is_empty());
    for (pg, _) in left {
        assert!(world.records()[pg].record.primary.is_some(), "{pg}");
    }
}

#[test]
fn a_new_pool_serves_beside_a_suspect_disk_and_uses_it_only_if_it_must() {
    for (mut world, code, kept) in [
        (World::new(3, 3, 2), Worn, 2 * ALL),
        (World::new(3, 3, 2), Slow, 0),
        (World::new(4, 3, 2), Worn, 0),
        (World::coded(3, 2, 1), Worn, 2 * ALL),
        (World::coded(3, 2, 1), Slow, 2 * ALL),
    ] {
        suspect(&mut world, 3, code);
        settle(&mut world);

        let pool = Pool { id: PoolId(POOL.0 + 1), name: "new".into(), ..world.view.pools()[&POOL].clone() };
        world.put(&key::pool(pool.id), &pool);
        settle(&mut world);
        assert_eq!(world.records().len(), 2 * ALL);
        assert_eq!((acts_in(&world, 3), world.primaries_of(3)), (kept, 0), "{code:?}");
    }
}

#[test]
fn a_disk_that_becomes_suspect_while_another_host_is_away_stays() {
    for code in [Worn, Slow] {
        let mut world = World::new(3, 3, 2);
        world.live_on(1500);
        world.expire(3);
        suspect(&mut world, 1, code);
        settle(&mut world);
        assert_eq!(acts_in(&world, 1), ALL);
    }
}
