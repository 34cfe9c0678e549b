//! Writes, discards and what they do to the parity.

use super::*;
use crate::tests::layers::{read_snapshot, register, settle, snapshot, tell_layers};
use crate::{ToControl, ToData};
use reactor::{Frame, IoBuf};
use wire::frame::FLAG_RESENT;

pub(super) fn all_kinds_of_change(planted: Planted) {
    for (data, parity) in [(2, 1), (3, 2), (4, 2), (7, 1), (2, 4)] {
        let (mut c, conn) = Cluster::coded(data, parity, planted);
        let mut objects = [0, 1, 2].map(|index| (index, [0; OBJECT_BLOCKS]));
        let mut requests = Vec::new();
        for step in 0..90 {
            let [at, first, count, kind] =
                [3, 32, 32, 8].map(|bound| c.world.borrow_mut().random() as usize % bound);
            let count = if kind % 2 == 0 { 1 } else { 1 + count % (32 - first) };
            let fills = &mut objects[at].1[first..first + count];
            requests.push(if kind < 6 {
                fills.copy_from_slice(&pattern(step)[..count]);
                c.send(conn, at as u64, first as u32, fills, 0, 0)
            } else {
                fills.fill(0);
                c.zero(conn, at as u64, first as u32, count as u16)
            });
            // Several at once, so that they wait for each other and are joined.
            if step % 5 == 4 {
                requests.drain(..).for_each(|request| assert_eq!(c.status(request), Status::Ok));
            }
        }
        c.pass(10);
        c.all().into_iter().for_each(|node| assert_eq!(c.tentative(node), 0));
        c.all().into_iter().for_each(|node| c.assert_idle(node));
        c.assert_decodes(&c.all(), &objects);
    }
}

#[test]
fn after_writes_and_discards_any_n_shards_give_the_objects_back() {
    all_kinds_of_change(Planted::none());
}

#[test]
fn the_widest_code_works_with_all_its_parity() {
    let (mut c, conn) = Cluster::coded(8, 4, Planted::none());
    c.store(conn, 0, 0, &pattern(1));
    let conn = c.lead(&[11, 10, 9, 8, 7, 5, 3, 1]);
    assert_eq!(c.whole(conn, 0), pattern(1));
}

#[test]
fn sectors_are_merged_into_blocks_that_other_members_hold() {
    let (mut c, conn) = Cluster::coded(4, 2, Planted::none());
    let mut fills = pattern(1);
    c.store(conn, 0, 0, &fills);
    let sector = |nth: u64| {
        let version = Version { counter: nth * 512, ..Version::default() };
        Header { object: object(0), block: 20, blocks: 1, version, ..Header::new(FrameKind::Write, 0) }
    };
    let writes: Vec<u64> = (0..8).map(|nth| c.request(conn, sector(nth), Some(vec![9; 512]))).collect();
    writes.into_iter().for_each(|write| assert_eq!(c.status(write), Status::Ok));
    fills[20] = 9;
    c.assert_decodes(&c.all(), &[(0, fills)]);
}

pub(super) fn one_row_from_two_writers(planted: Planted) {
    let (mut c, conn) = Cluster::coded(4, 2, planted);
    let mut fills = pattern(1);
    c.store(conn, 0, 0, &fills);
    (fills[8], fills[16]) = (3, 4);
    for write in [8, 16].map(|block| c.write(conn, 0, block, fills[block as usize])) {
        assert_eq!(c.status(write), Status::Ok);
    }
    c.assert_decodes(&c.all(), &[(0, fills)]);
}

#[test]
fn two_writes_to_one_row_are_both_in_its_parity() {
    one_row_from_two_writers(Planted::none());
}

pub(super) fn degraded(planted: Planted) {
    let (mut c, conn) = Cluster::coded(4, 2, planted);
    let mut fills = pattern(1);
    c.store(conn, 0, 0, &fills);
    c.crash(1);
    let conn = c.lead(&[0, 2, 3, 4, 5]);
    // Beside the absent member's block, and that block of another row.
    (fills[0], fills[9]) = (3, 4);
    [0, 9].into_iter().for_each(|block| c.put(conn, 0, block, fills[block as usize]));
    assert_eq!(c.whole(conn, 0), fills);
    c.start(1);
    c.decide(0, &c.all(), &[0, 2, 3, 4, 5]);
    c.recover(0);
    assert_eq!(c.metrics(0).recovered_bytes.get(), BLOCK_BYTES as u64, "only what it has missed");
    c.assert_decodes(&c.all(), &[(0, fills)]);
}

#[test]
fn writes_go_on_without_a_member_and_it_gets_only_what_it_has_missed() {
    degraded(Planted::none());
}

#[test]
fn with_n_shards_left_an_empty_member_is_filled_and_writes_need_it() {
    let (mut c, conn) = Cluster::coded(4, 2, Planted::none());
    (0..5).for_each(|index| c.store(conn, index, 0, &pattern(index as u8)));
    [0, 1].into_iter().for_each(|node| c.crash(node));
    c.add(0);
    c.min_copies = 5;
    (2..7).for_each(|node| {
        c.tell(node, ToData::Settings(placement::Settings { norecover: true, ..Default::default() }))
    });
    c.decide(2, &[2, 3, 4, 5, 6], &[2, 3, 4, 5]);
    let conn = c.connect(2);
    c.store(conn, 3, 0, &pattern(9)[..4]);
    assert_eq!((c.presence(6, 3), c.presence(6, 4)), (c.presence(2, 3), engine_store::Presence::Absent));
    c.tell(2, ToData::Settings(Default::default()));
    c.wait("all is there", |c| c.equal(&[2, 6]));
    c.min_copies = 4;
    c.assert_decodes(&[2, 3, 4, 5, 6], &[(4, pattern(4))]);
}

#[test]
fn writes_in_order_are_joined_and_each_is_known_when_it_is_sent_again() {
    let (mut c, conn) = Cluster::coded(2, 1, Planted::none());
    let fills = pattern(1);
    let writes: Vec<u64> = (0..32)
        .map(|block| c.send(conn, 0, block, &fills[block as usize..][..1], 100 + u64::from(block), 0))
        .collect();
    writes.into_iter().for_each(|write| assert_eq!(c.status(write), Status::Ok));
    let versions = c.presence(1, 0).version().unwrap().counter;
    assert!(versions <= 8 && c.metrics(0).joined_writes.get() == 32 - versions, "{versions}");
    c.store(conn, 0, 0, &pattern(2));
    c.crash(0);
    let conn = c.lead(&[1, 2]);
    for block in 0..32 {
        let again =
            c.send(conn, 0, block, &fills[block as usize..][..1], 100 + u64::from(block), FLAG_RESENT);
        assert_eq!(c.status(again), Status::Ok);
    }
    assert_eq!(c.whole(conn, 0), pattern(2));
}

pub(super) fn damaged_payload(planted: Planted) {
    let (mut c, conn) = Cluster::coded(2, 1, planted);
    let mut bytes = bytes_of(&pattern(1));
    let crcs = BlockCrcs::of(&bytes);
    bytes[20 * BLOCK_BYTES] ^= 1;
    let (pg, epoch, payload_len) = (PG, c.record.epoch, bytes.len() as u32);
    let header = Header {
        pg,
        epoch,
        object: object(0),
        blocks: 32,
        payload_len,
        ..Header::new(FrameKind::Write, 999)
    };
    c.send_frame(conn, Frame { header, crcs, payload: Some(IoBuf::copy_of(&bytes).unwrap()) });
    assert_eq!(c.status(999), Status::Corrupt);
    assert_eq!(c.whole(conn, 0), [0; 32]);
}

#[test]
fn damage_in_another_members_part_of_a_payload_is_refused() {
    damaged_payload(Planted::none());
}

pub(super) fn snapshot_between(planted: Planted) {
    let (mut c, conn) = Cluster::coded(2, 1, planted);
    register(&mut c);
    c.store(conn, 0, 0, &pattern(1));
    c.world.borrow_mut().hold(1, 0);
    let write = c.write(conn, 0, 0, 2);
    c.pass(5);
    tell_layers(&mut c, 20, &snapshot());
    settle(&mut c, 20);
    c.world.borrow_mut().release(1, 0);
    assert_eq!(c.status(write), Status::Ok);
    assert_eq!((read_snapshot(&mut c, conn, SliceId(0)), c.get(conn, 0, 0)), (Ok(pattern(1)[0]), 2));
}

#[test]
fn a_write_whose_rows_are_read_while_a_snapshot_is_taken_stays_out_of_it() {
    snapshot_between(Planted::none());
}

#[test]
fn compaction_waits_for_a_shard_to_spare_and_keeps_the_parity_right() {
    let (mut c, conn) = Cluster::coded(2, 1, Planted::none());
    register(&mut c);
    let mut fills = pattern(1);
    c.store(conn, 0, 0, &fills);
    tell_layers(&mut c, 20, &snapshot());
    settle(&mut c, 20);
    (fills[1], fills[18], fills[19]) = (3, 4, 0);
    [1, 18, 19].into_iter().for_each(|block| c.put(conn, 0, block, fills[block as usize]));
    assert_eq!(c.whole(conn, 0), fills);
    c.lead(&[0, 2]);
    tell_layers(&mut c, 21, &[crate::msg::LayerChange::Snapshot(Layer::BASE, crate::msg::Record::Gone)]);
    settle(&mut c, 21);
    let layers = |c: &mut Cluster| {
        c.pass(12_000);
        c.nodes[&2].core.shared.store_ref(0).unwrap().stack(object(0).in_layer(Layer::MAX)).count()
    };
    assert_eq!(layers(&mut c), 2);
    c.lead(&c.all());
    assert_eq!(layers(&mut c), 1);
    c.assert_decodes(&c.all(), &[(0, fills)]);
}

#[test]
fn a_change_that_a_member_has_no_room_for_is_undone_and_discards_go_on() {
    // Object 0 grows, object 1 is new.
    for index in [0, 1] {
        let (mut c, conn) = Cluster::coded(2, 1, Planted::none());
        let mut fills = [0; 32];
        [1, 17].into_iter().for_each(|block| fills[block] = block as u8);
        [1, 17].into_iter().for_each(|block| c.put(conn, 0, block, block as u8));
        crate::tests::full::stuff(&mut c, 2);
        for flags in [0, FLAG_RESENT] {
            let write = c.send(conn, index, 0, &pattern(1), 71, flags);
            assert_eq!(c.status(write), Status::NoSpace);
            c.pass(20);
        }
        assert_eq!(
            (c.whole(conn, 0), c.whole(conn, 1), c.metrics(0).undone_changes.get()),
            (fills, [0; 32], 1)
        );
        let discard = c.zero(conn, 0, 17, 1);
        assert_eq!(c.status(discard), Status::Ok);
        fills[17] = 0;
        assert!(!c.told().iter().any(|(_, msg)| matches!(msg, ToControl::OutOfSync { .. })));
        c.assert_decodes(&c.all(), &[(0, fills), (1, [0; 32])]);
    }
}

pub(super) fn stable_beside_parked(planted: Planted) {
    let (mut c, conn) = Cluster::coded(2, 1, planted);
    c.store(conn, 0, 0, &pattern(1));
    assert_eq!(c.tentative(2), 1);
    let (mut bytes, version) = (Vec::new(), c.presence(2, 0).version().unwrap());
    StableEntry { slice: slice(2), pg: 0, epoch: c.record.epoch, object: object(0), version }
        .encode(&mut bytes);
    let frame = || crate::payload::attach(Header::new(FrameKind::SubStable, 0), &bytes).unwrap();
    let Node { core, env } = c.nodes.get_mut(&2).unwrap();
    core.shared.slices[0].parked.push_back((conn, frame()));
    core.sub_frame(env, conn, frame());
    assert_eq!(c.tentative(2), 0);
}

#[test]
fn a_member_hears_what_is_stable_while_changes_wait_for_room() {
    stable_beside_parked(Planted::none());
}
