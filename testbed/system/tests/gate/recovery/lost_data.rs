//! Files and objects that have lost data: an error for every reader and in every copy, and a name in `check`.

use files_protocol::Error;
use placement::files::DATA_AT;
use placement::losses::VOLUME_LOSSES;
use placement::{Node, PG_STRIPE_OBJECTS, PgRecord, key, pg_of};
use serde_json::{Value, json};
use testbed_system::damage::{await_problems, spoil};
use testbed_system::files::rig::Rig;
use testbed_system::files::user::User;
use testbed_system::s3::rig::{S3Rig, bucket, delete, get, put};
use testbed_system::sending::script;
use testbed_system::trees::{BLOCK, MIB};
use testbed_system::{TestCluster, pattern};
use wire::{OBJECT_BYTES, ObjectId};

const PGS: u32 = 16;
/// The node whose disk is given up.
const VICTIM: usize = 2;
const STRIPE_BYTES: u64 = PG_STRIPE_OBJECTS * OBJECT_BYTES as u64;
const DATABASE_AT: u64 = 1 << 30;

fn with_one_copy(nodes: u64) -> TestCluster {
    let cluster = TestCluster::start(nodes);
    cluster.run(&format!("pool create p --copies 1 --pgs {PGS}"));
    cluster.wait_clean();
    cluster
}

/// Creates a volume whose first stripe of data is on the victim, but neither its second nor its names.
fn create_exposed(cluster: &TestCluster, kind: &str, name: &str) {
    let mut admin = cluster.admin();
    let node: Node = admin.value(&key::node(cluster.fleet.nodes[VICTIM].id)).unwrap().unwrap();
    for number in 0.. {
        // Each of these disks uses up a number, until the next one places the volume as wanted.
        cluster.run(&format!("image create d{number} --pool p --size 1MiB"));
        let disk = admin.image(&format!("d{number}")).unwrap();
        let image = wire::ImageId(disk.id.0 + 1);

        let on_victim = [0, DATABASE_AT, DATA_AT, DATA_AT + STRIPE_BYTES].map(|address| {
            let pg = pg_of(ObjectId { pool: disk.pool, image, index: address / OBJECT_BYTES as u64 }, PGS);
            let record: PgRecord = admin.value(&key::pg(pg)).unwrap().unwrap();
            node.disks[0].slices.iter().any(|slice| record.in_sync.contains(&slice.id))
        });
        if on_victim == [false, false, true, false] {
            break;
        }
    }
    cluster.run(&format!("{kind} create {name} --pool p"));
}

fn give_up(cluster: &TestCluster) {
    let disk = cluster.fleet.nodes[VICTIM].disk.display();
    cluster.run(&format!("disk retire {disk} --force --accept-data-loss"));
}

/// The names and lost bytes that a check lists.
#[track_caller]
fn damaged(cluster: &TestCluster, kind: &str, name: &str) -> Value {
    let output = cluster.command(&["--json", kind, "check", name]).output().unwrap();
    let found: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    let all = found["damaged"].as_array().unwrap();

    assert_eq!(output.status.success(), all.is_empty(), "{found}");
    assert_eq!(found["problems"].as_array().unwrap().len(), all.len().min(1), "{found}");
    all.iter().map(|one| json!([one["name"], one["lost_bytes"]])).collect()
}

fn send(cluster: &TestCluster) -> Value {
    cluster.data(&format!("image send fs/home --as fs/copy --to {}", cluster.fleet.cluster_flag()))
}

#[test]
fn files_in_given_up_groups_fail_until_they_are_written_again() {
    let cluster = with_one_copy(3);
    create_exposed(&cluster, "fs", "home");
    let mut rig = Rig::on(cluster, None, 1);
    // After a snapshot, written zeroes take no space, just as lost data takes none.
    rig.cluster.run("fs snap create home@empty");

    let user = User::keyless(&rig, "home");
    let [a, b, ..] = ["a", "b", "c", "d"].map(|name| user.put(name, &pattern(1, MIB)).unwrap());
    let zeroes = vec![0; MIB];
    user.put("zeroes", &zeroes).unwrap();
    assert!(user.get("zeroes").unwrap() == zeroes);
    rig.cluster.run("fs snap create home@before");

    // This write waits for the dead disk, and then lands in a block of which the rest is gone.
    rig.cluster.fleet.kill(VICTIM).unwrap();
    let root = files_protocol::Credentials::default();
    let waiting = user.gateway.write(&root, a, Some(10), b"seven b");
    assert!(user.gateway.block_on(std::time::Duration::from_millis(300), waiting).is_err());

    give_up(&rig.cluster);
    assert_eq!(user.get("b").err(), Some(Error::Io));
    let problems = await_problems(&rig.cluster, &[("lost_data", "fs/home")]);
    assert!(problems[0]["advice"].as_str().unwrap().contains("drystone fs check home"));

    rig.cluster.run(&format!("node rm {} --yes", rig.cluster.fleet.nodes[VICTIM].id));
    rig.cluster.wait_clean();
    let to = rig.cluster.fleet.cluster_flag();
    script(&rig.cluster, &format!("pool set p --pgs {} --yes; image clone fs/home@before fs/clone", 2 * PGS));
    script(
        &rig.cluster,
        &format!("image flatten fs/clone; image send fs/home@before --as fs/copy --to {to}; fs start copy"),
    );
    for name in ["home@before", "clone", "copy"] {
        let reader = User::keyless(&rig, name);
        assert_eq!(reader.get("a").err(), Some(Error::Io), "{name}");
        assert!(reader.get("zeroes").unwrap() == zeroes, "{name}");
        assert_eq!(
            damaged(&rig.cluster, "fs", name),
            json!([["/a", MIB], ["/b", MIB], ["/c", MIB], ["/d", MIB]])
        );
    }

    // A write brings back its own bytes and no others, also if they are zeroes.
    user.write(a, 10, b"seven b").unwrap();
    user.write(a, 5000, b"one").unwrap();
    for at in (0..MIB).step_by(MIB / 8) {
        user.write(b, at as u64, &zeroes[..MIB / 8]).unwrap();
    }
    user.remove("c").unwrap();
    user.remove("d").unwrap();
    assert!(user.get("b").unwrap() == zeroes);
    assert_eq!(damaged(&rig.cluster, "fs", "home"), json!([["/a", MIB - 10]]));

    // Rebuilt metadata has no record of the loss.
    rig.stop(0);
    let forget = wire::control::Write::Delete { key: VOLUME_LOSSES.to_owned() };
    rig.cluster.admin().txn(Vec::new(), vec![forget]).unwrap();
    rig.start_service(0);
    assert_eq!(User::keyless(&rig, "home").get("a").err(), Some(Error::Io));
    assert_eq!(damaged(&rig.cluster, "fs", "home"), json!([["/a", MIB - 10]]));
    await_problems(&rig.cluster, &[("lost_data", "fs/home")]);

    user.write(a, 0, &zeroes).unwrap();
    assert!(user.get("a").unwrap() == zeroes);
    assert_eq!(damaged(&rig.cluster, "fs", "home"), json!([]));
    await_problems(&rig.cluster, &[]);
}

#[test]
fn objects_fail_although_no_leader_saw_the_loss() {
    let cluster = with_one_copy(3);
    create_exposed(&cluster, "s3", "main");
    let mut rig = S3Rig::on(cluster, 1, false);
    rig.cluster.run("s3 snap create main@empty");

    let client = rig.client();
    let id = client.block_on(async |store| {
        let id = bucket(&store, "all").await;
        put(&store, id, "one", &pattern(1, 5000)).await.unwrap();
        put(&store, id, "dir/two", b"two").await.unwrap();
        id
    });

    rig.stop(0);
    give_up(&rig.cluster);
    assert_eq!(damaged(&rig.cluster, "s3", "main"), json!([["all/dir/two", 3], ["all/one", 5000]]));
    rig.start_service(0);
    await_problems(&rig.cluster, &[("lost_data", "s3/main")]);

    // This gateway still has a reservation from before the loss.
    client.block_on(async |store| {
        assert_eq!(get(&store, "all", "one").await.err(), Some(s3_protocol::Error::Io));
        if let Err(error) = put(&store, id, "one", &[0; 5000]).await {
            assert_eq!(error, s3_protocol::Error::ReservationLost);
            put(&store, id, "one", &[0; 5000]).await.unwrap();
        }
        assert!(get(&store, "all", "one").await.unwrap() == [0; 5000]);
        delete(&store, id, "dir/two").await.unwrap();
    });
    assert_eq!(damaged(&rig.cluster, "s3", "main"), json!([]));
    await_problems(&rig.cluster, &[]);
}

#[test]
fn backups_go_on_past_a_bad_block_and_get_it_when_it_is_back() {
    let cluster = with_one_copy(1);
    cluster.run("fs create home --pool p");
    let rig = Rig::on(cluster, None, 1);
    let cluster = &rig.cluster;
    let user = User::keyless(&rig, "home");
    let newest_backup = |sent: Value| format!("copy@{}", sent["transfers"][0]["snapshot"].as_str().unwrap());

    let data = pattern(1, 3 * BLOCK);
    let create = files_protocol::Create::new(b"dir", files_protocol::FileKind::Directory, 0o755);
    let dir = user.call(user.root, files_protocol::Op::Create(create)).unwrap().child.unwrap().handle;
    User { gateway: user.gateway.clone(), root: dir }.put("a", &data).unwrap();
    spoil(cluster, &data[BLOCK..]);
    assert_eq!(user.get("dir/a").err(), Some(Error::Io));
    let problems = await_problems(cluster, &[("lost_blocks", "fs/home")]);
    assert!(problems[0]["advice"].as_str().unwrap().contains("drystone fs check home"));
    assert_eq!(damaged(cluster, "fs", "home"), json!([["/dir/a", BLOCK]]));

    for name in ["in the full stream", "in the next"] {
        user.put(name, &[0; BLOCK]).unwrap();
        let sent = send(cluster);
        assert!(sent["warnings"].to_string().contains("drystone fs check home"), "{sent}");

        let backup = newest_backup(sent);
        let reader = User::keyless(&rig, &backup);
        assert_eq!(reader.get("dir/a").err(), Some(Error::Io));
        assert!(reader.get(name).unwrap() == [0; BLOCK]);
        assert_eq!(damaged(cluster, "fs", &backup), json!([["/dir/a", BLOCK]]));
    }

    // The second flip undoes the first.
    spoil(cluster, &data[BLOCK..]);
    assert!(User::keyless(&rig, &newest_backup(send(cluster))).get("dir/a").unwrap() == data);
}
