use super::*;
use crate::view::View;
use placement::trouble::Job;
use serde_json::{Value, json};
use wire::control::{Change, KeyValue};
use wire::{ImageId, Layer, PgId, PoolId, Revision};

const PG: PgId = PgId { pool: PoolId(1), index: 0 };
const HOUR_MS: u64 = 3_600_000;

/// Image 1, `a`, with snapshots `s` and `t` in layers 0 and 1, and image 2, `c`, a clone of `a@s`.
struct World(View);

impl World {
    fn new() -> Self {
        let mut world = Self(View::default());
        world.put(
            key::pool(PG.pool),
            json!({"id": 1, "name": "p", "copies": 1, "min_copies": 1, "pg_count": 1}),
        );
        world.pg(Some(1));
        world.image(1, "a", json!({}));
        world.image(2, "c", json!({}));
        world.layers(1, 2, Value::Null);
        world.layers(2, 1, json!({"pool": 1, "image": 1, "layer": 0, "size_bytes": 1 << 20}));
        world.snapshot(0, "s", json!({}));
        world.snapshot(1, "t", json!({}));
        world
    }

    fn put(&mut self, key: String, value: Value) {
        let item = KeyValue { key, value: value.to_string(), mod_revision: Revision(1), lease: None };
        self.0.apply(&Change::Put(item));
    }

    fn put_both(&mut self, key: String, mut value: Value, mut more: Value) {
        value.as_object_mut().unwrap().append(more.as_object_mut().unwrap());
        self.put(key, value);
    }

    fn pg(&mut self, session: Option<u64>) {
        let record =
            json!({"epoch": 1, "target": [], "acting": [1], "in_sync": [], "primary_session": session});
        self.put(key::pg(PG), record);
    }

    fn image(&mut self, id: u64, name: &str, more: Value) {
        self.put_both(
            key::image(ImageId(id)),
            json!({"id": id, "name": name, "pool": 1, "size_bytes": 1 << 20}),
            more,
        );
    }

    fn layers(&mut self, id: u64, head: u32, parent: Value) {
        let record =
            json!({"image": id, "pool": 1, "head": {"layer": head}, "snapshots": 0, "parent": parent});
        self.put(layers::key_of(layers::LAYERS, ImageId(id)), record);
    }

    fn snapshot(&mut self, layer: u32, name: &str, more: Value) {
        let record =
            json!({"image": 1, "layer": layer, "name": name, "disk_bytes": 1 << 20, "created_ms": 0});
        self.put_both(layers::snapshot_key(ImageId(1), Layer(layer)), record, more);
    }

    fn lose(&mut self, layer: u32, covers: Value) {
        let object = json!({"image": 1, "layer": layer, "index": 2, "blocks": 0b10, "covers": covers});
        self.put(trouble::lost_key(PG), json!({"objects": [object]}));
    }

    fn messages(&self, now_ms: u64) -> Vec<String> {
        of_images(&self.0, now_ms).iter().map(ToString::to_string).collect()
    }

    fn only(&self, now_ms: u64) -> Problem {
        let [problem]: [Problem; 1] = of_images(&self.0, now_ms).try_into().unwrap();
        problem
    }
}

#[test]
fn a_lost_block_names_exactly_the_views_that_read_it() {
    let mut world = World::new();
    assert_eq!(world.messages(0), [""; 0]);

    for (layer, covers, is_in_head, snapshots, clones) in [
        (0, json!([]), true, vec!["s", "t"], vec!["c"]),
        (0, json!([[2, 0b10]]), false, vec!["s", "t"], vec!["c"]),
        (0, json!([[1, 0b10]]), false, vec!["s"], vec!["c"]),
        (1, json!([]), true, vec!["t"], vec![]),
        (2, json!([]), true, vec![], vec![]),
    ] {
        world.lose(layer, covers);
        let problem = world.only(0);
        assert!(problem.snapshots == snapshots && problem.clones == clones, "{problem}");
        assert!(problem.sentence.contains("at byte 266240:") && problem.kind.is_damage(), "{problem}");
        assert_eq!(problem.remedy.contains("of the image again"), is_in_head, "{problem}");
        assert_eq!(problem.remedy.contains("cannot be written"), !snapshots.is_empty(), "{problem}");
    }
}

#[test]
fn a_lost_block_of_a_removed_image_counts_while_a_clone_inherits_it() {
    let mut world = World::new();
    world.lose(0, json!([]));
    world.0.apply(&Change::Delete { key: key::image(ImageId(1)) });
    let problem = world.only(0);
    assert!(problem.snapshots.is_empty() && problem.affects(ImageId(2), "c"), "{problem}");

    world.layers(2, 1, Value::Null);
    assert_eq!(world.messages(0), [""; 0]);
}

#[test]
fn a_schedule_is_overdue_after_two_periods_and_some_slack_but_not_in_the_trash() {
    let mut world = World::new();
    let options = layers::key_of(layers::OPTIONS, ImageId(1));
    world.put(options.clone(), json!({"image": 1, "schedule": {"3600": 3}}));
    assert_eq!(world.messages(9 * HOUR_MS), [""; 0], "it may have been set a moment ago");

    world.image(1, "a", json!({"shrinking_from": 2 << 20}));
    assert!(world.only(9 * HOUR_MS).remedy.contains("shrink"));

    world.image(1, "a", json!({}));
    world.snapshot(1, "t", json!({"period_s": 3600, "created_ms": 9 * HOUR_MS}));
    assert_eq!(world.messages(11 * HOUR_MS + 1_000), [""; 0]);
    assert_eq!(world.only(12 * HOUR_MS).kind, ProblemKind::ScheduleOverdue);

    let trashed = json!({"name": "a", "since_ms": 0, "expires_ms": null});
    world.put(options, json!({"image": 1, "schedule": {"3600": 3}, "trashed": trashed}));
    assert_eq!(world.messages(12 * HOUR_MS), [""; 0]);
}

#[test]
fn a_job_is_a_problem_while_it_is_due_and_cannot_go_on() {
    let mut world = World::new();
    let clone = ImageId(2);
    world.put(layers::key_of(FLATTENING, clone), json!(0));
    assert_eq!(world.messages(0), [""; 0]);

    world.put(Job::Flatten.stall_key(clone), json!({"cause": "full"}));
    assert!(world.only(0).sentence.contains("pool is full"));

    world.pg(None);
    assert!(world.only(0).sentence.contains("1.0 does not serve"));

    world.0.apply(&Change::Delete { key: layers::key_of(FLATTENING, clone) });
    assert_eq!(world.messages(0), [""; 0]);
    assert_eq!(jobs(&world.0), Jobs::from([((clone, Job::Flatten), true)]), "its record is left to delete");

    world.image(2, "c", json!({"removing": true}));
    assert_eq!(world.only(0).kind, ProblemKind::RemovalStalled);
}
