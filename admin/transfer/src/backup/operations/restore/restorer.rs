//! Carries out the steps of a restore. Each can be repeated after any interruption.

use super::PlannedRestore;
use super::steps::{Occupant, Role, Step};
use crate::backup::commit::{HandOver, hand_over_snapshots};
use crate::backup::site::{Entry, Snapshots};
use crate::stream::local::LocalReceiver;
use crate::stream::receive::{KEPT, find_image};
use crate::stream::remote::Route;
use crate::stream::replicate::{SendJob, SendReport, replicate};
use crate::stream::settings;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::{Context, ProgressEvent};
use admin_cluster::data::transfer::TransferOptions;
use admin_operations::present_access;
use meta::backup::txn::copies::identity;
use meta::backup::txn::roles::{self, ReturnedPoint};
use meta::backup::txn::{pull, standby};
use meta::backup::{GROUP_LABEL, puller_name};
use meta::txn::edit::Edit;
use meta::txn::plural;
use placement::Image;
use placement::files::is_volume;
use placement::layers::Snapshot;
use serde::de::IgnoredAny;
use std::collections::BTreeMap;

pub(super) struct Restorer<'a> {
    job: &'a str,
    planned: &'a PlannedRestore,
    cluster: &'a mut Cluster,
    context: &'a dyn Context,
    destination: &'a mut Cluster,
    receiver: LocalReceiver,
}

impl<'a> Restorer<'a> {
    pub fn new(
        job: &'a str,
        planned: &'a PlannedRestore,
        cluster: &'a mut Cluster,
        context: &'a dyn Context,
        destination: &'a mut Cluster,
    ) -> Result<Self, Error> {
        let receiver = LocalReceiver::start(&planned.destination, admin_volumes::check::recheck)?;
        Ok(Self { job, planned, cluster, context, destination, receiver })
    }

    /// Returns the warnings.
    pub fn restore(&mut self, step: &Step) -> Result<Vec<String>, Error> {
        let Some(entry) = self.planned.site.images.get(&step.image) else { return Ok(Vec::new()) };

        let mut warnings = Vec::new();
        if step.occupant != Occupant::Point {
            warnings.extend(self.send_all(step)?);
        }

        let image = self.destination.image(&step.name)?;
        if step.occupant != Occupant::None {
            warnings.extend(self.describe_kept(&image)?);
        }
        warnings.extend(self.hand_over_snapshots(step, &image)?);
        self.entrust_point(step, &image)?;

        // An image that is overwritten keeps its own settings.
        if step.occupant != Occupant::Other {
            warnings.extend(self.put_into_service(step, entry, &image)?);
        }
        Ok(warnings)
    }

    /// The snapshots that the destination's image has, by their identities.
    fn arrived(&mut self, step: &Step) -> Result<BTreeMap<String, Snapshot>, Error> {
        let Some(image) = find_image(self.destination, &step.name)? else {
            return Ok(BTreeMap::new());
        };

        let cluster_id = self.destination.id()?;
        let snapshots = Snapshots::read(self.destination, &[image.id])?;
        Ok(snapshots.of(image.id).iter().map(|it| (identity(cluster_id, it), it.clone())).collect())
    }

    /// Sends the snapshots that the destination lacks, and then the point. Returns the warnings.
    fn send_all(&mut self, step: &Step) -> Result<Vec<String>, Error> {
        let arrived = self.arrived(step)?;
        let cluster_id = self.planned.site.cluster;
        let is_due = |it: &&Snapshot| **it != step.point && !arrived.contains_key(&identity(cluster_id, it));

        let mut warnings = Vec::new();
        for snapshot in step.snapshots.iter().filter(is_due).chain([&step.point]) {
            warnings.extend(self.send(step, snapshot)?.warnings);
        }
        Ok(warnings)
    }

    /// Names all snapshots in which restores have kept an image's contents. An attempt that was cut off may have made the one that matters.
    fn describe_kept(&mut self, image: &Image) -> Result<Option<String>, Error> {
        let snapshots = self.destination.snapshots(image.id)?;
        let is_kept = |it: &&Snapshot| !it.hidden && it.sent_from.is_none() && it.name.starts_with(KEPT);
        let names = Vec::from_iter(snapshots.iter().filter(is_kept).map(|snapshot| snapshot.name.as_str()));

        Ok((!names.is_empty()).then(|| {
            let noun = plural(names.len(), "snapshot", "snapshots");
            format!("what restores have replaced is in its {noun} {}", names.join(", then "))
        }))
    }

    fn send(&mut self, step: &Step, snapshot: &Snapshot) -> Result<SendReport, Error> {
        // The job continues meanwhile, and may have given the names of the copy and its snapshot to others.
        let copy = self.cluster.image_by_id(step.image)?;
        let present = self.cluster.snapshot_at(step.image, snapshot.lineage.layer)?.filter(|it| !it.hidden);
        let present = present.ok_or_else(|| Error::not_found("snapshot", &snapshot.name))?;

        let job = SendJob {
            name: Some(step.name.clone()),
            pool: Some(step.pool.clone()),
            names_pool: step.names_pool.clone(),
            restore: true,
            is_intermediate: *snapshot != step.point,
            // It then writes nothing here, and a standby allows no more.
            backup_job: Some(pull::snapshot_owner(self.job)),
            ..SendJob::new(format!("{}@{}", copy.name, present.name), Route::Local(self.receiver.clone()))
        };

        let bar = self.context.bar("restoring", Some(0));
        let result = replicate(self.cluster, &job, TransferOptions::new(&bar, &self.context.stop()?));
        bar.report(ProgressEvent::End);
        result
    }

    /// Gives the users' snapshots that a restore has brought their names and their protection. Returns the warnings.
    fn hand_over_snapshots(&mut self, step: &Step, image: &Image) -> Result<Vec<String>, Error> {
        let arrived = self.arrived(step)?;

        let mut steps = Vec::new();
        for (snapshot, record) in step.user_snapshots() {
            let there = arrived.get(&identity(self.planned.site.cluster, snapshot));
            // What the image has had all along stays as its user has left it.
            if let Some(there) = there.filter(|there| there.sent_from.is_some()) {
                steps.push(HandOver { image: image.id, layer: there.lineage.layer, record });
            }
        }
        hand_over_snapshots(self.destination, &steps)
    }

    /// Leaves it to the job to remove the snapshot in which the point has arrived.
    fn entrust_point(&mut self, step: &Step, image: &Image) -> Result<(), Error> {
        if !self.planned.is_source || step.snapshots.contains(&step.point) {
            return Ok(());
        }
        let Some(copy) = self.destination.options(image.id)?.copy_of else { return Ok(()) };

        let point = ReturnedPoint {
            image: image.id,
            layer: copy.layer,
            puller: &puller_name(self.job, self.planned.site.cluster),
            is_exempt: step.point.exempt,
            is_own_backup: matches!(step.role, Role::Original | Role::Heir { .. }),
        };
        self.destination
            .apply("the image", &standby::reads(&[image.id]), |keys| roles::entrust_to_job(keys, &point))
    }

    /// Gives a new image its settings and its place, and starts it if it is a volume. Returns the warnings.
    fn put_into_service(&mut self, step: &Step, entry: &Entry, image: &Image) -> Result<Vec<String>, Error> {
        // An attempt that was cut off has made the image, and has not applied its settings.
        let mut warnings = settings::apply(self.destination, image)?;

        match step.role {
            // It neither joins the original's group, nor meets its clients.
            Role::Beside => {
                let remove = vec![GROUP_LABEL.to_owned()];
                self.destination.edit::<IgnoredAny>(Edit::Label {
                    image: image.id,
                    set: Vec::new(),
                    remove,
                })?;
                if is_volume(&step.name) {
                    warnings.push("it is stopped, because it has the exports and access keys of its original: check them, and start it".to_owned());
                }
                return Ok(warnings);
            }
            Role::Heir { replaced } => {
                let reads = standby::reads(&Vec::from_iter(replaced.into_iter().chain([image.id])));
                let inherit = |keys: &_| roles::inherit_identity(keys, image.id, &entry.replica, replaced);
                self.destination.apply("the image", &reads, inherit)?;
            }
            Role::Original | Role::Substitute => {}
        }

        if is_volume(&step.name) && !entry.replica.stopped {
            present_access::start(self.destination, image, step.access)?;
        }
        Ok(warnings)
    }
}
