//! Reads the health of a disk's NVMe drives for the control core. They may lie beneath a mapping, or be the SSD in front.

use crate::disks::OwnDisk;
use crate::mapper::Block;
use engine::{MeshMessage, ToControl};
use placement::NvmeHealth;
use reactor::backend::Poster;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use support_os::nvme::SmartLog;
use support_os::process::spawn_or_log;

/// Some drives pause their I/O while they compile the log.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

/// Polls in a thread of its own, because a drive may hang. It ends with the disk, or if the node may not read the log.
#[allow(clippy::disallowed_methods, reason = "the process around the cores, outside the seam")]
pub fn watch(own: &OwnDisk, control: Poster) {
    let files = std::iter::once(&own.file).chain(&own.ssd).filter(|file| file.device().is_some());
    let blocks: Vec<Block> = files.filter_map(|file| Block::at(file.path())).collect();

    // The names are looked up each time: that of a pulled drive may go to another.
    let devices = move || -> Vec<PathBuf> { blocks.iter().flat_map(Block::nvme_devices).collect() };
    if devices().is_empty() {
        return;
    }

    let disk = own.superblock.disk;
    let file = Arc::downgrade(&own.file);
    spawn_or_log("drive-health", move || {
        let mut has_warned = false;
        while file.strong_count() > 0 {
            match read_worst(&devices()) {
                // A full ring loses the message, and the next poll repeats it.
                Ok(health) => drop(control.post(ToControl::DriveHealth { disk, health }.into_mesh())),
                Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                    return tracing::info!(%disk, "without CAP_SYS_ADMIN the health of an NVMe drive cannot be read");
                }
                // The last report stays, as a drive that stops answering has not recovered.
                Err(error) => {
                    if !has_warned {
                        tracing::warn!(%disk, %error, "the health of an NVMe drive cannot be read");
                    }
                    has_warned = true;
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    });
}

/// A warning counts more than wear. It fails only if no drive answers.
fn read_worst(devices: &[PathBuf]) -> io::Result<NvmeHealth> {
    let severity = |result: &io::Result<NvmeHealth>| {
        result.as_ref().ok().map(|health| (health.critical_warning != 0, health.wear_percent))
    };
    let worst = devices.iter().map(|device| read(device)).max_by_key(severity);
    worst.unwrap_or_else(|| Err(ErrorKind::NotFound.into()))
}

fn read(device: &Path) -> io::Result<NvmeHealth> {
    let log = SmartLog::read(device)?;
    Ok(NvmeHealth {
        device: device.display().to_string(),
        wear_percent: log.percentage_used,
        spare_percent: log.available_spare,
        spare_threshold_percent: log.spare_threshold,
        critical_warning: log.critical_warning,
    })
}
