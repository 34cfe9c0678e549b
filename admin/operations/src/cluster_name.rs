//! The name that people know a cluster by. Programs go by its ID.

use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::{
    ApplyResult, Definition, Done, Operation, PlanResult, Planned, RequiredRole, done, require,
};
use admin_cluster::plan::Plan;
use clap::Args;
use meta::CLUSTER_NAME;
use meta::txn::put;
use schemars::JsonSchema;
use serde::Deserialize;
use wire::control::Write;

pub(crate) const OPERATIONS: &[Definition] = &[Definition::of::<Rename>("cluster/rename")];

const NAME_CHARS_MAX: usize = 64;

/// Gives the cluster a name, which the status and the console show.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Rename {
    /// The name. An empty one removes it.
    pub name: String,
}

impl Operation for Rename {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = String;
    type Reply = Done;

    fn plan(&self, _: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let name = self.name.trim();
        let is_valid = name.chars().count() <= NAME_CHARS_MAX && !name.contains(char::is_control);
        require(
            is_valid,
            "name the cluster",
            &format!("a name is one line of at most {NAME_CHARS_MAX} characters"),
        )?;

        let plan = if name.is_empty() {
            Plan::with("remove the cluster's name".to_owned(), ["only its ID is shown"])
        } else {
            Plan::with(
                format!("name the cluster {name}"),
                ["every key sees the name; the cluster's ID stays"],
            )
        };
        Ok(Planned::Proceed(name.to_owned(), plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, name: String) -> ApplyResult<Self> {
        let key = CLUSTER_NAME.to_owned();
        if name.is_empty() {
            cluster.txn(Vec::new(), vec![Write::Delete { key }])?;
            return done("the cluster has no name".to_owned());
        }

        cluster.txn(Vec::new(), vec![put(key, &name)?])?;
        done(format!("the cluster is named {name}"))
    }
}
