//! Images, files and objects are read straight from disks, without a cluster.
//!
//! The crate `engine_rescue` reads an image from what `disks` opens. `volumes` reads the names in it through `devices`, and has
//! `tree` write each file's `data` into the `target`, with a `manifest`.

mod data;
mod devices;
mod disks;
mod manifest;
mod target;
mod tree;
mod volumes;

pub use tree::TreeOutcome;
pub use volumes::extract;

use crate::Error;
use disks::{LockedDisks, refused};
use engine_rescue::{Entry, Outcome};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The images on these disks, and notes on the disks. The SSDs in front of them are among the paths.
pub fn list(paths: &[PathBuf]) -> Result<(Vec<Entry>, Vec<String>), Error> {
    let disks = LockedDisks::open(paths)?;
    engine_rescue::list(&disks.all(), &disks.records).map_err(refused)
}

/// Writes an image or a snapshot to a new file, which is removed if that fails. What is lost of it is not a failure.
pub fn export(paths: &[PathBuf], image: &str, to: &Path) -> Result<Outcome, Error> {
    let failed = |source| Error::io(format!("write {}", to.display()), source);
    let disks = LockedDisks::open(paths)?;

    // Never over anything: it may be one of the disks.
    let file = support_os::paths::create_private(to).map_err(failed)?;
    let finish = |size_bytes| file.set_len(size_bytes).and_then(|()| file.sync_all()).map_err(failed);
    let write = |offset, bytes: &[u8]| file.write_all_at(bytes, offset);
    let outcome = match engine_rescue::export(&disks.all(), &disks.records, image, write) {
        Ok(outcome) => finish(outcome.size_bytes).map(|()| outcome),
        Err(engine_rescue::Error::Write(source)) => Err(failed(source)),
        Err(error) => Err(refused(error)),
    };
    outcome.inspect_err(|_| drop(std::fs::remove_file(to)))
}
