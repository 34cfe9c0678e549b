//! Two hosts get the answers that one would get. The cases share a cluster, and each has a directory of its own.

use super::syscalls::{Mapping, read_async, sendfile, write_async};
use super::{MIB, errno, open, takes, two_hosts, wait_for_request_of};
use rustix::fs::{CWD, FileType, FlockOperation, Mode, OFlags, flock};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use testbed_system::files::mounted::{Mounted, WRITE_BACK};
use testbed_system::files::rig::Rig;
use testbed_system::{pattern, wait_until};

/// One directory, as two hosts see it.
struct Hosts<'a> {
    rig: &'a Rig,
    /// Its name in the root.
    name: String,
    a: PathBuf,
    b: PathBuf,
}

#[test]
fn two_hosts_get_the_answers_of_one() {
    let cases = [
        a_name_leads_to_the_file_that_has_it_now,
        a_path_leads_through_the_directory_that_has_the_name_now,
        an_open_never_fails_while_its_file_is_replaced,
        followers_read_no_zeroes,
        followers_of_a_mapping_read_no_zeroes,
        a_mapping_reaches_as_far_as_fstat_says_while_its_own_host_appends,
        a_first_mapping_reaches_as_far_as_fstat_says_before_the_writer_returns,
        a_lock_shows_what_was_stored_in_mappings,
        a_lock_shows_the_size_and_pages_of_other_open_files,
        a_lock_shows_a_truncation_while_other_locks_are_released,
        an_open_file_catches_up_without_a_lock,
        a_mapping_agrees_with_reads_and_writes_of_its_own_host,
        stores_into_a_mapped_page_undo_no_write_beside_them,
        long_asynchronous_writes_land_in_order,
        an_append_over_quota_stores_only_its_beginning,
        a_signal_from_outside_the_pid_namespace_repeats_no_append,
        a_killed_holders_write_does_not_land_under_the_next_lock,
        what_is_held_without_an_open_outlives_its_name,
    ];
    let (rig, [a, b]) = &two_hosts(1);

    let mut failed = Vec::new();
    for (index, case) in cases.into_iter().enumerate() {
        let name = format!("case{index}");
        let hosts = Hosts { rig, a: a.at(&name), b: b.at(&name), name };
        fs::create_dir(&hosts.a).unwrap();
        if catch_unwind(AssertUnwindSafe(|| case(&hosts))).is_err() {
            failed.push(index);
        }
    }
    assert!(failed.is_empty(), "the cases {failed:?} have failed");
}

fn text(path: PathBuf) -> String {
    fs::read_to_string(path).unwrap()
}

fn appender(path: PathBuf, flags: i32) -> File {
    File::options().append(true).create(true).custom_flags(flags).open(path).unwrap()
}

/// Repeats a check on several threads until the work is done. Each thread makes its own check, and runs it at least once.
fn race<Check: FnMut()>(threads: usize, new_check: impl Fn() -> Check + Sync, work: impl FnOnce() + Send) {
    std::thread::scope(|outer| {
        let worker = outer.spawn(work);
        std::thread::scope(|inner| {
            for _ in 0..threads {
                inner.spawn(|| {
                    let mut check = new_check();
                    while !worker.is_finished() {
                        check();
                    }
                    check();
                });
            }
        });
    });
}

fn a_name_leads_to_the_file_that_has_it_now(Hosts { a, b, .. }: &Hosts<'_>) {
    let out = a.join("out");
    let take_away = |to: &str| fs::rename(b.join("out"), b.join(to)).unwrap();

    fs::write(&out, "first").unwrap();
    take_away("1");
    fs::write(&out, "second").unwrap();
    take_away("2");
    File::create_new(&out).unwrap();
    take_away("3");
    assert_eq!(errno(File::open(&out)), Errno::NOENT);
    assert_eq!(["1", "2", "3"].map(|name| text(a.join(name))), ["first", "second", ""]);

    fs::rename(b.join("1"), b.join("1~")).unwrap();
    fs::rename(b.join("2"), b.join("1")).unwrap();
    fs::hard_link(a.join("1"), a.join("link")).unwrap();
    assert_eq!(text(b.join("link")), "second");

    // The kernel skips a rename between two names that it takes for the same file.
    fs::rename(b.join("1~"), b.join("1")).unwrap();
    fs::rename(a.join("1"), a.join("link")).unwrap();
    assert_eq!(text(b.join("link")), "first");

    fs::remove_file(b.join("3")).unwrap();
    fs::create_dir(b.join("3")).unwrap();
    fs::remove_dir(a.join("3")).unwrap();
}

fn a_path_leads_through_the_directory_that_has_the_name_now(Hosts { a, b, .. }: &Hosts<'_>) {
    let parent = File::open(a).unwrap();
    fs::create_dir(a.join("work")).unwrap();
    fs::write(a.join("work/file"), "old").unwrap();

    fs::rename(b.join("work"), b.join("archive")).unwrap();
    fs::create_dir(b.join("work")).unwrap();
    assert_eq!(parent.metadata().unwrap().nlink(), 4);

    fs::write(a.join("work/file"), "new").unwrap();
    assert_eq!(["archive/file", "work/file"].map(|name| text(b.join(name))), ["old", "new"]);
}

fn an_open_never_fails_while_its_file_is_replaced(Hosts { a, b, .. }: &Hosts<'_>) {
    const VERSIONS: u32 = 30;
    for version in 0..VERSIONS {
        fs::write(b.join(version.to_string()), version.to_string()).unwrap();
    }
    let publish = |version: u32| fs::rename(b.join(version.to_string()), b.join("file")).unwrap();
    publish(0);

    let reader = || {
        let mut last: u32 = 0;
        move || {
            let version = std::io::read_to_string(open(a.join("file"))).unwrap().parse().unwrap();
            assert!(version >= last);
            last = version;
        }
    };
    race(3, reader, || (1..VERSIONS).for_each(publish));
}

fn grow(mut log: File) {
    for _ in 0..150 {
        log.write_all(&[b'x'; 100]).unwrap();
    }
}

fn followers_read_no_zeroes(Hosts { a, b, .. }: &Hosts<'_>) {
    let log = appender(a.join("log"), 0);
    let follower = || {
        let file = File::open(b.join("log")).unwrap();
        let mut offset: u64 = 0;
        move || {
            let mut bytes = [0; 4096];
            let len = file.read_at(&mut bytes, offset).unwrap();
            assert!(!bytes[..len].contains(&0), "read at {offset}");
            offset += len as u64;
            assert!(!sendfile(&file, offset).contains(&0), "sendfile at {offset}");
        }
    };
    race(3, follower, || grow(log));
}

fn followers_of_a_mapping_read_no_zeroes(Hosts { a, b, .. }: &Hosts<'_>) {
    fs::write(a.join("log"), "x").unwrap();
    let follower = || {
        let file = open(b.join("log"));
        let mapping = Mapping::new(&file, MIB);
        move || assert_eq!(mapping.load(file.metadata().unwrap().len() as usize - 1), b'x')
    };
    race(3, follower, || grow(appender(a.join("log"), 0)));
}

fn a_mapping_reaches_as_far_as_fstat_says_while_its_own_host_appends(Hosts { a, .. }: &Hosts<'_>) {
    const APPENDS: usize = 3;
    const LEN: usize = 2 * MIB;
    fs::write(a.join("log"), "x").unwrap();
    let mut log = appender(a.join("log"), 0);
    let follower = || {
        let file = open(a.join("log"));
        let mapping = Mapping::new(&file, 1 + APPENDS * LEN);
        move || assert_eq!(mapping.load(file.metadata().unwrap().len() as usize - 1), b'x')
    };
    race(1, follower, || (0..APPENDS).for_each(|_| log.write_all(&vec![b'x'; LEN]).unwrap()));
}

/// The kernel takes the size from a write only when its system call ends, and from no `fstat` that races with another.
fn a_first_mapping_reaches_as_far_as_fstat_says_before_the_writer_returns(Hosts { a, .. }: &Hosts<'_>) {
    const FILES: usize = 8;
    const LEN: usize = 2 * MIB;
    for number in 0..FILES {
        let path = a.join(number.to_string());
        let mut log = appender(path.clone(), 0);
        let follower = || {
            let file = open(path.clone());
            let mapping = Mapping::new(&file, LEN);
            move || {
                if let Some(last) = file.metadata().unwrap().len().checked_sub(1) {
                    assert_eq!(mapping.load(last as usize), b'x');
                }
            }
        };
        race(6, follower, || log.write_all(&vec![b'x'; LEN]).unwrap());
        fs::remove_file(path).unwrap();
    }
}

fn a_lock_shows_what_was_stored_in_mappings(Hosts { a, b, .. }: &Hosts<'_>) {
    fs::write(a.join("counter"), [0]).unwrap();
    let mappings = [a, b].map(|dir| Mapping::new(&open(dir.join("counter")), 1));
    let releases: [fn(&File); 3] = [
        |lock| assert!(takes(lock, libc::F_UNLCK, 0, 0)),
        |lock| assert!(takes(lock, libc::F_UNLCK, 0, 1)),
        |lock| drop(lock.try_clone().unwrap()),
    ];

    let mut count: u8 = 0;
    for name in ["counter", "lock"] {
        let locks = [a, b].map(|dir| open(dir.join(name)));
        for release in releases {
            for (lock, mapping) in locks.iter().zip(&mappings) {
                assert!(takes(lock, libc::F_WRLCK, 0, 1));
                assert_eq!(mapping.load(0), count, "under a lock on {name}");
                count += 1;
                mapping.store(0, count);
                release(lock);
            }
        }
    }
}

fn a_lock_shows_the_size_and_pages_of_other_open_files(Hosts { a, b, .. }: &Hosts<'_>) {
    const FAR: u64 = 100_000;
    fs::write(a.join("data"), "old").unwrap();
    let lock = open(b.join("lock"));
    let file = open(b.join("data"));
    let mapping = Mapping::new(&file, MIB);
    assert_eq!(mapping.load(0), b'o');

    open(a.join("data")).write_all_at(b"far", FAR).unwrap();
    flock(&lock, FlockOperation::LockShared).unwrap();
    assert_eq!(mapping.load(FAR as usize), b'f');
    assert_eq!(sendfile(&file, FAR), b"far");
    assert_eq!(read_async(&file, FAR), b"far");

    fs::write(a.join("data"), "new").unwrap();
    flock(&lock, FlockOperation::LockExclusive).unwrap();
    assert_eq!(mapping.load(0), b'n');
    assert_eq!(sendfile(&file, 0), b"new");
    assert_eq!(read_async(&file, 0), b"new");
}

fn a_lock_shows_a_truncation_while_other_locks_are_released(Hosts { a, b, .. }: &Hosts<'_>) {
    const LEN: u64 = 20;
    let remote = open(a.join("file"));
    remote.set_len(LEN).unwrap();
    let file = open(b.join("file"));

    let bystander = || {
        let lock = open(b.join(format!("{:?}", std::thread::current().id())));
        move || assert!(takes(&lock, libc::F_WRLCK, 0, 0) && takes(&lock, libc::F_UNLCK, 0, 0))
    };
    race(2, bystander, || {
        let mapping = Mapping::new(&file, 1);
        for len in (1..LEN).rev() {
            assert_eq!(mapping.load(0), 0);
            remote.set_len(len).unwrap();
            flock(&file, FlockOperation::LockShared).unwrap();
            assert_eq!(rustix::fs::seek(&file, rustix::fs::SeekFrom::End(0)), Ok(len));
        }
    });
}

fn an_open_file_catches_up_without_a_lock(Hosts { a, b, .. }: &Hosts<'_>) {
    let names = ["sent", "mapped", "read"];
    let [sent, mapped, read] = names.map(|name| {
        fs::write(a.join(name), "old").unwrap();
        open(b.join(name))
    });
    let mapping = Mapping::new(&mapped, 1);
    assert_eq!(sendfile(&sent, 0), b"old");
    assert_eq!(mapping.load(0), b'o');

    for (name, bytes) in names.into_iter().zip(["longer", "new", "longer"]) {
        open(a.join(name)).write_all(bytes.as_bytes()).unwrap();
    }
    wait_until("sendfile", || sendfile(&sent, 0) == b"longer");
    wait_until("the mapping", || mapping.load(0) == b'n');
    wait_until("an asynchronous read", || read_async(&read, 3) == b"ger");
}

fn a_mapping_agrees_with_reads_and_writes_of_its_own_host(Hosts { a, .. }: &Hosts<'_>) {
    fs::write(a.join("file"), "...").unwrap();
    let file = open(a.join("file"));
    let mut log = appender(a.join("file"), 0);
    let mapping = Mapping::new(&file, 4);

    mapping.store(0, b'a');
    file.write_all_at(b"b", 1).unwrap();
    assert_eq!(mapping.load(1), b'b');
    log.write_all(b"d").unwrap();
    assert_eq!(mapping.load(3), b'd');
    mapping.store(2, b'c');

    let mut bytes = [0; 4];
    file.read_exact_at(&mut bytes, 0).unwrap();
    assert_eq!(&bytes, b"abcd");
}

fn stores_into_a_mapped_page_undo_no_write_beside_them(Hosts { a, b, .. }: &Hosts<'_>) {
    const LEN: usize = 20;
    fs::write(a.join("file"), [0; LEN]).unwrap();
    let file = open(a.join("file"));
    let storer = || {
        let mapping = Mapping::new(&file, LEN);
        move || {
            mapping.store(0, 1);
            std::thread::sleep(Duration::from_micros(50));
        }
    };

    race(1, storer, || (1..LEN as u64).for_each(|offset| file.write_all_at(&[1], offset).unwrap()));
    file.sync_all().unwrap();
    assert_eq!(fs::read(b.join("file")).unwrap(), [1; LEN]);
}

fn long_asynchronous_writes_land_in_order(Hosts { a, b, .. }: &Hosts<'_>) {
    let bytes = pattern(1, 3 * MIB + 4096);

    for (name, flags) in [("appended", libc::O_APPEND), ("extended", 0)] {
        let flags = flags | libc::O_DIRECT;
        let file =
            File::options().write(true).create_new(true).custom_flags(flags).open(a.join(name)).unwrap();
        let watcher = || {
            let watched = File::open(b.join(name)).unwrap();
            move || {
                let stat = watched.metadata().unwrap();
                assert!(stat.blocks() * 512 >= stat.len(), "the {name} file has a hole");
            }
        };

        race(1, watcher, || assert_eq!(write_async(&file, &bytes).unwrap(), bytes.len()));
        assert!(fs::read(b.join(name)).unwrap() == bytes, "the {name} file differs");
    }
}

fn an_append_over_quota_stores_only_its_beginning(Hosts { rig, name, a, b }: &Hosts<'_>) {
    rig.cluster.ok(&["fs", "quota", "set", "home", "--directory", &format!("/{name}"), "--quota", "1280KiB"]);
    // Its first part fits, and so would its short last one.
    let bytes = pattern(2, 2 * MIB + 4096);

    let mut log = appender(a.join("log"), libc::O_DIRECT);
    assert_eq!(errno(write_async(&log, &bytes)), Errno::DQUOT);
    assert!(bytes.starts_with(&fs::read(b.join("log")).unwrap()));

    log.set_len(0).unwrap();
    let stored = log.write(&bytes).unwrap();
    assert!(stored > 0 && fs::read(b.join("log")).unwrap() == bytes[..stored]);
}

/// Stops the leader, and returns a `dd` that waits for the append of one line. It has the only descriptor of the log.
fn stalled_append(rig: &Rig, log: File, seen_at: &Path) -> Child {
    let mut dd = Command::new("dd")
        .args(["bs=5", "status=none"])
        .stdin(Stdio::piped())
        .stdout(log)
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut input = dd.stdin.take().unwrap();
    let place = || fs::read_to_string(format!("/proc/{}/wchan", dd.id())).unwrap();
    input.write_all(b"head\n").unwrap();
    wait_until("the first line", || fs::read(seen_at).unwrap() == b"head\n" && place().contains("pipe"));

    rig.signal(0, Signal::STOP);
    input.write_all(b"line\n").unwrap();
    wait_for_request_of(dd.id());
    dd
}

fn a_signal_from_outside_the_pid_namespace_repeats_no_append(Hosts { rig, name, b, .. }: &Hosts<'_>) {
    let mut command = Command::new("unshare");
    command.args(["--pid", "--kill-child"]).arg(rig.cluster.command(&[]).get_program());
    command.env("DRYSTONE_CLUSTER", rig.cluster.fleet.cluster_flag());
    let contained = Mounted::by(command, "home", rig.cluster.dir.path().join("contained"), &[]);

    let mut dd = stalled_append(rig, appender(contained.at(name).join("log"), 0), &b.join("log"));
    // `dd` handles this signal, and repeats a write after `EINTR`. The pause gives the mount time to answer that.
    kill_process(Pid::from_child(&dd), Signal::USR1).unwrap();
    std::thread::sleep(Duration::from_millis(400));
    rig.signal(0, Signal::CONT);

    assert!(dd.wait().unwrap().success());
    assert_eq!(text(b.join("log")), "head\nline\n");
}

fn a_killed_holders_write_does_not_land_under_the_next_lock(Hosts { rig, a, b, .. }: &Hosts<'_>) {
    let log = appender(a.join("log"), 0);
    let next = open(b.join("log"));
    flock(&log, FlockOperation::LockExclusive).unwrap();

    let mut dd = stalled_append(rig, log, &b.join("log"));
    dd.kill().unwrap();
    dd.wait().unwrap();
    rig.signal(0, Signal::CONT);

    flock(&next, FlockOperation::LockExclusive).unwrap();
    let found = std::io::read_to_string(&next).unwrap();
    appender(b.join("log"), 0).write_all(b"next\n").unwrap();
    assert_eq!(text(a.join("log")), found + "next\n");
}

fn what_is_held_without_an_open_outlives_its_name(Hosts { a, b, .. }: &Hosts<'_>) {
    rustix::fs::mknodat(CWD, a.join("fifo"), FileType::Fifo, Mode::RWXU, 0).unwrap();
    fs::create_dir(a.join("dir")).unwrap();
    let fifo = open(a.join("fifo"));
    let dir = File::open(a.join("dir")).unwrap();

    fs::remove_file(b.join("fifo")).unwrap();
    fs::remove_dir(b.join("dir")).unwrap();
    // The leader alone can list extended attributes.
    wait_until("the leader to drop the inode", || rustix::fs::flistxattr(&fifo, &mut [0_u8; 16]).is_err());

    let stat = fifo.metadata().unwrap();
    assert!(stat.file_type().is_fifo() && stat.nlink() == 0);
    assert_eq!(dir.metadata().unwrap().nlink(), 0);
    assert_eq!(rustix::fs::openat(&dir, "new", OFlags::CREATE, Mode::RWXU).unwrap_err(), Errno::NOENT);
}

#[test]
fn a_mount_that_is_killed_during_a_notification_ends_and_fails_its_requests() {
    let rig = Rig::small(1);
    let mut mount = Mounted::new(&rig.cluster, "home", "a", &[]);
    fs::write(mount.at("file"), [1; 4096]).unwrap();

    // The release of the lock writes the page back.
    let script = "import fcntl, mmap, sys
file = open(sys.argv[1], 'r+b'); fcntl.flock(file, fcntl.LOCK_EX)
page = mmap.mmap(file.fileno(), 0); page[0] = 2
print(flush=True); input(); page[0] = 3; fcntl.flock(file, fcntl.LOCK_UN)";
    let mut command = Command::new("python3");
    command.args(["-c", script]).arg(mount.at("file"));
    let mut program =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    program.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();

    rig.signal(0, Signal::STOP);
    program.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
    wait_until("a notification that waits for the page", || {
        let mut threads = fs::read_dir(format!("/proc/{}/task", mount.process.id())).unwrap().flatten();
        threads.any(|thread| {
            fs::read_to_string(thread.path().join("stat")).is_ok_and(|stat| stat.contains("(notify) D"))
        })
    });

    mount.signal(Signal::KILL);
    let ended = catch_unwind(AssertUnwindSafe(|| mount.ends()));
    Command::new("umount").args(["--force", "--no-canonicalize"]).arg(&mount.path).output().unwrap();
    assert!(!program.wait().unwrap().success());
    assert!(ended.is_ok(), "the killed process lives on");
}

/// The kernel cuts each append into one request that is too long for a buffer, and one that is not.
#[test]
fn the_end_of_a_long_append_is_not_buffered_ahead_of_its_middle() {
    let rig = Rig::small(1);
    let mount = Mounted::new(&rig.cluster, "home", "a", WRITE_BACK);
    let data = pattern(1, MIB + 40_000);

    for round in 0..10 {
        let path = mount.at(round.to_string());
        let mut log = appender(path.clone(), 0);
        log.write_all(b">").unwrap();

        // A read sends what is buffered.
        let reader = File::open(&path).unwrap();
        race(
            2,
            || || reader.read_exact_at(&mut [0], 0).unwrap(),
            || assert_eq!(write_async(&log, &data).unwrap(), data.len()),
        );
        assert!(fs::read(&path).unwrap()[1..] == data, "round {round}");
        fs::remove_file(path).unwrap();
    }
}
