//! How the target's images are related to the source: as its copy, its original, its copy under a former name, or its parent's copy.

use super::{Receiver, Renaming};
use crate::stream::claim::Claim;
use crate::stream::exposure::LossExposure;
use crate::stream::format::{Header, SnapshotRef};
use crate::stream::parents::{ParentQuery, find_snapshot};
use crate::stream::receive::{StreamTarget, find_image};
use admin_cluster::Error;
use admin_cluster::data::changes::ImageView;
use client::OpenMode;
use meta::txn::AdminError;
use meta::txn::edit::{Edit, claim};
use placement::Image;
use placement::layers::Snapshot;
use serde::de::IgnoredAny;

/// What an image on the target is to the source.
#[derive(Default)]
pub(super) struct Relation {
    /// `image send` has left it as a copy of this source.
    pub is_copy: bool,
    /// See `TargetState::needs_all`.
    pub needs_all: bool,
    /// It is a copy whose record says of every loss since its first backup whether that concerns it.
    has_known_history: bool,
    /// See `CopyOf::is_original`.
    pub is_original: bool,
}

impl Receiver<'_> {
    pub(super) fn relation_to(&mut self, image: &Image) -> Result<Relation, Error> {
        let ancestors = self.cluster.ancestors(image.id)?;
        let own = LossExposure::new(&self.losses, image.id, image.pools(), &ancestors);
        let record = self.cluster.options(image.id)?.copy_of;

        let is_original = match &record {
            Some(record) => record.is_original,
            None => self.cluster.snapshots(image.id)?.iter().any(|it| self.hello.is_base_of_way_back(it)),
        };

        let Some(copy) = record.filter(|copy| copy.source == self.hello.source) else {
            // Nothing says when the snapshots of such an image were last known to be whole.
            let needs_all = self.hello.restore && own.last_hit > 0;
            return Ok(Relation { needs_all, is_original, ..Relation::default() });
        };
        let is_intact = self.hello.exposure().is_intact_source_of(&copy) && own.is_intact_copy(&copy);
        Ok(Relation {
            is_copy: true,
            needs_all: !is_intact,
            has_known_history: copy.scopes.is_some(),
            is_original,
        })
    }

    /// What the copy's records are to say of a stream that arrives now.
    pub(super) fn record_of_run(
        &mut self,
        image: Option<&Image>,
        undated: bool,
    ) -> Result<claim::SendInfo, Error> {
        let relation = image.map(|image| self.relation_to(image)).transpose()?.unwrap_or_default();
        let losses = [self.hello.losses, self.losses.count];
        let source_name = self.hello.sender.as_ref().and_then(|sender| sender.split_once(':'));

        Ok(claim::SendInfo {
            source: self.hello.source.clone(),
            undated,
            losses,
            // The claim fills in the copy's own scope, since it may yet have to create the image.
            scopes: [self.hello.exposure().scope, 0],
            follows_loss: relation.needs_all || (!relation.has_known_history && losses != [0, 0]),
            source_name: source_name.map(|(_, name)| name.to_owned()),
            is_original: relation.is_original && self.hello.upstream.is_none(),
            upstream: self.hello.upstream.clone(),
        })
    }

    /// Answers `Request::FindParent`.
    pub(super) fn find_parent(
        &mut self,
        ancestors: &[ParentQuery],
    ) -> Result<Option<(usize, String)>, Error> {
        for (index, ancestor) in ancestors.iter().enumerate() {
            for name in &ancestor.names {
                if let Some(snapshot) = ancestor.find_in(&mut self.cluster, &self.losses, name)?
                    && self.can_clone(&snapshot)?
                {
                    return Ok(Some((index, name.clone())));
                }
            }
        }
        Ok(None)
    }

    /// Whether the key, the nodes and the length of the chain allow the new image to be a clone of this snapshot.
    fn can_clone(&mut self, parent: &Snapshot) -> Result<bool, Error> {
        // The remains of a first stream stay in their pool.
        let pool = match find_image(&mut self.cluster, &self.hello.name)? {
            Some(image) => self.cluster.pool_of(&image)?.name,
            None => self.pool()?,
        };
        let names_pool = self.hello.names_pool.as_deref();
        let target = StreamTarget { name: &self.hello.name, pool: None, names_pool, sent: None };

        let snapshot = SnapshotRef { id: String::new(), name: parent.name.clone() };
        let header = Header { snapshot, disk_bytes: parent.disk_bytes, ..Header::default() };
        let creation = Claim::creation(target, &pool, Some((parent.image, parent.lineage.layer)), &header)?;

        match self.cluster.dry_run::<IgnoredAny>(creation) {
            Ok(_) | Err(Error::Plan(AdminError::Exists { .. })) => Ok(true),
            Err(Error::Plan(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Answers `Request::FollowRename`.
    pub(super) fn follow_rename(&mut self, names: Vec<String>, dry_run: bool) -> Result<Renaming, Error> {
        let mut renaming = Renaming::default();
        let is_free = find_image(&mut self.cluster, &self.hello.name)?.is_none();

        for name in names {
            let Some(image) = find_image(&mut self.cluster, &name)? else {
                renaming.gone.push(name);
                continue;
            };

            // A copy that was given a name of its own keeps that.
            let had_name_of_source = self.cluster.options(image.id)?.copy_of.is_some_and(|copy| {
                copy.source == self.hello.source && copy.source_name.as_ref() == Some(&name)
            });
            if is_free && had_name_of_source && renaming.former.is_none() && self.rename(&image, dry_run)? {
                renaming.former = Some(name.clone());
                renaming.gone.push(name);
            }
        }
        Ok(renaming)
    }

    /// Gives a copy the name that the sender has asked for. Returns `false` if that is refused, or the copy has taken over.
    fn rename(&mut self, image: &Image, dry_run: bool) -> Result<bool, Error> {
        let options = self.cluster.options(image.id)?;
        if !admin_cluster::copies::is_unused_copy(&mut self.cluster, &options)? {
            return Ok(false);
        }

        let edit = Edit::Rename { image: image.id, name: self.hello.name.clone() };
        let renamed = if dry_run { self.cluster.dry_run(edit) } else { self.cluster.edit(edit) };
        match renamed {
            Ok(()) if dry_run => self.hello.name = image.name.clone(),
            Ok(()) => {}
            Err(Error::Plan(_)) => return Ok(false),
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    /// Answers `Request::Compare`.
    pub(super) fn is_equal_to(&mut self, id: &str) -> Result<bool, Error> {
        let cluster = &mut self.cluster;
        let Some((image, snapshot)) = find_snapshot(cluster, &self.hello.name, id)? else { return Ok(false) };

        let open = cluster.open_exactly(&image, OpenMode::Maintenance)?;
        let is_equal =
            ImageView { image: &image, snapshot: None, open }.is_equal_to(cluster, &snapshot, self.stop);
        cluster.close(open);
        is_equal
    }
}
