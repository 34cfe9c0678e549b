//! Clients that have not heard that an image is smaller, larger or gone.

use super::cluster::*;
use crate::ToData;
use crate::msg::{ImageEnd, OrphanScope};
use engine_store::Presence;
use reactor::ConnId;
use wire::{BLOCK_BYTES, FrameKind, Header, ImageId, OBJECT_BYTES, Revision, Status};

const IMAGE: ImageId = ImageId(1);

pub(super) fn resize(c: &mut Cluster, bytes: usize, revision: u64) {
    c.tell(
        0,
        ToData::Image {
            image: IMAGE,
            end: Some(ImageEnd { names_pool: None, size_bytes: bytes as u64, revision: Revision(revision) }),
        },
    );
}

fn write(c: &mut Cluster, conn: ConnId, index: u64, block: u32) -> Status {
    let mut header = Header::new(FrameKind::Write, 0);
    (header.object, header.block, header.blocks) = (object(index), block, 1);
    let request = c.request(conn, header, Some(vec![7; BLOCK_BYTES]));
    c.status(request)
}

pub(super) fn truncate(c: &mut Cluster, conn: ConnId, index: u64, revision: u64) -> Status {
    let mut header = Header::new(FrameKind::Delete, 0).with_truncation(Revision(revision));
    header.object = object(index);
    let request = c.request(conn, header, None);
    c.status(request)
}

fn serving(seed: u64) -> (Cluster, ConnId) {
    let mut c = Cluster::new(seed);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    resize(&mut c, 100 * OBJECT_BYTES, 10);
    let conn = c.dial(0, 1);
    (c, conn)
}

#[test]
fn nothing_is_written_behind_the_end_and_nothing_truncated_before_it() {
    let (mut c, conn) = serving(1);
    assert_eq!(write(&mut c, conn, 5, 0), Status::Ok);
    assert_eq!(truncate(&mut c, conn, 5, 11), Status::NotActive, "the primary would still take writes there");
    resize(&mut c, OBJECT_BYTES + BLOCK_BYTES, 11);
    assert_eq!(truncate(&mut c, conn, 5, 11), Status::Ok);
    let late = [(1, 0), (1, 1), (5, 0)].map(|(index, block)| write(&mut c, conn, index, block));
    assert_eq!(late, [Status::Ok, Status::NotActive, Status::NotActive]);
    resize(&mut c, 100 * OBJECT_BYTES, 13);
    assert_eq!(c.get(conn, 5, 0), 0);
    assert_eq!(write(&mut c, conn, 5, 0), Status::Ok);
    assert_eq!(truncate(&mut c, conn, 5, 11), Status::Invalid, "of a command that slept");
    assert_eq!(c.get(conn, 5, 0), 7);
}

#[test]
fn a_removed_image_takes_no_writes_and_its_orphans_go_on_all_copies() {
    let (mut c, conn) = serving(2);
    (0..40).for_each(|index| c.put(conn, index, 0, 1));
    let live = |c: &Cluster| {
        (0..3)
            .flat_map(|node| (0..40).map(move |index| c.presence(node, index)))
            .filter(|one| matches!(one, Presence::Live(_)))
            .count()
    };
    let sweep = |c: &mut Cluster| {
        c.lease(0, 60_000);
        for _ in 0..3 {
            c.pass(1_500);
            c.tell(
                0,
                ToData::OrphanScope {
                    slice: slice(0),
                    pool: PG.pool,
                    scope: OrphanScope::Of { pg_count: 1, settled: [].into() },
                },
            );
        }
    };
    c.tell(0, ToData::Image { image: IMAGE, end: None });
    sweep(&mut c);
    assert_eq!(live(&c), 120, "an image that the core has not heard of is not an orphan");
    c.tell(0, ToData::AllImages { below: ImageId(2) });
    assert_eq!(write(&mut c, conn, 50, 0), Status::NotFound);
    sweep(&mut c);
    assert_eq!(live(&c), 0);
    assert!(c.equal(&[0, 1, 2]));
}
