//! Clients' keys are made, listed and changed; `admin_volumes` finishes their rotation and removes them. A secret is shown once, by the operation that draws it.

mod edit;
pub mod growth;
mod key_file;
mod overlap;
mod rights;
pub mod tenant;

pub use edit::Edit;
pub use rights::{RightsArgs, Set, read_key};

use crate::key::key_file::{KeyFile, KeyFileContents};
use crate::quota_settings::{QuotaSettings, note_warnings};
use admin_cluster::Error;
use admin_cluster::access::{ConnectedClients, check_administrator, new_secret};
use admin_cluster::cluster::{Cluster, decode};
use admin_cluster::context::Context;
use admin_cluster::operation::{
    ApplyResult, Definition, Operation, Outcome, PlanResult, Planned, RequiredRole,
};
use admin_cluster::plan::Plan;
use clap::Args;
use meta::txn::access::{self, AccessRefusal, find_key, reads_key};
use meta::txn::{AdminError, Keys, counted, quotas, tenants};
use meta::usage::KeyScope;
use placement::Limits;
use placement::access::{
    ACCESS, Connected, KEY_SECRETS_MAX, KEY_USES, KEYS, KeyRecord, KeySecret, KeyUse, use_of,
};
use placement::quotas::{Account, KEY_QUOTAS, Quota, QuotaRecord};
use placement::tenants::{SUSPENDED, TENANTS};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use wire::access::{Key, KeyRole, Rights, SecretId};
use wire::control::MetaRequest;
use wire::query::Query;

pub(crate) const OPERATIONS: &[Definition] = &[
    Definition::of::<Create>("key/create"),
    Definition::of::<Change>("key/change").command("key rotate"),
    Definition::of::<Set>("key/set").command("key replace-rights"),
    Definition::of::<Edit>("key/edit"),
];

/// A secret of a key, by its public name.
#[derive(Serialize, JsonSchema)]
pub struct ListedSecret {
    /// The public name of the secret.
    pub id: SecretId,
    /// When it was made.
    pub created_ms: u64,
}

/// A key, without what opens anything.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "ListedKey")]
pub struct ListedKey {
    /// Its name.
    pub name: String,
    /// What it allows.
    #[serde(flatten)]
    pub rights: Rights,
    /// Whether it was made with `tenant`.
    pub tenant: bool,
    /// Whether this is a tenant whose key was removed, and that still has data. It is listed only on request.
    pub removed: bool,
    /// Its quotas.
    pub quota: Quota,
    /// The I/O limits of its new images.
    pub limits: Limits,
    /// The secrets that hold, the newest last. A record that cannot be read has none.
    pub secrets: Vec<ListedSecret>,
    /// Its last use.
    pub last_use: Option<KeyUse>,
    /// Who is connected with it.
    pub connected: Vec<Connected>,
}

/// All keys. What the list may lack is a note to the context.
pub fn list(cluster: &mut Cluster, context: &dyn Context) -> Result<Vec<ListedKey>, Error> {
    check_administrator(cluster)?;
    let keys = cluster.keys(&[ACCESS, KEY_USES, KEY_QUOTAS, TENANTS].map(str::to_owned))?;
    let items = cluster.range(KEYS)?;
    if let Err(open) = access::policy(&keys) {
        context.note(&open.to_string());
        return Ok(Vec::new());
    }

    let clients = ConnectedClients::query(cluster)?;
    if let Some(gap) = clients.incomplete_note() {
        context.note(&gap);
    }

    let mut clients_by_key: BTreeMap<String, Vec<Connected>> = BTreeMap::new();
    for client in clients.other_processes(|_| true) {
        if let Some(key) = client.key.clone() {
            clients_by_key.entry(key).or_default().push(client);
        }
    }

    let mut listed = Vec::new();
    for item in &items {
        let name = item.key.trim_start_matches(KEYS).to_owned();

        // A key whose records are damaged is listed all the same, so that it can be removed.
        let record = decode::<KeyRecord>(item).ok();
        let tenant = record.as_ref().is_some_and(|record| tenants::is_tenant(&keys, record));
        let (rights, secrets) = record.map(|key| (key.rights, key.secrets)).unwrap_or_default();
        let last_use = keys.get(&use_of(&name)).ok().flatten();
        let QuotaRecord { quota, limits } =
            keys.get(&Account::Key(name.clone()).key()).ok().flatten().unwrap_or_default();

        let secrets = secrets
            .iter()
            .map(|secret| ListedSecret { id: secret.verifier.id, created_ms: secret.created_ms })
            .collect();
        let connected = clients_by_key.remove(&name).unwrap_or_default();
        listed.push(ListedKey {
            name,
            rights,
            tenant,
            removed: false,
            quota,
            limits,
            secrets,
            last_use,
            connected,
        });
    }
    Ok(listed)
}

/// The removed tenants that still have data, each as a suspended key without secrets.
pub fn list_removed_tenants(cluster: &mut Cluster) -> Result<Vec<ListedKey>, Error> {
    check_administrator(cluster)?;
    let report = cluster.usage_report(KeyScope::RemovedTenants)?;

    let tenants = report.keys.into_iter().map(|row| ListedKey {
        rights: Rights { images: tenants::patterns(&row.name), suspended: true, ..Rights::default() },
        name: row.name,
        tenant: true,
        removed: true,
        quota: row.quota,
        limits: row.limits,
        secrets: Vec::new(),
        last_use: None,
        connected: Vec::new(),
    });
    Ok(tenants.collect())
}

/// A key with its new secret.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "MadeKey")]
pub struct IssuedKey {
    /// The key's name.
    pub name: String,
    /// The key, unless it has gone to a file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The file to which the key was written.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// The public name of the secret.
    pub id: SecretId,
    /// What the key allows.
    #[serde(flatten)]
    pub rights: Rights,
}

/// A secret that the cluster does not know yet.
pub struct NewSecret {
    key: Key,
    record: KeySecret,
    output: Option<OutputFile>,
}

struct OutputFile {
    path: PathBuf,
    file: KeyFile,
}

impl NewSecret {
    fn new(cluster: &mut Cluster, output: Option<&PathBuf>) -> Result<Self, Error> {
        let secret = new_secret()?;
        let key = Key::new(cluster.id()?, secret);
        let record = KeySecret { verifier: secret.verifier(), created_ms: cluster.clock()?.date_ms };

        // The file `-` is standard output, where the reply goes anyway.
        let output = match output {
            Some(path) if path.as_os_str() != "-" => {
                Some(OutputFile { path: path.clone(), file: KeyFile::inspect(path)? })
            }
            _ => None,
        };
        Ok(Self { key, record, output })
    }

    /// What its file holds now.
    fn file_contents(&self) -> KeyFileContents {
        self.output.as_ref().map_or(KeyFileContents::Nothing, |output| output.file.contents)
    }

    fn overwrite_refusal(&self, why: &str) -> Error {
        let path = self.output.as_ref().map(|output| output.path.display().to_string()).unwrap_or_default();
        Error::refused(
            format!("write the key to {path}"),
            format!("{why}: choose another file, or remove it first"),
        )
    }

    /// The secret in the output file. Refuses a file that holds anything but a key of this cluster.
    fn replaced_secret(&self) -> Result<Option<SecretId>, Error> {
        match self.file_contents() {
            KeyFileContents::Nothing => Ok(None),
            KeyFileContents::Other => {
                Err(self.overwrite_refusal("it holds something else than a client's key"))
            }
            KeyFileContents::Key(old) if old.tag() != self.key.tag() => {
                Err(self.overwrite_refusal("it holds a key of another cluster"))
            }
            KeyFileContents::Key(old) => Ok(Some(old.secret().id())),
        }
    }

    /// Registers the secret with the cluster, and then publishes it in the file or the reply.
    fn commit(
        self,
        cluster: &mut Cluster,
        reads: &[String],
        plan: impl Fn(&Keys, KeySecret) -> Result<(KeyRecord, MetaRequest), AdminError>,
    ) -> Result<Outcome<IssuedKey>, Error> {
        let staged = self.output.as_ref().map(|output| output.file.stage(self.key)).transpose()?;
        let KeyRecord { name, rights, .. } =
            cluster.change("the key", reads, |keys| plan(keys, self.record))?;
        if let Some(staged) = staged {
            staged.publish()?;
        }

        let file = self.output.map(|output| output.path.display().to_string());
        let mut notes = vec![format!("key {name}: {rights}")];
        let (key, text) = match &file {
            Some(file) => (None, format!("key {name} is in {file}")),
            None => {
                notes.push("it is not shown again".to_owned());
                (Some(self.key.reveal()), self.key.reveal())
            }
        };
        Ok(Outcome { reply: IssuedKey { name, key, file, id: self.record.verifier.id, rights }, text, notes })
    }
}

/// Makes a key. It is not shown again.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Create {
    /// Its name.
    pub name: String,
    /// Give it the disks, file systems and stores named NAME.*, which no other tenant can have. Suspending or removing the key
    /// then ends all access to them.
    #[arg(long, conflicts_with = "images")]
    #[serde(default)]
    pub tenant: bool,
    /// Give it the data that a removed tenant of this name has left. That one's exports and access keys then work again.
    #[arg(long, requires = "tenant")]
    #[serde(default)]
    pub inherit_data: bool,
    #[command(flatten)]
    #[serde(flatten)]
    pub rights: RightsArgs,
    #[command(flatten)]
    #[serde(flatten)]
    pub quotas: QuotaSettings,
    /// Write it to this new file instead, readable by its owner alone.
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    pub output: Option<PathBuf>,
}

impl Create {
    fn reads(&self, cluster: &mut Cluster) -> Result<Vec<String>, Error> {
        check_administrator(cluster)?;

        let mut reads = reads_key(&self.name);
        reads.push(Query::KeyCount.key().to_owned());
        if self.tenant {
            reads.push(SUSPENDED.to_owned());
        }
        Ok(reads)
    }

    fn txn(&self, keys: &Keys, secret: KeySecret) -> Result<(KeyRecord, MetaRequest), AdminError> {
        let mut rights = self.rights.to_rights(KeyRole::User);
        if self.tenant {
            if !rights.images.is_empty() || !rights.role.is_tenant() {
                return Err(AccessRefusal::TenantPatterns(self.name.clone()).into());
            }
            rights.images = tenants::patterns(&self.name);
        }

        let (record, creation) = access::create_key(keys, &self.name, &rights, secret)?;
        let mark =
            if self.tenant { tenants::create(keys, &self.name)? } else { tenants::unmark(keys, &self.name) };
        let creation = quotas::join(creation, mark);

        let is_new = true;
        let limiting = self.quotas.txn(keys, &Account::Key(self.name.clone()), is_new)?;
        Ok((record, quotas::join(creation, limiting)))
    }
}

impl Operation for Create {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = NewSecret;
    type Reply = IssuedKey;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        let new_secret = NewSecret::new(cluster, self.output.as_ref())?;
        let reads = self.reads(cluster)?;
        let keys = cluster.keys(&reads)?;
        let (KeyRecord { rights, .. }, _) = self.txn(&keys, new_secret.record)?;
        if !matches!(new_secret.file_contents(), KeyFileContents::Nothing) {
            return Err(new_secret.overwrite_refusal("it exists"));
        }
        self.rights.check_scope(&self.name, &rights)?;

        let effect = format!("its rights: {rights}");
        let mut plan = Plan::new(format!("create key {}", self.name), effect);
        plan.extend(rights::overlap_effects(cluster, &self.name, None, &rights)?);
        if self.tenant
            && let count @ 1.. = tenant::count_images(cluster, &self.name)?
        {
            plan.warn(format!("{} its names already", counted(count, "image has one of", "images have")));
        }
        if tenants::is_suspended(&keys, &self.name) {
            if self.tenant && !self.inherit_data {
                tenant::check_nothing_remains(cluster, &self.name)?;
            }

            let fate = if self.tenant {
                "are opened again, with their exports and access keys"
            } else {
                "stay closed"
            };
            plan.warn(format!("the images of the removed tenant {} {fate}", self.name));
        }

        self.quotas.describe(cluster, &Account::Key(self.name.clone()), Some(&rights), &mut plan)?;
        note_warnings(context, &plan);
        Ok(Planned::Proceed(new_secret, plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, new_secret: NewSecret) -> ApplyResult<Self> {
        let reads = self.reads(cluster)?;
        new_secret.commit(cluster, &reads, |keys, secret| self.txn(keys, secret))
    }
}

/// Gives a key a new secret beside those that it has.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[group(skip)]
pub struct Change {
    /// Its name.
    pub name: String,
    /// Write it to this file instead of printing it. The file keeps its owner and mode.
    #[arg(long, value_name = "FILE", conflicts_with = "finish")]
    #[serde(skip)]
    pub output: Option<PathBuf>,
}

pub struct Rotation {
    new_secret: NewSecret,
    /// The old secrets that may be dropped to make room for the new one.
    unused: BTreeSet<SecretId>,
}

/// The secrets that are known to be unused, if the key has no room for another.
fn evictable_secrets(
    cluster: &mut Cluster,
    record: &KeyRecord,
    in_file: Option<SecretId>,
) -> Result<BTreeSet<SecretId>, Error> {
    if record.secrets.len() < KEY_SECRETS_MAX {
        return Ok(BTreeSet::new());
    }

    let clients = ConnectedClients::query(cluster)?;
    if clients.incomplete_note().is_some() {
        return Ok(BTreeSet::new());
    }

    // The file's secret stays, too: this command may be cut off before it has replaced the file.
    let used: Vec<SecretId> =
        clients.connected.iter().filter_map(|client| client.secret).chain(in_file).collect();
    let ids = record.secrets.iter().map(|secret| secret.verifier.id);
    Ok(ids.filter(|id| !used.contains(id)).collect())
}

impl Operation for Change {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = Rotation;
    type Reply = IssuedKey;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let keys = read_key(cluster, &self.name)?;
        let record = find_key(&keys, &self.name)?;
        let new_secret = NewSecret::new(cluster, self.output.as_ref())?;
        let in_file = new_secret.replaced_secret()?;
        if let Some(id) = in_file
            && !record.secrets.iter().any(|own| own.verifier.id == id)
            && let Some(owner) = access::owner_of(&cluster.keys(&[KEYS.to_owned()])?, id)
        {
            return Err(new_secret.overwrite_refusal(&format!("it holds key {owner}")));
        }

        let unused = evictable_secrets(cluster, &record, in_file)?;
        access::add_secret(&keys, &self.name, new_secret.record, &unused)?;

        let what = format!("give key {} a new secret", self.name);
        let plan = Plan::with(what, ["the older ones hold until the change is finished"]);
        Ok(Planned::Proceed(Rotation { new_secret, unused }, plan))
    }

    fn apply(
        &self,
        cluster: &mut Cluster,
        _: &dyn Context,
        Rotation { new_secret, unused }: Self::Subject,
    ) -> ApplyResult<Self> {
        let name = &self.name;
        let mut outcome = new_secret.commit(cluster, &reads_key(name), |keys, secret| {
            access::add_secret(keys, name, secret, &unused)
        })?;
        if !unused.is_empty() {
            outcome.notes.push(format!("a key has {KEY_SECRETS_MAX} secrets at most: the oldest that nobody is connected with was dropped"));
        }

        outcome
            .notes
            .push(format!("when all its clients have the new secret: drystone key rotate {name} --finish"));
        Ok(outcome)
    }
}
