//! The core holds requests back, and lets them continue. `crate::fairness` has the rules.

use super::DataCore;
use crate::op::Charge;
use crate::session::Conn;
use crate::slab::Key;
use reactor::{ConnId, Env, Frame, Mono};
use wire::{Header, Status};

impl DataCore {
    /// Keeps a request until its flow has room. It counts to its connection meanwhile. Fails if too many wait.
    pub(super) fn throttle(&mut self, conn: ConnId, frame: Frame) -> Result<(), Status> {
        self.shared.fairness.hold(conn, frame)?;

        self.shared.metrics.throttled.add(1);
        if let Some(Conn::Inbound(inbound)) = self.shared.conns.get_mut(&conn) {
            inbound.ops += 1;
        }
        Ok(())
    }

    pub(super) fn charge(&mut self, now: Mono, pg: Key, header: &Header) -> Charge {
        let local = self.pgs.get(pg).and_then(|pg| pg.locals.first());
        let slice = local.and_then(|local| self.shared.slices.get(local.at));
        let on_hard_disk = slice.is_some_and(|slice| slice.head.is_some());
        self.shared.fairness.charge(now, header, on_hard_disk)
    }

    /// Continues with held requests, as far as their flows have room. A core that stops refuses them all.
    pub(super) fn resume_throttled(&mut self, env: &mut dyn Env) {
        let check_at = self.shared.fairness.dissolve_stalled(env.now());
        if !self.shared.is_running() {
            self.shared.fairness.dissolve_all();
        }

        self.shared.fairness.resuming = true;
        while let Some((conn, frame)) = self.shared.fairness.next(self.shared.ops.len()) {
            // What a closed or fenced connection has sent must not be carried out.
            if let Some(Conn::Inbound(inbound)) = self.shared.conns.get_mut(&conn) {
                inbound.ops = inbound.ops.saturating_sub(1);
                self.on_frame(env, conn, frame);
            }
        }
        self.shared.fairness.resuming = false;

        if self.shared.fairness.held() > 0 {
            self.shared.wake_at(env, check_at);
        }
    }
}
