//! `drystone image export`: an image becomes a file again, or a stream.

use super::DEPTH_MAX;
use crate::cmd::Global;
use crate::output;
use admin::Error;
use admin::cluster::Cluster;
use admin::context::{Context, Step};
use admin::data::stream::send::{Estimate, Outgoing, base_of};
use admin::data::stream::source::Source;
use admin::data::transfer::{self, DEFAULT_DEPTH, Moved, Pace, Sink, write_failed};
use admin::system::paths::{directory_of, open_directory_of};
use admin::units::ByteSize;
use clap::Args;
use node::signatures;
use rustix::fs::OFlags;
use serde::Serialize;
use std::fs::{File, OpenOptions, Permissions};
use std::io::{ErrorKind, IsTerminal, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;

/// An export.
#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("streamed").multiple(true))]
pub struct ExportArgs {
    /// The image, or IMAGE@SNAPSHOT
    pub name: String,
    /// The file or block device, or - for standard output
    #[arg(required_unless_present = "dry_run")]
    pub target: Option<PathBuf>,
    /// Write a full stream instead of a raw disk. That of a snapshot starts a chain of backups
    #[arg(long, group = "streamed")]
    pub stream: bool,
    /// Write a stream of what differs from this snapshot of the same image
    #[arg(long, value_name = "SNAPSHOT", group = "streamed", visible_alias = "from-snap")]
    pub since: Option<String>,
    /// Go on with a stream that was cut off, where `drystone image import --resume-point` says
    #[arg(long, value_name = "BYTE", requires = "streamed")]
    pub resume: Option<u64>,
    /// Overwrite a file that exists, or a block device
    #[arg(long)]
    pub force: bool,
    /// Say how large the output would be, and write nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Requests of 1 MiB in flight
    #[arg(long, default_value_t = DEFAULT_DEPTH, value_parser = clap::value_parser!(u16).range(1..=DEPTH_MAX))]
    pub depth: u16,
}

pub(super) fn run(global: &Global, cluster: &mut Cluster, args: &ExportArgs) -> Result<(), Error> {
    let stop = global.stop()?;
    let (image, named) = cluster.resolve(&args.name)?;
    let base = args.since.as_deref().map(|since| base_of(cluster, &image, since)).transpose()?;
    let (base, is_stream) = (base.as_ref(), args.stream || args.since.is_some());
    // No earlier transfer can have brought a part of this instant.
    let from = args.resume.filter(|_| named.is_some()).unwrap_or(0);
    let path = args.target.as_deref().filter(|_| !args.dry_run);
    let target = path.map(|path| Target::open(path, args.force)).transpose()?;
    if let Some(target) = target.as_ref().filter(|_| !is_stream) {
        // Before a snapshot is taken for nothing.
        target.check_room(named.as_ref().map_or(image.disk_bytes(), |snapshot| snapshot.disk_bytes))?;
    }
    let source = match (&named, &target) {
        (Some(snapshot), _) => Source::of_snapshot(cluster, &image, snapshot, base)?,
        (None, Some(_)) => Source::of_image(global, cluster, &image, base)?,
        (None, None) => Source::unguarded(cluster, &image)?,
    };
    let Some(Target { mut sink, beside, device }) = target else {
        let found = Outgoing::find(cluster, &source, base, from, &stop);
        return estimate(global, &args.name, &source.close(global, cluster, found)?.0, is_stream);
    };
    let check_room = |bytes| device.as_ref().map_or(Ok(()), |device| device.check_room(bytes));
    let bar = global.bar("exporting", Some(source.open.size_bytes));
    let pace = Pace { depth: args.depth.into(), bar: &bar, stop: &stop, patience: None };
    let moved = if is_stream {
        Outgoing::find(cluster, &source, base, from, &stop).and_then(|stream| {
            check_room(stream.estimate().stream_bytes)?;
            match &mut sink {
                Sink::Stream(out) => stream.write(cluster, out, pace),
                Sink::Sparse(file) => {
                    let moved = stream.write(cluster, file, pace)?;
                    file.sync_all().map_err(write_failed).map(|()| moved)
                }
            }
        })
    } else {
        check_room(cluster.disk_bytes(source.open))
            .and_then(|()| transfer::export(cluster, source.open, sink, pace))
    };
    bar.tell(Step::End);
    let (moved, one_instant) = source.close(global, cluster, moved)?;
    device.map_or(Ok(()), |device| device.file.sync_all()).map_err(write_failed)?;
    beside.map_or(Ok(()), Beside::take_its_place)?;
    if is_stream && named.is_none() {
        output::aside("note: no later stream can build on this one: for a chain, export a snapshot");
    }
    match path {
        // Standard output belongs to the data.
        Some(path) if path.as_os_str() == "-" => Ok(()),
        _ => global.either(
            &Exported { moved, one_instant },
            &moved.sentence(&format!("image {} exported", args.name)),
        ),
    }
}

#[derive(Serialize)]
struct Exported {
    #[serde(flatten)]
    moved: Moved,
    one_instant: bool,
}

fn estimate(global: &Global, name: &str, stream: &Outgoing, is_stream: bool) -> Result<(), Error> {
    let Estimate { stream_bytes, data_bytes } = stream.estimate();
    let (what, output_bytes) =
        if is_stream { ("stream", stream_bytes) } else { ("raw disk", stream.header.disk_bytes) };
    let text = format!(
        "the {what} of {name} would have at most {}, with at most {} of data",
        ByteSize(output_bytes),
        ByteSize(data_bytes)
    );
    global.either(&serde_json::json!({ "output_bytes": output_bytes, "data_bytes": data_bytes }), &text)
}

/// Where an export goes.
struct Target {
    sink: Sink,
    beside: Option<Beside>,
    device: Option<Device>,
}

/// A block device that is written.
struct Device {
    file: File,
    path: PathBuf,
    room_bytes: u64,
}

impl Device {
    /// Leaves the position where it is.
    fn of(mut file: File, path: &Path) -> std::io::Result<Self> {
        let (at, end) = (file.stream_position()?, file.seek(SeekFrom::End(0))?);
        file.seek(SeekFrom::Start(at))?;
        Ok(Self { file, path: path.to_owned(), room_bytes: end.saturating_sub(at) })
    }

    fn check_room(&self, bytes: u64) -> Result<(), Error> {
        if bytes <= self.room_bytes {
            return Ok(());
        }
        let (room, needed) = (ByteSize(self.room_bytes).exact(), ByteSize(bytes).exact());
        Err(refused(
            &self.path,
            &format!("the device has {room}, and {needed} are needed; nothing was written"),
        ))
    }
}

impl Target {
    /// A regular file is written beside its place; devices and pipes are written as they are.
    fn open(path: &Path, force: bool) -> Result<Self, Error> {
        let failed = |source| failure(path, source);
        let file = match std::fs::metadata(path) {
            _ if path.as_os_str() == "-" => {
                std::io::stdout().as_fd().try_clone_to_owned().map_err(failed)?.into()
            }
            Ok(meta) if meta.file_type().is_block_device() => open_device(path, force)?,
            Ok(meta) if !meta.is_file() => OpenOptions::new().write(true).open(path).map_err(failed)?,
            Ok(_) if !force => return Err(failed(ErrorKind::AlreadyExists.into())),
            _ => return open_file(path, force).map(|(sink, beside)| Self { sink, beside, device: None }),
        };
        if file.is_terminal() {
            let why = "it is binary data: name a file, or redirect the output";
            return Err(Error::refused("export to a terminal", why));
        }
        let is_device = file.metadata().map_err(failed)?.file_type().is_block_device();
        let device = is_device.then(|| Device::of(file.try_clone()?, path)).transpose().map_err(failed)?;
        Ok(Self { sink: Sink::Stream(Box::new(file)), beside: None, device })
    }

    fn check_room(&self, bytes: u64) -> Result<(), Error> {
        self.device.as_ref().map_or(Ok(()), |device| device.check_room(bytes))
    }
}

/// Opens a block device exclusively: not one that is mounted, or that LVM, RAID or a node has.
fn open_device(path: &Path, force: bool) -> Result<File, Error> {
    // Without --force it is only looked at: closing a device that was open for writing makes udev probe it.
    let opened =
        OpenOptions::new().read(!force).write(force).custom_flags(OFlags::EXCL.bits() as i32).open(path);
    let file = opened.map_err(|error| match error.kind() {
        ErrorKind::ResourceBusy => {
            refused(path, "the device is in use: it is mounted, or another program has it")
        }
        _ => failure(path, error),
    })?;
    if force {
        return Ok(file);
    }
    let found = signatures::Disk::new(&file).and_then(|disk| disk.known()).unwrap_or_default();
    let holds =
        if found.is_empty() { String::new() } else { format!(" that holds {}", signatures::listed(&found)) };
    Err(refused(path, &format!("it is a block device{holds}: --force overwrites it")))
}

fn refused(target: &Path, why: &str) -> Error {
    Error::refused(format!("export to {}", target.display()), why.to_owned())
}

/// A file that gets its name when it is complete; dropped earlier, it is removed.
struct Beside {
    file: NamedTempFile,
    target: PathBuf,
    force: bool,
}

impl Beside {
    /// In the target's directory, under a name that says what it is if nobody is left to remove it.
    fn create(target: PathBuf, force: bool) -> std::io::Result<Self> {
        let mut prefix = target.file_name().unwrap_or_default().to_os_string();
        prefix.push(".");
        // What it replaces was for certain people; a new file is for those that the umask leaves.
        let mode = std::fs::metadata(&target).map_or(0o666, |meta| meta.permissions().mode() & 0o777);
        let file = tempfile::Builder::new()
            .prefix(&prefix)
            .suffix(".partial")
            .permissions(Permissions::from_mode(mode))
            .tempfile_in(directory_of(&target))?;
        Ok(Self { file, target, force })
    }

    /// Its data is on disk; now it gets its name, at once and whole.
    fn take_its_place(self) -> Result<(), Error> {
        let Self { file, target, force } = self;
        let persisted = if force { file.persist(&target) } else { file.persist_noclobber(&target) };
        persisted.map_err(|error| failure(&target, error.error))?;
        // The name itself is to survive a power cut, too. Not every file system can do it.
        let _ = open_directory_of(&target).and_then(|directory| directory.sync_all());
        Ok(())
    }
}

fn failure(target: &Path, source: std::io::Error) -> Error {
    if source.kind() == ErrorKind::AlreadyExists {
        return refused(target, "the file exists: --force overwrites it");
    }
    Error::io(format!("write {}", target.display()), source)
}

fn open_file(path: &Path, force: bool) -> Result<(Sink, Option<Beside>), Error> {
    let failed = |source| failure(path, source);
    // Through a symbolic link the file is replaced to which it leads.
    let target = std::fs::canonicalize(path).unwrap_or_else(|_| path.to_path_buf());
    match Beside::create(target, force) {
        Ok(beside) => {
            let file = beside.file.as_file().try_clone().map_err(failed)?;
            Ok((Sink::Sparse(file), Some(beside)))
        }
        // A file that may be written in a directory that may not.
        Err(error) if force && error.kind() == ErrorKind::PermissionDenied && path.exists() => {
            let file = OpenOptions::new().write(true).truncate(true).open(path).map_err(failed)?;
            tracing::warn!(
                "{} is written in place: until this ends, a part of it is missing",
                path.display()
            );
            Ok((Sink::Sparse(file), None))
        }
        Err(error) => Err(failed(error)),
    }
}
