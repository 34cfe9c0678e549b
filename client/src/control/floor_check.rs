//! Whether a node that has stated no release is below the floor.
//!
//! Nodes of 0.12.0 and 0.13.0 greet as those of 0.14.0 do, so the first request of such a connection reads the node's key in `/live`.
//! Nothing waits for the answer, since a node without a quorum gives none. It comes ahead of the store's other answers.
//!
//! Drop in 0.16.0, where the hello alone decides.

use placement::{Live, key};
use reactor::session::Greeting;
use std::collections::VecDeque;
use wire::control::{MetaReply, MetaRequest, Role};
use wire::{NodeId, SessionId};

/// The ticket of the read. Calls count theirs from 1.
pub(super) const TICKET: u64 = 0;

/// How many older processes are remembered.
const OLDER_MAX: usize = 64;

#[derive(Default)]
pub(super) struct FloorCheck {
    /// The node of this connection, until it is asked.
    unasked: Option<NodeId>,
    /// The session that it has named.
    session: SessionId,
    /// The sessions that were found to be too old, the earliest first.
    older: VecDeque<SessionId>,
}

impl FloorCheck {
    /// Begins with a new connection. Returns whether its node is already known to be too old.
    pub(super) fn on_greeting(&mut self, greeting: &Greeting) -> bool {
        self.session = greeting.hello.session;
        self.unasked = match greeting.hello.role {
            Role::Node(node) if greeting.header.release().is_none() => Some(node),
            _ => None,
        };
        self.older.contains(&self.session)
    }

    /// The read, if this connection still needs it.
    pub(super) fn take_request(&mut self) -> Option<MetaRequest> {
        self.unasked.take().map(|node| MetaRequest::Range { prefix: key::live(node), limit: 1 })
    }

    /// Takes the answer, and returns whether the node is too old. A key that a stopped process has left names another session.
    pub(super) fn on_reply(&mut self, reply: &MetaReply) -> bool {
        let MetaReply::Range { items, .. } = reply else { return false };
        let live = items.first().and_then(|item| serde_json::from_str::<Live>(&item.value).ok());
        if !live.is_some_and(|live| live.session == self.session && live.is_below_floor()) {
            return false;
        }

        if self.older.len() == OLDER_MAX {
            self.older.pop_front();
        }
        self.older.push_back(self.session);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use wire::control::{Hello, KeyValue};
    use wire::{FrameKind, Header, Revision};

    fn greeting(session: u64, header: Header) -> Greeting {
        let role = Role::Node(NodeId(1));
        Greeting {
            hello: Hello { cluster: None, role, session: SessionId(session), incarnation: 1, refused: 0 },
            header,
        }
    }

    fn live(session: u64, features: &[&str]) -> MetaReply {
        let value = json!({"session": SessionId(session), "features": features}).to_string();
        let item = KeyValue { key: key::live(NodeId(1)), value, mod_revision: Revision(1), lease: None };
        MetaReply::Range { items: vec![item], revision: Revision(1), more: false }
    }

    #[test]
    fn only_the_running_process_of_an_older_release_is_refused() {
        let without_release = Header::new(FrameKind::Hello, 0);
        let mut check = FloorCheck::default();

        assert!(!check.on_greeting(&greeting(7, without_release)));
        assert!(check.take_request().is_some() && check.take_request().is_none());
        assert!(!check.on_reply(&live(7, &["stripe_queries", "backup_jobs"])));
        assert!(!check.on_reply(&live(6, &["stripe_queries"])));
        assert!(check.on_reply(&live(7, &["stripe_queries"])));
        assert!(check.on_greeting(&greeting(7, without_release)));

        assert!(!check.on_greeting(&greeting(8, Header::hello(0))));
        assert!(check.take_request().is_none());
    }
}
