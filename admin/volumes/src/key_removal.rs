//! Removes a client's key. The exports and access keys of its volumes outlive it unless they are revoked too: see `revocation`.

use crate::revocation::{self, LISTING_LIMIT, OwnedVolume, Remainder, owned_volumes};
use admin_cluster::Error;
use admin_cluster::access::{ConnectedClients, summarize_clients};
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::{
    ApplyResult, Definition, Done, Operation, PlanResult, Planned, RequiredRole, done, require,
};
use admin_cluster::plan::{Plan, warning};
use admin_operations::key::{read_key, tenant};
use admin_reports::audit::escape_controls;
use clap::Args;
use meta::txn::access::{self, find_key, reads_key};
use meta::txn::some_of;
use meta::txn::tenants::is_tenant;
use placement::access::KeyRecord;
use schemars::JsonSchema;
use serde::Deserialize;
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::access::{KeyRole, Rights};

pub(super) const OPERATIONS: &[Definition] = &[Definition::of::<Remove>("key/rm")];

/// Removes a key. Nodes close its connections. A tenant's images are closed to all their users.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Remove {
    /// Its name.
    pub name: String,
    /// Also remove all exports and access keys of its file systems and stores, or fail. No data is removed.
    #[arg(long)]
    #[serde(default)]
    pub revoke_access: bool,
    /// Remove it although those exports and access keys stay valid.
    #[arg(long, conflicts_with = "revoke_access")]
    #[serde(default)]
    pub keep_access: bool,
    /// Remove them also where another key owns the volume too, or this one could only read it.
    #[arg(long, requires = "revoke_access")]
    #[serde(default)]
    pub force: bool,
}

impl Remove {
    /// What becomes of each volume's exports or access keys. Leaders are asked for at most about `limit`.
    fn consequences(&self, cluster: &mut Cluster, volumes: &[OwnedVolume], limit: Duration) -> Vec<String> {
        let deadline = Deadline::after(limit);
        let mut sentences = Vec::new();
        for volume in volumes {
            let Some(access) = volume.describe_access(cluster, &deadline) else { continue };
            let command = if volume.is_store() { "s3 key rm" } else { "fs unexport" };
            let fate = match &volume.exemption {
                Some(reason) if self.force => format!("are removed, although {reason}"),
                Some(reason) if self.revoke_access => {
                    format!("stay valid, as {reason}; without --force the key is then only suspended")
                }
                Some(reason) => {
                    format!("stay valid, as {reason}; `drystone {command}` removes them")
                }
                None if self.revoke_access => "are removed".to_owned(),
                None => format!("stay valid; `drystone {command}` removes them"),
            };
            sentences.push(escape_controls(&format!("{access} {fate}")));
        }
        sentences
    }

    /// A suspended key creates no new access, and its removal can be repeated after a failure.
    fn suspend(&self, cluster: &mut Cluster, planned: &Rights) -> Result<KeyRecord, Error> {
        cluster.change("the key", &reads_key(&self.name), |keys| {
            if find_key(keys, &self.name)?.rights != *planned {
                return Err(access::AccessRefusal::Changed(self.name.clone()).into());
            }
            access::set_rights(keys, &self.name, &Rights { suspended: true, ..planned.clone() })
        })
    }

    /// Suspends the key, and fails if its volumes have exports or access keys.
    fn check_no_access_remains(&self, cluster: &mut Cluster, planned: &Rights) -> Result<(), Error> {
        let record = self.suspend(cluster, planned)?;
        let keys = read_key(cluster, &self.name)?;
        let volumes = owned_volumes(cluster, &keys, &record)?;

        let remaining = self.consequences(cluster, &volumes, LISTING_LIMIT);
        let why = format!(
            "it is suspended, but {}. Repeat the command with --revoke-access or --keep-access",
            some_of(&remaining)
        );
        require(remaining.is_empty(), &format!("end all access of key {}", self.name), &why)
    }

    fn end_access(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        planned: &Rights,
    ) -> Result<(), Error> {
        let record = self.suspend(cluster, planned)?;

        self.revoke_all(cluster, context, &record).inspect_err(|_| {
            context.note(&format!("key {} stays suspended until this command succeeds", self.name));
        })
    }

    fn revoke_all(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        record: &KeyRecord,
    ) -> Result<(), Error> {
        let Remainder { exempt: remaining, dormant } =
            revocation::revoke(cluster, context, record, self.force)?;
        dormant.iter().for_each(|sentence| context.note(sentence));

        let why = format!(
            "{}. --force removes them all the same, and with --keep-access only the key is removed",
            some_of(&remaining)
        );
        require(remaining.is_empty(), &format!("revoke all access of key {}", self.name), &why)
    }

    fn plan_for_tenant(&self, cluster: &mut Cluster, plan: &mut Plan) -> Result<(), Error> {
        plan.extend([tenant::suspension_effect(cluster, &self.name)?]);
        plan.extend([if self.revoke_access {
            "their exports and access keys are removed"
        } else {
            "their exports and access keys work again if they are renamed or the tenant is resumed; --revoke-access removes those"
        }]);
        plan.extend([format!("its data stays until `drystone trash move-tenant {}`", self.name)]);
        Ok(())
    }
}

#[derive(Default)]
pub struct PlannedRemoval {
    /// The rights by which more than the key's own access ends, if it does.
    revoked: Option<Rights>,
    /// The rights by which access may remain that nobody has asked to keep.
    unsettled: Option<Rights>,
    /// The volumes whose exports or access keys stay.
    remaining: Vec<OwnedVolume>,
    /// Its volumes are unknown, and nobody has asked to keep their access.
    is_unlisted: bool,
}

impl Operation for Remove {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = PlannedRemoval;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        require(self.revoke_access || !self.force, "remove the key", "force goes with revoke_access")?;
        let keys = read_key(cluster, &self.name)?;
        access::remove_key(&keys, &self.name)?;

        let clients = ConnectedClients::with_key(cluster, &self.name)?;
        let effect = match clients.connected.as_slice() {
            [] => "nobody is connected with it".into(),
            users => warning(format!("these are cut off, and get errors: {}", summarize_clients(users))),
        };
        let mut plan = Plan::with(format!("remove key {}", self.name), [effect]);
        plan.extend(clients.incomplete_note());

        if let Ok(record) = find_key(&keys, &self.name)
            && is_tenant(&keys, &record)
        {
            self.plan_for_tenant(cluster, &mut plan)?;
            let revoked = self.revoke_access.then_some(record.rights);
            let removal = PlannedRemoval { revoked, ..PlannedRemoval::default() };
            return Ok(Planned::Confirm(removal, plan));
        }

        let found = find_key(&keys, &self.name)
            .map_err(Error::from)
            .and_then(|record| Ok((owned_volumes(cluster, &keys, &record)?, record.rights)));
        let (volumes, rights) = match found {
            Ok(found) => found,
            Err(error) if self.revoke_access => return Err(error),
            // A damaged record must not keep a key valid.
            Err(error) => {
                plan.warn(format!("its exports and access keys stay valid, and cannot be listed: {error}"));
                let removal = PlannedRemoval { is_unlisted: !self.keep_access, ..PlannedRemoval::default() };
                return Ok(Planned::Confirm(removal, plan));
            }
        };

        if rights.role == KeyRole::Admin {
            let log = format!("`drystone log --key {}` shows what it has created", self.name);
            let why = format!("that would cut off the clients of all file systems and stores; {log}");
            require(!self.revoke_access, "revoke the access of an administrator's key", &why)?;
            plan.extend([format!("keys, exports and access keys stay valid; {log}")]);
        }

        // A leader that hangs must not delay the removal of a stolen key, so `apply` names the access keys afterwards.
        let limit = if self.revoke_access || context.is_dry_run() { LISTING_LIMIT } else { Duration::ZERO };
        plan.extend(self.consequences(cluster, &volumes, limit).into_iter().map(warning));

        if !self.revoke_access && volumes.iter().any(|volume| volume.exemption.is_none()) {
            plan.extend(["--revoke-access removes exports and access keys together with the key"]);
        }

        let mut removal = PlannedRemoval::default();
        if self.revoke_access {
            removal.revoked = Some(rights);
        } else if self.keep_access {
            removal.remaining = volumes;
        } else if !volumes.is_empty() {
            plan.extend([
                "while any of them stays, the key is only suspended, unless you give --keep-access",
            ]);
            removal.unsettled = Some(rights);
        }
        Ok(Planned::Confirm(removal, plan))
    }

    fn apply(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        planned: PlannedRemoval,
    ) -> ApplyResult<Self> {
        if let Some(rights) = &planned.revoked {
            self.end_access(cluster, context, rights)?;
        }
        if let Some(rights) = &planned.unsettled {
            self.check_no_access_remains(cluster, rights)?;
        }
        cluster.apply("the key", &reads_key(&self.name), |keys| access::remove_key(keys, &self.name))?;

        let why = "it is removed, but its exports and access keys cannot be listed, and stay valid";
        require(!planned.is_unlisted, &format!("end all access of key {}", self.name), why)?;

        for sentence in self.consequences(cluster, &planned.remaining, LISTING_LIMIT) {
            context.note(&sentence);
        }
        done(format!("key {} is removed", self.name))
    }
}
