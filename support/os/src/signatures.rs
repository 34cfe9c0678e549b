//! What others keep on disks: file systems, volumes and partition tables, told by the magic numbers at their places.
//!
//! The table is our own, so that nothing has to be installed for it. It is there for names: a disk counts as blank only
//! when its first and last MiB hold nothing but zeroes as well, so what the table does not know is not taken either.

use Place::{End, Start};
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
enum Place {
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

/// Names, places and magic numbers.
const KNOWN: &[(&str, Place, &[u8])] = &[
    (GPT, Start(512), b"EFI PART"),
    (GPT, Start(4 * KIB), b"EFI PART"),
    (GPT, End { align: 512, back: 512 }, b"EFI PART"),
    (GPT, End { align: 4 * KIB, back: 4 * KIB }, b"EFI PART"),
    (LUKS, Start(0), b"LUKS\xba\xbe"),
    (LUKS, Start(16 * KIB), b"SKUL\xba\xbe"),
    ("BitLocker encryption", Start(3), b"-FVE-FS-"),
    ("LVM physical volume", Start(24), LVM_TYPE),
    ("LVM physical volume", Start(512 + 24), LVM_TYPE),
    ("LVM physical volume", Start(1024 + 24), LVM_TYPE),
    ("LVM physical volume", Start(1536 + 24), LVM_TYPE),
    (MD, Start(0), MD_MAGIC),
    (MD, Start(4 * KIB), MD_MAGIC),
    (MD, End { align: 4 * KIB, back: 8 * KIB }, MD_MAGIC),
    (MD, End { align: 64 * KIB, back: 64 * KIB }, MD_MAGIC),
    ("Intel RAID member", End { align: 512, back: 1024 }, b"Intel Raid ISM Cfg Sig. "),
    ("DDF RAID member", End { align: 512, back: 512 }, b"\xde\x11\xde\x11"),
    ("bcache", Start(4 * KIB + 24), b"\xc6\x85\x73\xf6\x4e\x1a\x45\xca\x82\x65\xf5\x7f\x48\xba\x6d\x81"),
    ("bcachefs", Start(4 * KIB + 24), b"\xc6\x85\x73\xf6\x66\xce\x90\xa9\xd9\x6a\x60\xcf\x80\x3d\xf7\xef"),
    ("Ceph OSD", Start(0), b"bluestore block device"),
    ("Oracle ASM disk", Start(32), b"ORCLDISK"),
    ("Stratis member", Start(512), b"!Stra0tis\x86\xff\x02^\x41rh"),
    ("VMware volume", Start(MIB), b"\x0d\xd0\x01\xc0"),
    ("VMware file system", Start(2 * MIB), b"\x5e\xf1\xab\x2f"),
    (BTRFS, Start(64 * KIB + 64), b"_BHRfS_M"),
    (BTRFS, Start(64 * MIB + 64), b"_BHRfS_M"),
    (BTRFS, Start((256 << 30) + 64), b"_BHRfS_M"),
    ("XFS", Start(0), b"XFSB"),
    ("ext2, ext3 or ext4", Start(KIB + 56), b"\x53\xef"),
    ("swap space", Start(4 * KIB - 10), b"SWAPSPACE2"),
    ("swap space", Start(64 * KIB - 10), b"SWAPSPACE2"),
    ("NTFS", Start(3), b"NTFS    "),
    ("ReFS", Start(3), b"ReFS"),
    ("exFAT", Start(3), b"EXFAT   "),
    ("FAT", Start(54), b"FAT1"),
    ("FAT", Start(82), b"FAT32"),
    ("APFS", Start(32), b"NXSB"),
    ("HFS+", Start(KIB), b"H+"),
    ("F2FS", Start(KIB), b"\x10\x20\xf5\xf2"),
    ("NILFS2", Start(KIB + 6), b"\x34\x34"),
    ("EROFS", Start(KIB), b"\xe2\xe1\xf5\xe0"),
    ("OCFS2", Start(8 * KIB), b"OCFSV2"),
    ("GFS2", Start(64 * KIB), b"\x01\x16\x19\x70"),
    ("JFS", Start(32 * KIB), b"JFS1"),
    ("ReiserFS", Start(64 * KIB + 52), b"ReIsEr"),
    ("ISO 9660", Start(32 * KIB + 1), b"CD001"),
    ("UDF", Start(32 * KIB + 1), b"BEA01"),
    ("SquashFS", Start(0), b"hsqs"),
    ("qcow2 image", Start(0), b"QFI\xfb"),
];
/// Also the end of many file systems' first sector: a table only where nothing else was found.
const BOOT_SECTOR: (&str, Place, &[u8]) = (DOS, Start(510), b"\x55\xaa");

/// ZFS has four labels, the second half of each a ring of blocks with this number, in the byte order of their writer.
const ZFS_LABELS: [Place; 4] = [
    Start(0),
    Start(256 * KIB),
    End { align: 256 * KIB, back: 512 * KIB },
    End { align: 256 * KIB, back: 256 * KIB },
];
const ZFS_RING: std::ops::Range<u64> = 128 * KIB..256 * KIB;
const ZFS_BLOCK: usize = 1 << 10;
const ZFS_MAGIC: u64 = 0x00ba_b10c;

impl Place {
    /// The first byte, on a disk of this size.
    fn on(self, bytes: u64) -> Option<u64> {
        match self {
            Start(at) => Some(at),
            End { align, back } => (bytes - bytes % align).checked_sub(back),
        }
    }
}

/// Something of others on a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Signature {
    /// What it is.
    pub what: &'static str,
    /// Where it was recognised.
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

/// For a sentence: the first of each kind.
pub fn listed(found: &[Signature]) -> String {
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

/// An open block device or file, with its size to the byte.
pub struct Disk<'a> {
    file: &'a File,
    bytes: u64,
}

impl<'a> Disk<'a> {
    /// Finds out the size.
    pub fn new(mut file: &'a File) -> io::Result<Self> {
        let bytes = io::Seek::seek(&mut file, io::SeekFrom::End(0))?;
        Ok(Self { file, bytes })
    }

    /// What others have left: known signatures, or else the first byte that is not zero in the first and last MiB.
    /// Nothing on a blank disk.
    pub fn foreign(&self) -> io::Result<Vec<Signature>> {
        let mut found = self.known()?;
        if found.is_empty() {
            for (at, bytes) in self.edges()?.into_iter().filter(|(_, bytes)| !is_zero(bytes)) {
                let data = bytes.iter().position(|byte| *byte != 0);
                found.extend(data.map(|first| Signature { what: "unknown data", at: at + first as u64 }));
            }
        }
        Ok(found)
    }

    /// Makes the disk blank: zeroes over every known signature and over the first and last MiB.
    pub fn erase(&self) -> io::Result<()> {
        self.forget(&self.known()?)?;
        for (at, bytes) in self.edges()? {
            // Zeroes are left alone: they may be holes in a file.
            for (nth, piece) in bytes.chunks(BLOCK_BYTES).enumerate() {
                if !is_zero(piece) {
                    self.file.write_all_at(&vec![0; piece.len()], at + (nth * BLOCK_BYTES) as u64)?;
                }
            }
        }
        self.file.sync_all()
    }

    /// Writes zeroes over the blocks in which these begin.
    pub fn forget(&self, found: &[Signature]) -> io::Result<()> {
        let block = BLOCK_BYTES as u64;
        for Signature { at, .. } in found {
            let start = at - at % block;
            let len = block.min(self.bytes.saturating_sub(start));
            self.file.write_all_at(&vec![0; len as usize], start)?;
        }
        self.file.sync_all()
    }

    /// Known signatures, wherever they are.
    pub fn known(&self) -> io::Result<Vec<Signature>> {
        let mut found = Vec::<Signature>::new();
        for (what, place, magic) in KNOWN {
            if let Some(at) = self.holds(*place, magic)? {
                found.push(Signature { what, at });
            }
        }
        for label in ZFS_LABELS {
            found.extend(self.zfs_blocks(label)?);
        }
        let (what, place, magic) = BOOT_SECTOR;
        if found.is_empty()
            && let Some(at) = self.holds(place, magic)?
        {
            found.push(Signature { what, at });
        }
        Ok(found)
    }

    fn zfs_blocks(&self, label: Place) -> io::Result<Vec<Signature>> {
        let Some(label) = label.on(self.bytes) else { return Ok(Vec::new()) };
        let start = label + ZFS_RING.start;
        let ring = self.read(start, (ZFS_RING.end - ZFS_RING.start) as usize)?;
        let is_block = |block: &[u8]| {
            [ZFS_MAGIC.to_le_bytes(), ZFS_MAGIC.to_be_bytes()].iter().any(|magic| block.starts_with(magic))
        };
        let blocks = ring.chunks(ZFS_BLOCK).enumerate().filter(|(_, block)| is_block(block));
        Ok(blocks.map(|(nth, _)| Signature { what: ZFS, at: start + (nth * ZFS_BLOCK) as u64 }).collect())
    }

    /// Where the magic number is, if it is there.
    fn holds(&self, place: Place, magic: &[u8]) -> io::Result<Option<u64>> {
        let Some(at) = place.on(self.bytes) else { return Ok(None) };
        Ok((self.read(at, magic.len())? == magic).then_some(at))
    }

    /// The disk's first and last bytes, and where they begin.
    fn edges(&self) -> io::Result<[(u64, Vec<u8>); 2]> {
        let last = self.bytes.saturating_sub(EDGE_BYTES).max(EDGE_BYTES.min(self.bytes));
        Ok([(0, self.read(0, EDGE_BYTES as usize)?), (last, self.read(last, EDGE_BYTES as usize)?)])
    }

    /// As many bytes as there are.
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
        for (what, place, magic) in KNOWN.iter().chain([&BOOT_SECTOR]) {
            let at = place.on(BYTES).unwrap();
            let file = sparse(BYTES.max(at + 4096));
            let disk = Disk::new(&file).unwrap();
            let at = place.on(disk.bytes).unwrap();
            file.write_all_at(magic, at).unwrap();
            assert_eq!(disk.foreign().unwrap(), [Signature { what, at }]);
            disk.erase().unwrap();
            assert_eq!(disk.foreign().unwrap(), [], "{what} at {at}");
        }
    }

    #[test]
    fn zfs_is_known_by_any_block_of_any_label() {
        for (label, magic) in
            ZFS_LABELS.iter().zip([ZFS_MAGIC.to_le_bytes(), ZFS_MAGIC.to_be_bytes()].iter().cycle())
        {
            let file = sparse(BYTES);
            let disk = Disk::new(&file).unwrap();
            let at = label.on(BYTES).unwrap() + 128 * KIB + 77 * KIB;
            file.write_all_at(magic, at).unwrap();
            assert_eq!(disk.foreign().unwrap(), [Signature { what: ZFS, at }]);
            disk.erase().unwrap();
            assert_eq!(disk.foreign().unwrap(), []);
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
            let found = Disk::new(&file).unwrap().foreign().unwrap();
            let wanted = is_data.then_some(Signature { what: "unknown data", at });
            assert_eq!(found, Vec::from_iter(wanted), "byte {at} of {bytes}");
        }
        assert_eq!(Disk::new(&sparse(0)).unwrap().foreign().unwrap(), []);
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
