//! NFS 3 and 4.1 against real services, by a client of our own and by libnfs.

mod addresses;
mod clients;
mod delegations;
mod directories;
mod locks;
mod unstable;
mod v4_2;

use std::collections::BTreeSet;
use std::io::Write;
use std::net::{Shutdown, SocketAddr};
use std::process::Command;
use testbed_nfs_client::procedure::*;
use testbed_nfs_client::v4::Session;
use testbed_nfs_client::{Call, Connection, Error, File, Reader, Status, rpc, v3};
use testbed_system::files::rig::Rig;
use testbed_system::{pattern, run_cases, said, wait_until};

const ALL: (u64, u64) = (0, u64::MAX);

fn refused<T>(status: Status) -> Result<T, Error> {
    Err(Error::Status(status))
}

fn exported(services: usize) -> Rig {
    let rig = Rig::start(services);
    export_with(&rig, "");
    rig
}

fn export_with(rig: &Rig, flags: &str) {
    rig.cluster
        .run(format!("fs export home --to 127.0.0.0/8 --any-port --no-root-squash {flags}").trim_end());
}

/// From 127.0.0.`host`.
fn connect(rig: &Rig, service: usize, host: u8) -> Connection {
    Connection::between(Some(SocketAddr::from(([127, 0, 0, host], 0))), rig.services[service].nfs).unwrap()
}

fn mounted(rig: &Rig, service: usize) -> (Connection, File) {
    let mut client = connect(rig, service, 1);
    wait_until("the export", || client.mount("/home").is_ok());
    let root = client.mount("/home").unwrap();
    (client, root)
}

fn session(rig: &Rig, service: usize, owner: &str) -> (Session, File) {
    mounted(rig, service);
    let mut session = Session::begin(connect(rig, service, 1), owner, 1).unwrap();
    let root = session.mount("home").unwrap();
    (session, root)
}

#[test]
fn listings_writes_and_modes_are_those_of_a_local_file_system() {
    let rig = exported(2);
    // The first two need an empty root, and leave one.
    run_cases!(
        &rig,
        empty_directories_list_at_once,
        listings_keep_hard_links_and_go_on_during_deletes_with_small_inodes_and_cookies,
        neighbouring_unaligned_writes_in_flight_keep_every_byte,
        the_owner_may_read_and_write_whatever_the_mode,
        no_earlier_write_changes_a_time_that_was_set_and_every_host_sees_the_new_size,
        a_retransmitted_change_is_answered_once_through_another_gateway
    );
}

fn neighbouring_unaligned_writes_in_flight_keep_every_byte(rig: &Rig) {
    let (mut client, root) = mounted(rig, 0);
    for (name, len) in [(b"large", 1 << 20), (b"small", 1000)] {
        let (file, data) = (client.make(&v3::create(&root, name, 0o644)).unwrap(), pattern(1, 8 * len));
        for index in [0, 1, 2, 7, 5, 6, 4, 3] {
            client.send(&v3::write(&file, (1024 + index * len) as u64, &data[index * len..][..len])).unwrap();
        }
        (0..8).for_each(|_| _ = client.receive().unwrap());
        assert!(client.contents(&file).unwrap() == [&[0; 1024][..], &data].concat());
    }
}

fn empty_directories_list_at_once(rig: &Rig) {
    let (mut client, root) = mounted(rig, 0);
    let (entries, is_end) = v3::listed(client.ask(&v3::list(&root, 0, 4096)).unwrap()).unwrap();
    assert!(is_end && entries.iter().map(|entry| entry.name).eq([&b"."[..], b".."]), "{entries:?}");
    let (mut session, root) = session(rig, 0, "a");
    assert!(session.names(&root).unwrap().is_empty());
    assert_eq!(session.names(&[]).unwrap(), ["home"]);
}

fn listings_keep_hard_links_and_go_on_during_deletes_with_small_inodes_and_cookies(rig: &Rig) {
    let (mut client, root) = mounted(rig, 0);
    let file = client.make(&v3::create(&root, b"0", 0o644)).unwrap();
    for name in 1..40 {
        client.run(&v3::on(LINK, &file, |out| out.bytes(&root).bytes(name.to_string().as_bytes()))).unwrap();
    }
    let (mut seen, mut cookie, mut is_end) = (BTreeSet::new(), 2, false);
    while !is_end {
        let entries;
        (entries, is_end) = v3::listed(client.ask(&v3::list(&root, cookie, 1024)).unwrap()).unwrap();
        assert!(
            entries.len() < 10
                && entries.iter().all(|entry| entry.number < 1 << 31 && entry.cookie < 1 << 31)
        );
        cookie = entries.last().map_or(cookie, |entry| entry.cookie);
        for name in entries.iter().map(|entry| entry.name.to_vec()).collect::<Vec<_>>() {
            client.run(&v3::named(REMOVE, &root, &name)).unwrap();
            assert!(seen.insert(name));
        }
    }
    assert_eq!((seen.len(), client.stat(&file)), (40, refused(Status::STALE)));
}

fn the_owner_may_read_and_write_whatever_the_mode(rig: &Rig) {
    let (mut client, root) = mounted(rig, 0);
    let file = client.be(1000, 1000, &[]).make(&v3::create(&root, b"pack", 0o444)).unwrap();
    assert_eq!(client.run(&v3::write(&file, 0, b"git")), Ok(()));
    assert_eq!(client.be(1001, 1000, &[]).run(&v3::write(&file, 0, b"not")), refused(Status::ACCESS));
    let (mut session, root) = session(rig, 0, "owner");
    session.connection.be(1000, 1000, &[]);
    let open = session.open(&root, "index", 0, 0).unwrap();
    session.write(&open, 0, b"git").unwrap();
    assert_eq!(session.read(&open, 0, 9).unwrap(), b"git");
    assert_eq!(session.open(&root, "pack", 0o644, 0).map(drop), refused(Status::ACCESS));
}

fn no_earlier_write_changes_a_time_that_was_set_and_every_host_sees_the_new_size(rig: &Rig) {
    let ((mut client, root), (mut other, _)) = (mounted(rig, 0), mounted(rig, 1));
    let file = client.make(&v3::create(&root, b"copy", 0o644)).unwrap();
    assert_eq!(other.stat(&file).unwrap().size, 0);
    for (offset, len) in [(0, 1 << 20), (1 << 20, 5), (7, 5)] {
        client.run(&v3::write(&file, offset, &pattern(1, len))).unwrap();
    }
    client.run(&v3::on(SETATTR, &file, |out| out.words(&[0, 0, 0, 0, 0, 2, 12_345, 0, 0]))).unwrap();
    assert_eq!(other.stat(&file).map(|it| (it.size, it.mtime)), Ok(((1 << 20) + 5, 12_345)));
}

fn a_retransmitted_change_is_answered_once_through_another_gateway(rig: &Rig) {
    let ((mut first, root), (mut second, _)) = (mounted(rig, 0), mounted(rig, 1));
    let (create, remove) = (v3::create(&root, b"a", 0o644), v3::named(REMOVE, &root, b"a"));
    second.xid = first.xid;
    let file = first.make(&create).unwrap();
    assert_eq!(second.make(&create), Ok(file));
    assert_eq!([first.run(&remove), second.run(&remove)], [Ok(()), Ok(())]);
    assert_eq!(second.run(&remove), refused(Status::NOENT));
}

#[test]
fn locks_are_reclaimed_at_another_gateway_without_a_time_of_grace() {
    let mut rig = exported(2);
    let ((mut holder, root), (mut other, _)) = (session(&rig, 0, "holder"), session(&rig, 1, "other"));
    let mut open = holder.open(&root, "db", 0o666, 0).unwrap();
    [(0, 10), (20, 10)].into_iter().for_each(|range| holder.lock(&mut open, range, false).unwrap());
    rig.kill(0);
    let mut theirs = other.open(&root, "db", 0o666, 0).unwrap();
    assert_eq!(other.lock(&mut theirs, (5, 1), false), refused(Status::DENIED));
    assert_eq!(other.lock(&mut theirs, (50, 1), false), Ok(()));
    let mut moved = Session::resume(connect(&rig, 1, 1), "holder", 1).unwrap();
    assert!(moved.scope == holder.scope && !moved.scope.is_empty());
    let mut open = moved.reopen(&open.file).unwrap();
    assert_eq!(moved.lock(&mut open, (0, 10), true), Ok(()));
    assert_eq!(moved.lock(&mut open, (40, 1), true), refused(Status::RECLAIM_BAD));
    moved.end_reclaims().unwrap();
    wait_until("the end of the lock that was not reclaimed", || {
        !other.is_locked(&open.file, (20, 10)).unwrap()
    });
    assert_eq!(other.is_locked(&open.file, (0, 10)), Ok(true));
    moved.close(&open).unwrap();
    assert_eq!(other.is_locked(&open.file, (0, 10)), Ok(false));
}

#[test]
fn a_dead_hosts_locks_end_when_it_mounts_again_or_are_broken() {
    let rig = exported(2);
    let (mut dead, root) = session(&rig, 0, "host");
    let mut open = dead.open(&root, "db", 0o666, 0).unwrap();
    dead.lock(&mut open, ALL, false).unwrap();
    let (mut other, _) = session(&rig, 1, "other");
    assert_eq!(other.is_locked(&open.file, ALL), Ok(true));
    let mut restarted = Session::begin(connect(&rig, 1, 1), "host", 2).unwrap();
    restarted.mount("home").unwrap();
    assert_eq!(other.is_locked(&open.file, ALL), Ok(false));

    let mut open = restarted.open(&root, "db", 0o666, 0).unwrap();
    restarted.lock(&mut open, ALL, false).unwrap();
    let (gateway, top) = rig.gateway();
    let ask = |op| {
        let who = files_protocol::Credentials::default();
        gateway
            .block_on(testbed_system::LIMIT, files_protocol::Files::call(&gateway, &who, top, op))
            .unwrap()
            .unwrap()
    };
    let files_protocol::Body::Locks(locks) = ask(files_protocol::Op::ListLocks { after: 0 }).body else {
        panic!()
    };
    assert_eq!(locks[0].label, "host at 127.0.0.1");
    ask(files_protocol::Op::Evict(locks[0].client));
    assert_eq!((restarted.write(&open, 0, b"late"), restarted.flags), (refused(Status::EXPIRED), 0x10));
    let open = restarted.open(&root, "db", 0o666, 0).unwrap();
    assert_eq!(restarted.read(&open, 0, 9), Ok(Vec::new()));
}

#[test]
fn two_clients_with_one_host_name_stop_nobody() {
    let rig = exported(1);
    let (mut first, root) = session(&rig, 0, "twin");
    let mut open = first.open(&root, "db", 0o666, 0).unwrap();
    first.lock(&mut open, ALL, false).unwrap();
    assert_eq!(Session::begin(connect(&rig, 0, 2), "twin", 2).map(drop), refused(Status::CLID_INUSE));
    assert_eq!(first.write(&open, 0, b"on"), Ok(()));
    assert_eq!(session(&rig, 0, "third").0.is_locked(&open.file, ALL), Ok(true));
}

#[test]
fn exports_name_addresses_and_ports_squash_root_and_look_up_groups() {
    let rig = exported(1);
    for flags in ["2 --any-port", "3 --any-port --read-only", "4", "5 --any-port --look-up-groups"] {
        rig.cluster.run(&format!("fs export home --to 127.0.0.{flags}"));
    }
    let (mut admin, root) = mounted(&rig, 0);
    // Every Linux has a user 1 with the group 1.
    let shared = admin.be(0, 1, &[]).make(&v3::mkdir(&root, b"shared", 0o770)).unwrap();
    let enters = |host, uid, groups: &[u32]| {
        connect(&rig, 0, host).be(uid, 999, groups).run(&v3::list(&shared, 0, 4096))
    };
    wait_until("the groups of a known user", || enters(5, 1, &[]).is_ok());
    assert_eq!([enters(5, 54_321, &[1]), enters(2, 1, &[])], [Ok(()), refused(Status::ACCESS)]);
    let file = connect(&rig, 0, 2).make(&v3::create(&root, b"squashed", 0o644)).unwrap();
    assert_eq!(admin.stat(&file).map(|it| (it.uid, it.gid)), Ok((65_534, 65_534)));
    assert_eq!(connect(&rig, 0, 3).run(&v3::write(&file, 0, b"x")), refused(Status::ROFS));
    assert_eq!(connect(&rig, 0, 4).stat(&root), refused(Status::ACCESS));
    assert_eq!(Session::begin(connect(&rig, 0, 4), "a", 1).map(drop), refused(Status::ACCESS));
    assert_eq!(
        [admin.mount("/home/shared"), admin.mount("/none")],
        [Ok(shared.clone()), refused(Status::NOENT)]
    );
    rig.cluster.run("fs unexport home --all");
    wait_until("the end of the export", || admin.stat(&root) == refused(Status::ACCESS));
    assert_eq!(admin.run(&v3::write(&file, 0, &[0; 1 << 20])), refused(Status::ACCESS));
}

#[test]
fn bad_input_gets_the_protocols_own_error() {
    let rig = exported(1);
    let (mut client, root) = mounted(&rig, 0);
    let odd: Vec<u8> = (1..=255).map(|byte| if byte == b'/' { b'_' } else { byte }).collect();
    let file = client.make(&v3::create(&root, &odd, 0o644)).unwrap();
    assert_eq!(client.lookup(&root, &odd), Ok(file.clone()));
    assert_eq!(client.run(&v3::create(&root, &[b'x'; 256], 0o644)), refused(Status::NAMETOOLONG));
    let outer = client.make(&v3::mkdir(&root, b"outer", 0o755)).unwrap();
    let inner = client.make(&v3::mkdir(&outer, b"inner", 0o755)).unwrap();
    assert_eq!(client.run(&v3::rename(&root, b"outer", &inner, b"loop")), refused(Status::INVAL));
    assert_eq!(client.stat(&[&file[..file.len() - 4], &[0; 4]].concat()), refused(Status::BADHANDLE));
    for index in 0..file.len() {
        let mut invented = file.clone();
        invented[index] ^= 0x40;
        let result = client.stat(&invented);
        assert!(
            [refused(Status::BADHANDLE), refused(Status::STALE)].contains(&result),
            "{index}: {result:?}"
        );
    }
    assert_eq!(client.run(&v3::on(WRITE, &file, |out| out.u64(0).words(&[99, 0, 99]))), Err(Error::Rejected));
    for minor in [0, 3] {
        let call = Call::new([rpc::NFS, 4, 1], |out| out.words(&[0, minor, 0]));
        assert_eq!(client.run(&call), refused(Status::MINOR_VERS_MISMATCH));
    }
    for (stream, is_cut) in
        [(&[0xff; 4][..], false), (&[0; 8192], false), (b"\x80\0\0\x02ab", false), (b"\x80\0\0\x40a", true)]
    {
        let mut bad = connect(&rig, 0, 1);
        bad.socket().write_all(stream).unwrap();
        is_cut.then(|| bad.socket().shutdown(Shutdown::Write).unwrap());
        use std::io::ErrorKind::{ConnectionReset, UnexpectedEof};
        assert!(
            matches!(bad.receive_record(), Err(Error::Io(ConnectionReset | UnexpectedEof))),
            "{:?}",
            &stream[..4]
        );
    }
    assert_eq!(client.lookup(&outer, b"inner"), Ok(inner));
}

#[test]
fn names_never_queue_behind_a_client_that_does_not_read_or_a_stopped_file_system() {
    let rig = exported(1);
    rig.cluster.run("fs create other --pool p");
    rig.cluster.run("fs export other --to 127.0.0.1 --any-port");
    let (mut client, root) = mounted(&rig, 0);
    wait_until("the other export", || client.mount("/other").is_ok());
    let (other, file) =
        (client.mount("/other").unwrap(), client.make(&v3::create(&root, b"large", 0o644)).unwrap());
    client.run(&v3::write(&file, 0, &pattern(1, 1 << 20))).unwrap();
    rig.cluster.run("fs stop other");
    let (mut deaf, mut waiting) = (connect(&rig, 0, 1), connect(&rig, 0, 1));
    for index in 0..200 {
        deaf.send(&v3::read(&file, 0, 1 << 20)).unwrap();
        waiting.send(&v3::create(&other, format!("{index}").as_bytes(), 0o644)).unwrap();
    }
    (0..50).for_each(|_| assert_eq!(client.lookup(&root, b"large"), Ok(file.clone())));
    rig.cluster.run("fs start other");
    (0..200).for_each(|_| assert!(deaf.receive().is_ok() && waiting.receive().is_ok()));
}

#[test]
fn the_portmapper_names_the_port_and_libnfs_copies_a_file() {
    let rig = exported(1);
    let (mut client, root) = mounted(&rig, 0);
    let (port, mut portmap) = (rig.services[0].nfs.port(), Connection::to(rig.services[0].portmap).unwrap());
    portmap.send(&Call::new([rpc::PORTMAP, 2, 3], |out| out.words(&[rpc::MOUNT, 3, 6, 0]))).unwrap();
    assert_eq!(portmap.receive_results().unwrap().u32(), Ok(port.into()));
    portmap
        .send(&Call::new([rpc::PORTMAP, 4, 3], |out| out.words(&[rpc::NFS, 3]).bytes(b"tcp").u64(0)))
        .unwrap();
    let address = format!("127.0.0.1.{}.{}", port >> 8, port & 255);
    assert_eq!(Reader::bytes(&mut portmap.receive_results().unwrap()), Ok(address.as_bytes()));
    assert_eq!(portmap.stat(&root), Err(Error::Rejected));

    let (source, data) = (rig.cluster.dir.path().join("source"), pattern(2, 3_000_000));
    std::fs::write(&source, &data).unwrap();
    let url = format!("nfs://127.0.0.1/home/copy?nfsport={port}&mountport={port}");
    let copied = Command::new("nfs-cp").arg(&source).arg(&url).output().expect("libnfs-utils is installed");
    assert!(copied.status.success(), "{}", said(&copied));
    let file = client.lookup(&root, b"copy").unwrap();
    assert!(client.contents(&file).unwrap() == data);
    assert!(Command::new("nfs-cat").arg(&url).output().unwrap().stdout == data);
}
