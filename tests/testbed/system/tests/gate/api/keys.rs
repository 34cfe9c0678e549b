//! A request has the rights of its key and no others, and a session has those of the key that began it.

use serde_json::json;
use std::net::TcpListener;
use testbed_system::api::{ApiRig, Client};
use testbed_system::{failure, wait_until};

/// A session from a new link of `drystone console`.
fn log_in(rig: &ApiRig, flags: &str) -> Client {
    let link = rig.ok(&format!("console --api {} {flags}", rig.service.address));
    let token = link.strip_prefix(&format!("http://{}/#login=", rig.service.address)).unwrap();
    let login = || rig.client("").post("session/login", json!({"token": token}));
    let session = login().ok();
    login().refuses(401, "denied", "used already");
    rig.client(session["session"].as_str().unwrap())
}

#[test]
fn a_request_has_its_own_key_and_never_that_of_the_service() {
    let rig = ApiRig::closed(1);
    let (monitor, user) = (rig.with_key("watch --role monitor"), rig.with_key("vms --image vm*"));
    let image = |name: &str| json!({"name": name, "pool": "p", "size": "1M"});
    rig.ok("image create other --pool p --size 1M");
    user.post("image/create", image("vm1")).ok();
    user.post("image/create", image("db")).refuses(403, "denied", "");
    user.post("image/export", json!({"name": "other"})).refuses(404, "not_found", "other");
    user.post("pool/rm", json!({"name": "p"})).refuses(403, "denied", "administrator");
    for route in ["status", "log", "keys", "nodes"] {
        user.get(route).refuses(403, "denied", "");
    }
    assert_eq!(
        (monitor.listed("images", "name").len(), user.listed("images", "name")),
        (2, vec!["vm1".to_owned()])
    );
    assert_eq!(monitor.listed("log?name=vm1", "key"), ["vms"]);
    let who = monitor.get("session").ok();
    assert_eq!(json!([who["key"], who["role"], who["may_change"]]), json!(["watch", "monitor", false]));
    monitor.get("keys").refuses(403, "denied", "");
    // The operation itself lets this one pass: it is the node that refuses.
    monitor.post("image/label", json!({"name": "vm1", "set": {"a": "b"}})).refuses(403, "denied", "");
    for route in ["image/create", "image/create?dry_run=true"] {
        monitor.post(route, image("vm2")).refuses(403, "denied", "monitor");
        rig.client("").post(route, image("vm2")).refuses(401, "denied", "has no key");
    }
    monitor.post("image/export", json!({"name": "vm1"})).refuses(403, "denied", "monitor");
}

#[test]
fn a_session_ends_at_logout_and_with_its_key() {
    let rig = ApiRig::closed(1);
    let root = log_in(&rig, "");
    assert_eq!(root.get("session").ok()["key"], "root on a node");
    let file = rig.cluster.dir.path().join("anna.key");
    rig.ok(&format!("key create anna --role admin --output {}", file.display()));
    let linked = log_in(&rig, &format!("--key-file {}", file.display()));
    assert_eq!(linked.get("session").ok()["key"], "anna");
    let paste = |key: &str| {
        rig.client(
            rig.client("").post("session/login", json!({"key": key})).ok()["session"].as_str().unwrap(),
        )
    };
    let newer = paste(&rig.ok("key rotate anna"));
    rig.ok("key rotate anna --finish --force");
    wait_until("the older secret's session to end", || linked.get("status").status == 401);
    linked.get("status").refuses(401, "denied", "session has ended");
    newer.get("status").ok();
    root.post("key/rm", json!({"name": "anna"})).ok();
    wait_until("the removed key's session to end", || newer.get("status").status == 401);
    root.post("session/logout", json!({})).ok();
    root.get("status").refuses(401, "denied", "session has ended");
}

#[test]
fn without_keys_nothing_changes_and_with_the_first_key_nobody_is_anonymous() {
    let mut rig = ApiRig::open();
    let (nobody, session) = (rig.client(""), log_in(&rig, ""));
    let image = json!({"name": "a", "pool": "p", "size": "1M"});
    for client in [&nobody, &session] {
        assert_eq!(client.get("session").ok()["may_change"], false);
        client.post("image/create?dry_run=true", image.clone()).ok();
        client.post("image/create", image.clone()).refuses(403, "denied", "drystone cluster secure");
    }
    let to = json!({"image": "a", "to": rig.cluster.fleet.cluster_flag()});
    nobody.post("image/send?dry_run=true", to).refuses(403, "denied", "changes nothing");
    // Nobody's key: with this cluster's mark, and with another's.
    let forged = [rig.cluster.fleet.cluster.tag(), 1]
        .map(|tag| rig.client(&format!("dsk1-{tag:08x}-{}", "7".repeat(64))));
    forged.iter().for_each(|client| client.post("image/create", image.clone()).refuses(401, "denied", ""));

    rig.ok("cluster secure --force");
    wait_until("callers without a key to be refused", || nobody.get("status").status == 401);
    for client in forged.iter().chain([&nobody, &session]) {
        client.post("image/create", image.clone()).refuses(401, "denied", "");
    }
    assert!(failure(rig.command(&format!("console --api {}", rig.service.address))).contains("has no key"));
    rig.secret = rig.cluster.fleet.nodes[0].dir.join("secret");
    assert_eq!(rig.json("status")["access"]["clients"], "both");
    log_in(&rig, "").post("image/create", image).ok();
}

#[test]
#[allow(clippy::disallowed_methods, reason = "a stranger's port")]
fn the_console_gives_its_key_to_no_port_and_to_no_other_cluster() {
    let (rig, other) = (ApiRig::closed(1), ApiRig::open());
    let stranger = TcpListener::bind("127.0.0.1:0").unwrap();
    let said = failure(rig.command(&format!("console --api {}", stranger.local_addr().unwrap())));
    stranger.set_nonblocking(true).unwrap();
    assert!(said.contains("no `drystone serve` of this host") && stranger.accept().is_err(), "{said}");
    assert!(
        failure(rig.command(&format!("console --api {}", other.service.address))).contains("another cluster")
    );
}

#[test]
fn unknown_keys_do_not_keep_a_known_one_waiting() {
    let rig = ApiRig::closed(1);
    let (api, tag) = (rig.admin(), rig.cluster.fleet.cluster.tag());
    api.get("status").ok();
    let flood = Vec::from_iter(
        (0..100).map(|nth| rig.client(&format!("dsk1-{tag:08x}-{nth:064x}")).begin("GET", "status", &[])),
    );
    api.post("image/create", json!({"name": "a", "pool": "p", "size": "1M"})).ok();
    let threads = std::fs::read_dir(format!("/proc/{}/task", rig.service.process.child.id())).unwrap();
    let name = |thread: std::io::Result<std::fs::DirEntry>| {
        std::fs::read_to_string(thread.ok()?.path().join("comm")).ok()
    };
    assert!(threads.filter_map(name).filter(|name| name.starts_with("api-viewer")).count() <= 1 + 2 * 4);
    let statuses = std::collections::BTreeSet::from_iter(
        flood.into_iter().map(|stream| testbed_system::api::Answer::read(stream).status),
    );
    assert_eq!(Vec::from_iter(statuses), [401, 429]);
}

#[test]
fn a_clone_whose_parent_the_key_may_not_read_says_so() {
    let rig = ApiRig::closed(1);
    for line in ["image create secret --pool p --size 1M", "snap create secret@s", "image clone secret@s own"]
    {
        rig.ok(line);
    }
    let shown = rig.with_key("user --image own").get("image?name=own").ok();
    assert!(shown.to_string().contains("may not read the clone's ancestors"), "{shown}");
    let log = rig.admin().get("log").ok();
    let revision = |index: usize| log["items"][index]["revision"].as_u64().unwrap();
    assert!(revision(0) > revision(1), "{log}");
}

#[test]
fn a_key_that_loses_its_rights_loses_the_secrets_that_it_has_drawn() {
    let rig = ApiRig::closed(1);
    let api = rig.admin();
    let create = || {
        api.send(
            "POST",
            "key/create?wait=60",
            &["Idempotency-Key: k"],
            br#"{"name": "new", "all_images": true}"#,
        )
    };
    assert!(create().ok()["key"].is_string());
    assert_eq!(api.listed("tasks/own", "operation"), ["key/create"]);
    rig.ok("key replace-rights anna --role monitor");
    wait_until("the new role", || api.get("session").json()["role"] == "monitor");
    assert!(api.listed("tasks/own", "operation").is_empty());
    create().refuses(403, "denied", "other rights");
}

#[test]
fn a_session_names_its_cluster_and_its_operations() {
    let rig = ApiRig::closed(1);
    let admin = rig.admin();
    assert!(admin.get("session").ok()["cluster_name"].is_null());
    admin.post("cluster/rename", json!({"name": "east"})).ok();
    assert_eq!(admin.listed("log?key=anna", "caller"), ["127.0.0.1"]);

    let ladder = ["s3/object-get", "s3/object-put", "snap/create", "pool/create"];
    let keys =
        ["a --role monitor", "b --all-images --read-only", "c --all-images --role client", "d --all-images"]
            .map(|line| rig.with_key(line));
    for (steps, client) in keys.iter().chain([&admin]).enumerate() {
        let who = client.get("session").ok();
        let is_offered = |route: &&str| who["operations"].as_array().unwrap().contains(&json!(route));
        assert_eq!(Vec::from_iter(ladder.into_iter().filter(is_offered)), ladder[..steps]);
        assert_eq!(who["cluster_name"], "east");
    }
    assert_eq!(keys[3].get("usage/tenants").ok()["keys"][0]["name"], "d");
}

#[test]
fn tenants_whose_uploads_stall_do_not_keep_others_waiting() {
    let rig = ApiRig::closed(1);
    let mut stalled = Vec::new();
    for name in ["a", "b"] {
        let tenant = rig.with_key(&format!("{name} --all-images"));
        for nth in 0..16 {
            stalled.push(tenant.begin(
                "POST",
                &format!("image/import?name={name}{nth}"),
                &["Content-Length: 4096"],
            ));
        }
        wait_until("the uploads to begin", || tenant.get("tasks/own?search=running").ok()["total"] == 16);
    }

    rig.admin().post("image/create", json!({"name": "x", "size": 4096})).ok();
    rig.with_key("c --all-images").post("image/create", json!({"name": "y", "size": 4096})).ok();
}
