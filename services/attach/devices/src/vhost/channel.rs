//! The back end's own channel to QEMU, for the one message that says that the disk's configuration has changed. The crate `vhost`
//! cannot send that message and keeps the channel to itself, so a copy of its descriptor is taken before the crate reads it.

use rustix::io::retry_on_intr;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendFlags, recvmsg, send};
use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use vhost::vhost_user::message::{BackendReq, FrontendReq};

/// Bytes of a message's header.
pub const HEADER_BYTES: usize = 12;

/// The header of a message that asks for no acknowledgement.
pub fn header(request: u32, len: usize) -> Vec<u8> {
    const VERSION: u32 = 1;
    [request, VERSION, len as u32].map(u32::to_ne_bytes).concat()
}

/// The next message's header, and the first descriptor that comes with it.
pub fn receive(stream: &UnixStream, flags: RecvFlags) -> io::Result<([u8; HEADER_BYTES], Option<OwnedFd>)> {
    let (mut header, mut space) =
        ([0; HEADER_BYTES], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))]);
    let mut beside = RecvAncillaryBuffer::new(&mut space);
    let flags = flags | RecvFlags::CMSG_CLOEXEC;
    retry_on_intr(|| recvmsg(stream, &mut [IoSliceMut::new(&mut header)], &mut beside, flags))?;
    let file = beside.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    });
    Ok((header, file))
}

/// The channel.
pub struct Channel(OwnedFd);

impl Channel {
    /// The channel that QEMU's next message brings, if it does. The message stays unread.
    pub fn peek(stream: &UnixStream) -> Option<Self> {
        let (header, file) = receive(stream, RecvFlags::PEEK | RecvFlags::DONTWAIT).ok()?;
        file.filter(|_| header.starts_with(&u32::from(FrontendReq::SET_BACKEND_REQ_FD).to_ne_bytes()))
            .map(Self)
    }

    /// Has QEMU read the configuration again. It never waits: a full channel holds this very message already.
    pub fn config_changed(&self) {
        let _ = send(
            &self.0,
            &header(BackendReq::CONFIG_CHANGE_MSG.into(), 0),
            SendFlags::DONTWAIT | SendFlags::NOSIGNAL,
        );
    }
}
