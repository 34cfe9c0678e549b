//! What the users of MinIO and Terraform expect.

use testbed_system::run_cases;
use testbed_system::s3::http_client::*;
use testbed_system::s3::rig::S3Rig;

#[test]
fn the_habits_of_clients_are_served() {
    let rig = S3Rig::on(small_cluster(), 1, false);
    run_cases!(
        &rig,
        health_paths_and_the_settings_of_absent_features_answer,
        a_listing_has_storage_classes_and_on_request_the_metadata_that_its_sender_may_read,
        a_rule_without_an_age_keeps_the_newest_versions_and_the_locked_ones,
        a_parameter_in_any_script_becomes_a_header_but_no_line_of_its_own
    );
}

fn health_paths_and_the_settings_of_absent_features_answer(rig: &S3Rig) {
    let s3 = with_bucket(rig, "box");
    let anybody = S3::new(rig, 0, None);
    for path in ["live", "ready", "cluster", "cluster/read"] {
        anybody.get(&format!("/minio/health/{path}")).ok();
    }

    s3.put("/minio").ok();
    s3.put("/minio/health/live").body("an object").ok();
    assert_eq!(s3.get("/minio/health/live").ok().body, b"an object");

    for (subresource, code) in [
        ("accelerate", "200"),
        ("logging", "200"),
        ("notification", "200"),
        ("requestPayment", "200"),
        ("website", "NoSuchWebsiteConfiguration"),
        ("replication", "ReplicationConfigurationNotFoundError"),
        ("encryption", "ServerSideEncryptionConfigurationNotFoundError"),
    ] {
        assert_eq!(s3.get(&format!("/box?{subresource}")).code(), code);
    }
    assert_eq!(s3.put("/box?logging").body("<BucketLoggingStatus/>").code(), "NotImplemented");

    s3.put("/box?notification").body("<NotificationConfiguration/>").ok();
    let queue = "<NotificationConfiguration><QueueConfiguration/></NotificationConfiguration>";
    assert_eq!(s3.put("/box?notification").body(queue).code(), "NotImplemented");

    let page = anybody.get("/").with("accept", "text/html,*/*").send();
    assert!(page.status == 403 && page.text().contains("drystone console"), "{page:?}");
    assert_eq!(s3.get("/minio/health/live").ok().header("x-content-type-options"), "nosniff");

    let tags = "<CreateBucketConfiguration><Tags><Tag><Key>a</Key><Value>b</Value></Tag></Tags></CreateBucketConfiguration>";
    s3.put("/tagged").body(tags).ok();
    assert_eq!(s3.get("/tagged?tagging").ok().all("Value"), ["b"]);
}

fn a_listing_has_storage_classes_and_on_request_the_metadata_that_its_sender_may_read(rig: &S3Rig) {
    let s3 = with_bucket(rig, "listed");
    let headers = [
        ("x-amz-storage-class", "STANDARD_IA"),
        ("x-amz-meta-name", "<Ärger & 日本語>"),
        ("x-amz-tagging", "a=b"),
    ];
    s3.put("/listed/k").with_all(&headers).body("x").ok();
    s3.copy("/listed/k", "/listed/l").ok();

    assert_eq!(s3.get("/listed/k").ok().header("x-amz-storage-class"), "STANDARD_IA");
    let plain = s3.get("/listed?list-type=2").ok();
    assert_eq!(plain.all("StorageClass"), ["STANDARD_IA", "STANDARD"]);
    assert!(plain.all("UserMetadata").is_empty());

    let full = s3.get("/listed?list-type=2&metadata=true").ok();
    assert_eq!(full.all("X-Amz-Meta-Name"), ["&lt;Ärger &amp; 日本語&gt;"; 2]);
    assert_eq!(full.all("UserTags"), ["a=b"; 2]);

    let policy = r#"{"Statement": {"Effect": "Allow", "Principal": "*", "Action": "s3:ListBucket", "Resource": "arn:aws:s3:::listed"}}"#;
    s3.put("/listed?policy").body(policy).ok();
    let listed = S3::new(rig, 0, None).get("/listed?list-type=2&metadata=true").ok();
    assert!(listed.all("Key").len() == 2 && !listed.text().contains("<User"), "{}", listed.text());
}

fn a_rule_without_an_age_keeps_the_newest_versions_and_the_locked_ones(rig: &S3Rig) {
    let s3 = with_bucket(rig, "aged");
    s3.put("/vault").with("x-amz-bucket-object-lock-enabled", "true").ok();
    let put = |body: &str| s3.put("/vault/k").body(body);
    let sizes = || s3.get("/vault?versions").ok().all("Size");
    put("1").with("x-amz-object-lock-legal-hold", "ON").ok();
    for size in 2..=5 {
        put(&"x".repeat(size)).ok();
    }

    let rule = "<LifecycleConfiguration><Rule><Status>Enabled</Status><NoncurrentVersionExpiration>\
        <NewerNoncurrentVersions>2</NewerNoncurrentVersions></NoncurrentVersionExpiration></Rule></LifecycleConfiguration>";
    s3.put("/vault?lifecycle").body(rule).ok();
    testbed_system::wait_until("the scan", || sizes() == ["5", "4", "3", "1"]);

    put("666666").ok();
    assert_eq!(sizes(), ["6", "5", "4", "1"]);

    for _ in 0..6 {
        s3.delete("/vault/k").ok();
    }
    assert_eq!(sizes(), ["6", "5", "1"]);
    assert_eq!(s3.get("/vault?versions").ok().text().matches("<DeleteMarker>").count(), 3);
    assert_eq!(s3.put("/vault?lifecycle").body(rule.replace(">2<", ">0<")).code(), "MalformedXML");
}

fn a_parameter_in_any_script_becomes_a_header_but_no_line_of_its_own(rig: &S3Rig) {
    let s3 = with_bucket(rig, "scripts");
    s3.put("/scripts/k").body("x").ok();
    let get = |value: &str| s3.get(&format!("/scripts/k?response-content-disposition={}", escape(value, "")));

    let value = "attachment; filename=\"日本.txt\"";
    assert_eq!(get(value).ok().header("content-disposition"), value);
    assert_eq!(get("inline\r\nx-other: 1").code(), "InvalidArgument");
}
