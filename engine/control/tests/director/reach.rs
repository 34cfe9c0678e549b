//! Members that are alive and that a primary cannot reach, as it reports them beside older nodes.

use super::world::*;
use collections::SortedSet;
use engine_control::director::pg_record::{PgRequest, fulfil};
use engine_control::periods::HOLD_DOWN;
use placement::PgRecord;
use placement::connectivity::{LinkFault, LinkPath, LinkReport, PeerFault, link_report_key};
use wire::{NodeId, PgId, SliceId};

const PG: PgId = PgId { pool: POOL, index: 0 };

/// The links between nodes that are cut.
type Cuts = SortedSet<(u64, u64)>;

fn record(world: &World) -> PgRecord {
    world.view.pgs()[&PG].record.clone()
}

fn node_of(slice: SliceId) -> u64 {
    slice.0 / 10
}

fn is_cut(cuts: &Cuts, a: SliceId, b: SliceId) -> bool {
    cuts.contains(&(node_of(a), node_of(b))) || cuts.contains(&(node_of(b), node_of(a)))
}

/// What the primary's core does once it has waited for a member for long enough.
fn suffer(world: &mut World, cuts: &Cuts) {
    let now = record(world);
    let Some(primary) = now.primary else { return };
    let minimum = usize::from(world.view.pools()[&POOL].min_copies);
    let lost = |slice: &&SliceId| is_cut(cuts, primary, **slice);
    let count = now.acting.iter().filter(lost).count();
    let (slice, request) = match now.acting.iter().find(lost) {
        None => return,
        Some(lost) if now.acting.len() - count >= minimum => (*lost, PgRequest::Unreachable),
        Some(_) => (primary, PgRequest::GivesAway),
    };
    let member = now.acting.iter().position(|s| *s == slice).unwrap();
    world.request(PG, member, request);
    world.direct(false);
}

fn serves(world: &World, cuts: &Cuts) -> bool {
    let now = record(world);
    now.primary.is_some_and(|primary| now.acting.iter().all(|slice| !is_cut(cuts, primary, *slice)))
}

#[test]
fn an_unreachable_member_leaves_the_acting_set_and_is_tried_more_and_more_seldom() {
    let mut world = World::new(3, 3, 2);
    world.live_on(1500);
    let target = record(&world).target;
    let cuts = Cuts::from([(node_of(target[0]), node_of(target[2]))]);
    suffer(&mut world, &cuts);
    let now = record(&world);
    assert_eq!((now.primary, now.acting.as_slice()), (Some(target[0]), &target[..2]));
    assert_eq!(now.in_sync.len(), 2);
    // Each trial stops the PG: count them.
    let mut trials = Vec::new();
    for step in 0..3000u64 {
        world.advance(100);
        if !serves(&world, &cuts) {
            trials.push(step * 100);
            suffer(&mut world, &cuts);
        }
        assert!(serves(&world, &cuts));
    }
    let pauses: Vec<u64> = trials.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert!((4_800..=5_200).contains(&trials[0]), "{trials:?}");
    assert!(trials.len() <= 8, "{trials:?}");
    assert!(pauses.iter().all(|pause| *pause <= HOLD_DOWN.term.max_ms + 300), "{trials:?}");
    assert!(pauses.windows(2).all(|pair| pair[1] + 300 >= pair[0]), "{trials:?}");
    // The link is repaired: within the longest pause the member is back, and after a calm time it starts again.
    world.live_on(HOLD_DOWN.term.max_ms + 500);
    assert_eq!(record(&world).in_sync.len(), 3);
    world.live_on(HOLD_DOWN.forgiven_after_ms + 500);
    suffer(&mut world, &cuts);
    assert_eq!(record(&world).acting.len(), 2);
    world.live_on(HOLD_DOWN.term.min_ms + 500);
    assert_eq!(record(&world).acting.len(), 3);
}

#[test]
fn a_member_returns_as_soon_as_its_link_is_reported_as_repaired() {
    // The primary drops one member, or gives the PG away.
    for cut_members in [1, 2] {
        let mut world = World::new(3, 3, 2);
        world.live_on(1500);
        let nodes = Vec::from_iter(record(&world).target.into_iter().map(node_of));
        let cuts = Cuts::from_iter(nodes[1..=cut_members].iter().map(|other| (nodes[0], *other)));
        let key = link_report_key(NodeId(nodes[0]));
        let report = |fault| {
            let entry = PeerFault { fault, path: LinkPath::Public };
            LinkReport {
                peers: cuts.iter().map(|(_, peer)| (NodeId(*peer), entry)).collect(),
                ..LinkReport::default()
            }
        };

        // The fourth pause lasts from 35 s to 75 s.
        world.put(&key, &report(LinkFault::Silent));
        for _ in 0..450 {
            suffer(&mut world, &cuts);
            world.advance(100);
        }

        world.put(&key, &report(LinkFault::Flapping));
        world.live_on(1_000);
        assert_eq!(record(&world).acting.len(), 2);

        world.put(&key, &LinkReport::default());
        world.live_on(500);
        assert_eq!(record(&world).in_sync.len(), 3);
    }
}

#[test]
fn a_held_member_that_the_minimum_needs_returns_and_stays() {
    let mut world = World::new(3, 3, 2);
    world.live_on(1500);
    let target = record(&world).target;
    let cuts = Cuts::from([(node_of(target[0]), node_of(target[2]))]);
    for _ in 0..450 {
        suffer(&mut world, &cuts);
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
    let cuts = Cuts::from([(node_of(target[0]), node_of(target[2]))]);
    suffer(&mut world, &cuts);
    world.advance(200);
    assert_eq!(record(&world).acting.len(), 2);
    world.register(node_of(target[2]));
    world.advance(200);
    assert_eq!(record(&world).acting.len(), 3);
}

#[test]
fn a_primary_that_reaches_nobody_is_replaced_by_a_member_that_reaches_the_others() {
    // Found out at once, or one member after the other.
    for first in [false, true] {
        let mut world = World::new(3, 3, 2);
        world.live_on(1500);
        let target = record(&world).target;
        let others = [node_of(target[1]), node_of(target[2])];
        let all = Cuts::from(others.map(|other| (node_of(target[0]), other)));
        if first {
            let cuts = Cuts::from([(node_of(target[0]), others[0])]);
            suffer(&mut world, &cuts);
            assert_eq!(record(&world).acting, [target[0], target[2]]);
        }
        suffer(&mut world, &all);
        world.advance(100);
        assert!(serves(&world, &all), "{:?}", record(&world));
        assert_eq!(record(&world).acting.len(), 2);
        let mut stops = 0;
        for _ in 0..1200 {
            world.advance(100);
            if !serves(&world, &all) {
                stops += 1;
                suffer(&mut world, &all);
                world.advance(50);
            }
            assert!(serves(&world, &all), "{:?}", record(&world));
            world.recover();
        }
        assert!(stops <= 8, "{stops}");
        world.live_on(HOLD_DOWN.term.max_ms + 8_000);
        assert_eq!(record(&world).in_sync.len(), 3);
    }
}

#[test]
fn pg_requests_about_reach_do_not_end_the_service_and_only_the_primary_gives_away() {
    let mut world = World::new(3, 3, 3);
    world.live_on(1500);
    let entry = world.view.pgs()[&PG].clone();
    let (old, pool) = (entry.record.clone(), world.view.pools()[&POOL].clone());
    let own = old.primary_session.unwrap();
    let request = |slice, request| fulfil(&entry, &pool, own, old.epoch, slice, request);
    assert_eq!(request(old.acting[1], PgRequest::Unreachable), None, "below the minimum");
    assert_eq!(request(old.acting[1], PgRequest::GivesAway), None);
    assert_eq!(request(old.acting[0], PgRequest::Unreachable), None);
    let given = request(old.acting[0], PgRequest::GivesAway).unwrap();
    assert_eq!((given.primary, given.primary_session), (None, None));
    assert_eq!((given.acting.as_slice(), &given.in_sync), (&old.acting[1..], &old.in_sync));
}
