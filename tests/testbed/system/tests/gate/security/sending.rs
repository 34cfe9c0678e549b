//! What the provider's backups mean for a tenant.

use super::tenants::Tenants;
use drystone::{IoError, OpenMode, blocking};
use testbed_system::hosts::assert_says;
use testbed_system::sending::MIB;
use testbed_system::{TestCluster, pattern, wait_until};

#[test]
fn the_providers_snapshot_does_not_count_against_a_tenants_quota() {
    let tenants = Tenants::single();
    let there = TestCluster::with_image(1, MIB);
    let send = format!("image send anna-vm --to {}", there.fleet.cluster_flag());
    tenants.ok("root", "key edit anna --quota 6M");
    tenants.ok("anna", "image create anna-vm --size 1G");

    let disk = tenants.open("anna", "anna-vm", OpenMode::ReadWrite);
    let write = |seed: u64, offset: u64, len: u64| disk.write_at(offset, &pattern(seed, len as usize));
    let await_usage = |bytes: u64| wait_until("the count", || tenants.usage("anna").used.bytes == bytes);
    write(1, 0, 4 * MIB).unwrap();

    for night in 2..4 {
        tenants.ok("root", &send);
        write(night, 0, 4 * MIB).unwrap();
    }
    write(4, 4 * MIB, MIB).unwrap();
    await_usage(5 * MIB);

    // The quota still holds, and at it the tenant overwrites as if there were no snapshot.
    write(5, 5 * MIB, MIB).unwrap();
    await_usage(6 * MIB);
    let mut offset = 8 * MIB;
    wait_until("the quota to hold", || {
        offset += 4096;
        matches!(write(6, offset, 4096), Err(blocking::Error::Io(IoError::NoSpace)))
    });
    let own_bytes = 6 * MIB + offset - 8 * MIB - 4096;
    tenants.ok("root", &send);
    write(7, 0, 6 * MIB).unwrap();

    // What the tenant keeps by protecting that snapshot is its own.
    let mut admin = tenants.admin("anna");
    let id = admin.image("anna-vm").unwrap().id;
    let last = admin.snapshots(id).unwrap().pop().unwrap();
    tenants.ok("anna", &format!("snap protect anna-vm@{}", last.name));
    await_usage(own_bytes + 6 * MIB);
}

#[test]
fn the_provider_backs_up_a_throttled_or_suspended_tenant_or_status_says_that_it_cannot() {
    let tenants = Tenants::single();
    let there = TestCluster::with_image(1, MIB);
    let send = format!("image send carl.vm --to {}", there.fleet.cluster_flag());
    tenants.ok(
        "root",
        &format!("key create carl --tenant --pool p --output {}", tenants.file("carl").display()),
    );
    tenants.ok(
        "root",
        &format!("key create reader --all-images --read-only --output {}", tenants.file("reader").display()),
    );
    tenants.ok("carl", "image create carl.vm --size 4M");
    tenants.open("carl", "carl.vm", OpenMode::ReadWrite).write_at(0, &pattern(1, 4 << 20)).unwrap();

    tenants.ok("root", "image set carl.vm --bandwidth 4KiB");
    tenants.refuses("carl", &format!("{send} --ignore-limits"), "administrator");
    tenants.ok("root", "key edit carl --suspend");
    tenants.ok("root", &format!("{send} --ignore-limits --timeout 30s"));
    assert!(there.export("carl.vm") == pattern(1, 4 << 20));

    for _ in 0..2 {
        tenants.refuses("reader", &send, "suspended");
    }
    let status =
        || String::from_utf8(tenants.command("root", "--json status").output().unwrap().stdout).unwrap();
    wait_until("the warning", || status().contains("backup_failing"));
    assert_says(&tenants.ok("root", "explain image carl.vm"), "suspended");
}
