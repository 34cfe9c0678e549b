//! Which nodes could continue after a fault. It tries every set of them, and shares no code with the leader's choice.

use super::fault::Target;
use super::scene::{Machine, Scene, VOTERS};
use sim_env::net::Fabric;
use std::collections::BTreeSet;

pub(super) type Nodes = BTreeSet<usize>;

/// A PG needs `count` of these nodes.
pub(super) struct Quorum {
    pub(super) among: Nodes,
    pub(super) count: usize,
}

/// The largest sets of nodes that have sound links among all of them, a majority of the voters, and all that the PGs need.
pub(super) fn largest_serving(scene: Scene, target: Target, of_pgs: &[Quorum]) -> Vec<Nodes> {
    if target == Target::Everybody {
        return Vec::new();
    }

    let voters = Quorum { among: (0..VOTERS).collect(), count: VOTERS / 2 + 1 };
    let is_metadata_hit = scene.network.faulty_fabric() == Fabric::Public;

    let mut parts = Vec::new();
    for set in 0..1_u32 << scene.nodes() {
        let part = Nodes::from_iter((0..scene.nodes()).filter(|node| set & (1 << node) != 0));
        let has = |quorum: &Quorum| quorum.among.intersection(&part).count() >= quorum.count;
        let works_together = part.iter().all(|node| reaches(scene, target, Machine::Node(*node), &part));
        if works_together && (has(&voters) || !is_metadata_hit) && of_pgs.iter().all(has) {
            parts.push(part);
        }
    }

    let largest = parts.iter().map(Nodes::len).max();
    parts.retain(|part| Some(part.len()) == largest);
    parts
}

pub(super) fn reaches(scene: Scene, target: Target, machine: Machine, part: &Nodes) -> bool {
    part.iter().all(|node| !target.separates(scene, machine, Machine::Node(*node)))
}

/// The guests that have to be served if this part continues.
pub(super) fn guests_of(scene: Scene, target: Target, part: &Nodes) -> Vec<usize> {
    let is_on_sound_host = |guest: &usize| match (scene.machine_of(*guest), target) {
        (Machine::Node(node), _) => part.contains(&node),
        // The primaries can leave the one node that it misses.
        (_, Target::Link(..)) => true,
        (machine, _) => reaches(scene, target, machine, part),
    };
    (0..scene.guests()).filter(is_on_sound_host).collect()
}

/// The nodes that may be blamed. Nobody can tell which end of a single link is at fault.
pub(super) fn suspects(scene: Scene, target: Target) -> Nodes {
    let all = Nodes::from_iter(0..scene.nodes());
    match target {
        Target::Host(Machine::Node(node)) | Target::Link(Machine::Client(_), Machine::Node(node)) => {
            [node].into()
        }
        Target::Everybody => Nodes::new(),
        _ => all.iter().copied().filter(|node| !reaches(scene, target, Machine::Node(*node), &all)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::scene::{Activity, Layout, Network};
    use super::*;

    const ROOMS: Scene =
        Scene { layout: Layout::Rooms { witness: 2 }, activity: Activity::Steady, network: Network::Tcp };

    fn parts_with_minimum(target: Target, count: usize) -> Vec<Nodes> {
        largest_serving(ROOMS, target, &[Quorum { among: [0, 1, 3, 4].into(), count }])
    }

    #[test]
    fn either_room_can_go_on_with_the_witness_and_its_own_guest() {
        let parts = parts_with_minimum(Target::Rooms, 2);
        assert_eq!(parts, [[0, 2, 3].into(), [1, 2, 4].into()]);
        assert_eq!(guests_of(ROOMS, Target::Rooms, &parts[1]), [1]);
        assert_eq!(suspects(ROOMS, Target::Rooms), [0, 1, 3, 4].into());
    }

    #[test]
    fn no_part_serves_below_the_minimum_or_without_two_voters() {
        assert!(parts_with_minimum(Target::Rooms, 3).is_empty());
        assert!(parts_with_minimum(Target::Links(0b1_0011), 1).is_empty());
    }
}
