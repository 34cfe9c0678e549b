//! The rescue of a file system or store into a directory: its names are checked, repaired if need be, and walked.

use super::data::Data;
use super::devices::{Scratch, Source};
use super::disks::{LockedDisks, refused};
use super::target::{Location, OWN_DIRECTORY, Target};
use super::tree::{MANIFEST, TreeOutcome, TreeWriter};
use crate::Error;
use engine_rescue::OpenImage;
use placement::files::{DATA_AT, Kind, VOLUME_BYTES};
use placement::losses::LEDGER_AT;
use rustix::time::{ClockId, clock_gettime};
use s3_crypto::{KeyRing, MasterKeys};
use s3_protocol::KeySelection;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use volume::extract::{ExtractError, Extractor};
use volume::lost::Losses;
use volume::repair::{Options, Report};
use volume::{Database, Device, WallTime};

/// Writes the files or objects of a volume, or of its snapshot, into an empty directory. What is lost of them is not a failure.
pub fn extract(
    paths: &[PathBuf],
    name: &str,
    to: &Path,
    master_key: Option<&Path>,
) -> Result<TreeOutcome, Error> {
    let master_keys = master_key.map(MasterKeys::read).transpose();
    let master_keys = master_keys
        .map_err(|why| Error::refused("load the master key", why.to_string()))?
        .unwrap_or_default();

    let failed = |source| Error::io(format!("write {}", to.display()), source);
    let target = Target::open(to).map_err(failed)?;

    let disks = LockedDisks::open(paths)?;
    let image = OpenImage::open(&disks.all(), &disks.records, name, VOLUME_BYTES).map_err(refused)?;
    let outcome = TreeOutcome {
        notes: image.notes().map_err(refused)?,
        manifest: to.join(OWN_DIRECTORY).join(MANIFEST),
        ..TreeOutcome::default()
    };

    let source = Source::new(disks, image).map_err(refused)?;
    let Some(kind) = Kind::of(name).or_else(|| kind_in_header(&source)) else {
        let why = format!("it is a directory, but {name} is not a file system or store: name a new file");
        return Err(failed(io::Error::new(io::ErrorKind::AlreadyExists, why)));
    };

    write_tree(kind, &source, target, master_keys, outcome).map_err(|error| match error {
        ExtractError::Sink(source) => failed(source),
        ExtractError::Volume(volume::Error::Repairing) => Error::refused(
            format!("rescue {name}"),
            "its repair was cut off: rescue the snapshot that the repair took, which is listed without --image",
        ),
        ExtractError::Volume(error) => Error::refused(format!("rescue {name}"), error.to_string()),
    })
}

fn extractor(kind: Kind) -> Extractor {
    match kind {
        Kind::FileSystem => files::EXTRACTOR,
        Kind::Store => s3::EXTRACTOR,
    }
}

/// For an image that goes by its number.
fn kind_in_header(source: &Source) -> Option<Kind> {
    let header = source.read(&(0..wire::BLOCK_BYTES as u64)).ok()?.bytes;
    Kind::ALL.iter().copied().find(|kind| extractor(*kind).recognizes(&header))
}

fn write_tree(
    kind: Kind,
    source: &Rc<Source>,
    target: Target,
    master_keys: MasterKeys,
    mut outcome: TreeOutcome,
) -> Result<TreeOutcome, ExtractError> {
    outcome.repaired = !has_sound_names(kind, source)?;
    target.claim()?;
    let names =
        if outcome.repaired { repair(kind, source, &target, &mut outcome.notes)? } else { source.device() };

    let Extractor { contents, walk } = extractor(kind);
    let db = Database::open_snapshot(names, contents)?;
    let store_keys = match kind {
        Kind::FileSystem => Vec::new(),
        Kind::Store => s3::read_store_keys(&db, KeySelection::All)?,
    };
    if let Some(needed) = store_keys.last()
        && master_keys.find(needed.master).is_err()
    {
        outcome.notes.push(format!(
            "encrypted objects need --master-key with the file that has key {}",
            needed.master
        ));
    }

    let data = Data { source, losses: Losses::load(&db)?, keys: KeyRing { given: master_keys, store_keys } };
    let mut writer = TreeWriter::new(target, data, outcome)?;
    walk(&db, &mut writer)?;
    Ok(writer.finish()?)
}

/// Pages that can all be read may still disagree, if some come from a disk that was out of sync.
fn has_sound_names(kind: Kind, source: &Rc<Source>) -> volume::Result<bool> {
    Ok(match kind {
        Kind::FileSystem => {
            files::survey(source.device(), &|_| {})?.is_empty()
                && files::check(source.device())?.problems.is_empty()
        }
        Kind::Store => {
            s3::survey(source.device(), &|_| {})?.is_empty()
                && s3::check(source.device())?.problems.is_empty()
        }
    })
}

/// Rebuilds the names in a file of the target that has no name, and returns that as a device.
fn repair(
    kind: Kind,
    source: &Rc<Source>,
    target: &Target,
    notes: &mut Vec<String>,
) -> Result<Box<dyn Device>, ExtractError> {
    let location = Location::own("names");
    let scratch = Scratch::new(target.create_file(&location)?);
    target.remove(&location)?;

    let written = source.image.borrow().written(DATA_AT..LEDGER_AT).map_err(io::Error::other)?;
    let now = WallTime::new(clock_gettime(ClockId::Realtime).tv_sec, 0);
    let options = Options { stored: &|| Ok(volume::merged(written.clone())), ..Options::new(now) };
    let report = match kind {
        Kind::FileSystem => files::repair(source.device(), scratch.device(), options),
        Kind::Store => s3::repair(source.device(), scratch.device(), options),
    };
    if let Some(error) = scratch.failure.take() {
        return Err(error.into());
    }

    // The report's own notes are about a volume that goes back into service.
    let Report { damage, nameless, restricted, dropped, .. } = report?;
    notes.push(format!(
        "the names were rebuilt without {} lost page(s): {nameless} have lost their names, {restricted} their permissions, and at least {dropped} are gone",
        damage.lost_pages
    ));
    if damage.has_lost_commits {
        notes.push("a part of the log is lost, so the last changes may be missing".to_owned());
    }
    Ok(scratch.device())
}
