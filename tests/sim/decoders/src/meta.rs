//! What the metadata store reads from its region on a disk, and images and members, which also come from other voters.

use consensus::internals::{
    Anchor, ImageParts, LogRecord, Members, ReadableBlocks, Reader, SnapshotHeader, StateMachine, Superblock,
    decode_image, decode_log_block, encode_image, recover,
};
use consensus::planted::Planted;
use wire::{BLOCK_BYTES, block_crc};

/// Takes one input.
pub fn run(bytes: &[u8]) {
    let Some((first, rest)) = bytes.split_first() else { return };
    match first & 3 {
        0 => region(rest, false),
        1 => region(rest, true),
        2 => image(rest),
        _ => members(rest),
    }
}

/// Blocks of a region, each as a length (u16) and that many bytes; the rest of a block is zero. With `sealed`, checksums
/// are made right before decoding, so that the fuzzer gets past them. What is a log among them is recovered, after
/// the last snapshot's head.
fn region(mut bytes: &[u8], sealed: bool) {
    let (mut found, mut newest) = (ReadableBlocks::new(), None);
    while let Some((len, rest)) = bytes.split_first_chunk::<2>() {
        let len = usize::from(u16::from_le_bytes(*len)).min(BLOCK_BYTES).min(rest.len());
        let (block, rest) = rest.split_at(len);
        bytes = rest;
        let mut block = block.to_vec();
        block.resize(BLOCK_BYTES, 0);
        if sealed {
            let crc = block_crc(&block[8..]);
            block[4..8].copy_from_slice(&crc.to_le_bytes());
        }
        if let Some(known) = Superblock::decode(&block) {
            assert_eq!(Superblock::decode(&known.encode()), Some(known), "decoding is not stable");
        }
        if let Some(anchor) = Anchor::decode(&block) {
            assert_eq!(Anchor::decode(&anchor.encode()), Some(anchor), "decoding is not stable");
        }
        if let Some(head) = SnapshotHeader::decode(&block) {
            assert_eq!(SnapshotHeader::decode(&head.encode()), Some(head), "decoding is not stable");
            newest = Some(head);
        }
        if let Some((head, payload)) = decode_log_block(&block) {
            records(payload);
            found.insert(head.number, (head, payload.to_vec()));
        }
    }
    if let Ok(log) = recover(newest.as_ref(), &found) {
        assert!(log.entries.len() <= bytes_of(&found) / 5, "more entries than there were records");
    }
}

fn bytes_of(found: &ReadableBlocks) -> usize {
    found.values().map(|(_, payload)| payload.len()).sum()
}

/// A batch's payload.
fn records(bytes: &[u8]) {
    let Some(records) = LogRecord::decode_all(bytes) else { return };
    let mut again = Vec::new();
    records.iter().for_each(|record| record.encode(&mut again));
    assert_eq!(again, bytes);
    assert_eq!(records.iter().map(LogRecord::encoded_len).sum::<usize>(), bytes.len());
}

/// An image as another voter sends it, or as a snapshot holds it. What it brings is kept in the same form.
fn image(bytes: &[u8]) {
    let pass = |bytes: &[u8]| {
        let image = decode_image(bytes).ok()?;
        let mut machine = StateMachine::new(Planted::none());
        machine.install(image);
        Some(encode_image(&machine, ImageParts::Whole))
    };
    if let Some(first) = pass(bytes) {
        assert_eq!(pass(&first).as_ref(), Some(&first), "an image changes by being passed on");
    }
}

/// Members, as images hold them. Whatever is accepted can continue or back from where it is.
fn members(bytes: &[u8]) {
    let mut reader = Reader(bytes);
    let Some(members) = Members::decode(&mut reader) else { return };
    let mut again = Vec::new();
    members.encode(&mut again);
    assert_eq!(Some(again.as_slice()), bytes.strip_suffix(reader.0));
    let next = match (members.is_changing(), members.is_joint()) {
        (true, false) => members.entered(),
        _ => members.left(),
    };
    assert!(next.is_sound(), "{members:?} leads to {next:?}");
    assert!(
        members.cancelled().is_ok_and(|back| back.is_sound()) || !members.is_changing() || members.is_joint()
    );
}
