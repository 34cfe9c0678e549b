//! Nodes as child processes on this machine: for the demonstration, the benchmark and the process tests.
//!
//! Every node gets a directory with its disk files, its metadata region and its log. Control ports are
//! reserved by binding port 0 first, all others are the kernel's choice. A node counts as started when it
//! has printed its `ready` line. Dropping a `Fleet` kills what still runs; a node also ends when the
//! process that started it does.

use admin_cluster::Error;
use admin_cluster::error::{at, doing};
use admin_cluster::scrape::{DataCoreCounters, NodeAddresses, scrape};
use reactor::backend::Backend;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use std::ffi::OsString;
use std::io::Read;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;
use support_os::child::kill;
use support_os::deadline::Deadline;
use support_os::paths::{bytes_of, into_text, write_durably};
use support_os::ports::free_ports;
use support_os::process::{last_lines, run_to_end, wait_for_exit, wait_readable};
use support_os::{overrides, procfs};
use wire::access::{NodeSecrets, Secret};
use wire::{ClusterId, NodeId};

/// How long a node may take until it serves, on a slow machine under load.
pub const READY_LIMIT: Duration = Duration::from_secs(30);
/// A process that has ended has left no more in its pipe.
const ERRORS_BYTES_MAX: u64 = 1 << 20;
/// How long a node may take to stop cleanly.
pub const STOP_LIMIT: Duration = Duration::from_secs(10);
/// How long the threads of a process may take to obey SIGSTOP, and how often that is checked.
const PAUSE_LIMIT: Duration = Duration::from_secs(10);
const PAUSE_POLL: Duration = Duration::from_millis(1);
/// Longest `ready` line.
const READY_LINE_BYTES_MAX: usize = 64 << 10;

/// Sends a signal to a child process. After SIGSTOP it waits until all threads have stopped: on a busy machine they continue answering
/// for a while. The wait is bounded, since a mount's thread that sleeps in the kernel on its own file system never stops.
pub fn send_signal(child: Pid, signal: Signal) -> std::io::Result<()> {
    kill_process(child, signal)?;
    if signal == Signal::STOP {
        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        support_os::deadline::wait_for(PAUSE_LIMIT, PAUSE_POLL, |has_expired| {
            match waitid(WaitId::Pid(child), options | WaitIdOptions::NOHANG) {
                Ok(None) if !has_expired => None,
                result => Some(result),
            }
        })?;
    }
    Ok(())
}

/// A cluster to be made of child processes.
#[derive(Clone, Debug)]
pub struct FleetPlan {
    /// The `drystone` program.
    pub binary: PathBuf,
    /// Directory for the nodes' directories; must exist.
    pub dir: PathBuf,
    /// Nodes, all of them voters.
    pub nodes: u64,
    /// Disks of each node.
    pub disks: u32,
    /// Bytes of each disk file (sparse).
    pub disk_bytes: u64,
    /// Slices of each disk.
    pub slices: u32,
    /// Further flags of `drystone node`.
    pub flags: Vec<String>,
    /// `RUST_LOG` of the nodes. If it is empty, they log what they do by default.
    pub log: String,
}

/// A node of the fleet.
pub struct FleetNode {
    /// Its number.
    pub id: NodeId,
    /// Its host's name.
    pub host: String,
    /// Its directory.
    pub dir: PathBuf,
    /// Its disks.
    pub disks: Vec<PathBuf>,
    /// Its control address.
    pub control: SocketAddr,
    /// Whether it keeps metadata.
    pub voter: bool,
    /// Where it serves, once it does.
    pub addresses: Option<NodeAddresses>,
    /// The backend that it has to use. Otherwise it chooses, as any process does.
    pub backend: Option<Backend>,
    child: Option<Child>,
}

/// Nodes on this machine.
pub struct Fleet {
    /// The cluster.
    pub cluster: ClusterId,
    /// Its nodes.
    pub nodes: Vec<FleetNode>,
    /// Further variables of its nodes, and of the commands that prepare their disks.
    pub variables: Vec<(&'static str, OsString)>,
    plan: FleetPlan,
}

impl Fleet {
    /// Makes directories and prepares disks; starts nothing.
    pub fn prepare(plan: FleetPlan) -> Result<Self, Error> {
        let mut fleet = Self::empty(plan)?;
        fleet.add_planned_nodes()?;
        Ok(fleet)
    }

    /// Adds as many voters as the plan says.
    pub fn add_planned_nodes(&mut self) -> Result<(), Error> {
        for control in free_ports(self.plan.nodes as usize)? {
            let disk = self.next_dir().join("disk");
            self.add(control, disk, true)?;
        }
        Ok(())
    }

    /// A fleet without nodes yet, whatever the plan says of their number: `add` brings them.
    pub fn empty(plan: FleetPlan) -> Result<Self, Error> {
        Ok(Self {
            cluster: ClusterId(support_os::random_u128()?),
            nodes: Vec::new(),
            variables: Vec::new(),
            plan,
        })
    }

    /// The directory of the node that `add` makes next.
    pub fn next_dir(&self) -> PathBuf {
        self.plan.dir.join(format!("node{}", self.nodes.len() + 1))
    }

    /// Makes the next node's directory and prepares its disks, the further ones beside `disk`; starts nothing. All voters must be
    /// there before the first node is started.
    pub fn add(&mut self, control: SocketAddr, disk: PathBuf, voter: bool) -> Result<usize, Error> {
        let (index, dir) = (self.nodes.len(), self.next_dir());
        std::fs::create_dir_all(&dir).map_err(at("make", &dir))?;
        let id = NodeId(index as u64 + 1);
        let host = format!("host{id}");
        let further =
            (2..=self.plan.disks).map(|number| PathBuf::from(format!("{}-{number}", disk.display())));
        let disks = std::iter::once(disk.clone()).chain(further).collect();
        let backend = (overrides::mixes_backends() && index.is_multiple_of(2)).then_some(Backend::Epoll);
        let node = FleetNode { id, host, dir, disks, control, voter, addresses: None, backend, child: None };
        self.nodes.push(node);
        self.prepare_disk(index)?;
        Ok(index)
    }

    /// Gives a node that does not run one more disk, and prepares it.
    pub fn add_disk(&mut self, index: usize, disk: PathBuf) -> Result<(), Error> {
        self.prepare_at(&disk)?;
        self.node(index)?.disks.push(disk);
        Ok(())
    }

    /// Prepares the disks that the plan gives a node. A file is made if it does not exist.
    pub fn prepare_disk(&self, index: usize) -> Result<(), Error> {
        let node = self.nodes.get(index).ok_or(Error::NoCluster)?;
        node.disks.iter().take(self.plan.disks as usize).try_for_each(|disk| self.prepare_at(disk))
    }

    fn prepare_at(&self, disk: &Path) -> Result<(), Error> {
        Ok(run_to_end(
            Command::new(&self.plan.binary)
                .envs(self.variables.clone())
                .args(["disk", "prepare"])
                .arg(disk)
                .args(["--create", &self.plan.disk_bytes.to_string()])
                .args(["--slices", &self.plan.slices.to_string()])
                .args(["--cluster-id", &self.cluster.to_string()]),
        )
        .map(|_| ())?)
    }

    /// Gives all nodes a secret before their first start, so that the cluster is closed. Returns a file that opens it.
    pub fn close(&self, encrypt: bool) -> Result<PathBuf, Error> {
        let random = [support_os::random_u128()?, support_os::random_u128()?].map(u128::to_le_bytes);
        let secret = Secret::new(random.as_flattened().try_into().unwrap_or_default());
        let mut secrets = NodeSecrets::closed(self.cluster, secret);
        secrets.policy.encrypt = encrypt;
        let text = serde_json::to_vec(&secrets)?;
        let files: Vec<PathBuf> = self.nodes.iter().map(|node| node.dir.join("secret")).collect();
        for file in &files {
            write_durably(file, &text, 0o600, |_| Ok(())).map_err(at("write", file))?;
        }
        files.into_iter().next().ok_or(Error::NoCluster)
    }

    /// Control addresses of all nodes, as `--cluster` wants them.
    pub fn cluster_flag(&self) -> String {
        self.nodes.iter().map(|node| node.control.to_string()).collect::<Vec<_>>().join(",")
    }

    /// Control addresses of all nodes.
    pub fn controls(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.control).collect()
    }

    /// The command line of a node.
    pub fn command(&self, node: &FleetNode) -> Command {
        let mut command = Command::new(&self.plan.binary);
        command.arg("node").args(["--cluster-id", &self.cluster.to_string()]);
        // Tests put nodes into network namespaces of their own, whose addresses are not those of loopback.
        command.env("DRYSTONE_OPEN", "true");
        for voter in self.nodes.iter().filter(|node| node.voter) {
            command.args(["--voter", &format!("{}@{}", voter.id, voter.control)]);
        }
        command
            .args(["--id", &node.id.to_string()])
            .args(["--host", &node.host])
            .args(["--control", &node.control.to_string()])
            .args(["--http", &SocketAddr::new(node.control.ip(), 0).to_string()])
            .arg("--data-dir")
            .arg(&node.dir)
            .args(node.disks.iter().flat_map(|disk| [Path::new("--disk"), disk.as_path()]))
            .arg("--die-with-parent")
            .args(&self.plan.flags)
            .env_remove("RUST_LOG")
            .envs((!self.plan.log.is_empty()).then_some(("RUST_LOG", &self.plan.log)))
            .envs(self.variables.clone())
            .envs(node.backend.map(|backend| (Backend::VARIABLE, backend.to_string())))
            // Ctrl-C at the terminal is for the parent, which stops its children in its own order.
            .process_group(0)
            .stdin(Stdio::null());
        command
    }

    /// The value that follows this flag of its nodes.
    pub fn flag(&self, name: &str) -> Option<&str> {
        self.plan.flags.iter().skip_while(|flag| *flag != name).nth(1).map(String::as_str)
    }

    /// Further flags for nodes started from now on.
    pub fn add_flags(&mut self, flags: &[&str]) {
        self.plan.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
    }

    /// Starts all nodes at once and waits until each is ready.
    pub fn start_all(&mut self) -> Result<(), Error> {
        for index in 0..self.nodes.len() {
            self.spawn(index)?;
        }
        for index in 0..self.nodes.len() {
            self.wait_ready(index)?;
        }
        Ok(())
    }

    fn node(&mut self, index: usize) -> Result<&mut FleetNode, Error> {
        let count = self.nodes.len();
        self.nodes.get_mut(index).ok_or_else(|| {
            Error::refused(format!("use node at index {index}"), format!("the fleet has {count}"))
        })
    }

    /// Starts a node without waiting for it. Its log is appended to `log` in its directory.
    pub fn spawn(&mut self, index: usize) -> Result<(), Error> {
        let node = self.nodes.get(index).ok_or(Error::NoCluster)?;
        let log_path = node.dir.join("log");
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(&log_path)
            .map_err(at("open", &log_path))?;
        let mut command = self.command(node);
        command.stdout(Stdio::piped()).stderr(log);
        let child = command.spawn().map_err(at("start", &self.plan.binary))?;
        let node = self.node(index)?;
        node.addresses = None;
        node.child = Some(child);
        Ok(())
    }

    /// Waits for a node's `ready` line.
    pub fn wait_ready(&mut self, index: usize) -> Result<&NodeAddresses, Error> {
        let node = self.node(index)?;
        let failed = |why: String| Error::Node { node: node.id, why };
        let stdout = node.child.as_mut().and_then(|child| child.stdout.as_mut());
        let stdout = stdout.ok_or_else(|| failed("it was not started".into()))?;
        match ready_line(stdout, Deadline::after(READY_LIMIT)).map_err(doing("read a node's output"))? {
            Ready::Yes(addresses) => Ok(node.addresses.insert(addresses)),
            Ready::Ended => {
                let log = last_lines(&node.dir.join("log"));
                Err(Error::Node { node: node.id, why: format!("it ended before it was ready:\n{log}") })
            }
            Ready::TooLate => Err(Error::timed_out(
                format!("node {} to be ready:\n{}", node.id, last_lines(&node.dir.join("log"))),
                READY_LIMIT,
            )),
        }
    }

    /// The process number of a running node.
    pub fn pid(&self, index: usize) -> Option<u32> {
        self.nodes.get(index)?.child.as_ref().map(Child::id)
    }

    /// How a node's process ended, if it was started, has ended, and nobody has asked it to.
    pub fn ended(&mut self, index: usize) -> Option<std::process::ExitStatus> {
        self.nodes.get_mut(index)?.child.as_mut()?.try_wait().ok().flatten()
    }

    /// SIGKILL, and waits until the process is gone.
    pub fn kill(&mut self, index: usize) -> Result<(), Error> {
        let node = self.node(index)?;
        if let Some(mut child) = node.child.take() {
            kill(&mut child).map_err(doing(format!("kill node {}", node.id)))?;
        }
        Ok(())
    }

    /// Sends a signal.
    pub fn signal(&self, index: usize, signal: Signal) -> Result<(), Error> {
        let pid = self.pid(index).and_then(|pid| Pid::from_raw(pid as i32));
        let pid = pid.ok_or(Error::refused("signal a node", "it is not running"))?;
        send_signal(pid, signal).map_err(doing("signal a node"))
    }

    /// SIGTERM, and waits for a clean end; an unclean one is an error.
    pub fn stop(&mut self, index: usize) -> Result<(), Error> {
        self.signal(index, Signal::TERM)?;
        self.wait_for_stop(index)
    }

    /// Waits for the clean end of a node that was told to stop. Told once: a node takes a second signal for
    /// impatience, and ends at once.
    fn wait_for_stop(&mut self, index: usize) -> Result<(), Error> {
        let node = self.node(index)?;
        let id = node.id;
        let Some(mut child) = node.child.take() else { return Ok(()) };
        let reaped =
            wait_for_exit(&mut child, Deadline::after(STOP_LIMIT)).map_err(doing("wait for a node"))?;

        // Without io_uring, a thread that waits for a hung drive keeps its process from being reaped. It holds only that drive.
        let may_linger = node.backend.or_else(|| Backend::detect().ok()) == Some(Backend::Epoll);
        let Some(status) = reaped.or_else(|| procfs::exit_status(child.id()).filter(|_| may_linger)) else {
            let _ = kill(&mut child);
            return Err(Error::timed_out(format!("node {id} to stop"), STOP_LIMIT));
        };
        if status.success() {
            return Ok(());
        }
        let log = last_lines(&self.node(index)?.dir.join("log"));
        Err(Error::Node { node: id, why: format!("it ended with {status}:\n{log}") })
    }

    /// Stops every node that runs, all at the same time.
    pub fn stop_all(&mut self) -> Result<(), Error> {
        for index in 0..self.nodes.len() {
            if self.pid(index).is_some() {
                self.signal(index, Signal::TERM)?;
            }
        }
        let mut first = Ok(());
        for index in 0..self.nodes.len() {
            if self.pid(index).is_some() {
                first = first.and(self.wait_for_stop(index));
            }
        }
        first
    }

    /// How a node that should not be able to run ends: exit code and what it said.
    pub fn run_expecting_failure(&mut self, index: usize) -> Result<(i32, String), Error> {
        let node = self.nodes.get(index).ok_or(Error::NoCluster)?;
        let child = self.command(node).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = child.map_err(doing("start a node"))?;
        let status =
            wait_for_exit(&mut child, Deadline::after(READY_LIMIT)).map_err(doing("wait for a node"))?;
        let Some(status) = status else {
            let _ = kill(&mut child);
            return Err(Error::timed_out("a node to fail", READY_LIMIT));
        };
        let mut said = String::new();
        if let Some(stderr) = child.stderr.as_mut() {
            said = bytes_of(stderr, ERRORS_BYTES_MAX)
                .and_then(into_text)
                .map_err(doing("read a node's errors"))?;
        }
        Ok((status.code().unwrap_or(-1), said))
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            if let Some(mut child) = node.child.take() {
                let _ = kill(&mut child);
            }
        }
    }
}

enum Ready {
    Yes(NodeAddresses),
    Ended,
    TooLate,
}

fn ready_line(stdout: &mut ChildStdout, deadline: Deadline) -> std::io::Result<Ready> {
    let mut text = Vec::new();
    loop {
        if let Some(addresses) = parse_ready(&text) {
            return Ok(Ready::Yes(addresses));
        }
        if deadline.passed() || text.len() > READY_LINE_BYTES_MAX {
            return Ok(Ready::TooLate);
        }
        wait_readable(stdout, deadline.remaining().min(Duration::from_millis(200)))?;
        let mut fds = [PollFd::new(stdout, PollFlags::IN)];
        if poll(&mut fds, Some(&Timespec { tv_sec: 0, tv_nsec: 0 }))? == 0 {
            continue;
        }
        let mut part = [0u8; 4096];
        match stdout.read(&mut part)? {
            0 => return Ok(Ready::Ended),
            bytes => text.extend_from_slice(part.get(..bytes).unwrap_or(&[])),
        }
    }
}

fn parse_ready(text: &[u8]) -> Option<NodeAddresses> {
    let text = std::str::from_utf8(text).ok()?;
    let complete = text.rfind('\n').and_then(|end| text.get(..end))?;
    complete.lines().find_map(|line| serde_json::from_str(line.strip_prefix("ready ")?).ok())
}

/// The counters of all nodes of a fleet that serve.
pub fn fleet_counters(fleet: &Fleet) -> Result<DataCoreCounters, Error> {
    let mut sum = DataCoreCounters::default();
    for addresses in fleet.nodes.iter().filter_map(|node| node.addresses.as_ref()) {
        sum.add(&scrape(addresses.http)?);
    }
    Ok(sum)
}
