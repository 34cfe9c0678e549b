//! File systems beyond the services' warm leaders.

use admin_reports::health::{ClusterStatus, Health};
use testbed_system::files::rig::Rig;
use testbed_system::files::user::User;
use testbed_system::{LIMIT, TestCluster, pattern, use_short_leases};

const REMOVED_FILES: usize = 16;
/// A larger write would go directly to the nodes, under a client's lease that outlasts the test.
const FILE_BYTES: usize = 128 << 10;

fn wait_for_counts(rig: &Rig, served: usize, idle: usize) -> ClusterStatus {
    let has_counts = |status: &ClusterStatus| (status.files.served, status.files.idle) == (served, idle);
    ClusterStatus::wait_for(&mut rig.cluster.admin(), "the leaders", LIMIT, has_counts).unwrap()
}

#[test]
fn an_idle_file_system_is_led_on_first_use_and_let_go_again() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    cluster.run("fs create home");
    cluster.run("fs create claim");
    let mut rig = Rig::unstarted(cluster, None, 1);
    rig.services[0].flags = ["--warm-leaders=1", "--idle-after=1s"].map(str::to_owned).to_vec();
    rig.start_service(0);

    assert_eq!(wait_for_counts(&rig, 1, 1).health, Health::Ok);
    assert_eq!(rig.cluster.data("fs info claim")["state"], "served");

    let user = User::keyless(&rig, "claim");
    user.put("file", b"text").unwrap();
    for _ in 0..REMOVED_FILES {
        user.put("removed", &pattern(1, FILE_BYTES)).unwrap();
        user.remove("removed").unwrap();
    }
    let used_bytes = || {
        let all = rig.cluster.data("image du");
        let claim = all.as_array().unwrap().iter().find(|image| image["name"] == "fs/claim");
        claim.unwrap()["used_bytes"].as_u64().unwrap()
    };
    let with_garbage = used_bytes();
    drop(user);
    wait_for_counts(&rig, 1, 1);

    let freed_bytes = with_garbage.saturating_sub(used_bytes()) as usize;
    assert!(freed_bytes > REMOVED_FILES * FILE_BYTES / 2, "the leader has left its garbage");
    assert!(rig.cluster.run("fs ls").contains("(idle)"));

    // Nothing can be buffered, so a snapshot neither waits nor warns.
    let snapshot = rig.cluster.command(&["snap", "create", "fs/claim@s"]).output().unwrap();
    assert!(snapshot.status.success() && snapshot.stderr.is_empty(), "{snapshot:?}");
    assert_eq!(User::keyless(&rig, "claim").get("file").unwrap(), b"text");
    assert!(rig.cluster.data("fs info home")["leader"].is_string());
}

#[test]
fn without_warm_leaders_no_unused_volume_is_led() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    cluster.run("fs create home");
    cluster.run("s3 create main");
    let mut rig = Rig::unstarted(cluster, None, 1);
    rig.services[0].flags = ["--warm-leaders=0", "--idle-after=1s", "--s3=none"].map(str::to_owned).to_vec();
    rig.start_service(0);

    let are_idle = |ClusterStatus { files, .. }: &ClusterStatus| {
        (files.served, files.stores_served, files.idle, files.stores_idle) == (0, 0, 1, 1)
    };
    ClusterStatus::wait_for(&mut rig.cluster.admin(), "the idle volumes", LIMIT, are_idle).unwrap();
}

#[test]
fn the_advice_for_a_mount_names_a_pool_that_is_down() {
    use_short_leases();
    let mut cluster = TestCluster::start(3);
    cluster.run("pool create p --copies 1 --pgs 16");
    cluster.settle();
    cluster.run("fs create home");

    let advice = |cluster: &TestCluster| {
        let mut admin = cluster.admin();
        let home = admin.file_system("home").unwrap();
        admin_cluster::files::advice_without_leader(&mut admin, &home).unwrap()
    };
    assert!(advice(&cluster).contains("drystone-serve"));
    cluster.fleet.kill(2).unwrap();
    testbed_system::wait_until("the advice", || advice(&cluster).contains("parts of its pool p are down"));
}
