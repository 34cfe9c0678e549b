//! Every change runs as a task, on a thread of its own. A task outlives its request, and remembers its result.

use crate::answer::ApiError;
use crate::sessions::Digest;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::{Bar, Context, ProgressEvent};
use admin_cluster::error::ErrorReport;
use admin_cluster::plan::Plan;
use admin_cluster::{Error, Kind};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use support_os::Stop;
use tokio::sync::watch;
use tokio::time::Instant;
use wire::access::{KeyRole, Rights};

/// How long a task is kept after its end.
pub(crate) const RETENTION: Duration = Duration::from_secs(3600);
const TASKS_PER_KEY_MAX: usize = 1024;
const TASKS_MAX: usize = 16_384;
/// How many of its latest notes a task keeps.
const NOTES_MAX: usize = 32;

/// The progress of a running task.
#[derive(Clone, Copy, Serialize, JsonSchema)]
struct TaskProgress {
    /// What the task is doing, such as `copying`.
    verb: &'static str,
    /// The unit of `done` and `total`: `bytes` or `pgs`.
    unit: &'static str,
    done: u64,
    total: Option<u64>,
}

#[derive(Default)]
struct TaskReport {
    progress: Option<TaskProgress>,
    notes: Vec<String>,
}

/// What a task's thread shares with those who watch it.
#[derive(Default)]
pub(crate) struct TaskControl {
    report: Mutex<TaskReport>,
    is_cancelled: Arc<AtomicBool>,
    /// When this is set, every wait of the task's client fails.
    is_aborted: Arc<AtomicBool>,
    /// Whether the work polls `is_cancelled` itself. It then needs its client to clean up, and is not aborted.
    is_cooperative: AtomicBool,
    has_begun: AtomicBool,
}

impl TaskControl {
    fn report(&self) -> MutexGuard<'_, TaskReport> {
        self.report.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add_note(&self, text: &str) {
        let notes = &mut self.report().notes;
        notes.extend(text.lines().map(str::to_owned));

        let surplus = notes.len().saturating_sub(NOTES_MAX);
        notes.drain(..surplus);
    }

    fn update_progress(&self, step: ProgressEvent<'_>) {
        if let ProgressEvent::Note(text) = step {
            self.add_note(text);
            return;
        }

        let mut report = self.report();
        let Some(progress) = &mut report.progress else { return };
        match step {
            ProgressEvent::Length(total) => progress.total = Some(total),
            ProgressEvent::Position(done) => progress.done = done,
            ProgressEvent::Restart => progress.done = 0,
            _ => report.progress = None,
        }
    }

    /// Records that the cluster has replied. From now on the work may have changed it.
    pub fn mark_begun(&self) {
        self.has_begun.store(true, SeqCst);
    }

    pub fn has_begun(&self) -> bool {
        self.has_begun.load(SeqCst)
    }

    pub fn notes(&self) -> Vec<String> {
        self.report().notes.clone()
    }

    /// Does to the work what Ctrl-C does to a command.
    pub fn cancel(&self) {
        self.is_cancelled.store(true, SeqCst);
        self.is_aborted.store(!self.is_cooperative.load(SeqCst), SeqCst);
    }

    /// Lets `cancel` end this client's waits.
    pub fn attach(&self, cluster: &mut Cluster) {
        cluster.set_cancel_flag(self.is_aborted.clone());
    }
}

/// The context of an operation that runs for a request.
pub(crate) struct TaskContext {
    pub control: Arc<TaskControl>,
    is_dry_run: bool,
    /// The pipe from the request's body, or to the response's.
    pipe: Option<File>,
    master_key_file: Option<PathBuf>,
}

impl TaskContext {
    /// Lets the work use the service's master keys.
    pub fn with_master_key_file(self, master_key_file: Option<PathBuf>) -> Self {
        Self { master_key_file, ..self }
    }

    pub fn change(control: Arc<TaskControl>, pipe: Option<File>) -> Self {
        Self { control, is_dry_run: false, pipe, master_key_file: None }
    }

    pub fn dry_run(control: Arc<TaskControl>) -> Self {
        Self { control, is_dry_run: true, pipe: None, master_key_file: None }
    }

    fn start_progress(&self, verb: &'static str, unit: &'static str, total: Option<u64>) -> Bar {
        let control = self.control.clone();
        control.report().progress = Some(TaskProgress { verb, unit, done: 0, total });
        Bar::new(move |step| control.update_progress(step))
    }
}

impl Context for TaskContext {
    fn master_key_file(&self) -> Option<&Path> {
        self.master_key_file.as_deref()
    }

    fn agrees(&self, plan: &Plan) -> Result<bool, Error> {
        for warning in &plan.warnings {
            self.note(warning);
        }
        Ok(!self.is_dry_run)
    }

    fn is_dry_run(&self) -> bool {
        self.is_dry_run
    }

    fn input(&self) -> io::Result<File> {
        self.pipe.as_ref().ok_or(ErrorKind::Unsupported)?.try_clone()
    }

    fn output(&self) -> io::Result<File> {
        self.input()
    }

    fn stop(&self) -> Result<Stop, Error> {
        self.control.is_cooperative.store(true, SeqCst);

        // The task may have been cancelled already.
        let stop = Stop::from_flag(self.control.is_cancelled.clone());
        stop.check()?;
        Ok(stop)
    }

    fn bar(&self, verb: &'static str, total_bytes: Option<u64>) -> Bar {
        self.start_progress(verb, "bytes", total_bytes)
    }

    fn pg_bar(&self, verb: &'static str, pgs: u64) -> Bar {
        self.start_progress(verb, "pgs", Some(pgs))
    }

    fn note(&self, text: &str) {
        self.control.add_note(text);
    }
}

/// The result of a successful operation, as JSON and as the text that its command prints.
#[derive(Serialize, Deserialize)]
pub(crate) struct TaskResult {
    pub result: Value,
    pub text: String,
}

pub(crate) type TaskOutcome = Rc<Result<TaskResult, ApiError>>;

/// What identifies a request as the retry of another.
#[derive(Clone, Copy)]
pub(crate) struct Idempotency {
    /// The digest of the header `Idempotency-Key`.
    pub key: Digest,
    /// The digest of the route and the fields.
    pub request: Digest,
}

impl Idempotency {
    pub fn reused() -> ApiError {
        ApiError::invalid("this Idempotency-Key was given to another request")
            .hint("draw a new one for each change")
    }

    pub fn rights_changed() -> ApiError {
        ApiError::new(Kind::Denied, "this request was made before, when the key had other rights")
    }
}

pub(crate) struct Task {
    pub id: String,
    pub control: Arc<TaskControl>,
    operation: &'static str,
    /// The rights that the caller's key had when the task began.
    rights: Rights,
    started_ms: u64,
    idempotency: Option<Idempotency>,
    outcome: watch::Sender<Option<TaskOutcome>>,
    ended_at: Cell<Option<Instant>>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum TaskState {
    Running,
    Done,
    Failed,
    Cancelled,
}

/// An operation that runs, or has ended.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Task")]
pub(crate) struct TaskStatus {
    id: String,
    /// The operation's route, such as `image/copy`.
    operation: &'static str,
    state: TaskState,
    /// When the task started, in milliseconds since 1970.
    started_ms: u64,
    progress: Option<TaskProgress>,
    /// Warnings and remarks for the user.
    notes: Vec<String>,
    /// What the command prints when it is done.
    text: Option<String>,
    /// The operation's response, when it is done.
    result: Option<Value>,
    /// Why the task has failed, if it has.
    error: Option<ErrorReport>,
}

impl Task {
    pub fn new(
        operation: &'static str,
        rights: Rights,
        idempotency: Option<Idempotency>,
    ) -> Result<Rc<Self>, Error> {
        Ok(Rc::new(Self {
            id: format!("{:016x}", support_os::random_u128()? as u64),
            control: Arc::default(),
            operation,
            rights,
            started_ms: support_os::deadline::wall_ms(),
            idempotency,
            outcome: watch::Sender::new(None),
            ended_at: Cell::new(None),
        }))
    }

    /// A task's result may hold secrets, which its key must not see once the key's rights have changed.
    pub fn is_visible_to(&self, rights: &Rights) -> bool {
        self.rights == *rights || rights.role == KeyRole::Admin
    }

    fn has_ended(&self) -> bool {
        self.ended_at.get().is_some()
    }

    /// A retry runs the operation again only if the task has failed as `busy`, or has not reached the cluster at all.
    fn may_run_again(&self) -> bool {
        let outcome = self.outcome.borrow();
        let Some(Err(refusal)) = outcome.as_deref() else { return false };

        match refusal.error.kind {
            Kind::Busy => true,
            Kind::Unreachable => !self.control.has_begun(),
            _ => false,
        }
    }

    pub fn finish(&self, outcome: Result<TaskResult, ApiError>) {
        self.ended_at.set(Some(Instant::now()));
        self.outcome.send_replace(Some(Rc::new(outcome)));
    }

    /// Cancels the task, unless it has ended.
    pub fn cancel(&self) {
        if !self.has_ended() {
            self.control.cancel();
        }
    }

    /// Waits until the task has ended.
    pub async fn wait(&self) -> TaskOutcome {
        let mut receiver = self.outcome.subscribe();
        match receiver.wait_for(Option::is_some).await.as_deref() {
            Ok(Some(outcome)) => outcome.clone(),
            // This cannot happen, since the task itself holds the sender.
            _ => Rc::new(Err(ApiError::internal())),
        }
    }

    pub fn status(&self) -> TaskStatus {
        let mut status = TaskStatus {
            id: self.id.clone(),
            operation: self.operation,
            state: TaskState::Running,
            started_ms: self.started_ms,
            progress: None,
            notes: self.control.notes(),
            text: None,
            result: None,
            error: None,
        };

        match self.outcome.borrow().as_deref() {
            None => status.progress = self.control.report().progress,
            Some(Ok(output)) => {
                status.state = TaskState::Done;
                status.text = Some(output.text.clone());
                status.result = Some(output.result.clone());
            }
            Some(Err(refusal)) if self.control.is_cancelled.load(SeqCst) => {
                let hint = "what was done so far stays, and what the cluster has taken on continues: see `drystone tasks`";
                let mut error = refusal.error.clone();
                error.hint.get_or_insert_with(|| hint.to_owned());

                status.state = TaskState::Cancelled;
                status.error = Some(error);
            }
            Some(Err(refusal)) => {
                status.state = TaskState::Failed;
                status.error = Some(refusal.error.clone());
            }
        }
        status
    }
}

#[derive(Default)]
pub(crate) struct Tasks {
    /// The tasks of each key, with the oldest first.
    by_owner: BTreeMap<Digest, Vec<Rc<Task>>>,
}

impl Tasks {
    pub fn owned_by(&self, owner: Digest) -> impl DoubleEndedIterator<Item = &Rc<Task>> {
        self.by_owner.get(&owner).into_iter().flatten()
    }

    /// The latest task with the same `Idempotency-Key`, unless its operation is to be run again.
    pub fn find_original(&self, owner: Digest, retry: Idempotency) -> Result<Option<Rc<Task>>, ApiError> {
        for task in self.owned_by(owner).rev() {
            let Some(original) = task.idempotency else { continue };
            if original.key != retry.key {
                continue;
            }

            if original.request != retry.request {
                return Err(Idempotency::reused());
            }
            return Ok(if task.may_run_again() { None } else { Some(task.clone()) });
        }
        Ok(None)
    }

    /// At a limit, the new task replaces the oldest one that has ended.
    pub fn add(&mut self, owner: Digest, task: Rc<Task>) {
        if let Some(tasks) = self.list_to_evict_from(owner)
            && let Some(oldest) = tasks.iter().position(|task| task.has_ended())
        {
            tasks.remove(oldest);
        }
        self.by_owner.entry(owner).or_default().push(task);
    }

    /// A key at its own limit gives up one of its tasks. At the total limit, the key that has most does.
    fn list_to_evict_from(&mut self, requester: Digest) -> Option<&mut Vec<Rc<Task>>> {
        if self.owned_by(requester).count() >= TASKS_PER_KEY_MAX {
            return self.by_owner.get_mut(&requester);
        }

        let total: usize = self.by_owner.values().map(Vec::len).sum();
        if total >= TASKS_MAX {
            return self.by_owner.values_mut().max_by_key(|tasks| tasks.len());
        }
        None
    }

    /// Forgets a task whose caller has its result, unless the request may be retried.
    pub fn forget_delivered(&mut self, owner: Digest, delivered: &Task) {
        if let Some(tasks) = self.by_owner.get_mut(&owner) {
            tasks.retain(|task| task.id != delivered.id || task.idempotency.is_some());
        }
    }

    pub fn running(&self) -> Vec<Rc<Task>> {
        self.by_owner.values().flatten().filter(|task| !task.has_ended()).cloned().collect()
    }

    pub fn sweep(&mut self) {
        for tasks in self.by_owner.values_mut() {
            tasks.retain(|task| task.ended_at.get().is_none_or(|ended_at| ended_at.elapsed() < RETENTION));
        }
        self.by_owner.retain(|_, tasks| !tasks.is_empty());
    }
}
