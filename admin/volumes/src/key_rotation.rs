//! Finishes the rotation of a key's secret. If the old one was stolen, the exports and access keys that were made with it have to end, too.

use crate::revocation::{self, OwnedVolume, Remainder, owned_volumes};
use admin_cluster::Error;
use admin_cluster::access::{ConnectedClients, KEY_RELOAD_TIMEOUT, summarize_clients};
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::{
    ApplyResult, Definition, Done, Operation, PlanResult, Planned, RequiredRole, done, require,
};
use admin_cluster::plan::{Plan, warning};
use admin_operations::key::read_key;
use admin_reports::audit::escape_controls;
use clap::Args;
use meta::backup::PULLERS;
use meta::txn::access::{self, AccessRefusal, find_key, reads_key};
use meta::txn::{Keys, counted, listed, some_of};
use placement::access::KeyRecord;
use schemars::JsonSchema;
use serde::Deserialize;
use std::time::Duration;
use wire::access::{KeyRole, SecretId};

pub(super) const OPERATIONS: &[Definition] =
    &[Definition::of::<Finish>("key/finish").command("key rotate --finish")];

/// How long the nodes may take to close the connections of a secret that was dropped.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Drops all secrets of a key but the newest.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Finish {
    /// Its name.
    pub name: String,
    /// Also while clients use older ones.
    #[arg(long)]
    #[serde(default)]
    pub force: bool,
    /// Also remove all exports and access keys of its file systems and stores, or fail. No data is removed.
    #[arg(long)]
    #[serde(default)]
    pub revoke_access: bool,
    /// With force, succeed although those exports and access keys stay valid.
    #[arg(long, conflicts_with = "revoke_access")]
    #[serde(default)]
    pub keep_access: bool,
}

pub struct PlannedFinish {
    newest: SecretId,
    /// What whoever had an older secret may have left behind, and what stays valid.
    remaining: Option<String>,
}

fn labels<'a>(volumes: impl IntoIterator<Item = &'a OwnedVolume>) -> String {
    escape_controls(&some_of(&Vec::from_iter(volumes.into_iter().map(OwnedVolume::label))))
}

impl Finish {
    /// Who is connected with an older secret.
    fn older_clients(&self, cluster: &mut Cluster, newest: SecretId) -> Result<ConnectedClients, Error> {
        let mut clients = ConnectedClients::with_key(cluster, &self.name)?;
        clients.connected.retain(|client| client.secret != Some(newest));
        Ok(clients)
    }

    /// The backup jobs that pull with an older secret. They are connected only now and then, but their reports say which they have.
    fn older_jobs(&self, cluster: &mut Cluster, newest: SecretId) -> Result<Vec<String>, Error> {
        let record = find_key(&read_key(cluster, &self.name)?, &self.name)?;
        let is_older = |id: SecretId| id != newest && record.secrets.iter().any(|own| own.verifier.id == id);

        let backups = cluster.keys(&[PULLERS.to_owned()])?.view()?.backups;
        let older = backups.pullers.iter().filter(|(_, report)| report.secret.is_some_and(is_older));
        Ok(older.map(|(puller, _)| backups.display_name(puller)).collect())
    }

    /// Who would be locked out.
    fn obstacle(&self, cluster: &mut Cluster, newest: SecretId) -> Result<Option<String>, Error> {
        let jobs = self.older_jobs(cluster, newest)?;
        if let Some((job, _)) = jobs.first().and_then(|job| job.split_once('@')) {
            return Ok(Some(format!(
                "an older secret of key {} is still used by backup {}: `drystone backup set {job} --from-key-file FILE` at the site \
                 that pulls gives it the new one",
                self.name,
                listed(&jobs, "job", "jobs")
            )));
        }

        let clients = self.older_clients(cluster, newest)?;
        if clients.connected.is_empty() {
            return Ok(clients.incomplete_note());
        }

        let users = summarize_clients(&clients.connected);
        Ok(Some(format!("an older secret of key {} is still used by {users}", self.name)))
    }

    fn log_advice(&self) -> String {
        format!("`drystone log --key {}` shows what was done with the key", self.name)
    }

    /// What stays valid without `revoke_access`. No leader is asked, and no error stops the replacement of a stolen secret.
    fn describe_remaining(&self, cluster: &mut Cluster, keys: &Keys, record: &KeyRecord) -> Option<String> {
        if record.rights.role == KeyRole::Admin {
            return Some(format!("other keys, exports and access keys stay valid; {}", self.log_advice()));
        }

        let volumes = match owned_volumes(cluster, keys, record) {
            Ok(volumes) if volumes.is_empty() => return None,
            Ok(volumes) => labels(&volumes),
            Err(_) => "its file systems and stores".to_owned(),
        };
        Some(format!(
            "the NFS exports and S3 access keys of {volumes} stay valid, whoever made them; if an older secret was stolen, \
             `drystone key rotate {} --finish --revoke-access` removes them",
            self.name
        ))
    }

    fn plan_revocation(
        &self,
        cluster: &mut Cluster,
        keys: &Keys,
        record: &KeyRecord,
        plan: &mut Plan,
    ) -> Result<(), Error> {
        let why =
            format!("that would cut off the clients of all file systems and stores; {}", self.log_advice());
        require(record.rights.role != KeyRole::Admin, "revoke the access of an administrator's key", &why)?;

        let mut volumes = owned_volumes(cluster, keys, record)?;
        let exempt = Vec::from_iter(volumes.extract_if(.., |volume| volume.exemption.is_some()));
        if !volumes.is_empty() {
            plan.warn(format!(
                "all NFS exports and S3 access keys of {} are removed, whoever made them",
                labels(&volumes)
            ));
        }
        if !exempt.is_empty() {
            plan.warn(format!(
                "the exports and access keys of {} may be another key's, and stay valid",
                labels(&exempt)
            ));
        }

        volumes.retain(OwnedVolume::is_started_by_revocation);
        if !volumes.is_empty() {
            plan.warn(format!("these are stopped, and are started for it: {}", labels(&volumes)));
        }
        plan.extend([format!("public buckets and bucket policies stay as they are; {}", self.log_advice())]);
        Ok(())
    }

    fn revoke(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        record: &KeyRecord,
        newest: SecretId,
    ) -> Result<(), Error> {
        // Until the nodes have closed its connections, an older secret could make new access behind the revocation.
        cluster.wait_until(DISCONNECT_TIMEOUT, |cluster, is_late| {
            match self.older_clients(cluster, newest)?.connected.as_slice() {
                [] => Ok(Some(())),
                _ if is_late => {
                    Err(Error::timed_out("the older secrets' connections to close", DISCONNECT_TIMEOUT))
                }
                _ => Ok(None),
            }
        })?;

        let force = false;
        let Remainder { exempt, dormant } = revocation::revoke(cluster, context, record, force)?;

        let what = format!("revoke all access of key {}", self.name);
        let remedy = "`drystone fs unexport` and `drystone s3 key rm` remove single ones";
        require(exempt.is_empty(), &what, &format!("{}; {remedy}", some_of(&exempt)))?;

        let remedy = "restore it from the trash or finish its import, and repeat this command";
        require(dormant.is_empty(), &what, &format!("{}; {remedy}", some_of(&dormant)))
    }
}

impl Operation for Finish {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = PlannedFinish;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let name = &self.name;
        let keys = read_key(cluster, name)?;
        let record = find_key(&keys, name)?;

        let (newest, what) = match record.secrets.as_slice() {
            [only] if self.revoke_access => {
                (only, format!("revoke the access that was made with key {name}"))
            }
            [] | [_] => return done(format!("key {name} has only one secret")).map(Planned::unchanged),
            [older @ .., newest] => (
                newest,
                format!("drop {} of key {name}", counted(older.len(), "older secret", "older secrets")),
            ),
        };

        let created = meta::date::date(newest.created_ms);
        let effect =
            format!("only the secret that was made at {created} holds: whoever has an older one is refused");
        let mut plan = Plan::new(what, effect);

        let newest = newest.verifier.id;
        if self.force {
            plan.extend(self.obstacle(cluster, newest)?.map(warning));
        }

        let mut remaining = None;
        if self.revoke_access {
            self.plan_revocation(cluster, &keys, &record, &mut plan)?;
        } else {
            remaining = self.describe_remaining(cluster, &keys, &record);
            plan.extend(remaining.clone());
        }
        Ok(Planned::Confirm(PlannedFinish { newest, remaining }, plan))
    }

    fn check(&self, cluster: &mut Cluster, planned: &PlannedFinish) -> Result<(), Error> {
        if self.force {
            return Ok(());
        }

        cluster.wait_until(KEY_RELOAD_TIMEOUT, |cluster, is_late| {
            match self.obstacle(cluster, planned.newest)? {
                Some(why) if is_late => Err(AccessRefusal::InUse(why).into()),
                Some(_) => Ok(None),
                None => Ok(Some(())),
            }
        })
    }

    fn apply(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        planned: PlannedFinish,
    ) -> ApplyResult<Self> {
        let name = &self.name;
        let PlannedFinish { newest, remaining } = planned;
        let record =
            cluster.change("the key", &reads_key(name), |keys| access::keep_newest(keys, name, newest))?;

        let mut text = format!("key {name} has only its newest secret");
        if self.revoke_access {
            self.revoke(cluster, context, &record, newest).inspect_err(|_| context.note(&text))?;
            text += ", and its exports and access keys are removed";
        }

        // A forced rotation is the answer to a theft, and the thief may have made access of its own.
        if let Some(remaining) = &remaining
            && self.force
            && !self.keep_access
            && record.rights.role != KeyRole::Admin
        {
            let why = format!("it has only its newest secret, but {remaining}. --keep-access accepts that");
            return Err(Error::refused(format!("end all access of the older secrets of key {name}"), why));
        }

        let mut outcome = done(text)?;
        outcome.notes.extend(remaining);
        Ok(outcome)
    }
}
