//! The fullest slices, and the images, snapshots and trash that take the space.

use super::{Explanation, NAMED_MAX};
use crate::cluster::Cluster;
use crate::state::ClusterState;
use crate::units::{ByteSize, Seconds};
use crate::usage::{self, Standing, Used};
use meta::txn::codes::Protection;
use meta::txn::last_word;
use placement::{Pool, Settings};

/// How long the nodes may take to count a pool.
const COUNT_LIMIT: Seconds = Seconds(30);
/// The same for a caller in a hurry.
const BRIEF_LIMIT: Seconds = Seconds(2);
/// Snapshots, trash or removed parents are worth advice from this share of a pool's data on, in percent.
const NOTABLE_PERCENT: u64 = 10;

/// How much space a pool's data takes on the disks.
fn times(pool: &Pool) -> String {
    match pool.code {
        Some(code) => {
            format!("{:.2} times or more with the code {code}", 1.0 / Protection::of(pool).usable_ratio)
        }
        None => format!("{} times", pool.copies),
    }
}

impl Explanation {
    pub(super) fn full(&mut self, cluster: &mut Cluster, current: &ClusterState, at_once: bool) {
        let Settings { nearfull_percent, backfillfull_percent, full_percent, .. } = *current.view.settings();
        self.say(format!(
            "the fullest slice decides: status warns at {nearfull_percent}%, background work stops at {backfillfull_percent}%, writes \
             that need space fail at {full_percent}%"
        ));
        let topology = current.view.topology();
        let stats = topology
            .spots()
            .iter()
            .filter_map(|spot| Some((spot.slice, current.reports.slice(spot.node, spot.slice)?)));
        let mut slices: Vec<_> = stats
            .map(|(slice, stat)| (stat.used_bytes.saturating_mul(100) / stat.size_bytes.max(1), slice, stat))
            .collect();
        slices.sort_by_key(|(percent, ..)| std::cmp::Reverse(*percent));
        let is_erasing = slices.iter().any(|(.., stat)| stat.erasing);
        for (percent, slice, stat) in slices.iter().take(NAMED_MAX) {
            self.say(format!(
                "  {}: {percent}% of {}",
                current.slice_name(*slice),
                ByteSize(stat.size_bytes)
            ));
        }
        slices.retain(|(percent, ..)| *percent >= nearfull_percent.into());
        for (mean, most, disk) in crate::layout::fullness(&current.disks()) {
            let class =
                disk.class.as_ref().map_or("without a class".into(), |class| format!("of the class {class}"));
            self.say(format!(
                "the disks {class} are {mean}% full; the fullest is {} of {}, {most}%",
                disk.path, disk.host
            ));
        }
        self.findings.extend(crate::layout::unused(current));
        let room = current.view.room();
        for pool in current.view.pools().values() {
            self.shortage(current, &room, pool);
            let is_short = slices
                .iter()
                .any(|(_, slice, _)| current.view.pgs_of_slice(*slice).any(|pg| pg.pool == pool.id));
            let limit = if at_once { BRIEF_LIMIT } else { COUNT_LIMIT };
            match (is_short || !at_once).then(|| usage::count(cluster, &[pool.id].into(), limit)).transpose()
            {
                Ok(Some(all)) => self.pool(pool, all, is_short),
                uncounted => {
                    let error = uncounted
                        .err()
                        .map_or("`drystone image du` counts its images".into(), |error| error.to_string());
                    let objects = current
                        .view
                        .pgs_of_pool(pool.id)
                        .filter_map(|(pg, _)| Some(current.reports.latest(*pg)?.objects));
                    let used = ByteSize(objects.sum::<u64>() * current.reports.object_bytes());
                    self.say(format!("pool {} holds about {used}, {}; {error}", pool.name, times(pool)));
                }
            }
        }
        if is_erasing {
            self.say("removed images are still being erased");
        }
        if !slices.is_empty() {
            self.advise("add disks (`drystone disk add`), or remove images: `drystone image du` lists what each takes");
            self.advise("run fstrim in the guests; it frees what no snapshot or parent has");
            for disk in current.disks().iter().filter(|disk| disk.weight == 0.0) {
                self.advise(format!(
                    "`drystone disk undrain {}`: the space of {} is not used",
                    disk.disk,
                    disk.name()
                ));
            }
            for node in current.view.emptied().union(current.view.out()) {
                self.advise(format!(
                    "put {} back into service: its space is not used",
                    current.node_name(*node)
                ));
            }
        }
    }

    fn pool(&mut self, pool: &Pool, mut all: Vec<Used>, is_short: bool) {
        all.retain(|used| used.used_bytes > 0);
        all.sort_by_key(|used| std::cmp::Reverse(used.used_bytes));
        let total: u64 = all.iter().map(|used| used.used_bytes).sum();
        self.say(format!("pool {} holds {}, {}", pool.name, ByteSize(total), times(pool)));
        for used in all.iter().take(NAMED_MAX) {
            let snapshots = (used.snapshot_bytes > 0)
                .then(|| format!("{} of it in single snapshots", ByteSize(used.snapshot_bytes)));
            let shared = (used.shared_bytes > 0)
                .then(|| format!("{} shared with snapshots", ByteSize(used.shared_bytes)));
            let parts: Vec<String> =
                [Some(ByteSize(used.used_bytes).to_string()), snapshots, shared, used.note()]
                    .into_iter()
                    .flatten()
                    .collect();
            self.say(format!("  {}: {}", used.name, parts.join(", ")));
        }
        let mut offer = |what: &str, bytes: &dyn Fn(&Used) -> u64, step: &dyn Fn(&Used) -> String| {
            let sum: u64 = all.iter().map(bytes).sum();
            let Some(most) =
                all.iter().max_by_key(|used| bytes(used)).filter(|_| sum > total / 100 * NOTABLE_PERCENT)
            else {
                return;
            };
            self.say(format!("  {what} {} in all", ByteSize(sum)));
            if is_short {
                self.advise(step(most));
            }
        };
        let of = |standing| move |used: &Used| if used.standing == standing { used.used_bytes } else { 0 };
        offer(
            "snapshots hold",
            &|used| if used.standing == Standing::Live { used.snapshot_bytes + used.shared_bytes } else { 0 },
            &|most| {
                format!(
                    "remove snapshots: `drystone image info {}` says what each would free",
                    last_word(&most.name)
                )
            },
        );
        offer("the trash holds", &of(Standing::Trashed), &|_| {
            "remove what nobody needs from the trash: see `drystone trash ls`".into()
        });
        offer("removed parents hold", &of(Standing::Removed), &|_| {
            "a removed parent goes with its last clone: `drystone snap ls` shows which keep it".into()
        });
    }
}
