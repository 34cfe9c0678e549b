//! Files that hold a secret.

use crate::words::shell_word;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

const OTHERS_READ: u32 = 0o004;
const OTHERS_SEARCH: u32 = 0o001;

/// A warning, if every user of this host can reach and read the file.
pub fn exposure_warning(path: &Path) -> Option<String> {
    let allows =
        |path: &Path, bit: u32| path.metadata().is_ok_and(|found| found.permissions().mode() & bit != 0);

    let file = path.canonicalize().ok().filter(|file| file.is_file())?;
    let is_reachable = file.ancestors().skip(1).all(|directory| allows(directory, OTHERS_SEARCH));
    if !is_reachable || !allows(&file, OTHERS_READ) {
        return None;
    }

    let word = shell_word(path);
    Some(format!("every user of this host can read the secret in {word}: `chmod o-r {word}` ends that"))
}
