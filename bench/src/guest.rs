//! What a virtual machine gets on each path. Our vhost-user front end plays its driver, with scattered pages. The queue is served by
//! the attach service, or by QEMU's block layer in `qemu-storage-daemon`, which continues by NBD, or to Ceph. Nobody polls.

use crate::attached::{Attached, retry};
use crate::compare::{EACH_IMAGE_BYTES, wait_until_idle};
use crate::front::{self, Requests};
use crate::layers::Effort;
use crate::report::{Measured, Report};
use crate::rows::{Reach, Row, Value, row};
use crate::setting::{Build, IMAGE, Setting, Shape, cpu_of, io};
use crate::{Args, progress};
use admin_cluster::Error;
use demo::fio::FioResult;
use serde_json::json;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use testbed_vhost_front::{DEPTH, Layout, Notifications};

/// What the column R holds in these rows.
pub const YARDSTICKS: &str =
    "R of guest-…: fio with our engine. guest-nbd-… goes through qemu-storage-daemon";
/// Those of a request of 256 KiB.
const LARGE_PAGES: usize = 64;
/// Kicks, and interrupts, for a request in a full queue of the attach service.
const NOTIFICATIONS_REACH: Reach = Reach::AtMost(0.1);

/// Who serves the machine's queue.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Backend {
    AttachService,
    Qemu,
}

struct Work {
    row: Row,
    backend: Backend,
    pages: usize,
}

const fn small(name: &'static str, backend: Backend, rw: &'static str, depth: u32) -> Work {
    Work { row: Row { depth, ..row(name, rw, Value::CpuPerOp, Reach::Any) }, backend, pages: 1 }
}

const fn large(name: &'static str, backend: Backend, rw: &'static str) -> Work {
    let row = Row { bs: "256k", depth: 16, ..row(name, rw, Value::CpuPerMib, Reach::Any) };
    Work { row, backend, pages: LARGE_PAGES }
}

static WORK: [Work; 12] = [
    large("guest-vhost-read-256k-d16", Backend::AttachService, "randread"),
    large("guest-nbd-read-256k-d16", Backend::Qemu, "randread"),
    large("guest-vhost-write-256k-d16", Backend::AttachService, "randwrite"),
    large("guest-nbd-write-256k-d16", Backend::Qemu, "randwrite"),
    small("guest-vhost-read-4k-d128", Backend::AttachService, "randread", 128),
    small("guest-nbd-read-4k-d128", Backend::Qemu, "randread", 128),
    small("guest-vhost-read-4k-d1", Backend::AttachService, "randread", 1),
    small("guest-nbd-read-4k-d1", Backend::Qemu, "randread", 1),
    small("guest-vhost-write-4k-d128", Backend::AttachService, "randwrite", 128),
    small("guest-nbd-write-4k-d128", Backend::Qemu, "randwrite", 128),
    small("guest-vhost-write-4k-d1", Backend::AttachService, "randwrite", 1),
    small("guest-nbd-write-4k-d1", Backend::Qemu, "randwrite", 1),
];

/// One run of one row.
struct Outcome {
    result: FioResult,
    /// Of all processes.
    cpu: Duration,
    notifications: Notifications,
}

impl Outcome {
    fn measured(&self, work: &Work) -> Measured {
        Measured::of(&work.row, &self.result, self.cpu, None)
    }

    fn per_request(&self, count: u64) -> f64 {
        count as f64 / self.result.ios as f64
    }
}

/// `qemu-storage-daemon`, which serves one disk by vhost-user. Dropping it kills it.
struct StorageDaemon(Child);

impl StorageDaemon {
    fn start(mut blockdev: serde_json::Value, socket: &Path) -> Result<Self, Error> {
        blockdev["node-name"] = json!("disk");
        let export = json!({
            "type": "vhost-user-blk", "id": "export", "node-name": "disk", "writable": true,
            "addr": { "type": "unix", "path": socket },
        });

        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "qemu-storage-daemon"]);
        command.args(["--blockdev", &blockdev.to_string(), "--export", &export.to_string()]);
        command.stdin(Stdio::null()).spawn().map(Self).map_err(io("start qemu-storage-daemon"))
    }

    /// Waits for its socket, or for its end.
    fn wait_ready(&mut self, socket: &Path) -> Result<(), Error> {
        let ended = retry(|| match self.0.try_wait()? {
            None => socket.metadata().map(|_| None),
            ended => Ok(ended),
        });
        match ended.map_err(io("wait for qemu-storage-daemon"))? {
            None => Ok(()),
            Some(status) => Err(Error::refused("start qemu-storage-daemon", status.to_string())),
        }
    }
}

impl Drop for StorageDaemon {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

impl Work {
    /// Runs on the queue at a socket, behind which these processes work.
    fn run_at(&self, socket: &Path, servers: &[u32], seconds: u32) -> Result<Outcome, Error> {
        let requests = Requests {
            writes: self.row.rw.ends_with("write"),
            pages: self.pages,
            layout: Layout::Scattered,
            depth: self.row.depth as u16,
            image_bytes: EACH_IMAGE_BYTES,
        };

        let before = cpu_of(servers)?;
        let ran = front::vhost_user(socket, requests, Duration::from_secs(seconds.into()));
        let (result, notifications) = ran.map_err(io(self.row.name))?;
        Ok(Outcome { cpu: cpu_of(servers)? - before + result.cpu, result, notifications })
    }

    /// Runs through QEMU's driver for a disk.
    fn run_on(&self, blockdev: serde_json::Value, servers: &[u32], seconds: u32) -> Result<Outcome, Error> {
        let dir = tempfile::tempdir().map_err(io("make a directory for QEMU"))?;
        let socket = dir.path().join("disk.sock");
        let mut daemon = StorageDaemon::start(blockdev, &socket)?;
        daemon.wait_ready(&socket)?;
        self.run_at(&socket, &[servers, &[daemon.0.id()]].concat(), seconds)
    }
}

/// What has the machine's disk.
enum System {
    Drystone { build: Build, setting: Box<Setting> },
    Ceph { pids: Vec<u32> },
}

impl System {
    fn pids(&self) -> Vec<u32> {
        match self {
            Self::Drystone { setting, .. } => setting.pids(),
            Self::Ceph { pids } => pids.clone(),
        }
    }

    fn run(&mut self, work: &Work, seconds: u32) -> Result<Outcome, Error> {
        match self {
            Self::Drystone { build, setting } => run_on_drystone(build, setting, work, seconds),
            Self::Ceph { pids } => {
                let cache = json!({ "direct": true });
                work.run_on(
                    json!({ "driver": "rbd", "pool": "rbd", "image": IMAGE, "cache": cache }),
                    pids,
                    seconds,
                )
            }
        }
    }
}

/// A cluster whose image has been aged.
fn start(build: &Build, dir: &Path) -> Result<Setting, Error> {
    let shape = Shape { flags: &["--spin-us=0"], ..Shape::aged(EACH_IMAGE_BYTES) };
    let mut setting = Setting::of(build, dir, shape)?;
    setting.age()?;
    Ok(setting)
}

fn run_on_drystone(
    build: &Build,
    setting: &mut Setting,
    work: &Work,
    seconds: u32,
) -> Result<Outcome, Error> {
    let service = Attached::of(build, setting, &["--threads=1", "--spin-us=0"])?;
    // The service's start does not count.
    retry(|| service.vhost_user.metadata()).map_err(io("wait for the service"))?;

    let servers = [setting.pids(), vec![service.process.child.id()]].concat();
    let outcome = match work.backend {
        Backend::AttachService => work.run_at(&service.vhost_user, &servers, seconds)?,
        Backend::Qemu => {
            let server = json!({ "type": "unix", "path": service.nbd });
            work.run_on(json!({ "driver": "nbd", "server": server, "export": IMAGE }), &servers, seconds)?
        }
    };
    service.end(setting).map(|_| outcome)
}

fn wanted_work(wanted: &dyn Fn(&str) -> bool) -> Vec<&'static Work> {
    WORK.iter().filter(|work| wanted(work.row.name)).collect()
}

/// Adds the rows that are wanted.
pub fn measure(
    report: &mut Report,
    wanted: &dyn Fn(&str) -> bool,
    dir: &Path,
    effort: Effort,
) -> Result<(), Error> {
    let all_work = wanted_work(wanted);
    if all_work.is_empty() {
        return Ok(());
    }

    let build = Build::own()?;
    let mut setting = start(&build, dir)?;
    for work in all_work {
        progress(work.row.name);
        let mut kicks = Vec::new();
        let mut interrupts = Vec::new();
        for _ in 0..effort.runs {
            let before = setting.nodes_cpu()?;
            let library = setting.fio(&work.row, &setting.image_target(), effort.seconds)?;
            let library_cpu = setting.nodes_cpu()? - before + library.cpu;

            let outcome = run_on_drystone(&build, &mut setting, work, effort.seconds)?;
            report.add(
                &work.row,
                Measured::of(&work.row, &library, library_cpu, None),
                outcome.measured(work),
            );
            kicks.push(outcome.per_request(outcome.notifications.kicks));
            interrupts.push(outcome.per_request(outcome.notifications.interrupts));
        }

        if work.backend == Backend::AttachService && work.row.depth == u32::from(DEPTH) {
            let name = work.row.name;
            report.add_single(&format!("{name}-kicks"), "per request", kicks, NOTIFICATIONS_REACH);
            report.add_single(&format!("{name}-interrupts"), "per request", interrupts, NOTIFICATIONS_REACH);
        }
    }
    setting.end()
}

/// A row and its runs: the other system's, and this build's.
pub type Compared = (&'static Row, Vec<[Measured; 2]>);

/// Runs the rows that are wanted on the other system and on this build in turn. Ceph has one path, which stands beside both of ours.
pub fn in_turn(
    args: &Args,
    wanted: &dyn Fn(&str) -> bool,
    runs: usize,
    seconds: u32,
) -> Result<Vec<Compared>, Error> {
    let all_work = wanted_work(wanted);
    if all_work.is_empty() {
        return Ok(Vec::new());
    }

    let build = Build::own()?;
    let own = Box::new(start(&build, &args.dir)?);
    let other = match args.against.clone().map(Build) {
        Some(build) => System::Drystone { setting: Box::new(start(&build, &args.dir)?), build },
        None => System::Ceph { pids: args.ceph.clone() },
    };
    let mut systems = [other, System::Drystone { build, setting: own }];
    let servers: Vec<u32> = systems.iter().flat_map(System::pids).collect();

    let mut compared = Vec::new();
    for work in all_work {
        let mut pairs = Vec::new();
        for round in 1..=runs {
            progress(&format!("run {round} of {runs}: {}", work.row.name));
            let [other, this] = systems.each_mut().map(|system| {
                wait_until_idle(&servers)?;
                system.run(work, seconds).map(|outcome| outcome.measured(work))
            });
            pairs.push([other?, this?]);
        }
        compared.push((&work.row, pairs));
    }

    for system in systems {
        if let System::Drystone { setting, .. } = system {
            setting.end()?;
        }
    }
    Ok(compared)
}
