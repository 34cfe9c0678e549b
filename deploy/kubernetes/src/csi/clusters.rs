//! The default cluster, and those that storage classes name.
//!
//! Addresses and keys come from the driver's pod and not from the requests, because the calls that list volumes, ask for capacity or
//! read a volume's health have no secrets. An identifier has only the name, so a cluster's addresses can change.

use super::ids::{self, CLUSTER_BYTES_MAX, ClusterName};
use super::snapshots::RecentNames;
use super::turns::Turns;
use super::whole_files::read_bytes;
use crate::drystone::{Credentials, Drystone};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tonic::{Result, Status};

/// How long a command waits for an election or a booting cluster. The sidecars and the kubelet give a call two minutes.
const PATIENCE: Duration = Duration::from_secs(45);
/// Where a worker's attach services read the keys of named clusters: they run in another pod, or on the host.
const SERVICE_KEYS: &str = "/run/drystone/csi";
/// How often those copies are compared with their Secrets.
const KEY_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The value of `--named-cluster`.
#[derive(Clone)]
pub struct NamedCluster {
    name: String,
    addresses: String,
}

impl FromStr for NamedCluster {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once('=') {
            Some((name, addresses)) if ids::is_cluster(name) && !addresses.is_empty() => {
                Ok(Self { name: name.to_owned(), addresses: addresses.to_owned() })
            }
            _ => Err(format!(
                "it must be NAME=ADDRESSES, with a name of up to {CLUSTER_BYTES_MAX} small letters, digits and hyphens"
            )),
        }
    }
}

pub struct Cluster {
    pub name: ClusterName,
    pub drystone: Drystone,
    /// Those of the controller, by the image's name.
    pub turns: Turns,
    pub recent_snapshots: RecentNames,
    /// Held while the key is copied.
    copying: Mutex<()>,
}

impl Cluster {
    fn new(name: ClusterName, drystone: &Drystone) -> Self {
        Self {
            name,
            drystone: drystone.with_patience(PATIENCE),
            turns: Turns::default(),
            recent_snapshots: RecentNames::default(),
            copying: Mutex::default(),
        }
    }

    /// For calls that report a state, and are soon repeated anyway.
    pub fn impatient(&self) -> Drystone {
        self.drystone.with_patience(Duration::ZERO)
    }

    /// For `drystone map`, which hands the key's file to an attach service.
    pub fn for_mapping(&self) -> io::Result<Drystone> {
        let Some(copy) = self.service_key() else { return Ok(self.drystone.clone()) };
        self.copy_key(&copy)?;
        Ok(self.drystone.with_credentials(Credentials::File(copy)))
    }

    fn service_key(&self) -> Option<PathBuf> {
        Some(key_file(Path::new(SERVICE_KEYS), self.name.as_ref()?))
    }

    /// A copy outlives its Secret, because devices may depend on it.
    fn copy_key(&self, copy: &Path) -> io::Result<()> {
        let Credentials::File(original) = &self.drystone.credentials else { return Ok(()) };
        let _copying = self.copying.lock();
        let key = match read_bytes(original) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            read => read?,
        };
        if read_bytes(copy).is_ok_and(|copied| copied == key) {
            return Ok(());
        }

        let draft = copy.with_extension("new");
        fs::create_dir_all(SERVICE_KEYS)?;
        File::options().write(true).create(true).truncate(true).mode(0o600).open(&draft)?.write_all(&key)?;
        fs::rename(draft, copy)
    }
}

fn key_file(folder: &Path, cluster: &str) -> PathBuf {
    folder.join(format!("{cluster}.key"))
}

pub struct Clusters {
    default: Cluster,
    named: BTreeMap<String, Cluster>,
}

impl Clusters {
    pub fn new(program: &Path, addresses: String, further: Vec<NamedCluster>, keys: &Path) -> Self {
        let default = Cluster::new(None, &Drystone::new(program.to_owned(), addresses, Credentials::Default));

        let mut named = BTreeMap::new();
        for NamedCluster { name, addresses } in further {
            let credentials = Credentials::File(key_file(keys, &name));
            let drystone = Drystone::new(program.to_owned(), addresses, credentials);
            named.insert(name.clone(), Cluster::new(Some(name), &drystone));
        }
        Self { default, named }
    }

    pub fn default(&self) -> &Cluster {
        &self.default
    }

    /// Sorted by name.
    pub fn all(&self) -> impl Iterator<Item = &Cluster> {
        [&self.default].into_iter().chain(self.named.values())
    }

    /// An unknown cluster is never `NotFound`: Kubernetes would take its volumes for deleted.
    pub fn get(&self, name: &ClusterName) -> Result<&Cluster> {
        let Some(name) = name else { return Ok(&self.default) };
        self.named.get(name).ok_or_else(|| {
            Status::failed_precondition(format!(
                "the driver knows no cluster {name:?}: add it to the chart's value `clusters`"
            ))
        })
    }

    /// Passes rotated keys on to the attach services. It never ends.
    pub async fn follow_keys(self: Arc<Self>) {
        loop {
            for cluster in self.named.values() {
                if let Some(copy) = cluster.service_key().filter(|copy| copy.exists())
                    && let Err(error) = cluster.copy_key(&copy)
                {
                    eprintln!("cannot renew {}: {error}", copy.display());
                }
            }
            tokio::time::sleep(KEY_POLL_INTERVAL).await;
        }
    }
}
