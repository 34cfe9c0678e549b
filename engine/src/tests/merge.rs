//! Writes of less than a block.

use super::cluster::*;
use super::data::damage;
use crate::config::LOST_AFTER_MS;
use crate::planted::Planted;
use engine_store::Presence;
use reactor::{ConnId, IoBuf};
use wire::{BLOCK_BYTES, BlockCrcs, FrameKind, Header, SECTOR_BYTES, Status};

/// A write of some sectors of the first block of object 1.
fn piece(sector: usize) -> Header {
    let mut header = Header::new(FrameKind::Write, 0);
    (header.object, header.blocks) = (object(1), 1);
    header.version.counter = (sector * SECTOR_BYTES) as u64;
    header
}

fn put_sectors(c: &mut Cluster, conn: ConnId, sector: usize, sectors: usize, fill: u8) -> u64 {
    c.request(conn, piece(sector), Some(vec![fill; sectors * SECTOR_BYTES]))
}

/// What each sector of the block is filled with.
fn sectors(c: &mut Cluster, conn: ConnId) -> Vec<u8> {
    let read = c.read(conn, 1, 0);
    assert_eq!(c.status(read), Status::Ok);
    let bytes = c.replies[&read].payload.as_ref().unwrap().as_slice().to_vec();
    bytes
        .chunks(SECTOR_BYTES)
        .map(|sector| {
            assert!(sector.iter().all(|byte| *byte == sector[0]));
            sector[0]
        })
        .collect()
}

/// Many writes of sectors at once, as several clients send them: all have to be there.
pub(super) fn sectors_of_one_block(planted: Planted) {
    let mut c = Cluster::with(81, planted);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    let mut requests = Vec::new();
    for round in 1..20 {
        for sector in 0..8 {
            requests.push(put_sectors(&mut c, conn, sector, 1, round * 8 + sector as u8));
        }
    }
    for request in requests {
        assert_eq!(c.status(request), Status::Ok);
    }
    assert!(c.equal(&[0, 1, 2]));
    assert_eq!(sectors(&mut c, conn), (19 * 8..20 * 8).collect::<Vec<u8>>());
}

#[test]
fn writers_of_one_block_never_lose_each_others_sectors() {
    sectors_of_one_block(Planted::none());
}

#[test]
fn a_piece_goes_into_the_newest_state_and_waits_for_what_is_in_flight() {
    let mut c = Cluster::new(82);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 1);
    c.world.borrow_mut().hold(0, 2);
    let whole = c.write(conn, 1, 0, 2);
    let merged = put_sectors(&mut c, conn, 3, 2, 3);
    let behind = c.write(conn, 1, 1, 4);
    c.pass(50);
    assert!([whole, merged, behind].iter().all(|request| !c.replies.contains_key(request)));
    c.world.borrow_mut().release(0, 2);
    for request in [whole, merged, behind] {
        assert_eq!(c.status(request), Status::Ok);
    }
    assert_eq!(sectors(&mut c, conn), [2, 2, 2, 3, 3, 2, 2, 2]);
    assert_eq!(c.get(conn, 1, 1), 4);
    c.assert_idle(0);
}

#[test]
fn a_piece_that_does_not_fit_its_checksum_or_its_block_changes_nothing() {
    let mut c = Cluster::new(83);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 1);
    let mut header = piece(2);
    (header.request, header.pg, header.epoch) = (9_000, PG, c.record.epoch);
    header.payload_len = SECTOR_BYTES as u32;
    let frame = reactor::Frame {
        header,
        crcs: BlockCrcs::of(&[7; SECTOR_BYTES]),
        payload: Some(IoBuf::copy_of(&[8; SECTOR_BYTES]).unwrap()),
    };
    c.send_frame(conn, frame);
    assert_eq!(c.status(9_000), Status::Corrupt);
    for (at, len) in [(4096, 512), (3584, 1024), (4000, 97), (u64::MAX - 511, 512)] {
        let mut header = piece(0);
        header.version.counter = at;
        let request = c.request(conn, header, Some(vec![9; len]));
        assert_eq!(c.status(request), Status::Invalid, "{len} bytes at {at}");
    }
    assert_eq!(sectors(&mut c, conn), [1; 8]);
    c.assert_idle(0);
}

#[test]
fn a_bad_block_is_repaired_before_a_piece_goes_into_it_and_a_lost_one_takes_none() {
    let mut c = Cluster::new(84);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 0x5a);
    assert_eq!(damage(&c, 0, 0x5a), 1);
    let request = put_sectors(&mut c, conn, 7, 1, 6);
    assert_eq!(c.status(request), Status::Ok);
    assert_eq!(sectors(&mut c, conn), [0x5a, 0x5a, 0x5a, 0x5a, 0x5a, 0x5a, 0x5a, 6]);
    c.put(conn, 1, 0, 0x5b);
    (0..3).for_each(|node| assert_eq!(damage(&c, node, 0x5b), 1));
    let request = put_sectors(&mut c, conn, 7, 1, 7);
    assert_eq!(c.status(request), Status::Corrupt);
    c.lease(0, 2 * LOST_AFTER_MS);
    c.pass(LOST_AFTER_MS + 1000);
    let request = put_sectors(&mut c, conn, 7, 1, 7);
    assert_eq!(c.status(request), Status::Corrupt, "zeroes must not be called data");
    c.put(conn, 1, 0, 8);
    assert_eq!(sectors(&mut c, conn), [8; 8]);
}

#[test]
fn zeroes_in_a_block_that_is_not_written_take_no_space() {
    let mut c = Cluster::new(87);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    let request = put_sectors(&mut c, conn, 2, 3, 0);
    assert_eq!(c.status(request), Status::Ok);
    assert_eq!(c.presence(0, 1), Presence::Absent);
    let request = put_sectors(&mut c, conn, 2, 1, 1);
    assert_eq!(c.status(request), Status::Ok);
    assert_eq!(sectors(&mut c, conn), [0, 0, 1, 0, 0, 0, 0, 0]);
}

#[test]
fn a_piece_whose_primary_is_replaced_is_answered_and_holds_nothing() {
    let mut c = Cluster::new(85);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 0, 1);
    let request = put_sectors(&mut c, conn, 0, 1, 2);
    c.decide(1, &[0, 1, 2], &[0, 1, 2]);
    assert_ne!(c.status(request), Status::Invalid);
    c.assert_idle(0);
    let conn = c.dial(1, 2);
    let request = put_sectors(&mut c, conn, 1, 1, 3);
    assert_eq!(c.status(request), Status::Ok);
    assert_eq!(sectors(&mut c, conn)[1..], [3, 1, 1, 1, 1, 1, 1]);
}

#[test]
fn written_blocks_are_named_with_those_that_are_being_written() {
    let mut c = Cluster::new(86);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    c.put(conn, 1, 2, 1);
    c.world.borrow_mut().hold(0, 2);
    c.write(conn, 1, 5, 1);
    let mut ask = |index| {
        let mut header = Header::new(FrameKind::Read, 0);
        header.object = object(index);
        let request = c.request(conn, header, None);
        assert_eq!(c.status(request), Status::Ok);
        (
            c.replies[&request].header.written_blocks(),
            c.replies[&request].payload.as_ref().map_or(0, IoBuf::len),
        )
    };
    assert_eq!(ask(1), (1 << 2 | 1 << 5, 0));
    assert_eq!(ask(2), (0, 0));
    assert_eq!(SECTOR_BYTES * 8, BLOCK_BYTES);
}

/// Bytes that leave a checksum as it is with zeroes: the polynomial of CRC-32.
pub(super) fn like_zeroes(len: usize) -> Vec<u8> {
    [0x41, 0x06, 0x71, 0xdb, 0x01].into_iter().chain(std::iter::repeat(0)).take(len).collect()
}

#[test]
fn a_block_with_the_checksum_of_zeroes_is_kept() {
    assert_eq!(wire::block_crc(&like_zeroes(BLOCK_BYTES)), wire::crc::ZERO_BLOCK_CRC);
    let mut c = Cluster::new(1);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    let write = c.request(conn, piece(0), Some(like_zeroes(SECTOR_BYTES)));
    assert_eq!(c.status(write), Status::Ok);
    let read = c.read(conn, 1, 0);
    assert_eq!(c.status(read), Status::Ok);
    assert!(c.replies[&read].payload.as_ref().unwrap().as_slice() == like_zeroes(BLOCK_BYTES));
}
