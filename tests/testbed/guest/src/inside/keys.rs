//! What a key of a memory window is good for: to read, through one queue pair, until the window is closed.
//!
//! Each refusal stands beside the same read where it is allowed: a read that could not have worked proves nothing.

use super::cluster::{IMAGE, Nodes};
use super::hostile::{Attack, DONE, FRAME, LARGE, rdma_error};
use super::hostile_peer::{Happened, Lent};
use super::offers::encoded;
use super::pattern::{self, BlockContent};
use super::system::wait_until;
use crate::error::{GuestError, demand};
use placement::{Node, PgRecord, key, pg_of};
use std::net::SocketAddr;
use wire::{BlockCrcs, FrameKind, Header, OBJECT_BLOCKS, ObjectId, SessionId};

/// What is read beside a window.
const BESIDE_BYTES: u32 = 4096;

/// Who answers for an object.
pub struct Primary {
    /// The index of its node.
    pub index: usize,
    /// Where the core that has its slice listens. The node's other cores refuse requests for the object.
    pub core: SocketAddr,
    /// The data cores of that node.
    pub cores: usize,
}

/// A read of the image's whole first object, and who answers it.
pub fn whole_object(nodes: &Nodes) -> Result<(Primary, Header), GuestError> {
    let mut admin = nodes.admin()?;
    let (image, pools) = (admin.image(IMAGE)?, admin.pools()?);
    let pool = pools.iter().find(|pool| pool.id == image.pool);
    let pool = pool.ok_or_else(|| GuestError::Missing("the image's pool".into()))?;
    let object = ObjectId { pool: pool.id, image: image.id, index: 0 };
    let pg = pg_of(object, pool.pg_count);
    let record = admin.get::<PgRecord>(&key::pg(pg))?.map(|(record, _)| record).unwrap_or_default();
    let all: Vec<Node> = admin.list(key::NODES)?;
    let primary = all.iter().enumerate().find_map(|(index, node)| {
        let mut slices = node.disks.iter().flat_map(|disk| &disk.slices);
        let slice = slices.find(|slice| Some(slice.id) == record.primary)?;
        Some(Primary { index, core: *node.cores.get(usize::from(slice.core))?, cores: node.cores.len() })
    });
    let primary = primary.ok_or_else(|| GuestError::Missing("the object's primary".into()))?;
    let range = Header { blocks: OBJECT_BLOCKS as u16, ..Header::new(FrameKind::Read, 2) };
    Ok((primary, Header { pg, epoch: record.epoch, object, ..range }))
}

impl Attack {
    /// An exchange as it should be: a client asks for an object, and is told where it may read it.
    fn borrow(&mut self, read: &Header) -> Result<Lent, GuestError> {
        let (request, _) = encoded(*read, &[]);
        self.say(FRAME, 0, &request)?;
        self.wait_for(LARGE, "a large answer").map_err(|error| {
            GuestError::Demand(format!("{error}; the last frame was {:?}", self.peer.heard))
        })?;
        self.peer.lent().cloned().ok_or_else(|| GuestError::Missing("the memory that a message names".into()))
    }

    /// Whether the device on the other side lets it read this. If not, the queue pair is broken.
    fn can_read(&mut self, addr: u64, key: u32, len: u32) -> Result<bool, GuestError> {
        self.peer.read(addr, key, len).map_err(rdma_error)?;
        let mut read = None;
        wait_until("an answer to a read", || {
            for news in self.peer.news() {
                match news {
                    Happened::Read => read = Some(true),
                    Happened::Failed(_) => read = read.or(Some(false)),
                    Happened::Sent | Happened::Message(_) => {}
                }
            }
            Ok(read.is_some())
        })?;
        Ok(read == Some(true))
    }
}

/// The object's own bytes have come: those of the checksums, and among them what the load has written.
fn is_the_object(lent: &Lent, bytes: &[u8]) -> bool {
    let blocks = || (0..).zip(bytes.as_chunks::<{ pattern::BLOCK }>().0.iter());
    BlockCrcs::of(bytes) == lent.crcs
        && blocks().any(|(number, block)| matches!(pattern::recognise(block, number), BlockContent::Write(_)))
}

/// A key that is good, used by whom it is for, by somebody else, and when its time is over.
pub fn borrowed_keys(core: SocketAddr, read: &Header) -> Result<(), GuestError> {
    let (mut owner, mut thief) = (Attack::switched(core)?, Attack::switched(core)?);
    owner.greet(SessionId(0x0bad_0003))?;
    let lent = owner.borrow(read)?;
    let Lent { addr, key, len, window, .. } = lent;
    demand(owner.can_read(addr, key, len)?, || "what is lent cannot be read".into())?;
    demand(is_the_object(&lent, owner.peer.bytes_read()), || "other bytes than were lent".into())?;
    demand(!thief.can_read(addr, key, len)?, || "memory was read with the key of another queue pair".into())?;
    demand(owner.can_read(addr, key, len)?, || "the window was closed too early to prove anything".into())?;
    owner.say(DONE, window, &[])?;
    // What is answered after that was sent after the window was closed.
    let (ping, _) = encoded(Header::new(FrameKind::Ping, 3), &[]);
    owner.say(FRAME, 0, &ping)?;
    owner.wait_for(FRAME, "an answer to a ping")?;
    demand(!owner.can_read(addr, key, len)?, || "memory was read through a window that is closed".into())?;
    // The node's own queue pairs have broken, and it has to notice.
    thief.must_end("a stolen key")?;
    owner.must_end("a key of the past")
}

/// Whether this device keeps a read within the bytes of its window.
pub fn windows_have_ends(core: SocketAddr, read: &Header) -> Result<bool, GuestError> {
    let mut owner = Attack::switched(core)?;
    owner.greet(SessionId(0x0bad_0004))?;
    let Lent { addr, key, len, .. } = owner.borrow(read)?;
    demand(owner.can_read(addr, key, len)?, || "what is lent cannot be read".into())?;
    Ok(!owner.can_read(addr + u64::from(len), key, BESIDE_BYTES)?)
}
