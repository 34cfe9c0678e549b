//! Leaders that die, hang and stop; full and coded pools; damage; keys; the service address.

use drystone::OpenMode;
use files_protocol::*;
use rustix::process::Signal;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use testbed_system::files::rig::Rig;
use testbed_system::files::user::User;
use testbed_system::hosts::{isolated, run};
use testbed_system::restoring::{lose_metadata, revive, wait_for_catalogues};
use testbed_system::{LIMIT, TestCluster, pattern, use_short_leases, wait_until};
use volume_client::{ClientConfig, EventLoop, ImageDevice};

/// Small ones go through the leader, and large ones to the primaries.
fn contents(number: u64) -> Vec<u8> {
    pattern(number, if number.is_multiple_of(8) { 300_001 } else { 1 + number as usize % 9000 })
}

#[test]
fn what_was_answered_is_there_once_after_leaders_die_hang_and_stop() {
    let mut rig = Rig::start(2);
    let user = User::keyless(&rig, "home");
    let log = user.put("log", b"").unwrap();
    let (made, goes_on, running) =
        (Rc::new(Cell::new(0u64)), Rc::new(Cell::new(true)), Rc::new(Cell::new(4)));
    for _ in 0..running.get() {
        let (gateway, root) = (user.gateway.clone(), user.root);
        let (made, goes_on, running) = (made.clone(), goes_on.clone(), running.clone());
        user.gateway.spawn(async move {
            let who = Credentials::default();
            while goes_on.get() {
                let number = made.replace(made.get() + 1);
                let new = Create::new(number.to_string().as_bytes(), FileKind::File, 0o644);
                let file = gateway.call(&who, root, Op::Create(new)).await.unwrap().child.unwrap().handle;
                gateway.write(&who, file, Some(0), &contents(number)).await.unwrap();
                gateway.write(&who, log, None, &number.to_le_bytes()).await.unwrap();
            }
            running.set(running.get() - 1);
        });
    }
    let until = |holds: &dyn Fn() -> bool| {
        wait_until("the writers", || user.gateway.turn(Duration::from_millis(5)).map(|()| holds()).unwrap());
    };
    let more = |what: &str| {
        let (before, began) = (made.get(), support_os::deadline::Stopwatch::start());
        until(&|| made.get() >= before + 12);
        eprintln!("{what}: {:?}", began.elapsed());
    };
    more("at first");
    let leader = rig.leader("home");
    rig.kill(leader);
    more("after a death");
    rig.start_service(leader);
    rig.signal(1 - leader, Signal::STOP);
    more("after a hang");
    rig.signal(1 - leader, Signal::CONT);
    more("after its end");
    rig.stop(rig.leader("home"));
    more("after a stop");
    goes_on.set(false);
    until(&|| running.get() == 0);

    let other = User::keyless(&rig, "home");
    (0..made.get())
        .for_each(|number| assert!(other.get(&number.to_string()).unwrap() == contents(number), "{number}"));
    let mut logged: Vec<u64> =
        other.get("log").unwrap().as_chunks().0.iter().map(|it| u64::from_le_bytes(*it)).collect();
    logged.sort_unstable();
    assert_eq!(logged, (0..made.get()).collect::<Vec<_>>());
    rig.cluster.ok(&["fs", "check", "home"]);
}

fn used_bytes(cluster: &TestCluster) -> u64 {
    let info: serde_json::Value =
        serde_json::from_str(&cluster.ok(&["--json", "image", "info", "fs/home"])).unwrap();
    info["space"]["used_bytes"].as_u64().unwrap_or_else(|| panic!("{info}"))
}

#[test]
fn files_are_removed_in_a_full_pool_with_a_snapshot_and_their_space_comes_back() {
    let rig = Rig::start(1);
    let (cluster, user) = (&rig.cluster, User::keyless(&rig, "home"));
    let bytes = pattern(1, 1 << 20);
    user.put("kept", &bytes).unwrap();
    for name in ["nearfull", "backfillfull", "full"] {
        cluster.ok(&["set", name, "6%"]);
    }
    let count = (0..400).take_while(|number| user.put(&number.to_string(), &bytes).is_ok()).count();
    assert!((10..400).contains(&count), "{count}");
    wait_until("the leader to know", || {
        user.put("new", b"x").inspect(|_| drop(user.remove("new"))) == Err(Error::NoSpace)
    });
    let export = cluster.command(&["image", "export", "fs/home", "-", "--stream"]).output().unwrap();
    let notes = String::from_utf8_lossy(&export.stderr);
    assert!(export.status.success() && !notes.contains("without a snapshot"), "{notes}");
    cluster.ok(&["snap", "create", "fs/home@full"]);
    (0..count).for_each(|number| drop(user.remove(&number.to_string()).unwrap()));
    assert_eq!(user.get(".snapshots/full/0").unwrap(), bytes);
    // As backups do it: there is always a snapshot, and each takes the place of the one before.
    let mut last = "fs/home@full".to_owned();
    let mut night = 0;
    wait_until("the space", || {
        night += 1;
        let before = std::mem::replace(&mut last, format!("fs/home@night{night}"));
        cluster.ok(&["snap", "create", &last]);
        cluster.ok(&["snap", "rm", &before, "--yes"]);
        cluster.admin().pause(Duration::from_secs(2)).unwrap();
        used_bytes(cluster) < 12 << 20
    });
    wait_until("room", || user.put("later", &bytes).inspect_err(|_| drop(user.remove("later"))).is_ok());
    assert_eq!(user.get("kept").unwrap(), bytes);
    cluster.ok(&["fs", "check", "home"]);
}

#[test]
fn a_coded_file_system_is_cloned_and_rolled_back() {
    let cluster = TestCluster::start(3);
    cluster.ok(&["pool", "create", "p", "--ec", "2+1", "--pgs", "8"]);
    cluster.settle();
    cluster.ok(&["fs", "create", "home"]);
    let rig = Rig::on(cluster, None, 1);
    let (user, old) = (User::keyless(&rig, "home"), contents(8));
    let file = user.put("file", &old).unwrap();
    rig.cluster.ok(&["snap", "create", "fs/home@one"]);
    user.write(file, 4090, b"changed here").unwrap();
    rig.cluster.ok(&["fs", "clone", "home@one", "twin"]);
    let twin = User::keyless(&rig, "twin");
    let file = twin.call(twin.root, Op::Lookup { name: b"file".into() }).unwrap().child.unwrap().handle;
    twin.write(file, 3, b"twin").unwrap();
    assert!(twin.get("file").unwrap() == [&old[..3], b"twin", &old[7..]].concat());
    assert!(user.get("file").unwrap() == [&old[..4090], b"changed here", &old[4102..]].concat());
    assert!(User::keyless(&rig, "home@one").get("file").unwrap() == old);
    drop(user);
    rig.cluster.ok(&["fs", "stop", "home"]);
    rig.cluster.ok(&["snap", "rollback", "fs/home@one", "--yes"]);
    rig.cluster.ok(&["fs", "start", "home"]);
    let user = User::keyless(&rig, "home");
    user.put("new", &contents(16)).unwrap();
    assert!(user.get("file").unwrap() == old && user.get("new").unwrap() == contents(16));
    ["home", "twin"].iter().for_each(|name| drop(rig.cluster.ok(&["fs", "check", name])));
}

/// To a check, data whose rows are lost looks like a leak.
#[test]
fn a_check_frees_what_has_leaked_but_nothing_after_an_error() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    cluster.ok(&["fs", "create", "home"]);
    let rig = Rig::on(cluster, None, 1);
    let (cluster, bytes) = (&rig.cluster, pattern(1, 8192));
    let place = |name: &str| {
        let user = User::keyless(&rig, "home");
        let map = user.call(user.put(name, &bytes).unwrap(), Op::Map { offset: 0, len: 8192 }).unwrap();
        let Body::Map { pieces, .. } = map.body else { panic!("{map:?}") };
        pieces[0].address
    };
    let is_stored = |address| {
        let mut read = vec![0; 8192];
        cluster.client().open("fs/home", OpenMode::ReadOnly).unwrap().read_at(address, &mut read).unwrap();
        read == bytes
    };
    let change = |statements: &[&str]| {
        cluster.ok(&["fs", "stop", "home"]);
        let station = Rc::new(RefCell::new(
            EventLoop::start(&ClientConfig::new(cluster.fleet.controls(), "test")).unwrap(),
        ));
        let image = station.borrow_mut().open("fs/home", OpenMode::TakeOver, &|| true).unwrap();
        let contents =
            volume::Contents { name: "file system", kind: 1, migrations: &[], schema: "", vital_tables: &[] };
        let mut database =
            volume::Database::open_live(ImageDevice::boxed(&station, image, || true), &contents).unwrap();
        database.begin().unwrap();
        statements.iter().for_each(|sql| assert!(database.execute(sql, []).unwrap() > 0));
        database.commit().unwrap();
        drop((database, station));
        cluster.ok(&["fs", "start", "home"]);
        rig.leader("home");
    };
    let free = ["--json", "fs", "check", "home", "--free", "--yes"];

    let leaked = place("leaked");
    change(&["DELETE FROM extents", "UPDATE inodes SET used = 0", "UPDATE accounts SET bytes = 0"]);
    assert!(cluster.ok(&free).contains("\"freed\": true"));
    wait_until("the leak to be freed", || !is_stored(leaked));

    let kept = place("kept");
    change(&["DELETE FROM extents"]);
    let output = cluster.command(&free).output().unwrap();
    let found: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(found["problems"][0].as_str().unwrap().contains("which its extents do not have"), "{found}");
    assert!(output.status.code() == Some(1) && found["freed"] == false && is_stored(kept), "{found}");
}

#[test]
fn the_leader_gives_each_key_its_rights_and_drops_a_removed_one() {
    let mut cluster = TestCluster::prepared(1);
    let secret = cluster.fleet.close(false).unwrap();
    cluster.fleet.start_all().unwrap();
    let (secret_flag, dir) = (secret.to_str().unwrap().to_owned(), cluster.dir.path().to_owned());
    let root = |cluster: &TestCluster, line: &str| {
        cluster.ok(&[&["--key-file", &secret_flag], &line.split(' ').collect::<Vec<_>>()[..]].concat())
    };
    for line in ["pool create p --copies 1 --pgs 4", "status --wait-clean 60", "fs create home"] {
        root(&cluster, line);
    }
    for (name, flags) in [("writer", ""), ("reader", " --read-only"), ("client", " --role client")] {
        root(
            &cluster,
            &format!("key create {name} --image fs/home --output {}{flags}", dir.join(name).display()),
        );
    }
    let rig = Rig::on(cluster, Some(secret), 1);
    let [writer, reader, client] = ["writer", "reader", "client"].map(|name| {
        User::of(rig.cluster.fleet.controls(), "home", drystone::KeySource::file(dir.join(name)))
    });
    let file = writer.put("file", &contents(8)).unwrap();
    assert!(reader.get("file").unwrap() == contents(8));
    assert_eq!(reader.remove("file"), Err(Error::ReadOnly));
    assert_eq!(reader.write(file, 0, &contents(16)), Err(Error::ReadOnly));

    // A reader cannot end another's lease by using its name.
    let who = Credentials { client: Some(ClientId(7)), ..Credentials::default() };
    let ask = |user: &User, op| user.gateway.block_on(LIMIT, user.gateway.call(&who, user.root, op)).unwrap();
    ask(&writer, Op::Join { verifier: 1, label: "writer".into() }).unwrap();
    ask(&reader, Op::Join { verifier: 2, label: "reader".into() }).unwrap();
    ask(&writer, Op::Renew).unwrap();

    client.put("own", &contents(8)).unwrap();
    let quota = || Op::SetQuota { account: files_protocol::Account::User(5), bytes: None, files: Some(9) };
    for op in [quota(), Op::Evict(ClientId(7)), Op::Free { generation: 0, ranges: Vec::new() }] {
        assert_eq!(ask(&client, op).err(), Some(Error::Denied));
    }
    ask(&writer, quota()).unwrap();

    root(&rig.cluster, "key rm reader --yes");
    wait_until("the reader to be out", || {
        let asked = reader.gateway.call(&who, reader.root, Op::GetAttr);
        !matches!(reader.gateway.block_on(Duration::from_secs(1), asked), Ok(Ok(_)))
    });
    writer.remove("file").unwrap();
}

/// One node with a service, which has written `file`.
pub(super) fn before_a_rebuild() -> Rig {
    let cluster = TestCluster::with_image(1, 1 << 20);
    cluster.ok(&["fs", "create", "home"]);
    let rig = Rig::on(cluster, None, 1);
    User::keyless(&rig, "home").put("file", &contents(8)).unwrap();
    rig
}

/// The service sleeps meanwhile: a client that calls in the node's first moment is let in.
pub(super) fn rebuild(rig: &mut Rig) {
    rig.signal(0, Signal::STOP);
    let cluster = &mut rig.cluster;
    wait_for_catalogues(cluster);
    cluster.fleet.stop(0).unwrap();
    lose_metadata(cluster, 0);
    revive(cluster, 0, &["rebuild"]);
    cluster.fleet.start_all().unwrap();
    cluster.settle();
    rig.signal(0, Signal::CONT);
}

#[test]
fn after_a_rebuild_of_the_metadata_a_service_ends_and_the_next_finds_the_files() {
    use_short_leases();
    let mut rig = before_a_rebuild();
    rebuild(&mut rig);
    assert!(!rig.ends(0));
    rig.start_service(0);
    assert!(User::keyless(&rig, "home").get("file").unwrap() == contents(8));
}

#[test]
fn the_service_address_follows_the_living_and_ends_with_the_last() {
    isolated(|| {
        for line in [
            "link add name a type veth peer name b",
            "addr add 10.9.0.1/24 dev a",
            "link set dev a up",
            "link set dev b up",
        ] {
            run(&format!("ip {line}"));
        }
        let mut rig = Rig::start(1);
        rig.cluster.ok(&["cluster", "service-address", "10.9.0.50/24"]);
        let is_there = || run("ip -o addr show dev a").contains("10.9.0.50/32");
        let sent = || run("ip -j -s link show dev a");
        wait_until("the address", is_there);
        rig.kill(0);
        wait_until("its lifetime to end", || !is_there());
        let before = sent();
        rig.start_service(0);
        wait_until("the address, and its announcement", || is_there() && sent() != before);
        rig.stop(0);
        assert!(!is_there());
    });
}
