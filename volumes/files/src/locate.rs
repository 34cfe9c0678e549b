//! Whether a file lies below a directory. Exports of directories ask this for each request.
//!
//! An inode names only its newest entry, and the table `links` has the others. Its rows are hints, which count only if their entry
//! exists: older formats and repairs leave some out.

use crate::inode::{InodeRow, is_root};
use crate::state::{Outcome, State};
use files_protocol::{Body, Credentials, Error, Inode, Location, Reply, TARGET_BYTES_MAX};
use volume::{Result, require};

/// How many directories are climbed. No path of `PATH_MAX` bytes has more.
const DEPTH_MAX: usize = 2048;
/// How many further hard links of a file are followed.
const LINKS_FOLLOWED_MAX: u64 = 256;

impl State {
    pub(crate) fn locate(&self, caller: &Credentials, file: &InodeRow, path: &[u8]) -> Outcome<Reply> {
        require(is_root(caller), Error::NotPermitted)?;
        let directory = self.directory_at(path)?;

        let location = if file.id == directory.id {
            Location::Same
        } else if !file.is_dir() && !self.has_known_parent(file)? {
            self.locate_links(file, directory.id)?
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

    /// Whether `parent` is the one place of a file that is not a directory. A removed file stays there while that directory exists.
    fn has_known_parent(&self, file: &InodeRow) -> Outcome<bool> {
        let sql = "SELECT 1 FROM entries WHERE dir = ? AND cookie = ? AND inode = ?";
        Ok(match file.links {
            0 => self.find(file.parent)?.is_some(),
            1 => self.db.query_u64(sql, [file.parent.0, file.cookie, file.id.0])?.is_some(),
            _ => false,
        })
    }

    fn locate_links(&self, file: &InodeRow, ancestor: Inode) -> Outcome<Location> {
        if file.links == 0 {
            return Ok(Location::Unknown);
        }

        let sql = "SELECT e.dir FROM (SELECT * FROM (SELECT dir, cookie FROM links WHERE inode = ?1 LIMIT ?4) UNION SELECT ?2, ?3) l
            CROSS JOIN entries e ON (e.dir, e.cookie, e.inode) = (l.dir, l.cookie, ?1)";
        let values = [file.id.0, file.parent.0, file.cookie, LINKS_FOLLOWED_MAX];
        let mut parents: Vec<u64> = self.db.query_all(sql, values, |row| row.get(0))?;
        if parents.len() < file.links as usize {
            return Ok(Location::Unknown);
        }

        parents.dedup();
        for parent in parents {
            if self.is_within(Inode(parent), ancestor)? {
                return Ok(Location::Below);
            }
        }
        Ok(Location::Outside)
    }

    /// Keeps the entry that an inode names, if it still exists, before the inode names a newer one.
    pub(crate) fn remember_link(&self, file: &InodeRow) -> Result {
        let sql = "INSERT OR IGNORE INTO links SELECT inode, dir, cookie FROM entries WHERE dir = ? AND cookie = ? AND inode = ?";
        self.db.execute(sql, [file.parent.0, file.cookie, file.id.0])?;
        Ok(())
    }

    pub(crate) fn forget_link(&self, file: &InodeRow, dir: Inode, cookie: u64) -> Result {
        if (dir, cookie) != (file.parent, file.cookie) {
            self.db.execute(
                "DELETE FROM links WHERE inode = ? AND dir = ? AND cookie = ?",
                [file.id.0, dir.0, cookie],
            )?;
        }
        Ok(())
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
