//! A mount that comes back: what still lands, what is fenced, and what it keeps.

use super::scene::*;
use super::*;
use files::Bug;

const OUTAGES: [&str; 4] = ["w", "tw", "wt", "twtt"];

fn lock() -> Op {
    let lock = Lock { owner: vec![1], pid: 0, kind: LockKind::Write, first: 0, last: u64::MAX };
    Op::Lock { lock, reclaim: false }
}

#[test]
fn an_old_buffer_never_lands_on_a_later_write() {
    for (before, after) in OUTAGES.into_iter().flat_map(|before| [(before, ""), (before, "t")]) {
        for offset in [Some(0), None] {
            holds_without(Bug::FlushOverLaterChange, |mut scene| {
                let (file, _) = scene.create(MOUNT, "file");
                scene.outage(before);
                scene.ask(OTHER, file, write(Some(0), b"later")).unwrap();
                scene.outage(after);

                scene.flush(file, offset, b"old") == Err(Error::Expired)
                    && scene.read(OTHER, file).unwrap() == b"later"
            });
        }
    }
}

#[test]
fn an_outage_without_a_conflict_costs_nothing() {
    for outage in OUTAGES {
        let mut scene = Scene::new(None);
        let [file, log, idle] = ["file", "log", "idle"].map(|name| scene.create(MOUNT, name).0);
        scene.outage(outage);
        scene.read(OTHER, file).unwrap();
        scene.ask(OTHER, idle, write(Some(0), b"other")).unwrap();
        scene.ask(OTHER, log, write(None, b"a")).unwrap();
        scene.ask(OTHER, ROOT, Op::Link { name: b"link".into(), file }).unwrap();
        let mode = files_protocol::RenameMode::Replace;
        scene
            .ask(OTHER, ROOT, Op::Rename { name: b"log".into(), to: ROOT, to_name: b"log.1".into(), mode })
            .unwrap();
        // One more service gets the hold, and dies before its first commit.
        scene.volume.image.borrow_mut().fence();
        scene.outage("tt");

        scene.flush(file, Some(0), b"kept").unwrap();
        scene.flush(log, None, b"b").unwrap();
        assert_eq!(scene.read(OTHER, file).unwrap(), b"kept");
        assert_eq!(scene.read(OTHER, log).unwrap(), b"ab");
    }
}

#[test]
fn beyond_the_bound_of_stored_changes_only_the_same_leader_takes_buffers() {
    let mut scene = Scene::new(None);
    let (file, _) = scene.create(MOUNT, "file");
    scene.outage("w");
    for number in 0..=8192 {
        scene.send(
            OTHER,
            ROOT,
            Op::Create(Create::new(number.to_string().as_bytes(), FileKind::File, 0o644)),
        );
    }
    scene.ask(OTHER, ROOT, Op::Sync).unwrap();

    scene.take_over();
    for number in 0..=8192 {
        let mut truncation = Create::new(number.to_string().as_bytes(), FileKind::File, 0o644);
        truncation.existing = IfExists::Use;
        truncation.changes.size = Some(0);
        scene.send(OTHER, ROOT, Op::Create(truncation));
    }
    scene.flush(file, None, b"kept").unwrap();
    scene.take_over();
    assert_eq!(scene.flush(file, None, b"in doubt"), Err(Error::Expired));
}

#[test]
fn a_new_leader_takes_buffers_before_the_writes_of_others() {
    let mut scene = Scene::new(None);
    let (file, _) = scene.create(MOUNT, "file");
    scene.take_over();
    let later = scene.send(OTHER, file, write(Some(0), b"new"));

    scene.flush(file, Some(0), b"old one").unwrap();
    scene.subscribe(LeaseMode::Buffered);
    scene.poll(later).unwrap().unwrap();
    assert_eq!(scene.read(OTHER, file).unwrap(), b"new one");
}

#[test]
fn a_fence_outlasts_its_leader_and_leaves_the_locks_to_the_next_id() {
    let mut scene = Scene::new(None);
    let [file, locked] = ["file", "locked"].map(|name| scene.create(MOUNT, name).0);
    scene.ask(MOUNT, locked, lock()).unwrap();
    scene.ask(OTHER, file, write(Some(0), b"later")).unwrap();
    assert_eq!(scene.flush(file, Some(0), b"old"), Err(Error::Expired));

    scene.take_over();
    assert_eq!(scene.ask(MOUNT, locked, write(None, b"old")), Err(Error::Expired));
    scene.client = ClientId(70);
    for _ in 0..2 {
        scene.ask(MOUNT, ROOT, Op::Rejoin(ClientId(MOUNT))).unwrap();
        scene.take_over();
    }

    scene.ask(MOUNT, locked, write(None, b"new")).unwrap();
    assert!(
        matches!(scene.ask(OTHER, locked, lock()).unwrap().body, Body::Conflict(held) if held.client == ClientId(70))
    );
    scene.client = ClientId(MOUNT);
    assert_eq!(scene.ask(MOUNT, locked, write(None, b"old")), Err(Error::Expired));
}

#[test]
fn a_client_whose_lock_is_broken_writes_by_no_way() {
    holds_without(Bug::ServeEvictedClient, |mut scene| {
        let (file, _) = scene.create(MOUNT, "file");
        scene.ask(MOUNT, file, lock()).unwrap();
        let Ok(Body::Reserved { address, .. }) = scene.volume.call(1, ROOT, Op::Reserve) else { panic!() };
        scene.ask(OTHER, ROOT, Op::Evict(scene.client)).unwrap();
        scene.take_over();

        let direct = Op::Adopt { offset: 0, len: 1, address, owner: ClientId(1) };
        let changes =
            [write(None, b"x"), write(None, b"x").into_flush(), direct.clone(), direct.into_flush()];
        let is_fenced = changes.into_iter().all(|op| scene.ask(MOUNT, file, op) == Err(Error::Expired));

        assert_eq!(scene.ask(MOUNT, ROOT, Op::Rejoin(scene.client)), Err(Error::Expired));
        scene.join(MOUNT);
        for gateway in [MOUNT, OTHER] {
            assert_eq!(
                scene.ask(gateway, ROOT, Op::TestEvicted).unwrap().body,
                Body::Applied(gateway == MOUNT)
            );
        }
        is_fenced
    });
}

#[test]
fn a_broken_lock_passes_on_only_after_its_holders_writes_in_flight() {
    let mut scene = Scene::new(None);
    let (file, _) = scene.create(MOUNT, "file");
    scene.send(MOUNT, file, write(None, b"last"));
    scene.send(OTHER, ROOT, Op::Evict(scene.client));
    assert_eq!(scene.ask(OTHER, file, lock()).unwrap().attr.size, 4);
}

#[test]
fn a_removed_file_waits_for_a_mount_that_may_have_it_open() {
    for (before, after) in [("", "www"), ("t", "www"), ("", "wwtww")] {
        holds_without(Bug::ForgetLapsedOpens, |mut scene| {
            let file = scene.volume.put("file");
            scene.ask(MOUNT, file, Op::GetAttr).unwrap();
            scene.outage(before);
            scene.ask(OTHER, ROOT, remove("file")).unwrap();
            scene.outage(after);

            let is_whole = scene.read(MOUNT, file) == Ok(vec![1; BLOCK as usize]);
            scene.volume.pass(LEASE_S + 15);
            assert_eq!(scene.volume.blocks(), 0);
            is_whole
        });
    }
}

#[test]
fn an_open_that_dies_with_its_leader_waits_for_its_uncached_mount() {
    holds_without(Bug::ForgetLapsedOpens, |mut scene| {
        scene.ask(MOUNT, ROOT, Op::Subscribe(None)).unwrap();
        let [file, _] = ["file", "unused"].map(|name| scene.volume.put(name));
        let open = Op::Open { read: true, write: false };
        scene.ask(MOUNT, file, open.clone()).unwrap();

        scene.take_over();
        for name in ["file", "unused"] {
            scene.ask(OTHER, ROOT, remove(name)).unwrap();
        }
        scene.outage("wwtww");

        let is_kept = scene.ask(MOUNT, file, open).is_ok() && scene.read(MOUNT, file).is_ok();
        scene.volume.pass(15);
        is_kept && scene.volume.blocks() == 1
    });
}

fn evictions(scene: &mut Scene, verifier: Option<u64>) -> Vec<Eviction> {
    let Body::Evictions(all) = scene.ask(OTHER, ROOT, Op::ListEvictions { verifier }).unwrap().body else {
        panic!()
    };
    all
}

#[test]
fn each_eviction_is_recorded_once_with_its_cause_and_outlasts_its_leader() {
    let mut scene = Scene::new(None);
    scene.ask(OTHER, ROOT, Op::Join { verifier: 0, label: "other".into() }).unwrap();
    let (file, _) = scene.create(MOUNT, "file");
    scene.ask(MOUNT, file, lock()).unwrap();
    scene.ask(OTHER, file, write(Some(0), b"later")).unwrap();
    scene.flush(file, Some(0), b"old").unwrap_err();

    scene.join(MOUNT);
    scene.subscribe(LeaseMode::Buffered);
    let create = |name: &str| Op::Create(Create::new(name.as_bytes(), FileKind::File, 0o644));
    for name in ["taken", "free"] {
        scene.ask(MOUNT, ROOT, create(name)).unwrap();
    }
    scene.outage("tw");
    scene.ask(OTHER, ROOT, create("taken")).unwrap();
    scene.replay();

    scene.config.keep_expired_s = Some(LEASE_S);
    scene.poll(0);
    scene.volume.pass(LEASE_S + 2);
    scene.take_over();
    scene.join(OTHER);
    assert_eq!(
        Vec::from_iter(evictions(&mut scene, None).into_iter().map(|it| (it.cause, it.lost_locks))),
        [
            (EvictionCause::Expired, 1),
            (EvictionCause::FailedReplay { path: "/taken".into(), error: Error::Exists }, 0),
            (EvictionCause::Conflict { path: "/file".into(), changed_by: Some("other".into()) }, 0),
        ]
    );
}

#[test]
fn only_the_latest_evictions_are_kept() {
    let mut scene = Scene::new(None);
    for number in 0..=512 {
        scene.send(MOUNT, ROOT, Op::Join { verifier: !number, label: "€".repeat(300) });
        scene.send(OTHER, ROOT, Op::Evict(scene.client));
    }

    assert_eq!(evictions(&mut scene, None).len(), 512);
    assert_eq!(evictions(&mut scene, Some(!0)), []);
    let [oldest] = &evictions(&mut scene, Some(!1))[..] else { panic!() };
    assert_eq!((&oldest.cause, oldest.label.len()), (&EvictionCause::Operator, 99));
}

#[test]
fn a_clone_does_not_list_the_evictions_of_its_parent() {
    let mut scene = Scene::new(None);
    scene.send(OTHER, ROOT, Op::Evict(scene.client));
    assert_eq!(evictions(&mut scene, None).len(), 1);

    let volume = &mut scene.volume;
    volume.image.borrow_mut().fence();
    let hold = HoldNumber(volume.image.borrow().hold);
    let identity = VolumeIdentity { hold, image: ImageId(1), ..VolumeIdentity::default() };
    volume.leader = Leader::open(device(&volume.image), identity, volume.now).unwrap();

    let handle = Handle { image: identity.image, ..ROOT };
    let call = Call { credentials: Credentials::default(), handle, op: Op::ListEvictions { verifier: None } };
    let reply = crate::world::ask(&mut volume.leader, volume.now, call).unwrap().unwrap();
    assert_eq!(reply.body, Body::Evictions(Vec::new()));
}
