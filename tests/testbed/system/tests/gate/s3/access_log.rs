//! The access log of a service.

use serde_json::{Value, json};
use std::fs;
use std::path::Path;
use testbed_system::s3::http_client::*;
use testbed_system::wait_until;

fn wait_for_lines(file: &Path, count: usize) -> Vec<Value> {
    let text = || fs::read_to_string(file).unwrap_or_default();
    wait_until("the lines", || text().matches('\n').count() >= count);
    text().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn each_request_is_a_line_of_json_without_secrets_also_after_a_rotation() {
    let (mut rig, s3) = start(1);
    let file = rig.cluster.dir.path().join("access.log");
    rig.restart_with(0, "--s3-access-log", &file);

    let key = "日本\n\"}\u{1b}\u{85}\u{2028}";
    let target = format!("/box/{}", escape(key, ""));
    let put = s3.put(&target).body("12345").ok();
    let presigned = s3.get(&target).presign(60);
    S3::new(&rig, 0, None).get(&presigned).ok();
    let swapped = s3_protocol::AccessKey { id: rig.key.secret.clone(), ..rig.key.clone() };
    assert_eq!(S3::new(&rig, 0, Some(&swapped)).get(&target).code(), "InvalidAccessKeyId");

    let lines = wait_for_lines(&file, 3);
    let of = |operation: &str, status: u16| {
        lines.iter().find(|line| line["operation"] == operation && line["status"] == status).unwrap()
    };
    let stored = of("PutObject", 200);
    assert_eq!(
        [&stored["store"], &stored["bucket"], &stored["key"], &stored["user"]],
        ["main", "box", key, "owner"]
    );
    assert_eq!(stored["request_id"], put.header("x-amz-request-id"));
    assert_eq!([&stored["received_bytes"], &of("GetObject", 200)["sent_bytes"]], [5, 5]);
    assert_eq!(of("GetObject", 403)["error"], "InvalidAccessKeyId");

    let text = fs::read_to_string(&file).unwrap();
    let signature = presigned.rsplit_once("Signature=").unwrap().1;
    for absent in [rig.key.secret.as_str(), signature, "\u{1b}", "\u{85}", "\u{2028}"] {
        assert!(!text.contains(absent), "{absent:?} is in {text}");
    }

    fs::rename(&file, file.with_extension("1")).unwrap();
    s3.delete(&target).ok();
    assert_eq!(wait_for_lines(&file, 1)[0]["operation"], "DeleteObject");
}

#[test]
fn each_object_of_a_batch_of_deletions_has_a_line() {
    let (mut rig, s3) = start(1);
    s3.put("/box/kept").ok();
    let file = rig.cluster.dir.path().join("access.log");
    rig.restart_with(0, "--s3-access-log", &file);

    let objects = "<Object><Key>表</Key></Object><Object><Key>kept</Key><ETag>other</ETag></Object>";
    let batch = s3.post("/box?delete").body(format!("<Delete>{objects}<Quiet>true</Quiet></Delete>")).ok();

    let lines = wait_for_lines(&file, 3);
    let outcome = |key: Value| {
        let line = lines.iter().find(|line| line["key"] == key).unwrap();
        assert_eq!([&line["request_id"], &line["user"]], [batch.header("x-amz-request-id"), "owner"]);
        json!([line["operation"], line["status"], line["error"]])
    };
    assert_eq!(outcome(json!("表")), json!(["DeleteObject", 204, null]));
    assert_eq!(outcome(json!("kept")), json!(["DeleteObject", 412, "PreconditionFailed"]));
    assert_eq!(outcome(Value::Null), json!(["DeleteObjects", 200, null]));
}
