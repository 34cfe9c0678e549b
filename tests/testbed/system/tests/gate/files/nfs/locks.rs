//! Waiting for a lock, and losing it.

use super::{ALL, connect, export_with, refused, session};
use files_protocol::{Body, Op};
use rustix::fs::{FlockOperation, flock};
use std::fs::File;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use testbed_nfs_client::Status;
use testbed_nfs_client::v4::Session;
use testbed_system::files::mounted::Mounted;
use testbed_system::files::rig::Rig;
use testbed_system::files::user::User;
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

#[test]
fn an_evicted_client_cannot_recover_its_opens_for_writing_but_can_open_anew() {
    const NO_CREATE_AND_CLAIM_FH: [u32; 2] = [0, 4];

    let rig = Rig::small(2);
    export_with(&rig, "");
    let user = User::keyless(&rig, "home");
    let (_, root) = session(&rig, 1, "awaits the export");
    let evicted = |name| {
        let (mut client, _) = session(&rig, 0, name);
        let mut guard = client.open(&root, "guard", 0o666, 0).unwrap();
        client.lock(&mut guard, ALL, false).unwrap();
        let data = client.open(&root, "data", 0o666, 0).unwrap();

        let Body::Locks(locks) = user.call(user.root, Op::ListLocks { after: 0 }).unwrap().body else {
            panic!()
        };
        user.call(user.root, Op::Evict(locks[0].client)).unwrap();
        (client, data)
    };
    let reclaim =
        |name, file: &[u8]| Session::resume(connect(&rig, 1, 1), name, 1).unwrap().reopen(file).map(drop);

    let (mut client, data) = evicted("stays");
    assert_eq!(client.write(&data, 0, b"late"), refused(Status::EXPIRED));
    let mut open_again = || client.open_as(&data.file, 0, |out| out.words(&NO_CREATE_AND_CLAIM_FH));
    assert_eq!(open_again().map(drop), refused(Status::IO));
    let fresh = open_again().unwrap();
    client.write(&fresh, 0, b"new").unwrap();
    assert_eq!(reclaim("stays", &data.file), Ok(()));

    evicted("moves");
    assert_eq!(reclaim("moves", &data.file), refused(Status::IO));
    assert_eq!(reclaim("never seen", &data.file), Ok(()));
    assert_eq!(user.get("data").unwrap(), b"new");
}

#[test]
fn reclaims_do_not_wait_for_a_stopped_file_system_and_count_once_its_leader_confirms_them() {
    let rig = Rig::small(2);
    export_with(&rig, "");
    let user = User::keyless(&rig, "home");
    let (mut other, root) = session(&rig, 1, "other");
    let names = ["evicted", "kept"];
    let opens = names.map(|name| {
        let (mut client, _) = session(&rig, 0, name);
        let mut open = client.open(&root, name, 0o666, 0).unwrap();
        client.lock(&mut open, ALL, false).unwrap();
        open
    });

    let Body::Locks(locks) = user.call(user.root, Op::ListLocks { after: 0 }).unwrap().body else { panic!() };
    user.call(user.root, Op::Evict(locks[0].client)).unwrap();
    rig.cluster.run("fs stop home");

    let [mut evicted, mut kept] = [0, 1].map(|index| {
        let mut moved = Session::resume(connect(&rig, 1, 1), names[index], 1).unwrap();
        let mut open = moved.reopen(&opens[index].file).unwrap();
        moved.lock(&mut open, ALL, true).unwrap();
        moved.end_reclaims().unwrap();
        (moved, open)
    });

    rig.cluster.run("fs start home");
    assert_eq!(kept.0.write(&kept.1, 0, b"kept"), Ok(()));
    assert_eq!(other.is_locked(&kept.1.file, ALL), Ok(true));
    assert_eq!(evicted.0.write(&evicted.1, 0, b"late"), refused(Status::EXPIRED));
    assert_eq!(user.get("evicted").unwrap(), b"");
}
