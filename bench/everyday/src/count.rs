//! What the rows cost the cluster, and the most that they may cost.

use crate::systems::Drystone;
use crate::work::{Row, Work};
use admin_cluster::scrape::data_core_sum;
use cli_output::Table;
use support_os::deadline::Stopwatch;
use testbed_system::binary;
use testbed_system::files::mounted::{IDLE_REQUESTS_PER_SECOND, WRITE_BACK};
use testbed_system::files::rig::Rig;

/// Requests that the leader answers, its commits, and megabytes written to all disks.
type Counts = [f64; 3];

/// What two mounts and their cluster may cost in a second, whatever the work.
const IDLE: Counts = [2.0 * IDLE_REQUESTS_PER_SECOND, 2.0, 0.5];
const NOTHING: Counts = [0.0; 3];
/// How often a row that relies on the page cache is tried while the kernel reclaims pages.
const ATTEMPTS_MAX: usize = 3;

/// For the full work, without and with write-back. Those without are about a twentieth above what was measured, and guard against
/// growth: the aim for `untar` is 700 MB.
const LIMITS: &[(&str, [Counts; 2])] = &[
    ("untar", [[21_000.0, 17_500.0, 1_650.0], [14_000.0, 300.0, 150.0]]),
    ("grep-again", [NOTHING; 2]),
    ("rm-r", [[3_350.0, 3_350.0, 420.0], [3_350.0, 50.0, 20.0]]),
    ("write-4k", [[4_200.0, 4_200.0, 500.0], [50.0, 50.0, 65.0]]),
    ("write-lines", [[3_150.0, 3_150.0, 335.0], [20.0, 10.0, 9.0]]),
    ("reread-4k", [NOTHING; 2]),
    ("reread-1m", [NOTHING; 2]),
    ("import-again", [NOTHING; 2]),
];

/// Returns whether all counts are within their limits.
pub fn run(work: &Work) -> bool {
    let mut table =
        Table::new(&["WORK", "MODE", ">REQUESTS", ">LIMIT", ">COMMITS", ">LIMIT", ">DISK MB", ">LIMIT", ""]);
    let mut has_passed = true;

    for (index, (mode, flags)) in [("default", &[][..]), ("writeback", WRITE_BACK)].into_iter().enumerate() {
        let system = Drystone::start(&work.scratch, &binary(), flags);

        for row in &work.rows {
            let limits = LIMITS.iter().find(|(name, _)| *name == row.name).map(|(_, limits)| limits[index]);

            for attempt in 1..=ATTEMPTS_MAX {
                let refaults_before = refaults();
                let CountedRow { cells, is_over } = count_row(work, &system, row, limits);
                let may_be_evicted = limits == Some(NOTHING) && refaults() != refaults_before;
                let is_repeated = is_over && may_be_evicted && attempt < ATTEMPTS_MAX;

                let verdict = if is_repeated {
                    "repeated, as the kernel has reclaimed pages"
                } else if is_over {
                    "TOO MANY"
                } else {
                    ""
                };
                table.row(
                    [vec![row.name.to_owned(), mode.to_owned()], cells, vec![verdict.to_owned()]].concat(),
                );

                if !is_repeated {
                    has_passed &= !is_over;
                    break;
                }
            }
        }
    }

    println!("{}", table.text().trim_end());
    has_passed
}

struct CountedRow {
    /// Each count, and its limit.
    cells: Vec<String>,
    is_over: bool,
}

fn count_row(work: &Work, system: &Drystone, row: &Row, limits: Option<Counts>) -> CountedRow {
    let count_after = |script| {
        work.run(&system.paths(), script);
        // Nodes publish their counters once a second.
        work.run(&system.paths(), "sync .; sleep 1.2");
        read_counters(&system.rig)
    };

    let before = count_after(row.setup);
    let watch = Stopwatch::start();
    let after = count_after(row.script);
    let seconds = watch.elapsed().as_secs_f64().ceil();

    let mut cells = Vec::new();
    let mut is_over = false;
    for (kind, idle) in IDLE.into_iter().enumerate() {
        let count = after[kind] - before[kind];
        let limit = limits.map(|limits| limits[kind] * work.tenths as f64 / 10.0 + idle * seconds);
        is_over |= limit.is_some_and(|limit| count > limit);
        cells.extend([format!("{count:.0}"), cli_output::or_dash(limit.map(f64::round))]);
    }
    CountedRow { cells, is_over }
}

/// How many pages of files were read again after the kernel had reclaimed them. Those that a mount invalidates are not among them.
fn refaults() -> Option<u64> {
    let vmstat = std::fs::read_to_string("/proc/vmstat").ok()?;
    vmstat.lines().find_map(|line| line.strip_prefix("workingset_refault_file ")?.parse().ok())
}

fn read_counters(rig: &Rig) -> Counts {
    let written_by =
        |node| data_core_sum(&rig.cluster.metrics(node), "drystone_slice_device_written_bytes_total");
    let written: f64 = (0..rig.cluster.fleet.nodes.len()).map(written_by).sum();
    assert!(written > 0.0, "the nodes count no written bytes");
    [rig.counter("drystone_fs_requests_total"), rig.counter("drystone_fs_commits_total"), written / 1e6]
}
