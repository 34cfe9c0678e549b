//! File systems beyond the services' warm leaders.

use admin::health::{ClusterStatus, Health};
use testbed_system::files::rig::Rig;
use testbed_system::files::user::User;
use testbed_system::{LIMIT, TestCluster, pattern};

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
    let snapshot = rig.cluster.command(&["fs", "snap", "create", "claim@s"]).output().unwrap();
    assert!(snapshot.status.success() && snapshot.stderr.is_empty(), "{snapshot:?}");
    assert_eq!(User::keyless(&rig, "claim").get("file").unwrap(), b"text");
    assert!(rig.cluster.data("fs info home")["leader"].is_string());
}
