//! Everything that this room reads from disks, and images and members also from other voters, for the fuzzer.

use crate::blocks::{Geometry, Hard, Head, LOG_PAYLOAD_BYTES, Record, Super, decode_log_block, encode_batch};
use crate::codec::{Command, Op, RequestId, Verdict};
use crate::image::{self, Parts, Reader};
use crate::machine::Machine;
use crate::members::Members;
use crate::planted::Planted;
use crate::recover::{Found, recover};
use wire::control::{VoterAddress, Write};
use wire::{BLOCK_BYTES, ClusterId, NodeId, block_crc};

/// Blocks of a region, each as a length (u16) and that many bytes; the rest of a block is zero. With `sealed`, checksums
/// are made right before decoding, so that the fuzzer gets past them. What is a log among them is recovered, after
/// the last snapshot's head.
pub fn region(mut bytes: &[u8], sealed: bool) {
    let (mut found, mut newest) = (Found::new(), None);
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
        if let Some(known) = Super::decode(&block) {
            assert_eq!(Super::decode(&known.encode()), Some(known), "decoding is not stable");
        }
        if let Some(head) = Head::decode(&block) {
            assert_eq!(Head::decode(&head.encode()), Some(head), "decoding is not stable");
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

fn bytes_of(found: &Found) -> usize {
    found.values().map(|(_, payload)| payload.len()).sum()
}

/// A batch's payload.
pub fn records(bytes: &[u8]) {
    let Some(records) = Record::decode_all(bytes) else { return };
    let mut again = Vec::new();
    records.iter().for_each(|record| record.encode(&mut again));
    assert_eq!(again, bytes);
    assert_eq!(records.iter().map(Record::encoded_len).sum::<usize>(), bytes.len());
}

/// An image as another voter sends it, or as a snapshot holds it. What it brings is kept in the same form.
pub fn image(bytes: &[u8]) {
    let pass = |bytes: &[u8]| {
        let image = image::decode(bytes).ok()?;
        let mut machine = Machine::new(Planted::none());
        machine.install(image);
        Some(image::encode(&machine, Parts::Whole))
    };
    if let Some(first) = pass(bytes) {
        assert_eq!(pass(&first).as_ref(), Some(&first), "an image changes by being passed on");
    }
}

/// Members, as images hold them. Whatever is accepted can go on or back from where it is.
pub fn members(bytes: &[u8]) {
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

fn some_members() -> Vec<Members> {
    let address = |node| VoterAddress { node: NodeId(node), address: format!("10.0.0.{node}:7700") };
    let founded = Members::founded(&[NodeId(1), NodeId(2), NodeId(3)]);
    let begun = founded.begun(&[address(4)], &[NodeId(3)], &[address(1)]);
    let begun = begun.unwrap_or_default();
    vec![founded, begun.clone(), begun.entered(), begun.entered().left()]
}

fn some_images() -> Vec<Vec<u8>> {
    let mut machine = Machine::new(Planted::none());
    let put = |key: &str, lease| Write::Put { key: key.into(), value: "[1]".into(), lease };
    let writes = vec![put("/a", None), put("/b", None), put("/l", Some(8))];
    let ops = [
        Op::EphemeralReset,
        Op::LeaseSet { lease: 8, ttl_ms: 1000 },
        Op::Txn { verdict: Verdict::Apply, writes, stripped: false },
        Op::Txn { verdict: Verdict::CompareFailed(1), writes: Vec::new(), stripped: false },
        Op::Txn { verdict: Verdict::Refused(3), writes: Vec::new(), stripped: false },
    ];
    for (seq, op) in (1..).zip(ops) {
        // An image of what was applied so far is a fair input, too.
        let _ = machine.apply(seq, 1, &Command { id: RequestId { session: 3, seq, floor: 1 }, op }.encode());
    }
    let mut all = Vec::new();
    for members in some_members() {
        machine.members = members;
        all.extend(
            [Parts::Durable, Parts::Whole, Parts::Ephemeral].map(|parts| image::encode(&machine, parts)),
        );
    }
    all
}

/// First inputs made by the encoders that ship: of `region`, `image` and `members`.
pub fn seeds() -> [Vec<Vec<u8>>; 3] {
    let known = Super {
        cluster: ClusterId(7),
        node: NodeId(1),
        log_id: 5,
        geometry: Geometry::of_region(1 << 20),
        voters: vec![NodeId(1), NodeId(2), NodeId(3)],
        owes: 0,
    };
    let hard = Hard { term: 2, vote: 1, commit: 1 };
    let head = Head { log_id: 5, index: 1, term: 1, log_start: 0, batch_before: 0, len: 9, crc: 3, hard };
    let entry = |index, len| Record::Entry { index, term: 2, data: vec![1; len] };
    let batches: [&[Record]; 3] = [
        &[Record::Hard(hard), entry(1, 3), entry(2, 3)],
        &[entry(3, LOG_PAYLOAD_BYTES)],
        &[Record::Seal { commit: 2 }, entry(3, 0)],
    ];
    let (mut log, mut number) = (Vec::new(), 0);
    for (batch, records) in (1..).zip(batches) {
        let mut payload = Vec::new();
        records.iter().for_each(|record| record.encode(&mut payload));
        let bytes = encode_batch(5, number, batch, &payload);
        number += (bytes.len() / BLOCK_BYTES) as u64;
        log.extend(bytes.chunks(BLOCK_BYTES).map(<[u8]>::to_vec));
    }
    let region = |blocks: &[Vec<u8>]| {
        let mut out = Vec::new();
        for block in blocks {
            let len = block.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1);
            out.extend_from_slice(&(len as u16).to_le_bytes());
            out.extend_from_slice(block.get(..len).unwrap_or(&[]));
        }
        out
    };
    let regions = vec![region(&[known.encode()]), region(&log), region(&[vec![head.encode()], log].concat())];
    let members = some_members().into_iter().map(|members| {
        let mut out = Vec::new();
        members.encode(&mut out);
        out
    });
    [regions, some_images(), members.collect()]
}
