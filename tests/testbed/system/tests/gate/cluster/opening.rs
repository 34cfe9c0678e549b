//! A disk that takes long to open. Opening ends with a write, so a frozen file system holds it up for as long as a test needs.
//!
//! A loop device lies between: a frozen file would block the kernel worker that the other disks need, as they are on tmpfs.

use admin_cluster::state::ClusterState;
use admin_reports::health::ClusterStatus;
use placement::{Live, key};
use testbed_system::disk_rig::{Loop, Mount, need_mounts};
use testbed_system::restoring::{run, write};
use testbed_system::{LIMIT, TestCluster, pattern, sparse_copy, use_one_disk, use_short_leases};
use wire::{NodeId, SliceId};

const IMAGE_BYTES: usize = 5 << 20;
const NODE: NodeId = NodeId(1);

/// One node with three disks, and an image `i` with two copies.
struct Rig {
    /// Dropped first: a process cannot end while its disk is frozen.
    mount: Mount,
    cluster: TestCluster,
    slow: Loop,
}

impl Rig {
    fn stopped() -> Self {
        use_one_disk("the rig adds two disks of the same size");
        need_mounts();
        let mut cluster = TestCluster::prepared_with(1, &["--disk-timeout", "600"]);
        let dir = cluster.dir.path().to_owned();
        let mount = Mount::ext4(&dir.join("mnt"), &dir.join("ext4"), 256 << 20);
        let slow = Loop::new(&mount.at.join("slow"), testbed_system::DISK_BYTES);
        cluster.prepare_disk(&slow.device);
        cluster.fleet.nodes[0].disks.push(slow.device.clone());
        cluster.fleet.add_disk(0, dir.join("second")).unwrap();

        cluster.start_node(0);
        run(&cluster, "pool create p --copies 2 --min-copies 1 --failure-domain disk --class any --pgs 8");
        cluster.settle();
        cluster.import("i", &pattern(1, IMAGE_BYTES));
        cluster.fleet.stop(0).unwrap();
        Self { mount, cluster, slow }
    }

    /// Returns when the other disks serve everything.
    fn start_frozen(&mut self) -> ClusterStatus {
        self.mount.freeze();
        self.cluster.fleet.spawn(0).unwrap();
        let serves = |status: &ClusterStatus| {
            status.is_active() && status.disks.iter().any(|disk| disk.opening_percent.is_some())
        };
        testbed_system::wait_until("an answer", || {
            self.cluster.command(&["pool", "ls"]).output().unwrap().status.success()
        });
        ClusterStatus::wait_for(&mut self.cluster.admin(), "service without one disk", LIMIT, serves).unwrap()
    }

    fn thaw(&mut self) {
        self.mount.thaw();
        self.cluster.fleet.wait_ready(0).unwrap();
        self.cluster.settle();
    }

    fn live(&self) -> Live {
        self.cluster.admin().value(&key::live(NODE)).unwrap().unwrap()
    }

    fn state(&self) -> ClusterState {
        ClusterState::read(&mut self.cluster.admin()).unwrap()
    }

    fn targets(&self) -> Vec<Vec<SliceId>> {
        self.state().pg_records().map(|(_, record)| record.target.clone()).collect()
    }
}

#[test]
fn the_other_disks_serve_while_one_opens_and_it_joins_without_a_move() {
    use_short_leases();
    let mut rig = Rig::stopped();
    let status = rig.start_frozen();
    let opening = Vec::from_iter(status.disks.iter().filter(|disk| disk.opening_percent.is_some()));
    assert!(
        matches!(opening[..], [disk] if rig.slow.device.ends_with(&disk.path) && disk.slices_failed == 0),
        "{opening:?}"
    );
    assert!(status.has(meta::problems::ProblemKind::DiskOpening));
    assert!(status.nodes[0].opening_percent.is_some_and(|percent| percent < 100), "{:?}", status.nodes);
    for command in ["status", "node ls"] {
        let said = run(&rig.cluster, command);
        assert!(said.contains("up, opening "), "{said}");
    }
    assert!(!run(&rig.cluster, "explain pg").contains("disk replace"));

    let live = rig.live();
    assert_eq!(live.failed, live.opening, "older programs must not count on it");
    let http = rig.state().view.nodes()[&NODE].http.unwrap();
    assert!(admin_cluster::scrape::page(http, "/healthz").is_err(), "a rolling restart has to wait");
    let targets = rig.targets();
    assert!(rig.cluster.export("i") == pattern(1, IMAGE_BYTES));
    write(&rig.cluster, "i", 0, &pattern(2, IMAGE_BYTES));

    rig.thaw();
    assert_eq!(rig.live().session, live.session, "the other disks continued serving");
    assert_eq!(rig.targets(), targets);
    assert!(!run(&rig.cluster, "node ls").contains("opening"));
    let processes = Vec::from_iter(rig.state().view.disks().map(|disk| disk.process));
    assert_eq!(processes, [processes[0]; 3], "it is claimed like the others");
    assert!(rig.cluster.export("i") == pattern(2, IMAGE_BYTES));
}

#[test]
fn an_older_copy_of_a_disk_is_recognised_when_it_opens_late() {
    use_short_leases();
    let mut rig = Rig::stopped();
    let older = rig.cluster.dir.path().join("older");
    sparse_copy(&rig.slow.file, &older);
    rig.cluster.start_node(0);
    rig.cluster.settle();
    write(&rig.cluster, "i", 0, &pattern(2, IMAGE_BYTES));
    rig.cluster.fleet.stop(0).unwrap();
    sparse_copy(&older, &rig.slow.file);

    rig.start_frozen();
    let session = rig.live().session;
    rig.thaw();
    assert_ne!(rig.live().session, session, "only a registration takes such a disk back");
    assert!(rig.cluster.export("i") == pattern(2, IMAGE_BYTES));
}
