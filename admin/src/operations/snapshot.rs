//! Snapshots are taken, named, protected, scheduled and removed, and images are rolled back to them.

use super::{Applied, Next, Operation, Outcome, Planned, removed, require, shown};
use crate::cluster::{Cluster, layers};
use crate::context::Context;
use crate::error::InUse;
use crate::family::{Family, Period, ShownSnapshot};
use crate::files::{OVERRIDES_LOCK, called};
use crate::plan::Plan;
use crate::units::{ByteSize, TimeOfDay};
use crate::{Error, users};
use meta::date::date;
use meta::txn::edit::Edit;
use meta::txn::snapshots::LayerError;
use meta::txn::{AdminError, some_of};
use placement::layers::Snapshot;
use placement::{Hold, Image, key};
use schemars::JsonSchema;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use wire::ImageId;

/// Takes snapshots at one instant.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Create {
    /// Each as `image@snapshot`.
    pub snapshots: Vec<String>,
}

impl Operation for Create {
    type Subject = ();

    fn plan(&self, _: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        require(!self.snapshots.is_empty(), "take no snapshot", "name one as IMAGE@SNAPSHOT")?;
        Ok(Next::Apply(()))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> Applied<Self> {
        let (mut group, mut images) = (Vec::new(), Vec::new());
        for spec in &self.snapshots {
            let (image, name) = layers::split(spec)?;
            group.push((cluster.image(image)?.id, name));
            images.push(image.to_owned());
        }
        let taken = cluster.take_snapshots(&group)?;
        let shown: Vec<_> = images
            .into_iter()
            .zip(&taken)
            .map(|(image, snapshot)| Family::show_alone(image, snapshot))
            .collect();
        Ok(Outcome::new(shown, format!("snapshot {} created", self.snapshots.join(", "))))
    }
}

/// Some snapshots.
#[derive(Debug)]
pub enum Which {
    /// These, each as `image@snapshot`.
    Named(Vec<String>),
    /// All of this image.
    AllOf(String),
}

impl Which {
    /// The snapshots, and what they are called together.
    fn find(&self, cluster: &mut Cluster) -> Result<(Vec<Snapshot>, String), Error> {
        match self {
            Self::Named(specs) => {
                require(!specs.is_empty(), "remove no snapshot", "name one as IMAGE@SNAPSHOT")?;
                let specs = Vec::from_iter(BTreeSet::from_iter(specs));
                let found =
                    specs.iter().map(|spec| Ok(cluster.snapshot(spec)?.1)).collect::<Result<_, Error>>()?;
                Ok((found, format!("snapshot {}", some_of(&specs))))
            }
            Self::AllOf(image) => {
                let mut found = cluster.image(image).and_then(|image| cluster.snapshots(image.id))?;
                found.retain(|snapshot| !snapshot.hidden);
                let what = format!("{} snapshot(s) of {image}", found.len());
                Ok((found, what))
            }
        }
    }
}

/// Removes snapshots. One that has clones stays hidden.
#[derive(Debug)]
pub struct Remove {
    /// The snapshots.
    pub which: Which,
    /// Also while somebody reads them.
    pub force: bool,
}

impl Operation for Remove {
    type Subject = (Vec<Snapshot>, String);

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let (going, what) = self.which.find(cluster)?;
        for snapshot in &going {
            cluster
                .check_right(Edit::RemoveSnapshot { image: snapshot.image, layer: snapshot.lineage.layer })?;
        }
        let family = Family::read(cluster)?;
        // An import that is in progress needs them to continue, or to be undone.
        let mut images = going.iter().filter_map(|snapshot| family.images.get(&snapshot.image));
        if let Some(image) = images.find(|image| image.state() == placement::ImageState::Importing) {
            return Err(AdminError::Importing { name: image.name.clone() }.into());
        }
        if let Some(protected) = going.iter().find(|snapshot| snapshot.protected) {
            return Err(Error::Plan(LayerError::Protected(family.show(protected).spec()).into()));
        }
        let mut plan = Plan::new(
            format!("remove {what}"),
            "data that nothing else has is destroyed; that cannot be undone".into(),
        );
        if !self.force {
            users::check_unread(cluster, &going, &plan.what)?;
        }
        plan.effects.extend(family.staying(&going).iter().map(ShownSnapshot::stays));
        Ok(Next::Ask((going, what), plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, subject: Self::Subject) -> Applied<Self> {
        let (going, what) = subject;
        for snapshot in &going {
            match cluster.remove_snapshot(snapshot) {
                // The schedule was faster.
                Err(Error::Plan(AdminError::NotFound { .. })) => {}
                result => result?,
            }
        }
        removed(format!("{what} removed"), Family::read(cluster)?.staying(&going))
    }
}

/// Gives a snapshot another name.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Rename {
    /// `image@snapshot`.
    pub snapshot: String,
    /// `name` or `image@name`.
    pub new_name: String,
    /// Also while somebody reads it.
    #[serde(default)]
    pub force: bool,
}

impl Operation for Rename {
    type Subject = (Image, Snapshot);

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let (image, snapshot) = cluster.snapshot(&self.snapshot)?;
        cluster.check_right(Edit::Nothing { image: image.id })?;
        Ok(Next::Apply((image, snapshot)))
    }

    fn check(&self, cluster: &mut Cluster, (_, snapshot): &Self::Subject) -> Result<(), Error> {
        let what = format!("rename snapshot {}", self.snapshot);
        if self.force { Ok(()) } else { users::check_unread(cluster, std::slice::from_ref(snapshot), &what) }
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, subject: Self::Subject) -> Applied<Self> {
        let (image, snapshot) = subject;
        let (id, layer, name) =
            (image.id, snapshot.lineage.layer, cluster.snapshot_name_in(&image, &self.new_name)?);
        let renamed = cluster.edit(Edit::RenameSnapshot { image: id, layer, name: name.to_owned() })?;
        let shown = Family::read(cluster)?.show(&renamed);
        let kept = if snapshot.period_s.is_some() { "; its schedule will not remove it" } else { "" };
        let text = format!("snapshot {} is now {}{kept}", self.snapshot, shown.spec());
        Ok(Outcome::new(shown, text))
    }
}

/// Keeps a snapshot and its image from being removed, or ends that.
#[derive(Debug)]
pub struct Protect {
    /// `image@snapshot`.
    pub snapshot: String,
    /// What it is to be.
    pub protected: bool,
}

impl Operation for Protect {
    type Subject = Snapshot;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        Ok(Next::Apply(Snapshot { protected: self.protected, ..cluster.snapshot(&self.snapshot)?.1 }))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, snapshot: Snapshot) -> Applied<Self> {
        let (image, layer, protected) = (snapshot.image, snapshot.lineage.layer, self.protected);
        cluster.edit::<()>(Edit::Protect { image, layer, protected })?;
        let text = format!(
            "snapshot {} is {}",
            self.snapshot,
            if protected { "protected" } else { "not protected" }
        );
        Ok(Outcome::new(Family::read(cluster)?.show(&snapshot), text))
    }
}

/// Gives an image the contents and size of one of its snapshots.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RollBack {
    /// `image@snapshot`.
    pub snapshot: String,
    /// Also while it is open: its users are fenced.
    #[serde(default)]
    pub force: bool,
}

impl Operation for RollBack {
    type Subject = (Image, Snapshot);

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let spec = &self.snapshot;
        let (image, snapshot) = cluster.snapshot(spec)?;
        cluster.check_right(Edit::Nothing { image: image.id })?;
        let effect = format!(
            "it becomes what it was at {}; data that no snapshot has is destroyed",
            date(snapshot.created_ms)
        );
        let mut plan = Plan::new(format!("roll {} back to {spec}", called(&image.name)), effect);
        let (now, then) = (ByteSize(image.disk_bytes()), ByteSize(snapshot.disk_bytes));
        plan.effects.extend((now != then).then(|| format!("its size changes from {now} to {then}")));
        if placement::files::Kind::of(&image.name) == Some(placement::files::Kind::Store) {
            plan.warn(OVERRIDES_LOCK);
            plan.warn("access keys and policies go back, too: a key that was removed since works again");
        }
        plan.effects.extend(self.force.then(|| "whoever has it open gets errors from then on".to_owned()));
        Ok(Next::Ask((image, snapshot), plan))
    }

    fn check(&self, cluster: &mut Cluster, (image, _): &Self::Subject) -> Result<(), Error> {
        if self.force {
            return Ok(());
        }
        match users::check_unused(
            cluster,
            image,
            &format!("roll {} back to {}", called(&image.name), self.snapshot),
        ) {
            Err(Error::InUse { why, .. }) if only_a_silent_holder(cluster, image.id, &why)? => Ok(()),
            checked => checked,
        }
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, subject: Self::Subject) -> Applied<Self> {
        let (Image { id, name, .. }, layer) = (subject.0, subject.1.lineage.layer);
        cluster.edit::<()>(Edit::RollBack { image: id, layer, force: self.force })?;
        cluster.settle(cluster.committed())?;
        shown(cluster, id, format!("{} rolled back to {}", called(&name), self.snapshot))
    }
}

/// Whether the only user is a holder that has stopped renewing its lease. Any host could take the image from it, too.
fn only_a_silent_holder(cluster: &mut Cluster, id: ImageId, why: &InUse) -> Result<bool, Error> {
    let Some((hold, _)) = cluster.get::<Hold>(&key::hold(id))?.filter(|(hold, _)| !hold.free) else {
        return Ok(false);
    };
    Ok(why.silent.is_empty()
        && why.users.iter().all(|user| user.program.as_ref() == Some(&hold.program))
        && cluster.range(&key::holder_alive(id))?.is_empty())
}

/// Changes an image's schedule, and replies with all of it.
#[derive(Debug)]
pub struct Schedule {
    /// The image.
    pub image: String,
    /// By the length of a period in seconds, how many snapshots are kept. 0 ends the period.
    pub periods: BTreeMap<u64, u32>,
    /// When all periods begin, in UTC.
    pub at: Option<TimeOfDay>,
    /// End the schedule.
    pub off: bool,
}

impl Operation for Schedule {
    type Subject = Image;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        cluster.image(&self.image).map(Next::Apply)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, image: Image) -> Applied<Self> {
        let (periods, at_s) = (Vec::from_iter(self.periods.clone()), self.at.map(|at| at.0));
        let options = match periods.is_empty() && at_s.is_none() && !self.off {
            true => cluster.options(image.id)?,
            false => cluster.edit(Edit::Schedule { image: image.id, periods, at_s, off: self.off })?,
        };
        if self.at.is_some() && options.schedule.is_empty() {
            let why = "it has no schedule: add a period, like --daily 7";
            return Err(Error::refused(format!("set a time of day for image {}", image.name), why));
        }
        let schedule = Period::all(&options);
        let text = format!("{}: {}", called(&image.name), Period::in_words(&schedule));
        Ok(Outcome::new(schedule, text))
    }
}
