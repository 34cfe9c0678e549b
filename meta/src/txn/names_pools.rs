//! Giving a new volume a pool for its names, and keeping programs away that do not know of such pools.

use super::files::FilesRefusal;
use super::{AdminError, Keys, Source, TxnBuilder, find_pool, put};
use crate::rights::image_of_key;
use crate::view::parse;
use placement::files::is_volume;
use placement::key::{self, Key};
use placement::layers::{ImageOptions, LAYERS, Layers, OPTIONS, key_of};
use placement::{Feature, Image, Lack, Pool};
use wire::control::{Compare, MetaRequest, Write};
use wire::{ImageId, PoolId, Revision};

/// What [`assign`] reads beside `reads_create_image`, if a pool is named.
pub(super) const READS: [&str; 2] = [key::IMAGES, key::LIVE];

/// Amends the creation of an image, so that its names lie in the pool that is `named`, or else in the `inherited` one.
pub(super) fn assign(
    keys: &Keys,
    (mut image, creation): (Image, MetaRequest),
    named: Option<&str>,
    inherited: Option<PoolId>,
) -> Result<(Image, MetaRequest), AdminError> {
    let pool: Pool = match (named, inherited) {
        (Some(_), _) if !is_volume(&image.name) => return Err(FilesRefusal::HasNoNames.into()),
        (Some(name), _) => find_pool(keys, name)?,
        (None, Some(id)) => keys.get(&key::pool(id))?.ok_or_else(|| AdminError::not_found("pool", id))?,
        (None, None) => return Ok((image, creation)),
    };
    if pool.id == image.pool {
        return Ok((image, creation));
    }
    if pool.removing {
        return Err(AdminError::Removing { kind: "pool", name: pool.name });
    }

    let mut txn = TxnBuilder::new(keys);
    txn.include(creation);
    txn.require_unchanged(key::pool(pool.id));
    if inherited.is_none() {
        check_nodes(keys)?;
    }

    image.names_pool = Some(pool.id);
    let image_key = key::image(image.id);
    for write in &mut txn.writes {
        if matches!(write, Write::Put { key, .. } if *key == image_key) {
            *write = put(image_key.clone(), &image)?;
        }
    }
    Ok((image, txn.finish()))
}

/// Refuses the cluster's first names pool unless every node says that it knows them. From then on no older node is let in.
fn check_nodes(keys: &Keys) -> Result<(), AdminError> {
    let is_first = keys.all::<Image>(key::IMAGES)?.iter().all(|image| image.names_pool.is_none());
    let mut refusals = keys.obstacles_to(Feature::NamesPools)?.into_iter();
    match refusals.find(|refusal| is_first || refusal.lack != Lack::Down) {
        Some(refusal) => Err(refusal.into()),
        None => Ok(()),
    }
}

/// Whether a transaction was planned from a record of an image that is newer than this revision. [`needs_support`] cannot judge it
/// by a copy of that revision.
pub fn depends_on_later_image(compares: &[Compare], known: Revision) -> bool {
    compares.iter().any(|compare| match compare {
        Compare::ModRevision { key: name, revision } => {
            (name.starts_with(key::IMAGES) || name.starts_with(OPTIONS)) && *revision > known
        }
        _ => false,
    })
}

/// Whether a write must not come from a program that knows no names pools. It would write a record back without the field, lead a
/// volume that it cannot read, or take a pool of names for an empty one. Such a program would also drop the newer kinds of export.
pub fn needs_support(write: &Write, mirror: &impl Source) -> bool {
    let (Write::Put { key: name, .. } | Write::Delete { key: name } | Write::DeletePrefix { prefix: name }) =
        write;
    if image_of_key(name).is_some_and(|image| mentions_names_pool(mirror, image)) {
        return true;
    }

    let Write::Put { value, .. } = write else { return false };
    if name.starts_with(OPTIONS) {
        let stored = mirror.item(name).and_then(parse::<ImageOptions>);
        return stored.is_some_and(|options| options.fs.has_extended_exports());
    }
    if name.starts_with(LAYERS) {
        let parent = serde_json::from_str::<Layers>(value).ok().and_then(|record| record.parent);
        return parent.is_some_and(|parent| mentions_names_pool(mirror, parent.image));
    }
    let Some(Key::Pool(pool)) = Key::of(name) else { return false };
    serde_json::from_str::<Pool>(value).is_ok_and(|pool| pool.removing) && holds_names(mirror, pool)
}

/// Whether the records of an image have a names pool: its own, or its parent's.
fn mentions_names_pool(mirror: &impl Source, image: ImageId) -> bool {
    let record = mirror.item(&key::image(image)).and_then(parse::<Image>);
    let layers = mirror.item(&key_of(LAYERS, image)).and_then(parse::<Layers>).unwrap_or_default();

    record.is_some_and(|record| record.names_pool.is_some())
        || layers.names_pool.is_some()
        || layers.parent.is_some_and(|parent| parent.names_pool.is_some())
}

fn holds_names(mirror: &impl Source, pool: PoolId) -> bool {
    mirror.below(key::IMAGES).filter_map(parse::<Image>).any(|image| image.names_pool == Some(pool))
        || mirror.below(LAYERS).filter_map(parse::<Layers>).any(|record| record.names_pool == Some(pool))
}
