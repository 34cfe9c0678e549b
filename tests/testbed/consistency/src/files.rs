//! Workloads on mounts of one file system.

pub mod access;
pub mod admin;
mod counter;
mod crash;
mod listing;
mod log;
mod maildir;
pub mod promises;
mod quota;
mod save;
mod snapshot;
pub mod targets;
mod truncate;
mod turns;
mod warm;

use crate::finding::Checked;
use crate::history::Evidence;
use crate::kernel::SignalTimer;
use crate::runner::Workload;
use crate::stage::{Client, Stage};
use admin::Admin;
use promises::Promises;
use std::path::{Path, PathBuf};

/// A workload's own directory, as each host sees it.
pub struct Workdir<'a> {
    pub stage: &'a Stage,
    pub paths: Vec<PathBuf>,
    pub promises: Promises,
}

type Program = fn(&Workdir<'_>) -> Checked<Evidence>;

/// Those that an application could rely on, given these promises.
fn workloads(mounts: &[PathBuf], promises: Promises, admin: Option<Admin>, seed: u64) -> Vec<Workload> {
    let mut all = Vec::new();
    let mut add =
        |name, program: Program| all.push(workload(name, mounts, promises, seed, move |dir| program(&dir)));

    add("turns", turns::run);
    add("follow", log::follow);
    add("long-append", log::long_append);
    add("maildir", maildir::run);
    add("listing", listing::run);
    add("truncate", truncate::run);
    if promises.fresh_names {
        add("save", save::run);
        add("rotate", log::rotate);
        add("lock-file", counter::saved_under_lock_file);
    }
    if promises.fresh_names && promises.fresh_reads {
        add("warm", warm::run);
    }
    if promises.atomic_appends {
        add("atomic-append", log::atomic_append);
    }
    if promises.locks {
        add("lock-in-place", counter::in_place);
    }
    if promises.locks && promises.fresh_names {
        add("lock-and-save", counter::saved_under_lock);
    }
    if let Some(admin) = admin {
        let copy = admin.clone();
        all.push(workload("quota", mounts, promises, seed, move |dir| quota::run(&dir, &copy)));
        all.push(workload("snapshot", mounts, promises, seed, move |dir| snapshot::run(&dir, &admin)));
    }
    all
}

/// Gives a program a new directory.
pub fn workload(
    name: &'static str,
    mounts: &[PathBuf],
    promises: Promises,
    seed: u64,
    program: impl FnOnce(Workdir<'_>) -> Checked<Evidence> + Send + 'static,
) -> Workload {
    let paths = mounts.iter().map(|mount| mount.join(format!("{name}-{seed}"))).collect();
    let program = Box::new(move |stage: &Stage| {
        let dir = Workdir { stage, paths, promises };
        dir.create_dir("")?;
        program(dir)
    });
    Workload { name, program }
}

impl Workdir<'_> {
    pub fn path(&self, client: &Client<'_>, name: impl AsRef<Path>) -> PathBuf {
        self.paths[client.host].join(name)
    }

    fn path_on_next_host(&self, client: &Client<'_>, name: impl AsRef<Path>) -> PathBuf {
        self.paths[(client.host + 1) % self.paths.len()].join(name)
    }

    /// Runs this many clients on each host. All of them get signals.
    fn run(&self, per_host: usize, program: impl Fn(&mut Client<'_>) -> Checked + Sync) -> Checked {
        self.stage.run(per_host, |client| {
            let _timer = SignalTimer::start()?;
            program(client)
        })
    }

    fn create_dir(&self, name: &str) -> std::io::Result<()> {
        access::create_dir(&self.paths[0].join(name))
    }
}
