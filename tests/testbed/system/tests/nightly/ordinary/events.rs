//! What happens to the hardware, and what the manual has the administrator do about it.

use super::site::{BACKUP_HOST, NEW_HOST, Site};
use crate::network::let_pass;
use rustix::process::Signal;
use std::time::Duration;
use testbed_system::wait_until;

/// These outlast all leases of nodes and services, and are far below `out_after`, as a real boot is.
const REBOOT_TIME: Duration = Duration::from_secs(15);
const POWER_CUT_TIME: Duration = Duration::from_secs(30);
const SWITCH_RESTART_TIME: Duration = Duration::from_secs(180);
/// In this time the cluster heals by itself, as far as it has room.
const TIME_UNTIL_REPLACEMENT: Duration = Duration::from_secs(45);
const HOST_OF_DEAD_DRIVE: usize = 1;
/// A drive that holds this much has got copies, and not only its own structures.
const FIRST_COPIES_BYTES: u64 = 32 << 20;

/// As docs/operate/administration.md takes a host down for maintenance.
pub fn reboot(site: &mut Site, index: usize) {
    let node = index + 1;
    site.ok(&format!("node drain {node} --primaries-only --downtime 4h --wait"));
    let explained = site.ok(&format!("explain node {node}"));
    assert!(!explained.contains("WARNING"), "{explained}");

    site.network.end_service(index, Signal::TERM);
    site.network.hosts[index].stop();
    site.network.set_link(index, "down");
    let_pass(REBOOT_TIME);

    site.network.set_link(index, "up");
    site.start_programs(index);
    site.ok(&format!("node undrain {node}"));
}

pub fn lose_and_replace_drive(site: &mut Site) {
    let dead = &site.drives[HOST_OF_DEAD_DRIVE][0];
    let old = dead.device.display().to_string();
    dead.shrink(0);

    wait_until("the alert", || site.ok("status --json").contains("\"disk_failed\""));
    let_pass(TIME_UNTIL_REPLACEMENT);

    let new = site.insert_drive(HOST_OF_DEAD_DRIVE);
    site.ok_on(HOST_OF_DEAD_DRIVE, &format!("disk replace {old} {new}"));
    wait_for_data_on(site, &new);
}

/// Every host loses its carrier, the clients' too. Nobody does anything.
pub fn restart_switch(site: &mut Site) {
    for index in 0..=BACKUP_HOST {
        site.network.set_link(index, "down");
    }
    let_pass(SWITCH_RESTART_TIME);

    for index in 0..=BACKUP_HOST {
        site.network.set_link(index, "up");
    }
    wait_for_quorum(site);
}

/// All hosts of the cluster die at once. The clients keep their power, so that they can tell what was acknowledged.
pub fn cut_power(site: &mut Site) {
    site.network.cut_power(0..site.members, POWER_CUT_TIME);
}

/// As in docs/operate/add-host.md.
pub fn add_host(site: &mut Site) {
    assert_eq!(site.members, NEW_HOST, "the switch has a port for one new host");
    site.join_next_host();
    for drive in &site.drives[NEW_HOST] {
        wait_for_data_on(site, drive.device.to_str().unwrap());
    }
}

/// Until the first copies move to a new drive, the cluster may be as clean as it will be afterwards.
fn wait_for_data_on(site: &Site, path: &str) {
    wait_until(&format!("data on {path}"), || {
        let disks = site.first_host().json("disk ls");
        let disk = disks.as_array().unwrap().iter().find(|disk| disk["path"] == path);
        disk.is_some_and(|disk| disk["used_bytes"].as_u64() >= Some(FIRST_COPIES_BYTES))
    });
}

fn wait_for_quorum(site: &Site) {
    wait_until("a quorum", || site.first_host().command("node ls").output().unwrap().status.success());
}
