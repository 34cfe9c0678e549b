//! A file system by NFSv3: what its operations cost beside an image's, when it is nearly empty and when it has many files.

use crate::attached::retry;
use crate::report::Report;
use crate::rows::{Reach, Row, Value, row};
use crate::setting::{Build, IMAGE_BYTES, POOL, Setting, Shape, cpu_of, io, make_coded_pool};
use crate::{Args, on_cluster, progress};
use admin_cluster::Error;
use std::io::Write;
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::time::Duration;
use support_os::deadline::{Deadline, Stopwatch};
use support_os::process::run_to_end;
use support_os::procfs;
use testbed_nfs_client::procedure::{COMMIT, CREATE, LOOKUP, REMOVE};
use testbed_nfs_client::{Call, Connection, File, Reader, rpc, v3};
use testbed_rig::Service;
use wire::shard::Code;

pub const YARDSTICKS: &str = "R of fs-…: W, a 4 KiB write to an image at depth 1; of fs-…-1m the same to an image; \
                              of fs-many-… the same row with few files; of fs-names-pool-create the same on three copies";

const NAME: &str = "bench";
const MIB: u64 = 1 << 20;
/// Of the files that are made beforehand, this many are in the directory that is measured, and this many in each other.
const CROWD: u64 = 1_000_000;
const OTHERS: u64 = 1_000;
/// Connections that make them, and the calls that each sends at once.
const MAKERS: (usize, usize) = (4, 128);
/// What a disk needs for each, with room to clean up.
const FILE_BYTES: u64 = 600;
/// With more, the disks are too large for memory.
const IN_MEMORY_FILES_MAX: u64 = 2_000_000;
/// Files of one run, so that those with data fit.
const MADE_MAX: u64 = 30_000;
/// A disk has room for what large writes replace, until that is discarded.
const DISK_BYTES: u64 = 2 << 30;
/// By then it is.
const DISCARDED: Duration = Duration::from_millis(3_500);

/// Names, and how many times their yardstick they may take. `Load::round` has the same order.
const ROWS: [(&str, f64); 12] = [
    ("create-1", 2.3),
    ("lookup", 0.24),
    ("list-entry", 0.02),
    ("remove-1", 2.3),
    ("create-8", 1.0),
    ("remove-8", 1.0),
    ("create-4k-1", 4.0),
    ("create-4k-8", 2.0),
    ("overwrite-4k", 1.5),
    ("write-1m", 1.3),
    ("read-1m", 1.5),
    // The gateway answers it alone: no other call can cost less.
    ("empty-call", 0.24),
];
const TAKEOVER: &str = "takeover-pause";
const MEMORY: &str = "service-rss";
const NAMES_POOL_ROW: &str = "fs-names-pool-create";

fn failed(error: impl std::fmt::Display) -> Error {
    Error::refused("measure NFS", error.to_string())
}

/// Starts a `drystone serve`, and returns it with the address of its NFS.
fn start_service(setting: &mut Setting, host: &str) -> Result<(Service, SocketAddr), Error> {
    let mut command =
        drystone(setting, &format!("serve --nfs 127.0.0.1:0 --portmap none --api none --host {host}"))?;
    command.stdout(Stdio::null());
    let service = Service::start(command)?;

    let address = retry(|| {
        let records = setting.cluster.range(placement::files::SERVICES).map_err(std::io::Error::other)?;
        let all =
            records.iter().filter_map(|it| serde_json::from_str::<placement::files::Service>(&it.value).ok());
        all.filter(|it| it.host == host).find_map(|it| it.nfs).ok_or(std::io::ErrorKind::NotFound.into())
    });
    Ok((service, address.map_err(io("wait for the service"))?))
}

fn drystone(setting: &Setting, words: &str) -> Result<Command, Error> {
    let mut command = Command::new(Build::own()?.file("drystone")?);
    command.args(["--cluster", &setting.cluster_flag()]).args(words.split(' '));
    Ok(command)
}

/// Numbers in no order, each once.
fn scattered(number: u64) -> u64 {
    number.wrapping_mul(0x9e37_79b9_7f4b) & 0xffff_ffff_ffff
}

fn name_of(number: u64) -> Vec<u8> {
    format!("{:012x}", scattered(number)).into_bytes()
}

/// Sends calls without data by one system call. Returns how many they were.
fn send_together<'a>(to: &mut Connection, calls: impl Iterator<Item = Call<'a>>) -> Result<usize, Error> {
    let record = |call: Call| {
        to.xid = to.xid.wrapping_add(1);
        rpc::call(to.xid, call.to, to.user.as_ref(), |out| _ = out.raw(&call.arguments))
    };
    let records: Vec<_> = calls.map(record).collect();
    to.socket().write_all(&records.concat()).map_err(failed)?;
    Ok(records.len())
}

/// A client's last call, and its results.
type Last<'a> = Option<(u32, Reader<'a>)>;

/// Each of `ROWS`, and its yardstick.
type Round = [[f64; 2]; ROWS.len()];

struct Load {
    setting: Setting,
    service: Service,
    address: SocketAddr,
    /// Services so far.
    started: u32,
    root: File,
    /// Where files are made. It has those with the numbers below `crowd` all the time.
    directory: File,
    crowd: u64,
    large: File,
    large_mib: u64,
    length: Duration,
}

impl Load {
    /// Each client makes one call after the other, until `next` has none for it. Returns everybody's CPU time in microseconds.
    fn run<'a>(&self, clients: usize, mut next: impl FnMut(Last) -> Option<Call<'a>>) -> Result<f64, Error> {
        let connections = (0..clients).map(|_| Connection::to(self.address).map(|it| (it, None)));
        let mut busy: std::collections::VecDeque<_> =
            connections.collect::<Result<_, _>>().map_err(failed)?;
        let before = self.cpu_us()?;
        while let Some((mut connection, last)) = busy.pop_front() {
            let last = last.map(|procedure| connection.receive().map(|results| (procedure, results)));
            if let Some(call) = next(last.transpose().map_err(failed)?) {
                connection.send(&call).map_err(failed)?;
                busy.push_back((connection, Some(call.to[2])));
            }
        }
        Ok(self.cpu_us()? - before)
    }

    fn cpu_us(&self) -> Result<f64, Error> {
        let pids = [self.setting.pids(), vec![self.service.child.id(), std::process::id()]].concat();
        Ok(cpu_of(&pids)?.as_secs_f64() * 1e6)
    }

    /// Waits until freed data is discarded, which no other row may pay for. Returns everybody's CPU time.
    #[allow(clippy::disallowed_methods, reason = "freed data is kept for a fixed time")]
    fn settle(&self) -> Result<f64, Error> {
        let before = self.cpu_us()?;
        std::thread::sleep(DISCARDED);
        Ok(self.cpu_us()? - before)
    }

    /// The time of each call, of as many as fit into a run.
    fn repeat<'a>(&self, clients: usize, call: impl Fn(u64) -> Call<'a>) -> Result<f64, Error> {
        let (end, mut count) = (Deadline::after(self.length), 0);
        let us = self.run(clients, |_| (!end.passed()).then(|| call(count)).inspect(|_| count += 1))?;
        Ok(us / count.max(1) as f64)
    }

    /// The time of each file, and how many were made.
    fn create(&self, clients: usize, data: &[u8]) -> Result<(f64, u64), Error> {
        let (end, mut count) = (Deadline::after(self.length), 0);
        let us = self.run(clients, |last| match last {
            Some((CREATE, results)) if !data.is_empty() => {
                Some(v3::write(&v3::made(results).unwrap_or_default(), 0, data))
            }
            _ if end.passed() || count == MADE_MAX => None,
            _ => {
                Some(v3::create(&self.directory, &name_of(self.crowd + count), 0o644)).inspect(|_| count += 1)
            }
        })?;
        Ok((us / count.max(1) as f64, count))
    }

    fn remove(&self, clients: usize, count: u64) -> Result<f64, Error> {
        let mut calls =
            (0..count).map(|index| v3::named(REMOVE, &self.directory, &name_of(self.crowd + index)));
        Ok(self.run(clients, |_| calls.next())? / count.max(1) as f64)
    }

    fn list(&self) -> Result<f64, Error> {
        let (end, mut count) = (Deadline::after(self.length), 0);
        let us = self.run(1, |last| {
            let (entries, is_end) =
                last.and_then(|(_, results)| v3::listed(results).ok()).unwrap_or_default();
            count += entries.len();
            let cookie = entries.last().filter(|_| !is_end).map_or(0, |entry| entry.cookie);
            (!end.passed()).then(|| v3::list(&self.directory, cookie, 32 << 10))
        })?;
        Ok(us / count.max(1) as f64)
    }

    fn round(&mut self) -> Result<Round, Error> {
        let mut of_image = |rw, bs, depth| {
            let row = Row { bs, depth, ..row("fs-yardstick", rw, Value::CpuPerOp, Reach::AtMost(0.0)) };
            on_cluster(&mut self.setting, &row, self.length.as_secs() as u32).map(|run| run.cpu_us_per_op)
        };
        let (w, write, read) =
            (of_image("randwrite", "4k", 1)?, of_image("write", "1m", 16)?, of_image("read", "1m", 16)?);
        let data = vec![0x5a; MIB as usize];
        let block = &data[..4096];
        let (create_1, count) = self.create(1, &[])?;
        let any = |index| name_of(scattered(index) % (self.crowd + count).max(1));
        let lookup = self.repeat(1, |index| v3::named(LOOKUP, &self.directory, &any(index)))?;
        let (list, remove_1) = (self.list()?, self.remove(1, count)?);
        let cycle = |clients, data| {
            let (create, count) = self.create(clients, data)?;
            Ok::<_, Error>((create, self.remove(8, count)?))
        };
        let ((create_8, remove_8), (small_1, _), (small_8, _)) =
            (cycle(8, &[])?, cycle(1, block)?, cycle(8, block)?);
        self.settle()?;
        let (large, blocks) = (&self.large, self.large_mib * MIB / 4096);
        let overwrite = self.repeat(1, |index| v3::write(large, scattered(index) % blocks * 4096, block))?;
        let written = std::cell::Cell::new(0.0);
        let write_1m = self.repeat(16, |index| {
            written.set(index as f64);
            v3::write(large, index % self.large_mib * MIB, &data)
        })?;
        let write_1m = write_1m + self.settle()? / (written.get() + 1.0);
        let empty = self.repeat(1, |_| v3::on(COMMIT, large, |out| out.u64(0).u32(0)))?;
        let read_1m = self.repeat(16, |index| v3::read(large, index % self.large_mib * MIB, MIB as u32))?;
        let of_w = [create_1, lookup, list, remove_1, create_8, remove_8, small_1, small_8, overwrite]
            .map(|us| [us, w]);
        let [a, b, c, d, e, f, g, h, i] = of_w;
        Ok([a, b, c, d, e, f, g, h, i, [write_1m, write], [read_1m, read], [empty, w]])
    }

    /// Kills the leader. Returns the seconds until a change is made at another service, which takes its place here.
    fn take_over(&mut self) -> Result<f64, Error> {
        self.started += 1;
        let host = format!("service-{}", self.started);
        let (next, address) = start_service(&mut self.setting, &host)?;
        let mut connection = Connection::to(address).map_err(failed)?;
        connection.mount(NAME).and_then(|root| connection.stat(&root)).map_err(failed)?;
        let watch = Stopwatch::start();
        (self.service, self.address) = (next, address);
        connection.make(&v3::create(&self.root, host.as_bytes(), 0o644)).map_err(failed)?;
        Ok(watch.elapsed().as_secs_f64())
    }

    fn make_files(&mut self, files: u64) -> Result<(), Error> {
        let (mut connection, crowd) = (Connection::to(self.address).map_err(failed)?, files.min(CROWD));
        let mkdir = |index| connection.make(&v3::mkdir(&self.root, &name_of(index), 0o755));
        let others: Vec<File> =
            (0..(files - crowd).div_ceil(OTHERS)).map(mkdir).collect::<Result<_, _>>().map_err(failed)?;
        let mut calls = (0..files).map(|number| {
            if number % CROWD == 0 {
                progress(&format!("making files: {number} of {files}"));
            }
            let directory =
                number.checked_sub(crowd).map_or(&self.directory, |index| &others[(index / OTHERS) as usize]);
            v3::create(directory, &name_of(number), 0o644)
        });
        let mut makers: Vec<_> =
            (0..MAKERS.0).map(|_| Connection::to(self.address)).collect::<Result<_, _>>().map_err(failed)?;
        for _ in (0..files).step_by(MAKERS.0 * MAKERS.1) {
            let send = |maker| send_together(maker, calls.by_ref().take(MAKERS.1));
            let counts: Vec<usize> = makers.iter_mut().map(send).collect::<Result<_, _>>()?;
            for (maker, count) in makers.iter_mut().zip(counts) {
                (0..count).try_for_each(|_| maker.receive().map(drop)).map_err(failed)?;
            }
        }
        self.crowd = crowd;
        Ok(())
    }

    /// All rounds, the service's megabytes after them, and the pauses of takeovers.
    fn measure(&mut self, runs: usize) -> Result<(Vec<Round>, f64, Vec<f64>), Error> {
        let round = |round| {
            let figures = self.round()?;
            // The first run finds the leader's cache cold, which no median shows.
            let each =
                ROWS.iter().zip(figures).map(|((name, _), [us, of])| format!(" {name} {us:.1}/{of:.0}"));
            progress(&format!("run {round} of {runs}, us and R:{}", each.collect::<String>()));
            Ok::<_, Error>(figures)
        };
        let rounds = (1..=runs).map(round).collect::<Result<_, _>>()?;
        let resident =
            procfs::resident_bytes(self.service.child.id()).map_err(io("read the service's memory"))?;
        Ok((rounds, resident as f64 / 1e6, (0..runs).map(|_| self.take_over()).collect::<Result<_, _>>()?))
    }
}

fn prepare(args: &Args, seconds: u32) -> Result<Load, Error> {
    let image_bytes = if args.quick { IMAGE_BYTES / 8 } else { IMAGE_BYTES / 2 };
    let disk_bytes = DISK_BYTES + args.files * FILE_BYTES / MIB * MIB;
    let shape = Shape { disk_bytes, ..Shape::usual(image_bytes) };
    let dir = if args.files > IN_MEMORY_FILES_MAX { &args.large_dir } else { &args.dir };
    progress("filling an image, and a file in a file system");
    let mut setting = Setting::of(&Build::own()?, dir, shape)?;
    setting.overwrite(&setting.image_target())?;
    run_to_end(&mut drystone(&setting, &format!("fs create {NAME} --pool {POOL}"))?)?;
    run_to_end(&mut drystone(
        &setting,
        &format!("fs export {NAME} --to 127.0.0.1 --any-port --no-root-squash"),
    )?)?;
    let (service, address) = start_service(&mut setting, "service-0")?;
    let mut connection = Connection::to(address).map_err(failed)?;
    let root = connection.mount(NAME).map_err(failed)?;
    let directory = connection.make(&v3::mkdir(&root, b"directory", 0o755)).map_err(failed)?;
    let large = connection.make(&v3::create(&root, b"large", 0o644)).map_err(failed)?;
    let (large_mib, data) = (image_bytes / 2 / MIB, vec![0xa5; MIB as usize]);
    (0..large_mib)
        .try_for_each(|index| connection.run(&v3::write(&large, index * MIB, &data)))
        .map_err(failed)?;
    let length = Duration::from_secs(seconds.into());
    Ok(Load { setting, service, address, started: 0, root, directory, crowd: 0, large, large_mib, length })
}

/// Creates empty files with names on three copies and data on 2+1, in turns with a file system that has three copies of both.
fn measure_names_pool(report: &mut Report, mut load: Load, runs: usize) -> Result<(), Error> {
    make_coded_pool(&mut load.setting.cluster, "coded", Code::new(2, 1).map_err(failed)?)?;
    run_to_end(&mut drystone(&load.setting, &format!("fs create apart --pool coded --names-pool {POOL}"))?)?;
    run_to_end(&mut drystone(&load.setting, "fs export apart --to 127.0.0.1 --any-port --no-root-squash")?)?;

    let mut connection = Connection::to(load.address).map_err(failed)?;
    let mount = || connection.mount("apart").map_err(|error| std::io::Error::other(error.to_string()));
    let root = retry(mount).map_err(failed)?;
    let mut other = connection.make(&v3::mkdir(&root, b"directory", 0o755)).map_err(failed)?;

    let mut pairs = vec![[0.0; 2]; runs];
    for figure in pairs.as_flattened_mut() {
        std::mem::swap(&mut load.directory, &mut other);
        let (us, count) = load.create(1, &[])?;
        load.remove(8, count)?;
        *figure = us;
    }
    report.add_pairs(NAMES_POOL_ROW, "us CPU/op", &pairs, Reach::TimesPlain(1.1));

    drop(load.service);
    load.setting.end()
}

/// The rows depend on each other's files, so all are measured if any is wanted.
pub fn measure(
    report: &mut Report,
    wanted: &dyn Fn(&str) -> bool,
    args: &Args,
    runs: usize,
    seconds: u32,
) -> Result<(), Error> {
    if wanted(NAMES_POOL_ROW) {
        measure_names_pool(report, prepare(args, seconds)?, runs)?;
    }
    if !ROWS.map(|(name, _)| name).iter().chain(&[TAKEOVER, MEMORY]).any(|name| wanted(&format!("fs-{name}")))
    {
        return Ok(());
    }
    let (pause_reach, memory_reach) = (Reach::AtMost(5.0), Reach::AtMost((1u64 << 30) as f64 / 1e6));
    let mut load = prepare(args, seconds)?;
    let (few, megabytes, few_pauses) = load.measure(runs)?;
    for (index, (name, limit)) in ROWS.into_iter().enumerate() {
        let pairs: Vec<_> = few.iter().map(|round| round[index]).collect();
        report.add_pairs(&format!("fs-{name}"), "us CPU/op", &pairs, Reach::TimesPlain(limit));
    }
    report.add_single(&format!("fs-{TAKEOVER}"), "s", few_pauses.clone(), pause_reach);
    report.add_single(&format!("fs-{MEMORY}"), "MB", vec![megabytes], memory_reach);
    if args.files > 0 {
        load.make_files(args.files)?;
        let (many, megabytes, pauses) = load.measure(runs)?;
        for (index, (name, _)) in ROWS.into_iter().enumerate() {
            // Each against its own yardstick, as making the files takes long enough for the machine's speed to change.
            let ratio = |round: &Round| round[index][0] / round[index][1];
            let pairs: Vec<_> = many.iter().zip(&few).map(|(many, few)| [ratio(many), ratio(few)]).collect();
            report.add_pairs(&format!("fs-many-{name}"), "yardsticks", &pairs, Reach::TimesPlain(2.0));
        }
        let pairs: Vec<_> = pauses.into_iter().zip(few_pauses).map(Into::into).collect();
        report.add_pairs(&format!("fs-many-{TAKEOVER}"), "s", &pairs, pause_reach);
        report.add_single(&format!("fs-many-{MEMORY}"), "MB", vec![megabytes], memory_reach);
    }
    drop(load.service);
    load.setting.end()
}
