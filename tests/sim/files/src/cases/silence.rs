//! A client that is silent for longer than its lease: what it keeps, and who takes that from it.

use super::scene::*;
use super::*;

const EXPIRED_S: u64 = LEASE_S + 10;
/// What happens in a silence, in order: `w` waits until the client has expired, `s` for a few seconds, `t` is a takeover, and `r` is the rival's turn.
const HISTORIES: [&str; 5] = ["wr", "twr", "wtr", "wtwr", "wttr"];

fn lock(kind: LockKind) -> Lock {
    Lock { owner: vec![1], pid: 0, kind, first: 0, last: u64::MAX }
}

fn take(kind: LockKind) -> Op {
    Op::Lock { lock: lock(kind), reclaim: false }
}

/// The mount has a file open and locked, and has written to it.
fn with_locked_file(kind: LockKind) -> (Scene, Handle) {
    let mut scene = Scene::new(None);
    let (file, _) = scene.create(MOUNT, "database");
    scene.ask(MOUNT, file, write(None, b"one")).unwrap();
    scene.ask(MOUNT, file, take(kind)).unwrap();

    // An open becomes durable after a moment.
    scene.volume.pass(2);
    (scene, file)
}

impl Scene {
    /// Lets time pass in which only the other host is heard.
    fn pass_beside_other(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.volume.pass(1);
            self.ask(OTHER, ROOT, Op::Renew).unwrap();
        }
    }

    fn play(&mut self, history: &str, mut rival: impl FnMut(&mut Self)) {
        for event in history.chars() {
            match event {
                'w' => self.pass_beside_other(EXPIRED_S),
                's' => self.pass_beside_other(10),
                't' => self.take_over(),
                _ => rival(self),
            }
        }
    }

    fn is_evicted(&mut self) -> bool {
        self.ask(MOUNT, ROOT, Op::Renew) == Err(Error::Expired)
    }
}

#[test]
fn an_expired_client_keeps_what_nobody_wants() {
    for history in HISTORIES {
        let (mut scene, file) = with_locked_file(LockKind::Read);
        scene.play(history, |scene| {
            let (beside, _) = scene.create(OTHER, "beside");
            scene.ask(OTHER, beside, write(None, b"other")).unwrap();
            scene.read(OTHER, file).unwrap();
            assert_eq!(scene.ask(OTHER, file, take(LockKind::Read)).unwrap().body, Body::None);
        });

        scene.flush(file, None, b" two").unwrap();
        scene.ask(MOUNT, file, Op::Lock { lock: lock(LockKind::Read), reclaim: true }).unwrap();
        assert_eq!(scene.read(OTHER, file).unwrap(), b"one two", "{history}");
    }
}

#[test]
fn a_rival_evicts_an_expired_client_at_once() {
    let truncation =
        Op::SetAttr { changes: AttrChanges { size: Some(0), ..AttrChanges::default() }, ctime: None };
    let wishes = [take(LockKind::Read), Op::TestLock(lock(LockKind::Read)), write(Some(0), b"x"), truncation];

    for (history, wish) in
        HISTORIES.into_iter().flat_map(|history| wishes.iter().map(move |wish| (history, wish)))
    {
        let (mut scene, file) = with_locked_file(LockKind::Write);
        scene.play(history, |scene| {
            let reply = scene.ask(OTHER, file, wish.clone()).unwrap();
            assert!(!matches!(reply.body, Body::Conflict(_)), "{history}, {wish:?}");
        });
        assert!(scene.is_evicted(), "{history}, {wish:?}");
    }
}

#[test]
fn a_share_reservation_yields_only_after_the_lease() {
    let (mut scene, file) = with_locked_file(LockKind::Read);
    scene.ask(MOUNT, file, Op::AddShare(EXCLUSIVE)).unwrap();

    scene.pass_beside_other(LEASE_S - 10);
    assert_eq!(scene.ask(OTHER, file, Op::AddShare(EXCLUSIVE)).unwrap().body, Body::ShareConflict);
    scene.pass_beside_other(20);
    assert_eq!(scene.ask(OTHER, file, Op::AddShare(EXCLUSIVE)).unwrap().body, Body::None);
    assert!(scene.is_evicted());
}

#[test]
fn a_write_within_the_lease_evicts_the_client_when_that_ends() {
    for (history, is_evicted) in [("rs", false), ("rw", true), ("srstw", true), ("trstw", true)] {
        let (mut scene, file) = with_locked_file(LockKind::Write);
        scene.play(history, |scene| drop(scene.ask(OTHER, file, write(Some(0), b"new")).unwrap()));
        assert_eq!(scene.is_evicted(), is_evicted, "{history}");
    }
}

#[test]
fn a_client_that_is_back_has_a_whole_lease_at_the_next_leader() {
    let (mut scene, file) = with_locked_file(LockKind::Write);
    scene.pass_beside_other(EXPIRED_S);
    assert!(!scene.is_evicted());

    scene.take_over();
    assert!(matches!(scene.ask(OTHER, file, take(LockKind::Write)).unwrap().body, Body::Conflict(_)));
}

#[test]
fn clients_that_were_cut_off_together_have_time_to_return() {
    for (delay_s, is_evicted) in [(30, false), (70, true)] {
        let (mut scene, file) = with_locked_file(LockKind::Write);
        scene.create(OTHER, "open");
        scene.volume.pass(EXPIRED_S);

        for _ in 0..delay_s {
            scene.ask(OTHER, file, take(LockKind::Write)).unwrap();
            scene.volume.pass(1);
        }
        assert_eq!(scene.is_evicted(), is_evicted);
    }
}

#[test]
fn the_bound_holds_across_takeovers() {
    const HOUR_S: u64 = 3600;

    let (mut scene, _) = with_locked_file(LockKind::Write);
    scene.config.keep_expired_s = Some(2 * HOUR_S);
    scene.volume.pass(HOUR_S + 10);
    scene.take_over();

    scene.volume.pass(HOUR_S - 10);
    assert_eq!(scene.volume.leader.kind().lock_count(), 1);
    scene.volume.pass(20);
    assert_eq!(scene.volume.leader.kind().client_count(), 0);
}

#[test]
fn silence_does_not_count_while_the_volume_is_closed() {
    let (mut scene, file) = with_locked_file(LockKind::Write);
    scene.config.is_closed = true;
    scene.pass_beside_other(EXPIRED_S);

    scene.config.is_closed = false;
    assert!(matches!(scene.ask(OTHER, file, take(LockKind::Write)).unwrap().body, Body::Conflict(_)));
}

#[test]
fn a_removed_file_stays_open_until_its_space_is_needed() {
    let (mut scene, _) = with_locked_file(LockKind::Write);
    scene.ask(OTHER, ROOT, remove("database")).unwrap();
    scene.pass_beside_other(EXPIRED_S);
    assert_eq!(scene.volume.blocks(), 1);

    scene.config.limits.is_pool_full = true;
    scene.pass_beside_other(10);
    assert_eq!(scene.volume.blocks(), 0);
    assert!(scene.is_evicted());
}

#[test]
fn the_gateway_of_an_evicted_mount_is_not_listed_beside_it() {
    let (mut scene, file) = with_locked_file(LockKind::Write);
    scene.client = ClientId(70);
    scene.ask(MOUNT, ROOT, Op::Join { verifier: 1, label: format!("{GATEWAY_LABEL}host") }).unwrap();

    scene.pass_beside_other(EXPIRED_S);
    scene.ask(OTHER, file, take(LockKind::Write)).unwrap();
    let listed = scene.ask(OTHER, ROOT, Op::ListEvictions { verifier: None }).unwrap().body;
    assert!(matches!(listed, Body::Evictions(all) if all.len() == 1 && all[0].client == ClientId(MOUNT)));
}
