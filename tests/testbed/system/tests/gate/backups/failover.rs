//! Promotion, demotion and the way back.

use drystone::OpenMode;
use meta::backup::txn::{roles, standby};
use meta::backup::{PROMOTION, Promotion, REPLICAS};
use meta::problems::ProblemKind;
use placement::layers::BackupMark;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use testbed_system::restoring::{lose_catalogues, lose_metadata, revive};
use testbed_system::sending::{MIB, script, snapshots, write};
use testbed_system::sites::{Sites, await_problem, copy_of, create_job, last_point, points, problem, serve};
use testbed_system::{TestCluster, pattern, wait_until};

fn snapshot_named(cluster: &TestCluster, image: &str, prefix: &str) -> Vec<u8> {
    let names = snapshots(cluster, image);
    let name = names.iter().find(|name| name.starts_with(prefix)).unwrap_or_else(|| panic!("{names:?}"));
    cluster.export(&format!("{image}@{name}"))
}

#[test]
fn a_planned_change_of_sites_and_back_loses_nothing_and_sends_only_changes() {
    let sites = Sites::new(&["a", "b"], "--keep 9");
    let Sites { first, second } = &sites;
    sites.run();
    create_job(first, second, "--keep 9");

    let open = first.client().open("a", OpenMode::ReadWrite).unwrap();
    open.write_at(MIB, &[5; 4096]).unwrap();
    first.refuses("backup demote --yes", "in_use", "a");
    first.import("new", &[6; 8192]);
    let contents = ["a", "b", "new"].map(|image| first.export(image));

    first.run("backup demote --yes --force");
    assert!(open.write_at(0, &[9; 4096]).is_err());
    let refusal = first.client().open("a", OpenMode::ReadWrite).err().unwrap().to_string();
    assert!(refusal.contains("is a standby"), "{refusal}");
    second.run("backup promote j --yes");
    assert!(["a", "b", "new"].map(|image| second.export(image)) == contents);

    write(second, "a", 10, 2 * MIB, 4096);
    assert_eq!(first.data("backup run j")["data_bytes"], 4096);
    write(second, "b", 11, 0, 4096);
    let contents = ["a", "b", "new"].map(|image| second.export(image));

    second.run("backup demote --yes");
    first.run("backup promote j --yes");
    assert!(["a", "b", "new"].map(|image| first.export(image)) == contents);
    assert_eq!(copy_of(first, "a")["term"], 2);

    write(first, "a", 12, 0, 4096);
    assert_eq!(sites.run()["data_bytes"], 4096);
    sites.assert_backed_up(&["a", "b", "new"]);
    for site in [first, second] {
        assert_eq!(problem(site, ProblemKind::BackupUnsent), None);
        assert_eq!(problem(site, ProblemKind::BackupSplit), None);
    }
    let log = first.run("log");
    assert!(log.contains("demoted") && log.contains("promoted") && !log.contains("/image"), "{log}");
}

#[test]
fn a_hung_receiver_and_half_a_group_leave_no_trace_in_what_is_promoted() {
    let sites = Sites::new(&["data", "log"], "--keep 9");
    script(&sites.first, "image label data backup.group=db; image label log backup.group=db");
    sites.run();
    let contents = ["data", "log"].map(|image| sites.first.export(image));

    write(&sites.first, "data", 10, 0, 4096);
    let mut run = sites.start_slow_run("log", 11);
    kill_process(Pid::from_child(&run), Signal::STOP).unwrap();

    sites.second.refuses("backup promote j --force --yes --image log", "invalid", "part of a group");
    sites.second.run("backup promote j --force --yes");
    assert!(["data", "log"].map(|image| sites.second.export(image)) == contents);

    kill_process(Pid::from_child(&run), Signal::CONT).unwrap();
    assert!(!run.wait().unwrap().success());
    assert!(["data", "log"].map(|image| sites.second.export(image)) == contents);
    write(&sites.second, "log", 12, 0, 4096);
}

#[test]
fn a_service_finishes_a_promotion_whose_command_has_died() {
    let sites = Sites::new(&["a", "b"], "");
    sites.run();
    let Sites { first, second } = sites;

    let mut admin = second.admin();
    let promotion =
        Promotion { id: 1, job: Some("j".into()), includes_unowned: false, images: Vec::new(), at_ms: None };
    admin.apply("it", &roles::reads(), |keys| roles::begin_promotion(keys, &promotion)).unwrap();
    let image = admin.image("a").unwrap().id;
    let point = admin.snapshots(image).unwrap()[0].lineage.layer;
    admin.apply("it", &standby::reads(&[image]), |keys| roles::prepare(keys, image, 1, point)).unwrap();
    admin.change("it", &standby::reads(&[image]), |keys| roles::promote(keys, image, 1)).unwrap();
    write(&second, "a", 10, 0, 4096);
    let written = second.export("a");

    let rig = serve(second, None);
    wait_until("the promotion to end", || admin.value::<Promotion>(PROMOTION).unwrap().is_none());
    assert!(rig.cluster.export("a") == written && rig.cluster.export("b") == first.export("b"));
    assert_eq!(["a", "b"].map(|image| copy_of(&rig.cluster, image)["term"].clone()), [1, 1]);
}

#[test]
fn a_site_that_returns_is_warned_and_keeps_what_it_has_never_sent() {
    let sites = Sites::new(&["a", "b"], "--keep 9");
    let Sites { first, second } = &sites;
    sites.run();
    create_job(first, second, "--keep 9");

    second.run("backup promote j --force --yes");
    write(second, "a", 10, MIB, 4096);
    write(first, "a", 11, 2 * MIB, 4096);
    let [unsent, promoted] = [first, second].map(|site| site.export("a"));

    // Neither site overwrites or stops the other.
    for site in [first, second] {
        assert!(site.fails(&["backup", "run", "j"]).contains("writable at both sites"));
        assert!(await_problem(site, ProblemKind::BackupSplit).contains("\"error\""));
        assert!(site.run("backup ls").contains("failing"));
    }
    write(first, "a", 11, 2 * MIB, 4096);
    assert!(first.export("a") == unsent && second.export("a") == promoted);

    first.run("backup demote --yes");
    assert_eq!(first.data("backup run j")["data_bytes"], 4096);
    assert!(last_point(first, "a") == promoted && snapshot_named(first, "a", "demoted-") == unsent);
    let warning = await_problem(first, ProblemKind::BackupUnsent);
    assert!(warning.contains("a@demoted-"), "{warning}");
    assert!(!first.data("status")["problem_list"].to_string().contains("b@demoted-"));

    sites.run();
    create_job(first, second, "--keep 1 --replace --yes");
    script(first, "backup run j; backup run j");
    assert!(snapshot_named(first, "a", "demoted-") == unsent);
    for site in [first, second] {
        assert_eq!(problem(site, ProblemKind::BackupSplit), None);
    }

    let kept = snapshots(first, "a").into_iter().find(|name| name.starts_with("demoted-")).unwrap();
    script(first, &format!("snap unprotect a@{kept} --yes; snap rm a@{kept} --yes; backup run j"));
    assert_eq!(snapshots(first, "a"), points(first, "a"));
    assert!(last_point(first, "a") == promoted);
}

#[test]
fn the_points_of_a_promoted_image_expire_but_the_base_of_the_failback_stays() {
    let sites = Sites::new(&["a"], "--every 1s --keep 2");
    let Sites { first, second } = &sites;
    script(second, "backup run j; backup run j; backup promote j --force --yes; snap create a@own");
    first.run("backup demote --yes");
    let base = snapshots(second, "a").remove(1);

    wait_until("the older point to expire", || sites.run()["pruned"] == 1);
    assert_eq!(snapshots(second, "a"), [base.as_str(), "own"]);

    create_job(first, second, "--keep 9");
    assert_eq!(first.data("backup run j")["data_bytes"], 0);
    wait_until("the base to expire", || sites.run()["pruned"] == 1);
    assert_eq!(snapshots(second, "a"), ["own", &points(first, "a").pop().unwrap()]);

    write(second, "a", 10, 0, 4096);
    assert_eq!(first.data("backup run j")["data_bytes"], 4096);
}

#[test]
fn a_standby_never_receives_from_a_lower_term() {
    let sites = Sites::new(&["a"], "--keep 1");
    sites.run();
    sites.second.run("backup promote j --force --yes");
    write(&sites.second, "a", 10, 0, 4096);
    let promoted = sites.second.export("a");

    sites.second.run("backup demote --yes");
    assert!(sites.second.fails(&["backup", "run", "j"]).contains("promoted here last"));
    sites.second.run("backup promote j --force --yes");
    assert!(sites.second.export("a") == promoted);
    assert_eq!(problem(&sites.second, ProblemKind::BackupUnsent), None);
}

#[test]
fn restored_metadata_that_has_forgotten_a_promotion_loses_no_write() {
    let mut sites = Sites::new(&["a"], "--keep 9");
    sites.run();
    let backup = sites.second.dir.path().join("backup").display().to_string();
    script(&sites.second, &format!("meta backup {backup}; backup promote j --force --yes"));
    write(&sites.second, "a", 10, MIB, 4096);
    let promoted = sites.second.export("a");

    sites.second.fleet.stop_all().unwrap();
    lose_metadata(&sites.second, 0);
    // A restore takes what is newest, and the disk may have heard of the promotion by now.
    lose_catalogues(&sites.second.fleet.nodes[0]);
    revive(&sites.second, 0, &["restore", &backup]);
    sites.second.start_node(0);
    sites.second.settle();
    sites.second.refuses("backup run j", "busy", "meta confirm");
    sites.second.refuses("backup promote j --force --yes", "busy", "meta confirm");

    testbed_system::restoring::confirm(&sites.second);
    sites.run();
    await_problem(&sites.second, ProblemKind::BackupUnsent);
    assert!(snapshot_named(&sites.second, "a", "unsent-") == promoted);
    sites.assert_backed_up(&["a"]);
}

#[test]
fn a_promotion_goes_back_to_an_earlier_point_and_a_drill_disturbs_nothing() {
    let sites = Sites::new(&["a"], "--keep 9");
    sites.run();
    let earlier = sites.first.export("a");
    let earlier_ms = copy_of(&sites.second, "a")["points"][0]["created_ms"].as_u64().unwrap();
    let mut admin = sites.second.admin();
    wait_until("the next second", || admin.clock().unwrap().date_ms / 1000 > earlier_ms / 1000);

    sites.second.run("backup drill j --prefix drill-");
    assert!(sites.second.export("drill-a") == earlier);
    write(&sites.second, "drill-a", 10, 0, 4096);
    sites.second.refuses("backup drill j --prefix drill-", "exists", "drill-a");

    write(&sites.first, "a", 11, 0, 4096);
    sites.run();
    sites.assert_backed_up(&["a"]);

    sites.second.ok(&["backup", "promote", "j", "--force", "--yes", "--at", &meta::date::date(earlier_ms)]);
    assert!(sites.second.export("a") == earlier);
    assert_eq!(points(&sites.second, "a").len(), 2);
}

#[test]
fn a_promotion_of_an_earlier_time_brings_back_the_images_that_were_removed_since() {
    let sites = Sites::new(&["a", "gone", "replaced"], "--keep 9");
    sites.first.run("image set gone --iops 5000");
    sites.run();
    let [gone, replaced] = ["gone", "replaced"].map(|image| sites.first.export(image));
    let mut admin = sites.second.admin();
    let at_ms = admin.clock().unwrap().date_ms;
    wait_until("the next second", || admin.clock().unwrap().date_ms / 1000 > at_ms / 1000);

    write(&sites.first, "gone", 10, 0, 4096);
    sites.run();
    script(&sites.first, "image rm gone --yes; image rm replaced --yes; image create replaced -p p -s 1M");
    sites.run();

    let at = meta::date::date(at_ms).replace(" UTC", "Z").replace(' ', "T");
    let promote = format!("backup promote j --force --at {at}");
    let plan = sites.second.data(&format!("{promote} --dry-run")).to_string();
    assert!(
        plan.contains("removed them since: gone") && plan.contains("stay in the trash here: replaced"),
        "{plan}"
    );

    sites.second.run(&format!("{promote} --yes"));
    assert!(sites.second.export("gone") == gone);
    assert_eq!(sites.second.data("image info gone")["limits"]["iops"], 5000);
    assert_eq!(copy_of(&sites.second, "gone")["role"], "promoted");
    sites.second.run("trash restore replaced former");
    assert!(sites.second.export("former") == replaced);
}

#[test]
fn what_the_promoted_site_has_removed_goes_to_the_trash_of_the_site_that_returns() {
    let sites = Sites::new(&["a", "unwritten", "written", "trashed", "moved"], "--keep 9");
    let Sites { first, second } = &sites;
    sites.run();
    write(first, "written", 10, MIB, 4096);
    let [unwritten, written] = ["unwritten", "written"].map(|image| first.export(image));

    script(
        second,
        "backup promote j --force --yes; image rm unwritten --yes; image rm written --yes; trash move trashed",
    );
    script(second, "pool create q --copies 1 --pgs 4; image move moved --pool q");
    second.fails(&["backup", "run", "j"]);
    assert_eq!(second.names("image ls"), ["a", "moved"]);

    first.run("backup demote --yes");
    sites.run();
    create_job(first, second, "--keep 9");
    assert_eq!(first.data("backup run j")["retired"], json!(["trashed", "unwritten", "written"]));

    second.run("trash restore trashed");
    assert_eq!(first.data("backup run j")["data_bytes"], 0);
    second.run("backup demote --yes");
    first.run("backup promote j --yes");
    sites.run();
    for site in [first, second] {
        let mut names = site.names("image ls");
        names.sort();
        assert_eq!(names, ["a", "moved", "trashed"]);
    }
    assert_eq!(second.admin().range(REPLICAS).unwrap().len(), 3, "a tombstone is left");

    assert!(await_problem(first, ProblemKind::BackupUnsent).contains("trash restore"));
    first.run("trash restore unwritten");
    assert!(first.export("unwritten") == unwritten);
    script(first, "trash purge --all --yes; trash restore written");
    assert!(first.export("written") == written && snapshot_named(first, "written", "demoted-") == written);
    assert_eq!(unsent(first), ["written"]);
}

#[test]
fn an_image_that_was_promoted_by_mistake_and_removed_is_pulled_again() {
    let sites = Sites::new(&["a", "b"], "--keep 9");
    let Sites { first, second } = &sites;
    script(
        second,
        "backup run j; backup promote j --force --yes; image rm a --yes; trash move b; backup run j",
    );
    sites.assert_backed_up(&["a", "b"]);

    create_job(first, second, "--keep 9");
    first.run("backup demote --yes");
    assert_eq!(first.data("backup run j")["retired"], json!([]));
    second.run("backup promote j --yes");
    assert_eq!(["a", "b"].map(|image| copy_of(second, image)["role"].clone()), ["promoted"; 2]);
}

/// The images with a snapshot of unsent writes.
fn unsent(site: &TestCluster) -> Vec<String> {
    let mut admin = site.admin();
    let mut images = admin.images().unwrap();
    images.retain(|image| {
        admin.snapshots(image.id).unwrap().iter().any(|snapshot| snapshot.backup == Some(BackupMark::Unsent))
    });
    images.into_iter().map(|image| image.name).collect()
}

#[test]
fn a_volume_has_unsent_writes_only_if_a_client_has_made_them() {
    let Sites { first, second } = Sites::new(&[], "--keep 9");
    let rig = serve(first, None);
    let file = rig.cluster.dir.path().join("object").display().to_string();
    std::fs::write(&file, pattern(1, 65536)).unwrap();
    for store in ["idle", "named", "written", "zeroed"] {
        script(
            &rig.cluster,
            &format!(
                "s3 create {store} --port none; s3 key create anna --store {store}; \
                 s3 bucket create photos --owner anna --store {store}; s3 object put {file} photos cat --store {store}"
            ),
        );
    }
    script(
        &rig.cluster,
        "fs create idle; fs quota set idle --user 7 --quota 1G; fs create named; fs quota set named --user 7 --quota 1G",
    );
    second.run("backup run j");
    second.run("backup promote j --force --yes");

    // Each new leader commits, and gives up the addresses that its predecessor has reserved.
    script(
        &rig.cluster,
        "s3 stop idle --yes; s3 start idle; s3 stop zeroed --yes; fs stop idle --yes; fs start idle",
    );
    script(&rig.cluster, "s3 bucket ls --store idle; fs quota ls idle");
    script(
        &rig.cluster,
        &format!(
            "s3 key create bob --store named; s3 object put {file} photos dog --store written; fs quota set named --user 7 --quota 2G"
        ),
    );
    // This stands for zeroes over a file's data, of which the database need not know yet.
    let zeroed = rig.cluster.client().open("s3/zeroed", OpenMode::ReadWrite).unwrap();
    zeroed.discard(placement::files::DATA_AT, 4096).unwrap();
    drop(zeroed);

    let first = &rig.cluster;
    first.run("backup demote --yes");
    create_job(first, &second, "--keep 9");
    first.run("backup run j");
    assert_eq!(unsent(first), ["s3/named", "s3/written", "s3/zeroed", "fs/named"]);
}
