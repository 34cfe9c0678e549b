//! Runs `drystone serve` on the hosts of a cluster's nodes, and gives the cluster its service address and its stores.
//!
//! A service has a pod of its own, so that neither its settings nor its faults restart a storage node.

use super::resources::{Node, ServeSpec, is_deleted};
use super::{Error, Round, apply, has_ended, is_ready, objects, obstacle, waiting};
use crate::drystone::Health;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::ListParams;
use serde::Deserialize;
use std::net::IpAddr;

/// What `drystone fs address` says.
#[derive(Deserialize)]
struct ServiceList {
    address: Option<String>,
    services: Vec<Service>,
}

#[derive(Deserialize)]
struct Service {
    host: String,
    has_address: bool,
    address_failure: Option<String>,
}

/// What `drystone s3 ls` says of one.
#[derive(Deserialize)]
struct Store {
    name: String,
}

/// An address and the length of its prefix. IPv6 has several spellings for one address.
fn parse_network(text: &str) -> Option<(IpAddr, u8)> {
    let (address, bits) = text.split_once('/')?;
    Some((address.parse().ok()?, bits.parse().ok()?))
}

impl Round<'_> {
    /// Takes the next step. Succeeds when the services are as the Cluster describes them, also if it describes none.
    pub(super) async fn serve(&self, health: Option<&Health>) -> Result<(), Error> {
        let spec = self.cluster.spec.serve.as_ref();
        let serves = |node: &&Node| spec.is_some() && node.spec.serve != Some(false) && !is_deleted(*node);
        let nodes: Vec<&Node> = self.nodes.iter().copied().filter(serves).collect();

        let own = format!("{}={}", objects::SERVICES_LABEL, self.cluster.name_any());
        let pods = self.api.pods.list(&ListParams::default().labels(&own)).await?.items;
        for pod in &pods {
            if nodes.iter().all(|node| objects::service_name(node) != pod.name_any()) {
                self.api.pods.delete(&pod.name_any(), &Default::default()).await?;
            }
        }

        let Some(spec) = spec else { return Ok(()) };
        apply(&self.api.budgets, objects::service_budget(self.cluster, nodes.len())).await?;
        let running = self.run_services(spec, &nodes, &pods).await;
        if health.is_none() {
            return running;
        }

        // One service that is missing holds up neither the address nor the stores.
        let addressed = self.give_address(spec, &nodes).await;
        let stored = self.make_stores(spec).await;
        running.and(addressed).and(stored)
    }

    /// Succeeds when each of these nodes has a service of today's settings. Those that are ready are replaced one at a time.
    async fn run_services(&self, spec: &ServeSpec, nodes: &[&Node], pods: &[Pod]) -> Result<(), Error> {
        let inputs = objects::service_inputs(self.cluster, spec);
        let is_outdated = |pod: &Pod| pod.annotations().get(objects::INPUTS) != Some(&inputs);

        let mut awaited = None;
        for node in nodes {
            let name = objects::service_name(node);
            let why = match pods.iter().find(|pod| pod.name_any() == name) {
                Some(pod) if is_ready(pod) => continue,
                Some(pod) if has_ended(pod) || is_outdated(pod) => {
                    self.api.pods.delete(&name, &Default::default()).await?;
                    "it is stopping".to_owned()
                }
                Some(pod) => obstacle(pod).unwrap_or_else(|| "not ready".to_owned()),
                // The node writes the configuration and the secret that the service needs.
                None if !self.pod(node).is_some_and(is_ready) => "it waits for its node".to_owned(),
                None => {
                    apply(&self.api.pods, objects::service(self.cluster, spec, node)).await?;
                    "it is starting".to_owned()
                }
            };
            awaited.get_or_insert(format!("pod {name}: {why}"));
        }
        if let Some(why) = awaited {
            return waiting(why);
        }

        match pods.iter().find(|pod| is_outdated(pod)) {
            Some(pod) => self.evict(pod).await,
            None => Ok(()),
        }
    }

    /// Succeeds when the cluster knows all services, and one of them has the address.
    async fn give_address(&self, spec: &ServeSpec, nodes: &[&Node]) -> Result<(), Error> {
        let ServiceList { address, services } = self.drystone.ask(&["fs", "address"]).await?;
        if let Some(wanted) = &spec.address {
            if address.as_deref().map(parse_network) != Some(parse_network(wanted)) {
                self.drystone.run(&["fs", "address", "--yes", "--", wanted]).await?;
            }
            if !services.iter().any(|service| service.has_address) {
                let failure = services.iter().find_map(|service| service.address_failure.as_deref());
                return waiting(format!(
                    "no service has {wanted}: {}",
                    failure.unwrap_or("it is being taken")
                ));
            }
        }

        match nodes.iter().find(|node| services.iter().all(|service| service.host != node.name_any())) {
            Some(node) => waiting(format!("the service of {} has not reached the cluster", node.name_any())),
            None => Ok(()),
        }
    }

    /// Creates the stores that are missing. None is ever changed or removed.
    async fn make_stores(&self, spec: &ServeSpec) -> Result<(), Error> {
        if spec.stores.is_empty() {
            return Ok(());
        }

        let existing: Vec<Store> = self.drystone.ask(&["s3", "ls"]).await?;
        let mut outcome = Ok(());
        for (name, store) in &spec.stores {
            if existing.iter().all(|found| found.name != *name) {
                let pool = format!("--pool={}", store.pool);
                outcome = outcome.and(self.drystone.run(&["s3", "create", &pool, "--", name]).await);
            }
        }
        Ok(outcome?)
    }
}
