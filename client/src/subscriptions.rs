//! Which keys the map follows and for whom, and which images the cluster counts this client as a user of.

use crate::op::{AdminTicket, ImageHandle};
use crate::options::OpenMode;
use placement::connectivity::NETWORK_VERDICT;
use placement::{Handle, ImagePools, key, layers};
use std::collections::BTreeMap;
use wire::{ImageId, Layer, PoolId};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subscriber {
    Opening(AdminTicket),
    Image(ImageHandle),
    Watch,
    Reach,
}

pub(crate) struct Subscription {
    prefixes: Vec<String>,
    /// Set if the subscriber counts as a user of an image.
    user_of: Option<Handle>,
}

impl Subscription {
    pub(crate) fn to_prefixes(prefixes: Vec<String>) -> Self {
        Self { prefixes, user_of: None }
    }

    pub(crate) fn to_image(pools: ImagePools, id: ImageId, snapshot: Option<Layer>, mode: OpenMode) -> Self {
        let is_use = !matches!(mode, OpenMode::Maintenance | OpenMode::Removal);
        Self {
            prefixes: image_keys(pools, id, snapshot),
            user_of: is_use.then_some(Handle(id, snapshot, mode.writes())),
        }
    }

    pub(crate) fn add(&mut self, prefix: &str) {
        self.prefixes.push(prefix.to_owned());
    }
}

pub(crate) fn node_keys() -> [String; 4] {
    [key::NODES, key::LIVE, placement::layout::LAYOUT, NETWORK_VERDICT].map(str::to_owned)
}

pub(crate) fn pool_keys(pool: PoolId) -> [String; 2] {
    [key::pool(pool), key::pgs_of(pool)]
}

/// The keys that a client follows while it has an image or a snapshot open.
pub(crate) fn image_keys(pools: ImagePools, id: ImageId, snapshot: Option<Layer>) -> Vec<String> {
    let mut keys = vec![key::image(id), key::hold(id)];
    keys.extend(node_keys());
    keys.extend(pools.iter().flat_map(pool_keys));
    keys.extend(snapshot.map(|layer| layers::snapshot_key(id, layer)));
    keys
}

#[derive(Default)]
pub(crate) struct Subscriptions {
    all: BTreeMap<Subscriber, Subscription>,
}

impl Subscriptions {
    pub(crate) fn insert(&mut self, subscriber: Subscriber, subscription: Subscription) {
        self.all.insert(subscriber, subscription);
    }

    pub(crate) fn remove(&mut self, subscriber: Subscriber) -> Option<Subscription> {
        self.all.remove(&subscriber)
    }

    pub(crate) fn retain_images(&mut self, is_open: impl Fn(ImageHandle) -> bool) {
        self.all.retain(|subscriber, _| match subscriber {
            Subscriber::Image(handle) => is_open(*handle),
            Subscriber::Opening(_) | Subscriber::Watch | Subscriber::Reach => true,
        });
    }

    pub(crate) fn has_images(&self) -> bool {
        self.all.keys().any(|subscriber| matches!(subscriber, Subscriber::Opening(_) | Subscriber::Image(_)))
    }

    pub(crate) fn prefixes_of(&self, subscriber: Subscriber) -> Option<&[String]> {
        Some(&self.all.get(&subscriber)?.prefixes)
    }

    pub(crate) fn prefixes(&self) -> impl Iterator<Item = String> {
        self.all.values().flat_map(|subscription| subscription.prefixes.iter().cloned())
    }

    /// In order, and each once.
    pub(crate) fn used_images(&self) -> Vec<Handle> {
        let mut used: Vec<Handle> =
            self.all.values().filter_map(|subscription| subscription.user_of).collect();
        used.sort_unstable();
        used.dedup();
        used
    }
}
