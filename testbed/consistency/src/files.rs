//! Workloads on mounts of one file system.

mod access;
mod counter;
mod crash;
mod listing;
mod log;
mod maildir;
pub mod promises;
mod save;
pub mod targets;
mod turns;
mod warm;

use crate::finding::Checked;
use crate::history::Evidence;
use crate::kernel::{SignalTimer, retry};
use crate::runner::Workload;
use crate::stage::{Client, Stage};
use promises::Promises;
use std::path::{Path, PathBuf};

/// A workload's own directory, as each host sees it.
struct Workdir<'a> {
    stage: &'a Stage,
    paths: Vec<PathBuf>,
    promises: Promises,
}

type Program = fn(&Workdir<'_>) -> Checked<Evidence>;

/// Those that an application could rely on, given these promises.
fn workloads(mounts: &[PathBuf], promises: Promises, seed: u64) -> Vec<Workload> {
    let mut all = Vec::new();
    let mut add = |name: &'static str, program: Program| {
        let paths = mounts.iter().map(|mount| mount.join(format!("{name}-{seed}"))).collect();
        let program = Box::new(move |stage: &Stage| {
            let dir = Workdir { stage, paths, promises };
            dir.create_dir("")?;
            program(&dir)
        });
        all.push(Workload { name, program });
    };

    add("turns", turns::run);
    add("follow", log::follow);
    add("long-append", log::long_append);
    add("maildir", maildir::run);
    add("listing", listing::run);
    if promises.fresh_names {
        add("save", save::run);
        add("rotate", log::rotate);
        add("lock-file", counter::saved_under_lock_file);
    }
    if promises.fresh_names && promises.fresh_reads {
        add("warm", warm::run);
    }
    if promises.locks {
        add("lock-in-place", counter::in_place);
    }
    if promises.locks && promises.fresh_names {
        add("lock-and-save", counter::saved_under_lock);
    }
    all
}

impl Workdir<'_> {
    fn path(&self, client: &Client<'_>, name: impl AsRef<Path>) -> PathBuf {
        self.paths[client.host].join(name)
    }

    /// Runs this many clients on each host. All of them get signals.
    fn run(&self, per_host: usize, program: impl Fn(&mut Client<'_>) -> Checked + Sync) -> Checked {
        self.stage.run(per_host, |client| {
            let _timer = SignalTimer::start()?;
            program(client)
        })
    }

    fn create_dir(&self, name: &str) -> std::io::Result<()> {
        retry(|| std::fs::create_dir(self.paths[0].join(name)))
    }
}
