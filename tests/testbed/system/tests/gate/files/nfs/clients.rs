//! Several clients at once, and clients that come back at another service.

use super::{ALL, connect, exported, mounted, refused, session};
use files_protocol::{Credentials, Files, Op};
use testbed_nfs_client::procedure::*;
use testbed_nfs_client::v4::{Open, Session};
use testbed_nfs_client::{Connection, Error, Status, Writer, operation, v3};
use testbed_system::files::rig::Rig;
use testbed_system::files::user::User;
use testbed_system::{LIMIT, run_cases, wait_until};

const DENY_WRITE: u32 = 2;

/// The cases share a cluster. The last one kills a service.
#[test]
fn several_clients_get_the_answers_of_one_server() {
    let mut rig = exported(2);
    run_cases!(
        &mut rig,
        programs_with_the_same_call_numbers_each_have_their_changes_made,
        a_retransmission_waits_for_the_end_of_its_first_connection,
        a_listing_meets_each_replaced_name_once,
        a_mount_opens_a_file_that_was_removed_after_its_lookup,
        a_truncating_open_sets_the_time_of_an_empty_file,
        a_creation_ignores_owners_that_it_may_not_set,
        a_handle_that_names_no_cluster_is_stale,
        share_reservations_hold_between_services,
        a_session_s_change_is_answered_or_cancelled_by_another_service,
        state_outlasts_a_service_and_ends_unless_it_is_reclaimed,
    );
}

fn programs_with_the_same_call_numbers_each_have_their_changes_made(rig: &mut Rig) {
    let (mut watcher, root) = mounted(rig, 0);
    let file = watcher.make(&v3::create(&root, b"state", 0o644)).unwrap();
    let mut run = |program: &mut Connection| {
        program.xid = 1000;
        program.run(&v3::write(&file, 0, b"busy")).unwrap();
        assert_eq!(watcher.contents(&file).unwrap(), b"busy");
        watcher.run(&v3::write(&file, 0, b"idle")).unwrap();

        program.xid = 1000;
        program.run(&v3::write(&file, 0, b"busy")).unwrap();
        assert_eq!(watcher.contents(&file).unwrap(), b"idle", "a retransmission was made again");
    };

    // Side by side, with a handle that they had before.
    let mut programs = [connect(rig, 0, 1), connect(rig, 0, 1)];
    programs.iter_mut().for_each(&mut run);
    drop(programs);

    // One after the other, each after its mount.
    for service in [0, 0, 1] {
        let mut program = connect(rig, service, 1);
        program.run(&v3::on(FSINFO, &root, |out| out)).unwrap();
        run(&mut program);
    }
}

fn a_retransmission_waits_for_the_end_of_its_first_connection(rig: &mut Rig) {
    let (mut first, root) = mounted(rig, 0);
    first.run(&v3::on(FSINFO, &root, |out| out)).unwrap();
    let mkdir = v3::mkdir(&root, b"once", 0o755);
    let mut second = connect(rig, 0, 1);
    second.xid = first.xid;
    let made = first.make(&mkdir).unwrap();

    second.send(&mkdir).unwrap();
    first.stat(&root).unwrap();
    drop(first);
    assert_eq!(v3::made(second.receive().unwrap()), Ok(made));
    assert_eq!(second.run(&mkdir), refused(Status::EXIST));
}

fn a_listing_meets_each_replaced_name_once(rig: &mut Rig) {
    let (mut client, root) = mounted(rig, 0);
    let directory = client.make(&v3::mkdir(&root, b"listed", 0o755)).unwrap();
    for name in [b"a", b"b", b"c"] {
        client.run(&v3::create(&directory, name, 0o644)).unwrap();
    }

    let mut cookie = 2;
    for name in [b"a", b"b", b"c"] {
        let (entries, _) = v3::listed(client.ask(&v3::list(&directory, cookie, 4096)).unwrap()).unwrap();
        assert_eq!(entries[0].name, name);
        cookie = entries[0].cookie;
        client.run(&v3::create(&directory, b"new", 0o644)).unwrap();
        client.run(&v3::rename(&directory, b"new", &directory, name)).unwrap();
    }
    let (entries, is_end) = v3::listed(client.ask(&v3::list(&directory, cookie, 4096)).unwrap()).unwrap();
    assert!(is_end && entries.is_empty(), "{entries:?}");
}

fn a_mount_opens_a_file_that_was_removed_after_its_lookup(rig: &mut Rig) {
    let user = User::keyless(rig, "home");
    let mount = Credentials {
        is_kernel_checked: true,
        client: Some(files_protocol::ClientId(1)),
        ..Credentials::default()
    };
    let call = |at, op| user.gateway.block_on(LIMIT, user.gateway.call(&mount, at, op)).unwrap();
    call(user.root, Op::Join { verifier: 1, label: String::new() }).unwrap();

    let file = user.put("removed", b"old").unwrap();
    user.remove("removed").unwrap();
    assert_eq!(call(file, Op::Open { read: true, write: false }).map(|reply| reply.attr.links), Ok(0));
    let (_, bytes) = user.gateway.block_on(LIMIT, user.gateway.read(&mount, file, 0, 9)).unwrap().unwrap();
    assert_eq!(bytes.as_slice(), b"old");
}

fn open_truncating(session: &mut Session, directory: &[u8], name: &str) -> Result<Open, Error> {
    const SIZE: u32 = 1 << 4;
    session
        .open_as(directory, 0, |out| out.words(&[1, 0, 1, SIZE]).bytes(&[0; 8]).u32(0).bytes(name.as_bytes()))
}

fn a_truncating_open_sets_the_time_of_an_empty_file(rig: &mut Rig) {
    let (mut client, root) = mounted(rig, 0);
    let file = client.make(&v3::create(&root, b"stamp", 0o644)).unwrap();
    client.run(&v3::on(SETATTR, &file, |out| out.words(&[0, 0, 0, 0, 0, 2, 12_345, 0, 0]))).unwrap();
    open_truncating(&mut session(rig, 0, "make").0, &root, "stamp").unwrap();
    assert!(client.stat(&file).unwrap().mtime > 12_345);
}

fn a_creation_ignores_owners_that_it_may_not_set(rig: &mut Rig) {
    let (mut client, root) = mounted(rig, 0);
    for (user, owners) in [(1000, (1000, 1000)), (0, (5, 6))] {
        let name = format!("owned{user}");
        let create =
            v3::on(CREATE, &root, |out| out.bytes(name.as_bytes()).words(&[1, 0, 1, 5, 1, 6, 0, 0, 0]));
        let file = client.be(user, user, &[]).make(&create).unwrap();
        assert_eq!(client.stat(&file).map(|it| (it.uid, it.gid)), Ok(owners));
    }

    // The owner is bit 36, and may be root by name.
    let file = client.lookup(&root, b"owned1000").unwrap();
    let (mut session, _) = session(rig, 0, "mac");
    session
        .on(&file, operation::SETATTR, |out| out.raw(&[0; 16]).words(&[2, 0, 1 << 4, 8]).bytes(b"root"))
        .unwrap();
    assert_eq!(client.stat(&file).unwrap().uid, 0);
}

fn a_handle_that_names_no_cluster_is_stale(rig: &mut Rig) {
    let (mut client, root) = mounted(rig, 0);
    let retired = [b"dry1", &root[root.len() - 20..]].concat();
    assert_eq!(client.stat(&retired).map(drop), refused(Status::STALE));

    let (_, same_root) = session(rig, 1, "other");
    assert_eq!(same_root, root);
}

fn share_reservations_hold_between_services(rig: &mut Rig) {
    let (mut holder, root) = session(rig, 0, "first");
    let (mut other, _) = session(rig, 1, "second");
    let open = holder.open(&root, "shared", 0o666, DENY_WRITE).unwrap();
    holder.write(&open, 0, b"disk").unwrap();

    assert_eq!(open_truncating(&mut other, &root, "shared").map(drop), refused(Status::SHARE_DENIED));
    let anonymous = Open { state: [0; 16], ..open.clone() };
    assert_eq!(other.write(&anonymous, 0, b"not"), refused(Status::LOCKED));
    assert_eq!(other.read(&anonymous, 0, 9).unwrap(), b"disk");

    holder.on(&open.file, operation::OPEN_DOWNGRADE, |out| out.raw(&open.open).words(&[0, 3, 0])).unwrap();
    assert_eq!(other.open(&root, "shared", 0o666, DENY_WRITE).map(drop), refused(Status::SHARE_DENIED));
    other.open(&root, "shared", 0o666, 0).unwrap();
}

fn a_session_s_change_is_answered_or_cancelled_by_another_service(rig: &mut Rig) {
    use operation::{CREATE, GETFH, LINK, LOOKUP, OPEN, PUTFH, REMOVE, RENAME, SAVEFH, SETATTR, WRITE};
    const DIRECTORY: u32 = 2;
    const UNCHECKED: u32 = 0;
    const GUARDED: u32 = 1;
    const SIZE_ZERO: [u32; 5] = [1, 1 << 4, 8, 0, 0];

    let (mut watcher, root) = mounted(rig, 0);
    let dir = watcher.make(&v3::mkdir(&root, b"retried", 0o777)).unwrap();
    let (mut session, _) = session(rig, 0, "retrier");
    let Open { file, state, .. } = session.open(&dir, "f", 0o666, 0).unwrap();
    let mut elsewhere = connect(rig, 1, 1);

    let op = |operation| {
        let mut out = Writer::new();
        out.u32(operation);
        out
    };
    let open = |how, name: &[u8]| {
        let mut out = op(OPEN);
        out.words(&[0, 3, 0]).u64(0).bytes(b"other").words(&[1, how]).words(&SIZE_ZERO);
        out.u32(0).bytes(name).u32(GETFH).to_vec()
    };
    let write = |len| op(WRITE).raw(&state).u64(0).u32(0).bytes(&vec![b'x'; len]).to_vec();
    let changes = [
        ("mkdir", &dir, 2, op(CREATE).u32(DIRECTORY).bytes(b"d").words(&[0, 0, GETFH]).to_vec()),
        ("link", &file, 4, op(SAVEFH).u32(PUTFH).bytes(&dir).u32(LINK).bytes(b"l").u32(GETFH).to_vec()),
        ("rename", &dir, 3, op(SAVEFH).u32(RENAME).bytes(b"l").bytes(b"m").u32(GETFH).to_vec()),
        ("remove", &dir, 3, op(REMOVE).bytes(b"m").u32(LOOKUP).bytes(b"d").u32(GETFH).to_vec()),
        ("create", &dir, 2, open(GUARDED, b"g")),
        ("truncating open", &dir, 2, open(UNCHECKED, b"f")),
        ("truncate", &file, 2, op(SETATTR).raw(&state).words(&SIZE_ZERO).u32(GETFH).to_vec()),
        ("small write", &file, 1, write(4)),
        ("large write", &file, 1, write(1 << 20)),
    ];

    for (what, at, count, operations) in changes {
        // The handle of GETFH, or the result of WRITE.
        let ending = |connection: &mut Connection, request| {
            connection.ask(&request).map(|results| *results.0.last_chunk::<24>().unwrap())
        };
        let late = session.request(at, count, &operations);
        assert_eq!(ending(&mut elsewhere, late.clone()).map(drop), refused(Status::BADSESSION), "{what}");
        assert_eq!(ending(&mut session.connection, late).map(drop), refused(Status::DELAY), "{what}");

        let request = session.request(at, count, &operations);
        let original = ending(&mut session.connection, request.clone()).unwrap();
        watcher.run(&v3::write(&file, 0, b"later")).unwrap();
        assert_eq!(ending(&mut elsewhere, request), Ok(original), "{what}");
        assert!(watcher.contents(&file).unwrap().starts_with(b"later"), "{what} was made again");
    }
    assert_eq!(session.names(&dir).unwrap(), ["f", "d", "g"]);
}

fn state_outlasts_a_service_and_ends_unless_it_is_reclaimed(rig: &mut Rig) {
    // The ids of these clients differ in the bit that leaders use as a mark.
    const LOCKERS: [&str; 4] = ["w", "x", "y", "z"];
    let dying = rig.leader("home");
    let (mut holder, root) = session(rig, dying, "holder");
    let [disk, _] = ["disk", "forgotten"].map(|name| holder.open(&root, name, 0o666, DENY_WRITE).unwrap());
    let locked = LOCKERS.map(|name| {
        let (mut locker, _) = session(rig, dying, name);
        let mut open = locker.open(&root, name, 0o666, 0).unwrap();
        locker.lock(&mut open, ALL, false).unwrap();
        open.file
    });
    rig.kill(dying);

    let (mut other, _) = session(rig, 1 - dying, "other");
    for (name, file) in LOCKERS.into_iter().zip(locked) {
        session(rig, 1 - dying, name);
        wait_until("the end of a lock that was not reclaimed", || !other.is_locked(&file, ALL).unwrap());
    }

    let mut opens = |name| other.open(&root, name, 0o666, 0).map(drop);
    assert_eq!([opens("disk"), opens("forgotten")], [refused(Status::SHARE_DENIED); 2]);
    let mut moved = Session::resume(connect(rig, 1 - dying, 1), "holder", 1).unwrap();
    let disk = moved.open_as(&disk.file, DENY_WRITE, |out| out.words(&[0, 1, 0])).unwrap();
    moved.end_reclaims().unwrap();
    wait_until("the end of the reservation that was not reclaimed", || opens("forgotten").is_ok());
    assert_eq!(opens("disk"), refused(Status::SHARE_DENIED));
    moved.close(&disk).unwrap();
    assert_eq!(opens("disk"), Ok(()));
}
