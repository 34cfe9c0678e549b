//! A host that maps an image: three nodes, the services, and a load that verifies.

use super::Context;
use super::cluster::{IMAGE, Nodes, disk_files};
use super::system::{text, tool, utf8, wait_until};
use crate::error::{GuestError, demand};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use support_os::process::last_lines;
use testbed_rig::Service;

/// Bytes of each node's disk, a sparse file in memory, and of the image.
const DISK_BYTES: u64 = 192 << 20;
pub const IMAGE_BYTES: u64 = 160 << 20;
/// Requests that come to their end between two disturbances.
const REQUESTS: u64 = 150;
/// The drivers, and the services' commands.
pub const NBD: &str = "nbd";
pub const UBLK: &str = "ublk";
pub const ATTACH: &[&str] = &["attach"];
pub const WATCH: &[&str] = &["map", "watch"];

/// A cluster with an image.
pub struct Host {
    pub nodes: Nodes,
    pub files: tempfile::TempDir,
    drystone: PathBuf,
    /// What the kernel had logged before.
    errors: usize,
}

/// A mapped image.
pub struct Device {
    /// What `drystone map` has printed.
    pub path: String,
    /// The kernel's name.
    pub name: String,
}

impl Device {
    /// Reads and writes that have ended.
    pub fn requests(&self) -> Result<u64, GuestError> {
        let stat = text(format!("/sys/block/{}/stat", self.name))?;
        Ok(stat.split_whitespace().step_by(4).take(2).filter_map(|count| count.parse::<u64>().ok()).sum())
    }

    /// Waits until more requests have ended than can be in flight at once.
    pub fn goes_on(&self) -> Result<(), GuestError> {
        let enough = self.requests()? + REQUESTS;
        wait_until("requests to continue", || Ok(self.requests()? >= enough))
    }
}

impl Host {
    /// Starts the nodes.
    pub fn new(context: &Context) -> Result<Self, GuestError> {
        Self::with_nodes(context, |dir| Nodes::start_with(context, dir, &disk_files(dir), DISK_BYTES, &[]))
    }

    /// Starts a cluster of one node, which is enough for a test without a failover.
    pub fn with_one_node(context: &Context) -> Result<Self, GuestError> {
        Self::with_nodes(context, |dir| {
            let mut nodes = Nodes::start_with(context, dir, &[vec![dir.join("disk")]], DISK_BYTES, &[])?;
            nodes.kind = ["--copies", "1"];
            Ok(nodes)
        })
    }

    fn with_nodes(
        context: &Context,
        start: impl FnOnce(&Path) -> Result<Nodes, GuestError>,
    ) -> Result<Self, GuestError> {
        let files = tempfile::tempdir_in("/dev/shm").map_err(GuestError::io("make a directory"))?;
        let nodes = start(files.path())?;
        nodes.make_image(IMAGE_BYTES)?;
        let drystone = context.manifest.drystone.clone();
        Ok(Self { nodes, files, drystone, errors: io_errors()?.len() })
    }

    /// Starts a service.
    pub fn start(&self, args: &[&str]) -> Result<Service, GuestError> {
        self.start_by(Command::new(&self.drystone), args)
    }

    /// Starts `drystone map watch` with this reconnect timeout.
    pub fn start_watch_with_timeout(&self, timeout: Duration) -> Result<Service, GuestError> {
        let mut command = Command::new(&self.drystone);
        command.env("DRYSTONE_MAP_RECONNECT_TIMEOUT", format!("{}s", timeout.as_secs()));
        self.start_by(command, WATCH)
    }

    /// Starts the attach service of a host with another name.
    pub fn start_on_other_host(&self, socket: &Path, flags: &[&str]) -> Result<Service, GuestError> {
        let mut command = Command::new("unshare");
        command.args(["--uts", "sh", "-ec", "hostname other; exec \"$@\"", "sh"]).arg(&self.drystone);
        self.start_by(command, &[&["attach", "--socket", utf8(socket)?], flags].concat())
    }

    /// What the services have logged.
    pub fn log(&self) -> Result<String, GuestError> {
        text(self.files.path().join("log"))
    }

    fn start_by(&self, mut command: Command, args: &[&str]) -> Result<Service, GuestError> {
        let log = File::options().create(true).append(true).open(self.files.path().join("log"));
        command
            .args(args)
            .args(["--replace", "-v", "--threads=2"])
            .env("DRYSTONE_CLUSTER", self.nodes.cluster_flag());
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log.map_err(GuestError::io("open a log"))?);
        Ok(Service::start(command)?)
    }

    /// Starts both services: the one that answers this driver's requests, and the other.
    pub fn services(&self, driver: &str) -> Result<[Service; 2], GuestError> {
        let (attach, watch) = (self.start(ATTACH)?, self.start(WATCH)?);
        Ok(if driver == NBD { [attach, watch] } else { [watch, attach] })
    }

    /// Maps the image as soon as the services are ready.
    pub fn map(&self, driver: &str) -> Result<Device, GuestError> {
        self.map_with(driver, &[IMAGE])
    }

    /// The same with these arguments.
    pub fn map_with(&self, driver: &str, args: &[&str]) -> Result<Device, GuestError> {
        let mut command = Command::new(&self.drystone);
        command.arg("map").args(args).env("DRYSTONE_CLUSTER", self.nodes.cluster_flag());
        // As a platform's driver does, which leaves the choice to the host.
        command.env("DRYSTONE_MAP_DRIVER", driver);
        let mut map = || crate::program::run(&mut command);
        // Once more gives the same device, or the reason.
        let _ = wait_until("the services", || Ok(map().is_ok()));
        let path = map()?.trim().to_owned();
        let real = Path::new(&path).canonicalize().map_err(GuestError::io(format!("follow {path}")))?;
        let name = utf8(&real)?.trim_start_matches("/dev/").to_owned();
        demand(name.starts_with(driver), || format!("{path} is {name}"))?;
        Ok(Device { path, name })
    }

    /// Requests of this kind, as the kernel names it, must have failed, and no others. `unmap` then passes over them.
    pub fn expect_failed(&mut self, operation: &str) -> Result<(), GuestError> {
        let errors = io_errors()?;
        let new = errors.get(self.errors..).unwrap_or_default();
        let are_expected = !new.is_empty() && new.iter().all(|line| line.contains(operation));
        demand(are_expected, || format!("only {operation} should have failed: {new:?}"))?;

        self.errors = errors.len();
        Ok(())
    }

    /// Unmaps it. No request may have failed, and nothing may be left.
    pub fn unmap(&self, Device { path, name }: Device) -> Result<(), GuestError> {
        let errors = io_errors()?;
        demand(errors.len() <= self.errors, || errors.join("\n"))?;
        self.nodes.command(&["unmap", IMAGE])?;
        // The NBD client keeps its devices for the next user.
        let sign = format!("/sys/block/{name}/{}", if name.starts_with(NBD) { "pid" } else { "" });
        demand(!Path::new(&path).exists() && !Path::new(&sign).exists(), || format!("{name} is still there"))
    }

    /// An error with the services' last words.
    pub fn explained(&self, error: GuestError) -> GuestError {
        GuestError::Demand(format!("{error}\n{}", last_lines(&self.files.path().join("log"))))
    }
}

/// What the kernel has logged of requests that failed.
fn io_errors() -> Result<Vec<String>, GuestError> {
    let signs = ["I/O error", "EXT4-fs error", "lost async page write", "blocked for more than"];
    let log = tool("dmesg", &[])?;
    Ok(log.lines().filter(|line| signs.iter().any(|sign| line.contains(sign))).map(str::to_owned).collect())
}

/// fio writes a file in pieces from 512 bytes to 64 KiB, and verifies it. Each run has bytes of its own: a lost write shows.
pub fn fio_verifies(at: &Path, run: u64) -> Result<(), GuestError> {
    let how =
        ["--name=verify", "--ioengine=io_uring", "--direct=1", "--rw=randwrite", "--iodepth=48", "--size=2M"];
    let (at, pattern) = (format!("--directory={}", utf8(at)?), format!("--verify_pattern=0x{run:016x}%o"));
    let more =
        ["--bssplit=512/10:4k/80:64k/10", "--verify=pattern", "--verify_fatal=1", "--verify_state_save=0"];
    // A job on each CPU, so that all queues of the device are used.
    let jobs = ["--numjobs=2", "--cpus_allowed=0,1", "--cpus_allowed_policy=split"];
    tool("fio", &[&how[..], &more, &jobs, &[&at, &pattern]].concat()).map(|_| ())
}

/// Runs `load` again and again, with its number, while `work` is done. Returns how often.
pub fn under(
    load: impl Fn(u64) -> Result<(), GuestError> + Sync,
    work: impl FnOnce() -> Result<(), GuestError>,
) -> Result<u64, GuestError> {
    let (over, runs) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let load = scope.spawn(|| {
            while !over.load(Ordering::Relaxed) {
                load(runs.fetch_add(1, Ordering::Relaxed) + 1)?;
            }
            Ok(())
        });
        // Said at once: a load whose device stands still does not end.
        let worked = work().inspect_err(|error| eprintln!("under load: {error}"));
        over.store(true, Ordering::Relaxed);
        load.join().map_err(|_| GuestError::Demand("the load has panicked".into()))?.and(worked)
    })?;
    Ok(runs.into_inner())
}
