//! The replicated state machine. It applies log entries in order, the same on every voter.
//!
//! The leader has taken all decisions before an entry entered the log, such as whether the compares hold and the lease exists.
//! An entry holds only effects. So a replay of the stored log gives the durable keys, whatever has become of the ephemeral ones.
//!
//! # Invariants
//!
//! - A request takes effect at most once, however often it is in the log.
//! - Nothing is published while the ephemeral keys are unknown.
//! - A watcher that applies all that is published has exactly the keys of a ready replica.

pub(crate) mod image;
mod sessions;

pub use sessions::{RequestHistory, RequestOutcome};

use crate::codec::{CodecError, Command, Op, RequestId, TxnDecision};
use crate::kv::Kv;
use crate::members::{Members, VOTERS_KEY};
use crate::planted::{Bug, Planted};
use crate::position::LogPosition;
use image::{EphemeralPart, StateImage};
use reactor::invariant::holds;
use sessions::Sessions;
use std::collections::BTreeMap;
use wire::Revision;
use wire::control::{Change, Write};

/// What the watchers of this replica have seen.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
enum Published {
    #[default]
    Nothing,
    /// The state of this revision. What was applied since waits until the ephemeral keys are known again.
    Until(Revision),
    All,
}

/// What watchers get as one event.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Publication {
    /// What one entry has changed.
    Changes { revision: Revision, changes: Vec<Change> },
    /// All keys, for watchers that are behind. Comparing them takes too long for one step, so that is left to the watchers.
    State(Box<Kv>),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaseEvent {
    /// A lease was created, or has got another time to live.
    Set {
        lease: u64,
        ttl_ms: u64,
    },
    Ended(u64),
    /// All leases have ended.
    Reset,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DoneRequest {
    pub id: RequestId,
    pub outcome: RequestOutcome,
}

/// What an entry means outside the state machine.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EntryEffects {
    pub done: Option<DoneRequest>,
    pub changes: Option<Publication>,
    pub lease: Option<LeaseEvent>,
    /// The members before the entry, if it has changed them.
    pub former_members: Option<Members>,
}

#[derive(Default)]
pub struct StateMachine {
    applied: LogPosition,
    kv: Kv,
    /// The time to live of each lease, in milliseconds.
    leases: BTreeMap<u64, u64>,
    sessions: Sessions,
    members: Members,
    knows_ephemeral: bool,
    is_founding: bool,
    published: Published,
    planted: Planted,
}

impl StateMachine {
    /// The state before the first entry.
    pub fn new(planted: Planted) -> Self {
        Self { planted, ..Self::default() }
    }

    /// The same, for watchers that have seen this revision of an earlier replica.
    pub fn resume(planted: Planted, published: Option<Revision>) -> Self {
        let published = published.map_or(Published::Nothing, Published::Until);
        Self { published, ..Self::new(planted) }
    }

    /// The revision that the watchers have seen, if any.
    pub fn published(&self) -> Option<Revision> {
        match self.published {
            Published::Nothing => None,
            Published::Until(revision) => Some(revision),
            Published::All => Some(self.kv.revision()),
        }
    }

    pub fn applied(&self) -> LogPosition {
        self.applied
    }

    pub fn kv(&self) -> &Kv {
        &self.kv
    }

    pub fn leases(&self) -> &BTreeMap<u64, u64> {
        &self.leases
    }

    pub fn members(&self) -> &Members {
        &self.members
    }

    /// Sets the members that count until an image or an entry names others.
    pub fn set_members(&mut self, members: Members) {
        self.members = members;
    }

    /// Whether the ephemeral keys are those of every other voter at this index. A restart loses them, and so does an entry
    /// that somebody has read back from a disk.
    pub fn knows_ephemeral(&self) -> bool {
        self.knows_ephemeral
    }

    /// Whether the group is being founded, so that nobody is served. That ends when `VOTERS_KEY` is first written.
    pub fn is_founding(&self) -> bool {
        self.is_founding
    }

    /// Whether all that is applied has been published.
    pub fn is_ready(&self) -> bool {
        self.published == Published::All
    }

    pub fn history_of(&self, id: RequestId) -> RequestHistory {
        let mut history = self.sessions.history_of(id);
        if self.planted.has(Bug::DedupForgotten) {
            history = RequestHistory::New;
        }
        history
    }

    /// Applies the next entry. After an error the caller must stop, since voters of incompatible versions may be mixed.
    pub fn apply(&mut self, index: u64, term: u64, data: &[u8]) -> Result<EntryEffects, CodecError> {
        let command = if data.is_empty() { None } else { Some(Command::decode(data)?) };
        self.applied = LogPosition { term, index };

        let mut effects = EntryEffects::default();
        let Some(Command { id, op }) = command else { return Ok(effects) };
        let outcome = match self.history_of(id) {
            RequestHistory::GivenUp => return Ok(effects),
            RequestHistory::Done(outcome) => outcome,
            RequestHistory::New => {
                let outcome = outcome_of(&op, index);
                self.sessions.record(id, outcome, index);

                let changes = self.execute(op, &mut effects);
                effects.changes = self.publish(changes);
                outcome
            }
        };

        effects.done = Some(DoneRequest { id, outcome });
        Ok(effects)
    }

    /// Returns the changes of the keys, or `None` if the revision stays.
    fn execute(&mut self, op: Op, effects: &mut EntryEffects) -> Option<Vec<Change>> {
        match op {
            Op::Txn { verdict: TxnDecision::Apply, writes, stripped } => {
                if stripped {
                    self.lose_ephemeral();
                }
                Some(self.write(writes))
            }
            Op::Txn { .. } => None,
            Op::LeaseSet { lease, ttl_ms } => {
                self.leases.insert(lease, ttl_ms);
                effects.lease = Some(LeaseEvent::Set { lease, ttl_ms });
                None
            }
            Op::LeaseEnd { lease } => {
                self.leases.remove(&lease);
                effects.lease = Some(LeaseEvent::Ended(lease));
                Some(self.kv.delete_lease(lease)).filter(|changes| !changes.is_empty())
            }
            Op::EphemeralReset => {
                self.leases.clear();
                self.knows_ephemeral = true;
                effects.lease = Some(LeaseEvent::Reset);
                Some(self.kv.delete_ephemeral())
            }
            Op::Members { members, writes } => {
                effects.former_members = Some(std::mem::replace(&mut self.members, *members));
                Some(self.write(writes))
            }
        }
    }

    fn write(&mut self, writes: Vec<Write>) -> Vec<Change> {
        let mut changes = Vec::with_capacity(writes.len());
        for write in writes {
            match write {
                Write::Put { key, value, lease } => {
                    if key == VOTERS_KEY {
                        self.is_founding = false;
                    }
                    changes.push(self.kv.put(key, value, lease, Revision(self.applied.index)));
                }
                Write::Delete { key } => changes.extend(self.kv.delete(&key)),
                Write::DeletePrefix { prefix } => changes.extend(self.kv.delete_prefix(&prefix)),
            }
        }
        changes
    }

    /// Returns what watchers get for the changes of the last entry. If they are behind, that is the whole state.
    /// It has the revision of the last change, so that revisions depend on the log alone.
    fn publish(&mut self, changes: Option<Vec<Change>>) -> Option<Publication> {
        holds(self.knows_ephemeral || !self.is_ready());

        let revision = Revision(self.applied.index);
        if changes.is_some() {
            self.kv.raise_revision(revision);
        }

        match self.published {
            Published::All => changes.map(|changes| Publication::Changes { revision, changes }),
            _ if !self.knows_ephemeral => None,
            // A log that is replayed must not take watchers back in time.
            Published::Until(seen) if revision < seen => None,
            Published::Until(_) | Published::Nothing => {
                self.published = Published::All;
                Some(Publication::State(Box::new(self.kv.clone())))
            }
        }
    }

    fn lose_ephemeral(&mut self) {
        self.knows_ephemeral = false;
        if self.is_ready() {
            self.published = Published::Until(self.kv.revision());
        }
    }

    /// Replaces the whole state by an image of a later index.
    pub fn install(&mut self, image: StateImage) -> Option<Publication> {
        let former = std::mem::replace(&mut self.kv, image.keys);
        if self.is_ready() {
            self.published = Published::Until(former.revision());
        }

        self.kv.delete_ephemeral();
        self.kv.raise_revision(image.revision);
        self.applied = LogPosition { term: image.term, index: image.index };
        self.sessions = Sessions::new(image.sessions);
        self.is_founding = image.founding;
        if let Some(members) = image.members {
            self.members = members;
        }

        self.leases.clear();
        self.knows_ephemeral = false;
        if let Some(part) = image.ephemeral {
            self.replace_ephemeral(part);
        }

        if self.planted.has(Bug::WatchSkipsOnSnapshot) && self.knows_ephemeral {
            self.published = Published::All;
        }
        self.publish(None)
    }

    fn replace_ephemeral(&mut self, part: EphemeralPart) {
        self.kv.delete_ephemeral();
        for item in part.items {
            self.kv.insert(item);
        }
        self.leases = part.leases;
        self.knows_ephemeral = true;
    }

    /// Takes another voter's ephemeral part, which must be of exactly the applied index.
    pub fn install_ephemeral(&mut self, part: EphemeralPart, revision: Revision) -> Option<Publication> {
        if self.knows_ephemeral {
            return None;
        }

        // The end of a lease has not raised the revision here if its keys were unknown.
        self.kv.raise_revision(revision);
        self.replace_ephemeral(part);
        self.publish(None)
    }
}

fn outcome_of(op: &Op, index: u64) -> RequestOutcome {
    match *op {
        Op::Txn { verdict: TxnDecision::CompareFailed(compare), .. } => {
            RequestOutcome::CompareFailed(compare)
        }
        Op::Txn { verdict: TxnDecision::Refused(status), .. } => RequestOutcome::Refused(status),
        Op::Txn { verdict: TxnDecision::Apply, .. } | Op::EphemeralReset | Op::Members { .. } => {
            RequestOutcome::Applied(index)
        }
        Op::LeaseSet { ttl_ms, .. } => RequestOutcome::Lease(ttl_ms),
        Op::LeaseEnd { .. } => RequestOutcome::Lease(0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bounds::SESSIONS_MAX;

    fn txn(seq: u64, writes: Vec<Write>) -> Vec<u8> {
        let id = RequestId { session: 9, seq, floor: 1 };
        Command { id, op: Op::Txn { verdict: TxnDecision::Apply, writes, stripped: false } }.encode()
    }

    fn put(key: &str, lease: Option<u64>) -> Write {
        Write::Put { key: key.into(), value: "1".into(), lease }
    }

    fn reset() -> Vec<u8> {
        Command { id: RequestId::default(), op: Op::EphemeralReset }.encode()
    }

    #[test]
    fn nothing_is_published_before_the_ephemeral_part_is_known_and_then_everything() {
        let mut machine = StateMachine::new(Planted::none());
        let applied = machine.apply(1, 1, &txn(1, vec![put("/a", None)])).unwrap();
        assert!(applied.changes.is_none() && !machine.is_ready());
        let Some(Publication::State(kv)) = machine.apply(2, 1, &reset()).unwrap().changes else { panic!() };
        assert_eq!((kv.revision(), kv.records().count()), (Revision(2), 1));
        assert!(machine.is_ready());
    }

    #[test]
    fn a_retried_entry_is_applied_once() {
        let mut machine = StateMachine::new(Planted::none());
        machine.apply(1, 1, &reset()).unwrap();
        let first = machine.apply(2, 1, &txn(1, vec![put("/a", None)])).unwrap();
        let again = machine.apply(3, 1, &txn(1, vec![put("/a", None)])).unwrap();
        assert_eq!(first.done, again.done);
        assert!(first.changes.is_some() && again.changes.is_none());
        assert_eq!(machine.kv().get("/a").unwrap().mod_revision, Revision(2));
    }

    #[test]
    fn sessions_are_bounded_and_the_oldest_goes() {
        let mut machine = StateMachine::new(Planted::none());
        for session in 1..=(SESSIONS_MAX as u64 + 3) {
            let id = RequestId { session, seq: 1, floor: 1 };
            let op = Op::Txn { verdict: TxnDecision::Apply, writes: vec![], stripped: false };
            machine.apply(session, 1, &Command { id, op }.encode()).unwrap();
        }
        assert_eq!(machine.sessions.by_id().len(), SESSIONS_MAX);
        assert_eq!(machine.history_of(RequestId { session: 1, seq: 1, floor: 1 }), RequestHistory::New);
        assert_eq!(
            machine.history_of(RequestId { session: 4, seq: 1, floor: 1 }),
            RequestHistory::Done(RequestOutcome::Applied(4))
        );
    }

    #[test]
    fn a_stripped_entry_loses_the_ephemeral_part_until_a_reset() {
        let mut machine = StateMachine::new(Planted::none());
        machine.apply(1, 1, &reset()).unwrap();
        machine.apply(2, 1, &txn(1, vec![put("/l", Some(5))])).unwrap();
        let id = RequestId { session: 9, seq: 2, floor: 1 };
        let full = Command {
            id,
            op: Op::Txn {
                verdict: TxnDecision::Apply,
                writes: vec![put("/m", Some(5)), put("/d", None)],
                stripped: false,
            },
        };
        let stripped = full.without_ephemeral().unwrap();
        assert!(machine.apply(3, 1, &stripped.encode()).unwrap().changes.is_none());
        assert!(!machine.is_ready());
        let Some(Publication::State(kv)) = machine.apply(4, 1, &reset()).unwrap().changes else { panic!() };
        assert_eq!(Vec::from_iter(kv.records().map(|item| &item.key)), ["/d"]);
    }
}
