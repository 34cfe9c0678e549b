//! A copy by `image send` is the same thing as its source: in its settings, its sharing and its history, and also on the way back.

use admin_cluster::context::Bar;
use admin_cluster::data::transfer::TransferOptions;
use admin_transfer::stream::bandwidth::Bandwidth;
use admin_transfer::stream::local::LocalReceiver;
use admin_transfer::stream::remote::Route;
use admin_transfer::stream::replicate::{SendJob, replicate};
use admin_transfer::stream::retention::RetentionPolicy;
use drystone::OpenMode;
use serde_json::{Value, json};
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::Stopwatch;
use testbed_system::hosts::assert_says;
use testbed_system::sending::{Failure, MIB, Pair, resume_point, script, snapshots, words, write};
use testbed_system::{TestCluster, pattern, use_short_leases, wait_until};

/// Runs `image send`, and returns its report.
#[track_caller]
fn send(from: &TestCluster, to: &TestCluster, arguments: &str) -> Value {
    from.data(&format!("image send {arguments} --to {}", to.fleet.cluster_flag()))
}

#[track_caller]
fn refusal(from: &TestCluster, to: &TestCluster, arguments: &str) -> String {
    from.fails(&words(&format!("image send {arguments} --to {}", to.fleet.cluster_flag())))
}

/// The base and the bytes of each transfer.
fn transfers(report: &Value) -> Value {
    let all = report["transfers"].as_array().unwrap();
    all.iter().map(|transfer| json!([transfer["base"], transfer["data_bytes"]])).collect()
}

fn info(cluster: &TestCluster, image: &str) -> Value {
    cluster.data(&format!("image info {image} --no-space --no-users"))
}

#[track_caller]
fn assert_same(pair: &Pair, image: &str) {
    assert!(pair.here.export(image) == pair.there.export(image), "{image} differs");
}

#[test]
fn settings_stay_dormant_on_a_copy_until_it_is_restored_or_takes_over() {
    let Pair { here, there, .. } = &Pair::new(MIB);
    script(here, "image label i owner=anna; image set i --iops 5000; snap schedule i --every 9000d --keep 2");
    script(here, "fs create home --pool p --quota 1GiB; fs export home --to 10.9.0.0/16 --read-only");
    let settings = |cluster: &TestCluster, image: &str| {
        let mut admin = cluster.admin();
        let image = admin.image(image).unwrap();
        meta::txn::settings::of(&image, &admin.options(image.id).unwrap())
    };

    for (image, restored, dormant) in [
        ("i", "back", json!(["labels", "schedule", "limits"])),
        ("fs/home", "fs/back", json!(["quota", "exports"])),
    ] {
        let backup = send(here, there, image)["transfers"][0]["snapshot"].take();
        assert_eq!(settings(there, image), Default::default());
        let copy = info(there, image);
        assert_eq!(copy["dormant_settings"], dormant);
        assert_eq!([&copy["copy_of"]["image"], &copy["copy_of"]["snapshot"]], [&json!(image), &backup]);

        send(there, here, &format!("{image}@{} --restore --as {restored}", backup.as_str().unwrap()));
        assert_eq!(settings(here, restored), settings(here, image));
    }

    script(here, "image label i tier=gold");
    send(here, there, "i");
    script(there, "image label i owner=bob; image apply-settings i");
    assert_eq!(info(there, "i")["labels"], json!({"owner": "bob", "tier": "gold"}));
    assert_eq!(settings(there, "i").limits.iops, 5000);
    assert_eq!(info(there, "i")["dormant_settings"], json!([]));

    assert_eq!(there.names("image ls"), ["i"]);
    assert_eq!(there.names("image ls --volumes"), ["i", "fs/home"]);
}

#[test]
fn the_copy_of_a_clone_shares_the_copy_of_its_parent() {
    let mut pair = Pair::new(4 * MIB);
    pair.work(0, 4 * MIB);
    let Pair { here, there, .. } = &pair;
    script(here, "snap create i@v1; image clone i@v1 a; image clone i@v1 b; image clone i@v1 flat");
    write(here, "a", 11, MIB, 8192);
    here.client().open("a", OpenMode::ReadWrite).unwrap().discard(2 * MIB, MIB).unwrap();

    assert_eq!(transfers(&send(here, there, "a --parents")), json!([[null, 4 * MIB], ["i@v1", 8192]]));
    assert_eq!(info(there, "a")["parent"]["image"], "i");
    assert_same(&pair, "a");

    // Retention keeps the parent for later clones. One that is smaller than its parent must not show the rest when it grows.
    send(here, there, "i --keep 1");
    script(here, "image resize b --size 1M --shrink --yes");
    assert_eq!(transfers(&send(here, there, "b")), json!([["i@v1", 0]]));
    script(here, "image resize b --size 6M");
    send(here, there, "b");
    assert_same(&pair, "b");

    // The target lacks the nearest ancestor, which has been removed.
    script(here, "snap create a@v2; image clone a@v2 c; snap rm a@v2");
    write(here, "c", 12, 0, 4096);
    assert_eq!(transfers(&send(here, there, "c --parents")), json!([["i@v1", 8192 + 4096]]));
    assert_same(&pair, "c");

    assert_eq!(transfers(&send(here, there, "flat --flatten")), json!([[null, 4 * MIB]]));
    // A backup within the cluster does not depend on its source's parent.
    assert_eq!(transfers(&send(here, here, "flat --as beside")), json!([[null, 4 * MIB]]));

    // After a loss the parent's copy may be wrong, also when its image has been sent again.
    there.run(&format!("meta put {} 1", meta::txn::disks::LOSSES));
    send(here, there, "i");
    script(here, "image clone i@v1 late");
    assert_eq!(transfers(&send(here, there, "late")), json!([[null, 4 * MIB]]));
}

#[test]
fn the_first_stream_of_a_clone_is_resumed_or_replaced() {
    let mut pair = Pair::new(8 * MIB);
    pair.work(0, 8 * MIB);
    script(&pair.here, "image rename i gold; snap create gold@v1; image clone gold@v1 i");
    send(&pair.here, &pair.there, "gold@v1");
    pair.work(0, 5 * MIB);

    assert!(!pair.fail(Failure::Cut(3 * MIB), ""));
    assert_eq!(transfers(&pair.heal(""))[0], json!(["gold@v1", 3 * MIB]));

    assert!(!pair.fail(Failure::Cut(3 * MIB), "--as other"));
    send(&pair.here, &pair.there, "i --as other --flatten");
    assert_eq!(info(&pair.there, "other")["parent"], Value::Null);
    assert!(pair.here.export("i") == pair.there.export("other"));
}

#[test]
fn a_loss_in_another_pool_leaves_backups_incremental_on_both_sides() {
    use_short_leases();
    let other = &TestCluster::with_image(1, MIB);
    let lossy = &TestCluster::start(3);
    let doomed = lossy.fleet.nodes[1].disks[0].display().to_string();
    for disk in lossy.data("disk ls").as_array().unwrap() {
        let class = if disk["path"] == doomed { "scratch" } else { "kept" };
        lossy.run(&format!("disk set {} --class {class}", disk["disk"].as_str().unwrap()));
    }
    script(
        lossy,
        "pool create p --copies 1 --pgs 2 --class kept; pool create scratch --copies 1 --pgs 2 --class scratch",
    );
    lossy.settle();

    lossy.import("vm", &pattern(1, MIB as usize));
    write(other, "i", 2, 0, MIB);
    script(lossy, "image create hit --pool scratch --size 1M");
    let night = || [send(lossy, other, "vm"), send(other, lossy, "i")];
    night();
    send(lossy, other, "hit");

    lossy.run(&format!("disk retire {doomed} --force --accept-data-loss"));
    assert_eq!(lossy.admin().value(meta::txn::disks::LOSSES).unwrap(), Some(1));
    for report in night() {
        assert_eq!([&report["transfers"][0]["data_bytes"], &report["warnings"]], [&json!(0), &json!([])]);
    }

    // The image's own pool was hit.
    script(lossy, "pool set scratch --class kept");
    assert_says(send(lossy, other, "hit")["warnings"][0].as_str().unwrap(), "has given data up");
}

#[test]
fn a_receiver_whose_sender_has_died_does_not_lock_the_copy() {
    let mut pair = Pair::new(6 * MIB);
    pair.heal("");
    let backup = pair.there.export("i");
    // The line stays open and silent, as when the sender's site has lost power.
    let lose_sender = |pair: &mut Pair| {
        pair.work(0, 6 * MIB);
        let mut stalled = pair.stall(3 * MIB, "");
        wait_until("a checkpoint", || resume_point(&pair.there, "i") > 0);
        stalled.sender.kill().unwrap();
        stalled
    };

    let stalled = lose_sender(&mut pair);
    assert_says(&pair.there.fails(&words("image import --cancel i")), "--force");
    pair.there.run("image import --cancel i --force");
    assert!(pair.there.export("i") == backup);
    // What the fenced receiver still gets changes nothing.
    assert!(!stalled.release());
    assert!(pair.there.export("i") == backup);

    let stalled = lose_sender(&mut pair);
    pair.heal("");
    assert!(!stalled.release());
    assert_same(&pair, "i");
}

#[test]
fn a_backup_or_its_clone_is_restored_over_the_damaged_disk_only_on_request() {
    let mut pair = Pair::new(2 * MIB);
    let mut backups = Vec::new();
    for night in 0..2 {
        pair.work(night * MIB, MIB);
        let name = pair.heal("")["transfers"][0]["snapshot"].take();
        backups.push((format!("i@{}", name.as_str().unwrap()), pair.here.export("i")));
    }
    let Pair { here, there, .. } = &pair;
    let [(older, older_bytes), (last, last_bytes)] = &backups[..] else { panic!() };

    script(there, &format!("image clone {last} fixed"));
    write(there, "fixed", 7, 0, 4096);
    write(here, "i", 66, 0, 2 * MIB);
    let damaged = here.export("i");
    for spec in [last, older, "fixed --as i"] {
        assert_says(&refusal(there, here, spec), "--restore");
    }
    assert_eq!(send(there, here, "fixed --parents")["transfers"][0]["data_bytes"], 4096);
    assert!(here.export("i") == damaged);

    script(here, "image label i owner=anna");
    let report = send(there, here, &format!("{last} --restore"));
    assert_eq!(info(here, "i")["labels"], json!({"owner": "anna"}), "the image keeps its own settings");
    assert_eq!(report["transfers"][0]["data_bytes"], 0);
    assert!(here.export("i") == *last_bytes);
    assert!(here.export(&format!("i@{}", report["kept_as"].as_str().unwrap())) == damaged);

    assert_eq!(send(there, here, "fixed --as i")["transfers"][0]["data_bytes"], 4096);
    assert!(here.export("i") == there.export("fixed"));

    send(there, here, &format!("{older} --restore"));
    assert!(here.export("i") == *older_bytes);

    script(here, "image create stranger --pool p --size 1M");
    assert_says(&refusal(there, here, &format!("{last} --restore --as stranger")), "shares no snapshot");

    // The nightly backup continues.
    assert_ne!(send(here, there, "i")["transfers"][0]["base"], Value::Null);
    assert_same(&pair, "i");
}

#[test]
fn a_failback_after_a_split_keeps_the_lost_writes_and_leaves_no_snapshots_behind() {
    let mut pair = Pair::new(MIB);
    pair.heal("");
    pair.heal("");
    let Pair { here, there, .. } = &pair;
    write(here, "i", 1, 0, 4096);
    write(there, "i", 2, 4096, 4096);
    for (from, to) in [(here, there), (there, here)] {
        assert_says(&refusal(from, to, "i"), "and so has the source");
    }

    let kept = send(there, here, "i --restore")["kept_as"].take();
    let backups = snapshots(there, "i");
    send(there, here, "i --keep 1");
    assert_eq!(snapshots(there, "i")[..2], backups[..2], "the way back must not prune the backups");
    assert_same(&pair, "i");

    let last = send(here, there, "i --keep 1")["transfers"][0]["snapshot"].take();
    assert_eq!(json!(snapshots(here, "i")), json!([kept, last]));
    assert_eq!(json!(snapshots(there, "i")), json!([last]));
    assert!(here.export(&format!("i@{}", kept.as_str().unwrap()))[..4096] == pattern(1, 4096));
}

#[test]
fn the_copy_of_a_renamed_source_follows_it() {
    let mut pair = Pair::new(MIB);
    pair.work(0, MIB);
    let Pair { here, there, .. } = &pair;
    send(here, there, "i");
    send(here, there, "i --as second");
    script(here, "image rename i web");

    assert_eq!(send(here, there, "web --dry-run")["transfers"][0]["data_bytes"], 0);
    assert_eq!(there.names("image ls"), ["i", "second"]);
    assert_eq!(send(here, there, "web")["transfers"][0]["data_bytes"], 0);
    assert_eq!(there.names("image ls"), ["web", "second"]);

    assert_eq!(send(here, there, "web --as second")["transfers"][0]["data_bytes"], 0);
    assert_eq!(snapshots(here, "web").len(), 2, "one for each copy");
}

#[test]
fn a_job_pulls_through_a_thread_within_its_bandwidth_and_only_reads_the_source() {
    let mut pair = Pair::new(4 * MIB);
    pair.work(0, 4 * MIB);
    // At this limit the transfer would outlast the job's timeout.
    script(&pair.here, "snap create i@1; snap create i@2; image set i --bandwidth 4KiB");
    let before = pair.here.records();

    let receiver = LocalReceiver::start(&pair.there.admin().contact, |_, _, _, _| Ok(())).unwrap();
    let mut source = pair.here.admin();
    let job = |spec: &str| SendJob {
        backup_job: Some("job:test".into()),
        bandwidth: Some(Bandwidth::new(8 * MIB)),
        timeout: Duration::from_secs(30),
        ..SendJob::new(spec, Route::Local(receiver.clone()))
    };
    let mut pull =
        |job: &SendJob, stop: &Stop| replicate(&mut source, job, TransferOptions::new(&Bar::hidden(), stop));

    let cancelled = Stop::never();
    cancelled.request();
    assert!(matches!(pull(&job("i@1"), &cancelled), Err(admin_cluster::Error::Interrupted)));

    let stopwatch = Stopwatch::start();
    assert_eq!(pull(&job("i@1"), &Stop::never()).unwrap().transfers[0].data_bytes, 4 * MIB);
    assert!(stopwatch.elapsed() >= Duration::from_millis(400));

    let keep = RetentionPolicy { last: 1, ..RetentionPolicy::default() };
    assert_eq!(pull(&SendJob { keep, ..job("i@2") }, &Stop::never()).unwrap().pruned_target, ["1"]);
    assert!(pair.there.export("i@2") == pattern(1, 4 << 20));
    assert_eq!(pair.here.records(), before);
}
