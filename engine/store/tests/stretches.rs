//! A drive loses a stretch of blocks at once. That may cost the data in it, and nothing else.
use crate::common::*;
use engine_store::*;
use std::collections::BTreeSet;
use std::ops::Range;
use wire::{DiskUuid, SliceId};

const MEDIA: [Medium; 3] = [Medium::Flash, Medium::HardDisk, Medium::Pair];
const MIB_BLOCKS: u64 = 256;

/// A slice whose objects have one block each.
struct Slice {
    env: TestEnv,
    geometry: SliceGeometry,
    store: SliceStore,
    objects: u64,
}

impl Slice {
    fn new(medium: Medium, mib: u64) -> Self {
        let mut env = TestEnv::new(mib << 20, DiskKind { medium, ..DiskKind::default() }, 1);
        let geometry = prepare(&mut env);
        Self { store: open(&mut env, geometry), env, geometry, objects: 0 }
    }

    /// One commit for each new object.
    fn write(&mut self, count: u64) {
        for index in self.objects..self.objects + count {
            write_now(&mut self.env, &mut self.store, object(1, index), 1, 0, &[index + 1]).unwrap();
        }
        self.objects += count;
    }

    fn tick(&mut self) {
        self.store.tick();
        settle(&mut self.env, &mut self.store);
    }

    fn reopen(&mut self) {
        self.store = open(&mut self.env, self.geometry);
    }

    fn checkpoint(&mut self) {
        close(&mut self.env, &mut self.store);
        self.reopen();
    }

    fn first_block(&self) -> u64 {
        self.env.first_byte() / B as u64
    }

    /// The aligned stretches that have a block with this magic.
    fn stretches_with(&self, magic: &[u8], len: u64) -> Vec<Range<u64>> {
        let blocks =
            self.env.blocks_with(magic).map(|(block, _)| block).filter(|block| *block >= self.first_block());
        let starts: BTreeSet<u64> = blocks.map(|block| block / len * len).collect();
        assert!(!starts.is_empty());
        starts.into_iter().map(|start| start..start + len).collect()
    }

    /// A copy of the device with zeroes in a stretch.
    fn without(&self, stretch: &Range<u64>) -> TestEnv {
        let mut env = self.env.copy();
        env.write_bytes(stretch.start * B as u64, &vec![0; stretch.clone().count() * B]);
        env
    }

    /// The check and an opening both find all objects, and afterwards only what lay in the stretch is bad.
    fn assert_survives(&self, stretch: &Range<u64>) {
        let mut env = self.without(stretch);
        assert_eq!(check_disk(&env).slices[0].objects, self.objects, "{stretch:?}");
        assert_eq!(open(&mut env, self.geometry).stats().objects, self.objects, "{stretch:?}");

        for finding in check_disk(&env).findings {
            let (Finding::Data { block, .. } | Finding::Parity { block, .. }) = finding else {
                panic!("{finding}")
            };
            assert!(stretch.contains(&(self.first_block() + block)), "{finding}");
        }
    }

    fn write_copy(&mut self, place: u64, superblock: SliceSuper) {
        let mut bytes = vec![0; B];
        superblock.encode_copy(place, &mut bytes);
        self.env.write_bytes((self.first_block() + place) * B as u64, &bytes);
    }
}

#[test]
fn a_lost_mib_of_the_log_costs_no_record() {
    for medium in MEDIA {
        let mut slice = Slice::new(medium, 1024);
        slice.write(300);
        slice.tick();

        // After an opening the commits lie before the cut, and are found backwards.
        for _ in 0..2 {
            for stretch in slice.stretches_with(b"DRYC", MIB_BLOCKS) {
                slice.assert_survives(&stretch);
            }
            slice.reopen();
        }
    }
}

#[test]
fn commits_of_the_last_second_are_restored_without_an_anchor() {
    let mut slice = Slice::new(Medium::Flash, 64);
    slice.write(3);
    slice.checkpoint();
    slice.write(20);
    let stretches = slice.stretches_with(b"DRYC", 4);
    // The last commit has no copy yet.
    slice.write(6);

    for stretch in stretches {
        slice.assert_survives(&stretch);
    }
}

#[test]
fn a_lone_write_is_one_device_write() {
    for medium in MEDIA {
        let mut slice = Slice::new(medium, 1024);
        let before = slice.env.writes;
        slice.write(600);
        assert_eq!(slice.env.writes - before, 600, "{medium:?}");
    }
}

#[test]
fn commits_stay_apart_on_a_slice_that_is_full_and_aged() {
    let mut slice = Slice::new(Medium::Flash, 33);
    slice.env.drop_data = true;
    for step in 0..6000 {
        let is_whole = step < 200 || step % 50 == 0;
        let index = if step < 200 { step } else { slice.env.below(200) };
        let block = if is_whole { 0 } else { slice.env.below(32) as u32 };
        let values = vec![0; if is_whole { 32 } else { 1 }];
        write_now(&mut slice.env, &mut slice.store, object(1, index), 1, block, &values).unwrap();

        if step % 50 == 0 {
            for (block, bytes) in slice.env.blocks_with(b"DRYC") {
                let next = slice.first_block() + commit::decode(bytes).unwrap().next;
                assert!(block.abs_diff(next) > MIB_BLOCKS, "step {step}: {block} and {next}");
            }
        }
    }
}

#[test]
fn two_bad_pages_of_one_stripe_are_not_taken_for_one() {
    let mut slice = Slice::new(Medium::Flash, 64);
    slice.write(4000);
    slice.checkpoint();
    let pages = in_use(&slice.env, b"DRYO");
    let partner =
        |page: u64| pages.iter().find(|other| **other > page && (*other - page).is_multiple_of(MIB_BLOCKS));
    for page in pages.iter().find_map(|page| Some([page, partner(*page)?])).unwrap() {
        slice.env.damage(page * B as u64 + 200);
    }

    assert!(matches!(check_disk(&slice.env).findings[..], [Finding::Page { .. }, Finding::Page { .. }]));
    let opened = try_open(&mut slice.env, slice.geometry, StoreOptions::default());
    assert!(matches!(opened, Err(OpenError::Damaged { .. })));
}

#[test]
fn the_spare_stands_in_for_both_superblocks() {
    for medium in MEDIA {
        let mut slice = Slice::new(medium, 1024);
        slice.write(30);
        slice.checkpoint();
        slice.write(5);
        let both = slice.first_block()..slice.first_block() + 2;
        slice.assert_survives(&both);

        let mut env = slice.without(&both);
        for (block, repair) in both.clone().zip(check_disk(&env).repairs) {
            env.write_bytes(block * B as u64, &repair.bytes);
        }
        assert_eq!(check_disk(&env).findings, []);

        slice.env.lose(both);
        slice.reopen();
        assert_eq!(slice.store.stats().objects, 35);
        assert!(slice.env.unreadable.is_empty(), "they were rewritten");
    }
}

#[test]
fn a_slice_of_an_earlier_release_gets_a_spare_beside_its_data() {
    let mut slice = Slice::new(Medium::Flash, 64);
    // Its log goes through the usual place.
    let earlier = SliceSuper { log: SPARE_BLOCK, after_log: 0, spare: 0, ..*slice.store.superblock() };
    for copy in 0..2 {
        slice.write_copy(copy, earlier);
    }
    slice.reopen();
    assert!(slice.store.superblock().spare > SPARE_BLOCK);

    // At first the former spare is still there, and the newer one has to win.
    let both = slice.first_block()..slice.first_block() + 2;
    let opened = open(&mut slice.without(&both), slice.geometry);
    assert_eq!(opened.superblock().log, SPARE_BLOCK);

    slice.write(10);
    slice.assert_survives(&both);
}

#[test]
fn data_that_looks_like_a_spare_is_not_believed() {
    let mut slice = Slice::new(Medium::Flash, 64);
    let real = *slice.store.superblock();
    let place = SPARE_BLOCK + (real.blocks - SPARE_BLOCK) / 256;
    slice.write_copy(place, SliceSuper { spare: place, number: 1000, log_key: 1, ..real });

    let mut env = slice.without(&(slice.first_block()..slice.first_block() + 2));
    assert_eq!(
        try_open(&mut env, slice.geometry, StoreOptions::default()).err(),
        Some(SuperError::Blank.into())
    );
}

#[test]
fn the_misdirected_superblock_of_another_slice_is_passed_over() {
    let mut slice = Slice::new(Medium::Flash, 64);
    slice.write(3);
    slice.write_copy(1, SliceSuper { slice: SliceId(1), number: 1000, ..*slice.store.superblock() });
    slice.assert_survives(&(0..0));
}

#[test]
fn the_check_rebuilds_a_disks_superblock_from_all_its_slices_or_not_at_all() {
    let mut env = TestEnv::new(100 << 20, DiskKind::default(), 1);
    let slices = [4, 3, 2, 1].map(SliceId).to_vec();
    let plan = DiskPlan { cluster: CLUSTER, disk: DiskUuid(9), node: None, disk_bytes: env.size, slices };
    let layout = plan.layout().unwrap();
    for (offset, bytes) in plan.writes().unwrap().into_iter().filter(|(offset, _)| *offset >= 1 << 20) {
        env.write_bytes(offset, &bytes);
    }

    let report = check_disk(&env);
    assert_eq!(report.severity(), Some(Severity::Repairable));
    let repairs = Vec::from_iter(report.repairs.into_iter().map(|repair| (repair.offset, repair.bytes)));
    assert_eq!(repairs, DiskSuper::offsets().map(|offset| (offset, layout.encode())));

    env.write_bytes(layout.slices[2].offset, &[0; 2 * B]);
    assert_eq!(check_disk(&env).findings, [Finding::NoDisk(SuperError::Blank)]);
}
