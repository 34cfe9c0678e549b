//! Whether all addresses that this client was given lead to one cluster.
//!
//! Two clusters can have been founded apart with one `cluster.id`. A client that was given addresses of both would show one
//! or the other, by chance. So before its first request it greets the nodes at all other addresses, too, and continues only
//! when none of them belongs to another metadata group. Those that do not answer soon are left out: they may be down.

use crate::error::AdminError;
use crate::identity::{ClientIdentity, Plane};
use reactor::session::{Link, Refusal};
use reactor::{Env, Event, Frame, Mono};
use std::net::SocketAddr;
use wire::{FrameKind, GroupId};

/// How long the other nodes may take, in milliseconds. Those that are up need one round trip.
const TIMEOUT_MS: u64 = 250;
/// How many are greeted at most. A person names only a few.
const PROBES_MAX: usize = 16;

/// The first node that has answered.
#[derive(Clone, Copy)]
pub(super) struct FirstContact {
    pub group: GroupId,
    pub addr: SocketAddr,
}

/// The connection to another address, which has not answered yet.
struct AddressProbe {
    link: Link,
    addr: SocketAddr,
}

/// What an event of one of those connections has done.
pub(super) enum CheckProgress {
    Unchanged,
    /// A probe has got further, and may have been the last.
    Advanced,
    Failed,
}

#[derive(Default)]
pub(super) struct ClusterIdCheck {
    first: Option<FirstContact>,
    probes: Vec<AddressProbe>,
    deadline: Mono,
    failure: Option<AdminError>,
}

impl ClusterIdCheck {
    /// Set for good once two clusters have been found.
    pub(super) fn failure(&self) -> Option<&AdminError> {
        self.failure.as_ref()
    }

    /// Whether nothing may be asked of the cluster, now or ever.
    pub(super) fn blocks(&self) -> bool {
        !self.probes.is_empty() || self.failure.is_some()
    }

    /// Greets the other addresses, once in a client's life. Returns when `expire` is due, if any was greeted.
    pub(super) fn start(
        &mut self,
        env: &mut dyn Env,
        first: FirstContact,
        addrs: &[SocketAddr],
    ) -> Option<Mono> {
        if self.first.is_some() {
            return None;
        }
        self.first = Some(first);
        self.deadline = env.now().plus_ms(TIMEOUT_MS);

        for &addr in addrs.iter().filter(|addr| **addr != first.addr).take(PROBES_MAX) {
            let mut link = Link::default();
            link.connect(env, addr);
            self.probes.push(AddressProbe { link, addr });
        }
        self.blocks().then_some(self.deadline)
    }

    /// `None` if the event is not of one of its connections.
    #[inline]
    pub(super) fn on_event(
        &mut self,
        env: &mut dyn Env,
        event: &Event,
        identity: &mut ClientIdentity,
    ) -> Option<CheckProgress> {
        let (Event::Connected { conn } | Event::Closed { conn, .. } | Event::Frame { conn, .. }) = event
        else {
            return None;
        };
        let at = self.probes.iter().position(|probe| probe.link.conn() == Some(*conn))?;

        Some(match event {
            Event::Frame { frame, .. } => self.on_frame(env, at, frame, identity),
            Event::Connected { .. } => {
                identity.greet(env, &mut self.probes[at].link, Plane::Control);
                CheckProgress::Advanced
            }
            _closed => {
                self.probes.swap_remove(at);
                CheckProgress::Advanced
            }
        })
    }

    #[cold]
    fn on_frame(
        &mut self,
        env: &mut dyn Env,
        at: usize,
        frame: &Frame,
        identity: &ClientIdentity,
    ) -> CheckProgress {
        if !matches!(frame.header.kind, FrameKind::Hello | FrameKind::ProofReply) {
            return CheckProgress::Unchanged;
        }
        let Some(answer) = self.probes[at].link.answered(env, &identity.on(Plane::Control), None, frame)
        else {
            return CheckProgress::Unchanged;
        };

        let mut probe = self.probes.swap_remove(at);
        probe.link.close(env);

        if let Err(Refusal::OtherGroup(Some(theirs)) | Refusal::Successor(theirs)) = answer
            && let Some(first) = self.first.filter(|first| first.group != theirs)
        {
            self.failure =
                Some(AdminError::TwoClusters { one: first.addr.to_string(), other: probe.addr.to_string() });
            return CheckProgress::Failed;
        }
        CheckProgress::Advanced
    }

    /// Leaves out the nodes that have not answered in time. Returns whether there were any.
    pub(super) fn expire(&mut self, env: &mut dyn Env) -> bool {
        if self.probes.is_empty() || env.now() < self.deadline {
            return false;
        }
        for mut probe in self.probes.drain(..) {
            probe.link.close(env);
        }
        true
    }
}
