//! The S3 key and the buckets that a container is given.

use super::rig::{LAST_LINE, User};
use s3_protocol::AccessKey;
use testbed_system::pages::{blocks, read};
use testbed_system::s3::http_client::S3;

/// The variables of the manual's compose file, as `NAME=VALUE`.
fn compose_variables() -> Vec<String> {
    let page = read("docs/start/s3-minio.md");
    let lines = blocks(&page, "yaml")[0].lines().map(str::trim);
    lines.filter(|line| line.starts_with("DRYSTONE_")).map(|line| line.replace(": ", "=")).collect()
}

#[test]
fn the_compose_file_gives_a_key_and_buckets_and_a_changed_key_revokes_the_old_one() {
    let user = User::new();
    let variables = compose_variables().join(" ");
    let start = |changes: &str| {
        let script = format!("{variables} {changes} exec \"$DRYSTONE\" start data --size 1GiB $FLAGS");
        user.spawn(&script).until(LAST_LINE)
    };
    // The node is at 127.0.0.1, so only the wildcard answers at this address.
    let client = |id: &str, secret: &str| S3 {
        address: ([127, 0, 0, 2], user.ports[2]).into(),
        key: Some(AccessKey { id: id.to_owned(), secret: secret.to_owned(), ..AccessKey::default() }),
    };

    let running = start("");
    let first = client("app", "change-this-secret");
    assert_eq!(first.get("/").ok().all("Name"), ["backups", "uploads"]);
    first.put("/uploads/k").body("kept").ok();
    assert!(!(running.stdout() + &running.stderr()).contains("change-this-secret"));
    assert_eq!(user.ok(". data/env; rclone -q cat drystone:uploads/k"), "kept");
    assert!(user.ok(". data/env; \"$DRYSTONE\" s3 info").contains("dialect minio"));
    running.interrupt();

    let running = start("DRYSTONE_START_SECRET_KEY=another-secret DRYSTONE_START_BUCKETS=uploads,logs");
    let second = client("app", "another-secret");
    assert_eq!(first.get("/").code(), "SignatureDoesNotMatch");
    assert_eq!(second.get("/").ok().all("Name"), ["backups", "logs", "uploads"]);
    running.interrupt();

    std::fs::write(user.path("secret"), "from-a-file\n").unwrap();
    let _running =
        start("DRYSTONE_START_ACCESS_KEY=next DRYSTONE_START_SECRET_KEY= DRYSTONE_START_SECRET_FILE=secret");
    assert_eq!(second.get("/").code(), "InvalidAccessKeyId");
    assert_eq!(client("next", "from-a-file").get("/uploads/k").ok().text(), "kept");
}

#[test]
fn a_wrong_key_or_bucket_is_refused_before_anything_is_written() {
    let user = User::new();
    for (variables, words) in [
        ("DRYSTONE_START_ACCESS_KEY=app", "its secret is missing"),
        ("DRYSTONE_START_SECRET_KEY=long-enough", "its id is missing"),
        ("DRYSTONE_START_ACCESS_KEY=app DRYSTONE_START_SECRET_KEY=short", "its secret is one line of 8"),
        ("DRYSTONE_START_BUCKETS=good,Bad", "make bucket \"Bad\""),
    ] {
        user.fails(
            &format!("{variables} exec timeout 20 \"$DRYSTONE\" start data --size 1GiB $FLAGS"),
            words,
        );
        assert!(!user.path("data").exists());
    }
}
