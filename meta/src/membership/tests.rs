use super::{Membership, protected_minimum};
use crate::fixture::{Cluster, Redundancy, THREE_COPIES, TWO_PLUS_ONE, host_of};
use crate::planted::Planted;
use crate::view::View;
use placement::layout::{self, Spread};
use placement::{FailureDomain, PgRecord, Pool};
use std::collections::BTreeSet;
use wire::SliceId;

const SUSPECT: SliceId = SliceId(30);

fn acting(cluster: &Cluster, record: &PgRecord) -> Vec<SliceId> {
    let Cluster { view, pool, .. } = cluster;
    let is_up = &|slice| view.serves(slice);
    Membership { view, pool, record, is_up, retained: None, planted: Planted::none() }.acting()
}

/// Asserts that these hosts act in the next epoch of every PG.
#[track_caller]
fn assert_acting_hosts(cluster: &Cluster, hosts: &[u64]) {
    for record in cluster.records() {
        let acting: BTreeSet<u64> = acting(cluster, &record).into_iter().map(host_of).collect();
        assert_eq!(Vec::from_iter(acting), hosts, "{record:?}");
    }
}

#[test]
fn the_protected_minimum_has_one_member_to_spare_if_the_pool_has_any() {
    for (redundancy, minimum) in [
        (Redundancy::Copies { copies: 1, min_copies: 1 }, 1),
        (Redundancy::Copies { copies: 2, min_copies: 1 }, 2),
        (Redundancy::Copies { copies: 3, min_copies: 1 }, 2),
        (THREE_COPIES, 2),
        (Redundancy::Copies { copies: 3, min_copies: 3 }, 3),
        (TWO_PLUS_ONE, 3),
        (Redundancy::Coded { data: 4, parity: 2 }, 5),
    ] {
        assert_eq!(
            protected_minimum(&View::default(), &redundancy.pool(), Planted::none()),
            minimum,
            "{redundancy:?}"
        );
    }
}

#[test]
fn the_protected_minimum_outlasts_the_loss_of_a_host_that_has_several_shards() {
    let mut cluster = Cluster::new(3, 2, THREE_COPIES);
    let coded = Redundancy::Coded { data: 4, parity: 2 }.pool();
    let pool = Pool { failure_domain: FailureDomain::Disk, ..coded };
    assert_eq!(protected_minimum(&cluster.view, &pool, Planted::none()), 5);

    cluster.put(layout::pool_key(pool.id), &Spread { per_domain: Some(2), ..Spread::default() });
    assert_eq!(protected_minimum(&cluster.view, &pool, Planted::none()), 6);
}

#[test]
fn a_slow_member_is_left_out_where_the_others_are_protected_without_it() {
    let mut copies = Cluster::new(3, 1, THREE_COPIES);
    copies.suspect(SUSPECT);
    assert_acting_hosts(&copies, &[1, 2]);

    let mut coded = Cluster::new(4, 1, Redundancy::Coded { data: 2, parity: 2 });
    coded.suspect(SUSPECT);
    assert_acting_hosts(&coded, &[1, 2, 4]);
}

#[test]
fn a_slow_member_stays_where_new_writes_would_have_no_redundancy_without_it() {
    let mut coded = Cluster::new(3, 1, TWO_PLUS_ONE);
    coded.suspect(SUSPECT);
    assert_acting_hosts(&coded, &[1, 2, 3]);

    let mut copies = Cluster::new(3, 1, Redundancy::Copies { copies: 3, min_copies: 1 });
    copies.stop(1);
    copies.suspect(SUSPECT);
    assert_acting_hosts(&copies, &[2, 3]);
}

#[test]
fn a_slow_member_that_was_left_out_comes_back_when_another_goes() {
    let mut cluster = Cluster::new(3, 1, Redundancy::Copies { copies: 3, min_copies: 1 });
    cluster.suspect(SUSPECT);
    cluster.leave_out(|slice| slice == SUSPECT);
    assert_acting_hosts(&cluster, &[1, 2]);

    cluster.stop(1);
    assert_acting_hosts(&cluster, &[2, 3]);
}

#[test]
fn the_only_parity_stays_on_a_slow_disk_until_its_replacement_is_complete() {
    let mut cluster = Cluster::new(3, 2, TWO_PLUS_ONE);
    let on_suspect = |cluster: &Cluster| {
        cluster.records().iter().filter(|record| acting(cluster, record).contains(&SUSPECT)).count()
    };
    let share = on_suspect(&cluster);
    assert!(share > 0);

    cluster.suspect(SUSPECT);
    cluster.begin_healing();
    assert_eq!(on_suspect(&cluster), share);

    for record in cluster.records() {
        let recovered = PgRecord { in_sync: record.acting.clone(), ..record };
        assert!(!acting(&cluster, &recovered).contains(&SUSPECT), "{recovered:?}");
    }
}
