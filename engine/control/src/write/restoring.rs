//! A node's part after a restore (`restored`, steps 2 and 3): it asks its cores, and sends the transactions.
//!
//! # Invariants
//!
//! - A disk's catalogue is not overwritten while it knows more than the unconfirmed metadata.
//! - What a slice holds is written only under the revision of `/restored` that it was computed from.

use super::{Answer, NodeState, Part, Turn};
use crate::planted::Bug;
use crate::records::{put, while_live};
use crate::restored::{Backlog, Catalogue, Inventories, held, settle};
use consensus::Group;
use engine::ToData;
use meta::restored::{restored_pools, unheld};
use placement::restored::{Held, RESTORED, Restored, held_key};
use reactor::Mono;
use std::collections::BTreeMap;
use std::sync::Arc;
use wire::control::{Compare, MetaRequest};
use wire::{CoreId, PoolId, Revision, SliceId};

#[derive(Default)]
pub(crate) struct Restoring {
    pub inventories: Inventories,
}

impl Restoring {
    /// What this node's disks knew before the present group.
    fn catalogue(&self, node: &NodeState, group: Option<&Group>) -> Option<&Catalogue> {
        let group = group?;
        let mut catalogue = self.inventories.catalogue().filter(|catalogue| catalogue.precedes(group));
        if node.config.planted.has(Bug::OlderStateBelieved) {
            catalogue = None;
        }
        catalogue
    }

    fn poll_catalogue(&mut self, node: &NodeState, group: Option<&Group>) {
        let (catalogue, mut journals) = node.config.status.take_catalogue();

        // Unpacking takes seconds in a large cluster, and only what is from before a restore is of use.
        let own = group.map(|group| group.identity);
        journals.retain(|journal| node.view.holdings().are_hints() && journal.state.group != own);
        let unpacked = journals.iter().filter_map(|journal| journal.catalogue()).map(Catalogue::new);

        // Of two with the same age the first stays, and a journal lacks nothing.
        for offered in unpacked.map(Arc::new).chain(catalogue) {
            self.inventories.offer_catalogue(offered);
        }
    }

    /// Whether this node's disks know more than restored metadata does.
    fn knows_more(&self, node: &NodeState, group: Option<&Group>, restored: &Restored) -> bool {
        self.catalogue(node, group)
            .zip(restored.source.as_ref())
            .is_some_and(|(own, source)| own.knows_more(source))
    }

    /// Whether the metadata may be copied to this node's disks. What they know stays there until the placement groups begin, so
    /// that a restart or another restore finds it; if it is more than was taken, until a person gives it up.
    pub(crate) fn may_copy(&mut self, node: &NodeState, group: Option<&Group>) -> bool {
        if !node.view.holdings().are_hints() {
            return true;
        }

        self.poll_catalogue(node, group);
        match node.view.holdings().unconfirmed() {
            Some(restored) if restored.begin_above.is_some() => !self.knows_more(node, group, restored),
            restored => self.catalogue(node, group).is_none() && !restored.is_some_and(is_taking),
        }
    }

    /// Has the data cores count the open slices that have no inventory for the restored pools.
    fn request_inventories(&mut self, node: &mut NodeState, now: Mono) {
        let Some((restored, _)) = node.view.holdings().unsettled() else {
            return self.inventories.forget_counts();
        };
        let pools: BTreeMap<PoolId, u32> =
            restored_pools(&node.view, restored).map(|pool| (pool.id, pool.pg_count)).collect();
        self.inventories.set_pools(&pools);

        for slice in node.config.slices() {
            let is_open = node.slices.is_open(slice.id);
            if is_open && self.inventories.needs_count(slice.id, now) {
                self.inventories.on_requested(slice.id, now);
                node.feed.send(
                    CoreId(slice.core),
                    ToData::TakeInventory { slice: slice.id, pools: pools.clone() },
                );
            }
        }
    }

    fn next_request(
        &self,
        node: &NodeState,
        group: Option<&Group>,
        backlog: &mut Backlog,
    ) -> Option<MetaRequest> {
        let (restored, revision) = node.view.holdings().restored.as_ref()?;
        if restored.begin_above.is_some() {
            return self.next_late(node, group, restored, *revision);
        }

        let request = self
            .catalogue(node, group)
            .and_then(|own| own.plan(&node.view, &node.mirror, node.config.node, backlog));
        if request.is_some() || is_taking(restored) {
            return request;
        }

        match self.next_held(node, group, restored, *revision) {
            None if node.is_leading => settle(&node.view, |key| node.mirror.get(key)),
            request => request,
        }
    }

    /// Updates the first record that differs from what its slice holds. A retired disk holds nothing that counts.
    fn next_held(
        &self,
        node: &NodeState,
        group: Option<&Group>,
        restored: &Restored,
        revision: Revision,
    ) -> Option<MetaRequest> {
        let mut counted =
            self.inventories.counted().iter().filter(|(slice, _)| !node.view.gone().has(**slice));
        counted.find_map(|(slice, inventory)| {
            let held = held(node.config.node, &node.view, restored, inventory, self.catalogue(node, group));
            (node.view.holdings().of(*slice) != Some(&held)).then(|| put_held(node, *slice, &held, revision))
        })
    }

    /// Records whether the first slice may serve that the placement groups have begun without.
    fn next_late(
        &self,
        node: &NodeState,
        group: Option<&Group>,
        restored: &Restored,
        revision: Revision,
    ) -> Option<MetaRequest> {
        let mut own = node.config.slices().map(|slice| slice.id);
        let slice = own.find(|slice| node.view.holdings().of(*slice).is_none())?;
        let may_be_alone =
            restored.without.contains(&slice) && !unheld(&node.view, restored, &restored.without).is_empty();
        let is_open = node.slices.is_open(slice);
        let held_back = is_open && (may_be_alone || self.knows_more(node, group, restored));
        Some(put_held(node, slice, &Held { node: node.config.node, held_back, ..Held::default() }, revision))
    }
}

impl Part for Restoring {
    /// Does what is due of this node's part, and of the leader's.
    fn plan(&mut self, node: &mut NodeState, turn: &mut Turn<'_>) {
        let group = turn.route.group();
        if !self.inventories.is_due(turn.now) || !node.mirror.is_ready() || group.is_none() {
            return;
        }
        self.inventories.begin_pass(turn.now);

        self.poll_catalogue(node, group);
        if !node.view.holdings().are_hints() {
            return self.inventories.reset();
        }

        self.request_inventories(node, turn.now);
        if self.inventories.retry.is_in_flight() {
            return;
        }

        let mut backlog = std::mem::take(&mut self.inventories.backlog);
        let request = self.next_request(node, group, &mut backlog);
        self.inventories.backlog = backlog;
        if let Some(request) = request {
            self.inventories.retry.started();
            turn.submit(request);
        }
    }

    fn on_reply(&mut self, _: &mut NodeState, answer: &Answer) {
        self.inventories.on_reply(answer.now);
    }
}

fn put_held(node: &NodeState, slice: SliceId, held: &Held, restored_at: Revision) -> MetaRequest {
    let compares = vec![
        Compare::ModRevision { key: RESTORED.to_owned(), revision: restored_at },
        while_live(node.config.node, node.registrar.session()),
    ];
    MetaRequest::Txn { compares, writes: vec![put(held_key(slice), held)] }
}

fn is_taking(restored: &Restored) -> bool {
    restored.source.as_ref().is_some_and(|source| source.taking.is_some())
}
