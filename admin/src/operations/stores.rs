//! Stores are made, given ports and limits, and stopped. All else is done to their images, or by their leaders.

use super::files::{over_quota, plan_start, plan_stop, pool_for, stop};
use super::{Applied, Next, Operation, Outcome, Planned};
use crate::Error;
use crate::cluster::Cluster;
use crate::context::Context;
use crate::files::{ShownStore, called, check_store_port, volume_name};
use meta::txn::edit::Edit;
use meta::txn::files::{FsChange, Port};
use placement::Image;
use placement::files::Kind;
use schemars::JsonSchema;
use serde::Deserialize;
use std::time::Duration;
use wire::ImageId;

/// How long a command waits to see whether the services answer for a store.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);

/// The store once the services have taken it up, or have failed to. `done` is followed by its endpoint.
fn offered(cluster: &mut Cluster, image: ImageId, done: &str) -> Result<Outcome<ShownStore>, Error> {
    let now = cluster.wait_until(ANSWER_LIMIT, |cluster, is_late| {
        Ok(Some(ShownStore::one(cluster, image)?).filter(|now| is_late || !now.is_awaited))
    })?;
    let text = format!("store {} {done}", now.name);
    let text = now.endpoint.as_ref().map_or(text.clone(), |endpoint| format!("{text}\nendpoint: {endpoint}"));
    Ok(Outcome { text, notes: Vec::from_iter(now.obstacle()), reply: now })
}

/// Reads a number, `auto` or `none`.
pub fn parse_port(text: &str) -> Result<Port, &'static str> {
    match text {
        "auto" => Ok(Port::FirstFree),
        "none" => Ok(Port::None),
        number => number.parse().map(Port::Number).map_err(|_| "give a number from 1 to 65535, auto or none"),
    }
}

/// What can be set for a store. `None` leaves a thing as it is.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// A new store takes the first free one.
    pub port: Option<Port>,
    /// All its host names.
    pub domains: Option<Vec<String>>,
    /// The most that its objects may take; 0 for no limit.
    pub quota_bytes: Option<u64>,
    /// The most objects; 0 for no limit.
    pub quota_objects: Option<u64>,
    /// How long the data of a deleted object stays for downloads; 0 for the default.
    pub keep_deleted_s: Option<u64>,
}

impl Settings {
    fn check_port(&self, cluster: &mut Cluster) -> Result<(), Error> {
        match self.port {
            Some(Port::Number(port)) => check_store_port(cluster, port.get()),
            _ => Ok(()),
        }
    }

    pub(super) fn change(&self, port: Option<Port>) -> FsChange {
        FsChange::Store { port, domains: self.domains.clone(), keep_deleted_s: self.keep_deleted_s }
    }
}

/// Makes an empty store.
#[derive(Debug, Default)]
pub struct Create {
    /// Its name.
    pub name: String,
    /// Its pool, unless there is only one.
    pub pool: Option<String>,
    /// See there.
    pub settings: Settings,
    /// Its labels.
    pub labels: Vec<(String, String)>,
}

impl Create {
    pub(super) fn edit(&self, pool: String) -> Edit {
        let Settings { port, quota_bytes: bytes, quota_objects: files, .. } = self.settings;
        let changes = Box::new([
            FsChange::Quota { bytes, files },
            self.settings.change(port.or(Some(Port::FirstFree))),
        ]);
        let (name, labels) = (volume_name(Kind::Store, &self.name), self.labels.clone());
        Edit::CreateStore { pool, name, labels, changes }
    }
}

impl Operation for Create {
    type Subject = String;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        self.settings.check_port(cluster)?;
        pool_for(cluster, &volume_name(Kind::Store, &self.name), self.pool.as_ref()).map(Next::Apply)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, pool: String) -> Applied<Self> {
        let image: Image = cluster.edit(self.edit(pool.clone()))?;
        let mut outcome = offered(cluster, image.id, &format!("created in pool {pool}"))?;
        if outcome.notes.is_empty() {
            let store = meta::txn::quoted(&outcome.reply.name);
            outcome.notes.push(format!("`drystone s3 key create USER --store={store}` makes an access key"));
        }
        Ok(outcome)
    }
}

/// Changes what is set for a store, also while it is in use.
#[derive(Debug, Default)]
pub struct Change {
    /// The store.
    pub name: String,
    /// See there.
    pub settings: Settings,
}

impl Operation for Change {
    type Subject = Image;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let image = cluster.volume_to_change(Kind::Store, &self.name)?;
        self.settings.check_port(cluster)?;
        Ok(Next::Apply(image))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, image: Image) -> Applied<Self> {
        let Settings { port, quota_bytes: bytes, quota_objects: files, .. } = self.settings;
        cluster.change_file_system(image.id, self.settings.change(port))?;
        if bytes.or(files).is_some() {
            cluster.change_file_system(image.id, FsChange::Quota { bytes, files })?;
        }
        let mut outcome = offered(cluster, image.id, "changed")?;
        let now = &outcome.reply;
        outcome
            .notes
            .extend(over_quota([(now.used_bytes, now.quota_bytes), (now.objects, now.quota_objects)]));
        Ok(outcome)
    }
}

/// Has all services close a store.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Stop {
    /// The store.
    pub name: String,
}

impl Operation for Stop {
    type Subject = Image;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let image = cluster.volume_to_change(Kind::Store, &self.name)?;
        Ok(plan_stop(image, "until it is started again, requests wait for up to 30 s, and then get 503"))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, image: Image) -> Applied<Self> {
        let notes = stop(cluster, &image)?;
        Ok(Outcome {
            reply: ShownStore::one(cluster, image.id)?,
            text: format!("{} stopped", called(&image.name)),
            notes,
        })
    }
}

/// Lets services open a store again.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Start {
    /// The store.
    pub name: String,
}

impl Operation for Start {
    type Subject = Image;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let image = cluster.volume_to_change(Kind::Store, &self.name)?;
        plan_start(cluster, image)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, image: Image) -> Applied<Self> {
        cluster.change_file_system(image.id, FsChange::Stopped(false))?;
        offered(cluster, image.id, "started")
    }
}
