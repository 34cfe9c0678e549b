//! Lost data of a file system is an error however the loss was accepted, and whatever happens to the metadata.

use placement::files::DATA_AT;
use placement::losses::LEDGER_AT;
use serde_json::{Value, json};
use std::path::PathBuf;
use testbed_system::damage::await_problems;
use testbed_system::files::rig::Rig;
use testbed_system::files::user::User;
use testbed_system::losing::*;
use testbed_system::put_back::{Part, back_up, put_back};
use testbed_system::restoring::{confirm, lose_metadata, revive, wait_for_catalogues_of};
use testbed_system::trees::BLOCK;
use testbed_system::{TestCluster, pattern, use_one_disk, wait_until};

fn exposed() -> TestCluster {
    let cluster = with_one_copy(3);
    create_exposed(&cluster, "fs", "home");
    cluster
}

fn lose_all_metadata(cluster: &mut TestCluster) {
    wait_for_catalogues_of(cluster, 0..VICTIM);
    cluster.fleet.stop_all().unwrap();
    (0..3).for_each(|index| lose_metadata(cluster, index));
}

fn assert_loss_is_known(mut rig: Rig) {
    wait_until("the warning", || rig.cluster.run("status").contains("may have lost data"));
    rig.start_service(0);
    assert_file_is_lost(&rig, "home");
    assert_file_is_lost(&rig, "home@before");
}

#[test]
fn a_loss_outlasts_a_rebuild_and_the_restore_of_an_older_file() {
    use_one_disk("it gives up all that a node has by retiring one disk");
    let mut rig = with_a_file(exposed());
    let file = rig.cluster.dir.path().join("meta.json");
    let file = file.to_str().unwrap();
    rig.cluster.ok(&["meta", "backup", file]);
    give_up(&rig.cluster);

    for command in [&["rebuild"][..], &["restore", file]] {
        lose_all_metadata(&mut rig.cluster);
        revive(&rig.cluster, 0, command);
        rig.cluster.fleet.start_all().unwrap();
        confirm(&rig.cluster);
        assert_eq!(damaged(&rig.cluster, "fs", "home@before"), json!([["/a", BLOCK]]), "{command:?}");
    }
    assert_loss_is_known(rig);
}

#[test]
fn a_loss_outlasts_a_rebuild_without_its_record() {
    use_one_disk("it gives up all that a node has by retiring one disk");
    let mut rig = with_a_file(exposed());
    give_up(&rig.cluster);
    rig.cluster.run(&format!("meta put {} 7", placement::losses::VOLUME_LOSSES));
    rig.cluster.run("image create marker --pool p --size 1MiB");

    lose_all_metadata(&mut rig.cluster);
    revive(&rig.cluster, 0, &["rebuild"]);
    rig.cluster.fleet.start_all().unwrap();
    confirm(&rig.cluster);
    assert_loss_is_known(rig);
}

#[test]
fn confirming_without_a_host_records_the_loss() {
    let mut rig = with_a_file(exposed());
    let cluster = &mut rig.cluster;
    lose_all_metadata(cluster);
    revive(cluster, 0, &["rebuild"]);
    (0..VICTIM).for_each(|index| cluster.fleet.spawn(index).unwrap());
    for index in 0..VICTIM {
        cluster.fleet.wait_ready(index).unwrap();
    }

    wait_until("only the victim to be awaited", || cluster.run("status").contains("until nodes 3 (host3)"));
    cluster.run("meta confirm --without-missing");
    confirm(cluster);
    cluster.run("node rm 3 --yes");
    assert_loss_is_known(rig);
}

/// Stops the thread of a node's control core for as long as the calling thread lives. Its data cores continue until their lease ends.
fn freeze_control_core(cluster: &TestCluster, index: usize) {
    let threads = std::fs::read_dir(format!("/proc/{}/task", cluster.fleet.pid(index).unwrap())).unwrap();
    let is_control = |thread: &PathBuf| {
        std::fs::read_to_string(thread.join("comm")).is_ok_and(|name| name.starts_with("control"))
    };
    let control = threads.map(|thread| thread.unwrap().path()).find(is_control).unwrap();
    let id: libc::pid_t = control.file_name().unwrap().to_str().unwrap().parse().unwrap();

    for request in [libc::PTRACE_SEIZE, libc::PTRACE_INTERRUPT] {
        // SAFETY: neither request reads or writes memory.
        let result = unsafe { libc::ptrace(request, id, 0_usize, 0_usize) };
        assert_eq!(result, 0, "{}", std::io::Error::last_os_error());
    }
}

#[test]
fn a_running_leader_saves_its_ledger_from_a_loss() {
    use_one_disk("it gives up all that a node has by retiring one disk");
    assert_ledger_is_saved(give_up);
}

/// The leader writes its ledger to the disk that has just been given up.
#[test]
fn a_running_leader_saves_its_ledger_although_the_disk_hears_late_of_its_retirement() {
    use_one_disk("it gives up all that a node has by retiring one disk");
    assert_ledger_is_saved(|cluster| {
        std::thread::scope(|scope| {
            scope.spawn(|| {
                freeze_control_core(cluster, VICTIM);
                give_up(cluster);
            });
        });
    });
}

fn assert_ledger_is_saved(give_up: impl FnOnce(&TestCluster)) {
    let cluster = with_one_copy(3);
    expose_next(&cluster, "p", &[VICTIM], &[LEDGER_AT]);
    cluster.run("fs create home --pool p");
    let rig = Rig::on(cluster, None, 1);
    rig.cluster.run("snap create fs/home@empty");
    let user = User::keyless(&rig, "home");
    user.put("zeroes", &[0; BLOCK]).unwrap();

    give_up(&rig.cluster);
    wait_until("the zeroes to be read", || user.get("zeroes").is_ok_and(|read| read == [0; BLOCK]));
    assert_eq!(damaged(&rig.cluster, "fs", "home"), json!([]));
    await_problems(&rig.cluster, &[]);
}

#[test]
fn an_accepted_older_disk_has_lost_and_stale_files() {
    use_one_disk("it puts a node's data back by copying one file");
    let mut rig = Rig::on(exposed(), None, 1);
    let user = User::keyless(&rig, "home");
    let changed = user.put("changed", &pattern(2, BLOCK)).unwrap();
    let older = back_up(&rig.cluster, VICTIM, Part::Disk);
    user.write(changed, 0, &pattern(3, BLOCK)).unwrap();
    user.put("a", &pattern(1, BLOCK)).unwrap();

    // A restart records how far the disk has come.
    let cluster = &mut rig.cluster;
    cluster.fleet.stop(VICTIM).unwrap();
    cluster.start_node(VICTIM);
    cluster.settle();
    cluster.fleet.stop(VICTIM).unwrap();
    put_back(cluster, &older);
    cluster.start_node(VICTIM);

    wait_until("the advice", || cluster.run("status").contains("drystone disk accept"));
    wait_for_catalogues_of(cluster, 0..VICTIM);
    cluster.run(&format!("disk accept {}", cluster.only_disk(VICTIM).display()));
    wait_for_catalogues_of(cluster, 0..VICTIM);
    cluster.fleet.stop(VICTIM).unwrap();
    cluster.start_node(VICTIM);
    assert_file_is_lost(&rig, "home");

    let stale = || {
        let output = rig.cluster.command(&["--json", "fs", "check", "home"]).output().unwrap();
        serde_json::from_slice::<Value>(&output.stdout).unwrap()["possibly_stale"].take()
    };
    assert!(user.get("changed").unwrap() == pattern(2, BLOCK));
    assert_eq!(stale(), json!(["/changed"]));
    user.write(changed, 0, &pattern(3, BLOCK)).unwrap();
    assert_eq!(stale(), json!([]));
}

#[test]
fn a_file_with_too_few_shards_is_lost() {
    const VICTIMS: [usize; 2] = [3, 4];

    use_one_disk("it gives up all that a node has by retiring one disk");
    let cluster = TestCluster::start(5);
    cluster.run(&format!("pool create p --ec 2+1 --pgs {PGS}"));
    cluster.run(&format!("pool create ssd --copies 3 --pgs {PGS}"));
    cluster.settle();
    expose_next(&cluster, "ssd", &VICTIMS, &[DATA_AT]);
    cluster.run("fs create home --pool p --names-pool ssd");

    // This file has blocks in both data shards.
    let data = pattern(1, wire::OBJECT_BYTES);
    let mut rig = Rig::on(cluster, None, 1);
    let user = User::keyless(&rig, "home");
    let file = user.put("a", &data).unwrap();

    VICTIMS.iter().for_each(|victim| rig.cluster.fleet.kill(*victim).unwrap());
    for victim in VICTIMS {
        let disk = rig.cluster.only_disk(victim).display();
        rig.cluster.run(&format!("disk retire {disk} --force --accept-data-loss"));
    }
    assert_eq!(user.get("a").err(), Some(files_protocol::Error::Io));
    wait_until("the check to name the file", || damaged(&rig.cluster, "fs", "home")[0][0] == "/a");

    user.write(file, 0, &data).unwrap();
    assert!(user.get("a").unwrap() == data);
    assert_eq!(damaged(&rig.cluster, "fs", "home"), json!([]));
}
