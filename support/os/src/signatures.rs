//! Recognises file systems, volumes and partition tables on a disk by their magic numbers.
//!
//! The table is built in, so that nothing has to be installed. It serves to name what is found: a disk counts as blank only if
//! its first and last MiB are all zeroes too, so a format that the table lacks is not overwritten either.

use MagicOffset::{End, Start};
use serde::Serialize;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::{fmt, io};

use wire::BLOCK_BYTES;

/// Bytes at either end of a disk that must be zero in one that is blank.
pub const EDGE_BYTES: u64 = 1 << 20;
const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// Where a magic number lies.
#[derive(Clone, Copy)]
enum MagicOffset {
    /// This many bytes from the disk's start.
    Start(u64),
    /// This many bytes before the last multiple of `align` on the disk.
    End { align: u64, back: u64 },
}

const GPT: &str = "GPT partition table";
const DOS: &str = "DOS partition table";
const LUKS: &str = "LUKS encryption";
const MD: &str = "Linux software RAID member";
const ZFS: &str = "ZFS member";
const BTRFS: &str = "btrfs";
const MD_MAGIC: &[u8] = b"\xfc\x4e\x2b\xa9";
const LVM_TYPE: &[u8] = b"LVM2 001";

/// The magic number of a format.
struct Magic {
    what: &'static str,
    position: MagicOffset,
    bytes: &'static [u8],
}

const fn magic(what: &'static str, position: MagicOffset, bytes: &'static [u8]) -> Magic {
    Magic { what, position, bytes }
}

const KNOWN: &[Magic] = &[
    magic(GPT, Start(512), b"EFI PART"),
    magic(GPT, Start(4 * KIB), b"EFI PART"),
    magic(GPT, End { align: 512, back: 512 }, b"EFI PART"),
    magic(GPT, End { align: 4 * KIB, back: 4 * KIB }, b"EFI PART"),
    magic(LUKS, Start(0), b"LUKS\xba\xbe"),
    magic(LUKS, Start(16 * KIB), b"SKUL\xba\xbe"),
    magic("BitLocker encryption", Start(3), b"-FVE-FS-"),
    magic("LVM physical volume", Start(24), LVM_TYPE),
    magic("LVM physical volume", Start(512 + 24), LVM_TYPE),
    magic("LVM physical volume", Start(1024 + 24), LVM_TYPE),
    magic("LVM physical volume", Start(1536 + 24), LVM_TYPE),
    magic(MD, Start(0), MD_MAGIC),
    magic(MD, Start(4 * KIB), MD_MAGIC),
    magic(MD, End { align: 4 * KIB, back: 8 * KIB }, MD_MAGIC),
    magic(MD, End { align: 64 * KIB, back: 64 * KIB }, MD_MAGIC),
    magic("Intel RAID member", End { align: 512, back: 1024 }, b"Intel Raid ISM Cfg Sig. "),
    magic("DDF RAID member", End { align: 512, back: 512 }, b"\xde\x11\xde\x11"),
    magic("bcache", Start(4 * KIB + 24), b"\xc6\x85\x73\xf6\x4e\x1a\x45\xca\x82\x65\xf5\x7f\x48\xba\x6d\x81"),
    magic(
        "bcachefs",
        Start(4 * KIB + 24),
        b"\xc6\x85\x73\xf6\x66\xce\x90\xa9\xd9\x6a\x60\xcf\x80\x3d\xf7\xef",
    ),
    magic("Ceph OSD", Start(0), b"bluestore block device"),
    magic("Oracle ASM disk", Start(32), b"ORCLDISK"),
    magic("Stratis member", Start(512), b"!Stra0tis\x86\xff\x02^\x41rh"),
    magic("VMware volume", Start(MIB), b"\x0d\xd0\x01\xc0"),
    magic("VMware file system", Start(2 * MIB), b"\x5e\xf1\xab\x2f"),
    magic(BTRFS, Start(64 * KIB + 64), b"_BHRfS_M"),
    magic(BTRFS, Start(64 * MIB + 64), b"_BHRfS_M"),
    magic(BTRFS, Start((256 << 30) + 64), b"_BHRfS_M"),
    magic("XFS", Start(0), b"XFSB"),
    magic("ext2, ext3 or ext4", Start(KIB + 56), b"\x53\xef"),
    magic("swap space", Start(4 * KIB - 10), b"SWAPSPACE2"),
    magic("swap space", Start(64 * KIB - 10), b"SWAPSPACE2"),
    magic("NTFS", Start(3), b"NTFS    "),
    magic("ReFS", Start(3), b"ReFS"),
    magic("exFAT", Start(3), b"EXFAT   "),
    magic("FAT", Start(54), b"FAT1"),
    magic("FAT", Start(82), b"FAT32"),
    magic("APFS", Start(32), b"NXSB"),
    magic("HFS+", Start(KIB), b"H+"),
    magic("F2FS", Start(KIB), b"\x10\x20\xf5\xf2"),
    magic("NILFS2", Start(KIB + 6), b"\x34\x34"),
    magic("EROFS", Start(KIB), b"\xe2\xe1\xf5\xe0"),
    magic("OCFS2", Start(8 * KIB), b"OCFSV2"),
    magic("GFS2", Start(64 * KIB), b"\x01\x16\x19\x70"),
    magic("JFS", Start(32 * KIB), b"JFS1"),
    magic("ReiserFS", Start(64 * KIB + 52), b"ReIsEr"),
    magic("ISO 9660", Start(32 * KIB + 1), b"CD001"),
    magic("UDF", Start(32 * KIB + 1), b"BEA01"),
    magic("SquashFS", Start(0), b"hsqs"),
    magic("qcow2 image", Start(0), b"QFI\xfb"),
];

/// The first sector of many file systems ends like this too, so it counts as a partition table only if nothing else is found.
const BOOT_SECTOR: Magic = magic(DOS, Start(510), b"\x55\xaa");

/// ZFS has four labels. The second half of each is a ring of uberblocks, which begin with the magic in their writer's byte order.
const ZFS_LABELS: [MagicOffset; 4] = [
    Start(0),
    Start(256 * KIB),
    End { align: 256 * KIB, back: 512 * KIB },
    End { align: 256 * KIB, back: 256 * KIB },
];
const ZFS_RING: std::ops::Range<u64> = 128 * KIB..256 * KIB;
const ZFS_BLOCK: usize = 1 << 10;
const ZFS_MAGIC: u64 = 0x00ba_b10c;

impl MagicOffset {
    /// The offset on a disk of this size, or `None` if it would lie before the disk's start.
    fn resolve(self, bytes: u64) -> Option<u64> {
        match self {
            Start(at) => Some(at),
            End { align, back } => (bytes - bytes % align).checked_sub(back),
        }
    }
}

/// Foreign data that was found on a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Signature {
    /// The name of the format.
    pub what: &'static str,
    /// The offset at which it was recognised.
    pub at: u64,
}

impl Signature {
    /// Whether the disk is encrypted by LUKS.
    pub fn is_luks(&self) -> bool {
        self.what == LUKS
    }

    /// Whether it says how the disk is divided, and nothing of what it holds.
    pub fn is_partition_table(&self) -> bool {
        self.what == GPT || self.what == DOS
    }
}

impl fmt::Display for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at byte {}", self.what, self.at)
    }
}

/// Lists the first signature of each format, for a message.
pub fn describe_signatures(found: &[Signature]) -> String {
    let mut first = Vec::<Signature>::new();
    for signature in found {
        if !first.iter().any(|listed| listed.what == signature.what) {
            first.push(*signature);
        }
    }
    first.iter().map(Signature::to_string).collect::<Vec<_>>().join(", ")
}

/// Compares by `memcmp`, which is fast at any level of optimisation.
pub fn is_zero(bytes: &[u8]) -> bool {
    bytes.chunks(BLOCK_BYTES).all(|block| [0; BLOCK_BYTES].starts_with(block))
}

/// The first or the last MiB of a disk.
struct Edge {
    offset: u64,
    bytes: Vec<u8>,
}

/// An open block device or file, with its exact size.
pub struct Disk<'a> {
    file: &'a File,
    bytes: u64,
}

impl<'a> Disk<'a> {
    pub fn new(mut file: &'a File) -> io::Result<Self> {
        let bytes = io::Seek::seek(&mut file, io::SeekFrom::End(0))?;
        Ok(Self { file, bytes })
    }

    /// Finds foreign data: known signatures, or else the first non-zero byte in each of the first and last MiB. A blank disk has none.
    pub fn find_foreign(&self) -> io::Result<Vec<Signature>> {
        let mut found = self.find_known()?;
        if !found.is_empty() {
            return Ok(found);
        }

        for edge in self.edges()? {
            // `is_zero` is much faster than the search, and most edges are blank.
            if !is_zero(&edge.bytes)
                && let Some(first) = edge.bytes.iter().position(|byte| *byte != 0)
            {
                found.push(Signature { what: "unknown data", at: edge.offset + first as u64 });
            }
        }
        Ok(found)
    }

    /// Makes the disk blank: zeroes over every known signature and over the first and last MiB.
    pub fn erase(&self) -> io::Result<()> {
        self.wipe_signatures(&self.find_known()?)?;

        for Edge { offset, bytes } in self.edges()? {
            // Zeroes are left alone: they may be holes in a file.
            for (index, piece) in bytes.chunks(BLOCK_BYTES).enumerate() {
                if !is_zero(piece) {
                    self.file.write_all_at(&vec![0; piece.len()], offset + (index * BLOCK_BYTES) as u64)?;
                }
            }
        }
        self.file.sync_all()
    }

    /// Writes zeroes over the blocks in which these signatures begin.
    pub fn wipe_signatures(&self, found: &[Signature]) -> io::Result<()> {
        let block = BLOCK_BYTES as u64;
        for Signature { at, .. } in found {
            let start = at - at % block;
            let len = block.min(self.bytes.saturating_sub(start));
            self.file.write_all_at(&vec![0; len as usize], start)?;
        }
        self.file.sync_all()
    }

    /// Known signatures, wherever they are.
    pub fn find_known(&self) -> io::Result<Vec<Signature>> {
        let mut found = Vec::<Signature>::new();
        for magic in KNOWN {
            found.extend(self.probe(magic)?);
        }
        for label in ZFS_LABELS {
            found.extend(self.zfs_uberblocks(label)?);
        }

        if found.is_empty() {
            found.extend(self.probe(&BOOT_SECTOR)?);
        }
        Ok(found)
    }

    fn zfs_uberblocks(&self, label: MagicOffset) -> io::Result<Vec<Signature>> {
        let Some(label) = label.resolve(self.bytes) else { return Ok(Vec::new()) };
        let start = label + ZFS_RING.start;
        let ring = self.read(start, (ZFS_RING.end - ZFS_RING.start) as usize)?;

        let mut found = Vec::new();
        for (index, block) in ring.chunks(ZFS_BLOCK).enumerate() {
            if block.starts_with(&ZFS_MAGIC.to_le_bytes()) || block.starts_with(&ZFS_MAGIC.to_be_bytes()) {
                found.push(Signature { what: ZFS, at: start + (index * ZFS_BLOCK) as u64 });
            }
        }
        Ok(found)
    }

    fn probe(&self, magic: &Magic) -> io::Result<Option<Signature>> {
        let Some(at) = magic.position.resolve(self.bytes) else { return Ok(None) };
        if self.read(at, magic.bytes.len())? != magic.bytes {
            return Ok(None);
        }
        Ok(Some(Signature { what: magic.what, at }))
    }

    /// Reads both edges. On a small disk the second is shortened, so that they do not overlap.
    fn edges(&self) -> io::Result<[Edge; 2]> {
        let tail_offset = self.bytes.saturating_sub(EDGE_BYTES).max(EDGE_BYTES.min(self.bytes));
        let head = Edge { offset: 0, bytes: self.read(0, EDGE_BYTES as usize)? };
        let tail = Edge { offset: tail_offset, bytes: self.read(tail_offset, EDGE_BYTES as usize)? };
        Ok([head, tail])
    }

    /// Reads up to `len` bytes, stopping at the disk's end.
    fn read(&self, at: u64, len: usize) -> io::Result<Vec<u8>> {
        let len = (len as u64).min(self.bytes.saturating_sub(at)) as usize;
        let mut bytes = vec![0; len];
        self.file.read_exact_at(&mut bytes, at)?;
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Odd on purpose: ends of disks are counted in sectors, not in our blocks.
    const BYTES: u64 = (300 << 20) + 5 * 512;

    fn sparse(bytes: u64) -> File {
        let file = tempfile::tempfile().unwrap();
        file.set_len(bytes).unwrap();
        file
    }

    #[test]
    fn every_known_signature_is_named_and_erased() {
        for Magic { what, position, bytes: magic } in KNOWN.iter().chain([&BOOT_SECTOR]) {
            let at = position.resolve(BYTES).unwrap();
            let file = sparse(BYTES.max(at + 4096));
            let disk = Disk::new(&file).unwrap();
            let at = position.resolve(disk.bytes).unwrap();
            file.write_all_at(magic, at).unwrap();
            assert_eq!(disk.find_foreign().unwrap(), [Signature { what, at }]);
            disk.erase().unwrap();
            assert_eq!(disk.find_foreign().unwrap(), [], "{what} at {at}");
        }
    }

    #[test]
    fn zfs_is_known_by_any_block_of_any_label() {
        for (label, magic) in
            ZFS_LABELS.iter().zip([ZFS_MAGIC.to_le_bytes(), ZFS_MAGIC.to_be_bytes()].iter().cycle())
        {
            let file = sparse(BYTES);
            let disk = Disk::new(&file).unwrap();
            let at = label.resolve(BYTES).unwrap() + 128 * KIB + 77 * KIB;
            file.write_all_at(magic, at).unwrap();
            assert_eq!(disk.find_foreign().unwrap(), [Signature { what: ZFS, at }]);
            disk.erase().unwrap();
            assert_eq!(disk.find_foreign().unwrap(), []);
        }
    }

    #[test]
    fn any_byte_at_either_end_is_data_and_what_lies_between_is_not_looked_at() {
        for (bytes, at, is_data) in [
            (BYTES, 0, true),
            (BYTES, MIB - 1, true),
            (BYTES, MIB, false),
            (BYTES, BYTES - MIB - 1, false),
            (BYTES, BYTES - MIB, true),
            (BYTES, BYTES - 1, true),
            (MIB + 512, MIB + 511, true),
            (4096, 4095, true),
        ] {
            let file = sparse(bytes);
            file.write_all_at(b"x", at).unwrap();
            let found = Disk::new(&file).unwrap().find_foreign().unwrap();
            let wanted = is_data.then_some(Signature { what: "unknown data", at });
            assert_eq!(found, Vec::from_iter(wanted), "byte {at} of {bytes}");
        }
        assert_eq!(Disk::new(&sparse(0)).unwrap().find_foreign().unwrap(), []);
    }

    #[test]
    fn erasing_keeps_the_holes_of_a_file() {
        use std::os::unix::fs::MetadataExt;
        let file = sparse(BYTES);
        file.write_all_at(b"x", 5000).unwrap();
        Disk::new(&file).unwrap().erase().unwrap();
        assert!(file.metadata().unwrap().blocks() * 512 <= 64 * KIB);
    }
}
