//! `drystone demo --keep` as a process, and the check that a demonstration leaves nothing behind.

use crate::{LIMIT, binary, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::process::{wait_for_exit, wait_readable};

/// The longest silence. The demonstration gives up by itself within four minutes when it stands still, and says why.
const STEP_LIMIT: Duration = Duration::from_secs(280);

/// Command lines of running processes that mention a path.
pub fn processes_about(path: &Path) -> Vec<String> {
    let path = path.to_str().unwrap();
    let lines = std::fs::read_dir("/proc").unwrap().flatten().filter_map(|entry| {
        let line = std::fs::read(entry.path().join("cmdline")).ok()?;
        Some(String::from_utf8_lossy(&line).replace('\0', " "))
    });
    lines.filter(|line| line.contains(path)).collect()
}

/// A demonstration that keeps its cluster, and what it has said so far.
pub struct KeptDemo {
    demo: Child,
    stdout: BufReader<ChildStdout>,
    pub said: Vec<String>,
}

impl KeptDemo {
    pub fn start(dir: &Path) -> Self {
        let mut demo = Command::new(binary())
            .args(["demo", "--keep", "--duration", "0s", "--image-size", "320MiB", "--dir"])
            .arg(dir)
            .env_remove(support_os::overrides::LEASE_VARIABLE)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let stdout = BufReader::new(demo.stdout.take().unwrap());
        let mut this = Self { demo, stdout, said: Vec::new() };
        this.until("Ctrl-C stops it");
        this
    }

    /// Reads on until a line has these words.
    pub fn until(&mut self, words: &str) -> String {
        loop {
            let deadline = Deadline::after(STEP_LIMIT);
            if self.stdout.buffer().is_empty() {
                wait_readable(self.stdout.get_ref(), deadline.remaining()).unwrap();
            }
            let mut line = String::new();
            let is_over = deadline.passed() || self.stdout.read_line(&mut line).unwrap() == 0;
            assert!(!is_over, "it never says '{words}': {:#?}", self.said);
            self.said.push(line.trim_end().to_owned());
            if line.contains(words) {
                return line;
            }
        }
    }

    /// The commands that it tells people to type, as one script.
    pub fn commands(&self) -> String {
        let after = self.said.iter().skip_while(|line| !line.contains("in another terminal"));
        let commands: Vec<&str> =
            after.skip(1).filter(|line| line.starts_with("  ")).map(String::as_str).collect();
        commands.join("\n")
    }

    pub fn interrupt(mut self) -> (Option<i32>, String) {
        kill_process(Pid::from_raw(self.demo.id() as i32).unwrap(), Signal::INT).unwrap();
        let last = self.stdout.by_ref().lines().map(Result::unwrap).last().unwrap_or_default();
        let status = wait_for_exit(&mut self.demo, Deadline::after(LIMIT)).unwrap().expect("it does not end");
        (status.code(), last)
    }
}

impl Drop for KeptDemo {
    fn drop(&mut self) {
        let _ = self.demo.kill().and_then(|()| self.demo.wait());
    }
}

pub fn nothing_is_left(dir: &Path) {
    wait_until("all its processes to be gone", || processes_about(dir).is_empty());
    assert_eq!(std::fs::read_dir(dir).unwrap().count(), 0, "files are left");
}
