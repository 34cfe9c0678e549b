//! Giving a new volume a pool for its names.

use super::files::FilesRefusal;
use super::{AdminError, Keys, TxnBuilder, find_pool, put};
use placement::files::is_volume;
use placement::{Image, Pool, key};
use wire::PoolId;
use wire::control::{MetaRequest, Write};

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

    image.names_pool = Some(pool.id);
    let image_key = key::image(image.id);
    for write in &mut txn.writes {
        if matches!(write, Write::Put { key, .. } if *key == image_key) {
            *write = put(image_key.clone(), &image)?;
        }
    }
    Ok((image, txn.finish()))
}
