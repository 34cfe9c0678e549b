//! Waiting for a lock, and losing it.

use super::{export_with, session};
use rustix::fs::{FlockOperation, flock};
use std::fs::File;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use testbed_system::files::mounted::Mounted;
use testbed_system::files::rig::Rig;
use testbed_system::wait_until;

#[test]
fn a_client_gets_its_turn_among_programs_that_always_queue_on_a_mount() {
    const TURNS_MAX: usize = 500;

    let rig = Rig::small(1);
    export_with(&rig, "");
    let (mut client, root) = session(&rig, 0, "waiter");
    let open = client.open(&root, "file", 0o666, 0).unwrap();
    let mount = Mounted::new(&rig.cluster, "home", "mnt", &[]);
    let path = mount.at("file");

    let turns = AtomicUsize::new(0);
    let is_served = AtomicBool::new(false);
    let take_turns = || {
        let file = File::options().write(true).open(&path).unwrap();
        while !is_served.load(Relaxed) && turns.fetch_add(1, Relaxed) < TURNS_MAX {
            flock(&file, FlockOperation::LockExclusive).unwrap();
            std::thread::park_timeout(Duration::from_millis(50));
            flock(&file, FlockOperation::Unlock).unwrap();
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(take_turns);
        }
        wait_until("a queue", || turns.load(Relaxed) > 6);

        client.wait_for_lock(&open).unwrap();
        is_served.store(true, Relaxed);
        client.close(&open).unwrap();
    });
    assert!(turns.into_inner() < TURNS_MAX);
}
