//! The metadata group that this node belongs to, and what the node does while it has no metadata.
//!
//! # Invariants
//!
//! - The node helps to found a group only if all its slices are open, and none of its disks has ever belonged to one.

use super::MetaRoute;
use super::voters::known_voters;
use crate::config::{ControlConfig, Voter};
use crate::decide::NodeFacts;
use crate::periods::{LOG_REPEAT_MS, USUAL_METADATA_WAIT_MS};
use consensus::{GROUP_KEY, Group, Standing, VOTERS_KEY, WaitReason};
use engine::msg::generation;
use reactor::{Env, Mono, OUTAGE_LOG};
use std::net::SocketAddr;
use std::rc::Rc;
use wire::{GroupId, NodeId, Revision};

/// A time in which the node's voter has no metadata.
struct MetadataWait {
    since: Mono,
    reason: WaitReason,
}

/// What is known of the node's group.
#[derive(Default)]
pub struct OwnGroup {
    record: Option<Rc<Group>>,
    /// The revisions of the group's key and of the voters' key that the last label for the disks was made from.
    labelled_group: Revision,
    labelled_voters: Revision,
    wait: Option<MetadataWait>,
    /// When the wait may be logged next.
    log_wait_at: Mono,
    /// When a node of another group may be logged next.
    log_foreign_at: Mono,
}

impl OwnGroup {
    /// The group as the metadata describes it.
    pub fn record(&self) -> Option<&Rc<Group>> {
        self.record.as_ref()
    }

    /// The group that the metadata names, or without metadata the one on the newest disk label.
    pub fn id(&self, config: &ControlConfig) -> Option<GroupId> {
        match &self.record {
            Some(group) => Some(group.identity),
            None => config.disk_labels.iter().max_by_key(|label| label.revision).map(|label| label.group),
        }
    }

    /// Whether the node has been without metadata for longer than is usual.
    pub fn has_waited_long(&self, now: Mono) -> bool {
        self.wait.as_ref().is_some_and(|wait| now > wait.since.plus_ms(USUAL_METADATA_WAIT_MS))
    }

    fn end_wait(&mut self, node: NodeId, now: Mono) {
        if self.has_waited_long(now) {
            tracing::info!(target: OUTAGE_LOG, %node, "this node has its metadata");
        }
        self.wait = None;
    }

    /// Logs that a voter belongs to another group of the same cluster identity.
    pub fn log_foreign_voter(
        &mut self,
        config: &ControlConfig,
        now: Mono,
        voter: NodeId,
        theirs: Option<GroupId>,
    ) {
        if now < self.log_foreign_at {
            return;
        }
        self.log_foreign_at = now.plus_ms(LOG_REPEAT_MS);

        let own = self.id(config).unwrap_or_default();
        let theirs = theirs.map_or_else(|| "another one".to_owned(), |theirs| theirs.to_string());
        tracing::error!(
            node = %config.node, %voter, %own, theirs,
            "a voter belongs to another metadata group: two clusters were founded with one cluster.id. Check cluster.voters \
             on both; the nodes of one of them need a cluster.id of their own and disks prepared for it"
        );
    }
}

/// Whether nothing on this node's disks belongs to any metadata. Disks of older versions do not name a group: they
/// belong to one when they have ever held something.
fn has_only_new_disks(facts: NodeFacts<'_>) -> bool {
    let mut slices = facts.config.slices();
    facts.config.disk_labels.is_empty()
        && slices.all(|slice| match facts.slices.outcome(slice.id) {
            Some(Ok(opened)) => !generation::has_held(opened.generation),
            _ => false,
        })
}

impl MetaRoute {
    /// Publishes a new label for the node's disks when the group or its voters have changed, and then returns the group.
    /// `control` is the node's own address.
    pub(crate) fn follow_group(
        &mut self,
        env: &mut dyn Env,
        facts: NodeFacts<'_>,
        control: Option<SocketAddr>,
    ) -> Option<GroupId> {
        let own = &mut self.own_group;
        let group_revision = facts.mirror.revision_of(GROUP_KEY);
        let voters_revision = facts.mirror.revision_of(VOTERS_KEY);
        let is_labelled = group_revision == own.labelled_group && voters_revision == own.labelled_voters;
        if !facts.mirror.is_ready() || is_labelled || group_revision == Revision(0) {
            return None;
        }

        // A record that cannot be parsed leaves the last label in place.
        let group = Group::parse(&facts.mirror.get(GROUP_KEY)?.value)?;
        let identity = group.identity;
        facts.config.status.set(|status| status.succeeds.clone_from(&group.succeeds));
        own.record = Some(Rc::new(group));
        own.labelled_group = group_revision;
        own.labelled_voters = voters_revision;

        for link in &mut self.links {
            link.greet_as(env, identity);
        }

        let revision = group_revision.max(voters_revision);
        let voters = self.voters_to_remember(facts, control);
        facts.config.status.set(|status| status.label = Some((identity, revision, voters)));
        Some(identity)
    }

    fn voters_to_remember(&self, facts: NodeFacts<'_>, control: Option<SocketAddr>) -> Vec<Voter> {
        let known = known_voters(facts.mirror).voters;
        if known.is_empty() {
            return facts.config.voters.clone();
        }

        let own = |node: NodeId| control.filter(|_| node == facts.config.node);
        known
            .iter()
            .filter_map(|voter| {
                let published = || voter.address.as_ref()?.parse().ok();
                let addr =
                    own(voter.node).or_else(published).or_else(|| self.address_of(facts, voter.node))?;
                Some(Voter { node: voter.node, addr })
            })
            .collect()
    }

    fn awaits_metadata(&self) -> bool {
        self.voter().is_some_and(|node| node.standing() == Standing::Waits)
    }

    /// The node's voter has no metadata.
    pub(crate) fn begin_wait(&mut self, env: &mut dyn Env, facts: NodeFacts<'_>, reason: WaitReason) {
        self.own_group.wait = Some(MetadataWait { since: env.now(), reason });
        self.own_group.log_wait_at = env.now().plus_ms(USUAL_METADATA_WAIT_MS);
        self.update_may_found(env, facts);
    }

    /// Lets a voter without metadata know whether it may found a group.
    pub(crate) fn update_may_found(&mut self, env: &mut dyn Env, facts: NodeFacts<'_>) {
        if !self.awaits_metadata() {
            return;
        }

        let may_found = has_only_new_disks(facts);
        if let Some(node) = self.voter_mut() {
            node.set_free(env, may_found);
        }
    }

    /// Logs what a node without metadata waits for, and what a person can do.
    pub(crate) fn log_missing_metadata(&mut self, facts: NodeFacts<'_>, now: Mono) {
        let Some(MetadataWait { reason, .. }) = &self.own_group.wait else { return };
        if !self.awaits_metadata() {
            return self.own_group.end_wait(facts.config.node, now);
        }
        if now < self.own_group.log_wait_at {
            return;
        }

        // Whether disks without a label have held anything is known only when they have opened.
        let mut slices = facts.config.slices();
        let is_opening = slices.any(|slice| facts.slices.is_opening(slice.id));
        if *reason == WaitReason::Blank && facts.config.disk_labels.is_empty() && is_opening {
            return;
        }

        let lost = match reason {
            WaitReason::Blank => "its metadata region is blank".to_owned(),
            WaitReason::Lost(error) => format!("{error}"),
        };
        let others: Vec<String> =
            self.uplink_candidates(facts).nodes.iter().map(|voter| voter.node.to_string()).collect();
        let others = if others.is_empty() {
            "No other voter is known that could have it.".to_owned()
        } else {
            let others = others.join(", ");
            format!("It is filled by itself as soon as a majority of the other voters ({others}) has it.")
        };

        let node = facts.config.node;
        if *reason == WaitReason::Blank && has_only_new_disks(facts) {
            tracing::warn!(
                %node,
                "this node has no metadata and its disks are new: it founds a cluster together with all voters of the \
                 configuration, as soon as each of them is up and as new. `drystone meta found` founds it without those that \
                 are missing. {others}"
            );
        } else {
            tracing::error!(
                %node,
                "this node's disks belong to metadata that is not here: {lost}. Nothing is founded over them. {others} Is \
                 data_dir mounted, and the right one? If the metadata is lost on all voters: `drystone meta restore FILE` \
                 brings back a copy, `drystone meta rebuild` makes it again from the disks"
            );
        }
        self.own_group.log_wait_at = now.plus_ms(LOG_REPEAT_MS);
    }
}
