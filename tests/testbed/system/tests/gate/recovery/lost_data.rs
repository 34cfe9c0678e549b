//! Files and objects that have lost data: an error for every reader and in every copy, and a name in `check`.

use super::volume_rescue::Rescued;
use files_protocol::{Error, Op, XattrMode};
use placement::files::DATA_AT;
use placement::losses::{LEDGER_AT, Ledger, VOLUME_LOSSES};
use serde_json::{Value, json};
use testbed_system::damage::{await_problems, places_of, problems_of_images, spoil, spoil_page_of_names};
use testbed_system::files::rig::Rig;
use testbed_system::files::user::User;
use testbed_system::losing::*;
use testbed_system::restoring::{wait_for_catalogues_of, write};
use testbed_system::s3::rig::{S3Rig, bucket, delete, get, put};
use testbed_system::sending::script;
use testbed_system::trees::{BLOCK, MIB};
use testbed_system::{TestCluster, pattern, said, use_one_disk, use_short_leases, wait_until};

fn send(cluster: &TestCluster) -> Value {
    cluster
        .data(&format!("image send fs/home --as fs/copy --skip-lost --to {}", cluster.fleet.cluster_flag()))
}

/// Returns the name of the new backup.
fn backup_keeping_one(cluster: &TestCluster) -> String {
    let sent = cluster.data(&format!(
        "image send fs/home --as fs/copy --keep 1 --skip-lost --to {}",
        cluster.fleet.cluster_flag()
    ));
    format!("copy@{}", sent["transfers"][0]["snapshot"].as_str().unwrap())
}

#[test]
fn files_in_given_up_groups_fail_until_they_are_written_again() {
    use_short_leases();
    use_one_disk("it gives up all that a node has by retiring one disk");
    let cluster = with_one_copy(3);
    create_exposed(&cluster, "fs", "home");
    let mut rig = Rig::on(cluster, None, 1);
    // After a snapshot, written zeroes take no space, just as lost data takes none.
    rig.cluster.run("snap create fs/home@empty");

    let user = User::keyless(&rig, "home");
    let [a, b, ..] = ["a", "b", "c", "d"].map(|name| user.put(name, &pattern(1, MIB)).unwrap());
    let zeroes = vec![0; MIB];
    user.put("zeroes", &zeroes).unwrap();
    assert!(user.get("zeroes").unwrap() == zeroes);
    rig.cluster.run("snap create fs/home@before");

    // This write waits for the dead disk, and then lands in a block of which the rest is gone.
    rig.cluster.fleet.kill(VICTIM).unwrap();
    let root = files_protocol::Credentials::default();
    let waiting = user.gateway.write(&root, a, Some(10), b"seven b");
    assert!(user.gateway.block_on(std::time::Duration::from_millis(300), waiting).is_err());

    give_up(&rig.cluster);
    assert_eq!(user.get("b").err(), Some(Error::Io));
    let problems = await_problems(&rig.cluster, &[("lost_data", "fs/home")]);
    assert!(problems[0]["remedy"].as_str().unwrap().contains("drystone fs check home"));

    rig.cluster.run(&format!("node rm {} --yes", rig.cluster.fleet.nodes[VICTIM].id));
    rig.cluster.settle();
    let to = rig.cluster.fleet.cluster_flag();
    script(&rig.cluster, &format!("pool set p --pgs {} --yes; image clone fs/home@before fs/clone", 2 * PGS));
    rig.cluster.run("image flatten fs/clone");
    rig.cluster.refuses(
        &format!("image send fs/home@before --as fs/copy --to {to}"),
        "invalid",
        "--skip-lost",
    );
    rig.cluster.run("fs start copy");
    let again = rig.cluster.data(&format!("image send fs/home@before --as fs/second --skip-lost --to {to}"));
    assert!(again["warnings"].to_string().contains("lacks data or names"), "{again}");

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

    // The ledger suffices without the record in the metadata.
    rig.stop(0);
    let forget = wire::control::Write::DeletePrefix { prefix: VOLUME_LOSSES.to_owned() };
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
    use_one_disk("it gives up all that a node has by retiring one disk");
    let cluster = with_one_copy(3);
    create_exposed(&cluster, "s3", "main");
    let mut rig = S3Rig::on(cluster, 1, false);
    rig.cluster.run("snap create s3/main@empty");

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
        put(&store, id, "one", &[0; 5000]).await.unwrap();
        assert!(get(&store, "all", "one").await.unwrap() == [0; 5000]);
        delete(&store, id, "dir/two").await.unwrap();
    });

    // Nobody has to check for the warning to end.
    await_problems(&rig.cluster, &[]);
    assert_eq!(damaged(&rig.cluster, "s3", "main"), json!([]));
}

#[test]
fn backups_go_on_past_a_bad_block_and_get_it_when_it_is_back() {
    use_short_leases();
    let cluster = with_one_copy(1);
    cluster.run("fs create home --pool p");
    let rig = Rig::on(cluster, None, 1);
    let cluster = &rig.cluster;
    let user = User::keyless(&rig, "home");
    let newest_backup = |sent: Value| format!("copy@{}", sent["transfers"][0]["snapshot"].as_str().unwrap());

    let data = pattern(1, 3 * BLOCK);
    let create = files_protocol::Create::new(b"dir", files_protocol::FileKind::Directory, 0o755);
    let dir = user.call(user.root, Op::Create(create)).unwrap().child.unwrap().handle;
    User { gateway: user.gateway.clone(), root: dir }.put("a", &data).unwrap();
    spoil(cluster, &data[BLOCK..]);
    assert_eq!(user.get("dir/a").err(), Some(Error::Io));
    let problems = await_problems(cluster, &[("lost_blocks", "fs/home")]);
    assert!(problems[0]["remedy"].as_str().unwrap().contains("drystone fs check home"));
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

/// The kinds of the problems that `status` shows for an image.
fn problems_of(cluster: &TestCluster, image: &str) -> Value {
    let all = problems_of_images(cluster);
    let own = all.as_array().unwrap().iter().filter(|problem| problem["subject"]["name"] == image);
    own.map(|problem| problem["kind"].clone()).collect()
}

#[test]
fn a_damaged_backup_warns_and_spares_the_whole_one_until_a_clean_one_comes() {
    let cluster = with_one_copy(1);
    cluster.run("fs create home --pool p");
    let rig = Rig::on(cluster, None, 1);
    let cluster = &rig.cluster;
    let user = User::keyless(&rig, "home");
    let data = pattern(1, BLOCK);
    let handle = user.put("a", &data).unwrap();

    // Only the source's block decays, and without a base it has to be read again.
    let places = places_of(&cluster.fleet.nodes[0], &data);
    let whole = backup_keeping_one(cluster);
    for place in places {
        place.overwrite(&[!data[0]]);
    }
    cluster.run(&format!("snap rm fs/{} --yes", whole.replace("copy@", "home@")));

    for _ in 0..2 {
        backup_keeping_one(cluster);
        assert_eq!(damaged(cluster, "fs", &whole), json!([]));
        assert_eq!(problems_of(cluster, "fs/copy"), json!(["lost_data"]));
    }

    let stream = cluster.dir.path().join("stream");
    cluster.run(&format!("image export fs/home {} --stream --skip-lost", stream.display()));
    cluster.run(&format!("image import {} fs/imported --pool p", stream.display()));
    assert_eq!(problems_of(cluster, "fs/imported"), json!(["lost_data"]));

    user.write(handle, 0, &pattern(2, BLOCK)).unwrap();
    backup_keeping_one(cluster);
    assert_eq!(problems_of(cluster, "fs/copy"), json!([]));
    assert!(cluster.fails(&["fs", "check", &whole]).contains("no snapshot"));
}

#[test]
fn zeroes_over_a_skipped_block_reach_the_backup() {
    use_short_leases();
    let cluster = with_one_copy(1);
    cluster.run("fs create home --pool p");
    let rig = Rig::on(cluster, None, 1);
    let user = User::keyless(&rig, "home");
    let data = pattern(1, 2 * BLOCK);
    let file = user.put("a", &data).unwrap();
    data.chunks(BLOCK).for_each(|block| spoil(&rig.cluster, block));

    for done in [0, BLOCK] {
        let backup = backup_keeping_one(&rig.cluster);
        assert_eq!(damaged(&rig.cluster, "fs", &backup), json!([["/a", 2 * BLOCK - done]]));
        user.write(file, done as u64, &[0; BLOCK]).unwrap();
    }
    assert!(User::keyless(&rig, &backup_keeping_one(&rig.cluster)).get("a").unwrap() == [0; 2 * BLOCK]);
}

#[test]
fn a_resumed_backup_remembers_what_was_skipped_before_the_cut() {
    use_short_leases();
    let cluster = with_one_copy(1);
    cluster.run("fs create home --pool p");
    let rig = Rig::on(cluster, None, 1);
    let cluster = &rig.cluster;
    let user = User::keyless(&rig, "home");
    user.put("a", &pattern(1, BLOCK)).unwrap();
    for seed in 2..10 {
        user.put(&seed.to_string(), &pattern(seed, MIB)).unwrap();
    }
    spoil(cluster, &pattern(1, BLOCK));

    let login = cluster.dir.path().join("login");
    let receiver =
        format!("DRYSTONE_CLUSTER={} {}", cluster.fleet.cluster_flag(), testbed_system::binary().display());
    std::fs::write(&login, format!("shift; stdbuf -o0 head -c 6M | {receiver} \"$@\"")).unwrap();
    cluster.fails(&[
        "image",
        "send",
        "fs/home",
        "--as",
        "fs/copy",
        "--via",
        &format!("sh {}", login.display()),
    ]);

    // The block is good again, so the source cannot tell that it was skipped.
    spoil(cluster, &pattern(1, BLOCK));
    let transfers = send(cluster)["transfers"].take();
    assert!(transfers[0]["resumed_bytes"].as_u64().unwrap() > DATA_AT, "{transfers}");
    let [resumed, next] =
        [0, 1].map(|index| format!("copy@{}", transfers[index]["snapshot"].as_str().unwrap()));
    assert_file_is_lost(&rig, &resumed);
    assert!(User::keyless(&rig, &next).get("a").unwrap() == pattern(1, BLOCK));
}

#[test]
fn backups_go_on_past_lost_names_and_keep_the_last_whole_one() {
    use_short_leases();
    let cluster = with_one_copy(1);
    cluster.run("fs create home --pool p");
    let mut rig = Rig::on(cluster, None, 1);
    let user = User::keyless(&rig, "home");
    user.put("first", b"first").unwrap();
    let whole = backup_keeping_one(&rig.cluster);

    let name = |index: usize| format!("name-{index:03}-{}", "x".repeat(200));
    for index in 0..100 {
        user.put(&name(index), b"later").unwrap();
    }
    force_checkpoint(&user);
    rig.stop(0);
    rig.cluster.fleet.stop_all().unwrap();
    spoil_page_of_names(&rig.cluster.fleet.nodes[0], &name(50));
    rig.cluster.start_node(0);
    rig.start_service(0);

    let cluster = &rig.cluster;
    for _ in 0..2 {
        let backup = backup_keeping_one(cluster);
        let reader = User::keyless(&rig, &backup);
        assert_eq!(reader.get(&name(0)).unwrap(), b"later");
        assert_eq!(reader.get(&name(50)).err(), Some(Error::Io));
        cluster.fails(&["fs", "check", &backup]);
    }
    cluster.run(&format!("fs check {whole}"));

    assert_eq!(problems_of(cluster, "fs/copy"), json!(["damaged_names"]));
    assert!(cluster.fails(&["fs", "check", "copy"]).contains("repair its source"));
    let plan = cluster.command(&["fs", "repair", "copy", "--dry-run"]).output().unwrap();
    assert!(format!("{plan:?}").contains("continues only after a rollback"), "{plan:?}");
    cluster.run("fs repair home --yes");

    let backup = backup_keeping_one(cluster);
    assert_eq!(problems_of(cluster, "fs/copy"), json!([]));
    cluster.fails(&["fs", "check", &whole]);
    assert_eq!(User::keyless(&rig, &backup).get(&name(0)).unwrap(), b"later");
    cluster.run(&format!("fs check {backup}"));
}

#[test]
fn a_repair_warns_of_a_good_copy_that_is_down_or_back() {
    use_short_leases();
    let cluster = TestCluster::start(3);
    cluster.run("pool create p --copies 3 --pgs 4");
    cluster.settle();
    cluster.run("fs create home --pool p");
    let mut rig = Rig::on(cluster, None, 1);
    let user = User::keyless(&rig, "home");
    let name = |index: usize| format!("name-{index:03}-{}", "x".repeat(200));
    for index in 0..100 {
        user.put(&name(index), b"data").unwrap();
    }
    force_checkpoint(&user);

    rig.stop(0);
    rig.cluster.fleet.kill(VICTIM).unwrap();
    wait_until("the missing copies", || rig.cluster.run("status").contains("lack copies"));
    for node in &rig.cluster.fleet.nodes[..VICTIM] {
        spoil_page_of_names(node, &name(50));
    }

    let repair = |cluster: &TestCluster, flags: &[&str]| {
        let output = cluster.command(&["fs", "repair", "home"]).args(flags).output().unwrap();
        said(&output) + &String::from_utf8_lossy(&output.stdout)
    };
    assert!(repair(&rig.cluster, &["--dry-run"]).contains("bring back any disk"));
    rig.cluster.run("fs repair home --yes");

    rig.cluster.start_node(VICTIM);
    wait_until("the healed snapshot", || {
        repair(&rig.cluster, &["--finish", "--dry-run"]).contains("first copy from it")
    });
}

/// Leaves `home` as a stream does that has skipped its file: only the ledger knows of the loss. Returns the ledger.
fn skip_the_file(cluster: &TestCluster) -> Vec<u8> {
    let mut ledger = Ledger::default();
    ledger.add_skipped(std::iter::once(DATA_AT..DATA_AT + MIB as u64));

    write(cluster, "fs/home", DATA_AT as usize, &vec![0; MIB]);
    write(cluster, "fs/home", LEDGER_AT as usize, &ledger.encode());
    ledger.encode()
}

/// The loss shows with and without a leader, and later zeroes are data.
fn assert_only_the_file_is_lost(mut rig: Rig) {
    assert_eq!(damaged(&rig.cluster, "fs", "home"), json!([["/a", BLOCK]]));

    rig.start_service(0);
    let user = User::keyless(&rig, "home");
    user.put("zeroes", &[0; BLOCK]).unwrap();
    assert!(user.get("zeroes").unwrap() == [0; BLOCK]);
    assert_file_is_lost(&rig, "home");
}

#[test]
fn an_unreadable_ledger_does_not_count_as_empty() {
    use_short_leases();
    for is_bad_block in [false, true] {
        let cluster = with_one_copy(1);
        cluster.run("fs create home --pool p");
        let rig = with_a_file(cluster);

        let ledger = skip_the_file(&rig.cluster);
        if is_bad_block {
            spoil(&rig.cluster, &ledger);
        } else {
            write(&rig.cluster, "fs/home", LEDGER_AT as usize, &[b'?'; BLOCK]);
        }
        assert_only_the_file_is_lost(rig);
    }
}

#[test]
fn a_ledger_in_a_given_up_group_does_not_count_as_empty() {
    use_one_disk("it gives up all that a node has by retiring one disk");
    let cluster = with_one_copy(3);
    expose_next(&cluster, "p", &[VICTIM], &[LEDGER_AT]);
    cluster.run("fs create home --pool p");
    let rig = with_a_file(cluster);

    skip_the_file(&rig.cluster);
    give_up(&rig.cluster);
    assert_only_the_file_is_lost(rig);
}

/// Fills the log, so that earlier names reach the database.
fn force_checkpoint(user: &User) {
    for seed in 0..150 {
        let op =
            Op::SetXattr { name: "user.filler".into(), value: pattern(seed, 60_000), mode: XattrMode::Any };
        user.call(user.root, op).unwrap();
    }
}

/// Gives up stripes of a file system with a names pool, and rescues that from the other disks.
fn lose_with_a_names_pool(stripes: &[u64]) -> (Rig, Rescued) {
    let cluster = with_one_copy(3);
    cluster.run(&format!("pool create ssd --copies 1 --pgs {PGS}"));
    cluster.settle();
    expose_next(&cluster, "ssd", &[VICTIM], stripes);
    cluster.run("fs create home --pool p --names-pool ssd");
    let mut rig = Rig::on(cluster, None, 1);
    let user = User::keyless(&rig, "home");
    user.put("a", &pattern(1, BLOCK)).unwrap();
    if stripes[0] < DATA_AT {
        force_checkpoint(&user);
    }
    rig.stop(0);

    give_up(&rig.cluster);
    rig.cluster.settle();
    wait_for_catalogues_of(&rig.cluster, 0..VICTIM);
    rig.cluster.fleet.stop_all().unwrap();
    let rescued = Rescued::from(&rig.cluster, &[0, 1], "fs/home");

    rig.cluster.fleet.start_all().unwrap();
    rig.start_service(0);
    (rig, rescued)
}

#[test]
fn a_loss_in_the_data_pool_spares_the_names() {
    use_short_leases();
    use_one_disk("it gives up all that a node has by retiring one disk");
    let (rig, rescued) = lose_with_a_names_pool(&[DATA_AT]);
    rescued.assert_damaged("a", &pattern(1, BLOCK));
    assert_eq!(rescued.outcome["repaired"], false);

    assert_file_is_lost(&rig, "home");
    assert_eq!(rig.cluster.data("fs repair home --yes")["repaired"], false);
}

#[test]
fn a_loss_in_the_names_pool_is_repaired() {
    const LOG_MIRROR_AT: u64 = 296 << 20;

    use_short_leases();
    use_one_disk("it gives up all that a node has by retiring one disk");
    // The first stripe has the header and the start of the log.
    let (rig, rescued) = lose_with_a_names_pool(&[0, LOG_MIRROR_AT]);
    assert_eq!(rescued.outcome["repaired"], true);
    assert!(rescued.read("a") == pattern(1, BLOCK));

    assert!(rig.cluster.fails(&["fs", "check", "home"]).contains("drystone fs repair home"));
    assert_eq!(rig.cluster.data("fs repair home --yes")["repaired"], true);
    assert!(User::keyless(&rig, "home").get("a").unwrap() == pattern(1, BLOCK));
    assert_eq!(damaged(&rig.cluster, "fs", "home"), json!([]));
    await_problems(&rig.cluster, &[]);
}
