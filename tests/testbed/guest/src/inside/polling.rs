//! Tests of the loop's own disks on NVMe, interrupting and polled.

use super::Context;
use super::drive::Drive;
use super::system::LIMIT;
use crate::error::{GuestError, demand};
use reactor::backend::{CoreOptions, CoreStats, DiskFile, ForeignCore, NoTransport, Polling, Transport};
use reactor::{DiskError, DiskIndex, DiskOp, Env, Event, IoBuf, Service, Token};
use sim_conformance::{Disks, Host, Kind, run};
use std::cell::Cell;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use support_os::deadline::{Deadline, Stopwatch};

/// The ways to wait for a drive.
const WAYS: [Polling; 2] = [Polling::Never, Polling::Auto];
const BLOCK: usize = wire::BLOCK_BYTES;
/// How long each figure is measured, and at which depths.
const MEASURED: Duration = Duration::from_secs(2);
const DEPTHS: [u64; 2] = [1, 32];
/// Pieces between one operation and the next. Odd, so that all pieces are used where their number is a power of two.
const STRIDE: u64 = 1021;

fn transport() -> Box<dyn Transport> {
    Box::new(NoTransport::default())
}

pub fn disks_pass_the_conformance_suite(_: &Context) -> Result<(), GuestError> {
    let drive = Drive::with_serial("loop")?;
    let paths: &'static [PathBuf] = Vec::leak(vec![drive.partition(1)?, drive.partition(2)?]);
    for polling in WAYS {
        for host in [Host::Launched, Host::Foreign] {
            let disks = Disks::Devices { paths, polling };
            let kind =
                Kind { host, backend: None, disks, transport, address: IpAddr::V4(Ipv4Addr::LOCALHOST) };
            let ran = Cell::new(0);
            let failed = run(kind, |scenario| {
                let wanted = scenario.name.starts_with("disk");
                ran.set(ran.get() + usize::from(wanted));
                wanted
            });
            demand(failed.is_empty() && ran.get() > 0, || format!("{host:?} {polling:?}: {failed:#?}"))?;
        }
    }
    Ok(())
}

/// Keeps this many operations of a disk in flight, each in a block of its own.
struct Load {
    write: bool,
    /// Bytes of each, and of the disk's part that is used.
    bytes: usize,
    span: u64,
    next: u64,
    done: u64,
    in_flight: u64,
    failed: Option<DiskError>,
}

impl Load {
    fn of(write: bool, bytes: usize, span: u64) -> Self {
        Self { write, bytes, span, next: 0, done: 0, in_flight: 0, failed: None }
    }

    /// Where an operation goes: never beside the one before, or the block layer would make one request of both.
    fn piece(&self, number: u64) -> u64 {
        number * STRIDE % (self.span / self.bytes as u64)
    }

    fn submit(&mut self, env: &mut dyn Env, buf: IoBuf) {
        let offset = self.piece(self.next) * self.bytes as u64;
        let number = self.next;
        self.next += 1;
        self.in_flight += 1;
        let op = if self.write {
            DiskOp::Write { offset, bufs: vec![buf], durable: true }
        } else {
            DiskOp::Read { offset, buf }
        };
        if env.submit(DiskIndex(0), op, Token(number)).is_err() {
            self.failed = Some(DiskError::NoSpace);
        }
    }
}

impl Service for Load {
    fn start(&mut self, _: &mut dyn Env) {}

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        let Event::DiskDone { result, op, .. } = event else { return };
        self.done += 1;
        self.in_flight -= 1;
        if let Err(error) = result {
            self.failed = Some(error);
            return;
        }
        let buf = match op {
            DiskOp::Read { buf, .. } => Some(buf),
            DiskOp::Write { mut bufs, .. } => bufs.pop(),
            _ => None,
        };
        if let Some(buf) = buf {
            self.submit(env, buf);
        }
    }

    fn flush(&mut self, _: &mut dyn Env) {}
}

/// A core with one disk and a load on it.
struct Bench {
    core: ForeignCore<Load>,
    stats: Arc<CoreStats>,
}

impl Bench {
    fn start(path: &Path, polling: Polling, load: Load, depth: u64) -> Result<Self, GuestError> {
        let stats = Arc::<CoreStats>::default();
        let options = CoreOptions {
            disks: vec![DiskFile::open(path).map_err(said)?],
            polling,
            registered_bytes_max: 16 << 20,
            stats: stats.clone(),
            ..CoreOptions::default()
        };
        let mut core = ForeignCore::new(options, transport(), load).map_err(said)?;
        core.with(|load, env| {
            for _ in 0..depth {
                let buf = env.alloc(load.bytes).map_err(said)?;
                load.submit(env, buf);
            }
            Ok::<(), GuestError>(())
        })?;
        Ok(Self { core, stats })
    }

    /// Turns until this holds.
    fn turn_until(&mut self, what: &str, mut holds: impl FnMut(&Load) -> bool) -> Result<(), GuestError> {
        let deadline = Deadline::after(LIMIT);
        while !holds(self.core.service()) {
            self.core.poll(Some(Duration::from_millis(20))).map_err(said)?;
            let load = self.core.service();
            demand(load.failed.is_none(), || format!("{what}: operation {}: {:?}", load.done, load.failed))?;
            if deadline.passed() {
                return Err(GuestError::TimedOut { what: what.into(), seconds: LIMIT.as_secs() });
            }
        }
        Ok(())
    }
}

fn said(error: impl std::fmt::Display) -> GuestError {
    GuestError::Demand(error.to_string())
}

/// Linux 6.1 never ends a polled transfer that it would have to split.
pub fn transfers_fit_a_drive_with_small_commands(_: &Context) -> Result<(), GuestError> {
    const LIMIT_FILE: &str = "max_sectors_kb";
    const COMMAND_KIB: u64 = 128;
    const TRANSFER_KIB: u64 = 1024;
    const TRANSFERS: u64 = 4;

    let drive = Drive::with_serial("loop")?;
    let part = drive.partition(3)?;
    let transfer = |polling: Polling, write: bool| {
        let load = Load::of(write, TRANSFER_KIB as usize * 1024, 32 << 20);
        let mut bench = Bench::start(&part, polling, load, 2)?;
        bench.turn_until("large transfers", |load| load.done >= TRANSFERS)?;

        let commands = bench.stats.completions.get();
        let polled = bench.stats.polled_ops.get() > 0;
        let is_split = commands >= TRANSFERS * TRANSFER_KIB / COMMAND_KIB;
        demand(is_split && polled == (polling == Polling::Auto), || {
            format!("{polling:?}: {commands} commands; polled: {polled}")
        })
    };

    let before = drive.queue(LIMIT_FILE)?;
    drive.set_queue(LIMIT_FILE, &COMMAND_KIB.to_string())?;
    let outcome =
        WAYS.into_iter().try_for_each(|way| transfer(way, true).and_then(|()| transfer(way, false)));
    drive.set_queue(LIMIT_FILE, &before).and(outcome)
}

/// Not a test of speed: says what each way costs, in one boot, one after the other.
pub fn ways_to_a_drive_are_compared(context: &Context) -> Result<(), GuestError> {
    let part = Drive::with_serial("loop")?.partition(3)?;
    for write in [false, true] {
        for depth in DEPTHS {
            for polling in WAYS {
                let mut bench = Bench::start(&part, polling, Load::of(write, BLOCK, 32 << 20), depth)?;
                bench.turn_until("operations before measuring", |load| load.done >= 4 * depth)?;
                let watch = Stopwatch::start();
                let own = || {
                    support_os::procfs::cpu_time(std::process::id()).map_err(GuestError::io("read CPU time"))
                };
                let (before, cpu) = (bench.core.service().done, own()?.total());
                let enters = bench.stats.enters.get();
                let deadline = Deadline::after(MEASURED);
                bench.turn_until("measured operations", |_| deadline.passed())?;
                let ops = (bench.core.service().done - before) as f64;
                let cpu = own()?.total().saturating_sub(cpu);
                let polled = bench.stats.polled_ops.get() > 0;
                demand(polled == (polling == Polling::Auto), || format!("{polling:?} polled: {polled}"))?;
                let line = format!(
                    "figure {} depth {depth} {}: {:.0} IOPS, CPU {:.1} us and {:.2} system calls per operation",
                    if write { "write" } else { "read" },
                    if polled { "polled" } else { "interrupting" },
                    ops / watch.elapsed().as_secs_f64(),
                    cpu.as_secs_f64() * 1e6 / ops,
                    (bench.stats.enters.get() - enters) as f64 / ops,
                );
                super::say(&context.share, &line)?;
            }
        }
    }
    Ok(())
}
