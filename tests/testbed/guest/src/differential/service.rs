//! A host's attach service, which ends and comes back.

use crate::error::{GuestError, demand};
use crate::machine::{Host, Running, Setting, start, wait_for};
use demo::fleet::send_signal;
use rustix::process::{Pid, Signal};
use std::os::unix::process::ExitStatusExt;
use std::process::Command;

pub struct UnreliableHost {
    pub host: Host,
    /// The tracer that is to kill it.
    trap: Option<Running>,
    /// How many traps have done so.
    pub kills_by_traps: u32,
}

pub fn signal(process: &Running, signal: Signal) -> Result<(), GuestError> {
    send_signal(Pid::from_child(&process.0), signal).map_err(GuestError::io("send a signal"))
}

fn has_ended(process: &mut Running) -> Result<bool, GuestError> {
    Ok(process.0.try_wait().map_err(GuestError::io("look at a process"))?.is_some())
}

fn end(process: &mut Running, how: Signal) -> Result<(), GuestError> {
    if !has_ended(process)? {
        signal(process, how)?;
    }
    process.0.wait().map(drop).map_err(GuestError::io("wait for a process"))
}

/// Whether all threads of a process have a tracer.
fn is_traced(process: &Running) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{}/task", process.0.id())).into_iter().flatten().flatten();
    let mut states = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("status")).ok());
    states.all(|state| !state.contains("TracerPid:\t0\n"))
}

impl UnreliableHost {
    pub fn new(host: Host) -> Self {
        Self { host, trap: None, kills_by_traps: 0 }
    }

    pub fn end(&mut self, how: Signal) -> Result<(), GuestError> {
        self.disarm()?;
        end(&mut self.host.service, how)
    }

    /// Starts it again if it has ended, and says whether it had. It must not have ended by itself.
    pub fn revive(&mut self, setting: &Setting) -> Result<bool, GuestError> {
        let Some(status) = self.host.service.0.try_wait().map_err(GuestError::io("look at the service"))?
        else {
            return Ok(false);
        };
        // A service that has only just started has no handler for SIGTERM yet.
        let is_killed = [Signal::KILL, Signal::TERM].iter().any(|how| status.signal() == Some(how.as_raw()));
        demand(status.success() || is_killed, || format!("the service has ended with {status}"))?;

        self.kills_by_traps += u32::from(self.trap.take().is_some());
        self.host.service = setting.service(&self.host.dir)?;
        Ok(true)
    }

    /// Has it killed when a thread is about to receive from a socket for this time. A message of QEMU's takes two or three such calls.
    pub fn arm(&mut self, call: u32) -> Result<(), GuestError> {
        self.disarm()?;

        let mut strace = Command::new("strace");
        strace.args(["--quiet=all", "--follow-forks", "--output=/dev/null", "--trace=recvmsg"]);
        strace.arg(format!("--inject=recvmsg:signal=KILL:when={call}"));
        self.trap = Some(start(strace.arg(format!("--attach={}", self.host.service.0.id())))?);

        let service = &mut self.host.service;
        wait_for("a tracer", || (is_traced(service) || matches!(has_ended(service), Ok(true))).then_some(()))
    }

    /// Takes the trap away. It may just have sprung, and then a tracer that is asked to detach can wait for ever.
    pub fn disarm(&mut self) -> Result<(), GuestError> {
        self.trap.take().map_or(Ok(()), |mut tracer| end(&mut tracer, Signal::KILL))
    }
}
