//! A scene of the demonstration: an image for programs that know nothing of Drystone, here QEMU's own tools over NBD.

use super::{Demo, POOL, REFRESH, STEP_LIMIT};
use admin_cluster::Error;
use admin_cluster::error::doing;
use std::ffi::OsStr;
use std::io::Read;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use support_os::child::{self, Child};
use support_os::deadline::{Deadline, Stopwatch};
use support_os::paths::bytes_of;
use support_os::process::{last_lines, wait_for_exit};

const IMAGE: &str = "disk2";
pub(super) const SOCKET: &str = "nbd.sock";
/// How much of this program is copied.
const SAMPLE_BYTES: u64 = 8 << 20;

/// What a program said, if it did what it should.
pub(super) fn said(command: &mut Command) -> Result<String, Error> {
    let what = command.get_program().to_string_lossy().into_owned();
    let output = command.stdin(Stdio::null()).output().map_err(doing(format!("start {what}")))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
    }
    let words = [output.stdout, output.stderr].concat();
    let why = String::from_utf8_lossy(&words).trim().to_owned();
    Err(Error::refused(format!("use the cluster with {what}"), why))
}

impl Demo<'_> {
    /// Copies a file into an image and compares the two.
    pub(super) fn serve(&mut self) -> Result<(), Error> {
        if Command::new("qemu-img").arg("--version").output().is_err() {
            return self.say("left out: an image over NBD, as there is no qemu-img (apt install qemu-utils)");
        }
        self.say("an image over NBD: qemu-img copies a file into it and compares the two")?;
        let file = self.dir.path().join("sample");
        let program = std::fs::File::options().read(true).open(&self.binary);
        let sample = program.and_then(|program| bytes_of(program.take(SAMPLE_BYTES), SAMPLE_BYTES));
        let mut sample = sample.map_err(doing("read this program"))?;
        sample.resize(sample.len().next_multiple_of(4096), 0);
        std::fs::write(&file, &sample).map_err(doing("make a file"))?;
        self.cluster.create_image(IMAGE, POOL, sample.len() as u64)?;
        let (stays, socket) = (self.service.is_some(), self.socket()?);
        let mut show = Command::new(&self.binary);
        show.args(["attach", "show", IMAGE, "--for", "nbd", "--socket"]).arg(socket);
        let address = said(&mut show)?;
        let raw = ["-f", "raw"];
        said(
            Command::new("qemu-img").args(["convert", "-n", "-O", "raw"]).args(raw).arg(&file).arg(&address),
        )?;
        let verdict =
            said(Command::new("qemu-img").args(["compare", "-F", "raw"]).args(raw).arg(&file).arg(&address))?;
        self.service.take_if(|_| !stays);
        self.say(&format!("      qemu-img compare: {verdict}"))
    }

    /// The socket of the service, which is started unless it runs.
    pub(super) fn socket(&mut self) -> Result<PathBuf, Error> {
        let socket = self.dir.path().join(SOCKET);
        if self.service.is_none() {
            self.service = Some(self.start_service(&socket)?);
        }
        Ok(socket)
    }

    /// This program, aimed at the cluster. Ctrl-C at the terminal is not for it.
    pub(super) fn command(&self) -> Command {
        let mut command = child::command(&self.binary);
        command.env("DRYSTONE_CLUSTER", self.fleet.cluster_flag());
        command
    }

    pub(super) fn spawn(&self, args: &[impl AsRef<OsStr>], log: &Path) -> Result<Child, Error> {
        let errors = std::fs::OpenOptions::new().create(true).append(true).open(log);
        let errors = errors.map_err(doing("make a log"))?;
        let child = self.command().args(args).stdout(Stdio::null()).stderr(errors).spawn();
        child.map(Child).map_err(doing("start a service"))
    }

    fn start_service(&self, socket: &Path) -> Result<Child, Error> {
        let log = self.dir.path().join("attach.log");
        let mut service = self.spawn(&["attach".as_ref(), "--socket".as_ref(), socket.as_os_str()], &log)?;

        let watch = Stopwatch::start();
        while !is_served(socket) {
            self.stop.check()?;
            let ended = wait_for_exit(&mut service.0, Deadline::after(REFRESH)).map_err(doing("wait"))?;
            if ended.is_some() || watch.elapsed() > STEP_LIMIT {
                let why = format!("it does not serve:\n{}", last_lines(&log));
                return Err(Error::refused("start drystone attach", why));
            }
        }
        Ok(service)
    }
}

fn is_served(socket: &Path) -> bool {
    UnixStream::connect(socket).is_ok()
}
