//! Who holds locks in a file system, and how a client loses them before its lease ends.

use crate::leader::{CALL_LIMIT, Leader, text};
use admin::Error;
use admin::cluster::Cluster;
use admin::context::Context;
use admin::operations::leader::{AtLeader, Made};
use admin::operations::{Name, Outcome};
use admin::plan::Plan;
use files_protocol::{Body, ClientId, HeldLock, LockKind, Op, Reply};
use meta::note::{Act, Note};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A lock that somebody holds.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ShownLock {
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
    /// The mount or NFS client, as [`expel`] takes it.
    pub client: String,
    /// What that says of itself.
    pub label: String,
    /// The process there, if it is known.
    pub pid: Option<u32>,
}

fn word(client: ClientId) -> String {
    format!("{:016x}", client.0)
}

fn all(leader: &Leader) -> Result<Vec<HeldLock>, Error> {
    let locks_in = |reply: Reply| if let Body::Locks(locks) = reply.body { locks } else { Vec::new() };
    leader
        .list(|last: Option<&HeldLock>| Op::ListLocks { after: last.map_or(0, |last| last.number) }, locks_in)
}

/// All locks in a file system.
pub fn list(cluster: &mut Cluster, name: &str) -> Result<Vec<ShownLock>, Error> {
    let image = cluster.file_system(name)?;
    let show = |held: &HeldLock| ShownLock {
        path: text(&held.path),
        inode: held.inode.0,
        write: held.lock.kind == LockKind::Write,
        first: held.lock.first,
        last: Some(held.lock.last).filter(|last| *last != u64::MAX),
        client: word(held.client),
        label: text(held.label.as_bytes()),
        pid: Some(held.lock.pid).filter(|pid| *pid != 0),
    };
    Ok(all(&Leader::of(cluster, &image, "list the locks of")?)?.iter().map(show).collect())
}

/// Ends the lease of a client that holds locks. Returns how many it had, unless the context does not agree.
pub fn expel(
    cluster: &mut Cluster,
    name: &str,
    client: &str,
    context: &dyn Context,
) -> Result<Option<usize>, Error> {
    let request = Break { name: name.to_owned(), client: client.to_owned() };
    Ok(request.perform(cluster, context)?.map(|outcome| outcome.reply))
}

/// Ends the lease of a client that holds locks.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Break {
    /// The file system.
    pub name: String,
    /// As the list of locks names it.
    pub client: String,
}

impl AtLeader for Break {
    const NAME: Name = Name::BreakLocks;
    /// The client's first lock, and how many it has.
    type Subject = (Leader, HeldLock, usize);
    type Reply = usize;

    fn plan(&self, cluster: &mut Cluster) -> Result<(Self::Subject, Option<Plan>), Error> {
        let image = cluster.file_system_to_change(&self.name)?;
        let leader = Leader::of(cluster, &image, "break locks in")?;
        let mut held = all(&leader)?.into_iter().filter(|held| word(held.client) == self.client);
        let first = held.next().ok_or_else(|| Error::not_found("client with locks", &self.client))?;
        let count = 1 + held.count();
        let what = format!("break the {count} lock(s) of {}", text(first.label.as_bytes()));
        let effect = "others can take them. If its programs still run, they may write without their locks";
        Ok(((leader, first, count), Some(Plan::new(what, effect.to_owned()))))
    }

    fn apply(&self, _: &dyn Context, (leader, first, count): Self::Subject) -> Made<usize> {
        leader.call(leader.root, Op::Expel(first.client), CALL_LIMIT)?;
        let note = Note::new(Act::BrokeLocks).with("client", &first.label).with("locks", count);
        Ok((
            Outcome::new(count, format!("{count} lock(s) of client {} broken", self.client)),
            leader.root.image,
            note,
        ))
    }
}
