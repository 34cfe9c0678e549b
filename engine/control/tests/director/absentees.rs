//! Copies that were replaced while their host was away.

use super::world::*;
use engine_control::director::pg_record::PgRequest;
use placement::absentee::AbsenteeUpdate;
use placement::key;
use placement::late::{LateCopies, LateCopy, late_key};
use wire::{NodeId, PgId};

const PG: PgId = PgId { pool: POOL, index: 0 };

#[test]
fn a_replaced_copy_acts_until_its_primary_releases_it() {
    replace_and_return(|_| {});
}

#[test]
fn so_does_one_for_which_the_record_had_no_room() {
    replace_and_return(|world| {
        let record = world.record(PG).clone();
        let absentee = &record.absentees[0];
        let copy = LateCopy { absence: Some(record.absence_of(absentee)), ..LateCopy::default() };
        world.put(&late_key(PG), &LateCopies::from([(absentee.slice, copy)]));
        world.put(&key::pg(PG), &record.without_absentees(|_| true));
        world.advance(1500);
        assert!(world.record(PG).absentees.is_empty());
    });
}

fn replace_and_return(meanwhile: impl Fn(&mut World)) {
    for mut world in [World::new(4, 3, 2), World::coded(4, 2, 1)] {
        world.live_on(1500);
        let absent = world.record(PG).target[2];
        let position = world.record(PG).positions.get(&absent).copied();
        let node = absent.0 / 10;

        world.expire(node);
        world.put(&key::out(NodeId(node)), &true);
        world.live_on(30_000);
        assert!(world.record(PG).is_whole(3) && !world.record(PG).names(absent));

        meanwhile(&mut world);
        world.register(node);
        world.advance(1500);
        let record = world.record(PG);
        assert!(!record.target.contains(&absent));
        assert_eq!(record.positions.get(&absent).copied(), position);

        let member = record.acting.iter().position(|slice| *slice == absent).unwrap();
        world.put(&late_key(PG), &LateCopies::new());
        world.request(PG, member, PgRequest::Absentee(AbsenteeUpdate::Released));
        world.advance(1500);
        assert!(world.record(PG).is_whole(3) && world.record(PG).absentees.is_empty());
    }
}
