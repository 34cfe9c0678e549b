//! All hosts add to one counter under a lock.

use super::{Workdir, access};
use crate::finding::Checked;
use crate::history::{Evidence, History};
use crate::judge::locks::{self, Held};
use crate::kernel::{fcntl_lock, retry};
use crate::record::Record;
use crate::stage::Client;
use rustix::fs::{FlockOperation, flock};
use std::fs::File;
use std::io::ErrorKind;

const STEPS: u64 = 12;
const EVEN_SEEDS: u64 = 0;
const ODD_SEEDS: u64 = 1;
const COUNTER: &str = "counter";
const LOCK: &str = "lock";
/// Pause between two attempts to make a lock file.
const RETRY_MS: u64 = 50;
/// The counter's file grows by this much at every third addition. The others change its contents, but not its size.
const GROWTH_BYTES: usize = 1500;

#[derive(Clone, Copy, Debug)]
enum LockApi {
    Flock,
    Posix,
    OpenFileDescription,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Shared,
    Exclusive,
    Unlocked,
}

/// The calls by which programs make a lock file.
#[derive(Clone, Copy, Debug)]
enum LockFile {
    CreateExclusive,
    Link,
    Symlink,
    Mkdir,
}

impl LockApi {
    /// On a local file system `flock` does not conflict with the others, so all clients of a workload use one family. The two
    /// workloads swap families from round to round.
    fn draw(client: &mut Client<'_>, flock_parity: u64) -> Self {
        if client.round().seed % 2 == flock_parity {
            Self::Flock
        } else {
            client.pick(&[Self::Posix, Self::OpenFileDescription])
        }
    }

    fn set(self, file: &File, mode: Mode) -> std::io::Result<()> {
        let (operation, kind) = match mode {
            Mode::Shared => (FlockOperation::LockShared, libc::F_RDLCK),
            Mode::Exclusive => (FlockOperation::LockExclusive, libc::F_WRLCK),
            Mode::Unlocked => (FlockOperation::Unlock, libc::F_UNLCK),
        };
        match self {
            Self::Flock => retry(|| flock(file, operation)),
            Self::Posix => retry(|| fcntl_lock(file, libc::F_SETLKW, kind)),
            Self::OpenFileDescription => retry(|| fcntl_lock(file, libc::F_OFD_SETLKW, kind)),
        }
    }
}

fn record_of(counter: u32) -> Record {
    Record { id: counter, len: GROWTH_BYTES * (1 + counter as usize / 3) }
}

fn draw_mode(client: &mut Client<'_>) -> Mode {
    if client.one_in(4) { Mode::Shared } else { Mode::Exclusive }
}

fn run(
    dir: &Workdir<'_>,
    program: impl Fn(&mut Client<'_>, &History<Held>) -> Checked + Sync,
) -> Checked<Evidence> {
    let history = History::new();
    let mut first = dir.stage.client(0);
    let path = dir.path(&first, COUNTER);
    access::write_file(&mut first, &path, record_of(0))?;

    dir.run(1, |client| program(client, &history))?;

    use_saved(dir, &mut first, &history, Mode::Shared)?;
    locks::judge(&history.into_events())
}

/// As a database does: the file stays open, and only the lock makes a host's cache valid.
pub(super) fn in_place(dir: &Workdir<'_>) -> Checked<Evidence> {
    run(dir, |client, history| {
        let file = access::open_to_write(&dir.path(client, COUNTER))?;
        client.repeat(2 * STEPS, |client| {
            let api = LockApi::draw(client, EVEN_SEEDS);
            let mode = draw_mode(client);
            client.remark(api);
            api.set(&file, mode)?;

            let begin = client.now();
            let counter_read = Record::decode(access::read_all(client, &file)?)?.id;
            let is_exclusive = mode == Mode::Exclusive;
            if is_exclusive {
                access::write_at(client, &file, 0, record_of(counter_read + 1))?;
            }
            client.note(history, begin, Held { is_exclusive, counter_read });

            Ok(api.set(&file, Mode::Unlocked)?)
        })
    })
}

/// The lock is on a file of its own.
pub(super) fn saved_under_lock(dir: &Workdir<'_>) -> Checked<Evidence> {
    run(dir, |client, history| {
        client.repeat(STEPS, |client| {
            let api = LockApi::draw(client, ODD_SEEDS);
            let mode = draw_mode(client);
            client.remark(api);
            let file = access::create(&dir.path(client, LOCK))?;
            api.set(&file, mode)?;

            use_saved(dir, client, history, mode)?;

            // Otherwise closing the file releases the lock.
            if client.rng.coin() {
                api.set(&file, Mode::Unlocked)?;
            }
            Ok(())
        })
    })
}

/// The lock is the existence of a name, as in git and in mailboxes.
pub(super) fn saved_under_lock_file(dir: &Workdir<'_>) -> Checked<Evidence> {
    run(dir, |client, history| {
        let lock = dir.path(client, LOCK);
        let own = dir.path(client, format!("owner{}", client.index));
        access::create(&own)?;

        client.repeat(STEPS, |client| {
            let kind =
                client.pick(&[LockFile::CreateExclusive, LockFile::Link, LockFile::Symlink, LockFile::Mkdir]);
            client.remark(kind);
            let take = || match kind {
                LockFile::CreateExclusive => File::create_new(&lock).map(drop),
                LockFile::Link => std::fs::hard_link(&own, &lock),
                LockFile::Symlink => std::os::unix::fs::symlink("owner", &lock),
                LockFile::Mkdir => std::fs::create_dir(&lock),
            };
            loop {
                match retry(take) {
                    Err(error) if error.kind() == ErrorKind::AlreadyExists => client.wait(RETRY_MS)?,
                    result => break result?,
                }
            }

            use_saved(dir, client, history, Mode::Exclusive)?;

            match kind {
                LockFile::Mkdir => retry(|| std::fs::remove_dir(&lock))?,
                _ => access::unlink(&lock)?,
            }
            Ok(())
        })
    })
}

/// Reads the counter. An exclusive holder saves the next value as editors do: the old file becomes a backup, and a new one takes its name.
fn use_saved(dir: &Workdir<'_>, client: &mut Client<'_>, history: &History<Held>, mode: Mode) -> Checked {
    let begin = client.now();
    let path = dir.path(client, COUNTER);
    let bytes = access::read_all(client, &access::open(&path)?)?;
    let counter_read = Record::decode(bytes)?.id;

    let is_exclusive = mode == Mode::Exclusive;
    if is_exclusive {
        let draft = dir.path(client, "draft");
        access::write_file(client, &draft, record_of(counter_read + 1))?;
        access::rename(&path, &dir.path(client, "backup"))?;
        access::rename(&draft, &path)?;
    }

    client.note(history, begin, Held { is_exclusive, counter_read });
    Ok(())
}
