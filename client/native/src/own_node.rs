//! Recognises the cluster of this host's node, so that nobody else can pose as an open cluster at its addresses.

use std::net::SocketAddr;
use std::path::PathBuf;
use support_os::paths::{SETTINGS_BYTES_MAX, read_text};
use toml::{Table, Value};

const CONFIG_VARIABLE: &str = "DRYSTONE_CONFIG";
const CONFIG_FILE: &str = "/etc/drystone/node.toml";

/// The node's file of secrets, if one of `addresses` is that of the node or of a voter that it knows.
#[allow(clippy::disallowed_methods, reason = "the library around the client, outside the seam")]
pub(crate) fn secret_file(addresses: &[SocketAddr]) -> Option<PathBuf> {
    let path = std::env::var_os(CONFIG_VARIABLE).map_or_else(|| CONFIG_FILE.into(), PathBuf::from);
    let config: Table = read_text(&path, SETTINGS_BYTES_MAX).ok()?.parse().ok()?;
    let node = config.get("node")?;

    let voters = config.get("cluster")?.get("voters")?.as_array()?;
    let known = voters.iter().filter_map(|voter| voter.get("address")).chain(node.get("control"));
    let mut known = known.filter_map(Value::as_str).filter_map(|text| text.parse().ok());
    if !known.any(|address| addresses.contains(&address)) {
        return None;
    }

    Some(PathBuf::from(node.get("data_dir")?.as_str()?).join("secret"))
}
