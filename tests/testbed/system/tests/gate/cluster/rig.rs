//! What the other tests rely on: their clusters, and the list of those that `make test` runs.

use placement::PgRecord;
use std::process::Command;
use std::time::Duration;
use support_os::deadline::Stopwatch;
use support_os::overrides::LEASE_VARIABLE;
use testbed_system::hosts::assert_says;
use testbed_system::{TestCluster, said};
use wire::{ClusterId, SliceId};

/// The identifier and the placement of a cluster, as a test of this name would get them.
fn placement_in(test: &str) -> (ClusterId, Vec<Vec<SliceId>>) {
    let place = || {
        let cluster = TestCluster::with_image(3, 1 << 20);
        let records: Vec<PgRecord> = cluster.admin().list(placement::key::PGS).unwrap();
        (cluster.fleet.cluster, records.into_iter().map(|record| record.target).collect())
    };
    std::thread::Builder::new().name(test.to_owned()).spawn(place).unwrap().join().unwrap()
}

#[test]
fn each_run_of_a_test_has_the_same_identifiers_and_placement() {
    let first = placement_in("one");

    assert_eq!(placement_in("one"), first);
    assert_ne!(placement_in("another").1, first.1);
}

#[test]
fn a_failing_test_prints_the_logs_of_its_nodes_with_an_early_panic() {
    const FAILS: &str = "DRYSTONE_TEST_FAILS";
    if std::env::var_os(FAILS).is_some() {
        let cluster = TestCluster::prepared(2);
        let log = format!("first\npanicked at the start\n{}last\n", "later\n".repeat(1_000));
        std::fs::write(cluster.fleet.nodes[1].dir.join("log"), log).unwrap();
        panic!("as it should");
    }

    let mut again = Command::new(std::env::current_exe().unwrap());
    again.args(["--nocapture", "--exact", std::thread::current().name().unwrap()]).env(FAILS, "1");
    let printed = said(&again.output().unwrap());

    assert_says(&printed, "node2/log\n| panicked at the start\n| later\n");
    assert_says(&printed, "| last\n");
}

#[test]
fn make_test_covers_every_subject_and_names_only_tests_that_exist() {
    let listing =
        Command::new(std::env::current_exe().unwrap()).args(["--list", "--format=terse"]).output().unwrap();
    let tests = String::from_utf8(listing.stdout).unwrap();
    let list = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../runner/quick.txt")).unwrap();
    let quick = Vec::from_iter(list.lines().filter(|line| !line.is_empty() && !line.starts_with('#')));

    for beginning in &quick {
        assert!(tests.lines().any(|test| test.starts_with(beginning)), "no test begins with {beginning}");
    }
    for (subject, _) in tests.lines().filter_map(|test| test.split_once("::")) {
        assert!(quick.iter().any(|beginning| beginning.starts_with(subject)), "nothing of {subject} is run");
    }
}

#[test]
fn a_dead_node_keeps_a_long_lease_and_the_cluster_settles_only_after_that() {
    const LEASE: Duration = Duration::from_secs(4);
    let mut cluster = TestCluster::with_three_voters(4);
    cluster.fleet.variables.push((LEASE_VARIABLE, LEASE.as_millis().to_string().into()));
    for index in 0..3 {
        cluster.fleet.spawn(index).unwrap();
    }
    for index in 0..3 {
        cluster.fleet.wait_ready(index).unwrap();
    }

    // No lease of the fourth node can have begun before this.
    let watch = Stopwatch::start();
    cluster.start_node(3);
    cluster.fleet.kill(3).unwrap();
    cluster.run("node drain 4");
    cluster.run("pool create p --copies 3 --pgs 2");

    assert_eq!(cluster.settle().nodes_up(), 3);
    assert!(watch.elapsed() >= LEASE);
}
