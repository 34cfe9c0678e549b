//! File systems and stores of which chosen parts lie on disks that are then given up.

use crate::files::rig::Rig;
use crate::files::user::User;
use crate::trees::BLOCK;
use crate::{TestCluster, pattern};
use placement::files::DATA_AT;
use placement::losses::LEDGER_AT;
use placement::{Node, PG_STRIPE_OBJECTS, PgRecord, key, pg_of};
use serde_json::{Value, json};
use wire::{ImageId, OBJECT_BYTES, ObjectId};

pub const PGS: u32 = 16;
/// The node whose disk is given up.
pub const VICTIM: usize = 2;
const DATABASE_AT: u64 = 1 << 30;
const STRIPE_BYTES: u64 = PG_STRIPE_OBJECTS * OBJECT_BYTES as u64;
/// The stripes that a small volume uses.
const STRIPES: [u64; 5] = [0, DATABASE_AT, DATA_AT, DATA_AT + STRIPE_BYTES, LEDGER_AT];

pub fn with_one_copy(nodes: u64) -> TestCluster {
    let cluster = TestCluster::start(nodes);
    cluster.run(&format!("pool create p --copies 1 --pgs {PGS}"));
    cluster.settle();
    cluster
}

/// Uses up image numbers until the next volume in pool `p` has just the `exposed` stripes on all of the `victims`.
pub fn expose_next(cluster: &TestCluster, names_pool: &str, victims: &[usize], exposed: &[u64]) {
    let mut admin = cluster.admin();
    let [names, data] = [names_pool, "p"].map(|name| admin.value(&key::pool_name(name)).unwrap().unwrap());
    let node = |index: &usize| admin.value(&key::node(cluster.fleet.nodes[*index].id)).unwrap().unwrap();
    let victims: Vec<Node> = victims.iter().map(node).collect();

    for number in 0..1000 {
        let name = format!("d{number}");
        cluster.run(&format!("image create {name} --pool p --size 1MiB"));
        let image = ImageId(admin.image(&name).unwrap().id.0 + 1);

        let is_as_wanted = |address: &u64| {
            let pool = if *address < DATA_AT { names } else { data };
            let pg = pg_of(ObjectId { pool, image, index: address / OBJECT_BYTES as u64 }, PGS);
            let record: PgRecord = admin.value(&key::pg(pg)).unwrap().unwrap();
            let holds = |node: &Node| node.slices().any(|slice| record.in_sync.contains(&slice));
            victims.iter().all(holds) == exposed.contains(address)
        };
        if STRIPES.iter().chain(exposed).all(is_as_wanted) {
            return;
        }
    }
    panic!("no image number exposes just {exposed:?}");
}

/// Creates a volume of which only the first stripe of data is on the victim.
pub fn create_exposed(cluster: &TestCluster, kind: &str, name: &str) {
    expose_next(cluster, "p", &[VICTIM], &[DATA_AT]);
    cluster.run(&format!("{kind} create {name} --pool p"));
}

/// Gives `home` the file `a` of one block and the snapshot `before`, and stops the service.
pub fn with_a_file(cluster: TestCluster) -> Rig {
    let mut rig = Rig::on(cluster, None, 1);
    User::keyless(&rig, "home").put("a", &pattern(1, BLOCK)).unwrap();
    rig.cluster.run("snap create fs/home@before");
    rig.stop(0);
    rig
}

/// That file fails to read, and is all that a check lists.
#[track_caller]
pub fn assert_file_is_lost(rig: &Rig, name: &str) {
    assert_eq!(User::keyless(rig, name).get("a").err(), Some(files_protocol::Error::Io), "{name}");
    assert_eq!(damaged(&rig.cluster, "fs", name), json!([["/a", BLOCK]]), "{name}");
}

/// Retires the only disk of the victim, and accepts the loss.
pub fn give_up(cluster: &TestCluster) {
    let disk = cluster.only_disk(VICTIM).display();
    cluster.run(&format!("disk retire {disk} --force --accept-data-loss"));
}

/// The names and lost bytes that a check lists.
#[track_caller]
pub fn damaged(cluster: &TestCluster, kind: &str, name: &str) -> Value {
    let output = cluster.command(&["--json", kind, "check", name]).output().unwrap();
    let found: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    let all = found["damaged"].as_array().unwrap();

    assert_eq!(output.status.success(), all.is_empty(), "{found}");
    assert_eq!(found["problems"].as_array().unwrap().len(), all.len().min(1), "{found}");
    all.iter().map(|one| json!([one["name"], one["lost_bytes"]])).collect()
}
