//! Runs `node`, `serve` and `attach` as child processes. `logs` passes their messages on.

use crate::directory::Directory;
use crate::host::Host;
use crate::logs::{Follower, ServiceLog};
use crate::options::{Options, SECRET_VARIABLE};
use admin_cluster::Error;
use admin_cluster::context::Context;
use admin_cluster::error::doing;
use meta::date::date;
use rustix::process::{Pid, Signal, kill_process};
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;
use support_os::Stop;
use support_os::child::{self, Child};
use support_os::deadline::{Deadline, Stopwatch, wall_ms};
use support_os::paths::directory_of;
use support_os::process::wait_for_exit;

/// The images for which the attach service makes vhost-user sockets.
const VHOST_USER_STATE_FILE: &str = "vhost-user-images";
/// These would direct a command to another cluster than that of `DRYSTONE_CONFIG`.
pub const OVERRIDING_VARIABLES: [&str; 3] = ["DRYSTONE_CLUSTER", "DRYSTONE_KEY", "DRYSTONE_KEY_FILE"];
const READY_POLL: Duration = Duration::from_millis(10);
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// A service is given up after this many restarts, unless it has run for `STABLE_AFTER` in between.
const RESTARTS_MAX: u32 = 5;
const STABLE_AFTER: Duration = Duration::from_secs(60);
/// A service that takes longer to stop is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

struct Service {
    name: &'static str,
    command: Command,
    child: Child,
    log: ServiceLog,
    follower: Follower,
    uptime: Stopwatch,
    restarts: u32,
}

fn launch(name: &str, command: &mut Command, log: &ServiceLog) -> Result<(Child, Follower), Error> {
    let what = || doing(format!("start the {name} service"));

    let mut child = Child(command.stderr(Stdio::piped()).spawn().map_err(what())?);
    let pipe = child.0.stderr.take().ok_or(std::io::ErrorKind::BrokenPipe.into()).map_err(what())?;
    Ok((child, log.follow(pipe)?))
}

impl Service {
    fn spawn(name: &'static str, mut command: Command, log: ServiceLog) -> Result<Self, Error> {
        let (child, follower) = launch(name, &mut command, &log)?;
        Ok(Self { name, command, child, log, follower, uptime: Stopwatch::start(), restarts: 0 })
    }

    fn failure(&self, why: String) -> Error {
        support_os::Error::Program { program: format!("the {} service", self.name), why }.into()
    }

    fn wait_for_exit(&mut self, timeout: Duration) -> Result<Option<ExitStatus>, Error> {
        let status = wait_for_exit(&mut self.child.0, Deadline::after(timeout))
            .map_err(doing("wait for a service"))?;
        if status.is_some() {
            self.follower.drain();
        }
        Ok(status)
    }

    /// Each service prints once, when it is ready. There is no timeout: a node may wait for other hosts, and logs that.
    fn wait_until_ready(&mut self, stop: &Stop) -> Result<(), Error> {
        loop {
            stop.check()?;
            if let Some(status) = self.wait_for_exit(READY_POLL)? {
                return Err(self.failure(format!("ended while starting ({status}); its messages are above")));
            }

            let printed_bytes =
                self.child.0.stdout.as_ref().and_then(|pipe| rustix::io::ioctl_fionread(pipe).ok());
            if printed_bytes.is_some_and(|bytes| bytes > 0) {
                return Ok(());
            }
        }
    }

    fn restart_if_exited(&mut self, context: &dyn Context) -> Result<(), Error> {
        let Some(status) = self.wait_for_exit(Duration::ZERO)? else { return Ok(()) };
        self.log.append(format!("{}: the service has ended ({status})\n", date(wall_ms())).as_bytes());

        if self.uptime.elapsed() > STABLE_AFTER {
            self.restarts = 0;
        }
        if self.restarts == RESTARTS_MAX {
            return Err(self.failure(format!(
                "ended again after {RESTARTS_MAX} restarts ({status}); its messages are above"
            )));
        }

        context.note(&format!("warning: the {} service has ended ({status}), and is restarted", self.name));
        std::thread::park_timeout(RESTART_DELAY);
        (self.child, self.follower) = launch(self.name, &mut self.command, &self.log)?;
        self.uptime = Stopwatch::start();
        self.restarts += 1;
        Ok(())
    }

    fn stop(mut self) -> Result<(), Error> {
        // The pid of a child that was reaped may belong to another process.
        if self.wait_for_exit(Duration::ZERO)?.is_some() {
            return Ok(());
        }

        kill_process(Pid::from_child(&self.child.0), Signal::TERM)
            .map_err(|errno| self.failure(format!("cannot be stopped: {errno}")))?;
        match self.wait_for_exit(STOP_TIMEOUT)? {
            Some(_) => Ok(()),
            None => Err(Error::timed_out(format!("the {} service to stop", self.name), STOP_TIMEOUT)),
        }
    }
}

/// Dropping it stops the services.
pub struct Supervisor<'a> {
    options: &'a Options,
    config_file: PathBuf,
    /// In the order of their start.
    services: Vec<Service>,
}

impl<'a> Supervisor<'a> {
    pub fn new(directory: &Directory, options: &'a Options) -> Self {
        Self { options, config_file: directory.config_file(), services: Vec::new() }
    }

    pub fn start_node(&mut self, stop: &Stop) -> Result<(), Error> {
        self.start("node", &[format!("--config={}", self.config_file.display())], stop)
    }

    pub fn start_gateways(&mut self, host: &Host, stop: &Stop) -> Result<(), Error> {
        let flags = [
            format!("--nfs={}", host.nfs),
            "--portmap=none".to_owned(),
            // The exports to this host admit any port, so that the owner needs no root.
            "--nfs-owner-only".to_owned(),
            format!("--s3={}", host.s3),
            format!("--api={}", host.api),
        ];
        self.start("serve", &flags, stop)?;

        // The socket may be in a temporary directory, which a reboot empties.
        let state = self.config_file.with_file_name(VHOST_USER_STATE_FILE);
        let flags = [
            format!("--socket={}", host.socket.display()),
            format!("--vhost-user-state={}", state.display()),
        ];
        self.start("attach", &flags, stop)
    }

    /// Returns when the service is ready.
    fn start(&mut self, name: &'static str, flags: &[String], stop: &Stop) -> Result<(), Error> {
        let mut command = child::command(&self.options.program);
        command.arg(name).args(flags).args(&self.options.service_flags).stdout(Stdio::piped());
        command
            .env("DRYSTONE_CONFIG", &self.config_file)
            .env_remove("NOTIFY_SOCKET")
            .env_remove(SECRET_VARIABLE);
        for variable in OVERRIDING_VARIABLES {
            command.env_remove(variable);
        }

        let mut service = Service::spawn(
            name,
            command,
            ServiceLog::new(directory_of(&self.config_file), name, self.options.show_log),
        )?;
        service.wait_until_ready(stop)?;
        self.services.push(service);
        Ok(())
    }

    pub fn restart_exited(&mut self, context: &dyn Context) -> Result<(), Error> {
        self.services.iter_mut().try_for_each(|service| service.restart_if_exited(context))
    }

    /// The node stops last, because the others flush and release their images through it.
    pub fn stop(&mut self) -> Result<(), Error> {
        let mut result = Ok(());
        while let Some(service) = self.services.pop() {
            result = result.and(service.stop());
        }
        result
    }
}

impl Drop for Supervisor<'_> {
    fn drop(&mut self) {
        // Services are left only after an error, which is the one to report.
        let _ = self.stop();
    }
}
