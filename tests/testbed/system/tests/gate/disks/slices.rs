//! How many slices a disk gets when no number is given.

use testbed_system::hosts::{Host, isolated};

/// Large enough for four slices, which is what a disk of this size gets on a host with few SSDs.
const DISK_MIB: u64 = 1024;

fn host_with(disks: &str) -> Host {
    let host = Host::new(1);
    disks.split(' ').for_each(|disk| host.blank(disk, DISK_MIB));
    host
}

fn slices(host: &Host, disks: &str) -> Vec<usize> {
    let infos = host.json(&format!("disk info {disks}"));
    infos.as_array().unwrap().iter().map(|info| info["slices"].as_array().unwrap().len()).collect()
}

#[test]
fn all_disks_of_one_command_count_and_those_that_are_prepared_keep_their_slices() {
    let host = host_with("a b c d e f");
    let prepare = format!("disk prepare --cluster-id {:032x}", 7);

    host.ok(&format!("{prepare} a b c d e"));
    host.ok(&format!("{prepare} a b c d e f"));
    assert_eq!(slices(&host, "a b c d e f"), [4, 4, 4, 4, 4, 2]);
}

#[test]
fn six_ssds_that_set_a_host_up_get_two_slices_each() {
    isolated(|| {
        let host = host_with("a b c d e f later");
        host.create("--disk a --disk b --disk c --disk d --disk e --disk f");
        assert_eq!(slices(&host, "a b c d e f"), [2; 6]);

        host.ok("disk prepare later");
        assert_eq!(slices(&host, "later"), [2]);
    });
}

#[test]
fn the_sixth_ssd_of_a_node_gets_two_slices_and_a_prepared_replacement_keeps_its_own() {
    isolated(|| {
        let mut host = host_with("a b c d fifth sixth spare");
        host.create("--disk a --disk b --disk c --disk d --slices 1");
        host.start();

        host.ok("disk add fifth --yes");
        host.ok("disk add sixth --yes");
        host.ok("disk prepare spare");
        assert_eq!(slices(&host, "fifth sixth spare"), [4, 2, 2]);

        let old = host.json("disk info fifth")[0]["disk"].clone();
        host.ok(&format!("disk replace {} spare --force --yes", old.as_str().unwrap()));
        assert_eq!(slices(&host, "spare"), [2]);
    });
}
