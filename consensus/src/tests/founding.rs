//! Who founds a group, who joins it, who waits; and voters that come back without what they knew.

use super::medium::Medium;
use super::world::{Options, World};
use crate::group::{GROUP_KEY, Group};
use crate::{MetaError, Standing};
use wire::GroupId;
use wire::control::MetaReply;

fn world(seed: u64, voters: u64) -> World {
    World::new(seed, Options { voters, region: 4 << 20, ..Options::default() })
}

/// The group as a node knows it.
fn group(w: &World, node: usize) -> Option<GroupId> {
    let item = w.node(node).kv().get(GROUP_KEY)?;
    Some(Group::parse(&item.value).unwrap().identity)
}

/// One group, the same on all nodes, that serves.
fn one_group(w: &mut World) -> GroupId {
    let leader = w.elect();
    w.put(leader, "/one", "1");
    // One that has just started with an old region is called a voter until the leader looks at it.
    let all = |w: &World| {
        let put = w.node(leader).status().applied_index;
        let has_all = |node: usize| w.node(node).status().ready && w.node(node).status().applied_index >= put;
        (0..w.slots.len()).all(|node| w.node(node).standing() == Standing::Voter && has_all(node))
    };
    assert!(w.run_until(10_000, all), "{}", w.describe());
    w.converge();
    let known = group(w, leader).unwrap();
    assert!((0..w.slots.len()).all(|node| group(w, node) == Some(known)), "{}", w.describe());
    known
}

fn all_start(w: &mut World) {
    (0..w.slots.len()).for_each(|node| w.start(node));
}

fn all_crash(w: &mut World) {
    (0..w.slots.len()).for_each(|node| w.crash(node));
}

#[test]
fn blank_voters_found_one_group_within_a_second() {
    for seed in 0..20 {
        for voters in [1, 3, 5] {
            let mut w = world(seed, voters);
            let leader = w.elect();
            assert!(w.now < 1_500_000_000, "{voters} voters: {} ms", w.now / 1_000_000);
            let first = one_group(&mut w);
            assert_eq!(w.settled(leader).len(), voters as usize);
            all_crash(&mut w);
            all_start(&mut w);
            assert_eq!(one_group(&mut w), first);
        }
    }
}

#[test]
fn founding_that_is_cut_off_anywhere_ends_as_one_group() {
    for seed in 0..150u64 {
        let options = Options { region: 4 << 20, delay_us: 4_000, disk_us: 8_000, ..Options::default() };
        let mut w = World::new(seed, options);
        w.run_ms(seed * 5);
        let known: Vec<GroupId> = (0..3).filter_map(|node| group(&w, node)).collect();
        let dies: Vec<usize> = (0..3).filter(|node| seed % 7 == 0 || seed % 3 == *node as u64).collect();
        dies.iter().for_each(|node| w.crash(*node));
        w.run_ms(seed % 5 * 300);
        dies.iter().for_each(|node| w.start(*node));
        let group = one_group(&mut w);
        assert!(known.iter().all(|earlier| *earlier == group), "seed {seed}: {known:?} and {group}");
        assert!(w.failures().is_empty(), "{:?}", w.failures());
    }
}

#[test]
fn nothing_is_founded_without_all_voters_or_on_disks_that_belong_somewhere() {
    for seed in 0..10 {
        let mut w = world(seed, 3);
        all_crash(&mut w);
        (0..3).for_each(|node| w.slots[node].disk.exchange_for_empty());
        let missing = seed as usize % 3;
        (0..3).filter(|node| *node != missing).for_each(|node| w.start(node));
        w.run_ms(15_000);
        assert_eq!((w.leader(), w.slots[(missing + 1) % 3].disk.is_blank()), (None, true));
        w.slots[missing].free = false;
        w.start(missing);
        w.run_ms(15_000);
        assert_eq!((w.leader(), w.slots[missing].disk.is_blank()), (None, true));
        w.with(missing, |meta, env| meta.set_free(env, true));
        one_group(&mut w);
    }
}

#[test]
fn voters_of_different_configurations_found_nothing_together() {
    let mut w = World::new(50, Options { spares: 1, region: 4 << 20, ..Options::default() });
    all_crash(&mut w);
    (0..3).for_each(|node| w.slots[node].disk.exchange_for_empty());
    let mut config = w.config(2);
    config.voters = vec![World::id(1), World::id(2), World::id(3)];
    w.start(0);
    w.start(1);
    w.open_with(2, config);
    w.run_ms(15_000);
    assert_eq!(w.leader(), None);
}

#[test]
fn a_voter_that_comes_back_blank_is_filled_and_votes_again() {
    for seed in 0..30 {
        let mut w = world(100 + seed, 3);
        let first = one_group(&mut w);
        let leader = w.leader().unwrap();
        for i in 0..(seed * 3) {
            w.put(leader, &format!("/k/{i}"), "1");
        }
        let blank = (leader + seed as usize % 3) % 3;
        w.crash(blank);
        w.slots[blank].disk.exchange_for_empty();
        w.slots[blank].free = seed % 2 == 0;
        w.start(blank);
        assert_eq!(one_group(&mut w), first);
        assert_eq!(w.node(blank).standing(), Standing::Voter);
        // It is needed now.
        w.crash((blank + 1) % 3);
        w.elect();
        w.put(blank, "/after", "1");
        assert_eq!(w.range(blank, "/k/").len() as u64, seed * 3);
    }
}

/// A voter that was away and one that was reinstalled are a majority that knows nothing of what was confirmed meanwhile.
#[test]
fn a_blank_voter_does_not_elect_who_was_away() {
    for seed in 0..20 {
        let mut w = world(200 + seed, 3);
        one_group(&mut w);
        let knows = w.leader().unwrap();
        let (away, blank) = ((knows + 1) % 3, (knows + 2) % 3);
        w.crash(away);
        w.put(knows, "/confirmed", "1");
        w.crash(knows);
        w.crash(blank);
        w.slots[blank].disk.exchange_for_empty();
        w.start(away);
        w.start(blank);
        w.run_ms(15_000);
        assert_eq!(w.leader(), None, "{}", w.describe());
        w.start(knows);
        w.elect();
        assert_eq!(w.range(away, "/confirmed").len(), 1);
        one_group(&mut w);
    }
}

#[test]
fn a_region_that_went_back_while_the_others_work_is_filled_by_itself() {
    for seed in 0..20 {
        let mut w = world(300 + seed, 3);
        let first = one_group(&mut w);
        let leader = w.leader().unwrap();
        let back = (leader + 1) % 3;
        w.run_ms(seed * 11);
        let old = w.slots[back].disk.contents();
        for i in 0..30 {
            w.put(leader, &format!("/k/{i}"), "1");
        }
        w.converge();
        w.crash(back);
        w.slots[back].disk.put_back(&old);
        w.start(back);
        assert_eq!(one_group(&mut w), first);
        let lost = w.slots[back].failed.clone();
        assert!(matches!(lost, Some(MetaError::EntriesLost { .. })), "{lost:?}");
        w.crash(leader);
        w.elect();
        assert_eq!(w.range(back, "/k/").len(), 30);
    }
}

/// Entries that only the region that went back and one other had confirmed.
#[test]
fn after_a_start_of_everything_the_newest_log_leads() {
    for seed in 0..30 {
        let mut w = world(400 + seed, 3);
        one_group(&mut w);
        let knows = w.leader().unwrap();
        let (back, away) = ((knows + 1) % 3, (knows + 2) % 3);
        let old = w.slots[back].disk.contents();
        w.crash(away);
        w.put(knows, "/confirmed", "1");
        w.crash(knows);
        w.crash(back);
        w.slots[back].disk.put_back(&old);
        // The one that knows is the last to be up.
        w.start(away);
        w.run_ms(seed * 50);
        w.start(back);
        w.run_ms(4_000 + seed * 100);
        w.start(knows);
        w.elect();
        assert_eq!(w.range(away, "/confirmed").len(), 1, "seed {seed}");
    }
}

#[test]
fn a_common_start_is_no_slower_than_an_election() {
    for seed in 0..40 {
        let mut w = world(500 + seed, 3);
        one_group(&mut w);
        all_crash(&mut w);
        let from = w.now;
        all_start(&mut w);
        w.elect();
        assert!(w.now - from < 900_000_000, "seed {seed}: {} ms", (w.now - from) / 1_000_000);
    }
}

#[test]
fn a_voter_that_misses_after_a_common_start_is_waited_for_ten_seconds() {
    let mut w = world(600, 3);
    one_group(&mut w);
    all_crash(&mut w);
    let from = w.now;
    w.start(0);
    w.start(2);
    assert!(w.run_until(15_000, |w| w.leader().is_some()), "{}", w.describe());
    let seconds = (w.now - from) / 1_000_000_000;
    assert!((9..12).contains(&seconds), "{seconds} s");
}

#[test]
fn all_regions_gone_and_disks_in_use_is_for_a_person() {
    let mut w = world(700, 3);
    one_group(&mut w);
    all_crash(&mut w);
    for slot in &mut w.slots {
        slot.disk.exchange_for_empty();
        slot.free = false;
    }
    all_start(&mut w);
    w.run_ms(30_000);
    assert!((0..3).all(|node| w.node(node).standing() == Standing::Waits));
    assert!(w.slots.iter().all(|slot| slot.disk.is_blank()));
    // A command gives the first one a state; the others are filled from it.
    w.crash(1);
    let begin = crate::region::Bootstrap {
        cluster: super::world::CLUSTER,
        node: World::id(1),
        voters: (0..3).map(World::address).collect(),
        revision: wire::Revision(5_000),
        keys: vec![
            (GROUP_KEY.to_owned(), Group { identity: GroupId(7), succeeds: vec![GroupId(6)] }.json()),
            ("/kept".to_owned(), "1".to_owned()),
        ],
        serves_alone: true,
    };
    w.start_over();
    for (offset, bytes) in begin.writes(4 << 20, 99).unwrap() {
        w.slots[1].disk.write((1 << 20) + offset, &bytes);
    }
    w.start(1);
    assert!(w.run_until(100, |w| w.leader() == Some(1)), "it serves at once");
    assert_eq!(one_group(&mut w), GroupId(7));
    assert_eq!((w.settled(0).len(), w.range(2, "/kept").len()), (3, 1));
    assert!(w.put(0, "/new", "1").0 > 5_000);
}

#[test]
fn a_region_older_than_the_disks_know_waits() {
    let mut w = world(800, 1);
    one_group(&mut w);
    let known = group(&w, 0).unwrap();
    let seen = w.put(0, "/a", "1");
    w.crash(0);
    let open = |w: &mut World, group, revision| {
        let mut config = w.config(0);
        config.seen = Some((group, revision));
        w.open_with(0, config);
        w.run_ms(500);
        let standing = w.node(0).standing();
        w.crash(0);
        standing
    };
    assert_eq!(open(&mut w, known, seen), Standing::Voter);
    assert_eq!(open(&mut w, known, wire::Revision(seen.0 + 100)), Standing::Waits);
    assert_eq!(open(&mut w, GroupId(1), wire::Revision(seen.0 + 100)), Standing::Voter);
}

#[test]
fn a_region_of_another_node_is_refused_by_name() {
    let mut w = world(900, 3);
    one_group(&mut w);
    let copies: Vec<_> = w.slots.iter().map(|slot| slot.disk.contents()).collect();
    w.crash(1);
    w.crash(2);
    w.slots[1].disk.put_back(&copies[2]);
    w.slots[2].disk.put_back(&copies[1]);
    w.start(1);
    w.start(2);
    w.run_ms(1_000);
    assert_eq!(w.slots[1].failed, Some(MetaError::OtherNode(World::id(2))));
    assert_eq!(w.slots[2].failed, Some(MetaError::OtherNode(World::id(1))));
}

#[test]
fn a_group_of_an_older_version_gets_a_name() {
    let mut w = world(1_100, 1);
    let first = one_group(&mut w);
    let delete = wire::control::Write::Delete { key: GROUP_KEY.into() };
    let txn = wire::control::MetaRequest::Txn { compares: vec![], writes: vec![delete] };
    assert!(matches!(w.call(0, txn), MetaReply::Applied { .. }));
    assert_eq!(group(&w, 0), None);
    w.crash(0);
    w.start(0);
    w.elect();
    w.put(0, "/a", "1");
    assert!(group(&w, 0).is_some_and(|new| new != first));
}
