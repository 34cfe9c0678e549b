//! A program that runs beside a harness, such as `drystone serve` or `drystone attach`.

use std::process::{Child, Command};
use std::time::Duration;
use support_os::Error;
use support_os::deadline::Deadline;
use support_os::error::doing;
use support_os::process::wait_for_exit;

/// How long a service may take to make way for its successor, on a slow machine.
const HANDOVER_LIMIT: Duration = Duration::from_secs(120);

/// A process, and the command that starts it again. Dropping it kills it.
pub struct Service {
    command: Command,
    pub child: Child,
}

impl Service {
    /// Starts it, and does not wait until it is ready.
    pub fn start(mut command: Command) -> Result<Self, Error> {
        let child = spawn(&mut command)?;
        Ok(Self { command, child })
    }

    /// Sends SIGKILL, and waits until the process is gone. One that has ended already is left as it is.
    pub fn kill(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }

    /// Kills it, and starts it again.
    pub fn restart(&mut self) -> Result<(), Error> {
        self.kill();
        self.child = spawn(&mut self.command)?;
        Ok(())
    }

    /// Starts a second process beside it. The first must make way, and end without an error.
    pub fn upgrade(&mut self) -> Result<(), Error> {
        let successor = spawn(&mut self.command)?;
        let mut former = support_os::child::Child(std::mem::replace(&mut self.child, successor));

        let ended = wait_for_exit(&mut former.0, Deadline::after(HANDOVER_LIMIT));
        let why = match ended.map_err(doing("wait for a service"))? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => format!("has ended with {status}"),
            None => "has not made way for its successor".to_owned(),
        };
        Err(Error::Program { program: "the former service".to_owned(), why })
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.kill();
    }
}

fn spawn(command: &mut Command) -> Result<Child, Error> {
    command.spawn().map_err(doing(format!("start {}", command.get_program().display())))
}
