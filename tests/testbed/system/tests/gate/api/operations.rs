//! Every operation has a plan that changes nothing, a dry run that refuses what it would, and a command that does the same.

use clap::Parser;
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;
use std::io::Write;
use std::process::Command;
use testbed_system::api::{ApiRig, Client, timeless};
use testbed_system::hints::mistake_in;
use testbed_system::{binary, pattern, said, wait_until};

/// The status of each step, its route and its body. A step with `-` in front is only planned.
const EVERYDAY: &str = include_str!("everyday.steps");

const OTHERS: &str = include_str!("others.steps");

fn steps(text: &str) -> impl Iterator<Item = (i32, &str, Value)> {
    text.trim().lines().map(|line| {
        let [status, route, body] = Vec::from_iter(line.splitn(3, ' '))[..] else { panic!("{line}") };
        (status.parse().unwrap(), route, body.parse().unwrap())
    })
}

/// As a shell divides it.
fn words(command: &str) -> Vec<String> {
    let output = Command::new("sh").arg("-c").arg(format!(r"printf '%s\0' {command}")).output().unwrap();
    String::from_utf8(output.stdout).unwrap().split_terminator('\0').map(str::to_owned).collect()
}

/// Plans a step, takes it, and returns its command and its result if it has them.
fn take(api: &Client, (status, route, body): (i32, &str, Value)) -> Option<(String, Value)> {
    let changes = || api.get("log?key=anna&limit=1").ok()["total"].clone();
    let (before, planned) = (changes(), api.post(&format!("{route}?dry_run=true"), body.clone()));
    let plan = planned.json();
    assert_eq!(i32::from(planned.status), status.abs(), "{route} {body}: {plan}");
    // A change that does nothing keeps the next read from getting a shared answer.
    api.post("meta/confirm", json!({})).ok();
    assert_eq!(changes(), before, "the dry run of {route} has changed something");
    if let Some(command) = plan["command"].as_str() {
        assert!(
            plan["what"] != "" && plan["effects"].is_array() && !command.contains("long secret"),
            "{plan}"
        );
        cli::cmd::Cli::try_parse_from(words(command)).unwrap_or_else(|why| panic!("{command}: {why}"));
    }
    let done = (status > 0).then(|| api.post(route, body.clone()))?;
    let (result, kind) = (done.json(), &plan["error"]["kind"]);
    assert_eq!(
        (i32::from(done.status), &result["error"]["kind"]),
        (status, kind),
        "{route} {body}: {result}"
    );
    Some((plan["command"].as_str()?.to_owned(), result))
}

#[test]
fn the_printed_command_does_the_same_to_another_cluster() {
    let (rig, twin) = (ApiRig::closed(1), ApiRig::closed(1));
    let api = rig.admin();
    for (command, result) in steps(EVERYDAY).filter_map(|step| take(&api, step)) {
        let output = twin.command("--json").args(&words(&command)[1..]).output().unwrap();
        assert!(output.status.success(), "{command}: {}", said(&output));
        let [printed, answered] =
            [serde_json::from_slice(&output.stdout).unwrap(), result].map(|mut answer: Value| {
                // The leader gives a new pool its classes, and removes a move's hidden snapshots, just before or after the answer.
                for (words, field) in [(" pool create ", "classes"), (" image move ", "snapshot_count")] {
                    if let Some(fields) = answer.as_object_mut().filter(|_| command.contains(words)) {
                        fields.remove(field);
                    }
                }
                timeless(&answer)
            });
        assert_eq!(printed, answered, "{command}");
    }
    for line in ["image ls --all", "snap ls", "set"] {
        testbed_system::wait_until(line, || timeless(&rig.json(line)) == timeless(&twin.json(line)));
    }
}

fn changes() -> Vec<(String, Value)> {
    let document: Value = include_str!("../../../../../../services/api/openapi.json").parse().unwrap();
    let all = document["paths"]
        .as_object()
        .unwrap()
        .iter()
        .map(|(path, it)| (path.replace("/api/v1/", ""), it["post"].clone()));
    all.filter(|(_, it)| it["parameters"].to_string().contains("dry_run")).collect()
}

#[test]
fn every_operation_is_planned_and_carried_out() {
    let stepped = BTreeSet::from_iter(steps(EVERYDAY).chain(steps(OTHERS)).map(|(_, route, _)| route));
    let left = Vec::from_iter(
        changes().into_iter().map(|(route, _)| route).filter(|route| !stepped.contains(route.as_str())),
    );
    assert_eq!(
        left,
        [
            "backup/create",
            "backup/demote",
            "backup/drill",
            "backup/promote",
            "backup/restore",
            "backup/rm",
            "backup/run",
            "backup/set",
            "image/import",
            "image/send",
            "s3/object-get",
            "s3/object-put"
        ],
        "these have tests of their own"
    );
    let rig = ApiRig::closed(3);
    let api = rig.admin();
    for step in steps(&OTHERS.replace("DISK", &api.listed("disks", "disk")[2])) {
        take(&api, step);
    }
}

#[test]
fn every_field_has_its_flag() {
    for (route, it) in changes() {
        let body =
            it["requestBody"]["content"]["application/json"]["schema"]["properties"].as_object().cloned();
        let query = it["parameters"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|one| Some((one["name"].as_str()?.to_owned(), one["schema"].clone())));
        let example = |(name, schema): (String, Value)| match schema["type"].to_string() {
            kind if kind.contains("boolean") => (name, json!(true)),
            _ => (name, json!("1")),
        };
        // One at a time, as some exclude each other.
        for field in body.into_iter().flatten().chain(query).map(example).filter(|(name, _)| name != "level")
        {
            let fields = Map::from_iter(
                [("level".to_owned(), json!("rack"))]
                    .into_iter()
                    .filter(|_| field.0 == "label")
                    .chain([field.clone()]),
            );
            assert_eq!(mistake_in(&words(&api::command_of(&route, &fields).unwrap())[1..]), None, "{route}");
        }
    }
}

#[test]
fn data_flows_through_bodies_and_a_cut_one_leaves_no_image() {
    let rig = ApiRig::closed(1);
    let (api, data) = (rig.admin(), pattern(1, 3 << 20));
    let plan = api.send("POST", "image/import?name=a&pool=p&dry_run=true", &[], &[]).ok();
    assert_eq!(plan["command"], "drystone image import - a --pool p");
    assert_eq!(api.send("POST", "image/import?name=a&pool=p", &[], &data).ok()["total_bytes"], data.len());
    api.send("POST", "image/import?name=a&pool=p&raw=true", &[], &data).refuses(409, "exists", "image");
    let exported = api.post("image/export", json!({"name": "a", "skip_lost": true}));
    assert!(exported.is_whole && exported.body == data);
    assert_eq!(api.get("tasks/own?search=export").ok()["items"][0]["result"]["lost"], json!([]));
    api.post("image/export", json!({"name": "b"})).refuses(404, "not_found", "'b'");
    api.post("snap/create", json!({"snapshots": ["a@s"]})).ok();
    let stream = api.post("image/export", json!({"name": "a@s", "stream": true})).body;
    api.send("POST", "image/import?name=b&pool=p", &[], &stream).ok();
    assert!(api.post("image/export", json!({"name": "b@s"})).body == data);

    let mut cut = api.begin("POST", "image/import?name=c&pool=p", &["Content-Length: 9000000"]);
    cut.write_all(&data).unwrap();
    wait_until("the import to begin", || api.listed("images?search=c", "state") == ["importing"]);
    drop(cut);
    wait_until("the import to end", || api.listed("tasks/own?search=import", "state") == ["cancelled"]);
    assert_eq!(api.listed("images", "name"), ["a", "b"]);

    // More than all buffers hold, so that it is still running when it is cancelled.
    api.post("image/create", json!({"name": "large", "pool": "p", "size": "1T"})).ok();
    let body = r#"{"name": "large"}"#;
    let mut download = api.begin("POST", "image/export", &[&format!("Content-Length: {}", body.len())]);
    download.write_all(body.as_bytes()).unwrap();
    download.peek(&mut [0]).unwrap();
    api.post(&format!("tasks/own/{}/cancel", api.listed("tasks/own?search=running", "id")[0]), json!({}))
        .ok();
    let download = testbed_system::api::Answer::read(download);
    assert!(download.status == 200 && !download.is_whole);
}

#[test]
fn only_an_administrator_has_the_service_send_an_image() {
    let (rig, target) = (ApiRig::closed(1), ApiRig::closed(1));
    let (api, user) = (rig.admin(), rig.with_key("user --all-images"));
    user.post("image/create", json!({"name": "a", "pool": "p", "size": "1M"})).ok();
    let to = target.cluster.fleet.cluster_flag();
    let body =
        json!({"image": "a", "to": to, "to_key": target.ok("key create copies --all-images"), "as": "b"});
    for route in ["image/send", "image/send?dry_run=true"] {
        user.post(route, body.clone()).refuses(403, "denied", "administrator");
    }
    api.post("image/send", json!({"image": "a", "to": to, "via": binary()})).refuses(
        400,
        "invalid",
        "unknown field `via`",
    );
    let plan = api.post("image/send?dry_run=true", body.clone()).ok();
    assert_eq!(plan["command"], format!("drystone image send a --to-key-file FILE --as b --to {to}"));
    assert_eq!(target.json("image ls"), json!([]));
    assert_eq!(api.post("image/send", body).ok()["target"], "b");
    assert_eq!(target.json("image ls")[0]["name"], "b");
    // The target's refusal is not that of the caller's key.
    api.post("image/send", json!({"image": "a", "to": to})).refuses(403, "denied", "key");
}

#[test]
fn a_backup_job_is_managed_through_the_service() {
    let [rig, source] = [(); 2].map(|()| ApiRig::closed(1));
    let [api, remote] = [&rig, &source].map(ApiRig::admin);
    source.ok("image create a --pool p --size 1M");
    let address = source.cluster.fleet.cluster_flag();

    let job =
        json!({"name": "j", "from": address, "from_key": source.ok("key create offsite --role backup")});
    let plan = api.post("backup/create?dry_run=true", job.clone()).ok();
    assert!(plan["command"].as_str().unwrap().contains("--from-key-file FILE"), "{plan}");

    let restore = json!({"job": "j", "as": "b", "to": address, "to_key": remote.key});
    api.post("backup/create", job).ok();
    api.post("backup/set", json!({"name": "j", "keep": 3, "daily": "none"})).ok();
    api.post("backup/run", json!({"name": "j"})).ok();
    api.post("backup/drill", json!({"job": "j", "prefix": "drill-"})).ok();
    api.post("backup/restore", restore).ok();
    remote.post("backup/demote", json!({})).ok();
    api.post("backup/promote", json!({"job": "j"})).ok();
    api.post("backup/rm", json!({"name": "j"})).ok();
    rig.ok("image resize a --size 2M");
}
