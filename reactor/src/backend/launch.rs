//! Starts a node's cores: one thread each, made and pinned by glommio, whose one long-lived task is our
//! loop. The loop never yields to glommio; it blocks in its own ring. glommio needs io_uring, so without that they are
//! plain threads.

#![allow(clippy::disallowed_types, reason = "the only place that names glommio")]

use super::choice::Backend;
use super::core::Core;
use super::error::CoreError;
use super::mesh::{MeshEnd, Poster};
use super::options::CoreOptions;
use super::probe::probe_io_uring;
use super::transport::Transport;
use crate::env::Service;
use glommio::{ExecutorJoinHandle, LocalExecutorBuilder, Placement, PoolPlacement};
use std::io;
use std::sync::mpsc;
use std::thread::JoinHandle;
use thiserror::Error;
use wire::CoreId;

/// Makes a core's service on the core's own thread.
pub type ServiceFactory = Box<dyn FnOnce() -> Box<dyn Service> + Send>;
/// Makes a core's transport on the core's own thread.
pub type TransportFactory = Box<dyn FnOnce() -> Box<dyn Transport> + Send>;

/// glommio's own rings are never used by the loop: the smallest that it accepts.
const EXECUTOR_RING_DEPTH: usize = 4;
/// glommio's own buffers are never used either; it raises this to its minimum of 64 KiB.
const EXECUTOR_IO_BYTES: usize = 0;

/// Where a core runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cpu {
    /// On this CPU alone.
    Pinned(usize),
    /// Wherever the process may.
    Floating,
}

/// One core of a node.
pub struct CorePlan {
    /// Its number.
    pub core: CoreId,
    /// Where it runs.
    pub cpu: Cpu,
    /// How it is made.
    pub options: CoreOptions,
    /// Its network.
    pub transport: TransportFactory,
    /// What it runs.
    pub service: ServiceFactory,
}

/// Why a node cannot start, or how it ended.
#[derive(Debug, Error)]
pub enum LaunchError {
    /// A core's environment cannot be made, or broke.
    #[error("core {core}: {error}")]
    Core {
        /// The core that has failed.
        core: CoreId,
        /// The cause.
        #[source]
        error: CoreError,
    },
    /// The thread cannot be made: no such CPU, or too little locked memory for glommio, which wants 512 KiB.
    #[error("core {core}: cannot start its executor: {why}")]
    Executor {
        /// The core that has failed.
        core: CoreId,
        /// The cause.
        why: String,
    },
    /// A core's thread ended without a word: it panicked, and said so on standard error.
    #[error("core {0} died")]
    Died(CoreId),
    /// The mesh cannot be made.
    #[error("mesh between cores: {0}")]
    Mesh(#[source] io::Error),
}

/// The CPUs this process may run on, ascending.
pub fn allowed_cpus() -> Vec<usize> {
    // SAFETY: cpu_set_t is plain data, for which zero bytes are a valid (empty) set.
    let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
    // SAFETY: `set` is valid to write to and its size is given.
    if unsafe { libc::sched_getaffinity(0, size_of::<libc::cpu_set_t>(), &raw mut set) } != 0 {
        return Vec::new();
    }
    (0..libc::CPU_SETSIZE as usize)
        // SAFETY: reads a bit below CPU_SETSIZE.
        .filter(|cpu| unsafe { libc::CPU_ISSET(*cpu, &set) })
        .collect()
}

/// What a core's thread reports.
enum CoreReport {
    Started,
    Ended(Result<(), CoreError>),
    /// The thread's last report. Without an `Ended` before it, the thread has panicked or never ran.
    Exited,
}

/// Sends a thread's reports, and `Exited` even when the thread unwinds.
struct Reporter {
    core: CoreId,
    reports: mpsc::Sender<(CoreId, CoreReport)>,
}

impl Reporter {
    fn send(&self, report: CoreReport) {
        // Nobody listens once the launch has failed or `Running` is dropped.
        let _ = self.reports.send((self.core, report));
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        self.send(CoreReport::Exited);
    }
}

/// A core's thread.
enum CoreThread {
    Executor(ExecutorJoinHandle<()>),
    Plain(JoinHandle<io::Result<()>>),
}

impl CoreThread {
    /// The error says why the thread could not run its core.
    fn join(self) -> Result<(), String> {
        match self {
            Self::Executor(handle) => handle.join().map_err(|error| error.to_string()),
            Self::Plain(handle) => match handle.join() {
                Ok(pinned) => pinned.map_err(|error| error.to_string()),
                Err(_) => Err("its thread has panicked".to_owned()),
            },
        }
    }
}

/// A running node.
pub struct Running {
    handles: Vec<(CoreId, CoreThread)>,
    posters: Vec<(CoreId, Poster)>,
    reports: mpsc::Receiver<(CoreId, CoreReport)>,
    ended: Vec<CoreId>,
}

impl Running {
    /// Posts messages to a core from outside, for example from a signal handler's thread.
    pub fn poster(&self, core: CoreId) -> Option<Poster> {
        self.posters.iter().find(|(id, _)| *id == core).map(|(_, poster)| poster.clone())
    }

    /// Waits until a further core has ended and says which and how; `None` when all have.
    pub fn wait_any(&mut self) -> Option<(CoreId, Result<(), LaunchError>)> {
        while self.ended.len() < self.handles.len() {
            let (core, report) = self.reports.recv().ok()?;
            if self.ended.contains(&core) {
                // This is the `Exited` that follows its `Ended`.
                continue;
            }
            let result = match report {
                CoreReport::Started => continue,
                CoreReport::Ended(outcome) => outcome.map_err(|error| LaunchError::Core { core, error }),
                CoreReport::Exited => Err(LaunchError::Died(core)),
            };
            self.ended.push(core);
            return Some((core, result));
        }
        None
    }

    /// Waits until all cores have ended; the first failure counts.
    pub fn join(mut self) -> Result<(), LaunchError> {
        let mut first = Ok(());
        while let Some((_, result)) = self.wait_any() {
            first = first.and(result);
        }
        for (core, handle) in self.handles {
            if let Err(why) = handle.join() {
                first = first.and(Err(LaunchError::Executor { core, why }));
            }
        }
        first
    }
}

/// Starts the cores of one node with a mesh between them. Returns when all run, or the first failure;
/// cores already started are not stopped then: the caller ends the process.
pub fn launch(plans: Vec<CorePlan>) -> Result<Running, LaunchError> {
    let ids: Vec<CoreId> = plans.iter().map(|plan| plan.core).collect();
    let ends = MeshEnd::build(&ids).map_err(LaunchError::Mesh)?;
    let (tx, reports) = mpsc::channel();
    let mut running = Running { handles: Vec::new(), posters: Vec::new(), reports, ended: Vec::new() };

    for (plan, mesh) in plans.into_iter().zip(ends) {
        let core = plan.core;
        running.posters.push((core, mesh.poster()));
        running.handles.push((core, start(plan, mesh, tx.clone())?));
    }
    drop(tx);

    await_start(running)
}

/// Waits until every core has started, or one has failed.
fn await_start(mut running: Running) -> Result<Running, LaunchError> {
    let mut started = 0;
    while started < running.handles.len() {
        match running.reports.recv() {
            Ok((_, CoreReport::Started)) => started += 1,
            Ok((core, CoreReport::Ended(Err(error)))) => {
                return Err(LaunchError::Core { core, error });
            }
            // Ended in an orderly way before the others had started: remembered for `wait_any`.
            Ok((core, CoreReport::Ended(Ok(())))) => running.ended.push(core),
            Ok((core, CoreReport::Exited)) if running.ended.contains(&core) => {}
            Ok((core, CoreReport::Exited)) => return Err(died(running, core)),
            Err(_) => break,
        }
    }
    Ok(running)
}

/// A thread that ended without a report: glommio's refusal if there is one, else a panic.
fn died(running: Running, core: CoreId) -> LaunchError {
    for (id, handle) in running.handles {
        if id == core
            && let Err(why) = handle.join()
        {
            return LaunchError::Executor { core, why };
        }
    }
    LaunchError::Died(core)
}

fn start(
    plan: CorePlan,
    mesh: MeshEnd,
    reports: mpsc::Sender<(CoreId, CoreReport)>,
) -> Result<CoreThread, LaunchError> {
    let CorePlan { core, cpu, mut options, transport, service } = plan;
    let name = if core == wire::CONTROL_CORE { "control".to_owned() } else { format!("data{core}") };

    let backend = match options.backend {
        Some(demanded) => Backend::detect_with(Some(demanded), probe_io_uring),
        None => Backend::detect(),
    };
    let backend = backend.map_err(|error| LaunchError::Core { core, error })?;
    options.backend = Some(backend);

    // Made here, so that it also reports when the thread ends before it runs the core.
    let reporter = Reporter { core, reports };
    let run = move || {
        let outcome = Core::new(options, transport(), mesh, service).and_then(|mut core| {
            reporter.send(CoreReport::Started);
            core.run()
        });
        reporter.send(CoreReport::Ended(outcome));
    };

    let thread = match backend {
        Backend::IoUring => spawn_executor(&name, cpu, run),
        Backend::Epoll => spawn_plain(name, cpu, run),
    };
    thread.map_err(|why| LaunchError::Executor { core, why })
}

fn spawn_executor(name: &str, cpu: Cpu, run: impl FnOnce() + Send + 'static) -> Result<CoreThread, String> {
    let placement = match cpu {
        Cpu::Pinned(cpu) => Placement::Fixed(cpu),
        Cpu::Floating => Placement::Unbound,
    };

    let handle = LocalExecutorBuilder::new(placement)
        .name(name)
        .ring_depth(EXECUTOR_RING_DEPTH)
        .io_memory(EXECUTOR_IO_BYTES)
        .blocking_thread_pool_placement(PoolPlacement::Unbound(1))
        .spawn(move || async move { run() });
    handle.map(CoreThread::Executor).map_err(|error| error.to_string())
}

#[allow(clippy::disallowed_methods, reason = "this is where cores come from")]
fn spawn_plain(name: String, cpu: Cpu, run: impl FnOnce() + Send + 'static) -> Result<CoreThread, String> {
    let handle = std::thread::Builder::new().name(name).spawn(move || {
        if let Cpu::Pinned(cpu) = cpu {
            pin_this_thread(cpu)?;
        }
        run();
        Ok(())
    });
    handle.map(CoreThread::Plain).map_err(|error| error.to_string())
}

fn pin_this_thread(cpu: usize) -> io::Result<()> {
    if cpu >= libc::CPU_SETSIZE as usize {
        return Err(io::ErrorKind::InvalidInput.into());
    }

    // SAFETY: cpu_set_t is plain data, the bit lies within it, and the call gets it with its size.
    let result = unsafe {
        let mut only: libc::cpu_set_t = std::mem::zeroed();
        libc::CPU_SET(cpu, &mut only);
        libc::sched_setaffinity(0, size_of::<libc::cpu_set_t>(), &raw const only)
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
