//! The demonstration: interrupted it must leave no process and no file, kept it must be what it says. (That it succeeds
//! with all its figures is what `make demo` shows in every CI run.)

use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::process::wait_for_exit;
use testbed_system::kept_demo::{KeptDemo, nothing_is_left, processes_about};
use testbed_system::{LIMIT, binary, temp_dir, wait_until};

/// Starts the demonstration, interrupts it when it prints `at`, and returns its last line.
fn interrupted_at(at: &str, signal: Signal) -> String {
    let dir = temp_dir();
    let mut demo = Command::new(binary())
        .args(["demo", "--duration", "1s", "--dir"])
        .arg(dir.path())
        .env_remove(support_os::overrides::LEASE_VARIABLE)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(demo.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains(at)), "the demonstration never printed '{at}'");
    kill_process(Pid::from_raw(demo.id() as i32).unwrap(), signal).unwrap();
    let last = lines.last().unwrap_or_default();
    assert!(wait_for_exit(&mut demo, Deadline::after(LIMIT)).unwrap().is_some(), "it does not end");
    wait_until("all its processes to be gone", || processes_about(dir.path()).is_empty());
    if signal != Signal::KILL {
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "files are left");
    }
    last
}

/// Keeps the disk of the demonstration's victim locked after its death, as the kernel of a busy machine does.
#[allow(clippy::disallowed_methods, reason = "the delay is the fault")]
fn delay_release_of_disk(base: &Path) {
    /// Longer than the demonstration's pause and the node's own patience together.
    const DELAY: Duration = Duration::from_secs(6);

    let locked_by_node = || {
        let node = base.read_dir().ok()?.next()?.ok()?.path().join("node2");
        let disk = File::open(node.join("disk")).ok().filter(|_| node.join("log").exists())?;
        disk.try_lock().is_err().then_some(disk)
    };
    let mut disk = None;
    wait_until("the node to lock its disk", || {
        disk = locked_by_node();
        disk.is_some()
    });

    let disk = disk.unwrap();
    disk.lock().unwrap();
    std::thread::sleep(DELAY);
}

#[test]
fn a_kept_cluster_that_is_ended_in_order_is_no_failure() {
    let dir = temp_dir();
    let kept = std::thread::scope(|scope| {
        scope.spawn(|| delay_release_of_disk(dir.path()));
        KeptDemo::start(dir.path())
    });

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
    let page = testbed_system::api::Client { address: address.parse().unwrap(), key: String::new() };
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
    let both = testbed_system::disk_rig::log_file(&path);
    let status = demo(&[]).stdout(both.try_clone().unwrap()).stderr(both).status().unwrap();
    let text = std::fs::read_to_string(&path).unwrap();
    assert_eq!(status.code(), Some(1));
    assert!(text.starts_with("error: ") && text.matches("error: ").count() == 1, "{text}");
    assert!(text.lines().last().unwrap().starts_with("demo: FAILED: cannot run the demonstration"), "{text}");

    let output = demo(&["--json"]).output().unwrap();
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(report["error"].as_str().unwrap().contains("--image-size must be at least"), "{report}");
    assert!(testbed_system::said(&output).lines().last().unwrap().starts_with("demo: FAILED: "));
}

#[test]
fn ctrl_c_leaves_nothing_behind() {
    assert_eq!(interrupted_at("fio: random writes", Signal::INT), "demo: FAILED: interrupted");
}

#[test]
fn its_sudden_death_leaves_no_process_behind() {
    interrupted_at("fio: random writes", Signal::KILL);
}
