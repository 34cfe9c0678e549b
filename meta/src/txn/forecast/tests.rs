use super::Forecast;
use crate::fixture::{Cluster, DISK_BYTES, PGS, THREE_COPIES};
use wire::{NodeId, SliceId};

const DEAD: SliceId = SliceId(30);

/// Three hosts of two disks that are 57 % full, of which one has died.
fn after_loss() -> Cluster {
    let mut cluster = Cluster::new(3, 2, THREE_COPIES).filled(57);
    cluster.fail(DEAD);
    cluster
}

/// The plan of `disk replace`. The new disk is on the map, and has not reported.
fn with_replacement(mut cluster: Cluster, size_bytes: u64) -> Forecast {
    let reports = cluster.reports();
    cluster.add_disk(3, size_bytes);
    Forecast::now(&cluster.view, &reports)
}

#[test]
fn a_replacement_that_has_room_raises_no_warning_however_far_its_sibling_has_been_filled() {
    let mut healed_in_part = after_loss();
    healed_in_part.heal();

    // All copies were admitted, and then clients have taken their room: the sibling is 90 % full, and none is complete.
    let mut overtaken = after_loss().filled(0);
    overtaken.begin_healing();
    overtaken.fill(57);
    overtaken.copied_percent = 58;

    for (case, cluster) in [after_loss(), healed_in_part, overtaken].into_iter().enumerate() {
        let missing_copies = cluster.degraded_pgs();
        let forecast = with_replacement(cluster, DISK_BYTES);
        assert!(forecast.too_full.is_none() && forecast.lacking_room == 0, "case {case}: {forecast:?}");
        assert!(forecast.copies >= missing_copies, "case {case}: {forecast:?}");
    }
}

#[test]
fn a_copy_that_is_half_made_is_not_counted_twice() {
    let mut cluster = after_loss().filled(44);
    cluster.begin_healing();
    cluster.copied_percent = 50;

    let forecast = Forecast::now(&cluster.view, &cluster.reports());
    assert_eq!(forecast.copies, PGS / 2);
    assert_eq!(forecast.too_full, None);
}

#[test]
fn a_replacement_that_is_too_small_is_warned_of() {
    let forecast = with_replacement(after_loss(), DISK_BYTES / 10);

    assert!(matches!(forecast.too_full, Some((NodeId(3), 100..=110))), "{forecast:?}");
    assert!(forecast.lacking_room > 0, "{forecast:?}");
}
