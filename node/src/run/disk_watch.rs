//! What happens to a disk behind the node's back, for the control core. A file that somebody deletes keeps working and is lost
//! with the process, so its copies have to be made elsewhere before that. A disk that is made larger has space that nobody uses.

use crate::disks::OwnDisk;
use admin::disk_status::unused_bytes;
use admin::system::process::beside;
use engine::CoreMsg;
use reactor::backend::{DiskFile, Poster};
use std::sync::Arc;
use std::time::Duration;

/// Pause between two polls.
const LOOK_PAUSE: Duration = Duration::from_secs(1);

/// Watches a disk in a thread of its own, because a file system may hang.
#[allow(clippy::disallowed_methods, reason = "the process around the cores, outside the seam")]
pub fn watch(own: &OwnDisk, control: Poster) {
    let (disk, prepared_bytes) = (own.superblock.disk, own.superblock.disk_bytes);
    let (path, file) = (own.file.path().display().to_string(), Arc::downgrade(&own.file));
    let (ssd, mut told) = (own.ssd.as_ref().map(Arc::downgrade).unwrap_or_default(), 0);
    let look = move || {
        while let Some(file) = file.upgrade() {
            let is_gone = |file: &DiskFile| file.device().is_none() && file.is_deleted();
            let deleted =
                [Some(file.clone()), ssd.upgrade()].into_iter().flatten().find(|file| is_gone(file));
            if let Some(deleted) = deleted
                && control.post(CoreMsg::DiskDeleted { disk }.into_mesh()).is_ok()
            {
                return tracing::error!(
                    path,
                    file = %deleted.path().display(),
                    "a disk's file was deleted: what it holds is lost when this process ends"
                );
            }
            let unused_bytes = file.current_bytes().map_or(told, |bytes| unused_bytes(prepared_bytes, bytes));
            if unused_bytes != told
                && control.post(CoreMsg::DiskGrown { disk, unused_bytes }.into_mesh()).is_ok()
            {
                told = unused_bytes;
            }
            drop(file);
            std::thread::sleep(LOOK_PAUSE);
        }
    };
    beside("watch-disk", look);
}
