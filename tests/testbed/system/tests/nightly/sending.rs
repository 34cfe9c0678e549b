//! `image send` with each kind of failure at many points.

use drystone::OpenMode;
use serde_json::{Value, json};
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;
use testbed_system::damage::spoil;
use testbed_system::nbd::run;
use testbed_system::sending::{Failure, MIB, Pair, resume_point, script, snapshots, write};
use testbed_system::{TestCluster, binary, pattern, wait_until};

/// Each failure meets a first run, an incremental one and one without a base; twice in a row, with other data.
fn heals_after(failures: &[Failure]) {
    let mut pair = Pair::new(6 * MIB);
    for failure in failures {
        for stage in ["first", "incremental", "without a base"] {
            println!("{failure:?}, {stage}");
            if stage == "without a base" {
                script(&pair.here, "snap purge i");
                pair.here.client().open("i", OpenMode::ReadWrite).unwrap().discard(0, 6 * MIB).unwrap();
            }
            for _ in 0..2 {
                pair.work(if stage == "without a base" { MIB } else { 0 }, 5 * MIB);
                pair.fail(*failure, "--keep 2");
            }
            pair.heal("--keep 2");
            assert!(snapshots(&pair.there, "i").len() <= 2);
        }
        script(&pair.there, "image rm i");
    }
}

#[test]
fn the_line_is_cut_at_any_byte() {
    heals_after(&[0, 100, 260, 330, 600, MIB, 5 * MIB / 2, 5 * MIB + 500].map(Failure::Cut));
}

#[test]
fn any_answer_is_lost() {
    heals_after(&[0, 1, 2, 3, 4, 5, 6].map(Failure::Answers));
}

#[test]
fn either_end_is_killed() {
    let points = [100, MIB, 5 * MIB / 2];
    heals_after(&[points.map(Failure::KillSender), points.map(Failure::KillReceiver)].concat());
}

#[test]
fn both_ends_give_up_a_line_that_hangs() {
    heals_after(&[Failure::Hang(5 * MIB / 2)]);
}

#[test]
fn both_ends_are_killed_at_any_moment() {
    use rustix::process::{Pid, Signal, kill_process_group};
    use std::os::unix::process::CommandExt;
    let mut pair = Pair::new(4 * MIB);
    let to = pair.there.fleet.cluster_flag();
    // The moment is the run's nth change of the target's records, or as soon after it as the kill comes.
    for nth in (1..=6).chain(1..=6) {
        pair.work(0, 4 * MIB);
        let mut admin = pair.there.admin();
        let mut records =
            || ["/images/", "/image-options/", "/snapshots/"].map(|prefix| admin.range(prefix).unwrap());
        let (mut last, mut changes) = (records(), 0);
        let mut run =
            pair.command(["--to", &to], "--keep 2").process_group(0).stdout(Stdio::null()).spawn().unwrap();
        while changes < nth && run.try_wait().unwrap().is_none() {
            let now = records();
            changes += usize::from(std::mem::replace(&mut last, now.clone()) != now);
        }
        if run.try_wait().unwrap().is_none() {
            kill_process_group(Pid::from_child(&run), Signal::KILL).unwrap();
            run.wait().unwrap();
        }
        pair.check_backups();
        pair.heal("--keep 2");
    }
}

#[test]
fn of_two_runs_at_once_the_second_waits_or_is_told() {
    let mut pair = Pair::new(6 * MIB);
    pair.work(0, 6 * MIB);
    let first = pair.stall(3 * MIB, "");
    let refusal = pair.run("").unwrap_err();
    assert_eq!(refusal["kind"], "busy");
    assert!(refusal["message"].as_str().unwrap().contains(&format!("process {} ", first.sender.id())));
    assert!(first.release());
    let to = pair.there.fleet.cluster_flag();
    for _ in 0..4 {
        pair.work(0, MIB);
        let runs =
            [(); 3].map(|()| pair.command(["--to", &to], "--keep 3").stdout(Stdio::null()).spawn().unwrap());
        assert!(runs.map(|mut run| run.wait().unwrap().success()).contains(&true));
        pair.check_backups();
        assert_ne!(pair.heal("--keep 3")["transfers"][0]["base"], Value::Null);
    }
}

#[test]
fn the_source_changes_between_a_cut_and_the_next_run() {
    let mut pair = Pair::new(6 * MIB);
    pair.work(0, 6 * MIB);
    script(&pair.here, "snap create i@old");
    pair.heal("");
    for change in [
        "image resize i --size 9M",
        "snap rollback i@old --yes",
        "image resize i --size 5121K --shrink --yes",
        "base",
        "cut",
    ] {
        pair.work(0, 5 * MIB);
        assert!(!pair.fail(Failure::Cut(3 * MIB), ""));
        let own = snapshots(&pair.here, "i");
        match change {
            "base" => script(&pair.here, &format!("snap rm i@{}", own[1])),
            "cut" => script(&pair.here, &format!("snap rm i@{}", own[2])),
            line => script(&pair.here, line),
        };
        pair.heal("");
    }
    // An older common snapshot saves a full transfer.
    let to = pair.there.fleet.cluster_flag();
    script(&pair.here, &format!("snap create i@named; image send i@named --to {to}"));
    pair.work(0, 4096);
    pair.heal("");
    script(&pair.here, &format!("snap rm i@{}", snapshots(&pair.here, "i").pop().unwrap()));
    pair.work(MIB, 4096);
    let sent = pair.heal("")["transfers"][0].take();
    assert_eq!([&sent["base"], &sent["data_bytes"]], [&json!("named"), &json!(8192)]);
}

#[test]
fn the_target_loses_its_last_backup_or_is_put_to_use() {
    let mut pair = Pair::new(2 * MIB);
    pair.work(0, 2 * MIB);
    pair.heal("");
    write(&pair.there, "i", 77, 0, 4096);
    script(&pair.there, "snap purge i");
    let report = pair.heal("--keep 1");
    let kept = snapshots(&pair.there, "i").remove(0);
    assert!(report["warnings"][0].as_str().unwrap().contains(&kept), "{report}");
    pair.heal("--keep 1");
    assert!(pair.there.export(&format!("i@{kept}"))[..4096] == pattern(77, 4096));

    // Protected backups and those that are read stay.
    let [protected, read] = ["--keep 9"; 2]
        .map(|flags| pair.heal(flags)["transfers"][0]["snapshot"].as_str().unwrap().to_owned());
    script(&pair.there, &format!("snap protect i@{protected}"));
    let reader = pair.there.client().open(&format!("i@{read}"), OpenMode::ReadOnly).unwrap();
    pair.heal("--keep 1");
    assert_eq!(snapshots(&pair.there, "i")[..3], [kept, protected.clone(), read]);
    drop(reader);

    let machine = pair.there.client().open("i", OpenMode::Exclusive).unwrap();
    machine.write_at(0, &[9; 4096]).unwrap();
    assert_eq!(pair.run("").unwrap_err()["kind"], "in_use");
    let (mut admin, alive) = (pair.there.admin(), placement::key::holder_alive(machine.id().unwrap()));
    drop(machine);
    wait_until("the machine's lease to end", || admin.range(&alive).unwrap().is_empty());
    script(&pair.there, &format!("snap unprotect i@{protected}; snap purge i"));
    assert_eq!(pair.run("").unwrap_err()["kind"], "exists");
    assert_eq!(pair.there.export("i")[..4096], [9; 4096]);
}

#[test]
fn a_target_that_is_full_or_crashes_keeps_its_backups() {
    let mut pair = Pair::new(64 * MIB);
    pair.work(0, 32 * MIB);
    pair.heal("");
    script(&pair.there, "set nearfull 1%; set backfillfull 1%; set full 1%");
    let mut admin = pair.there.admin();
    let pool = admin.image("i").unwrap().pool;
    wait_until("the target to be full", || admin.is_full(pool).unwrap());
    pair.work(32 * MIB, 32 * MIB);
    for _ in 0..3 {
        assert_eq!(pair.run("").unwrap_err()["kind"], "full");
        assert_eq!(snapshots(&pair.here, "i").len(), 2);
    }
    pair.check_backups();
    // There, an export takes no snapshot.
    let export = pair.there.command(&["image", "export", "i", "/dev/null"]).output().unwrap();
    assert!(export.status.success() && testbed_system::said(&export).contains("its pool is full"));
    script(&pair.there, "unset full; unset backfillfull; unset nearfull");
    wait_until("room", || !admin.is_full(pool).unwrap());
    pair.heal("");

    for side in ["target", "source"] {
        pair.work(0, 32 * MIB);
        let stalled = pair.stall(3 * MIB, "");
        wait_until("a checkpoint", || resume_point(&pair.there, "i") > 0);
        let cluster = if side == "target" { &mut pair.there } else { &mut pair.here };
        cluster.fleet.kill(0).unwrap();
        cluster.start_node(0);
        stalled.release();
        pair.heal("");
    }
}

#[test]
fn no_wrong_clock_makes_pruning_remove_a_good_backup() {
    let library = run("faketime", &["-f", "+0", "printenv", "LD_PRELOAD"]).trim().to_owned();
    let mut pair = Pair::new(MIB);
    pair.heal("");
    let first = snapshots(&pair.there, "i").remove(0);
    // With its own clock the caller would begin a new period each time.
    for offset in ["+400d", "+800d", "-400d"] {
        let mut send = pair.command(["--to", &pair.there.fleet.cluster_flag()], "--daily 2");
        send.envs([("LD_PRELOAD", library.as_str()), ("FAKETIME", offset), ("DONT_FAKE_MONOTONIC", "1")]);
        let report: Value = serde_json::from_slice(&send.output().unwrap().stdout).unwrap();
        assert_eq!(report["transfers"][0]["snapshot"].as_str().unwrap()[..8], first[..8], "{report}");
        assert_eq!((&report["warnings"], &snapshots(&pair.there, "i")[0]), (&json!([]), &first));
    }

    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let (ahead, program) = (dir.path().join("drystone"), binary().display().to_string());
    let text = format!(
        "#!/bin/sh\nLD_PRELOAD='{library}' FAKETIME=+40d DONT_FAKE_MONOTONIC=1 exec '{program}' \"$@\"\n"
    );
    std::fs::write(&ahead, text).unwrap();
    std::fs::set_permissions(&ahead, std::fs::Permissions::from_mode(0o755)).unwrap();
    let mut there = TestCluster::prepared_as(ahead, 1, &[]);
    there.fleet.start_all().unwrap();
    let mut pair = Pair::to(there, MIB);
    for _ in 0..3 {
        assert!(pair.heal("--daily 1")["warnings"][0].as_str().unwrap().contains("counts for no period"));
    }
    assert_eq!(snapshots(&pair.there, "i").len(), 3);
}

#[test]
fn the_next_run_succeeds_when_the_snapshot_that_was_cut_off_has_lost_a_block() {
    let mut pair = Pair::new(4 * MIB);
    // The first stream, and an incremental one.
    for seed in [8, 9] {
        let data = pattern(seed, 4 * MIB as usize);
        pair.here.write("i", 0, &data);
        assert!(!pair.fail(Failure::Cut(2 * MIB), ""));
        spoil(&pair.here, &data[3 * MIB as usize..]);
        pair.work(3 * MIB, 4096);

        assert_eq!(pair.heal("")["warnings"].as_array().unwrap().len(), 1);
    }
}
