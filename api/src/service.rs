//! What the API keeps, and how its work gets to threads. All of it belongs to the thread that answers HTTP.

use crate::answer::Refusal;
use crate::answers::{Answers, Found};
use crate::sessions::{Digest, Sessions};
use crate::tasks::{Did, Repeat, Requested, Running, Task, Tasks};
use crate::viewer::{Sight, Viewer, impatient};
use admin::cluster::names::look_in_trash;
use admin::cluster::{Cluster, Contact};
use admin::context::Context;
use admin::health::Lately;
use admin::rates::Sampler;
use admin::{Error, Kind};
use drystone::KeySource;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::spawn_local;
use tokio::time::{Instant, timeout};
use wire::access::Key;

/// Operations that run: of one key, and of all.
const CHANGES_MAX: (usize, usize) = (16, 32);
/// The same of reads.
const READS_MAX: (usize, usize) = (8, 24);
/// Keys that have a viewer.
const VIEWERS_MAX: usize = 32;
/// Keys that are being checked at a time: as many that were never accepted, and as many that were.
const CHECKS_MAX: usize = 4;
/// Keys that are remembered as accepted: all that a cluster can have.
const ACCEPTED_MAX: usize = 4096;
/// How long a viewer stays without a request.
const VIEWER_IDLE: Duration = Duration::from_secs(20);
/// How long work waits for its turn.
const TURN_LIMIT: Duration = Duration::from_secs(5);
/// How long a read or a dry run may take.
const READ_LIMIT: Duration = Duration::from_secs(30);

/// What an operation is to do on its thread.
pub(crate) type Work<T> = Box<dyn FnOnce(&mut Cluster, &dyn Context) -> Result<T, Error> + Send>;

/// What a read has.
pub(crate) struct Reading<'a> {
    /// A client with the caller's key, which reads the metadata from the service's copy.
    pub cluster: &'a mut Cluster,
    /// What earlier reads of the status have seen.
    pub lately: &'a Mutex<Lately>,
}

/// What is kept for a key while it is in use.
struct InUse {
    viewer: Viewer,
    answers: Answers,
    lately: Arc<Mutex<Lately>>,
    reads: Arc<Semaphore>,
    used: Cell<Instant>,
}

/// Somebody whom the cluster has just accepted.
pub(crate) struct Caller {
    pub key: Option<Key>,
    pub owner: Digest,
    pub sight: Sight,
    own: Rc<InUse>,
}

/// See the module.
pub(crate) struct Service {
    pub sessions: RefCell<Sessions>,
    pub tasks: RefCell<Tasks>,
    pub sampler: Sampler,
    /// Without a key.
    contact: Contact,
    /// Nodes that were up lately: those that the service was started with may be gone.
    contacts: RefCell<Option<String>>,
    in_use: RefCell<BTreeMap<Digest, Rc<InUse>>>,
    accepted: RefCell<BTreeSet<Digest>>,
    /// For keys that are not among those, and for keys that are.
    checks: [Arc<Semaphore>; 2],
    reads: Arc<Semaphore>,
    changes: Arc<Semaphore>,
    changes_by_key: RefCell<BTreeMap<Digest, Arc<Semaphore>>>,
    /// When the last change has ended.
    changed: Cell<Instant>,
}

fn bound(most: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(most))
}

async fn turn(bound: &Arc<Semaphore>, of: &str) -> Result<OwnedSemaphorePermit, Refusal> {
    let permit = timeout(TURN_LIMIT, bound.clone().acquire_owned()).await;
    permit.ok().and_then(Result::ok).ok_or_else(|| Refusal::crowded(of))
}

/// Starts a thread, which keeps its turns until it ends.
fn beside<T: Send + 'static>(
    turns: [OwnedSemaphorePermit; 2],
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> impl Future<Output = Result<T, Refusal>> {
    let (tell, told) = oneshot::channel();
    let started = support_os::process::thread("api-work", move || {
        let result = work().map_err(Refusal::from);
        drop(turns);
        drop(tell.send(result));
    });
    async move {
        started.map_err(admin::Error::from)?;
        told.await.unwrap_or_else(|_| Err(Refusal::broken()))
    }
}

/// Cuts work off when nobody waits for it any more.
#[derive(Default)]
struct Awaited(Arc<Running>);

impl Drop for Awaited {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

async fn in_time<T>(work: impl Future<Output = Result<T, Refusal>>) -> Result<T, Refusal> {
    timeout(READ_LIMIT, work).await.unwrap_or_else(|_| {
        Err(Refusal::new(Kind::Unreachable, format!("no answer came within {} s", READ_LIMIT.as_secs())))
    })
}

fn perform<T>(contact: &Contact, context: &Requested, work: Work<T>) -> Result<T, Error> {
    let mut cluster = contact.connect()?;
    context.running.cuts(&mut cluster);
    cluster.id()?;
    context.running.begin();
    work(&mut cluster, context).map_err(|error| look_in_trash(contact, error))
}

impl Service {
    /// `own` is how the service itself reaches the cluster. No request gets its key or its token.
    pub fn new(own: &Contact, sampler: Sampler) -> Self {
        let (sessions, tasks, contacts, in_use, accepted, changes_by_key) = Default::default();
        Self {
            sessions,
            tasks,
            sampler,
            contact: Contact { key: KeySource::none(), metrics_token: None, ..own.clone() },
            contacts,
            in_use,
            accepted,
            checks: [CHECKS_MAX; 2].map(bound),
            reads: bound(READS_MAX.1),
            changes: bound(CHANGES_MAX.1),
            changes_by_key,
            changed: Cell::new(Instant::now()),
        }
    }

    fn contact(&self, key: Option<Key>, nodes: Option<String>) -> Contact {
        let cluster = nodes.or(self.contact.cluster.clone());
        Contact { cluster, key: key.map_or_else(KeySource::none, KeySource::key), ..self.contact.clone() }
    }

    fn contact_of(&self, caller: &Caller) -> Contact {
        self.contact(caller.key, caller.sight.contacts())
    }

    fn find(&self, owner: Digest) -> Option<Rc<InUse>> {
        self.in_use.borrow().get(&owner).filter(|own| !own.viewer.has_ended()).cloned()
    }

    async fn in_use(&self, key: Option<Key>, owner: Digest) -> Result<Rc<InUse>, Refusal> {
        if let Some(own) = self.find(owner) {
            return Ok(own);
        }
        let was_accepted = self.accepted.borrow().contains(&owner);
        let admission = turn(&self.checks[usize::from(was_accepted)], "keys to check").await?;
        if let Some(own) = self.find(owner) {
            return Ok(own);
        }
        let nodes = [self.contact.cluster.clone(), self.contacts.borrow().clone()].into_iter().flatten();
        let viewer = Viewer::start(self.contact(key, Some(Vec::from_iter(nodes).join(","))), key, admission)?;
        let (answers, lately) = Default::default();
        let own = Rc::new(InUse {
            viewer,
            answers,
            lately,
            reads: bound(READS_MAX.0),
            used: Instant::now().into(),
        });
        self.in_use.borrow_mut().insert(owner, own.clone());
        Ok(own)
    }

    /// Has the cluster check a key. With `reads` the caller's mirror has all that it sees.
    pub async fn caller(&self, key: Option<Key>, reads: bool) -> Result<Caller, Refusal> {
        let owner = Digest::of_key(key);
        let own = self.in_use(key, owner).await?;
        own.used.set(Instant::now());
        let sight = own.viewer.sight(self.changed.get(), reads).await.inspect_err(|refusal| {
            if refusal.is_unknown() {
                self.sessions.borrow_mut().end_all_of(owner);
                self.accepted.borrow_mut().remove(&owner);
            }
        })?;
        self.contacts.replace(sight.contacts());
        let (mut accepted, mut in_use) = (self.accepted.borrow_mut(), self.in_use.borrow_mut());
        if accepted.len() >= ACCEPTED_MAX {
            accepted.pop_first();
        }
        accepted.insert(owner);
        let known = Vec::from_iter(
            in_use.iter().filter(|(key, _)| accepted.contains(key)).map(|(key, own)| (own.used.get(), *key)),
        );
        if let Some((_, idlest)) = known.iter().min().filter(|_| known.len() > VIEWERS_MAX) {
            in_use.remove(idlest);
        }
        Ok(Caller { key, owner, sight, own })
    }

    /// The answer to a read, which is shared for `lasts`.
    pub async fn read(
        &self,
        caller: &Caller,
        (question, lasts): (String, Duration),
        read: impl FnOnce(&mut Reading<'_>) -> Result<Found, Error> + Send + 'static,
    ) -> Result<Rc<Found>, Refusal> {
        let own = &caller.own;
        let reading = async {
            let turns = [turn(&own.reads, "reads of this key").await?, turn(&self.reads, "reads").await?];
            let (contact, awaited) = (self.contact_of(caller), Awaited::default());
            let (sight, lately, running) = (caller.sight.clone(), own.lately.clone(), awaited.0.clone());
            let work = move || {
                let cluster = &mut impatient(&contact)?;
                cluster.read_from(sight.mirror, sight.who.rights);
                running.cuts(cluster);
                read(&mut Reading { cluster, lately: &lately })
                    .map_err(|error| look_in_trash(&contact, error))
            };
            beside(turns, work).await
        };
        in_time(own.answers.get(question, lasts, (&caller.sight, self.changed.get()), reading)).await
    }

    async fn turns_to_change(&self, caller: &Caller) -> Result<[OwnedSemaphorePermit; 2], Refusal> {
        let own = self
            .changes_by_key
            .borrow_mut()
            .entry(caller.owner)
            .or_insert_with(|| bound(CHANGES_MAX.0))
            .clone();
        Ok([turn(&own, "operations of this key").await?, turn(&self.changes, "operations").await?])
    }

    /// What a dry run finds, and its notes.
    pub async fn dry_run<T: Send + 'static>(
        &self,
        caller: &Caller,
        work: Work<T>,
    ) -> Result<(T, Vec<String>), Refusal> {
        let (turns, contact, awaited) =
            (self.turns_to_change(caller).await?, self.contact_of(caller), Awaited::default());
        let context = Requested { running: awaited.0.clone(), is_dry_run: true, pipe: None };
        let found = in_time(beside(turns, move || perform(&contact, &context, work))).await?;
        Ok((found, awaited.0.notes()))
    }

    /// Starts a change, unless it repeats one.
    pub async fn start(
        self: &Rc<Self>,
        caller: &Caller,
        (operation, repeat): (&'static str, Option<Repeat>),
        pipe: Option<File>,
        work: Work<Did>,
    ) -> Result<Rc<Task>, Refusal> {
        let rights = &caller.sight.who.rights;
        let repeated = || match self.tasks.borrow().repeated(caller.owner, repeat)? {
            Some(task) if !task.is_shown_to(rights) => {
                Err(Refusal::new(Kind::Denied, "this request was made before, when the key had other rights"))
            }
            task => Ok(task),
        };
        if let Some(task) = repeated()? {
            return Ok(task);
        }
        let turns = self.turns_to_change(caller).await?;
        if let Some(task) = repeated()? {
            return Ok(task);
        }
        let (task, contact) = (Task::new(operation, rights.clone(), repeat)?, self.contact_of(caller));
        self.tasks.borrow_mut().add(caller.owner, task.clone());
        let context = Requested { running: task.running.clone(), is_dry_run: false, pipe };
        let (end, service, own) =
            (beside(turns, move || perform(&contact, &context, work)), self.clone(), task.clone());
        spawn_local(async move {
            let end = end.await;
            service.changed.set(Instant::now());
            own.finish(end);
        });
        Ok(task)
    }

    /// Forgets what has expired, or is not used any more.
    pub fn sweep(&self) {
        self.sessions.borrow_mut().sweep(Instant::now());
        self.tasks.borrow_mut().sweep();
        self.changes_by_key.borrow_mut().retain(|_, bound| Arc::strong_count(bound) > 1);
        self.in_use.borrow_mut().retain(|_, own| {
            own.answers.sweep();
            !own.viewer.has_ended() && (own.used.get().elapsed() < VIEWER_IDLE || Rc::strong_count(own) > 1)
        });
    }
}
