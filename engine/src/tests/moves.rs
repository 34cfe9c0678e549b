//! Blocks that are moved, beside clients and without them.

use super::cluster::{Cluster, PG, object};
use reactor::ConnId;
use wire::{FrameKind, Header, OBJECT_BLOCKS, OBJECT_BYTES, Status};

const OBJECTS: u64 = 8;

fn scan(c: &mut Cluster, conn: ConnId, index: u64) {
    let header = Header { blocks: OBJECT_BLOCKS as u16, pg: PG, ..Header::new(FrameKind::Read, 0) };
    let request = c.request(conn, Header { object: object(index), ..header }, None);
    assert_eq!(c.status(request), Status::Ok);
}

fn moved_objects(c: &Cluster, node: usize) -> u64 {
    c.nodes[&node].core.shared.store_ref(0).unwrap().stats().moved_bytes >> 17
}

fn with_scattered_objects() -> (Cluster, ConnId) {
    let mut c = Cluster::new(61);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    for (block, index) in
        (0..OBJECT_BLOCKS as u32).flat_map(|block| (0..OBJECTS).map(move |index| (block, index)))
    {
        c.put(conn, index, block, block as u8 + 1);
    }
    (c, conn)
}

#[test]
fn a_scan_that_meets_no_write_puts_its_objects_in_order_as_it_goes() {
    let (mut c, conn) = with_scattered_objects();
    let before = c.presence(0, 0);

    let bytes_read = |c: &Cluster| c.nodes[&0].core.shared.store_ref(0).unwrap().stats().read_bytes;
    let read_before = bytes_read(&c);
    (0..OBJECTS).for_each(|index| scan(&mut c, conn, index));
    let read_by_scan = bytes_read(&c) - read_before;

    (0..50).for_each(|_| assert_eq!(c.get(conn, 0, 7), 8));
    assert_eq!([0, 1, 2].map(|node| moved_objects(&c, node)), [OBJECTS, 0, 0]);
    assert!(read_by_scan < 2 * OBJECTS * OBJECT_BYTES as u64, "the moves have read the objects again");
    assert!(c.equal(&[0, 1, 2]) && c.presence(0, 0) == before);
}

#[test]
fn moves_keep_to_their_share_of_a_busy_core_take_its_gaps_and_no_copy_learns_of_them() {
    let (mut c, conn) = with_scattered_objects();
    let before = c.presence(0, 0);

    // A write that stays in flight keeps the core busy.
    c.world.borrow_mut().hold(0, 1);
    let write = c.write(conn, OBJECTS, 0, 1);
    (0..OBJECTS).for_each(|index| scan(&mut c, conn, index));
    (0..50).for_each(|_| assert_eq!(c.get(conn, 0, 7), 8));
    // Each move costs what twenty such scans earn.
    assert!((1..=2).contains(&moved_objects(&c, 0)), "{}", moved_objects(&c, 0));

    c.world.borrow_mut().release(0, 1);
    assert_eq!(c.status(write), Status::Ok);
    (0..50).for_each(|_| assert_eq!(c.get(conn, 0, 7), 8));
    assert_eq!([0, 1, 2].map(|node| moved_objects(&c, node)), [OBJECTS, 0, 0]);
    assert!(c.equal(&[0, 1, 2]) && c.presence(0, 0) == before);
    assert_eq!(c.get(conn, OBJECTS - 1, 31), 32);
}
