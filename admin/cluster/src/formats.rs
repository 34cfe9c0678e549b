//! Recognises disk images that are not raw, by their magic bytes. Imported as raw, each would become an unusable disk.

use meta::txn::quoted;
use std::fmt;
use std::path::Path;

/// How many bytes from the start of a file are needed to recognise its format.
pub const HEAD_BYTES: usize = 4096;
/// A fixed VHD is a raw image followed by a footer of this size.
pub const VHD_FOOTER_BYTES: u64 = 512;
const VHD_COOKIE: &[u8] = b"conectix";
const VHD: ContainerFormat = disk("a VHD image", "vpc");
const RBD_IMAGE: ContainerFormat = ContainerFormat::Foreign {
    name: "an export of `rbd export --export-format 2`",
    advice: "export the disk with `rbd export-diff`, or with a plain `rbd export`",
};
const VMA: ContainerFormat = ContainerFormat::Foreign {
    name: "a VMA backup of Proxmox VE",
    advice: "take the disks out of it first, with `vma extract` on a Proxmox host",
};
const VDI_SIGNATURE_OFFSET: usize = 64;
const TAR_MAGIC_OFFSET: usize = 257;

/// A file format that wraps the bytes of a disk. In each variant, `name` is the description for messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ContainerFormat {
    /// A hypervisor's format. `qemu` is its name for `qemu-img -f`.
    Disk { name: &'static str, qemu: &'static str },
    /// A compressed file. The command `unpack` writes its contents to standard output.
    Compressed { name: &'static str, unpack: &'static str },
    /// An archive of several files. The command `unpack` extracts them.
    Archive { name: &'static str, unpack: &'static str },
    /// A backup in another system's own format, which only that system can read.
    Foreign { name: &'static str, advice: &'static str },
}

const fn disk(name: &'static str, qemu: &'static str) -> ContainerFormat {
    ContainerFormat::Disk { name, qemu }
}

const fn compressed(name: &'static str, unpack: &'static str) -> ContainerFormat {
    ContainerFormat::Compressed { name, unpack }
}

const fn archive(name: &'static str, unpack: &'static str) -> ContainerFormat {
    ContainerFormat::Archive { name, unpack }
}

struct Signature {
    offset: usize,
    magic: &'static [u8],
    format: ContainerFormat,
}

impl Signature {
    const fn at(offset: usize, magic: &'static [u8], format: ContainerFormat) -> Self {
        Self { offset, magic, format }
    }

    fn matches(&self, head: &[u8]) -> bool {
        head.get(self.offset..).is_some_and(|bytes| bytes.starts_with(self.magic))
    }
}

const SIGNATURES: &[Signature] = &[
    Signature::at(0, b"QFI\xfb", disk("a qcow2 image", "qcow2")),
    Signature::at(0, b"QED\0", disk("a QED image", "qed")),
    Signature::at(0, b"KDMV", disk("a VMDK image", "vmdk")),
    Signature::at(0, b"COWD", disk("a VMDK image", "vmdk")),
    Signature::at(0, b"# Disk DescriptorFile", disk("the description of a VMDK image", "vmdk")),
    Signature::at(0, b"vhdxfile", disk("a VHDX image", "vhdx")),
    Signature::at(0, VHD_COOKIE, VHD),
    Signature::at(VDI_SIGNATURE_OFFSET, b"\x7f\x10\xda\xbe", disk("a VDI image", "vdi")),
    Signature::at(0, b"WithoutFreeSpace", disk("a Parallels image", "parallels")),
    Signature::at(0, b"WithouFreSpacExt", disk("a Parallels image", "parallels")),
    Signature::at(0, b"rbd image v2\n", RBD_IMAGE),
    Signature::at(0, b"VMA\0\0\0\0\x01", VMA),
    Signature::at(0, b"\x1f\x8b\x08", compressed("compressed with gzip", "gzip -dc")),
    Signature::at(0, b"\xfd7zXZ\0", compressed("compressed with xz", "xz -dc")),
    Signature::at(0, b"\x28\xb5\x2f\xfd", compressed("compressed with zstd", "zstd -dc")),
    Signature::at(0, b"BZh", compressed("compressed with bzip2", "bzip2 -dc")),
    Signature::at(0, b"\x04\x22\x4d\x18", compressed("compressed with lz4", "lz4 -dc")),
    Signature::at(0, b"LZIP", compressed("compressed with lzip", "lzip -dc")),
    Signature::at(0, b"\x89LZO\0\r\n\x1a\n", compressed("compressed with lzop", "lzop -dc")),
    Signature::at(0, b"PK\x03\x04", archive("a zip archive", "unzip")),
    Signature::at(0, b"7z\xbc\xaf\x27\x1c", archive("a 7z archive", "7z x")),
    Signature::at(0, b"Rar!\x1a\x07", archive("a rar archive", "unrar x")),
    Signature::at(TAR_MAGIC_OFFSET, b"ustar", archive("a tar archive (as .ova files are)", "tar -xf")),
];

impl ContainerFormat {
    /// Recognises a format by the start of a file. `None` means that the file may be a raw disk.
    pub fn from_header(head: &[u8]) -> Option<Self> {
        SIGNATURES.iter().find(|signature| signature.matches(head)).map(|signature| signature.format)
    }

    /// Recognises a format by the last `VHD_FOOTER_BYTES` of a file.
    pub fn from_footer(footer: &[u8]) -> Option<Self> {
        if footer.starts_with(VHD_COOKIE) { Some(VHD) } else { None }
    }

    /// The other way in for a hypervisor's format, which needs no room for a raw file.
    pub fn direct_conversion(&self) -> Option<&'static str> {
        matches!(self, Self::Disk { .. })
            .then_some("`qemu-img convert -n` writes straight into an attached image")
    }

    /// The shell commands that convert and import a file of this format. `file` is `None` for a pipe.
    pub fn import_advice(&self, file: Option<&Path>, image: &str, pool: &str) -> String {
        let file = file.unwrap_or(Path::new("FILE"));
        let input = quoted(&file.to_string_lossy());

        match self {
            Self::Disk { qemu, .. } => {
                let raw = quoted(&file.with_extension("raw").to_string_lossy());
                format!(
                    "qemu-img convert -f {qemu} -O raw {input} {raw} && {}",
                    import_command(&raw, image, pool)
                )
            }
            Self::Compressed { unpack, .. } => {
                format!("{unpack} {input} | {}", import_command("-", image, pool))
            }
            Self::Archive { unpack, .. } => format!("take the disk out of it first: {unpack} {input}"),
            Self::Foreign { advice, .. } => (*advice).to_owned(),
        }
    }
}

fn import_command(source: &str, image: &str, pool: &str) -> String {
    format!("drystone image import --pool {} -- {source} {}", quoted(pool), quoted(image))
}

impl fmt::Display for ContainerFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disk { name, .. }
            | Self::Compressed { name, .. }
            | Self::Archive { name, .. }
            | Self::Foreign { name, .. } => f.write_str(name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_wraps_a_disk_is_known_and_a_disk_is_none_of_it() {
        assert_eq!(ContainerFormat::from_header(b"QFI\xfb\0\0\0\x03").unwrap().to_string(), "a qcow2 image");

        let mut vdi = vec![0; 512];
        vdi[64..68].copy_from_slice(&0xbeda_107f_u32.to_le_bytes());
        assert_eq!(ContainerFormat::from_header(&vdi).unwrap().to_string(), "a VDI image");

        let mut boot_sector = vec![0; 512];
        boot_sector[..3].copy_from_slice(b"\xeb\x63\x90");
        boot_sector[510..].copy_from_slice(b"\x55\xaa");
        for raw in [&boot_sector[..], &[0; 4096], b"", b"Q"] {
            assert_eq!(ContainerFormat::from_header(raw), None);
        }
    }

    #[test]
    fn the_commands_can_be_pasted() {
        let qcow2 = ContainerFormat::from_header(b"QFI\xfb").unwrap();
        assert_eq!(
            qcow2.import_advice(Some(Path::new("my disk.qcow2")), "-vm", "p"),
            "qemu-img convert -f qcow2 -O raw 'my disk.qcow2' 'my disk.raw' && \
             drystone image import --pool p -- 'my disk.raw' -vm"
        );

        let gzip = ContainerFormat::from_header(b"\x1f\x8b\x08").unwrap();
        assert_eq!(
            gzip.import_advice(Some(Path::new("vm.gz")), "vm", "p"),
            "gzip -dc vm.gz | drystone image import --pool p -- - vm"
        );
        assert_eq!(quoted("it's"), r"'it'\''s'");
    }
}
