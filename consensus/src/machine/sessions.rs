//! The outcomes of recent requests, so that a retry is answered and not applied again. A *session* is one run of one voter.

use crate::bounds::SESSIONS_MAX;
use crate::codec::RequestId;
use std::collections::BTreeMap;
use wire::Revision;
use wire::control::MetaReply;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequestOutcome {
    /// It was applied at this revision.
    Applied(u64),
    /// The compare with this index has failed.
    CompareFailed(u32),
    /// It was refused with this status.
    Refused(u8),
    /// The lease has this time to live, or 0 if it has ended.
    Lease(u64),
}

impl RequestOutcome {
    pub fn reply(self) -> MetaReply {
        match self {
            Self::Applied(revision) => MetaReply::Applied { revision: Revision(revision) },
            Self::CompareFailed(index) => MetaReply::CompareFailed { index },
            Self::Refused(status) => MetaReply::Failed { status },
            Self::Lease(ttl_ms) => MetaReply::Lease { ttl_ms },
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequestHistory {
    New,
    Done(RequestOutcome),
    /// Its origin has given it up, so it must not be done any more.
    GivenUp,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Session {
    /// All requests below this sequence number have been answered or given up.
    pub floor: u64,
    /// The index of this session's last entry.
    pub last_index: u64,
    /// The outcomes from `floor` on.
    pub outcomes: BTreeMap<u64, RequestOutcome>,
}

#[derive(Default)]
pub struct Sessions(BTreeMap<u64, Session>);

impl Sessions {
    pub fn new(by_id: BTreeMap<u64, Session>) -> Self {
        Self(by_id)
    }

    pub fn by_id(&self) -> &BTreeMap<u64, Session> {
        &self.0
    }

    pub fn history_of(&self, id: RequestId) -> RequestHistory {
        let Some(session) = self.0.get(&id.session) else { return RequestHistory::New };
        match session.outcomes.get(&id.seq) {
            Some(outcome) => RequestHistory::Done(*outcome),
            None if id.seq < session.floor => RequestHistory::GivenUp,
            None => RequestHistory::New,
        }
    }

    /// Remembers the outcome of the entry at `index`. Beyond `SESSIONS_MAX` it evicts the least recently used session.
    pub fn record(&mut self, id: RequestId, outcome: RequestOutcome, index: u64) {
        if id.is_leaders_own() {
            return;
        }

        let session = self.0.entry(id.session).or_default();
        session.last_index = index;
        session.floor = session.floor.max(id.floor);
        session.outcomes = session.outcomes.split_off(&session.floor);
        session.outcomes.insert(id.seq, outcome);

        while self.0.len() > SESSIONS_MAX
            && let Some((&oldest, _)) = self.0.iter().min_by_key(|(_, session)| session.last_index)
        {
            self.0.remove(&oldest);
        }
    }
}
