//! Disks that are files go on working when somebody deletes them, and are lost with the process. The control core hears of it, so
//! that their copies are made elsewhere before that.

use engine::CoreMsg;
use reactor::backend::{DiskFile, Poster};
use std::sync::Arc;
use std::time::Duration;
use wire::DiskUuid;

/// Pause between two looks.
const LOOK_PAUSE: Duration = Duration::from_secs(1);

/// Watches a disk, if it is a file, in a thread of its own, because a file system may hang.
#[allow(clippy::disallowed_methods, reason = "the process around the cores, outside the seam")]
pub fn watch(disk: DiskUuid, file: &Arc<DiskFile>, control: Poster) {
    if file.device().is_some() {
        return;
    }
    let (path, file) = (file.path().display().to_string(), Arc::downgrade(file));
    let look = move || loop {
        std::thread::sleep(LOOK_PAUSE);
        let Some(file) = file.upgrade() else { return };
        if file.is_deleted() && control.post(CoreMsg::DiskDeleted { disk }.into_mesh()).is_ok() {
            return tracing::error!(
                path,
                "a disk's file was deleted: what it holds is lost when this process ends"
            );
        }
    };
    if let Err(error) = std::thread::Builder::new().name("watch-disk".into()).spawn(look) {
        tracing::error!(%error, "no thread to watch a disk's file");
    }
}
