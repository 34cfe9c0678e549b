//! Runs the attach service that some devices have for themselves, as a child of `drystone map watch`.

use crate::Error;
use crate::record::{OwnService, Store};
use admin_cluster::cluster::Contact;
use drystone::{KeySource, OpenMode};
use reactor::{Backoff, Retry};
use rustix::process::{Pid, Signal, kill_process};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use support_os::deadline::{Deadline, Stopwatch, mono};
use support_os::process::wait_for_exit;

/// The pause before a service is started again.
const PAUSE: Backoff = Backoff { min_ms: 100, max_ms: 2_000 };
/// A service that lasted this long was a good one.
const GOOD: Duration = Duration::from_secs(10);
/// How long it may take to end: what the unit of the host's service allows.
const END_LIMIT: Duration = Duration::from_secs(15);
/// This program, also after an upgrade has replaced its file.
const OWN_PROGRAM: &str = "/proc/self/exe";
/// Settings that are meant for the host's service, or for this process.
const FOREIGN_VARIABLES: [&str; 7] = [
    "DRYSTONE_ATTACH_LISTEN",
    "DRYSTONE_ATTACH_FENCE_DIR",
    "DRYSTONE_ATTACH_VHOST_USER",
    "DRYSTONE_ATTACH_VHOST_USER_IMAGES",
    "DRYSTONE_ATTACH_VHOST_USER_STATE",
    "DRYSTONE_TLS_PSK",
    "NOTIFY_SOCKET",
];

/// Keeps one service running. Dropping it ends the service.
pub struct Supervisor {
    socket: PathBuf,
    command: Command,
    child: Option<(Child, Stopwatch)>,
    retry: Retry,
}

/// How the cluster of a service is reached, given that of the host.
pub fn contact_of(service: &OwnService, host: &Contact, store: &Store) -> Contact {
    Contact {
        cluster: service.cluster.clone().or_else(|| host.cluster.clone()).or_else(|| store.service_cluster()),
        key: service.key_file.as_ref().map_or_else(|| host.key.clone(), KeySource::file),
        ..host.clone()
    }
}

impl Supervisor {
    pub fn new(socket: &Path, service: &OwnService, contact: &Contact) -> Self {
        let program = std::env::current_exe().ok().filter(|program| program.exists());
        let mut command = Command::new(program.unwrap_or_else(|| OWN_PROGRAM.into()));
        command.arg0("drystone").stdin(Stdio::null()).stdout(Stdio::null());

        // A service outlives a crash of the process that has started it.
        command.args(["attach", "--replace", "--socket"]).arg(socket);
        if service.mode == OpenMode::ReadWrite {
            command.arg("--shared");
        } else if service.mode == OpenMode::ReadOnly {
            command.arg("--read-only");
        }

        for variable in FOREIGN_VARIABLES {
            command.env_remove(variable);
        }
        command.envs(contact.cluster.as_ref().map(|cluster| ("DRYSTONE_CLUSTER", cluster)));
        command
            .envs(service.key_file.as_deref().or(contact.key.path()).map(|file| ("DRYSTONE_KEY_FILE", file)));
        Self { socket: socket.to_owned(), command, child: None, retry: Retry::default() }
    }

    /// Starts the service, unless it runs.
    pub fn keep_running(&mut self, store: &Store) {
        if let Some((child, since)) = &mut self.child {
            let Ok(Some(status)) = child.try_wait() else { return };
            tracing::warn!(socket = %self.socket.display(), %status, "an attach service has ended");
            if since.elapsed() >= GOOD {
                self.retry.succeeded();
            }
            self.child = None;
        }

        if self.retry.is_due(mono()) {
            self.retry.failed(mono(), PAUSE);
            let started = self.start(store).inspect_err(|error| tracing::warn!("{error}"));
            self.child = started.ok().map(|child| (child, Stopwatch::start()));
        }
    }

    fn start(&mut self, store: &Store) -> Result<Child, Error> {
        store.make_service_dir(&self.socket)?;
        self.command.spawn().map_err(|source| Error::io("start an attach service", source))
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        let Some((mut child, _)) = self.child.take() else { return };
        let _ = kill_process(Pid::from_child(&child), Signal::TERM);
        if !matches!(wait_for_exit(&mut child, Deadline::after(END_LIMIT)), Ok(Some(_))) {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
