//! A cluster with a store `main` in a pool `p`, an access key, and services that each have a loopback address of their own.

use crate::files::rig::Rig;
use crate::{TestCluster, wait_until};
use files_gateway::ClientConfig;
use placement::files::Kind;
use s3_gateway::{BlockingClient, Store};
use s3_protocol::*;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;

pub struct S3Rig {
    rig: Rig,
    /// Of the user `owner`.
    pub key: AccessKey,
    /// The store's.
    pub port: u16,
    /// The certificate and its key. It is its own authority, and names all services' addresses and `localhost`.
    pub tls: Option<(PathBuf, PathBuf)>,
    addresses: Vec<Ipv4Addr>,
}

impl std::ops::Deref for S3Rig {
    type Target = Rig;

    fn deref(&self) -> &Rig {
        &self.rig
    }
}

impl std::ops::DerefMut for S3Rig {
    fn deref_mut(&mut self) -> &mut Rig {
        &mut self.rig
    }
}

/// Three nodes, and a pool `p` with three copies.
pub fn cluster() -> TestCluster {
    let cluster = TestCluster::start(3);
    cluster.ok(&["pool", "create", "p", "--copies", "3", "--pgs", "8"]);
    cluster
}

impl S3Rig {
    pub fn start(services: usize) -> Self {
        Self::on(cluster(), services, false)
    }

    pub fn with_tls(services: usize) -> Self {
        Self::on(cluster(), services, true)
    }

    /// On a cluster that has a pool `p`. It makes the store unless that is there.
    pub fn on(cluster: TestCluster, services: usize, is_tls: bool) -> Self {
        Self::of_program(crate::binary(), cluster, services, is_tls)
    }

    /// The same with the services of any release.
    pub fn of_program(program: PathBuf, cluster: TestCluster, services: usize, is_tls: bool) -> Self {
        cluster.settle();
        let port = support_os::ports::free_ports(1).unwrap()[0].port();
        if cluster.admin().image("s3/main").is_ok() {
            cluster.ok(&["s3", "set", "main", "--port", &port.to_string()]);
        } else {
            cluster.ok(&["s3", "create", "main", "--pool", "p", "--port", &port.to_string()]);
        }
        let [high, low] = port.to_be_bytes();
        let addresses = (1..=services as u8).map(|host| Ipv4Addr::new(127, high, low, host)).collect();
        let tls = is_tls.then(|| (cluster.dir.path().join("s3.crt"), cluster.dir.path().join("s3.key")));
        let mut all = Self {
            rig: Rig::unstarted(cluster, None, services),
            key: AccessKey::default(),
            port,
            tls,
            addresses,
        };
        all.rig.program = program;
        all.make_certificate();
        for (service, address) in all.rig.services.iter_mut().zip(&all.addresses) {
            service.flags = ["--s3", &address.to_string(), "--s3-threads", "2"].map(str::to_owned).to_vec();
            for (flag, file) in
                all.tls.iter().flat_map(|(cert, key)| [("--s3-cert", cert), ("--s3-cert-key", key)])
            {
                service.flags.extend([flag.to_owned(), file.display().to_string()]);
            }
        }
        (0..services).for_each(|index| all.start_service(index));
        all.key = all.add_key("owner");
        all
    }

    /// Writes a new one, if the services have TLS.
    pub fn make_certificate(&self) {
        let Some((cert, key)) = &self.tls else { return };
        let names: String = self.addresses.iter().map(|address| format!(",IP:{address}")).collect();
        let mut openssl = Command::new("openssl");
        openssl.args(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=drystone"
                .split(' '),
        );
        openssl.args(["-addext", "basicConstraints=critical,CA:FALSE"]);
        openssl
            .args(["-addext", &format!("subjectAltName=DNS:localhost{names}"), "-keyout"])
            .arg(key)
            .arg("-out")
            .arg(cert);
        assert!(openssl.output().unwrap().status.success());
    }

    /// Waits until it listens.
    #[allow(clippy::disallowed_methods, reason = "as a client would")]
    pub fn start_service(&mut self, index: usize) {
        self.rig.start_service(index);
        wait_until("the store's port", || TcpStream::connect(self.address(index)).is_ok());
    }

    /// Starts a service again with a further flag.
    pub fn restart_with(&mut self, index: usize, flag: &str, file: &Path) {
        self.stop(index);
        self.services[index].flags.extend([flag.to_owned(), file.display().to_string()]);
        self.start_service(index);
    }

    /// Makes a master key, and gives its file to all services.
    pub fn add_master_key(&mut self) -> PathBuf {
        let file = self.cluster.dir.path().join("master.key");
        self.cluster.ok(&["s3", "master-key", "create", file.to_str().unwrap()]);
        (0..self.services.len()).for_each(|index| self.restart_with(index, "--s3-master-key", &file));
        file
    }

    pub fn address(&self, index: usize) -> SocketAddr {
        (self.addresses[index], self.port).into()
    }

    pub fn endpoint(&self, index: usize) -> String {
        format!("{}://{}", if self.tls.is_some() { "https" } else { "http" }, self.address(index))
    }

    /// Waits until a service that runs leads a store.
    pub fn leader(&self, name: &str) -> usize {
        self.leader_of(&Kind::Store.image_name(name))
    }

    /// A gateway of `main` in this thread.
    pub fn client(&self) -> BlockingClient {
        self.client_of("main")
    }

    pub fn client_of(&self, store: &str) -> BlockingClient {
        let image = self.cluster.admin().image(&Kind::Store.image_name(store)).unwrap().id;
        BlockingClient::connect(&ClientConfig::new(self.cluster.fleet.controls(), "test"), image).unwrap()
    }

    pub fn add_key(&self, user: &str) -> AccessKey {
        let random = support_os::random_u128().unwrap();
        let key = AccessKey {
            id: format!("DS{:018X}", random >> 56),
            secret: format!("{random:040x}"),
            user: user.to_owned(),
            may_create_buckets: true,
            created_ms: 0,
        };
        self.client().call::<()>(Op::AddAccessKey(key.clone())).unwrap();
        key
    }
}

/// Looks up a bucket, and the latest version of a key in it.
pub async fn begin(store: &Store, bucket: &str, key: &str) -> Result<BeginReply, Error> {
    let begin = BeginRequest {
        bucket: Some(bucket.to_owned()),
        key: Some(key.to_owned()),
        ..BeginRequest::default()
    };
    store.call(Op::Begin(begin)).await
}

/// Makes one for the user `owner`.
pub async fn bucket(store: &Store, name: &str) -> BucketId {
    let create = Op::CreateBucket { name: name.to_owned(), owner: "owner".to_owned(), is_lockable: false };
    store.call::<()>(create).await.unwrap();
    begin(store, name, "").await.unwrap().bucket.unwrap().id
}

/// Past HTTP. Its ETag is all zeroes.
pub async fn put(store: &Store, bucket: BucketId, key: &str, bytes: &[u8]) -> Result<StoredVersion, Error> {
    let mut writer = store.writer(bytes.len() as u64).await?;
    writer.write(bytes).await?;

    let put = |extent| Op::Put {
        name: ObjectName::new(bucket, key),
        data: ObjectData { extent, md5: [0; 16], checksum: None },
        details: Details::default(),
        condition: Condition::default(),
    };
    writer.commit(put).await
}

/// All of what was looked up.
pub async fn read(store: &Store, begun: &BeginReply) -> Result<Vec<u8>, Error> {
    let size = begun.object.as_ref().ok_or(Error::NoSuchKey)?.entry.size;
    let (mut reader, mut all) = (store.reader(begun, 0..size)?, Vec::new());
    while let Some(piece) = reader.next().await? {
        all.extend_from_slice(piece.as_ref());
    }
    Ok(all)
}

pub async fn get(store: &Store, bucket: &str, key: &str) -> Result<Vec<u8>, Error> {
    read(store, &begin(store, bucket, key).await?).await
}

pub async fn delete(store: &Store, bucket: BucketId, key: &str) -> Result<DeletedVersion, Error> {
    let (name, condition) = (ObjectName::new(bucket, key), Condition::default());
    store.call(Op::Delete { name, version: None, condition, bypasses_governance: false }).await
}
