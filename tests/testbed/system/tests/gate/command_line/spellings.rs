//! Other spellings do what the listed ones do, and slips lead to the right command.

use serde_json::json;
use std::process::Command;
use testbed_system::api::ApiRig;
use testbed_system::{TestCluster, binary, failure, said};

#[test]
fn other_spellings_plan_and_print_what_the_listed_ones_do() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    for line in ["fs create home", "s3 create main --port none", "snap create fs/home@a s3/main@a"] {
        cluster.run(line);
    }

    for (other, listed) in [
        ("pool set p --name q --dry-run", "pool rename p q --dry-run"),
        ("pool set p --deep-scrub 0 --dry-run", "pool set p --deep-scrub none --dry-run"),
        ("attach admit i --expires 90m --dry-run", "attach admit i --expires 1h30m --dry-run"),
    ] {
        assert_eq!(cluster.data(other), cluster.data(listed), "{other}");
    }

    for no_limit in ["0", "none"] {
        cluster.run("image set i --iops 500 --bandwidth 100MB/s");
        let said = cluster.run(&format!("image set i --iops {no_limit} --bandwidth {no_limit}"));
        assert!(said.contains("no limits"), "{said}");
    }
    cluster.refuses("pool set p --quota 0", "invalid", "--quota none");

    cluster.run("pool rename p q");
    cluster.run("pool set q --deep-scrub 2d");
    let pool = cluster.data("pool info");
    assert_eq!((&pool["name"], &pool["scrub"]["deep_secs"]), (&json!("q"), &json!(172_800)));
    assert!(cluster.run("pool info q").contains("deep scrub   every 48 h"));
    cluster.refuses("pool info p", "not_found", "drystone pool ls");

    // A script that removes the image `home` twice must not hit the file system.
    cluster.refuses("trash move home", "not_found", "write fs/home");
    cluster.refuses("snap create main@b", "not_found", "write s3/main");
    cluster.run("trash move fs/home");
    assert_eq!(cluster.data("fs ls"), json!([]));
}

#[test]
fn a_command_of_another_group_is_suggested() {
    for (line, suggestion) in
        [("bucket ls", "'s3 bucket'"), ("--json mount home /mnt", "'fs mount'"), ("statsu", "'status'")]
    {
        let output = Command::new(binary()).args(line.split(' ')).output().unwrap();
        assert_eq!(output.status.code(), Some(2));
        assert!(said(&output).contains(suggestion) && !said(&output).contains("unset"), "{}", said(&output));
    }
}

#[test]
fn key_info_shows_one_key_without_its_secret() {
    let rig = ApiRig::closed(1);
    let key = rig.ok("key create acme --tenant --quota 1GiB --iops 500");
    assert_eq!(rig.json("key info acme"), rig.json("key ls")[0]);

    let text = rig.ok("key info acme");
    assert!(["user (tenant)", "1GiB", "500 operations/s"].iter().all(|words| text.contains(words)), "{text}");
    assert!(!text.contains(key.rsplit('-').next().unwrap()));
    assert!(failure(rig.command("key info nobody")).contains("drystone key ls"));
}
