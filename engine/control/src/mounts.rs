//! Publishes which file systems this node's clients have mounted, so that every node knows when a mount waits for a leader.

use crate::publisher::{PublishContext, Publisher};
use crate::records::put_leased;
use meta::mounts::NodeMounts;
use placement::{files, key};
use wire::control::MetaRequest;

/// The time between two counts of the mounts, in milliseconds. Only a change is written.
const INTERVAL_MS: u64 = 500;

#[derive(Default)]
pub(crate) struct MountPublisher {
    pub(crate) publisher: Publisher,
}

impl MountPublisher {
    /// The write that is due.
    pub(crate) fn plan(
        &mut self,
        context: PublishContext<'_>,
        mounts: impl FnOnce() -> NodeMounts,
    ) -> Option<MetaRequest> {
        self.publisher.plan(context, INTERVAL_MS, || {
            let name = meta::mounts::key_of(context.node);
            let has_file_systems = context.mirror.range(&key::image_name(files::PREFIX)).next().is_some();
            let is_needed = has_file_systems || context.mirror.get(&name).is_some();
            is_needed.then(|| put_leased(name, &mounts(), context.session))
        })
    }
}
