//! What a mount has cached costs no request, and is never stale.

use super::{MIB, shell};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use rustix::process::Signal;
use std::fs;
use std::time::Duration;
use support_os::deadline::Stopwatch;
use testbed_nfs_client::procedure::{LINK, REMOVE, RMDIR, SETATTR, SYMLINK};
use testbed_nfs_client::v4::Session;
use testbed_nfs_client::v4_2::SetMode;
use testbed_nfs_client::{Connection, Error, v3};
use testbed_system::files::caches::{CHANGES, CONTENTS, Case, Observer, STRANGER, VIEWS};
use testbed_system::files::mounted::{IDLE_REQUESTS_PER_SECOND, Mounted, NO_CACHE, WRITE_BACK};
use testbed_system::files::rig::Rig;
use testbed_system::{LIMIT, pattern, wait_until};

/// Longer than a leader takes to publish its counters.
const PUBLISHED: Duration = Duration::from_millis(300);
/// Longer than a leader withholds leases after a recall, and a mount takes to register its opens.
const REST: Duration = Duration::from_millis(2_200);
/// So many that one request for each would stand out from those of idle mounts.
const REPEATS: usize = 8;
const NOT_IN_NFS: [&str; 3] = ["acl", "acl-directory", "exchange"];

/// Whether the leader gets no more requests during some work than two idle mounts send.
fn is_free(rig: &Rig, work: impl Fn()) -> bool {
    let requests = || {
        std::thread::sleep(PUBLISHED);
        rig.counter("drystone_fs_requests_total")
    };

    work();
    let before = requests();
    let watch = Stopwatch::start();
    (0..REPEATS).for_each(|_| work());
    let count = requests() - before;

    println!("{count} requests in {:?}", watch.elapsed());
    count <= 2.0 * IDLE_REQUESTS_PER_SECOND * watch.elapsed().as_secs_f64().ceil()
}

#[test]
fn a_cached_tree_costs_no_request() {
    let rig = Rig::small(1);
    let uncached = Mounted::new(&rig.cluster, "home", "uncached", NO_CACHE);
    let bytes = pattern(1, MIB);
    fs::create_dir_all(uncached.at("a/b")).unwrap();
    fs::write(uncached.at("a/b/file"), &bytes).unwrap();
    wait_until("requests", || !is_free(&rig, || assert!(uncached.at("a/b/file").exists())));

    for flags in [&[], WRITE_BACK] {
        let mount = Mounted::new(&rig.cluster, "home", "cached", flags);
        let work = || {
            assert!(fs::read(mount.at("a/b/file")).unwrap() == bytes);
            assert!(
                shell(&mount.path, 0, "ls -lR; dd if=a/b/file of=/dev/null bs=4k; [ ! -e a/c ]")
                    .status
                    .success()
            );
        };
        wait_until("a warm cache", || is_free(&rig, work));
    }
}

/// Returns when the mount answers the view of each case from its caches.
fn warm(rig: &Rig, mount: &Mounted, cases: &[Case]) -> Vec<Observer> {
    let observers = Vec::from_iter(cases.iter().map(|case| case.observer(&mount.path).unwrap()));
    let look = || {
        for (case, observer) in cases.iter().zip(&observers) {
            assert_eq!(observer.look(), case.before, "{}", case.name);
        }
    };
    look();
    std::thread::sleep(REST);
    wait_until("warm caches", || is_free(rig, look));
    observers
}

fn assert_each_change_is_seen(rig: &Rig, mount: &Mounted, cases: &[Case], mut apply: impl FnMut(&Case)) {
    let mut wrong = Vec::new();
    for (case, observer) in cases.iter().zip(warm(rig, mount, cases)) {
        // The kernel's timeouts start again.
        assert_eq!(observer.look(), case.before, "{}", case.name);
        apply(case);

        let found = observer.look();
        if found != case.after {
            wrong.push(format!("{}: {found:?}, not {:?}", case.name, case.after));
        }
    }
    assert!(wrong.is_empty(), "{} of {} cases:\n{}", wrong.len(), cases.len(), wrong.join("\n"));
}

fn create(mount: &Mounted, is_wanted: impl Fn(&Case) -> bool) -> Vec<Case> {
    let mut cases = Case::all().unwrap();
    assert!(CHANGES.iter().all(|(name, _)| cases.iter().any(|case| case.change.0 == *name)));
    assert!(VIEWS.iter().all(|(name, _)| cases.iter().any(|case| case.view.0 == *name)));

    cases.retain(is_wanted);
    for case in &cases {
        case.create(&mount.path).unwrap();
    }
    cases
}

#[test]
fn every_change_by_another_mount_reaches_every_cache() {
    let rig = Rig::small(1);
    let [a, b] = Mounted::two(&rig.cluster);
    let cases = create(&b, |_| true);
    assert_each_change_is_seen(&rig, &a, &cases, |case| case.apply(&b.path).unwrap());
}

/// Here the observer has made the files, so its leases are exclusive.
#[test]
fn every_change_by_another_mount_reaches_every_cache_with_write_back() {
    let rig = Rig::small(1);
    let [a, b] = Mounted::two_with(&rig.cluster, WRITE_BACK);
    let cases = create(&a, |_| true);
    assert_each_change_is_seen(&rig, &a, &cases, |case| case.apply(&b.path).unwrap());
}

#[test]
fn every_change_by_a_mount_reaches_its_own_caches() {
    let rig = Rig::small(1);
    let mount = Mounted::new(&rig.cluster, "home", "a", WRITE_BACK);
    let cases = create(&mount, |_| true);
    assert_each_change_is_seen(&rig, &mount, &cases, |case| case.apply(&mount.path).unwrap());
}

#[test]
fn a_concurrent_stat_does_not_hide_a_change_by_the_same_mount() {
    const FILES: usize = 100;
    let rig = Rig::small(1);
    let mount = Mounted::new(&rig.cluster, "home", "a", WRITE_BACK);
    let modified = || fs::metadata(&mount.path).unwrap().modified().unwrap();

    std::thread::scope(|scope| {
        let changer = scope.spawn(|| {
            for number in 0..FILES {
                let before = modified();
                fs::create_dir(mount.at(number.to_string())).unwrap();
                assert!(modified() > before, "change {number}");
            }
        });
        while !changer.is_finished() {
            // This asks the mount even while the kernel has the attributes.
            statx(CWD, &mount.path, AtFlags::STATX_FORCE_SYNC, StatxFlags::MTIME).unwrap();
        }
    });
}

/// After a recall of names the kernel gets none for a while, so each case has a new mount.
#[test]
fn changes_reach_the_names_in_the_kernel() {
    const NAME_CASES: [&str; 8] = [
        "missing-name-after-create",
        "missing-name-after-rename",
        "stat-after-unlink",
        "stat-after-append",
        "read-after-replace",
        "readlink-after-rename-directory",
        "permission-after-acl",
        "permission-after-chmod-directory",
    ];
    let rig = Rig::small(1);
    let changer = Mounted::new(&rig.cluster, "home", "changer", NO_CACHE);
    let cases = create(&changer, |case| NAME_CASES.contains(&case.name.as_str()));
    assert_eq!(cases.len(), NAME_CASES.len());

    for case in cases {
        let mount = Mounted::new(&rig.cluster, "home", "observer", &[]);
        let observer = case.observer(&mount.path).unwrap();
        // A new mount takes a moment to subscribe.
        std::thread::sleep(Duration::from_millis(50));
        observer.look_in_a_burst();
        assert_eq!(observer.look(), case.before, "{}", case.name);

        case.apply(&changer.path).unwrap();
        assert_eq!(observer.look(), case.after, "{}", case.name);
    }
}

#[test]
fn every_change_by_nfs_reaches_every_cache() {
    let rig = Rig::small(1);
    rig.cluster.run("fs export home --to 127.0.0.1 --any-port --no-root-squash");
    let mount = Mounted::new(&rig.cluster, "home", "a", WRITE_BACK);
    let cases = create(&mount, |case| !NOT_IN_NFS.contains(&case.change.0));

    let mut connection = Connection::to(rig.services[0].nfs).unwrap();
    wait_until("the export", || connection.mount("/home").is_ok());
    let root = connection.mount("/home").unwrap();
    let mut session = Session::resume_with_minor(connection, "changer", 1, 2).unwrap();
    session.end_reclaims().unwrap();
    assert_each_change_is_seen(&rig, &mount, &cases, |case| apply_by_nfs(&mut session, &root, case).unwrap());
}

/// By version 3 where that has the change, and otherwise by 4.2.
fn apply_by_nfs(session: &mut Session, root: &[u8], case: &Case) -> Result<(), Error> {
    let client = &mut session.connection;
    let dir = client.lookup(root, case.name.as_bytes())?;
    let file = client.lookup(&dir, b"file")?;
    let sub = client.lookup(&dir, b"sub")?;
    // A `sattr3` has an optional mode, owner, group, size, atime and mtime. No guard follows it.
    let set = |target: &[u8], sattr: &[u32]| v3::on(SETATTR, target, |out| out.words(sattr).u32(0));
    let set_mtime = |seconds| set(&file, &[0, 0, 0, 0, 0, 2, seconds, 0]);
    let set_size = |size| set(&file, &[0, 0, 0, 1, 0, size, 0, 0]);

    let call = match case.change.0 {
        "overwrite" => v3::write(&file, 0, b"new"),
        "overwrite-keeping-mtime" => {
            client.run(&v3::write(&file, 0, b"new"))?;
            set_mtime(0)
        }
        "append" => v3::write(&file, CONTENTS.len() as u64, b"new"),
        "shrink" => set_size(3),
        "extend" => set_size(20),
        "chmod" => set(&file, &[1, 0o600, 0, 0, 0, 0, 0]),
        "chmod-directory" => set(&dir, &[1, 0o700, 0, 0, 0, 0, 0]),
        "chown" => set(&file, &[0, 1, STRANGER, 0, 0, 0, 0]),
        "utimes" => set_mtime(7),
        "create" => v3::create(&dir, b"missing", 0o644),
        "mkdir" => v3::mkdir(&dir, b"missing", 0o755),
        "symlink" => v3::on(SYMLINK, &dir, |out| out.bytes(b"missing").words(&[0; 6]).bytes(b"file")),
        "link" => v3::on(LINK, &file, |out| out.bytes(&dir).bytes(b"missing")),
        "unlink" => v3::named(REMOVE, &dir, b"file"),
        "rmdir" => {
            client.run(&v3::named(REMOVE, &sub, b"link"))?;
            v3::named(RMDIR, &dir, b"sub")
        }
        "rename" => v3::rename(&dir, b"file", &dir, b"missing"),
        "rename-directory" => v3::rename(&dir, b"sub", &dir, b"missing"),
        "replace" => v3::rename(&sub, b"link", &dir, b"file"),
        "punch" => {
            let open = session.open(&dir, "file", 0o755, 0)?;
            return session.deallocate(&open, 0, 3);
        }
        "set-xattr" => return session.set_xattr(&file, "colour", b"new", SetMode::Replace),
        "add-xattr" => return session.set_xattr(&file, "missing", b"new", SetMode::Create),
        "remove-xattr" => return session.remove_xattr(&file, "colour"),
        other => panic!("no call of NFS is known for {other}"),
    };
    client.run(&call)
}

#[test]
fn a_stopped_mount_loses_its_leases_and_serves_nothing_old() {
    const CHANGED: [&str; 5] = ["overwrite-keeping-mtime", "append", "add-xattr", "acl", "rename"];
    let rig = Rig::small(1);
    let [a, b] = Mounted::two(&rig.cluster);
    let cases = create(&a, |case| CHANGED.contains(&case.change.0));
    let observers = warm(&rig, &a, &cases);

    a.signal(Signal::STOP);
    let watch = Stopwatch::start();
    let applied = cases.iter().try_for_each(|case| case.apply(&b.path));
    let waited = watch.elapsed();

    // Until the mount runs again, only the kernel can answer.
    let found = std::thread::scope(|scope| {
        let looks = Vec::from_iter(observers.iter().map(|observer| scope.spawn(|| observer.look())));
        std::thread::sleep(Duration::from_millis(200));
        a.signal(Signal::CONT);
        Vec::from_iter(looks.into_iter().map(|look| look.join().unwrap()))
    });

    applied.unwrap();
    // A wait for each lease would take longer, and so would one for the end of the mount's locks.
    println!("{} changes took {waited:?}", cases.len());
    assert!(waited < LIMIT);
    for (case, found) in cases.iter().zip(found) {
        assert_eq!(found, case.after, "{}", case.name);
    }

    let look = || observers.iter().for_each(|observer| drop(observer.look()));
    wait_until("new leases", || is_free(&rig, look));
}
