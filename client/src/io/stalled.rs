//! Which of the client's own operations are stalled, and by whom.

use super::Io;
use crate::part::{IoKind, OpState, Part, PartState};
use crate::stall_timer::StallTimer;
use placement::stalls::{Blocker, StalledRequests};
use reactor::Mono;
use std::collections::BTreeMap;

/// A node counts as unreachable after this many connections without an answer, even if the present one has come about. That
/// happens on a path that loses only large packets.
const UNREACHABLE_AFTER_FAILURES: u32 = 2;
/// How long a refusal for lack of space explains why an image's changes wait. They are tried ten times a second.
const NO_SPACE_MS: u64 = 2_000;

impl Io {
    /// Advances the timer, and returns one entry for each stalled operation.
    pub(crate) fn sample_stalls(&self, timer: &mut StallTimer, now: Mono) -> Vec<StalledRequests> {
        let last_sample = timer.last_sample();
        let old_ops = || self.ops.iter().filter(move |(_, op)| op.accepted < last_sample);

        // An image's limits hold operations back on purpose, and with them later ones that have no limit, such as flushes.
        let mut throttled_from = BTreeMap::new();
        for (_, op) in old_ops().filter(|(_, op)| op.not_before > last_sample) {
            keep_least(&mut throttled_from, op.image, op.accepted);
        }
        let is_throttled = |op: &OpState| match op.kind {
            IoKind::Read | IoKind::Write | IoKind::Zero => op.not_before > last_sample,
            _ => throttled_from.get(&op.image).is_some_and(|first| *first <= op.accepted),
        };

        timer
            .sample(now, old_ops().filter(|(_, op)| !is_throttled(op)).map(|(index, _)| self.ops.key(index)));
        if timer.stalled().next().is_none() {
            return Vec::new();
        }
        attribute(self, timer, now)
    }
}

/// Finds the blockers of the stalled operations.
fn attribute(io: &Io, timer: &StallTimer, now: Mono) -> Vec<StalledRequests> {
    let mut of_ops = BTreeMap::new();
    let mut of_images = BTreeMap::new();
    for (_, part) in io.parts.iter() {
        if let Some(op) = io.ops.get(part.op)
            && let Some(blocker) = blocker_of(io, op, part, now)
        {
            keep_least(&mut of_ops, part.op, blocker);
            keep_least(&mut of_images, op.image, (op.accepted, blocker));
        }
    }

    let entry = |(key, waited_ms)| {
        let index = io.ops.index_of(key)?;
        let op = io.ops.get(index)?;

        // A flush, or an operation behind others, waits for the same as its image's oldest.
        let of_oldest = of_images.get(&op.image).map(|(_, blocker)| blocker);
        let blocker = of_ops.get(&index).or(of_oldest).copied().unwrap_or(Blocker::Queue);
        Some(StalledRequests::new(io.images.get(op.image)?.id, blocker, 1, waited_ms))
    };
    timer.stalled().filter_map(entry).collect()
}

fn keep_least<V: Ord + Copy>(map: &mut BTreeMap<u32, V>, key: u32, value: V) {
    map.entry(key).and_modify(|least| *least = value.min(*least)).or_insert(value);
}

/// `None` for a part that waits within this process.
fn blocker_of(io: &Io, op: &OpState, part: &Part, now: Mono) -> Option<Blocker> {
    let is_dispatched =
        matches!(part.state, PartState::Waiting | PartState::Parked { .. } | PartState::InFlight { .. });
    if !is_dispatched || op.not_before > now {
        return None;
    }

    let pool = part.pg.pool;
    let Some(peer) = io.peers.get(part.peer) else { return Some(Blocker::NoPrimary { pool }) };
    if peer.link.ready().is_none() || peer.link.failures >= UNREACHABLE_AFTER_FAILURES {
        return Some(Blocker::UnreachableNode { node: peer.node() });
    }

    let image = io.images.get(op.image)?;
    if part.kind.changes() && image.fence.is_successor() {
        return Some(Blocker::Metadata);
    }
    if part.kind.changes() && image.no_space_at.is_some_and(|at| now < at.plus_ms(NO_SPACE_MS)) {
        return Some(Blocker::Space { pool });
    }
    Some(Blocker::Node { node: peer.node(), pool })
}
