//! Two clusters, and nights on which `image send` from one to the other fails.

use crate::{TestCluster, binary, pattern, said, wait_until};
use drystone::OpenMode;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

pub const MIB: u64 = 1 << 20;

pub fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Runs commands that are separated by semicolons; returns what they print.
pub fn script(cluster: &TestCluster, lines: &str) -> String {
    lines.split("; ").map(|line| cluster.ok(&words(line))).collect()
}

pub fn write(cluster: &TestCluster, image: &str, seed: u64, offset: u64, len: u64) {
    let image = cluster.client().open(image, OpenMode::ReadWrite).unwrap();
    image.write_at(offset, &pattern(seed, len as usize)).unwrap();
}

/// The oldest first.
pub fn snapshots(cluster: &TestCluster, image: &str) -> Vec<String> {
    let mut admin = cluster.admin();
    let Ok(image) = admin.image(image) else { return Vec::new() };
    admin.snapshots(image.id).unwrap().into_iter().filter(|one| !one.hidden).map(|one| one.name).collect()
}

pub fn resume_point(cluster: &TestCluster, image: &str) -> u64 {
    cluster.ok(&["image", "import", "--resume-point", image]).trim().parse().unwrap()
}

/// How a night fails. Numbers are bytes that the sender gets across first.
#[derive(Clone, Copy, Debug)]
pub enum Failure {
    Cut(u64),
    KillSender(u64),
    KillReceiver(u64),
    /// The line carries nothing more, and stays open.
    Hang(u64),
    /// The sender gets this many answers only.
    Answers(u32),
}

/// A run whose line has stalled.
pub struct Stalled {
    pub sender: Child,
    gate: PathBuf,
    receiver: Pid,
}

impl Stalled {
    /// Lets the line continue; returns whether the run has succeeded.
    pub fn release(mut self) -> bool {
        std::fs::write(&self.gate, "").unwrap();
        self.sender.wait().unwrap().success()
    }
}

/// Image `i` is sent from here to there.
pub struct Pair {
    pub here: TestCluster,
    pub there: TestCluster,
    /// What each of the source's snapshots held, as far as they were seen.
    contents: BTreeMap<String, Vec<u8>>,
    seed: u64,
}

impl Pair {
    pub fn new(image_bytes: u64) -> Self {
        Self::to(TestCluster::start(1), image_bytes)
    }

    pub fn to(there: TestCluster, image_bytes: u64) -> Self {
        script(&there, "pool create q --copies 1 --pgs 8");
        let here = TestCluster::with_image(1, image_bytes);
        there.settle();
        Self { here, there, contents: BTreeMap::new(), seed: 0 }
    }

    /// Writes new data.
    pub fn work(&mut self, offset: u64, len: u64) {
        self.seed += 1;
        write(&self.here, "i", self.seed, offset, len);
    }

    /// As ssh does, it prints a banner and hands its arguments to a shell.
    pub fn login(&self) -> String {
        let (cluster, path) =
            (self.there.fleet.cluster_flag(), binary().with_file_name("").display().to_string());
        format!("env DRYSTONE_CLUSTER={cluster} PATH={path}:$PATH sh -c 'echo Welcome; eval \"exec $*\"' ssh")
    }

    pub fn command(&self, route: [&str; 2], flags: &str) -> Command {
        let mut command = self.here.command(&["--json", "image", "send", "i"]);
        command.args(route).args(flags.split_whitespace());
        command
    }

    /// A run without a failure of the line. Returns its report or its error.
    pub fn run(&self, flags: &str) -> Result<Value, Value> {
        let output = self.command(["--to", &self.there.fleet.cluster_flag()], flags).output().unwrap();
        match output.status.code() {
            Some(0) => Ok(serde_json::from_slice(&output.stdout).unwrap()),
            _ => {
                Err(serde_json::from_str::<Value>(said(&output).lines().last().unwrap()).unwrap()["error"]
                    .take())
            }
        }
    }

    /// A run that has to leave the target equal to the source, with all its backups right and one snapshot on the source.
    #[track_caller]
    pub fn heal(&mut self, flags: &str) -> Value {
        let report = self.run(flags).unwrap();
        self.check_backups();
        assert!(self.here.export("i") == self.there.export("i"), "{report}");
        let mut own = snapshots(&self.here, "i");
        own.retain(|name| name.starts_with("send-"));
        assert_eq!(own, [snapshots(&self.there, "i").pop().unwrap()], "{report}");
        assert_eq!(resume_point(&self.there, "i"), 0);
        report
    }

    /// Every backup can be read, and has what its snapshot had.
    #[track_caller]
    pub fn check_backups(&mut self) {
        for name in snapshots(&self.here, "i") {
            self.contents.insert(name.clone(), self.here.export(&format!("i@{name}")));
        }
        for name in snapshots(&self.there, "i") {
            if let Some(content) = self.contents.get(&name) {
                assert!(*content == self.there.export(&format!("i@{name}")), "backup {name} is wrong");
            }
        }
    }

    /// Starts a run, and returns when this many bytes have been sent.
    pub fn stall(&self, bytes: u64, flags: &str) -> Stalled {
        let dir = tempfile::tempdir_in(self.here.dir.path()).unwrap().keep();
        assert!(Command::new("mkfifo").arg(dir.join("gate")).status().unwrap().success());
        let via = format!(
            "cd {}; {{ stdbuf -o0 head -c {bytes}; : >stalled; cat gate; cat; }} | sh -c 'echo $$ >pid; exec \"$@\"' sh {}",
            dir.display(),
            self.login()
        );
        let sender = self.command(["--via", &via], flags).stdout(Stdio::null()).spawn().unwrap();
        let pid =
            || std::fs::read_to_string(dir.join("pid")).ok()?.trim().parse().ok().and_then(Pid::from_raw);
        wait_until("the line to stall", || dir.join("stalled").exists() && pid().is_some());
        Stalled { sender, gate: dir.join("gate"), receiver: pid().unwrap() }
    }

    /// A run with this failure. Returns whether it has succeeded all the same.
    pub fn fail(&mut self, failure: Failure, flags: &str) -> bool {
        let through = |filter: String| {
            let output =
                self.command(["--via", &format!("{filter} {}", self.login())], flags).output().unwrap();
            assert!(matches!(output.status.code(), Some(0 | 1)), "{}", said(&output));
            output.status.success()
        };
        let has_succeeded = match failure {
            Failure::Cut(bytes) => through(format!("stdbuf -o0 head -c {bytes} |")),
            // The banner is a line, too. A shell that stayed would keep the pipe open, and the sender would wait for its timeout.
            Failure::Answers(count) => {
                through(format!("exec bash -c 'exec \"$@\" > >(stdbuf -o0 head -n {})' sh", count + 1))
            }
            Failure::KillSender(bytes) | Failure::KillReceiver(bytes) => {
                let mut stalled = self.stall(bytes, flags);
                // All whole records have been applied.
                if bytes > 2 * MIB {
                    wait_until("a checkpoint", || resume_point(&self.there, "i") > 0);
                }
                let receiver = stalled.receiver;
                match failure {
                    Failure::KillSender(_) => stalled.sender.kill().unwrap(),
                    _ => {
                        kill_process(receiver, Signal::KILL).unwrap();
                        // Until it has ended its pipe takes bytes, and the line would hang instead of breaking.
                        wait_for_exit(receiver);
                    }
                }
                let has_succeeded = stalled.release();
                wait_for_exit(receiver);
                has_succeeded
            }
            Failure::Hang(bytes) => {
                let mut stalled = self.stall(bytes, &format!("{flags} --timeout 3s"));
                assert_eq!(stalled.sender.wait().unwrap().code(), Some(1));
                wait_for_exit(stalled.receiver);
                stalled.release()
            }
        };
        self.check_backups();
        has_succeeded
    }
}

/// Of a process that is not our child.
fn wait_for_exit(pid: Pid) {
    let stat = format!("/proc/{}/stat", pid.as_raw_nonzero());
    wait_until("the receiver to end", || {
        std::fs::read_to_string(&stat).ok().is_none_or(|stat| stat.contains(") Z"))
    });
}
