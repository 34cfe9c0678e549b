//! Reads answer what the commands do, in pages, and never pass old figures off as new.

use rustix::process::Signal;
use serde_json::{Value, json};
use testbed_system::api::{ApiRig, timeless};
use testbed_system::{use_short_leases, wait_until};

/// Without the figures that nodes report every second.
fn steady(value: &Value) -> Value {
    let moves = |name: &str| {
        [
            "used_bytes",
            "available_bytes",
            "capacity_bytes",
            "service_us",
            "stat",
            "memory",
            "last_use",
            "connected",
        ]
        .contains(&name)
    };
    match timeless(value) {
        Value::Array(all) => all.iter().map(steady).collect(),
        Value::Object(all) => all
            .iter()
            .filter(|(name, _)| !moves(name))
            .map(|(name, value)| (name.clone(), steady(value)))
            .collect(),
        other => other,
    }
}

#[test]
fn reads_answer_the_json_of_the_commands() {
    let rig = ApiRig::closed(1);
    let api = rig.admin();
    for line in [
        "image create a --pool p --size 1M --label tier=gold",
        "snap create a@s",
        "image clone a@s b",
        "image create old --pool p --size 1M",
        "trash move old",
        "cluster rename east",
        "fs create home",
        "s3 create main --port none",
        "s3 key create anna",
        "s3 bucket create photos --owner anna",
        "fs quota set home --user 7 --max-files 9",
    ] {
        rig.ok(line);
    }
    for (route, line) in [
        ("status", "status"),
        ("explain?subject=pool&name=p", "explain pool p"),
        ("tree", "node tree"),
        ("nodes", "node ls"),
        ("disks", "disk ls"),
        ("pools", "pool ls"),
        ("pgs?pool=p", "pg ls"),
        ("images", "image ls"),
        ("images?label=tier%3Dgold&all=true", "image ls --label tier=gold --all"),
        ("image?name=a", "image info a"),
        ("snapshots?image=a", "snap ls a"),
        ("trash", "trash ls"),
        ("tasks", "tasks"),
        ("log?name=a&sort=at_ms", "log a"),
        ("file-systems", "fs ls"),
        ("file-system?name=home", "fs info home"),
        ("quotas?name=home&sort=-kind&search=7", "fs quota ls home"),
        ("locks?name=home", "fs locks home"),
        ("stores", "s3 ls"),
        ("buckets", "s3 bucket ls"),
        ("bucket?name=photos", "s3 bucket info photos"),
        ("objects?bucket=photos", "s3 object ls photos"),
        ("access-keys", "s3 key ls"),
        ("keys", "key ls"),
        ("settings", "set"),
        ("services", "cluster service-address"),
    ] {
        let mut last = Default::default();
        let same = std::panic::AssertUnwindSafe(|| {
            wait_until(route, || {
                let (answer, mut printed) = (api.get(route).ok(), rig.json(line));
                printed
                    .as_array_mut()
                    .into_iter()
                    .for_each(|all| all.retain(|one| !route.starts_with("quotas") || one["id"] == 7));
                last = (steady(answer.get("items").unwrap_or(&answer)), steady(&printed));
                last.0 == last.1
            })
        });
        assert!(std::panic::catch_unwind(same).is_ok(), "{}\n{}", last.0, last.1);
    }
    assert_eq!(api.get("image/family?name=a").ok()["snapshots"][0]["children"][0]["name"], "b");
    assert_eq!(api.get("voters").ok()["members"][0]["role"], "leader");
    assert_eq!(api.listed("usage?search=old", "standing"), ["trashed"]);
    api.get("image?name=old").refuses(404, "not_found", "is in the trash");
    rig.ok("fs stop home");
    wait_until("a stopped file system to be no lost cluster", || api.get("locks?name=home").status == 409);
    let document: Value = include_str!("../../../../../../services/api/openapi.json").parse().unwrap();
    assert!(rig.client("").get("openapi.json").ok() == document);
}

#[test]
fn a_listing_comes_in_pages_and_shows_a_change_at_once() {
    let rig = ApiRig::closed(1);
    let (api, user) = (rig.admin(), rig.with_key("user --image vm*"));
    for nth in 1..=7 {
        let (name, who) = (format!("vm{nth}"), if nth % 2 == 0 { &api } else { &user });
        who.post("image/create", json!({"name": name, "pool": "p", "size": 4096 * (1 + nth % 3)})).ok();
        assert_eq!(
            [api.listed("images", "name").pop(), user.listed("images", "name").pop()],
            [Some(name.clone()), Some(name)]
        );
    }
    let (mut names, mut after) = (Vec::new(), Some(String::new()));
    while let Some(place) = after {
        let route = format!("images?sort=-disk_bytes&limit=3&search=VM{place}");
        names.extend(api.listed(&route, "name"));
        after = api.get(&route).ok()["next"].as_str().map(|next| format!("&after={next}"));
    }
    assert_eq!(names, ["vm5", "vm2", "vm7", "vm4", "vm1", "vm6", "vm3"]);
    assert_eq!(api.get("images?search=m3&limit=1").ok()["total"], 1);
    rig.ok("image rename vm1 other");
    wait_until("the user to lose the image", || user.listed("images", "name").len() == 6);
    rig.ok("key replace-rights user --image other");
    wait_until("the user's new rights", || user.get("images").json()["items"][0]["name"] == "other");
    assert_eq!(user.listed("images", "name"), ["other"]);
}

#[test]
fn a_dead_node_is_shown_and_a_lost_cluster_is_said_to_be() {
    use_short_leases();
    let mut rig = ApiRig::closed(3);
    let api = rig.admin();
    assert_eq!(api.get("status").ok()["nodes"][0]["up"], true);
    let tenant = rig.with_key("tenant --all-images");
    tenant.get("session").ok();
    let unseen_tenant = rig.with_key("unseen --all-images");
    let unseen_monitor = rig.with_key("watch --role monitor");
    wait_until("the service to see all nodes", || {
        let rates = api.get("rates").json();
        rates["missing"] == json!([]) && rates["nodes"][2].is_object()
    });

    rig.cluster.fleet.kill(0).unwrap();
    wait_until("the node to be down", || api.get("status").json()["nodes"][0]["up"] == false);
    let nodes = &api.get("status").ok()["nodes"];
    assert!(nodes[0]["down_since_ms"].is_u64() && nodes[1]["down_since_ms"].is_null(), "{nodes}");
    api.post("settings/set", json!({"name": "noout"})).ok();
    rig.cluster.fleet.signal(1, Signal::STOP).unwrap();
    wait_until("the cluster to be lost", || api.get("status").status != 200);
    for route in ["status", "images", "session"] {
        api.get(route).refuses(503, "unreachable", "");
    }

    let findings = &api.get("status").json()["findings"];
    for (index, words) in ["Connection refused", "it may hang", "runs, and is"].into_iter().enumerate() {
        let line = findings[index].as_str().unwrap();
        assert!(line.starts_with(&format!("node {}", index + 1)) && line.contains(words), "{findings}");
    }
    for client in [tenant, unseen_tenant, rig.client("")] {
        assert_eq!(client.get("session").json()["findings"], Value::Null);
    }
    wait_until("a first login to be told what is wrong", || {
        rig.client("").post("session/login", json!({"key": unseen_monitor.key})).json()["findings"].is_array()
    });
    assert_eq!(api.get("/healthz").status, 200);

    rig.cluster.fleet.signal(1, Signal::CONT).unwrap();
    wait_until("the cluster to be back", || api.get("status").status == 200);
}

#[test]
fn a_node_finds_the_pages_of_the_images_in_every_order() {
    let rig = ApiRig::closed(1);
    let api = rig.admin();
    rig.ok("pool create q --pgs 4 --copies 1");
    rig.ok("fs create home --pool p");
    for (name, pool, size) in [("c", "p", 2), ("A", "q", 1), ("e", "p", 1), ("b", "q", 3), ("d", "p", 2)] {
        api.post("image/create", json!({"name": name, "pool": pool, "size": size << 20})).ok();
    }
    for line in ["snap create e@s", "image label b tier=Gold", "trash move d"] {
        rig.ok(line);
    }

    let all = rig.json("image ls --all");
    for field in ["name", "id", "pool_name", "disk_bytes", "created_ms", "snapshot_count", "state"] {
        let mut images = all.as_array().unwrap().clone();
        images.sort_by_key(|it| {
            (it[field].as_u64(), it[field].as_str().map(str::to_owned), it["name"].to_string())
        });

        for sort in [field.to_owned(), format!("-{field}")] {
            let mut names = Vec::new();
            let mut after = Some(String::new());
            while let Some(place) = after {
                let page = api.get(&format!("images?all=true&no_users=true&limit=2&sort={sort}{place}")).ok();
                assert_eq!(page["total"], 5);
                names.extend(page["items"].as_array().unwrap().iter().map(|it| it["name"].clone()));
                after = page["next"].as_str().map(|next| format!("&after={next}"));
            }
            assert_eq!(names, Vec::from_iter(images.iter().map(|it| it["name"].clone())), "{sort}");
            images.reverse();
        }
    }
    assert_eq!(api.listed("images?search=r%3Dgo", "name"), ["b"]);
    assert_eq!(api.listed("images?pool=p", "name"), ["c", "e"]);
    assert_eq!(api.listed(&format!("usage?ids={},999", all[2]["id"]), "name"), ["e"]);
    api.get("usage?ids=x").refuses(400, "invalid", "ids");

    // No view of the console reads the record of an image that it does not show: one that cannot be decoded is in nobody's way.
    let key = drystone::KeySource::file(&rig.secret);
    let contact = admin_cluster::cluster::Contact {
        cluster: Some(rig.cluster.fleet.cluster_flag()),
        key,
        ..Default::default()
    };
    let damaged = meta::txn::put(placement::key::image(wire::ImageId(900)), &"damaged").unwrap();
    contact.connect().unwrap().txn(Vec::new(), vec![damaged]).unwrap();
    api.post("image/create", json!({"name": "f", "pool": "p", "size": 4096})).ok();
    for route in
        ["images", "status", "tasks", "pools", "trash", "file-systems", "explain?subject=pg", "usage?ids=3"]
    {
        api.get(route).ok();
    }

    for name in ["amy", "bob", "bea"] {
        rig.ok(&format!("key create {name} --image {name}*"));
    }
    let tenants = |query: &str| {
        let keys = api.get(&format!("usage/tenants?{query}")).ok()["keys"].clone();
        Vec::from_iter(keys.as_array().unwrap().iter().map(|key| key["name"].as_str().unwrap().to_owned()))
    };
    assert_eq!(tenants("keys=bob,amy"), ["amy", "bob"]);
    assert_eq!(tenants("search=B&largest=1"), ["bea"]);
    assert!(tenants("largest=0").is_empty());
}
