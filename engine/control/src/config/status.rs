//! What a control core and the node's other threads tell each other.

use super::{ControlError, Voter};
use crate::restored::copies::{CopyPart, MetaCopy, PARTS_WAITING_MAX};
use crate::restored::{Backup, Catalogue, Journal};
use placement::layout::DiskTraits;
use placement::restored::CopyGaps;
use std::collections::{BTreeMap, VecDeque};
use std::fmt::{self, Display, Formatter};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use wire::access::NodeSecrets;
use wire::{DiskUuid, GroupId, Revision, SessionId, SliceId};

/// What a node waits for before it takes part.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Awaited {
    /// Its own cores: not all of them listen yet.
    #[default]
    Cores,
    /// Its slices: opening one takes as long as reading what is known of its objects.
    Slices {
        /// Those that are open or have failed.
        open: usize,
        /// All of the node's slices.
        all: usize,
        /// How far they have come together.
        percent: u8,
    },
    /// Voters out of reach, while those in reach have no leader.
    Voters(Vec<Voter>),
    /// The metadata group: an election, or the answer to the registration.
    Metadata,
    /// Its metadata region, which cannot be written, while no other voter answers.
    Region(reactor::DiskError),
}

impl Display for Awaited {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cores => f.write_str("starting"),
            // The Ansible role and `cluster join` continue waiting while this changes.
            Self::Slices { open, all, percent } => {
                write!(f, "opening slices: {open} of {all} are open, {percent}% done")
            }
            Self::Voters(voters) => {
                let voters: Vec<String> =
                    voters.iter().map(|voter| format!("{} at {}", voter.node, voter.addr)).collect();
                write!(f, "waiting for voters {}", voters.join(", "))
            }
            Self::Metadata => f.write_str("waiting for the metadata group"),
            Self::Region(error) => {
                write!(f, "waiting until the metadata region in data_dir can be written: {error}")
            }
        }
    }
}

/// How far a control core is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Phase {
    /// Before the registration.
    Starting(Awaited),
    /// Registered: the node takes part.
    Registered,
    /// A stop was asked for.
    Stopping,
    /// Stopped cleanly.
    Stopped,
    /// Cannot continue.
    Failed(ControlError),
}

impl Default for Phase {
    fn default() -> Self {
        Self::Starting(Awaited::default())
    }
}

/// What others may know of a control core, from any thread.
#[derive(Debug, Default)]
pub struct ControlStatus(Mutex<StatusInner>);

/// The contents of `ControlStatus`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StatusInner {
    /// How far it is.
    pub phase: Phase,
    /// What keeps it from serving, at its start or later.
    pub awaited: Option<Awaited>,
    /// Paths of the configuration whose disks do not serve.
    pub missing_disks: Vec<String>,
    /// Where clients connect.
    pub control: Option<SocketAddr>,
    /// Where `/metrics` is.
    pub http: Option<SocketAddr>,
    /// This node leads the metadata group and directs the cluster.
    pub leading: bool,
    /// What whoever assembled the node is to do for images: nothing unless it leads.
    pub jobs: crate::problems::Jobs,
    /// The running session.
    pub session: Option<SessionId>,
    /// The metadata group, a revision of its metadata and its voters: whoever assembled the node writes them on its disks.
    pub label: Option<(GroupId, Revision, Vec<Voter>)>,
    /// The groups whose disks that group has inherited.
    pub succeeds: Vec<GroupId>,
    /// Slices that failed, with the reason.
    pub failed_slices: Vec<(SliceId, String)>,
    /// Disks that the node is to take while it runs, by number of the request: whoever assembled it opens each number once
    /// and answers with `ToControl::DiskOpened`.
    pub wanted_disks: Vec<(u64, String)>,
    /// The metadata, to be kept outside: whoever assembled the node takes it (`ControlStatus::take_copy_part`).
    pub copy_parts: VecDeque<Arc<CopyPart>>,
    /// What the disks had no room for (`ControlStatus::set_copy_gaps`).
    pub copy_gaps: Option<CopyGaps>,
    /// The revision of the last copy that the node's disks have got (`ControlStatus::kept_copy`).
    pub kept: Revision,
    /// Metadata with changes that the other voters have lost, until it is saved (`ControlStatus::saved_diverged`).
    pub diverged: Option<Arc<MetaCopy>>,
    /// A file with such metadata, while there is one (`ControlStatus::set_diverged_file`).
    pub diverged_file: Option<String>,
    /// The contents of those files, until the control core takes them (`ControlStatus::offer_diverged_state`).
    pub diverged_states: Vec<Arc<Backup>>,
    /// What the node's file of secrets is to say, until whoever assembled it has written that (`ControlStatus::kept_secrets`).
    pub secrets: Option<NodeSecrets>,
    /// What that file says, until the control core takes it (`ControlStatus::offer_secrets`).
    pub offered_secrets: Option<NodeSecrets>,
    /// The newest copy of the metadata on the node's disks, until the control core takes it (`ControlStatus::offer_catalogue`).
    pub catalogue: Option<Arc<Catalogue>>,
    /// The same for their journals (`ControlStatus::offer_journal`).
    pub journals: Vec<Arc<Journal>>,
    /// What the node has found out about its disks (`ControlStatus::offer_traits`).
    pub traits: BTreeMap<DiskUuid, DiskTraits>,
}

impl ControlStatus {
    /// Each field is valid by itself, so a panic of another thread leaves nothing half done.
    pub(crate) fn lock(&self) -> MutexGuard<'_, StatusInner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A copy of the present state.
    pub fn get(&self) -> StatusInner {
        self.lock().clone()
    }

    /// Takes the next part of the metadata's copy. Each is returned once, and none may be skipped.
    pub fn take_copy_part(&self) -> Option<Arc<CopyPart>> {
        self.lock().copy_parts.pop_front()
    }

    /// Whether there is one to take.
    pub fn has_copy_parts(&self) -> bool {
        !self.lock().copy_parts.is_empty()
    }

    pub(crate) fn takes_copy_parts(&self) -> bool {
        self.lock().copy_parts.len() < PARTS_WAITING_MAX
    }

    /// Says what the copy on the disks lacks.
    pub fn set_copy_gaps(&self, gaps: Option<CopyGaps>) {
        self.set(|status| status.copy_gaps = gaps);
    }

    /// The copy of this revision is on all disks of the node that take it.
    pub fn kept_copy(&self, revision: Revision) {
        self.set(|status| status.kept = revision);
    }

    /// See `StatusInner::diverged`.
    pub fn diverged(&self) -> Option<Arc<MetaCopy>> {
        self.lock().diverged.clone()
    }

    /// The diverged metadata is durable outside the region.
    pub fn saved_diverged(&self) {
        self.lock().diverged = None;
    }

    /// Hands the control core the contents of such a file, so that it reports the images concerned.
    pub fn offer_diverged_state(&self, state: Backup) {
        self.lock().diverged_states.push(Arc::new(state));
    }

    pub(crate) fn take_diverged_states(&self) -> Vec<Arc<Backup>> {
        std::mem::take(&mut self.lock().diverged_states)
    }

    /// Sets the file that the node reports.
    pub fn set_diverged_file(&self, path: Option<String>) {
        self.lock().diverged_file = path;
    }

    /// Hands the control core the catalogue of one of its disks. To be called before the core hears of that disk.
    pub fn offer_catalogue(&self, backup: Backup) {
        let offered = Arc::new(Catalogue::new(backup));
        self.set(|status| status.catalogue = Some(Catalogue::newer(status.catalogue.take(), offered)));
    }

    /// The same for its journal, which is unpacked only if the metadata was restored.
    pub fn offer_journal(&self, journal: Journal) {
        journal.add_to(&mut self.lock().journals);
    }

    /// The newest revision of this group among what was offered and not yet taken.
    pub(crate) fn copied_revision(&self, group: GroupId) -> Option<Revision> {
        let status = self.lock();
        let of_journal = status.journals.iter().find(|journal| journal.state.group == Some(group));
        let of_catalogue = status.catalogue.as_ref().and_then(|catalogue| catalogue.revision_in(group));
        of_catalogue.max(of_journal.map(|journal| journal.state.revision))
    }

    /// Tells the control core a disk's class, and the SSD in front of it. To be called before the core hears of that disk.
    pub fn offer_traits(&self, disk: DiskUuid, traits: DiskTraits) {
        self.lock().traits.insert(disk, traits);
    }

    pub(crate) fn traits(&self, disk: DiskUuid) -> Option<DiskTraits> {
        self.lock().traits.get(&disk).cloned()
    }

    /// Hands the control core its file of secrets: before it starts, and when somebody has replaced the file.
    pub fn offer_secrets(&self, secrets: NodeSecrets) {
        let mut status = self.lock();
        status.offered_secrets = Some(secrets);
        status.secrets = None;
    }

    /// The file now says what `StatusInner::secrets` has asked for.
    pub fn kept_secrets(&self, secrets: &NodeSecrets) {
        self.lock().secrets.take_if(|wanted| wanted == secrets);
    }

    pub(crate) fn take_catalogue(&self) -> (Option<Arc<Catalogue>>, Vec<Arc<Journal>>) {
        let mut status = self.lock();
        (status.catalogue.take(), std::mem::take(&mut status.journals))
    }

    pub(crate) fn set(&self, change: impl FnOnce(&mut StatusInner)) {
        change(&mut self.lock());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::NodeId;

    #[test]
    fn voters_are_named_with_their_addresses() {
        let voter = |id: u8| Voter { node: NodeId(id.into()), addr: ([10, 0, 0, id], 7700).into() };
        assert_eq!(
            Awaited::Voters(vec![voter(2), voter(3)]).to_string(),
            "waiting for voters 2 at 10.0.0.2:7700, 3 at 10.0.0.3:7700"
        );
    }
}
