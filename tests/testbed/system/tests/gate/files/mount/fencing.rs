//! What an evicted mount can no longer write, with the real kernel and nodes.

use super::syscalls::Mapping;
use super::{MIB, errno, open, takes};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use testbed_system::files::mounted::{Mounted, WRITE_BACK};
use testbed_system::files::rig::Rig;
use testbed_system::pattern;

#[test]
fn neither_direct_writes_nor_dirty_pages_of_an_evicted_mount_land() {
    let rig = Rig::small(1);
    let [a, b] = Mounted::two_with(&rig.cluster, WRITE_BACK);
    let synced = pattern(1, MIB);
    let [direct, mapped] = ["direct", "mapped"].map(|name| {
        fs::write(b.at(name), &synced).unwrap();
        open(a.at(name))
    });
    let old_mapping = Mapping::new(&mapped, 1);

    let lock = open(a.at("lock"));
    assert!(takes(&lock, libc::F_WRLCK, 0, 0));
    let listed = rig.cluster.ok(&["fs", "locks", "home"]);
    let is_client = |word: &&str| word.len() == 16 && u64::from_str_radix(word, 16).is_ok();
    let client = listed.split_whitespace().find(is_client).unwrap();
    rig.cluster.ok(&["fs", "locks", "home", "--break", client, "--yes"]);

    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    assert_eq!(errno(direct.write_all_at(&pattern(2, MIB), 0)), Errno::IO);
    assert_eq!(errno(direct.set_len(0)), Errno::IO);
    assert_eq!(fallocate(&direct, punch, 0, 1), Err(Errno::IO));

    // The kernel writes the page back through the newest open that has it mapped.
    let reopened = open(a.at("mapped"));
    let new_mapping = Mapping::new(&reopened, 1);
    testbed_system::wait_until("a store through the old mapping", || {
        new_mapping.load(0);
        old_mapping.try_store(0, !synced[0])
    });
    assert_eq!(errno(reopened.sync_all()), Errno::IO);
    drop((old_mapping, new_mapping, mapped, reopened));

    for path in [b.at("direct"), b.at("mapped"), a.at("mapped")] {
        assert!(fs::read(&path).unwrap() == synced, "{path:?}");
    }

    let again = File::create(a.at("direct")).unwrap();
    again.write_all_at(b"new", 0).unwrap();
    again.sync_all().unwrap();
    assert_eq!(fs::read(b.at("direct")).unwrap(), b"new");
}
