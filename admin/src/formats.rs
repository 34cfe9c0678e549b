//! Disk images that are not the plain bytes of a disk, recognised by how they begin. Taken for raw, each would become a
//! disk on which nothing can be found.

use meta::txn::quoted;
use std::fmt;
use std::path::Path;

/// Bytes from the start that `Format::of` wants to see.
pub const HEAD_BYTES: usize = 4096;
/// A fixed VHD is a raw image with this many bytes after it.
pub const VHD_FOOTER_BYTES: u64 = 512;
const VHD: &[u8] = b"conectix";

/// How something wraps a disk's bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    /// A virtual disk's own format, which `qemu-img` knows under a name.
    Disk {
        /// For people.
        name: &'static str,
        /// For `qemu-img -f`.
        qemu: &'static str,
    },
    /// Compressed by a program that writes the content to its standard output when called so.
    Compressed {
        /// For people.
        name: &'static str,
        /// The program and its flags.
        unpack: &'static str,
    },
    /// Several files in one.
    Archive {
        /// For people.
        name: &'static str,
        /// The program and its flags.
        unpack: &'static str,
    },
}

const fn disk(name: &'static str, qemu: &'static str) -> Format {
    Format::Disk { name, qemu }
}

const fn compressed(name: &'static str, unpack: &'static str) -> Format {
    Format::Compressed { name, unpack }
}

/// Where which bytes stand, and what they say.
const SIGNS: [(usize, &[u8], Format); 21] = [
    (0, b"QFI\xfb", disk("a qcow2 image", "qcow2")),
    (0, b"QED\0", disk("a QED image", "qed")),
    (0, b"KDMV", disk("a VMDK image", "vmdk")),
    (0, b"COWD", disk("a VMDK image", "vmdk")),
    (0, b"# Disk DescriptorFile", disk("the description of a VMDK image", "vmdk")),
    (0, b"vhdxfile", disk("a VHDX image", "vhdx")),
    (0, VHD, disk("a VHD image", "vpc")),
    (64, b"\x7f\x10\xda\xbe", disk("a VDI image", "vdi")),
    (0, b"WithoutFreeSpace", disk("a Parallels image", "parallels")),
    (0, b"WithouFreSpacExt", disk("a Parallels image", "parallels")),
    (0, b"\x1f\x8b\x08", compressed("compressed with gzip", "gzip -dc")),
    (0, b"\xfd7zXZ\0", compressed("compressed with xz", "xz -dc")),
    (0, b"\x28\xb5\x2f\xfd", compressed("compressed with zstd", "zstd -dc")),
    (0, b"BZh", compressed("compressed with bzip2", "bzip2 -dc")),
    (0, b"\x04\x22\x4d\x18", compressed("compressed with lz4", "lz4 -dc")),
    (0, b"LZIP", compressed("compressed with lzip", "lzip -dc")),
    (0, b"\x89LZO\0\r\n\x1a\n", compressed("compressed with lzop", "lzop -dc")),
    (0, b"PK\x03\x04", Format::Archive { name: "a zip archive", unpack: "unzip" }),
    (0, b"7z\xbc\xaf\x27\x1c", Format::Archive { name: "a 7z archive", unpack: "7z x" }),
    (0, b"Rar!\x1a\x07", Format::Archive { name: "a rar archive", unpack: "unrar x" }),
    (257, b"ustar", Format::Archive { name: "a tar archive (as .ova files are)", unpack: "tar -xf" }),
];

impl Format {
    /// What begins with these bytes; `None` for anything that may be a disk.
    pub fn of(head: &[u8]) -> Option<Self> {
        let says = |at: &usize, sign: &[u8]| head.get(*at..).is_some_and(|bytes| bytes.starts_with(sign));
        SIGNS.iter().find(|(at, sign, _)| says(at, sign)).map(|(_, _, format)| *format)
    }

    /// What ends with these bytes, the last `VHD_FOOTER_BYTES`.
    pub fn of_tail(tail: &[u8]) -> Option<Self> {
        tail.starts_with(VHD).then_some(disk("a VHD image", "vpc"))
    }

    /// The commands that import it; `file` is `None` for a pipe.
    pub fn convert(&self, file: Option<&Path>, name: &str, pool: &str) -> String {
        let given = file.map_or("FILE".to_owned(), |file| quoted(&file.to_string_lossy()));
        let import = |source: &str| {
            format!("drystone image import --pool {} -- {source} {}", quoted(pool), quoted(name))
        };
        match self {
            Self::Disk { qemu, .. } => {
                let raw = file.map_or("FILE.raw".to_owned(), |file| {
                    quoted(&file.with_extension("raw").to_string_lossy())
                });
                format!("qemu-img convert -f {qemu} -O raw {given} {raw} && {}", import(&raw))
            }
            Self::Compressed { unpack, .. } => format!("{unpack} {given} | {}", import("-")),
            Self::Archive { unpack, .. } => format!("take the disk out of it first: {unpack} {given}"),
        }
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disk { name, .. } | Self::Compressed { name, .. } | Self::Archive { name, .. } => {
                f.write_str(name)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_wraps_a_disk_is_known_and_a_disk_is_none_of_it() {
        assert_eq!(Format::of(b"QFI\xfb\0\0\0\x03").unwrap().to_string(), "a qcow2 image");
        let mut vdi = vec![0; 512];
        vdi[64..68].copy_from_slice(&0xbeda_107f_u32.to_le_bytes());
        assert_eq!(Format::of(&vdi).unwrap().to_string(), "a VDI image");
        let mut boot_sector = vec![0; 512];
        boot_sector[..3].copy_from_slice(b"\xeb\x63\x90");
        boot_sector[510..].copy_from_slice(b"\x55\xaa");
        for raw in [&boot_sector[..], &[0; 4096], b"", b"Q"] {
            assert_eq!(Format::of(raw), None);
        }
    }

    #[test]
    fn the_commands_can_be_pasted() {
        let qcow2 = Format::of(b"QFI\xfb").unwrap();
        assert_eq!(
            qcow2.convert(Some(Path::new("my disk.qcow2")), "-vm", "p"),
            "qemu-img convert -f qcow2 -O raw 'my disk.qcow2' 'my disk.raw' && \
             drystone image import --pool p -- 'my disk.raw' -vm"
        );
        let gzip = Format::of(b"\x1f\x8b\x08").unwrap();
        assert_eq!(
            gzip.convert(Some(Path::new("vm.gz")), "vm", "p"),
            "gzip -dc vm.gz | drystone image import --pool p -- - vm"
        );
        assert_eq!(quoted("it's"), r"'it'\''s'");
    }
}
