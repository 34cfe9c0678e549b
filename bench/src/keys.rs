//! A closed cluster, without and with encryption, beside an open one. The three take turns in every row.

use crate::report::{Measured, Report};
use crate::rows::{Reach, Row, Value, row};
use crate::setting::{Build, IMAGE_BYTES, Setting, Shape};
use crate::{Args, on_cluster, progress};
use admin_cluster::Error;
use wire::access::{Clients, Policy};

pub const YARDSTICKS: &str = "R of keys-… and encrypted-…: an open cluster";
/// Short turns, so that a change in the machine's speed hits all three.
const RUNS: usize = 7;
const SECONDS: u32 = 1;
/// How many times the open cluster's CPU time keys alone may take: times vary by more than their instructions do (`make counts`).
const KEYS_LIMIT: f64 = 1.05;

/// Name, fio's `--rw`, block size, depth, and the same with encryption.
const WORK: [(&str, &str, &str, u32, f64); 4] = [
    ("write-4k-d128", "randwrite", "4k", 128, 1.25),
    ("read-4k-d128", "randread", "4k", 128, 1.25),
    ("write-1m-d16", "write", "1m", 16, 1.5),
    ("read-1m-d16", "read", "1m", 16, 1.5),
];

pub fn measure(report: &mut Report, wanted: &dyn Fn(&str) -> bool, args: &Args) -> Result<(), Error> {
    let (runs, image_bytes) = if args.quick { (1, IMAGE_BYTES / 16) } else { (RUNS, IMAGE_BYTES / 2) };
    let (runs, seconds) = (args.runs.unwrap_or(runs).max(1), args.seconds.unwrap_or(SECONDS));
    let rows = WORK.map(|(name, rw, bs, depth, limit)| {
        [("keys", KEYS_LIMIT), ("encrypted", limit)].map(|(kind, limit)| Row {
            bs,
            depth,
            ..row(format!("{kind}-{name}").leak(), rw, Value::CpuPerOp, Reach::TimesPlain(limit))
        })
    });
    let rows: Vec<&[Row; 2]> = rows.iter().filter(|pair| pair.iter().any(|row| wanted(row.name))).collect();
    if rows.is_empty() {
        return Ok(());
    }
    progress("filling an image in an open cluster, a closed one and an encrypted one");
    let mut settings = Vec::new();
    for encrypt in [None, Some(false), Some(true)] {
        let policy = encrypt.map(|encrypt| Policy { clients: Clients::Keys, encrypt });
        let setting = Setting::of(&Build::own()?, &args.dir, Shape { policy, ..Shape::usual(image_bytes) })?;
        setting.overwrite(&setting.image_target())?;
        settings.push(setting);
    }
    for round in 1..=runs {
        for pair in &rows {
            progress(&format!("run {round} of {runs}: {}", pair[0].name));
            let each = settings.iter_mut().map(|setting| on_cluster(setting, &pair[0], seconds));
            let each: Vec<Measured> = each.collect::<Result<_, _>>()?;
            pair.iter().zip(&each[1..]).for_each(|(row, closed)| report.add(row, each[0], *closed));
        }
    }
    settings.into_iter().try_for_each(Setting::end)
}
