//! The file a day that a node keeps of the metadata in its directory.

use super::Backup;
use crate::Error;
use admin_cluster::error::at;
use engine_control::restored::Journal;
use std::path::{Path, PathBuf};
use support_os::paths::write_durably;

/// Age of the newest file when the next one is due.
const EVERY_MS: u64 = 24 * 3600 * 1000;

/// Where a node with this directory keeps its daily copies.
pub fn kept_in(data_dir: &Path) -> PathBuf {
    data_dir.join("backups")
}

/// The journal is unpacked only if a file is due.
pub(super) fn keep_daily(dir: &Path, journal: &Journal) {
    if has_recent(&files(dir), journal.state.at_ms) {
        return;
    }

    let Some(backup) = journal.unpack(|_| true) else { return };
    match keep_file(dir, &backup) {
        Ok(Some(path)) => {
            tracing::info!(path = %path.display(), revision = %backup.revision, "today's copy of the metadata");
        }
        Ok(None) => {}
        Err(error) => tracing::error!(%error, "no copy of the metadata could be kept"),
    }
}

/// The files kept, the oldest first: their names say when each was made.
pub(super) fn files(dir: &Path) -> Vec<(u64, PathBuf)> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let made = |path: &Path| {
        path.file_name()?.to_str()?.strip_prefix("metadata-")?.strip_suffix(".json")?.parse().ok()
    };
    let mut files: Vec<(u64, PathBuf)> = entries.filter_map(|path| Some((made(&path)?, path))).collect();
    files.sort();
    files
}

/// A date in the future is that of a wrong clock.
fn has_recent(known: &[(u64, PathBuf)], now_ms: u64) -> bool {
    known.iter().any(|(made, _)| *made <= now_ms && now_ms - made < EVERY_MS)
}

/// Writes today's file, if there is none yet, and removes the oldest beyond the bound.
fn keep_file(dir: &Path, backup: &Backup) -> Result<Option<PathBuf>, Error> {
    let failed = at("keep a copy in", dir);
    let known = files(dir);
    if has_recent(&known, backup.at_ms) {
        return Ok(None);
    }
    std::fs::create_dir_all(dir).map_err(failed)?;
    let path = dir.join(format!("metadata-{}.json", backup.at_ms));
    write_private(&path, &backup.encode())?;
    for old in super::rotation::surplus(known, backup) {
        std::fs::remove_file(&old).map_err(failed)?;
        tracing::info!(target: engine_control::expiry::LOG, "removed {}: newer copies replace it", old.display());
    }
    Ok(Some(path))
}

/// Writes a file that only its owner can read, so that it is there whole or not at all.
pub fn write_private(path: &Path, text: &str) -> Result<(), Error> {
    Ok(write_durably(path, text.as_bytes(), 0o600, |_| Ok(())).map_err(at("write", path))?)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::metadata_backup::rotation::FILES_KEPT;
    use consensus::Group;
    use std::os::unix::fs::PermissionsExt;
    use wire::{ClusterId, GroupId, Revision};

    pub fn sample() -> Backup {
        let keys = [
            ("/cluster", r#"{"created_ms":5,"id":"00000000000000000000000000000007"}"#),
            ("/group", r#"{"identity":"0000000000000000000000000000001f","succeeds":[]}"#),
            ("/notes/a", r#""two\nlines""#),
        ];
        Backup {
            cluster: ClusterId(7),
            group: Some(Group::new(GroupId(0x1f))),
            revision: Revision(44),
            at_ms: 1_766_318_121_000,
            left_out: 0,
            keys: keys.into_iter().map(|(key, value)| (key.into(), value.into())).collect(),
        }
    }

    #[test]
    fn there_is_one_file_a_day_and_two_weeks_of_them() {
        let dir = tempfile::tempdir().unwrap();
        let kept = kept_in(dir.path());
        let at = |hours: u64| Backup { at_ms: hours * 3_600_000, ..sample() };
        let first = keep_file(&kept, &at(1_000)).unwrap().unwrap();
        assert_eq!(first.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(Backup::decode(&std::fs::read_to_string(&first).unwrap()), Ok(at(1_000)));
        assert_eq!(keep_file(&kept, &at(1_023)).unwrap(), None);
        for day in 1..=FILES_KEPT as u64 {
            assert!(keep_file(&kept, &at(1_000 + 24 * day)).unwrap().is_some());
        }
        let names = files(&kept);
        assert_eq!((names.len(), names[0].0), (FILES_KEPT, 1_024 * 3_600_000));
    }
}
