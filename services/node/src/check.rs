//! Whether a configuration fits this host. Nothing here changes anything, and the node may be running.

use crate::config::{
    self, ConfigError, ConfigFile, DEFAULT_CONTROL_PORT, DEFAULT_DATA_PORT, DEFAULT_HTTP_PORT, NodeConfig,
};
use crate::disks::pairs::{self, Search};
use crate::error::DiskProblem;
use crate::{Error, disks};
use admin_cluster::scrape::PageClient;
use admin_reports::health::probes::{probe_all, wait_reason};
use net_rdma::Plan;
use reactor::backend::{Backend, allowed_cpus};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::PathBuf;

/// Everything that would keep the node from serving with all its disks.
pub fn all(config: &NodeConfig) -> Vec<Error> {
    let mut found: Vec<Error> = host(config).err().into_iter().collect();
    found.extend(distinct(&config.disks).err().map(Error::from));
    found.extend(config.metrics_token().err().map(Error::from));
    let mut seen = Vec::new();
    for path in &config.disks {
        let mut check = || {
            config::check_tilde("node.disks", path)?;
            let disk = disks::peek(path)?;
            disks::check_owner(path, &disk, config.cluster, config.id)?;
            if let Some(fast) = &disk.fast {
                pairs::find(path, fast, &[], Search::Everywhere)?;
            }
            let is_copy =
                |(uuid, other): &&(_, PathBuf)| *uuid == disk.disk && !config::is_same_path(other, path);
            if let Some((_, other)) = seen.iter().find(is_copy) {
                return Err(disks::problem(path, DiskProblem::Twice { other: other.clone() }));
            }
            seen.push((disk.disk, path.clone()));
            Ok(())
        };
        found.extend(check().err());
    }
    found
}

/// All but the disks.
pub fn host(config: &NodeConfig) -> Result<(), Error> {
    kernel(config)?;
    cpus(config.cpus.iter().flatten().copied())?;
    crate::cluster_network::find(config)?;
    lacking_address(config)
        .map_or(Ok(()), |why| Err(Error::cannot_run(config.id, format!("it would be {why}"))))
}

/// The backend that the node gets, and the RDMA device if one is demanded.
pub(crate) fn kernel(config: &NodeConfig) -> Result<Backend, Error> {
    let failed = |why: String| Error::cannot_run(config.id, why);
    let backend = Backend::detect().map_err(|error| failed(error.to_string()))?;
    network(config).check().map_err(|error| failed(error.to_string()))?;
    Ok(backend)
}

/// Tries each: an isolated CPU is not among the allowed ones, and can be used all the same.
pub(crate) fn cpus(mut named: impl Iterator<Item = u16>) -> Result<(), ConfigError> {
    let Ok(before) = sched_getaffinity(None) else { return Ok(()) };
    let is_usable = |cpu: usize| {
        let mut only = CpuSet::new();
        only.set(cpu);
        sched_setaffinity(None, &only).and_then(|()| sched_setaffinity(None, &before)).is_ok()
    };
    let Some(cpu) = named.find(|cpu| usize::from(*cpu) >= CpuSet::MAX_CPU || !is_usable(usize::from(*cpu)))
    else {
        return Ok(());
    };
    let allowed = meta::txn::some_of(&allowed_cpus());
    Err(config::bad(
        "node.cpus",
        format!("names CPU {cpu}, which this host lacks or this process may not use: there are {allowed}"),
    ))
}

/// Refuses two names of one disk.
pub fn distinct(disks: &[PathBuf]) -> Result<(), ConfigError> {
    for (at, disk) in disks.iter().enumerate() {
        if let Some(earlier) = disks.iter().take(at).find(|earlier| config::is_same_path(earlier, disk)) {
            return Err(config::bad(
                "node.disks",
                format!("names one disk twice, as {} and as {}", earlier.display(), disk.display()),
            ));
        }
    }
    Ok(())
}

/// Names an address of the node that the host does not have.
pub fn lacking_address(config: &NodeConfig) -> Option<String> {
    let lacks = |ip: &_| {
        UdpSocket::bind(SocketAddr::new(*ip, 0))
            .is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
    };
    let ip = [config.control.ip(), config.data.ip()].into_iter().find(lacks)?;
    Some(format!("waiting for the address {ip}, which this host does not have (see `ip address`)"))
}

/// Fails if something listens there.
#[allow(clippy::disallowed_methods, reason = "the process around the cores, outside the seam")]
pub fn port(address: SocketAddr) -> io::Result<()> {
    TcpListener::bind(address).err().filter(|error| error.kind() == ErrorKind::AddrInUse).map_or(Ok(()), Err)
}

/// Where the data cores listen. The default ports are fixed, so that a firewall can be opened for them; nodes that share an IP
/// address cannot all have them.
pub(crate) fn data_address(config: &NodeConfig, cores: u16) -> SocketAddr {
    if !config.data_by_default || config.control.port() != DEFAULT_CONTROL_PORT {
        return config.data;
    }
    let is_taken = |address: &SocketAddr| {
        config.voters.iter().any(|voter| voter.address == *address) || port(*address).is_err()
    };
    let Some(taken) = config.data_addresses(DEFAULT_DATA_PORT).take(cores.into()).find(is_taken) else {
        return SocketAddr::new(config.data.ip(), DEFAULT_DATA_PORT);
    };
    tracing::warn!(
        "{taken} is taken, so the kernel chooses the data ports: behind a firewall, set node.data"
    );
    config.data
}

/// Why the nodes at these control addresses do not answer.
pub fn why_silent(contacts: &[SocketAddr]) -> Vec<String> {
    let local = ConfigFile::read(&config::default_path()).and_then(ConfigFile::resolve).ok();
    let token = crate::secrets::local_token();
    probe_all(contacts, |control| {
        let is_own = |local: &&NodeConfig| {
            local.control == *control || local.voters.iter().any(|voter| voter.address == *control)
        };
        let reader =
            PageClient::new(token.as_ref(), local.as_ref().filter(is_own).map(|local| local.cluster));
        let why = match local.as_ref().filter(|local| local.control == *control) {
            Some(local) => lacking_address(local).or_else(|| wait_reason(&reader, local.http)),
            None if control.port() == DEFAULT_CONTROL_PORT => {
                wait_reason(&reader, SocketAddr::new(control.ip(), DEFAULT_HTTP_PORT))
            }
            None => None,
        };
        why.map(|why| format!("the node at {control} is {why}")).into_iter().collect()
    })
}

/// How this node's data travels.
pub(crate) fn network(config: &NodeConfig) -> Plan {
    Plan { choice: config.transport, settings: config.rdma.clone(), address: Some(config.data.ip()) }
}
