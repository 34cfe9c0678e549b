//! The fencing tokens of the service's users: a file for each, in a folder beside the socket. They end with a reboot.
//!
//! TCP clients outlive a reboot. Their tokens do so too if the service has a *fence directory*. A link beside the socket leads there, so
//! that `unfence` finds it.

use crate::Error;
use crate::own_image::{boot_id, is_over};
use attach_nbd::tokens::{Origin, TokenStore, User};
use client::{FencingToken, OpenMode, Pin};
use rustix::process::Pid;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};
use support_os::paths::{SETTINGS_BYTES_MAX, read_bytes, with_suffix, write_atomically, write_durably};
use wire::block_crc;

/// Nothing tells when a program at an address has ended, so no token is added for one once there are this many files.
const FILES_MAX: usize = 16_384;
const FILE_MODE: u32 = 0o666;

#[derive(Serialize, Deserialize)]
struct TokenFile {
    #[serde(flatten)]
    token: FencingToken,
    boot_id: Option<String>,
    /// The user's name for the image. A stored file may lack it, and then only its token counts.
    export: Option<String>,
    /// The user came by vhost-user.
    #[serde(default)]
    is_machine: bool,
}

/// A process that has had an image from an earlier service, and has not closed it.
pub(crate) struct FormerUser {
    pub user: User,
    pub token: FencingToken,
    /// It came by vhost-user.
    pub is_machine: bool,
    pub process: Pid,
    path: PathBuf,
    modified: SystemTime,
}

impl FormerUser {
    fn read(entry: &fs::DirEntry) -> Option<Self> {
        let process = process_of(entry).filter(|process| !is_over(*process))?;
        let path = entry.path();
        let modified = entry.metadata().and_then(|metadata| metadata.modified()).ok()?;
        let file: TokenFile = serde_json::from_slice(&read_bytes(&path, SETTINGS_BYTES_MAX).ok()?).ok()?;

        let origin = Origin::Process(process.as_raw_nonzero().get().unsigned_abs());
        let user = User { origin, image: file.export.filter(|_| file.boot_id == boot_id())? };
        Some(Self { user, token: file.token, is_machine: file.is_machine, process, path, modified })
    }

    /// Whether it still runs, and has not opened the image again, which would rewrite its file.
    pub fn is_away(&self) -> bool {
        let modified = fs::metadata(&self.path).and_then(|metadata| metadata.modified());
        modified.is_ok_and(|modified| modified == self.modified) && !is_over(self.process)
    }
}

/// How the files of an image's users begin, if those are known only by their addresses.
fn address_prefix(export: &str) -> String {
    let (image, _) = Pin::split(export);
    format!("address-{:08x}-", block_crc(image.as_bytes()))
}

/// How the files of an export's users end.
fn export_suffix(export: &str) -> String {
    format!("-{:08x}", block_crc(export.as_bytes()))
}

/// The process whose token a file is.
fn process_of(file: &fs::DirEntry) -> Option<Pid> {
    Pid::from_raw(file.file_name().to_str()?.split_once('-')?.0.parse::<u32>().ok()?.try_into().ok()?)
}

/// The fencing tokens of one service.
#[derive(Clone)]
pub struct TokenFiles {
    folder: PathBuf,
    fence_addresses: bool,
    fence_dir_link: PathBuf,
    has_fence_dir: bool,
    is_for_machines: bool,
}

impl TokenFiles {
    /// Those of the service at this socket.
    pub fn beside(socket: &Path) -> Self {
        Self {
            folder: with_suffix(socket, ".users"),
            fence_addresses: false,
            fence_dir_link: with_suffix(socket, ".fence-dir"),
            has_fence_dir: false,
            is_for_machines: false,
        }
    }

    /// The same files, for users that come by vhost-user.
    pub(crate) fn for_machines(self) -> Self {
        Self { is_for_machines: true, ..self }
    }

    /// Whether users that are known only by their addresses have tokens too. Their successors then need `unfence`.
    pub(crate) fn fence_addresses(self, fence_addresses: bool) -> Self {
        Self { fence_addresses, ..self }
    }

    /// Makes the fence directory and the link to it. This implies `fence_addresses`.
    pub(crate) fn with_fence_dir(self, dir: &Path) -> Result<Self, Error> {
        self.link_fence_dir(dir)
            .map_err(|error| Error::io(format!("keep fences in {}", dir.display()), error))?;
        Ok(Self { fence_addresses: true, has_fence_dir: true, ..self })
    }

    fn link_fence_dir(&self, dir: &Path) -> io::Result<()> {
        fs::create_dir_all(dir)?;
        rustix::fs::access(dir, rustix::fs::Access::WRITE_OK)?;
        fs::create_dir_all(&self.folder)?;

        // A service that is about to be replaced may be using the link.
        let target = fs::canonicalize(dir)?;
        match fs::read_link(&self.fence_dir_link) {
            Ok(former) if former == target => return Ok(()),
            Ok(_) => fs::remove_file(&self.fence_dir_link)?,
            Err(_) => {}
        }
        std::os::unix::fs::symlink(target, &self.fence_dir_link)
    }

    /// Programs at the Unix socket have the unspecified address, and end with their host.
    fn is_durable(&self, user: &User) -> bool {
        self.has_fence_dir && matches!(user.origin, Origin::Address(address) if !address.is_unspecified())
    }

    fn folder_of(&self, user: &User) -> &Path {
        if self.is_durable(user) { &self.fence_dir_link } else { &self.folder }
    }

    /// The files of an image's users that are known only by their addresses. It is an error if there are none.
    pub fn of_addresses(&self, image: &str) -> Result<Vec<PathBuf>, Error> {
        let mut files = Vec::new();
        for folder in [&self.folder, &self.fence_dir_link] {
            match fs::read_dir(folder).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
                Ok(found) => files.extend(found),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(Error::io(format!("read {}", folder.display()), error)),
            }
        }

        let prefix = address_prefix(image);
        let of_image = files.iter().filter(|file| file.file_name().to_string_lossy().starts_with(&prefix));
        let paths: Vec<PathBuf> = of_image.map(fs::DirEntry::path).collect();
        if paths.is_empty() {
            return Err(Error::refused(
                format!("unfence {image}"),
                "the service remembers no address for it",
            ));
        }
        Ok(paths)
    }

    /// Has the service take the next program from each address for a new user of the image.
    pub fn unfence(&self, image: &str) -> Result<(), Error> {
        for path in self.of_addresses(image)? {
            fs::remove_file(&path).map_err(|error| Error::io(format!("remove {}", path.display()), error))?;
        }
        Ok(())
    }

    /// Whether a process that still runs has a token for an image: it uses the image, or waits to reconnect.
    pub(crate) fn has_process(&self, image: &str) -> bool {
        let suffix = export_suffix(image);
        fs::read_dir(&self.folder).into_iter().flatten().flatten().any(|file| {
            file.file_name().to_string_lossy().ends_with(&suffix)
                && process_of(&file).is_some_and(|process| !is_over(process))
        })
    }

    /// The processes that may come back to write. NBD clients share an image, but a machine has it alone: so a machine has replaced
    /// all earlier users, and any later user has replaced it.
    pub(crate) fn former_users(&self) -> Vec<FormerUser> {
        let files = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        let mut users = Vec::from_iter(files.filter_map(|file| FormerUser::read(&file)));
        // A file that a crash has left half done has another name.
        users.retain(|former| former.path == self.path(&former.user));
        users.retain(|former| OpenMode::Exclusive.for_name(&former.user.image) == OpenMode::Exclusive);
        users.sort_by_key(|former| Reverse(former.modified));

        let mut has_had_machine = BTreeMap::new();
        users.retain(|former| {
            let (image, _) = Pin::split(&former.user.image);
            let later = has_had_machine.get(image).copied();
            has_had_machine.insert(image.to_owned(), former.is_machine || later == Some(true));
            later.is_none_or(|later_machine| !later_machine && !former.is_machine)
        });
        users
    }

    /// An image's name may be too long for a file's.
    fn path(&self, user: &User) -> PathBuf {
        let origin = match user.origin {
            Origin::Process(pid) => pid.to_string(),
            Origin::Address(address) => format!("{}{address}", address_prefix(&user.image)),
        };
        self.folder_of(user).join(origin + &export_suffix(&user.image))
    }

    /// Also removes the files of processes that have ended.
    fn write(&self, user: &User, token: FencingToken) -> io::Result<()> {
        fs::create_dir_all(&self.folder)?;
        let mut kept = 0;
        for file in fs::read_dir(self.folder_of(user))?.flatten() {
            if !self.is_durable(user) && process_of(&file).is_some_and(is_over) {
                let _ = fs::remove_file(file.path());
            } else {
                kept += 1;
            }
        }

        let path = self.path(user);
        if kept >= FILES_MAX && matches!(user.origin, Origin::Address(_)) && !path.exists() {
            return Err(io::Error::other("the folder has too many files"));
        }

        let export = Some(user.image.clone());
        let file = TokenFile { token, boot_id: boot_id(), export, is_machine: self.is_for_machines };
        let bytes = serde_json::to_vec(&file)?;
        if self.is_durable(user) {
            write_durably(&path, &bytes, FILE_MODE, |_| Ok(()))
        } else {
            write_atomically(&path, &bytes)
        }
    }
}

impl TokenStore for TokenFiles {
    fn covers(&self, user: &User) -> bool {
        self.fence_addresses || matches!(user.origin, Origin::Process(_))
    }

    fn get(&self, user: &User) -> Option<FencingToken> {
        if !self.covers(user) {
            return None;
        }

        let file: TokenFile =
            serde_json::from_slice(&read_bytes(&self.path(user), SETTINGS_BYTES_MAX).ok()?).ok()?;
        match &file.boot_id {
            Some(former) if file.boot_id != boot_id() => {
                self.is_durable(user).then(|| file.token.with_boot_id(former))
            }
            _ => Some(file.token),
        }
    }

    fn keep(&self, user: &User, token: FencingToken) {
        if !self.covers(user) {
            tracing::warn!(
                ?user,
                "this client is known only by its address, so its fencing will not survive a restart with --fence-addresses=false"
            );
        } else if let Err(error) = self.write(user, token) {
            tracing::warn!(?user, %error, folder = %self.folder_of(user).display(), "fencing will not survive a restart");
        }
    }

    fn forget(&self, user: &User) {
        let _ = fs::remove_file(self.path(user));
    }
}
