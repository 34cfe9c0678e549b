//! The systems that are compared: each with one copy, on loopback, with its files in one directory.

use super::client::{ACCESS_KEY, SECRET, key_of};
use super::failed;
use crate::setting::{Build, POOL, Setting, Shape, io};
use admin_cluster::Error;
use s3_gateway::BlockingClient;
use s3_protocol::{AccessKey, BeginReply, BeginRequest, DeletedVersion, ObjectName, Op, StoredVersion};
use std::cell::RefCell;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use support_os::process::run_to_end;

const TMPFS: rustix::fs::FsWord = 0x0102_1994;
const STORE: &str = "bench";
/// Where a peer keeps its files, within its directory.
const DATA_DIR: &str = "data";
const MASTER_KEY_FILE: &str = "master.key";
/// Calls in flight while a store is filled with keys.
const FILLERS: usize = 1000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, clap::ValueEnum)]
pub enum System {
    Drystone,
    Minio,
    Seaweedfs,
    /// As it comes: it answers before anything is on the disk
    SeaweedfsUnsynced,
    /// These two are the yardsticks in `floor`.
    #[value(skip)]
    Floor,
    #[value(skip)]
    RelayFloor,
}

/// Dropping it kills it.
pub struct Server {
    /// The process that answers S3.
    child: Child,
    pub address: SocketAddr,
    pub log: PathBuf,
    /// Drystone's node, and a way to the leader of its store.
    pub own: Option<(BlockingClient, Setting)>,
    dir: tempfile::TempDir,
}

/// A program that ends with this one, and finds no settings of the user's.
fn alone(program: &Path, dir: &Path) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL"]).arg(program).current_dir(dir);
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path))).env("HOME", dir);
    command
}

#[allow(clippy::disallowed_methods, reason = "these are a peer's files")]
fn evict_tree(dir: &Path) -> std::io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() {
            evict_tree(&entry.path())?;
        } else if kind.is_file() {
            // The kernel drops only clean pages.
            let file = std::fs::File::open(entry.path())?;
            file.sync_data()?;
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
        }
    }
    Ok(())
}

impl Server {
    /// It may not answer yet. `shape` is that of Drystone's node.
    pub fn start(system: System, base: &Path, shape: Shape) -> Result<Self, Error> {
        let dir = tempfile::Builder::new().prefix("drystone-bench-").tempdir_in(base);
        let dir = dir.map_err(io(&format!("make a directory in {}", base.display())))?;
        let ports = support_os::ports::free_ports(8)?;
        let (address, mut own) = (ports[0], None);
        let mut command = match system {
            System::Drystone => {
                let (program, mut setting) =
                    (Build::own()?.file("drystone")?, Setting::of(&Build::own()?, base, shape)?);
                let (cluster, port) = (setting.cluster_flag(), address.port().to_string());
                let drystone = |words: &[&str]| {
                    let mut command = alone(&program, dir.path());
                    command.args(["--cluster", &cluster]).args(words);
                    command
                };
                run_to_end(&mut drystone(&["s3", "create", STORE, "--pool", POOL, "--port", &port]))?;
                let image = setting.cluster.image(&placement::files::Kind::Store.image_name(STORE))?.id;
                let controls =
                    cluster.split(',').map(str::parse).collect::<Result<Vec<_>, _>>().map_err(failed)?;
                let client =
                    BlockingClient::connect(&files_gateway::ClientConfig::new(controls, "bench"), image)
                        .map_err(failed)?;
                own = Some((client, setting));

                run_to_end(&mut drystone(&["s3", "master-key", "create", MASTER_KEY_FILE]))?;
                drystone(&[
                    "serve",
                    "--nfs",
                    "none",
                    "--portmap",
                    "none",
                    "--api",
                    "none",
                    "--s3",
                    &address.ip().to_string(),
                    "--s3-master-key",
                    MASTER_KEY_FILE,
                ])
            }
            System::Floor | System::RelayFloor => return Err(failed("a floor is not a server")),
            // It flushes data and metadata before it answers.
            System::Minio => {
                let mut command = alone(Path::new("minio"), dir.path());
                command.args(["server", "--quiet", "--address", &address.to_string(), DATA_DIR]);
                command.envs([("MINIO_ROOT_USER", ACCESS_KEY), ("MINIO_ROOT_PASSWORD", SECRET)]);
                command.envs(
                    ["MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"].map(|name| (name, "off")),
                );
                command.env("MINIO_SCANNER_SPEED", "slowest");
                command
            }
            System::Seaweedfs | System::SeaweedfsUnsynced => {
                let data = dir.path().join(DATA_DIR);
                std::fs::create_dir(&data).map_err(io("make a directory"))?;
                // No setting of its own makes it flush what comes by S3, so the file system has to.
                let is_memory = rustix::fs::statfs(&data).map_err(failed)?.f_type == TMPFS;
                if system == System::Seaweedfs && !is_memory {
                    run_to_end(Command::new("chattr").arg("+S").arg(&data))?;
                }
                let (mut command, ip) = (alone(Path::new("weed"), dir.path()), address.ip());
                command.args([
                    "server",
                    &format!("-dir={DATA_DIR}"),
                    "-s3",
                    &format!("-ip={ip}"),
                    &format!("-ip.bind={ip}"),
                ]);
                command.args(["-master.telemetry=false", "-s3.port.iceberg=0", "-volume.max=100"]);
                command.args(["-filer.localSocket=filer.socket", "-s3.localSocket=s3.socket"]);
                for (part, at) in ["s3", "master", "volume", "filer"].into_iter().zip(ports.chunks(2)) {
                    command.arg(format!("-{part}.port={}", at[0].port()));
                    command.arg(format!("-{part}.port.grpc={}", at[1].port()));
                }
                command.envs([("AWS_ACCESS_KEY_ID", ACCESS_KEY), ("AWS_SECRET_ACCESS_KEY", SECRET)]);
                command
            }
        };
        let log = dir.path().join("log");
        let open = || std::fs::File::options().create(true).append(true).open(&log).map_err(io("make a log"));
        let child = command.stdout(open()?).stderr(open()?).spawn().map_err(io("start a server"))?;
        let server = Self { child, address, log, own, dir };
        if let Some((client, _)) = &server.own {
            let key = AccessKey {
                id: ACCESS_KEY.into(),
                secret: SECRET.into(),
                user: STORE.into(),
                may_create_buckets: true,
                created_ms: 0,
            };
            client.call::<()>(Op::AddAccessKey(key)).map_err(failed)?;
        }
        Ok(server)
    }

    pub fn has_ended(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    /// All its processes.
    pub fn pids(&self) -> Vec<u32> {
        self.own.iter().flat_map(|(_, setting)| setting.pids()).chain([self.child.id()]).collect()
    }

    /// What all its processes have read from disks so far, and not from the page cache.
    pub fn disk_read_bytes(&self) -> Result<u64, Error> {
        let mut bytes = 0;
        for pid in self.pids() {
            let counters =
                std::fs::read_to_string(format!("/proc/{pid}/io")).map_err(io("read a server's I/O"))?;
            let read = counters.lines().find_map(|line| line.strip_prefix("read_bytes: "));
            bytes += read.unwrap_or_default().parse::<u64>().map_err(failed)?;
        }
        Ok(bytes)
    }

    /// Drops the files that hold a bucket's objects from the page cache. Their inodes and names stay cached.
    pub fn evict_from_page_cache(&self, bucket: &str) -> Result<(), Error> {
        // Drystone's node uses direct I/O.
        if self.own.is_some() {
            return Ok(());
        }

        // MinIO has a directory for each bucket, and SeaweedFS has not.
        let data = self.dir.path().join(DATA_DIR);
        let of_bucket = data.join(bucket);
        evict_tree(if of_bucket.is_dir() { &of_bucket } else { &data }).map_err(io("evict a peer's files"))
    }

    /// The most memory that the process which answers S3 has had since the last call.
    pub fn take_peak_bytes(&self) -> Result<u64, Error> {
        let process = PathBuf::from(format!("/proc/{}", self.child.id()));
        let status = std::fs::read_to_string(process.join("status")).map_err(io("read a server's memory"))?;
        std::fs::write(process.join("clear_refs"), "5").map_err(io("reset a server's peak of memory"))?;
        let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next());
        Ok(kib.unwrap_or_default().parse::<u64>().map_err(failed)? << 10)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

/// Puts empty objects without HTTP, which is faster. With `is_kept` the bucket gets versions, and the others are deleted again.
pub fn fill(
    client: &BlockingClient,
    bucket: &str,
    numbers: std::ops::Range<u64>,
    is_kept: Option<fn(u64) -> bool>,
) -> Result<(), Error> {
    let begin = BeginRequest { bucket: Some(bucket.into()), ..BeginRequest::default() };
    let begun: BeginReply = client.call(Op::Begin(begin)).map_err(failed)?;
    let (bucket, numbers) =
        (begun.bucket.ok_or_else(|| failed("a bucket is gone"))?.id, RefCell::new(numbers));
    if is_kept.is_some() {
        let setting = s3_protocol::BucketSetting::Versioning(true);
        client.call::<()>(Op::SetBucket { bucket, setting }).map_err(failed)?;
    }
    let next = || numbers.borrow_mut().next();
    let filled = client.block_on(async |store| {
        let filler = async |_| {
            while let Some(number) = next() {
                let name = || ObjectName::new(bucket, key_of(number));
                let (data, details, condition) = Default::default();
                store.call::<StoredVersion>(Op::Put { name: name(), data, details, condition }).await?;
                if is_kept.is_some_and(|is_kept| !is_kept(number)) {
                    let (version, condition, bypasses_governance) = Default::default();
                    store
                        .call::<DeletedVersion>(Op::Delete {
                            name: name(),
                            version,
                            condition,
                            bypasses_governance,
                        })
                        .await?;
                }
            }
            Ok::<_, s3_protocol::Error>(())
        };
        futures_util::future::try_join_all((0..FILLERS).map(filler)).await
    });
    filled.map(|_| ()).map_err(failed)
}
