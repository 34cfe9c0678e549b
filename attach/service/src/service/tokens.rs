//! The fencing tokens of the service's users: a file for each, in a folder beside the socket. They need not survive a reboot.

use crate::own_image::is_over;
use attach_nbd::tokens::{TokenStore, User};
use client::FencingToken;
use rustix::process::Pid;
use std::path::{Path, PathBuf};
use std::{fs, io};
use support_os::paths::{with_suffix, write_atomically};

#[derive(Clone)]
pub struct TokenFiles(PathBuf);

impl TokenFiles {
    pub fn beside(socket: &Path) -> Self {
        Self(with_suffix(socket, ".users"))
    }

    /// An image's name may be too long for a file's.
    fn path(&self, user: &User) -> PathBuf {
        self.0.join(format!("{}-{:08x}", user.pid, wire::block_crc(user.image.as_bytes())))
    }

    /// Also removes the files of processes that have ended.
    fn write(&self, user: &User, token: FencingToken) -> io::Result<()> {
        fs::create_dir_all(&self.0)?;
        let pid = |file: &fs::DirEntry| {
            Pid::from_raw(file.file_name().to_str()?.split_once('-')?.0.parse::<u32>().ok()?.try_into().ok()?)
        };
        for file in fs::read_dir(&self.0)?.flatten().filter(|file| pid(file).is_some_and(is_over)) {
            let _ = fs::remove_file(file.path());
        }
        write_atomically(&self.path(user), &serde_json::to_vec(&token)?)
    }
}

impl TokenStore for TokenFiles {
    fn get(&self, user: &User) -> Option<FencingToken> {
        serde_json::from_slice(&fs::read(self.path(user)).ok()?).ok()
    }

    fn keep(&self, user: &User, token: FencingToken) {
        if let Err(error) = self.write(user, token) {
            tracing::warn!(?user, %error, folder = %self.0.display(), "fencing will not survive a restart");
        }
    }

    fn forget(&self, user: &User) {
        let _ = fs::remove_file(self.path(user));
    }
}
