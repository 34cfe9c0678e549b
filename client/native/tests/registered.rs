//! Registered memory over a real RDMA device. `tests/testbed/guest` has one, and a cluster, and runs this.

#![allow(clippy::expect_used, reason = "a test that cannot continue shall panic")]

use drystone::{AdminDone, Client, Hosting, ImageHandle, IoBuf, Op, OpenMode, Options, TransportChoice};
use std::net::SocketAddr;
use std::ptr::NonNull;
use std::time::Duration;

/// One operation, and the parts that it has: one for each object.
const BYTES: usize = 1 << 20;
const PARTS: u64 = 8;
const BLOCK_BYTES: usize = 4096;
/// Connections begin on TCP and take a moment to get to RDMA; each try is some round trips.
const TRIES_MAX: u8 = 100;

struct Images {
    client: Client,
    image: ImageHandle,
    memory: NonNull<u8>,
}

impl Images {
    fn open() -> Self {
        let text = |name| std::env::var(name).expect("the guest says which cluster and image");
        let cluster: Vec<SocketAddr> =
            text("DRYSTONE_CLUSTER").split(',').map(|at| at.parse().expect("an address")).collect();
        let hosting = Hosting { transport: TransportChoice::Rdma, ..Hosting::default() };
        let mut client = Client::hosted(&cluster, Options::default(), hosting).expect("a client");
        client.open(&text("DRYSTONE_IMAGE"), OpenMode::ReadWrite);
        let image = loop {
            client.poll(Some(Duration::from_millis(100))).expect("a turn");
            if let Some(AdminDone::Opened { result, .. }) = client.next_admin() {
                break result.expect("an image");
            }
        };
        // For the whole process: whole pages that hold nothing else.
        let memory = std::mem::ManuallyDrop::new(IoBuf::heap(BYTES).expect("memory"));
        Self { client, image, memory: NonNull::new(memory.as_ptr()).expect("memory") }
    }

    fn bytes(&mut self) -> &mut [u8] {
        // SAFETY: the whole memory, which nobody else uses between operations.
        unsafe { std::slice::from_raw_parts_mut(self.memory.as_ptr(), BYTES) }
    }

    fn perform(&mut self, op: impl FnOnce(IoBuf) -> Op) {
        // SAFETY: the memory lives as long as the process, and is left alone until the operation is done.
        let buf = unsafe { IoBuf::foreign(self.memory, BYTES) };
        assert!(self.client.submit(self.image, op(buf), 0).is_ok(), "there is room");
        let done = loop {
            if let Some(done) = self.client.next_io() {
                break done;
            }
            self.client.poll(Some(Duration::from_millis(100))).expect("a turn");
        };
        done.result.expect("it works");
    }

    /// Writes and reads back. Returns the payloads copied on their way out, and on their way in.
    fn copies(&mut self, seed: u8) -> (u64, u64) {
        let before = (self.client.rdma_copies(), self.client.counters().copied);
        // Quickly: a client that has been silent for a while sends probes, whose payloads are copied too.
        self.bytes().fill(seed);
        for (number, block) in self.bytes().chunks_mut(BLOCK_BYTES).enumerate() {
            block[0] = number as u8;
        }
        let written = self.bytes().to_vec();
        self.perform(|buf| Op::Write { offset: 0, buf });
        self.bytes().fill(!seed);
        self.perform(|buf| Op::Read { offset: 0, buf });
        assert!(self.bytes() == written, "other bytes came back");
        // What a core counts is published when it turns.
        self.client.poll(None).expect("a turn");
        (self.client.rdma_copies() - before.0, self.client.counters().copied - before.1)
    }
}

/// The counts of up to `TRIES_MAX` tries, until one has the wanted ones. A probe may add a copy on the way out to any try.
fn try_until(images: &mut Images, wanted: (u64, u64)) -> Vec<(u64, u64)> {
    let mut counts = Vec::new();
    for seed in 0..TRIES_MAX {
        counts.push(images.copies(seed));
        if counts.last() == Some(&wanted) {
            return counts;
        }
    }
    panic!("no try has {wanted:?} copies on the way out and in: {counts:?}");
}

#[test]
#[ignore = "needs a cluster and an RDMA device: `target/debug/guest run --filter registered` has both"]
fn large_payloads_are_copied_once_and_not_at_all_from_and_to_registered_memory() {
    let mut images = Images::open();
    try_until(&mut images, (PARTS, PARTS));

    // SAFETY: the memory lives as long as the process.
    unsafe { images.client.register(images.memory, BYTES) }.expect("registered");
    for _ in 0..20 {
        let counts = try_until(&mut images, (0, 0));
        assert!(counts.iter().all(|(_, incoming)| *incoming == 0), "{counts:?}");
    }

    // On the same connections: none has broken.
    images.client.unregister(images.memory);
    let (outgoing, incoming) = images.copies(1);
    assert!(outgoing >= PARTS && incoming == PARTS, "{outgoing} out, {incoming} in");
}
