//! Random histories of two tenants on the real transactions. After each step, quota, usage, suspension, revocation and erasure have to agree
//! with a model in which each image has its owner written on it.

use super::*;
use crate::selection::owners_of;
use crate::txn::clones::NewClone;
use crate::txn::edit::claim::{ImportStep, IncomingSnapshot};
use crate::txn::edit::tests::{make, txn};
use crate::txn::edit::{Edit, Labels};
use crate::txn::files::FsChange;
use crate::txn::{access, moves, put, quotas};
use crate::usage::{Accounts, KeyScope, Usage};
use crate::view::View;
use placement::access::{ACCESS, KeySecret};
use placement::files::Kind;
use placement::layers::Stage;
use placement::quotas::{Account, NodeUsage, Quota, QuotaRecord, USAGE, UsageShard};
use placement::{ImageState, Limits};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use wire::access::{Policy, Right, Rights, Secret};
use wire::control::Change;
use wire::{BLOCK_BYTES, Layer, NodeId, PgId, PoolId};

const SEEDS: u64 = 12;
const STEPS: usize = 50;
const NOW: u64 = 1_800_000_000_000;
/// One name begins with the other.
const TENANTS: [&str; 2] = ["ann", "anna"];
/// The tenants' keys have only the first.
const POOLS: [&str; 2] = ["ssd", "hdd"];
const KINDS: [Option<Kind>; 3] = [None, Some(Kind::FileSystem), Some(Kind::Store)];
const DISK_BYTES: u64 = 1 << 20;
/// Reached after a few images.
const QUOTA_BYTES: u64 = 20 * BLOCK_BYTES as u64;
const IOPS: u64 = 100;
/// Who claims the images that are moved or received.
const CLAIM_OWNER: u64 = 7;

struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % bound
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())]
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Standing {
    Active,
    Suspended,
    Removed,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Place {
    Live,
    Trash,
    /// It was removed, and its snapshot has not been freed.
    Gone,
}

#[derive(Clone, Copy, Debug)]
struct ModelImage {
    owner: Option<&'static str>,
    kind: Option<Kind>,
    place: Place,
    blocks: u64,
    snapshot: Option<Layer>,
}

/// The metadata, what a node derives from it change by change, and the model.
struct World {
    random: Random,
    keys: Keys,
    view: View,
    accounts: Accounts,
    tenants: BTreeMap<&'static str, Standing>,
    images: BTreeMap<ImageId, ModelImage>,
    names_given: usize,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut world = Self {
            random: Random(seed),
            keys: Keys::default(),
            view: View::default(),
            accounts: Accounts::default(),
            tenants: BTreeMap::new(),
            images: BTreeMap::new(),
            names_given: 0,
        };

        let mut writes = vec![
            put(ACCESS.to_owned(), &Policy::default()).unwrap(),
            put(key::CLUSTER.to_owned(), &json!({"id": wire::ClusterId(1), "created_ms": NOW})).unwrap(),
        ];
        for (id, name) in (1..).zip(POOLS) {
            let pool = json!({"id": id, "name": name, "copies": 1, "min_copies": 1, "pg_count": 1});
            writes.push(put(key::pool(PoolId(id)), &pool).unwrap());
        }
        world.commit(&txn(writes));

        for tenant in TENANTS {
            world.create_tenant(tenant);
        }
        world
    }

    fn commit(&mut self, request: &MetaRequest) {
        let after = self.keys.after(request);
        for name in BTreeSet::from_iter(self.keys.items.keys().chain(after.items.keys())) {
            let old = self.keys.items.get(name);
            let new = after.items.get(name);
            if old != new {
                self.accounts.replace(name, old, new);
                self.view.apply(&new.cloned().map_or(Change::Delete { key: name.clone() }, Change::Put));
            }
        }
        self.keys = after;
    }

    /// What a command gets from a node.
    fn read(&self, prefixes: &[String]) -> Keys {
        Keys::selected(&self.keys, &self.view, prefixes)
    }

    fn edit(&mut self, edit: &Edit) -> Value {
        let planned = edit.plan(&self.read(&edit.reads()), NOW);
        let (result, request) = planned.unwrap_or_else(|error| panic!("{edit:?}: {error}"));
        self.commit(&request);
        result
    }

    fn create_tenant(&mut self, name: &'static str) {
        let rights = Rights { pools: vec![POOLS[0].to_owned()], images: patterns(name), ..Rights::default() };
        let secret = KeySecret { verifier: Secret::new([1; 32]).verifier(), created_ms: NOW };
        let (_, creation) = access::create_key(&self.keys, name, &rights, secret).unwrap();
        self.commit(&quotas::join(creation, create(&self.keys, name).unwrap()));

        let quota = Quota { bytes: Some(QUOTA_BYTES), ..Quota::default() };
        let record = QuotaRecord { quota, limits: Limits { iops: IOPS, ..Limits::default() } };
        self.commit(&quotas::set(&self.keys, &Account::Key(name.to_owned()), &record).unwrap());
        self.tenants.insert(name, Standing::Active);
    }

    fn change_standing(&mut self) {
        let name = self.random.pick(&TENANTS);
        let standing = match (self.tenants[name], self.random.below(2)) {
            (Standing::Removed, _) => return self.create_tenant(name),
            (_, 0) => Standing::Removed,
            (Standing::Active, _) => Standing::Suspended,
            (Standing::Suspended, _) => Standing::Active,
        };

        let request = if standing == Standing::Removed {
            access::remove_key(&self.keys, name).unwrap()
        } else {
            let rights = find_key(&self.keys, name).unwrap().rights;
            let rights = Rights { suspended: standing == Standing::Suspended, ..rights };
            access::set_rights(&self.keys, name, &rights).unwrap().1
        };
        self.commit(&request);
        self.tenants.insert(name, standing);
    }

    /// A new name, and whose it is. The names that are nobody's resemble the tenants'.
    fn new_name(&mut self, kind: Option<Kind>) -> (String, Option<&'static str>) {
        let (beginning, owner) = self.random.pick(&[
            ("ann.", Some("ann")),
            ("ann.anna.", Some("ann")),
            ("anna.", Some("anna")),
            ("anna.ann.", Some("anna")),
            ("anna-", None),
            ("x.anna.", None),
        ]);

        self.names_given += 1;
        (format!("{}{beginning}{}", kind.map_or("", Kind::prefix), self.names_given), owner)
    }

    fn add(
        &mut self,
        record: &Value,
        owner: Option<&'static str>,
        kind: Option<Kind>,
        snapshot: Option<Layer>,
    ) {
        let image: Image = serde_json::from_value(record.clone()).unwrap();
        let has_key = owner.is_some_and(|owner| self.tenants[owner] != Standing::Removed);
        assert_eq!(image.limits.iops == IOPS, has_key && kind.is_none(), "the limits of {}", image.name);

        let blocks = 1 + self.random.below(8) as u64;
        self.images.insert(image.id, ModelImage { owner, kind, place: Place::Live, blocks, snapshot });
    }

    fn create_image(&mut self) {
        let kind = self.random.pick(&KINDS);
        let (name, owner) = self.new_name(kind);
        let pool = self.random.pick(&POOLS).to_owned();
        let labels = Labels::new();

        let record = self.edit(&match kind {
            None => Edit::Create { pool, name, size_bytes: DISK_BYTES, labels },
            Some(Kind::FileSystem) => {
                Edit::CreateFileSystem { pool, names_pool: None, name, labels, bytes: None, files: None }
            }
            Some(Kind::Store) => {
                let changes =
                    Box::new([FsChange::Stopped(false), FsChange::Quota { bytes: None, files: None }]);
                Edit::CreateStore { pool, names_pool: None, name, labels, changes }
            }
        });
        self.add(&record, owner, kind, None);
    }

    fn receive(&mut self) {
        let (name, tenant) = self.new_name(None);
        let pool = self.random.pick(&POOLS).to_owned();
        let arrival =
            IncomingSnapshot { name: "s".into(), disk_bytes: DISK_BYTES, ..IncomingSnapshot::default() };

        let owner = CLAIM_OWNER;
        let mut claimed = self.edit(&Edit::CreateClaimed {
            pool,
            names_pool: None,
            name: name.clone(),
            owner,
            arrival: arrival.clone(),
            parent: None,
        });
        let image: ImageId = serde_json::from_value(claimed[0]["id"].clone()).unwrap();
        for step in [ImportStep::Complete(arrival), ImportStep::Release] {
            let stage: Stage = self.view.layers.options[&image].receiving.as_ref().unwrap().stage;
            claimed = self.edit(&Edit::Receive { image, name: name.clone(), owner, stage, step });
        }

        let snapshot = self.view.layers.snapshots_of(image).next().map(|snapshot| snapshot.lineage.layer);
        self.add(&claimed[0], tenant, None, snapshot);
    }

    fn clone_image(&mut self, image: ImageId, model: &mut ModelImage) {
        if model.snapshot.is_none() {
            self.edit(&Edit::Snapshots { group: vec![(image, "s".into())] });
            model.snapshot =
                self.view.layers.snapshots_of(image).next().map(|snapshot| snapshot.lineage.layer);
        }

        let (name, owner) = self.new_name(model.kind);
        let pool = self.random.pick(&POOLS).to_owned();
        let new = NewClone {
            image,
            layer: model.snapshot.unwrap(),
            name,
            pool,
            names_pool: None,
            size_bytes: None,
        };
        let record =
            self.edit(&Edit::Clone { new, labels: Labels::new(), flatten: false, remove_snapshot: false });
        self.add(&record, owner, model.kind, None);
    }

    /// The image counts twice until the switch. No stream runs here, so its snapshot is removed first.
    fn move_image(&mut self, image: ImageId, model: &mut ModelImage) {
        if let Some(layer) = model.snapshot {
            self.edit(&Edit::RemoveSnapshot { image, layer });
        }

        let source = self.view.image_records()[&image].clone();
        let pool = POOLS[usize::from(source.pool == PoolId(1))].to_owned();
        let record =
            self.edit(&Edit::BeginMove { image, pool, names_pool: None, name: moves::staging_name(&source) });
        let staging: ImageId = serde_json::from_value(record["id"].clone()).unwrap();
        self.images.insert(staging, ModelImage { snapshot: None, ..*model });
        self.check_usage_and_quota();

        let (is_last, request) =
            moves::finish(&self.read(&moves::reads_finish(image, staging)), image, staging).unwrap();
        assert!(is_last);
        self.commit(&request);
        model.place = Place::Gone;
    }

    fn change_image(&mut self) {
        let present = self.images.iter().filter(|(_, model)| model.place != Place::Gone);
        let present = Vec::from_iter(present.map(|(image, model)| (*image, *model)));
        if present.is_empty() {
            return;
        }

        let (image, mut model) = self.random.pick(&present);
        match (model.place, self.random.below(9)) {
            (_, 0) => {
                self.edit(&Edit::Remove { image, from_trash: false });
                model.place = Place::Gone;
            }
            (Place::Trash, _) => {
                let (name, owner) = self.new_name(model.kind);
                self.edit(&Edit::Restore { image, name });
                model = ModelImage { owner, place: Place::Live, ..model };
            }
            (_, 1 | 2) => {
                let (name, owner) = self.new_name(model.kind);
                self.edit(&Edit::Rename { image, name });
                model.owner = owner;
            }
            (_, 3 | 4) => self.clone_image(image, &mut model),
            (_, 5 | 6) => self.move_image(image, &mut model),
            _ => {
                self.edit(&Edit::Trash { image, since_ms: NOW, expires_ms: None });
                model.place = Place::Trash;
            }
        }

        // Without layers nothing is left of a removed image.
        if model.place == Place::Gone && self.view.layers.of(image).is_none() {
            self.images.remove(&image);
        } else {
            self.images.insert(image, model);
        }
    }

    /// Every image is offered to the transaction, as if all had been listed as the tenant's before a rename.
    fn erase(&mut self) {
        let tenant = self.random.pick(&TENANTS);
        for (image, mut model) in self.images.clone() {
            let planned = trash(&self.read(&reads_trash(tenant, image)), tenant, image, NOW, Some(NOW + 1));
            assert_eq!(planned.is_ok(), self.tenants[tenant] == Standing::Removed, "{planned:?}");
            let Ok((is_own, request)) = planned else { return };
            self.commit(&request);

            assert_eq!(
                is_own,
                model.owner == Some(tenant) && model.place != Place::Gone,
                "erasure of {image}"
            );
            if is_own {
                assert_eq!(
                    self.view.layers.options[&image].trashed.as_ref().unwrap().expires_ms,
                    Some(NOW + 1)
                );
                model.place = Place::Trash;
                self.images.insert(image, model);
            }
        }
    }

    fn owned(&self, tenant: &str, is_wanted: impl Fn(&ModelImage) -> bool) -> BTreeSet<ImageId> {
        let owned = self.images.iter().filter(|(_, model)| model.owner == Some(tenant) && is_wanted(model));
        owned.map(|(image, _)| *image).collect()
    }

    /// One node leads all data and publishes its part, and another adds that up.
    fn count_bytes(&mut self) {
        self.accounts.assign(&self.view);
        let blocks = self.images.iter().map(|(image, model)| (*image, model.blocks));
        self.accounts.count_pg(PgId { pool: PoolId(1), index: 0 }, Some(blocks.collect()));

        let mut own = self.accounts.own_part();
        let shards = self.accounts.take_shards(&mut own).into_iter().enumerate();
        let mut writes = Vec::from_iter(
            shards.map(|(index, shard)| put(UsageShard::key(NodeId(1), index), &shard).unwrap()),
        );
        writes.push(put(format!("{USAGE}{:010}", 1), &own).unwrap());
        self.commit(&txn(writes));
        self.accounts.sum_up(&self.view, NodeId(2), &NodeUsage::default(), 0);
    }

    fn check_usage_and_quota(&mut self) {
        self.count_bytes();
        let report = self.accounts.report(&self.view, KeyScope::All);
        let reached = self.accounts.bytes_left().filter(|(_, left)| *left == 0);
        let refused = self.accounts.images_of(&reached.map(|(account, _)| account.clone()).collect());

        let mut expected_refused = BTreeSet::new();
        for tenant in TENANTS {
            let all = self.owned(tenant, |_| true);
            let bytes: u64 = all.iter().map(|image| self.images[image].blocks * BLOCK_BYTES as u64).sum();
            let count = self.owned(tenant, |model| model.place != Place::Gone).len() as u64;
            let is_removed = self.tenants[tenant] == Standing::Removed;

            let row = report.keys.iter().find(|row| row.name == tenant);
            let expected = (!is_removed || !all.is_empty()).then_some((bytes, count, is_removed));
            assert_eq!(
                row.map(|row| (row.used.bytes, row.used.images, row.removed)),
                expected,
                "usage of {tenant}"
            );

            let is_at_quota = !is_removed && bytes >= QUOTA_BYTES;
            assert_eq!(self.admits_new_disk(tenant), !is_at_quota, "quota of {tenant}");
            expected_refused.extend(all.into_iter().filter(|_| is_at_quota));
        }
        assert_eq!(refused, expected_refused, "the images that get no more space");
    }

    /// Whether a hypervisor's key may create a disk for the tenant, in the pool that the tenant's key does not have.
    fn admits_new_disk(&self, tenant: &str) -> bool {
        let name = format!("{tenant}.new");
        let edit =
            Edit::Create { pool: POOLS[1].into(), name, size_bytes: DISK_BYTES, labels: Labels::new() };
        let (_, MetaRequest::Txn { writes, .. }) = edit.plan(&self.read(&edit.reads()), NOW).unwrap() else {
            panic!()
        };

        let demand = self.accounts.demand(&self.keys, &self.view, &writes);
        self.accounts.admit(&self.view, "hypervisor", Purpose::Growth, &demand, Usage::default()).is_ok()
    }

    fn check_suspension(&self) {
        for (image, model) in &self.images {
            let is_closed = model.owner.is_some_and(|owner| self.tenants[owner] != Standing::Active);
            let expected = if is_closed { Right::See } else { Right::Write };
            assert_eq!(self.view.right(&Rights::default(), *image), expected, "suspension of {image}");
        }
    }

    fn check_revocation(&self) {
        let volumes = self.read(&reads_volumes()).view().unwrap();
        for tenant in TENANTS.into_iter().filter(|tenant| self.tenants[tenant] != Standing::Removed) {
            let keys = self.read(&reads_key(tenant));
            let ownership = ownership(&keys, &find_key(&keys, tenant).unwrap()).unwrap();

            let revoked = BTreeSet::from_iter(volumes.images_owned_by(&ownership).map(|image| image.id));
            let expected = self.owned(tenant, |model| model.kind.is_some() && model.place != Place::Gone);
            assert_eq!(revoked, expected, "revocation of {tenant}");
        }
    }

    fn check_erasure(&self) {
        for tenant in TENANTS {
            let expected = self.owned(tenant, |model| model.place != Place::Gone);

            // In the place of a large selection, a caller reads the whole tables.
            for keys in [self.read(&reads_images(tenant)), Keys::of(&self.keys, &reads_images(tenant))] {
                let listed =
                    BTreeSet::from_iter(images_of(&keys, tenant).unwrap().iter().map(|image| image.id));
                assert_eq!(listed, expected, "erasure of {tenant}");
            }
        }

        for image in self.view.image_records().values() {
            assert_eq!(image.state() == ImageState::Trashed, self.images[&image.id].place == Place::Trash);
        }
    }
}

#[test]
#[expect(clippy::print_stdout, reason = "a failure shows its seed")]
fn quota_usage_suspension_revocation_and_erasure_agree_on_what_is_a_tenants() {
    for seed in 0..SEEDS {
        println!("seed {seed}");
        let mut world = World::new(seed);
        for _ in 0..STEPS {
            match world.random.below(16) {
                0..3 => world.create_image(),
                3 => world.receive(),
                4 | 5 => world.change_standing(),
                6 | 7 => world.erase(),
                _ => world.change_image(),
            }

            world.check_usage_and_quota();
            world.check_suspension();
            world.check_revocation();
            world.check_erasure();
        }
    }
}

#[test]
fn a_key_with_a_tenants_patterns_but_no_mark_owns_only_what_is_in_its_pools() {
    let mut world = World::new(0);
    world.commit(&unmark(&world.keys, "anna"));

    for (tenant, owns_other_pool) in [("ann", true), ("anna", false)] {
        let name = format!("{tenant}.vm");
        let keys = world.read(&[owners_of(&name)]);
        let record = access::records(&keys).find(|record| record.name == tenant).unwrap();

        assert!(owns(&keys, &record, POOLS[0], &name));
        assert_eq!(owns(&keys, &record, POOLS[1], &name), owns_other_pool);
        assert_eq!(world.view.access.owners.owners(POOLS[1], &name).count(), usize::from(owns_other_pool));
    }
}

#[test]
fn a_tenant_is_told_whether_the_name_or_the_pool_is_wrong() {
    let mut world = World::new(0);
    let rights = find_key(&world.keys, "anna").unwrap().rights;

    for (pool, name, words) in [
        ("ssd", "fs/home", r#"its names begin with "anna.", as in "anna.home""#),
        ("hdd", "fs/anna.home", "it has only pool ssd"),
    ] {
        let edit = Edit::CreateFileSystem {
            pool: pool.into(),
            names_pool: None,
            name: name.into(),
            labels: Labels::new(),
            bytes: None,
            files: None,
        };
        let refusal = make(&mut world.keys, &rights, edit).unwrap_err().to_string();
        assert!(refusal.ends_with(words), "{refusal}");
    }
}
