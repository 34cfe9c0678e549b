//! The records of losses: what holds without them, and the warnings and the advice that follow from them.

use admin_cluster::cluster::Contact;
use admin_cluster::data::lost::volume_losses;
use admin_volumes::check::recheck;
use meta::txn::losses::record_verdict;
use placement::files::{DATA_AT, Kind};
use placement::losses::{KnownLosses, LOSS_INDEX, Ledger, LossId, LossIndex, VOLUME_LOSSES};
use reactor::Mono;
use s3_protocol::{BucketSetting, DefaultRetention, LockMode, Op};
use serde_json::json;
use support_os::Stop;
use testbed_system::api::ApiRig;
use testbed_system::damage::{await_problems, flip, spoil};
use testbed_system::files::rig::Rig;
use testbed_system::files::user::User;
use testbed_system::losing::*;
use testbed_system::s3::rig::{S3Rig, bucket, get, put};
use testbed_system::trees::BLOCK;
use testbed_system::{TestCluster, pattern, use_one_disk, use_short_leases, wait_until};
use volume::lost::{LedgerHost, LedgerKeeper};
use wire::ImageId;
use wire::control::Write;

#[test]
fn a_loss_is_an_error_without_its_record() {
    use_one_disk("it gives up all that a node has by retiring one disk");
    let cluster = with_one_copy(3);
    create_exposed(&cluster, "fs", "home");
    let mut rig = with_a_file(cluster);
    give_up(&rig.cluster);

    let mut admin = rig.cluster.admin();
    let index: serde_json::Value = admin.value(LOSS_INDEX).unwrap().unwrap_or_default();
    let garble = |key: &str| meta::txn::put(key.to_owned(), &7).unwrap();
    let cases = [
        vec![Write::Delete { key: VOLUME_LOSSES.to_owned() }],
        vec![garble(VOLUME_LOSSES), garble(LOSS_INDEX)],
        vec![meta::txn::put(LOSS_INDEX.to_owned(), &index).unwrap()],
    ];
    for writes in cases {
        admin.txn(Vec::new(), writes).unwrap();
        await_problems(&rig.cluster, &[("lost_data", "fs/home")]);
        assert_file_is_lost(&rig, "home@before");
    }

    rig.start_service(0);
    let user = User::keyless(&rig, "home");
    user.put("zeroes", &[0; BLOCK]).unwrap();
    assert_file_is_lost(&rig, "home");

    // The check has written a new record, which does not describe the loss either.
    assert_file_is_lost(&rig, "home@before");
    assert!(user.get("zeroes").unwrap() == [0; BLOCK]);
    user.remove("a").unwrap();
    await_problems(&rig.cluster, &[]);
}

/// An index in which each of these volumes has had a loss of its own.
fn index_of(volumes: &[ImageId]) -> Write {
    let hit = volumes.iter().map(|volume| (LossId(volume.0 as u32), [*volume].into())).collect();
    meta::txn::put(LOSS_INDEX.to_owned(), &LossIndex { hit, ..LossIndex::default() }).unwrap()
}

#[test]
fn removed_clones_leave_the_records_and_other_losses_outdate_no_check() {
    let cluster = with_one_copy(1);
    let mut admin = cluster.admin();
    let [home, other] = ["home", "other"].map(|name| {
        cluster.run(&format!("fs create {name} --pool p"));
        admin.image(&format!("fs/{name}")).unwrap().id
    });
    cluster.run("snap create fs/home@before");

    admin.txn(Vec::new(), vec![index_of(&[home])]).unwrap();
    let seen = volume_losses(&mut admin).unwrap();
    admin.txn(Vec::new(), vec![index_of(&[home, other])]).unwrap();
    admin
        .apply("the verdict", &[VOLUME_LOSSES.to_owned()], |keys| record_verdict(keys, &seen, home, None))
        .unwrap();
    assert_eq!(volume_losses(&mut admin).unwrap().verdict(home), None);

    for _ in 0..3 {
        cluster.run("fs clone home@before copy");
        let copy = admin.image("fs/copy").unwrap().id;
        assert_eq!(volume_losses(&mut admin).unwrap().volumes(), [home, other, copy].into());
        admin.edit::<()>(meta::txn::edit::Edit::Remove { image: copy, from_trash: false }).unwrap();
    }
}

#[test]
fn the_service_of_a_closed_cluster_ends_a_warning_and_leaves_no_snapshot() {
    let rig = ApiRig::closed(1);
    rig.ok("fs create home --pool p");
    let key = drystone::KeySource::file(&rig.secret);
    User::of(rig.cluster.fleet.controls(), "home", key.clone()).put("a", &pattern(1, BLOCK)).unwrap();

    let contact = Contact { cluster: Some(rig.cluster.fleet.cluster_flag()), key, ..Contact::default() };
    let mut admin = contact.connect().unwrap();
    let home = admin.image("fs/home").unwrap().id;

    admin.txn(Vec::new(), vec![index_of(&[home])]).unwrap();
    wait_until("the service's check", || volume_losses(&mut admin).unwrap().verdict(home).is_none());
    assert_eq!(volume_losses(&mut admin).unwrap().volumes(), [home].into());
    assert!(admin.snapshots(home).unwrap().iter().all(|snapshot| snapshot.hidden));

    // The volume's user can check and clone it, too.
    let file = rig.cluster.dir.path().join("user").display().to_string();
    rig.ok(&format!("key create user --image fs/* --output {file}"));
    for line in ["fs check home", "snap create fs/home@s", "fs clone home@s copy", "fs check copy"] {
        rig.cluster.run(&format!("--key-file {file} {line}"));
    }
    assert_eq!(volume_losses(&mut admin).unwrap().volumes().len(), 2);
}

#[test]
fn a_check_advises_waiting_for_a_copy_that_is_down() {
    use_short_leases();
    let cluster = TestCluster::start(3);
    cluster.run("pool create p --copies 3 --pgs 4");
    cluster.settle();
    cluster.run("fs create home --pool p");
    let mut rig = Rig::on(cluster, None, 1);
    let user = User::keyless(&rig, "home");
    let data = pattern(1, BLOCK);
    user.put("a", &data).unwrap();

    rig.cluster.fleet.stop(VICTIM).unwrap();
    wait_until("the missing copies", || rig.cluster.run("status").contains("lack copies"));
    rig.cluster.fleet.nodes[..VICTIM].iter().for_each(|node| flip(node, &data));
    assert!(user.get("a").is_err());
    await_problems(&rig.cluster, &[("lost_blocks", "fs/home")]);

    let advice = rig.cluster.fails(&["fs", "check", "home"]);
    assert!(advice.contains("a disk that is down") && !advice.contains("delete"), "{advice}");
    let unattended = recheck(&mut rig.cluster.admin(), Kind::FileSystem, "home", Stop::never());
    assert!(unattended.unwrap_err().to_string().contains("a disk that is down"));

    rig.cluster.start_node(VICTIM);
    wait_until("the good copy", || user.get("a").is_ok_and(|read| read == data));
    assert_eq!(damaged(&rig.cluster, "fs", "home"), json!([]));
}

#[test]
fn replacing_a_locked_version_ends_the_warning() {
    use_short_leases();
    use_one_disk("it gives up all that a node has by retiring one disk");
    for kind in ["lost_data", "lost_blocks"] {
        let is_given_up = kind == "lost_data";
        let cluster = with_one_copy(if is_given_up { 3 } else { 1 });
        if is_given_up {
            create_exposed(&cluster, "s3", "main");
        } else {
            cluster.run("s3 create main --pool p");
        }

        let rig = S3Rig::on(cluster, 1, false);
        let id = rig.client().block_on(async |store| {
            let id = bucket(&store, "all").await;
            let retention = DefaultRetention { mode: LockMode::Compliance, count: 1, is_years: true };
            for setting in [BucketSetting::Versioning(true), BucketSetting::Lock(Some(retention))] {
                store.call::<()>(Op::SetBucket { bucket: id, setting }).await.unwrap();
            }
            put(&store, id, "one", &pattern(1, BLOCK)).await.unwrap();
            id
        });
        let assert_warns = || {
            assert!(rig.client().block_on(async |store| get(&store, "all", "one").await).is_err());
            await_problems(&rig.cluster, &[(kind, "s3/main")]);
            assert_eq!(damaged(&rig.cluster, "s3", "main")[0], json!(["all/one", BLOCK]));
        };

        if is_given_up {
            give_up(&rig.cluster);
        } else {
            spoil(&rig.cluster, &pattern(1, BLOCK));
        }
        assert_warns();

        rig.client().block_on(async |store| put(&store, id, "one", &pattern(2, BLOCK)).await.unwrap());
        await_problems(&rig.cluster, &[]);
        assert!(rig.cluster.run("s3 check main").contains("stays while it is locked"));

        if !is_given_up {
            wait_until("good health", || rig.cluster.data("status")["health"] == "ok");
            spoil(&rig.cluster, &pattern(2, BLOCK));
            assert_warns();
        }
    }
}

/// A leader whose ledger gives a disk's error while `stored` is `None`.
#[derive(Default)]
struct FailingDisk {
    stored: Option<Ledger>,
    in_use: Ledger,
}

impl LedgerHost for FailingDisk {
    type Error = ();

    fn read(&mut self) -> Result<Option<Ledger>, ()> {
        Ok(self.stored.clone())
    }

    fn write(&mut self, ledger: &Ledger) -> Result<bool, ()> {
        self.stored = Some(ledger.clone());
        Ok(true)
    }

    fn news(&mut self) -> Option<KnownLosses> {
        None
    }

    fn settle(&mut self, ledger: &mut Ledger) -> Result<(), ()> {
        ledger.settle(DATA_AT + 1);
        self.in_use = ledger.clone();
        Ok(())
    }
}

#[test]
fn a_ledger_with_a_disk_error_is_replaced_only_if_that_lasts() {
    for does_last in [false, true] {
        let mut keeper = LedgerKeeper::default();
        let mut run = |host: &mut FailingDisk, seconds: std::ops::Range<u64>| {
            seconds
                .for_each(|second| keeper.update(host, ImageId(1), Mono(0).plus_ms(1000 * second)).unwrap());
        };
        let earlier_data = DATA_AT..DATA_AT + 1;

        let mut host = FailingDisk::default();
        run(&mut host, 0..60);
        assert!(host.in_use.suspects(&earlier_data) && host.stored.is_none());

        host.stored = (!does_last).then(Ledger::default);
        run(&mut host, 60..700);
        assert_eq!(host.in_use.suspects(&earlier_data), does_last);
        assert_eq!(host.stored, Some(host.in_use));
    }
}
