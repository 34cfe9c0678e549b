//! One path that is being probed, and for how long it has been sound or faulty.

use crate::map::Endpoint;
use crate::stall_timer::NS_PER_MS;
use placement::connectivity::LinkFault;
use reactor::probe::{PathFault, PathProber, ProbeOptions};
use reactor::session::Identity;
use reactor::{CloseReason, ConnId, Env, Event};
use std::net::SocketAddr;
use wire::{FrameKind, SessionId};

/// How long a path is probed after the last reason for it: longer than it takes to measure loss.
const LINGER_MS: u64 = 20_000;
/// One probe in this many has full size while requests are merely slow.
const FULL_SIZE_EVERY: u32 = 8;
/// A path is in doubt if its first answer takes this long, or if its last is this old: less than it takes to be silent.
const FIRST_ANSWER_MS: u64 = 250;
const NEXT_ANSWER_MS: u64 = 750;
/// Refusals for longer than the lease of a dead node or leader come from a firewall.
const REJECTED_MS: u64 = 3_000;
/// By how much the round trip of a late path exceeds its baseline.
const LATE_BY_NS: u64 = 20 * NS_PER_MS;
/// How far two probers can be apart in noticing the beginning or end of one cut, and of any other fault.
const CUT_SKEW_MS: u64 = 1_200;
const DEGRADATION_SKEW_MS: u64 = 6_000;

pub(super) struct ProbedPath {
    prober: PathProber,
    /// That of the node. A leader has none.
    session: Option<SessionId>,
    wanted_until_ms: u64,
    urgent_until_ms: u64,
    answered_ms: Option<u64>,
    answer_due_ms: u64,
    refused_since_ms: Option<u64>,
    sound_since_ms: Option<u64>,
    /// As of the last poll, with the time since which there has been some fault.
    fault: Option<(LinkFault, u64)>,
}

fn reported(fault: PathFault) -> LinkFault {
    match fault {
        PathFault::Silent => LinkFault::Silent,
        PathFault::Unresponsive => LinkFault::Unresponsive,
        PathFault::LargePacketsLost { mtu } => LinkFault::NoLargePackets { mtu },
        PathFault::Flapping => LinkFault::Flapping,
        PathFault::Lossy { per_mille } => LinkFault::Lossy { percent: per_mille.div_ceil(10) as u8 },
        PathFault::Late { round_trip_us } => {
            LinkFault::Late { ms: round_trip_us / 1_000, stalled_percent: None }
        }
    }
}

impl ProbedPath {
    pub(super) fn to_leader(addr: SocketAddr, now_ms: u64) -> Self {
        Self {
            prober: PathProber::new(None, addr),
            session: None,
            wanted_until_ms: 0,
            urgent_until_ms: 0,
            answered_ms: None,
            answer_due_ms: now_ms + FIRST_ANSWER_MS,
            refused_since_ms: None,
            sound_since_ms: None,
            fault: None,
        }
    }

    pub(super) fn to_node(Endpoint { addr, node }: Endpoint, session: SessionId, now_ms: u64) -> Self {
        Self { prober: PathProber::new(node, addr), session: Some(session), ..Self::to_leader(addr, now_ms) }
    }

    pub(super) fn addr(&self) -> SocketAddr {
        self.prober.addr()
    }

    pub(super) fn session(&self) -> Option<SessionId> {
        self.session
    }

    pub(super) fn owns(&self, conn: ConnId) -> bool {
        self.prober.owns(conn)
    }

    pub(super) fn close(&mut self, env: &mut dyn Env) {
        self.prober.close(env);
    }

    /// Notes a reason to continue probing. An urgent one gives all probes full size.
    pub(super) fn keep(&mut self, now_ms: u64, is_urgent: bool) {
        self.wanted_until_ms = now_ms + LINGER_MS;
        if is_urgent {
            self.urgent_until_ms = self.wanted_until_ms;
        }
    }

    pub(super) fn is_wanted(&self, now_ms: u64) -> bool {
        now_ms < self.wanted_until_ms
    }

    pub(super) fn is_in_doubt(&self, now_ms: u64) -> bool {
        self.fault.is_some() || now_ms >= self.answer_due_ms
    }

    pub(super) fn has_just_answered(&self, now_ms: u64) -> bool {
        self.fault.is_none()
            && self.answered_ms.is_some_and(|answered_ms| now_ms - answered_ms < NEXT_ANSWER_MS / 2)
    }

    pub(super) fn sound_for_ms(&self, now_ms: u64) -> Option<u64> {
        self.sound_since_ms.map(|since_ms| now_ms - since_ms)
    }

    pub(super) fn fault(&self) -> Option<LinkFault> {
        self.fault.map(|(fault, _)| fault)
    }

    /// The fault, if a reference that has been sound for `reference_ms` shows that it is not that of this host's own link.
    pub(super) fn proven_fault(&self, now_ms: u64, reference_ms: u64) -> Option<LinkFault> {
        let (fault, since_ms) = self.fault?;
        let is_proven = match fault {
            LinkFault::Lossy { .. } | LinkFault::Late { .. } => {
                reference_ms.min(now_ms - since_ms) >= DEGRADATION_SKEW_MS
            }
            LinkFault::Flapping => reference_ms >= DEGRADATION_SKEW_MS,
            _ => reference_ms >= CUT_SKEW_MS,
        };
        is_proven.then_some(fault)
    }

    pub(super) fn poll(&mut self, env: &mut dyn Env, baseline_ns: u64, now_ms: u64) {
        let full_size_every = if now_ms < self.urgent_until_ms { 1 } else { FULL_SIZE_EVERY };
        // If this client saturates its own link, the references show the same fault.
        self.prober.poll(env, ProbeOptions { stretch: 1, full_size_every, is_loaded: false });

        let is_rejected = self.refused_since_ms.is_some_and(|since_ms| now_ms - since_ms >= REJECTED_MS);
        let fault = if is_rejected { Some(LinkFault::Silent) } else { self.measured_fault(baseline_ns) };
        let since_ms = self.fault.map_or(now_ms, |(_, since_ms)| since_ms);
        self.fault = fault.map(|fault| (fault, since_ms));

        if self.fault.is_some() {
            self.keep(now_ms, true);
        }
        if self.is_in_doubt(now_ms) {
            self.sound_since_ms = None;
        } else {
            self.sound_since_ms = self.sound_since_ms.or(self.answered_ms);
        }
    }

    fn measured_fault(&self, baseline_ns: u64) -> Option<LinkFault> {
        match self.prober.fault()? {
            PathFault::Late { .. } if self.prober.round_trip_ns() < baseline_ns + LATE_BY_NS => None,
            fault => Some(reported(fault)),
        }
    }

    fn note_answer(&mut self, now_ms: u64) {
        self.answered_ms = Some(now_ms);
        self.answer_due_ms = now_ms + NEXT_ANSWER_MS;
    }

    pub(super) fn on_event(&mut self, env: &mut dyn Env, event: &Event, me: &Identity, now_ms: u64) {
        match event {
            Event::Connected { .. } => {
                self.refused_since_ms = None;
                self.prober.on_connected(env, me);
            }
            Event::Frame { frame, .. } => {
                if frame.header.kind == FrameKind::Pong {
                    self.note_answer(now_ms);
                }
                self.prober.on_frame(env, me, frame);
            }
            Event::Closed { reason, .. } => {
                if *reason == CloseReason::Refused {
                    self.refused_since_ms.get_or_insert(now_ms);
                }
                self.prober.on_closed(env.now(), *reason);
            }
            _ => {}
        }
    }
}
