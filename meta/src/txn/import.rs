//! An image whose data is still to come. Until `finish_import` nobody but the importer can open it, and whatever cuts the
//! import off leaves an image that says so.

use super::{AdminError, Keys, new_image, put};
use placement::{Image, ImageState, files, key};
use wire::control::MetaRequest;

/// Creates an image that is to be filled; reads what `create_image` does.
pub fn begin_import(
    keys: &Keys,
    pool: &str,
    name: &str,
    size_bytes: u64,
    now_ms: u64,
) -> Result<(Image, MetaRequest), AdminError> {
    new_image(keys, pool, name, size_bytes, now_ms, true)
}

/// What `grow_import` and `finish_import` need to know.
pub fn reads_import(image: &Image) -> Vec<String> {
    vec![key::image(image.id)]
}

/// Makes an image larger while it is being filled.
pub fn grow_import(keys: &Keys, image: &Image, size_bytes: u64) -> Result<(Image, MetaRequest), AdminError> {
    change(keys, image, |image| image.size_bytes = size_bytes)
}

/// All data is there: the image gets its size and can be opened, in one step.
pub fn finish_import(
    keys: &Keys,
    image: &Image,
    size_bytes: u64,
) -> Result<(Image, MetaRequest), AdminError> {
    change(keys, image, |image| {
        image.size_bytes = size_bytes;
        image.removing = false;
        image.importing = false;
    })
}

/// The image is found by its number: another one may have its name by now.
fn change(
    keys: &Keys,
    image: &Image,
    how: impl FnOnce(&mut Image),
) -> Result<(Image, MetaRequest), AdminError> {
    let (kind, name, key) = ("image", image.name.clone(), key::image(image.id));
    let mut image: Image =
        keys.get(&key)?.ok_or_else(|| AdminError::NotFound { kind, name, known: Vec::new() })?;
    if image.state() != ImageState::Importing {
        return Err(AdminError::Removing { kind, name: image.name });
    }
    how(&mut image);
    if files::is_volume(&image.name) && image.size_bytes != files::VOLUME_BYTES {
        return Err(super::files::FilesRefusal::BecomesFileSystem(image.name).into());
    }
    (image.size_bytes, image.exact_bytes) = super::sizes(image.size_bytes)?;
    let compares = vec![keys.unchanged(key.clone())];
    Ok((image.clone(), MetaRequest::Txn { compares, writes: vec![put(key, &image)?] }))
}
