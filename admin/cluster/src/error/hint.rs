//! Tells the user what to do about an error.

use super::{Error, InUse, is_service};
use crate::standalone::start_command;
use client::{AdminError as RequestError, IoError};
use meta::txn::AdminError as PlanError;
use meta::txn::snapshots::LayerError;
use placement::files::Kind;
use std::io::ErrorKind;
use wire::Status;

const NO_SPACE_HINT: &str = "`drystone usage` shows whether a quota is reached; an administrator sees what takes the space with `drystone explain full`";

const IMPORTING: &str =
    "`drystone image ls` shows whether the import is still running, and what to do if not";

pub(super) fn of(error: &Error) -> Option<String> {
    match error {
        Error::Plan(refusal) => plan_hint(refusal),
        Error::InUse { why, .. } => in_use_hint(why),
        Error::Stream(problem) => problem.hint(),
        Error::OtherSite { hint, .. } => hint.clone(),
        Error::NotFound { kind, .. } => not_found_hint(kind),
        Error::NotRaw { convert, format, .. } => {
            let direct = format.direct_conversion().map(|way| format!("{way}; ")).unwrap_or_default();
            Some(format!("{convert}   # {direct}or --raw: byte by byte all the same"))
        }
        Error::LacksPrefix { name, kind } => Some(format!(
            "there is a {} of that name: write {}",
            kind.noun(),
            meta::txn::quoted(&kind.image_name(name))
        )),
        Error::InTrash { entry, .. } => Some(format!(
            "`drystone trash restore {entry}` brings it back; as {entry} it can also be exported or cloned"
        )),
        _ => standalone_hint(error).or_else(|| fixed_hint(error).map(str::to_owned)),
    }
}

/// Replaces the hints that name systemd, where `drystone start` runs the node.
fn standalone_hint(error: &Error) -> Option<String> {
    match error {
        Error::Admin { source: RequestError::Unreachable { .. }, .. } => {
            Some(format!("is a node running there? `{}` starts the one on this host", start_command()?))
        }
        Error::Node { .. } => Some(format!(
            "`drystone doctor` checks this host; the output of `{}` says more",
            start_command()?
        )),
        _ => None,
    }
}

/// The hints that contain no names.
fn fixed_hint(error: &Error) -> Option<&'static str> {
    Some(match error {
        Error::NoCluster => {
            "name any node's control address: --cluster HOST:PORT, or DRYSTONE_CLUSTER in the environment. \
             A host with a readable /etc/drystone/node.toml needs neither"
        }
        Error::Address { .. } => "write HOST:PORT, like 10.0.0.1:7700 or node1:7700",
        Error::Admin { source, .. } => request_hint(source)?,
        Error::NoRoom { .. } => NO_SPACE_HINT,
        Error::Full { .. } => "see `drystone explain full`; the cluster continues when there is room",
        Error::ImageIo { cause: Some(cause), .. } | Error::Scan(cause) => image_hint(*cause)?,
        Error::TimedOut { .. } => {
            "`drystone status` shows how far things are; a busy machine may only need longer: try again"
        }
        Error::Node { .. } => {
            "`drystone doctor` checks this host; the node's log says more (`journalctl -u drystone`)"
        }
        Error::Io { source, .. } => io_hint(source)?,
        Error::Voters { problem, .. } => problem.hint()?,
        Error::Changed { .. } => "look at it again and repeat the command if it still makes sense",
        Error::Fio(_) => "apt-get install fio (the engine fits the versions of Debian 12 and 13)",
        _ => return None,
    })
}

fn request_hint(error: &RequestError) -> Option<&'static str> {
    Some(match error {
        RequestError::Unreachable { .. } => {
            "is a node running there (`systemctl start drystone`, or `drystone node`), is this its control address, \
             and does a firewall let the port through?"
        }
        RequestError::NoAnswer { last: Status::NoSpace } => {
            "the metadata is full: remove pools, images or snapshots that are not needed, \
             or see docs/operate/growing.md"
        }
        RequestError::PoolNotServing => {
            "`drystone status` says what does not serve; repeat the command when all does"
        }
        RequestError::NoAnswer { .. } => {
            "more than half of the voters must be running: start the missing nodes (`systemctl start drystone`). \
             If they run, this node's log says why it cannot reach them"
        }
        RequestError::Refused { status: Status::NoMetadata, .. } => {
            "start the voters that are missing; where all have lost their metadata, \
             `drystone meta rebuild` makes it again from the disks"
        }
        RequestError::Removing => "`drystone image rm` again finishes the removal",
        RequestError::Importing => {
            "`drystone image ls` shows which it is, and what to do about an import. For a standby, see `drystone backup promote --help`"
        }
        _ => return None,
    })
}

fn plan_hint(refusal: &PlanError) -> Option<String> {
    let hint = match refusal {
        PlanError::Importing { .. } => IMPORTING,
        PlanError::Layers(LayerError::InUse(image)) => return stop_hint(image),
        PlanError::NotFound { kind: "pool", name, .. } if name == "fs" => {
            "among images, fs/NAME is a file system: `drystone fs create` makes one"
        }
        PlanError::NotFound { kind: "pool", name, .. } if name == "s3" => {
            "among images, s3/NAME is a store: `drystone s3 create` makes one"
        }
        PlanError::NotFound { kind, .. } => return not_found_hint(kind),
        // A creation that was interrupted may have left out its later steps.
        PlanError::Exists { kind, name } if *kind == Kind::Store.noun() => {
            return Some(format!(
                "to use that store, `drystone s3 key create USER --store={}` prints a new access key, \
                 and `drystone s3 bucket create` adds a bucket",
                meta::txn::quoted(name)
            ));
        }
        PlanError::Exists { kind, .. } if *kind == Kind::FileSystem.noun() => {
            "to use that file system, `drystone fs export` lets hosts mount it"
        }
        PlanError::NotEmpty { .. } => {
            "`drystone image ls --all` shows them, with those in the trash, \
             `drystone fs ls` the file systems, and `drystone s3 ls` the stores"
        }
        PlanError::OverQuota(_) => {
            "`drystone usage` shows what is used. Remove something, also from the trash, or ask an administrator for more"
        }
        PlanError::Shrinks { .. } => "--shrink allows a smaller size",
        PlanError::NoRoom { .. } | PlanError::TooFull { .. } => {
            "undrain another node or add one; --primaries-only is enough for maintenance"
        }
        PlanError::LastCopy { .. } => "nothing was changed. `drystone explain pg` says where the copies are",
        _ => return None,
    };
    Some(hint.to_owned())
}

fn in_use_hint(in_use: &InUse) -> Option<String> {
    if in_use.users.iter().any(is_service) {
        return stop_hint(&in_use.image);
    }

    let hint = if !in_use.may_force {
        "close it there first (a machine that has died is forgotten within 10 s)"
    } else if in_use.users.is_empty() {
        "try again when these nodes answer, or are updated; --force does not ask them"
    } else {
        "close it there first (a machine that has died is forgotten within 10 s); --force takes it away \
         all the same, and whoever uses it gets errors"
    };
    Some(hint.to_owned())
}

fn not_found_hint(kind: &str) -> Option<String> {
    Some(format!("`{}` shows what there is", listing_of(kind)?))
}

/// Says how to make the services close an image, if it is a volume.
fn stop_hint(image: &str) -> Option<String> {
    let (kind, volume_name) = meta::txn::files::split_volume_name(image)?;
    let command = kind.command();
    let word = meta::txn::last_word(volume_name);
    let first = if kind == Kind::FileSystem { "end its FUSE mounts first. Then " } else { "" };

    Some(format!(
        "{first}`drystone {command} stop {word}` has the services close it, and `drystone {command} start {word}` ends that. \
         If it is stopped already, that service hangs: end its process"
    ))
}

/// The command that lists things of a kind.
fn listing_of(kind: &str) -> Option<&'static str> {
    Some(match kind {
        "image" => "drystone image ls",
        meta::txn::files::NOUN => "drystone fs ls",
        meta::txn::files::STORE_NOUN => "drystone s3 ls",
        "bucket" => "drystone s3 bucket ls",
        "access key" | "S3 user" => "drystone s3 key ls",
        "export" => "drystone fs exports",
        "snapshot" => "drystone snap ls",
        "trash entry" => "drystone trash ls",
        "pool" => "drystone pool ls",
        "placement group" => "drystone pg ls",
        "disk" => "drystone disk ls",
        "node" => "drystone node ls",
        "rack" | "room" | "site" => "drystone node tree",
        meta::txn::access::CLIENT_KEY => "drystone key ls",
        "key" => "drystone meta get / --keys",
        _ => return None,
    })
}

fn image_hint(cause: IoError) -> Option<&'static str> {
    Some(match cause {
        IoError::NoSpace => NO_SPACE_HINT,
        IoError::Corrupt | IoError::Device => {
            "no copy of this block could be read: `drystone status` names what is damaged, and the way out. \
             `drystone image export … --skip-lost` saves the rest"
        }
        IoError::ImageRemoved | IoError::NotFound => {
            "`drystone snap ls` and `drystone image ls --all` show what is left"
        }
        IoError::FENCED => "another host has taken the image: `drystone image ls` says who has it open",
        IoError::DENIED => "`drystone key ls` shows an administrator what became of the key",
        IoError::Invalid | IoError::TooManyFindings => return None,
        _ => "`drystone status` says what does not serve; repeat the command when all does",
    })
}

/// Returns `None` where the operating system's own message says it all.
fn io_hint(error: &std::io::Error) -> Option<&'static str> {
    Some(match error.kind() {
        ErrorKind::NotFound | ErrorKind::NotADirectory => {
            "is the path right, and is the file system mounted?"
        }
        ErrorKind::PermissionDenied => "run it as root, or as a user who may",
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge => {
            "make room there, or choose another place"
        }
        ErrorKind::AlreadyExists => "choose another name, or remove that file first",
        ErrorKind::IsADirectory => "name a file",
        ErrorKind::ReadOnlyFilesystem => "mount it writable, or choose another place",
        ErrorKind::AddrInUse => "something else listens there: `ss -ltnp` says what",
        ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset | ErrorKind::TimedOut => {
            "`drystone status` says whether the node is up"
        }
        // Whoever read the output has seen enough.
        ErrorKind::BrokenPipe => return None,
        ErrorKind::AddrNotAvailable => "`ip address` lists the addresses of this host",
        // The kernel has no part in an error without a number.
        _ if error.raw_os_error().is_none() => return None,
        _ => "`dmesg` may say more, if a device is at fault",
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Failure;

    #[test]
    fn errors_of_the_system_and_the_cluster_say_what_to_do_next() {
        let io = |kind: ErrorKind| Error::Io { what: "open x".into(), source: kind.into() };
        let image_io = |cause| Error::image_io("read", 0, cause);
        for (error, next) in [
            (io(ErrorKind::PermissionDenied), "as root"),
            (io(ErrorKind::StorageFull), "make room"),
            (io(ErrorKind::AlreadyExists), "another name"),
            (Error::io("read x", std::io::Error::from_raw_os_error(5)), "dmesg"),
            (image_io(IoError::TimedOut), "what does not serve"),
            (image_io(IoError::Corrupt), "what is damaged"),
            (image_io(IoError::NoSpace), "drystone explain full"),
            (image_io(IoError::ImageRemoved), "drystone snap ls"),
            (Error::TimedOut { what: "x".into(), seconds: 1 }, "drystone status"),
            (Error::Node { node: wire::NodeId(1), why: "x".into() }, "drystone doctor"),
            (Error::NotFound { kind: "disk", name: "x".into() }, "drystone disk ls"),
        ] {
            let hint = error.hint().unwrap_or_default();
            assert!(hint.contains(next), "{error}: {hint}");
        }
        assert_eq!(io(ErrorKind::BrokenPipe).hint(), None, "`drystone … | head` is nobody's mistake");
    }
}
