//! Disks that die for good with the only complete copy of something.

use super::world::*;
use engine_control::director::pg_record::PgRequest;
use placement::{DiskRecord, PgRecord, Retired, SliceMark, key};
use wire::{DiskUuid, NodeId, PgId, SessionId, SliceId};

impl World {
    /// The disk of a node is retired and off the map; its process, if it is up, has given the slices up.
    pub fn retire(&mut self, id: u64, loss_accepted: bool) {
        let slices = [0, 1].map(|n| SliceId(id * 10 + n)).to_vec();
        let record = DiskRecord {
            node: NodeId(id),
            process: SessionId(1),
            slices: slices
                .iter()
                .map(|slice| SliceMark { slice: *slice, generation: 1, log: None })
                .collect(),
            retired: Some(Retired { loss_accepted, ..Retired::default() }),
            gone_back: false,
            may_be_old: false,
        };
        self.put(&key::disk(DiskUuid(id.into())), &record);
        self.fail(id, &slices);
        self.direct(false);
        let mut node = self.view.nodes()[&NodeId(id)].clone();
        node.disks.clear();
        self.put(&key::node(NodeId(id)), &node);
    }

    /// The PGs that have been in sync on this node only.
    fn only_on(&self, id: u64) -> Vec<PgId> {
        let records = self.records().into_iter();
        let only = records.filter(|(_, entry)| entry.record.in_sync.iter().all(|slice| slice.0 / 10 == id));
        only.map(|(pg, _)| pg).collect()
    }

    pub fn record(&self, pg: PgId) -> &PgRecord {
        &self.view.pgs()[&pg].record
    }
}

#[test]
fn what_only_a_retired_disk_had_goes_on_elsewhere_when_its_loss_is_accepted_and_not_before() {
    for alive in [true, false] {
        let mut world = World::new(3, 1, 1);
        world.live_on(1500);
        let lost = world.only_on(2);
        assert!(!lost.is_empty());
        if !alive {
            world.expire(2);
        }
        world.retire(2, false);
        world.live_on(10_000);
        assert_eq!(world.only_on(2), lost, "nobody has said that it is given up");
        assert!(lost.iter().all(|pg| world.record(*pg).primary.is_none()));
        world.retire(2, true);
        world.live_on(3000);
        assert_eq!(world.only_on(2), []);
        assert!(lost.iter().all(|pg| world.record(*pg).primary.is_some()));
    }
}

#[test]
fn a_complete_copy_that_may_come_back_is_waited_for_whatever_was_accepted() {
    let mut world = World::new(3, 2, 1);
    world.live_on(1500);
    // Both copies of some PGs go at once: nobody is left to say that one of them has missed something.
    let both = |record: &PgRecord| record.in_sync.iter().all(|slice| slice.0 / 10 != 1);
    let pgs: Vec<PgId> = (0..PGS).map(|index| PgId { pool: POOL, index }).collect();
    let pgs: Vec<PgId> = pgs.into_iter().filter(|pg| both(world.record(*pg))).collect();
    assert!(!pgs.is_empty());
    world.expire(2);
    world.expire(3);
    world.retire(2, true);
    world.live_on(30_000);
    assert!(pgs.iter().all(|pg| world.record(*pg).primary.is_none() && both(world.record(*pg))));
    world.register(3);
    world.advance(1500);
    assert!(pgs.iter().all(|pg| world.record(*pg).primary.is_some_and(|slice| slice.0 / 10 == 3)));
}

#[test]
fn the_copy_that_was_complete_last_is_the_one_to_go_on_with() {
    let mut world = World::new(4, 3, 1);
    world.live_on(1500);
    let pg = PgId { pool: POOL, index: 0 };
    let [first, second, last] = world.record(pg).target[..] else { panic!("three copies") };
    let node = |slice: SliceId| slice.0 / 10;
    // One after the other misses something; then the last complete copy dies, and an empty one takes its place.
    for slice in [first, second] {
        world.expire(node(slice));
        world.advance(1500);
    }
    assert_eq!((&world.record(pg).in_sync, &world.record(pg).lapsed), (&vec![last], &vec![second, first]));
    world.expire(node(last));
    world.register(node(first));
    world.advance(1500);
    world.retire(node(last), true);
    world.advance(3000);
    assert_eq!(world.record(pg).in_sync, [second], "it may come back, and has more than those that are up");
    assert_eq!(world.record(pg).primary, None);
    world.register(node(second));
    world.advance(3000);
    assert_eq!(world.record(pg).primary, Some(second));
    assert!(world.record(pg).lapsed.contains(&first));
    world.live_on(10_000);
    assert_eq!((world.record(pg).in_sync.len(), &world.record(pg).lapsed), (3, &vec![]), "whole again");
}

#[test]
fn every_copy_that_is_left_is_merged_and_waited_for_until_it_is_given_up() {
    let mut world = World::new(4, 3, 1);
    world.live_on(1500);
    let pg = PgId { pool: POOL, index: 0 };
    let [first, second, last] = world.record(pg).target[..] else { panic!("three copies") };
    let (node, whole) = (|slice: SliceId| slice.0 / 10, world.record(pg).epoch);
    for slice in [first, second, last] {
        world.expire(node(slice));
        world.advance(1500);
    }
    world.register(node(second));
    world.retire(node(last), true);
    world.advance(3000);
    let record = world.record(pg);
    assert_eq!((&record.in_sync, record.primary, record.whole_at), (&vec![second], None, Some(whole)));
    assert!(record.merging.contains(&first), "it may have been half recovered: {record:?}");

    world.register(node(first));
    world.advance(3000);
    assert_eq!(world.record(pg).primary, Some(second));
    let member = world.record(pg).acting.iter().position(|slice| *slice == first).unwrap();
    world.request(pg, member, PgRequest::Failed);
    assert_eq!(world.record(pg).primary, None, "it may still have the newest state of an object");

    world.expire(node(first));
    world.retire(node(first), true);
    world.live_on(10_000);
    let record = world.record(pg);
    assert!(record.primary.is_some() && record.merging.is_empty(), "{record:?}");
}
