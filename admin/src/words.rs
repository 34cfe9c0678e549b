//! Names and paths as messages have them.

use std::path::Path;

/// A path as a shell wants it.
pub fn shell_word(path: &Path) -> String {
    meta::txn::quoted(&path.to_string_lossy())
}

/// The first of `send-20310405-060000`, `send-20310405-060000-2` and so on that is free.
pub fn dated_name(prefix: &str, ms: u64, is_taken: impl Fn(&str) -> bool) -> String {
    let date = meta::date::date(ms);
    let mut parts = date.split(' ').map(|part| part.replace(['-', ':'], ""));
    let first = format!("{prefix}-{}-{}", parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    let others = (2..).map(|count| format!("{first}-{count}"));
    std::iter::once(first.clone()).chain(others).find(|name| !is_taken(name)).unwrap_or_default()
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
