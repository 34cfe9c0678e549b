//! A scene of the demonstration: a running image gets a snapshot and is overwritten; a clone has what it held before.

use super::{Demo, POOL, nbd_target};
use crate::fio::{FioJob, Target};
use admin_cluster::Error;
use meta::txn::clones::{self, NewClone};
use std::time::Duration;
use support_os::deadline::{Stopwatch, wall_ms};

const IMAGE: &str = "vm1";
const SNAPSHOT: &str = "monday";
const CLONE: &str = "vm2";
const IMAGE_BYTES: u64 = 16 << 20;
/// How long fio has been running when the snapshot is taken: half of its time.
const SNAPSHOT_AFTER: Duration = Duration::from_secs(1);

/// Each block holds a word and its own offset; reads check both.
fn job(rw: &'static str, word: &str) -> FioJob {
    let extra = vec![
        format!("--size={IMAGE_BYTES}"),
        "--verify=pattern".into(),
        format!("--verify_pattern=\"{word}\"%o"),
        "--verify_fatal=1".into(),
    ];
    FioJob { name: format!("{rw}-{word}"), rw, bs: "4k", depth: 32, extra }
}

impl Demo<'_> {
    pub(super) fn snapshot_and_clone(&mut self) -> Result<(), Error> {
        self.say(&format!("a snapshot of {IMAGE} while fio writes to it; then {IMAGE} is overwritten, and the snapshot cloned"))?;
        let image = self.cluster.create_image(IMAGE, POOL, IMAGE_BYTES)?.id;
        self.aim_at(IMAGE);
        self.fio(&job("write", "old"), |_, _| Ok(()))?;
        let (mut running, mut is_taken) = (job("randwrite", "old"), false);
        running.extra.extend(["--time_based".into(), format!("--runtime={}", 2 * SNAPSHOT_AFTER.as_secs())]);
        self.fio(&running, |demo, elapsed| {
            if elapsed < SNAPSHOT_AFTER || std::mem::replace(&mut is_taken, true) {
                return Ok(());
            }
            let watch = Stopwatch::start();
            demo.cluster.take_snapshots(&[(image, SNAPSHOT)])?;
            demo.say(&format!("      {IMAGE}@{SNAPSHOT} taken in {} ms", watch.elapsed().as_millis()))
        })?;
        self.fio(&job("randwrite", "new"), |_, _| Ok(()))?;

        let layer = self.cluster.snapshot(&format!("{IMAGE}@{SNAPSHOT}"))?.1.lineage.layer;
        let new = NewClone {
            image,
            layer,
            name: CLONE.into(),
            pool: POOL.into(),
            names_pool: None,
            size_bytes: None,
        };
        self.cluster.change("the list of images", &clones::reads_create(&new), |keys| {
            clones::create(keys, &new, wall_ms())
        })?;
        for (name, word) in [(CLONE, "old"), (IMAGE, "new")] {
            self.aim_at(name);
            let blocks = self.fio(&job("read", word), |_, _| Ok(()))?.ios;
            self.say(&format!("      {name} has the {word} data: {blocks} blocks verified"))?;
        }
        self.aim_at(super::IMAGE);
        Ok(())
    }

    pub(super) fn aim_at(&mut self, name: &str) {
        match &mut self.target {
            Target::Image { image, .. } => name.clone_into(image),
            other => *other = nbd_target(name),
        }
    }
}
