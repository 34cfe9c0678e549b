//! A node's file with the cluster's secret, as the commands that set its host up or bring its metadata back deal with it.

use crate::config::NodeConfig;
use crate::{Error, secrets};
use admin::error::at;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::PathBuf;
use wire::access::NodeSecrets;

/// Where it is.
pub fn path(config: &NodeConfig) -> PathBuf {
    secrets::path(&config.data_dir)
}

/// What it holds, if it is there. One of another cluster is an error.
pub fn read(config: &NodeConfig) -> Result<Option<NodeSecrets>, Error> {
    match secrets::read(&path(config))? {
        Some(other) if other.cluster != config.cluster => Err(Error::refused(
            format!("use {}", path(config).display()),
            format!("it is of cluster {}, this is cluster {}", other.cluster, config.cluster),
        )),
        own => Ok(own),
    }
}

/// Writes it. Root gives it to the owner of the directory, who runs the node.
pub fn write(config: &NodeConfig, secret: &NodeSecrets) -> Result<(), Error> {
    let (dir, path) = (&config.data_dir, path(config));
    let owner = std::fs::create_dir_all(dir).and_then(|()| dir.metadata()).map_err(at("make", dir))?;
    secrets::write(&path, secret)?;
    if rustix::process::geteuid().is_root() {
        lchown(&path, Some(owner.uid()), Some(owner.gid())).map_err(at("give the node", &path))?;
    }
    Ok(())
}
