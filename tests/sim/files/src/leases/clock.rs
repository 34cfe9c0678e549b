//! The time of one host, and the delays of its threads.

use reactor::Mono;
use sim_env::rng::Stream;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::task::Poll;
use volume_client::{Promise, promise};

const PREEMPTION_MS_MAX: u64 = 10;
/// The same on a host that is overloaded for a moment.
pub const LONG_PREEMPTION_MS_MAX: u64 = 150;

pub struct Clock {
    now: Cell<Mono>,
    speed_percent: u64,
    timers: RefCell<BTreeMap<Mono, Vec<Promise<()>>>>,
    /// How many threads wait for a CPU.
    pub preempted: Cell<u32>,
    pub is_overloaded: Cell<bool>,
    pub rng: RefCell<Stream>,
}

impl Clock {
    pub fn new(mut rng: Stream) -> Self {
        Self {
            now: Cell::default(),
            speed_percent: rng.between(95, 105),
            timers: RefCell::default(),
            preempted: Cell::new(0),
            is_overloaded: Cell::new(false),
            rng: rng.into(),
        }
    }

    pub fn now(&self) -> Mono {
        self.now.get()
    }

    pub fn advance_to(&self, true_time: Mono) {
        self.now.set(Mono(true_time.0 / 100 * self.speed_percent));

        let mut timers = self.timers.borrow_mut();
        while let Some(due) = timers.first_entry().filter(|first| *first.key() <= self.now()) {
            for timer in due.remove() {
                timer.resolve(());
            }
        }
    }

    pub fn below(&self, bound: u64) -> u64 {
        self.rng.borrow_mut().below(bound)
    }

    pub async fn sleep(&self, ms: u64) {
        let (timer, elapsed) = promise();
        self.timers.borrow_mut().entry(self.now().plus_ms(ms)).or_default().push(timer);
        elapsed.await;
    }

    /// Sometimes delays a thread, as a scheduler does.
    pub async fn preempt(&self) {
        let odds = if self.is_overloaded.get() { 3 } else { 8 };
        if self.below(odds) == 0 {
            let ms_max = if self.below(4) == 0 { LONG_PREEMPTION_MS_MAX } else { PREEMPTION_MS_MAX };
            self.preempted.update(|count| count + 1);
            self.sleep(self.below(ms_max)).await;
            self.preempted.update(|count| count - 1);
        }
    }

    /// The same at a point that a thread passes at once unless its host is overloaded.
    pub async fn preempt_if_overloaded(&self) {
        if self.is_overloaded.get() {
            self.preempt().await;
        }
    }

    /// Sometimes lets the other tasks that are ready run first.
    pub async fn reorder(&self) {
        let poll = std::future::poll_fn(|context| {
            if self.below(2) == 0 {
                return Poll::Ready(());
            }
            context.waker().wake_by_ref();
            Poll::Pending
        });
        poll.await;
    }
}
