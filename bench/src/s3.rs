//! A store beside MinIO and SeaweedFS. One system runs at a time, and has all processors but for what `client` takes.

mod client;
mod floor;
mod objects;
mod report;
mod servers;

use crate::report::median;
use crate::rows::{Reach, Row, Value, row};
use crate::setting::{LIMIT, Shape, cpu_of, io};
use crate::{Args, on_cluster, progress};
use admin_cluster::Error;
use client::{Connection, From, Pattern};
use floor::Route;
use futures_util::future::try_join_all;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::Map;
use servers::{Server, System, fill};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::Duration;
use support_os::deadline::{Deadline, Stopwatch};

const MIB: usize = 1 << 20;
const START_LIMIT: Duration = Duration::from_secs(120);
/// 64 MiB of an image, read by fio. Its CPU includes fio's, which holds Drystone's client.
const IMAGE: &str = "image-64m";
const IMAGE_BYTES: u64 = 256 << 20;
/// Its operations are keys.
const LIST: &str = "list";
/// Pages of 1,000 keys: among `FEW_KEYS`, among `--many-keys`, and with `SPREAD` - 1 deleted keys after each of `FEW_KEYS`.
const PAGES: [&str; 3] = ["page-few", "page-many", "page-deleted"];
const FEW_KEYS: u64 = 10_000;
const SPREAD: u64 = 20;
const MEMORY: &str = "memory";
const UPLOADS: usize = 1000;
/// The send buffer of each. Otherwise they exhaust the host's TCP memory, and the kernel drops segments until uploads time out.
const UPLOAD_BUFFER_BYTES: usize = 128 << 10;
/// What Drystone's disk needs for a key, with room to clean up.
const KEY_BYTES: u64 = 600;

/// The flags of this comparison. `--only`, `--runs`, `--seconds` and `--cpu` count too, and all disks are in `--large-dir`.
#[derive(clap::Args, Debug)]
#[command(next_help_heading = "S3")]
pub struct Flags {
    /// Measure S3 with these systems. Scenes: put-4k, get-4k, put-4k-serial, get-4k-serial, get-4k-serial-cold, put-64m, get-64m,
    /// get-64m-cold, put-64m-sse, get-64m-sse, copy-256m, list, page-many, page-deleted, memory
    #[arg(long = "s3", value_name = "SYSTEM", value_delimiter = ',')]
    pub systems: Vec<System>,
    /// Keys of the scene list
    #[arg(long, default_value_t = 1_000_000)]
    keys: u64,
    /// A peer's listing has only those keys that it takes in this time
    #[arg(long, default_value_t = 180)]
    fill_seconds: u64,
    /// Keys of the scene page-many
    #[arg(long, default_value_t = 10_000_000)]
    many_keys: u64,
    /// Size of each upload of the scene memory
    #[arg(long, default_value_t = 4)]
    upload_mib: usize,
}

fn failed(error: impl std::fmt::Display) -> Error {
    Error::refused("measure S3", error.to_string())
}

/// One run of a scene, or the medians of all.
#[derive(Clone, Copy, Default, serde::Serialize)]
struct Run {
    operations: f64,
    per_second: f64,
    /// Of all the server's processes, for each operation.
    cpu_us: f64,
    /// The same of this process.
    load_cpu_us: f64,
    /// Of a step, as the client sees it.
    p50_us: f64,
    p99_us: f64,
    /// What the server's processes have read from the disk, for each operation.
    disk_read_kib: f64,
    peak_mib: f64,
}

/// How long each step of a run has taken.
#[derive(Default)]
struct Timings(Vec<Duration>);

impl Timings {
    fn percentile_us(&mut self, percent: usize) -> f64 {
        self.0.sort_unstable();
        let rank = (self.0.len() * percent).div_ceil(100);
        self.0.get(rank.saturating_sub(1)).map_or(0.0, |time| time.as_secs_f64() * 1e6)
    }
}

/// The runs of each scene and system.
type Measured = BTreeMap<(&'static str, System), Vec<Run>>;

/// Numbers in no order.
fn scattered(index: u64, below: u64) -> u64 {
    (index.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16) % below.max(1)
}

struct Load<'a> {
    args: &'a Args,
    system: System,
    server: Server,
    runtime: tokio::runtime::Runtime,
    pattern: Pattern,
    runs: usize,
    length: Duration,
    measured: &'a mut Measured,
}

impl Load<'_> {
    /// Each connection takes the next index and makes its step, until there are `most` or the time is over. A step says how many
    /// operations it was.
    fn run(
        &self,
        connections: usize,
        most: u64,
        time: Duration,
        step: impl AsyncFn(&mut Connection, u64) -> std::io::Result<u64>,
    ) -> Result<Run, Error> {
        let connect = (0..connections).map(|_| Connection::to(self.server.address, self.pattern.clone()));
        let mut connections = self.runtime.block_on(try_join_all(connect)).map_err(failed)?;
        let cpu = || Ok::<_, Error>([cpu_of(&self.server.pids())?, cpu_of(&[std::process::id()])?]);
        self.server.take_peak_bytes()?;
        let disk_read_before = self.server.disk_read_bytes()?;
        let timings = RefCell::new(Timings::default());

        let (before, watch, end, taken) = (cpu()?, Stopwatch::start(), Deadline::after(time), Cell::new(0));
        let work = connections.iter_mut().map(async |connection| {
            let mut count = 0;
            while taken.get() < most && !end.passed() {
                let step_watch = Stopwatch::start();
                count += step(connection, taken.replace(taken.get() + 1)).await?;
                timings.borrow_mut().0.push(step_watch.elapsed());
            }
            Ok::<_, std::io::Error>(count)
        });
        let counts =
            self.runtime.block_on(async { tokio::time::timeout(time + LIMIT, try_join_all(work)).await });
        let operations = counts.map_err(failed)?.map_err(failed)?.into_iter().sum::<u64>() as f64;
        let (per_second, after) = (operations / watch.elapsed().as_secs_f64(), cpu()?);
        let [cpu_us, load_cpu_us] =
            [0, 1].map(|at| (after[at] - before[at]).as_secs_f64() * 1e6 / operations);

        let mut timings = timings.into_inner();
        Ok(Run {
            operations,
            per_second,
            cpu_us,
            load_cpu_us,
            p50_us: timings.percentile_us(50),
            p99_us: timings.percentile_us(99),
            disk_read_kib: (self.server.disk_read_bytes()? - disk_read_before) as f64 / 1024.0 / operations,
            peak_mib: self.server.take_peak_bytes()? as f64 / MIB as f64,
        })
    }

    fn repeat(
        &mut self,
        scene: &'static str,
        runs: usize,
        mut run: impl FnMut(&mut Self) -> Result<Run, Error>,
    ) -> Result<(), Error> {
        for round in 1..=runs {
            progress(&format!("{:?}: run {round} of {runs}: {scene}", self.system));
            let run = run(self)?;
            self.measured.entry((scene, self.system)).or_default().push(run);
        }
        Ok(())
    }

    /// Waits until the bucket takes objects: SeaweedFS fails while it makes files for a new one. Scenes replace what this puts.
    fn create_bucket(&mut self, bucket: &str) -> Result<(), Error> {
        let (deadline, mut is_made) = (Deadline::after(START_LIMIT), false);
        loop {
            let outcome = match is_made {
                false => self.run(1, 1, LIMIT, async |it, _| it.create_bucket(bucket).await.map(|()| 1)),
                true => {
                    self.run(32, 64, LIMIT, async |it, index| it.put(bucket, index, 4096).await.map(|()| 1))
                }
            };
            match outcome {
                Ok(_) if is_made => return Ok(()),
                Ok(_) => is_made = true,
                Err(error) if deadline.passed() || self.server.has_ended() => return Err(error),
                Err(_) => std::thread::park_timeout(Duration::from_secs(1)),
            }
        }
    }

    fn image(&mut self) -> Result<(), Error> {
        let Some((_, setting)) = self.server.own.as_mut() else { return Ok(()) };
        setting.overwrite(&setting.image_target())?;
        let row = Row { bs: "1m", depth: 16, ..row(IMAGE, "read", Value::CpuPerOp, Reach::AtMost(0.0)) };
        for _ in 0..self.runs {
            let read = on_cluster(setting, &row, self.length.as_secs() as u32)?;
            let (per_second, cpu_us) = (read.iops / 64.0, read.cpu_us_per_op * 64.0);
            let run = Run {
                operations: per_second * self.length.as_secs_f64(),
                per_second,
                cpu_us,
                ..Run::default()
            };
            self.measured.entry((IMAGE, self.system)).or_default().push(run);
        }
        Ok(())
    }

    /// Pages anywhere in a bucket that lists this many keys, whose numbers are `spread` apart.
    fn pages(&mut self, scene: &'static str, bucket: &str, keys: u64, spread: u64) -> Result<(), Error> {
        let asked = Cell::new(0);
        let step = async |it: &mut Connection, _| {
            let first = scattered(asked.replace(asked.get() + 1), keys - 1000);
            match it.list(bucket, From::Key(first * spread), (first..).map(|index| index * spread)).await? {
                (1000, _) => Ok(1),
                (count, _) => Err(std::io::Error::other(format!("a page has {count} keys"))),
            }
        };
        self.repeat(scene, self.runs, |load| load.run(1, u64::MAX, load.length, step))
    }

    /// Puts empty objects from a number on, until the bucket has this many or a peer's time is over. Returns how many it has.
    fn grow(&self, from: u64, to: u64) -> Result<u64, Error> {
        progress(&format!("{:?}: filling a bucket up to {to} keys", self.system));
        if let Some((client, _)) = &self.server.own {
            return fill(client, LIST, from..to, None).map(|()| from.max(to));
        }
        let time = Duration::from_secs(self.args.s3.fill_seconds);
        let step = async |it: &mut Connection, index| it.put(LIST, from + index, 0).await.map(|()| 1);
        Ok(from + self.run(32, to - from, time, step)?.operations as u64)
    }

    fn listings(&mut self) -> Result<(), Error> {
        let ([few, many, deleted], args, mut keys) = (PAGES, self.args, 0);
        let is_own = self.server.own.is_some();
        self.create_bucket(LIST)?;
        if is_own && PAGES.iter().any(|scene| is_wanted(args, scene)) {
            keys = self.grow(keys, FEW_KEYS)?;
            self.pages(few, LIST, keys, 1)?;
        }
        if is_own && is_wanted(args, deleted) {
            self.create_bucket(deleted)?;
            let is_kept = |number: u64| number.is_multiple_of(SPREAD);
            self.server
                .own
                .iter()
                .try_for_each(|(client, _)| fill(client, deleted, 0..FEW_KEYS * SPREAD, Some(is_kept)))?;
            self.pages(deleted, deleted, FEW_KEYS, SPREAD)?;
        }
        if is_wanted(args, LIST) {
            keys = self.grow(keys, args.s3.keys)?;
            let all = async |it: &mut Connection, _| {
                let (mut listed, mut next) = (0, Some(From::Key(0)));
                while let Some(from) = next {
                    let count;
                    (count, next) = it.list(LIST, from, listed..keys).await?;
                    listed += count;
                }
                if listed == keys {
                    Ok(keys)
                } else {
                    Err(std::io::Error::other(format!("{listed} of {keys} keys are listed")))
                }
            };
            self.repeat(LIST, self.runs, |load| load.run(1, 1, LIMIT, all))?;
        }
        if is_own && is_wanted(args, many) {
            keys = self.grow(keys, args.s3.many_keys)?;
            self.pages(many, LIST, keys, 1)?;
        }
        Ok(())
    }

    /// Its operations are the uploads that were not turned away. Drystone has to do that with status 503, and a peer may fail in any way.
    fn memory(&mut self) -> Result<(), Error> {
        let size = self.args.s3.upload_mib * MIB;
        let is_own = self.server.own.is_some();
        self.create_bucket(MEMORY)?;

        let step = async |it: &mut Connection, index| {
            it.limit_send_buffer(UPLOAD_BUFFER_BYTES)?;
            match it.put(MEMORY, index, size).await {
                Err(error) if is_own && error.kind() == ErrorKind::InvalidData => Err(error),
                outcome => Ok(u64::from(outcome.is_ok())),
            }
        };
        self.repeat(MEMORY, 1, |load| load.run(UPLOADS, UPLOADS as u64, LIMIT, step))
    }

    fn all(&mut self) -> Result<(), Error> {
        self.objects()?;
        if is_wanted(self.args, objects::LARGE.get) {
            self.image()?;
        }
        self.listings()?;
        if is_wanted(self.args, MEMORY) { self.memory() } else { Ok(()) }
    }
}

fn is_wanted(args: &Args, scene: &str) -> bool {
    args.only.is_empty() || args.only.iter().any(|part| scene.contains(part.as_str()))
}

/// Drystone's node, with a disk that holds all that the scenes put.
fn shape(args: &Args, runs: usize) -> Shape {
    let if_wanted = |scene, bytes: u64| if is_wanted(args, scene) { bytes } else { 0 };
    let keys = if_wanted(LIST, args.s3.keys).max(if_wanted("page-many", args.s3.many_keys));
    let bytes = objects::stored_bytes(args, runs)
        + keys * KEY_BYTES
        + if_wanted(MEMORY, (UPLOADS * args.s3.upload_mib * MIB) as u64);
    Shape {
        nodes: 1,
        disk_bytes: (bytes + bytes / 3).next_multiple_of(1 << 30) + (2 << 30),
        ..Shape::usual(IMAGE_BYTES)
    }
}

fn measure_floors(
    args: &Args,
    runs: usize,
    length: Duration,
    measured: &mut Measured,
) -> std::io::Result<()> {
    let floors = Vec::from_iter(floor::FLOORS.into_iter().filter(|floor| is_wanted(args, floor.scene)));
    if floors.is_empty() {
        return Ok(());
    }

    let file = floor::create_file(&args.large_dir)?;
    for floor in floors {
        progress(&format!("the floor of {}", floor.scene));
        for _ in 0..runs {
            for route in [Route::Direct, Route::Relayed] {
                let run = floor.measure(route, &file, length)?;
                measured.entry((floor.scene, route.system())).or_default().push(run);
            }
        }
    }
    Ok(())
}

/// Measures and prints; returns the same for programs.
pub fn run(args: &Args, runs: usize, seconds: u32) -> Result<Map<String, serde_json::Value>, Error> {
    let most = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most }).map_err(failed)?;
    let length = Duration::from_secs(seconds.into());
    let mut measured = Measured::new();

    // Some file systems have no direct I/O, and the comparison does not depend on the floors.
    if let Err(error) = measure_floors(args, runs, length, &mut measured) {
        progress(&format!("the floors cannot be measured: {error}"));
    }

    let outcome = args.s3.systems.iter().try_for_each(|&system| {
        let mut load = Load {
            args,
            system,
            server: Server::start(system, &args.large_dir, shape(args, runs))?,
            runtime: tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .map_err(io("start a runtime"))?,
            pattern: Pattern::new(),
            runs,
            length,
            measured: &mut measured,
        };
        load.all().inspect_err(|_| progress(&support_os::process::last_lines(&load.server.log)))
    });
    let medians = measured.into_iter().map(|(name, runs)| {
        let run = Run {
            operations: median(&runs, |run| run.operations),
            per_second: median(&runs, |run| run.per_second),
            cpu_us: median(&runs, |run| run.cpu_us),
            load_cpu_us: median(&runs, |run| run.load_cpu_us),
            p50_us: median(&runs, |run| run.p50_us),
            p99_us: median(&runs, |run| run.p99_us),
            disk_read_kib: median(&runs, |run| run.disk_read_kib),
            peak_mib: median(&runs, |run| run.peak_mib),
        };
        (name, run)
    });
    // What was measured before a failure is shown all the same.
    outcome.and(report::tabulate(&medians.collect()))
}
