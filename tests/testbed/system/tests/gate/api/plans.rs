//! What happens between a plan and its change.

use serde_json::{Value, json};
use std::fs::File;
use std::io::Write;
use std::process::{Command, Stdio};
use testbed_system::api::ApiRig;
use testbed_system::{binary, wait_until};

#[test]
fn a_sealed_plan_is_not_carried_out_on_another_image_snapshot_or_size() {
    let rig = ApiRig::closed(1);
    let api = rig.admin();
    let sealed = |route: &str, body: &Value| {
        let plan = api.post(&format!("{route}?dry_run=true"), body.clone()).ok();
        format!("{route}?wait=60&seal={}", plan["seal"].as_str().unwrap())
    };
    let (create, snap) = ("image create a -p p -s 3M", "snap create a@s");
    rig.ok(create);
    rig.ok(snap);
    for (route, body, meanwhile) in [
        ("snap/rollback", json!({"snapshot": "a@s"}), &["image rename a b", create, snap][..]),
        ("snap/rm", json!({"snapshots": ["a@s"]}), &["snap rename a@s t", snap]),
        ("image/resize", json!({"name": "a", "size": "4M", "shrink": true}), &["image resize a --size 5M"]),
        ("trash/move", json!({"name": "a"}), &["image rename a c", create]),
    ] {
        let stale = sealed(route, &body);
        meanwhile.iter().for_each(|line| drop(rig.ok(line)));
        api.post(&stale, body.clone()).refuses(409, "busy", "changed by somebody else");

        let (fresh, once) = (sealed(route, &body), format!("Idempotency-Key: {route}"));
        rig.ok("image label a other=changes");
        let send = || api.send("POST", &fresh, &[&once], body.to_string().as_bytes()).ok();
        assert_eq!(send(), send());
    }
}

/// A cluster with a store, and in its bucket `box` the object `old/a`.
fn with_object() -> (ApiRig, String) {
    let rig = ApiRig::closed(1);
    let file = rig.cluster.dir.path().join("object");
    std::fs::write(&file, "new").unwrap();

    let put = format!("s3 object put {} box", file.display());
    for line in ["s3 create main --port none", "s3 key create ann", "s3 bucket create box --owner ann"] {
        rig.ok(line);
    }
    rig.ok(&format!("{put} old/a"));
    (rig, put)
}

#[test]
fn a_sealed_plan_destroys_and_opens_no_more_than_it_has_named() {
    let (rig, put) = with_object();
    let api = rig.admin();
    rig.ok("fs create home --export 127.0.0.7");

    for (route, body, meanwhile) in [
        (
            "s3/object-rm",
            json!({"bucket": "box", "key": "old/a"}),
            format!("s3 object put {} box old/a", concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml")),
        ),
        ("s3/object-rm", json!({"bucket": "box", "key": "old/", "recursive": true}), format!("{put} old/b")),
        (
            "s3/object-rm",
            json!({"bucket": "box", "key": "old/a"}),
            "s3 bucket set box --versioning enabled".to_owned(),
        ),
        (
            "s3/object-rm",
            json!({"bucket": "box", "key": "old/a"}),
            "s3 bucket set box --versioning suspended".to_owned(),
        ),
        ("s3/bucket-rm", json!({"name": "box", "with_objects": true}), format!("{put} late")),
        (
            "fs/export",
            json!({"name": "home", "to": ["127.0.0.8"]}),
            "fs export home --to 127.0.0.8 --read-only".to_owned(),
        ),
        ("image/rm", json!({"name": "fs/home", "force": true}), "snap create fs/home@wanted".to_owned()),
        ("snap/purge", json!({"image": "fs/home"}), "snap create fs/home@also".to_owned()),
    ] {
        let plan = api.post(&format!("{route}?dry_run=true"), body.clone()).ok();
        rig.ok(&meanwhile);

        let sealed = api.post(&format!("{route}?wait=60&seal={}", plan["seal"].as_str().unwrap()), body);
        assert_eq!((sealed.status, &sealed.json()["error"]["code"]), (409, &json!("changed")), "{meanwhile}");
    }
    assert_eq!(rig.json("s3 bucket info box")["objects"], 3);
}

#[test]
#[allow(clippy::disallowed_methods, reason = "the terminal of a person")]
fn at_the_prompt_a_plan_that_has_grown_is_shown_again() {
    let (rig, put) = with_object();
    let mut terminal = Command::new("script");
    terminal.args(["-qec", &format!("{} s3 bucket rm box --with-objects", binary().display()), "/dev/null"]);
    terminal.env("DRYSTONE_CLUSTER", rig.cluster.fleet.cluster_flag()).env("DRYSTONE_KEY_FILE", &rig.secret);

    let screen = rig.cluster.dir.path().join("screen");
    let mut child = terminal.stdin(Stdio::piped()).stdout(File::create(&screen).unwrap()).spawn().unwrap();
    let mut keyboard = child.stdin.take().unwrap();
    let shown = || std::fs::read_to_string(&screen).unwrap();

    wait_until("the first question", || shown().matches("[y/N]").count() == 1);
    rig.ok(&format!("{put} late"));
    keyboard.write_all(b"y\n").unwrap();

    wait_until("the second question", || shown().matches("[y/N]").count() == 2);
    assert!(shown().contains("2 objects"), "{}", shown());
    keyboard.write_all(b"n\n").unwrap();
    assert!(!child.wait().unwrap().success());
    assert_eq!(rig.json("s3 bucket info box")["objects"], 2);
}

#[test]
fn a_change_of_a_pool_names_its_scrubs_and_answers_the_warnings_of_its_plan() {
    let rig = ApiRig::closed(1);
    let (api, body) = (rig.admin(), json!({"pool": "p", "deep_scrub": 86400, "min_copies": 1}));
    let plan = api.post("pool/set?dry_run=true", body.clone()).ok();
    assert!(plan["effects"].to_string().contains("deep scrubs: every 86400 h"), "{plan}");
    let head = api.post("pool/set", body).head;
    assert!(head.contains("drystone-note: warning: a write may be acknowledged by a single disk"), "{head}");
}

#[test]
fn a_disk_that_waits_for_its_replacement_stays_in_the_status() {
    let rig = ApiRig::closed(3);
    let api = rig.admin();
    let disk = api.listed("disks", "disk").remove(2);
    api.post("disk/retire", json!({"disk": disk, "force": true, "for_replacement": true})).ok();
    let notes = api.get("status").ok()["notes"].to_string();
    assert!(notes.contains(&format!("drystone disk replace {disk} NEW")), "{notes}");
}
