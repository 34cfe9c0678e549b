//! The operations that a volume's leader carries out. They are in the list and run as all others do, but their requests lie in
//! the crate `manage`: what reaches a leader is more than nodes should link.

use super::{Applied, InList, Name, Next, Operation, Outcome, Planned, Replies, Reply, Request, run};
use crate::Error;
use crate::cluster::Cluster;
use crate::context::Context;
use crate::plan::Plan;
use meta::note::Note;
use meta::txn::files::FsChange;
use schemars::JsonSchema;
use serde::Serialize;
use std::fmt::Debug;
use wire::ImageId;

/// What an operation has done to a volume, and what the audit log is to say of it.
pub type Made<R> = Result<(Outcome<R>, ImageId, Note), Error>;

/// See the module. Callers use `perform`, or make a [`Request`] of it.
pub trait AtLeader: Debug + Sized + Send + Sync + 'static {
    /// Its place in the list.
    const NAME: Name;
    /// What the plan has found.
    type Subject;
    /// It serializes to the JSON that programs rely on.
    type Reply: Serialize + JsonSchema;

    /// Changes nothing. If there is a plan, the context has to agree to it.
    fn plan(&self, cluster: &mut Cluster) -> Result<(Self::Subject, Option<Plan>), Error>;

    /// The plan for a dry run, where `plan` has none.
    fn foresee(&self, _: &Self::Subject) -> Result<Option<Plan>, Error> {
        Ok(None)
    }

    /// Asks the leader.
    fn apply(&self, context: &dyn Context, subject: Self::Subject) -> Made<Self::Reply>;

    /// As [`Request::run`], with its own reply.
    fn perform(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
    ) -> Result<Option<Outcome<Self::Reply>>, Error> {
        Self::NAME.need().check(cluster)?;
        run(&Listed(self), cluster, context)
    }
}

impl<O: AtLeader> InList for O {
    const NAME: Name = <O as AtLeader>::NAME;
    type Reply = <O as AtLeader>::Reply;
}

struct Listed<'a, O>(&'a O);

impl<O: AtLeader> Replies for Listed<'_, O> {
    type Reply = O::Reply;
}

impl<O: AtLeader> Operation for Listed<'_, O> {
    type Subject = O::Subject;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> Planned<Self> {
        Ok(match self.0.plan(cluster)? {
            (subject, Some(plan)) => Next::Ask(subject, plan),
            (subject, None) if context.is_dry_run() => match self.0.foresee(&subject)? {
                Some(plan) => Next::Ask(subject, plan),
                None => Next::Apply(subject),
            },
            (subject, None) => Next::Apply(subject),
        })
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, subject: O::Subject) -> Applied<Self> {
        let (outcome, image, note) = self.0.apply(context, subject)?;
        // The caller needs the outcome all the same: it may hold a secret.
        if let Err(error) = cluster.change_file_system(image, FsChange::Note(note)) {
            context.note(&format!("this is done, but missing from `drystone log`: {error}"));
        }
        Ok(outcome)
    }
}

type Ran = Result<Option<Outcome<Reply>>, Error>;

trait Erased: Debug + Send + Sync {
    fn run(&self, cluster: &mut Cluster, context: &dyn Context) -> Ran;
}

impl<O: AtLeader> Erased for O {
    fn run(&self, cluster: &mut Cluster, context: &dyn Context) -> Ran {
        let Some(Outcome { reply, text, notes }) = self.perform(cluster, context)? else { return Ok(None) };
        Ok(Some(Outcome { reply: Reply::AtLeader(serde_json::to_value(reply)?), text, notes }))
    }
}

/// Any of them.
#[derive(Debug)]
pub struct Any(Box<dyn Erased>);

impl Any {
    pub(super) fn run(&self, cluster: &mut Cluster, context: &dyn Context) -> Ran {
        self.0.run(cluster, context)
    }
}

impl<O: AtLeader> From<O> for Request {
    fn from(request: O) -> Self {
        Self::AtLeader(Any(Box::new(request)))
    }
}
