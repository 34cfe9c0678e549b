//! Root runs the commands that write to a stopped node's directory, but another user may run the node.

use crate::Error;
use crate::config::NodeConfig;
use admin_cluster::error::at;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;

/// Gives a file that root has made in the node's directory to the owner of that directory, who runs the node.
pub(crate) fn inherit_owner(config: &NodeConfig, path: &Path) -> Result<(), Error> {
    let dir = config.data_dir.metadata().map_err(at("read", &config.data_dir))?;
    let user = rustix::process::geteuid();
    if user.is_root() && dir.uid() != user.as_raw() {
        lchown(path, Some(dir.uid()), Some(dir.gid())).map_err(at("give the node", path))?;
    }
    Ok(())
}
