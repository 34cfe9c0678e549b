//! From ready to sent: finding the connection, building the frame, and waiting when there is no way.

use super::probes::reframe_probe;
use super::referrals::reframe;
use super::resend::reframe_in_doubt;
use super::step::Detour;
use super::verification::may_go_unverified;
use super::{Io, RETRY};
use crate::bounds::IN_FLIGHT_MAX;
use crate::error::IoError;
use crate::image::OpenImage;
use crate::index::{ImageIndex, NIL, PartIndex};
use crate::map::ClusterMap;
use crate::op::Ticket;
use crate::part::{IoKind, OpState, Part, PartState};
use crate::planted::Bug;
use reactor::invariant::OrBug;
use reactor::session::{Identity, LinkStage};
use reactor::{ConnId, Env, Frame, IoBuf};
use wire::frame::{FLAG_FULL, FLAG_LAYERS, FLAG_PART, FLAG_RESENT, FLAG_UNVERIFIED};
use wire::{BlockCrcs, FrameKind, Header, HoldNumber};

/// How often a successor's change checks whether the hold has been acquired, in milliseconds.
const SUCCESSION_POLL_MS: u64 = 10;

/// The header that asks a part's primary.
#[inline(always)]
fn request_header(kind: FrameKind, request: u64, part: &Part, op: &OpState, image: &OpenImage) -> Header {
    let mut header = Header::new(kind, request).with_snapshots(None, op.since);
    header.flags = FLAG_LAYERS;
    header.pg = part.pg;
    header.epoch = part.epoch;
    header.object = part.object;
    header.block = u32::from(part.block);
    header.blocks = if part.kind.has_data() { u16::from(part.blocks) } else { 0 };
    header = header.with_hold(image.fence.number());

    if part.kind.changes() {
        header = header.with_origin(part.origin);
        if part.maybe_done {
            header.flags |= FLAG_RESENT;
        }
        if image.may_pass_full(part) {
            header.flags |= FLAG_FULL;
        }
        if kind != FrameKind::Write
            && let Some(truncation) = image.truncation
            && part.image_offset() >= truncation.end_bytes
        {
            header = header.with_truncation(truncation.revision);
        }
    }
    header
}

/// Whether a request is a change that no hold number fences. The commands that replace an image's contents continue across generations.
#[inline(always)]
fn is_fenced_by_generation(header: &Header, image: &OpenImage) -> bool {
    matches!(header.kind, FrameKind::Write | FrameKind::Zero)
        && header.hold() == HoldNumber(0)
        && !image.mode.is_administrative()
}

/// Adds the data of a write, and its checksums.
#[inline(always)]
fn attach_payload(frame: &mut Frame, part: &Part, data: &IoBuf) {
    if part.is_fraction() {
        frame.header = frame.header.with_piece_offset(part.skip.into());
    }

    // After a mismatch the caller's memory is not relied on again: it may be changing, as a guest's pages do.
    let stable_copy = if part.faults > 0 { data.to_heap().ok() } else { None };
    let data = stable_copy.as_ref().unwrap_or(data);
    frame.crcs = data.block_crcs();
    frame.header.payload_len = data.len() as u32;
    frame.payload = Some(data.clone());
}

/// Whether the transport may deliver the answer straight to the caller's buffer, which must not have any block of the part yet.
#[inline(always)]
fn may_receive_in_place(part: &Part) -> bool {
    part.kind == IoKind::Read
        && part.faults == 0
        && !part.is_fraction()
        && part.parent_read.as_ref().is_none_or(|parent_read| parent_read.left() == part.mask)
}

impl Io {
    /// Sends what may be sent.
    pub(crate) fn send_ready(&mut self, env: &mut dyn Env, map: &ClusterMap) {
        // With shares, each image has a bound of its own.
        while (self.in_flight < IN_FLIGHT_MAX || self.is_shared())
            && let Some(index) = self.ready.pop_front()
        {
            self.dispatch(env, map, index);
        }
    }

    /// Sends a part, unless its image rejects or delays it, or another thread is to do that.
    fn dispatch(&mut self, env: &mut dyn Env, map: &ClusterMap, index: PartIndex) {
        let Some(part) = self.parts.get(index).or_bug() else { return };
        let Some(op) = self.ops.get(part.op).or_bug() else { return };
        let Some(image) = self.images.get(op.image).or_bug() else { return };
        if image.rejects(part) {
            return self.finish(index, Err(IoError::FENCED));
        }

        let bytes = part.bytes;
        let now = env.now();
        if now < op.not_before {
            return self.park(index, op.not_before);
        }
        if !self.enter_window(now, index) || !self.enter_share(now, index, bytes) {
            return;
        }
        if self.offload.is_some() && self.try_offload(now, map, index).is_some() {
            return;
        }

        let detour = self.try_detour(env, map, index);
        self.send_or_wait(env, map, index, detour);
    }

    /// Brings a part to its peer's connection, or to where it waits for one.
    #[inline(always)]
    fn send_or_wait(
        &mut self,
        env: &mut dyn Env,
        map: &ClusterMap,
        index: PartIndex,
        detour: Option<Detour>,
    ) {
        let Some(part) = self.parts.get_mut(index).or_bug() else { return };
        let pg = map.pg(part.pg);
        part.epoch = pg.epoch;
        part.peer = match detour {
            None => pg.peer,
            Some(Detour::Member(peer)) => peer,
            Some(Detour::Spread | Detour::UnknownPool) => NIL,
        };

        let Some(peer) = self.peers.get_mut(part.peer) else {
            if part.state != PartState::Spread {
                self.park(index, env.now().plus_ms(RETRY.max_ms));
            }
            return;
        };
        match peer.link.stage() {
            LinkStage::Up(conn) => return self.transmit(env, conn, index),
            LinkStage::Down { retry_at } if env.now() >= retry_at => peer.connect(env, map),
            LinkStage::Down { retry_at } => self.wake_by(retry_at),
            LinkStage::Connecting(_) | LinkStage::Greeting(_) | LinkStage::Closing(_) => {}
        }
        self.wait_for_peer(index);
    }

    /// Makes one try of a part on a connection that is up.
    #[inline(always)]
    pub(super) fn transmit(&mut self, env: &mut dyn Env, conn: ConnId, index: PartIndex) {
        let Some(part) = self.parts.get_mut(index).or_bug() else { return };
        let Some(op) = self.ops.get(part.op).or_bug() else { return };
        let Some(image) = self.images.get(op.image).or_bug() else { return };
        let Some(kinds) = part.frames().or_bug() else { return };
        if part.kind.changes() && image.fence.is_successor() {
            return self.wait_for_succession(env, op.image, index);
        }

        // The low half leads a reply to its part. The high half tells it from the replies to earlier tries.
        self.tries = self.tries.wrapping_add(1);
        let request = u64::from(self.tries) << u32::BITS | u64::from(index);
        let mut header = request_header(kinds.request, request, part, op, image);
        if let Some(slice) = part.copy.filter(|_| part.parent_read.is_none()) {
            header = image.proxy_for.unwrap_or(self.own_changes).read_from_copy(header, slice);
        }
        if is_fenced_by_generation(&header, image) {
            header = header.with_generation(image.generation);
        }

        let data = match part.kind {
            IoKind::Read | IoKind::Write => {
                op.buf.as_ref().map(|buf| buf.slice(part.offset_in(op), part.len_bytes()))
            }
            IoKind::Zero => self.zeroes.as_ref().map(|zeroes| zeroes.slice(0, part.len_bytes())),
            _ => None,
        };
        let mut frame = Frame { header, crcs: BlockCrcs::default(), payload: None };
        if kinds.request == FrameKind::Write
            && let Some(data) = &data
        {
            attach_payload(&mut frame, part, data);
        }
        if let Some(parent_read) = &part.parent_read {
            match self.scans.get_mut(&Ticket(self.ops.key(part.op))) {
                Some(scan) => frame.header = scan.prepare_request(frame.header),
                None if !part.kind.is_probe() => reframe(&mut frame, part, parent_read),
                None => reframe_probe(&mut frame, part, parent_read),
            }
        }

        if frame.header.kind == FrameKind::Read {
            frame.header.flags |= FLAG_PART;
            part.is_unverified =
                may_go_unverified(part, data.as_ref(), self.foreign_buffers, &self.peers, self.now);
            if part.is_unverified {
                frame.header.flags |= FLAG_UNVERIFIED;
            }
        }

        if image.is_at_most_once && part.kind.changes() {
            part.sent_at = Some(env.now());
        }
        if self.options.planted().has(Bug::RepeatedWithoutInquiry) {
            part.doubt = None;
        }
        if let Some(doubt) = part.doubt {
            reframe_in_doubt(&mut frame, doubt);
        }

        if env.send(conn, frame).is_err() {
            // The connection's queue is full: the next answer from it makes room.
            return self.wait_for_peer(index);
        }
        if may_receive_in_place(part)
            && let Some(into) = data.filter(IoBuf::is_foreign)
        {
            env.expect(conn, request, into);
        }

        part.state = PartState::InFlight { request };
        if let Some(peer) = self.peers.get_mut(part.peer).or_bug() {
            peer.push_sent(env, &mut self.parts, index);
        }
        self.in_flight += 1;
        self.counters.sent += 1;
    }

    /// Parks a successor's change. The first one has the hold acquired.
    #[cold]
    fn wait_for_succession(&mut self, env: &dyn Env, index: ImageIndex, part: PartIndex) {
        if self.images.get(index).is_some_and(|image| image.fence.has_lost_succession()) {
            return self.finish(part, Err(IoError::FENCED));
        }

        if let Some(image) = self.images.get_mut(index).or_bug()
            && image.fence.begin_succession()
        {
            self.successions.push_back(self.images.handle_of(index));
        }
        self.park(part, env.now().plus_ms(SUCCESSION_POLL_MS));
    }

    /// Takes a frame of a peer's greeting. After a refusal the link closes, and is made again like any that has failed.
    pub(crate) fn on_hello(&mut self, env: &mut dyn Env, conn: ConnId, identity: &Identity, frame: &Frame) {
        if let Some((index, peer)) = self.peers.by_conn(conn)
            && let Some(Ok(_)) = peer.link.answered(env, identity, None, frame)
        {
            self.requeue_waiting(index);
        }
    }
}
