//! From flags, and from what the host knows of itself, to the text of its configuration.

use super::refused;
use crate::config::edit::Document;
use crate::config::{self, DEFAULT_CONTROL_PORT, DEFAULT_DATA_PORT, DEFAULT_HTTP_PORT, Voter};
use crate::error::DiskProblem;
use crate::systemd::output_of;
use crate::{Error, check, disks};
use meta::txn::join::HostIdentity;
use meta::txn::some_of;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use support_os::paths::absolute;
use wire::{ClusterId, NodeId};

const DEFAULT_DATA_DIR: &str = "/var/lib/drystone";
/// Keys of `[node]` that have flags of their own.
const OWN_KEYS: [&str; 7] = ["id", "host", "control", "data", "http", "data_dir", "disks"];

/// How a host is to be set up. What is not given has its default, or stays as it is.
#[derive(Debug, Default)]
pub struct Options {
    /// Blank disks to use.
    pub disks: Vec<PathBuf>,
    /// The host's address in the storage network.
    pub address: Option<IpAddr>,
    /// The network for replication and recovery.
    pub cluster_network: Option<placement::files::Network>,
    /// Its name as a failure domain.
    pub host: Option<String>,
    /// Its rack, room and site; an empty label removes that of its level.
    pub labels: placement::layout::Location,
    /// Its node's number.
    pub id: Option<NodeId>,
    /// Slices of each new disk.
    pub slices: Option<u32>,
    /// The SSD in front of each new disk.
    pub fast: Option<crate::disks::pairs::FastOptions>,
    /// Port for metadata.
    pub control_port: Option<u16>,
    /// First port for data.
    pub data_port: Option<u16>,
    /// Port for metrics.
    pub http_port: Option<u16>,
    /// Further keys of `[node]`, as TOML. They replace all further keys that the file has.
    pub set: Vec<String>,
    /// Directory of the node's own files.
    pub data_dir: Option<PathBuf>,
    /// The file to write.
    pub config: Option<PathBuf>,
    /// Destroy what is on the disks, unless they are this node's own.
    pub force: bool,
    /// Do not enable and start the systemd unit.
    pub no_start: bool,
    /// Do not wait until the node serves.
    pub no_wait: bool,
    /// Only the plan is wanted.
    pub dry_run: bool,
}

/// The address from which the kernel would send to a peer. Nothing is sent.
fn address_towards(peer: SocketAddr) -> Result<IpAddr, Error> {
    let any: IpAddr =
        if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let local =
        UdpSocket::bind((any, 0)).and_then(|socket| socket.connect(peer).and_then(|()| socket.local_addr()));
    local
        .map(|local| local.ip())
        .map_err(|error| refused(format!("it has no route to the voter at {peer}: {error}")))
}

/// The host's only address. Among several none is guessed: the storage network is seldom the one with the default route.
fn only_address() -> Result<IpAddr, Error> {
    let listed = output_of("hostname", &["--all-ip-addresses"]).unwrap_or_default();
    let all: Vec<IpAddr> = listed.split_whitespace().filter_map(|word| word.parse().ok()).collect();
    let ipv4: Vec<IpAddr> = all.iter().copied().filter(IpAddr::is_ipv4).collect();
    match (all.as_slice(), ipv4.as_slice()) {
        ([only], _) | (_, [only]) => Ok(*only),
        _ => Err(refused(format!(
            "say with --address where other hosts reach it. Its addresses: {}",
            some_of(&all)
        ))),
    }
}

/// Whether a disk was retired under this path, and no other has taken its place.
fn is_retired(document: &Document, path: &Path) -> bool {
    let retired = document.retired_at(path);
    if retired.is_empty() {
        return false;
    }

    match disks::peek(path) {
        Ok(found) => retired.contains(&found.disk),
        Err(Error::Disk { problem: DiskProblem::Blank, .. }) => false,
        // It is dead, gone, or put to another use.
        Err(_) => true,
    }
}

impl Options {
    pub(super) fn file(&self) -> PathBuf {
        self.config.clone().unwrap_or_else(config::default_path)
    }

    /// Where `create` keeps the new cluster's identity until the host is ready.
    pub(super) fn pending_file(&self) -> PathBuf {
        self.file().with_extension("creating")
    }

    /// The `data_dir` of a new node.
    pub(super) fn directory(&self) -> PathBuf {
        self.data_dir.clone().unwrap_or_else(|| DEFAULT_DATA_DIR.into())
    }

    pub(super) fn waits(&self) -> bool {
        !self.no_start && !self.no_wait
    }

    pub(super) fn identity(&self, peer: Option<SocketAddr>) -> Result<HostIdentity, Error> {
        let ip = self.address.map_or_else(|| peer.map_or_else(only_address, address_towards), Ok)?;
        let control = SocketAddr::new(ip, self.control_port.unwrap_or(DEFAULT_CONTROL_PORT));
        Ok(HostIdentity { host: self.host.clone().map_or_else(config::host_name, Ok)?, control })
    }

    /// The configuration of a new node.
    pub(super) fn draft(
        &self,
        cluster: ClusterId,
        node: NodeId,
        who: &HostIdentity,
        voters: &[Voter],
    ) -> Result<Document, Error> {
        let dir = self.directory();
        config::check_tilde("--data-dir", &dir)?;
        let text = format!(
            "# `drystone node --print-config-reference` explains every key.\n\n[cluster]\nid = \"{cluster}\"\n\n[node]\nid = {node}\n"
        );
        let mut document = Document::parse(&text, &self.file())?;
        document.set_voters(voters);
        document.set("node", "host", &who.host);
        for (key, port) in
            [("control", who.control.port()), ("data", DEFAULT_DATA_PORT), ("http", DEFAULT_HTTP_PORT)]
        {
            document.set("node", key, SocketAddr::new(who.control.ip(), port).to_string());
        }
        document.set("node", "data_dir", absolute(&dir)?.display().to_string());
        self.apply(&mut document)?;
        Ok(document)
    }

    /// Changes what the flags name.
    pub fn apply(&self, document: &mut Document) -> Result<(), Error> {
        let mut now = document.values()?.resolve()?;
        let dir = self.data_dir.as_deref().map(absolute).transpose()?;
        if self.id.is_some_and(|id| id != now.id)
            || dir.is_some_and(|dir| !config::is_same_path(&dir, &now.data_dir))
        {
            return Err(refused(format!(
                "it is node {} with its files in {}: neither can be changed",
                now.id,
                now.data_dir.display()
            )));
        }
        if let Some(host) = self.host.as_ref().filter(|host| **host != now.host) {
            document.set("node", "host", host);
        }
        // A listener in another network than the control core's stays there.
        let ip = |old: SocketAddr| self.address.filter(|_| old.ip() == now.control.ip()).unwrap_or(old.ip());
        let moved = |old: SocketAddr, port: Option<u16>| {
            Some(SocketAddr::new(ip(old), port.unwrap_or(old.port()))).filter(|new| *new != old)
        };
        let control = moved(now.control, self.control_port);
        let data =
            moved(now.data, self.data_port).filter(|_| !now.data_by_default || self.data_port.is_some());
        for (key, new) in [("control", control), ("data", data), ("http", moved(now.http, self.http_port))] {
            new.into_iter().for_each(|new| document.set("node", key, new.to_string()));
        }
        if let Some((control, own)) = control.zip(now.voters.iter_mut().find(|voter| voter.node == now.id)) {
            own.address = control;
            document.set_voters(&now.voters);
        }
        check::distinct(&self.disks)?;
        for disk in &self.disks {
            config::check_tilde("--disk", disk)?;
            let disk = absolute(disk)?;
            if !is_retired(document, &disk) {
                document.swap_disk(None, Some(&disk));
            }
        }
        if !self.set.is_empty() {
            self.set_further_keys(document)?;
        }
        if let Some(network) = self.cluster_network {
            document.set("node", "cluster_network", network.to_string());
        }
        Ok(document.follow_voters()?)
    }

    fn set_further_keys(&self, document: &mut Document) -> Result<(), Error> {
        let mut given =
            Document::parse(&format!("[node]\n{}", self.set.join("\n")), "text of --set".as_ref())?;
        let (Some(given), Some(node)) = (given.table("node"), document.table("node")) else { return Ok(()) };
        if let Some(key) = OWN_KEYS.iter().find(|key| given.contains_key(key)) {
            return Err(refused(format!("node.{key} has a flag of its own, and is not for --set")));
        }
        let keys: Vec<String> = node.iter().map(|(key, _)| key.to_owned()).collect();
        let has_flag =
            |key: &str| OWN_KEYS.contains(&key) || key == "cluster_network" && self.cluster_network.is_some();
        for key in keys.iter().filter(|key| !has_flag(key) && !given.contains_key(key)) {
            node.remove(key);
        }
        for (key, value) in given.iter().filter_map(|(key, item)| Some((key, item.as_value()?))) {
            document.set("node", key, value.clone());
        }
        Ok(())
    }
}
