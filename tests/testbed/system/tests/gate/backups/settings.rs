//! Changing a job costs no points that its plan has not counted, and no data is sent twice.

use admin_transfer::backup::run::{RunScope, run};
use admin_transfer::backup::watch::watch;
use meta::problems::ProblemKind;
use serde_json::json;
use support_os::Stop;
use testbed_system::sending::{MIB, script, snapshots, words, write};
use testbed_system::sites::{Sites, closed_site, copy_of, create_job, points, problem, site};
use testbed_system::wait_until;

/// A run as a service makes it.
fn run_if_due(sites: &Sites) -> Result<admin_transfer::backup::run::RunReport, admin_cluster::Error> {
    run(&mut sites.second.admin(), "j", RunScope::Due, &Stop::never(), &|_| {})
}

#[test]
fn one_setting_changes_and_the_plan_counts_the_points_that_go() {
    let sites = Sites::new(&["a", "b"], "--every 1000d --keep 30");
    for _ in 0..4 {
        sites.run();
    }

    let mut wanted = sites.second.data("backup ls")[0]["settings"].clone();
    wanted["bandwidth"] = json!(50 * MIB);
    assert_eq!(sites.second.data("backup set j --bandwidth 50MiB"), wanted);
    assert!(sites.second.run("backup ls").contains("the newest 30"));

    create_job(&sites.second, &sites.first, "--replace");
    assert_eq!(sites.second.data("backup ls")[0]["settings"]["keep_last"], 30);

    let plan = sites.second.run("backup set j --keep 4 --dry-run");
    assert!(!plan.contains("WARNING"), "{plan}");
    let plan = sites.second.run("backup set j --keep 1 --dry-run");
    assert!(plan.contains("remove 6 points of 2 images") && plan.contains("the newest 30"), "{plan}");

    sites.second.run("backup set j --keep 1 --yes");
    assert_eq!(sites.run()["data_bytes"], 0);
    assert_eq!(points(&sites.second, "a").len(), 1);
}

#[test]
fn an_image_that_is_left_out_keeps_its_points_and_returns_without_a_full_stream() {
    let sites = Sites::new(&["db", "scratch"], "--keep 2");
    script(&sites.first, "image label db backup.group=vm; image label scratch backup.group=vm");
    sites.run();
    sites.run();

    let by_patterns =
        [(&sites.second, "backup set j --image db --yes"), (&sites.second, "backup set j --image *")];
    let by_label = [
        (&sites.first, "image label scratch backup.exclude=true"),
        (&sites.first, "image label scratch --remove backup.exclude"),
    ];
    assert!(
        sites.second.run("backup set j --image db --dry-run").contains("keep those that they have: scratch")
    );

    for (seed, [leave_out, include]) in (10..).zip([by_patterns, by_label]) {
        let kept = points(&sites.second, "scratch");
        leave_out.0.run(leave_out.1);
        write(&sites.first, "scratch", seed, 0, 4096);
        for _ in 0..2 {
            let report = sites.run();
            assert!(report["images"] == 1 && report["data_bytes"] == 0, "{report}");
        }

        let plan = sites.second.run("backup drill j --prefix d- --group vm --dry-run");
        assert!(plan.contains("clone 1 image") && plan.contains("unless you name them: scratch"), "{plan}");
        assert_eq!(copy_of(&sites.second, "scratch")["role"], "excluded");
        assert_eq!(points(&sites.second, "scratch"), kept);
        for site in [&sites.first, &sites.second] {
            let status = site.run("status");
            assert!(status.contains("1 image, the oldest") && status.contains("1 left out (ok)"), "{status}");
        }

        include.0.run(include.1);
        assert_eq!(sites.run()["data_bytes"], 4096);
        sites.assert_backed_up(&["db", "scratch"]);
    }

    // Without a copy, the source's snapshot is of no use.
    sites.first.run("image label scratch backup.exclude=true");
    sites.second.run("image rm scratch --yes");
    sites.run();
    assert!(snapshots(&sites.first, "scratch").is_empty());
}

#[test]
fn a_further_schedule_adds_points_to_the_same_standby() {
    let sites = Sites::new(&["db", "web"], "--every 1000d --keep 1");
    run_if_due(&sites).unwrap();

    let second_job =
        format!("backup create hourly --from {} --image db --every 1h", sites.first.fleet.cluster_flag());
    sites.second.refuses(&second_job, "invalid", "backup set j --schedule hourly");
    sites.second.run("backup set j --schedule often --image db --every 1s --keep 9");

    write(&sites.first, "db", 10, 0, 4096);
    let mut pulled = 0;
    wait_until("three points", || {
        pulled += run_if_due(&sites).unwrap().data_bytes;
        points(&sites.second, "db").len() >= 3
    });
    sites.assert_backed_up(&["db"]);
    assert_eq!((pulled, points(&sites.second, "web").len()), (4096, 1));

    for site in [&sites.first, &sites.second] {
        wait_until("the database alone to be late", || {
            problem(site, ProblemKind::BackupLate).is_some_and(|it| it.contains("is late for 1 image (db)"))
        });
    }

    // No rename at the source takes the schedule's rules away.
    sites.first.run("image rename db other");
    sites.run();
    assert_eq!(points(&sites.second, "other").len(), 4);

    let plan = sites.second.run("backup set j --remove-schedule often --dry-run");
    assert!(plan.contains("remove 3 points of 1 image"), "{plan}");
}

#[test]
fn a_machine_keeps_its_points_when_the_disk_that_a_schedule_names_is_removed() {
    let sites = Sites::new(&["db", "root"], "--every 1000d --keep 1");
    for image in ["db", "root"] {
        sites.first.run(&format!("image label {image} backup.group=shop"));
    }
    sites.second.run("backup set j --schedule often --image db --every 500d --keep 9");
    for _ in 0..3 {
        sites.run();
    }

    sites.first.run("image rm db --yes");
    sites.run();
    assert_eq!(points(&sites.second, "root").len(), 4);
}

#[test]
fn a_long_run_gives_way_to_a_more_frequent_schedule() {
    let slow = ["s1", "s2", "s3", "s4", "s5", "s6"];
    let sites = Sites::new(&[&slow[..], &["db"]].concat(), "--every 1000d --bandwidth 3MiB");
    sites.second.run("backup set j --schedule often --image db --every 1s --keep 9");
    for image in slow {
        write(&sites.first, image, 10, MIB, MIB);
    }

    // The four workers need more than a period for their first images.
    run_if_due(&sites).unwrap();
    let has_point = |image: &&&str| !points(&sites.second, image).is_empty();
    assert!((1..slow.len()).contains(&slow.iter().filter(has_point).count()));

    wait_until("the slower schedule to be done", || {
        run_if_due(&sites).unwrap();
        slow.iter().filter(has_point).count() == slow.len()
    });
    sites.assert_backed_up(&slow);
    assert!(points(&sites.second, "db").len() >= 2);
}

#[test]
fn a_rotation_waits_for_the_job_and_a_forced_one_shows() {
    let sites = Sites { first: closed_site().0, second: site() };
    let key = sites.first.dir.path().join("offsite.key");
    let key = key.display();
    sites.first.import("a", &[7; 4096]);
    sites.first.run(&format!("key create offsite --role backup --output {key}"));
    create_job(&sites.second, &sites.first, &format!("--from-key-file {key} --every 1000d --keep 9"));
    sites.run();

    sites.first.run(&format!("key rotate offsite --output {key}"));
    let refusal = sites.first.fails(&words("key rotate offsite --finish --yes"));
    assert!(refusal.contains("`drystone backup set j --from-key-file FILE`"), "{refusal}");
    sites.second.run(&format!("backup set j --from-key-file {key}"));
    sites.first.run("key rotate offsite --finish --yes");
    run_if_due(&sites).unwrap();

    // These are the two steps of a service, long before the next period.
    sites.first.run(&format!("key rotate offsite --output {key}"));
    sites.first.run("key rotate offsite --finish --force --yes");
    wait_until("the key to be refused", || watch(&mut sites.second.admin(), "j").is_err());
    assert!(run_if_due(&sites).is_err());
    assert!(problem(&sites.second, ProblemKind::BackupLate).unwrap().contains("has failed: at the source"));

    sites.second.run(&format!("backup set j --from-key-file {key}"));
    assert_eq!(sites.run()["data_bytes"], 0);
    assert_eq!(
        (points(&sites.second, "a").len(), problem(&sites.second, ProblemKind::BackupLate)),
        (2, None)
    );
}

#[test]
fn a_run_says_what_a_rename_has_taken_from_the_job() {
    let sites = Sites::new(&["db"], "");
    script(&sites.second, "backup set j --schedule often --image db --every 1h --keep 2; backup run j");

    sites.first.run("image rename db pg");
    let report = sites.run();
    assert!(report["warnings"].to_string().contains("schedule often fits no image"), "{report}");

    script(
        &sites.second,
        "pool create cold --copies 1 --pgs 4; backup set j --pool cold; pool rename cold cool",
    );
    sites.first.run("image create new -p p -s 1M");
    assert!(sites.second.fails(&["backup", "run", "j"]).contains("the job's pool cold is gone"));
}
