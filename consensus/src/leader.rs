//! What a leader knows beyond the replicated state: proposals that are not applied yet, and when leases
//! end. It exists only while this voter leads, has applied an entry of its own term, and knows the
//! ephemeral keys.
//!
//! A transaction is decided here, before it enters the log, against the applied state overlaid with
//! every proposal of this term. That holds when it is applied: a leader's proposals commit in order and
//! with everything before them, or not at all.
//!
//! # Invariants
//!
//! - The proposals stand in the order of the log, and all lie after the applied index.
//! - A lease's deadline lies at least its time to live after its last renewal. Only `backdate` moves it back.
//! - A key never changes between durable and ephemeral without a deletion.

use crate::bounds::{
    EPHEMERAL_BYTES_MAX, LEASE_TTL_MAX_MS, LEASE_TTL_MIN_MS, LEASES_MAX, NEW_KEYS_LEAVE_PART, PROPOSALS_MAX,
    UPKEEP_KEY, UPKEEP_LEAVES_PART, VITAL_KEYS_LEAVE_PART, VITAL_PREFIXES,
};
use crate::codec::{Command, Op, RequestId, TxnDecision};
use crate::kv::{Kv, item_bytes};
use crate::machine::{LeaseEvent, StateMachine};
use crate::planted::{Bug, Planted};
use reactor::Mono;
use reactor::invariant::holds;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use wire::Status;
use wire::control::{Compare, Write};

struct Proposal {
    index: u64,
    id: RequestId,
    op: Op,
    growth: Growth,
}

/// By how many bytes writes may make the keys grow.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Growth {
    durable: u64,
    ephemeral: u64,
    /// The lowest among the durable keys that they write.
    priority: Priority,
}

/// Who gets the last of the room, the lowest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
enum Priority {
    New,
    /// A new key of a transaction that compares [`UPKEEP_KEY`].
    Upkeep,
    /// A new key that the cluster needs to continue with what it has.
    Vital,
    #[default]
    Existing,
}

impl Priority {
    fn of_new(key: &str) -> Self {
        if VITAL_PREFIXES.iter().any(|prefix| key.starts_with(prefix)) { Self::Vital } else { Self::New }
    }

    /// The least that a transaction with these comparisons has.
    fn claimed_by(compares: &[Compare]) -> Self {
        let is_claim =
            |compare: &Compare| matches!(compare, Compare::ModRevision { key, .. } if key == UPKEEP_KEY);
        if compares.iter().any(is_claim) { Self::Upkeep } else { Self::New }
    }

    /// The room that it leaves to those above it.
    fn reserved(self, durable_max: u64) -> u64 {
        match self {
            Self::New => durable_max / NEW_KEYS_LEAVE_PART,
            Self::Upkeep => durable_max / UPKEEP_LEAVES_PART,
            Self::Vital => durable_max / VITAL_KEYS_LEAVE_PART,
            Self::Existing => 0,
        }
    }
}

/// A key as it will be when everything proposed has been applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct KeyView {
    /// This is 0 if the key does not exist.
    revision: u64,
    lease: Option<u64>,
    bytes: u64,
}

const ABSENT: KeyView = KeyView { revision: 0, lease: None, bytes: 0 };

impl KeyView {
    fn of(kv: &Kv, key: &str) -> Self {
        kv.get(key).map_or(ABSENT, |item| Self {
            revision: item.mod_revision.0,
            lease: item.lease,
            bytes: item_bytes(key, &item.value),
        })
    }

    /// The view after one write at `index`.
    fn after(self, key: &str, write: &Write, index: u64) -> Self {
        match write {
            Write::Put { key: put, value, lease } if put == key => {
                Self { revision: index, lease: *lease, bytes: item_bytes(key, value) }
            }
            Write::Delete { key: gone } if gone == key => ABSENT,
            Write::DeletePrefix { prefix } if key.starts_with(prefix.as_str()) => ABSENT,
            _ => self,
        }
    }
}

/// What becomes of a request to keep a lease.
#[derive(PartialEq, Eq, Debug)]
pub enum RenewalDecision {
    /// It is answered as soon as the leadership is confirmed.
    Renewed { ttl_ms: u64 },
    /// It needs a log entry.
    Propose(Op),
    /// It is refused for now.
    Suspended,
}

/// The leader's own knowledge.
pub struct LeaderState {
    proposals: VecDeque<Proposal>,
    deadlines: BTreeMap<u64, Mono>,
    /// The leases of former leaders that have been neither renewed nor backdated.
    inherited: BTreeSet<u64>,
    /// For how long no lease can have been renewed when this leader began.
    vacancy_ns: u64,
    /// The leases that are left to run out.
    suspended: BTreeSet<u64>,
    /// How long all leases outlast their deadlines.
    grace_ms: u64,
    planted: Planted,
}

impl LeaderState {
    /// A new leader gives every lease its whole time to live, so that the owners have time to find it. No former leader has renewed
    /// any after `renewed_before`.
    pub fn new(machine: &StateMachine, renewed_before: Mono, now: Mono, planted: Planted) -> Self {
        let mut this = Self {
            proposals: VecDeque::new(),
            deadlines: BTreeMap::new(),
            inherited: BTreeSet::new(),
            vacancy_ns: now.since(renewed_before),
            suspended: BTreeSet::new(),
            grace_ms: 0,
            planted,
        };
        for (lease, ttl_ms) in machine.leases() {
            this.extend(*lease, *ttl_ms, now);
            this.inherited.insert(*lease);
        }
        this
    }

    /// A lease may not end before `now` + its time to live.
    fn extend(&mut self, lease: u64, ttl_ms: u64, now: Mono) {
        let mut until = now.plus_ms(ttl_ms);
        if self.planted.has(Bug::LeaseExpiresEarly) {
            until = now.plus_ms(ttl_ms / 4);
        }

        let deadline = self.deadlines.entry(lease).or_insert(until);
        *deadline = (*deadline).max(until);
        self.inherited.remove(&lease);
    }

    /// Takes the vacancy off a lease that has not been renewed since.
    pub fn backdate(&mut self, lease: u64) {
        if self.inherited.remove(&lease)
            && let Some(deadline) = self.deadlines.get_mut(&lease)
        {
            *deadline = Mono(deadline.0.saturating_sub(self.vacancy_ns));
        }
    }

    /// Adds a pause of this process to every lease, since their owners could not renew them meanwhile.
    pub fn postpone_expiries(&mut self, ns: u64) {
        for deadline in self.deadlines.values_mut() {
            *deadline = deadline.plus_ns(ns);
        }
    }

    pub fn suspend_renewals(&mut self, leases: BTreeSet<u64>) {
        self.suspended = leases;
    }

    pub fn set_lease_grace(&mut self, grace_ms: u64) {
        self.grace_ms = grace_ms;
    }

    /// Whether no more proposals fit.
    pub fn is_full(&self) -> bool {
        self.proposals.len() >= PROPOSALS_MAX
    }

    /// Whether a step of a change of the members is proposed and not applied.
    pub fn is_changing_members(&self) -> bool {
        self.proposals.iter().any(|proposal| matches!(proposal.op, Op::Members { .. }))
    }

    /// Whether this request is proposed and not applied.
    pub fn is_proposed(&self, id: RequestId) -> bool {
        let mut is_proposed = self
            .proposals
            .iter()
            .any(|proposal| proposal.id.session == id.session && proposal.id.seq == id.seq);
        if self.planted.has(Bug::DedupForgotten) {
            is_proposed = false;
        }
        is_proposed
    }

    /// Notes that `command` has entered the log at `index`.
    pub fn on_proposed(&mut self, machine: &StateMachine, index: u64, command: Command) {
        holds(index > self.proposals.back().map_or(machine.applied().index, |last| last.index));

        let growth = match &command.op {
            Op::Txn { writes, .. } => self.growth(machine, writes),
            _ => Growth::default(),
        };
        let proposal = Proposal { index, id: command.id, op: command.op, growth };
        self.proposals.push_back(proposal);
    }

    /// Everything up to `index` has been applied.
    pub fn on_applied(&mut self, index: u64, event: Option<LeaseEvent>, now: Mono) {
        while self.proposals.front().is_some_and(|proposal| proposal.index <= index) {
            self.proposals.pop_front();
        }

        match event {
            Some(LeaseEvent::Set { lease, ttl_ms }) => self.extend(lease, ttl_ms, now),
            Some(LeaseEvent::Ended(lease)) => {
                self.deadlines.remove(&lease);
            }
            Some(LeaseEvent::Reset) => self.deadlines.clear(),
            None => {}
        }
    }

    fn view(&self, machine: &StateMachine, key: &str) -> KeyView {
        let mut view = KeyView::of(machine.kv(), key);
        for proposal in &self.proposals {
            match &proposal.op {
                Op::Txn { writes, .. } | Op::Members { writes, .. } => {
                    view = writes.iter().fold(view, |view, write| view.after(key, write, proposal.index));
                }
                Op::LeaseEnd { lease } if view.lease == Some(*lease) => view = ABSENT,
                Op::EphemeralReset if view.lease.is_some() => view = ABSENT,
                Op::LeaseSet { .. } | Op::LeaseEnd { .. } | Op::EphemeralReset => {}
            }
        }
        view
    }

    /// The lease's time to live once everything proposed is applied.
    fn pending_ttl(&self, machine: &StateMachine, lease: u64) -> Option<u64> {
        let mut ttl = machine.leases().get(&lease).copied();
        for proposal in &self.proposals {
            match &proposal.op {
                Op::LeaseSet { lease: set, ttl_ms } if *set == lease => ttl = Some(*ttl_ms),
                Op::LeaseEnd { lease: ended } if *ended == lease => ttl = None,
                Op::EphemeralReset => ttl = None,
                Op::LeaseSet { .. } | Op::LeaseEnd { .. } | Op::Txn { .. } | Op::Members { .. } => {}
            }
        }
        ttl
    }

    /// What writes add, less what they delete or shorten.
    fn growth(&self, machine: &StateMachine, writes: &[Write]) -> Growth {
        let named = writes.iter().flat_map(|write| match write {
            Write::Put { key, .. } | Write::Delete { key } => Some(key.as_str()),
            Write::DeletePrefix { .. } => None,
        });

        let mut durable: i64 = 0;
        let mut ephemeral: i64 = 0;
        let mut priority = Priority::Existing;
        for key in BTreeSet::from_iter(named) {
            let before = self.view(machine, key);
            let after = writes.iter().fold(before, |view, write| view.after(key, write, u64::MAX));

            *if before.lease.is_some() { &mut ephemeral } else { &mut durable } -= before.bytes as i64;
            *if after.lease.is_some() { &mut ephemeral } else { &mut durable } += after.bytes as i64;
            if before == ABSENT && after != ABSENT && after.lease.is_none() {
                priority = priority.min(Priority::of_new(key));
            }
        }
        Growth { durable: durable.max(0) as u64, ephemeral: ephemeral.max(0) as u64, priority }
    }

    /// Decides a transaction. `durable_max` bounds the bytes of the durable keys.
    pub fn decide(
        &self,
        machine: &StateMachine,
        compares: &[Compare],
        writes: &[Write],
        durable_max: u64,
    ) -> TxnDecision {
        if let Some(index) = compares.iter().position(|compare| !self.is_true(machine, compare)) {
            return TxnDecision::CompareFailed(index as u32);
        }

        let space = self.check_space(machine, writes, Priority::claimed_by(compares), durable_max);
        match space.and_then(|()| self.check_leases(machine, writes)) {
            Ok(()) => TxnDecision::Apply,
            Err(status) => TxnDecision::refused(status),
        }
    }

    fn is_true(&self, machine: &StateMachine, compare: &Compare) -> bool {
        match compare {
            Compare::ModRevision { key, revision } => self.view(machine, key).revision == revision.0,
            Compare::Exists { key } => self.view(machine, key).revision != 0,
            Compare::Bound { key, lease } => self.view(machine, key).lease == Some(*lease),
        }
    }

    /// What does not grow always fits, because deleting and overwriting are the way out of a full store.
    fn check_space(
        &self,
        machine: &StateMachine,
        writes: &[Write],
        claimed: Priority,
        durable_max: u64,
    ) -> Result<(), Status> {
        let growth = self.growth(machine, writes);
        let mut durable_bytes = machine.kv().durable_bytes() + growth.durable;
        let mut ephemeral_bytes = machine.kv().ephemeral_bytes() + growth.ephemeral;
        for proposal in &self.proposals {
            durable_bytes += proposal.growth.durable;
            ephemeral_bytes += proposal.growth.ephemeral;
        }

        let reserved = growth.priority.max(claimed).reserved(durable_max);
        let durable_fits = growth.durable == 0 || durable_bytes <= durable_max - reserved;
        let ephemeral_fits = growth.ephemeral == 0 || ephemeral_bytes <= EPHEMERAL_BYTES_MAX;
        if durable_fits && ephemeral_fits { Ok(()) } else { Err(Status::NoSpace) }
    }

    /// Leases must exist, and a key does not change between durable and ephemeral without a deletion: a
    /// voter that reads its log back sees no ephemeral writes, and must come to the same durable keys.
    fn check_leases(&self, machine: &StateMachine, writes: &[Write]) -> Result<(), Status> {
        for (position, write) in writes.iter().enumerate() {
            let Write::Put { key, lease, .. } = write else { continue };
            if lease.is_some_and(|lease| self.pending_ttl(machine, lease).is_none()) {
                return Err(Status::NotFound);
            }

            let mut before = self.view(machine, key);
            for earlier in writes.iter().take(position) {
                before = before.after(key, earlier, u64::MAX);
            }
            if before != ABSENT && before.lease.is_some() != lease.is_some() {
                return Err(Status::Invalid);
            }
        }
        Ok(())
    }

    /// Extends a lease that exists with this time to live. Anything else has to go through the log.
    pub fn renew(&mut self, machine: &StateMachine, lease: u64, ttl_ms: u64, now: Mono) -> RenewalDecision {
        if self.suspended.contains(&lease) {
            return RenewalDecision::Suspended;
        }

        let ttl_ms = ttl_ms.clamp(LEASE_TTL_MIN_MS, LEASE_TTL_MAX_MS);
        let pending_ttl = self.pending_ttl(machine, lease);
        if machine.leases().get(&lease) == Some(&ttl_ms) && pending_ttl == Some(ttl_ms) {
            self.extend(lease, ttl_ms, now);
            return RenewalDecision::Renewed { ttl_ms };
        }

        if pending_ttl.is_none() && machine.leases().len() + self.proposals.len() >= LEASES_MAX {
            return RenewalDecision::Propose(Op::refusing(TxnDecision::refused(Status::NoSpace)));
        }
        RenewalDecision::Propose(Op::LeaseSet { lease, ttl_ms })
    }

    /// Whether a renewal may be confirmed: the lease is there and is not about to end.
    pub fn is_live(&self, machine: &StateMachine, lease: u64) -> bool {
        machine.leases().contains_key(&lease) && self.pending_ttl(machine, lease).is_some()
    }

    /// Leases whose time is over and whose end is not yet proposed.
    pub fn expired(&self, machine: &StateMachine, now: Mono) -> Vec<u64> {
        self.deadlines
            .iter()
            .filter(|(lease, deadline)| {
                deadline.plus_ms(self.grace_ms) < now && self.is_live(machine, **lease)
            })
            .map(|(lease, _)| *lease)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::Revision;

    fn put(key: &str, lease: Option<u64>) -> Write {
        Write::Put { key: key.into(), value: "1".into(), lease }
    }

    fn absent(key: &str) -> Compare {
        Compare::ModRevision { key: key.into(), revision: Revision(0) }
    }

    fn setup() -> (StateMachine, LeaderState) {
        let mut machine = StateMachine::new(Planted::none());
        let command = |op| Command { id: RequestId::default(), op };
        machine.apply(1, 1, &command(Op::EphemeralReset).encode()).unwrap();
        machine.apply(2, 1, &command(Op::LeaseSet { lease: 7, ttl_ms: 1000 }).encode()).unwrap();
        let serving = LeaderState::new(&machine, Mono(0), Mono(0), Planted::none());
        (machine, serving)
    }

    fn propose(machine: &StateMachine, serving: &mut LeaderState, index: u64, op: Op) {
        serving.on_proposed(machine, index, Command { id: RequestId::default(), op });
    }

    fn txn(writes: Vec<Write>) -> Op {
        Op::Txn { verdict: TxnDecision::Apply, writes, stripped: false }
    }

    #[test]
    fn compares_see_proposals_that_are_not_applied() {
        let (machine, mut serving) = setup();
        assert_eq!(serving.decide(&machine, &[absent("/a")], &[], 1 << 20), TxnDecision::Apply);
        propose(&machine, &mut serving, 3, txn(vec![put("/a", None)]));
        assert_eq!(serving.decide(&machine, &[absent("/a")], &[], 1 << 20), TxnDecision::CompareFailed(0));
        let at_three = Compare::ModRevision { key: "/a".into(), revision: Revision(3) };
        assert_eq!(serving.decide(&machine, &[at_three], &[], 1 << 20), TxnDecision::Apply);
        propose(&machine, &mut serving, 4, txn(vec![Write::DeletePrefix { prefix: "/".into() }]));
        assert_eq!(serving.decide(&machine, &[absent("/a")], &[], 1 << 20), TxnDecision::Apply);
    }

    #[test]
    fn kinds_do_not_mix_and_leases_must_exist() {
        let (machine, mut serving) = setup();
        propose(&machine, &mut serving, 3, txn(vec![put("/d", None), put("/e", Some(7))]));
        let refuse = |status| TxnDecision::refused(status);
        let decide = |writes: &[Write]| serving.decide(&machine, &[], writes, 1 << 20);
        assert_eq!(decide(&[put("/d", Some(7))]), refuse(Status::Invalid));
        assert_eq!(decide(&[put("/e", None)]), refuse(Status::Invalid));
        assert_eq!(decide(&[put("/x", Some(8))]), refuse(Status::NotFound));
        assert_eq!(decide(&[Write::Delete { key: "/e".into() }, put("/e", None)]), TxnDecision::Apply);
    }

    #[test]
    fn a_key_is_bound_to_the_lease_it_was_put_with_last() {
        let (machine, mut serving) = setup();
        let bound = |lease| Compare::Bound { key: "/e".into(), lease };
        assert_eq!(serving.decide(&machine, &[bound(7)], &[], 1 << 20), TxnDecision::CompareFailed(0));
        propose(&machine, &mut serving, 3, txn(vec![put("/e", Some(7))]));
        assert_eq!(serving.decide(&machine, &[bound(7)], &[], 1 << 20), TxnDecision::Apply);
        assert_eq!(serving.decide(&machine, &[bound(8)], &[], 1 << 20), TxnDecision::CompareFailed(0));
        propose(&machine, &mut serving, 4, txn(vec![put("/e", Some(8))]));
        assert_eq!(serving.decide(&machine, &[bound(7)], &[], 1 << 20), TxnDecision::CompareFailed(0));
        propose(&machine, &mut serving, 5, txn(vec![Write::Delete { key: "/e".into() }]));
        assert_eq!(serving.decide(&machine, &[bound(8)], &[], 1 << 20), TxnDecision::CompareFailed(0));
    }

    #[test]
    fn full_refuses_growth_and_nothing_else() {
        let (machine, mut serving) = setup();
        propose(&machine, &mut serving, 3, txn(vec![put("/d", None)]));
        let decide = |writes: &[Write]| serving.decide(&machine, &[], writes, 30);
        assert_eq!(decide(&[put("/e", None)]), TxnDecision::refused(Status::NoSpace));
        assert_eq!(decide(&[put("/d", None)]), TxnDecision::Apply);
        assert_eq!(decide(&[Write::Delete { key: "/d".into() }]), TxnDecision::Apply);
    }

    #[test]
    fn the_reserve_is_for_what_runs_and_for_what_frees_more_than_it_adds() {
        let (machine, mut serving) = setup();
        let sized = |key: &str, bytes: u64| {
            let value = "1".repeat((bytes - item_bytes(key, "")) as usize);
            Write::Put { key: key.into(), value, lease: None }
        };
        propose(&machine, &mut serving, 3, txn(vec![sized("/images/1", 2_800)]));

        let fits = |writes: &[Write]| serving.decide(&machine, &[], writes, 3_200) == TxnDecision::Apply;
        assert!(!fits(&[sized("/images/2", 40)]));
        assert!(fits(&[sized("/holds/1", 300)]) && !fits(&[sized("/holds/1", 301)]));
        assert!(!fits(&[sized("/holds/1", 40), sized("/images/2", 40)]));
        assert!(fits(&[sized("/images/1", 3_200)]) && !fits(&[sized("/images/1", 3_201)]));
        assert!(fits(&[Write::Delete { key: "/images/1".into() }, sized("/layers/1", 2_800)]));

        let upkeep = [Compare::ModRevision { key: UPKEEP_KEY.into(), revision: wire::Revision(0) }];
        let fits = |bytes| {
            serving.decide(&machine, &upkeep, &[sized("/images/2", bytes)], 3_200) == TxnDecision::Apply
        };
        assert!(fits(200) && !fits(201));
    }

    #[test]
    fn a_lease_about_to_end_is_created_again() {
        let (machine, mut serving) = setup();
        assert_eq!(serving.renew(&machine, 7, 1000, Mono(0)), RenewalDecision::Renewed { ttl_ms: 1000 });
        assert!(serving.expired(&machine, Mono(999_999_999)).is_empty());
        assert_eq!(serving.expired(&machine, Mono(1_000_000_001)), [7]);
        propose(&machine, &mut serving, 3, Op::LeaseEnd { lease: 7 });
        assert!(serving.expired(&machine, Mono(u64::MAX)).is_empty());
        let again = serving.renew(&machine, 7, 1000, Mono(0));
        assert_eq!(again, RenewalDecision::Propose(Op::LeaseSet { lease: 7, ttl_ms: 1000 }));
    }
}
