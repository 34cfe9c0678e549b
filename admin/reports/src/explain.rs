//! `drystone explain`: turns the map and the nodes' reports into findings and advice. Each subject has its own file.

mod full;
mod image;
mod node;
mod pg;
mod pool;
mod slow;

use crate::links;
use admin_cluster::cluster::Cluster;
use admin_cluster::disk_status::DiskStatus;
use admin_cluster::state::ClusterState;
use admin_cluster::{Error, quotas};
use full::ScanEffort;
use meta::problems::{self, Problem, ProblemKind, Scope};
use meta::txn::disks::slices_of;
use meta::what_if::StopVerdict;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeSet;
use wire::{NodeId, PgId, SliceId};

/// How many slices, images or connections a list names.
const LISTED_MAX: usize = 5;
/// The problems that a replacement of the disk, its opening, or room beneath it ends.
const DISK_FAULTS: [ProblemKind; 6] = [
    ProblemKind::DiskFailed,
    ProblemKind::HostFull,
    ProblemKind::DiskOpening,
    ProblemKind::DiskFailing,
    ProblemKind::DiskSlow,
    ProblemKind::DiskReadErrors,
];

/// What to explain.
#[derive(Debug)]
pub enum Subject {
    /// Where one placement group has its copies, or, with `None`, why any are not clean.
    Pg(Option<PgId>),
    /// Where an image is stored, and what is wrong with it.
    Image(String),
    /// What a node holds. It is given by its ID or its host name.
    Node(String),
    /// Which failures a pool survives. `None` means every pool.
    Pool(Option<String>),
    /// What may keep clients waiting.
    Slow,
    /// What takes the space.
    Full,
    /// Like `Full`, for a caller that polls: images are counted only in pools that are nearly full, and with a short timeout.
    FullQuick,
}

/// An explanation in sentences, for a person to read.
#[derive(Default, Serialize, JsonSchema)]
pub struct Explanation {
    /// The facts that were found. An indented line is a detail of the line above it.
    pub findings: Vec<String>,
    /// The steps that are recommended.
    pub advice: Vec<String>,
    /// Whether a node that is up may be stopped now. Absent for other subjects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop: Option<StopVerdict>,
}

pub fn explain(cluster: &mut Cluster, subject: &Subject) -> Result<Explanation, Error> {
    let state = match subject {
        // Any image may have parts in a placement group.
        Subject::Pg(Some(_)) | Subject::Image(_) => ClusterState::with_problems(cluster)?,
        Subject::Slow => ClusterState::summary_with(cluster, Some(meta::selection::ImageSet::Limited))?,
        _ => ClusterState::summary(cluster)?,
    };
    let problems = problems::list(&state.facts());
    let mut explainer = Explainer {
        state: &state,
        problems: &problems,
        irreplaceable: state.irreplaceable_down_slices(),
        findings: Vec::new(),
        advice: Vec::new(),
        stop: None,
    };

    match subject {
        Subject::Pg(None) => explainer.explain_all_pgs(),
        Subject::Pg(Some(pg)) => explainer.explain_pg(*pg)?,
        Subject::Image(name) => {
            let image = cluster.image(name)?;
            explainer.explain_image(&image.name, &quotas::owners(cluster, &state.view, image.id)?)?;
        }
        Subject::Node(name) => explainer.explain_nodes(name)?,
        Subject::Pool(name) => explainer.explain_pools(name.as_deref())?,
        Subject::Slow => explainer.explain_slow(&links::read(cluster, None)?),
        Subject::Full => explainer.explain_full(cluster, ScanEffort::Thorough),
        Subject::FullQuick => explainer.explain_full(cluster, ScanEffort::Quick),
    }
    Ok(Explanation { findings: explainer.findings, advice: explainer.advice, stop: explainer.stop })
}

/// Builds an [`Explanation`].
struct Explainer<'a> {
    state: &'a ClusterState,
    problems: &'a [Problem],
    /// Slices that are down and that a placement group cannot do without. Giving one up loses data.
    irreplaceable: BTreeSet<SliceId>,
    findings: Vec<String>,
    advice: Vec<String>,
    stop: Option<StopVerdict>,
}

impl Explainer<'_> {
    fn report(&mut self, finding: impl Into<String>) {
        self.findings.push(finding.into());
    }

    /// Many findings lead to the same step, which is listed only once.
    fn advise(&mut self, step: impl Into<String>) {
        let step = step.into();
        if !self.advice.contains(&step) {
            self.advice.push(step);
        }
    }

    fn report_problems(&mut self, is_relevant: impl Fn(&Problem) -> bool) {
        for problem in self.problems.iter().filter(|problem| is_relevant(problem)) {
            self.report(&problem.sentence);
            self.advise(&problem.remedy);
        }
    }

    /// Reports a disk's fault. The advice goes beyond its remedy where giving the disk up would lose data.
    fn report_disk_problem(&mut self, disk: &DiskStatus) {
        let is_its_fault = |problem: &&Problem| {
            problem.subject.scope == Scope::Disk(disk.disk) && DISK_FAULTS.contains(&problem.kind)
        };
        let Some(problem) = self.problems.iter().find(is_its_fault) else { return };
        self.report(&problem.sentence);

        let view = &self.state.view;
        if disk.is_damaged() || matches!(problem.kind, ProblemKind::DiskFailing | ProblemKind::HostFull) {
            self.advise(&problem.remedy);
        }
        if disk.opening_percent.is_none() && !disk.lacks_space() {
            self.advise_rescue(slices_of(view, disk.disk));
        }
        self.advise(disk.remedy(self.data_loss_flag(slices_of(view, disk.disk))));
    }

    /// Says how to save the data that only these slices have, if any. It precedes the advice that gives them up.
    fn advise_rescue(&mut self, mut slices: impl Iterator<Item = SliceId>) {
        if slices.any(|slice| self.irreplaceable.contains(&slice)) {
            self.advise(
                "some data depends on disks that do not serve. Before you give one up, save the images that can still be \
                 read from it: see `drystone disk rescue --help`",
            );
        }
    }

    /// The flag that a command needs to give these slices up, with a leading space. It is empty if no data would be lost.
    fn data_loss_flag(&self, mut slices: impl Iterator<Item = SliceId>) -> &'static str {
        if slices.any(|slice| self.irreplaceable.contains(&slice)) { " --accept-data-loss" } else { "" }
    }

    fn data_loss_flag_for_node(&self, node: NodeId) -> &'static str {
        let view = &self.state.view;
        self.data_loss_flag(view.disks_of(node).flat_map(|disk| slices_of(view, disk)))
    }
}
