//! The cluster's background work. No list of tasks is stored, so none can go stale: each task is derived from the map.

use crate::health::recovery::RecoveryStatus;
use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, decode};
use admin_cluster::family::{Progress, name_of};
use admin_cluster::state::{ClusterState, describe_forecast};
use admin_cluster::units::ByteSize;
use meta::drains::left_on_node;
use meta::problems::{Evaluation, JobBlocker, wait_of};
use meta::txn::disks::is_retired;
use meta::txn::{counted, last_word, some_of};
use placement::layers::{self, Seen};
use placement::trouble::Job;
use placement::{DrainScope, Image, ImageState, NewDisk, PgWord, ScrubRecord, key};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use wire::ImageId;

/// Work that the cluster does in the background.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "ClusterTask")]
pub struct ClusterTask {
    /// The kind of work, such as `recovery`, `drain`, `scrub` or `flatten`.
    pub kind: &'static str,
    /// What the work applies to, such as a node, a disk, a pool or an image.
    pub subject: String,
    /// How far the work is, or what it waits for, as text for a person.
    pub state: String,
    /// The progress of recovery, or of flattening or compacting a disk image. Null for other work.
    progress: Option<Progress>,
}

pub fn list(cluster: &mut Cluster) -> Result<Vec<ClusterTask>, Error> {
    let state = ClusterState::summary_with(cluster, Some(meta::selection::ImageSet::Busy))?;
    let mut collector = TaskCollector { state: &state, tasks: Vec::new() };

    collector.add_node_drains();
    collector.add_node_tasks();
    collector.add_disk_drains();
    collector.add_recovery();
    collector.add_voter_change();
    collector.add_pool_tasks();
    collector.add_image_tasks(cluster)?;
    collector.add_new_disks(cluster)?;
    collector.add_scrubs(cluster)?;
    collector.add_flattenings()?;
    collector.add_compactions(cluster)?;
    Ok(collector.tasks)
}

struct TaskCollector<'a> {
    state: &'a ClusterState,
    tasks: Vec<ClusterTask>,
}

impl TaskCollector<'_> {
    fn add(&mut self, kind: &'static str, subject: impl Into<String>, status: impl Into<String>) {
        self.tasks.push(ClusterTask { kind, subject: subject.into(), state: status.into(), progress: None });
    }

    fn add_with_progress(&mut self, kind: &'static str, image_name: &str, progress: Progress, status: &str) {
        self.tasks.push(ClusterTask {
            kind,
            subject: format!("image {image_name}"),
            state: format!("{progress}: {status}"),
            progress: progress.if_measurable(),
        });
    }

    /// Says what a job waits for, or returns `activity` if it is running.
    fn job_status(&self, image: &Image, job: Job, activity: &str) -> String {
        match wait_of(&self.state.view, image, job) {
            Some(reason) => format!("waits: {reason}"),
            None => activity.to_owned(),
        }
    }

    fn add_node_drains(&mut self) {
        let state = self.state;
        for (&node, drain) in state.view.drains() {
            let status = match (left_on_node(&state.view, node), drain.scope) {
                (Some(left), _) => format!("{left} to go"),
                (None, DrainScope::Everything) if state.roster.has(node) => state.vote_outlook(node),
                (None, DrainScope::Everything) => "done".to_owned(),
                (None, DrainScope::Primaries) => "done: it leads nothing, and keeps its copies".to_owned(),
            };
            self.add(
                "drain",
                state.node_name(node),
                format!("{status}; `drystone node undrain {node}` ends it"),
            );
        }
    }

    fn add_node_tasks(&mut self) {
        let state = self.state;
        for node in state.view.nodes().values() {
            if !state.is_up(node.id) {
                self.add("down", state.node_name(node.id), state.recovery_outlook(node.id));
            }

            for disk in node.disks.iter().filter(|disk| is_retired(&state.view, disk.uuid)) {
                self.add("retire", format!("{} of node {}", disk.path, node.id), "its PGs are leaving it");
            }

            let mut slice_stats = node.slices().filter_map(|slice| state.reports.slice(node.id, slice));
            if slice_stats.any(|stat| stat.erasing) {
                self.add("erase", state.node_name(node.id), "objects of removed images are being erased");
            }
        }
    }

    fn add_disk_drains(&mut self) {
        for disk in self.state.disks().iter().filter(|disk| disk.is_drained()) {
            let subject = format!("{} of node {}", disk.path, disk.node);
            let status = match self.state.copies_on(disk.disk) {
                0 => "done".to_owned(),
                copies => format!("{} to go", counted(copies, "copy", "copies")),
            };
            self.add("drain", subject, format!("{status}; `drystone disk undrain {}` ends it", disk.disk));
        }
    }

    fn add_recovery(&mut self) {
        let forecast = self.state.forecast();
        let mut late_copies = self.state.view.troubles().late().values().flat_map(|copies| copies.values());
        let has_conflicts = late_copies.any(|copy| !copy.kept.is_empty());
        let obstacle = if has_conflicts { ", but late copies wait for `drystone pg resolve`" } else { "" };

        let mut parts = Vec::new();
        if self.state.recovery_waits_for_space() {
            let copies = counted(forecast.copies, "copy of a PG is", "copies of PGs are");
            parts.push(format!("{copies} to be made, which cannot end before there is more room"));
        } else if forecast.copies > 0 {
            parts.push(describe_forecast(&forecast));
        }
        if forecast.lacking_room > 0 {
            parts.push(format!("{} for space", counted(forecast.lacking_room, "PG waits", "PGs wait")));
        }

        if parts.is_empty() {
            return;
        }

        let assessment = Evaluation::run(&self.state.facts(), &|_| false);
        let progress = RecoveryStatus::of(&self.state.reports, &assessment).map(|status| status.progress());
        let done = progress.map(|progress| format!("{progress}: ")).unwrap_or_default();
        self.tasks.push(ClusterTask {
            kind: "recovery",
            subject: "all pools".to_owned(),
            state: format!("{done}{}{obstacle}; see `drystone explain pg`", parts.join("; ")),
            progress,
        });
    }

    fn add_voter_change(&mut self) {
        let roster = &self.state.roster;
        let status = if roster.is_changing() {
            format!("joining: {}; leaving: {}", some_of(&roster.joining), some_of(&roster.leaving))
        } else if let Some(wanted) = self.state.view.voters_wanted() {
            format!(
                "{} {wanted} again when there are nodes for that",
                counted(roster.voters.len(), "voter becomes", "voters become")
            )
        } else {
            return;
        };
        self.add("voters", "metadata", status);
    }

    fn add_pool_tasks(&mut self) {
        let view = &self.state.view;
        for pool in view.pools().values() {
            if let Some((progress, _)) = meta::split::describe(view, pool) {
                self.add("split", format!("pool {}", pool.name), format!("it {progress}"));
            }
        }

        for pool in view.pools().values().filter(|pool| pool.removing) {
            let remaining = view.pgs_of_pool(pool.id).count();
            self.add(
                "remove",
                format!("pool {}", pool.name),
                format!("{} to go", counted(remaining, "PG", "PGs")),
            );
        }
    }

    fn add_image_tasks(&mut self, cluster: &mut Cluster) -> Result<(), Error> {
        for image in &self.state.images {
            match image.state() {
                ImageState::Ready => self.add_shrink(image),
                ImageState::Importing if image.standby => {}
                ImageState::Importing => self.add_import(cluster, image)?,
                ImageState::Removing => self.add_removal(image),
                ImageState::Trashed | ImageState::Damaged => {}
            }
        }
        Ok(())
    }

    fn add_shrink(&mut self, image: &Image) {
        let Some(former_bytes) = image.shrinking_from else { return };

        let status = self.job_status(image, Job::Shrink, "what lies past the end is being erased");
        self.add(
            "shrink",
            format!("image {}", image.name),
            format!("from {}; {status}", ByteSize(former_bytes)),
        );
    }

    /// A move between pools is an import into a staging image.
    fn add_import(&mut self, cluster: &mut Cluster, image: &Image) -> Result<(), Error> {
        let subject = format!("image {}", image.name);
        let is_abandoned = wait_of(&self.state.view, image, Job::Import).is_some();
        let condition = if is_abandoned { "it was cut off:" } else { "if it was cut off," };

        let options = cluster.options(image.id)?;
        if options.staging.is_some() {
            self.add("move", subject, format!("{condition} repeat the move, or undo it with --cancel"));
        } else if options.receiving.is_some() {
            self.add("import", subject, format!("{condition} repeat it, or undo it with --cancel"));
        } else {
            self.add("import", subject, format!("{condition} repeat it with --again"));
        }
        Ok(())
    }

    fn add_removal(&mut self, image: &Image) {
        let status = format!("if it was cut off, `drystone image rm {}` finishes it", last_word(&image.name));
        self.add("remove", format!("image {}", image.name), status);
    }

    fn add_new_disks(&mut self, cluster: &mut Cluster) -> Result<(), Error> {
        for item in cluster.range(key::NEW_DISKS)? {
            let NewDisk { path, refused } = decode(&item)?;
            match refused {
                Some(reason) => self.add("add", path, format!("refused: {reason}")),
                None => self.add("add", path, "its node is to open it"),
            }
        }
        Ok(())
    }

    /// Only scrubs that an administrator has requested are tasks.
    fn add_scrubs(&mut self, cluster: &mut Cluster) -> Result<(), Error> {
        let scrubs: Vec<ScrubRecord> = cluster.list(key::SCRUBS)?;
        let requested = scrubs.iter().filter(|scrub| scrub.wanted.is_some()).count();
        if requested > 0 {
            self.add(
                "scrub",
                "asked for",
                format!("{} to go; `drystone pg ls` shows the results", counted(requested, "PG", "PGs")),
            );
        }
        Ok(())
    }

    fn add_flattenings(&mut self) -> Result<(), Error> {
        for image in &self.state.images {
            if let Some(progress) = Progress::of_flattening(&self.state.keys, image.id)? {
                let status = self.job_status(image, Job::Flatten, "inherited data is being copied");
                self.add_with_progress("flatten", &image.name, progress, &status);
            }
        }
        Ok(())
    }

    fn add_compactions(&mut self, cluster: &mut Cluster) -> Result<(), Error> {
        let state = self.state;

        // The nodes compact in parallel, and the slowest of them gives an image's progress.
        let mut lowest_offsets = BTreeMap::new();
        for report in state.keys.all::<Seen>(layers::SEEN)? {
            for (image, offset) in report.compacting {
                let lowest = lowest_offsets.entry(image).or_insert(offset);
                *lowest = offset.min(*lowest);
            }
        }

        for (id, done_bytes) in lowest_offsets {
            let image = state.images.iter().find(|image| image.id == id);
            let size_bytes = match image {
                Some(image) => image.size_bytes,
                None => {
                    cluster.snapshots(id)?.iter().map(|snapshot| snapshot.size_bytes()).max().unwrap_or(0)
                }
            };

            let name = name_of(id, image, state.view.layers().of(id));
            let progress = Progress { done_bytes, total_bytes: size_bytes.max(done_bytes) };
            let status = match compaction_blocker(state, id) {
                Some(reason) => format!("waits: {reason}"),
                None => "removed layers are being freed and merged".to_owned(),
            };
            self.add_with_progress("compact", &name, progress, &status);
        }
        Ok(())
    }
}

/// Says what keeps the primaries from merging an image's layers. They report no reason, so this follows the conditions in the
/// engine's `primary::compact`.
fn compaction_blocker(state: &ClusterState, image: ImageId) -> Option<String> {
    let view = &state.view;
    if view.holdings().are_hints() {
        return Some(JobBlocker::Restored.to_string());
    }

    let pool = view.pools().get(&view.layers().of(image)?.pool)?;
    let scheme = pool.scheme();
    let full = view.full();

    let mut reasons = BTreeSet::new();
    for (pg, record) in state.pg_records().filter(|(pg, _)| pg.pool == pool.id) {
        let complete = record.in_sync.iter().copied().filter(|slice| view.serves(*slice));
        if !state.pg_is(pg, record, PgWord::Active) {
            reasons.insert("some PGs do not serve (see `drystone explain pg`)");
        } else if pool.code.is_some() && scheme.count(record, complete) <= scheme.needed() {
            reasons.insert(
                "old data is not rewritten while its pool has no redundancy left (see `drystone explain pg`)",
            );
        }

        if state.pg_is(pg, record, PgWord::TooFull) || record.acting.iter().any(|slice| full.contains(slice))
        {
            reasons.insert("its pool is too full to merge layers (see `drystone explain full`)");
        }
        if view
            .troubles()
            .lost(pg)
            .is_some_and(|lost| lost.objects.iter().any(|object| object.image == image))
        {
            reasons.insert("objects with lost blocks cannot be merged (see `drystone status`)");
        }
    }

    if reasons.is_empty() { None } else { Some(Vec::from_iter(reasons).join("; ")) }
}
