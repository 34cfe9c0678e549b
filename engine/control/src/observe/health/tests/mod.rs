mod cases;
mod world;

use super::{ASSESSMENT_REUSE_MS, COSTLY_RECORDS};
use cases::{VOLUME, provoke};
use meta::problems::ProblemKind::{self, *};
use meta::problems::Severity;
use placement::key;
use serde_json::{Value, json};
use std::io::Write;
use std::process::{Command, Stdio};
use wire::ImageId;
use world::{IMAGE, NODE, PG, POOL, SLICE, World, slices};

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
/// What the manual says of a kind that raises no alert.
const NO_ALERT: &str = "none";

fn provoked(kind: ProblemKind) -> World {
    let mut world = World::new();
    provoke(&mut world, kind);
    world
}

fn listed(world: &mut World) -> Vec<(ProblemKind, Option<usize>)> {
    world.assess().problems.iter().map(|problem| (problem.kind, problem.cause)).collect()
}

/// The alert that the manual promises for a kind.
fn documented_alert(kind: ProblemKind) -> String {
    let page = std::fs::read_to_string(format!("{REPOSITORY}/docs/operate/troubleshooting.md")).unwrap();
    let start = format!("| `{}` | {} | ", kind.name(), kind.severity().name());
    let row = page.lines().find_map(|line| line.strip_prefix(&start));
    let row = row.unwrap_or_else(|| panic!("docs/operate/troubleshooting.md lacks the row {start}"));
    row.split(' ').next().unwrap().replace('`', "")
}

/// A test for promtool: after a day of this page, each expression has a result.
fn rule_test(name: &str, page: &str, expressions: &[String]) -> Value {
    let samples =
        page.lines().filter(|line| !line.starts_with('#')).map(|line| line.rsplit_once(' ').unwrap());
    let series =
        samples.map(|(series, value)| json!({"series": series, "values": format!("{value} {value}")}));
    let checks = expressions.iter().map(|expression| {
        let expected = json!([{"labels": "{}", "value": 1}]);
        json!({"expr": format!("group({expression})"), "eval_time": "1d", "exp_samples": expected})
    });
    json!({
        "name": name, "interval": "1d",
        "input_series": Vec::from_iter(series), "promql_expr_test": Vec::from_iter(checks),
    })
}

fn run_promtool(tests: &[Value]) {
    let rules = format!("{REPOSITORY}/deploy/prometheus/alerts.yml");
    let file = json!({"rule_files": [rules], "evaluation_interval": "1d", "tests": tests});

    let mut command = Command::new("promtool");
    command.args(["test", "rules", "/dev/stdin"]).stdin(Stdio::piped());
    let mut child = command.spawn().expect("promtool must be installed: deploy/install-tools");
    child.stdin.take().unwrap().write_all(file.to_string().as_bytes()).unwrap();
    assert!(child.wait().unwrap().success(), "promtool has printed what failed");
}

#[test]
fn a_tenants_quota_and_policies_raise_only_notes() {
    for (kind, image, name) in [(KeyAtQuota, IMAGE, "anna.vm"), (S3ProxyUndeclared, VOLUME, "s3/anna.web")] {
        let mut world = provoked(kind);
        world.patch(key::image(image), json!({"name": name}));
        world.patch(placement::tenants::mark_of("anna"), json!(true));
        // Its hypervisor's requests wait for space, which is not a warning either.
        if kind == KeyAtQuota {
            provoke(&mut world, RequestsPaused);
        }

        let found = Vec::from_iter(world.assess().problems.iter().map(|it| (it.kind, it.severity)));
        assert_eq!(found, [(kind, Severity::Note)]);
    }
}

#[test]
fn every_kind_is_found_and_has_a_remedy() {
    assert_eq!(listed(&mut World::new()), []);

    let is_found = |kind: ProblemKind| {
        provoked(kind)
            .assess()
            .problems
            .iter()
            .any(|problem| problem.kind == kind && !problem.remedy.is_empty())
    };
    assert_eq!(Vec::from_iter(ProblemKind::ALL.iter().copied().filter(|kind| !is_found(*kind))), []);
}

#[test]
fn the_notable_images_give_the_same_problems_as_all() {
    for &kind in ProblemKind::ALL {
        let [of_all, of_notable] = provoked(kind).problems_of_all_and_of_notable();
        assert_eq!(of_all, of_notable, "{kind:?}");
    }
}

#[test]
fn every_kind_fires_the_alert_that_the_manual_names() {
    let quiet = ["absent(ALERTS)".to_owned(), "drystone_health == 0".to_owned()];
    let mut tests = vec![rule_test("a sound cluster", &World::new().metrics(), &quiet)];

    for &kind in ProblemKind::ALL {
        let name = kind.name();
        let alert = documented_alert(kind);
        let (health, severities) = match kind.severity() {
            Severity::Note => (0, "info"),
            Severity::Warning => (1, "warning|critical"),
            Severity::Error => (2, "critical"),
        };

        // Only some alerts have the label `kind`.
        let selector = format!("alertname='{alert}', kind=~'{name}|', severity=~'{severities}'");
        let firing = [
            format!("ALERTS{{{selector}, alertstate='firing'}}"),
            format!("absent(ALERTS{{alertname!='{alert}', kind='{name}'}})"),
            format!("drystone_health >= {health}"),
        ];
        let expressions = if alert == NO_ALERT { &quiet[..] } else { &firing };
        tests.push(rule_test(name, &provoked(kind).metrics(), expressions));
    }

    for (severity, label) in [("note", "info"), ("warning", "warning"), ("error", "critical")] {
        let page = format!("drystone_problem{{kind='new', severity='{severity}', subject='s'}} 1");
        tests.push(rule_test("a future kind", &page, &[format!("ALERTS{{kind='new', severity='{label}'}}")]));
    }
    run_promtool(&tests);
}

#[test]
fn consequences_are_folded_under_their_cause() {
    assert_eq!(
        listed(&mut provoked(NodeDown)),
        [(NodeDown, None), (PgsDegraded, Some(0)), (VoterDown, Some(0))]
    );
    assert_eq!(
        listed(&mut provoked(DiskFailed)),
        [(DiskFailed, None), (PgsDegraded, Some(0)), (PoolUnplaceable, Some(0))]
    );
    assert_eq!(
        listed(&mut provoked(DomainDown))[..3],
        [(DomainDown, None), (NodeDown, Some(0)), (NodeDown, Some(0))]
    );
    assert_eq!(listed(&mut provoked(PgsNotServing))[..2], [(NodeDown, None), (PgsNotServing, Some(0))]);
}

#[test]
fn a_pg_between_two_epochs_is_an_error_only_if_that_lasts() {
    let mut world = World::new();
    world.patch(key::pg(PG), json!({"epoch": 2}));
    for (passed_ms, kind) in [(0, PgsMoving), (2_000, PgsMoving), (2_000, PgsNotServing)] {
        world.now = world.now.plus_ms(passed_ms);
        assert_eq!(listed(&mut world), [(kind, None)]);
    }
}

#[test]
fn a_node_that_is_cut_off_does_not_repeat_old_outages() {
    let mut world = provoked(PgsNotServing);
    provoke(&mut world, LostBlocks);
    provoke(&mut world, NoQuorum);
    assert_eq!(listed(&mut world), [(NoQuorum, None), (LostBlocks, None)]);
}

#[test]
fn the_metrics_name_no_key() {
    let page = provoked(KeyAtQuota).metrics();
    assert!(page.contains(r#"drystone_problems{kind="key_at_quota"} 1"#) && !page.contains("anna"), "{page}");
}

#[test]
fn a_large_cluster_is_assessed_in_turns_and_not_for_every_scrape() {
    let mut world = World::new();
    for id in 0..COSTLY_RECORDS as u64 {
        world.add_image(ImageId(id), "vm");
    }
    world.turn();
    assert!(world.monitor.is_busy() && world.monitor.latest().is_none());
    assert_eq!(listed(&mut world), [(Overcommitted, None)]);

    provoke(&mut world, FlagSet);
    assert_eq!(listed(&mut world), [(Overcommitted, None)]);
    world.now = world.now.plus_ms(ASSESSMENT_REUSE_MS);
    assert_eq!(listed(&mut world), [(FlagSet, None), (Overcommitted, None)]);
}

#[test]
#[ignore = "it measures time: `make bench` runs it"]
#[allow(clippy::disallowed_methods, reason = "it measures real time")]
fn turns_at_the_reference_cluster() {
    let mut world = World::reference();
    world.kill(wire::NodeId(50));

    // Other processes disturb single turns, so each counts with its best time.
    let mut best = std::collections::BTreeMap::new();
    for _ in 0..10 {
        world.now = world.now.plus_ms(ASSESSMENT_REUSE_MS);
        for turn in 0.. {
            let start = std::time::Instant::now();
            world.turn();
            let took = start.elapsed();
            best.entry(turn).and_modify(|least| *least = took.min(*least)).or_insert(took);
            if !world.monitor.is_busy() {
                break;
            }
        }
    }

    assert_eq!(listed(&mut world)[..2], [(NodeDown, None), (PgsNotServing, Some(0))]);
    println!("{:.1?} in all: {best:.1?}", best.values().sum::<std::time::Duration>());
}

#[test]
fn reads_of_undecodable_objects_are_said_to_wait_only_while_a_shard_has_no_disk() {
    let says_wait = |acting: &[u64], undecided: bool| {
        let mut world = provoked(LostBlocks);
        world.patch(key::pool(POOL), json!({"code": wire::shard::Code::new(2, 1).unwrap()}));
        world.patch(key::pg(PG), json!({"acting": slices(acting), "positions": {"1": 0, "2": 1, "3": 2}}));
        world.patch(placement::trouble::lost_key(PG), json!({"undecided": undecided}));

        let problem = world.assess().problems.iter().find(|problem| problem.kind == LostBlocks).unwrap();
        problem.sentence.contains("waits for a missing disk")
    };

    assert!(says_wait(&[1, 2], true));
    assert!(!says_wait(&[1, 2, 3], true));
    assert!(!says_wait(&[1, 2], false));
}

#[test]
fn a_suspect_disk_is_no_reason_to_give_up_a_copy() {
    let mut world = World::new();
    world.patch(key::live(NODE), json!({"failing": [SLICE], "slow": [SLICE]}));

    let problems = &world.assess().problems;
    let text = format!("{:?}", problems.iter().find(|problem| problem.kind == PoolUnplaceable).unwrap());
    assert!(text.contains("suspect") && !text.contains("--copies"), "{text}");
}

#[test]
fn an_exclusion_has_its_evidence_and_explains_what_follows() {
    let mut world = provoked(NodeExcluded);
    provoke(&mut world, NodeUnreachable);
    assert_eq!(listed(&mut world), [(NodeExcluded, None), (PgsDegraded, Some(0))]);

    let sentence = world.assess().problems[0].sentence.clone();
    assert!(
        ["node 3 (h3)", "10 %", "1 more link", "good for 5"].iter().all(|it| sentence.contains(it)),
        "{sentence}"
    );

    world.kill(NODE);
    assert!(listed(&mut world)[1..].iter().all(|(_, cause)| *cause == Some(0)));
    assert!(!format!("{:?}", world.assess().problems).contains("start node"));
}

#[test]
fn a_node_that_clients_miss_is_said_to_have_lost_its_primaries() {
    let sentence = provoked(ClientLinkFaulty).assess().problems[0].sentence.clone();
    assert!(sentence.contains("other members are the primaries"), "{sentence}");
}

#[test]
fn it_takes_two_hosts_to_name_a_node() {
    assert_eq!(listed(&mut provoked(ClientLinkFaulty)), [(ClientLinkFaulty, None)]);
    assert_eq!(
        listed(&mut provoked(NodeUnreachable)),
        [(NodeUnreachable, None), (ClientLinkFaulty, Some(0)), (ClientLinkFaulty, Some(0))]
    );
}
