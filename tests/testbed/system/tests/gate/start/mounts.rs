//! Unusual file systems below the directory. The tests need root to mount them.

use super::rig::{Running, User};
use testbed_system::disk_rig::{Mount, need_mounts};
use testbed_system::hosts::assert_says;
use testbed_system::wait_until;

const FILL: &str = "! cat /dev/zero >> small/filler";

#[test]
fn a_file_system_without_o_direct_works() {
    need_mounts();
    let user = User::new();
    let _mount = Mount::ramfs(&user.path("ram"));

    let running = user.start("ram/data $FLAGS").until("refuses O_DIRECT");
    user.store(&running);
    user.compare(&running);
}

/// Starts a cluster in `small`, whose file system another program then fills for a while.
fn fill_and_free(user: &User) -> Running {
    let running = user.start("small/data $FLAGS");
    user.store(&running);

    let image = running.line("qemu-img info").replace("qemu-img info", "");
    let write = |range: &str| format!("qemu-io -f raw -c 'write {range}' {image}");
    let status = format!("{}; \"$DRYSTONE\" status || true", running.line(". "));
    user.ok(&write("8M 4M"));

    user.ok(FILL);
    let refused = user.ok(&format!("for _ in 1 2; do {} 2>&1 || true; done", write("16M 70M")));
    assert_says(&refused, "No space left");
    let running = running.until("free some space");
    wait_until("the cause to be named", || user.ok(&status).contains("is sound, but takes no new data"));
    let explanation = user.ok(&format!("{}; \"$DRYSTONE\" explain full || true", running.line(". ")));
    assert_says(&explanation, "the file system or thin device that holds it is full");
    assert!(!explanation.contains("drystone explain full"), "it advises itself: {explanation}");

    // Overwrites of more than the file system has ever had room for, beside a program that takes each free byte.
    user.ok(&format!("for _ in $(seq 20); do {}; {FILL}; done", write("8M 4M")));
    user.compare(&running);

    user.ok("rm small/filler");
    wait_until("the problem to end", || user.ok(&status).contains("health ok"));
    user.ok(&write("16M 70M"));
    assert!(!running.stderr().contains("slice has failed"), "{}", running.stderr());
    running
}

#[test]
fn what_is_stored_can_be_read_while_the_host_disk_is_full_and_writes_go_on_afterwards() {
    need_mounts();
    let user = User::new();
    let _mount = Mount::tmpfs(&user.path("small"), 300 << 20);

    user.ok(&format!("{FILL}; truncate --size -1M small/filler"));
    user.refused("small/data $FLAGS", "is full");
    user.ok("rm small/filler");
    let running = fill_and_free(&user);

    running.kill();
    user.ok(FILL);
    user.refused("small/data", "free some space");
    user.ok("truncate --size -12M small/filler");
    let running = user.start("small/data");
    user.compare(&running);

    // The ballast has outlasted the process: 12 MiB would have been too little for a new one.
    let image = running.line("qemu-img info").replace("qemu-img info", "");
    user.ok(&format!("{FILL}; qemu-io -f raw -c 'write 8M 4M' {image}"));
    user.compare(&running);
    assert!(!running.stderr().contains("slice has failed"), "{}", running.stderr());
}

#[test]
fn a_full_btrfs_stops_neither_reads_nor_overwrites() {
    need_mounts();
    let user = User::new();
    let _mount = Mount::btrfs(&user.path("small"), &user.path("btrfs"), 512 << 20);

    fill_and_free(&user);
}
