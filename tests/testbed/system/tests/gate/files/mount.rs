//! `drystone fs mount`. These tests need root.

#![allow(clippy::disallowed_methods, reason = "these tests are about files")]

mod buffers;
mod caches;
mod coherence;
mod fencing;
mod helper;
mod syscalls;
mod write_back;

use super::failover::{before_a_rebuild, rebuild};
use rustix::fs::{CWD, FallocateFlags, FileType, FlockOperation, Mode, RenameFlags, SeekFrom, XattrFlags};
use rustix::io::Errno;
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, UNIX_EPOCH};
use testbed_system::files::mounted::Mounted;
use testbed_system::files::rig::Rig;
use testbed_system::{pattern, said, use_short_leases, wait_until};

const MIB: usize = 1 << 20;
const NOBODY: u32 = 65534;

fn two_hosts(services: usize) -> (Rig, [Mounted; 2]) {
    let rig = Rig::start(services);
    let mounts = Mounted::two(&rig.cluster);
    (rig, mounts)
}

fn open(path: impl AsRef<Path>) -> File {
    File::options().read(true).write(true).create(true).truncate(false).open(path).unwrap()
}

fn errno<T: std::fmt::Debug>(result: io::Result<T>) -> Errno {
    Errno::from_io_error(&result.unwrap_err()).unwrap()
}

fn names(dir: &Path) -> BTreeSet<Vec<u8>> {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().as_bytes().to_vec()).collect()
}

fn is_mounted(dir: &Path) -> bool {
    fs::read_to_string("/proc/self/mounts").unwrap().contains(&format!(" {} ", dir.display()))
}

fn shell(dir: &Path, user: u32, script: &str) -> Output {
    Command::new("sh").args(["-ec", script]).current_dir(dir).uid(user).gid(user).output().unwrap()
}

fn used_bytes(dir: &Path) -> u64 {
    let space = rustix::fs::statvfs(dir).unwrap();
    (space.f_blocks - space.f_bfree) * space.f_frsize
}

/// `fcntl` on a range of bytes. Returns the lock as the kernel has left it.
fn range(file: &File, command: i32, kind: i32, start: i64, len: i64) -> io::Result<(i32, i64, i64)> {
    let mut lock = libc::flock { l_type: kind as i16, l_whence: 0, l_start: start, l_len: len, l_pid: 0 };
    // SAFETY: these commands take a `flock`, which outlives the call.
    match unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) } {
        0 => Ok((lock.l_type.into(), lock.l_start, lock.l_len)),
        _ => Err(io::Error::last_os_error()),
    }
}

fn takes(file: &File, kind: i32, start: i64, len: i64) -> bool {
    let taken = range(file, libc::F_SETLK, kind, start, len);
    taken.is_ok() || {
        assert_eq!(errno(taken), Errno::AGAIN);
        false
    }
}

/// Waits until a process or thread waits for a mount's answer.
fn wait_for_request_of(id: u32) {
    let place = || fs::read_to_string(format!("/proc/{id}/wchan")).unwrap();
    wait_until("a request", || ["request_wait_answer", "fuse"].iter().any(|name| place().contains(name)));
}

#[test]
fn links_renames_and_special_files_are_the_same_on_both_hosts() {
    let (_rig, [a, b]) = &two_hosts(1);
    fs::write(a.at("file"), "one").unwrap();
    fs::hard_link(a.at("file"), a.at("link")).unwrap();
    std::os::unix::fs::symlink("link", a.at("sign")).unwrap();
    assert_eq!(fs::read(b.at("sign")).unwrap(), b"one");
    assert_eq!(fs::metadata(b.at("file")).unwrap().nlink(), 2);

    fs::write(a.at("new"), "two").unwrap();
    let rename =
        |from: &str, to: &str, flags| rustix::fs::renameat_with(CWD, a.at(from), CWD, a.at(to), flags);
    assert_eq!(rename("new", "file", RenameFlags::NOREPLACE), Err(Errno::EXIST));
    rename("new", "file", RenameFlags::EXCHANGE).unwrap();
    assert_eq!(fs::read(b.at("new")).unwrap(), b"one");
    fs::remove_file(a.at("link")).unwrap();
    fs::rename(a.at("file"), a.at("new")).unwrap();
    assert_eq!(fs::read(b.at("new")).unwrap(), b"two");

    fs::create_dir_all(a.at("outer/inner")).unwrap();
    assert_eq!(errno(fs::rename(b.at("outer"), b.at("outer/inner/outer"))), Errno::INVAL);
    assert_eq!(errno(fs::remove_dir(b.at("outer"))), Errno::NOTEMPTY);

    let device = rustix::fs::makedev(259, 70_000);
    for (name, kind) in
        [("fifo", FileType::Fifo), ("socket", FileType::Socket), ("disk", FileType::BlockDevice)]
    {
        rustix::fs::mknodat(CWD, a.at(name), kind, Mode::RUSR, device).unwrap();
        assert_eq!(FileType::from_raw_mode(fs::metadata(b.at(name)).unwrap().mode()), kind);
    }
    assert_eq!(fs::metadata(b.at("disk")).unwrap().rdev(), device);

    fs::create_dir(a.at("names")).unwrap();
    let odd =
        BTreeSet::from([vec![b'x'; 255], (1..=255).filter(|byte| *byte != b'/').collect(), b"...".to_vec()]);
    odd.iter().for_each(|name| fs::write(a.at("names").join(OsStr::from_bytes(name)), name).unwrap());
    assert_eq!(names(&b.at("names")), odd);
    assert_eq!(errno(fs::write(a.at("x".repeat(256)), "")), Errno::NAMETOOLONG);

    let set = |name: &str, flags| rustix::fs::setxattr(a.at("new"), name, b"\0blue", flags);
    let mut room = [0; 16];
    assert_eq!(set("user.colour", XattrFlags::REPLACE), Err(Errno::NODATA));
    set("user.colour", XattrFlags::CREATE).unwrap();
    assert_eq!(set("user.colour", XattrFlags::CREATE), Err(Errno::EXIST));
    assert_eq!(rustix::fs::getxattr(b.at("new"), "user.colour", &mut room[..2]), Err(Errno::RANGE));
    assert_eq!(rustix::fs::getxattr(b.at("new"), "user.colour", &mut room), Ok(5));
    assert_eq!(&room[..5], b"\0blue");
    assert_eq!(rustix::fs::listxattr(b.at("new"), &mut room), Ok(12));
    rustix::fs::removexattr(b.at("new"), "user.colour").unwrap();
    assert_eq!(rustix::fs::listxattr(a.at("new"), &mut room), Ok(0));
    assert_eq!(rustix::fs::getxattr(a.at("new"), "system.nfs4_acl", &mut room), Err(Errno::OPNOTSUPP));
}

#[test]
fn permissions_hold_and_the_owner_fills_a_file_that_it_creates_read_only() {
    let (_rig, [a, b]) = &two_hosts(1);
    let made = shell(&a.path, NOBODY, "umask 333; echo object > pack");
    assert!(made.status.success(), "{}", said(&made));
    let pack = fs::metadata(b.at("pack")).unwrap();
    assert_eq!((pack.uid(), pack.mode() & 0o7777, pack.len()), (NOBODY, 0o444, 7));

    fs::write(a.at("secret"), "x").unwrap();
    assert!(shell(&b.path, NOBODY, "cat secret").status.success());
    fs::set_permissions(a.at("secret"), Permissions::from_mode(0o600)).unwrap();
    assert!(said(&shell(&b.path, NOBODY, "cat secret")).contains("Permission denied"));
    assert!(said(&shell(&b.path, NOBODY, "rm -f secret")).contains("not permitted"));

    for write in ["echo >> secret", "echo 1<> secret", ": > secret"] {
        fs::set_permissions(a.at("secret"), Permissions::from_mode(0o6777)).unwrap();
        assert!(shell(&b.path, NOBODY, write).status.success());
        assert_eq!(fs::metadata(a.at("secret")).unwrap().mode() & 0o7777, 0o777, "{write}");
    }
}

#[test]
fn a_file_outlives_its_name_while_any_host_has_it_open_and_its_holes_take_no_space() {
    let (_rig, [a, b]) = &two_hosts(1);
    let (bytes, far) = (pattern(1, 8192), 1 << 40);
    for remover in [a, b] {
        let (file, second) = (open(a.at("gone")), open(a.at("gone")));
        fs::remove_file(remover.at("gone")).unwrap();
        drop(second);
        file.write_all_at(&bytes, far).unwrap();
        let mut read = vec![1; 12288];
        file.read_exact_at(&mut read, far - 4096).unwrap();
        assert!(read[..4096] == [0; 4096] && read[4096..] == bytes);
        let stat = file.metadata().unwrap();
        assert_eq!((stat.nlink(), stat.len(), stat.blocks()), (0, far + 8192, 16));
        assert_eq!(rustix::fs::seek(&file, SeekFrom::Data(0)), Ok(far));

        rustix::fs::fallocate(
            &file,
            FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
            far + 4096,
            4096,
        )
        .unwrap();
        assert_eq!(rustix::fs::seek(&file, SeekFrom::Hole(far)), Ok(far + 4096));
        assert_eq!(rustix::fs::seek(&file, SeekFrom::Data(far + 4096)), Err(Errno::NXIO));
        for end in [2 * far, far] {
            rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, end).unwrap();
            assert_eq!(file.metadata().map(|stat| (stat.len(), stat.blocks())).unwrap(), (2 * far, 8));
        }
        assert_eq!((names(&b.path).len(), used_bytes(&b.path)), (0, 4096));
        drop(file);
        wait_until("the space of the closed file", || used_bytes(&b.path) == 0);
    }
}

#[test]
fn neighbouring_unaligned_writes_in_flight_keep_every_byte() {
    let (_rig, mounts) = &two_hosts(1);
    let mut bytes = pattern(2, 1024 + 8 * MIB);
    bytes[..1024].fill(0);
    std::thread::scope(|scope| {
        for (index, part) in bytes[1024..].chunks(MIB).enumerate() {
            let file = open(mounts[index % 2].at("file"));
            scope.spawn(move || file.write_all_at(part, (1024 + index * MIB) as u64).unwrap());
        }
    });
    assert!(mounts.iter().all(|mount| fs::read(mount.at("file")).unwrap() == bytes));
}

#[test]
fn empty_directories_list_at_once_and_listings_keep_their_place_with_small_inode_numbers() {
    let (_rig, [a, b]) = &two_hosts(1);
    assert_eq!(shell(&a.path, 0, "ls -a").stdout, b".\n..\n");
    let all = BTreeSet::from_iter((0..160).map(|index| format!("{index:0250}")));
    // Sixteen writers on two hosts, in one directory. Each name is a link of one file.
    fs::create_dir(a.at("dir")).unwrap();
    fs::write(a.at("file"), "").unwrap();
    std::thread::scope(|scope| {
        for (writer, mount) in [a, b].repeat(8).into_iter().enumerate() {
            let own = all.iter().skip(writer).step_by(16);
            scope.spawn(move || {
                own.for_each(|name| fs::hard_link(mount.at("file"), mount.at("dir").join(name)).unwrap())
            });
        }
    });
    let mut listed = Vec::new();
    for entry in fs::read_dir(a.at("dir")).unwrap().map(Result::unwrap) {
        assert!(std::os::unix::fs::DirEntryExt::ino(&entry) < 1 << 31);
        fs::remove_file(b.at("dir").join(entry.file_name())).unwrap();
        listed.push(entry.file_name().into_string().unwrap());
    }
    listed.sort();
    assert_eq!(listed, Vec::from_iter(all));
    fs::remove_dir(a.at("dir")).unwrap();
}

#[test]
fn every_host_opens_the_new_size_and_no_earlier_write_changes_a_time_that_was_set() {
    let (_rig, [a, b]) = &two_hosts(1);
    assert!(!b.at("file").exists());
    let (writer, reader) = (open(a.at("file")), File::open(b.at("file")).unwrap());
    for round in 1..=20 {
        // Every second write leaves the size as it is.
        let bytes = pattern(round, 3000 * round.div_ceil(2) as usize);
        writer.write_all_at(&bytes, 0).unwrap();
        let mut read = vec![0; bytes.len() + 1];
        assert_eq!(reader.read_at(&mut read, 0).unwrap(), bytes.len());
        assert!(read[..bytes.len()] == bytes, "round {round}");
    }
    for time in [UNIX_EPOCH + Duration::new(1_000_000_000, 7), UNIX_EPOCH - Duration::new(5, 7)] {
        let mut file = File::create(a.at("file")).unwrap();
        file.write_all(&pattern(3, 2 * MIB)).unwrap();
        file.set_modified(time).unwrap();
        drop(file);
        let stat = fs::metadata(b.at("file")).unwrap();
        assert_eq!((stat.len(), stat.modified().unwrap()), (2 * MIB as u64, time));
    }
}

#[test]
fn appended_lines_of_two_hosts_stay_whole_and_come_once_while_the_leader_is_killed() {
    let (mut rig, mounts) = two_hosts(2);
    let (is_over, lines) = (AtomicBool::new(false), AtomicU64::new(0));
    let line = |writer: usize, number: usize| format!("{writer} {number:0999}\n");
    let held = open(mounts[0].at("locked"));
    assert!(takes(&held, libc::F_WRLCK, 0, 0));
    let counts = std::thread::scope(|scope| {
        let writers = [0, 1, 2, 3].map(|writer| {
            let (path, is_over, lines) = (mounts[writer % 2].at("log"), &is_over, &lines);
            scope.spawn(move || {
                let mut log = File::options().append(true).create(true).open(path).unwrap();
                let numbers = (0..).take_while(|_| !is_over.load(Relaxed));
                let written = numbers.map(|number| log.write_all(line(writer, number).as_bytes()).unwrap());
                written.inspect(|()| _ = lines.fetch_add(1, Relaxed)).count()
            })
        });
        let more = || {
            let enough = lines.load(Relaxed) + 50;
            let has_failed = || writers.iter().any(|writer| writer.is_finished());
            wait_until("more lines", || lines.load(Relaxed) > enough || has_failed());
        };
        more();
        rig.kill(rig.leader("home"));
        more();
        is_over.store(true, Relaxed);
        writers.map(|writer| writer.join().unwrap())
    });
    let log = fs::read_to_string(mounts[1].at("log")).unwrap();
    for (writer, count) in counts.into_iter().enumerate() {
        let own = log.split_inclusive('\n').filter(|line| line.starts_with(&format!("{writer} ")));
        assert!(own.eq((0..count).map(|number| line(writer, number))), "writer {writer}");
    }
    assert!(!takes(&open(mounts[1].at("locked")), libc::F_RDLCK, 0, 1));
}

#[test]
fn locks_hold_between_hosts_and_end_with_their_owner() {
    let (_rig, [a, b]) = &two_hosts(1);
    let (here, there) = (open(a.at("file")), open(b.at("file")));
    assert!(takes(&here, libc::F_WRLCK, 10, 10) && takes(&here, libc::F_RDLCK, 100, 0));
    assert!(takes(&there, libc::F_WRLCK, 0, 10) && takes(&there, libc::F_RDLCK, 200, 1));
    assert!(!takes(&there, libc::F_RDLCK, 19, 1) && !takes(&there, libc::F_WRLCK, i64::MAX, 1));
    assert_eq!(range(&there, libc::F_GETLK, libc::F_WRLCK, 50, 0).unwrap(), (libc::F_RDLCK, 100, 0));
    assert!(takes(&here, libc::F_UNLCK, 15, 5) && takes(&there, libc::F_RDLCK, 19, 1));
    // Any close by the process ends them.
    drop(open(a.at("file")));
    assert!(takes(&there, libc::F_WRLCK, 0, 0) && takes(&there, libc::F_UNLCK, 0, 0));

    // Those of an open file end with that alone, and a moment after its close has returned: whoever comes next waits.
    let flock: fn(&File) = |file| rustix::fs::flock(file, FlockOperation::LockExclusive).unwrap();
    for lock in [flock, |file| _ = range(file, libc::F_OFD_SETLKW, libc::F_WRLCK, 0, 0).unwrap()] {
        let holder = open(a.at("file"));
        lock(&holder);
        drop(open(a.at("file")));
        assert_eq!(rustix::fs::flock(&here, FlockOperation::NonBlockingLockShared), Err(Errno::AGAIN));
        assert!(!takes(&there, libc::F_RDLCK, 0, 1));
        // A signal that the program handles ends its wait.
        let waited = shell(&b.path, 0, "flock --wait 0.05 --conflict-exit-code 7 file true");
        assert_eq!(waited.status.code(), Some(7), "{}", said(&waited));
        let mut waiter = Command::new("flock").arg(b.at("file")).arg("true").spawn().unwrap();
        wait_for_request_of(waiter.id());
        drop(holder);
        assert!(waiter.wait().unwrap().success());
    }
}

#[test]
fn those_who_wait_for_a_lock_take_turns() {
    const TURNS: usize = 80;
    let (_rig, mounts) = &two_hosts(1);
    let files = [0, 1, 0, 1].map(|host| open(mounts[host].at("file")));
    let order = std::sync::Mutex::new(Vec::new());

    std::thread::scope(|scope| {
        for file in &files {
            scope.spawn(|| {
                while order.lock().unwrap().len() < TURNS {
                    file.lock().unwrap();
                    order.lock().unwrap().push(file.as_raw_fd());
                    std::thread::sleep(Duration::from_millis(20));
                    file.unlock().unwrap();
                }
            });
        }
    });

    // A thread that the machine holds up may miss some turns.
    let order = order.into_inner().unwrap();
    let repeats = order.windows(2).filter(|pair| pair[0] == pair[1]).count();
    assert!(repeats < TURNS / 4, "{order:?}");
}

#[test]
fn a_dead_hosts_locks_are_listed_and_broken_and_a_restarted_mount_ends_its_own() {
    let (rig, [a, b]) = &mut two_hosts(1);
    let (locked, other, there) = (open(a.at("db")), open(a.at("other")), open(b.at("db")));
    assert!(takes(&locked, libc::F_WRLCK, 0, 0));
    let listed = rig.cluster.ok(&["fs", "locks", "home"]);
    let row = listed.lines().find(|row| row.contains(a.path.to_str().unwrap())).unwrap();
    let client =
        row.split_whitespace().find(|word| word.len() == 16 && u64::from_str_radix(word, 16).is_ok());
    rig.cluster.ok(&["fs", "locks", "home", "--break", client.unwrap(), "--yes"]);
    assert!(takes(&there, libc::F_WRLCK, 0, 0) && takes(&there, libc::F_UNLCK, 0, 0));
    // Whoever believes that it has the lock must not continue, in any file. New opens work.
    assert_eq!(errno(locked.write_at(b"late", 0)), Errno::IO);
    assert_eq!(errno(locked.sync_all()), Errno::IO);
    assert_eq!(errno(other.write_at(b"late", 0)), Errno::IO);
    let other = open(a.at("other"));
    other.write_all_at(b"on", 0).unwrap();
    fs::remove_file(b.at("other")).unwrap();
    other.write_all_at(b"on", 2).unwrap();
    drop(locked);

    let locked = open(a.at("db"));
    assert!(locked.metadata().unwrap().len() == 0 && takes(&there, libc::F_WRLCK, 0, 0));
    b.signal(Signal::KILL);
    assert!(!b.ends() && !takes(&locked, libc::F_WRLCK, 0, 0));
    let _again = Mounted::new(&rig.cluster, "home", "b", &[]);
    assert!(takes(&locked, libc::F_WRLCK, 0, 0));
}

#[test]
fn sqlite_counts_right_from_two_hosts() {
    let (_rig, mounts) = &two_hosts(1);
    let connect = |mount: &Mounted| {
        let database = rusqlite::Connection::open(mount.at("db")).unwrap();
        database.busy_timeout(testbed_system::LIMIT).unwrap();
        database
    };
    connect(&mounts[0]).execute_batch("CREATE TABLE t (n); INSERT INTO t VALUES (0)").unwrap();
    std::thread::scope(|scope| {
        for database in mounts.iter().map(connect) {
            let next = "BEGIN IMMEDIATE; INSERT INTO t SELECT max(n) + 1 FROM t; COMMIT";
            scope.spawn(move || (0..15).for_each(|_| database.execute_batch(next).unwrap()));
        }
    });
    let query = "SELECT count(DISTINCT n) || ' ' || (SELECT * FROM pragma_integrity_check) FROM t";
    assert_eq!(connect(&mounts[1]).query_row(query, [], |row| row.get::<_, String>(0)).unwrap(), "31 ok");
}

#[test]
fn rm_works_over_quota_and_snapshots_can_be_browsed_and_mounted() {
    let (rig, [a, b]) = &two_hosts(1);
    let bytes = pattern(4, MIB);
    fs::create_dir(a.at("dir")).unwrap();
    fs::write(a.at("dir/file"), &bytes).unwrap();
    rig.cluster.ok(&["snap", "create", "fs/home@monday"]);
    rig.cluster.ok(&["fs", "set", "home", "--quota", "1MiB"]);
    wait_until("the quota", || rustix::fs::statvfs(&a.path).unwrap().f_bavail == 0);
    assert_eq!(errno(fs::write(a.at("more"), &bytes)), Errno::NOSPC);
    fs::remove_file(b.at("dir/file")).unwrap();
    wait_until("the space", || fs::write(a.at("more"), "more").is_ok());

    assert_eq!(names(&b.path), BTreeSet::from([b"dir".to_vec(), b"more".to_vec()]));
    assert_eq!(names(&b.at(".snapshots")), BTreeSet::from([b"monday".to_vec()]));
    let monday = Mounted::new(&rig.cluster, "home@monday", "monday", &[]);
    for root in [&monday.path, &b.at(".snapshots/monday")] {
        assert_eq!(names(root), BTreeSet::from([b"dir".to_vec()]));
        assert!(fs::read(root.join("dir/file")).unwrap() == bytes);
        assert!(takes(&File::open(root.join("dir/file")).unwrap(), libc::F_RDLCK, 0, 0));
        assert_eq!(errno(fs::write(root.join("dir/file"), "")), Errno::ROFS);
        assert_eq!(errno(fs::remove_file(root.join("dir/file"))), Errno::ROFS);
    }
    assert!(fs::metadata(monday.at("dir/file")).unwrap().ino() < 1 << 31);
    let reader = Mounted::new(&rig.cluster, "home", "reader", &["--read-only"]);
    assert_eq!(fs::read(reader.at("more")).unwrap(), b"more");
    assert_eq!(errno(File::options().append(true).mode(0o600).open(reader.at("more"))), Errno::ROFS);
}

#[test]
fn mounts_detach_say_why_they_fail_and_end_also_without_a_leader() {
    let (rig, [a, b]) = &mut two_hosts(1);
    let path = rig.cluster.dir.path().join("with a blank");
    let dir = path.to_str().unwrap();
    assert!(rig.cluster.fails(&["fs", "mount", "home", dir]).contains("No such file"));
    fs::create_dir(dir).unwrap();
    assert!(rig.cluster.fails(&["fs", "mount", "other", dir]).contains("no file system named 'other'"));
    assert!(rig.cluster.fails(&["fs", "mount", "home@never", dir]).contains("never"));
    assert!(rig.cluster.fails(&["fs", "unmount", dir]).contains("mounted nothing there"));
    assert!(rig.cluster.ok(&["fs", "mount", "home", dir]).contains("mounted home on"));
    let file = open(path.join("file"));
    let refusals =
        [rig.cluster.fails(&["fs", "mount", "home", dir]), rig.cluster.fails(&["fs", "unmount", dir])];
    rig.cluster.ok(&["fs", "unmount", dir, "--force"]);
    assert!(refusals[0].contains("mounted there already") && refusals[1].contains("--force"), "{refusals:?}");
    assert!(file.write_at(b"x", 0).is_err() && names(&path).is_empty() && a.at("file").exists());
    rig.cluster.ok(&["fs", "unmount", a.path.to_str().unwrap()]);
    assert!(a.ends() && !is_mounted(&a.path));

    rig.stop(0);
    let mut waiter = Command::new("cat").arg(b.at("file")).spawn().unwrap();
    wait_for_request_of(waiter.id());
    rustix::process::kill_process(rustix::process::Pid::from_child(&waiter), Signal::INT).unwrap();
    assert_eq!(waiter.wait().unwrap().signal(), Some(libc::SIGINT));
    b.signal(Signal::TERM);
    assert!(rig.cluster.fails(&["fs", "mount", "home", dir]).contains("`drystone serve`"));
    assert!(b.ends() && !is_mounted(&b.path));
}

#[test]
fn after_a_rebuild_of_the_metadata_a_mount_gives_errors_until_it_is_made_again() {
    use_short_leases();
    let mut rig = before_a_rebuild();
    let mut mount = Mounted::new(&rig.cluster, "home", "a", &[]);
    let bytes = fs::read(mount.at("file")).unwrap();
    mount.signal(Signal::STOP);
    rebuild(&mut rig);
    mount.signal(Signal::CONT);
    // A read may still be answered under the lease.
    let mut waiter = Command::new("touch").arg(mount.at("file")).spawn().unwrap();
    assert!(!mount.ends() && !waiter.wait().unwrap().success() && !rig.ends(0));
    assert_eq!(errno(fs::write(mount.at("new"), "")), Errno::NOTCONN);
    rig.start_service(0);
    assert!(fs::read(Mounted::new(&rig.cluster, "home", "a", &[]).at("file")).unwrap() == bytes);
}
