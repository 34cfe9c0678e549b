//! Steps keep damage small. Each request and each piece of background work is one. If it meets a lost page it is undone, in the
//! database and in memory, and the transaction continues with the others.
//!
//! A step takes its savepoint just before its first write, so reads pay nothing.
//!
//! # Invariants
//!
//! - Only open steps have savepoints, and a step has one only if all steps around it do.
//! - No step outlasts a turn or a leader's commit.

use crate::{Database, Error, Fault, Result, Space};
use reactor::invariant::holds;
use std::cell::Cell;
use std::collections::BTreeMap;

/// The steps that a database is in. They may be nested.
#[derive(Default)]
pub(crate) struct OpenSteps {
    depth: Cell<u32>,
    /// How many of them, from the outermost on, have a savepoint.
    saved: Cell<u32>,
    /// The transaction had no changes when the outermost began.
    began_clean: Cell<bool>,
}

impl OpenSteps {
    pub(crate) fn is_empty(&self) -> bool {
        self.depth.get() == 0
    }
}

impl Database {
    /// Runs a step that changes nothing in memory unless it succeeds. Returns `None` if it has met damage.
    pub fn attempt<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<Option<T>> {
        self.begin_step();
        let result = work();
        self.end_step(result)
    }

    fn begin_step(&self) {
        if self.steps.is_empty() {
            self.steps.began_clean.set(!self.is_dirty());
        }
        self.steps.depth.update(|depth| depth + 1);
    }

    pub(crate) fn lacks_savepoint(&self) -> bool {
        self.steps.saved.get() < self.steps.depth.get()
    }

    pub(crate) fn take_savepoints(&self) -> Result {
        while self.lacks_savepoint() {
            self.execute("SAVEPOINT step", [])?;
            self.steps.saved.update(|saved| saved + 1);
        }
        Ok(())
    }

    fn roll_back_step(&self) -> Result {
        if !self.lacks_savepoint() {
            self.execute("ROLLBACK TO step", [])?;
        }
        Ok(())
    }

    fn end_step<T>(&self, result: Result<T>) -> Result<Option<T>> {
        holds(!self.steps.is_empty() && self.steps.saved.get() <= self.steps.depth.get());

        let outcome = match result {
            Ok(value) => Ok(Some(value)),
            Err(error) => self.contain(error).map(|()| None),
        };

        let has_savepoint = !self.lacks_savepoint();
        self.steps.depth.update(|depth| depth - 1);
        if has_savepoint {
            self.steps.saved.update(|saved| saved - 1);
            if outcome.is_ok() {
                self.execute("RELEASE step", [])?;
            }
        }
        outcome
    }

    /// Undoes a step that has failed, or returns its error if the transaction cannot continue.
    fn contain(&self, error: Error) -> Result {
        if self.has_failed() {
            return Err(error);
        }
        if matches!(error, Error::Device(Fault::Damaged)) {
            return self.roll_back_step();
        }

        // Once SQLite itself has found a page malformed, it no longer commits the transaction.
        let is_whole_transaction = self.steps.depth.get() == 1 && self.steps.began_clean.get();
        if error.is_damage() && is_whole_transaction {
            self.steps.saved.set(0);
            return self.restart_transaction();
        }
        Err(error)
    }
}

/// What becomes of the changes in memory since the last settlement.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Settlement {
    Keep,
    Undo,
}

/// The state of a kind of volume, which changes in steps.
pub trait Steps: Sized {
    fn storage(&mut self) -> (&mut Database, &mut Space);

    /// Settles everything in memory that mirrors rows.
    fn settle(&mut self, settlement: Settlement);

    /// Runs a step. Returns `None` if it has met damage, and then nothing is left of it. Only [`Database::attempt`] may be nested in it.
    fn step<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T>) -> Result<Option<T>> {
        settle_all(self, Settlement::Keep);
        let (db, _) = self.storage();
        // This commit reaches no device, and lets a leader that only reads outlast malformed pages too.
        if db.is_read_only() && db.is_dirty() {
            db.commit()?;
            db.begin()?;
        }

        db.begin_step();
        let result = work(self);
        if result.is_err() {
            settle_all(self, Settlement::Undo);
        }
        self.storage().0.end_step(result)
    }

    /// Undoes what the current step has done so far.
    fn undo_step(&mut self) -> Result {
        settle_all(self, Settlement::Undo);
        self.storage().0.roll_back_step()
    }
}

fn settle_all(state: &mut impl Steps, settlement: Settlement) {
    state.storage().1.settle(settlement);
    state.settle(settlement);
}

/// A map whose changes can be undone.
pub struct UndoMap<K, V> {
    entries: BTreeMap<K, V>,
    /// What each change since the last settlement has replaced, the oldest first.
    undo_log: Vec<(K, Option<V>)>,
}

impl<K, V> Default for UndoMap<K, V> {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), undo_log: Vec::new() }
    }
}

impl<K, V> std::ops::Deref for UndoMap<K, V> {
    type Target = BTreeMap<K, V>;

    fn deref(&self) -> &Self::Target {
        &self.entries
    }
}

impl<K: Ord + Clone, V: Clone> UndoMap<K, V> {
    pub fn insert(&mut self, key: K, value: V) {
        let old = self.entries.insert(key.clone(), value);
        self.undo_log.push((key, old));
    }

    pub fn remove(&mut self, key: &K) -> Option<V> {
        let (key, old) = self.entries.remove_entry(key)?;
        self.undo_log.push((key, Some(old.clone())));
        Some(old)
    }

    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let value = self.entries.get_mut(key)?;
        self.undo_log.push((key.clone(), Some(value.clone())));
        Some(value)
    }

    /// The entries, for changes that no row reflects, such as the renewal of a lease.
    pub fn untracked(&mut self) -> &mut BTreeMap<K, V> {
        &mut self.entries
    }

    pub fn settle(&mut self, settlement: Settlement) {
        if settlement == Settlement::Keep {
            self.undo_log.clear();
        }

        while let Some((key, old)) = self.undo_log.pop() {
            match old {
                Some(value) => self.entries.insert(key, value),
                None => self.entries.remove(&key),
            };
        }
    }
}
