//! Logs each loss of a leader and each election, with the cause as far as this voter knows it.

use super::election::Leadership;
use reactor::{Mono, OUTAGE_LOG};
use thiserror::Error;
use wire::NodeId;

const NS_PER_MS: u64 = 1_000_000;

/// Why a voter no longer has the leader that it had.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum LeaderLoss {
    #[error("the connection to node {0} has ended")]
    Gone(NodeId),
    #[error("node {0} has been silent for an election's timeout")]
    Silent(NodeId),
    #[error("node {0} has handed over")]
    HandedOver(NodeId),
    #[error("this voter has not heard from a majority")]
    NoMajority,
    #[error("a voter has called an election to replace node {0}")]
    Challenged(NodeId),
}

/// What this voter has seen of the end of a leadership. It counts only while it is recent: a hand-over may fail, and a leader
/// may connect again.
#[derive(Clone, Copy)]
struct Sign {
    loss: LeaderLoss,
    at: Mono,
}

/// A time without a leader.
#[derive(Clone, Copy)]
struct Vacancy {
    loss: LeaderLoss,
    since: Mono,
}

#[derive(Default)]
pub struct ElectionLog {
    sign: Option<Sign>,
    vacancy: Option<Vacancy>,
}

impl ElectionLog {
    /// Notes why the present leader is about to be replaced.
    pub fn expect(&mut self, loss: LeaderLoss, now: Mono) {
        self.sign = Some(Sign { loss, at: now });
    }

    pub fn on_change(&mut self, me: NodeId, before: Leadership, after: Leadership, now: Mono) {
        if let Some(loss) = self.loss(me, before, after, now) {
            self.vacancy = Some(Vacancy { loss, since: now });
            if after.leader.is_none() {
                tracing::info!(target: OUTAGE_LOG, term = before.term, "the metadata has no leader: {loss}");
            }
        }

        let Some(leader) = after.leader else { return };
        self.sign = None;
        match self.vacancy.take() {
            Some(Vacancy { loss, since }) => {
                let after_ms = now.since(since) / NS_PER_MS;
                tracing::info!(target: OUTAGE_LOG, term = after.term, after_ms, "node {leader} leads the metadata: {loss}");
            }
            None => {
                tracing::info!(target: OUTAGE_LOG, term = after.term, "node {leader} leads the metadata: this voter has started")
            }
        }
    }

    /// `None` if there was no leader to lose.
    fn loss(&self, me: NodeId, before: Leadership, after: Leadership, now: Mono) -> Option<LeaderLoss> {
        let former = before.leader?;
        let lasts_ms = crate::bounds::ELECTION_TICKS_END as u64 * crate::bounds::META_TICK_MS;

        Some(match self.sign {
            Some(sign) if now <= sign.at.plus_ms(lasts_ms) => sign.loss,
            _ if after.term > before.term => LeaderLoss::Challenged(former),
            _ if former == me => LeaderLoss::NoMajority,
            _ => LeaderLoss::Silent(former),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);

    fn led(term: u64, leader: Option<NodeId>) -> Leadership {
        Leadership { term, leader }
    }

    #[test]
    fn the_cause_follows_from_the_term_and_from_who_led() {
        let loss = |before, after| ElectionLog::default().loss(ME, before, after, Mono(0));

        assert_eq!(loss(led(3, None), led(4, Some(ME))), None);
        assert_eq!(loss(led(3, Some(ME)), led(3, None)), Some(LeaderLoss::NoMajority));
        assert_eq!(loss(led(3, Some(OTHER)), led(3, None)), Some(LeaderLoss::Silent(OTHER)));
        assert_eq!(loss(led(3, Some(OTHER)), led(4, None)), Some(LeaderLoss::Challenged(OTHER)));
    }

    #[test]
    fn a_sign_explains_only_a_loss_that_soon_follows() {
        let mut log = ElectionLog::default();
        log.expect(LeaderLoss::Gone(OTHER), Mono(0));
        let loss_after = |ms| log.loss(ME, led(3, Some(OTHER)), led(3, None), Mono(0).plus_ms(ms));

        assert_eq!(loss_after(100), Some(LeaderLoss::Gone(OTHER)));
        assert_eq!(loss_after(60_000), Some(LeaderLoss::Silent(OTHER)));
    }
}
