//! Gets the services to close a volume, so that it can be removed or rolled back.

use super::{display_name, is_service};
use crate::Error;
use crate::cluster::Cluster;
use crate::users::{self, QueryScope};
use meta::txn::files::{FsChange, split_volume_name};
use meta::txn::{last_word, some_of};
use placement::files::is_volume;
use placement::{Image, ImageUser, key};
use std::time::Duration;

/// How long the services may take to close a volume. A service that has died is forgotten sooner.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Waits until no service has a stopped volume open, and returns its other users.
pub fn wait_until_closed(cluster: &mut Cluster, image: &Image) -> Result<Vec<ImageUser>, Error> {
    cluster.wait_until(CLOSE_TIMEOUT, |cluster, timed_out| {
        let has_leader = !cluster.range(&key::holder_alive(image.id))?.is_empty();
        let all_users = users::query(cluster, Some(image.id), QueryScope::LiveNodes)?;
        let (services, others): (Vec<ImageUser>, _) = all_users.of(image.id).cloned().partition(is_service);

        if !has_leader && services.is_empty() {
            return Ok(Some(others));
        }
        if !timed_out {
            return Ok(None);
        }

        let names: Vec<String> = services.iter().map(users::short_name).collect();
        let what = format!(
            "services to close {} ({}; end the process of one that hangs)",
            display_name(&image.name),
            some_of(&names)
        );
        Err(Error::timed_out(what, CLOSE_TIMEOUT))
    })
}

/// Refuses `action` if the image is in use or exported. Services do not count, because `with_volume_stopped` makes them close it.
pub fn check_removable(cluster: &mut Cluster, image: &Image, action: &str) -> Result<(), Error> {
    let Some((_, name)) = split_volume_name(&image.name) else {
        return users::check_unused(cluster, image, action);
    };

    let options = cluster.options(image.id)?.fs;
    if options.is_exported() {
        let networks: Vec<_> = options.all_exports().map(super::describe_export).collect();
        let reason = format!(
            "it is exported to {}, where it may be mounted: run `drystone fs unexport --all {}` first, or \
             give --force",
            some_of(&networks),
            last_word(name)
        );
        return Err(Error::refused(action, reason));
    }

    users::check_users(cluster, image, action, |user| !is_service(user))
}

/// Runs `remove` while a volume is stopped and closed. For a disk it runs at once.
///
/// If the image still exists afterwards, in the trash or because of an error, the stop is undone.
pub fn with_volume_stopped<T>(
    cluster: &mut Cluster,
    image: &Image,
    action: &str,
    remove: impl FnOnce(&mut Cluster) -> Result<T, Error>,
) -> Result<T, Error> {
    if !is_volume(&image.name) {
        return remove(cluster);
    }

    let was_running = !cluster.options(image.id)?.fs.stopped;
    if was_running {
        cluster.change_file_system(image.id, FsChange::Stopped(true))?;
    }

    let result = remove_once_closed(cluster, image, action, remove);

    if was_running && cluster.value::<Image>(&key::image(image.id))?.is_some() {
        cluster.change_file_system(image.id, FsChange::Stopped(false))?;
    }
    result
}

fn remove_once_closed<T>(
    cluster: &mut Cluster,
    image: &Image,
    action: &str,
    remove: impl FnOnce(&mut Cluster) -> Result<T, Error>,
) -> Result<T, Error> {
    wait_until_closed(cluster, image)?;
    users::check_unused(cluster, image, action)?;
    remove(cluster)
}
