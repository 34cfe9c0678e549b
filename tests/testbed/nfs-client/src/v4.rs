//! A session of NFSv4.1 or 4.2, with one slot.

use crate::operation::*;
use crate::{Call, Connection, Error, File, PAUSE, Reader, Status, TIMEOUT, Writer, rpc};

const CONN_BACK_CHAN: u32 = 2;
const CALLBACK_PROGRAM: u32 = 0x4000_0000;
const AUTH_NONE: u32 = 0;

/// What names an open file or an owner's locks.
pub type StateId = [u8; 16];

/// A file that a session has open for reading and writing.
#[derive(Clone, Debug)]
pub struct Open {
    /// The file.
    pub file: File,
    /// Of the open, or of the last lock.
    pub state: StateId,
    /// Of the open.
    pub open: StateId,
}

/// A client with its session.
pub struct Session {
    /// What it runs on.
    pub connection: Connection,
    /// Where the server says that locks can be reclaimed.
    pub scope: Vec<u8>,
    /// The status flags of the last reply.
    pub flags: u32,
    /// The session's name.
    pub id: [u8; 16],
    /// The number of the last request.
    pub sequence: u32,
    pub(crate) client: u64,
    minor: u32,
}

fn compound(minor: u32, count: u32, operations: impl FnOnce(&mut Writer) -> &mut Writer) -> Call<'static> {
    Call::new([rpc::NFS, 4, 1], |out| operations(out.bytes(b"").words(&[minor, count])))
}

/// The results of the only operation.
fn alone(
    connection: &mut Connection,
    minor: u32,
    operation: impl FnOnce(&mut Writer) -> &mut Writer,
) -> Result<Vec<u8>, Error> {
    let mut results = connection.ask(&compound(minor, 1, operation))?;
    results.array::<16>()?;
    Ok(results.0.to_vec())
}

impl Session {
    /// Begins as a client that may have something to reclaim. The verifier changes when its host restarts.
    pub fn resume(connection: Connection, owner: &str, verifier: u64) -> Result<Self, Error> {
        Self::resume_with_minor(connection, owner, verifier, 1)
    }

    /// The same with any minor version.
    pub fn resume_with_minor(
        mut connection: Connection,
        owner: &str,
        verifier: u64,
        minor: u32,
    ) -> Result<Self, Error> {
        let results = alone(&mut connection, minor, |out| {
            out.u32(EXCHANGE_ID).u64(verifier).bytes(owner.as_bytes()).words(&[0; 3])
        })?;
        let results = &mut Reader(&results);
        let (client, sequence, _, _owner) =
            (results.u64()?, results.u32()?, results.array::<16>()?, results.bytes()?);
        let (scope, limits) = (results.bytes()?.to_vec(), [0, 2 << 20, 2 << 20, 4096, 16, 1, 0]);
        let results = alone(&mut connection, minor, |out| {
            out.u32(CREATE_SESSION)
                .u64(client)
                .words(&[sequence, CONN_BACK_CHAN])
                .words(&limits)
                .words(&limits)
                .words(&[CALLBACK_PROGRAM, 1, AUTH_NONE])
        })?;
        Ok(Self { connection, scope, flags: 0, id: Reader(&results).array()?, sequence: 0, client, minor })
    }

    /// Begins as one that has not.
    pub fn begin(connection: Connection, owner: &str, verifier: u64) -> Result<Self, Error> {
        let mut session = Self::resume(connection, owner, verifier)?;
        session.end_reclaims().map(|()| session)
    }

    /// Says that all is reclaimed.
    pub fn end_reclaims(&mut self) -> Result<(), Error> {
        self.on(&[], RECLAIM_COMPLETE, |out| out.bool(false)).map(drop)
    }

    /// As an unmount does.
    pub fn end(mut self) -> Result<(), Error> {
        alone(&mut self.connection, self.minor, |out| out.u32(DESTROY_SESSION).raw(&self.id))?;
        alone(&mut self.connection, self.minor, |out| out.u32(DESTROY_CLIENTID).u64(self.client)).map(drop)
    }

    /// The next request: this many operations on a file, or on the top if that is empty.
    pub fn request(&mut self, file: &[u8], count: u32, operations: &[u8]) -> Call<'static> {
        self.sequence += 1;
        compound(self.minor, 2 + count, |out| {
            out.u32(SEQUENCE).raw(&self.id).words(&[self.sequence, 0, 0, 0]);
            if file.is_empty() { out.u32(PUTROOTFH) } else { out.u32(PUTFH).bytes(file) }.raw(operations)
        })
    }

    /// The results of such a request, from those of its first operation on. It is repeated while the server says "later".
    pub(crate) fn run(&mut self, file: &[u8], count: u32, operations: &[u8]) -> Result<Vec<u8>, Error> {
        for _ in 0..TIMEOUT.as_millis() / PAUSE.as_millis() {
            let request = self.request(file, count, operations);
            self.connection.send(&request)?;
            let mut results = self.connection.receive_results()?;
            let status = Status(results.u32()?);
            self.flags = results.array::<48>().and_then(|_| results.u32()).unwrap_or(0);
            match status {
                Status::OK => return Ok(results.array::<16>().map(|_| results.0.to_vec())?),
                Status::DELAY => std::thread::park_timeout(PAUSE),
                status => return Err(status.into()),
            }
        }
        Err(Status::DELAY.into())
    }

    /// The results of one operation.
    pub fn on(
        &mut self,
        file: &[u8],
        operation: u32,
        arguments: impl FnOnce(&mut Writer) -> &mut Writer,
    ) -> Result<Vec<u8>, Error> {
        self.run(file, 1, &arguments(Writer::new().u32(operation)).to_vec())
    }

    /// The root of a file system, as a mount finds it.
    pub fn mount(&mut self, name: &str) -> Result<File, Error> {
        let operations =
            Writer::new().u32(LOOKUP).bytes(name.as_bytes()).words(&[GETFH, GETATTR, 1, 2]).to_vec();
        let results = self.run(&[], 3, &operations)?;
        let mut results = Reader(&results);
        Ok(results.u64().and_then(|_| results.bytes())?.to_vec())
    }

    /// The names in a small directory.
    pub fn names(&mut self, directory: &[u8]) -> Result<Vec<String>, Error> {
        let results = self.on(directory, READDIR, |out| out.u64(0).u64(0).words(&[32_768, 32_768, 0]))?;
        let (mut results, mut names) = (Reader(&results), Vec::new());
        results.u64()?;
        while results.bool()? {
            let (_cookie, name, _no_attributes) = (results.u64()?, results.bytes()?, results.u64()?);
            names.push(String::from_utf8_lossy(name).into_owned());
        }
        Ok(names)
    }

    /// Opens for reading and writing. `how` writes whether the file is to be made, and the claim.
    pub fn open_as(
        &mut self,
        at: &[u8],
        deny: u32,
        how: impl FnOnce(&mut Writer) -> &mut Writer,
    ) -> Result<Open, Error> {
        let operations =
            how(Writer::new().words(&[OPEN, 0, 3, deny]).u64(0).bytes(b"opener")).u32(GETFH).to_vec();
        let results = self.run(at, 2, &operations)?;
        let mut results = Reader(&results);
        let (state, _change_and_flags) = (results.array()?, results.array::<24>()?);
        (0..results.u32()? + 3).try_for_each(|_| results.u32().map(drop))?;
        Ok(Open { file: results.bytes()?.to_vec(), state, open: state })
    }

    /// Makes the file with this mode if it is not there. `deny`: others may not read (1), or not write (2).
    pub fn open(&mut self, directory: &[u8], name: &str, mode: u32, deny: u32) -> Result<Open, Error> {
        self.open_as(directory, deny, |out| out.words(&[1, 0, 2, 0, 2, 4, mode, 0]).bytes(name.as_bytes()))
    }

    /// Reclaims an open.
    pub fn reopen(&mut self, file: &[u8]) -> Result<Open, Error> {
        self.open_as(file, 0, |out| out.words(&[0, 1, 0]))
    }

    /// Closes.
    pub fn close(&mut self, open: &Open) -> Result<(), Error> {
        self.on(&open.file, CLOSE, |out| out.u32(0).raw(&open.open)).map(drop)
    }

    /// Takes or reclaims an exclusive lock on a range, as offset and length.
    pub fn lock(&mut self, open: &mut Open, range: (u64, u64), is_reclaim: bool) -> Result<(), Error> {
        let results = self.on(&open.file, LOCK, |out| {
            out.u32(2).bool(is_reclaim).u64(range.0).u64(range.1);
            out.words(&[1, 0]).raw(&open.open).u32(0).u64(0).bytes(b"locker")
        })?;
        open.state = Reader(&results).array()?;
        Ok(())
    }

    /// Gives it up.
    pub fn unlock(&mut self, open: &mut Open, range: (u64, u64)) -> Result<(), Error> {
        let results =
            self.on(&open.file, LOCKU, |out| out.words(&[2, 0]).raw(&open.state).u64(range.0).u64(range.1))?;
        open.state = Reader(&results).array()?;
        Ok(())
    }

    /// Whether any owner has a lock there.
    pub fn is_locked(&mut self, file: &[u8], range: (u64, u64)) -> Result<bool, Error> {
        match self.on(file, LOCKT, |out| out.u32(2).u64(range.0).u64(range.1).u64(0).bytes(b"tester")) {
            Err(Error::Status(Status::DENIED)) => Ok(true),
            result => result.map(|_| false),
        }
    }

    /// Writes.
    pub fn write(&mut self, open: &Open, offset: u64, data: &[u8]) -> Result<(), Error> {
        self.on(&open.file, WRITE, |out| out.raw(&open.state).u64(offset).u32(0).bytes(data)).map(drop)
    }

    /// Reads.
    pub fn read(&mut self, open: &Open, offset: u64, len: u32) -> Result<Vec<u8>, Error> {
        let results = self.on(&open.file, READ, |out| out.raw(&open.state).u64(offset).u32(len))?;
        let mut results = Reader(&results);
        Ok(results.bool().and_then(|_is_end| results.bytes())?.to_vec())
    }
}
