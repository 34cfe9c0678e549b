//! Deletes objects, or one version.

use super::batch::{Batch, unless_replaced};
use super::{ObjectLookup, ObjectPath};
use crate::store::Store;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::{
    ApplyResult, Done, Operation, PlanResult, Planned, RequiredRole, done, require,
};
use admin_cluster::plan::Plan;
use admin_cluster::units::ByteSize;
use clap::Args;
use meta::date::date;
use s3_protocol::{DeletedVersion, Error as Refusal, Op, Versioning};
use schemars::JsonSchema;
use serde::Deserialize;

/// Deletes objects. In a bucket with versioning their data stays, unless a version is named.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Remove {
    #[command(flatten)]
    #[serde(flatten)]
    pub path: ObjectPath,
    /// The keys of further objects.
    #[arg(value_name = "MORE")]
    #[serde(default)]
    pub more_keys: Vec<String>,
    /// A key that ends with a slash stands for that folder and all in it, up to 100,000 objects.
    #[arg(long)]
    #[serde(default)]
    pub recursive: bool,
    /// Destroy this version of one object, or remove this delete marker.
    #[arg(long = "version-id", value_name = "ID")]
    pub version: Option<String>,
}

pub enum Removal {
    One(Box<ObjectLookup>),
    Several(Box<Batch>),
}

/// Describes the deletion of a named version, and refuses one that is locked.
fn version_effect(found: &ObjectLookup, what: &str) -> Result<String, Error> {
    let object = found.reply.object.as_ref().ok_or_else(|| found.not_found())?;
    if object.entry.is_marker {
        return Ok("this delete marker goes; the newest version that remains is the current one".to_owned());
    }

    require(object.details.legal_hold != Some(true), what, "it is under a legal hold")?;
    if let Some(retention) = object.details.retention
        && retention.until_ms > found.reply.now_ms
    {
        return Err(Error::refused(what, format!("it is locked until {}", date(retention.until_ms))));
    }
    Ok(destruction(object.entry.size))
}

fn object_effect(found: &ObjectLookup) -> Result<String, Error> {
    let entry = found.entry()?;
    Ok(match found.bucket.versioning {
        Versioning::Off => destruction(entry.size),
        Versioning::Enabled => "a delete marker hides it; its versions stay".to_owned(),
        Versioning::Suspended => {
            "a delete marker hides it; a version that was stored without versioning is destroyed".to_owned()
        }
    })
}

fn destruction(size_bytes: u64) -> String {
    format!("its data ({}) is destroyed; that cannot be undone", ByteSize(size_bytes))
}

impl Operation for Remove {
    const ROLE: RequiredRole = RequiredRole::Client;
    type Subject = Removal;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let store = Store::to_change(cluster, self.path.store.as_deref(), "delete an object of")?;
        if self.recursive || !self.more_keys.is_empty() {
            require(self.version.is_none(), "delete the objects", "a version goes with a single object")?;
            let keys = Vec::from_iter(std::iter::once(&self.path.key).chain(&self.more_keys));
            let batch = Batch::find(store, &self.path.bucket, &keys, self.recursive)?;
            let plan = batch.plan();
            return Ok(Planned::Confirm(Removal::Several(Box::new(batch)), plan));
        }

        let found = self.path.look_up(store, self.version.as_deref())?;

        let what = format!("delete {}", found.label());
        let effect =
            if found.version.is_some() { version_effect(&found, &what)? } else { object_effect(&found)? };
        let mut plan = Plan::new(what, effect);
        plan.stake((found.bucket.versioning, found.reply.object.as_ref().map(|object| &object.entry)));
        Ok(Planned::Confirm(Removal::One(Box::new(found)), plan))
    }

    fn apply(&self, _: &mut Cluster, context: &dyn Context, removal: Removal) -> ApplyResult<Self> {
        let found = match removal {
            Removal::One(found) => found,
            Removal::Several(batch) => return done(batch.delete(context)?),
        };

        // A client may have replaced the object while a person read the plan.
        let op = Op::Delete {
            name: found.name.clone(),
            version: found.version,
            condition: found.entry().map(unless_replaced).unwrap_or_default(),
            bypasses_governance: false,
        };

        match found.store.client.call::<DeletedVersion>(op) {
            Ok(_) => done(format!("{} deleted", found.label())),
            Err(Refusal::PreconditionFailed | Refusal::NoSuchKey) => {
                Err(Error::Changed { what: found.label() })
            }
            Err(why) => Err(found.store.error_for(why)),
        }
    }
}
