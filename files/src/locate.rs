//! Whether a file lies below a directory. Exports of directories ask this for each request.

use crate::inode::{InodeRow, is_root};
use crate::state::{Outcome, State};
use files_protocol::{Body, Credentials, Error, Inode, Location, Reply, TARGET_BYTES_MAX};
use volume::require;

/// How many directories are climbed. No path of `PATH_MAX` bytes has more.
const DEPTH_MAX: usize = 2048;

impl State {
    pub(crate) fn locate(&self, caller: &Credentials, file: &InodeRow, path: &[u8]) -> Outcome<Reply> {
        require(is_root(caller), Error::NotPermitted)?;
        let directory = self.directory_at(path)?;

        let location = if file.id == directory.id {
            Location::Same
        } else if !file.is_dir() && !self.has_known_parent(file)? {
            Location::Unknown
        } else if self.is_within(file.parent, directory.id)? {
            Location::Below
        } else {
            Location::Outside
        };
        Ok(Reply { child: Some(self.attr(&directory)), ..self.reply(file, Body::Location(location)) })
    }

    fn directory_at(&self, path: &[u8]) -> Outcome<InodeRow> {
        require(path.len() <= TARGET_BYTES_MAX, Error::NameTooLong)?;

        let mut directory = self.find(Inode::ROOT)?.ok_or(Error::Io)?;
        for name in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
            directory = self.child(&directory, name)?.ok_or(Error::NotFound)?;
            require(directory.is_dir(), Error::NotDirectory)?;
        }
        Ok(directory)
    }

    /// Whether `parent` is the one place of a file that is no directory. A removed file stays there while that directory exists.
    fn has_known_parent(&self, file: &InodeRow) -> Outcome<bool> {
        let sql = "SELECT 1 FROM entries WHERE dir = ? AND cookie = ? AND inode = ?";
        Ok(match file.links {
            0 => self.find(file.parent)?.is_some(),
            1 => self.db.query_u64(sql, [file.parent.0, file.cookie, file.id.0])?.is_some(),
            _ => false,
        })
    }

    fn is_within(&self, mut directory: Inode, ancestor: Inode) -> Outcome<bool> {
        for _ in 0..DEPTH_MAX {
            if directory == ancestor || directory == Inode::ROOT {
                return Ok(directory == ancestor);
            }
            directory = self.find(directory)?.ok_or(Error::Io)?.parent;
        }
        Err(Error::NameTooLong.into())
    }
}
