//! A cluster as its clients see it: what it answers to which frame. No time, no network.

use placement::{Image, Live, Node, PgRecord, Pool, Slice, key, pg_of};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use wire::control::{Change, Compare, ControlMsg, Hello, KeyValue, MetaReply, MetaRequest, Role, Write};
use wire::layers::Referral;
use wire::resend::{Coverage, FLAG_INQUIRY, UNRECOGNISED};
use wire::shard::{Code, Position};
use wire::stripe_query::encode_vacant;
use wire::*;

/// A frame with its payload, free of any buffer.
#[derive(Clone, Debug)]
pub struct Packet {
    pub header: Header,
    pub crcs: BlockCrcs,
    pub payload: Vec<u8>,
}

impl Packet {
    /// As bytes on the wire.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut header = self.header;
        header.payload_len = self.payload.len() as u32;
        header.encode_into(&self.crcs, &mut bytes);
        bytes.extend_from_slice(&self.payload);
        bytes
    }

    /// From bytes on the wire.
    pub fn decode(bytes: &[u8]) -> Self {
        let lengths = Header::peek(bytes).expect("peer sent a frame");
        assert_eq!(lengths.total(), bytes.len(), "one whole frame");
        let (header, crcs) = Header::decode(bytes).expect("peer sent a sound frame");
        Self { header, crcs, payload: bytes[HEADER_BYTES + lengths.meta..].to_vec() }
    }

    fn message(kind: FrameKind, payload: Vec<u8>) -> Self {
        Self { header: Header::new(kind, 0), crcs: BlockCrcs::one(block_crc(&payload)), payload }
    }

    fn control(msg: &ControlMsg) -> Self {
        Self::message(FrameKind::Control, msg.encode())
    }
}

pub struct FakeNode {
    pub id: NodeId,
    pub session: SessionId,
    pub control: SocketAddr,
    pub core: SocketAddr,
    pub slice: SliceId,
    pub up: bool,
}

/// How the next data frames are answered instead of as they should be.
#[derive(Clone, Copy, Debug)]
pub enum Misdeed {
    /// With this status, undone.
    Refuse(Status),
    /// Reads: one bit of the payload is wrong. Others: done as they should be.
    FlipBit,
    /// An inquiry is not recognised.
    Forget(Coverage),
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Greeted {
    session: SessionId,
    incarnation: u64,
}

pub struct FakeCluster {
    pub id: ClusterId,
    pub nodes: Vec<FakeNode>,
    pub image: Image,
    keys: BTreeMap<String, (String, Revision)>,
    pub revision: Revision,
    /// Frames pushed to subscribers by changes.
    pub pushed: Vec<(u64, Packet)>,
    subscriptions: BTreeMap<u64, Vec<String>>,
    greeted: BTreeMap<u64, Greeted>,
    newest: BTreeMap<(SocketAddr, SessionId), u64>,
    pub blocks: BTreeMap<(ImageId, u64), Vec<u8>>,
    /// Data requests that were performed, in order.
    pub performed: Vec<Header>,
    pub misdeeds: Vec<Misdeed>,
    pub miss_reports: Vec<Vec<placement::stalls::Miss>>,
    /// All reports but those that only concern misses.
    pub stall_reports: Vec<placement::stalls::StallReport>,
    /// Control requests the metadata store answers with this instead.
    pub meta_misdeeds: Vec<Status>,
    /// The metadata group that is named at these addresses.
    pub groups: BTreeMap<SocketAddr, Option<wire::GroupId>>,
    /// The group that those succeed. Clients of any other are refused.
    pub predecessor: Option<wire::GroupId>,
    pub refuse_hello: Option<Status>,
    /// How the connection has ended by the time that the client reads that refusal.
    pub close_after_refusal: Option<reactor::CloseReason>,
    /// Nodes refuse callers without a key, and never get round to the handshakes of the others.
    pub wants_keys: bool,
    /// The node at this control address does not hear the others: its map stays as it is, and it has no answers of
    /// the metadata store.
    pub deaf: Option<SocketAddr>,
    /// All nodes are like that.
    pub lacks_quorum: bool,
    /// Large packets to the client are lost: a snapshot does not arrive, and neither does what follows it on its connection.
    pub loses_snapshots: bool,
    stuck: BTreeSet<u64>,
    /// How many renewals have arrived.
    pub renewals: usize,
    /// Somebody else writes this key just before the next transaction.
    pub before_next_txn: Option<(String, serde_json::Value)>,
    code: Option<Code>,
    /// Changes of each object, by its index.
    pub versions: BTreeMap<u64, u64>,
    /// What `disk` has not written, it inherits from this image's snapshot.
    pub parent: Option<ImageId>,
    /// Stripe queries are answered with `Invalid`.
    pub refuses_probes: bool,
}

pub const POOL: PoolId = PoolId(1);
pub const IMAGE: ImageId = ImageId(7);
pub const PGS: u32 = 4;

impl FakeCluster {
    /// Nodes at these (control, core) addresses with one slice each, and one image `disk`.
    pub fn new(addrs: &[(SocketAddr, SocketAddr)], size_bytes: u64) -> Self {
        let node = |(i, (control, core)): (usize, &(SocketAddr, SocketAddr))| FakeNode {
            id: NodeId(i as u64 + 1),
            session: SessionId(1000 + i as u64),
            control: *control,
            core: *core,
            slice: SliceId(100 + i as u64),
            up: true,
        };
        let image = Image {
            id: IMAGE,
            name: "disk".into(),
            pool: POOL,
            size_bytes,
            removing: false,
            importing: false,
            standby: false,
            created_ms: 0,
            limits: Default::default(),
            shrinking_from: None,
            exact_bytes: None,
            damaged: None,
            names_pool: None,
        };
        let pool = Pool {
            id: POOL,
            name: "pool".into(),
            copies: 3,
            min_copies: 2,
            code: None,
            pg_count: PGS,
            failure_domain: placement::FailureDomain::Host,
            removing: false,
            scrub: Default::default(),
        };
        let mut cluster = Self {
            id: ClusterId(0xc1),
            nodes: addrs.iter().enumerate().map(node).collect(),
            image: image.clone(),
            keys: BTreeMap::new(),
            revision: Revision(10),
            pushed: Vec::new(),
            miss_reports: Vec::new(),
            stall_reports: Vec::new(),
            subscriptions: BTreeMap::new(),
            greeted: BTreeMap::new(),
            newest: BTreeMap::new(),
            blocks: BTreeMap::new(),
            performed: Vec::new(),
            misdeeds: Vec::new(),
            meta_misdeeds: Vec::new(),
            groups: BTreeMap::new(),
            predecessor: None,
            refuse_hello: None,
            close_after_refusal: None,
            wants_keys: false,
            deaf: None,
            lacks_quorum: false,
            loses_snapshots: false,
            stuck: BTreeSet::new(),
            renewals: 0,
            before_next_txn: None,
            code: None,
            versions: BTreeMap::new(),
            parent: None,
            refuses_probes: false,
        };
        cluster.put(&key::pool(POOL), &pool);
        cluster.put(&key::image(IMAGE), &image);
        cluster.put(&key::image_name("disk"), &IMAGE);
        cluster.put(&key::image_name("disk-too"), &ImageId(8));
        for i in 0..cluster.nodes.len() {
            cluster.register(i);
        }
        for index in 0..PGS {
            let primary = cluster.nodes[index as usize % cluster.nodes.len()].slice;
            cluster.set_primary(index, Some(primary));
        }
        cluster.pushed.clear();
        cluster
    }

    /// Makes the pool a coded one. Slice 100 + p has position p in every PG, and the slices lie on the nodes in turn.
    pub fn set_code(&mut self, code: Code) {
        self.code = Some(code);
        let pool: Pool = serde_json::from_str(&self.keys[&key::pool(POOL)].0).unwrap();
        self.put(&key::pool(POOL), &Pool { code: Some(code), ..pool });
        (0..self.nodes.len()).for_each(|node| self.register(node));
        self.change_records(|record| {
            record.positions =
                (0..code.width()).map(|at| (SliceId(100 + u64::from(at)), Position(at))).collect();
            record.acting = record.positions.keys().copied().collect();
            record.in_sync = record.positions.keys().copied().collect();
        });
    }

    /// A new epoch of every PG.
    pub fn change_records(&mut self, change: impl Fn(&mut PgRecord)) {
        for index in 0..PGS {
            let mut record = self.record(index);
            record.epoch.0 += 1;
            change(&mut record);
            self.put(&key::pg(PgId { pool: POOL, index }), &record);
        }
    }

    /// Sets a key and tells subscribers.
    pub fn put<T: serde::Serialize>(&mut self, key: &str, value: &T) {
        let value = serde_json::to_string(value).unwrap();
        self.write(vec![(key.to_owned(), Some(value))]);
    }

    pub fn contains(&self, key: &str) -> bool {
        self.keys.contains_key(key)
    }

    /// Removes a key and tells subscribers.
    pub fn remove(&mut self, key: &str) {
        self.write(vec![(key.to_owned(), None)]);
    }

    /// One transaction.
    fn write(&mut self, writes: Vec<(String, Option<String>)>) {
        self.revision.0 += 1;
        let revision = self.revision;
        let mut changes = Vec::new();
        for (key, value) in writes {
            match value {
                Some(value) => {
                    self.keys.insert(key.clone(), (value.clone(), revision));
                    changes.push(Change::Put(KeyValue { key, value, mod_revision: revision, lease: None }));
                }
                None => {
                    self.keys.remove(&key);
                    changes.push(Change::Delete { key });
                }
            }
        }
        for (conn, prefixes) in &self.subscriptions {
            let seen: Vec<Change> = changes
                .iter()
                .filter(|change| {
                    let (Change::Put(KeyValue { key, .. }) | Change::Delete { key }) = change;
                    prefixes.iter().any(|p| key.starts_with(p.as_str()))
                })
                .cloned()
                .collect();
            if !seen.is_empty() {
                let msg = ControlMsg::Changes { revision, changes: seen };
                self.pushed.push((*conn, Packet::control(&msg)));
            }
        }
    }

    fn register(&mut self, i: usize) {
        let node = &self.nodes[i];
        let record = Node {
            id: node.id,
            host: format!("host{i}"),
            control: node.control,
            cores: vec![node.core],
            cluster_network: None,
            meta_bytes: None,
            http: None,
            disks: vec![placement::Disk {
                uuid: DiskUuid(i as u128),
                path: String::new(),
                slices: (0..if self.code.is_some() { 4 } else { 1 })
                    .map(|more| SliceId(node.slice.0 + more * self.nodes.len() as u64))
                    .map(|id| Slice { id, core: 0, size_bytes: 1 << 40 })
                    .collect(),
            }],
            version: String::new(),
            problems: Vec::new(),
        };
        let live = Live {
            session: node.session,
            failed: Vec::new(),
            failing: Vec::new(),
            full: Vec::new(),
            ..Live::default()
        };
        let id = node.id;
        self.put(&key::node(id), &record);
        self.put(&key::live(id), &live);
    }

    pub fn record(&self, index: u32) -> PgRecord {
        self.keys
            .get(&key::pg(PgId { pool: POOL, index }))
            .map(|(value, _)| serde_json::from_str(value).unwrap())
            .unwrap_or_default()
    }

    /// A new epoch of a PG with this primary.
    pub fn set_primary(&mut self, index: u32, primary: Option<SliceId>) {
        let mut record = self.record(index);
        record.epoch.0 += 1;
        record.primary = primary;
        self.put(&key::pg(PgId { pool: POOL, index }), &record);
    }

    /// A node's process dies: it is no longer live and its PGs go to the next live node.
    pub fn kill(&mut self, i: usize) {
        self.nodes[i].up = false;
        let (id, slice) = (self.nodes[i].id, self.nodes[i].slice);
        self.remove(&key::live(id));
        let heir = self.nodes.iter().find(|node| node.up).map(|node| node.slice);
        for index in 0..PGS {
            if self.record(index).primary == Some(slice) {
                self.set_primary(index, heir);
            }
        }
    }

    /// A killed node comes back as a new process.
    pub fn revive(&mut self, i: usize) {
        self.nodes[i].up = true;
        self.nodes[i].session.0 += 100;
        self.register(i);
    }

    pub fn resize(&mut self, size_bytes: u64) {
        self.image.size_bytes = size_bytes;
        let image = self.image.clone();
        self.put(&key::image(IMAGE), &image);
    }

    /// Whether anybody listens there.
    pub fn listens(&self, addr: SocketAddr) -> bool {
        self.nodes.iter().any(|node| node.up && (node.control == addr || node.core == addr))
    }

    /// The connection is gone on the cluster's side.
    pub fn forget(&mut self, conn: u64) {
        self.subscriptions.remove(&conn);
    }

    /// Whether a data frame on this connection would still be looked at: not if its client has greeted
    /// again since.
    pub fn is_current(&self, at: SocketAddr, conn: u64) -> bool {
        self.greeted.get(&conn).is_some_and(|g| self.newest.get(&(at, g.session)) == Some(&g.incarnation))
    }

    /// Answers a frame that arrived at an address.
    pub fn answer(&mut self, at: SocketAddr, conn: u64, packet: &Packet) -> Vec<Packet> {
        let answers = self.perform(at, conn, packet);
        if self.stuck.contains(&conn) { Vec::new() } else { answers }
    }

    fn perform(&mut self, at: SocketAddr, conn: u64, packet: &Packet) -> Vec<Packet> {
        match packet.header.kind {
            FrameKind::Hello => self.greet(at, conn, packet),
            FrameKind::Ping => {
                let header = Header::new(FrameKind::Pong, packet.header.request);
                vec![Packet { header, crcs: BlockCrcs::default(), payload: Vec::new() }]
            }
            FrameKind::Control => {
                let msg = ControlMsg::decode(&packet.payload).expect("a control message");
                if (self.deaf == Some(at) || self.lacks_quorum) && matches!(msg, ControlMsg::Meta { .. }) {
                    return Vec::new();
                }
                self.control(conn, msg)
            }
            _ if self.is_current(at, conn) => vec![self.data(at, packet)],
            _ => Vec::new(),
        }
    }

    fn greet(&mut self, at: SocketAddr, conn: u64, packet: &Packet) -> Vec<Packet> {
        let hello = Hello::decode(&packet.payload).expect("a greeting");
        assert_eq!(hello.role, Role::Client);
        assert!(hello.cluster.is_none_or(|c| c == self.id) || self.refuse_hello.is_some());
        let newest = self.newest.entry((at, hello.session)).or_insert(0);
        if hello.incarnation <= *newest {
            // A greeting that was overtaken by a later connection's.
            return Vec::new();
        }
        *newest = hello.incarnation;

        let group = self.groups.get(&at).copied().flatten();
        let is_foreign = packet
            .header
            .group()
            .zip(group)
            .is_some_and(|(theirs, own)| theirs != own && Some(theirs) != self.predecessor);
        let answer = Hello {
            cluster: Some(self.id),
            role: Role::Node(
                self.nodes.iter().find(|node| node.core == at).map_or(NodeId(1), |node| node.id),
            ),
            session: SessionId(1),
            incarnation: 1,
            refused: self
                .refuse_hello
                .or(is_foreign.then_some(Status::OtherGroup))
                .map_or(0, |status| status as u8),
        };

        let mut answer = Packet::message(FrameKind::Hello, answer.encode());
        answer.header = Header::hello(0).with_group(group);
        if self.wants_keys {
            answer.header.blocks = wire::access::Denial::NoKey as u16;
        } else {
            self.greeted.insert(conn, Greeted { session: hello.session, incarnation: hello.incarnation });
        }
        vec![answer]
    }

    fn items(&self, prefix: &str) -> Vec<KeyValue> {
        self.keys
            .iter()
            .filter(|(key, _)| key.starts_with(prefix))
            .map(|(key, (value, revision))| KeyValue {
                key: key.clone(),
                value: value.clone(),
                mod_revision: *revision,
                lease: None,
            })
            .collect()
    }

    fn control(&mut self, conn: u64, msg: ControlMsg) -> Vec<Packet> {
        match msg {
            ControlMsg::Meta { ticket, request } => {
                let reply = match self.meta_misdeeds.pop() {
                    Some(status) => MetaReply::failed(status),
                    None => self.meta(request),
                };
                vec![Packet::control(&ControlMsg::MetaReply { ticket, reply })]
            }
            ControlMsg::Subscribe { prefixes } => {
                if self.loses_snapshots {
                    self.stuck.insert(conn);
                }

                let mut items: Vec<KeyValue> = prefixes.iter().flat_map(|p| self.items(p)).collect();
                items.sort_by(|a, b| a.key.cmp(&b.key));
                self.subscriptions.insert(conn, prefixes);
                let half = items.split_off(items.len() / 2);
                let part = |items, more| {
                    Packet::control(&ControlMsg::Snapshot { revision: self.revision, items, more })
                };
                vec![part(items, true), part(half, false)]
            }
            ControlMsg::Stats { json } if serde_json::from_str::<placement::Introduction>(&json).is_ok() => {
                Vec::new()
            }
            ControlMsg::Stats { json } => {
                let report: placement::stalls::StallReport =
                    serde_json::from_str(&json).expect("a report of stalls");
                let had_misses = self.miss_reports.last().is_some_and(|last| !last.is_empty());
                let had_stalls = self.stall_reports.last().is_some_and(|last| !last.stalls.is_empty());
                let is_of_misses = had_misses || !report.misses.is_empty();
                self.miss_reports.push(report.misses.clone());
                if had_stalls || !report.stalls.is_empty() || !is_of_misses {
                    self.stall_reports.push(report);
                }
                Vec::new()
            }
            other => panic!("a client does not send {other:?}"),
        }
    }

    fn meta(&mut self, request: MetaRequest) -> MetaReply {
        match request {
            MetaRequest::Range { prefix, limit } => {
                let mut items = self.items(&prefix);
                let more = items.len() > limit as usize;
                items.truncate(limit as usize);
                MetaReply::Range { revision: self.revision, items, more }
            }
            MetaRequest::Txn { compares, writes } => {
                if let Some((changed, value)) = self.before_next_txn.take() {
                    self.put(&changed, &value);
                    if compares
                        .iter()
                        .any(|it| matches!(it, Compare::ModRevision { key, .. } if *key == changed))
                    {
                        return MetaReply::CompareFailed { index: 0 };
                    }
                }

                let writes = writes
                    .into_iter()
                    .map(|write| match write {
                        Write::Put { key, value, .. } => (key, Some(value)),
                        Write::Delete { key } => (key, None),
                        Write::DeletePrefix { .. } => panic!("not used here"),
                    })
                    .collect();
                self.write(writes);
                MetaReply::Applied { revision: self.revision }
            }
            MetaRequest::LeaseKeep { ttl_ms, .. } => {
                self.renewals += 1;
                MetaReply::Lease { ttl_ms }
            }
            MetaRequest::LeaseRevoke { .. } => MetaReply::Lease { ttl_ms: 0 },
            MetaRequest::ChangeVoters { .. } | MetaRequest::CancelVoters | MetaRequest::Voters => {
                MetaReply::failed(Status::Invalid) // nobody votes here
            }
        }
    }

    fn vacant_in_stripe(&self, member: ObjectId) -> u32 {
        let first = member.index - member.index % placement::PG_STRIPE_OBJECTS;
        let start_of = |nth: u64| (member.image, (first + nth) * OBJECT_BLOCKS as u64);
        let is_vacant = |nth: &u64| self.blocks.range(start_of(*nth)..start_of(nth + 1)).next().is_none();
        (0..placement::PG_STRIPE_OBJECTS).filter(is_vacant).fold(0, |mask, nth| mask | 1 << nth)
    }

    fn data(&mut self, at: SocketAddr, packet: &Packet) -> Packet {
        let header = &packet.header;
        let kind = FrameKind::from_u8(header.kind as u8 + 1).expect("requests have replies");
        let refuse = |status| Packet {
            header: header.reply(kind, status),
            crcs: BlockCrcs::default(),
            payload: Vec::new(),
        };
        assert_eq!(header.pg, pg_of(header.object, PGS), "client and cluster agree on the PG");
        let record = self.record(header.pg.index);
        let node = self.nodes.iter().find(|node| node.core == at).expect("a core's address");
        let range = ((1u64 << header.blocks) - 1) << header.block;
        if header.slice != SliceId(0) && header.generation().is_none() {
            assert_eq!((header.slice.0 - node.slice.0) % self.nodes.len() as u64, 0, "a slice of this node");
            let held =
                self.code.map_or(u32::MAX, |code| code.shard(record.positions[&header.slice]).unwrap().run());
            assert!(
                header.kind == FrameKind::Read && range != 0 && range & !u64::from(held) == 0,
                "{header:?}"
            );
        } else if record.primary != Some(node.slice) {
            return refuse(Status::NotPrimary);
        }
        if record.epoch != header.epoch {
            return refuse(if header.epoch < record.epoch { Status::StaleEpoch } else { Status::NotPrimary });
        }
        let misdeed = self.misdeeds.pop();
        if let Some(Misdeed::Refuse(status)) = misdeed {
            return refuse(status);
        }
        if let Some(Misdeed::Forget(coverage)) = misdeed {
            assert_ne!(header.flags & FLAG_INQUIRY, 0);
            let mut reply = refuse(UNRECOGNISED);
            reply.header.version = coverage.encode();
            return reply;
        }
        let mut reply = refuse(Status::Ok);
        if header.is_stripe_query() {
            assert_eq!(header.blocks, 0, "{header:?}");
            if self.refuses_probes {
                return refuse(Status::Invalid);
            }
            reply.header.version = encode_vacant(self.vacant_in_stripe(header.object));
            return reply;
        }
        let first = header.object.index * OBJECT_BLOCKS as u64 + u64::from(header.block);
        let all = (first..first + u64::from(header.blocks)).map(|b| (header.object.image, b));
        let version = self.versions.entry(header.object.index).or_default();
        *version += u64::from(header.kind != FrameKind::Read);
        match header.kind {
            FrameKind::Read if header.blocks == 0 => {
                let written = |block: &u64| {
                    self.blocks.contains_key(&(header.object.image, first - u64::from(header.block) + block))
                };
                let mask = (0..OBJECT_BLOCKS as u64).filter(written).fold(0, |mask, block| mask | 1 << block);
                reply.header = reply.header.with_written_blocks(mask);
            }
            FrameKind::Read => {
                for block in all {
                    match self.blocks.get(&block) {
                        Some(bytes) => reply.payload.extend_from_slice(bytes),
                        None => reply.payload.extend_from_slice(&[0; BLOCK_BYTES]),
                    }
                }
                reply.crcs = BlockCrcs::of(&reply.payload);
                reply.header.version = Version { epoch: Epoch(1), counter: *version };
                if let Some(image) = self.parent.filter(|_| header.object.image == IMAGE) {
                    let lacks = |block: &usize| {
                        !self.blocks.contains_key(&(IMAGE, header.object.index * 32 + *block as u64))
                    };
                    let blocks =
                        layers::blocks(range as u32).filter(lacks).fold(0, |mask, block| mask | 1 << block);
                    let parent = ObjectId { image, ..header.object }.in_layer(Layer(1));
                    reply.header = reply.header.with_referral(Referral { blocks, parent });
                    reply.header.status = if blocks == 0 { Status::Ok } else { Status::Inherited };
                }
                if let Some(Misdeed::FlipBit) = misdeed {
                    reply.payload[100] ^= 4;
                }
            }
            FrameKind::Write => {
                assert!(packet.crcs.matches(&packet.payload), "a write carries its checksums");
                if packet.payload.len() < BLOCK_BYTES {
                    let begin = header.version.counter as usize;
                    let block =
                        self.blocks.entry((header.object.image, first)).or_insert(vec![0; BLOCK_BYTES]);
                    block[begin..begin + packet.payload.len()].copy_from_slice(&packet.payload);
                    self.performed.push(*header);
                    return reply;
                }
                assert_eq!(packet.payload.len(), usize::from(header.blocks) * BLOCK_BYTES);
                for (block, bytes) in all.zip(packet.payload.chunks(BLOCK_BYTES)) {
                    self.blocks.insert(block, bytes.to_vec());
                }
            }
            FrameKind::Zero | FrameKind::Delete => all.for_each(|block| drop(self.blocks.remove(&block))),
            kind => panic!("a client does not send {kind:?}"),
        }
        self.performed.push(*header);
        reply
    }
}
