//! What Prometheus is told, and what it makes of it.

use rustix::process::Signal;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use support_os::deadline::Deadline;
use testbed_system::clients::Clients;
use testbed_system::s3::rig::S3Rig;
use testbed_system::{TestCluster, use_short_leases, wait_until};

const IMAGE_BYTES: u64 = 32 << 20;
/// How long the process is stopped: far longer than a stall, far shorter than a lease.
const PAUSE: Duration = Duration::from_millis(60);
const STOPS_MAX: usize = 1000;

fn rules() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy/prometheus")
}

/// A family's value of data core 0.
fn of_core(page: &str, family: &str) -> f64 {
    let name = format!("{family}{{core=\"0\"}} ");
    let value = page.lines().find_map(|line| line.strip_prefix(&name));
    value.unwrap_or_else(|| panic!("no {name}in {page}")).parse().unwrap()
}

#[test]
fn a_loop_that_is_held_up_counts_a_stall_and_how_long_it_was() {
    use_short_leases();
    let cluster = TestCluster::with_image(1, IMAGE_BYTES);
    let clients = Clients::start(&cluster.fleet.controls(), 4, IMAGE_BYTES);
    clients.more(100);
    let stalls = of_core(&cluster.metrics(0), "drystone_loop_stalls_total");
    // Only a stop in the middle of a batch holds one up, and not while the loop waits for something to do.
    let was_hit = (0..STOPS_MAX).any(|attempt| {
        // On one free processor this thread runs only while the node waits, unless a timer wakes it.
        std::thread::park_timeout(Duration::from_micros(1_000 + 37 * attempt as u64));
        cluster.fleet.signal(0, Signal::STOP).unwrap();
        let deadline = Deadline::after(PAUSE);
        while !deadline.passed() {
            std::thread::park_timeout(deadline.remaining());
        }
        cluster.fleet.signal(0, Signal::CONT).unwrap();
        clients.more(20);
        let page = cluster.metrics(0);
        let longest = of_core(&page, "drystone_loop_lag_max_seconds");
        let counted = of_core(&page, "drystone_loop_stalls_total");
        longest >= PAUSE.as_secs_f64() * 0.9 && counted > stalls
    });
    assert!(was_hit, "no stop was counted as a stall");
    clients.finish();
}

/// The sum of a family's samples with this label.
fn sum(page: &str, family: &str, label: &str) -> f64 {
    let samples =
        page.lines().filter(|line| line.starts_with(&format!("{family}{{")) && line.contains(label));
    samples.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
}

#[test]
fn slices_show_how_long_operations_take_and_loops_how_full_their_queues_were() {
    let cluster = TestCluster::with_image(3, IMAGE_BYTES);
    let clients = Clients::start(&cluster.fleet.controls(), 4, IMAGE_BYTES);
    clients.more(500);
    let written = clients.finish().len() as f64;
    let pages: Vec<String> = (0..3).map(|node| cluster.metrics(node)).collect();
    let all = |family: &str, label: &str| pages.iter().map(|page| sum(page, family, label)).sum::<f64>();
    let family = "drystone_slice_operation_duration_seconds";
    let (reads, changes) =
        (all(&format!("{family}_count"), "op=\"read\""), all(&format!("{family}_count"), "op=\"change\""));
    // Every copy of a change is one slice's; a read is its primary's alone.
    assert!(
        reads >= written && changes >= 3.0 * written,
        "{reads} reads, {changes} changes, {written} blocks"
    );
    assert!(all(&format!("{family}_sum"), "op=\"change\"") > 0.0);
    for page in &pages {
        let most = |family: &str| of_core(page, family);
        assert!((1.0..=4096.0).contains(&most("drystone_loop_send_queue_frames_max")), "{page}");
        assert!((1.0..=1024.0).contains(&most("drystone_loop_mesh_messages_max")), "{page}");
        assert_eq!(most("drystone_loop_send_refusals_total"), 0.0);
    }
}

#[test]
fn alerts_fire_and_end_as_their_tests_say() {
    // The file with the token exists only in an installation.
    for args in
        [&["check", "config", "--syntax-only", "scrape.yml"][..], &["test", "rules", "alerts_test.yml"]]
    {
        let run = Command::new("promtool").args(args).current_dir(rules()).output();
        let run = run.expect("promtool must be installed: deploy/install-tools");
        let said = String::from_utf8_lossy(&run.stdout).into_owned() + &testbed_system::said(&run);
        assert!(run.status.success(), "{args:?}: {said}");
    }
}

#[test]
fn every_metric_that_alerts_and_the_dashboard_ask_for_is_on_a_page() {
    let files = ["alerts.yml", "../grafana/drystone.json"];
    let text = files.map(|file| std::fs::read_to_string(rules().join(file)).unwrap()).join("\n");
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let mut wanted: BTreeSet<&str> = text
        .split(|c| !is_name(c))
        .filter(|w| w.starts_with("drystone_"))
        .map(|w| w.trim_end_matches("_bucket"))
        .collect();
    // There only where a disk has failed, or something has a problem.
    assert!(wanted.remove("drystone_slice_failed") && wanted.remove("drystone_problem"));
    // A pool with one copy has no safe level.
    assert!(wanted.remove("drystone_pool_safe_bytes"));
    // These need a backup job. A test in `backups::jobs` demands the same names.
    assert!(wanted.remove("drystone_backup_age_seconds") && wanted.remove("drystone_backup_late_images"));
    // These need an NVMe drive. The guest's test `a_drives_critical_warning_is_a_problem` demands the same names.
    for name in ["wear_ratio", "spare_ratio", "spare_threshold_ratio", "critical_warning"] {
        assert!(wanted.remove(format!("drystone_nvme_{name}").as_str()));
    }
    assert!(wanted.len() > 10, "{wanted:?}");
    let cluster = TestCluster::with_image(1, IMAGE_BYTES);
    cluster.ok(&["fs", "create", "home"]);
    let (rig, mut page) = (S3Rig::on(cluster, 1, true), String::new());
    admin_cluster::scrape::page(rig.address(0), "/_health").unwrap();
    wait_until("the first reports of open slices and of the leaders", || {
        page = rig.cluster.metrics(0) + &admin_cluster::scrape::scrape(rig.services[0].metrics).unwrap();
        ["pool_available_bytes", "fs_files", "s3_objects", "s3_requests_total"]
            .iter()
            .all(|name| page.contains(name))
    });
    assert_eq!(page.matches("\ndrystone_broken_invariants_total 0").count(), 2, "of node and service");
    let name = "drystone_slice_info{name=\"host1:";
    assert!(page.lines().any(|line| line.starts_with(name) && line.contains("/0\",slice=")), "{page}");
    let missing: Vec<&&str> =
        wanted.iter().filter(|name| !page.contains(&format!("# TYPE {name} "))).collect();
    assert!(missing.is_empty(), "{missing:?}");
}
