//! The words that hints are made of, and the generated names of snapshots.

use std::path::Path;

/// The line that starts `drystone serve` on a host with the package.
pub const START_SERVE: &str = "systemctl enable --now drystone-serve";

/// Quotes a path for a shell.
pub fn shell_word(path: &Path) -> String {
    meta::txn::quoted(&path.to_string_lossy())
}

/// Returns the first free name of `send-20310405-060000`, `send-20310405-060000-2` and so on.
pub fn dated_name(prefix: &str, ms: u64, is_taken: impl Fn(&str) -> bool) -> String {
    let digits = meta::date::date(ms).replace(['-', ':'], "");
    let timestamp = digits.trim_end_matches(" UTC").replace(' ', "-");

    let mut name = format!("{prefix}-{timestamp}");
    let mut suffix = 1;
    while is_taken(&name) {
        suffix += 1;
        name = format!("{prefix}-{timestamp}-{suffix}");
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_in_a_hint_can_be_pasted() {
        for (path, word) in [
            ("/dev/disk/by-id/wwn-0x5", "/dev/disk/by-id/wwn-0x5"),
            ("/srv/Größe", "/srv/Größe"),
            ("/srv/my disk", "'/srv/my disk'"),
            ("/srv/it's", r"'/srv/it'\''s'"),
            ("/srv/$(x)", "'/srv/$(x)'"),
        ] {
            assert_eq!(shell_word(Path::new(path)), word);
        }
    }
}
