//! The distance on the device between an image's blocks and its own copies of them.
use crate::common::*;
use engine_store::*;
use std::collections::BTreeSet;
use std::sync::Arc;
use wire::ImageId;

const MEDIA: [Medium; 3] = [Medium::Flash, Medium::HardDisk, Medium::Pair];
const MIB_BLOCKS: u64 = 256;
const OBJECTS: u64 = 8;
const FIRST_COPY: u64 = 64;
/// What the blocks are filled with.
const ORIGINAL: u64 = 0x0111_1111;
const COPY: u64 = 0x0222_2222;

fn slice(medium: Medium) -> (TestEnv, SliceStore) {
    let mut env = TestEnv::new(64 << 20, DiskKind { medium, ..DiskKind::default() }, 1);
    let geometry = prepare(&mut env);
    let store = open(&mut env, geometry);
    (env, store)
}

fn mirrored() -> MirroredImages {
    let copies = FIRST_COPY..FIRST_COPY + OBJECTS;
    MirroredImages { images: Arc::new([ImageId(1)].into()), originals_end: copies.end, copies }
}

/// Commits as a volume makes them, between the writes of another image.
fn commit(env: &mut TestEnv, store: &mut SliceStore, count: u64) {
    for number in 1..=count {
        let index = number % OBJECTS;
        let block = env.below(29) as u32;
        write_now(env, store, object(1, index), number, block, &[ORIGINAL; 3]).unwrap();
        write_now(env, store, object(1, FIRST_COPY + index), number, block, &[COPY]).unwrap();
        write_now(env, store, object(2, number % 200), number, 0, &[1; 24]).unwrap();
        if number % 20 == 0 {
            write_back_all(env, store);
        }
    }
}

fn blocks_of(env: &TestEnv, value: u64) -> BTreeSet<u64> {
    env.blocks_with(&value.to_le_bytes()).map(|(block, _)| block).collect()
}

/// The least number of blocks between an original and a copy.
fn gap(originals: &BTreeSet<u64>, copies: &BTreeSet<u64>) -> u64 {
    originals
        .iter()
        .flat_map(|original| copies.iter().map(|copy| original.abs_diff(*copy) - 1))
        .min()
        .unwrap()
}

/// The same among the blocks whose loss the check notices.
fn gap_in_use(env: &TestEnv) -> u64 {
    let [originals, copies] = [ORIGINAL, COPY].map(|value| {
        let mut damaged = env.copy();
        for block in blocks_of(env, value) {
            damaged.write_bytes(block * B as u64, &[0; B]);
        }

        let findings = check_disk(&damaged).findings.into_iter();
        findings
            .filter_map(|finding| if let Finding::Data { block, .. } = finding { Some(block) } else { None })
            .collect()
    });
    gap(&originals, &copies)
}

#[test]
fn no_copy_is_written_or_moved_within_a_mib_of_an_original() {
    for medium in MEDIA {
        let (mut env, mut store) = slice(medium);
        store.set_mirrored_images(mirrored());
        commit(&mut env, &mut store, 600);

        let gap = gap(&blocks_of(&env, ORIGINAL), &blocks_of(&env, COPY));
        assert!(gap >= MIB_BLOCKS, "{medium:?}: {gap}");
        assert_eq!(check_disk(&env).findings, []);
    }
}

#[test]
fn blocks_of_an_earlier_release_are_moved_apart_once() {
    for medium in MEDIA {
        let (mut env, mut store) = slice(medium);
        commit(&mut env, &mut store, 20);
        assert!(gap_in_use(&env) < MIB_BLOCKS, "{medium:?}");
        store.set_mirrored_images(mirrored());

        for has_work in [true, false] {
            for index in (0..OBJECTS).chain(mirrored().copies) {
                store.scrub(&mut env, index, object(1, index), u32::MAX).unwrap();
            }
            let moved: u64 =
                (0..DefragOptions::default().after_s).map(|_| write_back_all(&mut env, &mut store)).sum();
            assert_eq!(moved > 0, has_work, "{medium:?}");
            assert!(gap_in_use(&env) >= MIB_BLOCKS, "{medium:?}");
        }
    }
}
