//! Healing by space under the default settings: `nearfull` is 85 %, `backfillfull` 90 %, and `full` 95 %.

use super::{Admission, Eviction, Ledger, Occupancy, SafeLevel};
use crate::fixture::{Cluster, DISK_BYTES, PGS, POOL, Redundancy, THREE_COPIES, TWO_PLUS_ONE};
use crate::problems::{Problem, ProblemKind, Severity};
use crate::txn::forecast::Forecast;
use crate::txn::format_bytes;
use std::collections::BTreeSet;
use wire::SliceId;

const DEAD: SliceId = SliceId(30);
/// With two disks in each of three hosts, it is the only other place for the copies of `DEAD`.
const SIBLING: SliceId = SliceId(31);
const NEARFULL_BYTES: u64 = DISK_BYTES / 100 * 85;
const BACKFILLFULL_BYTES: u64 = DISK_BYTES / 100 * 90;

/// Three hosts of two disks, of which `DEAD` has died at this fill.
fn after_loss(redundancy: Redundancy, percent: u64) -> Cluster {
    let mut cluster = Cluster::new(3, 2, redundancy).filled(percent);
    cluster.fail(DEAD);
    cluster
}

/// `SIBLING` has taken all copies of `DEAD`, and then clients have filled the pool this far.
fn healed_and_filled(redundancy: Redundancy, percent: u64) -> Cluster {
    let mut cluster = after_loss(redundancy, 0);
    cluster.heal();
    cluster.filled(percent)
}

fn pressed(cluster: &Cluster) -> Vec<SliceId> {
    Occupancy::of(&cluster.reports()).pressed_slices(&cluster.view)
}

fn evictions(cluster: &Cluster) -> Vec<Eviction> {
    let occupancy = Occupancy::of(&cluster.reports());
    Ledger::new(&cluster.view, &cluster.view.room(), &occupancy).evict(&pressed(cluster))
}

fn problem(cluster: &Cluster, kind: ProblemKind) -> Option<Problem> {
    cluster.assess().problems.into_iter().find(|problem| problem.kind == kind)
}

fn safe_level(cluster: &Cluster) -> SafeLevel {
    cluster.assess().safe_levels.get(&POOL).copied().unwrap_or_default()
}

/// Asserts that a slice is below a limit, and would reach it with one more copy.
#[track_caller]
fn assert_just_below(cluster: &Cluster, used_bytes: u64, limit_bytes: u64) {
    let last_copy = limit_bytes - cluster.copy_bytes()..limit_bytes;
    assert!(last_copy.contains(&used_bytes), "{used_bytes} is not in {last_copy:?}");
}

#[test]
fn pgs_stay_degraded_rather_than_fill_the_sibling_of_a_dead_disk() {
    // A third copy is spare, and the only parity is not.
    for (redundancy, limit_bytes) in [(THREE_COPIES, NEARFULL_BYTES), (TWO_PLUS_ONE, BACKFILLFULL_BYTES)] {
        let mut cluster = after_loss(redundancy, 57);
        let admission = cluster.heal();

        assert_just_below(&cluster, cluster.used_bytes(SIBLING), limit_bytes);
        assert!(admission.degraded_pgs > 0);
        assert_eq!(admission, Admission { degraded_pgs: cluster.degraded_pgs(), blocked: [SIBLING].into() });
        assert_eq!(cluster.heal(), admission, "another placement admits no more");
    }
}

#[test]
fn all_copies_are_made_if_they_fit_below_backfillfull() {
    for redundancy in [THREE_COPIES, TWO_PLUS_ONE] {
        let mut cluster = after_loss(redundancy, 44);

        assert_eq!(cluster.heal(), Admission::default());
        assert_eq!(cluster.degraded_pgs(), 0);
        assert!(cluster.used_bytes(SIBLING) > NEARFULL_BYTES);
    }
}

#[test]
fn copies_that_are_being_made_count_once_and_in_full() {
    let expected = after_loss(THREE_COPIES, 57).heal();

    for copied_percent in [0, 50, 99] {
        let mut cluster = after_loss(THREE_COPIES, 57);
        cluster.begin_healing();
        cluster.copied_percent = copied_percent;
        assert_eq!(cluster.heal(), expected, "{copied_percent} % are copied");
    }
}

#[test]
fn a_copy_without_which_a_pg_cannot_serve_is_admitted_however_full_its_slice_is() {
    let mut cluster = after_loss(THREE_COPIES, 89);
    cluster.fail(SliceId(20));
    let before = cluster.records();
    assert!(before.iter().any(|record| record.in_sync.len() == 1));

    cluster.heal();
    for (old, new) in before.iter().zip(cluster.records()) {
        assert_eq!(new.in_sync.len(), old.in_sync.len().max(2), "{new:?}");
    }
}

#[test]
fn withheld_copies_are_made_when_the_host_of_another_member_goes_down() {
    let mut cluster = after_loss(THREE_COPIES, 57);
    assert!(cluster.heal().degraded_pgs > 0);

    cluster.stop(1);
    assert!(cluster.records().iter().any(|record| record.in_sync.len() == 1));
    cluster.heal();
    assert!(cluster.records().iter().all(|record| record.in_sync.len() == 2));
}

#[test]
fn withheld_copies_are_made_when_a_disk_is_added_or_data_is_removed() {
    let remedies: [fn(&mut Cluster); 2] =
        [|cluster| cluster.add_disk(3, DISK_BYTES), |cluster| cluster.fill(40)];

    for redundancy in [THREE_COPIES, TWO_PLUS_ONE] {
        for remedy in remedies {
            let mut cluster = after_loss(redundancy, 57);
            assert!(cluster.heal().degraded_pgs > 0);

            remedy(&mut cluster);
            assert_eq!(cluster.heal(), Admission::default());
            assert_eq!(cluster.degraded_pgs(), 0);
        }
    }
}

#[test]
fn a_slice_is_pressed_from_halfway_between_backfillfull_and_full() {
    assert_eq!(pressed(&healed_and_filled(THREE_COPIES, 46)), []);
    assert_eq!(pressed(&healed_and_filled(THREE_COPIES, 47)), [SIBLING]);
}

#[test]
fn a_slice_that_is_erasing_is_pressed_only_when_it_is_full() {
    let mut cluster = healed_and_filled(THREE_COPIES, 47);
    let mut reports = cluster.reports();
    for stat in reports.0.values_mut().flat_map(|stats| stats.slices.values_mut()) {
        stat.erasing = true;
    }
    assert_eq!(Occupancy::of(&reports).pressed_slices(&cluster.view), []);

    cluster.change_live(3, |live| live.full.push(SIBLING));
    assert_eq!(Occupancy::of(&reports).pressed_slices(&cluster.view), [SIBLING]);
}

#[test]
fn a_pressed_slice_gives_up_no_more_copies_than_take_it_back_to_the_limit_of_admission() {
    for (redundancy, limit_bytes) in [(THREE_COPIES, NEARFULL_BYTES), (TWO_PLUS_ONE, BACKFILLFULL_BYTES)] {
        let cluster = healed_and_filled(redundancy, 47);
        let evictions = evictions(&cluster);

        let freed_bytes = evictions.len() as u64 * cluster.copy_bytes();
        assert_just_below(&cluster, cluster.used_bytes(SIBLING) - freed_bytes, limit_bytes);

        for Eviction { pg, slice, target } in evictions {
            let mut others = cluster.view.pgs()[&pg].record.in_sync.clone();
            others.retain(|other| *other != SIBLING);
            assert_eq!(slice, SIBLING);
            assert_eq!(BTreeSet::from_iter(target), BTreeSet::from_iter(others));
        }
    }
}

#[test]
fn copies_that_are_being_made_are_given_up_before_complete_ones() {
    let mut cluster = after_loss(THREE_COPIES, 0);
    cluster.begin_healing();
    cluster.copied_percent = 90;
    cluster.fill(50);

    let evictions = evictions(&cluster);
    assert!(!evictions.is_empty());
    for eviction in evictions {
        assert!(!cluster.view.pgs()[&eviction.pg].record.in_sync.contains(&SIBLING), "{eviction:?}");
    }
}

#[test]
fn no_copy_is_given_up_that_a_pg_needs_for_its_minimum() {
    let needs_all = healed_and_filled(Redundancy::Copies { copies: 3, min_copies: 3 }, 48);
    let mut lacks_a_host = healed_and_filled(THREE_COPIES, 48);
    lacks_a_host.stop(1);

    for cluster in [needs_all, lacks_a_host] {
        assert_eq!(pressed(&cluster), [SIBLING]);
        assert_eq!(evictions(&cluster), []);
    }
}

#[test]
fn a_pg_gives_up_one_copy_at_most_when_two_of_its_slices_are_pressed() {
    let mut cluster = after_loss(THREE_COPIES, 0);
    cluster.fail(SliceId(20));
    cluster.heal();
    cluster.fill(48);

    let evictions = evictions(&cluster);
    let slices: BTreeSet<SliceId> = evictions.iter().map(|eviction| eviction.slice).collect();
    let pgs: BTreeSet<_> = evictions.iter().map(|eviction| eviction.pg).collect();
    assert_eq!(slices, [SliceId(21), SIBLING].into());
    assert_eq!(pgs.len(), evictions.len());
    assert!(evictions.iter().all(|eviction| eviction.target.len() == 2), "{evictions:?}");
}

#[test]
fn a_pool_whose_slices_have_only_their_share_is_simply_full() {
    let healthy = Cluster::new(3, 2, THREE_COPIES).filled(96);
    for cluster in [healthy, after_loss(THREE_COPIES, 96)] {
        assert!(pressed(&cluster).contains(&SIBLING));
        assert_eq!(evictions(&cluster), []);
    }
}

#[test]
fn the_only_parity_moves_back_to_a_suspect_disk_instead_of_being_given_up() {
    let suspect = SliceId(30);
    let mut cluster = Cluster::new(3, 2, TWO_PLUS_ONE);
    cluster.suspect(suspect);
    cluster.heal();
    cluster.fill(47);

    let evictions = evictions(&cluster);
    assert!(!evictions.is_empty());
    for Eviction { target, .. } in evictions {
        assert!(target.len() == 3 && target.contains(&suspect), "{target:?}");
    }
}

#[test]
fn a_move_back_to_a_suspect_disk_is_called_off_when_clients_have_taken_its_room() {
    let suspect = SliceId(30);
    let mut cluster = Cluster::new(3, 2, TWO_PLUS_ONE);
    cluster.suspect(suspect);
    cluster.heal();
    cluster.fill(47);

    let Eviction { pg, target, .. } = evictions(&cluster).remove(0);
    let mut record = cluster.view.pgs()[&pg].record.clone();
    record.positions.insert(suspect, record.positions[&SIBLING]);
    record.acting.push(suspect);
    record.target = target;
    cluster.put(placement::key::pg(pg), &record);

    let mut reports = cluster.reports();
    for stats in reports.0.values_mut() {
        if let Some(stat) = stats.slices.get_mut(&suspect.to_string()) {
            stat.used_bytes = DISK_BYTES / 100 * 91;
        }
        if let Some(stat) = stats.pgs.get_mut(&pg.to_string()) {
            stat.state = "active+toofull".into();
        }
    }

    let occupancy = Occupancy::of(&reports);
    assert!(occupancy.pressed_slices(&cluster.view).contains(&suspect));
    let called_off = Ledger::new(&cluster.view, &cluster.view.room(), &occupancy).evict(&[suspect]);
    assert!(matches!(&called_off[..], [eviction] if eviction.pg == pg && eviction.target.contains(&SIBLING)));
}

#[test]
fn a_slice_of_a_sound_host_keeps_the_only_parity_of_its_share() {
    const SOUND: SliceId = SliceId(10);

    for (redundancy, evicts) in [(THREE_COPIES, true), (TWO_PLUS_ONE, false)] {
        let cluster = healed_and_filled(redundancy, 40);
        let mut reports = cluster.reports();
        for stat in reports.0.values_mut().filter_map(|stats| stats.slices.get_mut(&SOUND.to_string())) {
            stat.used_bytes = DISK_BYTES / 100 * 93;
        }

        let occupancy = Occupancy::of(&reports);
        let evictions = Ledger::new(&cluster.view, &cluster.view.room(), &occupancy).evict(&[SOUND]);
        assert_eq!(!evictions.is_empty(), evicts);
    }
}

#[test]
fn no_complete_copy_is_given_up_before_a_slice_is_halfway_to_full() {
    let cluster = healed_and_filled(TWO_PLUS_ONE, 46);
    assert!(cluster.used_bytes(SIBLING) > BACKFILLFULL_BYTES);

    let occupancy = Occupancy::of(&cluster.reports());
    assert_eq!(Ledger::new(&cluster.view, &cluster.view.room(), &occupancy).evict(&[SIBLING]), []);
}

#[test]
fn the_safe_level_depends_on_the_disks_that_are_left_to_take_the_copies() {
    // Each is `backfillfull`, less the margin for unequal PGs, times the PGs of a slice before the loss over those after it.
    for (hosts, disks, of_disk, of_host) in
        [(3, 1, None, None), (3, 2, Some(43), None), (3, 4, Some(62), None), (4, 1, Some(64), Some(64))]
    {
        for redundancy in [THREE_COPIES, TWO_PLUS_ONE] {
            let percents_at = |fill| {
                let cluster = Cluster::new(hosts, disks, redundancy).filled(fill);
                let level = safe_level(&cluster);

                let percent = |bytes: u64| bytes * 100 / cluster.capacity_bytes();
                [level.disk_bytes.map(percent), level.host_bytes.map(percent)]
            };
            let case = format!("{hosts} x {disks}, {redundancy:?}");
            assert_eq!(percents_at(80), [of_disk, of_host], "{case}");

            // What is not written yet may fall less evenly than the fixture's data.
            for fill in [0, 30] {
                for (found, even) in percents_at(fill).into_iter().zip([of_disk, of_host]) {
                    assert!(
                        found == even || found.map(|it| it + 1) == even,
                        "{case}, {fill} % full: {found:?}"
                    );
                }
            }
        }
    }
}

#[test]
fn at_the_safe_level_every_dead_disk_is_healed_and_a_tenth_above_it_none() {
    for (hosts, disks) in [(3, 2), (3, 4), (4, 1)] {
        for redundancy in [THREE_COPIES, TWO_PLUS_ONE] {
            let healthy = Cluster::new(hosts, disks, redundancy);
            let safe_pg_bytes = safe_level(&healthy).bytes().unwrap() / PGS as u64;

            for slice in healthy.slices() {
                let is_healed = [safe_pg_bytes, safe_pg_bytes / 10 * 11].map(|pg_bytes| {
                    let mut cluster = Cluster { pg_bytes, ..Cluster::new(hosts, disks, redundancy) };
                    cluster.fail(slice);
                    cluster.heal();
                    cluster.degraded_pgs() == 0
                });
                assert_eq!(is_healed, [true, false], "{hosts} x {disks}, {redundancy:?}, slice {slice}");
            }
        }
    }
}

#[test]
fn the_forecast_of_a_loss_is_what_admission_then_decides() {
    let needs_both = Redundancy::Copies { copies: 2, min_copies: 2 };
    for (hosts, disks) in [(3, 2), (3, 4), (4, 1)] {
        for redundancy in [THREE_COPIES, TWO_PLUS_ONE, needs_both] {
            for fill in [40, 57, 70, 85] {
                let case = format!("{hosts} x {disks}, {redundancy:?}, {fill} % full");
                let mut cluster = Cluster::new(hosts, disks, redundancy).filled(fill);
                let forecast = Forecast::without(&cluster.view, &cluster.reports(), &[DEAD].into());

                cluster.fail(DEAD);
                let admission = cluster.begin_healing();
                let copies: usize =
                    cluster.records().iter().map(|pg| pg.acting.len() - pg.in_sync.len()).sum();

                assert_eq!(forecast.lacking_room, admission.degraded_pgs, "{case}");
                assert_eq!(forecast.copies, copies, "{case}");
                assert_eq!(forecast.bytes, copies as u64 * cluster.copy_bytes(), "{case}");
            }
        }
    }
}

#[test]
fn the_problem_of_withheld_copies_says_how_much_to_add_and_where_and_that_suffices() {
    for redundancy in [THREE_COPIES, TWO_PLUS_ONE] {
        let mut cluster = after_loss(redundancy, 57);
        let pgs = cluster.heal().degraded_pgs;
        let Problem { sentence, remedy, .. } = problem(&cluster, ProblemKind::RecoveryTooFull).unwrap();

        let disk_bytes = pgs as u64 * cluster.copy_bytes() * 100 / 85;
        let advice = format!("add at least {} of disks to host h3", format_bytes(disk_bytes));
        assert!(sentence.contains(&format!("recovery of {pgs} PGs waits for space")), "{sentence}");
        assert!(remedy.contains(&advice), "{remedy}");

        cluster.add_disk(3, disk_bytes);
        cluster.heal();
        assert_eq!(cluster.degraded_pgs(), 0, "{redundancy:?}");
        assert_eq!(problem(&cluster, ProblemKind::RecoveryTooFull), None);
    }
}

#[test]
fn no_host_is_named_for_withheld_copies_that_any_could_take() {
    let mut cluster = Cluster::new(4, 1, THREE_COPIES).filled(80);
    cluster.fail(DEAD);
    cluster.heal();

    let remedy = problem(&cluster, ProblemKind::RecoveryTooFull).unwrap().remedy;
    assert!(remedy.contains("of disks, or remove data"), "{remedy}");
}

#[test]
fn vacancies_that_have_room_or_no_other_place_do_not_wait_for_space() {
    let has_room = after_loss(THREE_COPIES, 40);
    let mut has_no_place = Cluster::new(3, 1, THREE_COPIES).filled(84);
    has_no_place.fail(DEAD);

    for cluster in [has_room, has_no_place] {
        assert!(cluster.degraded_pgs() > 0);
        assert_eq!(problem(&cluster, ProblemKind::RecoveryTooFull), None);
    }
}

#[test]
fn a_slice_that_has_failed_is_not_called_full() {
    let mut cluster = Cluster::new(3, 2, THREE_COPIES).filled(96);
    cluster.fail(DEAD);

    let sentence = problem(&cluster, ProblemKind::SlicesFull).unwrap().sentence;
    assert!(sentence.contains("and 4 more"), "{sentence}");
}

#[test]
fn the_note_on_the_safe_level_comes_with_data_and_goes_with_more_disks() {
    let note = |cluster: &Cluster| problem(cluster, ProblemKind::PoolBeyondSafeLevel);
    let mut cluster = Cluster::new(3, 2, THREE_COPIES).filled(43);
    assert_eq!(note(&cluster), None);

    cluster.fill(44);
    let Problem { severity, sentence, .. } = note(&cluster).unwrap();
    let safe = format_bytes(safe_level(&cluster).bytes().unwrap());
    assert_eq!(severity, Severity::Note);
    assert!(sentence.contains("the loss of a disk:"), "{sentence}");
    assert!(sentence.contains(&format!("may safely hold {safe} ")), "{sentence}");

    for host in 1..=3 {
        cluster.add_disk(host, DISK_BYTES);
    }
    cluster.heal();
    assert_eq!(note(&cluster), None);
}

#[test]
fn there_is_no_note_on_the_safe_level_while_a_loss_is_not_healed_or_if_none_could_be() {
    for cluster in [after_loss(THREE_COPIES, 57), Cluster::new(3, 1, THREE_COPIES).filled(80)] {
        assert_eq!(problem(&cluster, ProblemKind::PoolBeyondSafeLevel), None);
    }
}
