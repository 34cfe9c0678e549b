//! A node has missed a change of every object, and is brought up to date: alone, and beside clients from a light load up to their full speed.

use crate::latency_log::{LatencyLog, Window, now_ms};
use crate::layers::Effort;
use crate::report::Report;
use crate::rows::Reach;
use crate::setting::{Build, IMAGE_BYTES, LIMIT, Setting, Shape};
use admin_cluster::Error;
use admin_reports::health::ClusterStatus;
use demo::fio::{FioJob, FioRun};
use engine_control::txn::change::{change_settings, reads_settings};
use std::path::Path;
use std::time::Duration;
use wire::OBJECT_BYTES;

/// What the column R holds in these rows.
pub const YARDSTICKS: &str = "R of rebuild-alone-cpu: the elapsed time; of rebuild-light, -at-N and -full: without clients, where N is the clients' percentage of their full rate; of …-p99: before the node has left; of …-paused and …-clients: while \
    the rebuild is paused, and writes go to two copies";
/// It has to outlast the windows of a run.
const REBUILT_BYTES: u64 = 2 * IMAGE_BYTES;
const DISK_BYTES: u64 = 3 * IMAGE_BYTES;
const VICTIM: usize = 2;
const READ_PERCENT: u64 = 70;
/// The operations a second of the light load, which takes about a tenth of the CPU.
const LIGHT_IOPS: u64 = 2_000;
const FULL_DEPTH: u32 = 128;
/// The points of the curve between the light load and the full one, in percent of the full rate.
const CURVE_PERCENTS: [u64; 4] = [10, 25, 50, 75];
/// The least that a rebuild gets of its rate alone: beside the light load, and beside any.
const LIGHT_SHARE_MIN: f64 = 0.5;
const SHARE_MIN: f64 = 0.15;
/// How long the rebuild runs without clients, and beside them.
const ALONE: Duration = Duration::from_millis(600);
const BESIDE: Duration = Duration::from_millis(1_000);
/// The time for a rebuild to reach its pace.
const LEAD: Duration = Duration::from_millis(150);
/// A window with more of the rebuild than this may have seen its end.
const MEASURED_PART_MAX: f64 = 0.7;
/// The time for fio to reach its pace.
const SETTLING: Duration = Duration::from_millis(700);
/// fio's run covers both windows.
const CLIENT_SECONDS: u32 = 5;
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

/// What the nodes have done up to a moment.
struct Sample {
    at_ms: u64,
    recovered_bytes: f64,
    cpu: Duration,
}

impl Sample {
    fn take(setting: &Setting) -> Result<Self, Error> {
        let began_ms = now_ms();
        let recovered_bytes = setting.counter("drystone_recovered_bytes_total")?;
        let cpu = setting.nodes_cpu()?;
        Ok(Self { at_ms: began_ms.midpoint(now_ms()), recovered_bytes, cpu })
    }
}

/// A rebuild within a window.
struct Progress {
    window: Window,
    mib_per_second: f64,
    /// The nodes' CPU time for each MiB, in microseconds.
    cpu_us_per_mib: f64,
}

/// Lets the rebuild run for a time. Both samples lie within that, since a setting takes a while to reach busy nodes.
fn recover_for(setting: &mut Setting, time: Duration) -> Result<Progress, Error> {
    set_paused(setting, false)?;
    std::thread::park_timeout(LEAD);
    let first = Sample::take(setting)?;
    std::thread::park_timeout(time);
    let last = Sample::take(setting)?;
    set_paused(setting, true)?;

    if last.recovered_bytes - first.recovered_bytes > REBUILT_BYTES as f64 * MEASURED_PART_MAX {
        return Err(Error::refused("measure the rebuild", "it was over too soon"));
    }

    let mib = (last.recovered_bytes - first.recovered_bytes) / MIB;
    let seconds = (last.at_ms - first.at_ms) as f64 / 1e3;
    let cpu_us = last.cpu.saturating_sub(first.cpu).as_micros() as f64;
    Ok(Progress {
        window: first.at_ms..=last.at_ms,
        mib_per_second: mib / seconds,
        cpu_us_per_mib: cpu_us / mib,
    })
}

fn alone(setting: &mut Setting) -> Result<Progress, Error> {
    fall_behind(setting)?;
    recover_for(setting, ALONE)
}

/// Starts small operations, of which most are reads. Returns when they have run for one window.
fn start_clients(setting: &Setting, depth: u32, iops: Option<u64>) -> Result<(FioRun, Window), Error> {
    let runtime = format!("--runtime={CLIENT_SECONDS}");
    let mix = format!("--rwmixread={READ_PERCENT}");
    let mut extra =
        Vec::from(["--time_based", &runtime, "--norandommap", "--randrepeat=0", &mix].map(String::from));
    if let Some(iops) = iops {
        let reads = iops * READ_PERCENT / 100;
        extra.push(format!("--rate_iops={reads},{}", iops - reads));
    }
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

    let (fio, window) = start_clients(setting, 1, Some(LIGHT_IOPS))?;
    Ok(LatencyLog::finish(setting, fio)?.percentile(99, &[window]))
}

fn beside(setting: &mut Setting, depth: u32, iops: Option<u64>) -> Result<Beside, Error> {
    fall_behind(setting)?;
    let (fio, before) = start_clients(setting, depth, iops)?;
    let Progress { window: during, mib_per_second, .. } = recover_for(setting, BESIDE)?;
    let log = LatencyLog::finish(setting, fio)?;

    let windows = [during, before];
    let iops = windows.each_ref().map(|window| log.rate(window));
    Ok(Beside { mib_per_second, p99_us: windows.map(|window| log.percentile(99, &[window])), iops })
}

/// One pass over all loads.
struct Run {
    healthy_p99_us: f64,
    /// The rate without clients, and its CPU time for each MiB.
    alone: f64,
    alone_cpu_us: f64,
    light: Beside,
    curve: Vec<Beside>,
    full: Beside,
}

impl Run {
    fn measure(setting: &mut Setting) -> Result<Self, Error> {
        let healthy_p99_us = healthy_p99_us(setting)?;
        let light = beside(setting, 1, Some(LIGHT_IOPS))?;
        let Progress { mib_per_second: alone, cpu_us_per_mib: alone_cpu_us, .. } = alone(setting)?;
        let full = beside(setting, FULL_DEPTH, None)?;

        let [_, full_iops] = full.iops;
        let mut curve = Vec::new();
        for percent in CURVE_PERCENTS {
            curve.push(beside(setting, FULL_DEPTH, Some(full_iops as u64 * percent / 100))?);
        }
        Ok(Self { healthy_p99_us, alone, alone_cpu_us, light, curve, full })
    }
}

/// Adds the rows.
pub fn measure(report: &mut Report, dir: &Path, effort: Effort) -> Result<(), Error> {
    let shape = Shape { disk_bytes: DISK_BYTES, ..Shape::usual(REBUILT_BYTES) };
    let mut setting = Setting::of(&Build::own()?, dir, shape)?;
    setting.overwrite(&setting.image_target())?;

    let mut runs = Vec::new();
    for run in 1..=effort.runs {
        crate::progress(&format!("run {run} of {}: rebuild", effort.runs));
        runs.push(Run::measure(&mut setting)?);
    }

    let mut add = |name: &str, unit, reach, figure: &dyn Fn(&Run) -> [f64; 2]| {
        report.add_pairs(&format!("rebuild-{name}"), unit, &Vec::from_iter(runs.iter().map(figure)), reach);
    };
    let at_least = Reach::AtLeastTimesPlain;
    add("alone-cpu", "us/MiB", Reach::Any, &|run| [run.alone_cpu_us, 1e6 / run.alone]);
    add("light", "MiB/s", at_least(LIGHT_SHARE_MIN), &|run| [run.light.mib_per_second, run.alone]);
    add("light-p99", "us p99", Reach::TimesPlain(2.0), &|run| [run.light.p99_us[0], run.healthy_p99_us]);
    add("light-p99-paused", "us p99", Reach::Any, &|run| run.light.p99_us);
    add("light-clients", "IOPS", at_least(0.95), &|run| run.light.iops);
    for (point, percent) in CURVE_PERCENTS.iter().enumerate() {
        add(&format!("at-{percent}"), "MiB/s", at_least(SHARE_MIN), &|run| {
            [run.curve[point].mib_per_second, run.alone]
        });
        add(&format!("at-{percent}-clients"), "IOPS", at_least(0.8), &|run| run.curve[point].iops);
    }
    add("full", "MiB/s", at_least(SHARE_MIN), &|run| [run.full.mib_per_second, run.alone]);
    add("full-clients", "IOPS", at_least(0.8), &|run| run.full.iops);
    setting.end()
}
