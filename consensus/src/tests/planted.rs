//! The checks see deliberate bugs.

use super::medium::Medium;
use super::world::{Options, World};
use super::{faults, leases};
use crate::planted::{Bug, Planted};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Every change of timing changes what each seed does, and the rarest bug can take more than a hundred.
const SEEDS_MAX: u64 = 3_000;

/// Seeds until the bug is noticed.
fn noticed(mut attempt: impl FnMut(u64) -> Result<(), String>) -> Option<(u64, String)> {
    (0..SEEDS_MAX).find_map(|seed| match catch_unwind(AssertUnwindSafe(|| attempt(seed))) {
        Ok(Ok(())) => None,
        Ok(Err(error)) => Some((seed, error)),
        Err(panic) => Some((seed, panic.downcast_ref::<String>().cloned().unwrap_or_default())),
    })
}

fn under_faults(bug: Bug) {
    let (seed, what) =
        noticed(|seed| faults::run(seed, 3, 0, Planted::with(bug)).map(drop)).expect("noticed");
    println!("{bug:?}: seed {seed}: {what}");
}

fn under_changes(bug: Bug) {
    let (seed, what) =
        noticed(|seed| faults::run(seed, 3, 2, Planted::with(bug)).map(drop)).expect("noticed");
    println!("{bug:?}: seed {seed}: {what}");
}

#[test]
#[ignore = "takes many seeds: make nightly PARTS=seeds"]
fn changing_voters_in_one_step_is_noticed() {
    under_changes(Bug::MembersNotJoint);
}

#[test]
#[ignore = "takes many seeds: make nightly PARTS=seeds"]
fn acknowledging_before_the_log_is_durable_is_noticed() {
    under_faults(Bug::AckBeforeLogDurable);
}

/// Faults rarely show it: whoever has just been started does not stand for election, so terms seldom have two candidates.
#[test]
fn forgetting_the_vote_is_noticed() {
    let is_kept = |planted| {
        let mut w = World::new(7, Options { planted, ..Options::default() });
        w.elect();
        w.converge();
        (0..3).for_each(|node| w.crash(node));
        (0..3).for_each(|node| w.start(node));
        let leader = w.elect();
        w.converge();
        let voter = (0..3).find(|node| *node != leader && w.node(*node).vote() != 0).unwrap();
        let (vote, term) = (w.node(voter).vote(), w.node(voter).status().term);
        w.crash(voter);
        w.start(voter);
        assert!(w.run_until(5_000, |w| w.node(voter).status().ready), "{}", w.describe());
        assert_eq!(w.node(voter).status().term, term);
        w.node(voter).vote() == vote
    };
    assert!(is_kept(Planted::none()));
    assert!(!is_kept(Planted::with(Bug::VoteNotPersisted)));
}

/// The leader dies just after it has begun to fill a blank voter. That one cannot tell whether the third has all confirmed writes.
#[test]
fn the_vote_of_an_unfilled_voter_is_noticed() {
    let has_election = |seed, planted| {
        let mut w =
            World::new(seed, Options { planted, delay_us: 4_000, region: 4 << 20, ..Options::default() });
        let leader = w.elect();
        let blank = (leader + 2) % 3;
        w.put(leader, "/confirmed", "1");
        w.converge();

        w.crash(blank);
        w.slots[blank].disk.exchange_for_empty();
        w.start(blank);
        assert!(w.run_until(5_000, |w| !w.slots[blank].disk.is_blank()));
        w.crash(leader);

        // A term rises only when a majority has promised its votes.
        let third = (leader + 1) % 3;
        let term = w.node(third).status().term;
        w.run_until(15_000, |w| w.node(third).status().term > term)
    };
    assert!(!(0..10).any(|seed| has_election(seed, Planted::none())));
    assert!((0..10).any(|seed| has_election(seed, Planted::with(Bug::UnfilledVotes))));
}

#[test]
fn silence_about_a_snapshot_is_noticed() {
    under_faults(Bug::WatchSkipsOnSnapshot);
}

#[test]
fn forgetting_retries_is_noticed() {
    under_faults(Bug::DedupForgotten);
}

#[test]
fn early_ends_of_leases_are_noticed() {
    let options = Options {
        loss: 20,
        doubled: 20,
        delay_us: 20_000,
        planted: Planted::with(Bug::LeaseExpiresEarly),
        ..Options::default()
    };
    let attempt = |seed| leases::owners_under_leader_changes(seed, options.clone());
    let (seed, what) = noticed(attempt).expect("noticed");
    println!("LeaseExpiresEarly: seed {seed}: {what}");
}
