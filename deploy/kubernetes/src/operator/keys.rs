//! Closes a cluster, and keeps its keys in a Secret. The cluster's own secret never leaves the nodes, so a new cluster, too, is
//! founded open: that is when the operator makes its key.

use super::resources::Cluster;
use super::{Error, Round, apply, objects, waiting};
use crate::drystone::{Clients, Health, Kind, except};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use serde::Deserialize;
use std::collections::BTreeMap;

/// The entry that the operator and the driver's controller use.
pub const CONTROLLER: &str = "controller";
/// The Secret's entries, with their roles.
const ENTRIES: [(&str, &str); 2] = [(CONTROLLER, "admin"), ("worker", "user")];

/// The keys by their entries.
pub type Keys = BTreeMap<String, String>;

pub async fn read(secrets: &Api<Secret>, cluster: &Cluster) -> kube::Result<Keys> {
    let data = secrets.get_opt(&objects::keys_name(cluster)).await?.and_then(|secret| secret.data);
    let text = |(entry, ByteString(key))| (entry, String::from_utf8_lossy(&key).into_owned());
    Ok(data.into_iter().flatten().map(text).collect())
}

impl Round<'_> {
    /// Takes the next step. Succeeds when only keys are let in, and the Secret has them all.
    pub(super) async fn close(&self, health: &Health) -> Result<(), Error> {
        #[derive(Deserialize)]
        struct Created {
            key: String,
        }
        let missing = ENTRIES.iter().find(|(entry, _)| !self.keys.contains_key(*entry));
        match (health.access.clients, missing) {
            (Clients::Keys, None) => return Ok(()),
            (Clients::Open, _) if health.nodes.iter().any(|node| !node.up) => {
                return waiting("it is closed when all nodes are up");
            }
            (Clients::Open, _) => self.drystone.run(&["cluster", "secure"]).await?,
            (_, Some((entry, role))) => {
                let name = format!("kubernetes-{entry}");
                // A round that was cut off may have made one that nobody has.
                except(Kind::NotFound, self.drystone.run(&["key", "rm", &name]).await)?;
                let Created { key } = self.drystone.ask(&["key", "create", &name, "--role", role]).await?;
                let mut keys = self.keys.clone();
                keys.insert((*entry).into(), key);
                apply(&self.api.secrets, objects::keys(self.cluster, &keys)).await?;
            }
            // This is refused while a client without a key is connected, and names it.
            (Clients::Both, None) => self.drystone.run(&["cluster", "secure", "--finish"]).await?,
        }
        waiting("it is being closed")
    }
}
