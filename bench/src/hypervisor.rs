//! What the paths of virtual machines cost the attach service, thread by thread. Few cores cannot show scaling by rate, but the
//! busiest thread's CPU time gives a path's ceiling.

use crate::attached::Attached;
use crate::front::{self, ANSWERED, Requests};
use crate::layers::Effort;
use crate::report::Report;
use crate::rows::Reach;
use crate::setting::{IMAGE, POOL, Setting, io, wait_for_fio};
use admin_cluster::Error;
use demo::fio::FioJob;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;
use support_os::procfs::{self, ThreadUsage};
use testbed_vhost_front::{DEPTH, LARGE_DEPTH, Layout};

/// What the column R holds in these rows.
pub const YARDSTICKS: &str = "vm-…: the attach service alone. R of vm-cpu: fio with our engine; of vm-scattered: contiguous pages; of \
    …-busiest: all threads; of …-sum: one thread. …-floor: four fio that share nothing, and R one with their whole depth";
const THREADS: usize = 4;
const DISKS: usize = 8;
const DISK_BYTES: u64 = 32 << 20;
/// The load runs so long before it is measured, and a little afterwards.
const WARM_UP: Duration = Duration::from_millis(500);
const UNIT: &str = "us CPU/op";

#[derive(Clone, Copy)]
enum Load {
    VhostUser(Option<Layout>),
    Nbd,
    ManyNbd,
}

impl Load {
    /// The size of its requests, as fio names it.
    fn block_size(self) -> &'static str {
        if matches!(self, Self::VhostUser(Some(_))) { "384k" } else { "4k" }
    }

    /// Its requests in flight.
    fn depth(self) -> u32 {
        match self {
            Self::VhostUser(Some(_)) => LARGE_DEPTH.into(),
            Self::VhostUser(None) | Self::Nbd => DEPTH.into(),
            Self::ManyNbd => u32::from(DEPTH) * DISKS as u32,
        }
    }
}

/// Of the service, for each operation.
#[derive(Clone, Copy)]
struct Cost {
    sum_us: f64,
    busiest_us: f64,
    page_faults: f64,
}

struct Run<'a> {
    setting: &'a mut Setting,
    effort: Effort,
    writes: bool,
}

fn disk_name(number: usize) -> String {
    format!("disk{number}")
}

/// Watches a process while front ends are at work.
fn sample(pid: u32, length: Duration) -> std::io::Result<Cost> {
    std::thread::park_timeout(WARM_UP);
    let before = procfs::thread_usage(pid)?;
    let answered_before = ANSWERED.load(Ordering::Relaxed);
    std::thread::park_timeout(length);
    let after = procfs::thread_usage(pid)?;
    let operations = (ANSWERED.load(Ordering::Relaxed) - answered_before) as f64;

    let mut cost = Cost { sum_us: 0.0, busiest_us: 0.0, page_faults: 0.0 };
    for (thread, now) in &after {
        let ThreadUsage { cpu, page_faults } = now.since(before.get(thread));
        let us = cpu.as_secs_f64() * 1e6 / operations;
        cost.sum_us += us;
        cost.busiest_us = cost.busiest_us.max(us);
        cost.page_faults += page_faults as f64 / operations;
    }
    Ok(cost)
}

impl Run<'_> {
    fn cost(&mut self, load: Load, threads: usize) -> Result<Cost, Error> {
        let service = Attached::start(self.setting, threads)?;
        let measured = Duration::from_secs(self.effort.seconds.into());
        let length = measured + WARM_UP * 5 / 4;
        let writes = self.writes;
        let Attached { nbd, vhost_user, .. } = &service;
        let front = |number| match load {
            Load::VhostUser(layout) => {
                let requests =
                    layout.map_or(Requests::small(writes), |layout| Requests::large(writes, layout));
                front::vhost_user(vhost_user, requests, length).map(|(result, _)| result)
            }
            Load::Nbd => front::nbd(nbd, IMAGE, writes, DEPTH, length),
            Load::ManyNbd => front::nbd(nbd, &disk_name(number), writes, DEPTH, length),
        };

        let cost = std::thread::scope(|scope| {
            let count = if matches!(load, Load::ManyNbd) { DISKS } else { 1 };
            let fronts: Vec<_> = (0..count).map(|number| scope.spawn(move || front(number))).collect();
            let pid = service.process.child.id();
            let sampler = scope.spawn(move || sample(pid, measured));
            let panicked = |_| std::io::Error::other("a thread has panicked");
            for front in fronts {
                front.join().map_err(panicked)??;
            }
            sampler.join().map_err(panicked)?
        });
        service.end(self.setting)?;
        cost.map_err(io("load the attach service"))
    }

    /// The library's CPU time for an operation, in microseconds. Each image has a fio of its own, with an equal share of the depth.
    fn library_us(&self, load: Load, images: &[String]) -> Result<f64, Error> {
        let job = |image: &str| FioJob {
            name: image.into(),
            rw: if self.writes { "randwrite" } else { "randread" },
            bs: load.block_size(),
            depth: load.depth() / images.len() as u32,
            extra: vec![
                "--time_based".into(),
                format!("--runtime={}", self.effort.seconds),
                "--norandommap".into(),
            ],
        };
        let timed =
            images.iter().map(|image| self.setting.start_fio(&job(image), &self.setting.target(image)));
        let runs = timed.collect::<Result<Vec<_>, _>>()?;
        let results = runs.into_iter().map(wait_for_fio).collect::<Result<Vec<_>, _>>()?;

        // The service is measured while it runs, so fio's start does not count either.
        let cpu: Duration = results.iter().map(|result| result.job_cpu).sum();
        let operations: u64 = results.iter().map(|result| result.ios).sum();
        Ok(cpu.as_secs_f64() * 1e6 / operations as f64)
    }

    fn name(&self, row: &str) -> String {
        let name = format!("{row}-{}", if self.writes { "write" } else { "read" });
        crate::progress(&name);
        name
    }

    fn against_library(
        &mut self,
        report: &mut Report,
        name: &str,
        load: Load,
        reach: Reach,
    ) -> Result<(), Error> {
        let name = self.name(name);
        let mut pairs = Vec::new();
        for _ in 0..self.effort.runs {
            pairs.push([self.cost(load, 1)?.sum_us, self.library_us(load, &[IMAGE.into()])?]);
        }
        report.add_pairs(&name, UNIT, &pairs, reach);
        Ok(())
    }

    fn scattered(&mut self, report: &mut Report) -> Result<(), Error> {
        let name = self.name("vm-scattered-384k");
        let mut pairs = Vec::new();
        let mut faults = Vec::new();
        for _ in 0..self.effort.runs {
            let scattered = self.cost(Load::VhostUser(Some(Layout::Scattered)), 1)?;
            let contiguous = self.cost(Load::VhostUser(Some(Layout::Contiguous)), 1)?;
            pairs.push([scattered.sum_us, contiguous.sum_us]);
            faults.push(scattered.page_faults);
        }
        report.add_pairs(&name, UNIT, &pairs, Reach::TimesPlain(1.25));
        report.add_single(&format!("{name}-faults"), "faults/op", faults, Reach::AtMost(0.1));
        Ok(())
    }

    fn threads(&mut self, report: &mut Report, row: &ThreadsRow) -> Result<(), Error> {
        let name = self.name(row.name);
        let mut busiest = Vec::new();
        let mut sums = Vec::new();
        let mut floors = Vec::new();
        let disks: Vec<String> = (0..THREADS).map(disk_name).collect();
        for _ in 0..self.effort.runs {
            let several = self.cost(row.load, THREADS)?;
            busiest.push([several.busiest_us, several.sum_us]);
            sums.push([several.sum_us, self.cost(row.load, 1)?.sum_us]);
            floors.push([self.library_us(row.load, &disks)?, self.library_us(row.load, &[IMAGE.into()])?]);
        }
        report.add_pairs(&format!("{name}-busiest"), UNIT, &busiest, Reach::TimesPlain(row.busiest));
        report.add_pairs(&format!("{name}-sum"), UNIT, &sums, Reach::TimesPlain(row.sum));
        report.add_pairs(&format!("{name}-floor"), UNIT, &floors, Reach::TimesPlain(row.sum));
        Ok(())
    }
}

/// A load on several threads, and what is to be reached.
struct ThreadsRow {
    name: &'static str,
    load: Load,
    busiest: f64,
    sum: f64,
}

const THREADS_ROWS: [ThreadsRow; 4] = [
    ThreadsRow { name: "vm-threads-vhost-4k", load: Load::VhostUser(None), busiest: 0.35, sum: 1.25 },
    ThreadsRow {
        name: "vm-threads-vhost-384k",
        load: Load::VhostUser(Some(Layout::Scattered)),
        busiest: 0.35,
        sum: 1.25,
    },
    // Small requests of one NBD disk stay on its thread.
    ThreadsRow { name: "vm-threads-nbd-one", load: Load::Nbd, busiest: 1.0, sum: 1.15 },
    ThreadsRow { name: "vm-threads-nbd-eight", load: Load::ManyNbd, busiest: 0.3, sum: 1.15 },
];

/// Adds the rows that are wanted.
pub fn measure(
    report: &mut Report,
    wanted: &dyn Fn(&str) -> bool,
    dir: &Path,
    effort: Effort,
) -> Result<(), Error> {
    let names = ["vm-cpu-vhost", "vm-cpu-nbd", "vm-scattered"];
    if !names.into_iter().chain(THREADS_ROWS.map(|row| row.name)).any(wanted) {
        return Ok(());
    }

    let mut setting = Setting::new(dir)?;
    setting.overwrite(&setting.image_target())?;
    for name in (0..DISKS).map(disk_name) {
        setting.cluster.create_image(&name, POOL, DISK_BYTES)?;
        let fill = FioJob { name: "fill".into(), rw: "write", bs: "1m", depth: 16, extra: Vec::new() };
        setting.run(&fill, &setting.target(&name))?;
    }

    // Reads first, while the images are in order.
    for writes in [false, true] {
        let mut run = Run { setting: &mut setting, effort, writes };
        if wanted("vm-cpu-vhost") {
            run.against_library(report, "vm-cpu-vhost", Load::VhostUser(None), Reach::TimesPlain(1.15))?;
        }
        if wanted("vm-cpu-nbd") {
            run.against_library(report, "vm-cpu-nbd", Load::Nbd, Reach::TimesPlain(2.2))?;
        }
        if wanted("vm-scattered") {
            run.scattered(report)?;
        }
        for row in THREADS_ROWS.iter().filter(|row| wanted(row.name)) {
            run.threads(report, row)?;
        }
    }
    setting.end()
}
