//! The words that hints are made of, and the generated names of snapshots.

use std::collections::BTreeSet;
use std::path::Path;

/// The line that starts `drystone serve` on a host with the package.
pub const START_SERVE: &str = "systemctl enable --now drystone-serve";

/// Quotes a path for a shell.
pub fn shell_word(path: &Path) -> String {
    meta::txn::quoted(&path.to_string_lossy())
}

/// Returns the name after the last taken one of `send-20310405-060000`, `send-20310405-060000-2` and so on. A gap is not filled: its
/// snapshot has been pruned, and another cluster may keep it under that name.
pub fn dated_name<'a>(prefix: &str, ms: u64, taken: impl IntoIterator<Item = &'a String>) -> String {
    let digits = meta::date::date(ms).replace(['-', ':'], "");
    let timestamp = digits.trim_end_matches(" UTC").replace(' ', "-");
    let first = format!("{prefix}-{timestamp}");

    let number_of = |name: &String| match name.strip_prefix(&first)? {
        "" => Some(1),
        suffix => suffix.strip_prefix('-')?.parse::<u64>().ok(),
    };
    let numbers: BTreeSet<u64> = taken.into_iter().filter_map(number_of).collect();
    let mut successors = numbers.iter().rev().filter_map(|number| number.checked_add(1));

    match successors.find(|next| !numbers.contains(next)) {
        Some(next) => format!("{first}-{next}"),
        None => first,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_pruned_snapshot_is_not_given_again() {
        let first = "send-19700101-000001";
        let cases: [(&[&str], &str); 5] = [
            (&[], ""),
            (&[""], "-2"),
            (&["-2"], "-3"),
            (&["", "-10", "-9", "-old"], "-11"),
            (&["", "-18446744073709551614", "-18446744073709551615"], "-2"),
        ];

        for (suffixes, next) in cases {
            let taken: Vec<String> = suffixes.iter().map(|suffix| format!("{first}{suffix}")).collect();
            assert_eq!(dated_name("send", 1000, &taken), format!("{first}{next}"));
        }
    }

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
