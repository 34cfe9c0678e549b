//! Blocks that a drive cannot read any more, or reads wrongly: what they cost, and what they must not cost.
use crate::common::*;
use engine_store::*;
use reactor::DiskError;

const UNREADABLE: OpenError = OpenError::Disk(DiskError::Io(5));

/// A slice with objects `0..n`, one commit each, whose process was killed.
fn killed(n: u64) -> (TestEnv, SliceGeometry) {
    killed_after(n, 1)
}

/// The same with this many objects in each commit.
fn killed_after(n: u64, each: u64) -> (TestEnv, SliceGeometry) {
    let mut env = TestEnv::new(64 << 20, DiskKind::default(), 1);
    let geometry = prepare(&mut env);
    let mut store = open(&mut env, geometry);
    for i in 0..n {
        let (buf, crcs) = data(&mut env, &[i + 1]);
        store.write(&mut env, i, object(1, i), version(1), 0, &[buf], &crcs).unwrap();
        if (i + 1) % each == 0 {
            settle(&mut env, &mut store);
        }
    }
    (env, geometry)
}

/// The block of the disk that holds this commit, and the commit itself.
fn commit(env: &TestEnv, number: u64) -> (u64, commit::CommitHeader) {
    let mut bytes = vec![0; B];
    (0..env.size / B as u64)
        .find_map(|block| {
            env.read_bytes(block * B as u64, &mut bytes);
            commit::decode(&bytes).filter(|header| header.number == number).map(|header| (block, header))
        })
        .unwrap()
}

fn try_default(env: &mut TestEnv, geometry: SliceGeometry) -> Result<(SliceStore, OpenReport), OpenError> {
    try_open(env, geometry, StoreOptions::default())
}

#[test]
fn a_block_beside_the_log_that_cannot_be_read_does_not_keep_the_slice_closed() {
    let (mut env, geometry) = killed(20);
    let (third, _) = commit(&env, 3);
    let (_, last) = commit(&env, 20);
    let next = geometry.offset / B as u64 + last.next;
    // The data of the third commit, which later ones name as durable, and what nobody has written yet.
    env.lose([third + 1, next + 1, next + 20]);
    let (mut store, report) = try_default(&mut env, geometry).unwrap();
    assert_eq!((report.commits, report.cut), (20, 0));
    for i in 0..20 {
        let expected = if i == 2 { Err(StoreError::Io) } else { Ok(vec![i + 1]) };
        assert_eq!(read_now(&mut env, &mut store, object(1, i), 0, 1), expected);
    }
}

#[test]
fn a_slice_stays_closed_when_the_block_where_its_log_goes_on_cannot_be_read() {
    let (env, geometry) = killed(20);
    let first = geometry.offset / B as u64;
    // A commit may be there, acknowledged: nobody can tell.
    let places = [commit(&env, 20).0, first + commit(&env, 20).1.next];
    for block in places {
        let (mut env, geometry) = killed(20);
        env.lose([block]);
        assert_eq!(try_default(&mut env, geometry).err(), Some(UNREADABLE));
    }
}

#[test]
fn one_superblock_copy_that_cannot_be_read_is_replaced_by_the_other() {
    for copy in 0..2 {
        // So many records that the opening pauses in between.
        let (mut env, geometry) = killed_after(1100, 50);
        let block = geometry.offset / B as u64 + copy;
        env.lose([block]);
        let (mut store, report) = try_default(&mut env, geometry).unwrap();
        assert_eq!(report.objects, 1100);
        assert_eq!(read_now(&mut env, &mut store, object(1, 1099), 0, 1), Ok(vec![1100]));
        assert!(env.unreadable.is_empty(), "it was rewritten");
    }
    let (mut env, geometry) = killed(1);
    let first = geometry.offset / B as u64;
    env.lose([first, first + 1, first + SPARE_BLOCK]);
    assert_eq!(try_default(&mut env, geometry).err(), Some(UNREADABLE));
    // The other one says why it is of no use.
    env.unreadable.remove(&first);
    env.damage(geometry.offset + 100);
    assert_eq!(try_default(&mut env, geometry).err(), Some(OpenError::Super(SuperError::BadCrc)));
}

#[test]
fn a_commit_that_rots_is_not_taken_for_the_end_of_the_log_where_later_ones_are_known() {
    let (mut env, geometry) = killed(20);
    // The superblock says from now on that there were twenty commits.
    drop(open(&mut env, geometry));
    let (fifth, _) = commit(&env, 5);
    let (sixth, _) = commit(&env, 6);
    // Its copy goes, too.
    env.damage(sixth * B as u64 + 200);
    env.damage(fifth * B as u64 + 200);
    let block = fifth - geometry.offset / B as u64;
    for _ in 0..2 {
        assert_eq!(try_default(&mut env, geometry).err(), Some(OpenError::Damaged { block }));
    }
    let report = check_disk(&env);
    assert_eq!(report.severity(), Some(Severity::Damage), "{:?}", report.findings);
    let slice = geometry.slice;
    assert!(report.findings.contains(&Finding::LogBroken { slice, number: 5, block, last: 20 }));
}

/// Twelve objects in one page that is not in memory, the block where that lies, and objects in other pages.
fn with_cold_pages() -> (TestEnv, SliceStore, u64) {
    let (mut env, geometry) = killed(240);
    let mut store = open(&mut env, geometry);
    close(&mut env, &mut store);
    let options = StoreOptions { dirty_objects_max: 64, memory_bytes: 0, ..StoreOptions::default() };
    let store = try_open(&mut env, geometry, options).unwrap().0;
    let mut bytes = vec![0; B];
    // The page of the first slots; one checkpoint has written pages until now.
    let page = (0..env.size / B as u64).find(|block| {
        env.read_bytes(block * B as u64, &mut bytes);
        bytes.starts_with(b"DRYO") && bytes[16..24] == [0; 8]
    });
    (env, store, page.unwrap())
}

/// Overwrites objects, the first ones among them, until a checkpoint is wanted.
fn change(env: &mut TestEnv, store: &mut SliceStore, first: u64, n: u64) -> Result<(), StoreError> {
    for i in first..first + n {
        let (buf, crcs) = data(env, &[i + 5000]);
        store.write(env, i, object(1, i % 240), version(1000 + i), 0, std::slice::from_ref(&buf), &crcs)?;
        for event in settle(env, store) {
            assert!(matches!(event, StoreEvent::Done { result: Ok(()), .. }), "{event:?}");
        }
    }
    Ok(())
}

#[test]
fn a_page_that_is_read_at_the_third_try_holds_up_no_checkpoint() {
    let (mut env, mut store, page) = with_cold_pages();
    env.unreadable.insert(page, 2);
    change(&mut env, &mut store, 0, 100).unwrap();
    assert_eq!((store.state(), store.stats().checkpoints), (Ok(()), 1));
    assert!(env.unreadable.is_empty() && !store.is_stuck());
}

#[test]
fn a_page_that_stays_unreadable_stops_checkpoints_and_nothing_else() {
    let (mut env, mut store, page) = with_cold_pages();
    env.lose([page]);
    change(&mut env, &mut store, 0, 100).unwrap();
    let reads = env.reads;
    for _ in 0..10 {
        store.tick();
        settle(&mut env, &mut store);
    }
    assert_eq!((store.state(), store.stats().checkpoints), (Ok(()), 0));
    assert!(store.is_stuck(), "its owner may want to continue without it");
    assert!(env.reads - reads <= 10, "one try a second");
    // Reads continue, those of that page fail, and of its objects what was written since is there.
    assert_eq!(read_now(&mut env, &mut store, object(1, 200), 0, 1), Ok(vec![201]));
    assert_eq!(read_now(&mut env, &mut store, object(1, 3), 0, 1), Ok(vec![5003]));
    // Changes are taken as long as there is room for them.
    let mut taken = 100;
    while change(&mut env, &mut store, taken, 1) == Ok(()) {
        taken += 1;
    }
    assert!(taken > 150 && store.state() == Ok(()));
    assert_eq!(change(&mut env, &mut store, taken, 1), Err(StoreError::Busy));
    env.unreadable.clear();
    store.tick();
    settle(&mut env, &mut store);
    assert!(store.stats().checkpoints > 0 && !store.is_stuck());
    change(&mut env, &mut store, taken, 100).unwrap();
}

#[test]
fn a_store_that_cannot_read_a_page_of_its_own_still_closes() {
    for stuck in [false, true] {
        let (mut env, mut store, page) = with_cold_pages();
        env.lose([page]);
        change(&mut env, &mut store, 0, if stuck { 100 } else { 10 }).unwrap();
        store.close(&mut env);
        let events = settle(&mut env, &mut store);
        assert!(matches!(events[..], [StoreEvent::Closed(Err(StoreError::Io))]), "{events:?}");
    }
}
