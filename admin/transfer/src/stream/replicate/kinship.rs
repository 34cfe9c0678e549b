//! The sender's side of how the two images are related: renames, ancestors that the target has, and backups that go back.

use super::{PlannedStream, SendSession, source_identity};
use crate::stream::exposure::{LossExposure, read_losses};
use crate::stream::identity;
use crate::stream::parents::{Ancestor, ParentQuery, ancestors};
use crate::stream::receiver::{Renaming, Request};
use admin_cluster::Error;
use admin_cluster::data::changes::ChangedBlocks;
use admin_cluster::error::StreamError;
use meta::backup::{Replica, replica_key};
use placement::layers::Snapshot;
use std::collections::BTreeSet;

/// A snapshot that the source inherits from, and that the target has.
#[derive(Clone)]
pub(super) struct InheritedBase {
    pub snapshot: Snapshot,
    /// `IMAGE@SNAPSHOT`, as the target knows it.
    pub spec: String,
    /// The image that has it on the target, unless that is the one which the stream goes to.
    pub parent_copy: Option<String>,
}

impl SendSession<'_> {
    /// The names of the images in the target's cluster that these snapshots were taken for.
    fn names_sent_to<'s>(&self, snapshots: impl Iterator<Item = &'s Snapshot>) -> BTreeSet<String> {
        let targets = snapshots.filter_map(|snapshot| snapshot.sent_to.as_ref()?.split_once(':'));
        targets
            .filter(|(cluster, _)| *cluster == self.target_cluster)
            .map(|(_, name)| name.to_owned())
            .collect()
    }

    /// Has the copy of a renamed source renamed too, and learns the names that the copy has had.
    pub(super) fn follow_rename(&mut self) -> Result<(), Error> {
        let mut names = self.names_sent_to(self.source_snapshots.values());
        names.remove(&self.report.target);

        // `--as` with a new name asks for a further copy.
        let is_further_copy = self.job.name.is_some() && self.target_state.identity.is_none();
        if names.is_empty() || is_further_copy || self.job.backup_job.is_some() {
            return Ok(());
        }

        let request = Request::FollowRename { names: names.into_iter().collect(), dry_run: self.job.dry_run };
        let Renaming { former, gone } = self.remote.call(&request)?;
        self.former_targets = gone.iter().map(|name| format!("{}:{name}", self.target_cluster)).collect();

        let Some(former) = former else { return Ok(()) };
        self.warn(format!("the source was renamed, so its copy {former} becomes {}", self.report.target));
        self.refresh()
    }

    /// Whether `image send` has brought this snapshot from the target's image.
    pub(super) fn came_from_target(&self, snapshot: &Snapshot) -> bool {
        snapshot.sent_from.is_some() && snapshot.sent_from == self.target_state.identity
    }

    /// Whether the target's image is one that the source is a backup of, or a clone of such a backup.
    pub(super) fn is_related(&mut self) -> Result<bool, Error> {
        let inherited = ancestors(self.cluster, self.image.id)?;
        let mut snapshots = self.source_snapshots.values().chain(inherited.iter().map(|it| &it.snapshot));
        Ok(snapshots.any(|snapshot| self.came_from_target(snapshot) || self.target_has(snapshot)))
    }

    /// Looks for an ancestor to build on, if the target has no snapshot of the image itself.
    pub(super) fn find_inherited_base(&mut self) -> Result<(), Error> {
        if self.common().next().is_some() {
            return Ok(());
        }
        let ancestors = ancestors(self.cluster, self.image.id)?;

        if self.target_state.identity.is_some() {
            // The clone of a backup goes back to the image that the backup came from.
            let mut snapshots = ancestors.into_iter().map(|ancestor| ancestor.snapshot);
            let base =
                snapshots.find(|it| self.target_has(it) && (self.job.restore || self.came_from_target(it)));
            self.inherited_base = base.map(|snapshot| InheritedBase {
                spec: format!("{}@{}", self.report.target, snapshot.name),
                snapshot,
                parent_copy: None,
            });
        } else if !ancestors.is_empty() && !self.job.flatten {
            self.inherited_base = self.find_parent_copy(ancestors)?;
        }
        Ok(())
    }

    fn find_parent_copy(&mut self, ancestors: Vec<Ancestor>) -> Result<Option<InheritedBase>, Error> {
        let losses = read_losses(self.cluster)?;
        let chain = self.cluster.ancestors(self.image.id)?;

        let mut queries = Vec::new();
        for (index, (ancestor, parent)) in ancestors.iter().zip(&chain).enumerate() {
            let mut source = None;
            if let Some(image) = &ancestor.image {
                let replica = match self.job.upstream {
                    Some(_) => self.cluster.value::<Replica>(&replica_key(image.id))?,
                    None => None,
                };
                let own = source_identity(self.cluster_id, image, &self.cluster.options(image.id)?);
                source = Some(replica.map_or(own, |replica| replica.identity));
            }
            queries.push(ParentQuery {
                id: identity(self.cluster_id, &ancestor.snapshot),
                names: self.names_of_copy(ancestor)?,
                source,
                exposure: LossExposure::new(&losses, parent.image, parent.pools(), &chain[index + 1..]),
            });
        }

        let found: Option<(usize, String)> = self.remote.call(&Request::FindParent { ancestors: queries })?;
        Ok(found.and_then(|(index, name)| {
            let snapshot = ancestors.into_iter().nth(index)?.snapshot;
            Some(InheritedBase {
                spec: format!("{name}@{}", snapshot.name),
                snapshot,
                parent_copy: Some(name),
            })
        }))
    }

    /// The names that an ancestor's copy may have.
    fn names_of_copy(&mut self, ancestor: &Ancestor) -> Result<Vec<String>, Error> {
        let id = ancestor.snapshot.image;
        let snapshots = self.cluster.snapshots(id)?;
        let mut names = self.names_sent_to(snapshots.iter());
        names.extend(self.job.parent_copies.get(&id).cloned());

        // Within one cluster, the ancestor's name is the ancestor itself, and a backup must not depend on its source.
        if self.target_cluster != self.cluster_id.to_string() {
            let former_name = self.cluster.layers(id)?.and_then(|record| record.former_name);
            let trashed_name = self.cluster.options(id)?.trashed.map(|trashed| trashed.name);
            names.extend(former_name.or(trashed_name).or(ancestor.image.as_ref().map(|it| it.name.clone())));
        }
        Ok(names.into_iter().collect())
    }

    /// The target has this snapshot already. Whoever sends a backup back expects the image to be equal to it, too.
    pub(super) fn check_restored(&mut self, snapshot: &Snapshot) -> Result<(), Error> {
        let reference = self.reference(snapshot);
        let goes_back = self.came_from_target(snapshot);
        let is_newest = self.newest().is_some_and(|newest| newest.id == reference.id);

        let was_sent_now = !self.report.transfers.is_empty();
        let needs_only_snapshot = self.job.is_for_clone || self.job.backup_job.is_some();
        if !(goes_back || is_newest) || was_sent_now || needs_only_snapshot {
            return Ok(());
        }
        if self.remote.call(&Request::Compare { id: reference.id })? {
            return Ok(());
        }

        let error = StreamError::NotRestored { image: self.report.target.clone(), snapshot: reference.name };
        if goes_back {
            return Err(error.into());
        }
        self.warn(error.to_string());
        Ok(())
    }

    /// Tells a target that has changed while the source has not, where sending the other way helps, from a split.
    pub(super) fn explain_refusal(&mut self, planned: &PlannedStream, error: Error) -> Error {
        let Some(base) = planned.base.as_ref().filter(|_| self.remote.has_diverged()) else { return error };
        match self.has_changed(&planned.snapshot, base) {
            Ok(true) => {
                StreamError::Split { image: self.report.target.clone(), snapshot: base.name.clone() }.into()
            }
            // The refusal stands without this detail.
            Ok(false) | Err(_) => error,
        }
    }

    fn has_changed(&mut self, snapshot: &Snapshot, base: &Snapshot) -> Result<bool, Error> {
        if base.image != snapshot.image {
            return Ok(true);
        }

        let source = self.open(snapshot, Some(base))?;
        let changes =
            ChangedBlocks::find(self.cluster, source.view(), Some(base.lineage.layer), 0, self.pace.stop);
        let changes = source.finish(self.cluster, changes)?;
        Ok(changes.objects().next().is_some() || snapshot.disk_bytes != base.disk_bytes)
    }
}
