//! Which master keys a store and its snapshots need. Only their databases say so.

use crate::leader::{client_config, gateway_error};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::files::{StoreDetails, display_name};
use meta::txn::some_of;
use placement::files::Kind;
use placement::layers::Snapshot;
use placement::{Image, key};
use s3_gateway::{BlockingClient, VolumeReader, store_keys_on};
use s3_protocol::{KeyId, SealedStoreKey};
use serde::Serialize;
use std::time::Duration;
use support_os::deadline::Deadline;

/// How long `s3 info` looks for keys. It has to answer also while a placement group or the leader does not.
const INFO_LIMIT: Duration = Duration::from_secs(5);

/// Reads the sealed keys of one store, until a deadline.
pub(super) struct KeyReader<'a> {
    image: &'a Image,
    reader: VolumeReader,
    deadline: Deadline,
}

fn what(image: &Image) -> String {
    format!("read the keys of {}", display_name(&image.name))
}

impl<'a> KeyReader<'a> {
    pub(super) fn start(cluster: &Cluster, image: &'a Image, limit: Duration) -> Result<Self, Error> {
        let deadline = Deadline::after(limit);
        let reader = VolumeReader::start(&client_config(cluster, Kind::Store)?, move || deadline.passed());
        let reader = reader.map_err(|error| gateway_error(&what(image), error))?;
        Ok(Self { image, reader, deadline })
    }

    fn read(&self, spec: &str) -> Result<Vec<SealedStoreKey>, Error> {
        self.reader.read(spec, store_keys_on).map_err(|error| match error {
            files_gateway::Error::Cancelled => self.timed_out(),
            error => gateway_error(&what(self.image), error),
        })
    }

    fn timed_out(&self) -> Error {
        Error::Volume { what: what(self.image), why: "no answer in time".to_owned() }
    }

    /// The newest key of a snapshot. Its master key has sealed all others too.
    pub(super) fn of_snapshot(&self, snapshot: &Snapshot) -> Result<Option<SealedStoreKey>, Error> {
        Ok(self.read(&format!("{}@{}", self.image.name, snapshot.name))?.pop())
    }

    /// All keys of the store itself. One without a leader is read, so that it may be stopped, and is not woken.
    pub(super) fn of_store(&self, cluster: &mut Cluster) -> Result<Vec<SealedStoreKey>, Error> {
        if cluster.range(&key::holder_alive(self.image.id))?.is_empty() {
            return self.read(&self.image.name);
        }

        let client = BlockingClient::connect(&client_config(cluster, Kind::Store)?, self.image.id);
        let client = client.map_err(|error| gateway_error(&what(self.image), error))?;
        let limit = self.deadline.remaining();
        let answer = client.block_on(async |store| tokio::time::timeout(limit, store.all_store_keys()).await);

        let answer = answer.map_err(|_| self.timed_out())?;
        answer.map_err(|why| Error::Volume { what: what(self.image), why: why.to_string() })
    }
}

/// A master key that the store itself does not need.
#[derive(Debug, Serialize)]
pub struct SnapshotMasterKey {
    pub master_key: String,
    /// The names of the snapshots that need it.
    pub snapshots: Vec<String>,
}

/// The master keys that a store and its snapshots need.
#[derive(Debug, Default, Serialize)]
pub struct NeededKeys {
    /// The ID of the store's own, if it has ever used one.
    pub master_key: Option<String>,
    pub snapshot_master_keys: Vec<SnapshotMasterKey>,
    /// Why further keys may be needed: the store or a snapshot could not be read.
    pub master_keys_unknown_because: Option<String>,
}

impl NeededKeys {
    fn read(cluster: &mut Cluster, image: &Image) -> Self {
        let mut needed = Self::default();
        if let Err(error) = needed.fill(cluster, image) {
            needed.master_keys_unknown_because = Some(error.to_string());
        }
        needed
    }

    fn fill(&mut self, cluster: &mut Cluster, image: &Image) -> Result<(), Error> {
        let reader = KeyReader::start(cluster, image, INFO_LIMIT)?;
        let own = reader.of_store(cluster)?;
        self.master_key = own.last().map(|key| key.master.to_string());

        // Each rotation adds a store key, and only a rollback or an import takes any away. Without those, no snapshot needs another
        // master key if the store has a single store key, and none does after the first that has the newest.
        let is_linear = cluster.value::<u64>(&key::generation(image.id))?.is_none();
        if is_linear && own.len() <= 1 {
            return Ok(());
        }

        let mut snapshots = cluster.snapshots(image.id)?;
        snapshots.retain(|snapshot| !snapshot.hidden && !snapshot.temporary);
        snapshots.sort_by_key(|snapshot| snapshot.lineage.layer);
        for snapshot in snapshots {
            match reader.of_snapshot(&snapshot) {
                Ok(Some(newest)) if is_linear && own.last() == Some(&newest) => break,
                Ok(Some(newest)) => self.add(newest.master, snapshot.name),
                Ok(None) => {}
                Err(error) => {
                    let why = format!("snapshot {}: {error}", snapshot.name);
                    self.master_keys_unknown_because.get_or_insert(why);
                }
            }
        }
        Ok(())
    }

    fn add(&mut self, master: KeyId, snapshot: String) {
        let master_key = master.to_string();
        if self.master_key.as_ref() == Some(&master_key) {
            return;
        }

        match self.snapshot_master_keys.iter_mut().find(|known| known.master_key == master_key) {
            Some(known) => known.snapshots.push(snapshot),
            None => {
                self.snapshot_master_keys.push(SnapshotMasterKey { master_key, snapshots: vec![snapshot] })
            }
        }
    }

    /// A phrase for each key.
    pub fn describe(&self) -> Vec<String> {
        let own = self.master_key.iter().map(|id| format!("master key {id}"));
        let of_snapshots =
            self.snapshot_master_keys.iter().map(|SnapshotMasterKey { master_key, snapshots }| {
                format!("master key {master_key} for the snapshots {}", some_of(snapshots))
            });
        let unknown =
            self.master_keys_unknown_because.iter().map(|why| format!("unknown master keys: {why}"));
        own.chain(of_snapshots).chain(unknown).collect()
    }
}

/// A store, with the master keys that it needs.
#[derive(Serialize)]
pub struct StoreWithKeys {
    #[serde(flatten)]
    pub store: StoreDetails,
    #[serde(flatten)]
    pub keys: NeededKeys,
}

impl StoreWithKeys {
    pub fn read(cluster: &mut Cluster, image: &Image) -> Result<Self, Error> {
        Ok(Self { store: StoreDetails::read(cluster, image.id)?, keys: NeededKeys::read(cluster, image) })
    }
}
