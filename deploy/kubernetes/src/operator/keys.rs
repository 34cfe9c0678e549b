//! Closes a cluster, and keeps its keys in a Secret. Only who has the cluster's secret makes the first key, and that stays on the
//! nodes. So the operator starts a pod on a node's host, which runs `make`.

use super::resources::Cluster;
use super::{Error, Round, apply, has_ended, is_ready, objects, obstacle, waiting};
use crate::drystone::{Clients, Credentials, Drystone, Failure, Health, Kind, except};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The entry that the operator and the driver's controller use.
pub const CONTROLLER: &str = "controller";
/// The Secret's entries, with their roles.
const ENTRIES: [(&str, &[&str]); 2] =
    [(CONTROLLER, &["--role=admin"]), ("worker", &["--role=user", "--image=*"])];

/// The keys by their entries.
pub type Keys = BTreeMap<String, String>;

#[derive(clap::Args)]
pub struct Args {
    /// The Secret's name
    #[arg(long)]
    secret: String,
    /// Control addresses of storage nodes, separated by commas
    #[arg(long, env = "DRYSTONE_CLUSTER")]
    cluster: String,
}

async fn entries(secrets: &Api<Secret>, name: &str) -> kube::Result<Keys> {
    let data = secrets.get_opt(name).await?.and_then(|secret| secret.data);
    let text = |(entry, ByteString(key))| (entry, String::from_utf8_lossy(&key).into_owned());
    Ok(data.into_iter().flatten().map(text).collect())
}

pub async fn read(secrets: &Api<Secret>, cluster: &Cluster) -> kube::Result<Keys> {
    entries(secrets, &objects::keys_name(cluster)).await
}

/// Makes the keys that the Secret lacks.
pub async fn make(program: PathBuf, Args { secret, cluster }: Args) -> Result<(), Error> {
    #[derive(Deserialize)]
    struct Created {
        key: String,
    }
    let secrets = Api::default_namespaced(Client::try_default().await?);
    let drystone = Drystone::new(program, cluster, Credentials::Default);
    let mut keys = entries(&secrets, &secret).await?;
    for (entry, rights) in ENTRIES {
        if !keys.contains_key(entry) {
            let name = format!("kubernetes-{entry}");
            // The cluster may have one that was lost.
            except(Kind::NotFound, drystone.run(&["key", "rm", &name, "--keep-access"]).await)?;
            let Created { key } = drystone.ask(&[&["key", "create", &name], rights].concat()).await?;
            keys.insert(entry.into(), key);
            apply(&secrets, objects::keys(&secret, &keys)).await?;
        }
    }
    Ok(())
}

impl Round<'_> {
    /// Takes the next step, if the cluster is to be closed. Succeeds when only keys are let in, and the Secret has them all.
    pub(super) async fn close(&self, health: Result<&Health, &Failure>) -> Result<(), Error> {
        // A cluster that was founded open is closed only on request, since its clients may have no keys.
        let is_open = health.is_ok_and(|health| health.access.clients != Clients::Keys);
        if !self.cluster.spec.closed.unwrap_or(!is_open) {
            return Ok(());
        }

        match health {
            Ok(health) if health.access.clients == Clients::Open => {
                self.drystone.run(&["cluster", "secure"]).await?
            }
            Ok(health) => {
                self.have_keys().await?;
                if health.access.clients == Clients::Keys {
                    return Ok(());
                }
                // This is refused while a client without a key is connected, and names it.
                self.drystone.run(&["cluster", "secure", "--finish"]).await?
            }
            Err(failure) if failure.kind == Kind::Denied => return self.have_keys().await,
            Err(_) => return Ok(()),
        }
        waiting("it is being closed")
    }

    async fn have_keys(&self) -> Result<(), Error> {
        let own = format!("{}={}", objects::KEYS_LABEL, self.cluster.name_any());
        let makers = self.api.pods.list(&ListParams::default().labels(&own)).await?.items;
        let are_there = ENTRIES.iter().all(|(entry, _)| self.keys.contains_key(*entry));
        let node = self.nodes.iter().find(|node| !are_there && self.pod(node).is_some_and(is_ready));
        let name = node.map(|node| objects::maker_name(node));
        let mut said = None;
        for pod in &makers {
            said = said.or(obstacle(pod));
            if name != pod.metadata.name || has_ended(pod) {
                self.api.pods.delete(&pod.name_any(), &Default::default()).await?;
            }
        }
        if are_there {
            return Ok(());
        }
        if let Some(node) = node.filter(|_| makers.iter().all(|pod| pod.metadata.name != name)) {
            apply(&self.api.pods, objects::maker(self.cluster, node, &self.drystone.cluster)).await?;
        }
        waiting(format!(
            "its keys are being made{}",
            said.map(|said| format!(": {said}")).unwrap_or_default()
        ))
    }
}
