//! The cluster's rates, its busiest images, and the history of its used space.

use admin_cluster::cluster::{Cluster, Contact, OpenImage};
use admin_reports::rates::capacity::{self, CapacityHistory};
use admin_reports::rates::{MissingReason, RateMeter, RateMetric, RateSample, Rates};
use drystone::OpenMode;
use meta::clock::{CLOCK, ClusterTime};
use meta::rates::CAPACITY_HISTORY;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use testbed_system::api::{ApiServer, Client};
use testbed_system::{TestCluster, pattern, said, use_short_leases, wait_until};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Reads, their bytes, writes and their bytes in this time.
fn counts(rates: &Rates, seconds: f64) -> [u64; 4] {
    let Rates { reads, writes, .. } = rates;
    [reads.operations, reads.bytes, writes.operations, writes.bytes]
        .map(|rate| (rate * seconds).round() as u64)
}

/// The same of all nodes.
fn total(sample: &RateSample) -> [u64; 4] {
    let all = sample.nodes.iter().map(|node| counts(&node.rates, node.seconds));
    all.fold([0; 4], |sum, one| std::array::from_fn(|at| sum[at] + one[at]))
}

fn absences(sample: &RateSample) -> Vec<(u64, MissingReason)> {
    sample.missing.iter().map(|node| (node.node.0, node.why)).collect()
}

#[test]
fn every_operation_counts_once_and_nodes_that_are_left_out_are_named() {
    use_short_leases();
    let mut cluster = TestCluster::prepared(3);
    let machine = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    cluster.fleet.nodes[0].host = machine.trim().to_owned();
    cluster.fleet.start_all().unwrap();
    cluster.make_image(256 << 20);
    cluster.ok(&words("image create large --pool p --size 256M"));
    let client = cluster.client();
    let [small, large] = ["i", "large"].map(|name| client.open(name, OpenMode::Exclusive).unwrap());
    let load = || {
        for stripe in 0..40 {
            small.write_at(stripe << 22, &pattern(stripe, 4096)).unwrap();
            (0..2).for_each(|_| small.read_at(stripe << 22, &mut [0; 4096]).unwrap());
        }
        (0..10).for_each(|stripe| large.write_at(stripe << 22, &pattern(stripe, 128 << 10)).unwrap());
    };
    let expected = [80, 80 * 4096, 50, 40 * 4096 + (10 << 17)];

    let (mut admin, mut meter, mut other) = (cluster.admin(), RateMeter::default(), RateMeter::default());
    let mut look = |meter: &mut RateMeter| meter.sample(&mut admin).unwrap();
    assert!(look(&mut meter).nodes.is_empty(), "the first sample covers no time");
    let near = |cluster: &TestCluster| {
        admin_cluster::scrape::data_core_sum(&cluster.metrics(0), "drystone_near_reads_total")
    };
    let mut sample = RateSample::default();
    wait_until("all nodes answer, and members have answered reads", || {
        let before = near(&cluster);
        look(&mut meter);
        load();
        // Another reader takes nothing away.
        look(&mut other);
        sample = look(&mut meter);
        sample.missing.is_empty() && near(&cluster) > before
    });
    assert_eq!(total(&sample), expected);
    let names = |sample: &RateSample| Vec::from_iter(sample.images.iter().map(|one| one.image.clone()));
    assert_eq!(names(&sample), ["i", "large"]);
    sample.sort(RateMetric::Bytes);
    assert_eq!(names(&sample), ["large", "i"]);
    assert!(sample.rates.writes.mean_ms > Some(0.0) && sample.rates.writes.p99_ms > Some(0.0));
    let idle = look(&mut meter);
    assert_eq!((total(&idle), idle.images.len()), ([0; 4], 0));

    cluster.fleet.signal(2, Signal::STOP).unwrap();
    let hung = absences(&look(&mut meter));
    assert!(matches!(hung[..], [(3, MissingReason::Unreachable | MissingReason::Down)]), "{hung:?}");
    cluster.fleet.kill(2).unwrap();
    wait_until("the node is down", || absences(&look(&mut meter)) == [(3, MissingReason::Down)]);
    let text = cluster.ok(&words("top --rounds 1"));
    assert!(
        text.contains("\n2 of 3 ") && text.contains("left out: node 3 (") && !text.contains('\x1b'),
        "{text}"
    );

    cluster.start_node(2);
    cluster.settle();
    wait_until("it is back", || absences(&look(&mut meter)).is_empty());
    wait_until("all nodes answer", || {
        look(&mut meter);
        load();
        sample = look(&mut meter);
        sample.missing.is_empty()
    });
    assert_eq!(total(&sample), expected);
}

fn run_with(cluster: &TestCluster, key: &Path, line: &str) -> String {
    let output = cluster.command(&words(line)).env("DRYSTONE_KEY_FILE", key).output().unwrap();
    assert!(output.status.success(), "{line}: {}", said(&output));
    String::from_utf8(output.stdout).unwrap()
}

/// One node with the image `hidden` and its clone `vm`, and the files of three keys. `own` has only the clone.
struct Closed {
    cluster: TestCluster,
    secret: PathBuf,
    own: PathBuf,
    monitor: PathBuf,
    admin: Cluster,
}

fn closed() -> Closed {
    let mut cluster = TestCluster::prepared(1);
    let secret = cluster.fleet.close(false).unwrap();
    cluster.fleet.start_all().unwrap();
    let [own, monitor, file] = ["own", "monitor", "import"].map(|name| cluster.dir.path().join(name));
    std::fs::write(&file, pattern(1, 1 << 20)).unwrap();
    for line in [
        "pool create p --copies 1 --pgs 4",
        "status --wait-clean 60",
        &format!("image import {} hidden --pool p", file.display()),
        "snap create hidden@s",
        "image clone hidden@s vm",
        &format!("key create own --pool p --image vm --output {}", own.display()),
        &format!("key create monitor --role monitor --output {}", monitor.display()),
    ] {
        run_with(&cluster, &secret, line);
    }
    let (nodes, key) = (Some(cluster.fleet.cluster_flag()), drystone::KeySource::file(&secret));
    let admin = Contact { cluster: nodes, key, ..Contact::default() }.connect().unwrap();
    Closed { cluster, secret, own, monitor, admin }
}

fn read(admin: &mut Cluster, image: OpenImage) {
    admin
        .submit(image, client::Op::Read { offset: 0, buf: drystone::IoBuf::heap(8192).unwrap() }, 0)
        .unwrap();
    admin.next_io().unwrap().result.unwrap();
}

#[test]
fn what_a_clone_inherits_counts_once_and_a_users_key_sees_only_its_own_images() {
    let Closed { cluster, own, monitor, mut admin, .. } = closed();
    let (run, mut meter) = (|key: &Path, line: &str| run_with(&cluster, key, line), RateMeter::default());
    let vm = admin.open("vm", OpenMode::ReadOnly).unwrap();
    wait_until("the node answers", || meter.sample(&mut admin).unwrap().missing.is_empty());
    (0..7).for_each(|_| read(&mut admin, vm));
    let sample = meter.sample(&mut admin).unwrap();
    assert_eq!(total(&sample), [7, 7 * 8192, 0, 0]);
    assert_eq!(Vec::from_iter(sample.images.iter().map(|one| counts(&one.rates, sample.seconds)[0])), [7, 7]);

    let seen = std::thread::scope(|scope| {
        let (json, text) = ("--json top --rounds 1", "top --rounds 1");
        let (own, monitor) = (&own, &monitor);
        let asker = scope.spawn(move || [run(own, json), run(monitor, json), run(own, text)]);
        while !asker.is_finished() {
            read(&mut admin, vm);
        }
        asker.join().unwrap()
    });
    let [user, monitor]: [Value; 2] = [0, 1].map(|at| serde_json::from_str(&seen[at]).unwrap());
    assert!(!seen[0].contains("hidden") && !seen[2].contains("hidden"), "{seen:?}");
    assert_eq!((&user["own_images_only"], &user["images"][0]["image"]), (&json!(true), &json!("vm")));
    assert_eq!(user["reads"], user["images"][0]["reads"]);
    assert!(seen[2].contains("\nvm ") && seen[2].contains("only the images of this key"), "{}", seen[2]);
    assert!(seen[1].contains("hidden") && monitor["own_images_only"] == false, "{monitor}");
}

#[test]
fn used_space_is_recorded_once_an_hour_outside_the_audit_trail() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    cluster.import("data", &pattern(1, 1 << 20));
    let mut admin = cluster.admin();
    let log = cluster.ok(&["log"]);
    wait_until("a first point", || {
        capacity::record(&mut admin).unwrap();
        admin.value::<Value>(CAPACITY_HISTORY).unwrap().is_some()
    });
    let first = admin.get::<Value>(CAPACITY_HISTORY).unwrap();
    assert!(capacity::record(&mut cluster.admin()).unwrap().as_secs() > 3000);
    assert_eq!(admin.get::<Value>(CAPACITY_HISTORY).unwrap(), first, "a second service adds nothing");
    assert_eq!(cluster.ok(&["log"]), log);

    // Ten days of steady growth, a pool that is gone, and a point from after a restored time.
    wait_until("the data is reported", || {
        CapacityHistory::read(&mut admin).unwrap().pools[0].series.points.last().unwrap().used_bytes
            == 1 << 20
    });
    let now_s = admin.value::<ClusterTime>(CLOCK).unwrap().unwrap().running_ms / 1000;
    let days = Vec::from_iter(
        (0..10).map(|day| json!([now_s - (10 - day) * 86_400, day * (1 << 20) / 10, 1 << 30])),
    );
    let later = [days.clone(), vec![json!([now_s + 86_400, 5, 5])]].concat();
    let stored = json!({"cluster": days, "pools": {"1": later, "9": days}});
    cluster.ok(&["meta", "put", CAPACITY_HISTORY, &stored.to_string()]);
    capacity::record(&mut admin).unwrap();
    let kept: Value = admin.value(CAPACITY_HISTORY).unwrap().unwrap();
    assert_eq!((kept["pools"]["1"].as_array().unwrap().len(), kept["pools"].get("9")), (11, None));
    let pool = CapacityHistory::read(&mut admin).unwrap().pools.remove(0).series;
    assert_eq!(pool.growth_bytes_per_day.map(|bytes| (bytes / 1000.0).round()), Some(105.0));
    assert_eq!(
        (pool.points[0].age_ms / 86_400_000, pool.full_in_days),
        (10, None),
        "decades are not a forecast"
    );

    cluster.ok(&["meta", "put", CAPACITY_HISTORY, "\"nonsense\""]);
    assert_eq!(CapacityHistory::read(&mut admin).unwrap().cluster.points.len(), 1);
    capacity::record(&mut admin).unwrap();
    assert!(admin.value::<Value>(CAPACITY_HISTORY).unwrap().unwrap().is_object());
}

fn start_service(cluster: &TestCluster, key: &Path) -> ApiServer {
    let mut command =
        cluster.command(&words("serve --nfs none --portmap none --listen 127.0.0.1:0 --api 127.0.0.1:0"));
    command.env("DRYSTONE_KEY_FILE", key);
    ApiServer::start(command)
}

/// The status and the body.
fn get(service: &ApiServer, key: &Path, route: &str) -> (u16, Value) {
    let key = std::fs::read_to_string(key).unwrap().trim().to_owned();
    let answer = Client { address: service.address, key }.get(route);
    (answer.status, answer.json())
}

#[test]
fn a_service_shows_each_key_its_part_of_the_rates_and_a_gap_for_a_lost_cluster() {
    use_short_leases();
    let Closed { mut cluster, secret, own, monitor, mut admin } = closed();
    let service = start_service(&cluster, &secret);
    let of_user = start_service(&cluster, &own);
    let vm = admin.open("vm", OpenMode::ReadOnly).unwrap();
    let mut names = |key: &Path, query: &str, count: usize| {
        let mut names = Vec::new();
        wait_until("a sample with load", || {
            read(&mut admin, vm);
            let (_, answer) = get(&service, key, &format!("rates/images{query}"));
            names =
                answer["items"].as_array().into_iter().flatten().map(|one| one["image"].clone()).collect();
            names.len() >= count
        });
        names.sort_by_key(Value::to_string);
        names
    };
    assert_eq!(names(&monitor, "?sort=bytes", 2), ["hidden", "vm"]);
    assert_eq!(names(&monitor, "?image=hidden", 1), ["hidden"]);
    assert_eq!(names(&monitor, "?limit=1", 1).len(), 1);
    assert_eq!(names(&own, "", 1), ["vm"]);
    for route in ["rates", "rates/history", "capacity/history"] {
        assert_eq!([&own, &monitor].map(|key| get(&service, key, route).0), [403, 200], "{route}");
    }
    for query in ["limit=0", "sort=name", "limit=x"] {
        assert_eq!(get(&service, &monitor, &format!("rates/images?{query}")).0, 400, "{query}");
    }
    wait_until("a service with a user's key says so", || {
        get(&of_user, &monitor, "rates").1["error"]["message"]
            .as_str()
            .is_some_and(|why| why.contains("a user's key"))
    });
    wait_until("the used space is recorded", || admin.value::<Value>(CAPACITY_HISTORY).unwrap().is_some());

    let (_, first) = get(&service, &monitor, "rates/history");
    let points = |answer: &Value| answer["points"].as_array().unwrap().clone();
    assert!(points(&first).iter().any(|point| point["reads"]["operations"].as_f64() > Some(0.0)), "{first}");
    cluster.fleet.kill(0).unwrap();
    wait_until("the cluster is lost", || get(&service, &monitor, "rates").0 == 503);
    cluster.start_node(0);
    let since = format!("rates/history?since={}", first["next"].as_str().unwrap());
    wait_until("a gap, and rates after it", || {
        let (status, later) = get(&service, &monitor, &since);
        let has_rates = || Vec::from_iter(points(&later).iter().map(|point| point["reads"].is_object()));
        status == 200 && later["reset"] == false && has_rates().windows(2).any(|two| two == [false, true])
    });
}
