//! What the same operations cost over RDMA and over TCP, in one boot, one after the other; and how far each of them is
//! from its floor (`plain`).
//!
//! Times are good for ratios only: the guest is emulated, and so is the RDMA device. Its one processor's time is counted in
//! instructions, so the ratios are those of what is done, and have limits.

use super::cluster::{IMAGE, Nodes};
use super::fabric::{Fabric, SWITCHES};
use super::system::LIMIT;
use super::{Context, rdma};
use crate::error::{GuestError, demand};
use demo::fio::{FioJob, Target};
use std::path::Path;
use std::time::Duration;
use support_os::deadline::{Deadline, Stopwatch};
use support_os::procfs;

/// Queue depths at which RDMA and TCP are compared, and how many operations that takes: a number, not a time, or what
/// nodes do beside them would count for more on a busy machine.
const DEPTHS: [(u32, u32); 2] = [(1, 2000), (32, 8192)];
/// Operations of the run that says what it costs fio to start, which is more over RDMA: memory is registered.
const FEW: u32 = 32;
/// How long nodes are watched while they have nothing to do.
const IDLE: Duration = Duration::from_secs(2);
/// What is measured, and the nodes that each operation is sent to: a write continues to two members.
const OPERATIONS: [(&str, f64); 2] = [("randwrite", 3.0), ("randread", 1.0)];
/// What data cores count.
const COUNTED: [&str; 7] = [
    "drystone_loop_turns_total",
    "drystone_loop_enters_total",
    "drystone_loop_parks_total",
    "drystone_rdma_work_requests_total",
    "drystone_rdma_doorbells_total",
    "drystone_rdma_copies_total",
    "drystone_heap_allocations_total",
];
/// Work requests that a node may need to be sent an operation, or to answer it.
const WORK_MAX: f64 = 2.0;
/// At depth, doorbells for each work request: what is sent in one turn goes together.
const DOORBELLS_MAX: f64 = 0.5;
/// Turns of the loop, by those over TCP: without the device's wishes respected, each sender wakes once more, which is 1.4.
const TURNS_MAX: f64 = 1.15;
/// Allocations for each operation at depth: those of what nodes do every second, and none of an operation's own.
const ALLOCATIONS_MAX: f64 = 0.3;
/// Payloads copied for each operation: those of the probes that nodes send every second, and none of an operation's own.
const COPIES_MAX: f64 = 0.02;

/// CPU time for each operation, in microseconds.
#[derive(Clone, Copy)]
pub struct Cost {
    /// Of the processes at work.
    pub own_us: f64,
    /// Of the whole machine: the kernel does much of soft RoCE's work in threads and interrupts of its own.
    pub machine_us: f64,
}

impl Cost {
    /// The same of each by itself, with those of another.
    pub fn with(self, other: Self, each: impl Fn(f64, f64) -> f64) -> Self {
        let own_us = each(self.own_us, other.own_us);
        Self { own_us, machine_us: each(self.machine_us, other.machine_us) }
    }
}

/// CPU time of nodes and clients over RDMA, by the same over TCP: what a core does for an operation.
const CPU_MAX: f64 = 1.0;
/// What an operation costs the whole machine above plain exchanges, by the same over TCP. Those themselves are the
/// kernel's, and soft RoCE's cost three times TCP's.
#[cfg(feature = "rdma")]
const ABOVE_MAX: f64 = 1.0;

/// One run of fio.
pub struct Measured {
    ios: u64,
    p50_us: f64,
    pub cost: Cost,
}

impl Measured {
    /// The same without what a run of next to nothing costs.
    fn beyond(self, start: &Self) -> Self {
        let [all, few] = [self.ios, start.ios].map(|ios| ios as f64);
        let cost = self.cost.with(start.cost, |each, start| (each * all - start * few) / (all - few));
        Self { cost, ..self }
    }
}

/// One run of fio on the image, with what it cost.
pub fn fio(
    context: &Context,
    nodes: &Nodes,
    image: &str,
    rw: &'static str,
    depth: u32,
    extra: &[String],
) -> Result<Measured, GuestError> {
    let job = FioJob { name: "fabric".into(), rw, bs: "4k", depth, extra: extra.to_vec() };
    let (engine, image) = (context.manifest.engine.clone(), image.to_owned());
    let target = Target::Image { engine, cluster: nodes.cluster_flag(), image };
    let busy = || procfs::busy_time().map_err(GuestError::io("read the machine's CPU time"));
    let before = (nodes.cpu_time()?, busy()?);
    let mut run = job.spawn(&target, Path::new("/dev/shm"))?;
    let late = || GuestError::TimedOut { what: "fio to end".into(), seconds: LIMIT.as_secs() };
    let result = run.wait_until(Deadline::after(LIMIT))?.ok_or_else(late)?;
    demand(result.ios > 0, || "fio has done nothing".into())?;
    let per_op = |time: Duration| time.as_secs_f64() * 1e6 / result.ios as f64;
    Ok(Measured {
        ios: result.ios,
        p50_us: result.p50_us,
        cost: Cost {
            own_us: per_op(nodes.cpu_time()?.saturating_sub(before.0) + result.cpu),
            machine_us: per_op(busy()?.saturating_sub(before.1)),
        },
    })
}

/// What the data cores of all nodes have counted, or did for each operation of a run.
#[derive(Clone, Copy)]
struct Counts {
    turns: f64,
    enters: f64,
    parks: f64,
    work: f64,
    doorbells: f64,
    copies: f64,
    allocations: f64,
}

impl Counts {
    fn of(nodes: &Nodes) -> Result<Self, GuestError> {
        let pages = nodes.metrics()?;
        let sum = |name| pages.iter().map(|page| admin_cluster::scrape::data_core_sum(page, name)).sum();
        let [turns, enters, parks, work, doorbells, copies, allocations] = COUNTED.map(sum);
        Ok(Self { turns, enters, parks, work, doorbells, copies, allocations })
    }

    /// The same of each by itself, with those of another.
    fn with(self, other: Self, each: impl Fn(f64, f64) -> f64) -> Self {
        Self {
            turns: each(self.turns, other.turns),
            enters: each(self.enters, other.enters),
            parks: each(self.parks, other.parks),
            work: each(self.work, other.work),
            doorbells: each(self.doorbells, other.doorbells),
            copies: each(self.copies, other.copies),
            allocations: each(self.allocations, other.allocations),
        }
    }

    /// What nodes do in a second without any client.
    fn of_idle_second(nodes: &Nodes) -> Result<Self, GuestError> {
        let (before, watch) = (Self::of(nodes)?, Stopwatch::start());
        while watch.elapsed() < IDLE {
            std::thread::park_timeout(IDLE.saturating_sub(watch.elapsed()));
        }
        let seconds = watch.elapsed().as_secs_f64();
        Ok(Self::of(nodes)?.with(before, |after, before| (after - before) / seconds))
    }
}

/// One kind of operation over one transport.
pub struct Row {
    pub rw: &'static str,
    /// Nodes that each operation is sent to.
    pub sent_to: f64,
    pub depth: u32,
    pub run: Measured,
    counts: Counts,
}

impl Row {
    fn line(&self, transport: &str) -> String {
        let Self { rw, depth, run, counts, .. } = self;
        format!(
            "figure {rw} depth {depth} {transport}: p50 {:.0} us, CPU {:.0} us per operation, of the whole machine {:.0} \
             us; the nodes' per operation: turns {:.2}, enters {:.2}, parks {:.2}, work requests {:.2}, doorbells {:.2}, \
             allocations {:.2}",
            run.p50_us,
            run.cost.own_us,
            run.cost.machine_us,
            counts.turns,
            counts.enters,
            counts.parks,
            counts.work,
            counts.doorbells,
            counts.allocations
        )
    }

    /// What can be counted of RDMA is as it should be, beside the same over TCP.
    fn check(&self, tcp: &Self) -> Result<(), GuestError> {
        let Self { rw, sent_to, depth, counts, .. } = self;
        let at_most = |what: &str, found: f64, most: f64| {
            demand(found <= most, || {
                format!("{rw} at depth {depth}: {found:.2} {what}, not {most:.2} at most")
            })
        };
        at_most("work requests for each node that it is sent to", counts.work / sent_to, WORK_MAX)?;
        at_most("payloads copied", counts.copies, COPIES_MAX)?;
        at_most("CPU time by that over TCP", self.run.cost.own_us / tcp.run.cost.own_us, CPU_MAX)?;
        if *depth == 1 {
            return at_most("turns by those over TCP", counts.turns / tcp.counts.turns, TURNS_MAX);
        }
        at_most("doorbells for each work request", counts.doorbells / counts.work, DOORBELLS_MAX)?;
        at_most("allocations", counts.allocations, ALLOCATIONS_MAX)
    }
}

fn measure(context: &Context, transport: &str) -> Result<Vec<Row>, GuestError> {
    let fabric = Fabric::start(context, transport)?;
    fabric.nodes.make_image(16 << 20)?;
    let idle = Counts::of_idle_second(&fabric.nodes)?;
    let extra = |ios| [format!("--number_ios={ios}"), format!("--transport={transport}")];
    let start = fio(context, &fabric.nodes, IMAGE, "randread", FEW, &extra(FEW))?;
    let mut rows = Vec::new();
    for (rw, sent_to) in OPERATIONS {
        for (depth, ios) in DEPTHS {
            let (before, watch) = (Counts::of(&fabric.nodes)?, Stopwatch::start());
            let run = fio(context, &fabric.nodes, IMAGE, rw, depth, &extra(ios))?.beyond(&start);
            let counts = Counts::of(&fabric.nodes)?.with(before, |after, before| after - before);
            let seconds = watch.elapsed().as_secs_f64();
            let counts = counts.with(idle, |all, idle| (all - idle * seconds).max(0.0) / run.ios as f64);
            let row = Row { rw, sent_to, depth, run, counts };
            super::say(&context.share, &row.line(transport))?;
            rows.push(row);
        }
    }
    let used = fabric.sum(SWITCHES)? > 0.0;
    demand(used == (transport == "rdma"), || format!("{transport} was asked for and not used"))?;
    fabric.nodes.end(&[])?;
    Ok(rows)
}

/// Says what both cost, and what either's floor is, and checks what can be counted.
pub fn rdma_and_tcp_are_compared(context: &Context) -> Result<(), GuestError> {
    let device = rdma::make()?;
    let watch = Stopwatch::start();
    let (over_rdma, over_tcp) = (measure(context, "rdma")?, measure(context, "tcp")?);
    let rows = || over_rdma.iter().zip(&over_tcp);
    for (rdma, tcp) in rows() {
        let Cost { own_us, machine_us } = rdma.run.cost.with(tcp.run.cost, |rdma, tcp| rdma / tcp);
        let line = format!(
            "figure {} depth {}, RDMA by TCP: CPU {own_us:.2}, of the whole machine {machine_us:.2}, p50 {:.2}",
            rdma.rw,
            rdma.depth,
            rdma.run.p50_us / tcp.run.p50_us
        );
        super::say(&context.share, &line)?;
    }
    #[cfg(feature = "rdma")]
    let above =
        rows().map(|(rdma, tcp)| super::plain::above(context, rdma, tcp)).collect::<Result<Vec<_>, _>>()?;
    device.was_always_ready()?;
    super::say(&context.share, &format!("figure all of it in {} s", watch.elapsed().as_secs()))?;
    rows().try_for_each(|(rdma, tcp)| rdma.check(tcp))?;
    #[cfg(feature = "rdma")]
    demand(above.iter().all(|above| *above <= ABOVE_MAX), || {
        format!("above the floors RDMA costs {above:.2?} times what TCP does")
    })?;
    Ok(())
}
