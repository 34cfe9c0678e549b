//! Hard disks with an SSD in front: finding the SSD of a disk, and giving out its shares.
//!
//! No configuration names an SSD. A disk knows its identity, and where it was seen last. A node locks the SSD once for all its
//! disks, and never writes its table. Commands do, also beside a running node, under a lock of another kind.

use crate::Error;
use crate::disks::{self, Existing, Prepared, open_as, problem};
use crate::error::DiskProblem;
use admin_cluster::cluster::Cluster;
use admin_cluster::state::ClusterState;
use admin_cluster::units::ByteSize;
use admin_cluster::words::shell_word;
use engine_store::ssd::{Count, share_bytes};
use engine_store::superblock::FIRST_SLICE_BYTES;
use engine_store::{
    DiskPlan, DiskSuper, Fast, PairError, PairWrites, PrepareError, SliceSuper, SsdSuper, SuperError, label,
};
use placement::{DiskFailure, NodeStats, key};
use reactor::backend::{DiskFile, DiskOpenError};
use rustix::fs::{FlockOperation, fcntl_lock};
use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;
use support_os::deadline::wait_for;
use support_os::overrides::new_identifier;
use support_os::paths::{absolute, directory_of};
use wire::{BLOCK_BYTES, ClusterId, DiskUuid, NodeId};

/// Files beside a disk's file among which its SSD is looked for.
const SIBLINGS_MAX: usize = 256;
/// How long another command may have an SSD's table, and a node may take to let go of a retired disk.
const WAIT_LIMIT: Duration = Duration::from_secs(30);
/// Pause between two tries to lock that table.
const LOOK_PAUSE: Duration = Duration::from_millis(100);

/// The SSDs that this process has locked, by the device and inode of their names.
static LOCKED: Mutex<Vec<([u64; 2], Weak<DiskFile>)>> = Mutex::new(Vec::new());

/// The SSD that new disks are to have in front.
#[derive(Clone, Debug)]
pub struct FastOptions {
    /// A block device or file.
    pub ssd: PathBuf,
    /// The share of each disk, unless that is to follow from its size.
    pub size: Option<ByteSize>,
    /// Data shards of the widest coded pool that the disks are for.
    pub shards: u8,
}

/// The table of an SSD, which a node may be using; `None` if the device is something else.
pub fn table(path: &Path) -> Result<Option<SsdSuper>, Error> {
    let is_device = |kind: std::fs::FileType| kind.is_file() || kind.is_block_device();
    let found = std::fs::metadata(path).map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => DiskOpenError::Missing(path.into()).into(),
        _ => problem(path, error),
    })?;
    if !is_device(found.file_type()) {
        return Err(DiskOpenError::WrongKind(path.into()).into());
    }
    let [first, second] = disks::twins::superblocks(&open_as(path, OpenOptions::new().read(true))?)
        .map_err(|e| problem(path, e))?;
    let bytes = disks::size_of(path).unwrap_or(0);
    match SsdSuper::choose(&first, &second, bytes) {
        Ok(table) => Ok(Some(table)),
        Err(SuperError::Blank | SuperError::NotOurs) => Ok(None),
        Err(SuperError::Truncated) => Err(problem(path, DiskProblem::Truncated { now: bytes })),
        Err(error) => Err(problem(path, DiskProblem::Table(error))),
    }
}

/// The same of an SSD that is to get a share. A damaged table counts as none where it may be overwritten.
pub(crate) fn usable_table(ssd: &Path, existing: Existing) -> Result<Option<SsdSuper>, Error> {
    match table(ssd) {
        Err(Error::Disk { problem: DiskProblem::Table(_) | DiskProblem::Truncated { .. }, .. })
            if existing == Existing::Overwrite =>
        {
            Ok(None)
        }
        found => found,
    }
}

/// An SSD that has lost its table, and on which nobody else has left a signature since.
pub(crate) fn ssd_without_table(path: &Path) -> Option<disks::Device> {
    if matches!(table(path), Ok(Some(_)) | Err(Error::DiskOpen(_))) {
        return None;
    }

    let others = disks::signatures(path, |disk| disk.find_known());
    let is_taken = others.is_ok_and(|others| others.iter().any(|other| other.at < FIRST_SLICE_BYTES));
    let device = disks::Device(disks::open(path, false).ok()?);
    (!is_taken && label::has_fronts(&device)).then_some(device)
}

/// Whether disks of this cluster may still depend on an SSD that looks blank.
fn has_shares_without_table(ssd: &Path, cluster: ClusterId) -> bool {
    let Some(disks::Device(file)) = ssd_without_table(ssd) else { return false };
    let mut copies = [[0; BLOCK_BYTES]; 2];
    file.read_exact_at(copies.as_flattened_mut(), FIRST_SLICE_BYTES).is_ok()
        && SliceSuper::choose(&copies[0], &copies[1]).is_ok_and(|front| front.cluster == cluster)
}

/// An SSD that a node has open. Its table is read through the page cache, so a look costs the drive nothing.
pub(crate) struct Watched {
    file: File,
    ssd: DiskUuid,
    bytes: u64,
}

impl Watched {
    pub(crate) fn open(locked: &DiskFile, ssd: DiskUuid) -> Option<Self> {
        let file = open_as(locked.path(), OpenOptions::new().read(true)).ok()?;
        Some(Self { file, ssd, bytes: locked.info().size_bytes })
    }

    /// Whether neither copy of its table is left. One that cannot be read is the stores' business.
    pub(crate) fn is_wiped(&self) -> bool {
        let is_lost = |copy: &Vec<u8>| match SsdSuper::decode(copy, self.bytes) {
            Ok(table) => table.ssd != self.ssd,
            // It could not be read, or the SSD has grown and has a share in its new part.
            Err(error) => error != SuperError::Truncated,
        };
        disks::twins::superblocks(&self.file).is_ok_and(|copies| copies.iter().all(is_lost))
    }
}

/// How far an SSD is looked for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Search {
    /// Where it was, and among the files beside a disk that is one.
    Near,
    /// On all drives, too, which wakes them.
    Everywhere,
}

/// Finds the SSD of the disk at `path` by its identity, first among `named`.
pub fn find(path: &Path, fast: &Fast, named: &[PathBuf], search: Search) -> Result<PathBuf, Error> {
    let last = Path::new(&fast.path);
    let dir = path.is_file().then(|| directory_of(path));
    // Files that were copied or moved together belong together.
    let beside = dir.zip(last.file_name()).map(|(dir, name)| dir.join(name));
    let siblings = dir.into_iter().filter_map(|dir| dir.read_dir().ok()).flatten().flatten();
    let siblings = siblings.take(SIBLINGS_MAX).map(|entry| entry.path()).filter(|path| path.is_file());
    let has_drives = search == Search::Everywhere && (dir.is_none() || crate::mapper::is_drive_name(last));
    let drives = has_drives.then_some(()).into_iter().flat_map(|()| crate::mapper::unclaimed_drives());
    let places = named.iter().cloned().chain(beside).chain([last.into()]).chain(siblings);
    let mut refusal = None;
    for place in places.chain(drives.map(|(path, _)| path)) {
        let Ok(Some(table)) = table(&place) else { continue };
        match table.serves(fast) {
            Ok(()) => return Ok(absolute(&place)?),
            Err(PairError::OtherSsd { .. }) => {}
            Err(why) => refusal = refusal.or(Some(DiskProblem::Pair { ssd: place, why })),
        }
    }
    let instead = match table(last) {
        Ok(Some(other)) => format!("that is SSD {} now", other.ssd),
        Ok(None) if ssd_without_table(last).is_some() => format!(
            "that has no table of shares now, which `drystone disk check {} --repair --fast {}` restores",
            shell_word(path),
            shell_word(last)
        ),
        Ok(None) => "that has no table of shares now".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(problem(path, refusal.unwrap_or(DiskProblem::NoSsd { ssd: fast.ssd, last: last.into(), instead })))
}

/// Refuses an SSD that a person has named for a prepared disk, unless it is the disk's own.
pub fn check_named(path: &Path, fast: &Fast, ssd: &Path) -> Result<(), Error> {
    let why = table(ssd)?.map_or(Err(PairError::NoTable(fast.ssd)), |table| table.serves(fast));
    why.map_err(|why| problem(path, DiskProblem::Pair { ssd: ssd.into(), why }))
}

/// What a plan says of the SSD.
pub(crate) fn effect(fast: &FastOptions, cluster: Option<ClusterId>, overwrite: bool) -> String {
    let is_ours = table(&fast.ssd).ok().flatten().is_some_and(|table| Some(table.cluster) == cluster);
    let fate = if overwrite && !is_ours { ", and whatever is on that is destroyed" } else { "" };
    format!("{} is the SSD in front{fate}", fast.ssd.display())
}

/// Locks an SSD for this process, unless it has done that for another disk.
pub(crate) fn lock(path: &Path) -> Result<Arc<DiskFile>, Error> {
    let name = path.metadata().map(|it| [it.dev(), it.ino()]).map_err(|error| problem(path, error))?;
    let mut locked = LOCKED.lock().unwrap_or_else(PoisonError::into_inner);
    locked.retain(|(_, file)| file.strong_count() > 0);
    if let Some(file) = locked.iter().filter(|(other, _)| *other == name).find_map(|(_, file)| file.upgrade())
    {
        return Ok(file);
    }
    let file = disks::lock(path)?;
    locked.push((name, Arc::downgrade(&file)));
    Ok(file)
}

/// Whether no node has ever opened the slices of a pair.
fn is_unused(path: &Path, disk: &DiskSuper) -> bool {
    let Ok(file) = open_as(path, OpenOptions::new().read(true)) else { return false };
    let mut copies = vec![0; 2 * BLOCK_BYTES];
    disk.slices.iter().all(|entry| {
        let is_zero = |copy| Count::decode(copy, entry.slice) == Some(Count::default());
        file.read_exact_at(&mut copies, entry.offset).is_ok() && copies.chunks(BLOCK_BYTES).all(is_zero)
    })
}

/// The retired disks among those that have a share of an SSD.
pub(crate) fn retired(current: &ClusterState, ssd: &Path) -> Vec<DiskUuid> {
    let shares = table(ssd).ok().flatten().map(|table| table.shares).unwrap_or_default();
    let is_retired =
        |disk: &DiskUuid| current.view.disk(*disk).is_some_and(|(record, _)| record.retired.is_some());
    shares.iter().map(|share| share.disk).filter(is_retired).collect()
}

/// The same, once no process writes to their shares any more: the node says so of each slice, or nobody has the SSD.
pub(crate) fn wait_for_retired(
    cluster: &mut Cluster,
    ssd: &Path,
) -> Result<Vec<DiskUuid>, admin_cluster::Error> {
    cluster.wait_until(WAIT_LIMIT, |cluster, is_late| {
        let current = ClusterState::read(cluster)?;
        let (disks, mut holder) = (retired(&current, ssd), None);
        for (record, _) in disks.iter().filter_map(|disk| current.view.disk(*disk)) {
            let stats =
                cluster.value::<NodeStats>(&key::stats(record.node))?.filter(|_| current.is_up(record.node));
            let has_let_go = |stats: NodeStats| {
                let mut slices =
                    record.slices.iter().filter_map(|mark| stats.slices.get(&mark.slice.to_string()));
                slices.all(|slice| {
                    slice.failure().is_some_and(|code| code == DiskFailure::Retired || code.is_missing())
                })
            };
            if !stats.map_or_else(|| DiskFile::open(ssd).is_ok(), has_let_go) {
                holder = Some(record.node);
            }
        }
        match holder {
            Some(node) if is_late => {
                let why = format!(
                    "node {node} has not let go of it: restart that node, then use `drystone disk add`"
                );
                Err(admin_cluster::Error::refused("use the share of a retired disk again", why))
            }
            _ => Ok(holder.is_none().then_some(disks)),
        }
    })
}

/// Prepares a disk that is not a node's yet, behind an SSD if one is given.
pub(crate) fn prepare(
    path: &Path,
    fast: Option<&FastOptions>,
    cluster: ClusterId,
    slices: usize,
    existing: Existing,
) -> Result<Prepared, Error> {
    match fast {
        Some(fast) => Pairing::new(path, fast, (cluster, None), slices, existing)?.prepare(),
        None => disks::prepare(path, cluster, None, slices, existing),
    }
}

/// A disk that is to be prepared behind an SSD.
pub struct Pairing<'a> {
    path: &'a Path,
    fast: &'a FastOptions,
    existing: Existing,
    plan: DiskPlan,
    /// Disks whose shares are free again.
    freed: Vec<DiskUuid>,
    /// It is prepared like that already.
    already: Option<DiskSuper>,
    /// A file that is still to be made has none.
    _lock: Option<Arc<DiskFile>>,
}

impl<'a> Pairing<'a> {
    /// Locks the disk and looks at it. Nothing is written.
    pub fn new(
        path: &'a Path,
        fast: &'a FastOptions,
        (cluster, node): (ClusterId, Option<NodeId>),
        slices: usize,
        existing: Existing,
    ) -> Result<Self, Error> {
        let table = usable_table(&fast.ssd, existing)?;
        if crate::config::is_same_path(path, &fast.ssd) {
            return Err(problem(path, DiskProblem::OwnSsd));
        }
        let lock = disks::lock(path)?;
        let blank = Self::of_blank(path, lock.info().size_bytes, fast, (cluster, node), slices, existing)?;
        let found = disks::read_super(&lock);
        let mut this = Self { _lock: Some(lock), ..blank };
        let (found, is_kept) = match found {
            Ok(found) => (found, existing == Existing::Keep),
            Err(Error::Disk { problem: DiskProblem::Blank, .. }) => return Ok(this),
            Err(error) => return if existing == Existing::Keep { Err(error) } else { Ok(this) },
        };
        let fits = found.fast.as_ref().zip(table).map(|(own, table)| table.serves(own));
        let is_as_asked =
            |own: &Fast| fast.size.is_none_or(|size| size.0.abs_diff(own.share.len) >> 20 < slices as u64);
        match (fits, &found.fast) {
            _ if is_kept && found.cluster != cluster => {
                return Err(problem(path, DiskProblem::OtherCluster { found: found.cluster, ours: cluster }));
            }
            (Some(Ok(())), Some(own)) if is_kept && found.slices.len() == slices && is_as_asked(own) => {
                this.already = Some(found);
            }
            // A run was cut short before the table.
            (Some(Err(PairError::NoShare)), _) if is_unused(path, &found) => {}
            (Some(Err(why)), _) if is_kept => {
                return Err(problem(path, DiskProblem::Pair { ssd: fast.ssd.clone(), why }));
            }
            _ if is_kept => {
                let (disk, slices) = (found.disk, found.slices.len());
                return Err(problem(path, DiskProblem::Prepared { disk, cluster, slices }));
            }
            // While a node has the SSD this may be a copy, of a disk that serves.
            (Some(Ok(())), _) if DiskFile::open(&fast.ssd).is_ok() => this.freed.push(found.disk),
            _ => {}
        }
        Ok(this)
    }

    /// The same of a blank disk of this size, which need not exist yet. It can only be checked.
    pub(crate) fn of_blank(
        path: &'a Path,
        bytes: u64,
        fast: &'a FastOptions,
        (cluster, node): (ClusterId, Option<NodeId>),
        slices: usize,
        existing: Existing,
    ) -> Result<Self, Error> {
        let (plan, _) = disks::plan(path, bytes, cluster, node, slices)?;
        Ok(Self { path, fast, existing, plan, freed: Vec::new(), already: None, _lock: None })
    }

    /// The identity that it has, or gets.
    pub fn disk(&self) -> DiskUuid {
        self.already.as_ref().map_or(self.plan.disk, |found| found.disk)
    }

    /// The shares of these disks may be used again, and no others.
    pub(crate) fn reuse(&mut self, disks: Vec<DiskUuid>) {
        self.freed = disks;
    }

    /// The SSD's table; for an SSD that is new to the cluster an empty one, with the lock under which that may be written.
    fn table(&self) -> Result<(SsdSuper, Option<Arc<DiskFile>>), Error> {
        let (ssd, cluster) = (&self.fast.ssd, self.plan.cluster);
        if let Some(table) = table(ssd).ok().flatten().filter(|table| table.cluster == cluster) {
            return Ok((table, None));
        }
        let lock = disks::lock(ssd)?;
        let holds = match disks::read_super(&lock) {
            Ok(found) => Some(format!("it is Drystone disk {} of cluster {}", found.disk, found.cluster)),
            Err(_) if has_shares_without_table(ssd, cluster) => Some(
                "it has shares of this cluster, and has lost their table. `drystone disk check DISK --repair --fast SSD` restores that"
                    .to_owned(),
            ),
            Err(error) => disks::other_contents(error)?,
        };
        match holds.filter(|_| self.existing == Existing::Keep) {
            Some(holds) => Err(problem(ssd, DiskProblem::SsdOccupied(holds))),
            None => {
                Ok((SsdSuper::new(cluster, DiskUuid(new_identifier()?), lock.info().size_bytes), Some(lock)))
            }
        }
    }

    fn lay_out(&self, table: &mut SsdSuper) -> Result<PairWrites, Error> {
        let DiskPlan { disk_bytes, ref slices, .. } = self.plan;
        let bytes =
            self.fast.size.map_or(share_bytes(disk_bytes, slices.len(), self.fast.shards), |size| size.0);
        for disk in &self.freed {
            table.take_back(*disk);
        }
        self.plan.pair(table, bytes, &absolute(&self.fast.ssd)?.to_string_lossy()).map_err(
            |error| match error {
                PrepareError::SsdFull { .. } => problem(&self.fast.ssd, DiskProblem::SsdFull(error)),
                _ => problem(&self.fast.ssd, DiskProblem::Layout(error.to_string())),
            },
        )
    }

    /// Whether it can be done, and with which share. `table` has what the disks before this one will take.
    pub fn check(&self, table: &mut Option<SsdSuper>) -> Result<ByteSize, Error> {
        let superblock = match (&self.already, table) {
            (Some(found), _) => found.clone(),
            (None, Some(table)) => self.lay_out(table)?.superblock,
            (None, table) => self.lay_out(table.insert(self.table()?.0))?.superblock,
        };
        Ok(ByteSize(superblock.fast.map_or(0, |fast| fast.share.len)))
    }

    /// Does it, unless it was done.
    pub fn prepare(self) -> Result<Prepared, Error> {
        if let Some(found) = self.already {
            return Ok(Prepared::Already(found));
        }
        let (ssd, (found, is_new)) = (&self.fast.ssd, self.table()?);
        self.lay_out(&mut found.clone())?;
        let (of_ssd, of_disk) = (|error| problem(ssd, error), |error| problem(self.path, error));
        let open = |path| open_as(path, OpenOptions::new().read(true).write(true));
        let (front, back) = (open(ssd)?, open(self.path)?);
        if is_new.is_some() {
            disks::clear(ssd, &front, found.ssd_bytes).map_err(of_ssd)?;
            write(&front, &DiskSuper::offsets().map(|at| (at, found.encode()))).map_err(of_ssd)?;
        }
        // This lock ends when the process closes any handle of the SSD: none is opened from here on.
        let lock = || fcntl_lock(&front, FlockOperation::NonBlockingLockExclusive);
        wait_for(WAIT_LIMIT, LOOK_PAUSE, |is_late| Some(lock()).filter(|locked| is_late || locked.is_ok()))
            .map_err(|error| of_ssd(error.into()))?;
        let [first, second] = disks::twins::superblocks(&front).map_err(of_ssd)?;
        let mut table = SsdSuper::choose(&first, &second, found.ssd_bytes)
            .map_err(|error| problem(ssd, DiskProblem::Table(error)))?;
        let first_is_good = SsdSuper::decode(&first, found.ssd_bytes).as_ref() == Ok(&table);
        let PairWrites { superblock, ssd: mut slices, disk } = self.lay_out(&mut table)?;
        let mut copies = slices.split_off(slices.len().saturating_sub(2));
        // The only good copy is overwritten last.
        copies.sort_by_key(|(at, _)| (*at == 0) == first_is_good);

        disks::clear(self.path, &back, self.plan.disk_bytes).map_err(of_disk)?;
        // The rest of the SSD may be serving other disks.
        if let Some(Fast { share, .. }) = &superblock.fast {
            disks::discard(ssd, &front, share.offset..share.offset + share.len);
        }

        write(&front, &slices).map_err(of_ssd)?;
        write(&back, &disk).map_err(of_disk)?;
        write(&front, &copies).map_err(of_ssd)?;
        Ok(Prepared::Fresh(superblock))
    }
}

/// The last two writes are made when all before them are durable.
pub(crate) fn write(file: &File, writes: &[(u64, Vec<u8>)]) -> std::io::Result<()> {
    for (index, (at, bytes)) in writes.iter().enumerate() {
        if index + 2 >= writes.len() {
            file.sync_all()?;
        }
        file.write_all_at(bytes, *at)?;
    }
    file.sync_all()
}
