//! The setting: one core, tmpfs, three nodes, one image, one plain file.

use crate::flushless::FlushlessDevice;
use crate::latency_log::now_ms;
use crate::rows::Row;
use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, Contact};
use admin_cluster::scrape::{DataCoreCounters, data_core_sum, scrape};
use admin_reports::health::ClusterStatus;
use demo::fio::{FioJob, FioResult, FioRun, Target};
use demo::fleet::fleet_counters;
use demo::fleet::{Fleet, FleetPlan};
use drystone::KeySource;
use engine_control::txn::clones::{self, NewClone};
use engine_control::txn::spread::SpreadChange;
use engine_control::txn::{PoolSpec, create_pool_on, reads_create_pool};
use placement::layers::Snapshot;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use support_os::deadline::{Deadline, Stopwatch};
use support_os::process::run_to_end;
use support_os::procfs;
use wire::access::Policy;
use wire::shard::Code;

const NODES: u64 = 3;
/// The slices of a disk, as by default.
const SLICES: u32 = 8;
/// How full the disks of an aged cluster are.
const AGED_PERCENT: u64 = 70;
pub const POOL: &str = "bench";
pub const IMAGE: &str = "bench";
/// Bytes of the image and of the plain file: more than the processor's caches hold.
pub const IMAGE_BYTES: u64 = 1 << 30;
/// Size of each node's disk while measuring, in images. A store that overwrites nothing touches all of it in time,
/// and three disks must fit the machine's memory.
const DISK_IMAGES: u64 = 3;
/// Disks that are larger than this many images are not written all over before a measurement.
const PASSES_MAX: u64 = 24;
/// Bytes of each node's disk for the idle figures.
const IDLE_DISK_BYTES: u64 = 10 << 30;
/// Longest wait for anything.
pub const LIMIT: Duration = Duration::from_secs(600);
/// The variable and value that forbid a process io_uring.
const EPOLL: (&str, &str) = ("DRYSTONE_IO_BACKEND", "epoll");

pub fn io(what: &str) -> impl FnOnce(std::io::Error) -> Error {
    let what = what.to_string();
    move |source| Error::Io { what, source }
}

/// The CPUs that this process may use.
pub fn allowed_cpus() -> Result<Vec<usize>, Error> {
    let allowed = sched_getaffinity(None).map_err(|error| io("list the CPUs")(error.into()))?;
    Ok((0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)).collect())
}

/// Confines this process and everything it starts to one CPU, and says which.
pub fn pin(wanted: Option<usize>) -> Result<usize, Error> {
    let failed = |error: rustix::io::Errno| io("pin to a CPU")(error.into());
    let cpu = wanted.or(allowed_cpus()?.pop()).unwrap_or(0);
    let mut only = CpuSet::new();
    only.set(cpu);
    sched_setaffinity(None, &only).map_err(failed)?;
    Ok(cpu)
}

/// A directory with the `drystone` and the fio engine of one revision.
pub struct Build(pub PathBuf);

impl Build {
    /// The one that this program belongs to.
    pub fn own() -> Result<Self, Error> {
        Ok(Self(std::env::current_exe().map_err(io("find this program"))?.with_file_name("")))
    }

    pub fn file(&self, name: &str) -> Result<PathBuf, Error> {
        let path = self.0.join(name);
        path.canonicalize().map_err(io(&format!("find {} (make bench builds it)", path.display())))
    }
}

/// CPU time of these processes so far, the kernel's threads that work for them included.
pub fn cpu_of(pids: &[u32]) -> Result<Duration, Error> {
    pids.iter().map(|pid| Ok(procfs::cpu_time(*pid).map_err(io("read a server's CPU time"))?.own)).sum()
}

/// A cluster with one image, which has a copy on every node, or three.
#[derive(Clone, Copy)]
pub struct Shape {
    pub nodes: u64,
    pub cores: u16,
    /// Of each node.
    pub disks: u32,
    pub slices: u32,
    /// Those of the pool, if not the default.
    pub rails: Option<u8>,
    pub disk_bytes: u64,
    pub image_bytes: u64,
    /// It is closed, and fio has a user's key.
    pub policy: Option<Policy>,
    /// Further flags of the nodes.
    pub flags: &'static [&'static str],
    /// The nodes and fio run without io_uring.
    pub uses_epoll: bool,
    /// The nodes get their files as devices that take no flushes.
    pub is_flushless: bool,
}

impl Shape {
    pub fn usual(image_bytes: u64) -> Self {
        Self {
            nodes: NODES,
            cores: 1,
            disks: 1,
            slices: SLICES,
            rails: None,
            disk_bytes: DISK_IMAGES * image_bytes,
            image_bytes,
            policy: None,
            flags: &[],
            uses_epoll: false,
            is_flushless: false,
        }
    }

    /// The normal case: the image and its snapshot fill `AGED_PERCENT` of the disks, once `Setting::age` has run.
    pub fn aged(image_bytes: u64) -> Self {
        let disk_mib = 2 * (image_bytes >> 20) * 100 / AGED_PERCENT;
        Self { disk_bytes: disk_mib << 20, ..Self::usual(image_bytes) }
    }
}

fn fleet(
    build: &Build,
    dir: &Path,
    Shape { nodes, cores, disks, slices, disk_bytes, flags, uses_epoll, .. }: Shape,
) -> Result<Fleet, Error> {
    let mut fleet = Fleet::prepare(FleetPlan {
        binary: build.file("drystone")?,
        dir: dir.to_path_buf(),
        nodes,
        disks,
        disk_bytes,
        slices,
        flags: ["--cores", &cores.to_string(), "--cpus", "none"].map(String::from).to_vec(),
        log: "warn".into(),
    })?;
    fleet.add_flags(flags);
    fleet.variables.extend(uses_epoll.then(|| (EPOLL.0, EPOLL.1.into())));
    fleet.nodes.iter_mut().skip(NODES as usize).for_each(|node| node.voter = false);
    Ok(fleet)
}

pub fn make_pool(cluster: &mut Cluster, name: &str, copies: u64) -> Result<(), Error> {
    make_pool_of(cluster, &PoolSpec::new(name, copies as u8), None)
}

pub fn make_coded_pool(cluster: &mut Cluster, name: &str, code: Code) -> Result<(), Error> {
    make_pool_of(cluster, &PoolSpec { code: Some(code), ..PoolSpec::new(name, code.width()) }, None)
}

fn make_pool_of(cluster: &mut Cluster, spec: &PoolSpec, rails: Option<u8>) -> Result<(), Error> {
    let spread = SpreadChange { rails, ..SpreadChange::default() };
    cluster.change("the list of pools", &reads_create_pool(), |keys| create_pool_on(keys, spec, &spread))?;
    ClusterStatus::wait_for(cluster, "the new pool", LIMIT, ClusterStatus::is_clean).map(|_| ())
}

fn temp_dir(base: &Path) -> Result<tempfile::TempDir, Error> {
    let dir = tempfile::Builder::new().prefix("drystone-bench-").tempdir_in(base);
    dir.map_err(io(&format!("make a directory in {}", base.display())))
}

/// Starting and idling.
pub struct Idle {
    /// Seconds from starting three processes to every PG serving, each run.
    pub start_to_active: Vec<f64>,
    /// Resident megabytes of the largest node, each run.
    pub resident_mb: Vec<f64>,
}

/// Starts a cluster that has a pool and no data, several times.
pub fn start_and_idle(base: &Path, runs: usize) -> Result<Idle, Error> {
    let dir = temp_dir(base)?;
    let mut fleet =
        fleet(&Build::own()?, dir.path(), Shape { disk_bytes: IDLE_DISK_BYTES, ..Shape::usual(0) })?;
    fleet.start_all()?;
    make_pool(&mut Cluster::at(&fleet.controls())?, POOL, NODES)?;
    fleet.stop_all()?;
    let mut idle = Idle { start_to_active: Vec::new(), resident_mb: Vec::new() };
    for _ in 0..runs {
        let watch = Stopwatch::start();
        for index in 0..fleet.nodes.len() {
            fleet.spawn(index)?;
        }
        let mut cluster = Cluster::at(&fleet.controls())?;
        let active = |status: &ClusterStatus| status.is_active() && status.nodes_up() == NODES as usize;
        ClusterStatus::wait_for(&mut cluster, "every PG to serve", LIMIT, active)?;
        idle.start_to_active.push(watch.elapsed().as_secs_f64());
        drop(cluster);
        for index in 0..fleet.nodes.len() {
            fleet.wait_ready(index)?;
        }
        let resident = (0..fleet.nodes.len())
            .filter_map(|index| procfs::resident_bytes(fleet.pid(index)?).ok())
            .max()
            .unwrap_or(0);
        idle.resident_mb.push(resident as f64 / 1e6);
        fleet.stop_all()?;
    }
    Ok(idle)
}

/// Three nodes under load.
pub struct Setting {
    // Dropped in this order: nodes before their files.
    fleet: Fleet,
    _devices: Vec<FlushlessDevice>,
    disk_files: Vec<PathBuf>,
    pub cluster: Cluster,
    engine: PathBuf,
    image_bytes: u64,
    /// How often the image has to be written until every byte of the disks has been.
    passes: u64,
    /// What plain fio works on.
    pub plain_file: PathBuf,
    /// The host that fio takes for its own; with `none` it reads from primaries.
    pub read_host: &'static str,
    key_file: String,
    uses_epoll: bool,
    dir: tempfile::TempDir,
}

/// Waits for the end of a fio that was started.
pub fn wait_for_fio(mut run: FioRun) -> Result<FioResult, Error> {
    let result = run.wait_until(Deadline::after(LIMIT))?;
    result.ok_or_else(|| Error::TimedOut { what: "a run of fio".to_owned(), seconds: LIMIT.as_secs() })
}

impl Setting {
    /// Starts the nodes and makes the image.
    pub fn new(base: &Path) -> Result<Self, Error> {
        Self::of(&Build::own()?, base, Shape::usual(IMAGE_BYTES))
    }

    /// The same for any build and size.
    pub fn of(build: &Build, base: &Path, shape: Shape) -> Result<Self, Error> {
        let (dir, image_bytes) = (temp_dir(base)?, shape.image_bytes);
        let mut fleet = fleet(build, dir.path(), shape)?;
        let disk_files = Vec::from_iter(fleet.nodes.iter().flat_map(|node| node.disks.clone()));

        let mut devices = Vec::new();
        for disk in fleet.nodes.iter_mut().flat_map(|node| &mut node.disks).filter(|_| shape.is_flushless) {
            let device = FlushlessDevice::over(disk)?;
            disk.clone_from(&device.path);
            devices.push(device);
        }

        let secret = shape.policy.map(|policy| fleet.close(policy.encrypt)).transpose()?;
        fleet.start_all()?;
        let key = secret.as_ref().map_or_else(KeySource::none, KeySource::file);
        let mut cluster =
            Contact { cluster: Some(fleet.cluster_flag()), key, ..Contact::default() }.connect()?;
        make_pool_of(&mut cluster, &PoolSpec::new(POOL, shape.nodes.min(NODES) as u8), shape.rails)?;
        let mut key_file = "none".to_owned();
        if let Some(secret) = secret {
            key_file = dir.path().join("key").display().to_string();
            let mut create = Command::new(build.file("drystone")?);
            create.args(["key", "create", "fio", "--image", IMAGE, "--output", &key_file]);
            run_to_end(
                create.env("DRYSTONE_KEY_FILE", secret).env("DRYSTONE_CLUSTER", fleet.cluster_flag()),
            )?;
        }
        cluster.create_image(IMAGE, POOL, image_bytes)?;
        let engine = build.file("libdrystone_fio.so")?;
        Ok(Self {
            fleet,
            _devices: devices,
            disk_files,
            cluster,
            engine,
            image_bytes,
            passes: (shape.disk_bytes * u64::from(shape.disks))
                .div_ceil(image_bytes)
                .clamp(DISK_IMAGES, PASSES_MAX)
                + 1,
            plain_file: dir.path().join("plain"),
            read_host: "none",
            key_file,
            uses_epoll: shape.uses_epoll,
            dir,
        })
    }

    /// The image, through our engine.
    pub fn image_target(&self) -> Target {
        self.target(IMAGE)
    }

    /// Any image, through our engine.
    pub fn target(&self, image: &str) -> Target {
        let cluster = self.fleet.cluster_flag();
        Target::Image { engine: self.engine.clone(), cluster, image: image.into() }
    }

    /// Control addresses, as `--cluster` wants them.
    pub fn cluster_flag(&self) -> String {
        self.fleet.cluster_flag()
    }

    /// Where a file of this run goes.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Whether a service holds any image.
    pub fn is_held(&mut self) -> Result<bool, Error> {
        for image in self.cluster.images()? {
            if !self.cluster.range(&placement::key::holder_alive(image.id))?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Writes the image, takes a snapshot, and overwrites the image twice at random.
    pub fn age(&mut self) -> Result<(), Error> {
        self.overwrite(&self.image_target())?;
        self.snapshot(IMAGE, "aged")?;
        self.overwrite_twice_at_random(&self.image_target())?;
        ClusterStatus::wait_for(&mut self.cluster, "a clean cluster", LIMIT, ClusterStatus::is_clean)
            .map(drop)
    }

    /// Writes every block twice, in random order.
    pub fn overwrite_twice_at_random(&self, target: &Target) -> Result<(), Error> {
        let extra = vec![format!("--size={}", self.image_bytes), "--loops=2".into()];
        self.run(&FioJob { name: "age".into(), rw: "randwrite", bs: "4k", depth: 128, extra }, target)
            .map(drop)
    }

    pub fn fill_plain_file(&self) -> Result<(), Error> {
        self.overwrite(&Target::File(self.plain_file.clone()))
    }

    pub fn snapshot(&mut self, image: &str, name: &str) -> Result<Snapshot, Error> {
        let id = self.cluster.image(image)?.id;
        Ok(self.cluster.take_snapshots(&[(id, name)])?.pop().unwrap_or_default())
    }

    /// Clones an image as it is now.
    pub fn clone_image(&mut self, parent: &str, name: &str) -> Result<(), Error> {
        let Snapshot { image, lineage, .. } = self.snapshot(parent, "parent")?;
        let new = NewClone {
            image,
            layer: lineage.layer,
            name: name.into(),
            pool: POOL.into(),
            names_pool: None,
            size_bytes: None,
        };
        let create = |keys: &_| clones::create(keys, &new, now_ms());
        self.cluster.change("the images", &clones::reads_create(&new), create).map(drop)
    }

    /// Writes a target from front to end, since reads must find data, and repeats that until every byte of the disks has been
    /// written: a file on tmpfs gets its memory when a page is first touched, which costs as much as a whole write and which
    /// no drive has.
    pub fn overwrite(&self, target: &Target) -> Result<(), Error> {
        if self.passes <= PASSES_MAX {
            self.allocate_disks()?;
        }

        let extra = vec![format!("--size={}", self.image_bytes), format!("--loops={}", self.passes)];
        self.run(&FioJob { name: "fill".into(), rw: "write", bs: "1m", depth: 16, extra }, target).map(|_| ())
    }

    /// Large writes use the same free runs again and again, so they alone would leave parts of the files untouched.
    fn allocate_disks(&self) -> Result<(), Error> {
        let allocate = |path: &PathBuf| {
            let file = File::options().write(true).open(path)?;
            Ok(fallocate(&file, FallocateFlags::empty(), 0, file.metadata()?.len())?)
        };
        self.disk_files.iter().try_for_each(allocate).map_err(io("allocate a disk's file"))
    }

    /// Runs a row on a target.
    pub fn fio(&self, row: &Row, target: &Target, seconds: u32) -> Result<FioResult, Error> {
        let job = FioJob {
            name: row.name.into(),
            rw: row.rw,
            bs: row.bs,
            depth: row.depth,
            extra: vec![
                format!("--size={}", self.image_bytes),
                "--rwmixread=70".into(),
                "--time_based".into(),
                format!("--runtime={seconds}"),
                // Without a map of blocks done, fio's own cost does not grow with the run.
                "--norandommap".into(),
            ],
        };
        self.run(&job, target)
    }

    /// Runs fio to its end.
    pub fn run(&self, job: &FioJob, target: &Target) -> Result<FioResult, Error> {
        wait_for_fio(self.start_fio(job, target)?)
    }

    /// Starts fio.
    pub fn start_fio(&self, job: &FioJob, target: &Target) -> Result<FioRun, Error> {
        let mut variables =
            vec![("DRYSTONE_READ_HOST", self.read_host), ("DRYSTONE_KEY_FILE", &self.key_file)];
        variables.extend(self.uses_epoll.then_some(EPOLL));
        job.spawn_with(target, self.dir.path(), &variables)
    }

    pub fn stop_node(&mut self, index: usize) -> Result<(), Error> {
        self.fleet.stop(index)
    }

    pub fn start_node(&mut self, index: usize) -> Result<(), Error> {
        self.fleet.spawn(index)?;
        self.fleet.wait_ready(index).map(drop)
    }

    /// The nodes' processes.
    pub fn pids(&self) -> Vec<u32> {
        (0..self.fleet.nodes.len()).filter_map(|index| self.fleet.pid(index)).collect()
    }

    /// CPU time of all nodes so far.
    pub fn nodes_cpu(&self) -> Result<Duration, Error> {
        cpu_of(&self.pids())
    }

    /// The nodes' own counters.
    pub fn counters(&self) -> Result<DataCoreCounters, Error> {
        fleet_counters(&self.fleet)
    }

    /// The sum of one metric over all nodes.
    pub fn counter(&self, family: &str) -> Result<f64, Error> {
        self.counter_of_each(family).map(|each| each.iter().sum())
    }

    /// The same for each node.
    pub fn counter_of_each(&self, family: &str) -> Result<Vec<f64>, Error> {
        let serving = self.fleet.nodes.iter().filter_map(|node| node.addresses.as_ref());
        serving.map(|at| Ok(data_core_sum(&scrape(at.http)?, family))).collect()
    }

    /// Stops the nodes cleanly.
    pub fn end(mut self) -> Result<(), Error> {
        self.fleet.stop_all()
    }
}
