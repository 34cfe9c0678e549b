//! A mount that is away while others continue. No program is started then, since it would wait to close our descriptors.

#![allow(clippy::disallowed_methods, reason = "these tests are about files")]

use admin_cluster::context::Context;
use admin_cluster::operation::Operation;
use admin_operations::snapshot;
use meta::flushes::FlushRequester;
use meta::txn::edit::Edit;
use placement::layers::ImageOptions;
use rustix::process::Signal;
use std::cell::RefCell;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use testbed_system::files::mounted::{Mounted, WRITE_BACK};
use testbed_system::files::rig::Rig;
use testbed_system::{pattern, wait_until};

/// A mount may happen to sync just before it is stopped, and then the round shows nothing.
const ROUNDS_MAX: usize = 40;
/// The second goes to the nodes directly.
const WRITE_BYTES: [usize; 2] = [10, 512 << 10];

fn while_stopped(mount: &Mounted, work: impl FnOnce() -> io::Result<()>) {
    mount.signal(Signal::STOP);
    let result = work();
    mount.signal(Signal::CONT);
    result.unwrap();
}

fn has_failed(result: io::Result<()>) -> bool {
    result.inspect_err(|error| assert_eq!(error.raw_os_error(), Some(libc::EIO))).is_err()
}

#[test]
fn an_old_buffer_fails_and_leaves_later_data_alone() {
    let rig = Rig::small(1);
    let [a, b] = Mounted::two_with(&rig.cluster, WRITE_BACK);

    for len in WRITE_BYTES {
        let was_evicted = (0..ROUNDS_MAX).any(|round| {
            let name = format!("{len}-{round}");
            let mut file = File::create(a.at(&name)).unwrap();
            file.write_all(&pattern(1, len)).unwrap();
            while_stopped(&a, || fs::write(b.at(&name), "later"));

            let is_evicted = has_failed(file.sync_all());
            assert!([&a, &b].iter().all(|mount| fs::read(mount.at(&name)).unwrap() == b"later"));
            is_evicted
        });
        assert!(was_evicted);
        fs::write(a.at("new"), "works").unwrap();
    }
}

#[test]
fn buffers_outlast_an_outage_and_a_takeover_without_a_conflict() {
    let mut rig = Rig::small(2);
    let [a, b] = Mounted::two_with(&rig.cluster, WRITE_BACK);
    let leader = rig.leader("home");
    let files = WRITE_BYTES.map(|len| (len, File::create(a.at(len.to_string())).unwrap()));
    for (len, file) in &files {
        file.write_all_at(&pattern(1, *len), 0).unwrap();
    }

    while_stopped(&a, || {
        rig.kill(leader);
        fs::write(b.at("beside"), "other")
    });
    for (len, file) in files {
        file.sync_all().unwrap();
        assert!(fs::read(b.at(len.to_string())).unwrap() == pattern(1, len));
    }
}

#[test]
fn a_refused_replay_leaves_the_original_of_its_copy() {
    let mut rig = Rig::small(2);
    let [a, b] = Mounted::two_with(&rig.cluster, WRITE_BACK);

    let was_refused = (0..ROUNDS_MAX).any(|round| {
        let leader = rig.leader("home");
        let [here, there] = [&a, &b].map(|mount| mount.at(round.to_string()));
        fs::create_dir(&here).unwrap();
        fs::write(here.join("original"), "text").unwrap();
        File::open(&here).unwrap().sync_all().unwrap();

        fs::create_dir(here.join("archive")).unwrap();
        fs::write(here.join("archive/copy"), "text").unwrap();
        fs::remove_file(here.join("original")).unwrap();
        while_stopped(&a, || {
            rig.kill(leader);
            fs::create_dir_all(there.join("archive"))
        });

        fs::write(here.join("back"), "").unwrap();
        rig.start_service(leader);
        let exists = |name| fs::read(there.join(name)).is_ok_and(|bytes| bytes == b"text");
        assert!(exists("original") || exists("archive/copy"));
        exists("original")
    });
    assert!(was_refused);
}

#[test]
fn a_broken_lock_fences_the_files_beside_it() {
    let rig = Rig::small(1);
    for (flags, len) in [&[], WRITE_BACK].into_iter().flat_map(|flags| WRITE_BYTES.map(|len| (flags, len))) {
        let [a, b] = Mounted::two_with(&rig.cluster, flags);
        let [lock, journal] = ["lock", "journal"].map(|name| File::create(a.at(name)).unwrap());
        lock.lock().unwrap();

        let locks: serde_json::Value =
            serde_json::from_str(&rig.cluster.ok(&["fs", "locks", "home", "--json"])).unwrap();
        rig.cluster.ok(&["fs", "locks", "home", "--break", locks[0]["client"].as_str().unwrap(), "--yes"]);
        fs::write(b.at("journal"), "successor").unwrap();

        assert!(has_failed(journal.write_all_at(&pattern(1, len), 0)));
        assert_eq!(fs::read(b.at("journal")).unwrap(), b"successor");
    }
}

#[test]
fn a_scheduled_snapshot_waits_for_the_buffers() {
    let rig = Rig::small(1);
    let mount = Mounted::new(&rig.cluster, "home", "a", WRITE_BACK);
    let mut admin = rig.cluster.admin();
    let image = admin.image("fs/home").unwrap().id;
    let request = FlushRequester::Schedule.key(image);

    let mut log = File::create(mount.at("log")).unwrap();
    log.write_all(b"buffered").unwrap();
    while_stopped(&mount, || {
        let daily = Edit::Schedule { image, periods: vec![(86_400, 2)], at_s: None, off: false };
        admin.edit::<ImageOptions>(daily).unwrap();
        wait_until("the schedule", || {
            !admin.range(&request).unwrap().is_empty() || !admin.snapshots(image).unwrap().is_empty()
        });
        Ok(())
    });

    wait_until("the snapshot", || !admin.snapshots(image).unwrap().is_empty());
    let name = admin.snapshots(image).unwrap().remove(0).name;
    assert_eq!(fs::read(mount.at(format!(".snapshots/{name}/log"))).unwrap(), b"buffered");
    assert_eq!(admin.range(&request).unwrap(), []);
}

#[test]
fn snapshots_warn_for_as_long_as_a_mount_does_not_answer() {
    const WARNING: &str = "a mount or NFS server does not answer";
    #[derive(Default)]
    struct Notes(RefCell<String>);
    impl Context for Notes {
        fn note(&self, text: &str) {
            self.0.borrow_mut().push_str(text);
        }
    }

    let rig = Rig::small(1);
    let mount = Mounted::new(&rig.cluster, "home", "a", WRITE_BACK);
    let mut admin = rig.cluster.admin();
    let image = admin.image("fs/home").unwrap().id;
    let warns = |name: &str| {
        let notes = Notes::default();
        let request = snapshot::Create { snapshots: vec![format!("fs/home@{name}")] };
        request.run(&mut rig.cluster.admin(), &notes).unwrap();
        notes.0.take().contains(WARNING)
    };

    let mut log = File::create(mount.at("log")).unwrap();
    log.write_all(b"buffered").unwrap();
    let mut have_warned = [false; 2];
    while_stopped(&mount, || {
        have_warned = ["before-the-lapse", "after-it"].map(warns);
        let daily = Edit::Schedule { image, periods: vec![(86_400, 2)], at_s: None, off: false };
        admin.edit::<ImageOptions>(daily).unwrap();
        wait_until("the schedule", || admin.snapshots(image).unwrap().len() > have_warned.len());
        Ok(())
    });
    assert_eq!(have_warned, [true; 2]);
    let node_log = rig.cluster.fleet.nodes[0].dir.join("log");
    wait_until("the schedule's warning", || fs::read_to_string(&node_log).unwrap().contains(WARNING));

    log.sync_all().unwrap();
    assert!((0..ROUNDS_MAX).any(|round| !warns(&format!("back-{round}"))));
}
