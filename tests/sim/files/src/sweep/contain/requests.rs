//! Single requests at a leader: one that comes again after its reply was lost, and those that want a full pool's reserve.

use crate::Checked;
use crate::sweep::driver::{Answer, Driver, LATER, Request};
use crate::sweep::layout::{COPIES, block_of};
use crate::sweep::medium::{Loss, Medium};
use crate::sweep::{FileSystem, Fixture, Store};
use files_protocol::*;
use volume::{Database, Limits, REPETITION_MS_MAX, ReplyTo, VolumeKind};
use wire::ImageId;

/// Their replies fill several pages.
const CHANGES: u16 = 400;

fn key(number: u16) -> [u8; 16] {
    (u128::from(number) + 1).to_le_bytes()
}

fn root() -> Handle {
    Handle::root(ImageId(0))
}

fn create(name: &str) -> Op {
    Op::Create(Create::new(name.as_bytes(), FileKind::File, 0o644))
}

pub(super) fn judge_lost_replies() -> Checked {
    judge_repetitions::<FileSystem>(
        |reply_to, number| {
            let idempotency_key = Some(IdempotencyKey(key(*number)));
            let credentials = Credentials { idempotency_key, ..Credentials::default() };
            let call = Call { credentials, handle: root(), op: create(&number.to_string()) };
            files::Request { reply_to, gateway: 0, call }
        },
        |answer| answer.map(drop).map_err(|error| error == Error::Io),
    )?;
    judge_repetitions::<Store>(
        |reply_to, number| {
            let name = format!("bucket-{number}");
            let op = s3_protocol::Op::CreateBucket { owner: name.clone(), name, is_lockable: false };
            s3::Request { reply_to, call: s3_protocol::Call::new(ImageId(0), key(*number), op) }
        },
        |answer| answer.map(drop).map_err(|error| error == s3_protocol::Error::Io),
    )
}

/// Each change is refused as a duplicate if it is applied again. The error of `outcome` says whether it was an I/O error instead.
fn judge_repetitions<F: Fixture>(
    change: fn(ReplyTo, &u16) -> Request<F>,
    outcome: fn(Answer<F>) -> Result<(), bool>,
) -> Checked {
    let numbers = Vec::from_iter(0..CHANGES);
    let count_errors = |driver: &mut Driver<F>, numbers: &[u16]| -> Checked<usize> {
        let outcomes = Vec::from_iter(driver.exchange(numbers, change)?.into_iter().map(outcome));
        ensure!(!outcomes.contains(&Err(false)), "a change is applied twice");
        Ok(outcomes.iter().filter(|outcome| outcome.is_err()).count())
    };

    let medium = Medium::default();
    let mut driver = Driver::<F>::open(medium.device(), LATER)?;
    count_errors(&mut driver, &numbers)?;
    driver.restart_log(&medium)?;

    let db = Database::open_snapshot(medium.device(), &F::Volume::CONTENTS)?;
    let root = db.query_u64("SELECT rootpage FROM sqlite_schema WHERE name = 'replies'", [])?;
    let read = |page| medium.read(block_of(page) * crate::image::BLOCK, crate::image::BLOCK);
    let pages = root.and_then(|root| crate::sweep::btree::walk("replies", root, read)).unwrap_or_default();
    let (leaf, _) = pages.iter().find(|(_, page)| page.path == "/000/").ok_or("the replies have one page")?;
    medium.lose(&[block_of(*leaf)].into(), Loss::Error);

    let mut driver = Driver::<F>::open(medium.copy().device(), LATER)?;
    ensure!(count_errors(&mut driver, &numbers)? == 0, "the spare copy is not used");

    medium.lose(&COPIES.into(), Loss::Error);
    let mut driver = Driver::<F>::open(medium.device(), LATER)?;
    ensure!((1..numbers.len()).contains(&count_errors(&mut driver, &numbers)?), "all or no replies are lost");
    driver.pass(REPETITION_MS_MAX / 1000)?;
    ensure!(count_errors(&mut driver, &[CHANGES])? == 0, "new changes stay refused");
    Ok(())
}

pub(super) fn judge_reserve() -> Checked {
    let mut driver = Driver::<FileSystem>::open(Medium::default().device(), LATER)?;
    let ask = |driver: &mut Driver<FileSystem>, op: &Op| -> Checked<Result<(), Error>> {
        let mut answers = driver.exchange(&[op], |reply_to, op| {
            let credentials = Credentials { client: Some(ClientId(1)), ..Credentials::default() };
            files::Request {
                reply_to,
                gateway: 0,
                call: Call { credentials, handle: root(), op: (*op).clone() },
            }
        })?;
        Ok(answers.remove(0).map(drop))
    };
    let lock = |kind, first, last| Op::Lock {
        lock: Lock { owner: vec![1], pid: 1, kind, first, last },
        reclaim: false,
    };
    let rename =
        |from: &str, to: &str, mode| Op::Rename { name: from.into(), to: root(), to_name: to.into(), mode };
    let set = |changes| Op::SetAttr { changes, ctime: None };
    let limit = |user| Op::SetQuota { account: Account::User(user), bytes: Some(1 << 30), files: None };

    for op in [
        Op::Join { verifier: 1, label: String::new() },
        create("a"),
        create("b"),
        lock(LockKind::Write, 0, 9),
    ] {
        ask(&mut driver, &op)??;
    }
    let limits = Limits { is_pool_full: true, ..Limits::default() };
    driver.leader.set_config(files::FileSystemConfig { limits, ..Default::default() });

    // A full pool still allows 256 locks.
    for index in 1..256 {
        ask(&mut driver, &lock(LockKind::Read, 100 * index, 100 * index))??;
    }

    let refused = [
        lock(LockKind::Write, 20, 29),
        lock(LockKind::Read, 4, 5),
        set(AttrChanges { uid: Some(7), ..AttrChanges::default() }),
        limit(7),
    ];
    for op in refused {
        ensure!(ask(&mut driver, &op)? == Err(Error::NoSpace), "{op:?} may use it");
    }

    let longer = |from, to| rename(from, to, RenameMode::NoReplace);
    ensure!(ask(&mut driver, &longer("a", "longer"))?.is_ok(), "a full pool refuses a longer name");

    let limits = Limits { is_reserve_low: true, ..limits };
    driver.leader.set_config(files::FileSystemConfig { limits, ..Default::default() });
    ensure!(
        ask(&mut driver, &longer("longer", "the longest"))? == Err(Error::NoSpace),
        "a longer name may use the last space"
    );

    let allowed = [
        rename("longer", "a", RenameMode::NoReplace),
        rename("a", "b", RenameMode::Exchange),
        rename("a", "b", RenameMode::Replace),
        rename("b", ".nfs000000000000000300000001", RenameMode::Replace),
        lock(LockKind::Write, 0, 9),
        lock(LockKind::None, 4, 5),
        set(AttrChanges { mode: Some(0o777), ..AttrChanges::default() }),
        limit(0),
    ];
    for op in allowed {
        ensure!(ask(&mut driver, &op)?.is_ok(), "{op:?} is refused");
    }
    Ok(())
}

#[test]
fn a_full_pool_keeps_its_reserve_for_deleting() {
    judge_reserve().unwrap();
}
