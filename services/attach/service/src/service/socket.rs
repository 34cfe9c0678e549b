//! The service's unix socket: nobody else's is taken, and what a dead service left is replaced.

use crate::Error;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, FlockOperation, Mode, flock, lstat};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};
use rustix::process::{Pid, umask};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;
use support_os::deadline::wait_for;
use support_os::paths::{directory_of, open_directory_of};

/// Only owner and group may connect.
const MASK: Mode = Mode::from_raw_mode(0o117);

/// How long the kernel may take to close the sockets of a service that was killed: on a busy machine that is after its end.
const CLOSING_LIMIT: Duration = Duration::from_secs(3);
const LOOK: Duration = Duration::from_millis(10);

/// The name of a socket that is ours. Dropping it removes the file, unless another has taken its place.
pub struct Claimed {
    path: PathBuf,
    file: Identity,
}

/// Device, inode and time of making: a file system gives an inode's number to the next file at once.
type Identity = (u64, u64, i64, u64);

fn identity(path: &Path) -> io::Result<Identity> {
    let stat = lstat(path)?;
    Ok((stat.st_dev, stat.st_ino, stat.st_mtime, stat.st_mtime_nsec))
}

/// What lies at a path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SocketState {
    Nothing,
    /// A socket at which nobody listens any more.
    Stale,
    /// A socket at which somebody listens.
    Living,
    Other,
}

fn look(path: &Path) -> io::Result<SocketState> {
    let stat = match lstat(path) {
        Ok(stat) => stat,
        Err(Errno::NOENT) => return Ok(SocketState::Nothing),
        Err(error) => return Err(error.into()),
    };
    if FileType::from_raw_mode(stat.st_mode) != FileType::Socket {
        return Ok(SocketState::Other);
    }
    // Not blocking: a service that hangs with a full queue lives, too.
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let probe = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    match connect(&probe, &SocketAddrUnix::new(path)?) {
        Err(Errno::CONNREFUSED) => Ok(SocketState::Stale),
        Err(Errno::NOENT) => Ok(SocketState::Nothing),
        // A socket of another kind has an owner as well.
        Ok(()) | Err(Errno::AGAIN | Errno::PROTOTYPE) => Ok(SocketState::Living),
        Err(error) => Err(error.into()),
    }
}

/// The folder, locked against others who look for a place there.
fn lock_folder(path: &Path) -> io::Result<OwnedFd> {
    std::fs::create_dir_all(directory_of(path))?;
    let folder = open_directory_of(path)?.into();
    flock(&folder, FlockOperation::LockExclusive)?;
    Ok(folder)
}

/// The process that listens at a path, if one does and this one can see it.
pub fn owner(path: &Path) -> Option<Pid> {
    Pid::from_raw(attach_devices::peer_pid(&UnixStream::connect(path).ok()?))
}

/// Whether somebody listens at a path.
pub fn is_living(path: &Path) -> bool {
    matches!(look(path), Ok(SocketState::Living))
}

/// Removes a socket at which nobody listens any more.
pub fn remove_if_stale(path: &Path) {
    if path.exists()
        && let Ok(_lock) = lock_folder(path)
        && matches!(look(path), Ok(SocketState::Stale))
    {
        let _ = std::fs::remove_file(path);
    }
}

impl Claimed {
    /// Continues with a former service's socket, if that is still the one at the path.
    pub fn inherit(path: &Path, listener: UnixListener) -> Option<(UnixListener, Self)> {
        // Looking connects, and that connection has to arrive here.
        let is_there = listener.local_addr().ok()?.as_pathname() == Some(path)
            && look(path).ok()? == SocketState::Living
            && poll(&mut [PollFd::new(&listener, PollFlags::IN)], Some(&Timespec::default())) == Ok(1);
        let file = identity(path).ok().filter(|_| is_there)?;
        Some((listener, Self { path: path.to_owned(), file }))
    }

    /// Listens at a path, for a caller that polls.
    pub fn nonblocking(path: &Path) -> Result<(UnixListener, Self), Error> {
        let (listener, claimed) = Self::new(path)?;
        listener.set_nonblocking(true).map_err(|source| Error::io("listen", source))?;
        Ok((listener, claimed))
    }

    /// Listens at a path.
    pub fn new(path: &Path) -> Result<(UnixListener, Self), Error> {
        let what = || format!("listen at {}", path.display());
        let failed = |source: io::Error| Error::io(what(), source);
        let refused = |why: &str| Error::refused(what(), why.to_owned());
        let _lock = lock_folder(path).map_err(failed)?;
        let settled =
            |is_late| Some(look(path)).filter(|found| is_late || !matches!(found, Ok(SocketState::Living)));
        match wait_for(CLOSING_LIMIT, LOOK, settled).map_err(failed)? {
            SocketState::Nothing => {}
            SocketState::Stale => std::fs::remove_file(path).map_err(failed)?,
            SocketState::Living => {
                return Err(refused(
                    "another service listens there; stop it, take its place with --replace, or choose another --socket",
                ));
            }
            SocketState::Other => {
                return Err(refused("there is a file that is not a socket; remove it yourself"));
            }
        }
        let before = umask(MASK);
        let listener = UnixListener::bind(path);
        umask(before);
        let listener = listener.map_err(failed)?;
        let file = identity(path).map_err(failed)?;
        Ok((listener, Self { path: path.to_owned(), file }))
    }
}

impl Drop for Claimed {
    fn drop(&mut self) {
        if identity(&self.path).is_ok_and(|file| file == self.file) {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_socket_is_inherited_only_while_it_is_the_one_at_its_path() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("nbd.sock");
        let replaced = UnixListener::bind(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        let present = UnixListener::bind(&path).unwrap();
        assert!(Claimed::inherit(&path, replaced).is_none() && path.exists());
        assert!(Claimed::inherit(&path, present).is_some());
    }

    #[test]
    fn a_living_socket_and_a_file_are_left_alone_and_a_stale_one_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/nbd.sock");
        let (listener, claimed) = Claimed::new(&path).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o660);
        let refused = Claimed::new(&path).map(|_| ()).unwrap_err().to_string();
        assert!(refused.contains("another service listens there"), "{refused}");
        // Its owner dies and cannot remove it.
        drop(listener);
        let (_listener, second) = Claimed::new(&path).unwrap();
        // The first one's name is the second's now.
        drop(claimed);
        assert!(path.exists());
        drop(second);
        assert!(!path.exists());

        std::fs::write(&path, "precious").unwrap();
        let refused = Claimed::new(&path).map(|_| ()).unwrap_err().to_string();
        assert!(refused.contains("not a socket"), "{refused}");
        assert_eq!(std::fs::read(&path).unwrap(), b"precious");
    }
}
