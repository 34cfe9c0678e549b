//! Shards that are bad, wrong or of another position, and reads that go to them directly.

use super::*;
use crate::ToData;
use crate::slab::Key;
use crate::tests::data::damage;
use crate::tests::layers::{register, settle, snapshot, tell_layers};
use crate::tests::scrub::scrub;
use crate::ticket;
use placement::ScrubDepth;
use reactor::IoBuf;
use wire::shard::{Base, Position, ShardNote};

#[test]
fn any_n_shards_do_beside_a_bad_block_and_the_bad_shard_is_written_again() {
    for members in subsets(&[0, 1, 2, 3, 4, 5], 5).into_iter().filter(|members| members.contains(&1)) {
        let (mut c, conn) = Cluster::coded(4, 2, Planted::none());
        c.store(conn, 0, 0, &pattern(1));
        assert!(damage(&c, 1, pattern(1)[10]) >= 1);
        let conn = c.lead(&members);
        assert_eq!(c.whole(conn, 0), pattern(1));
        c.wait("repaired", |c| c.metrics(members[0]).repaired.get() == 1);
        c.pass(20);
        c.assert_decodes(&members, &[(0, pattern(1))]);
    }
}

#[test]
fn bad_blocks_in_different_rows_of_all_data_shards_lose_nothing() {
    let (mut c, conn) = Cluster::coded(2, 1, Planted::none());
    c.store(conn, 0, 0, &pattern(1));
    assert!(damage(&c, 0, pattern(1)[3]) >= 1 && damage(&c, 1, pattern(1)[20]) >= 1);
    assert_eq!(scrub(&mut c, ScrubDepth::Deep).errors, 1);
    c.pass(100);
    assert_eq!(scrub(&mut c, ScrubDepth::Deep).errors, 0);
    c.assert_decodes(&c.all(), &[(0, pattern(1))]);
}

#[test]
fn a_bad_block_is_not_given_up_while_the_member_that_could_supply_it_is_away() {
    let (mut c, conn) = Cluster::coded(2, 1, Planted::none());
    c.store(conn, 0, 0, &pattern(1));
    let conn = c.lead(&[0, 1]);
    assert!(damage(&c, 1, pattern(1)[20]) >= 1);
    for _ in 0..2 {
        assert_eq!(
            (c.fetch(conn, 0, 20, 1), c.fetch(conn, 0, 21, 1)),
            (Err(Status::Corrupt), Ok(vec![pattern(1)[21]]))
        );
        c.lease(0, 200_000);
        c.pass(70_000);
    }
    c.decide(0, &c.all(), &[0, 1]);
    assert_eq!(c.whole(conn, 0), pattern(1));
    c.recover(0);
}

pub(super) fn too_many_bad_blocks(planted: Planted) {
    let (mut c, conn) = Cluster::coded(2, 1, planted);
    let mut fills = pattern(1);
    c.store(conn, 0, 0, &fills);
    (fills[3], fills[19]) = (0xfd, 0xfe);
    [3, 19].into_iter().for_each(|block| c.put(conn, 0, block, fills[block as usize]));
    assert_eq!((damage(&c, 0, 0xfd), damage(&c, 1, 0xfe)), (1, 1));
    assert_eq!((c.fetch(conn, 0, 3, 1), c.fetch(conn, 0, 4, 1)), (Err(Status::Corrupt), Ok(vec![fills[4]])));
    // Writing one of them gives the other up.
    let write = c.write(conn, 0, 3, 5);
    assert_eq!(c.status(write), Status::NotActive);
    c.pass(20);
    c.put(conn, 0, 3, 5);
    let conn = c.lead(&[2, 0]);
    assert_eq!((c.fetch(conn, 0, 3, 1), c.fetch(conn, 0, 19, 1)), (Ok(vec![5]), Err(Status::Corrupt)));
    let conn = c.lead(&c.all());
    assert_eq!(scrub(&mut c, ScrubDepth::Light).errors, 1);
    c.put(conn, 0, 19, 6);
    c.wait_state(0, PgState::Clean);
    (fills[3], fills[19]) = (5, 6);
    c.assert_decodes(&c.all(), &[(0, fills)]);
}

#[test]
fn a_row_with_too_few_good_shards_fails_alone_until_it_is_written() {
    too_many_bad_blocks(Planted::none());
}

/// Gives a member other bytes for its block of row 0, with the right checksum and version: a misdirected write.
fn falsify(c: &mut Cluster, node: usize) {
    let shard = c.code.unwrap().shard(Position(node as u8)).unwrap();
    let Node { core, env } = c.nodes.get_mut(&node).unwrap();
    let store = core.shared.store(0).unwrap();
    let stripe = store.shard_states(object(0)).newest().stripe;
    let note = ShardNote {
        shard,
        base: Base::Changes(stripe.version),
        marks: stripe.marks,
        changed: 1,
        is_stable: true,
    };
    let data = [IoBuf::copy_of(&[0xee; BLOCK_BYTES]).unwrap()];
    let (version, mask, crcs) = (stripe.version, 1 << shard.first(), &[block_crc(data[0].as_slice())]);
    let change = engine_store::ShardChange { object: object(0), version, note, mask, data: &data, crcs };
    store.change_shard(env, Key::NONE.tagged(ticket::NONE), change).unwrap();
    store.flush(env);
    c.pass(10);
}

#[test]
fn a_deep_scrub_finds_the_shard_that_is_wrong_although_its_checksums_are_right() {
    for (data, parity, wrong) in [(4, 2, 0), (4, 2, 2), (4, 2, 4), (4, 2, 5), (2, 1, 2)] {
        let (mut c, conn) = Cluster::coded(data, parity, Planted::none());
        c.store(conn, 0, 0, &pattern(1));
        assert_eq!(scrub(&mut c, ScrubDepth::Deep).errors, 0);
        falsify(&mut c, wrong);
        assert_eq!([ScrubDepth::Light, ScrubDepth::Deep].map(|depth| scrub(&mut c, depth).errors), [0, 1]);
        c.pass(100);
        c.assert_decodes(&c.all(), &[(0, pattern(1))]);
    }
}

pub(super) fn another_position(planted: Planted) {
    let (mut c, conn) = Cluster::coded(2, 1, planted);
    c.store(conn, 0, 0, &pattern(1));
    c.add(1);
    c.decide(0, &[0, 1, 2, 3], &[0, 1, 2]);
    c.recover(0);
    c.lead(&[0, 2, 3]);
    c.positions[1] = 2;
    c.decide(0, &[0, 1, 2, 3], &[0, 2, 3]);
    c.recover(0);
    c.assert_decodes(&[0, 1, 3], &[(0, pattern(1))]);
}

#[test]
fn a_slice_that_returns_for_another_position_is_filled_again() {
    another_position(Planted::none());
}

pub(super) fn whiteouts_recovered(planted: Planted) {
    let (mut c, conn) = Cluster::coded(2, 1, planted);
    register(&mut c);
    let mut fills = pattern(1);
    c.store(conn, 0, 0, &fills);
    tell_layers(&mut c, 20, &snapshot());
    settle(&mut c, 20);
    let conn = c.lead(&[0, 1]);
    c.put(conn, 0, 2, 9);
    let discard = c.zero(conn, 0, 15, 2);
    assert_eq!(c.status(discard), Status::Ok);
    (fills[2], fills[15], fills[16]) = (9, 0, 0);
    c.decide(0, &c.all(), &[0, 1]);
    c.recover(0);
    let conn = c.lead(&[2, 1]);
    assert_eq!(c.whole(conn, 0), fills);
}

#[test]
fn a_recovered_member_knows_whiteouts_from_holes() {
    whiteouts_recovered(Planted::none());
}

/// A 2+1 PG with one object, whose data members may answer reads, and connections to those.
fn sealed(planted: Planted) -> (Cluster, [ConnId; 2]) {
    let (mut c, primary) = Cluster::coded(2, 1, planted);
    register(&mut c);
    c.store(primary, 0, 0, &pattern(1));
    for node in [0, 1] {
        c.lease(node, 60_000);
        c.tell(node, ToData::Records { revision: Revision(1), is_awaited: true });
    }
    c.pass(1_100);
    let conns = [primary, c.connect(1)];
    (c, conns)
}

/// What fills a block and the state that it is of, if the member answers.
fn read_shard(c: &mut Cluster, conn: ConnId, node: usize, block: u32) -> Option<(u8, Version)> {
    let header =
        Header { object: object(0), block, blocks: 1, slice: slice(node), ..Header::new(FrameKind::Read, 0) };
    let read = c.request(conn, header, None);
    (c.status(read) == Status::Ok).then(|| (c.byte_of(read), c.replies[&read].header.version))
}

#[test]
fn a_member_that_lacks_a_write_which_a_snapshot_may_hold_answers_no_read() {
    let (mut c, [primary, member]) = sealed(Planted::none());
    c.world.borrow_mut().hold(0, 1);
    let write = c.write(primary, 0, 20, 9);
    c.pass(20);
    assert_eq!(read_shard(&mut c, member, 1, 20).map(|read| read.0), Some(pattern(1)[20]));
    tell_layers(&mut c, 20, &snapshot());
    settle(&mut c, 20);
    assert_eq!(read_shard(&mut c, member, 1, 20), None);
    c.world.borrow_mut().release(0, 1);
    assert_eq!(c.status(write), Status::Ok);
    c.pass(1_100);
    assert_eq!(read_shard(&mut c, member, 1, 20).map(|read| read.0), Some(9));
}

pub(super) fn direct_reads(planted: Planted) {
    let ((mut c, conns), fills) = (sealed(planted), pattern(1));
    let primary = conns[0];
    let read = |c: &mut Cluster, node: usize, block: u32| read_shard(c, conns[node], node, block);
    let (first, second) = (read(&mut c, 0, 3).unwrap(), read(&mut c, 1, 20).unwrap());
    assert_eq!((first, second.0, read(&mut c, 1, 3)), ((fills[3], second.1), fills[20], None));
    c.world.borrow_mut().hold(0, 2);
    let write = c.write(primary, 0, 20, 9);
    c.pass(20);
    assert_eq!((read(&mut c, 1, 20), read(&mut c, 1, 21).map(|read| read.0)), (None, Some(fills[21])));
    c.world.borrow_mut().release(0, 2);
    assert_eq!(c.status(write), Status::Ok);
    c.pass(3);
    assert!(read(&mut c, 1, 20).is_some_and(|(fill, state)| fill == 9 && state != second.1));
}

#[test]
fn data_members_answer_for_their_own_blocks_unless_a_change_of_them_may_be_undone() {
    direct_reads(Planted::none());
}
