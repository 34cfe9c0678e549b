//! The operator. Each round reads the resources and the storage cluster again and takes the next step, so it can be killed anywhere.
//! It polls, because most of what it waits for happens in Drystone, where Kubernetes has no events.

mod degraded;
mod founding;
pub mod keys;
mod layout;
mod objects;
mod resources;
mod services;
mod termination;

use crate::drystone::{self, Clients, Credentials, Drystone, Failure, Health, Member};
use k8s_openapi::api::core::v1::{Node as Host, Pod, Secret};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt};
use resources::{Cluster, ClusterSpec, Kind, Node, NodeSpec, Pool, PoolSpec, is_deleted, noted};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::fmt::Debug;
use std::path::PathBuf;
use std::time::Duration;

/// Half of a join token's life.
const TOKEN_RENEWAL_S: i64 = 12 * 3600;
/// Volumes that a condition names.
const NAMED_MAX: usize = 5;
/// How long a running pod must have been unready before it counts as stuck. All pods are unready during a short loss of the quorum.
const STUCK_S: i64 = 120;
/// The same for a node that is opening its disks. It serves from those that are open, and a new pod would start over.
const OPENING_STUCK_S: i64 = 3600;

#[derive(clap::Args)]
pub struct Args {
    /// Seconds between two rounds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    interval: u64,
}

/// Why a resource is not ready.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Waiting(String),
    #[error("no node may stop: {0}")]
    Degraded(String),
    #[error("the nodes belong to another cluster, {0}")]
    OtherCluster(String),
    #[error(transparent)]
    Drystone(#[from] Failure),
    #[error(transparent)]
    Kubernetes(#[from] kube::Error),
}

impl Error {
    fn reason(&self) -> &'static str {
        match self {
            Self::Waiting(_) => "Waiting",
            Self::Degraded(_) => "Degraded",
            Self::OtherCluster(_) => "OtherCluster",
            Self::Drystone(_) => "CommandFailed",
            Self::Kubernetes(_) => "ApiError",
        }
    }
}

fn waiting<T>(why: impl Into<String>) -> Result<T, Error> {
    Err(Error::Waiting(why.into()))
}

struct Operator {
    program: PathBuf,
    clusters: Kind<ClusterSpec>,
    nodes: Kind<NodeSpec>,
    pools: Kind<PoolSpec>,
    hosts: Api<Host>,
    pods: Api<Pod>,
    secrets: Api<Secret>,
    budgets: Api<PodDisruptionBudget>,
}

pub async fn run(program: PathBuf, args: Args) -> kube::Result<()> {
    let client = Client::try_default().await?;
    let operator = Operator {
        program,
        clusters: Kind::new(&client, "Cluster"),
        nodes: Kind::new(&client, "Node"),
        pools: Kind::new(&client, "Pool"),
        hosts: Api::all(client.clone()),
        pods: Api::default_namespaced(client.clone()),
        secrets: Api::default_namespaced(client.clone()),
        budgets: Api::default_namespaced(client),
    };
    loop {
        if let Err(error) = operator.round().await {
            eprintln!("error: {error}");
        }
        tokio::time::sleep(Duration::from_secs(args.interval)).await;
    }
}

async fn apply<K: Clone + Debug + DeserializeOwned>(api: &Api<K>, object: Value) -> kube::Result<()> {
    let name = object["metadata"]["name"].as_str().unwrap_or_default();
    api.patch(name, &PatchParams::apply("drystone").force(), &Patch::Apply(&object)).await.map(drop)
}

/// Lets a deleted resource go once its work is done; otherwise reports how it went.
async fn conclude<S: Clone + Debug + DeserializeOwned>(
    kind: &Kind<S>,
    object: &kube::api::Object<S, Value>,
    work: impl Future<Output = Result<(), Error>>,
) -> kube::Result<()> {
    if !is_deleted(object) {
        kind.hold(object, true).await?;
    }
    match work.await {
        Ok(()) if is_deleted(object) => kind.hold(object, false).await,
        outcome => kind.report(object, outcome.as_ref().err()).await,
    }
}

impl Operator {
    async fn round(&self) -> kube::Result<()> {
        let (nodes, pools) = (self.nodes.list().await?, self.pools.list().await?);
        let mut clusters = self.clusters.list().await?;
        clusters.retain(|cluster| !is_deleted(cluster));
        // Without their Cluster, resources go without touching any data.
        let is_missing = |name: &str| clusters.iter().all(|cluster| cluster.name_any() != name);
        let orphan =
            async |deleted: bool| if deleted { Ok(()) } else { waiting("its Cluster does not exist") };
        for node in nodes.iter().filter(|node| is_missing(&node.spec.cluster)) {
            conclude(&self.nodes, node, orphan(is_deleted(node))).await?;
        }
        for pool in pools.iter().filter(|pool| is_missing(&pool.spec.cluster)) {
            conclude(&self.pools, pool, orphan(is_deleted(pool))).await?;
        }
        for cluster in &clusters {
            let name = cluster.name_any();
            let nodes: Vec<&Node> = nodes.iter().filter(|node| node.spec.cluster == name).collect();
            let pools = pools.iter().filter(|pool| pool.spec.cluster == name).collect();
            let contacts: Vec<String> = nodes.iter().map(|node| node.spec.control().to_string()).collect();
            let keys = keys::read(&self.secrets, cluster).await?;
            let key = keys.get(keys::CONTROLLER).cloned();
            let credentials = key.map_or(Credentials::Default, Credentials::Key);
            let drystone = Drystone::new(self.program.clone(), contacts.join(","), credentials);
            let own = ListParams::default().labels(&format!("{}={name}", objects::CLUSTER_LABEL));
            let round = Round {
                api: self,
                cluster,
                nodes,
                pools,
                keys,
                drystone,
                pods: self.pods.list(&own).await?.items,
            };
            let outcome =
                if noted(cluster, "id").is_null() { round.found().await } else { round.maintain().await };
            self.clusters.report(cluster, outcome.as_ref().err()).await?;
        }
        Ok(())
    }
}

/// One cluster, as a round has found it.
struct Round<'a> {
    api: &'a Operator,
    cluster: &'a Cluster,
    nodes: Vec<&'a Node>,
    pools: Vec<&'a Pool>,
    pods: Vec<Pod>,
    keys: keys::Keys,
    drystone: Drystone,
}

fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    !is_deleted(pod) && conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

fn phase(pod: &Pod) -> Option<&str> {
    pod.status.as_ref()?.phase.as_deref()
}

fn has_ended(pod: &Pod) -> bool {
    matches!(phase(pod), Some("Failed" | "Succeeded"))
}

/// Whether a pod has been ready, or unready, for longer than this.
fn is_unchanged_for(pod: &Pod, seconds: i64) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let readiness = conditions.find(|condition| condition.type_ == "Ready");
    let since = readiness.and_then(|condition| condition.last_transition_time.as_ref());
    since.is_some_and(|since| Timestamp::now().as_second() - since.0.as_second() > seconds)
}

/// Whether a pod does not run, or has been unready for long.
fn is_stuck(pod: &Pod) -> bool {
    phase(pod) != Some("Running") || !is_ready(pod) && is_unchanged_for(pod, STUCK_S)
}

/// Whether a pod runs, and has not been unready for longer than opening disks may take.
fn may_go_on_opening(pod: &Pod) -> bool {
    phase(pod) == Some("Running") && !is_unchanged_for(pod, OPENING_STUCK_S)
}

/// Why a pod is not ready: what a failed container has said, what a container waits for, or what the scheduler says.
fn obstacle(pod: &Pod) -> Option<String> {
    let status = pod.status.as_ref()?;
    let containers = status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
    let mut states = containers.flat_map(|container| container.state.iter().chain(&container.last_state));
    let told = |reason: &Option<String>, message: &Option<String>| {
        Some(reason.iter().chain(message).cloned().collect::<Vec<_>>().join(": "))
            .filter(|text| !text.is_empty())
    };
    let waits =
        || states.find_map(|state| state.waiting.as_ref()).and_then(|wait| told(&wait.reason, &wait.message));
    let mut conditions = status.conditions.iter().flatten();
    let unscheduled =
        conditions.find(|condition| condition.type_ == "PodScheduled" && condition.status == "False");
    termination::message(pod)
        .map(termination::for_people)
        .or_else(waits)
        .or_else(|| unscheduled.and_then(|condition| told(&condition.reason, &condition.message)))
}

fn member<'a>(health: &'a Health, node: &Node) -> Option<&'a Member> {
    health.nodes.iter().find(|member| member.control == node.spec.control() && member.host == node.name_any())
}

impl Round<'_> {
    fn pod(&self, node: &Node) -> Option<&Pod> {
        self.pods.iter().find(|pod| pod.name_any() == objects::pod_name(node))
    }

    fn is_outdated(&self, node: &Node, pod: &Pod) -> bool {
        pod.annotations().get(objects::INPUTS) != Some(&objects::inputs(self.cluster, node))
    }

    async fn maintain(&self) -> Result<(), Error> {
        let health = match self.drystone.health().await {
            Ok(health) if *noted(self.cluster, "id") != health.cluster => {
                Err(Error::OtherCluster(health.cluster))
            }
            health => health.map_err(Error::from),
        };
        let known = health.as_ref().ok();
        // The budget closes before any pod returns: a ready pod may still have to catch up.
        let members: Vec<&&Node> = self
            .nodes
            .iter()
            .filter(|node| known.is_none_or(|health| member(health, node).is_some()))
            .collect();
        let is_up =
            |node: &Node| known.and_then(|health| member(health, node)).is_some_and(|member| member.up);
        let all_run = members.iter().all(|node| is_up(node) && self.pod(node).is_some_and(is_ready));
        let can_spare = all_run && known.is_some_and(Health::is_whole);
        let needed = if can_spare { members.len().saturating_sub(1) } else { self.nodes.len() };
        apply(&self.api.budgets, objects::budget(self.cluster, needed)).await?;
        // Pods must come back even if no token can be had.
        let renewed = if let Some(health) = known { self.renew_token(health).await } else { Ok(()) };
        // Nor does this hold up an upgrade, which it may be waiting for.
        let closed = match &health {
            Ok(health) => self.close(Ok(health)).await,
            Err(Error::Drystone(failure)) => self.close(Err(failure)).await,
            Err(_) => Ok(()),
        };
        for node in &self.nodes {
            conclude(&self.api.nodes, node, self.node(node, known)).await?;
        }
        for pool in &self.pools {
            conclude(&self.api.pools, pool, self.pool(pool, known)).await?;
        }
        let served = self.serve(known).await;
        let health = match renewed.and(health) {
            // What is being done about that says more.
            Err(Error::Drystone(failure)) if failure.kind == drystone::Kind::Denied => {
                return closed.and(Err(failure.into()));
            }
            health => health?,
        };
        if !can_spare {
            // The budget is closed, so no drain takes another node meanwhile.
            if all_run && let Some(node) = self.node_with_new_disk(&health).await? {
                self.api.pods.delete(&objects::pod_name(node), &Default::default()).await?;
                return waiting(format!("Node {} restarts with its new disk", node.name_any()));
            }
            return Err(Error::Degraded(self.shortfall(&health).await?));
        }
        for node in &members {
            if let Some(pod) = self.pod(node).filter(|pod| self.is_outdated(node, pod))
                && let Some(member) = member(&health, node)
            {
                return self.restart(pod, member).await;
            }
        }
        if members.len() < self.nodes.len() {
            waiting("not every Node has joined")
        } else {
            closed.and(served)
        }
    }

    /// Has a node's outdated pod replaced, if the cluster allows the node to stop.
    async fn restart(&self, pod: &Pod, member: &Member) -> Result<(), Error> {
        let Member { id, host, .. } = member;
        if !self.drystone.explain_node(*id).await?.allows_stop() {
            return waiting(format!("Node {host} may not stop now: `drystone explain node {id}` says why"));
        }
        self.evict(pod).await
    }

    /// Has an outdated pod replaced. An eviction takes turns with those of `kubectl drain`.
    async fn evict(&self, pod: &Pod) -> Result<(), Error> {
        match self.api.pods.evict(&pod.name_any(), &Default::default()).await {
            Err(kube::Error::Api(refusal)) if refusal.code == 429 => waiting(refusal.message),
            Err(error) => Err(error.into()),
            Ok(_) => waiting(format!("pod {} is being replaced", pod.name_any())),
        }
    }

    /// What is missing, and which volumes that puts at risk.
    async fn shortfall(&self, health: &Health) -> Result<String, Failure> {
        let down = health.nodes.iter().filter(|node| !node.up);
        let mut parts: Vec<String> = down.map(|node| format!("{} is down", node.host)).collect();
        parts.extend(health.failed_disks().map(ToString::to_string));
        let images = self.drystone.images().await?;
        for pool in health.pools.iter().filter(|pool| pool.clean < pool.pgs) {
            let names: Vec<&str> = images
                .iter()
                .filter(|image| image.pool_name == pool.name)
                .map(|image| &*image.name)
                .collect();
            let named = names[..names.len().min(NAMED_MAX)].join(", ");
            let noun = if names.len() == 1 { "volume" } else { "volumes" };
            parts.push(format!("{pool}, under {} {noun} [{named}]", names.len()));
        }
        Ok(if parts.is_empty() { "a pod is not ready".into() } else { parts.join("; ") })
    }

    async fn renew_token(&self, health: &Health) -> Result<(), Error> {
        let secret = self.api.secrets.get_opt(&objects::token_name(self.cluster)).await?;
        let secured = health.access.clients != Clients::Open;
        let secret = secret.filter(|secret| {
            secret.annotations().get(objects::SECURED).is_some_and(|was| was == "true") == secured
        });
        let issued_s: Option<i64> =
            secret.and_then(|secret| secret.annotations().get(objects::ISSUED)?.parse().ok());
        let now_s = Timestamp::now().as_second();
        if issued_s.is_none_or(|issued_s| !(0..=TOKEN_RENEWAL_S).contains(&now_s.saturating_sub(issued_s))) {
            let issued: Value = self.drystone.ask(&["cluster", "token"]).await?;
            apply(&self.api.secrets, objects::token(self.cluster, &issued["token"], now_s, secured)).await?;
        }
        Ok(())
    }

    /// Succeeds when the node's pod is ready. One that does not serve is replaced out of turn, which undoes a bad upgrade.
    async fn keep_running(&self, node: &Node) -> Result<(), Error> {
        let Some(pod) = self.pod(node) else {
            apply(&self.api.pods, objects::pod(self.cluster, node, &self.drystone.cluster)).await?;
            return waiting("its pod is starting");
        };
        if has_ended(pod) || is_stuck(pod) && self.is_outdated(node, pod) {
            return self.stop(node).await;
        }
        match is_ready(pod) {
            true => Ok(()),
            false => waiting(format!(
                "pod {}: {}",
                pod.name_any(),
                obstacle(pod).as_deref().unwrap_or("not ready")
            )),
        }
    }

    /// Succeeds when the node has no pod.
    async fn stop(&self, node: &Node) -> Result<(), Error> {
        let Some(pod) = self.pod(node) else { return Ok(()) };
        self.api.pods.delete(&pod.name_any(), &Default::default()).await?;
        waiting("its pod is stopping")
    }

    async fn node(&self, node: &Node, health: Option<&Health>) -> Result<(), Error> {
        let member = health.and_then(|health| member(health, node));
        if !is_deleted(node) || health.is_none() {
            // The cluster knows sooner than the pod's probe that an upgrade has broken a node.
            if member.is_some_and(|member| !member.up)
                && self.pod(node).is_some_and(|pod| self.is_outdated(node, pod))
            {
                return self.stop(node).await;
            }
            if let Some(percent) = member.and_then(|member| member.opening_percent)
                && self.pod(node).is_some_and(may_go_on_opening)
            {
                return waiting(format!("it is opening its disks, {percent}% done"));
            }
            self.keep_running(node).await?;
            let Some(member) = member.filter(|member| member.up) else { return waiting("it does not serve") };
            let host = self.api.hosts.get_opt(&node.name_any()).await?.unwrap_or_default();
            layout::apply(&self.drystone, node, member.id, host.labels()).await?;

            let failed =
                health.into_iter().flat_map(Health::failed_disks).find(|disk| disk.node == member.id);
            return failed.map_or(Ok(()), |disk| waiting(disk.to_string()));
        }
        let Some(member) = member else { return self.stop(node).await };
        let id = member.id.to_string();
        // With --wait a drain is refused where the others have no room, and succeeds only when the node is empty.
        if let Err(failure) = self.drystone.run(&["node", "drain", &id, "--wait=1"]).await {
            return match self.keep_running(node).await {
                Ok(()) | Err(Error::Waiting(_)) => Err(failure.into()),
                error => error,
            };
        }
        match self.stop(node).await {
            // The pod of a dead host never finishes stopping.
            Ok(()) | Err(Error::Waiting(_)) if !member.up => {
                Ok(self.drystone.run(&["node", "rm", &id]).await?)
            }
            stopping => stopping.and(waiting("it is still up")),
        }
    }

    async fn pool(&self, pool: &Pool, health: Option<&Health>) -> Result<(), Error> {
        let Some(health) = health else { return waiting("its cluster does not answer") };
        let (name, spec) = (pool.name_any(), &pool.spec);
        let pools: Vec<drystone::Pool> = self.drystone.ask(&["pool", "ls"]).await?;
        let min_copies = spec.min_copies.or(spec.code.is_none().then_some(spec.copies / 2 + 1));
        let kind =
            spec.code.as_ref().map_or(format!("--copies={}", spec.copies), |code| format!("--ec={code}"));
        let mut flags = vec![kind.clone(), format!("--failure-domain={}", spec.failure_domain)];
        flags.extend(min_copies.map(|min_copies| format!("--min-copies={min_copies}")));
        let kind_of = |pool: &drystone::Pool| match &pool.code {
            Some(code) => format!("--ec={}+{}", code.data, code.parity),
            None => format!("--copies={}", pool.copies),
        };
        let found = pools.iter().find(|found| found.name == name);
        let spread = layout::pool_flags(spec, found);
        flags.extend(spread.iter().cloned());
        let verb = match found {
            None if is_deleted(pool) => return Ok(()),
            Some(_) if is_deleted(pool) => return Ok(self.drystone.run(&["pool", "rm", &name]).await?),
            // The number of placement groups is chosen by the disks that are there.
            None if spec.pgs.is_none() && self.nodes.iter().any(|node| member(health, node).is_none()) => {
                return waiting("not every Node has joined");
            }
            None => {
                flags.extend(spec.pgs.map(|pgs| format!("--pgs={pgs}")));
                "create"
            }
            Some(now)
                if (&kind_of(now), &now.domain) != (&kind, &spec.failure_domain)
                    || !spread.is_empty()
                    || min_copies.is_some_and(|wanted| wanted != now.min_copies) =>
            {
                "set"
            }
            Some(now) if spec.pgs > Some(now.pg_count) => {
                flags =
                    spec.pgs.iter().map(|pgs| format!("--pgs={pgs}")).chain(["--no-wait".into()]).collect();
                "set"
            }
            Some(_) => {
                let state = health.pool(&name)?;
                if state.is_full() {
                    return waiting("it is full");
                }
                return if state.active == state.pgs { Ok(()) } else { waiting(state.to_string()) };
            }
        };
        self.drystone.run_with(&["pool", verb, &name], &flags).await?;
        waiting("it is being placed")
    }
}
