//! What snapshots and clones cost. Each row has a cluster of its own.

use crate::latency_log::{LatencyLog, now_ms};
use crate::report::{Measured, Report};
use crate::rows::{Reach, Row, Value, row};
use crate::setting::{LIMIT, POOL, Setting, io, make_pool};
use admin_cluster::Error;
use demo::fio::FioJob;
use engine_control::txn::clones;
use placement::layers::{SEEN, Seen, Snapshot};
use std::path::Path;
use std::time::Duration;
use support_os::deadline::{Deadline, Stopwatch};
use support_os::procfs;
use wire::{BLOCK_BYTES, OBJECT_BLOCKS, OBJECT_BYTES};

/// What the column R holds in these rows.
pub const YARDSTICKS: &str = "R of layers-…: snapshot: 1,000 objects; stall: like windows without a snapshot; read: one layer; scan: the parent; flatten: before it; \
    remove: what differs; storm: clones on their parent's PGs";
/// Snapshots in one run of the rows that time them.
const SNAPSHOTS: usize = 10;
/// How long fio may take to reach its pace, and compaction to show.
const WARM_UP: Duration = Duration::from_secs(1);
const LOOK: Duration = Duration::from_millis(100);

type Measure = fn(&mut Bench<'_>) -> Result<(), Error>;

const ROWS: [(&str, Measure); 8] = [
    ("layers-snapshot-1m-objects", |bench| bench.snapshot_time()),
    ("layers-stall", |bench| bench.stall()),
    ("layers-read-32-snapshots", |bench| bench.read_snapshots()),
    ("layers-read-1-clone", |bench| bench.read_clones(1)),
    ("layers-read-32-clones", |bench| bench.read_clones(OBJECT_BLOCKS)),
    ("layers-scan-clones", |bench| bench.scan_clones()),
    ("layers-flatten-32-clones", |bench| bench.flatten()),
    ("layers-remove", |bench| bench.remove()),
];

/// How much is measured.
#[derive(Clone, Copy)]
pub struct Effort {
    pub runs: usize,
    pub seconds: u32,
    /// With far smaller images.
    pub quick: bool,
}

/// Adds the rows that are wanted.
pub fn measure(
    report: &mut Report,
    wanted: &dyn Fn(&str) -> bool,
    dir: &Path,
    effort: Effort,
) -> Result<(), Error> {
    for (name, measure) in ROWS.into_iter().filter(|(name, _)| wanted(name)) {
        crate::progress(name);
        let mut bench = Bench {
            setting: Setting::new(dir)?,
            report,
            name,
            effort,
            objects: if effort.quick { 128 } else { 2048 },
        };
        measure(&mut bench)?;
        bench.setting.end()?;
    }
    Ok(())
}

struct Bench<'a> {
    setting: Setting,
    report: &'a mut Report,
    name: &'static str,
    effort: Effort,
    /// Of each image.
    objects: usize,
}

impl Bench<'_> {
    fn create(&mut self, image: &str, pool: &str) -> Result<(), Error> {
        self.setting.cluster.create_image(image, pool, (self.objects * OBJECT_BYTES) as u64).map(drop)
    }

    /// Writes this block of every object.
    fn write(&self, image: &str, block: usize) -> Result<(), Error> {
        let extra = vec![
            format!("--offset={}", block * BLOCK_BYTES),
            format!("--io_size={}", self.objects * BLOCK_BYTES),
        ];
        let job = FioJob { name: "fill".into(), rw: "write:124k", bs: "4k", depth: 128, extra };
        self.setting.run(&job, &self.setting.target(image)).map(drop)
    }

    /// A full image of one layer, written in the same order as those of many.
    fn flat(&mut self) -> Result<&'static str, Error> {
        self.create("flat", POOL)?;
        (0..OBJECT_BLOCKS).try_for_each(|block| self.write("flat", block)).map(|()| "flat")
    }

    fn snapshot(&mut self, image: &str, number: usize) -> Result<Snapshot, Error> {
        self.setting.snapshot(image, &number.to_string())
    }

    /// The last of nested clones. Its ancestors have equal shares of every object.
    fn nested(&mut self, depth: usize) -> Result<String, Error> {
        self.create("0", POOL)?;
        for level in 0..depth {
            let parent = level.to_string();
            (level..OBJECT_BLOCKS).step_by(depth).try_for_each(|block| self.write(&parent, block))?;
            self.setting.clone_image(&parent, &(level + 1).to_string())?;
        }
        Ok(depth.to_string())
    }

    /// The bytes on the wire for each byte of a scan, and its CPU microseconds for each MiB.
    fn scan(&self, image: &str) -> Result<[f64; 2], Error> {
        let sent = || procfs::loopback_bytes().map_err(io("count the bytes on loopback"));
        let job = FioJob { name: "scan".into(), rw: "read", bs: "1m", depth: 16, extra: Vec::new() };
        let cpu = self.setting.nodes_cpu()?;
        let before = sent()?;
        let result = self.setting.run(&job, &self.setting.target(image))?;

        let cpu = self.setting.nodes_cpu()?.saturating_sub(cpu) + result.job_cpu;
        Ok([
            (sent()? - before) as f64 / result.bytes as f64,
            cpu.as_secs_f64() * 1e6 / (result.bytes >> 20) as f64,
        ])
    }

    /// A clone, and a clone of that, have each overwritten an eighth of their blocks here and there.
    fn scan_clones(&mut self) -> Result<(), Error> {
        let fill = FioJob { name: "fill".into(), rw: "write", bs: "1m", depth: 16, extra: Vec::new() };
        let extra = vec![format!("--io_size={}", self.objects * OBJECT_BYTES / 8), "--randrepeat=0".into()];
        let change = FioJob { name: "change".into(), rw: "randwrite", bs: "4k", depth: 128, extra };
        self.create("0", POOL)?;
        self.setting.run(&fill, &self.setting.target("0"))?;

        for depth in 1..=2 {
            let image = depth.to_string();
            self.setting.clone_image(&(depth - 1).to_string(), &image)?;
            self.setting.run(&change, &self.setting.target(&image))?;

            let mut bytes = Vec::new();
            let mut cpu = Vec::new();
            for _ in 0..self.effort.runs {
                let scans = [self.scan(&image)?, self.scan("0")?];
                bytes.push(scans.map(|[bytes, _]| bytes));
                cpu.push(scans.map(|[_, us]| us));
            }
            self.report.add_pairs(
                &format!("{}-{depth}-wire", self.name),
                "bytes/byte",
                &bytes,
                Reach::AtMost(1.05),
            );
            self.report.add_pairs(&format!("{}-{depth}", self.name), "us CPU/MiB", &cpu, Reach::Any);
        }
        Ok(())
    }

    fn job(rw: &'static str, seconds: u32) -> FioJob {
        let extra = vec!["--time_based".into(), format!("--runtime={seconds}"), "--norandommap".into()];
        FioJob { name: "load".into(), rw, bs: "4k", depth: 128, extra }
    }

    /// Does something that takes about the time of a run while fio works, and logs every operation.
    fn under_load<T>(
        &mut self,
        image: &str,
        rw: &'static str,
        act: impl FnOnce(&mut Self, Duration) -> Result<T, Error>,
    ) -> Result<(T, LatencyLog), Error> {
        let job = Self::job(rw, self.effort.seconds + 2 * WARM_UP.as_secs() as u32);
        let fio = LatencyLog::start(&self.setting, job, &self.setting.target(image))?;
        self.setting.cluster.pause(WARM_UP)?;
        let done = act(self, Duration::from_secs(self.effort.seconds.into()))?;
        Ok((done, LatencyLog::finish(&self.setting, fio)?))
    }

    /// From asking for the image's name until every node acts on the snapshot.
    fn snapshot_time(&mut self) -> Result<(), Error> {
        make_pool(&mut self.setting.cluster, "single", 1)?;
        let images = [("large", if self.effort.quick { 20_000 } else { 1_000_000 }), ("small", 1_000)];
        for (image, objects) in images {
            self.objects = objects;
            self.create(image, "single")?;
            self.write(image, 0)?;
        }
        let mut pairs = vec![[0.0; 2]; self.effort.runs * SNAPSHOTS];
        for (number, pair) in pairs.iter_mut().enumerate() {
            for (ms, (image, _)) in pair.iter_mut().zip(images) {
                self.setting.cluster.pause(LOOK)?;
                let watch = Stopwatch::start();
                self.snapshot(image, number)?;
                *ms = watch.elapsed().as_secs_f64() * 1e3;
            }
        }
        self.report.add_pairs(self.name, "ms", &pairs, Reach::AtMost(50.0));
        self.report.add_pairs(&format!("{}-first", self.name), "ms", &pairs[..1], Reach::AtMost(50.0));
        Ok(())
    }

    /// The slowest write during a run's snapshots, in multiples of the p99 between them.
    fn stall(&mut self) -> Result<(), Error> {
        let (image, mut pairs) = (self.flat()?, Vec::new());
        for run in 0..self.effort.runs {
            let (mut during, mut control, mut between) = (Vec::new(), Vec::new(), Vec::new());
            let (taken, log) = self.under_load(image, "randwrite", |bench, time| {
                let pause = time / SNAPSHOTS as u32;
                let take = |number| {
                    let (start, snapshot, end) =
                        (now_ms(), bench.snapshot(image, run * SNAPSHOTS + number)?, now_ms());
                    let calm = end + pause.as_millis() as u64 / 3;
                    during.push(start..=end);
                    control.push(calm..=calm + end - start);
                    between.push(calm..=2 * calm - end);
                    bench
                        .setting
                        .cluster
                        .pause(pause.max(Duration::from_millis(3 * (end - start))))
                        .map(|()| snapshot)
                };
                (0..SNAPSHOTS).map(take).collect::<Result<Vec<_>, Error>>()
            })?;
            pairs.push(
                [during, control].map(|windows| log.percentile(100, &windows) / log.percentile(99, &between)),
            );
            self.remove_all(&taken)?;
        }
        self.report.add_pairs(self.name, "times p99", &pairs, Reach::AtMost(2.0));
        Ok(())
    }

    /// Every object has a block in each of the layers.
    fn read_snapshots(&mut self) -> Result<(), Error> {
        self.create("chain", POOL)?;
        for block in 0..OBJECT_BLOCKS {
            self.write("chain", block)?;
            self.snapshot("chain", block)?;
        }
        self.read("chain", Reach::TimesPlain(1.5))
    }

    /// Each ancestor may cost as much as a whole read.
    fn read_clones(&mut self, depth: usize) -> Result<(), Error> {
        let image = self.nested(depth)?;
        self.read(&image, Reach::TimesPlain(depth as f64 + 1.0))
    }

    fn read(&mut self, image: &str, reach: Reach) -> Result<(), Error> {
        let (flat, row): (&str, Row) = (self.flat()?, row(self.name, "randread", Value::CpuPerOp, reach));
        let (setting, job) = (&self.setting, Self::job(row.rw, self.effort.seconds));
        let run = |image: &str| -> Result<Measured, Error> {
            let (counters, cpu, result) =
                (setting.counters()?, setting.nodes_cpu()?, setting.run(&job, &setting.target(image))?);
            let cpu = setting.nodes_cpu()?.saturating_sub(cpu) + result.cpu;
            Ok(Measured::of(&row, &result, cpu, Some(setting.counters()?.since(&counters))))
        };
        for _ in 0..self.effort.runs {
            self.report.add(&row, run(flat)?, run(image)?);
        }
        Ok(())
    }

    /// Reads of the last clone before it is flattened, and meanwhile.
    fn flatten(&mut self) -> Result<(), Error> {
        let image = self.nested(OBJECT_BLOCKS)?;
        let id = self.setting.cluster.image(&image)?.id;
        let p99 = |bench: &mut Self, flattens: bool| {
            let logged = bench.under_load(&image, "randread", |bench, time| {
                let cluster = &mut bench.setting.cluster;
                if flattens {
                    cluster.change("the image", &clones::reads_flatten(id), |keys| {
                        clones::flatten(keys, id, 0)
                    })?;
                }
                let (start, deadline) = (now_ms(), Deadline::after(time));
                while !deadline.passed() && !cluster.ancestors(id)?.is_empty() {
                    cluster.pause(LOOK)?;
                }
                Ok(start..=now_ms())
            });
            logged.map(|(window, log)| log.percentile(99, &[window]))
        };
        let (before, during) = (p99(self, false)?, p99(self, true)?);
        self.wait_until("the clone to be flat", |setting| Ok(setting.cluster.ancestors(id)?.is_empty()))?;
        self.report.add_pairs(self.name, "us p99", &[[during, before]], Reach::TimesPlain(2.0));
        Ok(())
    }

    /// The older of two snapshots goes; an eighth of each object differs.
    fn remove(&mut self) -> Result<(), Error> {
        let (image, blocks) = (self.flat()?, OBJECT_BLOCKS / 8);
        let older = self.snapshot(image, 0)?;
        (0..blocks).try_for_each(|block| self.write(image, block))?;
        self.snapshot(image, 1)?;
        let bytes = [self.remove_all(&[older])?, (self.objects * blocks * BLOCK_BYTES) as f64];
        self.report.add_pairs(
            self.name,
            "MiB moved",
            &[bytes.map(|bytes| bytes / f64::from(1 << 20))],
            Reach::TimesPlain(1.0),
        );
        Ok(())
    }

    /// Removes snapshots and waits until compaction has come and gone. Returns the bytes that it has moved.
    fn remove_all(&mut self, snapshots: &[Snapshot]) -> Result<f64, Error> {
        let compacted = |setting: &Setting| setting.counter("drystone_compacted_bytes_total");
        let before = compacted(&self.setting)?;
        snapshots.iter().try_for_each(|snapshot| self.setting.cluster.remove_snapshot(snapshot))?;
        let mut last = before;
        self.wait_until("compaction", |setting| {
            let rests = std::mem::replace(&mut last, compacted(setting)?) == last && last > before;
            Ok(rests && setting.cluster.list::<Seen>(SEEN)?.iter().all(|seen| seen.compacting.is_empty()))
        })?;
        Ok(last - before)
    }

    fn wait_until(
        &mut self,
        what: &str,
        mut holds: impl FnMut(&mut Setting) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        let deadline = Deadline::after(LIMIT);
        while !holds(&mut self.setting)? {
            if deadline.passed() {
                return Err(Error::TimedOut { what: what.into(), seconds: LIMIT.as_secs() });
            }
            self.setting.cluster.pause(WARM_UP)?;
        }
        Ok(())
    }
}
