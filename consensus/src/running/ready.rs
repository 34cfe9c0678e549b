//! Carries out what Raft has decided: writes the journal, sends messages, applies entries and compacts the log.
//!
//! A leader's own messages leave before its journal is durable, since Raft counts that like a follower's answer.

use super::Running;
use super::election::Leadership;
use super::election_log::LeaderLoss;
use super::persist::PendingReady;
use crate::codec::{Body, Command, RaftMsg, data_of, entry_bytes};
use crate::context::{Ctx, MetaOutput};
use crate::error::MetaError;
use crate::journal::JournalEvent;
use crate::journal::blocks::LogRecord;
use crate::leader::LeaderState;
use crate::machine::LeaseEvent;
use crate::machine::image::{Encoder, ImageParts, StateImage};
use crate::planted::Bug;
use crate::position::LogPosition;
use raft::Ready;
use raft::eraftpb::{Entry, Message, MessageType};
use reactor::Token;
use reactor::invariant::{OrBug, holds};
use wire::NodeId;

/// The most rounds of `Ready` in one flush. Each needs new input, so this is never reached; it bounds a step all the same.
const READY_ROUNDS_MAX: usize = 64;

/// What of an entry goes to disk. Data that is not a command goes as it is.
fn record_of(entry: &Entry) -> LogRecord {
    let data = match Command::decode(data_of(entry)).ok().and_then(|command| command.without_ephemeral()) {
        Some(stripped) => stripped.encode(),
        None => data_of(entry).to_vec(),
    };
    LogRecord::Entry { index: entry.index, term: entry.term, data }
}

impl Running {
    /// Handles all that has come since the last flush, with one write to the journal.
    pub fn flush(&mut self, ctx: &mut Ctx<'_>) -> Result<(), MetaError> {
        self.received_bytes = 0;
        for _ in 0..READY_ROUNDS_MAX {
            self.update_leadership(ctx);
            self.dispatch_requests(ctx);
            if let Some(context) = self.reads.start_round(self.ticks, ctx.requests) {
                self.raw.read_index(context);
            }

            if self.raw.has_ready() {
                self.handle_ready(ctx)?;
            }
            self.apply_committed(ctx)?;
            self.start_serving(ctx);
            self.journal.pump(ctx.env)?;
            self.serve_reads(ctx);

            if !self.raw.has_ready() {
                break;
            }
        }

        self.update_leadership(ctx);
        holds(self.leading.is_none() || self.is_leader());
        self.compact_if_due(ctx)
    }

    /// Drops what belonged to the last leader or term, and publishes the new ones.
    fn update_leadership(&mut self, ctx: &mut Ctx<'_>) {
        if self.published_leadership.leader == Some(self.me()) {
            self.contact.on_leading(ctx.env.now());
        }

        if self.raw.raft.lead_transferee.is_some() {
            self.election_log.expect(LeaderLoss::HandedOver(self.me()), ctx.env.now());
        }

        let current = Leadership::of(&self.raw.raft);
        if current == self.published_leadership {
            return;
        }
        self.election_log.on_change(self.me(), self.published_leadership, current, ctx.env.now());

        self.leading = None;
        self.contact_at_election = self.contact;
        self.disk_lag.on_leadership_change();
        self.ephemeral_search = None;
        self.members_confirmed_at = None;
        self.reads.abort_all(ctx.requests);
        ctx.requests.retry_all();

        self.is_verified |= current.leader.is_some();
        self.serves_from = 0;
        if self.is_leader() {
            self.finish_leap();
        }

        self.published_leadership = current;
        ctx.out.push_back(MetaOutput::Leader {
            leader: current.leader,
            term: current.term,
            is_me: self.is_leader(),
        });
    }

    fn handle_ready(&mut self, ctx: &mut Ctx<'_>) -> Result<(), MetaError> {
        let mut ready = self.raw.ready();
        for state in ready.take_read_states() {
            self.on_read_confirmed(ctx, state.index, &state.request_ctx);
        }
        self.send_messages(ctx, ready.take_messages());

        self.write_to_journal(&ready)?;
        self.raw.mut_store().append(&ready.take_entries());
        self.to_apply.extend(ready.take_committed_entries());

        let (urgent, messages) = ready
            .take_persisted_messages()
            .into_iter()
            .partition(|message| self.persist.may_overtake(message));
        self.send_messages(ctx, urgent);

        let seq = if ready.must_sync() { self.journal.last_seq() } else { self.persist.last_seq() };
        self.persist.push(PendingReady { number: ready.number(), seq, term: self.raw.raft.term, messages });
        self.raw.advance_append_async(ready);

        if ctx.config.planted.has(Bug::AckBeforeLogDurable) && self.installing.is_none() {
            self.persist.mark_durable(self.journal.last_seq());
        }
        self.release_durable(ctx);
        Ok(())
    }

    fn write_to_journal(&mut self, ready: &Ready) -> Result<(), MetaError> {
        // A new commit index alone is not worth a write, but it goes before the next entries: a voter that has one step of
        // a change of the members must know, after a restart, that the step before was committed.
        self.is_hard_state_dirty |= ready.hs().is_some();
        if self.is_hard_state_dirty && ready.must_sync() {
            self.is_hard_state_dirty = false;
            self.journal.append(LogRecord::HardState(self.hard_state()));
        }

        if !ready.snapshot().is_empty() {
            let metadata = ready.snapshot().get_metadata();
            self.write_received_snapshot(LogPosition { term: metadata.term, index: metadata.index })?;
        }

        for entry in ready.entries() {
            self.journal.append(record_of(entry));
        }
        Ok(())
    }

    fn write_received_snapshot(&mut self, last: LogPosition) -> Result<(), MetaError> {
        let received =
            self.installing.clone().or_bug().ok_or(MetaError::SnapshotDamaged { index: last.index })?;

        self.raw.mut_store().reset(last);
        self.raw.mut_store().set_members(&received.members.clone().unwrap_or_default());
        self.journal.install(last, Encoder::new(StateImage { ephemeral: None, ..received }))
    }

    /// Takes the completion of a successful write.
    pub fn on_disk(&mut self, ctx: &mut Ctx<'_>, token: Token) -> Result<(), MetaError> {
        if let Some(event) = self.journal.on_disk(ctx.env, token)? {
            self.on_journal_event(ctx, event);
        }
        self.update_election_timer(ctx.env);
        self.journal.pump(ctx.env)
    }

    fn on_journal_event(&mut self, ctx: &mut Ctx<'_>, event: JournalEvent) {
        match event {
            JournalEvent::Appended { seq } => {
                self.persist.mark_durable(seq);
                self.release_durable(ctx);
            }
            JournalEvent::Saved { index } => self.raw.mut_store().compact(index),
            JournalEvent::Installed { index, seq } => {
                self.persist.mark_durable(seq);
                self.release_durable(ctx);
                self.install_snapshot(ctx);
                self.raw.mut_store().compact(index);
            }
        }
    }

    /// Lets Raft count on what is durable, and sends what has waited for it.
    fn release_durable(&mut self, ctx: &mut Ctx<'_>) {
        while let Some(ready) = self.persist.pop_durable() {
            self.raw.on_persist_ready(ready.number);
            self.send_messages(ctx, ready.messages);
        }
    }

    fn send_messages(&mut self, ctx: &mut Ctx<'_>, messages: Vec<Message>) {
        for message in messages {
            let to = NodeId(message.to);
            if message.get_msg_type() == MessageType::MsgSnapshot {
                self.send_snapshot(ctx, to);
            } else {
                let mut message = RaftMsg::of(message);
                self.contact.stamp(&mut message, ctx.env.now());
                ctx.send(to, Body::Raft(message));
            }
        }
    }

    fn apply_committed(&mut self, ctx: &mut Ctx<'_>) -> Result<(), MetaError> {
        let before = self.applied_index();
        while !self.awaits_ephemeral_image()
            && let Some(entry) = self.to_apply.pop_front()
        {
            self.apply_entry(ctx, &entry)?;
        }

        if self.applied_index() != before {
            self.report_applied();
        }
        Ok(())
    }

    /// Tells Raft how far the state machine is.
    pub(super) fn report_applied(&mut self) {
        self.raw.mut_store().set_applied(self.machine.applied());
        self.raw.advance_apply_to(self.applied_index());
    }

    fn apply_entry(&mut self, ctx: &mut Ctx<'_>, entry: &Entry) -> Result<(), MetaError> {
        let index = entry.index;
        holds(index == self.applied_index() + 1);
        holds(index <= self.commit_index());

        let effects = self
            .machine
            .apply(index, entry.term, data_of(entry))
            .map_err(|_| MetaError::BadEntry { index })?;
        ctx.publish(effects.changes);
        if let Some(done) = effects.done
            && done.id.session == ctx.requests.session()
        {
            ctx.requests.complete(done.id.seq, done.outcome.reply());
        }

        if let Some(leading) = &mut self.leading {
            leading.on_applied(index, effects.lease, ctx.env.now());
        }
        if let Some(former) = effects.former_members {
            self.on_members_changed(ctx, &former)?;
        }

        if effects.lease == Some(LeaseEvent::Reset) {
            self.ephemeral_image = None;
        }
        self.install_ephemeral_if_due(ctx);
        Ok(())
    }

    /// A leader serves once it has applied an entry of its own term, and knows the ephemeral keys.
    fn start_serving(&mut self, ctx: &mut Ctx<'_>) {
        if !self.is_leader()
            || !self.raw.raft.apply_to_current_term()
            || self.applied_index() < self.serves_from
        {
            return;
        }

        if !self.machine.knows_ephemeral() && self.ephemeral_search.is_none() {
            self.seek_ephemeral(ctx);
        }
        if self.machine.knows_ephemeral() && self.leading.is_none() {
            let renewed_before = self.contact_at_election.latest();
            self.leading =
                Some(LeaderState::new(&self.machine, renewed_before, ctx.env.now(), ctx.config.planted));
            self.ensure_group_identity(ctx.env);
            self.dispatch_requests(ctx);
        }
    }

    fn compact_if_due(&mut self, ctx: &mut Ctx<'_>) -> Result<(), MetaError> {
        if !self.journal.is_compaction_due() {
            return Ok(());
        }

        let applied = self.machine.applied();
        if self.journal.is_worth_saving(applied.index) {
            let image = Encoder::new(StateImage::of(&self.machine, ImageParts::Durable));
            return self.journal.save(ctx.env, applied, image);
        }

        let unapplied = || self.raw.store().after(applied.index);
        if self.journal.wants_rewrite() && self.journal.has_room(unapplied().map(entry_bytes).sum()) {
            self.journal.rewrite(unapplied().map(record_of));
        }
        Ok(())
    }
}
