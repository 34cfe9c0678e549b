//! Checks what several clients see at once, through the real kernel, while leaders are killed (docs/internals/consistency.md).
//!
//! `files`, `partition` and `s3` have the workloads, `runner` and `stage` run them, and `judge` decides whether their histories are allowed.

mod files;
mod finding;
mod history;
mod judge;
mod kernel;
mod partition;
mod record;
mod round;
mod runner;
mod s3;
mod stage;
mod tally;

use clap::{Parser, Subcommand};
use files::admin::Admin;
use files::promises::{Promises, Protocol};
use files::targets::{FILE_SYSTEM, Fuse, Given, Local};
use finding::{Anomaly, Checked};
use partition::targets::{PartitionedFuse, PartitionedGiven};
use runner::{Report, Target};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use support_os::deadline::{Deadline, wall_ms};
use tally::Tally;

/// Rounds that are added when the scheduler has kept the clients of a workload apart.
const EXTRA_ROUNDS_MAX: u64 = 5;

/// Runs seeded programs on several mounts or gateways at once, and judges their history.
#[derive(Parser)]
#[command(name = "consistency")]
struct Cli {
    #[command(subcommand)]
    subject: Subject,
    /// The first round's seed; each further round takes the next [default: a fresh one]
    #[arg(long, global = true)]
    seed: Option<u64>,
    /// Run at least this many rounds
    #[arg(long, global = true, default_value_t = 2)]
    rounds: u64,
    /// Begin further rounds for this long
    #[arg(long = "for", global = true, value_name = "SECONDS", default_value_t = 0)]
    seconds: u64,
    /// Run only these workloads
    #[arg(long, global = true, value_name = "NAME", value_delimiter = ',')]
    only: Vec<String>,
    /// The length of each partition [default: 1 to 120, by the seed]
    #[arg(long, global = true, value_name = "SECONDS")]
    cut: Option<u64>,
    /// Continue after a round with findings
    #[arg(long, global = true)]
    keep_going: bool,
    /// Where the histories of findings are written
    #[arg(long, global = true, value_name = "DIR", default_value_os_t = std::env::temp_dir())]
    histories: PathBuf,
    /// The program to check [default: the one beside this program]
    #[arg(long, global = true, value_name = "FILE")]
    drystone: Option<PathBuf>,
}

#[derive(Subcommand)]
enum Subject {
    /// A directory in TMPDIR, to show that the judges accept a correct file system
    Local,
    /// Three FUSE mounts of a cluster that is started for them; needs root
    Fuse {
        /// Mount with -o writeback
        #[arg(long)]
        writeback: bool,
    },
    /// FUSE mounts on two hosts, one of which is cut off in each round; needs root
    Partition {
        /// Mount with -o writeback
        #[arg(long)]
        writeback: bool,
    },
    /// Two S3 gateways of a cluster that is started for them
    S3,
    /// Existing mounts of one file system
    Mounted {
        /// Whose promises apply
        #[arg(long)]
        protocol: Protocol,
        /// The mounts cache names, as NFS does without lookupcache=none
        #[arg(long)]
        cached_names: bool,
        /// A bash command that kills the leader's service and starts it again
        #[arg(long, value_name = "COMMAND")]
        failover: String,
        /// A bash command that stands for `drystone`; adds quotas and snapshots
        #[arg(long, value_name = "COMMAND")]
        admin: Option<String>,
        /// The file system's name, for --admin
        #[arg(long, value_name = "NAME", default_value = FILE_SYSTEM)]
        file_system: String,
        /// Run partitions: a bash command that takes `down` or `up` for the first mount's network
        #[arg(long, value_name = "COMMAND", requires = "admin")]
        link: Option<String>,
        /// The same directory on each mount
        #[arg(required = true, num_args = 2..)]
        dirs: Vec<PathBuf>,
    },
}

impl Subject {
    fn start(&self, seed: u64, cut_s: Option<u64>) -> Checked<Box<dyn Target>> {
        Ok(match self {
            Self::Local => Box::new(Local::new()?),
            Self::Fuse { writeback } => Box::new(Fuse::start(*writeback)),
            Self::Partition { writeback } => Box::new(PartitionedFuse::start(*writeback, seed, cut_s)?),
            Self::S3 => Box::new(s3::Store::start()),
            Self::Mounted { protocol, cached_names, failover, admin, file_system, link, dirs } => {
                let admin = admin.clone().map(|command| Admin { command, file_system: file_system.clone() });
                let given = Given {
                    mounts: dirs.clone(),
                    promises: Promises { fresh_names: !cached_names, ..protocol.promises() },
                    failover_command: failover.clone(),
                    admin: admin.clone(),
                };
                match admin.zip(link.as_ref()) {
                    Some((admin, link)) => Box::new(PartitionedGiven::new(given, admin, link, seed, cut_s)),
                    None => Box::new(given),
                }
            }
        })
    }
}

fn main() -> ExitCode {
    let mut tally = Tally::default();
    let result = run(&Cli::parse(), &mut tally);
    println!("{}", tally.text());

    if let Err(finding) = &result {
        println!("{finding}");
    }
    if result.is_err() || tally.has_findings() {
        println!("consistency: FAILED");
        return ExitCode::FAILURE;
    }

    println!("consistency: ok");
    ExitCode::SUCCESS
}

fn run(cli: &Cli, tally: &mut Tally) -> Checked {
    if matches!(cli.subject, Subject::Fuse { .. } | Subject::Partition { .. } | Subject::S3) {
        let beside = std::env::current_exe()?.with_file_name("drystone");
        testbed_system::choose_binary(cli.drystone.clone().unwrap_or(beside));
    }

    let stop = cli_output::stop_on_signals()?;
    let first_seed = cli.seed.unwrap_or_else(wall_ms);
    let deadline = Deadline::after(Duration::from_secs(cli.seconds));
    println!("consistency: from seed {first_seed}");

    let mut target = cli.subject.start(first_seed, cli.cut)?;
    while wants_round(cli, tally, deadline) {
        let seed = first_seed.wrapping_add(tally.rounds);
        if tally.rounds > 0 && tally.rounds.is_multiple_of(target.rounds()) {
            target.check_volume();
            drop(target);
            target = cli.subject.start(seed, cli.cut)?;
        }

        let mut workloads = target.workloads(seed);
        if let Some(name) = cli.only.iter().find(|name| workloads.iter().all(|it| it.name != *name)) {
            return Anomaly::Inconclusive.found(format!("there is no workload '{name}' here"));
        }
        workloads.retain(|it| cli.only.is_empty() || cli.only.iter().any(|name| name == it.name));

        let report = runner::run(target.as_mut(), workloads, seed, &stop)?;
        tally.add(&report);
        print_findings(cli, seed, &report)?;
    }

    if tally.has_findings() {
        return Ok(());
    }
    target.check_volume();
    tally.require_evidence()
}

fn wants_round(cli: &Cli, tally: &Tally, deadline: Deadline) -> bool {
    let is_planned = tally.rounds < cli.rounds || !deadline.passed();
    if tally.has_findings() {
        return is_planned && cli.keep_going;
    }
    is_planned || (tally.require_evidence().is_err() && tally.rounds - cli.rounds < EXTRA_ROUNDS_MAX)
}

fn print_findings(cli: &Cli, seed: u64, report: &Report) -> Checked {
    for verdict in &report.verdicts {
        let Err(finding) = &verdict.result else { continue };
        let path = cli.histories.join(format!("consistency-{}-{seed}.txt", verdict.workload));
        println!("{}, seed {seed}: {finding}\n  history: {}", verdict.workload, path.display());

        let kill =
            report.killed_at.map(|time| format!("The failover began at {time:.6?}.\n")).unwrap_or_default();
        std::fs::create_dir_all(&cli.histories)?;
        std::fs::write(path, format!("{finding}\n{kill}\n{}\n", verdict.trace.join("\n")))?;
    }
    Ok(())
}
