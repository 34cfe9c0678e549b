//! A clean stop: operations in flight end, the stores close, and the control core is told. Each wait has a deadline.

use super::DataCore;
use crate::config::{CLOSE_LIMIT_MS, STOP_LIMIT_MS};
use crate::msg::ToControl;
use crate::shared::ShutdownStage;
use crate::slices::SliceState;
use reactor::Env;

impl DataCore {
    /// Begins a stop, unless one has begun.
    pub(super) fn stop(&mut self, env: &mut dyn Env) {
        if self.shared.is_running() {
            let deadline = env.now().plus_ms(STOP_LIMIT_MS);
            self.shared.life = ShutdownStage::Draining(deadline);
            self.refuse_queued(env);
            self.shared.wake_at(env, deadline);
        }
    }

    /// Takes a stop through as many stages as it can pass now.
    pub(super) fn step_stop(&mut self, env: &mut dyn Env) {
        let is_drained = self.shared.ops.len() == 0 && self.subs.len() == 0;
        if let ShutdownStage::Draining(deadline) = self.shared.life
            && (is_drained || env.now() >= deadline)
        {
            self.close_slices(env);
        }

        let ShutdownStage::Closing(deadline) = self.shared.life else { return };
        if env.now() >= deadline {
            self.give_up_unclosed(env);
        }

        if self.shared.slices.iter().all(SliceState::is_closed) {
            self.shared.life = ShutdownStage::Stopped;
            self.shared.publish_slice_stats();
            self.shared.send_control(ToControl::Stopped);
            self.shared.drain_outbox(env);
        }
    }

    fn close_slices(&mut self, env: &mut dyn Env) {
        let deadline = env.now().plus_ms(CLOSE_LIMIT_MS);
        self.shared.life = ShutdownStage::Closing(deadline);
        self.shared.wake_at(env, deadline);

        self.lower_in_flight_bounds();
        for slice in &mut self.shared.slices {
            slice.close(env);
        }
    }
}
