//! What every operation that changes a cluster has in common. The operations themselves are in the crates above this one.
//!
//! An operation is one request struct. Its derives give the command its flags, and the route its body and schema. Its module's
//! `OPERATIONS` names the route, and its [`Operation`] holds the rules.
//!
//! An operation first *plans*: it resolves the names in the request, refuses what is invalid, and says what would follow. Then it
//! *applies* the plan to the very objects that it has resolved. Callers use [`Operation::run`], so the rules hold for all of them.
//! What the metadata can tell is checked in the transaction; who has an image open is asked of the nodes.

mod definition;
pub mod fields;

use crate::Error;
use crate::cluster::{Cluster, ResolvedNames};
use crate::context::Context;
use crate::family::{ImageDetails, SnapshotDetails};
use crate::plan::Plan;
use meta::txn::AdminError;
use meta::txn::edit::Edit;
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::IgnoredAny;
use wire::ImageId;
use wire::access::{KeyRole, Rights};

pub use definition::{Definition, Fields, Flow, Request, Response};

/// A request that changes a cluster.
pub trait Operation {
    const ROLE: RequiredRole;
    /// What `plan` has resolved, and `apply` works on.
    type Subject;
    /// The JSON that programs rely on.
    type Reply: Serialize + JsonSchema;

    /// Validates the request and describes its effects. It must change nothing.
    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self>;

    /// Refuses what is in use. It comes after the confirmation, which may take long, and in a dry run, too.
    fn check(&self, _: &mut Cluster, _: &Self::Subject) -> Result<(), Error> {
        Ok(())
    }

    fn apply(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        subject: Self::Subject,
    ) -> ApplyResult<Self>;

    /// Plans the operation and applies it. Returns `None` if the context declines the plan, or only wants to see it.
    fn run(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
    ) -> Result<Option<Outcome<Self::Reply>>, Error> {
        Self::ROLE.check(cluster)?;

        let planned = if context.asks_person() {
            plan_until_confirmed(self, cluster, context)?
        } else {
            plan_with_stakes(self, cluster, context)?
        };
        let (subject, is_agreed) = match planned {
            Planned::Finished(outcome, _) => return Ok(Some(outcome)),
            Planned::Proceed(subject, _) if !context.is_dry_run() => (subject, true),
            Planned::Proceed(subject, plan) | Planned::Confirm(subject, plan) => {
                (subject, context.agrees(&plan)?)
            }
        };
        self.check(cluster, &subject)?;

        if !is_agreed || context.is_dry_run() {
            return Ok(None);
        }
        self.apply(cluster, context, subject).map(Some)
    }
}

fn plan_with_stakes<O: Operation + ?Sized>(
    request: &O,
    cluster: &mut Cluster,
    context: &dyn Context,
) -> PlanResult<O> {
    let planned = request.plan(cluster, context)?;
    if let Planned::Proceed(_, plan) | Planned::Confirm(_, plan) = &planned {
        cluster.record_stakes(plan.all_stakes())?;
    }
    Ok(planned)
}

/// Plans again after each confirmation. The result proceeds only when it is about the same things as the plan that the person has read.
fn plan_until_confirmed<O: Operation + ?Sized>(
    request: &O,
    cluster: &mut Cluster,
    context: &dyn Context,
) -> PlanResult<O> {
    let mut confirmed = None;
    loop {
        let (planned, resolved) = cluster.tracking_names(ResolvedNames::default(), |cluster| {
            plan_with_stakes(request, cluster, context)
        })?;
        let Planned::Confirm(subject, plan) = planned else { return Ok(planned) };

        match confirmed {
            Some(confirmed) if confirmed == resolved => return Ok(Planned::Proceed(subject, plan)),
            Some(_) => context.note("nothing was done, because the plan has changed meanwhile"),
            None => {}
        }

        require(context.agrees(&plan)?, &plan.what, "not confirmed; nothing was changed")?;
        confirmed = Some(resolved);
    }
}

pub type PlanResult<O> = Result<Planned<<O as Operation>::Subject, <O as Operation>::Reply>, Error>;
pub type ApplyResult<O> = Result<Outcome<<O as Operation>::Reply>, Error>;

/// An operation's plan, and what happens next.
pub enum Planned<S, R> {
    /// The plan is applied without asking. Only a dry run shows it.
    Proceed(S, Plan),
    /// The context has to agree to the plan first.
    Confirm(S, Plan),
    /// Nothing is left to apply, and the outcome is known.
    Finished(Outcome<R>, Plan),
}

impl<S, R> Planned<S, R> {
    /// The cluster is already as the request wants it.
    pub fn unchanged(outcome: Outcome<R>) -> Self {
        let plan = Plan::with(outcome.text.clone(), ["nothing has to be done"]);
        Self::Finished(outcome, plan)
    }
}

/// The least key that may run an operation. Which images it may run it on is checked when it plans. Both only spare a caller the
/// question and the work: it is the nodes that refuse.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequiredRole {
    /// An administrator's.
    Administrator,
    /// A user's that is not read-only.
    User,
    /// A user's or a client's that is not read-only.
    Client,
    /// Any user's.
    Reader,
    /// Any user's or client's.
    ClientReader,
    /// A monitor's too, as it may only show something.
    Anyone,
}

impl RequiredRole {
    /// Why a key with these rights may not run the operation.
    fn objection(self, rights: &Rights) -> Option<&'static str> {
        match (self, rights.role) {
            (_, KeyRole::Admin) | (Self::Anyone, _) => None,
            (Self::Administrator, _) => Some("it takes an administrator's key"),
            (_, KeyRole::Monitor) => Some("it is a monitor's"),
            (_, KeyRole::Backup) => Some("it is a backup job's"),
            (Self::Reader | Self::ClientReader, KeyRole::User) | (Self::ClientReader, KeyRole::Client) => {
                None
            }
            (Self::User | Self::Reader, KeyRole::Client) => Some(meta::rights::CLIENT_DENIED),
            (Self::User | Self::Client, _) => rights.read_only.then_some("it is read-only"),
        }
    }

    pub fn allows(self, rights: &Rights) -> bool {
        self.objection(rights).is_none()
    }

    /// Refuses a caller whose key has a lesser role.
    pub fn check(self, cluster: &mut Cluster) -> Result<(), Error> {
        match self.objection(&cluster.rights()?) {
            Some(why) => Err(AdminError::Denied(format!("do that: {why}")).into()),
            None => Ok(()),
        }
    }
}

/// Refuses a request unless something holds of it.
pub fn require(holds: bool, what: &str, why: &str) -> Result<(), Error> {
    if holds { Ok(()) } else { Err(Error::refused(what, why)) }
}

/// Makes a dry run refuse what this edit would. A real run saves the round trip, as its transaction makes the same checks.
pub fn validate_in_dry_run(cluster: &mut Cluster, context: &dyn Context, edit: &Edit) -> Result<(), Error> {
    if context.is_dry_run() {
        cluster.dry_run::<IgnoredAny>(edit.clone())?;
    }
    Ok(())
}

/// What an operation has done.
pub struct Outcome<R> {
    /// For programs.
    pub reply: R,
    /// For a person; it may be empty.
    pub text: String,
    /// What else a person should know.
    pub notes: Vec<String>,
}

impl<R> Outcome<R> {
    pub fn new(reply: R, text: impl Into<String>) -> Self {
        Self { reply, text: text.into(), notes: Vec::new() }
    }
}

/// The reply that is only a sentence.
#[derive(Serialize, JsonSchema)]
pub struct Done {
    /// The sentence.
    pub done: String,
}

/// The outcome that is only this sentence.
pub fn done(done: String) -> Result<Outcome<Done>, Error> {
    Ok(Outcome::new(Done { done: done.clone() }, done))
}

/// The reply to a removal.
#[derive(Serialize, JsonSchema)]
pub struct Removal {
    /// What was removed.
    pub done: String,
    /// The snapshots that stay for their clones.
    pub hidden: Vec<SnapshotDetails>,
}

/// The outcome of a removal, which says what stays.
pub fn removed(done: String, hidden: Vec<SnapshotDetails>) -> Result<Outcome<Removal>, Error> {
    let mut text = done.clone();
    for snapshot in &hidden {
        text += &format!("\n{}", snapshot.retention_note());
    }
    Ok(Outcome::new(Removal { done, hidden }, text))
}

/// The outcome that replies with an image as it is now.
pub fn image_outcome(
    cluster: &mut Cluster,
    image: ImageId,
    text: String,
) -> Result<Outcome<ImageDetails>, Error> {
    Ok(Outcome::new(ImageDetails::read(cluster, image)?, text))
}
