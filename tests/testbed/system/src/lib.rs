//! What the process tests share: clusters of real node processes, and the command run as a person would.
//!
//! Nothing here sleeps: every wait is for a condition, with a deadline after which the test fails.

#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

pub mod api;
pub mod backup_year;
mod cases;
pub mod chance;
pub mod clients;
pub mod damage;
pub mod disk_rig;
mod disks;
pub mod files;
pub mod fio;
pub mod hints;
pub mod hosts;
pub mod kept_demo;
pub mod losing;
pub mod many_images;
pub mod many_keys;
pub mod moving;
pub mod nbd;
mod pace;
pub mod pages;
pub mod put_back;
pub mod restoring;
pub mod s3;
pub mod sending;
mod settling;
pub mod sites;
pub mod stalled;
pub mod stepwise;
mod test_dir;
pub mod trees;

pub use chance::use_short_leases;
pub use disks::use_one_disk;
pub use test_dir::{TestDir, temp_dir};

use admin_cluster::cluster::Cluster;
use admin_cluster::scrape::{NodeToken, PageClient};
use admin_reports::health::ClusterStatus;
use demo::fleet::{Fleet, FleetPlan};
use drystone::blocking;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::OnceLock;
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::process::{run_to_end, wait_for_exit};

/// Deadline of everything that should take a moment; generous, because the machine may be busy.
pub const LIMIT: Duration = Duration::from_secs(60);
/// Bytes of a test node's disks together, and their slices: one for each data core.
pub const DISK_BYTES: u64 = 1 << 30;
const SLICES: u32 = 2;

static CHOSEN_BINARY: OnceLock<PathBuf> = OnceLock::new();

/// Names the program under test, for a user of the rigs that is not one of cargo's tests.
pub fn choose_binary(path: PathBuf) {
    assert!(path.exists(), "{} is missing", path.display());
    CHOSEN_BINARY.set(path).expect("the program to be chosen only once");
}

/// The folder with the programs and libraries of this test's build. Cargo puts the test itself into `build/CRATE/HASH/out` below it.
pub fn build_dir() -> PathBuf {
    let test_program = std::env::current_exe().unwrap();
    let build = test_program
        .ancestors()
        .find(|folder| folder.ends_with("build"))
        .expect("a test that cargo has built");
    build.parent().unwrap().to_owned()
}

/// The program under test. Unless one was chosen, it is of the same build as this test.
pub fn binary() -> PathBuf {
    if let Some(chosen) = CHOSEN_BINARY.get() {
        return chosen.clone();
    }

    let path = build_dir().join("drystone");
    assert!(path.exists(), "{} is missing: `make test` builds it", path.display());
    path
}

/// A cluster of processes with its directory. Dropping it kills what still runs and removes everything.
pub struct TestCluster {
    pub fleet: Fleet,
    pub dir: TestDir,
}

impl TestCluster {
    /// Prepares nodes and starts none.
    pub fn prepared(nodes: u64) -> Self {
        Self::prepared_with(nodes, &[])
    }

    /// The same, of which only the first three vote.
    pub fn with_three_voters(nodes: usize) -> Self {
        let mut cluster = Self::prepared(3);
        for control in support_os::ports::free_ports(nodes - 3).unwrap() {
            let disk = cluster.fleet.next_dir().join("disk");
            cluster.fleet.add(control, disk, false).unwrap();
        }
        cluster
    }

    /// The same, of nodes with further flags.
    pub fn prepared_with(nodes: u64, flags: &[&str]) -> Self {
        Self::prepared_as(binary(), nodes, flags)
    }

    /// The same, of a program that becomes the node's in its own way.
    pub fn prepared_as(binary: PathBuf, nodes: u64, flags: &[&str]) -> Self {
        let dir = temp_dir();
        Self::planned(FleetPlan { binary, ..Self::usual_plan(&dir, nodes, flags) }, dir)
    }

    /// The plan of `prepared_with`.
    pub fn usual_plan(dir: &TestDir, nodes: u64, flags: &[&str]) -> FleetPlan {
        let usual = ["--cores", "2", "--cpus", "none", "--meta-bytes", "16MiB"];
        let disks = disks::per_node();
        FleetPlan {
            binary: binary(),
            dir: dir.path().to_path_buf(),
            nodes,
            disks,
            disk_bytes: DISK_BYTES / u64::from(disks),
            slices: SLICES / disks,
            flags: usual.iter().chain(flags).map(|flag| (*flag).to_owned()).collect(),
            log: "info".into(),
        }
    }

    /// The same, by any plan in this directory.
    pub fn planned(plan: FleetPlan, dir: TestDir) -> Self {
        let seed_file = chance::write_seed(dir.path());
        let mut fleet = Fleet::empty(plan).unwrap();
        fleet.cluster = wire::ClusterId(support_os::overrides::next_identifier(&seed_file).unwrap());
        fleet.variables = chance::variables(seed_file);

        fleet.add_planned_nodes().unwrap();
        Self { fleet, dir }
    }

    /// A pool `p` of three copies with an image `i`, all of it clean.
    pub fn make_image(&self, image_bytes: u64) {
        self.ok(&["pool", "create", "p", "--copies", "3", "--pgs", "8"]);
        self.settle();
        self.ok(&["image", "create", "i", "--pool", "p", "--size", &image_bytes.to_string()]);
    }

    /// The number of the node that leads the metadata.
    pub fn metadata_leader(&self) -> u64 {
        let voters = self.ok(&["meta", "voters", "ls"]);
        let line = voters.lines().find(|line| line.split_whitespace().nth(1) == Some("leader"));
        line.and_then(|line| line.split_whitespace().next()?.parse().ok()).expect(&voters)
    }

    /// What a node's metrics page says.
    pub fn metrics(&self, index: usize) -> String {
        let node = &self.fleet.nodes[index];
        let token = NodeToken { cluster: self.fleet.cluster, file: node.dir.join("secret") };
        let reader = PageClient::new(Some(&token), Some(token.cluster));
        reader.page(node.addresses.as_ref().unwrap().http, "/metrics", LIMIT).unwrap()
    }

    /// Starts a cluster and waits until every node serves.
    pub fn start(nodes: u64) -> Self {
        let mut cluster = Self::prepared(nodes);
        cluster.fleet.start_all().unwrap();
        cluster
    }

    /// Starts a node and waits until it serves.
    pub fn start_node(&mut self, index: usize) {
        self.fleet.spawn(index).unwrap();
        self.fleet.wait_ready(index).unwrap();
    }

    /// Imports bytes as an image of pool `p`.
    pub fn import(&self, name: &str, bytes: &[u8]) {
        let file = self.dir.path().join("import");
        std::fs::write(&file, bytes).unwrap();
        self.ok(&["image", "import", file.to_str().unwrap(), name, "--pool", "p"]);
    }

    /// All bytes of an image.
    pub fn export(&self, name: &str) -> Vec<u8> {
        let output = self.command(&["image", "export", name, "-"]).output().unwrap();
        assert!(output.status.success(), "{}", said(&output));
        output.stdout
    }

    /// A cluster with a pool `p` of as many copies as nodes, all of it clean, and an image `i`.
    pub fn with_image(nodes: u64, image_bytes: u64) -> Self {
        let cluster = Self::start(nodes);
        cluster.ok(&["pool", "create", "p", "--copies", &nodes.to_string(), "--pgs", "8"]);
        cluster.settle();
        cluster.ok(&["image", "create", "i", "--pool", "p", "--size", &image_bytes.to_string()]);
        cluster
    }

    /// Administration in this process.
    pub fn admin(&self) -> Cluster {
        Cluster::at(&self.fleet.controls()).unwrap()
    }

    /// Makes an image smaller in its record, and erases nothing: as a command that is cut off.
    pub fn begin_shrink(&self, name: &str, size_bytes: u64) {
        let mut admin = self.admin();
        let reads = [placement::key::image_name(name), placement::key::image(admin.image(name).unwrap().id)];
        admin
            .change("the image", &reads, |keys| meta::txn::resize_image(keys, name, size_bytes, true))
            .unwrap();
    }

    /// Waits until the cluster has come to rest: see `settling`.
    pub fn settle(&self) -> ClusterStatus {
        let nodes = self.fleet.nodes.iter().enumerate();
        let ended =
            nodes.filter(|(index, node)| node.addresses.is_some() && self.fleet.pid(*index).is_none());
        settling::settle(&mut self.admin(), &Vec::from_iter(ended.map(|(_, node)| node.id)))
    }

    /// A client with a thread of its own.
    pub fn client(&self) -> blocking::Cluster {
        blocking::Cluster::connect(&self.fleet.controls(), drystone::Options::default()).unwrap()
    }

    /// The command, against this cluster.
    pub fn command(&self, args: &[&str]) -> Command {
        self.command_of(&binary(), args)
    }

    /// The same with the program of any release.
    pub fn command_of(&self, program: &std::path::Path, args: &[&str]) -> Command {
        let mut command = Command::new(program);
        command.args(args).env("DRYSTONE_CLUSTER", self.fleet.cluster_flag()).stdin(Stdio::null());
        command.envs(self.fleet.variables.clone());
        command
    }

    /// Runs the command and demands success; returns what it printed.
    pub fn ok(&self, args: &[&str]) -> String {
        let output = self.command(args).output().unwrap();
        assert!(output.status.success(), "drystone {args:?}: {}", said(&output));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs the command and demands that it fails with exit code 1; returns what it said.
    pub fn fails(&self, args: &[&str]) -> String {
        failure(self.command(args))
    }
}

/// Runs a command that must fail with exit code 1, without a panic; returns what it said.
pub fn failure(mut command: Command) -> String {
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = child.unwrap();
    if wait_for_exit(&mut child, Deadline::after(LIMIT)).unwrap().is_none() {
        child.kill().unwrap();
        let output = child.wait_with_output().unwrap();
        panic!("gave up waiting for the end of {command:?}: {}", said(&output));
    }
    let output = child.wait_with_output().unwrap();
    let said = said(&output);
    assert_eq!(output.status.code(), Some(1), "{command:?}: {said}");
    assert!(said.lines().any(|line| line.starts_with("error: ")), "{said}");
    assert!(!said.contains("panicked"), "{said}");
    hints::check_failure(&command, &said);
    said
}

/// Standard error of a finished program.
pub fn said(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Waits until a condition holds. The longer that takes, the less often it is checked: most checks start a process.
pub fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    const PAUSE_MIN: Duration = Duration::from_millis(5);
    const PAUSE_MAX: Duration = Duration::from_millis(250);

    let deadline = Deadline::after(LIMIT);
    while !holds() {
        assert!(!deadline.passed(), "gave up waiting for {what}");
        let waited = LIMIT - deadline.remaining();
        std::thread::park_timeout((waited / 4).clamp(PAUSE_MIN, PAUSE_MAX));
    }
}

/// Bytes that differ from block to block and from seed to seed.
pub fn pattern(seed: u64, bytes: usize) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut out = vec![0; bytes.next_multiple_of(8)];
    for word in out.as_chunks_mut().0 {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        *word = state.to_le_bytes();
    }
    out.truncate(bytes);
    out
}

/// Copies a file or a directory, holes as holes.
pub fn sparse_copy(from: impl AsRef<Path>, to: impl AsRef<Path>) {
    run_to_end(Command::new("cp").args(["-r", "--sparse=always"]).args([from.as_ref(), to.as_ref()]))
        .unwrap();
}

/// Makes a file of zeroes, in place of any that is there.
pub fn sparse_file(path: &Path, bytes: u64) {
    let file = std::fs::OpenOptions::new().create(true).write(true).truncate(true).open(path);
    file.unwrap().set_len(bytes).unwrap();
}

/// The library that gives a program a wrong clock.
pub fn libfaketime() -> PathBuf {
    let dirs = std::fs::read_dir("/usr/lib").unwrap().map(|entry| entry.unwrap().path());
    let mut paths = dirs.map(|dir| dir.join("faketime/libfaketimeMT.so.1"));
    paths.find(|path| path.exists()).expect("libfaketime: run deploy/install-tools")
}

/// Lets this process open as many files as its hard limit allows.
pub fn raise_open_file_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    let hard_limit = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: hard_limit, maximum: hard_limit }).unwrap();
}
