//! Unusual file systems below the directory. The tests need root to mount them.

use super::rig::User;
use testbed_system::disk_rig::{Mount, need_mounts};

#[test]
fn a_file_system_without_o_direct_works() {
    need_mounts();
    let user = User::new();
    let _mount = Mount::ramfs(&user.path("ram"));

    let running = user.start("ram/data $FLAGS").until("refuses O_DIRECT");
    user.store(&running);
    user.compare(&running);
}

#[test]
fn a_host_disk_that_fills_is_named_and_loses_nothing() {
    need_mounts();
    let user = User::new();
    let _mount = Mount::tmpfs(&user.path("small"), 220 << 20);
    let fill = "fallocate -l $(($(stat -fc '%a * %S' small) - 1000000)) small/filler";

    user.ok(fill);
    user.refused("small/data $FLAGS", "is full");
    user.ok("rm small/filler");
    let running = user.start("small/data $FLAGS");
    user.store(&running);

    user.ok(fill);
    user.ok("truncate --size -64M small/filler");
    let image = running.line("qemu-img info").replace("qemu-img info", "");
    let write = format!("exec qemu-io -f raw -c 'write 16M 70M' {image}");
    let writer = user.spawn(&write);
    let running = running.until("free some space").until("no space left");
    drop(writer);

    running.kill();
    user.refused("small/data", "free some space");
    user.ok("truncate --size -12M small/filler");
    let running = user.start("small/data");
    user.compare(&running);
    user.ok("rm small/filler");
    user.ok(&write);
}
