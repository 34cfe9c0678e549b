//! Opens the database of a volume directly, so that the volume need not run.

use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use placement::Image;
use placement::files::Kind;
use std::time::Duration;
use support_os::deadline::Deadline;
use volume::Device;
use volume_client::{ClientConfig, VolumeReader};

/// A database that has not given its buckets and keys after this time counts as unreadable.
pub(crate) const OPENING_LIMIT: Duration = Duration::from_secs(10);
/// The lookup of one path fails after this time.
pub const LOOKUP_LIMIT: Duration = Duration::from_secs(300);
/// A pass over the objects of a store fails after this time.
pub(crate) const SCAN_LIMIT: Duration = Duration::from_secs(3600);

pub(crate) fn is_store(cluster: &mut Cluster, image: &Image) -> Result<bool, Error> {
    Ok(cluster.kind_of(image)? == Some(Kind::Store))
}

pub(crate) fn reader(cluster: &Cluster, limit: Duration) -> Result<VolumeReader, Error> {
    let mut config = ClientConfig::new(cluster.contact.addresses()?, "drystone s3".to_owned());
    config.transport = cluster.contact.transport.unwrap_or(config.transport);
    config.key = cluster.contact.key.clone();
    config.is_command = true;

    let deadline = Deadline::after(limit);
    VolumeReader::start(&config, move || deadline.passed()).map_err(|error| failed("reach a store", &error))
}

pub(crate) fn failed(what: impl Into<String>, error: &volume_client::Error) -> Error {
    Error::Volume { what: what.into(), why: error.to_string() }
}

/// `spec` is `IMAGE[@SNAPSHOT]`.
pub fn read<T>(
    cluster: &Cluster,
    spec: &str,
    limit: Duration,
    read: impl FnOnce(Box<dyn Device>) -> volume::Result<T>,
) -> Result<T, Error> {
    reader(cluster, limit)?.read(spec, read).map_err(|error| failed(format!("read {spec}"), &error))
}
