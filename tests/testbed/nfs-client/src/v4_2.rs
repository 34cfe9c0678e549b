//! The operations that NFSv4.2 adds to a session.

use crate::operation::{DEALLOCATE, GETXATTR, LISTXATTRS, REMOVEXATTR, SEEK, SETXATTR};
use crate::v4::{Open, Session};
use crate::{Error, Reader};

/// A `setxattr_option4`.
#[derive(Clone, Copy, Debug)]
pub enum SetMode {
    Either,
    Create,
    Replace,
}

/// A `data_content4`.
#[derive(Clone, Copy, Debug)]
pub enum Content {
    Data,
    Hole,
}

impl Session {
    pub fn get_xattr(&mut self, file: &[u8], key: &str) -> Result<Vec<u8>, Error> {
        let results = self.on(file, GETXATTR, |out| out.bytes(key.as_bytes()))?;
        Ok(Reader(&results).bytes()?.to_vec())
    }

    pub fn set_xattr(&mut self, file: &[u8], key: &str, value: &[u8], mode: SetMode) -> Result<(), Error> {
        self.on(file, SETXATTR, |out| out.u32(mode as u32).bytes(key.as_bytes()).bytes(value)).map(drop)
    }

    pub fn remove_xattr(&mut self, file: &[u8], key: &str) -> Result<(), Error> {
        self.on(file, REMOVEXATTR, |out| out.bytes(key.as_bytes())).map(drop)
    }

    /// The keys in each of the replies, which take at most `max_bytes`.
    pub fn list_xattrs(&mut self, file: &[u8], max_bytes: u32) -> Result<Vec<Vec<String>>, Error> {
        let mut pages = Vec::new();
        let mut cookie = 0;
        loop {
            let results = self.on(file, LISTXATTRS, |out| out.u64(cookie).u32(max_bytes))?;
            let mut results = Reader(&results);
            cookie = results.u64()?;

            let mut page = Vec::new();
            for _ in 0..results.u32()? {
                page.push(String::from_utf8_lossy(results.bytes()?).into_owned());
            }
            pages.push(page);
            if results.bool()? {
                return Ok(pages);
            }
        }
    }

    /// The next offset with this content, and whether that is the end of the file.
    pub fn seek(&mut self, open: &Open, offset: u64, content: Content) -> Result<(u64, bool), Error> {
        let results =
            self.on(&open.file, SEEK, |out| out.raw(&open.state).u64(offset).u32(content as u32))?;
        let mut results = Reader(&results);
        let eof = results.bool()?;
        Ok((results.u64()?, eof))
    }

    pub fn deallocate(&mut self, open: &Open, offset: u64, len: u64) -> Result<(), Error> {
        self.on(&open.file, DEALLOCATE, |out| out.raw(&open.state).u64(offset).u64(len)).map(drop)
    }
}
