//! What can go wrong in a command, said so that a person knows what failed, why, and what to do.

use crate::config::ConfigError;
use crate::signatures::{Signature, listed};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use thiserror::Error;

/// Why a command failed. `Display` says what and why; `hint` says what to do.
#[derive(Debug, Error)]
pub enum CliError {
    /// No `--cluster`, no `DRYSTONE_CLUSTER`.
    #[error("no cluster given")]
    NoCluster,
    /// An address that is none, or whose host name has no address.
    #[error("'{text}' is not a usable address: {why}")]
    Address {
        /// As given.
        text: String,
        /// What is wrong.
        why: String,
    },
    /// The client library could not start in this process.
    #[error("cannot start the client: {0}")]
    Client(String),
    /// A metadata request failed.
    #[error("cannot {what}: {source}")]
    Admin {
        /// What was tried.
        what: String,
        /// Why it failed.
        source: client::AdminError,
    },
    /// Reading or writing image data failed.
    #[error("cannot {what} at or after byte {offset}: {why}")]
    ImageIo {
        /// What was tried.
        what: &'static str,
        /// Where in the image.
        offset: u64,
        /// Why.
        why: String,
        /// The operation's own error, if it had one.
        cause: Option<client::IoError>,
    },
    /// Flattening waits for space.
    #[error("image {image} still depends on its parent: its pool is full")]
    Full {
        /// The clone.
        image: String,
    },
    /// A copy does not fit below `backfillfull`.
    #[error("cannot {what}: {why}")]
    NoRoom {
        /// What was asked.
        what: String,
        /// How much is lacking, and what is left of it.
        why: String,
    },
    /// The primaries did not say what an image holds.
    #[error("cannot ask the nodes what the image holds: {0}")]
    Survey(client::IoError),
    /// Something of that name does not exist.
    #[error("no {kind} named '{name}'")]
    NotFound {
        /// Pool, image, key.
        kind: &'static str,
        /// Its name.
        name: String,
    },
    /// No image has that name, and one in the trash had it.
    #[error("image {name} is in the trash, as {entry}")]
    InTrash {
        /// Its former name.
        name: String,
        /// Its name there.
        entry: String,
    },
    /// A request that makes no sense or would do harm. The reason says what can be asked instead.
    #[error("cannot {what}: {why}")]
    Refused {
        /// What was asked.
        what: String,
        /// Why not.
        why: String,
    },
    /// It would be pulled away from under its users.
    #[error("cannot {what}: {why}")]
    InUse {
        /// What was asked.
        what: String,
        /// Who has it open, or may have.
        why: crate::users::InUse,
    },
    /// A source ended too early, or went on.
    #[error("cannot import all of it: {got} came, {expect} were expected")]
    Length {
        /// What came.
        got: String,
        /// What was to come.
        expect: String,
    },
    /// What is imported is not the bytes of a disk.
    #[error("cannot import {file}: it is {format}, not the plain bytes of a disk")]
    NotRaw {
        /// What was to be imported.
        file: String,
        /// What it is.
        format: crate::formats::Format,
        /// The command that makes it importable.
        convert: String,
    },
    /// The metadata voters could not be changed.
    #[error("cannot {what}: {problem}")]
    Voters {
        /// What was asked.
        what: String,
        /// Why not.
        problem: VotersProblem,
    },
    /// What was asked of pools or images cannot be.
    #[error(transparent)]
    Plan(#[from] control::admin::AdminError),
    /// A compare-and-swap lost too often, or the given revision is not the present one.
    #[error("{what} was changed by somebody else meanwhile")]
    Changed {
        /// What.
        what: String,
    },
    /// A value in the metadata store that is not what its key says.
    #[error("the value of metadata key {key} is not what it should be: {problem}")]
    Schema {
        /// The key.
        key: String,
        /// The parser's complaint.
        problem: String,
    },
    /// Text that should be JSON.
    #[error("'{text}' is not JSON: {problem}")]
    NotJson {
        /// As given.
        text: String,
        /// The parser's complaint.
        problem: String,
    },
    /// Output that could not be made.
    #[error("cannot print as JSON: {0}")]
    Json(String),
    /// An image cannot be mapped or unmapped.
    #[error(transparent)]
    Map(#[from] crate::cmd::map::problem::MapError),
    /// A stream is damaged, or does not fit its target.
    #[error(transparent)]
    Stream(#[from] crate::stream::StreamError),
    /// Configuration.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A file or stream.
    #[error("cannot {what}: {source}")]
    Io {
        /// What was tried.
        what: String,
        /// Why it failed.
        source: std::io::Error,
    },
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
    /// A file is no backup of the metadata, or not a whole one.
    #[error("cannot restore {path}: {problem}")]
    Backup {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        problem: crate::backup::BackupError,
    },
    /// `disk check` found damage; it has been printed.
    #[error("{path} is damaged: {findings} finding(s)")]
    Damaged {
        /// The disk.
        path: PathBuf,
        /// How many.
        findings: usize,
    },
    /// A core could not start, or a node ended by itself.
    #[error("node {node} cannot run: {why}")]
    Node {
        /// The node.
        node: wire::NodeId,
        /// Why.
        why: String,
    },
    /// A program that is needed and missing, or that failed.
    #[error("{program} {why}")]
    Program {
        /// Its name.
        program: String,
        /// What happened.
        why: String,
    },
    /// Something did not happen in time.
    #[error("gave up after {seconds} s waiting for {what}")]
    TimedOut {
        /// What was awaited.
        what: String,
        /// How long.
        seconds: u64,
    },
    /// `doctor` found what keeps a node from working as it should; it has been printed.
    #[error("this host has {problems} problem(s)")]
    Unfit {
        /// How many.
        problems: usize,
    },
    /// Ctrl-C or SIGTERM.
    #[error("interrupted")]
    Interrupted,
    /// Whoever returns this has said already what failed: there is nothing to add.
    #[error("it has been reported")]
    Reported,
}

/// What a node's start or a disk command finds wrong with a disk.
#[derive(Debug, Error)]
pub enum DiskProblem {
    /// Never prepared.
    #[error("the disk is blank: it was never prepared")]
    Blank,
    /// Prepared already, and not as asked for.
    #[error("the disk is prepared already: Drystone disk {disk} of cluster {cluster}, {slices} slices")]
    Prepared {
        /// Its identity.
        disk: wire::DiskUuid,
        /// Its cluster.
        cluster: wire::ClusterId,
        /// Its slices.
        slices: usize,
    },
    /// Something else lives there.
    #[error("the disk holds data that is not Drystone's: {}", listed(.found))]
    Foreign {
        /// What, and where.
        found: Vec<Signature>,
        /// What it was to be prepared for, if that is what was asked.
        asked: Option<Preparation>,
    },
    /// It was prepared once, and something else has taken its beginning since.
    #[error("the disk was Drystone disk {disk}, and now holds something else: {}", listed(.found))]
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
    #[error("the disk belongs to node {found}, this is node {ours}")]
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

/// Why the metadata voters could not be changed.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum VotersProblem {
    /// One change at a time.
    #[error("another change of the voters is under way")]
    UnderWay,
    /// Its new voters vote.
    #[error("the new voters vote already: it can only be completed, which takes a moment")]
    TooLate,
    /// There is none.
    #[error("no change is under way")]
    NothingToCancel,
    /// An even number, none, or too many.
    #[error("a metadata group has 1, 3, 5 or 7 voters, no other number")]
    Count,
    /// Most of those that would be left are down.
    #[error("too few of the voters that would be left can be reached: the group would stop")]
    Quorum,
    /// A node that votes cannot be added.
    #[error("a node that is to be added votes already")]
    AlreadyVoter,
    /// A node that does not vote cannot be removed.
    #[error("a node that is to be removed is no voter")]
    NoVoter,
    /// Never registered.
    #[error("the cluster does not know node {0}")]
    UnknownNode(wire::NodeId),
    /// Its lease has ended.
    #[error("node {0} is down")]
    NodeDown(wire::NodeId),
    /// It would give the vote away again.
    #[error("node {0} is drained of everything")]
    NodeDrained(wire::NodeId),
    /// Somebody has cancelled it.
    #[error("somebody has given the change up meanwhile")]
    GivenUp,
    /// It goes on.
    #[error("it is not complete after {seconds} s{}", learner_text(.learner))]
    TakesLong {
        /// How long was waited.
        seconds: u64,
        /// A node that has not caught up, by how many entries, and whether it can be heard.
        learner: Option<(wire::NodeId, u64, bool)>,
    },
    /// Something else.
    #[error("{0}")]
    Other(wire::Status),
}

fn learner_text(learner: &Option<(wire::NodeId, u64, bool)>) -> String {
    match learner {
        Some((node, behind, true)) => format!(": node {node} is {behind} log entries behind"),
        Some((node, _, false)) => format!(": the leader does not hear node {node}"),
        None => String::new(),
    }
}

impl VotersProblem {
    fn hint(&self) -> Option<&'static str> {
        Some(match self {
            Self::NodeDrained(_) => "choose another node, or `drystone node undrain` it first",
            Self::UnderWay => "`drystone meta voters ls` shows how far it is, `cancel` gives it up",
            Self::TooLate | Self::NothingToCancel | Self::AlreadyVoter | Self::NoVoter | Self::GivenUp => {
                "`drystone meta voters ls` shows who votes"
            }
            Self::Count => "replace a voter, or add and remove two at a time",
            Self::Quorum => "start the voters that are down, or replace them one by one first",
            Self::UnknownNode(_) => "start it (`drystone node`); `drystone node ls` shows what there is",
            Self::NodeDown(_) => "start it first: it must be filled before it can vote",
            Self::TakesLong { .. } => {
                "it goes on: repeat the command to wait on, or give it up with `drystone meta voters cancel`"
            }
            Self::Other(_) => return None,
        })
    }
}

impl CliError {
    /// An operation on an image has failed.
    pub fn image_io(what: &'static str, offset: u64, cause: client::IoError) -> Self {
        Self::ImageIo { what, offset, why: cause.to_string(), cause: Some(cause) }
    }

    /// An operation on an image was not accepted.
    pub fn not_submitted(what: &'static str, offset: u64, error: client::SubmitError) -> Self {
        let cause = (error == client::SubmitError::ImageRemoved).then_some(client::IoError::ImageRemoved);
        Self::ImageIo { what, offset, why: error.to_string(), cause }
    }

    /// What the person can do about it.
    pub fn hint(&self) -> Option<String> {
        Some(match self {
            Self::NoCluster => {
                "name any node's control address: --cluster HOST:PORT, or DRYSTONE_CLUSTER in the environment. A host with a \
                 readable /etc/drystone/node.toml needs neither".into()
            }
            Self::Address { .. } => "write HOST:PORT, like 10.0.0.1:7700 or node1:7700".into(),
            Self::Admin { source: client::AdminError::Unreachable { .. }, .. } => {
                "is a node running there (`drystone node`), is this its control address, and does a firewall let the port through?".into()
            }
            Self::Admin { source: client::AdminError::NoAnswer { .. }, .. } => {
                "more than half of the voters must be running: start the missing nodes".into()
            }
            Self::Admin {
                source: client::AdminError::Refused { status: wire::Status::NoMetadata, .. }, ..
            } => "start the voters that are missing; where all have lost their metadata, `drystone meta rebuild` makes \
                  it anew from the disks"
                .into(),
            Self::Admin { source: client::AdminError::Removing, .. } => {
                "`drystone image rm` again finishes the removal".into()
            }
            Self::Admin { source: client::AdminError::Importing, .. }
            | Self::Plan(control::admin::AdminError::Importing { .. }) => {
                "`drystone image ls` shows whether the import goes on, and what to do if it does not".into()
            }
            Self::InUse { why, .. } if !why.may_force => {
                "close it there first (a machine that has died is forgotten within 10 s)".into()
            }
            Self::InUse { why, .. } if why.users.is_empty() => {
                "try again when these nodes answer, or are updated; --force does not ask them".into()
            }
            Self::InUse { .. } => {
                "close it there first (a machine that has died is forgotten within 10 s); --force takes it away \
                 all the same, and whoever uses it gets errors"
                    .into()
            }
            Self::NotRaw { convert, .. } => format!("{convert}   # or --raw: byte by byte all the same"),
            Self::NotFound { kind, .. } | Self::Plan(control::admin::AdminError::NotFound { kind, .. }) => {
                format!("`{}` shows what there is", listing_of(kind)?)
            }
            Self::InTrash { entry, .. } => {
                format!("`drystone trash restore {entry}` brings it back; as {entry} it can also be exported or cloned")
            }
            Self::Plan(control::admin::AdminError::NotEmpty { .. }) => "`drystone image ls --all` shows them, with those in the trash".into(),
            Self::NoRoom { .. } => "see `drystone explain full`".into(),
            Self::Full { .. } => "see `drystone explain full`; the cluster goes on when there is room".into(),
            Self::ImageIo { cause: Some(cause), .. } | Self::Survey(cause) => image_hint(*cause)?.into(),
            Self::TimedOut { .. } => {
                "`drystone status` shows how far things are; a busy machine may only need longer: try again".into()
            }
            Self::Node { .. } => {
                "`drystone doctor` checks this host; the node's log says more (`journalctl -u drystone`)".into()
            }
            Self::Io { source, .. } => io_hint(source.kind())?.into(),
            Self::Plan(control::admin::AdminError::NoRoom { .. } | control::admin::AdminError::TooFull { .. }) => {
                "undrain another node or add one; --primaries-only is enough for maintenance".into()
            }
            Self::Plan(control::admin::AdminError::LastCopy { .. }) => {
                "nothing was changed. `drystone explain pg` says where the copies are".into()
            }
            Self::Voters { problem, .. } => problem.hint()?.into(),
            Self::Changed { .. } => "look at it again and repeat the command if it still makes sense".into(),
            Self::Map(problem) => problem.hint()?,
            Self::Stream(problem) => problem.hint()?,
            Self::Config(_) => "docs/config.md explains every key; `drystone node --new-config` prints a file".into(),
            Self::DiskOpen(reactor::backend::DiskOpenError::InUse(_)) => {
                "another node or a mounted file system has it: `fuser -v DISK` says who".into()
            }
            Self::Backup { .. } => {
                "each node keeps copies of its own in `backups`, in its data_dir; `drystone meta rebuild` needs none".into()
            }
            Self::Disk { path, problem } => problem.hint(&shell_word(path))?,
            Self::Damaged { .. } => {
                "the other copies hold the data: with the node stopped, `drystone disk check --repair` repairs \
                 what is safe to repair"
                    .into()
            }
            Self::Program { program, .. } if program.contains("fio") => {
                "apt-get install fio (the engine fits the versions of Debian 12 and 13)".into()
            }
            _ => return None,
        })
    }
}

/// The command that lists things of a kind.
fn listing_of(kind: &str) -> Option<&'static str> {
    Some(match kind {
        "image" => "drystone image ls",
        "snapshot" => "drystone snap ls",
        "trash entry" => "drystone trash ls",
        "pool" => "drystone pool ls",
        "placement group" => "drystone pg ls",
        "disk" => "drystone disk ls",
        "node" => "drystone node ls",
        "key" => "drystone meta get / --keys",
        _ => return None,
    })
}

/// What a person can do about a failed operation on an image.
fn image_hint(cause: client::IoError) -> Option<&'static str> {
    use client::IoError;
    Some(match cause {
        IoError::NoSpace => "`drystone explain full` says what takes the space",
        IoError::Corrupt | IoError::Device => {
            "no copy of this block could be read: `drystone status` names what is damaged, and the way out"
        }
        IoError::ImageRemoved | IoError::NotFound => {
            "`drystone snap ls` and `drystone image ls --all` show what is left"
        }
        IoError::FENCED => "another host has taken the image: `drystone image ls` says who has it open",
        IoError::TOO_MANY_FINDINGS => "more than 4 TiB differ: export the image as a raw disk instead",
        IoError::Invalid => return None,
        IoError::TimedOut | IoError::Refused(_) => {
            "`drystone status` says what does not serve; repeat the command when all does"
        }
    })
}

/// What a person can do about an error of the operating system; nothing where its own words say it all.
fn io_hint(kind: ErrorKind) -> Option<&'static str> {
    Some(match kind {
        ErrorKind::NotFound => "is the path right, and is the file system mounted?",
        ErrorKind::PermissionDenied => "run it as root, or as a user who may",
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge => {
            "make room there, or choose another place"
        }
        ErrorKind::ReadOnlyFilesystem => "mount it writable, or choose another place",
        ErrorKind::AddrInUse => "something else listens there: `ss -ltnp` says what",
        ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset | ErrorKind::TimedOut => {
            "`drystone status` says whether the node is up"
        }
        // Whoever read the output has seen enough.
        ErrorKind::BrokenPipe => return None,
        _ => "`dmesg` may say more, if a device is at fault",
    })
}

/// A path as a shell wants it.
pub fn shell_word(path: &Path) -> String {
    let text = path.display().to_string();
    let plain = |c: char| c.is_alphanumeric() || "/._-+:,@%=".contains(c);
    if text.chars().all(plain) { text } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

impl DiskProblem {
    /// `path` is a shell's word.
    fn hint(&self, path: &str) -> Option<String> {
        Some(match self {
            Self::Blank => format!("prepare it: drystone disk prepare {path}"),
            Self::Prepared { .. } => "--force prepares it anew and destroys what is on it".into(),
            Self::Foreign { asked, .. } => {
                let flags = asked.map_or(String::new(), |Preparation { cluster, slices }| {
                    format!(" --slices {slices} --cluster-id {cluster}")
                });
                format!(
                    "`wipefs {path}` and `lsblk -f` say more. If it is the right disk, this destroys what is on it: \
                     drystone disk prepare --force{flags} {path}"
                )
            }
            Self::Overwritten { .. } => format!(
                "if that came by mistake and the disk is still Drystone's: drystone disk check --repair {path}; if nobody \
                 needs what is on it: drystone disk prepare --force {path}"
            ),
            Self::OtherCluster { .. } | Self::OtherGroup { .. } => format!(
                "move the disk back, or check cluster.id in the configuration. If nobody needs what is on it: drystone \
                 disk prepare --force {path}"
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
            Self::Layout(_) | Self::Io(_) => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_in_a_hint_can_be_pasted() {
        for (path, word) in [
            ("/dev/disk/by-id/wwn-0x5", "/dev/disk/by-id/wwn-0x5"),
            ("/srv/Größe", "/srv/Größe"),
            ("/srv/my disk", "'/srv/my disk'"),
            ("/srv/it's", r"'/srv/it'\''s'"),
            ("/srv/$(x)", "'/srv/$(x)'"),
        ] {
            assert_eq!(shell_word(Path::new(path)), word);
        }
    }

    #[test]
    fn errors_of_the_system_and_the_cluster_say_what_to_do_next() {
        let io = |kind: ErrorKind| CliError::Io { what: "open x".into(), source: kind.into() };
        let image_io = |cause| CliError::image_io("read", 0, cause);
        for (error, next) in [
            (io(ErrorKind::PermissionDenied), "as root"),
            (io(ErrorKind::StorageFull), "make room"),
            (io(ErrorKind::Other), "dmesg"),
            (image_io(client::IoError::TimedOut), "what does not serve"),
            (image_io(client::IoError::Corrupt), "what is damaged"),
            (image_io(client::IoError::NoSpace), "drystone explain full"),
            (image_io(client::IoError::ImageRemoved), "drystone snap ls"),
            (CliError::TimedOut { what: "x".into(), seconds: 1 }, "drystone status"),
            (CliError::Node { node: wire::NodeId(1), why: "x".into() }, "drystone doctor"),
            (CliError::NotFound { kind: "disk", name: "x".into() }, "drystone disk ls"),
        ] {
            let hint = error.hint().unwrap_or_default();
            assert!(hint.contains(next), "{error}: {hint}");
        }
        assert_eq!(io(ErrorKind::BrokenPipe).hint(), None, "`drystone … | head` is nobody's mistake");
    }
}
