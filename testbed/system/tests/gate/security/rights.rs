//! What each kind of key may see and do, on a closed cluster.

use admin::cluster::{Cluster, Contact};
use admin::context::Unattended;
use admin::data::stream::remote::Route;
use admin::operations::{self as op, Name, Request, RequiredRole};
use admin::units::{ByteSize, End};
use admin::{Error, Failure, Kind};
use admin_volumes::{access_keys, buckets, check, grants, locks, quota};
use client::OpenMode;
use drystone::KeySource;
use meta::txn::edit::Edit;
use meta::txn::edit::claim::{Arrival, Claimed};
use meta::txn::join::{Applicant, Identity, Token};
use meta::txn::{PoolSpec, put};
use placement::access::{KeyRecord, KeySecret, key_of};
use placement::key;
use serde_json::Value;
use std::path::PathBuf;
use std::process::Output;
use std::time::Duration;
use testbed_system::{TestCluster, binary, pattern, said, wait_until};
use wire::access::{Key, KeyRole, Rights, Secret};
use wire::control::{Change, Write};
use wire::{NodeId, PgId, PoolId};

const BYTES: usize = 1 << 20;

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

/// A request that works for the right key, after those before it. Those about nodes and disks name none that exists.
fn request(name: Name, cluster: &TestCluster, via: &str) -> Request {
    let (text, size, force) = (str::to_owned, ByteSize(BYTES as u64), false);
    let (node, pg) = (NodeId(9), PgId { pool: PoolId(9), index: 0 });
    let to =
        |name: &str| op::clone::Destination { name: name.into(), pool: None, size: None, labels: Vec::new() };
    let (store, level) = (Some(text("vm")), placement::layout::Level::Rack);
    match name {
        Name::CreatePool => op::pool::Create(PoolSpec::new("r", 1), Default::default()).into(),
        Name::ChangePool => {
            op::pool::Change { pool: text("p"), change: Default::default(), code: None }.into()
        }
        Name::SplitPool => op::split::Split::new("p", 1).into(),
        Name::RemovePool => op::pool::Remove { name: text("q") }.into(),
        Name::CreateImage => op::image::Create {
            name: text("vm-new"),
            pool: text("p"),
            size,
            labels: vec![(text("a"), text("b"))],
        }
        .into(),
        Name::RenameImage => {
            op::image::Rename { name: text("vm-old"), new_name: text("vm-renamed"), force }.into()
        }
        Name::LabelImage => {
            op::image::Label { name: text("vm"), set: vec![(text("a"), text("b"))], remove: Vec::new() }
                .into()
        }
        Name::LimitImage => {
            op::image::Limit { name: text("vm"), iops: Some(100_000), bandwidth: None, burst: None }.into()
        }
        Name::AdmitHost => op::image::Admit { name: text("vm"), host: text("there"), minutes: 5 }.into(),
        Name::RemoveImage => op::image::Remove { name: text("vm-gone"), force }.into(),
        Name::ResizeImage => op::resize::Resize {
            name: text("vm-large"),
            size: op::resize::NewSize::Exactly(size),
            shrink: true,
            force,
        }
        .into(),
        Name::CloneImage => op::clone::Create { snapshot: text("vm@s"), to: to("vm-cloned") }.into(),
        Name::CopyImage => {
            op::clone::Duplicate { source: text("vm"), to: to("vm-copied"), wait: true }.into()
        }
        Name::MoveImage => op::relocate::MoveImage { name: text("vm"), pool: text("p") }.into(),
        Name::AbortMove => op::relocate::AbortMove { name: text("vm") }.into(),
        Name::ForgetSends => op::send::ForgetSends { image: text("vm") }.into(),
        Name::Flatten => op::clone::Flatten { name: text("vm-clone"), wait: true }.into(),
        Name::CancelFlatten => op::clone::CancelFlatten { name: text("vm-clone") }.into(),
        Name::Import => {
            let (source, name, pool) =
                (cluster.dir.path().join("import"), text("vm-imported"), Some(text("p")));
            op::import::Import {
                source,
                name,
                pool,
                stream: false,
                size: None,
                expect: None,
                raw: true,
                again: false,
                depth: 4,
            }
            .into()
        }
        Name::AbortImport => op::import::Abort { name: text("vm-cut") }.into(),
        Name::Export => {
            let (name, target) = (text("vm"), Some(cluster.dir.path().join("export")));
            op::export::Export {
                name,
                target,
                stream: false,
                since: None,
                resume: None,
                skip_lost: false,
                force: true,
                depth: 4,
            }
            .into()
        }
        Name::SendImage => {
            let (spec, route, name) = (text("vm"), Route::Via(via.into()), Some(text("vm-sent")));
            let (keep, timeout) = (Default::default(), Duration::from_secs(60));
            op::send::SendImage {
                spec,
                route,
                name,
                pool: None,
                keep,
                timeout,
                verify: false,
                dry_run: false,
                depth: 4,
            }
            .into()
        }
        Name::CreateSnapshots => op::snapshot::Create { snapshots: vec![text("vm@new")] }.into(),
        Name::RemoveSnapshots => {
            op::snapshot::Remove { which: op::snapshot::Which::Named(vec![text("vm@gone")]), force }.into()
        }
        Name::RenameSnapshot => {
            op::snapshot::Rename { snapshot: text("vm@old"), new_name: text("renamed"), force }.into()
        }
        Name::ProtectSnapshot => op::snapshot::Protect { snapshot: text("vm@s"), protected: true }.into(),
        Name::RollBack => op::snapshot::RollBack { snapshot: text("vm@s"), force }.into(),
        Name::Schedule => {
            op::snapshot::Schedule { image: text("vm"), periods: [(86_400, 2)].into(), at: None, off: false }
                .into()
        }
        Name::MoveToTrash => op::trash::Move { name: text("vm-spare"), expires: End::Never, force }.into(),
        Name::RestoreFromTrash => op::trash::Restore { entry: text("vm-trashed"), name: None }.into(),
        Name::PurgeTrash => op::trash::Purge { all: true }.into(),
        Name::CreateFileSystem => {
            let (name, pool) = (text("vm-made"), Some(text("p")));
            op::files::Create { name, pool, quota_files: Some(9), ..Default::default() }.into()
        }
        Name::LimitFileSystem => {
            op::files::Limit { name: text("vm"), quota_bytes: Some(1), quota_files: None }.into()
        }
        Name::StopFileSystem => op::files::Stop { name: text("vm") }.into(),
        Name::StartFileSystem => op::files::Start { name: text("vm") }.into(),
        Name::AddExports => {
            let exports = vec![placement::files::Export::to("10.0.0.0/8".parse().unwrap())];
            op::files::AddExports { name: text("vm"), exports }.into()
        }
        Name::RemoveExports => op::files::RemoveExports { name: text("vm"), to: None }.into(),
        Name::SetServiceAddress => op::files::SetAddress { address: "192.0.2.1/24".parse().ok() }.into(),
        Name::CreateStore => {
            op::stores::Create { name: text("vm-made"), pool: Some(text("p")), ..Default::default() }.into()
        }
        Name::ChangeStore => {
            let mut settings = op::stores::Settings::default();
            settings.port = Some(meta::txn::files::Port::FirstFree);
            op::stores::Change { name: text("vm"), settings }.into()
        }
        Name::StopStore => op::stores::Stop { name: text("vm") }.into(),
        Name::StartStore => op::stores::Start { name: text("vm") }.into(),
        Name::SetInnerQuota => {
            quota::Set { name: text("vm"), whose: quota::Whose::User(text("7")), bytes: None, files: Some(9) }
                .into()
        }
        Name::BreakLocks => locks::Break { name: text("vm"), client: text("0") }.into(),
        Name::FreeSpace => check::Free::nothing(placement::files::Kind::Store, "vm").into(),
        Name::CreateAccessKey => access_keys::Create { store, user: text("u"), ..Default::default() }.into(),
        Name::RemoveAccessKey => access_keys::Remove { store, key: text("u") }.into(),
        Name::CreateBucket => {
            buckets::Create { store, name: text("one"), owner: text("u"), lock: false }.into()
        }
        Name::ChangeBucket => buckets::Change { store, name: text("one"), ..Default::default() }.into(),
        Name::RemoveBucket => buckets::Remove { store, name: text("one"), with_objects: true }.into(),
        Name::Allow => {
            grants::Allow { grant: grants::Grant::new(store, "one", None), read_only: true }.into()
        }
        Name::Disallow => grants::Disallow(grants::Grant::new(store, "one", None)).into(),
        Name::DrainNode => op::node::Drain { node, primaries_only: true, wait: None, downtime: None }.into(),
        Name::UndrainNode => op::node::Undrain { node }.into(),
        Name::SetNodes => op::layout::SetNodes { nodes: vec![text("9")], labels: Default::default() }.into(),
        Name::SetDisks => {
            let change = meta::txn::layout::DiskChange::Drain;
            op::layout::SetDisks { disks: vec![text("none")], node: None, change, wait: None }.into()
        }
        Name::DrainDomain => {
            op::layout::DrainDomain { level, label: text("none"), wait: None, downtime: None }.into()
        }
        Name::UndrainDomain => op::layout::UndrainDomain { level, label: text("none") }.into(),
        Name::RemoveNode => op::node::Remove { node, accept_data_loss: false }.into(),
        Name::ChangeVoters => op::voters::Change { add: vec![node], remove: Vec::new(), wait_s: 1 }.into(),
        Name::CancelVoters => op::voters::Cancel.into(),
        Name::IssueToken => op::join::IssueToken { ttl: None, uses: None }.into(),
        Name::AddDisk => op::disk::Add { node, disk: Default::default(), path: "none".into() }.into(),
        Name::RetireDisk => op::disk::Retire {
            disk: text("none"),
            node: None,
            force,
            accept_data_loss: false,
            for_replacement: false,
            replaced_by: None,
        }
        .into(),
        Name::Scrub => op::scrub::Scrub { which: op::scrub::Which::Named(vec![pg]), deep: false }.into(),
        Name::RepairPgs => op::scrub::Repair(op::scrub::Which::Named(vec![pg])).into(),
        Name::AcceptDisk => op::repair::AcceptDisk { disk: text("none"), node: None }.into(),
        Name::AcceptPg => op::repair::AcceptPg { pg, accept_data_loss: false }.into(),
        Name::ConfirmRestore => op::repair::ConfirmRestore { without_missing: false }.into(),
        Name::Set => op::settings::Set { name: text("full"), value: op::settings::Value::Percent(96) }.into(),
        Name::AdmitNode => {
            let identity = Identity { host: text("new"), control: ([127, 0, 0, 1], 1).into() };
            let token = Token::new(cluster.fleet.cluster, true, Secret::new([9; 32]));
            op::join::Admit(Applicant {
                identity,
                token,
                number: None,
                disk_owners: Vec::new(),
                labels: Default::default(),
            })
            .into()
        }
        Name::CreateClientKey => {
            op::key::Create { name: text("new"), rights: user_of("new*"), output: None }.into()
        }
        Name::ChangeClientKey => op::key::Change { name: text("other"), output: None }.into(),
        Name::FinishClientKey => op::key::Finish { name: text("other"), force: true }.into(),
        Name::SetClientKey => {
            op::key::Set { name: text("other"), rights: user_of("*"), keeps_role: true }.into()
        }
        Name::RemoveClientKey => op::key::Remove { name: text("other") }.into(),
        Name::Secure => op::secure::Secure { wait: Duration::from_secs(30) }.into(),
        Name::SetPolicy => op::secure::SetPolicy::Encrypt(true).into(),
        Name::ChangeSecret => {
            op::secure::ChangeSecret { without_missing: false, wait: Duration::from_secs(30) }.into()
        }
        Name::PutKey => op::raw::Put { key: text("/mine"), value: text("1"), if_revision: None }.into(),
        Name::DeleteKeys => op::raw::Delete { key: text("/mine"), prefix: false }.into(),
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
    for name in ["vm-old", "vm-gone", "vm-large", "vm-spare", "vm-trashed"] {
        admin.create_image(name, "p", 2 * BYTES as u64).unwrap();
    }
    Holder::root(&cluster)
        .ok("snap create vm@gone; snap create vm@old; image clone vm@s vm-clone; fs create vm --pool p; s3 create vm --pool p");
    op::trash::Move { name: "vm-trashed".into(), expires: End::Never, force: true }
        .run(&mut admin, &Unattended)
        .unwrap();
    let arrival = Arrival { name: "s".into(), disk_bytes: 4096, ..Arrival::default() };
    admin
        .edit::<Claimed>(Edit::CreateClaimed { pool: "p".into(), name: "vm-cut".into(), owner: 1, arrival })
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

    let run =
        |name, caller: &mut Cluster| request(name, &cluster, &own.via()).run(caller, &Unattended).map(drop);
    let before = records(&mut admin);
    // A new client tries for a moment before it gives up on its key.
    let (mut keyless, mut revoked) = (connect(&cluster, KeySource::none()), removed.connect());
    for &name in Name::ALL {
        let [mut monitor, mut reader, mut user] = [&monitor, &reader, &own].map(Holder::connect);
        let mut callers =
            vec![("no", &mut keyless), ("a removed", &mut revoked), ("a monitor's", &mut monitor)];
        callers.extend(
            (!matches!(name, Name::Export | Name::SendImage)).then_some(("a read-only", &mut reader)),
        );
        callers.extend((name.need() == RequiredRole::Administrator).then_some(("a user's", &mut user)));
        for (whose, caller) in callers {
            let result = run(name, caller);
            assert_eq!(
                result.as_ref().map_err(Error::kind),
                Err(Kind::Denied),
                "{name:?} with {whose} key: {result:?}"
            );
        }
        match run(name, &mut other.connect()).map_err(|error| error.kind()) {
            // Its own part of the trash is empty.
            Ok(()) if name == Name::PurgeTrash => {}
            Err(Kind::Denied | Kind::NotFound) => {}
            result => panic!("{name:?} with a key for other images: {result:?}"),
        }
        assert_eq!(records(&mut admin), before, "{name:?}");
    }
    for &name in Name::ALL {
        match name.need() {
            RequiredRole::Administrator => assert_ne!(
                run(name, &mut boss.connect()).map_err(|error| error.kind()),
                Err(Kind::Denied),
                "{name:?}"
            ),
            _ => match run(name, &mut own.connect()) {
                // No service runs here: `s3::commands` has a user's key reach a leader.
                Err(Error::NoLeader { .. }) => {}
                result => result.unwrap_or_else(|error| panic!("{name:?}: {error}")),
            },
        }
    }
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
    let disk = &cluster.fleet.nodes[0].disk;
    let file = std::fs::File::options().write(true).open(disk).unwrap();
    let places = || testbed_system::damage::places_of(disk, &pattern(1, BYTES));
    let before = places();
    assert!(send());
    for at in places().into_iter().filter(|at| !before.contains(at)) {
        std::os::unix::fs::FileExt::write_all_at(&file, b"decayed", at).unwrap();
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
        "fs create home --pool p; fs create other --pool p; fs snap create other@s; fs address 192.0.2.1/24",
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
    one.fails("fs address none", "denied");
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
