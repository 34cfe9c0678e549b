//! Elapsed times. Only one system is up at a time, and each run starts it afresh.

use crate::systems::{Drystone, MooseFs, System};
use crate::work::Work;
use cli_output::Table;
use std::path::{Path, PathBuf};
use support_os::deadline::Stopwatch;
use testbed_system::binary;
use testbed_system::files::mounted::{NO_CACHE, WRITE_BACK};

/// Milliseconds, by system and then by row.
type Run = Vec<Vec<f64>>;

pub fn run(work: &Work, systems: &[System], against: Option<&Path>, runs: u32) {
    let mut all: Vec<Run> = Vec::new();
    for number in 1..=runs {
        let mut run = Run::new();
        for system in systems {
            eprintln!("everyday: run {number} of {runs}: {system:?}");
            run.push(time_system(work, *system, against));
        }
        all.push(run);
    }

    print_medians("MILLISECONDS", work, systems, &all, |run, system, row| run[system][row]);
    for (title, yardstick) in [("TO MOOSEFS", System::Moosefs), ("TO THE BASELINE", System::Baseline)] {
        if let Some(other) = systems.iter().position(|system| *system == yardstick) {
            print_medians(title, work, systems, &all, |run, system, row| run[system][row] / run[other][row]);
        }
    }
}

fn time_system(work: &Work, system: System, against: Option<&Path>) -> Vec<f64> {
    let drystone =
        |program: &Path, flags| time_rows(work, &Drystone::start(&work.scratch, program, flags).paths());
    match (system, against) {
        (System::Moosefs, _) => time_rows(work, &MooseFs::start(&work.scratch).paths()),
        (System::Baseline, Some(program)) => drystone(program, &[][..]),
        (System::Baseline, None) => drystone(&binary(), NO_CACHE),
        (System::Default, _) => drystone(&binary(), &[]),
        (System::Writeback, _) => drystone(&binary(), WRITE_BACK),
        (System::Local, _) => {
            let dir = tempfile::tempdir_in(&work.scratch).unwrap();
            time_rows(work, &[dir.path().to_owned(), dir.path().to_owned()])
        }
    }
}

fn time_rows(work: &Work, mounts: &[PathBuf; 2]) -> Vec<f64> {
    let mut times = Vec::new();
    for row in &work.rows {
        work.run(mounts, row.setup);
        // No row pays for the changes before it.
        work.run(mounts, "sync .; sleep 0.3");

        let watch = Stopwatch::start();
        work.run(mounts, row.script);
        times.push(watch.elapsed().as_secs_f64() * 1e3);
    }
    times
}

fn print_medians(
    title: &str,
    work: &Work,
    systems: &[System],
    runs: &[Run],
    figure: impl Fn(&Run, usize, usize) -> f64,
) {
    let names = Vec::from_iter(systems.iter().map(|system| format!(">{system:?}").to_uppercase()));
    let mut table = Table::new(&Vec::from_iter([title].into_iter().chain(names.iter().map(String::as_str))));

    for (index, row) in work.rows.iter().enumerate() {
        let mut cells = vec![row.name.to_owned()];
        for system in 0..systems.len() {
            let mut values = Vec::from_iter(runs.iter().map(|run| figure(run, system, index)));
            values.sort_by(f64::total_cmp);
            cells.push(format!("{:.2}", values[values.len() / 2]));
        }
        table.row(cells);
    }
    println!("\n{}", table.text().trim_end());
}
