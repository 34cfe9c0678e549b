//! The operations that change a cluster, each a request with its reply.
//!
//! An operation first *plans*: it finds what the request names, refuses what cannot be, and says what would follow. The caller's
//! context agrees to that, or not. Then it *applies* the plan to the very things that it has found. [`Request::run`], or `run` of one
//! request, is the only way in, so the rules hold for every caller. What the metadata can tell is checked in the transaction; who has an image open is
//! asked of the nodes.

pub mod clone;
mod cost;
pub mod disk;
pub mod export;
pub mod files;
mod foresight;
pub mod image;
pub mod import;
pub mod join;
pub mod key;
pub mod layout;
pub mod leader;
pub mod node;
pub mod pool;
pub mod raw;
pub mod relocate;
pub mod repair;
pub mod resize;
pub mod scrub;
pub mod secure;
pub mod send;
pub mod settings;
pub mod snapshot;
pub mod split;
pub mod stores;
pub mod trash;
pub mod voters;

use crate::Error;
use crate::cluster::Cluster;
use crate::context::Context;
use crate::data::transfer::Moved;
use crate::family::{Period, ShownImage, ShownSnapshot};
use crate::files::{ShownFs, ShownStore};
use crate::plan::Plan;
use meta::txn::AdminError;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use wire::ImageId;
use wire::access::KeyRole;

macro_rules! operations {
    ($($name:ident($request:ty) -> $reply:ty $(, $need:ident)?;)* => $($at_leader:ident;)*) => {
        /// Which operation it is.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Name {
            $($name,)*
            $($at_leader,)*
        }

        impl Name {
            /// All of them.
            pub const ALL: &[Self] = &[$(Self::$name,)* $(Self::$at_leader,)*];

            /// The least key that may run it.
            pub fn need(self) -> RequiredRole {
                match self {
                    $(Self::$name => [$(RequiredRole::$need,)? RequiredRole::Administrator][0],)*
                    $(Self::$at_leader => RequiredRole::User,)*
                }
            }
        }

        /// Any operation.
        #[derive(Debug)]
        pub enum Request {
            $($name($request),)*
            AtLeader(leader::Any),
        }

        /// Its reply, which serializes to the JSON that programs rely on.
        #[derive(Serialize)]
        #[serde(untagged)]
        pub enum Reply {
            $($name($reply),)*
            AtLeader(serde_json::Value),
        }

        $(impl From<$request> for Request {
            fn from(request: $request) -> Self {
                Self::$name(request)
            }
        }

        impl InList for $request {
            const NAME: Name = Name::$name;
            type Reply = $reply;
        }

        impl Replies for $request {
            type Reply = $reply;
        }

        impl $request {
            /// As [`Request::run`], with its own reply.
            pub fn run(&self, cluster: &mut Cluster, context: &dyn Context) -> Result<Option<Outcome<$reply>>, Error> {
                Name::$name.need().check(cluster)?;
                run(self, cluster, context)
            }
        })*

        impl Request {
            /// Plans it, and applies it unless this is a dry run or the context does not agree.
            pub fn run(&self, cluster: &mut Cluster, context: &dyn Context) -> Result<Option<Outcome<Reply>>, Error> {
                match self {
                    $(Self::$name(request) => Ok(request.run(cluster, context)?.map(|outcome| outcome.map(Reply::$name))),)*
                    Self::AtLeader(request) => request.run(cluster, context),
                }
            }
        }
    };
}

// Each takes an administrator's key, unless it names another `RequiredRole`.
operations! {
    CreatePool(pool::Create) -> pool::Listed;
    ChangePool(pool::Change) -> pool::Listed;
    SplitPool(split::Split) -> split::Grown;
    RemovePool(pool::Remove) -> Done;
    CreateImage(image::Create) -> ShownImage, User;
    RenameImage(image::Rename) -> ShownImage, User;
    LabelImage(image::Label) -> BTreeMap<String, String>, Anyone;
    LimitImage(image::Limit) -> Done;
    AdmitHost(image::Admit) -> Done, User;
    RemoveImage(image::Remove) -> Removal, User;
    ResizeImage(resize::Resize) -> resize::Resized, User;
    CloneImage(clone::Create) -> ShownImage, User;
    CopyImage(clone::Duplicate) -> ShownImage, User;
    MoveImage(relocate::MoveImage) -> ShownImage, User;
    AbortMove(relocate::AbortMove) -> Done, User;
    Flatten(clone::Flatten) -> ShownImage, User;
    CancelFlatten(clone::CancelFlatten) -> ShownImage, User;
    Import(import::Import) -> Moved, User;
    AbortImport(import::Abort) -> Done, User;
    Export(export::Export) -> export::Exported, Reader;
    SendImage(send::SendImage) -> crate::data::stream::replicate::Report, Reader;
    ForgetSends(send::ForgetSends) -> Done, User;
    CreateSnapshots(snapshot::Create) -> Vec<ShownSnapshot>, User;
    RemoveSnapshots(snapshot::Remove) -> Removal, Reader;
    RenameSnapshot(snapshot::Rename) -> ShownSnapshot, User;
    ProtectSnapshot(snapshot::Protect) -> ShownSnapshot, User;
    RollBack(snapshot::RollBack) -> ShownImage, User;
    Schedule(snapshot::Schedule) -> Vec<Period>, Anyone;
    MoveToTrash(trash::Move) -> ShownImage, User;
    RestoreFromTrash(trash::Restore) -> ShownImage, User;
    PurgeTrash(trash::Purge) -> Removal, User;
    CreateFileSystem(files::Create) -> ShownFs, User;
    LimitFileSystem(files::Limit) -> ShownFs, User;
    StopFileSystem(files::Stop) -> ShownFs, User;
    StartFileSystem(files::Start) -> ShownFs, User;
    AddExports(files::AddExports) -> ShownFs, User;
    RemoveExports(files::RemoveExports) -> ShownFs, User;
    SetServiceAddress(files::SetAddress) -> Done;
    CreateStore(stores::Create) -> ShownStore, User;
    ChangeStore(stores::Change) -> ShownStore, User;
    StopStore(stores::Stop) -> ShownStore, User;
    StartStore(stores::Start) -> ShownStore, User;
    DrainNode(node::Drain) -> Done;
    UndrainNode(node::Undrain) -> Done;
    RemoveNode(node::Remove) -> Done;
    SetNodes(layout::SetNodes) -> layout::Changed;
    SetDisks(layout::SetDisks) -> layout::Changed;
    DrainDomain(layout::DrainDomain) -> layout::Changed;
    UndrainDomain(layout::UndrainDomain) -> layout::Changed;
    ChangeVoters(voters::Change) -> Done;
    CancelVoters(voters::Cancel) -> Done;
    IssueToken(join::IssueToken) -> join::Invitation;
    AdmitNode(join::Admit) -> join::Admitted;
    CreateClientKey(key::Create) -> key::Made;
    ChangeClientKey(key::Change) -> key::Made;
    FinishClientKey(key::Finish) -> Done;
    SetClientKey(key::Set) -> Done;
    RemoveClientKey(key::Remove) -> Done;
    Secure(secure::Secure) -> secure::Secured;
    SetPolicy(secure::SetPolicy) -> secure::Secured;
    ChangeSecret(secure::ChangeSecret) -> secure::Secured;
    AddDisk(disk::Add) -> Done;
    RetireDisk(disk::Retire) -> disk::Retired;
    Scrub(scrub::Scrub) -> BTreeMap<String, scrub::Scrubbed>;
    RepairPgs(scrub::Repair) -> Done;
    AcceptDisk(repair::AcceptDisk) -> Done;
    AcceptPg(repair::AcceptPg) -> Done;
    ConfirmRestore(repair::ConfirmRestore) -> Done;
    Set(settings::Set) -> Done;
    PutKey(raw::Put) -> raw::Written;
    DeleteKeys(raw::Delete) -> raw::Written;
    // A volume's leader carries these out, for a user's key. Their requests are in the crate `manage`: see `leader`.
    =>
    SetInnerQuota;
    BreakLocks;
    FreeSpace;
    CreateAccessKey;
    RemoveAccessKey;
    CreateBucket;
    ChangeBucket;
    RemoveBucket;
    Allow;
    Disallow;
}

/// The least key that may run an operation. Which images it may run it on is checked when it plans. Both only spare a caller the
/// question and the work: it is the nodes that refuse.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequiredRole {
    /// An administrator's.
    Administrator,
    /// A user's that is not read-only.
    User,
    /// Any user's.
    Reader,
    /// A monitor's too, as it may only show something.
    Anyone,
}

impl RequiredRole {
    /// Refuses a key that is less.
    pub fn check(self, cluster: &mut Cluster) -> Result<(), Error> {
        let rights = cluster.rights()?;
        let why = match (self, rights.role) {
            (_, KeyRole::Admin) | (Self::Anyone, _) | (Self::Reader, KeyRole::User) => return Ok(()),
            (Self::User, KeyRole::User) if !rights.read_only => return Ok(()),
            (Self::Administrator, _) => "it takes an administrator's key",
            (_, KeyRole::User) => "it is read-only",
            _ => "it is a monitor's",
        };
        Err(AdminError::Denied(format!("do that: {why}")).into())
    }
}

/// The request of an operation of the list.
pub trait InList: Into<Request> {
    /// Its place there.
    const NAME: Name;
    /// What it replies.
    type Reply: JsonSchema;
}

/// Refuses a request unless something holds of it.
pub fn require(holds: bool, what: &str, why: &str) -> Result<(), Error> {
    if holds { Ok(()) } else { Err(Error::refused(what, why)) }
}

trait Replies {
    type Reply;
}

trait Operation: Replies {
    /// What the plan has found.
    type Subject;

    /// Changes nothing.
    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> Planned<Self>;

    /// Refuses what is in use. It comes after the question, which may take long, and in a dry run, too.
    fn check(&self, _: &mut Cluster, _: &Self::Subject) -> Result<(), Error> {
        Ok(())
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, subject: Self::Subject) -> Applied<Self>;
}

type Planned<O> = Result<Next<<O as Operation>::Subject, <O as Replies>::Reply>, Error>;
type Applied<O> = Result<Outcome<<O as Replies>::Reply>, Error>;

/// What follows on planning.
enum Next<S, R> {
    Apply(S),
    /// The context has to agree first.
    Ask(S, Plan),
    /// There is nothing to do.
    Nothing(Outcome<R>),
}

fn run<O: Operation>(
    request: &O,
    cluster: &mut Cluster,
    context: &dyn Context,
) -> Result<Option<Outcome<O::Reply>>, Error> {
    let (subject, is_agreed) = match request.plan(cluster, context)? {
        Next::Apply(subject) => (subject, true),
        Next::Ask(subject, plan) => (subject, context.agrees(&plan)?),
        Next::Nothing(outcome) => return Ok(Some(outcome)),
    };
    request.check(cluster, &subject)?;
    if !is_agreed || context.is_dry_run() {
        return Ok(None);
    }
    request.apply(cluster, context, subject).map(Some)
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
    /// One without notes.
    pub fn new(reply: R, text: impl Into<String>) -> Self {
        Self { reply, text: text.into(), notes: Vec::new() }
    }

    fn map<T>(self, wrap: fn(R) -> T) -> Outcome<T> {
        Outcome { reply: wrap(self.reply), text: self.text, notes: self.notes }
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
    pub hidden: Vec<ShownSnapshot>,
}

fn removed(done: String, hidden: Vec<ShownSnapshot>) -> Result<Outcome<Removal>, Error> {
    let stays: String = hidden.iter().map(|snapshot| format!("\n{}", snapshot.stays())).collect();
    Ok(Outcome::new(Removal { done: done.clone(), hidden }, done + &stays))
}

/// The image as it is now.
fn shown(cluster: &mut Cluster, image: ImageId, text: String) -> Result<Outcome<ShownImage>, Error> {
    Ok(Outcome::new(ShownImage::one(cluster, image)?, text))
}
