//! Disks and machines that are put back to an earlier state.

use testbed_system::put_back::{Copied, IMAGE_BYTES, Part, back_up, cut_power, fill, others, put_back};
use testbed_system::{TestCluster, use_one_disk, wait_until};

/// A cluster that was written with 1, then 2, then 3. Backups are made before the last two.
fn written(first: &[(usize, Part)], second: &[(usize, Part)]) -> (TestCluster, Vec<Copied>) {
    let cluster = TestCluster::with_image(3, IMAGE_BYTES);
    fill(&cluster, 1);
    let mut backups: Vec<Copied> = first.iter().map(|(node, part)| back_up(&cluster, *node, *part)).collect();
    fill(&cluster, 2);
    backups.extend(second.iter().map(|(node, part)| back_up(&cluster, *node, *part)));
    fill(&cluster, 3);
    (cluster, backups)
}

/// All of them are put back while the cluster is off.
fn put_back_in_a_power_cut(first: &[(usize, Part)], second: &[(usize, Part)]) {
    let (mut cluster, backups) = written(first, second);
    cut_power(&mut cluster);
    backups.iter().for_each(|backup| put_back(&cluster, backup));
    cluster.fleet.start_all().unwrap();
    cluster.settle();
    assert_eq!(others(&cluster, 3), 0);
}

#[test]
fn two_disks_put_back_to_different_times_bring_no_old_data() {
    use_one_disk("it puts a node's data back by copying one file");
    put_back_in_a_power_cut(&[(0, Part::Disk)], &[(1, Part::Disk)]);
}

#[test]
fn a_disk_put_back_without_its_metadata_brings_no_old_data() {
    use_one_disk("it puts a node's data back by copying one file");
    put_back_in_a_power_cut(&[(2, Part::Disk)], &[]);
}

#[test]
fn metadata_put_back_without_its_disk_brings_no_old_data() {
    put_back_in_a_power_cut(&[(1, Part::Metadata)], &[]);
}

#[test]
fn a_disk_put_back_while_the_others_work_is_recovered() {
    use_one_disk("it puts a node's data back by copying one file");
    let (mut cluster, backups) = written(&[(1, Part::Disk)], &[]);
    cluster.fleet.kill(1).unwrap();
    put_back(&cluster, &backups[0]);
    cluster.fleet.spawn(1).unwrap();
    fill(&cluster, 4);
    cluster.fleet.wait_ready(1).unwrap();
    cluster.settle();
    // Nobody else is left to ask.
    cluster.fleet.stop(0).unwrap();
    assert_eq!(others(&cluster, 4), 0);
}

#[test]
fn when_all_disks_are_put_back_a_person_accepts_the_last() {
    use_one_disk("it puts a node's data back by copying one file");
    let (mut cluster, backups) = written(&[(0, Part::Disk), (1, Part::Disk), (2, Part::Disk)], &[]);
    // How far disks have come is recorded once a minute, and when a node stops.
    cluster.fleet.stop_all().unwrap();
    cluster.fleet.start_all().unwrap();
    cut_power(&mut cluster);
    backups.iter().for_each(|backup| put_back(&cluster, backup));
    cluster.fleet.start_all().unwrap();
    let refused = || {
        let disks: serde_json::Value = serde_json::from_str(&cluster.ok(&["disk", "ls", "--json"])).unwrap();
        let old = |disk: &&serde_json::Value| {
            disk["reason"].as_str().is_some_and(|why| why.contains("drystone disk accept"))
        };
        disks.as_array().unwrap().iter().find(old).cloned()
    };
    wait_until("the last to be refused", || refused().is_some());
    let last = refused().unwrap();
    cluster.ok(&["disk", "accept", last["disk"].as_str().unwrap()]);
    let node = last["node"].as_u64().unwrap() as usize - 1;
    cluster.fleet.stop(node).unwrap();
    cluster.fleet.spawn(node).unwrap();
    cluster.fleet.wait_ready(node).unwrap();
    cluster.settle();
    assert_eq!(others(&cluster, 1), 0);
}
