//! The driver of a volume's leader. It works in turns: each applies completions and requests in one transaction, does a step of
//! background work, commits, and only then releases the answers. A [`VolumeKind`] supplies what the requests mean.
//!
//! # Invariants
//!
//! These hold for every kind:
//!
//! - An answer leaves only after the commit that it depends on, and only while the hold on the image is sure to last.
//! - The reply to a change is stored in the transaction that makes it, so that a repetition is answered and not applied.
//! - Data is written only to addresses whose reservation is durable.
//! - Garbage is discarded only after its row is durable, and after readers have had their time.
//! - Each request and each piece of background work is a [step](crate::Steps), so a lost page fails only what needs it.

use crate::disk::OpenMode;
use crate::disk::spares::Renewal;
use crate::growth::Growth;
use crate::{
    Contents, Database, Device, Error, Fault, Limits, Now, Replies, ReplyTo, Result, Space, VolumeIdentity,
};
use placement::losses::Ledger;
use reactor::Mono;
use reactor::invariant::holds;

/// The interval of [`VolumeKind::tick`].
const TICK_MS: u64 = 1_000;
/// The interval at which lost pages that are still asked for are read again.
const RETRY_MS: u64 = 10_000;

/// The state and the operations of one kind of volume. The methods from `begin_turn` on stand in the order in which a turn calls them.
pub trait VolumeKind: Sized {
    type Request;
    type Answer;
    /// The settings that may change while the leader runs.
    type Config: Default;

    const CONTENTS: Contents;
    /// The upper bound of `keep_garbage_ms`.
    const KEEP_GARBAGE_MS_MAX: u64;

    /// Builds the state without changing the database. For a snapshot nothing else precedes the first turn.
    fn new(db: Database, identity: VolumeIdentity, config: Self::Config, now: Now) -> Result<Self>;

    /// Recovers what the last leader has left and calls [`claim_volume`](crate::claim_volume), within the first transaction.
    /// Returns false if something is lost without which the volume can be read, but not changed.
    fn take_over(&mut self) -> Result<bool>;

    fn limits(&self) -> &Limits;

    fn storage(&self) -> (&Database, &Space);

    fn storage_mut(&mut self) -> (&mut Database, &mut Space);

    fn set_config(&mut self, config: Self::Config);

    /// Ends the reservations of gateways, because the ledger has a new loss and will suspect their addresses.
    fn prepare_for_loss(&mut self, ledger: &Ledger) -> Result;

    /// Takes the addresses that must not be written any more.
    fn set_ledger(&mut self, _ledger: Ledger) {}

    fn has_bug(&self, bug: DriverBug) -> bool;

    /// How long committed garbage stays for the readers who still have its addresses. It may change at any time.
    fn keep_garbage_ms(&self) -> u64 {
        Self::KEEP_GARBAGE_MS_MAX
    }

    fn enqueue(&mut self, request: Self::Request);

    /// Drops the queued requests of a connection.
    fn forget(&mut self, connection: u64);

    /// The number of requests that are queued or in flight.
    fn backlog(&self) -> usize;

    /// When the kind needs its next turn, given the time of the next tick.
    fn due(&self, tick_at: Mono) -> Mono;

    /// Takes the time of the turn. If that is past `tick_at`, the leader has been stalled for the difference.
    fn begin_turn(&mut self, now: Now, tick_at: Mono);

    /// Answers requests that change nothing, ahead of the others.
    fn serve_reads(&mut self, _outbox: &mut Outbox<Self::Answer>) -> Result<TurnScope> {
        Ok(TurnScope::Full)
    }

    /// Applies queued requests, and all completions that [`Space::next_completion`] returns.
    fn apply(&mut self, outbox: &mut Outbox<Self::Answer>) -> Result;

    /// Expires leases and the like, at most once a second.
    fn tick(&mut self, replies: &Replies) -> Result;

    /// Does one bounded step of the work that nobody waits for.
    fn do_background_work(&mut self) -> Result;

    /// Whether the data of `submit_writes` goes to addresses whose reservation is not durable yet.
    fn must_commit_before_writes(&self) -> bool {
        false
    }

    /// Sends the data of this turn's writes to the device.
    fn submit_writes(&mut self) {}

    /// Returns whether the turn ends with a commit. It must, if an answer depends on the open transaction.
    fn decide_commit(&mut self, outbox: &Outbox<Self::Answer>) -> bool;

    /// Writes the rows that have so far changed only in memory.
    fn before_commit(&mut self) -> Result {
        Ok(())
    }

    fn after_commit(&mut self) {}
}

/// Whether a turn continues after its reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TurnScope {
    /// The turn ends, so that the answers need not wait for the commit of other requests.
    ReadsOnly,
    Full,
}

/// The deliberate bugs that are planted in the driver. Each kind lists and describes them among its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DriverBug {
    AnswerWithoutLease,
    DiscardBeforeCommit,
    ForgetReplies,
}

/// Where a kind puts its answers. Only the driver takes them out.
pub struct Outbox<Answer> {
    /// The stored replies to earlier changes.
    pub replies: Replies,
    /// Why the leader only reads, if it does. The kind refuses with this whatever would have to be durable.
    pub write_fault: Option<Fault>,
    answers: Vec<(ReplyTo, Answer)>,
    /// The ticks for which a change may still come again whose stored reply is lost.
    doubtful_ticks: u64,
}

impl<Answer> Outbox<Answer> {
    pub fn push(&mut self, reply_to: ReplyTo, answer: Answer) {
        self.answers.push((reply_to, answer));
    }

    /// Runs `work` for each item as if in a step of its own. Until damage is known they share one step, and so one savepoint.
    pub fn step_each<S: crate::Steps, I, T>(
        &mut self,
        state: &mut S,
        items: &[I],
        work: impl Fn(&mut S, &mut Self, &I) -> Result<T>,
    ) -> Result<Vec<Option<T>>> {
        if state.storage().0.disk().damage.is_empty() {
            let first_reply = self.replies.next_number();
            let results =
                state.step(|state| items.iter().map(|item| work(state, self, item).map(Some)).collect())?;
            if let Some(results) = results {
                return Ok(results);
            }

            if self.replies.next_number() != first_reply {
                self.replies = Replies::load(state.storage().0)?;
                self.note_lost_replies();
            }
        }
        items.iter().map(|item| state.step(|state| work(state, self, item))).collect()
    }

    fn note_lost_replies(&mut self) {
        if self.replies.is_damaged {
            self.doubtful_ticks = crate::REPETITION_MS_MAX / TICK_MS;
        }
    }

    /// Whether a change that has no stored reply is sure to be new. If not, the kind refuses it with an I/O error.
    pub fn knows_all_replies(&self) -> bool {
        self.doubtful_ticks == 0
    }

    pub fn has_answers(&self) -> bool {
        !self.answers.is_empty()
    }
}

/// The leader of one volume. After an error it must be dropped, with all that it has not answered.
pub struct Leader<K: VolumeKind> {
    kind: K,
    outbox: Outbox<K::Answer>,
    is_snapshot: bool,
    /// The time of the latest turn.
    now: Now,
    tick_at: Mono,
    commits: u64,
    retry_at: Mono,
    is_takeover_complete: bool,
    growth: Growth,
}

impl<K: VolumeKind> Leader<K> {
    /// Opens a volume with the default configuration, which has no limits.
    pub fn open(device: Box<dyn Device>, identity: VolumeIdentity, now: Now) -> Result<Self> {
        Self::open_with(device, identity, K::Config::default(), now)
    }

    /// Opens or creates a volume, and takes over from its last leader.
    pub fn open_with(
        device: Box<dyn Device>,
        identity: VolumeIdentity,
        config: K::Config,
        now: Now,
    ) -> Result<Self> {
        let db = if identity.snapshot.is_some() {
            Database::open_snapshot(device, &K::CONTENTS)?
        } else {
            Database::open_held(device, &K::CONTENTS, &identity)?
        };

        Self::start(db, identity, config, now, None)
    }

    /// Opens a live volume whose leader has failed for lack of space or from damage. It serves reads, and refuses changes with
    /// `write_fault`. It only discards the garbage that it finds, so it needs no new hold.
    pub fn open_read_only(
        device: Box<dyn Device>,
        identity: VolumeIdentity,
        config: K::Config,
        now: Now,
        write_fault: Fault,
    ) -> Result<Self> {
        let db = Database::open_as(device, &K::CONTENTS, OpenMode::ReadOnly, Some(&identity))?;
        Self::start(db, identity, config, now, Some(write_fault))
    }

    fn start(
        db: Database,
        identity: VolumeIdentity,
        config: K::Config,
        now: Now,
        write_fault: Option<Fault>,
    ) -> Result<Self> {
        let is_snapshot = identity.snapshot.is_some();
        let mut leader = Self {
            kind: K::new(db, identity, config, now)?,
            outbox: Outbox {
                replies: Replies::default(),
                write_fault,
                answers: Vec::new(),
                doubtful_ticks: 0,
            },
            is_snapshot,
            now,
            tick_at: now.mono,
            commits: 0,
            retry_at: now.mono,
            is_takeover_complete: false,
            growth: Growth::default(),
        };
        if !is_snapshot {
            leader.take_over()?;
        }
        Ok(leader)
    }

    fn take_over(&mut self) -> Result {
        let (db, space) = self.kind.storage_mut();
        db.begin()?;
        *space = Space::take_over(db, self.now.mono_ms() + K::KEEP_GARBAGE_MS_MAX)?;

        self.is_takeover_complete = self.kind.take_over()?;
        if !self.is_takeover_complete && !self.is_read_only() {
            return Err(Error::Device(Fault::Damaged));
        }

        if !self.kind.has_bug(DriverBug::ForgetReplies) {
            self.outbox.replies = Replies::load(self.db())?;
        }
        self.outbox.note_lost_replies();

        self.commit()?;
        self.db().renew_spares(Renewal::Takeover)
    }

    fn db(&self) -> &Database {
        self.kind.storage().0
    }

    fn db_mut(&mut self) -> &mut Database {
        self.kind.storage_mut().0
    }

    pub fn kind(&self) -> &K {
        &self.kind
    }

    pub fn is_read_only(&self) -> bool {
        self.outbox.write_fault.is_some()
    }

    /// Whether this leader knows of damage that calls for a repair.
    pub fn has_met_damage(&self) -> bool {
        self.outbox.write_fault == Some(Fault::Damaged) || !self.db().disk().damage.is_empty()
    }

    /// Whether the takeover has found all that changes need. Only a leader that reads continues without.
    pub fn is_takeover_complete(&self) -> bool {
        self.is_takeover_complete
    }

    /// Whether this leader only reads, although the log can be written. It waits for a trial write.
    pub fn probe_writing(&self) -> bool {
        self.is_read_only() && self.db().disk().probe_log()
    }

    /// Writes the log and all second copies again, between turns. After a loss that saves its commits for the next leader.
    pub fn rewrite_log(&mut self) -> Result {
        self.commit()?;
        self.db().disk().rewrite_log().map_err(Error::Device)?;
        self.db().renew_spares(Renewal::Loss)
    }

    /// The limits that this leader is to be given: the pool counts as full once the database's latest growth would fill it.
    pub fn tighten(&self, limits: Limits) -> Limits {
        self.growth.tighten(limits, self.db().disk().used_bytes())
    }

    pub fn set_config(&mut self, config: K::Config) {
        self.kind.set_config(config);
    }

    /// Queues a request for one of the next turns.
    pub fn submit(&mut self, request: K::Request) {
        self.kind.enqueue(request);
    }

    /// Drops the requests of a connection that have not begun.
    pub fn forget(&mut self, connection: u64) {
        self.kind.forget(connection);
    }

    /// The number of requests whose answer has not left yet.
    pub fn backlog(&self) -> usize {
        self.kind.backlog() + self.outbox.answers.len()
    }

    /// Whether there is space that is still to be given back.
    pub fn has_garbage(&self) -> bool {
        let (db, space) = self.kind.storage();
        space.garbage_bytes() > 0 || db.wants_trim()
    }

    /// The number of transactions with changes that this leader has committed.
    pub fn commits(&self) -> u64 {
        self.commits
    }

    /// When the next turn is due, unless a request or a completion comes before.
    pub fn due(&self) -> Mono {
        let (db, space) = self.kind.storage();
        if db.has_completed() || db.disk().is_trim_step_due() {
            return Mono(0);
        }

        let due = self.kind.due(self.tick_at);
        match space.due_ms() {
            Some(expiry_ms) => due.min(Mono(0).plus_ms(expiry_ms.saturating_sub(self.sweep_ahead_ms()))),
            None => due,
        }
    }

    /// Takes the answers, if the hold is sure to last past this moment. Otherwise there may be a newer leader, and they stay.
    pub fn answers(
        &mut self,
        now: Mono,
        held_until: Mono,
    ) -> impl Iterator<Item = (ReplyTo, K::Answer)> + '_ {
        let mut is_held = now < held_until;
        if self.kind.has_bug(DriverBug::AnswerWithoutLease) {
            is_held = true;
        }

        let count = if is_held { self.outbox.answers.len() } else { 0 };
        self.outbox.answers.drain(..count)
    }

    pub fn turn(&mut self, now: Now) -> Result {
        holds(self.db().steps.is_empty());

        self.now = now;
        self.kind.begin_turn(now, self.tick_at);
        if self.kind.serve_reads(&mut self.outbox)? == TurnScope::ReadsOnly {
            return Ok(());
        }

        // The checkpoint comes here, and not after the commit, whose answers would wait for it.
        if self.db().is_checkpoint_due(self.kind.limits(), now.mono) && !self.is_snapshot {
            self.commit()?;
            self.db_mut().try_checkpoint(now.mono)?;
        }

        self.db().begin()?;
        self.kind.apply(&mut self.outbox)?;

        if now.mono >= self.tick_at {
            self.tick_at = now.mono.plus_ms(TICK_MS);
            self.outbox.doubtful_ticks = self.outbox.doubtful_ticks.saturating_sub(1);
            self.kind.tick(&self.outbox.replies)?;

            let used_bytes = self.db().disk().used_bytes();
            self.growth.tick(used_bytes);

            let is_pool_full = self.kind.limits().is_pool_full;
            self.db_mut().plan_trim(is_pool_full)?;
        }
        if now.mono >= self.retry_at {
            self.retry_at = now.mono.plus_ms(RETRY_MS);
            self.db().disk().retry_lost_pages();
        }
        self.kind.do_background_work()?;
        self.sweep_garbage()?;
        self.db_mut().step_trim()?;

        if self.kind.must_commit_before_writes() {
            self.commit()?;
        }
        self.kind.submit_writes();

        if self.kind.decide_commit(&self.outbox) {
            self.commit()?;
        }
        Ok(())
    }

    /// Garbage gets the latest possible expiry, and the sweep's clock runs ahead by as much as it need not be kept.
    /// So a change of `keep_garbage_ms` also applies to the garbage that is already there.
    fn sweep_ahead_ms(&self) -> u64 {
        let keep_ms = self.kind.keep_garbage_ms();
        holds(keep_ms <= K::KEEP_GARBAGE_MS_MAX);
        K::KEEP_GARBAGE_MS_MAX.saturating_sub(keep_ms)
    }

    fn sweep_garbage(&mut self) -> Result {
        let sweep_ms = self.now.mono_ms() + self.sweep_ahead_ms();
        let discards_early = self.kind.has_bug(DriverBug::DiscardBeforeCommit);

        let (db, space) = self.kind.storage_mut();
        if discards_early {
            space.schedule_discard(0);
        }
        space.sweep(db, sweep_ms)
    }

    /// Makes all changes durable. The owner also calls this before an orderly end.
    pub fn commit(&mut self) -> Result {
        holds(self.db().steps.is_empty());
        self.kind.before_commit()?;

        let (db, space) = self.kind.storage_mut();
        if db.is_dirty() {
            self.commits += 1;
        }
        db.commit()?;
        space.schedule_discard(self.now.mono_ms() + K::KEEP_GARBAGE_MS_MAX);

        self.kind.after_commit();
        Ok(())
    }

    /// Takes the volume's ledger, between turns, and settles its new losses. The caller then stores it.
    pub fn settle_losses(&mut self, ledger: &mut Ledger) -> Result {
        self.kind.set_ledger(ledger.clone());
        if ledger.is_settled() {
            return Ok(());
        }

        self.rewrite_log()?;
        self.db().begin()?;
        self.kind.prepare_for_loss(ledger)?;
        let (db, space) = self.kind.storage_mut();
        space.revoke(db, crate::Owner::LEADER)?;
        self.commit()?;

        ledger.settle(Space::end(self.db())?);
        self.kind.set_ledger(ledger.clone());
        Ok(())
    }

    /// The first address that this volume has never given out.
    pub fn next_address(&self) -> Result<u64> {
        Space::end(self.db())
    }

    /// Bounds the memory that the database's caches take.
    pub fn limit_cache(&mut self, bytes: u64) -> Result {
        self.db_mut().limit_cache(bytes)
    }

    /// Migrates the volume beyond the baseline, between turns. `format` is the newest that all services can lead.
    pub fn migrate(&mut self, format: u32) -> Result {
        if self.db().format() >= format || self.is_read_only() {
            return Ok(());
        }

        self.commit()?;
        self.db_mut().migrate(&K::CONTENTS, format)
    }
}
