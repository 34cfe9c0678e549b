//! Recognises the cluster of this host's node, so that nobody else can pose as an open cluster at its addresses.

use crate::KeySource;
use std::net::SocketAddr;
use std::path::PathBuf;
use support_os::paths::{SETTINGS_BYTES_MAX, read_text};
use toml::{Table, Value};

const CONFIG_VARIABLE: &str = "DRYSTONE_CONFIG";
const CONFIG_FILE: &str = "/etc/drystone/node.toml";

/// What a client learns from the configuration of this host's node.
#[derive(Debug)]
pub struct OwnNode {
    /// The control addresses of the node and of the voters that it knows.
    pub contacts: Vec<SocketAddr>,
    data_dir: Option<PathBuf>,
}

impl OwnNode {
    /// `None` if this host has no node, or its configuration cannot be read.
    #[allow(clippy::disallowed_methods, reason = "the library around the client, outside the seam")]
    pub fn read() -> Option<Self> {
        let path = std::env::var_os(CONFIG_VARIABLE).map_or_else(|| CONFIG_FILE.into(), PathBuf::from);
        let config: Table = read_text(&path, SETTINGS_BYTES_MAX).ok()?.parse().ok()?;
        let node = config.get("node")?;

        let voters = config.get("cluster")?.get("voters")?.as_array()?;
        let voters = voters.iter().filter_map(|voter| voter.get("address"));
        let texts = node.get("control").into_iter().chain(voters).filter_map(Value::as_str);
        let mut contacts = Vec::new();
        for address in texts.filter_map(|text| text.parse::<SocketAddr>().ok()) {
            if address.port() != 0 && !contacts.contains(&address) {
                contacts.push(address);
            }
        }

        let data_dir = node.get("data_dir").and_then(Value::as_str).map(PathBuf::from);
        Some(Self { contacts, data_dir })
    }

    /// The node's secret, if one of `addresses` is among its contacts.
    pub fn key_for(&self, addresses: &[SocketAddr]) -> Option<KeySource> {
        if !self.contacts.iter().any(|contact| addresses.contains(contact)) {
            return None;
        }

        Some(KeySource::own_node(self.data_dir.as_ref()?.join("secret")))
    }
}
