//! Members whose node is alive and whose store keeps failing.

use super::world::*;
use engine_control::director::pg_record::{PgRequest, fulfil};
use engine_control::periods::HOLD_DOWN;
use placement::PgRecord;
use wire::{PgId, SliceId};

const PG: PgId = PgId { pool: POOL, index: 0 };

fn record(world: &World) -> PgRecord {
    world.view.pgs()[&PG].record.clone()
}

fn node_of(slice: SliceId) -> u64 {
    slice.0 / 10
}

/// What the primary's core does when an acting slice fails.
fn suffer(world: &mut World, failing: SliceId) {
    let now = record(world);
    let Some(primary) = now.primary else { return };
    let Some(member) = now.acting.iter().position(|slice| *slice == failing) else { return };

    let request = if failing == primary { PgRequest::GivesAway } else { PgRequest::Failed };
    world.request(PG, member, request);
    world.direct(false);
}

fn serves(world: &World, failing: SliceId) -> bool {
    let now = record(world);
    now.primary.is_some() && !now.acting.contains(&failing)
}

#[test]
fn a_failing_member_leaves_the_acting_set_and_is_tried_more_and_more_seldom() {
    let mut world = World::new(3, 3, 2);
    world.live_on(1500);
    let target = record(&world).target;
    let failing = target[2];
    suffer(&mut world, failing);
    let now = record(&world);
    assert_eq!((now.primary, now.acting.as_slice()), (Some(target[0]), &target[..2]));
    assert_eq!(now.in_sync.len(), 2);
    // Each trial stops the PG: count them.
    let mut trials = Vec::new();
    for step in 0..3000u64 {
        world.advance(100);
        if !serves(&world, failing) {
            trials.push(step * 100);
            suffer(&mut world, failing);
        }
        assert!(serves(&world, failing));
    }
    let pauses: Vec<u64> = trials.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert!((4_800..=5_200).contains(&trials[0]), "{trials:?}");
    assert!(trials.len() <= 8, "{trials:?}");
    assert!(pauses.iter().all(|pause| *pause <= HOLD_DOWN.term.max_ms + 300), "{trials:?}");
    assert!(pauses.windows(2).all(|pair| pair[1] + 300 >= pair[0]), "{trials:?}");
    // The store works again: within the longest pause the member is back, and after a calm time it starts again.
    world.live_on(HOLD_DOWN.term.max_ms + 500);
    assert_eq!(record(&world).in_sync.len(), 3);
    world.live_on(HOLD_DOWN.forgiven_after_ms + 500);
    suffer(&mut world, failing);
    assert_eq!(record(&world).acting.len(), 2);
    world.live_on(HOLD_DOWN.term.min_ms + 500);
    assert_eq!(record(&world).acting.len(), 3);
}

#[test]
fn a_held_member_that_the_minimum_needs_returns_and_stays() {
    let mut world = World::new(3, 3, 2);
    world.live_on(1500);
    let target = record(&world).target;
    let failing = target[2];
    for _ in 0..450 {
        suffer(&mut world, failing);
        world.advance(100);
    }

    world.expire(node_of(target[1]));
    world.live_on(500);
    let after = record(&world);
    assert!(after.primary.is_some() && after.acting.contains(&target[2]), "{after:?}");

    world.live_on(1_000);
    assert_eq!(record(&world).epoch, after.epoch);
}

#[test]
fn a_new_process_is_not_held_responsible_for_the_one_before() {
    let mut world = World::new(3, 3, 2);
    world.live_on(1500);
    let target = record(&world).target;
    let failing = target[2];
    suffer(&mut world, failing);
    world.advance(200);
    assert_eq!(record(&world).acting.len(), 2);
    world.register(node_of(target[2]));
    world.advance(200);
    assert_eq!(record(&world).acting.len(), 3);
}

#[test]
fn a_failing_primary_is_replaced_and_seldom_stops_the_pg_again() {
    let mut world = World::new(3, 3, 2);
    world.live_on(1500);
    let failing = record(&world).target[0];
    suffer(&mut world, failing);
    world.advance(100);
    assert!(serves(&world, failing), "{:?}", record(&world));
    assert_eq!(record(&world).acting.len(), 2);

    let mut stops = 0;
    for _ in 0..1200 {
        world.advance(100);
        if !serves(&world, failing) {
            stops += 1;
            suffer(&mut world, failing);
            world.advance(50);
        }
        assert!(serves(&world, failing), "{:?}", record(&world));
        world.recover();
    }
    assert!(stops <= 8, "{stops}");

    world.live_on(HOLD_DOWN.term.max_ms + 8_000);
    assert_eq!(record(&world).in_sync.len(), 3);
}

#[test]
fn only_the_primary_gives_a_pg_away_and_it_stays_in_sync() {
    let mut world = World::new(3, 3, 3);
    world.live_on(1500);
    let entry = world.view.pgs()[&PG].clone();
    let old = entry.record.clone();
    let pool = world.view.pools()[&POOL].clone();
    let own = old.primary_session.unwrap();
    let request = |slice, request| fulfil(&entry, &pool, own, old.epoch, slice, request);
    assert_eq!(request(old.acting[1], PgRequest::GivesAway), None);
    let given = request(old.acting[0], PgRequest::GivesAway).unwrap();
    assert_eq!((given.primary, given.primary_session), (None, None));
    assert_eq!((given.acting.as_slice(), &given.in_sync), (&old.acting[1..], &old.in_sync));
}
