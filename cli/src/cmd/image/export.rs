//! `drystone image export`: an image becomes a file again, or a stream.

use super::{DEFAULT_DEPTH, DEPTH_MAX, moved_line, progress, stop};
use crate::cluster::Cluster;
use crate::cmd::Global;
use crate::error::CliError;
use crate::paths::{directory_of, open_directory_of};
use crate::stream::send::{Order, send};
use crate::transfer::{self, Pace, Sink};
use clap::Args;
use client::OpenMode;
use std::fs::{OpenOptions, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;

/// An export.
#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("streamed").multiple(true))]
pub struct ExportArgs {
    /// The image, or IMAGE@SNAPSHOT
    pub name: String,
    /// The file, or - for standard output
    pub target: PathBuf,
    /// Write a full stream of the snapshot instead of a raw disk: the start of a chain of backups
    #[arg(long, group = "streamed")]
    pub stream: bool,
    /// Write a stream of what differs from this snapshot of the same image
    #[arg(long, value_name = "SNAPSHOT", group = "streamed", visible_alias = "from-snap")]
    pub since: Option<String>,
    /// Go on with a stream that was cut off, where `drystone image import --resume-point` says
    #[arg(long, value_name = "BYTE", requires = "streamed")]
    pub resume: Option<u64>,
    /// Overwrite a file that exists
    #[arg(long)]
    pub force: bool,
    /// Requests of 1 MiB under way
    #[arg(long, default_value_t = DEFAULT_DEPTH, value_parser = clap::value_parser!(u16).range(1..=DEPTH_MAX))]
    pub depth: u16,
}

pub(super) fn run(global: &Global, cluster: &mut Cluster, args: &ExportArgs) -> Result<(), CliError> {
    let stop = stop()?;
    let image = cluster.open(&args.name, OpenMode::ReadOnly)?;
    let to_stdout = args.target.as_os_str() == "-";
    let (sink, beside) = if to_stdout {
        (Sink::Stream(Box::new(std::io::stdout().lock())), None)
    } else {
        open_target(&args.target, args.force)?
    };
    let bar = progress(global, image.size_bytes, "exporting");
    let pace = Pace { depth: args.depth.into(), bar: &bar, stop: &stop, patience: None };
    let moved = if args.stream || args.since.is_some() {
        let order = Order { spec: &args.name, since: args.since.as_deref(), from: args.resume.unwrap_or(0) };
        send(cluster, order, sink, pace)
    } else {
        transfer::export(cluster, image, sink, pace)
    };
    bar.finish_and_clear();
    let moved = moved?;
    if let Some(beside) = beside {
        beside.take_its_place()?;
    }
    if to_stdout {
        return Ok(()); // standard output belongs to the data
    }
    moved_line(global, &format!("image {} exported", args.name), moved)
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
    fn take_its_place(self) -> Result<(), CliError> {
        let Self { file, target, force } = self;
        let persisted = if force { file.persist(&target) } else { file.persist_noclobber(&target) };
        persisted.map_err(|error| failure(&target, error.error))?;
        // The name itself is to survive a power cut, too. Not every file system can do it.
        let _ = open_directory_of(&target).and_then(|directory| directory.sync_all());
        Ok(())
    }
}

fn failure(target: &Path, source: std::io::Error) -> CliError {
    if source.kind() == ErrorKind::AlreadyExists {
        return CliError::Refused {
            what: format!("export to {}", target.display()),
            why: "the file exists: --force overwrites it".into(),
        };
    }
    CliError::Io { what: format!("write {}", target.display()), source }
}

/// Opens where an export goes. A regular file is written beside its place; devices and pipes are written as they are.
fn open_target(path: &Path, force: bool) -> Result<(Sink, Option<Beside>), CliError> {
    let failed = |source| failure(path, source);
    match std::fs::metadata(path) {
        Ok(meta) if !meta.is_file() => {
            let file = OpenOptions::new().write(true).open(path).map_err(failed)?;
            return Ok((Sink::Stream(Box::new(file)), None));
        }
        Ok(_) if !force => return Err(failed(ErrorKind::AlreadyExists.into())),
        _ => {}
    }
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
