//! Hosts as `drystone cluster` sets them up: a directory and an address each, with the default ports, in a network of their own.

use crate::{LIMIT, TestDir, binary, chance, failure, said, settling, temp_dir, wait_until};
use node::config::ConfigFile;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use support_os::deadline::Deadline;
use support_os::overrides::SMALL_THRESHOLDS_VARIABLE;
use support_os::process::wait_for_exit;
use testbed_rig::lan::{self, LanHost};

const SMALL_NODE: &str = "--set cores=1 --set cpus=[] --set meta_bytes='16M' --set buffer_bytes='16M'";
/// All hosts of a test share the machine's processors, so none may pin its cores.
const UNPINNED_NODE: &str = "--set cpus=[]";

/// Runs the calling test again in namespaces of its own, and there its body.
pub fn isolated(body: impl FnOnce()) {
    const INSIDE: &str = "DRYSTONE_TEST_ISOLATED";
    if std::env::var_os(INSIDE).is_some() {
        run("ip link set lo up");
        return body();
    }
    let output = Command::new("unshare")
        .args((!rustix::process::geteuid().is_root()).then_some("--map-root-user"))
        .args(["--net", "--pid", "--fork", "--mount-proc", "--kill-child"])
        .arg(std::env::current_exe().unwrap())
        .args(["--include-ignored", "--nocapture", "--exact", std::thread::current().name().unwrap()])
        .env(INSIDE, "1")
        .stderr(Stdio::inherit())
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(printed.contains(" 1 passed"), "the test failed in its namespaces:\n{printed}");
    print!("{printed}");
}

/// The hosts on the switch. A test in `isolated` has its process to itself, and they last as long as that.
static LAN_HOSTS: Mutex<Vec<&LanHost>> = Mutex::new(Vec::new());

/// Creates the switch of a `testbed_rig::lan`, and gives its programs an empty `/run`. Only inside `isolated`.
pub fn create_lan() {
    run("mount -t tmpfs none /run");
    lan::create_switch().unwrap();
}

/// Connects a further host to the switch. Returns its index, which counts from 0.
pub fn plug_in() -> usize {
    let mut hosts = LAN_HOSTS.lock().unwrap();
    let index = hosts.len();
    let host = LanHost::plug_in(index, format!("port{index}")).unwrap();
    hosts.push(Box::leak(Box::new(host)));
    index
}

pub fn lan_host(index: usize) -> &'static LanHost {
    LAN_HOSTS.lock().unwrap()[index]
}

/// What this starts runs on the host with this index.
pub fn in_network<T>(index: usize, work: impl FnOnce() -> T) -> T {
    lan_host(index).namespace.inside(work).unwrap()
}

/// Runs a program that must succeed; returns what it printed.
pub fn run(line: &str) -> String {
    let output = Command::new("env").args(line.split(' ')).output().unwrap();
    assert!(output.status.success(), "{line}: {}", said(&output));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

#[track_caller]
pub fn assert_says(text: &str, words: &str) {
    assert!(text.contains(words), "{words:?} is not in:\n{text}");
}

/// Host N is called hN, has the address 127.0.0.N, and blank disks `a` and `b` in its directory.
pub struct Host {
    pub name: String,
    pub address: String,
    node: Option<Child>,
    /// The flags of `setup` that set keys of its configuration.
    settings: &'static str,
    variables: Vec<(&'static str, OsString)>,
    dir: TestDir,
}

impl Host {
    pub fn new(number: u8) -> Self {
        let dir = temp_dir();
        let host = Self {
            name: format!("h{number}"),
            address: format!("127.0.0.{number}"),
            node: None,
            settings: SMALL_NODE,
            variables: chance::variables(chance::write_seed(dir.path())),
            dir,
        };
        host.blank("a", 512);
        host.blank("b", 512);
        host
    }

    /// A further host on the switch, on which nothing runs yet. Its commands run there only by `in_network`.
    pub fn plugged_in() -> Self {
        let index = plug_in();
        let mut host = Self::new(index as u8 + 1);
        host.address = lan::address(index).to_string();
        host
    }

    /// Gives it the product's own sizes and thresholds, in place of those for tests. This comes before `setup`.
    pub fn use_defaults(&mut self) {
        self.settings = UNPINNED_NODE;
        self.variables.retain(|(name, _)| *name != SMALL_THRESHOLDS_VARIABLE);
    }

    /// A running cluster with one disk of this many MiB on each host, and its token.
    pub fn cluster<const N: usize>(mebibytes: [u64; N]) -> ([Self; N], String) {
        let mut token = String::new();
        let hosts = std::array::from_fn(|at| {
            let mut host = Self::new(at as u8 + 1);
            host.blank("a", mebibytes[at]);
            match at {
                0 => token = host.create("--disk a"),
                _ => drop(host.ok(&host.join(&token, "--disk a"))),
            }
            host.start();
            host
        });
        wait_until("three voters", || N < 3 || hosts.iter().all(|host| host.voters() == [1, 2, 3]));
        (hosts, token)
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn blank(&self, name: &str, mebibytes: u64) {
        super::sparse_file(&self.path(name), mebibytes << 20);
    }

    pub fn text(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    /// Replaces text in its configuration.
    pub fn edit(&self, from: &str, to: &str) {
        assert_says(&self.text("node.toml"), from);
        std::fs::write(self.path("node.toml"), self.text("node.toml").replace(from, to)).unwrap();
    }

    pub fn config(&self) -> ConfigFile {
        ConfigFile::read(&self.path("node.toml")).unwrap()
    }

    pub fn voters(&self) -> Vec<u64> {
        self.config().cluster.voters.unwrap().iter().map(|voter| voter.node.0).collect()
    }

    /// The line of `cluster create` or `cluster join` with this host's flags.
    pub fn setup(&self, words: &str) -> String {
        format!(
            "cluster {words} --no-start --data-dir var --host {} --address {} {}",
            self.name, self.address, self.settings
        )
    }

    /// Creates a cluster, which is open unless the flags have `--closed`. Returns the token in the line that is printed.
    pub fn create(&self, flags: &str) -> String {
        let access = if flags.contains("--closed") || flags.contains("--open") { "" } else { "--open" };
        let printed = self.ok(&self.setup(&format!("create {access} {flags}")));
        let (_, rest) =
            printed.split_once(&format!("drystone cluster join {} --token ", self.address)).unwrap();
        rest.split(' ').next().unwrap().to_owned()
    }

    pub fn join(&self, token: &str, flags: &str) -> String {
        self.setup(&format!("join 127.0.0.1 --token {token} {flags}"))
    }

    pub fn command(&self, line: &str) -> Command {
        let mut command = Command::new(binary());
        command.args(line.split_whitespace()).current_dir(self.dir.path()).stdin(Stdio::null());
        command.env("DRYSTONE_CONFIG", self.path("node.toml")).env_remove("DRYSTONE_CLUSTER");
        command.envs(self.variables.clone());
        command
    }

    /// Standard output and error of a command that must succeed.
    #[track_caller]
    pub fn ok(&self, line: &str) -> String {
        let output = self.command(line).output().unwrap();
        assert!(output.status.success(), "{line}: {}", said(&output));
        format!("{}{}", String::from_utf8_lossy(&output.stdout), said(&output))
    }

    #[track_caller]
    pub fn json(&self, line: &str) -> Value {
        serde_json::Deserializer::from_str(&self.ok(&format!("{line} --json")))
            .into_iter()
            .next()
            .unwrap()
            .unwrap()
    }

    #[track_caller]
    pub fn refuses(&self, line: &str, words: &str) {
        assert_says(&failure(self.command(line)), words);
    }

    /// Waits until its cluster, which must be open, has come to rest.
    pub fn settle(&self) {
        let control = format!("{}:7700", self.address).parse().unwrap();
        settling::settle(&mut admin_cluster::cluster::Cluster::at(&[control]).unwrap(), &[]);
    }

    pub fn wait_for_status(&self, words: &str) {
        wait_until(words, || self.ok("status").contains(words));
    }

    pub fn wait_for_log(&self, words: &str) {
        wait_until(words, || self.text("log").contains(words));
    }

    pub fn spawn(&mut self) {
        self.blank("log", 0);
        let log = || std::fs::OpenOptions::new().append(true).open(self.path("log")).unwrap();
        self.node =
            Some(self.command("node --config node.toml").stdout(log()).stderr(log()).spawn().unwrap());
    }

    pub fn start(&mut self) {
        self.spawn();
        self.wait_for_log("ready {");
    }

    /// Ends its node as systemd does.
    pub fn stop(&mut self) {
        let node = self.node.as_mut().unwrap();
        kill_process(Pid::from_child(node), Signal::TERM).unwrap();

        let ended = wait_for_exit(node, Deadline::after(LIMIT)).unwrap();
        assert!(
            ended.is_some_and(|status| status.success()),
            "the node of {} stops with {ended:?}",
            self.name
        );
        self.node = None;
    }

    /// Kills its node, and waits until the kernel has given the ports back.
    pub fn kill(&mut self) {
        let mut node = self.node.take().unwrap();
        node.kill().and_then(|()| node.wait()).unwrap();
        let is_free = |port| node::check::port(format!("{}:{port}", self.address).parse().unwrap()).is_ok();
        wait_until("free ports", || [7700, 7710, 7780].into_iter().all(is_free));
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let _ = self.node.take().map(|mut node| node.kill().and_then(|()| node.wait()));
    }
}
