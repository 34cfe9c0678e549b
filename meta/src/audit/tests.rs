#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use super::*;
use crate::txn::change::{PoolChange, change_pool, change_settings};
use crate::txn::clones::{self, NewClone};
use crate::txn::join::{self, Applicant, Grant, HostIdentity, Token};
use crate::txn::snapshots::{self, NewSnapshot};
use crate::txn::votes::Roster;
use crate::txn::{self, AdminError, Keys, PoolSpec, disks, generations, images, import, nodes};
use placement::trouble::Job;
use placement::{DrainScope, Limits, Retired, ScrubDepth, key};
use serde_json::json;
use wire::control::{KeyValue, MetaRequest};
use wire::{DiskUuid, ImageId, Layer, PgId, PoolId};

const VM: ImageId = ImageId(1);

#[derive(Default)]
struct Store {
    items: BTreeMap<String, KeyValue>,
    revision: u64,
    now_ms: u64,
}

impl Source for Store {
    fn item(&self, key: &str) -> Option<&KeyValue> {
        self.items.get(key)
    }

    fn below<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a KeyValue> {
        self.items
            .range(prefix.to_owned()..)
            .map(|(_, item)| item)
            .take_while(move |item| item.key.starts_with(prefix))
    }
}

fn actor(key: &str) -> Actor {
    let program = Some(Program { host: "h".into(), pid: 7, program: "drystone".into() });
    Actor { key: key.into(), address: "127.0.0.1:5".parse().unwrap(), program, caller: None }
}

fn put(key: impl Into<String>, value: Value) -> Write {
    Write::Put { key: key.into(), value: value.to_string(), lease: None }
}

fn delete(key: impl Into<String>) -> Write {
    Write::Delete { key: key.into() }
}

fn writes_of(request: MetaRequest) -> Vec<Write> {
    let MetaRequest::Txn { writes, .. } = request else { panic!("{request:?}") };
    writes
}

fn parse(write: &Write) -> Entry {
    let Write::Put { key, value, lease: None } = write else { panic!("{write:?}") };
    assert!(key.starts_with(LOG) && value.len() <= ENTRY_BYTES_MAX, "{} bytes: {value}", value.len());
    serde_json::from_str(value).unwrap()
}

impl Store {
    /// Three nodes with a disk each, a pool `p`, and an image `vm` of 1 MiB.
    fn new() -> Self {
        let mut store = Self::default();
        for id in 1..=3_u8 {
            let uuid = DiskUuid(id.into());
            let slices = json!([{"id": id, "core": 0, "size_bytes": 1 << 30}]);
            let disks = json!([{"uuid": uuid, "path": "/dev/a", "slices": slices}]);
            let node = json!({"id": id, "host": format!("h{id}"), "control": format!("127.0.0.{id}:1"), "cores": [], "disks": disks});
            let disk = json!({"node": id, "process": 1, "slices": [{"slice": id, "generation": 1}]});
            store.apply([put(key::node(NodeId(id.into())), node), put(key::disk(uuid), disk)]);
        }

        let spec = PoolSpec { pg_count: Some(2), ..PoolSpec::new("p", 2) };
        store.logs("created pool p copies=2 pg_count=2 rails=2", |keys| Ok(txn::create_pool(keys, &spec)?.1));
        store.logs("created image vm size_bytes=1048576", |keys| {
            Ok(txn::create_image(keys, "p", "vm", 1 << 20, 0)?.1)
        });
        store
    }

    fn apply(&mut self, writes: impl IntoIterator<Item = Write>) {
        self.revision += 1;
        for write in writes {
            match write {
                Write::Put { key, value, lease } => {
                    self.items.insert(
                        key.clone(),
                        KeyValue { key, value, mod_revision: Revision(self.revision), lease },
                    );
                }
                Write::Delete { key } => drop(self.items.remove(&key)),
                Write::DeletePrefix { prefix } => self.items.retain(|key, _| !key.starts_with(&prefix)),
            }
        }
    }

    fn send(&mut self, actor: &Actor, writes: Vec<Write>) -> Option<Entry> {
        let added = entry(self, actor, &writes, self.now_ms, (Revision(self.revision), NodeId(1), 0));
        let parsed = added.as_ref().map(parse);
        self.apply(writes.into_iter().chain(added));
        parsed
    }

    /// Sends a transaction, and compares the events of its entry; none if `expected` is empty.
    #[track_caller]
    fn logs_raw(&mut self, expected: &str, writes: Vec<Write>) {
        assert!(!writes.is_empty());
        let short = |AuditEvent { action, kind, name, details, .. }: &AuditEvent| {
            let details: String = details.iter().map(|(name, value)| format!(" {name}={value}")).collect();
            format!("{action} {kind} {name}").trim().to_owned() + &details.replace('"', "")
        };

        let entry = self.send(&actor("k"), writes);
        assert_eq!(Vec::from_iter(entry.iter().flat_map(Entry::events).map(short)).join(", "), expected);
    }

    #[track_caller]
    fn logs(&mut self, expected: &str, plan: impl FnOnce(&Keys) -> Result<MetaRequest, AdminError>) {
        self.logs_raw(expected, writes_of(plan(&self.keys()).unwrap()));
    }

    fn keys(&self) -> Keys {
        Keys::of(self, &["/".into()])
    }

    fn snapshot(&mut self, name: &str) {
        self.logs(&format!("created snapshot vm@{name}"), |keys| {
            Ok(snapshots::create(keys, &[new(VM, name)], 0)?.1)
        });
    }

    fn entries(&self) -> Vec<Entry> {
        self.below(LOG).map(|item| serde_json::from_str(&item.value).unwrap()).collect()
    }
}

fn new(image: ImageId, name: &str) -> NewSnapshot {
    NewSnapshot { image, name: name.into(), period_s: None }
}

fn hold(host: &str, free: bool) -> Vec<Write> {
    let hold = json!({"number": 1, "free": free, "session": 1, "host": host, "pid": 1, "program": "qemu"});
    let key = key::holder_alive(VM);
    let alive = if free { delete(key) } else { Write::Put { key, value: "1".to_owned(), lease: Some(1) } };
    vec![put(key::hold(VM), hold), alive]
}

#[test]
fn an_entry_is_flat_json() {
    let store = Store::new();
    let expected = json!({
        "at_ms": 0, "key": "k", "address": "127.0.0.1:5", "host": "h", "pid": 7, "program": "drystone",
        "action": "created", "kind": "image", "name": "vm", "pool": "p", "details": {"size_bytes": 1 << 20},
    });
    assert_eq!(serde_json::from_str::<Value>(&store.below(LOG).last().unwrap().value).unwrap(), expected);

    let noted =
        parse(&note(&Actor { program: None, ..actor("k") }, "gave", "it", 3, (Revision(1), NodeId(1), 1)));
    assert_eq!(
        (noted.event, noted.program, noted.at_ms),
        (AuditEvent::new("gave", "cluster", "it"), None, 3)
    );
}

#[test]
fn the_life_of_an_image() {
    let mut store = Store::new();
    store.logs("resized image vm from_bytes=1048576 to_bytes=4096", |keys| {
        generations::raise(keys, VM, txn::resize_image(keys, "vm", 4096, true)?.1)
    });
    store.logs("", |keys| txn::finish_shrink(&keys.get(&key::image(VM))?.unwrap(), Revision(0)));
    store.logs("limited image vm burst_s=0 bytes_per_second=0 iops=9", |keys| {
        Ok(txn::limit_image(keys, "vm", Limits { iops: 9, ..Limits::default() })?.1)
    });

    store.logs("labelled image vm set=owner", |keys| {
        Ok(images::change_options(keys, VM, |options| {
            drop(options.labels.insert("owner".into(), "me".into()))
        })?
        .1)
    });
    store.logs("labelled image vm unset=owner, scheduled image vm keep=3600s=24", |keys| {
        let how = |options: &mut placement::layers::ImageOptions| {
            options.labels = [].into();
            options.schedule = [(3600, 24)].into();
        };
        Ok(images::change_options(keys, VM, how)?.1)
    });
    store.logs("unscheduled image vm", |keys| {
        Ok(images::change_options(keys, VM, |options| options.schedule.clear())?.1)
    });

    store.logs("renamed image vm to=db", |keys| images::rename(keys, VM, "db"));
    store.logs("trashed image db expires_ms=9", |keys| images::trash(keys, VM, 1, Some(9)));
    store.logs("restored image db to=vm", |keys| images::restore(keys, VM, "vm"));
    store.snapshot("s");
    store.logs("trashed image vm", |keys| images::trash(keys, VM, 1, None));

    let removal = writes_of(images::remove(&store.keys(), VM).unwrap());
    let own = parse(&entry_of_cluster(&store, &removal, 1, (Revision(1), NodeId(0), 1)).unwrap());
    assert_eq!((own.key.as_str(), own.address, own.event.action.as_str()), (THE_CLUSTER, None, "purged"));
    store.logs_raw("purged image vm snapshots=1", removal);
}

#[test]
fn snapshots_and_clones() {
    let mut store = Store::new();
    store.snapshot("a");
    store.snapshot("b");
    store.logs("rolled_back image vm to=a", |keys| {
        generations::roll_back(keys, VM, Layer(0), generations::LiveHolder::Refuse)
    });
    store.snapshot("c");
    store.logs_raw("", hold("h1", false));
    store.logs("rolled_back image vm in_use=true to=b", |keys| {
        generations::roll_back(keys, VM, Layer(1), generations::LiveHolder::Fence)
    });

    store.logs("protected snapshot vm@a", |keys| txn::edit::plan_protect(keys, VM, Layer(0), true));
    store.logs("unprotected snapshot vm@a", |keys| txn::edit::plan_protect(keys, VM, Layer(0), false));
    store.logs("renamed snapshot vm@a to=z", |keys| Ok(snapshots::rename(keys, VM, Layer(0), "z")?.1));

    let clone = NewClone {
        image: VM,
        layer: Layer(0),
        name: "c".into(),
        pool: "p".into(),
        names_pool: None,
        size_bytes: None,
    };
    let id = ImageId(2);
    store.logs("cloned image c from=vm@z size_bytes=1048576", |keys| Ok(clones::create(keys, &clone, 0)?.1));
    store.logs("began_flatten image c", |keys| Ok(clones::flatten(keys, id, 0)?.1));
    store.logs("cancelled_flatten image c", |keys| Ok(clones::cancel_flatten(keys, id).1));
    store.logs("began_flatten image c", |keys| Ok(clones::flatten(keys, id, 0)?.1));
    for done_bytes in [4096, 1 << 20] {
        store.logs("", |keys| Ok(clones::flatten(keys, id, done_bytes)?.1));
    }

    store.logs("created snapshot vm@g, created snapshot c@g", |keys| {
        Ok(snapshots::create(keys, &[new(VM, "g"), new(id, "g")], 0)?.1)
    });
    store.logs("removed snapshot vm@z", |keys| snapshots::remove(keys, VM, Layer(0)));
    store.logs("removed image c snapshots=1", |keys| images::remove(keys, id));
}

#[test]
fn routine_leaves_no_entry_and_a_take_over_does() {
    let mut store = Store::new();
    store.logs("", |keys| {
        Ok(snapshots::create_marked(keys, &new(VM, "t"), 0, |snapshot| snapshot.temporary = true)?.1)
    });
    store.logs("", |keys| snapshots::remove(keys, VM, Layer(0)));
    store.logs_raw("", vec![put(Job::Flatten.stall_key(VM), json!({})), delete(Job::Shrink.stall_key(VM))]);
    store.logs_raw(
        "",
        vec![Write::Put { key: "/mine".into(), value: "1".into(), lease: Some(1) }, delete("/sending/1/a")],
    );

    for (host, free) in [("h1", false), ("h1", false), ("h1", true), ("h2", false)] {
        store.logs_raw("", hold(host, free));
    }
    store.logs_raw("took_over image vm from_host=h2", hold("h3", false));

    store.logs_raw(
        "admitted image vm host=h1 until_ms=5",
        vec![put(key::successor(VM), json!({"host": "h1", "until_ms": 5}))],
    );
    let noted = |host, until_ms| {
        let progress = json!({"granted": {"host": "h1", "until_ms": 5}});
        vec![put(key::successor(VM), json!({"host": host, "until_ms": until_ms, "progress": progress}))]
    };
    store.logs_raw("", noted("h1", 5));
    store.logs_raw("", noted("h1", 1));
    store.logs_raw("admitted image vm host=h1 until_ms=6", noted("h1", 6));
    store.logs_raw("admitted image vm host=h2 until_ms=5", noted("h2", 5));
    let migration = [
        hold("h1", false),
        vec![delete(key::successor(VM)), put(format!("{}/was", key::hold(VM)), json!([]))],
    ];
    store.logs_raw("took_over image vm from_host=h3 migration=true", migration.concat());
    store.apply([delete(key::holder_alive(VM))]);
    store.logs_raw("", hold("h2", false));

    let (image, request) = import::begin_import(&store.keys(), "p", "in", 4096, 0).unwrap();
    store.logs_raw("began_import image in size_bytes=4096", writes_of(request));
    store.logs("", |keys| Ok(import::grow_import(keys, &image, 8192)?.1));
    store.logs("imported image in size_bytes=512", |keys| Ok(import::finish_import(keys, &image, 512)?.1));
}

#[test]
fn pools_nodes_disks_and_settings() {
    let mut store = Store::new();
    let change = PoolChange { copies: Some(1), deep_scrub_secs: Some(0), ..PoolChange::default() };
    store.logs("changed pool p copies=1 deep_scrub_s=0 min_copies=1", |keys| {
        Ok(change_pool(keys, "p", &change)?.1)
    });
    let change = PoolChange { name: Some("q".into()), ..PoolChange::default() };
    store.logs("renamed pool p to=q", |keys| Ok(change_pool(keys, "p", &change)?.1));
    store.logs("changed settings noout=true", |keys| {
        Ok(change_settings(keys, |settings| settings.noout = true)?.1)
    });

    store.logs("drained node 1 host=h1 scope=primaries", |keys| {
        nodes::drain_node(keys, NodeId(1), DrainScope::Primaries, 0)
    });
    store.logs("undrained node 1 host=h1", |keys| nodes::undrain_node(keys, NodeId(1)));
    store.logs("removed node 3 host=h3", |keys| nodes::remove_node(keys, NodeId(3)));

    let disk = DiskUuid(2);
    store.logs(&format!("accepted disk {disk} loss_accepted=true node=2 path=/dev/a"), |keys| {
        Ok(disks::accept_disk(keys, disk)?.1)
    });
    store.logs(&format!("retired disk {disk} node=2 path=/dev/a"), |keys| {
        Ok(disks::retire_disk(keys, disk, &Retired::default())?.1)
    });
    let added = put(key::new_disk(NodeId(1), disk), json!({"path": "/dev/b"}));
    store.logs_raw(&format!("added disk {disk} node=1 path=/dev/b"), vec![added]);

    let below = |prefix: &str| Write::DeletePrefix { prefix: prefix.into() };
    store.logs_raw("confirmed restore", vec![delete("/restored"), below("/held/"), below("/left-out/")]);
    store.logs("removed image vm", |keys| images::remove(keys, VM));
    store.logs("removed pool q", |keys| txn::remove_pool(keys, "q"));
}

#[test]
fn the_scrubs_of_one_command_are_one_entry() {
    let mut store = Store::new();
    let pgs = [0, 1].map(|index| PgId { pool: PoolId(1), index });
    store.apply(
        pgs.map(|pg| put(key::pg(pg), json!({"epoch": 1, "target": [], "acting": [], "in_sync": []}))),
    );
    store.logs("asked_scrub pool p depth=light", |keys| txn::want_scrub(keys, pgs[0], ScrubDepth::Light));
    store.logs("", |keys| txn::want_scrub(keys, pgs[1], ScrubDepth::Light));
    for _ in 0..2 {
        store.logs("asked_scrub pool p depth=deep", |keys| txn::want_scrub(keys, pgs[1], ScrubDepth::Deep));
        store.now_ms += SCRUBS_WITHIN_MS;
    }
}

#[test]
fn keys_and_tokens_leave_nothing_of_their_secrets() {
    let mut store = Store::new();
    let token = Token::Open { cluster: 0, number: 0xdead_beef };
    let grant = Grant { expires_ms: 9, lasts_ms: None, uses_left: Some(1), verifier: None };
    store.logs("created token", |keys| join::issue(keys, token, grant));

    let identity = HostIdentity { host: "h4".into(), control: "127.0.0.4:1".parse().unwrap() };
    let new =
        Applicant { identity, token, number: None, disk_owners: Vec::new(), labels: Default::default() };
    store.logs("joined node 4 address=127.0.0.4:1 host=h4", |keys| {
        Ok(join::admit(keys, &Roster::default(), &new, 0)?.1)
    });
    store.logs_raw("removed token", vec![delete(token.key())]);

    let by_hand = vec![
        Write::DeletePrefix { prefix: token.key() },
        delete(format!("/countdowns{}", token.key())),
        put(token.key(), json!("deadbeef")),
        put("/secrets/next", json!("deadbeef")),
    ];
    store.logs_raw(
        "deleted_below metadata /join-tokens/…, deleted metadata /countdowns/join-tokens/…, wrote metadata /join-tokens/…, \
         wrote metadata /secrets/next",
        by_hand,
    );

    let key = |role: &str, secrets: &[u8]| {
        let verifier = |id: &u8| format!("{}-{}-{1}", "0".repeat(16), format!("deadbeef{id:08}").repeat(4));
        let secrets =
            Vec::from_iter(secrets.iter().map(|id| json!({"verifier": verifier(id), "created_ms": 0})));
        vec![put("/keys/a", json!({"name": "a", "rights": {"role": role}, "secrets": secrets}))]
    };
    let user = "reads and changes all images in all pools";
    store.logs_raw(&format!("created key a rights={user}"), key("user", &[1]));
    store.logs_raw("changed key a", key("user", &[1, 2]));
    store.logs_raw("finished_change key a", key("user", &[2]));
    store.logs_raw(&format!("set_rights key a old_rights={user} rights=everything"), key("admin", &[2]));
    store.logs_raw(
        &format!("set_rights key a old_rights=everything rights={user}, changed key a"),
        key("user", &[3]),
    );
    store.logs_raw(
        &format!("removed key a old_rights={user}"),
        vec![delete("/keys/a"), delete("/key-uses/a")],
    );

    store.logs_raw("renamed cluster the cluster to=east", vec![put("/name", json!("east"))]);
    store.logs_raw("removed cluster the cluster's name", vec![delete("/name")]);

    let secure =
        vec![put("/access", json!({"clients": "both"})), put("/secret-change", json!({"step": "asked"}))];
    store.logs_raw("asked_secret access, changed access clients=both encrypt=false", secure);
    store.logs_raw("changed access clients=keys", vec![put("/access", json!({"clients": "keys"}))]);
    assert!(!store.below(LOG).any(|item| item.value.contains("deadbeef")));
}

#[test]
fn what_is_not_understood_is_recorded_by_its_keys() {
    let mut store = Store::new();
    store.logs_raw("wrote metadata /x, deleted metadata /y", vec![put("/x", json!(1)), delete("/y")]);

    let mut rename = writes_of(images::rename(&store.keys(), VM, "db").unwrap());
    rename.push(delete("/cluster"));
    store.logs_raw("renamed image vm to=db, deleted metadata /cluster", rename);

    let mut record: Value = store.keys().get(&key::image(VM)).unwrap().unwrap();
    record["pool"] = 9.into();
    for value in [record, json!("nonsense")] {
        store.logs_raw(&format!("wrote metadata {}", key::image(VM)), vec![put(key::image(VM), value)]);
    }
    store.logs_raw(
        "deleted_below metadata /images/",
        vec![Write::DeletePrefix { prefix: key::IMAGES.into() }],
    );
}

#[test]
fn no_text_makes_an_entry_longer_than_its_bound() {
    for unit in ["x", "\"", "🪨", "\u{1}"] {
        let long = unit.repeat(480 / unit.len());
        let mut store = Store::new();
        store.now_ms = u64::MAX;
        let program = Some(Program { host: long.clone(), pid: u32::MAX, program: long.clone() });
        let address = "[1111:2222:3333:4444:5555:6666:7777:8888%4294967295]:65535".parse().unwrap();
        let actor = Actor { key: long.clone(), address, program, caller: Some([0xffff_u16; 8].into()) };

        parse(&note(&actor, &long, &long, u64::MAX, (Revision(1), NodeId(1), 1)));
        let raw = store
            .send(&actor, (0..1000).map(|nth| put(format!("/{nth}{long}"), json!(1))).collect())
            .unwrap();
        assert_eq!(raw.events().count() + raw.more, 1000);
        assert!(matches_recorded(&raw.key, &long) && matches_recorded(&raw.event.name, &format!("/0{long}")));

        let mut event = AuditEvent {
            pool: Some(long.clone()),
            ..AuditEvent::new("cancelled_flatten", "snapshot", &long)
        };
        for nth in 0..9 {
            event = event.with(&nth.to_string(), &long);
        }
        let entry = Entry::new(&actor, u64::MAX).with_events(&vec![event; 1000]);
        parse(&entry.to_write("", (Revision(1), NodeId(1), 1)));
    }
}

#[test]
fn a_busy_key_pushes_out_only_its_own_entries() {
    let mut store = Store::default();
    let write = |store: &mut Store, key: &str, count: usize| {
        for _ in 0..count {
            store.now_ms += 1;
            store.send(&actor(key), vec![delete("/x")]).unwrap();
        }
    };

    write(&mut store, "quiet", 10);
    write(&mut store, "noisy", LOG_ENTRIES_MAX - 10);
    assert_eq!(trim(&store, LOG_ENTRIES_MAX), []);

    write(&mut store, "noisy", 12_000);
    let mut steps = 0;
    while let requests @ [_, ..] = &trim(&store, LOG_ENTRIES_MAX)[..] {
        steps += 1;
        for writes in requests.iter().cloned().map(writes_of) {
            assert!(writes.len() <= 1_000);
            store.apply(writes);
        }
    }

    let times = |store: &Store| Vec::from_iter(store.entries().iter().map(|entry| entry.at_ms));
    let newest = store.now_ms + 11 - LOG_ENTRIES_MAX as u64..=store.now_ms;
    assert_eq!((steps, times(&store)), (2, (1..=10).chain(newest).collect()));

    // With less room than the quiet one has taken, both keep their newest.
    for request in trim(&store, 4) {
        store.apply(writes_of(request));
    }
    assert_eq!(times(&store), [9, 10, store.now_ms - 1, store.now_ms]);
    assert_eq!([4 << 20, 64 << 20, 1 << 30].map(entries_max), [128, LOG_ENTRIES_MAX, LOG_ENTRIES_MAX]);
}
