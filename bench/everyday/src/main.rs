//! Everyday work on FUSE mounts: its time beside MooseFS's, and what it costs in requests, commits and bytes.
//!
//! `work` has the rows, `systems` starts what they run on, and `compare` and `count` measure them.

#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "it fails by panicking, as the rigs that it uses do")]

mod compare;
mod count;
mod systems;
mod work;

use clap::{Parser, Subcommand};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::process::wait_for_exit;
use systems::System;
use work::Work;

const SIGNAL_POLL: Duration = Duration::from_millis(100);

/// Measures everyday work on mounted file systems with three copies. Needs root, and 4 GB in --dir.
#[derive(Parser)]
#[command(name = "everyday")]
struct Cli {
    #[command(subcommand)]
    task: Task,
    /// Only rows whose name contains one of these
    #[arg(long, global = true, value_delimiter = ',')]
    only: Vec<String>,
    /// A tenth of the work: to see that it runs, not to quote
    #[arg(long, global = true)]
    quick: bool,
    /// Where the disks' files are made
    #[arg(long, global = true, default_value = "/var/tmp")]
    dir: PathBuf,
    /// The program to measure [default: the one beside this program]
    #[arg(long, global = true, value_name = "FILE")]
    drystone: Option<PathBuf>,
    /// Work in this directory (this program starts itself with it, in new namespaces)
    #[arg(long, global = true, hide = true)]
    scratch: Option<PathBuf>,
}

#[derive(Subcommand)]
enum Task {
    /// Time each row on each system
    Compare {
        /// The systems, which take turns in each run
        #[arg(long, value_delimiter = ',', default_value = "moosefs,baseline,default,writeback,local")]
        systems: Vec<System>,
        /// The program of the baseline's nodes, service and mounts [default: the measured one, with -o nocache]
        #[arg(long, value_name = "FILE")]
        against: Option<PathBuf>,
        /// Runs of each row; the median counts
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
        runs: u32,
        /// Ignored: it lets `make bench-files` take the same flags as the other comparisons
        #[arg(long, hide = true)]
        seconds: Option<u32>,
    },
    /// Count requests, commits and bytes to the disks, and fail if they exceed their limits
    Count,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let has_passed = match &cli.scratch {
        Some(scratch) => run(&cli, scratch),
        None => run_in_namespaces(&cli.dir),
    };
    if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// No server is reachable from outside, and none of them or their mounts outlives the run.
fn run_in_namespaces(dir: &Path) -> bool {
    let stop = cli_output::stop_on_signals().unwrap();
    let scratch = tempfile::Builder::new().prefix("drystone-bench-").tempdir_in(dir).unwrap();

    let mut command = Command::new("unshare");
    command.args(["--net", "--pid", "--mount-proc", "--kill-child"]).arg(std::env::current_exe().unwrap());
    command.args(std::env::args_os().skip(1)).arg("--scratch").arg(scratch.path());
    let mut child = command.spawn().unwrap();
    loop {
        if let Some(status) = wait_for_exit(&mut child, Deadline::after(SIGNAL_POLL)).unwrap() {
            return status.success();
        }
        if stop.is_requested() {
            child.kill().unwrap();
        }
    }
}

fn run(cli: &Cli, scratch: &Path) -> bool {
    let beside = std::env::current_exe().unwrap().with_file_name("drystone");
    testbed_system::choose_binary(cli.drystone.clone().unwrap_or(beside));
    systems::configure_loopback();

    let work = Work::new(scratch, &cli.only, cli.quick);
    if work.rows.is_empty() {
        eprintln!("everyday: no row's name contains '{}'", cli.only.join("' or '"));
        return false;
    }

    match &cli.task {
        Task::Compare { systems, against, runs, .. } => {
            compare::run(&work, systems, against.as_deref(), *runs);
            true
        }
        Task::Count => count::run(&work),
    }
}
