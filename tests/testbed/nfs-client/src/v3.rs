//! Calls of NFSv3 and MOUNT, and what their replies say.

use crate::procedure::*;
use crate::{Call, Connection, Error, File, Reader, Status, Writer, rpc};

/// A file's attributes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stat {
    pub kind: u32,
    pub mode: u32,
    pub links: u32,
    pub uid: u32,
    pub gid: u32,
    pub size: u64,
    pub number: u64,
    /// Whole seconds.
    pub mtime: u32,
}

impl Stat {
    /// From results.
    pub fn read(from: &mut Reader) -> Result<Self, Status> {
        let (kind, mode, links, uid, gid) = (from.u32()?, from.u32()?, from.u32()?, from.u32()?, from.u32()?);
        let (size, _used_device_fsid, number) = (from.u64()?, from.array::<24>()?, from.u64()?);
        let (_atime, mtime, _rest) = (from.u64()?, from.u32()?, from.array::<12>()?);
        Ok(Self { kind, mode, links, uid, gid, size, number, mtime })
    }
}

/// A name in a listing.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    pub number: u64,
    pub name: &'a [u8],
    pub cookie: u64,
}

/// A procedure on a file.
pub fn on(procedure: u32, file: &[u8], rest: impl FnOnce(&mut Writer) -> &mut Writer) -> Call<'static> {
    Call::new([rpc::NFS, 3, procedure], |out| rest(out.bytes(file)))
}

/// LOOKUP, REMOVE or RMDIR.
pub fn named(procedure: u32, directory: &[u8], name: &[u8]) -> Call<'static> {
    on(procedure, directory, |out| out.bytes(name))
}

/// Fails if the name is taken.
pub fn create(directory: &[u8], name: &[u8], mode: u32) -> Call<'static> {
    on(CREATE, directory, |out| out.bytes(name).words(&[1, 1, mode, 0, 0, 0, 0, 0]))
}

/// Makes a directory.
pub fn mkdir(directory: &[u8], name: &[u8], mode: u32) -> Call<'static> {
    on(MKDIR, directory, |out| out.bytes(name).words(&[1, mode, 0, 0, 0, 0, 0]))
}

/// Gives a file another name instead.
pub fn rename(from: &[u8], name: &[u8], to: &[u8], to_name: &[u8]) -> Call<'static> {
    on(RENAME, from, |out| out.bytes(name).bytes(to).bytes(to_name))
}

/// As clients write: the server need not make it durable.
pub fn write<'a>(file: &[u8], offset: u64, data: &'a [u8]) -> Call<'a> {
    Call { data, ..on(WRITE, file, |out| out.u64(offset).words(&[data.len() as u32, 0, data.len() as u32])) }
}

/// Reads.
pub fn read(file: &[u8], offset: u64, len: u32) -> Call<'static> {
    on(READ, file, |out| out.u64(offset).u32(len))
}

/// Lists with attributes.
pub fn list(directory: &[u8], cookie: u64, bytes: u32) -> Call<'static> {
    on(READDIRPLUS, directory, |out| out.u64(cookie).u64(0).words(&[bytes, bytes]))
}

/// The file that a call has made.
pub fn made(mut results: Reader) -> Result<File, Status> {
    Ok(results.option(Reader::bytes)?.ok_or(Status::BADXDR)?.to_vec())
}

/// What `list` has brought, and whether that is the end.
pub fn listed(mut results: Reader<'_>) -> Result<(Vec<Entry<'_>>, bool), Status> {
    let (_directory, _verifier, mut entries) = (results.option(Stat::read)?, results.u64()?, Vec::new());
    while results.bool()? {
        entries.push(Entry { number: results.u64()?, name: results.bytes()?, cookie: results.u64()? });
        let _attributes_and_handle = (results.option(Stat::read)?, results.option(Reader::bytes)?);
    }
    Ok((entries, results.bool()?))
}

/// What a server says of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Written {
    pub is_stable: bool,
    pub verifier: u64,
}

fn skip_wcc_data(mut results: Reader<'_>) -> Result<Reader<'_>, Status> {
    results.option(Reader::array::<24>)?;
    results.option(Stat::read)?;
    Ok(results)
}

impl Connection {
    /// Asks for an unstable write.
    pub fn write(&mut self, file: &[u8], offset: u64, data: &[u8]) -> Result<Written, Error> {
        let mut results = skip_wcc_data(self.ask(&write(file, offset, data))?)?;
        let _count = results.u32()?;
        Ok(Written { is_stable: results.u32()? != 0, verifier: results.u64()? })
    }

    /// Returns the verifier.
    pub fn commit(&mut self, file: &[u8]) -> Result<u64, Error> {
        Ok(skip_wcc_data(self.ask(&on(COMMIT, file, |out| out.u64(0).u32(0)))?)?.u64()?)
    }

    /// The directory at a path.
    pub fn mount(&mut self, path: &str) -> Result<File, Error> {
        Ok(self.ask(&Call::new([rpc::MOUNT, 3, 1], |out| out.bytes(path.as_bytes())))?.bytes()?.to_vec())
    }

    /// The file that `create` or `mkdir` makes.
    pub fn make(&mut self, call: &Call) -> Result<File, Error> {
        Ok(made(self.ask(call)?)?)
    }

    /// Makes a call for its status alone.
    pub fn run(&mut self, call: &Call) -> Result<(), Error> {
        self.ask(call).map(drop)
    }

    /// The file that a name leads to.
    pub fn lookup(&mut self, directory: &[u8], name: &[u8]) -> Result<File, Error> {
        Ok(self.ask(&named(LOOKUP, directory, name))?.bytes()?.to_vec())
    }

    pub fn stat(&mut self, file: &[u8]) -> Result<Stat, Error> {
        Ok(Stat::read(&mut self.ask(&on(GETATTR, file, |out| out))?)?)
    }

    /// All of a file.
    pub fn contents(&mut self, file: &[u8]) -> Result<Vec<u8>, Error> {
        let mut all = Vec::new();
        loop {
            let mut results = self.ask(&read(file, all.len() as u64, 1 << 20))?;
            let (_attributes, _len, is_end) = (results.option(Stat::read)?, results.u32()?, results.bool()?);
            all.extend_from_slice(results.bytes()?);
            if is_end {
                return Ok(all);
            }
        }
    }
}
