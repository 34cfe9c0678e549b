//! Compares the images of a job's source with this cluster's, by their identities.

use super::{Run, RunScope};
use crate::backup::promotion::is_unowned;
use crate::backup::site::{Entry, Site, grouped};
use meta::backup::txn::BackupRefusal;
use meta::backup::txn::standby::Upstream;
use meta::backup::{Cadence, Job, Schedule, SourceImage};
use placement::ImageState;

/// An image that the job pulls.
#[derive(Clone, Copy)]
pub(super) struct Member<'a> {
    pub remote: &'a Entry,
    /// Its standby, if it has one.
    pub local: Option<&'a Entry>,
}

impl<'a> Member<'a> {
    pub fn name(&self) -> &'a str {
        &self.remote.image.name
    }

    /// The name that its standby has, or is to get.
    pub fn local_name(&self) -> &'a str {
        &self.local.unwrap_or(self.remote).image.name
    }

    pub fn upstream(&self, run: &Run<'_>) -> Upstream {
        Upstream {
            job: run.name().to_owned(),
            identity: self.remote.identity().to_owned(),
            term: self.remote.replica.term,
            source: SourceImage { cluster: run.remote.cluster, image: self.remote.id() },
        }
    }
}

/// The images whose snapshots are taken at one instant, and become a point together.
pub(super) struct Unit<'a> {
    pub group: Option<String>,
    pub members: Vec<Member<'a>>,
    /// The shortest period of its schedules, in seconds.
    pub every_s: u64,
    /// It is to get a point. Otherwise the run only tidies up behind its last one.
    pub is_due: bool,
}

impl<'a> Unit<'a> {
    fn of(run: &Run<'_>, group: Option<String>, members: Vec<Member<'a>>) -> Self {
        // A group is never divided, so the schedule of one member is that of all.
        let applies =
            |cadence: &&Cadence| members.iter().any(|member| member.remote.matches(&cadence.images));
        let cadences = Vec::from_iter(run.timetable.cadences.iter().filter(applies));

        let every_s = cadences.iter().map(|cadence| cadence.every_s).min().unwrap_or(run.job.job.every_s);
        let is_due = is_due(run, &members, &cadences);
        Self { group, members, every_s, is_due }
    }
}

/// Whether a run is for a unit with these members.
///
/// A scheduled run adds at most one point to a standby in each period. The source can cause runs, by changing roles or by failing, and
/// could otherwise push all good points out of a rule that keeps the newest few.
fn is_due(run: &Run<'_>, members: &[Member<'_>], cadences: &[&Cadence]) -> bool {
    match run.scope {
        RunScope::All => true,
        RunScope::Demoted(patterns) => {
            members.iter().any(|member| member.remote.is_demoted() && member.remote.matches(patterns))
        }
        RunScope::Due => {
            let standbys =
                members.iter().filter_map(|member| member.local).filter(|local| !local.is_demoted());
            let points_ms = Vec::from_iter(standbys.filter_map(|standby| standby.replica.point_ms));
            cadences.iter().map(|cadence| cadence.period()).any(|period| {
                points_ms.iter().all(|ms| period.begin_ms(*ms) != period.begin_ms(run.started_ms))
            })
        }
    }
}

#[derive(Default)]
pub(super) struct Selection<'a> {
    pub members: Vec<Member<'a>>,
    /// The images that a label or the job's patterns leave out. Their standbys stay as they are.
    pub excluded: Vec<Member<'a>>,
    /// The images that the job should pull, and whose standbys belong to another. They are among the refusals.
    pub of_other_jobs: Vec<&'a Entry>,
    /// The images that must not be pulled, each with the reason.
    pub refusals: Vec<String>,
    /// See `JobStatus::behind`.
    pub behind: Vec<String>,
    /// See `JobStatus::ahead`.
    pub ahead: Vec<String>,
}

impl<'a> Selection<'a> {
    pub fn of(run: &Run<'a>, local: &'a Site) -> Self {
        let mut selection = Self::default();
        // A standby has nothing of its own to give, unless it was demoted.
        for remote in run.remote.live().filter(|remote| !remote.image.standby || remote.is_demoted()) {
            match local.find_live(remote.identity()) {
                Some(standby) if standby.image.standby => selection.add_known(run, remote, standby),
                Some(_) if remote.image.standby => {}
                Some(primary) if primary.replica.term > remote.replica.term => {
                    selection.ahead.push(primary.name().to_owned())
                }
                Some(primary) => selection.behind.push(primary.name().to_owned()),
                None if local.tombstone_of(remote).is_some() => selection.add_removed(remote),
                None if is_wanted(run, remote) => selection.members.push(Member { remote, local: None }),
                None if !remote.image.standby && remote.is_excluded_from(&run.job.job) => {
                    selection.excluded.push(Member { remote, local: None })
                }
                None => {}
            }
        }
        selection
    }

    fn add_known(&mut self, run: &Run<'_>, remote: &'a Entry, standby: &'a Entry) {
        let is_excluded = remote.is_excluded_from(&run.job.job);
        if !standby.belongs_to(run.name()) && !is_unowned(standby, &run.jobs) {
            self.add_of_other_job(remote, standby, is_excluded);
            return;
        }

        // A change of sites has to bring every image's last state, or the copy would take over without it.
        if is_excluded && !remote.is_demoted() && !standby.is_demoted() {
            self.excluded.push(Member { remote, local: Some(standby) });
            return;
        }

        let term = standby.replica.term;
        let source_term = remote.replica.term;
        // Of two images that were demoted in one term, neither is the later.
        let is_rival = remote.is_demoted() && standby.is_demoted() && term == source_term;

        if term <= source_term && !is_rival {
            self.members.push(Member { remote, local: Some(standby) });
        } else if !remote.image.standby {
            let refusal = BackupRefusal::LowerTerm { name: standby.name().to_owned(), term, source_term };
            self.refusals.push(refusal.to_string());
        }
    }

    fn add_of_other_job(&mut self, remote: &'a Entry, standby: &Entry, is_excluded: bool) {
        if remote.image.standby {
            return;
        }
        if is_excluded {
            self.excluded.push(Member { remote, local: None });
            return;
        }

        let other = standby.replica.job.as_deref().unwrap_or_default();
        self.of_other_jobs.push(remote);
        self.refusals.push(format!(
            "{}: job {other} has its standby: remove one of the two jobs, and see --schedule in `drystone backup set --help`",
            remote.name()
        ));
    }

    /// A pull would bring back an image that was removed after its promotion. Once it is demoted, the source's job retires it.
    fn add_removed(&mut self, remote: &Entry) {
        if !remote.image.standby {
            let name = remote.name();
            self.refusals
                .push(format!("{name}: it was promoted and removed here, and the source has not demoted it"));
        }
    }

    /// A rename at the source can take an image out of its schedule, and nobody there is told.
    pub fn describe_idle_schedules(&self, job: &Job) -> Vec<String> {
        // After a takeover the source has only standbys.
        if self.members.is_empty() {
            return Vec::new();
        }

        let is_idle =
            |schedule: &&Schedule| !self.members.iter().any(|member| member.remote.matches(&schedule.images));
        let idle = job.schedules.iter().filter(is_idle);
        idle.map(|schedule| format!("schedule {} fits no image of the job", schedule.name)).collect()
    }

    /// The units that the run works on, those with the shortest period first.
    ///
    /// A run that was cut off may have completed points without telling the source or pruning, and any last point may need repair if
    /// blocks are lost. So then all units are looked at.
    pub fn units(&self, run: &Run<'_>) -> Vec<Unit<'a>> {
        // The label of a demoted image is still in place.
        let group_of = |member: &Member<'_>| run.remote.group_of(member.remote);
        let groups = grouped(self.members.iter().copied(), group_of).into_iter();

        let mut units =
            Vec::from_iter(groups.map(|members| Unit::of(run, members.first().and_then(group_of), members)));
        let is_untidy = run.job.status.runs.was_cut_off() || run.has_damage;
        let tidies_all = matches!(run.scope, RunScope::Due) && is_untidy;
        units.retain(|unit| unit.is_due || tidies_all);
        units.sort_by_key(|unit| (!unit.is_due, unit.every_s));
        units
    }
}

/// Whether an image without a standby is to get one.
fn is_wanted(run: &Run<'_>, remote: &Entry) -> bool {
    match run.scope {
        // Only a promotion asks for a demoted image. It needs also one that a label excludes, since this site is to serve it.
        RunScope::Demoted(_) if remote.is_demoted() => {
            !remote.is_drill() && remote.matches(&run.job.job.images)
        }
        // An image that is being imported has no contents yet.
        _ => remote.image.state() != ImageState::Importing && !remote.is_excluded_from(&run.job.job),
    }
}
