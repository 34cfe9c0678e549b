//! Keys of the metadata are written by hand. No rule protects the keys that belong to Drystone.

use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::{
    ApplyResult, Definition, Operation, Outcome, PlanResult, Planned, RequiredRole,
};
use admin_cluster::plan::Plan;
use clap::Args;
use meta::txn::{counted, some_of};
use schemars::JsonSchema;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use wire::Revision;
use wire::control::{Compare, MetaReply, Write};

pub(crate) const OPERATIONS: &[Definition] =
    &[Definition::of::<Put>("meta/put"), Definition::of::<Delete>("meta/del")];

/// A change of the metadata.
#[derive(Serialize, JsonSchema)]
pub struct Written {
    /// The revision of the change.
    pub revision: Revision,
}

fn write(cluster: &mut Cluster, compares: Vec<Compare>, write: Write) -> Result<Outcome<Written>, Error> {
    match cluster.txn(compares, vec![write])? {
        MetaReply::Applied { revision } => {
            Ok(Outcome::new(Written { revision }, format!("revision {revision}")))
        }
        _ => Err(Error::Changed { what: "the key".into() }),
    }
}

/// For a dry run: has the nodes judge a write, under a condition that never holds. Only they know which keys are reserved.
fn check_permitted(cluster: &mut Cluster, write: Write) -> Result<(), Error> {
    let never =
        Compare::ModRevision { key: placement::key::CLUSTER.to_owned(), revision: Revision(u64::MAX) };
    cluster.txn(vec![never], vec![write]).map(drop)
}

/// Sets a key of the metadata, without any check.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Put {
    /// The key.
    pub key: String,
    /// The value: JSON text.
    pub value: String,
    /// Only if the key was last changed at this revision; 0 means that it must not exist.
    #[arg(long, value_name = "REVISION")]
    pub if_revision: Option<u64>,
}

impl Put {
    fn to_write(&self) -> Write {
        Write::Put { key: self.key.clone(), value: self.value.clone(), lease: None }
    }
}

impl Operation for Put {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = ();
    type Reply = Written;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        serde_json::from_str::<serde_json::Value>(&self.value)
            .map_err(|error| Error::NotJson { text: self.value.clone(), problem: error.to_string() })?;

        let mut plan = Plan::with(format!("write {}, without any check", self.key), Vec::<String>::new());
        // A real run only writes, so that it also replaces a value that cannot be read.
        if context.is_dry_run() {
            check_permitted(cluster, self.to_write())?;

            let current = cluster.get::<IgnoredAny>(&self.key)?.map_or(0, |(_, revision)| revision.0);
            if self.if_revision.is_some_and(|wanted| wanted != current) {
                return Err(Error::Changed { what: "the key".into() });
            }
            plan.extend([if current == 0 { "it is a new key" } else { "its value is replaced" }]);
        }
        Ok(Planned::Proceed((), plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> ApplyResult<Self> {
        let mut compares = Vec::new();
        if let Some(revision) = self.if_revision {
            compares.push(Compare::ModRevision { key: self.key.clone(), revision: Revision(revision) });
        }

        write(cluster, compares, self.to_write())
    }
}

/// Removes keys of the metadata, without any check.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Delete {
    /// The key.
    pub key: String,
    /// Remove every key that begins with this.
    #[arg(long)]
    #[serde(default)]
    pub prefix: bool,
}

impl Operation for Delete {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = Write;
    type Reply = Written;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        let key = self.key.clone();
        let matching = cluster.range(&key)?.into_iter().map(|item| item.key);
        let matching: Vec<String> = matching.filter(|name| self.prefix || *name == key).collect();
        let plan = Plan::new(
            format!("delete {}, without any check", counted(matching.len(), "key", "keys")),
            some_of(&matching),
        );

        let deletion = if self.prefix { Write::DeletePrefix { prefix: key } } else { Write::Delete { key } };
        if context.is_dry_run() {
            check_permitted(cluster, deletion.clone())?;
        }
        Ok(Planned::Confirm(deletion, plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, deletion: Write) -> ApplyResult<Self> {
        write(cluster, Vec::new(), deletion)
    }
}
