//! Unstable writes and COMMIT.

use super::{export_with, mounted, refused, session};
use files_protocol::Op;
use rustix::process::Signal;
use testbed_nfs_client::procedure::{FSINFO, SETATTR};
use testbed_nfs_client::{Connection, File, Reader, Status, operation, v3};
use testbed_system::files::rig::Rig;
use testbed_system::files::user::User;
use testbed_system::{pattern, wait_until};

/// Tests pile writes up by overwriting one byte with all values up to this one.
const LAST_BYTE: u8 = 20;

/// Without FSINFO a connection counts as a reconnection, whose first writes are stable.
fn mount(rig: &Rig, service: usize) -> (Connection, File) {
    let (mut client, root) = mounted(rig, service);
    client.run(&v3::on(FSINFO, &root, |out| out)).unwrap();
    (client, root)
}

/// Creates a file that takes unstable writes, and returns it with the verifier.
fn buffered_file(client: &mut Connection, root: &[u8], name: &str) -> (File, u64) {
    let file = client.make(&v3::create(root, name.as_bytes(), 0o644)).unwrap();
    wait_until("an unstable write", || !client.write(&file, 0, b"-").unwrap().is_stable);
    let verifier = client.commit(&file).unwrap();
    (file, verifier)
}

#[test]
fn only_the_export_makes_writes_unstable_and_nothing_overtakes_them() {
    let mut rig = Rig::small(1);
    export_with(&rig, "");
    let (mut client, root) = mount(&rig, 0);
    let file = client.make(&v3::create(&root, b"stable", 0o644)).unwrap();
    assert!((0..5).all(|offset| client.write(&file, offset, b"x").unwrap().is_stable));

    export_with(&rig, "--unstable-writes");
    let (file, verifier) = buffered_file(&mut client, &root, "file");
    assert_eq!(client.be(7, 7, &[]).write(&file, 0, b"x"), refused(Status::ACCESS));
    client.be(0, 0, &[]);

    // Large writes take a slower way than the small ones that overwrite them.
    let mut expected = Vec::new();
    for round in 0..6 {
        for (offset, len) in
            [(round * 1000, 1 << 20), (9000, 100), (9100, 5000), (9050, 70), (1 << 20, 300_000)]
        {
            let data = pattern((round + offset) as u64, 1 << 20);
            assert_eq!(client.write(&file, offset as u64, &data[..len]).unwrap().verifier, verifier);
            expected.resize(expected.len().max(offset + len), 0);
            expected[offset..offset + len].copy_from_slice(&data[..len]);
        }
        match round % 3 {
            0 => assert!(client.contents(&file).unwrap() == expected),
            1 => {
                client
                    .run(&v3::on(SETATTR, &file, |out| out.words(&[0, 0, 0, 1]).u64(9500).words(&[0; 3])))
                    .unwrap();
                expected.truncate(9500);
                assert_eq!(client.stat(&file).unwrap().size, 9500);
            }
            _ => assert_eq!(client.commit(&file), Ok(verifier)),
        }
    }

    let (mut session, _) = session(&rig, 0, "writer");
    let open = session.open(&root, "v4", 0o644, 0).unwrap();
    wait_until("an unstable write", || {
        let results =
            session.on(&open.file, operation::WRITE, |out| out.raw(&open.state).u64(0).u32(0).bytes(b"v"));
        Reader(&results.unwrap()[4..]).u32() == Ok(0)
    });
    session.write(&open, 1, b"4").unwrap();
    assert_eq!(
        session.on(&open.file, operation::COMMIT, |out| out.u64(0).u32(0)).unwrap(),
        verifier.to_be_bytes()
    );

    rig.kill(0);
    rig.start_service(0);
    let (mut client, _) = mount(&rig, 0);
    assert_ne!(client.commit(&file).unwrap(), verifier);
    assert!(client.contents(&file).unwrap() == expected);
    assert_eq!(client.contents(&open.file).unwrap(), b"v4");
}

#[test]
fn no_write_is_acknowledged_beyond_a_quota() {
    let mut rig = Rig::small(1);
    rig.stop(0);
    rig.cluster.run("fs set home --quota 512KiB");
    export_with(&rig, "--unstable-writes");
    rig.start_service(0);
    let (mut client, root) = mount(&rig, 0);
    let (file, verifier) = buffered_file(&mut client, &root, "file");

    let piece = pattern(1, 32 << 10);
    assert_eq!(client.write(&file, 0, &piece.repeat(32)), refused(Status::NOSPC));
    let accepted =
        (0..32).take_while(|index| client.write(&file, index * piece.len() as u64, &piece).is_ok()).count();
    assert_eq!(accepted, 16);
    assert_eq!(client.commit(&file), Ok(verifier));
    assert!(client.contents(&file).unwrap() == piece.repeat(accepted));
}

#[test]
fn other_gateways_and_snapshots_see_what_is_not_committed() {
    let rig = Rig::small(1);
    export_with(&rig, "--unstable-writes");
    let user = User::keyless(&rig, "home");
    let (mut client, root) = mount(&rig, 0);

    // Writes that overlap go to the leader one by one, so they pile up.
    let mut overwrite = |name| {
        let (file, _) = buffered_file(&mut client, &root, name);
        for byte in 0..=LAST_BYTE {
            client.write(&file, 0, &[byte]).unwrap();
        }
    };
    overwrite("read");
    assert_eq!(user.get("read").unwrap(), [LAST_BYTE]);
    overwrite("saved");
    rig.cluster.run("snap create fs/home@now");
    assert_eq!(user.get(".snapshots/now/saved").unwrap(), [LAST_BYTE]);
}

#[test]
fn a_gateway_that_has_hung_loses_only_the_buffers_that_another_host_has_overwritten() {
    let rig = Rig::small(2);
    export_with(&rig, "--unstable-writes");
    let gateway = 1 - rig.leader("home");
    let user = User::keyless(&rig, "home");
    let (mut client, root) = mount(&rig, gateway);

    // A round counts only if the gateway has stopped with data in both buffers.
    let mut round = 0;
    wait_until("a gateway that hangs with buffers", || {
        round += 1;
        let names = [format!("kept{round}"), format!("lost{round}")];
        let [kept, lost] = names.each_ref().map(|name| buffered_file(&mut client, &root, name).0);
        for byte in 0..=LAST_BYTE {
            client.write(&kept, 0, &[byte]).unwrap();
            client.write(&lost, 0, &[byte]).unwrap();
        }

        rig.signal(gateway, Signal::STOP);
        let has_buffers = names.iter().all(|name| user.get(name).unwrap() < vec![LAST_BYTE - 1]);
        let found = user.call(user.root, Op::Lookup { name: names[1].clone().into() }).unwrap();
        user.write(found.child.unwrap().handle, 0, b"new").unwrap();
        rig.signal(gateway, Signal::CONT);

        let outcomes = [&kept, &lost].map(|file| client.commit(file).map(drop));
        assert_eq!(names.map(|name| user.get(&name).unwrap()), [&[LAST_BYTE][..], b"new"]);
        assert!(!has_buffers || outcomes == [Ok(()), refused(Status::IO)], "{outcomes:?}");
        has_buffers
    });
}

#[test]
fn a_gateway_that_has_hung_does_not_overwrite_what_its_client_has_written_since() {
    let rig = Rig::small(2);
    export_with(&rig, "--unstable-writes");
    let leader = rig.leader("home");
    let (mut client, root) = mount(&rig, 1 - leader);
    let (file, verifier) = buffered_file(&mut client, &root, "file");

    // The second write waits in the gateway for the first.
    rig.signal(leader, Signal::STOP);
    for data in [b"one", b"two"] {
        client.send(&v3::write(&file, 0, data)).unwrap();
    }
    (0..2).for_each(|_| _ = client.receive().unwrap());
    rig.signal(1 - leader, Signal::STOP);
    rig.signal(leader, Signal::CONT);

    let (mut moved, _) = mounted(&rig, leader);
    assert_ne!(moved.write(&file, 0, b"new").unwrap().verifier, verifier);
    rig.signal(1 - leader, Signal::CONT);

    client.commit(&file).unwrap();
    assert_eq!(User::keyless(&rig, "home").get("file").unwrap(), b"new");
}
