//! Single cases for a file system's leader that the model of a tree does not cover.

mod buffers;
mod conflicts;
mod costs;
mod evictions;
mod late_replays;
mod lock_queue;
mod scene;
mod silence;
mod times;

use crate::cuts;
use crate::image::{BLOCK, Blocks, Shared, device};
use crate::world::ask;
use files::{FileSystemConfig, Leader, Request};
use files_protocol::*;
use reactor::Mono;
use volume::{Limits, Now, ReplyTo, VolumeIdentity};
use wire::{HoldNumber, ImageId};

const ROOT: Handle = Handle { image: ImageId(0), snapshot: None, inode: Inode::ROOT, generation: 0 };
const EXCLUSIVE: Share = Share { access: 3, deny: 3 };

struct Volume {
    image: Shared,
    leader: Leader,
    now: Now,
}

fn client(id: u64) -> Credentials {
    Credentials { client: Some(ClientId(id)), ..Credentials::default() }
}

fn lead(image: &Shared, now: Now) -> Leader {
    image.borrow_mut().fence();
    let identity = VolumeIdentity { hold: HoldNumber(image.borrow().hold), ..VolumeIdentity::default() };
    Leader::open(device(image), identity, now).unwrap()
}

/// The name of one and the same request on a connection.
fn sent_on(connection: u8) -> IdempotencyKey {
    let mut once = IdempotencyKey([7; 16]);
    once.0[IdempotencyKey::PREFIX_BYTES] = connection;
    once
}

impl Volume {
    /// With the clients 1 and 2.
    fn new() -> Self {
        let image = cuts::image_of(&Blocks::default());
        let mut volume = Self { leader: lead(&image, Now::default()), image, now: Now::default() };
        for id in [1, 2] {
            volume.call(id, ROOT, Op::Join { verifier: 0, label: String::new() }).unwrap();
        }
        volume
    }

    /// The last leader commits nothing more.
    fn take_over(&mut self) {
        self.leader = lead(&self.image, self.now);
        cuts::check(&self.image.borrow().blocks).unwrap();
    }

    fn turn(&mut self) {
        self.leader.turn(self.now).unwrap();
        while self.image.borrow_mut().advance() {}
    }

    fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now.mono = self.now.mono.plus_ms(1000);
            self.turn();
        }
    }

    /// Submits calls for one turn, each through its gateway.
    fn together(&mut self, calls: &[(u64, Call)]) -> Vec<Answer> {
        for (id, (via, call)) in (0..).zip(calls.iter().cloned()) {
            self.leader.submit(Request {
                reply_to: ReplyTo { connection: 0, request: id },
                gateway: via,
                call,
            });
        }
        (0..=calls.len()).for_each(|_| self.turn());
        let mut answers = Vec::from_iter(self.leader.answers(self.now.mono, Mono(u64::MAX)));
        answers.sort_by_key(|(asker, _)| *asker);
        answers.into_iter().map(|(_, answer)| answer).collect()
    }

    fn call(&mut self, id: u64, at: Handle, op: Op) -> Result<Body, Error> {
        self.together(&[(0, Call { credentials: client(id), handle: at, op })])
            .remove(0)
            .map(|reply| reply.body)
    }

    fn create(&mut self, name: &str) -> Handle {
        let op = Op::Create(Create::new(name.as_bytes(), FileKind::File, 0o644));
        let answer =
            ask(&mut self.leader, self.now, Call { credentials: client(1), handle: ROOT, op }).unwrap();
        answer.unwrap().child.unwrap().handle
    }

    /// A file of one block.
    fn put(&mut self, name: &str) -> Handle {
        let file = self.create(name);
        self.call(1, file, Op::Write { offset: None, bytes: vec![1; BLOCK as usize] }).unwrap();
        file
    }

    fn remove(&mut self, name: &str) {
        self.call(1, ROOT, Op::Remove { name: name.into(), mode: RemoveMode::File }).unwrap();
    }

    fn blocks(&self) -> usize {
        self.image.borrow().blocks.data().count()
    }
}

#[test]
fn a_removed_file_can_be_revived_and_opened_across_takeovers_until_its_time_is_over() {
    let mut volume = Volume::new();
    let [opened, forgotten] = ["a", "b"].map(|name| volume.put(name));
    volume.remove("a");
    volume.remove("b");
    volume.take_over();
    volume.pass(RETENTION_MS / 1000 - 1);

    let open = Op::Open { read: true, write: false };
    assert_eq!(volume.call(2, opened, open.clone()), Err(Error::Stale));
    volume.call(2, opened, Op::Revive).unwrap();
    volume.call(2, opened, open).unwrap();
    volume.take_over();
    volume.pass(15);
    assert_eq!(volume.call(2, forgotten, Op::Revive), Err(Error::Stale));
    assert_eq!((volume.call(2, opened, Op::GetAttr), volume.blocks()), (Ok(Body::None), 1));

    volume.call(2, opened, Op::Close).unwrap();
    volume.pass(10);
    assert_eq!(volume.blocks(), 0);
}

#[test]
fn retained_files_hold_up_neither_a_quota_nor_a_full_pool() {
    let mut volume = Volume::new();
    let limits = Limits { bytes: Some(BLOCK), files: Some(2), ..Limits::default() };
    volume.leader.set_config(FileSystemConfig { limits, ..Default::default() });
    let first = volume.put("a");
    volume.remove("a");
    assert_eq!(volume.leader.kind().space().unwrap().used_bytes, 0);
    let second = volume.put("b");
    assert_eq!(volume.call(1, first, Op::Revive), Err(Error::NoSpace));

    let limits = Limits { is_pool_full: true, ..Limits::default() };
    volume.leader.set_config(FileSystemConfig { limits, ..Default::default() });
    volume.remove("b");
    for file in [first, second] {
        assert_eq!(volume.call(1, file, Op::Revive), Err(Error::Stale));
    }
    volume.pass(RETENTION_MS / 1000 - 1);
    assert_eq!(volume.blocks(), 0);
}

#[test]
fn share_reservations_survive_a_leader_of_the_first() {
    let mut volume = Volume::new();
    let [kept, closed] = ["a", "b"].map(|name| volume.create(name));
    for file in [kept, closed] {
        assert_eq!(volume.call(1, file, Op::AddShare(EXCLUSIVE)), Ok(Body::None));
    }

    volume.image.borrow_mut().fence();
    let older = volume::Database::open_live(device(&volume.image), &cuts::CONTENTS).unwrap();
    assert_eq!(older.execute("DELETE FROM opens WHERE inode = ?", [closed.inode.0]).unwrap(), 1);
    volume.take_over();
    assert_eq!(volume.call(2, closed, Op::AddShare(EXCLUSIVE)), Ok(Body::None));
    assert_eq!(volume.call(2, kept, Op::AddShare(EXCLUSIVE)), Ok(Body::ShareConflict));

    volume.call(1, ROOT, Op::Leave).unwrap();
    assert_eq!(volume.call(2, kept, Op::AddShare(EXCLUSIVE)), Ok(Body::None));
}

fn append(at: Handle, once: IdempotencyKey) -> Call {
    Call {
        credentials: Credentials { idempotency_key: Some(once), ..Credentials::default() },
        handle: at,
        op: Op::Write { offset: None, bytes: vec![1] },
    }
}

fn recall(at: Handle, once: IdempotencyKey) -> Call {
    Call { credentials: Credentials::default(), handle: at, op: Op::Recall(once) }
}

#[test]
fn a_change_is_recalled_in_flight_and_after_a_takeover_and_grows_old() {
    let mut volume = Volume::new();
    let file = volume.create("a");
    let found = |is_recent| Body::Recalled(vec![RecalledChange { idempotency_key: sent_on(1), is_recent }]);
    let mut answers = volume.together(&[(1, append(file, sent_on(1))), (2, recall(file, sent_on(2)))]);
    assert_eq!(answers.remove(1).unwrap().body, found(true));

    volume.take_over();
    for (seconds, is_recent) in [(RETRANSMISSION_S - 1, true), (2, false)] {
        volume.pass(seconds);
        assert_eq!(
            volume.together(&[(2, recall(file, sent_on(2)))]).remove(0).unwrap().body,
            found(is_recent)
        );
    }
}

#[test]
fn an_original_that_comes_after_its_retransmission_is_not_made_again() {
    let mut volume = Volume::new();
    let file = volume.create("a");
    volume.together(&[(2, recall(file, sent_on(2)))]);
    for (gateway, connection, size) in [(2, 2, 1), (1, 1, 1), (2, 3, 2)] {
        let answer = volume.together(&[(gateway, append(file, sent_on(connection)))]).remove(0);
        assert_eq!(answer.unwrap().attr.size, size);
    }
}

#[test]
fn a_change_is_either_made_or_cancelled_for_good() {
    let mut volume = Volume::new();
    let file = volume.create("a");
    let cancel = |once| Call { credentials: Credentials::default(), handle: ROOT, op: Op::Cancel(once) };

    let in_flight =
        volume.together(&[(1, append(file, sent_on(1))), (2, cancel(sent_on(1)))]).remove(1).unwrap();
    assert_eq!(in_flight.body, Body::Applied(true));
    assert_eq!(in_flight.child.map(|it| (it.handle, it.size)), Some((file, 1)));

    for _ in 0..2 {
        assert_eq!(volume.together(&[(2, cancel(sent_on(2)))]).remove(0).unwrap().body, Body::Applied(false));
        volume.take_over();
        assert_eq!(volume.together(&[(1, append(file, sent_on(2)))]), [Err(Error::Cancelled)]);
    }
}

#[test]
fn an_append_that_fails_leaves_no_hole_before_those_behind_it() {
    let mut volume = Volume::new();
    let file = volume.create("log");
    let append =
        Call { credentials: client(1), handle: file, op: Op::Write { offset: None, bytes: vec![1; 10] } };
    volume.image.borrow_mut().is_full = true;

    let answers = (0..20).flat_map(|_| volume.together(&vec![(0, append.clone()); 3]));
    let stored = answers.flatten().count() as u64;
    let reply = volume.together(&[(0, Call { op: Op::GetAttr, ..append })]).remove(0).unwrap();
    assert!((1..60).contains(&stored), "{stored}");
    assert_eq!(reply.attr.size, 10 * stored);
}
