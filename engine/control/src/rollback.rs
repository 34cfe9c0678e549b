//! Metadata that has lost committed changes (`consensus::Leap`).
//!
//! # Invariants
//!
//! - A voter that has those changes gives up its region only when its keys are saved in a file. The node reports that file.
//! - A process that has acted on them ends, since its cores never take back an epoch, a hold or a layer. The next one starts clean.

use crate::copies::MetaCopy;
use crate::core::ControlCore;
use consensus::{LEAPS, Leap};
use reactor::Env;
use std::sync::Arc;
use wire::Revision;
use wire::control::{Change, KeyValue};
use wire::subscription::key_and_item;

fn leap_in(item: &KeyValue) -> Option<Leap> {
    Leap::parse(&item.key, &item.value, item.mod_revision)
}

impl ControlCore {
    pub(crate) fn on_diverged(&mut self, copy: MetaCopy) {
        tracing::error!(
            node = %self.config.node, revision = %copy.revision,
            "the other voters have forgotten committed changes of the metadata: this node saves its state, and then takes theirs"
        );
        self.config.status.set(|status| status.diverged = Some(Arc::new(copy)));
        self.is_saving_diverged = true;
    }

    /// Follows what has been saved.
    pub(crate) fn poll_diverged(&mut self, env: &mut dyn Env) {
        let status = self.config.status.lock();
        self.registrar.live.diverged_metadata.clone_from(&status.diverged_file);
        let is_saved = self.is_saving_diverged && status.diverged.is_none();
        drop(status);
        if !is_saved {
            return;
        }

        // Only the leap's record, which comes with the fill, tells whether this process has seen any of the lost changes.
        self.is_saving_diverged = false;
        if let Some(node) = self.meta_node_mut() {
            node.release_region(env);
        }
    }

    /// Whether the next changes bring a leap over what this process has seen.
    pub(crate) fn is_rolled_back_by(&self, changes: &[Change]) -> bool {
        let mut items = changes.iter().filter_map(|change| key_and_item(change).1);
        items.any(|item| leap_in(item).is_some_and(|leap| leap.voids(self.mirror.revision())))
    }

    /// The revision of the last leap, or 0.
    pub(crate) fn last_leap(&self) -> Revision {
        self.leaps().map(Leap::revision).max().unwrap_or_default()
    }

    /// The leaps on record, the oldest first.
    pub(crate) fn leaps(&self) -> impl Iterator<Item = Leap> {
        self.mirror.range(LEAPS).filter_map(|item| leap_in(item))
    }

    /// Whether a leap may be among the changes that are still to be applied.
    pub(crate) fn is_leap_incoming(&self) -> bool {
        self.incoming.may_have(|item| leap_in(item).is_some())
    }
}
