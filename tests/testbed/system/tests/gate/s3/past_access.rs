//! Access is not a part of a store's past: what was revoked stays revoked.

use fastrand::Rng;
use s3_protocol::{AccessKey, Op};
use std::collections::BTreeMap;
use testbed_system::chance::is_night;
use testbed_system::hosts::assert_says;
use testbed_system::s3::http_client::{S3, start};
use testbed_system::s3::rig::S3Rig;
use testbed_system::sending::{script, snapshots};
use testbed_system::wait_until;

const MAIN: &str = "main";
/// Each clone, copy and import takes this name from the one before it.
const SIDE: &str = "side";
/// So few that the ID of a removed key is used again, with another secret.
const KEY_IDS: u8 = 3;
const NIGHTLY_SEEDS: u64 = 20;

#[derive(Clone, Copy, Debug)]
enum Step {
    AddKey,
    RemoveKey,
    ToggleGrant,
    ToggleAcl,
    ReplaceBucket,
    Snapshot,
    RollBack,
    RestoreOver,
    Clone,
    Copy,
    Import,
}

const CHANGES: [Step; 5] =
    [Step::AddKey, Step::RemoveKey, Step::ToggleGrant, Step::ToggleAcl, Step::ReplaceBucket];
const RETURNS: [Step; 5] = [Step::RollBack, Step::RestoreOver, Step::Clone, Step::Copy, Step::Import];

/// Who gets into a store.
#[derive(Clone, Default, Debug)]
struct Model {
    /// The secret of each ID.
    keys: BTreeMap<String, String>,
    /// Tells the buckets apart that have had the name `box`.
    bucket: u32,
    /// A policy makes `box/k` public.
    has_grant: bool,
    /// An ACL makes `acls/k` public.
    has_acl: bool,
}

impl Model {
    /// What a snapshot gives if it comes back today.
    fn with_contents_of(&self, past: &Self) -> Self {
        Self {
            keys: self.keys.clone(),
            bucket: past.bucket,
            has_grant: self.has_grant && self.bucket == past.bucket,
            has_acl: self.has_acl && past.has_acl,
        }
    }
}

struct History {
    rig: S3Rig,
    rng: Rng,
    main: Model,
    side: Option<Model>,
    side_port: u16,
    /// Snapshot N of `main` is named sN.
    past: Vec<Model>,
    all_keys: Vec<AccessKey>,
    buckets_made: u32,
}

impl History {
    fn new(seed: u64) -> Self {
        let (rig, owner) = start(1);
        owner.put("/box/k").ok();
        script(&rig.cluster, "s3 bucket create acls --owner owner; s3 bucket set acls --acls on");
        owner.put("/acls/k").with("x-amz-acl", "public-read").ok();
        rig.cluster.run("s3 allow box --public");

        Self {
            rig,
            rng: Rng::with_seed(seed),
            main: Model { has_grant: true, has_acl: true, ..Model::default() },
            side: None,
            side_port: support_os::ports::free_ports(1).unwrap()[0].port(),
            past: Vec::new(),
            all_keys: Vec::new(),
            buckets_made: 0,
        }
    }

    fn run(&self, lines: &str) {
        script(&self.rig.cluster, lines);
    }

    fn client(&self, store: &str, key: Option<&AccessKey>) -> S3 {
        let mut client = S3::new(&self.rig, 0, key);
        if store == SIDE {
            client.address.set_port(self.side_port);
        }
        client
    }

    fn play(&mut self, step: Step) {
        let owner = self.client(MAIN, Some(&self.rig.key));
        let number = self.rng.usize(..self.past.len().max(1));
        let snapshot = format!("s3/main@s{number}");
        let here = self.rig.cluster.fleet.cluster_flag();

        match step {
            Step::AddKey => self.add_key(),
            Step::RemoveKey => {
                if let Some((id, _)) = self.main.keys.pop_first() {
                    self.run(&format!("s3 key rm {id} --store main"));
                }
            }
            Step::ToggleGrant => {
                self.main.has_grant ^= true;
                let verb = if self.main.has_grant { "allow" } else { "disallow" };
                self.run(&format!("s3 {verb} box --public --store main"));
            }
            Step::ToggleAcl => {
                self.main.has_acl ^= true;
                let acl = if self.main.has_acl { "public-read" } else { "private" };
                owner.put("/acls/k?acl").with("x-amz-acl", acl).ok();
            }
            Step::ReplaceBucket => {
                self.run("s3 bucket rm box --with-objects --store main");
                owner.put("/box").ok();
                owner.put("/box/k").ok();
                self.buckets_made += 1;
                self.main = Model { bucket: self.buckets_made, has_grant: false, ..self.main.clone() };
            }
            Step::Snapshot => {
                let new = format!("s3/main@s{}", self.past.len());
                self.run(&format!("snap create {new}; image send {new} --to {here} --as s3/vault"));
                self.past.push(self.main.clone());
            }
            Step::RollBack => self.go_back(number, &format!("snap rollback {snapshot}")),
            Step::RestoreOver => {
                self.go_back(
                    number,
                    &format!("image send s3/vault@s{number} --to {here} --as s3/main --restore"),
                );
            }
            Step::Clone => self.replace_side(number, &format!("image clone {snapshot} s3/side")),
            Step::Copy => self.replace_side(number, &format!("image copy {snapshot} s3/side")),
            Step::Import => {
                let file = self.rig.cluster.dir.path().join("stream");
                let file = file.display();
                let export = format!("image export {snapshot} {file} --stream --overwrite");
                self.replace_side(number, &format!("{export}; image import {file} s3/side; s3 start side"));
            }
        }
    }

    fn add_key(&mut self) {
        let id = format!("KEY{}", self.rng.u8(..KEY_IDS));
        if self.main.keys.remove(&id).is_some() {
            self.run(&format!("s3 key rm {id} --store main"));
        }

        let key = AccessKey { id, secret: format!("secret-{}", self.all_keys.len()), ..self.rig.key.clone() };
        self.rig.client().call::<()>(Op::AddAccessKey(key.clone())).unwrap();
        self.main.keys.insert(key.id.clone(), key.secret.clone());
        self.all_keys.push(key);
    }

    fn go_back(&mut self, number: usize, lines: &str) {
        self.run(&format!("s3 stop main; {lines}; s3 start main"));
        self.main = self.main.with_contents_of(&self.past[number]);
    }

    fn replace_side(&mut self, number: usize, lines: &str) {
        if self.side.is_some() {
            self.run("s3 rm side --force");
        }

        self.run(&format!("{lines}; s3 set side --port {}", self.side_port));
        self.side = Some(self.main.with_contents_of(&self.past[number]));
    }

    /// Who gets in, and who should.
    fn compare(&self, store: &str, model: &Model) -> [Vec<(String, bool)>; 2] {
        let owner = self.client(store, Some(&self.rig.key));
        #[allow(clippy::disallowed_methods, reason = "as a client would")]
        wait_until("the store's port", || std::net::TcpStream::connect(owner.address).is_ok());
        wait_until("the owner's access", || owner.get("/box/k").code() == "200");

        let gets = |key, path: &str| self.client(store, key).get(path).code() == "200";
        let mut rows = vec![
            ("grant".to_owned(), gets(None, "/box/k"), model.has_grant),
            ("ACL".to_owned(), gets(None, "/acls/k"), model.has_acl),
        ];
        for key in &self.all_keys {
            let is_valid = model.keys.get(&key.id) == Some(&key.secret);
            rows.push((key.secret.clone(), gets(Some(key), "/box/k"), is_valid));
        }

        let (seen, expected) =
            rows.into_iter().map(|(who, is_in, should)| ((who.clone(), is_in), (who, should))).unzip();
        [seen, expected]
    }
}

#[test]
fn in_random_histories_only_those_get_in_whom_the_model_admits() {
    for seed in 1..=if is_night() { NIGHTLY_SEEDS } else { 1 } {
        let mut history = History::new(seed);

        // Each way back comes after a snapshot and some changes, in random order.
        let mut returns = [RETURNS, RETURNS].concat();
        history.rng.shuffle(&mut returns);
        let mut steps = Vec::new();
        for way_back in returns {
            let mut changes = CHANGES;
            history.rng.shuffle(&mut changes);
            steps.extend([
                Step::AddKey,
                changes[0],
                Step::Snapshot,
                changes[1],
                changes[2],
                changes[3],
                way_back,
            ]);
        }

        for (at, step) in steps.iter().enumerate() {
            history.play(*step);
            for (store, model) in [(MAIN, Some(&history.main)), (SIDE, history.side.as_ref())] {
                let Some([seen, expected]) = model.map(|model| history.compare(store, model)) else {
                    continue;
                };
                assert_eq!(seen, expected, "seed {seed}, store {store}, after {:?}", &steps[..=at]);
            }
        }

        let left = snapshots(&history.rig.cluster, "s3/main");
        assert!(!left.iter().any(|name| name.starts_with("access-")), "{left:?}");
    }
}

#[test]
fn former_keys_return_only_if_todays_are_gone_and_the_plan_has_named_them() {
    let (rig, _) = start(1);
    let cluster = &rig.cluster;
    let leaked = rig.add_key("owner");
    script(cluster, &format!("snap create s3/main@monday; s3 key rm {}; s3 stop main", leaked.id));

    assert_says(&cluster.run("snap rollback s3/main@monday --dry-run"), "today's access keys");
    cluster.run("snap rollback s3/main@monday");
    assert!(!cluster.run("s3 start main --dry-run").contains(&leaked.id));

    let kept = snapshots(cluster, "s3/main").pop().unwrap();
    assert_says(&cluster.run(&format!("snap rm s3/main@{kept} --dry-run")), "revoked access keys");
    cluster.run(&format!("snap rm s3/main@{kept}"));
    assert_says(&cluster.run("s3 start main --dry-run"), &leaked.id);

    cluster.run("s3 start main");
    assert_says(&cluster.run("s3 key ls"), &leaked.id);
}

#[test]
fn a_stream_finds_its_original_after_moves_and_in_the_trash_and_names_its_keys_without_one() {
    let (rig, _) = start(1);
    let cluster = &rig.cluster;
    let leaked = rig.add_key("owner");
    let file = |number: usize| cluster.dir.path().join(number.to_string()).display().to_string();

    script(cluster, "pool create q --copies 1 --pgs 4; pool create r --copies 1 --pgs 4");
    for (number, pool) in ["q", "r"].into_iter().enumerate() {
        let snapshot = format!("s3/main@s{number}");
        script(
            cluster,
            &format!("snap create {snapshot}; image export {snapshot} {} --stream", file(number)),
        );
        script(cluster, &format!("s3 stop main; image move s3/main --pool {pool}; s3 start main"));
    }
    script(cluster, &format!("s3 key rm {}; snap rm s3/main@s0", leaked.id));

    let restores_without_the_key = |number| {
        script(cluster, &format!("image import {} s3/side --pool p; s3 start side", file(number)));
        let keys = cluster.run("s3 key ls --store side");
        assert!(keys.contains(&rig.key.id) && !keys.contains(&leaked.id), "{keys}");
        cluster.run("s3 rm side --force");
    };
    restores_without_the_key(0);
    restores_without_the_key(1);
    cluster.run("trash move s3/main --force");
    restores_without_the_key(0);

    script(cluster, &format!("trash purge --all; image import {} s3/side --pool p", file(0)));
    assert_says(&cluster.run("s3 start side --dry-run"), &leaked.id);
}

#[test]
fn a_clone_stays_off_the_shared_port_until_it_is_given_an_address() {
    let (rig, _) = start(1);
    let cluster = &rig.cluster;
    let port = support_os::ports::free_ports(1).unwrap()[0].port();
    script(
        cluster,
        &format!(
            "s3 endpoint set --port {port} --domain s3.example; snap create s3/main@s; s3 clone main@s old"
        ),
    );

    assert_says(&cluster.run("s3 info main"), "main.s3.example");
    assert!(!cluster.run("s3 info old").contains("old.s3.example"));
    assert_says(&script(cluster, "s3 set old --port auto; s3 info old"), "old.s3.example");
}

#[test]
fn a_file_system_that_is_restored_beside_its_original_gets_no_export_that_was_revoked() {
    let (rig, _) = start(1);
    let cluster = &rig.cluster;
    let file = cluster.dir.path().join("stream");
    let file = file.display();

    cluster.run("fs create home --export 127.0.0.7 --export 127.0.0.8");
    script(
        cluster,
        &format!(
            "snap create fs/home@s; image export fs/home@s {file} --stream; fs unexport home --to 127.0.0.8"
        ),
    );
    script(cluster, &format!("image import {file} fs/old; image apply-settings fs/old"));

    let exports = cluster.run("fs exports old");
    assert!(exports.contains("127.0.0.7") && !exports.contains("127.0.0.8"), "{exports}");
}
