//! The leader's turn: it takes completions and calls, applies them in one transaction, commits, and only then answers.
//!
//! Calls that change nothing get every other turn to themselves, so that they need not wait for the commit of others.

use crate::buckets::Buckets;
use crate::clock::Clock;
use crate::state::{Fail, KEEP_DELETED_MS_MAX, Kept, NEXT_NUMBER, Outcome, State, StoreConfig};
use crate::uploads::Whole;
use crate::{Bug, CONTENTS};
use reactor::Mono;
use reactor::invariant::holds;
use s3_protocol::*;
use std::collections::VecDeque;
use volume::{Database, Device, Fault, Replies, Space};
use volume::{Now, ReplyTo, VolumeIdentity};

/// What the calls of one turn may cost: one for each, and one more for every ten rows that it may read.
const TURN_COST_MAX: usize = 1024;
/// How often leases and chores are looked at, in milliseconds.
const TICK_MS: u64 = 1_000;
/// The pause between two steps of chores, which leaves the calls most of the time.
const STEP_PAUSE_MS: u64 = 10;
/// In a stored reply, above its number.
const IS_MARKER: u64 = 1 << 62;
const HAS_VERSION: u64 = 1 << 61;

/// For people and metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    /// Of the whole store.
    pub usage: Usage,
    /// Its buckets.
    pub buckets: u64,
    /// What its quota and its pool allow besides, if that is known.
    pub free_bytes: Option<u64>,
    /// What waits to be discarded.
    pub garbage_bytes: u64,
    /// Transactions of this leader.
    pub commits: u64,
    /// Calls without an answer yet.
    pub backlog: u64,
}

/// See the module. After an error it is dropped, with all that it has not answered.
pub struct Leader {
    state: State,
    replies: Replies,
    /// Those that change nothing, and the others.
    waiting: [VecDeque<(ReplyTo, Call)>; 2],
    has_only_read: bool,
    answers: Vec<(ReplyTo, Answer)>,
    chore_at: Mono,
    tick_at: Mono,
    commits: u64,
}

fn cost(op: &Op) -> usize {
    1 + match op {
        Op::List(Listing { most, .. }) | Op::Parts { most, .. } | Op::Buckets { most, .. } => {
            (*most).min(PAGE_MAX) as usize / 10
        }
        Op::Complete { parts, .. } => parts.len() / 10,
        _ => 0,
    }
}

/// What is stored of the reply to a change that must not be made twice.
fn remembered(op: &Op, reply: &Reply) -> Option<u64> {
    match reply {
        _ if matches!(op, Op::Complete { .. } | Op::Abandon(_)) => None,
        Reply::Done => Some(0),
        Reply::Stored(stored) => Some(stored.version.0),
        Reply::Upload(upload) => Some(upload.0),
        Reply::Deleted(it) => {
            let version = it.version.map_or(0, |version| (version.0 % HAS_VERSION) | HAS_VERSION);
            Some(version | if it.is_marker { IS_MARKER } else { 0 })
        }
        _ => None,
    }
}

impl Leader {
    /// Opens a store, or makes it, and takes over from its last leader. `now.wall` is the cluster's date, here and in `turn`.
    pub fn open(device: Box<dyn Device>, place: VolumeIdentity, terms: StoreConfig, now: Now) -> Kept<Self> {
        let db = Database::open(device, &CONTENTS, false)?;
        db.begin()?;
        let (space, buckets, next) =
            (Space::take_over(&db)?, Buckets::load(&db)?, db.setting(NEXT_NUMBER)?.unwrap_or(1));
        let clock = Clock::load(&db, place.cluster)?;
        let mut state = State {
            db,
            space,
            place,
            terms,
            now,
            clock,
            buckets,
            leases: Default::default(),
            numbers: next..next,
        };
        state.load_leases()?;
        if volume::claim_volume(&state.db, &place)? {
            state.end_leases(true)?;
        }
        let replies =
            if state.bug(Bug::ForgetReplies) { Replies::default() } else { Replies::load(&state.db)? };
        let (waiting, has_only_read, answers, chore_at, tick_at, commits) = Default::default();
        let mut leader = Self { state, replies, waiting, has_only_read, answers, chore_at, tick_at, commits };
        leader.commit().map(|()| leader)
    }

    /// Takes a call for one of the next turns.
    pub fn submit(&mut self, asker: ReplyTo, call: Call) {
        let [reads, changes] = &mut self.waiting;
        if call.op.changes() { changes } else { reads }.push_back((asker, call));
    }

    /// Drops the calls of a connection that have not begun.
    pub fn forget(&mut self, connection: u64) {
        self.waiting.iter_mut().for_each(|calls| calls.retain(|(asker, _)| asker.0 != connection));
    }

    /// See there.
    pub fn set_terms(&mut self, terms: StoreConfig) {
        self.state.terms = terms;
    }

    /// The clock of the garbage. It runs ahead by as much as the garbage need not be kept, so that can change at any time.
    fn garbage_ms(&self) -> u64 {
        self.state.now.mono.0 / 1_000_000 + KEEP_DELETED_MS_MAX
    }

    /// When the next turn is due, unless a call or a completion comes before.
    pub fn due(&self) -> Mono {
        let ripe = self
            .state
            .space
            .due_ms()
            .map(|ms| (ms + self.state.keep_ms()).saturating_sub(KEEP_DELETED_MS_MAX));
        match self.waiting.iter().any(|calls| !calls.is_empty()) || self.state.db.has_completed() {
            true => Mono(0),
            false => ripe.map_or(self.chore_at, |ms| Mono(0).plus_ms(ms).min(self.chore_at)),
        }
    }

    /// The answers that may leave. All may, if the hold is sure to last past this moment.
    pub fn answers(&mut self, now: Mono, held_until: Mono) -> impl Iterator<Item = (ReplyTo, Answer)> + '_ {
        let may = now < held_until || self.state.bug(Bug::AnswerWithoutLease);
        self.answers.drain(..if may { self.answers.len() } else { 0 })
    }

    /// See there.
    pub fn counts(&self) -> Counts {
        let State { buckets, terms: StoreConfig { limits, .. }, space, .. } = &self.state;
        let allowed = limits.bytes.map(|quota| quota.saturating_sub(buckets.total.bytes));
        Counts {
            usage: buckets.total,
            buckets: buckets.all.len() as u64,
            free_bytes: allowed.into_iter().chain(limits.pool_free_bytes).min(),
            garbage_bytes: space.garbage_bytes(),
            commits: self.commits,
            backlog: (self.waiting.iter().map(VecDeque::len).sum::<usize>() + self.answers.len()) as u64,
        }
    }

    /// See the module.
    pub fn turn(&mut self, now: Now) -> Kept {
        self.state.now = now;
        self.state.db.begin()?;
        let has_read = self.serve(false)?;
        self.has_only_read = has_read && !self.has_only_read;
        if self.has_only_read {
            // These answers leave without a commit, so all that they tell of has to be durable.
            holds(!self.state.db.is_dirty() || self.state.bug(Bug::ReplyBeforeCommit));
            return Ok(());
        }
        // Here, and not after the commit, whose answers would wait for it.
        if self.state.db.wants_checkpoint() {
            self.commit()?;
            self.state.db.checkpoint()?;
            self.state.db.begin()?;
        }
        self.state.advance_clock()?;
        self.serve(true)?;
        let (garbage_ms, state) = (self.garbage_ms(), &mut self.state);
        while let Some(done) = state.db.completed() {
            if done.result == Err(Fault::Lost) {
                return Err(volume::Error::Device(Fault::Lost));
            }
            state.space.discarded(&state.db, &done)?;
        }
        if now.mono >= self.tick_at {
            self.tick_at = now.mono.plus_ms(TICK_MS);
            state.end_leases(false)?;
        }
        if now.mono >= self.chore_at {
            self.chore_at = now.mono.plus_ms(if state.chore()? { STEP_PAUSE_MS } else { TICK_MS });
        }
        if state.bug(Bug::DiscardBeforeCommit) {
            state.space.committed(0);
        }
        state.space.sweep(&state.db, garbage_ms - state.keep_ms())?;
        if state.bug(Bug::ReplyBeforeCommit) && !self.answers.is_empty() { Ok(()) } else { self.commit() }
    }

    /// Makes all durable.
    pub fn commit(&mut self) -> Kept {
        let (garbage_ms, state) = (self.garbage_ms(), &mut self.state);
        state.buckets.write(&state.db)?;
        self.commits += u64::from(state.db.is_dirty());
        state.db.commit()?;
        state.space.committed(garbage_ms);
        Ok(())
    }

    /// See `Database::limit_cache`.
    pub fn limit_cache(&mut self, bytes: u64) -> Kept {
        self.state.db.limit_cache(bytes)
    }

    /// Migrates the volume, between turns. `format` is the newest that all services can lead.
    pub fn migrate(&mut self, format: u32) -> Kept {
        if self.state.db.format() >= format {
            return Ok(());
        }
        self.commit()?;
        self.state.db.migrate(&CONTENTS, format)
    }

    /// Returns whether there were any.
    fn serve(&mut self, changes: bool) -> Kept<bool> {
        let mut spent = 0;
        while spent < TURN_COST_MAX
            && let Some((asker, Call { once, op, .. })) =
                self.waiting.get_mut(usize::from(changes)).and_then(VecDeque::pop_front)
        {
            spent += cost(&op);
            if let Some(stored) = changes.then(|| self.replies.recall(&once)).flatten() {
                self.answers.push((asker, Ok(self.state.reply_again(&op, stored)?)));
                continue;
            }
            let answer = Fail::answer(self.state.perform(&op))?;
            if let Some(stored) =
                answer.as_ref().ok().filter(|_| changes).and_then(|reply| remembered(&op, reply))
            {
                self.replies.remember(&self.state.db, once, stored)?;
            }
            self.answers.push((asker, answer));
        }
        Ok(spent > 0)
    }
}

impl State {
    fn reply_again(&self, op: &Op, stored: u64) -> Kept<Reply> {
        let version = VersionId(stored % HAS_VERSION);
        Ok(match op {
            Op::Put { name, .. } | Op::Change { name, .. } => {
                Reply::Stored(match self.find(name, Some(version))? {
                    Some(item) => self.stored(&item),
                    None => make!(Stored { version, modified_ms: self.now_ms() }),
                })
            }
            Op::Delete { version: named, .. } => {
                let version = named.or((stored & HAS_VERSION != 0).then_some(version));
                Reply::Deleted(make!(Deleted { version, is_marker: stored & IS_MARKER != 0 }))
            }
            Op::CreateUpload { .. } => Reply::Upload(UploadId(stored)),
            _ => Reply::Done,
        })
    }

    fn perform(&mut self, op: &Op) -> Outcome<Reply> {
        let done = |outcome: Outcome| outcome.map(|()| Reply::Done);
        match op {
            Op::Begin(begin) => Ok(Reply::Begun(Box::new(self.begin(begin)?))),
            Op::List(listing) => self.list(listing).map(Reply::Page),
            Op::Put { name, data, details, condition } => {
                self.put(name, data, details, condition).map(Reply::Stored)
            }
            Op::Delete { name, version, condition, bypasses_governance } => {
                self.delete(name, *version, condition, *bypasses_governance).map(Reply::Deleted)
            }
            Op::Change { name, version, change } => self.change(name, *version, change).map(Reply::Stored),
            Op::CreateUpload { name, details, checksum } => {
                self.create_upload(name, details, checksum.as_ref()).map(Reply::Upload)
            }
            Op::PutPart { name, upload, number, data } => done(self.put_part(name, *upload, *number, data)),
            Op::Parts { upload, from, most } => {
                Ok(Reply::Parts(self.parts(*upload, *from, (*most).min(PAGE_MAX))?))
            }
            Op::Complete { name, upload, parts, etag, checksum, condition } => {
                self.buckets.get(name.bucket)?;
                let whole = Whole { parts, etag: *etag, checksum: checksum.as_ref() };
                self.complete(name, *upload, &whole, condition).map(Reply::Stored)
            }
            Op::Abort { name, upload } => done(self.abort(name, *upload)),
            Op::Buckets { owner, prefix, after, most } => {
                Ok(Reply::Buckets(self.buckets.list(owner.as_deref(), prefix, after, *most)))
            }
            Op::CreateBucket { name, owner, is_lockable } => {
                done(self.create_bucket(name, owner, *is_lockable))
            }
            Op::DeleteBucket { bucket, with_objects } => done(self.delete_bucket(*bucket, *with_objects)),
            Op::SetBucket { bucket, setting } => done(self.set_bucket(*bucket, setting)),
            Op::AccessKeys { user, after } => {
                Ok(Reply::AccessKeys(self.access_keys(user.as_deref(), after)?))
            }
            Op::AddAccessKey(key) => done(self.add_access_key(key)),
            Op::RemoveAccessKey(id) => done(self.remove_access_key(id)),
            Op::Usage => Ok(Reply::Usage(self.buckets.total)),
            Op::Free { generation, ranges } => done(self.free_leaked(*generation, ranges)),
            Op::Reserve { reservation, len } => {
                Ok(Reply::Reserved { address: self.reserve(*reservation, *len)?, mark: self.mark() })
            }
            Op::Renew(reservations) => {
                Ok(Reply::Renewed { lost: self.renew(reservations), mark: self.mark() })
            }
            Op::Abandon(extent) => done(self.abandon(*extent)),
            Op::IsIntact { name, number, mark } => done(self.require_intact(name, *number, *mark)),
        }
    }
}
