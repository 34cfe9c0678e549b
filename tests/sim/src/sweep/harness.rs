//! What the sweeps of drives, networks and small clusters have in common. `sim --sweep` knows them only by these traits.

use super::fork::{self, in_child};
use crate::run::{Planted, panic_text};
use crate::world::{Over, World};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fmt::{Debug, Display};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// A cluster up to the moment of a fault. Its name is the beginning of the names of its cases.
pub trait SweepScene: Copy + Display + Sync {
    /// One fault in it.
    type Case: SweepCase;

    /// Every one.
    fn all() -> Vec<Self>;

    /// A number that differs between similar scenes, so that a stride takes other cases of each.
    fn turn(self) -> usize {
        let name = self.to_string();
        Self::all().into_iter().take_while(|scene| scene.to_string() != name).count()
    }

    /// Its cases, or what went wrong even before any fault.
    fn cases(self) -> Result<Vec<Self::Case>, String>;

    /// Runs the cases that `choose` keeps. `report` gets the verdict of each run, with all cases that are this same run.
    ///
    /// It forks, so the process must have no other thread. The error is what went wrong without any fault.
    fn run_cases(
        self,
        choose: impl FnOnce(Vec<Self::Case>) -> Vec<Self::Case>,
        report: impl FnMut(&[Self::Case], Verdict<<Self::Case as SweepCase>::Outcome>),
    ) -> Result<(), String>;
}

/// One fault in a scene.
pub trait SweepCase: Copy + Display {
    /// A class of targets. A sample draws each equally often.
    type Role: Copy + Ord;
    /// How a case has ended rightly.
    type Outcome: Clone + PartialEq + Debug;

    /// What its fault is aimed at.
    fn role(self) -> Self::Role;

    /// The kind of its fault, which is the last part of its name.
    fn kind(self) -> String;

    /// Runs it from the start, and shares nothing with other cases.
    fn run_alone(self, planted: Option<Planted>) -> Verdict<Self::Outcome>;
}

/// How a run has ended.
#[derive(PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Verdict<O> {
    /// The error is what the judge has against it.
    pub outcome: Result<O, String>,
    trace_hash: Option<u64>,
}

impl<O: Serialize + DeserializeOwned> Verdict<O> {
    pub(crate) fn aborted(why: String) -> Self {
        Self { outcome: Err(why), trace_hash: None }
    }

    /// That of a run in a copy of the process.
    pub(crate) fn forked(run: impl FnOnce() -> Self) -> Self {
        in_child(run).unwrap_or_else(|error| Self::aborted(error.to_string()))
    }
}

/// `SweepScene::run_cases` for cases that each fork from the one script that `warm_up` makes.
pub(crate) fn run_each_forked<C: SweepCase, S>(
    cases: Vec<C>,
    warm_up: impl FnOnce() -> Result<S, String>,
    run_in: impl Fn(C, &mut S) -> Verdict<C::Outcome>,
    mut report: impl FnMut(&[C], Verdict<C::Outcome>),
) -> Result<(), String>
where
    C::Outcome: Serialize + DeserializeOwned,
{
    if cases.is_empty() {
        return Ok(());
    }

    fork::prepare();
    let mut script = warm_up()?;
    for case in cases {
        report(&[case], Verdict::forked(|| run_in(case, &mut script)));
    }
    Ok(())
}

/// A script in which a panic is a violation like any other.
pub(crate) trait Guarded: Sized {
    fn world(&self) -> &World;

    /// Runs a part of the script, and returns its violations as text.
    fn guarded<T>(&mut self, part: impl FnOnce(&mut Self) -> Result<T, Over>) -> Result<T, String> {
        match catch_unwind(AssertUnwindSafe(|| part(self))) {
            Ok(result) => result.map_err(|Over| self.world().violations.join("; ")),
            Err(panic) => Err(panic_text(&*panic)),
        }
    }

    /// Runs its last part.
    fn verdict_of<O>(&mut self, part: impl FnOnce(&mut Self) -> Result<O, Over>) -> Verdict<O> {
        let outcome = self.guarded(part);
        Verdict { outcome, trace_hash: Some(self.world().cluster.universe.trace.hash()) }
    }
}
