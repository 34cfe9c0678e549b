//! Every change runs as a task, on a thread of its own. A task outlives its request, and remembers its answer.

use crate::answer::Refusal;
use crate::sessions::Digest;
use admin::cluster::Cluster;
use admin::context::{Bar, Context, Step};
use admin::error::ShownError;
use admin::plan::Plan;
use admin::{Error, Kind};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use support_os::Stop;
use tokio::sync::watch;
use tokio::time::Instant;
use wire::access::{KeyRole, Rights};

/// How long a task is kept after its end.
const KEPT: Duration = Duration::from_secs(3600);
/// Tasks that are kept: of one key, and of all.
const KEPT_MAX: (usize, usize) = (1024, 16_384);
/// Notes of one task.
const NOTES_MAX: usize = 32;

/// How far a task is.
#[derive(Clone, Copy, Serialize, JsonSchema)]
#[schemars(rename = "TaskProgress")]
struct Progress {
    /// What it does, such as `copying`.
    verb: &'static str,
    /// `bytes` or `pgs`.
    unit: &'static str,
    done: u64,
    total: Option<u64>,
}

#[derive(Default)]
struct Said {
    progress: Option<Progress>,
    notes: Vec<String>,
}

/// What a task's thread shares with those who watch it.
#[derive(Default)]
pub(crate) struct Running {
    said: Mutex<Said>,
    is_cancelled: Arc<AtomicBool>,
    /// Fails the client's waits.
    is_cut: Arc<AtomicBool>,
    /// The work looks at `is_cancelled` by itself, and cleans up.
    is_orderly: AtomicBool,
    has_begun: AtomicBool,
}

impl Running {
    fn said(&self) -> MutexGuard<'_, Said> {
        self.said.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note(&self, text: &str) {
        let notes = &mut self.said().notes;
        notes.extend(text.lines().map(str::to_owned));
        notes.drain(..notes.len().saturating_sub(NOTES_MAX));
    }

    /// The cluster has answered: from now on the work may change it.
    pub fn begin(&self) {
        self.has_begun.store(true, SeqCst);
    }

    pub fn notes(&self) -> Vec<String> {
        self.said().notes.clone()
    }

    /// As Ctrl-C.
    pub fn cancel(&self) {
        self.is_cancelled.store(true, SeqCst);
        self.is_cut.store(!self.is_orderly.load(SeqCst), SeqCst);
    }

    /// Lets `cancel` end this client's waits.
    pub fn cuts(&self, cluster: &mut Cluster) {
        cluster.cut_off_by(self.is_cut.clone());
    }
}

/// The context of an operation that runs for a request.
pub(crate) struct Requested {
    pub running: Arc<Running>,
    pub is_dry_run: bool,
    /// The pipe from the request's body, or to the answer's.
    pub pipe: Option<File>,
}

impl Requested {
    fn progress(&self, verb: &'static str, unit: &'static str, total: Option<u64>) -> Bar {
        let running = self.running.clone();
        running.said().progress = Some(Progress { verb, unit, done: 0, total });
        Bar::new(move |step| {
            if let Step::Note(text) = step {
                return running.note(text);
            }
            match (step, &mut running.said().progress) {
                (Step::Length(total), Some(progress)) => progress.total = Some(total),
                (Step::Position(done), Some(progress)) => progress.done = done,
                (Step::Restart, Some(progress)) => progress.done = 0,
                (_, progress) => *progress = None,
            }
        })
    }
}

impl Context for Requested {
    fn agrees(&self, plan: &Plan) -> Result<bool, Error> {
        plan.warnings.iter().for_each(|warning| self.note(warning));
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
        self.running.is_orderly.store(true, SeqCst);
        let stop = Stop::by(self.running.is_cancelled.clone());
        Ok(stop.check().map(|()| stop)?)
    }

    fn bar(&self, verb: &'static str, total_bytes: Option<u64>) -> Bar {
        self.progress(verb, "bytes", total_bytes)
    }

    fn pg_bar(&self, verb: &'static str, pgs: u64) -> Bar {
        self.progress(verb, "pgs", Some(pgs))
    }

    fn note(&self, text: &str) {
        self.running.note(text);
    }
}

/// What an operation has done.
pub(crate) struct Did {
    pub result: Value,
    pub text: String,
}

/// How a task has ended.
pub(crate) type End = Rc<Result<Did, Refusal>>;

/// What makes a request the repetition of another.
#[derive(Clone, Copy)]
pub(crate) struct Repeat {
    /// Its `Idempotency-Key`.
    pub name: Digest,
    /// Its route and fields.
    pub request: Digest,
}

/// See the module.
pub(crate) struct Task {
    pub id: String,
    pub running: Arc<Running>,
    operation: &'static str,
    /// Those of its key when it began.
    rights: Rights,
    started_ms: u64,
    repeat: Option<Repeat>,
    end: watch::Sender<Option<End>>,
    ended_at: Cell<Option<Instant>>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "TaskState")]
enum State {
    Running,
    Done,
    Failed,
    Cancelled,
}

/// An operation that runs, or has ended.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Task")]
pub(crate) struct ShownTask {
    id: String,
    /// Its route, such as `image/copy`.
    operation: &'static str,
    state: State,
    /// Milliseconds since 1970.
    started_ms: u64,
    progress: Option<Progress>,
    /// What a person should know.
    notes: Vec<String>,
    /// What the command prints when it is done.
    text: Option<String>,
    /// What the operation answers when it is done.
    result: Option<Value>,
    /// Why it has failed.
    error: Option<ShownError>,
}

impl Task {
    pub fn new(operation: &'static str, rights: Rights, repeat: Option<Repeat>) -> Result<Rc<Self>, Error> {
        let (id, started_ms) =
            (format!("{:016x}", support_os::random_u128()? as u64), support_os::deadline::wall_ms());
        let (running, ended_at) = Default::default();
        Ok(Rc::new(Self {
            id,
            running,
            operation,
            rights,
            started_ms,
            repeat,
            end: watch::Sender::new(None),
            ended_at,
        }))
    }

    /// Its result may hold secrets, which a key that has other rights by now is not to see.
    pub fn is_shown_to(&self, rights: &Rights) -> bool {
        self.rights == *rights || rights.role == KeyRole::Admin
    }

    /// It has failed as `busy`, or has not reached the cluster at all.
    fn may_run_again(&self) -> bool {
        match self.end.borrow().as_deref().and_then(|end| Some(end.as_ref().err()?.error.kind)) {
            Some(Kind::Unreachable) => !self.running.has_begun.load(SeqCst),
            kind => kind == Some(Kind::Busy),
        }
    }

    pub fn finish(&self, end: Result<Did, Refusal>) {
        self.ended_at.set(Some(Instant::now()));
        self.end.send_replace(Some(Rc::new(end)));
    }

    /// One that has ended stays as it is.
    pub fn cancel(&self) {
        if self.ended_at.get().is_none() {
            self.running.cancel();
        }
    }

    pub async fn ended(&self) -> End {
        let mut ends = self.end.subscribe();
        let end = ends.wait_for(Option::is_some).await.ok().and_then(|end| end.clone());
        end.unwrap_or_else(|| Rc::new(Err(Refusal::broken())))
    }

    pub fn shown(&self) -> ShownTask {
        let end = self.end.borrow();
        let (state, did, error) = match end.as_deref() {
            None => (State::Running, None, None),
            Some(Ok(did)) => (State::Done, Some(did), None),
            Some(Err(why)) if self.running.is_cancelled.load(SeqCst) => {
                let hint = "what was done so far stays, and what the cluster has taken on goes on: see `drystone tasks`";
                let why = if why.error.hint.is_some() { why.clone() } else { why.clone().hint(hint) };
                (State::Cancelled, None, Some(why.error))
            }
            Some(Err(why)) => (State::Failed, None, Some(why.error.clone())),
        };
        let (text, result) = did.map(|did| (did.text.clone(), did.result.clone())).unzip();
        let progress = self.running.said().progress.filter(|_| end.is_none());
        let Self { operation, started_ms, .. } = *self;
        ShownTask {
            id: self.id.clone(),
            operation,
            state,
            started_ms,
            progress,
            notes: self.running.notes(),
            text,
            result,
            error,
        }
    }
}

/// All tasks by their key, the oldest first.
#[derive(Default)]
pub(crate) struct Tasks(BTreeMap<Digest, Vec<Rc<Task>>>);

impl Tasks {
    pub fn of(&self, owner: Digest) -> impl Iterator<Item = &Rc<Task>> {
        self.0.get(&owner).into_iter().flatten()
    }

    /// The task that a request repeats, unless that is to be tried again.
    pub fn repeated(&self, owner: Digest, repeat: Option<Repeat>) -> Result<Option<Rc<Task>>, Refusal> {
        let Some(repeat) = repeat else { return Ok(None) };
        let first =
            self.of(owner).filter(|task| task.repeat.is_some_and(|own| own.name == repeat.name)).last();
        if first.and_then(|task| task.repeat).is_some_and(|own| own.request != repeat.request) {
            return Err(Refusal::invalid("this Idempotency-Key was given to another request")
                .hint("draw a new one for each change"));
        }
        Ok(first.filter(|task| !task.may_run_again()).cloned())
    }

    /// At a bound it takes the place of the oldest that has ended, of the key that has most.
    pub fn add(&mut self, owner: Digest, task: Rc<Task>) {
        let full = match self.of(owner).count() >= KEPT_MAX.0 {
            true => self.0.get_mut(&owner),
            false if self.0.values().map(Vec::len).sum::<usize>() >= KEPT_MAX.1 => {
                self.0.values_mut().max_by_key(|all| all.len())
            }
            false => None,
        };
        if let Some(all) = full
            && let Some(oldest) = all.iter().position(|task| task.ended_at.get().is_some())
        {
            all.remove(oldest);
        }
        self.0.entry(owner).or_default().push(task);
    }

    /// Forgets one whose caller has its answer, unless the request may be repeated.
    pub fn delivered(&mut self, owner: Digest, task: &Task) {
        self.0.entry(owner).and_modify(|all| all.retain(|one| one.id != task.id || one.repeat.is_some()));
    }

    pub fn running(&self) -> Vec<Rc<Task>> {
        self.0.values().flatten().filter(|task| task.ended_at.get().is_none()).cloned().collect()
    }

    pub fn sweep(&mut self) {
        self.0
            .values_mut()
            .for_each(|all| all.retain(|task| task.ended_at.get().is_none_or(|at| at.elapsed() < KEPT)));
        self.0.retain(|_, all| !all.is_empty());
    }
}
