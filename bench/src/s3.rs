//! A store beside MinIO and SeaweedFS. One system runs at a time, and has all processors but for what `client` takes.

mod client;
mod servers;

use crate::report::median;
use crate::rows::{Reach, Row, Value, row};
use crate::setting::{LIMIT, Shape, cpu_of, io};
use crate::{Args, on_cluster, progress};
use admin::Error;
use cli_output::{self as output, Table};
use client::{Connection, From, Pattern};
use futures_util::future::try_join_all;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Map, json};
use servers::{Server, System, fill};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::Duration;
use support_os::deadline::{Deadline, Stopwatch};

const MIB: usize = 1 << 20;
const START_LIMIT: Duration = Duration::from_secs(120);
/// Names of scenes, bytes of an object, connections, and the most objects that one run puts.
const SIZES: [(&str, &str, usize, usize, u64); 2] =
    [("put-4k", "get-4k", 4096, 32, 200_000), ("put-64m", "get-64m", 64 * MIB, 4, 16)];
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
/// What Drystone's disk needs for a key, with room to clean up.
const KEY_BYTES: u64 = 600;

/// The flags of this comparison. `--only`, `--runs`, `--seconds` and `--cpu` count too, and all disks are in `--large-dir`.
#[derive(clap::Args, Debug)]
#[command(next_help_heading = "S3")]
pub struct Flags {
    /// Measure S3 with these systems. Scenes: put-4k, get-4k, put-64m, get-64m, list, page-many, page-deleted, memory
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
    peak_mib: f64,
}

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
    measured: &'a mut BTreeMap<(&'static str, System), Vec<Run>>,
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
        let (before, watch, end, taken) = (cpu()?, Stopwatch::start(), Deadline::after(time), Cell::new(0));
        let work = connections.iter_mut().map(async |connection| {
            let mut count = 0;
            while taken.get() < most && !end.passed() {
                count += step(connection, taken.replace(taken.get() + 1)).await?;
            }
            Ok::<_, std::io::Error>(count)
        });
        let counts =
            self.runtime.block_on(async { tokio::time::timeout(time + LIMIT, try_join_all(work)).await });
        let operations = counts.map_err(failed)?.map_err(failed)?.into_iter().sum::<u64>() as f64;
        let (per_second, after) = (operations / watch.elapsed().as_secs_f64(), cpu()?);
        let [cpu_us, load_cpu_us] =
            [0, 1].map(|at| (after[at] - before[at]).as_secs_f64() * 1e6 / operations);
        let peak_mib = self.server.take_peak_bytes()? as f64 / MIB as f64;
        Ok(Run { operations, per_second, cpu_us, load_cpu_us, peak_mib })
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

    fn objects(&mut self) -> Result<(), Error> {
        for (put, get, size, connections, most) in SIZES {
            if !is_wanted(self.args, put) && !is_wanted(self.args, get) {
                continue;
            }
            self.create_bucket(put)?;
            let mut made = 0;
            let mut put_more = |load: &mut Self, most| {
                let step =
                    async |it: &mut Connection, index| it.put(put, made + index, size).await.map(|()| 1);
                load.run(connections, most, load.length, step).inspect(|run| made += run.operations as u64)
            };
            // Buffers and connections inside the server are made now.
            put_more(self, connections as u64)?;
            self.repeat(put, if is_wanted(self.args, put) { self.runs } else { 1 }, |load| {
                put_more(load, most)
            })?;
            if !is_wanted(self.args, get) {
                continue;
            }
            let step = async |it: &mut Connection, index| {
                it.get(put, scattered(index, made), size).await.map(|()| 1)
            };
            self.repeat(get, self.runs, |load| load.run(connections, u64::MAX, load.length, step))?;
        }
        Ok(())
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

    /// Its operations are the uploads that were not turned away.
    fn memory(&mut self) -> Result<(), Error> {
        let size = self.args.s3.upload_mib * MIB;
        self.create_bucket(MEMORY)?;
        let step = async |it: &mut Connection, index| match it.put(MEMORY, index, size).await {
            Err(error) if error.kind() == ErrorKind::InvalidData => Err(error),
            outcome => Ok(u64::from(outcome.is_ok())),
        };
        self.repeat(MEMORY, 1, |load| load.run(UPLOADS, UPLOADS as u64, LIMIT, step))
    }

    fn all(&mut self) -> Result<(), Error> {
        self.objects()?;
        if is_wanted(self.args, "get-64m") {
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
    let objects = SIZES.map(|(put, get, size, connections, most)| {
        let bytes = |runs| (runs * most + connections as u64) * size as u64;
        if_wanted(put, bytes(runs as u64)).max(if_wanted(get, bytes(1)))
    });
    let keys = if_wanted(LIST, args.s3.keys).max(if_wanted("page-many", args.s3.many_keys));
    let bytes = objects.iter().sum::<u64>()
        + keys * KEY_BYTES
        + if_wanted(MEMORY, (UPLOADS * args.s3.upload_mib * MIB) as u64);
    Shape {
        nodes: 1,
        disk_bytes: (bytes + bytes / 3).next_multiple_of(1 << 30) + (2 << 30),
        ..Shape::usual(IMAGE_BYTES)
    }
}

/// Measures and prints; returns the same for programs.
pub fn run(args: &Args, runs: usize, seconds: u32) -> Result<Map<String, serde_json::Value>, Error> {
    let most = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most }).map_err(failed)?;
    let mut measured = BTreeMap::new();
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
            length: Duration::from_secs(seconds.into()),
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
            peak_mib: median(&runs, |run| run.peak_mib),
        };
        (name, run)
    });
    // What was measured before a failure is shown all the same.
    outcome.and(tabulate(&medians.collect()))
}

/// What is to be reached, as far as it was measured: its name, Drystone's figure, and the bounds of that.
fn goals(medians: &BTreeMap<(&str, System), Run>) -> Vec<(String, f64, std::ops::RangeInclusive<f64>)> {
    let of = |scene, system| medians.get(&(scene, system));
    let own = |scene| of(scene, System::Drystone);
    let rate = |scene, least: f64| {
        let peers = [System::Minio, System::Seaweedfs].map(|peer| of(scene, peer));
        let best = peers.into_iter().flatten().map(|run| run.per_second).reduce(f64::max)?;
        Some((
            format!("{scene}: rate, to the faster peer's"),
            own(scene)?.per_second / best,
            least..=f64::INFINITY,
        ))
    };
    let cpu = |scene, other, most: f64| {
        Some((
            format!("{scene}: CPU, to that of {other}"),
            own(scene)?.cpu_us / own(other)?.cpu_us,
            0.0..=most,
        ))
    };
    let listing =
        own(LIST).zip(of(LIST, System::Minio)).map(|(own, minio)| minio.per_second / own.per_second);
    let [few, many, deleted] = PAGES;
    let goals = [
        rate("put-4k", 2.0),
        rate("get-4k", 2.0),
        rate("put-64m", 1.0),
        rate("get-64m", 1.0),
        cpu("get-64m", IMAGE, 1.5),
        listing.map(|ratio| (format!("{LIST}: time for a key, to MinIO's"), ratio, 0.0..=0.2)),
        cpu(many, few, 1.25),
        cpu(deleted, few, 1.25),
        own(MEMORY).map(|run| (format!("{MEMORY}: MiB"), run.peak_mib, 0.0..=1024.0)),
    ];
    goals.into_iter().flatten().collect()
}

fn tabulate(medians: &BTreeMap<(&str, System), Run>) -> Result<Map<String, serde_json::Value>, Error> {
    let mut table = Table::new(&[
        "SCENE",
        "SYSTEM",
        ">OPERATIONS",
        ">PER SECOND",
        ">CPU us/op",
        ">LOAD us/op",
        ">PEAK MiB",
    ]);
    let mut root = Map::new();
    for ((scene, system), run) in medians {
        table.row([
            (*scene).to_owned(),
            format!("{system:?}"),
            format!("{:.0}", run.operations),
            format!("{:.1}", run.per_second),
            format!("{:.1}", run.cpu_us),
            format!("{:.1}", run.load_cpu_us),
            format!("{:.0}", run.peak_mib),
        ]);
        root.entry(*scene).or_insert(serde_json::Value::Null)[format!("{system:?}").to_lowercase()] =
            json!(run);
    }
    table.print()?;
    output::line("CPU: all the server's processes. LOAD: the client. PEAK: the process that answers S3")?;
    for (name, figure, bounds) in goals(medians) {
        let bound = if bounds.end().is_finite() {
            format!("<= {}", bounds.end())
        } else {
            format!(">= {}", bounds.start())
        };
        let verdict = if bounds.contains(&figure) { "reached" } else { "MISSED" };
        output::line(&format!("{name:<46} {figure:>8.2}  {bound:<8} {verdict}"))?;
    }
    Ok(root)
}
