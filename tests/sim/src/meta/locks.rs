//! Mutual exclusion: two clients never hold one lock at the same time, whoever dies. One thing excuses it: between the two
//! acquisitions all leases were lost (`canary`).

use super::canary::Canary;
use super::history::Hold;
use std::collections::BTreeMap;

/// What was found.
#[derive(Default, Debug)]
pub struct Judged {
    /// Holds looked at.
    pub holds: usize,
    /// Locks that continued while somebody was sure to hold them, because all leases were lost.
    pub excused: usize,
    /// What was wrong.
    pub violations: Vec<String>,
}

/// Judges all holds. Their ends are times at which the holder was still sure.
pub fn judge(holds: &[Hold], canary: &Canary) -> Judged {
    let mut judged = Judged { holds: holds.len(), ..Judged::default() };
    let mut by_key: BTreeMap<&str, Vec<&Hold>> = BTreeMap::new();
    for hold in holds {
        by_key.entry(&hold.key).or_default().push(hold);
    }
    for (key, mut list) in by_key {
        list.sort_by_key(|hold| (hold.from, hold.lease));
        let mut latest: Option<&Hold> = None;
        for hold in list {
            if let Some(before) = latest.filter(|before| before.until > hold.from) {
                if !canary.lived_through(before.taken, hold.taken) {
                    judged.excused += 1;
                    latest = Some(hold);
                    continue;
                }
                judged.violations.push(format!(
                    "lock {key} was taken by client {} at {} while client {} held it until {}",
                    hold.client,
                    sim_env::trace::stamp(hold.from),
                    before.client,
                    sim_env::trace::stamp(before.until),
                ));
            }
            if latest.is_none_or(|before| before.until < hold.until) {
                latest = Some(hold);
            }
        }
    }
    judged
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::AdminState;
    use wire::Revision;
    use wire::control::KeyValue;

    fn hold(client: usize, from: u64, until: u64) -> Hold {
        Hold { key: "/l".into(), client, lease: client as u64, taken: Revision(from), from, until }
    }

    /// There from one revision to another.
    fn canary(from: u64, until: u64) -> Canary {
        let (mut canary, mut board) = (Canary::default(), AdminState::default());
        let item = KeyValue {
            key: "/canary".into(),
            value: String::new(),
            mod_revision: Revision(from),
            lease: Some(1),
        };
        board.keys.insert(item.key.clone(), item);
        board.revision = Revision(until);
        canary.look(&mut board, false);
        canary
    }

    #[test]
    fn two_holders_at_a_time_are_noticed() {
        let canary = canary(0, 100);
        let wrong = |holds: &[Hold]| judge(holds, &canary).violations.len();
        assert_eq!(wrong(&[hold(1, 0, 10), hold(2, 10, 20)]), 0);
        assert_eq!(wrong(&[hold(1, 0, 10), hold(2, 9, 20)]), 1);
        assert_eq!(wrong(&[hold(1, 0, 50), hold(2, 60, 61), hold(3, 40, 41)]), 1);
    }

    #[test]
    fn only_a_loss_of_all_leases_between_them_excuses_two_holders() {
        let both = [hold(1, 10, 30), hold(2, 20, 40)];
        assert_eq!(judge(&both, &canary(5, 15)).excused, 1);
        assert_eq!(judge(&both, &canary(15, 50)).excused, 1);
        assert_eq!(judge(&both, &canary(5, 20)).violations.len(), 1);
    }
}
