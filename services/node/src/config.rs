//! A node's configuration: one TOML file, or the same values as flags of `drystone node`.
//!
//! Two tables keep apart what must be equal on every node (`[cluster]`) and what belongs to this process
//! alone (`[node]`). Each key is documented exactly once, here, at the field that receives it; the
//! `section!` macro keeps that text, and `docs/reference/config.md` is printed from it (`reference`). Unknown keys
//! are refused: a misspelt key that is silently ignored is the worst kind of setting.

pub mod edit;
mod texts;

pub use self::texts::{reference, starter};
pub use crate::error::ConfigError;
pub use admin_cluster::cluster::{DEFAULT_CONTROL_PORT, ip_address};

use self::texts::text_of;
use admin_cluster::scrape;
use admin_cluster::units::ByteSize;
use engine_store::DefragOptions;
use net_rdma::{Choice, ChoiceError};
use placement::files::Network;
use serde::{Deserialize, Serialize};
use std::convert::identity;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use support_os::addresses::host_bits;
use support_os::paths::{SETTINGS_BYTES_MAX, into_text, read_bytes, read_system_text};
use wire::pages::BearerToken;
use wire::{ClusterId, NodeId};

/// Port of the first data core when the configuration names none.
pub const DEFAULT_DATA_PORT: u16 = 7710;
/// What the default data ports step over: the metrics of node, attach and services, the API, and the leaders of volumes.
const SERVICE_PORTS: std::ops::Range<u16> = DEFAULT_HTTP_PORT..7900;
/// Port of the metrics page when the configuration names none.
pub use admin_cluster::cluster::DEFAULT_HTTP_PORT;
/// Registered buffers of one data core: a client connection at full depth needs about 16 MiB, recovery
/// as much again.
pub const DEFAULT_BUFFER_BYTES: ByteSize = ByteSize(64 << 20);
/// How long a loop polls after its last completion before it sleeps, microseconds.
pub const DEFAULT_SPIN_US: u32 = 50;
/// Smallest and largest buffer memory of one core that makes sense.
pub const BUFFER_BYTES_RANGE: std::ops::RangeInclusive<u64> = 8 << 20..=64 << 30;
/// Smallest and largest metadata region.
pub const META_BYTES_RANGE: std::ops::RangeInclusive<u64> = consensus::bounds::REGION_BYTES_MIN..=64 << 30;
/// Slowest and fastest scrubs: slower ones would not get through a disk in its life.
pub const SCRUB_RATE_RANGE: std::ops::RangeInclusive<u64> = 1 << 20..=64 << 30;
/// Shortest and longest time until a hanging disk is given up, in seconds: it is looked at once per second, and
/// a healthy drive may pause for one.
pub const DISK_TIMEOUT_RANGE: std::ops::RangeInclusive<u64> = 2..=600;
/// Longest time until an idle disk is asked whether it is there, in seconds: a day. 0: never.
pub const DISK_PROBE_RANGE: std::ops::RangeInclusive<u64> = 0..=86_400;
const DEFRAG_AFTER_RANGE: std::ops::RangeInclusive<u64> = 1..=86_400;
const DEFRAG_PERCENT_RANGE: std::ops::RangeInclusive<u64> = 0..=1_000;
/// Data cores of one node: core numbers are 16 bits, and no machine here has more CPUs than this.
pub const CORES_MAX: u16 = 1024;

/// The configuration of this host's node: `DRYSTONE_CONFIG`, or `/etc/drystone/node.toml`.
pub fn default_path() -> PathBuf {
    std::env::var_os("DRYSTONE_CONFIG").map_or_else(|| "/etc/drystone/node.toml".into(), PathBuf::from)
}

/// The file that a flag names, or else the default one if it exists.
pub fn find(given: Option<&Path>) -> Option<PathBuf> {
    given.map(Path::to_path_buf).or_else(|| Some(default_path()).filter(|path| path.exists()))
}

/// Parses `IP:PORT`. Nodes take no host names: the name server may be a guest on this very cluster.
pub fn socket_address(text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|_| match text.parse::<IpAddr>() {
        Ok(ip) => {
            format!("'{text}' lacks a port: write it like {}", SocketAddr::new(ip, DEFAULT_CONTROL_PORT))
        }
        Err(_) => match ip_address(text.rsplit_once(':').map_or(text, |(host, _)| host)) {
            Err(why) => why,
            Ok(_) => format!("'{text}' is not an IP:PORT address, like 10.0.0.1:7700 or [fd00::1]:7700"),
        },
    })
}

/// Whether two paths lead to one file.
pub fn is_same_path(one: &Path, other: &Path) -> bool {
    one == other || one.canonicalize().is_ok_and(|one| other.canonicalize().is_ok_and(|other| one == other))
}

/// Refuses a `~` that no shell has expanded. A directory of that name that exists may hold data, and is used.
pub fn check_tilde(key: &'static str, path: &Path) -> Result<(), ConfigError> {
    match path.to_string_lossy().starts_with('~') && !path.exists() {
        true => {
            Err(bad(key, format!("names {}: only a shell expands ~, write the full path", path.display())))
        }
        false => Ok(()),
    }
}

/// One documented key.
pub struct KeyDoc {
    /// As written in the file.
    pub key: &'static str,
    /// What the value looks like.
    pub example: &'static str,
    /// What happens without it.
    pub default: &'static str,
    /// What it means: the field's own doc comment.
    pub doc: &'static [&'static str],
}

macro_rules! section {
    (
        $(#[doc = $about:literal])+
        $name:ident {
            $(
                $(#[doc = $doc:literal])+
                #[example = $example:literal]
                #[default = $default:literal]
                $key:ident: $type:ty,
            )+
        }
        $(retired: $($retired:ident),+)?
    ) => {
        $(#[doc = $about])+
        #[derive(Clone, Debug, Default, Deserialize)]
        #[serde(deny_unknown_fields)]
        pub struct $name {
            $($(#[doc = $doc])+ pub $key: Option<$type>,)+
            $($(
                /// A key without effect. Installed files may have it, so it is accepted with any value.
                pub $retired: Option<serde::de::IgnoredAny>,
            )+)?
        }

        impl $name {
            /// What the table is for.
            pub const ABOUT: &'static [&'static str] = &[$($about),+];
            /// Its keys, in the order of definition.
            pub const KEYS: &'static [KeyDoc] = &[$(KeyDoc {
                key: stringify!($key),
                example: $example,
                default: $default,
                doc: &[$($doc),+],
            }),+];

            /// Takes from `other` every key it sets.
            pub fn merge(&mut self, other: Self) {
                $(if other.$key.is_some() { self.$key = other.$key; })+
            }
        }
    };
}

section! {
    /// What every node of the cluster must agree on. Copy this table to all hosts unchanged.
    ClusterSection {
        /// The cluster's identity: 32 hexadecimal digits, drawn once (`drystone node --new-config` prints a
        /// fresh one). It is written into every disk; a disk or node of another cluster is refused.
        #[example = "\"9f1c0a3e5b7d42689f1c0a3e5b7d4268\""]
        #[default = "none: it must be given"]
        id: ClusterId,
        /// The nodes that keep the metadata when the cluster is new (1, 3, 5 or 7 of them) and where their control
        /// cores are reached. Later changes (`drystone meta voters`) are kept with the metadata and win; a node that
        /// is not named here asks these. Never name a new node here before it votes. In a file that `drystone cluster`
        /// has written, the running node keeps the list up to date.
        #[example = "[{ node = 1, address = \"10.0.0.1:7700\" }, { node = 2, address = \"10.0.0.2:7700\" }, { node = 3, address = \"10.0.0.3:7700\" }]"]
        #[default = "none: it must be given"]
        voters: Vec<Voter>,
    }
}

section! {
    /// What belongs to this process alone.
    NodeSection {
        /// The node's number: chosen by you, unique in the cluster, never used again for another machine.
        #[example = "1"]
        #[default = "none: it must be given"]
        id: NodeId,
        /// Name of the host, the failure domain: two copies of an object never share it, unless the pool's failure domain is `disk`.
        #[example = "\"rack2-host1\""]
        #[default = "the machine's host name"]
        host: String,
        /// Where the control core listens, for nodes, clients and tools. Port 0 lets the kernel choose
        /// (only for nodes that are not voters, or the single voter of a cluster).
        #[example = "\"10.0.0.1:7700\""]
        #[default = "the address given for this node under `voters`"]
        control: SocketAddr,
        /// Where the data cores listen, for clients and other nodes: the first at this address, the next
        /// at the next port, and so on, leaving out the node's other two ports. From 7710 they also leave out 7780 to 7899,
        /// which are for Drystone's other services. Port 0 lets the kernel choose for each.
        #[example = "\"10.0.0.1:7710\""]
        #[default = "the control address's IP, from port 7710 on; ports chosen by the kernel if the control port is not 7700 or those are taken"]
        data: SocketAddr,
        /// A second network, for replication, recovery and scrubs between nodes ([cluster network](../operate/cluster-network.md)). The
        /// data cores also listen at this host's address in it, on the same ports.
        #[example = "\"10.1.0.0/24\""]
        #[default = "none: nodes reach each other as clients reach them"]
        cluster_network: Network,
        /// Where `/metrics` and `/links` are served over HTTP. Port 0 lets the kernel choose.
        #[example = "\"10.0.0.1:7780\""]
        #[default = "the control address's IP, port 7780"]
        http: SocketAddr,
        /// A file with a token, such as `openssl rand -hex 32` prints. `/metrics` and `/links` then need the header
        /// `Authorization: Bearer TOKEN`, and without it `/healthz` says only whether the node takes part
        /// ([monitoring](../operate/monitoring.md#a-token-for-the-endpoints)). Give all nodes the same. It is read when the node starts.
        #[example = "\"/etc/drystone/metrics.token\""]
        #[default = "none: a closed cluster has a token of its own, without which its pages show no names"]
        metrics_token_file: PathBuf,
        /// Directory of the node's own files: the metadata region (`meta`), empty on a node that is not a voter. Made
        /// when missing.
        #[example = "\"/var/lib/drystone\""]
        #[default = "none: it must be given"]
        data_dir: PathBuf,
        /// Disks prepared with `drystone disk prepare`: block devices or files. May be empty on a node
        /// that only votes. One of several that is not there when the node starts is taken when it comes, also under another name in `/dev`. Names in
        /// `/dev/disk/by-id` mean the same disk after each boot, `/dev/sdb` may mean another one.
        #[example = "[\"/dev/disk/by-id/nvme-SERIAL1\", \"/dev/disk/by-id/nvme-SERIAL2\"]"]
        #[default = "no disks"]
        disks: Vec<PathBuf>,
        /// Data cores. Slices are dealt out to them evenly; the number may change at any restart.
        #[example = "4"]
        #[default = "as many as `cpus` names, or else [about one for each drive](../operate/sizing.md#cores); at most one per slice"]
        cores: u16,
        /// CPUs to pin the data cores to, one number per core; the control core is never pinned. An empty list
        /// leaves the choice to the kernel.
        #[example = "[2, 3, 4, 5]"]
        #[default = "physical cores near the drives; if `cores` is set, the first CPUs this process may use, when there are enough of them"]
        cpus: Vec<u16>,
        /// How long a core polls for the next request before it sleeps, in microseconds. It polls eight times as long for the answer
        /// of a drive or a peer. It stops by itself while that finds nothing, or its CPU is shared. 0 never polls.
        #[example = "50"]
        #[default = "50"]
        spin_us: u32,
        /// Whether data cores send large payloads over TCP without copying them. `auto` does so where the kernel, the route and the
        /// memlock limit allow it, and `never` nowhere. `always` continues where the kernel copies after all, which is slower, and is for tests
        /// ([tuning TCP](../operate/tcp.md)).
        #[example = "\"auto\""]
        #[default = "never"]
        zero_copy: ZeroCopy,
        /// Memory for I/O buffers of each data core. Registered with the kernel where the memlock limit
        /// allows it; a log line says where it does not.
        #[example = "\"64MiB\""]
        #[default = "64MiB"]
        buffer_bytes: ByteSize,
        /// Memory for the index and the block maps of all disks, taken as data is stored.
        /// With too little, some reads read the drive twice, and `drystone status` says how many
        /// ([memory](../operate/memory.md)). Buffers come on top. At least 16MiB; the node takes no more than its host and cgroup have room for.
        #[example = "\"32GiB\""]
        #[default = "half of what the host or the cgroup has beside the buffers"]
        memory: ByteSize,
        /// Size of the metadata region in `data_dir`, fixed when the node first starts. Its space is taken then, so that the
        /// node still votes when the file system is full; ZFS and a btrfs with several devices cannot do that ([a full root disk](../internals/metadata.md#a-region-that-cannot-be-written)).
        /// The smallest among the voters bounds what all can keep.
        #[example = "\"1GiB\""]
        #[default = "1GiB, or 64MiB if `data_dir` is on tmpfs or has less than 8GiB free"]
        meta_bytes: ByteSize,
        /// Whether the metadata region takes its space only as it is written. In a full file system the node then votes until it has written 16 MiB more.
        /// `drystone start` sets this if its disk is a sparse file beside the region.
        #[example = "true"]
        #[default = "false"]
        meta_sparse: bool,
        /// Bytes that scrubs on this node may read from its own disks per second; the other copies' nodes read as
        /// much each. How often a pool is scrubbed is set with the pool.
        #[example = "\"100MiB\""]
        #[default = "enough to read all that the node stores in three and a half days, and at least 48MiB"]
        scrub_rate: ByteSize,
        /// How data travels between this node, others and clients: `auto` takes RDMA where both ends reach each other
        /// by it and TCP otherwise, `rdma` does not start without a device, `tcp` is TCP only.
        #[example = "\"rdma\""]
        #[default = "auto"]
        transport: String,
        /// The RDMA devices to choose from, separated by commas. Each is `NAME`, `NAME:PORT` or `NAME:PORT:GID_INDEX`.
        #[example = "\"mlx5_0\""]
        #[default = "the one that has a connection's own address; without one, connections to other hosts use TCP"]
        rdma_device: String,
        /// The traffic class of RoCE packets: four times the DSCP, plus 2 for ECN. Clients adopt it. 0 to 255.
        #[example = "106"]
        #[default = "0"]
        rdma_traffic_class: u8,
        /// Features of RDMA devices to do without, separated by commas: `windows`, `srq`, `relaxed-ordering`.
        #[example = "\"relaxed-ordering\""]
        #[default = "none"]
        rdma_disable: String,
        /// Seconds after which the cluster continues without a disk that ends none of its operations: placement groups continue
        /// with other copies, and take the disk back when it answers. Until then writes wait; where nobody else has the data,
        /// until it answers. 2 to 600.
        #[example = "30"]
        #[default = "10"]
        disk_timeout: u32,
        /// Seconds without anything to do after which a disk is asked whether it is still there, by reading 4 KiB of
        /// it: otherwise nobody would notice that an idle disk is gone. It keeps drives with moving parts awake: where
        /// they are to sleep, set 0, which means never, and a `disk_timeout` longer than they need to wake. 0 to 86400.
        #[example = "600"]
        #[default = "60"]
        disk_probe: u32,
        /// Whether drives are polled for completions instead of interrupting: `auto` polls NVMe drives whose driver
        /// has queues for that (`nvme.poll_queues=N` on the kernel's command line, one for each core), `never` none.
        /// It saves each operation its interrupt, and keeps a core busy while one is in flight.
        #[example = "\"never\""]
        #[default = "auto"]
        poll: Poll,
        /// Send discards (TRIM) for freed space, so that SSDs stay fast and disks that are files give it back to
        /// their host. It is done in the background, in pieces of 64 KiB to 16 MiB, and starts over with each start. Drives
        /// need Linux 6.12 or later for it. Off by default: a disk that hangs while it is told keeps the node's process
        /// from ending until it answers, some drives stall on discards (TRIM), and writing into the holes of a file costs
        /// its host a little more.
        #[example = "true"]
        #[default = "false"]
        discard: bool,
        /// Seconds without a write after which a scattered object is put in order, when its slice is idle.
        /// It may take twice as long. 1 to 86400.
        #[example = "3600"]
        #[default = "600"]
        defrag_after: u32,
        /// How much putting quiet objects in order may write in a day, in percent of each disk: 10 is 0.1 drive writes per day.
        /// 0 turns it off. Up to 1000.
        #[example = "30"]
        #[default = "10"]
        defrag_percent: u32,
    }
    retired: nvme, busy_poll
}

/// Whether drives are polled.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Poll {
    /// Those that have queues for it.
    #[default]
    Auto,
    /// None.
    Never,
}

/// Where large payloads are sent without a copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ZeroCopy {
    /// Where it saves the copy.
    Auto,
    /// Nowhere.
    #[default]
    Never,
    /// Wherever the kernel accepts it.
    Always,
}

/// A member of the metadata group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Voter {
    /// Its node number.
    pub node: NodeId,
    /// Its control core's address.
    pub address: SocketAddr,
}

impl std::str::FromStr for Voter {
    type Err = String;

    /// `1@10.0.0.1:7700`, as on the command line.
    fn from_str(text: &str) -> Result<Self, String> {
        let (node, address) = text.split_once('@').ok_or("write NODE@IP:PORT, like 1@10.0.0.1:7700")?;
        Ok(Self {
            node: node.parse().map_err(|_| format!("'{node}' is not a node number"))?,
            address: socket_address(address)?,
        })
    }
}

/// The file as a whole, nothing required yet: flags may add what it leaves out.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConfigFile {
    /// Shared by all nodes.
    #[serde(default)]
    pub cluster: ClusterSection,
    /// This process.
    #[serde(default)]
    pub node: NodeSection,
}

/// A complete, checked configuration.
#[derive(Clone, PartialEq, Debug)]
pub struct NodeConfig {
    /// The cluster.
    pub cluster: ClusterId,
    /// The metadata group.
    pub voters: Vec<Voter>,
    /// This node.
    pub id: NodeId,
    /// Failure domain.
    pub host: String,
    /// Control core's listener.
    pub control: SocketAddr,
    /// Data cores' listeners: port 0, or the first of consecutive ports.
    pub data: SocketAddr,
    /// The network between the data cores of nodes, if they have one of their own.
    pub cluster_network: Option<Network>,
    /// Nobody has chosen `data`: the node takes the default ports if it can.
    pub data_by_default: bool,
    /// The file that this came from.
    pub file: Option<PathBuf>,
    /// Metrics listener.
    pub http: SocketAddr,
    /// Where the token for its pages is, if they need one.
    pub metrics_token_file: Option<PathBuf>,
    /// The node's own files.
    pub data_dir: PathBuf,
    /// Its disks.
    pub disks: Vec<PathBuf>,
    /// Wanted data cores, if said.
    pub cores: Option<u16>,
    /// CPUs to pin to, if said.
    pub cpus: Option<Vec<u16>>,
    /// Polling window.
    pub spin_us: u32,
    /// Where large payloads are sent without a copy.
    pub zero_copy: ZeroCopy,
    /// Buffers per core.
    pub buffer_bytes: u64,
    /// Memory for index and block maps, if said.
    pub memory: Option<u64>,
    /// Size of a new metadata region, if one is set.
    pub meta_bytes: Option<u64>,
    /// The metadata region takes its space only as it is written.
    pub meta_sparse: bool,
    /// Bytes per second for scrubs.
    pub scrub_rate: engine::ScrubRate,
    /// How data travels.
    pub transport: Choice,
    /// What is said about RDMA.
    pub rdma: net_rdma::Settings,
    /// Seconds until a disk that hangs is given up.
    pub disk_timeout: u32,
    /// Seconds after which an idle disk is asked whether it is there.
    pub disk_probe: u32,
    /// Whether drives are polled.
    pub poll: Poll,
    /// Whether disks are told what is free.
    pub discard: bool,
    /// When quiet objects are put in order.
    pub defrag: DefragOptions,
}

/// Names what a word processor or a web page has put into the line with this byte, as nobody can see it there.
fn strange_character(text: &str, at: usize) -> Option<String> {
    let line = text.get(text.get(..at)?.rfind('\n').map_or(0, |end| end + 1)..)?.lines().next()?;
    line.split('#').next()?.chars().find_map(|c| {
        let (what, instead) = match c {
            '\u{a0}' | '\u{202f}' => ("a no-break space", "type an ordinary space"),
            '\u{200b}'..='\u{200f}' | '\u{feff}' => ("an invisible character", "delete it"),
            '\u{2018}'..='\u{201f}' => ("a typographic quotation mark", "type \""),
            _ if c.is_whitespace() && !c.is_ascii() => ("a special space", "type an ordinary one"),
            _ => return None,
        };
        Some(format!("this line has {what} (U+{:04X}): {instead}", u32::from(c)))
    })
}

/// Says what is wrong with the value at this place, if the text is TOML and the value's key takes an address.
fn bad_address(text: &str, value: std::ops::Range<usize>) -> Option<String> {
    let before =
        text.get(..value.start)?.trim_end().strip_suffix('=')?.trim_end_matches([' ', '\t', '"', '\'']);
    let key = before.rsplit(|c: char| !c.is_alphanumeric() && c != '_').next()?;
    let is_address =
        matches!(key, "control" | "data" | "http" | "address") && text.parse::<toml::Table>().is_ok();
    socket_address(text.get(value).filter(|_| is_address)?.trim_matches(['"', '\''])).err()
}

fn read_file(path: &Path) -> Result<String, ConfigError> {
    let text = read_bytes(path, SETTINGS_BYTES_MAX).and_then(into_text);
    text.map_err(|source| ConfigError::Read { path: path.into(), source })
}

impl ConfigFile {
    /// Reads a file.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        Self::parse(&read_file(path)?).map_err(|message| ConfigError::Parse { path: path.into(), message })
    }

    /// The configuration in a file, with `flags` in the place of what they name.
    pub fn load(path: &Path, flags: Self) -> Result<NodeConfig, ConfigError> {
        let mut file = Self::read(path)?;
        file.cluster.merge(flags.cluster);
        file.node.merge(flags.node);
        let is_blank = |text: String| text.parse::<toml::Table>().is_ok_and(|table| table.is_empty());
        match file.resolve() {
            Err(ConfigError::Missing { .. }) if read_file(path).is_ok_and(is_blank) => {
                Err(ConfigError::Empty(path.into()))
            }
            config => Ok(NodeConfig { file: Some(path.into()), ..config? }),
        }
    }

    /// Parses the text; the error is for a person.
    pub fn parse(text: &str) -> Result<Self, String> {
        toml::from_str(text).map_err(|error| {
            let why = error.span().and_then(|span| {
                bad_address(text, span.clone()).or_else(|| strange_character(text, span.start))
            });
            format!("{error}{}", why.unwrap_or_default()).trim_end().to_string()
        })
    }

    /// The control addresses that it names, as `--cluster` takes them.
    pub fn contacts(&self) -> Option<String> {
        let voters = self.cluster.voters.iter().flatten().map(|voter| voter.address);
        let all =
            self.node.control.into_iter().chain(voters.filter(|address| Some(*address) != self.node.control));
        let all: Vec<String> =
            all.filter(|address| address.port() != 0).map(|address| address.to_string()).collect();
        (!all.is_empty()).then(|| all.join(","))
    }

    /// Checks that it is complete and makes sense.
    pub fn resolve(self) -> Result<NodeConfig, ConfigError> {
        let Self { cluster, node } = self;
        let id = node.id.ok_or_else(|| missing("node.id", NodeSection::KEYS))?;
        let voters = cluster.voters.ok_or_else(|| missing("cluster.voters", ClusterSection::KEYS))?;
        check_voters(&voters)?;
        let own = voters.iter().find(|voter| voter.node == id).map(|voter| voter.address);
        let control = match (node.control, own) {
            (Some(control), _) => control,
            (None, Some(own)) => own,
            (None, None) => return Err(missing("node.control", NodeSection::KEYS)),
        };
        if control.port() == 0 && own.is_some() && voters.len() > 1 {
            return Err(bad(
                "node.control",
                "is port 0, but this node is a voter: the others must know its port",
            ));
        }
        let config = NodeConfig {
            cluster: cluster.id.ok_or_else(|| missing("cluster.id", ClusterSection::KEYS))?,
            voters,
            id,
            host: match node.host {
                Some(host) => host,
                None => host_name()?,
            },
            control,
            data: node.data.unwrap_or_else(|| SocketAddr::new(control.ip(), 0)),
            data_by_default: node.data.is_none(),
            cluster_network: node.cluster_network,
            file: None,
            http: node.http.unwrap_or_else(|| SocketAddr::new(control.ip(), DEFAULT_HTTP_PORT)),
            metrics_token_file: node.metrics_token_file,
            data_dir: node.data_dir.ok_or_else(|| missing("node.data_dir", NodeSection::KEYS))?,
            disks: node.disks.unwrap_or_default(),
            cores: node.cores,
            cpus: node.cpus,
            spin_us: node.spin_us.unwrap_or(DEFAULT_SPIN_US),
            zero_copy: node.zero_copy.unwrap_or_default(),
            buffer_bytes: node.buffer_bytes.unwrap_or(DEFAULT_BUFFER_BYTES).0,
            memory: node.memory.map(|size| size.0),
            meta_bytes: node.meta_bytes.map(|size| size.0),
            meta_sparse: node.meta_sparse.unwrap_or(false),
            scrub_rate: node.scrub_rate.map(|rate| engine::ScrubRate::Fixed(rate.0)).unwrap_or_default(),
            transport: match node.transport {
                Some(name) => {
                    name.parse().map_err(|error: ChoiceError| bad("node.transport", format!("is {error}")))?
                }
                None => Choice::Auto,
            },
            rdma: net_rdma::Settings {
                devices: rdma_setting("node.rdma_device", node.rdma_device)?,
                traffic_class: node.rdma_traffic_class,
                disabled: rdma_setting("node.rdma_disable", node.rdma_disable)?,
            },
            disk_timeout: node.disk_timeout.unwrap_or(engine::DISK_TIMEOUT_S),
            disk_probe: node.disk_probe.unwrap_or(engine::DISK_PROBE_S),
            poll: node.poll.unwrap_or_default(),
            discard: node.discard.unwrap_or(false),
            defrag: DefragOptions {
                after_s: node.defrag_after.unwrap_or(DefragOptions::default().after_s),
                daily_percent: node.defrag_percent.unwrap_or(DefragOptions::default().daily_percent),
            },
        };
        config.check()?;
        Ok(config)
    }
}

impl NodeConfig {
    /// Where each data core listens, from this port on. Whoever has chosen another than the default has planned the ports.
    pub fn data_addresses(&self, first: u16) -> impl Iterator<Item = SocketAddr> {
        let ports = (0..=u16::MAX).map(move |core| if first == 0 { 0 } else { first.saturating_add(core) });
        ports
            .filter(move |port| first != DEFAULT_DATA_PORT || !SERVICE_PORTS.contains(port))
            .map(|port| SocketAddr::new(self.data.ip(), port))
            .filter(|data| !collide(*data, self.control) && !collide(*data, self.http))
    }

    /// Reads the token for the node's pages.
    pub fn metrics_token(&self) -> Result<Option<BearerToken>, ConfigError> {
        const KEY: &str = "node.metrics_token_file";
        let Some(path) = &self.metrics_token_file else { return Ok(None) };
        check_tilde(KEY, path)?;
        scrape::read_token(path).map(Some).map_err(|error| bad(KEY, format!("is of no use: {error}")))
    }

    fn check_cluster_network(&self) -> Result<(), ConfigError> {
        const KEY: &str = "node.cluster_network";
        let Some(network) = self.cluster_network else { return Ok(()) };

        if network.bits == host_bits(network.address) {
            return Err(bad(
                KEY,
                format!("is the single address {}: write the network, like 10.1.0.0/24", network.address),
            ));
        }
        if network.contains(self.data.ip()) {
            let public = self.data.ip();
            return Err(bad(
                KEY,
                format!(
                    "is {network}, which has this node's public address {public}: it must be another network"
                ),
            ));
        }
        Ok(())
    }

    fn check(&self) -> Result<(), ConfigError> {
        if self.id == NodeId(0) {
            return Err(bad("node.id", "is 0: node numbers start at 1"));
        }
        if self.cluster == ClusterId(0) {
            return Err(bad("cluster.id", "is all zeroes: draw one with `drystone node --new-config`"));
        }
        if self.host.is_empty() {
            return Err(bad("node.host", "is empty"));
        }
        for (key, address) in [("node.control", self.control), ("node.data", self.data)] {
            if address.ip().is_unspecified() {
                let problem = format!(
                    "is {}: other hosts are told this address, so it must be one of this host's own",
                    address.ip()
                );
                return Err(bad(key, problem));
            }
        }
        self.check_cluster_network()?;
        if collide(self.control, self.http) {
            return Err(bad("node.http", "has the same port as node.control"));
        }
        if self.cores.is_some_and(|cores| cores == 0 || cores > CORES_MAX) {
            return Err(bad("node.cores", format!("must be between 1 and {CORES_MAX}")));
        }
        if let (Some(cores), Some(cpus)) = (self.cores, &self.cpus)
            && !cpus.is_empty()
            && cpus.len() != usize::from(cores)
        {
            let problem = format!("names {} CPUs for {cores} cores: one each", cpus.len());
            return Err(bad("node.cpus", problem));
        }
        in_range("node.buffer_bytes", self.buffer_bytes, BUFFER_BYTES_RANGE, ByteSize)?;
        if let Some(memory) = self.memory.filter(|memory| *memory < placement::MEMORY_BYTES_MIN) {
            let (memory, least) = (ByteSize(memory), ByteSize(placement::MEMORY_BYTES_MIN));
            return Err(bad("node.memory", format!("is {memory}, and a node needs at least {least}")));
        }
        if let Some(bytes) = self.meta_bytes {
            in_range("node.meta_bytes", bytes, META_BYTES_RANGE, ByteSize)?;
        }
        if let engine::ScrubRate::Fixed(rate) = self.scrub_rate {
            in_range("node.scrub_rate", rate, SCRUB_RATE_RANGE, ByteSize)?;
        }
        in_range("node.disk_timeout", u64::from(self.disk_timeout), DISK_TIMEOUT_RANGE, identity)?;
        in_range("node.disk_probe", u64::from(self.disk_probe), DISK_PROBE_RANGE, identity)?;
        in_range("node.defrag_after", self.defrag.after_s.into(), DEFRAG_AFTER_RANGE, identity)?;
        in_range("node.defrag_percent", self.defrag.daily_percent.into(), DEFRAG_PERCENT_RANGE, identity)?;
        if self.meta_bytes.is_some_and(|bytes| !bytes.is_multiple_of(wire::BLOCK_BYTES as u64)) {
            return Err(bad("node.meta_bytes", "must be a multiple of 4096"));
        }
        check_tilde("node.data_dir", &self.data_dir)?;
        for (index, disk) in self.disks.iter().enumerate() {
            if self.disks.iter().take(index).any(|earlier| earlier == disk) {
                return Err(bad("node.disks", format!("names {} twice", disk.display())));
            }
        }
        Ok(())
    }
}

fn collide(own: SocketAddr, other: SocketAddr) -> bool {
    own.port() != 0 && own.port() == other.port() && (own.ip() == other.ip() || other.ip().is_unspecified())
}

fn check_voters(voters: &[Voter]) -> Result<(), ConfigError> {
    if !matches!(voters.len(), 1 | 3 | 5 | 7) {
        let problem = format!("names {} nodes: a metadata group has 1, 3, 5 or 7", voters.len());
        return Err(bad("cluster.voters", problem));
    }
    for (index, voter) in voters.iter().enumerate() {
        let earlier = || voters.iter().take(index);
        if earlier().any(|other| other.node == voter.node) {
            return Err(bad("cluster.voters", format!("names node {} twice", voter.node)));
        }
        if earlier().any(|other| other.address == voter.address) {
            return Err(bad("cluster.voters", format!("names address {} twice", voter.address)));
        }
        if voter.address.port() == 0 && voters.len() > 1 {
            return Err(bad("cluster.voters", format!("gives port 0 for node {}", voter.node)));
        }
    }
    Ok(())
}

/// `show` gives a number the form that it has in the file.
fn in_range<T: std::fmt::Display>(
    key: &'static str,
    value: u64,
    range: std::ops::RangeInclusive<u64>,
    show: fn(u64) -> T,
) -> Result<(), ConfigError> {
    if range.contains(&value) {
        return Ok(());
    }
    let low = show(*range.start());
    let high = show(*range.end());
    Err(bad(key, format!("is {}: it must be between {low} and {high}", show(value))))
}

fn rdma_setting<T>(key: &'static str, text: Option<String>) -> Result<Option<T>, ConfigError>
where
    T: std::str::FromStr<Err = net_rdma::SettingError>,
{
    text.map(|text| text.parse().map_err(|error| bad(key, format!("cannot be read: {error}")))).transpose()
}

pub(crate) fn bad(key: &'static str, problem: impl Into<String>) -> ConfigError {
    ConfigError::Bad { key, problem: problem.into() }
}

fn missing(key: &'static str, keys: &[KeyDoc]) -> ConfigError {
    let name = key.split_once('.').map_or(key, |(_, name)| name);
    let meaning = keys.iter().find(|doc| doc.key == name).map_or(String::new(), |doc| text_of(doc.doc));
    ConfigError::Missing { key, meaning }
}

/// Bytes this process may lock in memory; `None` without a limit.
pub fn host_allows_locking() -> Option<u64> {
    rustix::process::getrlimit(rustix::process::Resource::Memlock).current
}

pub(crate) fn host_name() -> Result<String, ConfigError> {
    read_system_text("/proc/sys/kernel/hostname").map(|name| name.trim().to_string()).map_err(|error| {
        bad("node.host", format!("is not set and the machine has no readable name: {error}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = r#"
        [cluster]
        id = "9f1c0a3e5b7d42689f1c0a3e5b7d4268"
        voters = [{ node = 1, address = "127.0.0.1:7700" }]
        [node]
        id = 1
        data_dir = "/tmp/x"
        buffer_bytes = "16MiB"
    "#;

    fn resolve(text: &str) -> Result<NodeConfig, String> {
        ConfigFile::parse(text)?.resolve().map_err(|error| error.to_string())
    }

    #[test]
    fn a_retired_key_is_accepted_and_changes_nothing() {
        let without = resolve(GOOD).unwrap();
        for line in ["nvme = \"block\"", "nvme = \"passthrough\"", "busy_poll = true"] {
            assert_eq!(resolve(&format!("{GOOD}{line}")).unwrap(), without);
        }
    }

    #[test]
    fn a_complete_file_is_read_and_defaults_follow_from_it() {
        let config = resolve(GOOD).unwrap();
        assert_eq!(config.control.to_string(), "127.0.0.1:7700");
        assert_eq!(config.data.to_string(), "127.0.0.1:0");
        assert_eq!(config.buffer_bytes, 16 << 20);
    }

    #[test]
    fn default_data_ports_leave_those_of_other_services_alone() {
        let config = resolve(GOOD).unwrap();
        let ports = |first| Vec::from_iter(config.data_addresses(first).take(96).map(|at| at.port()));
        assert_eq!(ports(DEFAULT_DATA_PORT), Vec::from_iter((7710..7780).chain(7900..7926)));
        assert_eq!(ports(7800), Vec::from_iter(7800..7896));
    }

    #[test]
    fn every_mistake_names_its_key() {
        for (from, to, named) in [
            ("id = 1\n", "id = 1\ncolour = 3\n", "colour"),
            ("[cluster]", "[clutser]", "clutser"),
            ("id = 1\n", "id = \"one\"\n", "id = \"one\""),
            ("id = 1\n", "", "node.id is not set"),
            ("data_dir = \"/tmp/x\"", "", "node.data_dir is not set"),
            ("\"9f1c0a3e5b7d42689f1c0a3e5b7d4268\"", "\"xyz\"", "id = \"xyz\""),
            ("id = \"9f1c0a3e5b7d42689f1c0a3e5b7d4268\"", "", "cluster.id is not set"),
            (
                "voters = [{ node = 1, address = \"127.0.0.1:7700\" }]",
                "voters = []",
                "cluster.voters names 0",
            ),
            ("127.0.0.1:7700", "127.0.0.1", "lacks a port"),
            ("127.0.0.1:7700", "host1:7700", "`getent hosts host1`"),
            ("/tmp/x", "~/x", "node.data_dir names ~/x"),
            ("127.0.0.1:7700", "0.0.0.0:7700", "node.control is 0.0.0.0"),
            ("\"16MiB\"", "\"16Mx\"", "buffer_bytes"),
            ("\"16MiB\"", "1", "node.buffer_bytes is 1B"),
            ("id = 1", "id = 1\ndefrag_after = 86401", "is 86401: it must be between 1 and 86400"),
            ("\"16MiB\"", "\"16M", "buffer_bytes"),
        ] {
            let text = GOOD.replacen(from, to, 1);
            assert_ne!(text, GOOD, "{from}");
            let error = resolve(&text).unwrap_err();
            assert!(error.contains(named), "{to}: {error}");
        }
    }

    #[test]
    fn the_starter_file_is_valid_and_shows_every_key() {
        let text = starter(ClusterId(7), IpAddr::from([10, 0, 0, 1]));
        let config = resolve(&text).unwrap();
        assert_eq!(config.cluster, ClusterId(7));
        let uncommented: String = text
            .lines()
            .map(|l| l.strip_prefix("# ").filter(|l| l.contains(" = ")).unwrap_or(l))
            .fold(String::new(), |all, line| all + line + "\n");
        let mut all = ConfigFile::parse(&uncommented).unwrap();
        all.node.cores = Some(4);
        assert_eq!(all.resolve().unwrap().cpus, Some(vec![2, 3, 4, 5]));
    }

    #[test]
    fn the_reference_page_is_up_to_date() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/config.md");
        let stored = std::fs::read_to_string(page).unwrap();
        assert_eq!(
            stored,
            reference(),
            "run: drystone node --print-config-reference > docs/reference/config.md"
        );
    }
}
