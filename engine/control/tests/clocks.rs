//! What nodes say of their wall clocks.

use crate::rig::*;
use engine_control::{CLOCK_INTERVAL_MS, Phase};
use placement::{NodeStats, key};
use wire::control::{MetaReply, MetaRequest};

/// What nodes have said last, in the order of their numbers, in milliseconds since 1970.
fn said(rig: &mut Rig, client: &mut Client) -> Vec<u64> {
    let request = MetaRequest::Range { prefix: key::STATS.into(), limit: 10 };
    let MetaReply::Range { items, .. } = client.ask(rig, request) else { panic!("no range") };
    let wall = |value: &str| serde_json::from_str::<NodeStats>(value).unwrap().wall_ms.unwrap();
    items.iter().map(|item| wall(&item.value)).collect()
}

#[test]
fn nodes_tell_their_wall_clocks_and_again_when_nothing_else_is_new() {
    const LATE_MS: u64 = 3 * 3_600_000;
    let mut rig = Rig::new(&[1, 2, 3]);
    let nodes: Vec<usize> = (1..=3).map(|id| rig.start_node(id)).collect();
    rig.set_clocks(&[(nodes[2], -(LATE_MS as i64))]);
    rig.until(3000, "all registered", |rig| {
        nodes.iter().all(|node| rig.status(*node).phase == Phase::Registered)
    });
    let mut client = rig.client();
    client.open(&mut rig, 1);
    rig.run(1_000);
    let before = said(&mut rig, &mut client);
    let [one, two, three] = before[..] else { panic!("{before:?}") };
    assert!(one.abs_diff(two) < 10_000 && one.abs_diff(three + LATE_MS) < 10_000, "{before:?}");
    rig.run(2 * CLOCK_INTERVAL_MS);
    let after = said(&mut rig, &mut client);
    assert!(after.iter().zip(&before).all(|(now, before)| now - before >= CLOCK_INTERVAL_MS), "{after:?}");
}
