//! Which state is believed, on keys alone.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use super::text::tests::sample;
use super::*;
use crate::observe::mirror::Mirror;
use crate::view::View;
use consensus::{GROUP_KEY, Group};
use engine::msg::SliceInventory;
use placement::layers::{self, ImageOptions, Layers, Snapshot, key_of};
use placement::restored::{Doubt, Known, RESTORED, held_key};
use placement::{Image, ImageState, NextId, key};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use wire::control::{Change, KeyValue, MetaReply, MetaRequest, Write};
use wire::{Epoch, GroupId, ImageId, Layer, OBJECT_BYTES, PgId, SliceId};
use wire::{NodeId, PoolId, Revision};

const OBJECT: u64 = OBJECT_BYTES as u64;
const POOL: PoolId = PoolId(1);

/// A state of the first group with a pool, and with this number for the next image.
fn state(revision: u64, next: u64) -> Backup {
    Backup { revision: Revision(revision), ..sample() }
        .with(key::NEXT_ID, json!({"pool": 2, "image": next}))
        .with(key::pool(POOL), json!({"id": 1, "name": "p", "copies": 1, "min_copies": 1, "pg_count": 1}))
}

impl Backup {
    fn with(mut self, key: impl Into<String>, value: Value) -> Self {
        self.keys.insert(key.into(), value.to_string());
        self
    }

    /// Adds fields to a record.
    fn amend(self, key: String, mut more: Value) -> Self {
        let mut value: Value = self.get(&key).unwrap();
        value.as_object_mut().unwrap().append(more.as_object_mut().unwrap());
        self.with(key, value)
    }

    fn image(self, id: u64, name: &str, objects: u64) -> Self {
        let record =
            json!({"id": id, "name": name, "pool": 1, "size_bytes": objects * OBJECT, "created_ms": id});
        self.with(key::image(ImageId(id)), record).with(key::image_name(name), json!(id))
    }

    /// Snapshots with these layers and names, and the head above them.
    fn snapshots(mut self, id: u64, all: &[(u32, &str)]) -> Self {
        for (layer, name) in all {
            let record =
                json!({"image": id, "layer": layer, "name": name, "disk_bytes": OBJECT, "created_ms": 0});
            self = self.with(layers::snapshot_key(ImageId(id), Layer(*layer)), record);
        }
        let head = all.last().map_or(1, |(layer, _)| layer + 1);
        let record = json!({"image": id, "pool": 1, "head": {"layer": head}, "snapshots": all.len()});
        self.with(key_of(layers::LAYERS, ImageId(id)), record)
    }

    fn parent(self, id: u64, image: u64) -> Self {
        let parent = json!({"pool": 1, "image": image, "layer": 0, "size_bytes": OBJECT});
        self.amend(key_of(layers::LAYERS, ImageId(id)), json!({"parent": parent}))
    }

    fn clone_of(self, id: u64, name: &str, image: u64) -> Self {
        self.image(id, name, 1).snapshots(id, &[]).parent(id, image)
    }

    fn node(self, id: u64) -> Self {
        let disk = json!({"uuid": format!("{id:032x}"), "slices": [{"id": id, "core": 0, "size_bytes": 1}]});
        let record = json!({"id": id, "host": "h", "control": "127.0.0.1:9", "cores": [], "disks": [disk]});
        self.with(key::node(NodeId(id)), record)
    }

    fn images(&self) -> Vec<String> {
        let show = |image: Image| match image.damaged {
            Some(damage) => format!("{} {damage:?}", image.name),
            None => image.name,
        };
        let all = self.all::<Image>(key::IMAGES);
        assert!(all.iter().all(|image| self.get(&key::image_name(&image.name)) == Some(image.id)));
        assert!(
            all.iter().all(|image| image.damaged.is_none() || image.removing),
            "older clients would open it"
        );
        all.into_iter().map(show).collect()
    }

    fn snapshot_names(&self) -> Vec<String> {
        self.all::<Snapshot>(layers::SNAPSHOTS).into_iter().map(|snapshot| snapshot.name).collect()
    }

    fn items(&self) -> Vec<KeyValue> {
        let item = |(key, value): (&String, &String)| KeyValue {
            key: key.clone(),
            value: value.clone(),
            mod_revision: self.revision,
            lease: None,
        };
        self.keys.iter().map(item).collect()
    }

    fn view(&self) -> View {
        let mut view = View::default();
        self.items().into_iter().for_each(|item| _ = view.apply(&Change::Put(item)));
        view
    }

    fn apply(&mut self, request: MetaRequest) {
        let MetaRequest::Txn { writes, .. } = request else { panic!("{request:?}") };
        assert!(writes.len() <= consensus::bounds::TXN_OPS_MAX);
        self.revision.0 += 1;
        for write in writes {
            match write {
                Write::Put { key, value, .. } => drop(self.keys.insert(key, value)),
                Write::Delete { key } => drop(self.keys.remove(&key)),
                Write::DeletePrefix { prefix } => self.keys.retain(|key, _| !key.starts_with(&prefix)),
            }
        }
    }

    /// A node with this catalogue writes at most this many transactions; how many it did.
    fn hear(&mut self, catalogue: &Backup, limit: usize) -> usize {
        let catalogue = Catalogue::new(catalogue.clone());
        let mut backlog = Backlog::default();
        let step = |_: &usize| {
            // A key keeps its revision, since nobody else writes.
            let put = |item| Change::Put(KeyValue { mod_revision: Revision(1), ..item });
            let mut mirror = Mirror::default();
            mirror.apply(&Vec::from_iter(self.items().into_iter().map(put)));
            mirror.finish(self.revision);

            let request = catalogue.plan(&self.view(), &mirror, NodeId(2), &mut backlog);
            request.map(|request| self.apply(request)).is_some()
        };
        (0..limit).take_while(step).count()
    }

    /// Slice 1 says what it holds, and the leader draws its conclusions, until the placement groups begin.
    fn begin(&mut self, inventory: &SliceInventory, catalogue: Option<&Backup>) {
        let catalogue = catalogue.cloned().map(Catalogue::new);
        for _ in 0..5 {
            let said =
                held(NodeId(1), &self.view(), &self.restored().unwrap(), inventory, catalogue.as_ref());
            self.keys.insert(held_key(SliceId(1)), merge::record_json(&said));
            let items = self.items();
            let Some(request) = settle(&self.view(), |key| items.iter().find(|item| item.key == key)) else {
                break;
            };
            self.apply(request);
        }
        assert!(self.restored().unwrap().begin_above.is_some());
    }
}

fn after_restore(group: u128, file: Option<&Backup>, disks: Option<&Backup>) -> Backup {
    let outcome =
        restore(GroupId(group), file, disks, &BTreeSet::from([GroupId(9)]), "test".into(), 7).unwrap();
    let keys: BTreeMap<String, String> = outcome.keys.into_iter().collect();
    Backup { group: Group::parse(&keys[GROUP_KEY]), revision: outcome.revision, keys, ..sample() }
}

/// A slice with data of these images and layers, in this many objects each.
fn inventory(all: &[(u64, u32, u64)]) -> SliceInventory {
    let entry = |(image, layer, objects): &(u64, u32, u64)| {
        ((POOL, ImageId(*image).in_layer(Layer(*layer))), *objects)
    };
    let images: BTreeMap<_, _> = all.iter().map(entry).collect();
    SliceInventory {
        pgs: [(POOL, BTreeSet::from([0]))].into(),
        data: images.clone(),
        images,
        ..SliceInventory::default()
    }
}

#[test]
fn an_old_file_is_completed_by_the_disks_and_what_was_removed_since_is_damaged() {
    // Since the file 1 has grown, 2 was removed and its name given to 4, 3 was removed.
    let old = state(10, 4).image(1, "a", 2).image(2, "b", 1).image(3, "c", 1).snapshots(3, &[(0, "mon")]);
    let old = old.amend(layers::snapshot_key(ImageId(3), Layer(0)), json!({"protected": true})).node(7);
    let new = state(20, 5).image(1, "a", 4).image(4, "b", 1).with("/pg/0000000001/00000000", json!({}));
    let now = after_restore(5, Some(&old), Some(&new));
    assert_eq!(now.images(), ["a", "recovered-2 Erased", "c Erased", "b"]);
    assert_eq!(now.view().image_bytes(ImageId(1)), Some(4 * OBJECT));
    let mut keys = crate::txn::Keys::default();
    keys.add(MetaReply::Range { revision: now.revision, items: now.items(), more: false }).unwrap();
    assert!(crate::txn::images::remove(&keys, ImageId(3)).is_ok(), "nothing is left to protect");
    assert!(now.revision > new.revision && now.view().pgs().is_empty());
    assert!(now.view().nodes().is_empty(), "a node that was removed is not waited for");
    let restored = now.restored().unwrap();
    assert_eq!(restored.known_below, Known { pool: PoolId(2), image: ImageId(5) });
    let group = now.group.as_ref().unwrap();
    assert!(group.identity == GroupId(5) && group.owns(GroupId(9)) && group.owns(GroupId(0x1f)));
    let next: NextId = now.get(key::NEXT_ID).unwrap();
    assert!(next.image > ImageId(5) && next.pool == restored.new_pools);

    assert_eq!(after_restore(6, None, Some(&now)).images(), now.images(), "the damage survives a rebuild");
    assert_eq!(after_restore(6, Some(&old), Some(&now)).images(), now.images(), "and the same restore");
    assert_eq!(
        after_restore(5, Some(&new), Some(&old)).images(),
        ["a", "b"],
        "an older catalogue adds nothing"
    );
}

#[test]
fn clones_are_whole_with_their_parent_and_damaged_without() {
    let family = |revision| state(revision, 9).snapshots(1, &[(0, "s")]).clone_of(2, "c", 1);
    let old = family(10).image(1, "gold", 1).snapshots(1, &[(0, "s"), (1, "t")]);
    let now = after_restore(5, Some(&old), Some(&family(20)));
    assert_eq!(
        (now.images(), now.snapshot_names()),
        (vec!["gold Erased".into(), "c".into()], vec!["s".into()])
    );

    let now = after_restore(5, Some(&old), Some(&state(20, 9)));
    assert_eq!(now.images(), ["gold Erased", "c Erased"]);
    assert!(now.all::<Layers>(layers::LAYERS).iter().all(|record| record.parent.is_none()));

    let flattened = state(20, 9).image(2, "c", 1).snapshots(2, &[]);
    assert_eq!(after_restore(5, Some(&old), Some(&flattened)).images(), ["gold Erased", "c"]);

    // The parent's record was overwritten by hand. Its data is kept then, so a file brings everything back.
    let broken = family(20).image(1, "gold", 1).snapshots(2, &[(1, "u")]).parent(2, 1).clone_of(3, "d", 2);
    let parent = json!({"parent": {"pool": 1, "image": 2, "layer": 1, "size_bytes": OBJECT}});
    let broken = broken.amend(key_of(layers::LAYERS, ImageId(3)), parent);
    let rebuilt =
        after_restore(5, None, Some(&broken.with(layers::snapshot_key(ImageId(1), Layer(0)), json!(0))));
    assert_eq!(rebuilt.images(), ["gold", "c NoParent", "d NoParent"]);
    let now = after_restore(6, Some(&old), Some(&rebuilt));
    assert_eq!(now.images(), ["gold", "c", "d"]);
    assert!(now.all::<Image>(key::IMAGES).iter().all(|image| image.state() == ImageState::Ready));
}

#[test]
fn an_image_whose_record_was_deleted_by_hand_comes_back_whole() {
    let old = state(10, 2).image(1, "a", 1);
    let new = state(20, 2).with(key::image_name("renamed"), json!(1));
    assert_eq!(after_restore(5, Some(&old), Some(&new)).images(), ["renamed"]);
    assert!(
        !after_restore(5, None, Some(&new)).view().is_gone(ImageId(1)),
        "a rebuild does not have it erased"
    );
}

#[test]
fn the_trash_and_imports_are_as_the_newer_state_has_them() {
    let options = |id: u64| key_of(layers::OPTIONS, ImageId(id));
    let trashed =
        |id: u64| json!({"image": id, "trashed": {"name": format!("t{id}"), "since_ms": 1, "expires_ms": 2}});
    let mut old = state(10, 5)
        .image(3, "half", 1)
        .amend(key::image(ImageId(3)), json!({"removing": true, "importing": true}));
    for id in [1, 2] {
        old = old
            .image(id, &format!("trash/{id}"), 1)
            .amend(key::image(ImageId(id)), json!({"removing": true}));
        old = old.with(options(id), trashed(id));
    }
    let new =
        state(20, 5).image(1, "t1", 1).image(4, "copy", 1).snapshots(4, &[(0, "mon"), (2, "import/partial")]);
    let now = after_restore(5, Some(&old), Some(&new));
    assert_eq!(now.images(), ["t1", "t2 Erased", "copy"]);
    assert!(now.all::<ImageOptions>(layers::OPTIONS).iter().all(|options| options.trashed.is_none()));
    assert_eq!(now.all::<Layer>(layers::SNAPSHOT_NAMES), [Layer(0)], "half of a stream cannot be opened");
}

#[test]
fn another_image_with_the_same_number_gets_nothing_of_the_older_one() {
    let old = state(10, 2).image(1, "a", 1).snapshots(1, &[(0, "s")]);
    let new = state(20, 2).image(1, "b", 1).amend(key::image(ImageId(1)), json!({"created_ms": 99}));
    let now = after_restore(5, Some(&old), Some(&new));
    assert!(
        now.images() == ["b"] && now.snapshot_names().is_empty() && now.view().layers().all().count() == 0
    );
}

#[test]
fn images_that_found_no_room_on_the_disks_count_as_unknown_not_as_removed() {
    let full = Backup { left_out: 2, ..state(20, 9).image(1, "a", 1).snapshots(1, &[(0, "s")]) };
    let mut rebuilt = after_restore(5, None, Some(&full));
    assert_eq!(rebuilt.restored().unwrap().known_below.image, ImageId(2));
    let file = state(10, 9).image(1, "a", 1).snapshots(1, &[(0, "s")]).image(5, "e", 1).clone_of(6, "f", 1);
    assert_eq!(after_restore(6, Some(&file), Some(&rebuilt)).images(), ["a", "e", "f"]);

    rebuilt.begin(&inventory(&[(5, 0, 1), (5, 1, 1), (6, 1, 1)]), None);
    assert_eq!(rebuilt.images(), ["a", "recovered-5", "recovered-6 NoRecords"]);
    assert_eq!(rebuilt.restored().unwrap().doubts[&ImageId(5)], Doubt::UnknownLayers);
    let now = after_restore(6, Some(&file), Some(&rebuilt));
    assert_eq!(now.images(), ["a", "e", "f"]);
    assert_eq!(now.restored().unwrap().doubts[&ImageId(6)], Doubt::OlderRecords);
}

/// All keys but those that a restore adds.
fn records(state: &Backup) -> Vec<(&String, Value)> {
    let keys = state.keys.keys().filter(|key| !super::restore::is_below(&super::restore::NOT_TAKEN, key));
    keys.map(|key| (key, state.get(key).unwrap())).collect()
}

#[test]
fn the_result_is_the_same_on_whichever_host_it_begins() {
    let file = state(5, 3).image(1, "a", 1).image(2, "b", 1).with(key::SETTINGS, json!({"noout": true}));
    let stale =
        state(10, 4).image(1, "a", 4).image(2, "b", 1).image(3, "c", 1).snapshots(1, &[(0, "s")]).node(3);
    let middle = state(15, 9).image(1, "b", 4).image(5, "short-lived", 1).with("/drain/0000000001", json!(1));
    let newest = state(20, 9).image(1, "b", 2).snapshots(1, &[(3, "t")]).image(7, "a", 1).node(4);
    for file in [None, Some(&file)] {
        let expected = after_restore(5, file, Some(&newest));
        for others in [[&middle, &newest], [&newest, &middle]] {
            let mut now = after_restore(5, file, Some(&stale));
            others.into_iter().for_each(|catalogue| assert!(now.hear(catalogue, 9) <= 1));
            assert_eq!(records(&now), records(&expected));
            assert_eq!(now.restored().unwrap().known_below.image, ImageId(9));
        }
    }
}

#[test]
fn no_older_state_opens_a_cluster_or_brings_a_key_back() {
    let (both, closed) = (json!({"clients": "both", "encrypt": true}), json!({"clients": "keys"}));
    let file =
        state(5, 1).with("/access", closed).with("/keys/removed", json!(1)).with("/join-tokens/1", json!(1));
    let mut newest = state(20, 1).with("/access", both).with("/keys/new", json!(1));
    for key in ["/secret-change", "/secrets/next", "/secrets-kept/1"] {
        newest = newest.with(key, json!(1));
    }
    let mut late = after_restore(5, Some(&file), None);
    late.hear(&newest, 9);
    for now in [after_restore(5, Some(&file), Some(&newest)), late] {
        assert_eq!(now.get("/access"), Some(json!({"clients": "keys", "encrypt": true})));
        let others = ["/keys/", "/join-tokens/", "/secret"].map(|prefix| now.below(prefix).count());
        assert!(others == [1, 0, 0] && now.keys.contains_key("/keys/new"), "{others:?}");
    }
    assert!(after_restore(5, Some(&state(1, 1)), Some(&newest)).keys.contains_key("/access"));
}

#[test]
fn the_addresses_of_stores_come_from_the_newest_state() {
    let endpoint = json!({"port": 8000});
    let file = state(5, 1).with("/s3-endpoint", json!({"port": 7000}));
    let newest = state(20, 1).with("/s3-endpoint", endpoint.clone()).with("/s3-released-ports", json!([]));

    let mut late = after_restore(5, Some(&file), None);
    late.hear(&newest, 9);
    for now in [after_restore(5, Some(&file), Some(&newest)), late] {
        assert_eq!(now.get("/s3-endpoint"), Some(endpoint.clone()));
        assert!(now.keys.contains_key("/s3-released-ports"));
    }
}

#[test]
fn a_large_difference_is_written_in_parts_and_what_was_created_meanwhile_stays() {
    let many = |revision, name: &str| {
        (1..=700).fold(state(revision, 701), |state, id| state.image(id, &format!("{name}{id}"), 1))
    };
    let (middle, newest) = (many(15, "m"), many(20, "n"));
    let rebuilt = after_restore(5, None, Some(&many(10, "o")));
    let id = rebuilt.next().image.0;
    let mut now = rebuilt.image(id, "fresh", 1).with(key::NEXT_ID, json!({"pool": 70_000, "image": id + 1}));
    assert_eq!(now.hear(&newest, 1), 1);
    assert!(matches!(confirm(&now.view(), true), Err(ConfirmBlocker::Taking(_))));
    assert_eq!(now.hear(&middle, 9), 0);
    assert!((2..9).contains(&now.hear(&newest, 9)));
    assert_eq!(now.images(), [newest.images(), vec!["fresh".into()]].concat());
    assert_eq!((now.all::<ImageId>(key::IMAGE_NAMES).len(), now.next().image), (701, ImageId(id + 1)));
}

#[test]
fn a_transaction_that_found_no_leader_is_not_planned_again_while_it_can_commit() {
    let catalogue = Catalogue::new(state(20, 9).image(1, "b", 1));
    let plan = |now: &Backup, backlog: &mut Backlog| {
        let mut mirror = Mirror::default();
        mirror.apply(&Vec::from_iter(now.items().into_iter().map(Change::Put)));
        mirror.finish(now.revision);
        catalogue.plan(&now.view(), &mirror, NodeId(2), backlog).unwrap()
    };
    let mut backlog = Backlog::default();
    let now = after_restore(5, None, Some(&state(10, 2).image(1, "a", 1)));
    let first = plan(&now, &mut backlog);

    // A new plan shows, since it removes this image too.
    let mut now = now.image(3, "c", 1);
    assert_ne!(plan(&now, &mut Backlog::default()), first);
    assert_eq!(plan(&now, &mut backlog), first);

    now.revision.0 += 1;
    assert_eq!(plan(&now, &mut backlog), plan(&now, &mut Backlog::default()));
}

#[test]
fn restored_metadata_is_as_old_as_its_source_until_it_is_confirmed() {
    let (stale, newest) = (state(10, 2).image(1, "a", 1), state(5_000_000, 2).image(1, "b", 1));
    let mut first = after_restore(5, None, Some(&stale));
    first.begin(&inventory(&[]), None);
    assert_eq!(newest_of([first.clone(), newest.clone()]).as_ref(), Some(&newest));

    // The second rebuild takes the newest state, and names what was written after the first.
    let mut second = after_restore(6, None, Some(&first));
    assert_eq!((second.hear(&newest, 9), second.hear(&first, 9)), (1, 1));
    let written = Epoch(first.restored().unwrap().begin_above.unwrap().0 + 1);
    second.begin(&SliceInventory { epochs: [(ImageId(1), written)].into(), ..inventory(&[]) }, None);
    assert_eq!(second.images(), ["b"]);
    assert_eq!(second.restored().unwrap().doubts, [(ImageId(1), Doubt::Forked)].into());

    first.keys.remove(RESTORED);
    assert!(first.revision < newest.revision && first.age().is_newer_than(&newest.age()));
}

#[test]
fn only_data_written_since_the_record_makes_an_image_grow() {
    let size_with = |record: &Backup, inventory: &SliceInventory, catalogue: Option<&Backup>| {
        let mut now = after_restore(5, None, Some(record));
        now.begin(inventory, catalogue);
        now.view().image_bytes(ImageId(1)).unwrap() / OBJECT
    };
    let (small, data) = (state(20, 2).image(1, "a", 2), inventory(&[(1, 0, 8)]));
    assert_eq!(size_with(&small, &data, Some(&small)), 8);
    assert_eq!(
        size_with(&small, &SliceInventory { data: BTreeMap::new(), ..data.clone() }, None),
        2,
        "whiteouts"
    );
    assert_eq!(
        size_with(&small, &data, Some(&state(10, 2).image(1, "a", 8))),
        2,
        "its host missed the shrink"
    );
    let shrinking = small.clone().amend(key::image(ImageId(1)), json!({"shrinking_from": 8 * OBJECT}));
    assert_eq!(size_with(&shrinking, &data, None), 2, "the shrink was cut off");
    let head = json!({"head": {"layer": 2, "gaps": [[0, 2]]}});
    let rolled_back = small.clone().snapshots(1, &[(0, "s")]).amend(key_of(layers::LAYERS, ImageId(1)), head);
    assert_eq!(size_with(&rolled_back, &inventory(&[(1, 1, 8)]), None), 2, "a rollback has left it behind");
}

#[test]
fn going_on_without_a_host_names_the_placement_groups_that_only_it_may_hold() {
    let mut now = after_restore(5, None, Some(&state(10, 2).image(1, "a", 1).node(1).node(2)));
    now.keys.insert(held_key(SliceId(1)), json!({"node": 1, "epoch": 1, "pgs": {"1": ""}}).to_string());
    assert_eq!(confirm(&now.view(), false), Err(ConfirmBlocker::Unheard("2 (h)".into())));
    assert_eq!(PendingRestore::of(&now.view()).unwrap().unheld, [PgId { pool: POOL, index: 0 }]);
    let two_copies = now.clone().amend(key::pool(POOL), json!({"copies": 2}));
    assert!(PendingRestore::of(&two_copies.view()).unwrap().unheld.is_empty());
    now.apply(confirm(&now.view(), true).unwrap().unwrap());
    assert_eq!(now.restored().unwrap().without, [SliceId(2)].into());

    // It comes late. The placement group has no record, as it belongs on that very host.
    now.begin(&SliceInventory { pgs: [(POOL, BTreeSet::new())].into(), ..SliceInventory::default() }, None);
    let now = now.with(held_key(SliceId(2)), json!({"node": 2, "epoch": 0, "pgs": {}, "held_back": true}));
    assert_eq!(confirm(&now.view(), false), Err(ConfirmBlocker::Late("2 (h)".into())));
    assert!(confirm(&now.view(), true).is_ok_and(|step| step.is_some()));
}

#[test]
fn absent_copies_come_from_the_newest_state() {
    let pg = PgId { pool: POOL, index: 0 };
    let with_absentees = |revision, absentees| {
        let record = json!({"epoch": 5, "target": [], "acting": [], "in_sync": [1], "absentees": absentees});
        state(revision, 1).with(key::pg(pg), record)
    };
    let absent =
        |state: &Backup| Vec::from_iter(state.view().troubles().absences(pg).map(|(slice, _)| slice.0));

    let mut state = after_restore(5, Some(&with_absentees(10, json!([{"slice": 2}]))), None);
    assert_eq!(absent(&state), [2]);
    state.hear(&with_absentees(20, json!([{"slice": 3}])), 9);
    assert_eq!(absent(&state), [3]);
    state.hear(&with_absentees(30, json!([])), 9);
    assert!(absent(&state).is_empty());
}
