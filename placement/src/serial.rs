//! The serial number by which a guest knows a disk.

use crate::Image;

/// The length of a serial number in virtio.
pub const SERIAL_BYTES: usize = 20;
/// The label that stands for an image's name in its disk's serial number.
pub const SERIAL_LABEL: &str = "virtio.serial";
/// So few that a part of a snapshot's name fits behind the checksum.
const NAME_CHARACTERS_KEPT: usize = 7;

/// The serial number of a new disk whose name is too long to be one.
pub fn for_long_name(image: &Image) -> Option<String> {
    if image.name.len() <= SERIAL_BYTES || crate::files::is_volume(&image.name) {
        return None;
    }

    let kept =
        String::from_iter(image.name.chars().filter(char::is_ascii_alphanumeric).take(NAME_CHARACTERS_KEPT));
    let checksum = wire::block_crc(format!("{}:{}", image.id, image.name).as_bytes());
    Some(format!("{kept}-{checksum:08x}"))
}
