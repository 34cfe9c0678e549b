//! What an administrator has read, and the comparisons that keep it true until a transaction is applied.
//!
//! The director and the primaries compare `/guard` with every PG record they write, and write none that leaves only retired
//! copies in sync or gives an emptied node a new one. Against failures during the check, a retirement also compares its PGs'
//! records. *Limits:* only the 900 with the fewest other copies.

use super::{AdminError, put};
use crate::planted::{Bug, Planted};
use crate::selection::{Sight, resolve, tables_of};
use crate::view::View;
use placement::{
    DiskRecord, Drain, Image, Node, PG_STRIPE_OBJECTS, PgRecord, Pool, Settings, key, layout, pg_of,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use wire::control::{Change, Compare, KeyValue, MetaReply, MetaRequest, Write};
use wire::{OBJECT_BYTES, ObjectId, PgId, PoolId, Revision, Status};

/// Everything that redundancy depends on. The guard comes first: it vouches only for what is read after it.
pub fn reads_map() -> Vec<String> {
    [
        key::GUARD,
        key::NEXT_ID,
        key::SETTINGS,
        key::VOTERS_WANTED,
        key::LAST_NODE,
        key::JOINED,
        key::NODES,
        key::DRAINS,
        key::OUT,
        placement::connectivity::NETWORK_VERDICT,
        key::DISKS,
        key::POOLS,
        layout::LAYOUT,
        key::IMAGES,
        placement::layers::LAYERS,
        placement::layers::SEEN,
        placement::restored::RESTORED,
        placement::restored::HELD,
        placement::trouble::LOST,
        placement::late::LATE,
        placement::split::SPLITS,
        super::disks::LOSSES,
        key::LIVE,
        key::STATS,
        key::PGS,
    ]
    .map(str::to_owned)
    .to_vec()
}

/// The ranges to read for a list of prefixes.
pub fn ranges(prefixes: &[String]) -> Vec<MetaRequest> {
    let tables = prefixes.iter().flat_map(|prefix| tables_of(prefix));
    tables.map(|prefix| MetaRequest::Range { prefix: prefix.to_owned(), limit: u32::MAX }).collect()
}

/// A node's own copy of all keys.
pub trait Source {
    fn item(&self, key: &str) -> Option<&KeyValue>;

    /// All keys with a prefix, in order.
    fn below<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a KeyValue>;
}

/// What was read, by key.
#[derive(Clone, Debug, Default)]
pub struct Keys {
    pub(crate) items: BTreeMap<String, KeyValue>,
    /// A deliberate bug of the transactions that are made from it.
    pub planted: Planted,
}

impl Keys {
    /// What a node's own copy has below these prefixes.
    pub fn of(mirror: &impl Source, prefixes: &[String]) -> Self {
        let items = prefixes
            .iter()
            .flat_map(|prefix| tables_of(prefix))
            .flat_map(|prefix| mirror.below(prefix))
            .map(|item| (item.key.clone(), item.clone()));
        Self { items: items.collect(), planted: Planted::default() }
    }

    /// Like [`Self::of`], with the view by which selections are narrowed.
    pub fn selected(mirror: &impl Source, view: &View, prefixes: &[String]) -> Self {
        let narrowed =
            |prefix: &String| resolve(prefix, view, &Sight::OF_PLANS).unwrap_or(vec![prefix.clone()]);
        Self::of(mirror, &Vec::from_iter(prefixes.iter().flat_map(narrowed)))
    }

    /// Adds the answer to a `Range`.
    pub fn add(&mut self, reply: MetaReply) -> Result<(), AdminError> {
        match reply {
            MetaReply::Range { items, .. } => {
                self.extend(items);
                Ok(())
            }
            MetaReply::Failed { status } => Err(AdminError::Store(Status::from_u8(status))),
            _ => Err(AdminError::Store(Status::Unknown)),
        }
    }

    pub fn extend(&mut self, items: Vec<KeyValue>) {
        self.items.extend(items.into_iter().map(|item| (item.key.clone(), item)));
    }

    pub(crate) fn contains(&self, key: &str) -> bool {
        self.items.contains_key(key)
    }

    /// The value of one key.
    pub fn get<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, AdminError> {
        let Some(item) = self.items.get(key) else { return Ok(None) };
        let value = serde_json::from_str(&item.value).map_err(|_| AdminError::Damaged(item.key.clone()))?;
        Ok(Some(value))
    }

    /// The values below a prefix.
    pub fn all<T: DeserializeOwned>(&self, prefix: &str) -> Result<Vec<T>, AdminError> {
        self.names(prefix).filter_map(|key| self.get(key).transpose()).collect()
    }

    /// The keys below a prefix, in order.
    pub(crate) fn names<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a String> {
        self.items
            .range(prefix.to_owned()..)
            .map(|(key, _)| key)
            .take_while(move |key| key.starts_with(prefix))
    }

    /// The parsed map. A node passes over a damaged value; an administrator must not decide without it.
    pub fn view(&self) -> Result<View, AdminError> {
        self.all::<Node>(key::NODES)?;
        self.all::<Drain>(key::DRAINS)?;
        self.all::<DiskRecord>(key::DISKS)?;
        self.all::<Pool>(key::POOLS)?;
        self.all::<PgRecord>(key::PGS)?;
        self.get::<Settings>(key::SETTINGS)?;
        self.all::<layout::Location>(layout::NODES)?;
        self.all::<layout::DiskTraits>(layout::DISKS)?;
        self.all::<layout::Spread>(layout::POOLS)?;

        let mut view = View::default();
        for item in self.items.values() {
            view.apply(&Change::Put(item.clone()));
        }
        Ok(view)
    }

    /// The keys as a transaction would leave them.
    pub fn after(&self, request: &MetaRequest) -> Self {
        let mut keys = self.clone();
        let MetaRequest::Txn { writes, .. } = request else { return keys };
        let newest = self.items.values().map(|item| item.mod_revision.0).max().unwrap_or(0);
        let mod_revision = Revision(newest + 1);

        for write in writes.iter().cloned() {
            match write {
                Write::Put { key, value, lease } => {
                    keys.items.insert(key.clone(), KeyValue { key, value, mod_revision, lease });
                }
                Write::Delete { key } => {
                    keys.items.remove(&key);
                }
                Write::DeletePrefix { prefix } => keys.items.retain(|key, _| !key.starts_with(&prefix)),
            }
        }
        keys
    }

    /// The names of the images that have a place in one of these PGs, or whose ancestors have.
    pub fn images_in(&self, view: &View, pgs: &[PgId]) -> Result<Vec<String>, AdminError> {
        let images: Vec<Image> = self.all(key::IMAGES)?;
        Ok(names_of_images_in(view, images.iter(), pgs))
    }

    /// The comparison that holds while nobody else writes the key.
    pub fn unchanged(&self, key: String) -> Compare {
        let revision = self.items.get(&key).map_or(Revision(0), |item| item.mod_revision);
        Compare::ModRevision { key, revision }
    }

    /// The transaction that gives one key a value, unless somebody else has written it.
    pub(crate) fn compare_and_put(
        &self,
        key: String,
        value: &impl Serialize,
    ) -> Result<MetaRequest, AdminError> {
        Ok(MetaRequest::Txn { compares: vec![self.unchanged(key.clone())], writes: vec![put(key, value)?] })
    }

    /// A transaction that takes redundancy away or needs room for it. Of two that are planned at once, one fails and is planned
    /// again.
    pub(super) fn guarded(&self, mut compares: Vec<Compare>, mut writes: Vec<Write>) -> MetaRequest {
        compares.push(self.unchanged(key::GUARD.to_owned()));
        writes.push(Write::Put { key: key::GUARD.to_owned(), value: true.to_string(), lease: None });

        if self.planted.has(Bug::CheckThenAct) {
            compares.clear();
        }
        MetaRequest::Txn { compares, writes }
    }
}

/// Like [`Keys::images_in`], for images that have been parsed.
pub fn names_of_images_in<'a>(
    view: &View,
    images: impl Iterator<Item = &'a Image>,
    pgs: &[PgId],
) -> Vec<String> {
    let pools: BTreeSet<_> = pgs.iter().map(|pg| pg.pool).collect();
    let pgs: BTreeSet<&PgId> = pgs.iter().collect();

    let has_place = |image: Image| {
        image.pools().iter().any(|pool| pools.contains(&pool))
            && pgs_of_image(view, &image).any(|pg| pgs.contains(&pg))
    };
    let affected = images.filter(|image| with_ancestors(view, (*image).clone()).any(has_place));
    affected.map(|image| image.name.clone()).collect()
}

/// The PGs in which an image has a place, written or not.
pub fn pgs_of_image(view: &View, image: &Image) -> impl Iterator<Item = PgId> {
    image.pools().iter().flat_map(move |pool| pgs_in_pool(view, image, pool))
}

fn pgs_in_pool(view: &View, image: &Image, pool: PoolId) -> impl Iterator<Item = PgId> {
    let first = image.pools().first_object_in(pool);
    let pg_count = view.pools().get(&pool).map_or(0, |pool| pool.pg_count);
    let stripes = (first..image.size_bytes.div_ceil(OBJECT_BYTES as u64)).step_by(PG_STRIPE_OBJECTS as usize);
    let pgs = stripes.map(move |index| pg_of(ObjectId { pool, image: image.id, index }, pg_count));

    // A large image reaches all PGs long before its end, and the search stops there.
    let mut seen = BTreeSet::new();
    pgs.filter(move |pg| seen.insert(*pg)).take(pg_count as usize)
}

/// An image, and then its ancestors with the sizes that it sees of them.
pub fn with_ancestors(view: &View, image: Image) -> impl Iterator<Item = Image> {
    let parent_of = |image: &Image| {
        let parent = view.layers().of(image.id)?.parent?;
        Some(Image {
            id: parent.image,
            pool: parent.pool,
            names_pool: parent.names_pool,
            size_bytes: parent.size_bytes,
            ..image.clone()
        })
    };
    std::iter::successors(Some(image), parent_of).take(1 + placement::layers::ANCESTORS_MAX)
}
