//! A node has missed a change of every object, and is brought up to date: alone, beside a light load, and beside a full one.

use crate::latency_log::{LatencyLog, Window, now_ms};
use crate::layers::Effort;
use crate::report::Report;
use crate::rows::Reach;
use crate::setting::{Build, IMAGE_BYTES, LIMIT, Setting, Shape};
use admin::Error;
use admin::health::ClusterStatus;
use demo::fio::{FioJob, FioRun};
use engine_control::txn::change::{change_settings, reads_settings};
use std::path::Path;
use std::time::Duration;
use wire::OBJECT_BYTES;

/// What the column R holds in these rows.
pub const YARDSTICKS: &str = "R of rebuild-light: without clients; of …-p99: before the node has left; of …-paused and …-clients: while \
    the rebuild is paused, and writes go to two copies";
/// It has to outlast the windows of a run.
const REBUILT_BYTES: u64 = 2 * IMAGE_BYTES;
const DISK_BYTES: u64 = 3 * IMAGE_BYTES;
const VICTIM: usize = 2;
const LIGHT: &[&str] = &["--rate_iops=1400,600"];
/// How long the rebuild runs without clients, and beside them.
const ALONE: Duration = Duration::from_millis(300);
const BESIDE: Duration = Duration::from_millis(1_000);
/// The time for fio to reach its pace, and for a rebuild to come to rest.
const SETTLING: Duration = Duration::from_millis(700);
/// fio's run covers both windows.
const CLIENT_SECONDS: u32 = 4;
const MIB: f64 = (1 << 20) as f64;

/// The rate of a rebuild, and the clients' figures during it and before it.
struct Beside {
    mib_per_second: f64,
    p99_us: [f64; 2],
    iops: [f64; 2],
}

fn set_paused(setting: &mut Setting, is_paused: bool) -> Result<(), Error> {
    let change = |keys: &_| change_settings(keys, |settings| settings.norecover = is_paused);
    setting.cluster.change("the settings", &reads_settings(), change).map(drop)
}

fn fall_behind(setting: &mut Setting) -> Result<(), Error> {
    set_paused(setting, true)?;
    setting.stop_node(VICTIM)?;
    let pass = FioJob { name: "pass".into(), rw: "write", bs: "1m", depth: 16, extra: Vec::new() };
    setting.run(&pass, &setting.image_target())?;
    setting.start_node(VICTIM)?;

    let objects = REBUILT_BYTES / OBJECT_BYTES as u64;
    let is_known = |status: &ClusterStatus| {
        status.is_active() && status.recovery.as_ref().is_some_and(|recovery| recovery.objects >= objects)
    };
    ClusterStatus::wait_for(&mut setting.cluster, "the missing objects", LIMIT, is_known).map(drop)
}

/// Lets the rebuild run for a time.
fn recover_for(setting: &mut Setting, time: Duration) -> Result<Window, Error> {
    set_paused(setting, false)?;
    let start = now_ms();
    std::thread::park_timeout(time);
    let end = now_ms();
    set_paused(setting, true)?;
    Ok(start..=end)
}

/// The rate in a window, before which the nodes had recovered this many bytes.
fn rate_since(setting: &mut Setting, bytes: f64, window: &Window) -> Result<f64, Error> {
    std::thread::park_timeout(SETTLING);
    if ClusterStatus::read(&mut setting.cluster)?.recovery.is_none() {
        return Err(Error::refused("measure the rebuild", "it was over too soon"));
    }

    let seconds = (window.end() - window.start()) as f64 / 1e3;
    Ok((recovered_bytes(setting)? - bytes) / MIB / seconds)
}

fn recovered_bytes(setting: &Setting) -> Result<f64, Error> {
    setting.counter("drystone_recovered_bytes_total")
}

fn alone(setting: &mut Setting) -> Result<f64, Error> {
    let bytes = recovered_bytes(setting)?;
    let window = recover_for(setting, ALONE)?;
    rate_since(setting, bytes, &window)
}

/// Starts small operations, of which 70 % are reads. Returns when they have run for one window.
fn start_clients(setting: &Setting, depth: u32, flags: &[&str]) -> Result<(FioRun, Window), Error> {
    let runtime = format!("--runtime={CLIENT_SECONDS}");
    let always = ["--time_based", &runtime, "--norandommap", "--randrepeat=0", "--rwmixread=70"];
    let extra = always.iter().chain(flags).map(|flag| flag.to_string()).collect();
    let job = FioJob { name: "clients".into(), rw: "randrw", bs: "4k", depth, extra };

    let fio = LatencyLog::start(setting, job, &setting.image_target())?;
    std::thread::park_timeout(2 * SETTLING);
    let start = now_ms();
    std::thread::park_timeout(BESIDE);
    Ok((fio, start..=now_ms()))
}

/// The p99 of the light load while all copies are there.
fn healthy_p99_us(setting: &mut Setting) -> Result<f64, Error> {
    set_paused(setting, false)?;
    ClusterStatus::wait_for(&mut setting.cluster, "a clean cluster", LIMIT, ClusterStatus::is_clean)?;

    let (fio, window) = start_clients(setting, 1, LIGHT)?;
    Ok(LatencyLog::finish(setting, fio)?.percentile(99, &[window]))
}

fn beside(setting: &mut Setting, depth: u32, flags: &[&str]) -> Result<Beside, Error> {
    let bytes = recovered_bytes(setting)?;
    let (fio, before) = start_clients(setting, depth, flags)?;
    let during = recover_for(setting, BESIDE)?;
    let log = LatencyLog::finish(setting, fio)?;

    let mib_per_second = rate_since(setting, bytes, &during)?;
    let windows = [during, before];
    let iops = windows.each_ref().map(|window| log.rate(window));
    Ok(Beside { mib_per_second, p99_us: windows.map(|window| log.percentile(99, &[window])), iops })
}

/// Adds the rows.
pub fn measure(report: &mut Report, dir: &Path, effort: Effort) -> Result<(), Error> {
    let shape = Shape { disk_bytes: DISK_BYTES, ..Shape::usual(REBUILT_BYTES) };
    let mut setting = Setting::of(&Build::own()?, dir, shape)?;
    setting.overwrite(&setting.image_target())?;

    let mut rates = Vec::new();
    let mut tails = Vec::new();
    let mut light = Vec::new();
    let mut full = Vec::new();
    for run in 1..=effort.runs {
        crate::progress(&format!("run {run} of {}: rebuild", effort.runs));
        let healthy = healthy_p99_us(&mut setting)?;
        fall_behind(&mut setting)?;
        let calm = beside(&mut setting, 1, LIGHT)?;
        tails.push([calm.p99_us[0], healthy]);
        full.push(beside(&mut setting, 128, &[])?);
        rates.push([calm.mib_per_second, alone(&mut setting)?]);
        light.push(calm);
    }

    let of = |runs: &[Beside], figure: fn(&Beside) -> [f64; 2]| Vec::from_iter(runs.iter().map(figure));
    let beside_full = full.iter().map(|run| run.mib_per_second).collect();
    report.add_pairs("rebuild-light", "MiB/s", &rates, Reach::AtLeastTimesPlain(0.4));
    report.add_pairs("rebuild-light-p99", "us p99", &tails, Reach::TimesPlain(1.5));
    report.add_pairs("rebuild-light-p99-paused", "us p99", &of(&light, |run| run.p99_us), Reach::Any);
    report.add_pairs(
        "rebuild-light-clients",
        "IOPS",
        &of(&light, |run| run.iops),
        Reach::AtLeastTimesPlain(0.95),
    );
    report.add_single("rebuild-full", "MiB/s", beside_full, Reach::Any);
    report.add_pairs(
        "rebuild-full-clients",
        "IOPS",
        &of(&full, |run| run.iops),
        Reach::AtLeastTimesPlain(0.8),
    );
    setting.end()
}
