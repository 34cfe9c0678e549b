//! The steps of docs/operate/repair.md, after a page of names and a block of data have decayed. These tests need root.

use super::volume_rescue::Rescued;
use admin_cluster::own_snapshots::take_snapshot_for;
use admin_operations::repair_lock::RepairLock;
use demo::fleet::send_signal;
use drystone::OpenMode;
use meta::txn::edit::SnapshotPurpose;
use rustix::fs::XattrFlags;
use rustix::process::{Pid, Signal};
use s3_protocol::{Condition, Details, ObjectData, ObjectName, Op, StoredVersion};
use serde_json::Value;
use std::fs;
use std::process::Stdio;
use std::time::Duration;
use support_os::deadline::Deadline;
use testbed_system::files::mounted::Mounted;
use testbed_system::files::rig::Rig;
use testbed_system::restoring::wait_for_catalogues_of;
use testbed_system::s3::http_client::{small_cluster, stamp, start};
use testbed_system::s3::rig::{S3Rig, bucket};
use testbed_system::{LIMIT, TestCluster, damage, libfaketime, pattern, said, use_short_leases, wait_until};
use volume_client::{ClientConfig, EventLoop, stored_ranges};

const NAMES: usize = 100;
/// The name whose page is lost.
const VICTIM: usize = 50;
const NAMES_PER_PAGE_MAX: usize = 20;
/// So many rows of this size make the log start over. All earlier names are then only in the database.
const FILLER_ROWS: u64 = 300;
const FILLER_BYTES: usize = 30_000;

fn name(index: usize) -> String {
    format!("name-{index:03}-{}", "x".repeat(200))
}

fn film() -> Vec<u8> {
    pattern(1 << 20, 20_000)
}

/// Damages the volume while nothing runs, and rescues it for comparison. The service stays down.
fn decay(rig: &mut Rig, image: &str) -> Rescued {
    wait_for_catalogues_of(&rig.cluster, 0..1);
    rig.stop(0);
    rig.cluster.fleet.stop_all().unwrap();
    damage::spoil_page_of_names(&rig.cluster.fleet.nodes[0], &name(VICTIM));
    damage::spoil(&rig.cluster, &film());

    let rescued = Rescued::from(&rig.cluster, &[0], image);
    assert_eq!(rescued.outcome["repaired"], true);
    rig.cluster.start_node(0);
    rescued
}

fn failing_check(cluster: &TestCluster, kind: &str, volume: &str) -> Value {
    let output = cluster.command(&[kind, "check", volume, "--json"]).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{}", said(&output));
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", said(&output)))
}

/// Lets a repair run in small steps, and kills it as soon as it has reached a point.
fn kill_a_repair(cluster: &TestCluster, kind: &str, volume: &str, mut is_reached: impl FnMut() -> bool) {
    const STEP: Duration = Duration::from_micros(500);

    let mut child =
        cluster.command(&[kind, "repair", volume, "--yes"]).stdout(Stdio::null()).spawn().unwrap();
    let deadline = Deadline::after(LIMIT);
    while !is_reached() && !deadline.passed() && child.try_wait().unwrap().is_none() {
        send_signal(Pid::from_child(&child), Signal::CONT).unwrap();
        std::thread::park_timeout(STEP);
        send_signal(Pid::from_child(&child), Signal::STOP).unwrap();
    }
    child.kill().and_then(|()| child.wait()).unwrap();
    assert!(is_reached(), "the repair was not cut off");
}

/// Kills a repair as soon as it has marked the image's header.
fn kill_a_rebuild(cluster: &TestCluster, kind: &str, volume: &str) {
    let client = cluster.client();
    let image = client.open(&format!("{kind}/{volume}"), OpenMode::ReadOnly).unwrap();
    let header = || {
        let mut block = vec![0; 4096];
        image.read_at(0, &mut block).unwrap();
        block
    };
    let sound = header();

    kill_a_repair(cluster, kind, volume, || header() != sound);
}

fn refuse_without_room(cluster: &TestCluster, repair: &str) {
    cluster.run("set nearfull 1%");
    cluster.run("set backfillfull 1%");
    cluster.refuses(repair, "full", "below backfillfull");
    cluster.run("set backfillfull 90%");
    cluster.run("set nearfull 85%");

    cluster.run("pool set p --quota 4K");
    cluster.refuses(repair, "full", "the quota of pool p leaves");
    cluster.run("pool set p --quota none");
}

/// A repair that meets a full pool leaves the volume as it was before the first attempt.
fn undo_in_a_full_pool(cluster: &TestCluster, kind: &str, volume: &str) {
    let mut admin = cluster.admin();
    let image = admin.image(&format!("{kind}/{volume}")).unwrap();
    kill_a_rebuild(cluster, kind, volume);

    for threshold in ["nearfull", "backfillfull", "full"] {
        cluster.run(&format!("set {threshold} 1%"));
    }
    wait_until("the pool to be full", || admin.is_full(image.pool).unwrap());
    wait_until("the killed repair's lock to end", || RepairLock::acquire(&admin, &image).is_ok());
    cluster.refuses(&format!("{kind} repair {volume} --yes"), "full", "the repair is undone");
    assert!(!admin.options(image.id).unwrap().fs.stopped);
    assert!(
        !admin.snapshots(image.id).unwrap().iter().any(admin_cluster::files::repairs::is_repair_snapshot)
    );

    for (threshold, percent) in [("full", 95), ("backfillfull", 90), ("nearfull", 85)] {
        cluster.run(&format!("set {threshold} {percent}%"));
    }
    wait_until("room", || !admin.is_full(image.pool).unwrap());
}

/// From the warning to the check that names the damaged file. Returns the repair's report.
fn repair(cluster: &TestCluster, kind: &str, volume: &str, damaged: &str) -> Value {
    wait_until("the warning", || cluster.run("status").contains(&format!("drystone {kind} repair")));
    cluster.run("pg scrub --deep --pool p");
    wait_until("the bad block of data", || cluster.run("status").contains(&format!("drystone {kind} check")));
    assert_eq!(failing_check(cluster, kind, volume)["damaged_names"], true);

    let snapshots = || cluster.run(&format!("snap ls {kind}/{volume}")).matches("repair-").count();
    refuse_without_room(cluster, &format!("{kind} repair {volume} --yes"));
    cluster.run(&format!("{kind} repair {volume} --dry-run"));
    assert_eq!(snapshots(), 0);

    // This is all that a repair leaves if it is killed before its first write. Its name does not matter.
    let mut admin = cluster.admin();
    let image = admin.image(&format!("{kind}/{volume}")).unwrap();
    take_snapshot_for(&mut admin, image.id, "leftover".into(), 1, SnapshotPurpose::Repair).unwrap();
    assert!(cluster.fails(&[kind, "repair", volume, "--finish", "--yes"]).contains("still damaged"));

    let lock = RepairLock::acquire(&admin, &image).unwrap();
    assert!(cluster.fails(&[kind, "repair", volume, "--yes"]).contains("another repair is running"));
    assert_eq!(snapshots(), 0);
    drop(lock);

    kill_a_repair(cluster, kind, volume, || admin.options(image.id).unwrap().fs.stopped);
    kill_a_rebuild(cluster, kind, volume);
    assert!(cluster.run("status").contains("has an unfinished repair"));
    let report = cluster.data(&format!("{kind} repair {volume} --yes"));
    assert!(report["repaired"] == true && report["lost_commits"] == false, "{report}");
    assert_eq!(snapshots(), 1);

    let options = cluster.admin().options(image.id).unwrap();
    assert!(!options.fs.stopped && options.labels.is_empty());
    wait_until("the advice to end", || !cluster.run("status").contains("repair --dry-run"));

    let checked = failing_check(cluster, kind, volume);
    assert!(checked["damaged_names"] == false && checked["damaged_count"] == 1, "{checked}");
    assert_eq!(checked["damaged"][0]["name"], damaged);

    // Lost data alone is no reason to rebuild the names.
    assert_eq!(cluster.data(&format!("{kind} repair {volume} --yes"))["repaired"], false);
    report
}

/// A list of stored data that needs many scans is the same as from one.
fn assert_scans_agree(cluster: &TestCluster, snapshot: &str) {
    let mut event_loop = EventLoop::start(&ClientConfig::new(cluster.fleet.controls(), "test")).unwrap();
    let image = event_loop.open(snapshot, OpenMode::ReadOnly, &|| true).unwrap();
    let [whole, windowed] = [usize::MAX, 2]
        .map(|objects| stored_ranges(&mut event_loop, image, objects, &|| true).unwrap().unwrap());
    assert!(whole.len() > 4 && whole == windowed);
}

/// From the restored files to a cluster without warnings.
fn finish(cluster: &TestCluster, kind: &str, volume: &str) {
    cluster.run(&format!("{kind} check {volume}"));
    cluster.fails(&[kind, "check", volume, "--free"]);

    // A person's snapshot is left alone, whatever its name.
    let own = format!("{volume}@repair-20200101-000000");
    cluster.run(&format!("snap create {kind}/{own}"));
    cluster.run(&format!("{kind} repair {volume} --finish --yes"));
    cluster.run(&format!("{kind} check {volume} --free"));
    assert_scans_agree(cluster, &format!("{kind}/{own}"));
    cluster.run(&format!("snap rm {kind}/{own} --yes"));
    damage::await_problems(cluster, &[]);
}

#[test]
fn a_file_system_goes_from_the_warning_to_the_restored_files() {
    use_short_leases();
    let cluster = small_cluster();
    cluster.settle();
    cluster.run("fs create home --pool p");
    let mut rig = Rig::on(cluster, None, 1);
    let mount = Mounted::new(&rig.cluster, "home", "mount", &[]);
    let letters = mount.at("letters");
    let path = |index: usize| letters.join(name(index));

    fs::write(mount.at("film"), film()).unwrap();
    fs::create_dir(mount.at("letters")).unwrap();
    (0..NAMES).for_each(|index| fs::write(path(index), index.to_string()).unwrap());
    for seed in 0..FILLER_ROWS {
        rustix::fs::setxattr(
            mount.at("letters"),
            "user.filler",
            &pattern(seed, FILLER_BYTES),
            XattrFlags::empty(),
        )
        .unwrap();
    }

    let rescued = decay(&mut rig, "fs/home");
    rescued.assert_damaged("film", &film());
    assert_eq!(rescued.outcome["whole"], NAMES);

    rig.start_service(0);
    wait_until("the mount's cached name to expire", || fs::read(path(VICTIM)).is_err());
    assert_eq!(fs::read(path(VICTIM)).unwrap_err().raw_os_error(), Some(libc::EIO));
    assert_eq!(fs::read(path(0)).unwrap(), b"0");

    // The rollback ends mounts.
    drop(mount);
    undo_in_a_full_pool(&rig.cluster, "fs", "home");
    let mount = Mounted::new(&rig.cluster, "home", "mount", &[]);
    assert_eq!(fs::read(path(VICTIM)).unwrap_err().raw_os_error(), Some(libc::EIO));
    assert_eq!(fs::read(path(0)).unwrap(), b"0");

    let report = repair(&rig.cluster, "fs", "home", "/film");
    let nameless = Vec::from_iter(fs::read_dir(mount.at("lost+found/letters")).unwrap().map(Result::unwrap));
    assert_eq!(report["nameless"], nameless.len());
    assert!((1..=NAMES_PER_PAGE_MAX).contains(&nameless.len()));
    for entry in nameless {
        let text = fs::read_to_string(entry.path()).unwrap();
        assert_eq!(rescued.read(entry.path().strip_prefix(&mount.path).unwrap()), text.as_bytes());
        fs::rename(entry.path(), path(text.parse().unwrap())).unwrap();
    }

    assert_eq!(fs::read(mount.at("film")).unwrap_err().raw_os_error(), Some(libc::EIO));
    fs::write(mount.at("film"), film()).unwrap();
    finish(&rig.cluster, "fs", "home");

    assert!(fs::read(mount.at("film")).unwrap() == film());
    (0..NAMES).for_each(|index| assert_eq!(fs::read_to_string(path(index)).unwrap(), index.to_string()));
}

fn fill_the_log(rig: &S3Rig) {
    rig.client().block_on(async |store| {
        let other = bucket(&store, "other").await;
        for seed in 0..FILLER_ROWS {
            let headers = vec![("filler".to_owned(), pattern(seed, FILLER_BYTES))];
            let put = |extent| Op::Put {
                name: ObjectName::new(other, "filler"),
                data: ObjectData { extent, md5: [0; 16], checksum: None },
                details: Details { headers: headers.clone(), ..Details::default() },
                condition: Condition::default(),
            };
            let _: StoredVersion = store.writer(0).await.unwrap().commit(put).await.unwrap();
        }
    });
}

#[test]
fn a_slow_clock_of_the_caller_ends_no_lost_retention() {
    const DAY_S: i64 = 86_400;
    const LAST_OVERFLOW_PAGE: [u8; 4] = [0; 4];

    use_short_leases();
    let (mut rig, s3) = start(1);
    s3.put("/safe").with("x-amz-bucket-object-lock-enabled", true).ok();
    s3.put("/safe/k")
        .with("x-amz-object-lock-mode", "COMPLIANCE")
        .with("x-amz-object-lock-retain-until-date", stamp(10 * DAY_S))
        .with("x-amz-meta-long", "z".repeat(1800))
        .body("kept")
        .ok();
    fill_the_log(&rig);

    rig.stop(0);
    rig.cluster.fleet.stop_all().unwrap();
    damage::spoil_pages(&rig.cluster.fleet.nodes[0], &LAST_OVERFLOW_PAGE, &"z".repeat(1000));
    rig.cluster.start_node(0);
    rig.cluster.run("s3 repair main --yes");

    let mut slow = rig.cluster.command(&["s3", "repair", "main", "--retain", "20d", "--yes"]);
    slow.env("LD_PRELOAD", libfaketime()).envs([("FAKETIME", "-30d"), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")]);
    let output = slow.output().unwrap();
    assert!(output.status.success(), "{}", said(&output));
    rig.start_service(0);

    let buckets = rig.cluster.run("s3 bucket ls");
    let quarantine = buckets.split_whitespace().find(|word| word.starts_with("lost-found")).unwrap();
    let owner = buckets.split_whitespace().skip_while(|word| *word != "safe").nth(1).unwrap();
    rig.cluster.run(&format!("s3 bucket set {quarantine} --owner {owner}"));
    let until = s3.get(&format!("/{quarantine}/k?retention")).ok().all("RetainUntilDate").remove(0);
    let [earliest, latest] = [19, 21].map(|days| stamp(days * DAY_S).replace(['-', ':'], ""));
    assert!((earliest..latest).contains(&until.replace(['-', ':'], "")), "{until}");

    // The second snapshot is readable, but has nothing that the first repair has lost.
    let plan = rig.cluster.command(&["s3", "repair", "main", "--finish", "--dry-run"]).output().unwrap();
    assert!(plan.status.success() && !format!("{plan:?}").contains("first copy"), "{plan:?}");
}

#[test]
fn a_store_goes_from_the_warning_to_the_restored_objects() {
    use_short_leases();
    let (mut rig, s3) = start(1);
    let path = |index: usize| format!("/box/{}", name(index));
    let put = |index: usize| drop(s3.put(&path(index)).body(index.to_string()).ok());
    rig.cluster.run("s3 set main --keep-deleted 1s");

    s3.put("/box/film").body(film()).ok();
    (0..NAMES).for_each(put);
    fill_the_log(&rig);

    let rescued = decay(&mut rig, "s3/main");
    rescued.assert_damaged("box/film", &film());

    rig.start_service(0);
    assert_eq!(s3.get(&path(VICTIM)).send().status, 500);
    assert_eq!(s3.get(&path(0)).ok().body, b"0");

    undo_in_a_full_pool(&rig.cluster, "s3", "main");
    assert_eq!(s3.get(&path(VICTIM)).send().status, 500);
    assert_eq!(s3.get(&path(0)).ok().body, b"0");

    let report = repair(&rig.cluster, "s3", "main", "box/film");
    let listed = s3.get("/box").ok().all("Key");
    let (kept, gone): (Vec<_>, Vec<_>) = (0..NAMES).partition(|index| listed.contains(&name(*index)));
    assert!(gone.contains(&VICTIM) && gone.len() <= NAMES_PER_PAGE_MAX, "{gone:?}");
    assert_eq!(report["dropped"], gone.len());
    for index in kept {
        assert_eq!(rescued.read(format!("box/{}", name(index))), index.to_string().as_bytes());
    }

    assert_eq!(rig.cluster.data("s3 repair main --retain 30d --yes")["repaired"], true);

    gone.into_iter().for_each(put);
    s3.put("/box/film").body(film()).ok();
    finish(&rig.cluster, "s3", "main");

    assert!(s3.get("/box/film").ok().body == film());
    (0..NAMES).for_each(|index| assert_eq!(s3.get(&path(index)).ok().text(), index.to_string()));
}
