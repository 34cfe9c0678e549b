//! How long a peer may owe something and do nothing, or next to nothing.

use super::Link;
use reactor::Mono;

/// How often connections are looked at for whether their peer does what it owes, in milliseconds. Also the longest time
/// for which a broken queue pair goes unnoticed on devices whose errors do not wake a core.
pub(crate) const STALL_CHECK_MS: u64 = 500;
/// Nothing from the peer or its device for this long, although something is owed: the connection ends, as a TCP
/// connection does whose bytes nobody acknowledges.
pub(crate) const STALL_MS: u64 = 5_000;
/// How long a frame may wait, whatever the peer does meanwhile: one that takes a message now and then is not a slow one
/// but one that keeps our memory. A full queue leaves in this time over any network.
pub(crate) const SLOW_MS: u64 = 30_000;
/// The same two for a peer that lets our answers hold much of the core's memory, which others need.
pub(crate) const STALL_HOLDING_MUCH_MS: u64 = 2_000;
pub(crate) const SLOW_HOLDING_MUCH_MS: u64 = 5_000;
/// How long a peer that has begun a frame may take for each further part of it. An honest one may have to
/// wait first for memory that it copies payloads to, until another peer that holds it is given up.
pub(crate) const PART_MS: u64 = 2 * STALL_MS;

/// How often links with outstanding work are looked at for acknowledgements, in milliseconds.
pub(crate) const ACK_CHECK_MS: u64 = 100;
/// Looks without one after which the path counts as dead. A primary pings after 500 ms of silence and drops a member after 1,500, so
/// this leaves it 300 ms to connect by TCP.
const ACK_CHECKS_MAX: u32 = 6;

/// Notices a dead path before the device does, whose firmware may try for seconds. It counts looks, so a pause of our own loop is one.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AckWatchdog {
    /// The link's progress at the last look, if it had outstanding work then.
    progress: Option<u64>,
    looks: u32,
}

impl AckWatchdog {
    /// Looks at the link: to be called every `ACK_CHECK_MS` while it says `Waiting`.
    pub(crate) fn look(&mut self, link: &Link) -> Stall {
        let progress = (link.outstanding() > 0).then(|| link.progress());
        self.looks = if progress == self.progress { self.looks.saturating_add(1) } else { 0 };
        self.progress = progress;

        match progress {
            None => Stall::Nothing,
            Some(_) if self.looks >= ACK_CHECKS_MAX => Stall::Over,
            Some(_) => Stall::Waiting,
        }
    }
}

/// Whether the peer of a link still does what it owes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stall {
    /// It owes nothing.
    Nothing,
    /// It does, and there is time.
    Waiting,
    /// Its time is over.
    Over,
}

/// What was seen of a link, and when. Times are those of `clock`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StallDetector {
    /// The peer's time. It stands still while our own loop does, which neither sends nor receives then, and until the peer
    /// has switched, as it fetches nothing before.
    clock: Mono,
    /// The last look, by the core's clock.
    looked: Mono,
    progress: u64,
    since: Mono,
    /// Frames that had been queued at some time, and which one: all of them must have left some time later.
    queued: u64,
    queued_at: Mono,
    /// Parts that had come of a frame that is not whole, and when the last one had.
    parts: Option<u64>,
    part_at: Mono,
}

impl StallDetector {
    pub(crate) fn new(now: Mono) -> Self {
        Self {
            clock: now,
            looked: now,
            progress: 0,
            since: now,
            queued: 0,
            queued_at: now,
            parts: None,
            part_at: now,
        }
    }

    /// Looks at the link: to be called every `STALL_CHECK_MS`.
    pub(crate) fn look(&mut self, link: &Link, now: Mono) -> Stall {
        let passed = now.since(std::mem::replace(&mut self.looked, now));
        if link.fetches {
            self.clock = self.clock.plus_ns(passed.min(STALL_CHECK_MS * 1_000_000));
        }
        let now = self.clock;
        // Apart from all else: whoever returns credits and leaves a frame as it is keeps our memory, too.
        let parts = link.owes_after_parts();
        if parts.is_none() || parts != self.parts {
            (self.parts, self.part_at) = (parts, now);
        }
        if !link.awaits_acknowledgements() || link.progress() != self.progress {
            (self.progress, self.since) = (link.progress(), now);
        }
        let (queued, sent) = link.frames();
        if sent >= self.queued {
            (self.queued, self.queued_at) = (queued, now);
        }
        let (stall_ms, slow_ms) = match link.holds_much() {
            false => (STALL_MS, SLOW_MS),
            true => (STALL_HOLDING_MUCH_MS, SLOW_HOLDING_MUCH_MS),
        };
        let over = |since: Mono, ms: u64| now.since(since) >= ms * 1_000_000;
        match link.awaits_peer() {
            false => Stall::Nothing,
            true if over(self.since, stall_ms) || over(self.part_at, PART_MS) => Stall::Over,
            true if over(self.queued_at, slow_ms) => Stall::Over,
            true => Stall::Waiting,
        }
    }
}
