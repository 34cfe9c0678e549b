//! Which snapshots a run of `image send` removes on either side. `crate::stream::prune` has the invariants for those of the target.
//!
//! Invariant: neither side loses the newest snapshot that both have, or one that an interrupted stream needs.

use super::{PlannedStream, SNAPSHOT_PREFIX, SendSession};
use crate::stream::format::SnapshotRef;
use crate::stream::identity;
use crate::stream::prune::VerifyMode;
use crate::stream::receiver::{Backup, Request};
use admin_cluster::{Error, users};
use meta::selection::ImageSet;
use meta::txn::AdminError;
use placement::layers::{self, Layers, Snapshot};
use std::collections::BTreeSet;

impl SendSession<'_> {
    /// The identities of the snapshots that the next stream or a later run builds on.
    fn needed(&self, next: Option<&PlannedStream>) -> BTreeSet<String> {
        let mut needed = Vec::new();
        needed.extend(self.common().next());
        // A user may remove a base that a user took, so the newest one that a run took is kept too.
        needed.extend(self.common().find(|common| self.is_own(common)));
        if let Some(planned) = next {
            needed.extend(planned.base.as_ref());
            needed.push(&planned.snapshot);
        }

        needed.into_iter().map(|snapshot| identity(self.cluster_id, snapshot)).collect()
    }

    /// Removes the snapshots that runs have taken and nobody needs. Those that are being read are left to the next run.
    pub(super) fn prune_source(&mut self, next: Option<&PlannedStream>) -> Result<(), Error> {
        if self.job.backup_job.is_some() {
            return Ok(());
        }

        let needed = self.needed(next);
        let returned = self.surplus_of_failbacks()?;
        let mut unneeded = Vec::new();
        for (id, snapshot) in &self.source_snapshots {
            if (self.is_own(snapshot) || returned.contains(id)) && !snapshot.protected && !needed.contains(id)
            {
                unneeded.push(snapshot.clone());
            }
        }

        for snapshot in users::without_readers(self.cluster, unneeded)? {
            if !self.job.dry_run {
                match self.cluster.remove_snapshot(&snapshot) {
                    Ok(()) | Err(Error::Plan(AdminError::NotFound { .. })) => {}
                    Err(error) => return Err(error),
                }
            }
            self.source_snapshots.remove(&identity(self.cluster_id, &snapshot));
            self.report.pruned_source.push(snapshot.name);
        }
        Ok(())
    }

    /// The identities of the snapshots that failbacks have brought to the original, and that it need not keep: the target has them, or
    /// would not keep them either. A copy that sends back keeps all, since they are its backups.
    fn surplus_of_failbacks(&mut self) -> Result<BTreeSet<String>, Error> {
        let mut returned: Vec<Snapshot> = self.source_snapshots.values().cloned().collect();
        returned
            .retain(|snapshot| self.came_from_target(snapshot) && snapshot.name.starts_with(SNAPSHOT_PREFIX));
        if returned.is_empty() || self.target_state.is_original || self.target_state.needs_all {
            return Ok(BTreeSet::new());
        }
        if !self.cluster.options(self.image.id)?.copy_of.is_some_and(|copy| copy.is_original) {
            return Ok(BTreeSet::new());
        }

        let (mut surplus, only_here): (Vec<_>, Vec<_>) = returned.iter().partition(|it| self.target_has(it));
        let backups = self.target_state.snapshots.iter().filter(|backup| backup.is_prunable);
        let mut timeline: Vec<(u64, Option<&Snapshot>)> =
            backups.filter_map(|backup| Some((backup.time_ms?, None))).collect();
        timeline.extend(only_here.into_iter().map(|snapshot| (snapshot.created_ms, Some(snapshot))));
        timeline.sort_by_key(|(time_ms, _)| *time_ms);

        let times: Vec<Option<u64>> = timeline.iter().map(|(time_ms, _)| Some(*time_ms)).collect();
        surplus.extend(self.job.keep.surplus(&times).into_iter().filter_map(|index| timeline[index].1));
        Ok(surplus.into_iter().map(|snapshot| identity(self.cluster_id, snapshot)).collect())
    }

    /// The backups that no rule keeps, and nothing builds on.
    pub(super) fn surplus(&mut self, next: Option<&PlannedStream>) -> Result<Vec<SnapshotRef>, Error> {
        let needed = self.needed(next);
        let backups: Vec<&Backup> =
            self.target_state.snapshots.iter().filter(|backup| backup.is_prunable).collect();
        let times: Vec<Option<u64>> = backups.iter().map(|backup| backup.time_ms).collect();
        let by_rules = BTreeSet::from_iter(self.job.keep.surplus(&times));

        let mut surplus = Vec::new();
        for (index, Backup { snapshot, .. }) in backups.into_iter().enumerate() {
            if by_rules.contains(&index) && !needed.contains(&snapshot.id) {
                surplus.push(snapshot.clone());
            }
        }

        self.spare_parents(&mut surplus)?;
        Ok(surplus)
    }

    /// Keeps the backups of snapshots that have clones at the source, since the copies of those clones share them.
    fn spare_parents(&mut self, surplus: &mut Vec<SnapshotRef>) -> Result<(), Error> {
        let original =
            |backup: &SnapshotRef| self.source_snapshots.get(&backup.id).filter(|it| !self.is_own(it));
        if !surplus.iter().any(|backup| original(backup).is_some()) {
            return Ok(());
        }

        let family: Vec<Layers> =
            self.cluster.list(&ImageSet::Family(self.image.id).in_table(layers::LAYERS))?;
        let parents = family.iter().filter_map(|record| record.parent);
        let parents = BTreeSet::from_iter(parents.map(|parent| (parent.image, parent.layer)));

        surplus.retain(|backup| {
            let original = self.source_snapshots.get(&backup.id).filter(|it| !self.is_own(it));
            original.is_none_or(|original| !parents.contains(&(original.image, original.lineage.layer)))
        });
        Ok(())
    }

    pub(super) fn prune_target_if_intact(&mut self, next: Option<&PlannedStream>) -> Result<(), Error> {
        let surplus = self.surplus(next)?;
        if let Some(newest) = self.newest()
            && !surplus.is_empty()
            && self.verify(&newest, &surplus, VerifyMode::Partial)?.is_empty()
        {
            self.prune_target(surplus)?;
        }
        Ok(())
    }

    pub(super) fn prune_target(&mut self, surplus: Vec<SnapshotRef>) -> Result<(), Error> {
        let removed: Vec<String> = if self.job.dry_run || surplus.is_empty() {
            surplus.into_iter().map(|snapshot| snapshot.name).collect()
        } else {
            let ids = surplus.into_iter().map(|snapshot| snapshot.id).collect();
            self.remote.call(&Request::Prune { ids })?
        };

        self.target_state.snapshots.retain(|backup| !removed.contains(&backup.snapshot.name));
        self.report.pruned_target.extend(removed);
        Ok(())
    }
}
