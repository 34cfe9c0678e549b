//! Copies that differ in what nobody was told of, and have bad blocks beside.

use super::bad_copies::{differing_copies, wait_for_block, write_with_origin};
use super::cluster::*;
use super::data::damage;
use crate::ToData;
use crate::primary::fetch::Fetch;
use crate::slab::Key;
use crate::ticket;
use reactor::ConnId;
use wire::frame::FLAG_RESENT;
use wire::{Epoch, Status, Version};

/// Only the primary has a write. Its own bad block is good on the other copy, which has another one: the write stays, so
/// it must be recognised when it is sent again.
#[test]
fn a_change_sent_again_undoes_no_later_one_when_copies_have_repaired_each_other() {
    let (mut c, conn) = differing_copies(51);
    assert_eq!(damage(&c, 2, 0x5b), 1);
    c.tell(1, ToData::Settings(placement::Settings::default()));
    wait_for_block(&mut c, conn, 0x5a);
    assert_eq!(c.get(conn, 1, 2), 3, "another client sees it");
    c.put(conn, 1, 2, 4);
    let again = write_with_origin(&mut c, conn, FLAG_RESENT, 3);
    assert_eq!(c.status(again), Status::Ok);
    assert_eq!(c.get(conn, 1, 2), 4);
}

/// A repair would undo a change, for which it has to be forgotten. The store has no room for the repair, and then the bad
/// block can be read after all.
#[test]
fn a_change_is_still_known_when_the_repair_that_would_undo_it_comes_to_nothing() {
    let mut c = Cluster::new(55);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 0x5a);
    c.put(conn, 1, 1, 0x5b);
    c.world.borrow_mut().hold(0, 2);
    c.write(conn, 1, 0, 0x5c);
    write_with_origin(&mut c, conn, 0, 3);
    c.wait("one member has both", |c| c.presence(1, 1).version().unwrap().counter == 4);
    c.pass(5);
    c.crash(0);
    c.world.borrow_mut().lose(0, 2);
    assert_eq!((damage(&c, 1, 0x5c), damage(&c, 2, 0x5b)), (1, 1));
    c.decide(1, &[1, 2], &[1, 2]);
    let is_late = |fetch: &Fetch| fetch.assembly.as_ref().is_some_and(|assembly| assembly.current() > 4);
    c.wait("the bad block is there", |c| {
        c.nodes[&1].core.work.fetches.iter().any(|(_, fetch)| is_late(fetch))
    });
    c.disk(1, |disk| disk.slow_ns = 100_000_000);
    let (ticket, version) = (Key::NONE.tagged(ticket::NONE), Version { epoch: Epoch(1), counter: 1 });
    let mut others = 100..;
    c.wait("no room", |c| {
        let Node { core, env } = c.nodes.get_mut(&1).unwrap();
        let store = core.shared.slices[0].store.as_deref_mut().unwrap();
        others.find(|n| store.zero(env, ticket, object(*n), version, 0, 1).is_err());
        core.work.fetches.iter().next().is_none()
    });
    assert_eq!(c.nodes[&1].core.shared.metrics.repaired.get(), 0);
    c.disk(1, |disk| {
        disk.slow_ns = 0;
        let decayed = disk.blocks.values_mut().find(|block| block[17] == 0x5d && block[16] == 0x5c);
        decayed.unwrap()[17] = 0x5c;
    });
    c.pass(10_000);
    c.decide(1, &[1, 2], &[1, 2]);
    let conn = c.dial(1, 2);
    assert_eq!((c.get(conn, 1, 0), c.get(conn, 1, 2)), (0x5c, 3), "another client sees them");
    c.put(conn, 1, 2, 4);
    let again = write_with_origin(&mut c, conn, FLAG_RESENT, 3);
    assert_eq!(c.status(again), Status::Ok);
    assert_eq!(c.get(conn, 1, 2), 4);
}

/// Block 0 is bad on the primary (1) and on a copy like its own (2). The third one (0) has it again, by a write that
/// nobody was told of.
fn two_alike_and_bad(seed: u64) -> (Cluster, ConnId) {
    let mut c = Cluster::new(seed);
    c.lease_ms = 600_000;
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 0x5a);
    c.put(conn, 1, 1, 0x5b);
    (1..3).for_each(|node| c.world.borrow_mut().hold(0, node));
    c.write(conn, 1, 0, 0x5c);
    c.wait("one copy has it", |c| c.presence(0, 1).version().unwrap().counter == 3);
    c.pass(5);
    (1..3).for_each(|node| assert_eq!(damage(&c, node, 0x5a), 1));
    (1..3).for_each(|node| c.world.borrow_mut().lose(0, node));
    let conn = c.dial(1, 2);
    (c, conn)
}

fn all_serve_the_same(c: &mut Cluster, conn: ConnId) {
    wait_for_block(c, conn, 0x5c);
    assert_eq!(c.get(conn, 1, 1), 0x5b);
    assert!(c.equal(&[0, 1, 2]));
    for primary in [2, 0] {
        c.decide(primary, &[0, 1, 2], &[0, 1, 2]);
        let conn = c.dial(primary, 3);
        assert_eq!((c.get(conn, 1, 0), c.get(conn, 1, 1)), (0x5c, 0x5b), "primary {primary}");
    }
}

#[test]
fn a_copy_taken_from_one_member_goes_to_those_that_were_like_the_own_one() {
    let (mut c, conn) = two_alike_and_bad(52);
    c.decide(1, &[0, 1, 2], &[0, 1, 2]);
    all_serve_the_same(&mut c, conn);
}

#[test]
fn the_only_good_block_is_taken_from_a_copy_that_differs_and_is_bad_elsewhere() {
    let (mut c, conn) = two_alike_and_bad(53);
    assert_eq!(damage(&c, 0, 0x5b), 1);
    c.decide(1, &[0, 1, 2], &[0, 1, 2]);
    all_serve_the_same(&mut c, conn);
}

/// The last good copy of a block cannot be read for a moment. A mark in its place would be final.
#[test]
fn a_good_block_on_a_disk_that_reads_nothing_for_a_moment_is_not_called_lost() {
    let (mut c, conn) = differing_copies(54);
    assert_eq!(damage(&c, 2, 0x5b), 1);
    c.disk(2, |disk| disk.unreadable = Some(reactor::DiskError::Io(5)));
    let read = c.read(conn, 1, 0);
    assert_eq!(c.status(read), Status::NotActive);
    c.disk(2, |disk| disk.unreadable = None);
    wait_for_block(&mut c, conn, 0x5a);
    assert_eq!(c.get(conn, 1, 1), 0x5b);
}

/// The same disk reads nothing for more than a moment: its object does not wait for ever.
#[test]
fn a_block_that_a_disk_does_not_read_for_a_minute_is_lost_and_the_others_are_served() {
    let (mut c, conn) = differing_copies(56);
    c.lease(1, 600_000);
    c.disk(2, |disk| disk.unreadable = Some(reactor::DiskError::Io(5)));
    for (ms, expected) in [(0, Status::NotActive), (50_000, Status::NotActive), (15_000, Status::Ok)] {
        c.pass(ms);
        let read = c.read(conn, 1, 1);
        assert_eq!(c.status(read), expected);
    }
    let lost = c.read(conn, 1, 0);
    assert_eq!(c.status(lost), Status::Corrupt);
    c.put(conn, 1, 0, 4);
    assert_eq!((c.get(conn, 1, 0), c.get(conn, 1, 1), c.get(conn, 1, 2)), (4, 0x5b, 3));
}
