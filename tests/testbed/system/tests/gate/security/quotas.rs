//! Quotas of keys and pools: what is counted, what is refused, and what still works.

use super::tenants::Tenants;
use drystone::{IoError, OpenMode, blocking};
use files_protocol::{ClientId, Credentials, Files, Lock, LockKind, Op, RenameMode};
use meta::usage::{Resource, UsageReport};
use std::time::Duration;
use testbed_system::files::user::User;
use testbed_system::hosts::assert_says;
use testbed_system::s3::rig as s3;
use testbed_system::{TestCluster, pattern, use_short_leases, wait_until};

const MIB: u64 = 1 << 20;
const BLOCK: u64 = 4096;

/// Writes blocks that the image has never had, in all placement groups.
struct Prober {
    image: blocking::Image,
    probes: u64,
}

impl Prober {
    fn new(tenants: &Tenants, who: &str, image: &str) -> Self {
        Self { image: tenants.open(who, image, OpenMode::ReadWrite), probes: 0 }
    }

    fn has_room(&mut self) -> bool {
        self.probes += 1;
        match self.image.write_at(self.probes * 64 * MIB, &[1; BLOCK as usize]) {
            Ok(()) => true,
            Err(blocking::Error::Io(IoError::NoSpace)) => false,
            Err(error) => panic!("{error}"),
        }
    }

    fn wait_for(&mut self, has_room: bool) {
        wait_until("every primary to follow the quota", || (0..24).all(|_| self.has_room() == has_room));
    }
}

#[test]
fn a_key_at_its_quota_reads_overwrites_and_deletes_also_after_a_node_has_died() {
    use_short_leases();
    let mut tenants = Tenants::start(3, "--ec 2+1");
    tenants.ok("root", "key edit anna --quota 4M");
    tenants.ok("anna", "image create anna-vm --size 1T; image create anna-old --size 2M");
    tenants.ok("bob", "image create bob-vm --size 1T");
    let mut anna = Prober::new(&tenants, "anna", "anna-vm");
    let mut bob = Prober::new(&tenants, "bob", "bob-vm");
    let data = pattern(1, MIB as usize);

    // A snapshot's blocks count once, and parity and a clone's inherited blocks not at all.
    let old = tenants.open("anna", "anna-old", OpenMode::ReadWrite);
    old.write_at(0, &data).unwrap();
    tenants.ok("anna", "snap create anna-old@s; image clone anna-old@s anna-clone");
    old.write_at(0, &data).unwrap();
    drop(old);
    anna.image.write_at(0, &data).unwrap();
    wait_until("the count", || tenants.usage("anna").used.bytes == 3 * MIB);

    anna.image.write_at(MIB, &data).unwrap();
    anna.wait_for(false);
    assert_eq!(tenants.usage("anna").reached, [Resource::Bytes]);
    assert!(bob.has_room());
    anna.image.write_at(0, &pattern(2, MIB as usize)).unwrap();
    assert!(tenants.command("anna", "image export anna-old -").output().unwrap().stdout.starts_with(&data));
    tenants.refuses("anna", "image create anna-2 --size 1M", "key anna has reached its quota of space");
    assert_says(&tenants.ok("root", "explain full"), "key anna has reached its quota");
    assert_says(&tenants.ok("root", "explain full"), "raise the quota");

    let used = tenants.usage("anna").used.bytes;
    tenants.cluster.fleet.kill(0).unwrap();
    assert!((0..24).all(|_| !anna.has_room() && bob.has_room()));
    wait_until("the new primaries' counts", || {
        tenants.report("root").complete && tenants.usage("anna").used.bytes == used
    });

    tenants.ok("anna", "image rm anna-clone --force; image rm anna-old --force");
    anna.wait_for(true);
}

#[test]
fn a_pools_quota_holds_for_everybody_and_outlives_a_restart() {
    use_short_leases();
    let mut tenants = Tenants::single();
    tenants.ok("root", "image create vm --size 1T; pool create q --copies 1 --pgs 1 --quota 1G");
    tenants.ok("root", "image create q/other --size 1T");
    let mut vm = Prober::new(&tenants, "root", "vm");
    let data = pattern(1, 2 * MIB as usize);
    vm.image.write_at(0, &data).unwrap();
    tenants.ok("root", "snap create vm@s");
    vm.image.write_at(0, &data).unwrap();
    wait_until("the count", || tenants.report("root").pools[0].used.bytes == 4 * MIB);

    assert_says(&tenants.ok("root", "pool set p --quota 3.5M"), "with 4MiB in use: nothing is deleted");
    vm.wait_for(false);
    assert!(Prober::new(&tenants, "root", "other").has_room());
    assert_says(&tenants.ok("root", "image move other --pool p --dry-run"), "the quota of pool p leaves 0B");

    tenants.cluster.fleet.kill(0).unwrap();
    tenants.cluster.start_node(0);
    vm.wait_for(false);
    let mut read = vec![0; data.len()];
    vm.image.read_at(0, &mut read).unwrap();
    assert!(read == data);

    tenants.ok("root", "snap rm vm@s");
    vm.wait_for(true);
    tenants.ok("root", "pool set p --quota 1M");
    vm.wait_for(false);
    tenants.ok("root", "pool set p --quota none; image rm other --force; pool rm q");
    vm.wait_for(true);
    wait_until("the records to go", || tenants.admin("root").range("/quotas/").unwrap().is_empty());
}

#[test]
fn discards_in_a_clone_count_because_they_take_records() {
    let tenants = Tenants::single();
    tenants.ok("anna", "image create anna-base --size 1G");
    tenants.open("anna", "anna-base", OpenMode::ReadWrite).write_at(0, &pattern(1, MIB as usize)).unwrap();
    tenants.ok("anna", "snap create anna-base@s; image clone anna-base@s anna-vm");

    tenants.open("anna", "anna-vm", OpenMode::ReadWrite).discard(0, MIB).unwrap();
    wait_until("the count", || tenants.usage("anna").used.bytes == MIB + 8 * BLOCK);
}

#[test]
fn files_and_objects_are_read_and_deleted_at_the_quota() {
    let tenants = Tenants::single();
    let _service = tenants.serve();
    tenants.ok("bob", "fs create bob");
    tenants.ok("anna", "fs create anna; s3 create anna --port none; s3 key create owner");
    let nodes = tenants.cluster.fleet.controls();
    let [anna, bob] = ["anna", "bob"].map(|name| User::of(nodes.clone(), name, tenants.key(name)));

    // S3's gateways write with the service's key.
    let mut config = files_gateway::ClientConfig::new(nodes, "test".to_owned());
    config.key = tenants.key("root");
    let image = tenants.admin("root").image("s3/anna").unwrap().id;
    let client = s3_gateway::BlockingClient::connect(&config, image).unwrap();
    let bucket = client.block_on(async |store| s3::bucket(&store, "one").await);
    let put =
        |key: &str, bytes: &[u8]| client.block_on(async |store| s3::put(&store, bucket, key, bytes).await);

    let data = pattern(1, 16 * MIB as usize);
    let piece = pattern(2, MIB as usize);
    let file = anna.put("large", &piece).unwrap();
    for index in 1..16 {
        anna.write(file, index * MIB, &piece).unwrap();
    }
    put("large", &data).unwrap();

    let mut files = 0;
    let mut wait_for = |has_room: bool| {
        wait_until("the leaders to follow the quota", || {
            files += 1;
            anna.put(&files.to_string(), b"").is_ok() == has_room && put("empty", b"").is_ok() == has_room
        });
    };

    tenants.ok("root", "key edit anna --quota 31M");
    wait_for(false);
    assert_eq!(anna.put("more", b"x").err(), Some(files_protocol::Error::NoSpace));
    assert_eq!(put("more", b"x").err(), Some(s3_protocol::Error::NoSpace));
    tenants.refuses("anna", "s3 key create other", "key anna has reached its quota of space");
    for (from, to) in [("large", "a longer name"), ("a longer name", "large")] {
        let rename =
            Op::Rename { name: from.into(), to: anna.root, to_name: to.into(), mode: RenameMode::NoReplace };
        anna.call(anna.root, rename).unwrap();
    }
    bob.put("more", b"x").unwrap();
    assert!(anna.get("large").unwrap() == piece);

    for volume in ["fs/anna", "s3/anna"] {
        let backup = tenants.file(&volume.replace('/', "-"));
        let printed = tenants.ok("anna", &format!("image export {volume} {} --stream", backup.display()));
        assert!(!printed.contains("without a snapshot"), "{printed}");
    }

    let locker = Credentials { client: Some(ClientId(1)), ..Credentials::default() };
    let call =
        |at, op| anna.gateway.block_on(Duration::from_secs(60), anna.gateway.call(&locker, at, op)).unwrap();
    call(anna.root, Op::Join { verifier: 1, label: String::new() }).unwrap();
    let granted = (0..300).take_while(|index| {
        let lock = Lock { owner: vec![1], pid: 1, kind: LockKind::Read, first: 2 * index, last: 2 * index };
        call(file, Op::Lock { lock, reclaim: false }).is_ok()
    });
    assert_eq!(granted.count(), 256);

    anna.remove("large").unwrap();
    wait_for(true);

    tenants.ok("root", "key edit anna --quota 15M");
    wait_for(false);
    assert!(client.block_on(async |store| s3::get(&store, "one", "large").await).unwrap() == data);
    client.block_on(async |store| s3::delete(&store, bucket, "large").await).unwrap();
    wait_for(true);

    // Deleted data is freed before the quota is reached.
    tenants.ok("root", "key edit anna --quota 30M");
    wait_until("room", || tenants.usage("anna").used.bytes < 12 * MIB);
    put("large", &data).unwrap();
    wait_until("the count", || tenants.usage("anna").used.bytes > 16 * MIB);
    client.block_on(async |store| s3::delete(&store, bucket, "large").await).unwrap();
    wait_until("the space", || tenants.usage("anna").used.bytes < 12 * MIB);
}

#[test]
fn scheduled_snapshots_expire_at_the_quota_and_one_is_always_left() {
    let tenants = Tenants::single();
    tenants.ok("anna", "image create anna-vm --size 1T");
    let mut anna = Prober::new(&tenants, "anna", "anna-vm");
    anna.image.write_at(0, &pattern(1, 8 * MIB as usize)).unwrap();

    let mut root = tenants.admin("root");
    let id = root.image("anna-vm").unwrap().id;
    let mut layers = || {
        let snapshots = root.snapshots(id).unwrap().into_iter().filter(|snapshot| !snapshot.hidden);
        Vec::from_iter(snapshots.map(|snapshot| snapshot.lineage.layer))
    };

    tenants.ok("anna", "snap schedule anna-vm --every 1s --keep 3");
    wait_until("the schedule", || layers().len() >= 2);
    tenants.ok("root", "key edit anna --quota 4M");
    anna.wait_for(false);

    let mut last = Vec::new();
    wait_until("all but one to expire", || {
        last = layers();
        last.len() == 1
    });
    wait_until("the last to be replaced", || {
        let now = layers();
        assert_eq!(now.len(), 1);
        now != last
    });
}

#[test]
fn counts_bind_tenants_and_their_schedules() {
    let tenants = Tenants::single();
    tenants.ok(
        "root",
        "key edit anna --max-images 3 --max-snapshots 2 --max-volumes 1; pool set p --max-images 4",
    );
    tenants.ok("anna", "image create anna-1 --size 1M; snap create anna-1@a; fs create anna");
    tenants.refuses("anna", "s3 create anna --port none", "--max-volumes");
    tenants.ok("anna", "image clone anna-1@a anna-2; trash move anna-2");
    tenants.refuses("anna", "image clone anna-1@a anna-3", "key anna has reached its quota of images");
    tenants.refuses("anna", "--json image create anna-3 --size 1M --dry-run", r#""kind":"full""#);

    tenants.ok("bob", "image create bob-1 --size 1M");
    tenants.refuses("bob", "image create bob-2 --size 1M", "pool p has reached its quota of images");
    let reached = r#"drystone_quotas_reached{kind="key",resource="images"} 1"#;
    wait_until("the metric", || tenants.cluster.metrics(0).contains(reached));
    tenants.ok("root", "image create spare --size 1M");

    for name in ["anna", "bob"] {
        tenants.ok(name, &format!("snap schedule {name}-1 --every 1s --keep 100"));
    }
    wait_until("the schedules", || tenants.usage("bob").used.snapshots >= 3);
    assert_eq!(tenants.usage("anna").used.snapshots, 2);
    tenants.refuses("anna", "snap create anna-1@b", "--max-snapshots");
    tenants.ok(
        "anna",
        "image export anna-1 -; snap schedule anna-1 --off; snap rm anna-1@a; snap create anna-1@b",
    );
}

#[test]
fn quotas_are_read_as_people_type_them_and_a_tenant_sees_only_its_own() {
    let tenants = Tenants::single();
    assert!(tenants.command("root", "key edit anna --quota").arg("10 gb").output().unwrap().status.success());
    tenants.refuses("root", "key edit anna --quota 0", "`--quota none` removes");
    tenants.refuses("root", "pool set p --max-images 0", "`--max-images none` removes");
    tenants.refuses("root", "pool set p --quota 10 gb", "like 10gb");
    tenants.refuses("root", "pool set p --quota 1,5T", "comma");
    tenants.refuses("root", "pool set p --max-images 1.5", "whole number");
    tenants.refuses("root", "key create boss --role admin --quota 1T", "only the roles user and client");
    tenants.refuses("anna", "--json key edit anna --quota none", "denied");
    tenants.ok(
        "root",
        "key edit anna --quota 1M --dry-run; key edit anna --max-images 5; key replace-rights anna --image anna*",
    );

    let report: UsageReport = serde_json::from_str(&tenants.ok("anna", "usage --json")).unwrap();
    assert_eq!((report.keys.len(), report.pools.len()), (1, 0));
    assert_eq!((report.keys[0].quota.bytes, report.keys[0].quota.images), (Some(10 << 30), Some(5)));
    tenants.refuses("anna", "usage --key bob", "bob");
    assert_says(&tenants.ok("root", "usage --key anna"), "0B of 10GiB");
    assert_says(&tenants.ok("root", "log anna"), "changed the quotas of key anna");
    assert_says(&tenants.ok("root", "key create wide --all-images --quota 1T"), "share with wide: anna, bob");
}

#[test]
fn an_open_cluster_shows_the_usage_of_its_pools_with_and_without_a_quota() {
    let cluster = TestCluster::start(1);
    cluster.run("pool create p --copies 1 --pgs 4");
    cluster.import("vm", &pattern(1, MIB as usize));

    let is_counted = || {
        let report = admin_cluster::quotas::usage(&mut cluster.admin()).unwrap();
        report.complete && (report.pools[0].used.bytes, report.pools[0].used.images) == (MIB, 1)
    };
    wait_until("the count", is_counted);
    cluster.run("pool set p --quota 1G");
    wait_until("the node to publish", || !cluster.admin().range("/usage/").unwrap().is_empty());
    wait_until("the count", is_counted);
}

#[test]
fn quotas_hold_among_more_keys_than_one_record_of_usage_takes() {
    const OTHERS: usize = placement::access::FEW_KEYS_MAX + 100;
    let tenants = Tenants::start(3, "--copies 1");
    tenants.ok("bob", "image create bob-vm --size 1T");
    let mut bob = Prober::new(&tenants, "bob", "bob-vm");
    assert!((0..24).all(|_| bob.has_room()));

    let mut admin = tenants.admin("root");
    testbed_system::many_keys::add(&mut admin, 0..OTHERS);
    let file = tenants.file("zoe");
    tenants.ok("root", &format!("key create zoe --image zoe* --quota 1M --output {}", file.display()));
    tenants.ok("zoe", "image create zoe-vm --size 1T");

    // Each node leads a third of these blocks, and so needs the others' parts.
    let mut zoe = Prober::new(&tenants, "zoe", "zoe-vm");
    let mut written = 0;
    while written < 256 && zoe.has_room() {
        written += 1;
    }
    assert_eq!(written, 256);
    wait_until("the count of all keys", || {
        let UsageReport { complete, keys, .. } = tenants.report("root");
        let bytes = |name| keys.iter().find(|key| key.name == name).map(|key| key.used.bytes);
        complete && (keys.len(), bytes("bob"), bytes("zoe")) == (OTHERS + 3, Some(24 * BLOCK), Some(MIB))
    });
    zoe.wait_for(false);
    assert!(bob.has_room());
    assert_says(&tenants.ok("root", "explain full"), "key zoe has reached its quota");

    let published = admin.range(placement::quotas::USAGE).unwrap();
    assert!(published.iter().all(|item| !item.value.contains("bob")), "{published:?}");
}

#[test]
fn a_tenant_is_not_misled_about_what_it_cannot_see() {
    let tenants = Tenants::single();
    tenants.ok("anna", "image create anna-vm --size 1M; snap create anna-vm@s");
    tenants.ok("root", "image clone anna-vm@s bob-vm; snap rm anna-vm@s --yes");

    for listing in ["snap ls anna-vm", "image info anna-vm"] {
        let printed = tenants.ok("anna", listing);
        assert!(printed.contains("hidden") && !printed.contains("being removed"), "{printed}");
    }
    assert_says(&tenants.ok("bob", "image ls"), "a snapshot that this key may not read");
    assert_says(&tenants.ok("root", "image ls"), "anna-vm@s (hidden)");
}
