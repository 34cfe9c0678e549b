//! NFS 4.2: extended attributes and sparse files.

use super::{connect, exported, mounted, refused, session};
use files_protocol::{AclKind, Body, Op, XATTR_BYTES_MAX, XattrMode};
use testbed_nfs_client::operation::*;
use testbed_nfs_client::v4::{Open, Session};
use testbed_nfs_client::v4_2::Content::{Data, Hole};
use testbed_nfs_client::v4_2::SetMode::{Create, Either, Replace};
use testbed_nfs_client::{Connection, Error, File, Status, Writer, v3};
use testbed_system::files::rig::Rig;
use testbed_system::files::user::User;
use testbed_system::{pattern, run_cases, wait_until};

const BLOCK: u64 = 4096;
const ANONYMOUS: [u8; 16] = [0; 16];

fn begin(connection: Connection, owner: &str) -> Result<Session, Error> {
    let mut session = Session::resume_with_minor(connection, owner, 1, 2)?;
    session.end_reclaims().map(|()| session)
}

fn mount(rig: &Rig, service: usize, owner: &str) -> (Session, File) {
    let (_, root) = mounted(rig, service);
    (begin(connect(rig, service, 1), owner).unwrap(), root)
}

fn words(words: &[u32]) -> Result<Vec<u8>, Error> {
    Ok(Writer::new().words(words).to_vec())
}

/// The cases share a cluster. The last one kills a service.
#[test]
fn extended_attributes_and_holes_follow_their_rfcs() {
    let mut rig = exported(2);
    run_cases!(
        &mut rig,
        extended_attributes_are_the_user_namespace_of_mounts,
        extended_attributes_have_bounds,
        permissions_and_exports_apply,
        holes_are_punched_and_found,
        each_version_has_its_own_operations_and_attributes,
        a_default_acl_overrides_the_umask,
        changes_are_made_once,
    );
}

fn extended_attributes_are_the_user_namespace_of_mounts(rig: &mut Rig) {
    let user = User::keyless(rig, "home");
    let handle = user.put("tagged", b"x").unwrap();
    for name in ["user.a", "trusted.secret"] {
        user.call(handle, Op::SetXattr { name: name.into(), value: b"1".into(), mode: XattrMode::Any })
            .unwrap();
    }

    let (mut client, root) = mount(rig, 0, "tagger");
    let file = client.open(&root, "tagged", 0o644, 0).unwrap().file;
    assert_eq!(client.get_xattr(&file, "a").unwrap(), b"1");
    assert_eq!(client.get_xattr(&file, "trusted.secret"), refused(Status::NOXATTR));
    assert_eq!(client.set_xattr(&file, "a", b"2", Create), refused(Status::EXIST));
    assert_eq!(client.set_xattr(&file, "b", b"2", Replace), refused(Status::NOXATTR));

    for (key, mode) in [("a", Replace), ("b", Create), ("c", Either)] {
        client.set_xattr(&file, key, b"2", mode).unwrap();
        let stored = user.call(handle, Op::GetXattr { name: format!("user.{key}").into() });
        assert_eq!(stored.unwrap().body, Body::Bytes(b"2".into()));
    }
    assert_eq!(client.list_xattrs(&file, 39).unwrap(), [vec!["a", "b"], vec!["c"]]);
    assert_eq!(client.list_xattrs(&file, 23), refused(Status::TOOSMALL));

    client.remove_xattr(&file, "b").unwrap();
    assert_eq!(client.remove_xattr(&file, "b"), refused(Status::NOXATTR));
    assert_eq!(client.list_xattrs(&file, 32).unwrap(), [["a", "c"]]);
    assert_eq!(client.list_xattrs(&[], 16), Ok(vec![vec![]]));
}

fn extended_attributes_have_bounds(rig: &mut Rig) {
    let (mut client, root) = mount(rig, 1, "bounded");
    let file = client.open(&root, "bounded", 0o644, 0).unwrap().file;
    let largest = pattern(1, XATTR_BYTES_MAX);
    for key in ["a", "b", "c", &"k".repeat(250)] {
        client.set_xattr(&file, key, &largest, Either).unwrap();
        assert!(client.get_xattr(&file, key).unwrap() == largest);
    }

    for (key, len, status) in [
        ("d", 1, Status::NOSPC),
        ("a", XATTR_BYTES_MAX + 1, Status::XATTR2BIG),
        (&"k".repeat(251), 0, Status::NAMETOOLONG),
        ("", 0, Status::INVAL),
        ("a\0b", 0, Status::INVAL),
    ] {
        assert_eq!(client.set_xattr(&file, key, &vec![0; len], Either), refused(status));
    }
    assert_eq!(client.on(&file, SETXATTR, |out| out.u32(3).bytes(b"a").u32(0)), refused(Status::INVAL));
    assert_eq!(client.on(&file, SETXATTR, |out| out.u32(0).bytes(b"a").u32(9)), refused(Status::BADXDR));
    assert_eq!(client.on(&file, LISTXATTRS, |out| out.u64(u64::MAX).u32(99)), words(&[!0, !0, 0, 1]));
}

fn permissions_and_exports_apply(rig: &mut Rig) {
    const XAREAD: u32 = 0x40;
    const XAWRITE: u32 = 0x80;
    const XALIST: u32 = 0x100;
    const ALL: u32 = XAREAD | XAWRITE | XALIST;

    let (mut client, root) = mount(rig, 0, "guarded");
    for (mode, granted) in [(0o600, XALIST), (0o644, XALIST | XAREAD), (0o666, ALL)] {
        client.connection.be(0, 0, &[]);
        let open = Open { state: ANONYMOUS, ..client.open(&root, &format!("{mode:o}"), mode, 0).unwrap() };
        client.write(&open, 0, b"data").unwrap();
        client.set_xattr(&open.file, "a", b"", Create).unwrap();

        client.connection.be(1000, 1000, &[]);
        let needing = |bit| if granted & bit == 0 { refused(Status::ACCESS) } else { Ok(()) };
        assert_eq!(client.on(&open.file, ACCESS, |out| out.u32(ALL)), words(&[ALL, granted]));
        assert_eq!(client.get_xattr(&open.file, "a").map(drop), needing(XAREAD));
        assert_eq!(client.seek(&open, 0, Hole).map(drop), needing(XAREAD));
        assert_eq!(client.set_xattr(&open.file, "a", b"", Either), needing(XAWRITE));
        assert_eq!(client.remove_xattr(&open.file, "a"), needing(XAWRITE));
        assert_eq!(client.deallocate(&open, 0, 1), needing(XAWRITE));
    }

    let (mut admin, _) = mounted(rig, 0);
    let sticky = admin.make(&v3::mkdir(&root, b"sticky", 0o1777)).unwrap();
    assert_eq!(client.set_xattr(&sticky, "a", b"", Either), refused(Status::PERM));

    const NF4FIFO: u32 = 7;
    client.on(&sticky, CREATE, |out| out.u32(NF4FIFO).bytes(b"fifo").words(&[0, 0])).unwrap();
    let fifo = Open { file: admin.lookup(&sticky, b"fifo").unwrap(), state: ANONYMOUS, open: ANONYMOUS };
    assert_eq!(client.set_xattr(&fifo.file, "a", b"", Either), refused(Status::PERM));
    assert_eq!(client.deallocate(&fifo, 0, 1), refused(Status::WRONG_TYPE));

    rig.cluster.run("fs export home --to 127.0.0.3 --any-port --read-only");
    let mut reader = begin(connect(rig, 0, 3), "reader").unwrap();
    let open = Open { file: admin.lookup(&root, b"666").unwrap(), ..fifo };
    wait_until("the export", || reader.set_xattr(&open.file, "a", b"", Either) == refused(Status::ROFS));
    assert_eq!(reader.deallocate(&open, 0, 1), refused(Status::ROFS));
}

fn holes_are_punched_and_found(rig: &mut Rig) {
    const DENY_WRITE: u32 = 2;
    let (mut client, root) = mount(rig, 0, "puncher");
    let open = client.open(&root, "sparse", 0o666, DENY_WRITE).unwrap();
    let mut data = pattern(1, 4 * BLOCK as usize);
    client.write(&open, 0, &data).unwrap();

    client.deallocate(&open, BLOCK, BLOCK).unwrap();
    assert_eq!(client.seek(&open, 0, Hole), Ok((BLOCK, false)));
    assert_eq!(client.seek(&open, BLOCK, Data), Ok((2 * BLOCK, false)));
    assert_eq!(client.seek(&open, 2 * BLOCK, Hole), Ok((4 * BLOCK, true)));
    assert_eq!(client.seek(&open, u64::MAX, Hole), refused(Status::NXIO));

    client.deallocate(&open, 10_000, 1 << 62).unwrap();
    assert_eq!(client.seek(&open, 3 * BLOCK, Data), refused(Status::NXIO));
    assert_eq!(client.deallocate(&open, 1, u64::MAX), refused(Status::INVAL));
    assert_eq!(
        client.deallocate(&Open { state: [7; 16], ..open.clone() }, 0, 1),
        refused(Status::BAD_STATEID)
    );
    assert_eq!(
        client.on(&open.file, SEEK, |out| out.raw(&open.state).u64(0).u32(2)),
        refused(Status::UNION_NOTSUPP)
    );

    let (mut other, _) = mount(rig, 1, "bystander");
    let anonymous = Open { state: ANONYMOUS, ..open };
    assert_eq!(other.deallocate(&anonymous, 0, 1), refused(Status::LOCKED));
    data[BLOCK as usize..][..BLOCK as usize].fill(0);
    data[10_000..].fill(0);
    assert!(other.read(&anonymous, 0, 1 << 20).unwrap() == data);
}

fn each_version_has_its_own_operations_and_attributes(rig: &mut Rig) {
    let (mut new, root) = mount(rig, 0, "new");
    let (mut old, _) = session(rig, 0, "old");
    for opcode in RECLAIM_COMPLETE + 1..=REMOVEXATTR + 1 {
        let status = match opcode {
            DEALLOCATE | SEEK | GETXATTR..=REMOVEXATTR => Status::BADXDR,
            ..GETXATTR => Status::NOTSUPP,
            _ => Status::OP_ILLEGAL,
        };
        assert_eq!(new.on(&root, opcode, |out| out), refused(status), "{opcode}");
        assert_eq!(old.on(&root, opcode, |out| out), refused(Status::OP_ILLEGAL), "{opcode}");
    }

    const XATTR_SUPPORT: [u32; 4] = [3, 0, 0, 1 << (82 - 64)];
    let is_true = [&XATTR_SUPPORT[..], &[4, 1]].concat();
    assert_eq!(new.on(&root, GETATTR, |out| out.words(&XATTR_SUPPORT)), words(&is_true));
    assert_eq!(old.on(&root, GETATTR, |out| out.words(&XATTR_SUPPORT)), words(&[0, 0]));
}

fn a_default_acl_overrides_the_umask(rig: &mut Rig) {
    const NF4DIR: u32 = 2;
    const MODE_UMASK: [u32; 7] = [3, 0, 0, 1 << (81 - 64), 8, 0o777, 0o077];
    // This is `u::rwx,g::rwx,o::r-x`.
    const ACL: [u32; 7] = [2, 0x7_0001, !0, 0x7_0004, !0, 0x5_0020, !0];

    let (mut client, root) = mount(rig, 0, "masked");
    let (mut watcher, _) = mounted(rig, 0);
    let mut mkdir = |parent: &[u8]| {
        client.on(parent, CREATE, |out| out.u32(NF4DIR).bytes(b"team").words(&MODE_UMASK)).unwrap();
        let directory = watcher.lookup(parent, b"team").unwrap();
        (watcher.stat(&directory).unwrap().mode, directory)
    };
    let (mode, team) = mkdir(&root);
    assert_eq!(mode, 0o700);

    let user = User::keyless(rig, "home");
    let handle = user.call(user.root, Op::Lookup { name: b"team".into() }).unwrap().child.unwrap().handle;
    let value = ACL.map(u32::to_le_bytes).concat();
    user.call(handle, Op::SetAcl { kind: AclKind::Default, value: Some(value) }).unwrap();
    assert_eq!(mkdir(&team).0, 0o775);
    assert_eq!(
        client.on(&team, SETATTR, |out| out.raw(&ANONYMOUS).words(&MODE_UMASK)),
        refused(Status::INVAL)
    );
}

fn changes_are_made_once(rig: &mut Rig) {
    let dying = rig.leader("home");
    let (mut client, root) = mount(rig, dying, "retrier");
    let (mut other, _) = mount(rig, 1 - dying, "watcher");
    let open = client.open(&root, "retried", 0o666, 0).unwrap();
    let theirs = other.open(&root, "retried", 0o666, 0).unwrap();
    let mut elsewhere = connect(rig, 1 - dying, 1);

    let changes = [
        Writer::new().words(&[SETXATTR, Either as u32]).bytes(b"a").bytes(b"first").to_vec(),
        Writer::new().u32(REMOVEXATTR).bytes(b"a").to_vec(),
        Writer::new().u32(DEALLOCATE).raw(&open.state).u64(0).u64(BLOCK).to_vec(),
    ];
    let executed = changes.map(|change| {
        // Linux follows a change with GETATTR.
        let operations = Writer::new().raw(&change).words(&[GETATTR, 0]).to_vec();
        let cancelled = client.request(&open.file, 2, &operations);
        assert_eq!(elsewhere.run(&cancelled), refused(Status::BADSESSION));
        assert_eq!(client.connection.run(&cancelled), refused(Status::DELAY));

        let request = client.request(&open.file, 2, &operations);
        client.connection.run(&request).unwrap();
        other.set_xattr(&open.file, "a", b"later", Either).unwrap();
        other.write(&theirs, 0, b"later").unwrap();
        assert_eq!(client.connection.run(&request), Ok(()));
        request
    });

    rig.kill(dying);
    assert_eq!(executed.map(|request| elsewhere.run(&request)), [Ok(()); 3]);
    assert_eq!(other.get_xattr(&open.file, "a").unwrap(), b"later");
    assert_eq!(other.read(&theirs, 0, 9).unwrap(), b"later");
}
