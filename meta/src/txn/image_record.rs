//! An image's own record: creating, finding, resizing and deleting it.

use super::{AdminError, IMAGE_BYTES_MAX, Keys, absent, files, find_pool, io_limits, put, snapshots};
use placement::files::is_volume;
use placement::layers::{self, Layers};
use placement::{Image, ImageState, Limits, NextId, key};
use wire::control::{Compare, MetaRequest, Write};
use wire::{BLOCK_BYTES, ImageId, Revision, SECTOR_BYTES};

/// A length as an [`Image`] stores it.
pub(super) struct ImageSize {
    /// The length, rounded up to whole blocks.
    pub size_bytes: u64,
    /// The length itself, if that is less.
    pub exact_bytes: Option<u64>,
}

impl ImageSize {
    pub fn new(bytes: u64) -> Result<Self, AdminError> {
        if bytes == 0 || bytes > IMAGE_BYTES_MAX || !bytes.is_multiple_of(SECTOR_BYTES as u64) {
            return Err(AdminError::Size(bytes));
        }

        let size_bytes = bytes.next_multiple_of(BLOCK_BYTES as u64);
        Ok(Self { size_bytes, exact_bytes: (size_bytes != bytes).then_some(bytes) })
    }
}

/// The states that an image can be created in.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum InitialState {
    Ready,
    Importing,
}

/// The prefixes that `create_image` reads.
pub fn reads_create_image(name: &str) -> Vec<String> {
    vec![key::NEXT_ID.to_owned(), key::POOLS.to_owned(), key::image_name(name)]
}

/// Creates a disk. `now_ms` is the wall clock, for people.
pub fn create_image(
    keys: &Keys,
    pool: &str,
    name: &str,
    size_bytes: u64,
    now_ms: u64,
) -> Result<(Image, MetaRequest), AdminError> {
    files::check_disk_name(name)?;
    new_image(keys, pool, name, size_bytes, now_ms, InitialState::Ready)
}

/// Creates a disk or a volume, whichever the name says.
pub(super) fn new_image(
    keys: &Keys,
    pool: &str,
    name: &str,
    size_bytes: u64,
    now_ms: u64,
    state: InitialState,
) -> Result<(Image, MetaRequest), AdminError> {
    files::check_image_name(name)?;
    if is_volume(name) {
        files::check_new(name, size_bytes)?;
    }
    let ImageSize { size_bytes, exact_bytes } = ImageSize::new(size_bytes)?;

    let pool = find_pool(keys, pool)?;
    if pool.removing {
        return Err(AdminError::Removing { kind: "pool", name: pool.name });
    }

    let name_key = key::image_name(name);
    if keys.contains(&name_key) {
        return Err(name_taken(name));
    }

    let next: NextId = keys.get(key::NEXT_ID)?.unwrap_or_default();
    let importing = state == InitialState::Importing;
    let image = Image {
        id: next.image,
        name: name.to_owned(),
        pool: pool.id,
        size_bytes,
        removing: importing,
        importing,
        standby: false,
        created_ms: now_ms,
        limits: io_limits::of_new_image(keys, &pool, name)?,
        shrinking_from: None,
        exact_bytes,
        damaged: None,
        names_pool: None,
    };

    let compares = vec![
        keys.unchanged(key::NEXT_ID.to_owned()),
        absent(name_key.clone()),
        keys.unchanged(key::pool(pool.id)),
    ];
    let next = NextId { image: ImageId(next.image.0.saturating_add(1)), ..next };
    let writes = vec![
        put(key::NEXT_ID.to_owned(), &next)?,
        put(key::image(image.id), &image)?,
        put(name_key, &image.id)?,
    ];
    Ok((image, MetaRequest::Txn { compares, writes }))
}

pub(super) fn name_taken(name: &str) -> AdminError {
    match files::split_volume_name(name) {
        Some((kind, volume_name)) => AdminError::Exists { kind: kind.noun(), name: volume_name.to_owned() },
        None => AdminError::Exists { kind: "image", name: name.to_owned() },
    }
}

/// What is needed to find an image by name; then its record (`key::image`) is to be read.
pub fn reads_image_id(name: &str) -> Vec<String> {
    vec![key::image_name(name)]
}

/// The number of an image.
pub fn image_id(keys: &Keys, name: &str) -> Result<ImageId, AdminError> {
    keys.get(&key::image_name(name))?.ok_or_else(|| AdminError::not_found("image", name))
}

fn find_image(keys: &Keys, name: &str) -> Result<Image, AdminError> {
    let id = image_id(keys, name)?;
    keys.get(&key::image(id))?.ok_or_else(|| AdminError::not_found("image", name))
}

/// An image by its number, in any state.
pub(crate) fn image_of(keys: &Keys, id: ImageId) -> Result<Image, AdminError> {
    keys.get(&key::image(id))?.ok_or_else(|| AdminError::not_found("image", format!("number {id}")))
}

/// The image, if it can be opened.
pub(crate) fn require_ready(image: Image) -> Result<Image, AdminError> {
    match image.state() {
        ImageState::Ready => Ok(image),
        ImageState::Importing if image.standby => Err(snapshots::LayerError::Standby(image.name).into()),
        ImageState::Importing => Err(AdminError::Importing { name: image.name }),
        ImageState::Removing => Err(AdminError::Removing { kind: "image", name: image.name }),
        ImageState::Trashed => Err(snapshots::LayerError::Trashed(image.name).into()),
        ImageState::Damaged => Err(snapshots::LayerError::Damaged(image.name).into()),
    }
}

pub(crate) fn layers_of(keys: &Keys, image: ImageId) -> Result<Option<Layers>, AdminError> {
    keys.get(&layers::key_of(layers::LAYERS, image))
}

/// Changes an image's size. Making it smaller must be asked for; then the data past the new end is to be erased, and
/// `finish_shrink` called.
pub fn resize_image(
    keys: &Keys,
    name: &str,
    wanted_bytes: u64,
    may_shrink: bool,
) -> Result<(Image, MetaRequest), AdminError> {
    let ImageSize { size_bytes, exact_bytes } = ImageSize::new(wanted_bytes)?;
    let mut image = require_ready(find_image(keys, name)?)?;
    let shrinks = size_bytes < image.size_bytes;

    if is_volume(name) && wanted_bytes != image.size_bytes {
        return Err(files::FilesRefusal::HasNoSize(image.name).into());
    }
    if shrinks && !may_shrink {
        return Err(AdminError::Shrinks { name: name.to_owned(), now: image.size_bytes, wanted: size_bytes });
    }
    if size_bytes > image.size_bytes && image.shrinking_from.is_some() {
        return Err(AdminError::Shrinking { name: image.name });
    }

    if shrinks && image.shrinking_from.is_none() {
        image.shrinking_from = Some(image.size_bytes);
    }
    if wanted_bytes > image.disk_bytes() {
        image.exact_bytes = exact_bytes;
    } else if size_bytes != image.size_bytes {
        // Data is cut off in whole blocks only.
        image.exact_bytes = None;
    }
    image.size_bytes = size_bytes;

    let request = keys.compare_and_put(key::image(image.id), &image)?;
    Ok((image, request))
}

/// Says that nothing lies past the image's end. `image` and `revision` are its record as it was before the erasing began.
pub fn finish_shrink(image: &Image, revision: Revision) -> Result<MetaRequest, AdminError> {
    let writes = vec![put(key::image(image.id), &Image { shrinking_from: None, ..image.clone() })?];
    Ok(MetaRequest::Txn {
        compares: vec![Compare::ModRevision { key: key::image(image.id), revision }],
        writes,
    })
}

/// Sets how much each client may do with an image.
pub fn limit_image(keys: &Keys, name: &str, limits: Limits) -> Result<(Image, MetaRequest), AdminError> {
    let image = Image { limits, ..find_image(keys, name)? };
    let request = keys.compare_and_put(key::image(image.id), &image)?;
    Ok((image, request))
}

/// Removes an image's records. Primaries erase the objects that are left.
pub fn finish_remove_image(image: &Image) -> MetaRequest {
    let compares = vec![Compare::Exists { key: key::image(image.id) }];
    let writes = vec![
        Write::Delete { key: key::image(image.id) },
        Write::Delete { key: key::image_name(&image.name) },
        Write::DeletePrefix { prefix: key::hold(image.id) },
    ];
    MetaRequest::Txn { compares, writes }
}
