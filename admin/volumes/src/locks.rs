//! Who holds locks in a file system, how a client loses them before its lease ends, and who was evicted.

use crate::leader::{CALL_LIMIT, Leader, audit, printable};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::{
    ApplyResult, Definition, Done, Operation, PlanResult, Planned, RequiredRole, done, fields,
};
use admin_cluster::plan::Plan;
use clap::Args;
use files_protocol::{Body, ClientId, EvictionCause, HeldLock, LockKind, Op, Reply};
use meta::note::{Note, NoteAction};
use meta::txn::counted;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::time::Duration;

pub(super) const OPERATIONS: &[Definition] = &[Definition::of::<Break>("fs/break-locks").command("fs locks")];

/// A lock that somebody holds.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "ShownLock")]
pub struct LockInfo {
    /// A path of its file; empty if that has none.
    pub path: String,
    /// That file's number.
    pub inode: u64,
    /// Whether it is exclusive.
    pub write: bool,
    /// Its first byte.
    pub first: u64,
    /// Its last byte; `None` for all that follow.
    pub last: Option<u64>,
    /// The mount or NFS client, as `fs/break-locks` takes it.
    pub client: String,
    /// What that client says of itself.
    pub label: String,
    /// The process there, if it is known.
    pub pid: Option<u32>,
}

impl LockInfo {
    fn new(held: &HeldLock) -> Self {
        let lock = &held.lock;
        Self {
            path: printable(&held.path),
            inode: held.inode.0,
            write: lock.kind == LockKind::Write,
            first: lock.first,
            last: if lock.last == u64::MAX { None } else { Some(lock.last) },
            client: client_name(held.client),
            label: printable(held.label.as_bytes()),
            pid: if lock.pid == 0 { None } else { Some(lock.pid) },
        }
    }
}

fn client_name(client: ClientId) -> String {
    format!("{:016x}", client.0)
}

fn held_locks(leader: &Leader) -> Result<Vec<HeldLock>, Error> {
    let locks_in = |reply: Reply| if let Body::Locks(locks) = reply.body { locks } else { Vec::new() };
    let next_page = |last: Option<&HeldLock>| Op::ListLocks { after: last.map_or(0, |last| last.number) };
    leader.list(next_page, locks_in)
}

/// All locks in a file system.
pub fn list(cluster: &mut Cluster, name: &str) -> Result<Vec<LockInfo>, Error> {
    let image = cluster.file_system(name)?;
    let leader = Leader::of(cluster, &image, "list the locks of")?;
    Ok(held_locks(&leader)?.iter().map(LockInfo::new).collect())
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum CauseCode {
    Expired,
    Operator,
    Conflict,
    FailedReplay,
}

/// A client that was evicted.
#[derive(Debug, Serialize)]
pub struct EvictionInfo {
    pub at_ms: u64,
    pub client: String,
    /// What that client said of itself.
    pub label: String,
    pub lost_locks: u64,
    pub cause: CauseCode,
    /// The file of the first change that was lost.
    pub path: Option<String>,
    /// The cause in words.
    pub message: String,
}

impl EvictionInfo {
    fn new(eviction: &files_protocol::Eviction) -> Self {
        let (cause, path) = match &eviction.cause {
            EvictionCause::Expired => (CauseCode::Expired, None),
            EvictionCause::Operator => (CauseCode::Operator, None),
            EvictionCause::Conflict { path, .. } => (CauseCode::Conflict, Some(path)),
            EvictionCause::FailedReplay { path, .. } => (CauseCode::FailedReplay, Some(path)),
        };
        Self {
            at_ms: Duration::from_nanos(eviction.time.0.max(0).cast_unsigned()).as_millis() as u64,
            client: client_name(eviction.client),
            label: printable(eviction.label.as_bytes()),
            lost_locks: eviction.lost_locks,
            cause,
            path: path.map(|path| printable(path.as_bytes())),
            message: eviction.cause.to_string(),
        }
    }
}

/// The latest evictions from a file system, the oldest first.
pub fn list_evictions(cluster: &mut Cluster, name: &str) -> Result<Vec<EvictionInfo>, Error> {
    let image = cluster.file_system(name)?;
    let leader = Leader::of(cluster, &image, "list the evictions from")?;
    let reply = leader.call(leader.root, Op::ListEvictions { verifier: None }, CALL_LIMIT)?;
    let evictions = if let Body::Evictions(evictions) = reply.body { evictions } else { Vec::new() };
    Ok(evictions.iter().rev().map(EvictionInfo::new).collect())
}

/// Ends the lease of a client that holds locks.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Break {
    /// The file system.
    pub name: String,
    /// End all locks of this client now, as the list names it.
    #[arg(long = "break", value_name = "CLIENT")]
    #[serde(deserialize_with = "fields::required")]
    #[schemars(with = "String")]
    pub client: Option<String>,
}

pub struct Eviction {
    leader: Leader,
    /// One of the client's locks, which says who that is.
    first: HeldLock,
    count: usize,
}

impl Operation for Break {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = Eviction;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let client = fields::given(&self.client, "client")?;
        let image = cluster.file_system_to_change(&self.name)?;
        let leader = Leader::of(cluster, &image, "break locks in")?;

        let mut held = held_locks(&leader)?.into_iter().filter(|held| client_name(held.client) == *client);
        let first = held.next().ok_or_else(|| Error::not_found("client with locks", client))?;
        let count = 1 + held.count();
        let what =
            format!("break {} of {}", counted(count, "lock", "locks"), printable(first.label.as_bytes()));

        let effect = "others can take them. Its programs get I/O errors on the files that they have locked or open for writing";
        Ok(Planned::Confirm(Eviction { leader, first, count }, Plan::with(what, [effect])))
    }

    fn apply(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        Eviction { leader, first, count }: Eviction,
    ) -> ApplyResult<Self> {
        leader.call(leader.root, Op::Evict(first.client), CALL_LIMIT)?;

        let note = Note::new(NoteAction::BrokeLocks).with("client", &first.label).with("locks", count);
        audit(cluster, context, leader.root.image, note);
        done(format!("{} of client {} broken", counted(count, "lock", "locks"), client_name(first.client)))
    }
}
