//! Which objects a primary calls vacant.

use super::cluster::*;
use super::layers::{head, register, settle, snapshot, tell_layers};
use super::newest::{contents, power_cut};
use crate::ToData;
use placement::absentee::Absentee;
use placement::layers::Parent;
use reactor::ConnId;
use wire::stripe_query::FLAG_STRIPE_QUERY;
use wire::{FrameKind, Header, HoldNumber, ImageId, Layer, OBJECT_BYTES, Status};

const ALL: [usize; 3] = [0, 1, 2];
const EVERY_OBJECT: u32 = u32::MAX;

fn serving() -> (Cluster, ConnId) {
    let mut c = Cluster::new(1);
    c.decide(0, &ALL, &ALL);
    register(&mut c);
    let conn = c.dial(0, 1);
    (c, conn)
}

fn query(kind: FrameKind) -> Header {
    Header { object: object(7), flags: FLAG_STRIPE_QUERY, ..Header::new(kind, 0) }
}

fn answer(c: &mut Cluster, conn: ConnId, query: Header) -> Header {
    let request = c.request(conn, query, None);
    c.status(request);
    c.replies[&request].header
}

/// The vacant objects for a block query, and for a discard.
fn vacant(c: &mut Cluster, conn: ConnId) -> [u32; 2] {
    [FrameKind::Read, FrameKind::Zero].map(|kind| answer(c, conn, query(kind)).vacant_objects())
}

#[test]
fn an_object_is_not_vacant_while_it_has_data_or_its_discard_may_be_undone() {
    let (mut c, conn) = serving();
    [3, 7, 31, 32].into_iter().for_each(|index| c.put(conn, index, 0, 1));
    let others = !(1 << 3 | 1 << 7 | 1 << 31);
    assert_eq!(vacant(&mut c, conn), [others; 2]);

    c.world.borrow_mut().hold(0, 2);
    let discard = c.zero(conn, 3, 0, 1);
    assert_eq!(vacant(&mut c, conn), [others; 2]);

    c.world.borrow_mut().release(0, 2);
    assert_eq!(c.status(discard), Status::Ok);
    assert_eq!(vacant(&mut c, conn), [others | 1 << 3; 2]);
    assert_eq!(c.get(conn, 7, 0), 1, "a query changes nothing");
    c.assert_idle(0);
}

#[test]
fn an_object_that_the_primary_still_awaits_is_not_vacant() {
    let (mut c, conn) = serving();
    c.put(conn, 0, 0, 1);
    let back = [0, 1].map(|node| (node, contents(&mut c, node)));
    c.put(conn, 5, 0, 2);
    power_cut(&mut c, back.into());
    c.decide(0, &ALL, &ALL);
    c.wait("active", |c| {
        c.nodes[&0].core.pgs.iter().any(|(_, pg)| pg.primary.as_ref().is_some_and(|primary| primary.serves()))
    });
    c.world.borrow_mut().hold(2, 0);

    let conn = c.dial(0, 1);
    assert_eq!(answer(&mut c, conn, query(FrameKind::Read)).vacant_objects(), !(1 << 0 | 1 << 5));
    assert_eq!(c.presence(0, 5), engine_store::Presence::Absent);
}

#[test]
fn nothing_is_vacant_for_the_discard_of_a_former_holder() {
    let (mut c, conn) = serving();
    c.tell(0, ToData::Hold { image: object(0).image, hold: Some((HoldNumber(7), false)) });

    for (hold, expected) in [(0, 0), (6, 0), (7, EVERY_OBJECT)] {
        let discard = query(FrameKind::Zero).with_hold(HoldNumber(hold));
        assert_eq!(answer(&mut c, conn, discard).vacant_objects(), expected, "under number {hold}");
    }
}

#[test]
fn nothing_is_vacant_for_a_discard_until_the_record_says_that_holes_are_erased() {
    let (mut c, conn) = serving();
    c.decide(0, &[0, 1], &[0, 1]);

    for (holes_erased, expected) in [(false, 0), (true, EVERY_OBJECT)] {
        c.record.absentees = vec![Absentee {
            slice: slice(2),
            holes_erased,
            confirmed: None,
            unpurged: None,
            absent_in: None,
        }];
        c.announce();
        c.pass(20);
        assert_eq!(vacant(&mut c, conn), [EVERY_OBJECT, expected]);
    }
}

#[test]
fn all_layers_count_and_nothing_is_vacant_for_a_discard_that_waits_for_a_snapshot() {
    let (mut c, conn) = serving();
    c.put(conn, 1, 0, 1);
    tell_layers(&mut c, 20, &snapshot());
    assert_eq!(vacant(&mut c, conn), [!0b10, 0]);

    settle(&mut c, 20);
    c.put(conn, 2, 0, 1);
    assert_eq!(vacant(&mut c, conn), [!0b110; 2]);

    let unknown = Some(Layer(5));
    for (snapshot, since) in [(unknown, None), (None, unknown)] {
        assert_eq!(
            answer(&mut c, conn, query(FrameKind::Read).with_snapshots(snapshot, since)).vacant_objects(),
            0
        );
    }
}

#[test]
fn a_clone_refers_to_its_parent_as_far_as_that_reaches() {
    let (mut c, conn) = serving();
    c.put(conn, 1, 0, 1);

    let size_bytes = 3 * OBJECT_BYTES as u64 + 4096;
    let parent =
        Parent { names_pool: None, pool: object(0).pool, image: ImageId(0), layer: Layer(3), size_bytes };
    tell_layers(&mut c, 20, &[head(Some(parent))]);
    settle(&mut c, 20);

    let reply = answer(&mut c, conn, query(FrameKind::Zero));
    assert_eq!((reply.status, reply.vacant_objects()), (Status::Inherited, !0b10));
    assert_eq!((reply.referral().blocks, reply.referral().parent.layer()), (0b1101, Layer(3)));
}
