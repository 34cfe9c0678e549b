//! The directory that a rescue writes into. All names from the volume pass through here.
//!
//! Nothing is written outside of it, because:
//! - It is empty and closed to other users before the first write, so all that it holds was made here.
//! - A [`Location`] grows only by a plain name, below a directory that was made here. So no path leads through a symbolic link.
//! - No name is ever replaced, and no call follows a link at the end of a path.

use super::manifest::{Line, escape};
use rustix::fs::{self, AtFlags, Dir, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use volume::WallTime;
use volume::extract::{Metadata, Permissions};

/// The rescue's own directory within the target.
pub const OWN_DIRECTORY: &str = ".drystone-rescue";
/// The longest path within the target. The rest of `PATH_MAX` is left to the target's own path.
const PATH_BYTES_MAX: usize = 3072;
/// How much of the end of its name a file keeps that is set aside.
const HINT_BYTES_MAX: usize = 100;
const PRIVATE_FILE: Mode = Mode::RUSR.union(Mode::WUSR);
const NS_PER_S: i64 = 1_000_000_000;

/// A path within the target.
#[derive(Clone)]
pub struct Location(Vec<u8>);

impl Location {
    pub fn root() -> Self {
        Self(b".".to_vec())
    }

    /// A path in the rescue's own directory. It must not come from the volume.
    pub fn own(path: &str) -> Self {
        Self(format!("./{OWN_DIRECTORY}/{path}").into_bytes())
    }

    fn child(&self, name: &[u8]) -> Option<Self> {
        let is_plain = !matches!(name, b"" | b"." | b"..") && !name.contains(&b'/') && !name.contains(&0);
        let fits = self.0.len() + name.len() < PATH_BYTES_MAX;
        (is_plain && fits).then(|| Self([&self.0[..], b"/", name].concat()))
    }

    pub fn text(&self) -> String {
        escape(self.0.strip_prefix(b"./").unwrap_or(&self.0))
    }
}

/// Whether the target's file system refuses one name or file, and would take others.
pub fn is_beyond_limits(error: &io::Error) -> bool {
    let limits = [
        Errno::NAMETOOLONG,
        Errno::INVAL,
        Errno::ILSEQ,
        Errno::MLINK,
        Errno::FBIG,
        Errno::PERM,
        Errno::NOTSUP,
    ];
    Errno::from_io_error(error).is_some_and(|errno| limits.contains(&errno))
}

pub struct Target {
    root: OwnedFd,
    /// How many files and directories were set aside.
    set_aside: u64,
}

impl Target {
    /// Opens an empty directory, and changes nothing yet.
    pub fn open(path: &Path) -> io::Result<Self> {
        let root = fs::open(path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        let target = Self { root, set_aside: 0 };
        target.require_empty()?;
        Ok(target)
    }

    fn require_empty(&self) -> io::Result<()> {
        for entry in Dir::read_from(&self.root)? {
            if !matches!(entry?.file_name().to_bytes(), b"." | b"..") {
                return Err(Errno::NOTEMPTY.into());
            }
        }
        Ok(())
    }

    /// Closes the directory to all other users.
    pub fn claim(&self) -> io::Result<()> {
        // Whoever may not take the directory can change its mode only if they own it already.
        match fs::fchown(&self.root, Some(rustix::process::geteuid()), None) {
            Ok(()) | Err(Errno::PERM) => fs::fchmod(&self.root, Mode::RWXU)?,
            Err(errno) => return Err(errno.into()),
        }

        self.require_empty()?;
        self.create_directory(&Location::own(""))
    }

    pub fn create_directory(&self, at: &Location) -> io::Result<()> {
        Ok(fs::mkdirat(&self.root, &at.0[..], Mode::RWXU)?)
    }

    pub fn create_file(&self, at: &Location) -> io::Result<File> {
        self.open_at(at, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL).map(File::from)
    }

    pub fn create_symlink(&self, at: &Location, target: &[u8]) -> io::Result<()> {
        // The kernel would answer as if a directory were missing.
        if target.is_empty() {
            return Err(Errno::INVAL.into());
        }
        Ok(fs::symlinkat(target, &self.root, &at.0[..])?)
    }

    pub fn create_fifo(&self, at: &Location) -> io::Result<()> {
        Ok(fs::mknodat(&self.root, &at.0[..], FileType::Fifo, PRIVATE_FILE, 0)?)
    }

    pub fn link(&self, existing: &Location, new: &Location) -> io::Result<()> {
        Ok(fs::linkat(&self.root, &existing.0[..], &self.root, &new.0[..], AtFlags::empty())?)
    }

    fn open_at(&self, at: &Location, flags: OFlags) -> io::Result<OwnedFd> {
        Ok(fs::openat(&self.root, &at.0[..], flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, PRIVATE_FILE)?)
    }

    /// Removes a file if it is there.
    pub fn remove(&self, at: &Location) -> io::Result<()> {
        match fs::unlinkat(&self.root, &at.0[..], AtFlags::empty()) {
            Err(Errno::NOENT) => Ok(()),
            result => Ok(result?),
        }
    }

    /// Removes a directory that holds only files.
    pub fn remove_directory(&self, at: &Location) -> io::Result<()> {
        for entry in Dir::new(self.open_at(at, OFlags::DIRECTORY)?)? {
            if let Some(file) = at.child(entry?.file_name().to_bytes()) {
                self.remove(&file)?;
            }
        }
        Ok(fs::unlinkat(&self.root, &at.0[..], AtFlags::REMOVEDIR)?)
    }

    /// Never replaces anything. NFS lacks `RENAME_NOREPLACE`, and nobody else can come between the two calls.
    pub fn rename(&self, from: &Location, to: &Location) -> io::Result<()> {
        match fs::statat(&self.root, &to.0[..], AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => Ok(fs::renameat(&self.root, &from.0[..], &self.root, &to.0[..])?),
            Err(errno) => Err(errno.into()),
            Ok(_) => Err(Errno::EXIST.into()),
        }
    }

    /// Gives a file its name in a directory. Returns `None` if the name is taken or impossible.
    pub fn place(&self, from: &Location, directory: &Location, name: &[u8]) -> io::Result<Option<Location>> {
        let Some(to) = directory.child(name) else { return Ok(None) };
        match self.rename(from, &to) {
            Ok(()) => Ok(Some(to)),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists || is_beyond_limits(&error) => {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Moves a file into a folder of the rescue's own directory, under a number and a hint at its name.
    pub fn set_aside(&mut self, from: &Location, folder: &str, name: &[u8]) -> io::Result<Location> {
        match self.create_directory(&Location::own(folder)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            result => result?,
        }

        let portable = |byte: &u8| {
            if byte.is_ascii_alphanumeric() || b".-".contains(byte) { char::from(*byte) } else { '_' }
        };
        let hint: String =
            name.iter().skip(name.len().saturating_sub(HINT_BYTES_MAX)).map(portable).collect();
        self.set_aside += 1;
        let to = Location::own(&format!("{folder}/{}-{hint}", self.set_aside));
        self.rename(from, &to)?;
        Ok(to)
    }

    /// Applies what is safe and possible, and adds the rest to the line.
    pub fn apply(&self, at: &Location, metadata: &Metadata, line: &mut Line) -> io::Result<()> {
        let path = &at.0[..];
        let kind = FileType::from_raw_mode(fs::statat(&self.root, path, AtFlags::SYMLINK_NOFOLLOW)?.st_mode);

        for (name, value) in &metadata.xattrs {
            // The other namespaces grant privileges, or mean something to this host's kernel.
            let is_set = name.starts_with(b"user.")
                && matches!(kind, FileType::RegularFile | FileType::Directory)
                && fs::fsetxattr(self.open_at(at, OFlags::RDONLY)?, &name[..], value, XattrFlags::empty())
                    .is_ok();
            if !is_set {
                line.add_xattr(name, value);
            }
        }

        let times =
            Timestamps { last_access: timespec(metadata.atime), last_modification: timespec(metadata.mtime) };
        fs::utimensat(&self.root, path, &times, AtFlags::SYMLINK_NOFOLLOW)?;

        if let Some(permissions) = metadata.permissions
            && !self.set_permissions(path, kind, permissions)
        {
            line.add_permissions(permissions);
        }
        Ok(())
    }

    /// Returns whether the file has got exactly these.
    fn set_permissions(
        &self,
        path: &[u8],
        kind: FileType,
        Permissions { mode, uid, gid }: Permissions,
    ) -> bool {
        // To `chown`, the highest number means no change.
        let is_owned = uid != u32::MAX
            && gid != u32::MAX
            && fs::chownat(
                &self.root,
                path,
                Some(Uid::from_raw(uid)),
                Some(Gid::from_raw(gid)),
                AtFlags::SYMLINK_NOFOLLOW,
            )
            .is_ok();
        // `chmod` would follow the link.
        if kind == FileType::Symlink {
            return is_owned;
        }

        let wanted = Mode::from_raw_mode(mode);
        let mut safe = wanted;
        if kind != FileType::Directory {
            safe -= Mode::SUID | Mode::SGID;
        }
        if !is_owned {
            // The mode was meant for another owner and group.
            safe &= Mode::RWXU;
            safe |= if kind == FileType::Directory { Mode::RWXU } else { Mode::RUSR };
        }
        fs::chmodat(&self.root, path, safe, AtFlags::empty()).is_ok() && is_owned && safe == wanted
    }

    pub fn sync(&self) -> io::Result<()> {
        Ok(fs::syncfs(&self.root)?)
    }
}

fn timespec(time: Option<WallTime>) -> Timespec {
    match time {
        Some(WallTime(ns)) => Timespec { tv_sec: ns.div_euclid(NS_PER_S), tv_nsec: ns.rem_euclid(NS_PER_S) },
        None => Timespec { tv_sec: 0, tv_nsec: fs::UTIME_OMIT },
    }
}
