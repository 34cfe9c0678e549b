//! Images from disks that the store has written.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]
#![allow(clippy::single_range_in_vec_init, reason = "lists of ranges are compared")]

#[path = "../../store/tests/common/mod.rs"]
mod common;

use std::ops::Range;

use common::*;
use engine_erasure::Coder;
use engine_rescue::{Disk, Error, Outcome, Records};
use engine_store::check::{ObjectState, check_with};
use engine_store::*;
use placement::layers::{Layers, Lineage, Parent, Snapshot};
use placement::{DiskRecord, Image, Pool};
use wire::shard::{Base, Code, Marks, ShardNote};
use wire::*;

const OBJECT: u64 = OBJECT_BYTES as u64;
const SIZE: u64 = 8 * OBJECT;

/// A block that is not there, and one that hides those beneath it.
const HOLE: u64 = 0;
const WHITEOUT: u64 = u64::MAX;

/// Blocks filled with values that no other call has.
fn values(seed: u64, mask: u32) -> [u64; 32] {
    std::array::from_fn(|block| if mask >> block & 1 == 1 { seed * 64 + block as u64 + 1 } else { HOLE })
}

fn bytes_of(values: &[u64]) -> Vec<u8> {
    let mut bytes = vec![0; values.len() * B];
    bytes.chunks_mut(B).zip(values).for_each(|(to, value)| fill(to, value % WHITEOUT));
    bytes
}

/// Appends zeroes up to this length. Unoptimised, `resize` writes them one by one.
fn pad(bytes: &mut Vec<u8>, len: usize) {
    bytes.append(&mut vec![0; len.saturating_sub(bytes.len())]);
}

fn mask_of(values: &[u64; 32], is: impl Fn(u64) -> bool) -> u32 {
    (0..32).filter(|block| is(values[*block])).fold(0, |mask, block| mask | 1 << block)
}

/// One disk on each host, and the records of pool 1 with image 1, `a`.
struct Cluster {
    disks: Vec<(TestEnv, SliceStore)>,
    code: Option<Code>,
    records: Records,
    counter: u64,
}

impl Cluster {
    fn new(hosts: u8, copies: u8, code: Option<Code>) -> Self {
        let mut records = Records::default();
        let disks = (1..=u64::from(hosts)).map(|host| {
            let mut env = TestEnv::new(20 << 20, DiskKind::default(), host);
            let (disk, slices) = (DiskUuid(host.into()), vec![SliceId(host)]);
            let plan = DiskPlan { cluster: CLUSTER, disk, node: None, disk_bytes: env.size, slices };
            plan.writes().unwrap().into_iter().for_each(|(offset, bytes)| env.write_bytes(offset, &bytes));
            let mut store = open(&mut env, plan.layout().unwrap().slices[0].geometry());
            while !store.enable_layers(&mut env) || !store.enable_shards(&mut env) {
                settle(&mut env, &mut store);
            }
            let (node, process) = (NodeId(host), Default::default());
            let record = DiskRecord {
                node,
                process,
                slices: vec![],
                retired: None,
                gone_back: false,
                may_be_old: false,
            };
            records.disks.insert(disk, record);
            (env, store)
        });
        let disks = disks.collect();
        let (failure_domain, scrub, name) = (Default::default(), Default::default(), "p".into());
        let min_copies = code.map_or(Pool::majority(copies), Pool::usual_minimum);
        let pool = Pool {
            id: PoolId(1),
            name,
            copies,
            min_copies,
            code,
            pg_count: 2,
            failure_domain,
            removing: false,
            scrub,
        };
        records.pools.insert(pool.id, pool);
        let mut cluster = Self { disks, code, records, counter: 0 };
        cluster.add_image(1, "a", SIZE);
        cluster
    }

    fn coded(data: u8, parity: u8) -> Self {
        Self::new(data + parity, data + parity, Code::new(data, parity).ok())
    }

    fn add_image(&mut self, id: u64, name: &str, size_bytes: u64) {
        let image = Image {
            id: ImageId(id),
            name: name.into(),
            pool: PoolId(1),
            size_bytes,
            removing: false,
            importing: false,
            standby: false,
            created_ms: 0,
            limits: Default::default(),
            shrinking_from: None,
            exact_bytes: None,
            damaged: None,
            names_pool: None,
        };
        self.records.images.insert(image.id, image);
    }

    /// A new version of an object on some disks; `None` deletes it. Shards stay tentative, and the former version is stable.
    fn put_on(&mut self, on: Range<usize>, object: ObjectId, values: Option<[u64; 32]>) {
        self.counter += 1;
        let (at, blocks) = (version(self.counter), values.unwrap_or_default());
        let marks = Marks {
            data: mask_of(&blocks, |value| value % WHITEOUT != 0),
            whiteouts: mask_of(&blocks, |value| value == WHITEOUT),
            lost: 0,
        };
        let whole = bytes_of(&blocks);
        let shards = self.code.map(|code| encode(code, &whole));
        for (position, (env, store)) in self.disks.iter_mut().enumerate().take(on.end).skip(on.start) {
            let shard = self.code.and_then(|code| code.shards().nth(position));
            let mask = shard.map_or(marks.present(), |shard| shard.part_of(marks.data));
            let (own, first) = shard
                .zip(shards.as_ref())
                .map_or((&whole, 0), |(shard, all)| (&all[position], shard.first()));
            let block =
                |block: usize| reactor::IoBuf::copy_of(&own[(block - first as usize) * B..][..B]).unwrap();
            let data: Vec<_> = layers::blocks(mask).map(block).collect();
            let crcs: BlockCrcs = data.iter().map(|block| block_crc(block.as_slice())).collect();
            let result = match shard {
                Some(shard) => {
                    let base = Base::Keeps(store.lookup(object).version().unwrap_or_default());
                    let note = ShardNote {
                        shard,
                        base,
                        marks: values.map(|_| marks),
                        changed: u32::MAX,
                        is_stable: false,
                    };
                    let change =
                        ShardChange { object, version: at, note, mask, data: &data, crcs: crcs.as_slice() };
                    store.change_shard(env, 0, change)
                }
                None if values.is_some() => store.replace(env, 0, object, at, mask, &data, &crcs),
                None => store.delete(env, 0, object, at),
            };
            result.unwrap();
            settle(env, store);
        }
    }

    fn put(&mut self, object: ObjectId, values: [u64; 32]) {
        self.put_on(0..self.disks.len(), object, Some(values));
    }

    /// Makes all states on some disks stable, and puts them into pages.
    fn close(&mut self, on: Range<usize>) {
        for (env, store) in &mut self.disks[on] {
            let tentative: Vec<_> = store.tentative().collect();
            tentative.into_iter().for_each(|(object, version)| store.make_stable(env, object, version));
            close(env, store);
            *store = open(env, store.geometry());
        }
    }

    /// Damages one of a disk's own blocks of an object's newest state, if it has it.
    fn damage(&mut self, disk: usize, object: ObjectId, block: usize) {
        let env = &mut self.disks[disk].0;
        let mut newest = None::<ObjectState>;
        check_with(env, env.size, CheckOptions::default(), &mut |state| {
            newest = newest.filter(|_| state.object != object).or((state.object == object).then_some(*state))
        });
        let state = newest.unwrap();
        if state.blocks[block].addr > 1 {
            env.damage(state.slice_offset + state.blocks[block].addr * B as u64 + 9);
        }
    }

    fn damage_pages(&mut self, disk: usize) {
        let (env, mut bytes) = (&mut self.disks[disk].0, [0; B]);
        for offset in (0..env.size).step_by(B) {
            env.read_bytes(offset, &mut bytes);
            if bytes.starts_with(b"DRYO") || bytes.starts_with(b"DRYP") {
                env.damage(offset + 500);
            }
        }
    }

    /// The disks of a mask.
    fn given(&self, mask: u32) -> Vec<Disk<'_>> {
        let disks = layers::blocks(mask).filter_map(|disk| self.disks.get(disk));
        disks.map(|(env, _)| Disk { name: "disk", device: env, bytes: env.size }).collect()
    }

    fn export(&self, disks: u32, name: &str) -> (Vec<u8>, Outcome) {
        let mut bytes = Vec::new();
        let outcome = engine_rescue::export(&self.given(disks), &self.records, name, |offset, part| {
            assert!(
                part.chunks(B).all(|block| block.iter().any(|byte| *byte != 0)),
                "zeroes are not written"
            );
            pad(&mut bytes, offset as usize + part.len());
            bytes[offset as usize..][..part.len()].copy_from_slice(part);
            Ok(())
        });
        let outcome = outcome.unwrap();
        assert!(bytes.len() as u64 <= outcome.size_bytes);
        pad(&mut bytes, outcome.size_bytes as usize);
        (bytes, outcome)
    }

    /// What is lost of an image that should be these objects. All else must be right.
    fn lost(&self, disks: u32, name: &str, objects: &[[u64; 32]]) -> Vec<Range<u64>> {
        let (bytes, outcome) = self.export(disks, name);
        let mut expected = bytes_of(objects.as_flattened());
        expected.truncate(bytes.len());
        pad(&mut expected, bytes.len());
        outcome.lost.iter().for_each(|range| expected[range.start as usize..range.end as usize].fill(0));
        assert!(bytes == expected, "{name} from disks {disks:b}: {outcome:?}");
        assert_eq!(outcome.lost_bytes, outcome.lost.iter().map(|range| range.end - range.start).sum::<u64>());
        outcome.lost
    }

    fn list(&self, disks: u32) -> Vec<(String, u64, u64)> {
        let (entries, _) = engine_rescue::list(&self.given(disks), &self.records).unwrap();
        entries.into_iter().map(|entry| (entry.name, entry.size_bytes, entry.lost_bytes)).collect()
    }
}

fn encode(code: Code, whole: &[u8]) -> Vec<Vec<u8>> {
    let mut shards = vec![vec![0; code.rows() as usize * B]; code.width().into()];
    for (shard, to) in code.data_shards().zip(&mut shards) {
        let len = shard.run().count_ones() as usize * B;
        to[..len].copy_from_slice(&whole[shard.first() as usize * B..][..len]);
    }
    let (data, parity) = shards.split_at_mut(code.data().into());
    let data: Vec<&[u8]> = data.iter().map(Vec::as_slice).collect();
    Coder::new(code)
        .encode(&data, &mut parity.iter_mut().map(Vec::as_mut_slice).collect::<Vec<_>>())
        .unwrap();
    shards
}

fn blocks(range: Range<u64>) -> Range<u64> {
    range.start * B as u64..range.end * B as u64
}

#[test]
fn every_subset_of_4_plus_2_with_one_shard_damaged_gives_what_it_can_and_names_the_rest() {
    let objects = [values(1, u32::MAX), values(2, 0), values(3, 0x0001_8003), values(4, u32::MAX)];
    for damaged in 0..6 {
        let mut cluster = Cluster::coded(4, 2);
        (0..3).for_each(|index| cluster.put(object(1, index), objects[index as usize]));
        cluster.close(0..6);
        cluster.put(object(1, 3), objects[3]);
        // Row 2 of the first object.
        let own = damaged as u64 % 4 * 8 * u64::from(damaged < 4) + 2;
        cluster.damage(damaged, object(1, 0), own as usize);
        for disks in 1..64u32 {
            let lost = cluster.lost(disks, "a", &objects);
            let is_lost = |block: u64| lost.iter().any(|range| range.contains(&(block * B as u64)));
            for block in (0..32).chain(96..128) {
                let good = if block < 32 && block % 8 == 2 { disks & !(1 << damaged) } else { disks };
                let can_be_had = good.count_ones() >= 4 || good >> (block % 32 / 8) & 1 == 1;
                assert_eq!(is_lost(block), !can_be_had, "block {block} from {disks:b}, {damaged} damaged");
            }
            // Alone in its row: any parity gives it back.
            assert_eq!(is_lost(64 + 1), disks & 0b11_0001 == 0);
            if disks >> damaged & 1 == 0 {
                let bytes = lost.iter().map(|range| range.end - range.start).sum();
                assert_eq!(cluster.list(disks), [("a".into(), SIZE, bytes)]);
            }
        }
    }
}

#[test]
fn every_code_does_without_as_many_data_shards_as_it_has_parity() {
    for (data, parity) in [(2, 1), (2, 4), (3, 2), (5, 3), (6, 2), (7, 1), (8, 4)] {
        let (mut cluster, objects) =
            (Cluster::coded(data, parity), [values(1, u32::MAX), values(2, 0x8421_0f31)]);
        (0..2).for_each(|index| cluster.put(object(1, index), objects[index as usize]));
        assert_eq!(cluster.lost(u32::MAX << parity, "a", &objects), []);
    }
}

#[test]
fn the_newest_version_that_enough_shards_have_counts_but_none_below_a_stable_one() {
    let (old, new, id) = (values(1, u32::MAX), values(2, u32::MAX), object(1, 0));
    for (holders, after) in (1..=6).flat_map(|holders| [(holders, Some(new)), (holders, None)]) {
        let mut cluster = Cluster::coded(4, 2);
        cluster.put(id, old);
        cluster.put_on(0..holders, id, after);
        cluster.put_on(0..holders, object(1, 1), Some(new));
        let expected = if holders >= 4 { [after.unwrap_or_default(), new] } else { [old, [HOLE; 32]] };
        assert_eq!(cluster.lost(0b11_1111, "a", &expected), []);
        assert_eq!(cluster.export(0b11_1111, "a").1.notes, [""; 0]);
        if holders == 3 {
            assert!(
                cluster
                    .export(0b1111, "a")
                    .1
                    .notes
                    .iter()
                    .any(|note| note.contains("may have been acknowledged"))
            );
        }
    }
    // Four disks that went back do not undo a write without a word.
    let mut cluster = Cluster::coded(4, 2);
    cluster.put(id, old);
    cluster.put_on(0..2, id, Some(new));
    cluster.close(0..6);
    assert_eq!(cluster.lost(0b11_1111, "a", &[new]), [blocks(16..32)]);
}

#[test]
fn one_copy_is_enough_the_newest_counts_and_others_stand_in_for_bad_blocks() {
    let (mut cluster, objects) = (Cluster::new(3, 3, None), [values(1, 0xff), values(2, 0xf0f0), [HOLE; 32]]);
    (0..3).for_each(|index| cluster.put(object(1, index), values(9, u32::MAX)));
    cluster.put(object(1, 0), objects[0]);
    cluster.put_on(1..3, object(1, 1), Some(objects[1]));
    cluster.put_on(1..3, object(1, 2), None);
    (0..3).for_each(|disk| cluster.damage(disk, object(1, 0), 7));
    (0..2).for_each(|disk| cluster.damage(disk, object(1, 0), 3));
    cluster.damage(2, object(1, 1), 4);
    assert_eq!(cluster.lost(0b111, "a", &objects), [blocks(7..8)]);
    assert_eq!(cluster.lost(0b010, "a", &objects), [blocks(3..4), blocks(7..8)]);
    assert_eq!(
        cluster.lost(0b101, "a", &objects),
        [blocks(7..8), blocks(36..37)],
        "an older copy does not stand in"
    );
    assert!(cluster.export(0b001, "a").1.notes.iter().any(|note| note.contains("out of sync")));
}

#[test]
fn a_group_that_lay_on_missing_disks_is_lost_and_not_zeroes() {
    let mut cluster = Cluster::new(2, 1, None);
    cluster.add_image(1, "a", 256 * OBJECT);
    let group = |index| placement::pg_of(object(1, index), 2).index as usize;
    let mut objects = vec![[HOLE; 32]; 256];
    for index in (0..256).step_by(32) {
        objects[index as usize] = values(index + 1, 0b110);
        cluster.put_on(group(index)..group(index) + 1, object(1, index), Some(objects[index as usize]));
    }
    assert_eq!(cluster.lost(0b11, "a", &objects), []);
    let lost = cluster.lost(0b01, "a", &objects);
    assert!(
        (0..256)
            .all(|index| lost.iter().any(|range| range.contains(&(index * OBJECT))) == (group(index) == 1))
    );
    assert!(!lost.is_empty() && cluster.list(0b01)[0].2 == cluster.export(0b01, "a").1.lost_bytes);
}

#[test]
fn a_vast_image_with_a_missing_group_is_gone_through_by_its_objects() {
    let size = placement::files::VOLUME_BYTES;
    let mut cluster = Cluster::new(2, 1, None);
    cluster.add_image(1, "a", size);
    let is_here = |index: &u64| placement::pg_of(object(1, *index), 2).index == 0;
    let held = [0, size / OBJECT / 2].map(|from| (from + 1..).find(is_here).unwrap());
    held.iter().for_each(|index| cluster.put_on(0..1, object(1, *index), Some(values(1, 0b110))));

    let mut written = Vec::new();
    let outcome = engine_rescue::export(&cluster.given(0b01), &cluster.records, "a", |offset, bytes| {
        written.push((offset, bytes.to_vec()));
        Ok(())
    });
    let [first, second] = held.map(|index| index * OBJECT);
    assert!(written == [first, second].map(|at| (at + B as u64, bytes_of(&values(1, 0b110)[1..3]))));
    assert_eq!(outcome.unwrap().lost, [0..first, first + OBJECT..second, second + OBJECT..size]);
    assert_eq!(cluster.list(0b01), [("a".into(), size, size - 2 * OBJECT)]);
    assert_eq!(cluster.list(0b11), [("a".into(), size, 0)]);
}

#[test]
fn what_a_damaged_page_held_comes_from_others_or_is_lost() {
    let mut cluster = Cluster::new(2, 2, None);
    let mut objects = [values(1, 0xff), values(2, 0xff)];
    (0..2).for_each(|index| cluster.put(object(1, index), objects[index as usize]));
    cluster.close(0..2);
    objects[0][9] = 77;
    cluster
        .disks
        .iter_mut()
        .for_each(|(env, store)| write_now(env, store, object(1, 0), 9, 9, &[77]).unwrap());
    cluster.damage_pages(0);
    assert_eq!(cluster.lost(0b11, "a", &objects), []);
    // Only the log knows a block.
    assert_eq!(cluster.lost(0b01, "a", &objects), [blocks(0..9), 10 * B as u64..SIZE]);
}

#[test]
fn layers_rollbacks_and_parents_are_followed_and_numbers_do_without_records() {
    for mut cluster in [Cluster::coded(2, 1), Cluster::new(3, 3, None)] {
        let over = |mut lower: [u64; 32], upper: [u64; 32]| {
            layers::blocks(mask_of(&upper, |value| value != HOLE))
                .for_each(|block| lower[block] = upper[block]);
            lower
        };
        let mut own = [values(1, 0xffff_00ff), values(2, 0x0ff0), values(3, 0x3_0003), values(4, 0x1100)];
        (own[2][20], own[3][0]) = (WHITEOUT, WHITEOUT);
        (0..3).for_each(|layer| cluster.put(object(1, 0).in_layer(Layer(layer)), own[layer as usize]));
        cluster.put(object(1, 1), own[0]);
        cluster.put(object(2, 0).in_layer(Layer(1)), own[3]);
        // `a` was rolled back from `second` to `first`; `b` is a clone of `second`, and has a length in sectors.
        let (image, pool) = (ImageId(1), PoolId(1));
        let head = Lineage { layer: Layer(2), gaps: vec![(Layer(0), Layer(2))] };
        cluster.records.layers.insert(image, Layers { image, pool, head, ..Layers::default() });
        for (layer, name) in [(Layer(0), "first"), (Layer(1), "second")] {
            let lineage = Lineage { layer, gaps: vec![] };
            let snapshot =
                Snapshot { image, lineage, name: name.into(), disk_bytes: SIZE, ..Snapshot::default() };
            cluster.records.snapshots.insert((image, layer), snapshot);
        }
        cluster.add_image(2, "b", 2 * OBJECT);
        cluster.records.images.get_mut(&ImageId(2)).unwrap().exact_bytes = Some(2 * OBJECT - 512);
        let parent = Some(Parent { pool, names_pool: None, image, layer: Layer(1), size_bytes: SIZE });
        let head = Lineage { layer: Layer(1), gaps: vec![] };
        cluster
            .records
            .layers
            .insert(ImageId(2), Layers { image: ImageId(2), pool, head, parent, ..Layers::default() });

        let second = over(own[0], own[1]);
        for (name, first) in [
            ("a", over(own[0], own[2])),
            ("a@first", own[0]),
            ("a@second", second),
            ("b", over(second, own[3])),
        ] {
            assert_eq!(cluster.lost(0b110, name, &[first, own[0]]), []);
        }
        let listed = [("a", SIZE), ("a@first", SIZE), ("a@second", SIZE), ("b", 2 * OBJECT - 512)];
        assert_eq!(cluster.list(0b110), listed.map(|(name, bytes)| (name.to_owned(), bytes, 0)));
        for name in ["c", "a@third", "9", "a@7"] {
            let result = engine_rescue::export(&cluster.given(0b111), &cluster.records, name, |_, _| Ok(()));
            assert!(matches!(result, Err(Error::NotFound(_))), "{name}");
        }

        cluster.records.snapshots.clear();
        let inherited = [blocks(1..8), blocks(9..12), 13 * B as u64..2 * OBJECT - 512];
        assert_eq!(cluster.lost(0b111, "b", &[own[3]]), inherited, "the parent has no record");
        cluster.records = Records::default();
        assert_eq!(cluster.list(0b011), [("1".into(), 2 * OBJECT, 0), ("2".into(), 13 * B as u64, 0)]);
        assert_eq!(cluster.lost(0b011, "1", &[over(second, own[2]), own[0]]), []);
        assert_eq!(cluster.lost(0b011, "1@1", &[second, own[0]]), []);
        assert_eq!(cluster.export(0b011, "1").1.notes.len(), 3, "no catalogue, no size, no lineage");
    }
}

#[test]
fn an_image_that_has_grown_since_its_record_comes_whole() {
    let mut cluster = Cluster::new(1, 1, None);
    cluster.put(object(1, 8), values(1, 0b10));
    assert_eq!(cluster.export(1, "a").0[SIZE as usize..], bytes_of(&values(1, 0b10)[..2]));
}

#[test]
fn what_is_no_disk_of_the_cluster_is_refused() {
    let cluster = Cluster::new(1, 1, None);
    let mut other = TestEnv::new(20 << 20, DiskKind::default(), 1);
    let list = |other: &TestEnv| {
        let disks = [cluster.given(1)[0], Disk { name: "other", device: other, bytes: other.size }];
        engine_rescue::list(&disks, &cluster.records).unwrap_err()
    };
    assert_eq!(list(&other).to_string(), "other: disk superblock: blank: not prepared; leave it out");
    let plan = DiskPlan {
        cluster: ClusterId(8),
        disk: DiskUuid(2),
        node: None,
        disk_bytes: other.size,
        slices: vec![SliceId(2)],
    };
    plan.writes().unwrap().into_iter().for_each(|(offset, bytes)| other.write_bytes(offset, &bytes));
    assert!(matches!(list(&other), Error::OtherCluster { .. }));
}

/// Each disk has one of these blocks at the start of the image, all at one version.
fn with_first_blocks(copies: &[Vec<u8>]) -> Cluster {
    let mut cluster = Cluster::new(copies.len() as u8, copies.len() as u8, None);
    for ((env, store), bytes) in cluster.disks.iter_mut().zip(copies) {
        let data = [reactor::IoBuf::copy_of(bytes).unwrap()];
        store.write(env, 0, object(1, 0), version(1), 0, &data, &BlockCrcs::of(bytes)).unwrap();
        settle(env, store);
    }
    cluster
}

#[test]
fn copies_that_differ_under_equal_crcs_vote_and_a_tie_is_reported() {
    let cluster = with_first_blocks(&[9, 1, 1].map(self_checked));
    assert!(cluster.export(0b111, "a").0[..B] == self_checked(1));
    assert_eq!(cluster.lost(0b011, "a", &[]), [blocks(0..1)]);
}

#[test]
fn a_wrong_shard_with_a_valid_crc_is_computed_from_the_others_or_reported() {
    let mut cluster = Cluster::coded(2, 2);
    let code = cluster.code.unwrap();
    let mut shards = encode(code, &[self_checked(1).repeat(16), self_checked(2).repeat(16)].concat());
    shards[0] = self_checked(9);

    let marks = Marks { data: 1 | 1 << 16, whiteouts: 0, lost: 0 };
    for (((env, store), shard), bytes) in cluster.disks.iter_mut().zip(code.shards()).zip(&shards) {
        let base = Base::Keeps(Default::default());
        let change = ShardChange {
            object: object(1, 0),
            version: version(1),
            note: ShardNote { shard, base, marks: Some(marks), changed: u32::MAX, is_stable: false },
            mask: shard.part_of(marks.data),
            data: &[reactor::IoBuf::copy_of(&bytes[..B]).unwrap()],
            crcs: &[block_crc(&bytes[..B])],
        };
        store.change_shard(env, 0, change).unwrap();
        settle(env, store);
    }

    assert!(cluster.export(0b1111, "a").0[..B] == self_checked(1));
    assert_eq!(cluster.lost(0b1101, "a", &[]), [blocks(0..1), blocks(16..17)]);
}

#[test]
fn data_with_the_checksum_of_a_lost_block_is_rescued() {
    let mut block = vec![7; B - 4];
    block.extend([97, 90, 2, 30]);
    assert_eq!(block_crc(&block), crc::LOST_BLOCK_CRC);

    let cluster = with_first_blocks(std::slice::from_ref(&block));
    assert!(cluster.export(1, "a").0[..B] == block);
}
