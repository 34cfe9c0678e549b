//! The demonstration: three nodes on this machine, stock fio through Drystone's engine, a node that dies
//! in the middle of a verified write run and comes back, and a table.
//!
//! Everything made here is gone afterwards, also after Ctrl-C: child processes and the directory belong to
//! values that clean up when they are dropped, and children end with this process whatever happens to it.

mod cloned;
mod coded;
mod page;
mod served;
mod shared;
mod stored;

use crate::fio::{self, FioJob, FioResult, FioRun, Target};
use crate::fleet::{Fleet, FleetPlan};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::error::{at, doing};
use admin_cluster::scrape::{NodeAddresses, data_core_sum, scrape};
use admin_cluster::units::ByteSize;
use admin_reports::health::ClusterStatus;
use meta::txn::PoolSpec;
use reactor::backend::{Backend, DiskFile, DiskOpenError};
use serde::Serialize;
use std::path::{Path, PathBuf};
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::{Deadline, Stopwatch};
use support_os::process::last_lines;
use support_os::procfs;

/// How long fio runs when a person copies the printed command.
const KEPT_SECONDS: u32 = 5;
const NODES: u64 = 3;
const PGS: u32 = 16;
const SLICES: u32 = 4;
const POOL: &str = "demo";
const IMAGE: &str = "disk1";
/// The image's data and the store's own, three times over, with room to write everything twice.
const DISK_BYTES: u64 = 8 << 30;
/// Region of the image that the 4 KiB runs use, all of it written by the first run; and what is enough where nothing is
/// measured.
const SMALL_REGION: ByteSize = ByteSize(512 << 20);
const UNMEASURED_REGION: ByteSize = ByteSize(64 << 20);
/// Region that is being written while the node dies, after the first.
const CRASH_REGION: ByteSize = ByteSize(256 << 20);
/// Writes per second while the node dies: makes the run last long enough for the death to fall into it.
const CRASH_RATE: u64 = 8192;
/// When the node is killed, and when it is started again, after the start of the run.
const KILL_AFTER: Duration = Duration::from_secs(2);
const RESTART_AFTER: Duration = Duration::from_secs(4);
/// The longest that any step may take, or a run of fio may stand still, before the demonstration calls itself failed.
const STEP_LIMIT: Duration = Duration::from_secs(120);
/// How often the display is refreshed while something runs.
const REFRESH: Duration = Duration::from_millis(100);
/// Which node dies.
const VICTIM: usize = 1;

/// What is shown.
pub struct Settings {
    /// Leave the cluster running afterwards, until it is stopped.
    pub keep: bool,
    /// Where the disks' files are made, unless among the temporary files.
    pub dir: Option<PathBuf>,
    /// Size of the image.
    pub image_size: ByteSize,
    /// Seconds of each measurement; 0 measures nothing.
    pub seconds: u32,
    /// The fio engine, unless it is the one beside this program.
    pub engine: Option<PathBuf>,
}

/// Who is told the story.
pub trait Audience {
    /// A line that stays.
    fn line(&self, text: &str) -> Result<(), Error>;
    /// Work continues: this, or the same as before.
    fn busy(&self, doing: Option<String>);
    /// No more work follows.
    fn idle(&self);
    /// All measurements are made.
    fn measured(&self, runs: &[Run]) -> Result<(), Error>;
    /// The cluster is kept, and the report is complete.
    fn kept(&self, report: &Report) -> Result<(), Error>;
}

/// What was measured in a run of fio.
#[derive(Serialize)]
pub struct Run {
    /// Its name.
    pub run: &'static str,
    /// Operations per second.
    pub iops: f64,
    /// Their bytes.
    pub bytes_per_second: f64,
    /// Median latency.
    pub p50_us: f64,
    /// The 99th percentile.
    pub p99_us: f64,
    /// CPU time of nodes and fio.
    pub cpu_us_per_operation: f64,
}

/// What the demonstration has found.
#[derive(Default, Serialize)]
pub struct Report {
    /// Why it failed.
    pub error: Option<String>,
    runs: Vec<Run>,
    /// The longest that one operation took when a node was killed.
    longest_pause_ms: Option<f64>,
    /// How the cluster is reached, when it is kept.
    pub cluster: Option<String>,
    nodes: Vec<NodeAddresses>,
}

/// Runs it. After a failure, `report` has what was found until then.
pub fn run(args: &Settings, audience: &dyn Audience, stop: Stop, report: &mut Report) -> Result<(), Error> {
    let mut demo = Demo::new(args, audience, stop)?;
    let kept = demo.tell(report).and_then(|()| if args.keep { demo.keep(report) } else { Ok(()) });
    audience.idle();
    kept.and(demo.fleet.stop_all())
}

struct Demo<'a> {
    // Dropped in this order: nodes before the directory that their files are in.
    service: Option<support_os::child::Child>,
    fleet: Fleet,
    cluster: Cluster,
    dir: tempfile::TempDir,
    args: &'a Settings,
    audience: &'a dyn Audience,
    small: ByteSize,
    binary: PathBuf,
    target: Target,
    stop: Stop,

    clock: Stopwatch,
}

/// Random writes of 4 KiB to this many bytes, which are read back and verified.
fn verified(name: &str, depth: u32, bytes: u64, flags: &[&str]) -> FioJob {
    let size = format!("--size={bytes}");
    let extra = [&size, "--verify=crc32c", "--verify_fatal=1"].into_iter().chain(flags.iter().copied());
    FioJob { name: name.into(), rw: "randwrite", bs: "4k", depth, extra: extra.map(String::from).collect() }
}

/// fio runs in the socket's directory.
fn nbd_target(image: &str) -> Target {
    Target::Nbd(format!("nbd+unix:///{image}?socket={}", served::SOCKET))
}

/// The engine, where cargo or the package has put it. `cargo install` brings none, and fio may be of another version.
fn find_engine(args: &Settings, binary: &Path) -> Result<Option<PathBuf>, Error> {
    // fio resolves a relative path from its own directory.
    if let Some(path) = &args.engine {
        fio::check()?;
        return path.canonicalize().map(Some).map_err(at("find the fio engine", path));
    }
    fio::version()?;
    let places = ["libdrystone_fio.so", "../lib/drystone/libdrystone_fio.so"];
    Ok(places
        .iter()
        .find_map(|place| binary.with_file_name(place).canonicalize().ok())
        .filter(|_| fio::check().is_ok()))
}

impl<'a> Demo<'a> {
    fn new(args: &'a Settings, audience: &'a dyn Audience, stop: Stop) -> Result<Self, Error> {
        let small = if args.seconds > 0 { SMALL_REGION } else { UNMEASURED_REGION };
        if args.image_size.0 < small.0 + CRASH_REGION.0 {
            return Err(Error::refused(
                "run the demonstration",
                format!("--image-size must be at least {}", ByteSize(small.0 + CRASH_REGION.0)),
            ));
        }
        let binary = std::env::current_exe().map_err(doing("find this program"))?;
        let engine = find_engine(args, &binary)?;
        let base = args.dir.clone().unwrap_or_else(std::env::temp_dir);
        let dir = tempfile::Builder::new().prefix("drystone-demo-").tempdir_in(&base);
        let dir = dir.map_err(at("make a directory in", &base))?;
        let fleet = Fleet::prepare(FleetPlan {
            binary: binary.clone(),
            dir: dir.path().to_path_buf(),
            nodes: NODES,
            disks: 1,
            disk_bytes: DISK_BYTES.max(2 * args.image_size.0),
            slices: SLICES,
            flags: ["--cores", "1", "--cpus", "none", "--meta-bytes", "64MiB"].map(String::from).to_vec(),
            log: "info".into(),
        })?;
        let target = match engine {
            Some(engine) => Target::Image { engine, cluster: fleet.cluster_flag(), image: IMAGE.into() },
            None => nbd_target(IMAGE),
        };

        Ok(Self {
            cluster: Cluster::at(&fleet.controls())?,
            service: None,
            fleet,
            dir,
            args,
            audience,
            small,
            binary,
            target,
            stop,

            clock: Stopwatch::start(),
        })
    }

    /// A line that stays, with the time since the start.
    fn say(&self, text: &str) -> Result<(), Error> {
        let line = format!("[{:6.1} s] {text}", self.clock.elapsed().as_secs_f64());
        self.audience.line(&line)
    }

    fn tell(&mut self, report: &mut Report) -> Result<(), Error> {
        self.start()?;
        if matches!(self.target, Target::Nbd(_)) {
            self.say(
                "no engine for this fio is installed, so it goes through NBD; the package's engine is faster",
            )?;
            self.socket()?;
        }
        self.verified_writes()?;
        self.serve()?;
        self.snapshot_and_clone()?;
        self.share_files()?;
        self.store_objects()?;
        if self.args.seconds > 0 {
            self.measure(&mut report.runs)?;
        }
        report.longest_pause_ms = Some(self.death_of_a_node()?.as_secs_f64() * 1e3);
        self.say("done")?;
        if self.args.seconds > 0 {
            self.audience.measured(&report.runs)?;
        }
        if matches!(Backend::detect(), Ok(Backend::Epoll)) {
            self.audience.line(&format!(
                "This ran on epoll instead of io_uring: {}.\n`drystone doctor` tells why, and how to allow io_uring.",
                Backend::EPOLL_COST
            ))?;
        }
        Ok(())
    }

    fn start(&mut self) -> Result<(), Error> {
        self.say(&format!("starting {NODES} nodes in {}", self.dir.path().display()))?;
        let watch = Stopwatch::start();
        self.fleet.start_all()?;
        self.cluster.create_pool(&PoolSpec { pg_count: Some(PGS), ..PoolSpec::new(POOL, NODES as u8) })?;
        self.wait_clean("the pool's placement groups")?;
        self.cluster.create_image(IMAGE, POOL, self.args.image_size.0)?;
        self.say(&format!(
            "three nodes serve after {:.1} s: pool {POOL} (3 copies, {PGS} PGs), image {IMAGE} ({})",
            watch.elapsed().as_secs_f64(),
            self.args.image_size
        ))
    }

    fn wait_clean(&mut self, what: &str) -> Result<ClusterStatus, Error> {
        let (audience, stop) = (self.audience, &self.stop);
        ClusterStatus::wait_for(&mut self.cluster, what, STEP_LIMIT, |status| {
            audience.busy(Some(format!("waiting for {what}: {}", status.summary())));
            stop.is_requested() || status.is_clean()
        })
        .and_then(|status| self.stop.check().map_err(Error::from).map(|()| status))
    }

    /// CPU time of all nodes and the attach service so far.
    fn nodes_cpu(&self) -> Duration {
        (0..self.fleet.nodes.len())
            .filter_map(|index| self.fleet.pid(index))
            .chain(self.service.as_ref().map(|service| service.0.id()))
            .filter_map(|pid| procfs::cpu_time(pid).ok())
            .map(|time| time.own)
            .sum()
    }

    /// Runs fio to its end, showing that it is alive, with something to do meanwhile.
    fn fio(
        &mut self,
        job: &FioJob,
        meanwhile: impl FnMut(&mut Self, Duration) -> Result<(), Error>,
    ) -> Result<FioResult, Error> {
        let run = job.spawn(&self.target, self.dir.path())?;
        self.wait_for_fio(&job.name, run, meanwhile)
    }

    /// A run has a fixed amount of work, which takes long on a busy machine or a slow disk. So it fails only by standing still.
    fn wait_for_fio(
        &mut self,
        name: &str,
        mut run: FioRun,
        mut meanwhile: impl FnMut(&mut Self, Duration) -> Result<(), Error>,
    ) -> Result<FioResult, Error> {
        let watch = Stopwatch::start();
        let mut deadline = Deadline::after(STEP_LIMIT);
        let mut served_before = None;
        loop {
            let elapsed = watch.elapsed();
            self.audience.busy(Some(format!("fio {name}: {:.1} s", elapsed.as_secs_f64())));
            self.stop.check()?;
            if let Some(result) = run.wait_until(Deadline::after(REFRESH))? {
                return Ok(result);
            }

            if deadline.passed() {
                let served = Some(self.served_bytes()?);
                if served == served_before {
                    return Err(Error::timed_out(format!("progress of fio run {name}"), STEP_LIMIT));
                }
                served_before = served;
                deadline = Deadline::after(STEP_LIMIT);
            }
            meanwhile(self, elapsed)?;
        }
    }

    /// The payload of all successful operations so far, on the nodes that are known to serve.
    fn served_bytes(&self) -> Result<u64, Error> {
        let mut bytes = 0;
        for addresses in self.fleet.nodes.iter().filter_map(|node| node.addresses.as_ref()) {
            bytes += data_core_sum(&scrape(addresses.http)?, "drystone_operation_bytes_total") as u64;
        }
        Ok(bytes)
    }

    fn verified_writes(&mut self) -> Result<(), Error> {
        self.say("fio: random writes of 4 KiB, then everything is read back and verified (crc32c)")?;
        let job = verified("verify", 64, self.small.0, &[]);
        let result = self.fio(&job, |_, _| Ok(()))?;
        self.say(&format!("      {} operations, every block verified", result.ios))
    }

    fn measure(&mut self, runs: &mut Vec<Run>) -> Result<(), Error> {
        let small = format!("--size={}", self.small.0);
        let whole = format!("--size={}", self.args.image_size.0);
        for (name, rw, bs, depth, size) in [
            ("randread-4k-d1", "randread", "4k", 1, &small),
            ("randwrite-4k-d1", "randwrite", "4k", 1, &small),
            ("randread-4k-d128", "randread", "4k", 128, &small),
            ("randwrite-4k-d128", "randwrite", "4k", 128, &small),
            ("write-1m-d16", "write", "1m", 16, &whole),
            ("read-1m-d16", "read", "1m", 16, &whole),
        ] {
            let job = FioJob {
                name: name.into(),
                rw,
                bs,
                depth,
                extra: vec![size.clone(), "--time_based".into(), format!("--runtime={}", self.args.seconds)],
            };
            let before = self.nodes_cpu();
            let result = self.fio(&job, |_, _| Ok(()))?;
            let cpu = self.nodes_cpu().saturating_sub(before) + result.cpu;
            runs.push(self.row(name, &result, cpu)?);
        }
        Ok(())
    }

    fn row(&mut self, name: &'static str, result: &FioResult, cpu: Duration) -> Result<Run, Error> {
        let per_op = cpu.as_secs_f64() * 1e6 / result.ios.max(1) as f64;

        self.say(&format!("fio: {name}: {:.0} IOPS, p50 {:.0} us", result.iops, result.p50_us))?;
        Ok(Run {
            run: name,
            iops: result.iops,
            bytes_per_second: result.bytes_per_second,
            p50_us: result.p50_us,
            p99_us: result.p99_us,
            cpu_us_per_operation: per_op,
        })
    }

    /// The kernel keeps a killed process's locks until its last I/O has ended. On a busy machine that takes longer than a starting
    /// node waits, and here no systemd starts the node once more.
    fn wait_for_victims_locks(&self) -> Result<(), Error> {
        let node = self.fleet.nodes.get(VICTIM).ok_or(Error::NoCluster)?;
        let deadline = Deadline::after(STEP_LIMIT);

        for path in node.disks.iter().chain([&node.dir.join("meta")]) {
            // Each attempt waits a moment by itself.
            while matches!(DiskFile::open(path), Err(DiskOpenError::InUse(_))) {
                self.stop.check()?;
                if deadline.passed() {
                    return Err(Error::timed_out(format!("the lock on {}", path.display()), STEP_LIMIT));
                }
            }
        }
        Ok(())
    }

    /// The longest operation while it died.
    fn death_of_a_node(&mut self) -> Result<Duration, Error> {
        let coded = self.begin_coded_writes()?;
        let victim = self.fleet.nodes.get(VICTIM).map_or(0, |node| node.id.0);
        self.say(&format!(
            "fio: verified random writes; node {victim} will be killed in the middle of them"
        ))?;
        let flags = [&format!("--offset={}", self.small.0), &format!("--rate_iops={CRASH_RATE}")];
        let job = verified("crash", 32, CRASH_REGION.0, &flags.map(String::as_str));
        let (mut killed, mut restarted) = (false, false);
        let result = self.fio(&job, |demo, elapsed| {
            if !killed && elapsed >= KILL_AFTER {
                killed = true;
                demo.fleet.kill(VICTIM)?;
                demo.say(&format!("      node {victim} killed with SIGKILL"))?;
            }
            if !restarted && elapsed >= RESTART_AFTER {
                restarted = true;
                demo.wait_for_victims_locks()?;
                demo.fleet.spawn(VICTIM)?;
                demo.say(&format!("      node {victim} started again"))?;
            }
            Ok(())
        })?;
        if !restarted {
            return Err(Error::refused("show a node's death", "fio was done before it happened"));
        }
        self.fleet.wait_ready(VICTIM)?;
        self.say(&format!(
            "      fio noticed nothing but a pause: {} operations, all verified, the longest took {:.0} ms",
            result.ios,
            result.longest.as_secs_f64() * 1e3
        ))?;
        self.end_coded_writes(coded)?;
        let watch = Stopwatch::start();
        let status = self.wait_clean("every PG to be clean again")?;
        self.say(&format!("clean again {:.1} s later: {}", watch.elapsed().as_secs_f64(), status.summary()))?;
        self.verify_coded_writes()?;
        Ok(result.longest)
    }

    /// What a person may do with the cluster: commands to copy as they are.
    fn instructions(&self, page: &str) -> String {
        let cluster = self.fleet.cluster_flag();
        let engine = match &self.target {
            Target::Image { engine, .. } => {
                format!("external:{} --cluster=$DRYSTONE_CLUSTER --image={IMAGE}", engine.display())
            }
            Target::File(_) | Target::Nbd(_) | Target::Rbd(_) => format!(
                "nbd --uri='nbd+unix:///{IMAGE}?socket={}'",
                self.dir.path().join(served::SOCKET).display()
            ),
        };
        let program = self.binary.parent().unwrap_or(Path::new(".")).display();
        let mut text = format!(
            "The cluster keeps running; in another terminal:\n\n  \
             export PATH={program}:$PATH DRYSTONE_CLUSTER={cluster}\n  \
             drystone status\n  \
             drystone image ls\n  \
             drystone meta get /\n  \
             fio --name=t --ioengine={engine} \\\n      \
             --rw=randrw --bs=4k --iodepth=32 --thread --time_based --runtime={KEPT_SECONDS}\n\n"
        );
        for (index, node) in self.fleet.nodes.iter().enumerate() {
            if let (Some(addresses), Some(pid)) = (&node.addresses, self.fleet.pid(index)) {
                text += &format!(
                    "node {}: process {pid}, control {}, metrics http://{}/metrics, log {}\n",
                    node.id,
                    addresses.control,
                    addresses.http,
                    node.dir.join("log").display()
                );
            }
        }
        format!("{text}\n{page}\n\nCtrl-C stops it and removes everything.")
    }

    fn keep(&mut self, report: &mut Report) -> Result<(), Error> {
        let (_service, page) = self.start_page()?;
        self.audience.idle();
        report.cluster = Some(self.fleet.cluster_flag());
        report.nodes = self.fleet.nodes.iter().filter_map(|node| node.addresses.clone()).collect();
        self.audience.kept(report)?;
        self.audience.line(&self.instructions(&page))?;
        let mut first = Ok(());
        while !self.stop.is_requested() {
            // A node that dies by itself is worth an error, not a cluster that silently limps.
            for index in 0..self.fleet.nodes.len() {
                first = first.and(self.look_after(index)?);
            }
            self.cluster.wait_for_change()?;
        }
        first
    }

    /// Says so when a node has ended: the inner error is for the end, since the others continue.
    fn look_after(&mut self, index: usize) -> Result<Result<(), Error>, Error> {
        let Some(status) = self.fleet.ended(index) else { return Ok(Ok(())) };
        // Its process is gone: the end must not signal whoever has its number by then.
        self.fleet.kill(index)?;
        let Some(node) = self.fleet.nodes.get(index) else { return Ok(Ok(())) };
        let why = format!("it has ended by itself with {status}");
        let log = last_lines(&node.dir.join("log"));
        self.say(&format!("node {}: {why}; the others continue. Its last words:\n{log}", node.id))?;
        Ok(Err(Error::Node { node: node.id, why }))
    }
}
