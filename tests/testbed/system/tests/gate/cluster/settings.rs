//! What an administrator sets for the cluster or changes about a pool, and what follows from it.

use drystone::OpenMode;
use serde_json::Value;
use testbed_system::clients::{Clients, verify};
use testbed_system::{TestCluster, pattern, use_short_leases, wait_until};

const IMAGE_BYTES: u64 = 32 << 20;

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

fn status(cluster: &TestCluster) -> Value {
    json(&cluster.ok(&["status", "--json"]))
}

#[test]
fn norecover_leaves_a_returned_node_without_what_it_missed_until_it_is_unset() {
    use_short_leases();
    let mut cluster = TestCluster::with_image(3, IMAGE_BYTES);
    let image = cluster.client().open("i", OpenMode::ReadWrite).unwrap();
    assert!(cluster.ok(&["set"]).contains("norecover      off"), "{}", cluster.ok(&["set"]));
    cluster.ok(&["set", "norecover"]);
    cluster.fleet.kill(1).unwrap();
    let data = pattern(1, IMAGE_BYTES as usize);
    image.write_at(0, &data).unwrap();
    cluster.fleet.spawn(1).unwrap();
    cluster.fleet.wait_ready(1).unwrap();
    // Writes continue without the copy that is not up to date.
    let objects = IMAGE_BYTES >> 17;
    wait_until("all of it to be missing", || status(&cluster)["pgs"]["missing"] == objects);
    let newer = pattern(2, 1 << 20);
    image.write_at(0, &newer).unwrap();
    let now = status(&cluster);
    assert_eq!(now["pgs"]["missing"], objects, "{now}");
    assert!(now["problems"].to_string().contains("norecover is set"), "{now}");
    assert_eq!(json(&cluster.ok(&["meta", "get", "/settings", "--json"]))[0]["value"]["norecover"], true);
    cluster.ok(&["unset", "norecover"]);
    cluster.settle();
    wait_until("health to be ok", || status(&cluster)["health"] == "ok");
    // The returned node has it now: it serves alone beside one other.
    cluster.fleet.kill(0).unwrap();
    let mut found = vec![0; newer.len()];
    image.read_at(0, &mut found).unwrap();
    assert!(found == newer, "an older copy was read");
}

#[test]
fn recovery_keeps_to_its_rate_and_status_says_when_it_ends() {
    const RATE: u64 = 1 << 20;
    use_short_leases();
    let mut cluster = TestCluster::with_image(3, IMAGE_BYTES);
    let image = cluster.client().open("i", OpenMode::ReadWrite).unwrap();
    cluster.ok(&["set", "norecover"]);
    assert_eq!(cluster.ok(&["set", "recovery-rate", "1M/s"]), "recovery_rate is 1MiB/s\n");
    cluster.fleet.kill(1).unwrap();
    image.write_at(0, &pattern(1, IMAGE_BYTES as usize)).unwrap();
    cluster.fleet.spawn(1).unwrap();
    cluster.fleet.wait_ready(1).unwrap();
    wait_until("the pause to be named", || {
        cluster.ok(&["status"]).contains("recovery: 256 objects to go, paused")
    });
    wait_until("a forecast by the limit", || {
        cluster.ok(&["tasks"]).contains("at the recovery_rate of 1MiB/s")
    });

    let progress = || {
        let tasks = json(&cluster.ok(&["tasks", "--json"]));
        let task = tasks.as_array().unwrap().iter().find(|task| task["kind"] == "recovery").unwrap();
        ["done_bytes", "total_bytes"].map(|field| task["progress"][field].as_u64().unwrap())
    };
    assert_eq!(progress(), [0, IMAGE_BYTES]);

    let watch = support_os::deadline::Stopwatch::start();
    cluster.ok(&["unset", "norecover"]);
    let mut recovery = Value::Null;
    wait_until("an estimate", || {
        recovery = status(&cluster)["recovery"].take();
        recovery["seconds_left"].is_u64() && recovery["objects"].as_u64() < Some(256 - 24)
    });

    // Each of the two other cores may begin one object at once, and another as its part of the rate changes.
    let recovered_bytes = (256 - recovery["objects"].as_u64().unwrap() - 4) << 17;
    assert!(recovered_bytes as f64 <= RATE as f64 * watch.elapsed().as_secs_f64(), "{recovery}");
    assert!(
        recovery["seconds_left"].as_u64() >= Some(recovery["objects"].as_u64().unwrap() / 16),
        "{recovery}"
    );

    wait_until("what has moved and what has not to add up", || {
        let [done_bytes, total_bytes] = progress();
        done_bytes > 0 && total_bytes == IMAGE_BYTES
    });
    // The nodes report what is done and what is missing at different moments.
    wait_until("status to say the same", || cluster.ok(&["status"]).contains("% of 32MiB done)"));

    assert_eq!(cluster.ok(&["set", "prefer", "recovery"]), "prefer is recovery\n");
    assert_eq!(cluster.ok(&["unset", "recovery_rate"]), "recovery_rate is none\n");
    cluster.settle();
    assert_eq!(status(&cluster).get("recovery"), None);
}

#[test]
fn settings_that_make_no_sense_are_refused() {
    let cluster = TestCluster::start(1);
    assert!(cluster.fails(&["set", "nearfull", "96%"]).contains("nearfull <= backfillfull <= full"));
    assert!(cluster.fails(&["set", "norecover", "50%"]).contains("a flag has no value"));
    assert!(cluster.fails(&["set", "full"]).contains("a threshold needs a value"));
    for args in [&["set", "nonsense"][..], &["set", "full", "2"], &["set", "prefer", "me"], &["unset"]] {
        assert_eq!(cluster.command(args).output().unwrap().status.code(), Some(2), "{args:?}");
    }
    assert_eq!(cluster.ok(&["set", "full", "0.97"]), "full is 97%\n");
    assert_eq!(cluster.ok(&["unset", "full"]), "full is 95%\n");
}

#[test]
fn a_pool_gets_more_copies_and_fewer_while_clients_work() {
    let cluster = TestCluster::start(3);
    cluster.ok(&["pool", "create", "p", "--copies", "2", "--pgs", "8"]);
    cluster.settle();
    cluster.ok(&["image", "create", "i", "--pool", "p", "--size", &IMAGE_BYTES.to_string()]);
    let clients = Clients::start(&cluster.fleet.controls(), 2, IMAGE_BYTES);
    clients.more(200);
    for copies in [3, 1, 2] {
        let quiet = clients.slowest();
        cluster.ok(&["pool", "set", "p", "--copies", &copies.to_string()]);
        wait_until("all records to have this many copies", || {
            let records = json(&cluster.ok(&["meta", "get", "/pg/", "--json"]));
            let fits = |record: &Value| {
                ["target", "acting", "in_sync"]
                    .iter()
                    .all(|list| record["value"][list].as_array().unwrap().len() == copies)
            };
            records.as_array().unwrap().iter().all(fits)
        });
        clients.more(200);
        println!("{copies} copies: the longest operation took {:?}, before {quiet:?}", clients.slowest());
        cluster.settle();
    }
    verify(&cluster, &clients.finish());
    // The minimum follows the copies, down and up.
    let pool = json(&cluster.ok(&["pool", "ls", "--json"]))[0].clone();
    assert_eq!((&pool["copies"], &pool["min_copies"]), (&2.into(), &2.into()));

    assert!(
        cluster.fails(&["pool", "set", "p", "--copies", "4"]).contains("4 copies need 4 different hosts")
    );
    assert!(
        cluster.fails(&["pool", "set", "p", "--min-copies", "3"]).contains("from 1 to the number of copies")
    );
    assert!(cluster.fails(&["pool", "set", "q", "--copies", "2"]).contains("there is no pool \"q\""));
    assert_eq!(cluster.command(&["pool", "set", "p"]).output().unwrap().status.code(), Some(2));
    cluster.ok(&["pool", "create", "other", "--copies", "1"]);
    assert!(cluster.fails(&["pool", "rename", "p", "other"]).contains("exists already"));
    cluster.ok(&["pool", "rename", "p", "fast"]);
    cluster.ok(&["image", "create", "j", "--pool", "fast", "--size", "1MiB"]);
    assert!(cluster.fails(&["pool", "set", "p", "--copies", "3"]).contains("there is no pool \"p\""));
}

#[test]
fn scrubs_follow_their_pool_s_new_plan_and_noscrub_stops_those_by_schedule() {
    let cluster = TestCluster::start(3);
    let plan = ["--light-scrub", "0", "--deep-scrub", "0"];
    cluster.ok(&[&["pool", "create", "p", "--copies", "3", "--pgs", "8"][..], &plan].concat());
    cluster.settle();
    let records = || json(&cluster.ok(&["meta", "get", "/scrub/", "--json"])).as_array().unwrap().clone();
    wait_until("new groups to be known", || records().len() == 8);
    cluster.ok(&["set", "noscrub"]);
    // The last time was long ago.
    for record in records() {
        cluster.ok(&["meta", "put", record["key"].as_str().unwrap(), r#"{"light_ms":1,"deep_ms":1}"#]);
    }
    let scrubbed =
        || records().iter().filter(|record| record["value"]["light_ms"].as_u64().unwrap() > 1).count();
    assert_eq!(scrubbed(), 0);
    cluster.ok(&["pool", "set", "p", "--light-scrub", "24"]);
    // Whoever asks for one gets it; the others, long due, would have come before it.
    cluster.ok(&["pg", "scrub", "1.7"]);
    assert_eq!(scrubbed(), 1);
    cluster.ok(&["unset", "noscrub"]);
    wait_until("all to be scrubbed", || scrubbed() == 8);
    assert!(cluster.ok(&["pool", "ls"]).contains("every 24 h   never"), "{}", cluster.ok(&["pool", "ls"]));
}
