//! The node's part: its slices are gone over by their cores, and what they hold is written down for everybody.

use super::{Holdings, restored_pools};
use crate::core::ControlCore;
use crate::drive::Asker;
use crate::view::View;
use engine::CoreMsg;
use engine::msg::Stock;
use placement::key;
use placement::restored::{HELD, Held, HeldImage, PgSet, RESTORED, Restored, held_key};
use reactor::{Env, Mono};
use std::collections::BTreeMap;
use wire::control::{Compare, MetaRequest, Write};
use wire::{CoreId, NodeId, OBJECT_BYTES, PoolId, SliceId};

/// Time between two looks, in milliseconds: each goes over all that was counted.
const LOOK_MS: u64 = 100;
/// Time after which a core that has not answered is asked again, in milliseconds.
const ASK_AGAIN_MS: u64 = 5_000;
/// Images in one record that no other knows, some 50 bytes each. Further ones follow when these have records.
const IMAGES_MAX: usize = 1_000;

/// See the module.
#[derive(Default)]
pub struct Stocks {
    counted: BTreeMap<SliceId, Stock>,
    asked: BTreeMap<SliceId, Mono>,
    in_flight: bool,
    next_look: Mono,
}

impl Stocks {
    /// A core has gone over a slice.
    pub(crate) fn counted(&mut self, slice: SliceId, stock: Stock) {
        self.asked.remove(&slice);
        self.counted.insert(slice, stock);
        self.next_look = Mono(0);
    }

    /// A transaction has been answered; one that failed is made anew from what the view says then.
    pub(crate) fn on_reply(&mut self, now: Mono) {
        self.in_flight = false;
        self.next_look = now.plus_ms(LOOK_MS / 2);
    }
}

/// Up to which byte and layer the records allow for objects of an image.
pub(super) fn recorded(view: &View, image: wire::ImageId) -> Option<(u64, wire::Layer)> {
    let layers = view.layers().of(image);
    let former = view.layers().snapshots_of(image).map(|snapshot| snapshot.disk_bytes);
    let end = former
        .chain(layers.and_then(|layers| Some(layers.parent?.size_bytes)))
        .fold(view.image_bytes(image)?, u64::max);
    Some((
        end.next_multiple_of(OBJECT_BYTES as u64),
        layers.map(|layers| layers.head.layer).unwrap_or_default(),
    ))
}

/// What others have to know of a slice's stock.
fn held(node: NodeId, view: &View, restored: &Restored, stock: &Stock) -> Held {
    let is_new = |pool: PoolId| pool >= restored.known_below.pool && pool < restored.new_pools;
    let has_record = |pool: PoolId| view.pools().contains_key(&pool);
    let unknown =
        stock.images.keys().map(|(pool, _)| *pool).filter(|pool| is_new(*pool) && !has_record(*pool));
    let images = stock.images.iter().filter_map(|((pool, image), objects)| {
        let bytes = objects * OBJECT_BYTES as u64;
        let explained = match recorded(view, image.base()) {
            Some((end, top)) => end >= bytes && top >= image.layer(),
            None => image.base() < restored.known_below.image,
        };
        let waits = *pool < restored.new_pools && has_record(*pool) && !explained;
        waits.then_some(HeldImage { pool: *pool, image: *image, bytes })
    });
    Held {
        node,
        epoch: stock.epoch,
        pgs: stock.pgs.iter().map(|(pool, pgs)| (*pool, PgSet(pgs.clone()))).collect(),
        pools: unknown.collect(),
        images: images.take(IMAGES_MAX).collect(),
    }
}

impl ControlCore {
    /// Does what is due of this node's part, and of the leader's.
    pub(crate) fn plan_stock(&mut self, env: &mut dyn Env) {
        let Some((restored, _)) = self.view.holdings().unsettled() else {
            if !self.stocks.counted.is_empty() {
                self.stocks = Stocks::default();
            }
            return;
        };
        let now = env.now();
        if now < self.stocks.next_look || !self.mirror.is_ready() {
            return;
        }
        self.stocks.next_look = now.plus_ms(LOOK_MS);
        let pools: BTreeMap<PoolId, u32> =
            restored_pools(&self.view, restored).map(|pool| (pool.id, pool.pg_count)).collect();
        let own = self.config.disks.iter().flat_map(|disk| &disk.slices);
        for slice in own.filter(|slice| matches!(self.opened.get(&slice.id), Some(Ok(_)))) {
            let counted = self.stocks.counted.get(&slice.id);
            let covers = counted.is_some_and(|stock| pools.keys().all(|pool| stock.pgs.contains_key(pool)));
            let asked = self.stocks.asked.get(&slice.id).is_some_and(|at| now < at.plus_ms(ASK_AGAIN_MS));
            if !covers && !asked {
                self.stocks.asked.insert(slice.id, now);
                let msg = CoreMsg::TakeStock { slice: slice.id, pools: pools.clone() };
                self.feed.order(CoreId(slice.core), msg);
            }
        }
        if self.stocks.in_flight {
            return;
        }
        let leads = self.director.is_leading();
        let request = self
            .next_held(restored)
            .or_else(|| leads.then(|| super::settle(&self.view, |key| self.mirror.get(key)))?);
        if let Some(request) = request {
            self.stocks.in_flight = true;
            self.ask(env, Asker::Stock, request);
        }
    }

    /// The first slice of which something else is written down than what it holds.
    fn next_held(&self, restored: &Restored) -> Option<MetaRequest> {
        let node = self.config.node;
        let holdings: &Holdings = self.view.holdings();
        let news = self.stocks.counted.iter().find_map(|(slice, stock)| {
            let held = held(node, &self.view, restored, stock);
            (holdings.of(*slice) != Some(&held)).then_some((*slice, held))
        });
        let (slice, held) = news?;
        debug_assert!(held_key(slice).starts_with(HELD));
        let compares = vec![
            Compare::Exists { key: RESTORED.to_owned() },
            Compare::Bound { key: key::live(node), lease: self.registrar.session().0 },
        ];
        let value = serde_json::to_string(&held).ok()?;
        let writes = vec![Write::Put { key: held_key(slice), value, lease: None }];
        Some(MetaRequest::Txn { compares, writes })
    }
}
