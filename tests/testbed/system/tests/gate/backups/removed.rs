//! Restores of disks that were removed, renamed or replaced, and what comes back with them.

use serde_json::{Value, json};
use testbed_system::TestCluster;
use testbed_system::sending::{MIB, script, snapshots, write};
use testbed_system::sites::{Sites, copy_of, create_job, past_instant, points};

fn restore(sites: &Sites, arguments: &str) -> String {
    format!("backup restore j {arguments} --yes --to {}", sites.first.fleet.cluster_flag()).replace("  ", " ")
}

#[track_caller]
fn assert_warns(reply: &Value, words: &str) {
    assert!(reply["warnings"].to_string().contains(words), "{reply}");
}

fn is_protected(cluster: &TestCluster, snapshot: &str) -> bool {
    cluster.admin().snapshot(snapshot).unwrap().1.protected
}

#[test]
fn a_removed_machine_returns_with_its_pools_settings_and_snapshots_and_is_backed_up_again() {
    let sites = Sites::new(&["root", "former", "other"], "--keep 9");
    let Sites { first, second } = &sites;
    script(first, "pool create cold --copies 1 --pgs 4; image create data -p cold -s 4M");
    for disk in ["root", "data", "former"] {
        first.run(&format!("image label {disk} backup.group=shop owner=anna"));
    }
    script(first, "image set root --iops 5000; snap schedule data --weekly 2; snap create root@installed");
    let installed = first.export("root");
    write(first, "root", 10, MIB, 4096);
    write(first, "data", 11, 0, MIB);
    sites.run();

    // An unchanged image gets its snapshot, too.
    script(first, "image rm former --yes; snap create root@upgraded; snap rename root@installed fresh");
    assert_eq!(sites.run()["data_bytes"], 0);
    let contents = ["root", "data"].map(|disk| first.export(disk));
    script(first, "image rm root --yes; image rm data --yes");
    sites.run();

    let reply = second.data(&restore(&sites, "--group shop"));
    assert_eq!(reply["images"].as_array().unwrap().len(), 2, "{reply}");
    assert_warns(&reply, "unless you name them: former");
    assert_warns(&reply, "not the snapshots that those had taken: data");

    assert!(["root", "data"].map(|disk| first.export(disk)) == contents);
    assert!(first.export("root@fresh") == installed && first.export("root@upgraded") == contents[0]);
    let [root, data] = ["root", "data"].map(|disk| first.data(&format!("image info {disk}")));
    assert_eq!([&root["pool_name"], &data["pool_name"]], ["p", "cold"]);
    assert_eq!(root["labels"], json!({"backup.group": "shop", "owner": "anna"}));
    assert!(root["limits"]["iops"] == 5000 && data["schedule"][0]["keep"] == 2);

    // The same copies continue, and the job removes the snapshot in which the point has arrived.
    write(first, "root", 12, 0, 4096);
    assert_eq!(sites.run()["data_bytes"], 4096);
    sites.assert_backed_up(&["root", "data"]);
    assert_eq!(points(second, "root").len(), 3);
    assert_eq!(snapshots(first, "root"), ["fresh", "upgraded", &points(second, "root")[2]]);
}

#[test]
fn a_point_has_the_snapshots_of_its_time_until_it_is_pruned() {
    let sites = Sites::new(&["a"], "--keep 2");
    let Sites { first, second } = &sites;
    script(first, "snap create a@safe; snap protect a@safe");
    let earlier = first.export("a");
    write(first, "a", 10, 0, 4096);
    sites.run();
    let at = past_instant(second);

    // The name passes to another snapshot.
    script(first, "snap unprotect a@safe --yes; snap rm a@safe --yes");
    write(first, "a", 11, 0, 4096);
    script(first, "snap create a@safe; snap create a@new; snap protect a@new");
    let later = first.export("a");
    sites.run();

    let reply = second.data(&restore(&sites, &format!("a --as old --at {at}")));
    assert_eq!(reply["images"][0]["snapshots"], json!(["safe"]));
    assert_warns(&reply, "old@new");
    assert!(first.export("old@safe") == earlier && is_protected(first, "old@safe"));
    script(first, "snap unprotect old@safe --yes; image rm old --yes");

    // Overwriting brings back what the image lacks, and keeps its contents once.
    first.run("snap rm a@safe --yes");
    write(first, "a", 12, 0, 4096);
    second.run(&restore(&sites, "a --overwrite"));
    assert!(first.export("a") == later && first.export("a@safe") == later);
    let kept = Vec::from_iter(snapshots(first, "a").into_iter().filter(|name| name.starts_with("kept-")));
    assert_eq!(kept.len(), 1, "{kept:?}");
    first.run(&format!("snap rm a@{} --yes", kept[0]));

    // One run prunes the last point that has the earlier snapshot, and the next finds that unneeded.
    sites.run();
    sites.run();
    let points = points(second, "a");
    assert_eq!(snapshots(second, "a"), ["safe", "new", &points[0], &points[1]]);

    second.refuses("snap rollback a@new --dry-run", "invalid", "is a standby");
    assert!(!is_protected(second, "a@new"));
    second.run("backup promote j --force --yes");
    assert!(second.export("a@safe") == later && is_protected(second, "a@new"));

    // A protection that the user ends does not keep the demoted image out of the trash.
    first.run("backup demote --yes");
    create_job(first, second, "--keep 2");
    first.run("backup run j");
    script(second, "snap unprotect a@new --yes; image rm a --yes");
    assert_eq!(first.data("backup run j")["retired"], json!(["a"]));
}

#[test]
fn points_stay_with_a_disk_through_renames_a_reused_name_and_the_trash() {
    let sites = Sites::new(&["a", "b", "c"], "--keep 9");
    let Sites { first, second } = &sites;
    sites.run();
    let at = past_instant(second);
    let [a, b, c] = ["a", "b", "c"].map(|disk| first.export(disk));

    // No run has seen these renames.
    script(first, "image rename a new; image rename b a");
    second.refuses(&restore(&sites, ""), "invalid", "that exists there");
    for disk in ["new", "a"] {
        write(first, disk, 10, 0, 4096);
    }
    script(second, &format!("{}; {}", restore(&sites, "a --overwrite"), restore(&sites, "new --overwrite")));
    assert!(first.export("a") == b && first.export("new") == a);

    script(first, "trash move c; image create c -p p -s 1M");
    sites.run();
    second.run(&restore(&sites, &format!("c --as c-then --at {at}")));
    assert!(first.export("c-then") == c);

    // The restored disk keeps the points, also when its original returns.
    first.run("image rm c --yes");
    assert_warns(&second.data(&restore(&sites, &format!("c --at {at}"))), "the name of a chosen one");
    sites.run();
    first.run("trash restore c c-original");
    write(first, "c", 11, 0, 4096);
    sites.run();
    sites.assert_backed_up(&["c", "c-original"]);
    assert_eq!(["c", "c-original"].map(|disk| points(second, disk).len()), [3, 1]);
}

#[test]
fn a_restore_of_everything_is_of_its_time_and_names_what_it_cannot_place() {
    let sites = Sites::new(&["stays", "gone"], "--keep 9");
    let Sites { first, second } = &sites;
    sites.run();
    let at = past_instant(second);
    let gone = first.export("gone");
    first.run("image rm gone --yes");
    sites.run();
    assert_eq!(copy_of(second, "gone"), Value::Null);

    script(first, "image rm stays --yes; pool rename p q; pool create r --copies 1 --pgs 4");
    second.refuses(&restore(&sites, "--dry-run"), "invalid", "stays (pool p)");
    first.run("pool rm r --yes");

    let reply = second.data(&restore(&sites, ""));
    assert_warns(&reply, "unless you name them: gone");
    assert_warns(&reply, "go to its only one: stays");
    assert_eq!(first.names("image ls"), ["stays"]);

    second.run(&format!("backup drill j --prefix drill- --image gone --at {at}"));
    second.run(&restore(&sites, &format!("--at {at}")));
    assert!(first.export("gone") == gone && second.export("drill-gone") == gone);
}

#[test]
fn removed_disks_have_their_settings_also_from_snapshots_that_were_taken_before_a_change_of_sites() {
    let sites = Sites::new(&["a", "b"], "--keep 9");
    let Sites { first, second } = &sites;
    create_job(first, second, "--keep 9");
    script(first, "snap create b@installed; backup demote --yes");
    let at = past_instant(first);

    script(second, "backup promote j --yes; image label a owner=anna; image label b owner=anna");
    first.run("backup run j");
    script(second, "image rm a --yes; image rm b --yes");
    first.run("backup run j");

    for (disk, flags) in [("a", format!("--at {at} --yes")), ("b", "--yes".to_owned())] {
        first.run(&format!("backup restore j {disk} {flags} --to {}", second.fleet.cluster_flag()));
        assert_eq!(second.data(&format!("image info {disk}"))["labels"], json!({"owner": "anna"}), "{disk}");
    }
}

#[test]
fn longer_rules_also_keep_the_copies_that_are_in_the_trash() {
    let sites = Sites::new(&["a"], "--daily 2");
    sites.run();
    sites.first.run("image rm a --yes");
    sites.run();
    let kept_days = || {
        let mut admin = sites.second.admin();
        let copy = admin.images().unwrap().remove(0);
        let trashed = admin.options(copy.id).unwrap().trashed.unwrap();
        (trashed.expires_ms.unwrap() - trashed.since_ms) / 86_400_000
    };
    assert_eq!(kept_days(), 7);

    script(&sites.second, "backup set j --daily 30; backup run j");
    assert_eq!(kept_days(), 30);

    script(&sites.second, "backup set j --daily 2 --yes; backup run j");
    assert_eq!(kept_days(), 30);
}

#[test]
fn a_machine_that_only_lacks_a_disk_of_an_earlier_point_is_told_of_that_disk() {
    let sites = Sites::new(&["root", "data"], "--keep 9");
    script(&sites.first, "image label root backup.group=shop; image label data backup.group=shop");
    sites.run();
    sites.first.run("image rm data --yes");
    sites.run();

    sites.second.refuses(&restore(&sites, "--group shop"), "invalid", "unless you name them: data");
}

#[test]
fn a_disk_that_took_the_name_of_a_removed_one_keeps_its_earlier_points() {
    let sites = Sites::new(&["old", "new", "gone"], "--keep 9");
    let Sites { first, second } = &sites;
    sites.run();
    let at = past_instant(second);
    let contents = first.export("new");

    script(first, "image rm old --yes; image rm gone --yes; image rename new old");
    sites.run();
    assert_warns(&second.data(&restore(&sites, &format!("old --as then --at {at}"))), "trash/");
    assert!(first.export("then") == contents);

    // The time of a point does not bring back what its own run has found removed.
    let point_ms = copy_of(second, "old")["points"][1]["created_ms"].as_u64().unwrap();
    let at = meta::date::date(point_ms).replace(" UTC", "Z").replace(' ', "T");
    let line = restore(&sites, &format!("--at {at}"));
    second.refuses(&line, "invalid", "the source has removed these");

    // The order of the names follows the images' numbers, which vary.
    let said = second.fails(&line.split(' ').collect::<Vec<_>>());
    assert!(
        ["name them: old, gone", "name them: gone, old"].iter().any(|names| said.contains(names)),
        "{said}"
    );
}
