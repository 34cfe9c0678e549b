//! The access key and the buckets of the store: those that a start is given, or else those of a new cluster.
//!
//! A key is saved before the store gets it, and forgotten only after the store has lost it. So a start that is killed leaves no
//! key whose secret is lost, and none that the next start would fail to revoke.

use crate::directory::{Credentials, Directory};
use crate::options::Options;
use crate::provision::{STORE, allow_existing, perform};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_volumes::{access_keys, buckets};
use serde_json::json;
use support_os::random_bytes;

pub const BUCKET: &str = "bucket1";
const S3_USER: &str = "admin";

/// Fails until the store has a leader, unless there is nothing to provide.
pub fn provide(cluster: &mut Cluster, directory: &mut Directory, options: &Options) -> Result<(), Error> {
    let is_new = !directory.state.provisioned;

    if let Some(given) = &options.credentials {
        replace_given_key(cluster, directory, given)?;
        create_key(cluster, given)?;
    } else if is_new {
        create_key(cluster, &saved_or_random_key(directory)?)?;
    }

    if is_new && options.buckets.is_empty() {
        create_bucket(cluster, BUCKET)?;
    }
    options.buckets.iter().try_for_each(|name| create_bucket(cluster, name))
}

fn saved_or_random_key(directory: &mut Directory) -> Result<Credentials, Error> {
    if let Some(saved) = directory.state.current_credentials().cloned() {
        // An earlier attempt may have failed to save it.
        directory.save_state()?;
        return Ok(saved);
    }

    let random = Credentials {
        access_key: hex::encode_upper(random_bytes::<10>()?),
        secret_key: hex::encode(random_bytes::<20>()?),
    };
    directory.state.credentials = Some(random.clone());
    directory.save_state()?;
    Ok(random)
}

/// Revokes the key that was given before, and one that has the new key's id and perhaps another secret. Then it saves the new one.
fn replace_given_key(
    cluster: &mut Cluster,
    directory: &mut Directory,
    given: &Credentials,
) -> Result<(), Error> {
    let previous = directory.state.given_credentials.as_ref();
    if previous != Some(given) {
        let keys = access_keys::list(cluster, Some(STORE))?;
        if let Some(taken) = keys.iter().find(|key| key.access_key == given.access_key && key.user != S3_USER)
        {
            let why = format!("user {} has a key with that id", taken.user);
            return Err(Error::refused(format!("give user {S3_USER} the {given:?}"), why));
        }

        let is_replaced =
            |id: &str| id == given.access_key || previous.is_some_and(|old| old.access_key == id);
        for key in keys.iter().filter(|key| key.user == S3_USER && is_replaced(&key.access_key)) {
            perform::<access_keys::Remove>(cluster, json!({ "store": STORE, "key": key.access_key }))?;
        }
    }

    directory.state.given_credentials = Some(given.clone());
    directory.save_state()
}

fn create_key(cluster: &mut Cluster, credentials: &Credentials) -> Result<(), Error> {
    let Credentials { access_key, secret_key } = credentials;
    let key = json!({ "store": STORE, "user": S3_USER, "access_key": access_key, "secret_key": secret_key });
    allow_existing(perform::<access_keys::Create>(cluster, key))
}

fn create_bucket(cluster: &mut Cluster, name: &str) -> Result<(), Error> {
    allow_existing(perform::<buckets::Create>(
        cluster,
        json!({ "store": STORE, "name": name, "owner": S3_USER }),
    ))
}
