//! A key without quotas takes all that it can get of something shared, and the others continue.

use super::crowd::Crowd;
use super::tenants::Tenants;
use admin_cluster::{Failure, Kind};
use drystone::OpenMode;
use engine_control::restored::{Backup, spares};
use meta::txn::edit::Edit;
use meta::txn::losses::Records;
use meta::txn::put;
use placement::key;
use placement::losses::{AcceptedLoss, Loss};
use placement::quotas::NodeUsage;
use placement::trouble::Job;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use testbed_system::hosts::assert_says;
use testbed_system::{pattern, use_short_leases, wait_until};
use wire::control::{Change, MetaReply, MetaRequest};
use wire::query::Query;
use wire::{ImageId, Status};

/// Makes edits until one is refused with these words, and returns how many were made.
#[track_caller]
fn exhaust(tenants: &Tenants, who: &str, words: &str, edit: impl Fn(usize) -> Edit) -> usize {
    let mut cluster = tenants.admin(who);
    let refused = (0..2_000).find_map(|number| Some((number, cluster.edit::<Value>(edit(number)).err()?)));
    let (count, refusal) = refused.expect("a refusal");
    assert_says(&refusal.to_string(), words);
    assert_eq!(refusal.kind(), Kind::Full);
    count
}

fn labelled(name: String, labels: u64) -> Edit {
    let labels = (0..labels).map(|number| (format!("l{number}"), "x".repeat(1900))).collect();
    Edit::Create { pool: "p".into(), name, size_bytes: 1 << 20, labels }
}

#[test]
fn one_key_cannot_use_up_the_metadata() {
    let tenants = Tenants::single();
    assert!(
        exhaust(&tenants, "anna", "share of the cluster's metadata", |n| labelled(format!("anna-{n}"), 4))
            > 200
    );
    exhaust(&tenants, "anna", "grants more with --max-metadata", |n| labelled(format!("anna-small{n}"), 0));
    tenants.ok("bob", "image create bob-vm --size 1M; snap create bob-vm@a; snap create bob-vm@b");

    tenants.open("anna", "anna-0", OpenMode::Exclusive).write_at(0, &pattern(1, 4096)).unwrap();
    tenants.ok(
        "anna",
        "image export anna-1 -; trash move anna-2; image rm anna-3; image create anna-new --size 1M",
    );

    // What the disks have no room for is left out from the end of this list.
    let mut root = tenants.admin("root");
    let (revision, items) = root.copy_of("/").unwrap();
    let backup = Backup::of(&engine_control::MetaCopy { revision, items }, 0).unwrap();
    assert_eq!(spares(&backup)[0].0, root.image("bob-vm").unwrap().id);

    // A quota replaces the share, but does not reach into the reserve.
    tenants.ok("root", "key edit anna --max-metadata 1G");
    assert!(exhaust(&tenants, "anna", "metadata", |n| labelled(format!("anna-more{n}"), 4)) > 20);
    tenants.ok(
        "root",
        "key create carl --all-images; image create spare --size 1M; pool create q --copies 1 --pgs 8",
    );
}

#[test]
fn one_key_cannot_use_up_the_leaders_or_the_voters_memory() {
    let tenants = Tenants::single();
    let file_system = |number| Edit::CreateFileSystem {
        pool: "p".into(),
        names_pool: None,
        name: format!("fs/anna-{number}"),
        labels: Vec::new(),
        bytes: None,
        files: None,
    };
    assert_eq!(exhaust(&tenants, "anna", "that the services can lead", file_system), 42);
    tenants.ok("anna", "fs stop anna-0; fs create anna-new");
    tenants.refuses("anna", "fs start anna-0", "--max-volumes");
    tenants.ok("bob", "fs create bob");
    tenants.ok("root", "key edit anna --max-volumes 50");
    tenants.ok("anna", "fs start anna-0");

    let mut root = tenants.admin("root");
    let lease = 77;
    Crowd::of(&tenants, "root", 1).ask(|_| MetaRequest::LeaseKeep { lease, ttl_ms: 600_000 });
    let turn = |image, number: usize| Edit::TakeTurn {
        image,
        target: number.to_string(),
        process: "x".repeat(7_000),
        lease,
    };
    let image = root.image("fs/anna-1").unwrap().id;
    exhaust(&tenants, "anna", "image send", |number| turn(image, number));
    assert!(tenants.admin("bob").edit::<bool>(turn(root.image("fs/bob").unwrap().id, 0)).unwrap());
}

#[test]
fn one_keys_schedules_and_jobs_leave_turns_to_others() {
    let tenants = Tenants::single();
    let mut root = tenants.admin("root");
    let mut jobs = BTreeMap::new();
    for name in (0..100).map(|number| format!("anna-{number}")).chain(["bob".to_owned()]) {
        let image = root.create_image(&name, "p", 1 << 20).unwrap().id;
        root.edit::<Value>(Edit::Schedule { image, periods: vec![(1, 1)], at_s: None, off: false }).unwrap();
        jobs.insert((image, Job::Flatten), false);
    }
    wait_until("the last image's snapshot", || tenants.usage("bob").used.snapshots > 0);

    let mut view = meta::view::View::default();
    let mut accounts = meta::usage::Accounts::default();
    for item in root.copy_of("/").unwrap().1 {
        accounts.replace(&item.key, None, Some(&item));
        view.apply(&Change::Put(item));
    }
    accounts.assign(&view);
    meta::usage::share_workers(&accounts, &mut jobs);
    let names = Vec::from_iter(jobs.keys().map(|(image, _)| view.image_records()[image].name.as_str()));
    assert_eq!(names, ["anna-0", "bob"]);
}

#[test]
fn thousands_of_clones_do_not_displace_another_volumes_loss() {
    let loss: Loss =
        serde_json::from_value(json!({"pool": 1, "pg_count": 8, "pgs": [3], "epochs": 9})).unwrap();
    let parent = ImageId(1);
    let other = ImageId(20_000);
    let clones = (2..10_000).map(|clone| (ImageId(clone), vec![ImageId(clone), parent]));
    let volumes = clones.chain([parent, other].map(|volume| (volume, vec![volume]))).collect();

    let accepted = AcceptedLoss { loss, volumes };
    let mut records = Records::default();
    records.index.add(&accepted);
    records.record.accepted.push(accepted);

    let Records { record, index } = records.merge(Records::default());
    let described = &record.accepted[0].volumes;
    assert!(described.len() < 10_000 && described.contains_key(&parent) && described.contains_key(&other));
    assert_eq!(index.hit.values().flatten().count(), 10_000);
}

#[test]
fn one_key_cannot_use_up_the_leases_or_a_nodes_requests() {
    use_short_leases();
    let tenants = Tenants::start(3, "--copies 1");
    let mut anna = Crowd::of(&tenants, "anna", 4);
    let mut bob = Crowd::of(&tenants, "bob", 4);

    // Nearly all of anna's leases are kept through a further node, as its record says.
    let elsewhere = NodeUsage { leases: [("anna".to_owned(), 10_750)].into(), ..NodeUsage::default() };
    tenants
        .admin("root")
        .txn(Vec::new(), vec![put("/usage/0000000099".into(), &elsewhere).unwrap()])
        .unwrap();
    let range = |prefix: &'static str| move |_| MetaRequest::Range { prefix: prefix.into(), limit: 1 };
    anna.ask(range("/usage/"));

    let keep = |lease| MetaRequest::LeaseKeep { lease, ttl_ms: 10_000 };
    assert_eq!([anna.ask(keep), bob.ask(keep)], [2, 4]);

    // Without a quorum, requests stay in flight.
    for index in [1, 2] {
        tenants.cluster.fleet.signal(index, Signal::STOP).unwrap();
    }
    (0..50).for_each(|ticket| anna.send(ticket, range(key::CLUSTER)));
    anna.until(|sessions| sessions.replies.contains(&MetaReply::failed(Status::Busy)));
    assert_eq!(bob.ask(range(Query::Usage.key())), 4);
}
