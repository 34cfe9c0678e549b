//! What each kind of key may see and do, on a closed cluster.

use admin_cluster::cluster::{Cluster, Contact};
use admin_cluster::context::Unattended;
use admin_cluster::operation::{Definition, Operation, RequiredRole};
use admin_cluster::units::Expiry;
use admin_cluster::{Error, Failure, Kind};
use client::OpenMode;
use drystone::KeySource;
use meta::txn::edit::Edit;
use meta::txn::edit::claim::{ClaimedImage, IncomingSnapshot};
use meta::txn::join::Token;
use meta::txn::put;
use placement::access::{KeyRecord, KeySecret, key_of};
use placement::key;
use serde_json::Value;
use std::path::PathBuf;
use std::process::Output;
use support_os::process::parallel_map;
use testbed_system::{TestCluster, binary, pattern, said, wait_until};
use wire::access::{Key, KeyRole, Rights, Secret};
use wire::control::{Change, Write};

const BYTES: usize = 1 << 20;
const THREADS: usize = 16;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// A key, in its file.
struct Holder<'a> {
    cluster: &'a TestCluster,
    file: PathBuf,
}

impl<'a> Holder<'a> {
    /// The cluster's secret.
    fn root(cluster: &'a TestCluster) -> Self {
        Self { cluster, file: cluster.fleet.nodes[0].dir.join("secret") }
    }

    fn new(cluster: &'a TestCluster, name: &str, rights: Rights) -> Self {
        let secret = Secret::new(std::array::from_fn(|at| name.as_bytes().get(at).copied().unwrap_or(0)));
        let secrets = vec![KeySecret { verifier: secret.verifier(), created_ms: 0 }];
        let record = put(key_of(name), &KeyRecord { name: name.into(), rights, secrets }).unwrap();
        Self::root(cluster).connect().txn(Vec::new(), vec![record]).unwrap();
        let holder = Self { cluster, file: cluster.dir.path().join(format!("{name}.key")) };
        std::fs::write(&holder.file, Key::new(cluster.fleet.cluster, secret).reveal()).unwrap();
        wait_until("the key to hold", || holder.connect().id().is_ok());
        holder
    }

    fn connect(&self) -> Cluster {
        connect(self.cluster, KeySource::file(&self.file))
    }

    fn run(&self, args: &[&str]) -> Output {
        self.cluster.command(args).env("DRYSTONE_KEY_FILE", &self.file).output().unwrap()
    }

    /// Runs commands that are separated by semicolons; returns what the last one prints.
    fn ok(&self, lines: &str) -> Vec<u8> {
        let printed = lines.split("; ").map(|line| {
            let output = self.run(&words(line));
            assert!(output.status.success(), "{line}: {}", said(&output));
            output.stdout
        });
        printed.fold(Vec::new(), |_, last| last)
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_slice(&self.ok(&format!("--json {line}"))).unwrap()
    }

    fn fails(&self, line: &str, kind: &str) {
        let output = self.run(&words(&format!("--json {line}")));
        let told = said(&output);
        assert!(!output.status.success() && told.contains(&format!("\"{kind}\"")), "{line}: {told}");
    }

    fn snapshots(&self, image: &str) -> Vec<String> {
        let mut caller = self.connect();
        let all = caller.image(image).and_then(|image| caller.snapshots(image.id)).unwrap();
        all.into_iter().filter(|one| !one.hidden).map(|one| one.name).collect()
    }

    /// What makes `image send` use this key on the target.
    fn via(&self) -> String {
        let (programs, addresses) = (binary().with_file_name(""), self.cluster.fleet.cluster_flag());
        format!(
            "PATH={} DRYSTONE_CLUSTER={addresses} DRYSTONE_KEY_FILE={}",
            programs.display(),
            self.file.display()
        )
    }
}

fn connect(cluster: &TestCluster, key: KeySource) -> Cluster {
    Contact { cluster: Some(cluster.fleet.cluster_flag()), key, ..Contact::default() }.connect().unwrap()
}

fn user_of(pattern: &str) -> Rights {
    Rights { pools: vec!["p".into()], images: vec![pattern.into()], ..Rights::default() }
}

/// One node, with the pools `p` and `q`, and in `p` the images `vm` and `secret`, each with data and a snapshot `s`.
fn closed() -> TestCluster {
    let mut cluster = TestCluster::prepared(1);
    cluster.fleet.close(false).unwrap();
    cluster.fleet.start_all().unwrap();
    let (root, file) = (Holder::root(&cluster), cluster.dir.path().join("import"));
    root.ok("pool create p --copies 1 --pgs 4; pool create q --copies 1 --pgs 4; status --wait-clean 60");
    for (seed, name) in [(1, "vm"), (2, "secret")] {
        std::fs::write(&file, pattern(seed, BYTES)).unwrap();
        root.ok(&format!("image import {} {name} --pool p; snap create {name}@s", file.display()));
    }
    cluster
}

/// For each route, a request that works for the right key after those before it. Those about nodes and disks name a missing one.
const REQUESTS: &str = r#"
pool/create {"name": "r", "copies": 1}
pool/set {"pool": "p", "light_scrub": 24}
pool/split {"pool": "p", "pgs": 1}
pool/rm {"name": "q"}
image/create {"name": "vm-new", "pool": "p", "size": BYTES, "labels": {"a": "b"}}
image/rename {"name": "vm-old", "new_name": "vm-renamed"}
image/label {"name": "vm", "set": {"a": "b"}}
image/set {"name": "vm", "iops": 100000}
image/admit {"name": "vm", "host": "there", "minutes": 5}
image/rm {"name": "vm-gone"}
image/resize {"name": "vm-large", "size": BYTES, "shrink": true}
image/clone {"snapshot": "vm@s", "name": "vm-cloned"}
image/copy {"source": "vm", "name": "vm-copied"}
image/move {"name": "vm", "pool": "p"}
image/abort-move {"name": "vm"}
image/flatten {"name": "vm-clone", "wait": true}
image/cancel-flatten {"name": "vm-clone"}
image/import {"name": "vm-imported", "pool": "p", "raw": true}
image/abort-import {"name": "vm-cut"}
image/export {"name": "vm"}
image/send {"image": "vm", "to": "", "as": "vm-sent", "timeout": "60s"}
image/forget-sends {"image": "vm"}
image/apply-settings {"name": "vm"}
snap/create {"snapshots": ["vm@new"]}
snap/rm {"snapshots": ["vm@gone"]}
snap/purge {"image": "vm-spare"}
snap/rename {"snapshot": "vm@old", "new_name": "renamed"}
snap/protect {"snapshot": "vm@s"}
snap/unprotect {"snapshot": "vm@s"}
snap/rollback {"snapshot": "vm@s"}
snap/schedule {"image": "vm", "daily": 2}
trash/move {"name": "vm-spare"}
trash/restore {"entry": "vm-trashed"}
trash/rm {"entry": "vm-junk"}
trash/purge {"all": true}
fs/create {"name": "vm-made", "pool": "p", "max_files": 9}
fs/set {"name": "vm", "quota": 1}
fs/stop {"name": "vm"}
fs/start {"name": "vm"}
fs/export {"name": "vm", "to": ["10.0.0.0/8"]}
fs/unexport {"name": "vm", "all": true}
fs/address {"address": "192.0.2.1/24"}
s3/create {"name": "vm-made", "pool": "p"}
s3/set {"name": "vm", "port": "auto"}
s3/stop {"name": "vm"}
s3/start {"name": "vm"}
node/drain {"node": 9, "primaries_only": true}
node/undrain {"node": 9}
node/rm {"node": 9}
node/set {"nodes": [9]}
disk/set {"disks": ["none"], "class": "ssd"}
disk/drain {"disks": ["none"]}
disk/undrain {"disks": ["none"]}
node/drain-domain {"level": "rack", "label": "none"}
node/undrain-domain {"level": "rack", "label": "none"}
meta/voters-add {"nodes": [9], "wait": 1}
meta/voters-rm {"nodes": [9], "wait": 1}
meta/voters-replace {"old": 8, "new": 9, "wait": 1}
meta/voters-cancel {}
cluster/token {}
cluster/rename {"name": "east"}
s3/endpoint-set {"proxy": "https"}
cluster/admit {"host": "new", "control": "127.0.0.1:1", "token": "TOKEN"}
key/create {"name": "new", "pools": ["p"], "images": ["new*"]}
key/change {"name": "other"}
key/finish {"name": "other", "force": true}
key/set {"name": "other", "pools": ["p"], "images": ["*"]}
key/edit {"name": "other", "read_only": true}
key/rm {"name": "other"}
trash/move-tenant {"name": "other"}
backup/create {"name": "", "from": ""}
backup/set {"name": "none"}
backup/run {"name": "none"}
backup/rm {"name": "none"}
backup/restore {"job": "none", "to": ""}
backup/promote {"job": "none"}
backup/demote {"images": ["none"]}
backup/drill {"job": "none", "prefix": "drill-"}
cluster/secure {"wait": 30}
cluster/allow-keyless {}
cluster/finish-secure {"force": true}
cluster/encrypt {"encrypt": "on"}
cluster/new-secret {"wait": 30}
disk/add {"node": 1, "disk": "00000000000000000000000000000000", "path": "/nonexistent/disk"}
disk/retire {"disk": "none"}
pg/scrub {"pgs": ["9.0"]}
pg/repair {"pgs": ["9.0"]}
disk/accept {"disk": "none"}
pg/accept {"pg": "9.0"}
pg/resolve {}
meta/confirm {}
settings/set {"name": "full", "value": "96%"}
settings/unset {"name": "full"}
meta/put {"key": "/mine", "value": "1"}
meta/del {"key": "/mine"}
fs/repair {"name": "vm"}
fs/check {"name": "vm", "free": true}
s3/repair {"name": "vm"}
s3/check {"name": "vm", "free": true}
fs/quota-set {"name": "vm", "user": 7, "files": 9}
fs/break-locks {"name": "vm", "client": "0"}
s3/key-create {"store": "vm", "user": "u"}
s3/key-rm {"store": "vm", "key": "u"}
s3/bucket-create {"store": "vm", "name": "one", "owner": "u"}
s3/bucket-set {"store": "vm", "name": "one", "max_objects": 9}
s3/bucket-rm {"store": "vm", "name": "one", "with_objects": true}
s3/object-put {"store": "vm", "bucket": "one", "key": "a"}
s3/object-get {"store": "vm", "bucket": "one", "key": "a"}
s3/object-share {"store": "vm", "bucket": "one", "key": "a"}
s3/object-rm {"store": "vm", "bucket": "one", "key": "a"}
s3/object-restore {"store": "vm", "bucket": "one", "key": "a"}
s3/allow {"store": "vm", "path": "one", "public": true, "read_only": true}
s3/disallow {"store": "vm", "path": "one", "public": true}
s3/master-key-rotate {"store": "vm"}
"#;

/// Every operation with its fields, in the order of `REQUESTS`.
fn requests(cluster: &TestCluster) -> Vec<(&'static Definition, Value)> {
    let token = Token::new(cluster.fleet.cluster, true, Secret::new([9; 32]));
    let text = REQUESTS.replace("BYTES", &BYTES.to_string()).replace("TOKEN", &token.to_string());

    let mut untested = Vec::from_iter(admin_transfer::all_operations());
    let mut requests = Vec::new();
    for line in text.trim().lines() {
        let (route, fields) = line.split_once(' ').unwrap();
        let index = untested.iter().position(|operation| operation.route == route).expect(route);
        requests.push((untested.remove(index), fields.parse().unwrap()));
    }
    assert_eq!(untested.first().map(|operation| operation.route), None, "it lacks a request");
    requests
}

/// Runs a request. Those that move data get the fields that only the command line has.
fn perform(
    operation: &Definition,
    fields: Value,
    cluster: &TestCluster,
    via: &str,
    caller: &mut Cluster,
) -> Result<(), Error> {
    match operation.route {
        "image/import" => {
            let mut import: admin_transfer::operations::import::Import =
                serde_json::from_value(fields).unwrap();
            import.source = cluster.dir.path().join("import");
            import.run(caller, &Unattended).map(drop)
        }
        "image/export" => {
            let mut export: admin_transfer::operations::export::Export =
                serde_json::from_value(fields).unwrap();
            export.target = Some(cluster.dir.path().join("export"));
            export.force = true;
            export.run(caller, &Unattended).map(drop)
        }
        "image/send" => {
            let mut send: admin_transfer::operations::send::SendImage =
                serde_json::from_value(fields).unwrap();
            send.via = Some(via.to_owned());
            send.is_delegated = false;
            send.run(caller, &Unattended).map(drop)
        }
        route => {
            let request = (operation.parse)(fields).expect(route);
            request(caller, &Unattended).map(drop)
        }
    }
}

/// All that operations change, and that stays as it is without them.
fn records(cluster: &mut Cluster) -> Vec<wire::control::KeyValue> {
    let prefixes = words(
        "/image /pool /holds/ /layers/ /snapshot /flattening/ /settings /drain/ /join /keys/ /access /secret-change /mine /service",
    );
    prefixes.into_iter().flat_map(|prefix| cluster.range(prefix).unwrap()).collect()
}

#[test]
fn every_operation_takes_the_right_key() {
    let cluster = closed();
    let mut admin = Holder::root(&cluster).connect();
    for name in ["vm-old", "vm-gone", "vm-large", "vm-spare", "vm-trashed", "vm-junk"] {
        admin.create_image(name, "p", 2 * BYTES as u64).unwrap();
    }
    Holder::root(&cluster)
        .ok("snap create vm@gone; snap create vm@old; image clone vm@s vm-clone; fs create vm --pool p; s3 create vm --pool p");
    Holder::root(&cluster).ok("snap create vm-spare@s; trash move vm-junk");
    admin_operations::trash::Move {
        name: "vm-trashed".into(),
        expires: Expiry::Never,
        force: true,
        locks: Default::default(),
    }
    .run(&mut admin, &Unattended)
    .unwrap();
    let arrival = IncomingSnapshot { name: "s".into(), disk_bytes: 4096, ..IncomingSnapshot::default() };
    admin
        .edit::<ClaimedImage>(Edit::CreateClaimed {
            names_pool: None,
            pool: "p".into(),
            name: "vm-cut".into(),
            owner: 1,
            arrival,
            parent: None,
        })
        .unwrap();

    let rights = Rights { images: vec!["vm*".into(), "fs/vm*".into(), "s3/vm*".into()], ..user_of("") };
    let own = Holder::new(&cluster, "own", rights.clone());
    let reader = Holder::new(&cluster, "reader", Rights { read_only: true, ..rights });
    let other = Holder::new(&cluster, "other", user_of("db*"));
    let monitor = Holder::new(&cluster, "monitor", Rights::of(KeyRole::Monitor));
    let boss = Holder::new(&cluster, "boss", Rights::of(KeyRole::Admin));
    let removed = Holder::new(&cluster, "removed", Rights::of(KeyRole::Admin));
    admin.txn(Vec::new(), vec![Write::Delete { key: key_of("removed") }]).unwrap();
    wait_until("the key to be refused", || removed.connect().id().is_err());

    let requests = requests(&cluster);
    let run = |operation: &Definition, fields: &Value, caller: &mut Cluster| {
        perform(operation, fields.clone(), &cluster, &own.via(), caller)
    };
    let before = records(&mut admin);
    // A client tries for a moment before it gives up on its key, so these run side by side.
    parallel_map(&requests, THREADS, |(operation, fields)| {
        let mut keyless = connect(&cluster, KeySource::none());
        let mut revoked = removed.connect();
        let name = operation.route;
        let [mut monitor, mut reader, mut user] = [&monitor, &reader, &own].map(Holder::connect);
        let mut callers =
            vec![("no", &mut keyless), ("a removed", &mut revoked), ("a monitor's", &mut monitor)];
        callers.extend(
            (!matches!(name, "image/export" | "image/send" | "s3/object-get"))
                .then_some(("a read-only", &mut reader)),
        );
        callers.extend((operation.role == RequiredRole::Administrator).then_some(("a user's", &mut user)));
        for (whose, caller) in callers {
            let result = run(operation, fields, caller);
            assert_eq!(
                result.as_ref().map_err(Error::kind),
                Err(Kind::Denied),
                "{name:?} with {whose} key: {result:?}"
            );
        }
        match run(operation, fields, &mut other.connect()).map_err(|error| error.kind()) {
            // Its own part of the trash is empty.
            Ok(()) if name == "trash/purge" => {}
            Err(Kind::Denied | Kind::NotFound) => {}
            result => panic!("{name:?} with a key for other images: {result:?}"),
        }
    });
    assert_eq!(records(&mut admin), before);

    let run_with_right_key = |(operation, fields): &(&Definition, Value)| {
        let name = operation.route;
        match operation.role {
            RequiredRole::Administrator => assert_ne!(
                run(operation, fields, &mut boss.connect()).map_err(|error| error.kind()),
                Err(Kind::Denied),
                "{name:?}"
            ),
            _ => match run(operation, fields, &mut own.connect()) {
                // No service runs here: `s3::commands` has a user's key reach a leader.
                Err(Error::NoLeader { .. }) => {}
                result => result.unwrap_or_else(|error| panic!("{name:?}: {error}")),
            },
        }
    };
    // The last requests need a leader, and each waits some seconds for a service to start.
    let first_waiting = requests.iter().position(|(operation, _)| operation.route == "fs/quota-set").unwrap();
    requests[..first_waiting].iter().for_each(run_with_right_key);
    parallel_map(&requests[first_waiting..], THREADS, run_with_right_key);

    let names: Vec<String> = boss.connect().images().unwrap().into_iter().map(|image| image.name).collect();
    assert_eq!(
        names,
        words(
            "vm secret vm-renamed vm-large vm-trashed vm-clone fs/vm s3/vm vm-new vm-cloned vm-copied vm-imported vm-sent fs/vm-made s3/vm-made"
        )
    );
    for name in ["vm-clone", "vm-copied", "vm-sent"] {
        assert!(own.ok(&format!("image export {name} -")) == pattern(1, BYTES), "{name}");
    }
}

#[test]
fn a_user_moves_its_image_within_its_pools_and_repairs_its_backup() {
    let cluster = closed();
    Holder::root(&cluster).ok("image set vm --iops 5000");
    let own = Holder::new(&cluster, "own", user_of("vm*"));
    own.fails("image move vm --pool q", "not_found");

    let both = Holder::new(&cluster, "both", Rights { pools: Vec::new(), ..user_of("vm*") });

    // A key with patterns does not see the records of lost blocks.
    let send = || both.run(&["image", "send", "vm", "--as=vm-sent", "--via", &own.via()]).status.success();
    let places = || testbed_system::damage::places_of(&cluster.fleet.nodes[0], &pattern(1, BYTES));
    let before = places();
    assert!(send());
    for place in places().into_iter().filter(|place| !before.contains(place)) {
        place.overwrite(b"decayed");
    }
    own.fails("image export vm-sent /dev/null", "failed");
    let mut admin = Holder::root(&cluster).connect();
    wait_until("the record", || !admin.range(placement::trouble::LOST).unwrap().is_empty());
    assert!(send());
    assert!(own.ok("image export vm-sent -") == pattern(1, BYTES));

    assert_eq!(both.json("image move vm --pool q")["limits"]["iops"], 5000);
    assert!(both.ok("image export vm@s -") == pattern(1, BYTES));
}

#[test]
fn patterns_name_file_systems() {
    let cluster = closed();
    let root = Holder::root(&cluster);
    root.ok(
        "fs create home --pool p; fs create other --pool p; snap create fs/other@s; cluster service-address 192.0.2.1/24",
    );
    let with = |name: &str, flags: &str| {
        let holder = Holder { cluster: &cluster, file: cluster.dir.path().join(name) };
        root.ok(&format!("key create {name} --output {} {flags}", holder.file.display()));
        wait_until("the key to hold", || holder.connect().id().is_ok());
        holder
    };
    let names = |holder: &Holder| {
        Vec::from_iter(holder.json("fs ls").as_array().unwrap().iter().map(|fs| fs["name"].clone()))
    };
    let one = with("one", "--image fs/home");
    assert_eq!(names(&one), ["home"]);
    assert_eq!(one.json("fs export home --to 10.0.0.0/8")["mount"]["host"], "192.0.2.1");
    one.fails("fs stop other", "not_found");
    one.fails("fs rename home mine", "denied");
    one.fails("cluster service-address none", "denied");
    one.ok("fs unexport home --all; fs rm home");

    let all = with("all", "--image fs/*");
    all.ok("fs clone other@s home");
    assert_eq!(names(&all), ["home", "other"]);
    all.fails("image info vm", "not_found");
    let reader = with("reader", "--image vm --also-read fs/o*");
    assert_eq!(names(&reader), ["other"]);
    reader.fails("fs set other --quota 1G", "denied");
    // A pattern of disks fits no file system by chance.
    assert!(names(&with("disks", "--image f*")).is_empty());
}

#[test]
fn a_user_sees_only_its_part_and_sends_no_transaction() {
    let cluster = closed();
    let (own, monitor) = (
        Holder::new(&cluster, "own", user_of("vm*")),
        Holder::new(&cluster, "monitor", Rights::of(KeyRole::Monitor)),
    );
    let (mut user, foreign) =
        (own.connect(), format!("{:020}", Holder::root(&cluster).connect().image("secret").unwrap().id.0));
    let check = |name: &str| {
        let hidden = [foreign.as_str(), "secret", "/keys/", "/stats/", "/pool-names/q", "/pg/0000000002"];
        assert!(!hidden.iter().any(|part| name.contains(part)), "{name}");
    };
    let all = user.range("/").unwrap();
    assert!(all.iter().any(|item| item.key == key::image_name("vm")));
    all.iter().for_each(|item| check(&item.key));
    let mut is_first = true;
    let news = |_, changes: &[Change]| {
        if std::mem::take(&mut is_first) {
            Holder::root(&cluster).ok("image create secret2 --pool p --size 1M; image rm secret --yes; image create vm2 --pool p --size 1M");
        }
        let names: Vec<&str> =
            changes.iter().map(|change| wire::subscription::key_and_item(change).0).collect();
        names.iter().for_each(|name| check(name));
        Ok(!names.contains(&key::image_name("vm2").as_str()))
    };
    own.connect().watch("/", news).unwrap();

    let image = user.image("vm").unwrap();
    for mut caller in [own.connect(), monitor.connect()] {
        for write in
            [put(key::image(image.id), &image).unwrap(), Write::Delete { key: key::generation(image.id) }]
        {
            assert_eq!(caller.txn(Vec::new(), vec![write]).unwrap_err().kind(), Kind::Denied);
        }
    }
    user.open("vm2", OpenMode::Exclusive).unwrap();

    assert_eq!(own.json("image ls").as_array().unwrap().len(), 2);
    assert_eq!(own.json("image du")[0]["used_bytes"], BYTES);
    assert_eq!(own.json("image info vm")["space"]["used_bytes"], BYTES);
    let pools = own.json("pool ls");
    assert!(
        pools[0]["name"] == "p" && pools[0].get("used_bytes").is_none() && pools.get(1).is_none(),
        "{pools}"
    );
    own.ok("image ls; pool ls; snap ls; trash ls");
    own.fails("image info secret2", "not_found");
    for line in ["status", "tasks", "explain full", "node ls"] {
        own.fails(line, "denied");
        monitor.ok(line);
    }
    for holder in [&own, &monitor] {
        holder.fails("meta backup -", "denied");
    }
    assert_eq!(monitor.json("image ls").as_array().unwrap().len(), 3);
    assert_eq!(monitor.connect().range("/keys/").unwrap(), []);
}

#[test]
fn a_clone_does_not_open_its_parent() {
    let cluster = closed();
    Holder::root(&cluster).ok("image clone secret@s vm-child; snap create vm-child@s");
    let own = Holder::new(&cluster, "own", user_of("vm*"));
    own.fails("image clone secret@s vm2", "not_found");
    for line in ["image clone vm-child@s vm2", "image copy vm-child vm2", "image flatten vm-child"] {
        own.fails(line, "denied");
    }
    assert_eq!(own.connect().open("vm-child", OpenMode::ReadOnly).unwrap_err().kind(), Kind::Denied);
    assert!(!own.json("image info vm-child").to_string().contains("secret"));
    assert_eq!(own.json("image du").as_array().unwrap().len(), 2);

    let heir = Holder::new(&cluster, "heir", Rights { also_read: vec!["p/secret".into()], ..user_of("vm*") });
    heir.ok("image clone secret@s vm2; image copy secret vm3");
    heir.fails("snap rm secret@s --yes", "denied");
    assert!(heir.ok("image export vm2 -") == pattern(2, BYTES));
    heir.ok("image flatten vm2 --wait");
    assert!(own.ok("image export vm2 -") == pattern(2, BYTES));
}

#[test]
fn a_backup_key_exports_and_sends() {
    let cluster = closed();
    let backup = Holder::new(&cluster, "backup", Rights { read_only: true, ..user_of("vm*") });
    let copies = Holder::new(&cluster, "copies", user_of("copy*"));
    assert!(backup.ok("image export vm -") == pattern(1, BYTES));
    assert_eq!(backup.snapshots("vm"), ["s"]);
    let mut writer = Holder::new(&cluster, "own", user_of("vm*")).connect();
    let open = writer.open("vm", OpenMode::ReadWrite).unwrap();
    for seed in [3, 4] {
        let buf = reactor::IoBuf::copy_of(&pattern(seed, BYTES)).unwrap();
        writer.submit(open, client::Op::Write { offset: 0, buf }, 0).unwrap();
        writer.next_io().unwrap().result.unwrap();
        let output =
            backup.run(&["image", "send", "vm", "--as", "copy", "--keep", "1", "--via", &copies.via()]);
        assert!(output.status.success(), "{}", said(&output));
        assert!(copies.ok("image export copy -") == pattern(seed, BYTES));
    }
    assert_eq!((backup.snapshots("vm").len(), copies.snapshots("copy").len()), (2, 1));
    for line in ["snap rm vm@s --yes", "snap rename vm@s t", "snap create vm@t"] {
        backup.fails(line, "denied");
    }
    assert_eq!(backup.connect().open("vm", OpenMode::ReadWrite).unwrap_err().kind(), Kind::Denied);
}

/// A bad block may hold the data of another image.
#[test]
fn a_restricted_key_gets_no_block_that_the_node_has_not_verified() {
    let cluster = closed();
    let unverified =
        || admin_cluster::scrape::data_core_sum(&cluster.metrics(0), "drystone_client_verified_reads_total");

    let before = unverified();
    assert!(Holder::new(&cluster, "user", user_of("vm*")).ok("image export vm -") == pattern(1, BYTES));
    assert_eq!(unverified(), before);

    assert!(Holder::root(&cluster).ok("image export vm -") == pattern(1, BYTES));
    assert!(unverified() > before);
}
