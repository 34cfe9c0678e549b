//! The node's file `secret`. The control core says what it is to hold.

use crate::Error;
use crate::config::{self, ConfigFile};
use crate::metadata_backup::write_private;
use admin_cluster::cluster::addresses;
use admin_cluster::error::at;
use admin_cluster::scrape::{self, NodeToken};
use drystone::KeySource;
use engine_control::{ControlStatus, StatusInner};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use support_os::paths::{SETTINGS_BYTES_MAX, read_bytes};
use wire::ClusterId;
use wire::access::NodeSecrets;
use wire::pages::BearerToken;

/// Where it is.
pub fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("secret")
}

/// Where this host's node has the token for its cluster's pages, if it has one.
pub fn local_token() -> Option<NodeToken> {
    let ConfigFile { cluster, node } = ConfigFile::read(&config::default_path()).ok()?;
    let secret = node.data_dir.map(|dir| path(&dir)).filter(|file| file.exists());
    Some(NodeToken { cluster: cluster.id?, file: node.metrics_token_file.or(secret)? })
}

/// That token itself.
pub fn read_local_token() -> Result<BearerToken, admin_cluster::Error> {
    let why = "it takes root on a node of a closed cluster. The pages of an open one need no token";
    let local =
        local_token().ok_or_else(|| admin_cluster::Error::refused("find the token for metrics", why))?;
    scrape::read_token(&local.file)
}

/// `None` if there is no such file.
pub fn read(path: &Path) -> Result<Option<NodeSecrets>, Error> {
    let text = match read_bytes(path, SETTINGS_BYTES_MAX) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        text => text.map_err(at("read", path))?,
    };
    // The parser's own words could quote the secret.
    let damaged = "it is damaged: copy it from another node, or remove it and repeat `drystone cluster join`";
    serde_json::from_slice(&text).map_err(|_| Error::refused(format!("read {}", path.display()), damaged))
}

/// Replaces it durably. Only its owner can read it.
pub fn write(path: &Path, secrets: &NodeSecrets) -> Result<(), Error> {
    write_private(path, &(serde_json::to_string_pretty(secrets).map_err(admin_cluster::Error::from)? + "\n"))
}

/// The key of a command on a node's host, if it speaks to that node's cluster: at the addresses that it was given, or by default.
pub fn of_host(config: &ConfigFile, cluster: Option<&str>) -> Option<KeySource> {
    let file = path(config.node.data_dir.as_deref()?);
    let own = addresses(&config.contacts()?).ok()?;
    match cluster.map(addresses) {
        Some(given) if !given.as_ref().is_ok_and(|given| given.iter().any(|at| own.contains(at))) => {
            Some(KeySource::or_node_file(file))
        }
        _ => Some(KeySource::own_node(file)),
    }
}

/// Keeps the file and a running control core in step.
pub(crate) struct SecretFile {
    path: PathBuf,
    cluster: ClusterId,
    /// What it said last.
    pub(crate) known: Option<NodeSecrets>,
    has_failed: bool,
}

impl SecretFile {
    /// Reads it, and hands it to a control core that has not started yet.
    pub(crate) fn open(data_dir: &Path, cluster: ClusterId, status: &ControlStatus) -> Result<Self, Error> {
        let path = path(data_dir);
        let known = read(&path)?;
        if let Some(other) = known.as_ref().filter(|known| known.cluster != cluster) {
            let why = format!("it is of cluster {}, and this node of {cluster}", other.cluster);
            return Err(Error::refused(format!("use {}", path.display()), why));
        }
        known.iter().for_each(|known| status.offer_secrets(known.clone()));
        Ok(Self { path, cluster, known, has_failed: false })
    }

    /// Takes a file that somebody has replaced, and writes what the control core wants or somebody has removed.
    pub(crate) fn look(&mut self, now: &StatusInner, status: &ControlStatus) {
        let found = read(&self.path).ok().flatten().filter(|found| found.cluster == self.cluster);
        if let Some(replaced) = found.clone().filter(|_| found != self.known) {
            self.known = found;
            return status.offer_secrets(replaced);
        }
        let lost = self.known.as_ref().filter(|_| !self.path.exists());
        let Some(wanted) = now.secrets.as_ref().or(lost).cloned() else { return };
        match write(&self.path, &wanted) {
            Ok(()) => {
                status.kept_secrets(&wanted);
                (self.known, self.has_failed) = (Some(wanted), false);
            }
            Err(error) if !std::mem::replace(&mut self.has_failed, true) => {
                tracing::error!(%error, "the cluster's secret cannot be kept: a change of it waits for this node");
            }
            Err(_) => {}
        }
    }
}
