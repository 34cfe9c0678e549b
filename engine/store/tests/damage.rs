//! Damage to the log and the index: each of their blocks in turn, in each way.
use crate::common::*;
use engine_store::*;
use reactor::DiskIndex;

const MEDIA: [Medium; 3] = [Medium::Flash, Medium::HardDisk, Medium::Pair];
const OBJECTS: u64 = 14;

type Spoil = fn(&mut TestEnv, u64);
const WAYS: [Spoil; 3] = [
    |env, block| env.damage(block * B as u64 + 200),
    |env, block| env.write_bytes(block * B as u64, &[0; B]),
    |env, block| env.lose([block]),
];

struct Slice {
    env: TestEnv,
    geometry: SliceGeometry,
    store: SliceStore,
}

impl Slice {
    /// One commit for each object. On a hard disk the log jumps between front and back.
    fn new(medium: Medium) -> Self {
        let mut env = TestEnv::new(64 << 20, DiskKind { medium, ..DiskKind::default() }, 1);
        let geometry = prepare(&mut env);
        let mut store = open(&mut env, geometry);
        for index in 0..OBJECTS {
            let blocks = if index % 3 == 1 { 8 } else { 1 };
            write_now(&mut env, &mut store, object(1, index), 1, 0, &vec![index + 1; blocks]).unwrap();
        }
        Self { env, geometry, store }
    }

    fn rested(mut self) -> Self {
        self.store.tick();
        settle(&mut self.env, &mut self.store);
        self
    }

    /// All is in two pages, and then the log has a second block of the first object.
    fn checkpointed(mut self) -> Self {
        close(&mut self.env, &mut self.store);
        self.reopen(false).unwrap();
        write_now(&mut self.env, &mut self.store, object(1, 0), 2, 1, &[99]).unwrap();
        self.rested()
    }

    fn reopen(&mut self, salvages: bool) -> Result<OpenReport, OpenError> {
        self.store =
            SliceStore::open(&mut self.env, DiskIndex(0), self.geometry, StoreOptions::default(), TOKENS);
        if salvages {
            self.store.salvage();
        }
        match settle(&mut self.env, &mut self.store).remove(0) {
            StoreEvent::Opened(result) => result,
            other => panic!("{other:?}"),
        }
    }

    fn first_block(&self) -> u64 {
        self.env.first_byte() / B as u64
    }

    /// The blocks of the disk that begin like this, by their numbers.
    fn find(&self, magic: &[u8]) -> Vec<u64> {
        let mut bytes = vec![0; B];
        let mut found = Vec::new();
        for block in (self.first_block()..).take(4000) {
            self.env.read_bytes(block * B as u64, &mut bytes);
            if bytes.starts_with(magic) {
                found.push((u64::from_le_bytes(bytes[16..24].try_into().unwrap()), block));
            }
        }
        found.sort_unstable();
        assert!(!found.is_empty());
        found.into_iter().map(|(_, block)| block).collect()
    }

    /// Leaves the index without its parity.
    fn without_parity(mut self) -> Self {
        self.find(b"DRYP").into_iter().for_each(|block| WAYS[0](&mut self.env, block));
        self
    }

    /// The slice has exactly these objects, and a check finds nothing.
    fn assert_holds(&mut self, objects: std::ops::Range<u64>) {
        assert_eq!(self.store.stats().objects, objects.end - objects.start);
        for index in objects {
            assert_eq!(read_now(&mut self.env, &mut self.store, object(1, index), 0, 1), Ok(vec![index + 1]));
        }
        assert_eq!(check_disk(&self.env).findings, []);
    }

    /// It stays closed until it is salvaged, and opens as usual from then on.
    fn assert_needs_salvage(&mut self, part: DamagedPart, left: std::ops::Range<u64>) {
        for _ in 0..2 {
            assert!(self.reopen(false).is_err());
            assert_eq!((self.store.damaged_part(), self.store.stats().device_writes), (Some(part), 0));
        }

        self.reopen(true).unwrap();
        write_now(&mut self.env, &mut self.store, object(1, left.end), 1, 0, &[left.end + 1]).unwrap();
        // What is still unreadable is free, but may be where the log continues.
        self.env.unreadable.clear();
        self.reopen(false).unwrap();
        self.assert_holds(left.start..left.end + 1);
    }
}

#[test]
fn any_one_bad_commit_is_restored() {
    for medium in MEDIA {
        let commits = Slice::new(medium).find(b"DRYC");
        assert_eq!(commits.len() as u64, OBJECTS);
        for (block, spoil) in commits.into_iter().flat_map(|block| WAYS.map(|spoil| (block, spoil))) {
            let mut slice = Slice::new(medium).rested();
            spoil(&mut slice.env, block);
            slice.reopen(false).unwrap();
            slice.assert_holds(0..OBJECTS);
        }
    }
}

#[test]
fn in_the_last_second_only_the_last_commit_passes_for_a_torn_one() {
    for (nth, block) in (1..).zip(Slice::new(Medium::Flash).find(b"DRYC")) {
        let mut slice = Slice::new(Medium::Flash);
        WAYS[1](&mut slice.env, block);
        slice.reopen(false).unwrap();
        slice.assert_holds(0..OBJECTS - u64::from(nth == OBJECTS));
    }
}

#[test]
fn the_last_commit_before_a_crash_gets_its_copy_after_the_opening() {
    let mut slice = Slice::new(Medium::Flash);
    let last = *slice.find(b"DRYC").last().unwrap();
    slice.reopen(false).unwrap();
    let generation = slice.store.superblock().generation;

    let mut slice = slice.rested();
    WAYS[0](&mut slice.env, last);
    slice.reopen(false).unwrap();
    slice.assert_holds(0..OBJECTS);
    assert_eq!(slice.store.superblock().generation >> 32, generation >> 32, "that is not a change");
}

#[test]
fn the_offline_check_names_a_bad_commit_and_repairs_it() {
    let mut slice = Slice::new(Medium::Flash).rested();
    let fifth = slice.find(b"DRYC")[4];
    WAYS[0](&mut slice.env, fifth);

    let report = check_disk(&slice.env);
    let block = fifth - slice.first_block();
    assert_eq!(report.findings, [Finding::Commit { slice: slice.geometry.slice, number: 5, block }]);
    report.repairs.iter().for_each(|repair| slice.env.write_bytes(repair.offset, &repair.bytes));
    slice.assert_holds(0..OBJECTS);
}

#[test]
fn data_that_looks_like_a_later_commit_is_not_believed() {
    let mut slice = Slice::new(Medium::Flash);
    let last = *slice.find(b"DRYC").last().unwrap();
    let mut bytes = vec![0; B];
    slice.env.read_bytes(last * B as u64, &mut bytes);
    let header = commit::decode(&bytes).unwrap();
    commit::seal(&mut bytes, &commit::CommitHeader { number: 100, durable: 99, ..header });
    slice.env.write_bytes((last + 50) * B as u64, &bytes);

    slice.reopen(false).unwrap();
    slice.assert_holds(0..OBJECTS);
}

#[test]
fn a_log_that_has_lost_a_stretch_is_cut_only_by_a_salvage() {
    for (medium, spoil) in MEDIA.into_iter().flat_map(|medium| WAYS.map(|spoil| (medium, spoil))) {
        // Two commits, and all up to the end.
        for count in [2, usize::MAX] {
            let mut slice = Slice::new(medium).rested();
            slice
                .find(b"DRYC")
                .into_iter()
                .skip(5)
                .take(count)
                .for_each(|block| spoil(&mut slice.env, block));
            slice.assert_needs_salvage(DamagedPart::Log, 0..5);
        }
    }
}

#[test]
fn two_bad_commits_are_noticed_even_in_the_last_second() {
    let mut slice = Slice::new(Medium::Flash);
    slice.find(b"DRYC")[5..7].iter().for_each(|block| WAYS[1](&mut slice.env, *block));
    slice.assert_needs_salvage(DamagedPart::Log, 0..5);
}

#[test]
fn one_bad_block_of_each_level_of_the_index_is_restored() {
    for (medium, spoil) in MEDIA.into_iter().flat_map(|medium| WAYS.map(|spoil| (medium, spoil))) {
        let known = Slice::new(medium).checkpointed();
        let index = [b"DRYO", b"DRYN"].map(|magic| known.find(magic)).concat();
        for bad in index.chunks(1).chain([&index[1..]]) {
            let mut slice = Slice::new(medium).checkpointed();
            bad.iter().for_each(|block| spoil(&mut slice.env, *block));
            assert_eq!(check_disk(&slice.env).slices[0].objects, OBJECTS);

            slice.reopen(false).unwrap();
            assert_eq!(slice.store.stats().corrupt, bad.len() as u64);
            slice.assert_holds(0..OBJECTS);
            assert_eq!(read_now(&mut slice.env, &mut slice.store, object(1, 0), 1, 1), Ok(vec![99]));
        }
    }
}

#[test]
fn the_index_of_an_earlier_release_gets_its_parity_without_a_write() {
    let mut slice = Slice::new(Medium::Flash).checkpointed();
    let page = slice.find(b"DRYO")[1];
    let mut bytes = vec![0; B];
    SliceSuper { parity_map: Default::default(), ..*slice.store.superblock() }.encode_into(&mut bytes);
    slice.find(b"DRYSLICE").into_iter().for_each(|block| slice.env.write_bytes(block * B as u64, &bytes));
    slice.reopen(false).unwrap();

    let mut slice = slice.rested();
    WAYS[0](&mut slice.env, page);
    slice.reopen(false).unwrap();
    slice.assert_holds(0..OBJECTS);
}

#[test]
fn the_sixteen_stripes_of_an_earlier_release_restore_a_page_and_are_replaced() {
    let mut slice = Slice::new(Medium::Flash).checkpointed();
    let pages = slice.find(b"DRYO");
    let mut earlier = *slice.store.superblock();
    let mut bytes = vec![0; B];
    let map = std::mem::take(&mut earlier.parity_map).copies[0];
    slice.env.read_bytes(slice.env.block_of(map) * B as u64, &mut bytes);

    // Each page is alone in its stripe, whether there are 16 or 256.
    earlier.parity[0].digest = u64::from_le_bytes(bytes[64..72].try_into().unwrap());
    for page in pages.iter().map(|page| *page as usize) {
        earlier.parity[0].stripes[page % 16] = listed_block(&bytes, 128 + 5 * (page % 256));
    }
    earlier.encode_into(&mut bytes);
    slice.env.write_bytes(slice.env.first_byte(), &bytes.repeat(2));

    for page in pages {
        WAYS[0](&mut slice.env, page);
    }
    slice.reopen(false).unwrap();
    assert_ne!(slice.store.superblock().parity_map, ParityMapRef::default());
    assert_eq!(check_disk(&slice.env).slices[0].used_blocks - 1, slice.store.stats().used_bytes / B as u64);
    slice.assert_holds(0..OBJECTS);
}

#[test]
fn a_salvage_drops_only_what_lies_beneath_the_bad_block() {
    for (medium, spoil) in MEDIA.into_iter().flat_map(|medium| WAYS.map(|spoil| (medium, spoil))) {
        let known = Slice::new(medium).checkpointed();
        let pages = known.find(b"DRYO").into_iter().zip([12..OBJECTS, 0..12]);
        for (block, left) in pages.chain(known.find(b"DRYN").into_iter().map(|node| (node, 0..0))) {
            let mut slice = Slice::new(medium).checkpointed().without_parity();
            spoil(&mut slice.env, block);
            slice.assert_needs_salvage(DamagedPart::Index, left);
        }
    }
}

#[test]
fn a_power_cut_at_any_point_of_a_salvage_loses_nothing_more() {
    cut_at_any_point(Slice::without_parity, 12..OBJECTS);
}

#[test]
fn a_power_cut_while_a_page_is_restored_loses_nothing() {
    cut_at_any_point(|slice| slice, 0..OBJECTS);
}

fn cut_at_any_point(prepare: fn(Slice) -> Slice, left: std::ops::Range<u64>) {
    for completions in 0.. {
        let mut slice = prepare(Slice::new(Medium::Flash).checkpointed());
        let page = slice.find(b"DRYO")[0];
        WAYS[0](&mut slice.env, page);

        let mut store =
            SliceStore::open(&mut slice.env, DiskIndex(0), slice.geometry, StoreOptions::default(), TOKENS);
        store.salvage();
        for _ in 0..completions {
            let Some((token, result, op)) = slice.env.complete() else { return assert!(completions > 10) };
            store.on_event(&mut slice.env, token, result, op);
        }
        slice.env.power_cut();

        let has_opened = store.poll().is_some();
        slice.reopen(!has_opened).unwrap();
        slice.assert_holds(left.clone());
    }
}

#[test]
fn one_deep_scrub_replaces_any_bad_structure() {
    for (medium, spoil) in MEDIA.into_iter().flat_map(|medium| WAYS.map(|spoil| (medium, spoil))) {
        let known = Slice::new(medium).checkpointed();
        let mut blocks = [b"DRYS", b"DRYO", b"DRYN", b"DRYP"].map(|magic| known.find(magic)).concat();
        blocks.extend(known.find(b"DRYC").iter().rev().take(2));
        for block in blocks {
            let mut slice = Slice::new(medium).checkpointed();
            spoil(&mut slice.env, block);
            for index in 0..OBJECTS {
                slice.store.scrub(&mut slice.env, index, object(1, index), u32::MAX).unwrap();
                settle(&mut slice.env, &mut slice.store);
            }

            assert_eq!(slice.store.stats().checkpoints, 1);
            slice.assert_holds(0..OBJECTS);
        }
    }
}

#[test]
fn a_log_that_ends_before_what_the_former_store_had_committed_is_damaged() {
    for is_lost in [false, true] {
        let mut slice = Slice::new(Medium::Flash);
        let last = *slice.find(b"DRYC").last().unwrap();
        if is_lost {
            WAYS[1](&mut slice.env, last);
        }

        let mut store =
            SliceStore::open(&mut slice.env, DiskIndex(0), slice.geometry, StoreOptions::default(), TOKENS);
        store.require_commit(slice.store.committed().unwrap());
        settle(&mut slice.env, &mut store);
        assert_eq!(store.damaged_part(), is_lost.then_some(DamagedPart::Log));
        assert_eq!(store.committed(), None);
    }
}
