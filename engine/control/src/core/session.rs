//! Runs the registrar (`write::lease`), and tells the rest of the node when a session begins and ends.

use super::requests::Requester;
use super::{ControlCore, draw_session};
use crate::config::{Awaited, Phase};
use crate::write::StopStage;
use crate::write::lease::{Fitness, RegistrarAction, RegistrarRequest};
use reactor::{Env, Mono};
use wire::SessionId;
use wire::control::MetaReply;

impl ControlCore {
    fn fitness(&self) -> Fitness {
        let lacks_map = self.route.uplink().is_some_and(|uplink| !uplink.is_following());
        // A data core that hangs would cost the next lease too.
        let has_lost_lease = self.node.registrar.session() != self.node.registrar.process();

        if self.route.is_stale() {
            Fitness::Stale
        } else if lacks_map || (has_lost_lease && self.parts.barrier.awaits_cores()) {
            Fitness::CatchingUp
        } else {
            Fitness::Current
        }
    }

    pub(super) fn plan_registration(&mut self, env: &mut dyn Env, now: Mono) {
        self.node.registrar.fitness = self.fitness();
        if !self.node.registrar.is_registered() {
            self.node.registrar.registration.follow_view(
                &self.node.config,
                &self.node.view,
                &self.node.mirror,
            );
        }

        let revision = self.node.mirror.revision();
        let live = self.node.view.live().get(&self.node.config.node).map(|live| live.session);
        for action in self.node.registrar.on_tick(&self.node.config, now, revision, live, self.next_session) {
            self.apply_registrar_action(env, action);
        }
    }

    pub(super) fn apply_registrar_action(&mut self, env: &mut dyn Env, action: RegistrarAction) {
        match action {
            RegistrarAction::Submit(kind, request) => self.submit(env, Requester::Registrar(kind), request),
            RegistrarAction::Registered(session) => self.on_registered(env, session),
            RegistrarAction::Lost(next) => self.on_session_lost(env, next),
            RegistrarAction::Authority(until) => {
                self.node.authority_until = self.node.authority_until.max(until);
                if matches!(self.node.stop, StopStage::Running | StopStage::HandingOver { .. }) {
                    self.node.feed.set_lease(self.node.authority_until);
                }
            }
            RegistrarAction::Refuse(slices) => {
                for refused in slices {
                    self.node.refuse_slice(refused.slice, refused.why);
                }
            }
            RegistrarAction::Fail(error) => self.node.fail(error),
            RegistrarAction::Revoked => self.on_revoked(env),
        }
    }

    fn on_registered(&mut self, env: &mut dyn Env, session: SessionId) {
        tracing::info!(node = %self.node.config.node, %session, "registered");
        self.node.feed.open(&self.node.view, session);
        self.node.stats.restart();
        self.node.probes.on_registered(env);

        self.node.publish_awaited(&self.route, env.now());
        self.node.config.status.set(|status| {
            status.phase = Phase::Registered;
            status.session = Some(session);
        });
    }

    fn on_session_lost(&mut self, env: &mut dyn Env, next: SessionId) {
        self.node.feed.close(next);
        self.parts.pg_requests.clear();
        self.parts.scrubs.clear();
        self.next_session = draw_session(env);

        self.node.config.status.set(|status| {
            status.phase = Phase::Starting(Awaited::Metadata);
            status.session = Some(next);
        });
    }

    pub(super) fn on_registrar_reply(
        &mut self,
        env: &mut dyn Env,
        request: RegistrarRequest,
        reply: MetaReply,
    ) {
        if let MetaReply::Range { revision, .. } = reply {
            self.parts.secrets.on_read(revision);
            if revision > self.node.mirror.revision() {
                self.route.on_newer_revision();
            }
        }

        let node = &mut self.node;
        for action in
            node.registrar.on_reply(&node.config, env.now(), env.wall(), self.next_session, request, reply)
        {
            self.apply_registrar_action(env, action);
        }
    }
}
