//! The one interface of background work.

use super::NodeState;
use crate::route::MetaRoute;
use reactor::{Env, Mono};
use wire::control::{MetaReply, MetaRequest};

/// Background work that writes to the metadata. A part owns its state, and knows no other part.
///
/// A part plans from what the node knows now, and not from what it has asked for earlier. So most parts need not look at a reply:
/// whatever has failed is still due at the next `plan`.
pub(crate) trait Part {
    /// Submits the requests that are due. All changes that have arrived are applied, so the node is not between two revisions.
    fn plan(&mut self, node: &mut NodeState, turn: &mut Turn<'_>);

    /// Takes the reply to one of them. Each gets exactly one, also after a change of leader or session.
    fn on_reply(&mut self, node: &mut NodeState, answer: &Answer);

    /// `NodeState::is_leading` has changed.
    fn on_leadership(&mut self, _node: &NodeState, _now: Mono) {}
}

/// Tells a part's requests apart. Its meaning is the part's own.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Tag(pub u64);

/// One call of `Part::plan`.
pub(crate) struct Turn<'a> {
    pub env: &'a mut dyn Env,
    pub route: &'a mut MetaRoute,
    pub now: Mono,
    /// A step of the loop may plan several times. What takes long is done only the first time.
    pub is_first_round: bool,
    requests: Vec<(Tag, MetaRequest)>,
}

impl<'a> Turn<'a> {
    pub(crate) fn new(
        env: &'a mut dyn Env,
        route: &'a mut MetaRoute,
        now: Mono,
        is_first_round: bool,
    ) -> Self {
        Self { env, route, now, is_first_round, requests: Vec::new() }
    }

    pub(crate) fn submit(&mut self, request: MetaRequest) {
        self.submit_tagged(Tag::default(), request);
    }

    pub(crate) fn submit_tagged(&mut self, tag: Tag, request: MetaRequest) {
        self.requests.push((tag, request));
    }

    pub(crate) fn into_requests(self) -> Vec<(Tag, MetaRequest)> {
        self.requests
    }
}

/// The store's reply to a part's request.
pub(crate) struct Answer {
    pub tag: Tag,
    pub reply: MetaReply,
    pub now: Mono,
}
