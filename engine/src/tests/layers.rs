//! Snapshots and clones, in the orders of events that seeds seldom meet.

use super::cluster::*;
use crate::ToData;
use crate::msg::{ImageEnd, LayerChange, OrphanScope, Record};
use crate::planted::Planted;
use engine_store::Presence;
use placement::layers::{Layers, Lineage, Parent};
use reactor::ConnId;
use wire::layers::Question;
use wire::{BLOCK_BYTES, FrameKind, Header, ImageId, Layer, Revision, SliceId, Status};

const IMAGE: ImageId = ImageId(1);

fn tell_all(c: &mut Cluster, msg: impl Fn() -> ToData) {
    (0..3).for_each(|node| c.tell(node, msg()));
    c.pass(20);
}

pub(super) fn tell_layers(c: &mut Cluster, revision: u64, changes: &[LayerChange]) {
    tell_all(c, || ToData::Layers {
        revision: Revision(revision),
        changes: changes.iter().map(|change| (IMAGE, change.clone())).collect(),
    });
}

pub(super) fn settle(c: &mut Cluster, revision: u64) {
    tell_all(c, || ToData::Settled(Revision(revision)));
}

pub(super) fn head(parent: Option<Parent>) -> LayerChange {
    let head = Lineage { layer: Layer(1), gaps: Vec::new() };
    LayerChange::Head(Record::Is((
        Layers { image: IMAGE, pool: object(0).pool, head, parent, ..Layers::default() },
        Revision(20),
    )))
}

pub(super) fn snapshot() -> [LayerChange; 2] {
    [head(None), LayerChange::Snapshot(Layer::BASE, Record::Is(Lineage::default()))]
}

/// An image whose first four blocks are ones.
fn written() -> (Cluster, ConnId) {
    written_with(Planted::none())
}

/// The cores hear of the image.
pub(super) fn register(c: &mut Cluster) {
    tell_all(c, || ToData::Image {
        image: IMAGE,
        end: Some(ImageEnd { names_pool: None, size_bytes: 1 << 30, revision: Revision(10) }),
    });
    tell_all(c, || ToData::AllImages { below: ImageId(2) });
}

fn written_with(planted: Planted) -> (Cluster, ConnId) {
    let mut c = Cluster::with(1, planted);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    register(&mut c);
    let conn = c.dial(0, 1);
    (0..4).for_each(|block| c.put(conn, 0, block, 1));
    (c, conn)
}

/// The same with a snapshot, and a two in the first block since.
fn overwritten() -> (Cluster, ConnId) {
    let (mut c, conn) = written();
    tell_layers(&mut c, 20, &snapshot());
    let write = c.write(conn, 0, 0, 2);
    c.pass(1_500);
    assert!(!c.replies.contains_key(&write), "others may still write into the snapshot");
    settle(&mut c, 20);
    assert_eq!(c.status(write), Status::Ok);
    (c, conn)
}

pub(super) fn read_snapshot(c: &mut Cluster, conn: ConnId, slice: SliceId) -> Result<u8, Status> {
    let header = Header {
        object: object(0),
        blocks: 1,
        slice,
        ..Header::new(FrameKind::Read, 0).with_wanted_blocks(1)
    };
    let read = c.request(conn, header.with_snapshots(Some(Layer::BASE), None), None);
    match c.status(read) {
        Status::Ok => Ok(c.byte_of(read)),
        status => Err(status),
    }
}

/// Layer and blocks of data of each object of the first stack.
fn stack(c: &Cluster) -> Vec<(u32, u32)> {
    assert!(c.equal(&[0, 1, 2]));
    let store = c.nodes[&2].core.shared.store_ref(0).unwrap();
    store.stack(object(0).in_layer(Layer::MAX)).map(|level| (level.layer.0, level.data)).collect()
}

#[test]
fn a_removed_snapshot_stays_until_all_have_heard_and_then_only_the_difference_moves() {
    let (mut c, conn) = overwritten();
    tell_layers(&mut c, 21, &[LayerChange::Snapshot(Layer::BASE, Record::Gone)]);
    c.pass(3_000);
    assert_eq!(stack(&c), [(1, 0b1), (0, 0b1111)]);
    assert_eq!(read_snapshot(&mut c, conn, SliceId(0)), Ok(1));
    settle(&mut c, 21);
    c.pass(3_000);
    assert_eq!(stack(&c), [(0, 0b1111)]);
    assert_eq!([0, 1].map(|block| c.get(conn, 0, block)), [2, 1]);
    assert_eq!(read_snapshot(&mut c, conn, SliceId(0)), Err(Status::NotFound));
    assert_eq!(c.nodes[&0].core.shared.metrics.compacted_bytes.get(), BLOCK_BYTES as u64);
    c.assert_idle(0);
}

#[test]
fn a_damaged_record_stops_its_image_and_costs_no_data() {
    let (mut c, conn) = overwritten();
    for (revision, harm) in
        [(21, LayerChange::Snapshot(Layer::BASE, Record::Damaged)), (23, LayerChange::Head(Record::Gone))]
    {
        tell_layers(&mut c, revision, &[harm]);
        settle(&mut c, revision);
        c.pass(3_000);
        let write = c.write(conn, 0, 0, 3);
        assert_eq!(c.status(write), Status::NotActive);
        tell_layers(&mut c, revision + 1, &snapshot());
        settle(&mut c, revision + 1);
        assert_eq!((c.get(conn, 0, 0), read_snapshot(&mut c, conn, SliceId(0))), (2, Ok(1)));
    }
}

#[test]
fn a_member_serves_a_snapshot_only_with_all_of_it_and_a_lease() {
    let (mut c, conn) = written();
    let member = c.dial(1, 1);
    c.lease(1, 5_000);
    c.world.borrow_mut().hold(0, 2);
    let write = c.write(conn, 0, 0, 2);
    c.pass(20);
    tell_layers(&mut c, 20, &snapshot());
    settle(&mut c, 20);
    c.pass(1_100);
    assert_eq!(
        read_snapshot(&mut c, member, slice(1)),
        Err(Status::NotPrimary),
        "the write may yet be undone"
    );
    c.world.borrow_mut().release(0, 2);
    assert_eq!(c.status(write), Status::Ok);
    c.pass(1_500);
    assert_eq!(read_snapshot(&mut c, member, slice(1)), Ok(2));
    c.pass(5_000);
    assert_eq!(read_snapshot(&mut c, member, slice(1)), Err(Status::NotPrimary));
}

/// Whether an image scan finds data in the snapshot's first block.
fn scan_snapshot(c: &mut Cluster, conn: ConnId) -> Result<bool, Status> {
    let header = Header { object: object(0), ..Header::new(FrameKind::List, 0) };
    let scan = c.request(
        conn,
        header.with_question(Question::Blocks { snapshot: Some(Layer::BASE), since: None }),
        None,
    );
    match c.status(scan) {
        Status::Ok => {
            let pairs = wire::entry::decode_pairs(c.replies[&scan].payload.as_ref().unwrap().as_slice());
            Ok(pairs.into_iter().flatten().any(|(_, masks)| masks & 1 == 1))
        }
        status => Err(status),
    }
}

#[test]
fn a_scan_does_not_show_a_discard_that_a_failover_undoes() {
    let cases = [
        (Planted::none(), Err(Status::NotActive)),
        #[cfg(feature = "planted")]
        (Planted::with(crate::planted::Bug::ScanShowsUnconfirmed), Ok(false)),
    ];
    for (planted, early) in cases {
        let (mut c, conn) = written_with(planted);
        c.world.borrow_mut().hold(0, 2);
        c.zero(conn, 0, 0, 1);
        c.pass(20);
        tell_layers(&mut c, 20, &snapshot());
        settle(&mut c, 20);
        assert_eq!(scan_snapshot(&mut c, conn), early);
        c.crash(0);
        c.crash(1);
        c.decide(2, &[2], &[2]);
        let conn = c.dial(2, 1);
        assert_eq!(read_snapshot(&mut c, conn, SliceId(0)), Ok(1));
        assert_eq!(scan_snapshot(&mut c, conn), Ok(true));
    }
}

#[test]
fn a_removed_image_does_not_read_as_what_is_left_of_it() {
    let (mut c, conn) = overwritten();
    tell_all(&mut c, || ToData::Image { image: IMAGE, end: None });
    tell_layers(
        &mut c,
        21,
        &[LayerChange::Head(Record::Gone), LayerChange::Snapshot(Layer::BASE, Record::Gone)],
    );
    settle(&mut c, 21);
    for blocks in [0, 1] {
        let header = Header { object: object(0), blocks, ..Header::new(FrameKind::Read, 0) };
        let read = c.request(conn, header, None);
        assert_eq!(c.status(read), Status::NotFound);
    }
}

#[test]
fn only_zeroes_become_whiteouts() {
    let (mut c, conn) = overwritten();
    let header = Header { object: object(0), block: 1, blocks: 2, ..Header::new(FrameKind::Write, 0) };
    let write = c.request(conn, header, Some(super::merge::like_zeroes(2 * BLOCK_BYTES)));
    assert_eq!(c.status(write), Status::Ok);
    assert_eq!(stack(&c), [(1, 0b11), (0, 0b1111)]);
    assert_eq!([2, 3].map(|block| c.get(conn, 0, block)), [0, 1]);
}

#[test]
fn a_read_is_referred_to_the_parent_or_waits_until_the_primary_has_heard_of_the_image() {
    let (mut c, conn) = written();
    tell_layers(
        &mut c,
        20,
        &[head(Some(Parent {
            names_pool: None,
            pool: object(0).pool,
            image: ImageId(0),
            layer: Layer(3),
            size_bytes: 1 << 30,
        }))],
    );
    settle(&mut c, 20);
    let cases = [(1, Status::Inherited), (2, Status::NotActive)];
    for (image, status) in cases {
        let object = wire::ObjectId { image: ImageId(image), ..object(7) };
        let read = c.request(conn, Header { object, blocks: 1, ..Header::new(FrameKind::Read, 0) }, None);
        assert_eq!(c.status(read), status);
    }
}

fn discard(c: &mut Cluster, conn: ConnId, index: u64, block: u32, blocks: u16) -> Status {
    let request = c.zero(conn, index, block, blocks);
    c.status(request)
}

fn await_nothing(c: &mut Cluster, object: wire::ObjectId) {
    let lookup = |c: &Cluster, node| c.nodes[&node].core.shared.store_ref(0).unwrap().lookup(object);
    c.wait("no trace of the object", |c| (0..3).all(|node| lookup(c, node) == Presence::Absent));
}

#[test]
fn an_object_goes_with_its_last_block_and_can_be_made_again() {
    let (mut c, conn) = written();
    (0..3).for_each(|block| assert_eq!(discard(&mut c, conn, 0, block, 1), Status::Ok));
    assert_eq!(stack(&c), [(0, 0b1000)]);
    // The second meets a tombstone that is still in flight.
    for request in [c.zero(conn, 0, 3, 1), c.zero(conn, 0, 9, 1)] {
        assert_eq!(c.status(request), Status::Ok);
    }
    let Presence::Tombstone(deleted) = c.presence(2, 0) else { panic!("{:?}", c.presence(2, 0)) };
    await_nothing(&mut c, object(0));
    c.put(conn, 0, 1, 5);
    assert!(c.presence(2, 0).version() > Some(deleted));
    assert_eq!([1, 3].map(|block| c.get(conn, 0, block)), [5, 0]);
}

#[test]
fn whiteouts_stay_only_where_they_hide_something() {
    let (mut c, conn) = overwritten();
    c.put(conn, 1, 0, 2);
    (0..2).for_each(|index| assert_eq!(discard(&mut c, conn, index, 0, 1), Status::Ok));
    await_nothing(&mut c, object(1).in_layer(Layer(1)));
    assert_eq!(stack(&c), [(1, 0), (0, 0b1111)]);
}

#[test]
fn a_full_slice_refuses_only_discards_that_need_a_record() {
    let (mut c, conn) = written();
    c.put(conn, 1, 0, 1);
    tell_layers(&mut c, 20, &snapshot());
    settle(&mut c, 20);
    c.put(conn, 0, 0, 2);
    tell_all(&mut c, || {
        ToData::Full(crate::msg::FullSlices { slices: [slice(2)].into(), ..Default::default() })
    });
    assert_eq!(
        [0, 1, 2].map(|index| discard(&mut c, conn, index, 0, 32)),
        [Status::Ok, Status::NoSpace, Status::Ok]
    );
    assert_eq!([0, 1].map(|index| c.get(conn, index, 0)), [0, 1]);
}

#[test]
fn empty_objects_that_an_earlier_release_left_are_deleted() {
    let mut c = Cluster::new(1);
    (0..3).for_each(|node| c.fill(node, 1..40));
    tell_all(&mut c, || ToData::AllImages { below: ImageId(1) });
    c.record.epoch = wire::Epoch(1);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    c.wait_state(0, crate::PgState::Clean);
    let conn = c.dial(0, 1);
    tell_all(&mut c, || ToData::Image {
        image: IMAGE,
        end: Some(ImageEnd { names_pool: None, size_bytes: 1 << 30, revision: Revision(10) }),
    });
    c.put(conn, 7, 0, 1);
    for _ in 0..10 {
        c.pass(500);
        let scope = OrphanScope::Of { pg_count: 1, settled: Default::default() };
        c.tell(0, ToData::OrphanScope { slice: slice(0), pool: PG.pool, scope });
    }
    (1..40).filter(|index| *index != 7).for_each(|index| await_nothing(&mut c, object(index)));
    assert_eq!(c.get(conn, 7, 0), 1);
}

/// The blocks that a node has last reported for the image.
fn charged(c: &Cluster, node: usize) -> Option<u64> {
    let told = c.told();
    let report = told.iter().rev().find_map(|(from, msg)| match msg {
        crate::msg::ToControl::PgReport(report) if *from == node => Some(report),
        _ => None,
    });
    Some(report?.images.as_ref()?.first()?.1)
}

/// An image of four blocks, with an exempt snapshot.
fn backed_up() -> (Cluster, ConnId) {
    let (mut c, conn) = written();
    tell_layers(&mut c, 20, &[snapshot().to_vec(), vec![LayerChange::Exemption(Layer::BASE, true)]].concat());
    settle(&mut c, 20);
    (c, conn)
}

#[test]
fn blocks_that_only_an_exempt_snapshot_holds_are_not_charged_by_any_primary() {
    let (mut c, conn) = backed_up();
    // More objects than one turn examines.
    for index in 1..=300 {
        c.put(conn, index, 0, 1);
    }
    for block in [0, 1, 4] {
        c.put(conn, 0, block, 2);
    }
    c.pass(5_000);
    assert_eq!(charged(&c, 0), Some(305));

    let discard = c.zero(conn, 0, 2, 1);
    assert_eq!(c.status(discard), Status::Ok);
    c.pass(5_000);
    assert_eq!(charged(&c, 0), Some(304));

    c.decide(1, &[0, 1, 2], &[0, 1, 2]);
    c.wait("the successor's count", |c| charged(c, 1).is_some());
    assert_eq!(charged(&c, 1), Some(304));

    tell_layers(&mut c, 21, &[LayerChange::Exemption(Layer::BASE, false)]);
    c.pass(3_000);
    assert_eq!(charged(&c, 1), Some(307));
}

#[test]
fn at_a_quota_only_blocks_that_are_shared_with_exempt_snapshots_can_be_replaced() {
    let (mut c, conn) = backed_up();
    tell_all(&mut c, || ToData::OverQuota(Some(std::sync::Arc::new([IMAGE].into()))));
    let write = |c: &mut Cluster, block| {
        let request = c.write(conn, 0, block, 2);
        c.status(request)
    };
    assert_eq!([0, 4].map(|block| write(&mut c, block)), [Status::Ok, Status::NoSpace]);

    tell_layers(&mut c, 21, &[LayerChange::Exemption(Layer::BASE, false)]);
    assert_eq!([0, 1].map(|block| write(&mut c, block)), [Status::Ok, Status::NoSpace]);
}
