//! Admitting hosts: tokens, node numbers, names.

mod token;

pub use token::{Grant, Token};

use super::votes::Roster;
use super::{AdminError, Keys, put, reads_map, unconditional};
use crate::view::View;
use placement::access::ACCESS;
use placement::key;
use placement::layout::{LAYOUT, Location};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use thiserror::Error;
use wire::control::{MetaRequest, Write};
use wire::{ClusterId, NodeId};

/// Tokens that are kept. Beyond that, those that expire first are deleted.
const TOKENS_MAX: usize = 256;
const NEW_TOKEN: &str = "`drystone cluster token` on a host of the cluster prints a new one";

/// A host's name and address: no two that join may share either.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HostIdentity {
    /// The host's name, which is also its failure domain.
    pub host: String,
    /// Its control address.
    pub control: SocketAddr,
}

/// A host that asks to join.
#[derive(Clone, Debug)]
pub struct Applicant {
    pub identity: HostIdentity,
    pub token: Token,
    /// The number that it asks for.
    pub number: Option<NodeId>,
    /// The nodes of this cluster whose disks it brings.
    pub disk_owners: Vec<NodeId>,
    /// Its rack, room and site, as `layout::set_nodes` takes them.
    pub labels: Location,
}

/// Why a host is not admitted.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum JoinError {
    #[error("a token has 29 characters and begins with ds1-, or 77 and ds2-: was all of it copied?")]
    Malformed,
    /// The cluster that was reached is this one, if it says so.
    #[error(
        "the token is of another cluster than the one at this address{}: check the address",
        .0.map(|id| format!(" ({id})")).unwrap_or_default()
    )]
    OtherCluster(Option<ClusterId>),
    /// The host has no token, or one of the time when the cluster was open.
    #[error(
        "the cluster has a secret, and this host gets it only with a token that begins with ds2-: {NEW_TOKEN}"
    )]
    NeedsSecret,
    /// It was never made, or has been deleted.
    #[error("the cluster does not know this token: {NEW_TOKEN}")]
    Unknown,
    #[error("the token has expired: {NEW_TOKEN}")]
    Expired,
    /// It has admitted as many hosts as it was made for.
    #[error("the token has been used up: {NEW_TOKEN}")]
    UsedUp,
    /// Another node has the same name, address or number.
    #[error(
        "node {node} ({} at {}) has this {what} already: choose another with {flag}. If that node is gone for good, run \
         `drystone node rm {node}` on a host of the cluster first", other.host, other.control
    )]
    InUse {
        /// `name`, `address` or `number`.
        what: &'static str,
        /// The flag that sets it.
        flag: &'static str,
        node: NodeId,
        other: HostIdentity,
    },
    /// Records of a forgotten node still name the number.
    #[error("number {0} was that of a node that has been removed: choose a new one, or leave --id out")]
    NumberSpent(NodeId),
    /// The other nodes' files name the voter's old address.
    #[error(
        "node {0} is a metadata voter, which the others look for at {1}: give this host that address, and move it later"
    )]
    VoterMoved(NodeId, SocketAddr),
}

/// Stores a token. Reads `key::JOIN_TOKENS`.
pub fn issue(keys: &Keys, token: Token, grant: Grant) -> Result<MetaRequest, AdminError> {
    // Damaged tokens sort first, and so are the first to be deleted.
    let mut by_expiry: Vec<&String> = keys.names(key::JOIN_TOKENS).collect();
    by_expiry.sort_by_cached_key(|name| keys.get::<Grant>(name).ok().flatten().map(|grant| grant.expires_ms));

    let surplus = by_expiry.into_iter().rev().skip(TOKENS_MAX - 1);
    let mut writes: Vec<Write> = surplus.map(|name| Write::Delete { key: name.clone() }).collect();
    writes.push(put(token.key(), &grant)?);
    Ok(unconditional(writes))
}

/// The prefixes that `admit` reads.
pub fn reads_admit(token: Token) -> Vec<String> {
    [reads_map(), vec![key::CLUSTER.to_owned(), key::REMOVED.to_owned(), ACCESS.to_owned(), token.key()]]
        .concat()
}

/// Keeps a number from being given out again. The write compares nothing, so its transaction must be guarded.
pub(super) fn spend_number(keys: &Keys, node: NodeId) -> Result<Write, AdminError> {
    let last: NodeId = keys.get(key::LAST_NODE)?.unwrap_or(node);
    put(key::LAST_NODE.to_owned(), &last.max(node))
}

/// Gives a host its number. It gets a known one when it repeats a join that was cut off, or when it is a node that is down and was
/// reinstalled: it then brings that node's disks, or its name and number. A node that was removed for good asks for its own number.
pub fn admit(
    keys: &Keys,
    roster: &Roster,
    applicant: &Applicant,
    now_ms: u64,
) -> Result<(NodeId, MetaRequest), AdminError> {
    let view = keys.view()?;
    let mut grant = check_token(keys, &view, applicant.token, now_ms)?;

    let admission = Admission { view: &view, roster, applicant, known: known_nodes(keys, &view)? };
    let removed_number = applicant.number.filter(|node| keys.contains(&key::removed(*node)));
    let former_number = removed_number.or_else(|| admission.former_number());
    admission.check_conflicts(former_number)?;
    let node = match former_number {
        Some(node) => node,
        None => admission.new_number(keys)?,
    };

    if !admission.repeats_join(node)
        && let Some(uses_left) = &mut grant.uses_left
    {
        *uses_left = uses_left.checked_sub(1).ok_or(JoinError::UsedUp)?;
    }

    let mut writes = vec![
        put(applicant.token.key(), &grant)?,
        put(key::joined(node), &applicant.identity)?,
        spend_number(keys, node)?,
    ];
    writes.extend(removed_number.map(|node| Write::Delete { key: key::removed(node) }));
    writes.extend(super::single_copy::confine(&view, node)?);
    if !applicant.labels.is_empty() {
        // The labels go into the same transaction, so that no pool ever sees the host without them.
        let admitted = keys.after(&unconditional(writes.clone()));
        writes.extend(label_writes(&admitted, node, &applicant.labels)?);
    }

    let compares =
        [applicant.token.key(), key::node(node), ACCESS.to_owned()].map(|name| keys.unchanged(name));
    Ok((node, keys.guarded(compares.to_vec(), writes)))
}

/// Returns the grant of a token that belongs to this cluster and has not expired.
fn check_token(keys: &Keys, view: &View, token: Token, now_ms: u64) -> Result<Grant, AdminError> {
    if let Some(cluster) = view.cluster()
        && !token.is_of(cluster.id)
    {
        return Err(JoinError::OtherCluster(Some(cluster.id)).into());
    }
    if keys.contains(ACCESS) && token.verifier().is_none() {
        return Err(JoinError::NeedsSecret.into());
    }

    let stored: Option<Grant> = keys.get(&token.key())?;
    let grant = stored.filter(|grant| grant.verifier == token.verifier()).ok_or(JoinError::Unknown)?;
    if now_ms >= grant.expires_ms {
        return Err(JoinError::Expired.into());
    }
    Ok(grant)
}

/// The nodes that are registered, and those that have joined and not started yet.
pub(super) fn known_nodes(keys: &Keys, view: &View) -> Result<BTreeMap<NodeId, HostIdentity>, AdminError> {
    let mut known = BTreeMap::new();
    for name in keys.names(key::JOINED) {
        if let Some(identity) = keys.get(name)?
            && let Some(node) = key::parse_node(name)
        {
            known.insert(node, identity);
        }
    }

    for node in view.nodes().values() {
        known.insert(node.id, HostIdentity { host: node.host.clone(), control: node.control });
    }
    Ok(known)
}

/// The writes that label a node. Their comparisons are dropped: the caller's guard covers what they were checked against.
fn label_writes(keys: &Keys, node: NodeId, labels: &Location) -> Result<Vec<Write>, AdminError> {
    let request = super::layout::set_nodes(keys, &[node.to_string()], labels)?;
    let Some(MetaRequest::Txn { mut writes, .. }) = request else { return Ok(Vec::new()) };

    writes.retain(|write| match write {
        Write::Put { key, .. } | Write::Delete { key } => key.starts_with(LAYOUT),
        Write::DeletePrefix { .. } => false,
    });
    Ok(writes)
}

/// Chooses the number of an applicant.
struct Admission<'a> {
    view: &'a View,
    roster: &'a Roster,
    applicant: &'a Applicant,
    known: BTreeMap<NodeId, HostIdentity>,
}

impl Admission<'_> {
    /// Whether the applicant has joined under this number before, and has never started.
    fn repeats_join(&self, node: NodeId) -> bool {
        !self.view.nodes().contains_key(&node) && self.known.get(&node) == Some(&self.applicant.identity)
    }

    /// The number that the applicant had before, if any.
    fn former_number(&self) -> Option<NodeId> {
        let Applicant { identity, number, disk_owners, .. } = self.applicant;
        for (&node, known) in &self.known {
            if number.is_some_and(|number| number != node) || self.view.live().contains_key(&node) {
                continue;
            }

            let is_reinstalled =
                disk_owners.contains(&node) || (number.is_some() && known.host == identity.host);
            if is_reinstalled || self.repeats_join(node) {
                return Some(node);
            }
        }
        None
    }

    /// Refuses the name, the address or the number of another node, and a voter's new address.
    fn check_conflicts(&self, former_number: Option<NodeId>) -> Result<(), JoinError> {
        let Applicant { identity, number, .. } = self.applicant;
        for (&node, other) in &self.known {
            if former_number == Some(node) {
                if self.roster.has(node) && other.control != identity.control {
                    return Err(JoinError::VoterMoved(node, other.control));
                }
                continue;
            }

            let in_use = |what, flag| JoinError::InUse { what, flag, node, other: other.clone() };
            if other.host == identity.host {
                return Err(in_use("name", "--host"));
            }
            if other.control == identity.control {
                return Err(in_use("address", "--address"));
            }
            if *number == Some(node) {
                return Err(in_use("number", "--id"));
            }
        }
        Ok(())
    }

    /// The number that the applicant asks for, or else one above all that were ever used.
    fn new_number(&self, keys: &Keys) -> Result<NodeId, AdminError> {
        let disk_owners = self.view.disks().map(|disk| disk.node);
        let mut spent = disk_owners.chain(self.view.out().iter().copied()).chain(self.roster.members());

        if let Some(number) = self.applicant.number {
            if spent.any(|node| node == number) {
                return Err(JoinError::NumberSpent(number).into());
            }
            return Ok(number);
        }

        let last = spent.chain(self.known.keys().copied()).chain(keys.get(key::LAST_NODE)?).max();
        Ok(NodeId(last.map_or(1, |last| last.0.saturating_add(1))))
    }
}
