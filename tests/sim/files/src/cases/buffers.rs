//! The space for mounts' buffers, and their recall ahead of a snapshot.

use super::scene::*;
use super::*;
use files::Bug;

const LIMIT: u64 = 256 << 10;
const QUOTAS: [Option<Account>; 4] =
    [None, Some(Account::User(0)), Some(Account::Group(0)), Some(Account::Tree(Inode::ROOT))];

/// Returns the error at that limit. `None` stands for the whole file system.
fn limit(scene: &mut Scene, account: Option<Account>) -> Error {
    let Some(account) = account else {
        scene.config.limits.bytes = Some(LIMIT);
        return Error::NoSpace;
    };
    scene.ask(OTHER, ROOT, Op::SetQuota { account, bytes: Some(LIMIT), files: None }).unwrap();
    Error::Quota
}

fn fill(bytes: u64) -> Op {
    write(None, &vec![1; bytes as usize])
}

#[test]
fn no_space_is_granted_at_any_full_quota() {
    for account in QUOTAS {
        holds_without(Bug::GrantMissingSpace, |mut scene| {
            limit(&mut scene, account);
            let (filler, _) = scene.create(OTHER, "filler");
            scene.ask(OTHER, filler, fill(LIMIT)).unwrap();
            scene.create(MOUNT, "file").1 == 0
        });
    }
}

#[test]
fn granted_space_is_recalled_for_whoever_needs_it_and_the_quota_stays_exact() {
    for (account, writer) in QUOTAS.into_iter().zip([OTHER, MOUNT, OTHER, MOUNT]) {
        let mut scene = Scene::new(None);
        let error = limit(&mut scene, account);
        let (filler, _) = scene.create(OTHER, "filler");
        let (file, space) = scene.create(MOUNT, "file");
        assert_eq!(space, LIMIT / 4);

        let filler = if writer == MOUNT { file } else { filler };
        let waiting = scene.send(writer, filler, fill(LIMIT - BLOCK));
        assert_eq!(scene.poll(waiting), None);
        assert_eq!(scene.recalls(), [file.inode]);

        scene.flush(file, None, &[1; BLOCK as usize]).unwrap();
        scene.ask(MOUNT, ROOT, Op::Return(vec![file.inode])).unwrap();
        scene.poll(waiting).unwrap().unwrap();
        assert_eq!(scene.ask(writer, filler, fill(1)), Err(error));
    }
}

#[test]
fn a_close_gives_the_space_back() {
    let mut scene = Scene::new(None);
    limit(&mut scene, None);
    for name in ["a", "b", "c"] {
        let (file, space) = scene.create(MOUNT, name);
        assert_eq!(space, LIMIT / 4);
        scene.ask(MOUNT, file, Op::Close).unwrap();
    }
}

#[test]
fn grants_follow_the_pool_between_its_readings_and_end_when_it_is_full() {
    let mut scene = Scene::new(None);
    scene.config.limits.pool_free_bytes = Some(LIMIT);
    let (filler, _) = scene.create(OTHER, "filler");
    let (file, space) = scene.create(MOUNT, "a");
    assert_eq!(space, LIMIT / 4);

    scene.ask(OTHER, filler, fill(LIMIT - space)).unwrap();
    assert_eq!(scene.create(MOUNT, "b").1, 0);
    scene.ask(MOUNT, ROOT, remove("filler")).unwrap();
    assert_eq!(scene.replays, []);

    scene.config.limits.is_pool_full = true;
    assert_eq!(scene.recalls(), [file.inode]);
}

#[test]
fn a_snapshot_has_the_buffers_of_mounts() {
    holds_without(Bug::SnapshotWithoutRecall, |mut scene| {
        let (file, _) = scene.create(MOUNT, "file");
        scene.config.flush_request = 1;

        let recalls = scene.recalls();
        if recalls.contains(&FLUSH_RECALL) {
            scene.flush(file, None, b"buffered").unwrap();
            assert_eq!(scene.volume.leader.kind().flushed(), 0);
            scene.ask(MOUNT, ROOT, Op::Return(recalls)).unwrap();
        }
        assert_eq!(scene.volume.leader.kind().flushed(), 1);

        // The next leader finds what a snapshot would have.
        scene.take_over();
        scene.read(OTHER, file).unwrap() == b"buffered"
    });
}

#[test]
fn a_mount_that_asks_for_the_retired_mode_gets_no_lease_and_writes_through() {
    let mut scene = Scene::new(None);
    let file = scene.volume.put("file");
    let subscription = scene.ask(MOUNT, ROOT, Op::Subscribe(Some(LeaseMode::RetiredWriteBack)));
    assert_eq!(subscription.map(drop), Err(Error::Unsupported));

    let mut attr = scene.ask(MOUNT, file, write(None, b"more")).unwrap().attr;
    assert_eq!(Grant::detach(&mut attr), None);
    assert_eq!(scene.replays, []);

    scene.take_over();
    assert_eq!(scene.ask(OTHER, file, Op::GetAttr).unwrap().attr.size, attr.size);
}

#[test]
fn a_snapshot_waits_only_seconds_for_a_silent_or_stubborn_mount() {
    for (is_silent, expected_ms) in [(true, 5_000), (false, 10_000)] {
        let mut scene = Scene::new(None);
        scene.config.flush_request = 1;
        scene.recalls();
        while scene.volume.leader.kind().flushed() == 0 && scene.volume.now.mono_ms() < 20_000 {
            if is_silent { scene.volume.pass(1) } else { _ = scene.recalls() }
        }
        assert_eq!(scene.volume.now.mono_ms(), expected_ms);
    }
}
