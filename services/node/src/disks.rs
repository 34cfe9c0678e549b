//! Disks outside a running loop: preparing them, reading their superblocks, claiming them for a node.
//!
//! Every function here holds the lock that a running node holds (`DiskFile`), so a disk in use is never
//! touched. Superblocks are read and written through a second, ordinary file handle.

pub(crate) mod class;
pub mod info;
pub(crate) mod journal;
pub mod offline;
pub mod pairs;
pub mod slicing;
pub(crate) mod twins;

use crate::Error;
use crate::error::{DiskProblem, Preparation};
use crate::mapper::{self, Block};
use engine_store::ssd::SPARE_LABEL_BYTES;
use engine_store::superblock::FIRST_SLICE_BYTES;
use engine_store::{DiskLabel, DiskPlan, DiskSuper, SliceSuper, SuperError};
use pairs::Search;
use reactor::DiskIndex;
use reactor::backend::{DiskFile, DiskOpenError};
use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate};
use rustix::io::Errno;
use std::fs::{File, OpenOptions};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use support_os::overrides::new_identifier;
use support_os::signatures::{Disk, EDGE_BYTES, Signature};
use wire::{BLOCK_BYTES, ClusterId, DiskUuid, NodeId, SliceId};

/// Slices of an SSD on a host that has few: for most hosts the disk's share of all cores they may ever have.
pub const DEFAULT_SLICES: usize = 8;

/// Has the file system set aside all the space of a file; what is in the file stays. Costs next to nothing where that was
/// done before.
pub(crate) fn take_space(file: &File, bytes: u64) -> std::io::Result<()> {
    loop {
        match fallocate(file, FallocateFlags::empty(), 0, bytes) {
            Err(Errno::INTR) => {}
            done => return Ok(done?),
        }
    }
}

/// An open, locked disk with its superblock.
pub struct OwnDisk {
    /// The lock, and what the loops do I/O through.
    pub file: Arc<DiskFile>,
    /// Its superblock.
    pub superblock: DiskSuper,
    /// The SSD in front of it, once a node has it.
    pub ssd: Option<Arc<DiskFile>>,
}

/// A disk or an SSD as the store reads it.
pub struct Device(pub File);

impl engine_store::ReadAt for Device {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> std::io::Result<()> {
        self.0.read_exact_at(buf, offset)
    }
}

/// What the cores of a node with these disks do I/O through: the disks, then the SSD of each that has one. So each has room of
/// its own at an SSD that it shares.
pub(crate) fn files(disks: &[OwnDisk]) -> Vec<Arc<DiskFile>> {
    disks
        .iter()
        .map(|disk| disk.file.clone())
        .chain(disks.iter().filter_map(|disk| disk.ssd.clone()))
        .collect()
}

/// Where among those the SSD of a disk is.
pub(crate) fn ssd_index(disks: &[OwnDisk], at: usize) -> DiskIndex {
    DiskIndex((disks.len() + disks.iter().take(at).filter(|disk| disk.ssd.is_some()).count()) as u16)
}

/// The error of a disk.
pub fn problem(path: &Path, problem: impl Into<DiskProblem>) -> Error {
    Error::Disk { path: path.into(), problem: problem.into() }
}

/// Opens a disk and locks it.
pub(crate) fn lock(path: &Path) -> Result<Arc<DiskFile>, Error> {
    DiskFile::open(path).map_err(|error| match error {
        _ if path.is_dir() => problem(path, DiskProblem::Directory),
        DiskOpenError::Missing(_) if path.starts_with(mapper::DIR) => problem(path, DiskProblem::NotOpen),
        DiskOpenError::InUse(_) => match Block::at(path).and_then(|drive| drive.holder()?.mapping()) {
            Some(mapping) => problem(path, DiskProblem::Mapped { mapping }),
            None => error.into(),
        },
        _ => error.into(),
    })
}

fn open(path: &Path, write: bool) -> Result<File, Error> {
    open_as(path, OpenOptions::new().read(true).write(write))
}

/// Opens a disk that a node may be using. Nothing is read ahead: the kernel would lock pages of slices for as long as a drive
/// hangs, and a loop's direct writes there would wait for them, past the end of its process.
pub(crate) fn open_as(path: &Path, options: &OpenOptions) -> Result<File, Error> {
    if path.is_dir() {
        return Err(problem(path, DiskProblem::Directory));
    }

    let open = || {
        let file = options.open(path)?;
        fadvise(&file, 0, None, Advice::Random)?;
        Ok(file)
    };
    open().map_err(|error: std::io::Error| match error.kind() {
        std::io::ErrorKind::NotFound if path.starts_with(mapper::DIR) => problem(path, DiskProblem::NotOpen),
        _ => problem(path, error),
    })
}

/// Reads the superblock of a locked disk, whatever cluster it belongs to.
pub fn read_super(file: &DiskFile) -> Result<DiskSuper, Error> {
    choose(file.path(), file.info().size_bytes)
}

fn signatures(
    path: &Path,
    look: impl FnOnce(&Disk<'_>) -> std::io::Result<Vec<Signature>>,
) -> Result<Vec<Signature>, Error> {
    let file = open(path, false)?;
    Disk::new(&file).and_then(|disk| look(&disk)).map_err(|error| problem(path, error))
}

/// Known signatures beside what Drystone itself keeps on a prepared disk.
fn beside(disk: &Disk<'_>, own: &DiskSuper) -> std::io::Result<Vec<Signature>> {
    let is_own = |at: u64| {
        let within = |start: u64, len: u64| (start..start.saturating_add(len)).contains(&at);
        DiskSuper::offsets().iter().any(|start| within(*start, BLOCK_BYTES as u64))
            || own.slices.iter().any(|slice| within(slice.offset, slice.len))
    };
    Ok(disk.find_known()?.into_iter().filter(|signature| !is_own(signature.at)).collect())
}

const _: () = assert!(EDGE_BYTES == FIRST_SLICE_BYTES, "what lies before the first slice is an edge");

/// What others have left on a prepared disk, outside its slices. Whoever knows it by that may take the disk for theirs.
pub fn leftovers(path: &Path, superblock: &DiskSuper) -> Result<Vec<Signature>, Error> {
    signatures(path, |disk| beside(disk, superblock))
}

fn choose(path: &Path, bytes: u64) -> Result<DiskSuper, Error> {
    let [first, second] = twins::superblocks(&open(path, false)?).map_err(|error| problem(path, error))?;
    let found = DiskSuper::choose(&first, &second, bytes, None);
    // The second copy stands in for a first one that a stray partition table has overwritten. A file system or a volume in
    // its place may be in use: then the disk has changed hands since.
    if let (Ok(own), Err(SuperError::Blank | SuperError::NotOurs)) =
        (&found, DiskSuper::decode(&first, bytes, None))
    {
        let mut others = signatures(path, |disk| disk.find_known())?;
        others.retain(|other| other.at < FIRST_SLICE_BYTES && !other.is_partition_table());
        if !others.is_empty() {
            return Err(problem(path, DiskProblem::Overwritten { disk: own.disk, found: others }));
        }
    }
    // Disks of others may begin with zeroes, too.
    if let Err(SuperError::Blank | SuperError::NotOurs) = found {
        if let Ok(Some(table)) = pairs::table(path) {
            return Err(problem(path, DiskProblem::IsSsd(table.into())));
        }
        let others = signatures(path, |disk| disk.find_foreign())?;
        return Err(problem(
            path,
            match others.is_empty() {
                true => DiskProblem::Blank,
                false => DiskProblem::Foreign { found: others, asked: None },
            },
        ));
    }
    found.map_err(|error| {
        let copy = |block: &[u8]| match DiskSuper::decode(block, bytes, None) {
            Ok(_) => "good".to_string(),
            Err(error) => error.to_string(),
        };
        let what = match error {
            SuperError::Truncated => DiskProblem::Truncated { now: bytes },
            SuperError::BadVersion(version) => DiskProblem::Version(version),
            _ => DiskProblem::Superblock { first: copy(&first), second: copy(&second) },
        };
        problem(path, what)
    })
}

/// Locks a disk and reads its superblock.
pub fn open_disk(path: &Path) -> Result<OwnDisk, Error> {
    let file = lock(path)?;
    let superblock = read_super(&file)?;
    Ok(OwnDisk { file, superblock, ssd: None })
}

/// Reads the superblock of a disk that a node may be using: without the lock, and writing nothing.
pub fn peek(path: &Path) -> Result<DiskSuper, Error> {
    use std::io::{Seek, SeekFrom};
    let bytes = open(path, false)?.seek(SeekFrom::End(0)).map_err(|error| problem(path, error))?;
    choose(path, bytes)
}

/// Locks a disk for a node: it must be of the node's cluster, and the node's own or nobody's yet. A disk
/// that is nobody's is claimed.
pub fn open_for_node(path: &Path, cluster: ClusterId, node: NodeId) -> Result<OwnDisk, Error> {
    let mut disk = open_disk(path)?;
    let found = &mut disk.superblock;
    check_owner(path, found, cluster, node)?;
    let mut has_moved = false;
    if let Some(fast) = &mut found.fast {
        let ssd = pairs::find(path, fast, &[], Search::Everywhere)?;
        disk.ssd = Some(pairs::lock(&ssd)?);
        has_moved = ssd != Path::new(&fast.path);
        fast.path = ssd.to_string_lossy().into_owned();
    }
    if found.node.replace(node).is_none() || has_moved || lacks_spare(path, found)? {
        write_super(path, found)?;
    }
    Ok(disk)
}

/// Whether a disk behind an SSD has no current spare of its superblock. Earlier releases write none.
fn lacks_spare(path: &Path, superblock: &DiskSuper) -> Result<bool, Error> {
    if superblock.fast.is_none() {
        return Ok(false);
    }

    let mut block = vec![0; BLOCK_BYTES];
    Ok(open(path, false)?.read_exact_at(&mut block, SPARE_LABEL_BYTES).is_err()
        || block != superblock.encode())
}

/// Refuses a disk of another cluster or node.
pub fn check_owner(path: &Path, found: &DiskSuper, cluster: ClusterId, node: NodeId) -> Result<(), Error> {
    match found.node {
        _ if found.cluster != cluster => {
            Err(problem(path, DiskProblem::OtherCluster { found: found.cluster, ours: cluster }))
        }
        Some(owner) if owner != node => {
            Err(problem(path, DiskProblem::OtherNode { found: owner, ours: node }))
        }
        _ => Ok(()),
    }
}

/// What a device holds whose superblock is refused, in words; `None` if it is blank. A failure to read it stays one.
pub(crate) fn other_contents(refusal: Error) -> Result<Option<String>, Error> {
    match refusal {
        Error::Disk { problem: DiskProblem::Blank, .. } => Ok(None),
        Error::Disk { problem, .. } if !matches!(problem, DiskProblem::Io(_) | DiskProblem::Directory) => {
            Ok(Some(problem.to_string()))
        }
        error => Err(error),
    }
}

/// The size of a file or block device.
pub fn size_of(path: &Path) -> Option<u64> {
    let file = rustix::fs::open(path, rustix::fs::OFlags::NONBLOCK, rustix::fs::Mode::empty());
    file.and_then(|file| rustix::fs::seek(file, rustix::fs::SeekFrom::End(0))).ok()
}

/// Whether a disk has one head, which several slices would fight for. One that gets an SSD in front is taken for such.
pub fn is_hard_disk(path: &Path, has_ssd: bool) -> bool {
    has_ssd || crate::disks::class::suggest(path) == "hdd"
}

/// What a person is told where only the kernel's suggested class gives a disk one slice. SSDs behind RAID controllers, and volumes of
/// a SAN, claim to rotate too.
pub(crate) fn hard_disk_note(class: &str, asked: Option<u32>, has_ssd: bool) -> Option<String> {
    let is_guessed = class == "hdd" && asked.is_none() && !has_ssd;
    is_guessed.then(|| {
        format!("it is taken for a hard disk, which one core serves. If it is flash, give --slices {DEFAULT_SLICES} and the class ssd")
    })
}

/// Why a disk belongs to some metadata already; `None` when it is new.
pub fn in_use(path: &Path) -> Result<Option<String>, Error> {
    let superblock = peek(path)?;
    if let Some(belongs) = superblock.belongs {
        return Ok(Some(format!("belongs to metadata group {}", belongs.group)));
    }
    let ssd = superblock.fast.as_ref().map(|fast| pairs::find(path, fast, &[], Search::Everywhere));
    let Ok(ssd) = ssd.transpose() else { return Ok(Some("lacks its SSD".into())) };
    let file = open(ssd.as_deref().unwrap_or(path), false)?;
    for (index, entry) in superblock.slices.iter().enumerate() {
        let first = superblock.front_of(index).map_or(entry.offset, |(first, _)| first);
        let read = |block: u64| {
            let mut bytes = vec![0; BLOCK_BYTES];
            let at = first + block * BLOCK_BYTES as u64;
            file.read_exact_at(&mut bytes, at).map(|()| bytes).map_err(|error| problem(path, error))
        };
        let known = SliceSuper::choose(&read(0)?, &read(1)?);
        let held = match known {
            // After the last checkpoint there may be changes that no opening has counted yet.
            Ok(known) => {
                engine_store::generation::has_held(known.generation) || read(known.log)?.starts_with(b"DRYC")
            }
            Err(_) => true,
        };
        if held {
            return Ok(Some("holds data".into()));
        }
    }
    Ok(None)
}

/// Writes on a disk of a running node whose it is; its loops never touch the superblock.
pub fn stamp(path: &Path, belongs: &DiskLabel) -> Result<(), Error> {
    let mut superblock = peek(path)?;
    if superblock.belongs.as_ref() != Some(belongs) {
        superblock.belongs = Some(belongs.clone());
        write_super(path, &superblock)?;
    }
    Ok(())
}

/// Writes each copy only when the one before is durable: a torn write leaves one good copy.
fn write_super(path: &Path, superblock: &DiskSuper) -> Result<(), Error> {
    let file = open(path, true)?;
    let block = superblock.encode();
    let [first, second] = DiskSuper::offsets();
    let spare = superblock.fast.as_ref().map(|_| SPARE_LABEL_BYTES);
    for at in [second, first].into_iter().chain(spare) {
        file.write_all_at(&block, at).and_then(|()| file.sync_all()).map_err(|error| problem(path, error))?;
    }
    Ok(())
}

/// What `prepare` should do with a disk that holds something.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Existing {
    /// Refuse.
    Keep,
    /// Destroy it.
    Overwrite,
}

/// What became of `prepare`.
pub enum Prepared {
    /// The disk is ready and empty.
    Fresh(DiskSuper),
    /// It was prepared for this cluster already; nothing was changed.
    Already(DiskSuper),
}

/// Prepares a disk for a cluster. Doing it again changes nothing, so that configuration management can
/// call it at every run.
pub fn prepare(
    path: &Path,
    cluster: ClusterId,
    node: Option<NodeId>,
    slices: usize,
    existing: Existing,
) -> Result<Prepared, Error> {
    let file = lock(path)?;
    if let Some(found) = prepared_already(&file, cluster, slices, existing)? {
        return Ok(Prepared::Already(found));
    }
    let (plan, superblock) = plan(path, file.info().size_bytes, cluster, node, slices)?;
    let writes = plan.writes().map_err(|error| problem(path, DiskProblem::Layout(error.to_string())))?;

    let handle = open(path, true)?;
    let io = |error| problem(path, DiskProblem::Io(error));
    clear(path, &handle, plan.disk_bytes).map_err(io)?;
    pairs::write(&handle, &writes).map_err(io)?;
    Ok(Prepared::Fresh(superblock))
}

/// Makes a whole drive blank, and discards its space. Nothing may refuse the drive after this.
fn clear(path: &Path, file: &File, bytes: u64) -> std::io::Result<()> {
    // Others know their disks by what would be left here. And until its slices are laid out the disk must read as blank, so
    // that a run cut short is repeated. That is why the edges keep their zeroes, which a discard need not do.
    Disk::new(file)?.erase()?;
    discard(path, file, EDGE_BYTES..bytes.saturating_sub(EDGE_BYTES));
    Ok(())
}

/// Lets a drive use the flash that the store never writes as spare. The store relies on no contents, so it also works without that.
fn discard(path: &Path, file: &File, bytes: Range<u64>) {
    if let Err(error) = support_os::discard::discard(file, bytes) {
        tracing::warn!("{}: its space was not discarded, so writes may be slower: {error}", path.display());
    }
}

/// The superblock of a disk that is prepared as asked; `None` if it is to be prepared now. Anything else on it is refused.
pub(crate) fn prepared_already(
    file: &DiskFile,
    cluster: ClusterId,
    slices: usize,
    existing: Existing,
) -> Result<Option<DiskSuper>, Error> {
    if existing == Existing::Overwrite {
        return Ok(None);
    }
    let why = match read_super(file) {
        Ok(found) if found.cluster != cluster => {
            DiskProblem::OtherCluster { found: found.cluster, ours: cluster }
        }
        Ok(found) if found.slices.len() == slices => return Ok(Some(found)),
        Ok(found) => DiskProblem::Prepared { disk: found.disk, cluster, slices: found.slices.len() },
        Err(Error::Disk { problem: DiskProblem::Blank, .. }) => return Ok(None),
        Err(Error::Disk { problem: DiskProblem::Foreign { found, .. }, .. }) => {
            DiskProblem::Foreign { found, asked: Some(Preparation { cluster, slices }) }
        }
        Err(error) => return Err(error),
    };
    Err(problem(file.path(), why))
}

/// Lays out a disk of this size, without writing to it.
pub(crate) fn plan(
    path: &Path,
    disk_bytes: u64,
    cluster: ClusterId,
    node: Option<NodeId>,
    slices: usize,
) -> Result<(DiskPlan, DiskSuper), Error> {
    let plan = DiskPlan {
        cluster,
        disk: DiskUuid(new_identifier()?),
        node,
        disk_bytes,
        slices: (0..slices).map(|_| random_slice()).collect::<Result<_, _>>()?,
    };
    let superblock = plan.layout().map_err(|error| problem(path, DiskProblem::Layout(error.to_string())))?;
    Ok((plan, superblock))
}

/// A slice's identity: 63 random bits, never zero.
fn random_slice() -> Result<SliceId, Error> {
    let bits = new_identifier()? as u64;
    Ok(SliceId((bits >> 1).max(1)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use admin_cluster::Failure;
    use std::path::PathBuf;

    const CLUSTER: ClusterId = ClusterId(7);

    #[test]
    fn a_disk_that_is_only_taken_for_a_hard_disk_says_so() {
        assert!(hard_disk_note("hdd", None, false).is_some_and(|note| note.contains("--slices 8")));
        for (class, asked, has_ssd) in [("ssd", None, false), ("hdd", Some(1), false), ("hdd", None, true)] {
            assert_eq!(hard_disk_note(class, asked, has_ssd), None);
        }
    }

    fn blank(dir: &tempfile::TempDir, name: &str, bytes: u64) -> PathBuf {
        let path = dir.path().join(name);
        #[allow(clippy::disallowed_methods, reason = "a test makes its own disk")]
        File::create(&path).unwrap().set_len(bytes).unwrap();
        path
    }

    fn problem_of(error: Error) -> DiskProblem {
        match error {
            Error::Disk { problem, .. } => problem,
            other => panic!("{other}"),
        }
    }

    #[test]
    fn preparing_twice_changes_nothing_and_force_makes_it_new() {
        let dir = tempfile::tempdir().unwrap();
        let path = blank(&dir, "d", 256 << 20);
        let Prepared::Fresh(first) = prepare(&path, CLUSTER, None, 4, Existing::Keep).unwrap() else {
            panic!("was not blank")
        };
        let Prepared::Already(again) = prepare(&path, CLUSTER, None, 4, Existing::Keep).unwrap() else {
            panic!("was prepared again")
        };
        assert_eq!(first, again);
        let error = problem_of(prepare(&path, CLUSTER, None, 8, Existing::Keep).err().unwrap());
        assert!(matches!(error, DiskProblem::Prepared { slices: 4, .. }), "{error}");
        let Prepared::Fresh(new) = prepare(&path, CLUSTER, None, 8, Existing::Overwrite).unwrap() else {
            panic!("was not prepared again")
        };
        assert_ne!(new.disk, first.disk);
        assert_eq!(new.slices.len(), 8);
    }

    #[test]
    fn what_cannot_be_a_nodes_disk_is_told_apart() {
        let dir = tempfile::tempdir().unwrap();
        let path = blank(&dir, "d", 256 << 20);
        let open = |cluster, node| open_for_node(&path, cluster, NodeId(node)).map(|_| ());
        assert!(matches!(problem_of(open(CLUSTER, 1).unwrap_err()), DiskProblem::Blank));

        prepare(&path, CLUSTER, None, 4, Existing::Keep).unwrap();
        let error = problem_of(open(ClusterId(8), 1).unwrap_err());
        assert!(matches!(error, DiskProblem::OtherCluster { found: CLUSTER, .. }), "{error}");
        open(CLUSTER, 1).unwrap();
        let error = problem_of(open(CLUSTER, 2).unwrap_err());
        assert!(matches!(error, DiskProblem::OtherNode { found: NodeId(1), .. }), "{error}");

        let held = open_disk(&path).unwrap();
        let error = open(CLUSTER, 1).unwrap_err();
        assert!(matches!(error, Error::DiskOpen(reactor::backend::DiskOpenError::InUse(_))), "{error}");
        drop(held);

        let file = OpenOptions::new().read(true).write(true).open(&path).unwrap();
        file.set_len(64 << 20).unwrap();
        let error = problem_of(open(CLUSTER, 1).unwrap_err());
        assert!(matches!(error, DiskProblem::Truncated { .. }), "{error}");
        file.set_len(256 << 20).unwrap();

        // One bad copy is survived, two are not. The byte belongs to a slice's random identifier, so it may have any value.
        let invert_byte = |offset: u64| {
            let mut byte = [0];
            file.read_exact_at(&mut byte, offset).unwrap();
            file.write_all_at(&[!byte[0]], offset).unwrap();
        };
        invert_byte(100);
        open(CLUSTER, 1).unwrap();
        invert_byte(engine_store::superblock::DISK_SUPER_B_BYTES + 100);
        let error = problem_of(open(CLUSTER, 1).unwrap_err());
        assert!(matches!(error, DiskProblem::Superblock { .. }), "{error}");

        file.write_all_at(&[0x55; 1 << 20], 0).unwrap();
        assert!(matches!(problem_of(open(CLUSTER, 1).unwrap_err()), DiskProblem::Foreign { .. }));
    }

    #[test]
    fn a_disk_that_was_given_to_something_else_is_not_taken_back_by_the_second_superblock() {
        let dir = tempfile::tempdir().unwrap();
        let path = blank(&dir, "d", 256 << 20);
        prepare(&path, CLUSTER, None, 4, Existing::Keep).unwrap();
        let file = OpenOptions::new().write(true).open(&path).unwrap();
        let first = |block: [u8; BLOCK_BYTES]| file.write_all_at(&block, 0).unwrap();
        let mut table = [0; BLOCK_BYTES];
        table[510..512].copy_from_slice(b"\x55\xaa");
        first(table);
        open_disk(&path).unwrap();
        let mut ext4 = [0; BLOCK_BYTES];
        ext4[1080..1082].copy_from_slice(b"\x53\xef");
        first(ext4);
        for error in [
            open_disk(&path).map(|_| ()).unwrap_err(),
            prepare(&path, CLUSTER, None, 4, Existing::Keep).map(|_| ()).unwrap_err(),
        ] {
            let hint = error.hint().unwrap();
            assert!(error.to_string().contains("ext4 at byte 1080"), "{error}");
            assert!(hint.contains("disk check --repair") && hint.contains("--overwrite"), "{hint}");
        }
    }
}
