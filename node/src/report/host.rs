//! The sections about this host and its node. They need neither a quorum nor a key.

use super::{Content, Options, Source, json_lines};
use crate::config::{self, ClusterSection, ConfigFile, DEFAULT_BUFFER_BYTES, NodeSection};
use crate::doctor;
use admin::links::LinkRow;
use admin::scrape::{PageClient, PageError};
use std::time::Duration;
use support_os::paths::read_text;

const CONFIG_BYTES_MAX: u64 = 1 << 20;
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);
const NO_NODE: &str = "this host has no readable and valid node.toml: run the command as root on a node's host, or after `. DIR/env`";

pub(super) fn sources(options: &Options) -> Vec<Source> {
    let timeout = PAGE_TIMEOUT.min(options.timeout / 2);

    vec![
        Source::single("system", system),
        Source::single("doctor", findings),
        Source::single("node.toml", configuration),
        Source::single("this node's health", move || health(timeout)),
        Source::single("this node's links", move || links(timeout)),
        Source::single("this node's metrics", move || metrics(timeout)),
    ]
}

fn system() -> Content {
    let field = |file: &str, name: &str| {
        let text = std::fs::read_to_string(file).unwrap_or_default();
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
    let text = read_text(&path, CONFIG_BYTES_MAX)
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

/// The address of the node's pages, and a client with its token.
fn own_pages() -> Result<(std::net::SocketAddr, PageClient), String> {
    let config =
        ConfigFile::read(&config::default_path()).and_then(ConfigFile::resolve).map_err(|_| NO_NODE)?;
    let address = match config.http.port() {
        0 => {
            return Err(
                "the kernel has chosen the port of its pages, which only the cluster knows".to_owned()
            );
        }
        _ => config.http,
    };
    Ok((address, PageClient::new(config::local_token().as_ref(), Some(config.cluster))))
}

fn own_page(path: &str, timeout: Duration) -> Result<String, String> {
    let (address, client) = own_pages()?;
    client
        .page(address, path, timeout)
        .map_err(|error: PageError| format!("cannot read http://{address}{path}: {error}"))
}

/// A node that does not serve answers with an error code, and says what it waits for.
fn health(timeout: Duration) -> Content {
    let (address, client) = own_pages()?;
    let answer = client.get(address, "/healthz", timeout);
    let answer = answer.map_err(|error| format!("cannot read http://{address}/healthz: {error}"))?;
    Ok(vec![format!("{} {}", answer.code, answer.body.trim())])
}

fn links(timeout: Duration) -> Content {
    let rows: Vec<LinkRow> =
        serde_json::from_str(&own_page("/links", timeout)?).map_err(|error| error.to_string())?;
    json_lines(rows.iter().filter(|row| row.outgoing))
}

fn metrics(timeout: Duration) -> Content {
    let page = own_page("/metrics", timeout)?;
    Ok(page.lines().filter(|line| line.starts_with("drystone_")).map(str::to_owned).collect())
}
