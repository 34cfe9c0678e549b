//! What a job copies, keeps and says.

use admin_transfer::backup::run::{RunScope, run};
use admin_transfer::backup::watch::watch;
use meta::problems::ProblemKind;
use support_os::Stop;
use testbed_system::files::rig::Rig;
use testbed_system::sending::{MIB, script, snapshots, write};
use testbed_system::sites::{Sites, await_problem, copy_of, create_job, last_point, points, problem, serve};
use testbed_system::{damage, wait_until};

#[test]
fn a_run_streams_only_what_has_changed_and_prunes_by_its_rules() {
    let sites = Sites::new(&["a", "b"], "--keep 2");
    let report = sites.run();
    assert!(report["images"] == 2 && report["data_bytes"] == 2 * MIB, "{report}");
    sites.assert_backed_up(&["a", "b"]);

    for seed in 10..13 {
        write(&sites.first, "a", seed, MIB, 8192);
        let report = sites.run();
        assert!(report["images"] == 2 && report["streamed"] == 1 && report["data_bytes"] == 8192, "{report}");
        sites.assert_backed_up(&["a", "b"]);
    }
    for image in ["a", "b"] {
        assert_eq!(snapshots(&sites.second, image), points(&sites.second, image));
        assert_eq!(points(&sites.second, image).len(), 2);
        assert_eq!(snapshots(&sites.first, image).len(), 1);
    }

    for site in [&sites.first, &sites.second] {
        assert!(site.run("status").contains("2 images, the oldest backup is"));
        assert_eq!(site.data("status")["health"], "ok");
    }
    let log = sites.second.run("log");
    assert!(log.contains("backup job j") && !log.contains("/replicas/"), "{log}");
    for site in [&sites.first, &sites.second] {
        let log = site.run("log");
        assert!(!log.contains("@backup-") && !log.contains("/snapshots/"), "{log}");
    }

    sites.second.run("backup rm j --yes");
    assert!(
        snapshots(&sites.first, "a").is_empty()
            && sites.first.data("backup ls").as_array().unwrap().is_empty()
    );
    sites.second.run("backup promote --force --yes");
    assert!(sites.second.export("a") == sites.first.export("a"));
}

#[test]
fn nothing_but_its_job_changes_a_standby() {
    let sites = Sites::new(&["a"], "");
    sites.run();
    let point = points(&sites.second, "a").pop().unwrap();

    assert!(sites.second.run("image ls").contains("standby"));
    assert!(sites.second.client().open("a", drystone::OpenMode::ReadWrite).is_err());
    let file = sites.second.dir.path().join("file");
    std::fs::write(&file, [1; 4096]).unwrap();
    for line in [
        "image resize a --size 8M".to_owned(),
        "snap create a@s".to_owned(),
        format!("snap rm a@{point} --yes"),
        format!("snap rollback a@{point} --yes"),
        format!("image import {} a --pool p --again", file.display()),
    ] {
        sites.second.refuses(&line, "invalid", "is a standby");
    }

    let to = sites.second.fleet.cluster_flag();
    sites.first.fails(&["image", "send", "a", "--to", &to]);
    sites.first.fails(&["image", "send", "a", "--to", &to, "--restore", "--yes"]);
    assert_eq!(snapshots(&sites.second, "a"), [point]);
    sites.run();
    sites.assert_backed_up(&["a"]);
}

#[test]
fn a_service_runs_the_job_and_both_sites_tell_when_none_does() {
    let Sites { first, second } = Sites::new(&["a"], "--every 2s --keep 2");
    assert!(await_problem(&second, ProblemKind::BackupLate).contains("drystone serve"));

    let mut rig = serve(second, None);
    wait_until("two points", || points(&rig.cluster, "a").len() >= 2);
    wait_until("the job to be on time", || problem(&rig.cluster, ProblemKind::BackupLate).is_none());
    first.run("image create later -p p -s 1M");
    wait_until("the new image's backup", || !points(&rig.cluster, "later").is_empty());

    rig.kill(0);
    for site in [&first, &rig.cluster] {
        wait_until("late images", || {
            problem(site, ProblemKind::BackupLate).is_some_and(|it| it.contains("is late for"))
        });
        for name in ["drystone_backup_age_seconds", "drystone_backup_late_images"] {
            wait_until(name, || site.metrics(0).contains(&format!("{name}{{backup_job=\"j")));
        }
    }
}

#[test]
fn a_source_that_causes_runs_pushes_no_point_out() {
    let sites = Sites::new(&["a"], "--keep 1 --every 1000d");
    sites.first.run("image label a backup.group=db");
    sites.run();
    let contents = sites.first.export("a");

    let mut admin = sites.second.admin();
    write(&sites.first, "a", 10, 0, MIB);
    for lines in [
        "backup demote --yes",
        "backup promote --force --yes; image create b -p p -s 1M --label backup.group=db",
    ] {
        script(&sites.first, lines);
        // These are the two steps of a service.
        watch(&mut admin, "j").unwrap();
        run(&mut admin, "j", RunScope::Due, &Stop::never(), &|_| {}).unwrap();
        assert!(last_point(&sites.second, "a") == contents, "after {lines}");
    }
    assert_eq!(sites.second.data("backup ls")[0]["images"], 2);
}

#[test]
fn an_image_that_cannot_be_copied_fails_alone_and_counts_as_uncovered() {
    let sites = Sites::new(&["a", "b"], "");
    sites.second.import("a", &[7; 4096]);

    assert!(sites.second.fails(&["backup", "run", "j"]).contains("cannot back up 1 image: a: "));
    sites.assert_backed_up(&["b"]);
    assert_eq!(sites.second.export("a"), [7; 4096]);
    for site in [&sites.first, &sites.second] {
        assert!(site.run("status").contains("2 images, 1 without a backup yet"));
        assert!(site.run("backup ls").contains("failing"));
    }
}

#[test]
fn copies_follow_identities_and_outlive_their_sources() {
    let sites = Sites::new(&["a", "b", "c"], "--keep 9");
    sites.run();
    let former_c = sites.first.export("c");

    script(
        &sites.first,
        "image rename a x; image rename b a; image rename x b; image rm c --yes; image create c -p p -s 1M",
    );
    let report = sites.run();
    assert!(report["data_bytes"] == 0 && report["retired"][0] == "c", "{report}");
    sites.assert_backed_up(&["a", "b", "c"]);
    assert_eq!(["a", "b", "c"].map(|image| points(&sites.second, image).len()), [2, 2, 1]);

    sites.first.run("trash move a");
    assert_eq!(sites.run()["retired"][0], "a");
    sites.first.run("trash restore a");
    assert_eq!(sites.run()["data_bytes"], 0);
    assert_eq!(points(&sites.second, "a").len(), 3);

    assert!(!sites.second.run("trash ls").contains("never"));
    sites.second.run("trash restore c former");
    assert!(sites.second.export("former") == former_c);
}

#[test]
fn an_image_that_is_merely_absent_is_not_taken_for_removed() {
    let mut sites = Sites::new(&["a"], "");
    sites.run();
    let contents = sites.first.export("a");

    sites.first.fleet.stop_all().unwrap();
    let refusal = sites.second.fails(&["backup", "run", "j"]);
    assert!(refusal.contains("backup promote") && !refusal.contains("start drystone"), "{refusal}");

    let empty = testbed_system::sites::site();
    create_job(&sites.second, &empty, "--replace --yes");
    assert_eq!(empty.data("backup ls")[0]["state"], "waiting");

    let report = sites.run();
    assert!(report["retired"].as_array().unwrap().is_empty());
    assert!(report["warnings"].to_string().contains("remove their standbys here: a"), "{report}");
    assert!(last_point(&sites.second, "a") == contents);
    assert_eq!(sites.second.data("backup ls")[0]["images"], 1);
}

#[test]
fn half_a_group_is_no_point_and_the_last_complete_one_stays() {
    let sites = Sites::new(&["data", "log"], "--keep 1");
    script(&sites.first, "image label data backup.group=db; image label log backup.group=db");
    sites.run();
    let complete = points(&sites.second, "data");
    assert_eq!(copy_of(&sites.second, "log")["group"], "db");

    write(&sites.first, "data", 10, 0, 4096);
    let mut run = sites.start_slow_run("log", 11);
    run.kill().unwrap();
    run.wait().unwrap();
    assert_eq!(snapshots(&sites.second, "data").len(), 2);
    assert_eq!([points(&sites.second, "data"), points(&sites.second, "log")], [complete.clone(), complete]);

    create_job(&sites.second, &sites.first, "--keep 1 --replace --yes");
    sites.run();
    sites.assert_backed_up(&["data", "log"]);
    assert_eq!(snapshots(&sites.second, "data"), snapshots(&sites.second, "log"));
    assert_eq!(snapshots(&sites.second, "data").len(), 1);
}

#[test]
fn clones_share_their_parent_and_its_lost_block_stops_their_pruning() {
    let sites = Sites::new(&["base"], "--keep 1");
    script(&sites.first, "snap create base@gold; image clone base@gold one; image clone base@gold two");
    write(&sites.first, "one", 10, MIB, 4096);
    assert_eq!(sites.run()["data_bytes"], MIB + 4096);
    sites.assert_backed_up(&["base", "one", "two"]);

    damage::spoil(&sites.second, &sites.first.export("base")[8192..]);
    sites.second.command(&["pg", "scrub", "--pool", "p", "--deep"]).output().unwrap();
    await_problem(&sites.second, ProblemKind::LostBlocks);

    write(&sites.first, "one", 11, MIB, 4096);
    sites.run();
    sites.assert_backed_up(&["base", "one", "two"]);
}

#[test]
fn a_lost_block_that_no_scrub_has_found_is_pulled_again_before_a_point_is_pruned() {
    let sites = Sites::new(&["a"], "--keep 2");
    sites.run();
    write(&sites.first, "a", 10, MIB, MIB);
    sites.run();

    damage::spoil(&sites.second, &sites.first.export("a")[MIB as usize + 8192..]);
    let report = sites.run();
    assert!(report["warnings"].to_string().contains("pulled again"), "{report}");
    assert_eq!(points(&sites.second, "a").len(), 2);
    sites.assert_backed_up(&["a"]);
}

#[test]
fn a_missing_master_key_is_a_warning_at_the_target() {
    let Sites { first, second } = Sites::new(&[], "");
    let file = first.dir.path().join("master.keys");
    first.run(&format!("s3 master-key create {}", file.display()));
    let serve_with_key = |cluster| {
        let mut rig = Rig::unstarted(cluster, None, 1);
        rig.services[0].flags = vec!["--s3-master-key".into(), file.display().to_string()];
        rig.start_service(0);
        rig
    };

    let first = serve_with_key(first);
    first.cluster.run("s3 create main --port none");
    second.run("backup run j");
    await_problem(&second, ProblemKind::BackupLacksKey);

    let second = serve_with_key(second);
    wait_until("the warning to end", || problem(&second.cluster, ProblemKind::BackupLacksKey).is_none());
}

#[test]
fn mistakes_are_refused() {
    let sites = Sites::new(&["a"], "");
    let [first, second] = [&sites.first, &sites.second].map(|site| site.fleet.cluster_flag());

    for (line, kind, words) in [
        (format!("backup create j --from {first}"), "exists", "j"),
        (format!("backup create k --from {second}"), "invalid", "this very cluster"),
        (format!("backup create k/l --from {first}"), "invalid", "not a name of a backup job"),
        (format!("backup create k --from {first} --keep 0"), "invalid", "keep 0 points"),
        (format!("backup create k --from {first} --hourly 100000"), "invalid", "at most"),
        (
            format!("backup create k --from {first} --image later*"),
            "invalid",
            "back up later*: job j does that",
        ),
        ("backup set k --keep 1".to_owned(), "not_found", "k"),
        ("backup set j --keep 0".to_owned(), "invalid", "keep 0 points"),
        ("backup set j --daily none".to_owned(), "invalid", "without any rule"),
        ("backup set j --schedule s --keep 1".to_owned(), "invalid", "--every"),
        ("backup set j --schedule s/t --every 1h --keep 1".to_owned(), "invalid", "not a name of"),
        ("backup set j --remove-schedule s".to_owned(), "not_found", "s"),
        (format!("backup set j --from {second}"), "invalid", "this very cluster"),
        (format!("backup create k --from {first} --pool q"), "not_found", "q"),
        ("backup run k".to_owned(), "not_found", "k"),
        ("backup promote j --force --yes".to_owned(), "invalid", "no standby"),
        ("backup promote j --yes".to_owned(), "invalid", "can still write"),
        ("backup demote --image none --yes".to_owned(), "invalid", "fits none"),
    ] {
        sites.second.refuses(&line, kind, words);
    }

    let plan = sites.second.data("backup set j --image typo --dry-run");
    assert!(plan.to_string().contains("no image of the source fits typo"), "{plan}");
}
