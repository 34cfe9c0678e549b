//! The sections about this host and its node. They need neither a quorum nor a key, unless the kernel has chosen the node's port.

use super::{Content, Options, Source, json_lines};
use crate::config::{self, ClusterSection, ConfigFile, DEFAULT_BUFFER_BYTES, NodeSection};
use crate::doctor;
use admin_cluster::cluster::Contact;
use admin_cluster::scrape::{PageClient, PageError};
use admin_reports::links::LinkRow;
use placement::{Node, key};
use std::net::SocketAddr;
use std::time::Duration;
use support_os::paths::{read_system_text, read_text};
use wire::NodeId;

const PAGE_TIMEOUT: Duration = Duration::from_secs(5);
const NO_NODE: &str = "this host has no readable and valid node.toml: run the command as root on a node's host, or after `. DIR/env`";

pub(super) fn sources(options: &Options) -> Vec<Source> {
    let pages = OwnPages { contact: options.contact.clone(), timeout: PAGE_TIMEOUT.min(options.timeout / 2) };
    let from_pages = |title: &str, read: fn(&OwnPages) -> Content| {
        let pages = pages.clone();
        Source::single(title, move || read(&pages))
    };

    vec![
        Source::single("system", system),
        Source::single("doctor", findings),
        Source::single("node.toml", configuration),
        from_pages("this node's health", health),
        from_pages("this node's links", links),
        from_pages("this node's metrics", metrics),
    ]
}

fn system() -> Content {
    let field = |file: &str, name: &str| {
        let text = read_system_text(file).unwrap_or_default();
        let value = text.lines().find_map(|line| line.strip_prefix(name)).unwrap_or("unknown");
        value.trim_matches([' ', '\t', ':', '"']).to_owned()
    };

    Ok(vec![
        format!("system   {}", field("/etc/os-release", "PRETTY_NAME=")),
        format!("kernel   {} on {}", field("/proc/sys/kernel/osrelease", ""), std::env::consts::ARCH),
        format!("cpu      {}", field("/proc/cpuinfo", "model name")),
        format!(
            "memory   {}, {} available",
            field("/proc/meminfo", "MemTotal"),
            field("/proc/meminfo", "MemAvailable")
        ),
        format!("load     {}", field("/proc/loadavg", "")),
    ])
}

fn findings() -> Content {
    json_lines(doctor::this_host(None, None, DEFAULT_BUFFER_BYTES).map_err(|error| error.to_string())?)
}

/// Only the keys that a node knows. Comments and other keys could hold anything.
fn configuration() -> Content {
    let path = config::default_path();
    let text = read_text(&path, support_os::paths::SETTINGS_BYTES_MAX)
        .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    // The parser's own rendering quotes the line.
    let file: toml::Table =
        text.parse().map_err(|error: toml::de::Error| format!("it is not TOML: {}", error.message()))?;

    let mut lines = Vec::new();
    for (table, keys) in [("cluster", ClusterSection::KEYS), ("node", NodeSection::KEYS)] {
        for key in keys.iter().map(|known| known.key) {
            if let Some(value) = file.get(table).and_then(|table| table.get(key)) {
                lines.push(format!("{table}.{key} = {value}"));
            }
        }
    }
    Ok(lines)
}

/// The HTTP pages of this host's node.
#[derive(Clone)]
struct OwnPages {
    contact: Contact,
    timeout: Duration,
}

impl OwnPages {
    /// Their address, and a client with the node's token.
    fn find(&self) -> Result<(SocketAddr, PageClient), String> {
        let config =
            ConfigFile::read(&config::default_path()).and_then(ConfigFile::resolve).map_err(|_| NO_NODE)?;
        let address = match config.http.port() {
            0 => self
                .registered_address(config.id)
                .map_err(|error| format!("only the cluster knows the port of its pages: {error}"))?,
            _ => config.http,
        };

        Ok((address, PageClient::new(crate::secrets::local_token().as_ref(), Some(config.cluster))))
    }

    fn registered_address(&self, id: NodeId) -> Result<SocketAddr, admin_cluster::Error> {
        let mut cluster = super::connect(&self.contact, self.timeout)?;
        let record = cluster.get::<Node>(&key::node(id))?;
        record.and_then(|(node, _)| node.http).ok_or_else(|| admin_cluster::Error::not_found("node", id))
    }

    fn read(&self, path: &str) -> Result<String, String> {
        let (address, client) = self.find()?;
        client
            .page(address, path, self.timeout)
            .map_err(|error: PageError| format!("cannot read http://{address}{path}: {error}"))
    }
}

/// A node that does not serve answers with an error code, and says what it waits for.
fn health(pages: &OwnPages) -> Content {
    let (address, client) = pages.find()?;
    let answer = client.get(address, "/healthz", pages.timeout);
    let answer = answer.map_err(|error| format!("cannot read http://{address}/healthz: {error}"))?;
    Ok(vec![format!("{} {}", answer.code, answer.body.trim())])
}

fn links(pages: &OwnPages) -> Content {
    let rows: Vec<LinkRow> =
        serde_json::from_str(&pages.read("/links")?).map_err(|error| error.to_string())?;
    json_lines(rows.iter().filter(|row| row.outgoing))
}

fn metrics(pages: &OwnPages) -> Content {
    let page = pages.read("/metrics")?;
    Ok(page.lines().filter(|line| line.starts_with("drystone_")).map(str::to_owned).collect())
}
