//! The image through `drystone attach`: what an operation costs by NBD and by vhost-user, and how long a crash holds it up.

use crate::front::{self, Requests};
use crate::rows::{Row, Way};
use crate::setting::{Build, IMAGE, LIMIT, Setting, io};
use admin_cluster::Error;
use demo::fio::{FioResult, Target};
use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use support_os::deadline::{Deadline, Stopwatch};
use support_os::procfs;
use testbed_rig::Service;

/// From a crash to the next start, as in the service's unit.
const RESTART: Duration = Duration::from_millis(100);
/// How long the load runs before and after each crash.
const CALM: Duration = Duration::from_secs(2);
/// How often something is looked for that is not announced.
const LOOK: Duration = Duration::from_millis(10);
/// Passes standard input on as systemd passes a stored socket.
const AS_SYSTEMD: &str = "LISTEN_FDS=1 LISTEN_PID=$$ exec setpriv --pdeathsig KILL \"$0\" \"$@\" 3<&0";

/// The service, kept as its unit has systemd keep it. Dropping it kills it.
pub struct Attached {
    pub process: Service,
    pub nbd: PathBuf,
    pub vhost_user: PathBuf,
}

impl Attached {
    pub fn start(setting: &Setting, threads: usize) -> Result<Self, Error> {
        Self::of(&Build::own()?, setting, &[&format!("--threads={threads}")])
    }

    /// That of any build, with further flags.
    pub fn of(build: &Build, setting: &Setting, flags: &[&str]) -> Result<Self, Error> {
        let nbd = setting.path("nbd.sock");
        let listener = UnixListener::bind(&nbd).map_err(io("listen for the service"))?;
        let mut command = Command::new("sh");
        command.args(["-c", AS_SYSTEMD]).arg(build.file("drystone")?);
        command.args(["--cluster", &setting.cluster_flag(), "attach", "--socket"]).arg(&nbd);
        command.arg(format!("--vhost-user={}", setting.path("").display()));
        command
            .args(flags)
            .env("DRYSTONE_ATTACH_EVENT_INDEX", "true")
            .env("DRYSTONE_READ_HOST", setting.read_host)
            .env("RUST_LOG", "error");
        command.stdin(OwnedFd::from(listener)).stdout(Stdio::null());
        let process = Service::start(command)?;
        Ok(Self { process, nbd, vhost_user: setting.path(&format!("{IMAGE}.sock")) })
    }

    fn crash(&mut self) -> io::Result<()> {
        self.process.kill();
        std::thread::park_timeout(RESTART);
        self.process.restart().map_err(io::Error::other)
    }

    /// Ends it when it has given its images back, and returns its CPU time.
    pub fn end(self, setting: &mut Setting) -> Result<Duration, Error> {
        let free = || {
            if setting.is_held().map_err(io::Error::other)? {
                Err(ErrorKind::ResourceBusy.into())
            } else {
                Ok(())
            }
        };
        let time = retry(free).and_then(|()| procfs::cpu_time(self.process.child.id()));
        Ok(time.map_err(io("end the service"))?.own)
    }
}

impl Drop for Attached {
    fn drop(&mut self) {
        self.process.kill();
        let _ = std::fs::remove_file(&self.nbd);
    }
}

pub fn retry<T>(mut attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let deadline = Deadline::after(LIMIT);
    loop {
        match attempt() {
            Err(_) if !deadline.passed() => std::thread::park_timeout(LOOK),
            outcome => return outcome,
        }
    }
}

/// One run of a row, and the service's CPU time.
pub fn run(setting: &mut Setting, row: &Row, seconds: u32) -> Result<(FioResult, Duration), Error> {
    let service = Attached::start(setting, 1)?;
    let (writes, length) = (row.rw.ends_with("write"), Duration::from_secs(seconds.into()));
    let result = match row.way {
        Way::Nbd => {
            let uri = format!("nbd+unix:///{IMAGE}?socket={}", service.nbd.display());
            setting.fio(row, &Target::Nbd(uri), seconds)?
        }
        Way::NbdFront => {
            front::nbd(&service.nbd, IMAGE, writes, row.depth as u16, length).map_err(io(row.name))?
        }
        _ => front::vhost_user(&service.vhost_user, Requests::small(writes), length).map_err(io(row.name))?.0,
    };
    Ok((result, service.end(setting)?))
}

/// The longest write while the service crashes this many times.
pub fn longest_pause(setting: &mut Setting, way: Way, crashes: usize) -> Result<Duration, Error> {
    let mut service = Attached::start(setting, 1)?;
    let (nbd, vhost_user) = (service.nbd.clone(), service.vhost_user.clone());
    let length = (CALM + RESTART) * (crashes as u32 + 1);
    let longest = std::thread::scope(|scope| {
        let load = scope.spawn(|| match way {
            Way::Nbd => qemu(&nbd, length),
            _ => front::vhost_user(&vhost_user, Requests::small(true), length)
                .map(|(result, _)| result.longest),
        });
        for _ in 0..crashes {
            std::thread::park_timeout(CALM);
            service.crash()?;
        }
        load.join().map_err(|_| io::Error::other("the load has panicked"))?
    });
    service.end(setting)?;
    longest.map_err(io("write through crashes"))
}

/// The longest of writes by QEMU's NBD client, one after the other. fio's client cannot reconnect.
fn qemu(socket: &Path, length: Duration) -> io::Result<Duration> {
    let disk = format!(
        "driver=nbd,server.type=unix,server.path={},export={IMAGE},reconnect-delay=60",
        socket.display()
    );
    let mut child = Command::new("qemu-io")
        .args(["--image-opts", &disk])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let (mut input, output) = child.stdin.take().zip(child.stdout.take()).ok_or(ErrorKind::BrokenPipe)?;
    let mut lines = BufReader::new(output).lines().map_while(Result::ok);
    let (end, mut longest) = (Deadline::after(length), Duration::ZERO);
    while !end.passed() {
        let since = Stopwatch::start();
        input.write_all(b"write 0 4k\n")?;
        let said = lines.find(|line| line.contains("ops;") || line.contains("failed")).unwrap_or_default();
        if !said.contains("ops;") {
            return Err(io::Error::other(format!("qemu-io says '{said}'")));
        }
        longest = longest.max(since.elapsed());
    }
    drop(input);
    child.wait().map(|_| longest)
}
