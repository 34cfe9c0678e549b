//! A stock QEMU whose disk is an image, with the node and the `drystone attach` behind it.

use crate::error::{GuestError, demand};
use crate::prepare::{Tools, recreate_dir};
use crate::program;
use crate::programs::Built;
use demo::fleet::{Fleet, FleetPlan};
use serde_json::{Value, json};
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use support_os::deadline::Deadline;

/// Longest wait for anything, on a slow machine.
const LIMIT: Duration = Duration::from_secs(300);
/// How often it is looked.
const LOOK: Duration = Duration::from_millis(10);
/// The image, in the pool `p`.
pub const IMAGE: &str = "vm";

/// A program that is killed when it is dropped.
pub struct Running(pub Child);

impl Running {
    pub fn kill(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.kill();
    }
}

/// A host: its service, and where its virtual machine's files are.
pub struct Host {
    pub dir: PathBuf,
    pub service: Running,
}

/// A virtual machine, as its host sees it.
pub struct Machine {
    pub qemu: Running,
    monitor: BufReader<UnixStream>,
    console: PathBuf,
}

/// Everything that stays the same.
pub struct Setting {
    pub drystone: PathBuf,
    fleet: Fleet,
    /// By vhost-user instead of NBD.
    pub vhost_user: bool,
}

pub fn start(command: &mut Command) -> Result<Running, GuestError> {
    let name = Path::new(command.get_program()).display().to_string();
    command.stdin(Stdio::null()).spawn().map(Running).map_err(GuestError::io(format!("start {name}")))
}

/// Waits until something can be had.
pub fn wait_for<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> Result<T, GuestError> {
    let deadline = Deadline::after(LIMIT);
    loop {
        if let Some(found) = look() {
            return Ok(found);
        }
        if deadline.passed() {
            return Err(GuestError::TimedOut { what: what.into(), seconds: LIMIT.as_secs() });
        }
        std::thread::park_timeout(LOOK);
    }
}

/// An initial RAM disk with busybox and `init`. `/modules` there has these modules and what they need, named in the order of loading.
pub fn make_initrd(tools: &Tools, dir: &Path, modules: &[&str], init: &str) -> Result<PathBuf, GuestError> {
    const PACK: &str = r#"
        PATH=$PATH:/usr/sbin:/sbin number=10
        mkdir bin dev proc sys modules
        cp "$(command -v busybox)" bin/
        for file in $(modprobe --show-depends -a -S "$0" "$@" | awk '$1 == "insmod" && !seen[$2]++ { print $2 }'); do
            number=$((number + 1))
            xz -dc "$file" > modules/$number.ko
        done
        find . | busybox cpio -o -H newc > ../initrd"#;
    let root = dir.join("initrd-files");
    recreate_dir(&root)?;
    let failed = || GuestError::io("make the guest's files");
    std::fs::write(root.join("init"), init).map_err(failed())?;
    std::fs::set_permissions(root.join("init"), PermissionsExt::from_mode(0o755)).map_err(failed())?;
    program::run(Command::new("sh").args(["-ec", PACK, &tools.version]).args(modules).current_dir(root))?;
    Ok(dir.join("initrd"))
}

/// A host is named after its directory.
fn host_name(dir: &Path) -> String {
    dir.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

impl Setting {
    /// One node with an empty image of this size, in a directory that is created again.
    pub fn new(tools: &Tools, dir: &Path, size: &str, vhost_user: bool) -> Result<Self, GuestError> {
        recreate_dir(dir)?;
        let (drystone, _) = Built::all(tools)?.drystone(dir)?;
        let mut fleet = Fleet::prepare(FleetPlan {
            binary: drystone.clone(),
            dir: dir.into(),
            nodes: 1,
            disks: 1,
            disk_bytes: 4 << 30,
            slices: 1,
            flags: ["--cores", "1", "--cpus", "none"].map(str::to_owned).into(),
            log: "info".into(),
        })?;
        fleet.start_all()?;
        let setting = Self { drystone, fleet, vhost_user };
        setting.command(&["pool", "create", "p", "--copies", "1"])?;
        setting.command(&["image", "create", IMAGE, "--pool", "p", "--size", size])?;
        Ok(setting)
    }

    /// What `drystone attach show` prints on this host with these flags.
    pub fn shown(&self, host: &Host, flags: &[&str]) -> Result<String, GuestError> {
        let socket = format!("--socket={}/nbd.sock", host.dir.display());
        Ok(self.command(&[&["attach", "show", IMAGE, &socket], flags].concat())?.trim().to_owned())
    }

    /// What `drystone attach show` says of refusals on this host.
    pub fn notes(&self, host: &Host) -> Result<String, GuestError> {
        let mut command = Command::new(&self.drystone);
        command.args(["attach", "show", IMAGE, "--socket"]).arg(host.dir.join("nbd.sock"));
        command.env("DRYSTONE_CLUSTER", self.fleet.cluster_flag());

        let output = command.output().map_err(GuestError::io("start drystone"))?;
        Ok(String::from_utf8_lossy(&output.stderr).into_owned())
    }

    /// Copies a raw file into the empty image, through this host's service.
    pub fn fill(&self, host: &Host, file: &Path) -> Result<(), GuestError> {
        let mut command = Command::new("qemu-img");
        command.args(["convert", "-n", "--target-is-zero", "-f", "raw", "-O", "raw"]);
        program::run(command.arg(file).arg(self.shown(host, &["--for=nbd"])?)).map(drop)
    }

    /// The recommended flags for a machine's memory and disk.
    fn recipe(&self, host: &Host, memory: &str) -> Result<String, GuestError> {
        let mut flags = vec!["--memory", memory];
        if !self.vhost_user {
            flags.push("--no-vhost-user");
        }

        let recipe = self.shown(host, &flags)?;
        let is_as_meant = recipe.contains("vhost-user-blk") == self.vhost_user;
        demand(is_as_meant, || format!("the disk is attached in another way: {recipe}"))?;
        Ok(recipe)
    }

    pub fn command(&self, args: &[&str]) -> Result<String, GuestError> {
        program::run(
            Command::new(&self.drystone).args(args).env("DRYSTONE_CLUSTER", self.fleet.cluster_flag()),
        )
    }

    /// Admits a host as the destination of a migration.
    pub fn admit(&self, host: &Host) -> Result<(), GuestError> {
        self.command(&["attach", "admit", IMAGE, "--host", &host_name(&host.dir)]).map(drop)
    }

    /// A service, as each host has one.
    pub fn host(&self, dir: &Path) -> Result<Host, GuestError> {
        recreate_dir(dir)?;
        Ok(Host { dir: dir.to_owned(), service: self.service(dir)? })
    }

    pub fn service(&self, dir: &Path) -> Result<Running, GuestError> {
        let log = File::options().create(true).append(true).open(dir.join("attach.log"));
        let log = log.map_err(GuestError::io("open a log"))?;

        // Holds and admissions go by the host's name.
        let mut command = Command::new("unshare");
        command.args((!rustix::process::geteuid().is_root()).then_some("--map-root-user"));
        command
            .args(["--uts", "sh", "-c", "hostname \"$0\" && exec \"$@\"", &host_name(dir)])
            .arg(&self.drystone);
        command.args(["attach", "-v", "--threads=2", "--socket"]).arg(dir.join("nbd.sock"));
        command.env("DRYSTONE_CLUSTER", self.fleet.cluster_flag()).stdout(Stdio::null()).stderr(log);
        let service = start(&mut command)?;

        // The socket of a service that was killed listens for a moment longer.
        let is_own = |stream: &UnixStream| net_tcp::peer_process(stream) == Some(service.0.id());
        wait_for("a service", || UnixStream::connect(dir.join("nbd.sock")).ok().filter(is_own))?;
        Ok(service)
    }

    /// A virtual machine with the image, this much memory, and further flags.
    pub fn boot(&self, host: &Host, time: u32, memory: &str, flags: &[&str]) -> Result<Machine, GuestError> {
        // The disk's flags are pasted into a shell, as a person does it.
        let disk = self.recipe(host, memory)?;
        let mut command = Command::new("sh");
        command.args(["-c", &format!("exec \"$0\" \"$@\" {disk}"), "qemu-system-x86_64"]).args(flags);
        command.args(["-accel", "tcg", "-nodefaults", "-display", "none", "-no-reboot"]);
        Machine::launch(command, &host.dir, time)
    }
}

impl Machine {
    /// Starts a QEMU with a monitor. Its console and its log are files in `dir`, with this number in their names.
    pub fn launch(mut command: Command, dir: &Path, number: u32) -> Result<Self, GuestError> {
        let [console, monitor, log] =
            ["console", "monitor", "log"].map(|file| dir.join(format!("{file}{number}")));
        command.arg("-serial").arg(format!("file:{}", console.display()));
        command.arg("-qmp").arg(format!("unix:{},server=on,wait=off", monitor.display()));
        let errors = File::create_new(&log).map_err(GuestError::io("make a log"))?;
        let mut qemu = start(command.stdout(Stdio::null()).stderr(errors))?;

        let stream = wait_for("QEMU's monitor", || match qemu.0.try_wait() {
            Ok(Some(status)) => {
                Some(Err(GuestError::Demand(format!("QEMU has ended with {status}: see {}", log.display()))))
            }
            _ => UnixStream::connect(&monitor).ok().map(Ok),
        })??;
        stream.set_read_timeout(Some(LIMIT)).map_err(GuestError::io("limit a wait"))?;
        let mut machine = Self { qemu, monitor: BufReader::new(stream), console };
        machine.heard()?;
        machine.ask(json!({ "execute": "qmp_capabilities" }))?;
        Ok(machine)
    }

    /// The next message of the monitor.
    fn heard(&mut self) -> Result<Value, GuestError> {
        let mut line = String::new();
        self.monitor.read_line(&mut line).map_err(GuestError::io("hear QEMU"))?;
        serde_json::from_str(&line).map_err(|error| GuestError::Malformed {
            what: "QEMU's message".into(),
            why: format!("{error}: '{line}', process {}", self.qemu.0.id()),
        })
    }

    pub fn ask(&mut self, question: Value) -> Result<Value, GuestError> {
        self.tell(&question)?;
        loop {
            if let Some(answer) = self.next_answer(&question)? {
                return Ok(answer);
            }
        }
    }

    /// Asks without waiting for the answer.
    pub fn tell(&mut self, question: &Value) -> Result<(), GuestError> {
        writeln!(self.monitor.get_mut(), "{question}").map_err(GuestError::io("ask QEMU"))
    }

    /// The monitor's next message, unless that is an event.
    fn next_answer(&mut self, question: &Value) -> Result<Option<Value>, GuestError> {
        let mut heard = self.heard()?;
        demand(heard.get("error").is_none(), || format!("{question}: {heard}"))?;
        Ok(heard.get_mut("return").map(Value::take))
    }

    /// Whether QEMU answers what it was told before it has been silent for this long.
    pub fn answers_within(&mut self, question: &Value, silence: Duration) -> Result<bool, GuestError> {
        while self.speaks_within(silence)? {
            if self.next_answer(question)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn speaks_within(&mut self, silence: Duration) -> Result<bool, GuestError> {
        let limit = |stream: &UnixStream, time| {
            stream.set_read_timeout(Some(time)).map_err(GuestError::io("limit a wait"))
        };

        limit(self.monitor.get_ref(), silence)?;
        let speaks = self.monitor.fill_buf().is_ok();
        limit(self.monitor.get_ref(), LIMIT)?;
        Ok(speaks)
    }

    /// Waits for the end of its migration.
    pub fn outcome(&mut self) -> Result<Value, GuestError> {
        wait_for("a migration", || match self.ask(json!({ "execute": "query-migrate" })) {
            Ok(now) if !matches!(now["status"].as_str(), Some("completed" | "failed" | "cancelled")) => None,
            end => Some(end),
        })?
    }

    pub fn said(&self) -> Result<String, GuestError> {
        let said = std::fs::read(&self.console).map_err(GuestError::io("read the console"))?;
        Ok(String::from_utf8_lossy(&said).into_owned())
    }
}
