//! How clients reach the cluster. It is read at each start, so resources that were removed are left out.

use crate::directory::{Credentials, Directory, write_private};
use crate::host::Host;
use crate::options::Options;
use crate::provision::{FILE_SYSTEM, IMAGE, STORE, find_file_system, find_store};
use crate::retry::retry;
use crate::s3_access::BUCKET;
use crate::space::require_space;
use crate::supervisor::OVERRIDING_VARIABLES;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::files::{MountCommands, StoreDetails, VolumeState};
use admin_cluster::secret_files::exposure_warning;
use admin_cluster::words::shell_word;
use admin_reports::health::ClusterStatus;
use admin_volumes::{access_keys, buckets};
use attach_service::snippets::{self, Server};
use meta::txn::quoted;
use serde::Serialize;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::Deadline;
use support_os::paths::directory_of;

/// After this time a cluster is announced with its problems, because their repair needs it to run.
const READY_TIMEOUT: Duration = Duration::from_secs(20);

/// A running cluster. Its JSON is public.
#[derive(Serialize)]
pub struct Endpoints {
    pub dir: PathBuf,
    /// The file with the variables that `drystone` and S3 clients need, for a shell.
    pub env_file: PathBuf,
    /// The node's control address.
    pub control: SocketAddr,
    /// The pools whose data is lost with one disk.
    pub single_copy_pools: Vec<String>,
    /// A link that logs in once.
    pub console: Option<String>,
    pub s3: Option<S3Endpoint>,
    pub file_system: Option<NfsEndpoint>,
    pub image: Option<NbdEndpoint>,
    pub warnings: Vec<String>,
}

#[derive(Serialize)]
pub struct S3Endpoint {
    pub store: &'static str,
    pub endpoint: String,
    pub bucket: Option<String>,
    /// The key's id. Its secret is only in the environment file, because a service's output ends up in logs.
    pub access_key: Option<String>,
}

#[derive(Serialize)]
pub struct NfsEndpoint {
    pub name: &'static str,
    /// The command that mounts it.
    pub mount: String,
    /// Its address for libnfs.
    pub url: String,
}

#[derive(Serialize)]
pub struct NbdEndpoint {
    pub name: &'static str,
    pub size_bytes: u64,
    pub url: String,
    /// Flags for QEMU, quoted for a shell.
    pub qemu: String,
}

impl Endpoints {
    /// Waits until the resources are served.
    pub(crate) fn wait_for(
        cluster: &mut Cluster,
        directory: &Directory,
        host: &Host,
        options: &Options,
        stop: &Stop,
    ) -> Result<Self, Error> {
        let deadline = Deadline::after(READY_TIMEOUT);
        let credentials = directory.state.current_credentials();
        let bucket = options.buckets.first().map_or(BUCKET, String::as_str);
        let mut warnings = Vec::new();
        let mut warn = |error: Error| warnings.push(error.to_string());

        retry(deadline, stop, || check_active(cluster, host)).unwrap_or_else(&mut warn);
        require_space(&directory.disk_file())?;

        let s3 = retry(deadline, stop, || S3Endpoint::read(cluster, host, credentials, bucket));
        let s3 = s3.map_err(&mut warn).ok().flatten();
        let link = retry(deadline, stop, || api::console::request_link(cluster, Some(host.api)));
        let console = link.map_err(&mut warn).ok().map(|link| link.url);
        stop.check()?;
        require_space(&directory.disk_file())?;

        warnings.extend(find_store(cluster)?.as_ref().and_then(StoreDetails::obstacle));
        warnings
            .extend(directory.secret_files(&host.config).iter().filter_map(|file| exposure_warning(file)));
        let single_copy_pools = cluster.pools()?.into_iter().filter(|pool| pool.copies == 1);
        Ok(Self {
            dir: directory.path.clone(),
            env_file: directory.env_file(),
            control: host.config.control,
            single_copy_pools: single_copy_pools.map(|pool| pool.name).collect(),
            console,
            s3,
            file_system: NfsEndpoint::read(cluster, host)?,
            image: NbdEndpoint::read(cluster, host)?,
            warnings,
        })
    }

    pub(crate) fn write_env_file(
        &self,
        directory: &Directory,
        host: &Host,
        program: &Path,
    ) -> Result<(), Error> {
        let mut lines = vec![
            "# Each `drystone start` rewrites this file.".to_owned(),
            format!("unset {}", OVERRIDING_VARIABLES.join(" ")),
            format!("export DRYSTONE_CONFIG={}", shell_word(&directory.config_file())),
            format!("export DRYSTONE_NBD_SOCKET={}", shell_word(&host.socket)),
            format!("export DRYSTONE_CONSOLE_API={}", quoted(&host.api.to_string())),
        ];

        // In front of the PATH, the system's directory would hide the user's own versions of other programs.
        let programs = directory_of(program);
        if programs != Path::new("/usr/bin") {
            lines.push(format!("export PATH={}:\"$PATH\"", shell_word(programs)));
        }

        if let Some(S3Endpoint { endpoint, access_key: Some(id), .. }) = &self.s3
            && let Some(credentials) = directory.state.current_credentials()
        {
            lines.push("unset AWS_PROFILE AWS_SESSION_TOKEN".to_owned());
            lines.push(access_keys::shell_exports(id, &credentials.secret_key, Some(endpoint)));
        }
        write_private(&self.env_file, &(lines.join("\n") + "\n"))
    }
}

fn check_active(cluster: &mut Cluster, host: &Host) -> Result<(), Error> {
    let status = ClusterStatus::read_with_grace(cluster, Duration::ZERO)?;

    // Until the node has reported its slices, pools seem to have no capacity.
    let has_reported = status.nodes.iter().any(|node| node.id == host.config.id && node.slices_open > 0);
    if has_reported && (status.pools.is_empty() || status.is_active()) {
        return Ok(());
    }
    Err(Error::refused("serve all data yet", "`drystone status` says why"))
}

impl S3Endpoint {
    /// Fails while the store is starting.
    fn read(
        cluster: &mut Cluster,
        host: &Host,
        credentials: Option<&Credentials>,
        bucket: &str,
    ) -> Result<Option<Self>, Error> {
        let Some(store) = find_store(cluster)? else { return Ok(None) };
        let (Some(port), VolumeState::Served | VolumeState::Unserved) = (store.port, store.status.state)
        else {
            return Ok(None);
        };

        // The records of a killed service remain until its lease ends. Only an answer shows that the new one leads.
        let keys = access_keys::list(cluster, Some(STORE))?;
        let buckets = buckets::list(cluster, Some(STORE))?;
        let store = StoreDetails::read(cluster, store.status.id)?;

        let address = SocketAddr::new(host.s3_client_ip(), port).to_string();
        let Some(endpoint) = store.endpoints.into_iter().find(|url| url.ends_with(&address)) else {
            return Err(Error::refused(format!("serve S3 at {address} yet"), "`drystone status` says why"));
        };

        let saved_id = credentials.map(|credentials| &credentials.access_key);
        Ok(Some(Self {
            store: STORE,
            endpoint,
            bucket: buckets.into_iter().map(|bucket| bucket.name).find(|name| name == bucket),
            access_key: keys.into_iter().map(|key| key.access_key).find(|id| Some(id) == saved_id),
        }))
    }
}

impl NfsEndpoint {
    fn read(cluster: &mut Cluster, host: &Host) -> Result<Option<Self>, Error> {
        let Some(file_system) = find_file_system(cluster)? else { return Ok(None) };
        if file_system.exports.is_empty() || file_system.status.state == VolumeState::Stopped {
            return Ok(None);
        }

        let commands = MountCommands::of_service(host.nfs, FILE_SYSTEM);
        let port = commands.port;
        let url = format!("nfs://{}/{FILE_SYSTEM}?nfsport={port}&mountport={port}", host.ip());
        Ok(Some(Self { name: FILE_SYSTEM, mount: commands.nfs4, url }))
    }
}

impl NbdEndpoint {
    fn read(cluster: &mut Cluster, host: &Host) -> Result<Option<Self>, Error> {
        let Some(image) = cluster.images()?.into_iter().find(|image| image.name == IMAGE) else {
            return Ok(None);
        };

        let server = Server::at(&host.socket)?;
        Ok(Some(Self {
            name: IMAGE,
            size_bytes: image.size_bytes,
            url: snippets::uri(IMAGE, &server, None),
            qemu: snippets::qemu(IMAGE, &server, None)?,
        }))
    }
}
