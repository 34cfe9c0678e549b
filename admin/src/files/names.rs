//! The names of volumes. The file system `home` is stored in the image `fs/home`, and the store `main` in `s3/main`.

use crate::Error;
use meta::txn::files::split_volume_name;
use meta::txn::last_word;
use placement::files::Kind;

/// An image's name in messages: `file system home` for `fs/home`, `store main` for `s3/main`, and `image vm1` for a disk.
pub fn display_name(image_name: &str) -> String {
    match split_volume_name(image_name) {
        Some((kind, name)) => format!("{} {name}", kind.noun()),
        None => format!("image {image_name}"),
    }
}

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

/// The command that starts a stopped volume, in backticks.
pub fn start_command(image_name: &str) -> String {
    let (kind, name) = split_volume_name(image_name).unwrap_or((Kind::FileSystem, image_name));
    format!("`drystone {} start {}`", kind.command(), last_word(name))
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
