//! A connection's way to its image, and its share of the thread's buffers.

use super::{Peer, Phase};
use crate::limits::{CONNECTION_BYTES_MAX, PIECE_BYTES, RESERVED_BYTES};
use crate::problem::Problem;
use crate::transmission::{Declined, Piece, Storage};
use client::{ClientCore, ImageHandle, Op, SubmitError};
use reactor::{ConnId, Env, IoBuf};

/// One connection's image, as its requests see it.
pub(super) struct Attached<'a> {
    pub client: &'a mut ClientCore,
    pub env: &'a mut dyn Env,
    pub conn: ConnId,
    pub image: ImageHandle,
    pub read_only: bool,
    pub place: u16,
    /// The thread's other connections: those before this one, and those after it.
    pub others: [&'a [Option<Box<Peer>>]; 2],
}

impl Storage for Attached<'_> {
    fn size(&self) -> Result<u64, Problem> {
        match self.client.info(self.image) {
            Some(info) if !info.removed => Ok(info.disk_bytes),
            _ if self.client.snapshot_of(self.image).is_some() => Err(Problem::SnapshotRemoved),
            _ => Err(Problem::Removed),
        }
    }

    fn is_read_only(&self) -> bool {
        self.read_only
    }

    fn unsent(&self) -> usize {
        self.env.unsent(self.conn)
    }

    fn now_ns(&self) -> u64 {
        self.env.now().0
    }

    fn note_space_wait(&mut self, count: u32, waited_ms: u64) {
        self.client.note_space_wait(self.image, count, waited_ms);
    }

    fn has_room(&self, len: usize, in_flight: usize) -> bool {
        let own = in_flight + self.env.unsent(self.conn);
        if own > 0 && own + len > CONNECTION_BYTES_MAX {
            return false;
        }

        let (used, all) = self.env.arena().usage();
        // Whoever has nothing in flight gets a little, however much the others have.
        used + len <= all / 2 || (own == 0 && len <= PIECE_BYTES) || self.fits_reserve(len, own)
    }

    fn buffer(&mut self, len: usize) -> Option<IoBuf> {
        let (used, all) = self.env.arena().usage();
        // The rest is for what comes: the nodes' replies and decrypted data, without which no request would end.
        if used + len > all / 8 * 7 { IoBuf::heap(len).ok() } else { self.env.alloc(len).ok() }
    }

    fn submit(&mut self, op: Op, piece: Piece) -> Result<(), Declined> {
        let user = u64::from(self.place) << 32 | u64::from(piece.request) << 16 | u64::from(piece.part);
        match self.client.submit(self.env, self.image, op, user) {
            Ok(_) => Ok(()),
            Err((SubmitError::Busy, op)) => Err(Declined::Busy(op)),
            Err((error, _)) => Err(Declined::Failed(error.into())),
        }
    }
}

impl Attached<'_> {
    /// Whether a request may go although the common buffers are used up, as by the disks of a stopped pool. The reserve is the
    /// image's, so that more connections do not get more of it.
    #[cold]
    #[inline(never)]
    fn fits_reserve(&self, len: usize, own: usize) -> bool {
        let id_of = |image: ImageHandle| self.client.info(image).map(|info| info.id);

        let mut held = own;
        for peer in self.others.into_iter().flatten().flatten() {
            if let Phase::Using { image, transmission, .. } = &peer.phase
                && id_of(*image) == id_of(self.image)
            {
                held += transmission.bytes_in_flight() + self.env.unsent(peer.conn);
            }
        }
        held == 0 || held + len <= RESERVED_BYTES
    }
}
