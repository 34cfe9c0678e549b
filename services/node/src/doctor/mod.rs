//! Is this host set up for Drystone and for RDMA? Each check reads what the kernel shows in `/proc` and `/sys` and
//! says what it found; nothing is changed.
//!
//! A check is a function of a `Host`: a directory that is `/` but in tests, and what cannot be read from files.
//! `kernel`, `io_uring`, `memory`, `layout`, `drives`, `dma` and `cards` are about every node,
//! `attach` about hosts that use images, `rdma` about hosts with a
//! device for it, which it describes.

mod attach;
mod cards;
mod dma;
mod drives;
mod io_uring;
mod kernel;
mod layout;
mod memory;
mod network;
mod rdma;
#[cfg(test)]
mod tree;

use crate::config::{self, ConfigFile, DEFAULT_BUFFER_BYTES, host_allows_locking};
use crate::layout::{CoreSettings, Drive, Layout, Processors};
use crate::systemd;
use admin_cluster::Failure;
use admin_cluster::units::ByteSize;
use reactor::backend::{Backend, CoreError, open_files, probe_block_commands, probe_io_uring};
use rustix::fs::{Access, access};
use serde::Serialize;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use support_os::kernel::read_trimmed;

/// Entries of one directory that are looked at: more than any host has devices, fewer than would take a second.
const ENTRIES_MAX: usize = 4096;

/// The check whose notes matter when a host is set up, too.
pub(crate) const TIME_SERVICE: &str = "time service";

/// How bad it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum FindingLevel {
    /// As it should be.
    Ok,
    /// It works, and could be better; or a person has to look.
    Note,
    /// It does not work, or not as this host is meant to.
    Problem,
}

/// What a check found.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Finding {
    /// What was looked at.
    pub check: &'static str,
    /// How bad it is.
    pub verdict: FindingLevel,
    /// What there is.
    pub found: String,
    /// Why that matters; nothing where all is well.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub why: Option<&'static str>,
    /// What to do about it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
}

impl Finding {
    fn ok(check: &'static str, found: impl Into<String>) -> Self {
        Self { check, verdict: FindingLevel::Ok, found: found.into(), why: None, fix: None }
    }

    fn note(
        check: &'static str,
        found: impl Into<String>,
        why: &'static str,
        fix: impl Into<String>,
    ) -> Self {
        Self {
            check,
            verdict: FindingLevel::Note,
            found: found.into(),
            why: Some(why),
            fix: Some(fix.into()),
        }
    }

    fn problem(
        check: &'static str,
        found: impl Into<String>,
        why: &'static str,
        fix: impl Into<String>,
    ) -> Self {
        Self { verdict: FindingLevel::Problem, ..Self::note(check, found, why, fix) }
    }
}

/// The host that is looked at.
#[derive(Clone, Debug)]
pub struct Host {
    /// Where `/proc`, `/sys`, `/dev`, `/etc` and `/usr` are.
    pub root: PathBuf,
    /// Memory that a process may lock; `None`: any amount.
    pub memlock: Option<u64>,
    /// Files that the node may open.
    pub open_files: usize,
    /// The CPUs that the node may use.
    pub processors: Processors,
    /// The drives that it will have.
    pub drives: Vec<Drive>,
    /// Data cores that the node will have.
    pub layout: Layout,
    /// Buffers of each.
    pub buffer_bytes: u64,
    /// `node.memory`, if it is set.
    pub memory: Option<u64>,
    /// What systemd lets the node's service have, if that is limited.
    pub memory_max: Option<u64>,
    /// The `AmbientCapabilities` of the node's service, if that is installed.
    pub capabilities: Option<String>,
    /// The node's disks.
    pub disks: Vec<PathBuf>,
    /// Whether this program can use RDMA at all.
    pub rdma_built: bool,
    /// Whether this user may read and write a file.
    pub may_use: fn(&Path) -> bool,
    /// The backend that the environment demands.
    pub demanded_backend: fn() -> Result<Option<Backend>, CoreError>,
    /// Asks the kernel for a ring with all that a core uses.
    pub probe_io_uring: fn() -> Result<(), CoreError>,
    /// Asks the kernel whether it takes commands for this block device through io_uring.
    pub probe_block_commands: fn(&Path) -> io::Result<bool>,
    /// What `ethtool -S` prints for a network card.
    pub card_statistics: fn(&str) -> Option<String>,
}

impl Host {
    fn path(&self, path: &str) -> PathBuf {
        self.root.join(path)
    }

    /// A file's text, without the newline; nothing where it cannot be read.
    fn text(&self, path: &str) -> Option<String> {
        read_trimmed(&self.root, path)
    }

    fn exists(&self, path: &str) -> bool {
        self.path(path).exists()
    }

    /// The network interfaces that are up and have a device of their own.
    fn cards(&self) -> Vec<String> {
        let is_up =
            |name: &str| self.text(&format!("sys/class/net/{name}/operstate")).as_deref() == Some("up");
        self.names("sys/class/net")
            .into_iter()
            .filter(|name| is_up(name) && self.card_device(name).exists())
            .collect()
    }

    fn card_device(&self, card: &str) -> PathBuf {
        self.path(&format!("sys/class/net/{card}/device"))
    }

    /// The names in a directory, in order; none where there is no such directory.
    fn names(&self, path: &str) -> Vec<String> {
        let entries = std::fs::read_dir(self.path(path)).into_iter().flatten().take(ENTRIES_MAX);
        let mut names: Vec<String> =
            entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok()).collect();
        names.sort();
        names
    }
}

/// Everything that is looked at.
pub fn examine(host: &Host) -> Vec<Finding> {
    let devices = rdma::devices(host);
    let mut findings = vec![
        kernel::version(host),
        io_uring::examine(host),
        kernel::memlock(host, !devices.is_empty(), drives::any_polls(host)),
        kernel::open_files(host),
        layout::cores(host),
        layout::numa(host),
        kernel::governor(host),
        kernel::clock(host),
        kernel::time_service(host),
        drives::poll_queues(host),
        drives::discards(host),
        drives::leftovers(host),
        dma::iommu(host),
    ];
    findings.extend(drives::health_log(host));
    findings.extend(dma::largest_transfer(host));
    findings.extend(memory::examine(host));
    findings.extend(attach::examine(host));
    findings.extend(network::mtu(host));
    findings.extend(cards::examine(host));
    findings.extend(rdma::examine(host, &devices));
    findings
}

/// All findings of this host and its node. `cores`, and `buffers` unless that is the default, count before the configuration.
pub fn this_host(
    file: Option<&Path>,
    cores: Option<u16>,
    buffers: ByteSize,
) -> Result<Vec<Finding>, crate::Error> {
    let node = match file {
        Some(path) => ConfigFile::read(path)?.node,
        // Whoever asks may not be allowed to read it, and much can be said without.
        None => ConfigFile::read(&config::default_path()).unwrap_or_default().node,
    };
    let buffers = node.buffer_bytes.filter(|_| buffers == DEFAULT_BUFFER_BYTES).unwrap_or(buffers);
    let settings = CoreSettings { cores: cores.or(node.cores), cpus: node.cpus.as_deref() };
    let host = host(settings, buffers.0, node.disks.unwrap_or_default());
    let mut findings = examine(&Host { memory: node.memory.map(|size| size.0), ..host });
    findings.extend(config::find(file).iter().flat_map(|path| configuration(path)));
    Ok(findings)
}

/// Whether the node's configuration fits this host.
fn configuration(path: &Path) -> Vec<Finding> {
    const CHECK: &str = "configuration";
    let errors = match ConfigFile::load(path, ConfigFile::default()) {
        Ok(config) => crate::check::all(&config),
        Err(error) => vec![error.into()],
    };
    // Notes, as the node's flags may complete the file, and this user may not be the node's.
    let note = |error: &crate::Error| {
        let fix = error.hint().unwrap_or_else(|| format!("see {}", path.display()));
        Finding::note(
            CHECK,
            error.to_string().replace('\n', " "),
            "the node does not serve with all its disks",
            fix,
        )
    };
    if errors.is_empty() {
        vec![Finding::ok(CHECK, path.display().to_string())]
    } else {
        errors.iter().map(note).collect()
    }
}

/// The findings that are problems.
pub fn problems(findings: &[Finding]) -> usize {
    findings.iter().filter(|finding| finding.verdict == FindingLevel::Problem).count()
}

/// This host, for a node like that.
pub fn host(settings: CoreSettings<'_>, buffer_bytes: u64, disks: Vec<PathBuf>) -> Host {
    let processors = layout::within_unit(Processors::of_this_process(), systemd::property);
    let drives: Vec<Drive> = disks.iter().map(|disk| Drive::peek(disk)).collect();

    // A host that names no disks yet is judged with all the cores that it asks for.
    let future = [Drive { slices: config::CORES_MAX.into(), ..Drive::UNKNOWN }];
    let layout = Layout::plan(settings, &processors, if drives.is_empty() { &future } else { &drives });

    Host {
        root: "/".into(),
        memlock: systemd::property("LimitMEMLOCK")
            .map_or_else(host_allows_locking, |limit| limit.parse().ok()),
        open_files: systemd::property("LimitNOFILE")
            .map_or_else(open_files::limit, |limit| limit.parse().unwrap_or(open_files::WANTED_LIMIT)),
        processors,
        drives,
        layout,
        buffer_bytes,
        memory: None,
        memory_max: systemd::property("MemoryMax").and_then(|limit| limit.parse().ok()),
        capabilities: systemd::property("AmbientCapabilities"),
        disks,
        rdma_built: cfg!(feature = "rdma"),
        may_use,
        demanded_backend: Backend::demanded,
        probe_io_uring,
        probe_block_commands: probe_device,
        card_statistics: |card| systemd::output_of("ethtool", &["-S", card]).ok(),
    }
}

#[allow(clippy::disallowed_methods, reason = "a device file, from which nothing is read")]
fn probe_device(device: &Path) -> io::Result<bool> {
    probe_block_commands(File::open(device)?.as_fd())
}

fn may_use(path: &Path) -> bool {
    access(path, Access::READ_OK | Access::WRITE_OK).is_ok()
}

#[cfg(test)]
mod tests {
    use super::tree::Tree;
    use super::*;

    #[test]
    fn a_host_of_which_nothing_is_known_has_findings_and_no_panic() {
        let tree = Tree::new();
        let findings = examine(&tree.host());
        assert!(findings.len() >= 7, "{findings:?}");
        // Without RDMA devices that is not a problem.
        assert_eq!(problems(&findings), 0, "{findings:?}");
    }

    #[test]
    fn this_very_host_can_be_examined() {
        let host = Host { root: "/".into(), ..Tree::new().host() };
        assert!(!examine(&host).is_empty());
    }
}
