//! Many empty images with a week of daily snapshots each. Their records are written directly: commands would take hours.

use crate::TestCluster;
use admin_cluster::cluster::Cluster;
use meta::date::Period;
use meta::txn::put;
use placement::layers::{self, Layers, Lineage, Snapshot, key_of};
use placement::{Image, NextId, key};
use support_os::deadline::wall_ms;
use wire::control::{MetaReply, Write};
use wire::{ImageId, Layer};

pub const DAY_S: u64 = 86_400;
/// The snapshots of each image. The last is yesterday's.
pub const SNAPSHOTS: u32 = 7;
const WRITES_PER_TXN: usize = 500;

/// A name as long and as irregular as those that platforms give.
pub fn name(image: ImageId) -> String {
    format!("volume-{:032x}", u128::from(image.0).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835))
}

/// Applies writes in as many transactions as they need.
pub fn commit(admin: &mut Cluster, writes: impl IntoIterator<Item = Write>) {
    let mut writes = writes.into_iter().peekable();
    while writes.peek().is_some() {
        let part = writes.by_ref().take(WRITES_PER_TXN).collect();
        assert!(matches!(admin.txn(Vec::new(), part).unwrap(), MetaReply::Applied { .. }));
    }
}

fn records(id: ImageId, like: &Image, now_ms: u64) -> Vec<Write> {
    let image = Image { id, name: name(id), size_bytes: (1 + id.0 % 40) << 30, ..like.clone() };
    let lineage = |layer| Lineage { layer: Layer(layer), gaps: Vec::new() };
    let record = Layers {
        image: id,
        pool: image.pool,
        head: lineage(SNAPSHOTS),
        snapshots: SNAPSHOTS,
        ..Layers::default()
    };

    let daily = Period { seconds: DAY_S, at_s: 0 };
    let mut writes = vec![put(key::image(id), &image), put(key::image_name(&image.name), &id)];
    for layer in 0..SNAPSHOTS {
        let created_ms = daily.begin_ms(now_ms) - u64::from(SNAPSHOTS - layer) * DAY_S * 1000 + id.0;
        let snapshot = Snapshot {
            image: id,
            lineage: lineage(layer),
            name: daily.name(created_ms),
            disk_bytes: image.size_bytes,
            created_ms,
            period_s: Some(DAY_S),
            running_ms: Some(created_ms),
            ..Snapshot::default()
        };
        writes.push(put(layers::snapshot_name_key(id, &snapshot.name), &layer));
        writes.push(put(snapshot.key(), &snapshot));
    }

    writes.push(put(key_of(layers::LAYERS, id), &record));
    writes.into_iter().map(Result::unwrap).collect()
}

/// Adds images to the pool of image `i`.
pub fn add(cluster: &TestCluster, count: u64) -> Vec<ImageId> {
    add_by(&mut cluster.admin(), count)
}

/// The same with this connection.
pub fn add_by(admin: &mut Cluster, count: u64) -> Vec<ImageId> {
    let like = admin.image("i").unwrap();
    let next: NextId = admin.value(key::NEXT_ID).unwrap().unwrap();
    let end = ImageId(next.image.0 + count);
    let images = Vec::from_iter((next.image.0..end.0).map(ImageId));

    let now_ms = wall_ms();
    commit(admin, [put(key::NEXT_ID.to_owned(), &NextId { image: end, ..next }).unwrap()]);
    commit(admin, images.iter().flat_map(|id| records(*id, &like, now_ms)));
    images
}
