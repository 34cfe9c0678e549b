//! One primary per epoch: looks at every sub-operation on the wire.

use super::sessions::ClientSessions;
use crate::ambush::Lookout;
use reactor::{ConnId, Event, MeshMsg};
use sim_env::clock::Nanos;
use sim_env::universe::{HostId, Observer};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use wire::{CoreId, Epoch, FrameKind, Header, PgId, SliceId};

/// Who was seen acting as primary.
#[derive(Default)]
pub struct Primaries {
    seen: BTreeMap<(PgId, Epoch), (SliceId, HostId)>,
    /// Sub-operations looked at.
    pub looked_at: u64,
    /// Two primaries of one epoch, and what else the `Watcher` has seen.
    pub violations: Vec<String>,
}

/// Shows what passes on the wire to the checkers, and to an ambush's lookout.
pub struct Watcher {
    primaries: Rc<RefCell<Primaries>>,
    lookout: Rc<RefCell<Lookout>>,
    sessions: ClientSessions,
}

impl Watcher {
    /// Creates one that has seen nothing yet.
    pub fn new(primaries: Rc<RefCell<Primaries>>, lookout: Rc<RefCell<Lookout>>) -> Self {
        Self { primaries, lookout, sessions: ClientSessions::default() }
    }
}

impl Observer for Watcher {
    fn frame_sent(&mut self, at: Nanos, from: HostId, _to: HostId, conn: ConnId, header: &Header) {
        self.lookout.borrow_mut().frame_sent(from, header);
        self.primaries.borrow_mut().violations.extend(self.sessions.check_sent(conn, header));

        let is_sub = matches!(
            header.kind,
            FrameKind::SubWrite
                | FrameKind::SubZero
                | FrameKind::SubDelete
                | FrameKind::SubShard
                | FrameKind::SubPush
                | FrameKind::SubPurge
                | FrameKind::Activate
        );
        if !is_sub {
            return;
        }
        let mut primaries = self.primaries.borrow_mut();
        primaries.looked_at += 1;
        let known = *primaries.seen.entry((header.pg, header.epoch)).or_insert((header.primary, from));
        if known != (header.primary, from) {
            let text = format!(
                "{}: PG {} epoch {} has two primaries: slice {} on host {}, and slice {} on host {from}",
                sim_env::trace::stamp(at),
                header.pg,
                header.epoch,
                known.0,
                known.1,
                header.primary
            );
            primaries.violations.push(text);
        }
    }

    fn delivered(&mut self, host: HostId, core: CoreId, event: &Event) {
        self.sessions.on_event(host, core, event);
    }

    fn mesh_posted(&mut self, _at: Nanos, _host: HostId, _from: CoreId, _to: CoreId, _msg: &MeshMsg) {}
}
