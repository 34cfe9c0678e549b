//! From ready to sent: finding the primary's connection, building the frame, waiting when there is none.

use crate::error::IoError;
use crate::io::Io;
use crate::map::{ClusterMap, Reads};
use crate::near::{OwnChanges, for_copy};
use crate::op::Ticket;
use crate::options::IN_FLIGHT_MAX;
use crate::part::{IoKind, PartState};
use crate::slab::NIL;
use reactor::session::{Backoff, Identity, Stage};
use reactor::{ConnId, Env, Frame, Mono};
use wire::frame::{FLAG_LAYERS, FLAG_RESENT};
use wire::{BlockCrcs, FrameKind, Header, HoldNumber};

/// The pause of a part that was refused. The longest is how long a PG's readiness can go unnoticed when no map change
/// announces it.
pub(crate) const RETRY: Backoff = Backoff { min_ms: 2, max_ms: 100 };

impl Io {
    /// Sends what may be sent.
    pub(crate) fn pump(&mut self, env: &mut dyn Env, map: &ClusterMap) {
        // With shares, each image has a bound of its own.
        while (self.in_flight < IN_FLIGHT_MAX || self.sharing.is_some())
            && let Some(index) = self.ready.pop_front()
        {
            self.dispatch(env, map, index);
        }
    }

    /// Brings a part to its primary's connection, or to where it waits for one.
    fn dispatch(&mut self, env: &mut dyn Env, map: &ClusterMap, index: u32) {
        let Some(part) = self.parts.get_mut(index) else { return };
        let op = self.ops.get(part.op);
        let bytes = part.bytes;
        if let Some(state) = op.and_then(|op| self.images.get(op.image))
            && (state.replaced && part.kind != IoKind::Tell || state.drops(part))
        {
            return self.finish(index, Err(IoError::FENCED));
        }
        let not_before = op.map_or(Mono(0), |op| op.not_before);
        let now = env.now();
        if now < not_before {
            return self.park(index, not_before);
        }
        if !self.enter_window(now, index) || !self.enter_share(now, index, bytes) {
            return;
        }
        if self.offload.is_some() && self.try_offload(now, map, index).is_some() {
            return;
        }
        let Some(part) = self.parts.get_mut(index) else { return };
        part.copy = None;
        let steered = match part.kind {
            _ if part.parent_read.is_some() => self.steer(env, map, index),
            IoKind::Read => match map.pg(part.pg).reads {
                Reads::Primary => None,
                Reads::Near(slice, peer) => self.try_copy(env, map, index, (slice, peer)),
                Reads::Shards(code) => self.try_shards(env, map, index, code),
            },
            _ => None,
        };
        let Some(part) = self.parts.get_mut(index) else { return };
        let mut entry = map.pg(part.pg);
        entry.peer = steered.unwrap_or(entry.peer);
        (part.epoch, part.peer) = (entry.epoch, entry.peer);
        let Some(peer) = self.peers.get_mut(entry.peer) else {
            if part.state != PartState::Spread {
                self.park(index, env.now().plus_ms(RETRY.max_ms));
            }
            return;
        };
        match peer.link.stage() {
            Stage::Up(conn) => return self.transmit(env, conn, index),
            Stage::Down { retry_at } if env.now() >= retry_at => {
                let session = map.session_of(peer.node);
                self.peers.connect(env, entry.peer, session);
            }
            Stage::Down { retry_at } => self.wake_by(retry_at),
            Stage::Connecting(_) | Stage::Greeting(_) | Stage::Closing(_) => {}
        }
        self.wait(index);
    }

    fn wait(&mut self, index: u32) {
        let Some(part) = self.parts.get_mut(index) else { return };
        if let Some(peer) = self.peers.get_mut(part.peer) {
            part.state = PartState::Waiting;
            peer.waiting.push(index);
        }
    }

    #[inline(always)]
    pub(crate) fn transmit(&mut self, env: &mut dyn Env, conn: ConnId, index: u32) {
        let Some(part) = self.parts.get_mut(index) else { return };
        let (Some(op), Some((kind, _))) = (self.ops.get(part.op), part.frames()) else { return };
        let image = self.images.get(op.image);
        if part.kind.changes() && image.is_some_and(|image| image.succession.is_some()) {
            return self.wait_for_succession(env, op.image, index);
        }
        self.tries = self.tries.wrapping_add(1);
        let request = u64::from(self.tries) << 32 | u64::from(index);
        let mut header = Header::new(kind, request).with_snapshots(None, op.since);
        header.flags = FLAG_LAYERS;
        header.pg = part.pg;
        header.epoch = part.epoch;
        header.object = part.object;
        header.block = u32::from(part.block);
        header.blocks = if part.kind.has_data() { u16::from(part.blocks) } else { 0 };
        header = header.with_hold(image.map_or_else(HoldNumber::default, |image| image.held.number));
        if part.kind.changes() {
            header = header.with_origin(part.origin);
            header.flags |= if part.maybe_done { FLAG_RESENT } else { 0 };
            let discards_own = kind == FrameKind::Zero && part.parent_read.is_none();
            if image.is_some_and(|image| image.may_pass_full(part.image_offset(), discards_own)) {
                header.flags |= wire::frame::FLAG_FULL;
            }
            if kind != FrameKind::Write
                && let Some((end, revision)) = image.and_then(|image| image.end)
                && part.image_offset() >= end
            {
                header = header.with_truncation(revision);
            }
        }
        if let Some(slice) = part.copy.filter(|_| part.parent_read.is_none()) {
            let own = OwnChanges { last_failed: self.last_failed, last_origin: self.last_origin };
            header = for_copy(header, slice, image.and_then(|image| image.proxy_for).unwrap_or(own));
        }
        let at = (part.image_offset() - op.offset.min(part.image_offset())) as usize;
        // After a mismatch the caller's memory is not relied on again: it may be changing, as a guest's pages do.
        let in_place = part.faults == 0;
        let data = match part.kind {
            IoKind::Read | IoKind::Write => op.buf.as_ref().map(|buf| buf.slice(at, part.len_bytes())),
            IoKind::Zero => self.zeroes.as_ref().map(|zeroes| zeroes.slice(0, part.len_bytes())),
            IoKind::Written
            | IoKind::Tell
            | IoKind::Flatten
            | IoKind::Scan
            | IoKind::Delete
            | IoKind::Flush => None,
        };
        let mut frame = Frame { header, crcs: BlockCrcs::default(), payload: None };
        if kind == FrameKind::Write
            && let Some(data) = &data
        {
            if part.is_fraction() {
                frame.header = frame.header.with_piece_offset(part.skip.into());
            }
            let copy = (!in_place).then(|| data.to_heap().ok()).flatten();
            let data = copy.as_ref().unwrap_or(data);
            frame.crcs = data.block_crcs();
            frame.header.payload_len = data.len() as u32;
            frame.payload = Some(data.clone());
        }
        if let Some(parent_read) = &part.parent_read {
            match self.scans.get_mut(&Ticket(self.ops.key(part.op))) {
                Some(scan) => frame.header = scan.ask(frame.header),
                None => parent_read.reframe(part, &mut frame),
            }
        }
        if env.send(conn, frame).is_err() {
            // The connection's queue is full: the next answer from it makes room.
            return self.wait(index);
        }
        if part.kind == IoKind::Read
            && in_place
            && !part.is_fraction()
            && part.parent_read.as_ref().is_none_or(|parent_read| parent_read.wants_all_of(part))
            && let Some(into) = data.filter(reactor::IoBuf::is_foreign)
        {
            env.expect(conn, request, into);
        }
        part.state = PartState::InFlight { request };
        let peer = part.peer;
        if let Some(peer) = self.peers.get_mut(peer) {
            if peer.sent == 0 {
                // Silence counts from here: nothing was due before.
                peer.used = env.now();
                peer.link.heard(peer.used);
            }
            peer.link_sent(&mut self.parts, index);
        }
        self.in_flight += 1;
        self.counters.sent += 1;
    }

    /// Puts a part aside until a time, or until the map changes.
    pub(crate) fn park(&mut self, index: u32, until: Mono) {
        if let Some(part) = self.parts.get_mut(index) {
            part.state = PartState::Parked { until };
            self.parked.push(index);
            self.wake_by(until);
        }
    }

    /// Wants `tick` at this time or earlier.
    pub(crate) fn wake_by(&mut self, at: Mono) {
        self.wake_at = Some(self.wake_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Makes a part ready that is in no queue.
    pub(crate) fn make_ready(&mut self, index: u32) {
        if let Some(part) = self.parts.get_mut(index) {
            part.state = PartState::Ready;
            self.ready.push_back(index);
        }
    }

    /// Parts that waited for this peer look for their place again.
    pub(crate) fn reconsider_waiting(&mut self, peer: u32) {
        let Some(peer) = self.peers.get_mut(peer) else { return };
        let mut waiting = std::mem::take(&mut peer.waiting);
        for index in waiting.drain(..) {
            if let Some(part) = self.parts.get_mut(index) {
                part.state = PartState::Ready;
                self.ready.push_back(index);
            }
        }
        peer.waiting = waiting;
    }

    /// Parts whose time has come become ready; peers are looked after.
    pub(crate) fn tick(&mut self, env: &mut dyn Env, late: bool) {
        let now = env.now();
        self.wake_at = None;
        let mut at = 0;
        while let Some(index) = self.parked.get(at).copied() {
            match self.parts.get(index).map(|part| part.state) {
                Some(PartState::Parked { until }) if until > now => {
                    self.wake_by(until);
                    at += 1;
                }
                _ => {
                    self.parked.swap_remove(at);
                    if !self.return_job(now, index) {
                        self.make_ready(index);
                    }
                }
            }
        }
        for index in 0..self.peers.len() {
            let Some(peer) = self.peers.get_mut(index) else { continue };
            peer.watch(env, late);
            if !peer.waiting.is_empty() {
                match peer.link.stage() {
                    Stage::Down { retry_at } if retry_at > now => self.wake_by(retry_at),
                    Stage::Down { .. } | Stage::Up(_) => self.reconsider_waiting(index),
                    Stage::Connecting(_) | Stage::Greeting(_) | Stage::Closing(_) => {}
                }
            }
        }
        self.watch_windows(now);
        self.refill_shares(now);
        self.expire_proxies(now);
        self.expire(env, now);
    }

    /// The map is another one: connections to processes that are gone are given up, and parts that waited
    /// for news go where the map now says.
    pub(crate) fn map_changed(&mut self, env: &mut dyn Env, map: &ClusterMap, nodes: bool) {
        if nodes {
            for (_, peer) in self.peers.iter_mut() {
                if peer.link.conn().is_some() && peer.session != map.session_of(peer.node) {
                    peer.link.close(env);
                }
            }
            self.peers.sweep(env, |index| map.refers_to(index));
        }
        let mut at = 0;
        while let Some(index) = self.parked.get(at).copied() {
            let news = self.parts.get(index).is_none_or(|part| {
                let entry = map.pg(part.pg);
                entry.peer != NIL && (entry.epoch, entry.peer) != (part.epoch, part.peer)
            });
            if news {
                self.parked.swap_remove(at);
                self.make_ready(index);
            } else {
                at += 1;
            }
        }
        for index in 0..self.peers.len() {
            let moved = |part: &crate::part::Part| map.pg(part.pg).peer != index;
            let parts = &self.parts;
            let Some(peer) = self.peers.get_mut(index) else { continue };
            if peer.waiting.iter().any(|i| parts.get(*i).is_none_or(moved)) {
                self.reconsider_waiting(index);
            }
        }
    }

    /// A peer has answered the hello.
    pub(crate) fn peer_hello(&mut self, env: &mut dyn Env, conn: ConnId, me: &Identity, frame: &Frame) {
        if let Some((index, peer)) = self.peers.by_conn(conn)
            && let Some(Ok(_)) = peer.link.answered(env, me, None, frame)
        {
            self.reconsider_waiting(index);
        }
    }
}
