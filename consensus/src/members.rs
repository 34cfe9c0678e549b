//! Who belongs to the group, as replicated state. It is part of every snapshot and changes by log entries that
//! name the whole new membership: whoever applies one knows all members, whatever it knew before. A node
//! that joins knows nobody.
//!
//! A change takes three entries. The first names the new voters as learners and says what is to become of
//! the group (`target`); the second, when they have caught up, makes the group joint: from then on a majority of the
//! old voters and one of the new ones must agree; the third drops the old voters. Every leader continues where the
//! one before stopped, because the whole plan is in here. `running::membership` decides when.

// The derives of rkyv make public types of their own, without docs.
#![allow(missing_docs)]

use crate::bounds::{ADDRESS_BYTES_MAX, VOTERS_MAX};
use crate::reader::Reader;
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState};
use rkyv::{Archive, Deserialize, Serialize};
use wire::control::VoterAddress;
use wire::{NodeId, Status};

/// The key under which people, nodes and clients find the voters. Written with every change.
pub const VOTERS_KEY: &str = "/meta/voters";

/// The members of a group.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Members {
    /// The nodes that vote. All lists are sorted.
    pub voters: Vec<NodeId>,
    /// Old voters: while there are any, a majority of them is needed, too.
    pub outgoing: Vec<NodeId>,
    /// The nodes that get the log, and do not vote yet.
    pub learners: Vec<NodeId>,
    /// Who will vote when the change in progress is complete; empty without one.
    pub target: Vec<NodeId>,
    /// Where members are reached, as far as anybody has said.
    pub addresses: Vec<VoterAddress>,
}

/// The voters at one index of the log, which is also a revision. An address that nobody knows is empty.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KnownVoters {
    pub index: u64,
    pub voters: Vec<VoterAddress>,
}

impl KnownVoters {
    pub(crate) fn is_sound(&self) -> bool {
        self.voters.len() <= VOTERS_MAX
            && self
                .voters
                .iter()
                .all(|known| known.node != NodeId(0) && known.address.len() <= ADDRESS_BYTES_MAX)
    }
}

pub fn is_majority(count: usize, of: usize) -> bool {
    2 * count > of
}

fn is_sound_list(list: &[NodeId]) -> bool {
    list.len() <= VOTERS_MAX && !list.contains(&NodeId(0)) && list.is_sorted_by(|a, b| a < b)
}

fn has_odd_size(list: &[NodeId]) -> bool {
    !list.len().is_multiple_of(2)
}

fn without(list: &[NodeId], others: &[NodeId]) -> Vec<NodeId> {
    list.iter().copied().filter(|node| !others.contains(node)).collect()
}

impl Members {
    /// The members of a new group. They are none at a node that has yet to be filled.
    pub fn founded(voters: &[NodeId]) -> Self {
        let mut voters = voters.to_vec();
        voters.sort_unstable();
        Self { voters, ..Self::default() }
    }

    /// Whether the node votes, now or until the change is complete.
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.outgoing.contains(&node)
    }

    /// Whether the node has any part in the group.
    pub fn contains(&self, node: NodeId) -> bool {
        self.is_voter(node) || self.learners.contains(&node)
    }

    /// The voters and the outgoing ones, in order.
    pub fn all_voters(&self) -> Vec<NodeId> {
        let mut all = self.voters.clone();
        all.extend(without(&self.outgoing, &self.voters));
        all.sort_unstable();
        all
    }

    /// All members, in order.
    pub fn all(&self) -> Vec<NodeId> {
        let mut all = self.all_voters();
        all.extend(&self.learners);
        all.sort_unstable();
        all
    }

    /// Whether two majorities are needed.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Whether a change is in progress.
    pub fn is_changing(&self) -> bool {
        !self.target.is_empty()
    }

    /// Whether these are not, or may not be, the founders any more.
    pub fn was_changed(&self) -> bool {
        self.is_changing() || !self.addresses.is_empty()
    }

    /// Where a member is reached.
    pub fn address(&self, node: NodeId) -> Option<&str> {
        self.addresses.iter().find(|known| known.node == node).map(|known| known.address.as_str())
    }

    /// Whether the three steps can lead to these members. This is checked wherever members come from a disk or the network,
    /// because the crate `raft` panics at others.
    pub fn is_sound(&self) -> bool {
        self.lists().into_iter().all(is_sound_list)
            && has_odd_size(&self.voters)
            && self.has_sound_addresses()
            && self.is_at_a_step()
    }

    /// The lists of nodes, in their stored order.
    fn lists(&self) -> [&[NodeId]; 4] {
        [&self.voters, &self.outgoing, &self.learners, &self.target]
    }

    fn has_sound_addresses(&self) -> bool {
        let is_sound = |known: &VoterAddress| {
            self.contains(known.node) && (1..=ADDRESS_BYTES_MAX).contains(&known.address.len())
        };
        self.addresses.is_sorted_by(|a, b| a.node < b.node) && self.addresses.iter().all(is_sound)
    }

    fn is_at_a_step(&self) -> bool {
        let Self { voters, outgoing, learners, target, .. } = self;
        if self.is_joint() {
            target == voters && outgoing != voters && has_odd_size(outgoing) && learners.is_empty()
        } else if self.is_changing() {
            target != voters && has_odd_size(target) && *learners == without(target, voters)
        } else {
            learners.is_empty()
        }
    }

    /// The first step of a change, or why it cannot be. `known` are addresses of the present voters.
    pub fn begun(
        &self,
        add: &[VoterAddress],
        remove: &[NodeId],
        known: &[VoterAddress],
    ) -> Result<Self, Status> {
        if self.is_changing() {
            return Err(Status::ChangeUnderWay);
        }
        if add.is_empty() && remove.is_empty() {
            return Err(Status::Invalid);
        }
        if add.iter().any(|new| self.voters.contains(&new.node)) {
            return Err(Status::Exists);
        }
        if remove.iter().any(|old| !self.voters.contains(old)) {
            return Err(Status::NotFound);
        }

        let mut target = without(&self.voters, remove);
        target.extend(add.iter().map(|new| new.node));
        target.sort_unstable();
        if target.len().is_multiple_of(2) || target.len() > VOTERS_MAX {
            return Err(Status::VoterCount);
        }

        let learners = without(&target, &self.voters);
        let mut next = Self { learners, target, ..self.clone() };
        for known in add.iter().chain(known) {
            if next.contains(known.node) && next.address(known.node).is_none() {
                next.addresses.push(known.clone());
            }
        }
        next.addresses.sort_unstable_by_key(|known| known.node);

        // The request may still name a node twice, or give it no address.
        if next.is_sound() { Ok(next) } else { Err(Status::Invalid) }
    }

    /// The second step, which enters the joint configuration.
    pub fn entered(&self) -> Self {
        Self {
            voters: self.target.clone(),
            outgoing: self.voters.clone(),
            learners: Vec::new(),
            ..self.clone()
        }
    }

    /// The third step, which leaves the joint configuration.
    pub fn left(&self) -> Self {
        let mut next =
            Self { outgoing: Vec::new(), learners: Vec::new(), target: Vec::new(), ..self.clone() };
        next.addresses.retain(|known| next.voters.contains(&known.node));
        next
    }

    /// Takes the first step back. After the second the new voters vote, so the change can only be completed.
    pub fn cancelled(&self) -> Result<Self, Status> {
        if !self.is_changing() {
            return Err(Status::NotFound);
        }
        if self.is_joint() { Err(Status::ChangeUnderWay) } else { Ok(self.left()) }
    }

    /// The value of `VOTERS_KEY`.
    pub fn json(&self) -> String {
        let list = |nodes: &[NodeId]| -> Vec<serde_json::Value> {
            let one = |node: &NodeId| serde_json::json!({ "node": node.0, "address": self.address(*node) });
            nodes.iter().map(one).collect()
        };
        let parts = [
            ("voters", self.voters.clone()),
            ("leaving", without(&self.outgoing, &self.voters)),
            ("joining", self.learners.clone()),
        ];
        let parts = parts.iter().filter(|(_, nodes)| !nodes.is_empty());
        let value: serde_json::Map<String, serde_json::Value> =
            parts.map(|(name, nodes)| ((*name).to_owned(), list(nodes).into())).collect();
        serde_json::Value::Object(value).to_string()
    }

    /// The change that the crate `raft` is given with the next step. It checks only whether that leaves a joint
    /// configuration, which an empty change does. The command in the entry says the rest.
    pub fn placeholder_change(&self) -> ConfChangeV2 {
        let no_op = single(ConfChangeType::AddLearnerNode, raft::INVALID_ID);
        change(if self.is_joint() { Vec::new() } else { vec![no_op] }, ConfChangeTransition::Auto)
    }

    /// The members in the form of the crate `raft`.
    pub fn conf_state(&self) -> ConfState {
        let ids = |list: &[NodeId]| list.iter().map(|node| node.0).collect();
        let mut state = ConfState::default();
        state.set_voters(ids(&self.voters));
        state.set_voters_outgoing(ids(&self.outgoing));
        state.set_learners(ids(&self.learners));
        state
    }

    /// Appends the bytes that an image has: four lists, then the addresses.
    pub fn encode(&self, out: &mut Vec<u8>) {
        for list in self.lists() {
            out.push(list.len() as u8);
            out.extend(list.iter().flat_map(|node| node.0.to_le_bytes()));
        }
        out.push(self.addresses.len() as u8);
        for known in &self.addresses {
            out.extend_from_slice(&known.node.0.to_le_bytes());
            out.push(known.address.len() as u8);
            out.extend_from_slice(known.address.as_bytes());
        }
    }

    /// Returns `None` unless the bytes are sound members.
    pub fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let list = |reader: &mut Reader<'_>| -> Option<Vec<NodeId>> {
            (0..reader.u8()?).map(|_| reader.u64().map(NodeId)).collect()
        };
        let mut members = Self {
            voters: list(reader)?,
            outgoing: list(reader)?,
            learners: list(reader)?,
            target: list(reader)?,
            addresses: Vec::new(),
        };
        for _ in 0..reader.u8()? {
            let node = NodeId(reader.u64()?);
            let len = reader.u8()?;
            members.addresses.push(VoterAddress { node, address: reader.text(usize::from(len))? });
        }
        members.is_sound().then_some(members)
    }
}

fn single(kind: ConfChangeType, node: u64) -> ConfChangeSingle {
    let mut single = ConfChangeSingle::default();
    single.set_change_type(kind);
    single.node_id = node;
    single
}

fn change(singles: Vec<ConfChangeSingle>, transition: ConfChangeTransition) -> ConfChangeV2 {
    let mut change = ConfChangeV2::default();
    change.set_transition(transition);
    change.set_changes(singles.into());
    change
}

/// One change of this kind for each of the nodes that is in none of the lists `except`.
fn singles(kind: ConfChangeType, nodes: &[u64], except: &[&[u64]]) -> Vec<ConfChangeSingle> {
    let affected = nodes.iter().filter(|node| except.iter().all(|list| !list.contains(node)));
    affected.map(|node| single(kind, *node)).collect()
}

/// The changes that take the crate `raft` from its configuration to `members`. In a group that makes one step at a time
/// there is one at most. A node that joins, or that was given other founders, needs more.
pub fn conf_changes(from: &ConfState, members: &Members) -> Vec<ConfChangeV2> {
    use ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};

    let to = members.conf_state();
    let same = |a: &[u64], b: &[u64]| a.len() == b.len() && a.iter().all(|id| b.contains(id));
    if same(&from.voters, &to.voters)
        && same(&from.voters_outgoing, &to.voters_outgoing)
        && same(&from.learners, &to.learners)
    {
        return Vec::new();
    }

    // An empty change leaves a joint configuration.
    let mut changes = Vec::new();
    if !from.voters_outgoing.is_empty() {
        changes.push(change(Vec::new(), ConfChangeTransition::Auto));
    }

    // Single changes lead to the goal, or to its old half if it is joint.
    let base = if members.is_joint() { &to.voters_outgoing } else { &to.voters };
    let mut steps = singles(AddNode, base, &[&from.voters]);
    steps.extend(singles(RemoveNode, &from.voters, &[base, &to.learners]));
    steps.extend(singles(AddLearnerNode, &to.learners, &[&from.learners]));
    steps.extend(singles(RemoveNode, &from.learners, &[base, &to.learners, &to.voters]));
    changes.extend(steps.into_iter().map(|step| change(vec![step], ConfChangeTransition::Auto)));

    if members.is_joint() {
        let mut swaps = singles(AddNode, &to.voters, &[base]);
        swaps.extend(singles(RemoveNode, base, &[&to.voters]));
        changes.push(change(swaps, ConfChangeTransition::Explicit));
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn nodes(list: &[u64]) -> Vec<NodeId> {
        list.iter().map(|id| NodeId(*id)).collect()
    }

    fn at(node: u64) -> VoterAddress {
        VoterAddress { node: NodeId(node), address: format!("10.0.0.{node}:7700") }
    }

    fn three() -> Members {
        Members::founded(&nodes(&[3, 1, 2]))
    }

    #[test]
    fn a_replacement_takes_three_steps_and_each_is_sound() {
        let known: Vec<VoterAddress> = (1..=3).map(at).collect();
        let begun = three().begun(&[at(4)], &nodes(&[3]), &known).unwrap();
        assert_eq!((&begun.learners, &begun.target), (&nodes(&[4]), &nodes(&[1, 2, 4])));
        let joint = begun.entered();
        assert_eq!((&joint.voters, &joint.outgoing), (&nodes(&[1, 2, 4]), &nodes(&[1, 2, 3])));
        let left = joint.left();
        assert_eq!((&left.voters, left.is_changing()), (&nodes(&[1, 2, 4]), false));
        assert!([&begun, &joint, &left].into_iter().all(Members::is_sound));
        assert_eq!(left.address(NodeId(4)), Some("10.0.0.4:7700"));
        assert!(left.address(NodeId(3)).is_none());
        assert_eq!(
            joint.json(),
            "{\"leaving\":[{\"address\":\"10.0.0.3:7700\",\"node\":3}],\"voters\":[\
             {\"address\":\"10.0.0.1:7700\",\"node\":1},{\"address\":\"10.0.0.2:7700\",\"node\":2},\
             {\"address\":\"10.0.0.4:7700\",\"node\":4}]}"
        );
        assert_eq!(begun.cancelled().unwrap(), Members { addresses: known, ..three() });
    }

    #[test]
    fn what_cannot_be_is_refused_by_name() {
        let begun = |add: &[u64], remove: &[u64]| {
            let add: Vec<_> = add.iter().map(|node| at(*node)).collect();
            three().begun(&add, &nodes(remove), &[]).map(|next| next.target)
        };
        assert_eq!(begun(&[4], &[3]), Ok(nodes(&[1, 2, 4])));
        assert_eq!(begun(&[4, 5], &[]), Ok(nodes(&[1, 2, 3, 4, 5])));
        assert_eq!(begun(&[], &[1, 3]), Ok(nodes(&[2])));
        assert_eq!(begun(&[], &[]), Err(Status::Invalid));
        assert_eq!(begun(&[3], &[3]), Err(Status::Exists));
        assert_eq!(begun(&[4], &[5]), Err(Status::NotFound));
        assert_eq!(begun(&[4], &[]), Err(Status::VoterCount));
        assert_eq!(begun(&[], &[1, 2, 3]), Err(Status::VoterCount));
        assert_eq!(begun(&[4, 4, 5], &[3]), Err(Status::Invalid));
        assert_eq!(begun(&[4, 5, 6, 7, 8, 9], &[]), Err(Status::VoterCount));
        let in_progress = three().begun(&[at(4)], &nodes(&[3]), &[]).unwrap();
        assert_eq!(in_progress.begun(&[at(5)], &nodes(&[2]), &[]), Err(Status::ChangeUnderWay));
        assert_eq!(in_progress.entered().cancelled(), Err(Status::ChangeUnderWay));
        assert_eq!(three().cancelled(), Err(Status::NotFound));
    }

    /// The bytes as they are written: they must not change unnoticed.
    #[test]
    fn the_bytes_are_these() {
        let members = Members::founded(&nodes(&[1])).begun(&[at(2)], &nodes(&[1]), &[]).unwrap();
        let mut bytes = Vec::new();
        members.encode(&mut bytes);
        let mut expected = vec![1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 0, 0, 0];
        expected.extend([1, 2, 0, 0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 0, 0, 0, 13]);
        expected.extend(b"10.0.0.2:7700");
        assert_eq!(bytes, expected);
        let mut reader = Reader(&bytes);
        assert_eq!(Members::decode(&mut reader), Some(members));
        for len in 0..bytes.len() {
            assert!(Members::decode(&mut Reader(&bytes[..len])).is_none(), "cut at {len}");
        }
    }

    /// Any of a few nodes, at any step of any change.
    fn any_members() -> impl Strategy<Value = Members> {
        let list = || {
            proptest::collection::btree_set(1u64..9, 1..8).prop_map(|set| {
                let odd = set.len() - (set.len() + 1) % 2;
                set.into_iter().take(odd).map(NodeId).collect::<Vec<_>>()
            })
        };
        (list(), list(), 0..3).prop_map(|(voters, target, step)| {
            let founded = Members::founded(&voters);
            let learners = without(&target, &founded.voters);
            let begun = Members { learners, target, ..founded.clone() };
            match step {
                _ if begun.target == begun.voters => founded,
                0 => founded,
                1 => begun,
                _ => begun.entered(),
            }
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        #[test]
        fn every_sound_membership_is_reached_from_every_other(a in any_members(), b in any_members()) {
            prop_assert!(a.is_sound() && b.is_sound());
            let log = crate::memlog::MemLog::new(&Members::default(), Default::default(), Default::default(), Default::default());
            let config = raft::Config { id: 1, ..raft::Config::default() };
            let logger = slog::Logger::root(slog::Discard, slog::o!());
            let mut raw = raft::RawNode::new(&config, log, &logger).unwrap();
            for members in [&a, &b] {
                let from = raw.raft.prs().conf().to_conf_state();
                for change in conf_changes(&from, members) {
                    raw.apply_conf_change(&change).unwrap();
                }
                let is = raw.raft.prs().conf().to_conf_state();
                prop_assert!(conf_changes(&is, members).is_empty(), "{is:?} is not {members:?}");
            }
        }

        #[test]
        fn random_bytes_are_no_members(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
            if let Some(members) = Members::decode(&mut Reader(&bytes)) {
                prop_assert!(members.is_sound());
            }
        }
    }
}
