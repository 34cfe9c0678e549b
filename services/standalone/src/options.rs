//! What the caller chooses.

pub use crate::directory::Credentials;

use crate::space::DISK_SIZE_MIN;
use admin_cluster::units::ByteSize;
use admin_volumes::{access_keys, buckets};
use node::Error;
use std::collections::BTreeSet;
use std::net::{IpAddr, UdpSocket};
use std::path::PathBuf;

/// The variable with the secret of [`Options::credentials`]. A flag would show it to all users of the host.
pub const SECRET_VARIABLE: &str = "DRYSTONE_START_SECRET_KEY";

/// An address or port that is not given stays as it was at the last start.
#[derive(Debug)]
pub struct Options {
    /// The `drystone` program, which runs the services.
    pub program: PathBuf,
    /// Global flags for the services, such as `--verbose`.
    pub service_flags: Vec<String>,
    /// Is called, on other threads, with each line that a service logs.
    pub show_log: fn(&[u8]),
    pub dir: PathBuf,
    /// The disks of a new cluster, in place of a sparse file.
    pub disks: Vec<PathBuf>,
    /// Whether those disks are used even if they hold data.
    pub force: bool,
    /// The size of a new cluster's sparse file.
    pub size: Option<ByteSize>,
    /// Where the node, NFS and S3 listen.
    pub address: Option<IpAddr>,
    pub control_port: Option<u16>,
    pub nfs_port: Option<u16>,
    pub s3_port: Option<u16>,
    pub api_port: Option<u16>,
    /// Where S3 listens in place of `address`, at this start only. It may be a wildcard.
    pub s3_address: Option<IpAddr>,
    /// The S3 key that the store is to have, in place of the one that was given before.
    pub credentials: Option<Credentials>,
    /// The buckets that are created unless they exist.
    pub buckets: Vec<String>,
}

impl Options {
    pub(crate) fn ports(&self) -> [Option<u16>; 4] {
        [self.control_port, self.nfs_port, self.s3_port, self.api_port]
    }

    /// Refuses what is wrong whatever the directory holds, before anything is written.
    pub(crate) fn validate(&self) -> Result<(), Error> {
        node::config::check_tilde("DIR", &self.dir)?;

        if let Some(size) = self.size.filter(|size| *size < DISK_SIZE_MIN) {
            let why = format!("--size must be at least {DISK_SIZE_MIN}");
            return Err(Error::refused(format!("create a disk of {size}"), why));
        }

        let mut seen = BTreeSet::new();
        for port in self.ports().into_iter().flatten() {
            if !seen.insert(port) {
                return Err(Error::refused(format!("use port {port} twice"), "give each service its own"));
            }
        }

        if let Some(Credentials { access_key, secret_key }) = &self.credentials {
            access_keys::check_imported(access_key, secret_key)?;
        }
        self.buckets.iter().try_for_each(|name| buckets::check_bucket_name(name))?;

        if let Some(address) =
            self.s3_address.filter(|address| !address.is_unspecified() && !is_own(*address))
        {
            let why = "it is not an address of this host. Give --s3-address 0.0.0.0, or one that `ip address` lists";
            return Err(Error::refused(format!("listen on {address}"), why));
        }
        self.address.map_or(Ok(()), check_address)
    }
}

fn is_own(address: IpAddr) -> bool {
    !address.is_multicast() && UdpSocket::bind((address, 0)).is_ok()
}

/// A node publishes its address to clients, so a wildcard will not do.
pub(crate) fn check_address(address: IpAddr) -> Result<(), Error> {
    if address.is_unspecified() || !is_own(address) {
        let why = "it is not an address of this host. Give --address one that `ip address` lists";
        return Err(Error::refused(format!("listen on {address}"), why));
    }
    Ok(())
}
