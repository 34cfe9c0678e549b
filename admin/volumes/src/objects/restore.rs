//! Brings back an old version, or deleted objects.
//!
//! An old version is copied, so all later ones stay. The copy shares its data.

use super::batch::{unless_present, unless_replaced};
use super::undelete::{DeletedObjects, Selection};
use super::{ObjectLookup, ObjectPath};
use crate::store::Store;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::{
    ApplyResult, Done, Operation, PlanResult, Planned, RequiredRole, done, require,
};
use admin_cluster::plan::Plan;
use admin_cluster::units::{ByteSize, Seconds};
use clap::Args;
use meta::date::date;
use s3_protocol::{
    CopySource, Details, ENCRYPTION, Entry, Error as Refusal, Object, Op, StoredVersion, VersionId,
    Versioning,
};
use schemars::JsonSchema;
use serde::Deserialize;

/// Brings back deleted objects, or makes an old version the current one. The bucket must have versions.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Restore {
    #[command(flatten)]
    #[serde(flatten)]
    pub path: ObjectPath,
    /// The key is a folder and ends with a slash, or is empty for the whole bucket. One run brings back up to 100,000 objects.
    #[arg(long)]
    #[serde(default)]
    pub recursive: bool,
    /// Only what was deleted within this time, like 2h.
    #[arg(long, value_name = "TIME")]
    pub deleted_within: Option<Seconds>,
    /// Make a copy of this version the current one. All other versions stay.
    #[arg(long = "version-id", value_name = "ID")]
    pub version: Option<String>,
}

pub enum Restoration {
    Version(Box<OldVersion>),
    Deleted(Box<DeletedObjects>),
}

/// A version that is about to be copied.
pub struct OldVersion {
    found: ObjectLookup,
    object: Object,
    /// The version that the copy supersedes, unless the object is deleted.
    current: Option<Object>,
}

impl OldVersion {
    fn plan(found: ObjectLookup) -> Result<(Self, Plan), Error> {
        let what = format!("restore {}", found.label());
        let object = found.reply.object.clone().ok_or_else(|| found.not_found())?;
        let Entry { size, modified_ms, .. } = object.entry;
        require(!object.entry.is_marker, &what, "it is a delete marker, which has no data")?;
        require(!object.entry.is_latest, &what, "it is the current version")?;
        require(
            object.details.is_encrypted() || found.reply.document(ENCRYPTION).is_none(),
            &what,
            "the bucket now takes only encrypted objects, and this one is not: download it, and upload it again",
        )?;
        found.check_room(size)?;

        let effect = format!(
            "a copy of the version of {} ({}) becomes the current one",
            date(modified_ms),
            ByteSize(size)
        );
        let mut plan = Plan::new(what, effect);

        // While versioning is suspended, every new version takes the place of the version `null`.
        let is_suspended = found.bucket.versioning == Versioning::Suspended;
        let replaced = if is_suspended { found.sibling(Some(VersionId::NULL))? } else { None };
        let lost = replaced.map(|other| other.entry).filter(|other| other.version != object.entry.version);
        match &lost {
            Some(other) => plan.warn(format!(
                "versioning is suspended, so the version of {} ({}) is destroyed",
                date(other.modified_ms),
                ByteSize(other.size)
            )),
            None => plan.extend(["all other versions stay"]),
        }

        let current = found.sibling(None)?;
        if current.iter().chain([&object]).any(|version| version.details.is_public()) {
            plan.extend(["the copy lacks the ACL public-read"]);
        }

        plan.stake((&object.entry, current.as_ref().map(|current| &current.entry), lost));
        Ok((Self { found, object, current }, plan))
    }

    fn copy(self) -> Result<String, Error> {
        let Self { found, object: Object { entry, details, content, .. }, current } = self;

        // Locks and public access were given to the old version, and not to its copies.
        let mut details = Details { retention: None, legal_hold: None, ..details };
        details.set_public(false);

        // A client may have stored another version while a person read the plan.
        let condition = current.map_or_else(unless_present, |current| unless_replaced(&current.entry));

        let name = found.name.clone();
        let source = CopySource { name: name.clone(), number: content.number, offset: 0, size: entry.size };
        let op = Op::Copy { source, name, details, checksum: entry.checksum, condition };
        match found.store.client.call::<StoredVersion>(op) {
            Ok(_) => Ok(format!("{} restored", found.label())),
            Err(Refusal::PreconditionFailed | Refusal::NoSuchKey | Refusal::Freed) => {
                Err(Error::Changed { what: found.label() })
            }
            Err(why) => Err(found.store.error_for(why)),
        }
    }
}

impl Operation for Restore {
    const ROLE: RequiredRole = RequiredRole::Client;
    type Subject = Restoration;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        let store = Store::to_change(cluster, self.path.store.as_deref(), "restore an object of")?;

        let Some(version) = &self.version else {
            let selection =
                Selection { key: &self.path.key, is_folder: self.recursive, within: self.deleted_within };
            let deleted = DeletedObjects::find(store, &self.path.bucket, &selection, context)?;
            let plan = deleted.plan();
            return Ok(Planned::Confirm(Restoration::Deleted(Box::new(deleted)), plan));
        };

        let is_single = !self.recursive && self.deleted_within.is_none();
        require(is_single, "restore the objects", "a version goes with a single object, and with no time")?;
        let (old, plan) = OldVersion::plan(self.path.look_up(store, Some(version))?)?;
        Ok(Planned::Confirm(Restoration::Version(Box::new(old)), plan))
    }

    fn apply(&self, _: &mut Cluster, context: &dyn Context, subject: Restoration) -> ApplyResult<Self> {
        done(match subject {
            Restoration::Version(old) => old.copy()?,
            Restoration::Deleted(deleted) => deleted.restore(context)?,
        })
    }
}
