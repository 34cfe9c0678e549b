//! Two images on a cluster without faults whose cores and drives have a bandwidth: what each keeps of its rate beside the other.

use crate::options::Options;
use crate::workload::{WORK, image_name};
use crate::world::{Over, World};
use client::{AdminDone, ClientCore, ImageHandle, Op, OpenMode};
use reactor::{Env, Event, IoBuf, Service};
use sim_env::clock::{MS, Nanos, SEC, US};
use sim_env::disk::DiskProfile;
use std::cell::Cell;
use std::rc::Rc;
use wire::BLOCK_BYTES;

const IMAGE_BYTES: u64 = 64 << 20;
/// Longer than a core remembers an image.
const REST_NS: Nanos = 400 * MS;

/// Three hosts with one data core and one drive each, and 25 Gbit/s on each connection.
#[derive(Clone, Copy, Debug)]
pub struct Hardware {
    /// What a core can receive, in MB/s.
    pub core_mb_s: u64,
    /// What a drive can transfer, in MB/s.
    pub drive_mb_s: u64,
    /// The latency of an idle drive.
    pub drive_us: u64,
}

/// What a client does to its image.
#[derive(Clone, Copy, Debug)]
pub struct Job {
    /// Whether it writes or reads.
    pub writes: bool,
    /// Whether offsets are random or sequential.
    pub is_random: bool,
    /// Bytes of an operation.
    pub bytes: u64,
    /// Operations in flight.
    pub depth: usize,
}

/// A job's operations a second.
#[derive(Clone, Copy, Debug)]
pub struct Rates {
    /// With the cluster to itself.
    pub alone: u64,
    /// Beside the other job.
    pub beside: u64,
}

impl Rates {
    /// What it keeps beside the other job.
    pub fn percent(self) -> u64 {
        self.beside * 100 / self.alone.max(1)
    }
}

/// What the harness shares with a client.
#[derive(Default)]
pub(crate) struct Progress {
    pub(crate) job: Cell<Option<Job>>,
    pub(crate) done: Cell<u64>,
}

struct Tenant {
    core: ClientCore,
    image: usize,
    handle: Option<ImageHandle>,
    progress: Rc<Progress>,
    submitted: u64,
    data: IoBuf,
}

impl Tenant {
    fn submit(&mut self, env: &mut dyn Env) -> Option<()> {
        let in_flight = self.submitted - self.progress.done.get();
        let job = self.progress.job.get().filter(|job| in_flight < job.depth as u64)?;

        let place = if job.is_random { env.random() } else { self.submitted };
        let offset = place % (IMAGE_BYTES / job.bytes) * job.bytes;
        let op = if job.writes {
            Op::Write { offset, buf: self.data.slice(0, job.bytes as usize) }
        } else {
            Op::Read { offset, buf: IoBuf::heap(job.bytes as usize).ok()? }
        };
        self.core.submit(env, self.handle?, op, 0).ok()?;
        self.submitted += 1;
        Some(())
    }
}

impl Service for Tenant {
    fn start(&mut self, env: &mut dyn Env) {
        self.core.start(env);
        self.core.open(env, &image_name(self.image), OpenMode::ReadWrite);
        env.set_timer(env.now(), WORK);
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        match event {
            Event::Timer { token: WORK } => env.set_timer(env.now().plus_ms(5), WORK),
            event => self.core.event(env, event),
        }
    }

    fn flush(&mut self, env: &mut dyn Env) {
        while let Some(done) = self.core.poll_admin() {
            if let AdminDone::Opened { result, .. } = done {
                self.handle = result.ok();
            }
        }
        while let Some(done) = self.core.poll() {
            assert!(done.result.is_ok(), "{:?}", done.result);
            self.progress.done.set(self.progress.done.get() + 1);
        }

        while self.submit(env).is_some() {}
        self.core.flush(env);
    }
}

pub(crate) fn options(seed: u64, hardware: Hardware) -> Options {
    let latency_ns = hardware.drive_us * US;
    let mut options = Options {
        copies: 3,
        pg_count: 16,
        images: 2,
        clients: 2,
        image_bytes: IMAGE_BYTES,
        slice_bytes: 4 * IMAGE_BYTES,
        tight_node: None,
        arena_bytes: 64 << 20,
        drift_ppm: 0,
        eager_reuse: false,
        discard_bytes: 0,
        disk: DiskProfile { read_ns: latency_ns, write_ns: latency_ns, spindle: None, ..DiskProfile::HDD },
        ..Options::draw_trips(seed)
    };
    options.net.rdma_ppm = 0;
    options.net.kib_ns = 330;
    options.sched.event_ns = 2 * US;
    options.sched.kib_ns = 1024 * US / hardware.core_mb_s;
    options
}

impl World {
    pub(crate) fn start_tenant(&mut self, image: usize) -> Result<Rc<Progress>, Over> {
        let progress = Rc::<Progress>::default();
        let tenant = Tenant {
            core: ClientCore::new(self.cluster.control_addrs(), client::Options::default()),
            image,
            handle: None,
            progress: progress.clone(),
            submitted: 0,
            data: IoBuf::from_vec(vec![1; 1 << 20]).map_err(|_| Over)?,
        };
        self.cluster.start_program(self.cluster.clients[image], Box::new(tenant));
        Ok(progress)
    }

    /// The operations a second of each tenant, after half as long for warming up.
    fn rates(&mut self, tenants: &[Rc<Progress>; 2], ns: Nanos) -> Result<[u64; 2], Over> {
        self.pass(ns / 2)?;
        let began = self.cluster.universe.now;
        let before = tenants.each_ref().map(|tenant| tenant.done.get());

        self.pass(ns)?;
        let took = self.cluster.universe.now - began;
        Ok([0, 1].map(|at| (tenants[at].done.get() - before[at]) * SEC / took))
    }

    /// The first job joins the second, so nodes have never seen it without a queue.
    fn compare_jobs(&mut self, jobs: [Job; 2], ns: Nanos) -> Result<[Rates; 2], Over> {
        self.set_up()?;
        let tenants = [self.start_tenant(0)?, self.start_tenant(1)?];
        for (tenant, _) in tenants.iter().zip(jobs).filter(|(_, job)| !job.writes) {
            tenant.job.set(Some(Job { writes: true, is_random: false, bytes: 1 << 20, depth: 4 }));
            self.until(10 * SEC, "data to read", |_| {
                (tenant.done.get() < IMAGE_BYTES >> 20).then(String::new)
            })?;
            tenant.job.set(None);
        }
        self.pass(REST_NS)?;

        tenants[1].job.set(Some(jobs[1]));
        let [_, second] = self.rates(&tenants, ns)?;
        tenants[0].job.set(Some(jobs[0]));
        let beside = self.rates(&tenants, ns)?;

        tenants.iter().for_each(|tenant| tenant.job.set(None));
        self.pass(REST_NS)?;
        tenants[0].job.set(Some(jobs[0]));
        let [first, _] = self.rates(&tenants, ns)?;
        Ok([Rates { alone: first, beside: beside[0] }, Rates { alone: second, beside: beside[1] }])
    }
}

/// Measures each job alone and both together, for `ms` each. The error lists violations.
pub fn compare(seed: u64, hardware: Hardware, jobs: [Job; 2], ms: u64) -> Result<[Rates; 2], Vec<String>> {
    let mut world = World::new(options(seed, hardware), None, None);
    for disk in &mut world.cluster.universe.disks {
        disk.transfer_ns = BLOCK_BYTES as u64 * US / hardware.drive_mb_s;
    }
    world.compare_jobs(jobs, ms * MS).map_err(|Over| world.violations)
}
