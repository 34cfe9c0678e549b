//! Metadata that was restored is older than the disks.

use super::*;
use engine_control::restored::{ConfirmBlocker, confirm, settle, unheard};
use placement::late::{LateCopies, LateCopy, late_key};
use placement::restored::{Held, HeldImage, HeldShards, Known, PgSet, RESTORED, Restored, held_key};
use placement::{Image, NextId};
use std::collections::{BTreeMap, BTreeSet};
use wire::control::{KeyValue, MetaReply, Write};
use wire::shard::{Code, Position};
use wire::{Epoch, ImageId, PoolId, Revision};

/// Four nodes with a pool of two copies, restored: the records of its placement groups are not there.
fn restored() -> World {
    restore(World::new(4, 2, 1))
}

fn restore(mut world: World) -> World {
    let next = PoolId(POOL.0 + 10);
    let known_below = Known { pool: PoolId(POOL.0 + 1), image: ImageId(5) };
    world.put(key::NEXT_ID, &NextId { pool: next, image: ImageId(100) });
    let restored = Restored {
        at_ms: 1,
        from: "a test".into(),
        of_ms: 0,
        known_below,
        new_pools: next,
        ..Restored::default()
    };
    world.put(RESTORED, &restored);
    world
}

fn held(slice: SliceId, epoch: u64, pgs: std::ops::Range<u32>) -> Held {
    let pgs = [(POOL, PgSet(pgs.collect()))].into();
    Held { node: NodeId(slice.0 / 10), epoch: Epoch(epoch), pgs, ..Held::default() }
}

/// The leader does what follows from what was heard, as far as anything does.
fn settle_all(world: &mut World) {
    for _ in 0..10 {
        let items = world.kv.iter().map(|(key, (value, at))| {
            let item =
                KeyValue { key: key.clone(), value: value.clone(), mod_revision: Revision(*at), lease: None };
            (key.clone(), item)
        });
        let items: BTreeMap<String, KeyValue> = items.collect();
        let Some(request) = settle(&world.view, |key| items.get(key)) else { break };
        assert!(matches!(world.submit(&request), MetaReply::Applied { .. }));
    }
    world.advance(2_000);
}

/// All slices of four nodes: two each.
fn slices() -> impl Iterator<Item = SliceId> {
    (1..=4).flat_map(|node| (0..2).map(move |n| SliceId(node * 10 + n)))
}

#[test]
fn members_are_who_holds_something_and_nothing_begins_before_all_were_heard() {
    let mut world = restored();
    world.advance(5_000);
    assert!(world.view.pgs().is_empty());
    // Everything lies on two slices; yesterday's record may have named others.
    let full = [SliceId(30), SliceId(40)];
    for slice in slices().filter(|slice| *slice != SliceId(41)) {
        let pgs = if full.contains(&slice) { 0..PGS } else { 0..0 };
        world.put(&held_key(slice), &held(slice, 700, pgs));
    }
    settle_all(&mut world);
    assert!(world.view.pgs().is_empty(), "one slice has not been heard");
    let (restored, _) = world.view.holdings().unsettled().unwrap();
    assert_eq!(unheard(&world.view, restored).collect::<Vec<_>>(), [(NodeId(4), SliceId(41))]);

    world.put(&held_key(SliceId(41)), &held(SliceId(41), 900, 0..0));
    settle_all(&mut world);
    assert_eq!(world.view.pgs().len(), PGS as usize);
    for entry in world.view.pgs().values() {
        let record = &entry.record;
        assert!(record.epoch > Epoch(900), "{record:?}");
        assert!(full.contains(&record.primary.unwrap()), "{record:?}");
        assert_eq!(record.in_sync.iter().copied().collect::<BTreeSet<_>>(), full.into(), "{record:?}");
    }

    // Who held something stays a member until a person has confirmed it.
    world.live_on(20_000);
    for entry in world.view.pgs().values() {
        assert!(full.iter().all(|slice| entry.record.acting.contains(slice)), "{:?}", entry.record);
    }
    world.write(vec![Write::Delete { key: RESTORED.into() }]);
    world.live_on(60_000);
    for entry in world.view.pgs().values() {
        assert!(entry.record.is_whole(2), "{:?}", entry.record);
    }
}

#[test]
fn a_slice_that_a_person_gives_up_is_not_waited_for() {
    let mut world = restored();
    for slice in slices().filter(|slice| slice.0 / 10 != 2) {
        world.put(&held_key(slice), &held(slice, 3, 0..PGS));
    }
    settle_all(&mut world);
    assert!(world.view.pgs().is_empty());
    let restored = world.view.holdings().unconfirmed().unwrap().clone();
    let without = [SliceId(20), SliceId(21)].into();
    world.put(RESTORED, &Restored { without, ..restored });
    settle_all(&mut world);
    assert_eq!(world.view.pgs().len(), PGS as usize);

    // Node 2 is up. It is not overwritten until it has said that it knows nothing more.
    let acts =
        |world: &World, slice| world.view.pgs().values().any(|entry| entry.record.acting.contains(&slice));
    world.put(&held_key(SliceId(20)), &Held { node: NodeId(2), held_back: true, ..Held::default() });
    world.live_on(20_000);
    assert!(!acts(&world, SliceId(20)) && !acts(&world, SliceId(21)));
    world.put(&held_key(SliceId(21)), &Held { node: NodeId(2), ..Held::default() });
    world.live_on(20_000);
    assert!(!acts(&world, SliceId(20)) && acts(&world, SliceId(21)));
}

#[test]
fn what_only_objects_know_gets_a_record() {
    let mut world = restored();
    let (known, grown, lost) = (ImageId(3), ImageId(4), ImageId(7));
    for id in [known, grown] {
        let image = Image {
            id,
            name: format!("i{id}"),
            pool: POOL,
            size_bytes: 1 << 20,
            removing: false,
            importing: false,
            standby: false,
            created_ms: 1,
            limits: Default::default(),
            shrinking_from: None,
            exact_bytes: None,
            damaged: None,
            names_pool: None,
        };
        world.put(&key::image(id), &image);
    }
    let lost_pool = PoolId(POOL.0 + 3);
    let shown = |image, bytes| HeldImage { pool: POOL, image, bytes };
    for slice in slices() {
        let pools = if slice.0 / 10 < 3 { [lost_pool].into() } else { BTreeSet::new() };
        let images = vec![shown(grown, 3 << 20), shown(lost, slice.0 << 20)];
        world.put(&held_key(slice), &Held { pools, images, ..held(slice, 3, 0..PGS) });
    }
    settle_all(&mut world);
    let pool = &world.view.pools()[&lost_pool];
    assert_eq!((pool.name.as_str(), pool.copies), ("recovered-4", 2));
    assert!(world.view.pgs().is_empty(), "the slices have to be gone over for the new pool");
    for slice in slices() {
        let mut held = Held {
            images: vec![shown(grown, 3 << 20), shown(lost, slice.0 << 20)],
            ..held(slice, 3, 0..PGS)
        };
        held.pgs.insert(lost_pool, PgSet([2].into()));
        world.put(&held_key(slice), &held);
    }
    settle_all(&mut world);
    assert_eq!(world.view.image_bytes(known), Some(1 << 20));
    assert_eq!(world.view.image_bytes(grown), Some(3 << 20));
    assert_eq!(world.view.image_bytes(lost), Some(41 << 20), "the largest that any slice shows");
    assert_eq!(world.kv["/image-names/recovered-7"].0, "7");
    // The slices say no more of what has a record.
    for slice in slices() {
        let mut held = held(slice, 3, 0..PGS);
        held.pgs.insert(lost_pool, PgSet([2].into()));
        world.put(&held_key(slice), &held);
    }
    settle_all(&mut world);
    assert!(world.view.pgs().len() > PGS as usize);
}

/// The slices say what they hold: those that are named have a shard of 2+1 of every placement group of `pool`.
fn hear_shards(world: &mut World, pool: PoolId, holders: &[(u64, u8)]) {
    for slice in slices() {
        let position = holders.iter().find(|(id, _)| *id == slice.0).map(|(_, position)| Position(*position));
        let shards = position.map(|position| {
            let pgs = [(position, PgSet((0..PGS).collect()))].into();
            (pool, HeldShards { code: Code::new(2, 1).unwrap(), pgs })
        });
        let pgs = if position.is_some() && pool == POOL { 0..PGS } else { 0..0 };
        world.put(&held_key(slice), &Held { shards: shards.into_iter().collect(), ..held(slice, 7, pgs) });
    }
    settle_all(world);
}

#[test]
fn a_late_shard_is_merged_unless_the_others_are_too_few() {
    let pg = wire::PgId { pool: POOL, index: 0 };
    let late = SliceId(11);
    let holders = [(11, 2), (20, 0), (41, 1)];

    for (found, is_merged) in [(3, true), (2, false)] {
        let mut world = restore(World::coded(4, 2, 1));
        let copy = LateCopy { epochs: Some(Epoch(1)..=Epoch(2)), ..LateCopy::default() };
        world.put(&late_key(pg), &LateCopies::from([(late, copy)]));
        hear_shards(&mut world, POOL, &holders[..found]);

        let record = world.record(pg);
        assert_eq!(record.merging.contains(&late), is_merged, "{record:?}");
        assert_eq!(record.in_sync.contains(&late), !is_merged, "{record:?}");
    }
}

#[test]
fn a_copy_that_was_away_is_an_absentee_again_unless_the_others_are_lost() {
    let pg = wire::PgId { pool: POOL, index: 0 };
    let absent = SliceId(11);
    let holders = [(11, 2), (20, 0), (41, 1)];

    // In the second case the others have forgotten all that they had.
    let cases = [(3, [20, 41], true), (1, [20, 41], true), (1, [50, 60], false)];
    for ((found, in_sync, is_late), is_coded) in
        cases.into_iter().flat_map(|case| [(case, true), (case, false)])
    {
        let mut world = restore(if is_coded { World::coded(4, 2, 1) } else { World::new(4, 2, 1) });
        world.put(&late_key(pg), &serde_json::json!({"11": {"absence": {"epoch": 5, "in_sync": in_sync}}}));
        hear_shards(&mut world, POOL, &holders[..found]);

        let record = world.record(pg);
        assert!(record.primary.is_some() && record.acting.contains(&absent), "{record:?}");
        assert_eq!(record.merging.contains(&absent), is_late, "{record:?}");
        assert_eq!(
            record.absentee(absent).and_then(|absentee| absentee.absent_in),
            is_late.then_some(Epoch(5))
        );
    }
}

#[test]
fn positions_come_from_the_shards() {
    // In turn: all three; an old and a new holder of one; one position lost; two lost, of which the other has two holders.
    let cases: [&[(u64, u8)]; 4] = [
        &[(11, 2), (20, 0), (41, 1)],
        &[(11, 2), (20, 0), (30, 0), (41, 1)],
        &[(11, 2), (41, 1)],
        &[(11, 2), (20, 2)],
    ];
    for (holders, has_code) in cases.into_iter().flat_map(|holders| [(holders, true), (holders, false)]) {
        // An older version has restored the pool's record without its code.
        let mut world = restore(if has_code { World::coded(4, 2, 1) } else { World::new(4, 3, 2) });
        hear_shards(&mut world, POOL, holders);
        assert_eq!(world.view.pools()[&POOL].code, Code::new(2, 1).ok());
        assert_eq!(world.view.pgs().len(), PGS as usize);
        for record in world.records().values().map(|entry| &entry.record) {
            let is_kept = |(id, position): &&(u64, u8)| {
                record.in_sync.contains(&SliceId(*id))
                    && record.positions[&SliceId(*id)] == Position(*position)
            };
            let kept: BTreeSet<u8> = holders.iter().filter(is_kept).map(|(_, position)| *position).collect();
            assert_eq!(kept, holders.iter().map(|(_, position)| *position).collect(), "{record:?}");
            assert!(record.primary.is_some() && record.accepted_at.is_none(), "{record:?}");
        }
        world.write(vec![Write::Delete { key: RESTORED.into() }]);
        world.live_on(5_000);
        assert!(world.records().values().all(|entry| entry.record.is_whole(3)), "{holders:?}");
    }
}

#[test]
fn shards_without_a_record_of_their_pool_are_not_guessed_at_and_not_erased_unasked() {
    let mut world = restored();
    hear_shards(&mut world, PoolId(3), &[(10, 0), (20, 1), (30, 2)]);
    assert_eq!((world.view.pools().len(), world.view.pgs().len()), (1, PGS as usize));
    assert_eq!(confirm(&world.view, false), Err(ConfirmBlocker::NoPool("3".into())));
    assert!(matches!(confirm(&world.view, true), Ok(Some(_))));
}
