//! The clients, which write and verify all year: one of a disk, two of a mount, and one of a bucket.

use super::media::{BUCKET, Bucket, Database, Documents};
use super::site::{Site, connect, voter_addresses};
use crate::network::SERVICE_ADDRESS;
use drystone::OpenMode;
use s3_protocol::AccessKey;
use std::time::Duration;
use testbed_system::clients::{Clients, Medium, verify_on};
use testbed_system::disk_rig::log_file;
use testbed_system::files::mounted::Mounted;
use testbed_system::s3::http_client::S3;

pub const CLIENT_NAMES: [&str; 4] = ["disk", "database", "documents", "bucket"];
pub const DISK_BLOCKS: u64 = 4096;
/// Of each other client.
pub const BLOCKS: u64 = 128;

const DISK_BYTES: u64 = DISK_BLOCKS * drystone::blocking::Image::BLOCK_BYTES as u64;
/// The port that the first store gets.
const S3_PORT: u16 = 9000;
/// Between two rounds of a client. What it replaces is freed with a delay, and at full speed that would fill these small drives.
const PAUSE_MS: u64 = 100;

pub struct Workload {
    /// In the order of `CLIENT_NAMES`.
    clients: [Clients; CLIENT_NAMES.len()],
    pub bucket: Bucket,
    _mount: Mounted,
}

impl Workload {
    pub fn start(site: &Site) -> Self {
        let host = site.first_host();
        site.ok(&format!("image create i --size {DISK_BYTES}"));
        site.ok("fs create home");
        let bucket = create_bucket(site);

        let mut command = host.command("");
        command.stderr(log_file(&host.path("mount.log")));
        let mount = Mounted::by(command, "home", host.path("mnt"), &[]);

        let path = mount.path.clone();
        let database = start_on_mount(move || Database::create(&path));
        let path = mount.path.clone();
        let documents = start_on_mount(move || Documents(path));
        let disk = Clients::start(&voter_addresses(host), 1, DISK_BYTES);
        let own_bucket = bucket.clone();
        let objects = Clients::start_on(1, BLOCKS, move || own_bucket);

        let clients = [disk, database, documents, objects];
        for client in &clients {
            client.more(BLOCKS);
            client.slow_down(PAUSE_MS);
        }
        Self { clients, bucket, _mount: mount }
    }

    pub fn rounds(&self) -> [u64; CLIENT_NAMES.len()] {
        self.clients.each_ref().map(Clients::rounds)
    }

    /// Waits until each client continues, and returns its longest operation since the last call.
    pub fn longest_waits(&self) -> [Duration; CLIENT_NAMES.len()] {
        self.clients.each_ref().map(|client| {
            client.more(2);
            client.slowest()
        })
    }

    /// Stops the clients, and reads all that they have written through new ones, which have no cache.
    pub fn finish(self, site: &Site) {
        let host = site.first_host();
        let [disk, database, documents, objects] = self.clients.map(Clients::finish);
        assert_eq!(host.json("fs locks home --evictions"), serde_json::json!([]));

        let mount = Mounted::by(host.command(""), "home", host.path("second"), &[]);
        verify_on(&connect(host).open("i", OpenMode::ReadOnly).unwrap(), &disk);
        verify_on(&Database::open_to_read(&mount.path), &database);
        verify_on(&Documents(mount.path.clone()), &documents);
        verify_on(&self.bucket, &objects);
    }
}

fn create_bucket(site: &Site) -> Bucket {
    site.ok("s3 create main");
    let printed = site.ok("s3 key create app");
    site.ok(&format!("s3 bucket create {BUCKET} --owner app"));

    let exported = |name: &str| {
        let prefix = format!("export {name}=");
        printed.lines().find_map(|line| line.strip_prefix(&prefix)).expect(&printed).to_owned()
    };
    let key = AccessKey {
        id: exported("AWS_ACCESS_KEY_ID"),
        secret: exported("AWS_SECRET_ACCESS_KEY"),
        ..AccessKey::default()
    };
    Bucket(S3 { address: (SERVICE_ADDRESS.ip(), S3_PORT).into(), key: Some(key) })
}

/// The client gets a table of descriptors of its own. Otherwise each program that the test starts would inherit the client's files,
/// and wait to close them for as long as the mount waits for the cluster.
fn start_on_mount<M: Medium>(open: impl FnOnce() -> M + Clone + Send + 'static) -> Clients {
    let client = Clients::start_on(1, BLOCKS, move || {
        // SAFETY: the thread uses only descriptors that it opens after this call, and passes none of them to another thread.
        assert_eq!(unsafe { libc::unshare(libc::CLONE_FILES) }, 0);
        open()
    });

    // The new table begins as a copy, which must not catch the pipe of a command.
    client.more(1);
    client
}
