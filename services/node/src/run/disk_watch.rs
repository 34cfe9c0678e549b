//! What happens to a disk behind the node's back, for the control core. A file that somebody deletes keeps working and is lost
//! with the process, so its copies have to be made elsewhere before that. The same holds behind an SSD whose table is wiped. A disk
//! that is made larger has space that nobody uses, and one that is cut short has failed. So has one whose SSD is cut short or pulled.

use crate::disks::OwnDisk;
use crate::disks::pairs::Watched;
use crate::mapper::Block;
use admin_cluster::disk_status::unused_bytes;
use engine::{MeshMessage, ToControl};
use placement::DiskFailure;
use reactor::DiskError;
use reactor::backend::{DiskFile, Poster};
use std::sync::Arc;
use std::time::Duration;
use support_os::process::spawn_or_log;

/// Pause between two polls.
const LOOK_PAUSE: Duration = Duration::from_secs(1);

/// Watches a disk in a thread of its own, because a file system may hang.
#[allow(clippy::disallowed_methods, reason = "the process around the cores, outside the seam")]
pub fn watch(own: &OwnDisk, control: Poster) {
    super::drive_health::watch(own, control.clone());

    let (disk, prepared_bytes) = (own.superblock.disk, own.superblock.disk_bytes);
    let (path, file) = (own.file.path().display().to_string(), Arc::downgrade(&own.file));
    let (ssd, mut told) = (own.ssd.as_ref().map(Arc::downgrade).unwrap_or_default(), 0);
    let ssd_uuid = own.superblock.fast.as_ref().map(|fast| fast.ssd);
    let needed_bytes = prepared_bytes.min(own.file.info().size_bytes);
    let share_end = own.superblock.fast.as_ref().map_or(0, |fast| fast.share.offset + fast.share.len);
    // A partition keeps its size when its drive is pulled, but not its entry in sysfs.
    let ssd_entry = own.ssd.as_ref().and_then(|ssd| Block::at(ssd.path())).filter(|entry| entry.0.exists());
    let look = move || {
        let table = ssd.upgrade().zip(ssd_uuid).and_then(|(ssd, uuid)| Watched::open(&ssd, uuid));
        let mut was_wiped = false;
        let mut is_cut_reported = false;
        while let Some(file) = file.upgrade() {
            let is_gone = |file: &DiskFile| file.device().is_none() && file.is_deleted();
            // One look may have met a command that writes the table.
            let is_wiped = table.as_ref().is_some_and(Watched::is_wiped);
            let of_ssd = |what| DiskFailure::Ssd.with_text(format!("the SSD in front of it {what}"));
            let cause = if is_gone(&file) {
                Some("its file was deleted".into())
            } else if ssd.upgrade().is_some_and(|ssd| is_gone(&ssd)) {
                Some(of_ssd("was deleted"))
            } else if is_wiped && was_wiped {
                Some(of_ssd("has lost its table of shares"))
            } else {
                None
            };
            was_wiped = is_wiped;
            if let Some(why) = cause
                && control.post(ToControl::DiskFailing { disk, why: why.clone() }.into_mesh()).is_ok()
            {
                return tracing::error!(path, "what a disk holds is lost when this process ends: {why}");
            }

            let current_bytes = file.current_bytes();
            let is_ssd_pulled = ssd_entry.as_ref().is_some_and(|entry| !entry.0.exists());
            let is_ssd_cut =
                ssd.upgrade().is_some_and(|ssd| ssd.current_bytes().is_ok_and(|bytes| bytes < share_end));
            let cut = if current_bytes.iter().any(|bytes| *bytes < needed_bytes) {
                Some(DiskError::Truncated.to_string().into())
            } else if is_ssd_pulled || is_ssd_cut {
                Some(of_ssd("is gone, or has been cut short"))
            } else {
                None
            };
            if !is_cut_reported && let Some(why) = cut {
                is_cut_reported = control.post(ToControl::DiskTruncated { disk, why }.into_mesh()).is_ok();
            }

            let unused_bytes = current_bytes.map_or(told, |bytes| unused_bytes(prepared_bytes, bytes));
            if unused_bytes != told
                && control.post(ToControl::DiskGrown { disk, unused_bytes }.into_mesh()).is_ok()
            {
                told = unused_bytes;
            }
            drop(file);
            std::thread::sleep(LOOK_PAUSE);
        }
    };
    spawn_or_log("watch-disk", look);
}
