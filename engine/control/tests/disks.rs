//! Disks and clocks that are not what they should be, as the control core sees them.

use crate::rig::*;
use engine::msg::{DamagedPart, Fault, Opened, OpenedDisk};
use engine::{ToControl, ToData};
use engine_control::periods::MARK_MS;
use engine_control::txn::{self, PoolSpec};
use engine_control::{ControlConfig, Phase, StartupCause, StartupProblem};
use placement::{
    Disk, DiskRecord, FailureDomain, LogMark, NewDisk, PgRecord, Retired, Slice, SliceMark, SliceStat, key,
};
use reactor::Framing;
use std::collections::BTreeMap;
use wire::control::{Compare, Hello, MetaReply, MetaRequest, Write};
use wire::{DiskUuid, PgId, Revision, SliceId};

const PGS: usize = 16;

fn registered(rig: &Rig, nodes: &[usize]) -> bool {
    nodes.iter().all(|node| rig.status(*node).phase == Phase::Registered)
}

/// Three nodes of two slices on one disk each, and a pool of three copies.
fn cluster(clocks: &[i64]) -> (Rig, Vec<usize>, Client) {
    cluster_with(3, clocks)
}

fn cluster_with(copies: u8, clocks: &[i64]) -> (Rig, Vec<usize>, Client) {
    let mut rig = Rig::new(&[1, 2, 3]);
    let nodes: Vec<usize> = (1..=3).map(|id| rig.start_node(id)).collect();
    rig.set_clocks(&nodes.iter().copied().zip(clocks.iter().copied()).collect::<Vec<_>>());
    rig.until(3000, "all registered", |rig| registered(rig, &nodes));
    let mut client = rig.client();
    client.connect(&mut rig, address(1), Framing::Frames);
    let _: Hello = client.hello(&mut rig, None);
    let spec = PoolSpec {
        name: "p".into(),
        copies,
        min_copies: None,
        code: None,
        pg_count: Some(PGS as u32),
        failure_domain: FailureDomain::Host,
        scrub: Default::default(),
    };
    let keys = client.read(&mut rig, &txn::reads_create_pool());
    let (_, txn) = txn::create_pool(&keys, &spec).unwrap();
    assert!(matches!(client.ask(&mut rig, txn), MetaReply::Applied { .. }));
    rig.until(1000, "PGs", |rig| records(rig, nodes[0]).len() == PGS);
    (rig, nodes, client)
}

fn records(rig: &Rig, node: usize) -> BTreeMap<PgId, PgRecord> {
    rig.core(node).view().pgs().iter().map(|(pg, entry)| (*pg, entry.record.clone())).collect()
}

fn given_up(rig: &Rig, node: usize) -> Vec<(u16, SliceId, String)> {
    rig.with_told(node, |(_, core, msg)| match msg {
        ToData::GiveUp { slice, why, .. } => Some((core.0, *slice, why.text.clone())),
        _ => None,
    })
}

/// The record of a node's disk.
fn disk_record(rig: &mut Rig, client: &mut Client, disk: DiskUuid) -> (DiskRecord, Revision) {
    let request = MetaRequest::Range { prefix: key::disk(disk), limit: 1 };
    let MetaReply::Range { items, .. } = client.ask(rig, request) else { panic!("no range") };
    (serde_json::from_str(&items[0].value).unwrap(), items[0].mod_revision)
}

const NEW: DiskUuid = DiskUuid(77);
const NEW_SLICES: [SliceId; 2] = [SliceId(771), SliceId(772)];

/// Somebody requests that node 2 takes a disk; how often, by now.
fn request(rig: &mut Rig, client: &mut Client, nodes: &[usize], ticket: u64) {
    let new = NewDisk { path: "/dev/new".into(), refused: None };
    let (key, value) = (key::new_disk(wire::NodeId(2), NEW), serde_json::to_string(&new).unwrap());
    let writes = vec![Write::Put { key, value, lease: None }];
    assert!(matches!(
        client.ask(rig, MetaRequest::Txn { compares: vec![], writes }),
        MetaReply::Applied { .. }
    ));
    let wanted = vec![(ticket, "/dev/new".to_owned())];
    rig.until(2000, "the node to want it", |rig| rig.status(nodes[1]).wanted_disks == wanted);
}

/// It has been opened, and so have its slices, with these generations.
fn open(rig: &mut Rig, nodes: &[usize], ticket: u64, generations: [u64; 2]) {
    let slice = |core: u16| Slice { id: NEW_SLICES[usize::from(core)], core, size_bytes: 1 << 30 };
    let disk = Disk { uuid: NEW, path: "/dev/new".into(), slices: vec![slice(0), slice(1)] };
    let slices = [0, 1].map(|core| (wire::CoreId(core), Vec::new())).to_vec();
    rig.tell(nodes[1], 0, ToControl::DiskOpened { ticket, result: Ok(OpenedDisk { disk, slices }) });
    rig.run(50);
    for ((core, slice), generation) in (0..).zip(NEW_SLICES).zip(generations) {
        assert!(
            !records(rig, nodes[0]).values().any(|record| record.names(slice)),
            "nothing counts on it yet"
        );
        let result = Ok(Opened { size_bytes: 1 << 30, generation, cuts: Default::default() });
        rig.tell(nodes[1], core, ToControl::SliceOpened { slice, result });
        rig.run(50);
    }
}

/// Why the request was refused.
fn refusal(rig: &mut Rig, client: &mut Client) -> Option<String> {
    let request = MetaRequest::Range { prefix: key::NEW_DISKS.into(), limit: 1 };
    let MetaReply::Range { items, .. } = client.ask(rig, request) else { panic!("no range") };
    serde_json::from_str::<NewDisk>(&items.first()?.value).unwrap().refused
}

#[test]
fn a_running_node_takes_a_disk_claims_it_and_is_given_placement_groups_for_it() {
    let (mut rig, nodes, mut client) = cluster(&[]);
    let session = rig.status(nodes[1]).session;
    request(&mut rig, &mut client, &nodes, 1);
    open(&mut rig, &nodes, 1, [3, 4]);
    rig.until(5000, "placement groups on it", |rig| {
        let records = records(rig, nodes[0]);
        NEW_SLICES.iter().all(|slice| records.values().any(|record| record.names(*slice)))
    });
    let (known, _) = disk_record(&mut rig, &mut client, NEW);
    assert_eq!((known.node.0, known.slices.iter().map(|mark| mark.generation).collect()), (2, vec![3, 4]));
    assert_eq!((refusal(&mut rig, &mut client), rig.status(nodes[1]).session), (None, session));
    // It is the node's own now: again it is the same, and its failure counts.
    let request = MetaRequest::Range { prefix: key::NEW_DISKS.into(), limit: 1 };
    let MetaReply::Range { items, .. } = client.ask(&mut rig, request) else { panic!("no range") };
    assert!(items.is_empty());
    let why = "gone".into();
    rig.tell(nodes[1], 0, ToControl::SliceFailed { slice: NEW_SLICES[0], why, fault: Fault::Disk });
    rig.until(2000, "the other slice to go", |rig| {
        given_up(rig, nodes[1]).iter().any(|(_, s, _)| *s == NEW_SLICES[1])
    });
}

#[test]
fn an_older_copy_of_a_disk_gets_nothing_from_a_running_node() {
    let (mut rig, nodes, mut client) = cluster(&[]);
    let marks = NEW_SLICES.map(|slice| SliceMark { slice, generation: 9, log: None }).to_vec();
    let known = DiskRecord {
        node: wire::NodeId(2),
        process: wire::SessionId(5),
        slices: marks,
        retired: None,
        gone_back: false,
        may_be_old: false,
    };
    let writes = vec![engine_control::txn::put(key::disk(NEW), &known).unwrap()];
    client.ask(&mut rig, MetaRequest::Txn { compares: vec![], writes });
    request(&mut rig, &mut client, &nodes, 1);
    open(&mut rig, &nodes, 1, [10, 9]);
    rig.run(500);
    let why = refusal(&mut rig, &mut client).expect("it is refused");
    assert!(why.contains("is an older copy of itself"), "{why}");
    assert_eq!(given_up(&rig, nodes[1]).len(), 2, "its slices are closed");
    assert!(!rig.core(nodes[0]).view().nodes()[&wire::NodeId(2)].disks.iter().any(|disk| disk.uuid == NEW));
    assert_eq!(disk_record(&mut rig, &mut client, NEW).0, known, "what is remembered stays");
    // What the closed slices still say is not a failure of the node's own.
    let why = "given up".into();
    rig.tell(nodes[1], 0, ToControl::SliceFailed { slice: NEW_SLICES[0], why, fault: Fault::Disk });
    rig.run(500);
    assert!(rig.status(nodes[1]).failed_slices.is_empty());
}

#[test]
fn a_request_that_is_withdrawn_leaves_nothing_behind() {
    let (mut rig, nodes, mut client) = cluster(&[]);
    request(&mut rig, &mut client, &nodes, 1);
    let key = key::new_disk(wire::NodeId(2), NEW);
    let writes = vec![Write::Delete { key }];
    client.ask(&mut rig, MetaRequest::Txn { compares: vec![], writes });
    rig.until(1000, "it to be forgotten", |rig| rig.status(nodes[1]).wanted_disks.is_empty());
    // The disk comes after all: nobody waits for it. The next request is another one.
    open(&mut rig, &nodes, 1, [3, 4]);
    rig.run(500);
    assert!(!records(&rig, nodes[0]).values().any(|record| record.names(NEW_SLICES[0])));
    request(&mut rig, &mut client, &nodes, 2);
    // The same when it is half open.
    let slice = |core: u16| Slice { id: NEW_SLICES[usize::from(core)], core, size_bytes: 1 << 30 };
    let disk = Disk { uuid: NEW, path: "/dev/new".into(), slices: vec![slice(0), slice(1)] };
    let result = Ok(OpenedDisk { disk, slices: Vec::new() });
    rig.tell(nodes[1], 0, ToControl::DiskOpened { ticket: 2, result });
    rig.run(50);
    let writes = vec![Write::Delete { key: key::new_disk(wire::NodeId(2), NEW) }];
    client.ask(&mut rig, MetaRequest::Txn { compares: vec![], writes });
    rig.until(1000, "its slices to be closed", |rig| given_up(rig, nodes[1]).len() == 2);
}

#[test]
fn placement_groups_leave_a_failed_slice_for_another_of_its_host() {
    let (mut rig, nodes, _) = cluster(&[]);
    let broken = slice(2, 0);
    assert!(records(&rig, nodes[0]).values().any(|record| record.names(broken)));
    let why = "device is gone".into();
    rig.tell(nodes[1], 0, ToControl::SliceFailed { slice: broken, why, fault: Fault::Slice });
    rig.run(200);
    rig.consent(nodes[1]);
    rig.until(2000, "other slices", |rig| {
        let records = records(rig, nodes[0]);
        let moved = |record: &PgRecord| {
            let other = record.target.contains(&slice(2, 1)) && record.acting.len() == 3;
            other && !record.target.contains(&broken) && !record.acting.contains(&broken)
        };
        records.values().all(moved)
    });
    assert!(given_up(&rig, nodes[1]).is_empty());
    // While the node is down nothing says that its slice has been repaired.
    rig.kill(nodes[1]);
    rig.run(3000);
    assert!(records(&rig, nodes[0]).values().all(|record| !record.target.contains(&broken)));
    // A new director has never heard that it failed.
    rig.kill(nodes[0]);
    let config = rig.config(1);
    let again = rig.start(config, Some(nodes[0]));
    let leads = |rig: &Rig| [again, nodes[2]].iter().any(|node| rig.status(*node).leading);
    rig.until(5000, "a leader", leads);
    rig.run(5000);
    assert!(registered(&rig, &[again, nodes[2]]));
    assert!(records(&rig, nodes[2]).values().all(|record| !record.target.contains(&broken)));
}

#[test]
fn a_slice_that_had_failed_leads_again_when_it_is_back_and_nobody_else_without_its_cores_word() {
    let (mut rig, nodes, _) = cluster(&[]);
    let bad = slice(2, 0);
    let led = |rig: &Rig| -> Vec<PgId> {
        records(rig, nodes[0]).into_iter().filter(|(_, r)| r.primary == Some(bad)).map(|(pg, _)| pg).collect()
    };
    let before = led(&rig);
    assert!(!before.is_empty());
    let why = "disk hangs".into();
    rig.tell(nodes[1], 0, ToControl::SliceFailed { slice: bad, why, fault: Fault::Hang });
    rig.run(1000);
    assert_eq!(rig.status(nodes[1]).failed_slices.len(), 1);
    let free = |record: &PgRecord| record.primary.is_none() && record.acting[0] == bad;
    assert!(before.iter().all(|pg| free(&records(&rig, nodes[0])[pg])), "it may be back and serve");
    let result = Ok(Opened { size_bytes: 1 << 30, generation: 9, cuts: Default::default() });
    rig.tell(nodes[1], 0, ToControl::SliceOpened { slice: bad, result });
    rig.until(2000, "it to lead again", |rig| led(rig) == before);
    assert!(rig.status(nodes[1]).failed_slices.is_empty());
}

#[test]
fn a_failed_disk_takes_its_slices_on_other_cores_along() {
    let (mut rig, nodes, _) = cluster(&[]);
    let why = "device is gone".into();
    rig.tell(nodes[1], 0, ToControl::SliceFailed { slice: slice(2, 0), why, fault: Fault::Disk });
    rig.until(1000, "the other core to hear", |rig| !given_up(rig, nodes[1]).is_empty());
    assert_eq!(given_up(&rig, nodes[1]), [(1, slice(2, 1), "device is gone".to_owned())]);
}

fn retire(rig: &mut Rig, client: &mut Client, disk: DiskUuid) {
    let (mut record, revision) = disk_record(rig, client, disk);
    record.retired = Some(Retired { at_ms: 1, ..Retired::default() });
    let compares = vec![Compare::ModRevision { key: key::disk(disk), revision }];
    let writes = vec![engine_control::txn::put(key::disk(disk), &record).unwrap()];
    assert!(matches!(client.ask(rig, MetaRequest::Txn { compares, writes }), MetaReply::Applied { .. }));
}

#[test]
fn a_disk_that_is_retired_under_a_running_node_is_given_up() {
    let (mut rig, nodes, mut client) = cluster(&[]);
    let disk = rig.config(2).disks[0].uuid;
    let before = records(&rig, nodes[0]);
    retire(&mut rig, &mut client, disk);
    rig.until(2000, "both cores to be told", |rig| given_up(rig, nodes[1]).len() == 2);
    // They may still answer what came before: nobody else may serve until they say that they do not. What another core
    // says of a slice counts for its own PG only.
    let (pg, epoch) = (PgId { pool: wire::PoolId(99), index: 0 }, wire::Epoch(1));
    rig.tell(nodes[1], 1, ToControl::OutOfSync { pg, epoch, slice: slice(2, 0), failed: true });
    rig.run(3000);
    assert_eq!(rig.core(nodes[0]).view().live()[&wire::NodeId(2)].failed, []);
    assert_eq!(records(&rig, nodes[0]), before);
    for core in 0..2 {
        let why = "retired".into();
        let failed = ToControl::SliceFailed { slice: slice(2, core), why, fault: Fault::Slice };
        rig.tell(nodes[1], core, failed);
    }
    rig.run(200);
    rig.consent(nodes[1]);
    rig.until(2000, "both slices to go", |rig| {
        let gone = |record: &PgRecord| {
            !record.acting.contains(&slice(2, 0)) && !record.acting.contains(&slice(2, 1))
        };
        records(rig, nodes[0]).values().all(gone)
    });
    assert!(registered(&rig, &nodes), "the node lives, as a voter for one");
    assert_eq!(rig.status(nodes[1]).failed_slices.len(), 2, "still on the map, it has to count as failed");
    off_the_map_it_is_forgotten(&mut rig, &nodes, &mut client, disk);
    // After a restart it has nothing to serve with, and lives all the same.
    rig.kill(nodes[1]);
    rig.run(2000);
    let config = rig.config(2);
    let again = rig.start(config, Some(nodes[1]));
    rig.until(3000, "it to live without a disk", |rig| {
        let retired = given_up(rig, again).iter().filter(|(.., why)| why.contains("retired")).count();
        retired == 2 && registered(rig, &[again])
    });
}

/// Takes a retired disk of node 2 out of the node's record. From then on nothing is said of it, whatever its cores
/// still report, and however often the node registers.
fn off_the_map_it_is_forgotten(rig: &mut Rig, nodes: &[usize], client: &mut Client, disk: DiskUuid) {
    let key = key::node(wire::NodeId(2));
    let MetaReply::Range { items, .. } =
        client.ask(rig, MetaRequest::Range { prefix: key.clone(), limit: 1 })
    else {
        panic!("no range")
    };
    let mut node: placement::Node = serde_json::from_str(&items[0].value).unwrap();
    node.disks.retain(|own| own.uuid != disk);
    let value = serde_json::to_string(&node).unwrap();
    let writes = vec![Write::Put { key, value, lease: None }];
    client.ask(rig, MetaRequest::Txn { compares: vec![], writes });
    rig.until(2000, "it to be forgotten", |rig| rig.status(nodes[1]).failed_slices.is_empty());
    let before = rig.status(nodes[1]).session;
    rig.cut(nodes[1], true);
    rig.run(5000);
    rig.cut(nodes[1], false);
    rig.until(5000, "another registration", |rig| {
        rig.status(nodes[1]).session != before && registered(rig, nodes)
    });
    for core in 0..2 {
        let stat = SliceStat { state: "failed: late".into(), used_bytes: 9, ..SliceStat::default() };
        rig.tell(nodes[1], core, ToControl::SliceStat { slice: slice(2, core), stat, generation: 1 });
        let failed = ToControl::SliceFailed { slice: slice(2, core), why: "late".into(), fault: Fault::Disk };
        rig.tell(nodes[1], core, failed);
    }
    rig.run(1000);
    assert_eq!(rig.status(nodes[1]).failed_slices, []);
    let stats = client.ask(rig, MetaRequest::Range { prefix: key::stats(wire::NodeId(2)), limit: 1 });
    let MetaReply::Range { items, .. } = stats else { panic!("no range") };
    assert!(items.iter().all(|item| item.value.contains("\"slices\":{}")), "{items:?}");
    let forgotten = rig.with_told(nodes[1], |(_, _, msg)| match msg {
        ToData::Forget { slice } => Some(*slice),
        _ => None,
    });
    assert_eq!(forgotten, [slice(2, 0), slice(2, 1)], "the cores are told, once");
}

#[test]
fn the_problem_of_a_disk_that_was_missing_at_the_start_ends_when_the_disk_is_retired() {
    const PATH: &str = "/dev/old";
    let (mut rig, nodes, mut client) = cluster(&[]);
    let problems = |rig: &Rig| rig.core(nodes[0]).view().nodes()[&wire::NodeId(2)].problems.clone();

    let mut config = rig.config(2);
    let disk = config.disks[0].uuid;
    config.disks[0].path = PATH.into();
    rig.kill(nodes[1]);
    let with_disk = rig.start(config, Some(nodes[1]));
    rig.until(10_000, "the start with the disk", |rig| registered(rig, &[with_disk]));

    let missing = |path: &str| StartupProblem {
        disk: Some(path.into()),
        what: format!("{path}: it is missing"),
        cause: StartupCause::Other,
    };
    let both = vec![missing(PATH), missing("/dev/other")];
    let config = ControlConfig { disks: Vec::new(), problems: both, ..rig.config(2) };
    rig.kill(with_disk);
    let without_disk = rig.start_opening(config, Some(with_disk));
    rig.until(10_000, "the start without it", |rig| problems(rig).len() == 2);

    retire(&mut rig, &mut client, disk);
    rig.until(5_000, "its problem alone to end", |rig| problems(rig) == [missing("/dev/other").what]);

    // The process does not bring it back when it registers again.
    let session = rig.status(without_disk).session;
    rig.cut(without_disk, true);
    rig.run(5_000);
    rig.cut(without_disk, false);
    rig.until(5_000, "another registration", |rig| {
        rig.status(without_disk).session != session && registered(rig, &[without_disk])
    });
    rig.run(500);
    assert_eq!(problems(&rig), [missing("/dev/other").what]);
}

#[test]
fn generations_are_recorded_while_a_node_runs_and_never_go_back() {
    let (mut rig, nodes, mut client) = cluster(&[]);
    let disk = rig.config(2).disks[0].uuid;
    let mark = |rig: &mut Rig, client: &mut Client| disk_record(rig, client, disk).0.slices[0].generation;
    let before = mark(&mut rig, &mut client);
    let say = |rig: &mut Rig, generation| {
        let msg = ToControl::SliceStat { slice: slice(2, 0), stat: Default::default(), generation };
        rig.tell(nodes[1], 0, msg);
    };
    say(&mut rig, before + 500);
    rig.run(2 * MARK_MS);
    assert_eq!(mark(&mut rig, &mut client), before + 500);
    say(&mut rig, before);
    rig.run(2 * MARK_MS);
    assert_eq!(mark(&mut rig, &mut client), before + 500);
}

#[test]
fn commits_are_recorded_each_second_for_an_only_copy_and_else_each_minute() {
    for (copies, expected_writes) in [(1, 4..=6), (3, 0..=0)] {
        let (mut rig, nodes, mut client) = cluster_with(copies, &[]);
        let disk = rig.config(2).disks[0].uuid;
        let mut revisions = vec![disk_record(&mut rig, &mut client, disk).1];
        let last = LogMark { incarnation: 1, commit: 50 };

        for commit in 1..=last.commit {
            rig.tell(
                nodes[1],
                0,
                ToControl::Committed { slice: slice(2, 0), log: LogMark { commit, ..last } },
            );
            rig.run(100);
            revisions.push(disk_record(&mut rig, &mut client, disk).1);
        }
        revisions.dedup();
        assert!(expected_writes.contains(&(revisions.len() - 1)), "{copies} copies: {revisions:?}");

        rig.run(if copies == 1 { 1100 } else { MARK_MS });
        assert_eq!(disk_record(&mut rig, &mut client, disk).0.slices[0].log, Some(last));
    }
}

/// What a cluster does whose third node dies and returns: how its records change, and when.
fn history(clocks: &[i64]) -> Vec<(u64, BTreeMap<PgId, PgRecord>)> {
    let (mut rig, nodes, _) = cluster(clocks);
    let mut history = Vec::new();
    let mut watch = |rig: &mut Rig, ms: u64| {
        for _ in 0..ms {
            rig.run(1);
            let now = records(rig, nodes[0]);
            if history.last().is_none_or(|(_, last)| *last != now) {
                history.push((rig.now_ms(), now));
            }
        }
    };
    watch(&mut rig, 500);
    rig.kill(nodes[2]);
    watch(&mut rig, 3000);
    let config = rig.config(3);
    let again = rig.start(config, Some(nodes[2]));
    watch(&mut rig, 3000);
    assert!(registered(&rig, &[nodes[0], nodes[1], again]));
    history
}

#[test]
fn wall_clocks_that_are_hours_or_years_apart_change_nothing() {
    const HOUR_MS: i64 = 3_600_000;
    let right = history(&[0, 0, 0]);
    assert!(right.len() > 2, "something happens");
    for wrong in [[-9 * HOUR_MS, 0, 24 * HOUR_MS], [400 * 24 * HOUR_MS, -30 * 365 * 24 * HOUR_MS, 0]] {
        assert!(history(&wrong) == right, "{wrong:?}");
    }
}

#[test]
fn the_records_distrust_a_pair_from_before_its_salvage_and_through_a_restart() {
    for copies in [3, 1] {
        let (mut rig, nodes, mut client) = cluster_with(copies, &[]);
        let damaged = slice(2, 0);
        let mut own = records(&rig, nodes[0]);
        own.retain(|_, record| record.names(damaged));
        assert!(!own.is_empty());

        let why = "its hard disk is older".into();
        rig.tell(nodes[1], 0, ToControl::SliceDamaged { slice: damaged, part: DamagedPart::Pair, why });
        rig.run(2000);
        rig.consent(nodes[1]);
        if copies == 1 {
            let disk = rig.config(2).disks[0].uuid;
            let record = DiskRecord { may_be_old: true, ..disk_record(&mut rig, &mut client, disk).0 };
            let value = serde_json::to_string(&record).unwrap();
            let writes = vec![Write::Put { key: key::disk(disk), value, lease: None }];
            client.ask(&mut rig, MetaRequest::Txn { compares: vec![], writes });
        }
        rig.until(10_000, "the salvage", |rig| {
            rig.told(nodes[1]).iter().any(|(_, msg)| msg.starts_with("Salvage"))
        });

        rig.kill(nodes[1]);
        let restarted = rig.start(rig.config(2), Some(nodes[1]));
        rig.until(10_000, "the restart", |rig| registered(rig, &[restarted]));
        rig.run(2000);

        let view = rig.core(restarted).view();
        for pg in own.keys() {
            if copies == 1 {
                assert_eq!(view.scrub(*pg).0.wanted, Some(placement::ScrubDepth::Deep));
            } else {
                assert_eq!(view.pgs()[pg].record.untrusted, [damaged]);
            }
        }
    }
}

#[test]
fn a_node_that_opens_for_longer_than_out_after_says_how_far_it_is_and_is_not_marked_out() {
    const OUT_AFTER_S: u64 = 10;
    let (mut rig, nodes, mut client) = cluster(&[]);
    let keys = client.read(&mut rig, &[key::SETTINGS.to_owned()]);
    let (_, change) =
        txn::change::change_settings(&keys, |settings| settings.out_after_s = OUT_AFTER_S).unwrap();
    assert!(matches!(client.ask(&mut rig, change), MetaReply::Applied { .. }));
    let is_any_out = |rig: &Rig| !rig.core(nodes[0]).view().out().is_empty();

    rig.kill(nodes[2]);
    let slow = rig.start_opening(rig.config(3), Some(nodes[2]));
    for percent in [20, 50, 80] {
        // The other slice has not reported anything.
        let stat =
            SliceStat { state: "opening".into(), opening_percent: Some(percent), ..SliceStat::default() };
        rig.tell(slow, 0, ToControl::SliceStat { slice: slice(3, 0), stat, generation: 0 });
        rig.run(OUT_AFTER_S * 1000);

        let said = rig.status(slow).awaited.unwrap().to_string();
        assert_eq!(said, format!("opening slices: 0 of 2 are open, {}% done", percent / 2));
        assert!(!is_any_out(&rig));
    }

    rig.finish_opening(slow, 3);
    rig.until(5000, "the node to serve", |rig| rig.status(slow).awaited.is_none());
    rig.kill(slow);
    rig.until(3 * OUT_AFTER_S * 1000, "a node that is down for as long to be out", is_any_out);
}
