//! One seed: leaders and gateways that come and go, and time.
//!
//! In each step the leader gets the calls that wait, and the model follows its answers in their order. It also follows those of a
//! leader that dies before it can send them: a cut then says whether they count.

use super::cuts::{self, TALLY, View, call, tally};
use super::gateway::{Around, Gateway, Request};
use super::model::{Model, Moment, Version, usage};
use super::work::{BUCKETS, KEYS, Work};
use crate::image::{BLOCK, Blocks, Image, Shared, device};
use crate::world::Counts;
use crate::{Checked, Simulation};
use placement::files::DATA_AT;
use reactor::Mono;
use s3::{Bug, Leader, StoreConfig};
use s3_protocol::*;
use sim_env::rng::Stream;
use std::collections::BTreeSet;
use volume::{Fault, ReplyTo, VolumeIdentity};
use wire::HoldNumber;

const GATEWAYS: usize = 3;
/// Jobs of one gateway.
const JOBS_MAX: usize = 8;
/// How long a hold lasts, in milliseconds.
const HOLD_MS: u64 = 2_000;
/// Steps within which all has to be done when nothing disturbs it.
const STEPS_MAX: usize = 1000;

/// A call's place in its step, its answer, and the version that it finds.
type Answered = (usize, Answer, Option<Version>);

pub struct World {
    steps: Vec<String>,
    rng: Stream,
    image: Shared,
    at: Moment,
    leader: Option<Leader>,
    /// One that has paused, and the end of its hold.
    former: Option<(Leader, Mono)>,
    model: Model,
    gateways: [Gateway; GATEWAYS],
    keys: Vec<&'static str>,
    late: BTreeSet<u64>,
    is_calm: bool,
}

impl Simulation for World {
    type Bug = Bug;
    const BUGS: &[Bug] = Bug::ALL;

    fn new(seed: u64, bug: Option<Bug>) -> Self {
        let mut rng = Stream::new(seed, "store");
        let tear_bytes = if rng.coin() { 128 << 10 } else { BLOCK };
        let image = Image::shared(Blocks::default(), rng.fork(), tear_bytes);
        let mut keys = KEYS.to_vec();
        rng.shuffle(&mut keys);
        keys.truncate(rng.weighted((2, 2), &[(2, 5), (1, KEYS.len())]));
        let keep_deleted_ms = rng.weighted((3, 0), &[(1, 2_000), (1, 30_000), (1, 5 * 60_000)]);
        let config =
            StoreConfig { keep_deleted_ms, may_expire: true, planted: bug.into(), ..StoreConfig::default() };
        let at = Moment { mono_ms: 0, date_ms: 20_000 * DAY_MS + rng.below(DAY_MS), config };
        Self {
            steps: Vec::new(),
            rng,
            image,
            at,
            leader: None,
            former: None,
            model: Model::default(),
            gateways: Default::default(),
            keys,
            late: BTreeSet::new(),
            is_calm: false,
        }
    }

    fn run(&mut self) -> Checked {
        self.take_over()?;
        self.set_up()?;
        let is_long = self.rng.below(40) == 0;
        self.image.borrow_mut().has_ambushes = true;
        for _ in 0..if is_long { 500 } else { 40 } {
            self.disturb(if is_long { 10 } else { 1 })?;
            self.draw();
            let ms = self.rng.weighted((2, 0), &[(3, 20), (3, 300)]);
            self.pass(ms);
            self.step()?;
        }
        self.calm_down()?;
        (0..2).try_for_each(|_| self.live_a_day())?;
        self.empty()
    }

    fn steps(&self) -> &[String] {
        &self.steps
    }

    fn counts(&self) -> Counts {
        self.image.borrow().counts.clone()
    }
}

fn kind_of(op: &Op, answer: &Answer) -> &'static str {
    match (op, answer) {
        (Op::Put { .. }, Ok(_)) => "answers: objects put",
        (Op::Copy { .. }, Ok(_)) => "answers: objects copied",
        (Op::CopyPart { .. }, Ok(_)) => "answers: parts copied",
        (Op::Complete { .. }, Ok(_)) => "answers: uploads completed",
        (Op::DeleteBucket { .. }, Ok(_)) => "answers: buckets removed",
        (Op::List(_), Ok(_)) => "answers: pages",
        (_, Ok(_)) => "answers: others done",
        (_, Err(Error::PreconditionFailed)) => "refusals: condition",
        (_, Err(Error::Locked)) => "refusals: lock",
        (_, Err(Error::QuotaExceeded | Error::NoSpace)) => "refusals: no space, or over quota",
        (_, Err(Error::ReservationLost)) => "refusals: reservation lost",
        (_, Err(_)) => "refusals: others",
    }
}

impl World {
    fn note(&mut self, what: &'static str) {
        self.image.borrow_mut().count(what);
        self.steps.push(format!("{:>7} ms  ({what}; the date is {})", self.at.mono_ms, self.at.date_ms));
    }

    fn pass(&mut self, ms: u64) {
        self.at.mono_ms += ms;
        self.at.date_ms += ms;
        self.image.borrow_mut().now_ms = self.at.mono_ms;
    }

    fn work(&mut self) -> Work<'_> {
        Work { model: &self.model, rng: &mut self.rng, keys: &self.keys, date_ms: self.at.date_ms }
    }

    /// Has these answered, and whatever else the gateways have in hand.
    fn finish(&mut self, ops: impl IntoIterator<Item = Op>) -> Checked {
        ops.into_iter().for_each(|op| self.gateways[0].start(Request::Call(op), &mut self.rng));
        for _ in 0..STEPS_MAX {
            if self.gateways.iter().all(|it| it.load() == 0) {
                return Ok(());
            }
            self.step()?;
        }
        Err("a request never ends".into())
    }

    fn set_up(&mut self) -> Checked {
        self.is_calm = true;
        self.image.borrow_mut().dies_in = None;

        let create = |name: &str, is_lockable| Op::CreateBucket {
            name: name.into(),
            owner: "ann".into(),
            is_lockable,
        };
        let is_lockable = self.rng.coin();
        self.finish([create(TALLY, false), create(BUCKETS[0], is_lockable)])?;
        let bucket = self.model.buckets.get(BUCKETS[0]).ok_or("there is no bucket")?.bucket.id;
        let settings =
            [Some(self.work().lifecycle()), self.rng.coin().then_some(BucketSetting::Versioning(true))];
        self.finish(settings.into_iter().flatten().map(|setting| Op::SetBucket { bucket, setting }))?;
        self.is_calm = false;
        Ok(())
    }

    fn draw(&mut self) {
        let is_race = self.rng.below(25) == 0;
        let mut work = self.work();
        let requests =
            if is_race { work.race(GATEWAYS) } else { (0..2 * GATEWAYS).map(|_| work.draw()).collect() };
        for (at, request) in (0..GATEWAYS).cycle().zip(requests) {
            if self.gateways[at].load() < JOBS_MAX {
                self.gateways[at].start(request, &mut self.rng);
            }
        }
    }

    /// A leader may end only because it was made to.
    fn survived<T>(&mut self, result: Result<T, volume::Error>) -> Checked<Option<T>> {
        if matches!(result, Err(volume::Error::Device(Fault::Lost))) && self.image.borrow().dies_in == Some(0)
        {
            self.note("deaths in a wait");
            return Ok(None);
        }
        Ok(Some(result.map_err(|error| format!("the leader fails: {error}"))?))
    }

    fn take_over(&mut self) -> Checked {
        self.leader = None;
        while self.leader.is_none() {
            self.image.borrow_mut().fence();
            self.note("takeovers");
            let pause_ms = self.rng.below(3) * 100;
            self.pass(pause_ms);
            self.at.date_ms -= self.rng.below(3) * self.rng.below(400);
            self.image.borrow_mut().dies_in = (self.rng.below(6) == 0).then(|| self.rng.below(30));
            let identity =
                VolumeIdentity { hold: HoldNumber(self.image.borrow().hold), ..VolumeIdentity::default() };
            self.leader = self.survived(Leader::open_with(
                device(&self.image),
                identity,
                self.at.config,
                self.at.now(),
            ))?;
        }
        self.model.reserved.values_mut().for_each(|it| it.until_ms = self.at.mono_ms + LEASE_MS);
        let mut image = self.image.borrow_mut();
        // This leader writes no data, and a cut that was made meanwhile is of another moment.
        image.has_written_data = true;
        image.cut = None;
        Ok(())
    }

    /// The store has to be as the model, or as it was before the changes that nobody has heard of.
    fn replace_leader(&mut self, before: Option<&Model>) -> Checked {
        self.image.borrow_mut().fence();
        let possible = Vec::from_iter([&self.model].into_iter().chain(before));
        let model = cuts::judge(&self.image.borrow().blocks, &possible, &self.at)?;
        if tally(&model) != tally(&self.model) {
            self.note("commits that were lost");
        }
        self.model = model;
        self.take_over()
    }

    /// The leader that has paused continues. It must tell nobody what it knows, and can change nothing even if it believes in its hold.
    fn ask_former(&mut self) -> Checked {
        let Some((mut former, held_until)) = self.former.take() else { return Ok(()) };
        self.note("turns of a former leader");
        let asked = call(0, cuts::all_buckets());
        let now = self.at.now();
        former.submit(s3::Request { reply_to: ReplyTo::default(), call: asked.clone() });
        if former.turn(now).is_ok() {
            for (_, answer) in former.answers(now.mono, held_until) {
                self.model
                    .judge(&asked, &answer, &self.at)
                    .map_err(|_| "a former leader tells what is no longer so")?;
            }
            let change = self.next_tally().ok_or("there is no tally")?;
            former.submit(s3::Request { reply_to: ReplyTo::default(), call: change });
            ensure!(former.turn(now).is_err(), "a former leader commits");
        }
        Ok(())
    }

    fn set_full(&mut self, is_full: bool) {
        let mut image = self.image.borrow_mut();
        let limits = &mut self.at.config.limits;
        image.is_full = is_full;
        limits.is_pool_full = is_full && self.rng.coin();
        limits.is_reserve_low = limits.is_pool_full && self.rng.coin();
        limits.pool_free_bytes = is_full.then_some(BLOCK);
        // Downloads have to yield then.
        image.mapped.retain(|_| !is_full);
    }

    /// `rarity`: of what costs a cut.
    fn disturb(&mut self, rarity: u64) -> Checked {
        let some = self.rng.below(12);
        let is_full = self.image.borrow().is_full;
        match self.rng.below(200 * rarity) {
            0..3 => self.image.borrow_mut().dies_in = Some(some),
            3 | 4 => self.image.borrow_mut().cut_in = Some(some),
            5 => {
                self.note("deaths between turns");
                self.replace_leader(None)?;
            }
            6 => {
                self.note("pauses past the hold");
                let held_until = self.at.now().mono.plus_ms(HOLD_MS);
                self.former = self.leader.take().map(|leader| (leader, held_until));
                self.pass(HOLD_MS);
                self.take_over()?;
            }
            _ => {}
        }
        let gateway = &mut self.gateways[some as usize % GATEWAYS];
        match self.rng.below(200) {
            0..2 => {
                *gateway = Gateway::default();
                self.note("gateways that die");
            }
            2..5 => {
                gateway.asleep_until_ms = self.at.mono_ms + LEASE_MS + some * 500;
                self.note("gateways that sleep");
            }
            5..17 if gateway.give_up(&mut self.rng) => self.note("writers that lose patience"),
            17..25 => self.pass(some * LEASE_MS / 10),
            25..30 => self.pass(some * 2_000),
            30..48 => {
                // At times to the last millisecond of a day, or the first.
                let date_ms = self.at.date_ms + some * DAY_MS / 4;
                self.at.date_ms =
                    if self.rng.coin() { date_ms } else { date_ms.next_multiple_of(DAY_MS) - some % 2 };
                self.note("leaps of the date");
            }
            48 => self.at.date_ms -= some * 60_000,
            49 | 50 => {
                self.note("full pools");
                self.set_full(true);
            }
            51..75 if is_full => self.set_full(false),
            75..80 => self.at.config.may_expire = some > 3,
            80 | 81 => {
                let limits = &mut self.at.config.limits;
                limits.bytes = self.rng.coin().then(|| self.rng.below(60 * BLOCK));
                limits.files = self.rng.coin().then(|| self.rng.below(40));
            }
            82..110 => self.ask_former()?,
            _ => {}
        }
        Ok(())
    }

    fn next_tally(&mut self) -> Option<Call> {
        let bucket = self.model.buckets.get(TALLY)?.bucket.id;
        let bytes = Some(tally(&self.model).unwrap_or(0) + 1);
        Some(call(
            self.rng.bits() | 1,
            Op::SetBucket { bucket, setting: BucketSetting::Quota(Quota { bytes, objects: None }) },
        ))
    }

    fn with_gateways(&mut self, mut act: impl FnMut(&mut Gateway, &mut Around<'_>) -> Checked) -> Checked {
        let Self { rng, model, at, late, is_calm, .. } = self;
        let mut around =
            Around { image: &mut self.image.borrow_mut(), rng, model, at, late, is_calm: *is_calm };
        self.gateways
            .iter_mut()
            .filter(|it| it.asleep_until_ms <= at.mono_ms)
            .try_for_each(|it| act(it, &mut around))
    }

    /// Has the model follow a leader's answers. Returns whether that is still alive.
    fn serve(&mut self, leader: &mut Leader, calls: &[Call], answered: &mut Vec<Answered>) -> Checked<bool> {
        leader.set_config(self.at.config);
        for (at, call) in (0..).zip(calls) {
            leader
                .submit(s3::Request { reply_to: ReplyTo { connection: 1, request: at }, call: call.clone() });
        }
        // Those that change nothing may get the first turn to themselves.
        let now = self.at.now();
        let mut is_alive = true;
        for _ in 0..2 {
            is_alive = is_alive && self.survived(leader.turn(now))?.is_some();
            for (ReplyTo { connection: _, request: at }, answer) in
                Vec::from_iter(leader.answers(now.mono, now.mono.plus_ms(HOLD_MS)))
            {
                let call = calls.get(at as usize).ok_or("an answer to nothing")?;
                let words = [format!("{:?}", call.op), format!("{answer:?}")];
                self.steps.push(format!("{:>7} ms  {:.400} -> {:.300}", self.at.mono_ms, words[0], words[1]));
                let mut image = self.image.borrow_mut();
                let is_again = self.model.replies.contains_key(&call.idempotency_key);
                image.count(if is_again { "answers: given again" } else { kind_of(&call.op, &answer) });
                let found = self.model.found_by(&call.op).cloned();
                self.model.judge(call, &answer, &self.at)?;
                answered.push((at as usize, answer, found));
            }
            if is_alive && answered.len() == calls.len() && !self.is_calm && self.rng.below(300) == 0 {
                self.note("deaths among the answers");
                return self.replace_leader(None).map(|()| true);
            }
        }
        ensure!(!is_alive || answered.len() == calls.len(), "a call gets no answer");
        Ok(is_alive)
    }

    /// Looks at what the leader has done by itself, with nothing to disturb it. The time stands still, so it does no more.
    fn follow(&mut self, leader: &mut Leader) -> Checked {
        let swap = |image: &mut Image, faults: &mut (Option<u64>, Option<u64>, bool)| {
            *faults = (
                std::mem::replace(&mut image.dies_in, faults.0),
                std::mem::replace(&mut image.cut_in, faults.1),
                std::mem::replace(&mut image.has_ambushes, faults.2),
            );
        };
        let mut faults = Default::default();
        swap(&mut self.image.borrow_mut(), &mut faults);
        let done = View { leader, model: &mut self.model, at: &self.at }.follow()?;
        swap(&mut self.image.borrow_mut(), &mut faults);
        done.into_iter().for_each(|what| self.note(what));
        self.model.age(&self.at, false);
        ensure!(
            leader.kind().stats().usage == usage(self.model.buckets.values()),
            "the store holds {:?}",
            leader.kind().stats().usage
        );
        Ok(())
    }

    fn step(&mut self) -> Checked {
        for _ in 0..self.rng.weighted((1, 0), &[(2, 2), (2, 40)]) {
            self.image.borrow_mut().advance();
        }
        let mut calls = Vec::new();
        let mut answered = Vec::new();
        self.with_gateways(|gateway, around| {
            gateway.work(around)?;
            calls.extend(gateway.calls().filter(|_| around.is_calm || around.rng.below(6) > 0).cloned());
            Ok(())
        })?;
        self.rng.shuffle(&mut calls);
        if calls.iter().any(|it| it.op.is_write()) {
            calls.extend(self.next_tally());
        }
        let waiting =
            BTreeSet::from_iter(self.gateways.iter().flat_map(Gateway::calls).map(|it| it.idempotency_key));
        self.model.replies.retain(|once, _| waiting.contains(once));
        let before = self.model.clone();
        let at = self.at;
        let mut leader = self.leader.take().ok_or("there is no leader")?;
        let is_alive = self.serve(&mut leader, &calls, &mut answered)?;
        let cut = self.image.borrow_mut().cut.take();
        if let Some(cut) = cut {
            self.note("cuts amid writes");
            cuts::judge(&cut, &[&self.model, &before], &at)?;
        }
        if is_alive && self.leader.is_none() {
            self.follow(&mut leader)?;
            self.leader = Some(leader);
            let is_lossy = !self.is_calm && self.rng.below(10) == 0;
            answered.retain(|_| !is_lossy || self.rng.coin());
            self.with_gateways(|gateway, around| {
                answered.iter().try_for_each(|(at, answer, found)| {
                    gateway.hear(&calls[*at], answer, found.as_ref(), around)
                })
            })?;
        } else if !is_alive {
            self.replace_leader(Some(&before))?;
        }
        self.image.borrow_mut().wrong.take().map_or(Ok(()), |wrong| Err(wrong.into()))
    }

    /// Without further faults every request has to end.
    fn calm_down(&mut self) -> Checked {
        self.set_full(false);
        let mut image = self.image.borrow_mut();
        image.has_ambushes = false;
        image.dies_in = None;
        image.cut_in = None;
        drop(image);
        self.is_calm = true;
        self.former = None;
        self.at.config.may_expire = true;
        self.gateways.iter_mut().for_each(|it| it.asleep_until_ms = 0);
        self.finish([])?;
        cuts::judge(&self.image.borrow().blocks, &[&self.model], &self.at).map(drop)
    }

    /// After a pause, lets the leader work whenever it says that it is due, until it has nothing to do for a while.
    fn idle(&mut self, pause_ms: u64) -> Checked {
        self.pass(pause_ms);
        for _ in 0..STEPS_MAX {
            self.step()?;
            let due = self.leader.as_ref().ok_or("there is no leader")?.due();
            let is_busy = self.image.borrow().is_busy();
            let wait_ms = due.since(self.at.now().mono).div_ceil(1_000_000);
            if !is_busy && wait_ms > 900 {
                return Ok(());
            }
            self.pass(if is_busy { 0 } else { wait_ms });
        }
        Err("the leader never rests".into())
    }

    /// What is due after a midnight has to be done then.
    fn live_a_day(&mut self) -> Checked {
        // The date may have been set back.
        self.at.date_ms += 2 * DAY_MS;
        self.pass(1000);
        let date_ms = self.at.date_ms;
        let due = |model: &Model| {
            BTreeSet::from_iter(
                model
                    .buckets
                    .values()
                    .flat_map(|it| it.due(date_ms).into_iter().map(|due| (it.bucket.id, due))),
            )
        };
        let before = due(&self.model);
        self.idle(0)?;
        let left = &before & &due(&self.model);
        ensure!(left.is_empty(), "lifecycle leaves {left:?}");
        Ok(())
    }

    fn delete_all(&mut self) -> Checked {
        self.at.date_ms += 5 * 366 * DAY_MS;
        let lockable = self.model.buckets.values().filter(|it| it.bucket.is_lockable);
        let versions = lockable.flat_map(|held| held.all_versions().map(|it| (held.bucket.id, &it.entry)));
        let all =
            Vec::from_iter(versions.map(|(bucket, it)| (ObjectName::new(bucket, &it.key), Some(it.version))));
        let change = VersionChange::LegalHold(false);
        self.finish(all.iter().cloned().map(|(name, version)| Op::Change {
            name,
            version,
            change: change.clone(),
        }))?;
        while let Some(held) = self.model.buckets.values().find(|it| it.bucket.name != TALLY) {
            let bucket = held.bucket.id;
            let before = usage([held]).objects;
            let delete = |it: &Version| Op::Delete {
                name: ObjectName::new(bucket, &it.entry.key),
                version: Some(it.entry.version),
                condition: Condition::default(),
                // Some retention lasts for millions of years.
                bypasses_governance: true,
            };
            let ops = Vec::from_iter(held.all_versions().filter(|_| held.bucket.is_lockable).map(delete));
            self.finish(ops)?;
            self.finish([Op::DeleteBucket { bucket, with_objects: true }])?;
            ensure!(
                self.model.held(bucket).is_none_or(|it| usage([it]).objects < before),
                "a bucket cannot be removed"
            );
        }
        Ok(())
    }

    /// When all is deleted and the leases have ended, only late writes may be left, and a check has to free those.
    fn empty(&mut self) -> Checked {
        self.delete_all()?;
        (0..3).try_for_each(|_| self.idle(LEASE_MS + 1000))?;
        let left = BTreeSet::from_iter(self.image.borrow().blocks.data());
        ensure!(
            left.is_subset(&self.late),
            "{} blocks of data are left",
            left.difference(&self.late).count()
        );
        let unowned = cuts::check(&self.image.borrow().blocks)?.unowned;
        let is_all = matches!(&unowned[..], [all] if all.start == DATA_AT && all.end >= self.model.end);
        ensure!(is_all || self.model.end == 0, "only {unowned:?} have no owner");
        if !left.is_empty() {
            self.note("leaks freed after a check");
            self.finish([Op::Free {
                generation: 0,
                ranges: left.iter().map(|number| (number * BLOCK, BLOCK)).collect(),
            }])?;
            self.idle(LEASE_MS)?;
            ensure!(self.image.borrow().blocks.data().next().is_none(), "a leak is not freed");
        }
        Ok(())
    }
}
