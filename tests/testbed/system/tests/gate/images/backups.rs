//! An export is one instant, and a nightly copy heals itself.

use crate::recovery::damage::{await_health, await_problems, problems_of_images};
use drystone::OpenMode;
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use testbed_system::disk_rig::{Loop, need_mounts};
use testbed_system::nbd::{Attached, Raw, run};
use testbed_system::sending::{Failure, MIB, Pair, resume_point, script, snapshots, words, write};
use testbed_system::{
    TestCluster, binary, failure, pattern, said, use_one_disk, use_short_leases, wait_until,
};

/// An export whose reader has taken the first byte, and no more.
struct Slow(Child, Vec<u8>);

impl Slow {
    fn export(cluster: &TestCluster, how: &str) -> Self {
        let mut command = cluster.command(&["image", "export", "--depth=1"]);
        let mut child =
            command.args(words(how)).arg("-").stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut first = vec![0];
        child.stdout.as_mut().unwrap().read_exact(&mut first).unwrap();
        Self(child, first)
    }

    fn finish(self) -> Output {
        let mut output = self.0.wait_with_output().unwrap();
        output.stdout.splice(..0, self.1);
        output
    }
}

fn stream(cluster: &TestCluster, how: &str) -> Vec<u8> {
    let output = cluster.command(&["image", "export"]).args(words(how)).arg("-").output().unwrap();
    assert!(output.status.success(), "{how}: {}", said(&output));
    output.stdout
}

/// A command that has been given these bytes, and waits for more.
fn feed(mut command: Command, bytes: &[u8]) -> Child {
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // One that refuses does not read to the end.
    let _ = child.stdin.as_mut().unwrap().write_all(bytes);
    child
}

fn importer(cluster: &TestCluster) -> Command {
    cluster.command(&words("image import - b --stream --pool p"))
}

/// Imports a stream into `b`.
fn import(cluster: &TestCluster, bytes: &[u8]) -> Result<(), String> {
    let output = feed(importer(cluster), bytes).wait_with_output().unwrap();
    if output.status.success() { Ok(()) } else { Err(said(&output)) }
}

/// Image `i`, all of it written.
fn filled(bytes: u64) -> TestCluster {
    let cluster = TestCluster::with_image(1, bytes);
    write(&cluster, "i", 1, 0, bytes);
    cluster
}

#[track_caller]
fn assert_says(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in: {text}");
}

#[test]
fn an_export_is_one_instant_or_fails_where_it_can_have_no_snapshot() {
    let cluster = &TestCluster::with_image(1, 4096);
    let before = pattern(1, 8 << 20);
    cluster.import("a", &before);
    import(cluster, &stream(cluster, "a --stream")[..100]).unwrap_err();

    let export = Slow::export(cluster, "a");
    let machine = cluster.client().open("a", OpenMode::Exclusive).unwrap();
    [0, 7 * MIB].into_iter().for_each(|at| machine.write_at(at, &[7; 4096]).unwrap());
    let written = export.finish();
    assert!(written.status.success() && written.stdout == before, "{}", said(&written));
    assert_eq!(snapshots(cluster, "a"), [""; 0]);

    import(cluster, &stream(cluster, "a --stream")).unwrap();
    assert!(cluster.export("b") == cluster.export("a"));

    cluster.import("unused", &pattern(2, 32 << 20));
    script(cluster, "set nearfull 1%; set backfillfull 1%; set full 1%");
    wait_until("the pool to be full", || cluster.admin().is_full(wire::PoolId(1)).unwrap());
    let undisturbed = Slow::export(cluster, "unused").finish();
    assert!(undisturbed.status.success() && undisturbed.stdout == pattern(2, 32 << 20));
    assert_says(&said(&undisturbed), "read without a snapshot");

    let exports = ["unused", "unused --stream"].map(|how| Slow::export(cluster, how));
    let _machine = cluster.client().open("unused", OpenMode::Exclusive).unwrap();
    let [raw, torn] = exports.map(Slow::finish);
    for disturbed in [&raw, &torn] {
        assert_eq!(disturbed.status.code(), Some(1));
        assert_says(&said(disturbed), "open for writing during the export");
    }

    // The reader of a pipe does not see the exit code.
    assert!(raw.stdout.len() < undisturbed.stdout.len());
    let verified = feed(cluster.command(&words("image verify -")), &torn.stdout).wait_with_output().unwrap();
    assert_eq!(verified.status.code(), Some(1), "{}", said(&verified));

    let refused = cluster.command(&words("image export unused -")).output().unwrap();
    assert!(!refused.status.success() && refused.stdout.is_empty());
    assert_says(&said(&refused), "close the image");
}

#[test]
fn snapshots_stay_while_they_are_read_and_go_when_their_reader_is_killed() {
    let cluster = &filled(8 * MIB);
    script(cluster, "snap create i@mine");
    let served = Attached::start(cluster);
    let (export, mut machine) = (Slow::export(cluster, "i@mine"), Raw::connect(&served.socket, "i@mine"));
    for line in ["snap rm i@mine", "snap purge i"] {
        let refusal = cluster.fails(&words(line));
        [export.0.id(), served.child.id()]
            .iter()
            .for_each(|pid| assert_says(&refusal, &format!("process {pid} ")));
    }
    script(cluster, "snap rm i@mine --force");
    assert_says(&said(&export.finish()), "snapshot i@mine was removed while it was read");
    wait_until("the reader over NBD to fail", || machine.read(0, 4096).is_err());

    let slow = Slow::export(cluster, "i");
    let held = snapshots(cluster, "i");
    script(cluster, "snap schedule i --every 1s --keep 3");
    let scheduled =
        || snapshots(cluster, "i").into_iter().filter(|name| name.starts_with("every")).collect::<Vec<_>>();
    wait_until("a scheduled snapshot", || !scheduled().is_empty());
    let read = scheduled().pop().unwrap();
    let mut machine = Raw::connect(&served.socket, &format!("i@{read}"));
    let mut killed = Slow::export(cluster, "i");
    killed.0.kill().and_then(|()| killed.0.wait()).unwrap();
    let temporary =
        || snapshots(cluster, "i").into_iter().filter(|name| name.starts_with("export")).collect::<Vec<_>>();
    assert_eq!(temporary().len(), 2);
    wait_until("the cluster to remove the killed export's snapshot", || temporary().len() == 1);
    assert_eq!(temporary(), held);
    wait_until("the schedule to continue around the one that is read", || scheduled().len() == 4);
    assert_eq!((&scheduled()[0], machine.read(0, 4096)), (&read, Ok(pattern(1, 4096))));
    assert!(slow.finish().stdout == pattern(1, 8 << 20));
}

#[test]
fn imports_go_on_beside_schedules_and_readers_and_close_no_earlier_backup() {
    let cluster = &filled(4 * MIB);
    script(cluster, "snap create i@1");
    import(cluster, &stream(cluster, "i@1 --stream")).unwrap();
    write(cluster, "i", 2, 0, 4 * MIB);
    // So long a period that both get the same name.
    script(cluster, "snap schedule i --every 9000d --keep 1; snap schedule b --every 9000d --keep 1");
    wait_until("both schedules", || ["i", "b"].iter().all(|image| snapshots(cluster, image).len() == 2));
    let name = snapshots(cluster, "i").pop().unwrap();
    let next = stream(cluster, &format!("i@{name} --since 1"));

    script(cluster, "snap protect b@1");
    let served = Attached::for_machines(cluster);
    let mut reader = Raw::connect(&served.socket, "b@1");
    let mut killed = feed(importer(cluster), &next[..5 << 19]);
    wait_until("a checkpoint", || resume_point(cluster, "b") > 0);
    killed.kill().and_then(|()| killed.wait()).unwrap();
    script(cluster, "image clone b@1 c");
    let has_socket = |name: &str| served.dir.path().join(format!("{name}.sock")).exists();
    wait_until("the sockets for vhost-user", || has_socket("c") && has_socket("b@1"));
    assert!(["b@1", "c"].iter().all(|name| cluster.export(name) == pattern(1, 4 << 20)));
    import(cluster, &next).unwrap();
    assert!(reader.read(0, 1 << 20) == Ok(pattern(1, 1 << 20)));
    assert_eq!(snapshots(cluster, "b"), ["1".to_owned(), format!("{name}-local"), name.clone()]);
    assert!(cluster.export(&format!("b@{name}")) == pattern(2, 4 << 20));

    let _user = Raw::connect(&served.socket, "b");
    let refusal = import(cluster, &next).unwrap_err();
    assert!(refusal.contains("it is open") && !refusal.contains("--force"), "{refusal}");
}

#[test]
fn the_manuals_recipe_heals_after_the_transfer_of_another_snapshot_was_cut() {
    let cluster = &filled(4 * MIB);
    let mut seed = 1;
    let mut transfer = |name: &str, asked: &str, since: &str, bytes_max: usize| {
        seed += 1;
        write(cluster, "i", seed, 0, 4 * MIB);
        script(cluster, &format!("snap create i@{name}"));
        let bytes = stream(cluster, &format!("i@{name} {since} --resume {}", resume_point(cluster, asked)));
        import(cluster, &bytes[..bytes.len().min(bytes_max)])
            .map(|()| assert!(cluster.export("b") == cluster.export("i")))
    };
    transfer("1", "b@1", "--stream", 3 << 20).unwrap_err();
    transfer("2", "b@2", "--stream", usize::MAX).unwrap();
    transfer("3", "b@3", "--since 2", 3 << 20).unwrap_err();
    assert_eq!([resume_point(cluster, "b@3"), resume_point(cluster, "b@4")], [2 * MIB, 0]);
    transfer("4", "b@4", "--since 2", usize::MAX).unwrap();
    // Without the snapshot's name it takes one more attempt.
    transfer("5", "b", "--since 4", 3 << 20).unwrap_err();
    assert_says(&transfer("6", "b", "--since 4", usize::MAX).unwrap_err(), "--resume 0");
    transfer("7", "b", "--since 4", usize::MAX).unwrap();
    assert_eq!(snapshots(cluster, "b"), ["2", "4", "7"]);
}

#[test]
fn a_block_device_is_written_only_if_it_is_free_large_enough_and_given_up() {
    need_mounts();
    let cluster = &filled(8 * MIB);
    let [small, large] =
        [4, 16].map(|mib| Loop::new(&cluster.dir.path().join(format!("device{mib}")), mib * MIB));
    let refused = |device: &Loop, flags: &str, why: &str| {
        let before = std::fs::read(&device.device).unwrap();
        assert_says(
            &cluster.fails(&words(&format!("image export i {}{flags}", device.device.display()))),
            why,
        );
        assert!(std::fs::read(&device.device).unwrap() == before);
    };
    let path = large.device.to_str().unwrap();
    run("mkfs.ext4", &["-q", path]);
    refused(&large, "", "--overwrite replaces");
    refused(&large, " --dry-run", "--overwrite replaces");
    refused(&small, " --overwrite --dry-run", "nothing was written");
    refused(&small, " --overwrite", "nothing was written");
    refused(&small, " --overwrite --stream", "nothing was written");
    let exclusive = rustix::fs::OFlags::EXCL.bits() as i32;
    let holder = std::fs::OpenOptions::new().read(true).custom_flags(exclusive).open(path).unwrap();
    refused(&large, " --overwrite", "in use");
    drop(holder);
    cluster.ok(&["image", "export", "i", path, "--overwrite"]);
    assert!(std::fs::read(&large.file).unwrap()[..8 << 20] == pattern(1, 8 << 20));
}

#[test]
fn a_stream_is_estimated_verified_and_never_written_to_a_terminal() {
    let cluster = &filled(2 * MIB);
    script(cluster, "snap create i@1");
    write(cluster, "i", 2, 0, 8192);
    cluster.client().open("i", OpenMode::ReadWrite).unwrap().discard(MIB, 4096).unwrap();
    script(cluster, "snap create i@2");
    assert_eq!(script(cluster, "snap diff i@1 2"), script(cluster, "snap diff i@1 i@2"));
    let bytes = stream(cluster, "i@2 --since 1");
    let estimate: Value =
        serde_json::from_str(&script(cluster, "--json image export i@2 --since 1 --dry-run")).unwrap();
    assert_eq!(estimate, json!({ "output_bytes": bytes.len(), "data_bytes": 8192 }));

    let verify = |bytes: &[u8]| {
        let mut command = Command::new(binary());
        command.args(words("--json image verify -")).env_remove("DRYSTONE_CLUSTER");
        feed(command, bytes).wait_with_output().unwrap()
    };
    let found: Value = serde_json::from_slice(&verify(&bytes).stdout).unwrap();
    let told = ["/base/name", "/snapshot/name", "/data_bytes", "/zero_bytes"].map(|path| found.pointer(path));
    assert_eq!(json!(told), json!(["1", "2", 8192, 4096]));
    assert_says(&said(&verify(&bytes[..8000])), "truncated");

    for flags in ["-", "- --stream", "/dev/tty"] {
        let line = format!("{} image export i@1 {flags}", binary().display());
        let mut terminal = Command::new("script");
        terminal.args(["-qec", &line, "/dev/null"]).env("DRYSTONE_CLUSTER", cluster.fleet.cluster_flag());
        let output = terminal.stdin(Stdio::null()).output().unwrap();
        assert_eq!(output.status.code(), Some(1));
        assert_says(&String::from_utf8_lossy(&output.stdout), "cannot export to a terminal");
    }
}

#[test]
fn a_nightly_send_heals_after_cuts_kills_and_a_lost_base() {
    let mut pair = Pair::new(6 * MIB);
    for failure in [Failure::Cut(3 * MIB), Failure::KillReceiver(3 * MIB)] {
        pair.work(0, 6 * MIB);
        assert!(!pair.fail(failure, "--keep 2"));
        pair.work(MIB, 4096);
        let sent = pair.heal("--keep 2")["transfers"].take();
        let resumed = sent[0]["resumed_bytes"].as_u64().unwrap();
        assert!(
            resumed > 0 && sent[0]["data_bytes"] == 6 * MIB - resumed && sent[1]["data_bytes"] == 4096,
            "{sent}"
        );
    }
    let backups = snapshots(&pair.there, "i");
    assert_eq!(backups.len(), 2);

    // What the source has discarded must go from the target, too.
    script(&pair.here, "snap purge i");
    pair.here.client().open("i", OpenMode::ReadWrite).unwrap().discard(MIB, 2 * MIB).unwrap();
    script(&pair.here, "image resize i --size 5M --shrink --yes");
    assert_eq!(pair.heal("")["transfers"][0]["base"], Value::Null);
    assert_eq!(snapshots(&pair.there, "i")[..2], backups);
}

#[test]
fn the_source_shows_backups_that_keep_failing_until_one_succeeds() {
    use_short_leases();
    let mut pair = Pair::new(MIB);
    // One route, on which the line is cut or the sender is killed as a file says.
    let fate = pair.here.dir.path().join("fate");
    let via = format!("SECRET=hush; sender=$PPID; . {} | {}", fate.display(), pair.login());
    let night = |pair: &Pair, filter: &str| {
        std::fs::write(&fate, filter).unwrap();
        pair.command(["--via", &via], "").output().unwrap().status.success()
    };
    assert!(night(&pair, "cat"));
    pair.work(0, MIB);
    assert!(!night(&pair, "stdbuf -o0 head -c 9000"));
    assert_eq!(problems_of_images(&pair.here), json!([]));
    assert!(!night(&pair, "stdbuf -o0 head -c 9000; kill -KILL $sender"));
    await_problems(&pair.here, &[("backup_failing", "i")]);

    pair.here.fleet.kill(0).unwrap();
    pair.here.start_node(0);
    await_problems(&pair.here, &[("backup_failing", "i")]);
    await_health(&pair.here, "warning");
    assert_says(&pair.here.run("explain image i"), "2 runs have failed since");
    let sample = r#"drystone_problem{kind="backup_failing",severity="warning",subject="i"} 1"#;
    wait_until("the metric", || pair.here.metrics(0).contains(sample));
    assert!(!pair.here.run("meta get /").contains("hush"));
    pair.heal("");
    await_problems(&pair.here, &[]);

    // A success says nothing of another target.
    for _ in 0..2 {
        failure(pair.command(["--via", "false"], ""));
    }
    pair.heal("");
    await_problems(&pair.here, &[("backup_failing", "i")]);
    pair.here.run("image send --forget i");
    await_health(&pair.here, "ok");
}

#[test]
fn a_send_destroys_neither_writes_nor_snapshots_that_are_not_its_own() {
    let mut pair = Pair::new(MIB);
    pair.work(0, MIB);
    script(&pair.there, "image create other --pool q --size 1M");
    assert_eq!(pair.run("--as other").unwrap_err()["kind"], "exists");
    assert_eq!(pair.run("--pool none").unwrap_err()["kind"], "not_found");
    assert_eq!(pair.run("--dry-run").unwrap()["transfers"][0]["data_bytes"], MIB);
    assert_eq!([snapshots(&pair.here, "i"), snapshots(&pair.there, "i")], [[""; 0]; 2]);
    pair.heal("");
    let first = snapshots(&pair.there, "i").remove(0);

    write(&pair.there, "i", 77, 0, 4096);
    for flags in ["--dry-run", "--keep 1"] {
        let refusal = pair.run(flags).unwrap_err();
        assert_says(refusal["hint"].as_str().unwrap(), "`drystone snap create i@changed-");
        assert_says(refusal["hint"].as_str().unwrap(), &format!("`drystone snap rollback i@{first}`"));
    }
    script(&pair.there, &format!("snap create i@changed; snap rollback i@{first} --yes"));
    script(&pair.here, "snap create i@mine");
    assert_eq!(pair.run("--keep 1 --dry-run").unwrap()["pruned_target"], json!([first]));
    assert_eq!(pair.heal("--keep 1")["pruned_target"], json!([first]));
    assert!(pair.there.export("i@changed")[..4096] == pattern(77, 4096));
    assert_eq!(snapshots(&pair.here, "i")[0], "mine");

    let name = "-a b'; echo $HOME \"`x`";
    let mut send = pair.command(["--via", &pair.login()], "");
    assert!(send.arg(format!("--as={name}")).output().unwrap().status.success());
    assert_eq!(snapshots(&pair.there, name).len(), 1);
    assert_says(&failure(pair.command(["--via", "false"], "")), "was closed (exit status: 1)");
    assert_says(&failure(pair.command(["--to", &pair.here.fleet.cluster_flag()], "")), "this very image");
}

#[test]
fn sends_go_on_after_the_source_was_restored_from_an_older_backup() {
    let mut pair = Pair::new(4 * MIB);
    pair.heal("");
    pair.work(0, MIB);
    pair.heal("");
    let backups = snapshots(&pair.there, "i");
    script(&pair.here, "image rm i --force");
    script(&pair.there, &format!("image send i@{} --to {}", backups[0], pair.here.fleet.cluster_flag()));
    pair.work(2 * MIB, MIB);
    let report = pair.run("--keep 1").unwrap();
    assert_eq!(report["transfers"][0]["base"], backups[0]);
    assert_says(report["warnings"][0].as_str().unwrap(), "no run will prune them");
    assert!(pair.here.export("i") == pair.there.export("i") && snapshots(&pair.there, "i")[..2] == backups);
    assert!(pair.there.export(&format!("i@{}", backups[1])) != pair.there.export("i"));
}

#[test]
fn a_snapshot_is_sent_under_the_same_name_every_night() {
    let mut pair = Pair::new(MIB);
    for night in 0..3 {
        pair.work(night * 4096, 4096);
        let to = pair.there.fleet.cluster_flag();
        script(
            &pair.here,
            &format!(
                "snap create i@nightly; image send i@nightly --to {to} --keep 2; snap rm i@nightly --force"
            ),
        );
        assert!(pair.there.export("i@nightly") == pair.here.export("i"));
    }
    let names = snapshots(&pair.there, "i");
    assert!(names.len() == 2 && names[0].starts_with("nightly-"), "{names:?}");
}

#[test]
fn no_backup_builds_on_one_whose_disk_went_back_and_was_accepted() {
    use_short_leases();
    use_one_disk("it puts all of the target's data back by copying one file");
    let mut pair = Pair::new(4 * MIB);
    pair.heal("");
    let disk = pair.there.only_disk(0).to_owned();
    let copy = |from: &Path, to: &Path| {
        run("cp", &["--sparse=always", from.to_str().unwrap(), to.to_str().unwrap()])
    };
    let restart = |there: &mut TestCluster, meanwhile: &dyn Fn() -> String| {
        there.fleet.stop(0).unwrap();
        meanwhile();
        there.start_node(0);
    };
    let old = disk.with_extension("old");
    restart(&mut pair.there, &|| copy(&disk, &old));
    pair.work(0, MIB);
    pair.heal("");
    // What has arrived of another copy's first stream is not trusted either.
    pair.work(2 * MIB, MIB);
    assert!(!pair.fail(Failure::Cut(3 * MIB / 2), "--as cut"));
    restart(&mut pair.there, &|| copy(&old, &disk));
    let id = pair.there.data("disk ls")[0]["disk"].take();
    wait_until("the disk to be refused", || pair.there.ok(&["status"]).contains("disk accept"));
    pair.there.ok(&["disk", "accept", id.as_str().unwrap()]);
    restart(&mut pair.there, &String::new);

    let report = pair.run("").unwrap();
    assert!(pair.here.export("i") == pair.there.export("i"), "{report}");
    assert_says(report["warnings"][0].as_str().unwrap(), "earlier backups may be wrong");
    assert_ne!(pair.run("").unwrap()["transfers"][0]["base"], Value::Null);

    pair.run("--as cut").unwrap();
    assert!(pair.here.export("i") == pair.there.export("cut"));
}

#[test]
fn the_last_backup_from_before_a_loss_at_the_source_is_never_pruned() {
    let mut pair = Pair::new(MIB);
    pair.work(0, MIB);
    pair.run("--keep 1").unwrap();
    let good = pair.here.export("i");
    let name = snapshots(&pair.there, "i").remove(0);

    pair.here.run(&format!("meta put {} 1", meta::txn::disks::LOSSES));
    write(&pair.here, "i", 99, 0, MIB);
    assert_says(pair.run("--keep 1").unwrap()["warnings"][0].as_str().unwrap(), &name);
    pair.run("--keep 1").unwrap();

    assert_eq!(snapshots(&pair.there, "i").len(), 2);
    assert!(pair.there.export(&format!("i@{name}")) == good);
}

#[test]
fn after_a_failover_the_old_send_leaves_no_snapshot_and_advises_the_other_direction() {
    let mut pair = Pair::new(MIB);
    pair.heal("");
    let before = snapshots(&pair.here, "i");
    let refused = |kind: &str| {
        let refusal = pair.run("").unwrap_err();
        assert_eq!(refusal["kind"], kind);
        assert_eq!(snapshots(&pair.here, "i"), before);
        assert_says(refusal["hint"].as_str().unwrap(), "send it in the other direction");
    };

    let machine = pair.there.client().open("i", OpenMode::ReadWrite).unwrap();
    machine.write_at(0, &[9; 4096]).unwrap();
    refused("in_use");
    drop(machine);
    refused("invalid");

    pair.there.run(&format!("image send i --to {}", pair.here.fleet.cluster_flag()));
    assert_eq!(pair.here.export("i")[..4096], [9; 4096]);
}

#[test]
fn a_target_that_hangs_is_named_in_the_hint() {
    let mut pair = Pair::new(4 * MIB);
    pair.work(0, 4 * MIB);
    // The line stays open until the sender ends the shell.
    let hang = "tail -s 0.1 --pid $$ -f /dev/null";
    for bytes in [0, MIB] {
        let via = format!("{{ stdbuf -o0 head -c {bytes}; {hang}; }} | {}", pair.login());
        let told = failure(pair.command(["--via", &via], "--timeout 3s"));
        assert_says(&told, r#""unreachable""#);
        assert_says(&told, "on the target");
    }
}

#[test]
fn a_snapshot_that_does_not_fit_is_given_up_once_its_data_is_discarded() {
    let mut pair = Pair::new(32 * MIB);
    pair.heal("");
    pair.work(0, 32 * MIB);
    assert!(!pair.fail(Failure::Cut(28 * MIB), ""));
    script(&pair.there, "set nearfull 2%; set backfillfull 2%; set full 2%");
    let mut admin = pair.there.admin();
    let pool = admin.image("i").unwrap().pool;
    wait_until("the target to be full", || admin.is_full(pool).unwrap());

    assert_eq!(pair.run("").unwrap_err()["kind"], "full");
    assert!(resume_point(&pair.there, "i") >= 27 * MIB);

    pair.here.client().open("i", OpenMode::ReadWrite).unwrap().discard(MIB, 31 * MIB).unwrap();
    assert_says(pair.heal("")["warnings"][0].as_str().unwrap(), "was given up");
}
