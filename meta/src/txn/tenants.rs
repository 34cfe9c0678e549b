//! Tenants' keys, as `key create --tenant` makes them.
//!
//! A tenant's names are its own name, a dot, and anything. No tenant's name has a dot, so no image belongs to two tenants. The key
//! has these names as ordinary patterns, which nodes of every release enforce.
//!
//! NFS clients, S3 clients and hypervisors do not use the tenant's key. So its suspension also suspends its images: volumes are
//! stopped, and the users of disks are fenced.

use super::access::{AccessRefusal, find_key};
use super::images::options_of;
use super::{AdminError, Keys, TxnBuilder, generations};
use crate::selection::of_numbers;
use placement::access::{ACCESS, KeyRecord, key_of, tenant_of};
use placement::files::{Kind, Suspension, is_volume};
use placement::layers::{self, ImageOptions};
use placement::{Image, ImageState, key};
use wire::ImageId;
use wire::control::MetaRequest;

/// What follows the tenant's name in the names of its images.
pub const SEPARATOR: char = '.';

/// How the names of a tenant's disks, file systems and stores begin.
pub fn prefixes(name: &str) -> [String; 3] {
    let own = format!("{name}{SEPARATOR}");
    [own.clone(), Kind::FileSystem.image_name(&own), Kind::Store.image_name(&own)]
}

/// The patterns of a tenant's key.
pub fn patterns(name: &str) -> Vec<String> {
    prefixes(name).map(|prefix| prefix + "*").to_vec()
}

/// Whether a key is a tenant's. One whose patterns an older command has changed is not.
pub fn is_tenant(keys: &Keys, record: &KeyRecord) -> bool {
    keys.contains(&tenant_of(&record.name)) && record.rights.images == patterns(&record.name)
}

/// The addition to a key's creation that says whether it is a tenant's. An older `key rm` leaves the mark behind.
pub fn mark(keys: &Keys, name: &str, is_tenant: bool) -> Result<MetaRequest, AdminError> {
    if is_tenant && name.contains(SEPARATOR) {
        return Err(AccessRefusal::TenantName.into());
    }

    let mut txn = TxnBuilder::new(keys);
    if is_tenant {
        txn.put(tenant_of(name), &true)?;
    } else if keys.contains(&tenant_of(name)) {
        txn.delete(tenant_of(name));
    }
    Ok(txn.finish())
}

/// What [`suspend`] and [`resume`] read, for at most `selection::NUMBERS_MAX` images.
pub fn reads(name: &str, images: &[ImageId]) -> Vec<String> {
    let tables = [key::IMAGES, layers::OPTIONS, key::HOLDS].map(|table| of_numbers(images, table));
    [ACCESS.to_owned(), key_of(name)].into_iter().chain(tables).collect()
}

/// Begins a transaction that holds only while the key is in this state, so that of a suspension and a resumption the later wins.
fn while_key_is<'a>(keys: &'a Keys, name: &str, suspended: bool) -> Result<TxnBuilder<'a>, AdminError> {
    if find_key(keys, name)?.rights.suspended != suspended {
        return Err(AccessRefusal::Changed(name.to_owned()).into());
    }

    let mut txn = TxnBuilder::new(keys);
    txn.require_unchanged(key_of(name));
    Ok(txn)
}

/// Stops the volumes among a suspended tenant's images, and fences the users of the disks. Returns the volumes.
pub fn suspend(keys: &Keys, name: &str, images: &[ImageId]) -> Result<(Vec<Image>, MetaRequest), AdminError> {
    let mut txn = while_key_is(keys, name, true)?;
    let mut volumes = Vec::new();

    for &id in images {
        let Some(image) = keys.get::<Image>(&key::image(id))? else { continue };
        let mut options = options_of(keys, id)?;
        txn.require_unchanged(key::image(id));

        if is_volume(&image.name) {
            let was_stopped = options.fs.stopped;
            options.fs.suspension.get_or_insert(Suspension { was_stopped });
            options.fs.stopped = true;
            txn.put(layers::key_of(layers::OPTIONS, id), &options)?;
            volumes.push(image);
        } else if can_be_attached(&image, &options) {
            txn.include(generations::fence(keys, id)?);
        }
    }
    Ok((volumes, txn.finish()))
}

/// An image that is being filled has no user but its importer, whose claim a fence would break.
fn can_be_attached(image: &Image, options: &ImageOptions) -> bool {
    image.state() != ImageState::Importing && options.receiving.is_none()
}

/// Starts the volumes that were running before a tenant's suspension.
pub fn resume(keys: &Keys, name: &str, images: &[ImageId]) -> Result<MetaRequest, AdminError> {
    let mut txn = while_key_is(keys, name, false)?;

    for &id in images {
        let mut options = options_of(keys, id)?;
        if let Some(Suspension { was_stopped }) = options.fs.suspension.take() {
            options.fs.stopped = was_stopped;
            txn.put(layers::key_of(layers::OPTIONS, id), &options)?;
        }
    }
    Ok(txn.finish())
}
