//! What 4 KiB at depth 128 cost through the kernel's drivers, beside fio's engine, and how long a crash of the service holds them up.
//!
//! Time is counted in instructions, and CPU time is that of the whole guest: the NBD client works in threads of the kernel.

use super::cluster::IMAGE;
use super::mapping::{Host, NBD, UBLK};
use super::system::LIMIT;
use super::{Context, say};
use crate::error::GuestError;
use demo::fio::{FioJob, FioResult, FioRun, Target};
use std::time::Duration;
use support_os::deadline::Deadline;

const OPERATIONS: [&str; 2] = ["randwrite", "randread"];
/// Operations of a run, and of the one that says what it costs fio to start.
const MANY: u32 = 8_500;
const FEW: u32 = 500;
/// The part of the image that is used.
const USED_BYTES: u64 = 32 << 20;
/// How often the service is killed.
const KILLS: u32 = 3;
/// How long the load has run by then. Earlier, the block layer's timer is up to a second late.
const STEADY: Duration = Duration::from_secs(2);

fn start(
    host: &Host,
    target: &Target,
    rw: &'static str,
    bs: &'static str,
    flags: &str,
) -> Result<FioRun, GuestError> {
    let extra = flags.split(' ').map(str::to_owned).chain([format!("--size={USED_BYTES}")]).collect();
    Ok(FioJob { name: "figures".into(), rw, bs, depth: 128, extra }.spawn(target, host.files.path())?)
}

fn end(mut run: FioRun) -> Result<FioResult, GuestError> {
    let late = || GuestError::TimedOut { what: "fio to end".into(), seconds: LIMIT.as_secs() };
    run.wait_until(Deadline::after(LIMIT))?.ok_or_else(late)
}

/// CPU microseconds per operation and operations per second, of writes and of reads.
fn costs(host: &Host, target: &Target) -> Result<Vec<(f64, f64)>, GuestError> {
    let busy = || support_os::procfs::busy_time().map_err(GuestError::io("read the machine's CPU time"));
    let run = |rw, count: u32| -> Result<(Duration, FioResult), GuestError> {
        let before = busy()?;
        let result = end(start(host, target, rw, "4k", &format!("--norandommap --io_size={}k", 4 * count))?)?;
        Ok((busy()? - before, result))
    };
    let cost = |rw| {
        // Until no code has to be fetched from the host any more.
        run(rw, FEW)?;
        let ((all, many), (starting, few)) = (run(rw, MANY)?, run(rw, FEW)?);
        Ok((all.saturating_sub(starting).as_secs_f64() * 1e6 / (many.ios - few.ios) as f64, many.iops))
    };
    OPERATIONS.into_iter().map(cost).collect()
}

/// The CPU time for an operation of the service's busiest thread and of all, each divided by that of fio with our engine.
fn service_cost(
    host: &Host,
    pid: u32,
    device: &Target,
    rw: &'static str,
    library_us: f64,
) -> Result<String, GuestError> {
    let usage =
        || support_os::procfs::thread_usage(pid).map_err(GuestError::io("read the service's CPU time"));
    let before = usage()?;
    let result = many(host, device, rw)?;

    let mut busiest = Duration::ZERO;
    let mut all = Duration::ZERO;
    for (thread, now) in usage()? {
        let cpu = now.since(before.get(&thread)).cpu;
        busiest = busiest.max(cpu);
        all += cpu;
    }

    let ratio = |cpu| per_operation_us(cpu, &result) / library_us;
    Ok(format!("busiest thread {:.2} L, all {:.2} L", ratio(busiest), ratio(all)))
}

fn many(host: &Host, target: &Target, rw: &'static str) -> Result<FioResult, GuestError> {
    end(start(host, target, rw, "4k", &format!("--norandommap --io_size={}k", 4 * MANY))?)
}

fn per_operation_us(cpu: Duration, result: &FioResult) -> f64 {
    cpu.as_secs_f64() * 1e6 / result.ios as f64
}

pub fn figures_of_block_devices(context: &Context) -> Result<(), GuestError> {
    let host = Host::new(context)?;
    let tell = |name: String, value: f64, target: &str, reached: bool| {
        say(
            &context.share,
            &format!("  {name:<34} {value:>6.2}  {target:<7} {}", if reached { "reached" } else { "MISSED" }),
        )
    };
    let (engine, cluster) = (context.manifest.engine.clone(), host.nodes.cluster_flag());
    let engine = Target::Image { engine, cluster, image: IMAGE.into() };
    end(start(&host, &engine, "write", "128k", "--loops=1")?)?;
    let costs = |way, target: &Target| -> Result<_, GuestError> {
        let costs = costs(&host, target)?;
        for (rw, (cpu_us, iops)) in OPERATIONS.iter().zip(&costs) {
            say(&context.share, &format!("  {rw} by {way}: {cpu_us:.0} us CPU/op, {iops:.0} IOPS"))?;
        }
        Ok(costs)
    };
    let library = &engine;
    let engine = costs("engine", library)?;
    let mut library_us = Vec::new();
    for rw in OPERATIONS {
        let result = many(&host, library, rw)?;
        library_us.push(per_operation_us(result.job_cpu, &result));
    }

    let by = |driver| -> Result<_, GuestError> {
        let [mut server, _other] = host.services(driver)?;
        let device = host.map(driver)?;
        let target = Target::File(device.path.clone().into());
        let costs = costs(driver, &target)?;
        for (rw, library_us) in OPERATIONS.into_iter().zip(&library_us) {
            let cost = service_cost(&host, server.child.id(), &target, rw, *library_us)?;
            say(&context.share, &format!("  {rw} by {driver}, the service: {cost}"))?;
        }

        let mut pause_s = 0.0f64;
        for _ in 0..KILLS {
            let load = start(&host, &target, "randwrite", "4k", "--time_based --runtime=3")?;
            device.goes_on()?;
            std::thread::park_timeout(STEADY);
            server.restart()?;
            pause_s = pause_s.max(end(load)?.longest.as_secs_f64());
        }
        tell(format!("{driver}: longest pause, s"), pause_s, "<= 1", pause_s <= 1.0)?;
        host.unmap(device).map(|()| costs)
    };
    let (ublk, nbd) = (by(UBLK)?, by(NBD)?);
    for (at, rw) in OPERATIONS.into_iter().enumerate() {
        let (cpu, rate) = (ublk[at].0 / engine[at].0, ublk[at].1 / nbd[at].1);
        tell(format!("{rw}: CPU, ublk / engine"), cpu, "<= 1.3", cpu <= 1.3)?;
        tell(format!("{rw}: rate, ublk / nbd"), rate, ">= 1.2", rate >= 1.2)?;
    }
    host.nodes.end(&[])
}
