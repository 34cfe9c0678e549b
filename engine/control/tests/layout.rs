//! Classes, as nodes write them and as pools come by them.

use crate::core::create_pool;
use crate::rig::*;
use engine_control::Phase;
use placement::FailureDomain;
use placement::layout::DiskTraits;
use wire::DiskUuid;

fn start(rig: &mut Rig, id: u64, class: &str, version: &str) -> usize {
    let (mut config, mut traits) = (rig.config(id), DiskTraits::default());
    (config.version, traits.class) = (version.into(), Some(class.into()));
    config.status.offer_traits(DiskUuid(id.into()), traits);
    rig.start(config, None)
}

/// A pool on three SSDs; then a hard disk joins. Whether it gets PGs, and whether older nodes are kept out then.
fn after_a_hard_disk(third_version: &str) -> (bool, bool) {
    let mut rig = Rig::new(&[1, 2, 3]);
    let nodes =
        [(1, "0.6.0"), (2, "0.6.0"), (3, third_version)].map(|(id, it)| start(&mut rig, id, "ssd", it));
    rig.until(3000, "all registered", |rig| {
        nodes.iter().all(|node| rig.status(*node).phase == Phase::Registered)
    });
    let mut client = rig.client();
    client.open(&mut rig, 1);
    let pool = create_pool(&mut rig, &mut client, "p", 3, FailureDomain::Host);
    rig.run(2000);
    assert!(!rig.core(nodes[0]).view().layout_matters(), "with one class, older nodes may come back");
    let late = start(&mut rig, 4, "hdd", "0.6.0");
    rig.until(3000, "the hard disk", |rig| rig.status(late).phase == Phase::Registered);
    rig.run(2000);
    let view = rig.core(nodes[0]).view();
    assert_eq!(view.layout.disks[&DiskUuid(4)].class.as_deref(), Some("hdd"));
    assert!(view.layout.pools.get(&pool).is_none_or(|spread| spread.classes == ["ssd"]));
    (view.pgs_of_slice(slice(4, 0)).next().is_some(), view.layout_matters())
}

#[test]
fn a_pool_keeps_off_the_first_hard_disk_once_all_nodes_know_classes() {
    assert_eq!(after_a_hard_disk("0.6.0"), (false, true));
    assert_eq!(after_a_hard_disk("0.5.0"), (true, false));
}
