//! Finds the FUSE mounts among the clients of nodes before 0.8.0, which do not publish them.

use crate::Error;
use crate::cluster::Cluster;
use crate::users::{self, QueryScope};
use collections::SortedSet;
use meta::view::View;
use wire::{ImageId, NodeId};

/// Mounts matter only while their file system has no leader, so the nodes are asked only then.
pub(crate) fn add_unpublished_mounts(cluster: &mut Cluster, view: &mut View) -> Result<(), Error> {
    let older_nodes: SortedSet<NodeId> =
        view.live().keys().copied().filter(|node| !view.files.mounts.contains_key(node)).collect();
    if older_nodes.is_empty() {
        return Ok(());
    }

    let unexported =
        view.file_systems().filter(|(_, options)| !options.is_exported()).map(|(image, _)| image.id);
    let leaderless: Vec<ImageId> =
        unexported.filter(|image| !view.files.leaders.contains_key(image)).collect();
    let users = match leaderless[..] {
        [] => return Ok(()),
        [only] => users::query(cluster, Some(only), QueryScope::LiveNodes)?,
        _ => users::query(cluster, None, QueryScope::LiveNodes)?,
    };

    for user in leaderless.into_iter().flat_map(|image| users.of(image)) {
        if let Some(program) = &user.program
            && older_nodes.contains(&user.node)
        {
            view.files.mounts.entry(user.node).or_default().add(user.image, program, user.access);
        }
    }
    Ok(())
}
