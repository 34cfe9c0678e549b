//! A node's file with the cluster's secret, as the commands that set its host up or bring its metadata back deal with it.

use crate::config::NodeConfig;
use crate::ownership::inherit_owner;
use crate::{Error, secrets};
use admin_cluster::error::at;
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

/// Writes it, for the user who runs the node.
pub fn write(config: &NodeConfig, secret: &NodeSecrets) -> Result<(), Error> {
    let dir = &config.data_dir;
    std::fs::create_dir_all(dir).map_err(at("make", dir))?;

    let path = path(config);
    secrets::write(&path, secret)?;
    inherit_owner(config, &path)
}
