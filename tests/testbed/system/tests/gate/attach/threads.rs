//! The service's threads: disks spread over them, and so does the work of one busy disk.

use admin_cluster::scrape::data_core_sum;
use drystone::OpenMode;
use rustix::process::Signal;
use std::time::Duration;
use support_os::procfs::{ThreadUsage, thread_usage};
use testbed_system::nbd::{Attached, Raw, answer, run, serving};
use testbed_system::{TestCluster, pattern, temp_dir, use_short_leases, wait_until};
use testbed_vhost_front::{Connection, DEPTH, Front, LARGE_DEPTH, LARGE_PAGES, Layout};

const IMAGE_BYTES: u64 = 64 << 20;
const APART: u64 = IMAGE_BYTES / DEPTH as u64;

/// A service on the host of the first node.
fn with_four_threads(cluster: &TestCluster) -> Attached {
    let dir = temp_dir();
    let socket = dir.path().join("nbd.sock");
    let mut command =
        cluster.command(&["attach", "--threads=4", "--spin-us=0", "--socket", socket.to_str().unwrap()]);
    command.arg(format!("--vhost-user={}", dir.path().display()));
    let child = serving(command.env("DRYSTONE_READ_HOST", &cluster.fleet.nodes[0].host));
    Attached { dir, socket, child }
}

fn usage_during(served: &Attached, work: impl FnOnce()) -> Vec<ThreadUsage> {
    let before = thread_usage(served.child.id()).unwrap();
    work();
    thread_usage(served.child.id())
        .unwrap()
        .iter()
        .map(|(thread, now)| now.since(before.get(thread)))
        .collect()
}

/// The threads that have done a twelfth of some work, or more.
fn busy_threads(served: &Attached, work: impl FnOnce()) -> usize {
    let threads = usage_during(served, work);
    let sum: Duration = threads.iter().map(|thread| thread.cpu).sum();
    threads.iter().filter(|thread| thread.cpu >= sum / 12).count()
}

/// Runs fio beside a node that stands still for most of the time.
///
/// Requests queue up in the service only if the node is the slower of the two. That is not left to the scheduler.
fn fio_with_deep_queue(cluster: &TestCluster, job: &[&str]) {
    const STOPPED: Duration = Duration::from_millis(20);
    const RUNNING: Duration = Duration::from_millis(5);

    std::thread::scope(|scope| {
        let fio = scope.spawn(|| run("fio", job));
        while !fio.is_finished() {
            cluster.fleet.signal(0, Signal::STOP).unwrap();
            std::thread::park_timeout(STOPPED);
            cluster.fleet.signal(0, Signal::CONT).unwrap();
            std::thread::park_timeout(RUNNING);
        }
    });
}

/// A machine that keeps its queue full.
struct Machine {
    front: Front,
    connection: Connection,
    stamp: u64,
}

impl Machine {
    /// Returns when its disk's work is spread.
    fn spread(served: &Attached) -> Self {
        let mut front = Front::new().unwrap();
        let connection = served.plug(&mut front);
        let mut machine = Self { front, connection, stamp: 0 };
        wait_until("the work to spread", || busy_threads(served, || machine.rounds(5)) >= 4);
        machine
    }

    fn start_writes(&mut self) {
        self.stamp += u64::from(DEPTH);
        for slot in 0..DEPTH {
            self.front.submit(slot, u64::from(slot) * APART, Some(self.stamp + u64::from(slot)));
        }
        self.front.kick().unwrap();
    }

    fn expect(&mut self, stamp: Option<u64>) {
        for _ in 0..DEPTH {
            let (slot, found) = answer(&mut self.front, &self.connection);
            assert_eq!(found, stamp.map(|stamp| stamp + u64::from(slot)));
        }
    }

    fn verify(&mut self, stamp: u64) {
        (0..DEPTH).for_each(|slot| self.front.submit(slot, u64::from(slot) * APART, None));
        self.expect(Some(stamp));
    }

    fn rounds(&mut self, count: usize) {
        for _ in 0..count {
            self.start_writes();
            self.expect(Some(self.stamp));
            self.verify(self.stamp);
        }
    }
}

#[test]
fn a_disk_on_several_threads_reads_on_its_host_has_one_user_and_is_fenced() {
    let cluster = TestCluster::with_image(3, IMAGE_BYTES);
    let served = with_four_threads(&cluster);
    let mut machine = Machine::spread(&served);

    let elsewhere = || [1, 2].map(|node| data_core_sum(&cluster.metrics(node), "drystone_slice_reads_total"));
    wait_until("reads to stay on the host", || {
        let before = elsewhere();
        busy_threads(&served, || machine.rounds(5)) >= 4 && elsewhere() == before
    });
    wait_until("each write to count once", || {
        served.metric(r#"operations_total{image="i",op="write"}"#) == Some(machine.stamp as f64)
    });
    assert_eq!(served.metric(r#"connections{image="i"}"#), Some(1.0));

    let client = cluster.client();
    let _taken = client.open("i", OpenMode::TakeOver).unwrap();
    let last = machine.stamp;
    machine.start_writes();
    machine.expect(None);
    machine.verify(last);
}

#[test]
fn writes_at_workers_outlive_a_stop_while_the_cluster_hangs_and_a_kill() {
    use_short_leases();
    let cluster = TestCluster::with_image(1, IMAGE_BYTES);
    let mut served = with_four_threads(&cluster);
    let mut machine = Machine::spread(&served);

    for is_killed in [false, true] {
        cluster.fleet.signal(0, Signal::STOP).unwrap();
        machine.start_writes();
        wait_until("a pause", || served.metric(r#"oldest_operation_seconds{image="i"}"#) > Some(0.0));
        if is_killed {
            served.child.kill().and_then(|()| served.child.wait()).unwrap();
        }
        assert_eq!(served.replace(&cluster).success(), !is_killed);
        cluster.fleet.signal(0, Signal::CONT).unwrap();

        machine.connection = served.plug(&mut machine.front);
        machine.expect(Some(machine.stamp));
        machine.verify(machine.stamp);
        wait_until("the work to spread", || busy_threads(&served, || machine.rounds(5)) >= 2);
    }
}

#[test]
fn nbd_disks_spread_over_threads_and_the_connections_of_each_meet_on_one() {
    let cluster = TestCluster::with_image(1, IMAGE_BYTES);
    let served = with_four_threads(&cluster);
    let mut disks = ["a", "b", "c", "d"].map(|name| {
        cluster.admin().create_image(name, "p", IMAGE_BYTES).unwrap();
        [Raw::connect(&served.socket, name), Raw::connect(&served.socket, name)]
    });

    // A client that reads no replies shares a thread with one of them.
    let mut deaf = Raw::connect(&served.socket, "i");
    (0..32).for_each(|mib| deaf.send(0, mib << 20, 1 << 20).unwrap());

    let mut rounds = || {
        for seed in 0..200 {
            let [writer, reader] = &mut disks[seed % 4];
            let block = pattern(seed as u64 + 1, 4096);
            writer.write(0, &block).unwrap();
            assert_eq!(reader.read(0, 4096), Ok(block));
        }
    };
    wait_until("four threads to work", || busy_threads(&served, &mut rounds) == 4);
}

#[test]
fn a_busy_nbd_disk_uses_idle_threads_which_do_not_count_as_its_users() {
    use_short_leases();
    let cluster = TestCluster::with_image(1, IMAGE_BYTES);
    let served = with_four_threads(&cluster);
    let holder = Raw::connect(&served.socket, "i");
    let uri = format!("--uri={}", served.uri("i"));
    let job =
        |flags: &[&'static str]| [&["--name=v", "--ioengine=nbd", &uri, "--rw=randwrite"], flags].concat();

    // A thread connects to the data core when it gets its first request, and stays connected. Probes come and go.
    run("fio", &job(&["--bs=4k", "--iodepth=1", "--size=32m", "--io_size=1m"]));
    let alone = served.connections();

    // Handing small requests over would not relieve the disk's thread.
    fio_with_deep_queue(&cluster, &job(&["--bs=4k", "--iodepth=128", "--size=32m", "--io_size=4m"]));
    wait_until("no further connection", || served.connections() <= alone);

    let verified = job(&[
        "--bsrange=512-256k",
        "--iodepth=64",
        "--size=32m",
        "--verify=crc32c",
        "--verify_state_save=0",
    ]);
    wait_until("the work to spread", || {
        fio_with_deep_queue(&cluster, &verified);
        served.connections() >= alone + 2
    });

    drop(holder);
    cluster.ok(&["image", "rm", "i", "--yes"]);
}

#[test]
fn scattered_pages_keep_their_order_and_cost_no_page_faults_beside_broken_requests() {
    let cluster = TestCluster::with_image(1, IMAGE_BYTES);
    let served = with_four_threads(&cluster);
    let mut front = Front::new().unwrap();
    let connection = served.plug(&mut front);

    let mut stamp = 0;
    let mut round = |written: Layout, read: Layout| {
        stamp += 1 << 32;
        for (layout, writes) in [(written, true), (read, false)] {
            let stamp_of = |slot| stamp + (u64::from(slot) << 16);
            for slot in 0..LARGE_DEPTH {
                front.submit_large(slot, u64::from(slot) * APART, layout, writes.then(|| stamp_of(slot)));
            }
            front.submit_broken(LARGE_DEPTH);

            for _ in 0..=LARGE_DEPTH {
                let (slot, result) = answer(&mut front, &connection);
                assert_eq!(result.is_some(), slot < LARGE_DEPTH);
                assert!(result.is_none() || front.has_stamps(slot, layout, stamp_of(slot)));
            }
        }
    };
    wait_until("fewer faults than one request has pages", || {
        let threads = usage_during(&served, || {
            round(Layout::Scattered, Layout::Contiguous);
            round(Layout::Contiguous, Layout::Scattered);
        });
        threads.iter().map(|thread| thread.page_faults).sum::<u64>() < LARGE_PAGES as u64
    });
}

#[test]
fn scattered_pages_are_right_in_clones_and_coded_pools_at_any_offset() {
    let cluster = TestCluster::with_image(3, IMAGE_BYTES);
    cluster.run("pool create coded --ec 2+1");
    let served = with_four_threads(&cluster);

    // Odd slots begin within a block, and so take a bounce buffer.
    let request = |image: &str, layout: Layout, writes: bool, stamp: u64| {
        let mut front = Front::new().unwrap();
        let connection = served.plug_into(&mut front, image);
        let stamp_of = |slot| stamp + (u64::from(slot) << 16);
        for slot in 0..LARGE_DEPTH {
            let offset = u64::from(slot) * (APART + 4096) + u64::from(slot % 2) * 512;
            front.submit_large(slot, offset, layout, writes.then(|| stamp_of(slot)));
        }
        for _ in 0..LARGE_DEPTH {
            let (slot, result) = answer(&mut front, &connection);
            assert!(
                result.is_some() && front.has_stamps(slot, layout, stamp_of(slot)),
                "{image}, slot {slot}"
            );
        }
    };

    for pool in ["p", "coded"] {
        let parent = format!("{pool}-parent");
        cluster.run(&format!("image create {parent} -p {pool} -s {IMAGE_BYTES}"));
        request(&parent, Layout::Scattered, true, 1);

        cluster.run(&format!("snap create {parent}@s"));
        for layout in [Layout::Scattered, Layout::Contiguous] {
            let clone = format!("{pool}-{layout:?}");
            cluster.run(&format!("image clone {parent}@s {clone}"));
            request(&clone, layout, false, 1);
        }
    }
}
