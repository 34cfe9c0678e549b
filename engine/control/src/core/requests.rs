//! The node's requests to the metadata store, and their replies.
//!
//! # Invariant
//!
//! Every reply belongs to a request in flight, and reaches its requester once.

use super::ControlCore;
use crate::decide::leaps;
use crate::server::{RequestContext, Server};
use crate::write::lease::RegistrarRequest;
use crate::write::{Answer, PartId, Tag};
use reactor::Env;
use reactor::invariant::OrBug;
use std::collections::BTreeMap;
use wire::Status;
use wire::control::{MetaReply, MetaRequest};

/// Who waits for a reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Requester {
    /// A peer, by the server's number for its call.
    Peer(u64),
    /// The node's registration and lease.
    Registrar(RegistrarRequest),
    Part(PartId, Tag),
}

/// The requests in flight, by their tickets. The first ticket is 1.
#[derive(Default)]
pub(super) struct Requests {
    in_flight: BTreeMap<u64, Requester>,
    last_ticket: u64,
}

impl Requests {
    pub(super) fn len(&self) -> usize {
        self.in_flight.len()
    }

    fn issue(&mut self, requester: Requester) -> u64 {
        self.last_ticket += 1;
        self.in_flight.insert(self.last_ticket, requester);
        self.last_ticket
    }
}

impl ControlCore {
    /// Submits a request to the metadata store. Its reply comes to `on_reply`.
    pub(super) fn submit(&mut self, env: &mut dyn Env, requester: Requester, request: MetaRequest) {
        let ticket = self.requests.issue(requester);
        let hedging = if let Requester::Registrar(kind) = requester { kind.hedging() } else { None };

        if !self.route.submit(env, self.node.facts(), ticket, request, hedging) {
            self.on_reply(env, ticket, MetaReply::failed(Status::NotActive));
        }
    }

    pub(super) fn on_reply(&mut self, env: &mut dyn Env, ticket: u64, reply: MetaReply) {
        match self.requests.in_flight.remove(&ticket).or_bug() {
            Some(Requester::Peer(call)) => {
                self.serve(env, |server, context| server.on_reply(context, call, reply))
            }
            Some(Requester::Registrar(request)) => self.on_registrar_reply(env, request, reply),
            Some(Requester::Part(id, tag)) => {
                self.parts.get(id).on_reply(&mut self.node, &Answer { tag, reply, now: env.now() });
            }
            None => {}
        }
    }

    /// Gives the server a turn, and sends what it has queued for the data cores and the store.
    pub(super) fn serve(&mut self, env: &mut dyn Env, turn: impl FnOnce(&mut Server, &RequestContext<'_>)) {
        let node = &mut self.node;
        let context = RequestContext {
            node: node.config.node,
            data_cores: node.config.data_cores,
            mirror: &node.mirror,
            view: &node.view,
            secrets: self.parts.secrets.file(),
            free_bytes: self.route.free_bytes(),
            health: self.route.voter().map(|_| &self.parts.sums.health),
            has_lease: node.has_lease(env.now()),
            now: env.now(),
            wall: env.wall(),
        };
        turn(&mut node.server, &context);

        for core in node.server.take_load_orders() {
            node.feed.send(core, engine::ToData::TakeLoad);
        }

        for (call, mut request) in node.server.take_submissions() {
            leaps::guard_numbers(&mut request, &self.incoming, &self.node.mirror, &self.node.view);
            self.submit(env, Requester::Peer(call), request);
        }
    }
}
