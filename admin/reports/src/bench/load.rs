//! Keeps a queue of reads or writes full, and times them.

use super::LARGE_BYTES;
use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, OpenImage};
use admin_cluster::units::ByteSize;
use drystone::{IoBuf, Op};
use rustix::time::{ClockId, clock_gettime};
use serde::Serialize;
use std::fmt;
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::{Deadline, Stopwatch};

/// How long Ctrl-C may go unseen.
const WAIT_MAX: Duration = Duration::from_millis(100);
/// Latencies are counted in buckets that are each a hundredth longer than the last.
const BUCKET_GROWTH: f64 = 1.01;
/// Enough buckets to reach from a microsecond to several minutes.
const BUCKETS: usize = 2_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Direction {
    Read,
    Write,
}

impl Direction {
    fn verb(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
        }
    }
}

/// One kind of operation. Large ones are sequential, and small ones random.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Workload {
    pub direction: Direction,
    /// The length of each operation.
    pub bytes: u64,
    /// The queue depth.
    pub depth: usize,
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}, depth {}", self.direction.verb(), ByteSize(self.bytes), self.depth)
    }
}

/// The throughput and the latencies of one workload.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Measurement {
    #[serde(flatten)]
    pub workload: Workload,
    /// The number of completed operations.
    pub operations: u64,
    pub operations_per_second: f64,
    pub bytes_per_second: f64,
    pub mean_us: f64,
    pub p50_us: f64,
    pub p99_us: f64,
    /// This thread's CPU time per operation.
    pub client_cpu_us: f64,
}

struct LatencyHistogram {
    buckets: Vec<u64>,
    count: u64,
    sum_us: f64,
}

impl LatencyHistogram {
    fn new() -> Self {
        Self { buckets: vec![0; BUCKETS], count: 0, sum_us: 0.0 }
    }

    fn add(&mut self, latency: Duration) {
        let us = latency.as_secs_f64() * 1e6;
        let bucket = us.log(BUCKET_GROWTH).round() as usize;

        self.buckets[bucket.min(BUCKETS - 1)] += 1;
        self.count += 1;
        self.sum_us += us;
    }

    fn percentile_us(&self, percent: u64) -> f64 {
        let mut cumulative = 0;
        let mut bucket = 0;
        for count in &self.buckets {
            cumulative += count;
            if cumulative * 100 >= self.count * percent {
                break;
            }
            bucket += 1;
        }
        BUCKET_GROWTH.powi(bucket)
    }
}

/// An operation in flight.
#[derive(Clone, Copy)]
struct Slot {
    offset: u64,
    submitted_at: Duration,
}

pub(super) struct Load<'a> {
    client: Cluster,
    image: OpenImage,
    stop: &'a Stop,
    random: fastrand::Rng,
    /// The image is written up to here. Reads beyond would touch no drive.
    written_bytes: u64,
    /// Where the next large operation begins.
    position: u64,
}

fn thread_cpu_us() -> f64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.tv_sec as f64 * 1e6 + time.tv_nsec as f64 / 1e3
}

impl<'a> Load<'a> {
    pub(super) fn new(client: Cluster, image: OpenImage, stop: &'a Stop) -> Self {
        Self { client, image, stop, random: fastrand::Rng::new(), written_bytes: 0, position: 0 }
    }

    pub(super) fn written_bytes(&self) -> u64 {
        self.written_bytes
    }

    /// The first workload must be one of large writes.
    pub(super) fn run(&mut self, workload: Workload, duration: Duration) -> Result<Measurement, Error> {
        let buffers =
            (0..workload.depth).map(|_| self.buffer(workload.bytes)).collect::<Result<Vec<_>, _>>()?;
        let mut latencies = LatencyHistogram::new();
        let cpu_before_us = thread_cpu_us();
        let clock = Stopwatch::start();

        let mut slots = Vec::new();
        for (number, buf) in (0..).zip(buffers) {
            let submitted_at = clock.elapsed();
            let offset = self.submit(workload, buf, number)?;
            slots.push(Slot { offset, submitted_at });
        }

        let mut in_flight = workload.depth;
        while in_flight > 0 {
            self.stop.check()?;
            let Some(done) = self.client.next_io_until(Deadline::after(WAIT_MAX))? else { continue };
            let slot = &mut slots[done.user as usize];
            done.result.map_err(|cause| Error::image_io(workload.direction.verb(), slot.offset, cause))?;

            let now = clock.elapsed();
            latencies.add(now - slot.submitted_at);

            if now < duration
                && let Some(buf) = done.buf
            {
                let offset = self.submit(workload, buf, done.user)?;
                *slot = Slot { offset, submitted_at: now };
            } else {
                in_flight -= 1;
            }
        }

        let count = latencies.count as f64;
        let operations_per_second = count / clock.elapsed().as_secs_f64();
        Ok(Measurement {
            workload,
            operations: latencies.count,
            operations_per_second,
            bytes_per_second: operations_per_second * workload.bytes as f64,
            mean_us: latencies.sum_us / count,
            p50_us: latencies.percentile_us(50),
            p99_us: latencies.percentile_us(99),
            client_cpu_us: (thread_cpu_us() - cpu_before_us) / count,
        })
    }

    /// Allocates a buffer of random bytes, which no drive can compress.
    fn buffer(&mut self, bytes: u64) -> Result<IoBuf, Error> {
        let mut buf = IoBuf::heap(bytes as usize).map_err(|error| Error::Client(error.to_string()))?;
        // A new buffer is not shared, so it is always writable.
        if let Some(contents) = buf.as_mut_slice() {
            self.random.fill(contents);
        }
        Ok(buf)
    }

    /// Returns the operation's offset.
    fn submit(&mut self, workload: Workload, buf: IoBuf, slot: u64) -> Result<u64, Error> {
        let offset = self.next_offset(workload);
        let op = match workload.direction {
            Direction::Read => Op::Read { offset, buf },
            Direction::Write => Op::Write { offset, buf },
        };

        let submitted = self.client.submit(self.image, op, slot);
        submitted.map_err(|(error, _)| Error::not_submitted(workload.direction.verb(), offset, error))?;
        Ok(offset)
    }

    fn next_offset(&mut self, Workload { direction, bytes, .. }: Workload) -> u64 {
        if bytes < LARGE_BYTES {
            return self.random.u64(..self.written_bytes / bytes) * bytes;
        }

        let end = if direction == Direction::Write { self.image.size_bytes } else { self.written_bytes };
        let offset = self.position % end;
        self.position = offset + bytes;
        self.written_bytes = self.written_bytes.max(self.position);
        offset
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_right_to_a_hundredth() {
        let mut latencies = LatencyHistogram::new();
        for us in 0..1000 {
            latencies.add(Duration::from_micros(us));
        }
        latencies.add(Duration::from_secs(86_400));

        assert!((495.0..505.0).contains(&latencies.percentile_us(50)));
        assert!((980.0..1000.0).contains(&latencies.percentile_us(99)));
    }
}
