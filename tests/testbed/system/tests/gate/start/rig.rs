//! A user without root, with a home directory and ports of their own.

use rustix::process::{Pid, Signal, geteuid, kill_process};
use std::ffi::OsString;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use support_os::deadline::Deadline;
use support_os::process::wait_for_exit;
use testbed_system::disk_rig::tool;
use testbed_system::{LIMIT, binary, failure, pattern, said, temp_dir, wait_until};

pub const PORT_FLAGS: [&str; 4] = ["--control-port", "--nfs-port", "--s3-port", "--api-port"];
pub const LAST_LINE: &str = "Ctrl-C stops it";

pub struct User {
    home: testbed_system::TestDir,
    _copy: tempfile::TempDir,
    pub programs: PathBuf,
    pub ports: Vec<u16>,
    uid: Option<u32>,
    variables: Vec<(&'static str, OsString)>,
}

impl User {
    pub fn new() -> Self {
        let ports = Vec::from_iter(
            support_os::ports::free_ports(PORT_FLAGS.len()).unwrap().iter().map(|at| at.port()),
        );
        // The limit on locked memory is per user, so tests do not share one.
        let uid = geteuid().is_root().then_some(20_000 + u32::from(ports[0]));
        let home = temp_dir();
        std::os::unix::fs::chown(&home, uid, uid).unwrap();
        std::fs::write(home.path().join("sample"), pattern(1, 1 << 20)).unwrap();

        // The checkout may be closed to other users.
        let program = std::env::var_os("DRYSTONE_PROGRAM").map_or_else(binary, PathBuf::from);
        let copy = tempfile::tempdir().unwrap();
        let mut programs = program.parent().unwrap().to_owned();
        if program.ancestors().any(|path| path.metadata().unwrap().permissions().mode() & 1 == 0) {
            programs = copy.path().to_owned();
            if std::fs::hard_link(&program, programs.join("drystone")).is_err() {
                tool("cp", &[program.to_str().unwrap(), programs.to_str().unwrap()]);
            }
        }

        let variables = testbed_system::chance::all_variables(copy.path());
        Self { home, _copy: copy, programs, ports, uid, variables }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// A shell in which `$DRYSTONE` is the program, which is not on the PATH, and `$FLAGS` are this user's ports.
    fn shell(&self, script: &str) -> Command {
        let flags = PORT_FLAGS.iter().zip(&self.ports).map(|(flag, port)| format!("{flag} {port} "));
        let mut command = support_os::child::command("/bin/bash".as_ref());
        command.args(["-eo", "pipefail", "-c", script]).current_dir(&self.home).env_clear();
        command
            .envs(self.variables.clone())
            .env("PATH", "/usr/local/bin:/usr/bin:/bin")
            .env("HOME", self.home.path())
            .env("TMPDIR", self.home.path());
        command.env("DRYSTONE", self.programs.join("drystone")).env("FLAGS", String::from_iter(flags));
        if let Some(uid) = self.uid {
            command.uid(uid).gid(uid);
        }
        command
    }

    pub fn ok(&self, script: &str) -> String {
        let output = self.shell(script).output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success(), "{script}\n{stdout}{}", said(&output));
        stdout
    }

    pub fn fails(&self, script: &str, words: &str) {
        // As `$0`, this word tells the check of hints whose flags they may name.
        let mut command = self.shell(script);
        command.arg("start");
        let message = failure(command);
        assert!(message.contains(words), "{script}: {message}");
    }

    pub fn refused(&self, arguments: &str, words: &str) {
        self.fails(&format!("exec \"$DRYSTONE\" start {arguments}"), words);
    }

    pub fn spawn(&self, script: &str) -> Running {
        let [stdout, stderr] = [(); 2].map(|()| tempfile::NamedTempFile::new().unwrap());
        let child =
            self.shell(script).stdout(stdout.reopen().unwrap()).stderr(stderr.reopen().unwrap()).spawn();
        Running { child: support_os::child::Child(child.unwrap()), stdout, stderr }
    }

    pub fn spawn_start(&self, arguments: &str) -> Running {
        self.spawn(&format!("exec \"$DRYSTONE\" start {arguments}"))
    }

    pub fn start(&self, arguments: &str) -> Running {
        self.spawn_start(arguments).until(LAST_LINE)
    }

    /// Stores the sample as an object, as a file and in the image.
    pub fn store(&self, running: &Running) {
        self.ok(&(running.targets()
            + r#"rclone copy sample "$bucket"
            nfs-cp sample "$file"
            qemu-img convert -n -f raw -O raw sample "$image""#));
    }

    pub fn compare(&self, running: &Running) {
        self.ok(&(running.targets()
            + r#"rclone cat "$bucket/sample" | cmp - sample
            nfs-cat "$file" | cmp - sample
            qemu-img dd -f raw bs=1M count=1 if="$image" of=read-back
            cmp read-back sample"#));
    }
}

pub struct Running {
    child: support_os::child::Child,
    stdout: tempfile::NamedTempFile,
    stderr: tempfile::NamedTempFile,
}

impl Running {
    pub fn stdout(&self) -> String {
        std::fs::read_to_string(&self.stdout).unwrap()
    }

    pub fn stderr(&self) -> String {
        std::fs::read_to_string(&self.stderr).unwrap()
    }

    pub fn until(mut self, words: &str) -> Self {
        wait_until(words, || {
            assert_eq!(self.child.0.try_wait().unwrap(), None);
            (self.stdout() + &self.stderr()).contains(words)
        });
        self
    }

    /// The printed command that begins so.
    pub fn line(&self, start: &str) -> String {
        let stdout = self.stdout();
        stdout.lines().map(str::trim).find(|line| line.starts_with(start)).expect(start).to_owned()
    }

    /// The beginning of a script that knows only what was printed.
    fn targets(&self) -> String {
        let target = |command: &str| self.line(command).replace(command, "");
        let file = target("nfs-ls ").replace('?', "/sample?");
        format!(
            "{}\nbucket={} file={file} image={}\n",
            self.line(". "),
            target("rclone ls "),
            target("qemu-img info ")
        )
    }

    /// The child process that runs this subcommand.
    pub fn service(&self, name: &str) -> Option<Pid> {
        let parent = format!("\nPPid:\t{}\n", self.child.0.id());
        std::fs::read_dir("/proc").unwrap().flatten().find_map(|entry| {
            let read = |file| std::fs::read_to_string(entry.path().join(file)).ok();
            let is_it =
                read("cmdline")?.split('\0').nth(1) == Some(name) && read("status")?.contains(&parent);
            Pid::from_raw(entry.file_name().to_str()?.parse().ok()?).filter(|_| is_it)
        })
    }

    pub fn wait(&mut self) -> ExitStatus {
        wait_for_exit(&mut self.child.0, Deadline::after(LIMIT)).unwrap().expect("it does not end")
    }

    /// Signals only the process itself, and checks that its services end with it.
    fn end(mut self, signal: Signal) -> ExitStatus {
        let services = ["node", "serve", "attach"].map(|name| self.service(name));
        kill_process(Pid::from_child(&self.child.0), signal).unwrap();
        let status = self.wait();
        for pid in services.into_iter().flatten() {
            let command_line = format!("/proc/{}/cmdline", pid.as_raw_nonzero());
            wait_until("a service to end", || std::fs::read(&command_line).unwrap_or_default().is_empty());
        }
        status
    }

    pub fn kill(self) {
        self.end(Signal::KILL);
    }

    pub fn interrupt(self) {
        assert_eq!(self.end(Signal::INT).code(), Some(0));
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Under `make` the program is a grandchild.
        if let Ok(None) = self.child.0.try_wait() {
            let _ = rustix::process::kill_process_group(Pid::from_child(&self.child.0), Signal::KILL);
        }
        if std::thread::panicking() {
            eprintln!("{}{}", self.stdout(), self.stderr());
        }
    }
}
