//! The way back without a change of roles.

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use serde_json::Value;
use support_os::overrides::STEPWISE_VARIABLE;
use testbed_system::sending::{MIB, script, snapshots, words, write};
use testbed_system::sites::{Sites, copy_of, create_job, points, serve, site};
use testbed_system::{TestCluster, wait_until};

#[test]
fn one_image_returns_beside_its_original_or_in_its_place() {
    let sites = Sites::new(&["a", "b"], "--keep 9");
    sites.run();
    let contents = sites.first.export("a");
    write(&sites.first, "a", 10, 0, 4096);
    let spoiled = sites.first.export("a");
    let restore = format!("backup restore j a --yes --to {}", sites.first.fleet.cluster_flag());

    sites.second.refuses(&restore, "invalid", "--overwrite");
    sites.second.run(&format!("{restore} --as old"));
    assert!(sites.first.export("old") == contents && sites.first.export("a") == spoiled);

    sites.second.run(&format!("{restore} --overwrite"));
    assert!(sites.first.export("a") == contents);
    let kept = snapshots(&sites.first, "a").into_iter().find(|name| name.starts_with("kept-")).unwrap();
    assert!(sites.first.export(&format!("a@{kept}")) == spoiled);

    // Whoever repeats a restore that was cut off has not seen what its first attempt has said.
    let reply = sites.second.data(&format!("{restore} --overwrite"));
    assert!(reply["warnings"].to_string().contains(&kept), "{reply}");

    sites.run();
    sites.assert_backed_up(&["a", "b", "old"]);
    write(&sites.first, "a", 11, 0, 4096);
    sites.second.refuses(&restore, "invalid", "--overwrite");
}

#[test]
fn an_image_that_only_has_the_originals_name_is_not_overwritten_and_the_plan_says_what_to_type() {
    let sites = Sites::new(&["a"], "--keep 9");
    sites.run();
    let contents = sites.first.export("a");
    script(&sites.first, "image rm a --yes; image create a -p p -s 1M");

    let restore = format!("backup restore j a --overwrite --to {}", sites.first.fleet.cluster_flag());
    sites.second.refuses(&format!("{restore} --dry-run"), "invalid", "`drystone trash move a`");
    sites.first.run("trash move a");
    sites.second.run(&format!("{restore} --yes"));
    assert!(sites.first.export("a") == contents);
    assert_eq!(sites.run()["data_bytes"], 0);
}

#[test]
fn an_earlier_point_replaces_an_unchanged_image_only_on_request_and_its_contents_are_kept() {
    let sites = Sites::new(&["a"], "--keep 9");
    sites.run();
    let earlier = sites.first.export("a");
    let earlier_ms = copy_of(&sites.second, "a")["points"][0]["created_ms"].as_u64().unwrap();

    // `--at` counts in whole seconds.
    let mut admin = sites.second.admin();
    wait_until("the next second", || admin.clock().unwrap().date_ms / 1000 > earlier_ms / 1000);
    write(&sites.first, "a", 10, 0, 4096);
    let later = sites.first.export("a");
    sites.run();

    let restore = format!("backup restore j a --yes --to {}", sites.first.fleet.cluster_flag());
    let at = format!("--at {}", meta::date::date(earlier_ms).replace(" UTC", "Z").replace(' ', "T"));

    // Repeating a restore changes nothing, but another point is another matter.
    script(&sites.second, &format!("{restore} --as b; {restore} --as b"));
    sites.second.refuses(&format!("{restore} --as b {at}"), "invalid", "--overwrite");
    assert!(sites.first.export("b") == later && snapshots(&sites.first, "b").len() == 1);

    script(
        &sites.second,
        &format!("{restore} --overwrite {at}; {restore} --as b --overwrite {at}; backup run j"),
    );
    for image in ["a", "b"] {
        let kept = snapshots(&sites.first, image).into_iter().find(|name| name.starts_with("kept-")).unwrap();
        assert!(
            sites.first.export(image) == earlier && sites.first.export(&format!("{image}@{kept}")) == later
        );
    }
}

#[test]
fn a_restore_that_was_cut_off_leaves_its_image_closed_and_brings_all_when_it_is_repeated() {
    let sites = Sites::new(&["a"], "");
    script(
        &sites.first,
        "image set a --iops 5000; image label a backup.group=db owner=anna; snap create a@one",
    );
    let earlier = sites.first.export("a");
    write(&sites.first, "a", 10, 0, 4096);
    sites.run();
    let restore = format!("backup restore j a --as b --yes --to {}", sites.first.fleet.cluster_flag());

    // The command stops itself before its first step, and again after each. It is killed once the snapshot has arrived.
    let mut command = sites.second.command(&words(&restore)).env(STEPWISE_VARIABLE, "1").spawn().unwrap();
    let pid = Pid::from_child(&command);
    let await_stop = || waitid(WaitId::Pid(pid), WaitIdOptions::STOPPED).unwrap();
    await_stop();
    let advance = || {
        kill_process(pid, Signal::CONT).unwrap();
        await_stop();
    };
    while snapshots(&sites.first, "b").is_empty() {
        advance();
    }
    advance();
    command.kill().unwrap();
    command.wait().unwrap();

    assert!(sites.first.admin().image("b").unwrap().importing);

    sites.second.run(&restore);
    assert!(sites.first.export("b") == sites.first.export("a") && sites.first.export("b@one") == earlier);
    assert_eq!(snapshots(&sites.first, "b").len(), 2);
    assert_eq!(sites.first.data("image info b")["limits"]["iops"], 5000);
    assert_eq!(sites.first.data("image info b")["labels"], serde_json::json!({"owner": "anna"}));
}

/// All that was set for the images, and nothing that names a cluster's own numbers.
fn settings(cluster: &TestCluster) -> Vec<Value> {
    let mut admin = cluster.admin();
    let mut images = admin.images().unwrap();
    images.sort_by_key(|image| image.name.clone());

    let describe = |image: &placement::Image| {
        let options = admin.options(image.id).unwrap();
        let settings = meta::txn::settings::of(image, &options);
        serde_json::json!([image.name, image.disk_bytes(), image.importing, settings, options.fs.stopped])
    };
    images.iter().map(describe).collect()
}

/// The fields of `info` that may differ between an image and its restored copy.
const OWN_FIELDS: [&[&str]; 3] = [
    // What names the copy in its own cluster.
    &["id", "image_id", "created_ms", "copy_of"],
    // Each has its own points, or the snapshots of its job.
    &["snapshots", "snapshot_count", "space"],
    // Who serves it, and where.
    &["leader", "users", "mount", "endpoint", "endpoints", "shared_endpoint"],
];

/// Every other field, at any depth.
fn comparable(info: Value) -> Value {
    let Value::Object(fields) = info else { return info };
    let others = fields.into_iter().filter(|(name, _)| !OWN_FIELDS.concat().contains(&name.as_str()));
    others.map(|(name, value)| (name, comparable(value))).collect()
}

#[test]
fn a_new_cluster_and_a_promoted_one_get_all_data_and_settings() {
    let Sites { first, second } = Sites::new(&["base"], "--keep 9");
    let first = serve(first, None);
    let file = first.cluster.dir.path().join("object").display().to_string();
    std::fs::write(&file, "a cat").unwrap();
    script(
        &first.cluster,
        &format!(
            "snap create base@gold; image clone base@gold vm; image label vm owner=anna; image set vm --iops 5000; \
             snap schedule vm --weekly 3; fs create home --quota 1G; fs export home --to 127.0.0.1; fs create idle; fs stop idle --yes; \
             s3 create main --port none; s3 key create anna; s3 bucket create photos --owner anna; s3 object put {file} photos cat"
        ),
    );
    write(&first.cluster, "vm", 10, MIB, 4096);
    second.run("backup run j");
    assert_eq!(second.data("status")["health"], "ok");

    let restore = format!("backup restore j fs/home --to {}", first.cluster.fleet.cluster_flag());
    second.refuses(&format!("{restore} --as old --dry-run"), "invalid", "--as fs/old");
    second.run(&format!("{restore} --as fs/old --yes"));
    assert_eq!(first.cluster.data("fs info old")["state"], "stopped");
    first.cluster.run("fs rm old --yes --force");

    let overwrite =
        format!("backup restore j s3/main --overwrite --yes --to {}", first.cluster.fleet.cluster_flag());
    let refusal = second.fails(&words(&overwrite));
    assert!(refusal.contains("at the destination: `drystone s3 stop main`"), "{refusal}");

    let third = serve(site(), None);
    second.run(&format!("backup restore j --yes --to {}", third.cluster.fleet.cluster_flag()));
    assert!(third.cluster.run("image info vm").contains("base@gold"));

    // The job continues from the new cluster with the same standbys.
    create_job(&second, &third.cluster, "--keep 9 --replace --yes");
    assert!(second.data("backup run j")["data_bytes"].as_u64().unwrap() < MIB);
    assert_eq!(points(&second, "vm").len(), 2);

    second.run("backup promote j --force --yes");
    let second = serve(second, None);
    for site in [&third.cluster, &second.cluster] {
        assert_eq!(settings(site), settings(&first.cluster));
        assert_eq!(site.run("s3 object get photos cat -"), "a cat");
        for cluster in [site, &first.cluster] {
            wait_until("the leaders' counts", || {
                cluster.data("fs info home")["files"] == 1 && cluster.data("s3 info main")["objects"] == 1
            });
        }

        for line in ["image info base", "image info vm", "fs info home", "fs info idle", "s3 info main"] {
            assert_eq!(comparable(site.data(line)), comparable(first.cluster.data(line)), "{line}");
        }
        assert!(site.export("vm") == first.cluster.export("vm"));
    }
}
