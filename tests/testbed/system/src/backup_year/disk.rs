//! What the model knows of a disk: all that it has ever been, and the points that the passive site has of it.

use super::contents::Contents;
use std::collections::{BTreeMap, BTreeSet};

/// A disk at one moment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct State {
    pub name: String,
    pub pool: String,
    pub contents: Contents,
    pub labels: BTreeMap<String, String>,
    /// Its limit of operations in a second, or 0.
    pub iops: u64,
    /// Those that its user has taken.
    pub snapshots: BTreeMap<String, Contents>,
}

impl State {
    pub fn new(name: &str, pool: &str, contents: Contents) -> Self {
        Self {
            name: name.to_owned(),
            pool: pool.to_owned(),
            contents,
            labels: BTreeMap::new(),
            iops: 0,
            snapshots: BTreeMap::new(),
        }
    }
}

/// What has become of a disk at the active site.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Fate {
    Live,
    /// It has the name of its entry, like `trash/12`.
    Trashed(String),
    Removed,
}

pub struct Disk {
    pub fate: Fate,
    /// When it met that fate.
    pub since_ms: u64,
    /// When it was created or restored at the active site.
    pub made_ms: u64,
    /// What it was in the last whole run, which is all that the passive site knows. `None` if it was not live.
    pub listed: Option<State>,
    /// The times of its points, as the judge has last found them.
    pub points: BTreeSet<u64>,
    /// What its copy was called then. `None` until the job has a copy outside the trash, also after the disk has come back.
    pub copy_name: Option<String>,
    /// Each state, with the time at which it began. No disk changes during a run.
    history: Vec<(u64, State)>,
}

impl Disk {
    pub fn new(state: State, now_ms: u64) -> Self {
        let history = vec![(now_ms, state)];
        Self {
            fate: Fate::Live,
            since_ms: now_ms,
            made_ms: now_ms,
            listed: None,
            points: BTreeSet::new(),
            copy_name: None,
            history,
        }
    }

    pub fn is_live(&self) -> bool {
        self.fate == Fate::Live
    }

    pub fn state(&self) -> &State {
        &self.history.last().unwrap().1
    }

    /// `None` before it was made.
    pub fn state_at(&self, date_ms: u64) -> Option<&State> {
        self.history.iter().rfind(|(since_ms, _)| *since_ms <= date_ms).map(|(_, state)| state)
    }

    pub fn states(&self) -> impl Iterator<Item = &State> {
        self.history.iter().map(|(_, state)| state)
    }

    pub fn change(&mut self, now_ms: u64, change: impl FnOnce(&mut State)) {
        let mut state = self.state().clone();
        change(&mut state);
        self.history.push((now_ms, state));
    }
}
