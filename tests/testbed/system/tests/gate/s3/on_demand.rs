//! Stores beyond the services' warm leaders.

use admin_reports::health::ClusterStatus;
use meta::flushes::LeaderRecord;
use placement::files::leader_key;
use s3_protocol::DAY_MS;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use support_os::deadline::wall_ms;
use testbed_system::s3::http_client::{S3, stamp, start};
use testbed_system::s3::rig::{self, S3Rig};
use testbed_system::{LIMIT, TestCluster, binary, libfaketime, pattern, temp_dir, wait_until};

/// The time until the cluster's midnight. On a slow machine that comes before the store is idle, and the test shows less.
const UNTIL_MIDNIGHT_MS: u64 = 12_000;
const OBJECT_BYTES: u64 = 4 << 20;

/// The program, with a clock that is this many seconds ahead.
fn program_ahead(dir: &Path, ahead_s: i64) -> PathBuf {
    let path = dir.join("drystone");
    let script = format!(
        "#!/bin/sh\nLD_PRELOAD='{}' FAKETIME={ahead_s:+} FAKETIME_DONT_FAKE_MONOTONIC=1 exec '{}' \"$@\"\n",
        libfaketime().display(),
        binary().display()
    );
    std::fs::write(&path, script).unwrap();
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).unwrap();
    path
}

#[test]
fn an_idle_store_applies_its_rules_at_midnight_and_is_led_on_first_use() {
    let now_ms = wall_ms();
    let midnight_ms = (now_ms + UNTIL_MIDNIGHT_MS).next_multiple_of(DAY_MS);
    let ahead_s = ((midnight_ms - UNTIL_MIDNIGHT_MS - now_ms) / 1000) as i64;
    let day = stamp(ahead_s + 3600);

    let dir = temp_dir();
    let program = program_ahead(dir.path(), ahead_s);
    let mut cluster = TestCluster::prepared_as(program.clone(), 1, &[]);
    cluster.fleet.start_all().unwrap();
    cluster.run("pool create p --copies 1 --pgs 4");
    let mut rig = S3Rig::of_program(program, cluster, 1, false);
    rig.cluster.run("s3 set main --keep-deleted 1s");

    let s3 = S3::new(&rig, 0, Some(&rig.key));
    let rule = format!(
        "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter><Prefix>old</Prefix></Filter>\
         <Expiration><Date>{}-{}-{}T00:00:00Z</Date></Expiration></Rule></LifecycleConfiguration>",
        &day[..4],
        &day[4..6],
        &day[6..8]
    );

    // The service's own gateway would keep a reservation, and with it the leader.
    let client = rig.client();
    client.block_on(async |store| {
        let bucket = rig::bucket(&store, "box").await;
        rig::put(&store, bucket, "kept", b"text").await.unwrap();
        rig::put(&store, bucket, "old", &pattern(1, OBJECT_BYTES as usize)).await.unwrap();
    });
    client.release();
    drop(client);

    let used_bytes = |rig: &S3Rig| rig.cluster.data("image du")[0]["used_bytes"].as_u64().unwrap();
    let with_object = used_bytes(&rig);
    s3.put("/box?lifecycle").at(ahead_s).body(rule).ok();

    // The new service knows nothing of the store's rule.
    rig.stop(0);
    rig.services[0].flags.extend(["--warm-leaders=0", "--idle-after=1s"].map(str::to_owned));
    rig.start_service(0);

    let mut admin = rig.cluster.admin();
    let is_idle = |status: &ClusterStatus| status.files.stores_idle == 1;
    wait_until("the rule to free the object", || used_bytes(&rig) < with_object - OBJECT_BYTES / 2);
    ClusterStatus::wait_for(&mut admin, "an idle store", LIMIT, is_idle).unwrap();
    assert!(rig.cluster.run("s3 ls").contains("(idle)"));

    assert_eq!(s3.get("/box?list-type=2").at(ahead_s).ok().all("Key"), ["kept"]);
}

#[test]
fn a_stores_leader_announces_the_end_of_an_upload() {
    let (rig, s3) = start(1);
    let mut admin = rig.cluster.admin();
    let record_key = leader_key(admin.image("s3/main").unwrap().id);

    let before_ms = wall_ms();
    s3.begin_upload("/box/k", &[]);
    let expected = before_ms + 1..=wall_ms() + DAY_MS + 60_000;
    wait_until("the date of the upload's check", || {
        let record: Option<LeaderRecord> = admin.value(&record_key).unwrap();
        record.and_then(|record| record.work_due_ms).is_some_and(|due_ms| expected.contains(&due_ms))
    });
}
