//! Runs `drystone serve` on the hosts of a cluster's nodes, and gives the cluster its service address and its stores.
//!
//! A service has a pod of its own, so that neither its settings nor its faults restart a storage node.

use super::objects::ServiceSecret;
use super::resources::{Node, ServeSpec, is_deleted};
use super::{Error, Round, apply, has_ended, is_ready, is_unchanged_for, objects, obstacle, waiting};
use crate::drystone::Health;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::ListParams;
use serde::Deserialize;
use std::net::IpAddr;

/// How long a new service must have been ready before the next is replaced. By then it has checked its files, and reported on them.
const TRIAL_S: i64 = 15;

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

/// Why the service on a node's host cannot be said to work, although its pod may be ready.
fn fault_of_service(health: Option<&Health>, node: &Node) -> Option<String> {
    let host = node.name_any();
    let Some(health) = health else { return Some("the cluster does not answer".to_owned()) };

    if health.files.services.iter().all(|service| service.host != host) {
        return Some("it has not reached the cluster".to_owned());
    }
    health.service_problem(&host).cloned()
}

impl Round<'_> {
    /// Takes the next step. Succeeds when the services are as the Cluster describes them, also if it describes none.
    pub(super) async fn serve(&self, health: Option<&Health>) -> Result<(), Error> {
        let spec = self.cluster.spec.serve.as_ref();
        let serves = |node: &&Node| spec.is_some() && node.spec.serve != Some(false) && !is_deleted(*node);
        let nodes: Vec<&Node> = self.nodes.iter().copied().filter(serves).collect();

        let own = format!("{}={}", objects::SERVICES_LABEL, self.cluster.name_any());
        let pods = self.api.pods.list(&ListParams::default().labels(&own)).await?.items;
        if spec.is_some() || !pods.is_empty() {
            apply(&self.api.budgets, objects::service_budget(self.cluster, nodes.len())).await?;
        }
        for pod in &pods {
            if nodes.iter().all(|node| objects::service_name(node) != pod.name_any()) {
                self.api.pods.delete(&pod.name_any(), &Default::default()).await?;
            }
        }

        let Some(spec) = spec else { return Ok(()) };
        let running = self.run_services(spec, &nodes, &pods, health).await;
        let Some(health) = health else { return running };

        // One service that is missing holds up neither the address nor the stores.
        let addressed = self.give_address(spec, health).await;
        let stored = self.make_stores(spec).await;
        running.and(addressed).and(stored)
    }

    /// A pod that lacks a Secret would never start, and would not say why.
    async fn check_secrets(&self, spec: &ServeSpec) -> Result<(), Error> {
        for ServiceSecret { secret: name, files, .. } in objects::service_secrets(spec) {
            let Some(secret) = self.api.secrets.get_opt(name).await? else {
                return waiting(format!("the Secret {name} does not exist"));
            };

            let entries = secret.data.unwrap_or_default();
            if let Some((_, entry)) = files.iter().find(|(_, entry)| !entries.contains_key(*entry)) {
                return waiting(format!("the Secret {name} has no entry {entry}"));
            }
        }
        Ok(())
    }

    /// Succeeds when each of these nodes has a service of today's settings, and all its parts work. Those that are ready are replaced one
    /// at a time, and none while a new one does not work: so a wrong setting takes only one service away.
    async fn run_services(
        &self,
        spec: &ServeSpec,
        nodes: &[&Node],
        pods: &[Pod],
        health: Option<&Health>,
    ) -> Result<(), Error> {
        self.check_secrets(spec).await?;
        let inputs = objects::service_inputs(self.cluster, spec);
        let is_outdated = |pod: &Pod| pod.annotations().get(objects::INPUTS) != Some(&inputs);

        let mut awaited = None;
        let mut outdated = Vec::new();
        for node in nodes {
            let name = objects::service_name(node);
            let fault = fault_of_service(health, node);
            let why = match pods.iter().find(|pod| pod.name_any() == name) {
                Some(pod) if is_ready(pod) && is_outdated(pod) => {
                    outdated.push((fault.is_none(), pod));
                    continue;
                }
                Some(pod) if is_ready(pod) => match fault {
                    Some(fault) => fault,
                    None if is_unchanged_for(pod, TRIAL_S) => continue,
                    None => "it has only just started".to_owned(),
                },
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

        // One that does not work goes first.
        match outdated.into_iter().min_by_key(|(works, _)| *works) {
            Some((_, pod)) => self.evict(pod).await,
            None => Ok(()),
        }
    }

    /// Succeeds when a service has the address.
    async fn give_address(&self, spec: &ServeSpec, health: &Health) -> Result<(), Error> {
        let Some(wanted) = &spec.address else { return Ok(()) };
        let files = &health.files;

        match &files.address {
            Some(address) if parse_network(address) == parse_network(wanted) => {}
            Some(address) if files.file_systems > 0 => {
                return waiting(format!(
                    "the service address stays {address}, because mounts of file systems would hang: \
                     stop the pods that use them, and run `drystone cluster service-address {wanted}` in a node's pod"
                ));
            }
            _ => {
                self.drystone.run(&["cluster", "service-address", "--yes", "--", wanted]).await?;
                return waiting(format!("the service address {wanted} is being taken"));
            }
        }

        if files.services.iter().any(|service| service.has_address) {
            return Ok(());
        }
        let failure = files.services.iter().find_map(|service| service.address_failure.as_deref());
        waiting(format!("no service has {wanted}: {}", failure.unwrap_or("it is being taken")))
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
