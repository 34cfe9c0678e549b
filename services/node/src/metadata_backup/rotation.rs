//! Which of a node's daily copies of the metadata go. Their age is the cluster's running time (`meta::clock`): a wall clock that
//! jumps makes further copies, but pushes none out.

use super::Backup;
use meta::clock::{CLOCK, ClusterTime};
use meta::date::DAY_S;
use std::path::PathBuf;

/// Files kept in a node's directory: two weeks.
pub(super) const FILES_KEPT: usize = 14;
/// The most, while the oldest are too young to go.
const FILES_MAX: usize = 2 * FILES_KEPT;
/// The age from which a file may go.
const AGE_MS: u64 = (FILES_KEPT as u64 - 1) * DAY_S * 1000;

fn running_ms(backup: &Backup) -> u64 {
    let time = backup.keys.get(CLOCK).and_then(|value| serde_json::from_str::<ClusterTime>(value).ok());
    time.map_or(backup.at_ms, |time| time.running_ms)
}

/// The files that make room for a new one, of the earlier ones with the times in their names.
pub(super) fn surplus(mut files: Vec<(u64, PathBuf)>, new: &Backup) -> Vec<PathBuf> {
    for (made_ms, path) in &mut files {
        let backup = super::read_file(path).ok();
        *made_ms = backup.as_ref().map_or(*made_ms, running_ms);
    }
    files.sort();
    let is_old = |(made_ms, _): &&(u64, PathBuf)| running_ms(new).saturating_sub(*made_ms) >= AGE_MS;
    let old = files.iter().take((files.len() + 1).saturating_sub(FILES_KEPT)).take_while(is_old).count();
    // At the bound the newest go: they differ least from the new one.
    files.drain(old..files.len().min(old + FILES_MAX - 1));
    files.into_iter().map(|(_, path)| path).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata_backup::daily::tests::sample;

    #[test]
    fn a_clock_that_jumps_pushes_no_copy_out() {
        const DAY_MS: u64 = DAY_S * 1000;
        let (dir, mut files) = (tempfile::tempdir().unwrap(), Vec::new());
        // Adds a copy on a true day, with the day that the clock shows. Returns the days in the names of all.
        let mut add = |true_day: u64, shown_day: u64| -> Vec<u64> {
            let (mut new, at_ms) = (sample(), shown_day * DAY_MS);
            let time = ClusterTime { date_ms: at_ms, running_ms: true_day * DAY_MS };
            new.keys.insert(CLOCK.into(), serde_json::to_string(&time).unwrap());
            new.at_ms = at_ms;
            let (going, path) = (surplus(files.clone(), &new), dir.path().join(shown_day.to_string()));
            std::fs::write(&path, new.encode()).unwrap();
            files.retain(|(_, path)| !going.contains(path));
            files.push((at_ms, path));
            files.iter().map(|(made_ms, _)| made_ms / DAY_MS).collect()
        };
        (100..=113).for_each(|day| drop(add(day, day)));
        let after_jumps =
            (200..240).map(|shown_day| add(113, shown_day)).max_by_key(|days| days.last().copied()).unwrap();
        assert_eq!((after_jumps.len(), &after_jumps[..13]), (FILES_MAX, &Vec::from_iter(101..=113)[..]));
        (114..140).for_each(|day| drop(add(day, day)));
        assert_eq!(add(140, 140), Vec::from_iter(127..=140), "names in the future do not keep files");
    }
}
