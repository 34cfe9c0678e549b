//! First inputs of the target `meta`.

use consensus::codec::{Command, Op, RequestId, TxnDecision};
use consensus::internals::{
    Geometry, HardState, ImageParts, LOG_PAYLOAD_BYTES, LogRecord, Members, SnapshotHeader, StateMachine,
    Superblock, encode_batch, encode_image,
};
use consensus::planted::Planted;
use wire::control::{VoterAddress, Write};
use wire::{BLOCK_BYTES, ClusterId, NodeId};

fn some_members() -> Vec<Members> {
    let address = |node| VoterAddress { node: NodeId(node), address: format!("10.0.0.{node}:7700") };
    let founded = Members::founded(&[NodeId(1), NodeId(2), NodeId(3)]);
    let begun = founded.begun(&[address(4)], &[NodeId(3)], &[address(1)]);
    let begun = begun.unwrap_or_default();
    vec![founded, begun.clone(), begun.entered(), begun.entered().left()]
}

fn some_images() -> Vec<Vec<u8>> {
    let mut machine = StateMachine::new(Planted::none());
    let put = |key: &str, lease| Write::Put { key: key.into(), value: "[1]".into(), lease };
    let writes = vec![put("/a", None), put("/b", None), put("/l", Some(8))];
    let ops = [
        Op::EphemeralReset,
        Op::LeaseSet { lease: 8, ttl_ms: 1000 },
        Op::Txn { verdict: TxnDecision::Apply, writes, stripped: false },
        Op::Txn { verdict: TxnDecision::CompareFailed(1), writes: Vec::new(), stripped: false },
        Op::Txn { verdict: TxnDecision::Refused(3), writes: Vec::new(), stripped: false },
    ];
    for (seq, op) in (1..).zip(ops) {
        // An image of what was applied so far is a fair input, too.
        let _ = machine.apply(seq, 1, &Command { id: RequestId { session: 3, seq, floor: 1 }, op }.encode());
    }
    let mut all = Vec::new();
    for members in some_members() {
        machine.set_members(members);
        all.extend(
            [ImageParts::Durable, ImageParts::Whole, ImageParts::Ephemeral]
                .map(|parts| encode_image(&machine, parts)),
        );
    }
    all
}

/// First inputs made by the encoders that ship: regions, images and members.
pub fn seeds() -> [Vec<Vec<u8>>; 3] {
    let known = Superblock {
        cluster: ClusterId(7),
        node: NodeId(1),
        log_id: 5,
        geometry: Geometry::of_region(1 << 20),
        voters: vec![NodeId(1), NodeId(2), NodeId(3)],
        owes: 0,
    };
    let hard = HardState { term: 2, vote: 1, commit: 1 };
    let head =
        SnapshotHeader { log_id: 5, index: 1, term: 1, log_start: 0, batch_before: 0, len: 9, crc: 3, hard };
    let entry = |index, len| LogRecord::Entry { index, term: 2, data: vec![1; len] };
    let batches: [&[LogRecord]; 3] = [
        &[LogRecord::HardState(hard), entry(1, 3), entry(2, 3)],
        &[entry(3, LOG_PAYLOAD_BYTES)],
        &[LogRecord::Seal { commit: 2 }, entry(3, 0)],
    ];
    let (mut log, mut number) = (Vec::new(), 0);
    for (batch, records) in (1..).zip(batches) {
        let mut payload = Vec::new();
        records.iter().for_each(|record| record.encode(&mut payload));
        let bytes = encode_batch(5, number, batch, 0, &payload);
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
