//! What a move has to keep, and moves that are killed.

use crate::TestCluster;
use crate::sending::{MIB, script, snapshots, words, write};
use placement::Image;
use placement::layers::{ImageOptions, Snapshot};
use std::process::Stdio;

/// One node with the pools `p` and `cold`, and in `p` the image `i`, which was written before and after its snapshot `s`.
pub fn two_pools() -> TestCluster {
    let cluster = TestCluster::with_image(1, 3 * MIB);
    write(&cluster, "i", 1, 0, 3 * MIB);
    script(&cluster, "pool create cold --copies 1 --pgs 4; snap create i@s");
    write(&cluster, "i", 2, MIB, MIB / 4);
    cluster
}

/// The records of image `i` and its snapshots, without the numbers that a move changes, and checksums of their contents.
#[derive(PartialEq, Debug)]
pub struct Belongings {
    image: (Image, u32),
    options: ImageOptions,
    snapshots: Vec<(Snapshot, u32)>,
}

impl Belongings {
    pub fn of(cluster: &TestCluster) -> Self {
        let mut admin = cluster.admin();
        let image = admin.image("i").unwrap();
        let id = wire::ImageId(0);
        let checksum = |spec: &str| wire::block_crc(&cluster.export(spec));

        let options = ImageOptions { image: id, original_id: None, ..admin.options(image.id).unwrap() };
        let describe = |name: String| {
            let spec = format!("i@{name}");
            let snapshot = admin.snapshot(&spec).unwrap().1;
            (Snapshot { image: id, lineage: Default::default(), origin: None, ..snapshot }, checksum(&spec))
        };
        let snapshots = snapshots(cluster, "i").into_iter().map(describe).collect();
        Self { image: (Image { id, pool: wire::PoolId(0), ..image }, checksum("i")), options, snapshots }
    }
}

/// The pool of image `i`.
pub fn pool_name(cluster: &TestCluster) -> String {
    let mut admin = cluster.admin();
    let image = admin.image("i").unwrap();
    admin.pool_of(&image).unwrap().name
}

/// Kills a move of image `i` at its nth change of the records, or as soon after it as the kill comes. Returns whether it still ran.
pub fn kill_move(cluster: &TestCluster, pool: &str, nth: usize) -> bool {
    let mut admin = cluster.admin();
    let mut last = admin.range("/image").unwrap();
    let mut command = cluster.command(&words(&format!("--json image move i --pool {pool}")));
    let mut run = command.stdout(Stdio::null()).spawn().unwrap();

    let mut changes = 0;
    while changes < nth {
        if let Some(status) = run.try_wait().unwrap() {
            assert!(status.success());
            return false;
        }
        let now = admin.range("/image").unwrap();
        changes += usize::from(now != last);
        last = now;
    }
    run.kill().and_then(|()| run.wait()).unwrap();
    true
}
