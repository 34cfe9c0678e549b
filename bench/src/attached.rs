//! The image through `drystone attach`: what an operation costs by NBD and by vhost-user, and how long a crash holds it up.

use crate::rows::{Row, Way};
use crate::setting::{Build, IMAGE, IMAGE_BYTES, LIMIT, Setting, io};
use cli::deadline::{Deadline, Stopwatch};
use cli::error::CliError;
use cli::fio::{FioResult, Target};
use cli::procfs;
use local::vhost::front::{DEPTH, Front, Signal};
use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use wire::BLOCK_BYTES;

/// From a crash to the next start, as in the service's unit.
const RESTART: Duration = Duration::from_millis(100);
/// How long the load runs before and after each crash.
const CALM: Duration = Duration::from_secs(2);
/// How often something is looked for that is not announced.
const LOOK: Duration = Duration::from_millis(10);
/// Passes standard input on as systemd passes a stored socket.
const AS_SYSTEMD: &str = "LISTEN_FDS=1 LISTEN_PID=$$ exec setpriv --pdeathsig KILL \"$0\" \"$@\" 3<&0";

/// The service, kept as its unit has systemd keep it. Dropping it kills it.
struct Service {
    command: Command,
    child: Child,
    nbd: PathBuf,
    vhost_user: PathBuf,
}

impl Service {
    fn start(setting: &Setting) -> Result<Self, CliError> {
        let nbd = setting.path("nbd.sock");
        let listener = UnixListener::bind(&nbd).map_err(io("listen for the service"))?;
        let mut command = Command::new("sh");
        command.args(["-c", AS_SYSTEMD]).arg(Build::own()?.file("drystone")?);
        command.args(["--cluster", &setting.cluster_flag(), "attach", "--socket"]).arg(&nbd);
        command.arg(format!("--vhost-user={}", setting.path("").display()));
        let child = command
            .stdin(OwnedFd::from(listener))
            .stdout(Stdio::null())
            .spawn()
            .map_err(io("start the service"))?;
        Ok(Self { command, child, nbd, vhost_user: setting.path(&format!("{IMAGE}.sock")) })
    }

    fn crash(&mut self) -> io::Result<()> {
        self.child.kill().and_then(|()| self.child.wait())?;
        std::thread::park_timeout(RESTART);
        self.child = self.command.spawn()?;
        Ok(())
    }

    /// Ends it when it has given the image back, and returns its CPU time.
    fn end(self, setting: &mut Setting) -> Result<Duration, CliError> {
        let free = || {
            if setting.is_held().map_err(io::Error::other)? {
                Err(ErrorKind::ResourceBusy.into())
            } else {
                Ok(())
            }
        };
        let time = retry(free).and_then(|()| procfs::cpu_time(self.child.id()));
        Ok(time.map_err(io("end the service"))?.own)
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
        let _ = std::fs::remove_file(&self.nbd);
    }
}

fn retry<T>(mut attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let deadline = Deadline::after(LIMIT);
    loop {
        match attempt() {
            Err(_) if !deadline.passed() => std::thread::park_timeout(LOOK),
            outcome => return outcome,
        }
    }
}

/// One run of a row, and the service's CPU time.
pub fn run(setting: &mut Setting, row: &Row, seconds: u32) -> Result<(FioResult, Duration), CliError> {
    let service = Service::start(setting)?;
    let result = if row.way == Way::Nbd {
        let uri = format!("nbd+unix:///{IMAGE}?socket={}", service.nbd.display());
        setting.fio(row, &Target::Nbd(uri), seconds)?
    } else {
        let length = Duration::from_secs(seconds.into());
        machine(&service.vhost_user, row.rw.ends_with("write"), length).map_err(io(row.name))?
    };
    Ok((result, service.end(setting)?))
}

/// The longest write while the service crashes so many times.
pub fn longest_pause(setting: &mut Setting, way: Way, crashes: usize) -> Result<Duration, CliError> {
    let mut service = Service::start(setting)?;
    let (nbd, vhost_user) = (service.nbd.clone(), service.vhost_user.clone());
    let length = (CALM + RESTART) * (crashes as u32 + 1);
    let longest = std::thread::scope(|scope| {
        let load = scope.spawn(|| match way {
            Way::Nbd => qemu(&nbd, length),
            _ => machine(&vhost_user, true, length).map(|result| result.longest),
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

/// Reads or writes blocks at random with a full queue, as a virtual machine does.
fn machine(socket: &Path, writes: bool, length: Duration) -> io::Result<FioResult> {
    let cpu = || procfs::cpu_time(std::process::id()).map(|time| time.own);
    let mut front = Front::new()?;
    let mut connection = retry(|| front.connect(socket))?;
    let mut random = 1u64;
    let mut submit = |front: &mut Front, slot| {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        front.submit(slot, (random >> 32) * BLOCK_BYTES as u64 % IMAGE_BYTES, writes.then_some(random));
    };
    let (before, clock) = (cpu()?, Stopwatch::start());
    let (mut begun, mut took, mut under_way) = ([Duration::ZERO; DEPTH as usize], Vec::new(), DEPTH);
    (0..DEPTH).for_each(|slot| submit(&mut front, slot));
    while under_way > 0 {
        if front.wait(&connection)? == Signal::Closed {
            connection = retry(|| front.connect(socket))?;
        }
        while let Some((slot, outcome)) = front.answer() {
            let begun = outcome
                .and(begun.get_mut(usize::from(slot)))
                .ok_or_else(|| io::Error::other("a request has failed"))?;
            let now = clock.elapsed();
            took.push(now - std::mem::replace(begun, now));
            if now < length { submit(&mut front, slot) } else { under_way -= 1 }
        }
    }
    let (cpu, iops) = (cpu()? - before, took.len() as f64 / clock.elapsed().as_secs_f64());
    took.sort_unstable();
    let at = |percent: usize| took[(took.len() - 1) * percent / 100];
    Ok(FioResult {
        ios: took.len() as u64,
        bytes: (took.len() * BLOCK_BYTES) as u64,
        iops,
        bytes_per_second: iops * BLOCK_BYTES as f64,
        p50_us: at(50).as_secs_f64() * 1e6,
        p99_us: at(99).as_secs_f64() * 1e6,
        longest: at(100),
        cpu,
    })
}
