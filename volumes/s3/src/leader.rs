//! A store's part in the turns of [`volume::Leader`]: the order of calls, their repetitions, and the pace of background work.
//!
//! Calls that change nothing get every other turn to themselves, so that they need not wait for the commit of others.
//!
//! The invariants, besides the driver's:
//!
//! - Every turn with changes ends with a commit, and reads come first in a turn. So reads see only what is durable.
//! - An operation checks everything before it writes, so one that is refused needs no rollback.
//! - The clock is advanced before anything is dated or expired by it.

use crate::buckets::Buckets;
use crate::copies::BYTES_PER_PIECE_MIN;
use crate::encryption::read_store_keys;
use crate::objects::Governance;
use crate::replay::{is_idempotent, stored_reply};
use crate::rows::Columns;
use crate::state::{KEEP_DELETED_MS_MAX, Outcome, State, StoreConfig};
use crate::uploads::Manifest;
use crate::{Bug, CONTENTS};
use placement::losses::Ledger;
use reactor::Mono;
use reactor::invariant::holds;
use s3_protocol::{Answer, Call, Error, ListDetail, ListQuery, Op, PAGE_MAX, PartCopy, Reply, Usage};
use std::collections::VecDeque;
use volume::lost::Losses;
use volume::{
    Contents, Database, DriverBug, Fault, Limits, Now, OpError, Outbox, Replies, ReplyTo, Result, Space,
    Steps, TurnScope, VolumeIdentity, VolumeKind, claim_volume,
};

/// What the reads of one turn may cost, and what its changes may.
const TURN_COST_MAX: usize = 1024;
/// A call costs one unit, and one more for every so many rows that it may read.
const ROWS_PER_COST_UNIT: usize = 10;
/// The pause between two steps of background work, which leaves the calls most of the time.
const STEP_PAUSE_MS: u64 = 10;
/// The pause after a step that has left no work.
const IDLE_PAUSE_MS: u64 = 1_000;

/// The leader of a store. The wall time that it is given must be the cluster's date.
pub type Leader = volume::Leader<StoreVolume>;

/// A call, and where its answer goes.
#[derive(Clone, Debug)]
pub struct Request {
    pub reply_to: ReplyTo,
    pub call: Call,
}

/// A store's totals, for status and metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StoreStats {
    pub usage: Usage,
    pub buckets: u64,
    /// What the store's quota and its pool still allow, if that is known.
    pub free_bytes: Option<u64>,
    /// The data that waits to be discarded.
    pub garbage_bytes: u64,
}

/// A store's state, and the calls that wait for it.
pub struct StoreVolume {
    state: State,
    reads: VecDeque<Request>,
    changes: VecDeque<Request>,
    last_scope: TurnScope,
    background_work_at: Mono,
}

impl VolumeKind for StoreVolume {
    type Request = Request;
    type Answer = Answer;
    type Config = StoreConfig;

    const CONTENTS: Contents = CONTENTS;
    const KEEP_GARBAGE_MS_MAX: u64 = KEEP_DELETED_MS_MAX;

    fn new(db: Database, identity: VolumeIdentity, config: StoreConfig, now: Now) -> Result<Self> {
        // Only the check reads the snapshots of a store, and it needs no leader.
        holds(identity.snapshot.is_none());

        Ok(Self {
            state: State::new(db, identity, config, now),
            reads: VecDeque::new(),
            changes: VecDeque::new(),
            last_scope: TurnScope::Full,
            background_work_at: Mono(0),
        })
    }

    fn take_over(&mut self) -> Result<bool> {
        let state = &mut self.state;
        state.buckets = Buckets::load(&state.db)?;
        state.losses = Losses::load(&state.db)?;
        state.step(State::load_leases)?;
        state.step(State::store_bucket_names)?;

        let claim = state.step(|state| {
            state.load()?;
            let has_new_identity = claim_volume(&state.db, &state.identity)?;
            if has_new_identity {
                state.end_all_leases()?;
            }
            Ok(())
        })?;
        Ok(claim.is_some())
    }

    fn limits(&self) -> &Limits {
        &self.state.config.limits
    }

    fn storage(&self) -> (&Database, &Space) {
        (&self.state.db, &self.state.space)
    }

    fn storage_mut(&mut self) -> (&mut Database, &mut Space) {
        (&mut self.state.db, &mut self.state.space)
    }

    fn set_config(&mut self, config: StoreConfig) {
        self.state.config = config;
    }

    fn prepare_for_loss(&mut self, _: &Ledger) -> Result {
        self.state.end_all_leases()
    }

    fn has_bug(&self, bug: DriverBug) -> bool {
        self.state.config.planted.has(bug.into())
    }

    fn keep_garbage_ms(&self) -> u64 {
        self.state.keep_deleted_ms()
    }

    fn enqueue(&mut self, request: Request) {
        if request.call.op.is_write() {
            self.changes.push_back(request);
        } else {
            self.reads.push_back(request);
        }
    }

    fn forget(&mut self, connection: u64) {
        for queue in [&mut self.reads, &mut self.changes] {
            queue.retain(|request| request.reply_to.connection != connection);
        }
    }

    fn backlog(&self) -> usize {
        self.reads.len() + self.changes.len()
    }

    /// The tick needs no turn of its own, because background work is due as often.
    fn due(&self, _tick_at: Mono) -> Mono {
        if self.backlog() > 0 { Mono(0) } else { self.background_work_at }
    }

    fn begin_turn(&mut self, now: Now, _tick_at: Mono) {
        self.state.now = now;
    }

    fn serve_reads(&mut self, outbox: &mut Outbox<Answer>) -> Result<TurnScope> {
        let is_turn_of_reads = !self.reads.is_empty() && self.last_scope == TurnScope::Full;
        self.last_scope = if is_turn_of_reads { TurnScope::ReadsOnly } else { TurnScope::Full };

        self.state.db.begin()?;
        serve_queue(&mut self.state, &mut self.reads, outbox)?;

        if self.state.config.planted.has(Bug::ReplyBeforeCommit) {
            return Ok(self.last_scope);
        }
        if is_turn_of_reads {
            // These answers leave without a commit, so all that they tell of has to be durable.
            holds(!self.state.db.is_dirty());
        }
        Ok(self.last_scope)
    }

    fn apply(&mut self, outbox: &mut Outbox<Answer>) -> Result {
        if outbox.write_fault.is_none() {
            self.state.advance_clock()?;
        }
        serve_queue(&mut self.state, &mut self.changes, outbox)?;

        // A store's leader writes no data, so only discards complete.
        let other_completion = self.state.space.next_completion(&self.state.db)?;
        holds(other_completion.is_none());
        Ok(())
    }

    fn tick(&mut self, _: &Replies) -> Result {
        self.state.end_expired_leases()
    }

    fn do_background_work(&mut self) -> Result {
        let now = self.state.now.mono;
        if now >= self.background_work_at {
            let has_more = !self.state.db.is_read_only() && self.state.run_background_step()?;
            self.background_work_at = now.plus_ms(if has_more { STEP_PAUSE_MS } else { IDLE_PAUSE_MS });
        }
        Ok(())
    }

    fn decide_commit(&mut self, outbox: &Outbox<Answer>) -> bool {
        if self.state.config.planted.has(Bug::ReplyBeforeCommit) {
            return !outbox.has_answers();
        }
        true
    }

    fn before_commit(&mut self) -> Result {
        self.state.buckets.flush(&self.state.db)
    }
}

impl StoreVolume {
    /// The date at which the store needs a leader even without a call, in milliseconds. It is 0 while there is work.
    pub fn work_due_ms(&self) -> Result<u64> {
        if self.state.space.garbage_bytes() > 0 { Ok(0) } else { self.state.work_due_ms() }
    }

    pub fn stats(&self) -> StoreStats {
        let limits = self.state.config.limits;
        let usage = self.state.buckets.total;
        let quota_left = limits.bytes.map(|quota| quota.saturating_sub(usage.bytes));

        StoreStats {
            usage,
            buckets: self.state.buckets.count() as u64,
            free_bytes: [quota_left, limits.pool_free_bytes].into_iter().flatten().min(),
            garbage_bytes: self.state.space.garbage_bytes(),
        }
    }
}

fn cost(op: &Op) -> usize {
    let rows = match op {
        Op::List(ListQuery { limit: most, .. })
        | Op::ListDetailed(ListQuery { limit: most, .. }, _)
        | Op::Parts { limit: most, .. }
        | Op::Buckets { limit: most, .. } => (*most).min(PAGE_MAX) as usize,
        Op::Complete { parts, .. } => parts.len(),
        Op::Copy { source, .. } | Op::CopyPart { copy: PartCopy { source, .. }, .. } => {
            (source.size / BYTES_PER_PIECE_MIN) as usize
        }
        _ => 0,
    };
    1 + rows / ROWS_PER_COST_UNIT
}

/// Answers as many calls of a queue as one turn has time for.
fn serve_queue(state: &mut State, queue: &mut VecDeque<Request>, outbox: &mut Outbox<Answer>) -> Result {
    let mut requests = Vec::new();
    let mut spent = 0;
    while spent < TURN_COST_MAX
        && let Some(request) = queue.pop_front()
    {
        spent += cost(&request.call.op);
        requests.push(request);
    }

    let answers = outbox
        .step_each(state, &requests, |state, outbox, request| state.execute_once(&request.call, outbox))?;
    for (request, answer) in requests.iter().zip(answers) {
        outbox.push(request.reply_to, answer.unwrap_or(Err(Error::Io)));
    }
    Ok(())
}

impl State {
    /// Executes a call, unless it is a change that has been made before.
    fn execute_once(&mut self, call: &Call, outbox: &mut Outbox<Answer>) -> Result<Answer> {
        let knows_all_replies = outbox.knows_all_replies();
        let replies = &mut outbox.replies;
        if !call.op.is_write() {
            return OpError::into_answer(self.dispatch(&call.op));
        }
        if let Some(stored) = replies.get(&call.idempotency_key) {
            return self.replay(&call.op, stored).map(Ok);
        }
        // A renewal changes no row.
        if let Some(fault) = outbox.write_fault
            && !matches!(call.op, Op::Renew(_))
        {
            return Ok(Err(if fault == Fault::NoSpace { Error::NoSpace } else { Error::Io }));
        }
        if !knows_all_replies && !is_idempotent(&call.op) {
            return Ok(Err(Error::Io));
        }

        let answer = OpError::into_answer(self.dispatch(&call.op))?;
        if let Ok(reply) = &answer
            && let Some(stored) = stored_reply(&call.op, reply)
        {
            replies.insert(&self.db, call.idempotency_key, stored)?;
        }
        Ok(answer)
    }

    fn dispatch(&mut self, op: &Op) -> Outcome<Reply> {
        let reply = match op {
            Op::Begin(begin) => Reply::Begun(Box::new(self.begin(begin)?)),
            Op::List(listing) => Reply::Page(self.list(listing, Columns::WithoutDetails)?.page),
            Op::ListDetailed(listing, ListDetail::StorageClass) => {
                Reply::DetailedPage(self.list(listing, Columns::StorageClass)?)
            }
            Op::ListDetailed(listing, ListDetail::All) => {
                Reply::DetailedPage(self.list(listing, Columns::All)?)
            }
            Op::Put { name, data, details, condition } => {
                Reply::Stored(self.put(name, data, details, condition)?)
            }
            Op::Copy { source, name, details, checksum, condition } => {
                Reply::Stored(self.copy(source, name, details, checksum.as_ref(), condition)?)
            }
            Op::Delete { name, version, condition, bypasses_governance } => {
                let governance = Governance::bypassed_if(*bypasses_governance);
                Reply::Deleted(self.delete(name, *version, condition, governance)?)
            }
            Op::Change { name, version, change } => Reply::Stored(self.change(name, *version, change)?),

            Op::CreateUpload { name, details, checksum } => {
                Reply::Upload(self.create_upload(name, details, checksum.as_ref())?)
            }
            Op::PutPart { name, upload, number, data } => {
                self.put_part(name, *upload, *number, data)?;
                Reply::Done
            }
            Op::CopyPart { name, upload, number, copy } => {
                self.copy_part(name, *upload, *number, copy)?;
                Reply::Done
            }
            Op::Parts { upload, from, limit: most } => {
                Reply::Parts(self.parts(*upload, *from, (*most).min(PAGE_MAX))?)
            }
            Op::Complete { name, upload, parts, etag, checksum, condition } => {
                let manifest = Manifest { parts, etag: *etag, checksum: checksum.as_ref() };
                Reply::Stored(self.complete(name, *upload, &manifest, condition)?)
            }
            Op::Abort { name, upload } => {
                self.abort(name, *upload)?;
                Reply::Done
            }

            Op::Buckets { owner, prefix, after, limit: most } => {
                self.buckets.require_all()?;
                Reply::Buckets(self.buckets.list(owner.as_deref(), prefix, after, *most))
            }
            Op::CreateBucket { name, owner, is_lockable } => {
                self.create_bucket(name, owner, *is_lockable)?;
                Reply::Done
            }
            Op::DeleteBucket { bucket, with_objects } => {
                if !with_objects {
                    self.require_empty_bucket(*bucket)?;
                }
                self.delete_bucket(*bucket)?;
                Reply::Done
            }
            Op::SetBucket { bucket, setting } => {
                self.set_bucket(*bucket, setting)?;
                Reply::Done
            }
            Op::Usage => Reply::Usage(self.buckets.total),

            Op::AccessKeys { user, after } => Reply::AccessKeys(self.access_keys(user.as_deref(), after)?),
            Op::AddAccessKey(key) => {
                self.add_access_key(key)?;
                Reply::Done
            }
            Op::RemoveAccessKey(id) => {
                self.remove_access_key(id)?;
                Reply::Done
            }
            Op::StoreKeys(selection) => Reply::StoreKeys(read_store_keys(&self.db, *selection)?),
            Op::FormerMasterKeys => Reply::MasterKeys(self.former_master_keys()?),
            Op::SetStoreKeys(keys) => {
                self.set_store_keys(keys)?;
                Reply::Done
            }

            Op::Reserve { reservation, len } => {
                Reply::Reserved { address: self.reserve(*reservation, *len)?, mark: self.mark() }
            }
            Op::Renew(reservations) => Reply::Renewed { lost: self.renew(reservations), mark: self.mark() },
            Op::Abandon(extent) => {
                self.abandon(*extent)?;
                Reply::Done
            }
            Op::Free { generation, ranges } => {
                self.free_leaked(*generation, ranges)?;
                Reply::Done
            }
            Op::IsIntact { name, number, mark } => {
                self.require_intact(name, *number, *mark)?;
                Reply::Done
            }
        };
        Ok(reply)
    }
}
