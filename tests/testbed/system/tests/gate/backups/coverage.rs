//! "Ok" means that every image has its backup: what both sites say of an image that has none.

use admin_transfer::backup::run::{RunScope, run};
use admin_transfer::backup::watch::watch;
use meta::backup::{JobStatus, status_key};
use meta::problems::ProblemKind;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use serde_json::{Value, json};
use support_os::Stop;
use support_os::overrides::STEPWISE_VARIABLE;
use testbed_system::sending::{MIB, script, snapshots, write};
use testbed_system::sites::{Sites, await_problem, copy_of, points, problem, serve};
use testbed_system::{TestCluster, damage, wait_until};

fn summary(site: &TestCluster) -> Value {
    site.data("status")["backups"][0].clone()
}

#[track_caller]
fn assert_ok(sites: &Sites, images: u64) {
    for site in [&sites.first, &sites.second] {
        let job = summary(site);
        assert!(job["state"] == "ok" && job["images"] == images && job["uncovered"] == 0, "{job}");
        assert_eq!(problem(site, ProblemKind::BackupLate), None);
    }
}

#[test]
fn an_image_without_its_point_is_named_until_a_run_brings_it() {
    let sites = Sites::new(&["a", "b", "c"], "--every 1000d");
    sites.second.run("cluster rename offsite");
    sites.first.run("trash move b");
    sites.run();
    assert_ok(&sites, 2);
    assert_eq!(summary(&sites.first)["job"], "j@offsite");
    for name in ["j", "j@offsite"] {
        sites.first.refuses(&format!("backup ls {name}"), "invalid", "at the site that keeps them");
    }

    // An image that is newer than the run is counted, and is not a problem.
    sites.first.run("image create new -p p -s 1M");
    let job = summary(&sites.first);
    assert!(job["state"] == "ok" && job["images"] == 3 && job["uncovered"] == 1, "{job}");

    sites.first.run("trash restore b");
    assert!(await_problem(&sites.first, ProblemKind::BackupLate).contains("is late for 1 image (b)"));

    // A service does not wait for the next period, but for ten minutes after the last run.
    let mut admin = sites.second.admin();
    watch(&mut admin, "j").unwrap();
    let status: JobStatus = admin.value(&status_key("j")).unwrap().unwrap();
    assert_eq!(Some(status.next_run_ms - 600_000), status.runs.finished_ms);

    sites.second.run("image rm c --yes");
    assert!(await_problem(&sites.second, ProblemKind::BackupLate).contains("no copy is left"));

    sites.run();
    assert_ok(&sites, 4);
    sites.assert_backed_up(&["a", "b", "c", "new"]);

    sites.first.run("backup rm j@offsite --yes");
    assert!(snapshots(&sites.first, "a").is_empty() && summary(&sites.first).is_null());
}

#[test]
fn a_disk_that_comes_back_from_a_drill_is_backed_up() {
    let sites = Sites::new(&["db"], "");
    sites.run();
    sites.second.run("backup drill j --prefix drill-");
    sites.first.run("trash move db");
    sites.second.run(&format!(
        "image send drill-db --as db --restore --yes --to {}",
        sites.first.fleet.cluster_flag()
    ));

    // The label is also ignored where an earlier release has let it come along.
    assert!(!sites.first.run("image info db").contains("backup.drill"));
    sites.first.run("image label db backup.drill=j");

    write(&sites.first, "db", 10, 0, 4096);
    sites.run();
    sites.assert_backed_up(&["db"]);
    assert_ok(&sites, 1);
}

#[test]
fn a_disk_that_does_not_fit_fails_alone_at_once_and_takes_no_room() {
    let sites = Sites::new(&["db"], "--keep 9");
    sites.run();

    let capacity = || sites.second.data("status")["pools"][0]["capacity_bytes"].as_u64().unwrap();
    let size = capacity() / 25 / MIB * MIB;
    script(&sites.second, "set nearfull 1%; set backfillfull 3%");
    sites.first.run(&format!("image create scratch -p p -s {size}"));
    write(&sites.first, "scratch", 10, 0, size);
    write(&sites.first, "db", 11, 0, 4096);

    let refusal = sites.second.fails(&["backup", "run", "j"]);
    assert!(
        refusal.contains("cannot back up 1 image: scratch: ") && refusal.contains("backfillfull"),
        "{refusal}"
    );
    sites.assert_backed_up(&["db"]);
    assert!(copy_of(&sites.second, "scratch").is_null() && snapshots(&sites.first, "scratch").is_empty());

    for site in [&sites.first, &sites.second] {
        let said = problem(site, ProblemKind::BackupLate).expect("the first failed run shows");
        assert!(said.contains("has failed for scratch: "), "{said}");
        assert!(site.run("status").contains("2 images, 1 without a backup yet, the oldest backup is"));
    }

    sites.first.run("image label scratch backup.exclude=true");
    sites.run();
    assert_ok(&sites, 1);
    assert_eq!(summary(&sites.second)["excluded"], json!({"count": 1, "first": ["scratch"]}));
}

#[test]
fn what_has_arrived_is_freed_when_the_pool_fills_during_a_stream() {
    let sites = Sites::new(&["a"], "");
    sites.run();
    let complete = points(&sites.second, "a");
    let used = || sites.second.data("status")["pools"][0]["used_bytes"].as_u64().unwrap();

    let mut run = sites.start_slow_run("a", 10);
    sites.second.run("pool create other --copies 1 --pgs 8");
    let size = sites.second.data("status")["pools"][0]["capacity_bytes"].as_u64().unwrap() / 25 / MIB * MIB;
    sites.second.run(&format!("image create ballast -p other -s {size}"));
    write(&sites.second, "ballast", 11, 0, size);
    wait_until("the stream to take room", || used() > MIB);
    script(&sites.second, "set nearfull 1%; set backfillfull 2%");

    assert!(!run.wait().unwrap().success());
    wait_until("the room to be freed", || used() == MIB);
    assert_eq!(snapshots(&sites.second, "a"), complete);

    sites.second.run("set backfillfull 90%");
    sites.second.run("backup set j --bandwidth none");
    sites.run();
    sites.assert_backed_up(&["a"]);
}

#[test]
fn a_last_point_with_a_lost_block_is_late_until_the_job_has_pulled_it_again() {
    let sites = Sites::new(&["a", "b"], "--every 1000d --keep 9");
    let Sites { first, second } = &sites;
    sites.run();
    sites.run();
    let earlier = points(second, "a").remove(0);

    damage::spoil(second, &first.export("a")[8192..]);
    second.command(&["pg", "scrub", "--pool", "p", "--deep"]).output().unwrap();
    assert!(await_problem(second, ProblemKind::LostBlocks).contains("`drystone backup run j`"));
    assert!(await_problem(second, ProblemKind::BackupLate).contains("is late for 1 image (a)"));

    let restore = format!("backup restore j a --as c --to {}", first.fleet.cluster_flag());
    for line in ["backup drill j --prefix drill-", "backup promote j --force", &restore] {
        let plan = second.run(&format!("{line} --dry-run"));
        assert!(plan.contains("have lost blocks, and `--at` may find a sound one: a@"), "{plan}");
    }
    second.refuses(&format!("snap rm a@{} --yes", points(second, "a")[1]), "invalid", "standby");

    // No image is due for a point, and yet the service's next run repairs this one.
    let mut admin = second.admin();
    second.run("backup set j --keep 10");
    run(&mut admin, "j", RunScope::Due, &Stop::never(), &|_| {}).unwrap();
    sites.assert_backed_up(&["a", "b"]);
    wait_until("the job to be ok", || summary(second)["state"] == "ok");

    second.run(&format!("snap rm a@{earlier} --yes"));
    wait_until("the damage to be gone", || problem(second, ProblemKind::LostBlocks).is_none());
}

#[test]
fn a_service_finishes_a_run_whose_command_was_killed() {
    let sites = Sites::new(&["a"], "--every 1000d --keep 9");
    sites.run();
    sites.first.run("image create new -p p -s 4M");
    write(&sites.first, "new", 10, 0, 4096);

    // The command stops itself before its first step, and again after each.
    let mut command =
        sites.second.command(&["backup", "run", "j"]).env(STEPWISE_VARIABLE, "1").spawn().unwrap();
    let pid = Pid::from_child(&command);
    let await_stop = || waitid(WaitId::Pid(pid), WaitIdOptions::STOPPED).unwrap();
    await_stop();
    while summary(&sites.second)["uncovered"] == 0 {
        kill_process(pid, Signal::CONT).unwrap();
        await_stop();
    }
    command.kill().unwrap();
    command.wait().unwrap();

    let second = serve(sites.second, None);
    wait_until("the new image's point", || points(&second.cluster, "new").len() == 1);
    wait_until("the job to be ok", || summary(&second.cluster)["state"] == "ok");
}

#[test]
fn an_image_that_went_to_the_trash_while_it_was_left_out_is_covered_when_it_returns() {
    let sites = Sites::new(&["a"], "");
    sites.run();
    for change in [
        "image label a backup.exclude=true",
        "trash move a",
        "trash restore a; image label a --remove backup.exclude",
    ] {
        script(&sites.first, change);
        sites.run();
    }

    assert_ok(&sites, 1);
}
