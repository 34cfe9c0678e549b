//! fio's log of every operation, from which the figures of parts of a run are taken.

use crate::setting::{Setting, io, wait_for_fio};
use admin_cluster::Error;
use demo::fio::{FioJob, FioRun, Target};
use std::ops::RangeInclusive;
use std::time::SystemTime;

/// Milliseconds since 1970.
pub type Window = RangeInclusive<u64>;

#[allow(clippy::disallowed_methods, reason = "fio's log has this clock")]
pub fn now_ms() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// When each operation of a run ended, and its nanoseconds; the fastest first.
pub struct LatencyLog(Vec<(u64, u64)>);

impl LatencyLog {
    /// Starts a job that keeps a log.
    pub fn start(setting: &Setting, mut job: FioJob, target: &Target) -> Result<FioRun, Error> {
        job.extra.extend(
            ["--write_lat_log=load", "--log_unix_epoch=1", "--log_entries=1000000"].map(String::from),
        );
        setting.start_fio(&job, target)
    }

    /// Waits for that job's end.
    pub fn finish(setting: &Setting, fio: FioRun) -> Result<Self, Error> {
        wait_for_fio(fio)?;
        let text = std::fs::read_to_string(setting.path("load_lat.1.log")).map_err(io("read fio's log"))?;

        let entry = |line: &str| {
            let mut numbers = line.split(", ").map_while(|field| field.parse().ok());
            numbers.next().zip(numbers.next())
        };
        let mut log: Vec<(u64, u64)> = text.lines().filter_map(entry).collect();
        log.sort_unstable_by_key(|(_, ns)| *ns);
        Ok(Self(log))
    }

    /// A percentile, in microseconds, of the operations that were in flight in any of these windows.
    pub fn percentile(&self, percent: usize, windows: &[Window]) -> f64 {
        let meets = |(end_ms, ns): &&(u64, u64)| {
            windows.iter().any(|window| end_ms >= window.start() && end_ms - ns / 1_000_000 <= *window.end())
        };
        let met: Vec<_> = self.0.iter().filter(meets).collect();
        met.get(met.len().saturating_sub(1) * percent / 100).map_or(f64::NAN, |(_, ns)| *ns as f64 / 1e3)
    }

    /// The operations that ended in a second of this window.
    pub fn rate(&self, window: &Window) -> f64 {
        let ended = self.0.iter().filter(|(end_ms, _)| window.contains(end_ms)).count();
        ended as f64 * 1e3 / (window.end() - window.start() + 1) as f64
    }
}
