//! Clients that write and read back all the time, so that a test can disturb the cluster and see what they noticed.

use crate::pace::Pace;
use crate::pattern;
use drystone::{OpenMode, blocking};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use support_os::deadline::Stopwatch;
use support_os::process::spawn_thread;

const BLOCK: u64 = 4096;

/// Numbered blocks of one size, in whatever a client stores them. A call waits for as long as it takes, and panics at an error.
pub trait Medium {
    const BLOCK_BYTES: usize;

    /// The block is durable when this returns.
    fn write(&self, block: u64, data: &[u8]);

    /// Only of a block that has been written.
    fn read(&self, block: u64) -> Vec<u8>;

    /// Whether the block has the pattern of this seed.
    fn holds(&self, block: u64, seed: u64) -> bool {
        self.read(block) == pattern(seed, Self::BLOCK_BYTES)
    }
}

impl Medium for blocking::Image {
    const BLOCK_BYTES: usize = BLOCK as usize;

    fn write(&self, block: u64, data: &[u8]) {
        self.write_at(block * BLOCK, data).unwrap();
    }

    fn read(&self, block: u64) -> Vec<u8> {
        let mut data = vec![0; Self::BLOCK_BYTES];
        self.read_at(block * BLOCK, &mut data).unwrap();
        data
    }
}

/// What one of several clients writes. Each has blocks of its own.
#[derive(Clone, Copy)]
struct Script {
    client: u64,
    clients: u64,
    blocks: u64,
}

impl Script {
    /// The block and the seed of each round, without end.
    fn writes(self) -> impl Iterator<Item = (u64, u64)> {
        let mut seed = self.client;
        std::iter::repeat_with(move || {
            seed = seed.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            let block = (seed >> 33) % (self.blocks / self.clients) * self.clients + self.client;
            (block, seed)
        })
    }
}

#[derive(Default)]
struct Shared {
    stop: AtomicBool,
    pace: Pace,
    /// Microseconds.
    slowest: AtomicU64,
    /// Milliseconds between two writes of a client.
    pause: AtomicU64,
}

impl Shared {
    fn timed<T>(&self, operation: impl FnOnce() -> T) -> T {
        let watch = Stopwatch::start();
        let result = operation();

        let took = u64::try_from(watch.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.slowest.fetch_max(took, Ordering::Relaxed);
        result
    }
}

/// Running clients. Any error of theirs is a panic, which `finish` passes on.
pub struct Clients {
    shared: Arc<Shared>,
    threads: Vec<std::thread::JoinHandle<BTreeMap<u64, u64>>>,
}

impl Clients {
    /// This many clients of image `i`, each with blocks of its own below `image_bytes`.
    pub fn start(addresses: &[SocketAddr], count: u64, image_bytes: u64) -> Self {
        let addresses = addresses.to_vec();
        Self::start_on(count, image_bytes / BLOCK, move || {
            let client = blocking::Cluster::connect(&addresses, drystone::Options::default()).unwrap();
            client.open("i", OpenMode::ReadWrite).unwrap()
        })
    }

    /// The same on this many blocks of any medium, which each client opens in its own thread.
    pub fn start_on<M: Medium>(
        count: u64,
        blocks: u64,
        open: impl FnOnce() -> M + Clone + Send + 'static,
    ) -> Self {
        let shared = Arc::new(Shared::default());
        let start = |client| {
            let script = Script { client, clients: count, blocks };
            let shared = shared.clone();
            let open = open.clone();
            spawn_thread("client", move || run(&open(), script, &shared)).unwrap()
        };

        let threads = (0..count).map(start).collect();
        Self { shared, threads }
    }

    /// Has them pause after each write.
    pub fn slow_down(&self, ms: u64) {
        self.shared.pause.store(ms, Ordering::Relaxed);
    }

    /// Waits for this many further operations.
    pub fn more(&self, count: u64) {
        self.shared.pace.wait_for(count, || self.threads.iter().any(|thread| thread.is_finished()));
    }

    /// The rounds that they have ended, each with one write.
    pub fn rounds(&self) -> u64 {
        self.shared.pace.rounds()
    }

    /// The longest operation that ended since this was asked last.
    pub fn slowest(&self) -> Duration {
        Duration::from_micros(self.shared.slowest.swap(0, Ordering::Relaxed))
    }

    /// Stops them; the seed of what each block must hold now.
    pub fn finish(mut self) -> BTreeMap<u64, u64> {
        self.shared.stop.store(true, Ordering::Relaxed);
        let threads = std::mem::take(&mut self.threads);
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

fn run<M: Medium>(medium: &M, script: Script, shared: &Shared) -> BTreeMap<u64, u64> {
    let mut written = BTreeMap::new();
    for (block, seed) in script.writes().take_while(|_| !shared.stop.load(Ordering::Relaxed)) {
        if let Some(before) = written.get(&block) {
            let is_kept = shared.timed(|| medium.holds(block, *before));
            assert!(is_kept, "block {block} lost its last acknowledged write");
        }

        let data = pattern(seed, M::BLOCK_BYTES);
        shared.timed(|| medium.write(block, &data));
        assert!(shared.timed(|| medium.read(block)) == data, "block {block} does not read as written");
        written.insert(block, seed);

        shared.pace.end_round();
        if let ms @ 1.. = shared.pause.load(Ordering::Relaxed) {
            std::thread::park_timeout(Duration::from_millis(ms));
        }
    }
    written
}

/// Reads back what the clients wrote to image `i`.
pub fn verify(cluster: &super::TestCluster, written: &BTreeMap<u64, u64>) {
    verify_on(&cluster.client().open("i", OpenMode::ReadOnly).unwrap(), written);
}

/// The same on any medium.
pub fn verify_on(medium: &impl Medium, written: &BTreeMap<u64, u64>) {
    for (block, seed) in written {
        assert!(medium.holds(*block, *seed), "block {block} lost its last acknowledged write");
    }
}

/// Checks a copy that was taken beside a single client of this many blocks. `rounds` are those that the client had ended before and
/// after that. The copy must show one moment in between: all writes up to it, and no later one.
pub fn verify_copy<M: Medium>(copy: &M, blocks: u64, rounds: RangeInclusive<u64>) {
    let mut writes = Script { client: 0, clients: 1, blocks }.writes();
    let mut before = BTreeMap::new();
    for (block, seed) in writes.by_ref().take(*rounds.start() as usize) {
        before.insert(block, seed);
    }
    assert!(!before.is_empty(), "the client had written nothing");

    let copied: BTreeMap<u64, Vec<u8>> = before.keys().map(|block| (*block, copy.read(*block))).collect();
    let differs = |block, seed| copied.get(&block).is_some_and(|data| *data != pattern(seed, M::BLOCK_BYTES));
    let mut differing: BTreeSet<u64> =
        before.iter().filter(|(block, seed)| differs(**block, **seed)).map(|(block, _)| *block).collect();

    // The write of a round that had not ended may be in the copy too, so there is one write for each number of the range.
    for (block, seed) in writes.take(rounds.clone().count()) {
        if differing.is_empty() {
            break;
        }

        if differs(block, seed) {
            differing.insert(block);
        } else {
            differing.remove(&block);
        }
    }
    assert!(differing.is_empty(), "the copy shows no moment of the rounds {rounds:?}");
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    const BLOCKS: u64 = 8;

    #[derive(Default)]
    struct Memory(RefCell<BTreeMap<u64, Vec<u8>>>);

    impl Medium for Memory {
        const BLOCK_BYTES: usize = 16;

        fn write(&self, block: u64, data: &[u8]) {
            self.0.borrow_mut().insert(block, data.to_vec());
        }

        fn read(&self, block: u64) -> Vec<u8> {
            self.0.borrow()[&block].clone()
        }
    }

    /// It has the writes of the first rounds, except for one that it may have skipped.
    fn copy_of(rounds: usize, skipped: Option<usize>) -> Memory {
        let copy = Memory::default();
        let writes = Script { client: 0, clients: 1, blocks: BLOCKS }.writes().take(rounds);
        for (round, (block, seed)) in writes.enumerate() {
            if Some(round) != skipped {
                copy.write(block, &pattern(seed, Memory::BLOCK_BYTES));
            }
        }
        copy
    }

    #[test]
    fn a_copy_may_show_any_moment_while_it_was_taken() {
        for rounds in 100..=111 {
            verify_copy(&copy_of(rounds, None), BLOCKS, 100..=110);
        }
    }

    #[test]
    #[should_panic(expected = "shows no moment")]
    fn a_copy_may_not_lack_a_write_from_before() {
        verify_copy(&copy_of(99, None), BLOCKS, 100..=110);
    }

    #[test]
    #[should_panic(expected = "shows no moment")]
    fn a_copy_may_not_have_a_write_without_the_one_before_it() {
        // The next write must not cover the one that is skipped.
        let writes = Script { client: 0, clients: 1, blocks: BLOCKS }.writes();
        let blocks: Vec<u64> = writes.take(110).map(|(block, _)| block).collect();
        let skipped = (100..109).find(|round| blocks[*round] != blocks[round + 1]).unwrap();

        verify_copy(&copy_of(skipped + 2, Some(skipped)), BLOCKS, 100..=110);
    }
}
