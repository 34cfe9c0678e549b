//! Read delegations.

use super::{ALL, connect, export_with, mounted, refused, session};
use files_protocol::{ClientId, Credentials, Files, Op};
use std::thread::scope;
use testbed_nfs_client::delegations::Claim;
use testbed_nfs_client::operation::{BIND_CONN_TO_SESSION, FREE_STATEID};
use testbed_nfs_client::procedure::{REMOVE, SETATTR};
use testbed_nfs_client::v4::{Open, Session, StateId};
use testbed_nfs_client::{Call, File, Status, rpc, v3};
use testbed_system::files::mounted::Mounted;
use testbed_system::files::rig::Rig;
use testbed_system::files::user::User;
use testbed_system::{LIMIT, wait_until};

const RECALLABLE_STATE_REVOKED: u32 = 0x40;
const CB_PATH_DOWN_SESSION: u32 = 0x200;

/// Each of the files holds "old".
fn with_files(services: usize, names: &[&str]) -> (Rig, File) {
    let rig = Rig::small(services);
    export_with(&rig, "--delegations");
    let (mut client, root) = mounted(&rig, 0);
    for name in names {
        let file = client.make(&v3::create(&root, name.as_bytes(), 0o666)).unwrap();
        client.run(&v3::write(&file, 0, b"old")).unwrap();
    }
    (rig, root)
}

/// Opens and closes a file, and returns its delegation if there is one.
fn visit(holder: &mut Session, root: &[u8], name: &str) -> Option<(File, StateId)> {
    let (open, delegation) = holder.open_to_read(root, Claim::Name(name)).unwrap();
    holder.close(&open).unwrap();
    Some((open.file, delegation?))
}

fn delegated(holder: &mut Session, root: &[u8], name: &str) -> (File, StateId) {
    let mut found = None;
    wait_until("a delegation", || {
        found = visit(holder, root, name);
        found.is_some()
    });
    found.unwrap()
}

/// Answers the recall as a client does that has opened and locked the file by itself.
fn return_with_lock(holder: &mut Session, file: &[u8], delegation: StateId) {
    assert_eq!(holder.answer_recall(Status::OK), Ok(delegation));
    let (open, _) = holder.open_to_read(file, Claim::Delegated(delegation, None)).unwrap();
    holder.lock_shared(&open).unwrap();
    holder.return_delegation(file, delegation).unwrap();
}

fn lock_exclusively(rig: &Rig, service: usize, name: &str) -> Result<(), testbed_nfs_client::Error> {
    let (mut writer, root) = session(rig, service, name);
    let mut open = writer.open(&root, name, 0o666, 0)?;
    writer.lock(&mut open, ALL, false)?;
    writer.close(&open)
}

#[test]
fn only_an_export_that_asks_for_them_grants_delegations() {
    let (rig, root) = with_files(1, &["file"]);
    rig.cluster.run("fs export home --to 127.0.0.2 --any-port --read-only");
    let mut plain = Session::begin(connect(&rig, 0, 2), "plain", 1).unwrap();
    wait_until("the export", || plain.open(&root, "other", 0o666, 0).map(drop) == refused(Status::ROFS));

    delegated(&mut session(&rig, 0, "holder").0, &root, "file");
    assert_eq!(visit(&mut plain, &root, "file"), None);

    let both = ["fs", "export", "home", "--to", "127.0.0.3", "--delegations", "--no-delegations"];
    assert!(rig.cluster.fails(&both).contains("with and without delegations"));
}

#[test]
fn changes_wait_for_the_return_at_any_service() {
    let names = ["written", "truncated", "removed", "renamed"];
    let (rig, root) = with_files(2, &names);
    let (mut holder, _) = session(&rig, 0, "holder");

    for (index, name) in names.into_iter().enumerate() {
        let (file, delegation) = delegated(&mut holder, &root, name);
        let (mut other, _) = mounted(&rig, index % 2);
        let change = match name {
            "written" => v3::write(&file, 0, b"new"),
            "truncated" => v3::on(SETATTR, &file, |out| out.words(&[0, 0, 0, 1]).u64(0).words(&[0; 3])),
            "removed" => v3::named(REMOVE, &root, name.as_bytes()),
            _ => v3::rename(&root, name.as_bytes(), &root, b"elsewhere"),
        };
        other.send(&change).unwrap();

        assert_eq!(holder.answer_recall(Status::BAD_STATEID), Ok(delegation));
        assert_eq!(holder.answer_recall(Status::OK), Ok(delegation));
        let (open, _) = holder.open_to_read(&root, Claim::Delegated(delegation, Some(name))).unwrap();
        let by_delegation = Open { state: delegation, ..open };
        assert_eq!(holder.read(&by_delegation, 0, 9).unwrap(), b"old");
        assert_eq!(holder.write(&by_delegation, 0, b"own"), refused(Status::OPENMODE));

        holder.return_delegation(&file, delegation).unwrap();
        other.receive().unwrap();
        assert_eq!(holder.return_delegation(&file, delegation), refused(Status::BAD_STATEID));
    }
}

#[test]
fn writers_meet_the_locks_that_were_taken_under_a_delegation_and_prevent_new_ones() {
    let (rig, root) = with_files(1, &["nfs", "fuse", "open", "mounted", "free", "later"]);
    let (mut holder, _) = session(&rig, 0, "holder");
    let mount = Mounted::new(&rig.cluster, "home", "mount", &[]);
    let is_denied = |name| match name {
        "nfs" => lock_exclusively(&rig, 0, name) == refused(Status::DENIED),
        _ => std::fs::File::options().read(true).open(mount.at(name)).unwrap().try_lock().is_err(),
    };
    for name in ["nfs", "fuse"] {
        let (file, delegation) = delegated(&mut holder, &root, name);
        scope(|scope| {
            scope.spawn(|| return_with_lock(&mut holder, &file, delegation));
            assert!(is_denied(name), "{name}");
        });
    }

    let (mut writer, _) = session(&rig, 0, "writer");
    writer.open(&root, "open", 0o666, 0).unwrap();
    let _open = std::fs::File::options().write(true).open(mount.at("mounted")).unwrap();
    let (_, delegation) = delegated(&mut holder, &root, "free");
    for name in ["open", "mounted"] {
        assert_eq!(visit(&mut holder, &root, name), None, "{name}");
    }

    export_with(&rig, "--no-delegations");
    assert_eq!(holder.answer_recall(Status::OK), Ok(delegation));
    assert_eq!(visit(&mut holder, &root, "later"), None);
}

#[test]
fn a_close_does_not_overtake_its_waiting_open() {
    let (rig, root) = with_files(1, &[]);
    let user = User::keyless(&rig, "home");
    let handle = user.put("file", b"old").unwrap();
    let (mut holder, _) = session(&rig, 0, "holder");
    let (file, delegation) = delegated(&mut holder, &root, "file");

    let call = |op| {
        let gateway = user.gateway.clone();
        let client = Credentials { client: Some(ClientId(7)), ..Credentials::default() };
        async move { drop(gateway.call(&client, handle, op).await.unwrap()) }
    };
    user.gateway.block_on(LIMIT, call(Op::Join { verifier: 1, label: String::new() })).unwrap();
    user.gateway.spawn(call(Op::Open { read: false, write: true }));
    user.gateway.spawn(call(Op::Close));
    user.call(user.root, Op::GetAttr).unwrap();
    return_with_lock(&mut holder, &file, delegation);

    // An open that was left behind would prevent this.
    delegated(&mut holder, &root, "file");
}

#[test]
fn a_client_that_returns_nothing_loses_its_delegations_and_others_keep_theirs() {
    let (mut rig, root) = with_files(1, &["first", "second", "kept"]);
    let (mut deaf, _) = session(&rig, 0, "deaf");
    let (mut holder, _) = session(&rig, 0, "holder");
    let (kept_file, kept) = delegated(&mut holder, &root, "kept");
    let lost = ["first", "second"].map(|name| delegated(&mut deaf, &root, name));

    let (mut writer, _) = mounted(&rig, 0);
    for (file, delegation) in &lost {
        writer.run(&v3::write(file, 0, b"new")).unwrap();
        assert_eq!(deaf.test_stateid(*delegation), Ok(Status::DELEG_REVOKED));
    }
    assert_eq!(deaf.flags, RECALLABLE_STATE_REVOKED);
    assert_eq!(visit(&mut deaf, &root, "kept"), None);
    for (file, delegation) in &lost {
        deaf.on(file, FREE_STATEID, |out| out.raw(delegation)).unwrap();
    }

    // This takes until the contention has ended, and so beyond the term that the recall has limited.
    let (file, again) = delegated(&mut deaf, &root, "first");
    deaf.return_delegation(&file, again).unwrap();
    assert_eq!(deaf.flags, 0);
    assert_eq!(holder.test_stateid(kept), Ok(Status::OK));
    assert!(holder.connection.callbacks.is_empty());

    // A new connection carries the recall of a service that stops.
    holder.connection = connect(&rig, 0, 1);
    wait_until("the flag", || holder.test_stateid(kept).is_ok() && holder.flags == CB_PATH_DOWN_SESSION);
    let bind = Call::new([rpc::NFS, 4, 1], |out| {
        out.words(&[0, 1, 1, BIND_CONN_TO_SESSION]).raw(&holder.id).words(&[3, 0])
    });
    holder.connection.run(&bind).unwrap();
    scope(|scope| {
        scope.spawn(|| return_with_lock(&mut holder, &kept_file, kept));
        rig.stop(0);
    });
}

#[test]
fn locks_under_a_delegation_outlast_its_leader_and_its_gateway_unless_a_writer_has_come() {
    let (mut rig, root) = with_files(2, &["takeover", "moved", "lost"]);
    let leader = rig.leader("home");
    let gateway = 1 - leader;
    let (mut holder, _) = session(&rig, gateway, "holder");
    let (file, delegation) = delegated(&mut holder, &root, "takeover");

    rig.kill(leader);
    scope(|scope| {
        scope.spawn(|| return_with_lock(&mut holder, &file, delegation));
        assert_eq!(lock_exclusively(&rig, gateway, "takeover"), refused(Status::DENIED));
    });

    rig.start_service(leader);
    let [(moved, _), (lost, _)] = ["moved", "lost"].map(|name| delegated(&mut holder, &root, name));
    holder.open(&root, "commits the marks", 0o666, 0).unwrap();
    rig.kill(gateway);
    lock_exclusively(&rig, leader, "lost").unwrap();

    let mut holder = Session::resume(connect(&rig, leader, 1), "holder", 1).unwrap();
    let [intact, revoked] =
        [&moved, &lost].map(|file| holder.open_to_read(file, Claim::Previous).unwrap().1.unwrap());
    holder.end_reclaims().unwrap();
    assert_eq!(holder.test_stateid(revoked), Ok(Status::DELEG_REVOKED));
    return_with_lock(&mut holder, &moved, intact);
    assert_eq!(lock_exclusively(&rig, leader, "moved"), refused(Status::DENIED));
}
