//! `drystone bench`.

use placement::key;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::process::Stdio;
use testbed_system::{TestCluster, wait_until};

fn images(cluster: &TestCluster) -> Vec<String> {
    cluster.admin().images().unwrap().into_iter().map(|image| image.name).collect()
}

fn holders(cluster: &TestCluster) -> usize {
    let mut admin = cluster.admin();
    admin.images().unwrap().iter().map(|image| admin.range(&key::holder_alive(image.id)).unwrap().len()).sum()
}

#[test]
fn it_measures_and_leaves_nothing_behind_after_ctrl_c_or_a_kill() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    // A user's image that only looks like a leftover.
    cluster.ok(&["image", "rename", "i", "drystone-bench-mine"]);
    drop(cluster.client().open("drystone-bench-mine", drystone::OpenMode::Exclusive).unwrap());
    wait_until("the image to be free", || holders(&cluster) == 0);

    for (signal, left) in [(Signal::INT, 1), (Signal::KILL, 2)] {
        let mut bench = cluster.command(&["bench", "--size=16MiB"]).stdout(Stdio::null()).spawn().unwrap();
        wait_until("the scratch image to be in use", || holders(&cluster) == 1);
        kill_process(Pid::from_child(&bench), signal).unwrap();
        assert!(!bench.wait().unwrap().success());
        assert_eq!(images(&cluster).len(), left);
    }
    wait_until("the killed run's lease to end", || holders(&cluster) == 0);

    let report = cluster.ok(&["--json", "bench", "--pool=p", "--duration=1s", "--size=16MiB"]);
    let report: Value = serde_json::from_str(&report).unwrap();
    assert_eq!(images(&cluster), ["drystone-bench-mine"]);
    let workloads = report["workloads"].as_array().unwrap();
    assert_eq!(workloads.len(), 6);
    assert!(workloads.iter().all(|row| row["operations"].as_u64() >= row["depth"].as_u64()), "{report}");

    let part = |name: &str| report["write_breakdown"][name].as_f64().unwrap();
    let sum: f64 = ["client_us", "network_us", "node_us", "drive_us"].map(part).iter().sum();
    assert!((sum - workloads[4]["mean_us"].as_f64().unwrap()).abs() < 1.0, "{report}");
    assert!(part("client_us") > 0.0 && part("drive_us") > 0.0 && part("other_writes") == 0.0, "{report}");
}

#[test]
fn a_pool_with_little_room_is_refused() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    for threshold in ["nearfull", "backfillfull", "full"] {
        cluster.ok(&["set", threshold, "6%"]);
    }
    let refusal = cluster.fails(&["bench", "--duration=1s"]);
    assert!(refusal.contains("needs 160MiB"), "{refusal}");
    assert_eq!(images(&cluster), ["i"]);
}
