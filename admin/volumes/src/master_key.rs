//! The master key of server-side encryption: its file, its rotation, and who needs which.

mod gateways;
mod needs;
mod rollback;

pub use needs::{NeededKeys, SnapshotMasterKey, StoreWithKeys};
pub use rollback::RollBack;

use crate::leader::audit;
use crate::store::Store;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::error::at;
use admin_cluster::operation::{
    ApplyResult, Definition, Operation, Outcome, PlanResult, Planned, RequiredRole,
};
use admin_cluster::plan::Plan;
use clap::Args;
use gateways::KeyCoverage;
use meta::note::{Note, NoteAction};
use meta::txn::{last_word, some_of};
use s3_crypto::{MasterKey, MasterKeys};
use s3_gateway::KeyError;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

pub(super) const OPERATIONS: &[Definition] = &[
    Definition::of::<Rotate>("s3/master-key-rotate").command("s3 master-key rotate"),
    Definition::of::<RollBack>("snap/rollback"),
];

const FILE_MODE: u32 = 0o600;
const LOSS_WARNING: &str = "if this key is lost, so are the objects that were encrypted with it, also in snapshots and backups: \
    keep a copy away from the cluster";

/// Where a command finds the master keys. Over HTTP they are those of the service.
#[derive(Debug, Default, Args)]
pub struct MasterKeySource {
    /// The file with the master key, for a store with encrypted objects.
    #[arg(long, env = "DRYSTONE_SERVE_S3_MASTER_KEY", value_name = "FILE")]
    pub master_key: Option<PathBuf>,
}

impl MasterKeySource {
    /// Without a file there are no keys.
    pub(crate) fn read(&self, context: &dyn Context) -> Result<MasterKeys, Error> {
        match self.master_key.as_deref().or(context.master_key_file()) {
            Some(path) => read_file(path),
            None => Ok(MasterKeys::default()),
        }
    }
}

fn read_file(path: &Path) -> Result<MasterKeys, Error> {
    MasterKeys::read(path).map_err(|why| Error::refused("load the master key", why.to_string()))
}

impl Store {
    pub(crate) fn key_error(&self, error: KeyError) -> Error {
        let advice = match error {
            KeyError::Store(why) => return self.error_for(why),
            KeyError::Crypto(s3_crypto::Error::NoMasterKey | s3_crypto::Error::LacksMasterKey(_)) => {
                "; name its file with --master-key, or for the API with `drystone serve --s3-master-key FILE`"
            }
            KeyError::NeedsCustomerKey => "; use an S3 client",
            KeyError::Crypto(_) | KeyError::StoreKeyLost => "",
        };
        Error::refused(self.what.clone(), format!("{error}{advice}"))
    }
}

/// Makes a master key on this host. It needs no cluster.
#[derive(Debug, Args)]
pub struct Create {
    /// The file for the key. Only its owner may read it.
    pub file: PathBuf,
    /// Add the key to a file that has one, to prepare a rotation.
    #[arg(long)]
    pub append: bool,
    /// Say what would happen, and change nothing.
    #[arg(long)]
    pub dry_run: bool,
}

/// A master key, without its secret.
#[derive(Debug, Serialize, JsonSchema)]
pub struct MasterKeySummary {
    /// The key's ID, by which messages and the comments in its file name it.
    pub master_key: String,
}

impl Create {
    /// Refuses a file that cannot take a key, and otherwise says what `run` would do.
    pub fn plan(&self) -> Result<Plan, Error> {
        if self.append {
            read_file(&self.file)?;
        } else if self.file.exists() {
            // The usual hint, to remove the file, would destroy the key in it.
            let why = format!("{} exists: keep it, and add a key to it with --append", self.file.display());
            return Err(Error::refused("make a master key", why));
        }

        Ok(Plan::new(format!("write a new master key into {}", self.file.display()), LOSS_WARNING.to_owned()))
    }

    /// The key is durable when this returns.
    pub fn run(&self) -> Result<Outcome<MasterKeySummary>, Error> {
        self.plan()?;
        let key =
            MasterKey::generate().map_err(|why| Error::refused("make a master key", why.to_string()))?;

        let mut options = File::options();
        if self.append {
            options.append(true);
        } else {
            options.write(true).create_new(true).mode(FILE_MODE);
        }

        // The file may not end in a line feed.
        let separator = if self.append { "\n" } else { "" };
        let text = format!("{separator}# Master key {} of Drystone's S3\n{}\n", key.id(), key.to_base64());
        let mut file = options.open(&self.file).map_err(at("create", &self.file))?;
        file.write_all(text.as_bytes()).and_then(|()| file.sync_all()).map_err(at("write", &self.file))?;

        let path = self.file.canonicalize().map_err(at("find", &self.file))?;
        let directory = path.parent().unwrap_or(&path);
        File::options()
            .read(true)
            .open(directory)
            .and_then(|opened| opened.sync_all())
            .map_err(at("sync", directory))?;

        let next = if self.append {
            "copy the file to every gateway, and then run `drystone s3 master-key rotate` for each store"
        } else {
            "copy the file to every gateway, let the user drystone read it, and name it in serve.env as DRYSTONE_SERVE_S3_MASTER_KEY"
        };
        let text = format!(
            "master key {} is in {}\nwarning: {LOSS_WARNING}\nnext: {next}",
            key.id(),
            path.display()
        );
        Ok(Outcome::new(MasterKeySummary { master_key: key.id().to_string() }, text))
    }
}

/// Puts a store under the last master key of the file, which also has to have the present one. No object is rewritten.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "RotateMasterKey")]
pub struct Rotate {
    #[command(flatten)]
    #[serde(skip)]
    pub keys: MasterKeySource,
    /// The store [default: the only one].
    #[arg(long, value_name = "NAME")]
    pub store: Option<String>,
    /// Also if a gateway lacks the new key, or the store has had that key before.
    #[arg(long)]
    #[serde(default)]
    pub force: bool,
}

pub struct Rotation {
    store: Store,
    keys: MasterKeys,
    summary: MasterKeySummary,
    warnings: Vec<String>,
}

impl Operation for Rotate {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = Rotation;
    type Reply = MasterKeySummary;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        let store = Store::to_change(cluster, self.store.as_deref(), "rotate the master key of")?;
        let keys = self.keys.read(context)?;
        let failed = |why: s3_crypto::Error| store.key_error(why.into());

        let new = keys.newest().map_err(failed)?.id();
        let summary = MasterKeySummary { master_key: new.to_string() };
        let present = store.client.block_on(async |gateway| gateway.master_key_id().await);
        let present = present.map_err(|why| store.error_for(why))?;
        if present == Some(new) {
            let text =
                format!("store {} has master key {new} already, which is the last in the file", store.name);
            let plan = Plan::new(format!("leave store {} as it is", store.name), text.clone());
            return Ok(Planned::Finished(Outcome::new(summary, text), plan));
        }

        let mut plan = Plan::new(
            format!("put store {} under master key {new}", store.name),
            "a gateway that lacks this key cannot serve encrypted objects afterwards".to_owned(),
        );
        if let Some(present) = present {
            keys.find(present).map_err(failed)?;
            plan.warn(format!(
                "keep master key {present} for as long as earlier snapshots, clones and backups"
            ));
        }

        let former = store.client.block_on(async |gateway| gateway.former_master_keys().await);
        if former.map_err(|why| store.error_for(why))?.contains(&new) && !self.force {
            let why = format!(
                "the last key of the file, {new}, is one that an earlier rotation has replaced: move it to the top of the file, or give --force"
            );
            return Err(Error::refused(store.what, why));
        }

        let coverage = KeyCoverage::read(cluster, store.id, present, new)?;
        if !coverage.losing.is_empty() && !self.force {
            let hosts = some_of(&coverage.losing);
            let why = format!(
                "the gateways on {hosts} lack master key {new}: copy the file there first, or give --force"
            );
            return Err(Error::refused(store.what, why));
        }

        coverage.warn(&mut plan, new);
        let warnings = plan.warnings.clone();
        Ok(Planned::Proceed(Rotation { store, keys, summary, warnings }, plan))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, rotation: Rotation) -> ApplyResult<Self> {
        let Rotation { store, keys, summary, warnings: mut notes } = rotation;
        let rotated = store.client.block_on(async |gateway| gateway.rotate_master_key(&keys).await);
        rotated.map_err(|why| store.key_error(why))?;

        let note = Note::new(NoteAction::RotatedMasterKey).with("master_key", &summary.master_key);
        audit(cluster, context, store.id, note);

        let text = format!("store {} has master key {}", store.name, summary.master_key);
        notes.push(format!(
            "`drystone s3 info {}` lists the master keys that its snapshots need",
            last_word(&store.name)
        ));
        Ok(Outcome { reply: summary, text, notes })
    }
}
