//! No write hole: whoever dies whenever, a stripe is its old or its new content.

use super::*;
use crate::tests::newest::contents;
use wire::frame::FLAG_RESENT;

const ORIGIN: u64 = 0x1111;

impl Cluster {
    /// Object 0 holds pattern 1, and had pattern 7 before. Patterns 2 and 3 are written; the primary reaches only some members, and dies.
    fn dies_writing(data: u8, parity: u8, reached: &[usize], planted: Planted) -> Self {
        let (mut c, conn) = Cluster::coded(data, parity, planted);
        [7, 1].into_iter().for_each(|seed| c.store(conn, 0, 0, &pattern(seed)));
        let missed: Vec<usize> = c.all().into_iter().skip(1).filter(|node| !reached.contains(node)).collect();
        missed.iter().for_each(|node| c.world.borrow_mut().hold(0, *node));
        c.send(conn, 0, 0, &pattern(2), ORIGIN, 0);
        c.send(conn, 0, 0, &pattern(3), ORIGIN + 1, 0);
        c.pass(20);
        c.crash(0);
        missed.iter().for_each(|node| c.world.borrow_mut().lose(0, *node));
        c
    }
}

pub(super) fn primary_dies(planted: Planted) {
    for (data, parity) in [(2, 1), (4, 2)] {
        let left: Vec<usize> = (1..usize::from(data + parity)).collect();
        for reached in (0..left.len()).flat_map(|count| subsets(&left, count)) {
            let mut c = Cluster::dies_writing(data, parity, &reached, planted);
            let conn = c.lead(&left);
            let fills = pattern(if reached.len() >= data.into() { 2 } else { 1 });
            assert_eq!(c.whole(conn, 0), fills, "{reached:?}");
            let conn = c.assert_decodes(&left, &[(0, fills)]);
            // Sent again, it is made unless it has been.
            c.put(conn, 0, 5, 9);
            let again = c.send(conn, 0, 0, &pattern(2), ORIGIN, FLAG_RESENT);
            assert_eq!(c.status(again), Status::Ok);
            assert_eq!(c.get(conn, 0, 5), if fills == pattern(2) { 9 } else { pattern(2)[5] }, "{reached:?}");
        }
    }
}

#[test]
fn a_write_wins_if_n_members_have_it_and_is_undone_otherwise() {
    primary_dies(Planted::none());
}

pub(super) fn next_primary_dies(planted: Planted) {
    for reached in [&[1, 2, 3, 4][..], &[2, 3, 4, 5], &[1, 2, 3]] {
        for steps in (0..).step_by(3) {
            let mut c = Cluster::dies_writing(4, 2, reached, planted);
            c.decide(1, &[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5]);
            (0..steps).for_each(|_| _ = c.step());
            let is_over = (1..6).all(|node| c.presence(node, 0).version().unwrap().epoch == c.record.epoch);
            c.crash(1);
            let conn = c.lead(&[5, 2, 3, 4]);
            let fills = c.whole(conn, 0);
            assert!(fills == pattern(1) || fills == pattern(2) && reached.len() == 4, "after {steps} steps");
            if is_over {
                assert_eq!(fills, pattern(if reached.len() == 4 { 2 } else { 1 }));
                break;
            }
        }
    }
}

#[test]
fn a_second_failover_at_any_step_of_a_divergence_finds_one_of_the_two_contents() {
    next_primary_dies(Planted::none());
}

pub(super) fn holders_die_while_completing(planted: Planted) {
    let mut c = Cluster::dies_writing(2, 3, &[1, 2], planted);
    c.decide(1, &[1, 2, 3, 4], &[1, 2, 3, 4]);
    let asked = |c: &Cluster| c.world.borrow().sent.contains(&(4, FrameKind::SubStatesReply));
    c.wait("node 4 says what it has", |c| asked(c));
    c.world.borrow_mut().hold(1, 4);
    c.pass(20);
    assert_eq!((c.presence(3, 0), c.presence(4, 0) == c.presence(1, 0)), (c.presence(1, 0), false));
    [1, 2].into_iter().for_each(|node| c.crash(node));
    c.world.borrow_mut().lose(1, 4);
    let conn = c.lead(&[3, 4]);
    assert_eq!(c.whole(conn, 0), pattern(1));
}

#[test]
fn a_member_that_is_given_the_winner_keeps_its_base() {
    holders_die_while_completing(Planted::none());
}

pub(super) fn loser_returns(planted: Planted) {
    let mut c = Cluster::dies_writing(4, 2, &[2, 3, 4], planted);
    (1..6).for_each(|node| {
        c.tell(node, crate::ToData::Settings(placement::Settings { norecover: true, ..Default::default() }))
    });
    let conn = c.lead(&[1, 2, 3, 4, 5]);
    let copies = [2, 3, 4].map(|node| (node, contents(&mut c, node)));
    assert_eq!(c.whole(conn, 0), pattern(1));
    assert_eq!(c.presence(1, 0).version().unwrap().epoch, c.record.epoch, "above the loser");
    // All that had the loser have it again, and are enough; but what clients have seen is stable on another.
    c.pass(3_000);
    for (node, copy) in copies {
        c.crash(node);
        c.disk(node, |disk| *disk = copy);
    }
    [0, 2, 3, 4].into_iter().for_each(|node| c.start(node));
    c.decide(5, &c.all(), &[1, 2, 3, 4, 5]);
    let conn = c.connect(5);
    assert_ne!(c.fetch(conn, 0, 0, 32), Ok(pattern(2).to_vec()));
}

#[test]
fn what_was_rolled_back_never_wins_later() {
    loser_returns(Planted::none());
}

pub(super) fn disk_goes_back(planted: Planted) {
    for old in [0, 3, 5] {
        let (mut c, conn) = Cluster::coded(4, 2, planted);
        c.store(conn, 0, 0, &pattern(1));
        let copy = contents(&mut c, old);
        c.store(conn, 0, 0, &pattern(2));
        c.all().into_iter().for_each(|node| c.crash(node));
        c.disk(old, |disk| *disk = copy);
        c.all().into_iter().for_each(|node| c.start(node));
        let conn = c.lead(&c.all());
        assert_eq!(c.whole(conn, 0), pattern(2));
        c.assert_decodes(&c.all(), &[(0, pattern(2))]);
    }
}

#[test]
fn an_acknowledged_write_survives_a_disk_that_forgets_it_in_a_power_cut() {
    disk_goes_back(Planted::none());
}

#[test]
fn what_a_dead_primary_left_tentative_everywhere_becomes_stable() {
    let (mut c, conn) = Cluster::coded(2, 2, Planted::none());
    c.store(conn, 0, 0, &pattern(1));
    c.crash(0);
    c.lead(&[1, 2, 3]);
    assert_eq!(c.tentative(3), 1);
    c.pass(2_500);
    assert_eq!([1, 2, 3].map(|node| c.tentative(node)), [0; 3]);
}

#[test]
fn a_write_in_flight_ends_on_a_member_that_restarts_with_only_n_in_sync() {
    let (mut c, conn) = Cluster::coded(2, 1, Planted::none());
    c.store(conn, 0, 0, &pattern(1));
    let conn = c.lead(&[0, 2]);
    c.whole(conn, 0);
    c.world.borrow_mut().hold(0, 2);
    let write = c.send(conn, 0, 0, &pattern(2), 0, 0);
    c.pass(5);
    c.crash(2);
    c.world.borrow_mut().lose(0, 2);
    c.start(2);
    c.announce();
    assert_eq!(c.status(write), Status::Ok);
    assert_eq!(c.whole(conn, 0), pattern(2));
}

/// Two of three have forgotten a write of object 0. Object 1 is the same everywhere.
fn two_disks_went_back() -> (Cluster, ConnId) {
    let (mut c, conn) = Cluster::coded(2, 1, Planted::none());
    (0..2).for_each(|index| c.store(conn, index, 0, &pattern(1)));
    let copies = [1, 2].map(|node| (node, contents(&mut c, node)));
    c.store(conn, 0, 0, &pattern(2));
    for (node, copy) in copies {
        c.crash(node);
        c.disk(node, |disk| *disk = copy);
        c.start(node);
    }
    c.record.epoch.0 += 1;
    let conn = c.lead(&c.all());
    (c, conn)
}

fn accept_loss(c: &mut Cluster) {
    let accepted_at = Some(Epoch(c.record.epoch.0 + 1));
    c.record = placement::PgRecord { accepted_at, ..c.next_record(0, &c.all(), &c.all()) };
    c.announce();
}

#[test]
fn after_a_loss_is_accepted_what_may_be_stale_fails() {
    let (mut c, conn) = two_disks_went_back();
    assert_eq!(c.fetch(conn, 0, 0, 32), Err(Status::Corrupt));
    accept_loss(&mut c);

    assert_eq!(c.fetch(conn, 0, 0, 16), Ok(pattern(2)[..16].to_vec()));
    for block in 16..32 {
        assert_eq!(c.fetch(conn, 0, block, 1), Err(Status::Corrupt));
    }
}

#[test]
fn an_object_that_too_few_have_is_damaged_until_a_person_accepts_its_data_shards() {
    let (mut c, conn) = two_disks_went_back();
    assert_eq!((c.fetch(conn, 0, 0, 32), c.whole(conn, 1)), (Err(Status::Corrupt), pattern(1)));
    let written = c.request(conn, Header { object: object(0), ..Header::new(FrameKind::Read, 0) }, None);
    assert_eq!((c.status(written), c.replies[&written].header.written_blocks()), (Status::Ok, u32::MAX));
    c.wait("it is reported", |c| {
        c.told()
            .iter()
            .any(|(_, msg)| matches!(msg, crate::ToControl::Lost { lost, .. } if lost.objects.len() == 1 && lost.undecided))
    });
    c.tell(0, crate::ToData::Settings(placement::Settings { accept_stale: true, ..Default::default() }));
    accept_loss(&mut c);
    let mixed: Fills = std::array::from_fn(|block| pattern(if block < 16 { 2 } else { 1 })[block]);
    assert_eq!(c.whole(conn, 0), mixed);
    c.wait_state(0, PgState::Clean);
    c.assert_decodes(&c.all(), &[(0, mixed)]);
}

#[test]
fn a_scan_lists_undecodable_objects_of_which_the_primary_has_nothing() {
    const OBJECTS: u64 = crate::image_scan::PAGE_UNDECODABLE_MAX as u64 + 10;
    let (mut c, conn) = Cluster::coded(2, 1, Planted::none());
    c.store(conn, OBJECTS, 0, &pattern(1)[..1]);
    let copies = [0, 1].map(|node| (node, contents(&mut c, node)));
    (0..OBJECTS).for_each(|index| c.store(conn, index, 16, &pattern(2)[..1]));
    c.pass(10);
    for (node, copy) in copies {
        c.crash(node);
        c.disk(node, |disk| *disk = copy);
        c.start(node);
    }
    c.record.epoch.0 += 1;
    let conn = c.lead(&c.all());
    (0..OBJECTS).for_each(|index| assert_eq!(c.fetch(conn, index, 0, 32), Err(Status::Corrupt)));

    // All their blocks may hold data, and none is known to be there.
    let mut expected = Vec::from_iter((0..OBJECTS).map(|index| (index, u64::from(u32::MAX))));
    expected.push((OBJECTS, 1 << 32 | 1));
    let question = wire::layers::Question::Blocks { snapshot: None, since: None };
    assert_eq!(crate::tests::scans::scan(&mut c, conn, PG, question, 0), Ok(expected));
}

#[test]
fn a_member_out_of_sync_supplies_the_version_that_too_few_in_sync_have() {
    let (mut c, conn) = Cluster::coded(2, 1, Planted::none());
    c.store(conn, 0, 0, &pattern(1));
    let copy = contents(&mut c, 2);
    c.store(conn, 0, 0, &pattern(2));
    c.crash(2);
    c.disk(2, |disk| *disk = copy);
    c.start(2);
    c.record.epoch.0 += 1;
    let conn = c.lead(&[0, 2]);
    assert_eq!(c.fetch(conn, 0, 0, 32), Err(Status::NotActive), "it waits for who is away");
    c.decide(0, &c.all(), &[0, 2]);
    assert_eq!(c.whole(conn, 0), pattern(2));
    c.recover(0);
    c.assert_decodes(&c.all(), &[(0, pattern(2))]);
}

#[test]
fn after_a_loss_is_accepted_members_are_recovered_at_once() {
    let (mut c, conn) = Cluster::coded(2, 1, Planted::none());
    c.store(conn, 0, 0, &pattern(1));
    c.pass(10);
    [1, 2].into_iter().for_each(|position| c.add(position));
    c.record.epoch.0 += 1;
    let (acting, accepted_at) = ([0, 3, 4], Some(Epoch(c.record.epoch.0 + 1)));
    c.record = placement::PgRecord { accepted_at, ..c.next_record(0, &acting, &[0, 3]) };
    c.announce();
    c.wait("recovered", |c| c.presence(4, 0) != engine_store::Presence::Absent && c.equal(&acting));
    assert_eq!(
        (c.fetch(conn, 0, 0, 16), c.fetch(conn, 0, 16, 1)),
        (Ok(pattern(1)[..16].to_vec()), Err(Status::Corrupt))
    );
}

#[test]
fn a_restarted_primary_does_not_learn_the_origin_of_a_write_that_it_has_undone() {
    let mut c = Cluster::dies_writing(2, 3, &[4], Planted::none());
    c.decide(1, &[1, 2, 3, 4], &[1, 2, 3, 4]);
    c.wait("node 4 says what it has", |c| c.world.borrow().sent.contains(&(4, FrameKind::SubStatesReply)));
    c.world.borrow_mut().hold(1, 4);
    c.pass(20);
    c.crash(1);
    c.world.borrow_mut().lose(1, 4);
    c.start(1);
    let conn = c.lead(&[1, 2, 3, 4]);
    let again = c.send(conn, 0, 0, &pattern(2), ORIGIN, FLAG_RESENT);
    assert_eq!((c.status(again), c.whole(conn, 0)), (Status::Ok, pattern(2)));
}
