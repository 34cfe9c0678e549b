use super::check::{READERS_SNAPSHOTS_MAX, RightsChecker};
use super::*;
use crate::txn::{Keys, Source, files, image_of, put};
use crate::view::View;
use placement::key;
use serde_json::{Value, json};
use wire::access::{KeyRole, Rights};
use wire::control::{KeyValue, MetaRequest, Write};

const NOW: u64 = 1_800_000_000_000;
pub(crate) const VM: ImageId = ImageId(1);
pub(crate) const DB: ImageId = ImageId(2);
pub(crate) const BASE: ImageId = ImageId(3);
/// A clone of `BASE`.
pub(crate) const CHILD: ImageId = ImageId(4);
/// The layer of the snapshot that each of the first three images has.
const FIRST: Layer = Layer::BASE;

impl Source for Keys {
    fn item(&self, key: &str) -> Option<&KeyValue> {
        self.items.get(key)
    }

    fn below<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a KeyValue> {
        self.items.values().filter(move |item| item.key.starts_with(prefix))
    }
}

/// Has the images `vm*` of pool `ssd`.
pub(crate) fn user() -> Rights {
    Rights { pools: vec!["ssd".into()], images: vec!["vm*".into()], ..Rights::default() }
}

pub(crate) fn with_base() -> Rights {
    Rights { also_read: vec!["hdd/base".into()], ..user() }
}

pub(crate) fn read_only() -> Rights {
    Rights { read_only: true, ..user() }
}

fn create(pool: &str, name: &str) -> Edit {
    Edit::Create { pool: pool.into(), name: name.into(), size_bytes: 1 << 20, labels: Vec::new() }
}

fn clone(image: ImageId, layer: Layer, name: &str) -> Edit {
    let new =
        NewClone { image, layer, name: name.into(), pool: "ssd".into(), names_pool: None, size_bytes: None };
    Edit::Clone { new, labels: Vec::new(), flatten: false, remove_snapshot: false }
}

fn snapshot_for(image: ImageId, name: &str, purpose: SnapshotPurpose) -> Edit {
    Edit::SnapshotFor { image, name: name.into(), created_ms: NOW, purpose }
}

fn send() -> SnapshotPurpose {
    SnapshotPurpose::Send { target: "there".into(), undated: false, exempt: false }
}

pub(crate) fn txn(writes: Vec<Write>) -> MetaRequest {
    MetaRequest::Txn { compares: Vec::new(), writes }
}

pub(crate) fn cluster() -> Keys {
    let pool = |(id, name): (u32, &str)| {
        let pool = json!({"id": id, "name": name, "copies": 1, "min_copies": 1, "pg_count": 1, "failure_domain": "host"});
        put(key::pool(wire::PoolId(id)), &pool).unwrap()
    };
    let mut keys = Keys::default().after(&txn([(1, "ssd"), (2, "hdd")].map(pool).to_vec()));

    let group = [VM, DB, BASE].map(|image| (image, "s".to_owned())).to_vec();
    for edit in [
        create("ssd", "vm1"),
        create("ssd", "db"),
        create("hdd", "base"),
        Edit::Snapshots { group },
        clone(BASE, FIRST, "vm-child"),
    ] {
        keys = keys.after(&edit.plan(&keys, NOW).unwrap().1);
    }
    keys
}

fn ask(
    keys: &Keys,
    rights: &Rights,
    ask: &EditRequest,
) -> (Result<EditPlan, AdminError>, Option<MetaRequest>) {
    let EditResponse { txn, reply, .. } =
        answer(keys, &keys.view().unwrap(), rights, &json!(ask).to_string(), NOW);
    (serde_json::from_str(&reply).unwrap(), txn)
}

/// Plans and commits an edit, as a client does.
pub(crate) fn make(keys: &mut Keys, rights: &Rights, edit: Edit) -> Result<Value, AdminError> {
    let (planned, txn) = ask(keys, rights, &EditRequest::Plan(edit.clone()));
    assert!(txn.is_none());

    let (made, txn) = ask(keys, rights, &EditRequest::Commit(edit, planned?.seal));
    *keys = keys.after(&txn.unwrap());
    Ok(made?.result)
}

fn is_denied(rights: &Rights, edit: Edit) -> bool {
    matches!(make(&mut cluster(), rights, edit), Err(AdminError::Denied(_)))
}

fn changes_of(image: ImageId) -> Vec<Edit> {
    let layer = FIRST;
    let name = || "vm1".to_owned();
    vec![
        Edit::Nothing { image },
        Edit::Resize { image, name: name(), size_bytes: 4096, shrink: true, force: false },
        Edit::Rename { image, name: "vm2".into() },
        Edit::Label { image, set: vec![("a".into(), "b".into())], remove: Vec::new() },
        Edit::Schedule { image, periods: vec![(3600, 2)], at_s: None, off: false },
        Edit::Admit { image, successor: Successor { host: "h".into(), until_ms: 1, lasts_ms: None } },
        Edit::Trash { image, since_ms: NOW, expires_ms: None },
        Edit::Remove { image, from_trash: false },
        Edit::Snapshots { group: vec![(image, "t".into())] },
        snapshot_for(image, "monday", SnapshotPurpose::Temporary),
        Edit::RemoveSnapshot { image, layer },
        Edit::RenameSnapshot { image, layer, name: "t".into() },
        Edit::Protect { image, layer, protected: true },
        Edit::RollBack { image, layer, force: true },
        Edit::Prune { image, layer, source: "there".into() },
        Edit::Flatten { image, done_bytes: 0 },
        Edit::CancelFlatten { image },
        Edit::ForgetSends { image },
        Edit::MarkLosses { image },
        Edit::ReportLosses { image, verdict: None },
        Edit::BeginMove { image, pool: "ssd".into(), names_pool: None, name: "vm1-moving".into() },
        Edit::Claim { image, name: name(), owner: 7 },
        clone(image, layer, "vm2"),
    ]
}

#[test]
fn a_user_changes_its_own_images_and_finds_no_others() {
    for edit in changes_of(VM) {
        make(&mut cluster(), &user(), edit.clone()).unwrap_or_else(|error| panic!("{edit:?}: {error}"));
        assert!(is_denied(&read_only(), edit.clone()), "{edit:?}");
        assert!(is_denied(&Rights::of(KeyRole::Monitor), edit.clone()), "{edit:?}");
        assert!(is_denied(&Rights::of(KeyRole::Backup), edit.clone()), "{edit:?}");
    }

    for image in [DB, BASE, ImageId(99)] {
        for edit in changes_of(image) {
            let missing = AdminError::not_found("image", format!("number {image}"));
            assert_eq!(make(&mut cluster(), &user(), edit), Err(missing));
        }
    }

    let limit =
        Edit::Limit { image: VM, name: "vm1".into(), iops: Some(0), bytes_per_second: None, burst_s: None };
    assert!(is_denied(&user(), limit));
}

#[test]
fn a_client_makes_only_the_edits_that_use_involves() {
    let client = Rights { role: KeyRole::Client, ..user() };
    let further = [create("ssd", "vm2"), snapshot_for(VM, "send-1", send())];
    for edit in changes_of(VM).into_iter().chain(further) {
        let is_use = matches!(edit, Edit::Nothing { .. } | Edit::Admit { .. });
        assert_eq!(is_denied(&client, edit.clone()), !is_use, "{edit:?}");
    }
}

#[test]
fn no_image_gets_a_name_or_pool_outside_the_key() {
    // Whether the name is taken makes no difference.
    for edit in [
        create("ssd", "db"),
        create("ssd", "x"),
        create("hdd", "vm2"),
        Edit::Rename { image: VM, name: "db".into() },
    ] {
        assert!(is_denied(&with_base(), edit));
    }

    let mut keys = cluster();
    let exists = AdminError::Exists { kind: "image", name: "vm1".into() };
    assert_eq!(make(&mut keys, &user(), create("ssd", "vm1")), Err(exists));

    make(&mut keys, &user(), Edit::Trash { image: VM, since_ms: NOW, expires_ms: None }).unwrap();
    let restore = |name: &str| Edit::Restore { image: VM, name: name.into() };
    assert!(matches!(make(&mut keys, &user(), restore("x")), Err(AdminError::Denied(_))));
    make(&mut keys, &user(), restore("vm9")).unwrap();

    let rights = Rights { pools: vec!["ssd".into(), "gone".into()], ..user() };
    let refusal = make(&mut keys, &rights, create("gone", "vm2")).unwrap_err().to_string();
    assert!(refusal.contains("ssd") && !refusal.contains("hdd"), "{refusal}");
}

#[test]
fn cloning_and_flattening_need_all_ancestors() {
    let mut keys = cluster();
    make(&mut keys, &user(), Edit::Snapshots { group: vec![(CHILD, "s".into())] }).unwrap();
    for edit in [clone(CHILD, Layer(1), "vm2"), Edit::Flatten { image: CHILD, done_bytes: 0 }] {
        let refusal = make(&mut keys, &user(), edit.clone()).unwrap_err();
        assert!(matches!(&refusal, AdminError::Denied(why) if !why.contains("base")), "{refusal}");
        make(&mut keys, &with_base(), edit).unwrap();
    }

    make(&mut keys, &with_base(), clone(BASE, FIRST, "vm3")).unwrap();
    let Edit::Clone { new, labels, .. } = clone(BASE, FIRST, "vm4") else { unreachable!() };
    assert!(is_denied(&with_base(), Edit::Clone { new, labels, flatten: true, remove_snapshot: true }));
}

#[test]
fn a_reader_asks_for_a_flush_unless_the_leader_is_too_old() {
    for (flushed, asked) in [(None, None), (Some(0), Some(7))] {
        let mut keys = cluster();
        let key = leader_key(VM);
        let value = json!({"host": "h", "address": "127.0.0.1:1", "flushed": flushed}).to_string();
        keys.items
            .insert(key.clone(), KeyValue { key, value, mod_revision: wire::Revision(1), lease: Some(7) });

        assert_eq!(make(&mut keys, &read_only(), Edit::RequestFlush { image: VM }), Ok(json!(asked)));
        assert_eq!(keys.items.contains_key(&FlushRequester::Command.key(VM)), asked.is_some());
    }
}

#[test]
fn a_reader_takes_and_removes_only_what_export_and_send_need() {
    let mut keys = cluster();
    for (layer, name, purpose) in [(1, "export-1", SnapshotPurpose::Temporary), (2, "send-1", send())] {
        make(&mut keys, &read_only(), snapshot_for(VM, name, purpose)).unwrap();
        make(&mut keys, &read_only(), Edit::RemoveSnapshot { image: VM, layer: Layer(layer) }).unwrap();
    }

    let turn = |image, lease| Edit::TakeTurn { image, target: "there".into(), process: "p".into(), lease };
    for (lease, is_taken) in [(1, true), (2, false), (1, true)] {
        assert_eq!(make(&mut keys, &read_only(), turn(VM, lease)), Ok(json!(is_taken)));
    }
    assert!(is_denied(&with_base(), turn(BASE, 1)));
    let repair = Edit::TakeTurn { image: VM, target: "repair".into(), process: "p".into(), lease: 1 };
    assert!(is_denied(&read_only(), repair));
    assert!(is_denied(&with_base(), snapshot_for(BASE, "send-1", send())));

    let mut take =
        |n: &usize| make(&mut keys, &read_only(), snapshot_for(VM, &format!("send-{n}"), send())).is_ok();
    assert_eq!((0..100).take_while(&mut take).count(), READERS_SNAPSHOTS_MAX);
}

#[test]
fn a_transaction_that_writes_anything_else_is_refused() {
    let keys = cluster();
    let rights = user();
    let view: View = keys.view().unwrap();
    let moved = Image { name: "x".into(), ..image_of(&keys, VM).unwrap() };

    for write in [
        put(key::image(VM), &moved).unwrap(),
        put(key::image_name("db"), &VM).unwrap(),
        put(key::SETTINGS.into(), &0).unwrap(),
        put(key::hold(ImageId(99)), &0).unwrap(),
        Write::Delete { key: key::image_name("db") },
        Write::Delete { key: key::image(DB) },
        Write::Delete { key: key::NEXT_ID.into() },
        Write::DeletePrefix { prefix: key::HOLDS.into() },
    ] {
        assert!(
            RightsChecker::new(&keys, &view, &rights).check_writes(&mut txn(vec![write.clone()])).is_err(),
            "{write:?}"
        );
    }
}

#[test]
fn only_the_plan_that_the_client_has_seen_is_committed() {
    let mut keys = cluster();
    let edit = create("ssd", "vm2");
    let seal = ask(&keys, &user(), &EditRequest::Plan(edit.clone())).0.unwrap().seal;
    make(&mut keys, &user(), create("ssd", "vm3")).unwrap();

    let (planned, txn) = ask(&keys, &user(), &EditRequest::Commit(edit, seal));
    assert!(txn.is_none() && planned.unwrap().seal != seal);
}

#[test]
fn what_is_no_edit_is_refused() {
    let keys = cluster();
    let long = json!(EditRequest::Plan(Edit::Prune { image: VM, layer: FIRST, source: "x".repeat(9000) }))
        .to_string();
    for text in ["", "{}", r#"{"plan":{"nothing":{"image":1,"more":1}}}"#, &"[".repeat(200_000), &long] {
        let EditResponse { txn, reply, .. } = answer(&keys, &keys.view().unwrap(), &user(), text, NOW);
        let reply: Result<Value, AdminError> = serde_json::from_str(&reply).unwrap();
        assert!(txn.is_none() && matches!(reply, Err(AdminError::Unreadable(_))), "{reply:?}");
    }
}

#[test]
fn of_two_stores_that_ask_for_one_port_at_once_only_one_gets_it() {
    let port = |port| FsChange::Store { port: Some(port), domains: None, keep_deleted_s: None };
    let mut keys = cluster();
    let [one, other] = ["s3/a", "s3/b"].map(|name| {
        let changes = Box::new([FsChange::Stopped(false), port(files::Port::None)]);
        let create = Edit::CreateStore {
            pool: "ssd".into(),
            names_pool: None,
            name: name.into(),
            labels: Vec::new(),
            changes,
        };
        let image: Image =
            serde_json::from_value(make(&mut keys, &Rights::default(), create).unwrap()).unwrap();
        Edit::FileSystem { image: image.id, change: port(files::Port::FirstFree) }
    });

    let [MetaRequest::Txn { writes, .. }, MetaRequest::Txn { compares, .. }] =
        [one, other].map(|edit| edit.plan(&keys, NOW).unwrap().1)
    else {
        panic!()
    };
    let is_relied_on = |write: &Write| matches!(write, Write::Put { key, .. } if compares.contains(&keys.unchanged(key.clone())));
    assert!(writes.iter().any(is_relied_on));
}

#[test]
fn a_long_note_fits_into_a_key_and_keeps_its_short_details() {
    let note = crate::note::Note::new(crate::note::NoteAction::Allowed)
        .with("prefix", "\n".repeat(1024))
        .with("user", "anna");
    let key = note.key(VM);
    assert!(key.len() <= 512 && key.contains("anna") && key.contains('…'), "{key}");
}

#[test]
fn a_tenant_neither_takes_nor_changes_the_snapshots_of_the_providers_backups() {
    let purpose =
        |target: &str, exempt| SnapshotPurpose::Send { target: target.into(), undated: false, exempt };
    for forged in [purpose("there", true), purpose("job:main", false)] {
        assert!(is_denied(&user(), snapshot_for(VM, "send-1", forged)));
    }

    let keys = cluster();
    let taken = snapshot_for(VM, "backup-1", purpose("job:main", true));
    let mut keys = keys.after(&taken.plan(&keys, NOW).unwrap().1);
    let layer = Layer(1);
    for edit in [
        Edit::RemoveSnapshot { image: VM, layer },
        Edit::RenameSnapshot { image: VM, layer, name: "mine".into() },
        Edit::Protect { image: VM, layer, protected: true },
    ] {
        let refusal = make(&mut keys, &user(), edit).unwrap_err().to_string();
        assert!(refusal.contains("belongs to a backup job"), "{refusal}");
    }
}

#[test]
fn dormant_settings_give_a_user_nothing_that_it_could_not_set() {
    let rights = Rights { images: vec!["s3/vm*".into(), "vm*".into()], ..user() };
    let mut keys = cluster();
    let new_store = |keys: &mut Keys, name: &str, port: u16| {
        let changes = Box::new([(); 2].map(|()| FsChange::Quota { bytes: None, files: None }));
        let create = Edit::CreateStore {
            pool: "ssd".into(),
            names_pool: None,
            name: name.into(),
            labels: Vec::new(),
            changes,
        };
        let image: ImageId =
            serde_json::from_value(make(keys, &rights, create).unwrap()["id"].take()).unwrap();

        let mut settings = Box::<ImageSettings>::default();
        settings.fs.port = Some(port);
        make(keys, &rights, Edit::StoreSettings { image, settings }).unwrap();
        make(keys, &rights, Edit::ApplySettings { image, name: name.into() })
    };
    assert_eq!(new_store(&mut keys, "s3/vm1", 9100), Ok(json!([])));
    assert_eq!(new_store(&mut keys, "s3/vm2", 9100), Ok(json!(["port 9100"])));
    assert!(matches!(new_store(&mut keys, "s3/vm3", 443), Err(AdminError::Denied(_))));

    let limit =
        Edit::Limit { image: VM, name: "vm1".into(), iops: Some(10), bytes_per_second: None, burst_s: None };
    keys = keys.after(&limit.plan(&keys, NOW).unwrap().1);
    let settings = Box::new(ImageSettings {
        limits: Limits { iops: 99, ..Limits::default() },
        ..ImageSettings::default()
    });
    make(&mut keys, &rights, Edit::StoreSettings { image: VM, settings }).unwrap();
    make(&mut keys, &rights, Edit::ApplySettings { image: VM, name: "vm1".into() }).unwrap();
    assert_eq!(image_of(&keys, VM).unwrap().limits.iops, 10);
}
