//! What images and snapshots are called. Kubernetes stores these names in `ids`, so none of this may change.

/// Prefix of the driver's images and single snapshots.
pub const OWN: &str = "csi-";
/// Prefix of the snapshots of a group, whose identifier is their common name.
pub const GROUP: &str = "csigroup-";
/// Prefix of the snapshot that lasts while a volume is being cloned.
const CLONING: &str = "csicloning-";
/// Prefix of a file system's image.
pub const SHARE: &str = "fs/";
/// Prefix of a node's identifier.
pub const NODE: &str = "node:";
/// Prefix of the image of a deleted volume, which stays for its snapshots.
pub const DELETED: &str = "csideleted-";
/// Two names with their prefixes fit into the 128 bytes of an identifier.
const PLAIN_BYTES_MAX: usize = 56;
/// The specification's limit, which also holds for images that were made by hand.
const VOLUME_BYTES_MAX: usize = 128;

/// Names that Kubernetes makes stay readable. Others are hashed, with FNV-1a.
pub fn derive(prefix: &str, name: &str) -> String {
    if name.len() <= PLAIN_BYTES_MAX && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    {
        return format!("{prefix}{name}");
    }
    let step = |hash: u128, byte: u8| (hash ^ u128::from(byte)).wrapping_mul((1 << 88) + 0x13b);
    format!("{prefix}_{:032x}", name.bytes().fold(0x6c62272e07bb014262b821756295c58d, step))
}

/// Whether a name can be that of a volume's image or file system, and is safe as an argument.
pub fn is_volume(id: &str) -> bool {
    id.len() <= VOLUME_BYTES_MAX
        && !id.starts_with('-')
        && !id.starts_with(DELETED)
        && !id.contains(|c: char| c.is_control() || c == '@' || c == '/')
}

/// The name of the file system that an image holds, if that can be a volume.
pub fn share(id: &str) -> Option<&str> {
    id.strip_prefix(SHARE).filter(|name| !name.is_empty() && is_volume(name))
}

/// Splits an image's name into `SHARE` or nothing, and the rest.
fn split(image: &str) -> (&str, &str) {
    image.strip_prefix(SHARE).map_or(("", image), |name| (SHARE, name))
}

/// Whether the driver has made this image.
pub fn is_own(image: &str) -> bool {
    split(image).1.starts_with(OWN)
}

/// What an image is called once its volume is deleted.
pub fn deleted(image: &str, number: u64) -> String {
    let (kind, name) = split(image);
    format!("{kind}{DELETED}{number}-{name}")
}

/// What an image was called before, if its volume is deleted.
pub fn former(image: &str) -> Option<String> {
    let (kind, name) = split(image);
    let (_, name) = name.strip_prefix(DELETED)?.split_once('-')?;
    Some(format!("{kind}{name}"))
}

pub fn cloning(source: &str, clone: &str) -> String {
    format!("{source}@{CLONING}{}", split(clone).1)
}
