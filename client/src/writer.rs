//! Whether a client that holds nothing is an image's only writer. If it is, it may repeat a change as freely as a holder does.
//!
//! The image's *writer record* names the sole writer, or says that the image is shared. A new writer names itself, and one that finds
//! itself replaced declares the image shared. So a writer that has ended is in nobody's way, and there is nothing to renew or release.
//!
//! Each change of this record or of the hold begins a *term*, which goes with the changes.
//!
//! # Invariants
//!
//! - A change is sent only while the map names this client, or says that the image is shared.
//! - No change is applied after one of a later term. The same primary refuses it, and a map with a later primary has the later term.

use crate::map::ClusterMap;
use placement::Writers;
use reactor::Mono;
use wire::{ImageId, Revision, SessionId};

/// How long a writer leaves an image shared before it names itself again, to see whether the others have gone. Also how long it
/// writes without a term after the store has refused its record.
const RECLAIM_MS: u64 = 60_000;
/// The time of a new handle's claim.
const AT_ONCE: Mono = Mono(0);
const NEVER: Mono = Mono(u64::MAX);

#[derive(Clone, Copy, PartialEq, Eq)]
enum WriterRole {
    Sole,
    Shared,
    /// The record names another client, or is missing.
    Unregistered,
    /// The store does not take the record. The handle writes as those of older clients do.
    Refused,
}

/// One handle's view of the writer record.
pub(crate) struct Writer {
    session: SessionId,
    role: WriterRole,
    term: Revision,
    next_claim: Mono,
    /// A change of the record is queued or in flight.
    is_registering: bool,
}

impl Writer {
    pub(crate) fn new(map: &ClusterMap, image: ImageId, session: SessionId) -> Self {
        Self {
            session,
            role: role_in(map, image, session),
            term: map.writer_term(image),
            next_claim: AT_ONCE,
            is_registering: false,
        }
    }

    /// The view of a worker, which leaves claims to the owner of its jobs.
    pub(crate) fn on_behalf_of(map: &ClusterMap, image: ImageId, owner: SessionId) -> Self {
        Self { next_claim: NEVER, ..Self::new(map, image, owner) }
    }

    /// The session that workers write for.
    pub(crate) fn session(&self) -> Option<SessionId> {
        (self.role != WriterRole::Refused).then_some(self.session)
    }

    /// The term that goes with changes.
    #[inline]
    pub(crate) fn term(&self) -> Option<Revision> {
        (self.role != WriterRole::Refused).then_some(self.term)
    }

    /// Whether nobody else can have written since a change was sent in this term.
    pub(crate) fn is_sole_since(&self, term: Revision) -> bool {
        self.role == WriterRole::Sole && self.term == term
    }

    #[inline]
    pub(crate) fn may_write(&self, now: Mono) -> bool {
        match self.role {
            WriterRole::Sole => true,
            WriterRole::Shared | WriterRole::Refused => now < self.next_claim,
            WriterRole::Unregistered => false,
        }
    }

    /// Follows the map. Returns whether a new term has begun.
    pub(crate) fn update(&mut self, map: &ClusterMap, image: ImageId, now: Mono) -> bool {
        let term = map.writer_term(image);
        if term == self.term {
            return false;
        }
        self.term = term;
        self.role = role_in(map, image, self.session);

        // A handle that has never written keeps its claim, since the others may end before it begins.
        let is_admitted =
            self.role == WriterRole::Sole || self.role == WriterRole::Shared && self.is_registering;
        if is_admitted || self.next_claim != AT_ONCE {
            self.postpone_claim(now);
        }
        true
    }

    fn postpone_claim(&mut self, now: Mono) {
        self.next_claim = self.next_claim.max(now.plus_ms(RECLAIM_MS));
    }

    /// The record under which this handle could write.
    pub(crate) fn wanted_record(&self, now: Mono) -> Writers {
        Writers { sole: (now >= self.next_claim).then_some(self.session) }
    }

    /// A change waits. Returns whether it is the one that begins a registration.
    pub(crate) fn begin_registration(&mut self) -> bool {
        !std::mem::replace(&mut self.is_registering, true)
    }

    /// The map shows whether it has worked. If not, the changes that wait begin another one.
    pub(crate) fn end_registration(&mut self) {
        self.is_registering = false;
    }

    /// The store has refused the record.
    pub(crate) fn note_refusal(&mut self, now: Mono) {
        if self.role == WriterRole::Unregistered {
            self.role = WriterRole::Refused;
        }
        self.postpone_claim(now);
    }
}

fn role_in(map: &ClusterMap, image: ImageId, session: SessionId) -> WriterRole {
    match map.writers(image) {
        Some(Writers { sole: None }) => WriterRole::Shared,
        Some(Writers { sole: Some(sole) }) if sole == session => WriterRole::Sole,
        _ => WriterRole::Unregistered,
    }
}
