//! What encryption adds to the CPU time of a sender and a receiver, beside the time of the cipher alone. Copies through a vector stand
//! in for the kernel. Each figure is the least of many turns, so that other load on the machine matters little.

use crate::recv::{OfferPolicy, ParseOutcome, Receiver};
use crate::send::Sender;
use reactor::session::{Cipher, MESSAGE_BYTES_MAX, TAG_BYTES};
use reactor::{Arena, ConnId, Event, Frame, IoBuf};
use std::collections::VecDeque;
use std::ptr::NonNull;
use std::time::Duration;
use wire::{BLOCK_BYTES, FrameKind, Header, OBJECT_BYTES};

const KEY: [u8; 32] = [1; 32];
const CONN: ConnId = ConnId(7);
/// The payload of one turn.
const TURN_BYTES: usize = 1 << 20;
const TURNS: usize = 500;
/// The most that encryption may add to large payloads, as a ratio to the cipher's own time.
const RATIO_MAX: f64 = 1.2;

fn cpu_time() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call only writes to `time`.
    assert_eq!(unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) }, 0);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

fn timed(work: impl FnOnce()) -> Duration {
    let start = cpu_time();
    work();
    cpu_time() - start
}

/// Where the receiver puts payloads.
#[derive(Clone, Copy, Debug)]
enum Target {
    /// As a node does.
    Arena,
    /// As a client does with what it reads.
    Foreign,
}

/// One direction of a connection.
struct Connection {
    sender: Sender,
    socket: Vec<u8>,
    receiver: Receiver,
    arena: Arena,
}

impl Connection {
    fn plain() -> Self {
        Self {
            sender: Sender::new(),
            socket: Vec::new(),
            receiver: Receiver::new(OfferPolicy::Decline),
            arena: Arena::new(8 * TURN_BYTES).unwrap(),
        }
    }

    fn encrypted() -> Self {
        let mut connection = Self::plain();
        connection.sender.encrypt(Cipher::new(&KEY).unwrap());
        connection.receiver.decrypt(Cipher::new(&KEY).unwrap());
        connection
    }

    fn send(&mut self, frames: &[Frame]) {
        for frame in frames {
            self.sender.push_frame(frame.clone()).unwrap();
        }

        self.socket.clear();
        while self.sender.prepare(0).is_some() {
            self.sender.drain_into(&mut self.socket);
        }
    }

    /// Returns the buffers that it has delivered.
    fn receive(&mut self) -> Vec<IoBuf> {
        let mut events = VecDeque::new();
        let mut rest = self.socket.as_slice();
        while !rest.is_empty() {
            self.receiver.prepare(0);
            let bytes = self.receiver.fill_from(&mut rest, usize::MAX);
            self.receiver.on_received(bytes, !rest.is_empty(), CONN, &mut events);
            assert_eq!(self.receiver.parse(&self.arena, CONN, &mut events), ParseOutcome::NeedsBytes);
        }

        let payload = |event| match event {
            Event::Frame { frame, .. } => frame.payload.unwrap(),
            other => panic!("{other:?}"),
        };
        events.into_iter().map(payload).collect()
    }
}

/// The frames of one turn.
fn replies(payload_bytes: usize) -> Vec<Frame> {
    let reply = |request| {
        let payload = IoBuf::copy_of(&vec![7; payload_bytes]).unwrap();
        let mut header = Header::new(FrameKind::ReadReply, request as u64);
        header.payload_len = payload_bytes as u32;
        Frame { header, crcs: payload.block_crcs(), payload: Some(payload) }
    };
    (0..TURN_BYTES / payload_bytes).map(reply).collect()
}

/// Seals and opens about as many bytes as a turn has, in one message that stays in the processor's cache.
fn cipher_alone(message: &mut Vec<u8>) {
    let mut sealer = Cipher::new(&KEY).unwrap();
    let mut opener = Cipher::new(&KEY).unwrap();
    for _ in 0..TURN_BYTES / MESSAGE_BYTES_MAX {
        sealer.seal(message, 0).unwrap();
        opener.open(message, 0).unwrap();
        message.truncate(message.len() - TAG_BYTES);
    }
}

/// Prints the times, and returns the ratio of what encryption adds to the cipher's own time.
fn measure(payload_bytes: usize, target: Target) -> f64 {
    let frames = replies(payload_bytes);
    let mut memory = vec![0; TURN_BYTES];
    let buffer = |part: &mut [u8]| match target {
        Target::Arena => None,
        // SAFETY: the memory outlives the connections, and only they touch it.
        Target::Foreign => Some(unsafe { IoBuf::foreign(NonNull::from(part).cast(), payload_bytes) }),
    };
    let mut buffers = Vec::from_iter(memory.chunks_mut(payload_bytes).filter_map(buffer));
    let mut connections = [Connection::plain(), Connection::encrypted()];
    let mut message = vec![0; MESSAGE_BYTES_MAX];

    let mut cipher = Duration::MAX;
    let mut sends = [Duration::MAX; 2];
    let mut receives = [Duration::MAX; 2];
    for _ in 0..TURNS {
        cipher = cipher.min(timed(|| cipher_alone(&mut message)));
        for (at, connection) in connections.iter_mut().enumerate() {
            for (request, buffer) in (0..).zip(buffers.drain(..)) {
                connection.receiver.expect(request, buffer);
            }

            sends[at] = sends[at].min(timed(|| connection.send(&frames)));
            receives[at] = receives[at].min(timed(|| buffers = connection.receive()));
            assert_eq!(buffers.len(), frames.len());
            buffers.retain(|buffer| !buffer.is_arena());
        }
    }

    let [send, receive] = [sends, receives].map(|[plain, encrypted]| encrypted - plain);
    let ratio = (send + receive).div_duration_f64(cipher);
    println!(
        "{payload_bytes} bytes to {target:?}: {send:.0?} to send and {receive:.0?} to receive, {ratio:.2} times {cipher:.0?}"
    );
    ratio
}

#[test]
#[ignore = "measures CPU time: `make bench` runs it"]
fn encryption_adds_little_more_than_the_time_of_the_cipher() {
    for target in [Target::Arena, Target::Foreign] {
        // Only printed: the goal for small requests is a ratio to all the work of a plain one.
        measure(BLOCK_BYTES, target);

        let ratio = measure(OBJECT_BYTES, target);
        assert!(ratio <= RATIO_MAX, "encryption adds {ratio:.2} times the cipher's own time");
    }
}
