//! Costs that are counted, not timed, and must not get worse: heap allocations and system calls of the
//! nodes per operation at depth 128, their sleeps at depth 1, and the connections of a hypervisor.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

use admin_cluster::scrape::DataCoreCounters;
use demo::fleet::fleet_counters;
use drystone::{AdminDone, Client, ImageHandle, IoBuf, Op, OpenMode, Options};
use std::time::Duration;
use support_os::deadline::Stopwatch;
use testbed_system::nbd::Attached;
use testbed_system::{TestCluster, pattern};

const DEPTH: usize = 128;
const BLOCK: u64 = 4096;
const IMAGE_BYTES: u64 = 32 << 20;
/// Operations of a round.
const COUNTED: u64 = 40_000;
/// Rounds until pools, maps, queues and caches must have reached their size, which depends on what meets in them.
const ROUNDS_MAX: u32 = 24;
/// Allocations of a node in a second, whatever clients do: none are made for operations. Once a second a core puts
/// together the numbers of its slices (four pieces of memory each, of two slices), and looks through its peers and
/// placement groups for what is to be repeated (four lists); a member that has become quiet is asked (one).
const HOUSEKEEPING_MAX: f64 = 14.0;
/// `io_uring_enter` calls per operation and node at depth 128.
const ENTERS_MAX: f64 = 0.5;

struct Load {
    client: Client,
    image: ImageHandle,
    spare: Vec<IoBuf>,
    state: u64,
}

impl Load {
    fn new(cluster: &TestCluster) -> Self {
        let mut client = Client::new(&cluster.fleet.controls(), Options::default()).unwrap();
        let ticket = client.open("i", OpenMode::ReadWrite);
        let image = loop {
            match client.next_admin() {
                Some(AdminDone::Opened { ticket: of, result }) if of == ticket => break result.unwrap(),
                Some(_) => {}
                None => drop(client.poll(Some(Duration::from_secs(1))).unwrap()),
            }
        };
        let buffer = |seed| IoBuf::copy_of(&pattern(seed, BLOCK as usize)).unwrap();
        Self { client, image, spare: (0..DEPTH as u64).map(buffer).collect(), state: 1 }
    }

    /// Performs operations on random blocks with as many in flight as there are buffers.
    fn run(&mut self, count: u64, write: bool) {
        let (mut started, mut done) = (0, 0);
        while done < count {
            while started < count
                && let Some(buf) = self.spare.pop()
            {
                self.state = self.state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
                let offset = (self.state >> 33) % (IMAGE_BYTES / BLOCK) * BLOCK;
                let op = if write { Op::Write { offset, buf } } else { Op::Read { offset, buf } };
                self.client.submit(self.image, op, started).map_err(|(error, _)| error).unwrap();
                started += 1;
            }
            self.client.poll(Some(Duration::from_secs(1))).unwrap();
            while let Some(io) = self.client.next_io() {
                io.result.unwrap();
                self.spare.push(io.buf.unwrap());
                done += 1;
            }
        }
    }

    /// Counts rounds until one has no allocation but those of housekeeping.
    fn counted(&mut self, cluster: &TestCluster, what: &str) -> DataCoreCounters {
        let nodes = cluster.fleet.nodes.len() as f64;
        let mut seen = Vec::new();
        for _ in 0..ROUNDS_MAX {
            let (watch, before) = (Stopwatch::start(), fleet_counters(&cluster.fleet).unwrap());
            self.run(COUNTED, what == "write");
            let counted = fleet_counters(&cluster.fleet).unwrap().since(&before);
            // Each node's second may end once more than seconds have passed.
            if counted.allocations <= HOUSEKEEPING_MAX * nodes * (watch.elapsed().as_secs_f64() + 1.0) {
                println!(
                    "{what}: {} allocations in {:?}, before that {seen:?}",
                    counted.allocations,
                    watch.elapsed()
                );
                return counted;
            }
            seen.push(counted.allocations);
        }
        panic!("{what}: operations allocate: {seen:?} in rounds of {COUNTED}");
    }
}

#[test]
#[ignore = "takes long, and counts what the optimised build does: `make counts` runs it"]
fn nodes_neither_allocate_nor_call_the_kernel_for_every_operation() {
    let cluster = TestCluster::with_image(3, IMAGE_BYTES);
    let mut load = Load::new(&cluster);
    for what in ["write", "read"] {
        let counted = load.counted(&cluster, what);
        let enters = counted.enters / COUNTED as f64 / cluster.fleet.nodes.len() as f64;
        println!("{what}: {enters:.3} system calls per operation and node");
        assert!(enters < ENTERS_MAX, "{what}: {enters} io_uring_enter calls per operation and node");
    }
}

#[test]
#[ignore = "counts what the optimised build does: `make counts` runs it"]
fn at_depth_one_nodes_sleep_at_most_once_for_each_hop() {
    const OPERATIONS: u64 = 5_000;
    /// For timers and commits that no operation waits for.
    const SLACK: f64 = 0.5;

    let cluster = TestCluster::with_image(3, IMAGE_BYTES);
    let mut load = Load::new(&cluster);
    load.run(COUNTED, true);
    load.spare.truncate(1);

    // Each node waits for the request and for its drive, and a write's primary also for two members.
    for (what, hops) in [("write", 8.0), ("read", 2.0)] {
        let before = fleet_counters(&cluster.fleet).unwrap();
        load.run(OPERATIONS, what == "write");
        let counted = fleet_counters(&cluster.fleet).unwrap().since(&before);

        let [sleeps, enters] = [counted.parks, counted.enters].map(|count| count / OPERATIONS as f64);
        println!(
            "{what} at depth 1: {sleeps:.1} sleeps and {enters:.1} ring calls in all nodes, for {hops} hops"
        );
        // A core that polls submits with one call, and reaps with another.
        assert!(sleeps <= hops + SLACK && enters <= 2.0 * hops + SLACK, "{what}");
    }
}

#[test]
#[ignore = "takes long: `make counts` runs it"]
fn a_hypervisor_has_as_many_connections_with_200_busy_disks_as_with_8() {
    testbed_system::raise_open_file_limit();
    let cluster = TestCluster::with_image(3, IMAGE_BYTES);
    let served = Attached::with_threads(&cluster, 8);

    let mut machines = served.busy_machines(&cluster, 0..8);
    let few = served.connections();
    machines.extend(served.busy_machines(&cluster, 8..200));
    testbed_system::nbd::write_and_verify(&mut machines);
    let many = served.connections();

    println!("connections of a hypervisor: {few} with 8 vhost-user disks, {many} with 200");
    assert!(few > 8 * 3);

    // A thread whose requests are slow probes the nodes for a while, on connections of their own.
    assert!(many <= few + 8 * 3);
    testbed_system::wait_until("the probes to end", || served.connections() <= few);
}
