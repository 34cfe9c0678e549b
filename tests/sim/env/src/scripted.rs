//! An environment in which nothing happens by itself, for tests that play the world around a state machine.
//!
//! It records what the machine asks for. The test takes these calls, decides what becomes of each, and gives the machine the events.
//! Tests that only want a working network and disks let the `universe` do that.
//!
//! # Invariants
//!
//! - A call allocates nothing while `calls` has spare capacity, so a test can count the machine's own allocations.

use crate::rng::Stream;
use reactor::{
    Arena, Buffers, Clock, ConnId, Disk, DiskIndex, DiskInfo, DiskOp, Frame, Framing, Full, IoBuf, Mesh,
    MeshMsg, Mono, Net, NetError, Rng, SEND_QUEUE_FRAMES, Shortage, Timers, Token, WallMs,
};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use wire::CoreId;

/// What a machine has asked for. The fields are the arguments of the environment's method of that name.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "a box would be an allocation for each frame")]
pub enum Call {
    SetTimer { at: Mono, token: Token },
    Submit { disk: DiskIndex, op: DiskOp, token: Token },
    Listen { at: SocketAddr, framing: Framing, token: Token },
    Connect { conn: ConnId, to: SocketAddr, framing: Framing },
    Send { conn: ConnId, frame: Frame },
    SendBytes { conn: ConnId, bytes: IoBuf },
    Close { conn: ConnId, after_flush: bool },
    Expect { conn: ConnId, request: u64, into: IoBuf },
    Post { to: CoreId, msg: MeshMsg },
}

/// The queue of a disk. Whoever completes an operation lowers `in_flight`.
#[derive(Clone, Copy, Debug)]
pub struct DiskQueue {
    pub info: DiskInfo,
    /// Operations in flight before `Full`.
    pub depth: usize,
    pub in_flight: usize,
}

/// What has been sent on a connection and has not left. Whoever delivers a frame lowers it.
#[derive(Clone, Copy, Default, Debug)]
pub struct Backlog {
    pub frames: usize,
    pub payload_bytes: usize,
}

/// One core's environment. The test sets all that the machine can read from it.
pub struct ScriptedEnv {
    /// The calls that the test has not taken yet, oldest first. Refused ones are not among them.
    pub calls: VecDeque<Call>,
    pub now: Mono,
    pub wall: WallMs,
    pub rng: Stream,
    pub arena: Arena,
    pub core: CoreId,
    /// In the order of `DiskIndex`.
    pub disks: Vec<DiskQueue>,
    /// The identifier that the next `connect` returns.
    pub next_conn: ConnId,
    /// A connection without an entry here takes every frame at once.
    pub backlogs: BTreeMap<ConnId, Backlog>,
    /// Frames in a backlog before `Full`.
    pub send_queue_frames: usize,
    pub shortage: Option<Shortage>,
    /// The disks whose file system is full.
    pub without_space: Vec<DiskIndex>,
}

impl ScriptedEnv {
    /// The environment of core 0 at time zero, without disks.
    pub fn new(seed: u64, arena: Arena) -> Self {
        Self {
            calls: VecDeque::new(),
            now: Mono(0),
            wall: WallMs(0),
            rng: Stream::new(seed, "scripted"),
            arena,
            core: CoreId(0),
            disks: Vec::new(),
            next_conn: ConnId(1),
            backlogs: BTreeMap::new(),
            send_queue_frames: SEND_QUEUE_FRAMES,
            shortage: None,
            without_space: Vec::new(),
        }
    }
}

impl Clock for ScriptedEnv {
    fn now(&self) -> Mono {
        self.now
    }

    fn wall(&self) -> WallMs {
        self.wall
    }
}

impl Rng for ScriptedEnv {
    fn random(&mut self) -> u64 {
        self.rng.bits()
    }
}

impl Timers for ScriptedEnv {
    fn set_timer(&mut self, at: Mono, token: Token) {
        self.calls.push_back(Call::SetTimer { at, token });
    }
}

impl Disk for ScriptedEnv {
    fn disk_info(&self, disk: DiskIndex) -> Option<DiskInfo> {
        self.disks.get(usize::from(disk.0)).map(|queue| queue.info)
    }

    fn lacks_space(&self, disk: DiskIndex) -> bool {
        self.without_space.contains(&disk)
    }

    fn submit(&mut self, disk: DiskIndex, op: DiskOp, token: Token) -> Result<(), (Full, DiskOp)> {
        match self.disks.get_mut(usize::from(disk.0)) {
            Some(queue) if queue.in_flight < queue.depth => queue.in_flight += 1,
            _ => return Err((Full, op)),
        }

        self.calls.push_back(Call::Submit { disk, op, token });
        Ok(())
    }
}

impl Net for ScriptedEnv {
    fn listen(&mut self, at: SocketAddr, framing: Framing, token: Token) -> Result<SocketAddr, NetError> {
        self.calls.push_back(Call::Listen { at, framing, token });
        Ok(at)
    }

    fn connect(&mut self, to: SocketAddr, framing: Framing) -> ConnId {
        let conn = self.next_conn;
        self.next_conn.0 += 1;
        self.calls.push_back(Call::Connect { conn, to, framing });
        conn
    }

    fn send(&mut self, conn: ConnId, frame: Frame) -> Result<(), Full> {
        let payload_bytes = frame.payload.as_ref().map_or(0, IoBuf::len);
        assert_eq!(frame.header.payload_len as usize, payload_bytes, "a wrong payload_len: {frame:?}");

        if let Some(backlog) = self.backlogs.get_mut(&conn) {
            if backlog.frames >= self.send_queue_frames {
                return Err(Full);
            }
            backlog.frames += 1;
            backlog.payload_bytes += payload_bytes;
        }

        self.calls.push_back(Call::Send { conn, frame });
        Ok(())
    }

    fn send_bytes(&mut self, conn: ConnId, bytes: IoBuf) -> Result<(), Full> {
        self.calls.push_back(Call::SendBytes { conn, bytes });
        Ok(())
    }

    fn close(&mut self, conn: ConnId, after_flush: bool) {
        self.calls.push_back(Call::Close { conn, after_flush });
    }

    fn expect(&mut self, conn: ConnId, request: u64, into: IoBuf) {
        self.calls.push_back(Call::Expect { conn, request, into });
    }

    fn unsent(&self, conn: ConnId) -> usize {
        self.backlogs.get(&conn).map_or(0, |backlog| backlog.payload_bytes)
    }

    fn shortage(&self) -> Option<Shortage> {
        self.shortage
    }
}

impl Mesh for ScriptedEnv {
    fn core(&self) -> CoreId {
        self.core
    }

    fn post(&mut self, to: CoreId, msg: MeshMsg) -> Result<(), (Full, MeshMsg)> {
        self.calls.push_back(Call::Post { to, msg });
        Ok(())
    }
}

impl Buffers for ScriptedEnv {
    fn arena(&self) -> &Arena {
        &self.arena
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::{BlockCrcs, FrameKind, Header};

    fn env() -> ScriptedEnv {
        ScriptedEnv::new(1, Arena::new(0).unwrap())
    }

    #[test]
    fn a_full_disk_queue_refuses_until_the_test_completes_an_operation() {
        let mut env = env();
        let info = DiskInfo { size_bytes: 1 << 20, write_through: true, discard_bytes: 0 };
        env.disks.push(DiskQueue { info, depth: 1, in_flight: 0 });
        let submit =
            |env: &mut ScriptedEnv, disk| env.submit(DiskIndex(disk), DiskOp::Flush, Token(0)).is_ok();

        assert_eq!([1, 0, 0].map(|disk| submit(&mut env, disk)), [false, true, false]);
        env.disks[0].in_flight -= 1;
        assert!(submit(&mut env, 0));
        assert_eq!(env.calls.len(), 2);
    }

    #[test]
    fn only_a_connection_with_a_backlog_holds_frames_back() {
        let mut env = env();
        env.send_queue_frames = 2;
        env.backlogs.insert(ConnId(1), Backlog::default());
        let header = Header { payload_len: 4, ..Header::new(FrameKind::Control, 0) };
        let frame = Frame { header, crcs: BlockCrcs::default(), payload: IoBuf::copy_of(b"data").ok() };

        for (conn, accepted, unsent) in [(ConnId(1), 2, 8), (ConnId(2), 3, 0)] {
            assert_eq!((0..3).filter(|_| env.send(conn, frame.clone()).is_ok()).count(), accepted);
            assert_eq!(env.unsent(conn), unsent);
        }
        assert_eq!(env.calls.len(), 5);
    }
}
