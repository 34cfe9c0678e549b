//! The API's state, and how its work gets to worker threads. All of the state belongs to the thread that serves HTTP.

use crate::answer::ApiError;
use crate::answers::{ReadCache, ReadOutput};
use crate::outage::OutageProbe;
use crate::sessions::Digest;
use crate::shared_requests::SharedRequest;
use crate::shared_sessions::SharedSessions;
use crate::status::{StatusMemory, StatusReader};
use crate::tasks::{Idempotency, Task, TaskContext, TaskControl, TaskResult, Tasks};
use crate::viewer::{KeyView, MirrorScope, Viewer, connect_with_timeout, key_name};
use crate::workers::{PermitPools, acquire, semaphore, spawn_worker};
use admin_cluster::cluster::names::look_in_trash;
use admin_cluster::cluster::{Cluster, Contact};
use admin_cluster::context::Context;
use admin_cluster::{Error, Kind};
use admin_reports::rates::Sampler;
use drystone::KeySource;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::File;
use std::net::IpAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::spawn_local;
use tokio::time::{Instant, timeout};
use wire::access::{Key, KeyRole};

// How many operations and reads may run at a time.
const CHANGES_PER_KEY_MAX: usize = 16;
const CHANGES_MAX: usize = 32;
const READS_PER_KEY_MAX: usize = 8;
const READS_MAX: usize = 24;

/// How many accepted keys may have a viewer.
const VIEWERS_MAX: usize = 32;
/// How many new keys are checked at a time, and again how many that were accepted before.
const CHECKS_MAX: usize = 4;
/// How many keys are remembered as accepted. A cluster cannot have more.
const ACCEPTED_MAX: usize = 4096;
/// How long a viewer stays without a request.
const VIEWER_IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a read or a dry run may take.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// What an operation is to do on its thread.
pub(crate) type Work<T> = Box<dyn FnOnce(&mut Cluster, &dyn Context) -> Result<T, Error> + Send>;

/// What a read works with on its thread.
pub(crate) struct ReadContext<'a> {
    /// A client with the caller's key, which reads the metadata from the service's copy.
    pub cluster: &'a mut Cluster,
    pub status: StatusReader,
}

/// A change that is ready to be started as a task.
pub(crate) struct NewTask {
    /// The path of the change's route.
    pub operation: &'static str,
    pub idempotency: Option<Idempotency>,
    /// The address that the request came from, for the audit trail.
    pub peer: IpAddr,
    /// The task's end of the pipe from the request's body, or to the response's.
    pub pipe: Option<File>,
    pub work: Work<TaskResult>,
}

pub(crate) struct DryRunOutput<T> {
    pub result: T,
    pub notes: Vec<String>,
}

/// What is kept for a key while it is in use.
struct KeyState {
    viewer: Viewer,
    cache: ReadCache,
    status_memory: Arc<Mutex<StatusMemory>>,
    reads: Arc<Semaphore>,
    last_used: Cell<Instant>,
}

/// The sender of a request, whose key the cluster has just accepted.
pub(crate) struct Caller {
    pub key: Option<Key>,
    /// The key's digest, under which its sessions and tasks are kept.
    pub owner: Digest,
    pub view: KeyView,
    state: Rc<KeyState>,
}

impl Caller {
    pub fn role(&self) -> KeyRole {
        self.view.identity.rights.role
    }
}

pub(crate) struct Service {
    pub sessions: SharedSessions,
    pub tasks: RefCell<Tasks>,
    pub sampler: Sampler,
    outage: OutageProbe,
    /// How the service itself reaches the cluster. No request runs with its key.
    own: Contact,
    master_key_file: Option<PathBuf>,
    /// The addresses of nodes that were up recently. Those that the service was started with may be gone.
    live_nodes: RefCell<Option<String>>,
    active_keys: RefCell<BTreeMap<Digest, Rc<KeyState>>>,
    /// The role that each key had when it was last accepted.
    accepted_keys: RefCell<BTreeMap<Digest, KeyRole>>,
    /// New keys have permits of their own, so that a flood of wrong ones cannot lock out the accepted ones.
    new_key_checks: Arc<Semaphore>,
    accepted_key_checks: Arc<Semaphore>,
    reads: PermitPools,
    changes: PermitPools,
    changes_by_key: RefCell<BTreeMap<Digest, Arc<Semaphore>>>,
    /// When the last change ended. Nothing that was read before then is served again.
    last_change: Cell<Instant>,
}

/// The right to run one worker thread.
struct WorkerPermits {
    _of_key: OwnedSemaphorePermit,
    _of_service: OwnedSemaphorePermit,
}

/// Cancels work when nobody waits for it any more.
struct CancelOnDrop(Arc<TaskControl>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

async fn with_read_timeout<T>(work: impl Future<Output = Result<T, ApiError>>) -> Result<T, ApiError> {
    match timeout(READ_TIMEOUT, work).await {
        Ok(result) => result,
        Err(_) => {
            let message = format!("no answer came within {} s", READ_TIMEOUT.as_secs());
            Err(ApiError::new(Kind::Unreachable, message))
        }
    }
}

fn run_operation<T>(contact: &Contact, context: &TaskContext, work: Work<T>) -> Result<T, Error> {
    let mut cluster = contact.connect()?;
    context.control.attach(&mut cluster);

    // A failure up to the first reply of the cluster has changed nothing, so the request may be retried.
    cluster.id()?;
    context.control.mark_begun();

    work(&mut cluster, context).map_err(|error| look_in_trash(contact, error))
}

impl Service {
    pub fn new(own: &Contact, sampler: Sampler, master_key_file: Option<PathBuf>) -> Self {
        Self {
            sessions: SharedSessions::new(),
            tasks: RefCell::default(),
            sampler,
            outage: OutageProbe::default(),
            own: own.clone(),
            master_key_file,
            live_nodes: RefCell::default(),
            active_keys: RefCell::default(),
            accepted_keys: RefCell::default(),
            new_key_checks: semaphore(CHECKS_MAX),
            accepted_key_checks: semaphore(CHECKS_MAX),
            reads: PermitPools::new(READS_MAX),
            changes: PermitPools::new(CHANGES_MAX),
            changes_by_key: RefCell::default(),
            last_change: Cell::new(Instant::now()),
        }
    }

    fn contact(&self, key: Option<Key>, nodes: Option<String>) -> Contact {
        let cluster = nodes.or(self.own.cluster.clone());
        let key = match key {
            Some(key) => KeySource::key(key),
            None => KeySource::none(),
        };
        Contact { cluster, key, transport: self.own.transport, metrics_token: None }
    }

    /// For the service's own work.
    pub fn own_contact(&self) -> Contact {
        Contact { cluster: Some(self.known_nodes()), ..self.own.clone() }
    }

    fn contact_of(&self, caller: &Caller) -> Contact {
        self.contact(caller.key, caller.view.live_nodes())
    }

    /// The addresses that the service was started with, and those of the nodes that were up recently.
    fn known_nodes(&self) -> String {
        let mut nodes = Vec::new();
        nodes.extend(self.own.cluster.clone());
        nodes.extend(self.live_nodes.borrow().clone());
        nodes.join(",")
    }

    fn active_key(&self, owner: Digest) -> Option<Rc<KeyState>> {
        self.active_keys.borrow().get(&owner).filter(|state| !state.viewer.has_ended()).cloned()
    }

    /// Returns the key's state, and starts a viewer for it if none runs.
    async fn activate_key(&self, key: Option<Key>, owner: Digest) -> Result<Rc<KeyState>, ApiError> {
        if let Some(state) = self.active_key(owner) {
            return Ok(state);
        }

        let was_accepted = self.accepted_keys.borrow().contains_key(&owner);
        let checks = if was_accepted { &self.accepted_key_checks } else { &self.new_key_checks };
        let permit = acquire(checks, "keys to check").await?;

        // Another request may have started a viewer while this one waited.
        if let Some(state) = self.active_key(owner) {
            return Ok(state);
        }

        let contact = self.contact(key, Some(self.known_nodes()));
        let state = Rc::new(KeyState {
            viewer: Viewer::start(contact, key, permit)?,
            cache: ReadCache::default(),
            status_memory: Arc::default(),
            reads: semaphore(READS_PER_KEY_MAX),
            last_used: Cell::new(Instant::now()),
        });
        self.active_keys.borrow_mut().insert(owner, state.clone());
        Ok(state)
    }

    /// Has the cluster check a key. A key that it refuses loses all its sessions.
    pub async fn authenticate(&self, key: Option<Key>, scope: MirrorScope) -> Result<Caller, ApiError> {
        let owner = Digest::of_key(key);
        let state = self.activate_key(key, owner).await?;
        state.last_used.set(Instant::now());

        let view = match state.viewer.view(self.last_change.get(), scope).await {
            Ok(view) => view,
            Err(error) => {
                if error.is_unauthorized() {
                    self.sessions.local().revoke_all_of(owner);
                    self.accepted_keys.borrow_mut().remove(&owner);
                }
                return Err(error);
            }
        };

        self.live_nodes.replace(view.live_nodes());
        self.remember_accepted(owner, view.identity.rights.role);
        self.evict_surplus_viewer();
        Ok(Caller { key, owner, view, state })
    }

    /// Adds the state of the nodes to the error of an unreachable cluster, if the key may see the status.
    pub async fn explain_outage(&self, key: Option<Key>, mut error: ApiError) -> ApiError {
        if error.error.kind == Kind::Unreachable && matches!(self.is_operator(key).await, Ok(true)) {
            error.findings = self.outage.findings(self.sampler.sightings(), self.own.clone()).await;
        }
        error
    }

    /// Whether a key is an administrator's or a monitor's, as far as that can be told without a quorum.
    async fn is_operator(&self, key: Option<Key>) -> Result<bool, ApiError> {
        if let Some(role) = self.accepted_keys.borrow().get(&Digest::of_key(key)) {
            return Ok(!role.is_tenant());
        }
        let Some(key) = key else { return Ok(false) };

        // A node lists its clients by itself, and only to such keys.
        let permit = acquire(&self.new_key_checks, "keys to check").await?;
        let contact = self.contact(Some(key), Some(self.known_nodes()));
        spawn_worker(permit, move || Ok(key_name(&mut connect_with_timeout(&contact)?, key)?.is_some())).await
    }

    fn remember_accepted(&self, owner: Digest, role: KeyRole) {
        let mut accepted = self.accepted_keys.borrow_mut();
        if accepted.len() >= ACCEPTED_MAX {
            accepted.pop_first();
        }
        accepted.insert(owner, role);
    }

    /// Evicts the least recently used viewer if there are too many. Keys that have not been accepted do not count, so wrong
    /// keys cannot displace good ones.
    fn evict_surplus_viewer(&self) {
        let accepted = self.accepted_keys.borrow();
        let mut active = self.active_keys.borrow_mut();

        let candidates = active.iter().filter(|(owner, _)| accepted.contains_key(owner));
        if candidates.clone().count() <= VIEWERS_MAX {
            return;
        }
        if let Some((&owner, _)) = candidates.min_by_key(|(_, state)| state.last_used.get()) {
            active.remove(&owner);
        }
    }

    /// Serves a read from the caller's cache, or else runs it and caches its result for `ttl`.
    pub async fn read(
        &self,
        caller: &Caller,
        cache_key: String,
        ttl: Duration,
        read: impl FnOnce(&mut ReadContext<'_>) -> Result<ReadOutput, Error> + Send + 'static,
    ) -> Result<Rc<ReadOutput>, ApiError> {
        let uncached = self.read_uncached(caller, read);
        let cached =
            caller.state.cache.get_or_read(cache_key, ttl, &caller.view, self.last_change.get(), uncached);
        with_read_timeout(cached).await
    }

    async fn read_uncached(
        &self,
        caller: &Caller,
        read: impl FnOnce(&mut ReadContext<'_>) -> Result<ReadOutput, Error> + Send + 'static,
    ) -> Result<ReadOutput, ApiError> {
        let permits = WorkerPermits {
            _of_key: acquire(&caller.state.reads, "reads of this key").await?,
            _of_service: acquire(self.reads.of(caller.role()), "reads").await?,
        };

        let contact = self.contact_of(caller);
        let view = caller.view.clone();
        let status = StatusReader {
            memory: caller.state.status_memory.clone(),
            sightings: self.sampler.sightings(),
            metrics_token: self.own.metrics_token.clone(),
        };
        let control = Arc::new(TaskControl::default());
        let _cancel_on_drop = CancelOnDrop(control.clone());

        let work = move || {
            // The viewer has just reached the cluster. A new connection may yet meet a node that hangs, and needs time to leave it.
            let mut cluster = contact.connect()?;
            cluster.read_from(view.mirror, view.identity.rights);
            control.attach(&mut cluster);

            let mut context = ReadContext { cluster: &mut cluster, status };
            read(&mut context).map_err(|error| look_in_trash(&contact, error))
        };
        spawn_worker(permits, work).await
    }

    async fn acquire_change_permits(&self, caller: &Caller) -> Result<WorkerPermits, ApiError> {
        let changes_of_key = self
            .changes_by_key
            .borrow_mut()
            .entry(caller.owner)
            .or_insert_with(|| semaphore(CHANGES_PER_KEY_MAX))
            .clone();

        Ok(WorkerPermits {
            _of_key: acquire(&changes_of_key, "operations of this key").await?,
            _of_service: acquire(self.changes.of(caller.role()), "operations").await?,
        })
    }

    pub async fn dry_run<T: Send + 'static>(
        &self,
        caller: &Caller,
        work: Work<T>,
    ) -> Result<DryRunOutput<T>, ApiError> {
        let permits = self.acquire_change_permits(caller).await?;
        let contact = self.contact_of(caller);
        let control = Arc::new(TaskControl::default());
        let _cancel_on_drop = CancelOnDrop(control.clone());

        let context =
            TaskContext::dry_run(control.clone()).with_master_key_file(self.master_key_file.clone());
        let worker = spawn_worker(permits, move || run_operation(&contact, &context, work));
        let result = with_read_timeout(worker).await?;
        Ok(DryRunOutput { result, notes: control.notes() })
    }

    /// The earlier task that a request is a retry of.
    fn find_original(
        &self,
        caller: &Caller,
        idempotency: Option<Idempotency>,
    ) -> Result<Option<Rc<Task>>, ApiError> {
        let Some(idempotency) = idempotency else { return Ok(None) };

        match self.tasks.borrow().find_original(caller.owner, idempotency)? {
            Some(task) if !task.is_visible_to(&caller.view.identity.rights) => {
                Err(Idempotency::rights_changed())
            }
            task => Ok(task),
        }
    }

    /// Starts a change. If the request is a retry, it returns the original task instead.
    pub async fn start_task(
        self: &Rc<Self>,
        caller: &Caller,
        new_task: NewTask,
    ) -> Result<Rc<Task>, ApiError> {
        let NewTask { operation, idempotency, peer, pipe, work } = new_task;
        if let Some(task) = self.find_original(caller, idempotency)? {
            return Ok(task);
        }

        let permits = self.acquire_change_permits(caller).await?;
        // The original request may have been waiting for permits too.
        if let Some(task) = self.find_original(caller, idempotency)? {
            return Ok(task);
        }

        let task = Task::new(operation, caller.view.identity.rights.clone(), idempotency)?;
        let contact = self.contact_of(caller);
        self.tasks.borrow_mut().add(caller.owner, task.clone());

        let work: Work<TaskResult> = Box::new(move |cluster, context| {
            cluster.set_caller(Some(peer));
            work(cluster, context)
        });
        let context = TaskContext::change(task.control.clone(), pipe)
            .with_master_key_file(self.master_key_file.clone());
        let shared = idempotency.filter(|_| SharedRequest::is_needed_for(operation)).map(|idempotency| {
            SharedRequest {
                own: self.own_contact(),
                owner: caller.owner,
                rights: caller.view.identity.rights.clone(),
                idempotency,
                task: task.id.clone(),
            }
        });
        let worker = spawn_worker(permits, move || {
            let run = || run_operation(&contact, &context, work);
            match shared {
                Some(shared) => shared.run_once(&context, run),
                None => run().map(Ok),
            }
        });
        let service = self.clone();
        let running_task = task.clone();
        spawn_local(async move {
            let outcome = worker.await.and_then(|outcome| outcome);
            service.last_change.set(Instant::now());
            running_task.finish(outcome);
        });
        Ok(task)
    }

    /// Forgets what has expired, or is not used any more.
    pub fn sweep(&self) {
        self.sessions.local().sweep(Instant::now());
        self.tasks.borrow_mut().sweep();

        // Every permit and every waiter holds a reference to its semaphore.
        self.changes_by_key.borrow_mut().retain(|_, semaphore| Arc::strong_count(semaphore) > 1);

        self.active_keys.borrow_mut().retain(|_, state| {
            state.cache.sweep();

            let has_requests = Rc::strong_count(state) > 1;
            let is_recent = state.last_used.get().elapsed() < VIEWER_IDLE_TIMEOUT;
            !state.viewer.has_ended() && (is_recent || has_requests)
        });
    }
}
