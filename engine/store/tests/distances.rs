//! On an aged disk everything lies 1 MiB from what restores it, so any MiB may be lost.
use crate::common::*;
use engine_store::*;
use std::collections::BTreeSet;
use std::ops::Range;
use wire::{BlockCrcs, DiskUuid};

const MEDIA: [Medium; 3] = [Medium::Flash, Medium::HardDisk, Medium::Pair];
const MIB_BLOCKS: u64 = 256;
/// More pages than the parity has stripes. Only the first objects have data.
const OBJECTS: u64 = 3600;
const WHOLE_OBJECTS: u64 = 200;

struct AgedDisk {
    env: TestEnv,
    geometry: SliceGeometry,
    store: SliceStore,
    catalog: Catalog,
}

impl AgedDisk {
    fn new(medium: Medium) -> Self {
        let mut env = TestEnv::new(41 << 20, DiskKind { medium, discard: 0, ..DiskKind::default() }, 1);
        env.drop_data = true;
        let geometry = prepare(&mut env);
        // Earlier releases name no spare of the count.
        let (_, first) = env.blocks_with(b"DRYSLICE").next().unwrap();
        let mut bytes = vec![0; B];
        SliceSuper { spare_count: 0, ..SliceSuper::decode(first).unwrap() }.encode_into(&mut bytes);
        env.write_bytes(env.first_byte(), &bytes.repeat(2));

        let options = StoreOptions { spare_catalog: true, ..StoreOptions::default() };
        let store = try_open(&mut env, geometry, options).unwrap().0;
        let catalog = Catalog { number: 0, disk: DiskUuid(9), contents: vec![7; 3 * B] };
        let mut disk = Self { env, geometry, store, catalog };

        for index in 0..OBJECTS {
            disk.create(index);
        }
        for step in 0..1500 {
            let index = disk.env.below(OBJECTS);
            if step % 10 == 0 {
                disk.create(index);
            }
            disk.write(index % WHOLE_OBJECTS, step % 32, 1);
        }

        disk.env.drop_data = false;
        for offset in CATALOG_OFFSETS {
            disk.catalog.number += 1;
            disk.env.write_bytes(offset, &disk.catalog.encode().unwrap());
            for index in 0..6 {
                disk.create(index);
            }
            disk.rest();
        }
        disk
    }

    fn create(&mut self, index: u64) {
        if index < WHOLE_OBJECTS {
            return self.write(index, 0, 32);
        }

        self.store
            .replace(&mut self.env, 0, object(1, index), version(1), 0, &[], &BlockCrcs::default())
            .unwrap();
        if index.is_multiple_of(16) {
            settle(&mut self.env, &mut self.store);
        }
    }

    fn write(&mut self, index: u64, block: u32, len: usize) {
        let counter = self.env.writes;
        write_now(&mut self.env, &mut self.store, object(1, index), counter, block, &vec![0; len]).unwrap();
    }

    fn rest(&mut self) {
        for _ in 0..6 {
            self.store.tick();
            settle(&mut self.env, &mut self.store);
        }
    }

    fn assert_survives(&self, window: Range<u64>) {
        let case = format!("{:?} without {window:?}", self.env.kind.medium);
        let mut env = self.env.copy();
        env.erase(window);

        let report = check_structures(&env);
        assert_eq!(
            report.slices.first().map(|slice| slice.objects),
            Some(OBJECTS),
            "{case}: {:?}",
            report.findings
        );
        // An opening has to get by without the repairs within its slice.
        for repair in report.repairs.iter().filter(|repair| !repair.what.starts_with("slice")) {
            env.repair(repair);
        }

        let store = open(&mut env, self.geometry);
        for object in (0..OBJECTS).map(|index| object(1, index)) {
            assert_eq!(store.lookup(object), self.store.lookup(object), "{case}");
        }
        for finding in check_structures(&env).findings {
            assert!(matches!(finding, Finding::Parity { .. }), "{case}: {finding}");
        }

        let catalogs = CATALOG_OFFSETS.map(|offset| {
            let mut bytes = vec![0; 4 * B];
            env.read_bytes(offset, &mut bytes);
            Catalog::decode(&bytes, self.catalog.disk)
        });
        assert!(catalogs.contains(&Some(self.catalog.clone())), "{case}");
    }
}

#[test]
fn everything_lies_a_mib_from_what_restores_it() {
    for medium in MEDIA {
        let AgedDisk { env, .. } = AgedDisk::new(medium);
        let assert_apart = |what: &str, blocks: &[u64]| {
            for pair in blocks.windows(2) {
                assert!(pair[0].abs_diff(pair[1]) >= MIB_BLOCKS, "{medium:?}: {what} at {pair:?}");
            }
        };
        let stored = |magic| Vec::from_iter(env.blocks_with(magic).map(|(block, _)| block));
        let read = |block: u64| {
            let mut bytes = vec![0; B];
            env.read_bytes(block * B as u64, &mut bytes);
            bytes
        };

        assert_apart("commits", &in_use(&env, b"DRYC"));
        assert_apart("superblocks", &[stored(b"DRYSLICE")[1], stored(b"DRYSPARE")[0]]);
        assert_apart("catalogues", &[MIB_BLOCKS - 1, stored(b"DRYSCATA")[2]]);
        if medium == Medium::Pair {
            let counts = stored(b"DRYSBACK");
            assert_apart("counts", &[counts[1], *counts.last().unwrap()]);
            assert_apart("labels", &stored(b"DRYSDISK")[1..3]);
        }

        let maps = &in_use(&env, b"DRYP")[..2];
        assert_apart("parity maps", maps);

        let pages = in_use(&env, b"DRYO");
        assert!(pages.len() as u64 > MIB_BLOCKS);
        for stripe in BTreeSet::from_iter(pages.iter().map(|page| page % MIB_BLOCKS)) {
            let mut blocks = Vec::from_iter(pages.iter().copied().filter(|page| page % MIB_BLOCKS == stripe));
            let xor = |a: Vec<u8>, b: Vec<u8>| a.iter().zip(b).map(|(a, b)| a ^ b).collect();
            let sum = blocks.iter().copied().map(read).reduce(xor).unwrap();
            let parity = env.block_of(listed_block(&read(maps[0]), 128 + 5 * stripe as usize));
            assert!(read(parity)[64..] == sum[64..], "{medium:?}: stripe {stripe}");

            blocks.push(parity);
            blocks.sort_unstable();
            assert_apart("a stripe", &blocks);
        }
    }
}

#[test]
fn any_mib_of_a_disk_costs_only_its_data() {
    const STEP: u64 = MIB_BLOCKS / 2;

    for medium in MEDIA {
        let disk = AgedDisk::new(medium);
        let mut structures = in_use(&disk.env, b"DRY");
        structures.extend(disk.env.blocks_with(b"DRYS").map(|(block, _)| block));

        let starts = structures.iter().flat_map(|block| [*block, block.saturating_sub(STEP)]);
        for start in BTreeSet::from_iter(starts.map(|block| block / STEP * STEP)) {
            disk.assert_survives(start..start + MIB_BLOCKS);
        }
        disk.assert_survives(1..1 + MIB_BLOCKS);
    }
}

#[test]
fn looking_at_the_catalogues_leaves_a_device_idle() {
    let mut disk = AgedDisk::new(Medium::Flash);
    let before = disk.store.device_use(&disk.env);
    let reads = disk.env.reads;
    disk.rest();

    assert!(disk.env.reads > reads);
    assert_eq!(disk.store.device_use(&disk.env), before);
}
