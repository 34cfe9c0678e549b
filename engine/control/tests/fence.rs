//! Primaries wait for the members that their record has dropped.

use crate::core::{cluster, create_pool, fed};
use crate::rig::*;
use engine::{ToControl, ToData};
use placement::FailureDomain;
use reactor::Framing;
use wire::{CoreId, PgId};

/// The cores of a node answer the last question about records.
fn answer(rig: &mut Rig, node: usize) {
    let asked = rig.with_told(node, |(_, _, msg)| match msg {
        ToData::Records { revision, .. } => Some(*revision),
        _ => None,
    });
    for core in 0..2 {
        asked.last().into_iter().for_each(|revision| rig.tell(node, core, ToControl::RecordsSeen(*revision)));
    }
}

/// A primary that has dropped the member of a node that does not lead the metadata: its node, its PG there, and that node.
fn dropped() -> (Rig, usize, (CoreId, PgId), usize) {
    let (mut rig, nodes) = cluster(&[1, 2, 3]);
    let mut client = rig.client();
    client.connect(&mut rig, address(1), Framing::Frames);
    client.hello(&mut rig, None);
    create_pool(&mut rig, &mut client, "p", 3, FailureDomain::Host);
    for _ in 0..20 {
        rig.run(200);
        nodes.iter().for_each(|node| answer(&mut rig, *node));
    }
    let index = nodes.iter().position(|node| !rig.status(*node).leading).unwrap();
    let (member, other) = (index as u64 + 1, (index + 1) % 3);
    let mut updates = fed(&rig, nodes[other]).into_iter();
    let ((core, pg), update) = updates
        .find(|((core, _), update)| update.record.primary == Some(slice(other as u64 + 1, core.0)))
        .unwrap();
    assert!(!update.awaits_dropped);
    let slice = update.members.iter().find(|m| m.node.0 == member).unwrap().slice;
    rig.tell(
        nodes[other],
        core.0,
        ToControl::OutOfSync { pg, epoch: update.record.epoch, slice, failed: true },
    );
    rig.until(100, "dropped", |rig| !fed(rig, nodes[other])[&(core, pg)].record.acting.contains(&slice));
    rig.run(30);
    assert!(fed(&rig, nodes[other])[&(core, pg)].awaits_dropped);
    (rig, nodes[other], (core, pg), nodes[index])
}

#[test]
fn a_primary_waits_for_a_dropped_member_until_its_cores_know() {
    let (mut rig, primary, pg, member) = dropped();
    answer(&mut rig, member);
    rig.until(20, "lifted", |rig| !fed(rig, primary)[&pg].awaits_dropped);
}

#[test]
fn or_until_its_lease_is_over_or_that_of_a_core_that_hangs() {
    for is_cut_off in [true, false] {
        let (mut rig, primary, pg, member) = dropped();
        rig.cut(member, is_cut_off);
        let took_ms = rig.until(1_000, "lifted", |rig| !fed(rig, primary)[&pg].awaits_dropped);
        assert!(took_ms > 300, "after {took_ms} ms");
    }
}
