//! Registered memory over a real RDMA device. `testbed/guest` has one, and a cluster, and runs this.

#![allow(clippy::expect_used, reason = "a test that cannot go on shall panic")]

use drystone::{AdminDone, Client, Hosting, ImageHandle, IoBuf, Op, OpenMode, Options, TransportChoice};
use std::net::SocketAddr;
use std::ptr::NonNull;
use std::time::Duration;

/// One operation, and the parts that it has: one for each object.
const BYTES: usize = 1 << 20;
const PARTS: u64 = 8;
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

    fn fill(&mut self, seed: u8) {
        (0..BYTES).for_each(|at| {
            // SAFETY: within the memory, which nobody else uses between operations.
            unsafe { self.memory.add(at).write((at >> 12) as u8 ^ at as u8 ^ seed) };
        });
    }

    fn holds(&self, seed: u8) -> bool {
        // SAFETY: as above.
        (0..BYTES).all(|at| unsafe { self.memory.add(at).read() } == (at >> 12) as u8 ^ at as u8 ^ seed)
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
        self.fill(seed);
        self.perform(|buf| Op::Write { offset: 0, buf });
        self.fill(!seed);
        self.perform(|buf| Op::Read { offset: 0, buf });
        assert!(self.holds(seed), "other bytes came back");
        // What a core counts is published when it turns.
        self.client.poll(None).expect("a turn");
        (self.client.rdma_copies() - before.0, self.client.counters().copied - before.1)
    }
}

#[test]
#[ignore = "needs a cluster and an RDMA device: `make guest-test FILTER=registered` has both"]
fn large_payloads_are_copied_once_and_not_at_all_from_and_to_registered_memory() {
    let mut images = Images::open();
    let mut counts = Vec::new();
    let all = (0..TRIES_MAX).any(|seed| {
        counts.push(images.copies(seed));
        counts.last() == Some(&(PARTS, PARTS))
    });
    assert!(all, "not all connections come to use RDMA: {counts:?}");

    // SAFETY: the memory lives as long as the process.
    unsafe { images.client.register(images.memory, BYTES) }.expect("registered");
    for seed in 0..20 {
        assert_eq!(images.copies(seed), (0, 0), "copies on the way out and in");
    }
    images.client.unregister(images.memory);
    // On the same connections: none has broken.
    assert_eq!(images.copies(1), (PARTS, PARTS));
}
