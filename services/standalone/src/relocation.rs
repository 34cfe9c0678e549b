//! A cluster's directory that was moved or copied. A copy must never open a device of the original: each would overwrite what the
//! other's metadata counts on.

use crate::directory::Directory;
use admin_cluster::standalone::LOCK_FILE;
use admin_cluster::words::shell_word;
use node::Error;
use node::config::{ConfigFile, NodeConfig, edit, is_same_path};
use node::disks::pairs::{self, Search};
use std::path::{Path, PathBuf};
use support_os::paths::directory_of;

/// Corrects the absolute paths in `node.toml`, unless the directory is a copy that shares a device with its original.
pub fn follow(directory: &Directory, config: &NodeConfig) -> Result<(), Error> {
    let data_dir = directory.data_dir();
    let old_root = directory_of(&config.data_dir);
    let was_cluster_root = old_root != directory.path && old_root.join(LOCK_FILE).exists();
    if config.data_dir == data_dir || !(was_cluster_root || data_dir.exists()) {
        return Ok(());
    }

    let relocate = |disk: &PathBuf| match disk.strip_prefix(old_root) {
        Ok(relative) => directory.path.join(relative),
        Err(_) => disk.clone(),
    };
    let disks: Vec<PathBuf> = config.disks.iter().map(relocate).collect();
    check_independent(directory, old_root, &disks)?;

    edit::change(&directory.config_file(), |document| {
        document.set("node", "data_dir", data_dir.display().to_string());
        for (old, new) in config.disks.iter().zip(&disks).filter(|(old, new)| old != new) {
            // One call would keep the old name if a symbolic link still leads from there to the same file.
            document.swap_disk(Some(old), None);
            document.swap_disk(None, Some(new));
        }
        Ok(())
    })
}

fn check_independent(directory: &Directory, old_root: &Path, disks: &[PathBuf]) -> Result<(), Error> {
    // A move leaves nothing behind, or a symbolic link.
    let original_file = old_root.join("node.toml");
    if is_same_path(old_root, &directory.path) || original_file.try_exists().is_ok_and(|exists| !exists) {
        return Ok(());
    }

    // If the original's configuration cannot be read, any device outside this directory may be its own.
    let original =
        ConfigFile::read(&original_file).and_then(ConfigFile::resolve).map(|config| devices(&config.disks));
    let is_shared = |device: &PathBuf| match &original {
        Ok(theirs) => theirs.iter().any(|other| is_same_path(other, device)),
        Err(_) => !device.canonicalize().is_ok_and(|real| real.starts_with(&directory.path)),
    };
    let Some(shared) = devices(disks).into_iter().find(is_shared) else { return Ok(()) };

    let original = shell_word(old_root);
    let remedy = if disks.contains(&shared) {
        format!(
            "copy that disk too, and name its copy under `disks` in {}",
            shell_word(&directory.config_file())
        )
    } else {
        "copy that SSD too, under the same name into the directory of the disks' copies".to_owned()
    };
    let why = format!(
        "it is a copy of {original}, and both use {}, so it would destroy the original's data. To run both, {remedy}. \
         If the copy is to replace the original, rename {original} and never start it again",
        shell_word(&shared)
    );
    Err(Error::refused(format!("start in {}", shell_word(&directory.path)), why))
}

/// The disks, and the SSDs that a node would find in front of them. It opens none for a disk that it cannot read.
fn devices(disks: &[PathBuf]) -> Vec<PathBuf> {
    let ssd_of = |disk: &PathBuf| {
        let fast = node::disks::peek(disk).ok()?.fast?;
        pairs::find(disk, &fast, &[], Search::Everywhere).ok()
    };
    disks.iter().cloned().chain(disks.iter().filter_map(ssd_of)).collect()
}
