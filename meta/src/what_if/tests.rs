use super::{Fate, StopImpact, StopVerdict, fate_without};
use crate::fixture::{Cluster, PGS, Redundancy, THREE_COPIES, TWO_PLUS_ONE, host_of};
use placement::connectivity::{
    Evidence, Exclusion, FaultyLink, LinkFault, LinkPath, NETWORK_VERDICT, NetworkVerdict,
};
use wire::{NodeId, SliceId};

const HARMLESS: StopImpact = StopImpact {
    verdict: StopVerdict::Safe,
    stopped: 0,
    on_suspects: 0,
    unprotected: 0,
    loses_majority: false,
    needs_unreliable_node: false,
};

fn impact(cluster: &Cluster, host: u64) -> StopImpact {
    StopImpact::of(&cluster.view, &cluster.roster(), NodeId(host))
}

/// The host is excluded for this fault, and acts in no PG.
fn exclude(cluster: &mut Cluster, host: u64, fault: LinkFault) {
    let link = FaultyLink { reporter: NodeId(1), peer: NodeId(host), fault, path: LinkPath::Public };
    let exclusion = Exclusion {
        process: cluster.view.live()[&NodeId(host)].process(),
        evidence: Evidence { links: vec![link], link_count: 1 },
        ..Exclusion::default()
    };

    let verdict =
        NetworkVerdict { excluded: [(NodeId(host), exclusion)].into(), ..NetworkVerdict::default() };
    cluster.put(NETWORK_VERDICT, &verdict);
    cluster.leave_out(|slice| host_of(slice) == host);
}

#[test]
fn the_fate_of_a_pg_worsens_with_each_host_that_goes() {
    use Fate::*;
    for (redundancy, fates) in [
        (THREE_COPIES, [Protected, Protected, Stopped, Unreadable]),
        (Redundancy::Copies { copies: 3, min_copies: 1 }, [Protected, Protected, Unprotected, Unreadable]),
        (TWO_PLUS_ONE, [Protected, Unprotected, Unreadable, Unreadable]),
    ] {
        let cluster = Cluster::new(3, 1, redundancy);
        for record in cluster.records() {
            let fate_of =
                |hosts| fate_without(&cluster.view, &cluster.pool, &record, &|slice| host_of(slice) <= hosts);
            assert_eq!([0, 1, 2, 3].map(fate_of), fates, "{redundancy:?}");
        }
    }
}

#[test]
fn a_host_of_a_healthy_cluster_may_stop_and_the_pgs_without_parity_are_counted() {
    assert_eq!(impact(&Cluster::new(3, 2, THREE_COPIES), 1), HARMLESS);
    assert_eq!(impact(&Cluster::new(3, 2, TWO_PLUS_ONE), 1), StopImpact { unprotected: PGS, ..HARMLESS });
}

#[test]
fn a_stop_is_unsafe_while_a_dead_disk_of_another_host_is_not_healed() {
    for redundancy in [THREE_COPIES, TWO_PLUS_ONE] {
        let mut cluster = Cluster::new(3, 2, redundancy);
        cluster.fail(SliceId(30));

        let StopImpact { verdict, stopped, .. } = impact(&cluster, 1);
        assert_eq!(verdict, StopVerdict::Unsafe);
        assert_eq!(stopped, PGS / 2);
        assert_eq!(impact(&cluster, 3).verdict, StopVerdict::Safe, "its own host may stop");

        cluster.heal();
        assert_eq!(impact(&cluster, 1).verdict, StopVerdict::Safe);
    }
}

#[test]
fn a_wait_that_no_repair_would_spare_is_unavoidable() {
    let unavoidable = StopImpact { verdict: StopVerdict::Unavoidable, ..HARMLESS };

    let needs_all = Cluster::new(3, 1, Redundancy::Copies { copies: 3, min_copies: 3 });
    assert_eq!(impact(&needs_all, 1), StopImpact { stopped: PGS, ..unavoidable });

    let alone = Cluster::new(1, 1, Redundancy::Copies { copies: 1, min_copies: 1 });
    assert_eq!(impact(&alone, 1), StopImpact { stopped: PGS, loses_majority: true, ..unavoidable });
}

#[test]
fn a_voter_may_not_stop_while_another_cannot_vote() {
    let mut cluster = Cluster::new(4, 1, THREE_COPIES);
    cluster.change_live(2, |live| live.cannot_vote = Some("its disk is full".into()));

    assert_eq!(
        impact(&cluster, 1),
        StopImpact { verdict: StopVerdict::Unsafe, loses_majority: true, ..HARMLESS }
    );
    assert_eq!([2, 4].map(|host| impact(&cluster, host)), [HARMLESS; 2]);
}

#[test]
fn a_stop_is_safe_if_a_suspect_disk_would_come_back_and_says_so() {
    let suspect = SliceId(30);
    let mut cluster = Cluster::new(3, 1, THREE_COPIES);
    cluster.suspect(suspect);
    cluster.leave_out(|slice| slice == suspect);

    assert_eq!(impact(&cluster, 1), StopImpact { on_suspects: PGS, unprotected: PGS, ..HARMLESS });
}

#[test]
fn a_lossy_host_would_come_back_and_one_that_is_cut_off_would_not() {
    let four_copies = Redundancy::Copies { copies: 4, min_copies: 3 };
    let unsafe_for_all = StopImpact { verdict: StopVerdict::Unsafe, stopped: PGS, ..HARMLESS };

    // It has to catch up before it counts as a copy.
    let safe = StopImpact { unprotected: PGS, ..HARMLESS };

    for (fault, expected) in [(LinkFault::Lossy { percent: 2 }, safe), (LinkFault::Silent, unsafe_for_all)] {
        let mut cluster = Cluster::new(4, 1, four_copies);
        exclude(&mut cluster, 4, fault);
        assert_eq!(impact(&cluster, 1), expected, "{fault:?}");
    }
}

#[test]
fn a_lossy_voter_counts_for_the_majority_and_one_that_is_cut_off_does_not() {
    for (fault, loses_majority) in [(LinkFault::Lossy { percent: 2 }, false), (LinkFault::Silent, true)] {
        let mut cluster = Cluster::new(4, 1, THREE_COPIES);
        exclude(&mut cluster, 3, fault);
        assert_eq!(impact(&cluster, 1).loses_majority, loses_majority, "{fault:?}");
    }
}

#[test]
fn a_stop_is_unsafe_if_a_pg_or_the_majority_would_depend_on_a_host_that_hardly_works() {
    let four_copies = Redundancy::Copies { copies: 4, min_copies: 3 };
    let two_copies = Redundancy::Copies { copies: 2, min_copies: 1 };

    for fault in [LinkFault::Lossy { percent: 12 }, LinkFault::Flapping] {
        // Only the first three hosts vote.
        for (redundancy, host) in [(four_copies, 4), (two_copies, 3)] {
            let mut cluster = Cluster::new(4, 1, redundancy);
            exclude(&mut cluster, host, fault);

            let StopImpact { verdict, needs_unreliable_node, .. } = impact(&cluster, 1);
            assert!(verdict == StopVerdict::Unsafe && needs_unreliable_node, "{fault:?} on host {host}");
        }
    }
}
