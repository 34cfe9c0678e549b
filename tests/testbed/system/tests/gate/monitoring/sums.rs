//! The voters sum the statistics.

use admin_cluster::cluster::Cluster;
use admin_reports::health::ClusterStatus;
use placement::{NodeStats, key};
use serde_json::{Value, json};
use std::time::Duration;
use testbed_system::{TestCluster, pattern, use_short_leases, wait_until};
use wire::NodeId;

const NODES: usize = 6;
/// Two nodes that do not vote.
const SCRAPED: usize = 3;
const WATCHED: usize = 5;
const PGS: usize = 32;

fn at(cluster: &TestCluster, node: usize) -> Cluster {
    Cluster::at(&cluster.fleet.controls()[node..=node]).unwrap()
}

/// What follows from the reports on PGs.
fn figures(admin: &mut Cluster) -> Value {
    let status = json!(ClusterStatus::read(admin).unwrap());
    json!(["health", "pgs", "pools", "recovery", "problem_list"].map(|field| &status[field]))
}

/// The last line of a node's log that says whether it gets the reports.
fn gets_reports(cluster: &TestCluster, node: usize) -> bool {
    let log = std::fs::read_to_string(cluster.fleet.nodes[node].dir.join("log")).unwrap();
    log.lines().rfind(|line| line.contains("reports on PGs")).is_none_or(|line| line.contains("omits=false"))
}

#[test]
fn status_and_metrics_have_the_voters_sums_and_only_who_watches_the_reports_gets_them() {
    use_short_leases();
    let mut cluster = TestCluster::with_three_voters(NODES);
    cluster.fleet.start_all().unwrap();
    cluster.run(&format!("pool create p --copies 3 --pgs {PGS}"));
    cluster.settle();
    cluster.import("i", &pattern(1, 4 << 20));

    wait_until("the reports to be set apart", || {
        let first = |node| cluster.admin().value::<NodeStats>(&key::stats(NodeId(node))).unwrap();
        (1..=NODES as u64).all(|node| first(node).is_some_and(|stats| stats.pgs.is_empty()))
    });
    wait_until("the nodes to do without them", || (3..NODES).all(|node| !gets_reports(&cluster, node)));

    // A mirror, as the API has it, sums by itself.
    let mut watcher = at(&cluster, WATCHED);
    let mirror = watcher.start_mirror_for_reads(&admin_cluster::state::reads_summary()).unwrap();
    let mut mirrored = at(&cluster, WATCHED);
    mirrored.read_from(mirror, watcher.rights().unwrap());

    let mut summed = at(&cluster, SCRAPED);
    let mut agree = |what: &str, holds: &dyn Fn(&Value) -> bool| {
        wait_until(what, || {
            watcher.poll_mirror(Duration::ZERO).unwrap();
            watcher.catch_up().unwrap();
            let sums = figures(&mut summed);
            holds(&sums) && sums == figures(&mut mirrored)
        })
    };
    agree("a clean cluster", &|sums| sums[1]["clean"] == PGS && sums[2][0]["used_bytes"] == 4 << 20);

    cluster.fleet.kill(4).unwrap();
    agree("a degraded cluster", &|sums| sums[0] == "warning" && sums[2][0]["degraded"] != 0);
    let has =
        |page: &str, kind: &str, count| page.contains(&format!("_problems{{kind=\"{kind}\"}} {count}\n"));
    wait_until("the metrics to say so", || {
        let page = cluster.metrics(SCRAPED);
        has(&page, "pgs_degraded", 1) && has(&page, "pgs_not_serving", 0)
    });

    assert!(gets_reports(&cluster, WATCHED));
    assert!(!gets_reports(&cluster, SCRAPED));
}
