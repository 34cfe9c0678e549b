//! `drystone bench`: latency, operations and bandwidth of a pool, as this host gets them.

use super::{Global, Table};
use admin_cluster::Error;
use admin_cluster::units::{ByteSize, Seconds};
use admin_reports::bench::{Bench, BenchReport, Breakdown};
use clap::Args;
use meta::date::DAY_S;
use std::time::Duration;

/// Which pool, and for how long.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  drystone bench --pool ssd
  drystone --json bench --pool ssd --duration 10s

It loads the pool as one busy client does. Its scratch image takes at most a tenth of the available space, and is removed at the end,
also after Ctrl-C.")]
pub struct BenchArgs {
    /// The pool [default: the only one]
    #[arg(short, long)]
    pub pool: Option<String>,
    /// How long the six workloads run together
    #[arg(long, value_name = "TIME", default_value = "48s", value_parser = Seconds::at_most::<DAY_S>)]
    pub duration: Seconds,
    /// The size of the scratch image
    #[arg(long, default_value = "4GiB")]
    pub size: ByteSize,
}

/// Runs the command.
pub fn run(global: &Global, args: &BenchArgs) -> Result<(), Error> {
    let bench =
        Bench { pool: args.pool.clone(), duration: Duration::from_secs(args.duration.0), size: args.size };
    let report = bench.run(&mut global.connect()?, global)?;
    global.either(&report, &text(&report))
}

fn ms(us: f64) -> String {
    format!("{:.3}ms", us / 1e3)
}

fn text(report: &BenchReport) -> String {
    let table = Table::of(&report.workloads)
        .with("WORKLOAD", |row| row.workload)
        .with(">OPS/S", |row| format!("{:.0}", row.operations_per_second))
        .with(">BYTES/S", |row| ByteSize(row.bytes_per_second as u64))
        .with(">MEAN", |row| ms(row.mean_us))
        .with(">P50", |row| ms(row.p50_us))
        .with(">P99", |row| ms(row.p99_us))
        .with(">CLIENT CPU", |row| format!("{:.0}%", row.client_cpu_us * row.operations_per_second / 1e4));

    let mut parts =
        vec![format!("pool {}, on {} of data", report.pool, ByteSize(report.image_bytes)), table.text()];
    parts.extend(report.write_breakdown.as_ref().map(breakdown));
    parts.join("\n\n")
}

fn breakdown(write: &Breakdown) -> String {
    let [client, network, node, drive] =
        [write.client_us, write.network_us, write.node_us, write.drive_us].map(ms);
    let line = format!("a write at depth 1: client {client}, network {network}, node {node}, drive {drive}");
    match write.other_writes {
        0 => line,
        others => format!("{line}\nthe times of node and drive include {others} writes of other clients"),
    }
}
