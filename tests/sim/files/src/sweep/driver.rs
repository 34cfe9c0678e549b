//! Runs a leader as a service does, but with a bound on its turns.

use super::Fixture;
use super::medium::Medium;
use crate::Checked;
use files_protocol::LEASE_TERM_MS;
use reactor::Mono;
use s3_protocol::DAY_MS;
use std::sync::atomic::{AtomicU64, Ordering};
use volume::{Database, Device, Fault, Leader, Now, ReplyTo, VolumeIdentity, VolumeKind, WallTime};
use wire::HoldNumber;

const NS_PER_MS: u64 = 1_000_000;
/// When a volume is built, and when it is damaged and repaired.
pub const START: Now = at(20_000 * DAY_MS);
pub const LATER: Now = at(20_000 * DAY_MS + DAY_MS / 4);
/// A leader that takes more turns than this without an answer or a pause is in a loop.
const TURNS_MAX: usize = 2000;
/// A new leader that cannot read its table of holders has to wait until every lease has expired.
const GRACE_MS_MAX: u64 = LEASE_TERM_MS + 1000;

const fn at(date_ms: u64) -> Now {
    Now { mono: Mono(1), wall: WallTime((date_ms * NS_PER_MS) as i64) }
}

pub type Request<F> = <<F as Fixture>::Volume as VolumeKind>::Request;
pub type Answer<F> = <<F as Fixture>::Volume as VolumeKind>::Answer;

/// A number for a hold, a reservation or an idempotency key.
pub fn unique() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

pub fn identity() -> VolumeIdentity {
    VolumeIdentity { hold: HoldNumber(unique()), ..VolumeIdentity::default() }
}

/// Copies the log into the database, and starts it again. No leader may be used afterwards that was open before.
pub fn checkpoint<F: Fixture>(device: Box<dyn Device>) -> Checked {
    let mut db = Database::open_live(device, &F::Volume::CONTENTS)?;
    db.checkpoint()?;
    db.begin()?;
    db.set("hold", unique())?;
    Ok(db.commit()?)
}

pub struct Driver<F: Fixture> {
    pub leader: Leader<F::Volume>,
    pub now: Now,
    /// Where a leader that only reads takes over, if this one is ended by damage.
    fallback: Option<Medium>,
    /// Time passes under a waiting call only until then, so that any other wait counts as a hang.
    grace_end: Mono,
}

impl<F: Fixture> Driver<F> {
    fn new(leader: Leader<F::Volume>, now: Now) -> Self {
        let grace_ms = if leader.has_met_damage() { GRACE_MS_MAX } else { 0 };
        Self { leader, now, fallback: None, grace_end: now.mono.plus_ms(grace_ms) }
    }

    pub fn open(device: Box<dyn Device>, now: Now) -> volume::Result<Self> {
        let leader = Leader::open_with(device, identity(), F::config(), now)?;
        Ok(Self::new(leader, now))
    }

    fn open_read_only(medium: &Medium, now: Now) -> volume::Result<Self> {
        let leader = Leader::open_read_only(medium.device(), identity(), F::config(), now, Fault::Damaged)?;
        Ok(Self::new(leader, now))
    }

    /// Returns `None` if the service would answer every request with an I/O error.
    pub fn open_damaged(medium: &Medium) -> Checked<Option<Self>> {
        let opened = match Self::open(medium.device(), LATER) {
            Ok(driver) => Ok(Self { fallback: Some(medium.clone()), ..driver }),
            Err(error) if error.is_damage() => Self::open_read_only(medium, LATER),
            Err(error) => Err(error),
        };
        match opened {
            Err(error) if error.is_damage() => Ok(None),
            opened => Ok(Some(opened?)),
        }
    }

    /// Continues with a new leader and an empty log.
    pub fn restart_log(&mut self, medium: &Medium) -> Checked {
        self.leader.commit()?;
        checkpoint::<F>(medium.device())?;
        *self = Self::open(medium.device(), self.now)?;
        Ok(())
    }

    /// Returns whether the leader is still the same.
    fn turn(&mut self) -> Checked<bool> {
        let Err(error) = self.leader.turn(self.now) else { return Ok(true) };
        let Some(medium) = self.fallback.take().filter(|_| error.is_damage()) else {
            return Err(format!("the leader ends: {error}").into());
        };

        *self = Self::open_read_only(&medium, self.now)?;
        Ok(false)
    }

    /// Submits calls at once, and returns their answers in the same order.
    pub fn exchange<Call>(
        &mut self,
        calls: &[Call],
        request: fn(ReplyTo, &Call) -> Request<F>,
    ) -> Checked<Vec<Answer<F>>> {
        let mut answers = Vec::from_iter(calls.iter().map(|_| None));
        let mut is_submitted = false;
        for _ in 0..TURNS_MAX {
            for (index, call) in calls.iter().enumerate() {
                if !is_submitted && answers[index].is_none() {
                    self.leader.submit(request(ReplyTo { connection: 0, request: index as u64 }, call));
                }
            }

            is_submitted = self.turn()?;
            for (reply_to, answer) in self.leader.answers(Mono(0), Mono(1)) {
                ensure!(
                    answers[reply_to.request as usize].replace(answer).is_none(),
                    "a call is answered twice"
                );
            }
            if answers.iter().all(Option::is_some) {
                return Ok(answers.into_iter().flatten().collect());
            }

            let due = self.leader.due();
            if self.now.mono < due && due <= self.grace_end {
                self.advance_ms((due.0 - self.now.mono.0).div_ceil(NS_PER_MS));
            }
        }
        Err("a call is never answered".into())
    }

    pub fn advance_ms(&mut self, ms: u64) {
        self.now.mono = self.now.mono.plus_ms(ms);
        self.now.wall.0 += (ms * NS_PER_MS) as i64;
    }

    pub fn pass(&mut self, seconds: u64) -> Checked {
        const STEPS_PER_S: u64 = 2;

        for _ in 0..seconds * STEPS_PER_S {
            self.advance_ms(1000 / STEPS_PER_S);
            let mut turns = 0;
            while turns == 0 || self.leader.due() <= self.now.mono {
                ensure!(turns < TURNS_MAX, "the leader never comes to rest");
                self.turn()?;
                turns += 1;
            }
        }
        Ok(())
    }
}
