//! Quotas of users, groups and trees.

use crate::leader::{CALL_LIMIT, Leader, text};
use admin::Error;
use admin::cluster::Cluster;
use admin::context::{Context, Unattended};
use admin::files::quota_in_words;
use admin::operations::leader::{AtLeader, Made};
use admin::operations::{Name, Outcome};
use admin::plan::Plan;
use admin::units::ByteSize;
use files_protocol::{Account, Body, Handle, Kind, Op, Quota, Reply};
use meta::note::{Act, Note};
use schemars::JsonSchema;
use serde::Serialize;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use support_os::process::run_to_end;

/// How long the leader may take to count the files of a tree.
const COUNT_LIMIT: Duration = Duration::from_secs(6 * 3600);

/// Whose files are counted together.
#[derive(Clone, Debug)]
pub enum Whose {
    /// A user's, by number, or by a name that this host knows.
    User(String),
    /// A group's, likewise.
    Group(String),
    /// Those below a directory, from the file system's root.
    Tree(PathBuf),
}

/// What an account has, and may have.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ShownQuota {
    /// `user`, `group` or `tree`.
    pub kind: &'static str,
    /// The number of the user or group.
    pub id: Option<u32>,
    /// The tree's directory.
    pub path: Option<String>,
    /// Bytes of file data.
    pub used_bytes: u64,
    /// Files and directories.
    pub files: u64,
    /// The limit on the first.
    pub quota_bytes: Option<u64>,
    /// The limit on the second.
    pub quota_files: Option<u64>,
}

impl ShownQuota {
    fn new(quota: &Quota) -> Self {
        let (kind, id) = match quota.account {
            Account::User(id) => ("user", Some(id)),
            Account::Group(id) => ("group", Some(id)),
            Account::Tree(_) => ("tree", None),
        };
        let Quota { used_bytes, used_files: files, bytes: quota_bytes, files: quota_files, .. } = *quota;
        let path = id.is_none().then(|| text(&quota.path));
        Self { kind, id, path, used_bytes, files, quota_bytes, quota_files }
    }

    /// Its number or path.
    pub fn name(&self) -> String {
        self.path.clone().or(self.id.map(|id| id.to_string())).unwrap_or_default()
    }
}

fn quotas_in(reply: Reply) -> Vec<Quota> {
    if let Body::Quotas(quotas) = reply.body { quotas } else { Vec::new() }
}

fn all(leader: &Leader) -> Result<Vec<Quota>, Error> {
    leader.list(|last: Option<&Quota>| Op::ListQuotas { after: last.map(|last| last.account) }, quotas_in)
}

/// All accounts of a file system that have files or a limit.
pub fn list(cluster: &mut Cluster, name: &str) -> Result<Vec<ShownQuota>, Error> {
    let image = cluster.file_system(name)?;
    Ok(all(&Leader::of(cluster, &image, "list the quotas of")?)?.iter().map(ShownQuota::new).collect())
}

/// A number, or the number of a name. `getent` also knows the directories that this host uses.
fn number_of(kind: &'static str, database: &str, name: &str) -> Result<u32, Error> {
    let look_up = || {
        let entry = run_to_end(Command::new("getent").args(["--", database, name])).ok()?;
        String::from_utf8_lossy(&entry).split(':').nth(2)?.trim().parse().ok()
    };
    name.parse().ok().or_else(look_up).ok_or_else(|| Error::not_found(kind, name))
}

fn directory(leader: &Leader, path: &Path) -> Result<Handle, Error> {
    let mut at = leader.root;
    for part in path.components().filter(|part| *part != Component::RootDir) {
        let found = leader.call(at, Op::Lookup { name: part.as_os_str().as_bytes().to_vec() }, CALL_LIMIT);
        let child = match found {
            Err(Error::Refused { .. }) => None,
            found => {
                found?.child.filter(|child| child.kind == Kind::Directory && child.handle.snapshot.is_none())
            }
        };
        at = child.ok_or_else(|| Error::not_found("directory", path.display()))?.handle;
    }
    Ok(at)
}

/// Limits an account. `None` leaves a limit as it is, and 0 removes it.
#[derive(Debug)]
pub struct Set {
    /// The file system.
    pub name: String,
    /// The account.
    pub whose: Whose,
    /// Bytes of file data.
    pub bytes: Option<u64>,
    /// Files and directories.
    pub files: Option<u64>,
}

impl Set {
    /// Returns when the account's files are counted.
    pub fn run(&self, cluster: &mut Cluster) -> Result<ShownQuota, Error> {
        self.perform(cluster, &Unattended)?.map(|outcome| outcome.reply).ok_or(Error::Interrupted)
    }

    fn set(&self, leader: &Leader) -> Result<ShownQuota, Error> {
        let (at, account, limit) = match &self.whose {
            Whose::User(user) => (leader.root, Account::User(number_of("user", "passwd", user)?), CALL_LIMIT),
            Whose::Group(group) => {
                (leader.root, Account::Group(number_of("group", "group", group)?), CALL_LIMIT)
            }
            Whose::Tree(path) => {
                directory(leader, path).map(|at| (at, Account::Tree(at.inode), COUNT_LIMIT))?
            }
        };
        if matches!(self.whose, Whose::Tree(_)) && at.inode == leader.root.inode {
            return Err(Error::refused(
                "set a quota on the root",
                "`drystone fs set` limits the whole file system",
            ));
        }
        let old = all(leader)?.into_iter().find(|quota| quota.account == account);
        let (old_bytes, old_files) = old.map_or((None, None), |old| (old.bytes, old.files));
        let [bytes, files] = [self.bytes.or(old_bytes), self.files.or(old_files)]
            .map(|limit| limit.filter(|limit| *limit > 0));
        let now = quotas_in(leader.call(at, Op::SetQuota { account, bytes, files }, limit)?).pop();
        let path = if let Whose::Tree(path) = &self.whose {
            path.as_os_str().as_bytes().to_vec()
        } else {
            Vec::new()
        };
        Ok(ShownQuota::new(&now.unwrap_or(Quota {
            account,
            path,
            used_bytes: 0,
            used_files: 0,
            bytes,
            files,
        })))
    }
}

impl AtLeader for Set {
    const NAME: Name = Name::SetInnerQuota;
    type Subject = Leader;
    type Reply = ShownQuota;

    fn plan(&self, cluster: &mut Cluster) -> Result<(Leader, Option<Plan>), Error> {
        let image = cluster.file_system_to_change(&self.name)?;
        Ok((Leader::of(cluster, &image, "set a quota in")?, None))
    }

    fn foresee(&self, leader: &Leader) -> Result<Option<Plan>, Error> {
        let whose = match &self.whose {
            Whose::User(user) => format!("user {}", number_of("user", "passwd", user)?),
            Whose::Group(group) => format!("group {}", number_of("group", "group", group)?),
            Whose::Tree(path) => directory(leader, path).map(|_| format!("tree {}", path.display()))?,
        };
        let what = format!("set the quota of {whose} in file system {}", self.name);
        Ok(Some(Plan::new(what, "writes beyond it fail; no file is removed".to_owned())))
    }

    fn apply(&self, _: &dyn Context, leader: Leader) -> Made<ShownQuota> {
        let now = self.set(&leader)?;
        let (limits, used) = (quota_in_words(now.quota_bytes, now.quota_files), ByteSize(now.used_bytes));
        let text =
            format!("{} {}: quota {limits}; it has {used} in {} file(s)", now.kind, now.name(), now.files);
        let note = Note::new(Act::SetInnerQuota).with(now.kind, now.name());
        let note = note.with("quota_bytes", now.quota_bytes).with("files", now.quota_files);
        Ok((Outcome::new(now, text), leader.root.image, note))
    }
}
