//! Background work leaves clients their room, says why it waits, and can be cancelled.

use super::damage::{assert_has, await_health, await_problems, flip, read_block};
use admin_cluster::data::footprint::FootprintScan;
use drystone::{IoError, OpenMode};
use placement::{NodeStats, key};
use serde_json::json;
use std::io::{BufRead, BufReader, Read};
use std::process::Stdio;
use support_os::Stop;
use testbed_system::sending::script;
use testbed_system::trees::{BLOCK, MIB, becomes};
use testbed_system::{TestCluster, pattern, said, use_short_leases, wait_until};

/// Pool `p` with image `i`, which is written in full, and its snapshot `i@s`.
fn with_snapshot(nodes: u64, data: &[u8]) -> TestCluster {
    let cluster = TestCluster::with_image(nodes, data.len() as u64);
    cluster.write("i", 0, data);
    cluster.run("snap create i@s");
    cluster
}

/// What a command that succeeds says on standard error.
fn asides(cluster: &TestCluster, line: &str) -> String {
    let output = cluster.command(&line.split(' ').collect::<Vec<_>>()).output().unwrap();
    assert!(output.status.success(), "{line}: {}", said(&output));
    said(&output)
}

#[test]
fn several_flattens_stop_at_backfillfull_and_go_on_or_are_cancelled() {
    use_short_leases();
    let data = pattern(1, 32 * MIB);
    let mut cluster = with_snapshot(1, &data);
    for line in ["set nearfull 5%", "set backfillfull 6%", "set full 7%", "image create vm -p p -s 2M"] {
        cluster.run(line);
    }
    // There is room for less than one of them.
    let clones = ["a", "b", "c"];
    clones.iter().for_each(|name| drop(cluster.run(&format!("image clone i@s {name}"))));
    cluster.write("a", 0, &data[..MIB]);
    // Flattening goes by the reports, which show what clients have written a second late.
    wait_until("the reports to show all of it", || {
        let stats = cluster.admin().list::<NodeStats>(key::STATS).unwrap();
        let objects: u64 =
            stats.iter().flat_map(|stats| stats.slices.values()).map(|slice| slice.objects).sum();
        objects == (33 * MIB / wire::OBJECT_BYTES) as u64
    });
    assert_eq!(cluster.data("image flatten a --dry-run")["copy_bytes"], 31 * MIB);
    assert_eq!(cluster.data("image copy a x --dry-run")["copy_bytes"], 32 * MIB);
    assert!(!cluster.run("tasks").contains("flatten") && cluster.names("image ls").len() == 5);

    clones.iter().for_each(|name| drop(cluster.data(&format!("image flatten {name}"))));
    await_problems(&cluster, &clones.map(|name| ("flatten_stalled", name)));
    assert_has(&cluster.run("tasks"), "waits: its pool is full up to backfillfull");
    // A node that has just started has not said yet how full it is.
    cluster.fleet.stop(0).unwrap();
    cluster.start_node(0);
    cluster.settle();
    cluster.refuses("image flatten a --wait", "full", "pool is full");
    for slice in cluster.admin().list::<NodeStats>(key::STATS).unwrap()[0].slices.values() {
        assert!(slice.used_bytes < slice.size_bytes * 6 / 100 + MIB as u64, "{slice:?}");
    }
    cluster.write("vm", 0, &pattern(2, 2 * MIB));
    assert_has(&cluster.run("image flatten b --dry-run"), "WARNING: it does not fit");
    cluster.refuses("image copy i x", "full", "it needs 32MiB");
    assert_eq!((cluster.names("image ls").len(), cluster.names("snap ls")), (5, vec!["s".to_owned()]));

    assert_has(&cluster.run("image flatten c --cancel"), "stays a clone");
    assert_has(&cluster.run("image flatten c --cancel"), "is not being flattened");
    ["full", "backfillfull", "nearfull"].iter().for_each(|name| drop(cluster.run(&format!("unset {name}"))));
    becomes("the tasks", &json!([]), || cluster.data("tasks"));
    await_health(&cluster, "ok");
    for (name, ancestors) in clones.into_iter().zip([0, 0, 1]) {
        assert_eq!(cluster.data(&format!("image info {name} --no-space"))["ancestors"], ancestors);
        assert!(cluster.export(name) == data, "{name}");
    }
}

#[test]
fn a_lost_block_ends_the_wait_after_the_rest_is_flattened_and_never_reads_as_zeroes() {
    let mut data = pattern(1, 8 * MIB);
    let cluster = with_snapshot(1, &data);
    cluster.run("image clone i@s c");
    flip(&cluster.fleet.nodes[0], &data[MIB..]);
    cluster.refuses(
        "image flatten c --wait",
        "failed",
        "lost blocks in 1 object, the first from byte 1048576",
    );
    await_problems(&cluster, &[("lost_blocks", "i"), ("flatten_stalled", "c")]);
    assert_has(&cluster.run("tasks"), "waits: it inherits lost blocks");
    assert_eq!(cluster.data("image info c")["space"]["inherited_bytes"], wire::OBJECT_BYTES);
    assert_eq!(read_block(&cluster, "c", MIB), Err(IoError::Corrupt));

    // What the advice says.
    data[MIB..][..BLOCK].fill(7);
    cluster.write("c", MIB, &data[MIB..][..BLOCK]);
    becomes("the ancestors", &json!(0), || cluster.data("image info c --no-space")["ancestors"].take());
    assert!(cluster.export("c") == data);
    assert_eq!(await_problems(&cluster, &[("lost_blocks", "i")])[0].get("clones"), None);
}

#[test]
fn a_copy_says_which_pgs_it_waits_for_and_is_removed_when_the_pool_fills() {
    use_short_leases();
    let mut cluster = with_snapshot(3, &pattern(1, 32 * MIB));
    cluster.run("pool create q --copies 3 --min-copies 3 --pgs 2");
    cluster.settle();
    cluster.run("image create small -p q -s 64M");
    cluster.fleet.stop(2).unwrap();
    cluster.begin_shrink("small", MIB as u64);
    let mut copy =
        cluster.command(&["image", "copy", "i", "x", "-p", "q"]).stderr(Stdio::piped()).spawn().unwrap();
    let (mut errors, mut said) = (BufReader::new(copy.stderr.take().unwrap()), String::new());
    await_problems(&cluster, &[("flatten_stalled", "x"), ("shrink_stalled", "small")]);
    while !said.contains("waiting: placement group") {
        assert!(errors.read_line(&mut said).unwrap() > 0, "{said}");
    }

    cluster.run("set nearfull 1%");
    cluster.run("set backfillfull 1%");
    cluster.start_node(2);
    wait_until("the copy to end", || copy.try_wait().unwrap().is_some());
    errors.read_to_string(&mut said).unwrap();
    assert_eq!(copy.wait().unwrap().code(), Some(1));
    assert_has(&said, "about 32MiB are copied");
    assert_has(&said, "the copy was removed again");
    assert_eq!(cluster.names("image ls"), ["i", "small"]);
    becomes("the tasks", &json!([]), || cluster.data("tasks"));
    becomes("the snapshots", &json!(["s"]), || json!(cluster.names("snap ls")));
}

#[test]
fn a_copy_waits_for_its_count_and_is_refused_if_it_does_not_fit() {
    use_short_leases();
    let mut cluster = TestCluster::start(3);
    script(&cluster, "pool create p --copies 3 --min-copies 3 --pgs 2; pool create q --copies 3 --pgs 2");
    cluster.settle();
    cluster.import("i", &pattern(1, 4 * MIB));
    script(&cluster, "snap create i@s; pool set q --quota 1M");
    cluster.fleet.stop(2).unwrap();

    let mut copy =
        cluster.command(&["image", "copy", "i@s", "x", "-p", "q"]).stderr(Stdio::piped()).spawn().unwrap();
    let mut errors = BufReader::new(copy.stderr.take().unwrap());
    let mut said = String::new();
    errors.read_line(&mut said).unwrap();
    assert_has(&said, "waiting: the nodes count what is to be copied");

    cluster.start_node(2);
    errors.read_to_string(&mut said).unwrap();
    assert_eq!(copy.wait().unwrap().code(), Some(1));
    assert_has(&said, "it needs 4MiB");
    assert_eq!(cluster.names("image ls"), ["i"]);
}

#[test]
fn what_is_left_to_flatten_takes_one_scan_of_each_image_and_any_number_of_windows() {
    let cluster = with_snapshot(1, &pattern(1, 2 * MIB));
    cluster.run("image clone i@s c");
    cluster.write("c", MIB / 2, &pattern(2, MIB));

    let mut admin = cluster.admin();
    let clone = admin.image("c").unwrap();
    let via = admin.open_exactly(&clone, OpenMode::Maintenance).unwrap();
    let stop = Stop::never();
    let mut scan =
        FootprintScan { cluster: &mut admin, via, is_overdue: &|_| false, stop: &stop, rest_factor: 0 };
    let left_bytes = |scan: &mut FootprintScan<'_>| {
        scan.sum_below(u64::MAX, |scan, from| scan.left_to_flatten(&clone, from)).unwrap()
    };

    assert_eq!((left_bytes(&mut scan), scan.cluster.scan_count()), (MIB as u64, 2));

    scan.cluster.window_objects = 3;
    assert_eq!(left_bytes(&mut scan), MIB as u64);
    assert_eq!(scan.readable_bytes(&clone, None).unwrap(), 2 * MIB as u64);
    assert_eq!(scan.total_bytes(&clone).unwrap(), 3 * MIB as u64);
}

#[test]
fn sizes_change_by_a_difference_and_an_open_image_gets_a_note() {
    let cluster = TestCluster::with_image(1, 4 * MIB as u64);
    assert_eq!(asides(&cluster, "image resize i --size +1M"), "");
    cluster.refuses("image resize i --size -2M", "invalid", "cuts data off");
    cluster.refuses("image resize i --size -5M --shrink", "invalid", "nothing would be left");
    assert_eq!(cluster.data("image resize i --size -2M --shrink")["disk_bytes"], 3 * MIB);
    let client = cluster.client();
    let _open = client.open("i", OpenMode::ReadWrite).unwrap();
    wait_until("its user to be known", || cluster.data("image ls")[0]["users"] != json!([]));
    assert_has(&asides(&cluster, "image resize p/i -s +1M"), "block_resize");
}

#[test]
fn a_clone_is_told_of_a_weaker_parent_which_is_no_image_once_it_is_removed() {
    let cluster = with_snapshot(3, &pattern(1, MIB));
    cluster.run("pool create one --copies 1 --pgs 2");
    cluster.settle();
    assert_eq!(asides(&cluster, "image clone i@s c --pool one"), "");
    cluster.run("snap create c@s");
    cluster.refuses("image clone c@s p/d", "invalid", "stays in pool one, which keeps 1");
    cluster.run("pool set one --copies 2");
    assert_has(&asides(&cluster, "image clone c@s p/d"), "stays in pool one, which keeps 2");
    cluster.run("image rm c");
    let status = cluster.data("status");
    assert_eq!(
        json!([status["pools"][0]["images"], status["pools"][1]["images"], status["images"]]),
        json!([2, 0, 2])
    );
}

#[test]
fn a_copy_of_an_open_image_says_that_later_writes_stay_behind() {
    let cluster = TestCluster::with_image(1, MIB as u64);
    let note = "later writes are not copied";
    cluster.run("snap create i@s");
    assert!(!asides(&cluster, "image copy i a").contains(note));

    let _machine = cluster.client().open("i", OpenMode::Exclusive).unwrap();
    assert_has(&asides(&cluster, "image copy i b --dry-run"), note);
    assert_has(&asides(&cluster, "image copy i b"), note);
    assert!(!asides(&cluster, "image copy i@s c").contains(note));
}

#[test]
fn counts_and_schedules_are_put_into_words() {
    let cluster = with_snapshot(1, &pattern(1, MIB));
    cluster.run("snap schedule i --daily 7 --hourly 24");
    assert_has(&cluster.run("log"), "every 1 h, keeping 24; every 1 d, keeping 7");
    assert_has(&cluster.run("explain full"), "stored as 1 copy");
    assert_has(&cluster.run("explain pg 1.0"), "the PG is clean");
    assert_has(&cluster.run("explain pool"), "0 hosts may fail");
}
