//! A member that no history explains catches up behind a cursor, while its PG serves.

use super::cluster::*;
use super::newest::contents;
use crate::metrics::OpClass;
use crate::planted::Planted;
use crate::primary::MemberState;
use crate::primary::state::backfill::BackfillStage;
use crate::{PgState, ToControl, ToData};
use engine_store::Presence;
use placement::Settings;
use reactor::ConnId;
use wire::Status;

const ALL: [usize; 3] = [0, 1, 2];
const OBJECTS: u64 = 120;
const LAST: u64 = OBJECTS - 1;
const WINDOW: usize = 4;
const OLD: u8 = 1;
const NEW: u8 = 2;
const NEWER: u8 = 3;

impl Cluster {
    /// Restarts all nodes, with this history and these windows.
    pub(super) fn restart_with(&mut self, history_changes: usize, window_objects: usize) {
        self.history_changes = history_changes;
        self.window_objects = window_objects;

        let nodes = Vec::from_iter(self.nodes.keys().copied());
        for node in nodes {
            self.crash(node);
            self.start(node);
        }
    }

    pub(super) fn set_all(&mut self, settings: Settings) {
        let nodes = Vec::from_iter(self.nodes.keys().copied());
        for node in nodes {
            self.tell(node, ToData::Settings(settings));
        }
    }

    /// What node 0, as the primary, knows of a member.
    fn member(&self, node: usize) -> Option<&MemberState> {
        let primary = self.nodes[&0].core.pgs.iter().find_map(|(_, pg)| pg.primary.as_deref())?;
        primary.members.iter().find(|member| member.slice == slice(node))
    }

    pub(super) fn wait_stage(&mut self, node: usize, stage: BackfillStage) {
        self.wait("the stage", |c| c.member(node).and_then(MemberState::backfill_stage) == Some(stage));
    }

    fn listed_objects(&self, node: usize) -> u64 {
        self.nodes[&node].core.shared.metrics.op(OpClass::List).bytes.get() / wire::ListEntry::BYTES as u64
    }
}

fn filled(planted: Planted, history_changes: usize, window_objects: usize) -> (Cluster, ConnId) {
    let mut c = Cluster::with(1, planted);
    c.restart_with(history_changes, window_objects);
    c.decide(0, &ALL, &ALL);

    let conn = c.dial(0, 1);
    write_all(&mut c, conn, OLD);
    (c, conn)
}

fn write_all(c: &mut Cluster, conn: ConnId, fill: u8) {
    let writes: Vec<u64> = (0..OBJECTS).map(|n| c.write(conn, n, 0, fill)).collect();
    for request in writes {
        assert_eq!(c.status(request), Status::Ok);
    }
}

/// Node 2 has restarted, and has missed a write of every object.
fn outdated(planted: Planted, window_objects: usize) -> (Cluster, ConnId) {
    let (mut c, conn) = filled(planted, 0, window_objects);
    c.crash(2);
    c.decide(0, &[0, 1], &[0, 1]);
    write_all(&mut c, conn, NEW);
    c.start(2);
    (c, conn)
}

/// Node 2 acts again, and its cursor stands near the beginning.
fn stalled(planted: Planted, acting: &[usize], in_sync: &[usize]) -> (Cluster, ConnId) {
    let (mut c, conn) = outdated(planted, WINDOW);
    c.min_copies = 2;
    c.set_all(Settings { norecover: true, ..Settings::default() });
    c.decide(0, acting, in_sync);
    c.pass(1_500);
    (c, conn)
}

fn recover(c: &mut Cluster) {
    c.set_all(Settings::default());
    c.recover(0);
    c.wait("equal", |c| c.equal(&ALL));
    assert_eq!(c.nodes[&0].core.shared.metrics.digest_mismatches.get(), 0);
}

fn is_announced(c: &Cluster) -> bool {
    c.told()
        .iter()
        .any(|(_, msg)| matches!(msg, ToControl::InSync { slice: named, .. } if *named == slice(2)))
}

fn serves_behind_the_cursor(planted: Planted) {
    let (mut c, conn) = stalled(planted, &ALL, &[0, 1]);
    assert!(c.reported(0, PgState::Recovering));
    assert!(c.member(2).unwrap().missing.len() <= 2 * WINDOW);

    let before = c.presence(2, LAST);
    assert_eq!(c.get(conn, LAST, 0), NEW);
    c.put(conn, LAST, 0, NEWER);
    c.put(conn, OBJECTS, 0, NEWER);
    let deletion = c.delete(conn, LAST - 1);
    assert_eq!(c.status(deletion), Status::Ok);
    assert_eq!(c.presence(2, LAST), before, "nothing is sent beyond the cursor");

    c.set_all(Settings::default());
    c.wait("announced", |c| is_announced(c));
    assert!(c.equal(&ALL));
    recover(&mut c);
}

#[test]
fn the_pg_serves_beyond_the_cursor_and_the_member_joins_at_its_end() {
    serves_behind_the_cursor(Planted::none());
}

#[test]
fn the_objects_beyond_the_cursor_are_reported_as_missing() {
    let (c, _) = stalled(Planted::none(), &ALL, &[0, 1]);
    assert_eq!(c.nodes[&0].core.shared.metrics.missing.get(), OBJECTS);
}

#[test]
fn a_backfill_sends_only_the_blocks_that_changed() {
    let (mut c, conn) = filled(Planted::none(), 0, WINDOW);
    (0..OBJECTS).for_each(|n| c.put(conn, n, 1, OLD));
    c.crash(2);
    c.decide(0, &[0, 1], &[0, 1]);
    write_all(&mut c, conn, NEW);

    c.start(2);
    c.decide(0, &ALL, &[0, 1]);
    recover(&mut c);
    assert_eq!(c.nodes[&0].core.shared.metrics.recovered_bytes.get(), OBJECTS * wire::BLOCK_BYTES as u64);
}

fn minimum_needs_the_member(planted: Planted) {
    let (mut c, conn) = stalled(planted, &[0, 2], &[0]);
    c.put(conn, LAST, 0, NEWER);
    assert_eq!(c.presence(2, LAST), c.presence(0, LAST));

    let deletion = c.delete(conn, LAST - 1);
    assert_eq!(c.status(deletion), Status::Ok);
    assert_eq!(c.presence(2, LAST - 1), c.presence(0, LAST - 1));
    assert_ne!(c.presence(2, LAST - 2), c.presence(0, LAST - 2), "the others wait for their turn");
}

#[test]
fn a_change_that_needs_the_member_brings_its_object_first() {
    minimum_needs_the_member(Planted::none());
}

#[test]
fn a_write_in_flight_beyond_the_cursor_gets_its_second_copy_when_the_other_member_dies() {
    let (mut c, conn) = stalled(Planted::none(), &ALL, &[0, 1]);
    c.world.borrow_mut().hold(0, 1);
    let write = c.write(conn, LAST, 0, NEWER);
    c.pass(10);

    c.crash(1);
    c.decide(0, &[0, 2], &[0]);
    assert_eq!(c.status(write), Status::Ok);
    assert_eq!(c.presence(2, LAST), c.presence(0, LAST));
}

fn tombstones_wait(planted: Planted) {
    let (mut c, conn) = stalled(planted, &ALL, &[0, 1]);
    let deletion = c.delete(conn, LAST);
    assert_eq!(c.status(deletion), Status::Ok);

    c.decide(0, &ALL, &[0, 1]);
    c.pass(3_000);
    assert!(matches!(c.presence(0, LAST), Presence::Tombstone(_)));

    recover(&mut c);
    assert!(!matches!(c.presence(2, LAST), Presence::Live(_)));
}

#[test]
fn a_tombstone_stays_until_the_cursor_has_passed_it() {
    tombstones_wait(Planted::none());
}

/// All nodes restart. Nodes 0 and 1 forget the last writes of the last objects, and continue without node 2.
fn forgetful(planted: Planted) -> (Cluster, ConnId) {
    let (mut c, conn) = filled(planted, 0, 1);
    c.pass(2_500);
    let disks = [0, 1].map(|node| contents(&mut c, node));
    (LAST - 7..=LAST).for_each(|n| c.put(conn, n, 0, NEW));

    ALL.iter().for_each(|node| c.crash(*node));
    for (node, old) in disks.into_iter().enumerate() {
        c.disk(node, |disk| *disk = old);
    }
    ALL.iter().for_each(|node| c.start(*node));

    let conn = super::late_copies::lead(&mut c, &[0, 1], &[0, 1]);
    assert_eq!(c.get(conn, LAST, 0), OLD);
    (c, conn)
}

fn forgotten_writes_return(planted: Planted) {
    let (mut c, _) = forgetful(planted);
    let conn = super::late_copies::lead(&mut c, &ALL, &[0, 1]);
    assert_eq!(c.get(conn, LAST, 0), NEW);
    assert_eq!(c.late[&slice(2)].restored.objects.len(), 8);
}

#[test]
fn the_survey_finds_forgotten_writes_before_anything_is_overwritten() {
    forgotten_writes_return(Planted::none());
}

fn suspect_is_spared(planted: Planted) {
    let (mut c, conn) = forgetful(planted);
    let forgotten = c.presence(2, LAST);

    c.record = super::late_copies::successor(&c, &[0, 2], &[0]);
    c.announce();
    c.wait_stage(2, BackfillStage::Surveying);
    c.put(conn, LAST, 1, NEWER);
    assert_eq!(c.member(2).unwrap().backfill_stage(), Some(BackfillStage::Surveying));

    c.obey_late();
    assert_eq!(c.presence(2, LAST), forgotten);
    assert_eq!(c.late[&slice(2)].kept.objects.len(), 1);
}

#[test]
fn a_write_during_the_survey_does_not_overwrite_a_forgotten_one() {
    suspect_is_spared(Planted::none());
}

#[test]
fn a_write_during_the_survey_gets_its_second_copy_if_the_member_has_an_ancestor() {
    let (mut c, conn) = outdated(Planted::none(), 1);
    c.min_copies = 2;
    c.decide(0, &[0, 2], &[0]);
    c.wait_stage(2, BackfillStage::Surveying);

    c.put(conn, LAST, 0, NEWER);
    assert_eq!(c.presence(2, LAST), c.presence(0, LAST));
    assert_eq!(c.member(2).unwrap().backfill_stage(), Some(BackfillStage::Surveying));
}

/// The power fails while only node 1 has a write of the last object. Node 0 leads afterwards.
fn cut_with_a_write_in_flight(planted: Planted, history_changes: usize) -> Cluster {
    let (mut c, _) = filled(planted, history_changes, WINDOW);
    c.decide(1, &ALL, &ALL);
    let conn = c.dial(1, 2);
    c.put(conn, 0, 0, NEW);

    [0, 2].iter().for_each(|node| c.world.borrow_mut().hold(1, *node));
    c.write(conn, OBJECTS, 0, NEW);
    c.pass(50);
    ALL.iter().for_each(|node| c.crash(*node));
    [0, 2].iter().for_each(|node| c.world.borrow_mut().lose(1, *node));

    ALL.iter().for_each(|node| c.start(*node));
    c.decide(0, &ALL, &ALL);
    let conn = c.dial(0, 3);
    assert_eq!(c.get(conn, OBJECTS, 0), NEW, "the newest state in sync wins");
    c
}

#[test]
fn after_a_power_cut_the_members_history_names_what_was_in_flight() {
    let c = cut_with_a_write_in_flight(Planted::none(), 8);
    assert_eq!(c.nodes[&0].core.shared.metrics.compared_by_list.get(), 0);
    assert!(c.listed_objects(1) <= 8);
}

fn in_sync_is_awaited(planted: Planted) {
    let c = cut_with_a_write_in_flight(planted, 0);
    assert_eq!(c.nodes[&0].core.shared.metrics.compared_by_list.get(), 1);
}

#[test]
fn a_member_in_sync_that_no_history_explains_is_compared_before_the_pg_serves() {
    in_sync_is_awaited(Planted::none());
}

#[test]
fn the_pg_serves_while_a_returning_slice_counts_its_objects() {
    let (mut c, conn) = outdated(Planted::none(), 1);
    c.record = c.next_record(0, &ALL, &[0, 1]);
    c.announce_to(&[0, 1]);
    c.pass(100);

    // The request for its promise is waiting, and so meets the first step of its count.
    c.announce_to(&[2]);
    c.wait_stage(2, BackfillStage::Counting);
    c.paused.insert(2);
    c.put(conn, LAST, 0, NEWER);

    c.paused.clear();
    recover(&mut c);
}

#[test]
fn a_deletion_beyond_the_cursor_reaches_a_member_that_is_too_full() {
    let (mut c, conn) = filled(Planted::none(), 0, WINDOW);
    c.crash(2);
    c.decide(0, &[0, 1], &[0, 1]);
    (0..OBJECTS / 2).for_each(|n| c.put(conn, n, 1, NEW));

    c.start(2);
    c.set_all(Settings { backfillfull_percent: 0, ..Settings::default() });
    c.decide(0, &ALL, &[0, 1]);
    c.wait_state(0, PgState::TooFull);
    c.pass(100);

    let deletion = c.delete(conn, LAST);
    assert_eq!(c.status(deletion), Status::Ok);
    assert!(matches!(c.presence(2, LAST), Presence::Tombstone(_)));
}

#[test]
fn objects_that_cannot_be_read_do_not_stop_the_cursor() {
    const DECAYED: u8 = 9;
    let (mut c, conn) = outdated(Planted::none(), WINDOW);
    (0..WINDOW as u64).for_each(|n| c.put(conn, n, 0, DECAYED));
    for node in [0, 1] {
        c.disk(node, |disk| {
            let decayed = disk.blocks.values_mut().filter(|block| block.iter().all(|byte| *byte == DECAYED));
            decayed.for_each(|block| block[17] ^= 1);
        });
    }

    c.decide(0, &ALL, &[0, 1]);
    c.wait("the last object", |c| c.presence(2, LAST) == c.presence(0, LAST));
    assert!(!is_announced(&c));
}

#[test]
fn a_backfill_survives_broken_connections_and_new_epochs() {
    let (mut c, conn) = outdated(Planted::none(), WINDOW);
    c.min_copies = 3;
    c.decide(0, &ALL, &[0, 1]);

    for round in 0..30 {
        let write = c.write(conn, LAST - round, 1, NEWER);
        for _ in 0..round * 3 {
            c.step();
        }

        if round % 3 == 0 {
            c.decide(0, &ALL, &[0, 1]);
        } else {
            c.world.borrow_mut().break_between(0, 2);
        }
        // A write that arrives after the next record is sent again, as by a client.
        match c.status(write) {
            Status::StaleEpoch => c.put(conn, LAST - round, 1, NEWER),
            status => assert_eq!(status, Status::Ok),
        }
        assert_eq!(c.presence(2, LAST - round), c.presence(0, LAST - round));
    }
    recover(&mut c);
}

#[cfg(feature = "planted")]
#[test]
fn each_planted_bug_is_seen_by_its_case() {
    use crate::planted::Bug::*;
    let cases: [(_, fn(Planted)); 6] = [
        (JoinBeforeCursorEnds, serves_behind_the_cursor),
        (UncomparedCountsAsCopy, minimum_needs_the_member),
        (PurgeBehindBackfill, tombstones_wait),
        (BackfillWithoutSurvey, forgotten_writes_return),
        (SuspectOverwritten, suspect_is_spared),
        (InSyncCatchesUpLater, in_sync_is_awaited),
    ];
    let is_missed =
        |(bug, case): &&(_, fn(Planted))| std::panic::catch_unwind(|| case(Planted::with(*bug))).is_ok();
    let missed: Vec<_> = cases.iter().filter(is_missed).map(|(bug, _)| bug.name()).collect();
    assert!(missed.is_empty(), "{missed:?}");
}
