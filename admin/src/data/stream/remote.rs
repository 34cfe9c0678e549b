//! The sender's view of its receiver. That is always a child process, so both routes take the same path.

use super::channel::Channel;
use super::receiver::{RemoteError, Reply, Request};
use crate::Error;
use crate::cluster::Contact;
use crate::error::StreamError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs::File;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::Deadline;
use support_os::process::wait_for_exit;

/// How long a receiver gets to park what has arrived, once the channel is closed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);
/// How long to wait for the exit status of a receiver that has fallen silent.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// How the target is reached.
#[derive(Clone, Debug)]
pub enum Route {
    /// From this host, at these control addresses, with the key in this file or none.
    To(String, Option<std::path::PathBuf>),
    /// Through a shell command, to which the receiver's command is appended.
    Via(String),
}

impl Route {
    fn command(&self, contact: &Contact) -> Command {
        match self {
            Self::To(addresses, key_file) => {
                let mut command = Command::new(crate::THIS_PROGRAM);
                command.arg0("drystone").args(["image", "receive"]).env("DRYSTONE_CLUSTER", addresses);
                command.env("DRYSTONE_KEY_FILE", key_file.as_deref().unwrap_or("none".as_ref()));
                if let Some(transport) = contact.transport {
                    command.env("DRYSTONE_TRANSPORT", transport.to_string());
                }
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
        }
    }
}

/// A child process. Dropping it waits for its exit, and kills it if that takes too long.
struct ChildGuard {
    child: Child,
    exit_timeout: Duration,
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        if let Ok(Some(_)) = wait_for_exit(&mut self.child, Deadline::after(self.exit_timeout)) {
            return;
        }

        // Nothing more can be done about a child that cannot be killed or reaped.
        if self.child.kill().is_ok() {
            let _ = self.child.wait();
        }
    }
}

/// A running receiver. The order of the fields matters: the channel is dropped first, which makes the process exit.
pub(super) struct RemoteReceiver {
    channel: Channel,
    process: ChildGuard,
    state: ReceiverState,
}

/// What the sender has last heard of its receiver.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReceiverState {
    Answered,
    /// A reply is due, or the last one was a failure.
    Awaited,
    Refused,
}

impl RemoteReceiver {
    pub fn start(contact: &Contact, route: &Route, timeout: Duration, stop: &Stop) -> Result<Self, Error> {
        let mut remote =
            Self::spawn(contact, route, stop).map_err(|source| Error::io("start the receiver", source))?;
        remote.channel.start_watchdog(timeout)?;
        Ok(remote)
    }

    fn spawn(contact: &Contact, route: &Route, stop: &Stop) -> std::io::Result<Self> {
        let mut child = route.command(contact).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let stdout = child.stdout.take();
        let stdin = child.stdin.take();
        let process = ChildGuard { child, exit_timeout: EXIT_TIMEOUT };

        let input = OwnedFd::from(stdout.ok_or(std::io::ErrorKind::BrokenPipe)?);
        let output = OwnedFd::from(stdin.ok_or(std::io::ErrorKind::BrokenPipe)?);
        rustix::io::ioctl_fionbio(&output, true)?;
        Ok(Self {
            channel: Channel::new(File::from(input), File::from(output), stop),
            process,
            state: ReceiverState::Awaited,
        })
    }

    /// Sends a message and waits for its reply.
    pub fn call<T: DeserializeOwned>(&mut self, message: &impl Serialize) -> Result<T, Error> {
        self.send(message);
        self.read_reply()
    }

    fn send(&mut self, message: &impl Serialize) {
        // If sending fails, the reply or its absence gives a better reason than the write error does.
        let _ = self.channel.send_message(message);
    }

    /// Sends a request followed by the stream that `write` produces. Returns the result of `write`, and the receiver's reply.
    pub fn call_with_stream<T>(
        &mut self,
        request: &Request,
        write: impl FnOnce(&mut dyn Write) -> Result<T, Error>,
    ) -> Result<(T, Option<String>), Error> {
        self.send(request);

        match write(&mut self.channel) {
            Ok(value) => Ok((value, self.read_reply()?)),
            Err(error @ Error::Io { .. }) => {
                // A write usually fails because the receiver has, so its error takes precedence.
                self.read_reply::<()>()?;
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    fn read_reply<T: DeserializeOwned>(&mut self) -> Result<T, Error> {
        self.state = ReceiverState::Awaited;
        match self.channel.receive_message::<Reply<T>>()? {
            Some(Ok(value)) => {
                self.state = ReceiverState::Answered;
                Ok(value)
            }
            Some(Err(RemoteError { kind, message, hint, is_refusal })) => {
                if is_refusal {
                    self.state = ReceiverState::Refused;
                }
                Err(StreamError::Target { kind, message, hint }.into())
            }
            None => {
                // The exit status only adds detail to the message.
                let status = match wait_for_exit(&mut self.process.child, Deadline::after(STATUS_TIMEOUT)) {
                    Ok(Some(status)) => format!(" ({status})"),
                    Ok(None) | Err(_) => String::new(),
                };
                Err(StreamError::Channel(format!("was closed{status}")).into())
            }
        }
    }

    /// Whether the receiver has ended by refusing a request.
    pub fn has_refused(&self) -> bool {
        self.state == ReceiverState::Refused
    }

    /// Ends the receiver after a failure, and returns the failure's root cause.
    pub fn fail(mut self, error: Error) -> Error {
        if self.channel.has_timed_out() {
            self.process.exit_timeout = STATUS_TIMEOUT;
        }

        match self.channel.root_cause(error) {
            // Otherwise the sender was waiting for its own cluster.
            Error::TimedOut { seconds, .. } if self.state == ReceiverState::Awaited => {
                StreamError::TargetTimedOut(seconds).into()
            }
            cause => cause,
        }
    }
}
