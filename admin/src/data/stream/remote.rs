//! The sender's view of its receiver. That is always a child process, so both routes take the same path.

use super::line::Line;
use super::receiver::{Answer, Failure, Request};
use crate::Error;
use crate::cluster::Contact;
use crate::error::StreamError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs::File;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::Deadline;
use support_os::process::wait_for_end;

/// How long a receiver gets to put aside what has arrived, once the line is closed.
const ENDING_LIMIT: Duration = Duration::from_secs(15);
/// How long its exit status is waited for when it has fallen silent.
const STATUS_LIMIT: Duration = Duration::from_secs(1);

/// How the target is reached.
#[derive(Clone, Debug)]
pub enum Route {
    /// From this host, at these control addresses, with the key in this file or none.
    To(String, Option<std::path::PathBuf>),
    /// Through a shell command, to which the receiver's command is appended.
    Via(String),
}

impl Route {
    fn command(&self, contact: &Contact) -> std::io::Result<Command> {
        Ok(match self {
            Self::To(addresses, key_file) => {
                let mut command = Command::new(std::env::current_exe()?);
                command.args(["image", "receive"]).env("DRYSTONE_CLUSTER", addresses);
                command.env("DRYSTONE_KEY_FILE", key_file.as_deref().unwrap_or("none".as_ref()));
                command
                    .envs(contact.transport.map(|transport| ("DRYSTONE_TRANSPORT", transport.to_string())));
                command
            }
            Self::Via(prefix) => {
                let mut command = Command::new("sh");
                // A command that passes the environment on must not lead back to the source.
                command
                    .arg("-c")
                    .arg(format!("{prefix} drystone image receive"))
                    .env_remove("DRYSTONE_CLUSTER")
                    .env_remove("DRYSTONE_KEY_FILE")
                    .env_remove("DRYSTONE_KEY");
                command
            }
        })
    }
}

/// A child that is waited for, and killed if it does not end.
struct Process {
    child: Child,
    limit: Duration,
}

impl Drop for Process {
    fn drop(&mut self) {
        if !matches!(wait_for_end(&mut self.child, Deadline::after(self.limit)), Ok(Some(_))) {
            let _ = self.child.kill().and_then(|()| self.child.wait());
        }
    }
}

/// A receiver. The line is dropped first, which ends it.
pub(super) struct Remote {
    line: Line,
    process: Process,
}

impl Remote {
    pub fn start(contact: &Contact, route: &Route, timeout: Duration, stop: &Stop) -> Result<Self, Error> {
        let spawn = || {
            let mut child = route.command(contact)?.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
            let pipes = child.stdout.take().map(OwnedFd::from).zip(child.stdin.take().map(OwnedFd::from));
            let process = Process { child, limit: ENDING_LIMIT };
            let (input, output) = pipes.ok_or(std::io::ErrorKind::BrokenPipe)?;
            rustix::io::ioctl_fionbio(&output, true)?;
            Ok(Self { line: Line::new(File::from(input), File::from(output), stop), process })
        };
        let mut remote = spawn().map_err(|source| Error::io("start the receiver", source))?;
        remote.line.limit_silence(timeout).map(|()| remote)
    }

    /// Sends a message and waits for its answer.
    pub fn ask<T: DeserializeOwned>(&mut self, message: &impl Serialize) -> Result<T, Error> {
        // If that fails, the answer or its absence says why.
        let _ = self.line.say(message);
        self.answer()
    }

    /// Has a stream imported. Returns what `write` does, and the receiver's answer.
    pub fn import<T>(
        &mut self,
        undated: bool,
        write: impl FnOnce(&mut dyn Write) -> Result<T, Error>,
    ) -> Result<(T, Option<String>), Error> {
        let _ = self.line.say(&Request::Receive { undated });
        match write(&mut self.line) {
            Ok(value) => Ok((value, self.answer()?)),
            Err(error @ Error::Io { .. }) => self.answer::<()>().and(Err(error)),
            Err(error) => Err(error),
        }
    }

    fn answer<T: DeserializeOwned>(&mut self) -> Result<T, Error> {
        match self.line.hear::<Answer<T>>()? {
            Some(Ok(value)) => Ok(value),
            Some(Err(Failure { kind, message, hint })) => {
                Err(StreamError::Target { kind, message, hint }.into())
            }
            None => {
                let status =
                    wait_for_end(&mut self.process.child, Deadline::after(STATUS_LIMIT)).ok().flatten();
                let status = status.map_or(String::new(), |status| format!(" ({status})"));
                Err(StreamError::Line(format!("was closed{status}")).into())
            }
        }
    }

    /// Ends the receiver after a failure, and returns the cause of that.
    pub fn fail(mut self, error: Error) -> Error {
        if self.line.has_timed_out() {
            self.process.limit = STATUS_LIMIT;
        }
        self.line.cause(error)
    }
}
