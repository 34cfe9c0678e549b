//! The names of volumes. The file system `home` is stored in the image `fs/home`, and the store `main` in `s3/main`.

use crate::Error;
use meta::txn::files::split_volume_name;
use meta::txn::last_word;
use placement::files::Kind;

/// Strips `fs/` or `s3/` from a name that has it.
pub fn strip_volume_prefix(name: &str) -> &str {
    split_volume_name(name).map_or(name, |(_, stripped)| stripped)
}

/// The name of a volume's image. `name` may already have the prefix, and may end with `@snapshot`.
pub fn volume_image_name(kind: Kind, name: &str) -> String {
    kind.image_name(name.strip_prefix(kind.prefix()).unwrap_or(name))
}

/// The name of a file system's image.
pub fn fs_image_name(name: &str) -> String {
    volume_image_name(Kind::FileSystem, name)
}

/// Refuses to use a volume as a disk. `action` is the verb for the error message, such as `map` or `attach`.
pub fn check_disk(image_name: &str, action: &str) -> Result<(), Error> {
    let Some((kind, name)) = split_volume_name(image_name) else { return Ok(()) };

    let argument = last_word(name);
    let reason = if kind == Kind::Store {
        format!("it is a store, not a disk: `drystone s3 info {argument}` shows its endpoint")
    } else {
        format!("it is a file system, not a disk: `drystone fs mount {argument} /mnt` mounts it")
    };
    Err(Error::refused(format!("{action} {image_name}"), reason))
}
