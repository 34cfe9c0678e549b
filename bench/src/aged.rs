//! Real size, and age: a slice of 500 GiB, an image that was overwritten at random, a disk that is nearly full. Also reads
//! on the client's own host.

use crate::layers::Effort;
use crate::report::Report;
use crate::rows::Reach;
use crate::setting::{Build, IMAGE, IMAGE_BYTES, LIMIT, Setting, Shape};
use admin_cluster::Error;
use demo::fio::{FioJob, Target};
use std::path::Path;
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::{BLOCK_BYTES, OBJECT_BYTES};

/// What the column R holds in these rows.
pub const YARDSTICKS: &str = "R of large-…: the same with 2 GiB on the slice; of aged-…: a fresh image, an empty disk; of near-…: \
    from primaries; of tail-…: p50";
const GIB: u64 = 1 << 30;
const SNAPSHOTS: usize = 8;
/// What nodes count is a second old at most.
pub const COUNTED: Duration = Duration::from_millis(1_100);

/// What a job has cost.
pub struct Cost {
    /// Operations a second.
    pub rate: f64,
    /// CPU microseconds of all processes for each operation.
    pub cpu_us: f64,
    /// The nodes' part of that.
    pub nodes_cpu_us: f64,
    /// Blocks that devices have read and written, and their operations, for each operation.
    pub read: f64,
    pub written: f64,
    pub device_ops: f64,
}

pub fn cost(setting: &mut Setting, job: &FioJob) -> Result<Cost, Error> {
    let counted = |setting: &mut Setting| -> Result<Vec<f64>, Error> {
        setting.cluster.pause(COUNTED)?;
        let count = |name: &str| setting.counter(&format!("drystone_slice_device_{name}_total"));
        ["read_bytes", "written_bytes", "operations"].into_iter().map(count).collect()
    };
    let before = counted(setting)?;
    let cpu_before = setting.nodes_cpu()?;
    let result = setting.run(job, &setting.image_target())?;
    let nodes_cpu = setting.nodes_cpu()?.saturating_sub(cpu_before);

    let ops = result.ios.max(1) as f64;
    let micros_each = |cpu: Duration| cpu.as_secs_f64() * 1e6 / ops;
    let mut each = counted(setting)?.into_iter().zip(before).map(|(after, before)| (after - before) / ops);
    let mut next = || each.next().unwrap_or(f64::NAN);
    Ok(Cost {
        rate: result.iops,
        cpu_us: micros_each(nodes_cpu + result.cpu),
        nodes_cpu_us: micros_each(nodes_cpu),
        read: next() / BLOCK_BYTES as f64,
        written: next() / BLOCK_BYTES as f64,
        device_ops: next(),
    })
}

/// One figure of both sides of each run.
pub fn pairs(costs: &[[Cost; 2]], figure: fn(&Cost) -> f64) -> Vec<[f64; 2]> {
    costs.iter().map(|pair| pair.each_ref().map(figure)).collect()
}

/// One run of small writes.
pub fn random_writes() -> FioJob {
    const WRITES: u64 = 200_000;

    small("randwrite", WRITES, &["--norandommap"])
}

/// This many operations of 4 KiB.
pub fn small(rw: &'static str, count: u64, more: &[&str]) -> FioJob {
    let size = format!("--io_size={}", count * BLOCK_BYTES as u64);
    let extra = more.iter().map(|flag| flag.to_string()).chain([size, "--randrepeat=0".into()]).collect();
    FioJob { name: "small".into(), rw, bs: "4k", depth: 128, extra }
}

/// One pass over the image in pieces of 1 MiB.
pub fn pass(rw: &'static str) -> FioJob {
    FioJob { name: "pass".into(), rw, bs: "1m", depth: 16, extra: Vec::new() }
}

/// Overwrites every block of the image once, in random order.
fn age(setting: &Setting, image_bytes: u64) -> Result<(), Error> {
    setting.run(&small("randwrite", image_bytes / BLOCK_BYTES as u64, &[]), &setting.image_target()).map(drop)
}

/// Adds the rows that are wanted. `roomy` is a directory with 40 GB free, on any file system.
pub fn measure(
    report: &mut Report,
    wanted: &dyn Fn(&str) -> bool,
    [tmpfs, roomy]: [&Path; 2],
    effort: Effort,
) -> Result<(), Error> {
    let image_bytes = if effort.quick { IMAGE_BYTES / 4 } else { IMAGE_BYTES };
    if wanted("aged-read-1m") {
        crate::progress("aged-read-1m");
        reads(report, tmpfs, image_bytes, effort.runs)?;
    }
    if wanted("aged-rested-read-1m") {
        crate::progress("aged-rested-read-1m");
        rested(report, tmpfs, image_bytes, effort.runs)?;
    }
    if wanted("aged-snapshots-read-1m") {
        crate::progress("aged-snapshots-read-1m");
        under_snapshots(report, tmpfs, image_bytes / 2)?;
    }
    if wanted("aged-write-1m") {
        crate::progress("aged-write-1m");
        writes(report, tmpfs, image_bytes, effort.runs)?;
    }
    if wanted("near-read-4k") {
        crate::progress("near-read-4k");
        near(report, tmpfs, image_bytes, effort.runs)?;
    }
    if wanted("large-") {
        crate::progress("large-");
        let gib = if effort.quick { 24 } else { 500 };
        let [(read, write), (small_read, small_write)] =
            [large(roomy, gib, effort.runs)?, large(roomy, 2, effort.runs)?];
        let mut add = |name, unit, [large, small]: [&[Cost]; 2], of: fn(&Cost) -> f64, reach| {
            let pairs: Vec<_> =
                large.iter().zip(small).map(|(large, small)| [of(large), of(small)]).collect();
            report.add_pairs(name, unit, &pairs, reach);
        };
        let (reads, writes) = ([&read[..], &small_read], [&write[..], &small_write]);
        add("large-read-4k", "us CPU/op", reads, |c| c.cpu_us, Reach::TimesPlain(1.25));
        add("large-read-4k-reads", "blocks", reads, |c| c.read, Reach::AtMost(1.05));
        add("large-write-4k", "us CPU/op", writes, |c| c.cpu_us, Reach::TimesPlain(1.25));
        add("large-write-4k-writes", "blocks", writes, |c| c.written, Reach::AtMost(1.5));
        add("large-write-4k-reads", "blocks", writes, |c| c.read, Reach::AtMost(0.1));
    }
    Ok(())
}

/// Random reads and writes on one slice on which one block in each object stands for this many GiB. The one run of writes is long
/// enough for two checkpoints.
fn large(dir: &Path, gib: u64, runs: usize) -> Result<(Vec<Cost>, Vec<Cost>), Error> {
    let shape = Shape { nodes: 1, slices: 1, disk_bytes: 600 * GIB, ..Shape::usual(gib * GIB) };
    let (mut setting, objects) = (Setting::of(&Build::own()?, dir, shape)?, gib * GIB / OBJECT_BYTES as u64);
    setting.run(&small("write:124k", objects, &[]), &setting.image_target())?;
    let random = |rw, count| small(rw, count, &["--blockalign=128k", "--norandommap"]);
    let reads =
        (0..runs).map(|_| cost(&mut setting, &random("randread", 200_000))).collect::<Result<_, _>>()?;
    let writes = cost(&mut setting, &random("randwrite", (objects * 7 / 10).max(400_000)))?;
    setting.end().map(|()| (reads, vec![writes]))
}

/// CPU microseconds of plain fio for each MiB of a file.
fn plain_us(setting: &Setting, rw: &'static str, bs: &'static str) -> Result<f64, Error> {
    let batches =
        ["--iodepth_batch_submit=128", "--iodepth_batch_complete_max=128", "--norandommap", "--loops=2"];
    let job = FioJob { name: "plain".into(), rw, bs, depth: 128, extra: batches.map(String::from).to_vec() };
    let result = setting.run(&job, &Target::File(setting.plain_file.clone()))?;
    Ok(result.cpu.as_secs_f64() * 1e6 / (result.bytes >> 20) as f64)
}

/// An image is read fresh, aged, and again when the nodes have nothing left to put in order. The floor of the aged pass is the
/// fresh one with plain fio's 256 reads for each MiB in place of its 8.
fn reads(report: &mut Report, dir: &Path, image_bytes: u64, runs: usize) -> Result<(), Error> {
    let mut setting = Setting::of(&Build::own()?, dir, Shape::usual(image_bytes))?;
    setting.overwrite(&setting.image_target())?;
    setting.fill_plain_file()?;
    let mut floor = Vec::new();
    let (mut first, mut second, mut between, mut device) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for _ in 0..runs {
        setting.run(&pass("write"), &setting.image_target())?;
        let fresh = cost(&mut setting, &pass("read"))?;
        floor.push([
            fresh.cpu_us + plain_us(&setting, "randread", "4k")? - plain_us(&setting, "read", "128k")?,
            fresh.cpu_us,
        ]);
        age(&setting, image_bytes)?;
        let (cpu, mib) = (setting.nodes_cpu()?, (image_bytes >> 20) as f64);
        let result = setting.run(&pass("read"), &setting.image_target())?;
        let (read, deadline) = (setting.nodes_cpu()?, Deadline::after(LIMIT));
        first.push([(read - cpu + result.cpu).as_secs_f64() * 1e6 / mib, fresh.cpu_us]);
        setting.cluster.pause(COUNTED)?;
        while setting.counter("drystone_slice_scattered_objects")? > 0.0 && !deadline.passed() {
            setting.cluster.pause(COUNTED)?;
        }
        between.push([(setting.nodes_cpu()? - read).as_secs_f64() * 1e6 / mib, fresh.cpu_us]);
        let again = cost(&mut setting, &pass("read"))?;
        second.push([again.cpu_us, fresh.cpu_us]);
        device.push([again.device_ops, fresh.device_ops]);
    }
    report.add_pairs("aged-read-1m-first", "us CPU/MiB", &first, Reach::TimesPlain(1.6));
    report.add_pairs("aged-read-1m-first-floor", "us CPU/MiB", &floor, Reach::TimesPlain(1.6));
    report.add_pairs("aged-read-1m-rewriting", "us CPU/MiB", &between, Reach::TimesPlain(2.0));
    report.add_pairs("aged-read-1m-second", "us CPU/MiB", &second, Reach::TimesPlain(1.15));
    report.add_pairs("aged-read-1m-second-device", "reads/MiB", &device, Reach::TimesPlain(1.15));
    setting.end()
}

/// Nodes that take an object for quiet after a second instead of ten minutes, with the budget of many days.
fn eager_to_rest(dir: &Path, image_bytes: u64) -> Result<Setting, Error> {
    let flags = &["--defrag-after=1", "--defrag-percent=1000"];
    let setting = Setting::of(&Build::own()?, dir, Shape { flags, ..Shape::usual(image_bytes) })?;
    setting.overwrite(&setting.image_target()).map(|()| setting)
}

/// Waits until the nodes move nothing any more.
fn rest(setting: &mut Setting) -> Result<(), Error> {
    let mut moved = None;
    while moved.replace(setting.counter("drystone_slice_moved_bytes_total")?) != moved {
        setting.cluster.pause(4 * COUNTED)?;
    }
    Ok(())
}

/// The first pass after an idle spell, over an image of which a twentieth was overwritten after each of its snapshots.
fn under_snapshots(report: &mut Report, dir: &Path, image_bytes: u64) -> Result<(), Error> {
    let mut setting = eager_to_rest(dir, image_bytes)?;
    let fresh = cost(&mut setting, &pass("read"))?;

    let image = setting.cluster.image(IMAGE)?.id;
    for number in 0..SNAPSHOTS {
        setting.cluster.take_snapshots(&[(image, &number.to_string())])?;
        setting
            .run(&small("randwrite", image_bytes / BLOCK_BYTES as u64 / 20, &[]), &setting.image_target())?;
    }
    rest(&mut setting)?;

    let first = cost(&mut setting, &pass("read"))?;
    report.add_pairs("aged-snapshots-read-1m", "us CPU/MiB", &[[first.cpu_us, fresh.cpu_us]], Reach::Any);
    let device = [[first.device_ops, fresh.device_ops]];
    report.add_pairs("aged-snapshots-read-1m-device", "reads/MiB", &device, Reach::AtMost(32.0));
    setting.end()
}

/// The first pass over an aged image after an idle spell.
fn rested(report: &mut Report, dir: &Path, image_bytes: u64, runs: usize) -> Result<(), Error> {
    let mut setting = eager_to_rest(dir, image_bytes)?;

    let mut cpu = Vec::new();
    let mut device = Vec::new();
    for _ in 0..runs {
        setting.run(&pass("write"), &setting.image_target())?;
        let fresh = cost(&mut setting, &pass("read"))?;

        age(&setting, image_bytes)?;
        rest(&mut setting)?;

        let first = cost(&mut setting, &pass("read"))?;
        cpu.push([first.cpu_us, fresh.cpu_us]);
        device.push([first.device_ops, fresh.device_ops]);
    }
    report.add_pairs("aged-rested-read-1m", "us CPU/MiB", &cpu, Reach::TimesPlain(1.15));
    report.add_pairs("aged-rested-read-1m-device", "reads/MiB", &device, Reach::TimesPlain(1.15));
    setting.end()
}

/// The first pass of large writes over an aged image that fills 85 % of its disks, in turn with one on disks that have room.
fn writes(report: &mut Report, dir: &Path, image_bytes: u64, runs: usize) -> Result<(), Error> {
    let start = |disk_bytes| -> Result<Setting, Error> {
        let setting =
            Setting::of(&Build::own()?, dir, Shape { slices: 1, disk_bytes, ..Shape::usual(image_bytes) })?;
        setting.overwrite(&setting.image_target()).map(|()| setting)
    };
    let (mut full, mut empty) = (start(((image_bytes >> 20) * 100 / 85) << 20)?, start(3 * image_bytes)?);
    let (mut cpu, mut device) = (Vec::new(), Vec::new());
    for _ in 0..runs {
        (0..2).try_for_each(|_| age(&full, image_bytes))?;
        let costs = [cost(&mut full, &pass("write"))?, cost(&mut empty, &pass("write"))?];
        cpu.push(costs.each_ref().map(|cost| cost.cpu_us));
        device.push(costs.map(|cost| cost.device_ops / 3.0));
    }
    report.add_pairs("aged-write-1m", "us CPU/MiB", &cpu, Reach::TimesPlain(1.3));
    report.add_pairs("aged-write-1m-device", "writes/MiB", &device, Reach::AtMost(32.0));
    full.end().and_then(|()| empty.end())
}

/// Random reads of a client on the first host, and the share of them that other hosts have answered.
fn near(report: &mut Report, dir: &Path, image_bytes: u64, runs: usize) -> Result<(), Error> {
    let mut setting = Setting::of(&Build::own()?, dir, Shape::usual(image_bytes))?;
    setting.overwrite(&setting.image_target())?;
    // Copies answer once they know that the writes of another client have ended.
    setting.cluster.pause(3 * COUNTED)?;
    let (mut cpu, mut elsewhere) = (Vec::new(), Vec::new());
    for _ in 0..runs {
        let mut run = |host| -> Result<(f64, f64), Error> {
            let reads = |setting: &Setting| setting.counter_of_each("drystone_slice_reads_total");
            let before = reads(&setting)?;
            setting.read_host = host;
            let cost = cost(&mut setting, &small("randread", 400_000, &["--norandommap"]))?;
            let each: Vec<f64> =
                reads(&setting)?.iter().zip(before).map(|(now, before)| now - before).collect();
            Ok((cost.cpu_us, 100.0 * each.iter().skip(1).sum::<f64>() / each.iter().sum::<f64>()))
        };
        let (near, far) = (run("host1")?, run("none")?);
        cpu.push([near.0, far.0]);
        elsewhere.push([near.1, far.1]);
    }
    report.add_pairs("near-read-4k", "us CPU/op", &cpu, Reach::TimesPlain(1.0));
    report.add_pairs("near-read-4k-elsewhere", "%", &elsewhere, Reach::AtMost(0.1));
    setting.end()
}
