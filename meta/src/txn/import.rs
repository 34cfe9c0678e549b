//! An image whose data is still to come. Until `finish_import` nobody but the importer can open it, and whatever cuts the
//! import off leaves an image that says so.

use super::{AdminError, ImageSize, InitialState, Keys, new_image};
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
    new_image(keys, pool, name, size_bytes, now_ms, InitialState::Importing)
}

/// The prefixes that `grow_import` and `finish_import` read.
pub fn reads_import(image: &Image) -> Vec<String> {
    vec![key::image(image.id)]
}

/// Makes an image larger while it is being filled.
pub fn grow_import(keys: &Keys, image: &Image, size_bytes: u64) -> Result<(Image, MetaRequest), AdminError> {
    let grown = resized_import(keys, image, size_bytes)?;
    let request = keys.compare_and_put(key::image(image.id), &grown)?;
    Ok((grown, request))
}

/// All data is there: the image gets its size and can be opened, in one step.
pub fn finish_import(
    keys: &Keys,
    image: &Image,
    size_bytes: u64,
) -> Result<(Image, MetaRequest), AdminError> {
    let finished = Image { removing: false, importing: false, ..resized_import(keys, image, size_bytes)? };
    let request = keys.compare_and_put(key::image(image.id), &finished)?;
    Ok((finished, request))
}

/// The present record of an import, with another size. It is found by its number, as another image may have its name by now.
fn resized_import(keys: &Keys, image: &Image, bytes: u64) -> Result<Image, AdminError> {
    let Some(stored) = keys.get::<Image>(&key::image(image.id))? else {
        return Err(AdminError::not_found("image", &image.name));
    };
    if stored.state() != ImageState::Importing {
        return Err(AdminError::Removing { kind: "image", name: stored.name });
    }
    if files::is_volume(&stored.name) && bytes != files::VOLUME_BYTES {
        return Err(super::files::FilesRefusal::BecomesFileSystem(stored.name).into());
    }

    let ImageSize { size_bytes, exact_bytes } = ImageSize::new(bytes)?;
    Ok(Image { size_bytes, exact_bytes, ..stored })
}
