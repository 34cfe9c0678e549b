//! `-o writeback`: what is durable when, what other hosts see, and how late errors are reported.
//!
//! Starting a program closes its copies of our descriptors, which flushes them. So none is started while a test relies on buffered data.

use super::{MIB, errno, names, open, takes, used_bytes};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use rustix::process::Signal;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::IntoRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use support_os::procfs::resident_bytes;
use testbed_system::files::mounted::{Mounted, NO_CACHE, WRITE_BACK};
use testbed_system::files::rig::Rig;
use testbed_system::{pattern, said, wait_until};

const DATA: &[u8] = b"what was written";

fn close(file: File) -> io::Result<()> {
    // SAFETY: the descriptor has no other owner.
    match unsafe { libc::close(file.into_raw_fd()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

fn written(path: &Path, flags: i32) -> File {
    let mut file = File::options().write(true).create_new(true).custom_flags(flags).open(path).unwrap();
    for part in DATA.chunks(4) {
        file.write_all(part).unwrap();
    }
    file
}

/// `write` makes a file with `DATA`. Then the leader and the mount die together, while its result is still open.
fn assert_durable(flags: &[&str], write: impl FnOnce(&Path) -> File) {
    let mut rig = Rig::small(1);
    let mount = Mounted::new(&rig.cluster, "home", "a", flags);
    fs::create_dir(mount.at("dir")).unwrap();

    let file = write(&mount.at("dir/file"));
    rig.kill(0);
    drop(mount);
    drop(file);

    rig.start_service(0);
    rig.leader("home");
    let again = Mounted::new(&rig.cluster, "home", "a", &[]);
    assert_eq!(fs::read(again.at("dir/file")).unwrap(), DATA);
}

#[test]
fn without_it_every_answered_call_is_durable() {
    assert_durable(&[], |path| written(path, 0));
}

#[test]
fn fsync_by_any_descriptor_makes_a_file_durable() {
    assert_durable(WRITE_BACK, |path| {
        let mut file = open(path);
        let reader = File::open(path).unwrap();
        file.write_all(DATA).unwrap();
        reader.sync_data().unwrap();
        file
    });
}

#[test]
fn synchronous_writes_are_durable() {
    assert_durable(WRITE_BACK, |path| written(path, libc::O_DSYNC));
}

#[test]
fn fsync_of_a_directory_makes_a_rename_durable() {
    assert_durable(WRITE_BACK, |path| {
        let draft = path.with_extension("new");
        written(&draft, 0).sync_all().unwrap();
        fs::rename(draft, path).unwrap();

        let dir = File::open(path.parent().unwrap()).unwrap();
        dir.sync_all().unwrap();
        dir
    });
}

#[test]
fn other_hosts_see_what_was_closed_or_unlocked_although_its_mount_is_dead() {
    let rig = Rig::small(1);
    let ways = ["close", "fcntl", "flock", "alive"];
    let mounts = ways.map(|way| Mounted::new(&rig.cluster, "home", way, WRITE_BACK));
    let reader = Mounted::new(&rig.cluster, "home", "reader", &[]);
    let locks = [0, 1, 2, 3].map(|index| open(mounts[index].at(format!("lock{index}"))));
    let mut files = [0, 1, 2, 3].map(|index| open(mounts[index].at(ways[index])));

    files[0].write_all(DATA).unwrap();
    close(files[0].try_clone().unwrap()).unwrap();
    mounts[0].signal(Signal::KILL);

    assert!(takes(&locks[1], libc::F_WRLCK, 0, 0));
    files[1].write_all(DATA).unwrap();
    assert!(takes(&locks[1], libc::F_UNLCK, 0, 0));
    mounts[1].signal(Signal::KILL);

    flock(&locks[2], FlockOperation::LockExclusive).unwrap();
    files[2].write_all(DATA).unwrap();
    flock(&locks[2], FlockOperation::Unlock).unwrap();
    mounts[2].signal(Signal::KILL);

    for way in &ways[..3] {
        assert_eq!(fs::read(reader.at(way)).unwrap(), DATA, "{way}");
    }

    // A recall fetches even what is not closed.
    files[3].write_all(DATA).unwrap();
    assert_eq!(fs::read(reader.at("alive")).unwrap(), DATA);
}

#[test]
fn an_unmount_and_sigterm_leave_everything_durable() {
    let mut rig = Rig::small(1);
    for way in ["unmount", "sigterm"] {
        let mut mount = Mounted::new(&rig.cluster, "home", "a", WRITE_BACK);
        let file = written(&mount.at(way), 0);
        if way == "unmount" {
            drop(file);
            wait_until("the unmount", || {
                rig.cluster.command(&["fs", "unmount"]).arg(&mount.path).status().unwrap().success()
            });
        } else {
            mount.signal(Signal::TERM);
            assert!(mount.ends());
        }

        // A host may be switched off as soon as its unmount has returned.
        rig.kill(0);
        drop(mount);
        rig.start_service(0);
        rig.leader("home");
        let again = Mounted::new(&rig.cluster, "home", "a", NO_CACHE);
        assert_eq!(fs::read(again.at(way)).unwrap(), DATA, "{way}");
    }
}

#[test]
fn times_and_modes_behind_buffered_writes_keep_their_order() {
    let rig = Rig::small(1);
    let [a, b] = Mounted::two_with(&rig.cluster, WRITE_BACK);
    let shown =
        |stat: fs::Metadata| (stat.len() as usize / DATA.len(), stat.mtime() == 7, stat.mode() & 0o777);

    for way in ["close", "recall", "write", "rename"] {
        let mut file = written(&a.at(way), 0);
        file.set_modified(std::time::UNIX_EPOCH + Duration::from_secs(7)).unwrap();
        rustix::fs::fchmod(&file, rustix::fs::Mode::RUSR).unwrap();
        assert_eq!(shown(file.metadata().unwrap()), (1, true, 0o400), "{way}");

        match way {
            "close" => close(file).unwrap(),
            "write" => file.write_all(DATA).unwrap(),
            "rename" => fs::rename(a.at(way), a.at("renamed")).unwrap(),
            _ => {}
        }
        let name = if way == "rename" { "renamed" } else { way };
        let expected = if way == "write" { (2, false, 0o400) } else { (1, true, 0o400) };
        assert_eq!([&b, &a].map(|host| shown(fs::metadata(host.at(name)).unwrap())), [expected; 2], "{way}");
    }
}

#[test]
fn the_death_of_a_leader_loses_no_unsynced_change() {
    const FILES: usize = 8;
    let mut rig = Rig::small(2);
    let [a, b] = Mounted::two_with(&rig.cluster, WRITE_BACK);

    // The second time, the mount comes too late for the takeover.
    for (dir, is_stopped) in [("running", false), ("stopped", true)] {
        let leader = rig.leader("home");
        fs::create_dir(a.at(dir)).unwrap();
        let at = |name: &str| a.at(dir).join(name);
        let mut log = File::options().append(true).create(true).open(at("log")).unwrap();
        let mut inodes = Vec::new();
        for number in 0..FILES {
            fs::write(at("draft"), pattern(number as u64, 9000)).unwrap();
            open(at("draft")).set_len(5000).unwrap();
            fs::hard_link(at("draft"), at("link")).unwrap();
            fs::remove_file(at("draft")).unwrap();
            inodes.push(fs::metadata(at("link")).unwrap().ino());
            fs::rename(at("link"), at(&number.to_string())).unwrap();
            log.write_all(DATA).unwrap();
        }

        rig.kill(leader);
        if is_stopped {
            a.signal(Signal::STOP);
        }
        // This file must not get an inode number or an address that the other mount still uses.
        let meanwhile = fs::write(b.at(format!("beside-{dir}")), DATA);
        a.signal(Signal::CONT);
        meanwhile.unwrap();

        log.write_all(DATA).unwrap();
        log.sync_all().unwrap();
        for mount in [&b, &a] {
            assert_eq!(names(&mount.at(dir)).len(), FILES + 1, "{dir}");
            assert_eq!(fs::read(mount.at(dir).join("log")).unwrap(), DATA.repeat(FILES + 1), "{dir}");
            assert_eq!(fs::read(mount.at(format!("beside-{dir}"))).unwrap(), DATA);
            for (number, inode) in inodes.iter().enumerate() {
                let path = mount.at(dir).join(number.to_string());
                assert!(fs::read(&path).unwrap() == pattern(number as u64, 5000), "{path:?}");
                assert_eq!(fs::metadata(&path).map(|stat| (stat.ino(), stat.nlink())).unwrap(), (*inode, 1));
            }
        }
        rig.start_service(leader);
    }
    rig.cluster.run("fs check home");
}

#[test]
fn quotas_stay_hard_and_their_errors_are_reported() {
    const QUOTA: usize = 64 << 10;
    let rig = Rig::small(1);
    let [a, b] = Mounted::two_with(&rig.cluster, WRITE_BACK);
    let bytes = pattern(1, 2 * QUOTA);

    for way in ["fsync", "close", "recall"] {
        fs::create_dir(a.at(way)).unwrap();
        rig.cluster.run(&format!("fs quota set home --directory /{way} --quota {QUOTA}"));
        let name = format!("{way}/file");
        let mut file = open(a.at(&name));
        let (synced, rest) = bytes.split_at(QUOTA / 2);
        file.write_all(synced).unwrap();
        file.sync_all().unwrap();

        let result = rest.chunks(4096).try_for_each(|part| file.write_all(part));
        if way == "recall" {
            fs::read(b.at(&name)).unwrap();
        }
        let late = if way == "close" { close(file) } else { file.sync_all() };
        assert_eq!(errno(result.and(late)), Errno::DQUOT, "{way}");

        let size = fs::metadata(a.at(&name)).unwrap().len();
        let found = fs::read(b.at(&name)).unwrap();
        assert!((synced.len()..=QUOTA).contains(&found.len()) && bytes.starts_with(&found), "{way}");
        assert_eq!(size, found.len() as u64, "{way}");

        // The error does not outlast its cause.
        let mut again = File::create(a.at(&name)).unwrap();
        again.write_all(DATA).unwrap();
        again.sync_all().unwrap();
    }
}

#[test]
fn a_pool_that_fills_gives_enospc_and_keeps_what_was_synced() {
    const FILES_MAX: usize = 400;
    let rig = Rig::small(1);
    let [a, b] = Mounted::two_with(&rig.cluster, WRITE_BACK);
    for name in ["nearfull", "backfillfull", "full"] {
        rig.cluster.ok(&["set", name, "6%"]);
    }

    let bytes = pattern(1, MIB);
    let store = |number: usize| {
        let mut file = File::create(a.at(number.to_string()))?;
        bytes.chunks(64 << 10).try_for_each(|part| file.write_all(part))?;
        file.sync_all()
    };
    let (synced, error) = (0..FILES_MAX).find_map(|number| Some((number, store(number).err()?))).unwrap();
    assert!(synced > 0 && error.kind() == io::ErrorKind::StorageFull, "{error} after {synced} files");

    for number in 0..synced {
        assert!(fs::read(b.at(number.to_string())).unwrap() == bytes, "file {number}");
        fs::remove_file(a.at(number.to_string())).unwrap();
    }
    wait_until("the space", || used_bytes(&b.path) <= MIB as u64 && store(synced).is_ok());
    assert!(fs::read(b.at(synced.to_string())).unwrap() == bytes);
    rig.cluster.run("fs check home");
}

#[test]
fn writers_wait_in_bounded_memory_while_the_leader_hangs() {
    const FILES: usize = 500;
    const GROWTH_MAX: u64 = 160 << 20;
    let rig = Rig::small(1);
    let [a, b] = Mounted::two_with(&rig.cluster, WRITE_BACK);
    let files = Vec::from_iter((0..FILES).map(|number| open(a.at(number.to_string()))));
    let part = pattern(1, 128 << 10);
    let offset_of = |write: usize| (write / FILES * part.len()) as u64;
    let resident = || resident_bytes(a.process.id()).unwrap();
    let before = resident();

    let writes = AtomicUsize::new(0);
    let is_over = AtomicBool::new(false);
    rig.signal(0, Signal::STOP);
    let growth = std::thread::scope(|scope| {
        scope.spawn(|| {
            for write in (0..).take_while(|_| !is_over.load(Relaxed)) {
                files[write % FILES].write_all_at(&part, offset_of(write)).unwrap();
                writes.fetch_add(1, Relaxed);
            }
        });

        let mut seen = None;
        while seen != Some(writes.load(Relaxed)) && resident() < before + GROWTH_MAX {
            seen = Some(writes.load(Relaxed));
            std::thread::sleep(Duration::from_millis(300));
        }
        let growth = resident().saturating_sub(before);
        is_over.store(true, Relaxed);
        rig.signal(0, Signal::CONT);
        growth
    });

    println!("{writes:?} writes took {growth} bytes");
    assert!(growth < GROWTH_MAX);
    files.into_iter().try_for_each(close).unwrap();
    let mut found = vec![0; part.len()];
    for write in 0..writes.into_inner() {
        File::open(b.at((write % FILES).to_string()))
            .unwrap()
            .read_exact_at(&mut found, offset_of(write))
            .unwrap();
        assert!(found == part, "write {write}");
    }
}

#[test]
fn unknown_options_are_refused() {
    let rig = Rig::small(1);
    let dir = rig.cluster.dir.path().join("a");
    fs::create_dir(&dir).unwrap();

    for (options, named) in
        [("writebak", "writebak"), ("writeback=no", "writeback"), ("writeback,colour", "colour")]
    {
        let output = rig.cluster.command(&["fs", "mount", "home", "-o", options]).arg(&dir).output().unwrap();
        assert!(matches!(output.status.code(), Some(1 | 2)), "{options}: {output:?}");
        assert!(said(&output).contains(named) && !super::is_mounted(&dir), "{options}: {output:?}");
    }
}
