//! The timeouts for a peer that owes something and makes no progress, or hardly any.

use super::Link;
use reactor::{LoopClock, Mono};

/// The interval at which `StallDetector` is polled. It is also the longest time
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

/// The interval at which `AckWatchdog` is polled while a link has outstanding work.
pub(crate) const ACK_CHECK_MS: u64 = 20;
/// Polls without an acknowledgement after which the path counts as dead: 700 ms. A primary pings after 500 ms of silence, so it has
/// connected by TCP long before it would report its peer.
const ACK_CHECKS_MAX: u32 = 34;
const NS_PER_MS: u64 = 1_000_000;

/// Notices a dead path before the device does, whose firmware may try for seconds. It counts polls, so a pause of our own loop counts once.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AckWatchdog {
    /// The link's progress at the last poll, if it had outstanding work then.
    progress: Option<u64>,
    silent_polls: u32,
}

impl AckWatchdog {
    /// Whether the last poll was the first to find no progress. Devices acknowledge without the peer's CPU, and a saturated path
    /// still makes progress, so a packet was lost or late.
    pub(crate) fn has_just_stalled(&self) -> bool {
        self.progress.is_some() && self.silent_polls == 1
    }

    /// To be called every `ACK_CHECK_MS` while it says `Waiting`.
    pub(crate) fn poll(&mut self, link: &Link) -> StallStatus {
        let progress = (link.outstanding() > 0).then(|| link.progress());
        self.silent_polls = if progress == self.progress { self.silent_polls.saturating_add(1) } else { 0 };
        self.progress = progress;

        match progress {
            None => StallStatus::Idle,
            Some(_) if self.silent_polls >= ACK_CHECKS_MAX => StallStatus::TimedOut,
            Some(_) => StallStatus::Waiting,
        }
    }
}

/// Whether the peer of a link still does what it owes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum StallStatus {
    /// It owes nothing.
    Idle,
    /// It owes something, and has time left.
    Waiting,
    /// Its time is over.
    TimedOut,
}

/// What was seen of a link, and when. Times are those of `clock`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StallDetector {
    /// The peer's time. It stands still while our own loop does, which neither sends nor receives then, and until the peer
    /// has switched, as it fetches nothing before.
    clock: Mono,
    own_loop: LoopClock<STALL_CHECK_MS>,
    progress: u64,
    progress_at: Mono,
    /// The number of frames that had been queued by `queued_at`. All of them must leave within `SLOW_MS`.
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
            own_loop: LoopClock::new(now),
            progress: 0,
            progress_at: now,
            queued: 0,
            queued_at: now,
            parts: None,
            part_at: now,
        }
    }

    /// To be called every `STALL_CHECK_MS`.
    pub(crate) fn poll(&mut self, link: &Link, now: Mono) -> StallStatus {
        let step = self.own_loop.tick(now);
        if link.has_peer_switched {
            self.clock = self.clock.plus_ns(step.ran_ns);
        }
        self.note_progress(link);

        if !link.awaits_peer() {
            StallStatus::Idle
        } else if self.has_timed_out(link) {
            StallStatus::TimedOut
        } else {
            StallStatus::Waiting
        }
    }

    /// Restarts each of the three timeouts whose debt is paid.
    fn note_progress(&mut self, link: &Link) {
        // Parts are timed apart, since a peer that returns credits and never finishes a frame keeps our memory too.
        let parts = link.owes_after_parts();
        if parts.is_none() || parts != self.parts {
            self.parts = parts;
            self.part_at = self.clock;
        }

        if !link.awaits_acknowledgements() || link.progress() != self.progress {
            self.progress = link.progress();
            self.progress_at = self.clock;
        }

        if link.outgoing.frames_sent() >= self.queued {
            self.queued = link.outgoing.frames_pushed();
            self.queued_at = self.clock;
        }
    }

    fn has_timed_out(&self, link: &Link) -> bool {
        let stall_ms = if link.holds_much() { STALL_HOLDING_MUCH_MS } else { STALL_MS };
        let slow_ms = if link.holds_much() { SLOW_HOLDING_MUCH_MS } else { SLOW_MS };

        let has_passed = |start: Mono, ms: u64| self.clock.since(start) >= ms * NS_PER_MS;
        has_passed(self.progress_at, stall_ms)
            || has_passed(self.part_at, PART_MS)
            || has_passed(self.queued_at, slow_ms)
    }
}
