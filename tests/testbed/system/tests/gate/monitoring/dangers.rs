//! What endangers a cluster whose placement groups are clean is in `status`, `explain` and the metrics.

use admin_reports::health::{ClusterStatus, Health};
use drystone::{OpenMode, Write};
use meta::problems::{Problem, ProblemKind, Scope, Severity};
use placement::{ScrubRecord, key};
use testbed_system::hints::{commands_in, mistake_in};
use testbed_system::hosts::assert_says;
use testbed_system::restoring::{confirm, lose_metadata, revive, run, wait_for_catalogues};
use testbed_system::{LIMIT, TestCluster, pattern, sparse_file, use_one_disk, use_short_leases, wait_until};
use wire::{BLOCK_BYTES, OBJECT_BYTES, PgId, PoolId};

fn status_when(cluster: &TestCluster, what: &str, holds: impl Fn(&ClusterStatus) -> bool) -> ClusterStatus {
    ClusterStatus::wait_for(&mut cluster.admin(), what, LIMIT, holds).unwrap()
}

fn find(status: &ClusterStatus, kind: ProblemKind) -> Option<&Problem> {
    status.problem_list.iter().find(|problem| problem.kind == kind)
}

/// The kind and the name of each problem of an image.
fn of_images(status: &ClusterStatus) -> Vec<(ProblemKind, &str)> {
    let problems =
        status.problem_list.iter().filter(|problem| matches!(problem.subject.scope, Scope::Image(_)));
    problems.map(|problem| (problem.kind, problem.subject.name.as_str())).collect()
}

/// Demands that the cluster settles without any of the dangers that these tests provoke.
fn assert_no_danger(cluster: &TestCluster) {
    use ProblemKind::*;

    let status = cluster.settle();
    for kind in
        [MetadataFull, VotersMissing, ScrubOverdue, SsdShareFull, SingleVoter, NoRedundancy, ScrubDisabled]
    {
        assert_eq!(find(&status, kind), None);
    }
}

/// Waits for a problem, and demands that `explain` of this subject and the first node's metrics show it, too.
fn reported(cluster: &TestCluster, kind: ProblemKind, subject: &str) -> Problem {
    let is_note = kind.severity() == Severity::Note;
    let health = if is_note { Health::Ok } else { Health::Warning };
    let status =
        status_when(cluster, kind.name(), |status| status.health == health && find(status, kind).is_some());
    let problem = find(&status, kind).unwrap().clone();
    let lines = if is_note { &status.notes } else { &status.problems };
    assert!(lines.contains(&problem.to_string()), "{lines:?}");

    assert_says(&run(cluster, &format!("explain {subject}")), &problem.remedy);
    assert_eq!(commands_in(&problem.remedy).iter().find_map(|words| mistake_in(words)), None);
    let sample = format!(
        r#"drystone_problem{{kind="{}",severity="{}",subject="{}"}} 1"#,
        kind.name(),
        kind.severity().name(),
        problem.subject.name
    );
    wait_until(&sample, || cluster.metrics(0).contains(&sample));
    problem
}

fn wait_until_over(cluster: &TestCluster, kind: ProblemKind) {
    status_when(cluster, "the problem to end", |status| {
        status.health == Health::Ok && find(status, kind).is_none()
    });
}

/// Types the advice as it is printed, which has to end the problem.
fn follow_advice(cluster: &TestCluster, problem: &Problem) {
    run(cluster, &commands_in(&problem.remedy)[0].join(" "));
    wait_until_over(cluster, problem.kind);
}

#[test]
fn overdue_scrubs_are_a_warning_through_a_restart_and_disabled_ones_a_note() {
    const QUARTER_MS: u64 = 90 * 86_400_000;
    use_short_leases();
    use_one_disk("on several disks a pool of one copy is a note, and this test begins without any");
    let mut cluster = TestCluster::with_image(1, 1 << 20);
    assert_no_danger(&cluster);

    run(&cluster, "set noscrub");
    let record =
        ScrubRecord { deep_ms: support_os::deadline::wall_ms() - QUARTER_MS, ..ScrubRecord::default() };
    let key = key::scrub(PgId { pool: PoolId(1), index: 3 });
    let write = Write::Put { key, value: serde_json::to_string(&record).unwrap(), lease: None };
    cluster.admin().txn(Vec::new(), vec![write]).unwrap();
    cluster.fleet.stop(0).unwrap();
    cluster.start_node(0);
    follow_advice(&cluster, &reported(&cluster, ProblemKind::ScrubOverdue, "pg"));

    run(&cluster, "pool set p --deep-scrub 0");
    follow_advice(&cluster, &reported(&cluster, ProblemKind::ScrubDisabled, "image i"));
}

#[test]
fn the_default_scrub_rate_reads_a_large_node_within_a_week_and_a_configured_one_holds() {
    const STORED_BYTES: u64 = 20_000_000_000_000;
    let rate = |line: &str| {
        let file = tempfile::NamedTempFile::new().unwrap();
        let cluster =
            format!("[cluster]\nid = '{:032x}'\nvoters = [{{ node = 1, address = '127.0.0.1:7700' }}]", 7);
        std::fs::write(&file, format!("{cluster}\n[node]\nid = 1\ndata_dir = '/a'\ndisks = ['/b']\n{line}"))
            .unwrap();
        node::config::ConfigFile::read(file.path()).unwrap().resolve().unwrap().scrub_rate.per_core(4)
    };

    assert_eq!(rate("").bytes_per_second(0), 12 << 20);
    assert!(rate("").bytes_per_second(STORED_BYTES) * 4 * 86_400 > STORED_BYTES);
    assert_eq!(rate("scrub_rate = '48MiB'").bytes_per_second(STORED_BYTES), 12 << 20);
}

#[test]
fn a_pool_that_would_not_survive_a_host_is_a_note() {
    let mut cluster = TestCluster::prepared(3);
    // The first host gets two thirds of all disks, so some PGs must have both copies there.
    for name in ["c", "d", "e", "f", "g", "h"] {
        cluster.fleet.add_disk(0, cluster.dir.path().join(name)).unwrap();
    }
    cluster.fleet.start_all().unwrap();

    run(&cluster, "pool create one --copies 1 --pgs 32");
    let problem = reported(&cluster, ProblemKind::NoRedundancy, "pool one");
    follow_advice(&cluster, &problem);

    run(&cluster, "pool create two --copies 2 --failure-domain disk --pgs 32");
    let problem = reported(&cluster, ProblemKind::NoRedundancy, "pool");
    assert_eq!(problem.subject.name, "two");
    follow_advice(&cluster, &problem);
}

#[test]
fn full_metadata_is_a_warning_until_there_is_room() {
    let cluster = TestCluster::start(1);
    let mut admin = cluster.admin();
    let is_full = (0..1_000).any(|index| {
        let write = Write::Put { key: format!("/filler/{index}"), value: "1".repeat(60_000), lease: None };
        admin.txn(Vec::new(), vec![write]).is_err()
    });
    assert!(is_full);
    reported(&cluster, ProblemKind::MetadataFull, "full");

    admin.txn(Vec::new(), vec![Write::DeletePrefix { prefix: "/filler/".into() }]).unwrap();
    wait_until_over(&cluster, ProblemKind::MetadataFull);
}

#[test]
fn a_voter_that_misses_a_rebuild_is_a_warning_and_votes_when_it_is_back() {
    use_short_leases();
    let mut cluster = TestCluster::with_image(3, 1 << 20);
    wait_for_catalogues(&cluster);
    cluster.fleet.stop_all().unwrap();
    (0..3).for_each(|index| lose_metadata(&cluster, index));
    revive(&cluster, 0, &["rebuild"]);
    cluster.start_node(0);
    cluster.start_node(1);
    wait_until("a start without the third", || {
        cluster.command(&["meta", "confirm", "--without-missing", "--yes"]).output().unwrap().status.success()
    });
    confirm(&cluster);

    // That also shortens the wait for a new voter.
    run(&cluster, "set out_after 1s");
    wait_until("the change of voters to be cancelled", || {
        cluster.admin().voters().unwrap().members.len() == 1
    });
    reported(&cluster, ProblemKind::VotersMissing, "node 1");

    cluster.start_node(2);
    status_when(&cluster, "three voters", |status| status.voters.len() == 3);
    wait_until_over(&cluster, ProblemKind::VotersMissing);
}

#[test]
fn a_clone_is_named_while_an_ancestor_in_another_pool_does_not_serve() {
    use_short_leases();
    let mut cluster = TestCluster::start(3);
    run(&cluster, "pool create templates --pgs 8");
    run(&cluster, "pool create vms --pgs 8");
    cluster.settle();
    run(&cluster, "image create gold --pool templates --size 1G");
    for (parent, clone) in [("gold", "base"), ("base", "vm")] {
        run(&cluster, &format!("snap create {parent}@s"));
        run(&cluster, &format!("image clone {parent}@s {clone} --pool vms"));
    }

    run(&cluster, "pool set templates --copies 1");
    cluster.settle();
    cluster.fleet.stop(2).unwrap();
    let status = status_when(&cluster, "both clones", |status| of_images(status).len() == 2);
    let named = of_images(&status);
    assert_eq!(named, [(ProblemKind::ParentUnavailable, "base"), (ProblemKind::ParentUnavailable, "vm")]);
    let explained = run(&cluster, "explain image vm");
    for words in ["gold", "pool templates", "NOT SERVING", "start node 3"] {
        assert_says(&explained, words);
    }
    let sample = r#"drystone_problem{kind="parent_unavailable",severity="warning",subject="vm"} 1"#;
    wait_until("the metric", || cluster.metrics(0).contains(sample));

    cluster.start_node(2);
    assert_eq!(of_images(&cluster.settle()), []);
}

#[test]
fn a_full_ssd_share_is_a_warning_and_stops_nothing() {
    /// With a block each, their index takes 18 MiB.
    const OBJECTS: u64 = 56_000;
    const WRITERS: usize = 32;
    /// Objects from one that is written again and read to the next.
    const SAMPLE_STEP: usize = 61;

    use_short_leases();
    use_one_disk("it puts all data on one pair of a hard disk and an SSD");
    let mut cluster = TestCluster::prepared(1);
    let [disk, ssd] = ["hdd", "ssd"].map(|name| cluster.dir.path().join(name));
    sparse_file(&disk, 8 << 30);
    sparse_file(&ssd, 20 << 20);
    let pair = format!("{} --fast {} --fast-size 16MiB", disk.display(), ssd.display());
    run(&cluster, &format!("disk prepare {pair} --slices 1 --cluster-id {}", cluster.fleet.cluster));
    cluster.swap_only_disk(0, disk);
    cluster.start_node(0);
    run(&cluster, "pool create p --copies 1 --pgs 8");
    run(&cluster, "image create i --pool p --size 8G");
    assert_no_danger(&cluster);

    let client = cluster.client();
    let image = client.open("i", OpenMode::ReadWrite).unwrap();
    let first = pattern(0, BLOCK_BYTES);
    let offsets = || (0..OBJECTS).map(|object| object * OBJECT_BYTES as u64);
    std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            let own = offsets().skip(writer).step_by(WRITERS);
            scope.spawn(|| own.for_each(|offset| image.write_at(offset, &first).unwrap()));
        }
    });
    reported(&cluster, ProblemKind::SsdShareFull, "slow");

    // Writes continue, and neither they nor the warning are lost in a crash.
    for offset in offsets().step_by(SAMPLE_STEP) {
        image.write_at(offset + BLOCK_BYTES as u64, &pattern(offset, BLOCK_BYTES)).unwrap();
    }
    cluster.fleet.kill(0).unwrap();
    cluster.start_node(0);
    reported(&cluster, ProblemKind::SsdShareFull, "node 1");
    for offset in offsets().step_by(SAMPLE_STEP) {
        let mut read = [0; 2 * BLOCK_BYTES];
        image.read_at(offset, &mut read).unwrap();
        assert!(
            read[..BLOCK_BYTES] == first && read[BLOCK_BYTES..] == pattern(offset, BLOCK_BYTES),
            "at {offset}"
        );
        image.write_at(offset, &first).unwrap();
    }
}
