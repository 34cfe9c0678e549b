//! Creates the resources of a new cluster, and keeps them reachable when a flag changes the address or the port.

use crate::directory::{Credentials, Directory};
use crate::host::{Host, LOOPBACK};
use crate::options::Options;
use crate::ports;
use crate::retry::retry;
use admin::cluster::Cluster;
use admin::context::Unattended;
use admin::files::{FsDetails, StoreDetails};
use admin::operations::{Operation, files, pool, stores};
use admin::{Error, Failure, Kind};
use admin_volumes::{access_keys, buckets};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::net::IpAddr;
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::{Stop, random_bytes};

const POOL: &str = "main";
pub const IMAGE: &str = "disk1";
pub const FILE_SYSTEM: &str = "files";
pub const STORE: &str = "objects";
pub const BUCKET: &str = "bucket1";
const S3_USER: &str = "admin";
const IMAGE_BYTES_MAX: u64 = 10 << 30;
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
const MIB: u64 = 1 << 20;

/// Runs an operation with the fields of its route in the HTTP API, so that all others have their defaults.
fn perform<O: Operation + DeserializeOwned>(cluster: &mut Cluster, fields: Value) -> Result<(), Error> {
    serde_json::from_value::<O>(fields)?.run(cluster, &Unattended).map(drop)
}

/// A start that was killed may have created the resource.
fn allow_existing<T>(result: Result<T, Error>) -> Result<(), Error> {
    match result {
        Err(error) if error.kind() != Kind::Exists => Err(error),
        _ => Ok(()),
    }
}

pub fn find_store(cluster: &mut Cluster) -> Result<Option<StoreDetails>, Error> {
    Ok(StoreDetails::read_all(cluster)?.into_iter().find(|store| store.name == STORE))
}

pub fn find_file_system(cluster: &mut Cluster) -> Result<Option<FsDetails>, Error> {
    Ok(FsDetails::read_all(cluster)?.into_iter().find(|file_system| file_system.name == FILE_SYSTEM))
}

/// The source address of this host's connections to its own services.
fn client_address(host: &Host) -> IpAddr {
    if host.ip().is_ipv4() && host.ip().is_loopback() { LOOPBACK } else { host.ip() }
}

pub fn run(
    cluster: &mut Cluster,
    directory: &mut Directory,
    host: &Host,
    options: &Options,
    stop: &Stop,
) -> Result<(), Error> {
    if !directory.state.provisioned {
        let credentials = saved_credentials(directory)?;
        create_pool_and_image(cluster, host)?;
        create_file_system(cluster, host)?;
        create_store(cluster, host, options)?;
        retry(Deadline::after(LEADER_TIMEOUT), stop, || create_key_and_bucket(cluster, &credentials))?;
        directory.state.provisioned = true;
    }

    let address = client_address(host);
    if let Some(previous) = directory.state.exported_to.filter(|previous| *previous != address) {
        move_export(cluster, previous, address)?;
    }
    directory.state.exported_to = Some(address);
    directory.save_state()
}

/// Checks the port of an existing store, or changes it. Only the metadata knows it, so this needs the node.
pub fn prepare_store_port(cluster: &mut Cluster, host: &Host, options: &Options) -> Result<(), Error> {
    let Some(store) = find_store(cluster)? else { return Ok(()) };
    let Some(port) = options.s3_port.or(store.port) else { return Ok(()) };

    ports::S3.choose(host.ip(), Some(port))?;
    if store.port != Some(port) {
        perform::<stores::Change>(cluster, json!({ "name": STORE, "port": port }))?;
    }
    Ok(())
}

/// The key is saved before the store gets it, so that no key exists whose secret was lost.
fn saved_credentials(directory: &mut Directory) -> Result<Credentials, Error> {
    let fresh = Credentials {
        access_key: hex::encode_upper(random_bytes::<10>()?),
        secret_key: hex::encode(random_bytes::<20>()?),
    };
    let credentials = directory.state.credentials.get_or_insert(fresh).clone();
    directory.save_state()?;
    Ok(credentials)
}

fn create_pool_and_image(cluster: &mut Cluster, host: &Host) -> Result<(), Error> {
    allow_existing(perform::<pool::Create>(cluster, json!({ "name": POOL, "copies": 1 })))?;

    let disk_bytes: u64 = host.config.disks.iter().filter_map(|disk| node::disks::size_of(disk)).sum();
    let image_bytes = (disk_bytes / 2).next_multiple_of(MIB).min(IMAGE_BYTES_MAX);
    allow_existing(cluster.create_image(IMAGE, POOL, image_bytes))
}

fn create_file_system(cluster: &mut Cluster, host: &Host) -> Result<(), Error> {
    allow_existing(perform::<files::Create>(cluster, json!({ "name": FILE_SYSTEM, "pool": POOL })))?;

    // A client without root cannot bind a privileged port.
    let export = json!({ "name": FILE_SYSTEM, "to": [client_address(host)], "any_port": true });
    perform::<files::AddExports>(cluster, export)
}

fn create_store(cluster: &mut Cluster, host: &Host, options: &Options) -> Result<(), Error> {
    if find_store(cluster)?.is_none() {
        let port = ports::S3.choose(host.ip(), options.s3_port)?.port();
        perform::<stores::Create>(cluster, json!({ "name": STORE, "pool": POOL, "port": port }))?;
    }
    Ok(())
}

/// Fails until the store has a leader.
fn create_key_and_bucket(cluster: &mut Cluster, credentials: &Credentials) -> Result<(), Error> {
    let Credentials { access_key, secret_key } = credentials;
    let key = json!({ "store": STORE, "user": S3_USER, "access_key": access_key, "secret_key": secret_key });
    allow_existing(perform::<access_keys::Create>(cluster, key))?;

    let bucket = json!({ "store": STORE, "name": BUCKET, "owner": S3_USER });
    allow_existing(perform::<buckets::Create>(cluster, bucket))
}

/// Moves this host's export, with its options, unless the user has removed it. Another machine may get the old address.
fn move_export(cluster: &mut Cluster, from: IpAddr, to: IpAddr) -> Result<(), Error> {
    let Some(file_system) = find_file_system(cluster)? else { return Ok(()) };
    let old_network = from.to_string().parse().ok();
    let Some(export) = file_system.exports.iter().find(|export| Some(&export.to) == old_network.as_ref())
    else {
        return Ok(());
    };

    let mut fields = serde_json::to_value(export)?;
    fields["name"] = json!(FILE_SYSTEM);
    fields["to"] = json!([to]);
    perform::<files::AddExports>(cluster, fields)?;
    perform::<files::RemoveExports>(cluster, json!({ "name": FILE_SYSTEM, "to": [from] }))
}
