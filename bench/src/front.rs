//! Front ends of our own, which keep a queue of random blocks full. They cost next to nothing: what is measured is Drystone.

use crate::attached::retry;
use crate::setting::IMAGE_BYTES;
use attach_nbd::proto::{REQUEST_MAGIC, SIMPLE_REPLY_MAGIC};
use attach_service::map::export;
use demo::fio::FioResult;
use std::collections::VecDeque;
use std::io::{self, BufReader, Read, Write};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use support_os::deadline::Stopwatch;
use support_os::procfs;
use testbed_vhost_front::{DEPTH, Front, LARGE_DEPTH, LARGE_PAGES, Layout, Notifications, Signal};
use wire::BLOCK_BYTES;
use wire::fields::Fields;

/// Bytes of an NBD reply without its data.
const REPLY_BYTES: usize = 16;

/// Requests of all front ends that have been answered, for who measures in the middle of a run.
pub static ANSWERED: AtomicU64 = AtomicU64::new(0);

/// The requests of one run, each in a slot of its own.
struct Load {
    length: Duration,
    clock: Stopwatch,
    cpu_before: Duration,
    random: u64,
    begun: Vec<Duration>,
    took: Vec<Duration>,
    in_flight: u16,
}

fn own_cpu() -> io::Result<Duration> {
    procfs::cpu_time(std::process::id()).map(|time| time.own)
}

impl Load {
    fn begin(depth: u16, length: Duration) -> io::Result<Self> {
        let (begun, took) = (vec![Duration::ZERO; depth.into()], Vec::new());
        Ok(Self {
            length,
            clock: Stopwatch::start(),
            cpu_before: own_cpu()?,
            random: 1,
            begun,
            took,
            in_flight: depth,
        })
    }

    /// Offset of the next request of this length.
    fn draw(&mut self, len: usize, image_bytes: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random >> 32) % (image_bytes / len as u64) * len as u64
    }

    /// Whether the slot gets another request.
    fn answered(&mut self, slot: u16, is_ok: bool) -> io::Result<bool> {
        let begun = self.begun.get_mut(usize::from(slot)).filter(|_| is_ok);
        let begun = begun.ok_or_else(|| io::Error::other("a request has failed"))?;
        ANSWERED.fetch_add(1, Ordering::Relaxed);
        let now = self.clock.elapsed();
        self.took.push(now - std::mem::replace(begun, now));
        self.in_flight -= u16::from(now >= self.length);
        Ok(now < self.length)
    }

    fn end(self, request_bytes: usize) -> io::Result<FioResult> {
        let mut took = self.took;
        let (cpu, iops) =
            (own_cpu()? - self.cpu_before, took.len() as f64 / self.clock.elapsed().as_secs_f64());
        took.sort_unstable();
        let at = |percent: usize| took[(took.len() - 1) * percent / 100];
        Ok(FioResult {
            ios: took.len() as u64,
            bytes: (took.len() * request_bytes) as u64,
            iops,
            bytes_per_second: iops * request_bytes as f64,
            p50_us: at(50).as_secs_f64() * 1e6,
            p99_us: at(99).as_secs_f64() * 1e6,
            longest: at(100),
            cpu,
            job_cpu: cpu,
        })
    }
}

/// What a virtual machine keeps in flight.
#[derive(Clone, Copy)]
pub struct Requests {
    pub writes: bool,
    /// Of each request.
    pub pages: usize,
    /// Of requests with more than one page.
    pub layout: Layout,
    pub depth: u16,
    pub image_bytes: u64,
}

impl Requests {
    /// A full queue of single blocks.
    pub fn small(writes: bool) -> Self {
        Self { writes, pages: 1, layout: Layout::Scattered, depth: DEPTH, image_bytes: IMAGE_BYTES }
    }

    /// A full queue of the largest requests.
    pub fn large(writes: bool, layout: Layout) -> Self {
        Self { pages: LARGE_PAGES, layout, depth: LARGE_DEPTH, ..Self::small(writes) }
    }
}

/// As a virtual machine, which shows the back end each request by itself, and takes answers as soon as they come. It reconnects.
pub fn vhost_user(
    socket: &Path,
    requests: Requests,
    length: Duration,
) -> io::Result<(FioResult, Notifications)> {
    let Requests { writes, pages, layout, depth, image_bytes } = requests;
    let mut front = Front::new()?;
    front.set_large_pages(pages);
    let mut connection = retry(|| front.connect(socket))?;
    // The time to open the image does not count.
    connection.size_bytes()?;

    let mut load = Load::begin(depth, length)?;
    let mut free: VecDeque<u16> = (0..depth).collect();
    while load.in_flight > 0 {
        if let Some(slot) = free.pop_front() {
            let stamp = writes.then_some(load.random);
            let offset = load.draw(pages * BLOCK_BYTES, image_bytes);
            match pages {
                1 => front.submit(slot, offset, stamp),
                _ => front.submit_large(slot, offset, layout, stamp),
            }
            front.kick()?;
        } else if front.wait(&connection)? == Signal::Closed {
            connection = retry(|| front.connect(socket))?;
        }

        while let Some((slot, outcome)) = front.answer() {
            if load.answered(slot, outcome.is_some())? {
                free.push_back(slot);
            }
        }
    }
    Ok((load.end(pages * BLOCK_BYTES)?, front.notifications()))
}

/// As an NBD client that takes all replies with one system call, and sends the next requests with another.
pub fn nbd(socket: &Path, image: &str, writes: bool, depth: u16, length: Duration) -> io::Result<FioResult> {
    let export = export::connect(socket).and_then(|connection| export::open(connection, socket, image));
    let export::Export { connection, size_bytes, .. } = export.map_err(io::Error::other)?;
    let submit = |requests: &mut Vec<u8>, load: &mut Load, slot: u16| {
        requests.extend(REQUEST_MAGIC.to_be_bytes());
        // No flags, and the command.
        requests.extend(u32::from(writes).to_be_bytes());
        requests.extend(u64::from(slot).to_be_bytes());
        requests.extend(load.draw(BLOCK_BYTES, size_bytes).to_be_bytes());
        requests.extend((BLOCK_BYTES as u32).to_be_bytes());
        requests.resize(requests.len() + usize::from(writes) * BLOCK_BYTES, load.random as u8);
    };
    let mut reply = vec![0; REPLY_BYTES + usize::from(!writes) * BLOCK_BYTES];
    let mut replies = BufReader::with_capacity(usize::from(depth) * reply.len(), &connection);
    let (mut load, mut requests) = (Load::begin(depth, length)?, Vec::new());
    (0..depth).for_each(|slot| submit(&mut requests, &mut load, slot));
    while load.in_flight > 0 {
        if replies.buffer().len() < reply.len() {
            (&connection).write_all(&requests)?;
            requests.clear();
        }
        let (head, data) = reply.split_at_mut(REPLY_BYTES);
        replies.read_exact(head)?;
        let mut fields = Fields(head);
        let is_ok = (fields.u32(), fields.u32()) == (Some(SIMPLE_REPLY_MAGIC), Some(0));
        let slot = fields.u64().map_or(u16::MAX, |cookie| cookie as u16);
        if load.answered(slot, is_ok)? {
            submit(&mut requests, &mut load, slot);
        }
        replies.read_exact(data)?;
    }
    load.end(BLOCK_BYTES)
}
