//! Keys of the metadata are written by hand. No rule protects the keys that belong to Drystone.

use super::{Applied, Next, Operation, Outcome, Planned};
use crate::Error;
use crate::cluster::Cluster;
use crate::context::Context;
use crate::plan::Plan;
use meta::txn::some_of;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use wire::Revision;
use wire::control::{Compare, MetaReply, Write};

/// The reply.
#[derive(Serialize, JsonSchema)]
pub struct Written {
    /// Of the change.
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

/// Sets a key.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Put {
    /// The key.
    pub key: String,
    /// JSON text.
    pub value: String,
    /// Only if the key was last changed at this revision; 0 means that it must not exist.
    pub if_revision: Option<u64>,
}

impl Operation for Put {
    type Subject = ();

    fn plan(&self, _: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        serde_json::from_str::<serde_json::Value>(&self.value)
            .map_err(|error| Error::NotJson { text: self.value.clone(), problem: error.to_string() })?;
        Ok(Next::Apply(()))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> Applied<Self> {
        let unchanged =
            |revision| Compare::ModRevision { key: self.key.clone(), revision: Revision(revision) };
        let put = Write::Put { key: self.key.clone(), value: self.value.clone(), lease: None };
        write(cluster, Vec::from_iter(self.if_revision.map(unchanged)), put)
    }
}

/// Removes keys.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Delete {
    /// The key.
    pub key: String,
    /// Also all that begin with it.
    #[serde(default)]
    pub prefix: bool,
}

impl Operation for Delete {
    type Subject = Write;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let key = self.key.clone();
        let found = cluster.range(&key)?.into_iter().map(|item| item.key);
        let found: Vec<String> = found.filter(|name| self.prefix || *name == key).collect();
        let plan = Plan::new(format!("delete {} key(s), without any check", found.len()), some_of(&found));
        Ok(Next::Ask(
            if self.prefix { Write::DeletePrefix { prefix: key } } else { Write::Delete { key } },
            plan,
        ))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, deletion: Write) -> Applied<Self> {
        write(cluster, Vec::new(), deletion)
    }
}
