//! Creates the resources of a new cluster, and keeps them reachable when a flag changes the address or the port.

use crate::directory::Directory;
use crate::host::{Host, LOOPBACK};
use crate::options::Options;
use crate::retry::retry;
use crate::{ports, s3_access};
use admin_cluster::cluster::Cluster;
use admin_cluster::context::{Context, Unattended};
use admin_cluster::files::{FsDetails, StoreDetails};
use admin_cluster::operation::Operation;
use admin_cluster::{Error, Failure, Kind};
use admin_operations::{files, pool, stores};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::net::IpAddr;
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::Deadline;

const POOL: &str = "main";
pub const IMAGE: &str = "disk1";
pub const FILE_SYSTEM: &str = "files";
pub const STORE: &str = "objects";
const IMAGE_BYTES_MAX: u64 = 10 << 30;
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
const MIB: u64 = 1 << 20;

/// Runs an operation with the fields of its route in the HTTP API, so that all others have their defaults.
pub fn perform<O: Operation + DeserializeOwned>(cluster: &mut Cluster, fields: Value) -> Result<(), Error> {
    serde_json::from_value::<O>(fields)?.run(cluster, &Unattended).map(drop)
}

/// A start that was killed may have created the resource.
pub fn allow_existing<T>(result: Result<T, Error>) -> Result<(), Error> {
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
    context: &dyn Context,
    stop: &Stop,
) -> Result<(), Error> {
    if !directory.state.provisioned {
        create_pool_and_image(cluster, host)?;
        create_file_system(cluster, host)?;
        create_store(cluster, host, options)?;
    }

    match retry(Deadline::after(LEADER_TIMEOUT), stop, || s3_access::provide(cluster, directory, options)) {
        // A store that is stopped or full can be repaired only while the cluster runs.
        Err(error) if directory.state.provisioned => {
            stop.check()?;
            context.note(&format!("warning: the S3 key and buckets are not as they were given: {error}"));
        }
        result => result?,
    }
    directory.state.provisioned = true;

    let address = client_address(host);
    if let Some(previous) = directory.state.exported_to.filter(|previous| *previous != address)
        && let Err(error) = move_exports(cluster, previous, address)
    {
        // The cause can be removed only while the cluster runs. The next start tries again.
        context.note(&format!("warning: exports still name this host as {previous}: {error}"));
        return directory.save_state();
    }
    directory.state.exported_to = Some(address);
    directory.save_state()
}

/// Checks the port of an existing store, or changes it. Only the metadata knows it, so this needs the node.
pub fn prepare_store_port(cluster: &mut Cluster, host: &Host, options: &Options) -> Result<(), Error> {
    let Some(store) = find_store(cluster)? else { return Ok(()) };
    let Some(port) = options.s3_port.or(store.port) else { return Ok(()) };

    ports::S3.choose(host.s3, Some(port))?;
    if store.port != Some(port) {
        perform::<stores::Change>(cluster, json!({ "name": STORE, "port": port }))?;
    }
    Ok(())
}

fn create_pool_and_image(cluster: &mut Cluster, host: &Host) -> Result<(), Error> {
    allow_existing(perform::<pool::Create>(cluster, json!({ "name": POOL, "copies": 1 })))?;
    perform::<pool::Change>(cluster, json!({ "pool": POOL, "gain_copies": true }))?;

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
        let port = ports::S3.choose(host.s3, options.s3_port)?.port();
        perform::<stores::Create>(cluster, json!({ "name": STORE, "pool": POOL, "port": port }))?;
    }

    // A given access key stands for MinIO's root user, so the policies that follow were written for MinIO.
    if options.credentials.is_some() {
        perform::<stores::Change>(cluster, json!({ "name": STORE, "policy_dialect": "minio" }))?;
    }
    Ok(())
}

/// Moves the exports that name only this host, with their options. Another machine may get the old address.
fn move_exports(cluster: &mut Cluster, from: IpAddr, to: IpAddr) -> Result<(), Error> {
    let old_network = from.to_string().parse().ok();
    let new_network = to.to_string().parse().ok();

    for file_system in FsDetails::read_all(cluster)? {
        let name = &file_system.name;
        let exports_to =
            |network| file_system.all_exports().filter(move |(_, export)| Some(export.to) == network);

        for (directory, export) in exports_to(old_network) {
            // An export that names the new address already keeps its own options.
            if exports_to(new_network).all(|(other, _)| other != directory) {
                let mut fields = serde_json::to_value(export)?;
                fields["name"] = json!(name);
                fields["directory"] = json!(directory);
                fields["to"] = json!([to]);
                perform::<files::AddExports>(cluster, fields)?;
            }
            perform::<files::RemoveExports>(
                cluster,
                json!({ "name": name, "directory": directory, "to": [from] }),
            )?;
        }
    }
    Ok(())
}
