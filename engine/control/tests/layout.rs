//! Classes, as nodes write them and as pools come by them.

use crate::core::create_pool;
use crate::rig::*;
use engine_control::Phase;
use placement::FailureDomain;
use placement::layout::DiskTraits;
use wire::DiskUuid;

fn start(rig: &mut Rig, id: u64, class: &str) -> usize {
    let config = rig.config(id);
    let traits = DiskTraits { class: Some(class.into()), ..DiskTraits::default() };
    config.status.offer_traits(DiskUuid(id.into()), traits);
    rig.start(config, None)
}

#[test]
fn a_pool_on_ssds_keeps_off_the_first_hard_disk() {
    let mut rig = Rig::new(&[1, 2, 3]);
    let nodes = [1, 2, 3].map(|id| start(&mut rig, id, "ssd"));
    rig.until(3000, "all registered", |rig| {
        nodes.iter().all(|node| rig.status(*node).phase == Phase::Registered)
    });
    let mut client = rig.client();
    client.open(&mut rig, 1);
    let pool = create_pool(&mut rig, &mut client, "p", 3, FailureDomain::Host);
    rig.run(2000);
    let late = start(&mut rig, 4, "hdd");
    rig.until(3000, "the hard disk", |rig| rig.status(late).phase == Phase::Registered);
    rig.run(2000);
    let view = rig.core(nodes[0]).view();
    assert_eq!(view.layout.disks[&DiskUuid(4)].class.as_deref(), Some("hdd"));
    assert!(view.layout.pools.get(&pool).is_none_or(|spread| spread.classes == ["ssd"]));
    assert!(view.pgs_of_slice(slice(4, 0)).next().is_none());
}
