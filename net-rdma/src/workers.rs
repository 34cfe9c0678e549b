//! Threads that create, connect and destroy queue pairs, so that a core never waits for firmware.
//!
//! One thread does the commands in turn. To connect a queue pair the kernel also looks for the peer's address, for a second when nobody
//! has it, and anybody can name an address: so each of those has a thread of its own, within the bounds of `negotiate`.
//! A path is kept here while a thread has its queue pair, whatever becomes of its connection.

use crate::RdmaError;
use crate::offer::Offer;
use crate::path::Path;
use crate::queue_pair::QueuePair;
use crate::work_id::WorkOwner;
use reactor::Mono;
use reactor::invariant::OrBug;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use wire::Header;

/// A thread only makes system calls.
const STACK_BYTES: usize = 128 << 10;
/// How long a flushed queue pair is kept, in milliseconds: the device completes a shared receive that it had begun to fill. Not all
/// drivers have the event that says so.
const FLUSH_MS: u64 = 10;

/// What a thread does with a queue pair.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PairCommand {
    Create,
    Connect(Offer),
    Flush,
    Destroy,
}

/// Who made the offer.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Initiator {
    /// The peer, which has no answer yet.
    Peer {
        header: Header,
        offer: Offer,
        from: Option<IpAddr>,
    },
    Local,
}

impl Initiator {
    pub(crate) fn is_local(&self) -> bool {
        matches!(self, Self::Local)
    }

    /// Where the peer's offer came from.
    pub(crate) fn peer_address(&self) -> Option<IpAddr> {
        match self {
            Self::Peer { from, .. } => *from,
            Self::Local => None,
        }
    }
}

/// A command for a connection that is being negotiated.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SetupStep {
    pub(crate) owner: WorkOwner,
    pub(crate) initiator: Initiator,
    pub(crate) command: PairCommand,
}

/// A step that a thread has done.
pub(crate) struct FinishedStep {
    pub(crate) step: SetupStep,
    pub(crate) path: Box<Path>,
    pub(crate) result: Result<(), RdmaError>,
}

/// What goes to a thread, and comes back.
struct Job {
    id: u64,
    command: PairCommand,
    pair: QueuePair,
    result: Result<(), RdmaError>,
}

/// A thread's way back to the core.
#[derive(Clone)]
struct ReplyChannel {
    jobs: Sender<Job>,
    eventfd: Arc<OwnedFd>,
}

impl Job {
    fn run(mut self, reply: &ReplyChannel) {
        match self.command {
            PairCommand::Create => self.result = self.pair.create(),
            PairCommand::Connect(peer) => self.result = self.pair.connect(&peer),
            PairCommand::Flush => self.result = self.pair.flush(),
            // If this fails, the path finds out when it is dropped.
            PairCommand::Destroy => _ = self.pair.destroy(),
        }

        // The core waits for all jobs before it stops listening.
        let _ = reply.jobs.send(self);
        // SAFETY: an open eventfd.
        unsafe { libc::eventfd_write(reply.eventfd.as_raw_fd(), 1) };
    }
}

/// The lasting thread, and the channels to and from all.
struct Threads {
    queue: Sender<Job>,
    thread: JoinHandle<()>,
    reply: ReplyChannel,
    done: Receiver<Job>,
}

impl Threads {
    fn start() -> io::Result<Self> {
        // SAFETY: a plain system call.
        let fd = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: new, and nobody else's.
        let eventfd = Arc::new(unsafe { OwnedFd::from_raw_fd(fd) });

        let (jobs, done) = channel();
        let reply = ReplyChannel { jobs, eventfd };
        let (queue, queued) = channel::<Job>();
        let its_reply = reply.clone();
        let thread = spawn("rdma-worker", move || {
            for job in queued {
                job.run(&its_reply);
            }
        })?;
        Ok(Self { queue, thread, reply, done })
    }

    fn submit(&self, job: Job) -> io::Result<()> {
        if !matches!(job.command, PairCommand::Connect(_)) {
            return self.queue.send(job).map_err(|_| io::ErrorKind::BrokenPipe.into());
        }
        let reply = self.reply.clone();
        spawn("rdma-connect", move || job.run(&reply)).map(drop)
    }
}

#[allow(clippy::disallowed_methods, reason = "these verbs block, and have no other form")]
fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name(name.to_owned()).stack_size(STACK_BYTES).spawn(|| {
        unpin();
        run();
    })
}

/// A thread inherits the CPU of a pinned core, and would take turns with it. It gets the CPUs of the main thread instead.
fn unpin() {
    // SAFETY: a set is plain data, and both calls are given its size. A failure leaves the thread where it is.
    unsafe {
        let mut cpus: libc::cpu_set_t = std::mem::zeroed();
        if libc::sched_getaffinity(libc::getpid(), size_of_val(&cpus), &raw mut cpus) == 0 {
            libc::sched_setaffinity(0, size_of_val(&cpus), &raw const cpus);
        }
    }
}

/// A core's paths that are on their way in or out. Each still has its place on its device, which bounds them.
#[derive(Default)]
pub(crate) struct Workers {
    /// Started with the first job.
    threads: Option<Threads>,
    last_job: u64,
    /// The paths whose queue pairs a thread has, by job.
    paths: BTreeMap<u64, Box<Path>>,
    steps: BTreeMap<u64, SetupStep>,
    /// Paths to be destroyed, and when: the oldest first.
    flushed: VecDeque<(Mono, Box<Path>)>,
}

impl Workers {
    /// Begins a step. `next_finished` brings the path back.
    pub(crate) fn begin(&mut self, step: SetupStep, path: Box<Path>) -> Result<(), RdmaError> {
        let job =
            self.submit(step.command, path).map_err(|error| RdmaError::Make { what: "thread", error })?;
        self.steps.insert(job, step);
        Ok(())
    }

    /// Ends a path. The device has let go of the host program's memory when this returns, and of the arena's soon after.
    pub(crate) fn retire(&mut self, path: Box<Path>) {
        if path.uses_lent_memory() {
            return drop(path);
        }
        let command = if path.was_connected { PairCommand::Flush } else { PairCommand::Destroy };
        // Without a thread the path is dropped here, which does the same.
        let _ = self.submit(command, path);
    }

    fn submit(&mut self, command: PairCommand, mut path: Box<Path>) -> io::Result<u64> {
        let threads = match &mut self.threads {
            Some(threads) => threads,
            none => none.insert(Threads::start()?),
        };

        self.last_job += 1;
        path.was_connected |= matches!(command, PairCommand::Connect(_));
        threads.submit(Job { id: self.last_job, command, pair: path.pair.take(), result: Ok(()) })?;
        self.paths.insert(self.last_job, path);
        Ok(self.last_job)
    }

    /// Readable when a thread has done something.
    pub(crate) fn eventfd(&self) -> Option<RawFd> {
        self.threads.as_ref().map(|threads| threads.reply.eventfd.as_raw_fd())
    }

    /// To be called before `next_finished`.
    pub(crate) fn clear_eventfd(&self) {
        if let Some(fd) = self.eventfd() {
            let mut count = 0;
            // SAFETY: an open eventfd that does not block, and a number to write to.
            unsafe { libc::eventfd_read(fd, &raw mut count) };
        }
    }

    /// The next step that is done.
    pub(crate) fn next_finished(&mut self, now: Mono) -> Option<FinishedStep> {
        loop {
            let Job { id, command, pair, result } = self.threads.as_ref()?.done.try_recv().ok()?;
            let mut path = self.paths.remove(&id).or_bug()?;
            path.pair = pair;

            if let Some(step) = self.steps.remove(&id) {
                return Some(FinishedStep { step, path, result });
            }
            if matches!(command, PairCommand::Flush) {
                self.flushed.push_back((now.plus_ms(FLUSH_MS), path));
            }
        }
    }

    /// When `destroy_flushed` has something to do.
    pub(crate) fn deadline(&self) -> Option<Mono> {
        self.flushed.front().map(|(due, _)| *due)
    }

    pub(crate) fn destroy_flushed(&mut self, now: Mono) {
        while self.deadline().is_some_and(|due| due <= now)
            && let Some((_, path)) = self.flushed.pop_front()
        {
            path.shared.completions.drain();
            // As in `retire`.
            let _ = self.submit(PairCommand::Destroy, path);
        }
    }

    /// The initiators of the steps in progress, whether their connections are still there or not.
    pub(crate) fn initiators(&self) -> impl Iterator<Item = &Initiator> {
        self.steps.values().map(|step| &step.initiator)
    }
}

impl Drop for Workers {
    /// Threads use queue pairs of ours: each is waited for.
    fn drop(&mut self) {
        let Some(Threads { queue, thread, reply, done }) = self.threads.take() else { return };
        drop(queue);
        drop(reply);

        for job in done {
            if let Some(mut path) = self.paths.remove(&job.id) {
                path.pair = job.pair;
            }
        }
        // A panic of the thread has been printed already.
        let _ = thread.join();
    }
}
