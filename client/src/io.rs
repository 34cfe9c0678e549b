//! The data path: operations from their acceptance to their completion.
//!
//! ```text
//! accept ─▶ Blocked ─▶ Ready ─▶ send ─▶ InFlight ─▶ reply ─▶ complete
//!                        ▲        │                   │
//!                        └─ Waiting, Parked ◀─────────┘
//! ```
//!
//! `Io` has the operations, their parts and the queues, and each file of this folder is one stage. The rules that the stages apply
//! have their own state, and know nothing of `Io`: `order`, `window`, `share`, `near`, `spread`, `scan` and `offload`. `Io` reads the
//! map and never asks the metadata store: what it needs from there, its caller polls for.
//!
//! # Invariants
//!
//! - Every part has its operation, and every operation its image.
//! - A part is in exactly one place, which its `PartState` names. It is finished only after it has been taken from there.
//! - An operation completes once, after its last part. Neither a transport nor a worker uses its buffer after that.
//! - All tries of a change have one origin. Those after a try that may have taken effect are marked as resent.
//! - A flush completes after all changes of its image that were submitted before it.

mod accept;
mod admission;
mod complete;
mod jobs;
mod map_changes;
mod probes;
mod referrals;
mod reply;
mod resend;
mod route;
mod send;
mod stalled;
mod step;
mod verification;
mod waits;

use crate::bounds::{IN_FLIGHT_MAX, OPS_MAX, PARTS_MAX, PROBES_MAX};
use crate::error::IoError;
use crate::image::OpenImages;
use crate::index::{ImageIndex, PartIndex, PeerIndex};
use crate::map::ClusterMap;
use crate::near::{CopyPauses, OwnChanges};
use crate::offload::Offload;
use crate::op::{ImageHandle, IoDone, Ticket};
use crate::options::Options;
use crate::order::OrderTable;
use crate::part::{OpState, Part, PartState};
use crate::peer::Peers;
use crate::scan::{ScanResult, Scanning};
use crate::share::{Contention, RESERVES_MAX};
use crate::slab::Slab;
use crate::spread::Spread;
use crate::usage::{ImageUsage, Usage};
use reactor::invariant::{OrBug, holds, impossible};
use reactor::session::LinkStage;
use reactor::{Backoff, Env, IoBuf, Mono};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use wire::{BLOCK_BYTES, ImageId, PoolId, SessionId};

/// How long an operation takes at most where nothing is wrong, in milliseconds.
const SLOW_OP_MS: u64 = 500;
/// The pause of a part that was refused. The longest is how long a PG's readiness can go unnoticed when no map change
/// announces it.
const RETRY: Backoff = Backoff { min_ms: 2, max_ms: 100 };

/// Numbers since the client was made.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counters {
    /// Parts sent, retries included.
    pub sent: u64,
    /// Parts that had to be sent again or later.
    pub retried: u64,
    /// Answers whose bytes did not match their checksums.
    pub corrupt: u64,
    /// Connections to data cores that ended.
    pub disconnects: u64,
    /// Payloads of reads that were copied to where the caller wants them.
    pub copied: u64,
}

/// The end of a batch that `Io::announce_hold` has started.
pub(crate) struct Announced {
    pub handle: ImageHandle,
    pub result: Result<(), IoError>,
}

/// Who can see a foreign buffer while a read into it is in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ForeignBuffers {
    Shared,
    Private,
}

pub(crate) struct Io {
    /// It stands before `ops`, since dropping it waits until no worker uses their buffers.
    offload: Option<Box<Offload>>,
    options: Options,
    session: SessionId,
    pub images: OpenImages,
    pub peers: Peers,

    ops: Slab<OpState>,
    parts: Slab<Part>,
    spreads: Slab<Spread>,
    /// Scans stay until their results are taken.
    scans: BTreeMap<Ticket, Scanning>,
    /// The parts that wait for each probe.
    probes: BTreeMap<PartIndex, Vec<PartIndex>>,
    order: OrderTable,
    /// Set if each image has a share.
    contention: Option<Contention>,
    copy_pauses: CopyPauses,
    own_changes: OwnChanges,
    foreign_buffers: ForeignBuffers,

    /// Parts that may be sent.
    ready: VecDeque<PartIndex>,
    /// Parts that wait for a time or a newer map.
    parked: Vec<PartIndex>,
    /// Parts sent and not answered.
    in_flight: usize,
    /// Tries so far, which make request numbers unique.
    tries: u32,
    /// A block of zeroes, for fractions of a block that are zeroed.
    zeroes: Option<IoBuf>,
    /// The time of the last event.
    now: Mono,
    /// When `tick` is wanted, at the latest.
    wake_at: Option<Mono>,

    done: VecDeque<IoDone>,
    announced: VecDeque<Announced>,
    /// Successors whose first change has come.
    successions: VecDeque<ImageHandle>,
    /// Pools in which ancestors of open images were met.
    ancestor_pools: BTreeSet<PoolId>,
    /// An image has gone, or the map has to follow another pool or image.
    needs_other_keys: bool,
    counters: Counters,
}

impl Io {
    pub(crate) fn new(options: Options) -> Self {
        Self {
            offload: None,
            options,
            session: SessionId(0),
            images: OpenImages::new(),
            peers: Peers::default(),
            ops: Slab::new(OPS_MAX),
            parts: Slab::new(PARTS_MAX + PROBES_MAX),
            spreads: Slab::new(IN_FLIGHT_MAX),
            scans: BTreeMap::new(),
            probes: BTreeMap::new(),
            order: OrderTable::new(),
            contention: None,
            copy_pauses: CopyPauses::new(),
            own_changes: OwnChanges::new(SessionId(0)),
            foreign_buffers: ForeignBuffers::Shared,
            ready: VecDeque::with_capacity(IN_FLIGHT_MAX),
            parked: Vec::new(),
            in_flight: 0,
            tries: 0,
            zeroes: IoBuf::heap(BLOCK_BYTES).ok(),
            now: Mono(0),
            wake_at: None,
            done: VecDeque::with_capacity(IN_FLIGHT_MAX),
            announced: VecDeque::new(),
            successions: VecDeque::new(),
            ancestor_pools: BTreeSet::new(),
            needs_other_keys: false,
            counters: Counters::default(),
        }
    }

    pub(crate) fn start(&mut self, session: SessionId) {
        self.session = session;
        self.own_changes = OwnChanges::new(session);
    }

    pub(crate) fn enable_fair_sharing(&mut self) {
        holds(!self.is_busy());
        self.contention = Some(Contention::default());
        self.ops = Slab::new(OPS_MAX + RESERVES_MAX);
        self.parts = Slab::new(PARTS_MAX + PROBES_MAX + RESERVES_MAX);
    }

    /// Whether the images have different users, each with a share.
    #[inline]
    pub(crate) fn is_shared(&self) -> bool {
        self.contention.is_some()
    }

    pub(crate) fn set_now(&mut self, now: Mono) {
        self.now = now;
    }

    pub(crate) fn now(&self) -> Mono {
        self.now
    }

    pub(crate) fn wake_at(&self) -> Option<Mono> {
        self.wake_at
    }

    pub(crate) fn counters(&self) -> Counters {
        self.counters
    }

    /// Whether anything is accepted and not completed.
    pub(crate) fn is_busy(&self) -> bool {
        self.ops.len() > 0
    }

    /// Whether an operation has been in flight for so long that the map may be to blame.
    pub(crate) fn has_slow_op(&self, now: Mono) -> bool {
        self.ops.iter().any(|(_, op)| now >= op.accepted.max(op.not_before).plus_ms(SLOW_OP_MS))
    }

    /// The next completion.
    pub(crate) fn poll(&mut self) -> Option<IoDone> {
        let done = self.done.pop_front();
        if done.is_none() {
            // This rewinds the ring, so that the next completions find memory that is in the cache.
            self.done.clear();
        }
        done
    }

    /// Whether `poll` has something.
    pub(crate) fn has_done(&self) -> bool {
        !self.done.is_empty()
    }

    pub(crate) fn poll_announced(&mut self) -> Option<Announced> {
        self.announced.pop_front()
    }

    /// The next successor whose changes wait for the hold.
    pub(crate) fn poll_succession(&mut self) -> Option<ImageHandle> {
        self.successions.pop_front()
    }

    /// Whether the keys that the map has to follow have changed since the last call.
    pub(crate) fn take_needs_other_keys(&mut self) -> bool {
        std::mem::take(&mut self.needs_other_keys)
    }

    pub(crate) fn ancestor_pools(&self) -> impl Iterator<Item = PoolId> {
        self.ancestor_pools.iter().copied()
    }

    pub(crate) fn clear_ancestor_pools(&mut self) {
        self.ancestor_pools.clear();
    }

    pub(crate) fn take_scan_result(&mut self, ticket: Ticket) -> Option<ScanResult> {
        self.scans.remove(&ticket).map(Scanning::into_result)
    }

    /// Takes no more operations for an image; those in flight complete. A stale handle is ignored.
    pub(crate) fn close(&mut self, handle: ImageHandle) {
        let Some(index) = self.images.index_of(handle) else { return };
        let Some(image) = self.images.get_mut(index).or_bug() else { return };
        image.is_closing = true;
        if image.op_count == 0 {
            self.remove_image(index);
        }
    }

    #[cold]
    fn remove_image(&mut self, index: ImageIndex) {
        self.images.remove(index);
        self.needs_other_keys = true;
    }

    /// What is done with the images that are open.
    pub(crate) fn usages(&self, map: &ClusterMap) -> Vec<ImageUsage> {
        let mut all: BTreeMap<ImageId, ImageUsage> = BTreeMap::new();
        for image in self.images.values().filter(|image| image.proxy_for.is_none()) {
            let name = || map.image(image.id).map(|image| image.name.clone()).unwrap_or_default();
            let sum = all.entry(image.id).or_insert_with(|| ImageUsage {
                id: image.id,
                name: name(),
                handles: 0,
                usage: Usage::default(),
                under_way: 0,
                oldest_ns: 0,
                at_ns: self.now.0,
            });
            sum.handles += 1;
            sum.usage.add(&image.usage);
        }

        for (_, op) in self.ops.iter().filter(|(_, op)| op.owner.is_none()) {
            let image = self.images.get(op.image).and_then(|image| all.get_mut(&image.id));
            if let Some(image) = image {
                image.under_way += 1;
                image.oldest_ns = image.oldest_ns.max(self.now.since(op.accepted));
            }
        }
        all.into_values().collect()
    }

    /// Does what is due. `is_late`: this client did not run for a while.
    pub(crate) fn tick(&mut self, env: &mut dyn Env, is_late: bool) {
        let now = env.now();
        self.wake_at = None;

        self.unpark_due(now);
        self.tick_peers(env, now, is_late);
        self.open_stalled_windows(now);
        self.refill_shares(now);
        self.expire_proxies(now);
        self.expire_ops(env, now);

        if reactor::invariant::IS_TESTED {
            holds(self.in_flight == self.peers.sent_count());
            holds(self.ops.len() == self.images.values().map(|image| image.op_count as usize).sum::<usize>());
            holds(self.is_busy() || self.parts.len() + self.spreads.len() + self.probes.len() == 0);
        }
    }

    fn tick_peers(&mut self, env: &mut dyn Env, now: Mono, is_late: bool) {
        for index in self.peers.indices() {
            let Some(peer) = self.peers.get_mut(index).or_bug() else { continue };
            peer.tick(env, is_late);
            if peer.waiting().is_empty() {
                continue;
            }

            match peer.link.stage() {
                LinkStage::Down { retry_at } if retry_at > now => self.wake_by(retry_at),
                LinkStage::Down { .. } | LinkStage::Up(_) => self.requeue_waiting(index),
                // The hello or the end of the connection will requeue the parts.
                LinkStage::Connecting(_) | LinkStage::Greeting(_) | LinkStage::Closing(_) => {}
            }
        }
    }

    /// Asks for `tick` at this time or earlier.
    fn wake_by(&mut self, at: Mono) {
        self.wake_at = Some(self.wake_at.map_or(at, |earlier| earlier.min(at)));
    }
}

/// Moves between the queues. A part that is named must be in none.
impl Io {
    fn make_ready(&mut self, index: PartIndex) {
        let Some(part) = self.parts.get_mut(index).or_bug() else { return };
        holds(part.blockers == 0);
        part.state = PartState::Ready;
        self.ready.push_back(index);
    }

    /// Puts a part aside until a time, or until the map changes.
    fn park(&mut self, index: PartIndex, until: Mono) {
        let Some(part) = self.parts.get_mut(index).or_bug() else { return };
        part.state = PartState::Parked { until };
        self.parked.push(index);
        self.wake_by(until);
    }

    fn unpark_due(&mut self, now: Mono) {
        let mut at = 0;
        while let Some(index) = self.parked.get(at).copied() {
            match self.parts.get(index).map(|part| part.state) {
                Some(PartState::Parked { until }) if until > now => {
                    self.wake_by(until);
                    at += 1;
                    continue;
                }
                Some(PartState::Parked { .. }) => {}
                _ => impossible(),
            }

            self.parked.swap_remove(at);
            if !self.try_return_job(now, index) {
                self.make_ready(index);
            }
        }
    }

    /// Makes the parked parts of these images ready, also those that wait for their image's limits.
    fn unpark_images(&mut self, images: &[ImageIndex]) {
        for (_, op) in self.ops.iter_mut().filter(|(_, op)| images.contains(&op.image)) {
            op.not_before = op.accepted;
        }

        for index in std::mem::take(&mut self.parked) {
            if self.op_of(index).is_some_and(|op| images.contains(&op.image)) {
                self.make_ready(index);
            } else {
                self.parked.push(index);
            }
        }
    }

    /// Has a part wait for its peer's connection, or for room in it.
    fn wait_for_peer(&mut self, index: PartIndex) {
        let Some(part) = self.parts.get_mut(index).or_bug() else { return };
        let Some(peer) = self.peers.get_mut(part.peer).or_bug() else { return };
        part.state = PartState::Waiting;
        peer.push_waiting(index);
    }

    /// Has the parts that wait for a peer routed again.
    fn requeue_waiting(&mut self, peer: PeerIndex) {
        let Some(peer) = self.peers.get_mut(peer).or_bug() else { return };
        for index in peer.drain_waiting() {
            let Some(part) = self.parts.get_mut(index).or_bug() else { continue };
            holds(part.state == PartState::Waiting);
            part.state = PartState::Ready;
            self.ready.push_back(index);
        }
    }

    /// The operation of a part that must exist.
    #[track_caller]
    fn op_of(&self, part: PartIndex) -> Option<&OpState> {
        self.parts.get(part).and_then(|part| self.ops.get(part.op)).or_bug()
    }
}
