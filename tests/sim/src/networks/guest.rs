//! A virtual machine that holds its image, and has one request at a time for each PG in turn.

use super::scene::PGS;
use crate::check::history::{BlockAddress, Pending};
use crate::workload::{Mode, WORK, WorkloadState, fill_all, image_name, poisoned};
use client::{AdminDone, ClientCore, ImageHandle, IoDone, Op, OpenMode};
use reactor::{Env, Event, Service};
use sim_env::clock::{MS, Nanos, SEC};
use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;
use wire::{BLOCK_BYTES, OBJECT_BLOCKS};

/// The pause after each request, which only saves the simulator's time. Rates leave it out.
const PAUSE_MS: u64 = 110;
/// The time between two requests that rates assume instead.
const THINK_NS: Nanos = MS;
/// A longer wait is an outage. It costs its own length, and says nothing about the requests that the pauses leave out.
const OUTAGE_NS: Nanos = 500 * MS;
/// The blocks that it uses of each object.
const USED_BLOCKS: u64 = 12;
const READ_EVERY: u64 = 3;
const LARGE_EVERY: u64 = 5;
/// More than a jumbo frame.
const LARGE_BLOCKS: u64 = 3;

/// From when to when each request of a guest has waited. One in flight ends at `Nanos::MAX`.
#[derive(Default)]
pub(super) struct Requests(Vec<Range<Nanos>>);

impl Requests {
    /// The longest wait that reaches into a period, up to the end of that.
    pub(super) fn longest_in(&self, period: Range<Nanos>) -> Range<Nanos> {
        let waits = self.0.iter().filter(|wait| wait.end > period.start && wait.start < period.end);
        let clipped = waits.map(|wait| wait.start..wait.end.min(period.end));
        clipped.max_by_key(|wait| wait.end - wait.start).unwrap_or_default()
    }

    /// The requests per second of the same guest without its pauses. Each second is estimated from the requests that end in it.
    pub(super) fn rate_in(&self, period: Range<Nanos>) -> u64 {
        let seconds = (period.end - period.start) / SEC;
        let is_outage = |wait: &&Range<Nanos>| wait.end - wait.start > OUTAGE_NS;
        let rate_of = |second: u64| {
            let start = period.start + second * SEC;
            let overlap =
                |wait: &Range<Nanos>| wait.end.min(start + SEC).saturating_sub(wait.start.max(start));
            let lost: Nanos = self.0.iter().filter(is_outage).map(overlap).sum();

            let ended =
                self.0.iter().filter(|wait| !is_outage(wait) && (start..start + SEC).contains(&wait.end));
            let busy: Nanos = ended.clone().map(|wait| wait.end - wait.start + THINK_NS).sum();
            ended.count() as u64 * (SEC - lost) / busy.max(1)
        };
        (0..seconds).map(rate_of).sum::<u64>() / seconds.max(1)
    }
}

pub(super) struct Guest {
    core: ClientCore,
    desk: Rc<WorkloadState>,
    /// Also that of its image.
    number: usize,
    /// An object in each PG.
    objects: Vec<u64>,
    objects_read_back: usize,
    pub(super) requests: Rc<RefCell<Requests>>,
    handle: Option<ImageHandle>,
    in_flight: Option<Pending>,
}

impl Guest {
    pub(super) fn new(core: ClientCore, desk: Rc<WorkloadState>, number: usize, objects: Vec<u64>) -> Self {
        Self {
            core,
            desk,
            number,
            objects,
            objects_read_back: 0,
            requests: Rc::default(),
            handle: None,
            in_flight: None,
        }
    }

    fn address(&self, object: u64, block: u64) -> BlockAddress {
        BlockAddress { image: self.number, block: object * OBJECT_BLOCKS as u64 + block }
    }

    fn next_request(&mut self, now: Nanos) -> Option<Pending> {
        let mut history = self.desk.history.borrow_mut();
        if self.desk.mode.get() != Mode::Work {
            let Some(&object) = self.objects.get(self.objects_read_back) else {
                self.desk.read_back.borrow_mut()[self.number] = true;
                return None;
            };
            self.objects_read_back += 1;
            return Some(history.begin_read(self.number, now, self.address(object, 0), USED_BLOCKS));
        }

        let count = self.requests.borrow().0.len() as u64;
        let round = count / u64::from(PGS);
        let object = self.objects[count as usize % self.objects.len()];
        let place = |round: u64| self.address(object, round % (USED_BLOCKS - LARGE_BLOCKS + 1));
        let blocks = if count.is_multiple_of(LARGE_EVERY) { LARGE_BLOCKS } else { 1 };

        Some(if count.is_multiple_of(READ_EVERY) {
            history.begin_read(self.number, now, place(round.saturating_sub(1)), blocks)
        } else {
            history.begin_write(self.number, now, place(round), blocks)
        })
    }

    fn submit(&mut self, env: &mut dyn Env) -> Option<()> {
        let now = self.desk.now.get();
        let request = self.next_request(now)?;
        // If it is not accepted, it counts as waiting for ever.
        self.requests.borrow_mut().0.push(now..Nanos::MAX);

        let offset = request.first.offset();
        let mut buf = poisoned(env, request.blocks as usize * BLOCK_BYTES)?;
        let op = match request.value {
            Some(value) => {
                fill_all(&mut buf, request.first, value);
                Op::Write { offset, buf }
            }
            None => Op::Read { offset, buf },
        };
        self.in_flight = Some(request);
        self.core.submit(env, self.handle?, op, 0).ok().map(drop)
    }

    fn complete(&mut self, done: IoDone) {
        let Some(request) = self.in_flight.take() else { return };
        if let Some(wait) = self.requests.borrow_mut().0.last_mut() {
            wait.end = self.desk.now.get();
            let ms = (wait.end - wait.start) / MS;
            if ms > 0 {
                tracing::debug!(ms, place = %request.first, "a request of the guest has waited");
            }
        }

        let mut history = self.desk.history.borrow_mut();
        match (done.result, done.buf) {
            (Err(error), _) => history.violations.push(format!("error: {}: {error}", request.first)),
            (Ok(()), Some(buf)) if request.value.is_none() => history.read_done(&request, buf.as_slice()),
            (Ok(()), _) => history.change_done(&request),
        }
    }
}

impl Service for Guest {
    fn start(&mut self, env: &mut dyn Env) {
        self.core.start(env);
        self.core.open(env, &image_name(self.number), OpenMode::Exclusive);
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        match event {
            Event::Timer { token: WORK } => {
                self.submit(env);
            }
            event => self.core.event(env, event),
        }
    }

    fn flush(&mut self, env: &mut dyn Env) {
        self.core.flush(env);
        if let Some(AdminDone::Opened { result, .. }) = self.core.poll_admin() {
            self.handle = result.ok();
            env.set_timer(env.now(), WORK);
        }

        if let Some(done) = self.core.poll() {
            self.complete(done);
            let pause_ms = if self.desk.mode.get() == Mode::Work { PAUSE_MS } else { 0 };
            env.set_timer(env.now().plus_ms(pause_ms), WORK);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_hide_neither_slow_requests_nor_one_that_hangs() {
        let requests = Requests(vec![0..MS, SEC..SEC + 49 * MS, 2 * SEC..Nanos::MAX]);
        assert_eq!([0, 1, 2].map(|at| requests.rate_in(at * SEC..(at + 1) * SEC)), [500, 20, 0]);
        assert_eq!(requests.longest_in(3 * SEC..4 * SEC), 2 * SEC..4 * SEC);
    }
}
