//! The demonstration: interrupted it must leave no process and no file, kept it must be what it says. (That it succeeds
//! with all its figures is what `make demo` shows in every CI run.)

use admin::deadline::Deadline;
use admin::system::process::{wait_for_end, wait_readable};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;
use system::{LIMIT, binary, temp_dir, wait_until};

/// The longest silence: fio writes and verifies its part of the image meanwhile, on a machine that may be busy.
const STEP_LIMIT: Duration = Duration::from_secs(180);

/// Command lines of running processes that mention a path.
fn processes_about(path: &Path) -> Vec<String> {
    let path = path.to_str().unwrap();
    let lines = std::fs::read_dir("/proc").unwrap().flatten().filter_map(|entry| {
        let line = std::fs::read(entry.path().join("cmdline")).ok()?;
        Some(String::from_utf8_lossy(&line).replace('\0', " "))
    });
    lines.filter(|line| line.contains(path)).collect()
}

/// Starts the demonstration, interrupts it when it prints `at`, and returns its last line.
fn interrupted_at(at: &str, signal: Signal) -> String {
    let dir = temp_dir();
    let mut demo = Command::new(binary())
        .args(["demo", "--seconds", "1", "--dir"])
        .arg(dir.path())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(demo.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains(at)), "the demonstration never printed '{at}'");
    kill_process(Pid::from_raw(demo.id() as i32).unwrap(), signal).unwrap();
    let last = lines.last().unwrap_or_default();
    assert!(wait_for_end(&mut demo, Deadline::after(LIMIT)).unwrap().is_some(), "it does not end");
    wait_until("all its processes to be gone", || processes_about(dir.path()).is_empty());
    if signal != Signal::KILL {
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "files are left");
    }
    last
}

/// A demonstration that keeps its cluster, and what it has said so far.
struct Kept {
    demo: Child,
    stdout: BufReader<ChildStdout>,
    said: Vec<String>,
}

impl Kept {
    fn start(dir: &Path) -> Self {
        let mut demo = Command::new(binary())
            .args(["demo", "--keep", "--seconds", "0", "--image-size", "320MiB", "--dir"])
            .arg(dir)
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
    fn until(&mut self, words: &str) -> String {
        let deadline = Deadline::after(STEP_LIMIT);
        loop {
            if self.stdout.buffer().is_empty() {
                wait_readable(self.stdout.get_ref(), deadline.left()).unwrap();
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
    fn commands(&self) -> String {
        let after = self.said.iter().skip_while(|line| !line.contains("in another terminal"));
        let commands: Vec<&str> =
            after.skip(1).filter(|line| line.starts_with("  ")).map(String::as_str).collect();
        commands.join("\n")
    }

    fn interrupt(mut self) -> (Option<i32>, String) {
        kill_process(Pid::from_raw(self.demo.id() as i32).unwrap(), Signal::INT).unwrap();
        let last = self.stdout.by_ref().lines().map(Result::unwrap).last().unwrap_or_default();
        let status = wait_for_end(&mut self.demo, Deadline::after(LIMIT)).unwrap().expect("it does not end");
        (status.code(), last)
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        let _ = self.demo.kill().and_then(|()| self.demo.wait());
    }
}

fn nothing_is_left(dir: &Path) {
    wait_until("all its processes to be gone", || processes_about(dir).is_empty());
    assert_eq!(std::fs::read_dir(dir).unwrap().count(), 0, "files are left");
}

#[test]
fn a_kept_cluster_is_used_as_printed_a_dead_node_is_told_and_ctrl_c_clears_it_away() {
    let dir = temp_dir();
    let mut kept = Kept::start(dir.path());
    let commands = kept.commands();
    assert!(commands.contains("drystone status") && commands.contains("fio "), "{commands}");
    let shell = Command::new("sh").args(["-e", "-c", &commands]).current_dir(dir.path()).output().unwrap();
    let said = String::from_utf8_lossy(&shell.stdout);
    assert!(shell.status.success(), "{commands}\n{said}{}", String::from_utf8_lossy(&shell.stderr));
    assert!(said.contains("disk1") && said.contains("err= 0"), "{said}");

    let node = kept.said.iter().find(|line| line.starts_with("node 2: process ")).unwrap();
    let pid: i32 = node.split([' ', ',']).nth(3).unwrap().parse().unwrap();
    kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap();
    let told = kept.until("has ended by itself");
    assert!(told.contains("node 2") && told.contains("SIGKILL"), "{told}");
    let (code, last) = kept.interrupt();
    assert_eq!(code, Some(1), "{last}");
    assert!(last.starts_with("demo: FAILED: node 2 cannot run: it has ended by itself"), "{last}");
    nothing_is_left(dir.path());
}

#[test]
fn a_kept_cluster_that_is_ended_in_order_is_no_failure() {
    let dir = temp_dir();
    let kept = Kept::start(dir.path());
    for words in [
        "on the 2+1 pool: 16384 operations, all verified",
        "rebuilt shards: 8192 blocks verified",
        "home@monday has the old data: 32 files verified",
        "32 objects read back and verified",
    ] {
        assert!(kept.said.iter().any(|line| line.contains(words)), "{words}: {:#?}", kept.said);
    }
    let link = kept.said.iter().find_map(|line| line.strip_prefix("The page: http://")).unwrap();
    let (address, token) = link.split_once("/#login=").unwrap();
    let page = system::api::Client { address: address.parse().unwrap(), key: String::new() };
    assert_eq!(page.post("session/login", serde_json::json!({"token": token})).ok()["may_change"], true);
    assert_eq!(kept.interrupt(), (Some(0), "demo: ok".to_owned()));
    nothing_is_left(dir.path());
}

#[test]
fn how_it_ended_is_the_last_line_and_json_is_alone_on_standard_output() {
    let demo = |json: &[&str]| {
        let mut demo = Command::new(binary());
        demo.args(["demo", "--image-size", "1MiB"]).args(json).stdin(Stdio::null());
        demo
    };
    let dir = temp_dir();
    let path = dir.path().join("both");
    let both = system::disk_rig::log_file(&path);
    let status = demo(&[]).stdout(both.try_clone().unwrap()).stderr(both).status().unwrap();
    let text = std::fs::read_to_string(&path).unwrap();
    assert_eq!(status.code(), Some(1));
    assert!(text.starts_with("error: ") && text.matches("error: ").count() == 1, "{text}");
    assert!(text.lines().last().unwrap().starts_with("demo: FAILED: cannot run the demonstration"), "{text}");

    let output = demo(&["--json"]).output().unwrap();
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(report["error"].as_str().unwrap().contains("--image-size must be at least"), "{report}");
    assert!(system::said(&output).lines().last().unwrap().starts_with("demo: FAILED: "));
}

#[test]
fn ctrl_c_leaves_nothing_behind() {
    assert_eq!(interrupted_at("fio: random writes", Signal::INT), "demo: FAILED: interrupted");
}

#[test]
fn its_sudden_death_leaves_no_process_behind() {
    interrupted_at("fio: random writes", Signal::KILL);
}
