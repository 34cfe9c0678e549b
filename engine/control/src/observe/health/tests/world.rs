//! A node's copy of the metadata of a sound cluster, for tests to spoil.

use crate::ControlMetrics;
use crate::observe::health::{HealthInputs, HealthMonitor};
use crate::observe::mirror::Mirror;
use crate::observe::stats::Stats;
use crate::report::problem_metrics;
use meta::problems::{Assessment, Facts, Problem, list, notable_images};
use meta::selection::{ALL_TABLES, IMAGE_TABLES, ImageSet, Sight, resolve};
use meta::txn::Keys;
use meta::txn::forecast::NodeReports;
use meta::txn::votes::Roster;
use meta::view::View;
use placement::quotas::NodeUsage;
use placement::{access, key};
use reactor::{Mono, WallMs};
use serde_json::{Value, json};
use wire::control::{Change, KeyValue};
use wire::{DiskUuid, ImageId, NodeId, PgId, PoolId, Revision, SessionId, SliceId};

pub(super) const NODE: NodeId = NodeId(3);
pub(super) const DISK: DiskUuid = DiskUuid(3);
pub(super) const SLICE: SliceId = SliceId(3);
pub(super) const POOL: PoolId = PoolId(1);
pub(super) const PG: PgId = PgId { pool: POOL, index: 0 };
pub(super) const IMAGE: ImageId = ImageId(1);
pub(super) const NOW_MS: u64 = 1_900_000_000_000;
pub(super) const SLICE_BYTES: u64 = 100 << 20;

/// Node N is the host `hN`, and has disk N with slice N. There are three, and node 1 leads the only PG of the pool `p`.
#[derive(Default)]
pub(super) struct World {
    mirror: Mirror,
    view: View,
    pub roster: Roster,
    pub has_lease: bool,
    pub now: Mono,
    pub monitor: HealthMonitor,
}

pub(super) fn slices(ids: &[u64]) -> Value {
    json!(Vec::from_iter(ids.iter().copied().map(SliceId)))
}

fn merge(value: &mut Value, patch: Value) {
    match patch {
        Value::Object(fields) if value.is_object() => {
            for (name, field) in fields {
                merge(&mut value[name], field);
            }
        }
        other => *value = other,
    }
}

impl World {
    pub(super) fn new() -> Self {
        let mut world = Self { has_lease: true, ..Self::default() };
        for id in 1..=3 {
            world.add_node(id);
            world.roster.voters.push(NodeId(id));
        }

        world.patch(access::ACCESS, json!({"clients": "keys", "encrypt": true}));
        world.patch(
            key::pool(POOL),
            json!({"id": POOL, "name": "p", "copies": 3, "min_copies": 2, "pg_count": 1}),
        );
        world.add_pg(PG, &[1, 2, 3]);
        world.add_image(IMAGE, "vm");
        world
    }

    /// 50 hosts with twelve disks of 16 slices, four pools of 4,096 placement groups, and 50,000 images.
    pub(super) fn reference() -> Self {
        let mut world = Self::new();
        let slice_of = |node: u64, index: u64| SliceId(node + 100 * (index % 192));
        let mut reports = vec![json!({}); 51];

        for pool in (1..=4).map(PoolId) {
            let record =
                json!({"id": pool, "name": pool.to_string(), "copies": 3, "min_copies": 2, "pg_count": 4096});
            world.patch(key::pool(pool), record);
            for index in 0..4096 {
                let pg = PgId { pool, index: index as u32 };
                let all = [0, 1, 2].map(|copy| slice_of(1 + (index + copy) % 50, index / 50 * 3 + copy));
                world.patch(
                    key::pg(pg),
                    json!({"epoch": 1, "target": all, "acting": all, "in_sync": all, "primary": all[0]}),
                );
                reports[1 + index as usize % 50]["pgs"][pg.to_string()] =
                    json!({"state": "active+clean", "epoch": 1, "objects": 5, "missing": 0});
            }
        }

        for (node, mut report) in (0..).zip(reports).skip(1) {
            let mut disks = Vec::new();
            for disk in 0..12 {
                let mut slices = Vec::new();
                for id in (0..16).map(|index| slice_of(node, disk * 16 + index)) {
                    slices.push(json!({"id": id, "core": 0, "size_bytes": SLICE_BYTES}));
                    report["slices"][id.to_string()] =
                        json!({"size_bytes": SLICE_BYTES, "used_bytes": 0, "objects": 5, "state": "open"});
                }
                disks.push(json!({"uuid": DiskUuid((node + 100 * disk).into()), "slices": slices}));
            }
            world.add_node(node);
            world.patch(key::node(NodeId(node)), json!({"disks": disks}));
            world.patch(key::stats(NodeId(node)), report);
        }

        for id in 1..=50_000 {
            world.add_image(ImageId(id), &format!("vm{id}"));
        }
        world
    }

    pub(super) fn add_node(&mut self, id: u64) {
        let uuid = DiskUuid(id.into());
        let slice = json!({"id": SliceId(id), "core": 0, "size_bytes": SLICE_BYTES});
        let node = json!({
            "id": id, "host": format!("h{id}"), "control": "127.0.0.1:1", "cores": [], "version": "0.8.0",
            "disks": [{"uuid": uuid, "path": "/dev/sdb", "slices": [slice]}],
        });
        self.patch(key::node(NodeId(id)), node);
        self.patch(key::live(NodeId(id)), json!({"session": SessionId(id)}));

        let mark = json!({"slice": SliceId(id), "generation": 1});
        self.patch(key::disk(uuid), json!({"node": id, "process": SessionId(id), "slices": [mark]}));

        let stat = json!({"size_bytes": SLICE_BYTES, "used_bytes": 0, "objects": 5, "service_us": 128, "state": "open"});
        self.patch(
            key::stats(NodeId(id)),
            json!({"pgs": {}, "slices": {id.to_string(): stat}, "wall_ms": NOW_MS}),
        );
    }

    /// A clean placement group with five objects.
    pub(super) fn add_pg(&mut self, pg: PgId, members: &[u64]) {
        let all = slices(members);
        let record = json!({
            "epoch": 1, "target": all, "acting": all, "in_sync": all,
            "primary": all[0], "primary_session": SessionId(members[0]),
        });
        self.patch(key::pg(pg), record);

        let stat = json!({"state": "active+clean", "epoch": 1, "objects": 5, "missing": 0});
        self.patch(key::stats(NodeId(members[0])), json!({"pgs": {pg.to_string(): stat}}));
    }

    pub(super) fn add_image(&mut self, id: ImageId, name: &str) {
        self.patch(key::image(id), json!({"id": id, "name": name, "pool": POOL, "size_bytes": 1 << 20}));
    }

    /// Merges fields into a record, or creates it.
    pub(super) fn patch(&mut self, key: impl Into<String>, patch: Value) {
        let key = key.into();
        let mut value = self.mirror.get(&key).map_or(Value::Null, |item| item.value.parse().unwrap());
        merge(&mut value, patch);
        self.apply(Change::Put(KeyValue {
            key,
            value: value.to_string(),
            mod_revision: Revision(1),
            lease: None,
        }));
    }

    fn apply(&mut self, change: Change) {
        self.view.apply(&change);
        self.mirror.apply(&[change]);
    }

    /// Ends a node's lease.
    pub(super) fn kill(&mut self, node: NodeId) {
        self.apply(Change::Delete { key: key::live(node) });
        self.apply(Change::Delete { key: key::stats(node) });
    }

    pub(super) fn turn(&mut self) {
        let inputs = HealthInputs {
            view: &self.view,
            mirror: &self.mirror,
            roster: &self.roster,
            has_lease: self.has_lease,
            now: self.now,
            is_asked: false,
            wall: WallMs(NOW_MS),
        };
        self.monitor.advance(&inputs);
    }

    pub(super) fn assess(&mut self) -> &Assessment {
        self.mirror.accounts.assign(&self.view);
        self.mirror.accounts.sum_up(&self.view, NodeId(1), &NodeUsage::default(), 0);

        self.turn();
        while self.monitor.is_busy() {
            self.turn();
        }
        self.monitor.latest().unwrap()
    }

    /// The problems that a command finds from all keys, and those that it finds with the notable images alone.
    pub(super) fn problems_of_all_and_of_notable(&self) -> [Vec<Problem>; 2] {
        let all = Keys::of(&self.mirror, &["/".to_owned()]);
        let sight = Sight { notable: notable_images, ..Sight::OF_PLANS };
        let notable = ImageSet::Notable(NOW_MS).in_table(ALL_TABLES);
        let mut some =
            Keys::of(&self.mirror, &resolve(&notable, &self.view, &sight).unwrap_or(vec![notable]));
        let is_of_image = |item: &KeyValue| IMAGE_TABLES.iter().any(|table| item.key.starts_with(table));
        some.extend(
            self.mirror.range("/").filter(|item| !is_of_image(item)).map(|item| (**item).clone()).collect(),
        );

        [all, some].map(|keys| {
            let mut view = keys.view().unwrap();
            view.set_image_totals(self.view.image_totals());
            let reports = NodeReports::of(&keys).unwrap();
            let usage = self.mirror.accounts.report(&self.view, meta::usage::KeyScope::All);
            list(&Facts {
                view: &view,
                roster: &self.roster,
                reports: &reports,
                usage: &usage,
                date_ms: NOW_MS,
            })
        })
    }

    /// The page of the leader's control core.
    pub(super) fn metrics(&mut self) -> String {
        self.assess();
        let assessment = self.monitor.latest().unwrap();

        let metrics = ControlMetrics::new(&prometheus::Registry::new(), "test").unwrap();
        metrics.registered.set(1);
        metrics.leader.set(1);
        metrics.set_map(&self.view, &self.roster);
        metrics.layout.set(&self.view, &Stats::default(), Some(assessment));
        metrics.space.set(&self.view, &Stats::default(), &self.mirror, Some(assessment));
        metrics.text(problem_metrics::families(assessment, true), false).unwrap()
    }
}
