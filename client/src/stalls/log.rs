//! What a client logs of its stalled requests and faulty links. It may be unable to tell any node.

use placement::stalls::{Miss, StallReport};
use reactor::Mono;
use tracing::subscriber::NoSubscriber;
use wire::ImageId;

/// How often a stall that continues is logged.
const REPEAT_MS: u64 = 60_000;
/// The pause after the end of a stall, for requests that keep ending just behind the threshold.
const QUIET_MS: u64 = 10_000;

#[derive(Default)]
pub(crate) struct StallLog {
    pub fallback: Option<fn(&str)>,
    /// The last line was about a stall, and not about its end.
    is_stalled: bool,
    quiet_until: Mono,
}

impl StallLog {
    pub(crate) fn update(&mut self, now: Mono, report: &StallReport, name_of: impl Fn(ImageId) -> String) {
        if report.stalls.is_empty() {
            if std::mem::take(&mut self.is_stalled) {
                self.quiet_until = now.plus_ms(QUIET_MS);
                self.write("no request is stalled any more");
            }
        } else if now >= self.quiet_until {
            self.is_stalled = true;
            self.quiet_until = now.plus_ms(REPEAT_MS);
            for requests in &report.stalls {
                self.write(&requests.describe(&name_of, requests.blocker));
            }
        }
    }

    pub(crate) fn write_misses(&self, before: &[Miss], after: &[Miss]) {
        for Miss { target, fault, .. } in after.iter().filter(|miss| !before.contains(miss)) {
            self.write(&format!("the link to {target} {fault}"));
        }
        for ended in before.iter().filter(|old| after.iter().all(|miss| miss.target != old.target)) {
            self.write(&format!("the link to {} is no longer reported as faulty", ended.target));
        }
    }

    /// The end is a warning too, so that it is in every log that has the beginning.
    fn write(&self, line: &str) {
        let has_subscriber = tracing::dispatcher::get_default(|dispatch| !dispatch.is::<NoSubscriber>());
        match self.fallback {
            Some(write_line) if !has_subscriber => write_line(line),
            _ => tracing::warn!("{line}"),
        }
    }
}
