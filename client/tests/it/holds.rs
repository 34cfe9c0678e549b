//! Holds of other hosts: whose signs of life are missing, and that overtake a successor.

use crate::cluster::IMAGE;
use crate::sharing::run_for;
use crate::world::{NODES, World, filled};
use client::{AdminError, HoldRecords, IoError, Machine, Op, OpenMode, Options, Program, UserHistory};
use placement::key;
use serde_json::json;
use wire::{Revision, SessionId};

fn with_silent_holder(nodes_restarted: usize) -> World {
    let mut world = World::new(1, Options::default(), 1 << 20);
    let hold = json!({"number": 1, "session": SessionId(7), "host": "a", "pid": 1, "program": "qemu"});
    world.cluster.put(&key::hold(IMAGE), &hold);
    (0..nodes_restarted).for_each(|node| world.cluster.revive(node));
    world
}

#[test]
fn a_holder_keeps_its_image_through_a_restart_of_all_nodes() {
    for mode in [OpenMode::Exclusive, OpenMode::ReadWrite] {
        let mut world = with_silent_holder(NODES);
        let ticket = world.client.open(&mut world.env, "disk", mode);
        run_for(&mut world, 5_000);
        world.cluster.put(&key::holder_alive(IMAGE), &7);
        assert!(matches!(world.wait_open(ticket), Err(AdminError::Held { .. })));
    }
}

#[test]
fn a_dead_holder_is_waited_for_only_after_a_restart_of_all_nodes() {
    for (restarted, expected_ms) in [(NODES - 1, 0..1_000), (NODES, 6_000..8_000)] {
        let mut world = with_silent_holder(restarted);
        let start_ms = world.now_ms();
        let ticket = world.client.open(&mut world.env, "disk", OpenMode::Exclusive);
        world.wait_open(ticket).unwrap();
        assert!(expected_ms.contains(&(world.now_ms() - start_ms)));
    }
}

#[test]
fn a_client_that_frees_an_image_from_a_dead_holder_leaves_no_sign_of_life() {
    let mut world = with_silent_holder(0);
    world.answering = false;
    let ticket = world.client.open(&mut world.env, "disk", OpenMode::ReadWrite);

    // Its lease is renewed while the primaries have yet to learn the hold's new number.
    run_for(&mut world, 1_000);
    assert!(world.cluster.renewals > 1);

    world.answering = true;
    world.wait_open(ticket).unwrap();
    assert!(!world.cluster.contains(&key::holder_alive(IMAGE)));
}

#[test]
fn a_successor_that_was_overtaken_stays_fenced_when_the_image_is_free() {
    let mut world = with_silent_holder(0);
    let ticket = world.client.open(&mut world.env, "disk", OpenMode::Successor);
    let image = world.wait_open(ticket).unwrap();

    let hold = json!({"number": 2, "tenure": 2, "free": true, "session": SessionId(8), "host": "b", "pid": 1, "program": "qemu"});
    for _ in 0..2 {
        world.cluster.put(&key::hold(IMAGE), &hold);
        run_for(&mut world, 1_000);
        world.submit(image, Op::Write { offset: 0, buf: filled(1, 7) }, 0).unwrap();
        assert_eq!(world.wait_io().result, Err(IoError::FENCED));
    }
    assert!(world.cluster.blocks.is_empty());
}

/// A client on `host`, after `admitted` was admitted and the service on host `a` has ended.
fn after_the_source(host: &'static str, admitted: &str, free: bool) -> World {
    let mut world = World::new(1, Options::default(), 1 << 20);
    world.client.set_program(Program { host: host.into(), pid: 2, program: "attach".into() });
    world.client.set_former(move |of, pid| (of, pid) == (host, 1));
    world.cluster.put(&key::successor(IMAGE), &json!({"host": admitted, "until_ms": 0, "lasts_ms": 60_000}));

    let hold = json!({"number": 1, "free": free, "session": SessionId(7), "host": "a", "pid": 1, "program": "attach"});
    world.cluster.put(&key::hold(IMAGE), &hold);
    world
}

#[test]
fn a_newcomer_waits_for_the_reservation_of_an_admitted_destination() {
    for mode in [OpenMode::Exclusive, OpenMode::ReadWrite] {
        for (host, free) in [("c", false), ("c", true), ("a", false), ("a", true)] {
            let mut world = after_the_source(host, "b", free);
            let ticket = world.client.reopen(&mut world.env, "disk", mode, UserHistory::New);
            run_for(&mut world, 5_000);
            world.cluster.put(&key::holder_alive(IMAGE), &8);

            let result = world.wait_open(ticket);
            assert!(
                matches!(&result, Err(AdminError::Held { host, .. }) if host == "b"),
                "{mode:?} {host} {free}: {result:?}"
            );
        }
    }
}

#[test]
fn only_an_unused_admission_of_another_host_delays_a_newcomer() {
    for (admitted, mode, expected_ms) in [
        ("a", OpenMode::Exclusive, 0..1_000),
        ("c", OpenMode::Exclusive, 0..1_000),
        ("b", OpenMode::TakeOver, 0..1_000),
        ("b", OpenMode::Exclusive, 6_000..8_000),
    ] {
        let mut world = after_the_source("c", admitted, false);
        let start_ms = world.now_ms();
        let ticket = world.client.open(&mut world.env, "disk", mode);
        world.wait_open(ticket).unwrap();
        assert!(expected_ms.contains(&(world.now_ms() - start_ms)), "{admitted} {mode:?}");
    }
}

#[test]
fn a_restarted_service_takes_a_migrating_image_back_for_no_new_user() {
    let token = serde_json::from_value(json!({"image": IMAGE, "first": 1})).unwrap();
    // The lease of the killed service is still running, or the destination has reserved the image.
    for alive in [7, 8] {
        for history in [UserHistory::New, UserHistory::Returning(token), UserHistory::Unknown] {
            let mut world = after_the_source("a", "b", false);
            world.cluster.put(&key::holder_alive(IMAGE), &alive);

            let ticket = world.client.reopen(&mut world.env, "disk", OpenMode::Exclusive, history);
            match (history, world.wait_open(ticket)) {
                (UserHistory::New, Err(AdminError::Held { host, .. })) => assert_eq!(host == "a", alive == 7),
                (UserHistory::Returning(_) | UserHistory::Unknown, Ok(_)) => {}
                other => panic!("{alive}: {other:?}"),
            }
        }
    }
}

#[test]
fn a_new_device_is_refused_only_in_place_of_the_source_of_a_migration() {
    let is_refused = |admitted: Option<&str>, alive: Option<u64>, has_ended: bool| {
        let hold = json!({"number": 1, "session": SessionId(7), "host": "a", "pid": 1, "program": "attach"});
        let values = [
            Some((key::hold(IMAGE), hold)),
            alive.map(|session| (key::holder_alive(IMAGE), json!(session))),
            admitted.map(|host| (key::successor(IMAGE), json!({"host": host, "until_ms": 1}))),
        ];
        let items: Vec<_> = values
            .into_iter()
            .flatten()
            .map(|(key, value)| wire::control::KeyValue {
                key,
                value: value.to_string(),
                mod_revision: Revision(1),
                lease: None,
            })
            .collect();
        let machine = Machine { host: "a".into(), boot_id: None };
        HoldRecords { id: IMAGE, items: &items }
            .refusal_of_new_user(&machine, reactor::WallMs(0), |_, _| has_ended)
            .is_some()
    };
    for alive in [None, Some(7), Some(8)] {
        assert!(is_refused(Some("b"), alive, true));
        assert!(!is_refused(Some("a"), alive, true));
        assert_eq!(is_refused(None, alive, true), alive == Some(8));
    }
    assert!(!is_refused(Some("b"), Some(7), false));
}

#[test]
fn a_destinations_note_does_not_admit_it_again() {
    // Host `c` has taken the image at revision 5, after the successor on `b` had opened it.
    let is_fenced = |granted_at: u64, written_at: u64| {
        let hold = json!({"number": 2, "tenure": 2, "session": SessionId(7), "host": "c", "pid": 1, "program": "attach"});
        let granted = json!({"host": "b", "until_ms": 1});
        let progress =
            json!({"stage": "interrupted", "granted": granted, "revision": granted_at, "closings": 0});
        let admission = json!({"host": "b", "until_ms": 1, "progress": progress});
        let items = [(key::hold(IMAGE), hold, 5), (key::successor(IMAGE), admission, written_at)].map(
            |(key, value, at)| wire::control::KeyValue {
                key,
                value: value.to_string(),
                mod_revision: Revision(at),
                lease: None,
            },
        );
        let machine = Machine { host: "b".into(), boot_id: None };
        HoldRecords { id: IMAGE, items: &items }.is_fenced(&machine, wire::HoldNumber(2), reactor::WallMs(0))
    };
    assert!(is_fenced(4, 7));
    assert!(!is_fenced(6, 7), "it was admitted again");
    assert!(!is_fenced(4, 5), "the holder has written the admission again");
}

#[test]
fn a_successors_first_write_spares_an_admission_that_is_granted_at_that_moment() {
    let mut world = after_the_source("b", "b", true);
    let ticket = world.client.open(&mut world.env, "disk", OpenMode::Successor);
    let image = world.wait_open(ticket).unwrap();
    run_for(&mut world, 1_000);

    let next = json!({"host": "c", "until_ms": 0, "lasts_ms": 60_000});
    world.cluster.before_next_txn = Some((key::successor(IMAGE), next));
    assert_eq!(world.perform(image, Op::Write { offset: 0, buf: filled(1, 7) }).result, Ok(()));

    assert!(world.cluster.before_next_txn.is_none());
    assert!(world.cluster.contains(&key::successor(IMAGE)));
}

#[test]
fn a_successor_takes_the_image_from_a_source_that_has_become_its_holder_meanwhile() {
    // The machine has migrated from `a` to `c` and has not written there. Its service restarts during the migration to `b`.
    for (tenure, result) in [(1, Ok(())), (2, Err(IoError::FENCED))] {
        let mut world = after_the_source("b", "b", true);
        let ticket = world.client.open(&mut world.env, "disk", OpenMode::Successor);
        let image = world.wait_open(ticket).unwrap();
        run_for(&mut world, 1_000);

        let hold = json!({"number": 2, "tenure": tenure, "session": SessionId(8), "host": "c", "pid": 1, "program": "attach"});
        world.cluster.put(&key::hold(IMAGE), &hold);
        world.cluster.put(&key::holder_alive(IMAGE), &SessionId(8));
        run_for(&mut world, 1_000);
        assert_eq!(world.perform(image, Op::Write { offset: 0, buf: filled(1, 7) }).result, result);
    }
}
