//! `key edit`, which changes only what it names.

use super::rights::{effects, read_key, role_parser};
use super::tenant;
use crate::quota_settings::QuotaSettings;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::{ApplyResult, Done, Operation, PlanResult, Planned, RequiredRole, done};
use admin_cluster::plan::{Plan, warning};
use clap::Args;
use meta::txn::access::{self, AccessRefusal, find_key, reads_key};
use meta::txn::{AdminError, Keys, quotas, some_of, tenants};
use placement::access::key_of;
use placement::quotas::Account;
use schemars::JsonSchema;
use serde::Deserialize;
use wire::access::{KeyRole, Rights};
use wire::control::MetaRequest;

/// Changes of a key's rights.
#[derive(Debug, Default, PartialEq, Args, Deserialize, JsonSchema)]
pub struct RightsEdit {
    /// Its new role. Administrators and monitors have no pools or patterns.
    #[arg(long, value_parser = role_parser())]
    pub role: Option<KeyRole>,
    /// Add a pool. A key that had all pools is confined to it.
    #[arg(short, long = "pool", value_name = "POOL")]
    #[serde(default)]
    pub pools: Vec<String>,
    /// Remove a pool, but not the last.
    #[arg(long = "remove-pool", value_name = "POOL")]
    #[serde(default)]
    pub remove_pools: Vec<String>,
    /// Give it all pools.
    #[arg(long)]
    #[serde(default)]
    pub all_pools: bool,
    /// Add a pattern of names, with * and ?. A key that had all names is confined to it.
    #[arg(long = "image", value_name = "PATTERN")]
    #[serde(default)]
    pub images: Vec<String>,
    /// Remove a pattern, but not the last.
    #[arg(long = "remove-image", value_name = "PATTERN")]
    #[serde(default)]
    pub remove_images: Vec<String>,
    /// Give it all names in its pools.
    #[arg(long)]
    #[serde(default)]
    pub all_images: bool,
    /// Add further images that it may read, such as the parents of its clones.
    #[arg(long, value_name = "[POOL/]PATTERN")]
    #[serde(default)]
    pub also_read: Vec<String>,
    /// Remove a pattern of further images that it may read.
    #[arg(long, value_name = "[POOL/]PATTERN")]
    #[serde(default)]
    pub remove_also_read: Vec<String>,
    /// Let it only read its images.
    #[arg(long)]
    #[serde(default)]
    pub read_only: bool,
    /// Let it write its images again.
    #[arg(long)]
    #[serde(default)]
    pub read_write: bool,
    /// Refuse the key and close its connections. It keeps its secrets and rights. A tenant's images are closed to all their users.
    #[arg(long)]
    #[serde(default)]
    pub suspend: bool,
    /// Accept a suspended key again, and open a tenant's images, also those of a removed one.
    #[arg(long)]
    #[serde(default)]
    pub resume: bool,
}

fn edit_list(list: &mut Vec<String>, added: &[String], removed: &[String], flag: &str) -> Result<(), String> {
    for entry in removed {
        if added.contains(entry) {
            return Err(format!("{entry:?} is both added and removed"));
        }
        // A mistyped removal must not pass for one that has taken a right away.
        if !list.contains(entry) {
            let present = if list.is_empty() { "none".to_owned() } else { some_of(list) };
            return Err(format!("it has no --{flag} {entry:?}; it lists {present}"));
        }
    }

    list.retain(|entry| !removed.contains(entry));
    for entry in added {
        if !list.contains(entry) {
            list.push(entry.clone());
        }
    }
    Ok(())
}

/// Edits a list that stands for everything when it is empty, which only `wants_all` may bring about.
fn edit_scope(
    list: &mut Vec<String>,
    added: &[String],
    removed: &[String],
    wants_all: bool,
    flag: &str,
) -> Result<(), String> {
    edit_list(list, added, removed, flag)?;

    if wants_all && !added.is_empty() {
        return Err(format!("give only one of --{flag} and --all-{flag}s"));
    }
    if wants_all {
        list.clear();
    } else if list.is_empty() && !removed.is_empty() {
        return Err(format!(
            "without its last --{flag} it would have all {flag}s: add another, or give --suspend instead"
        ));
    }
    Ok(())
}

impl RightsEdit {
    /// The rights afterwards, or the reason for a refusal.
    fn apply(&self, before: &Rights) -> Result<Rights, String> {
        if self.read_only && self.read_write {
            return Err("give only one of --read-only and --read-write".to_owned());
        }
        if self.suspend && self.resume {
            return Err("give only one of --suspend and --resume".to_owned());
        }

        let role = self.role.unwrap_or(before.role);
        let mut rights = if role.is_tenant() { Rights { role, ..before.clone() } } else { Rights::of(role) };
        rights.read_only = (rights.read_only || self.read_only) && !self.read_write;
        rights.suspended = (before.suspended || self.suspend) && !self.resume;

        edit_scope(&mut rights.pools, &self.pools, &self.remove_pools, self.all_pools, "pool")?;
        edit_scope(&mut rights.images, &self.images, &self.remove_images, self.all_images, "image")?;
        edit_list(&mut rights.also_read, &self.also_read, &self.remove_also_read, "also-read")?;
        Ok(rights)
    }
}

/// Changes a key's rights, quotas or limits, or suspends it. What is not named stays as it is.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Edit {
    /// Its name.
    pub name: String,
    #[command(flatten)]
    #[serde(flatten)]
    pub rights: RightsEdit,
    #[command(flatten)]
    #[serde(flatten)]
    pub quotas: QuotaSettings,
}

pub struct RightsChange {
    before: Rights,
    after: Rights,
}

impl Edit {
    fn resumes_removed_tenant(&self, keys: &Keys) -> bool {
        let only_resumes =
            self.rights == RightsEdit { resume: true, ..RightsEdit::default() } && self.quotas.is_empty();
        let has_key = find_key(keys, &self.name)
            .is_ok_and(|record| tenants::is_tenant(keys, &record) || record.rights.suspended);
        only_resumes && !has_key && tenants::is_suspended(keys, &self.name)
    }

    fn txn(
        &self,
        keys: &Keys,
        RightsChange { before, after }: &RightsChange,
    ) -> Result<MetaRequest, AdminError> {
        // Storing `after` would undo what somebody else has changed since the plan was made.
        let now = find_key(keys, &self.name)?.rights;
        if now != *before && now != *after {
            return Err(AccessRefusal::Changed(self.name.clone()).into());
        }

        let request = if now == *after {
            MetaRequest::Txn { compares: vec![keys.unchanged(key_of(&self.name))], writes: Vec::new() }
        } else {
            access::set_rights(keys, &self.name, after)?.1
        };
        if self.quotas.is_empty() {
            return Ok(request);
        }

        let is_new = false;
        Ok(quotas::join(request, self.quotas.txn(keys, &Account::Key(self.name.clone()), is_new)?))
    }
}

impl Operation for Edit {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    /// `None` for a removed tenant, which has no key to change.
    type Subject = Option<RightsChange>;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        let name = &self.name;
        let keys = read_key(cluster, &self.name)?;
        if self.resumes_removed_tenant(&keys) {
            let effect = warning("its images can be used again, with their exports and access keys");
            return Ok(Planned::Confirm(
                None,
                Plan::with(format!("resume the removed tenant {name}"), [effect]),
            ));
        }

        let record = find_key(&keys, name)?;
        let includes_images =
            tenants::is_tenant(&keys, &record) && (self.rights.suspend || self.rights.resume);
        // In stored metadata, a tenant's key may be suspended while its images are not.
        let changes_images = includes_images && tenants::is_suspended(&keys, name) != self.rights.suspend;
        let before = record.rights;

        let what = format!("edit key {name}");
        if self.rights == RightsEdit::default() && self.quotas.is_empty() {
            return Err(Error::refused(what, "name what is to change"));
        }
        let after = self.rights.apply(&before).map_err(|why| Error::refused(what.clone(), why))?;
        let change = RightsChange { before, after };
        self.txn(&keys, &change)?;

        let RightsChange { before, after } = &change;
        let mut plan = if before != after {
            Plan::with(what, effects(cluster, name, before, after)?)
        } else if self.quotas.is_empty() && !changes_images {
            return done(format!("key {name} has these rights already")).map(Planned::unchanged);
        } else {
            Plan::new(what, format!("its rights stay: {after}"))
        };

        for (noun, old, new) in
            [("pools", &before.pools, &after.pools), ("images", &before.images, &after.images)]
        {
            if before.role.is_tenant() && old.is_empty() && !new.is_empty() {
                plan.warn(format!("it had all {noun}, and keeps only {}", some_of(new)));
            }
        }
        if includes_images && after.suspended {
            plan.extend([tenant::suspension_effect(cluster, name)?]);
        } else if includes_images {
            plan.extend(["its images can be used again"]);
        } else if self.rights.suspend && after.role != KeyRole::Monitor {
            plan.extend(["NFS exports and S3 access keys stay valid; `drystone fs stop` and `drystone s3 stop` pause them"]);
        }
        self.quotas.describe(cluster, &Account::Key(name.clone()), Some(after), &mut plan)?;

        context.note_warnings(&plan);
        Ok(Planned::Confirm(Some(change), plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, change: Self::Subject) -> ApplyResult<Self> {
        let reads = reads_key(&self.name);
        let Some(change) = change else {
            cluster.apply("the tenant", &reads, |keys| {
                if !self.resumes_removed_tenant(keys) {
                    return Err(AccessRefusal::Changed(self.name.clone()).into());
                }
                Ok(tenants::resume(keys, &self.name))
            })?;
            return done(format!("the names of the removed tenant {} are open again", self.name));
        };

        cluster.apply("the key", &reads, |keys| self.txn(keys, &change))?;
        let text = format!("key {}: {}", self.name, change.after);
        done(self.quotas.lines().fold(text, |text, line| format!("{text}; {line}")))
    }
}
