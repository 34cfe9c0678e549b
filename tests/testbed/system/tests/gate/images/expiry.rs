//! Nothing expires early: not by a wrong clock, and not by a guess at what was meant.

use drystone::{OpenMode, Write};
use engine_control::clock::{CLOCK, ClusterTime};
use engine_control::date::{DAY_S, MONTH_S, date, later};
use placement::{Successor, key};
use serde_json::{Value, json};
use std::os::unix::fs::PermissionsExt;
use std::process::Output;
use testbed_system::{TestCluster, binary, libfaketime, said, use_short_leases, wait_until};

const DAY_MS: u64 = DAY_S * 1000;
/// The number that stands for the host on which commands are given.
const CALLER: u64 = 0;

/// A cluster with a pool `p`, in which every node and the caller has a wall clock that can be set. Nodes log as by default.
struct Clocks {
    cluster: TestCluster,
    dir: tempfile::TempDir,
}

#[allow(clippy::disallowed_methods, reason = "the true time")]
fn true_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

impl Clocks {
    fn start(nodes: u64) -> Self {
        // Programs may be run where tests are built, but not in every directory in memory.
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let script = format!(
            "#!/bin/sh\nid=$(echo \"$*\" | sed -n 's/^node .*--id \\([0-9]*\\) .*/\\1/p')\nunset RUST_LOG\n\
             export LD_PRELOAD='{}' FAKETIME_TIMESTAMP_FILE='{}'/${{id:-{CALLER}}}\n\
             export FAKETIME_CACHE_DURATION=1 FAKETIME_DONT_FAKE_MONOTONIC=1\nexec '{}' \"$@\"\n",
            libfaketime().display(),
            dir.path().display(),
            binary().display()
        );
        let program = dir.path().join("drystone");
        std::fs::write(&program, script).unwrap();
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
        (CALLER..=nodes).for_each(|id| std::fs::write(dir.path().join(id.to_string()), "+0").unwrap());
        let mut clocks = Self { cluster: TestCluster::prepared_as(program, nodes, &[]), dir };
        clocks.cluster.fleet.start_all().unwrap();
        clocks.json(&format!("pool create p --copies {nodes} --pgs 8"));
        clocks.cluster.settle();
        clocks
    }

    /// Makes a clock wrong by this many days, and waits until its node has reported that.
    fn set(&self, id: u64, days: i64) {
        let next = self.dir.path().join("next");
        std::fs::write(&next, format!("{days:+}d")).unwrap();
        std::fs::rename(next, self.dir.path().join(id.to_string())).unwrap();
        let (mut admin, wanted_ms) =
            (self.cluster.admin(), true_ms().saturating_add_signed(days * DAY_MS as i64));
        wait_until("the node to report its clock", || {
            let stats = admin.get::<Value>(&key::stats(wire::NodeId(id))).ok().flatten();
            let shown_ms = stats.and_then(|(stats, _)| stats["wall_ms"].as_u64());
            id == CALLER || shown_ms.is_some_and(|ms| ms.abs_diff(wanted_ms) < DAY_MS / 2)
        });
    }

    fn output(&self, line: &str) -> Output {
        let mut command = std::process::Command::new(self.dir.path().join("drystone"));
        command
            .args(line.split(' '))
            .env("DRYSTONE_CLUSTER", self.cluster.fleet.cluster_flag())
            .output()
            .unwrap()
    }

    fn json(&self, line: &str) -> Value {
        let output = self.output(&format!("--json {line}"));
        assert!(output.status.success(), "{line}: {}", said(&output));
        serde_json::from_slice(&output.stdout).unwrap()
    }

    fn list(&self, line: &str) -> Vec<Value> {
        serde_json::from_value(self.json(line)).unwrap()
    }

    fn create(&self, name: &str) {
        self.json(&format!("image create {name} -p p -s 1M"));
    }

    /// Moves a new image to the trash; when it is to expire.
    fn trash(&self, name: &str, expires: &str) -> Option<u64> {
        self.create(name);
        self.json(&format!("trash move {name} --expires {expires}"))["trashed"]["expires_ms"].as_u64()
    }

    /// What is in the trash when an entry of one second has gone, so the leader has looked at the others.
    fn trash_after_a_look(&self) -> Vec<String> {
        self.create("brief");
        let moved = self.output("trash move brief --expires 1s");
        assert!(moved.status.success(), "{}", said(&moved));
        // An entry that goes while it is listed has lost its name.
        let name = |entry: &Value| entry["trashed"]["name"].as_str().unwrap_or("brief").to_owned();
        let names = || self.list("trash ls").iter().map(name).collect::<Vec<_>>();
        wait_until("an entry of one second to expire", || !names().contains(&"brief".to_owned()));
        names()
    }

    fn wait_for_snapshots(&self, image: &str, count: usize) -> Vec<Value> {
        let line = format!("snap ls {image}");
        wait_until(&format!("{count} snapshots"), || self.list(&line).len() == count);
        self.list(&line)
    }

    fn wait_for_log(&self, words: &str) {
        let log = |node: &demo::fleet::FleetNode| std::fs::read_to_string(node.dir.join("log")).unwrap();
        wait_until(words, || self.cluster.fleet.nodes.iter().any(|node| log(node).contains(words)));
    }

    /// What a new host is told that would join with this token.
    fn join(&self, token: &Value) -> Output {
        let (contact, dir) = (self.cluster.fleet.controls()[0], self.cluster.dir.path().display());
        self.output(&format!(
            "cluster join {contact} --token {} --address 127.0.0.99 --host new --config {dir}/new.toml \
             --data-dir {dir}/new --no-start --dry-run",
            token["token"].as_str().unwrap()
        ))
    }
}

#[test]
fn a_leader_with_a_wrong_clock_destroys_nothing_and_is_named() {
    let clocks = Clocks::start(3);
    clocks.trash("kept", "7d");
    clocks.create("i");
    clocks.json("snap schedule i --every 1y --keep 1 --monthly 1");
    let snapshots = clocks.wait_for_snapshots("i", 2);
    for (days, way) in [(400, "ahead of"), (-31, "behind")] {
        let leader = clocks.cluster.metadata_leader();
        clocks.set(leader, days);
        assert_eq!(clocks.trash_after_a_look(), ["kept"]);
        assert_eq!(clocks.list("snap ls i"), snapshots);
        wait_until("status to name the node, and only that", || {
            let status = clocks.cluster.ok(&["status"]);
            let named = format!("node {leader} (host{leader}) has a wrong wall clock: ");
            status.contains(&named) && status.contains(way) && status.matches("wall clock").count() == 1
        });
        let page = clocks.cluster.metrics(leader as usize - 1);
        let shown = page.lines().find_map(|line| line.strip_prefix("drystone_wall_clock_seconds "));
        let off_s = shown.expect(&page).parse::<f64>().unwrap() - true_ms() as f64 / 1e3;
        assert_eq!((off_s / DAY_S as f64).round() as i64, days);
        clocks.set(leader, 0);
    }
    clocks.wait_for_log("removed image brief (trash/3) from the trash: it was to last for 1 s");
}

#[test]
fn the_clock_of_an_only_node_destroys_nothing_and_stops_no_schedule() {
    use_short_leases();
    let mut clocks = Clocks::start(1);
    clocks.create("i");
    clocks.json("snap schedule i --weekly 1");
    let first = clocks.wait_for_snapshots("i", 1);
    clocks.trash("before", "7d");
    let token = clocks.json("cluster token");

    clocks.set(1, 30);
    assert_eq!(clocks.wait_for_snapshots("i", 2)[0], first[0]);
    clocks.trash("dated", &date(true_ms() + 7 * DAY_MS)[..10]);
    clocks.cluster.fleet.kill(0).unwrap();
    clocks.cluster.start_node(0);
    assert_eq!(clocks.trash_after_a_look(), ["before", "dated"]);
    // To the only node this looks like a month without power, which postpones the end of no token.
    let joined = clocks.join(&token);
    assert!(said(&joined).contains("has expired"), "{}", said(&joined));
    let (listed, by_that_clock) = (clocks.cluster.ok(&["trash", "ls"]), true_ms() + 37 * DAY_MS);
    assert!([0, 3_600_000].iter().any(|ms| listed.contains(&date(by_that_clock - ms)[..10])), "{listed}");

    clocks.set(1, -30);
    assert_eq!(clocks.wait_for_snapshots("i", 3)[0], first[0]);
    clocks.trash("behind", "7d");
    clocks.set(1, 0);
    clocks.json("snap schedule i --off");
    assert_eq!(clocks.trash_after_a_look(), ["before", "dated", "behind"]);
}

#[test]
fn a_caller_with_a_wrong_clock_destroys_nothing_and_locks_nobody_out() {
    let clocks = Clocks::start(1);
    clocks.set(CALLER, -30);
    let expires_ms = clocks.trash("kept", "7d").unwrap();
    assert!(expires_ms.abs_diff(true_ms() + 7 * DAY_MS) < DAY_MS / 24, "{}", date(expires_ms));
    let token = clocks.json("cluster token");
    clocks.set(CALLER, 30);
    clocks.trash("open-ended", "never");
    clocks.json("trash purge --yes");
    assert_eq!(clocks.trash_after_a_look(), ["kept"]);
    let joined = clocks.join(&token);
    assert!(joined.status.success(), "{}", said(&joined));
    let brief = clocks.json("cluster token --expires 1s");
    wait_until("a token of one second to expire", || said(&clocks.join(&brief)).contains("has expired"));
    clocks.wait_for_log("ended a join token");
}

#[test]
fn an_admission_holds_by_any_clock_until_the_cluster_ends_it() {
    let clocks = Clocks::start(1);
    clocks.create("i");
    let (source, destination) = (clocks.cluster.client(), clocks.cluster.client());
    let _held = source.open("i", OpenMode::Exclusive).unwrap();
    // So the destination's clock is a month ahead of the cluster's.
    [1, CALLER].into_iter().for_each(|id| clocks.set(id, -30));
    clocks.json("attach admit i");
    let (mut admin, key) = (clocks.cluster.admin(), key::successor(wire::ImageId(1)));
    let (admission, _) = admin.get::<Successor>(&key).unwrap().unwrap();
    assert_eq!(admission.lasts_ms, Some(3_600_000));
    drop(destination.open("i", OpenMode::Exclusive).unwrap());

    // The flag takes whole minutes.
    let brief = Successor { until_ms: admission.until_ms - 3_599_000, lasts_ms: Some(1_000), ..admission };
    admin.txn(Vec::new(), vec![Write::Put { key, value: json!(brief).to_string(), lease: None }]).unwrap();
    clocks.wait_for_log("ended the admission of host");
    assert!(destination.open("i", OpenMode::Exclusive).is_err());
    wait_until("its countdown to go", || admin.range("/countdowns").unwrap().is_empty());
}

#[test]
fn a_snapshot_that_was_taken_in_the_future_does_not_stand_for_its_period() {
    let clocks = Clocks::start(1);
    clocks.create("i");
    clocks.json("snap schedule i --every 50y --keep 1");
    let name = clocks.wait_for_snapshots("i", 1)[0]["name"].as_str().unwrap().to_owned();
    // As if the date had stood still, or had been set back, while two periods passed.
    let mut admin = clocks.cluster.admin();
    let (time, _) = admin.get::<ClusterTime>(CLOCK).unwrap().unwrap();
    let value = json!(ClusterTime { running_ms: later(time.running_ms, 1200 * MONTH_S), ..time }).to_string();
    admin.txn(Vec::new(), vec![Write::Put { key: CLOCK.into(), value, lease: None }]).unwrap();
    clocks.wait_for_log(&format!("removed snapshot i@{name} of "));
    assert_eq!(clocks.wait_for_snapshots("i", 1)[0]["name"], format!("{name}-1"));
}

#[test]
fn times_mean_what_they_say_or_are_refused() {
    let clocks = Clocks::start(1);
    clocks.create("i");
    for (line, code, why) in [
        ("trash move i --expires 7", 2, "7d for days"),
        ("trash move i --expires 3M", 2, "3mo for months"),
        ("snap schedule i --every 7 --keep 2", 2, "ambiguous"),
        ("trash move i --expires 2131-04-05T18:00", 2, "with its zone"),
        ("trash move i --expires 2021-04-05", 1, "in the past"),
        ("image resize i --size 1,5G", 2, "has a comma"),
        ("cluster token --expires 2131-04-05", 0, "valid until 2131-04-05 23:59:59 UTC"),
        ("cluster token --expires none", 0, "never expires"),
        ("cluster token --expires 600", 0, "valid until"),
    ] {
        let output = clocks.output(line);
        assert!(
            output.status.code() == Some(code) && said(&output).contains(why),
            "{line}: {}",
            said(&output)
        );
    }
    for (text, days) in [("86400", 1..=1), ("2w", 14..=14), ("3mo", 89..=92), ("1y", 365..=366)] {
        let left_ms = clocks.trash(text, text).unwrap() - true_ms();
        assert!(days.contains(&((left_ms + DAY_MS / 2) / DAY_MS)), "{text}: {left_ms} ms");
    }
    assert_eq!(clocks.trash("never", "never"), None);
    let schedule = clocks.json("snap schedule i --monthly 12 --at 02:30");
    assert_eq!(schedule, json!([{"period_s": MONTH_S, "keep": 12, "at_s": 9_000}]));
    assert!(
        clocks.cluster.ok(&["snap", "schedule", "i"]).contains("every 1 month (keeps 12), from 02:30 UTC")
    );
    let name = clocks.wait_for_snapshots("i", 1)[0]["name"].to_string();
    assert!(name.starts_with("\"monthly-") && name.ends_with("01-023000\""), "{name}");
}

#[test]
fn the_last_hour_of_the_audit_trail_is_that_of_the_cluster() {
    let clocks = Clocks::start(1);
    clocks.create("a");
    clocks.set(CALLER, 30);
    assert_eq!(clocks.list("log a --since 1h").len(), 1);
}

#[test]
fn an_image_in_the_trash_outlasts_its_export() {
    let clocks = Clocks::start(1);
    let data = testbed_system::pattern(1, 4 << 20);
    clocks.cluster.import("i", &data);
    let mut admin = clocks.cluster.admin();
    let id = admin.image("i").unwrap().id;
    clocks.json("trash move i");

    let mut export = clocks.cluster.command(&["image", "export", &format!("trash/{id}"), "-"]);
    let export = export.stdout(std::process::Stdio::piped()).spawn().unwrap();
    wait_until("the export's lock", || !admin.range(meta::txn::edit::SENDING).unwrap().is_empty());

    let key = placement::layers::key_of(placement::layers::OPTIONS, id);
    let mut options: Value = admin.value(&key).unwrap().unwrap();
    options["trashed"]["expires_ms"] = options["trashed"]["since_ms"].clone();
    admin.txn(Vec::new(), vec![Write::Put { key, value: options.to_string(), lease: None }]).unwrap();
    assert_eq!(clocks.trash_after_a_look(), ["i"]);

    assert!(export.wait_with_output().unwrap().stdout == data);
    wait_until("the image to expire", || clocks.list("trash ls").is_empty());
}

#[test]
#[allow(clippy::disallowed_methods, reason = "as a client would")]
fn after_a_night_without_power_no_expired_link_serves_and_no_right_request_is_refused() {
    use testbed_system::api::ApiServer;
    use testbed_system::s3::http_client::S3;

    let mut clocks = Clocks::start(3);
    let program = clocks.dir.path().join("drystone");
    let serve = |cluster: &TestCluster| {
        let line = "serve --nfs none --portmap none --s3 127.0.0.1 --s3-threads 1 --api 127.0.0.1:0";
        cluster.command_of(&program, &Vec::from_iter(line.split(' ')))
    };

    let service = ApiServer::start(serve(&clocks.cluster));
    let address = support_os::ports::free_ports(1).unwrap()[0];
    clocks.json(&format!("s3 create main --port {}", address.port()));
    let made = clocks.json("s3 key create ann");
    let text = |field: &str| made[field].as_str().unwrap().to_owned();
    let key =
        s3_protocol::AccessKey { id: text("access_key"), secret: text("secret_key"), ..Default::default() };

    let owner = S3 { address, key: Some(key) };
    owner.put("/docs").ok();
    owner.put("/docs/k").ok();
    let link = owner.get("/docs/k").presign(3600);
    let anybody = S3 { address, key: None };
    anybody.get(&link).ok();

    drop(service);
    (0..3).for_each(|node| clocks.cluster.fleet.kill(node).unwrap());
    (CALLER..=3).for_each(|id| std::fs::write(clocks.dir.path().join(id.to_string()), "+1d").unwrap());

    // The service is there before the nodes, and so meets the moment in which they have not compared their clocks yet.
    let command = serve(&clocks.cluster);
    let starting = std::thread::spawn(move || ApiServer::start(command));
    clocks.cluster.fleet.start_all().unwrap();
    let _service = starting.join().unwrap();

    wait_until("the store's port", || std::net::TcpStream::connect(address).is_ok());
    wait_until("the store to serve", || {
        assert_ne!(anybody.get(&link).code(), "200");

        let status = owner.get("/docs/k").at(DAY_S as i64).send().status;
        assert_ne!(status, 403);
        status == 200
    });
}
