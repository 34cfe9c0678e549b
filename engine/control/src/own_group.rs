//! Whose this node is: the metadata group, as the metadata says itself, as the node's disks remember it, and what follows
//! while the node has no metadata.

use crate::config::Voter;
use crate::core::ControlCore;
use crate::drive::Meta;
use consensus::{GROUP_KEY, Group, MetaNode, Standing, VOTERS_KEY, WaitReason};
use engine::msg::generation;
use reactor::{Env, Mono};
use std::rc::Rc;
use wire::{GroupId, NodeId, Revision};

/// How long a node may be without metadata before it says so, in milliseconds: founding a group and filling a voter take
/// less.
const SAY_AFTER_MS: u64 = 2_000;
/// Pause before it says so again, in milliseconds.
const SAY_AGAIN_MS: u64 = 60_000;

/// What is known of the node's group.
#[derive(Default)]
pub struct OwnGroup {
    /// As the metadata says.
    pub group: Option<Rc<Group>>,
    /// Revisions of the keys that the disks were told of.
    told: (Revision, Revision),
    /// Since when the node has no metadata, and why.
    waits: Option<(Mono, WaitReason)>,
    say_at: Mono,
    /// When a node of another group may be logged again.
    log_foreign_at: Mono,
}

impl OwnGroup {
    /// Whether the node has been without metadata for longer than is usual.
    pub fn waits_long(&self, now: Mono) -> bool {
        self.waits.as_ref().is_some_and(|(since, _)| now > since.plus_ms(SAY_AFTER_MS))
    }
}

impl ControlCore {
    /// The group that this node belongs to: as its metadata says, or without any as its disks remember.
    pub(crate) fn belongs_to(&self) -> Option<GroupId> {
        let known = self.belongs.group.as_ref().map(|group| group.identity);
        known.or_else(|| self.config.disk_labels.iter().max_by_key(|b| b.revision).map(|b| b.group))
    }

    /// Takes over what the metadata says of itself: the node's disks are to remember it.
    pub(crate) fn follow_group(&mut self, env: &mut dyn Env) {
        if !self.mirror.is_ready() {
            return;
        }
        let at = |key| self.mirror.get(key).map_or(Revision(0), |item| item.mod_revision);
        let now = (at(GROUP_KEY), at(VOTERS_KEY));
        if now == self.belongs.told || now.0 == Revision(0) {
            return;
        }
        let Some(group) = self.mirror.get(GROUP_KEY).and_then(|item| Group::parse(&item.value)) else {
            return;
        };
        self.belongs.told = now;
        let (identity, revision) = (group.identity, now.0.max(now.1));
        self.config.status.set(|status| status.succeeds.clone_from(&group.succeeds));
        self.belongs.group = Some(Rc::new(group));
        self.links.iter_mut().for_each(|link| link.greet_as(env, identity));
        let voters = self.voters_to_remember();
        self.config.status.set(|status| status.label = Some((identity, revision, voters)));
    }

    fn voters_to_remember(&self) -> Vec<Voter> {
        let known = self.known_voters().voters;
        if known.is_empty() {
            return self.config.voters.clone();
        }
        let own = |node: NodeId| self.control_addr.filter(|_| node == self.config.node);
        known
            .iter()
            .filter_map(|voter| {
                let told = || voter.address.as_ref()?.parse().ok();
                let addr = own(voter.node).or_else(told).or_else(|| self.address_of(voter.node))?;
                Some(Voter { node: voter.node, addr })
            })
            .collect()
    }

    /// Whether nothing on this node's disks belongs to any metadata. Disks of older versions do not name a group: they
    /// belong to one when they have ever held something.
    fn is_free(&self) -> bool {
        let mut slices = self.config.disks.iter().flat_map(|disk| &disk.slices);
        self.config.disk_labels.is_empty()
            && slices.all(|slice| match self.opened.get(&slice.id) {
                Some(Ok(opened)) => !generation::has_held(opened.generation),
                _ => false,
            })
    }

    /// Tells this node's part in the group whether it may found one.
    pub(crate) fn tell_free(&mut self, env: &mut dyn Env) {
        let waits = |node: &MetaNode| node.standing() == Standing::Waits;
        if matches!(&self.meta, Meta::Voter(node) if waits(node)) {
            let free = self.is_free();
            if let Meta::Voter(node) = &mut self.meta {
                node.set_free(env, free);
            }
        }
    }

    /// This node has no metadata, or has some again.
    pub(crate) fn note_waiting(&mut self, now: Mono, lack: Option<WaitReason>) {
        match lack {
            Some(lack) => {
                self.belongs.waits = Some((now, lack));
                self.belongs.say_at = now.plus_ms(SAY_AFTER_MS);
            }
            None => {
                if self.belongs.waits_long(now) {
                    tracing::info!(node = %self.config.node, "this node has its metadata");
                }
                self.belongs.waits = None;
            }
        }
    }

    /// Says what a node without metadata waits for, and what a person can do.
    pub(crate) fn say_waiting(&mut self, now: Mono) {
        let stands = matches!(&self.meta, Meta::Voter(node) if node.standing() == Standing::Waits);
        if self.belongs.waits.is_some() && !stands {
            return self.note_waiting(now, None);
        }
        let Some((_, lack)) = &self.belongs.waits else { return };
        if now < self.belongs.say_at {
            return;
        }
        // Whether disks without a label have held anything is known only when they have opened.
        let mut slices = self.config.disks.iter().flat_map(|disk| &disk.slices);
        let is_opening = slices.any(|slice| !self.opened.contains_key(&slice.id));
        if *lack == WaitReason::Blank && self.config.disk_labels.is_empty() && is_opening {
            return;
        }

        let lost = match lack {
            WaitReason::Blank => "its metadata region is blank".to_owned(),
            WaitReason::Lost(error) => format!("{error}"),
        };
        let others: Vec<String> = self.others().0.iter().map(|voter| voter.node.to_string()).collect();
        let others = match others.is_empty() {
            true => "No other voter is known that could have it.".to_owned(),
            false => format!(
                "It is filled by itself as soon as a majority of the other voters ({}) has it.",
                others.join(", ")
            ),
        };
        let node = self.config.node;
        if *lack == WaitReason::Blank && self.is_free() {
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
        self.belongs.say_at = now.plus_ms(SAY_AGAIN_MS);
    }

    /// A voter belongs to another group of the same cluster identity.
    pub(crate) fn other_group(&mut self, now: Mono, voter: NodeId, theirs: Option<GroupId>) {
        if now < self.belongs.log_foreign_at {
            return;
        }
        self.belongs.log_foreign_at = now.plus_ms(SAY_AGAIN_MS);
        let (node, own) = (self.config.node, self.belongs_to().unwrap_or_default());
        let theirs = theirs.map_or_else(|| "another one".to_owned(), |theirs| theirs.to_string());
        tracing::error!(
            %node, %voter, %own, theirs,
            "a voter belongs to another metadata group: two clusters were founded with one cluster.id. Check cluster.voters \
             on both; the nodes of one of them need a cluster.id of their own and disks prepared for it"
        );
    }
}
