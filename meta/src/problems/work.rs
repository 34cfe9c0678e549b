//! Work on images that does not get done: schedules, and the jobs of the leader.

use super::{Problem, ProblemKind, Scope};
use crate::date::date;
use crate::txn::{counted, last_word, listed, pgs_of_image, plural, quoted, with_ancestors};
use crate::view::View;
use placement::layers::SNAPSHOTS_MAX;
use placement::trouble::{Job, Stall};
use placement::{Image, ImageState, PgRecord};
use std::collections::{BTreeMap, BTreeSet};
use wire::{ImageId, PgId};

/// A schedule is overdue after two periods and this long, in milliseconds: a change of leader is no reason.
const SCHEDULE_SLACK_MS: u64 = 60_000;

/// The leader's jobs, and whether each has a `Stall` on record.
pub type Jobs = BTreeMap<(ImageId, Job), bool>;

/// The jobs that the records ask for. One that is over and has left a `Stall` is among them: its last step deletes that.
pub fn jobs(view: &View) -> Jobs {
    let mut jobs: Jobs = due_jobs(view).map(|(image, job)| ((image.id, job), false)).collect();
    jobs.extend(view.troubles().stalls.keys().map(|job| (*job, true)));
    jobs
}

fn due_jobs(view: &View) -> impl Iterator<Item = (&Image, Job)> {
    let is_due = |(image, job): &(&Image, Job)| match job {
        Job::Flatten => view.troubles().flattening.contains(&image.id),
        Job::Shrink => image.shrinking_from.is_some(),
        // A standby's streams are its job's affair.
        Job::Import if image.standby => false,
        Job::Import => image.state() == ImageState::Importing || is_receiving(view, image.id),
    };
    let candidates = view.irregular_images().union(&view.troubles().flattening);
    let records = candidates.filter_map(|image| view.image_records().get(image));
    records.flat_map(|image| Job::ALL.map(|job| (image, job))).filter(is_due)
}

/// The images that are damaged or half removed, those with jobs, and the sources of moves.
pub(super) fn unfinished_images(view: &View) -> impl Iterator<Item = ImageId> {
    let with_jobs = due_jobs(view).flat_map(|(image, _)| {
        let staging = view.layers().options.get(&image.id).and_then(|options| options.staging);
        staging.map(|staging| staging.source).into_iter().chain([image.id])
    });

    let is_broken = |image: &&Image| image.damaged.is_some() || image.state() == ImageState::Removing;
    view.irregular_records().filter(is_broken).map(|image| image.id).chain(with_jobs)
}

fn is_receiving(view: &View, image: ImageId) -> bool {
    view.layers().options.get(&image).is_some_and(|options| options.receiving.is_some())
}

/// Why a job stands still.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum JobBlocker {
    /// The metadata was restored, and no job runs until a person confirms it.
    Restored,
    /// These placement groups of the image or its ancestors do not serve.
    Down(Vec<PgId>),
    /// The leader has tried, and has recorded this cause.
    Stall(Stall),
}

impl JobBlocker {
    /// What to do about it.
    pub fn advice(&self) -> &'static str {
        match self {
            Self::Restored => "`drystone meta confirm --help` says how to continue",
            Self::Down(_) => "see `drystone explain pg`",
            Self::Stall(Stall::Full) => "it continues when there is room: see `drystone explain full`",
            Self::Stall(Stall::Lost { .. }) => {
                "it ends once the lost blocks are written again in the clone, and its older snapshots are removed"
            }
            Self::Stall(Stall::CutOff) => "repeat the command",
            Self::Stall(Stall::Failed { .. }) => "the cluster keeps trying",
        }
    }
}

impl std::fmt::Display for JobBlocker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Restored => write!(f, "the metadata was restored and is not confirmed yet"),
            Self::Down(pgs) => write!(
                f,
                "{} {} not serve",
                listed(pgs, "placement group", "placement groups"),
                plural(pgs.len(), "does", "do")
            ),
            Self::Stall(Stall::Full) => {
                write!(f, "its pool is full up to backfillfull, or a quota is reached")
            }
            Self::Stall(Stall::Lost { offset, objects }) => write!(
                f,
                "it inherits lost blocks in {}, the first from byte {offset}; the rest is copied",
                counted(*objects, "object", "objects")
            ),
            Self::Stall(Stall::CutOff) => write!(f, "its command was cut off"),
            Self::Stall(Stall::Failed { error }) => write!(f, "{error}"),
        }
    }
}

/// Why a job stands still, if it does.
pub fn wait_of(view: &View, image: &Image, job: Job) -> Option<JobBlocker> {
    wait_among(view, &down_pgs(view), image, job)
}

/// The placement groups that have no primary. A hand-over does not count, unless too few members are left to take over.
pub(super) fn down_pgs(view: &View) -> BTreeSet<PgId> {
    let pgs = view.pgs().iter().filter(|(pg, entry)| is_down(view, **pg, &entry.record));
    pgs.map(|(pg, _)| *pg).collect()
}

/// Whether the record alone shows that a placement group cannot serve.
pub fn is_down(view: &View, pg: PgId, record: &PgRecord) -> bool {
    if record.primary.is_some() {
        return false;
    }

    let min_copies = view.pools().get(&pg.pool).map_or(0, |pool| usize::from(pool.min_copies));
    let scheme = view.scheme(pg.pool);
    let is_below_minimum = scheme.count(record, record.acting.iter().copied()) < min_copies;
    let lacks_shards =
        scheme.code().is_some() && !scheme.suffice(record, |slice| record.acting.contains(&slice));
    record.primary_session.is_none() || is_below_minimum || lacks_shards
}

fn wait_among(view: &View, down: &BTreeSet<PgId>, image: &Image, job: Job) -> Option<JobBlocker> {
    let stall = view.troubles().stalls.get(&(image.id, job)).cloned();
    if job == Job::Import {
        return stall.map(JobBlocker::Stall);
    }
    if view.holdings().are_hints() {
        return Some(JobBlocker::Restored);
    }

    let unshrunk = Image { size_bytes: image.shrinking_from.unwrap_or(image.size_bytes), ..image.clone() };
    let mut needed = BTreeSet::new();
    for ancestor in with_ancestors(view, unshrunk) {
        if down.iter().any(|pg| ancestor.pools().contains(pg.pool)) {
            needed.extend(pgs_of_image(view, &ancestor));
        }
    }
    let awaited: Vec<PgId> = needed.intersection(down).copied().collect();
    if !awaited.is_empty() {
        return Some(JobBlocker::Down(awaited));
    }

    stall.map(JobBlocker::Stall)
}

/// Jobs that stand still, and removals that were cut off.
pub(super) fn stalled(view: &View) -> Vec<Problem> {
    let down = down_pgs(view);
    let mut problems = Vec::new();
    for (image, job) in due_jobs(view) {
        if let Some(wait) = wait_among(view, &down, image, job) {
            problems.push(stalled_job(view, image, job, &wait));
        }
    }

    problems.extend(half_removed(view));
    problems
}

/// The images whose records are still marked as being removed. Commands before 0.4.0 stored that mark, and left it behind when they
/// were interrupted. The cluster does not finish such a removal, because those commands also dropped the mark of an import.
fn half_removed(view: &View) -> impl Iterator<Item = Problem> {
    let what = "is half removed and still takes space";
    let advice = "repeat the command that removes it";

    let images = view.irregular_records().filter(|image| image.state() == ImageState::Removing);
    images.map(move |image| {
        Problem::of_image(view, ProblemKind::RemovalStalled, image.id, what, advice.to_owned())
    })
}

fn stalled_job(view: &View, image: &Image, job: Job, wait: &JobBlocker) -> Problem {
    if job == Job::Import
        && let Some(problem) = unfinished_move(view, image, wait)
    {
        return problem;
    }

    let (kind, what) = match job {
        Job::Flatten => (ProblemKind::FlattenStalled, "waits to be flattened"),
        Job::Shrink => (ProblemKind::ShrinkStalled, "waits for its shrink to finish"),
        Job::Import => (ProblemKind::ImportStalled, "has an unfinished import"),
    };
    let more_advice = match job {
        Job::Flatten => format!("; `drystone image flatten --cancel {}` stops it", last_word(&image.name)),
        Job::Shrink => String::new(),
        Job::Import if is_receiving(view, image.id) => {
            format!(", or cancel it: `drystone image import --cancel {}`", quoted(&image.name))
        }
        Job::Import => " with --again".to_owned(),
    };

    let advice = format!("{}{more_advice}", wait.advice());
    let problem = Problem::of_image(view, kind, image.id, &format!("{what}: {wait}"), advice);
    match wait {
        JobBlocker::Restored => problem.caused_by(ProblemKind::RestoreUnconfirmed, Scope::Metadata),
        JobBlocker::Down(pgs) => {
            let pool = pgs.first().map_or(image.pool, |pg| pg.pool);
            problem.caused_by(ProblemKind::PgsNotServing, Scope::Pool(pool))
        }
        JobBlocker::Stall(_) => problem,
    }
}

/// The problem of a stalled import, if the image is the staging image of a move.
fn unfinished_move(view: &View, staging: &Image, wait: &JobBlocker) -> Option<Problem> {
    let source = view.layers().options.get(&staging.id)?.staging?.source;
    let pool = quoted(&view.pools().get(&staging.pool)?.name);
    let advice = match view.image_records().get(&source).map(|source| last_word(&source.name)) {
        Some(name) => format!(
            "`drystone image move --pool={pool} {name}` resumes it, and `drystone image move --cancel {name}` gives it up"
        ),
        None => format!(
            "its source was removed: `drystone image import --cancel={}` frees the copy",
            quoted(&staging.name)
        ),
    };

    let what = format!("is the copy of an unfinished move: {wait}");
    Some(Problem::of_image(view, ProblemKind::ImportStalled, staging.id, &what, advice))
}

/// What keeps an image from getting a snapshot, as far as the records show.
fn obstacle(view: &View, image: &Image) -> Option<&'static str> {
    let snapshots = view.layers().of(image.id).map_or(0, |record| record.snapshots);
    if view.holdings().are_hints() {
        Some("confirm the restored metadata")
    } else if image.state() == ImageState::Importing {
        Some("finish its import")
    } else if image.shrinking_from.is_some() {
        Some("its shrink has to finish first: see `drystone tasks`")
    } else if snapshots >= SNAPSHOTS_MAX {
        Some("it has the most snapshots that an image can have: remove some")
    } else {
        None
    }
}

/// Schedules that have missed two snapshots.
pub(super) fn overdue_schedules(view: &View, now_ms: u64) -> Vec<Problem> {
    let problem = |(image, overdue): (&Image, Overdue)| {
        let what = match overdue {
            Overdue::Since(last_ms) => {
                format!("is overdue for a scheduled snapshot: the last is of {}", date(last_ms))
            }
            Overdue::First => "is overdue for its first scheduled snapshot".to_owned(),
        };
        let advice = obstacle(view, image).unwrap_or("see whether `drystone snap create` can take one");
        Problem::of_image(view, ProblemKind::ScheduleOverdue, image.id, &what, advice.to_owned())
    };
    all_overdue(view, now_ms).map(problem).collect()
}

/// The images that have such schedules.
pub(super) fn overdue_images(view: &View, now_ms: u64) -> impl Iterator<Item = ImageId> {
    all_overdue(view, now_ms).map(|(image, _)| image.id)
}

enum Overdue {
    /// The last snapshot is of this date.
    Since(u64),
    First,
}

/// In the trash and on a standby a schedule pauses.
fn all_overdue(view: &View, now_ms: u64) -> impl Iterator<Item = (&Image, Overdue)> {
    let active = view.layers().options.values().filter(|options| options.trashed.is_none());
    active.filter_map(move |options| {
        let mut periods = options.schedule.keys();
        let overdue = periods.find_map(|period_s| overdue(view, options.image, *period_s, now_ms))?;
        Some((view.image_records().get(&options.image).filter(|image| !image.standby)?, overdue))
    })
}

/// `None` if the snapshots of this period are on time.
fn overdue(view: &View, image: ImageId, period_s: u64, now_ms: u64) -> Option<Overdue> {
    let allowed_ms = period_s.saturating_mul(2_000).saturating_add(SCHEDULE_SLACK_MS);
    let is_overdue = |since_ms: u64| now_ms.saturating_sub(since_ms) > allowed_ms;

    if let Some(last) =
        view.layers().snapshots_of(image).rfind(|snapshot| snapshot.period_s == Some(period_s))
    {
        return is_overdue(last.created_ms).then_some(Overdue::Since(last.created_ms));
    }

    // Nothing says when a schedule was set. Its first snapshot comes at once, unless something is in the way.
    let image = view.image_records().get(&image)?;
    (is_overdue(image.created_ms) && obstacle(view, image).is_some()).then_some(Overdue::First)
}
