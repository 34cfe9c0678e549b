//! The order of those who wait for a lock.

use super::*;

const HOLDER: u64 = 1;

fn whole(kind: LockKind) -> Lock {
    Lock { owner: Vec::new(), pid: 0, kind, first: 0, last: u64::MAX }
}

/// A file that `HOLDER` has locked, and four more clients.
struct Contest {
    volume: Volume,
    file: Handle,
    /// The clients whose waits have been answered.
    woken: Vec<u64>,
}

impl Contest {
    fn new(kind: LockKind) -> Self {
        let mut volume = Volume::new();
        for id in 3..=5 {
            volume.call(id, ROOT, Op::Join { verifier: 0, label: String::new() }).unwrap();
        }
        let mut contest = Self { file: volume.create("file"), volume, woken: Vec::new() };
        assert!(contest.takes(HOLDER, kind));
        contest
    }

    /// Returns the last answer that is not the end of a wait.
    fn send(&mut self, id: u64, op: Op) -> Option<Answer> {
        let is_wait = matches!(&op, Op::AwaitLock(lock) if lock.kind != LockKind::None);
        let reply_to = ReplyTo { connection: id, request: is_wait.into() };
        let call = Call { credentials: client(id), handle: self.file, op };
        self.volume.leader.submit(Request { reply_to, gateway: 0, call });
        self.pass(0)
    }

    /// The leader gets only the turns that it asks for.
    fn pass(&mut self, ms: u64) -> Option<Answer> {
        let volume = &mut self.volume;
        let end = volume.now.mono.plus_ms(ms);
        while volume.leader.due() <= end {
            volume.now.mono = volume.now.mono.max(volume.leader.due());
            volume.turn();
        }
        volume.now.mono = end;

        let mut last = None;
        for (reply_to, answer) in volume.leader.answers(end, Mono(u64::MAX)) {
            match answer {
                Ok(_) if reply_to.request == 1 => self.woken.push(reply_to.connection),
                answer => last = Some(answer),
            }
        }
        last
    }

    fn takes(&mut self, id: u64, kind: LockKind) -> bool {
        self.send(id, Op::Lock { lock: whole(kind), reclaim: false }).unwrap().unwrap().body == Body::None
    }

    fn wait(&mut self, id: u64, kind: LockKind) {
        assert!(!self.takes(id, kind));
        assert_eq!(self.send(id, Op::AwaitLock(whole(kind))), None);
    }

    /// Returns who is woken by it.
    fn unlock(&mut self, id: u64) -> Vec<u64> {
        self.woken.clear();
        assert!(self.takes(id, LockKind::None));
        std::mem::take(&mut self.woken)
    }
}

#[test]
fn waiters_keep_their_order_over_long_waits_and_readers_go_together() {
    let mut contest = Contest::new(LockKind::Write);
    let waiters = [(4, LockKind::Write), (2, LockKind::Read), (5, LockKind::Read), (3, LockKind::Write)];
    waiters.iter().for_each(|(id, kind)| contest.wait(*id, *kind));
    contest.pass(1000);
    assert_eq!(contest.woken.len(), 4);
    waiters.iter().rev().for_each(|(id, kind)| contest.wait(*id, *kind));

    assert_eq!(contest.unlock(HOLDER), [4]);
    contest.wait(HOLDER, LockKind::Write);
    assert!(contest.takes(4, LockKind::Write));
    assert_eq!(contest.unlock(4), [2, 5]);
    assert!(contest.takes(5, LockKind::Read) && contest.takes(2, LockKind::Read));
    assert!(contest.unlock(2).is_empty());
    assert_eq!(contest.unlock(5), [3]);
}

#[test]
fn a_waiter_that_gives_up_or_dies_loses_its_turn() {
    let mut contest = Contest::new(LockKind::Write);
    (2..=4).for_each(|id| contest.wait(id, LockKind::Write));
    contest.send(2, Op::AwaitLock(whole(LockKind::None)));
    assert_eq!(contest.unlock(HOLDER), [3]);

    contest.pass(400);
    assert_eq!(contest.woken, [4]);
    assert!(contest.takes(4, LockKind::Write));
}

#[test]
fn a_mount_that_polls_gets_its_turn_and_a_single_try_gets_none() {
    let mut contest = Contest::new(LockKind::Write);
    contest.wait(2, LockKind::Write);
    for id in [5, 3, 3] {
        assert!(!contest.takes(id, LockKind::Write));
    }
    contest.wait(4, LockKind::Write);

    assert_eq!(contest.unlock(HOLDER), [2]);
    assert!(contest.takes(2, LockKind::Write));
    assert!(contest.unlock(2).is_empty());
    contest.pass(200);
    assert!(contest.takes(3, LockKind::Write));
    assert_eq!(contest.unlock(3), [4]);
}

#[test]
fn an_nfs_client_keeps_its_place_under_another_owner() {
    let mut contest = Contest::new(LockKind::Write);
    let of_owner = |owner: u8| Lock { owner: vec![owner], ..whole(LockKind::Write) };
    for owner in 1..=3 {
        contest.send(2, Op::AwaitLock(of_owner(owner)));
        contest.wait(3, LockKind::Write);
        contest.pass(if owner < 3 { 1000 } else { 0 });
    }
    assert_eq!(contest.unlock(HOLDER), [2]);

    let reply = contest.send(2, Op::Lock { lock: of_owner(4), reclaim: false });
    assert_eq!(reply.unwrap().unwrap().body, Body::None);

    contest.woken.clear();
    contest.send(2, Op::Lock { lock: Lock { kind: LockKind::None, ..of_owner(4) }, reclaim: false });
    assert_eq!(contest.woken, [3]);
}

#[test]
fn two_slow_waiters_do_not_keep_each_other_out() {
    let mut contest = Contest::new(LockKind::Write);
    (2..=3).for_each(|id| contest.wait(id, LockKind::Write));
    assert_eq!(contest.unlock(HOLDER), [2]);

    contest.pass(600);
    assert_eq!(contest.woken, [3]);
    assert!(contest.takes(2, LockKind::Write));
}

#[test]
fn a_blocked_waiter_keeps_nobody_out() {
    let mut contest = Contest::new(LockKind::Read);
    contest.wait(2, LockKind::Write);
    assert!(contest.takes(HOLDER, LockKind::Write) && contest.takes(HOLDER, LockKind::Read));
    assert!(contest.takes(3, LockKind::Read));
}

#[test]
fn a_gateway_parks_only_so_many_requests() {
    let mut contest = Contest::new(LockKind::Write);
    for _ in 0..2 {
        (0..128).for_each(|_| contest.wait(2, LockKind::Write));
        assert_eq!(contest.send(3, Op::AwaitLock(whole(LockKind::Read))), Some(Err(Error::TooMany)));
        contest.pass(1000);
    }
    assert_eq!(contest.woken.len(), 256);
}
