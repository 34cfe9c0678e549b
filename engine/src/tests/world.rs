//! A small world in memory: cores on virtual time, a network with delays, holds and breaks, disks that
//! survive a crash. It carries out what the cores ask of their `ScriptedEnv`. Everything is seeded; nothing runs by itself.

use reactor::*;
use sim_env::rng::Stream;
use sim_env::scripted::{Backlog, Call, DiskQueue, ScriptedEnv};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use wire::CONTROL_CORE;

use crate::{MeshMessage, ToControl};

const ARENA_BYTES: usize = 16 << 20;
/// The identifiers that each process gets for the connections that it opens.
const CONNS_PER_PROCESS: u64 = 1 << 20;

/// The index of a node's SSD, if it has one.
pub(super) const SSD: DiskIndex = DiskIndex(1);

/// Blocks of a disk in memory, by number.
type Blocks = BTreeMap<u64, Box<[u8]>>;

#[derive(Default)]
pub(super) struct DiskMem {
    pub(super) blocks: Blocks,
    pub(super) bytes: u64,
    /// Every operation fails like this.
    pub(super) broken: Option<DiskError>,
    /// The file system beneath it is full, and writes live on ballast.
    pub(super) lacks_space: bool,
    /// Reads fail like this.
    pub(super) unreadable: Option<DiskError>,
    /// Of this many writes of several blocks only the first block, which tells of the others, arrives.
    pub(super) forgets: u32,
    /// Operations are taken and never end.
    pub(super) hangs: bool,
    /// Operations take this much longer, in nanoseconds, one after the other.
    pub(super) slow_ns: u64,
    pub(super) free_at: u64,
}

impl DiskMem {
    /// A device of this size after these writes, each given as its first byte and its bytes.
    pub(super) fn prepared(bytes: u64, writes: Vec<(u64, Vec<u8>)>) -> Self {
        let mut disk = Self { bytes, ..Self::default() };
        for (offset, bytes) in writes {
            for (at, chunk) in bytes.chunks(4096).enumerate() {
                let mut block = vec![0; 4096];
                block[..chunk.len()].copy_from_slice(chunk);
                disk.blocks.insert(offset / 4096 + at as u64, block.into());
            }
        }
        disk
    }
}

struct End {
    node: usize,
    peer: ConnId,
    open: bool,
    /// No frame may overtake an earlier one.
    last: u64,
}

/// Something that will happen on a node.
#[allow(clippy::large_enum_variant)]
pub(super) enum Due {
    Event(Event),
    /// A disk operation completes then.
    Disk(DiskIndex, Token, DiskOp),
}

pub(super) struct World {
    pub(super) now: u64,
    seq: u64,
    rng: Stream,
    next_conn: u64,
    pub(super) queue: BTreeMap<(u64, u64), (usize, u64, Due)>,
    ends: BTreeMap<ConnId, End>,
    pub(super) listeners: BTreeMap<SocketAddr, usize>,
    pub(super) disks: BTreeMap<usize, DiskMem>,
    /// The SSDs in front of some nodes' disks.
    pub(super) ssds: BTreeMap<usize, DiskMem>,
    /// Rises with every crash: what was due for the process before is not for the next one.
    pub(super) life: BTreeMap<usize, u64>,
    /// Directions in which frames wait, with what waits.
    held: BTreeMap<(usize, usize), Vec<(ConnId, Frame)>>,
    /// The same for single connections, by the sender's end.
    held_conns: BTreeMap<ConnId, Vec<Frame>>,
    /// Directions in which a frame of a block or more never arrives, nor what follows it on its connection.
    pub(super) black_holes: Vec<(usize, usize)>,
    pub(super) told: Vec<(usize, ToControl)>,
    /// Frames sent, by kind: for asserting what did not happen.
    pub(super) sent: Vec<(usize, wire::FrameKind)>,
}

pub(super) type Shared = Rc<RefCell<World>>;

impl World {
    pub(super) fn new(seed: u64) -> Shared {
        Rc::new(RefCell::new(Self {
            now: 1_000_000_000,
            seq: 0,
            rng: Stream::new(seed, "world"),
            next_conn: 1,
            queue: BTreeMap::new(),
            ends: BTreeMap::new(),
            listeners: BTreeMap::new(),
            disks: BTreeMap::new(),
            ssds: BTreeMap::new(),
            life: BTreeMap::new(),
            held: BTreeMap::new(),
            held_conns: BTreeMap::new(),
            black_holes: Vec::new(),
            told: Vec::new(),
            sent: Vec::new(),
        }))
    }

    pub(super) fn random(&mut self) -> u64 {
        self.rng.bits()
    }

    pub(super) fn at(&mut self, time: u64, node: usize, due: Due) {
        self.seq += 1;
        let life = self.life.get(&node).copied().unwrap_or(0);
        self.queue.insert((time, self.seq), (node, life, due));
    }

    fn delay(&mut self) -> u64 {
        5_000 + self.random() % 45_000
    }

    /// The environment of a new process on this node.
    pub(super) fn new_env(&mut self, node: usize) -> ScriptedEnv {
        let mut env = ScriptedEnv::new(self.random(), Arena::new(ARENA_BYTES).unwrap());
        env.now = Mono(self.now);
        env.send_queue_frames = usize::MAX;

        env.next_conn = ConnId(self.next_conn);
        self.next_conn += CONNS_PER_PROCESS;

        for device in std::iter::once(&self.disks[&node]).chain(self.ssds.get(&node)) {
            let info = DiskInfo { size_bytes: device.bytes, write_through: true, discard_bytes: 0 };
            env.disks.push(DiskQueue { info, depth: usize::MAX, in_flight: 0 });
        }
        env
    }

    fn device(&mut self, node: usize, index: DiskIndex) -> Option<&mut DiskMem> {
        if index == SSD { self.ssds.get_mut(&node) } else { self.disks.get_mut(&node) }
    }

    /// Carries out what a node's core has asked of its environment.
    pub(super) fn take_calls(&mut self, node: usize, env: &mut ScriptedEnv) {
        for call in env.calls.drain(..) {
            match call {
                Call::SetTimer { at, token } => {
                    self.at(at.0.max(self.now + 1), node, Due::Event(Event::Timer { token }));
                }
                Call::Submit { disk, op, token, .. } => self.submit(node, disk, op, token),
                Call::Listen { at, .. } => _ = self.listeners.insert(at, node),
                Call::Connect { conn, to, .. } => self.connect(node, conn, to),
                Call::Send { conn, frame } => self.send(conn, frame),
                Call::Close { conn, .. } => self.close(conn),
                Call::Post { to: CONTROL_CORE, msg } => {
                    self.told
                        .push((node, ToControl::from_mesh(msg).expect("a message for the control core")));
                }
                Call::Expect { .. } => {}
                other => panic!("a data core has no use for {other:?}"),
            }
        }
    }

    /// Returns the event of what is due now, and brings the environment of its core up to date.
    pub(super) fn event_for(&mut self, node: usize, env: &mut ScriptedEnv, due: Due) -> Event {
        env.now = Mono(self.now);
        env.backlogs = self.held_conns.iter().map(|(conn, held)| (*conn, backlog_of(held))).collect();
        env.without_space = Vec::from_iter(self.disks[&node].lacks_space.then_some(DiskIndex(0)));

        match due {
            Due::Event(event) => event,
            Due::Disk(disk, token, mut op) => {
                env.disks[usize::from(disk.0)].in_flight -= 1;
                let result = self.perform(node, disk, &mut op);
                Event::DiskDone { disk, token, result, op }
            }
        }
    }

    fn submit(&mut self, node: usize, index: DiskIndex, op: DiskOp, token: Token) {
        let now = self.now;
        let mut at = now + 20_000 + self.random() % 20_000;
        if let Some(disk) = self.device(node, index) {
            if disk.hangs {
                at = u64::MAX;
            } else if disk.slow_ns > 0 {
                disk.free_at = disk.free_at.max(now) + disk.slow_ns;
                at = disk.free_at;
            }
        }
        self.at(at, node, Due::Disk(index, token, op));
    }

    pub(super) fn new_conn(&mut self) -> ConnId {
        self.next_conn += 1;
        ConnId(self.next_conn - 1)
    }

    pub(super) fn connect(&mut self, from: usize, here: ConnId, to: SocketAddr) {
        let there = self.new_conn();
        let at = self.now + self.delay();
        match self.listeners.get(&to).copied() {
            Some(node) => {
                self.ends.insert(here, End { node: from, peer: there, open: true, last: at });
                self.ends.insert(there, End { node, peer: here, open: true, last: at });
                let from_addr = SocketAddr::from(([127, 0, 0, 1], 1));
                self.at(
                    at,
                    node,
                    Due::Event(Event::Accepted { conn: there, token: Token(0), from: from_addr }),
                );
                self.at(at, from, Due::Event(Event::Connected { conn: here }));
            }
            None => {
                self.at(at, from, Due::Event(Event::Closed { conn: here, reason: CloseReason::Refused }));
            }
        }
    }

    pub(super) fn send(&mut self, conn: ConnId, frame: Frame) {
        let Some(end) = self.ends.get(&conn) else { return };
        let (from, peer, open) = (end.node, end.peer, end.open);
        let Some(to) = self.ends.get(&peer).map(|end| end.node) else { return };
        if !open {
            return;
        }
        self.sent.push((from, frame.header.kind));
        if frame.header.payload_len as usize >= wire::BLOCK_BYTES && self.black_holes.contains(&(from, to)) {
            self.held_conns.entry(conn).or_default();
        }
        if let Some(held) = self.held_conns.get_mut(&conn) {
            held.push(frame);
            return;
        }
        let frame = as_received(frame);
        if let Some(held) = self.held.get_mut(&(from, to)) {
            held.push((peer, frame));
            return;
        }
        self.deliver(to, peer, frame);
    }

    /// The present connections carry nothing more in this direction. New ones work.
    pub(super) fn stall(&mut self, from: usize, to: usize) {
        for (conn, end) in &self.ends {
            if end.node == from && self.ends.get(&end.peer).is_some_and(|other| other.node == to) {
                self.held_conns.entry(*conn).or_default();
            }
        }
    }

    fn deliver(&mut self, to: usize, conn: ConnId, frame: Frame) {
        let at = self.now + self.delay();
        let Some(end) = self.ends.get_mut(&conn) else { return };
        let at = at.max(end.last + 1);
        end.last = at;
        self.at(at, to, Due::Event(Event::Frame { conn, frame }));
    }

    /// From now on frames of one direction wait.
    pub(super) fn hold(&mut self, from: usize, to: usize) {
        self.held.entry((from, to)).or_default();
    }

    /// From now on what is sent on a connection waits.
    pub(super) fn hold_conn(&mut self, conn: ConnId) {
        self.held_conns.entry(conn).or_default();
    }

    /// What waited arrives, even if the connection has been given up since.
    pub(super) fn release_conn(&mut self, conn: ConnId) {
        let Some(end) = self.ends.get(&conn) else { return };
        let peer = end.peer;
        let Some(to) = self.ends.get(&peer).map(|end| end.node) else { return };
        for frame in self.held_conns.remove(&conn).unwrap_or_default() {
            self.deliver(to, peer, as_received(frame));
        }
    }

    /// From now on what is sent to this end of a connection waits in its sender's memory.
    pub(super) fn hold_answers(&mut self, conn: ConnId) {
        let peer = self.ends[&conn].peer;
        self.hold_conn(peer);
    }

    /// The first of them arrive, or are gone with the connection. Returns how many.
    pub(super) fn release_answers(&mut self, conn: ConnId, count: usize) -> usize {
        let (peer, to) = (self.ends[&conn].peer, self.ends[&conn].node);
        let held = self.held_conns.get_mut(&peer).unwrap();
        let first: Vec<Frame> = held.drain(..count.min(held.len())).collect();
        let count = first.len();
        for frame in first {
            self.deliver(to, conn, as_received(frame));
        }
        count
    }

    /// What waits in one direction.
    pub(super) fn held_kinds(&self, from: usize, to: usize) -> Vec<wire::FrameKind> {
        self.held.get(&(from, to)).into_iter().flatten().map(|(_, frame)| frame.header.kind).collect()
    }

    /// What waited continues.
    pub(super) fn release(&mut self, from: usize, to: usize) {
        for (conn, frame) in self.held.remove(&(from, to)).unwrap_or_default() {
            self.deliver(to, conn, frame);
        }
    }

    /// What waited is lost, with its connections.
    pub(super) fn lose(&mut self, from: usize, to: usize) {
        self.held.remove(&(from, to));
        self.break_between(from, to);
    }

    /// Breaks every connection between two nodes. Frames in flight may still arrive, as on a real network.
    pub(super) fn break_between(&mut self, a: usize, b: usize) {
        let broken: Vec<ConnId> = self
            .ends
            .iter()
            .filter(|(_, end)| end.open)
            .filter(|(_, end)| {
                let peer = self.ends.get(&end.peer).map(|peer| peer.node);
                (end.node == a && peer == Some(b)) || (end.node == b && peer == Some(a))
            })
            .map(|(conn, _)| *conn)
            .collect();
        for conn in broken {
            self.end(conn, CloseReason::Broken(104));
        }
    }

    fn end(&mut self, conn: ConnId, reason: CloseReason) {
        let at = self.now + self.delay();
        let Some(end) = self.ends.get_mut(&conn) else { return };
        if !end.open {
            return;
        }
        end.open = false;
        let (node, at) = (end.node, at.max(end.last + 1));
        end.last = at;
        self.at(at, node, Due::Event(Event::Closed { conn, reason }));
    }

    pub(super) fn close(&mut self, conn: ConnId) {
        let Some(peer) = self.ends.get(&conn).map(|end| end.peer) else { return };
        self.end(conn, CloseReason::Local);
        self.end(peer, CloseReason::Peer);
    }

    /// A process ends: its connections break, what was due for it is void, its disk keeps what completed.
    pub(super) fn crash(&mut self, node: usize) {
        *self.life.entry(node).or_default() += 1;
        self.listeners.retain(|_, listener| *listener != node);
        let peers: BTreeSet<ConnId> =
            self.ends.values().filter(|end| end.node == node && end.open).map(|end| end.peer).collect();
        for end in self.ends.values_mut().filter(|end| end.node == node) {
            end.open = false;
        }
        for peer in peers {
            self.end(peer, CloseReason::Broken(104));
        }
    }

    /// The disk ends what it was given while it hung.
    pub(super) fn end_hanging(&mut self, node: usize) {
        let hung = |((at, _), (of, _, due)): &(&(u64, u64), &(usize, u64, Due))| {
            *at == u64::MAX && *of == node && matches!(due, Due::Disk(..))
        };
        let keys: Vec<(u64, u64)> = self.queue.iter().filter(hung).map(|(key, _)| *key).collect();
        for key in keys {
            if let Some(entry) = self.queue.remove(&key) {
                self.queue.insert((self.now + 1, key.1), entry);
            }
        }
    }

    /// Carries out a disk operation at its completion.
    fn perform(&mut self, node: usize, index: DiskIndex, op: &mut DiskOp) -> Result<(), DiskError> {
        let Some(disk) = self.device(node, index) else { return Err(DiskError::Gone) };
        if let Some(error) = disk.broken {
            return Err(error);
        }
        match op {
            DiskOp::Read { .. } | DiskOp::ReadParts { .. } if disk.unreadable.is_some() => {
                return Err(disk.unreadable.unwrap_or(DiskError::Io(5)));
            }
            DiskOp::Read { .. } | DiskOp::ReadParts { .. } => op.fill(|offset, into| {
                let first = offset / 4096;
                for (at, chunk) in into.chunks_mut(4096).enumerate() {
                    match disk.blocks.get(&(first + at as u64)) {
                        Some(block) => chunk.copy_from_slice(block),
                        None => chunk.fill(0),
                    }
                }
                Ok(())
            })?,
            DiskOp::Write { offset, bufs, .. } => {
                let mut chunks: Vec<_> = bufs.iter().flat_map(|buf| buf.as_slice().chunks(4096)).collect();
                if disk.forgets > 0 && chunks.len() > 1 {
                    disk.forgets -= 1;
                    chunks.truncate(1);
                }
                disk.blocks.extend((*offset / 4096..).zip(chunks.into_iter().map(Into::into)));
            }
            DiskOp::Flush | DiskOp::Discard { .. } => {}
        }
        Ok(())
    }
}

fn backlog_of(held: &[Frame]) -> Backlog {
    let payload_bytes = held.iter().map(|frame| frame.header.payload_len as usize).sum();
    Backlog { frames: held.len(), payload_bytes }
}

/// The receiver gets memory of its own.
fn as_received(frame: Frame) -> Frame {
    let payload = frame.payload.as_ref().map(|payload| IoBuf::copy_of(payload.as_slice()).unwrap());
    Frame { payload, ..frame }
}
