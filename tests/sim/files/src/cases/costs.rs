//! What work leaves on the image.

use super::*;

#[test]
fn a_file_that_is_filled_in_any_order_becomes_contiguous() {
    const BLOCKS: u64 = 256;
    for size in [0, BLOCKS * BLOCK] {
        let mut volume = Volume::new();
        let file = volume.create("file");
        let changes = AttrChanges { size: Some(size), ..AttrChanges::default() };
        volume.call(1, file, Op::SetAttr { changes, ctime: None }).unwrap();

        for index in 1..=BLOCKS {
            let offset = Some(index * 157 % BLOCKS * BLOCK);
            volume.call(1, file, Op::Write { offset, bytes: vec![1; BLOCK as usize] }).unwrap();
            assert_eq!(volume.leader.kind().space().unwrap().used_bytes, index * BLOCK);
        }

        let map = volume.call(1, file, Op::Map { offset: 0, len: u32::MAX });
        assert!(matches!(&map, Ok(Body::Map { pieces, .. }) if pieces.len() <= 2), "{map:?}");
        volume.take_over();
    }
}

#[test]
fn a_short_open_writes_nothing_and_others_outlast_a_takeover() {
    let mut volume = Volume::new();
    let [long, removed] = ["long", "removed"].map(|name| volume.put(name));
    let open = Op::Open { read: true, write: false };

    let commits = volume.leader.commits();
    volume.call(2, long, open.clone()).unwrap();
    volume.call(2, long, Op::Close).unwrap();
    volume.pass(1);
    assert_eq!(volume.leader.commits(), commits);

    volume.call(2, long, open.clone()).unwrap();
    volume.pass(1);
    volume.call(2, removed, open).unwrap();
    volume.remove("removed");
    volume.take_over();
    volume.remove("long");
    volume.pass(30);
    assert_eq!(volume.blocks(), 2);
}

#[test]
fn files_that_are_removed_one_by_one_are_destroyed_in_batches() {
    const STEP_MS: u64 = 25;
    let mut volume = Volume::new();
    for _ in 0..1_000 / STEP_MS {
        volume.now.mono = volume.now.mono.plus_ms(STEP_MS);
        volume.create("file");
        volume.remove("file");
    }

    let commits = volume.leader.commits();
    for _ in 0..2 * RETENTION_MS / STEP_MS {
        volume.now.mono = volume.now.mono.plus_ms(STEP_MS);
        volume.turn();
    }
    assert_eq!(volume.leader.commits() - commits, 2);
}
