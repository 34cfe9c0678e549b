//! The bytes of every message of release 0.7.0. Its own code has written `released.txt`, whose lines never change.
//!
//! Neighbouring fields have different values, so that an exchange of two is seen.

use crate::*;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Debug;
use volume::codec::{decode, encode};
use wire::{HoldNumber, ImageId, Layer};

const FILE: Handle = Handle { image: ImageId(300), snapshot: Some(Layer(2)), inode: Inode(3), generation: 4 };
const ATTR: Attr = Attr {
    handle: FILE,
    kind: FileKind::File,
    mode: 0o644,
    links: 5,
    uid: 6,
    gid: 7,
    size: 8,
    used_bytes: 9,
    device: (10, 11),
    atime: Time(-12),
    mtime: Time(13),
    ctime: Time(14),
};
const CHANGES: AttrChanges = AttrChanges {
    mode: Some(1),
    uid: Some(2),
    gid: Some(3),
    size: Some(4),
    atime: Some(SetTime::Now),
    mtime: Some(SetTime::At(Time(5))),
};

fn name() -> Vec<u8> {
    b"name".to_vec()
}

fn lock() -> Lock {
    Lock { owner: name(), pid: 7, kind: LockKind::Write, first: 8, last: u64::MAX }
}

fn operations() -> Vec<Op> {
    vec![
        Op::GetAttr,
        Op::SetAttr { changes: CHANGES, ctime: Some(Time(6)) },
        Op::Lookup { name: name() },
        Op::Access,
        Op::ReadLink,
        Op::List { cookie: 1, limit: 2 },
        Op::Create(Create {
            name: name(),
            kind: FileKind::Symlink,
            changes: CHANGES,
            device: (6, 7),
            target: vec![8],
            existing: IfExists::Verifier(9),
            open: true,
        }),
        Op::Link { name: name(), file: FILE },
        Op::Remove { name: name(), mode: RemoveMode::Any },
        Op::Rename { name: name(), to: FILE, to_name: vec![1], mode: RenameMode::Exchange },
        Op::Punch { offset: 1, len: 2 },
        Op::Seek { offset: 2, hole: true },
        Op::Space,
        Op::GetXattr { name: name() },
        Op::ListXattrs,
        Op::SetXattr { name: name(), value: vec![1], mode: XattrMode::Replace },
        Op::RemoveXattr { name: name() },
        Op::Open { read: true, write: false },
        Op::Close,
        Op::Lock { lock: lock(), reclaim: true },
        Op::TestLock(lock()),
        Op::Join { verifier: 1, label: "host".into() },
        Op::Renew,
        Op::Leave,
        Op::ListLocks { after: 1 },
        Op::Evict(ClientId(1)),
        Op::ListQuotas { after: Some(Account::User(2)) },
        Op::SetQuota { account: Account::Group(2), bytes: Some(3), files: Some(4) },
        Op::Free { generation: 2, ranges: vec![(3, 4)] },
        Op::Map { offset: 1, len: 2 },
        Op::Write { offset: Some(2), bytes: vec![3] },
        Op::Reserve,
        Op::Adopt { offset: 1, len: 2, address: 3, owner: ClientId(4) },
        Op::Abandon { address: 1, len: 2 },
    ]
}

fn bodies() -> Vec<Body> {
    let held = HeldLock {
        number: 1,
        inode: Inode(2),
        path: name(),
        client: ClientId(3),
        label: "host".into(),
        lock: lock(),
    };
    let quota = Quota {
        account: Account::Tree(Inode(1)),
        path: name(),
        used_bytes: 2,
        used_files: 3,
        bytes: Some(4),
        files: Some(5),
    };
    vec![
        Body::None,
        Body::Access(7),
        Body::Bytes(name()),
        Body::Entries { entries: vec![Entry { cookie: 3, name: name(), attr: ATTR }], is_end: true },
        Body::Applied(true),
        Body::Offset(1),
        Body::Space(SpaceUsage { used_bytes: 1, free_bytes: 2, files: 3, free_files: 4 }),
        Body::Conflict(held.clone()),
        Body::Joined { kept: true },
        Body::Locks(vec![held]),
        Body::Quotas(vec![quota]),
        Body::Map { len: 2, pieces: vec![MappedExtent { offset: 3, len: 4, address: 5 }] },
        Body::Reserved { address: 1, len: 2, hold: HoldNumber(3) },
    ]
}

fn errors() -> Vec<Error> {
    use Error::*;
    vec![
        NotPermitted,
        NotFound,
        Io,
        Denied,
        Exists,
        CrossDevice,
        NotDirectory,
        IsDirectory,
        Invalid,
        TooLarge,
        NoSpace,
        ReadOnly,
        TooManyLinks,
        NameTooLong,
        NotEmpty,
        Quota,
        Stale,
        NoAttribute,
        PastTheEnd,
        TooMany,
        Changed,
        Expired,
        NotHeld,
        NotReserved,
        Unsupported,
    ]
}

/// A line for each message, which also has to be read back as it was.
fn lines<T: Serialize + DeserializeOwned + PartialEq + Debug>(kind: &str, messages: &[T]) -> Vec<String> {
    let mut lines = Vec::new();
    for message in messages {
        let bytes = encode(message).unwrap();
        assert_eq!(decode::<T>(&bytes).as_ref(), Some(message));
        lines.push(format!("{kind} {bytes:02x?}"));
    }
    lines
}

#[test]
fn every_message_of_release_0_7_0_keeps_its_bytes() {
    let caller = Credentials {
        uid: 2,
        gid: 3,
        groups: vec![4],
        is_kernel_checked: true,
        client: Some(ClientId(5)),
        idempotency_key: Some(IdempotencyKey([6; 16])),
    };
    let reply = Reply {
        attr: ATTR,
        before: Some(ATTR.stamp()),
        child: Some(Attr { size: 1, ..ATTR }),
        target: Some((Some(ATTR.stamp()), Attr { size: 2, ..ATTR })),
        body: Body::Applied(false),
    };

    let all = [
        lines("Call", &[(VERSION, Call { credentials: caller, handle: FILE, op: Op::Access })]),
        lines::<Answer>("Answer", &[Ok(reply), Err(Error::Stale)]),
        lines("Op", &operations()),
        lines("Body", &bodies()),
        lines("Error", &errors()),
        lines(
            "Kind",
            &[
                FileKind::File,
                FileKind::Directory,
                FileKind::BlockDevice,
                FileKind::CharDevice,
                FileKind::Symlink,
                FileKind::Socket,
                FileKind::Fifo,
            ],
        ),
        lines("Existing", &[IfExists::Refuse, IfExists::Use, IfExists::Verifier(1)]),
        lines("Removal", &[RemoveMode::File, RemoveMode::Directory, RemoveMode::Any]),
        lines("Renaming", &[RenameMode::Replace, RenameMode::NoReplace, RenameMode::Exchange]),
        lines("XattrMode", &[XattrMode::Any, XattrMode::Create, XattrMode::Replace]),
        lines("LockKind", &[LockKind::Read, LockKind::Write, LockKind::None]),
    ];

    let mut released = include_str!("released.txt").lines();
    for line in all.concat() {
        assert_eq!(Some(line.as_str()), released.next());
    }
    assert_eq!(released.next(), None);
}
