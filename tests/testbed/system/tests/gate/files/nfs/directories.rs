//! Exports of directories. Host 1 has the whole file system, and host 2 has `/p/a` and may read `/p/b`.

use super::{ALL, connect, mounted, refused};
use testbed_nfs_client::procedure::{LINK, REMOVE};
use testbed_nfs_client::v4::Session;
use testbed_nfs_client::{Call, Connection, File, Reader, Status, Writer, operation, rpc, v3};
use testbed_system::files::rig::Rig;
use testbed_system::wait_until;

fn exported(services: usize) -> (Rig, Connection, File) {
    let rig = Rig::start(services);
    rig.cluster.run("fs export home --to 127.0.0.1 --any-port --no-root-squash");
    let (mut owner, root) = mounted(&rig, 0);
    let parent = owner.make(&v3::mkdir(&root, b"p", 0o700)).unwrap();
    for name in [b"a", b"b", b"c"] {
        owner.make(&v3::mkdir(&parent, name, 0o777)).unwrap();
    }

    rig.cluster.run("fs export home --directory /p/c --to 127.0.0.3 --any-port");
    rig.cluster.run("fs export home --directory p/a/ --to 127.0.0.2 --any-port");
    rig.cluster.run("fs export home --directory /p/b --to 127.0.0.2 --any-port --read-only");
    for service in 0..services {
        let mut client = connect(&rig, service, 2);
        wait_until("the exports", || client.mount("/home/p/b").is_ok());
    }
    (rig, owner, root)
}

fn link(file: &[u8], directory: &[u8], name: &[u8]) -> Call<'static> {
    v3::on(LINK, file, |out| out.bytes(directory).bytes(name))
}

#[test]
fn a_nested_export_is_listed_once_its_directory_exists() {
    let (rig, mut owner, root) = exported(1);
    rig.cluster.run("fs export home --directory /later --to 127.0.0.1 --any-port");
    rig.cluster.run("fs export home --directory /p --to 127.0.0.1 --any-port");
    let list = |client: &mut Connection| {
        client.send(&Call::new([rpc::MOUNT, 3, 5], |out| out)).unwrap();
        String::from_utf8_lossy(client.receive_record().unwrap()).into_owned()
    };

    wait_until("the exports", || list(&mut owner).contains("/home/p"));
    assert!(!list(&mut owner).contains("/home/later"));
    owner.make(&v3::mkdir(&root, b"later", 0o777)).unwrap();
    assert!(list(&mut owner).contains("/home/later"));
}

#[test]
fn the_hosts_of_a_directory_reach_nothing_outside_it() {
    let (rig, mut owner, root) = exported(1);
    rig.cluster.run("snap create fs/home@one");
    let mut client = connect(&rig, 0, 2);
    for path in ["/home", "/home/p", "/home/p/.."] {
        assert_eq!(client.mount(path), refused(Status::ACCESS), "{path}");
    }
    for path in ["/home/p/c", "/home/p/a/../c", "/home/.snapshots/one/p/a", "/home/p/a/.snapshots"] {
        assert_eq!(client.mount(path), refused(Status::NOENT), "{path}");
    }
    let list = client.send(&Call::new([rpc::MOUNT, 3, 5], |out| out)).and_then(|()| client.receive_record());
    let list = String::from_utf8_lossy(list.unwrap());
    assert!(list.contains("/home/p/a") && !list.contains("/home/p/c"), "{list}");

    let top = client.mount("/home/p/a").unwrap();
    assert_eq!(client.lookup(&top, b".."), Ok(top.clone()));
    let (dots, _) = v3::listed(client.ask(&v3::list(&top, 0, 4096)).unwrap()).unwrap();
    assert_eq!(dots[0].number, dots[1].number);
    assert_eq!(connect(&rig, 0, 3).stat(&top), refused(Status::ACCESS));

    let secret = owner.make(&v3::create(&root, b"secret", 0o666)).unwrap();
    owner.run(&link(&secret, &root, b"again")).unwrap();
    let in_snapshot = owner.mount("/home/.snapshots/one/p/a").unwrap();
    for outside in [&secret, &root, &in_snapshot] {
        assert_eq!(client.stat(outside), refused(Status::ACCESS));
        let spliced = [&top[..4], &outside[outside.len() - 20..], &top[24..]].concat();
        assert_eq!(client.stat(&spliced), refused(Status::STALE));
    }
    let as_pseudo = [b"dry4", &secret[secret.len() - 20..]].concat();
    assert_eq!(client.stat(&as_pseudo), refused(Status::STALE));
    assert_eq!(client.contents(&as_pseudo), refused(Status::ISDIR));

    let file = client.make(&v3::create(&top, b"file", 0o666)).unwrap();
    let read_only = client.mount("/home/p/b").unwrap();
    assert_eq!(client.run(&v3::create(&read_only, b"file", 0o666)), refused(Status::ROFS));
    assert_eq!(client.run(&link(&secret, &top, b"in")), refused(Status::ACCESS));
    for other in [&root, &read_only] {
        assert_eq!(client.run(&link(&file, other, b"out")), refused(Status::XDEV));
        assert_eq!(client.run(&v3::rename(&top, b"file", other, b"out")), refused(Status::XDEV));
    }
}

#[test]
fn what_is_moved_out_is_stale_at_every_service_and_what_stays_is_not() {
    let (mut rig, mut owner, root) = exported(2);
    let mut client = connect(&rig, 0, 2);
    let top = client.mount("/home/p/a").unwrap();
    let directory = client.make(&v3::mkdir(&top, b"directory", 0o777)).unwrap();
    let deep = client.make(&v3::create(&directory, b"deep", 0o666)).unwrap();
    let [moved, linked, stays, twice] = ["moved", "linked", "stays", "twice"]
        .map(|name| client.make(&v3::create(&top, name.as_bytes(), 0o666)).unwrap());

    let inside = owner.mount("/home/p/a").unwrap();
    for name in [&b"directory"[..], b"moved"] {
        owner.run(&v3::rename(&inside, name, &root, name)).unwrap();
    }
    for (name, removed_from) in [(&b"linked"[..], &inside), (b"stays", &root)] {
        let file = owner.lookup(&inside, name).unwrap();
        owner.run(&link(&file, &root, name)).unwrap();
        let shared = client.lookup(&top, name).unwrap();
        client.run(&v3::write(&shared, 0, b"both")).unwrap();
        owner.run(&v3::named(REMOVE, removed_from, name)).unwrap();
    }

    let file = owner.lookup(&inside, b"twice").unwrap();
    for name in [b"1", b"2", b"3"] {
        owner.run(&link(&file, &root, name)).unwrap();
    }
    owner.run(&v3::rename(&root, b"1", &root, b"4")).unwrap();
    owner.run(&v3::named(REMOVE, &root, b"4")).unwrap();
    assert_eq!(client.stat(&twice).unwrap().links, 3);
    owner.run(&v3::named(REMOVE, &inside, b"twice")).unwrap();

    rig.stop(0);
    rig.cluster.run("fs export home --directory /p/a --to 127.0.0.4 --any-port");
    let mut client = connect(&rig, 1, 4);
    wait_until("the further host", || client.stat(&top).is_ok());
    assert_eq!(client.contents(&stays).unwrap(), b"both");
    for file in [&deep, &moved, &linked, &twice] {
        assert_eq!(client.contents(file), refused(Status::STALE));
        assert_eq!(client.run(&v3::write(file, 0, b"x")), refused(Status::STALE));
        assert_eq!(client.run(&link(file, &top, b"back")), refused(Status::STALE));
    }
    assert_eq!(client.lookup(&directory, b".."), refused(Status::STALE));
    assert_eq!(client.run(&v3::rename(&top, b"stays", &directory, b"out")), refused(Status::STALE));

    rig.cluster.run("fs unexport home --directory /p/a --to 127.0.0.4 --yes");
    wait_until("the host's refusal", || client.stat(&top) == refused(Status::ACCESS));
    rig.cluster.run("fs unexport home --to 127.0.0.1 --yes");
    assert!(rig.cluster.fails(&["fs", "rm", "home", "--yes"]).contains("127.0.0.2/32 for /p/a"));
    rig.cluster.run("fs unexport home --all --yes");
    wait_until("the export's end", || client.stat(&top) == refused(Status::STALE));
}

#[test]
fn a_directory_keeps_its_flags_inside_another_export() {
    let (rig, mut owner, root) = exported(1);
    let [open, closed] = ["/home/p/a", "/home/p/b"].map(|path| owner.mount(path).unwrap());
    let file = owner.make(&v3::create(&closed, b"file", 0o666)).unwrap();
    let inbox = owner.make(&v3::mkdir(&closed, b"inbox", 0o777)).unwrap();

    rig.cluster.run("fs export home --directory /p/a --to 127.0.0.0/8 --any-port --read-only");
    rig.cluster.run("fs export home --directory /missing --to 127.0.0.1 --any-port --read-only");
    rig.cluster.run("fs export home --directory /p/b/inbox --to 127.0.0.1 --any-port");
    rig.cluster.run("fs export home --directory /p/b --to 127.0.0.1 --any-port --read-only");
    wait_until("the exports", || owner.run(&v3::write(&file, 0, b"x")) == refused(Status::ROFS));

    assert_eq!(owner.mount("/home/p/b"), Ok(closed.clone()));
    assert_eq!(owner.run(&v3::named(REMOVE, &closed, b"file")), refused(Status::ROFS));
    assert_eq!(owner.run(&link(&file, &root, b"out")), refused(Status::ROFS));
    let (mut session, _) = super::session(&rig, 0, "owner");
    assert_eq!(session.open(&closed, "file", 0o666, 0).map(drop), refused(Status::ROFS));

    for (directory, uid) in [(&open, 0), (&inbox, 65_534)] {
        let made = owner.make(&v3::create(directory, b"new", 0o666)).unwrap();
        assert_eq!(owner.stat(&made).unwrap().uid, uid);
        assert_eq!(owner.run(&link(&made, &closed, b"in")), refused(Status::XDEV));
        assert_eq!(owner.run(&v3::rename(directory, b"new", &closed, b"in")), refused(Status::XDEV));
    }
    owner.run(&v3::rename(&open, b"new", &root, b"new")).unwrap();
}

/// Runs operations whose results have no body, and returns the filehandle that they leave.
fn walk(
    session: &mut Session,
    from: &[u8],
    count: u32,
    operations: &mut Writer,
) -> Result<File, testbed_nfs_client::Error> {
    const HEADER_SEQUENCE_AND_PUTFH_BYTES: usize = 60;

    let request = session.request(from, count + 1, &operations.u32(operation::GETFH).to_vec());
    let results = session.connection.ask(&request)?;
    Ok(Reader(&results.0[HEADER_SEQUENCE_AND_PUTFH_BYTES + 8 * (count as usize + 1)..]).bytes()?.to_vec())
}

#[test]
fn version_4_finds_a_directory_through_pseudo_directories() {
    use operation::{LOOKUP, LOOKUPP, PUTFH, RENAME, RESTOREFH, SAVEFH};

    let (rig, mut owner, root) = exported(1);
    let session = &mut Session::begin(connect(&rig, 0, 2), "tenant", 1).unwrap();
    let home = session.mount("home").unwrap();
    let mut lookup = |from: &[u8], name: &[u8]| walk(session, from, 1, Writer::new().u32(LOOKUP).bytes(name));
    let parent = lookup(&home, b"p").unwrap();
    let [top, read_only] = [b"a", b"b"].map(|name| lookup(&parent, name).unwrap());
    assert_eq!(lookup(&parent, b"c"), refused(Status::NOENT));
    assert_eq!(lookup(&home, b".snapshots"), refused(Status::NOENT));
    assert_eq!(session.names(&parent).unwrap(), ["a", "b"]);
    assert_eq!(session.on(&top, LOOKUPP, |out| out), refused(Status::NOENT));
    assert_eq!(session.open(&parent, "file", 0o666, 0).map(drop), refused(Status::ROFS));

    let mut open = session.open(&top, "file", 0o666, 0).unwrap();
    session.write(&open, 0, b"data").unwrap();
    session.lock(&mut open, ALL, false).unwrap();
    assert_eq!(session.read(&open, 0, 9).unwrap(), b"data");

    for saved in [&home, &read_only] {
        let restored =
            walk(session, saved, 3, Writer::new().words(&[SAVEFH, PUTFH]).bytes(&top).u32(RESTOREFH));
        assert_eq!(restored.as_ref(), Ok(saved));
        let mut rename = Writer::new();
        rename.words(&[SAVEFH, PUTFH]).bytes(&top).u32(RENAME).bytes(b"p").bytes(b"q");
        assert_eq!(walk(session, saved, 3, &mut rename), refused(Status::XDEV));
    }

    let inside = owner.mount("/home/p/a").unwrap();
    owner.run(&v3::rename(&inside, b"file", &root, b"file")).unwrap();
    assert_eq!(session.read(&open, 0, 9), refused(Status::STALE));
    session.unlock(&mut open, ALL).unwrap();
    session.close(&open).unwrap();
}

#[test]
fn exports_of_directories_are_checked_shown_and_stored_apart() {
    let rig = Rig::start(0);
    let export = |path| ["fs", "export", "home", "--to", "127.0.0.2", "--directory", path];
    for path in ["/", "/a/../b", "/.snapshots/one"] {
        assert_eq!(rig.cluster.command(&export(path)).output().unwrap().status.code(), Some(2), "{path}");
    }

    rig.cluster.ok(&export("/a"));
    let wider = ["fs", "export", "home", "--to", "127.0.0.0/8", "--directory", "/a/b"];
    let nested = rig.cluster.command(&wider).output().unwrap();
    assert!(testbed_system::said(&nested).contains("also applies to them in /a/b"));
    assert!(rig.cluster.ok(&["fs", "exports"]).contains("home/a/b"));
    for shown in [&["fs", "info", "home", "--json"][..], &["log", "--json"]] {
        let text = rig.cluster.ok(shown);
        assert!(text.contains("/a/b") && !text.contains("\"secret\""), "{text}");
    }

    // Older services read only this list.
    let mut admin = rig.cluster.admin();
    let image = admin.file_system("home").unwrap().id;
    assert_eq!(admin.options(image).unwrap().fs.exports, []);
}
