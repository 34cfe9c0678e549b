//! How often the control core does things, and how long it waits. A name ends with its unit.
//!
//! The periods stand together because they depend on each other. The end of the file asserts how.

use crate::units::MS_PER_S;
use reactor::session::usable_ms;
use reactor::{Backoff, ProbationRule};

const MINUTE_MS: u64 = 60 * MS_PER_S;
const HOUR_MS: u64 = 60 * MINUTE_MS;

// The loop, and the paces that all work shares.

/// The tick of the loop, and of the node's voter.
pub const TICK_MS: u64 = consensus::META_TICK_MS;
/// Just less than a tick, so that there is a poll in each.
pub const EVERY_TICK_MS: u64 = TICK_MS - 1;
/// What need not be prompt is done once in this many ticks.
pub const SLOW_TICKS: u64 = 20;
/// When work is left over, the next step comes after this: other events get their turn in between.
pub const NEXT_STEP_NS: u64 = 300_000;
/// The pause after a request has failed, or until the view has a transaction's result.
pub const RETRY_MS: u64 = 20;
/// The pause between two writes of a record that every node receives.
pub const REWRITE_MS: u64 = 100;
/// The pause between two checks of what a client's request waits for.
pub const PROMPT_POLL_MS: u64 = 20;
/// The same for what a person may wait for.
pub const POLL_MS: u64 = 200;
/// The same for what nobody waits for.
pub const SLOW_POLL_MS: u64 = 500;
/// The interval at which the data cores report their traffic and their disks' stalls.
pub const CORE_REPORT_MS: u64 = 1_000;
/// After this long a data core is asked again: it may have dropped the request, or its answer.
pub const CORE_RESEND_MS: u64 = 5_000;
/// For how long the log gathers what it sums up.
pub const LOG_SUMMARY_MS: u64 = 1_000;
/// The pause before the log repeats a fault that lasts.
pub const LOG_REPEAT_MS: u64 = MINUTE_MS;

// The node's lease, its start and its stop.

/// Time to live of a node's lease. A dead node is replaced after at most this, an election where it led the metadata, and one
/// transaction, and clients have to continue within a second. A shorter one would put out nodes that are only late: a virtual machine
/// that is moved stands still for a few hundred milliseconds.
pub const LEASE_TTL_MS: u64 = 800;
/// Time between two renewals.
pub const LEASE_RENEW_MS: u64 = 200;
/// How long nothing of a newer map may arrive before the node gives up its lease: enough to give up one voter, and to subscribe at
/// the next.
pub const STALE_AFTER_MS: u64 = 1_500;
/// How long a node waits for all its disks: those that open at once join in one step.
pub const OPENING_WAIT_MS: u64 = 2_000;
/// How long a node may be without metadata before it says so: founding a group and filling a voter take less.
pub const USUAL_METADATA_WAIT_MS: u64 = 2_000;
/// How long a clean stop waits for others to take its PGs over: some transactions. Without a director there is nobody to wait for.
pub const STOP_HAND_OVER_MS: u64 = 1_000;
/// How long a clean stop waits for the data cores: they need 500 themselves.
pub const STOP_CORES_MS: u64 = 2_000;
/// How long a clean stop waits for the lease to be revoked and the others to take over.
pub const STOP_LEAVE_MS: u64 = 1_000;

// The route to the metadata.

/// The pause before a voter is connected again.
pub const RECONNECT: Backoff = Backoff { min_ms: 20, max_ms: 200 };
/// The same for a voter of another metadata group or of too old a version: only a person can change that.
pub const MISMATCH_PAUSE_MS: u64 = 5_000;
/// How long a voter may take to answer a hello.
pub const HELLO_TIMEOUT_MS: u64 = 1_000;
/// How long a request may wait for an uplink: as long as a voter would try.
pub const UPLINK_WAIT_MS: u64 = 5_000;
/// A voter that keeps this node waiting for this long may be gone, and another is asked as well. A busy one takes less.
pub const HEDGE_AFTER_MS: u64 = 250;
/// How long that other voter may keep the node waiting before all are asked.
pub const HEDGE_ALL_AFTER_MS: u64 = 100;
/// The timeout of a request that another voter has answered. If the first one is gone, its own lease is over by then, and the
/// changes that follow from that must not arrive late.
pub const HEDGED_TIMEOUT_MS: u64 = LEASE_TTL_MS;
/// A voter that leaves a request unanswered for this long hangs, and another is tried. It is short enough that a lost lease is soon
/// replaced.
pub const REQUEST_TIMEOUT_MS: u64 = 1_500;
/// A voter that brings nothing of the snapshot for this long has none: it may be a voter no more, and follow this very node.
pub const SNAPSHOT_TIMEOUT_MS: u64 = 3_000;
/// How long after its snapshot a node is followed that votes no more.
pub const NON_VOTER_MS: u64 = 1_000;
/// The same while requests to it are in flight.
pub const NON_VOTER_BUSY_MS: u64 = 3_000;
/// By how much another voter has to be faster for a detour: more than a request waits for its repetition after an election.
pub const DETOUR_AFTER_MS: u64 = 450;
/// The most that one probe adds to a voter's lead. A longer wait may have held up the node's own voter too.
pub const LEAD_PER_PROBE_MS: u64 = 100;
/// How long all probes must be answered in time before a detour ends. It doubles with each detour, as each costs a snapshot.
pub const DETOUR_PROBATION: ProbationRule =
    ProbationRule { term: Backoff { min_ms: 2_000, max_ms: MINUTE_MS }, forgiven_after_ms: 10 * MINUTE_MS };

// The leadership of the metadata.

/// How long a new leader waits for nodes that have not registered yet. So a whole cluster that restarts comes up in one piece, instead
/// of degrading PG by PG.
pub const LEADER_SETTLE_MS: u64 = 1_000;
/// How long a new leader waits before it takes anybody for dead, unless `out_after` is shorter: without a leader nobody could
/// register. Also how long a change of the voters waits for a new one that is down.
pub const ABSENCE_MIN_S: u64 = 30;
/// How long an excluded leader stays. Its director first moves the primaries, which clients wait for.
pub const EXCLUDED_STAY_MS: u64 = 1_000;
/// The pause after a leader's attempt to hand over.
pub const RESIGNATION_PAUSE: Backoff = Backoff { min_ms: 500, max_ms: 10 * MINUTE_MS };
/// How long a sign of packet loss at the leader counts. Leases end so much later meanwhile: three retransmissions in a row take less.
pub const LOSS_GRACE_MS: u64 = 2_000;
/// How long a voter that has handed over for loss does not do so again. All ports may be lossy.
pub const LOSS_HOLD_DOWN_MS: u64 = 10 * MINUTE_MS;
/// How long a node may keep the others waiting: several times what the largest map takes to arrive.
pub const LAG_MS: u64 = 10_000;
/// The same for a node that is excluded for its network. Its PGs stand still meanwhile.
pub const EXCLUDED_LAG_MS: u64 = 400;

// Placement groups.

/// How long a PG waits for its other copies in sync after a start of everything. Disks may have gone back in time in a power cut, and
/// the copy that is late may be the one that has not: machines differ by some seconds in how long they take to start.
pub const COMMON_START_MS: u64 = 10_000;
/// How long a PG must be clean, and the cluster without arrivals and departures, before its primary is handed to the preferred member.
pub const HAND_OVER_AFTER_MS: u64 = 2_000;
/// How long the present primary may take to consent before it is reinstated.
pub const CONSENT_MS: u64 = 300;
/// The pause after hand-overs that got no consent. Each has cost its PG `CONSENT_MS`.
pub const HAND_OVER_PAUSE: Backoff = Backoff { min_ms: 5_000, max_ms: 10 * MINUTE_MS };
/// How long a live member stays out that a primary has dropped. The trial at the end stops I/O for half a second if it fails: a
/// hundredth of the time in the long run.
pub const HOLD_DOWN: ProbationRule =
    ProbationRule { term: Backoff { min_ms: 5_000, max_ms: MINUTE_MS }, forgiven_after_ms: MINUTE_MS };
/// How long primaries may take to stop for a split, and one more for each PG.
pub const SPLIT_PAUSE_MS: u64 = 3_000;
/// Time until such a pause is tried again that was given up.
pub const SPLIT_RETRY: Backoff = Backoff { min_ms: 5_000, max_ms: 10 * MINUTE_MS };
/// Time between two checks of a split that has begun.
pub const SPLIT_POLL_MS: u64 = 10;
/// How much longer the director waits between two looks at the space of an impaired cluster, for each node that it has to read.
pub const SPACE_POLL_PER_NODE_MS: u64 = 100;
/// The time in which a slice that has given copies up begins to erase them, and reports that.
pub const EVICTION_PAUSE_MS: u64 = 5_000;
/// The time in which the director has moved all that it can from a host that is marked out.
pub const MARK_OUT_SETTLE_MS: u64 = 10_000;

// The verdict on the network.

/// How long an excluded node has to be sound before it returns.
pub const EXCLUSION_PROBATION: ProbationRule =
    ProbationRule { term: Backoff { min_ms: 5_000, max_ms: 80_000 }, forgiven_after_ms: 10 * MINUTE_MS };
/// The shortest probation of a node that keeps losing its lease: it has come back in vain already.
pub const FLAPPING_PROBATION_MS: u64 = 2 * EXCLUSION_PROBATION.term.min_ms;
/// For how long a lost lease counts towards that.
pub const FLAPPING_WINDOW_MS: u64 = 2 * MINUTE_MS;
/// How long no lost lease counts after this node was paused itself.
pub const OVERLOAD_MS: u64 = 20_000;
/// An excluded node that has been down for this long, without a faulty link, is simply down.
pub const EXCLUDED_DOWN_MS: u64 = 30_000;
/// When the links have been the same for this long, the choice is made once more: fewer nodes may do by now.
pub const VERDICT_REVIEW_MS: u64 = 15_000;
/// How often the routes of all PGs are summed up.
pub const ROUTE_SUMMARY_MS: u64 = 1_000;
/// The verdict's lease outlasts an election.
pub const VERDICT_TTL_MS: u64 = 30_000;
/// Time between two renewals of that lease.
pub const VERDICT_RENEW_MS: u64 = 5_000;
/// A slow link shows only under load. So its host has to be tried with clients' requests, and ever more seldom.
pub const SLOW_HOST_PROBATION: ProbationRule =
    ProbationRule { term: Backoff { min_ms: MINUTE_MS, max_ms: HOUR_MS }, forgiven_after_ms: HOUR_MS };
/// After most nodes have lost their leases, their links come back one by one. None is judged for this long.
pub const COMMON_OUTAGE_SETTLE_MS: u64 = 5_000;

// Disks.

/// How long the suspicion that a disk is slow outlasts its symptom. Slow spells often pass.
pub const SLOW_DISK_PROBATION: ProbationRule = ProbationRule {
    term: Backoff { min_ms: MINUTE_MS, max_ms: 24 * HOUR_MS },
    forgiven_after_ms: 24 * HOUR_MS,
};
/// The same for wear, which does not pass. Emptying takes hours.
pub const WORN_DISK_PROBATION: ProbationRule = ProbationRule {
    term: Backoff { min_ms: 6 * HOUR_MS, max_ms: 24 * HOUR_MS },
    forgiven_after_ms: 24 * HOUR_MS,
};
/// For this long after its term a disk is on trial: its stalls count at once, and need not last.
pub const SUSPECT_TRIAL_MS: u64 = 10 * MINUTE_MS;
/// Time between two records of how far all slices have come.
pub const MARK_MS: u64 = MINUTE_MS;
/// The same for a slice that has no other witness.
pub const PROMPT_MARK_MS: u64 = 1_000;
/// Time between two checks while there is nothing to record.
pub const MARK_POLL_MS: u64 = 250;
/// Time between two passes over what the slices hold after a restore.
pub const INVENTORY_POLL_MS: u64 = 100;
/// Skips without findings end when all nodes and disks have been up for this long. The orphan sweep takes far less.
pub const SKIP_QUIET_MS: u64 = HOUR_MS;

// Snapshots, and what expires.

/// Time between two passes of the cleanup while many of its steps succeed, as at midnight.
pub const CLEANUP_BUSY_POLL_MS: u64 = 50;
/// How far the date may move against the running time before all due times are computed again.
pub const SCHEDULE_DRIFT_MAX_MS: u64 = 250;
/// An image's schedule is looked at again after this long at the latest.
pub const SCHEDULE_REVIEW_MS: u64 = HOUR_MS;
/// How long a snapshot stays after its last reader was seen. A client leaves a silent node within 8 s.
pub const READER_GRACE_MS: u64 = 15_000;

// Peers, and their keys.

/// What each follower adds to the pause between two batches. So a voter sends 2,000 of their messages a second at most.
pub const PAUSE_PER_FOLLOWER_NS: u64 = 500_000;
/// How long an edit waits for this node's copy to reach the store's revision, which need not have changed a key.
pub const EDIT_WAIT_MS: u64 = 50;
/// How long a selection waits for that.
pub const SELECT_WAIT_MS: u64 = 1_000;
/// How long the answer to a range waits for this node's copy to have its keys.
pub const RANGE_WAIT_MS: u64 = 2_000;
/// The longest lease of a restricted key: longer than the one that holds images.
pub const RESTRICTED_LEASE_MAX_MS: u64 = 10_000;
/// How often the keys of open connections count as used.
pub const KEY_USES_MS: u64 = MINUTE_MS;
/// How long a change of the secret without the missing nodes waits for a live one at each step. Its root disk may hang.
pub const SECRET_STEP_WAIT_MS: u64 = 10_000;
/// How long a request for a volume's leader counts. A gateway repeats it every second while it waits.
pub const WANTED_LASTS_MS: u64 = 5_000;

// Reports.

/// The shortest time between two writes of the statistics.
pub const STATS_INTERVAL_MS: u64 = 200;
/// The longest, in a large cluster.
pub const STATS_PAUSE_MAX_MS: u64 = 20_000;
/// The shortest time between two writes of the clients' stalled requests, unless the misses of administrators' clients change. Every
/// node receives each write.
pub const STALLS_WRITE_MS: u64 = 3_000;
/// The time between two checks of the quotas if nothing changes, and between two writes of the usage that no quota waits for.
pub const USAGE_IDLE_MS: u64 = 1_000;
/// How long a scrape waits for a new list of problems before it gets the last one.
pub const SCRAPE_WAIT_MS: u64 = 2_000;
/// How long an assessment of a large cluster answers further scrapes.
pub const ASSESSMENT_REUSE_MS: u64 = 10_000;
/// The pause there before a query for the sums starts another assessment. It bounds what polling costs.
pub const ASSESSMENT_REST_MS: u64 = 200;
/// The least age that a node allows its voter's sums. They must not grow too old between two of its queries.
pub const SUMS_AGE_MIN_MS: u64 = 250;
/// How long the reports on PGs keep coming after they were last needed.
pub const PG_REPORTS_LINGER_MS: u64 = MINUTE_MS;

const _: () = {
    use consensus::bounds::{ELECTION_TICKS_END, ELECTION_TICKS_MIN};
    let authority_ms = usable_ms(LEASE_TTL_MS);
    let election_min_ms = ELECTION_TICKS_MIN as u64 * TICK_MS;
    let election_max_ms = ELECTION_TICKS_END as u64 * TICK_MS;

    assert!(
        authority_ms * 12 / 11 < LEASE_TTL_MS * 12 / 13,
        "authority ends before the lease, also on clocks that are slewed apart"
    );
    assert!(authority_ms > 3 * LEASE_RENEW_MS + TICK_MS, "two renewals in a row may be lost");
    assert!(
        LEASE_RENEW_MS + HEDGE_AFTER_MS + HEDGE_ALL_AFTER_MS < authority_ms,
        "a silent voter costs no authority"
    );
    assert!(
        LEADER_SETTLE_MS >= LEASE_TTL_MS,
        "a node that has died with the last leader has lost its lease by then"
    );
    assert!(SPLIT_PAUSE_MS > 2 * LEASE_TTL_MS, "a primary that dies does not end the pause of a split");

    assert!(RECONNECT.max_ms < election_min_ms, "a broken connection starts no election");
    assert!(REQUEST_TIMEOUT_MS > election_max_ms, "an election makes nobody leave a voter");
    assert!(
        RESIGNATION_PAUSE.min_ms > election_min_ms,
        "Raft has given up one hand-over before the next begins"
    );
    assert!(STALE_AFTER_MS > HEDGED_TIMEOUT_MS, "a node leaves a silent voter before it gives up its lease");
    assert!(DETOUR_AFTER_MS > 4 * LEAD_PER_PROBE_MS, "a detour takes five answers in a row");

    assert!(EXCLUDED_STAY_MS > EXCLUDED_LAG_MS, "an excluded leader stays until its hand-overs are over");
    assert!(VERDICT_TTL_MS > 2 * VERDICT_RENEW_MS + election_max_ms, "the verdict outlasts an election");
    assert!(
        SUSPECT_TRIAL_MS < SLOW_DISK_PROBATION.forgiven_after_ms,
        "a symptom during the trial is a relapse"
    );
    assert!(10 * meta::sums::SUMS_POLL_MS < SUMS_AGE_MIN_MS, "sums outlast several queries");
    assert!(STATS_PAUSE_MAX_MS < crate::clock::CLOCK_INTERVAL_MS, "the node's clock is reported in time");
};
