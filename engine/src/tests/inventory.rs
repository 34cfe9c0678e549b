//! What a slice says that it holds, after metadata was restored.

use super::cluster::*;
use crate::msg::SliceInventory;
use crate::planted::Planted;
use crate::{ToControl, ToData};
use std::collections::BTreeSet;
use wire::*;

fn answer(c: &Cluster) -> Option<SliceInventory> {
    c.told().iter().find_map(|(node, msg)| match msg {
        ToControl::SliceInventory { slice: of, inventory } if *node == 1 && *of == slice(1) => {
            Some(inventory.clone())
        }
        _ => None,
    })
}

#[test]
fn a_slice_says_of_which_groups_it_holds_something_and_how_large_images_are() {
    let mut c = Cluster::with(1, Planted::none());
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    let conn = c.dial(0, 1);
    for n in [0, 3] {
        c.put(conn, n, 0, 1);
    }
    let nothing = PoolId(PG.pool.0 + 1);
    c.tell(1, ToData::TakeInventory { slice: slice(1), pools: [(PG.pool, 1), (nothing, 8)].into() });
    c.wait("the answer", |c| answer(c).is_some());
    let inventory = answer(&c).unwrap();
    assert_eq!(inventory.epoch, c.record.epoch);
    assert_eq!(inventory.pgs, [(PG.pool, BTreeSet::from([PG.index])), (nothing, BTreeSet::new())].into());
    assert_eq!(inventory.images, [((PG.pool, ImageId(1)), 4)].into());
    assert_eq!(inventory.data, inventory.images);
    assert_eq!(inventory.epochs, [(ImageId(1), c.record.epoch)].into());
}
