//! An image moves to another pool with all that belongs to it, whatever happens meanwhile.

use crate::recovery::damage::assert_has;
use admin_cluster::context::{Bar, Context, ProgressEvent};
use admin_cluster::operation::Operation;
use admin_cluster::{Failure, Kind};
use admin_transfer::operations::relocate::MoveImage;
use drystone::OpenMode;
use meta::txn::edit::Edit;
use meta::txn::edit::claim::ClaimedImage;
use serde_json::json;
use std::cell::Cell;
use std::rc::Rc;
use testbed_system::damage::places_of;
use testbed_system::moving::{Belongings, kill_move, pool_name, two_pools};
use testbed_system::sending::{Pair, script, snapshots, words};
use testbed_system::trees::{BLOCK, MIB, becomes};
use testbed_system::{TestCluster, pattern, said, wait_until};

const MOVE: &str = "image move i --pool cold";

/// Moves `i`, and calls `meanwhile` as each stream begins, with its number from 0.
fn move_with(cluster: &Rc<TestCluster>, meanwhile: impl Fn(&TestCluster, u32) + 'static) -> Result<(), Kind> {
    let shared = cluster.clone();
    let streams = Cell::new(0);
    let bar = Bar::new(move |step| {
        if let ProgressEvent::Restart = step {
            meanwhile(&shared, streams.replace(streams.get() + 1));
        }
    });
    move_with_bar(cluster, bar).map_err(|error| error.kind())
}

fn move_with_bar(cluster: &TestCluster, bar: Bar) -> Result<(), admin_cluster::Error> {
    struct Watching(Cell<Option<Bar>>);
    impl Context for Watching {
        fn bar(&self, _: &'static str, _: Option<u64>) -> Bar {
            self.0.take().unwrap()
        }
    }

    let request = MoveImage { name: "i".into(), pool: Some("cold".into()), names_pool: None };
    request.run(&mut cluster.admin(), &Watching(Cell::new(Some(bar)))).map(drop)
}

#[test]
fn a_move_keeps_settings_snapshots_and_clones_and_frees_the_old_pool() {
    let cluster = &two_pools();
    script(cluster, "snap create i@branch; snap protect i@branch; image clone i@branch c; snap rollback i@s");
    script(cluster, "image resize i --size 2M --shrink; snap create i@small; image resize i --size 4097K");
    script(
        cluster,
        "image set i --iops 5000; image label i virtio.serial=abc; snap schedule i --every 9000d --keep 2",
    );
    becomes("the snapshots", &json!(4), || json!(snapshots(cluster, "i").len()));
    cluster.write("i", 0, &pattern(3, BLOCK));
    let before = Belongings::of(cluster);

    let copied = cluster.command(&words("image copy i x --pool cold --no-wait")).output().unwrap();
    assert_has(&said(&copied), "snapshots, schedule, limits, labels");
    cluster.run("image rm x");
    for spec in ["i", "i@s"] {
        let _user = cluster.client().open(spec, OpenMode::ReadOnly).unwrap();
        cluster.refuses(MOVE, "in_use", &format!("process {} ", std::process::id()));
    }
    let stored = json!(3 * MIB + MIB / 4 + BLOCK);
    becomes("the plan", &stored, || cluster.data(&format!("{MOVE} --dry-run"))["copy_bytes"].take());
    assert_eq!(cluster.names("image ls --all").len(), 2);

    assert_eq!(cluster.data(MOVE)["pool_name"], "cold");
    assert_eq!(Belongings::of(cluster), before);
    becomes("its space", &stored, || cluster.data("image info i")["space"]["used_bytes"].take());
    assert_eq!(
        cluster.data("log").as_array().unwrap().last().unwrap()["text"],
        "moved image i from p to cold"
    );

    assert!(cluster.export("c") == cluster.export("i@branch"));
    cluster.refuses("image rm i", "protected", "i@branch");
    script(cluster, "image move c --pool cold; pool rm p");
    assert!(cluster.export("c") == cluster.export("i@branch"));
}

#[test]
fn a_move_follows_what_others_do_meanwhile() {
    let cluster = &Rc::new(two_pools());
    script(cluster, "snap create i@t");
    let moved = move_with(cluster, |cluster, stream| {
        // That of the image itself.
        if stream == 2 {
            cluster.refuses("image move i --cancel", "in_use", "process");
            script(cluster, "snap rm i@t --force; snap rename i@s t; snap create i@s; image label i k=v");
            cluster.write("i", 0, &pattern(3, BLOCK));
        }
    });
    assert_eq!(moved, Ok(()));

    assert_eq!(snapshots(cluster, "i"), ["t", "s"]);
    assert_eq!(cluster.data("image label i"), json!({ "k": "v" }));
    let mut data = pattern(1, 3 * MIB);
    assert!(cluster.export("i@t") == data);
    data[MIB..][..MIB / 4].copy_from_slice(&pattern(2, MIB / 4));
    assert!(cluster.export("i@s") == data);
    data[..BLOCK].copy_from_slice(&pattern(3, BLOCK));
    assert!(cluster.export("i") == data);
}

#[test]
fn a_move_that_is_killed_is_resumed_or_undone() {
    let cluster = &two_pools();
    let before = Belongings::of(cluster);
    cluster.settle();
    kill_move(cluster, "cold", 7);
    script(cluster, "image move i --cancel");
    assert_eq!(Belongings::of(cluster), before);

    for nth in [1, 4, 9] {
        kill_move(cluster, "cold", nth);
    }
    cluster.run(MOVE);
    assert_eq!(Belongings::of(cluster), before);
    assert_eq!(cluster.names("image ls --all"), ["i"]);
    assert_eq!(pool_name(cluster), "cold");
}

#[test]
fn a_move_that_has_lost_its_claim_writes_nothing() {
    let cluster = &Rc::new(two_pools());
    // The first stream ends with this object. Compaction would copy a part of one.
    let object = pattern(9, wire::OBJECT_BYTES);
    let copies = || places_of(&cluster.fleet.nodes[0], &object[..BLOCK]).len();
    cluster.write("i", 3 * MIB - object.len(), &object);
    script(cluster, "snap rm i@s");
    let before = Belongings::of(cluster);
    let originals = copies();
    assert!(originals > 0);

    let shared = cluster.clone();
    let has_hung = Cell::new(false);
    let bar = Bar::new(move |step| {
        if matches!(step, ProgressEvent::Position(1..)) && !has_hung.replace(true) {
            // This is the first step of another run, once no node knows of this one's connection.
            let mut admin = shared.admin();
            let staging = admin.images().unwrap().into_iter().find(|image| image.name != "i").unwrap();
            let claim = Edit::Claim { image: staging.id, name: staging.name, owner: 7 };
            admin.edit::<ClaimedImage>(claim).unwrap();
            // This returns when all primaries know of that step.
            script(&shared, "snap create i@taken; snap rm i@taken");
        }
    });
    assert!(move_with_bar(cluster, bar).is_err());
    assert_eq!(copies(), originals);

    wait_until("the next run", || cluster.command(&words(MOVE)).output().unwrap().status.success());
    assert_eq!(Belongings::of(cluster), before);
}

#[test]
fn the_source_stays_if_its_copy_has_decayed() {
    let cluster = &Rc::new(two_pools());
    let before = Belongings::of(cluster);
    let places = |cluster: &TestCluster| places_of(&cluster.fleet.nodes[0], &pattern(1, BLOCK));
    let original = places(cluster);
    let moved = move_with(cluster, move |cluster, stream| {
        if stream == 1 {
            let copy = places(cluster).into_iter().find(|place| !original.contains(place));
            copy.unwrap().overwrite(b"decayed");
        }
    });
    assert_eq!(moved, Err(Kind::Failed));
    assert_eq!(pool_name(cluster), "p");

    script(cluster, &format!("image move --cancel i; {MOVE}"));
    assert_eq!(Belongings::of(cluster), before);
}

#[test]
fn backups_stay_incremental_and_are_pruned_when_either_end_has_moved() {
    let mut pair = Pair::new(MIB as u64);
    pair.work(0, MIB as u64);
    pair.heal("");
    for cluster in [&pair.here, &pair.there] {
        script(cluster, &format!("pool create cold --copies 1 --pgs 4; {MOVE}"));
    }

    pair.work(0, BLOCK as u64);
    let report = pair.heal("--keep 1");
    assert_eq!(report["transfers"][0]["data_bytes"], BLOCK);
    assert_eq!(report["warnings"], json!([]));
    assert_eq!(snapshots(&pair.there, "i").len(), 1);
}
