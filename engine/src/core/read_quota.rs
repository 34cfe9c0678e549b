//! The core lets held reads go on. `crate::read_quota` has the rules.

use super::DataCore;
use crate::read_quota::LOOK_MS;
use crate::session::Conn;
use reactor::{Env, Frame};
use std::collections::VecDeque;
use wire::BlockCrcs;

impl DataCore {
    /// Goes on with reads that wait, as far as there is room for them.
    pub(crate) fn resume_reads(&mut self, env: &mut dyn Env) {
        if self.shared.read_quota.waiting.is_empty() {
            return;
        }
        if env.now() >= self.shared.read_quota.retry_at {
            self.shared.read_quota.retry_at = env.now().plus_ms(LOOK_MS);
            self.shared.check_read_quota(env);
            self.shared.read_quota.resuming = true;
            for _ in 0..self.shared.read_quota.waiting.len() {
                let Some(conn) = self.shared.read_quota.waiting.pop_front() else { break };
                while let Some(header) = self.shared.next_read(env, conn) {
                    let frame = Frame { header, crcs: BlockCrcs::default(), payload: None };
                    self.client_frame(env, conn, frame);
                }
                let Some(Conn::Inbound(inbound)) = self.shared.conns.get_mut(&conn) else { continue };
                if inbound.reads.waiting.is_empty() {
                    // Most connections never need its memory again.
                    inbound.reads.waiting = VecDeque::new();
                } else {
                    self.shared.read_quota.waiting.push_back(conn);
                }
            }
            self.shared.read_quota.resuming = false;
        }
        if !self.shared.read_quota.waiting.is_empty() {
            self.shared.wake_at(env, self.shared.read_quota.retry_at);
        }
    }
}
