//! Quotas of users, groups and trees.

use crate::leader::{CALL_LIMIT, Leader, audit, printable};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::files::describe_fs_quota;
use admin_cluster::operation::fields::{self, OrNone, QuotaChange};
use admin_cluster::operation::{
    ApplyResult, Definition, Operation, Outcome, PlanResult, Planned, RequiredRole, require,
};
use admin_cluster::plan::{Plan, warning};
use admin_cluster::units::{ByteSize, Count};
use clap::{ArgGroup, Args};
use files_protocol::{Account, Body, FileKind, Handle, Op, Quota, Reply};
use meta::note::{Note, NoteAction};
use meta::txn::{counted, some_of};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use support_os::process::run_to_end;

pub(super) const OPERATIONS: &[Definition] = &[Definition::of::<Set>("fs/quota-set")];

/// How long the leader may take to count the files of a tree.
const COUNT_LIMIT: Duration = Duration::from_secs(6 * 3600);

/// What an account has, and may have.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "ShownQuota")]
pub struct QuotaUsage {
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
    /// The limit on bytes.
    pub quota_bytes: Option<u64>,
    /// The limit on files and directories.
    pub quota_files: Option<u64>,
}

impl QuotaUsage {
    fn new(quota: &Quota) -> Self {
        let (kind, id) = match quota.account {
            Account::User(id) => ("user", Some(id)),
            Account::Group(id) => ("group", Some(id)),
            Account::Tree(_) => ("tree", None),
        };

        let Quota { used_bytes, used_files: files, bytes: quota_bytes, files: quota_files, .. } = *quota;
        let path = if id.is_none() { Some(printable(&quota.path)) } else { None };
        Self { kind, id, path, used_bytes, files, quota_bytes, quota_files }
    }

    /// Its number or path.
    pub fn name(&self) -> String {
        match (&self.path, self.id) {
            (Some(path), _) => path.clone(),
            (None, Some(id)) => id.to_string(),
            (None, None) => String::new(),
        }
    }
}

fn quotas_in(reply: Reply) -> Vec<Quota> {
    if let Body::Quotas(quotas) = reply.body { quotas } else { Vec::new() }
}

fn all_quotas(leader: &Leader) -> Result<Vec<Quota>, Error> {
    leader.list(|last: Option<&Quota>| Op::ListQuotas { after: last.map(|last| last.account) }, quotas_in)
}

/// All accounts of a file system that have files or a limit.
pub fn list(cluster: &mut Cluster, name: &str) -> Result<Vec<QuotaUsage>, Error> {
    let image = cluster.file_system(name)?;
    let leader = Leader::of(cluster, &image, "list the quotas of")?;
    Ok(all_quotas(&leader)?.iter().map(QuotaUsage::new).collect())
}

/// A number, or the number of a name. `getent` also knows the directories that this host uses.
fn resolve_id(kind: &'static str, database: &str, name: &str) -> Result<u32, Error> {
    if let Ok(id) = name.parse() {
        return Ok(id);
    }
    getent_id(database, name).ok_or_else(|| Error::not_found(kind, name))
}

/// Reads the id from an entry like `name:password:id:…`. `getent` fails for an unknown name, so a failure means `None`.
fn getent_id(database: &str, name: &str) -> Option<u32> {
    let output = run_to_end(Command::new("getent").args(["--", database, name])).ok()?;
    let entry = String::from_utf8_lossy(&output);
    entry.split(':').nth(2)?.trim().parse().ok()
}

fn resolve_directory(leader: &Leader, path: &Path) -> Result<Handle, Error> {
    let mut handle = leader.root;
    for component in path.components().filter(|component| *component != Component::RootDir) {
        let lookup = Op::Lookup { name: component.as_os_str().as_bytes().to_vec() };
        let child = match leader.call(handle, lookup, CALL_LIMIT) {
            Ok(reply) => reply.child,
            Err(Error::Refused { .. }) => None,
            Err(error) => return Err(error),
        };

        handle = match child {
            Some(child) if child.kind == FileKind::Directory && child.handle.snapshot.is_none() => {
                child.handle
            }
            _ => return Err(Error::not_found("directory", path.display())),
        };
    }
    Ok(handle)
}

/// Limits a user, a group, or what lies below a directory. A limit that is not given stays as it is.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[command(group = ArgGroup::new("whose").required(true), group = ArgGroup::new("limit").required(true).multiple(true))]
pub struct Set {
    /// The file system.
    pub name: String,
    /// A user's number. The command also takes a name.
    #[arg(long, group = "whose")]
    #[serde(default, deserialize_with = "fields::number_as_text::<_, u32>")]
    #[schemars(with = "Option<u32>")]
    pub user: Option<String>,
    /// A group's number. The command also takes a name.
    #[arg(long, group = "whose")]
    #[serde(default, deserialize_with = "fields::number_as_text::<_, u32>")]
    #[schemars(with = "Option<u32>")]
    pub group: Option<String>,
    /// A directory, from the root of the file system.
    #[arg(long = "directory", value_name = "PATH", group = "whose")]
    pub tree: Option<PathBuf>,
    /// The most that its files may take, or `none`.
    #[arg(long = "quota", value_name = "SIZE|none", group = "limit")]
    pub bytes: Option<OrNone<ByteSize>>,
    /// The most files and directories, or `none`.
    #[arg(long = "max-files", value_name = "N|none", group = "limit")]
    pub files: Option<OrNone<Count>>,
}

/// The account that a request names.
struct QuotaTarget {
    account: Account,
    /// The top of the tree, or else the root.
    directory: Handle,
    /// The path of a tree.
    path: Option<PathBuf>,
    /// What the plan calls the account.
    name: String,
}

impl Set {
    fn target(&self, leader: &Leader) -> Result<QuotaTarget, Error> {
        if let Some(user) = &self.user {
            let id = resolve_id("user", "passwd", user)?;
            return Ok(QuotaTarget {
                account: Account::User(id),
                directory: leader.root,
                path: None,
                name: format!("user {id}"),
            });
        }

        if let Some(group) = &self.group {
            let id = resolve_id("group", "group", group)?;
            return Ok(QuotaTarget {
                account: Account::Group(id),
                directory: leader.root,
                path: None,
                name: format!("group {id}"),
            });
        }

        let path = fields::given(&self.tree, "tree")?;
        let directory = resolve_directory(leader, path)?;
        require(
            directory.inode != leader.root.inode,
            "set a quota on the root",
            "`drystone fs set` limits the whole file system",
        )?;
        Ok(QuotaTarget {
            account: Account::Tree(directory.inode),
            directory,
            path: Some(normalize(path)),
            name: format!("tree {}", path.display()),
        })
    }

    /// Stores the limits, and returns when the account's files are counted.
    fn store(&self, planned: &PlannedQuota) -> Result<Quota, Error> {
        let PlannedQuota { leader, target, change } = planned;
        let account = target.account;

        let old = all_quotas(leader)?.into_iter().find(|quota| quota.account == account);
        let bytes = change.bytes_after(old.as_ref().and_then(|old| old.bytes));
        let files = change.count_after(old.as_ref().and_then(|old| old.files));

        let limit = if self.tree.is_some() { COUNT_LIMIT } else { CALL_LIMIT };
        let reply = leader.call(target.directory, Op::SetQuota { account, bytes, files }, limit)?;
        if let Some(quota) = quotas_in(reply).pop() {
            return Ok(quota);
        }

        // The leader keeps no record of this account any more.
        let path = self.tree.as_ref().map_or(Vec::new(), |path| path.as_os_str().as_bytes().to_vec());
        Ok(Quota { account, path, used_bytes: 0, used_files: 0, bytes, files })
    }
}

/// A file counts only against the nearest tree with a quota. Says which limits of other trees this change makes ineffective, and
/// which trees it does not reach.
fn nesting_warnings(
    leader: &Leader,
    target: &QuotaTarget,
    change: &QuotaChange,
) -> Result<Vec<String>, Error> {
    let Some(path) = &target.path else { return Ok(Vec::new()) };
    let mut trees = all_quotas(leader)?;
    trees.retain(|quota| {
        matches!(quota.account, Account::Tree(_)) && (quota.bytes.is_some() || quota.files.is_some())
    });

    let old = trees.iter().find(|quota| quota.account == target.account);
    let bytes = change.bytes_after(old.and_then(|old| old.bytes));
    let files = change.count_after(old.and_then(|old| old.files));
    if bytes.is_none() && files.is_none() {
        return Ok(Vec::new());
    }
    trees.retain(|quota| quota.account != target.account && !quota.path.is_empty());

    let mut warnings = Vec::new();
    let outer =
        trees.iter().filter(|quota| path.starts_with(path_of(quota))).max_by_key(|quota| quota.path.len());
    if let Some(outer) = outer {
        warnings.push(format!(
            "the quota of {} ({}) does not apply within {}, which has only its own ({})",
            printable(&outer.path),
            describe_fs_quota(outer.bytes, outer.files),
            printable(path.as_os_str().as_bytes()),
            describe_fs_quota(bytes, files)
        ));
    }

    let inner = trees.iter().filter(|quota| path_of(quota).starts_with(path));
    let inner = Vec::from_iter(inner.map(|quota| printable(&quota.path)));
    if !inner.is_empty() {
        warnings.push(format!(
            "this quota does not apply within directories that have their own: {}",
            some_of(&inner)
        ));
    }
    Ok(warnings)
}

fn path_of(quota: &Quota) -> &Path {
    Path::new(OsStr::from_bytes(&quota.path))
}

/// The path from the root without `.` and `..`. This is exact, as `resolve_directory` follows no symbolic link.
fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::from("/");
    for component in path.components() {
        if let Component::Normal(name) = component {
            normal.push(name);
        } else if component == Component::ParentDir {
            normal.pop();
        }
    }
    normal
}

pub struct PlannedQuota {
    leader: Leader,
    target: QuotaTarget,
    change: QuotaChange,
}

impl Operation for Set {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = PlannedQuota;
    type Reply = QuotaUsage;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        let accounts = self.user.iter().len() + self.group.iter().len() + self.tree.iter().len();
        require(accounts == 1, "set a quota", "give one of user, group and tree")?;
        let change = QuotaChange::new(self.bytes, self.files)?;
        require(!change.is_empty(), "set no limit", "give one")?;

        let image = cluster.file_system_to_change(&self.name)?;
        let leader = Leader::of(cluster, &image, "set a quota in")?;
        let target = self.target(&leader)?;

        let what = format!("set the quota of {} in file system {}", target.name, self.name);
        let mut plan = Plan::with(what, ["writes beyond it fail; no file is removed"]);
        plan.extend(nesting_warnings(&leader, &target, &change)?.into_iter().map(warning));
        if !context.is_dry_run() {
            for warning in &plan.warnings {
                context.note(warning);
            }
        }
        Ok(Planned::Proceed(PlannedQuota { leader, target, change }, plan))
    }

    fn apply(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        planned: PlannedQuota,
    ) -> ApplyResult<Self> {
        let usage = QuotaUsage::new(&self.store(&planned)?);
        let limits = describe_fs_quota(usage.quota_bytes, usage.quota_files);
        let used = ByteSize(usage.used_bytes);

        let text = format!(
            "{} {}: quota {limits}; it has {used} in {}",
            usage.kind,
            usage.name(),
            counted(usage.files, "file", "files")
        );

        let note = Note::new(NoteAction::SetInnerQuota)
            .with(usage.kind, usage.name())
            .with("quota_bytes", usage.quota_bytes)
            .with("files", usage.quota_files);
        audit(cluster, context, planned.leader.root.image, note);
        Ok(Outcome::new(usage, text))
    }
}
