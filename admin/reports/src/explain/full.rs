//! `explain full`: the fullest slices, and the images, snapshots and trash that take the space.

use super::{Explainer, LISTED_MAX};
use crate::usage::{self, ImageLifecycle, SpaceUsage};
use admin_cluster::cluster::Cluster;
use admin_cluster::state::ClusterState;
use admin_cluster::units::{ByteSize, Seconds};
use meta::disk_status::fullness_by_class;
use meta::problems::ProblemKind;
use meta::txn::codes::Protection;
use meta::txn::{counted, last_word};
use placement::files::is_volume;
use placement::{Pool, Settings, SliceStat};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use wire::{PoolId, SliceId};

/// Snapshots, trash or removed parents are reported if they hold more than this share of a pool's data.
const NOTABLE_PERCENT: u64 = 10;
/// The problems that limit what can be stored, beside full slices.
const LIMITS_OF_SPACE: &[ProblemKind] = &[
    ProblemKind::RecoveryTooFull,
    ProblemKind::PoolBeyondSafeLevel,
    ProblemKind::PoolAtQuota,
    ProblemKind::PoolNearQuota,
    ProblemKind::KeyAtQuota,
    ProblemKind::KeyNearQuota,
    ProblemKind::CountNearQuota,
    ProblemKind::FsNearQuota,
    ProblemKind::S3NearQuota,
    ProblemKind::TenantVolumeNearQuota,
    ProblemKind::MetadataFull,
    ProblemKind::SsdShareFull,
    ProblemKind::TooFewPgs,
    ProblemKind::FewPgs,
    ProblemKind::LabelMissing,
    ProblemKind::ClassUnused,
    ProblemKind::ClassesMixed,
    ProblemKind::DiskGrown,
];

/// How much time is spent on counting the space of each image.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ScanEffort {
    /// Every pool is scanned.
    Thorough,
    /// Only pools that are nearly full are scanned.
    Quick,
}

impl ScanEffort {
    fn timeout_per_pool(self) -> Seconds {
        match self {
            Self::Thorough => Seconds(30),
            Self::Quick => Seconds(2),
        }
    }
}

/// A kind of data that an administrator may be able to do without.
#[derive(Clone, Copy)]
enum Reclaimable {
    /// What one snapshot alone has.
    Snapshots,
    /// What a snapshot has in common with its image or with another one, so that no single removal frees it.
    SharedData,
    /// The files and objects that no snapshot has.
    Volumes,
    Trash,
    RemovedParents,
}

impl Reclaimable {
    const ALL: [Self; 5] =
        [Self::Snapshots, Self::SharedData, Self::Volumes, Self::Trash, Self::RemovedParents];

    fn bytes_in(self, image: &SpaceUsage) -> u64 {
        match (self, image.standing) {
            (Self::Snapshots, ImageLifecycle::Live) => image.snapshot_bytes,
            (Self::SharedData, ImageLifecycle::Live) => image.shared_bytes,
            (Self::Volumes, ImageLifecycle::Live) if is_volume(&image.name) => image.head_bytes,
            (Self::Trash, ImageLifecycle::Trashed) | (Self::RemovedParents, ImageLifecycle::Removed) => {
                image.used_bytes
            }
            _ => 0,
        }
    }

    fn label(self) -> &'static str {
        match self {
            Self::Snapshots => "single snapshots hold",
            Self::SharedData => "snapshots share",
            Self::Volumes => "files and objects outside snapshots take",
            Self::Trash => "the trash holds",
            Self::RemovedParents => "removed parents hold",
        }
    }

    fn advice(self, largest: &SpaceUsage) -> String {
        match self {
            Self::Snapshots => format!(
                "remove snapshots: `drystone image info {}` says what each would free",
                last_word(&largest.name)
            ),
            Self::SharedData => format!(
                "shared data is freed only when it is deleted, and every snapshot that has it is removed: `drystone image info {}` \
                 lists those",
                last_word(&largest.name)
            ),
            Self::Volumes => format!("delete files or objects, of which {} has the most", largest.name),
            Self::Trash => "remove what nobody needs from the trash: see `drystone trash ls`".into(),
            Self::RemovedParents => {
                "a removed parent goes with its last clone: `drystone snap ls` shows which keep it".into()
            }
        }
    }
}

struct SliceFullness<'a> {
    id: SliceId,
    percent: u64,
    stat: &'a SliceStat,
}

impl SliceFullness<'_> {
    /// The figures of a slice that has failed are stale, and those of one on a full file system include what it cannot use.
    fn is_filled_by_data(&self) -> bool {
        self.stat.is_open() && !self.stat.lacks_space
    }
}

impl Explainer<'_> {
    pub(super) fn explain_full(&mut self, cluster: &mut Cluster, effort: ScanEffort) {
        let view = &self.state.view;
        let slices = slices_fullest_first(self.state);
        self.report_fullest_slices(&slices);
        self.report_class_fullness();
        for disk in self.state.disks().iter().filter(|disk| disk.lacks_space()) {
            self.report(format!(
                "{} has room, but the file system or thin device that holds it is full",
                disk.name()
            ));
            self.advise(disk.remedy(""));
        }
        self.report_problems(|problem| LIMITS_OF_SPACE.contains(&problem.kind));
        // Some remedies only point to this very explanation. The advice on capacity takes their place.
        let is_room_wanted =
            self.advice.extract_if(.., |step| step.contains("`drystone explain full`")).count() > 0;

        let nearfull_percent = u64::from(view.settings().nearfull_percent);
        let nearfull_slices: Vec<&SliceFullness> = slices
            .iter()
            .filter(|slice| slice.is_filled_by_data() && slice.percent >= nearfull_percent)
            .collect();
        let nearfull_pools =
            nearfull_slices.iter().flat_map(|slice| view.pgs_of_slice(slice.id)).map(|pg| pg.pool).collect();

        for pool in view.pools().values() {
            self.report_pool_usage(cluster, pool, &nearfull_pools, effort);
        }

        if slices.iter().any(|slice| slice.stat.erasing) {
            self.report("removed images are still being erased");
        }
        if is_room_wanted || !nearfull_slices.is_empty() {
            self.advise_on_capacity();
        }
    }

    fn report_fullest_slices(&mut self, slices: &[SliceFullness]) {
        let Settings { nearfull_percent, backfillfull_percent, full_percent, .. } =
            *self.state.view.settings();
        self.report(format!(
            "the fullest slice decides: status warns at {nearfull_percent}%, background work stops at \
             {backfillfull_percent}%, writes that need space fail at {full_percent}%"
        ));

        for slice in slices.iter().take(LISTED_MAX) {
            let name = self.state.slice_name(slice.id);
            let size = ByteSize(slice.stat.size_bytes);
            let remark = if self.state.view.serves(slice.id) { "" } else { ", and out of service" };
            self.report(format!("  {name}: {}% of {size}{remark}", slice.percent));
        }
    }

    fn report_class_fullness(&mut self) {
        for fullness in fullness_by_class(&self.state.disks()) {
            let disk = fullness.fullest;
            let class = match &disk.class {
                Some(class) => format!("of the class {class}"),
                None => "without a class".to_owned(),
            };
            self.report(format!(
                "the disks {class} are {}% full; the fullest is {} of {}, {}%",
                fullness.mean_percent, disk.path, disk.host, fullness.fullest_percent
            ));
        }
    }

    fn report_pool_usage(
        &mut self,
        cluster: &mut Cluster,
        pool: &Pool,
        nearfull_pools: &BTreeSet<PoolId>,
        effort: ScanEffort,
    ) {
        let is_nearfull = nearfull_pools.contains(&pool.id);
        if effort == ScanEffort::Quick && !is_nearfull {
            self.report_estimated_usage(pool, "`drystone image du` counts its images");
            return;
        }

        let mut images = match usage::count(cluster, &[pool.id].into(), effort.timeout_per_pool()) {
            Ok(images) => images,
            Err(error) => {
                self.report_estimated_usage(pool, &error.to_string());
                return;
            }
        };
        images.retain(|image| image.used_bytes > 0);
        images.sort_by_key(|image| Reverse(image.used_bytes));

        let total_bytes: u64 = images.iter().map(|image| image.used_bytes).sum();
        self.report(format!(
            "pool {} holds {}, {}",
            pool.name,
            ByteSize(total_bytes),
            describe_overhead(pool)
        ));
        for image in images.iter().take(LISTED_MAX) {
            self.report(format!("  {}: {}", image.name, describe_usage(image)));
        }

        for kind in Reclaimable::ALL {
            let bytes: u64 = images.iter().map(|image| kind.bytes_in(image)).sum();
            if bytes <= total_bytes / 100 * NOTABLE_PERCENT {
                continue;
            }

            self.report(format!("  {} {} in all", kind.label(), ByteSize(bytes)));
            if is_nearfull && let Some(largest) = images.iter().max_by_key(|image| kind.bytes_in(image)) {
                self.advise(kind.advice(largest));
            }
        }
    }

    /// Estimates the usage of a pool that was not scanned from the number of its objects.
    fn report_estimated_usage(&mut self, pool: &Pool, remark: &str) {
        let reports = &self.state.reports;
        let pg_stats = self.state.view.pgs_of_pool(pool.id).filter_map(|(pg, _)| reports.latest(*pg));
        let objects: u64 = pg_stats.map(|stat| stat.objects).sum();
        let used = ByteSize(objects * reports.object_bytes());

        self.report(format!("pool {} holds about {used}, {}; {remark}", pool.name, describe_overhead(pool)));
    }

    fn advise_on_capacity(&mut self) {
        let state = self.state;
        self.advise(
            "add disks (`drystone disk add`), or remove images: `drystone image du` lists what each takes",
        );
        self.advise("run fstrim in the guests; it frees what no snapshot or parent has");

        for disk in state.disks().iter().filter(|disk| disk.is_drained()) {
            self.advise(format!(
                "`drystone disk undrain {}`: the space of {} is not used",
                disk.disk,
                disk.name()
            ));
        }
        for node in state.view.emptied().union(state.view.out()) {
            self.advise(format!("put {} back into service: its space is not used", state.node_name(*node)));
        }
    }
}

fn slices_fullest_first(state: &ClusterState) -> Vec<SliceFullness<'_>> {
    let mut slices = Vec::new();
    for spot in state.view.topology().spots() {
        if let Some(stat) = state.reports.slice(spot.node, spot.slice) {
            let percent = stat.used_bytes.saturating_mul(100) / stat.size_bytes.max(1);
            slices.push(SliceFullness { id: spot.slice, percent, stat });
        }
    }

    slices.sort_by_key(|slice| Reverse(slice.percent));
    slices
}

/// Says how many times its own size a pool's data takes on the disks.
fn describe_overhead(pool: &Pool) -> String {
    match pool.code {
        Some(code) => {
            format!(
                "which takes at least {:.2} times that space with the code {code}",
                1.0 / Protection::of(pool).usable_ratio
            )
        }
        None => format!("stored as {}", counted(pool.copies, "copy", "copies")),
    }
}

fn describe_usage(image: &SpaceUsage) -> String {
    let mut parts = vec![ByteSize(image.used_bytes).to_string()];
    if image.snapshot_bytes > 0 {
        parts.push(format!("{} of it in single snapshots", ByteSize(image.snapshot_bytes)));
    }
    if image.shared_bytes > 0 {
        parts.push(format!("{} shared with snapshots", ByteSize(image.shared_bytes)));
    }
    parts.extend(image.note());
    parts.join(", ")
}
