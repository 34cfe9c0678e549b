//! The proof that the simulator can see: deliberate bugs, one at a time, and how many seeds it takes.

use crate::coded::Coded;
use crate::corners::Focus;
use crate::run::{How, Planted, Scenario, run};
use std::time::Duration;

/// Seeds that a bug has in a quick hunt.
pub const SEEDS_QUICK: u64 = 100;
/// Seeds that a bug has in a full hunt.
pub const SEEDS_MAX: u64 = 3000;
/// Seeds without a bug that must stay green in every corner, in a quick hunt and in a full one.
pub const CONTROL_SEEDS: (u64, u64) = (2, 10);

/// How the names of bugs begin that take snapshots or clones.
const LAYERS: &str = "layers-";

/// How the names of bugs begin that take clients with workers.
const THREADS: &str = "client-threads-";

/// What the names of bugs contain that take a coded pool.
const CODED: [&str; 2] = ["coded-", "shard-"];

/// Where those are looked for, and with which code. The others: in divergences, with any.
const CODED_PLACES: &[(&str, Scenario, Focus, &str)] = &[
    ("split-coded-moves-before-catalogues", Scenario::Splits, Focus::Past, "2+1"),
    ("coded-stable-at-once", Scenario::Cluster, Focus::Divergences, "4+2"),
    ("coded-stable-with-enough", Scenario::Cluster, Focus::Divergences, "4+2"),
    ("coded-two-in-flight", Scenario::Cluster, Focus::Divergences, "4+2"),
    ("coded-completing-drops-base", Scenario::Cluster, Focus::Divergences, "4+2"),
    ("coded-roll-back-unless-all-have-it", Scenario::Cluster, Focus::Past, "2+2"),
    ("coded-strays-count", Scenario::Cluster, Focus::Moves, "2+1"),
    ("coded-members-counted", Scenario::Cluster, Focus::Positions, "4+2"),
    ("coded-shard-reads-tentative", Scenario::Cluster, Focus::Divergences, "4+2"),
    ("coded-trim-leaves-parity", Scenario::Layers, Focus::None, "2+1"),
    ("coded-lost-becomes-zeroes", Scenario::Beyond, Focus::None, "2+1"),
    ("coded-payload-unchecked", Scenario::Cluster, Focus::Breaks, "2+1"),
    ("coded-layers-marks-from-bytes", Scenario::Layers, Focus::Churn, "2+1"),
    ("coded-layers-no-check-after-rows", Scenario::Layers, Focus::Shards, "2+1"),
    ("coded-full-stable-behind-parked", Scenario::Full, Focus::None, "2+1"),
    ("coded-tentative-is-soon-free", Scenario::Full, Focus::None, "2+1"),
    ("client-shard-versions-ignored", Scenario::Cluster, Focus::Shards, "4+2"),
];

/// Bugs that fewer than one seed in fifteen meets (`sim --planted --catches 10` counts). Any change of the code gives all
/// seeds another history, so a quick hunt would miss one of these now and then.
const RARE: [&str; 27] = [
    "coded-free-when-stable-in-memory",
    "coded-payload-unchecked",
    "coded-rows-of-another-version",
    "coded-stable-with-enough",
    "near-read-unfenced",
    "near-read-unsealed",
    "layers-lower-layers-not-awaited",
    "layers-move-ignores-writes",
    "store-checkpoint-too-early",
    "store-leak-superseded",
    "store-reuse-when-durable",
    "engine-ack-before-all-members",
    "engine-believe-restarted",
    "engine-forget-resend",
    "engine-leave-origins-behind",
    "engine-old-incarnation-accepted",
    "engine-read-from-stale-primary",
    "engine-read-overlapping-inflight",
    "engine-scrub-repairs-nothing",
    "engine-scrub-without-hold",
    "engine-skip-epoch-check",
    "consensus-ack-before-log-durable",
    "consensus-lease-expires-early",
    "consensus-members-not-in-snapshot",
    "consensus-members-not-joint",
    "consensus-unfilled-votes",
    "consensus-watch-skips-on-snapshot",
];

/// Bugs that take long to notice, although many seeds meet them. These few would be more than half of a quick hunt's time.
const SLOW: [&str; 20] = [
    "client-flushed-taken-for-failed",
    "client-threads-retry-offloaded",
    "client-threads-worker-takes-next-hold",
    "coded-roll-back-unless-all-have-it",
    "coded-strays-count",
    "coded-two-in-flight",
    "control-pick-stale-primary",
    "control-racks-ignored",
    "control-secret-not-awaited",
    "control-ssd-ignored",
    "engine-accept-out-of-order-subwrite",
    "engine-push-too-little",
    "full-empty-objects-stay",
    "layers-flatten-forgets-snapshots",
    "layers-read-unsealed-copy",
    "layers-removal-frees-nothing",
    "layers-repeated-after-snapshot",
    "split-children-copied-early",
    "split-dedup-stays-with-parent",
    "store-move-logged-too-early",
];

/// A deliberate bug with its name and the scenario that is meant to see it.
#[derive(Clone, Debug)]
pub struct Case {
    /// For reports.
    pub name: String,
    /// Which.
    pub bug: Planted,
    /// Where.
    pub scenario: Scenario,
    /// In which corner.
    pub focus: Focus,
    /// Over which coded pool.
    pub coded: Option<Coded>,
    /// Rare or slow, and so left to full hunts.
    pub is_nightly: bool,
    /// Why it is hunted only when it is asked for by name.
    pub left_out: Option<&'static str>,
}

/// Where a bug has to be looked for.
fn focus_of(bug: Planted) -> Focus {
    use consensus::planted::Bug as Meta;
    use engine::planted::Bug as Engine;
    use engine_control::planted::Bug as Control;
    match bug {
        Planted::Engine(bug) => match bug {
            Engine::ForgetOrigins => Focus::Breaks,
            Engine::OldIncarnationAccepted => Focus::GivingUp,
            Engine::SkipEpochCheck => Focus::Late,
            Engine::ReadFromStalePrimary => Focus::Isolation,
            Engine::ScrubRepairsNothing => Focus::Decay,
            Engine::UnverifiedReadResummed => Focus::Rot,
            Engine::ScrubWithoutHold => Focus::Breaks,
            Engine::EraseReturned | Engine::OrphansByOldCount | Engine::ParentKeepsCount => Focus::Moves,
            Engine::DedupStaysWithParent => Focus::Breaks,
            Engine::NearReadUnfenced | Engine::NearReadWithoutLease => Focus::Dropped,
            Engine::NearReadUnconfirmed => Focus::Uneven,
            Engine::NearReadUnsealed => Focus::Past,
            Engine::IgnoreHolds => Focus::Holders,
            Engine::WhiteoutsIgnoreFull | Engine::EmptyObjectsStay => Focus::None,
            Engine::MergeWithoutHold => Focus::Sectors,
            Engine::BelieveRestarted => Focus::Lying,
            Engine::UndoneWithoutStamp => Focus::Past,
            Engine::LeaveOriginsBehind => Focus::Takeovers,
            Engine::PurgeAtOnce => Focus::Tombstones,
            // It takes more objects than a short history holds.
            Engine::TrustHistory | Engine::StoppedStoreUnnoticed => Focus::None,
            _ => Focus::Churn,
        },
        Planted::Control(Control::LeaderClockTrusted | Control::ClockJumpCounts) => Focus::None,
        Planted::Control(Control::ChildPlacedAfresh | Control::ChildrenCopiedEarly) => Focus::Moves,
        Planted::Control(Control::PickStalePrimary) => Focus::Churn,
        Planted::Control(Control::KeepSessionAfterLostLease) => Focus::Pauses,
        Planted::Control(Control::LeaseWithoutMargin) => Focus::Late,
        Planted::Control(Control::CheckThenAct | Control::VoteForgotten) => Focus::None,
        Planted::Control(Control::AcceptedCopyWins | Control::OlderStateBelieved) => Focus::None,
        Planted::Control(Control::SsdIgnored | Control::RacksIgnored) => Focus::None,
        Planted::Control(_) => Focus::Isolation,
        Planted::Consensus(Meta::VoteNotPersisted) => Focus::Votes,
        Planted::Consensus(Meta::MembersNotJoint) => Focus::Voters,
        Planted::Consensus(_) => Focus::None,
        Planted::Client(client::planted::Bug::RestartKeepsHold) => Focus::Holders,
        Planted::Client(client::planted::Bug::WorkerTakesNextHold) => Focus::Holders,
        Planted::Client(client::planted::Bug::WorkerVouchesForAll) => Focus::Uneven,
        Planted::Client(client::planted::Bug::RepeatedWithoutInquiry) => Focus::Forgetting,
        Planted::Client(_) => Focus::Breaks,
        Planted::Store(_) => Focus::None,
    }
}

/// The same in the scenario of that name.
fn focus_in_layers(bug: Planted) -> Focus {
    use engine::planted::Bug as Engine;
    match bug {
        Planted::Engine(Engine::RepeatedAfterSnapshot) => Focus::Breaks,
        Planted::Engine(Engine::CopyUpOverwrites) => Focus::Sectors,
        Planted::Engine(
            Engine::LowerLayersNotAwaited | Engine::ReadUnsealedCopy | Engine::ScanShowsUnconfirmed,
        ) => Focus::Churn,
        _ => Focus::None,
    }
}

/// Bugs that are not noticed here within the seeds they get.
fn left_out(bug: Planted) -> Option<&'static str> {
    use consensus::planted::Bug as Meta;
    use engine_control::planted::Bug as Control;
    match bug {
        Planted::Engine(engine::planted::Bug::StoppedStoreUnnoticed) => Some(
            "no answer is wrong because of it, only the disk that failed is never named; tests of broken disks see it",
        ),
        Planted::Engine(engine::planted::Bug::EraseReturned) => Some(
            "a placement group has to come back within the milliseconds of a pass; engine's directed test sees it",
        ),
        Planted::Engine(engine::planted::Bug::ScanShowsUnconfirmed) => Some(
            "a change would have to outlast a snapshot and its scan, and then be undone; engine's directed test sees it",
        ),
        Planted::Engine(engine::planted::Bug::PageEndsInStack) => Some(
            "a stack would have to be compacted between two pages that divide it; engine's directed test sees it",
        ),
        Planted::Engine(engine::planted::Bug::CursorOutlivesEpoch) => Some(
            "clients begin a PG again in each epoch, so none sends such a cursor; engine's directed test sees it",
        ),
        Planted::Engine(engine::planted::Bug::CompletingDropsBase) => Some(
            "a second failover has to meet the completing of a winner, with too few holders left; engine's directed test sees it",
        ),
        Planted::Engine(engine::planted::Bug::ShardReadsTentative) => Some(
            "a block would have to be read from a member just before its change is undone; engine's directed test sees it",
        ),
        Planted::Engine(engine::planted::Bug::NoCheckAfterRows) => {
            Some("reading a row would have to outlast a whole snapshot; engine's directed test sees it")
        }
        Planted::Engine(engine::planted::Bug::StableBehindParked)
        | Planted::Store(engine_store::Bug::TentativeIsSoonFree) => Some(
            "two stores would have to be full to the last block, and the thresholds keep them from that; only the store's half has a directed test",
        ),
        Planted::Store(engine_store::Bug::SkipReadChecksum) => Some(
            "the disk of a store that is alone never decays, and in a cluster the client checks the same sums; the store's directed test sees it",
        ),
        Planted::Store(engine_store::Bug::MoveTrustsBytes) => Some(
            "it takes some 400 seeds: a block has to be reused while a move reads it; the store's directed test sees it",
        ),
        Planted::Engine(
            engine::planted::Bug::OutOfSyncCompetes | engine::planted::Bug::UndoneWithoutStamp,
        ) => Some(
            "the write that wins was never answered, so the history is linearizable however late it lands; engine's directed test sees it",
        ),
        Planted::Engine(
            engine::planted::Bug::BackfillWithoutSurvey
            | engine::planted::Bug::SuspectOverwritten
            | engine::planted::Bug::PurgeBehindBackfill
            | engine::planted::Bug::RestoredIntoSnapshot,
        ) => Some("only a late copy with forgotten writes is harmed; engine's directed test sees it"),
        Planted::Engine(
            engine::planted::Bug::UncomparedCountsAsCopy | engine::planted::Bug::InSyncCatchesUpLater,
        ) => Some(
            "a further disk would have to be lost before the cursor comes; engine's directed test sees it",
        ),
        Planted::Engine(engine::planted::Bug::ReuseEpochs) => {
            Some("the metadata never goes back here; engine's directed test sees it")
        }
        Planted::Engine(engine::planted::Bug::ServeAfterFailure) => Some(
            "a disk would have to come back before its node hears of the failure; engine's directed test sees it",
        ),
        Planted::Engine(engine::planted::Bug::ReopenTooSoon) => {
            Some("a drive would have to end new operations before old ones; engine's directed test sees it")
        }
        Planted::Control(Control::DemoteBeforeLeaseExpiry) => {
            Some("only a process that has died refuses a connection, and a dead one serves nobody")
        }
        Planted::Control(Control::LeaseWithoutMargin) => Some(
            "not noticed: an answer to a renewal would have to be held up for about as long as a failover takes",
        ),
        Planted::Consensus(Meta::LeaderPauseForgotten) => Some(
            "no answer is wrong: what ends early is the lease of an owner who could not renew it, and who knows that",
        ),
        Planted::Consensus(Meta::LearnerTakenForCaughtUp) => {
            Some("no answer is wrong because of it, it only costs availability; the group's own test sees it")
        }
        Planted::Consensus(Meta::VoteNotPersisted) => Some(
            "terms seldom have two candidates, and both would have to append entries that differ; the group's own test sees it",
        ),
        Planted::Consensus(Meta::FilledVoteForgotten) => Some(
            "a vote would have to be asked for in the term in which the voter was filled; the group's own test does that",
        ),
        _ => None,
    }
}

/// Every bug of every room.
pub fn cases() -> Vec<Case> {
    use {consensus::planted::Bug as Meta, engine_control::planted::Bug as Control};
    let mut cases = Vec::new();
    let is_nightly = |name: &str| RARE.contains(&name) || SLOW.contains(&name);
    for &bug in engine_store::Bug::all() {
        let scenario = Scenario::Store;
        cases.push(Case {
            name: bug.name().to_owned(),
            bug: Planted::Store(bug),
            scenario,
            focus: Focus::None,
            coded: None,
            is_nightly: is_nightly(bug.name()),
            left_out: left_out(Planted::Store(bug)),
        });
    }
    let cluster = |name: &str, bug| Case {
        name: name.to_owned(),
        bug,
        scenario: match bug {
            _ if name.starts_with(LAYERS) => Scenario::Layers,
            _ if name.starts_with("split-") => Scenario::Splits,
            _ if name.starts_with("full-") => Scenario::Full,
            Planted::Consensus(_) => Scenario::Meta,
            Planted::Control(Control::LeaderClockTrusted | Control::ClockJumpCounts) => Scenario::Clocks,
            Planted::Client(client::planted::Bug::StallsNotReported) => Scenario::Stalls,
            Planted::Control(Control::SecretNotAwaited | Control::RemovedKeyStays) => Scenario::Keys,
            Planted::Control(Control::SsdIgnored | Control::RacksIgnored) => Scenario::Racks,
            Planted::Control(Control::CheckThenAct | Control::VoteForgotten) => Scenario::Year,
            Planted::Control(Control::AcceptedCopyWins | Control::OlderStateBelieved) => Scenario::WaysBack,
            Planted::Engine(engine::planted::Bug::StoppedStoreUnnoticed) => Scenario::Beyond,
            _ => Scenario::Cluster,
        },
        focus: if name.starts_with(LAYERS) { focus_in_layers(bug) } else { focus_of(bug) },
        coded: None,
        is_nightly: is_nightly(name),
        left_out: left_out(bug),
    };
    for &(bug, name) in engine::planted::Bug::ALL {
        cases.push(cluster(name, Planted::Engine(bug)));
    }
    for (bug, name) in [
        (Control::DemoteBeforeLeaseExpiry, "control-demote-before-lease-expiry"),
        (Control::PickStalePrimary, "control-pick-stale-primary"),
        (Control::LeaseWithoutMargin, "control-lease-without-margin"),
        (Control::KeepSessionAfterLostLease, "control-keep-session-after-lost-lease"),
        (Control::LeaderClockTrusted, "control-leader-clock-trusted"),
        (Control::ClockJumpCounts, "control-clock-jump-counts"),
        (Control::SecretNotAwaited, "control-secret-not-awaited"),
        (Control::RemovedKeyStays, "control-removed-key-stays"),
        (Control::SsdIgnored, "control-ssd-ignored"),
        (Control::RacksIgnored, "control-racks-ignored"),
        (Control::CheckThenAct, "control-check-then-act"),
        (Control::VoteForgotten, "control-vote-forgotten"),
        (Control::AcceptedCopyWins, "control-accepted-copy-wins"),
        (Control::OlderStateBelieved, "control-older-state-believed"),
        (Control::ParentCollected, "layers-parent-collected"),
        (Control::RollbackForgetsGaps, "layers-rollback-forgets-gaps"),
        (Control::MembersCounted, "coded-members-counted"),
        (Control::ChildPlacedAfresh, "split-child-placed-afresh"),
        (Control::ChildrenCopiedEarly, "split-children-copied-early"),
        (Control::MovesBeforeCatalogues, "split-coded-moves-before-catalogues"),
    ] {
        cases.push(cluster(name, Planted::Control(bug)));
    }
    for (bug, name) in [
        (Meta::AckBeforeLogDurable, "consensus-ack-before-log-durable"),
        (Meta::VoteNotPersisted, "consensus-vote-not-persisted"),
        (Meta::LeaseExpiresEarly, "consensus-lease-expires-early"),
        (Meta::WatchSkipsOnSnapshot, "consensus-watch-skips-on-snapshot"),
        (Meta::DedupForgotten, "consensus-dedup-forgotten"),
        (Meta::ReadWithoutConfirmation, "consensus-read-without-confirmation"),
        (Meta::LeaderPauseForgotten, "consensus-leader-pause-forgotten"),
        (Meta::MembersNotJoint, "consensus-members-not-joint"),
        (Meta::MembersNotInSnapshot, "consensus-members-not-in-snapshot"),
        (Meta::LearnerTakenForCaughtUp, "consensus-learner-taken-for-caught-up"),
        (Meta::FoundedByMajority, "consensus-founded-by-majority"),
        (Meta::UnfilledVotes, "consensus-unfilled-votes"),
        (Meta::FilledVoteForgotten, "consensus-filled-vote-forgotten"),
        (Meta::StartsAlone, "consensus-starts-alone"),
    ] {
        cases.push(cluster(name, Planted::Consensus(bug)));
    }
    for &bug in engine_store::Bug::of_shards().iter().chain(engine_store::Bug::of_groups()) {
        cases.push(cluster(bug.name(), Planted::Store(bug)));
    }
    for (bug, name) in client::planted::Bug::ALL {
        cases.push(cluster(&format!("client-{name}"), Planted::Client(bug)));
    }
    for case in cases.iter_mut().filter(|case| CODED.iter().any(|word| case.name.contains(word))) {
        let known = CODED_PLACES.iter().find(|place| place.0 == case.name);
        let (_, scenario, focus, code) =
            known.copied().unwrap_or(("", Scenario::Cluster, Focus::Divergences, "any"));
        (case.scenario, case.focus, case.coded) = (scenario, focus, code.parse().ok());
    }
    cases
}

/// What became of a bug.
pub struct Caught {
    /// Seeds it took; `None`: it was not noticed, or not as often as it should be.
    pub seeds: Option<u64>,
    /// What noticed it last.
    pub by: String,
    /// Real time that it took.
    pub took: Duration,
}

/// Where a hunt looks.
#[derive(Clone, Copy, Debug)]
pub struct Hunt {
    /// Its first seed.
    pub first_seed: u64,
    /// Seeds that it may take.
    pub seeds_max: u64,
    /// How many seeds have to notice the bug.
    pub catches: u64,
}

impl Hunt {
    /// Goes from seed to seed until enough of them have noticed a bug.
    pub fn run(&self, case: &Case, clock: &dyn Fn() -> Duration) -> Caught {
        let began = clock();
        let how = How {
            scenario: Some(case.scenario),
            planted: Some(case.bug),
            focus: case.focus,
            coded: case.coded,
            threads: case.name.starts_with(THREADS),
            ..How::default()
        };
        let (mut catches, mut by) = (0, "nothing".to_owned());
        for nth in 0..self.seeds_max {
            let outcome = run(self.first_seed + nth, how);
            if let Some(violation) = outcome.violations.first() {
                violation.lines().next().unwrap_or_default().clone_into(&mut by);
                catches += 1;
            }
            if catches == self.catches {
                return Caught { seeds: Some(nth + 1), by, took: clock() - began };
            }
        }
        Caught { seeds: None, by, took: clock() - began }
    }
}

/// Runs without a bug that must be green, this many in every corner.
pub fn control_runs(first_seed: u64, seeds: u64) -> Vec<(u64, How)> {
    let cluster = [
        Focus::None,
        Focus::Breaks,
        Focus::GivingUp,
        Focus::Churn,
        Focus::Isolation,
        Focus::Pauses,
        Focus::Power,
        Focus::Decay,
        Focus::Rot,
        Focus::Lying,
        Focus::Past,
        Focus::Tombstones,
        Focus::Moves,
        Focus::Late,
        Focus::Dropped,
        Focus::Uneven,
        Focus::Takeovers,
    ];
    let corners = cluster.map(|focus| (Scenario::Cluster, focus));
    let others =
        [Scenario::Store, Scenario::Beyond, Scenario::Apps, Scenario::Meta, Scenario::Year, Scenario::Layers];
    let meta = [Focus::Votes, Focus::Voters].map(|focus| (Scenario::Meta, focus));
    let others = others
        .into_iter()
        .chain([Scenario::WaysBack, Scenario::Splits])
        .map(|scenario| (scenario, Focus::None));
    let places = corners.into_iter().chain(others).chain(meta);
    let how = |(scenario, focus)| How { scenario: Some(scenario), focus, ..How::default() };
    let coded =
        [Focus::Divergences, Focus::Positions, Focus::Shards, Focus::Past, Focus::Moves, Focus::Breaks]
            .map(|focus| How { coded: Some(Coded::Any), ..how((Scenario::Cluster, focus)) });
    let threads = [Focus::Breaks, Focus::Holders, Focus::Uneven]
        .map(|focus| How { threads: true, ..how((Scenario::Cluster, focus)) });
    places
        .map(how)
        .chain(coded)
        .chain(threads)
        .flat_map(|how| (0..seeds).map(move |nth| (first_seed + nth, how)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rare_or_slow_bug_is_one_that_is_hunted() {
        let hunted: Vec<Case> = cases().into_iter().filter(|case| case.left_out.is_none()).collect();
        for name in RARE.into_iter().chain(SLOW) {
            assert!(hunted.iter().any(|case| case.name == name), "{name}");
        }
    }
}
