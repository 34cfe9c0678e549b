//! Administrators who act at the same time, and the reconciler.

use super::world::*;
use engine_control::reconciler::Reconciler;
use engine_control::txn::change::{PoolChange, change_pool};
use engine_control::txn::votes::{Roster, next_change};
use engine_control::txn::{self, AdminError, Keys, disks, nodes};
use placement::{DiskRecord, Drain, DrainScope, Retired, Settings, SliceMark, key, layout};
use wire::control::{KeyValue, MetaReply, MetaRequest, Write};
use wire::{DiskUuid, NodeId, Revision, SessionId, SliceId};

fn cluster(nodes: u64, copies: u8, min_copies: u8) -> World {
    with_disks(World::new(nodes, copies, min_copies))
}

/// The same with the records of its disks, and settled.
pub fn with_disks(mut world: World) -> World {
    for id in 1..=world.view.nodes().len() as u64 {
        let slices = node(id).slices().map(|slice| SliceMark { slice, generation: 1, log: None }).collect();
        let record = DiskRecord {
            node: NodeId(id),
            process: SessionId(1),
            slices,
            retired: None,
            gone_back: false,
            may_be_old: false,
        };
        world.put(&key::disk(DiskUuid(id.into())), &record);
    }
    world.live_on(1500);
    world
}

fn voters(count: u64) -> Roster {
    Roster { voters: (1..=count).map(NodeId).collect(), ..Roster::default() }
}

impl World {
    pub fn keys(&self) -> Keys {
        let item = |(key, (value, at)): (&String, &(String, u64))| KeyValue {
            key: key.clone(),
            value: value.clone(),
            mod_revision: Revision(*at),
            lease: None,
        };
        let mut keys = Keys::default();
        keys.add(MetaReply::Range {
            revision: Revision(0),
            items: self.kv.iter().map(item).collect(),
            more: false,
        })
        .unwrap();
        keys
    }

    pub fn applies(&mut self, request: &MetaRequest) -> bool {
        matches!(self.submit(request), MetaReply::Applied { .. })
    }

    /// Lets the reconciler and the director work, and nobody recover; who is out then.
    fn out_after(&mut self, reconciler: &mut Reconciler, seconds: u64) -> Vec<u64> {
        for _ in 0..seconds {
            self.advance(1000);
            for request in reconciler.plan(&self.view, &Roster::default(), true, self.now) {
                assert!(self.applies(&request));
                reconciler.on_reply();
            }
            self.direct(false);
        }
        self.view.out().iter().map(|node| node.0).collect()
    }
}

#[test]
fn of_two_commands_that_exclude_each_other_one_fails_and_is_refused_when_planned_again() {
    type Command = fn(&Keys) -> Result<MetaRequest, AdminError>;
    let retire_1: Command = |keys| Ok(disks::retire_disk(keys, DiskUuid(1), &Retired::default())?.1);
    let retire_2: Command = |keys| Ok(disks::retire_disk(keys, DiskUuid(2), &Retired::default())?.1);
    let drain_1: Command = |keys| nodes::drain_node(keys, NodeId(1), DrainScope::Everything, 0);
    let drain_2: Command = |keys| nodes::drain_node(keys, NodeId(2), DrainScope::Everything, 0);
    let more_copies: Command =
        |keys| Ok(change_pool(keys, "p", &PoolChange { copies: Some(3), ..Default::default() })?.1);
    let new_image: Command = |keys| Ok(txn::create_image(keys, "p", "i", 4096, 0)?.1);
    let remove_pool: Command = |keys| txn::remove_pool(keys, "p");
    let pairs = [
        (retire_1, retire_2),
        (drain_1, drain_2),
        (retire_1, drain_2),
        (more_copies, drain_1),
        (drain_1, more_copies),
        (new_image, remove_pool),
    ];
    for (at, (first, second)) in pairs.into_iter().enumerate() {
        let mut world = cluster(3, 2, 1);
        let keys = world.keys();
        assert!(world.applies(&first(&keys).unwrap()), "pair {at}");
        assert!(!world.applies(&second(&keys).unwrap()), "pair {at}");
        assert!(second(&world.keys()).is_err(), "pair {at}");
    }
}

#[test]
fn a_retired_disk_never_becomes_the_only_complete_copy() {
    for dies_first in [true, false] {
        let mut world = cluster(2, 2, 1);
        let (_, retire) = disks::retire_disk(&world.keys(), DiskUuid(1), &Retired::default()).unwrap();
        world.expire(2);
        // The director's records are applied before the command, or are on their way behind it.
        world.direct(!dies_first);
        assert_eq!(world.applies(&retire), !dies_first);
        world.settle_late();
        world.live_on(3000);
        assert!(
            world
                .records()
                .values()
                .all(|entry| !world.view.gone().has_all_of(world.view.scheme(POOL), &entry.record))
        );
    }
}

#[test]
fn an_emptied_node_stays_empty_when_the_others_become_too_few() {
    let mut world = cluster(3, 2, 1);
    world.drain(3, Some(DrainScope::Everything));
    world.live_on(20_000);
    assert_eq!(world.copies_of(3), 0);
    world.fail(2, &[SliceId(20), SliceId(21)]);
    assert!(world.applies(&nodes::drain_node(&world.keys(), NodeId(3), DrainScope::Primaries, 0).unwrap()));
    world.live_on(20_000);
    assert_eq!(world.copies_of(3), 0);
}

#[test]
fn a_drain_past_backfillfull_is_refused() {
    let mut world = cluster(2, 1, 1);
    for (objects, fits) in [(1000, true), (2000, false)] {
        let pgs = (0..PGS)
            .map(|index| (format!("1.{index}"), placement::PgStat { objects, ..Default::default() }))
            .collect();
        let stat = placement::SliceStat {
            used_bytes: 2 * objects * wire::OBJECT_BYTES as u64,
            objects: 2 * objects,
            ..Default::default()
        };
        let slices = ["10", "11"].map(|slice| (slice.to_owned(), stat.clone())).into();
        world.put(&key::stats(NodeId(1)), &placement::NodeStats { pgs, slices, ..Default::default() });
        let refusal = nodes::drain_node(&world.keys(), NodeId(2), DrainScope::Everything, 0).err();
        assert_eq!(
            refusal,
            (!fits).then_some(AdminError::TooFull { node: NodeId(2), other: NodeId(1), percent: 97 })
        );
    }
}

#[test]
fn dead_hosts_go_out_one_after_the_other_and_come_in_when_they_return() {
    let (mut world, reconciler) = (cluster(6, 3, 2), &mut Reconciler::default());
    world.expire(5);
    world.expire(6);
    assert_eq!(world.out_after(reconciler, 595), [0; 0]);
    assert_eq!(world.out_after(reconciler, 100), [5], "until its copies are made");
    world.live_on(10_000);
    assert_eq!(world.out_after(reconciler, 2), [5, 6]);
    world.live_on(20_000);
    assert!(world.records().values().all(|entry| entry.record.is_whole(3)));
    world.register(5);
    assert_eq!(world.out_after(reconciler, 2), [6]);
    assert!(world.copies_of(5) > 0);
}

#[test]
fn nobody_goes_out_under_noout_in_maintenance_or_with_half_of_the_hosts() {
    let (mut world, reconciler) = (cluster(4, 2, 1), &mut Reconciler::default());
    world.expire(3);
    world.expire(4);
    assert_eq!(world.out_after(reconciler, 700), [0; 0]);
    world.register(3);
    world.put(key::SETTINGS, &Settings { noout: true, ..Settings::default() });
    assert_eq!(world.out_after(reconciler, 100), [0; 0]);
    world.put(
        &key::drain(NodeId(4)),
        &Drain { scope: DrainScope::Primaries, since_ms: 0, downtime_s: Some(900) },
    );
    world.put(key::SETTINGS, &Settings::default());
    assert_eq!(world.out_after(reconciler, 95), [0; 0]);
    assert_eq!(world.out_after(reconciler, 10), [4]);
}

#[test]
fn pgs_that_aim_at_the_dead_one_of_two_hosts_serve_where_they_are_until_it_is_removed() {
    let mut world = cluster(2, 1, 1);
    world.drain(2, Some(DrainScope::Everything));
    world.live_on(20_000);
    assert_eq!(world.copies_of(2), 0);

    // The host is gone already, and its lease has not ended yet.
    assert!(world.applies(&nodes::undrain_node(&world.keys(), NodeId(2)).unwrap()));
    world.direct(false);
    world.expire(2);

    assert!(world.out_after(&mut Reconciler::default(), 700).is_empty());
    assert_eq!(nodes::mark_out_blocker(&world.view), Some(nodes::MarkOutBlocker::ManyDown));
    assert_eq!(world.primaries_of(1), PGS as usize);
    assert!(world.records().values().any(|entry| !entry.record.is_whole(1)));

    assert!(world.applies(&nodes::remove_node(&world.keys(), NodeId(2)).unwrap()));
    world.live_on(20_000);
    assert!(world.records().values().all(|entry| entry.record.is_whole(1)));
}

#[test]
fn votes_move_one_at_a_time_and_their_number_falls_only_for_lack_of_nodes() {
    let change = |nodes: u64, count: u64, drained: &[u64], dead: &[u64]| {
        let mut world = cluster(nodes, 1, 1);
        drained.iter().for_each(|id| world.drain(*id, Some(DrainScope::Everything)));
        dead.iter().for_each(|id| world.expire(*id));
        world.put(key::VOTERS_WANTED, &3);
        let (add, remove) =
            next_change(&world.view, &voters(count), &dead.iter().copied().map(NodeId).collect())?;
        Some((add.iter().map(|new| new.node.0).collect(), remove.iter().map(|old| old.0).collect()))
    };
    assert_eq!(change(5, 3, &[], &[]), None);
    assert_eq!(
        change(6, 3, &[2, 4], &[3]),
        Some((vec![5], vec![3])),
        "the dead one first, to a node that stays"
    );
    assert_eq!(change(5, 5, &[], &[4, 5]), None, "death alone takes no seat away");
    assert_eq!(change(5, 5, &[2], &[4]), Some((vec![], vec![2, 4])));
    assert_eq!(change(3, 3, &[2], &[]), None);
    assert_eq!(change(3, 3, &[2, 3], &[]), Some((vec![], vec![2, 3])));
    assert_eq!(change(3, 3, &[2, 3], &[1]), None);
    assert_eq!(change(3, 1, &[], &[]), Some((vec![2, 3], vec![])));
}

#[test]
fn an_image_is_removed_only_with_its_record_and_its_name() {
    let mut world = cluster(1, 1, 1);
    let (image, request) = txn::create_image(&world.keys(), "p", "i", 4096, 0).unwrap();
    assert!(world.applies(&request));
    world.put(&key::image(image.id), &"damaged by hand");
    assert!(matches!(world.view.changed_image(), Some((_, Some(_)))));
    world.write(vec![Write::Delete { key: key::image(image.id) }]);
    assert!(matches!(world.view.changed_image(), Some((_, Some(_)))));
    world.write(vec![Write::Delete { key: key::image_name("i") }]);
    assert_eq!(world.view.changed_image(), Some((image.id, None)));
}

/// Eight hosts, two in each rack.
fn in_racks() -> World {
    let mut world = cluster(8, 3, 2);
    for id in 1..=8u64 {
        let location = layout::Location::from([(layout::Level::Rack, format!("r{}", id.div_ceil(2)))]);
        world.put(&layout::node_key(NodeId(id)), &location);
    }
    world
}

#[test]
fn a_rack_that_is_down_is_not_marked_out_nor_is_its_last_host_as_soon_as_the_first_is_back() {
    let (mut world, mut reconciler) = (in_racks(), Reconciler::default());
    world.put(key::SETTINGS, &Settings { out_after_s: 10, ..Settings::default() });
    [7, 8].into_iter().for_each(|id| world.expire(id));
    assert!(world.out_after(&mut reconciler, 60).is_empty());
    world.register(7);
    assert!(world.out_after(&mut reconciler, 5).is_empty());
    assert_eq!(world.out_after(&mut reconciler, 10), [8]);
}

#[test]
fn votes_move_until_no_two_share_a_rack() {
    let (world, none) = (in_racks(), Default::default());
    let (add, remove) = next_change(&world.view, &voters(3), &none).unwrap();
    assert_eq!((add[0].node, remove), (NodeId(5), vec![NodeId(2)]));
    let apart = Roster { voters: [1, 3, 5].map(NodeId).to_vec(), ..Roster::default() };
    assert!(next_change(&world.view, &apart, &none).is_none());
}
