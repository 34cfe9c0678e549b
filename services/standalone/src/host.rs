//! Founds the node, or adapts its configuration to the flags and to where the directory is now.

use crate::directory::{Directory, RELEASE_POLL, RELEASE_TIMEOUT};
use crate::options::{Options, check_address};
use crate::{missing, ports, relocation, space};
use admin_cluster::context::Context;
use admin_cluster::units::ByteSize;
use admin_cluster::words::shell_word;
use node::Error;
use node::config::{ConfigFile, DEFAULT_DATA_PORT, DEFAULT_HTTP_PORT, NodeConfig, edit, is_same_path};
use node::setup::{self, Founding};
use reactor::backend::{Backend, DiskFile, DiskOpenError, probe_io_uring};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use support_os::deadline::poll_until;

pub const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
/// Hosts that join become voters until there are three.
const FOUNDING: Founding =
    Founding { cluster_id: None, voters: 3, closed: None, encrypt: None, hides_token: false };
/// The node shares its machine, and each core takes buffers and locked memory.
const DATA_CORES: u16 = 2;
/// glommio starts no executor with less.
const MEMLOCK_MIN: ByteSize = ByteSize(512 << 10);
/// The kernel chooses the port.
const ANY_PORT: u16 = 0;

/// The node's configuration, and where the other services listen.
pub struct Host {
    pub config: NodeConfig,
    pub nfs: SocketAddr,
    /// It may be a wildcard. The store has the port.
    pub s3: IpAddr,
    /// It is always on loopback, because the API needs TLS anywhere else.
    pub api: SocketAddr,
    pub socket: PathBuf,
}

impl Host {
    pub fn prepare(
        directory: &mut Directory,
        options: &Options,
        context: &dyn Context,
    ) -> Result<Self, Error> {
        let is_founded = directory.state.provisioned || directory.config_file().exists();
        let previous = if is_founded { Some(read_config(directory)?.control) } else { None };
        let ip = options.address.or(previous.map(|control| control.ip())).unwrap_or(LOOPBACK);
        check_address(ip)?;

        let moves_to_loopback = ip.is_loopback() && previous.is_some_and(|control| control.ip() != ip);
        if moves_to_loopback && read_config(directory)?.voters.len() > 1 {
            let why = "the cluster's other hosts cannot reach a loopback address. Leave --address out";
            return Err(Error::refused(format!("move this node to {ip}"), why));
        }

        let control =
            ports::CONTROL.choose(ip, options.control_port.or(previous.map(|control| control.port())))?;
        let nfs = ports::NFS.choose(ip, options.nfs_port.or(directory.state.nfs_port))?;
        let api = ports::API.choose(LOOPBACK, options.api_port.or(directory.state.api_port))?;
        let s3 = options.s3_address.unwrap_or(ip);
        if options.s3_port.is_some() {
            ports::S3.choose(s3, options.s3_port)?;
        }

        directory.state.nfs_port = Some(nfs.port());
        directory.state.api_port = Some(api.port());
        directory.save_state()?;

        if is_founded {
            relocation::follow(directory, &read_config(directory)?)?;
        } else {
            found(directory, control, options, context)?;
        }
        if previous.is_some_and(|previous| previous != control) {
            change_address(directory, control, context)?;
        }

        let config = read_config(directory)?;
        missing::check(directory, &config, context)?;
        warn_of_ignored_flags(directory, &config, options, context);
        wait_for_release(&config)?;
        Ok(Self { socket: directory.prepare_socket(&config)?, config, nfs, s3, api })
    }

    pub fn ip(&self) -> IpAddr {
        self.config.control.ip()
    }

    /// The address that the service gives its S3 clients.
    pub fn s3_client_ip(&self) -> IpAddr {
        if self.s3.is_unspecified() { self.ip() } else { self.s3 }
    }
}

/// Checks that the services will get their rings. They inherit the limit on locked memory, which is raised as far as allowed.
pub fn prepare_io_uring() -> Result<(), Error> {
    let maximum = getrlimit(Resource::Memlock).maximum;
    let raised = setrlimit(Resource::Memlock, Rlimit { current: maximum, maximum });
    raised.map_err(|errno| Error::io("raise the limit on locked memory", errno.into()))?;

    let backend = Backend::detect();
    if matches!(backend, Ok(Backend::Epoll)) {
        return Ok(());
    }

    // A higher limit does not help where io_uring is forbidden.
    let is_forbidden = matches!(Backend::detect_with(None, probe_io_uring), Ok(Backend::Epoll));
    if let Some(limit) = maximum.map(ByteSize).filter(|limit| *limit < MEMLOCK_MIN && !is_forbidden) {
        let why = format!(
            "io_uring needs {MEMLOCK_MIN} of locked memory, and `ulimit -l` allows {limit}. Raise memlock in \
             /etc/security/limits.conf and log in again, or give a container `--ulimit memlock=-1`"
        );
        return Err(Error::refused("start the services", why));
    }

    backend.map_err(|error| admin_cluster::Error::NoRing(error.to_string()))?;
    Ok(())
}

fn read_config(directory: &Directory) -> Result<NodeConfig, Error> {
    Ok(ConfigFile::read(&directory.config_file())?.resolve()?)
}

fn setup_options(directory: &Directory, control: SocketAddr) -> setup::Options {
    setup::Options {
        address: Some(control.ip()),
        control_port: Some(control.port()),
        config: Some(directory.config_file()),
        no_start: true,
        ..setup::Options::default()
    }
}

fn found(
    directory: &Directory,
    control: SocketAddr,
    options: &Options,
    context: &dyn Context,
) -> Result<(), Error> {
    let mut host = setup_options(directory, control);
    host.data_dir = Some(directory.data_dir());
    host.disks.clone_from(&options.disks);
    host.force = options.force;
    host.set = vec![format!("cores = {DATA_CORES}"), "cpus = []".to_owned()];

    if host.disks.is_empty() {
        space::create_disk_file(&directory.disk_file(), options.size, context)?;
        host.disks.push(directory.disk_file());
        // Each further slice would need ballast of its own in the host's file system.
        host.slices = Some(1);
        // Deleted data then gives its space back to the host.
        host.set.push("discard = true".to_owned());
        // The directory stays small. The node's ballast carries the metadata through a full file system.
        host.set.push("meta_sparse = true".to_owned());
    }

    // Clients learn these ports from the cluster. The defaults matter only to firewalls and Prometheus.
    let mut defaults = (DEFAULT_DATA_PORT..DEFAULT_DATA_PORT + DATA_CORES).chain([DEFAULT_HTTP_PORT]);
    if control.port() != ports::CONTROL.default || !defaults.all(|port| ports::is_free(control.ip(), port)) {
        host.data_port = Some(ANY_PORT);
        host.http_port = Some(ANY_PORT);
    }

    setup::create(&host, FOUNDING, &|_| Ok(true)).map(drop)
}

fn change_address(directory: &Directory, control: SocketAddr, context: &dyn Context) -> Result<(), Error> {
    let host = setup_options(directory, control);
    edit::change(&directory.config_file(), |document| host.apply(document))?;

    if read_config(directory)?.voters.len() > 1 {
        context.note("warning: this node's address has changed: correct cluster.voters on the other hosts, and restart them");
    }
    Ok(())
}

fn warn_of_ignored_flags(
    directory: &Directory,
    config: &NodeConfig,
    options: &Options,
    context: &dyn Context,
) {
    for disk in &options.disks {
        if !config.disks.iter().any(|own| is_same_path(own, disk)) {
            let disk = shell_word(disk);
            context.note(&format!(
                "warning: --disk applies only to a new cluster; `drystone disk add {disk}` adds the disk"
            ));
        }
    }

    let actual_bytes = node::disks::size_of(&directory.disk_file());
    if options.size.is_some_and(|size| Some(size.0) != actual_bytes) {
        context.note(
            "warning: --size applies only to a new cluster; for more space see `drystone disk add --help`",
        );
    }
}

/// A killed node's io_uring holds its files and ports for a moment. If a file stays locked, the new node reports that.
fn wait_for_release(config: &NodeConfig) -> Result<(), Error> {
    for path in config.disks.iter().chain([&config.data_dir.join("meta")]) {
        poll_until(RELEASE_TIMEOUT, RELEASE_POLL, || {
            !matches!(DiskFile::open(path), Err(DiskOpenError::InUse(_)))
        });
    }

    if config.data.port() != ANY_PORT {
        // Each data core has a port of its own.
        let cores = usize::from(config.cores.unwrap_or(1));
        for port in (config.data.port()..=u16::MAX).take(cores) {
            ports::require_free(SocketAddr::new(config.data.ip(), port), "the key `data` in node.toml")?;
        }
    }
    Ok(ports::require_free(config.http, "the key `http` in node.toml")?)
}
