//! The core lets held reads continue. `crate::read_quota` has the rules.

use super::DataCore;
use crate::session::Conn;
use reactor::invariant::OrBug;
use reactor::{Env, frames};

impl DataCore {
    /// Continues with reads that wait, as far as there is room for them.
    pub(crate) fn resume_reads(&mut self, env: &mut dyn Env) {
        let Some(due) = self.shared.read_quota.due() else { return };
        if env.now() >= due {
            self.run_read_round(env);
        }
        if let Some(due) = self.shared.read_quota.due() {
            self.shared.wake_at(env, due);
        }
    }

    fn run_read_round(&mut self, env: &mut dyn Env) {
        self.shared.poll_read_quota(env);

        for _ in 0..self.shared.read_quota.begin_round(env.now()) {
            let Some(conn) = self.shared.read_quota.begin_turn().or_bug() else { break };
            while let Some(read) = self.shared.take_waiting_read(env, conn) {
                self.on_client_frame(env, conn, frames::bare(read));
            }

            // A connection that has closed meanwhile drops out here.
            if let Some(Conn::Inbound(inbound)) = self.shared.conns.get_mut(&conn) {
                self.shared.read_quota.end_turn(conn, &mut inbound.reads);
            }
        }
        self.shared.read_quota.end_round();
    }
}
