//! A cluster that can be brought to each limit, and back.
//!
//! Node 1 has the pools `p` and `q`, node 2 the pool `n`, and node 3 nothing. The tenant `anna` owns all images. The file system `home`
//! and the store `main` have their data in `p` and their names in `n`.

use admin_cluster::cluster::{Cluster, Contact};
use drystone::{IoError, KeySource, OpenMode, Options, blocking};
use rustix::fs::XattrFlags;
use s3_protocol::AccessKey;
use serde_json::json;
use std::cell::Cell;
use std::fs;
use std::path::Path;
use testbed_system::api::{ApiRig, ApiServer, Client, serve};
use testbed_system::files::mounted::Mounted;
use testbed_system::s3::http_client::S3;
use testbed_system::{TestCluster, pattern, use_one_disk, wait_until};
use wire::control::{MetaReply, Write};

const MIB: usize = 1 << 20;
/// The filler is well above the quota, and above the 5 % at which a pool is called full. What the steps delete lifts no limit.
const FILLER_MIB: usize = 72;
const QUOTA: &str = "48M";
/// The bytes of an extended attribute, which is the quickest way to make names.
const ATTRIBUTE_BYTES: usize = 60 << 10;
/// So many new objects meet every placement group.
const PROBES: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Limit {
    Pool,
    NamesPool,
    PoolQuota,
    KeyQuota,
    Metadata,
}

impl Limit {
    /// Whether a message names this limit, and offers no choice of others.
    pub fn is_named_in(self, message: &str) -> bool {
        // A gateway knows that a quota is reached, and not whose.
        const OF_GATEWAY: &str = "the store's owner or pool has reached its quota";

        let names: &[&str] = match self {
            Self::Pool => &["pool p is full", "pool q is full", "store's pool is full", "backfillfull"],
            Self::NamesPool => &["pool n is full", "names is full", "backfillfull"],
            Self::PoolQuota => &["pool p has reached its quota", "quota of pool p", OF_GATEWAY],
            Self::KeyQuota => &["key anna has reached its quota", "quota of key anna", OF_GATEWAY],
            Self::Metadata => &["metadata"],
        };
        names.iter().any(|name| message.contains(name)) && !message.contains(", or a quota")
    }
}

pub struct Stage {
    pub rig: ApiRig,
    pub admin: Client,
    pub tenant: Client,
    pub s3: S3,
    /// It makes the name or the offset of each probe a new one.
    probes: Cell<u64>,
}

impl Stage {
    pub fn start() -> Self {
        use_one_disk("each class is a whole node's disk, and the fillers are made for that size");
        let mut cluster = TestCluster::prepared(3);
        let secret = cluster.fleet.close(false).unwrap();
        cluster.fleet.start_all().unwrap();

        let master_key = cluster.dir.path().join("master.key").display().to_string();
        cluster.ok(&["s3", "master-key", "create", &master_key]);
        let mut command = serve(&cluster, &format!("--api 127.0.0.1:0 --s3-master-key {master_key}"));
        command.env("DRYSTONE_KEY_FILE", &secret);
        let rig = ApiRig { service: ApiServer::start(command), cluster, secret };

        wait_until("the disks' classes", || {
            rig.json("disk ls").as_array().unwrap().iter().filter(|disk| disk["class"].is_string()).count()
                == 3
        });
        let admin = rig.with_key("root --role admin");
        for (disk, class) in admin.listed("disks", "disk").iter().zip(["data", "names", "spare"]) {
            rig.ok(&format!("disk set {disk} --class {class}"));
        }
        for (pool, class) in [("p", "data"), ("q", "data"), ("n", "names")] {
            rig.ok(&format!("pool create {pool} --copies 1 --pgs 2 --class {class}"));
        }
        rig.ok("status --wait-clean 60");

        let tenant = rig.with_key("anna --pool p --pool q --pool n");
        fs::write(rig.cluster.dir.path().join("anna"), &tenant.key).unwrap();

        let address = support_os::ports::free_ports(1).unwrap()[0];
        rig.ok("image create filler --pool p --size 1T");
        rig.ok("fs create home --pool p --names-pool n");
        rig.ok(&format!("s3 create main --pool p --names-pool n --port {}", address.port()));

        let key =
            AccessKey { id: "OWNER".into(), secret: "the-owners-secret".into(), ..AccessKey::default() };
        admin
            .post("s3/key-create", json!({"user": "owner", "access_key": key.id, "secret_key": key.secret}))
            .ok();
        let s3 = S3 { address, key: Some(key) };
        #[allow(clippy::disallowed_methods, reason = "as a client would")]
        wait_until("the store's port", || std::net::TcpStream::connect(address).is_ok());
        s3.put("/probes").ok();

        Self { rig, admin, tenant, s3, probes: Cell::new(0) }
    }

    /// The tenant's mount of `home`.
    pub fn mount(&self) -> Mounted {
        let dir = self.rig.cluster.dir.path();
        let mut command = self.rig.command("");
        command.env("DRYSTONE_KEY_FILE", dir.join("anna"));
        Mounted::by(command, "home", dir.join("mount"), &[])
    }

    fn metadata(&self) -> Cluster {
        let cluster = Some(self.rig.cluster.fleet.cluster_flag());
        Contact { cluster, key: KeySource::file(&self.rig.secret), ..Contact::default() }.connect().unwrap()
    }

    fn with_filler<T>(&self, work: impl FnOnce(&blocking::Image) -> T) -> T {
        let nodes = self.rig.cluster.fleet.controls();
        let client = blocking::Cluster::connect_with_key(
            &nodes,
            Options::default(),
            KeySource::file(&self.rig.secret),
        );
        work(&client.unwrap().open("filler", OpenMode::ReadWrite).unwrap())
    }

    fn fill_data(&self) {
        let data = pattern(1, MIB);
        self.with_filler(|image| {
            (0..FILLER_MIB).for_each(|index| image.write_at((index * MIB) as u64, &data).unwrap());
        });
    }

    fn fill_names(root: &Path) {
        fs::create_dir(root.join("filler")).unwrap();
        let value = pattern(1, ATTRIBUTE_BYTES);

        for index in 0..FILLER_MIB * MIB / ATTRIBUTE_BYTES {
            let path = root.join(format!("filler/{index}"));
            fs::write(&path, b"").unwrap();
            rustix::fs::setxattr(&path, "user.filler", &value, XattrFlags::empty()).unwrap();
        }
    }

    /// Adds keys until none fits, and then grows one of them by more than the steps delete.
    fn fill_metadata(&self) {
        const FILLER_BYTES: usize = 100_000;

        let mut metadata = self.metadata();
        let mut fits = |key: String, bytes: usize| {
            let write = Write::Put { key, value: "1".repeat(bytes), lease: None };
            matches!(metadata.txn(Vec::new(), vec![write]), Ok(MetaReply::Applied { .. }))
        };

        let grown = ["/filler/first", "/filler/second"];
        assert!(grown.iter().all(|key| fits(key.to_string(), 1)));
        assert!((0..1000).any(|index| !fits(format!("/filler/{index}"), FILLER_BYTES)));
        assert!(grown.iter().all(|key| fits(key.to_string(), FILLER_BYTES)));
    }

    fn lower_thresholds(&self) {
        for threshold in ["nearfull", "backfillfull", "full"] {
            self.rig.ok(&format!("set {threshold} 5%"));
        }
    }

    pub fn reach(&self, limit: Limit, root: &Path) {
        match limit {
            Limit::Pool | Limit::PoolQuota | Limit::KeyQuota => self.fill_data(),
            Limit::NamesPool => Self::fill_names(root),
            Limit::Metadata => self.fill_metadata(),
        }

        match limit {
            Limit::Pool | Limit::NamesPool => self.lower_thresholds(),
            Limit::PoolQuota => drop(self.rig.ok(&format!("pool set p --quota {QUOTA}"))),
            Limit::KeyQuota => drop(self.rig.ok(&format!("key edit anna --quota {QUOTA}"))),
            Limit::Metadata => {}
        }
    }

    /// Deletes what has filled it.
    pub fn leave(&self, limit: Limit, root: &Path) {
        match limit {
            Limit::Pool | Limit::PoolQuota | Limit::KeyQuota => self.with_filler(|image| {
                (0..FILLER_MIB).for_each(|index| image.discard((index * MIB) as u64, MIB as u64).unwrap());
            }),
            Limit::NamesPool => fs::remove_dir_all(root.join("filler")).unwrap(),
            Limit::Metadata => drop(self.rig.ok("meta del /filler/ --prefix --yes")),
        }
    }

    fn next_probe(&self) -> u64 {
        self.probes.set(self.probes.get() + 1);
        self.probes.get()
    }

    /// Whether each of the parties that the limit concerns takes something new. They learn of a limit at different times.
    pub fn probe(&self, limit: Limit, root: &Path) -> Vec<bool> {
        let name = format!("probe-{}", self.next_probe());
        if limit == Limit::Metadata {
            let create = self.rig.command(&format!("image create {name} --pool p --size 1M")).output();
            return vec![create.unwrap().status.success()];
        }

        // The gateway learns the limit's name apart from the leader.
        let put = self.s3.put(&format!("/probes/{name}")).send();
        let mut taken = vec![fs::write(root.join(name), b"").is_ok(), put.status == 200];
        if put.status != 200 && !put.all("Message").iter().any(|message| limit.is_named_in(message)) {
            taken.push(true);
        }

        if limit != Limit::NamesPool {
            self.with_filler(|image| taken.extend((0..PROBES).map(|_| self.takes_new_block(image))));
        }
        taken
    }

    fn takes_new_block(&self, image: &blocking::Image) -> bool {
        let offset = (FILLER_MIB * MIB) as u64 + self.next_probe() * wire::OBJECT_BYTES as u64;
        match image.write_at(offset, &[1; wire::BLOCK_BYTES]) {
            Ok(()) => true,
            Err(blocking::Error::Io(IoError::NoSpace)) => false,
            Err(error) => panic!("{error}"),
        }
    }
}
