//! The sender's view of its receiver. That is a child process or a thread, behind the same pair of pipes.

use super::channel::Channel;
use super::local::{LocalReceiver, LocalSession};
use super::receiver::{RemoteError, Reply, Request};
use super::replicate::SendJob;
use admin_cluster::Error;
use admin_cluster::cluster::Contact;
use admin_cluster::error::StreamError;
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
    /// Through a thread of this process.
    Local(LocalReceiver),
}

impl Route {
    /// Starts the receiver. Returns the sender's input and output.
    fn open(&self, contact: &Contact) -> std::io::Result<(OwnedFd, OwnedFd, Peer)> {
        let mut command = match self {
            Self::Local(receiver) => {
                let (input, output, session) = receiver.open()?;
                return Ok((input, output, Peer::Thread(session)));
            }
            Self::To(addresses, key_file) => {
                let mut command = Command::new(admin_cluster::THIS_PROGRAM);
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
        };

        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let input = child.stdout.take().ok_or(std::io::ErrorKind::BrokenPipe)?;
        let output = child.stdin.take().ok_or(std::io::ErrorKind::BrokenPipe)?;
        Ok((input.into(), output.into(), Peer::Process(child)))
    }
}

enum Peer {
    Process(Child),
    Thread(LocalSession),
}

/// Dropping it waits for the receiver to end, and kills it if that takes too long.
struct PeerGuard {
    peer: Peer,
    exit_timeout: Duration,
}

impl PeerGuard {
    /// Describes how a process has ended, if it has.
    fn status(&mut self) -> String {
        let Peer::Process(child) = &mut self.peer else { return String::new() };
        match wait_for_exit(child, Deadline::after(STATUS_TIMEOUT)) {
            Ok(Some(status)) => format!(" ({status})"),
            Ok(None) | Err(_) => String::new(),
        }
    }
}

impl Drop for PeerGuard {
    fn drop(&mut self) {
        let child = match &mut self.peer {
            Peer::Process(child) => child,
            Peer::Thread(session) => return session.end_within(self.exit_timeout),
        };
        if let Ok(Some(_)) = wait_for_exit(child, Deadline::after(self.exit_timeout)) {
            return;
        }

        // Nothing more can be done about a child that cannot be killed or reaped.
        if child.kill().is_ok() {
            let _ = child.wait();
        }
    }
}

/// A running receiver. The order of the fields matters: the channel is dropped first, which makes the receiver end.
pub(super) struct RemoteReceiver {
    channel: Channel,
    peer: PeerGuard,
    state: ReceiverState,
}

/// What the sender has last heard of its receiver.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReceiverState {
    Answered,
    /// A reply is due, or the last one was a failure.
    Awaited,
    Refused,
    /// It has refused a stream because its image was written.
    Diverged,
}

impl RemoteReceiver {
    pub fn start(contact: &Contact, job: &SendJob, stop: &Stop) -> Result<Self, Error> {
        let mut remote = Self::spawn(contact, &job.route, stop)
            .map_err(|source| Error::io("start the receiver", source))?;
        remote.channel.bandwidth = job.bandwidth.clone();
        remote.channel.start_watchdog(job.timeout)?;
        Ok(remote)
    }

    fn spawn(contact: &Contact, route: &Route, stop: &Stop) -> std::io::Result<Self> {
        let (input, output, peer) = route.open(contact)?;
        let peer = PeerGuard { peer, exit_timeout: EXIT_TIMEOUT };

        rustix::io::ioctl_fionbio(&output, true)?;
        let channel = Channel::new(File::from(input), File::from(output), stop);
        Ok(Self { channel, peer, state: ReceiverState::Awaited })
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
            Some(Err(RemoteError { kind, message, hint, is_refusal, has_diverged })) => {
                if has_diverged {
                    self.state = ReceiverState::Diverged;
                } else if is_refusal {
                    self.state = ReceiverState::Refused;
                }
                Err(StreamError::Target { kind, message, hint }.into())
            }
            None => Err(StreamError::Channel(format!("was closed{}", self.peer.status())).into()),
        }
    }

    /// Whether the receiver has ended by refusing a request.
    pub fn has_refused(&self) -> bool {
        matches!(self.state, ReceiverState::Refused | ReceiverState::Diverged)
    }

    /// Whether the reason was that its image has changed.
    pub fn has_diverged(&self) -> bool {
        self.state == ReceiverState::Diverged
    }

    /// Ends the receiver after a failure, and returns the failure's root cause.
    pub fn fail(mut self, error: Error) -> Error {
        if self.channel.has_timed_out() {
            self.peer.exit_timeout = STATUS_TIMEOUT;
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
