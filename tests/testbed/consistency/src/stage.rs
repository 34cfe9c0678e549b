//! The clients of one workload: their threads, their pace and their seeded choices.

use crate::finding::{Anomaly, Checked, Finding};
use crate::history::{Event, History, Time, lock};
use crate::kernel;
use crate::record::{RECORD_BYTES_MIN, Record};
use crate::round::Round;
use sim_env::rng::Stream;
use std::fmt::Debug;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Half of the steps follow a pause of up to this many milliseconds. The others follow at once, and so meet warm caches.
const PAUSE_MS_MAX: u64 = 60;
const POLL_MS: u64 = 10;
/// Upper bounds of a record's length: within a page, over a few pages, and long enough to bypass the leader.
const SMALL_BYTES: u64 = 300;
const MEDIUM_BYTES: u64 = 20_000;
const LARGE_BYTES: u64 = 512 << 10;

pub struct Stage {
    pub round: Arc<Round>,
    pub name: &'static str,
    pub trace: Mutex<Vec<String>>,
    /// The first failure of a client. It ends the others, which might wait for that one.
    failure: Mutex<Option<Finding>>,
}

pub struct Client<'a> {
    stage: &'a Stage,
    pub index: usize,
    pub host: usize,
    pub rng: Stream,
    remarks: String,
}

impl Stage {
    pub fn new(round: Arc<Round>, name: &'static str) -> Self {
        Self { round, name, trace: Mutex::default(), failure: Mutex::default() }
    }

    /// Clients are spread over the hosts in turn.
    pub fn client(&self, index: usize) -> Client<'_> {
        let rng = Stream::new(self.round.seed, &format!("{} {index}", self.name));
        Client { stage: self, index, host: index % self.round.hosts, rng, remarks: String::new() }
    }

    /// Runs this many clients on each host, to their end.
    pub fn run(&self, per_host: usize, program: impl Fn(&mut Client<'_>) -> Checked + Sync) -> Checked {
        self.run_clients(per_host * self.round.hosts, program)
    }

    pub fn run_clients(&self, count: usize, program: impl Fn(&mut Client<'_>) -> Checked + Sync) -> Checked {
        let run_one = |client: &mut Client<'_>| {
            kernel::unshare_descriptors()?;
            program(client)
        };
        std::thread::scope(|scope| {
            for index in 0..count {
                scope.spawn(move || {
                    let mut client = self.client(index);
                    if let Err(mut finding) = run_one(&mut client) {
                        finding.detail +=
                            &format!(" [{:.6?}, host {}]{}", client.now(), client.host, client.remarks);
                        lock(&self.failure).get_or_insert(finding);
                    }
                });
            }
        });

        lock(&self.failure).take().map_or(Ok(()), Err)
    }
}

/// Runs threads of one client, which share its descriptors.
pub fn in_parallel<T: Send>(count: usize, work: impl Fn(usize) -> Checked<T> + Sync) -> Checked<Vec<T>> {
    let work = &work;
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..count).map(|index| scope.spawn(move || work(index))).collect();
        let panicked = |_| Anomaly::Error.found("a client has panicked");
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(panicked)).collect()
    })
}

impl Client<'_> {
    pub fn round(&self) -> &Round {
        &self.stage.round
    }

    pub fn now(&self) -> Time {
        self.round().now()
    }

    /// Repeats a step at the round's pace.
    pub fn repeat(&mut self, steps: u64, mut step: impl FnMut(&mut Self) -> Checked) -> Checked {
        for number in 1..=steps {
            while !self.round().admit_step(100 * number / steps) {
                self.wait(PAUSE_MS_MAX)?;
            }

            self.pause()?;
            step(self)?;
        }
        Ok(())
    }

    /// Sometimes gives the other clients time to get in between.
    pub fn pause(&mut self) -> Checked {
        let pause_ms = if self.rng.coin() { self.rng.below(PAUSE_MS_MAX) } else { 0 };
        self.wait(pause_ms)
    }

    /// Fails once another client has failed.
    pub fn wait(&self, pause_ms: u64) -> Checked {
        if lock(&self.stage.failure).is_some() {
            return Anomaly::Inconclusive.found("another client has failed");
        }

        std::thread::park_timeout(Duration::from_millis(pause_ms));
        Ok(())
    }

    pub fn wait_until(&self, condition: impl Fn() -> bool) -> Checked {
        while !condition() {
            self.wait(POLL_MS)?;
        }
        Ok(())
    }

    pub fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.rng.below(choices.len() as u64) as usize].clone()
    }

    pub fn one_in(&mut self, count: u64) -> bool {
        self.rng.below(count) == 0
    }

    /// Mostly a short one.
    pub fn new_record(&mut self) -> Record {
        let len_max = self.rng.weighted((75, SMALL_BYTES), &[(22, MEDIUM_BYTES), (3, LARGE_BYTES)]);
        self.new_record_up_to(len_max)
    }

    pub fn new_record_up_to(&mut self, len_max: u64) -> Record {
        let len = self.rng.between(RECORD_BYTES_MIN as u64, len_max) as usize;
        Record { id: self.round().next_id(), len }
    }

    /// Adds a detail to the next operation's line in the trace. The judges do not see it.
    pub fn remark(&mut self, detail: impl Debug) {
        self.remarks += &format!(" {detail:?}");
    }

    /// Notes an operation that has just ended.
    pub fn note<T: Debug>(&mut self, history: &History<T>, begin: Time, what: T) {
        self.note_until(history, begin, self.now(), what);
    }

    pub fn note_until<T: Debug>(&mut self, history: &History<T>, begin: Time, end: Time, what: T) {
        let event = Event { host: self.host, begin, end, what };
        let line = format!("{event}{}", std::mem::take(&mut self.remarks));
        lock(&self.stage.trace).push(line);
        history.push(event);
    }
}
