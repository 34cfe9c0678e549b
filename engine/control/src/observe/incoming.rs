//! What has arrived of the metadata, and waits to be applied to the mirror.
//!
//! A whole state is first compared with the mirror, in bounded steps. What is large is freed in such steps, too.
//!
//! # Invariant
//!
//! Only the oldest update is compared or applied, so the mirror does not change during a comparison.

use crate::observe::mirror::Mirror;
use consensus::{Items, Kv};
use placement::key::{STATS, is_stats_part};
use std::collections::{BTreeSet, VecDeque};
use std::iter::Peekable;
use std::rc::Rc;
use wire::Revision;
use wire::control::{Change, KeyValue};
use wire::subscription::key_and_item;

/// Records that one step compares or frees: a millisecond or two.
const RECORDS_PER_STEP: usize = 4_096;

type Records = Box<dyn Iterator<Item = Rc<KeyValue>>>;

/// A whole state, as far as it has been compared with the mirror.
struct Comparison {
    rest: Peekable<Records>,
    /// The first key that has not been compared.
    from: String,
    deletes: Vec<Change>,
    puts: Vec<Change>,
}

impl Comparison {
    /// `records` must be in key order.
    fn new(records: Records) -> Self {
        Self { rest: records.peekable(), from: String::new(), deletes: Vec::new(), puts: Vec::new() }
    }

    /// The last step returns the changes that lead to the state, the deletions first.
    fn step(&mut self, mirror: &Mirror) -> Option<Vec<Change>> {
        let part = Vec::from_iter(self.rest.by_ref().take(RECORDS_PER_STEP));
        let end = self.rest.peek().map(|next| next.key.clone());
        let own = mirror.between(std::mem::take(&mut self.from), end.clone());

        for change in consensus::difference(own.map(Rc::as_ref), part.iter().map(Rc::as_ref)) {
            match change {
                Change::Put(_) => self.puts.push(change),
                Change::Delete { .. } => self.deletes.push(change),
            }
        }

        if let Some(end) = end {
            self.from = end;
            return None;
        }
        self.puts.splice(..0, self.deletes.drain(..));
        Some(std::mem::take(&mut self.puts))
    }
}

enum Content {
    Changes(Rc<Vec<Change>>),
    /// The answer to a resumed subscription. It has all further parts of the statistics that the mirror is to keep.
    Difference(Vec<Change>),
    State(Comparison),
}

struct Update {
    revision: Revision,
    content: Content,
    applied: usize,
    /// The keys of this node's voter, if they are the state.
    replica: Option<Items>,
}

/// The next changes to apply.
pub(crate) struct UpdatePart {
    pub revision: Revision,
    /// All changes of the revision.
    pub changes: Rc<Vec<Change>>,
    pub range: std::ops::Range<usize>,
}

#[derive(Default)]
pub(crate) struct Incoming {
    updates: VecDeque<Update>,
    /// Each item that is taken from these frees one record.
    garbage: VecDeque<Box<dyn Iterator<Item = ()>>>,
}

impl Incoming {
    /// Whether the mirror has all that has arrived.
    pub(crate) fn is_empty(&self) -> bool {
        self.updates.is_empty()
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.updates.is_empty() || !self.garbage.is_empty()
    }

    fn push(&mut self, revision: Revision, content: Content, replica: Option<Items>) {
        self.updates.push_back(Update { revision, content, applied: 0, replica });
    }

    pub(crate) fn push_changes(&mut self, revision: Revision, changes: Vec<Change>) {
        self.push(revision, Content::Changes(Rc::new(changes)), None);
    }

    pub(crate) fn push_difference(&mut self, revision: Revision, changes: Vec<Change>) {
        self.push(revision, Content::Difference(changes), None);
    }

    /// All keys, in order, as another node has sent them.
    pub(crate) fn push_snapshot(&mut self, revision: Revision, items: Vec<KeyValue>) {
        let comparison = Comparison::new(Box::new(items.into_iter().map(Rc::new)));
        self.push(revision, Content::State(comparison), None);
    }

    /// All keys of this node's voter.
    pub(crate) fn push_replica(&mut self, kv: Kv) {
        let revision = kv.revision();
        let items = kv.into_items();
        let comparison = Comparison::new(Box::new(items.clone().into_records()));
        self.push(revision, Content::State(comparison), Some(items));
    }

    /// Whether a record that matches may be among the changes.
    pub(crate) fn may_have(&self, matches: impl Fn(&KeyValue) -> bool) -> bool {
        let has_match = |changes: &[Change]| changes.iter().filter_map(|it| key_and_item(it).1).any(&matches);
        self.updates.iter().any(|update| match &update.content {
            Content::Changes(changes) => has_match(changes),
            Content::Difference(changes) => has_match(changes),
            Content::State(_) => true,
        })
    }

    /// Takes the next changes, and deducts them from the budget. A comparison that does not end takes all of that.
    pub(crate) fn next_part(&mut self, mirror: &Mirror, budget: &mut usize) -> Option<UpdatePart> {
        let update = self.updates.front_mut().filter(|_| *budget > 0)?;
        let changes = match &mut update.content {
            Content::Changes(changes) => Some(Rc::clone(changes)),
            Content::Difference(changes) => Some(Rc::new(with_stale_parts(std::mem::take(changes), mirror))),
            Content::State(comparison) => comparison.step(mirror).map(Rc::new),
        };
        let Some(changes) = changes else {
            *budget = 0;
            return None;
        };
        update.content = Content::Changes(Rc::clone(&changes));

        let range = update.applied..update.applied.saturating_add(*budget).min(changes.len());
        update.applied = range.end;
        // An empty revision costs time, too.
        *budget -= range.len().max(1);
        Some(UpdatePart { revision: update.revision, changes, range })
    }

    /// The mirror has all changes of the oldest update.
    pub(crate) fn pop(&mut self, mirror: &mut Mirror) {
        if let Some(replica) = self.updates.pop_front().and_then(|update| update.replica) {
            self.garbage.push_back(Box::new(mirror.share(replica).into_records().map(drop)));
        }
    }

    pub(crate) fn discard(&mut self, changes: Rc<Vec<Change>>) {
        if let Some(changes) = Rc::into_inner(changes).filter(|changes| changes.len() > RECORDS_PER_STEP) {
            self.garbage.push_back(Box::new(changes.into_iter().map(drop)));
        }
    }

    pub(crate) fn free_garbage(&mut self) {
        let freed = self.garbage.front_mut().map(|records| records.take(RECORDS_PER_STEP).count());
        if freed.is_some_and(|freed| freed < RECORDS_PER_STEP) {
            self.garbage.pop_front();
        }
    }
}

/// Adds the deletion of the further parts of the statistics that a difference lacks.
fn with_stale_parts(mut changes: Vec<Change>, mirror: &Mirror) -> Vec<Change> {
    let keys = changes.iter().map(|change| key_and_item(change).0);
    let present = BTreeSet::from_iter(keys.filter(|key| is_stats_part(key)));
    let stale = mirror.range(STATS).filter(|item| is_stats_part(&item.key) && !present.contains(&*item.key));

    let deletes = Vec::from_iter(stale.map(|item| Change::Delete { key: item.key.clone() }));
    changes.splice(..0, deletes);
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(key: &str, revision: u64) -> KeyValue {
        KeyValue { key: key.into(), value: "1".into(), mod_revision: Revision(revision), lease: None }
    }

    /// Applies all updates. Returns the number of steps and of changes.
    fn apply(incoming: &mut Incoming, mirror: &mut Mirror) -> (usize, usize) {
        let mut steps = 0;
        let mut changes = 0;
        while !incoming.is_empty() {
            steps += 1;
            if let Some(part) = incoming.next_part(mirror, &mut usize::MAX.clone()) {
                changes += part.changes.len();
                mirror.apply(&part.changes);
                incoming.pop(mirror);
            }
        }
        (steps, changes)
    }

    fn keys(mirror: &Mirror) -> Vec<KeyValue> {
        mirror.range("/").map(|item| KeyValue::clone(item)).collect()
    }

    #[test]
    fn a_whole_state_becomes_the_changes_that_were_missed_in_several_steps() {
        let count = 3 * RECORDS_PER_STEP as u64;
        let state = |numbers: &mut dyn Iterator<Item = u64>| {
            Vec::from_iter(numbers.map(|number| item(&format!("/{number:06}"), 1)))
        };
        let mut incoming = Incoming::default();
        let mut mirror = Mirror::default();

        incoming.push_snapshot(Revision(1), state(&mut (0..count)));
        assert_eq!(apply(&mut incoming, &mut mirror), (3, count as usize));

        // Keys are gone before the first, at the border of a step and after the last. One has changed.
        let gone = [0, RECORDS_PER_STEP as u64 + 1, count - 1];
        let mut later = state(&mut (0..count).filter(|number| !gone.contains(number)));
        later[7].mod_revision = Revision(2);
        incoming.push_snapshot(Revision(2), later.clone());
        assert_eq!(apply(&mut incoming, &mut mirror), (3, 4));
        assert_eq!(keys(&mirror), later);
    }

    #[test]
    fn a_difference_replaces_all_further_parts_of_the_statistics() {
        let mut incoming = Incoming::default();
        let mut mirror = Mirror::default();
        mirror.apply(&["/stats/1", "/stats/1+001", "/stats/2+001"].map(|key| Change::Put(item(key, 1))));

        incoming.push_difference(Revision(2), vec![Change::Put(item("/stats/2+001", 2))]);
        apply(&mut incoming, &mut mirror);
        assert_eq!(keys(&mirror), [item("/stats/1", 1), item("/stats/2+001", 2)]);
    }
}
