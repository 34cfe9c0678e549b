//! What runs in the background. There is no list of tasks to keep true: each follows from the map.

use crate::Error;
use crate::cluster::{Cluster, decode};
use crate::family::{Progress, name_of};
use crate::state::{ClusterState, PgCounts, moves};
use crate::units::ByteSize;
use meta::problems::wait_of;
use meta::txn::disks::is_retired;
use meta::txn::{last_word, some_of};
use placement::layers::{self, Seen};
use placement::trouble::Job;
use placement::{DrainScope, Image, ImageState, NewDisk, ScrubRecord, key};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;

/// Work in the background.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "ClusterTask")]
pub struct Task {
    /// What is done.
    pub kind: &'static str,
    /// To what.
    pub subject: String,
    /// How it goes, or what it waits for.
    pub state: String,
    progress: Option<Progress>,
}

/// Why a job stands still, or else what it does.
fn state_of(current: &ClusterState, image: &Image, job: Job, doing: &str) -> String {
    wait_of(&current.view, image, job).map_or_else(|| doing.to_owned(), |wait| format!("waits: {wait}"))
}

/// Flattening and compaction.
fn of_layers(cluster: &mut Cluster, current: &ClusterState) -> Result<Vec<Task>, Error> {
    let keys = &current.keys;
    let mut tasks = Vec::new();
    let mut add = |kind, name: &str, progress: Progress, what: &str| {
        tasks.push(Task {
            kind,
            subject: format!("image {name}"),
            state: format!("{progress}: {what}"),
            progress: progress.of_disk(),
        });
    };
    for image in &current.images {
        if let Some(progress) = Progress::of_flattening(keys, image.id)? {
            let what = &state_of(current, image, Job::Flatten, "inherited data is being copied");
            add("flatten", &image.name, progress, what);
        }
    }
    let mut slowest = BTreeMap::new();
    for (image, reached) in keys.all::<Seen>(layers::SEEN)?.into_iter().flat_map(|seen| seen.compacting) {
        slowest.entry(image).and_modify(|known| *known = reached.min(*known)).or_insert(reached);
    }
    for (id, done_bytes) in slowest {
        let image = current.images.iter().find(|image| image.id == id);
        let total_bytes = match image {
            Some(image) => image.size_bytes,
            None => cluster.snapshots(id)?.iter().map(|snapshot| snapshot.size_bytes()).max().unwrap_or(0),
        };
        let progress = Progress { done_bytes, total_bytes: total_bytes.max(done_bytes) };
        add(
            "compact",
            &name_of(id, image, current.view.layers().of(id)),
            progress,
            "removed layers are being freed and merged",
        );
    }
    Ok(tasks)
}

/// All of them.
pub fn list(cluster: &mut Cluster) -> Result<Vec<Task>, Error> {
    let current = ClusterState::with_problems(cluster)?;
    let (view, roster) = (&current.view, &current.roster);
    let mut tasks = Vec::new();
    let mut add =
        |kind, subject: String, state: String| tasks.push(Task { kind, subject, state, progress: None });
    for (node, drain) in view.drains() {
        let PgCounts { primaries, copies } = current.pg_counts(*node);
        let state = match (primaries, if drain.scope == DrainScope::Everything { copies } else { 0 }) {
            (0, 0) if drain.scope == DrainScope::Everything && roster.has(*node) => current.vote_fate(*node),
            (0, 0) => "done".to_owned(),
            (primaries, copies) => format!("{primaries} primaries and {copies} copies to go"),
        };
        add("drain", current.node_name(*node), format!("{state}; `drystone node undrain {node}` ends it"));
    }
    for node in view.nodes().values() {
        if !current.is_up(node.id) {
            add("down", current.node_name(node.id), current.fate(node.id));
        }
        for disk in node.disks.iter().filter(|disk| is_retired(view, disk.uuid)) {
            add("retire", format!("{} of node {}", disk.path, node.id), "its PGs are leaving it".into());
        }
        if node.slices().any(|slice| current.reports.slice(node.id, slice).is_some_and(|stat| stat.erasing)) {
            add("erase", current.node_name(node.id), "objects of removed images are being erased".into());
        }
    }
    for disk in current.disks().iter().filter(|disk| disk.weight == 0.0) {
        let state = match current.copies_on(disk.disk) {
            0 => "done".to_owned(),
            copies => format!("{copies} copies to go"),
        };
        let subject = format!("{} of node {}", disk.path, disk.node);
        add("drain", subject, format!("{state}; `drystone disk undrain {}` ends it", disk.disk));
    }
    let forecast = current.forecast();
    if forecast.copies > 0 {
        add("recovery", "all pools".into(), format!("{}; see `drystone explain pg`", moves(&forecast)));
    }
    if roster.is_changing() {
        add(
            "voters",
            "metadata".into(),
            format!("joining: {}; leaving: {}", some_of(&roster.joining), some_of(&roster.leaving)),
        );
    } else if let Some(wanted) = view.voters_wanted() {
        add(
            "voters",
            "metadata".into(),
            format!("{} voters become {wanted} again when there are nodes for that", roster.voters.len()),
        );
    }
    for pool in view.pools().values() {
        if let Some((text, _)) = meta::split::describe(view, pool) {
            add("split", format!("pool {}", pool.name), format!("it {text}"));
        }
    }
    for pool in view.pools().values().filter(|pool| pool.removing) {
        add(
            "remove",
            format!("pool {}", pool.name),
            format!("{} PGs to go", view.pgs_of_pool(pool.id).count()),
        );
    }
    for image in &current.images {
        let (subject, name) = (format!("image {}", image.name), last_word(&image.name));
        match (image.state(), image.shrinking_from) {
            (ImageState::Ready, None) | (ImageState::Trashed | ImageState::Damaged, _) => {}
            (ImageState::Ready, Some(former)) => {
                let state = state_of(&current, image, Job::Shrink, "what lies past the end is being erased");
                add("shrink", subject, format!("from {}; {state}", ByteSize(former)));
            }
            (ImageState::Importing, _) if cluster.options(image.id)?.staging.is_some() => {
                let state =
                    wait_of(view, image, Job::Import).map_or("if it was cut off,", |_| "it was cut off:");
                add("move", subject, format!("{state} repeat the move, or undo it with --abort"))
            }
            (ImageState::Importing, _) => {
                let again = match cluster.options(image.id)?.receiving {
                    Some(_) => "repeat it, or undo it with --abort",
                    None => "repeat it with --again",
                };
                let state =
                    wait_of(view, image, Job::Import).map_or("if it was cut off,", |_| "it was cut off:");
                add("import", subject, format!("{state} {again}"))
            }
            (ImageState::Removing, _) => {
                add("remove", subject, format!("if it was cut off, `drystone image rm {name}` finishes it"))
            }
        }
    }
    for item in cluster.range(key::NEW_DISKS)? {
        let NewDisk { path, refused } = decode(&item)?;
        add(
            "add",
            path,
            refused.map_or_else(|| "its node is to open it".into(), |why| format!("refused: {why}")),
        );
    }
    if let wanted @ 1.. =
        cluster.list::<ScrubRecord>(key::SCRUBS)?.iter().filter(|scrub| scrub.wanted.is_some()).count()
    {
        add("scrub", "asked for".into(), format!("{wanted} PGs to go; `drystone pg ls` shows the results"));
    }
    tasks.extend(of_layers(cluster, &current)?);
    Ok(tasks)
}
