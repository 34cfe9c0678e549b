//! One voter was away, one has forgotten what was committed meanwhile, and the third starts late.

use super::world::{Options, World};
use crate::bounds::{LEAP_ENTRIES, REGION_BYTES_MIN};
use crate::{LEAPS, Standing};
use wire::Revision;

const AWAY: usize = 0;
const FORGETFUL: usize = 1;
const LATE: usize = 2;

/// All voters are down. Returns the revision of the last of so many changes of `/lost`.
fn after_power_cut(seed: u64, changes: u64) -> (World, Revision) {
    let mut world = World::new(seed, Options { region: REGION_BYTES_MIN, ..Options::default() });
    world.elect();
    let mut last = world.put(LATE, "/kept", "1");
    world.run_ms(200);

    let older = world.slots[FORGETFUL].disk.contents();
    world.crash(AWAY);
    for _ in 0..changes {
        last = world.put(LATE, "/lost", "1");
    }
    world.run_ms(200 * changes.min(1));

    world.crash(LATE);
    world.crash(FORGETFUL);
    world.slots[FORGETFUL].disk.put_back(&older);
    world.start_over();
    (world, last)
}

/// The late voter will then get entries, or else a snapshot.
fn go_on_without_late(world: &mut World, compacts: bool) -> Revision {
    world.start(AWAY);
    world.start(FORGETFUL);
    let leader = world.elect();
    let first = world.put(leader, "/new", "1");

    while compacts && world.node(leader).status().snapshot_index < first.0 {
        world.put(leader, "/filler", &format!("{:?}", "x".repeat(20_000)));
    }
    first
}

#[test]
fn the_late_voter_hands_over_what_was_lost_before_it_is_filled() {
    for (seed, changes, compacts) in
        [(1, 1, false), (2, 9, false), (3, 9, true), (4, LEAP_ENTRIES + 50, false)]
    {
        let (mut world, lost) = after_power_cut(seed, changes);
        let first = go_on_without_late(&mut world, compacts);
        assert!(first > lost || changes > LEAP_ENTRIES);

        // A crash before the keys are saved loses nothing.
        for _ in 0..2 {
            world.crash(LATE);
            world.start(LATE);
            world.run_ms(5_000);
            let items = world.slots[LATE].diverged.take().unwrap_or_default();
            assert!(items.iter().any(|item| item.key == "/lost" && item.mod_revision == lost), "seed {seed}");
            assert_eq!(world.node(LATE).standing(), Standing::Waits);
        }

        world.with(LATE, |node, env| node.release_region(env));
        world.put(LATE, "/after", "1");
        world.converge();
        assert_eq!(world.held(LATE), world.held(AWAY));

        world.crash(FORGETFUL);
        world.put(LATE, "/votes", "1");
    }
}

#[test]
fn a_leap_that_has_lost_nothing_costs_the_late_voter_nothing() {
    for compacts in [false, true] {
        let (mut world, _) = after_power_cut(5, 0);
        go_on_without_late(&mut world, compacts);
        world.start(LATE);

        assert_eq!(world.range(LATE, LEAPS).len(), 1);
        assert!(world.slots[LATE].diverged.is_none() && world.failures().is_empty());
    }
}

#[test]
fn a_voter_whose_disks_know_more_waits_for_the_late_one() {
    for seed in 0..4 {
        let (mut world, committed) = after_power_cut(seed, 3);
        world.start(AWAY);
        world.open_with(FORGETFUL, crate::MetaConfig { committed, ..world.config(FORGETFUL) });
        world.run_ms(30_000);
        assert_eq!(world.leader(), None);

        world.start(LATE);
        world.elect();
        assert_eq!(world.range(AWAY, "/lost").len(), 1);
    }
}

#[test]
fn nobody_waits_for_entries_that_no_voter_has() {
    let (mut world, last) = after_power_cut(6, 0);
    for node in 0..3 {
        world.open_with(node, crate::MetaConfig { committed: Revision(last.0 + 9), ..world.config(node) });
    }
    assert!(world.run_until(1_000, |world| world.leader().is_some()));
}
