//! A voter in operation. It drives Raft, the journal and the state machine.
//!
//! This file takes the events, and `ready` carries out what Raft decides. The others have one subject each: `election`,
//! `requests`, `membership`, `images`, `filling`, `leaps`, `catch_up`, `contact`, `disk_lag` and `nameless_group`.
//!
//! # Invariants
//!
//! - No vote and no acknowledgement of entries leaves before the journal has made it durable (`persist`).
//! - Only committed entries are applied, each once and in order.
//! - The leader's snapshot is installed only when it is durable, and nothing after it is applied before.
//! - After a flush there is a `LeaderState` only if this voter leads.

mod catch_up;
mod contact;
mod disk_lag;
mod election;
mod election_log;
mod filling;
mod images;
mod leaps;
mod membership;
mod nameless_group;
mod persist;
mod ready;
mod requests;

use crate::bounds::{
    APPEND_BYTES_MAX, APPENDS_INFLIGHT, APPLY_BYTES_MAX, ELECTION_TICKS_END, ELECTION_TICKS_MIN,
    HEARTBEAT_TICKS, UNCOMMITTED_BYTES_MAX,
};
use crate::codec::{self, Body, RaftMsg, entry_bytes};
use crate::context::Ctx;
use crate::error::MetaError;
use crate::guard::{self, Admission};
use crate::journal::blocks::{Geometry, HardState};
use crate::journal::recover::RecoveredLog;
use crate::journal::{Journal, Recovered};
use crate::leader::LeaderState;
use crate::machine::StateMachine;
use crate::machine::image::StateImage;
use crate::members::{KnownVoters, Members};
use crate::memlog::MemLog;
use crate::position::LogPosition;
use crate::reads::{FillRequest, ReadRounds};
use crate::status::{DiskPace, MetaStatus, MetaUsage};
use crate::transfer::Transfers;
use contact::LeaderContact;
use disk_lag::{DiskLag, LogProgress};
use election::{ElectionTimer, Leadership, RollCall};
use election_log::{ElectionLog, LeaderLoss};
use filling::{Fills, check_not_rolled_back};
use images::EphemeralSearch;
use persist::PersistQueue;
use raft::eraftpb::{Entry, MessageType};
use raft::{RawNode, StateRole};
use std::collections::VecDeque;
use wire::NodeId;
use wire::Revision;

pub struct Running {
    raw: RawNode<MemLog>,
    journal: Journal,
    machine: StateMachine,
    ticks: u64,

    persist: PersistQueue,
    disk_lag: DiskLag,
    /// The hard state is newer than what the journal was given.
    is_hard_state_dirty: bool,
    /// The bytes of the entries that were received since the last flush.
    received_bytes: usize,
    to_apply: VecDeque<Entry>,

    election_timer: ElectionTimer,
    /// The last tick at which this voter had a leader.
    led_at: u64,
    contact: LeaderContact,
    /// What `contact` was when the leadership last changed.
    contact_at_election: LeaderContact,
    roll_call: Option<RollCall>,
    /// A leader or a complete roll call has followed the last start of a voter. Otherwise an election leaps.
    is_verified: bool,
    /// This leader serves only when it has applied this entry.
    serves_from: u64,
    /// What the owner was last told.
    published_leadership: Leadership,
    election_log: ElectionLog,
    leading: Option<LeaderState>,
    reads: ReadRounds,

    transfers: Transfers,
    /// The leader's snapshot, until it is durable.
    installing: Option<StateImage>,
    /// An ephemeral image that waits until its index has been applied.
    ephemeral_image: Option<StateImage>,
    ephemeral_search: Option<EphemeralSearch>,
    fills: Fills,

    /// The index of an entry that this leader sent after the present members were committed. Whoever has that entry
    /// knows them, even after a restart.
    members_confirmed_at: Option<u64>,
    /// The voters at an index at which this node was not a member any more.
    successors: KnownVoters,
    /// The lengths of the other members' regions, as far as the owner knows them.
    member_regions: Vec<u64>,
}

fn start_raft(
    node: NodeId,
    journal: &Journal,
    members: &Members,
    snapshot: LogPosition,
    log: RecoveredLog,
) -> Result<RawNode<MemLog>, MetaError> {
    let config = raft::Config {
        id: node.0,
        election_tick: ELECTION_TICKS_MIN,
        heartbeat_tick: HEARTBEAT_TICKS,
        min_election_tick: ELECTION_TICKS_MIN,
        max_election_tick: ELECTION_TICKS_END,
        applied: snapshot.index,
        max_size_per_msg: APPEND_BYTES_MAX,
        max_inflight_msgs: APPENDS_INFLIGHT,
        max_uncommitted_size: journal.uncommitted_bytes_max().clamp(APPEND_BYTES_MAX, UNCOMMITTED_BYTES_MAX),
        max_committed_size_per_ready: APPLY_BYTES_MAX,
        check_quorum: true,
        pre_vote: true,
        ..raft::Config::default()
    };

    let numbered = log.entries.into_iter().zip(snapshot.index + 1..);
    let entries = numbered.map(|(entry, index)| codec::entry(entry.term, index, entry.data)).collect();
    let storage = MemLog::new(members, snapshot, log.hard, entries);

    let logger = slog::Logger::root(slog::Discard, slog::o!());
    RawNode::new(&config, storage, &logger).map_err(|error| MetaError::Raft(error.to_string()))
}

impl Running {
    /// Starts from what the journal has remembered. `published` is what the watchers have seen of an earlier replica.
    pub fn new(
        ctx: &mut Ctx<'_>,
        journal: Journal,
        recovered: Recovered,
        published: Option<Revision>,
    ) -> Result<Self, MetaError> {
        let Recovered { superblock, snapshot, log, fill_nonce } = recovered;
        let applied = snapshot.as_ref().map_or(LogPosition::default(), |snapshot| snapshot.header.position());
        let mut machine = StateMachine::resume(ctx.config.planted, published);
        machine.set_members(Members::founded(&superblock.voters));
        if let Some(snapshot) = snapshot {
            machine.install(snapshot.state);
        }
        if fill_nonce.is_none() {
            check_not_rolled_back(ctx.config, machine.kv(), &log)?;
        }

        let hard = log.hard;
        let log_changes_members = log.entries.iter().any(|entry| codec::changes_members(&entry.data));
        let raw = start_raft(ctx.config.node, &journal, machine.members(), applied, log)?;

        let mut this = Self {
            election_timer: ElectionTimer::new(ctx.env, &raw.raft),
            raw,
            journal,
            machine,
            ticks: 0,
            led_at: 0,
            contact: LeaderContact::new(ctx.env.now()),
            contact_at_election: LeaderContact::new(ctx.env.now()),
            disk_lag: DiskLag::default(),
            persist: PersistQueue::new(hard.term),
            is_hard_state_dirty: false,
            received_bytes: 0,
            to_apply: VecDeque::new(),
            roll_call: Some(RollCall::new(ctx.config.committed)),
            is_verified: false,
            serves_from: 0,
            published_leadership: Leadership::default(),
            election_log: ElectionLog::default(),
            leading: None,
            reads: ReadRounds::new(ctx.requests.session()),
            transfers: Transfers::new(ctx.env.random()),
            installing: None,
            ephemeral_image: None,
            ephemeral_search: None,
            fills: Fills::new(superblock.owes, fill_nonce),
            members_confirmed_at: None,
            successors: KnownVoters::default(),
            member_regions: Vec::new(),
        };

        this.update_election_timer(ctx.env);
        // Otherwise the voters are not known before the log has been applied.
        if !log_changes_members {
            this.campaign_if_alone(ctx.env);
        }
        this.call_roll(ctx);

        // The vote names the leader that has granted the fill. It may send the state now.
        if let Some(nonce) = fill_nonce
            && hard.vote != 0
        {
            ctx.send(NodeId(hard.vote), Body::Empty { nonce });
        }
        Ok(this)
    }

    pub fn published(&self) -> Option<Revision> {
        self.machine.published()
    }

    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    pub fn machine(&self) -> &StateMachine {
        &self.machine
    }

    pub fn members(&self) -> &Members {
        self.machine.members()
    }

    fn me(&self) -> NodeId {
        NodeId(self.raw.raft.id)
    }

    fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// The leader that this voter follows, or itself.
    pub fn leader(&self) -> Option<NodeId> {
        Leadership::of(&self.raw.raft).leader
    }

    /// Whether this voter leads and serves requests.
    pub fn is_serving(&self) -> bool {
        self.leading.is_some() && !self.machine.is_founding()
    }

    fn last_index(&self) -> u64 {
        self.raw.raft.raft_log.last_index()
    }

    fn last_position(&self) -> LogPosition {
        LogPosition { term: self.raw.raft.raft_log.last_term(), index: self.last_index() }
    }

    fn commit_index(&self) -> u64 {
        self.raw.raft.raft_log.committed
    }

    fn applied_index(&self) -> u64 {
        self.machine.applied().index
    }

    pub fn hard_state(&self) -> HardState {
        HardState { term: self.raw.raft.term, vote: self.raw.raft.vote, commit: self.commit_index() }
    }

    pub fn disk_pace(&self) -> DiskPace {
        if self.persist.is_empty() {
            DiskPace::Idle
        } else if self.disk_lag.is_lagging() {
            DiskPace::Lagging
        } else {
            DiskPace::Writing
        }
    }

    pub fn set_member_regions(&mut self, lengths: Vec<u64>) {
        self.member_regions = lengths;
    }

    /// The bytes of durable keys that every member can store. One that is too small already would gain nothing from refusals.
    pub fn key_bytes_max(&self) -> u64 {
        let used = self.machine.kv().durable_bytes();
        let others = self.member_regions.iter().map(|len| Geometry::of_region(*len).key_bytes_max());
        others.filter(|bytes| *bytes >= used).fold(self.journal.geometry().key_bytes_max(), u64::min)
    }

    /// The node adds the number of its requests.
    pub fn status(&self) -> MetaStatus {
        let geometry = self.journal.geometry();
        MetaStatus {
            ready: self.machine.is_ready(),
            leader: self.leader(),
            term: self.raw.raft.term,
            last_index: self.last_index(),
            commit_index: self.commit_index(),
            applied_index: self.applied_index(),
            snapshot_index: self.journal.snapshot_index(),
            log_blocks: MetaUsage { used: self.journal.used_blocks(), capacity: geometry.ring_blocks },
            key_bytes: MetaUsage { used: self.machine.kv().durable_bytes(), capacity: self.key_bytes_max() },
            requests: 0,
        }
    }

    /// `pause_ns` is for how long this process has been paused since the last tick.
    pub fn on_tick(&mut self, ctx: &mut Ctx<'_>, pause_ns: u64) -> Result<(), MetaError> {
        self.ticks += 1;
        self.tick_raft(ctx);
        if let Some(leading) = &mut self.leading {
            leading.postpone_expiries(pause_ns);
        }

        let stored = self.raw.raft.raft_log.persisted;
        self.disk_lag.tick(LogProgress { last: self.last_index(), committed: self.commit_index(), stored });

        ctx.requests.retry_overdue(self.ticks);
        self.reads.expire(self.ticks, ctx.requests);
        for event in self.transfers.on_tick(self.ticks) {
            self.on_transfer_event(ctx, event);
        }
        self.journal.seal_if_idle(self.commit_index());

        self.expire_leases(ctx.env.now());
        self.seek_ephemeral(ctx);
        self.advance_membership(ctx);
        self.probe_membership(ctx);
        self.journal.update_anchor(ctx.env)
    }

    /// Takes a packet from another node of this cluster.
    pub fn on_message(&mut self, ctx: &mut Ctx<'_>, from: NodeId, body: Body) -> Result<(), MetaError> {
        self.contact.on_message(&body, ctx.env.now());

        match body {
            Body::Raft(message) => self.on_raft_message(ctx, from, message)?,
            Body::CatchUp(append) => self.on_catch_up(ctx, from, append),
            Body::Forward { id, request } => self.on_request(ctx, from, id, request),
            Body::Answer { session, seq, reply } if session == ctx.requests.session() => {
                ctx.requests.complete(seq, reply)
            }
            Body::Chunk(chunk) => self.on_chunk(ctx, from, &chunk)?,
            Body::ChunkAck { transfer, upto } => self.on_chunk_ack(ctx, from, transfer, upto),
            Body::WantEphemeral => self.on_want_ephemeral(ctx, from),
            Body::EphemeralLost => self.on_ephemeral_lost(from),
            Body::NotMember { index, voters } => self.on_not_member(KnownVoters { index, voters }),
            Body::Waits { nonce, .. } => self.on_waits(ctx, FillRequest { node: from, nonce }),
            Body::Empty { nonce } => self.on_empty(ctx, FillRequest { node: from, nonce }),
            Body::Here { log_term, index, started: true } => {
                self.on_peer_started(ctx, from, LogPosition { term: log_term, index })
            }
            Body::Here { log_term, index, started: false } => {
                self.on_peer_running(from, LogPosition { term: log_term, index })
            }
            // These are late: an answer to an earlier run of this node, and a grant for a wait that is over.
            Body::Answer { .. } | Body::Fill { .. } => {}
        }

        self.update_election_timer(ctx.env);
        Ok(())
    }

    fn on_raft_message(
        &mut self,
        ctx: &mut Ctx<'_>,
        from: NodeId,
        message: RaftMsg,
    ) -> Result<(), MetaError> {
        let Ok(message) = message.into_message(from, self.me()) else {
            ctx.counters.refused += 1;
            return Ok(());
        };
        let kind = message.get_msg_type();

        // Raft counts a batch of entries as durable only as a whole. One that the ring cannot hold before the next compaction
        // would never be. The leader sends it again.
        let bytes: usize = message.entries.iter().map(entry_bytes).sum();
        if kind == MessageType::MsgAppend && bytes > 0 && !self.journal.has_room(self.received_bytes + bytes)
        {
            ctx.counters.throttled += 1;
            return Ok(());
        }
        self.received_bytes += bytes;

        // See `tick_raft` for why this voter cannot campaign now.
        if kind == MessageType::MsgTimeoutNow && self.installing.is_some() {
            return Ok(());
        }
        if kind == MessageType::MsgTimeoutNow {
            self.election_log.expect(LeaderLoss::HandedOver(from), ctx.env.now());
        }
        self.answer_removed_candidate(ctx, from, kind);

        let owes_entries = self.owes_entries();
        if owes_entries && self.intercept_while_filling(ctx, from, kind) {
            return Ok(());
        }

        if self.is_from_outdated_candidate(&message) {
            return Ok(());
        }
        self.check_append(&message)?;
        if kind == MessageType::MsgRequestPreVote {
            self.offer_catch_up(ctx, &message);
        }

        match guard::judge(&self.raw.raft, &message) {
            Admission::Step => self.step(ctx.env, message),
            Admission::Drop => ctx.counters.refused += 1,
            // The leader has sent this before it began to fill this voter.
            Admission::Halt(MetaError::EntriesLost { .. }) if owes_entries => ctx.counters.refused += 1,
            Admission::Halt(error) => return Err(error),
        }
        self.pin_vote_to_leader(ctx);
        Ok(())
    }
}
