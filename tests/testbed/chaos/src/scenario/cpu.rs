//! A machine with too much to do, and nodes with more to do than they can.

use super::{Scenario, usual};
use crate::error::ChaosError;
use crate::rig::POOL;
use crate::stage::Stage;
use demo::fio::{FioJob, FioRun};
use placement::PgRecord;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;
use support_os::deadline::{Deadline, Stopwatch};
use wire::PgId;

/// Busy threads beside the cluster, for each CPU.
const BUSY_PER_CPU: usize = 4;
/// A cluster is at rest when its placement groups' epochs have not changed for this long: primaries that are to be
/// handed over have been by then.
const AT_REST: Duration = Duration::from_secs(3);
/// The image of the load that nothing holds back: all placement groups, so that every node has its part.
const FLOOD: &str = "flood";
const FLOOD_BYTES: u64 = 256 << 20;
/// Its operations in flight: more than the nodes' cores ever get done.
const FLOOD_DEPTH: u32 = 256;
/// A node is saturated when its data core, with the threads that write for it, wants a CPU for at least this much of the
/// time, having one or waiting for it.
const SATURATED_PERCENT: u64 = 90;
/// How often the load is looked at.
const LOOK: Duration = Duration::from_millis(500);

/// Every CPU is wanted by four others.
pub const OVERSUBSCRIBED: Scenario = Scenario {
    name: "oversubscribed",
    about: "nodes have more to do than they can, beside four busy threads per CPU: nobody may be taken for dead",
    needs_links: false,
    setting: usual,
    run: oversubscribed,
};

/// Threads that compute. They end when this is dropped.
struct Busy {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Busy {
    fn start(threads: usize) -> Result<Self, ChaosError> {
        let mut busy = Self { stop: Arc::new(AtomicBool::new(false)), threads: Vec::new() };
        for _ in 0..threads {
            let stop = busy.stop.clone();
            let work = move || {
                while !stop.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            };
            let thread = std::thread::Builder::new().name("busy".into()).spawn(work);
            busy.threads.push(thread.map_err(ChaosError::io("start a busy thread"))?);
        }
        Ok(busy)
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// Starts writing as fast as the cluster takes it.
fn flood(stage: &mut Stage, time: Duration) -> Result<FioRun, ChaosError> {
    let size = FLOOD_BYTES.to_string();
    stage.rig.command(&["image", "create", FLOOD, "--pool", POOL, "--size", &size])?;
    let extra = vec![
        format!("--size={FLOOD_BYTES}"),
        "--norandommap".into(),
        "--time_based".into(),
        // It is ended, and does not end.
        format!("--runtime={}", 10 * time.as_secs() + 600),
    ];
    let job = FioJob { name: FLOOD.into(), rw: "randwrite", bs: "64k", depth: FLOOD_DEPTH, extra };
    Ok(job.spawn(&stage.rig.fio_target(FLOOD), stage.rig.dir())?)
}

fn oversubscribed(stage: &mut Stage) -> Result<(), ChaosError> {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let time = stage.form.oversubscribed;
    let before = wait_at_rest(stage)?;
    stage.say(&format!(
        "writes at depth {FLOOD_DEPTH} and {} busy threads on {cpus} CPUs for {} s",
        BUSY_PER_CPU * cpus,
        time.as_secs()
    ));
    let mut flood = flood(stage, time)?;
    let busy = Busy::start(BUSY_PER_CPU * cpus)?;
    let clock = Stopwatch::start();
    let mut demand = CpuDemand::new(stage);
    let wanted = demand.totals();
    let until = Deadline::after(time);
    while !until.passed() {
        stage.hold(LOOK)?;
        demand.update(stage);
        if flood.wait_until(Deadline::after(Duration::ZERO))?.is_some() {
            return Err(ChaosError::Demand("the load ended too early".into()));
        }
    }
    let shares = demand.shares(&wanted, clock.elapsed());
    let after = stage.rig.records()?;
    drop((busy, flood));
    stage.say(&format!(
        "nodes wanted a CPU for {shares:?} % of the time; the longest operation so far took {:?}",
        stage.timeline.slowest()
    ));
    nothing_changed(&before, &after)?;
    if shares.iter().any(|share| *share < SATURATED_PERCENT) {
        return Err(ChaosError::Demand("a node was not saturated: this has shown nothing".into()));
    }
    Ok(())
}

/// How long each node's data core has wanted a CPU. A thread that has ended keeps the time that it had at the last look.
struct CpuDemand(Vec<BTreeMap<OsString, Duration>>);

impl CpuDemand {
    fn new(stage: &Stage) -> Self {
        Self((0..stage.rig.nodes()).map(|index| stage.rig.data_core_wanted(index)).collect())
    }

    fn update(&mut self, stage: &Stage) {
        for (index, threads) in self.0.iter_mut().enumerate() {
            threads.extend(stage.rig.data_core_wanted(index));
        }
    }

    fn totals(&self) -> Vec<Duration> {
        self.0.iter().map(|threads| threads.values().sum()).collect()
    }

    /// For how much of the time since these totals, in percent.
    fn shares(&self, since: &[Duration], elapsed: Duration) -> Vec<u64> {
        let more = self.totals().into_iter().zip(since).map(|(now, then)| now.saturating_sub(*then));
        more.map(|wanted| (wanted.as_secs_f64() * 100.0 / elapsed.as_secs_f64()).round() as u64).collect()
    }
}

fn nothing_changed(
    before: &BTreeMap<PgId, PgRecord>,
    after: &BTreeMap<PgId, PgRecord>,
) -> Result<(), ChaosError> {
    let changed = after.iter().filter(|(pg, record)| before.get(pg) != Some(record));
    let lines: Vec<String> =
        changed.map(|(pg, now)| format!("{pg:?}: {:?}, now {now:?}", before.get(pg))).collect();
    if lines.is_empty() {
        return Ok(());
    }
    Err(ChaosError::Demand(format!(
        "members or primaries changed although no node was away:\n{}",
        lines.join("\n")
    )))
}

/// Waits until nothing changes by itself any more; returns all placement groups' records.
fn wait_at_rest(stage: &mut Stage) -> Result<BTreeMap<PgId, PgRecord>, ChaosError> {
    let mut known = stage.rig.records()?;
    let mut since = Stopwatch::start();
    stage.rig.wait_until("placement groups to be at rest", |rig| {
        let now = rig.records()?;
        if now != known {
            (known, since) = (now, Stopwatch::start());
        }
        Ok(since.elapsed() >= AT_REST)
    })?;
    Ok(known)
}
