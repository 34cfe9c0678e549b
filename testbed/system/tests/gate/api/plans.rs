//! What happens between a plan and its change.

use serde_json::{Value, json};
use testbed_system::api::ApiRig;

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
