//! A node's part after a restore (`restored`, steps 2 and 3): it asks its cores, and sends the transactions.

use crate::copies::MetaCopy;
use crate::core::ControlCore;
use crate::drive::Requester;
use crate::planted::Bug;
use crate::restored::{Catalogue, Inventories, LOOK_MS, held, record_json, settle};
use engine::ToData;
use meta::restored::{restored_pools, unheld};
use placement::key;
use placement::restored::{Held, RESTORED, Restored, held_key};
use reactor::{Env, Mono};
use std::collections::BTreeMap;
use wire::control::{Compare, KeyValue, MetaRequest, Write};
use wire::{CoreId, PoolId, Revision, SliceId};

/// Time after which a core that has not answered is asked again, in milliseconds.
const ASK_AGAIN_MS: u64 = 5_000;

impl ControlCore {
    /// What this node's disks knew before the present group.
    fn catalogue(&self) -> Option<&Catalogue> {
        let group =
            self.belongs.group.as_ref().filter(|_| !self.config.planted.has(Bug::OlderStateBelieved))?;
        self.inventories.catalogue.as_deref().filter(|catalogue| catalogue.precedes(group))
    }

    fn hear_catalogue(&mut self) {
        if let Some(offered) = self.config.status.take_catalogue() {
            self.inventories.catalogue = Some(Catalogue::newer(self.inventories.catalogue.take(), offered));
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
        self.hear_catalogue();
        match self.view.holdings().unconfirmed() {
            Some(restored) if restored.begin_above.is_some() => !self.knows_more(restored),
            restored => self.catalogue().is_none() && !restored.is_some_and(is_taking),
        }
    }

    /// Does what is due of this node's part, and of the leader's.
    pub(crate) fn plan_inventory(&mut self, env: &mut dyn Env) {
        let now = env.now();
        if now < self.inventories.next_look || !self.mirror.is_ready() || self.belongs.group.is_none() {
            return;
        }
        self.inventories.next_look = now.plus_ms(LOOK_MS);
        self.hear_catalogue();
        if !self.view.holdings().are_hints() {
            self.inventories =
                Inventories { next_look: self.inventories.next_look, ..Inventories::default() };
            return;
        }
        self.ask_cores(now);
        if !self.inventories.in_flight
            && let Some(request) = self.next_request()
        {
            self.inventories.in_flight = true;
            self.ask(env, Requester::Inventory, request);
        }
    }

    /// Has the slices gone over that were not yet, or for other pools.
    fn ask_cores(&mut self, now: Mono) {
        let Some((restored, _)) = self.view.holdings().unsettled() else {
            return self.inventories.counted.clear();
        };
        let pools: BTreeMap<PoolId, u32> =
            restored_pools(&self.view, restored).map(|pool| (pool.id, pool.pg_count)).collect();
        if pools != self.inventories.pools {
            self.inventories.pools.clone_from(&pools);
            self.inventories.counted.clear();
            self.inventories.asked.clear();
        }
        let own = self.config.disks.iter().flat_map(|disk| &disk.slices);
        for slice in own.filter(|slice| matches!(self.opened.get(&slice.id), Some(Ok(_)))) {
            let counted = self.inventories.counted.get(&slice.id);
            let covers =
                counted.is_some_and(|inventory| pools.keys().all(|pool| inventory.pgs.contains_key(pool)));
            let asked =
                self.inventories.asked.get(&slice.id).is_some_and(|at| now < at.plus_ms(ASK_AGAIN_MS));
            if !covers && !asked {
                self.inventories.asked.insert(slice.id, now);
                let msg = ToData::TakeInventory { slice: slice.id, pools: pools.clone() };
                self.feed.order(CoreId(slice.core), msg);
            }
        }
    }

    fn next_request(&self) -> Option<MetaRequest> {
        let (restored, revision) = self.view.holdings().restored.as_ref()?;
        if restored.begin_above.is_some() {
            return self.next_late(restored, *revision);
        }
        let copy = || MetaCopy {
            revision: self.mirror.revision(),
            items: self.mirror.range("/").map(|item| KeyValue::clone(item)).collect(),
        };
        let request = self.catalogue().and_then(|own| own.plan(&self.view, self.config.node, copy));
        if request.is_some() || is_taking(restored) {
            return request;
        }
        let leads = self.director.is_leading();
        self.next_held(restored, *revision)
            .or_else(|| leads.then(|| settle(&self.view, |key| self.mirror.get(key)))?)
    }

    /// The first slice of which something else is written down than what it holds. A retired disk holds nothing that counts.
    fn next_held(&self, restored: &Restored, revision: Revision) -> Option<MetaRequest> {
        let mut counted = self.inventories.counted.iter().filter(|(slice, _)| !self.view.gone().has(**slice));
        counted.find_map(|(slice, inventory)| {
            let held = held(self.config.node, &self.view, restored, inventory, self.catalogue());
            (self.view.holdings().of(*slice) != Some(&held)).then(|| self.say_held(*slice, &held, revision))
        })
    }

    /// The first slice without which the placement groups have begun, and whether it may serve.
    fn next_late(&self, restored: &Restored, revision: Revision) -> Option<MetaRequest> {
        let mut own = self.config.disks.iter().flat_map(|disk| &disk.slices).map(|slice| slice.id);
        let slice = own.find(|slice| self.view.holdings().of(*slice).is_none())?;
        let may_be_alone =
            restored.without.contains(&slice) && !unheld(&self.view, restored, &restored.without).is_empty();
        let is_open = matches!(self.opened.get(&slice), Some(Ok(_)));
        let held_back = is_open && (may_be_alone || self.knows_more(restored));
        Some(self.say_held(slice, &Held { node: self.config.node, held_back, ..Held::default() }, revision))
    }

    fn say_held(&self, slice: SliceId, held: &Held, restored_at: Revision) -> MetaRequest {
        let compares = vec![
            Compare::ModRevision { key: RESTORED.to_owned(), revision: restored_at },
            Compare::Bound { key: key::live(self.config.node), lease: self.registrar.session().0 },
        ];
        MetaRequest::Txn {
            compares,
            writes: vec![Write::Put { key: held_key(slice), value: record_json(held), lease: None }],
        }
    }
}

fn is_taking(restored: &Restored) -> bool {
    restored.source.as_ref().is_some_and(|source| source.taking.is_some())
}
