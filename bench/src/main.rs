//! `bench`: Drystone's figures in the one-core setting, printed as a table and written to
//! `target/bench/results.json`.
//!
//! Three single-reactor nodes with disks on tmpfs and fio with our engine share one core, so that the
//! figures are software cost and nothing else; plain fio on a tmpfs file on the same core, in the same
//! minute, is the yardstick R; what the machine's sockets cost is measured beside it (`echo`). `rows` says what
//! is measured and what is to be reached, `setting` makes the cluster and pins everything, `report` prints and
//! writes. `attached` and `front` measure the ways through `drystone attach`, `layers` and `storm` snapshots and clones,
//! `aged` real size and age, `coded` erasure-coded pools, `keys` closed clusters, `files` a file system,
//! `guest` what a virtual machine gets, `hypervisor` the threads of the attach service, `polling` what a node gains by not sleeping,
//! `fairness` two images at once, `cores` hosts of several cores, `full` full slices,
//! `drives` many disks, `scans` the first scan, `rebuild` recovery beside clients.
//! `compare` runs another revision, or Ceph, in turn with this one, and `s3` other stores.
//!
//! This room may know the client, and the parts of `cli` that start nodes and fio. Start reading at `run`.

mod aged;
mod attached;
mod coded;
mod compare;
mod cores;
mod drives;
mod echo;
mod fairness;
mod files;
mod flushless;
mod front;
mod full;
mod guest;
mod hypervisor;
mod keys;
mod latency_log;
mod layers;
mod polling;
mod rebuild;
mod report;
mod rows;
mod s3;
mod scans;
mod setting;
mod storm;

use admin_cluster::Error;
use admin_cluster::scrape::DataCoreCounters;
use clap::Parser;
use demo::fio::{FioResult, Target};
use report::{Measured, Report};
use rows::{PAUSES, ROWS, Row, Way};
use setting::{Build, IMAGE_BYTES, Setting, Shape};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

/// Measures Drystone's figures on one core of this machine.
#[derive(Parser, Debug)]
#[command(
    name = "bench",
    after_help = "Needs fio 3.33 or 3.39 and about 14 GiB free in /dev/shm, and 40 GB in /var/tmp. The rows full-… need root."
)]
struct Args {
    /// One short run of each row instead of five, and small images for layers: to see that it works, not to quote
    #[arg(long)]
    quick: bool,
    /// Runs of each row; the median counts
    #[arg(long)]
    runs: Option<usize>,
    /// Seconds of each fio run
    #[arg(long)]
    seconds: Option<u32>,
    /// Only rows whose name contains one of these
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// The CPU to pin everything to [default: the last one this process may use]
    #[arg(long)]
    cpu: Option<usize>,
    /// Where the disks' files are made: a tmpfs
    #[arg(long, default_value = "/dev/shm")]
    dir: PathBuf,
    /// Where the disks of the rows large-… and disks-… are made
    #[arg(long, default_value = "/var/tmp")]
    large_dir: PathBuf,
    /// Measure the rows fs-… again with this many files, up to a million of them in one directory
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u64).range(..=10_000_000))]
    files: u64,
    /// Compare with the drystone and libdrystone_fio.so in this directory (bench/against builds them)
    #[arg(long, value_name = "DIR")]
    against: Option<PathBuf>,
    /// Compare with the Ceph cluster that these processes make (bench/ceph starts them)
    #[arg(long, value_name = "PID", num_args = 1.., conflicts_with = "against")]
    ceph: Vec<u32>,
    /// Compare this build on epoll with itself on io_uring
    #[arg(long, conflicts_with_all = ["against", "ceph"])]
    without_io_uring: bool,
    /// Be the other end of the round trips measured (this program starts itself with it)
    #[arg(long = echo::FLAG, hide = true)]
    answer_to: Option<SocketAddr>,
    #[command(flatten)]
    s3: s3::Flags,
}

fn main() -> ExitCode {
    match run(&Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            cli_output::report(&error);
            ExitCode::FAILURE
        }
    }
}

fn run(args: &Args) -> Result<(), Error> {
    if let Some(to) = args.answer_to {
        return echo::answer(to);
    }
    let runs = args.runs.unwrap_or(if args.quick { 1 } else { 5 }).max(1);
    let seconds = args.seconds.unwrap_or(if args.quick { 1 } else { 4 });
    let wanted =
        |name: &str| args.only.is_empty() || args.only.iter().any(|part| name.contains(part.as_str()));
    demo::fio::check()?;
    if !args.s3.systems.is_empty() {
        let cpu = args.cpu.map(|cpu| setting::pin(Some(cpu))).transpose()?;
        return Report::new(cpu, runs, seconds).write_as("s3.json", s3::run(args, runs, seconds)?);
    }
    let cpus = setting::allowed_cpus()?;
    let cpu = setting::pin(args.cpu)?;
    let mut report = Report::new(cpu, runs, seconds);

    if args.without_io_uring {
        return report.write_as("epoll.json", compare::run_without_io_uring(args, &wanted, runs, seconds)?);
    }
    if args.against.is_some() || !args.ceph.is_empty() {
        let file = if args.against.is_some() { "against.json" } else { "ceph.json" };
        return report.write_as(file, compare::run(args, &wanted, runs, seconds)?);
    }
    if wanted(rows::START) || wanted(rows::RSS) {
        progress("starting and idling, three nodes with empty 10 GiB disks");
        let idle = setting::start_and_idle(&args.dir, runs)?;
        report.add_single(rows::START, "s", idle.start_to_active, rows::START_REACH);
        report.add_single(rows::RSS, "MB", idle.resident_mb, rows::RSS_REACH);
    }

    let rows: Vec<&Row> = ROWS.iter().filter(|row| wanted(row.name)).collect();
    let pauses: Vec<_> = PAUSES.into_iter().filter(|(name, _)| wanted(name)).collect();
    if !rows.is_empty() || !pauses.is_empty() {
        let mut setting = Setting::of(&Build::own()?, &args.dir, Shape::aged(IMAGE_BYTES))?;
        progress("aging the image, and filling the plain file");
        setting.age()?;
        setting.fill_plain_file()?;
        for round in 1..=runs {
            for yardstick in &echo::YARDSTICKS {
                report.add_yardstick(yardstick, echo::measure_us(yardstick)?);
            }
            for row in &rows {
                progress(&format!("run {round} of {runs}: {}", row.name));
                measure(&mut setting, &mut report, row, seconds)?;
            }
        }
        for (name, way) in pauses {
            progress(name);
            let longest = attached::longest_pause(&mut setting, way, runs)?;
            report.add_single(name, "s", vec![longest.as_secs_f64()], rows::PAUSE_REACH);
        }
        setting.end()?;
    }
    let effort = layers::Effort { runs, seconds, quick: args.quick };
    report.add_tails();
    guest::measure(&mut report, &wanted, &args.dir, effort)?;
    hypervisor::measure(&mut report, &wanted, &args.dir, effort)?;
    if wanted("polling-") {
        polling::measure(&mut report, &args.large_dir, cpus.into_iter().find(|other| *other != cpu), effort)?;
    }
    fairness::measure(&mut report, &wanted, &args.dir, effort)?;
    if wanted("cores-") {
        cores::measure(&mut report, &args.dir, effort)?;
    }
    if wanted("rebuild-") {
        rebuild::measure(&mut report, &args.dir, effort)?;
    }
    aged::measure(&mut report, &wanted, [&args.dir, &args.large_dir], effort)?;
    full::measure(&mut report, &wanted, &args.dir, effort)?;
    drives::measure(&mut report, &wanted, &args.large_dir, effort)?;
    scans::measure(&mut report, &wanted, args, runs)?;
    layers::measure(&mut report, &wanted, &args.dir, effort)?;
    coded::measure(&mut report, &wanted, args)?;
    keys::measure(&mut report, &wanted, args)?;
    files::measure(&mut report, &wanted, args, runs, seconds)?;
    storm::count(&mut report, &wanted)?;
    report.print()?;
    report.write()
}

/// One run of a row: its yardstick first, then itself, on the same core.
fn measure(setting: &mut Setting, report: &mut Report, row: &Row, seconds: u32) -> Result<(), Error> {
    let plain = if row.way == Way::Engine {
        let plain = setting.fio(row, &Target::File(setting.plain_file.clone()), seconds)?;
        Measured::of(row, &plain, plain.cpu, None)
    } else {
        on_cluster(setting, &Row { way: Way::Engine, ..*row }, seconds)?
    };
    report.add(row, plain, on_cluster(setting, row, seconds)?);
    Ok(())
}

fn on_cluster(setting: &mut Setting, row: &Row, seconds: u32) -> Result<Measured, Error> {
    let counters = setting.counters()?;
    let cpu = setting.nodes_cpu()?;
    let (result, service_cpu): (FioResult, Duration) = match row.way {
        Way::Engine => (setting.fio(row, &setting.image_target(), seconds)?, Duration::ZERO),
        Way::Nbd | Way::NbdFront | Way::VhostUser => attached::run(setting, row, seconds)?,
    };
    let cpu = setting.nodes_cpu()?.saturating_sub(cpu) + service_cpu + result.cpu;
    let counted: DataCoreCounters = setting.counters()?.since(&counters);
    Ok(Measured::of(row, &result, cpu, Some(counted)))
}

fn progress(text: &str) {
    eprintln!("bench: {text}");
}
