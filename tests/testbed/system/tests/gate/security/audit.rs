//! Nodes record what their clients change, and `drystone log` shows it.

use drystone::OpenMode;
use serde_json::{Value, json};
use testbed_system::{TestCluster, pattern, use_short_leases, wait_until};
use wire::access::{Key, Secret};
use wire::control::Write;

fn entries(cluster: &TestCluster, args: &[&str]) -> Vec<Value> {
    serde_json::from_str(&cluster.ok(&[&["log", "--json"], args].concat())).unwrap()
}

fn texts(cluster: &TestCluster, args: &[&str]) -> Vec<String> {
    entries(cluster, args).iter().map(|entry| entry["text"].as_str().unwrap().to_owned()).collect()
}

fn run(cluster: &TestCluster, commands: &[&str]) {
    for command in commands {
        cluster.ok(&command.split(' ').collect::<Vec<_>>());
    }
}

#[test]
fn the_log_tells_what_was_done_and_outlives_the_node_that_wrote_it() {
    use_short_leases();
    let mut cluster = TestCluster::with_image(3, 1 << 20);
    run(
        &cluster,
        &[
            "image create vm --pool p --size 1M",
            "snap create vm@a",
            "image clone vm@a other",
            "image resize vm --size 2M",
            "snap rollback vm@a --yes",
            "image rename vm db",
            "trash move db",
            "trash restore db",
            "image rm db --yes",
            "set noout",
            "pg scrub --pool p",
            "meta put /notes/\u{1b}[2J 1",
        ],
    );
    // Neither what fails nor the use of an image is administration.
    cluster.fails(&["meta", "put", "/notes/b", "1", "--if-revision", "1"]);
    cluster.client().open("i", OpenMode::Exclusive).unwrap().write_at(0, &pattern(1, 4096)).unwrap();
    cluster.export("i");
    let expected = [
        "created image vm (size 1MiB)",
        "created snapshot vm@a",
        "cloned image other from vm@a (size 1MiB)",
        "resized image vm from 1MiB to 2MiB",
        "rolled back image vm to a",
        "renamed image vm to db",
        "moved image db to the trash",
        "took image db out of the trash",
        "removed image db (snapshots 1)",
        "changed the settings (noout)",
        "asked for scrubs in pool p (depth light)",
        r"wrote /notes/\u{1b}[2J",
    ];
    cluster.fleet.kill(0).unwrap();
    assert_eq!(texts(&cluster, &["-n", "12"]), expected);
    assert_eq!(texts(&cluster, &["db"]), expected[5..9]);
    assert_eq!(
        texts(&cluster, &["vm@a", "--since", "1h", "--key", "no key", "-n", "2"]),
        [expected[2], expected[4]]
    );
    assert!(
        entries(&cluster, &["--key", "other"]).is_empty()
            && entries(&cluster, &["--since", "2999-01-01"]).is_empty()
    );
    let last = entries(&cluster, &["-n", "1"]).remove(0);
    assert!(last["address"].as_str().unwrap().starts_with("127.") && last["program"] == "drystone", "{last}");
    let table = cluster.ok(&["log"]);
    assert!(table.contains("no key") && table.contains(expected[4]) && !table.contains('\u{1b}'), "{table}");
}

#[test]
fn imports_and_what_expires_are_recorded_and_no_client_changes_the_log() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    let dir = testbed_system::temp_dir();
    let [full, more] = ["full", "more"].map(|name| dir.path().join(name).display().to_string());
    run(
        &cluster,
        &[
            "snap create i@a",
            "snap create i@b",
            &format!("image export i@a {full} --stream"),
            &format!("image export i@b {more} --since a"),
            &format!("image import {full} copy --pool p"),
            &format!("image import {more} copy"),
            "trash move copy --expires 1s",
        ],
    );
    wait_until("the trash to expire", || !entries(&cluster, &["--key", "the cluster"]).is_empty());
    let mut all = texts(&cluster, &["-n", "6"]);
    assert!(all.remove(4).starts_with("moved image copy to the trash (expires 2"), "{all:?}");
    let expected = [
        "began an import into image copy (size 1MiB)",
        "received snapshot copy@a",
        "began an import into image copy",
        "received snapshot copy@b",
    ];
    assert_eq!(all[..4], expected);
    assert!(all[4].starts_with("removed image copy from the trash"), "{all:?}");

    let before = entries(&cluster, &[]);
    cluster.fails(&["meta", "put", "/log/mine", "1"]);
    for prefix in ["/log/", "/lo"] {
        cluster.fails(&["meta", "del", prefix, "--prefix", "--yes"]);
    }
    assert_eq!(entries(&cluster, &[]), before);
    let backup = cluster.ok(&["meta", "backup", "-"]);
    assert_eq!(backup.matches(r#"{"key":"/log/"#).count(), before.len());
}

#[test]
fn entries_name_the_key_and_a_user_is_told_that_it_may_not_read_them() {
    let cluster = TestCluster::start(1);
    assert_eq!(cluster.ok(&["log"]).trim(), "no entries");
    let (mut admin, dir) = (cluster.admin(), testbed_system::temp_dir());
    let put = |key: &str, value: Value| Write::Put { key: key.into(), value: value.to_string(), lease: None };
    let mut writes =
        vec![put("/access", json!({"clients": "both"})), put("/secret-change", json!({"step": "asked"}))];
    for (nth, role) in (1..).zip(["admin", "monitor", "user"]) {
        let secret = Secret::new([nth; 32]);
        std::fs::write(dir.path().join(role), Key::new(admin.id().unwrap(), secret).reveal()).unwrap();
        let secrets = json!([{"verifier": secret.verifier(), "created_ms": 0}]);
        writes.push(put(
            &format!("/keys/{role}"),
            json!({"name": role, "rights": {"role": role}, "secrets": secrets}),
        ));
    }
    admin.txn(Vec::new(), writes).unwrap();
    let with = |role: &str, args: &[&str]| {
        let mut command = cluster.command(args);
        command.arg("--key-file").arg(dir.path().join(role));
        command
    };
    wait_until("keys to be let in", || with("admin", &["set", "noout"]).output().unwrap().status.success());
    let seen = with("monitor", &["log", "--key", "admin"]).output().unwrap();
    assert!(String::from_utf8_lossy(&seen.stdout).contains("changed the settings (noout)"), "{seen:?}");
    let said = testbed_system::failure(with("user", &["log"]));
    assert!(said.contains("cannot read the log") && said.contains("does not allow"), "{said}");
}
