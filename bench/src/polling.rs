//! Reads at depth 1 from a node that polls, in turn with one that does not: on a shared CPU, and on one of its own.

use crate::layers::Effort;
use crate::report::Report;
use crate::rows::{Reach, Row, Value, row};
use crate::setting::{Build, Setting, Shape, io};
use admin_cluster::Error;
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_setaffinity};
use std::path::Path;
use std::time::Duration;
use support_os::procfs;

/// What the column R holds in these rows.
pub const YARDSTICKS: &str = "R of polling-…: a node with spin_us = 0";
const IMAGE_BYTES: u64 = 64 << 20;
const READS: Row = Row { depth: 1, ..row("polling", "randread", Value::P50, Reach::TimesPlain(0.8)) };
/// How long an idle node is watched.
const IDLE: Duration = Duration::from_secs(3);

struct Reads {
    p50_us: f64,
    /// For each read.
    sleeps: f64,
}

fn read(setting: &Setting, seconds: u32) -> Result<Reads, Error> {
    let parks = || setting.counter("drystone_loop_parks_total");
    let before = parks()?;
    let result = setting.fio(&READS, &setting.image_target(), seconds)?;
    Ok(Reads { p50_us: result.p50_us, sleeps: (parks()? - before) / result.ios as f64 })
}

fn move_to(setting: &Setting, cpu: usize) -> std::io::Result<()> {
    let mut only = CpuSet::new();
    only.set(cpu);
    for pid in setting.pids() {
        for thread in procfs::thread_usage(pid)?.into_keys() {
            match sched_setaffinity(Pid::from_raw(thread as i32), &only) {
                // The kernel's own workers cannot be moved, or have ended.
                Err(_) if thread != pid => {}
                moved => moved?,
            }
        }
    }
    Ok(())
}

/// Adds the rows. `dir` is on a drive, as tmpfs needs a kernel worker beside the node. `spare_cpu` has nothing else to do.
pub fn measure(
    report: &mut Report,
    dir: &Path,
    spare_cpu: Option<usize>,
    effort: Effort,
) -> Result<(), Error> {
    crate::progress("polling");
    let start = |flags| -> Result<Setting, Error> {
        let setting = Setting::of(
            &Build::own()?,
            dir,
            Shape { nodes: 1, slices: 1, flags, ..Shape::usual(IMAGE_BYTES) },
        )?;
        setting.overwrite(&setting.image_target()).map(|()| setting)
    };
    let mut polling = start(&[])?;
    let sleeping = start(&["--spin-us=0"])?;
    let pair = |_| Ok([read(&polling, effort.seconds)?, read(&sleeping, effort.seconds)?]);
    let pairs = || (0..effort.runs).map(pair).collect::<Result<Vec<_>, Error>>();
    let of = |pairs: &[[Reads; 2]], figure: fn(&Reads) -> f64| -> Vec<[f64; 2]> {
        pairs.iter().map(|pair| pair.each_ref().map(figure)).collect()
    };

    report.add_pairs(
        "polling-shared-cpu",
        "us p50",
        &of(&pairs()?, |reads| reads.p50_us),
        Reach::TimesPlain(1.05),
    );
    if let Some(cpu) = spare_cpu {
        move_to(&polling, cpu)
            .and_then(|()| move_to(&sleeping, cpu))
            .map_err(io("move a node to its own CPU"))?;
        let pairs = pairs()?;
        report.add_pairs("polling-own-cpu", "us p50", &of(&pairs, |reads| reads.p50_us), READS.reach);
        report.add_pairs(
            "polling-own-cpu-sleeps",
            "sleeps/op",
            &of(&pairs, |reads| reads.sleeps),
            Reach::AtMost(0.2),
        );
    }

    let before = polling.nodes_cpu()?;
    polling.cluster.pause(IDLE)?;
    let percent = 100.0 * (polling.nodes_cpu()? - before).div_duration_f64(IDLE);
    report.add_single("polling-idle", "% CPU", vec![percent], Reach::AtMost(1.0));
    polling.end().and_then(|()| sleeping.end())
}
