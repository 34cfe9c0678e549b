//! What can go wrong with a node's configuration, disks and files.

use admin_cluster::error::Code;
use admin_cluster::words::shell_word;
use admin_cluster::{Failure, Kind};
use meta::txn::counted;
use std::path::PathBuf;
use support_os::signatures::{Signature, describe_signatures};
use thiserror::Error;

/// Why a node, or work on its files, failed.
#[derive(Debug, Error)]
pub enum Error {
    /// The cluster, a file or a program.
    #[error(transparent)]
    Admin(#[from] admin_cluster::Error),
    /// `cluster join` has no token, and this host is not a node yet.
    #[error(
        "cannot set this host up: it needs --token: `drystone cluster token` on a host of the cluster prints one"
    )]
    BlankHost,
    /// Configuration.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A disk cannot be opened.
    #[error(transparent)]
    DiskOpen(#[from] reactor::backend::DiskOpenError),
    /// A disk's superblock.
    #[error("{path}: {problem}")]
    Disk {
        /// The disk.
        path: PathBuf,
        /// What is wrong with it.
        problem: DiskProblem,
    },
    /// A disk that is to be added holds something else.
    #[error("{path}: {problem}")]
    Occupied {
        /// The disk.
        path: PathBuf,
        /// What is on it.
        problem: DiskProblem,
    },
    /// A file is not a backup of the metadata, or not a whole one.
    #[error("cannot restore {path}: {problem}")]
    Backup {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        problem: engine_control::restored::BackupError,
    },
    /// `disk check` found damage; it has been printed.
    #[error("{path} is damaged: {}", counted(*.findings, "finding", "findings"))]
    Damaged {
        /// The disk.
        path: PathBuf,
        /// How many.
        findings: usize,
    },
    /// `doctor` found what keeps a node from working as it should; it has been printed.
    #[error("this host has {}", counted(*.problems, "problem", "problems"))]
    Unfit {
        /// How many.
        problems: usize,
    },
}

impl From<support_os::Error> for Error {
    fn from(error: support_os::Error) -> Self {
        admin_cluster::Error::from(error).into()
    }
}

impl From<meta::txn::AdminError> for Error {
    fn from(error: meta::txn::AdminError) -> Self {
        Self::Admin(error.into())
    }
}

impl Error {
    /// See [`admin_cluster::Error::Refused`].
    pub fn refused(what: impl Into<String>, why: impl Into<String>) -> Self {
        admin_cluster::Error::refused(what, why).into()
    }

    /// The same error of a disk that is to be added, where `--overwrite` is the way out.
    pub(crate) fn of_new_disk(self) -> Self {
        use DiskProblem::{Foreign, OtherCluster, OtherGroup, Overwritten, Prepared, SsdOccupied};
        match self {
            Self::Disk {
                path,
                problem:
                    problem @ (Foreign { .. }
                    | Prepared { .. }
                    | Overwritten { .. }
                    | SsdOccupied(_)
                    | OtherCluster { .. }
                    | OtherGroup { .. }),
            } => Self::Occupied { path, problem },
            other => other,
        }
    }

    /// See [`admin_cluster::Error::Io`].
    pub fn io(what: impl Into<String>, source: std::io::Error) -> Self {
        admin_cluster::Error::io(what, source).into()
    }

    /// See [`admin_cluster::Error::Node`].
    pub fn cannot_run(node: wire::NodeId, why: impl Into<String>) -> Self {
        admin_cluster::Error::Node { node, why: why.into() }.into()
    }
}

impl Failure for Error {
    fn kind(&self) -> Kind {
        match self {
            Self::Admin(error) => error.kind(),
            Self::BlankHost => Kind::Invalid,
            _ => Kind::Failed,
        }
    }

    fn code(&self) -> Option<Code> {
        matches!(self, Self::BlankHost).then_some(Code::BlankHost)
    }

    fn hint(&self) -> Option<String> {
        Some(match self {
            Self::Admin(error) => error.hint()?,
            Self::Config(_) => "docs/reference/config.md explains every key; `drystone node --new-config` prints a file".into(),
            Self::DiskOpen(reactor::backend::DiskOpenError::InUse(_)) => {
                "another node or a mounted file system has it: `fuser -v DISK` says who".into()
            }
            Self::Backup { .. } => {
                "each node keeps copies of its own in `backups`, in its data_dir; `drystone meta rebuild` needs none".into()
            }
            Self::Disk { path, problem } => problem.hint(&shell_word(path))?,
            Self::Occupied { .. } => {
                "`lsblk -f` says more. If it is the right disk, --overwrite destroys what is on it".into()
            }
            Self::Damaged { path, .. } => format!(
                "with the node stopped, `drystone disk check {} --repair` repairs what is marked as repairable. A running node \
                 recovers the rest from other copies, if there are any",
                meta::txn::quoted(&path.to_string_lossy())
            ),
            _ => return None,
        })
    }
}

/// Why a configuration cannot be used. Every message names the key.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// The file could not be read.
    #[error("cannot read configuration file {path}: {source}")]
    Read {
        /// The file.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// Not TOML, an unknown key, or a wrong type; the parser's message shows the line.
    #[error("configuration file {path} is not valid:\n{message}")]
    Parse {
        /// The file.
        path: PathBuf,
        /// Line, column, key and what was expected.
        message: String,
    },
    /// The file has nothing but white space and comments.
    #[error("configuration file {0} is empty: it sets no key")]
    Empty(PathBuf),
    /// A key that has no default is not set.
    #[error("{key} is not set: {meaning}")]
    Missing {
        /// `table.key`.
        key: &'static str,
        /// What it means.
        meaning: String,
    },
    /// A value that cannot be.
    #[error("{key} {problem}")]
    Bad {
        /// `table.key`.
        key: &'static str,
        /// What is wrong with it.
        problem: String,
    },
}

/// What a node's start or a disk command finds wrong with a disk.
#[derive(Debug, Error)]
pub enum DiskProblem {
    /// Never prepared.
    #[error("the disk is blank: it was never prepared")]
    Blank,
    /// An access at the node's start has not ended in time.
    #[error("the disk hangs: it has not answered within {timeout_s} s")]
    Hung {
        /// `node.disk_timeout`.
        timeout_s: u32,
    },
    /// The path names a directory.
    #[error("it is a directory, and a disk is a block device or a regular file")]
    Directory,
    /// A name in `/dev/mapper` that is not there.
    #[error("the mapping is not open")]
    NotOpen,
    /// The device mapper has the drive.
    #[error("the disk is in use by the mapping {}", .mapping.display())]
    Mapped {
        /// Its name in `/dev/mapper`.
        mapping: PathBuf,
    },
    /// Prepared already, and not as asked for.
    #[error("the disk is prepared already: Drystone disk {disk} of cluster {cluster}, {}", counted(*.slices, "slice", "slices"))]
    Prepared {
        /// Its identity.
        disk: wire::DiskUuid,
        /// Its cluster.
        cluster: wire::ClusterId,
        /// Its slices.
        slices: usize,
    },
    /// Something else lives there.
    #[error("the disk holds data that is not Drystone's: {}", describe_signatures(.found))]
    Foreign {
        /// What, and where.
        found: Vec<Signature>,
        /// What it was to be prepared for, if that is what was asked.
        asked: Option<Preparation>,
    },
    /// It was prepared once, and something else has taken its beginning since.
    #[error("the disk was Drystone disk {disk}, and now holds something else: {}", describe_signatures(.found))]
    Overwritten {
        /// Its former identity.
        disk: wire::DiskUuid,
        /// What is there now, and where.
        found: Vec<Signature>,
    },
    /// Belongs to another cluster.
    #[error("the disk belongs to cluster {found}, this is cluster {ours}")]
    OtherCluster {
        /// Its cluster.
        found: wire::ClusterId,
        /// The configured one.
        ours: wire::ClusterId,
    },
    /// Belongs to a cluster with this one's identity that was founded apart from it.
    #[error(
        "the disk belongs to metadata group {found}, a cluster that was founded apart from this one ({ours})"
    )]
    OtherGroup {
        /// Its group.
        found: wire::GroupId,
        /// The cluster's.
        ours: wire::GroupId,
    },
    /// Belongs to another node.
    #[error("the disk belongs to node {found}, this is node {ours}. {}", meta::txn::disks::dead_host_advice(*found))]
    OtherNode {
        /// Its node.
        found: wire::NodeId,
        /// This one.
        ours: wire::NodeId,
    },
    /// The same disk under another path too.
    #[error("the disk is the same as {other}: one of the two is a copy")]
    Twice {
        /// The other path.
        other: PathBuf,
    },
    /// Both copies of the superblock are unusable.
    #[error("the superblock is unusable ({first}; second copy: {second})")]
    Superblock {
        /// Why the first copy is.
        first: String,
        /// Why the second is.
        second: String,
    },
    /// The disk is smaller than it was when it was prepared.
    #[error("the disk is truncated: with {now} bytes it is smaller than its superblock says")]
    Truncated {
        /// Bytes now.
        now: u64,
    },
    /// Written by another version of Drystone.
    #[error("the disk has format version {0}, which this version cannot read")]
    Version(u32),
    /// The SSD in front of it is not there.
    #[error("the SSD in front of it is missing: SSD {ssd}, last seen at {} ({instead})", .last.display())]
    NoSsd {
        /// Its identity.
        ssd: wire::DiskUuid,
        /// Where it was.
        last: PathBuf,
        /// What is there now.
        instead: String,
    },
    /// It does not go with that SSD.
    #[error("the disk does not go with {}: {why}", .ssd.display())]
    Pair {
        /// The SSD.
        ssd: PathBuf,
        /// Why not.
        why: engine_store::PairError,
    },
    /// It was named as its own SSD.
    #[error("a disk cannot be the SSD in front of itself")]
    OwnSsd,
    /// It is an SSD with shares.
    #[error("it is SSD {} of cluster {}, in front of {}", .0.ssd, .0.cluster, counted(.0.shares.len(), "disk", "disks"))]
    IsSsd(Box<engine_store::SsdSuper>),
    /// What is to be an SSD holds something else.
    #[error("it cannot be the SSD in front: {0}")]
    SsdOccupied(String),
    /// The SSD has no room for another share.
    #[error("{0}")]
    SsdFull(engine_store::PrepareError),
    /// Both copies of an SSD's table are unusable.
    #[error("the SSD's table of shares is unusable: {0}")]
    Table(engine_store::SuperError),
    /// It cannot be divided as asked.
    #[error("{0}")]
    Layout(String),
    /// Reading or writing failed.
    #[error("{0}")]
    Io(#[from] std::io::Error),
}

/// What a disk was to be prepared for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Preparation {
    /// The cluster.
    pub cluster: wire::ClusterId,
    /// How many slices it was to have.
    pub slices: usize,
}

impl DiskProblem {
    /// `path` is a shell's word.
    fn hint(&self, path: &str) -> Option<String> {
        Some(match self {
            Self::Blank => format!(
                "if it was in use and has lost its first MiB, `drystone disk check {path} --repair` restores that. Otherwise \
                 prepare it: drystone disk prepare {path}"
            ),
            Self::Hung { .. } => {
                "`dmesg` may say why. If the drive is only slow to wake, raise node.disk_timeout".into()
            }
            Self::Directory => format!(
                "`lsblk` lists the devices. For a trial, make a file and name that: `truncate -s 20G {path}/disk`"
            ),
            Self::NotOpen => {
                "`lsblk` shows the open ones; docs/operate/luks.md says how to open one of LUKS".into()
            }
            Self::Mapped { mapping } => format!("if that is meant, name it: {}", shell_word(mapping)),
            Self::Foreign { found, .. } if found.iter().any(Signature::is_luks) => {
                format!(
                    "to keep it encrypted, open it and name its mapping in /dev/mapper: see docs/operate/luks.md. If nobody needs what is \
                 on it: wipefs --all {path}"
                )
            }
            Self::Prepared { .. } => "--overwrite prepares it again and destroys what is on it".into(),
            Self::Foreign { asked, .. } => {
                let flags = asked.map_or(String::new(), |Preparation { cluster, slices }| {
                    format!(" --slices {slices} --cluster-id {cluster}")
                });
                format!(
                    "`wipefs {path}` and `lsblk -f` say more. If it is the right disk, this destroys what is on it: \
                     drystone disk prepare --overwrite{flags} {path}"
                )
            }
            Self::Overwritten { .. } => format!(
                "if that came by mistake and the disk is still Drystone's: drystone disk check --repair {path}; if nobody \
                 needs what is on it: drystone disk prepare --overwrite {path}"
            ),
            Self::OtherCluster { .. } | Self::OtherGroup { .. } => format!(
                "move the disk back, or check cluster.id in the configuration. If nobody needs what is on it: drystone \
                 disk prepare --overwrite {path}"
            ),
            Self::OtherNode { .. } => {
                "move the disk back, or check node.id and node.disks in the configuration".into()
            }
            Self::Twice { .. } => {
                "take the copy out of the configuration; if you do not know which it is, the \
                one that the cluster refuses as an older copy"
                    .into()
            }
            Self::Superblock { .. } => format!("see what is left of it: drystone disk check {path}"),
            Self::Truncated { .. } => "is the partition table, or the file, what it was?".into(),
            Self::Version(_) => "use the version of Drystone that wrote it".into(),
            Self::NoSsd { .. } => {
                "put the SSD back: it is found under any name. If it is lost, so is what the disk \
                holds: see docs/operate/ssd-and-hdd.md"
                    .into()
            }
            Self::Pair { .. } => format!(
                "`drystone disk info {path}` names its SSD. If nobody needs what is on the disk, prepare it again: drystone \
                 disk prepare --overwrite {path}"
            ),
            Self::OwnSsd => "name another device with --fast, or leave that out".into(),
            Self::IsSsd(_) => format!("name it with --fast; `drystone disk info {path}` lists its disks"),
            Self::SsdOccupied(_) => {
                "`lsblk -f` says more. If it is the right device, --overwrite destroys what is on both".into()
            }
            Self::SsdFull(_) => {
                format!(
                    "give a smaller --fast-size or another SSD; `drystone disk info {path}` lists its shares"
                )
            }
            Self::Table(_) | Self::Layout(_) | Self::Io(_) => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use placement::{Disk, Node};
    use wire::{DiskUuid, NodeId};

    #[test]
    fn the_cluster_finds_the_problem_of_a_disk_by_its_whole_path() {
        let problem =
            DiskProblem::NoSsd { ssd: DiskUuid(2), last: "/dev/nvme0n1".into(), instead: "gone".into() };
        let node = Node {
            meta_bytes: None,
            id: NodeId(1),
            host: "h".into(),
            control: ([127, 0, 0, 1], 1).into(),
            cores: Vec::new(),
            cluster_network: None,
            http: None,
            disks: Vec::new(),
            version: String::new(),
            problems: vec![Error::Disk { path: "/dev/sdab".into(), problem }.to_string()],
        };
        let of =
            |path: &str| node.problem_of(&Disk { uuid: DiskUuid(1), path: path.into(), slices: Vec::new() });
        assert!(of("/dev/sdab").is_some_and(|why| why.starts_with("the SSD in front of it is missing")));
        assert_eq!(of("/dev/sda"), None);
    }
}
