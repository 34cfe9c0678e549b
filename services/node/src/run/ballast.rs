//! Keeps space set aside beside sparse files: disks, and the metadata region. `reactor`'s `ballast` says what it is for.

use crate::disks::OwnDisk;
use reactor::backend::DiskFile;
use std::sync::Arc;
use std::time::Duration;
use support_os::process::spawn_or_log;

/// How soon a disk learns that there is room again.
const REFILL_PAUSE: Duration = Duration::from_secs(1);
/// For the writes that a disk has accepted when its file system fills up: this much, or this part of a small disk.
const ACCEPTED_BYTES_MAX: u64 = 32 << 20;
const ACCEPTED_DIVISOR: u64 = 16;
/// For some thousand transactions. Leases and statistics need none of it.
const REGION_BYTES: u64 = 16 << 20;

pub(super) fn keep_for_disk(own: &OwnDisk) {
    let slices = own.superblock.slices.iter();
    let working_bytes: u64 = slices.map(|slice| engine_store::working_bytes(slice.geometry().len)).sum();
    let accepted_bytes = ACCEPTED_BYTES_MAX.min(own.superblock.disk_bytes / ACCEPTED_DIVISOR);
    keep(&own.file, working_bytes + accepted_bytes);
}

pub(super) fn keep_for_region(region: &Arc<DiskFile>) {
    keep(region, REGION_BYTES);
}

/// Returns when the file has its ballast, so it is called before the first write. Refilling has a thread of its own, because a file
/// system may hang.
#[allow(clippy::disallowed_methods, reason = "the process around the cores, outside the seam")]
fn keep(file: &Arc<DiskFile>, bytes: u64) {
    if file.device().is_some() {
        return;
    }

    let mut has_warned = false;
    let mut refill = move |file: Arc<DiskFile>| {
        if let Err(error) = file.refill_ballast(bytes)
            && !std::mem::replace(&mut has_warned, true)
        {
            let path = file.path().display();
            tracing::warn!(%path, %error, "no space can be set aside beside this sparse file: keep some free");
        }
    };
    refill(file.clone());

    let file = Arc::downgrade(file);
    spawn_or_log("ballast", move || {
        loop {
            std::thread::sleep(REFILL_PAUSE);
            let Some(file) = file.upgrade() else { return };
            refill(file);
        }
    });
}
