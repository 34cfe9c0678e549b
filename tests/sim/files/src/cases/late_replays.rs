//! A write-back mount that has missed a grace period. Few seeds bring it back to a file that another host has written.

use super::scene::*;
use super::*;
use files::Bug;

/// A write of this length grows the file. A mere overwrite would make it hot, and be committed.
static LONGER: [u8; 20_000] = [1; _];

fn mkdir(name: &str) -> Op {
    Op::Create(Create::new(name.as_bytes(), FileKind::Directory, 0o755))
}

#[test]
fn an_overwrite_is_refused_also_behind_an_append_and_by_the_next_leader() {
    let mut scene = Scene::new(None);
    let file = scene.volume.put("file");
    scene.ask(MOUNT, file, write(None, b"a")).unwrap();
    scene.ask(MOUNT, file, write(Some(0), &LONGER)).unwrap();

    scene.outage("tw");
    scene.ask(OTHER, file, write(None, b"b")).unwrap();
    assert_eq!(scene.replay(), [None, Some(Error::Changed)]);

    scene.join(MOUNT);
    scene.subscribe(LeaseMode::Buffered);
    scene.take_over();
    assert_eq!(scene.replay(), [None, Some(Error::Cancelled)]);
}

#[test]
fn nothing_lands_on_a_file_that_was_rewritten_with_an_old_time() {
    for offset in [None, Some(0)] {
        let mut scene = Scene::new(None);
        let file = scene.volume.put("file");
        scene.ask(MOUNT, file, write(offset, &LONGER)).unwrap();

        // As `cp -p` does.
        scene.outage("tw");
        scene.ask(OTHER, file, write(Some(0), &LONGER)).unwrap();
        let changes = AttrChanges { mtime: Some(SetTime::At(Time(-1))), ..Default::default() };
        scene.ask(OTHER, file, Op::SetAttr { changes, ctime: None }).unwrap();
        assert_eq!(scene.replay(), [Some(Error::Changed)]);
    }
}

#[test]
fn replays_end_at_their_first_refusal_also_those_of_older_mounts() {
    for (client, error) in [(Some(ClientId(MOUNT)), Error::Expired), (None, Error::Cancelled)] {
        holds_without(Bug::ReplayPastRefusal, |mut scene| {
            let original = scene.volume.put("original");
            for op in [mkdir("kept"), mkdir("archive"), remove("original")] {
                scene.ask(MOUNT, ROOT, op).unwrap();
            }
            for replay in &mut scene.replays {
                replay.credentials.client = client;
            }

            scene.outage("tw");
            scene.ask(OTHER, ROOT, mkdir("archive")).unwrap();
            let first = scene.replay();
            scene.take_over();
            first == [None, Some(Error::Exists), Some(error)]
                && scene.replay() == [None, Some(Error::Cancelled), Some(error)]
                && scene.read(OTHER, original).is_ok()
        });
    }
}

#[test]
fn a_replay_is_kept_although_others_have_filled_the_quota() {
    let mut scene = Scene::new(None);
    scene.config.limits.bytes = Some(8 * BLOCK);
    let [file, other] = ["file", "other"].map(|name| scene.volume.put(name));
    scene.ask(MOUNT, file, write(None, &LONGER)).unwrap();

    scene.outage("tw");
    scene.ask(OTHER, other, write(None, &LONGER)).unwrap();
    assert_eq!(scene.replay(), [None]);
}

#[test]
fn a_mount_that_has_missed_one_grace_period_is_late_in_the_next() {
    holds_without(Bug::ReplayInLaterGrace, |mut scene| {
        let file = scene.volume.put("file");
        scene.ask(MOUNT, file, write(Some(0), &LONGER)).unwrap();

        scene.outage("tw");
        scene.ask(OTHER, ROOT, Op::Subscribe(Some(LeaseMode::Cache))).unwrap();
        scene.ask(OTHER, file, write(Some(0), b"later")).unwrap();
        scene.take_over();
        scene.replay() == [Some(Error::Changed)]
    });
}
