//! The service's side: an image is asked for as any NBD client does it, and its connection is kept for the kernel.

use crate::error::MapError;
use crate::reconnect::ask_option;
use attach_nbd::proto::{self, answer, info, option};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;
use wire::fields::Fields;

/// How long the service may take for each answer. It asks the cluster first.
const ANSWER_LIMIT: Duration = Duration::from_secs(30);
/// Longest answer to an option, in bytes. Servers say less.
const ANSWER_BYTES_MAX: u32 = 64 << 10;
/// Answers to one option: what is told of an image are a few facts.
const ANSWERS_MAX: usize = 64;
/// Lengths of the server's greeting, and of the header of an answer.
const GREETING_BYTES: usize = 18;
const ANSWER_HEAD_BYTES: usize = 20;

/// An image that the service has opened for us.
#[derive(Debug)]
pub struct Export {
    /// Requests go here from now on.
    pub connection: UnixStream,
    /// The image's size.
    pub size_bytes: u64,
    /// What can be done with it: the protocol's flags.
    pub flags: u16,
}

impl Export {
    /// Whether the other side has closed the connection. It reads nothing, since the kernel may be using it.
    pub(super) fn has_ended(&self) -> bool {
        poll(&mut [PollFd::new(&self.connection, PollFlags::empty())], Some(&Timespec::default())) == Ok(1)
    }

    /// Whether it takes changes.
    pub fn is_writable(&self) -> bool {
        self.flags & proto::export_flag::READ_ONLY == 0
    }
}

/// Connects to the service at a socket.
pub fn connect(socket: &Path) -> Result<UnixStream, MapError> {
    UnixStream::connect(socket).map_err(|source| MapError::NoService { socket: socket.to_owned(), source })
}

/// Asks that service for an image.
pub fn open(connection: UnixStream, socket: &Path, image: &str) -> Result<Export, MapError> {
    ask(connection, socket, option::GO, image)
}

/// Only asks what an image is like, which does not take it. The connection is good for nothing more.
pub(super) fn describe(socket: &Path, image: &str) -> Result<Export, MapError> {
    ask(connect(socket)?, socket, option::INFO, image)
}

/// Has the service end the connection of an image's device.
pub fn release(socket: &Path, image: &str) -> Result<(), MapError> {
    match ask_option(socket, option::RELEASE, image) {
        Ok(Some(answer::ACK)) => Ok(()),
        Ok(_) => {
            let source = io::Error::other("it does not understand the request to release an image");
            Err(MapError::NoAnswer { socket: socket.to_owned(), source })
        }
        Err(source) => Err(MapError::NoService { socket: socket.to_owned(), source }),
    }
}

/// Tells the service that nobody has opened an image's device. Whatever it answers, the device may be released.
pub fn note_unused(socket: &Path, image: &str) -> Result<(), MapError> {
    let answer = ask_option(socket, option::UNUSED, image);
    answer.map(drop).map_err(|source| MapError::NoService { socket: socket.to_owned(), source })
}

fn ask(connection: UnixStream, socket: &Path, option: u32, image: &str) -> Result<Export, MapError> {
    let no_service = |source: io::Error| MapError::NoService { socket: socket.to_owned(), source };
    let limit = |limit| connection.set_read_timeout(limit).and_then(|()| connection.set_write_timeout(limit));
    limit(Some(ANSWER_LIMIT)).map_err(no_service)?;
    let (size_bytes, flags) = match greet(&connection, option, image) {
        Ok(Ok(told)) => told,
        Ok(Err(why)) => return Err(MapError::Refused { image: image.to_owned(), why }),
        Err(source) => return Err(MapError::NoAnswer { socket: socket.to_owned(), source }),
    };
    // The kernel waits for requests as long as there are none.
    limit(None).map_err(no_service)?;
    Ok(Export { connection, size_bytes, flags })
}

fn strange(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_owned())
}

fn take(from: &mut impl Read, len: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; len];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// The handshake: size and flags, or the server's refusal.
fn greet(mut stream: impl Read + Write, option: u32, image: &str) -> io::Result<Result<(u64, u16), String>> {
    let greeting = take(&mut stream, GREETING_BYTES)?;
    let mut fields = Fields(&greeting);
    if (fields.u64(), fields.u64()) != (Some(proto::INIT_MAGIC), Some(proto::OPTION_MAGIC)) {
        return Err(strange("who listens there does not speak NBD"));
    }
    stream.write_all(&asked(option, image))?;
    let mut told = None;
    for _ in 0..ANSWERS_MAX {
        let head = take(&mut stream, ANSWER_HEAD_BYTES)?;
        let mut fields = Fields(&head);
        let is_ours = fields.u64() == Some(proto::OPTION_REPLY_MAGIC) && fields.u32() == Some(option);
        let (Some(kind), Some(len)) = (fields.u32(), fields.u32()) else {
            return Err(strange("a short answer"));
        };
        if !is_ours || len > ANSWER_BYTES_MAX {
            return Err(strange("it answers something else than was asked"));
        }
        let data = take(&mut stream, len as usize)?;
        match kind {
            answer::INFO => {
                let mut fields = Fields(&data);
                if fields.u16() == Some(info::EXPORT) {
                    told = fields.u64().zip(fields.u16());
                }
            }
            answer::ACK => return told.map(Ok).ok_or_else(|| strange("it does not tell the image's size")),
            _ => return Ok(Err(String::from_utf8_lossy(&data).into_owned())),
        }
    }
    Err(strange("it does not come to an end"))
}

/// Our flags, and the wish to use the image. Structured replies are not asked for: the kernel does not know them.
fn asked(option: u32, image: &str) -> Vec<u8> {
    let mut out = (proto::FIXED_NEWSTYLE | proto::NO_ZEROES).to_be_bytes().to_vec();
    out.extend_from_slice(&proto::OPTION_MAGIC.to_be_bytes());
    out.extend_from_slice(&option.to_be_bytes());
    // The name's length, the name, and two questions. Who asks the first may use all sizes that the answer allows.
    out.extend_from_slice(&(4 + image.len() as u32 + 6).to_be_bytes());
    out.extend_from_slice(&(image.len() as u32).to_be_bytes());
    out.extend_from_slice(image.as_bytes());
    out.extend_from_slice(&2u16.to_be_bytes());
    out.extend_from_slice(&info::BLOCK_SIZE.to_be_bytes());
    out.extend_from_slice(&info::MAPPED_DEVICE.to_be_bytes());
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use attach_nbd::handshake::{Export as Told, Handshake, Next, Refused};
    use attach_nbd::inbox::Inbox;

    #[test]
    fn a_connection_has_ended_only_once_the_service_has_closed_it() {
        let (connection, mut service) = UnixStream::pair().unwrap();
        let export = Export { connection, size_bytes: 0, flags: 0 };
        service.write_all(b"an answer").unwrap();
        assert!(!export.has_ended());

        drop(service);
        assert!(export.has_ended());
    }

    /// The server's state machine at the other end of a stream.
    struct Server {
        handshake: Handshake,
        inbox: Inbox,
        out: Vec<u8>,
        result: Result<Told, Refused>,
        image: String,
    }

    impl Server {
        fn new(result: Result<Told, Refused>) -> Self {
            let mut out = Vec::new();
            let handshake = Handshake::new(&mut out);
            Self { handshake, inbox: Inbox::default(), out, result, image: String::new() }
        }
    }

    impl Read for Server {
        fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
            let len = into.len().min(self.out.len());
            into[..len].copy_from_slice(&self.out[..len]);
            self.out.drain(..len);
            Ok(len)
        }
    }

    impl Write for Server {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.inbox.push(reactor::IoBuf::copy_of(bytes).unwrap());
            if let Next::Open(name) = self.handshake.step(&mut self.inbox, &mut self.out) {
                self.image = name;
                self.handshake.opened(self.result.clone(), &mut self.out);
            }
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn the_service_tells_size_and_flags_or_why_not() {
        let mut server = Server::new(Ok(Told { size_bytes: 1 << 30, read_only: true }));
        let (size, flags) = greet(&mut server, option::GO, "Büro 1").unwrap().unwrap();
        assert_eq!((size, server.image.as_str()), (1 << 30, "Büro 1"));
        assert!(server.handshake.is_mapped_device());
        assert!(flags & proto::export_flag::READ_ONLY != 0 && flags & proto::export_flag::SEND_DF == 0);

        let mut server = Server::new(Err(Refused::Unknown("no such image".to_owned())));
        assert_eq!(greet(&mut server, option::GO, "x").unwrap(), Err("no such image".to_owned()));
    }

    #[test]
    fn somebody_else_at_the_socket_is_named_as_such() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        theirs.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").unwrap();
        let why = greet(&ours, option::GO, "x").unwrap_err();
        assert!(why.to_string().contains("does not speak NBD"), "{why}");
    }
}
