//! A shard catches up behind a cursor.

use super::*;
use crate::primary::state::backfill::BackfillStage;
use placement::Settings;

const OBJECTS: u64 = 12;
const LAST: u64 = OBJECTS - 1;

/// In a 2+1 pool, node 2 has missed a write of every object, and its cursor stands near the beginning.
fn stalled() -> (Cluster, ConnId, Vec<(u64, Fills)>) {
    let (mut c, _) = Cluster::coded(2, 1, Planted::none());
    c.restart_with(0, 2);
    let conn = c.lead(&[0, 1, 2]);
    (0..OBJECTS).for_each(|n| c.store(conn, n, 0, &pattern(1)));

    let conn = c.lead(&[0, 1]);
    (0..OBJECTS).for_each(|n| c.store(conn, n, 0, &pattern(2)));

    c.set_all(Settings { norecover: true, ..Settings::default() });
    c.decide(0, &[0, 1, 2], &[0, 1]);
    c.wait_stage(2, BackfillStage::Copying);
    c.pass(100);
    (c, conn, (0..OBJECTS).map(|n| (n, pattern(2))).collect())
}

#[test]
fn a_coded_pg_serves_beyond_the_cursor_and_the_shard_ends_up_whole() {
    let (mut c, conn, mut objects) = stalled();
    let before = c.presence(2, LAST);
    c.store(conn, LAST, 3, &[7]);
    objects[LAST as usize].1[3] = 7;
    assert_eq!(c.whole(conn, LAST), objects[LAST as usize].1);
    assert_eq!(c.presence(2, LAST), before);

    c.set_all(Settings::default());
    c.recover(0);
    c.assert_decodes(&[0, 1, 2], &objects);
}

#[test]
fn a_coded_write_that_needs_the_shard_brings_its_object_first() {
    let (mut c, conn, _) = stalled();
    c.min_copies = 3;
    c.decide(0, &[0, 1, 2], &[0, 1]);

    c.store(conn, LAST, 3, &[7]);
    assert_eq!(c.presence(2, LAST), c.presence(0, LAST));
    assert_ne!(c.presence(2, LAST - 1), c.presence(0, LAST - 1));
}
