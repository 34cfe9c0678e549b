//! Counts the callers that all cores have refused, and logs them in sum.

use super::metrics::ControlMetrics;
use crate::periods::LOG_REPEAT_MS;
use reactor::Mono;
use reactor::session::Denials;

#[derive(Default)]
pub(super) struct DenialLog {
    log_at: Mono,
    /// The callers that were refused since the last line.
    unlogged: u64,
}

impl DenialLog {
    pub(super) fn take(&mut self, denials: &mut Denials, metrics: Option<&ControlMetrics>, now: Mono) {
        for (denial, count) in std::mem::take(&mut denials.counts) {
            self.unlogged += count;
            if let Some(metrics) = metrics {
                metrics.denied.with_label_values(&[denial.label()]).inc_by(count);
            }
        }

        if now >= self.log_at
            && let Some((why, from)) = denials.last.take()
        {
            tracing::warn!(count = std::mem::take(&mut self.unlogged), last_from = %from, %why, "callers were refused");
            self.log_at = now.plus_ms(LOG_REPEAT_MS);
        }
    }
}
