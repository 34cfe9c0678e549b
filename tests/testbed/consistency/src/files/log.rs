//! Writers append to a log and rotate it, while followers read it as `tail -F` does.

use super::Workdir;
use super::access::{self, ReadBy};
use crate::finding::Checked;
use crate::history::{Evidence, History, Time, lock};
use crate::judge::log::{self, Contents, Inode, Op};
use crate::kernel::{close, retry};
use crate::record::Bytes;
use crate::stage::Client;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::sync::{Condvar, Mutex};
use std::time::Duration;

const LOG: &str = "log";
/// Pause while a rotation has left the log without a file.
const RETRY_MS: u64 = 20;
/// How often a waiting follower looks whether another client has failed.
const WAKE: Duration = Duration::from_millis(200);
const LINE_BYTES_MAX: u64 = 200;
const ATOMIC_BYTES_MAX: u64 = 1020 << 10;
/// Several of the kernel's largest requests.
const LONG_BYTES_MAX: u64 = 3 << 20;

struct Plan {
    /// Otherwise only the first host appends.
    all_hosts_append: bool,
    steps: u64,
    appends_per_step: u64,
    /// Without it, records have the usual mixture of lengths.
    record_bytes_max: Option<u64>,
    rotates: bool,
    followers_per_host: usize,
    /// Otherwise the followers start when the writers are done.
    is_followed_live: bool,
}

/// Bursts of short lines, and followers that share their host's page cache.
pub(super) fn follow(dir: &Workdir<'_>) -> Checked<Evidence> {
    let plan = Plan {
        all_hosts_append: false,
        steps: 15,
        appends_per_step: 10,
        record_bytes_max: Some(LINE_BYTES_MAX),
        rotates: false,
        followers_per_host: 3,
        is_followed_live: true,
    };
    run(dir, plan)
}

pub(super) fn rotate(dir: &Workdir<'_>) -> Checked<Evidence> {
    let plan = Plan {
        all_hosts_append: dir.promises.atomic_appends,
        steps: 40,
        appends_per_step: 1,
        // An NFS client may send the pages of a longer record in any order.
        record_bytes_max: (!dir.promises.atomic_appends).then_some(LINE_BYTES_MAX),
        rotates: true,
        followers_per_host: 1,
        is_followed_live: true,
    };
    run(dir, plan)
}

/// All hosts make appends up to the longest that is atomic.
pub(super) fn atomic_append(dir: &Workdir<'_>) -> Checked<Evidence> {
    let plan = Plan {
        all_hosts_append: true,
        steps: 2,
        appends_per_step: 2,
        record_bytes_max: Some(ATOMIC_BYTES_MAX),
        rotates: false,
        followers_per_host: 1,
        is_followed_live: false,
    };
    run(dir, plan)
}

/// Such appends are not atomic, but those of a lone writer must keep their order.
pub(super) fn long_append(dir: &Workdir<'_>) -> Checked<Evidence> {
    let plan = Plan {
        all_hosts_append: false,
        steps: 5,
        appends_per_step: 1,
        record_bytes_max: Some(LONG_BYTES_MAX),
        rotates: false,
        followers_per_host: 1,
        is_followed_live: dir.promises.fresh_reads,
    };
    run(dir, plan)
}

#[derive(Clone, Copy)]
struct Progress {
    appends_begun: u64,
    writers_left: usize,
}

struct Log<'a> {
    dir: &'a Workdir<'a>,
    plan: Plan,
    history: History<Op>,
    /// Followers wake when an append begins. So they race with it, and cost nothing in between.
    progress: Mutex<Progress>,
    progressed: Condvar,
}

struct Opened {
    file: File,
    inode: Inode,
    since: Time,
}

fn inode_of(file: &File) -> std::io::Result<Inode> {
    Ok(Inode(retry(|| file.metadata())?.ino()))
}

fn run(dir: &Workdir<'_>, plan: Plan) -> Checked<Evidence> {
    let hosts = dir.stage.round.hosts;
    let writers = if plan.all_hosts_append { hosts } else { 1 };
    let progress = Mutex::new(Progress { appends_begun: 0, writers_left: writers });
    let shared = Log { dir, plan, history: History::new(), progress, progressed: Condvar::new() };
    access::create(&dir.path(&dir.stage.client(0), LOG))?;

    dir.run(1 + shared.plan.followers_per_host, |client| match client.index {
        index if index < writers => shared.write(client),
        index if index < hosts => Ok(()),
        _ => shared.follow(client),
    })?;

    let mut last = dir.stage.client(hosts - 1);
    let mut contents = Contents::new();
    for name in access::sorted_names(&dir.path(&last, ""))? {
        let file = access::open(&dir.path(&last, name))?;
        contents.insert(inode_of(&file)?, access::read_all(&mut last, &file)?);
    }
    log::judge(&shared.history.into_events(), &contents)
}

impl Log<'_> {
    fn open(&self, client: &mut Client<'_>, options: &OpenOptions) -> Checked<Opened> {
        loop {
            let since = client.now();
            if let Some(file) = access::if_found(options.open(self.dir.path(client, LOG)))? {
                let inode = inode_of(&file)?;
                client.note(&self.history, since, Op::Opened(inode));
                return Ok(Opened { file, inode, since });
            }
            client.wait(RETRY_MS)?;
        }
    }

    fn announce(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut lock(&self.progress));
        self.progressed.notify_all();
    }

    fn write(&self, client: &mut Client<'_>) -> Checked {
        let mut options = File::options();
        options.append(true).create(true);
        let mut opened = self.open(client, &options)?;

        client.repeat(self.plan.steps, |client| {
            let rotates = self.plan.rotates && client.index == 0 && client.one_in(6);
            if rotates {
                let begin = client.now();
                let archive = self.dir.path(client, format!("{LOG}.{}", client.round().next_id()));
                access::rename(&self.dir.path(client, LOG), &archive)?;
                client.note(&self.history, begin, Op::Rotated(opened.inode));
            }
            if rotates || client.one_in(4) {
                opened = self.open(client, &options)?;
            }

            (0..self.plan.appends_per_step).try_for_each(|_| self.append(client, &opened))
        })?;

        self.announce(|progress| progress.writers_left -= 1);
        Ok(())
    }

    fn append(&self, client: &mut Client<'_>, opened: &Opened) -> Checked {
        let record = match self.plan.record_bytes_max {
            Some(len_max) => client.new_record_up_to(len_max),
            None => client.new_record(),
        };
        self.announce(|progress| progress.appends_begun += 1);

        let begin = client.now();
        if self.needs_direct_io() {
            access::append_page_by_page(client, &opened.file, record)?;
        } else {
            access::append(client, &opened.file, record)?;
        }

        if !self.dir.promises.fresh_reads {
            opened.file.sync_data()?;
        } else if !self.dir.promises.write_through {
            close(opened.file.try_clone()?)?;
        }
        client.note(&self.history, begin, Op::Appended(opened.inode, record));
        Ok(())
    }

    fn wait_for_writers(&self, client: &Client<'_>, appends_seen: u64) -> Checked<Progress> {
        loop {
            client.wait(0)?;
            let progress = lock(&self.progress);
            if progress.writers_left == 0
                || (self.plan.is_followed_live && progress.appends_begun > appends_seen)
            {
                return Ok(*progress);
            }
            drop(self.progressed.wait_timeout(progress, WAKE));
        }
    }

    /// With any server, the page cache of Linux's NFS client can give zeroes at the end of a file that another host is extending.
    fn needs_direct_io(&self) -> bool {
        self.plan.is_followed_live && !self.dir.promises.fresh_reads
    }

    fn follow(&self, client: &mut Client<'_>) -> Checked {
        let mut options = File::options();
        options.read(true);
        if self.needs_direct_io() {
            options.custom_flags(libc::O_DIRECT);
        }

        let mut opened = self.open(client, &options)?;
        let mut offset = 0;
        let mut appends_seen = 0;

        loop {
            let progress = self.wait_for_writers(client, appends_seen)?;
            appends_seen = progress.appends_begun;

            let is_last = progress.writers_left == 0;
            if is_last || client.one_in(8) {
                let previous = std::mem::replace(&mut opened, self.open(client, &options)?);
                if previous.inode != opened.inode {
                    self.read_to_end(client, &previous, offset)?;
                    offset = 0;
                }
            }

            offset = self.read_to_end(client, &opened, offset)?;
            if is_last {
                return Ok(());
            }
        }
    }

    /// Returns the offset of the end.
    fn read_to_end(&self, client: &mut Client<'_>, opened: &Opened, mut offset: usize) -> Checked<usize> {
        let file = opened.inode;
        let mmap_weight = u32::from(!self.needs_direct_io());
        loop {
            let by = client.rng.weighted(
                (3, ReadBy::Pread),
                &[(1, ReadBy::Ring), (1, ReadBy::Sendfile), (mmap_weight, ReadBy::Mmap)],
            );
            client.remark(by);

            let begin = client.now();
            // The kernel may end these at the size that it knows, which `fstat` brings up to date.
            let mut may_lag = matches!(by, ReadBy::Ring | ReadBy::Sendfile);
            if may_lag && client.rng.coin() {
                retry(|| opened.file.metadata())?;
                may_lag = false;
            }

            let bytes = access::read_at(&opened.file, offset, by)?;
            let len = bytes.len();
            if len == 0 {
                let is_fresh = self.needs_direct_io() || (self.dir.promises.fresh_reads && !may_lag);
                let fresh_at = if is_fresh { begin } else { opened.since };
                client.note(&self.history, begin, Op::End { file, offset, fresh_at });
                return Ok(offset);
            }

            client.note(&self.history, begin, Op::Read { file, offset, bytes: Bytes(bytes) });
            offset += len;
        }
    }
}
