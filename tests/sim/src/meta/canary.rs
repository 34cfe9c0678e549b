//! A key that tells when the voters have lost all leases.
//!
//! Leases live in the voters' memory. When a majority forgets them at once, all end in one moment, and nobody's clock
//! says so (`metadata.md`, *Ephemeral keys*). The harness keeps a key bound to a lease that outlives every run and is
//! never renewed: it can vanish in no other way. So the store need not be asked whether it has excused itself.

use crate::admin::AdminState;
use std::fmt;
use wire::Revision;
use wire::control::{MetaReply, MetaRequest, Write};

const KEY: &str = "/canary";
const LEASE: u64 = 1 << 62;
/// The longest time to live that the store grants.
const TTL_MS: u64 = 600_000;
/// Requests of the canary, beside those of others on the board.
const NUMBERS: u64 = 1 << 40;

#[derive(Default)]
pub struct Canary {
    asked: u64,
    granted: bool,
    /// Times in which the key was there: from the revision that made it to the last that the watch saw it at.
    lives: Vec<(Revision, Revision)>,
    there: bool,
}

impl Canary {
    /// Looks at what has become of it. Where nobody dies nobody forgets.
    pub fn look(&mut self, board: &mut AdminState, nobody_dies: bool) {
        let seen = board.keys.get(KEY).map(|item| item.mod_revision);
        match (seen, self.lives.last_mut()) {
            (Some(made), Some((from, until))) if *from == made => *until = board.revision,
            (Some(made), _) => {
                self.lives.push((made, board.revision));
                (self.there, self.granted) = (true, false);
            }
            (None, _) if self.there => {
                self.there = false;
                if nobody_dies {
                    board.violations.push("meta: all leases ended, and no process has".to_owned());
                }
            }
            (None, _) => {}
        }
        if self.there {
            return;
        }
        match (self.asked, board.answers.remove(&(NUMBERS + self.asked))) {
            (0, _) => {}
            (_, None) => return,
            (_, Some(Ok(MetaReply::Lease { .. }))) => self.granted = true,
            (_, Some(_)) => self.granted = false,
        }
        self.asked += 1;
        let request = if self.granted {
            self.granted = false;
            let writes = vec![Write::Put { key: KEY.to_owned(), value: "1".to_owned(), lease: Some(LEASE) }];
            MetaRequest::Txn { compares: Vec::new(), writes }
        } else {
            MetaRequest::LeaseKeep { lease: LEASE, ttl_ms: TTL_MS }
        };
        board.requests.push_back((NUMBERS + self.asked, request));
    }

    /// Whether no lease was lost between two revisions, as far as anybody can tell.
    pub fn lived_through(&self, from: Revision, to: Revision) -> bool {
        self.lives.iter().any(|(made, last)| *made <= from && to <= *last)
    }
}

impl fmt::Display for Canary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "all leases lost {} times", self.lives.len().saturating_sub(usize::from(self.there)))
    }
}
