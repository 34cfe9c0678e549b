//! What file systems and stores still serve with a lost block of names, or in a full pool.

use drystone::OpenMode;
use files_protocol::{Body, ClientId, Credentials, Error, Files, Lock, LockKind, Op, XattrMode};
use std::cell::RefCell;
use std::rc::Rc;
use testbed_system::files::rig::Rig;
use testbed_system::files::user::User;
use testbed_system::s3::http_client::{S3, small_cluster, start};
use testbed_system::{LIMIT, TestCluster, damage, pattern, use_short_leases, wait_until};
use volume::{Database, Io, VolumeKind};
use volume_client::{ClientConfig, EventLoop, ImageDevice};

const BLOCK: usize = 4096;
const LOG_AT: u64 = 1 << 20;
const MIRROR_AT: u64 = 296 << 20;
const DATABASE_AT: u64 = 1 << 30;
/// Where the log's header counts its checkpoints.
const CHECKPOINTS: std::ops::Range<usize> = 12..16;

fn read(cluster: &TestCluster, image: &str, address: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    cluster.client().open(image, OpenMode::ReadOnly).unwrap().read_at(address, &mut bytes).unwrap();
    bytes
}

/// Makes changes until the log has started over. Earlier rows are then only in the database.
fn restart_log(cluster: &TestCluster, image: &str, mut change: impl FnMut(u64)) {
    let mut seeds = 0..;
    while read(cluster, image, LOG_AT, BLOCK)[CHECKPOINTS] == [0; 4] {
        seeds.by_ref().take(10).for_each(&mut change);
    }
}

fn page_with(cluster: &TestCluster, image: &str, text: &[u8]) -> Vec<u8> {
    let pages = read(cluster, image, DATABASE_AT, 1 << 20);
    pages.chunks(BLOCK).find(|page| page.windows(text.len()).any(|window| window == text)).unwrap().to_vec()
}

fn spoil(cluster: &mut TestCluster, blocks: &[Vec<u8>]) {
    cluster.fleet.stop_all().unwrap();
    blocks.iter().for_each(|block| damage::spoil(cluster, block));
    cluster.start_node(0);
}

/// The log of the first service's start with this number.
fn service_log(rig: &Rig, start: u32) -> String {
    std::fs::read_to_string(rig.cluster.dir.path().join(format!("service0-{start}.log"))).unwrap()
}

#[test]
fn a_file_system_fails_only_what_needs_a_lost_page_and_ignores_the_spent_log() {
    use_short_leases();
    let cluster = small_cluster();
    cluster.settle();
    cluster.run("fs create home --pool p");
    let mut rig = Rig::on(cluster, None, 1);
    let user = User::keyless(&rig, "home");
    let set = |file, value| {
        user.call(file, Op::SetXattr { name: b"user.x".into(), value, mode: XattrMode::Any }).map(drop)
    };
    let get = |file| user.call(file, Op::GetXattr { name: b"user.x".into() }).map(|reply| reply.body);

    let [bad, zeroes, filler] = ["bad", "zeroes", "filler"].map(|name| user.put(name, b"data").unwrap());
    set(bad, [&[1; 30_000][..], b"ROTTEN", &[2; 30_000]].concat()).unwrap();
    set(zeroes, vec![0; 30_000]).unwrap();
    restart_log(&rig.cluster, "fs/home", |seed| set(filler, pattern(seed, 60_000)).unwrap());

    rig.stop(0);
    let spent = read(&rig.cluster, "fs/home", LOG_AT + (1900 << 10), BLOCK);
    let page = page_with(&rig.cluster, "fs/home", b"ROTTEN");
    spoil(&mut rig.cluster, &[spent, page]);
    rig.start_service(0);

    for round in 0..10 {
        assert_eq!(get(bad), Err(Error::Io));
        assert_eq!(set(bad, Vec::new()), Err(Error::Io));
        user.put(&format!("after-{round}"), b"more").unwrap();
    }
    assert_eq!(user.get("bad").unwrap(), b"data");
    assert!(get(zeroes) == Ok(Body::Bytes(vec![0; 30_000])), "written zeroes are not a loss");
    assert_eq!(service_log(&rig, 2).matches("leading fs/home").count(), 1);
}

#[test]
fn a_store_serves_around_a_lost_page_and_refuses_at_once_after_lost_commits() {
    use_short_leases();
    let (mut rig, s3) = start(1);
    let path = |index: usize| format!("/box/name-{index:03}-{}", "x".repeat(200));
    s3.put("/other").ok();
    (0..60)
        .for_each(|index| drop(s3.put(&path(index)).with("x-amz-meta-mark", format!("mark-{index}.")).ok()));
    restart_log(&rig.cluster, "s3/main", |seed| drop(s3.put("/other/key").body(seed.to_string()).ok()));

    rig.stop(0);
    rig.cluster.fleet.stop_all().unwrap();
    damage::spoil_page_of_names(&rig.cluster.fleet.nodes[0], "mark-1.");
    rig.cluster.start_node(0);
    rig.start_service(0);

    for round in 0..10 {
        assert_eq!(s3.get(&path(1)).send().status, 500);
        s3.put("/other/key").body(round.to_string()).ok();
        assert_eq!(s3.get("/other/key").ok().text(), round.to_string());
    }
    s3.get(&path(59)).ok();
    assert_eq!(service_log(&rig, 2).matches("leading s3/main").count(), 1);

    rig.stop(0);
    let live = read(&rig.cluster, "s3/main", LOG_AT + 10 * BLOCK as u64, BLOCK);
    let header = read(&rig.cluster, "s3/main", LOG_AT, BLOCK);
    spoil(&mut rig.cluster, &[header, live.clone()]);
    rig.start_service(0);

    assert_eq!(s3.get("/other/key").ok().text(), "9");
    s3.put("/other/key").ok();
    assert!(read(&rig.cluster, "s3/main", LOG_AT + 10 * BLOCK as u64, BLOCK) == live, "the log is healed");

    rig.stop(0);
    let mirror = read(&rig.cluster, "s3/main", MIRROR_AT, BLOCK);
    spoil(&mut rig.cluster, &[live, mirror]);
    rig.start_service(0);

    assert_eq!(s3.get("/other/key").send().status, 500);
    wait_until("the warning", || rig.cluster.run("status").contains("drystone s3 repair"));
    assert_eq!(service_log(&rig, 4).matches("s3/main cannot be read").count(), 1);
}

/// Replaces the root of the table `hot` while no service runs, and returns what it was.
fn swap_page(cluster: &TestCluster, bytes: Vec<u8>) -> Vec<u8> {
    let config = ClientConfig::new(cluster.fleet.controls(), "test");
    let event_loop = Rc::new(RefCell::new(EventLoop::start(&config).unwrap()));
    let image = event_loop.borrow_mut().open("fs/home", OpenMode::TakeOver, &|| true).unwrap();
    let device = || ImageDevice::boxed(&event_loop, image, || true);

    let db = Database::open_live(device(), &files::FileSystemVolume::CONTENTS).unwrap();
    db.checkpoint().unwrap();
    db.set("swapped", bytes[0].into()).unwrap();
    let page = db.query_u64("SELECT rootpage FROM sqlite_schema WHERE name = 'hot'", []).unwrap().unwrap();

    let address = DATABASE_AT + (page - 1) * BLOCK as u64;
    let before = read(cluster, "fs/home", address, BLOCK);
    device().submit(Io::Write { address, bytes }, 0);
    device().completed(true).unwrap().result.unwrap();
    before
}

#[test]
fn a_lock_that_is_released_at_a_read_only_leader_is_released_once_more_at_the_next_that_writes() {
    let cluster = small_cluster();
    cluster.settle();
    cluster.run("fs create home --pool p");
    let mut rig = Rig::on(cluster, None, 1);
    let user = User::keyless(&rig, "home");
    let [released, kept] = ["released", "kept"].map(|name| user.put(name, b"").unwrap());

    let client = Credentials { client: Some(ClientId(1)), ..Credentials::default() };
    let call = |file, op| user.gateway.block_on(LIMIT, user.gateway.call(&client, file, op)).unwrap();
    let range = |kind| Lock { owner: vec![1], pid: 1, kind, first: 0, last: 9 };
    let lock =
        |file, kind| call(file, Op::Lock { lock: range(kind), reclaim: false }).map(|reply| reply.body);
    let is_locked = |file| user.call(file, Op::TestLock(range(LockKind::Write))).unwrap().body != Body::None;
    call(user.root, Op::Join { verifier: 1, label: String::new() }).unwrap();
    lock(released, LockKind::Write).unwrap();
    lock(kept, LockKind::Write).unwrap();

    // A malformed page fails the takeover of a leader that writes.
    rig.stop(0);
    let page = swap_page(&rig.cluster, vec![0xee; BLOCK]);
    rig.start_service(0);
    assert_eq!(lock(released, LockKind::None), Ok(Body::None));
    assert_eq!(lock(released, LockKind::Write), Err(Error::Io));

    rig.stop(0);
    rig.start_service(0);
    assert_eq!([released, kept].map(is_locked), [false, true], "at a second leader that only reads");

    rig.stop(0);
    swap_page(&rig.cluster, page);
    rig.start_service(0);
    assert_eq!([released, kept].map(is_locked), [false, true], "at the leader that writes");

    lock(released, LockKind::Write).unwrap();
    rig.stop(0);
    rig.start_service(0);
    assert!(is_locked(released), "the old release has ended a new lock");
}

#[test]
fn a_full_pool_lets_access_end_and_objects_go() {
    let (rig, s3) = start(1);
    s3.put("/box?versioning")
        .body("<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>")
        .ok();
    let stored = s3.put("/box/kept").body("data").ok();
    s3.put("/box/public").body("data").ok();
    let guest = S3::new(&rig, 0, Some(&rig.add_key("guest")));
    let anybody = S3::new(&rig, 0, None);
    rig.cluster.run("s3 allow box --to guest");
    rig.cluster.run("s3 allow box --public --yes");

    for threshold in ["nearfull", "backfillfull", "full"] {
        rig.cluster.run(&format!("set {threshold} 2%"));
    }
    let bytes = pattern(1, 256 << 10);
    assert!((0..4000).any(|_| s3.put("/box/large").body(&bytes).send().status == 507));
    wait_until("the leader to know", || s3.put("/box/empty").send().status == 507);

    let kind = placement::files::Kind::Store;
    let unattended =
        admin_volumes::check::recheck(&mut rig.cluster.admin(), kind, "main", support_os::Stop::never());
    assert!(unattended.unwrap_err().to_string().contains("its pool is full"));

    wait_until("the limit's name", || {
        s3.put("/box/empty").send().text().contains("the store's pool is full")
    });
    rig.cluster.refuses("s3 key create other", "full", "pool p is full");

    let statuses = || [guest.get("/box"), anybody.get("/box/public")].map(|request| request.send().status);
    assert_eq!(statuses(), [200, 200]);
    let block = "<PublicAccessBlockConfiguration><RestrictPublicBuckets>true</RestrictPublicBuckets></PublicAccessBlockConfiguration>";
    s3.put("/box?publicAccessBlock").body(block).ok();
    assert_eq!(statuses()[1], 403);
    rig.cluster.run("s3 disallow box --to guest");
    s3.delete("/box?publicAccessBlock").ok();
    assert_eq!(statuses(), [403, 200]);

    // Only a marker that hides a version is taken, or their number would have no bound.
    s3.delete("/box/kept").ok();
    assert_eq!(s3.get("/box/kept").send().status, 404);
    assert_eq!(["/box/kept", "/box/never"].map(|path| s3.delete(path).send().status), [507, 507]);

    let version = format!("/box/kept?versionId={}", stored.header("x-amz-version-id"));
    s3.delete(&version).ok();
    assert_eq!(s3.get(&version).send().status, 404);
}
