//! The journal of the cluster's metadata: whole through power cuts, cheap to extend, and never in the way of the slice.
use crate::common::*;
use engine_store::*;
use std::sync::Arc;

const MEDIA: [Medium; 3] = [Medium::Flash, Medium::HardDisk, Medium::Pair];
const DISK_BYTES: u64 = 41 << 20;

type Segments = Vec<Arc<[u8]>>;

fn segment(fill: u8, blocks: usize) -> Arc<[u8]> {
    (0..blocks).flat_map(|block| [[fill, block as u8]; B / 2]).flatten().collect()
}

fn disk(medium: Medium, seed: u64) -> (TestEnv, SliceGeometry, SliceStore) {
    let kind = DiskKind { medium, write_through: false, atomic: 512, ..DiskKind::default() };
    let mut env = TestEnv::new(DISK_BYTES, kind, seed);
    let geometry = prepare(&mut env);
    let store = open(&mut env, geometry);
    (env, geometry, store)
}

fn keep(env: &mut TestEnv, store: &mut SliceStore, segments: &Segments) -> JournalOutcome {
    let request = JournalRequest::new(segments.clone());
    store.keep_journal(env, request.clone());
    settle(env, store);
    request.outcome().unwrap()
}

fn used_blocks(env: &TestEnv) -> u64 {
    let report = check_disk(env);
    assert!(report.severity() < Some(Severity::Damage), "{:?}", report.findings);
    report.slices[0].used_blocks
}

/// Writes objects until the slice is full, and returns how many.
fn fill_slice(env: &mut TestEnv, store: &mut SliceStore) -> usize {
    (0..).take_while(|index| write_now(env, store, object(1, *index), index + 1, 0, &[7; 32]).is_ok()).count()
}

#[test]
fn a_power_cut_at_any_write_leaves_the_journal_of_before_or_after() {
    // The appends fill the first map, and go beyond it.
    let base = vec![segment(1, 509), segment(2, 1)];
    let longer = [base.clone(), vec![segment(3, 2)]].concat();
    let longest = [longer.clone(), vec![segment(4, 1)]].concat();
    let states = [vec![], base, longer, longest, vec![segment(5, 40)], vec![]];

    for medium in MEDIA {
        for cut_after in 0.. {
            let (mut env, geometry, mut store) = disk(medium, cut_after + 1);
            let mut completions = 0..cut_after;
            let unfinished = states.windows(2).find(|pair| {
                let request = JournalRequest::new(pair[1].clone());
                store.keep_journal(&mut env, request.clone());
                while request.outcome().is_none() && completions.next().is_some() {
                    let (token, result, op) = env.complete().unwrap();
                    store.on_event(&mut env, token, result, op);
                    store.flush(&mut env);
                }
                request.outcome() != Some(JournalOutcome::Stored)
            });
            let Some(allowed) = unfinished else { break };

            env.power_cut();
            let found = stored_journal(&env);
            let is_allowed = allowed.iter().any(|segments| segments.concat() == found.bytes);
            assert!(is_allowed && found.len == found.bytes.len(), "{medium:?} after {cut_after}");

            let mut store = open(&mut env, geometry);
            write_now(&mut env, &mut store, object(1, 0), 1, 0, &[7; 32]).unwrap();
            used_blocks(&env);
            assert!(stored_journal(&env) == found, "{medium:?} after {cut_after}");
        }
    }
}

#[test]
fn an_append_costs_its_own_blocks_and_a_removal_frees_all() {
    let (mut env, _, mut store) = disk(Medium::Flash, 1);
    let empty = (used_blocks(&env), store.stats().free_bytes);

    let mut segments = vec![segment(1, 2000)];
    keep(&mut env, &mut store, &segments);
    for fill in 2..100 {
        let before = env.bytes_written;
        segments.push(segment(fill, 1));
        assert_eq!(keep(&mut env, &mut store, &segments), JournalOutcome::Stored);
        // The segment, one map, and three superblocks.
        assert_eq!(env.bytes_written - before, 5 * B as u64);
    }
    assert!(stored_journal(&env).bytes == segments.concat());
    assert_eq!(used_blocks(&env), empty.0 + 2098 + 5);

    keep(&mut env, &mut store, &Vec::new());
    assert_eq!((used_blocks(&env), store.stats().free_bytes), empty);
}

#[test]
fn a_full_slice_leaves_its_journal_alone_and_takes_no_other() {
    for medium in MEDIA {
        let (mut env, geometry, mut store) = disk(medium, 1);
        let segments = vec![segment(1, 600)];
        keep(&mut env, &mut store, &segments);
        close(&mut env, &mut store);

        let mut store = open(&mut env, geometry);
        assert!(fill_slice(&mut env, &mut store) > 100);
        assert_eq!(keep(&mut env, &mut store, &vec![segment(2, 600)]), JournalOutcome::NoRoom);
        assert!(stored_journal(&env).bytes == segments.concat(), "{medium:?}");
        used_blocks(&env);
    }
}

#[test]
fn a_damaged_map_is_noticed_and_costs_only_the_journal() {
    let (mut env, geometry, mut store) = disk(Medium::Flash, 1);
    write_now(&mut env, &mut store, object(1, 0), 1, 0, &[7]).unwrap();
    keep(&mut env, &mut store, &vec![segment(1, 600)]);
    close(&mut env, &mut store);

    env.damage(env.block_of(store.superblock().journal.addresses()[1]) * B as u64);
    let found = stored_journal(&env);
    assert_eq!((found.bytes.len(), found.len), (512 * B, 600 * B));

    let mut store = open(&mut env, geometry);
    assert_eq!(read_now(&mut env, &mut store, object(1, 0), 0, 1), Ok(vec![7]));
    assert_eq!(stored_journal(&env).len, 0);

    let segments = vec![segment(2, 3)];
    keep(&mut env, &mut store, &segments);
    assert!(stored_journal(&env).bytes == segments.concat());
    used_blocks(&env);
}
