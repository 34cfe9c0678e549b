//! Removes what a batch's images no longer need: the standbys' expired points, and the job's older snapshots at the source.
//!
//! Promoted images get no new points, so theirs expire by age.
//!
//! This module only chooses. Whether a standby's point may go is decided as for `image send`, by `crate::stream::prune`, whose
//! invariants hold here too. A job adds these:
//!
//! - The source keeps the snapshot of each standby's last point, and those that an interrupted stream needs.
//! - A standby loses no point while a loss of data at either site casts doubt on its last one.
//! - A demoted image loses no snapshot until a point has arrived.

use super::Run;
use super::batch::{Outcome, Task, UnitWork};
use super::selection::Member;
use super::transfer::Puller;
use crate::backup::commit::commit_to_images;
use crate::backup::points::points_in;
use crate::backup::retention::{expired, policy_of, retention_s};
use crate::backup::site::{Site, Snapshots};
use crate::stream::prune::{VerifyMode, last_copies, lost_in};
use crate::stream::receive;
use crate::stream::replicate::SendJob;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Bar;
use admin_cluster::data::transfer::TransferOptions;
use admin_cluster::{Error, users};
use meta::backup::txn::copies::{self, identity};
use meta::backup::txn::pull::{PullEdit, snapshot_owner};
use meta::backup::txn::standby::{self, Standby};
use meta::backup::txn::{roles, user_snapshots};
use meta::backup::{POINT_PREFIX, Replica};
use meta::txn::edit::Edit;
use meta::txn::snapshots::GROUP_MAX;
use meta::txn::{AdminError, Keys, images};
use placement::Image;
use placement::layers::Snapshot;
use reactor::invariant::holds;
use std::collections::{BTreeMap, BTreeSet};
use wire::control::MetaRequest;
use wire::{ClusterId, ImageId, Layer};

/// The most snapshots that one step removes from one standby.
const PRUNED_MAX: usize = 64;

/// The snapshots of a batch at both sites.
struct Pruner<'p, 'a> {
    puller: &'p mut Puller<'a>,
    local_cluster: ClusterId,
    keys: Keys,
    remote: Snapshots,
}

/// A standby as its run has left it.
struct Backups<'t> {
    task: &'t Task<'t>,
    image: Image,
    replica: Replica,
    snapshots: Vec<Snapshot>,
}

pub(super) fn both_sites<'a>(puller: &mut Puller<'a>, units: &[UnitWork<'a>]) -> Result<(), Error> {
    let tasks = Vec::from_iter(units.iter().flat_map(|unit| &unit.tasks));
    let mut standbys = BTreeMap::new();
    for task in &tasks {
        // A first stream that has failed may have left a standby, whose snapshot the source has to keep.
        let standby = match task.standby {
            Some(standby) => Some(standby),
            None => receive::find_image(&mut puller.local, task.member.local_name())?.map(|image| image.id),
        };
        standbys.extend(standby.map(|standby| (task.member.remote.id(), standby)));
    }

    let mut pruner = Pruner {
        local_cluster: puller.local.id()?,
        keys: puller.local.keys(&standby::reads(&Vec::from_iter(standbys.values().copied())))?,
        remote: Snapshots::read(
            &mut puller.source,
            &Vec::from_iter(tasks.iter().map(|task| task.member.remote.id())),
        )?,
        puller,
    };
    pruner.confirm_points(&standbys)?;
    pruner.prune_source(&tasks, &standbys)?;
    pruner.prune_standbys(units)
}

impl Pruner<'_, '_> {
    fn origin(&self, snapshot: &Snapshot) -> String {
        identity(self.puller.run.remote.cluster, snapshot)
    }

    /// Tells the source which of the job's snapshots have become points. It comes before the older ones are removed, so that the source
    /// always knows of one.
    fn confirm_points(&mut self, standbys: &BTreeMap<ImageId, ImageId>) -> Result<(), Error> {
        let mut arrived = Vec::new();
        for (image, standby) in standbys {
            let own = standby::snapshots_of(&self.keys, *standby)?;
            let last_point =
                own.iter().rfind(|own| own.is_point()).map(|own| identity(self.local_cluster, own));
            let in_transit = self.remote.of(*image).iter().filter(|theirs| theirs.in_transit);
            let original = in_transit.filter(|theirs| Some(self.origin(theirs)) == last_point);
            arrived.extend(original.map(|theirs| (*image, theirs.lineage.layer)));
        }

        let run = self.puller.run;
        for snapshots in arrived.chunks(GROUP_MAX) {
            let edit =
                PullEdit::ConfirmSnapshots { puller: run.job.puller.clone(), snapshots: snapshots.to_vec() };
            edit_source(run, &mut self.puller.source, edit, "it does not know of the new points")?;
        }
        Ok(())
    }

    /// The identities of the snapshots that a later stream, in either direction, may build on or finish.
    fn needed_at_source(&self, standby: ImageId) -> Result<BTreeSet<String>, Error> {
        let own = standby::snapshots_of(&self.keys, standby)?;
        let last_point = own.iter().rfind(|snapshot| snapshot.is_point());
        let mut needed = BTreeSet::from_iter(
            last_point.into_iter().chain(own.last()).map(|own| identity(self.local_cluster, own)),
        );

        if let Some(claim) = images::options_of(&self.keys, standby)?.receiving {
            needed.extend(claim.stream.split("..").map(str::to_owned));
        }
        Ok(needed)
    }

    fn prune_source(
        &mut self,
        tasks: &[&Task<'_>],
        standbys: &BTreeMap<ImageId, ImageId>,
    ) -> Result<(), Error> {
        let owner = snapshot_owner(&self.puller.run.job.puller);

        let mut going = Vec::new();
        for image in tasks.iter().map(|task| task.member.remote.id()) {
            let needed = match standbys.get(&image) {
                Some(standby) => self.needed_at_source(*standby)?,
                None => BTreeSet::new(),
            };
            let own =
                self.remote.of(image).iter().filter(|snapshot| snapshot.sent_to.as_ref() == Some(&owner));
            going.extend(
                own.filter(|snapshot| !needed.contains(&self.origin(snapshot)))
                    .map(|snapshot| (image, snapshot.lineage.layer)),
            );
        }

        remove_at_source(self.puller.run, &mut self.puller.source, &going)
    }

    fn prune_standbys(&mut self, units: &[UnitWork<'_>]) -> Result<(), Error> {
        let run = self.puller.run;
        let mut going = Vec::new();

        for unit in units {
            let mut copies = Vec::new();
            for task in &unit.tasks {
                let Some(Ok(standby)) = task.standby.map(|standby| Standby::read(&self.keys, standby)) else {
                    continue;
                };
                // Until a point has arrived, any snapshot of a demoted image may be the only one that both sites have.
                if standby.replica.handover.is_none() {
                    let snapshots = standby.snapshots()?;
                    copies.push(Backups { task, image: standby.image, replica: standby.replica, snapshots });
                }
            }

            let policy = policy_of(&run.job.job, unit.tasks.iter().filter_map(|task| task.member.local));
            let points = Vec::from_iter(copies.iter().map(|copy| points_in(&copy.snapshots)));
            for (copy, expired) in copies.iter().zip(expired(&policy, &points)) {
                going.extend(self.leftovers(copy.task, &copy.snapshots, &copy.replica.identity).cloned());

                // After a loss of data at either site, the last point may be worse than those before it.
                let has_sound_point = matches!(unit.outcome, Outcome::Complete | Outcome::OutOfRoom)
                    && copy.replica.is_trusted(run.losses);
                if !has_sound_point {
                    continue;
                }

                match self.verify(copy, expired) {
                    Ok(expendable) => going.extend(expendable),
                    Err(error) => {
                        let error = run.triage(copy.task.member.remote, error)?;
                        let name = copy.task.member.name();
                        run.fail(
                            name,
                            format_args!("its last point is not verified, so none is pruned: {error}"),
                        );

                        // The failure may have left requests in flight.
                        self.puller.local = run.contact.connect()?;
                    }
                }
            }
        }

        remove(run, &mut self.puller.local, going, |keys, image, layers| {
            let source = Standby::read(keys, image)?.replica.identity;
            Ok(copies::prune(keys, image, layers, &source)?.1)
        })
    }

    /// The snapshots that never became points. The newest stays, and so do those from which the source's clones may inherit.
    fn leftovers<'s>(
        &self,
        task: &Task<'_>,
        snapshots: &'s [Snapshot],
        own: &'s str,
    ) -> impl Iterator<Item = &'s Snapshot> {
        let theirs = self.remote.of(task.member.remote.id()).iter();
        // A source that was restored or promoted has received its users' snapshots, too. Only the name tells them from former points.
        let is_former_point =
            |snapshot: &Snapshot| snapshot.sent_from.is_some() && snapshot.name.starts_with(POINT_PREFIX);
        let of_users = theirs.filter(|snapshot| !snapshot.is_of_job() && !is_former_point(snapshot));
        let of_users = BTreeSet::from_iter(of_users.map(|snapshot| self.origin(snapshot)));

        // Without a point, an incomplete one is all that there is of an image.
        let older = snapshots.split_last().map_or(&[][..], |(_, older)| older);
        let cluster = self.local_cluster;
        older.iter().filter(move |snapshot| {
            let is_leftover = snapshot.backup.is_none() && snapshot.sent_from.as_deref() == Some(own);
            let is_needed = snapshot.protected || user_snapshots::is_needed(snapshot, snapshots);
            is_leftover && !is_needed && !of_users.contains(&identity(cluster, snapshot))
        })
    }

    /// Verifies a standby's last point, and repairs it if need be. Returns those of the expired points that can go.
    fn verify(&mut self, copy: &Backups<'_>, expired: Vec<&Snapshot>) -> Result<Vec<Snapshot>, Error> {
        let points = points_in(&copy.snapshots);
        let Some(last_point) = points.last() else { return Ok(Vec::new()) };
        holds(expired.iter().all(|point| point.lineage.layer != last_point.lineage.layer));
        holds(expired.iter().all(|point| !point.protected));

        let bar = Bar::hidden();
        let timeout = Some(SendJob::DEFAULT_TIMEOUT);
        let pace = TransferOptions { timeout, ..TransferOptions::new(&bar, self.puller.run.stop) };

        let mut going = Vec::from_iter(expired.into_iter().cloned());
        if !going.is_empty() {
            let names = Vec::from_iter(points.iter().map(|point| point.name.as_str()));
            let needed = last_copies(&mut self.puller.local, &copy.image, &names, pace)?.backups;
            going.retain(|point| !needed.contains(&point.name));
        }

        // Most images have not changed, and their records prove that there is nothing to read.
        let is_same =
            |point: &Snapshot| copy.replica.unchanged_from.is_some_and(|first| point.lineage.layer >= first);
        if !self.puller.run.has_damage && going.iter().all(is_same) {
            return Ok(going);
        }

        let local = &mut self.puller.local;
        if lost_in(local, &copy.image, last_point, &going, VerifyMode::Partial, pace, &mut || Ok(()))?
            .is_empty()
        {
            return Ok(going);
        }

        let origin = identity(self.local_cluster, last_point);
        let theirs = self.remote.of(copy.task.member.remote.id());
        let Some(original) = theirs.iter().find(|snapshot| self.origin(snapshot) == origin) else {
            return Err(Error::refused("repair its lost blocks", "the source no longer has the snapshot"));
        };
        self.puller.repair(copy.task.member, original)?;
        Ok(going)
    }
}

/// Sends an edit whose refusal, as by the source's full metadata, costs no backup. `consequence` says what it does cost.
fn edit_source(run: &Run<'_>, source: &mut Cluster, edit: PullEdit, consequence: &str) -> Result<(), Error> {
    match source.edit::<()>(Edit::Pull(edit)) {
        Err(Error::Plan(refusal)) => {
            run.warn("the source", format_args!("{consequence}: {refusal}"));
            Ok(())
        }
        result => result,
    }
}

fn remove_at_source(run: &Run<'_>, source: &mut Cluster, going: &[(ImageId, Layer)]) -> Result<(), Error> {
    for snapshots in going.chunks(GROUP_MAX) {
        let edit =
            PullEdit::RemoveSnapshots { puller: run.job.puller.clone(), snapshots: snapshots.to_vec() };
        edit_source(run, source, edit, "older snapshots stay")?;
    }
    Ok(())
}

/// Removes the job's snapshots of the images that are left out. That of the last point stays as long as this site has the point, so
/// that an image which is included again needs no full stream.
pub(super) fn excluded_images(
    run: &Run<'_>,
    source: &mut Cluster,
    local: &Site,
    excluded: &[Member<'_>],
) -> Result<(), Error> {
    let owner = snapshot_owner(&run.job.puller);
    for some in excluded.chunks(GROUP_MAX) {
        let snapshots =
            Snapshots::read(source, &Vec::from_iter(some.iter().map(|member| member.remote.id())))?;

        let mut going = Vec::new();
        for remote in some.iter().map(|member| member.remote) {
            let has_copy = local.find(remote.identity()).is_some();
            let own = snapshots.of(remote.id()).iter().filter(|own| own.sent_to.as_ref() == Some(&owner));
            let unneeded = own.filter(|own| own.in_transit || !has_copy);
            going.extend(unneeded.map(|own| (own.image, own.lineage.layer)));
        }
        remove_at_source(run, source, &going)?;
    }
    Ok(())
}

/// Removes the points of promoted images that no rule of the job reaches any more. The last one stays until the other site has a
/// later one, because its first stream builds on that.
pub(super) fn promoted_images(run: &Run<'_>, cluster: &mut Cluster, local: &Site) -> Result<(), Error> {
    let promoted =
        Vec::from_iter(local.live().filter(|entry| !entry.image.standby && entry.belongs_to(run.name())));
    let oldest_kept_ms = run.now_ms().saturating_sub(retention_s(&run.job.job).saturating_mul(1000));

    for some in promoted.chunks(GROUP_MAX) {
        let snapshots = Snapshots::read(cluster, &Vec::from_iter(some.iter().map(|entry| entry.id())))?;

        let mut going = Vec::new();
        for entry in some {
            let is_followed = run.remote.find_live(entry.identity()).is_some_and(|theirs| {
                theirs.image.standby && !theirs.is_demoted() && theirs.replica.term == entry.replica.term
            });
            let own = snapshots.of(entry.id());
            let base = own.iter().rfind(|snapshot| snapshot.is_point()).filter(|_| !is_followed);

            let has_expired = |snapshot: &&Snapshot| {
                roles::is_former_backup(snapshot, entry.identity())
                    && snapshot.created_ms < oldest_kept_ms
                    && Some(*snapshot) != base
            };
            going.extend(own.iter().filter(has_expired).cloned());
        }
        remove(run, cluster, going, roles::prune_promoted)?;
    }
    Ok(())
}

/// Removes the snapshots that nobody reads. The others are left to the next run.
fn remove(
    run: &Run<'_>,
    cluster: &mut Cluster,
    snapshots: Vec<Snapshot>,
    plan: impl Fn(&Keys, ImageId, &[Layer]) -> Result<MetaRequest, AdminError>,
) -> Result<(), Error> {
    let mut by_image: BTreeMap<ImageId, Vec<Layer>> = BTreeMap::new();
    for snapshot in users::without_readers(cluster, snapshots)? {
        by_image.entry(snapshot.image).or_default().push(snapshot.lineage.layer);
    }

    let mut steps = Vec::new();
    for (image, layers) in &by_image {
        steps.extend(layers.chunks(PRUNED_MAX).map(|layers| (*image, layers)));
    }
    let results = commit_to_images(
        cluster,
        &steps,
        |(image, _)| *image,
        |keys, (image, layers)| plan(keys, *image, layers),
    )?;

    // An image that refuses has changed its role or was removed meanwhile.
    let removed = steps.iter().zip(results).filter(|(_, result)| result.is_ok());
    run.tally().report.pruned += removed.map(|((_, layers), _)| layers.len() as u64).sum::<u64>();
    Ok(())
}
