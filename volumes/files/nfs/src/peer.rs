//! A client's connection: whose it is, and what it carries.

use crate::retransmit::ConnectionHistory;
use files_protocol::FileSystem;
use placement::files::{Export, ExportedDirectory};
use reactor::Mono;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use wire::ImageId;

pub(crate) const NOT_EXPORTED: &str = "no export names its address";

/// Only root may bind the ports below this one.
const IPPORT_RESERVED: u16 = 1024;

/// What a connection has carried so far.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Traffic {
    None,
    /// NFSv3, for this file system alone.
    Only(ImageId),
    /// Several file systems, or NFSv4.1.
    Mixed,
}

/// A connection. It counts as open for as long as a strong reference to this exists.
#[derive(Debug)]
pub struct Peer {
    pub(crate) remote: SocketAddr,
    pub(crate) local: SocketAddr,
    /// The address that the client's host has towards other hosts.
    pub(crate) host: IpAddr,
    pub(crate) history: ConnectionHistory,
    /// The connection has been bound to a back channel, so it may carry replies.
    pub(crate) has_back_channel: Cell<bool>,
    /// When this connection has last made its NFSv3 host a client of each leader.
    pub(crate) joined: RefCell<BTreeMap<ImageId, Mono>>,
    traffic: Cell<Traffic>,
    is_congested: Cell<bool>,
}

impl Peer {
    pub(crate) fn new(
        remote: SocketAddr,
        local: SocketAddr,
        host: IpAddr,
        history: ConnectionHistory,
    ) -> Self {
        Self {
            remote,
            local,
            host,
            history,
            has_back_channel: Cell::new(false),
            joined: RefCell::default(),
            traffic: Cell::new(Traffic::None),
            is_congested: Cell::new(false),
        }
    }

    /// The address of the client's end.
    pub fn address(&self) -> SocketAddr {
        self.remote
    }

    /// Records whether the connection's next request has to wait for those in flight.
    pub fn set_congested(&self, is_congested: bool) {
        self.is_congested.set(is_congested);
    }

    pub(crate) fn note_file_system(&self, image: ImageId) {
        match self.traffic.get() {
            Traffic::None => self.traffic.set(Traffic::Only(image)),
            Traffic::Only(earlier) if earlier != image => self.traffic.set(Traffic::Mixed),
            Traffic::Only(_) | Traffic::Mixed => {}
        }
    }

    pub(crate) fn note_v4(&self) {
        self.traffic.set(Traffic::Mixed);
    }

    /// Whether calls that wait for one file system may be in the way of another's. Only then are they told to try later, which
    /// libnfs reports as an error. Of a client that has reconnected, it is not known what else it has mounted.
    pub(crate) fn may_block_others(&self) -> bool {
        self.traffic.get() == Traffic::Mixed || (self.is_congested.get() && !self.history.is_first())
    }

    /// The narrowest export that matches the client's address.
    pub(crate) fn matching_export(&self, exports: &[Export]) -> Option<Export> {
        let exports = [self.remote.ip(), self.host].map(|address| Export::narrowest(exports, address));
        exports.into_iter().flatten().max_by_key(|export| export.to.bits).copied()
    }

    /// The export that admits the client, or the reason why there is none.
    pub(crate) fn export(&self, exports: &[Export]) -> Result<Export, &'static str> {
        self.check_port(self.matching_export(exports).ok_or(NOT_EXPORTED)?)
    }

    pub(crate) fn check_port(&self, export: Export) -> Result<Export, &'static str> {
        if !export.any_port && self.remote.port() >= IPPORT_RESERVED {
            return Err("its port is not below 1024, and the export lacks --any-port");
        }
        Ok(export)
    }

    /// The directories whose own exports admit the client.
    pub(crate) fn directories<'a>(
        &self,
        file_system: &'a FileSystem,
    ) -> impl Iterator<Item = &'a ExportedDirectory> {
        file_system.options.directories.iter().filter(|directory| self.export(&directory.exports).is_ok())
    }

    /// Checks that the client may mount the file system, or some directory of it.
    pub(crate) fn check_admitted(&self, file_system: &FileSystem) -> Result<(), &'static str> {
        let options = &file_system.options;
        let of_directories = options.directories.iter().map(|directory| &directory.exports);

        let mut refusal = NOT_EXPORTED;
        for exports in std::iter::once(&options.exports).chain(of_directories) {
            match self.export(exports) {
                Ok(_) => return Ok(()),
                Err(NOT_EXPORTED) => {}
                Err(reason) => refusal = reason,
            }
        }
        Err(refusal)
    }
}
