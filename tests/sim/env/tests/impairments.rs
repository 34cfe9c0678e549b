//! Paths that half work, as TCP and queue pairs suffer them.

mod probe;

use probe::{Shared, address, closings, frames, probe, run, world};
use reactor::CloseReason;
use sim_env::Universe;
use sim_env::clock::{MS, Nanos, SEC, US};
use sim_env::net::{Fabric, Impairment};

/// A server on host 0, to which host 1 has been sending for a while. Returns the client's log.
fn sending(period: Nanos, payload: usize, rdma_ppm: u32) -> (Universe, Shared) {
    let mut u = world(1, 2);
    u.net.options.rdma_ppm = rdma_ppm;
    probe(&mut u, 0, None, 0, 0);
    run(&mut u, 2 * MS);
    let client = probe(&mut u, 1, Some(address(0)), period / US, payload);
    run(&mut u, 11 * SEC + period / 2);
    (u, client)
}

fn replies_within(u: &mut Universe, client: &Shared, time: Nanos) -> usize {
    let before = frames(client).len();
    run(u, time);
    frames(client).len() - before
}

#[test]
fn a_black_hole_passes_small_frames_and_times_large_ones_out() {
    for (payload, replies, closed) in [(0, 60, vec![]), (4096, 0, vec![CloseReason::Broken(110)])] {
        let (mut u, client) = sending(100 * MS, payload, 0);
        u.impair(Fabric::Public, 1, 0, Impairment { mtu: Some(1500), ..Impairment::default() });
        assert_eq!(replies_within(&mut u, &client, 6 * SEC), replies);
        assert_eq!(closings(&client), closed);
    }
}

#[test]
fn after_an_outage_a_connection_waits_for_its_doubled_timeout() {
    let (mut u, client) = sending(10 * MS, 0, 0);
    u.impair(Fabric::Public, 1, 0, Impairment::CUT);
    run(&mut u, 2 * SEC);
    u.heal_network();
    assert_eq!(replies_within(&mut u, &client, 900 * MS), 0);
    assert!(replies_within(&mut u, &client, 200 * MS) > 300);
}

#[test]
fn a_lossy_path_delays_frames_and_keeps_their_order() {
    let (mut u, client) = sending(10 * MS, 0, 0);
    u.impair(Fabric::Public, 1, 0, Impairment { loss_ppm: 100_000, ..Impairment::default() });
    assert!(replies_within(&mut u, &client, 10 * SEC) > 900);
    assert!(frames(&client).windows(2).all(|pair| pair[1].1 == pair[0].1 + 1));
    assert!(client.borrow().at.windows(2).any(|pair| pair[1] - pair[0] > 200 * MS));
}

#[test]
fn jitter_delays_frames_and_keeps_their_order() {
    let (mut u, client) = sending(10 * MS, 0, 0);
    u.impair(Fabric::Public, 1, 0, Impairment { jitter_ns: 100 * MS, ..Impairment::default() });
    assert!(replies_within(&mut u, &client, 10 * SEC) >= 990);
    assert!(frames(&client).windows(2).all(|pair| pair[1].1 == pair[0].1 + 1));
    assert!(client.borrow().at.windows(2).any(|pair| pair[1] - pair[0] > 50 * MS));
}

#[test]
fn a_narrow_path_limits_the_rate_of_frames() {
    let (mut u, client) = sending(10 * MS, 4096, 0);
    u.impair(Fabric::Public, 1, 0, Impairment { kib_ns: 25 * MS, ..Impairment::default() });
    assert!((45..=50).contains(&replies_within(&mut u, &client, 5 * SEC)));
}

#[test]
fn an_impairment_applies_only_to_its_fabric() {
    let (mut u, client) = sending(100 * MS, 0, 1_000_000);
    u.impair(Fabric::Cluster, 1, 0, Impairment::CUT);
    assert_eq!(replies_within(&mut u, &client, SEC), 10);

    u.impair(Fabric::Rdma, 1, 0, Impairment::CUT);
    run(&mut u, SEC);
    assert_eq!(replies_within(&mut u, &client, 10 * SEC), 100, "it continues over TCP");
    assert_eq!(closings(&client), [CloseReason::Broken(5)]);
}
