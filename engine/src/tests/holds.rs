//! Images that somebody holds.

use super::cluster::*;
use crate::ToData;
use crate::planted::Planted;
use reactor::ConnId;
use wire::{BLOCK_BYTES, FrameKind, Header, HoldNumber, ImageId, Status};

fn write_as(c: &mut Cluster, conn: ConnId, hold: u64, block: u32, fill: u8) -> u64 {
    let mut header = Header::new(FrameKind::Write, 0).with_hold(HoldNumber(hold));
    (header.object, header.block, header.blocks) = (object(1), block, 1);
    c.request(conn, header, Some(vec![fill; BLOCK_BYTES]))
}

/// What a new holder says to every primary.
fn tell(c: &mut Cluster, conn: ConnId, hold: u64) -> u64 {
    let mut header = Header::new(FrameKind::Read, 0).with_hold(HoldNumber(hold));
    header.object = object(1);
    c.request(conn, header, None)
}

/// A change that waits while the image is taken over is not made any more, nor is what comes later.
pub(super) fn former_holder(planted: Planted) {
    let mut c = Cluster::with(91, planted);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    let first = write_as(&mut c, conn, 1, 0, 1);
    assert_eq!(c.status(first), Status::Ok);
    c.world.borrow_mut().hold(0, 2);
    let in_flight = write_as(&mut c, conn, 1, 0, 2);
    // It cannot start before the other has ended.
    let mut header = Header::new(FrameKind::Write, 0).with_hold(HoldNumber(1));
    (header.object, header.blocks) = (object(1), 1);
    let waiting = c.request(conn, header, Some(vec![3; 512]));
    c.pass(5);
    let told = tell(&mut c, conn, 2);
    assert_eq!(c.status(told), Status::Ok);
    let late = write_as(&mut c, conn, 1, 1, 4);
    c.world.borrow_mut().release(0, 2);
    assert_eq!(c.status(in_flight), Status::Ok, "it was in flight already");
    assert_eq!((c.status(waiting), c.status(late)), (Status::Fenced, Status::Fenced));
    assert_eq!((c.get(conn, 1, 0), c.get(conn, 1, 1)), (2, 0));
    let own = write_as(&mut c, conn, 2, 1, 5);
    assert_eq!(c.status(own), Status::Ok);
}

#[test]
fn what_a_former_holder_sends_is_refused_also_if_it_came_before() {
    former_holder(Planted::none());
}

#[test]
fn a_new_primary_knows_the_holder_from_the_metadata() {
    let mut c = Cluster::new(92);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let image = ImageId(1);
    c.tell(1, ToData::Hold { image, hold: Some((HoldNumber(7), false)) });
    c.decide(1, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(1, 1);
    for (hold, status) in [(0, Status::Invalid), (6, Status::Fenced), (7, Status::Ok), (8, Status::Ok)] {
        let request = write_as(&mut c, conn, hold, 0, 1);
        assert_eq!(c.status(request), status, "under number {hold}");
    }
    c.tell(1, ToData::Hold { image, hold: Some((HoldNumber(8), true)) });
    for (hold, status) in [(0, Status::Ok), (7, Status::Fenced), (8, Status::Ok)] {
        let request = write_as(&mut c, conn, hold, 0, 1);
        assert_eq!(c.status(request), status, "under number {hold}, once it was given back");
    }
    c.tell(1, ToData::Hold { image, hold: None });
    let request = write_as(&mut c, conn, 1, 0, 1);
    assert_eq!(c.status(request), Status::Ok);
}
