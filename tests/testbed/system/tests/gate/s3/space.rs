//! What a store has deleted stops costing its pools anything.

use demo::fleet::FleetPlan;
use std::net::{SocketAddr, TcpStream};
use std::process::Stdio;
use testbed_system::s3::http_client::*;
use testbed_system::s3::rig::S3Rig;
use testbed_system::{LIMIT, TestCluster, binary, pattern, said, temp_dir, use_short_leases, wait_until};

const NO_SPACE: u16 = 507;

fn tiny_cluster() -> TestCluster {
    let dir = temp_dir();
    let plan = FleetPlan {
        binary: binary(),
        dir: dir.path().into(),
        nodes: 1,
        // One tiny slice fills quickly, and all of the pool with it.
        disks: 1,
        disk_bytes: 48 << 20,
        slices: 1,
        flags: ["--cores", "1", "--cpus", "none", "--meta-bytes", "16MiB"].map(str::to_owned).to_vec(),
        log: "info".into(),
    };

    let mut cluster = TestCluster::planned(plan, dir);
    cluster.fleet.start_all().unwrap();
    cluster.run("pool create p --copies 1 --pgs 2");
    cluster.settle();
    cluster
}

/// Delete markers with long keys are the quickest names to make.
fn add_markers(s3: &S3, batch: usize) {
    let long = "x".repeat(1000);
    let keys: String =
        (0..100).map(|key| format!("<Object><Key>{batch:04}{key:02}{long}</Key></Object>")).collect();
    s3.post("/names?delete").body(format!("<Delete><Quiet>true</Quiet>{keys}</Delete>")).ok();
}

#[test]
fn names_that_have_filled_a_pool_can_be_deleted_and_give_their_pages_back() {
    let rig = S3Rig::on(tiny_cluster(), 1, false);
    let s3 = S3::new(&rig, 0, Some(&rig.key));
    s3.put("/box").ok();
    s3.put("/names").ok();
    s3.put("/names?versioning")
        .body("<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>")
        .ok();
    let used_bytes = || rig.cluster.data("image info s3/main")["space"]["used_bytes"].as_u64().unwrap();

    // They come faster than the nodes report what is left.
    for batch in (0..).take_while(|_| s3.put("/box/probe").send().status != NO_SPACE) {
        add_markers(&s3, batch);
    }
    let filled_bytes = used_bytes();

    rig.cluster.run("s3 bucket rm names --with-objects --yes");
    wait_until("the pages to come back", || used_bytes() + (4 << 20) < filled_bytes);
    wait_until("the store to take objects", || s3.put("/box/new").body("data").send().status == 200);
    rig.cluster.run("s3 check main");
}

#[test]
fn a_copy_that_meets_a_limit_on_its_way_is_removed_although_a_service_leads_it() {
    use_short_leases();
    let mut rig = S3Rig::start(1);
    let s3 = S3::new(&rig, 0, Some(&rig.key));
    s3.put("/box").ok();
    s3.put("/box/object").body(pattern(1, 32 << 20)).ok();

    // The copy waits for a node while the limit falls.
    let cluster = &mut rig.cluster;
    cluster.run("snap create s3/main@a");
    cluster.run("pool create q --copies 3 --min-copies 3 --pgs 2");
    cluster.settle();
    cluster.fleet.stop(2).unwrap();
    let mut copy = cluster.command(&["image", "copy", "s3/main@a", "s3/copy", "-p", "q"]);
    let copy = copy.stderr(Stdio::piped()).spawn().unwrap();
    wait_until("the copy to wait", || cluster.run("tasks").contains("waits"));

    cluster.run("set nearfull 1%");
    cluster.run("set backfillfull 1%");
    cluster.start_node(2);
    let said = said(&copy.wait_with_output().unwrap());
    assert!(said.contains("the copy was removed again"), "{said}");
    assert_eq!(cluster.names("s3 ls"), ["main"]);
}

#[test]
fn a_clone_keeps_no_record_of_its_own_deleted_objects_and_hides_those_of_its_parent() {
    let (rig, original) = start(1);
    let data = pattern(1, 4 << 20);
    original.put("/box/kept").body(&data[..1 << 20]).ok();
    original.put("/box/deleted").body(&data[..1 << 20]).ok();

    let port = support_os::ports::free_ports(1).unwrap()[0].port();
    rig.cluster.run("snap create s3/main@a");
    rig.cluster.run("s3 clone main@a copy");
    rig.cluster.run(&format!("s3 set copy --port {port} --keep-deleted 1s"));
    let clone = S3 { address: SocketAddr::new(original.address.ip(), port), key: original.key.clone() };
    wait_until("the clone's port", || TcpStream::connect_timeout(&clone.address, LIMIT).is_ok());

    clone.delete("/box/deleted").ok();
    let objects = || rig.cluster.settle().pgs.objects;
    let before = objects();
    for name in 0..8 {
        clone.put(&format!("/box/{name}")).body(&data).ok();
    }
    wait_until("the new objects to be counted", || objects() > before + 200);

    for name in 0..8 {
        clone.delete(&format!("/box/{name}")).ok();
    }
    wait_until("their records to go", || objects() < before + 100);

    assert!(clone.get("/box/kept").ok().body == data[..1 << 20]);
    assert!(original.get("/box/deleted").ok().body == data[..1 << 20]);
    assert_eq!(clone.get("/box/deleted").code(), "NoSuchKey");
    let audit = rig.cluster.run("log");
    assert!(!audit.contains("/layers/"), "{audit}");
}
