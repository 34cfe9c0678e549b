//! Real outages, on which `status`, the metrics and the shipped alerts have to agree.

use admin_reports::health::{ClusterStatus, Health};
use meta::problems::ProblemKind::{self, *};
use serde_json::json;
use std::ops::Range;
use std::process::Command;
use testbed_system::hosts::assert_says;
use testbed_system::{LIMIT, TestCluster, pattern, use_short_leases, wait_until};

const RULES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../deploy/prometheus/alerts.yml");

fn status_with(cluster: &TestCluster, kind: ProblemKind) -> ClusterStatus {
    ClusterStatus::wait_for(&mut cluster.admin(), kind.name(), LIMIT, |status| status.has(kind)).unwrap()
}

/// The sum over these nodes of the series that begin with `prefix`.
fn sum(cluster: &TestCluster, nodes: Range<usize>, prefix: &str) -> u64 {
    let pages: String = nodes.map(|node| cluster.metrics(node)).collect();
    let samples = pages.lines().filter(|line| line.starts_with(prefix));
    samples.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

/// Waits until an expression would have a result if the pages of these nodes stayed as they are for an hour.
fn wait_for_rules(cluster: &TestCluster, nodes: Range<usize>, expression: &str) {
    wait_until(expression, || {
        let mut series = Vec::new();
        for node in nodes.clone() {
            for line in cluster
                .metrics(node)
                .lines()
                .filter(|line| !line.starts_with('#') && !line.contains("_bucket"))
            {
                let (name, value) = line.rsplit_once(' ').unwrap();
                let (name, labels) = name.split_once('{').unwrap_or((name, "}"));
                let name = format!("{name}{{instance='{node}',{labels}");
                series.push(json!({"series": name, "values": format!("{value} {value}")}));
            }
        }

        let expected = json!([{"labels": "{}", "value": 1}]);
        let check =
            json!({"expr": format!("group({expression})"), "eval_time": "1h", "exp_samples": expected});
        let test = json!({"interval": "1h", "input_series": series, "promql_expr_test": [check]});
        let file = cluster.dir.path().join("rules.json");
        let tests = json!({"rule_files": [RULES], "evaluation_interval": "1h", "tests": [test]});
        std::fs::write(&file, tests.to_string()).unwrap();
        Command::new("promtool").args(["test", "rules"]).arg(file).output().unwrap().status.success()
    });
}

#[test]
fn hosts_die_one_by_one_until_the_quorum_is_lost() {
    use_short_leases();
    let mut cluster = TestCluster::with_three_voters(4);
    cluster.fleet.start_all().unwrap();
    cluster.run("pool create p --copies 3 --pgs 32");
    cluster.settle();

    // A quarter of the PGs have no copy on the first host to die, and each stripe lies in one PG.
    const STRIPES: u64 = 128;
    const STRIPE_BYTES: u64 = placement::PG_STRIPE_OBJECTS * wire::OBJECT_BYTES as u64;
    cluster.run(&format!("image create vm -p p -s {}", STRIPES * STRIPE_BYTES));
    let image = cluster.client().open("vm", drystone::OpenMode::ReadWrite).unwrap();
    (0..STRIPES).for_each(|stripe| image.write_at(stripe * STRIPE_BYTES, &pattern(stripe, 4096)).unwrap());
    drop(image);
    wait_for_rules(&cluster, 0..4, "absent(ALERTS) and max(drystone_health) == 0");

    cluster.fleet.kill(3).unwrap();
    wait_until("the same count of missing copies", || {
        let missing = status_with(&cluster, PgsDegraded).pgs.missing;
        missing > 0 && missing == sum(&cluster, 0..3, "drystone_missing_objects{")
    });
    wait_for_rules(
        &cluster,
        0..3,
        "ALERTS{alertname='DrystoneDegraded'} unless on () ALERTS{severity='critical'}",
    );
    let text = cluster.run("status");
    assert_says(&text, "health warning\n  - node 4 (host4) is down");
    assert_says(&text, "\n      pool p: ");

    cluster.fleet.kill(2).unwrap();
    wait_until("the same count of stopped PGs", || {
        let pgs = status_with(&cluster, PgsNotServing).pgs;
        u64::from(pgs.total - pgs.active) == sum(&cluster, 0..2, r#"drystone_pgs{core="control""#)
    });
    wait_for_rules(&cluster, 0..2, "ALERTS{alertname='DrystonePgsNotServing', alertstate='firing'}");
    assert!(!cluster.run("status").contains("voters rm"));

    cluster.fleet.kill(1).unwrap();
    wait_for_rules(
        &cluster,
        0..1,
        "ALERTS{alertname='DrystoneNoLeader'} and on () drystone_problem{kind='no_quorum'}",
    );
}

#[test]
fn a_pool_at_its_quota_has_no_space_left_and_raises_an_alert() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    cluster.import("vm", &pattern(1, 4 << 20));
    cluster.run("pool set p --quota 4400KiB");
    status_with(&cluster, PoolNearQuota);
    wait_until("the capacity", || cluster.settle().pools[0].space.capacity_bytes == 4400 << 10);

    cluster.run("pool set p --quota 4MiB");
    assert_eq!(status_with(&cluster, PoolAtQuota).health, Health::Error);
    for subject in ["full", "slow", "pool p", "image vm"] {
        assert_says(&cluster.run(&format!("explain {subject}")), "`drystone pool set --quota LIMIT p`");
    }
    wait_for_rules(
        &cluster,
        0..1,
        "ALERTS{kind='pool_at_quota', severity='critical'} and on () drystone_pool_available_bytes == 0",
    );

    cluster.run("pool set --quota 1GiB p");
    wait_until("good health", || cluster.settle().health == Health::Ok);
}
