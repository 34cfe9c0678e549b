//! A running guest: virtme-ng starts QEMU, QEMU writes its process number to a file, and by that it is killed.

use crate::drives::{self, Drive};
use crate::error::GuestError;
use crate::prepare::Tools;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use std::ffi::OsString;
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::process::wait_for_exit;

/// Memory.
const MEMORY: &str = "3G";
/// On the kernel's command line: NVMe drives get a queue for polling and are seen as they are (QEMU's claim to have
/// several paths, and what stands above those hides atomic writes), and a panic ends the machine.
const KERNEL_OPTIONS: &str = "nvme.poll_queues=1 nvme_core.multipath=N panic=-1";
/// An emulated processor does not speculate, and each indirect jump and each cleared byte is dear to it.
const KERNEL_TUNING: &str = "mitigations=off init_on_alloc=0 cryptomgr.notests";
/// Without the features that are slow to emulate: copies byte by byte, and a fifth level of page tables.
const CPU_MODEL: &str = "max,-erms,-fsrm,-la57";
/// How long a killed or stopped virtme-ng may take to end.
const END_LIMIT: Duration = Duration::from_secs(20);

/// A guest's processors.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Processors {
    /// Two, as fast as the host lets them be.
    Two,
    /// One, for which an instruction takes four nanoseconds, whatever else the host does: CPU times are counts of
    /// instructions, and so can be compared and have limits.
    Counted,
}

impl Processors {
    /// How many, and what QEMU is told.
    fn options(self) -> (&'static str, &'static str) {
        match self {
            Self::Two => ("2", ""),
            Self::Counted => ("1", "-icount shift=2"),
        }
    }
}

/// What to boot with.
pub struct BootPlan<'a> {
    /// Kernel and virtme-ng.
    pub tools: &'a Tools,
    /// The directory that guest and host share.
    pub share: &'a Path,
    /// Processors.
    pub processors: Processors,
    /// Drives.
    pub drives: &'a [Drive],
    /// Networks, each with a card: in the first one 10.0.0.2 is the host's loopback address, in the second 10.0.1.2.
    pub networks: usize,
    /// Further options of QEMU, as a shell reads them.
    pub qemu_options: &'a str,
    /// What the guest runs; nothing: a shell at this terminal.
    pub program: Option<Vec<OsString>>,
}

/// A guest that runs. Dropping it kills it.
pub struct Guest {
    child: Child,
    pid_file: PathBuf,
}

impl Guest {
    /// Starts it. The console's output goes to `console` in the directory above the shared one.
    pub fn boot(plan: &BootPlan<'_>) -> Result<Self, GuestError> {
        let pid_file = plan.share.with_file_name("qemu.pid");
        let _ = std::fs::remove_file(&pid_file);
        let mut command = command(plan, &pid_file);
        if plan.program.is_some() {
            let path = plan.share.with_file_name("console");
            let what = || format!("open {}", path.display());
            let console =
                File::options().create(true).append(true).open(&path).map_err(GuestError::io(what()))?;
            let errors = console.try_clone().map_err(GuestError::io(what()))?;
            // In a group of its own: a Ctrl-C is for this program, which kills the guest.
            command.stdin(Stdio::null()).stdout(console).stderr(errors).process_group(0);
        }
        let child = command.spawn().map_err(GuestError::io("start virtme-ng"))?;
        Ok(Self { child, pid_file })
    }

    /// How it ended, if it does within this time.
    pub fn ended(&mut self, within: Duration) -> Result<Option<ExitStatus>, GuestError> {
        wait_for_exit(&mut self.child, Deadline::after(within)).map_err(GuestError::io("wait for the guest"))
    }

    /// Waits for its end however long that takes.
    pub fn wait(&mut self) -> Result<ExitStatus, GuestError> {
        self.child.wait().map_err(GuestError::io("wait for the guest"))
    }

    /// SIGKILL to QEMU: for the guest, a power cut.
    pub fn cut_power(mut self) -> Result<(), GuestError> {
        let qemu = self.qemu().ok_or_else(|| GuestError::Missing("QEMU's process number".into()))?;
        kill_process(qemu, Signal::KILL).map_err(|error| GuestError::io("kill QEMU")(error.into()))?;
        match self.ended(END_LIMIT)? {
            Some(_) => Ok(()),
            None => {
                Err(GuestError::TimedOut { what: "QEMU to be gone".into(), seconds: END_LIMIT.as_secs() })
            }
        }
    }

    /// QEMU's process, as long as the number in the file is one of a QEMU.
    fn qemu(&self) -> Option<Pid> {
        let number: i32 = std::fs::read_to_string(&self.pid_file).ok()?.trim().parse().ok()?;
        let name = std::fs::read_to_string(format!("/proc/{number}/comm")).ok()?;
        name.starts_with("qemu-system").then(|| Pid::from_raw(number)).flatten()
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(Some(_))) {
            return;
        }
        if let Some(qemu) = self.qemu() {
            let _ = kill_process(qemu, Signal::KILL);
        }
        if let Some(group) = Pid::from_raw(self.child.id() as i32) {
            let _ = kill_process_group(group, Signal::KILL);
        }
        let _ = self.child.wait();
    }
}

fn command(plan: &BootPlan<'_>, pid_file: &Path) -> Command {
    let bin = plan.tools.virtme.join("bin");
    let mut path = OsString::from(&bin);
    path.push(":");
    path.push(std::env::var_os("PATH").unwrap_or_default());
    // The machine's administration programs are found in the guest, too.
    path.push(":/usr/sbin:/sbin");
    let (count, counted) = plan.processors.options();
    let mut options = format!(
        "-no-reboot -cpu {CPU_MODEL} {counted} -pidfile {} {} {}",
        pid_file.display(),
        drives::options(plan.drives),
        plan.qemu_options
    );
    options.extend((0..plan.networks).map(|n| {
        format!(
            " -netdev user,id=net{n},net=10.0.{n}.0/24,ipv6=off -device virtio-net-pci,netdev=net{n},romfile="
        )
    }));
    let mut command = Command::new("python3");
    command
        .arg(bin.join("vng"))
        .env("PYTHONPATH", &plan.tools.virtme)
        .env("PATH", path)
        .arg("--run")
        .arg(&plan.tools.kernel)
        .args(["--cpus", count, "--memory", MEMORY, "--disable-kvm", "--disable-microvm", "--user", "root"])
        .arg(format!("--append={KERNEL_OPTIONS} {KERNEL_TUNING}"))
        .arg("--rwdir")
        .arg(plan.share)
        .arg(format!("--qemu-opts={options}"));
    if let Some(program) = &plan.program {
        command.args(["--verbose", "--"]).args(program);
    }
    command
}
