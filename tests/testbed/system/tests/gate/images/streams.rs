//! Streams of snapshots: what they carry, what is refused, and what a cut or a kill leaves.

use drystone::OpenMode;
use meta::txn::edit::Edit;
use meta::txn::edit::claim::{ClaimedImage, ImportStep};
use std::io::Write;
use std::process::{Child, Stdio};
use testbed_system::{TestCluster, pattern, said, wait_until};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Runs commands that are separated by semicolons; returns what they print.
pub fn script(cluster: &TestCluster, lines: &str) -> String {
    lines.split("; ").map(|line| cluster.ok(&words(line))).collect()
}

fn write(cluster: &TestCluster, image: &str, offset: u64, len: u64) {
    let image = cluster.client().open(image, OpenMode::ReadWrite).unwrap();
    image.write_at(offset, &pattern(offset + len, len as usize)).unwrap();
}

pub fn export(cluster: &TestCluster, how: &str) -> Vec<u8> {
    let output = cluster.command(&["image", "export"]).args(words(how)).arg("-").output().unwrap();
    assert!(output.status.success(), "{how}: {}", said(&output));
    output.stdout
}

/// An import that has been given these bytes, and waits for more.
fn feed(cluster: &TestCluster, image: &str, bytes: &[u8]) -> Child {
    let mut command = cluster.command(&["image", "import", "--pool", "p", "-"]);
    command.args(words(image)).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    // One that refuses does not read to the end.
    let _ = child.stdin.as_mut().unwrap().write_all(bytes);
    child
}

#[track_caller]
pub fn import(cluster: &TestCluster, image: &str, bytes: &[u8]) {
    let output = feed(cluster, image, bytes).wait_with_output().unwrap();
    assert!(output.status.success(), "{}", said(&output));
}

#[track_caller]
fn refused(cluster: &TestCluster, image: &str, bytes: &[u8], why: &str) {
    let output = feed(cluster, image, bytes).wait_with_output().unwrap();
    assert!(output.status.code() == Some(1) && said(&output).contains(why), "{why}: {}", said(&output));
}

#[track_caller]
fn same(cluster: &TestCluster, one: &str, other: &str) {
    assert!(cluster.export(one) == cluster.export(other), "{one} differs from {other}");
}

fn snapshots(cluster: &TestCluster, image: &str) -> Vec<String> {
    let mut admin = cluster.admin();
    let id = admin.image(image).unwrap().id;
    admin.snapshots(id).unwrap().into_iter().filter(|one| !one.hidden).map(|one| one.name).collect()
}

fn resume_point(cluster: &TestCluster) -> u64 {
    script(cluster, "image import --resume-point b").trim().parse().unwrap()
}

/// Offset and length in KiB, and whether it is data.
fn diff(cluster: &TestCluster, what: &str) -> Vec<(u64, u64, bool)> {
    let all: Vec<serde_json::Value> =
        serde_json::from_str(&script(cluster, &format!("--json snap diff {what}"))).unwrap();
    let kib = |number: &serde_json::Value| number.as_u64().unwrap() / KIB;
    all.iter().map(|one| (kib(&one["offset"]), kib(&one["length"]), one["data"] == true)).collect()
}

/// `i@1`, and `i@2`, which is larger and all new; their streams.
fn two_snapshots() -> (TestCluster, [Vec<u8>; 2]) {
    let cluster = TestCluster::with_image(1, 6 * MIB);
    write(&cluster, "i", 0, 6 * MIB);
    script(
        &cluster,
        "image create twin --pool p --size 6M; snap create i@1 twin@1; image resize i --size 8M",
    );
    write(&cluster, "i", 0, 8 * MIB);
    script(&cluster, "snap create i@2 twin@2");
    let streams = ["i@1 --stream", "i@2 --since 1"].map(|how| export(&cluster, how));
    (cluster, streams)
}

#[test]
fn a_chain_follows_a_clone_through_resizes_and_rollbacks_to_another_cluster_and_back() {
    let [here, there] = &[(); 2].map(|()| TestCluster::with_image(1, 4 * MIB));
    write(here, "i", 0, 4 * MIB);
    script(here, "snap create i@gold; image clone i@gold c");
    let mut number = 0;
    let mut back_up = |bytes_max: u64| {
        let how = if number == 0 { "--stream".to_owned() } else { format!("--since {number}") };
        number += 1;
        script(here, &format!("snap create c@{number}"));
        let stream = export(here, &format!("c@{number} {how}"));
        assert!(stream.len() as u64 <= bytes_max + KIB, "stream {number}: {}", stream.len());
        import(there, "c", &stream);
        assert!(here.export("c") == there.export("c"), "stream {number}");
    };
    back_up(4 * MIB);
    write(here, "c", MIB - 4 * KIB, 8 * KIB);
    here.client().open("c", OpenMode::ReadWrite).unwrap().discard(2 * MIB, 256 * KIB).unwrap();
    assert_eq!(diff(here, "c@1"), [(1020, 8, true), (2048, 256, false)]);
    back_up(8 * KIB);
    assert_eq!(diff(here, "c@2 c@1"), [(1020, 8, true), (2048, 256, true)]);
    script(here, "image resize c --size 3004K --shrink --yes");
    back_up(0);
    script(here, "image resize c --size 5121K");
    write(here, "c", 5 * MIB, KIB);
    back_up(4 * KIB);
    script(here, "snap rollback c@1 --yes");
    back_up(1356 * KIB);
    script(here, "image flatten c");
    back_up(0);
    write(there, "c", 8 * KIB, 4 * KIB);
    script(there, "snap create c@7");
    import(here, "c", &export(there, "c@7 --since c@6"));
    (1..=7)
        .map(|number| format!("c@{number}"))
        .for_each(|name| assert!(here.export(&name) == there.export(&name), "{name}"));
}

#[test]
fn a_petabyte_that_is_nearly_empty_costs_what_it_stores() {
    let cluster = &TestCluster::with_image(1, 1 << 50);
    script(cluster, "snap create i@1");
    write(cluster, "i", 1 << 49, 4 * KIB);
    script(cluster, "snap create i@2");
    import(cluster, "b", &export(cluster, "i@1 --stream"));
    import(cluster, "b", &export(cluster, "i@2 --since 1"));
    assert_eq!(diff(cluster, "b@1 b@2"), [(1 << 39, 4, true)]);
}

#[test]
fn wrong_streams_are_refused_with_the_reason_and_change_nothing() {
    let (cluster, [full, next]) = &two_snapshots();
    let altered = |stream: &[u8], at: usize| [&stream[..at], &[!stream[at]], &stream[at + 1..]].concat();
    refused(cluster, "b", next, "in order");
    refused(cluster, "b", &altered(full, 3), "altered");
    refused(cluster, "b", &full[..1000], "truncated");
    refused(cluster, "b --stream", &[], "truncated");
    refused(cluster, "twin", full, "exists");
    assert!(cluster.fails(&words("image info b")).contains("no image"));
    assert!(cluster.fails(&words("image export i@2 - --since twin@1")).contains("a snapshot of i"));
    import(cluster, "b", full);
    script(cluster, "snap create i@3");
    let file = cluster.dir.path().join("stream");
    let wrong = [
        (full.clone(), "already"),
        (export(cluster, "i@3 --since 2"), "in order"),
        (export(cluster, "twin@2 --since 1"), "another chain"),
        (export(cluster, "i@2 --since 1 --resume 4096"), "--resume 0"),
        (altered(next, 5 << 20), "altered"),
        (next[..next.len() - 1].to_vec(), "truncated"),
        (next.repeat(2), "one stream at a time"),
    ];
    for (stream, why) in &wrong {
        std::fs::write(&file, stream).unwrap();
        assert!(cluster.fails(&["image", "import", file.to_str().unwrap(), "b"]).contains(why), "{why}");
        assert_eq!(snapshots(cluster, "b"), ["1"]);
    }
    for (stream, why) in &wrong {
        refused(cluster, "b", stream, why);
        same(cluster, "b", "i@1");
    }
    let user = cluster.client().open("b", OpenMode::ReadWrite).unwrap();
    refused(cluster, "b", next, "open");
    user.write_at(0, &[7; 512]).unwrap();
    drop(user);
    refused(cluster, "b", next, "has changed since");
    assert_eq!(cluster.export("b")[..512], [7; 512]);
    script(cluster, "snap rollback b@1 --yes");
    import(cluster, "b", next);
    refused(cluster, "b", next, "already");
    same(cluster, "b@2", "i@2");
    assert_eq!(snapshots(cluster, "b"), ["1", "2"]);
}

#[test]
fn a_dry_run_refuses_the_streams_that_an_import_refuses() {
    let (cluster, [full, next]) = &two_snapshots();
    let file = cluster.dir.path().join("stream");
    let both_refuse = |stream: &[u8], target: &str, why: &str| {
        std::fs::write(&file, stream).unwrap();
        for flag in [" --dry-run", ""] {
            let refusal = cluster.fails(&words(&format!("image import {} {target}{flag}", file.display())));
            assert!(refusal.contains(why), "{why}{flag}: {refusal}");
        }
    };

    both_refuse(next, "b", "in order");
    both_refuse(full, "twin", "exists");
    import(cluster, "b", full);
    both_refuse(full, "b", "imported already");
    both_refuse(&export(cluster, "twin@2 --since 1"), "b", "another chain");
    both_refuse(&export(cluster, "i@2 --since 1 --resume 4096"), "b", "--resume 0");
    both_refuse(next, "b --size 1G", "its own size");

    script(cluster, &format!("image import {} b --dry-run", file.display()));
    assert_eq!(snapshots(cluster, "b"), ["1"]);
    write(cluster, "b", 0, 4096);
    both_refuse(next, "b", "has changed since");
}

#[test]
fn a_transfer_that_is_cut_or_killed_is_never_seen_and_goes_on_where_it_was() {
    let (cluster, [full, next]) = &two_snapshots();
    let two_and_a_half = ..5 << 19;
    let kill_in = |stream: &[u8]| {
        let due = resume_point(cluster) + 2 * MIB;
        let mut child = feed(cluster, "b", &stream[two_and_a_half]);
        wait_until("a checkpoint", || resume_point(cluster) == due);
        refused(cluster, "b", stream, "open");
        child.kill().and_then(|()| child.wait()).unwrap();
        for line in ["image export b -", "snap create b@half"] {
            assert!(cluster.fails(&words(line)).contains("cut off"), "{line}");
        }
    };
    let rest = |how: &str| export(cluster, &format!("{how} --resume {}", resume_point(cluster)));
    refused(cluster, "b", &full[two_and_a_half], "--resume 2097152");
    kill_in(&rest("i@1 --stream"));
    import(cluster, "b", &rest("i@1 --stream"));
    same(cluster, "b", "i@1");

    kill_in(next);
    script(cluster, "image import --cancel b");
    same(cluster, "b", "i@1");
    assert_eq!((resume_point(cluster), snapshots(cluster, "b")), (0, vec!["1".to_owned()]));

    // For a raw disk --again removes the image. Here that would be all earlier backups.
    kill_in(next);
    refused(cluster, "b --again", &next[two_and_a_half], "truncated");
    same(cluster, "b", "i@1");
    cluster.fails(&words("image export b@import/partial -"));
    kill_in(&rest("i@2 --since 1"));
    let last = rest("i@2 --since 1");
    assert_eq!(last.len() >> 20, 4);
    import(cluster, "b", &last);
    [("b", "i"), ("b@1", "i@1"), ("b@2", "i@2")].iter().for_each(|(one, other)| same(cluster, one, other));
    assert_eq!(snapshots(cluster, "b"), ["1", "2"]);
}

#[test]
fn an_import_that_has_lost_its_claim_writes_nothing() {
    let (cluster, [full, next]) = &two_snapshots();
    import(cluster, "b", full);
    let (early, late) = next.split_at(5 << 19);
    let mut hung = feed(cluster, "b", early);
    wait_until("a checkpoint", || resume_point(cluster) == 2 * MIB);

    // These are the steps of `--cancel`, once no node knows of the import's connection.
    let mut admin = cluster.admin();
    let image = admin.image("b").unwrap().id;
    let mut claim: ClaimedImage = admin.edit(Edit::Claim { image, name: "b".into(), owner: 7 }).unwrap();
    for step in [ImportStep::Rewind, ImportStep::Release] {
        claim = admin
            .edit(Edit::Receive { image, name: "b".into(), owner: 7, stage: claim.1.stage, step })
            .unwrap();
    }
    // This returns when all primaries know of those steps.
    script(cluster, "snap create b@aborted");

    let _ = hung.stdin.as_mut().unwrap().write_all(late);
    assert!(!hung.wait_with_output().unwrap().status.success());
    same(cluster, "b", "i@1");
}

#[test]
fn what_is_parked_of_one_stream_does_not_enter_another() {
    let (cluster, [full, next]) = &two_snapshots();
    import(cluster, "b", full);
    refused(cluster, "b", &next[..next.len() - 1], "truncated");
    script(cluster, "snap rollback i@1 --yes");
    write(cluster, "i", 0, 4 * KIB);
    script(cluster, "snap create i@3");
    import(cluster, "b", &export(cluster, "i@3 --since 1"));
    same(cluster, "b", "i");
    assert_eq!(snapshots(cluster, "b"), ["1", "3"]);

    script(cluster, "snap rollback b@1 --yes");
    refused(cluster, "b", &next[..next.len() - 1], "truncated");
    script(cluster, "snap purge b --yes; image import --cancel b");
    same(cluster, "b", "i@1");
}
