//! Nodes of one cluster in this guest, on drives.

use super::system::LIMIT;
use super::{Context, system::utf8};
use crate::error::{GuestError, demand};
use crate::program;
use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, Contact};
use admin_cluster::scrape::scrape;
use admin_reports::health::ClusterStatus;
use demo::fleet::{Fleet, FleetPlan};
use drystone::KeySource;
use reactor::backend::Backend;
use rustix::process::Signal;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::overrides::LEASE_VARIABLE;
use support_os::process::last_lines;
use wire::ClusterId;

/// The pool of all images, and the image.
pub const POOL: &str = "p";
pub const IMAGE: &str = "i";
/// The identity of all clusters here: the same in every boot, and drives are fresh.
const CLUSTER: ClusterId = ClusterId(0x6775_6573_7400_0000_0000_0000_0000_0001);
/// Nodes' control ports: the guest has the network for itself.
const FIRST_PORT: u16 = 7701;
/// Slices of a disk, copies, placement groups: small, for a slow machine.
const SLICES: u32 = 2;
const COPIES: &str = "3";
const PGS: &str = "8";

/// Flags of every node: small ones, on a machine of two processors.
const FLAGS: [&str; 4] = ["--cpus", "none", "--meta-bytes", "16MiB"];
/// The data cores of a node, unless its test names their number.
const CORES: [&str; 2] = ["--cores", "2"];
/// The lease of nodes in a test without a failover, as in the process tests.
const LONG_LEASE_MS: u64 = 5_000;
/// Bytes of the file that goes into an image and out again.
pub const ROUND_TRIP_BYTES: usize = 12 << 20;

/// What a node counts when it polls its drives.
const POLLED: &str = "drystone_loop_disk_operations_polled_total";

/// Two files in a directory for each of three nodes.
pub fn disk_files(dir: &Path) -> Vec<Vec<PathBuf>> {
    let of_node = |node| ["a", "b"].map(|disk| dir.join(format!("disk{node}{disk}"))).to_vec();
    (1..=3).map(of_node).collect()
}

/// A cluster at work. Dropping it kills its nodes.
pub struct Nodes {
    fleet: Fleet,
    drystone: PathBuf,
    /// The secret of a closed cluster.
    key_file: Option<PathBuf>,
    /// The flag of `pool create` that says what kind of pool it makes.
    pub kind: [&'static str; 2],
    /// Whether that pool lies on hard disks and others at once.
    pub mixes_classes: bool,
}

impl Nodes {
    /// Prepares disks where that has not been done and starts a node for each list of them, with further flags of
    /// `drystone node`. Nodes' files are in `dir`. Disks that do not exist are made as files of `disk_bytes`.
    pub fn start_with(
        context: &Context,
        dir: &Path,
        disks: &[Vec<PathBuf>],
        disk_bytes: u64,
        flags: &[&str],
    ) -> Result<Self, GuestError> {
        Self::start_at(context, dir, disks, disk_bytes, flags, &[Ipv4Addr::LOCALHOST])
    }

    /// The same at these addresses, in turn.
    pub fn start_at(
        context: &Context,
        dir: &Path,
        disks: &[Vec<PathBuf>],
        disk_bytes: u64,
        flags: &[&str],
        addresses: &[Ipv4Addr],
    ) -> Result<Self, GuestError> {
        Self::prepare_at(context, dir, disks, disk_bytes, flags, addresses)?.start_all()
    }

    /// Starts nodes for a test without a failover. Their leases outlast the pauses of an emulated machine on a busy host, in which
    /// the product's would lapse again and again, and nothing would be served.
    pub fn start_with_long_leases(
        context: &Context,
        dir: &Path,
        disks: &[Vec<PathBuf>],
        flags: &[&str],
    ) -> Result<Self, GuestError> {
        Self::start_with_long_leases_at(context, dir, disks, 0, flags, &[Ipv4Addr::LOCALHOST])
    }

    /// The same with the arguments of `start_at`.
    pub fn start_with_long_leases_at(
        context: &Context,
        dir: &Path,
        disks: &[Vec<PathBuf>],
        disk_bytes: u64,
        flags: &[&str],
        addresses: &[Ipv4Addr],
    ) -> Result<Self, GuestError> {
        Self::prepare_at(context, dir, disks, disk_bytes, flags, addresses)?.with_long_leases().start_all()
    }

    /// Nodes that have yet to be started, with the arguments of `start_at`.
    pub fn prepare_at(
        context: &Context,
        dir: &Path,
        disks: &[Vec<PathBuf>],
        disk_bytes: u64,
        flags: &[&str],
        addresses: &[Ipv4Addr],
    ) -> Result<Self, GuestError> {
        let drystone = context.manifest.drystone.clone();
        let cores = if flags.contains(&"--cores") { &[][..] } else { &CORES };
        let mut fleet = Fleet::empty(FleetPlan {
            binary: drystone.clone(),
            dir: dir.into(),
            nodes: 0,
            disks: 1,
            disk_bytes,
            slices: SLICES,
            flags: FLAGS.iter().chain(cores).chain(flags).map(ToString::to_string).collect(),
            log: "info".into(),
        })?;
        fleet.cluster = CLUSTER;
        for ((index, disks), address) in disks.iter().enumerate().zip(addresses.iter().cycle()) {
            let control = SocketAddr::from((*address, FIRST_PORT + index as u16));
            let (first, more) =
                disks.split_first().ok_or_else(|| GuestError::Missing("a node's disk".into()))?;
            fleet.add(control, first.clone(), true)?;
            fleet.nodes[index].backend =
                context.manifest.epoll_nodes.contains(&index).then_some(Backend::Epoll);
            for disk in more {
                fleet.add_disk(index, disk.clone())?;
            }
        }

        let copies = if disks.len() == 1 { "1" } else { COPIES };
        Ok(Self { fleet, drystone, key_file: None, kind: ["--copies", copies], mixes_classes: false })
    }

    /// Gives nodes that have not started yet the leases of `start_with_long_leases`.
    pub fn with_long_leases(mut self) -> Self {
        self.fleet.variables.push((LEASE_VARIABLE, LONG_LEASE_MS.to_string().into()));
        self
    }

    /// Closes a cluster that has not started yet. `admin` and `command` have its secret.
    pub fn closed(mut self, encrypt: bool) -> Result<Self, GuestError> {
        self.key_file = Some(self.fleet.close(encrypt)?);
        Ok(self)
    }

    /// Starts all at once, since each needs the others to be ready.
    pub fn start_all(mut self) -> Result<Self, GuestError> {
        let count = self.fleet.nodes.len();
        (0..count).try_for_each(|index| self.start(index))?;
        (0..count).try_for_each(|index| self.wait_ready(index))?;
        Ok(self)
    }

    /// A pool of three copies with an image, all of it clean.
    pub fn make_image(&self, bytes: u64) -> Result<(), GuestError> {
        self.make_image_of(bytes, PGS)
    }

    /// The same with another number of placement groups.
    pub fn make_image_of(&self, bytes: u64, pgs: &str) -> Result<(), GuestError> {
        self.make_pool_of(pgs)?;
        self.command(&["image", "create", IMAGE, "--pool", POOL, "--size", &bytes.to_string()]).map(|_| ())
    }

    /// A pool of three copies, clean.
    pub fn make_pool(&self) -> Result<(), GuestError> {
        self.make_pool_of(PGS)
    }

    fn make_pool_of(&self, pgs: &str) -> Result<(), GuestError> {
        let mut words = vec!["pool", "create", POOL, self.kind[0], self.kind[1], "--pgs", pgs];
        words.extend(self.mixes_classes.then_some("--class=any"));
        self.command(&words)?;
        self.wait_clean().map(|_| ())
    }

    /// Administration in this process.
    pub fn admin(&self) -> Result<Cluster, GuestError> {
        let key = self.key_file.as_ref().map(KeySource::file).unwrap_or_default();
        Ok(Contact { cluster: Some(self.cluster_flag()), key, ..Contact::default() }.connect()?)
    }

    /// Control addresses, as `--cluster` wants them.
    pub fn cluster_flag(&self) -> String {
        self.fleet.cluster_flag()
    }

    /// Control addresses.
    pub fn controls(&self) -> Vec<SocketAddr> {
        self.fleet.controls()
    }

    /// Waits until every placement group has every copy.
    pub fn wait_clean(&self) -> Result<ClusterStatus, GuestError> {
        self.wait_for("a clean cluster", ClusterStatus::is_clean)
    }

    /// Waits for a state. An error carries the ends of the nodes' logs.
    pub fn wait_for(
        &self,
        what: &str,
        good: impl Fn(&ClusterStatus) -> bool,
    ) -> Result<ClusterStatus, GuestError> {
        ClusterStatus::wait_for(&mut self.admin()?, what, LIMIT, good)
            .map_err(|error| GuestError::Demand(format!("{error}\n{}", self.logs())))
    }

    fn logs(&self) -> String {
        let logs = self.fleet.nodes.iter().map(|node| (node.id, last_lines(&node.dir.join("log"))));
        logs.map(|(id, log)| format!("node {id}:\n{log}\n")).collect()
    }

    /// What nodes have said with these words.
    pub fn said(&self, words: &str) -> String {
        let logs = self.fleet.nodes.iter().map(|node| std::fs::read_to_string(node.dir.join("log")));
        let lines =
            |log: String| log.lines().filter(|line| line.contains(words)).collect::<Vec<_>>().join("\n");
        logs.map(|log| lines(log.unwrap_or_default())).collect::<Vec<_>>().join("\n")
    }

    /// Disk operations of a node that were found by polling.
    pub fn polled(&self, index: usize) -> Result<f64, GuestError> {
        self.counter(index, POLLED)
    }

    /// The metrics page of each node.
    pub fn metrics(&self) -> Result<Vec<String>, GuestError> {
        (0..self.fleet.nodes.len()).map(|index| self.metrics_of(index)).collect()
    }

    fn metrics_of(&self, index: usize) -> Result<String, GuestError> {
        let node = self.fleet.nodes.get(index).and_then(|node| node.addresses.as_ref());
        let http = node.ok_or_else(|| GuestError::Missing(format!("node {}", index + 1)))?.http;
        Ok(scrape(http)?)
    }

    /// The sum over a node's cores of what its metrics page has under this name.
    pub fn counter(&self, index: usize, name: &str) -> Result<f64, GuestError> {
        let page = self.metrics_of(index)?;
        let lines = page.lines().filter(|line| line.starts_with(name));
        Ok(lines.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).sum())
    }

    /// CPU time of all nodes that run.
    pub fn cpu_time(&self) -> Result<Duration, GuestError> {
        let pids = (0..self.fleet.nodes.len()).filter_map(|index| self.fleet.pid(index));
        let times = pids.map(|pid| support_os::procfs::cpu_time(pid).map(|time| time.total()));
        times.sum::<Result<Duration, _>>().map_err(GuestError::io("read the nodes' CPU time"))
    }

    /// A node's process.
    #[cfg(feature = "rdma")]
    pub fn pid(&self, index: usize) -> Result<u32, GuestError> {
        let missing = || GuestError::Missing(format!("the process of node {}", index + 1));
        self.fleet.pid(index).ok_or_else(missing)
    }

    /// Kills a node.
    pub fn kill(&mut self, index: usize) -> Result<(), GuestError> {
        Ok(self.fleet.kill(index)?)
    }

    /// Stops a node's process in the middle of whatever it does, until `resume`.
    pub fn pause(&self, index: usize) -> Result<(), GuestError> {
        Ok(self.fleet.signal(index, Signal::STOP)?)
    }

    /// Lets it continue.
    pub fn resume(&self, index: usize) -> Result<(), GuestError> {
        Ok(self.fleet.signal(index, Signal::CONT)?)
    }

    /// Starts a node again, without waiting for it. It dies with the thread that does this.
    pub fn start(&mut self, index: usize) -> Result<(), GuestError> {
        Ok(self.fleet.spawn(index)?)
    }

    /// Waits until a node that was started serves, for as long as anything may take here: the fleet's own limit is one for
    /// machines, not for a guest whose host is busy.
    pub fn wait_ready(&mut self, index: usize) -> Result<(), GuestError> {
        let deadline = Deadline::after(LIMIT);
        loop {
            match self.fleet.wait_ready(index) {
                Err(Error::TimedOut { .. }) if !deadline.passed() => {}
                outcome => return Ok(outcome.map(|_| ())?),
            }
        }
    }

    /// Where a node's first data core listens.
    pub fn data_address(&self, index: usize) -> Result<SocketAddr, GuestError> {
        let missing = || GuestError::Missing(format!("the data address of node {}", index + 1));
        let node = self.fleet.nodes.get(index).ok_or_else(missing)?;
        let text = self.command(&["meta", "get", &placement::key::node(node.id)])?;
        let value = text.find('{').and_then(|at| text.get(at..)).ok_or_else(missing)?;
        let mut values = serde_json::Deserializer::from_str(value).into_iter::<placement::Node>();
        let node = values.next().and_then(Result::ok).ok_or_else(missing)?;
        node.cores.first().copied().ok_or_else(missing)
    }

    /// Imports a file as an image of this name, exports it and compares.
    pub fn round_trip(&self, name: &str, dir: &Path) -> Result<(), GuestError> {
        let (source, target) = (dir.join("source"), dir.join("target"));
        let mut rng = super::pattern::Rng::new(7);
        let bytes: Vec<u8> = (0..ROUND_TRIP_BYTES / 8).flat_map(|_| rng.bits().to_le_bytes()).collect();
        let failed = |path: &Path| GuestError::io(format!("use {}", path.display()));
        std::fs::write(&source, &bytes).map_err(failed(&source))?;
        self.command(&["image", "import", utf8(&source)?, name, "--pool", POOL])?;
        self.command(&["image", "export", name, utf8(&target)?])?;
        let back = std::fs::read(&target).map_err(failed(&target))?;
        demand(back == bytes, || "the exported image differs from what was imported".into())?;
        [source, target].iter().try_for_each(|path| std::fs::remove_file(path).map_err(failed(path)))
    }

    /// Runs the command on this cluster and returns what it printed.
    pub fn command(&self, args: &[&str]) -> Result<String, GuestError> {
        let mut command = Command::new(&self.drystone);
        if let Some(file) = &self.key_file {
            command.env("DRYSTONE_KEY_FILE", file);
        }
        program::run(command.args(args).env("DRYSTONE_CLUSTER", self.fleet.cluster_flag()))
    }

    /// Stops all nodes in order and checks every disk with all its data, but for those that are gone.
    pub fn end(mut self, gone: &[PathBuf]) -> Result<(), GuestError> {
        self.fleet.stop_all()?;
        for node in &self.fleet.nodes {
            let log = std::fs::read_to_string(node.dir.join("log")).unwrap_or_default();
            let panicked = log.lines().find(|line| line.contains("panicked at"));
            demand(panicked.is_none(), || format!("node {}: {}", node.id, panicked.unwrap_or("")))?;
            for disk in node.disks.iter().filter(|disk| !gone.contains(disk)) {
                check(&self.drystone, disk, true)?;
            }
        }
        Ok(())
    }
}

/// `drystone disk prepare`, for the cluster of all tests.
pub fn prepare(drystone: &Path, disk: &Path) -> Result<String, GuestError> {
    let mut command = Command::new(drystone);
    command.args(["disk", "prepare", utf8(disk)?, "--slices", &SLICES.to_string()]);
    program::run(command.args(["--cluster-id", &CLUSTER.to_string()]))
}

/// The same behind an SSD, with the smallest share.
pub fn prepare_pair(drystone: &Path, disk: &Path, ssd: &Path) -> Result<String, GuestError> {
    let mut command = Command::new(drystone);
    command.args(["disk", "prepare", utf8(disk)?, "--slices", &SLICES.to_string(), "--fast", utf8(ssd)?]);
    program::run(command.args([
        "--fast-size",
        &format!("{}M", 16 * SLICES),
        "--cluster-id",
        &CLUSTER.to_string(),
    ]))
}

/// `drystone disk check`: an error carries what it found.
pub fn check(drystone: &Path, disk: &Path, data: bool) -> Result<String, GuestError> {
    let mut command = Command::new(drystone);
    command.args(["disk", "check", utf8(disk)?]);
    if data {
        command.arg("--data");
    }
    program::run(&mut command)
}
