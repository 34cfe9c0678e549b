//! The other voters that an uplink asks while the one that it follows is no good. They are not watched.
//!
//! One is enough for a voter that has died. Behind a cut link the next may be out of reach too, or lack the leader, and a lease
//! leaves no time to try them in turn. So all are asked if the first does not answer soon.

use super::{Link, LinkEvent};
use crate::config::Voter;
use crate::identity::NodeIdentity;
use crate::periods::HEDGE_ALL_AFTER_MS;
use reactor::session::{MetaClient, MetaEvent};
use reactor::{ConnId, Env, Frame, Mono};
use wire::control::{MetaReply, MetaRequest};

#[derive(Debug)]
pub(super) struct Hedge {
    pub link: Link,
    pub meta: MetaClient,
    since: Mono,
    /// Its last reply was an answer of the store.
    has_answered: bool,
}

pub(super) enum HedgeEvent {
    Up,
    Answer(u64, MetaReply),
}

impl Hedge {
    fn is_late(&self, now: Mono) -> bool {
        let has_passed = |since: Mono| now >= since.plus_ms(HEDGE_ALL_AFTER_MS);
        let is_proven = self.link.is_up() && self.has_answered;
        (!is_proven && has_passed(self.since)) || self.meta.in_flight().any(|(_, sent)| has_passed(sent))
    }

    pub fn on_frame(&mut self, env: &mut dyn Env, me: &NodeIdentity, frame: &Frame) -> Option<HedgeEvent> {
        let msg = match self.link.on_frame(env, me, frame) {
            LinkEvent::Up => return Some(HedgeEvent::Up),
            LinkEvent::Message(msg) => msg,
            LinkEvent::Refused(_) | LinkEvent::Nothing => return None,
        };
        let MetaEvent::Reply(ticket, reply) = self.meta.take(msg) else { return None };

        // After a failure another voter may still succeed.
        self.has_answered = !matches!(reply, MetaReply::Failed { .. });
        self.has_answered.then_some(HedgeEvent::Answer(ticket, reply))
    }

    /// Sends a request, if the link is up and has room.
    pub fn ask(&mut self, env: &mut dyn Env, ticket: u64, request: &MetaRequest) {
        if let Some(conn) = self.link.ready() {
            self.meta.ask(env, conn, ticket, request.clone());
        }
    }
}

/// At most one for each voter.
#[derive(Debug, Default)]
pub(super) struct Hedges(Vec<Hedge>);

impl Hedges {
    pub fn owns(&self, conn: ConnId) -> bool {
        self.0.iter().any(|hedge| hedge.link.owns(conn))
    }

    pub fn by_conn(&mut self, conn: ConnId) -> Option<&mut Hedge> {
        self.iter_mut().find(|hedge| hedge.link.owns(conn))
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Hedge> {
        self.0.iter_mut()
    }

    /// Keeps connections to as many of these voters as it takes, the first one first, and to no others.
    pub fn update(&mut self, env: &mut dyn Env, voters: &[Voter]) {
        for mut hedge in self.0.extract_if(.., |hedge| !voters.contains(&hedge.link.voter())) {
            hedge.link.drop_connection(env);
        }

        let now = env.now();
        if self.0.iter().all(|hedge| hedge.is_late(now)) {
            let count = if self.0.is_empty() { 1 } else { voters.len() };
            for voter in voters.iter().take(count) {
                if self.0.iter().all(|hedge| hedge.link.voter() != *voter) {
                    self.0.push(Hedge {
                        link: Link::new(*voter),
                        meta: MetaClient::default(),
                        since: now,
                        has_answered: false,
                    });
                }
            }
        }

        for hedge in &mut self.0 {
            hedge.link.on_tick(env);
        }
    }

    /// Whether one of them is known to be a way to the store.
    pub fn has_answered(&self) -> bool {
        self.0.iter().any(|hedge| hedge.link.is_up() && hedge.has_answered)
    }

    /// Removes the first that is connected, or rather the first that answers in time.
    pub fn take_best(&mut self, now: Mono) -> Option<Hedge> {
        let connected = self.0.iter().enumerate().filter(|(_, hedge)| hedge.link.is_up());
        let (best, _) = connected.min_by_key(|(_, hedge)| (!hedge.has_answered, hedge.is_late(now)))?;
        Some(self.0.remove(best))
    }
}
