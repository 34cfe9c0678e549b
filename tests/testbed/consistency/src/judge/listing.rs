//! Names that come and go while they are listed. No name is used twice.
//!
//! A listing is not a snapshot. It has each name once that existed all the while, and none that was absent all the while.
//! Of the clients that race to remove a name, exactly one succeeds.

use crate::finding::{Anomaly, Checked};
use crate::history::{Event, Evidence};
use std::collections::{BTreeMap, BTreeSet};

/// The number in a name.
pub type Entry = u32;

pub fn parse_entry(name: &str) -> Checked<Entry> {
    name.parse().or_else(|_| Anomaly::Fabricated.found(format!("nobody has made the name {name:?}")))
}

#[derive(Debug)]
pub enum Op {
    Added(Entry),
    Removed(Entry),
    /// An attempt to remove it did not find it.
    Missed(Entry),
    Listed(Vec<Entry>),
}

struct Lifetime<'a> {
    added: &'a Event<Op>,
    removed: Option<&'a Event<Op>>,
}

impl Lifetime<'_> {
    fn covers(&self, event: &Event<Op>) -> bool {
        self.added.precedes(event) && self.removed.is_none_or(|removed| event.precedes(removed))
    }
}

type Lifetimes<'a> = BTreeMap<Entry, Lifetime<'a>>;

pub fn judge(events: &[Event<Op>]) -> Checked<Evidence> {
    let lifetimes = lifetimes(events)?;

    let mut evidence = 0;
    for event in events {
        match &event.what {
            Op::Missed(entry) if lifetimes.get(entry).is_some_and(|it| it.covers(event)) => {
                return Anomaly::Lost.found(format!("{event}, which nobody had removed"));
            }
            Op::Listed(entries) => {
                judge_listing(&lifetimes, event, entries)?;
                evidence +=
                    usize::from(entries.iter().any(|entry| lifetimes[entry].added.host != event.host));
            }
            _ => {}
        }
    }
    Ok(evidence)
}

fn lifetimes(events: &[Event<Op>]) -> Checked<Lifetimes<'_>> {
    let mut lifetimes = Lifetimes::new();
    for event in events {
        if let Op::Added(entry) = event.what {
            lifetimes.insert(entry, Lifetime { added: event, removed: None });
        }
    }

    for event in events {
        let Op::Removed(entry) = event.what else { continue };
        let Some(lifetime) = lifetimes.get_mut(&entry) else {
            return Anomaly::Fabricated.found(format!("{event}, which nobody has added"));
        };
        if let Some(first) = lifetime.removed.replace(event) {
            return Anomaly::Duplicated.found(format!("both {first} and {event} have succeeded"));
        }
    }
    Ok(lifetimes)
}

fn judge_listing(lifetimes: &Lifetimes<'_>, listing: &Event<Op>, entries: &[Entry]) -> Checked {
    let mut seen = BTreeSet::new();
    for entry in entries {
        if !seen.insert(entry) {
            return Anomaly::Duplicated.found(format!("{entry} is twice in {listing}"));
        }
        let Some(lifetime) = lifetimes.get(entry).filter(|it| !listing.precedes(it.added)) else {
            return Anomaly::Fabricated.found(format!("nobody had added {entry} of {listing}"));
        };
        if let Some(removed) = lifetime.removed.filter(|removed| removed.precedes(listing)) {
            return Anomaly::Stale.found(format!("{removed} is still in {listing}"));
        }
    }

    match lifetimes.iter().find(|(entry, lifetime)| lifetime.covers(listing) && !seen.contains(entry)) {
        Some((_, lifetime)) => Anomaly::Lost.found(format!("{} is missing in {listing}", lifetime.added)),
        None => Ok(()),
    }
}
