//! Clusters on modelled hard disks: under all faults, and without any for the figures of `docs/internals/measurements.md`.

use crate::options::Options;
use placement::layout::DiskTraits;
use sim_env::disk::Spindle;

/// The least time between two operations of a client, for each that it keeps in flight: a hard disk makes some hundred a second.
const THINK_NS: u64 = 10 * sim_env::clock::MS;
/// The shortest timeout of a client. A scattered object takes a hard disk 0.2 s, so with less a few readers never get one.
const TIMEOUT_MS: u64 = 3_000;

impl Options {
    /// The same with hard disks for data. The metadata stays on flash, as it lies on the root disk.
    pub(crate) fn with_spindles(mut self) -> Self {
        self.spindle = Some(Spindle::HDD);
        self.think_ns = self.think_ns.max(self.depth as u64 * THINK_NS);
        if self.io_timeout_ms > 0 {
            self.io_timeout_ms = self.io_timeout_ms.max(TIMEOUT_MS);
        }
        self
    }

    /// The same with SSDs in front, in every other seed. Seeds that are to fill their disks keep their sizes.
    pub(crate) fn with_pairs(mut self) -> Self {
        self.pairs = self.seed.is_multiple_of(2) && !self.may_fill_up();
        self
    }
}

/// What a node finds out about such a disk.
pub(crate) fn traits() -> DiskTraits {
    DiskTraits { class: Some("hdd".to_owned()), ..DiskTraits::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trips::{Jobs, Worker};
    use crate::world::{Over, POOL, World};
    use client::ClientCore;
    use engine_control::txn::change::change_settings;
    use placement::ScrubDepth;
    use placement::layout::disk_key;
    use sim_env::clock::{MS, SEC};
    use sim_env::rng::Stream;
    use std::cell::RefCell;
    use std::rc::Rc;
    use wire::control::{MetaRequest, Write};

    const OBJECT: u64 = wire::OBJECT_BLOCKS as u64;
    const OBJECTS: u64 = 512;
    const IMAGE_BYTES: u64 = OBJECTS * wire::OBJECT_BYTES as u64;
    /// In which a rate is measured.
    const WINDOW_NS: u64 = 2 * SEC;

    impl World {
        /// Gives all data disks a class.
        fn set_class(&mut self, class: &str) -> Result<(), Over> {
            let disks = self.cluster.nodes.iter().flat_map(|node| &node.layouts);
            let value = format!(r#"{{"class":"{class}"}}"#);
            let writes: Vec<Write> = disks
                .map(|disk| Write::Put { key: disk_key(disk.disk), value: value.clone(), lease: None })
                .collect();
            self.change("class", |_| Ok(MetaRequest::Txn { compares: Vec::new(), writes: writes.clone() }))
        }
    }

    /// Three hosts with one hard disk each, one PG, and an image that one client has written in order.
    struct Bench {
        world: World,
        jobs: Rc<RefCell<Jobs>>,
        rng: Stream,
    }

    /// What a window of time has shown.
    #[derive(Debug)]
    struct Window {
        reads_per_second: u64,
        /// Of each disk's time, in percent, as its node has counted it.
        background: Vec<u64>,
    }

    impl Bench {
        fn new() -> Self {
            let mut options = Options::draw_trips(1).with_spindles();
            // The image stands for a whole disk.
            options.spindle = Some(Spindle { stroke_bytes: Some(IMAGE_BYTES), ..Spindle::HDD });
            (options.copies, options.image_bytes, options.slice_bytes) = (3, IMAGE_BYTES, 8 * IMAGE_BYTES);
            (options.drift_ppm, options.eager_reuse, options.discard_bytes, options.net.rdma_ppm) =
                (0, false, 0, 0);
            options.arena_bytes = 32 << 20;
            // The figures are those of the product, whose windows are long enough for a hard disk's pieces.
            options.window_objects = engine::WINDOW_OBJECTS;
            let mut bench = Self {
                world: World::new(options, None, None),
                jobs: Rc::default(),
                rng: Stream::new(1, "reads"),
            };
            bench.run(World::set_up);
            let cluster = &mut bench.world.cluster;
            let core = ClientCore::new(cluster.control_addrs(), client::Options::default());
            cluster.start_program(
                cluster.clients[0],
                Box::new(Worker { core, jobs: bench.jobs.clone(), handle: None }),
            );
            bench
        }

        fn run(&mut self, step: impl FnOnce(&mut World) -> Result<(), Over>) {
            assert!(step(&mut self.world).is_ok(), "{:?}", self.world.violations);
            assert_eq!(self.jobs.borrow().wrong, [""; 0]);
        }

        /// Writes or reads the whole image; megabytes a second.
        fn in_order(&mut self, writes: bool) -> u64 {
            let (jobs, began) = (self.jobs.clone(), self.world.cluster.universe.now);
            jobs.borrow_mut().depth = None;
            jobs.borrow_mut().waiting =
                (0..OBJECTS).map(|at| (at * OBJECT..(at + 1) * OBJECT, writes)).collect();
            let busy = || jobs.borrow().in_flight + jobs.borrow().waiting.len() > 0;
            self.run(|world| world.until(60 * SEC, "the whole image", |_| busy().then(String::new)));
            IMAGE_BYTES * 1000 / (self.world.cluster.universe.now - began)
        }

        /// The client reads single blocks at random from now on.
        fn read_at_random(&mut self, depth: usize) {
            let blocks = (0..10_000).map(|_| self.rng.below(OBJECTS * OBJECT));
            self.jobs.borrow_mut().waiting = blocks.map(|block| (block..block + 1, false)).collect();
            self.jobs.borrow_mut().depth = Some(depth);
            self.run(|world| world.pass(500 * MS));
        }

        fn window(&mut self, ns: u64) -> Window {
            let look = |bench: &Self| {
                let cluster = &bench.world.cluster;
                let counted = |(at, node): (usize, &crate::cluster::Node)| {
                    cluster.gauge(at, node.layouts[0].slices[0].slice, |slice| slice.background_ns.get())
                };
                let others: Vec<u64> = cluster.nodes.iter().enumerate().map(counted).collect();
                (cluster.universe.now, bench.jobs.borrow().waiting.len() as u64, others)
            };
            let before = look(self);
            self.run(|world| world.pass(ns));
            let after = look(self);
            let took = after.0 - before.0;
            Window {
                reads_per_second: (before.1 - after.1) * SEC / took,
                background: after
                    .2
                    .iter()
                    .zip(&before.2)
                    .map(|(after, before)| (after - before) * 100 / took)
                    .collect(),
            }
        }

        fn scrubbed(&self) -> u64 {
            self.world.cluster.scrubbed().0
        }

        /// Returns when a deep scrub has begun.
        fn scrub(&mut self) {
            let (pg, before) = (self.world.cluster.board.borrow().pgs()[0].0, self.scrubbed());
            self.run(|world| {
                world.change("scrub", |keys| engine_control::txn::want_scrub(keys, pg, ScrubDepth::Deep))
            });
            self.run(|world| {
                world.until(10 * SEC, "a scrub", |cluster| (cluster.scrubbed().0 == before).then(String::new))
            });
        }

        fn primary(&self) -> usize {
            let primary = self.world.cluster.board.borrow().pgs()[0].1.primary;
            self.world
                .cluster
                .nodes
                .iter()
                .position(|node| Some(node.layouts[0].slices[0].slice) == primary)
                .unwrap()
        }

        fn forbid_recovery(&mut self, forbidden: bool) {
            self.run(|world| {
                world.change(POOL, |keys| {
                    change_settings(keys, |all| all.norecover = forbidden).map(|(_, request)| request)
                })
            });
        }

        /// Measures clients alone, then beside what `begin` begins. Returns the percentage of their rate that they keep.
        fn compare(&mut self, what: &str, depth: usize, for_ns: u64, begin: impl FnOnce(&mut Self)) -> u64 {
            self.read_at_random(depth);
            let alone = self.window(3 * WINDOW_NS).reads_per_second;
            begin(self);
            self.run(|world| world.pass(300 * MS));
            let beside = self.window(for_ns);
            let (kept, share) = (beside.reads_per_second * 100 / alone, beside.background[self.primary()]);
            println!(
                "modelled: depth {depth}, {alone} reads/s alone; beside {what} {kept} %, background {share} %: {beside:?}"
            );
            assert!(share >= 15, "{what} gets {share} %");
            kept
        }

        fn stop_reading(&mut self) {
            self.jobs.borrow_mut().waiting.clear();
        }
    }

    #[test]
    fn clients_keep_three_quarters_beside_a_scrub() {
        let mut bench = Bench::new();
        bench.in_order(true);
        // At depth 1 a scrub lasts for only some 240 reads, whose rate varies by three percent.
        for (depth, scrubs) in [(1, 4), (16, 1)] {
            let mut kept = 0;
            for _ in 0..scrubs {
                kept += bench.compare("scrub", depth, 2 * WINDOW_NS, Bench::scrub);
                bench.stop_reading();
                bench.run(|world| {
                    world.until(10 * SEC, "the scrub's end", |cluster| cluster.board.borrow().unscrubbed())
                });
            }
            assert!(kept / scrubs >= 75, "clients keep {} % at depth {depth}", kept / scrubs);
        }
    }

    #[test]
    fn clients_keep_three_quarters_beside_recovery_which_takes_all_when_they_go() {
        let mut bench = Bench::new();
        let member = (bench.primary() + 1) % 3;
        bench.forbid_recovery(true);
        bench.world.cluster.kill_node(member);
        bench.in_order(true);
        bench.world.cluster.bring_back(member);
        bench.run(|world| world.pass(3 * SEC));
        assert!(bench.compare("recovery", 4, WINDOW_NS, |bench| bench.forbid_recovery(false)) >= 75);
        bench.stop_reading();
        bench.run(|world| world.pass(300 * MS));
        let alone = bench.window(200 * MS);
        println!("modelled: recovery alone: {alone:?}");
        assert!(alone.background[member] >= 50, "{alone:?}");
        bench.run(World::settle);
    }

    /// Nothing remembers how fast a disk was, so a moment in which it seemed slow costs nothing afterwards.
    #[test]
    fn a_disk_that_seemed_slow_does_not_make_a_scrub_crawl() {
        let mut bench = Bench::new();
        bench.in_order(true);
        bench.read_at_random(4);
        bench.scrub();
        let (now, disk) =
            (bench.world.cluster.universe.now, bench.world.cluster.nodes[bench.primary()].disks[0]);
        bench.world.cluster.universe.disks[disk].slow = (now + 3 * SEC, 100);
        bench.run(|world| world.pass(7 * SEC));
        let after = bench.window(SEC);
        println!("modelled: after the disk was a hundred times slower: {after:?}");
        assert!(after.background[bench.primary()] >= 15, "{after:?}");
    }

    #[test]
    fn an_image_is_read_in_order_at_most_of_the_disks_rate() {
        let mut bench = Bench::new();
        let written = bench.in_order(true);
        bench.run(|world| world.pass(2 * SEC));
        let read = bench.in_order(false);
        println!("modelled: in order {written} MB/s written, {read} MB/s read, of 200");
        assert!(read >= 170, "{read} MB/s");
    }

    #[test]
    fn a_class_counts_without_a_restart() {
        let mut bench = Bench::new();
        for (class, is_hard) in [("hdd", 1), ("ssd", 0), ("hdd", 1)] {
            bench.run(|world| world.set_class(class));
            bench.run(|world| world.pass(200 * MS));
            let cluster = &bench.world.cluster;
            assert_eq!(cluster.gauge(0, cluster.slices()[0].1.slice, |slice| slice.hard_disk.get()), is_hard);
        }
    }
}
