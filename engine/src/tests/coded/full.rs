//! Recovery waits for room, so what makes room must not wait for recovery.

use super::*;
use crate::msg::{FullSlices, LayerChange, Record, ToData};
use crate::tests::layers::{register, settle, snapshot, tell_layers};
use placement::{PgRecord, Settings};

const OVERWRITTEN: u32 = 0b110;

/// Object 0 has a snapshot, and node 2 has missed the writes since.
fn behind_on_a_snapshot() -> (Cluster, Fills) {
    let (mut c, conn) = Cluster::coded(2, 1, Planted::none());
    register(&mut c);
    let mut fills = pattern(1);
    c.store(conn, 0, 0, &fills);
    tell_layers(&mut c, 20, &snapshot());
    settle(&mut c, 20);

    let conn = c.lead(&[0, 1]);
    for block in [1, 2] {
        fills[block] = 7;
        c.put(conn, 0, block as u32, 7);
    }
    (c, fills)
}

/// A record in which node 2 has lapsed.
fn decide_lapsed(c: &mut Cluster, target: &[usize], acting: &[usize]) {
    let target = target.iter().map(|node| slice(*node)).collect();
    c.record = PgRecord { target, lapsed: vec![slice(2)], ..c.next_record(0, acting, &[0, 1]) };
    c.announce();
    c.lease(0, c.lease_ms);
}

fn remove_snapshot(c: &mut Cluster) {
    tell_layers(c, 21, &[LayerChange::Snapshot(Layer::BASE, Record::Gone)]);
    settle(c, 21);
}

fn has_garbage_after_a_pass(c: &mut Cluster, node: usize) -> bool {
    c.pass(12_000);
    c.nodes[&node].core.shared.store_ref(0).unwrap().data_mask(object(0)) & OVERWRITTEN != 0
}

#[test]
fn a_removed_snapshot_is_freed_on_all_members_while_one_is_too_full_to_catch_up() {
    let (mut c, fills) = behind_on_a_snapshot();
    c.set_all(Settings { backfillfull_percent: 0, ..Settings::default() });
    c.decide(0, &c.all(), &[0, 1]);
    c.wait_state(0, PgState::TooFull);

    remove_snapshot(&mut c);
    assert!(c.all().into_iter().all(|node| !has_garbage_after_a_pass(&mut c, node)));

    c.set_all(Settings::default());
    c.recover(0);
    c.pass(12_000);
    c.assert_decodes(&c.all(), &[(0, fills)]);
}

#[test]
fn a_member_that_returns_catches_up_above_backfillfull_and_not_above_full() {
    let (mut c, _) = behind_on_a_snapshot();
    c.set_all(Settings { backfillfull_percent: 0, full_percent: 0, ..Settings::default() });
    decide_lapsed(&mut c, &[0, 1, 2], &[0, 1, 2]);
    c.wait_state(0, PgState::TooFull);

    c.set_all(Settings { backfillfull_percent: 0, ..Settings::default() });
    c.recover(0);
}

#[test]
fn freeing_spares_an_absent_shard_until_it_is_given_up_or_the_pool_is_full() {
    let ends: [fn(&mut Cluster); 3] = [
        |c| decide_lapsed(c, &[0, 1], &[0, 1]),
        |c| c.tell(0, ToData::Full(FullSlices { written_off: [slice(2)].into(), ..FullSlices::default() })),
        |c| c.set_all(Settings { full_percent: 0, ..Settings::default() }),
    ];
    for end_waiting in ends {
        let (mut c, _) = behind_on_a_snapshot();
        decide_lapsed(&mut c, &[0, 1, 2], &[0, 1]);
        remove_snapshot(&mut c);
        assert!(has_garbage_after_a_pass(&mut c, 0));

        end_waiting(&mut c);
        assert!(!has_garbage_after_a_pass(&mut c, 0));
    }
}
