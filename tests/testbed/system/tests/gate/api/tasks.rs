//! Long work, and requests that are repeated.

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use std::io::{Read, Write};
use testbed_system::api::{Answer, ApiRig};
use testbed_system::{use_short_leases, wait_until};

#[test]
fn a_request_with_the_same_key_takes_effect_once() {
    let rig = ApiRig::closed(1);
    let (api, other) = (rig.admin(), rig.with_key("other --all-images"));
    api.post("image/create", json!({"name": "a", "pool": "p", "size": "1M"})).ok();
    let grow = |who: &testbed_system::api::Client, by: &str| {
        who.send(
            "POST",
            "image/resize?wait=60",
            &["Idempotency-Key: 1"],
            json!({"name": "a", "size": by}).to_string().as_bytes(),
        )
    };
    std::thread::scope(|scope| {
        let all = [(); 8].map(|()| scope.spawn(|| grow(&api, "+1M").ok()));
        all.into_iter().for_each(|one| assert_eq!(one.join().unwrap()["disk_bytes"], 2 << 20));
    });
    assert_eq!(grow(&api, "+1M").ok()["disk_bytes"], 2 << 20);
    grow(&api, "+2M").refuses(400, "invalid", "given to another request");
    assert_eq!(grow(&other, "+1M").ok()["disk_bytes"], 3 << 20, "each key has its own");
}

#[test]
fn an_answer_has_the_warnings_of_the_command() {
    let rig = ApiRig::closed(1);
    let answer = rig.admin().post("node/drain", json!({"node": 1, "partial": true}));
    assert!(
        answer.status == 200 && answer.head.contains("drystone-note: warning: cannot drain"),
        "{}",
        answer.head
    );
}

#[test]
fn long_work_is_a_task_that_can_be_watched_and_cancelled() {
    use_short_leases();
    let mut rig = ApiRig::closed(3);
    let (api, other) = (rig.admin(), rig.with_key("other --role admin"));
    let task = api.post("image/create?wait=0", json!({"name": "a", "pool": "p", "size": "1M"}));
    assert!(task.status == 202 && task.head.contains("location: /api/v1/tasks/own/"));
    let end = api.end_of(&task.json());
    assert!(
        end["state"] == "done"
            && end["result"]["name"] == "a"
            && end["text"].as_str().unwrap().contains("created"),
        "{end}"
    );
    let again = api.post("image/create?wait=0", json!({"name": "a", "pool": "p", "size": "1M"}));
    assert_eq!(api.end_of(&again.json())["error"]["kind"], "exists");

    let scrub = || api.send("POST", "pg/repair?wait=0", &["Idempotency-Key: s"], br#"{"pool": "p"}"#);
    let (task, mut seen) = (scrub().json(), json!(null));
    assert_eq!(scrub().json()["id"], task["id"]);
    wait_until("progress", || {
        seen = api.get(&format!("tasks/own/{}", task["id"].as_str().unwrap())).ok();
        seen["progress"]["total"] == 4 || seen["state"] == "done"
    });
    assert_eq!(api.end_of(&task)["state"], "done");

    // This waits for the node that is down.
    rig.cluster.fleet.kill(2).unwrap();
    wait_until("the node to be down", || api.get("status").json()["nodes"][2]["up"] == false);
    let change = |name: &str| {
        api.send(
            "POST",
            "cluster/new-secret?wait=1",
            &[&format!("Idempotency-Key: {name}")],
            br#"{"wait": 3600}"#,
        )
    };
    let (first, second) = (change("d"), change("d"));
    assert_eq!((first.status, second.status, &first.json()["id"]), (202, 202, &second.json()["id"]));
    let route = format!("tasks/own/{}", first.json()["id"].as_str().unwrap());
    wait_until("it to say why", || api.get(&route).ok()["notes"].to_string().contains("waiting for node 3"));
    other.post(&format!("{route}/cancel"), json!({})).refuses(404, "not_found", "task");
    api.post(&format!("{route}/cancel"), json!({})).ok();
    let end = api.end_of(&first.json());
    assert!(end["state"] == "cancelled" && end["error"]["hint"].to_string().contains("continues"), "{end}");
    assert_eq!(
        api.get("status").ok()["access"]["secret_change"]["down"],
        json!([3]),
        "the cluster continues"
    );

    assert_eq!(change("e").status, 202);
    kill_process(Pid::from_child(&rig.service.process.child), Signal::TERM).unwrap();
    assert!(rig.service.process.child.wait().unwrap().success());
}

#[test]
fn a_request_that_never_reached_the_cluster_is_tried_again() {
    use_short_leases();
    let mut rig = ApiRig::closed(1);
    let (api, body) = (rig.admin(), br#"{"name": "a", "pool": "p", "size": "1M"}"#);
    // Its key is checked while the node lives, and its body comes afterwards.
    let headers = ["Idempotency-Key: 1", "Expect: 100-continue", &format!("Content-Length: {}", body.len())];
    let (mut first, mut go_on) = (api.begin("POST", "image/create?wait=60", &headers), [0; 25]);
    first.read_exact(&mut go_on).unwrap();
    assert_eq!(&go_on, b"HTTP/1.1 100 Continue\r\n\r\n");
    rig.cluster.fleet.kill(0).unwrap();
    first.write_all(body).unwrap();
    assert_eq!(Answer::read(first).status, 503);

    rig.cluster.fleet.start_all().unwrap();
    wait_until("it to be done", || {
        api.send("POST", "image/create?wait=60", &headers[..1], body).status == 200
    });
}
