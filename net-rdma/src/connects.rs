//! Queue pairs that are being connected, beside the core.
//!
//! To connect a queue pair the kernel looks for the peer's address, for a second when nobody has it. A core that waited
//! would serve nobody meanwhile, and anybody can name an address. So a thread waits, and the connection stays on TCP.
//! Its path is kept here until the kernel is done with it, whatever becomes of the connection.

use crate::RdmaError;
use crate::entry::{Path, Phase};
use crate::negotiate::host;
use crate::offer::Offer;
use crate::queue_pair::Owner;
use crate::transport::{CHANNEL, RdmaTransport};
use io_uring::{opcode, types};
use reactor::backend::TransportIo;
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use wire::Header;

/// User data of the submission that watches the bell.
pub(crate) const CONNECTED: u64 = CHANNEL | 2;
/// A thread makes two system calls.
const STACK_BYTES: usize = 128 << 10;

/// Who made the offer.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Asked {
    /// The peer, with this header and from this address; it has no answer yet.
    Them(Header, Option<IpAddr>),
    /// We, and the peer has accepted.
    Us,
}

type Outcome = (Owner, Result<(), RdmaError>);

/// How threads tell that they are done.
struct CompletionChannel {
    /// An event of the kernel's.
    fd: Arc<OwnedFd>,
    tell: Sender<Outcome>,
    told: Receiver<Outcome>,
}

impl CompletionChannel {
    fn new() -> io::Result<Self> {
        // SAFETY: a plain system call.
        let fd = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        let (tell, told) = channel();
        // SAFETY: new, and nobody else's.
        Ok(Self { fd: Arc::new(unsafe { OwnedFd::from_raw_fd(fd) }), tell, told })
    }
}

/// A core's queue pairs that are being connected.
#[derive(Default)]
pub(crate) struct Connects {
    channel: Option<CompletionChannel>,
    /// As many as there are threads: those that others asked for have bounds (`has_room`), and ours are connections of
    /// our own.
    paths: BTreeMap<Owner, (Path, Asked)>,
    /// The bell is watched by the ring.
    watching: bool,
}

impl Connects {
    /// Connects a path's queue pair to the peer's.
    fn begin(&mut self, owner: Owner, path: Path, peer: &Offer, asked: Asked) -> io::Result<()> {
        let channel = match &mut self.channel {
            Some(channel) => channel,
            none => none.insert(CompletionChannel::new()?),
        };
        let (fd, tell) = (channel.fd.clone(), channel.tell.clone());
        let connect = path.pair.to_connect(peer);
        start(move || {
            // Nobody listens when the core has ended, which waits for this.
            let _ = tell.send((owner, connect.run()));
            let rings = 1u64;
            // SAFETY: eight bytes to an open descriptor.
            unsafe { libc::write(fd.as_raw_fd(), (&raw const rings).cast(), size_of::<u64>()) };
        })?;
        self.paths.insert(owner, (path, asked));
        Ok(())
    }

    /// The next one that is done.
    fn next(&mut self) -> Option<(Owner, Path, Asked, Result<(), RdmaError>)> {
        let (owner, result) = self.channel.as_ref()?.told.try_recv().ok()?;
        let (path, asked) = self.paths.remove(&owner)?;
        Some((owner, path, asked, result))
    }

    /// Where those came from that others have asked for, whether they are still there or not.
    pub(crate) fn asked_from(&self) -> impl Iterator<Item = Option<IpAddr>> {
        self.paths.values().filter_map(|(_, asked)| match asked {
            Asked::Them(_, from) => Some(*from),
            Asked::Us => None,
        })
    }
}

#[allow(
    clippy::disallowed_methods,
    reason = "the kernel lets a queue pair's connecting wait in no other way"
)]
fn start(run: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let thread = std::thread::Builder::new().name("rdma-connect".to_owned()).stack_size(STACK_BYTES);
    thread.spawn(run).map(|_| ())
}

impl Drop for Connects {
    /// Threads use queue pairs of ours: each is waited for.
    fn drop(&mut self) {
        while !self.paths.is_empty()
            && let Some(Ok((owner, _))) = self.channel.as_ref().map(|channel| channel.told.recv())
        {
            self.paths.remove(&owner);
        }
    }
}

impl RdmaTransport {
    /// Has an entry's queue pair connected to the peer's. `connected` goes on.
    pub(crate) fn connect_pair(
        &mut self,
        io: &mut TransportIo<'_>,
        slot: u16,
        peer: &Offer,
        asked: Asked,
    ) -> Result<(), RdmaError> {
        let Some(entry) = self.at(slot) else { return Err(RdmaError::NoDevice) };
        let (owner, path) = (entry.owner, entry.path.take());
        entry.phase = Phase::Connecting;
        let mut path = path.ok_or(RdmaError::NoDevice)?;
        path.link.grant(peer.receives);
        let begun = self.connects.begin(owner, path, peer, asked);
        begun.map_err(|error| RdmaError::Make { what: "thread", error })?;
        self.watch_connects(io);
        Ok(())
    }

    fn watch_connects(&mut self, io: &mut TransportIo<'_>) {
        let Connects { channel: Some(channel), paths, watching } = &mut self.connects else { return };
        if *watching || paths.is_empty() {
            return;
        }
        *watching = true;
        let entry = opcode::PollAdd::new(types::Fd(channel.fd.as_raw_fd()), libc::POLLIN as u32).build();
        // SAFETY: the entry points to no memory.
        unsafe { io.ring.push_net(entry, CONNECTED) }
    }

    /// The bell has rung.
    pub(crate) fn connects_done(&mut self, io: &mut TransportIo<'_>) {
        self.connects.watching = false;
        if let Some(channel) = &self.connects.channel {
            let mut rung = 0u64;
            // SAFETY: eight bytes of ours, from an open descriptor that does not block.
            unsafe { libc::read(channel.fd.as_raw_fd(), (&raw mut rung).cast(), size_of::<u64>()) };
        }
        while let Some((owner, path, asked, result)) = self.connects.next() {
            // A GID that is nowhere takes a thread for a second: whoever names one does so ever more rarely.
            if let (Asked::Them(_, Some(from)), Err(_)) = (asked, &result) {
                self.peers.failed(host(from), io.now);
            }
            // Without its entry the connection is gone, or has been given up, and the path goes, too.
            if let Some(entry) = self.at(owner.slot).filter(|entry| entry.owner == owner) {
                entry.path = Some(path);
                self.connected(io, owner.slot, asked, result);
            }
        }
        self.watch_connects(io);
    }
}
