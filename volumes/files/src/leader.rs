//! A file system's part in the turns of [`volume::Leader`]: the order of requests, their repetitions, and when to commit.
//!
//! What a crash may lose does not wait for a commit: the times of a file that is being overwritten, who has a file open, the
//! progress of work in the background, and `volatile` changes. The transaction then stays open for a moment.
//!
//! The invariants, besides the driver's:
//!
//! - Every other change sets `State::must_commit`, and no turn ends while that is set.
//! - A change that is refused, or meets a lost page, leaves nothing behind.
//! - The changes of one file's data start in the order of their arrival, and its writes finish in the order of their start.
//! - A write counts in the extents and in the size only when its data is durable.
//! - No file changes, or is read, against another gateway's lease: see `coherence` and `holders`.
//! - No change of an evicted client begins, and no lock is granted before those in flight have ended.

mod buffers;
mod coherence;
mod holders;
mod order;
mod volatile;

use self::buffers::BufferRecalls;
use self::holders::Grace;
use self::order::Waiting;
use crate::acl::use_plain_modes;
use crate::data::{InFlightWrite, WriteOrigin, error_of};
use crate::delegations::{DelegationWaits, Delegations, conflicts_with_delegations};
use crate::evictions::LostChange;
use crate::inode::{NO_TREE, is_root};
use crate::leases::Leases;
use crate::quota::AccountKey;
use crate::recall::Recalls;
use crate::replay::{self, StoredReply};
use crate::space_grants::Entitlement;
use crate::state::{FileSystemConfig, NEXT_INODE, Outcome, Progress, State};
use crate::{Bug, CONTENTS};
use files_protocol::{
    Answer, Body, Call, Error, Handle, IdempotencyKey, LockKind, MAP_VALID_MS, Op, Reply, SpaceUsage,
};
use placement::losses::Ledger;
use reactor::Mono;
use reactor::invariant::OrBug;
use std::collections::{BTreeSet, VecDeque};
use volume::{
    Contents, Database, DriverBug, Fault, Io, Limits, Now, OpError, Outbox, Replies, ReplyTo, Result, Steps,
    VolumeIdentity, VolumeKind, claim_volume, require,
};

const TURN_REQUESTS_MAX: usize = 512;
/// How many inode numbers are reserved at once.
const INODES_AHEAD: u64 = 2 * TURN_REQUESTS_MAX as u64;
/// How long a transaction stays open that nobody waits for.
const LAZY_COMMIT_MS: u64 = 100;

/// The leader of a file system.
pub type Leader = volume::Leader<FileSystemVolume>;

/// A call, and where it comes from.
#[derive(Clone, Debug)]
pub struct Request {
    pub reply_to: ReplyTo,
    /// The session of the gateway that brings the call.
    pub gateway: u64,
    pub call: Call,
}

struct QueuedRequest {
    request: Request,
    /// Its operation has come in an `Op::Flush`.
    is_flush: bool,
}

/// A file system's state, and the requests that wait for it.
pub struct FileSystemVolume {
    state: State,
    recalls: Recalls,
    leases: Leases,
    delegation_waits: DelegationWaits,
    grace: Option<Grace>,
    buffer_recalls: BufferRecalls,
    /// The connections on which a replay without a client has been refused.
    ended_replays: BTreeSet<u64>,
    /// The open transaction has changes that have been answered.
    has_volatile_changes: bool,
    /// See [`FileSystemConfig::is_closed`].
    is_closed: bool,
    /// The requests that have to be tried again, followed by the new ones.
    queue: VecDeque<QueuedRequest>,
    /// There is work that needs no completion, so the next turn is due at once.
    is_runnable: bool,
    /// The data to be written at the end of this turn, each piece with the tag of its write.
    unsent: Vec<(Io, u64)>,
    last_write_tag: u64,
    /// The stored bound of `State::next_inode`, at which the next leader continues.
    inodes_reserved_below: u64,
    /// That bound as of the last commit.
    inodes_durable_below: u64,
    lazy_commit_at: Option<Mono>,
}

impl VolumeKind for FileSystemVolume {
    type Request = Request;
    type Answer = Answer;
    type Config = FileSystemConfig;

    const CONTENTS: Contents = CONTENTS;
    const KEEP_GARBAGE_MS_MAX: u64 = MAP_VALID_MS * 5 / 4;

    fn new(db: Database, identity: VolumeIdentity, config: FileSystemConfig, now: Now) -> Result<Self> {
        let mut state = State::new(db, identity, config, now)?;
        state.load_retained()?;

        let mut buffer_recalls = BufferRecalls::default();
        buffer_recalls.requested = config.flush_request;

        Ok(Self {
            inodes_reserved_below: state.next_inode,
            inodes_durable_below: state.next_inode,
            state,
            recalls: Recalls::default(),
            leases: Leases::new(config.holder_leases_max),
            delegation_waits: DelegationWaits::default(),
            grace: None,
            buffer_recalls,
            ended_replays: BTreeSet::new(),
            has_volatile_changes: false,
            is_closed: config.is_closed,
            queue: VecDeque::new(),
            is_runnable: false,
            unsent: Vec::new(),
            last_write_tag: 0,
            lazy_commit_at: None,
        })
    }

    fn take_over(&mut self) -> Result<bool> {
        let state = &mut self.state;
        let has_leases = state.step(State::load_leases)?.is_some();
        state.step(|state| state.remove_orphaned_shares())?;

        let last_hold = state.db.attempt(|| volume::last_hold(&state.db))?.flatten();
        state.step(|state| state.load_silences(last_hold))?;
        let claim = state.step(|state| {
            let has_new_identity = claim_volume(&state.db, &state.identity)?;
            if has_new_identity {
                state.evict_all()?;
                state.db.attempt(|| state.forget_evictions())?;
            }
            Ok(has_new_identity)
        })?;

        // The schema creates the root without times.
        let now = state.next_timestamp();
        let sql = "UPDATE inodes SET atime = ?1, mtime = ?1, ctime = ?1 WHERE id = 1 AND ctime = 0";
        state.step(|state| state.db.execute(sql, [now.0]))?;

        state.step(|state| state.recover_hot_files(now))?;
        self.load_holders(claim == Some(true), last_hold)?;
        Ok(has_leases && claim.is_some())
    }

    fn limits(&self) -> &Limits {
        &self.state.limits
    }

    fn storage(&self) -> (&Database, &volume::Space) {
        (&self.state.db, &self.state.space)
    }

    fn storage_mut(&mut self) -> (&mut Database, &mut volume::Space) {
        (&mut self.state.db, &mut self.state.space)
    }

    fn set_config(&mut self, config: FileSystemConfig) {
        self.set_limits(config.limits);
        self.state.planted = config.planted;
        self.state.keep_expired_ms = config.keep_expired_ms();
        self.is_closed = config.is_closed;

        if config.flush_request > self.buffer_recalls.requested {
            self.buffer_recalls.requested = config.flush_request;
            self.is_runnable = true;
        }
    }

    fn prepare_for_loss(&mut self, ledger: &Ledger) -> Result {
        self.state.prepare_for_loss(ledger)
    }

    fn set_ledger(&mut self, ledger: Ledger) {
        self.state.ledger = ledger;
    }

    fn has_bug(&self, bug: DriverBug) -> bool {
        self.state.planted.has(bug.into())
    }

    fn enqueue(&mut self, mut request: Request) {
        let is_flush = matches!(request.call.op, Op::Flush(_));
        request.call.op = request.call.op.into_plain();
        self.queue.push_back(QueuedRequest { request, is_flush });
        self.is_runnable = true;
    }

    fn forget(&mut self, connection: u64) {
        self.queue.retain(|queued| queued.request.reply_to.connection != connection);
        self.ended_replays.remove(&connection);
        self.leases.disconnect(connection);
    }

    fn backlog(&self) -> usize {
        self.queue.len() + self.state.writes.len()
    }

    fn due(&self, tick_at: Mono) -> Mono {
        if self.is_runnable || self.state.has_background_work {
            return Mono(0);
        }

        let grace_end = self.grace.as_ref().and_then(|grace| grace.end);
        let deadlines = [
            self.lazy_commit_at,
            self.leases.due(),
            grace_end,
            self.state.deferred_opens.due,
            self.state.lock_queue.due(),
        ];
        deadlines.into_iter().flatten().fold(tick_at, Mono::min)
    }

    fn begin_turn(&mut self, now: Now, tick_at: Mono) {
        // The last turn's answers may have left, so none may still wait for a commit.
        self.state.holds(!self.state.must_commit);

        // This comes before any lease is renewed, or that one would get the time twice.
        let unheard_since = if self.is_closed { self.state.now.mono } else { tick_at };
        if now.mono > unheard_since {
            self.state.discount_silence(now.mono.since(unheard_since));
        }
        self.state.now = now;
        self.state.changed.get_mut().clear();
        self.leases.begin_turn(now.mono, self.state.planted);
    }

    fn apply(&mut self, outbox: &mut Outbox<Answer>) -> Result {
        while let Some(completion) = self.state.space.next_completion(&self.state.db)? {
            if let Some(write) = self.state.writes.get_mut(&completion.tag) {
                write.pieces_left = write.pieces_left.checked_sub(1).or_bug().unwrap_or(0);
                write.fault = write.fault.or(completion.result.err());
            }
        }
        self.finish_writes(outbox)?;

        self.reserve_inode_numbers()?;
        self.serve_queue(outbox)?;
        if self.state.has_outdated_silences {
            self.state.store_silences()?;
        }
        self.maintain_holders(outbox)?;
        self.advance_buffer_recalls();
        Ok(())
    }

    fn tick(&mut self, replies: &Replies) -> Result {
        self.state.evict_expired()?;
        self.end_abandoned_lapses()?;
        self.state.step(State::unmark_idle_hot_files)?;
        self.recalls.tick(replies);
        self.delegation_waits.tick(self.state.now.mono);
        Ok(())
    }

    fn do_background_work(&mut self) -> Result {
        self.state.store_due_opens()?;
        for request in self.state.wake_lock_waiters()? {
            self.enqueue(request);
        }

        let state = &mut self.state;
        if state.db.is_read_only() {
            state.has_background_work = false;
            return Ok(());
        }

        if state.has_background_work {
            // A step sets the flag itself when it creates work for another.
            state.has_background_work = false;
            let has_deletions = state.free_pending_deletion()?;
            let has_opens = state.close_files_of_evicted()?;
            let has_retagging = state.step(State::continue_retagging)?;
            state.is_retagging_stuck = has_retagging.is_none();
            state.has_background_work |= has_deletions || has_opens || has_retagging == Some(true);
        }
        if !state.has_background_work {
            state.stuck_deletion = 0;
            state.stuck_client = 0;
        }

        if !state.is_snapshot() {
            self.is_runnable |= state.release_expired()?;
        }
        Ok(())
    }

    fn must_commit_before_writes(&self) -> bool {
        if self.state.planted.has(Bug::WriteBeforeReservation) {
            return false;
        }
        self.state.has_uncommitted_reservation
    }

    fn submit_writes(&mut self) {
        self.state.holds(!self.state.has_uncommitted_reservation);
        for (io, tag) in self.unsent.drain(..) {
            self.state.db.submit(io, tag);
        }
    }

    fn decide_commit(&mut self, _: &Outbox<Answer>) -> bool {
        let mut is_urgent = self.state.must_commit;
        if self.state.planted.has(Bug::ReplyBeforeCommit) {
            is_urgent = false;
        }
        if is_urgent {
            return true;
        }
        if !self.state.db.is_dirty() {
            return false;
        }

        let now = self.state.now.mono;
        let commit_at = *self.lazy_commit_at.get_or_insert(now.plus_ms(LAZY_COMMIT_MS));
        commit_at <= now
    }

    fn after_commit(&mut self) {
        self.state.must_commit = false;
        self.state.has_uncommitted_reservation = false;
        self.state.has_uncommitted_unmark = false;
        self.has_volatile_changes = false;
        self.inodes_durable_below = self.inodes_reserved_below;
        self.lazy_commit_at = None;
    }
}

impl Steps for FileSystemVolume {
    fn storage(&mut self) -> (&mut Database, &mut volume::Space) {
        self.state.storage()
    }

    fn settle(&mut self, settlement: volume::Settlement) {
        self.state.settle(settlement);
    }
}

impl FileSystemVolume {
    /// What the whole file system holds, and can still take. All is 0 if its account is on a lost page.
    pub fn space(&self) -> Result<SpaceUsage> {
        Ok(self.state.db.attempt(|| self.state.space_of(NO_TREE))?.unwrap_or_default())
    }

    /// The last [`flush_request`](FileSystemConfig::flush_request) that is complete: all that programs had written before it is
    /// committed, unless their mount does not answer.
    pub fn flushed(&self) -> u64 {
        self.buffer_recalls.completed
    }

    /// The last of those requests that a mount has not answered.
    pub fn partly_flushed(&self) -> Option<u64> {
        self.buffer_recalls.partial
    }

    /// The number of clients that have a lease.
    pub fn client_count(&self) -> u64 {
        self.state.leases.len() as u64
    }

    /// The number of removed files that are still to be deleted.
    pub fn retained_count(&self) -> u64 {
        self.state.retention.expiring() as u64
    }

    /// The number of cache leases.
    pub fn lease_count(&self) -> u64 {
        self.leases.count() as u64
    }

    pub fn lock_count(&self) -> u64 {
        self.state.leases.values().map(|lease| lease.locks).sum()
    }

    /// The writes of one file finish in the order of their start, so that it never grows past bytes that are still to come.
    fn finish_writes(&mut self, outbox: &mut Outbox<Answer>) -> Result {
        let mut busy_files = BTreeSet::new();
        let mut finished_tags = Vec::new();
        for (tag, write) in &self.state.writes {
            if write.pieces_left > 0 {
                busy_files.insert(write.file.id);
            }
            if self.state.planted.has(Bug::CommitBeforeData) {
                busy_files.clear();
            }
            if !busy_files.contains(&write.file.id) {
                finished_tags.push(*tag);
            }
        }

        let answers = outbox.step_each(self, &finished_tags, |volume, outbox, tag| {
            let Some(write) = volume.state.writes.get(tag).cloned().or_bug() else {
                return Ok(Err(Error::Io));
            };
            let answer = volume.finish_write(&write, &mut outbox.replies);
            if answer.is_err() {
                volume.state.fail_appends(write.file.id, Fault::Damaged);
            }
            answer
        })?;

        for (tag, answer) in finished_tags.iter().zip(answers) {
            let Some(InFlightWrite { reply_to, origin, file, .. }) = self.state.writes.remove(tag) else {
                continue;
            };
            let answer = answer.unwrap_or(Err(Error::Io));
            if let Err(error) = answer
                && origin.replayed.is_some()
            {
                let WriteOrigin { gateway, client, .. } = origin;
                self.end_replays(
                    reply_to,
                    &LostChange { gateway, client, inode: file.id, name: None, error },
                )?;
            }
            outbox.push(reply_to, answer);
        }
        Ok(())
    }

    fn finish_write(&mut self, write: &InFlightWrite, replies: &mut Replies) -> Result<Answer> {
        let origin = write.origin;
        self.state.must_commit |= origin.replayed.is_some();
        let may_be_volatile = !self.state.must_commit && write.key.is_some();

        self.state.changed.get_mut().clear();
        self.state.replayed = origin.replayed;
        let outcome = self.state.finish_write(write);
        self.state.replayed = None;

        let mut answer = OpError::into_answer(outcome)?;
        if let Ok(reply) = &mut answer {
            self.record(replies, write.key, reply)?;
            if write.is_kernel_checked {
                self.complete_for_cache(origin.gateway, reply, may_be_volatile, replies)?;
            } else {
                use_plain_modes(reply);
            }
        }
        Ok(answer)
    }

    /// Adds to the reply of the request that has just been executed what a gateway needs if it caches.
    fn complete_for_cache(
        &mut self,
        gateway: u64,
        reply: &mut Reply,
        may_be_volatile: bool,
        replies: &Replies,
    ) -> Result {
        if !self.leases.is_cache(gateway) {
            return Ok(());
        }

        if reply.before.is_some() {
            let receipt = if may_be_volatile { self.make_volatile(gateway, reply, replies) } else { None };
            self.describe_change(gateway, reply, receipt);
        }
        self.attach_grants(gateway, reply)
    }

    /// Ends the step of a request that has succeeded. With a key, the reply is stored for repetitions of the change.
    fn record(&self, replies: &mut Replies, key: Option<IdempotencyKey>, reply: &Reply) -> Result {
        let state = &self.state;
        if reply.before.is_some() {
            // Of all changes only the overwrite of a hot file is answered without a commit.
            state.holds(state.must_commit || state.hot.contains_key(&reply.attr.handle.inode));
        }

        if let Some(key) = key {
            state.holds(replies.get(&key.0).is_none());
            replies.insert(&state.db, key.0, StoredReply::of(reply).0)?;
        }
        Ok(())
    }

    /// Ensures that the stored bound is above every inode number that this turn can give out.
    fn reserve_inode_numbers(&mut self) -> Result {
        let may_run_out = self.state.next_inode + TURN_REQUESTS_MAX as u64 > self.inodes_reserved_below;
        if may_run_out && !self.state.is_snapshot() && !self.state.db.is_read_only() {
            self.inodes_reserved_below = self.state.next_inode + INODES_AHEAD;
            self.state.db.set(NEXT_INODE, self.inodes_reserved_below)?;
        }
        Ok(())
    }

    fn serve_queue(&mut self, outbox: &mut Outbox<Answer>) -> Result {
        let mut deferred = VecDeque::new();
        let mut served = 0;
        self.is_runnable = false;

        let mut waiting = Waiting::default();
        for write in self.state.writes.values().filter(|write| write.origin.replayed.is_some()) {
            waiting.add_replay(write.origin.gateway);
        }

        while let Some(mut queued) = self.queue.pop_front() {
            queued.request.call.credentials.idempotency_key =
                self.idempotency_key(&queued.request, &outbox.replies);
            let is_turn_full = served == TURN_REQUESTS_MAX;
            self.is_runnable |= is_turn_full;

            if !is_turn_full && !waiting.holds_up(&queued) && self.serve(&queued, &mut waiting, outbox)? {
                served += 1;
            } else {
                waiting.add(&queued);
                deferred.push_back(queued);
            }
        }

        self.queue = deferred;
        Ok(())
    }

    /// Returns false if the request has to be tried again.
    fn serve(
        &mut self,
        queued: &QueuedRequest,
        waiting: &mut Waiting,
        outbox: &mut Outbox<Answer>,
    ) -> Result<bool> {
        self.track_uncached(&queued.request)?;

        let Request { reply_to, gateway, ref call } = queued.request;
        let key = call.credentials.idempotency_key;
        let may_be_volatile = !self.state.must_commit && key.is_some() && call.op.may_be_volatile();

        let progress = self.step(|volume| {
            let progress = OpError::into_answer(volume.attempt(queued, waiting, outbox))?;
            if let Ok(Progress::Done(reply)) = &progress {
                volume.record(&mut outbox.replies, key, reply)?;
            }
            Ok(progress)
        })?;

        self.state.entitlement = Entitlement::Free;
        if let Some(account) = self.state.space_grants.contended.take() {
            self.recall_space(account);
            return Ok(false);
        }

        match progress.unwrap_or(Err(Error::Io)) {
            Ok(progress @ (Progress::Blocked | Progress::Partial)) => {
                self.is_runnable |= matches!(progress, Progress::Partial);
                waiting.add_file(call.handle.inode);
                return Ok(false);
            }
            Ok(Progress::AwaitsLeases) => return Ok(false),
            Ok(Progress::Parked) => {}
            Ok(Progress::Writing { mut write, pieces }) => {
                if write.origin.replayed.is_some() {
                    waiting.add_replay(gateway);
                }
                write.origin.gateway = gateway;
                write.origin.client = call.credentials.client;
                self.queue_write(InFlightWrite { reply_to, ..write }, pieces);
            }
            Ok(Progress::Done(mut reply)) if call.credentials.is_kernel_checked && call.op.uses_leases() => {
                self.complete_for_cache(gateway, &mut reply, may_be_volatile, &outbox.replies)?;
                outbox.push(reply_to, Ok(reply));
            }
            Ok(Progress::Done(mut reply) | Progress::Replayed(mut reply)) => {
                let is_unstored = outbox.write_fault.is_some()
                    && call.op.changes_client_state()
                    && !must_be_durable(&call.op);
                if is_unstored && reply.body == Body::None {
                    reply.body = Body::Applied(false);
                }
                if !call.credentials.is_kernel_checked {
                    use_plain_modes(&mut reply);
                }
                outbox.push(reply_to, Ok(reply));
            }
            Err(error) => {
                self.state.has_lacked_space |= matches!(error, Error::NoSpace | Error::Quota);

                // A leader that only reads refuses all changes, and its successor may take them.
                if let Op::Replay { op, .. } = &call.op
                    && outbox.write_fault.is_none()
                {
                    let op: Option<Op> = volume::codec::decode(op);
                    let name = op.as_ref().and_then(Op::changed_name);
                    let client = call.credentials.client;
                    self.end_replays(
                        reply_to,
                        &LostChange { gateway, client, inode: call.handle.inode, name, error },
                    )?;
                }
                outbox.push(reply_to, Err(error));
            }
        }
        Ok(true)
    }

    /// The key under which a request's reply is looked up and stored, if it needs one.
    fn idempotency_key(&self, request: &Request, replies: &Replies) -> Option<IdempotencyKey> {
        let key = request.call.credentials.idempotency_key?;
        if replay::is_idempotent(&request.call.op) {
            return None;
        }
        Some(self.recalls.resolve(replies, key, request.gateway))
    }

    fn delegations(&mut self) -> Delegations<'_> {
        let is_in_grace = self.grace.is_some();
        Delegations {
            state: &mut self.state,
            leases: &mut self.leases,
            waits: &mut self.delegation_waits,
            is_in_grace,
        }
    }

    fn queue_write(&mut self, write: InFlightWrite, pieces: Vec<Io>) {
        self.last_write_tag += 1;
        let tag = self.last_write_tag;
        self.unsent.extend(pieces.into_iter().map(|io| (io, tag)));
        self.state.writes.insert(tag, write);
    }

    /// Refuses the request of a client that is evicted, and renews the lease of any other.
    fn admit(&mut self, request: &Request, replies: &Replies) -> Outcome {
        let Call { credentials, op, .. } = &request.call;
        if self.state.is_snapshot() {
            return require(!op.is_write(), Error::ReadOnly);
        }

        let mut needs_lease = match op {
            Op::Join { .. } | Op::Rejoin(_) => false,
            // An evicted mount still learns which of its changes were kept.
            Op::Replay { .. } => credentials.idempotency_key.is_none_or(|key| replies.get(&key.0).is_none()),
            _ => true,
        };
        if self.state.planted.has(Bug::ServeEvictedClient) && op.changes_files() {
            needs_lease = false;
        }
        if self.state.planted.has(Bug::AdoptForEvictedClient) && matches!(op, Op::Adopt { .. }) {
            needs_lease = false;
        }

        match credentials.client {
            Some(client) if needs_lease => self.state.renew_through(client, request.gateway),
            _ => Ok(()),
        }
    }

    /// Takes a request as far as it can go in this turn.
    fn attempt(
        &mut self,
        queued: &QueuedRequest,
        waiting: &Waiting,
        outbox: &mut Outbox<Answer>,
    ) -> Outcome<Progress> {
        let request = &queued.request;
        self.admit(request, &outbox.replies)?;

        let knows_all_replies = outbox.knows_all_replies();
        let replies = &mut outbox.replies;
        let call = &request.call;
        let gateway = request.gateway;
        let state = &mut self.state;

        if let Some(key) = call.credentials.idempotency_key {
            if state.keys_in_flight().any(|other| other == key) {
                return Ok(Progress::Blocked);
            }
            if let Some(stored) = replies.get(&key.0) {
                // The first answer may have had a receipt, which this one lacks.
                state.must_commit |= self.has_volatile_changes;
                return state.replay(call, StoredReply(stored)).map(Progress::Replayed);
            }
            require(knows_all_replies, Error::Io)?;
        }

        if let Some(fault) = outbox.write_fault {
            require(!must_be_durable(&call.op), error_of(fault))?;
        }

        // The eviction is committed before its rival continues.
        if state.displace_expired(call)? {
            return Ok(Progress::Partial);
        }

        match call.op {
            Op::Cancel(key) => {
                require(knows_all_replies || replies.get(&key.0).is_some(), Error::Io)?;
                state.cancel(replies, call.handle, key)
            }
            Op::AwaitLock(ref lock) => state.await_lock(request, lock),
            Op::Recall(key) => self.recall(replies, call.handle, key, gateway),
            Op::Mount => {
                self.recalls.note_mount(gateway);
                state.execute(call, gateway)
            }
            Op::Evict(client) if is_root(&call.credentials) => {
                // A mount that answers from its cache would not notice that its locks are gone.
                if let Ok(lease) = state.lease(Some(client)) {
                    self.leases.suspend(lease.gateway.cast_unsigned());
                }
                state.execute(call, gateway)
            }
            Op::Lock { .. } if state.has_write_of_evicted() => Ok(Progress::Blocked),
            Op::SetQuota { .. } if is_root(&call.credentials) => {
                self.recall_space(AccountKey::FILE_SYSTEM);
                self.state.execute(call, gateway)
            }

            Op::Subscribe(mode) => self.subscribe(request, mode, waiting.has_change_of(gateway), outbox),
            Op::AwaitRecalls => {
                self.leases.renew(gateway, request.reply_to, state.attr(&state.resolve(call.handle)?))?;
                Ok(Progress::Parked)
            }
            Op::Return(ref inodes) => {
                self.take_back(gateway, inodes);
                self.state.execute(call, gateway)
            }
            Op::Replay { ref receipt, ref op } => self.replay_change(request, receipt, op, replies),
            _ if queued.is_flush => self.flush(call, gateway),

            Op::Buffer => self.grant_buffer(call, gateway),
            Op::Delegate { ctime } => self.delegations().delegate(call, gateway, ctime),
            _ if conflicts_with_delegations(&call.op) => {
                self.delegations().execute_conflicting(call, gateway)
            }

            _ if !call.op.uses_leases() => state.execute(call, gateway),
            _ if self.grace.is_some() => Ok(Progress::AwaitsLeases),
            _ => self.execute_among_leases(call, gateway),
        }
    }

    fn recall(
        &mut self,
        replies: &Replies,
        handle: Handle,
        key: IdempotencyKey,
        gateway: u64,
    ) -> Outcome<Progress> {
        if self.state.keys_in_flight().any(|other| other.prefix() == key.prefix()) {
            return Ok(Progress::Blocked);
        }

        let file = self.state.resolve(handle)?;
        let recalled = self.recalls.recall(replies, key, gateway);
        Ok(Progress::Done(self.state.reply(&file, Body::Recalled(recalled))))
    }
}

/// Whether a leader that only reads refuses an operation. Clients may join it, open and close files, and release locks.
fn must_be_durable(op: &Op) -> bool {
    match op {
        Op::Lock { lock, reclaim } => !reclaim && lock.kind != LockKind::None,
        Op::AddShare(share) => share.deny != 0,
        _ => op.is_write(),
    }
}
