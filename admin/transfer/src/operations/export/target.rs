//! The file, device or pipe that an export is written to.

use admin_cluster::Error;
use admin_cluster::context::Context;
use admin_cluster::data::transfer::Sink;
use admin_cluster::units::ByteSize;
use rustix::fs::{Access, OFlags};
use rustix::io::Errno;
use std::fs::{File, OpenOptions, Permissions};
use std::io::{ErrorKind, IsTerminal, Seek, SeekFrom};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use support_os::paths::{directory_of, open_directory_of};
use support_os::signatures;
use tempfile::NamedTempFile;

/// Where an export goes.
pub(super) struct Target {
    pub sink: Sink,
    pub partial: Option<PartialFile>,
    pub device: Option<Device>,
}

/// A block device that is written.
pub(super) struct Device {
    pub file: File,
    path: PathBuf,
    room_bytes: u64,
}

impl Device {
    /// Measures the space from the file's position to its end, and restores the position.
    fn of(mut file: File, path: &Path) -> std::io::Result<Self> {
        let position = file.stream_position()?;
        let end = file.seek(SeekFrom::End(0))?;
        file.seek(SeekFrom::Start(position))?;
        Ok(Self { file, path: path.to_owned(), room_bytes: end.saturating_sub(position) })
    }

    pub fn check_room(&self, bytes: u64) -> Result<(), Error> {
        if bytes <= self.room_bytes {
            return Ok(());
        }

        let room = ByteSize(self.room_bytes).exact();
        let needed = ByteSize(bytes).exact();
        Err(refused(
            &self.path,
            &format!("the device has {room}, and {needed} are needed; nothing was written"),
        ))
    }
}

impl Target {
    /// A regular file is written beside its place; devices and pipes are written as they are.
    pub fn open(context: &dyn Context, path: &Path, force: bool) -> Result<Self, Error> {
        let failed = |source| write_error(path, source);
        let file = match std::fs::metadata(path) {
            _ if path.as_os_str() == "-" => context.output().map_err(failed)?,
            Ok(meta) if meta.file_type().is_block_device() => {
                // Without --overwrite it is only looked at: closing a device that was open for writing makes udev probe it.
                open_device(path, force, OpenOptions::new().read(!force).write(force))?
            }
            Ok(meta) if !meta.is_file() => OpenOptions::new().write(true).open(path).map_err(failed)?,
            Ok(_) if !force => return Err(failed(ErrorKind::AlreadyExists.into())),
            _ => return open_file(path, force),
        };

        if file.is_terminal() {
            let why = "it is binary data: name a file, or redirect the output";
            return Err(Error::refused("export to a terminal", why));
        }

        let is_device = file.metadata().map_err(failed)?.file_type().is_block_device();
        let device = if is_device {
            Some(Device::of(file.try_clone().map_err(failed)?, path).map_err(failed)?)
        } else {
            None
        };
        Ok(Self { sink: Sink::Stream(Box::new(file)), partial: None, device })
    }

    /// Refuses the paths that [`Self::open`] refuses, but opens nothing for writing. Returns the block device, if it is one.
    pub fn dry_run(path: &Path, force: bool) -> Result<Option<Device>, Error> {
        let failed = |source| write_error(path, source);
        let writable = match std::fs::metadata(path) {
            _ if path.as_os_str() == "-" => Ok(()),
            Ok(meta) if meta.file_type().is_block_device() => {
                let file = open_device(path, force, OpenOptions::new().read(true))?;
                check_writable(path).map_err(failed)?;
                return Device::of(file, path).map(Some).map_err(failed);
            }
            Ok(meta) if meta.is_dir() => Err(Errno::ISDIR.into()),
            Ok(meta) if !meta.is_file() => check_writable(path),
            Ok(_) if !force => Err(ErrorKind::AlreadyExists.into()),
            Ok(_) => check_writable(directory_of(path)).or_else(|_| check_writable(path)),
            Err(error) if error.kind() == ErrorKind::NotFound => check_writable(directory_of(path)),
            Err(error) => Err(error),
        };

        writable.map_err(failed)?;
        Ok(None)
    }

    pub fn check_room(&self, bytes: u64) -> Result<(), Error> {
        match &self.device {
            Some(device) => device.check_room(bytes),
            None => Ok(()),
        }
    }
}

fn check_writable(path: &Path) -> std::io::Result<()> {
    Ok(rustix::fs::access(path, Access::WRITE_OK)?)
}

/// Opens a block device exclusively: not one that is mounted, or that LVM, RAID or a node has.
fn open_device(path: &Path, force: bool, options: &mut OpenOptions) -> Result<File, Error> {
    let opened = options.custom_flags(OFlags::EXCL.bits() as i32).open(path);
    let file = opened.map_err(|error| match error.kind() {
        ErrorKind::ResourceBusy => {
            refused(path, "the device is in use: it is mounted, or another program has it")
        }
        _ => write_error(path, error),
    })?;

    if force {
        return Ok(file);
    }

    // The device is refused in any case; what it holds only improves the message.
    let found = signatures::Disk::new(&file).and_then(|disk| disk.find_known()).unwrap_or_default();
    let holds = if found.is_empty() {
        String::new()
    } else {
        format!(" that holds {}", signatures::describe_signatures(&found))
    };
    Err(refused(path, &format!("it is a block device{holds}: --overwrite replaces its contents")))
}

fn refused(target: &Path, why: &str) -> Error {
    Error::refused(format!("export to {}", target.display()), why.to_owned())
}

/// A file that gets its name when it is complete; dropped earlier, it is removed.
pub(super) struct PartialFile {
    file: NamedTempFile,
    target: PathBuf,
    force: bool,
}

impl PartialFile {
    /// Creates the file in the target's directory, under a name that explains it if a crash leaves it behind.
    fn create(target: PathBuf, force: bool) -> std::io::Result<Self> {
        let mut prefix = target.file_name().unwrap_or_default().to_os_string();
        prefix.push(".");

        // A replaced file passes its permissions on. The umask applies in either case.
        let mode = std::fs::metadata(&target)
            .map_or(support_os::paths::PRIVATE_MODE, |meta| meta.permissions().mode() & 0o777);
        let file = tempfile::Builder::new()
            .prefix(&prefix)
            .suffix(".partial")
            .permissions(Permissions::from_mode(mode))
            .tempfile_in(directory_of(&target))?;
        Ok(Self { file, target, force })
    }

    /// Renames the file to its target atomically. The caller has synced its data.
    pub fn persist(self) -> Result<(), Error> {
        let Self { file, target, force } = self;
        let persisted = if force { file.persist(&target) } else { file.persist_noclobber(&target) };
        persisted.map_err(|error| write_error(&target, error.error))?;

        // The name itself is to survive a power cut, too. Not every file system can do it.
        let _ = open_directory_of(&target).and_then(|directory| directory.sync_all());
        Ok(())
    }
}

fn write_error(target: &Path, source: std::io::Error) -> Error {
    if source.kind() == ErrorKind::AlreadyExists {
        return refused(target, "the file exists: --overwrite replaces it");
    }
    Error::io(format!("write {}", target.display()), source)
}

fn open_file(path: &Path, force: bool) -> Result<Target, Error> {
    let failed = |source| write_error(path, source);
    // Through a symbolic link the file is replaced to which it leads.
    let target = std::fs::canonicalize(path).unwrap_or_else(|_| path.to_path_buf());
    match PartialFile::create(target, force) {
        Ok(partial) => {
            let file = partial.file.as_file().try_clone().map_err(failed)?;
            Ok(Target { sink: Sink::Sparse(file), partial: Some(partial), device: None })
        }

        // A file that may be written in a directory that may not.
        Err(error) if force && error.kind() == ErrorKind::PermissionDenied && path.exists() => {
            let file = OpenOptions::new().write(true).truncate(true).open(path).map_err(failed)?;
            tracing::warn!(
                "{} is written in place: until this ends, a part of it is missing",
                path.display()
            );
            Ok(Target { sink: Sink::Sparse(file), partial: None, device: None })
        }
        // The directory's own error is preferred, because this one names the temporary file.
        Err(error) => Err(failed(check_writable(directory_of(path)).err().unwrap_or(error))),
    }
}
