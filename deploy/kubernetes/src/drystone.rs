//! Runs `drystone --json`, and reads what it prints.

use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::process::Command;
use tokio::sync::Semaphore;

/// Longer than the commands' own limits, whose messages say more.
const COMMAND_LIMIT: Duration = Duration::from_secs(90);
/// Bounds the commands that run at once for one cluster: a sidecar sends a hundred calls at a time.
const RUNNING_MAX: usize = 8;
/// How long an image may stay in use after its user has gone: a dead host keeps it for 6 seconds, and an idle device for 3.
pub const RELEASE_LIMIT: Duration = Duration::from_secs(15);
/// The pause before a command is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, PartialEq, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    NotFound,
    Exists,
    InUse,
    Protected,
    Full,
    OldNode,
    Invalid,
    Denied,
    /// The cluster has no leader, or did not answer. The command may have had its effect.
    Unreachable,
    /// Another change was in the way.
    Busy,
    /// It may have had its effect, and may succeed later.
    #[serde(other)]
    Other,
}

#[derive(Debug, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    pub kind: Kind,
    pub subject: Option<String>,
    pub message: String,
}

/// Turns one kind of failure into `None`.
pub fn except<T>(kind: Kind, result: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match result {
        Err(failure) if failure.kind == kind => Ok(None),
        result => result.map(Some),
    }
}

#[derive(Deserialize)]
pub struct Image {
    pub id: u64,
    pub name: String,
    pub pool_name: String,
    pub disk_bytes: i64,
    pub labels: BTreeMap<String, String>,
    pub ancestors: usize,
}

#[derive(Deserialize)]
pub struct Snapshot {
    pub image: String,
    pub name: String,
    pub disk_bytes: i64,
    pub created_ms: u64,
    pub hidden: bool,
}

#[derive(Deserialize)]
pub struct Pool {
    pub name: String,
    pub copies: u8,
    pub code: Option<Code>,
    pub min_copies: u8,
    pub pg_count: u32,
    /// The failure domain, also where it is above hosts.
    pub domain: String,
    pub per_domain: u8,
    pub classes: std::collections::BTreeSet<String>,
    pub primary_class: Option<String>,
}

#[derive(Deserialize)]
pub struct Code {
    pub data: u8,
    pub parity: u8,
}

/// What `drystone status` says.
#[derive(Deserialize)]
pub struct Health {
    pub cluster: String,
    pub nodes: Vec<Member>,
    pub voters: Vec<u64>,
    pub pools: Vec<PoolHealth>,
    #[serde(default)]
    pub access: Access,
    #[serde(default)]
    pub disks: Vec<DiskHealth>,
    pub problem_list: Vec<Problem>,
    #[serde(default)]
    pub files: FilesHealth,
}

#[derive(Deserialize)]
pub struct Problem {
    kind: ProblemKind,
    subject: ProblemSubject,
    sentence: String,
}

/// The kinds that the operator acts on.
#[derive(PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum ProblemKind {
    ServicePartFailed,
    #[serde(other)]
    Other,
}

#[derive(Deserialize)]
struct ProblemSubject {
    name: String,
}

#[derive(Deserialize)]
pub struct DiskHealth {
    pub path: String,
    pub node: u64,
    pub host: String,
    pub slices_failed: usize,
}

#[derive(Default, Deserialize)]
pub struct FilesHealth {
    pub file_systems: usize,
    pub services: Vec<Service>,
    pub address: Option<String>,
}

#[derive(Deserialize)]
pub struct Service {
    pub host: String,
    pub has_address: bool,
    pub address_failure: Option<String>,
}

#[derive(Default, Deserialize)]
pub struct Access {
    pub clients: Clients,
}

/// Which clients are let in.
#[derive(Clone, Copy, PartialEq, Default, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Clients {
    #[default]
    Open,
    Both,
    Keys,
}

#[derive(Deserialize)]
pub struct Member {
    pub id: u64,
    pub host: String,
    pub control: SocketAddr,
    pub up: bool,
    /// Nodes are up before their disks are open.
    pub opening_percent: Option<u8>,
}

#[derive(Deserialize)]
pub struct PoolHealth {
    pub name: String,
    pub pgs: u32,
    pub active: u32,
    pub clean: u32,
    pub capacity_bytes: i64,
    pub available_bytes: i64,
}

/// What `drystone explain node` says.
#[derive(Deserialize)]
pub struct NodeExplanation {
    /// It is absent for a node that is down.
    stop: Option<StopVerdict>,
}

/// The verdict that the operator acts on.
#[derive(PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum StopVerdict {
    Unsafe,
    #[serde(other)]
    Other,
}

impl NodeExplanation {
    /// A pause that a healthy cluster would have too is accepted, or such a cluster could never be upgraded.
    pub fn allows_stop(&self) -> bool {
        self.stop != Some(StopVerdict::Unsafe)
    }
}

impl Health {
    /// All copies and all voters are there.
    pub fn is_whole(&self) -> bool {
        let is_up = |id: &u64| self.nodes.iter().any(|node| node.id == *id && node.up);
        self.voters.iter().all(is_up) && self.pools.iter().all(|pool| pool.clean == pool.pgs)
    }

    pub fn failed_disks(&self) -> impl Iterator<Item = &DiskHealth> {
        self.disks.iter().filter(|disk| disk.slices_failed > 0)
    }

    /// The warning about a part of this host's service that does not work, such as S3 with a bad certificate.
    pub fn service_problem(&self, host: &str) -> Option<&String> {
        let mut failures =
            self.problem_list.iter().filter(|problem| problem.kind == ProblemKind::ServicePartFailed);
        failures.find(|problem| problem.subject.name == host).map(|problem| &problem.sentence)
    }

    pub fn pool(&self, name: &str) -> Result<&PoolHealth, Failure> {
        let missing =
            || Failure { kind: Kind::NotFound, subject: None, message: format!("there is no pool {name:?}") };
        self.pools.iter().find(|pool| pool.name == name).ok_or_else(missing)
    }
}

impl PoolHealth {
    pub fn is_full(&self) -> bool {
        self.capacity_bytes > 0 && self.available_bytes == 0
    }

    pub fn problem(&self) -> Option<String> {
        match self.is_full() {
            true => Some(format!("pool {} is full", self.name)),
            false => (self.clean < self.pgs).then(|| self.to_string()),
        }
    }
}

impl fmt::Display for DiskHealth {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "the disk {}:{} has failed", self.host, self.path)
    }
}

impl fmt::Display for PoolHealth {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, pgs, active, clean, .. } = self;
        write!(out, "pool {name}: {active} of {pgs} placement groups serve, {clean} are clean")
    }
}

/// Where a command finds its key.
#[derive(Clone)]
pub enum Credentials {
    /// Wherever the program looks by itself.
    Default,
    Key(String),
    /// In this file. While that is missing the command has no key, and never the default one, which is another cluster's.
    File(PathBuf),
}

#[derive(Clone)]
pub struct Drystone {
    pub program: PathBuf,
    pub cluster: String,
    pub credentials: Credentials,
    /// For how long a command is repeated while the cluster is unreachable or busy.
    pub patience: Duration,
    running: Arc<Semaphore>,
}

impl Drystone {
    /// It runs each command once.
    pub fn new(program: PathBuf, cluster: String, credentials: Credentials) -> Self {
        let running = Arc::new(Semaphore::new(RUNNING_MAX));
        Self { program, cluster, credentials, patience: Duration::ZERO, running }
    }

    pub fn with_patience(&self, patience: Duration) -> Self {
        Self { patience, ..self.clone() }
    }

    pub fn with_credentials(&self, credentials: Credentials) -> Self {
        Self { credentials, ..self.clone() }
    }

    /// Dropping the future kills the command.
    pub async fn ask<T: DeserializeOwned>(&self, args: &[&str]) -> Result<T, Failure> {
        self.ask_when_free(args, Duration::ZERO).await
    }

    /// The same for a command that needs its image unused.
    pub async fn ask_when_free<T: DeserializeOwned>(
        &self,
        args: &[&str],
        in_use_limit: Duration,
    ) -> Result<T, Failure> {
        let begun = Instant::now();
        loop {
            let failure = match self.ask_once(args).await {
                Ok(answer) => return Ok(answer),
                Err(failure) => failure,
            };

            let limit = match failure.kind {
                Kind::Unreachable | Kind::Busy => self.patience,
                Kind::InUse => in_use_limit,
                _ => Duration::ZERO,
            };
            if begun.elapsed() >= limit {
                return Err(failure);
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn ask_once<T: DeserializeOwned>(&self, args: &[&str]) -> Result<T, Failure> {
        #[derive(Deserialize)]
        struct Report {
            error: Failure,
        }
        let other = |why: &dyn fmt::Display| Failure {
            kind: Kind::Other,
            subject: None,
            message: format!("drystone {}: {why}", args.join(" ")),
        };
        let mut command = Command::new(&self.program);
        command
            .arg("--json")
            .args(args)
            .env("DRYSTONE_CLUSTER", &self.cluster)
            .stdin(Stdio::null())
            .kill_on_drop(true);
        match &self.credentials {
            Credentials::Default => &mut command,
            Credentials::Key(key) => command.env("DRYSTONE_KEY", key).env_remove("DRYSTONE_KEY_FILE"),
            Credentials::File(path) if path.exists() => command.env("DRYSTONE_KEY_FILE", path),
            Credentials::File(_) => command.env("DRYSTONE_KEY_FILE", "none"),
        };

        let output = tokio::time::timeout(COMMAND_LIMIT, async {
            let _place = self.running.acquire().await;
            command.output().await
        });
        let output = output.await.map_err(|error| other(&error))?.map_err(|error| other(&error))?;
        if output.status.success() {
            return serde_json::from_slice(&output.stdout).map_err(|error| other(&error));
        }
        let said = String::from_utf8_lossy(&output.stderr);
        let report = said.lines().last().and_then(|line| serde_json::from_str::<Report>(line).ok());
        Err(report
            .map_or_else(|| other(&format!("{}: {}", output.status, said.trim())), |report| report.error))
    }

    pub async fn run(&self, args: &[&str]) -> Result<(), Failure> {
        self.ask::<IgnoredAny>(args).await.map(drop)
    }

    pub async fn run_when_free(&self, args: &[&str]) -> Result<(), Failure> {
        self.ask_when_free::<IgnoredAny>(args, RELEASE_LIMIT).await.map(drop)
    }

    pub async fn run_with(&self, args: &[&str], more: &[String]) -> Result<(), Failure> {
        let all: Vec<&str> = args.iter().copied().chain(more.iter().map(String::as_str)).collect();
        self.run(&all).await
    }

    pub async fn health(&self) -> Result<Health, Failure> {
        self.ask(&["status"]).await
    }

    pub async fn explain_node(&self, id: u64) -> Result<NodeExplanation, Failure> {
        self.ask(&["explain", "node", &id.to_string()]).await
    }

    pub async fn images(&self) -> Result<Vec<Image>, Failure> {
        self.ask(&["image", "ls", "--no-users"]).await
    }

    pub async fn image(&self, name: &str) -> Result<Image, Failure> {
        self.ask(&["image", "info", name, "--no-users", "--no-space"]).await
    }

    pub async fn label(&self, image: &str, key: &str, value: &str) -> Result<(), Failure> {
        self.run(&["image", "label", image, &format!("{key}={value}")]).await
    }

    pub async fn unlabel(&self, image: &str, key: &str) -> Result<(), Failure> {
        self.run(&["image", "label", image, "--remove", key]).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_an_unsafe_stop_is_refused() {
        let allows_stop = |said| serde_json::from_value::<NodeExplanation>(said).unwrap().allows_stop();

        assert!(allows_stop(json!({"stop": "safe"})));
        assert!(allows_stop(json!({"stop": "unavoidable"})));
        assert!(allows_stop(json!({"findings": []})));
        assert!(!allows_stop(json!({"stop": "unsafe"})));
    }
}
