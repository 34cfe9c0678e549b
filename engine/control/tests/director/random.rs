//! Random histories: nodes die, vanish, return, restart, leave, are drained and excluded, primaries report members in and out
//! of sync, leaders change, transactions are late and lose races.

use super::world::*;
use engine_control::Planted;
use engine_control::director::Director;
use engine_control::director::pg_record::PgRequest;
use placement::DrainScope;
use placement::connectivity::*;
use proptest::prelude::*;
use std::collections::BTreeSet;
use wire::{NodeId, PgId, SliceId};

#[derive(Clone, Debug)]
enum Step {
    Die(u64),
    Expire(u64),
    Register(u64),
    PgRequest(u32, usize, u8),
    Leader,
    Advance(u64),
    Late,
    Settle,
    Consent,
    Join,
    Drain(u64, Option<DrainScope>),
    Leave(u64),
    Failing(u64),
    Copies(u8),
    /// The verdict excludes the first node as well, which is cut from the second.
    Exclude(u64, u64),
    Readmit,
}

const PG_REQUESTS: [PgRequest; 4] =
    [PgRequest::InSync, PgRequest::OutOfSync, PgRequest::Failed, PgRequest::GivesAway];

fn steps(nodes: u64) -> impl Strategy<Value = Vec<Step>> {
    let node = 1..=nodes;
    let scopes = [None, Some(DrainScope::Primaries), Some(DrainScope::Everything)];
    let scope = prop::sample::select(scopes.to_vec());
    let step = prop_oneof![
        2 => node.clone().prop_map(Step::Die),
        3 => node.clone().prop_map(Step::Expire),
        4 => node.clone().prop_map(Step::Register),
        2 => (node.clone(), scope).prop_map(|(node, scope)| Step::Drain(node, scope)),
        2 => node.clone().prop_map(Step::Leave),
        3 => (node.clone(), node.clone()).prop_map(|(node, peer)| Step::Exclude(node, peer)),
        1 => Just(Step::Readmit),
        2 => node.prop_map(Step::Failing),
        1 => (1u8..4).prop_map(Step::Copies),
        5 => (0..PGS, 0..nodes as usize, 0u8..5).prop_map(|(pg, member, request)| Step::PgRequest(pg, member, request)),
        1 => Just(Step::Leader),
        4 => (50u64..3000).prop_map(Step::Advance),
        2 => Just(Step::Late),
        2 => Just(Step::Settle),
        2 => Just(Step::Consent),
        1 => Just(Step::Join),
    ];
    prop::collection::vec(step, 1..40)
}

fn exclude(world: &mut World, node: NodeId, peer: NodeId) {
    let cut = PeerFault { fault: LinkFault::Silent, path: LinkPath::Public };
    world.put(&link_report_key(node), &LinkReport { peers: [(peer, cut)].into(), ..LinkReport::default() });

    let mut verdict = world.view.connectivity.verdict().clone();
    verdict.excluded.insert(node, Exclusion::default());
    world.put(NETWORK_VERDICT, &verdict);
    world.advance(50);
}

fn run(world: &mut World, nodes: u64, step: Step) {
    match step {
        Step::Die(id) if id <= nodes => {
            world.dead.insert(id);
        }
        Step::Expire(id) if id <= nodes => world.expire(id),
        Step::Register(id) if id <= nodes => world.register(id),
        Step::PgRequest(index, member, request) => {
            let request = PG_REQUESTS[usize::from(request) % PG_REQUESTS.len()];
            world.request(PgId { pool: POOL, index }, member, request);
        }
        Step::Leader => {
            // The old leader's transactions may still arrive after the new one has begun.
            world.director = Director::new(Planted::none());
            world.director.lead(&world.view, world.now);
        }
        Step::Advance(ms) => world.advance(ms),
        Step::Late => world.direct(true),
        Step::Settle => world.settle_late(),
        Step::Consent => world.consent(),
        Step::Join => world.register(nodes + 1),
        Step::Drain(id, scope) if id <= nodes => world.drain(id, scope),
        Step::Leave(id) if id <= nodes => world.leave(id),
        Step::Failing(id) if id <= nodes => world.fails_soon(id, &[SliceId(id * 10)]),
        Step::Copies(copies) if world.view.scheme(POOL).code().is_none() => world.set_copies(copies),
        Step::Exclude(id, peer) if id != peer => exclude(world, NodeId(id), NodeId(peer)),
        Step::Readmit => world.put(NETWORK_VERDICT, &NetworkVerdict::default()),
        _ => {}
    }
    world.direct(false);
}

fn stays_safe_and_heals(mut world: World, nodes: u64, history: Vec<Step>) -> Result<(), TestCaseError> {
    for step in history {
        run(&mut world, nodes, step);
    }
    // Everybody comes back; a process that is dead but still has its lease loses it first.
    for id in 1..=nodes {
        let live = world.view.live().get(&NodeId(id));
        let ends = live.is_some_and(|live| live.leaving || !live.failing.is_empty());
        if world.dead.contains(&id) || ends {
            world.expire(id);
            world.register(id);
        }
    }
    // An emptied node gets nothing, however much it is needed.
    let copies = usize::from(world.view.pools()[&POOL].copies);
    for node in world.view.emptied().into_iter().skip(nodes as usize - copies) {
        world.drain(node.0, None);
    }
    // Whatever the verdict says, the records come to rest, and every consent finds a successor.
    if !world.view.connectivity.verdict().excluded.is_empty() {
        run(&mut world, nodes, Step::Leader);
        world.live_on(12_000);
        let records = world.records();
        world.live_on(3_000);
        prop_assert_eq!(&world.records(), &records);
        prop_assert!(records.values().all(|entry| entry.record.primary.is_some()), "{:?}", records);
        run(&mut world, nodes, Step::Readmit);
    }
    // Hand-overs that failed make a leader wait for long before it tries again.
    run(&mut world, nodes, Step::Leader);
    world.live_on(24_000);
    world.advance(1000);
    let emptied = world.view.emptied();
    prop_assert_eq!(world.view.pgs().len(), PGS as usize);
    for (pg, entry) in world.view.pgs() {
        let record = &entry.record;
        let set = |list: &[SliceId]| list.iter().copied().collect::<BTreeSet<_>>();
        prop_assert_eq!(set(&record.acting), set(&record.target), "{} {:?}", pg, record);
        prop_assert_eq!(set(&record.in_sync), set(&record.target), "{} {:?}", pg, record);
        prop_assert_eq!(record.target.len(), copies);
        let home = |slice: &SliceId| NodeId(slice.0 / 10);
        let drained = |slice: &SliceId| world.view.drains().contains_key(&home(slice));
        if world.view.drains().is_empty() {
            prop_assert_eq!(record.primary, record.target.first().copied(), "{} {:?}", pg, record);
        } else if record.target.iter().any(|slice| !drained(slice)) {
            prop_assert!(!drained(&record.primary.unwrap()), "{} {:?}", pg, record);
        }
        prop_assert!(!record.target.iter().any(|s| emptied.contains(&home(s))), "{} {:?}", pg, record);
    }
    Ok(())
}

#[test]
fn hand_overs_come_to_rest_when_an_excluded_target_is_cut_from_another_member() {
    let history = vec![Step::Die(1), Step::Exclude(3, 1), Step::Join];
    stays_safe_and_heals(World::new(3, 3, 3), 3, history).unwrap();

    let history = vec![Step::Die(1), Step::Exclude(2, 3), Step::Exclude(5, 3), Step::Join];
    stays_safe_and_heals(World::coded(4, 2, 2), 4, history).unwrap();

    let drain = Step::Drain(1, Some(DrainScope::Primaries));
    let history = vec![Step::Failing(1), Step::Join, Step::Exclude(4, 1), drain];
    stays_safe_and_heals(World::new(3, 2, 2), 3, history).unwrap();

    let history = vec![Step::Exclude(1, 4), Step::Join, Step::Exclude(3, 4)];
    stays_safe_and_heals(World::coded(3, 2, 1), 3, history).unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn records_stay_safe_and_heal(nodes in 3u64..6, copies in 2u8..4, spare in 0u8..2, history in steps(5)) {
        stays_safe_and_heals(World::new(nodes, copies, copies - spare), nodes, history)?;
    }

}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, cases: ProptestConfig::default().cases / 4, ..ProptestConfig::default() })]

    #[test]
    fn so_do_those_of_coded_pools(data in 2u8..4, parity in 1u8..3, spare in 0u8..3, history in steps(6)) {
        let nodes = u64::from(data + parity + spare);
        stays_safe_and_heals(World::coded(nodes, data, parity), nodes, history)?;
    }
}
