//! A node's part after a restore (`restored`, steps 2 and 3): it asks its cores, and sends the transactions.
//!
//! # Invariants
//!
//! - A disk's catalogue is not overwritten while it knows more than the unconfirmed metadata.
//! - What a slice holds is written only under the revision of `/restored` that it was computed from.

use crate::core::ControlCore;
use crate::drive::Requester;
use crate::planted::Bug;
use crate::records::{put, while_live};
use crate::restored::{Backlog, Catalogue, held, settle};
use collections::SortedMap;
use engine::ToData;
use meta::restored::{restored_pools, unheld};
use placement::restored::{Held, RESTORED, Restored, held_key};
use reactor::{Env, Mono};
use std::sync::Arc;
use wire::control::{Compare, MetaRequest};
use wire::{CoreId, PoolId, Revision, SliceId};

impl ControlCore {
    /// What this node's disks knew before the present group.
    fn catalogue(&self) -> Option<&Catalogue> {
        let group = self.own_group.record()?;
        let mut catalogue = self.inventories.catalogue().filter(|catalogue| catalogue.precedes(group));
        if self.config.planted.has(Bug::OlderStateBelieved) {
            catalogue = None;
        }
        catalogue
    }

    fn poll_catalogue(&mut self) {
        let (catalogue, mut journals) = self.config.status.take_catalogue();

        // Unpacking takes seconds in a large cluster, and only what is from before a restore is of use.
        let own = self.own_group.record().map(|group| group.identity);
        journals.retain(|journal| self.view.holdings().are_hints() && journal.state.group != own);
        let unpacked = journals.iter().filter_map(|journal| journal.catalogue()).map(Catalogue::new);

        // Of two with the same age the first stays, and a journal lacks nothing.
        for offered in unpacked.map(Arc::new).chain(catalogue) {
            self.inventories.offer_catalogue(offered);
        }
    }

    /// Whether this node's disks know more than restored metadata does.
    fn knows_more(&self, restored: &Restored) -> bool {
        self.catalogue().zip(restored.source.as_ref()).is_some_and(|(own, source)| own.knows_more(source))
    }

    /// Whether the metadata may be copied to this node's disks. What they know stays there until the placement groups begin, so
    /// that a restart or another restore finds it; if it is more than was taken, until a person gives it up.
    pub(crate) fn may_copy(&mut self) -> bool {
        if !self.view.holdings().are_hints() {
            return true;
        }

        self.poll_catalogue();
        match self.view.holdings().unconfirmed() {
            Some(restored) if restored.begin_above.is_some() => !self.knows_more(restored),
            restored => self.catalogue().is_none() && !restored.is_some_and(is_taking),
        }
    }

    /// Does what is due of this node's part, and of the leader's.
    pub(crate) fn plan_inventory(&mut self, env: &mut dyn Env) {
        let now = env.now();
        if !self.inventories.is_due(now) || !self.mirror.is_ready() || self.own_group.record().is_none() {
            return;
        }
        self.inventories.begin_pass(now);

        self.poll_catalogue();
        if !self.view.holdings().are_hints() {
            return self.inventories.reset();
        }

        self.request_inventories(now);
        if self.inventories.retry.is_in_flight() {
            return;
        }

        let mut backlog = std::mem::take(&mut self.inventories.backlog);
        let request = self.next_request(&mut backlog);
        self.inventories.backlog = backlog;
        if let Some(request) = request {
            self.inventories.retry.started();
            self.submit(env, Requester::Inventory, request);
        }
    }

    /// Has the data cores count the open slices that have no inventory for the restored pools.
    fn request_inventories(&mut self, now: Mono) {
        let Some((restored, _)) = self.view.holdings().unsettled() else {
            return self.inventories.forget_counts();
        };
        let pools: SortedMap<PoolId, u32> =
            restored_pools(&self.view, restored).map(|pool| (pool.id, pool.pg_count)).collect();
        self.inventories.set_pools(&pools);

        for slice in self.config.slices() {
            let is_open = matches!(self.opened.get(&slice.id), Some(Ok(_)));
            if is_open && self.inventories.needs_count(slice.id, now) {
                self.inventories.on_requested(slice.id, now);
                self.feed.send(
                    CoreId(slice.core),
                    ToData::TakeInventory { slice: slice.id, pools: pools.clone() },
                );
            }
        }
    }

    fn next_request(&self, backlog: &mut Backlog) -> Option<MetaRequest> {
        let (restored, revision) = self.view.holdings().restored.as_ref()?;
        if restored.begin_above.is_some() {
            return self.next_late(restored, *revision);
        }

        let request =
            self.catalogue().and_then(|own| own.plan(&self.view, &self.mirror, self.config.node, backlog));
        if request.is_some() || is_taking(restored) {
            return request;
        }

        match self.next_held(restored, *revision) {
            None if self.director.is_leading() => settle(&self.view, |key| self.mirror.get(key)),
            request => request,
        }
    }

    /// Updates the first record that differs from what its slice holds. A retired disk holds nothing that counts.
    fn next_held(&self, restored: &Restored, revision: Revision) -> Option<MetaRequest> {
        let mut counted =
            self.inventories.counted().iter().filter(|(slice, _)| !self.view.gone().has(**slice));
        counted.find_map(|(slice, inventory)| {
            let held = held(self.config.node, &self.view, restored, inventory, self.catalogue());
            (self.view.holdings().of(*slice) != Some(&held)).then(|| self.put_held(*slice, &held, revision))
        })
    }

    /// Records whether the first slice may serve that the placement groups have begun without.
    fn next_late(&self, restored: &Restored, revision: Revision) -> Option<MetaRequest> {
        let mut own = self.config.slices().map(|slice| slice.id);
        let slice = own.find(|slice| self.view.holdings().of(*slice).is_none())?;
        let may_be_alone =
            restored.without.contains(&slice) && !unheld(&self.view, restored, &restored.without).is_empty();
        let is_open = matches!(self.opened.get(&slice), Some(Ok(_)));
        let held_back = is_open && (may_be_alone || self.knows_more(restored));
        Some(self.put_held(slice, &Held { node: self.config.node, held_back, ..Held::default() }, revision))
    }

    fn put_held(&self, slice: SliceId, held: &Held, restored_at: Revision) -> MetaRequest {
        let compares = vec![
            Compare::ModRevision { key: RESTORED.to_owned(), revision: restored_at },
            while_live(self.config.node, self.registrar.session()),
        ];
        MetaRequest::Txn { compares, writes: vec![put(held_key(slice), held)] }
    }
}

fn is_taking(restored: &Restored) -> bool {
    restored.source.as_ref().is_some_and(|source| source.taking.is_some())
}
