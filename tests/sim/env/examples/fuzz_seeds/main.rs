//! `fuzz_seeds DIRECTORY`: writes first inputs for the fuzz targets, a directory for each, made by the encoders
//! that ship. Called by `tests/sim/fuzz/run --corpus`, which then keeps those that reach something of their own.

mod meta;

use consensus::codec::{Body, Chunk, Command, EntryMsg, Op, Packet, RaftMsg, RequestId, TxnDecision};
use engine_store::{
    DiskPlan, ShardChange, SliceGeometry, SliceStore, StoreError, StoreEvent, StoreOptions, TOKENS_MIN,
    TokenRange,
};
use reactor::{DiskIndex, DiskInfo, Env, Event, IoBuf, Service, Token};
use sim_env::clock::{NodeClock, SEC, US};
use sim_env::disk::DiskProfile;
use sim_env::universe::{CoreSpec, DiskId, StepOutcome, Universe};
use std::collections::VecDeque;
use std::error::Error;
use std::net::Ipv4Addr;
use std::path::Path;
use wire::control::{
    Change, Compare, ControlMsg, Hello, KeyValue, MetaReply, MetaRequest, Role, VoterAddress, VoterInfo,
    VoterRole, Write,
};
use wire::shard::{Base, Marks, Shard, ShardNote};
use wire::{
    BLOCK_BYTES, BlockCrcs, ClusterId, CoreId, DiskUuid, Epoch, FrameKind, Header, ImageId, NodeId, ObjectId,
    PgId, PoolId, Revision, SessionId, SliceId, Status, Version,
};
use wire::{Holds, ListEntry, LookupEntry, OriginEntry, VerifyEntry};

type Seeds = Vec<Vec<u8>>;

const CLUSTER: ClusterId = ClusterId(7);

fn object(index: u64) -> ObjectId {
    ObjectId { pool: PoolId(1), image: ImageId(2), index }
}

/// A change of the first shard of 2+1, after which the object has these blocks.
fn note(base: Base, data: Option<u32>, is_stable: bool) -> Option<ShardNote> {
    let marks = data.map(|data| Marks { data, whiteouts: 1 << 20, lost: 1 << 21 });
    Some(ShardNote {
        shard: Shard::from_bits(0x210)?,
        base,
        marks,
        changed: data.unwrap_or(u32::MAX),
        is_stable,
    })
}

/// A frame of every kind, and payloads of lists.
fn frames() -> Seeds {
    let mut all = Seeds::new();
    for kind in (0..=u8::MAX).filter_map(FrameKind::from_u8) {
        let mut header = Header::new(kind, 5);
        header.pg = PgId { pool: PoolId(1), index: 3 };
        header.epoch = Epoch(4);
        header.object = object(9);
        header.version = Version { epoch: Epoch(4), counter: 8 };
        header.slice = SliceId(11);
        header.primary = SliceId(12);
        header.argument = 13;
        let payload = vec![1; if kind.has_block_crcs() { 2 * BLOCK_BYTES } else { 40 }];
        let crcs = if kind.has_block_crcs() {
            header.blocks = 2;
            BlockCrcs::of(&payload)
        } else {
            BlockCrcs::one(wire::block_crc(&payload))
        };
        header.payload_len = payload.len() as u32;
        let mut bytes = Vec::new();
        let note =
            note(Base::Changes(header.version), Some(3), false).filter(|_| kind == FrameKind::SubShard);
        let area =
            |crcs: BlockCrcs| note.map_or(crcs.clone(), |note| note.after(crcs.as_slice().iter().copied()));
        header.encode_into(&area(crcs), &mut bytes);
        all.push(bytes.clone());
        header.payload_len = 0;
        header.status = Status::StaleEpoch;
        header.encode_into(&area(BlockCrcs::default()), &mut bytes);
        all.push(bytes);
    }
    let (mut list, mut origins) = (Vec::new(), Vec::new());
    for index in 0..3 {
        let version = Version { epoch: Epoch(1), counter: index };
        ListEntry { object: object(index), version, tombstone: index == 1 }.encode(&mut list);
        OriginEntry { image: ImageId(2), index, origin: index + 7, version }.encode(&mut origins);
    }
    let (mut lookups, mut verify) = (Vec::new(), Vec::new());
    (0..3).for_each(|index| LookupEntry { image: ImageId(2), index }.encode(&mut lookups));
    let version = Version { epoch: Epoch(1), counter: 2 };
    VerifyEntry { holds: Holds::Object, version, mask: 5, digest: 6 }.encode(&mut verify);
    // One digest of 8 bytes for each of 64 buckets.
    all.extend([list, origins, lookups, verify, vec![7; 512]]);
    all
}

/// What the metadata store reads from disks and of images: the first byte says which.
fn meta() -> Seeds {
    let [regions, images, members] = meta::seeds();
    let of = |first: u8, seeds: Seeds| seeds.into_iter().map(move |seed| [vec![first], seed].concat());
    of(0, regions.clone()).chain(of(1, regions)).chain(of(2, images)).chain(of(3, members)).collect()
}

/// Requests, whole or cut after as many bytes as the first one says.
fn http() -> Seeds {
    let requests = [
        "GET /metrics HTTP/1.1\r\nHost: node1:7780\r\n\r\n",
        "GET /links?x=1 HTTP/1.0\r\n\r\n",
        "GET /healthz HTTP/1.1\r\n\r\n",
        "POST / HTTP/1.1\r\nContent-Length: 1\r\n\r\n1",
    ];
    requests
        .iter()
        .flat_map(|text| [[&[20], text.as_bytes()].concat(), [&[255], text.as_bytes()].concat()])
        .collect()
}

/// Each frame of a proof as it is, with another kind, step and payload, and with a longer payload; and a key.
fn proof() -> Seeds {
    let change = |step: u8, at: usize| [vec![step], vec![0; at], vec![1]].concat();
    let changed = (0..4).flat_map(|step| {
        [vec![step], change(step, 0), change(step, 68), change(step, 110), change(step, 400)]
    });
    changed.chain([format!("dsk1-000000ab-{}\n", "07".repeat(32)).into_bytes()]).collect()
}

/// Offers, the frames that carry them, and what a link takes: the formats of `net-rdma`, which `fuzz` there reads.
fn rdma() -> Seeds {
    const HEAD_BYTES: usize = 256;
    const DESCRIPTOR_AT: usize = wire::HEADER_BYTES + wire::frame::META_BYTES_MAX;
    // Version, MTU, reads, zero; receives, zero; queue pair; packet sequence; GID.
    let mut offer = vec![1, 3, 16, 0, 64, 0, 0, 0, 17, 0, 0, 0, 0x56, 0x34, 0x12, 0];
    offer.extend([7; 16]);
    let mut all = vec![[vec![0], offer.clone()].concat()];
    for (kind, step) in [
        (FrameKind::Link, wire::frame::LINK_OFFER),
        (FrameKind::Link, wire::frame::LINK_ABANDON),
        (FrameKind::Link, wire::frame::LINK_SWITCH),
        (FrameKind::LinkReply, wire::frame::LINK_OFFER),
    ] {
        let mut header = Header { blocks: step, ..Header::new(kind, 5) };
        let (mut bytes, mut crcs) = (Vec::new(), BlockCrcs::default());
        if step == wire::frame::LINK_OFFER {
            (header.payload_len, crcs) = (offer.len() as u32, BlockCrcs::one(wire::block_crc(&offer)));
        }
        header.encode_into(&crcs, &mut bytes);
        all.push([vec![1], bytes, offer.clone()].concat());
    }
    // Frames of our own, then a message of a kind, then everything that is due is done.
    for (kind, len) in [(1u8, 0usize), (1, 4096), (2, 8192), (3, 8192), (4, 0), (5, 0), (6, 0), (7, 0)] {
        let mut header = Header::new(FrameKind::Write, 5);
        (header.payload_len, header.blocks) = (len as u32, len.div_ceil(4096) as u16);
        let mut head = Vec::new();
        header.encode_into(&BlockCrcs::of(&vec![0; len]), &mut head);
        if len > 0 {
            head.resize(HEAD_BYTES, 0);
            let descriptor = [&[0; 9][..], &[1, 0, 0], &(len as u32).to_le_bytes(), &[0; 2]].concat();
            head[DESCRIPTOR_AT..DESCRIPTOR_AT + descriptor.len()].copy_from_slice(&descriptor);
        }
        let bytes = if kind == 1 && len > 0 { HEAD_BYTES + len } else { head.len() };
        let mut message = vec![kind << 4, 0, 0, 0, 0];
        message.extend((bytes as u16).to_le_bytes());
        message.extend(if kind < 4 { head } else { Vec::new() });
        let (small, large, fill, complete, deliver) = (5 | 1 << 3, 5 | 4 << 3, 7, 4 | 31 << 3, 6);
        let round = [message.clone(), vec![fill, complete, deliver, fill]].concat();
        all.push([vec![2, small, large, fill], round.clone(), round].concat());
    }
    all
}

fn requests() -> Vec<MetaRequest> {
    let compares = vec![
        Compare::ModRevision { key: "/pool/1".into(), revision: Revision(3) },
        Compare::Exists { key: "/pg/1".into() },
        Compare::Bound { key: "/live/1".into(), lease: 5 },
    ];
    let writes = vec![
        Write::Put { key: "/live/1".into(), value: "{\"session\":5}".into(), lease: Some(5) },
        Write::Delete { key: "/image/2".into() },
        Write::DeletePrefix { prefix: "/pg/0000000001/".into() },
    ];
    vec![
        MetaRequest::Range { prefix: "/pg/".into(), limit: 100 },
        MetaRequest::Txn { compares, writes },
        MetaRequest::LeaseKeep { lease: 5, ttl_ms: 1000 },
        MetaRequest::LeaseRevoke { lease: 5 },
        MetaRequest::ChangeVoters {
            add: vec![VoterAddress { node: NodeId(4), address: "10.0.0.4:7700".into() }],
            remove: vec![NodeId(3)],
        },
        MetaRequest::CancelVoters,
        MetaRequest::Voters,
    ]
}

fn pair() -> KeyValue {
    KeyValue { key: "/node/1".into(), value: "{}".into(), mod_revision: Revision(2), lease: Some(5) }
}

fn member() -> VoterInfo {
    let (node, address) = (NodeId(4), "10.0.0.4:7700".into());
    VoterInfo { node, role: VoterRole::Learner, address, behind: 7, heard: true }
}

fn replies() -> Vec<MetaReply> {
    vec![
        MetaReply::Range { revision: Revision(9), items: vec![pair(), pair()], more: true },
        MetaReply::Applied { revision: Revision(10) },
        MetaReply::CompareFailed { index: 1 },
        MetaReply::Lease { ttl_ms: 1000 },
        MetaReply::Voters { members: vec![member()], target: vec![NodeId(4)], settled: false },
        MetaReply::failed(Status::Unknown),
    ]
}

/// Every control message, and hellos.
fn control() -> Seeds {
    let mut all = vec![
        ControlMsg::Subscribe { prefixes: vec!["/pg/".into(), "/node/".into()] },
        ControlMsg::Snapshot { revision: Revision(3), items: vec![pair()], more: false },
        ControlMsg::Changes {
            revision: Revision(4),
            changes: vec![Change::Put(pair()), Change::Delete { key: "/node/2".into() }],
        },
        ControlMsg::Raft { bytes: vec![1, 2, 3] },
        ControlMsg::Refused { node: NodeId(2) },
        ControlMsg::Stats { json: "{}".into() },
        ControlMsg::Error { status: 3, message: "why".into() },
    ];
    all.extend(requests().into_iter().map(|request| ControlMsg::Meta { ticket: 1, request }));
    all.extend(replies().into_iter().map(|reply| ControlMsg::MetaReply { ticket: 1, reply }));
    let hello =
        |cluster, role| Hello { cluster, role, session: SessionId(5), incarnation: 2, refused: 0 }.encode();
    let mut bytes: Seeds = all.iter().map(ControlMsg::encode).collect();
    bytes.extend([hello(None, Role::Client), hello(Some(CLUSTER), Role::Node(NodeId(1)))]);
    bytes
}

/// Every packet between voters with every kind of Raft message, and every command.
fn raft() -> Seeds {
    let txn = Op::Txn {
        verdict: TxnDecision::Apply,
        writes: vec![Write::Put { key: "/a".into(), value: "1".into(), lease: None }],
        stripped: false,
    };
    let ops = [
        txn,
        Op::Txn { verdict: TxnDecision::CompareFailed(1), writes: Vec::new(), stripped: false },
        Op::Txn { verdict: TxnDecision::Refused(3), writes: Vec::new(), stripped: true },
        Op::LeaseSet { lease: 5, ttl_ms: 1000 },
        Op::LeaseEnd { lease: 5 },
        Op::EphemeralReset,
    ];
    let id = RequestId { session: 1, seq: 2, floor: 1 };
    let commands: Seeds = ops.into_iter().map(|op| Command { id, op }.encode()).collect();
    let mut bodies = vec![
        Body::ChunkAck { transfer: 1, upto: 100 },
        Body::WantEphemeral,
        Body::EphemeralLost,
        Body::Chunk(Chunk {
            transfer: 1,
            whole: true,
            term: 2,
            index: 3,
            total: 4,
            crc: 5,
            offset: 0,
            bytes: vec![1, 2, 3, 4],
        }),
    ];
    bodies.extend(requests().into_iter().map(|request| Body::Forward { id, request }));
    bodies.extend(replies().into_iter().map(|reply| Body::Answer { session: 1, seq: 2, reply }));
    for kind in 0..20 {
        let data = commands.first().cloned().unwrap_or_default();
        bodies.push(Body::Raft(RaftMsg {
            kind,
            term: 2,
            log_term: 1,
            index: 6,
            commit: 5,
            commit_term: 1,
            reject: kind % 2 == 0,
            reject_hint: 4,
            context: vec![1, 2],
            entries: vec![EntryMsg { term: 2, index: 7, data }],
        }));
    }
    let packets = bodies.into_iter().map(|body| Packet { cluster: CLUSTER, from: NodeId(1), body }.encode());
    packets.chain(commands.clone()).collect()
}

/// What is done to a slice, one after the other; after each the disk is a seed.
#[derive(Clone, Copy)]
enum Act {
    Write {
        object: u64,
        first: u32,
        blocks: usize,
    },
    Zero {
        object: u64,
    },
    Replace {
        object: u64,
    },
    Delete {
        object: u64,
    },
    Purge {
        object: u64,
    },
    /// Writes the first block of a coded object, or deletes it; with `keeps` as recovery does.
    Shard {
        object: u64,
        is_live: bool,
        keeps: bool,
    },
    EnableShards,
    Close,
}

const ACTS: [Act; 20] = [
    Act::Write { object: 0, first: 0, blocks: 1 },
    Act::Write { object: 1, first: 3, blocks: 2 },
    Act::Write { object: 0, first: 0, blocks: 1 },
    Act::Zero { object: 1 },
    Act::Replace { object: 0 },
    Act::Delete { object: 1 },
    Act::Write { object: 2, first: 31, blocks: 1 },
    Act::Write { object: 3, first: 0, blocks: 1 },
    Act::Write { object: 4, first: 0, blocks: 1 },
    Act::Purge { object: 1 },
    Act::Delete { object: 2 },
    Act::Write { object: 2, first: 0, blocks: 1 },
    Act::Write { object: 5, first: 0, blocks: 1 },
    Act::EnableShards,
    Act::Shard { object: 6, is_live: true, keeps: false },
    Act::Shard { object: 6, is_live: true, keeps: false },
    Act::Shard { object: 7, is_live: true, keeps: true },
    Act::Shard { object: 7, is_live: false, keeps: false },
    Act::Shard { object: 8, is_live: true, keeps: false },
    Act::Close,
];

/// One store on one disk that does `ACTS`, each when the one before is durable.
struct Script {
    geometry: SliceGeometry,
    store: Option<SliceStore>,
    left: VecDeque<Act>,
    last: Option<(u64, Version)>,
    counter: u64,
}

const TOKENS: TokenRange = TokenRange { first: 1, count: TOKENS_MIN };

impl Script {
    fn act(&mut self, env: &mut dyn Env) {
        let (Some(store), Some(act)) = (&mut self.store, self.left.pop_front()) else { return };
        self.counter += 1;
        let version = Version { epoch: Epoch(1), counter: self.counter };
        let data = |env: &mut dyn Env, blocks: usize| -> Result<(IoBuf, BlockCrcs), StoreError> {
            let mut buf = env.alloc(blocks * BLOCK_BYTES).map_err(|_| StoreError::Busy)?;
            if let Some(bytes) = buf.as_mut_slice() {
                // One byte per block that is not zero keeps the seeds small.
                bytes.fill(0);
                bytes
                    .chunks_mut(BLOCK_BYTES)
                    .filter_map(|block| block.first_mut())
                    .for_each(|byte| *byte = 1);
            }
            let crcs = BlockCrcs::of(buf.as_slice());
            Ok((buf, crcs))
        };
        let done = match act {
            Act::Write { object: number, first, blocks } => data(env, blocks)
                .and_then(|(buf, crcs)| store.write(env, 1, object(number), version, first, &[buf], &crcs)),
            Act::Replace { object: number } => data(env, 2)
                .and_then(|(buf, crcs)| store.replace(env, 1, object(number), version, 0b101, &[buf], &crcs)),
            Act::Zero { object: number } => store.zero(env, 1, object(number), version, 3, 1),
            Act::Delete { object: number } => {
                self.last = Some((number, version));
                store.delete(env, 1, object(number), version)
            }
            Act::Purge { object: number } => {
                let version = self.last.filter(|last| last.0 == number).map_or(version, |last| last.1);
                store.purge(env, 1, object(number), version)
            }
            Act::Shard { object: number, is_live, keeps } => data(env, 1).and_then(|(buf, crcs)| {
                let (coded, count) =
                    (|index| ObjectId { pool: PoolId(2), ..object(index) }, usize::from(is_live));
                store.make_stable(env, coded(number - 1), Version { counter: self.counter - 1, ..version });
                let had = store.shard_states(coded(number)).newest().stripe.version;
                let base = if keeps { Base::Keeps(had) } else { Base::Changes(had) };
                let note = note(base, is_live.then_some(1), keeps).ok_or(StoreError::Invalid)?;
                let (data, crcs) = (&[buf][..count], &crcs.as_slice()[..count]);
                let change =
                    ShardChange { object: coded(number), version, note, mask: is_live.into(), data, crcs };
                store.change_shard(env, 1, change)
            }),
            Act::EnableShards => {
                store.enable_shards(env);
                env.set_timer(env.now().plus_ms(PAUSE_MS), Token(0));
                Ok(())
            }
            Act::Close => {
                store.close(env);
                Ok(())
            }
        };
        if let Err(error) = done {
            eprintln!("a step of the script is refused: {error}");
        }
    }

    fn drain(&mut self, env: &mut dyn Env) {
        while let Some(event) = self.store.as_mut().and_then(SliceStore::poll) {
            if matches!(event, StoreEvent::Opened(Ok(_)) | StoreEvent::Done { .. }) {
                env.set_timer(env.now().plus_ms(PAUSE_MS), Token(0));
            }
        }
    }
}

/// Between two steps, so that a checkpoint has time and the harness can look at the disk in between.
const PAUSE_MS: u64 = 100;

impl Service for Script {
    fn start(&mut self, env: &mut dyn Env) {
        let options = StoreOptions { dirty_objects_max: 3, ..StoreOptions::default() };
        self.store = Some(SliceStore::open(env, DiskIndex(0), self.geometry, options, TOKENS));
    }
    fn event(&mut self, env: &mut dyn Env, event: Event) {
        match event {
            Event::Timer { .. } => self.act(env),
            Event::DiskDone { token, result, op, .. } => {
                if let Some(store) = &mut self.store {
                    store.on_event(env, token, result, op);
                }
            }
            _ => {}
        }
        self.drain(env);
    }
    fn flush(&mut self, env: &mut dyn Env) {
        if let Some(store) = &mut self.store {
            store.flush(env);
        }
        self.drain(env);
    }
}

/// Blocks of the small disk: as many as the fuzz target's device has.
const DISK_BLOCKS: u64 = 8192;

/// The disk as the target `disk` wants it: for every block that is not empty its number, its length without
/// the zeroes at its end, and its bytes.
fn image(universe: &Universe, disk: DiskId) -> Vec<u8> {
    let mut out = vec![1];
    let mut block = vec![0; BLOCK_BYTES];
    for number in 0..DISK_BLOCKS {
        let Some(disk) = universe.disks.get(disk) else { continue };
        disk.peek(number, &mut block);
        let len = block.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1);
        if len > 0 {
            out.extend_from_slice(&(number as u16).to_le_bytes());
            out.extend_from_slice(&(len as u16).to_le_bytes());
            out.extend_from_slice(block.get(..len).unwrap_or(&[]));
        }
    }
    out
}

/// A disk after every step of the script, and the records of its log one by one.
fn disks() -> Result<Seeds, Box<dyn Error>> {
    let disk_bytes = DISK_BLOCKS * BLOCK_BYTES as u64;
    let mut universe = Universe::new(1);
    let host = universe.add_host(Ipv4Addr::new(10, 0, 0, 1), NodeClock::default());
    let info = DiskInfo { size_bytes: disk_bytes, write_through: false, discard_bytes: 0 };
    let profile = DiskProfile {
        read_ns: 20 * US,
        write_ns: 20 * US,
        flush_ns: 50 * US,
        block_ns: 500,
        queue_depth: 64,
        atomic_bytes: 4096,
        spindle: None,
    };
    let disk = universe.add_disk(info, profile);
    let plan = DiskPlan {
        cluster: CLUSTER,
        disk: DiskUuid(3),
        node: Some(NodeId(1)),
        disk_bytes,
        slices: vec![SliceId(4)],
    };
    for (offset, mut bytes) in plan.writes()? {
        bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
        if let Some(disk) = universe.disks.get_mut(disk) {
            disk.preload(offset, &bytes);
        }
    }
    let mut seeds = vec![image(&universe, disk)];
    let layout = plan.layout()?;
    let geometry = layout.slices.first().ok_or("a disk without slices")?.geometry();
    let service = Script { geometry, store: None, left: ACTS.into(), last: None, counter: 0 };
    let spec =
        CoreSpec { id: CoreId(0), arena_bytes: 8 << 20, disks: vec![disk], service: Box::new(service) };
    universe.spawn(host, spec)?;
    let end = 3 * SEC;
    universe.call_at(PAUSE_MS * 1_000_000 / 2, 1);
    while universe.now < end {
        if let StepOutcome::Harness(_) = universe.step() {
            let now = image(&universe, disk);
            if seeds.last() != Some(&now) {
                seeds.push(now);
            }
            universe.call_at(universe.now + PAUSE_MS * 1_000_000 / 2, 1);
        }
    }
    let mut records = Seeds::new();
    let mut block = vec![0; BLOCK_BYTES];
    for number in 0..DISK_BLOCKS {
        let Some(disk) = universe.disks.get(disk) else { continue };
        disk.peek(number, &mut block);
        if let Some(header) = engine_store::commit::decode(&block)
            && let Some(bytes) = block
                .get(engine_store::commit::HEADER..engine_store::commit::HEADER + usize::from(header.used))
            && !bytes.is_empty()
        {
            records.push([&[0x80], bytes].concat());
        }
    }
    seeds.extend(records);
    Ok(seeds)
}

/// Steps as `decoders::nfs` reads them: every procedure and operation with zeroes for arguments, and the life of an open file.
fn nfs() -> Seeds {
    let bytes = |words: &[u32]| words.iter().flat_map(|word| word.to_be_bytes()).collect::<Vec<_>>();
    let step = |sort: u8, words: &[u32]| [vec![sort, 0, 0, 0, 0, words.len() as u8], bytes(words)].concat();
    let (name, current) = ([1, 0x6100_0000], [1, 0, 0, 0]);
    let open = [&[18, 0, 3, 0, 0, 0, 0, 1, 0, 0, 0, 0][..], &name].concat();
    let lock = [&[12, 2, 0, 0, 0, 0, 9, 1, 0][..], &current, &[0; 4]].concat();
    let uses = [
        [&lock[..], &[14, 2, 0], &current, &[0, 2, 0, 3, 25], &current, &[0, 0, 99]].concat(),
        [&[38][..], &current, &[0, 0, 0], &name, &[21], &current, &[0, 1, 0, 4, 0], &current].concat(),
        vec![9, 2, !0, 0xbe_ffff, 24, 26, 0, 0, 0, 0, 999, 999, 1, 31],
    ];
    let session =
        |rest: &[u32]| [step(0x81, &[58, 0]), step(0xc4, &[&open, rest].concat()), step(0x70, &[])].concat();
    let others = (0..96).map(|sort| step(sort, &[&name[..], &[0; 12]].concat()));
    let operations = (3..59).map(|operation| step(0x81, &[&[operation][..], &[0; 16]].concat()));
    let steps = others.chain(operations).chain(uses.iter().map(|rest| session(rest)));
    let stream = [vec![0], bytes(&[1 << 31 | 40, 0, 0, 2, 100_003, 3, 0, 0, 0, 0, 0])].concat();
    steps.map(|steps| [vec![1], steps].concat()).chain([stream]).collect()
}

/// After the byte that chooses the decoder.
fn s3() -> Seeds {
    let seeds = [
        (
            0,
            "GET /b/k?partNumber=1&v=%2B\nhost: b.s3.test:80\nrange: bytes=1-2\nx-amz-date: 20130524T000000Z\naut\
            horization: AWS4-HMAC-SHA256 Credential=K/20130524/r/s3/aws4_request,SignedHeaders=host;range;x-amz-\
            date,Signature=0",
        ),
        (
            0,
            "PUT /b/k?X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential=K/20130524/r/s3/aws4_request&X-Amz-Date=2\
            0130524T000000Z&X-Amz-Expires=9&X-Amz-SignedHeaders=host&X-Amz-Signature=0&x-amz-tagging=a%3Db",
        ),
        (
            0,
            "PUT /b?acl\ndate: Fri, 24 May 2013 00:00:00 +0000\nauthorization: AWS K:s\nx-amz-trailer: x-amz-chec\
            ksum-crc32\nx-amz-content-sha256: STREAMING-UNSIGNED-PAYLOAD-TRAILER",
        ),
        (0, "GET /b/k?AWSAccessKeyId=K&Signature=s&Expires=9999999999\na: 2013-05-24T02:00:00.5+02:00"),
        (1, "3\r\nabc\r\n0\r\nx-amz-checksum-crc32:AAAAAA==\r\n\r\n"),
        (6, "1;chunk-signature=0\r\na\r\n0;chunk-signature=0\r\nx-amz-trailer-signature:0\r\n\r\n"),
        (
            2,
            "--b\r\nContent-Disposition: form-data; name=key\r\n\r\nk\r\n--b\r\nContent-Disposition: form-data; n\
            ame=\"file\"; filename=\"f\"\r\n\r\ndata\r\n--b--\r\n",
        ),
        (
            3,
            "<?xml version='1.0'?><D><Object><Key>&amp;&#x1;<![CDATA[a]]></Key><Size>1</Size></Object><Quiet>true\
            </Quiet></D>",
        ),
        (3, "<C><Part><PartNumber>1</PartNumber><ETag>0</ETag><ChecksumSHA1>a</ChecksumSHA1></Part></C>"),
        (3, "<C><CORSRule><AllowedOrigin>*</AllowedOrigin><AllowedMethod>GET</AllowedMethod></CORSRule></C>"),
        (
            3,
            "<L><Rule><Status>Enabled</Status><Filter><And><Prefix/><Tag><Key>k</Key></Tag></And></Filter><Expira\
            tion><Date>2030-01-01T00:00:00Z</Date></Expiration></Rule></L>",
        ),
        (
            4,
            "{\"Statement\":{\"Effect\":\"Allow\",\"Principal\":{\"AWS\":\"arn:aws:iam:::user/u\"},\"Action\":\"s\
            3:Get*\",\"Resource\":\"arn:aws:s3:::b/*\",\"Condition\":{\"IpAddress\":{\"aws:SourceIp\":\"10.0.0.0\
            /8\"},\"ForAnyValue:DateLessThanIfExists\":{\"aws:EpochTime\":9}}}}",
        ),
        (
            4,
            "{\"expiration\":\"2030-01-01T00:00:00Z\",\"conditions\":[{\"key\":\"k\"},[\"starts-with\",\"$key\",\
            \"\"],[\"content-length-range\",0,9]]}",
        ),
    ];
    seeds.iter().map(|(decoder, text)| [&[*decoder, 2], text.as_bytes()].concat()).collect()
}

#[allow(clippy::disallowed_methods, reason = "a tool writes its files")]
/// The leaf of a table and the interior page of an index, each with the row `(7, 'a')`, and a trunk of the freelist.
fn pages() -> Seeds {
    vec![
        vec![13, 0, 0, 0, 1, 0, 10, 0, 0, 10, 5, 1, 3, 1, 15, 7, b'a'],
        vec![2, 0, 0, 0, 1, 0, 14, 0, 0, 0, 0, 4, 0, 14, 0, 0, 0, 3, 5, 3, 1, 15, 7, b'a'],
        vec![0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 5],
    ]
}

/// A difference of each version, with every kind of record.
fn rbd_diffs() -> Seeds {
    let numbers = |values: &[u64]| Vec::from_iter(values.iter().flat_map(|value| value.to_le_bytes()));
    let records = [
        (b'f', b"\x01\0\0\0a".to_vec()),
        (b't', b"\x01\0\0\0b".to_vec()),
        (b'p', vec![1]),
        (b's', numbers(&[4 << 20])),
        (b'w', [numbers(&[(1 << 20) - 2, 4]), b"data".to_vec()].concat()),
        (b'z', numbers(&[512, 8192])),
    ];

    let mut first = b"rbd diff v1\n".to_vec();
    let mut second = b"rbd diff v2\n".to_vec();
    for (tag, body) in records {
        second.extend([&[tag][..], &numbers(&[body.len() as u64]), &body].concat());
        if tag != b'p' {
            first.extend([&[tag][..], &body].concat());
        }
    }

    first.push(b'e');
    second.push(b'e');
    vec![first, second]
}

fn main() -> Result<(), Box<dyn Error>> {
    let to = std::env::args().nth(1).ok_or("usage: fuzz_seeds DIRECTORY")?;
    for (target, seeds) in [
        ("frame", frames()),
        ("control", control()),
        ("raft", raft()),
        ("disk", disks()?),
        ("rdma", rdma()),
        ("meta", meta()),
        ("http", http()),
        ("proof", proof()),
        ("nfs", nfs()),
        ("s3", s3()),
        ("page", pages()),
        ("rbd", rbd_diffs()),
    ] {
        let dir = Path::new(&to).join(target);
        std::fs::create_dir_all(&dir)?;
        let largest = seeds.iter().map(Vec::len).max().unwrap_or(0);
        println!("{target}: {} seeds, the largest of {largest} bytes", seeds.len());
        for (number, seed) in seeds.iter().enumerate() {
            std::fs::write(dir.join(format!("{number:03}")), seed)?;
        }
    }
    Ok(())
}
