//! A client's connection: whose it is, and what it carries.

use crate::retransmit::History;
use files_protocol::FileSystem;
use placement::files::Export;
use std::cell::Cell;
use std::net::{IpAddr, SocketAddr};
use wire::ImageId;

/// Only root may use the ports below.
const FIRST_FREE_PORT: u16 = 1024;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Traffic {
    None,
    /// NFSv3, for this file system alone.
    Only(ImageId),
    /// Several file systems, or NFSv4.1.
    Mixed,
}

/// A connection. It counts as open for as long as somebody holds this.
#[derive(Debug)]
pub struct Peer {
    pub(crate) from: SocketAddr,
    pub(crate) own: SocketAddr,
    /// The address that the client's host has towards other hosts.
    pub(crate) host: IpAddr,
    pub(crate) history: History,
    traffic: Cell<Traffic>,
    is_congested: Cell<bool>,
}

impl Peer {
    pub(crate) fn new(from: SocketAddr, own: SocketAddr, host: IpAddr, history: History) -> Self {
        Self { from, own, host, history, traffic: Cell::new(Traffic::None), is_congested: Cell::new(false) }
    }

    /// The client's end.
    pub fn address(&self) -> SocketAddr {
        self.from
    }

    /// Says whether its next request has to wait for those in flight.
    pub fn set_congested(&self, is_congested: bool) {
        self.is_congested.set(is_congested);
    }

    pub(crate) fn note_file_system(&self, image: ImageId) {
        let is_alone = [Traffic::None, Traffic::Only(image)].contains(&self.traffic.get());
        self.traffic.set(if is_alone { Traffic::Only(image) } else { Traffic::Mixed });
    }

    pub(crate) fn note_v4(&self) {
        self.traffic.set(Traffic::Mixed);
    }

    /// Whether calls that wait for one file system may be in the way of another's. Only then are they told to try later, which
    /// libnfs reports as an error. Of a client that has reconnected, it is not known what else it has mounted.
    pub(crate) fn may_block_others(&self) -> bool {
        self.traffic.get() == Traffic::Mixed || self.is_congested.get() && !self.history.is_first()
    }

    /// The narrowest export that names it.
    pub(crate) fn named_in(&self, file_system: &FileSystem) -> Option<Export> {
        let exports = [self.from.ip(), self.host].map(|address| file_system.options.export_for(address));
        exports.into_iter().flatten().max_by_key(|export| export.to.bits).copied()
    }

    /// The export that lets it in, or why there is none.
    pub(crate) fn export(&self, file_system: &FileSystem) -> Result<Export, &'static str> {
        let export = self.named_in(file_system).ok_or("no export names its address")?;
        match export.any_port || self.from.port() < FIRST_FREE_PORT {
            true => Ok(export),
            false => Err("its port is not below 1024, and the export lacks --any-port"),
        }
    }
}
