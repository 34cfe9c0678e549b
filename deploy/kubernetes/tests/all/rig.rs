//! Storage nodes, the driver, and calls to it.

pub use crate::proto::volume_capability::access_mode::Mode::{self, *};
use crate::proto::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};
use crate::proto::volume_content_source::{SnapshotSource, Type, VolumeSource};
pub use crate::proto::*;
pub use rustix::process::Signal;
pub use serde_json::{Value, json};
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::os::unix::process::CommandExt;
use std::path::Path;
pub use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
pub use tonic::Code::*;

pub const MIB: i64 = 1 << 20;
/// Only a test that fails waits this long.
const PATIENCE: Duration = Duration::from_secs(180);

/// A message with these fields, each converted by `into`. The others are a base's, or empty.
macro_rules! message {
    ($kind:ident { $($field:ident: $value:expr),* $(,)? }) => { $kind { $($field: $value.into(),)* ..Default::default() } };
    ($kind:ident { $($field:ident: $value:expr,)* ..$base:expr }) => { $kind { $($field: $value.into(),)* ..$base } };
}

/// Sends a request, which must succeed.
macro_rules! ok {
    ($rig:expr, $($request:tt)*) => { $rig.call(message!($($request)*)).unwrap() };
}

/// Sends a request, which must fail with this code.
macro_rules! refused {
    ($rig:expr, $code:expr, $($request:tt)*) => {{
        let status = $rig.call(message!($($request)*)).unwrap_err();
        assert_eq!(status.code(), $code, "{status}");
        status
    }};
}

pub trait Call: prost::Message + Clone + 'static {
    type Reply: prost::Message + Default + 'static;
    fn path() -> String;
}

macro_rules! calls {
    ($service:ident: $($request:ident $reply:ident)*) => {$(
        impl Call for $request {
            type Reply = $reply;
            fn path() -> String {
                format!("/csi.v1.{}/{}", stringify!($service), stringify!($request).trim_end_matches("Request"))
            }
        }
    )*};
}
calls! { Identity:
    GetPluginInfoRequest GetPluginInfoResponse
    GetPluginCapabilitiesRequest GetPluginCapabilitiesResponse
    ProbeRequest ProbeResponse
}
calls! { Controller:
    CreateVolumeRequest CreateVolumeResponse
    DeleteVolumeRequest DeleteVolumeResponse
    ControllerPublishVolumeRequest ControllerPublishVolumeResponse
    ControllerUnpublishVolumeRequest ControllerUnpublishVolumeResponse
    ValidateVolumeCapabilitiesRequest ValidateVolumeCapabilitiesResponse
    ListVolumesRequest ListVolumesResponse
    GetCapacityRequest GetCapacityResponse
    ControllerGetCapabilitiesRequest ControllerGetCapabilitiesResponse
    CreateSnapshotRequest CreateSnapshotResponse
    DeleteSnapshotRequest DeleteSnapshotResponse
    ListSnapshotsRequest ListSnapshotsResponse
    ControllerExpandVolumeRequest ControllerExpandVolumeResponse
    ControllerGetVolumeRequest ControllerGetVolumeResponse
    ControllerModifyVolumeRequest ControllerModifyVolumeResponse
}
calls! { GroupController:
    GroupControllerGetCapabilitiesRequest GroupControllerGetCapabilitiesResponse
    CreateVolumeGroupSnapshotRequest CreateVolumeGroupSnapshotResponse
    DeleteVolumeGroupSnapshotRequest DeleteVolumeGroupSnapshotResponse
    GetVolumeGroupSnapshotRequest GetVolumeGroupSnapshotResponse
}
calls! { Node:
    NodeStageVolumeRequest NodeStageVolumeResponse
    NodeUnstageVolumeRequest NodeUnstageVolumeResponse
    NodePublishVolumeRequest NodePublishVolumeResponse
    NodeUnpublishVolumeRequest NodeUnpublishVolumeResponse
    NodeGetVolumeStatsRequest NodeGetVolumeStatsResponse
    NodeExpandVolumeRequest NodeExpandVolumeResponse
    NodeGetCapabilitiesRequest NodeGetCapabilitiesResponse
    NodeGetInfoRequest NodeGetInfoResponse
}

/// Dropping it kills it with its children, as the end of a container does.
pub struct Process(pub std::process::Child);

impl Process {
    pub fn start(command: &mut Command) -> Self {
        Self(command.process_group(0).spawn().unwrap_or_else(|error| panic!("{command:?}: {error}")))
    }

    pub fn logged(command: &mut Command, dir: &Path, name: &str) -> Self {
        let log =
            std::fs::File::options().create(true).append(true).open(dir.join(format!("{name}.log"))).unwrap();
        Self::start(command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log))
    }

    pub fn signal(&mut self, signal: Signal) {
        if self.0.try_wait().unwrap().is_none() {
            rustix::process::kill_process_group(rustix::process::Pid::from_child(&self.0), signal).unwrap();
        }
    }

    pub fn end(&mut self, signal: Signal) {
        self.signal(signal);
        self.0.wait().unwrap();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.end(Signal::KILL);
    }
}

/// A test's files. When it fails, the ends of its logs are printed.
pub struct Files(pub tempfile::TempDir);

impl Files {
    pub fn new() -> Self {
        Self(tempfile::tempdir_in("/dev/shm").unwrap())
    }

    pub fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.0.path().display())
    }

    pub fn disk(&self, name: &str, bytes: i64) -> String {
        let path = self.path(name);
        std::fs::create_dir_all(Path::new(&path).parent().unwrap()).unwrap();
        std::fs::File::create(&path).unwrap().set_len(bytes as u64).unwrap();
        path
    }

    pub fn start(&self, name: &str, command: &mut Command) -> Process {
        Process::logged(command, self.0.path(), name)
    }
}

impl Drop for Files {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{}", sh(&format!("tail -n3 {} | cut -c-240", self.path("*.log"))));
        }
    }
}

pub fn command(program: &str, words: &str) -> Command {
    let mut command = Command::new(program);
    command.args(words.split_whitespace());
    command
}

/// What it printed; as the error, what it complained of.
pub fn output(command: &mut Command) -> Result<String, String> {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let [out, errors] =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned());
    output.status.success().then(|| out.clone()).ok_or(errors + &out)
}

#[track_caller]
pub fn sh(script: &str) -> String {
    output(command("sh", "-ec").arg(script)).unwrap()
}

#[track_caller]
pub fn until(mut holds: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !holds() {
        assert!(begun.elapsed() < PATIENCE, "timed out");
        std::thread::sleep((begun.elapsed() / 2).clamp(Duration::from_millis(5), Duration::from_secs(1)));
    }
}

pub fn drystone_program() -> String {
    std::env::var("DRYSTONE_PROGRAM").unwrap()
}

pub fn own_program() -> String {
    std::env::var("DRYSTONE_GUEST_DRIVER").unwrap_or(env!("CARGO_BIN_EXE_drystone-kube").into())
}

/// Three bytes of loopback addresses for one test, which can then use the default ports, and the file with its commands' key.
pub struct Network(pub String, pub Option<String>);

impl Network {
    pub fn new() -> Self {
        Self(format!("127.{}.{}", fastrand::u8(100..250), fastrand::u8(..)), None)
    }

    pub fn command(&self, program: &str, words: &str) -> Command {
        let mut command = command(program, words);
        command
            .env("DRYSTONE_CLUSTER", format!("{0}.1,{0}.2,{0}.3", self.0))
            .env("DRYSTONE_TRANSPORT", "tcp")
            .envs(self.1.iter().map(|key| ("DRYSTONE_KEY_FILE", key)));
        command
    }

    #[track_caller]
    pub fn drystone(&self, words: &str) -> Value {
        let printed = output(&mut self.command(&drystone_program(), &format!("--json {words}")));
        serde_json::from_str(&printed.unwrap()).unwrap()
    }
}

pub fn listens(socket: &str) -> bool {
    std::os::unix::net::UnixStream::connect(socket).is_ok()
}

pub struct Rig {
    driver: RefCell<Option<Process>>,
    pub nodes: Vec<Process>,
    pub net: Network,
    pub files: Files,
    /// If set, each call is cut off after this time, and then later and later until it gets through.
    pub first_cut: Cell<Option<Duration>>,
    pub cuts: Cell<u32>,
    /// Further flags of the driver, from its next start.
    pub driver_flags: RefCell<String>,
}

impl Rig {
    pub fn new() -> Self {
        Self::with_disks(3, 512 * MIB)
    }

    /// A node for each.
    pub fn with_disks(count: usize, bytes: i64) -> Self {
        let (net, files) = (Network::new(), Files::new());
        let mut rig = Self {
            driver: None.into(),
            nodes: Vec::new(),
            net,
            files,
            first_cut: None.into(),
            cuts: 0.into(),
            driver_flags: RefCell::default(),
        };
        // The tests of keys call `close`.
        let mut verb = "create --open".to_owned();
        for number in 1..=count {
            let (dir, ip) = (rig.files.path(&format!("n{number}")), format!("{}.{number}", rig.net.0));
            let disk = rig.files.disk(&format!("disk{number}"), bytes);
            let said = rig.net.drystone(&format!(
                "cluster {verb} --no-start --host=h{number} --address={ip} --disk={disk} --data-dir={dir} --config={dir}.toml \
                 --set=cores=1 --set=cpus=[] --set=spin_us=0"
            ));
            verb = said["token"].as_str().map_or(verb, |token| format!("join {ip} --token={token}"));
            rig.nodes.push(rig.node(number));
            until(|| {
                std::fs::read_to_string(rig.files.path("node.log")).unwrap().matches("ready {").count()
                    == number
            });
        }
        until(|| rig.net.drystone("status")["voters"] == json!(Vec::from_iter(1..=count)));
        rig.net.drystone(&format!("pool create ssd --pgs=4 --copies={count}"));
        rig.net.drystone("status --wait-clean=120");
        // A new pool can be clean before any node has sent its first report of space.
        until(|| rig.net.drystone("status")["pools"][0]["capacity_bytes"].as_u64().unwrap() > 0);
        rig.restart_driver();
        rig
    }

    pub fn service(&self, words: &str) -> Process {
        self.files.start(words.split(' ').next().unwrap(), &mut self.net.command(&drystone_program(), words))
    }

    pub fn node(&self, number: usize) -> Process {
        self.service(&format!("node --config={}{number}.toml", self.files.path("n")))
    }

    pub fn restart_driver(&self) {
        let socket = self.files.path("csi.sock");
        self.driver.take();
        // A child that was being started holds the old socket for a moment.
        until(|| !listens(&socket));
        let mut driver = self.net.command(
            &own_program(),
            &format!("csi --node=a --socket={socket} {}", self.driver_flags.borrow()),
        );
        // A test may have put programs of its own in front of the real ones.
        driver.env("PATH", format!("{}:{}", self.files.path(""), std::env::var("PATH").unwrap()));
        let wrapper = self.files.path("drystone");
        driver.envs(Path::new(&wrapper).exists().then_some(("DRYSTONE_PROGRAM", wrapper)));
        self.driver.replace(Some(self.files.start("driver", &mut driver)));
        until(|| listens(&socket));
    }

    /// From its next start the driver runs this script in place of a program. `$real` is the program, and `$files` the test's folder.
    pub fn wrap(&self, program: &str, script: &str) {
        let real =
            if program == "drystone" { drystone_program() } else { sh(&format!("command -v {program}")) };
        let text = format!("#!/bin/sh\nreal={real} files={}\n{script}\n", self.files.path(""));
        // A file that this process had open for writing could not be run while another test forks.
        let install = r#"printf %s "$1" >"$0"; chmod +x "$0""#;
        output(command("sh", "-ec").args([install, &self.files.path(program), &text])).unwrap();
    }

    /// Restarts the driver, and notes its commands for `commands`.
    pub fn note_commands(&self) {
        self.wrap("drystone", r#"echo "$*" >>"$files/commands"; exec "$real" "$@""#);
        self.restart_driver();
    }

    /// The arguments of each, without `--json`.
    pub fn commands(&self) -> Vec<String> {
        let noted = std::fs::read_to_string(self.files.path("commands")).unwrap_or_default();
        noted.lines().map(|line| line.trim_start_matches("--json ").to_owned()).collect()
    }

    /// Makes another cluster known to the driver as `far`. It has no key for it yet.
    pub fn add_cluster(&self, far: &Rig) {
        let keys = self.files.path("");
        self.driver_flags.replace(format!("--named-cluster=far={}.1 --named-keys={keys}", far.net.0));
        self.restart_driver();
    }

    /// Closes the cluster. The test's own commands continue with a node's secret.
    pub fn close(&mut self) {
        self.net.drystone("cluster secure");
        self.net.1 = Some(self.files.path("n1/secret"));
        self.net.drystone("cluster secure --finish --force");
    }

    /// `None` if the caller has hung up first.
    pub fn call_within<C: Call>(&self, limit: Duration, request: C) -> Option<tonic::Result<C::Reply>> {
        send(&self.files.path("csi.sock"), limit, request)
    }

    pub fn call<C: Call>(&self, request: C) -> tonic::Result<C::Reply> {
        let mut limit = self.first_cut.get().unwrap_or(PATIENCE);
        while limit < PATIENCE && self.call_within(limit, request.clone()).is_none() {
            self.cuts.set(self.cuts.get() + 1);
            limit = limit.mul_f64(1.0 + fastrand::f64());
            if fastrand::bool() {
                self.restart_driver();
            }
        }
        self.call_within(PATIENCE, request).unwrap()
    }

    #[track_caller]
    pub fn create(&self, request: CreateVolumeRequest) -> String {
        self.call(request).unwrap().volume.unwrap().volume_id
    }

    #[track_caller]
    pub fn snapshot(&self, volume: &str, name: &str) -> String {
        ok!(self, CreateSnapshotRequest { source_volume_id: volume, name: name })
            .snapshot
            .unwrap()
            .snapshot_id
    }

    /// The identifiers on all pages of the list of volumes.
    pub fn listed(&self, max_entries: i32) -> Vec<Vec<String>> {
        let mut pages = Vec::new();
        let mut token = String::new();
        loop {
            let page = ok!(self, ListVolumesRequest { max_entries: max_entries, starting_token: token });
            pages.push(page.entries.into_iter().map(|entry| entry.volume.unwrap().volume_id).collect());
            token = page.next_token;
            if token.is_empty() {
                return pages;
            }
        }
    }

    pub fn snapshots(&self, request: ListSnapshotsRequest) -> Vec<Snapshot> {
        self.call(request).unwrap().entries.into_iter().map(|entry| entry.snapshot.unwrap()).collect()
    }

    /// Gives the cluster a service address, without which it makes no shares. It returns where workers would mount them.
    pub fn set_address(&self, last: u8) -> String {
        self.net.drystone(&format!("cluster service-address --yes {}.{last}/24", self.net.0));
        format!("{}.{last}:2049", self.net.0)
    }

    /// An attach service, and the command of a `qemu-io` that uses a volume through it.
    pub fn client(&self, volume: &str, flags: &str) -> (Process, Command) {
        let socket = self.files.path(&format!("{}.sock", fastrand::u32(..)));
        let service = self.service(&format!("attach --socket={socket} {flags}"));
        until(|| listens(&socket));
        (service, command("qemu-io", &format!("-f raw nbd+unix:///{volume}?socket={socket}")))
    }

    /// Runs a command of `qemu-io`, as another host would.
    pub fn io(&self, volume: &str, what: &str) -> Result<String, String> {
        let (mut service, mut client) = self.client(volume, "--shared");
        let said = output(client.args(["-c", what]));
        service.end(Signal::TERM);
        said
    }

    #[track_caller]
    pub fn assert_nothing_is_left(&self) {
        assert_eq!(self.net.drystone("image ls --all"), json!([]));
        assert_eq!(self.net.drystone("fs ls"), json!([]));
        until(|| self.net.drystone("snap ls") == json!([]));
    }
}

pub fn send<C: Call>(socket: &str, limit: Duration, request: C) -> Option<tonic::Result<C::Reply>> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let channel =
            tonic::transport::Endpoint::try_from(format!("unix://{socket}")).unwrap().connect().await;
        let mut client = tonic::client::Grpc::new(channel.unwrap());
        client.ready().await.unwrap();
        let call = client.unary(
            tonic::Request::new(request),
            C::path().parse().unwrap(),
            tonic_prost::ProstCodec::default(),
        );
        Some(tokio::time::timeout(limit, call).await.ok()?.map(tonic::Response::into_inner))
    })
}

/// `kind` is a file system, or "block".
pub fn access(kind: &str, mode: Mode) -> VolumeCapability {
    let kind = if kind == "block" {
        AccessType::Block(BlockVolume {})
    } else {
        AccessType::Mount(message!(MountVolume { fs_type: kind }))
    };
    message!(VolumeCapability { access_type: kind, access_mode: AccessMode { mode: mode.into() } })
}

pub fn block() -> VolumeCapability {
    access("block", SingleNodeWriter)
}

pub fn range(required_bytes: i64, limit_bytes: i64) -> CapacityRange {
    CapacityRange { required_bytes, limit_bytes }
}

/// From text like `pool=ssd iops=5`.
pub fn pairs(text: &str) -> HashMap<String, String> {
    text.split(' ')
        .filter_map(|pair| pair.split_once('='))
        .map(|(key, value)| (key.into(), value.into()))
        .collect()
}

pub fn blank(name: &str, bytes: i64) -> CreateVolumeRequest {
    message!(CreateVolumeRequest {
        name: name,
        capacity_range: range(bytes, 0),
        volume_capabilities: [block()],
        parameters: pairs("pool=ssd")
    })
}

/// The same request, of a class with these further parameters.
pub fn with(parameters: &str, mut request: CreateVolumeRequest) -> CreateVolumeRequest {
    request.parameters.extend(pairs(parameters));
    request
}

#[track_caller]
pub fn says(status: tonic::Status, words: &str) {
    assert!(status.message().contains(words), "{status}");
}

/// A clone of a volume or a snapshot.
pub fn cloned(name: &str, bytes: i64, source: &str) -> CreateVolumeRequest {
    let source = match source.contains('@') {
        true => Type::Snapshot(SnapshotSource { snapshot_id: source.into() }),
        false => Type::Volume(VolumeSource { volume_id: source.into() }),
    };
    message!(CreateVolumeRequest {
        volume_content_source: VolumeContentSource { r#type: Some(source) },
        ..blank(name, bytes)
    })
}

pub fn publication(volume: &str, node: &str, mode: Mode) -> ControllerPublishVolumeRequest {
    message!(ControllerPublishVolumeRequest {
        volume_id: volume,
        node_id: node,
        volume_capability: access("block", mode)
    })
}

pub fn ids(group: &VolumeGroupSnapshot) -> Vec<String> {
    group.snapshots.iter().map(|snapshot| snapshot.snapshot_id.clone()).collect()
}
