//! A shard catches up behind a cursor.

use super::*;
use crate::primary::state::backfill::BackfillStage;
use placement::Settings;

const OBJECTS: u64 = 12;
const LAST: u64 = OBJECTS - 1;

/// Node 2 has missed a write of every object, and its cursor stands near the beginning.
fn stalled(data: u8, parity: u8) -> (Cluster, ConnId, Vec<(u64, Fills)>) {
    let (mut c, _) = Cluster::coded(data, parity, Planted::none());
    let all = c.all();
    let others = Vec::from_iter(all.iter().copied().filter(|node| *node != 2));
    c.restart_with(0, 2);
    let conn = c.lead(&all);
    (0..OBJECTS).for_each(|n| c.store(conn, n, 0, &pattern(1)[..1]));

    let conn = c.lead(&others);
    (0..OBJECTS).for_each(|n| c.store(conn, n, 0, &pattern(2)));

    c.set_all(Settings { norecover: true, ..Settings::default() });
    c.decide(0, &all, &others);
    c.wait_stage(2, BackfillStage::Copying);
    c.pass(100);
    (c, conn, (0..OBJECTS).map(|n| (n, pattern(2))).collect())
}

#[test]
fn a_coded_pg_serves_beyond_the_cursor_and_the_shard_ends_up_whole() {
    let (mut c, conn, mut objects) = stalled(2, 2);
    let before = c.presence(2, LAST);
    c.store(conn, LAST, 3, &[7]);
    objects[LAST as usize].1[3] = 7;
    assert_eq!(c.whole(conn, LAST), objects[LAST as usize].1);
    assert_eq!(c.presence(2, LAST), before);

    c.set_all(Settings::default());
    c.recover(0);
    c.assert_decodes(&c.all(), &objects);
}

#[test]
fn a_coded_write_that_needs_the_shard_brings_its_object_first() {
    let (mut c, conn, _) = stalled(2, 2);
    c.min_copies = 4;
    c.decide(0, &c.all(), &[0, 1, 3]);

    c.store(conn, LAST, 3, &[7]);
    assert_eq!(c.presence(2, LAST), c.presence(0, LAST));
    assert_ne!(c.presence(2, LAST - 1), c.presence(0, LAST - 1));
}

#[test]
fn no_write_goes_without_parity_while_a_shard_catches_up() {
    const NEW: u64 = LAST + 1;
    let (mut c, conn, mut objects) = stalled(2, 1);
    for index in [0, LAST, NEW] {
        c.store(conn, index, 0, &pattern(3));
        assert_eq!(c.presence(2, index), c.presence(0, index), "object {index}");
    }
    assert_ne!(c.presence(2, LAST - 1), c.presence(0, LAST - 1));

    objects.retain(|(index, _)| ![0, LAST].contains(index));
    objects.extend([0, LAST, NEW].map(|index| (index, pattern(3))));
    c.set_all(Settings::default());
    c.recover(0);
    c.assert_decodes(&c.all(), &objects);
}

#[test]
fn a_shard_that_is_too_full_to_catch_up_stops_no_write() {
    let (mut c, conn, _) = stalled(2, 1);
    c.set_all(Settings { backfillfull_percent: 0, ..Settings::default() });
    c.wait_state(0, PgState::TooFull);

    let before = c.presence(2, LAST);
    c.store(conn, LAST, 3, &[7]);
    assert_eq!(c.presence(2, LAST), before);
}
