//! Erasure-coded pools: positions count, and N of them stay in sync. `World` checks that at every record.

use super::admin::with_disks;
use super::world::*;
use engine_control::Planted;
use engine_control::claims::{OldCopies, OldCopyRemoval};
use engine_control::director::pg_record::PgRequest;
use engine_control::txn::{AdminError, disks};
use placement::trouble::{LostBlocks, lost_key};
use placement::{DrainScope, PgRecord, Retired, key};
use wire::control::MetaRequest;
use wire::{DiskUuid, Epoch, NodeId, PgId, Revision, SliceId};

const PG: PgId = PgId { pool: POOL, index: 0 };

fn cluster(nodes: u64, data: u8, parity: u8) -> World {
    with_disks(World::coded(nodes, data, parity))
}

fn host(slice: SliceId) -> u64 {
    slice.0 / 10
}

impl World {
    /// The members of `PG` behind its first.
    fn others(&self) -> Vec<SliceId> {
        self.record(PG).target[1..].to_vec()
    }

    fn ask(&mut self, slice: SliceId, request: PgRequest) {
        let member = self.record(PG).acting.iter().position(|other| *other == slice).unwrap();
        self.request(PG, member, request);
    }

    fn stop(&mut self, slice: SliceId) {
        self.expire(host(slice));
        self.advance(1500);
    }

    fn all_serve(&self) -> bool {
        self.records().values().all(|entry| entry.record.primary.is_some())
    }

    /// The registration has also said so in the disk's record.
    fn note_gone_back(&mut self, id: u64) {
        let disk = DiskUuid(id.into());
        let known = placement::DiskRecord { gone_back: true, ..self.view.disk(disk).unwrap().0.clone() };
        self.put(&key::disk(disk), &known);
    }

    /// What a node's registration writes when its disk has gone back in time; whether it may without a person.
    fn put_back(&mut self, id: u64) -> bool {
        let disk = node(id).disks.remove(0);
        let find = |world: &World| OldCopies::find(&world.view, Revision(0), node(id).slices().collect());
        self.gone_back = id;
        let old = find(self);
        let OldCopyRemoval { compares, writes, .. } = old.removal(&[&disk], Planted::none());
        let may_leave = old.may_leave(&disk);
        assert!(self.applies(&MetaRequest::Txn { compares, writes }));
        assert_eq!(
            find(self).removal(&[&disk], Planted::none()).writes,
            [],
            "a second look finds nothing to do"
        );
        self.register(id);
        self.advance(1500);
        may_leave
    }
}

#[test]
fn a_pg_serves_down_to_its_minimum_and_data_positions_lead() {
    for (data, parity, may_fail) in [(2, 1, 1), (4, 2, 1), (2, 3, 2), (8, 4, 3)] {
        let mut world = cluster((data + parity).into(), data, parity);
        for id in 1..=may_fail {
            world.expire(id);
            world.advance(1500);
            assert!(world.all_serve(), "{data}+{parity} without {id}");
            let leads_parity = |record: &PgRecord| record.positions[&record.primary.unwrap()].0 >= data;
            assert!(id > 1 || !world.records().values().any(|entry| leads_parity(&entry.record)));
        }
        world.expire(may_fail + 1);
        world.advance(1500);
        assert!(world.records().values().all(|entry| entry.record.primary.is_none()));
        world.register(may_fail + 1);
        world.advance(1500);
        assert!(world.all_serve());
    }
}

/// 2+1 in which one position has an old and a new holder in sync, and then all other members go.
fn left_with_one_position(planted: Planted) -> World {
    let mut world = cluster(4, 2, 1);
    world.director = engine_control::director::Director::new(planted);
    world.director.lead(&world.view, world.now);
    let [first, moved, third] = world.record(PG).target[..] else { panic!("three members") };
    world.stop(third);
    world.drain(host(moved), Some(DrainScope::Everything));
    world.advance(500);
    world.recover();
    let record = world.record(PG);
    let heir = record.target.iter().find(|slice| ![first, third].contains(slice)).unwrap();
    assert_eq!((record.positions[heir], record.in_sync.len()), (record.positions[&moved], 3), "{record:?}");
    world.stop(first);
    world
}

#[test]
fn the_old_and_the_new_holder_of_a_position_count_once() {
    let world = left_with_one_position(Planted::none());
    assert_eq!((world.record(PG).primary, world.record(PG).in_sync.len()), (None, 3));
}

#[cfg(feature = "planted")]
#[test]
#[should_panic(expected = "too few positions")]
fn counting_members_is_seen() {
    left_with_one_position(Planted::with(engine_control::planted::Bug::MembersCounted));
}

#[test]
fn a_member_that_cannot_be_spared_stays_in_sync() {
    let mut world = cluster(4, 2, 2);
    let (others, primary) = (world.others(), world.record(PG).primary.unwrap());
    world.ask(others[0], PgRequest::OutOfSync);
    world.ask(others[1], PgRequest::OutOfSync);
    let before = world.record(PG).clone();
    assert_eq!(before.in_sync, [primary, others[2]]);
    world.ask(others[2], PgRequest::OutOfSync);
    world.ask(primary, PgRequest::Behind);
    assert_eq!(*world.record(PG), PgRecord { epoch: Epoch(before.epoch.0 + 4), ..before.clone() });
    world.ask(others[2], PgRequest::Failed);
    assert_eq!((world.record(PG).primary, &world.record(PG).in_sync), (None, &before.in_sync));
    world.advance(6000);
    assert_eq!(world.record(PG).primary, Some(primary), "it is back");
}

#[test]
fn with_just_enough_shards_any_spare_lets_recovery_begin() {
    // Two hosts are out and there is one spare: too few for the whole code, enough for the minimum.
    let mut world = cluster(7, 4, 2);
    for id in [1, 2] {
        world.expire(id);
    }
    world.advance(1500);
    assert!(!world.all_serve());
    for id in [1, 2] {
        world.put(&key::out(NodeId(id)), &true);
    }
    world.live_on(3000);
    assert!(world.all_serve() && world.records().values().all(|entry| entry.record.in_sync.len() == 5));

    // Two disks have failed, and one is replaced.
    let mut world = cluster(6, 4, 2);
    for id in [1, 2] {
        world.fail(id, &[SliceId(id * 10), SliceId(id * 10 + 1)]);
    }
    world.advance(1500);
    let before = world.record(PG).clone();
    assert_eq!(before.primary, None);
    world.add_disk(2, DiskUuid(22), [SliceId(22), SliceId(23)]);
    world.live_on(3000);
    assert!(world.all_serve() && world.records().values().all(|entry| entry.record.in_sync.len() == 5));
    let on_host =
        |record: &PgRecord| record.positions[record.target.iter().find(|s| host(**s) == 2).unwrap()];
    assert_eq!(on_host(world.record(PG)), on_host(&before));
    assert_eq!(world.director.problems().count(), 1, "the pool still lacks a host");
}

#[test]
fn two_holders_of_one_position_that_are_both_wanted_part_ways() {
    let mut world = World::coded(4, 2, 1);
    // One slice to a host, so that placement has no choice.
    (1..=4).for_each(|id| world.fail(id, &[SliceId(id * 10 + 1)]));
    world.live_on(3000);
    let [_, moved, third] = world.record(PG).target[..] else { panic!("three members") };
    let position = world.record(PG).positions[&third];
    world.drain(host(moved), Some(DrainScope::Everything));
    world.advance(500);
    let heir =
        *world.record(PG).acting.iter().find(|slice| !world.record(PG).in_sync.contains(slice)).unwrap();
    world.drain(host(moved), None);
    world.drain(host(third), Some(DrainScope::Everything));
    world.live_on(8000);
    let record = world.record(PG);
    assert!(record.is_whole(3) && record.target.contains(&moved), "{record:?}");
    assert_eq!((record.positions[&heir], record.positions.len()), (position, 3), "the empty one has changed");
}

#[test]
fn giving_up_a_needed_shard_takes_consent_and_waits_for_those_that_could_supply_it() {
    let mut world = cluster(4, 2, 1);
    let (others, primary) = (world.others(), world.record(PG).primary.unwrap());
    let [lapsed, lost] = others[..] else { panic!("three members") };
    let retire = |world: &World, slice: SliceId, loss_accepted| {
        let how = Retired { loss_accepted, ..Retired::default() };
        disks::retire_disk(&world.keys(), DiskUuid(host(slice).into()), &how)
    };
    assert!(retire(&world, lost, false).is_ok(), "two others have everything");
    world.stop(lapsed);
    assert!(
        matches!(retire(&world, lost, false), Err(AdminError::LastCopy { pgs, .. }) if pgs.contains(&PG))
    );
    assert!(retire(&world, lapsed, false).is_ok(), "it has nothing that is needed");
    world.put(&lost_key(PG), &LostBlocks { more: true, ..LostBlocks::default() });
    assert!(retire(&world, lapsed, false).is_err(), "it may have what cannot be decoded");
    assert!(retire(&world, lost, true).unwrap().0.contains(&PG));
    world.stop(lost);
    let before = world.record(PG).epoch;
    world.retire(host(lost), true);
    world.live_on(3000);
    let record = world.record(PG);
    assert_eq!((&record.in_sync, record.primary), (&vec![primary, lapsed], None));
    assert!(record.accepted_at.is_some_and(|at| at.0 >= before.0 + 2), "{record:?}");

    // That one is given up as well: an empty slice takes its place.
    world.retire(host(lapsed), true);
    world.live_on(3000);
    let record = world.record(PG);
    assert!(
        record.primary.is_some() && record.in_sync.len() == 2 && record.in_sync.contains(&primary),
        "{record:?}"
    );
}

#[test]
fn a_disk_that_went_back_is_a_lost_shard_and_nothing_is_given_up_without_consent() {
    for is_accepted in [false, true] {
        let mut world = cluster(3, 2, 1);
        let [first, second] = world.others()[..] else { panic!("three members") };
        assert!(world.put_back(host(first)));
        assert!(world.all_serve() && !world.record(PG).in_sync.contains(&first));
        world.stop(first);
        if is_accepted {
            let (pgs, accept) = disks::accept_disk(&world.keys(), DiskUuid(host(second).into())).unwrap();
            assert!(pgs.contains(&PG) && world.applies(&accept));
        }
        let before = world.record(PG).epoch;
        assert!(world.put_back(host(second)));
        let record = world.record(PG);
        assert!(record.in_sync.contains(&second) && record.epoch.0 > before.0 + 1, "{record:?}");
        assert_eq!(record.accepted_at, is_accepted.then_some(Epoch(before.0 + 2)));
        assert_eq!(record.primary.is_none(), is_accepted, "what could supply a version is waited for");
        world.register(host(first));
        world.live_on(8000);
        assert!(world.record(PG).is_whole(3) && world.all_serve());
    }
}

#[test]
fn the_last_disk_that_went_back_is_refused_since_nobody_knows_what_was_newest() {
    let mut world = cluster(3, 2, 1);
    let [away, first, second] = world.record(PG).target[..] else { panic!("three members") };
    world.stop(away);
    let look = |world: &World| {
        let old = OldCopies::find(&world.view, Revision(0), node(host(second)).slices().collect());
        (old.may_leave(&node(host(second)).disks[0]), old.guard().is_some())
    };
    assert_eq!(look(&world), (true, true));
    assert!(world.put_back(host(first)));
    world.note_gone_back(host(first));
    assert_eq!(look(&world), (false, true));
}

#[test]
fn accepting_a_pg_skips_an_epoch_and_is_for_coded_pools_only() {
    let mut world = cluster(3, 2, 1);
    let before = world.record(PG).clone();
    assert!(world.applies(&disks::accept_pg(&world.keys(), PG).unwrap()));
    let epoch = Epoch(before.epoch.0 + 2);
    assert_eq!(*world.record(PG), PgRecord { epoch, accepted_at: Some(epoch), ..before });
    let replicated = with_disks(World::new(3, 3, 2));
    assert!(matches!(disks::accept_pg(&replicated.keys(), PG), Err(AdminError::Code(_))));
}

#[test]
fn deletions_stay_known_while_fewer_disks_have_gone_back_than_decode() {
    let mut world = cluster(3, 2, 1);
    let [away, first, second] = world.record(PG).target[..] else { panic!("three members") };
    let whole = world.record(PG).epoch;
    world.stop(away);
    world.put_back(host(first));
    assert_eq!(world.record(PG).whole_at, Some(whole));
    world.note_gone_back(host(first));
    world.put_back(host(second));
    assert_eq!(world.record(PG).whole_at, None);
}
