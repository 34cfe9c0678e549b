//! `testbed_nfs_client`: a small blocking client of NFS 3 and 4, for tests and the benchmark. It needs no kernel and no privilege.

#![forbid(unsafe_code)]

pub mod delegations;
pub mod v3;
pub mod v4;
pub mod v4_2;

pub use files_nfs::xdr::{Reader, Writer};
pub use files_nfs::{Status, operation, procedure, rpc};

use rpc::User;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
use std::collections::VecDeque;
use std::io::{self, BufReader, IoSlice, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// Longest wait for a reply.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Before a call is made again that was answered with "try later".
const PAUSE: Duration = Duration::from_millis(20);
const LAST_FRAGMENT: u32 = 1 << 31;

/// Why a call has failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    /// The connection has.
    #[error("{0}")]
    Io(io::ErrorKind),
    /// RPC has not accepted it.
    #[error("the call was not accepted")]
    Rejected,
    /// The server says so, or its reply is too short.
    #[error("NFS status {}", .0.0)]
    Status(Status),
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::Io(error.kind())
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self::Status(status)
    }
}

/// A file handle.
pub type File = Vec<u8>;

/// A call that can be sent any number of times.
#[derive(Clone, Debug)]
pub struct Call<'a> {
    /// Program, version and procedure.
    pub to: [u32; 3],
    /// As they are sent.
    pub arguments: Vec<u8>,
    /// Follows them, padded to whole words.
    pub data: &'a [u8],
}

impl Call<'_> {
    /// Without data.
    pub fn new(to: [u32; 3], write: impl FnOnce(&mut Writer) -> &mut Writer) -> Self {
        Self { to, arguments: write(&mut Writer::new()).to_vec(), data: &[] }
    }
}

/// A connection to a server.
pub struct Connection {
    stream: BufReader<TcpStream>,
    reply: Vec<u8>,
    /// The server's calls that have come between replies.
    pub callbacks: VecDeque<Vec<u8>>,
    /// The number of the last call.
    pub xid: u32,
    /// Who makes the calls: root at first. `None` is AUTH_NONE.
    pub user: Option<User>,
}

impl Connection {
    /// From any address.
    pub fn to(server: SocketAddr) -> Result<Self, Error> {
        Self::between(None, server)
    }

    /// From this one.
    pub fn between(own: Option<SocketAddr>, server: SocketAddr) -> Result<Self, Error> {
        let connect = || {
            let family = if server.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
            let socket = net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
            own.map(|own| net::bind(&socket, &own)).transpose()?;
            net::connect(&socket, &server).map(|()| TcpStream::from(socket))
        };
        let stream = connect().map_err(io::Error::from)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        // Servers tell calls apart by their numbers, also those of different connections.
        let xid = std::hash::BuildHasher::hash_one(&random_state(), 0) as u32;
        let user = Some(User { uid: 0, gid: 0, groups: Vec::new() });
        Ok(Self { stream: BufReader::new(stream), reply: Vec::new(), callbacks: VecDeque::new(), xid, user })
    }

    /// The calls that follow are this user's.
    pub fn be(&mut self, uid: u32, gid: u32, groups: &[u32]) -> &mut Self {
        self.user = Some(User { uid, gid, groups: groups.to_vec() });
        self
    }

    /// For bytes that are not calls.
    pub fn socket(&self) -> &TcpStream {
        self.stream.get_ref()
    }

    /// Does not wait for the reply.
    pub fn send(&mut self, call: &Call) -> Result<(), Error> {
        self.xid = self.xid.wrapping_add(1);
        let head = rpc::call(self.xid, call.to, self.user.as_ref(), |out| _ = out.raw(&call.arguments));
        let (head, padding) = (&head[4..], &[0; 3][..call.data.len().wrapping_neg() % 4]);
        let mark = (LAST_FRAGMENT | (head.len() + call.data.len() + padding.len()) as u32).to_be_bytes();
        let mut left = &mut [&mark[..], head, call.data, padding].map(IoSlice::new)[..];
        while !left.is_empty() {
            let sent = self.socket().write_vectored(left)?;
            IoSlice::advance_slices(&mut left, sent);
        }
        Ok(())
    }

    /// The next reply as it has come.
    pub fn receive_record(&mut self) -> Result<&[u8], Error> {
        let mut mark = [0; 4];
        self.stream.read_exact(&mut mark)?;
        self.reply.resize((u32::from_be_bytes(mark) ^ LAST_FRAGMENT).min(1 << 24) as usize, 0);
        self.stream.read_exact(&mut self.reply)?;
        Ok(&self.reply)
    }

    /// The results in the next reply, to whichever call.
    pub fn receive_results(&mut self) -> Result<Reader<'_>, Error> {
        const CALL: &[u8] = &[0; 4];
        while self.receive_record()?.get(4..8) == Some(CALL) {
            self.callbacks.push_back(self.reply.clone());
        }

        let reply = &self.reply;
        rpc::results(Reader(reply).u32()?, reply).ok_or(Error::Rejected)
    }

    /// The same after their status, if that is good.
    pub fn receive(&mut self) -> Result<Reader<'_>, Error> {
        let mut results = self.receive_results()?;
        match Status(results.u32()?) {
            Status::OK => Ok(results),
            status => Err(status.into()),
        }
    }

    /// Sends and receives.
    pub fn ask(&mut self, call: &Call) -> Result<Reader<'_>, Error> {
        self.send(call)?;
        self.receive()
    }
}

#[allow(clippy::disallowed_types, reason = "for a random number, not for an order")]
fn random_state() -> std::hash::RandomState {
    std::hash::RandomState::new()
}
